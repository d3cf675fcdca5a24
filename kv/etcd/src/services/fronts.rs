//! raftkv's own service beside etcd's: collects the reports of all fronts.

use kv::server::Api;
use tonic::{Request, Response, Status};

use crate::follow;
use crate::proto::raftkvpb::{CollectFrontsRequest, CollectFrontsResponse, fronts_server};

type Answer = Result<Response<CollectFrontsResponse>, Status>;

pub(crate) struct Fronts(pub(crate) Api);

#[tonic::async_trait]
impl fronts_server::Fronts for Fronts {
    async fn collect(&self, _: Request<CollectFrontsRequest>) -> Answer {
        let mut reports = follow::front_reports(&self.0).await;
        reports.iter_mut().flat_map(|report| &mut report.hosts).for_each(|client| client.host.clear());
        Ok(Response::new(CollectFrontsResponse { reports }))
    }

    async fn collect_with_hosts(&self, _: Request<CollectFrontsRequest>) -> Answer {
        Ok(Response::new(CollectFrontsResponse { reports: follow::front_reports(&self.0).await }))
    }
}

//! raftkv's own service beside etcd's: collects the health of all members.

use kv::internal::health_reports;
use kv::server::Api;
use tonic::{Request, Response, Status};

use crate::proto::raftkvpb::{
    CollectHealthRequest, CollectHealthResponse, HealthReport, health_reports_server,
};

pub(crate) struct HealthReports(pub(crate) Api);

#[tonic::async_trait]
impl health_reports_server::HealthReports for HealthReports {
    async fn collect(
        &self,
        _: Request<CollectHealthRequest>,
    ) -> Result<Response<CollectHealthResponse>, Status> {
        let reports = health_reports(&self.0).await.into_iter().map(|(member, health)| HealthReport {
            member: member.0,
            obstacles: health.names().map(str::to_owned).collect(),
        });
        Ok(Response::new(CollectHealthResponse { reports: reports.collect() }))
    }
}

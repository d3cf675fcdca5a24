//! raftkv's own service beside etcd's: returns what members have seen of elections and stalls.

use kv::server::Api;
use tonic::{Request, Response, Status};

use crate::proto::raftkvpb::{RecordsRequest, RecordsResponse, journal_server};

pub(crate) struct Journal(pub(crate) Api);

#[tonic::async_trait]
impl journal_server::Journal for Journal {
    async fn records(&self, request: Request<RecordsRequest>) -> Result<Response<RecordsResponse>, Status> {
        let records = match request.get_ref().all_members {
            true => self.0.monitor().journals().await,
            false => Vec::from_iter(self.0.monitor().journal()),
        };
        let records = records.iter().map(|record| record.encode().into()).collect();
        Ok(Response::new(RecordsResponse { records }))
    }
}

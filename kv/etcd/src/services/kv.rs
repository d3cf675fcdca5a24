//! The KV service: reading and changing keys.

use kv::client::{ClientError, Done};
use kv::command::{Operation, OperationResult};
use kv::server::Api;
use tonic::Status;

use crate::messages::convert;
use crate::messages::error::status;
use crate::messages::header;
use crate::proto::etcdserverpb as pb;

/// Answers one request to read or change keys.
pub(crate) struct Kv(pub(crate) Api);

/// The result of an operation is of another kind than the operation.
pub(crate) fn unexpected() -> Status {
    Status::internal("the result does not match the request")
}

impl Kv {
    async fn operate(&self, operation: Operation) -> Result<Done, Status> {
        self.0.data().operate(operation).await.map_err(|error: ClientError| status(&error))
    }

    pub(crate) async fn put(self, request: pb::PutRequest) -> Result<pb::PutResponse, Status> {
        let done = self.operate(convert::put(request)?).await?;
        let OperationResult::Put { prev_kv } = done.result else { return Err(unexpected()) };
        let header = Some(header::at(&self.0, done.revision));
        Ok(pb::PutResponse { header, prev_kv: prev_kv.map(convert::pair) })
    }

    pub(crate) async fn delete_range(
        self,
        request: pb::DeleteRangeRequest,
    ) -> Result<pb::DeleteRangeResponse, Status> {
        let delete = convert::delete(request)?;
        let done = self.operate(Operation::DeleteRange(delete)).await?;
        let OperationResult::Deleted { count, prev_kvs } = done.result else { return Err(unexpected()) };
        Ok(pb::DeleteRangeResponse {
            header: Some(header::at(&self.0, done.revision)),
            deleted: header::signed(count),
            prev_kvs: convert::pairs(prev_kvs),
        })
    }

    pub(crate) async fn txn(self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Status> {
        let consistency = convert::txn_consistency(&request);
        let txn = convert::txn(request)?;
        let Done { revision, result } =
            self.0.data().txn_with(txn, consistency).await.map_err(|error| status(&error))?;
        let OperationResult::Txn { succeeded, results } = result else { return Err(unexpected()) };
        let header = Some(header::at(&self.0, revision));
        let responses = convert::txn_responses(revision, results);
        Ok(pb::TxnResponse { header, succeeded, responses })
    }

    pub(crate) async fn compact(
        self,
        request: pb::CompactionRequest,
    ) -> Result<pb::CompactionResponse, Status> {
        let revision = convert::number(request.revision);
        let done = self.operate(Operation::Compact { revision }).await?;
        Ok(pb::CompactionResponse { header: Some(header::at(&self.0, done.revision)) })
    }
}

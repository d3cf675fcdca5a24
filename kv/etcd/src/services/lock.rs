//! The Lock service.

use bytes::Bytes;
use kv::command::{DeleteRange, KeyRange, Operation};
use kv::server::Api;
use tonic::{Request, Response, Status};

use super::wait_queue::Waiter;
use crate::messages::error::status;
use crate::messages::header;
use crate::proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse, lock_server};

/// Acquires and releases locks.
#[derive(Clone)]
pub(crate) struct Lock(pub(crate) Api);

#[tonic::async_trait]
impl lock_server::Lock for Lock {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        let LockRequest { name, lease } = request.into_inner();
        let (place, revision) = Waiter::at_front(&self.0, &name, lease, Bytes::new()).await?;
        let header = Some(header::at(&self.0, revision));
        Ok(Response::new(LockResponse { header, key: place.key.clone() }))
    }

    async fn unlock(&self, request: Request<UnlockRequest>) -> Result<Response<UnlockResponse>, Status> {
        let range = KeyRange::Key(request.into_inner().key);
        let delete = Operation::DeleteRange(DeleteRange { range, prev_kv: false });
        let done = self.0.operate(delete).await.map_err(|error| status(&error))?;
        Ok(Response::new(UnlockResponse { header: Some(header::at(&self.0, done.revision)) }))
    }
}

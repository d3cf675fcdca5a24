//! The Lock service.

use bytes::Bytes;
use kv::command::{DeleteRange, KeyRange, Operation};
use kv::server::Api;
use tonic::Status;

use super::wait_queue::Waiter;
use crate::messages::error::status;
use crate::messages::header;
use crate::proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};

/// Acquires and releases locks.
pub(crate) struct Lock(pub(crate) Api);

impl Lock {
    pub(super) async fn lock(self, request: LockRequest) -> Result<LockResponse, Status> {
        let LockRequest { name, lease } = request;
        let (place, revision) = Waiter::at_front(&self.0, &name, lease, Bytes::new()).await?;
        let header = Some(header::at(&self.0, revision));
        Ok(LockResponse { header, key: place.key.clone() })
    }

    pub(super) async fn unlock(self, request: UnlockRequest) -> Result<UnlockResponse, Status> {
        let range = KeyRange::Key(request.key);
        let delete = Operation::DeleteRange(DeleteRange { range, prev_kv: false });
        let done = self.0.data().operate(delete).await.map_err(|error| status(&error))?;
        Ok(UnlockResponse { header: Some(header::at(&self.0, done.revision)) })
    }
}

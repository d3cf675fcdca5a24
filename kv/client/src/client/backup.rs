//! Backups of a live cluster.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesOrdered;
use raft::clock::{self, BoxFuture};
use raft::snapshot::FrameCheck;

use crate::wire::{BackupBegun, Reply, RequestBody, ServerReason};

use super::outcome::wrong_answer;
use super::{Client, ClientError, ClientReason};

/// Frames requested ahead, so that node and client work concurrently.
const FRAMES_AHEAD: usize = 3;
/// The pause after all nodes were asked.
const PAUSE: Duration = Duration::from_millis(100);

/// A backup being read, frame by frame. Each frame is verified. The concatenated frames are the backup file.
pub struct BackupStream {
    client: Client,
    endpoint: String,
    begun: BackupBegun,
    check: FrameCheck,
    /// The next frame to request.
    next: u64,
    asked: FuturesOrdered<BoxFuture<'static, Result<Reply, ClientError>>>,
}

impl Client {
    /// Starts a backup of everything that was acknowledged before the call. Asks the endpoints in order until a member
    /// has prepared the backup, which may take up to `prepare_timeout`.
    ///
    /// # Errors
    /// No node prepared the backup in time.
    pub async fn backup(&self, prepare_timeout: Duration) -> Result<BackupStream, ClientError> {
        let deadline = self.inner.clock.now() + prepare_timeout;
        let give_up_at = self.inner.clock.now() + self.inner.options.request_timeout;
        let mut round: VecDeque<String> = VecDeque::new();
        loop {
            if round.is_empty() {
                round = self.inner.directory().endpoints();
            }
            let Some(endpoint) = round.pop_front() else {
                return Err(ClientReason::NoEndpoints.into());
            };
            let error = match self.inner.call_at_until(&endpoint, RequestBody::BackupBegin, deadline).await {
                Ok(Reply::Backup(begun)) => return Ok(self.stream(endpoint, begun)),
                Ok(_) => return Err(wrong_answer(&endpoint)),
                Err(error) => error,
            };
            // Another node may be ready, and this one may be soon.
            if !round.is_empty() {
                continue;
            }
            if self.inner.clock.now() >= give_up_at.min(deadline) {
                return Err(error);
            }
            clock::sleep(&*self.inner.clock, PAUSE).await;
        }
    }

    fn stream(&self, endpoint: String, begun: BackupBegun) -> BackupStream {
        let (check, asked) = (FrameCheck::default(), FuturesOrdered::new());
        BackupStream { client: self.clone(), endpoint, begun, check, next: 0, asked }
    }
}

impl BackupStream {
    /// The node's description of the backup.
    #[must_use]
    pub fn begun(&self) -> &BackupBegun {
        &self.begun
    }

    /// The node that sends the backup.
    #[must_use]
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// The next verified bytes of the file; `None` after the end of a complete file.
    ///
    /// # Errors
    /// The node failed or sent damaged data. Start a new backup.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ClientError> {
        if self.check.is_complete() {
            return Ok(None);
        }
        while self.asked.len() <= raft::drawn!(FRAMES_AHEAD) && self.next < self.begun.frames {
            self.ask();
        }
        let Some(reply) = self.asked.next().await else { return Err(wrong_answer(&self.endpoint)) };
        let Reply::BackupFrame(frame) = reply? else { return Err(wrong_answer(&self.endpoint)) };
        if let Err(error) = self.check.take(&frame) {
            return Err(ClientReason::NoAnswer {
                endpoint: self.endpoint.clone(),
                reason: error.to_string(),
            }
            .into());
        }
        if self.check.is_complete() {
            self.asked.clear();
            let end = RequestBody::BackupEnd { backup: self.begun.backup };
            // If this fails, the node drops the backup after a timeout.
            let _ = self.client.inner.call_at(&self.endpoint, end).await;
        }
        Ok(Some(frame))
    }

    fn ask(&mut self) {
        let body = RequestBody::BackupRead { backup: self.begun.backup, frame: self.next };
        self.next += 1;
        self.asked.push_back(Box::pin(read_frame(self.client.clone(), self.endpoint.clone(), body)));
    }
}

/// Waits out an overload. Otherwise a burst of other requests on the same connection would end the whole backup.
async fn read_frame(client: Client, endpoint: String, body: RequestBody) -> Result<Reply, ClientError> {
    let inner = &client.inner;
    let give_up_at = inner.clock.now() + inner.options.request_timeout;
    loop {
        let reply = inner.call_at(&endpoint, body.clone()).await;
        let is_overloaded = reply.as_ref().is_err_and(|error| {
            matches!(error.reason(), ClientReason::Server { reason: ServerReason::Overloaded { .. }, .. })
        });
        if !is_overloaded || inner.clock.now() >= give_up_at {
            return reply;
        }
        clock::sleep(&*inner.clock, PAUSE).await;
    }
}

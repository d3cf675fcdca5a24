//! Serves watches to raftkv's own clients.
//!
//! A client asks again and again for the events from some revision on, and each request waits until there are some. So
//! the server keeps nothing between two requests, and the client can send the next one to another member.

use std::sync::Arc;
use std::time::Duration;

use raft::clock;
use raft::core::Reason;

use crate::command::Refusal;
use crate::limits::range_bytes;
use crate::watch::{WatchError, WatchRequest, Watcher};
use crate::wire::{Outcome, Reply, ServerReason};

use super::service::{Pending, Service, Started};

impl Service {
    /// Starts to wait for the next events of a watch, but for at most `wait_ms`.
    pub(super) fn watch(
        self: &Arc<Self>,
        id: u64,
        request: &WatchRequest,
        wait_ms: u32,
    ) -> Result<Started, ServerReason> {
        self.options.requests.check_read(&request.range)?;
        self.check_connected()?;
        let space = self.space_for_watch(range_bytes(&request.range))?;
        let watcher = self.ready()?.watches.watch(request);
        let service = Arc::clone(self);
        let outcome = Box::pin(async move {
            let _space = space;
            service.next_events(watcher, Duration::from_millis(wait_ms.into())).await
        });
        Ok(Started::Pending(Pending::Other { id, outcome }))
    }

    /// Refuses watches on a member that does not hear of new changes, so that clients go to another one.
    fn check_connected(&self) -> Result<(), ServerReason> {
        let leadership = *self.ready()?.leadership.borrow();
        if leadership.leader.is_none() || leadership.state_behind {
            return Err(Reason::NotLeader { leader: None }.into());
        }
        Ok(())
    }

    async fn next_events(&self, mut watcher: Watcher, wait: Duration) -> Outcome {
        let from = watcher.position().saturating_add(1);
        match clock::timeout(&*self.clock, wait, watcher.next()).await {
            Ok(Ok(batch)) => {
                Ok(Reply::Events { events: batch.events().cloned().collect(), through: batch.through })
            }
            Ok(Err(WatchError::Compacted { compacted })) => {
                Ok(Reply::RangeRefused(Refusal::RevisionCompacted { requested: from, oldest: compacted }))
            }
            Ok(Err(WatchError::Stopped)) => Err(ServerReason::from(Reason::Stopped).into()),
            Err(clock::Elapsed) => {
                self.check_connected()?;
                Ok(Reply::Events { events: Vec::new(), through: watcher.position() })
            }
        }
    }
}

//! Watches that continue on another member when one fails.

use std::time::Duration;

use bytes::Bytes;

use crate::command::{KeyRange, Range, Revision};
use crate::watch::{WatchEvent, WatchRequest};
use crate::wire::{Reply, RequestBody};

use super::call::Kind;
use super::outcome::wrong_answer;
use super::{Client, ClientError, ClientReason, Consistency};

/// How long a member first gets to find that there are no more events up to a revision.
const FIRST_WAIT: Duration = Duration::from_millis(1);

/// A watch. It reports every event once, in order, whatever happens to the members.
pub struct Watch {
    client: Client,
    request: WatchRequest,
    /// The first revision whose events have not been returned.
    next: Revision,
}

impl Client {
    /// Starts a watch. Without a first revision in the request, it reports all changes that begin after this call has
    /// returned, and none that was acknowledged before the call. A standby without its source, or a site that its standby has
    /// closed, may also report such changes.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn watch(&self, request: WatchRequest) -> Result<Watch, ClientError> {
        let next = match request.from {
            Some(from) => from.max(1),
            None => self.newest_revision().await? + 1,
        };
        Ok(Watch { client: self.clone(), request, next })
    }

    /// The revision of the store. It includes everything that was acknowledged before the call, unless the store is a copy.
    async fn newest_revision(&self) -> Result<Revision, ClientError> {
        // Any read returns the revision, and this one costs little.
        let range = KeyRange::Key(Bytes::from_static(b"\0"));
        let range = Range { keys_only: true, count_only: true, ..Range::of(range) };
        let found = match self.peek(&range, Consistency::Linearizable).await {
            // A copy of another store serves watches although it cannot confirm that it is current.
            Err(error) if error.reason().refused_because().is_some() => {
                self.peek(&range, Consistency::Serializable).await?
            }
            found => found?,
        };
        Ok(found.revision)
    }
}

impl Watch {
    /// Waits for the next events: all events of one or several revisions.
    ///
    /// # Errors
    /// The revision has been compacted ([`ClientReason::Refused`]), a standby has taken over from this cluster, or no member has
    /// answered in time. The next call tries again.
    pub async fn next(&mut self) -> Result<Vec<WatchEvent>, ClientError> {
        loop {
            let events = self.poll(self.client.inner.options.watch_wait).await?;
            if !events.is_empty() {
                return Ok(events);
            }
        }
    }

    /// All events up to a committed revision that have not been returned, and perhaps later ones.
    pub(crate) async fn through(&mut self, revision: Revision) -> Result<Vec<WatchEvent>, ClientError> {
        let (mut events, mut wait) = (Vec::new(), FIRST_WAIT);
        while self.next <= revision {
            let before = self.next;
            events.extend(self.poll(wait).await?);
            if self.next == before {
                // The member is slow or behind. One that is cut off refuses the next request.
                wait = (2 * wait).min(self.client.inner.options.watch_wait);
            }
        }
        Ok(events)
    }

    async fn poll(&mut self, wait: Duration) -> Result<Vec<WatchEvent>, ClientError> {
        let request = WatchRequest { from: Some(self.next), ..self.request.clone() };
        let wait_ms = u32::try_from(wait.as_millis()).unwrap_or(u32::MAX);
        let called = self.client.inner.call(RequestBody::Watch { request, wait_ms }, Kind::Watch).await?;
        match called.reply {
            Reply::Events { events, through } => {
                self.next = self.next.max(through.saturating_add(1));
                Ok(events)
            }
            Reply::RangeRefused(refusal) => Err(ClientReason::Refused(refusal).into()),
            _ => Err(wrong_answer(&called.endpoint)),
        }
    }

    /// All events before this revision have been returned.
    #[must_use]
    pub const fn next_revision(&self) -> Revision {
        self.next
    }
}

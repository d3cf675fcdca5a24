//! A revision whose events are too large to be in memory together, such as the deletion of a range with its previous pairs.
//!
//! It is read twice, in parts. The first pass finds the size and the checksum of the encoded events, with which a message begins.
//! It also finds a lost value, so the watch can end before its client has got a part. The second pass yields the parts to send.
//!
//! The revision stays readable meanwhile, also through a compaction. If the second pass fails all the same, the front end must break
//! off its message and its stream. The client then discards the parts, and watches from the same revision again.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use raft::clock;
use tokio::sync::oneshot;

use super::WatchEvent;
use super::event::{WatchBatch, WatchError};
use super::interests::Interest;
use super::parts::{EVENTS_PART_BYTES, Encode, Part, PartId};
use super::past::{PastReads, Store};
use crate::command::Revision;
use crate::state_machine::history::History;
use crate::store::StoreError;
use crate::store::row::Position;

/// How long a revision may keep compacted history from being freed, as a large range may.
const REVISION_PIN_MAX: Duration = Duration::from_secs(300);

/// What a watch reports next.
pub enum Report {
    /// Events that are in memory.
    Batch(WatchBatch),
    /// A revision that must be read in parts. The watcher stays before it until it is measured.
    Large(LargeRevision),
}

/// The events of one watcher in a large revision.
pub struct LargeRevision {
    store: Arc<Store>,
    interest: Interest,
    pub(super) revision: Revision,
    /// A task owns the history, so that it is freed in time also if the client does not read.
    pinned: Weak<History>,
    _ends_task: oneshot::Sender<()>,
}

impl LargeRevision {
    pub(super) fn pin(
        store: &Arc<Store>,
        interest: Interest,
        revision: Revision,
    ) -> Result<Self, WatchError> {
        let history = Arc::new(store.history(revision - 1)?);
        let pinned = Arc::downgrade(&history);
        let (_ends_task, ended) = oneshot::channel();
        let clock = Arc::clone(&store.clock);
        raft::internal::spawn(async move {
            let _ = clock::timeout(&*clock, raft::drawn!(REVISION_PIN_MAX, 8), ended).await;
            drop(history);
        });
        Ok(Self { store: Arc::clone(store), interest, revision, pinned, _ends_task })
    }

    /// The position before the first part.
    const fn start(&self) -> Position {
        Position::end_of(self.revision - 1)
    }

    fn part(&self, after: Position, bytes_max: usize) -> PartId {
        PartId { interest: self.interest.clone(), revision: self.revision, after, bytes_max }
    }

    /// Runs `read` on the worker. After the time of the pin, it gets the present history, if that still has the revision.
    async fn on_worker<T: Send + 'static>(
        &self,
        reads: Option<&PastReads>,
        read: impl FnOnce(&Store, &History) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, WatchError> {
        let pinned = self.pinned.clone();
        let after = self.revision - 1;
        let job = move |store: &Store| {
            let history = match pinned.upgrade() {
                Some(history) => history,
                None => Arc::new(store.history(after)?),
            };
            read(store, &history).map_err(|error| store.failed(&error))
        };
        self.store.on_worker(reads, job).await
    }

    /// Reads all events, for a watcher in this process.
    pub(super) async fn events(&self, reads: Option<&PastReads>) -> Result<Vec<WatchEvent>, WatchError> {
        let mut events = Vec::new();
        let mut next = Some(self.start());
        while let Some(after) = next {
            let id = self.part(after, usize::MAX);
            let (part, end) = self.on_worker(reads, move |_, history| id.read(history)).await?;
            events.extend(part);
            next = end;
        }
        Ok(events)
    }

    /// Runs the first pass.
    pub(super) async fn measure(
        self,
        encode: Encode,
        part_bytes_max: usize,
        reads: Option<&PastReads>,
    ) -> Result<RevisionParts, WatchError> {
        let mut all = Size::default();
        let mut checksum = 0;
        let mut next = Some(self.start());
        while let Some(after) = next {
            let id = self.part(after, part_bytes_max);
            // The bytes stay on the worker, because a stream whose client does not read would keep them.
            let measure = move |store: &Store, history: &History| {
                let Part { events, encoded, end } = store.parts.get(history, id, encode)?;
                Ok((Size { events, bytes: encoded.len() }, crc32c::crc32c_append(checksum, &encoded), end))
            };
            let (size, so_far, end) = self.on_worker(reads, measure).await?;
            all.events += size.events;
            all.bytes += size.bytes;
            checksum = so_far;
            raft::internal::task_step("watch-parts/part-measured").await;
            next = end.filter(|_| !raft::mutant!("watch-part-for-whole"));
        }
        let revision = self.revision;
        tracing::trace!(target: crate::state_machine::STORAGE, after = revision - 1, revision, events = all.events, "measured a revision in parts");
        let next = Some(self.start());
        Ok(RevisionParts { large: self, encode, part_bytes_max, left: all, checksum, next })
    }
}

#[derive(Clone, Copy, Default)]
struct Size {
    events: usize,
    /// Their encoded size.
    bytes: usize,
}

/// Why the rest of a revision cannot be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PartError {
    /// It cannot be read any more.
    #[error(transparent)]
    Unreadable(#[from] WatchError),
    /// The events no longer have the size that was announced.
    #[error("a previous value was compacted, lost or repaired while the events were being sent")]
    Changed,
}

/// The second pass over a [`LargeRevision`].
pub struct RevisionParts {
    large: LargeRevision,
    encode: Encode,
    part_bytes_max: usize,
    left: Size,
    checksum: u32,
    next: Option<Position>,
}

impl RevisionParts {
    /// The memory that a part takes while it is read and encoded, unless it is one large event.
    pub const ROOM_BYTES: usize = 2 * EVENTS_PART_BYTES;

    /// The revision of all events.
    #[must_use]
    pub const fn revision(&self) -> Revision {
        self.large.revision
    }

    /// The number of events that have not been returned.
    #[must_use]
    pub const fn events_left(&self) -> usize {
        self.left.events
    }

    /// Their encoded size.
    #[must_use]
    pub const fn bytes_left(&self) -> usize {
        self.left.bytes
    }

    /// The CRC32C of all encoded events.
    pub(crate) const fn checksum(&self) -> u32 {
        self.checksum
    }

    /// Returns the next encoded events, or `None` after the last. The announced size is reached only with the last event.
    ///
    /// # Errors
    /// See [`PartError`].
    pub async fn next(&mut self) -> Result<Option<Bytes>, PartError> {
        while self.left.events > 0 {
            raft::internal::task_step("watch-parts/part-is-due").await;
            let id = self.large.part(self.next.ok_or(PartError::Changed)?, self.part_bytes_max);
            let encode = self.encode;
            let read = move |store: &Store, history: &History| store.parts.get(history, id, encode);
            // A stream sends one part at a time. It must not wait for a turn that its other watchers hold, which are not polled now.
            let Part { events, encoded, end } = self.large.on_worker(None, read).await?;
            let left = Size {
                events: self.left.events.checked_sub(events).ok_or(PartError::Changed)?,
                bytes: self.left.bytes.checked_sub(encoded.len()).ok_or(PartError::Changed)?,
            };
            if (left.events == 0) != (left.bytes == 0) {
                return Err(PartError::Changed);
            }
            self.left = left;
            self.next = end;
            if events > 0 {
                if left.events > 0 {
                    raft::sometimes!("kv/watch_sends_a_revision_in_parts");
                }
                return Ok(Some(encoded));
            }
        }
        Ok(None)
    }
}

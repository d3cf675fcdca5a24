//! A revision whose events are too large to be in memory together, such as the deletion of a range with its previous pairs.
//!
//! It is read twice, in parts. The first pass finds the size and the checksum of the encoded events, with which a message begins.
//! It also finds a lost value, so the watch can end before its client has got a part. The second pass yields the parts to send.
//!
//! The revision stays readable meanwhile, also through a compaction. If the second pass fails all the same, the front end must break
//! off its message and its stream. The client then discards the parts, and watches from the same revision again.

use std::ops::ControlFlow;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use raft::clock;
use tokio::sync::oneshot;

use super::WatchEvent;
use super::event::{WatchBatch, WatchError};
use super::interests::Interest;
use super::past::{CHANGES_MAX, EVENTS_PART_BYTES, PastReads, Store};
use crate::command::Revision;
use crate::state_machine::history::History;
use crate::store::StoreError;
use crate::store::row::Position;

/// How long a revision may keep compacted history from being freed, as a large range may.
const REVISION_PIN_MAX: Duration = Duration::from_secs(300);

/// Encodes events so that the results for consecutive events can be concatenated.
pub type Encode = fn(&[WatchEvent]) -> Bytes;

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
    pub(super) const fn start(&self) -> Position {
        Position::end_of(self.revision - 1)
    }

    /// Reads the part after a position, and passes it to `finish` on the worker. It may have no events. Also returns the
    /// position at which it ends, unless it is the last.
    pub(super) async fn read<T: Send + 'static>(
        &self,
        after: Position,
        bytes_max: usize,
        reads: Option<&PastReads>,
        finish: impl FnOnce(Vec<WatchEvent>) -> T + Send + 'static,
    ) -> Result<(T, Option<Position>), WatchError> {
        let pinned = self.pinned.clone();
        let interest = self.interest.clone();
        let revision = self.revision;
        let bytes_max = bytes_max.min(raft::drawn!(EVENTS_PART_BYTES));
        let job = move |store: &Store| {
            let history = match pinned.upgrade() {
                Some(history) => history,
                None => Arc::new(store.history(revision - 1)?),
            };
            let part = read_part(&history, &interest, after, revision, bytes_max);
            let (events, end) = part.map_err(|error| store.failed(&error))?;
            Ok((finish(events), end))
        };
        self.store.on_worker(reads, job).await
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
            let measure = move |events: Vec<WatchEvent>| {
                let encoded = encode(&events);
                (events.len(), encoded.len(), crc32c::crc32c_append(checksum, &encoded))
            };
            let ((events, bytes, so_far), end) = self.read(after, usize::MAX, reads, measure).await?;
            all.events += events;
            all.bytes += bytes;
            checksum = so_far;
            next = end.filter(|_| !raft::mutant!("watch-part-for-whole"));
        }
        let next = Some(self.start());
        Ok(RevisionParts { large: self, encode, part_bytes_max, left: all, checksum, next })
    }
}

fn read_part(
    history: &History,
    interest: &Interest,
    after: Position,
    revision: Revision,
    bytes_max: usize,
) -> Result<(Vec<WatchEvent>, Option<Position>), StoreError> {
    let mut events = Vec::new();
    let mut end = after;
    let mut changes = 0;
    let mut bytes = 0;
    let flow = history.visit(after, revision, |row| {
        if changes >= raft::drawn!(CHANGES_MAX) {
            return Ok(ControlFlow::Break(()));
        }
        let position = row.stamp.position();
        if interest.includes(row.key, row.stamp.is_deletion()) {
            bytes += history.event_bytes(&row, interest.prev_kv);
            if bytes > bytes_max && !events.is_empty() {
                return Ok(ControlFlow::Break(()));
            }
            events.push(history.event(row, interest.prev_kv)?);
        }
        end = position;
        changes += 1;
        Ok(ControlFlow::Continue(()))
    })?;
    Ok((events, flow.is_break().then_some(end)))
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
            let after = self.next.ok_or(PartError::Changed)?;
            let encode = self.encode;
            let finish = move |events: Vec<WatchEvent>| (events.len(), encode(&events));
            // A stream sends one part at a time. It must not wait for a turn that its other watchers hold, which are not polled now.
            let ((events, encoded), end) = self.large.read(after, self.part_bytes_max, None, finish).await?;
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

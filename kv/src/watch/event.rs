//! The events of a watch, in batches that watchers share.

use std::ops::RangeInclusive;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use kv_client::watch::WatchEvent;

use crate::command::Revision;

/// The maximum size of [`SharedEvents`]. Only those of a single revision can be larger.
const SHARED_BYTES_MAX: usize = 32 << 10;

/// All events that a watch reports for some consecutive revisions, in the order in which the keys were changed. Watchers
/// with equal requests share them, so a watcher costs little for each single event.
#[derive(Debug)]
pub struct SharedEvents {
    events: Vec<WatchEvent>,
    revisions: RangeInclusive<Revision>,
    bytes: usize,
    encoded: OnceLock<Bytes>,
}

impl SharedEvents {
    /// Returns `None` if there are no events.
    fn new(events: Vec<WatchEvent>) -> Option<Arc<Self>> {
        let revisions = events.first()?.kv.mod_revision..=events.last()?.kv.mod_revision;
        let bytes = size_of::<Self>() + events.iter().map(WatchEvent::bytes).sum::<usize>();
        Some(Arc::new(Self { events, revisions, bytes, encoded: OnceLock::new() }))
    }

    /// Divides events into parts. The events of one revision stay together.
    pub(super) fn divide(events: Vec<WatchEvent>) -> Vec<Arc<Self>> {
        let mut sizes: Vec<(usize, usize)> = Vec::new();
        for revision in events.chunk_by(|a, b| a.kv.mod_revision == b.kv.mod_revision) {
            let more = revision.iter().map(WatchEvent::bytes).sum();
            match sizes.last_mut().filter(|(_, bytes)| bytes + more <= raft::drawn!(SHARED_BYTES_MAX)) {
                Some((count, bytes)) => (*count, *bytes) = (*count + revision.len(), *bytes + more),
                None => sizes.push((revision.len(), more)),
            }
        }
        let mut events = events.into_iter();
        sizes.into_iter().filter_map(|(count, _)| Self::new(events.by_ref().take(count).collect())).collect()
    }

    /// The events after a revision, if there are any. Copies them only if some are left out.
    pub(super) fn after(self: &Arc<Self>, revision: Revision) -> Option<Arc<Self>> {
        if revision < self.first_revision() {
            return Some(Arc::clone(self));
        }
        let seen = self.events.partition_point(|event| event.kv.mod_revision <= revision);
        Self::new(self.events.get(seen..)?.to_vec())
    }

    pub(super) const fn first_revision(&self) -> Revision {
        *self.revisions.start()
    }

    pub(super) const fn last_revision(&self) -> Revision {
        *self.revisions.end()
    }

    /// The events; never empty.
    #[must_use]
    pub fn events(&self) -> &[WatchEvent] {
        &self.events
    }

    /// The result of `encode` in the first call. Later calls return the same bytes, so that events are encoded once for
    /// all watchers. Always use the same encoding.
    pub fn encoded(&self, encode: impl FnOnce(&[WatchEvent]) -> Bytes) -> &Bytes {
        self.encoded.get_or_init(|| encode(&self.events))
    }

    /// The approximate size in memory, in bytes.
    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }
}

/// The next events of a watch.
#[derive(Clone, Debug)]
pub struct WatchBatch {
    /// The events. Never empty.
    pub parts: Vec<Arc<SharedEvents>>,
    /// The watch has now reported all events up to this revision.
    pub through: Revision,
}

impl WatchBatch {
    /// All events, in order.
    pub fn events(&self) -> impl Iterator<Item = &WatchEvent> {
        self.parts.iter().flat_map(|part| part.events())
    }
}

/// Why a watch ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WatchError {
    /// The next revision to report has been compacted.
    #[error("the watch needs history that has been compacted; the oldest readable revision is {compacted}")]
    Compacted {
        /// The oldest readable revision.
        compacted: Revision,
    },
    /// The node is stopping, or cannot read an event until its value is repaired. Another member can go on with the watch.
    #[error("the node is stopping, or waits for the repair of a damaged value")]
    Stopped,
}

//! The parts of a large revision.
//!
//! Watchers with equal interests reach such a revision together, and take turns on the worker. So the last parts are kept, and
//! most watchers find their next one read and encoded.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

use super::WatchEvent;
use super::interests::Interest;
use crate::command::Revision;
use crate::state_machine::history::History;
use crate::store::StoreError;
use crate::store::row::Position;

/// The maximum size of a part. Only one with a single event can be larger.
pub(super) const EVENTS_PART_BYTES: usize = 256 << 10;
/// A part or page ends after this many changes of any key, so that the next watcher gets its turn.
pub(super) const CHANGES_MAX: usize = 50_000;
/// The number and the size of the parts that are kept.
const KEPT_PARTS_MAX: usize = 32;
const KEPT_BYTES_MAX: usize = 4 << 20;

/// Encodes events so that the results for consecutive events can be concatenated.
pub type Encode = fn(&[WatchEvent]) -> Bytes;

/// Names a part.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct PartId {
    pub(super) interest: Interest,
    pub(super) revision: Revision,
    /// The part begins after this position.
    pub(super) after: Position,
    pub(super) bytes_max: usize,
}

impl PartId {
    /// Reads the events, of which there may be none. Also returns the position at which the part ends, unless it is the last.
    pub(super) fn read(&self, history: &History) -> Result<(Vec<WatchEvent>, Option<Position>), StoreError> {
        let Self { interest, revision, after, bytes_max } = self;
        let bytes_max = raft::drawn!(EVENTS_PART_BYTES).min(*bytes_max);
        let mut events = Vec::new();
        let mut end = *after;
        let mut changes = 0;
        let mut bytes = 0;
        let flow = history.visit(*after, *revision, |row| {
            if changes >= raft::drawn!(CHANGES_MAX) {
                return Ok(ControlFlow::Break(()));
            }
            if interest.includes(row.key, row.stamp.is_deletion()) {
                bytes += history.event_bytes(&row, interest.prev_kv);
                if bytes > bytes_max && !events.is_empty() {
                    return Ok(ControlFlow::Break(()));
                }
                events.push(history.event(row, interest.prev_kv)?);
            }
            end = row.stamp.position();
            changes += 1;
            Ok(ControlFlow::Continue(()))
        })?;
        Ok((events, flow.is_break().then_some(end)))
    }
}

/// An encoded part.
#[derive(Clone)]
pub(super) struct Part {
    /// The number of its events.
    pub(super) events: usize,
    pub(super) encoded: Bytes,
    /// Where it ends, unless it is the last.
    pub(super) end: Option<Position>,
}

struct Kept {
    id: PartId,
    encode: Encode,
    /// A watcher that began before a compaction at the revision gets the previous pairs, and a later one does not.
    has_previous: bool,
    part: Part,
}

/// The last parts.
#[derive(Default)]
pub(super) struct Parts {
    newest_first: Mutex<VecDeque<Kept>>,
}

impl Parts {
    fn lock(&self) -> MutexGuard<'_, VecDeque<Kept>> {
        self.newest_first.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Finds a part, or reads and encodes it.
    pub(super) fn get(&self, history: &History, id: PartId, encode: Encode) -> Result<Part, StoreError> {
        let has_previous = history.has_state_before(id.revision);
        let is_same = |kept: &&Kept| {
            kept.id == id && std::ptr::fn_addr_eq(kept.encode, encode) && kept.has_previous == has_previous
        };
        if let Some(kept) = self.lock().iter().find(is_same) {
            return Ok(kept.part.clone());
        }
        let (events, end) = id.read(history)?;
        let part = Part { events: events.len(), encoded: encode(&events), end };
        let mut kept = self.lock();
        kept.push_front(Kept { id, encode, has_previous, part: part.clone() });
        kept.truncate(raft::drawn!(KEPT_PARTS_MAX));
        while kept.iter().map(|kept| kept.part.encoded.len()).sum::<usize>() > KEPT_BYTES_MAX {
            kept.pop_back();
        }
        Ok(part)
    }
}

//! Reads changes in the order of their revisions, for clients that watch keys.

use std::ops::ControlFlow;

use bytes::Bytes;
use kv_client::watch::WatchEvent;

use super::STORAGE;
use super::range::pair;
use super::reader::KvReader;
use super::view::{Pinned, WatchConditions};
use crate::command::{KeyValue, Refusal, Revision};
use crate::store::StoreError;
use crate::store::row::{Position, RowRef, Stamp};

/// The changes of a state, from some revision on. They stay readable as long as this exists.
pub(crate) struct History {
    view: Pinned,
}

/// A value is not in memory.
pub(crate) struct OnDisk;

impl KvReader {
    /// Returns the history after the revision `after`. It is refused if a later revision has been compacted.
    pub(crate) fn history(&self, after: Revision) -> Result<History, Refusal> {
        let view = self.shared.pin(|now| {
            let requested = after.saturating_add(1);
            if requested < now.compacted && !raft::mutant!("watch-compacted") {
                return Err(Refusal::RevisionCompacted { requested, oldest: now.compacted });
            }
            if requested < now.follow.gap_end && after != now.revision {
                return Err(Refusal::RevisionCompacted { requested, oldest: now.follow.gap_end });
            }
            Ok(now.compacted)
        })?;
        Ok(History { view })
    }

    /// Calls `alarm` whenever new changes can be read. It must return soon, because it delays the next entries.
    /// Only the first call has an effect.
    pub(crate) fn set_alarm(&self, alarm: impl Fn(WatchConditions) + Send + Sync + 'static) {
        self.shared.set_alarm(Box::new(alarm));
    }
}

impl History {
    /// The newest revision.
    pub(crate) fn newest(&self) -> Revision {
        self.view.published.revision
    }

    /// Whether all changes after a revision are in memory.
    pub(crate) fn is_in_memory(&self, after: Revision) -> bool {
        let has_gap =
            after.saturating_add(1) < self.view.published.follow.gap_end && !raft::mutant!("gap-watched");
        after >= self.view.versions.saved && !has_gap
    }

    /// The number of changes after one revision, up to another. All of them must be in memory.
    pub(crate) fn count(&self, after: Revision, through: Revision) -> usize {
        self.view.versions.count_recent(after, through)
    }

    /// Returns the changes after a revision, at most `changes_max` of them, but only whole revisions, and at least one.
    /// Also returns the last revision that this covers. Returns `None` if they are not all in memory.
    pub(crate) fn recent(&self, after: Revision, changes_max: usize) -> Option<(Vec<KeyValue>, Revision)> {
        if !self.is_in_memory(after) {
            return None;
        }
        let (rows, through) = self.view.versions.recent(after, self.newest(), changes_max);
        Some((rows.into_iter().map(|row| pair(row.key, &row.stamp, row.value)).collect(), through))
    }

    /// Passes the changes after a position and up to a revision to `visit`, in order, until it breaks. [`event`](Self::event)
    /// reads their values.
    pub(crate) fn visit(
        &self,
        mut after: Position,
        through: Revision,
        visit: impl FnMut(RowRef<'_>) -> Result<ControlFlow<()>, StoreError>,
    ) -> Result<ControlFlow<()>, StoreError> {
        if !self.is_in_memory(after.revision) {
            let revision = self.view.versions.saved;
            tracing::trace!(target: STORAGE, after = after.revision, revision, "read history from disk");
        }
        self.view.versions.visit_rows(&mut after, through, visit)
    }

    /// The event of a change, with the previous pair if `prev_kv` is set.
    pub(crate) fn event(&self, row: RowRef<'_>, prev_kv: bool) -> Result<WatchEvent, StoreError> {
        let kv = self.pair(row)?;
        let prev_kv = if prev_kv { self.before(&kv.key, kv.mod_revision)? } else { None };
        Ok(WatchEvent { kv, prev_kv })
    }

    /// The size of that event in memory. This reads no value.
    pub(crate) fn event_bytes(&self, row: &RowRef<'_>, prev_kv: bool) -> usize {
        let pair_bytes = |stamp: Stamp| row.key.len() + stamp.value_bytes as usize + size_of::<KeyValue>();
        let before = if prev_kv { self.stamp_before(row.key, row.stamp.revision) } else { None };
        pair_bytes(row.stamp) + before.map_or(0, pair_bytes)
    }

    /// The pair that a change has written.
    fn pair(&self, row: RowRef<'_>) -> Result<KeyValue, StoreError> {
        let value = if row.is_separated() {
            self.view.versions.value(&row.stamp)?
        } else {
            Bytes::copy_from_slice(row.value)
        };
        Ok(pair(Bytes::copy_from_slice(row.key), &row.stamp, value))
    }

    /// The pair that a key had before a revision. `None` if there was none, if it has been compacted, or if its value is
    /// damaged and not expected back.
    pub(crate) fn before(&self, key: &[u8], revision: Revision) -> Result<Option<KeyValue>, StoreError> {
        let Some(stamp) = self.stamp_before(key, revision) else { return Ok(None) };
        match self.view.versions.value(&stamp) {
            Err(error) if error.is_absent_value() => Ok(None),
            value => Ok(Some(pair(Bytes::copy_from_slice(key), &stamp, value?))),
        }
    }

    /// Like [`before`](Self::before), but reads no disk.
    pub(crate) fn before_in_memory(
        &self,
        key: &Bytes,
        revision: Revision,
    ) -> Result<Option<KeyValue>, OnDisk> {
        let Some(stamp) = self.stamp_before(key, revision) else { return Ok(None) };
        let value = self.view.versions.cached_value(&stamp).ok_or(OnDisk)?;
        Ok(Some(pair(key.clone(), &stamp, value)))
    }

    /// Whether the state before a revision is readable.
    pub(crate) const fn has_state_before(&self, revision: Revision) -> bool {
        revision.saturating_sub(1) >= self.view.floor
    }

    fn stamp_before(&self, key: &[u8], revision: Revision) -> Option<Stamp> {
        if !self.has_state_before(revision) {
            return None;
        }
        self.view.versions.index.get(key, revision.saturating_sub(1)).filter(|stamp| !stamp.is_deletion())
    }
}

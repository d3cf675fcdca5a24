//! The changes of an operation that is being carried out. Later steps of the operation see them, and nobody else does.

use std::collections::{BTreeMap, btree_map};
use std::ops::Bound;

use bytes::Bytes;

use super::bounds::Bounds;
use super::row::{Position, Row, Stamp};
use super::tombstones::TombstoneRun;
use crate::command::Revision;

/// The first keys of a delete are staged as rows, which later steps find fastest. The rest go into [runs](TombstoneRun).
const DELETED_ROWS_MAX: usize = 64;
/// The length of a run.
const RUN_KEYS: usize = 1024;

/// All changes have the same revision, and each key has at most one.
#[derive(Default)]
pub(crate) struct Staged {
    /// In the order of their positions. A row replaces a tombstone in `runs` that has its position.
    rows: Vec<Row>,
    /// The stamps of `rows`.
    by_key: BTreeMap<Bytes, Stamp>,
    /// In the order of their positions. The keys in each one are sorted.
    runs: Vec<TombstoneRun>,
    /// The ranges whose deletes have made `runs`. Only keys in `by_key` can exist there.
    cleared: Vec<Bounds>,
    /// The number of changed keys.
    len: u32,
}

/// The tombstones of one delete, before they are staged. They are collected first, because the scan for their keys borrows the
/// [`Staged`].
#[derive(Default)]
pub(crate) struct Deletion {
    rows: Vec<Row>,
    runs: Vec<TombstoneRun>,
    /// The number of changed keys after it.
    staged_len: u32,
}

impl Deletion {
    /// The number of deleted keys.
    pub(crate) fn count(&self) -> u64 {
        (self.rows.len() + self.runs.iter().map(TombstoneRun::len).sum::<usize>()) as u64
    }

    fn add_row(&mut self, key: Bytes, position: Position) {
        self.rows.push(Row { key, stamp: Stamp::deletion(position), value: Bytes::new() });
    }

    fn add_to_run(&mut self, key: &[u8], position: Position) {
        let open = self.runs.pop_if(|run| run.len() < raft::drawn!(RUN_KEYS));
        let mut run = open.unwrap_or_else(|| TombstoneRun::new(position));
        run.push(key);
        self.runs.push(run);
    }
}

impl Staged {
    /// A single change, for an operation without further steps. [`get`](Self::get) does not find it.
    pub(crate) fn only(row: Row) -> Self {
        Self { rows: vec![row], len: 1, ..Self::default() }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Adds a change at the [`position`](Self::position) of its key. It replaces an earlier change of the key.
    pub(crate) fn push(&mut self, row: Row) {
        let order = row.stamp.order;
        self.by_key.insert(row.key.clone(), row.stamp);
        self.len = self.len.max(order.saturating_add(1));
        let at = self.rows.partition_point(|earlier| earlier.stamp.order < order);
        match self.rows.get_mut(at) {
            Some(earlier) if earlier.stamp.order == order => *earlier = row,
            _ => self.rows.insert(at, row),
        }
    }

    /// Prepares to delete keys, which must exist and be sorted.
    pub(crate) fn deletion(&self, keys: impl Iterator<Item = Bytes>, revision: Revision) -> Deletion {
        let mut deletion = Deletion { staged_len: self.len, ..Deletion::default() };
        for key in keys {
            if let Some(earlier) = self.get(&key) {
                deletion.add_row(key, earlier.position());
                continue;
            }
            let position = Position { revision, order: deletion.staged_len };
            deletion.staged_len = deletion.staged_len.saturating_add(1);
            if deletion.rows.len() < raft::drawn!(DELETED_ROWS_MAX) || raft::mutant!("tombstones-as-rows") {
                deletion.add_row(key, position);
            } else {
                deletion.add_to_run(&key, position);
            }
        }
        deletion
    }

    /// Stages the deletion of all keys of `range`. Without a range, the operation must have no further steps.
    pub(crate) fn delete(&mut self, deletion: Deletion, range: Option<Bounds>) {
        for row in deletion.rows {
            self.push(row);
        }
        if !deletion.runs.is_empty() && !raft::mutant!("cleared-range-read") {
            self.cleared.extend(range);
        }
        self.runs.extend(deletion.runs);
        self.len = deletion.staged_len;
    }

    /// The change of a key, unless that is a tombstone in a run. [`is_cleared`](Self::is_cleared) covers those.
    pub(crate) fn get(&self, key: &[u8]) -> Option<&Stamp> {
        self.by_key.get(key)
    }

    /// The same for all keys within `bounds`.
    pub(super) fn within(&self, bounds: &Bounds) -> btree_map::Range<'_, Bytes, Stamp> {
        // `range` panics if the end is before the start.
        let end = bounds.end.as_ref().map_or(Bound::Unbounded, |end| Bound::Excluded(end.max(&bounds.start)));
        self.by_key.range::<Bytes, _>((Bound::Included(&bounds.start), end))
    }

    /// Whether a large delete hides the stored version of a key.
    pub(crate) fn is_cleared(&self, key: &[u8]) -> bool {
        self.cleared.iter().any(|range| range.contains(key))
    }

    /// The value of a change.
    pub(crate) fn value(&self, stamp: &Stamp) -> Option<Bytes> {
        let at = self.rows.binary_search_by_key(&stamp.order, |row| row.stamp.order).ok()?;
        self.rows.get(at).map(|row| row.value.clone())
    }

    /// The position of the next change of this key.
    pub(crate) fn position(&self, key: &[u8], revision: Revision) -> Position {
        let earlier = self.get(key).copied().or_else(|| self.find_in_runs(key));
        Position { revision, order: earlier.map_or(self.len, |earlier| earlier.order) }
    }

    fn find_in_runs(&self, key: &[u8]) -> Option<Stamp> {
        if !self.is_cleared(key) {
            return None;
        }
        let runs = self.runs.iter().filter(|run| run.last_key() >= key);
        let mut candidates = runs.filter_map(|run| run.rows(0).find(|row| row.key >= key));
        candidates.find(|row| row.key == key).map(|row| row.stamp)
    }

    /// Passes the changes to `apply`, in order.
    pub(crate) fn drain(self, mut apply: impl FnMut(Row)) {
        let mut rows = self.rows.into_iter().peekable();
        for run in self.runs {
            for tombstone in run.rows(0) {
                let order = tombstone.stamp.order;
                while let Some(row) = rows.next_if(|row| row.stamp.order < order) {
                    apply(row);
                }
                apply(rows.next_if(|row| row.stamp.order == order).unwrap_or(tombstone));
            }
        }
        rows.for_each(apply);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: usize) -> Bytes {
        format!("k{number:05}").into()
    }

    fn put(staged: &mut Staged, key: Bytes) {
        let stamp = Stamp { version: 1, ..Stamp::deletion(staged.position(&key, 7)) };
        staged.push(Row { key, stamp, value: Bytes::new() });
    }

    /// The order is part of the state hash, so it must be that of earlier releases.
    #[test]
    fn each_key_of_a_large_delete_keeps_the_position_of_its_first_change() {
        let mut staged = Staged::default();
        put(&mut staged, key(2_000));
        let deletion = staged.deletion((0..3_000).map(key), 7);
        assert_eq!(deletion.count(), 3_000);
        staged.delete(deletion, Some(Bounds { start: key(0), end: None }));
        assert!(staged.is_cleared(&key(2_999)) && !staged.is_cleared(b"a"));
        assert!(staged.rows.len() < 100);
        let written = [5_000, 2_500, 1];
        for number in written {
            put(&mut staged, key(number));
        }

        let mut found = Vec::new();
        staged.drain(|row| found.push((row.stamp.order, row.key, row.stamp.is_deletion())));
        let numbers = [2_000].into_iter().chain(0..2_000).chain(2_001..3_000).chain([5_000]);
        let expected = (0..).zip(numbers).map(|(order, n)| (order, key(n), !written.contains(&n)));
        assert_eq!(found, Vec::from_iter(expected));
    }
}

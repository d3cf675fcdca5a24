//! The versions of all keys: the index, and the values in memory and on disk.
//!
//! A newly applied row is in the *active* table. A checkpoint *freezes* that table, so that new rows go to another one,
//! and writes the frozen rows to blocks. The index covers them all. Positions of a checkpoint that is being written may
//! already be in the blocks, but readers find them in the frozen table first.

use std::collections::VecDeque;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use bytes::Bytes;

use super::StoreError;
use super::blocks::{Blocks, ValueReader};
pub(crate) use super::bounds::Bounds;
use super::cache::ValueCache;
use super::index::Index;
use super::recent::Recent;
use super::row::{Position, Row, RowRef, Stamp};
use super::staged::Staged;
use crate::command::Revision;

/// The number of keys that the first step of a scan reads. It doubles with each step, up to [`STEP_KEYS_MAX`].
const STEP_KEYS_MIN: usize = 16;
const STEP_KEYS_MAX: usize = 512;
/// To read a value takes at least as long as to copy this many bytes.
const VALUE_BYTES: usize = 256;
/// The number of rows that are taken from a table at a time.
const TABLE_ROWS: usize = 64;

/// References to the index and all rows. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Versions {
    pub(crate) index: Arc<Index>,
    pub(crate) active: Arc<Recent>,
    pub(crate) frozen: Option<Arc<Recent>>,
    pub(crate) blocks: Arc<Blocks>,
    cache: Arc<ValueCache>,
    /// All rows up to this revision are in the blocks.
    pub(crate) saved: Revision,
    /// The oldest revision that is readable after a crash.
    pub(crate) saved_floor: Revision,
}

impl Versions {
    /// The rows of a store that was just opened or filled.
    pub(crate) fn new(blocks: Arc<Blocks>, index: Index, saved: Revision, saved_floor: Revision) -> Self {
        let (index, active) = (Arc::new(index), Arc::default());
        let cache = Arc::new(ValueCache::new(blocks.engine().cache_bytes()));
        Self { index, active, frozen: None, blocks, cache, saved, saved_floor }
    }

    /// Adds the newest version of a key. Returns the one before it.
    pub(crate) fn insert(&self, row: &Row) -> Option<Stamp> {
        // The value comes first, so that a reader that finds the version also finds its value.
        self.active.push(row);
        self.index.insert(&row.key, row.stamp)
    }

    /// Reads the value of one version.
    pub(crate) fn value(&self, stamp: &Stamp) -> Result<Bytes, StoreError> {
        self.value_from(stamp, &mut ValueReader::new(&self.blocks))
    }

    fn value_from(&self, stamp: &Stamp, blocks: &mut ValueReader<'_>) -> Result<Bytes, StoreError> {
        self.recent_value(stamp).map_or_else(|| blocks.read(stamp), Ok)
    }

    /// The value of one version. `None` if it may have to be read from disk.
    pub(crate) fn cached_value(&self, stamp: &Stamp) -> Option<Bytes> {
        self.recent_value(stamp).or_else(|| self.cache.get(stamp.position()))
    }

    /// Reads the value of one version, and keeps it for [`cached_value`](Self::cached_value).
    pub(crate) fn value_to_cache(&self, stamp: &Stamp) -> Result<Bytes, StoreError> {
        if let Some(value) = self.cached_value(stamp) {
            return Ok(value);
        }
        let value = self.value(stamp)?;
        // A copy, because the value may keep its whole block in memory.
        self.cache.insert(stamp.position(), Bytes::copy_from_slice(&value));
        Ok(value)
    }

    /// The value of a version that is not only in the blocks.
    fn recent_value(&self, stamp: &Stamp) -> Option<Bytes> {
        if stamp.value_bytes == 0 {
            return Some(Bytes::new());
        }
        if stamp.revision <= self.saved {
            return None;
        }
        let position = stamp.position();
        let frozen = || self.frozen.as_ref().and_then(|table| table.value(position));
        self.active.value(position).or_else(frozen)
    }

    /// Reads the values of several versions, each block once.
    pub(crate) fn values(&self, stamps: &[Stamp]) -> Result<Vec<Bytes>, StoreError> {
        let mut values = Values::of(stamps);
        self.read_values(&mut values, usize::MAX)?;
        Ok(values.read)
    }

    /// Reads the next values, about `bytes_max`. Returns whether these were the last.
    pub(crate) fn read_values(&self, values: &mut Values, bytes_max: usize) -> Result<bool, StoreError> {
        let (mut blocks, mut bytes) = (ValueReader::new(&self.blocks), 0);
        while bytes < bytes_max
            && let Some((at, stamp)) = values.unread.next()
        {
            let value = self.value_from(&stamp, &mut blocks)?;
            bytes += value.len() + VALUE_BYTES;
            if let Some(place) = values.read.get_mut(at) {
                *place = value;
            }
        }
        Ok(values.unread.len() == 0)
    }

    /// Begins a scan of the newest version up to `ceiling` of each key. `staged` are changes that hide the versions of
    /// the same keys.
    pub(crate) fn scan<'a>(&'a self, bounds: &Bounds, ceiling: Revision, staged: &'a Staged) -> Scan<'a> {
        Scan {
            index: &self.index,
            from: Some(Bound::Included(bounds.start.clone())),
            end: bounds.end.clone(),
            ceiling,
            step: raft::drawn!(STEP_KEYS_MIN),
            found: VecDeque::new(),
            staged,
            changes: staged.within(bounds).peekable(),
        }
    }

    /// The number of rows after revision `after`, up to revision `through`. All of them must be in memory.
    pub(crate) fn count_recent(&self, after: Revision, through: Revision) -> usize {
        let (from, to) = (Position::end_of(after), Position::end_of(through));
        self.frozen.iter().chain([&self.active]).map(|table| table.count(from, to)).sum()
    }

    /// Returns the rows after revision `after`, up to revision `through`, but only whole revisions: as many as have
    /// `rows_max` rows together, and at least one. Also returns the last revision that this covers. All of them must be in
    /// memory.
    pub(crate) fn recent(&self, after: Revision, through: Revision, rows_max: usize) -> (Vec<Row>, Revision) {
        assert!(after >= self.saved, "the rows after revision {after} are not all in memory");
        let (mut found, mut at) = (Vec::<Row>::new(), Position::end_of(after));
        // The number of rows in whole revisions.
        let mut whole = 0;
        // All frozen rows come before the active ones.
        for table in self.frozen.iter().chain([&self.active]) {
            loop {
                let rows = table.after(at, TABLE_ROWS);
                let is_last = rows.len() < TABLE_ROWS;
                for row in rows {
                    at = row.stamp.position();
                    if at.revision > through {
                        return (found, through);
                    }
                    if found.last().is_some_and(|last| last.stamp.revision < at.revision) {
                        whole = found.len();
                    }
                    found.push(row);
                    if found.len() > rows_max && whole > 0 {
                        found.truncate(whole);
                        return (found, at.revision - 1);
                    }
                }
                if is_last {
                    break;
                }
            }
        }
        (found, through)
    }

    /// Passes every row after `at`, up to revision `through`, to `visit`, in the order of their positions. Some of them
    /// may have been compacted already: their space is freed later. Separated values are not read. If `visit` breaks, a call
    /// with the same `at` continues there.
    pub(crate) fn visit_rows(
        &self,
        at: &mut Position,
        through: Revision,
        mut visit: impl FnMut(RowRef<'_>) -> Result<ControlFlow<()>, StoreError>,
    ) -> Result<ControlFlow<()>, StoreError> {
        let in_blocks = Position::end_of(self.saved.min(through));
        while *at < in_blocks
            && let Some(block) = self.blocks.after(*at)?
        {
            for row in self.blocks.rows_of(&block)? {
                let position = row.stamp.position();
                if position > *at && position <= in_blocks {
                    *at = position;
                    if visit(row)?.is_break() {
                        return Ok(ControlFlow::Break(()));
                    }
                }
            }
            *at = block.last.min(in_blocks);
        }
        *at = in_blocks.max(*at);
        // All frozen rows come before the active ones.
        for table in self.frozen.iter().chain([&self.active]) {
            loop {
                let rows = table.after(*at, TABLE_ROWS);
                if rows.is_empty() {
                    break;
                }
                for row in &rows {
                    if row.stamp.revision > through {
                        return Ok(ControlFlow::Continue(()));
                    }
                    *at = row.stamp.position();
                    if visit(row.into())?.is_break() {
                        return Ok(ControlFlow::Break(()));
                    }
                }
            }
        }
        Ok(ControlFlow::Continue(()))
    }
}

/// The values of several versions, which are read in the order in which they are on disk, so that each block is read
/// only once.
pub(crate) struct Values {
    /// The other versions, and the places of their values in `read`.
    unread: std::vec::IntoIter<(usize, Stamp)>,
    /// The values, in the order of the request. Those that are not read yet are empty.
    pub(crate) read: Vec<Bytes>,
}

impl Values {
    pub(crate) fn of(stamps: &[Stamp]) -> Self {
        let mut unread: Vec<(usize, Stamp)> = stamps.iter().copied().enumerate().collect();
        unread.sort_unstable_by_key(|(_, stamp)| stamp.position());
        Self { unread: unread.into_iter(), read: vec![Bytes::new(); stamps.len()] }
    }
}

/// A scan in key order, which reads the index in bounded steps.
pub(crate) struct Scan<'a> {
    index: &'a Index,
    /// Where the next step starts; `None` at the end.
    from: Option<Bound<Bytes>>,
    end: Option<Bytes>,
    ceiling: Revision,
    step: usize,
    found: VecDeque<(Bytes, Stamp)>,
    staged: &'a Staged,
    changes: std::iter::Peekable<std::collections::btree_map::Range<'a, Bytes, Stamp>>,
}

impl Iterator for Scan<'_> {
    type Item = (Bytes, Stamp);

    fn next(&mut self) -> Option<Self::Item> {
        while self.found.is_empty()
            && let Some(from) = self.from.take()
        {
            let found = &mut self.found;
            let (from, end) = (from.as_ref().map(Bytes::as_ref), self.end.as_deref());
            let last = self.index.scan(from, end, self.ceiling, self.step, |key, stamp| {
                if !self.staged.is_cleared(key) {
                    found.push_back((Bytes::copy_from_slice(key), stamp));
                }
            });
            self.from = last.map(Bound::Excluded);
            self.step = (self.step * 2).min(raft::drawn!(STEP_KEYS_MAX));
        }
        let found = self.found.front().map(|(key, _)| key);
        match (self.changes.peek().map(|(key, _)| *key), found) {
            (Some(staged), Some(found)) if staged > found => self.found.pop_front(),
            (None, _) => self.found.pop_front(),
            (Some(staged), found) => {
                if Some(staged) == found {
                    self.found.pop_front();
                }
                self.changes.next().map(|(key, stamp)| (key.clone(), *stamp))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::blocks::BlockWriter;
    use crate::store::engine::StoreKind;
    use crate::store::memory::MemoryDisk;
    use crate::store::values::ValueDir;
    use crate::version::ClusterVersion;

    fn empty() -> Versions {
        let engine = StoreKind::Memory(MemoryDisk::default()).create(1).unwrap();
        let values = ValueDir::open(Arc::new(raft::disk::RealDisk), "unused".as_ref(), 1).unwrap();
        Versions::new(Arc::new(Blocks::empty(Arc::new(engine), values)), Index::default(), 0, 0)
    }

    fn rows(revisions: std::ops::RangeInclusive<Revision>, value_bytes: u32) -> impl Iterator<Item = Row> {
        revisions.map(move |revision| Row {
            key: Bytes::from(format!("key{revision}")),
            value: Bytes::from(vec![revision as u8; value_bytes as usize]),
            stamp: Stamp {
                revision,
                order: 0,
                value_bytes,
                create_revision: revision,
                version: 1,
                lease: None,
            },
        })
    }

    /// The saved index is then removed, so that the next start reads all blocks.
    #[test]
    fn a_missing_row_counts_as_a_failed_read() {
        let versions = empty();
        assert!(!versions.blocks.engine().has_failed());
        assert!(rows(1..=1, 1).all(|row| versions.value(&row.stamp).is_err()));
        assert!(versions.blocks.engine().has_failed());
    }

    #[test]
    fn only_single_values_fill_the_cache_and_it_stays_small() {
        let mut versions = empty();
        let rows: Vec<Row> = rows(1..=100, 100).collect();
        let mut writer = BlockWriter::new(versions.blocks.clone(), usize::MAX, ClusterVersion::V2);
        rows.iter().for_each(|row| writer.push(row.into()));
        writer.end();
        writer.write_run().unwrap();
        versions.saved = 100;
        let stamps: Vec<Stamp> = rows.iter().map(|row| row.stamp).collect();
        let cached = || stamps.iter().filter_map(|stamp| versions.cached_value(stamp)).count();
        versions.values(&stamps).unwrap();
        assert_eq!(cached(), 0);
        for Row { stamp, value, .. } in &rows {
            assert_eq!(versions.value_to_cache(stamp).unwrap(), value);
            assert_eq!(versions.cached_value(stamp).as_ref(), Some(value));
        }
        assert!(cached() as u64 * 100 <= versions.blocks.engine().cache_bytes(), "{} values", cached());
    }

    #[test]
    fn all_rows_are_found_while_a_checkpoint_writes_them() {
        let mut versions = empty();
        let rows = |revisions| rows(revisions, 1000);
        let found = |versions: &Versions| {
            let mut found = Vec::new();
            let visit = |row: RowRef<'_>| {
                found.push(row.stamp.revision);
                Ok(ControlFlow::Continue(()))
            };
            assert!(versions.visit_rows(&mut Position::default(), u64::MAX, visit).unwrap().is_continue());
            found
        };
        // The first checkpoint is complete; the second has begun.
        let mut writer = BlockWriter::new(versions.blocks.clone(), usize::MAX, ClusterVersion::V2);
        rows(1..=20).for_each(|row| writer.push((&row).into()));
        assert!(writer.end());
        writer.write_run().unwrap();
        versions.saved = 20;
        rows(21..=40).for_each(|row| _ = versions.insert(&row));
        versions.frozen = Some(std::mem::take(&mut versions.active));
        rows(41..=60).for_each(|row| _ = versions.insert(&row));
        for row in rows(21..=40) {
            writer.push((&row).into());
            assert_eq!(found(&versions), (1..=60).collect::<Vec<_>>());
        }
        assert!(writer.end());
        assert_eq!(found(&versions), (1..=60).collect::<Vec<_>>());
        writer.write_run().unwrap();
        assert_eq!(found(&versions), (1..=60).collect::<Vec<_>>());
    }
}

//! The rows that are applied but not yet in blocks, by position.
//!
//! The apply worker is the only writer; there can be any number of readers.
//!
//! Small rows are packed into chunks of memory. Allocating each key and value by itself, and freeing them on another thread
//! when they have left the processor's cache, costs more than this copy. Readers get copies, because a slice would keep its
//! whole chunk in memory.

use std::ops::ControlFlow;
use std::sync::{Mutex, PoisonError, RwLock, RwLockReadGuard};

use bytes::{Bytes, BytesMut};

use super::row::{Position, Row};
use super::tombstones::TombstoneRun;

/// The maximum length of a list. Adding a row never moves more rows than this, so it never takes long.
const ROWS_PER_LIST: usize = 1024;
/// The size of a chunk, and of the largest key or value in one.
const CHUNK_BYTES: usize = 64 << 10;
const PACKED_BYTES_MAX: usize = 4 << 10;

#[derive(Debug, Default)]
pub(crate) struct Recent {
    /// All rows in order, in lists of [`ROWS_PER_LIST`]. Only the last one can be shorter, and none is empty.
    lists: RwLock<Vec<List>>,
    /// The unused rest of the last chunk.
    chunk: Mutex<BytesMut>,
    /// The zstd frames of the values that came compressed, in order.
    frames: Mutex<Vec<(Position, Bytes)>>,
}

#[derive(Debug)]
enum List {
    Rows(Vec<Row>),
    /// Replaces a full list that is part of a large delete.
    Tombstones(TombstoneRun),
}

impl List {
    /// The rows that may have a value.
    fn plain_rows(&self) -> &[Row] {
        match self {
            Self::Rows(rows) => rows,
            Self::Tombstones(_) => &[],
        }
    }

    /// Whether it has no row after `position`.
    fn ends_by(&self, position: Position) -> bool {
        match self {
            Self::Rows(rows) => rows.last().is_some_and(|row| row.stamp.position() <= position),
            Self::Tombstones(run) => run.count_through(position) == run.len(),
        }
    }

    /// The number of rows at or before `position`.
    fn count_through(&self, position: Position) -> usize {
        match self {
            Self::Rows(rows) => rows.partition_point(|row| row.stamp.position() <= position),
            Self::Tombstones(run) => run.count_through(position),
        }
    }
}

/// The number of rows at or before `position`.
fn count_through(lists: &[List], position: Position) -> usize {
    let whole = lists.partition_point(|list| list.ends_by(position)).min(lists.len().saturating_sub(1));
    whole * raft::drawn!(ROWS_PER_LIST) + lists.get(whole).map_or(0, |list| list.count_through(position))
}

fn pack(bytes: &Bytes, chunk: &mut BytesMut) -> Bytes {
    if bytes.len() > PACKED_BYTES_MAX {
        return bytes.clone();
    }
    if chunk.capacity() < bytes.len() {
        *chunk = BytesMut::with_capacity(CHUNK_BYTES);
    }
    chunk.extend_from_slice(bytes);
    chunk.split().freeze()
}

fn unpack(bytes: &Bytes) -> Bytes {
    if bytes.len() > PACKED_BYTES_MAX { bytes.clone() } else { Bytes::copy_from_slice(bytes) }
}

impl Recent {
    fn read(&self) -> RwLockReadGuard<'_, Vec<List>> {
        self.lists.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a row, whose position must be greater than all others.
    pub(crate) fn push(&self, row: &Row) {
        let chunk = &mut self.chunk.lock().unwrap_or_else(PoisonError::into_inner);
        let row = Row { key: pack(&row.key, chunk), stamp: row.stamp, value: pack(&row.value, chunk) };
        let mut lists = self.lists.write().unwrap_or_else(PoisonError::into_inner);
        match lists.last_mut() {
            Some(List::Rows(rows)) if rows.len() < raft::drawn!(ROWS_PER_LIST) => return rows.push(row),
            Some(full) => {
                if let Some(run) = TombstoneRun::of(full.plain_rows()) {
                    *full = List::Tombstones(run);
                }
            }
            None => {}
        }
        lists.push(List::Rows(vec![row]));
    }

    /// Keeps the frame of the next row's value for the checkpoint.
    pub(crate) fn push_frame(&self, position: Position, frame: Bytes) {
        self.frames.lock().unwrap_or_else(PoisonError::into_inner).push((position, frame));
    }

    /// The frame of the value at `position`, if it came with one.
    pub(crate) fn frame(&self, position: Position) -> Option<Bytes> {
        let frames = self.frames.lock().unwrap_or_else(PoisonError::into_inner);
        let at = frames.binary_search_by_key(&position, |(at, _)| *at).ok()?;
        frames.get(at).map(|(_, frame)| frame.clone())
    }

    /// The value of the put at `position`, if there is one.
    pub(crate) fn value(&self, position: Position) -> Option<Bytes> {
        let lists = self.read();
        let row = |number: usize| {
            let list = lists.get(number / raft::drawn!(ROWS_PER_LIST))?;
            list.plain_rows().get(number % raft::drawn!(ROWS_PER_LIST))
        };
        let value =
            |number| row(number).filter(|row| row.stamp.position() == position).map(|row| unpack(&row.value));
        // Most revisions have exactly one row, so look first where the row then is.
        if let Some(first) = row(0)
            && let Some(value) = value(position.revision.checked_sub(first.stamp.revision)? as usize)
        {
            return Some(value);
        }
        value(count_through(&lists, position).checked_sub(1)?)
    }

    /// The number of rows after `from` and up to `to`.
    pub(crate) fn count(&self, from: Position, to: Position) -> usize {
        let lists = self.read();
        count_through(&lists, to) - count_through(&lists, from)
    }

    /// The next rows after `position`, at most `max` of them. `max` must not be 0.
    pub(crate) fn after(&self, position: Position, max: usize) -> Vec<Row> {
        let mut rows = Vec::new();
        let _ = self.visit_after(position, |row| {
            rows.push(Row { key: unpack(&row.key), stamp: row.stamp, value: unpack(&row.value) });
            if rows.len() < max { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        rows
    }

    /// Passes the rows after `position` to `visit`, until it breaks. No rows can be added meanwhile.
    pub(crate) fn visit_after(
        &self,
        position: Position,
        mut visit: impl FnMut(&Row) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        let lists = self.read();
        for list in lists.iter().skip(lists.partition_point(|list| list.ends_by(position))) {
            let skipped = list.count_through(position);
            match list {
                List::Rows(rows) => rows.iter().skip(skipped).try_for_each(&mut visit)?,
                List::Tombstones(run) => run.rows(skipped).try_for_each(|row| visit(&row))?,
            }
        }
        ControlFlow::Continue(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::ops::Bound;

    use super::*;
    use crate::store::row::Stamp;

    #[test]
    fn the_tombstones_of_a_large_delete_are_compressed_and_come_back() {
        let row = |revision, order, value: &'static str| Row {
            key: format!("key{order}").into(),
            stamp: Stamp::deletion(Position { revision, order }),
            value: value.into(),
        };
        let rows = Vec::from_iter((0..2_500).map(|order| row(5, order, "")).chain([row(6, 0, "last")]));
        let recent = Recent::default();
        rows.iter().for_each(|row| recent.push(row));
        assert!(matches!(recent.read()[..], [List::Tombstones(_), List::Tombstones(_), List::Rows(_)]));
        for at in [0, 1, 1_022, 1_023, 1_024, 2_047, 2_500] {
            let position = rows[at].stamp.position();
            assert_eq!(recent.after(position, usize::MAX), rows[at + 1..]);
            assert_eq!(recent.count(Position::end_of(4), position), at + 1);
        }
        assert_eq!(recent.value(Position { revision: 6, order: 0 }).unwrap(), "last");
    }

    #[test]
    fn rows_are_found_by_position() {
        let (recent, mut expected) = (Recent::default(), BTreeMap::new());
        for n in 0..2 * ROWS_PER_LIST as u64 + 5 {
            let position = Position { revision: n / 3 * 2, order: (n % 3) as u32 };
            let (key, value) = (Bytes::new(), Bytes::from(n.to_string().repeat(n as usize)));
            recent.push(&Row { key, stamp: Stamp::deletion(position), value: value.clone() });
            expected.insert(position, value);
        }
        for revision in 0..=expected.last_key_value().unwrap().0.revision + 1 {
            for order in 0..4 {
                let position = Position { revision, order };
                assert_eq!(recent.value(position).as_ref(), expected.get(&position));
                let after = expected.range((Bound::Excluded(position), Bound::Unbounded));
                let found =
                    recent.after(position, 7).into_iter().map(|row| (row.stamp.position(), row.value));
                assert!(found.eq(after.take(7).map(|(position, value)| (*position, value.clone()))));
                let end = Position::end_of(revision + 7);
                let between = expected.range((Bound::Excluded(position), Bound::Included(end)));
                assert_eq!(recent.count(position, end), between.count());
            }
        }
        assert!(Recent::default().after(Position::default(), 1).is_empty());
    }
}

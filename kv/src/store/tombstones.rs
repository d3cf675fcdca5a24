//! The tombstones of a large delete, in memory.
//!
//! One command can delete millions of keys. As [`Row`]s, their tombstones would take several times the memory of the index. But
//! they differ only in their keys, so they are kept as a list of keys with prefix compression:
//!
//! ```text
//! { bytes shared with the previous key, length of the rest, the rest }*
//! ```

use bytes::Bytes;

use super::index::common_prefix;
use super::row::{Position, Row, Stamp};
use super::varint;

/// Tombstones at consecutive positions of one revision.
#[derive(Debug)]
pub(crate) struct TombstoneRun {
    first: Position,
    len: u32,
    keys: Vec<u8>,
    last_key: Vec<u8>,
}

impl TombstoneRun {
    pub(super) const fn new(first: Position) -> Self {
        Self { first, len: 0, keys: Vec::new(), last_key: Vec::new() }
    }

    /// Returns `None` unless all rows are tombstones at consecutive positions of one revision.
    pub(super) fn of(rows: &[Row]) -> Option<Self> {
        let mut run = Self::new(rows.first()?.stamp.position());
        for row in rows {
            if row.stamp != Stamp::deletion(run.position(run.len)) || !row.value.is_empty() {
                return None;
            }
            run.push(&row.key);
        }
        run.keys.shrink_to_fit();
        Some(run)
    }

    pub(super) const fn len(&self) -> usize {
        self.len as usize
    }

    pub(super) fn last_key(&self) -> &[u8] {
        &self.last_key
    }

    const fn position(&self, number: u32) -> Position {
        Position { order: self.first.order.saturating_add(number), ..self.first }
    }

    pub(super) fn push(&mut self, key: &[u8]) {
        let shared = common_prefix(&self.last_key, key);
        let (_, rest) = key.split_at(shared);
        varint::push(&mut self.keys, shared as u64);
        varint::push_bytes(&mut self.keys, rest);
        self.last_key.truncate(shared);
        self.last_key.extend_from_slice(rest);
        self.len += 1;
    }

    /// The number of tombstones at or before `position`.
    pub(super) fn count_through(&self, position: Position) -> usize {
        if position < self.first {
            0
        } else if position >= self.position(self.len) {
            self.len()
        } else {
            (position.order - self.first.order) as usize + 1
        }
    }

    /// The rows after the first `skipped` ones.
    pub(super) fn rows(&self, skipped: usize) -> impl Iterator<Item = Row> {
        let mut encoded = self.keys.as_slice();
        let mut key = Vec::new();
        (0..self.len).filter_map(move |number| {
            key.truncate(varint::take(&mut encoded)? as usize);
            key.extend_from_slice(varint::take_bytes(&mut encoded)?);
            if (number as usize) < skipped {
                return None;
            }
            let stamp = Stamp::deletion(self.position(number));
            Some(Row { key: Bytes::copy_from_slice(&key), stamp, value: Bytes::new() })
        })
    }
}

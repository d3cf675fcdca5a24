//! Blocks: the rows of consecutive positions, written once.
//!
//! ```text
//! length: u32  last revision: u64  last order: u32      little-endian; the length is that of the whole block
//! { key length, key, revision - first revision, order, version * 2 + has lease,
//!   [ revision - create revision, value length, [ lease ], value ] }*
//! ```
//!
//! A row whose value is in a [file](super::values) begins with a 0, and has the value's checksum in place of the value.
//!
//! A block covers all positions from its first to its last, even if it does not hold a row for each.

use bytes::Bytes;

use super::row::{Position, RowRef};

const HEADER_BYTES: usize = 4 + 8 + 4;
/// Space for the rows of most blocks.
const ROWS_AT_FIRST: usize = 32;

/// An encoded block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Block {
    pub(crate) first: Position,
    pub(crate) last: Position,
    pub(crate) bytes: Bytes,
}

impl Block {
    /// Reads the header of a block. Returns the length of the whole block and its last position.
    pub(crate) fn header(bytes: &[u8]) -> Option<(usize, Position)> {
        let (length, rest) = bytes.split_first_chunk::<4>()?;
        let (revision, rest) = rest.split_first_chunk::<8>()?;
        let (order, _) = rest.split_first_chunk::<4>()?;
        let last = Position { revision: u64::from_le_bytes(*revision), order: u32::from_le_bytes(*order) };
        Some((usize::try_from(u32::from_le_bytes(*length)).ok()?, last))
    }

    /// Returns a block that starts at `first`, or `None` if its header does not fit the bytes.
    pub(crate) fn parse(first: Position, bytes: Bytes) -> Option<Self> {
        let (length, last) = Self::header(&bytes)?;
        (length == bytes.len() && first <= last).then_some(Self { first, last, bytes })
    }

    /// Returns the rows in order, or `None` if they are malformed.
    pub(crate) fn rows(&self) -> Option<Vec<RowRef<'_>>> {
        let mut rows: Vec<RowRef<'_>> = Vec::with_capacity(ROWS_AT_FIRST);
        let mut rest = self.bytes.get(HEADER_BYTES..)?;
        while !rest.is_empty() {
            let row = RowRef::decode(self.first.revision, &mut rest)?;
            let position = row.stamp.position();
            let is_in_order = rows.last().is_none_or(|last| last.stamp.position() < position);
            if !is_in_order || position < self.first || position > self.last {
                return None;
            }
            rows.push(row);
        }
        Some(rows)
    }

    /// The row at a position, if there is one.
    pub(crate) fn row(&self, position: Position) -> Option<RowRef<'_>> {
        if position < self.first || position > self.last {
            return None;
        }
        let mut rest = self.bytes.get(HEADER_BYTES..)?;
        loop {
            let row = RowRef::decode(self.first.revision, &mut rest)?;
            if row.stamp.position() == position {
                return Some(row);
            }
        }
    }

    /// The value of that row.
    pub(crate) fn value(&self, position: Position) -> Option<Bytes> {
        let value = self.row(position)?.value;
        // A small value is copied, so that it does not keep the whole block in memory.
        let is_only = self.first == self.last;
        Some(if is_only { self.bytes.slice_ref(value) } else { Bytes::copy_from_slice(value) })
    }
}

/// Collects rows, which must come in order, and cuts them into blocks.
pub(crate) struct BlockBuilder {
    bytes_max: usize,
    first: Position,
    last: Position,
    bytes: Vec<u8>,
}

impl BlockBuilder {
    /// Blocks have at most `bytes_max`, except those with a single larger row.
    pub(crate) const fn new(bytes_max: usize) -> Self {
        let first = Position { revision: 0, order: 0 };
        Self { bytes_max, first, last: first, bytes: Vec::new() }
    }

    /// Adds a row. Returns the previous block if the row does not fit into it.
    pub(crate) fn push(&mut self, row: RowRef<'_>) -> Option<Block> {
        let position = row.stamp.position();
        let mut full = None;
        if !self.bytes.is_empty() {
            assert!(self.last < position, "row {position:?} was added to a block after {:?}", self.last);
            // The longest encoding of the numbers of a row has 43 bytes, and one more if its value is separated.
            if self.bytes.len() + row.key.len() + row.value.len() + 43 + usize::from(row.is_separated())
                > self.bytes_max
            {
                full = self.finish();
            }
        }
        if self.bytes.is_empty() {
            self.first = position;
            self.bytes.reserve_exact(self.bytes_max);
            self.bytes.resize(HEADER_BYTES, 0);
        }
        self.last = position;
        row.encode(self.first.revision, &mut self.bytes);
        full
    }

    /// Ends the current block and returns it. Returns `None` if it has no rows.
    pub(crate) fn finish(&mut self) -> Option<Block> {
        if self.bytes.is_empty() {
            return None;
        }
        let (mut bytes, last) = (std::mem::take(&mut self.bytes), self.last);
        let Ok(length) = u32::try_from(bytes.len()) else {
            panic!("a block of {} bytes is too large", bytes.len())
        };
        let header = [&length.to_le_bytes()[..], &last.revision.to_le_bytes(), &last.order.to_le_bytes()];
        for (to, from) in bytes.iter_mut().zip(header.concat()) {
            *to = from;
        }
        Some(Block { first: self.first, last, bytes: bytes.into() })
    }
}

#[cfg(test)]
mod tests {
    use super::super::row::{Row, Stamp};
    use super::*;
    use crate::command::LeaseId;

    const BYTES_MAX: usize = 6_000;

    fn row(revision: u64, order: u32, value: usize) -> Row {
        let stamp = Stamp {
            revision,
            order,
            value_bytes: value as u32,
            create_revision: 1.min(revision),
            version: 3,
            lease: LeaseId::new(revision % 3),
        };
        Row { key: format!("key-{revision}").into(), stamp, value: vec![b'v'; value].into() }
    }

    #[test]
    fn rows_are_cut_into_blocks_and_come_back() {
        let sizes = [0, 10, 3_000, 2_500, 5_000, 7_000, 1, 20_000, 2];
        let rows: Vec<Row> = (5..).zip(sizes).map(|(revision, size)| row(revision, 1, size)).collect();
        let mut builder = BlockBuilder::new(BYTES_MAX);
        let mut blocks: Vec<Block> = rows.iter().filter_map(|row| builder.push(row.into())).collect();
        blocks.extend(builder.finish());
        assert_eq!(builder.finish(), None);
        let found = blocks.iter().flat_map(|block| block.rows().unwrap());
        for (found, row) in found.zip(&rows) {
            assert_eq!((found.key, found.stamp, found.value), (&row.key[..], row.stamp, &row.value[..]));
        }
        assert_eq!(
            blocks.iter().map(|block| block.rows().unwrap().len()).collect::<Vec<_>>(),
            [4, 1, 1, 1, 1, 1]
        );
        for block in &blocks {
            assert!(block.bytes.len() <= BYTES_MAX || block.rows().unwrap().len() == 1);
            assert_eq!(Block::parse(block.first, block.bytes.clone()).as_ref(), Some(block));
        }
    }

    #[test]
    fn a_damaged_block_is_recognised_or_still_has_ordered_rows() {
        let mut builder = BlockBuilder::new(BYTES_MAX);
        for revision in 3..9 {
            assert_eq!(builder.push((&row(revision, 0, 5)).into()), None);
        }
        let block = builder.finish().unwrap();
        for at in 0..block.bytes.len() {
            let mut damaged = block.bytes.to_vec();
            damaged[at] ^= 1 << (at % 8);
            if let Some(rows) = Block::parse(block.first, damaged.into()).as_ref().and_then(Block::rows) {
                assert!(rows.is_sorted_by_key(|row| row.stamp.position()), "byte {at}");
            }
            assert_eq!(Block::parse(block.first, block.bytes.slice(..at)), None);
        }
    }
}

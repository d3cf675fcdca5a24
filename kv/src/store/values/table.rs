//! The table of a value file: the position of each value, and the place of its record. It is stored in rows of the engine, so a
//! start reads no value file.
//!
//! ```text
//! format: u8  crc32c of the file: u32  { revision - previous revision, order, length of the record }*
//! ```

use std::ops::{Range, RangeBounds};

use bytes::Bytes;

use super::{Fingerprints, record};
use crate::store::row::Position;
use crate::store::{StoreError, varint};
use crate::version::written_later;

const FORMAT: u8 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Slot {
    revision: u64,
    order: u32,
    /// Where its record ends in the file, and the next one begins.
    end: u32,
}

impl Slot {
    const fn position(&self) -> Position {
        Position { revision: self.revision, order: self.order }
    }
}

/// The values of a file in the order of their positions. A value's *slot* is its number in that order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Table {
    slots: Vec<Slot>,
    crc: u32,
}

impl Table {
    pub(crate) const fn len(&self) -> usize {
        self.slots.len()
    }

    /// The length of the file.
    pub(crate) fn bytes(&self) -> u64 {
        self.slots.last().map_or(0, |slot| slot.end.into())
    }

    /// The checksum of the file.
    pub(crate) const fn crc(&self) -> u32 {
        self.crc
    }

    pub(crate) fn first(&self) -> Position {
        self.position(0)
    }

    pub(crate) fn last(&self) -> Position {
        self.slots.last().map(Slot::position).unwrap_or_default()
    }

    pub(crate) fn position(&self, slot: usize) -> Position {
        self.slots.get(slot).map(Slot::position).unwrap_or_default()
    }

    pub(crate) fn find(&self, position: Position) -> Option<usize> {
        self.slots.binary_search_by_key(&position, Slot::position).ok()
    }

    /// The part of the file with a record.
    pub(crate) fn place(&self, slot: usize) -> Range<usize> {
        let end =
            |slot: Option<usize>| slot.and_then(|at| self.slots.get(at)).map_or(0, |it| it.end as usize);
        end(slot.checked_sub(1))..end(Some(slot))
    }

    /// The slots with a [hole](record::HOLE), in order.
    pub(crate) fn holes(&self) -> Vec<usize> {
        (0..self.len()).filter(|slot| self.place(*slot).len() == record::HOLE.len()).collect()
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let (mut out, mut revision) = ([&[FORMAT][..], &self.crc.to_le_bytes()].concat(), 0);
        for (at, slot) in self.slots.iter().enumerate() {
            varint::push(&mut out, slot.revision - revision);
            varint::push(&mut out, slot.order.into());
            varint::push(&mut out, self.place(at).len() as u64);
            revision = slot.revision;
        }
        out
    }

    /// Decodes a table that is not empty.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, StoreError> {
        const CONTEXT: &str = "read the table of a value file";
        match bytes.split_first() {
            Some((&FORMAT, body)) => Self::decode_body(body),
            Some((format, _)) => {
                return Err(StoreError::unknown_format(
                    CONTEXT,
                    written_later(format!("it has format {format}")),
                ));
            }
            None => None,
        }
        .ok_or_else(|| StoreError::corrupt(CONTEXT, "it is malformed"))
    }

    fn decode_body(bytes: &[u8]) -> Option<Self> {
        let (crc, mut rest) = bytes.split_first_chunk()?;
        let (mut slots, mut last) = (Vec::new(), Slot { revision: 0, order: 0, end: 0 });
        while !rest.is_empty() {
            let revision = last.revision.checked_add(varint::take(&mut rest)?)?;
            let order = varint::take_u32(&mut rest)?;
            let slot = Slot { revision, order, end: last.end.checked_add(varint::take_u32(&mut rest)?)? };
            last = Some(slot).filter(|slot| slot.position() > last.position())?;
            slots.push(last);
        }
        slots.shrink_to_fit();
        (!slots.is_empty()).then_some(Self { slots, crc: u32::from_le_bytes(*crc) })
    }
}

/// A whole value file in memory.
#[derive(Debug, Default)]
pub(crate) struct Content {
    pub(crate) table: Table,
    pub(crate) records: Vec<u8>,
    /// Those that are known. Only for compressed values are they needed here.
    pub(crate) fingerprints: Fingerprints,
}

impl Content {
    pub(crate) const fn is_empty(&self) -> bool {
        self.table.slots.is_empty()
    }

    /// Appends a record.
    pub(crate) fn push(&mut self, position: Position, record: &[u8]) {
        assert!(self.table.last() < position, "the value at {position:?} was added after a later one");
        self.records.extend_from_slice(record);
        let Ok(end) = u32::try_from(self.records.len()) else { panic!("a value file is too large") };
        self.table.slots.push(Slot { revision: position.revision, order: position.order, end });
        self.table.crc = crc32c::crc32c_append(self.table.crc, record);
    }

    /// The known fingerprints, and those of the uncompressed values.
    pub(super) fn all_fingerprints(&self) -> Fingerprints {
        let mut all = self.fingerprints.clone();
        for slot in 0..self.table.len() {
            all.add_record(
                self.table.position(slot),
                self.records.get(self.table.place(slot)).unwrap_or_default(),
            );
        }
        all
    }

    pub(crate) fn is_intact(&self) -> bool {
        self.records.len() as u64 == self.table.bytes() && crc32c::crc32c(&self.records) == self.table.crc
    }

    /// Whether it has each record and each hole of `other`.
    pub(super) fn has_records_of(&self, other: &Self) -> bool {
        (0..other.table.len()).all(|slot| {
            let own = self.table.find(other.table.position(slot));
            own.is_some_and(|own| {
                self.records.get(self.table.place(own)) == other.records.get(other.table.place(slot))
            })
        })
    }

    /// The records whose positions are in a range.
    pub(crate) fn part(&self, range: impl RangeBounds<Position>) -> Self {
        let mut part = Self::default();
        for slot in (0..self.table.len()).filter(|slot| range.contains(&self.table.position(*slot))) {
            part.push(
                self.table.position(slot),
                self.records.get(self.table.place(slot)).unwrap_or_default(),
            );
        }
        part
    }

    /// The value at a position, if its record is intact.
    pub(crate) fn value(&self, position: Position, value_bytes: u32) -> Option<Bytes> {
        let record = self.records.get(self.table.place(self.table.find(position)?))?;
        record::is_intact(position, record)
            .then(|| record::decode(Bytes::copy_from_slice(record), value_bytes))?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_does_not_change() {
        let mut content = Content::default();
        content.push(Position { revision: 300, order: 0 }, b"abc");
        content.push(Position { revision: 302, order: 4 }, b"de");
        let bytes = [&[1][..], &crc32c::crc32c(b"abcde").to_le_bytes(), &[0xAC, 2, 0, 3, 2, 4, 2]].concat();
        assert_eq!(content.table.encode(), bytes);
        assert_eq!(Table::decode(&bytes).unwrap(), content.table);
        assert_eq!(content.table.place(1), 3..5);
        assert!(Table::decode(&[&[2], &bytes[1..]].concat()).unwrap_err().is_unknown_format());
        for malformed in [&bytes[..5], &bytes[..10], &[&bytes[..], &[0, 4, 1]].concat()] {
            assert!(Table::decode(malformed).unwrap_err().is_damage());
        }
    }
}

//! A second checksum for the values that end with their own CRC32C.
//!
//! All such values have the same CRC32C. So if another cluster's file has one of the same length and position, the checksums of the row,
//! the record and the file all agree. Their *fingerprint* is a CRC-32, which has another polynomial. A value file with such values has
//! their fingerprints in a file beside the [copy of its table](super::table_copies). Other value files have none.
//!
//! ```text
//! format: u8  crc32c of the table: u32  { revision: u64  order: u32  length of the value: u32  crc32: u32 }*  crc32c: u32
//! ```
//!
//! Release 0.3.0 ignores the file, and may use its number again. The checksum of the table shows that.

use std::collections::BTreeMap;

use bytes::Bytes;
use crc32c::crc32c;

use super::record;
use crate::store::row::Position;

const FORMAT: u8 = 1;

/// The CRC32C of any data that is followed by its own.
pub(crate) const RESIDUE: u32 = 0x4867_4BC7;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Fingerprint {
    value_bytes: u32,
    crc: u32,
}

/// The fingerprints of one value file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Fingerprints(BTreeMap<Position, Fingerprint>);

impl Fingerprints {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds the fingerprint of an uncompressed value in an intact record, if it needs one.
    pub(super) fn add_record(&mut self, position: Position, record: &[u8]) {
        let payload = record::payload(record);
        if crc32c(payload) == RESIDUE && record::is_intact(position, record) {
            self.add(position, payload);
        }
    }

    /// Adds the fingerprint of a value, if it needs one.
    pub(super) fn add(&mut self, position: Position, value: &[u8]) {
        if crc32c(value) == RESIDUE && !raft::mutant!("value-without-fingerprint") {
            self.0.insert(
                position,
                Fingerprint { value_bytes: value.len() as u32, crc: crc32fast::hash(value) },
            );
        }
    }

    /// Takes over the fingerprint of a value that moves to another file.
    pub(crate) fn copy(&mut self, from: &Self, position: Position) {
        self.0.extend(from.0.get_key_value(&position));
    }

    /// Whether this is another value of the same length than the one at a position.
    pub(crate) fn contradict(&self, position: Position, value: &[u8]) -> bool {
        let Some(own) = self.0.get(&position) else { return false };
        own.value_bytes as usize == value.len() && own.crc != crc32fast::hash(value)
    }

    /// The same for the value in a record.
    pub(super) fn contradict_record(&self, position: Position, record: &Bytes) -> bool {
        let Some(own) = self.0.get(&position) else { return false };
        record::decode(record.clone(), own.value_bytes).is_some_and(|value| self.contradict(position, &value))
    }

    /// `table` is the encoded table of their value file.
    pub(super) fn encode(&self, table: &[u8]) -> Vec<u8> {
        let mut out = vec![FORMAT];
        out.extend(crc32c(table).to_le_bytes());
        for (position, fingerprint) in &self.0 {
            out.extend(position.revision.to_le_bytes());
            for number in [position.order, fingerprint.value_bytes, fingerprint.crc] {
                out.extend(number.to_le_bytes());
            }
        }
        out.extend(crc32c(&out).to_le_bytes());
        out
    }

    /// `None` if they are damaged. Those of another table count as empty.
    pub(super) fn decode(bytes: &[u8], table: &[u8]) -> Option<Self> {
        let (body, crc) = bytes.split_last_chunk()?;
        if crc32c(body).to_le_bytes() != *crc {
            return None;
        }
        let (table_crc, mut rest) = body.strip_prefix(&[FORMAT])?.split_first_chunk()?;
        if crc32c(table).to_le_bytes() != *table_crc {
            return Some(Self::default());
        }
        let mut all = BTreeMap::new();
        while !rest.is_empty() {
            let revision = u64::from_le_bytes(take(&mut rest)?);
            let order = u32::from_le_bytes(take(&mut rest)?);
            let value_bytes = u32::from_le_bytes(take(&mut rest)?);
            let crc = u32::from_le_bytes(take(&mut rest)?);
            all.insert(Position { revision, order }, Fingerprint { value_bytes, crc });
        }
        Some(Self(all))
    }
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (first, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_does_not_change() {
        let position = Position { revision: 7, order: 1 };
        let value = [&b"abc"[..], &crc32c(b"abc").to_le_bytes()].concat();
        let mut fingerprints = Fingerprints::default();
        fingerprints.add(position, &value);
        let body = [
            &[1][..],
            &crc32c(b"table").to_le_bytes(),
            &[7, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 7, 0, 0, 0],
            &crc32fast::hash(&value).to_le_bytes(),
        ]
        .concat();
        let bytes = [&body[..], &crc32c(&body).to_le_bytes()].concat();
        assert_eq!(fingerprints.encode(b"table"), bytes);
        assert_eq!(Fingerprints::decode(&bytes, b"table"), Some(fingerprints));
        assert_eq!(Fingerprints::decode(&bytes, b"other"), Some(Fingerprints::default()));
        assert_eq!(Fingerprints::decode(&bytes[1..], b"table"), None);
    }
}

//! One version of one key: the unit that blocks, snapshots and the rows in memory consist of.

use bytes::Bytes;

use super::varint;
use crate::command::{LeaseId, Revision};

/// Values of this size are [separated](super::values) from their rows. Smaller ones hardly shrink when they are compressed alone.
pub(crate) const LARGE_VALUE_BYTES: usize = 512;
/// The size of the checksum that a row has in place of a separated value. Such a value is longer.
pub(crate) const CHECKSUM_BYTES: usize = 4;
/// The first byte of a row with a separated value. In other rows it is the length of the key, which is not empty.
const SEPARATED: u8 = 0;

pub(crate) fn value_checksum(value: &[u8]) -> [u8; CHECKSUM_BYTES] {
    crc32c::crc32c(value).to_le_bytes()
}

/// The place of a version in the history. A revision can change many keys, and their order within it counts: clients
/// that watch keys see the changes in this order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Position {
    pub(crate) revision: Revision,
    /// The number of changes before this one in the same revision.
    pub(crate) order: u32,
}

impl Position {
    /// The last position of a revision.
    pub(crate) const fn end_of(revision: Revision) -> Self {
        Self { revision, order: u32::MAX }
    }
}

/// Everything about a version except its key and value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stamp {
    /// The revision that wrote this version.
    pub(crate) revision: Revision,
    /// See [`Position::order`].
    pub(crate) order: u32,
    /// The length of the value.
    pub(crate) value_bytes: u32,
    /// The revision that created the key; 0 for a deletion.
    pub(crate) create_revision: Revision,
    /// The number of changes since the key was created, including its creation; 0 for a deletion.
    pub(crate) version: u64,
    /// The lease of the key.
    pub(crate) lease: Option<LeaseId>,
}

impl Stamp {
    /// The deletion of a key.
    pub(crate) const fn deletion(position: Position) -> Self {
        Self {
            revision: position.revision,
            order: position.order,
            value_bytes: 0,
            create_revision: 0,
            version: 0,
            lease: None,
        }
    }

    pub(crate) const fn is_deletion(&self) -> bool {
        self.version == 0
    }

    pub(crate) const fn position(&self) -> Position {
        Position { revision: self.revision, order: self.order }
    }

    /// Encodes the stamp. Revisions are stored as their distance to `base`, which must not be greater.
    pub(crate) fn encode(&self, base: Revision, out: &mut Vec<u8>) {
        varint::push(out, self.revision - base);
        varint::push(out, self.order.into());
        varint::push(out, self.version << 1 | u64::from(self.lease.is_some()));
        if !self.is_deletion() {
            varint::push(out, self.revision - self.create_revision);
            varint::push(out, self.value_bytes.into());
        }
        if let Some(lease) = self.lease {
            varint::push(out, lease.get());
        }
    }

    /// Removes an encoded stamp from the front of `bytes`.
    pub(crate) fn decode(base: Revision, bytes: &mut &[u8]) -> Option<Self> {
        let revision = base.checked_add(varint::take(bytes)?)?;
        let order = varint::take_u32(bytes)?;
        let head = varint::take(bytes)?;
        if head == 0 {
            return Some(Self::deletion(Position { revision, order }));
        }
        let version = Some(head >> 1).filter(|version| *version > 0)?;
        let create_revision = revision.checked_sub(varint::take(bytes)?)?;
        let value_bytes = varint::take_u32(bytes)?;
        let lease = if head & 1 == 1 { Some(LeaseId::new(varint::take(bytes)?)?) } else { None };
        Some(Self { revision, order, value_bytes, create_revision, version, lease })
    }
}

/// A version with its key and value. The value of a deletion is empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Row {
    pub(crate) key: Bytes,
    pub(crate) stamp: Stamp,
    pub(crate) value: Bytes,
}

impl Row {
    /// Whether a value has the length and the checksum of this row's, which may be separated.
    pub(crate) fn is_like(&self, value: &[u8]) -> bool {
        RowRef::from(self).is_like(value)
    }
}

/// A row whose key and value are borrowed from a block.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RowRef<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) stamp: Stamp,
    /// Only the value's checksum, if the value [is separated](Self::is_separated).
    pub(crate) value: &'a [u8],
}

impl<'a> From<&'a Row> for RowRef<'a> {
    fn from(row: &'a Row) -> Self {
        Self { key: &row.key, stamp: row.stamp, value: &row.value }
    }
}

impl From<RowRef<'_>> for Row {
    fn from(RowRef { key, stamp, value }: RowRef<'_>) -> Self {
        Self { key: Bytes::copy_from_slice(key), stamp, value: Bytes::copy_from_slice(value) }
    }
}

impl<'a> RowRef<'a> {
    /// Whether the value is in a [file](super::values).
    pub(crate) const fn is_separated(&self) -> bool {
        self.value.len() != self.stamp.value_bytes as usize
    }

    /// The checksum of the value.
    pub(crate) fn checksum(&self) -> [u8; CHECKSUM_BYTES] {
        let stored = self.value.try_into().ok().filter(|_| self.is_separated());
        stored.unwrap_or_else(|| value_checksum(self.value))
    }

    /// See [`Row::is_like`].
    pub(crate) fn is_like(&self, value: &[u8]) -> bool {
        value.len() == self.stamp.value_bytes as usize && value_checksum(value) == self.checksum()
    }

    pub(crate) fn encode(&self, base: Revision, out: &mut Vec<u8>) {
        if self.is_separated() {
            out.push(SEPARATED);
        }
        varint::push_bytes(out, self.key);
        self.stamp.encode(base, out);
        out.extend_from_slice(self.value);
    }

    /// Removes an encoded row from the front of `bytes`.
    pub(crate) fn decode(base: Revision, bytes: &mut &'a [u8]) -> Option<Self> {
        let is_separated = bytes.strip_prefix(&[SEPARATED]).map(|rest| *bytes = rest).is_some();
        let key = varint::take_bytes(bytes)?;
        let stamp = Stamp::decode(base, bytes)?;
        let stored = match stamp.value_bytes as usize {
            value_bytes if !is_separated => value_bytes,
            ..=CHECKSUM_BYTES => return None,
            _ => CHECKSUM_BYTES,
        };
        let (value, rest) = bytes.split_at_checked(stored)?;
        *bytes = rest;
        Some(Self { key, stamp, value })
    }
}

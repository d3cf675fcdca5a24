//! The hash of a history that etcd's `HashKV` returns.
//!
//! It is the CRC-32C of the text `key`, and then of the key and the value that each version has in etcd's database. Of the versions
//! up to the compaction, it takes those that are current at the hashed revision. If no key exists there, it takes all that the
//! compaction has left, except deletions.

use std::ops::ControlFlow;

use super::view::Pinned;
use crate::command::{LeaseId, Revision};
use crate::store::blocks::ValueReader;
use crate::store::row::{Position, RowRef};
use crate::store::{StoreError, varint};

/// Hashes versions in the order of their positions.
pub(crate) struct EtcdHash {
    pub(crate) crc: u32,
    head: Vec<u8>,
}

impl Default for EtcdHash {
    fn default() -> Self {
        Self { crc: crc32c::crc32c(b"key"), head: Vec::new() }
    }
}

impl EtcdHash {
    fn begin(&mut self, Position { revision, order }: Position) {
        self.head.clear();
        self.head.extend(
            [&revision.to_be_bytes()[..], b"_", &u64::from(order).to_be_bytes()].into_iter().flatten(),
        );
    }

    /// Adds a field of the message `mvccpb.KeyValue`, or only its length. Protocol buffers leave out zero.
    fn field(&mut self, tag: u8, number: u64) {
        if number != 0 {
            self.head.push(tag);
            varint::push(&mut self.head, number);
        }
    }

    fn flush(&mut self) {
        self.crc = crc32c::crc32c_append(self.crc, &self.head);
        self.head.clear();
    }

    /// Adds a row that has its value.
    pub(crate) fn add(&mut self, RowRef { key, stamp, value }: RowRef<'_>) {
        self.begin(stamp.position());
        self.head.extend(stamp.is_deletion().then_some(b't'));
        self.field(0x0a, key.len() as u64);
        self.head.extend_from_slice(key);
        if !stamp.is_deletion() {
            self.field(0x10, stamp.create_revision);
            self.field(0x18, stamp.revision);
            self.field(0x20, stamp.version);
            self.field(0x2a, value.len() as u64);
            self.flush();
            self.crc = crc32c::crc32c_append(self.crc, value);
            self.field(0x30, stamp.lease.map_or(0, LeaseId::get));
        }
        self.flush();
    }

    /// Adds the [pair without a key](crate::follow::FollowState::blank), if it comes before `revision`.
    pub(crate) fn add_blank(&mut self, blank: &mut Option<Revision>, revision: Revision) {
        if let Some(revision) = blank.take_if(|blank| *blank <= revision) {
            self.begin(Position { revision, order: 0 });
            self.flush();
        }
    }
}

/// The hash of the history up to a revision.
pub(super) fn of(view: &Pinned, revision: Revision) -> Result<u32, StoreError> {
    let (index, compacted, mut blank) =
        (&view.versions.index, view.published.compacted, view.published.follow.blank);
    let has_keys = blank.is_some() || index.keys(revision) > 0;
    let (mut hash, mut values) = (EtcdHash::default(), ValueReader::new(&view.versions.blocks));
    let _ = view.versions.visit_rows(&mut Position::default(), revision, |row| {
        hash.add_blank(&mut blank, row.stamp.revision);
        let is_kept = || match has_keys {
            true => index.get(row.key, revision) == Some(row.stamp),
            false => index.is_readable(row.key, &row.stamp, compacted),
        };
        if row.stamp.revision > compacted || (!row.stamp.is_deletion() && is_kept()) {
            values.with_value(row, |row| hash.add(row))?;
        }
        Ok(ControlFlow::Continue(()))
    })?;
    hash.add_blank(&mut blank, revision);
    Ok(hash.crc)
}

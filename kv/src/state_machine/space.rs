//! Counts the disk space that the store is going to need (docs/adr/0006).
//!
//! A delete frees nothing by itself. The way from a full disk to a free one has three steps that write:
//!
//! 1. A checkpoint adds a *tombstone* for each deleted key to the store: a row with the key and no value.
//! 2. A snapshot that is written before the compaction has these tombstones too.
//! 3. After the compaction, the remaining rows are copied to a new store. Only then is the old store removed, and its space is
//!    enough for the next snapshot.
//!
//! The *cleanup reserve* covers all three, whichever keys are deleted. After a delete, it keeps the room for steps 2 and 3 until
//! the copy is done. Old values are not part of it, because the compaction drops them. Large values are freed file by file, so the
//! reserve has room to rewrite the largest value file. It also has room for a snapshot's links to all value files.
//!
//! Sessions keep responses, such as the old values of a delete. A large response is written with each checkpoint of its session,
//! with each snapshot and with each copy, so the reserve has room for that too. The same holds for large users and roles, which are written as a
//! whole after each change.
//!
//! These numbers are estimates of one member. They decide whether a command is proposed, never what it does.

use std::ops::Bound;

use raft::internal::SpaceNeeds;

use crate::command::Revision;
use crate::store::blocks::Sizes;
use crate::store::index::Index;
use crate::store::row::{LARGE_VALUE_BYTES, Row, Stamp};
use crate::store::{BATCH_COPIES, store_bytes};

/// What a tombstone has besides its key.
const TOMBSTONE_OVERHEAD_BYTES: u64 = 6;
/// What another row has besides its key, its value and its lease.
const ROW_OVERHEAD_BYTES: u64 = 10;
const LEASE_BYTES: u64 = 9;
/// What the store has of a value in a file: its checksum, and its line in the file's table.
const SEPARATED_BYTES: u64 = 20;
/// What a snapshot writes for each value file that it links: two lines of its manifest, and the heads of a frame, a block and a table.
const LINK_BYTES: u64 = 112;

/// A member that is low on space rewrites a store or a file if this part of it is dead. Less is never worth that.
const LOW_SPACE_DIVISOR: u64 = 32;

/// The rows of a session are part of a checkpoint's batch.
const RESPONSE_CHECKPOINT_COPIES: u64 = BATCH_COPIES;
/// A kept response may be in one more checkpoint, in a snapshot, and in a copy of the store.
const RESPONSE_CLEANUP_COPIES: u64 = RESPONSE_CHECKPOINT_COPIES + 2;

/// Smaller users and roles are covered by the fixed reserve.
const LARGE_USERS_BYTES: u64 = 64 << 10;

/// The disk space that a session needs to keep a response of this size.
pub(super) const fn response_disk_bytes(bytes: u64) -> u64 {
    bytes.saturating_mul(RESPONSE_CHECKPOINT_COPIES + RESPONSE_CLEANUP_COPIES)
}

/// The size of this key's tombstone.
pub(super) const fn tombstone_bytes(key: &[u8]) -> u64 {
    key.len() as u64 + TOMBSTONE_OVERHEAD_BYTES
}

fn row_bytes(key: &[u8], stamp: &Stamp) -> u64 {
    if stamp.is_deletion() {
        return tombstone_bytes(key);
    }
    let is_large = stamp.value_bytes as usize >= LARGE_VALUE_BYTES;
    let value_bytes = if is_large { SEPARATED_BYTES } else { stamp.value_bytes.into() };
    let lease_bytes = if stamp.lease.is_some() { LEASE_BYTES } else { 0 };
    key.len() as u64 + value_bytes + lease_bytes + ROW_OVERHEAD_BYTES
}

/// The large responses that the sessions keep. Small ones are no larger than their commands, and are not counted.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct KeptResponses {
    pub(super) bytes: u64,
    /// The part of them that the next checkpoint writes.
    pub(super) unsaved_bytes: u64,
    /// How many sessions are open, and how much each may keep.
    pub(super) sessions: u64,
    pub(super) session_bytes_max: u64,
}

/// The encoded users and roles, if they are large.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct KeptUsers {
    pub(super) bytes: u64,
    /// Whether the next checkpoint writes them.
    is_unsaved: bool,
    /// Their largest size since the store was opened or copied. sled's file does not shrink with them.
    peak_bytes: u64,
}

impl KeptUsers {
    pub(super) fn set(&mut self, encoded_bytes: usize, is_unsaved: bool) {
        let is_large = encoded_bytes as u64 >= LARGE_USERS_BYTES && !raft::mutant!("users-unreserved");
        self.bytes = if is_large { encoded_bytes as u64 } else { 0 };
        self.is_unsaved = is_unsaved;
        self.peak_bytes = self.peak_bytes.max(self.bytes);
    }

    /// What a copy of the store would free.
    pub(super) const fn dead_bytes(self) -> u64 {
        BATCH_COPIES * (self.peak_bytes - self.bytes)
    }

    const fn unsaved_bytes(self) -> u64 {
        if self.is_unsaved { self.bytes } else { 0 }
    }
}

/// The counters of one state.
#[derive(Debug, Default)]
pub(super) struct SpaceCounts {
    /// The rows of the keys that exist.
    row_bytes: u64,
    /// The tombstones that these keys would get.
    pub(super) tombstone_bytes: u64,
    /// The tombstones that no copy of the store has seen yet. A compaction keeps those of its own revision, so the next copy may need them.
    pub(super) deleted_bytes: u64,
    /// The part of them that was compacted already when the store was opened or loaded. Whether a copy has seen those is not stored.
    inherited_bytes: u64,
    /// The revision of the newest tombstone.
    last_deletion: Revision,
    /// The disk space for the versions that no checkpoint has begun to write.
    unsaved_bytes: u64,
    /// The disk space for the rest of the running checkpoint.
    unwritten_bytes: u64,
    /// The rows that a copy of the store has written, until the store that it replaces is removed.
    copied_bytes: u64,
    /// The size of the largest value file, at the last step of the cleanup.
    pub(super) largest_file_bytes: u64,
    /// How many value files there were at that step.
    pub(super) value_files: u64,
    pub(super) responses: KeptResponses,
    pub(super) users: KeptUsers,
}

impl SpaceCounts {
    /// Counts the keys of a store that was just opened or loaded.
    pub(super) fn of(index: &Index, revision: Revision, compacted: Revision) -> Self {
        let mut counts = Self::default();
        index.scan(Bound::Included(&[]), None, revision, usize::MAX, |key, stamp| {
            counts.add_key(key, &stamp);
            if stamp.is_deletion() && stamp.revision <= compacted {
                counts.inherited_bytes += tombstone_bytes(key);
            }
        });
        counts
    }

    fn add_key(&mut self, key: &[u8], stamp: &Stamp) {
        if stamp.is_deletion() {
            self.deleted_bytes += tombstone_bytes(key);
            self.last_deletion = self.last_deletion.max(stamp.revision);
        } else {
            self.row_bytes += row_bytes(key, stamp);
            self.tombstone_bytes += tombstone_bytes(key);
        }
    }

    /// `row` has replaced the version `before`. Its value will take `file_bytes` in a value file.
    pub(super) fn applied(&mut self, row: &Row, before: Option<Stamp>, file_bytes: u64) {
        self.add_key(&row.key, &row.stamp);
        if let Some(before) = before.filter(|before| !before.is_deletion()) {
            self.row_bytes = self.row_bytes.saturating_sub(row_bytes(&row.key, &before));
            self.tombstone_bytes = self.tombstone_bytes.saturating_sub(tombstone_bytes(&row.key));
        }
        self.unsaved_bytes += store_bytes(row_bytes(&row.key, &row.stamp)) + file_bytes;
    }

    pub(super) fn checkpoint_begun(&mut self) {
        self.unwritten_bytes = self.next_checkpoint_bytes();
        self.unsaved_bytes = 0;
        self.responses.unsaved_bytes = 0;
        self.users.is_unsaved = false;
    }

    const fn next_checkpoint_bytes(&self) -> u64 {
        self.unsaved_bytes
            + RESPONSE_CHECKPOINT_COPIES * (self.responses.unsaved_bytes + self.users.unsaved_bytes())
    }

    pub(super) const fn checkpoint_written(&mut self, bytes: u64) {
        self.unwritten_bytes = self.unwritten_bytes.saturating_sub(bytes);
    }

    pub(super) const fn checkpoint_ended(&mut self) {
        self.unwritten_bytes = 0;
    }

    pub(super) const fn set_copied(&mut self, bytes: u64) {
        self.copied_bytes = bytes;
    }

    /// A copy has replaced the store. It began when there were these `deleted_bytes`.
    pub(super) const fn copy_ended(&mut self, deleted_bytes: u64) {
        self.deleted_bytes = self.deleted_bytes.saturating_sub(deleted_bytes);
        self.users.peak_bytes = self.users.bytes;
    }

    /// The index has dropped the tombstones below `floor`, so no snapshot or copy needs space for them. Without this, a member with
    /// ample space would keep their reserve until its next copy, and tell a full member that the state does not fit.
    pub(super) const fn trimmed(&mut self, floor: Revision) {
        if self.last_deletion < floor {
            self.deleted_bytes = 0;
            self.inherited_bytes = 0;
        }
    }

    /// The sizes of a trimmed store show whether its inherited tombstones still await a copy. If their reserve came back with each start, a
    /// rolling restart could stop writes.
    pub(super) fn settle_inherited(&mut self, Sizes { live_bytes, dead_bytes }: Sizes) {
        let inherited_bytes = std::mem::take(&mut self.inherited_bytes);
        let may_be_copied = dead_bytes * LOW_SPACE_DIVISOR >= live_bytes + dead_bytes;
        if !may_be_copied && !raft::mutant!("restart-grows-reserve") {
            self.deleted_bytes = self.deleted_bytes.saturating_sub(inherited_bytes);
        }
    }

    pub(super) fn needs(&self) -> SpaceNeeds {
        let in_store = store_bytes(self.tombstone_bytes);
        let link_bytes = if raft::mutant!("links-unreserved") { 0 } else { LINK_BYTES * self.value_files };
        let in_snapshot = self.tombstone_bytes + self.deleted_bytes + link_bytes;
        let for_copy = store_bytes((self.row_bytes + self.deleted_bytes).saturating_sub(self.copied_bytes));
        let for_rewrite = if raft::mutant!("rewrite-unreserved") { 0 } else { self.largest_file_bytes };
        let for_responses = RESPONSE_CLEANUP_COPIES * (self.responses.bytes + self.users.bytes);
        SpaceNeeds {
            checkpoint_bytes: self.next_checkpoint_bytes() + self.unwritten_bytes,
            running_bytes: self.unwritten_bytes,
            cleanup_bytes: if raft::mutant!("no-cleanup-reserve") {
                0
            } else {
                in_store + in_snapshot + for_copy + for_rewrite + for_responses
            },
            link_bytes,
            is_copying: self.copied_bytes > 0,
        }
    }
}

/// The disk space for a step of the cleanup.
#[derive(Clone, Copy)]
pub(super) struct CleanupBudget {
    /// By how much the files may grow.
    pub(super) spare_bytes: u64,
    /// The part of that which is not in the cleanup reserve.
    pub(super) unreserved_bytes: u64,
    /// Whether the member is low on space. Writes are refused if a majority is.
    pub(super) is_low: bool,
}

impl CleanupBudget {
    /// A store or a value file is usually rewritten when half of it is dead. Returns `n` if a lack of space justifies that at 1/`n`.
    /// `dead_bytes` is what all such rewrites would free.
    pub(super) fn early_divisor(self, dead_bytes: u64) -> Option<u64> {
        if raft::mutant!("dead-bytes-kept") {
            None
        } else if self.is_low && !raft::mutant!("eighth-too-little") {
            // The manual asks to delete an eighth. Less than that is then dead, because the tombstones are new rows.
            Some(LOW_SPACE_DIVISOR)
        } else if 2 * dead_bytes > self.unreserved_bytes {
            Some(8)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests;

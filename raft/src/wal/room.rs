//! Takes disk space before a segment begins, so that a writer can wait for space instead of failing.
//!
//! Segments are allocated in advance, so only a new one needs space. On a nearly full disk it is shorter than usual.

use std::io::ErrorKind;

use crate::core::{Configuration, Entry, Index, Payload};

use super::format::{self, Attached, HEADER_BYTES, MARKER_BYTES};
use super::tail::Tail;
use super::trailer::Trailer;
use super::{Wal, WalError};

/// The shortest segment. Each one costs several syncs.
const SEGMENT_BYTES_MIN: u64 = 64 << 10;
const PAGE_BYTES: u64 = 4 << 10;

/// Why the next write cannot begin.
#[derive(Debug)]
pub(crate) enum NoRoom {
    /// It needs a new segment, and that does not fit on the disk. The log has not changed.
    Missing { bytes: u64 },
    /// The disk has failed.
    Failed(WalError),
}

impl From<WalError> for NoRoom {
    fn from(error: WalError) -> Self {
        Self::Failed(error)
    }
}

impl Wal {
    /// From now on, segments for commands leave this much of the disk free. Those for votes and changes of members may use it.
    pub(crate) const fn keep_free(&mut self, bytes: u64) {
        self.folder.kept_free_bytes = bytes;
    }

    /// Call this before one [`append`](Self::append) of a hard state and at most this entry, or before
    /// [`record_loss`](Self::record_loss).
    pub(crate) fn make_room(&mut self, has_hard_state: bool, entry: Option<&Entry>) -> Result<(), NoRoom> {
        let mut record_bytes = format::HARD_STATE_BYTES + entry.map_or(MARKER_BYTES, format::entry_bytes);
        // The hard state may open a group with a marker. The next record then asks for the space of that marker again.
        if has_hard_state && !crate::mutant!("vote-marker-unplanned") {
            record_bytes += MARKER_BYTES;
        }
        let truncates = entry.is_some_and(|entry| entry.index <= self.last().index);
        if !truncates && self.tail.has_space(record_bytes) {
            return Ok(());
        }
        let is_command = entry.is_some_and(|entry| matches!(entry.payload, Payload::Command(_)));
        let kept_bytes = if is_command { self.folder.kept_free_bytes } else { 0 };
        let used_bytes = head_bytes(self.history.newest_configuration()) + Tail::space_for(record_bytes);
        self.plan_segment(used_bytes, kept_bytes)
    }

    /// Call this before a [`reset`](Self::reset) with this configuration.
    pub(crate) fn make_room_for_reset(
        &mut self,
        configuration: &(Index, Configuration),
    ) -> Result<(), NoRoom> {
        self.plan_segment(head_bytes(Some(configuration)), 0)
    }

    /// Sets the size of the next segment, which must hold `used_bytes`, and allocates its file.
    fn plan_segment(&mut self, used_bytes: u64, kept_bytes: u64) -> Result<(), NoRoom> {
        let full_bytes = self.folder.full_segment_bytes();
        let usual_bytes_min = full_bytes.min(crate::drawn!(SEGMENT_BYTES_MIN, 8_192));
        let growth_bytes =
            Trailer::file_bytes(used_bytes, usual_bytes_min).saturating_sub(self.folder.prepared_bytes());
        let free_bytes = self.folder.free_bytes();
        let missing_bytes = (growth_bytes + kept_bytes).saturating_sub(free_bytes);
        if growth_bytes > 0 && missing_bytes > 0 && !crate::mutant!("log-overflows") {
            return Err(NoRoom::Missing { bytes: missing_bytes });
        }
        // Even for a vote, only the shortest segment may use the kept space. The next start needs the rest of it.
        let avoided_bytes =
            if crate::mutant!("vote-takes-last-bytes") { kept_bytes } else { self.folder.kept_free_bytes };
        let room_bytes =
            self.folder.prepared_bytes().saturating_add(free_bytes.saturating_sub(avoided_bytes));
        self.folder.next_segment_bytes = if room_bytes >= full_bytes {
            full_bytes
        } else {
            (room_bytes - room_bytes % PAGE_BYTES).max(usual_bytes_min)
        };
        if crate::mutant!("log-overflows") {
            return Ok(());
        }
        match self.allocate(used_bytes) {
            Err(NoRoom::Missing { .. }) if self.folder.next_segment_bytes > usual_bytes_min => {
                self.folder.next_segment_bytes = usual_bytes_min;
                self.allocate(used_bytes)
            }
            allocated => allocated,
        }
    }

    fn allocate(&mut self, used_bytes: u64) -> Result<(), NoRoom> {
        let file_bytes = Trailer::file_bytes(used_bytes, self.folder.next_segment_bytes);
        match self.folder.prepare(file_bytes) {
            // Something else has taken the space since it was measured, or a quota is used up.
            Err(WalError::Io { source, .. }) if source.kind() == ErrorKind::StorageFull => {
                crate::sometimes!("wal/space-taken-after-measuring");
                Err(NoRoom::Missing { bytes: file_bytes.saturating_sub(self.folder.prepared_bytes()) })
            }
            prepared => Ok(prepared?),
        }
    }
}

/// What a segment has before its records.
fn head_bytes(configuration: Option<&(Index, Configuration)>) -> u64 {
    HEADER_BYTES + Attached::encode(configuration).0.len() as u64
}

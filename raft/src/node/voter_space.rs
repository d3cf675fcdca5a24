//! Tells whether a voter's last measurement of its disk still says anything.
//!
//! A voter that returns after a pause has the free space that it had before. Its *backlog*, the entries that no measurement has seen,
//! may be about to fill that disk. If it counted as a spare meanwhile, a rolling restart would stop the next member, and with it all
//! writes. So a voter is *unmeasured* while its backlog might not fit. On a large disk, that never happens.

use crate::core::{Index, Raft};

/// Until an entry has arrived, each missing one is taken to be this large.
const UNKNOWN_ENTRY_BYTES: u64 = 1 << 20;

pub(super) struct VoterSpace {
    /// The highest commit index that a leader has sent.
    leader_commit: Index,
    /// The mean size of the entries that came last. It stands for those that are not in memory.
    entry_bytes: u64,
    /// The last entry that was applied before the newest finished measurement.
    measured: Index,
}

impl VoterSpace {
    pub(super) const fn new() -> Self {
        Self { leader_commit: Index::ZERO, entry_bytes: UNKNOWN_ENTRY_BYTES, measured: Index::ZERO }
    }

    pub(super) fn leader_committed(&mut self, commit: Index) {
        self.leader_commit = self.leader_commit.max(commit);
    }

    pub(super) fn received(&mut self, entries: usize, bytes: u64) {
        self.entry_bytes = bytes.checked_div(entries as u64).unwrap_or(self.entry_bytes);
    }

    pub(super) const fn measured(&mut self, through: Index) {
        self.measured = through;
    }

    /// An estimate of the backlog's size.
    pub(super) fn backlog_bytes(&self, raft: &Raft) -> u64 {
        let (known_entries, known_bytes) = raft.in_memory_after(self.measured);
        let end = self.leader_commit.max(raft.last_log_id().index);
        let other_entries = end.0.saturating_sub(self.measured.0 + known_entries);
        known_bytes.saturating_add(other_entries.saturating_mul(self.entry_bytes))
    }

    /// Whether a measurement would now shorten the backlog.
    pub(super) fn is_measurement_due(&self, applied: Index) -> bool {
        self.measured < applied
    }
}

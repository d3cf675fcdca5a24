//! Tells whether a voter's last measurement of its disk still says anything.
//!
//! A voter that returns after a pause has the free space that it had before. Its *backlog*, the committed entries that it has yet to
//! apply, may be about to fill that disk. If it counted as a spare meanwhile, a rolling restart would stop the next member, and with it
//! all writes. So if its backlog might not fit, a voter is *unmeasured* until it has applied that backlog, and has then measured its disk.

use crate::core::{Index, Raft, Term};

/// Until an entry has arrived, each missing one is taken to be this large.
const UNKNOWN_ENTRY_BYTES: u64 = 1 << 20;

pub(super) struct VoterSpace {
    /// The term and the commit index of the last append. The core's own commit index ends with its log.
    leader_commit: (Term, Index),
    /// The mean size of the entries that came last. It stands for those that are not in memory.
    entry_bytes: u64,
    /// The entry that a measurement must include.
    needed: Index,
    /// The last entry that was applied before the newest finished measurement.
    measured: Index,
}

impl VoterSpace {
    pub(super) const fn new() -> Self {
        Self {
            leader_commit: (Term(0), Index::ZERO),
            entry_bytes: UNKNOWN_ENTRY_BYTES,
            needed: Index::ZERO,
            measured: Index::ZERO,
        }
    }

    pub(super) const fn leader_committed(&mut self, term: Term, commit: Index) {
        self.leader_commit = (term, commit);
    }

    pub(super) fn received(&mut self, entries: usize, bytes: u64) {
        self.entry_bytes = bytes.checked_div(entries as u64).unwrap_or(self.entry_bytes);
    }

    pub(super) const fn measured(&mut self, through: Index) {
        self.measured = through;
    }

    pub(super) const fn measured_through(&self) -> Index {
        self.measured
    }

    /// Returns whether the voter is unmeasured. By its last measurement, entries of `fitting_bytes` fit.
    pub(super) fn update(&mut self, raft: &Raft, applied: Index, fitting_bytes: u64) -> bool {
        let commit = match self.leader_commit {
            (term, commit) if term == raft.hard_state().term => commit.max(raft.commit()),
            _ => raft.commit(),
        };
        let (known_entries, known_bytes) = raft.in_memory(applied, commit);
        let other_entries = commit.0.saturating_sub(applied.0 + known_entries);
        let backlog_bytes = known_bytes.saturating_add(other_entries.saturating_mul(self.entry_bytes));
        if backlog_bytes > fitting_bytes && !crate::mutant!("backlog-is-spare") {
            self.needed = commit;
        }
        self.measured < self.needed
    }

    /// Whether a measurement would now end the wait.
    pub(super) fn is_measurement_due(&self, applied: Index) -> bool {
        self.measured < self.needed && self.needed <= applied
    }
}

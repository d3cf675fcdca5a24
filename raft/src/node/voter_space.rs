//! Tells whether a voter's last measurement of its disk still says anything.
//!
//! A voter that returns after a pause has the free space that it had before. Its *backlog*, the committed entries that it has yet to
//! apply, may be about to fill that disk. If it counted as a spare meanwhile, a rolling restart would stop the next member, and with it
//! all writes. So if its backlog might not fit, a voter is *unmeasured* until it has applied that backlog, and has then measured its disk.
//!
//! The leader must not count on that space either. It would go on until the disks of the voters that keep up are full too, and then no
//! delete fits. So a voter reports low space while its backlog might reach its cleanup reserve.

use crate::core::{Index, Raft, Term};

/// Until an entry has arrived, each missing one is taken to be this large.
const UNKNOWN_ENTRY_BYTES: u64 = 1 << 20;

pub(super) struct VoterSpace {
    /// The term and the commit index of the last append. The core's own commit index ends with its log.
    leader_commit: (Term, Index),
    /// The mean size of the entries that came last. It stands for those that are not in memory.
    entry_bytes: Option<u64>,
    /// As of the last update.
    backlog_bytes: u64,
    /// The entry that a measurement must include.
    needed: Index,
    /// The last entry that was applied before the newest finished measurement.
    measured: Index,
}

impl VoterSpace {
    pub(super) const fn new() -> Self {
        Self {
            leader_commit: (Term(0), Index::ZERO),
            entry_bytes: None,
            backlog_bytes: 0,
            needed: Index::ZERO,
            measured: Index::ZERO,
        }
    }

    pub(super) const fn leader_committed(&mut self, term: Term, commit: Index) {
        self.leader_commit = (term, commit);
    }

    pub(super) fn received(&mut self, entries: usize, bytes: u64) {
        self.entry_bytes = bytes.checked_div(entries as u64).or(self.entry_bytes);
    }

    pub(super) const fn measured(&mut self, through: Index) {
        self.measured = through;
    }

    /// Returns whether the voter is unmeasured. By its last measurement, entries of `fitting_bytes` fit.
    pub(super) fn update(&mut self, raft: &Raft, applied: Index, fitting_bytes: u64) -> bool {
        let commit = match self.leader_commit {
            (term, commit) if term == raft.hard_state().term => commit.max(raft.commit()),
            _ => raft.commit(),
        };
        let (known_entries, known_bytes) = raft.in_memory(applied, commit);
        let other_entries = commit.0.saturating_sub(applied.0 + known_entries);
        let estimate = |unknown_entry_bytes| {
            let entry_bytes = self.entry_bytes.unwrap_or(unknown_entry_bytes);
            known_bytes.saturating_add(other_entries.saturating_mul(entry_bytes))
        };
        self.backlog_bytes = estimate(0);
        if estimate(UNKNOWN_ENTRY_BYTES) > fitting_bytes && !crate::mutant!("backlog-is-spare") {
            self.needed = commit;
        }
        self.measured < self.needed
    }

    /// The size of the backlog, without the entries of whose size nothing is known.
    pub(super) const fn backlog_bytes(&self) -> u64 {
        self.backlog_bytes
    }

    /// Whether a measurement would now end the wait.
    pub(super) fn is_measurement_due(&self, applied: Index) -> bool {
        self.measured < self.needed && self.needed <= applied
    }
}

//! Tells whether a learner knows yet how much disk space the cluster's state leaves it.
//!
//! A learner receives a log or a snapshot much faster than it applies it. Until it has, its disk looks emptier than it is going to
//! be. If it got a vote in that time, the majority might come to need a member that is about to be full. So a learner is
//! *unmeasured* until it has applied what it has received, and has then measured its disk.
//!
//! While clients write, some entries are always newer than any measurement. So the learner becomes unmeasured again only when
//! so many have arrived that they might not fit.

use crate::core::{Index, MachineState, NodeId, Raft};

pub(super) struct LearnerSpace {
    id: NodeId,
    /// Whether old data was still to come at the last update. True at a start, because the log may not be applied.
    was_catching_up: bool,
    /// The entry that a measurement must include.
    needed: Index,
    /// The size of the entries that have arrived after that one.
    later_bytes: u64,
    /// The last entry that was applied before the newest finished measurement.
    measured: Index,
}

impl LearnerSpace {
    pub(super) const fn new(id: NodeId) -> Self {
        Self { id, was_catching_up: true, needed: Index::ZERO, later_bytes: 0, measured: Index::ZERO }
    }

    pub(super) fn received(&mut self, bytes: u64) {
        self.later_bytes += bytes;
    }

    pub(super) const fn measured(&mut self, through: Index) {
        self.measured = through;
    }

    /// Follows the log of a node without a vote, and returns whether it is unmeasured. By its last measurement, entries of
    /// `fitting_bytes` surely fit.
    pub(super) fn update(&mut self, raft: &Raft, fitting_bytes: u64) -> bool {
        let last = raft.last_log_id().index;
        // Until the log has reached the entry that adds this learner, more of the old data is to come.
        let is_catching_up =
            !raft.configuration().learners.contains(&self.id) || raft.machine() != MachineState::Current;
        if is_catching_up || self.was_catching_up || self.later_bytes > fitting_bytes {
            self.needed = last;
            self.later_bytes = 0;
        }
        self.was_catching_up = is_catching_up;
        // A new leader may have shortened the log.
        self.needed = self.needed.min(last);
        (is_catching_up || self.measured < self.needed) && !crate::mutant!("learner-skips-measurement")
    }

    /// Whether a measurement would now end the wait.
    pub(super) fn is_measurement_due(&self, applied: Index) -> bool {
        self.measured < self.needed && self.needed <= applied
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::{Boot, Config, Configuration, HardState, LogId, Term};

    const ID: NodeId = NodeId(2);

    /// A learner that has applied the entries up to `index`, and has dropped them.
    fn learner_at(index: u64) -> Raft {
        let mut configuration = Configuration::of_voters([NodeId(1), ID]);
        configuration.voters.remove(&ID);
        configuration.learners.insert(ID);
        let last = LogId { term: Term(1), index: Index(index) };
        let boot = Boot {
            hard_state: HardState { term: Term(1), voted_for: None },
            prev: last,
            applied: last,
            ..Boot::new(configuration)
        };
        Raft::new(Config::new(ID), boot).unwrap()
    }

    #[test]
    fn a_learner_stays_measured_while_new_entries_surely_fit() {
        let mut space = LearnerSpace::new(ID);
        assert!(space.update(&learner_at(5), 100));
        space.measured(Index(5));
        space.later_bytes = 100;
        assert!(!space.update(&learner_at(8), 100));
        space.later_bytes = 101;
        assert!(space.update(&learner_at(9), 100));
        space.measured(Index(9));
        assert!(!space.update(&learner_at(10), 100));
    }
}

//! Membership changes that wait for their result.
//!
//! A change starts with one entry and can end with another: the final configuration follows a joint one (§4.3), and any
//! later leader may append it. So a waiter is stored with the *(term, index)* of its first entry, and gets the first
//! committed configuration from there on that is not joint. If another entry is committed at the index of the first,
//! the change never started. A node that loses the leadership usually still learns the result. But it may be cut off,
//! or removed by this very change, so it waits for at most two election timeouts.

use std::sync::Arc;

use tokio::sync::oneshot;

use crate::core::{Configuration, Entry, Index, LogId, Payload, Raft, Reason, RequestError};

/// The configuration in force on a node: the newest in its log (§4.1).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Membership {
    /// The index of its entry. After a restart or a snapshot, an index at which it is in force.
    pub index: Index,
    /// The members and voters.
    pub configuration: Arc<Configuration>,
    /// Whether this node knows that the configuration is committed. If not, another leader may roll it back.
    pub committed: bool,
}

/// Receives the result of a membership change.
pub(crate) type ChangeWaiter = oneshot::Sender<Result<Configuration, RequestError>>;

/// The changes that started on this node.
pub(crate) struct Changes {
    waiting: Vec<(LogId, ChangeWaiter)>,
    /// How many ticks this node has not led.
    ticks_not_leading: u32,
    /// The outcome counts as unknown after this many of them.
    ticks_max: u32,
}

impl Changes {
    pub(crate) fn new(election_timeout_ticks: u32) -> Self {
        Self {
            waiting: Vec::new(),
            ticks_not_leading: 0,
            ticks_max: election_timeout_ticks.saturating_mul(2),
        }
    }

    pub(crate) fn insert(&mut self, begun: LogId, waiter: ChangeWaiter) {
        self.ticks_not_leading = 0;
        self.waiting.push((begun, waiter));
    }

    /// An entry was committed.
    pub(crate) fn committed(&mut self, entry: &Entry) {
        if self.waiting.is_empty() {
            return;
        }
        // Terms never decrease in the log, so an earlier entry with a later term replaces the change as well.
        let superseded = |begun: &LogId| {
            (begun.index == entry.index && begun.term != entry.term)
                || (begun.index > entry.index && begun.term < entry.term)
        };
        self.answer(superseded, &Err(RequestError::NotDone(Reason::LeadershipLost)));
        if let Payload::Configuration(configuration) = &entry.payload
            && (!configuration.is_joint() || crate::mutant!("change-answered-joint"))
        {
            self.answer(|begun| begun.index <= entry.index, &Ok(configuration.clone()));
        }
    }

    /// A snapshot replaced everything up to `through`, so the outcome of changes that started there is unknown.
    pub(crate) fn forget_through(&mut self, through: Index) {
        self.answer(|begun| begun.index <= through, &Err(RequestError::Unknown(Reason::LeadershipLost)));
    }

    /// Counts a tick.
    pub(crate) fn tick(&mut self, leading: bool) {
        if leading || self.waiting.is_empty() {
            self.ticks_not_leading = 0;
            return;
        }
        self.ticks_not_leading += 1;
        if self.ticks_not_leading >= self.ticks_max {
            self.answer(|_| true, &Err(RequestError::Unknown(Reason::LeadershipLost)));
        }
    }

    /// The node stops.
    pub(crate) fn stop(&mut self) {
        self.answer(|_| true, &Err(RequestError::Unknown(Reason::Stopped)));
    }

    fn answer(&mut self, whom: impl Fn(&LogId) -> bool, answer: &Result<Configuration, RequestError>) {
        for (_, waiter) in self.waiting.extract_if(.., |(begun, _)| whom(begun)) {
            // Fails only if the client has gone away.
            let _ = waiter.send(answer.clone());
        }
    }
}

/// The configuration of a node when it starts.
pub(crate) fn at_boot(raft: &Raft) -> Membership {
    let index = raft.status().configuration_index;
    let configuration = Arc::new(raft.configuration().clone());
    Membership { index, configuration, committed: index <= raft.commit() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::testing::{booted, entry, joint, of};

    type Answer = oneshot::Receiver<Result<Configuration, RequestError>>;

    fn begun(changes: &mut Changes, term: u64, index: u64) -> Answer {
        let (waiter, answer) = oneshot::channel();
        changes.insert(LogId::new(term, index), waiter);
        answer
    }

    #[test]
    fn a_change_is_complete_when_the_final_configuration_is_committed() {
        let mut changes = Changes::new(10);
        let mut answer = begun(&mut changes, 2, 5);
        changes.committed(&entry(2, 4, Payload::Configuration(of(&[1, 2, 3]))));
        assert!(answer.try_recv().is_err(), "that is an earlier change");
        changes.committed(&entry(2, 5, Payload::Configuration(joint(&[1, 2, 4], &[1, 2, 3]))));
        assert!(answer.try_recv().is_err(), "the joint configuration is not the final one");
        changes.committed(&entry(2, 6, Payload::Noop));
        assert!(answer.try_recv().is_err());
        changes.committed(&entry(3, 7, Payload::Configuration(of(&[1, 2, 4]))));
        assert_eq!(answer.try_recv().unwrap(), Ok(of(&[1, 2, 4])), "a later leader may complete the change");
    }

    #[test]
    fn a_change_is_superseded_if_another_entry_is_committed_in_its_place() {
        let mut changes = Changes::new(10);
        let mut answer = begun(&mut changes, 2, 5);
        changes.committed(&entry(3, 5, Payload::Configuration(of(&[1, 2]))));
        assert_eq!(answer.try_recv().unwrap(), Err(RequestError::NotDone(Reason::LeadershipLost)));

        let mut answer = begun(&mut changes, 3, 100);
        changes.committed(&entry(3, 96, Payload::Noop));
        assert!(answer.try_recv().is_err());
        changes.committed(&entry(4, 97, Payload::Noop));
        assert_eq!(answer.try_recv().unwrap(), Err(RequestError::NotDone(Reason::LeadershipLost)));
    }

    #[test]
    fn the_outcome_is_unknown_after_a_snapshot_or_a_long_loss_of_leadership() {
        let mut changes = Changes::new(2);
        let mut answer = begun(&mut changes, 2, 5);
        changes.forget_through(Index(4));
        assert!(answer.try_recv().is_err());
        changes.forget_through(Index(5));
        assert_eq!(answer.try_recv().unwrap(), Err(RequestError::Unknown(Reason::LeadershipLost)));

        let mut answer = begun(&mut changes, 2, 6);
        for leading in [true, false, false, false, true, false, false, false] {
            changes.tick(leading);
        }
        assert!(answer.try_recv().is_err(), "never two election timeouts without a break");
        changes.tick(false);
        assert_eq!(answer.try_recv().unwrap(), Err(RequestError::Unknown(Reason::LeadershipLost)));
        let mut answer = begun(&mut changes, 2, 7);
        changes.stop();
        assert_eq!(answer.try_recv().unwrap(), Err(RequestError::Unknown(Reason::Stopped)));
    }

    #[test]
    fn at_boot_the_newest_configuration_in_the_log_is_in_force_but_committed_only_if_applied() {
        let log = [joint(&[1, 2, 4], &[1, 2, 3]), of(&[1, 2, 4])];
        for (applied, index, committed) in [(0, 2, false), (1, 2, false), (2, 2, true)] {
            let now = at_boot(&booted(&log, applied));
            assert_eq!((now.index, now.committed), (Index(index), committed), "applied {applied}");
            assert_eq!(*now.configuration, log[1]);
        }
        let formed = at_boot(&booted(&[], 0));
        assert_eq!((formed.index, formed.committed), (Index(0), true));
    }
}

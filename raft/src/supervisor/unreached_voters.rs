//! Keeps a new member from being ready while a dead voter that it replaces still counts.
//!
//! The leader may add a new member before it knows that another one is gone, because that has only just stopped, or because a moved volume
//! has not announced its new name yet. Three voters then become four, of which one is dead. An operator who stops the next member as soon as
//! the new one is ready would stop all writes. So a member that has just joined waits until it reaches every voter.

use std::collections::BTreeSet;
use std::sync::Mutex;

use super::{PAUSE, REDUNDANT_VOTERS, Supervisor, lock};
use crate::clock;
use crate::core::{Configuration, NodeId};
use crate::node::RaftHandle;
use crate::transport::Reach;

/// The wait ends after this many election timeouts, because a listed voter that is merely down is never removed.
const PATIENCE_TIMEOUTS: u32 = 10;

/// The members that a new member reaches, including itself. `None` if it does not wait.
#[derive(Debug, Default)]
pub(super) struct ReachedMembers(Mutex<Option<BTreeSet<NodeId>>>);

impl ReachedMembers {
    /// Only a member that `joins` waits.
    pub(super) fn reset(&self, joins: bool) {
        *lock(&self.0) = joins.then(BTreeSet::new);
    }

    /// A smaller cluster had at most two voters before. Both were needed to add this member, so neither was dead.
    pub(super) fn lacks_a_voter_of(&self, configuration: &Configuration) -> bool {
        configuration.voters.len() > REDUNDANT_VOTERS
            && lock(&self.0).as_ref().is_some_and(|reached| !configuration.voters.is_subset(reached))
            && !crate::mutant!("ready-beside-dead-voter")
    }

    fn update(&self, members: BTreeSet<NodeId>) {
        if let Some(reached) = lock(&self.0).as_mut() {
            *reached = members;
        }
    }
}

impl Supervisor {
    /// Returns when this member no longer waits, which then holds for good. Call it once the member votes.
    pub(super) async fn await_unreached_voters<R: Send + 'static>(&self, raft: &RaftHandle<R>) {
        let reached = &self.voter_target.reached;
        let election_timeout = self.tick.saturating_mul(self.election_timeout_ticks);
        let end = self.clock.now() + election_timeout.saturating_mul(PATIENCE_TIMEOUTS);
        while self.clock.now() < end {
            let peers = raft.peer_states().into_iter().filter(|peer| peer.reach == Reach::Reached);
            reached.update(peers.map(|peer| peer.id).chain([raft.id()]).collect());
            let membership = raft.membership().borrow().clone();
            if !reached.lacks_a_voter_of(&membership.configuration) {
                break;
            }
            clock::sleep(&*self.clock, PAUSE).await;
        }
        reached.reset(false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_member_that_joins_waits_until_it_reaches_every_voter() {
        let of_voters = |count| Configuration::of_voters((1..=count).map(NodeId));
        for joins in [true, false] {
            let reached = ReachedMembers::default();
            reached.reset(joins);
            assert!(!reached.lacks_a_voter_of(&of_voters(3)));
            assert_eq!(reached.lacks_a_voter_of(&of_voters(4)), joins);
            reached.update((1..=4).map(NodeId).collect());
            assert!(!reached.lacks_a_voter_of(&of_voters(4)));
            assert_eq!(reached.lacks_a_voter_of(&of_voters(5)), joins);
        }
    }
}

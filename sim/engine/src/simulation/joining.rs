//! Checks that a new member becomes a voter even if the leader changes meanwhile (§4.2.1).
//!
//! The leader makes a learner a voter when it has caught up. If another node leads by then, that one must do it.

use std::collections::BTreeSet;

use raft::core::{Configuration, NodeId};

use super::{HEAL_NS_MAX, SECOND, Simulation, WATCH_NS};
use crate::random::Random;
use crate::report::Failure;

/// How many of 1,000 runs check this.
const CHECKED_PER_MILLE: u32 = 300;

impl Simulation {
    /// Starts a spare machine that will join the healed nodes, in some runs.
    pub(super) fn start_newcomer(&self) -> Option<u8> {
        let is_checked = Random::stream(self.context.seed, "newcomer").chance(CHECKED_PER_MILLE);
        if is_checked { self.cluster.start_spare() } else { None }
    }

    /// Adds the new machine, and changes the leader as soon as it is a learner.
    pub(super) async fn joining(&self, newcomer: u8, healed: &BTreeSet<u8>) -> Result<(), Failure> {
        let id = NodeId(u64::from(newcomer));
        let is_added = |configuration: Configuration| configuration.contains(id);
        let end_ns = self.context.time.now_ns() + HEAL_NS_MAX;
        self.note(&format!("n{newcomer} joins"));
        loop {
            if let Some(view) = self.cluster.leader().and_then(|leader| self.cluster.view(leader)) {
                // If this fails, the next round repeats it.
                let _ =
                    self.answer(SECOND, view.raft().add(id, self.cluster.member(newcomer, 0), true)).await;
            }
            if self.context.invariants.committed_configuration().is_some_and(is_added) {
                break;
            }
            if self.context.time.now_ns() >= end_ns {
                return Err(self.stuck(&format!("n{newcomer} is added"), HEAL_NS_MAX).await);
            }
            self.context.time.sleep(WATCH_NS).await;
            self.check_safety()?;
        }
        let leader = self.cluster.leader();
        let mut members = self.members_of(healed).into_iter();
        let next = members.rfind(|node| *node != newcomer && Some(*node) != leader);
        if let Some(next) = next {
            self.hand_over(next).await;
        }
        self.check_safety()
    }
}

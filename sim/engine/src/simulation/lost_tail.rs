//! Checks that a follower gets back the last entries of its log if they are damaged (`raft::core::Damage`).
//!
//! Such damage looks like a write that a crash interrupted, so the follower does not notice it, and only the leader can tell.
//! Meanwhile, the follower could vote for a leader without those entries. So this happens only in a healed cluster,
//! and only if a majority has them without it.

use std::collections::BTreeSet;

use raft::core::NodeId;

use super::{HEAL_NS_MAX, Simulation};
use crate::cluster::healed_nodes::is_enough;
use crate::random::Random;
use crate::report::Failure;

/// How many of 1,000 runs check this, if the others can do without a follower.
const CHECKED_PER_MILLE: u32 = 400;

impl Simulation {
    pub(super) async fn lost_tail(&self, healed: &BTreeSet<u8>) -> Result<(), Failure> {
        let mut random = Random::stream(self.context.seed, "lost tail");
        let Some(leader) = self.cluster.leader().filter(|leader| healed.contains(leader)) else {
            return Ok(());
        };
        let (damaged, in_play) = (self.cluster.damaged_nodes(), self.cluster.configurations_in_play());
        let can_miss = |node: &u8| {
            let others = healed.iter().copied().filter(|other| other != node).collect();
            *node != leader && is_enough(&others, &damaged.iter().copied().collect(), &in_play)
        };
        let followers: Vec<u8> = self.members_of(healed).into_iter().filter(can_miss).collect();
        if !random.chance(CHECKED_PER_MILLE)
            || followers.is_empty()
            || !self.context.scenario.leaders_can_last()
        {
            return Ok(());
        }
        let follower = *random.pick(&followers);
        // At once after a write, before the log has recorded that the write is durable.
        self.answer(HEAL_NS_MAX, self.workload.write_through(leader)).await;
        let holders = {
            let rules = self.context.invariants.rules();
            let holds =
                |node: &u8| rules.stable_storage.reaches(NodeId((*node).into()), rules.committed).is_ok();
            healed.iter().copied().filter(|node| *node != follower && holds(node)).collect()
        };
        if self.cluster.leader() == Some(leader)
            && is_enough(&holders, &damaged.iter().copied().collect(), &in_play)
        {
            self.cluster.lose_tail(follower);
        }
        self.catches_up_alone(follower, healed).await
    }
}

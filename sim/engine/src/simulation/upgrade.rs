//! Checks that an upgrade can be finished once all members are healed, however earlier attempts ended.

use std::collections::BTreeSet;

use super::{HEAL_NS_MAX, SECOND, Simulation, WATCH_NS};
use crate::faults::upgrade::finish;
use crate::report::Failure;

impl Simulation {
    pub(super) async fn upgrade_ends(&self, healed: &BTreeSet<u8>) -> Result<(), Failure> {
        let machines = self.cluster.machines().collect();
        let all_are_healed = || self.members_of(&machines).iter().all(|node| healed.contains(node));
        let end_ns = self.context.time.now_ns() + HEAL_NS_MAX;
        while self.context.releases.is_finished() && all_are_healed() {
            // Not the leader, if there is a choice: it needs no other member to propose.
            let members = self.members_of(healed);
            let node = members.iter().find(|node| Some(**node) != self.cluster.leader()).or(members.first());
            if let Some(&node) = node
                && self.answer(20 * SECOND, finish(&self.cluster, node)).await == Some(true)
            {
                return self.check_safety();
            }
            if self.context.time.now_ns() >= end_ns {
                return Err(self.stuck("the upgrade is finished", HEAL_NS_MAX).await);
            }
            self.context.time.sleep(WATCH_NS).await;
            self.check_safety()?;
        }
        Ok(())
    }
}

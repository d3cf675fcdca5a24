//! Checks that a node replaces its own snapshot file when it finds that the file is damaged (docs/reference/corruption.md).
//!
//! A start verifies only the ends of the file, so damage in between shows when the file is sent or backed up. Writes
//! would soon lead to a newer file anyway. So these checks run while the cluster is idle.

use std::collections::BTreeSet;

use raft::core::{NodeId, SnapshotMeta};

use super::{HEAL_NS_MAX, Simulation};
use crate::random::Random;
use crate::report::{Failure, Witness};

/// How many of 1,000 runs make each check, if they can.
const CHECKED_PER_MILLE: u32 = 300;

pub(super) fn damaged_without_fault(node: u8, error: &dyn std::fmt::Display) -> Failure {
    let text = format!("n{node} hands out a damaged snapshot, although no fault has hit its files: {error}");
    Failure::new("a snapshot keeps its files", text).seen_in([Witness::Node { node }])
}

impl Simulation {
    /// In some runs, damages the snapshots of these nodes. Returns whether it did.
    pub(super) fn damage_snapshots(&self, nodes: &BTreeSet<u8>) -> bool {
        let mut random = Random::stream(self.context.seed, "damaged snapshots");
        let is_checked = random.chance(CHECKED_PER_MILLE);
        for node in nodes.iter().filter(|_| is_checked) {
            self.cluster.damage_idle_snapshot(*node, &mut random);
        }
        is_checked
    }

    /// Waits, without writing, until `late` has applied what is committed now.
    pub(super) async fn catches_up_alone(&self, late: u8, healed: &BTreeSet<u8>) -> Result<(), Failure> {
        let committed = self.context.invariants.rules().committed;
        let has_caught_up = || {
            let is_member = self.members_of(healed).contains(&late);
            !is_member || self.cluster.view(late).is_some_and(|view| view.applied().index >= committed)
        };
        self.wait(&format!("n{late} catches up without writes"), HEAL_NS_MAX, has_caught_up).await
    }

    /// The newest snapshot of each member must be whole, with the files that it links, unless it has a fault's damage. It must
    /// name a committed entry, and the configuration in force there.
    pub(super) fn snapshots_are_intact(&self, healed: &BTreeSet<u8>) -> Result<(), Failure> {
        self.members_of(healed).into_iter().filter(|node| self.cluster.view(*node).is_some()).try_for_each(
            |node| {
                let newest = self.cluster.machine(node).verify_snapshot().map_err(|error| {
                    Failure::new("a snapshot keeps its files", format!("n{node}: {error}"))
                        .seen_in([Witness::Node { node }])
                })?;
                let Some(SnapshotMeta { last, configuration }) = newest else { return Ok(()) };
                let (id, rules) = (NodeId(node.into()), &mut *self.context.invariants.rules());
                rules.log_agreement.committed(id, last)?;
                rules.committed_log.compare_configuration(id, "the snapshot", last.index, &configuration)
            },
        )
    }

    /// Asks a member for a snapshot, damages the file, and asks again.
    pub(super) async fn damaged_backup(&self, healed: &BTreeSet<u8>) -> Result<(), Failure> {
        let mut random = Random::stream(self.context.seed, "damaged backup");
        let members = self.members_of(healed);
        if !random.chance(CHECKED_PER_MILLE) || members.is_empty() {
            return Ok(());
        }
        let node = *random.pick(&members);
        let Some(view) = self.cluster.view(node) else { return Ok(()) };
        let (index, backup) = (view.applied().index, |index| view.raft().read_snapshot(index));
        match self.answer(HEAL_NS_MAX, backup(index)).await {
            Some(Ok(Ok(()))) => {}
            Some(Ok(Err(error))) if self.cluster.machine(node).is_untouched() => {
                return Err(damaged_without_fault(node, &error));
            }
            // The file may have the damage of an earlier fault, or the node refuses for now.
            Some(_) => return Ok(()),
            None => {
                return Err(self
                    .stuck(&format!("n{node} answers a request for a snapshot"), HEAL_NS_MAX)
                    .await);
            }
        }
        self.cluster.damage_idle_snapshot(node, &mut random);
        let text = match self.answer(HEAL_NS_MAX, backup(index)).await {
            Some(Ok(Ok(())) | Err(_)) => return Ok(()),
            Some(Ok(Err(error))) => format!("n{node} hands out a damaged snapshot: {error}"),
            None => format!("n{node} does not answer a request for a snapshot"),
        };
        Err(Failure::new("a damaged snapshot is replaced", text).seen_in([Witness::Node { node }]))
    }
}

//! Checks that value files are intact unless a fault damages them, that a damaged value is never served, and that it is repaired
//! from another member (docs/reference/corruption.md).

use std::collections::BTreeSet;

use kv::command::{KeyRange, Range};
use raft::core::{Index, NodeId};

use super::StoreSteps;
use crate::random::Random;
use crate::report::{Failure, Witness};
use crate::simulation::{HEAL_NS_MAX, SECOND};

/// How many of 1,000 runs damage a member's values, if they can.
const CHECKED_PER_MILLE: u32 = 400;
/// How many of these lose all files, just before an entry that needs one of the values.
const NEEDED_PER_MILLE: u32 = 300;

impl StoreSteps<'_> {
    /// Waits until the store of a node has this entry.
    pub(super) async fn checkpoint_of(&self, node: u8, index: Index) {
        while let Some(view) = self.cluster.view(node)
            && view.raft().status().await.is_some_and(|status| status.checkpoint.index < index)
        {
            self.context.time.sleep(SECOND / 4).await;
        }
    }

    pub(super) async fn damaged_values(&self, healed: &BTreeSet<u8>) -> Result<(), Failure> {
        let members = self.members_of(healed);
        for &node in &members {
            let Some(reader) = self.kv_reader(node) else { continue };
            reader.verify_values().map_err(|error| failure("the store is readable", node, error))?;
        }
        self.check_safety()?;
        let mut random = Random::stream(self.context.seed, "damaged values");
        if !random.chance(CHECKED_PER_MILLE)
            || members.is_empty()
            || !self.context.scenario.leaders_can_last()
        {
            return Ok(());
        }
        let node = *random.pick(&members);
        let configuration = self.context.invariants.committed_configuration();
        let is_voter =
            |other: u8| configuration.as_ref().is_none_or(|it| it.voters.contains(&NodeId(other.into())));
        if !members.iter().any(|other| *other != node && is_voter(*other)) || self.kv_reader(node).is_none() {
            return Ok(());
        }
        self.answer(HEAL_NS_MAX, self.workload.grow(node)).await;
        self.convergence(healed).await?;
        let Some(reader) = self.kv_reader(node) else { return Ok(()) };
        let applied = reader.applied().index;
        self.answer(HEAL_NS_MAX, self.checkpoint_of(node, applied)).await;
        let everything =
            Range { revision: Some(reader.revision()), ..Range::of(KeyRange::Prefix("".into())) };
        let (expected, is_needed) = (reader.range(&everything).ok(), random.chance(NEEDED_PER_MILLE));
        // The model reads each new value once, and must find it intact.
        self.check_safety()?;
        self.damage_values(node, is_needed, &mut random);
        if reader.range(&everything).is_ok_and(|found| expected.is_some_and(|expected| found != expected)) {
            return Err(failure("a damaged value is not served", node, "returns another value than before"));
        }
        drop(reader);
        if is_needed {
            self.answer(HEAL_NS_MAX, self.workload.grow(node)).await;
        }
        let is_repaired = || {
            let Some(reader) = self.kv_reader(node).filter(|it| it.applied().index >= applied) else {
                return false;
            };
            // Damage to a file that only the snapshot still has is found when that is read.
            let is_unnoticed = || !is_needed && reader.value_stats().damaged_values_total == 0;
            reader.value_stats().damaged_files == 0
                && reader.verify_values().is_ok()
                && reader.value_stats().damaged_files == 0
                && (is_unnoticed() || self.cluster.machine(node).verify_snapshot().is_ok())
        };
        let what = format!("n{node} repairs its values and its snapshot");
        self.with_crash("a crash during a repair", &members, self.wait(&what, HEAL_NS_MAX, is_repaired))
            .await?;
        self.convergence(healed).await
    }
}

pub(super) fn failure(rule: &'static str, node: u8, what: impl std::fmt::Display) -> Failure {
    Failure::new(rule, format!("n{node}: {what}")).seen_in([Witness::Node { node }])
}

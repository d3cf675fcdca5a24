//! Checks what a cluster does when its disks fill up (docs/reference/disk-space.md).
//!
//! The cluster must refuse writes early enough that a majority of its voters can still write its log, and accept them again when there is space.

use std::collections::BTreeSet;

use raft::core::NodeId;

use super::{MILLISECOND, SECOND, Simulation, WATCH_NS};
use crate::cluster::low_space_bytes;
use crate::random::Random;
use crate::report::Failure;

/// The step at which a log has run out of disk space.
pub const LOG_IS_FULL: &str = "wal/write-postponed";

/// How many of 1,000 runs check this.
const CHECKED_PER_MILLE: u32 = 300;
/// Only runs with such small values check this. The disks fill up suddenly, maybe while a snapshot is being written,
/// and the rest of that snapshot must fit.
const VALUE_BYTES_MAX: u32 = 100;
/// How long clients write while the disks fill up.
const FULL_NS: u64 = 2 * SECOND;
/// The pause between two writes.
const PAUSE_NS: u64 = 10 * MILLISECOND;
/// How many writes may be without an answer. While there is no leader they accumulate, and all of them together must
/// not fill a disk between two measurements of its free space (docs/reference/disk-space.md).
const UNANSWERED_MAX: usize = 4;

impl Simulation {
    /// Lets clients fill the disks of the healed nodes, and then frees space.
    pub(super) async fn full_disks(&self, healed: &BTreeSet<u8>) -> Result<(), Failure> {
        let mut random = Random::stream(self.context.seed, "full disks");
        let is_small = self.context.scenario.workload.value_bytes <= VALUE_BYTES_MAX;
        if !random.chance(CHECKED_PER_MILLE) || !is_small {
            return Ok(());
        }
        self.note("the disks fill up");
        let low_bytes = low_space_bytes(&self.context.scenario);
        for &node in healed {
            self.cluster.machine(node).fill_disk(Some(low_bytes + random.below(32 << 10)));
        }
        self.context.ambushes.record(LOG_IS_FULL);
        // Writes do not wait for the space of a learner.
        let configuration = self.context.invariants.committed_configuration();
        let votes = |node: &&u8| configuration.as_ref().is_none_or(|it| it.is_voter(NodeId((**node).into())));
        let starts = |node: &u8| (*node, self.cluster.machine(*node).starts());
        let before: Vec<(u8, u32)> = healed.iter().filter(votes).map(starts).collect();
        let end_ns = self.context.time.now_ns() + FULL_NS;
        let mut writes: Vec<madsim::task::JoinHandle<()>> = Vec::new();
        while self.context.time.now_ns() < end_ns {
            writes.retain(|write| !write.is_finished());
            let members = self.members_of(healed);
            if !members.is_empty() && writes.len() < UNANSWERED_MAX {
                writes.push(self.workload.grow(*random.pick(&members)));
            }
            self.context.time.sleep(PAUSE_NS).await;
            self.check_safety()?;
        }
        writes.iter().for_each(madsim::task::JoinHandle::abort);
        self.context.time.sleep(WATCH_NS).await;
        let full = self.context.ambushes.nodes_at(LOG_IS_FULL);
        let is_stuck = |(node, starts): &&(u8, u32)| {
            full.contains(node) || self.cluster.machine(*node).starts() != *starts
        };
        let stuck: Vec<String> = before.iter().filter(is_stuck).map(|(node, _)| format!("n{node}")).collect();
        // A node with less space than the others may get stuck, because a quorum with space is enough for writes.
        if 2 * stuck.len() >= before.len() {
            let stuck = stuck.join(", ");
            let text = format!(
                "the leader has accepted writes until they filled the disks of {stuck} to the end; {}",
                self.describe()
            );
            return Err(Failure::new("full disks refuse writes", text));
        }
        self.note("the disks have space again");
        healed.iter().for_each(|node| self.cluster.machine(*node).fill_disk(None));
        self.progress(healed).await
    }
}

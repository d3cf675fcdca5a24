//! Another program takes all free space after a job has measured it, and before the job has written its files.

use std::collections::BTreeSet;

use super::HarshSteps;
use super::client::key_name;
use crate::cluster::Unsynced;
use crate::plan::Part;
use crate::random::Random;
use crate::report::Failure;
use crate::simulation::SECOND;

/// How many of 1,000 runs check this.
const CHECKED_PER_MILLE: u32 = 150;
/// In how many of 1,000 such runs the member restarts while its disk is full.
const RESTARTED_PER_MILLE: u32 = 500;
/// The disk fills up at one of the next so many writes to a folder. Those to the store reach into the cleanup after a checkpoint.
const WRITES_MAX: [(&str, u64); 4] = [("store", 8), ("store", 24), ("logs", 4), ("snapshots", 4)];
/// An idle member begins a checkpoint within this time.
const CHECKPOINT_NS: u64 = 6 * SECOND;

impl HarshSteps<'_> {
    /// The engine fails the run if the member stops. Afterwards, it must serve every key.
    pub(super) async fn space_vanishes(&self, members: &BTreeSet<u8>) -> Result<(), Failure> {
        let mut random = Random::stream(self.context.seed, "space vanishes");
        // The others must be a majority.
        if !random.chance(CHECKED_PER_MILLE) || members.len() < 3 || !self.context.scenario.leaders_can_last()
        {
            return Ok(());
        }
        let node = *random.pick(&Vec::from_iter(members.iter().copied()));
        let (folder, writes_max) = *random.pick(&WRITES_MAX);
        let writes = random.below(writes_max);
        self.note(&format!("another program fills the disk of n{node} after {writes} writes to {folder}/"));
        // Earlier steps may have left the disks small.
        members.iter().for_each(|member| self.cluster.machine(*member).fill_disk(None));
        self.cluster.machine(node).disk().fill_after_writes(folder, writes);
        self.put_all((0..self.context.scenario.workload.keys).map(key_name)).await?;
        self.watch_until(self.context.time.now_ns() + CHECKPOINT_NS).await?;
        if random.chance(RESTARTED_PER_MILLE) {
            // The first start frees the ballast, and the other program takes that too.
            for restart in 0..3 {
                self.note(&format!("n{node} restarts on a disk without a free byte"));
                self.cluster.crash(node, false, Unsynced::Kept);
                // Opening sled always needs space. A store in memory needs it only if it must be replaced.
                if restart == 2 {
                    self.cluster.decay_all(node, Part::Store, "store/CURRENT");
                }
                self.cluster.machine(node).fill_disk(Some(0));
                self.cluster.start(node);
                self.watch_until(self.context.time.now_ns() + SECOND).await?;
            }
        }

        self.note(&format!("n{node} has space again"));
        self.cluster.machine(node).fill_disk(None);
        self.all_is_served(members).await
    }
}

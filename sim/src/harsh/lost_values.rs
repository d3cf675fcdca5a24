//! Works on a cluster that has lost values for good.
//!
//! A lost value is a hole in its file. Snapshots, restarts, rejoins, recoveries and the cleanup must keep it a hole, and a write to its key must end it.

use std::collections::BTreeSet;

use kv::client::Writer;

use super::HarshSteps;
use crate::cluster::Unsynced;
use crate::plan::Part;
use crate::random::Random;
use crate::report::Failure;
use crate::simulation::{HEAL_NS_MAX, SECOND};

/// How many of 1,000 runs with a lost value check this.
const CHECKED_PER_MILLE: u32 = 500;
const CHORES: usize = 3;
/// An idle member writes a checkpoint and cleans up within this time.
const IDLE_NS: u64 = 6 * SECOND;

#[derive(Clone, Copy, Debug)]
enum Chore {
    Snapshot,
    Restart,
    Idle,
    /// Writes the keys that are not lost, so that the files with the holes are rewritten after the compaction.
    CompactAround,
    OverwriteLost,
    /// A member loses its store and its snapshot, and gets the holes with another member's snapshot.
    Rejoin,
    /// Recovers a cluster from copies of all disks.
    Recovery,
}

impl HarshSteps<'_> {
    pub(super) async fn work_on_lost_values(&self, members: &BTreeSet<u8>) -> Result<(), Failure> {
        let mut random = Random::stream(self.context.seed, "lost values");
        let has_lost =
            |node: &u8| self.reader(*node).is_some_and(|reader| reader.value_stats().lost_values > 0);
        if !members.iter().any(has_lost) || !random.chance(CHECKED_PER_MILLE) {
            return Ok(());
        }
        for _ in 0..CHORES {
            use Chore::{CompactAround, Idle, OverwriteLost, Recovery, Rejoin, Restart, Snapshot};
            let chore = *random.pick(&[
                Snapshot,
                Restart,
                Restart,
                Idle,
                CompactAround,
                CompactAround,
                OverwriteLost,
                Rejoin,
                Recovery,
            ]);
            let node = *random.pick(&Vec::from_iter(members.iter().copied()));
            self.note(&format!("the cluster with lost values goes on: {chore:?}, on n{node}"));
            self.carry_out(chore, node).await?;
            self.all_is_served_now(members).await?;
        }
        Ok(())
    }

    async fn carry_out(&self, chore: Chore, node: u8) -> Result<(), Failure> {
        let keys = |are_served: bool| {
            let pairs =
                self.workload.pairs().into_iter().filter(move |pair| self.must_serve(pair) == are_served);
            Vec::from_iter(pairs.map(|pair| pair.key.escape_ascii().to_string())).into_iter()
        };
        match chore {
            Chore::Snapshot => {
                let Some(view) = self.cluster.view(node) else { return Ok(()) };
                // It refuses while it rewrites a damaged file.
                let snapshot = async {
                    while !matches!(view.raft().read_snapshot(view.applied().index).await, Ok(Ok(()))) {
                        self.context.time.sleep(crate::simulation::SECOND).await;
                    }
                };
                if self.answer(HEAL_NS_MAX, snapshot).await.is_none() {
                    return Err(self
                        .stuck(&format!("n{node} writes a readable snapshot with lost values"), HEAL_NS_MAX)
                        .await);
                }
            }
            Chore::Restart => {
                self.cluster.crash(node, false, Unsynced::Lost);
                self.cluster.start(node);
            }
            Chore::Idle => self.watch_until(self.context.time.now_ns() + IDLE_NS).await?,
            Chore::CompactAround => {
                self.put_all(keys(true).filter(|key| key.starts_with('k'))).await?;
                let revision = self.workload.model.now().revision();
                let compacted = async {
                    while self.workload.model.now().compacted() < revision {
                        let _ = self.workload.client(node).compact(revision).await;
                        self.context.time.sleep(crate::simulation::WATCH_NS).await;
                    }
                };
                if self.answer(HEAL_NS_MAX, compacted).await.is_none() {
                    return Err(self.stuck("a history with lost values is compacted", HEAL_NS_MAX).await);
                }
            }
            Chore::OverwriteLost => self.put_all(keys(false)).await?,
            // The others must be a majority.
            Chore::Rejoin if self.cluster.machines().len() < 3 => {}
            Chore::Rejoin => {
                self.cluster.crash(node, false, Unsynced::Kept);
                self.cluster.decay_all(node, Part::Store, "store/CURRENT");
                self.cluster.decay_all(node, Part::Snapshot, "snapshots");
                self.cluster.start(node);
            }
            Chore::Recovery => {
                let random = Random::stream(self.context.seed, "a later recovery");
                self.check_recovery(random.clone())?;
                Box::pin(self.recover_and_read(random)).await?;
            }
        }
        Ok(())
    }
}

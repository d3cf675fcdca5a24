//! Checks that log, disk and start-up time stay bounded, however long a cluster runs (§5.1).
//!
//! While clients write, every member must forget any given entry: its snapshot, its checkpoint and the start of its log all
//! pass it. A start then neither reads nor applies that entry again. And the disk must keep few files besides those in use.

use std::collections::BTreeSet;

use madsim::task::JoinHandle;
use raft::core::Index;
use raft::node::NodeStatus;

use super::{HEAL_NS_MAX, SECOND, Simulation, WATCH_NS};
use crate::cluster::recycled_max;
use crate::random::Random;
use crate::report::{Failure, Witness};

/// How many of 1,000 runs check this.
const CHECKED_PER_MILLE: u32 = 300;
/// Larger segments take too many writes to fill.
const SEGMENT_BYTES_MAX: u64 = 8 << 10;
/// This many entries fill every fixed limit of such a run. After them, only slow snapshots are left to wait for.
const ENTRIES_MAX: u64 = 1_000;
/// While the state grows, the next snapshot waits until the log has up to this many times the size of the last one.
const GROWTH_MAX: u64 = 4;
/// What an empty entry counts toward that.
const ENTRY_BYTES_MIN: u64 = 32;
/// Besides its live segments and those for reuse, a log has one that is being prepared, a lock and its extent.
const OTHER_LOG_FILES_MAX: u64 = 3;
/// The newest snapshot, one that is being written, and one that is being received or was in use.
const SNAPSHOT_FILES_MAX: u64 = 3;

impl Simulation {
    /// Writes until every healed member has forgotten the entries so far.
    pub(super) async fn stays_bounded(&self, healed: &BTreeSet<u8>) -> Result<(), Failure> {
        let (mut random, scenario) = (Random::stream(self.context.seed, "bounded"), &self.context.scenario);
        let is_quick = scenario.storage.segment_bytes <= SEGMENT_BYTES_MAX && scenario.leaders_can_last();
        if !random.chance(CHECKED_PER_MILLE) || !is_quick {
            return Ok(());
        }
        let old = self.context.invariants.rules().committed;
        self.note(&format!("clients write until entry {old} is forgotten"));
        let mut last_since = 0;
        let mut end_ns = self.context.time.now_ns() + HEAL_NS_MAX;
        let mut writes = Vec::new();
        for &node in healed {
            while self.members_of(healed).contains(&node)
                && let Some(excess) = self.excess(node, old).await
            {
                let since = self.context.invariants.rules().committed.0 - old.0;
                if self.context.time.now_ns() >= end_ns {
                    let text = format!("{since} entries after {old}, n{node} {excess}; {}", self.describe());
                    return Err(Failure::new("log, disk and start stay bounded", text)
                        .seen_in([Witness::Node { node }]));
                }
                self.keep_writing(&mut random, healed, &mut writes);
                let mut needs_writes = since < ENTRIES_MAX;
                if !needs_writes && self.may_await_more_log(node, old, since).await {
                    needs_writes = true;
                    // No snapshot is due yet, so the time does not count as long as the log grows.
                    if std::mem::replace(&mut last_since, since) < since {
                        end_ns = self.context.time.now_ns() + HEAL_NS_MAX;
                    }
                }
                self.context.time.sleep(if needs_writes { WATCH_NS } else { SECOND / 2 }).await;
                self.check_safety()?;
            }
        }
        writes.iter().for_each(JoinHandle::abort);
        Ok(())
    }

    /// Whether the node's snapshot is before `old`, and so large that the entries since then need not have caused another.
    async fn may_await_more_log(&self, node: u8, old: Index, entries: u64) -> bool {
        let snapshot = self.status_if_running(node).await.and_then(|status| status.snapshot);
        snapshot
            .is_some_and(|(last, bytes)| last.index < old && entries * ENTRY_BYTES_MIN < GROWTH_MAX * bytes)
    }

    async fn status_if_running(&self, node: u8) -> Option<NodeStatus> {
        let view = self.cluster.view(node)?;
        self.answer(SECOND, view.raft().status()).await.flatten()
    }

    /// What a node still keeps, although it should have forgotten the entry `old`.
    async fn excess(&self, node: u8, old: Index) -> Option<String> {
        let Some(status) = self.status_if_running(node).await else {
            return Some("does not answer".to_owned());
        };
        let snapshot = status.snapshot.unwrap_or_default().0;
        let files = |folder| self.cluster.machine(node).files_in(folder);
        if snapshot.index.min(status.checkpoint.index) < old {
            Some(format!("has its snapshot at {snapshot} and its checkpoint at {}", status.checkpoint))
        } else if status.core.prev.index < old {
            Some(format!("still has {} bytes of log, from {} on", status.wal_bytes, status.core.prev))
        } else if files("logs") > status.wal_segments + recycled_max().max(2) as u64 + OTHER_LOG_FILES_MAX {
            Some(format!("has {} files for {} segments of the log", files("logs"), status.wal_segments))
        } else {
            (files("snapshots") > SNAPSHOT_FILES_MAX)
                .then(|| format!("has {} snapshot files", files("snapshots")))
        }
    }
}

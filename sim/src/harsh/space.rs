//! Space comes back, and what fitted once fits again.

use std::collections::{BTreeMap, BTreeSet};

use kv::client::Writer;
use kv::command::KeyRange;
use parking_lot::Mutex;
use raft::disk::Disk;

use super::HarshSteps;
use super::client::key_name;
use super::deletes::{STATE_IS_DISCARDED, Variant};
use crate::app::Workload;
use crate::cluster::{Unsynced, data_dir, low_space_bytes, recycled_max, take_missing_bytes};
use crate::constants::draw;
use crate::plan::Part;
use crate::random::Random;
use crate::report::Failure;
use crate::simulation::{HEAL_NS_MAX, SECOND};

const RULE: &str = "space";

/// How many of 1,000 runs rebuild a store on a small disk, and how many fill the disks before they delete all keys.
const REBUILT_PER_MILLE: u32 = 80;
const FILLED_PER_MILLE: u32 = 300;

/// The data on the small disk. It is much more than the space that a node keeps free.
const REBUILT_BYTES: u32 = 400 << 10;

/// What clients can write until the disks are full.
const FILLED_BYTES: u64 = 100 << 10;

/// How many files an idle log keeps for reuse, beside its last segment and the next one.
const IDLE_SPARES: u64 = 4;

/// The keys from here on belong to these steps.
pub(super) const FIRST_OWN_KEY: u16 = 1_000;

/// A log that has begun no segment for so long gives up its spare files.
const UNUSED_SPARE_TICKS: u64 = 500;

/// Follows the segments of a log, by their numbers.
struct BusyLog {
    /// The newest one when the log was last idle.
    first: u64,
    newest: u64,
    newest_since_ns: u64,
}

impl BusyLog {
    const fn new(newest: u64, now_ns: u64) -> Self {
        Self { first: newest, newest, newest_since_ns: now_ns }
    }

    /// How many segments it has begun since it last began none for `idle_ns`.
    const fn segments_without_pause(&mut self, newest: u64, now_ns: u64, idle_ns: u64) -> u64 {
        if newest != self.newest {
            self.newest = newest;
            self.newest_since_ns = now_ns;
        } else if now_ns - self.newest_since_ns > idle_ns {
            self.first = newest;
        }
        newest.saturating_sub(self.first)
    }
}

impl HarshSteps<'_> {
    pub(super) async fn space(&self, members: &BTreeSet<u8>) -> Result<(), Failure> {
        // A late write would leave a key.
        let are_idle = || std::sync::Arc::strong_count(&self.workload.busy) == 1;
        self.wait("the clients finish their last operations", HEAL_NS_MAX, are_idle).await?;
        let mut random = Random::stream(self.context.seed, "space");
        let mut is_squeezed = false;
        let mut filled = BTreeSet::new();
        let can_rebuild = members.len() > 2 && self.context.scenario.leaders_can_last();
        if random.chance(REBUILT_PER_MILLE) && can_rebuild {
            self.rebuild_on_a_small_disk(members, random.range(1..self.context.scenario.nodes + 1)).await?;
        } else if random.chance(FILLED_PER_MILLE) {
            filled.clone_from(members);
            self.fill_disks(members).await?;
            is_squeezed = random.chance(500);
        }
        // A backup keeps the history that it reads, beyond the compaction.
        let backup = self.cluster.view(1).filter(|_| random.chance(500));
        let backup = async {
            let Some(view) = backup else { return };
            self.answer(HEAL_NS_MAX, view.raft().read_snapshot(view.applied().index)).await;
        };
        futures_util::future::join(backup, self.delete_all()).await.1?;
        self.until_cleaned(RULE, || self.lacks_the_compaction(&filled)).await?;
        if is_squeezed {
            self.squeeze(members);
        }
        match self.space_comes_back(members).await {
            Err(failure) if is_squeezed && failure.rule == RULE && self.help_waiting_checkpoints() => {
                self.space_comes_back(members).await?;
            }
            ended => ended?,
        }
        members.iter().filter(|_| is_squeezed).for_each(|node| self.cluster.machine(*node).fill_disk(None));
        let written = self.answer(HEAL_NS_MAX, self.workload.write_through(1)).await;
        if written.is_none() {
            return Err(Failure::new(
                RULE,
                self.stuck("a write succeeds after all keys are deleted", HEAL_NS_MAX).await.detail,
            ));
        }
        Ok(())
    }

    /// Lets a client write until the cluster refuses.
    async fn fill_disks(&self, members: &BTreeSet<u8>) -> Result<(), Failure> {
        self.note("the disks are small, and a client fills them");
        for node in members {
            self.cluster
                .machine(*node)
                .fill_disk(Some(low_space_bytes(&self.context.scenario) + FILLED_BYTES));
        }
        let client = self.workload.client(1);
        for key in FIRST_OWN_KEY.. {
            if !matches!(
                self.answer(5 * SECOND, client.put(key_name(key), self.workload.new_value())).await,
                Some(Ok(_))
            ) {
                break;
            }
            // A node measures its free space only now and then.
            self.watch_until(self.context.time.now_ns() + 1).await?;
        }
        Ok(())
    }

    /// The pace of the cleanup is drawn, and can be very slow. So a member that makes progress gets the time once more.
    async fn space_comes_back(&self, members: &BTreeSet<u8>) -> Result<(), Failure> {
        let used_bytes = |node: &u8| self.cluster.machine(*node).disk().used_bytes();
        let before: BTreeMap<u8, u64> = members.iter().map(|node| (*node, used_bytes(node))).collect();
        let now_ns = || self.context.time.now_ns();
        let logs: BTreeMap<u8, _> = members
            .iter()
            .map(|node| (*node, Mutex::new(BusyLog::new(self.newest_segment(*node), now_ns()))))
            .collect();
        let idle_ns = UNUSED_SPARE_TICKS * self.context.scenario.raft.tick_ns;
        let excess = |node: &u8| {
            let segments =
                logs[node].lock().segments_without_pause(self.newest_segment(*node), now_ns(), idle_ns);
            self.excess(*node, segments)
        };
        let wait = || self.until_cleaned(RULE, || members.iter().find_map(excess));
        let advances = |node: &u8| excess(node).is_none() || used_bytes(node) < before[node];
        match wait().await {
            Err(failure) if failure.rule == RULE && members.iter().all(advances) => wait().await,
            ended => ended,
        }
    }

    /// The first of these members that has not applied the compaction.
    fn lacks_the_compaction(&self, members: &BTreeSet<u8>) -> Option<String> {
        let compacted = self.workload.model.now().compacted();
        let is_behind = |node: &&u8| self.reader(**node).is_none_or(|reader| reader.compacted() < compacted);
        members.iter().find(is_behind).map(|node| format!("n{node} applies the compaction"))
    }

    /// Leaves less than the critical reserve.
    fn squeeze(&self, members: &BTreeSet<u8>) {
        self.note("other data takes most of what is left");
        let free_bytes = low_space_bytes(&self.context.scenario) * 2 / 5;
        members.iter().for_each(|node| self.cluster.machine(*node).fill_disk(Some(free_bytes)));
    }

    /// The other data may have taken the space for the checkpoint of the last writes. The member then asks for more, and gets
    /// exactly that. Returns whether one has asked.
    fn help_waiting_checkpoints(&self) -> bool {
        let waiting = take_missing_bytes();
        for (&node, missing_bytes) in &waiting {
            self.note(&format!("n{node} gets the {missing_bytes} bytes that its checkpoint lacks"));
            let machine = self.cluster.machine(node);
            let free_bytes = machine.disk().free_bytes(&data_dir(node)).unwrap_or(0);
            machine.fill_disk(Some(free_bytes + missing_bytes));
        }
        !waiting.is_empty()
    }

    /// Does what the message about a lost value advises too.
    async fn delete_all(&self) -> Result<(), Failure> {
        self.note("a client deletes all keys, and compacts their history");
        let client = self.workload.client(1);
        let delete = async {
            while client.delete(KeyRange::Prefix("k".into()), false).await.is_err() {}
            let revision = self.workload.model.now().revision();
            while self.workload.model.now().compacted() < revision {
                let _ = client.compact(revision).await;
            }
        };
        match self.answer(HEAL_NS_MAX, delete).await {
            Some(()) => Ok(()),
            None => self
                .check_safety()
                .and(Err(Failure::new(RULE, self.stuck("all keys are deleted", HEAL_NS_MAX).await.detail))),
        }
    }

    /// The number of the last file of a member's log.
    fn newest_segment(&self, node: u8) -> u64 {
        let files = self.cluster.machine(node).disk().files();
        let names = files.iter().filter_map(|(path, _)| path.file_name()?.to_str()?.strip_suffix(".wal"));
        names.filter_map(|name| u64::from_str_radix(name, 16).ok()).max().unwrap_or(0)
    }

    /// What a member without keys has beyond its bounds. Its log has begun `new_segments` since it was last idle.
    fn excess(&self, node: u8, new_segments: u64) -> Option<String> {
        let Some(stats) = self.reader(node).map(|reader| reader.value_stats()) else {
            return Some(format!("n{node} runs"));
        };
        if stats.lost_values + stats.damaged_values > 0 {
            return Some(format!("n{node} reports no damage after the compaction: {stats:?}"));
        }
        let (files, dir) = (self.cluster.machine(node).disk().files(), data_dir(node));
        let bytes = |folder: &str| -> u64 {
            files
                .iter()
                .filter(|(path, _)| path.parent() == Some(&dir.join(folder)))
                .map(|(_, bytes)| bytes)
                .sum()
        };
        let (storage, workload) = (&self.context.scenario.storage, &self.context.scenario.workload);
        // The sessions are left, each with a response or two. A snapshot is written if it frees more than that.
        let sessions_bytes = u64::from(workload.sessions_max * 2 * (workload.value_bytes + 200));
        // An entry can have a new value, one to compare, and a copy of the stored one.
        let entries_bytes = storage.snapshot_entries * u64::from(3 * workload.value_bytes + 200);
        let log_bytes =
            entries_bytes + 4 * storage.retain_log_bytes + draw("snapshot_log_bytes", 0, &[1, 4 << 10]);
        // A longer log between two snapshots stays too, and no snapshot is written to free less than a sixteenth of it.
        let long_log_bytes = if Variant::of(&self.context) == Some(Variant::RareSnapshots) {
            Variant::LONG_LOG_BYTES
        } else {
            0
        };
        // The trailer takes half of such a segment, and entries seldom fill the rest.
        let bytes_per_log_byte = if storage.segment_bytes == 8 << 10 { 3 } else { 2 };
        // Sessions can keep the log busy. A log that has gone through all its spare files may keep them.
        let spares_max = recycled_max() as u64;
        let spares = if new_segments > spares_max { spares_max.max(IDLE_SPARES) } else { IDLE_SPARES };
        let bounds = [
            ("store/values", 1 << 10),
            // Links stay unless they are larger than the file that a new snapshot would write, which also has the last tombstones.
            ("snapshots/links", sessions_bytes.max(bytes("snapshots")) + (2 << 10) + long_log_bytes / 16),
            ("snapshots", 2 * sessions_bytes + (4 << 10) + long_log_bytes / 16),
            (
                "logs",
                bytes_per_log_byte * (log_bytes + long_log_bytes)
                    + (spares + 2) * storage.segment_bytes.max(4 << 10),
            ),
        ];
        let (folder, bound) = bounds.into_iter().find(|(folder, bound)| bytes(folder) > *bound)?;
        let mut left = BTreeMap::<_, u64>::new();
        for (path, bytes) in files.iter().filter(|(path, _)| path.parent() == Some(&dir.join(folder))) {
            *left.entry(path.extension().unwrap_or_default()).or_default() += bytes;
        }
        Some(format!(
            "n{node} has at most {bound} bytes in {folder} without any key; by extension, it has {left:?}"
        ))
    }

    /// A member loses its store and its snapshot on a disk that is 60 % full.
    async fn rebuild_on_a_small_disk(&self, members: &BTreeSet<u8>, node: u8) -> Result<(), Failure> {
        let keys = (REBUILT_BYTES / self.context.scenario.workload.value_bytes) as u16;
        self.put_all((FIRST_OWN_KEY..FIRST_OWN_KEY + keys).map(key_name)).await?;
        let revision = self.workload.model.now().revision();
        let is_behind = |node: &&u8| self.reader(**node).is_none_or(|reader| reader.revision() < revision);
        self.watch_until(self.context.time.now_ns() + 3 * SECOND).await?;
        // The size of its disk follows from its files, so they must have all keys.
        if is_behind(&&node) {
            self.until_right(RULE, || is_behind(&&node).then(|| format!("n{node} catches up"))).await?;
            self.watch_until(self.context.time.now_ns() + 3 * SECOND).await?;
        }
        self.cluster.crash(node, false, Unsynced::Kept);
        self.cluster.decay_all(node, Part::Store, "store/CURRENT");
        self.cluster.decay_all(node, Part::Snapshot, "snapshots");
        let used_bytes = self.cluster.machine(node).disk().used_bytes();
        self.note(&format!("n{node} has {used_bytes} bytes, which fill 60 % of its disk"));
        self.cluster.machine(node).fill_disk(Some(used_bytes * 2 / 3));
        self.context.ambushes.record(STATE_IS_DISCARDED);
        let usage = self.disk_usage(&[node].into());
        self.cluster.start(node);
        self.until_right(RULE, || {
            members.iter().find(is_behind).map(|node| format!("n{node} rebuilds its store"))
        })
        .await?;
        // Its value files are still there, so only the rows need space.
        if self.context.ambushes.nodes_at(STATE_IS_DISCARDED).contains(&node) {
            return Err(Failure::new(
                RULE,
                format!(
                    "n{node} had to discard its files to rebuild its store, although its values were there. At its start:{usage}"
                ),
            ));
        }
        Ok(())
    }
}

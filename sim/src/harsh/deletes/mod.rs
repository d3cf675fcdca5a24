//! Deletes on full disks. Freeing space first takes space: for tombstones, and for a copy of the rows and values that stay.

mod filling;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::fmt::Display;
use std::time::Duration;

use etcd::proto::etcdserverpb::kv_client::KvClient;
use etcd::proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest};
use kv::client::{Client, ClientError, Writer};
use kv::command::{DeleteRange, KeyRange, LeaseId, Operation, Put};
use raft::core::{Index, MachineState, Reason};
use raft::datadir;
use raft::disk::Disk;

use super::HarshSteps;
use crate::cluster::{Unsynced, data_dir, low_space_bytes};
use crate::context::RunContext;
use crate::random::Random;
use crate::report::Failure;
use crate::scenario::StoreKind;
use crate::simulation::{HEAL_NS_MAX, LOG_IS_FULL, SECOND};
use crate::workload::grpc::{self, Channel};
use crate::workload::model::bounds;

const RESERVE: &str = "the reserve is enough";
const RETURN: &str = "a full member returns";
pub(super) const ROOM: &str = "deletes make room";

/// The step at which a member gives up its state for lack of space.
pub(super) const STATE_IS_DISCARDED: &str = "apply/state-discarded";

/// How many of 1,000 runs check this.
const CHECKED_PER_MILLE: u32 = 150;

/// The free space at first, as a multiple of the low limit. The tombstones of all keys then need more than that limit.
const DISK_PER_LOW_LIMIT: u64 = 9;
/// The same for a member whose disk is smaller than the others'.
const SMALL_DISK_PER_LOW_LIMIT: u64 = 3;
/// How many of 1,000 runs have such a member, on top of [`CHECKED_PER_MILLE`].
const SMALL_MEMBER_PER_MILLE: u32 = 80;
/// In how many of 1,000 such runs it loses power while it discards its state, and about how many disk calls that takes.
const INTERRUPTED_PER_MILLE: u32 = 600;
const DISCARD_CALLS: u64 = 30;
/// How many of 1,000 other runs fill the disks beside a slow follower.
const SLOW_FOLLOWER_PER_MILLE: u32 = 30;
/// How many of 1,000 runs with equal disks and no other program send deletes of absent keys.
const ABSENT_KEYS_PER_MILLE: u32 = 400;
/// The keys and values of one transaction.
const BATCH_BYTES: usize = 2_000;
/// A burst has this many transactions at once. Their 300 KB are more than any low limit that is drawn.
const BURST_BATCHES: usize = 150;
/// The sizes of keys and values: tiny keys, long keys, and the largest values that stay in their rows.
const SHAPES: [(usize, usize); 3] = [(16, 8), (500, 0), (16, 490)];
/// Such values go into value files.
const LARGE_SHAPE: (usize, usize) = (16, 900);

const PREFIX: &str = "full/";
/// Every eighth key has this prefix, if only those are deleted. The manual says that an eighth is enough.
const EIGHTH_PREFIX: &str = "full/-";
/// A member that was restarted gets this long to serve again.
const START_NS_MAX: u64 = 15 * SECOND;
const LEASE_TTL: Duration = Duration::from_secs(20);

/// What happens between the last write and the delete.
#[derive(Clone, Copy, Debug)]
enum Neighbour {
    Nothing,
    /// Another program takes the cleanup reserve on all disks.
    FillsAll,
    /// The same, but the leader does not see it on its own disk.
    FillsFollowers,
    /// The same on the leader's disk alone. A majority still has its reserve, so the delete must work.
    FillsLeader,
}

struct Filling<'a> {
    steps: &'a HarshSteps<'a>,
    members: &'a BTreeSet<u8>,
    client: Client,
    key_bytes: usize,
    value_bytes: usize,
    /// How many transactions are sent at once.
    batches: usize,
    variant: Option<Variant>,
    /// If there is one, it has all keys, and its expiry deletes them.
    lease: Option<LeaseId>,
    /// The prefix of the keys that are deleted.
    deleted: &'static str,
    /// The member with a smaller disk. It fills up first, and falls behind.
    small_member: Option<u8>,
    has_slow_follower: bool,
}

/// A way to fill or free the disks that needs its own options on the members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Variant {
    /// A delete with `prev_kv`, through etcd's API. Sessions keep large responses.
    OldValues,
    /// Short transactions write large values again. Requests are too small to carry copies of those.
    Rewrites,
    /// An eighth of the large values is deleted. Snapshots are so rare that the rewrite of one value file is not worth one.
    RareSnapshots,
    /// The member with a small disk has the last intact copy of a value. No background check tells the others of their damage.
    LastCopy,
}

impl Variant {
    /// The option `snapshot_log_bytes` with [`Self::RareSnapshots`].
    pub(crate) const LONG_LOG_BYTES: u64 = 384 << 10;

    /// These runs come on top of [`CHECKED_PER_MILLE`].
    pub(crate) fn of(context: &RunContext) -> Option<Self> {
        Self::draw(context).map(|(variant, _)| variant)
    }

    fn draw(context: &RunContext) -> Option<(Self, LeaderDisk)> {
        if !context.scenario.harsh {
            return None;
        }
        Some(match Random::stream(context.seed, "old values").below(1_000) {
            0..30 => (Self::OldValues, LeaderDisk::Usual),
            30..45 => (Self::Rewrites, LeaderDisk::Usual),
            45..60 => (Self::RareSnapshots, LeaderDisk::Usual),
            60..90 => (Self::LastCopy, LeaderDisk::Usual),
            970..980 => (Self::OldValues, LeaderDisk::Unlimited),
            980.. => (Self::Rewrites, LeaderDisk::Unlimited),
            _ => return None,
        })
    }
}

/// Whether a run that fills the disks ends with a compaction on a restarted member. Its members need a front end then.
pub(crate) fn compacts_through_etcd_api(context: &RunContext) -> bool {
    let is_drawn = |stream, per_mille| Random::stream(context.seed, stream).chance(per_mille);
    context.scenario.harsh
        && is_drawn("deletes on full disks", CHECKED_PER_MILLE)
        && is_drawn("deletes of absent keys", ABSENT_KEYS_PER_MILLE)
        && is_drawn("a new session", 500)
}

enum LeaderDisk {
    Usual,
    Unlimited,
}

impl HarshSteps<'_> {
    pub(super) async fn deletes_on_full_disks(&self, members: &BTreeSet<u8>) -> Result<(), Failure> {
        let scenario = &self.context.scenario;
        let mut random = Random::stream(self.context.seed, "deletes on full disks");
        let variant = Variant::of(&self.context);
        let small_member = self.draw_small_member(members, variant);
        let is_drawn = random.chance(CHECKED_PER_MILLE) || variant.is_some() || small_member.is_some();
        let has_slow_follower = !is_drawn
            && members.len() >= 3
            && Random::stream(self.context.seed, "a slow follower").chance(SLOW_FOLLOWER_PER_MILLE);
        // The size of sled's files differs between two runs of a seed, so they cannot count against the simulated disk.
        if !(is_drawn || has_slow_follower)
            || scenario.store != StoreKind::Memory
            || !scenario.leaders_can_last()
        {
            return Ok(());
        }
        let (key_bytes, value_bytes) = *random.pick(&SHAPES);
        let mut neighbour = self.draw_neighbour(members, &mut random);
        let mut filling = Filling {
            steps: self,
            members,
            client: self.workload.client(1),
            key_bytes,
            value_bytes,
            lease: if random.chance(300) { LeaseId::new(1 << 40) } else { None },
            deleted: PREFIX,
            batches: 1,
            variant,
            small_member,
            has_slow_follower,
        };
        if let Some(variant) = variant {
            if variant == Variant::RareSnapshots {
                filling.deleted = EIGHTH_PREFIX;
            }
            neighbour = Neighbour::Nothing;
            filling.lease = None;
            (filling.key_bytes, filling.value_bytes) = LARGE_SHAPE;
        } else if let Some(node) = small_member {
            self.note(&format!("n{node} has a smaller disk than the others"));
            neighbour = Neighbour::Nothing;
            if random.chance(400) {
                (filling.key_bytes, filling.value_bytes) = LARGE_SHAPE;
            }
        } else if has_slow_follower {
            if filling.lease.is_none() && random.chance(400) {
                filling.batches = BURST_BATCHES;
            }
            neighbour = Neighbour::Nothing;
        } else if filling.lease.is_none() && matches!(neighbour, Neighbour::Nothing) && random.chance(700) {
            filling.deleted = EIGHTH_PREFIX;
            if random.chance(400) {
                (filling.key_bytes, filling.value_bytes) = LARGE_SHAPE;
            }
        } else if filling.lease.is_none() && random.chance(300) {
            filling.batches = BURST_BATCHES;
        }
        self.note(&format!(
            "keys of {} bytes with values of {} fill the disks, {} requests at a time; then: {neighbour:?}, and a delete of {}",
            filling.key_bytes, filling.value_bytes, filling.batches, filling.deleted
        ));
        self.context.ambushes.record(LOG_IS_FULL);
        self.context.ambushes.record(STATE_IS_DISCARDED);
        let outcome = tokio::select! {
            biased;
            outcome = filling.run(neighbour) => outcome,
            Err(failure) = self.interrupt_discard(), if small_member.is_some() => Err(failure),
        };
        // A log without space explains any other failure.
        filling.expect_no_full_log().and(outcome)
    }

    /// Cuts the power of the first member that discards its state. It must not return with a store that fills its disk and that its log
    /// does not continue, because it would need a majority again to discard that.
    async fn interrupt_discard(&self) -> Result<(), Failure> {
        let mut random = Random::stream(self.context.seed, "an interrupted discard");
        if !random.chance(INTERRUPTED_PER_MILLE) {
            self.race_of_discard().await;
            return Ok(());
        }
        let Some(node) = self.power_loss_after(STATE_IS_DISCARDED, random.below(DISCARD_CALLS)).await else {
            return Ok(());
        };
        let Some(view) = self.cluster.view(node) else { return Ok(()) };
        let Some(status) = view.raft().status().await else { return Ok(()) };
        let (store, log) = (status.checkpoint.index, status.core.prev.index);
        // It may already be loading the leader's snapshot, which has replaced its log.
        let is_loading = matches!(status.core.machine, MachineState::Loading { .. });
        if Index::ZERO < store && store < log && !is_loading {
            let text = format!(
                "after an interrupted discard, the store of n{node} ends at {store}, and its log begins after {log}"
            );
            return Err(Failure::new(RETURN, text));
        }
        Ok(())
    }

    /// A line for each member, with the bytes in each of its folders.
    pub(super) fn disk_usage(&self, members: &BTreeSet<u8>) -> String {
        let mut lines = String::new();
        for &node in members {
            let machine = self.cluster.machine(node);
            let mut folders = BTreeMap::new();
            for (path, bytes) in machine.disk().files() {
                *folders.entry(path.with_file_name("")).or_insert(0) += bytes;
            }
            let free_bytes = machine.disk().free_bytes(&data_dir(node)).unwrap_or(0);
            lines += &format!("\n  n{node} has {free_bytes} bytes free, and these in files: {folders:?}");
        }
        lines
    }

    fn draw_neighbour(&self, members: &BTreeSet<u8>, random: &mut Random) -> Neighbour {
        let neighbour = *random.pick(&[Neighbour::Nothing, Neighbour::FillsAll, Neighbour::FillsFollowers]);
        let is_leader_filled = Random::stream(self.context.seed, "a full leader").chance(300);
        if is_leader_filled && members.len() >= 3 && !matches!(neighbour, Neighbour::Nothing) {
            return Neighbour::FillsLeader;
        }
        neighbour
    }

    /// The other members must be a majority.
    fn draw_small_member(&self, members: &BTreeSet<u8>, variant: Option<Variant>) -> Option<u8> {
        let mut random = Random::stream(self.context.seed, "a small member");
        let is_drawn =
            variant.map_or_else(|| random.chance(SMALL_MEMBER_PER_MILLE), |it| it == Variant::LastCopy);
        if members.len() < 3 || !is_drawn {
            return None;
        }
        Some(*random.pick(&Vec::from_iter(members.iter().copied())))
    }
}

fn is_no_space(error: &ClientError) -> bool {
    matches!(error.reason().raft(), Some(Reason::NoSpace { .. }))
}

fn delete(range: KeyRange) -> Operation {
    Operation::DeleteRange(DeleteRange { range, prev_kv: false })
}

impl Filling<'_> {
    async fn run(&self, neighbour: Neighbour) -> Result<(), Failure> {
        let low_bytes = low_space_bytes(&self.steps.context.scenario);
        if self.variant == Some(Variant::LastCopy) {
            self.steps.put_all([super::client::key_name(0)].into_iter()).await?;
        }
        self.set_equal_disks(DISK_PER_LOW_LIMIT * low_bytes);
        self.set_free(&self.small_member.into_iter().collect(), Some(SMALL_DISK_PER_LOW_LIMIT * low_bytes));
        if self.batches > 1 || self.variant == Some(Variant::Rewrites) {
            // The disks stand for small ones, so the members must know their size before the first burst.
            self.pause(2 * SECOND).await?;
        }
        if self.variant.is_none() {
            self.write_large_value_under_small_leader(low_bytes).await?;
        }
        if self.variant == Some(Variant::Rewrites) {
            self.rewrite_values(3 * low_bytes).await?;
        }
        if self.variant == Some(Variant::OldValues) && self.has_larger_leader() {
            self.enlarge_minority().await?;
        }
        if self.has_slow_follower {
            self.fill_beside_slow_follower().await?;
        } else {
            self.fill().await?;
        }
        if self.variant == Some(Variant::OldValues) && self.has_larger_leader() {
            self.steps.large_responses_during_election(PREFIX).await?;
        }
        let capacity = |node: &u8| (*node, self.steps.cluster.machine(*node).disk().capacity_bytes());
        let capacities: BTreeMap<u8, Option<u64>> = self.members.iter().map(capacity).collect();
        match neighbour {
            Neighbour::Nothing => self.delete_absent_keys(low_bytes).await,
            Neighbour::FillsAll => {
                self.delete_beside_neighbour(self.members).await?;
                self.insist("a small delete works after a large one", delete(KeyRange::Key("none".into())))
                    .await?;
                self.neighbour_leaves(&capacities);
            }
            Neighbour::FillsLeader => {
                self.delete_beside_neighbour(&self.steps.cluster.leader().into_iter().collect()).await?;
                self.delete_keys().await?;
                self.neighbour_leaves(&capacities);
            }
            Neighbour::FillsFollowers => {
                let leader = self.steps.cluster.leader();
                let followers = self.members.iter().copied().filter(|node| Some(*node) != leader).collect();
                self.delete_beside_neighbour(&followers).await?;
                self.neighbour_leaves(&capacities);
            }
        }
        self.delete_keys().await?;
        if compacts_through_etcd_api(&self.steps.context) {
            self.compact_without_session().await?;
        }
        self.compact().await?;
        self.insist("a write succeeds after the compaction", Operation::Put(Put::new("after", ""))).await?;
        if self.deleted == PREFIX {
            // The tombstones of a compaction's own revision stay until the next one.
            self.compact().await?;
            self.leave_last_copy_to_small_member();
            let away = || self.members.iter().find_map(|node| self.is_away(*node));
            tokio::select! {
                biased;
                returned = self.steps.until_cleaned(RETURN, away) => returned?,
                never = self.keep_committing(), if self.is_busy() => match never {},
            }
        }
        if self.variant == Some(Variant::OldValues) {
            self.set_equal_disks(100 * low_bytes);
            self.steps.idle_session_frees_responses().await?;
        }
        Ok(())
    }

    fn has_larger_leader(&self) -> bool {
        self.members.len() >= 3
            && matches!(Variant::draw(&self.steps.context), Some((_, LeaderDisk::Unlimited)))
    }

    /// Whether the small member must return while a client sends commands.
    fn is_busy(&self) -> bool {
        self.small_member.is_some() && Random::stream(self.steps.context.seed, "a busy return").chance(300)
    }

    /// Lengthens the log, and leaves the state as it is.
    async fn keep_committing(&self) -> Infallible {
        loop {
            let _ = self.client.delete(KeyRange::Key("none".into()), false).await;
            self.steps.context.time.sleep(SECOND / 50).await;
        }
    }

    /// Deletes the keys, or waits until their lease has expired.
    async fn delete_keys(&self) -> Result<(), Failure> {
        if self.variant == Some(Variant::OldValues) {
            self.repeat("the keys are deleted and returned", async || self.delete_with_old_values().await)
                .await?;
            // A checkpoint comes before the response is acknowledged.
            self.pause(6 * SECOND).await?;
        } else if self.lease.is_none() {
            self.insist("the keys are deleted", delete(KeyRange::Prefix(self.deleted.into()))).await?;
        }
        self.steps.until_right(ROOM, || self.has_keys().then(|| "the keys are gone".to_owned())).await
    }

    /// What a member still has to do to be of use again, after all keys are gone.
    fn is_away(&self, node: u8) -> Option<String> {
        let revision = self.steps.workload.model.now().revision();
        if self.steps.reader(node).is_none_or(|reader| reader.revision() < revision) {
            return Some(format!("n{node} catches up"));
        }
        let free_bytes = self.steps.cluster.machine(node).disk().free_bytes(&data_dir(node)).unwrap_or(0);
        let low_bytes = low_space_bytes(&self.steps.context.scenario);
        (free_bytes < low_bytes).then(|| format!("n{node} has {low_bytes} bytes free; it has {free_bytes}"))
    }

    /// The others do not know of their damage, so they take their states for intact.
    fn leave_last_copy_to_small_member(&self) {
        let Some(small) = self.small_member else { return };
        let has_discarded = self.steps.context.ambushes.nodes_at(STATE_IS_DISCARDED).contains(&small);
        if !has_discarded && self.variant == Some(Variant::LastCopy) {
            self.steps
                .damage_one_value(&self.members.iter().copied().filter(|node| *node != small).collect());
        }
    }

    /// Equal free space would not do. A member with less garbage would then have a smaller disk than the others.
    fn set_equal_disks(&self, free_bytes_min: u64) {
        let used_bytes = |node: &u8| self.steps.cluster.machine(*node).disk().used_bytes();
        let capacity_bytes = self.members.iter().map(used_bytes).max().unwrap_or(0) + free_bytes_min;
        for node in self.members {
            let free_bytes = capacity_bytes - used_bytes(node);
            self.steps.cluster.machine(*node).fill_disk(Some(free_bytes));
        }
    }

    fn set_free(&self, nodes: &BTreeSet<u8>, bytes: Option<u64>) {
        nodes.iter().for_each(|node| self.steps.cluster.machine(*node).fill_disk(bytes));
    }

    /// The other program gives back what it has taken, and no more.
    fn neighbour_leaves(&self, capacities: &BTreeMap<u8, Option<u64>>) {
        for (node, capacity) in capacities {
            let machine = self.steps.cluster.machine(*node);
            machine.fill_disk(capacity.map(|bytes| bytes.saturating_sub(machine.disk().used_bytes())));
        }
    }

    fn key(&self, number: usize) -> String {
        let prefix = if number.is_multiple_of(8) { self.deleted } else { PREFIX };
        format!("{prefix}{number:0digits$}", digits = self.key_bytes - prefix.len())
    }

    fn has_keys(&self) -> bool {
        let model = self.steps.workload.model.now();
        // The keys go in one revision, so the first stands for all. But after a burst or rewrites, the first may be missing.
        let range = if self.batches == 1 && self.variant != Some(Variant::Rewrites) {
            KeyRange::Key(self.key(0).into())
        } else {
            KeyRange::Prefix(PREFIX.into())
        };
        !model.pairs(&range, model.revision()).is_empty()
    }

    async fn pause(&self, ns: u64) -> Result<(), Failure> {
        self.steps.watch_until(self.steps.context.time.now_ns() + ns).await
    }

    /// Value files are compressed, so repeated bytes would not fill them.
    fn value(&self, bytes: usize) -> Vec<u8> {
        let mut random = Random::stream(self.steps.context.seed, "the value that fills the disks");
        (0..bytes).map(|_| random.below(256) as u8).collect()
    }

    async fn renew_lease(&self) {
        if let Some(lease) = self.lease
            && matches!(self.client.keep_lease_alive(lease).await, Ok(None))
        {
            // If this fails, so does the next write.
            let _ = self.client.grant_lease(Some(lease), LEASE_TTL).await;
        }
    }

    /// Leaves these nodes a little more than their critical limit, and deletes all keys or lets them expire. That may be refused.
    async fn delete_beside_neighbour(&self, nodes: &BTreeSet<u8>) -> Result<(), Failure> {
        // The last checkpoint and the last snapshot come first.
        self.pause(6 * SECOND).await?;
        self.renew_lease().await;
        self.await_slow_snapshots(nodes).await?;
        self.set_free(nodes, Some(low_space_bytes(&self.steps.context.scenario) * 7 / 8));
        self.pause(SECOND).await?;
        if self.lease.is_some() {
            self.pause(LEASE_TTL.as_secs() * SECOND).await?;
        } else if self
            .client
            .operate(delete(KeyRange::Prefix(PREFIX.into())))
            .await
            .is_err_and(|it| is_no_space(&it))
        {
            self.steps.note("the delete does not fit");
        }
        self.pause(3 * SECOND).await
    }

    /// What a running snapshot has yet to write is not free. Taking it too would leave less than the critical limit.
    async fn await_slow_snapshots(&self, nodes: &BTreeSet<u8>) -> Result<(), Failure> {
        let is_writing = |node: &u8| {
            let folder = data_dir(*node).join(datadir::SNAPSHOTS);
            let names = self.steps.cluster.machine(*node).disk().files().into_iter().map(|(path, _)| path);
            names
                .filter(|path| path.starts_with(&folder))
                .any(|path| path.extension() == Some("tmp".as_ref()))
        };
        let end_ns = self.steps.context.time.now_ns() + HEAL_NS_MAX;
        while nodes.iter().any(is_writing) && self.steps.context.time.now_ns() < end_ns {
            self.pause(SECOND).await?;
            self.renew_lease().await;
        }
        Ok(())
    }

    /// Tries each member. Returns the last error if none has answered.
    async fn delete_with_old_values(&self) -> Result<(), String> {
        let (key, range_end) = bounds(KeyRange::Prefix(PREFIX.into()));
        let request = DeleteRangeRequest { key, range_end, prev_kv: true };
        let mut error = String::new();
        for node in self.members {
            let mut client = KvClient::new(Channel::anonymous(&self.steps.context, 1, *node));
            match grpc::within(&self.steps.context, 10 * SECOND, client.delete_range(request.clone())).await {
                Ok(_) => return Ok(()),
                Err(status) => {
                    error = format!("the delete on n{node} has failed: {}", status.message());
                    self.steps.note(&error);
                }
            }
        }
        Err(error)
    }

    async fn compact(&self) -> Result<(), Failure> {
        let model = &self.steps.workload.model;
        let revision = model.now().revision();
        // An attempt with an unknown outcome may have worked, and the next one is then refused.
        let attempt = async || match self.client.compact(revision).await {
            Err(error) if model.now().compacted() < revision => Err(error),
            _ => Ok(()),
        };
        self.repeat("the history is compacted", attempt).await
    }

    /// A member serves etcd's API in a session of its own. After a restart it has none, and the disks may be too full to open one.
    async fn compact_without_session(&self) -> Result<(), Failure> {
        let context = &self.steps.context;
        let cluster = &self.steps.cluster;
        let Some(&node) = self.members.iter().find(|node| Some(**node) != cluster.leader()) else {
            return Ok(());
        };
        cluster.crash(node, false, Unsynced::Lost);
        cluster.start(node);
        let model = &self.steps.workload.model;
        let revision = model.now().revision();
        // A member that is full and behind sends its clients away for good. Only a refusal for space is wrong then.
        let started_ns = context.time.now_ns() + START_NS_MAX;
        let is_wrong = |text: &str| text.contains("space exceeded") || context.time.now_ns() < started_ns;
        let attempt = async || {
            let mut client = KvClient::new(Channel::anonymous(context, 1, node));
            let request = CompactionRequest { revision: revision.cast_signed(), physical: false };
            match grpc::within(context, 10 * SECOND, client.compact(request)).await {
                Err(status) if model.now().compacted() < revision && is_wrong(status.message()) => {
                    Err(status.message().to_owned())
                }
                _ => Ok(()),
            }
        };
        self.repeat(&format!("the history is compacted through etcd's API on n{node}"), attempt).await
    }

    async fn insist(&self, what: &str, operation: Operation) -> Result<(), Failure> {
        self.repeat(what, async || self.client.operate(operation.clone()).await.map(drop)).await
    }

    /// Repeats an attempt until it succeeds.
    async fn repeat<E: Display>(
        &self,
        what: &str,
        attempt: impl AsyncFn() -> Result<(), E>,
    ) -> Result<(), Failure> {
        let end_ns = self.steps.context.time.now_ns() + HEAL_NS_MAX;
        while let Err(error) = attempt().await {
            self.expect_no_full_log()?;
            if self.steps.context.time.now_ns() >= end_ns {
                let stuck = self.steps.stuck(what, HEAL_NS_MAX).await;
                let text = format!(
                    "{}\n  the last error: {error}{}",
                    stuck.detail,
                    self.steps.disk_usage(self.members)
                );
                return Err(Failure::new(ROOM, text));
            }
            self.pause(SECOND / 2).await?;
        }
        Ok(())
    }

    /// Writes are refused in time, so the logs of a majority always have space. Any one log may have to wait for a moment, because
    /// writes go on while the others have just freed space with their snapshots. But only a member with a smaller disk may get so
    /// stuck that it has to discard its state.
    fn expect_no_full_log(&self) -> Result<(), Failure> {
        let ambushes = &self.steps.context.ambushes;
        let mut full = ambushes.nodes_at(LOG_IS_FULL);
        if 2 * full.len() >= self.members.len() {
            return Err(Failure::new(
                RESERVE,
                format!("the logs of the nodes {full:?} have run out of disk space"),
            ));
        }
        full.retain(|node| Some(*node) != self.small_member);
        if self.has_larger_leader() {
            // Only the smaller disks can fill up, and any of them may be first: the leader goes on with the fastest.
            return Ok(());
        }
        match full.intersection(&ambushes.nodes_at(STATE_IS_DISCARDED)).next() {
            Some(node) => {
                let text =
                    format!("the log of n{node} has run out of disk space, and it had to discard its state");
                Err(Failure::new(RESERVE, text))
            }
            None => Ok(()),
        }
    }
}

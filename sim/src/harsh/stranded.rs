//! One member's disk is full, and the others go on without it. Its clients must not wait in silence.

use std::cell::Cell;
use std::collections::BTreeSet;

use etcd::proto::etcdserverpb::kv_client::KvClient;
use etcd::proto::etcdserverpb::watch_client::WatchClient;
use etcd::proto::etcdserverpb::watch_request::RequestUnion;
use etcd::proto::etcdserverpb::{RangeRequest, WatchCreateRequest, WatchRequest};
use etcd::proto::v3lockpb::LockRequest;
use etcd::proto::v3lockpb::lock_client::LockClient;
use futures_util::{StreamExt, stream};
use kv::client::Writer;
use kv::command::{KeyRange, Revision};
use madsim::task::JoinHandle;
use tonic::Code;

use super::HarshSteps;
use super::client::key_name;
use super::space::FIRST_OWN_KEY;
use crate::cluster::{host, low_space_bytes};
use crate::context::RunContext;
use crate::random::Random;
use crate::report::Failure;
use crate::simulation::{HEAL_NS_MAX, LOG_IS_FULL, SECOND};
use crate::workload::grpc::{self, Channel};

const RULE: &str = "a stranded member sends its clients away";

/// How many of 1,000 runs check this.
const CHECKED_PER_MILLE: u32 = 80;
/// In how many of 1,000 such runs the member waits for a snapshot. In the others, its log waits.
const SNAPSHOT_PER_MILLE: u32 = 300;
/// So many writes fill the segments that a log has in stock.
const WRITES_MAX: u16 = 300;
/// A member needs three election timeouts to find that it is stranded. The rest is for an election, if it was the leader.
const TIMEOUTS_MAX: u64 = 15;
/// After a catch-up has stalled, a member has those three timeouts, and one to tell its clients.
const STALL_TIMEOUTS: u64 = 4;
/// The longest pause that is drawn before a member connects again.
const RECONNECT_NS: u64 = SECOND;
/// A read that waits for the member to catch up takes longer than this.
const READ_NS_MAX: u64 = 3 * SECOND;

const LOCK: &str = "lock";
/// The key of the client that holds the lock. The watch is for this key too.
const HOLDER: &str = "lock/holder";

/// Whether the run checks this. Its members then serve etcd's API.
pub(crate) fn is_checked(context: &RunContext) -> bool {
    context.scenario.harsh && Random::stream(context.seed, "a stranded member").chance(CHECKED_PER_MILLE)
}

impl HarshSteps<'_> {
    pub(super) async fn stranded_member(&self, members: &BTreeSet<u8>) -> Result<(), Failure> {
        // The others must be a majority.
        if !is_checked(&self.context) || members.len() < 3 || !self.context.scenario.leaders_can_last() {
            return Ok(());
        }
        let mut random = Random::stream(self.context.seed, "which member is stranded");
        let node = *random.pick(&Vec::from_iter(members.iter().copied()));
        // Earlier steps may have left the disks small.
        members.iter().for_each(|member| self.cluster.machine(*member).fill_disk(None));
        self.put_all([HOLDER.to_owned()].into_iter()).await?;
        let watcher = self.watch_holder(node);
        let waiter = self.wait_for_lock(node);
        self.watch_until(self.context.time.now_ns() + SECOND).await?;

        let is_left_behind = random.chance(SNAPSHOT_PER_MILLE);
        if is_left_behind {
            self.leave_behind(node, members).await?;
        } else {
            self.fill_log(node).await?;
        }
        let mut resets = self.cluster.transfer_resets(node);
        self.release_lock().await?;
        let target = is_left_behind.then(|| self.workload.model.now().revision());
        for (client, call) in [("watch", watcher), ("call that waits for a lock", waiter)] {
            let silent = || format!("the {client} on n{node} learns of the delete of {HOLDER}, or ends");
            let wait = || self.await_answer(node, target, || (!call.is_finished()).then(silent));
            match wait().await {
                // Each reset takes the member's leader away until they connect again, and without one it keeps its clients.
                Err(failure) if failure.rule == RULE && self.cluster.transfer_resets(node) > resets => {
                    self.watch_until(self.context.time.now_ns() + RECONNECT_NS).await?;
                    wait().await?;
                    resets = self.cluster.transfer_resets(node);
                }
                ended => ended?,
            }
        }
        self.expect_prompt_read(node).await?;

        self.note(&format!("n{node} has space again"));
        self.cluster.machine(node).fill_disk(None);
        self.all_is_served(members).await
    }

    /// Waits until nothing is `missing`, for [`TIMEOUTS_MAX`] election timeouts.
    ///
    /// The leader may still have the log that a member needs to reach `target`. A member that applies that log is not stranded. So the
    /// wait goes on while the member is before `target`, and has gained a revision in the last [`STALL_TIMEOUTS`].
    async fn await_answer(
        &self,
        node: u8,
        target: Option<Revision>,
        missing: impl Fn() -> Option<String>,
    ) -> Result<(), Failure> {
        let time = &self.context.time;
        let timeout_ns = self.context.scenario.raft.election_timeout_ns();
        let revision = || self.reader(node).map(|reader| reader.revision());
        let seen = Cell::new(revision());
        let end_ns = Cell::new(time.now_ns() + TIMEOUTS_MAX * timeout_ns);
        let look = || {
            let before = seen.replace(revision());
            if let (Some(before), Some(now), Some(target)) = (before, seen.get(), target)
                && before < target
                && before < now
            {
                end_ns.set(end_ns.get().max(time.now_ns() + STALL_TIMEOUTS * timeout_ns));
            }
            missing()
        };
        loop {
            match self.right_within(end_ns.get() - time.now_ns(), RULE, look).await {
                Err(failure) if failure.rule == RULE && time.now_ns() < end_ns.get() => {}
                ended => return ended,
            }
        }
    }

    /// Ends at the first event or error.
    fn watch_holder(&self, node: u8) -> JoinHandle<()> {
        let mut client = WatchClient::new(Channel::anonymous(&self.context, 1, node));
        let start_revision = (self.workload.model.now().revision() + 1).cast_signed();
        let create =
            WatchCreateRequest { key: HOLDER.into(), start_revision, ..WatchCreateRequest::default() };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        self.workload.setup.clients.spawn(async move {
            let Ok(mut responses) = client.watch(stream::iter([request]).chain(stream::pending())).await
            else {
                return;
            };
            while matches!(responses.get_mut().message().await, Ok(Some(it)) if it.events.is_empty()) {}
        })
    }

    /// Ends with the lock or an error.
    fn wait_for_lock(&self, node: u8) -> JoinHandle<()> {
        let mut client = LockClient::new(Channel::anonymous(&self.context, 1, node));
        let request = LockRequest { name: LOCK.into(), lease: 0 };
        self.workload.setup.clients.spawn(async move { drop(client.lock(request).await) })
    }

    async fn fill_log(&self, node: u8) -> Result<(), Failure> {
        self.note(&format!("another program takes all space that n{node} has or frees"));
        self.context.ambushes.record(LOG_IS_FULL);
        for write in 0..WRITES_MAX {
            self.cluster.machine(node).fill_disk(Some(0));
            if self.context.ambushes.nodes_at(LOG_IS_FULL).contains(&node) {
                break;
            }
            self.put_all([key_name(write % self.context.scenario.workload.keys)].into_iter()).await?;
        }
        Ok(())
    }

    /// Makes `node` need a snapshot that does not fit on its disk, although its log has space.
    async fn leave_behind(&self, node: u8, members: &BTreeSet<u8>) -> Result<(), Failure> {
        self.note(&format!("n{node} has a small disk, and is cut off while the data outgrows it"));
        let free_bytes = 2 * low_space_bytes(&self.context.scenario);
        self.cluster.machine(node).fill_disk(Some(free_bytes));
        let others = || members.iter().copied().filter(|other| *other != node);
        let links = || others().flat_map(|other| [(host(node), host(other)), (host(other), host(node))]);
        links().for_each(|(from, to)| self.context.network.cut(from, to));
        let client = self.workload.client(others().next().unwrap_or(node));
        let keys = 2 * free_bytes / u64::from(self.context.scenario.workload.value_bytes);
        for key in (FIRST_OWN_KEY..).take(keys as usize) {
            self.answer(HEAL_NS_MAX, client.put(key_name(key), self.workload.new_value())).await;
        }
        for view in others().filter_map(|other| self.cluster.view(other)) {
            self.answer(HEAL_NS_MAX, view.raft().read_snapshot(view.applied().index)).await;
        }
        self.watch_until(self.context.time.now_ns() + SECOND).await?;
        // Otherwise it first gets the entries that were sent while it was away.
        links().for_each(|(from, to)| self.context.network.reset(from, to, true));
        self.context.network.heal_all();
        Ok(())
    }

    async fn release_lock(&self) -> Result<(), Failure> {
        let client = self.workload.client(1);
        let delete = async { while client.delete(KeyRange::Key(HOLDER.into()), false).await.is_err() {} };
        match self.answer(HEAL_NS_MAX, delete).await {
            Some(()) => Ok(()),
            None => Err(self.stuck("the lock is released", HEAL_NS_MAX).await),
        }
    }

    /// The read may be answered or refused. It is tried again, because an election may delay it.
    async fn expect_prompt_read(&self, node: u8) -> Result<(), Failure> {
        let mut client = KvClient::new(Channel::anonymous(&self.context, 1, node));
        for _ in 0..3 {
            let request = RangeRequest { key: HOLDER.into(), ..RangeRequest::default() };
            let answer = grpc::within(&self.context, READ_NS_MAX, client.range(request)).await;
            if !answer.is_err_and(|status| status.code() == Code::Cancelled) {
                return Ok(());
            }
        }
        Err(Failure::new(
            RULE,
            format!("n{node} has neither answered nor refused three reads within 3 s each"),
        ))
    }
}

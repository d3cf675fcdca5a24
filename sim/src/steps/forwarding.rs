//! Checks that members pass commands on to the leader, however impatient their clients are and however slow the leader is.
//!
//! A client of etcd's API talks to one member, and cannot look for the leader itself. So that member must find the leader even
//! if each of its clients gives up early. It must also keep waiting for a slow leader: a command that is sent again may find
//! that its answer is no longer stored.

use std::collections::BTreeSet;

use etcd::proto::etcdserverpb::PutRequest;
use etcd::proto::etcdserverpb::kv_client::KvClient;
use madsim::task::JoinHandle;
use tonic::Status;

use super::StoreSteps;
use crate::cluster::healed_nodes::is_enough;
use crate::explain::Site;
use crate::random::Random;
use crate::report::Failure;
use crate::simulation::{HEAL_NS_MAX, MILLISECOND, SECOND, WATCH_NS};
use crate::workload::grpc::{self, Channel};
use crate::workload::record::Outcome;
use crate::workload::view::KvView;

/// How many of 1,000 runs silence the leader, and how many slow it down.
const SILENCED_PER_MILLE: u32 = 250;
const SLOWED_PER_MILLE: u32 = 300;

/// How long an impatient client waits for each answer, and how long it keeps trying if leaders last.
const IMPATIENT_NS: u64 = 400 * MILLISECOND;
const TRYING_NS_MAX: u64 = 8 * SECOND;

/// How long the leader is slow, and how long its clients wait. Members give up after seven seconds.
const SLOW_NS: u64 = 1_300 * MILLISECOND;
const PATIENT_NS: u64 = 6 * SECOND;

/// Makes the quickest job take longer than [`SLOW_NS`].
pub(super) const SLOWNESS: u32 = 1_000_000;

/// An answer with this much is too large to be stored in a session.
const VALUE_BYTES: usize = 1_200;

const KEY: &str = "e/forwarded";

impl StoreSteps<'_> {
    /// Writes through etcd's API on every healed member, also while the leader is silent or slow.
    pub(super) async fn forwarding(&self, healed: &BTreeSet<u8>) -> Result<(), Failure> {
        let mut random = Random::stream(self.context.seed, "forwarding");
        self.impatient_writes(&self.members_of(healed)).await?;
        if !self.context.scenario.leaders_can_last() {
            return Ok(());
        }
        if random.chance(SLOWED_PER_MILLE) {
            self.slow_leader(&mut random, healed).await?;
        }
        if random.chance(SILENCED_PER_MILLE) {
            self.silent_leader(healed).await?;
        }
        self.convergence(healed).await
    }

    /// Starts a put that returns the previous value.
    fn put_through(&self, node: u8, value_bytes: usize, timeout_ns: u64) -> JoinHandle<Result<(), Status>> {
        let (context, value) = (self.context.clone(), vec![b'.'; value_bytes].into());
        let request = PutRequest { key: KEY.into(), value, prev_kv: true, ..Default::default() };
        tokio::spawn(async move {
            let mut client = KvClient::new(Channel::new(&context, 1, node));
            grpc::within(&context, timeout_ns, client.put(request)).await.map(drop)
        })
    }

    /// Waits for a task, and checks safety meanwhile.
    pub(super) async fn until_done<T>(&self, task: JoinHandle<T>) -> Result<T, Failure> {
        self.wait("a client gives up", HEAL_NS_MAX, || task.is_finished()).await?;
        Ok(task.await.unwrap_or_else(|error| panic!("a client's task has failed: {error}")))
    }

    async fn impatient_writes(&self, nodes: &[u8]) -> Result<(), Failure> {
        let trying_ns = if self.context.scenario.leaders_can_last() { TRYING_NS_MAX } else { HEAL_NS_MAX };
        let (end_ns, mut left) = (self.context.time.now_ns() + trying_ns, nodes.to_vec());
        while !left.is_empty() {
            let puts: Vec<_> =
                left.drain(..).map(|node| (node, self.put_through(node, 0, IMPATIENT_NS))).collect();
            for (node, put) in puts {
                let Err(status) = self.until_done(put).await? else { continue };
                // A membership change that is still under way can remove the node at any time.
                left.extend(self.members_of(&BTreeSet::from([node])));
                if left.contains(&node) && self.context.time.now_ns() >= end_ns {
                    let text = format!(
                        "for {} s, no put with a timeout of {} ms succeeds; the last one: {}; {}",
                        trying_ns / SECOND,
                        IMPATIENT_NS / MILLISECOND,
                        status.message(),
                        self.describe()
                    );
                    return Err(
                        Failure::new("an impatient client succeeds", text).at(Site::on(node).key(KEY))
                    );
                }
            }
        }
        Ok(())
    }

    /// Whether the other healed nodes are a majority.
    pub(super) fn can_miss(&self, node: u8, healed: &BTreeSet<u8>) -> bool {
        let others = healed.iter().copied().filter(|other| *other != node).collect();
        let damaged = self.cluster.damaged_nodes().into_iter().collect();
        is_enough(&others, &damaged, &self.cluster.configurations_in_play())
    }

    /// Pauses the leader, whose connections stay open, until the others have written without it.
    async fn silent_leader(&self, healed: &BTreeSet<u8>) -> Result<(), Failure> {
        let Some(old) = self.cluster.leader().filter(|leader| self.can_miss(*leader, healed)) else {
            return Ok(());
        };
        self.note(&format!("n{old} is paused"));
        self.cluster.machine(old).pause();
        let is_replaced = || self.cluster.leader().is_some_and(|leader| leader != old);
        self.wait("another leader is elected", HEAL_NS_MAX, is_replaced).await?;
        let others: Vec<u8> = self.members_of(healed).into_iter().filter(|node| *node != old).collect();
        self.impatient_writes(&others).await?;
        self.note(&format!("n{old} continues"));
        self.cluster.machine(old).resume();
        Ok(())
    }

    /// Stalls the disks of the leader or of all members for a moment, while a follower waits for the answers to some puts.
    async fn slow_leader(&self, random: &mut Random, healed: &BTreeSet<u8>) -> Result<(), Failure> {
        let Some(leader) = self.cluster.leader() else { return Ok(()) };
        let members = self.members_of(healed);
        let Some(&follower) = members.iter().find(|node| **node != leader) else { return Ok(()) };
        let Some(view) = self.cluster.view(follower) else { return Ok(()) };
        let raft = &KvView::of(&*view).raft;
        let (mut leadership, elections) = (raft.leadership(), self.context.invariants.rules().elections);
        leadership.mark_unchanged();
        if self.until_done(self.put_through(follower, VALUE_BYTES, PATIENT_NS)).await?.is_err() {
            return Ok(());
        }
        let slow = if random.chance(500) { vec![leader] } else { members };
        self.note(&format!("the disks of {slow:?} stall"));
        slow.iter().for_each(|node| self.cluster.machine(*node).slow_disk(SLOWNESS));
        let puts: Vec<_> = (0..2).map(|_| self.put_through(follower, VALUE_BYTES, PATIENT_NS)).collect();
        self.watch_until(self.context.time.now_ns() + SLOW_NS - WATCH_NS).await?;
        self.note("the disks continue");
        slow.iter().for_each(|node| self.cluster.machine(*node).slow_disk(1));
        for put in puts {
            let Err(status) = self.until_done(put).await? else { continue };
            let is_calm = self.context.invariants.rules().elections == elections
                && leadership.has_changed().is_ok_and(|has_changed| !has_changed);
            if is_calm && grpc::outcome(&status) == Outcome::Info {
                let text = format!(
                    "n{leader} was slow and stayed the leader, but a put fails: {}",
                    status.message()
                );
                return Err(Failure::new("a slow leader's answers are not lost", text)
                    .at(Site::on(follower).key(KEY)));
            }
        }
        Ok(())
    }
}

//! Checks self-healing (docs/adr/0022): an operator deletes volumes, brings old ones back and changes the list of members, and
//! never changes the membership.
//!
//! Here a machine changes its id, which the run's cluster cannot do. So some runs end with a cluster of its own (`pods`), while a
//! client writes to it. The rules:
//!
//! - No cluster forms beside another, and no id runs with two disks.
//! - After each step, the listed pods are the voters again, and every acknowledged write is there.
//! - Only a removed member gives up its data.
//! - A member is not removed while it answers, or while it is listed and has no successor.
//! - Automation discards no acknowledged write, also if the operator recovers a cluster that works (`mistake`).

mod mistake;
mod pods;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kv::client::{Client, ClientOptions, Consistency, Writer};
use kv::command::{KeyRange, Range};
use parking_lot::Mutex;
use raft::core::{NodeId, RoleName};

use super::StoreSteps;
use crate::context::RunContext;
use crate::env::clock::SimClock;
use crate::random::Random;
use crate::report::Failure;
use crate::simulation::{HEAL_NS_MAX, MILLISECOND, SECOND, WATCH_NS};
use pods::{PODS, Pods};

/// How many of 1,000 runs check this.
const CHECKED_PER_MILLE: u32 = 80;

/// The number of steps in a run.
const STEPS: usize = 4;

/// Longer than a leader waits before it removes a silent member, and a member before it asks whether it was removed.
const PATIENCE_NS: u64 = 6 * SECOND;

impl StoreSteps<'_> {
    /// Must come last in a run, because it pauses the run's nodes.
    pub(super) async fn healing(&self) -> Result<(), Failure> {
        let mut random = Random::stream(self.context.seed, "healing");
        if !self.context.has_etcd_api || !random.chance(CHECKED_PER_MILLE) {
            return Ok(());
        }
        self.note("a self-healing cluster starts, of the pods p0 to p2");
        self.cluster.machines().for_each(|node| _ = self.cluster.machine(node).pause());
        let pods = Pods::new(&self.context);
        let client = connect(&self.context, &pods);
        let acknowledged = Arc::default();
        let writer = tokio::spawn(write(self.context.clone(), client.clone(), Arc::clone(&acknowledged)));
        let mut operator = Operator { context: &self.context, pods, client, acknowledged, random, size: 3 };
        let mut result = operator.run().await;
        writer.abort();
        if result.is_ok() {
            result = Box::pin(operator.recover_by_mistake()).await;
        }
        (0..PODS).for_each(|pod| operator.pods.stop(pod));
        result
    }
}

fn connect(context: &RunContext, pods: &Pods) -> Client {
    let options = ClientOptions {
        request_timeout: Duration::from_secs(2),
        attempt_timeout: Duration::from_millis(700),
        connect_timeout: Duration::from_millis(300),
        ..ClientOptions::default()
    };
    let (clock, net) = (SimClock::new(context.time.clone(), 0, 0), pods.network.of_host(PODS));
    let endpoints = (0..PODS).map(|pod| format!("p{pod}:client"));
    Client::new(Arc::new(clock), Arc::new(net), endpoints, options).unwrap_or_else(|error| panic!("{error}"))
}

async fn write(context: RunContext, client: Client, acknowledged: Arc<Mutex<Vec<String>>>) {
    for key in (0..u64::MAX).map(|number| format!("k{number}")) {
        if client.put(key.clone(), key.clone()).await.is_ok() {
            acknowledged.lock().push(key);
        }
        context.time.sleep(60 * MILLISECOND).await;
    }
}

struct Operator<'a> {
    context: &'a RunContext,
    pods: Pods,
    client: Client,
    acknowledged: Arc<Mutex<Vec<String>>>,
    random: Random,
    /// How many pods are listed.
    size: usize,
}

impl Operator<'_> {
    async fn run(&mut self) -> Result<(), Failure> {
        (0..self.size).for_each(|pod| self.pods.start(pod));
        self.settle().await?;
        for _ in 0..STEPS {
            match self.random.below(10) {
                0..3 => self.lose_volume().await?,
                3..5 => self.lose_two_volumes().await?,
                5 => self.return_to_strangers().await?,
                6 => self.outage().await?,
                _ if self.size == 3 => self.grow().await?,
                _ => self.shrink().await?,
            }
            self.settle().await?;
        }
        Ok(())
    }

    /// Deletes a volume, and disturbs the healing at any point.
    async fn lose_volume(&mut self) -> Result<(), Failure> {
        let pod = self.random.range(0..self.size);
        let former = self.pods.swap_volume(pod, None);
        self.pods.start(pod);
        self.pass_up_to(3 * SECOND).await?;
        match self.random.below(4) {
            0 => drop(self.pods.swap_volume(pod, Some(former))),
            1 => drop(self.pods.swap_volume(pod, None)),
            2 => self.pods.stop(pod),
            _ => self.disturb_leader().await?,
        }
        self.pods.start(pod);
        Ok(())
    }

    /// Five members heal. Three must wait until a volume returns, also while the empty ones hear nothing from the third.
    async fn lose_two_volumes(&mut self) -> Result<(), Failure> {
        let survivor = self.random.range(0..self.size);
        let [first, second] = [1, 2].map(|step| (survivor + step) % self.size);
        let [kept, _] = [first, second].map(|pod| self.pods.swap_volume(pod, None));
        self.cut_off(survivor, true);
        self.pods.start(first);
        self.pods.start(second);
        self.pass(PATIENCE_NS).await?;
        self.cut_off(survivor, false);
        if self.size == 3 {
            self.pass_up_to(2 * SECOND).await?;
            self.pods.swap_volume(first, Some(kept));
            self.pods.start(first);
        }
        Ok(())
    }

    /// A former self returns when all members that it knew have been replaced.
    async fn return_to_strangers(&mut self) -> Result<(), Failure> {
        let mut volumes = Vec::new();
        for pod in (0..self.size).rev() {
            volumes.push(self.pods.swap_volume(pod, None));
            self.pods.start(pod);
            self.settle().await?;
        }
        self.pods.swap_volume(self.size - 1, volumes.into_iter().next());
        self.pods.start(self.size - 1);
        Ok(())
    }

    /// A listed member is down for long, and keeps its place.
    async fn outage(&mut self) -> Result<(), Failure> {
        let (pod, before) = (self.random.range(0..self.size), self.voters());
        self.pods.stop(pod);
        self.pass(PATIENCE_NS).await?;
        self.pods.start(pod);
        self.settle().await?;
        self.expect_voters(before, "a listed member without a successor stays")
    }

    /// The new pods have the volumes with which they were removed, if they ran before.
    async fn grow(&mut self) -> Result<(), Failure> {
        for pod in 3..PODS {
            self.pods.set_list(pod, PODS);
            self.pods.start(pod);
        }
        self.spread_list(PODS).await?;
        self.pass_up_to(SECOND).await?;
        self.disturb_leader().await
    }

    /// The list changes before or after the pods stop.
    async fn shrink(&mut self) -> Result<(), Failure> {
        if self.random.chance(700) {
            let before = self.voters();
            self.spread_list(3).await?;
            self.pass(2 * SECOND).await?;
            self.expect_voters(before, "a member that answers is not removed")?;
        }
        (3..PODS).for_each(|pod| self.pods.stop(pod));
        self.spread_list(3).await
    }

    /// Each pod sees a new list at another time.
    async fn spread_list(&mut self, size: usize) -> Result<(), Failure> {
        self.pods.note(&format!("the list names {size} pods"));
        self.size = size;
        let mut pods: Vec<usize> = (0..PODS).collect();
        self.random.shuffle(&mut pods);
        for pod in pods {
            self.pods.set_list(pod, size);
            self.pass_up_to(400 * MILLISECOND).await?;
        }
        Ok(())
    }

    async fn disturb_leader(&mut self) -> Result<(), Failure> {
        let leads = |pod: &usize| {
            self.pods.raft(*pod).is_some_and(|raft| raft.leadership().borrow().role == RoleName::Leader)
        };
        let Some(leader) = (0..PODS).find(leads) else { return Ok(()) };
        if self.random.chance(500) {
            self.pods.stop(leader);
            self.pods.start(leader);
        } else {
            self.cut_off(leader, true);
            self.pass_up_to(3 * SECOND).await?;
            self.cut_off(leader, false);
        }
        Ok(())
    }

    fn cut_off(&self, pod: usize, is_cut: bool) {
        self.pods.note(&format!("p{pod} is {}", if is_cut { "cut off" } else { "connected again" }));
        let network = &self.pods.network;
        for (from, to) in
            (0..PODS).filter(|other| *other != pod).flat_map(|other| [(pod, other), (other, pod)])
        {
            if is_cut { network.cut(from, to) } else { network.heal(from, to) }
        }
    }

    /// The ids of the listed pods, if each of them knows that these are the voters, and the only members.
    fn voters(&self) -> Option<BTreeSet<NodeId>> {
        let members: Vec<_> = (0..self.size).map(|pod| self.pods.raft(pod)).collect::<Option<_>>()?;
        let ids: BTreeSet<NodeId> = members.iter().map(pods::Raft::id).collect();
        let agrees = |raft: &pods::Raft| {
            let membership = raft.membership().borrow().clone();
            let configuration = &membership.configuration;
            membership.committed
                && !configuration.is_joint()
                && configuration.voters == ids
                && configuration.members() == ids
        };
        members.iter().all(agrees).then(|| ids.clone())
    }

    fn expect_voters(&self, before: Option<BTreeSet<NodeId>>, rule: &str) -> Result<(), Failure> {
        let voters = self.pods.raft(0).map(|raft| raft.membership().borrow().configuration.voters.clone());
        if voters == before {
            return Ok(());
        }
        Err(Failure::new(rule, format!("the voters were {before:?}; now {}", self.describe())))
    }

    /// Waits until the cluster matches the list, and checks that it has all acknowledged writes.
    async fn settle(&self) -> Result<(), Failure> {
        let end_ns = self.context.time.now_ns() + HEAL_NS_MAX;
        while self.context.time.now_ns() < end_ns {
            self.pass(5 * WATCH_NS).await?;
            if self.voters().is_none() {
                continue;
            }
            let expected = self.acknowledged.lock().clone();
            let all = Range::of(KeyRange::Prefix("k".into()));
            let Ok(found) = self.client.range(all, Consistency::Linearizable).await else { continue };
            let found: BTreeSet<&[u8]> =
                found.kvs.iter().filter(|pair| pair.value == pair.key).map(|pair| &pair.key[..]).collect();
            if let Some(lost) = expected.iter().find(|key| !found.contains(key.as_bytes())) {
                return Err(Failure::new(
                    "healing loses no acknowledged write",
                    format!("{lost} is missing, or has another value"),
                ));
            }
            if let Some(voters) = self.voters() {
                self.pods
                    .note(&format!("the voters are {voters:?}, with {} acknowledged writes", expected.len()));
                return Ok(());
            }
        }
        Err(Failure::new("the listed pods become the voters", self.describe()))
    }

    fn describe(&self) -> String {
        let describe = |pod| match self.pods.raft(pod) {
            None => format!("p{pod} runs no member"),
            Some(raft) => {
                let configuration = Arc::clone(&raft.membership().borrow().configuration);
                let (voters, learners) = (&configuration.voters, &configuration.learners);
                format!("p{pod} is {} with voters {voters:?} and learners {learners:?}", raft.id())
            }
        };
        (0..PODS).map(describe).collect::<Vec<_>>().join(", ")
    }

    async fn pass_up_to(&mut self, max_ns: u64) -> Result<(), Failure> {
        let duration_ns = self.random.below(max_ns);
        self.pass(duration_ns).await
    }

    async fn pass(&self, duration_ns: u64) -> Result<(), Failure> {
        let end_ns = self.context.time.now_ns() + duration_ns;
        while self.context.time.now_ns() < end_ns {
            self.context.time.sleep(WATCH_NS).await;
            self.pods.watch();
            self.context.invariants.broken().map_or(Ok(()), Err)?;
        }
        Ok(())
    }
}

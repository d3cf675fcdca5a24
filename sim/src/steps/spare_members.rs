//! Checks that "healthy" is true: whenever the cluster says that a member may fail, any one can be stopped
//! (docs/reference/health.md).

use std::collections::BTreeSet;

use etcd::proto::raftkvpb::CollectHealthRequest;
use etcd::proto::raftkvpb::health_reports_client::HealthReportsClient;
use kv::internal::cluster_health::{ClusterHealth, Tolerance};
use kv::internal::health::Health;
use raft::core::{NodeId, RoleName};

use super::StoreSteps;
use super::forwarding::SLOWNESS;
use super::member_space::LONG_KEYS_BYTES;
use crate::cluster::{host, low_space_bytes};
use crate::explain::Site;
use crate::random::Random;
use crate::report::Failure;
use crate::simulation::{SECOND, WATCH_NS};
use crate::workload::client::connect;
use crate::workload::etcd_api;
use crate::workload::grpc::{self, Channel};

const RULE: &str = "a member that may fail can be stopped";

/// How long the cluster gets to notice a handicap, in election timeouts.
const NOTICE_TIMEOUTS: u64 = 4;
/// How many of 1,000 runs without another handicap cut a link.
const CUT_PER_MILLE: u32 = 250;
/// How many of 1,000 of the rest give a follower a backlog.
const BACKLOG_PER_MILLE: u32 = 300;
const ASK_NS_MAX: u64 = 5 * SECOND;
/// How long the other members may take to elect a leader, and to commit a write.
const WRITE_NS_MAX: u64 = 30 * SECOND;

/// What is wrong with one member, although it answers every heartbeat.
#[derive(Clone, Copy, Debug)]
enum Handicap {
    Nothing,
    FullDisk,
    StalledDisk,
    /// It and this other follower do not reach each other.
    CutFrom(u8),
    /// It returns from a pause, and what it has missed is going to fill its disk.
    Backlog,
}

impl StoreSteps<'_> {
    /// Must come last in a run, because it leaves one member handicapped and another one paused.
    pub(super) async fn spare_members(&self, healed: &BTreeSet<u8>) -> Result<(), Failure> {
        let members = self.members_of(healed);
        if members.len() < 3 || !etcd_api::is_used(&self.context) || !self.context.scenario.leaders_can_last()
        {
            return Ok(());
        }
        let mut random = Random::stream(self.context.seed, "spare members");
        let handicapped = *random.pick(&members);
        let handicap = *random.pick(&[Handicap::Nothing, Handicap::FullDisk, Handicap::StalledDisk]);
        let handicap = match handicap {
            Handicap::Nothing => self.draw_for_follower(&members, handicapped),
            drawn => drawn,
        };
        self.inflict(handicap, handicapped).await?;

        let Some(tolerance) = self.tolerance(*random.pick(&members)).await? else { return Ok(()) };
        self.note(&format!("the cluster says: {tolerance}"));
        if tolerance.may_fail().unwrap_or(0) == 0 {
            return Ok(());
        }
        // Stopping the handicapped member would be the least harmful choice.
        let mut others: Vec<u8> = members.into_iter().filter(|member| *member != handicapped).collect();
        let stopped = others.swap_remove(random.below(others.len() as u64) as usize);
        self.note(&format!("n{stopped} is paused"));
        self.cluster.machine(stopped).pause();

        if matches!(handicap, Handicap::Backlog) {
            self.watch_timeouts(2 * NOTICE_TIMEOUTS).await?;
        }
        if let Handicap::CutFrom(partner) = handicap
            && others.len() > 1
        {
            // The handicapped member may become the leader, and its partner could not pass a write on.
            others.retain(|member| *member != partner);
        }
        let written = self.workload.write_through(*random.pick(&others));
        let end_ns = self.context.time.now_ns() + WRITE_NS_MAX;
        while !written.is_finished() {
            if self.context.time.now_ns() >= end_ns {
                let text = format!(
                    "the cluster said \"{tolerance}\" while n{handicapped} had the handicap {handicap:?}, but without n{stopped} \
                     no write succeeds; {}",
                    self.describe()
                );
                return Err(Failure::new(RULE, text).at(Site::on(handicapped)));
            }
            self.watch_until(self.context.time.now_ns() + WATCH_NS).await?;
        }
        Ok(())
    }

    fn draw_for_follower(&self, members: &[u8], node: u8) -> Handicap {
        let leader = self.cluster.leader();
        let partner = members.iter().find(|member| **member != node && Some(**member) != leader);
        let is_cut = Random::stream(self.context.seed, "a cut between followers").chance(CUT_PER_MILLE);
        let has_backlog = Random::stream(self.context.seed, "a backlog").chance(BACKLOG_PER_MILLE);
        match partner {
            _ if leader == Some(node) => Handicap::Nothing,
            Some(partner) if is_cut => Handicap::CutFrom(*partner),
            _ if has_backlog && self.has_newest_version(node) => Handicap::Backlog,
            _ => Handicap::Nothing,
        }
    }

    /// Gives a node a handicap, and waits until the cluster can have noticed it.
    async fn inflict(&self, handicap: Handicap, node: u8) -> Result<(), Failure> {
        self.note(&format!("n{node} gets the handicap {handicap:?}"));
        let scenario = &self.context.scenario;
        match handicap {
            Handicap::Nothing => return Ok(()),
            Handicap::Backlog => return Box::pin(self.return_with_backlog(node)).await,
            Handicap::FullDisk => {
                self.cluster.machine(node).fill_disk(Some(low_space_bytes(scenario) * 3 / 4))
            }
            Handicap::CutFrom(partner) => {
                self.context.network.cut(host(node), host(partner));
                self.context.network.cut(host(partner), host(node));
                // The question itself must show this.
                return Ok(());
            }
            Handicap::StalledDisk => {
                self.cluster.machine(node).slow_disk(SLOWNESS);
                // Only a write shows that a disk has stalled. A job that began before the stall may still take the first one.
                let committed = || self.context.invariants.rules().committed;
                let before = committed();
                for _ in 0..2 {
                    self.answer(ASK_NS_MAX, self.workload.grow(node)).await;
                }
                // The stall may have kept the member from even passing them on.
                if committed() == before
                    && let Some(leader) = self.cluster.leader()
                {
                    self.answer(ASK_NS_MAX, self.workload.write_through(leader)).await;
                }
            }
        }
        self.watch_timeouts(NOTICE_TIMEOUTS).await
    }

    async fn watch_timeouts(&self, timeouts: u64) -> Result<(), Failure> {
        let timeout_ns = self.context.scenario.raft.election_timeout_ns();
        self.watch_until(self.context.time.now_ns() + timeouts * timeout_ns).await
    }

    /// Writes more than fits on the disk of a paused node, and resumes it. Simulated states are tiny, so slow measurements stand for
    /// the time that it takes to apply a real backlog.
    async fn return_with_backlog(&self, node: u8) -> Result<(), Failure> {
        let scenario = &self.context.scenario;
        let has_spare = self.tolerance(node).await?.is_some_and(|it| it.may_fail().unwrap_or(0) > 0);
        let Some(leader) = self.cluster.leader() else { return Ok(()) };
        if !has_spare || leader == node {
            return Ok(());
        }
        self.cluster.machine(node).fill_disk(Some(low_space_bytes(scenario) + LONG_KEYS_BYTES));
        self.watch_timeouts(NOTICE_TIMEOUTS).await?;
        self.cluster.machine(node).pause();
        self.write_long_keys(leader).await?;
        self.cluster.machine(node).delay_measurements(NOTICE_TIMEOUTS * scenario.raft.election_timeout_ns());
        self.cluster.machine(node).resume();
        self.watch_timeouts(NOTICE_TIMEOUTS / 2).await?;
        self.cluster.machine(node).delay_measurements(0);
        Ok(())
    }

    /// What `raftkv status` would say, with the reports that `node` collects. `None` if that member or the leader does not answer.
    async fn tolerance(&self, node: u8) -> Result<Option<Tolerance>, Failure> {
        let Some(leader) = self.cluster.leader() else { return Ok(None) };
        let context = self.context.clone();
        let asking = async move {
            let mut client = HealthReportsClient::new(Channel::new(&context, 1, node));
            let collected =
                grpc::within(&context, ASK_NS_MAX, client.collect(CollectHealthRequest {})).await.ok()?;
            let reports = collected.reports.into_iter();
            let reports = reports.map(|it| (NodeId(it.member), Health::from_names(it.obstacles))).collect();

            let endpoint = format!("n{leader}:client");
            let status = connect(&context, 1, vec![endpoint.clone()]).status(&endpoint).await.ok()?;
            if status.role != RoleName::Leader {
                return None;
            }
            Some(ClusterHealth::of(Some(&status), reports).tolerance_by(&status))
        };
        self.until_done(tokio::spawn(asking)).await
    }
}

//! Changes the members through etcd's Cluster service, as `etcdctl member` does.
//!
//! Unlike the careful operator of the faults, this one also asks for changes that would stop the cluster. They must be refused.

use std::collections::BTreeSet;

use etcd::proto::etcdserverpb as pb;
use etcd::proto::etcdserverpb::cluster_client::ClusterClient;
use raft::core::{Configuration, NodeId, RoleName};
use tonic::{Response, Status};

use super::StoreSteps;
use crate::check::invariants::durability::has_quorum;
use crate::cluster::host;
use crate::explain::Site;
use crate::random::Random;
use crate::report::Failure;
use crate::simulation::{HEAL_NS_MAX, MILLISECOND, SECOND};
use crate::workload::etcd_api::node_of;
use crate::workload::grpc::{self, Channel};

/// How many of 1,000 runs ask for a harmful removal, and how many take a new member through its life.
const HARMFUL_PER_MILLE: u32 = 400;
const ADDED_PER_MILLE: u32 = 200;

const TIMEOUT_NS: u64 = 10 * SECOND;
const PAUSE_NS: u64 = 100 * MILLISECOND;

const ANSWERS: &str = "a change is complete when answered";

fn id(node: u8) -> NodeId {
    NodeId(u64::from(node))
}

impl StoreSteps<'_> {
    pub(super) async fn member_api(&self, healed: &BTreeSet<u8>) -> Result<(), Failure> {
        let mut random = Random::stream(self.context.seed, "member api");
        let is_settled = |it: &Configuration| !it.is_joint() && it.joining.is_empty();
        if !self.context.scenario.leaders_can_last()
            || !self.cluster.configurations_in_play().iter().all(is_settled)
        {
            return Ok(());
        }
        let node = *random.pick(&self.members_of(healed));
        if random.chance(HARMFUL_PER_MILLE) {
            Box::pin(self.harmful_removal(&mut random, healed, node)).await?;
        }
        if random.chance(ADDED_PER_MILLE) {
            Box::pin(self.new_member(&mut random, healed, node)).await?;
        }
        Ok(())
    }

    /// Makes one call to a node.
    pub(super) async fn ask<T: Send + 'static, F>(
        &self,
        node: u8,
        call: impl FnOnce(ClusterClient<Channel>) -> F,
    ) -> Result<Result<T, Status>, Failure>
    where
        F: Future<Output = Result<Response<T>, Status>> + Send + 'static,
    {
        let (context, call) =
            (self.context.clone(), call(ClusterClient::new(Channel::new(&self.context, 1, node))));
        let answer = self
            .until_done(tokio::spawn(async move { grpc::within(&context, TIMEOUT_NS, call).await }))
            .await?;
        self.note(&format!("n{node} answers: {}", answer.as_ref().map_or_else(Status::message, |_| "done")));
        Ok(answer)
    }

    /// Repeats an attempt until it returns something.
    pub(super) async fn insist<T>(
        &self,
        what: &str,
        attempt: impl AsyncFn() -> Result<Option<T>, Failure>,
    ) -> Result<T, Failure> {
        self.note(&format!("waits until {what}"));
        let end_ns = self.context.time.now_ns() + HEAL_NS_MAX;
        while self.context.time.now_ns() < end_ns {
            if let Some(result) = attempt().await? {
                return Ok(result);
            }
            self.watch_until(self.context.time.now_ns() + PAUSE_NS).await?;
        }
        Err(self.stuck(what, HEAL_NS_MAX).await)
    }

    /// What `node` lists about `member`.
    pub(super) async fn listed(&self, node: u8, member: u8) -> Result<Option<pb::Member>, Failure> {
        let request = pb::MemberListRequest { linearizable: true };
        let listed = self.ask(node, |mut client| async move { client.member_list(request).await }).await?;
        Ok(listed.ok().and_then(|listed| listed.members.into_iter().find(|it| node_of(it) == Some(member))))
    }

    /// Asks to remove a voter that is needed, because another one is silent.
    async fn harmful_removal(
        &self,
        random: &mut Random,
        healed: &BTreeSet<u8>,
        node: u8,
    ) -> Result<(), Failure> {
        let Some(leader) = self.cluster.leader() else { return Ok(()) };
        let spared =
            healed.iter().copied().find(|it| ![leader, node].contains(it) && self.can_miss(*it, healed));
        if let Some(spared) = spared {
            self.note(&format!("n{spared} is paused"));
            self.cluster.machine(spared).pause();
        }
        // By the leader's clock, which may be slow.
        self.watch_until(self.context.time.now_ns() + 3 * self.context.scenario.raft.election_timeout_ns())
            .await?;
        let up: BTreeSet<NodeId> =
            healed.iter().filter(|it| Some(**it) != spared).map(|it| id(*it)).collect();
        let asked = self.remove_needed_voter(random, leader, node, &up).await;
        spared.into_iter().for_each(|spared| self.cluster.machine(spared).resume());
        asked?;
        self.convergence(healed).await
    }

    async fn remove_needed_voter(
        &self,
        random: &mut Random,
        leader: u8,
        node: u8,
        up: &BTreeSet<NodeId>,
    ) -> Result<(), Failure> {
        let Some(view) = self.cluster.view(leader) else { return Ok(()) };
        let Some(status) = self.answer(SECOND, view.raft().status()).await.flatten() else { return Ok(()) };
        let ticks = self.context.scenario.raft.election_ticks;
        let silent =
            status.core.peers.iter().filter(|peer| peer.silent_ticks >= ticks && !up.contains(&peer.id));
        let silent: BTreeSet<NodeId> = silent.map(|peer| peer.id).collect();
        let voters: Vec<NodeId> = status.configuration.voters.intersection(up).copied().collect();
        let (victim, mut after) = (*random.pick(&voters), status.configuration.clone());
        after.voters.remove(&victim);
        if status.core.role != RoleName::Leader
            || after.voters.is_empty()
            || has_quorum(&after, |id| !silent.contains(id))
        {
            return Ok(());
        }
        let Some(member) = self.listed(node, victim.0 as u8).await? else { return Ok(()) };
        self.note(&format!("asks n{node} to remove {victim}, while {silent:?} are silent"));
        let (request, before) =
            (pb::MemberRemoveRequest { id: member.id }, self.cluster.configurations_in_play());
        let answer = self.ask(node, |mut client| async move { client.member_remove(request).await }).await?;
        // A node that is behind may not know yet that the victim votes, or is a member at all.
        let is_removed = |it: &Configuration| !it.voters.contains(&victim) && !before.contains(it);
        if answer.is_err() && !self.cluster.configurations_in_play().iter().any(is_removed) {
            return Ok(());
        }
        let voters = &after.voters;
        let text = format!(
            "{victim} is removed, which leaves the voters {voters:?}; n{leader} does not hear {silent:?}"
        );
        Err(Failure::new("a member change leaves a majority", text).at(Site::on(node)))
    }

    /// Adds a spare machine before it runs, starts it, promotes it, changes its address, and removes it again.
    async fn new_member(&self, random: &mut Random, healed: &BTreeSet<u8>, node: u8) -> Result<(), Failure> {
        let Some(new) = self.next_spare(node) else { return Ok(()) };
        let is_learner = random.chance(600);
        let added = Box::pin(self.add_unstarted(node, new, is_learner)).await?;
        self.start_added(healed, new);
        if is_learner {
            self.context.invariants.rules().membership_safety.requested(id(new));
        }
        let is_voter = || {
            self.context
                .invariants
                .committed_configuration()
                .is_some_and(|it| it.voters.contains(&id(new)) && !it.is_joint())
        };
        let promote = async || {
            if is_learner {
                let request = pb::MemberPromoteRequest { id: added.id };
                let answer =
                    self.ask(node, |mut client| async move { client.member_promote(request).await }).await?;
                if answer.is_ok() && !is_voter() {
                    return Err(
                        Failure::new(ANSWERS, format!("n{new} is promoted, but no voter")).at(Site::on(node))
                    );
                }
            }
            Ok(is_voter().then_some(()))
        };
        let (what, members) = (format!("n{new} is a voter"), self.members_of(healed));
        self.with_crash("a crash while a member joins", &members, self.insist(&what, promote)).await?;
        let url = format!("http://n{new}:02380");
        let update = async || {
            let request = pb::MemberUpdateRequest { id: added.id, peer_ur_ls: vec![url.clone()] };
            Ok(self.ask(node, |mut client| async move { client.member_update(request).await }).await?.ok())
        };
        let members = self.insist(&format!("n{new} has a new address"), update).await?.members;
        let client_url = format!("http://n{new}:client");
        let is_updated = |it: &pb::Member| {
            // A spare's options have the addresses of all machines, which override those in the configuration.
            let has_url = it.peer_ur_ls == [&*url] || node > self.context.scenario.nodes;
            it.id == added.id && has_url && it.client_ur_ls == [&*client_url]
        };
        if !members.iter().any(|member| is_updated(member) && !member.is_learner) {
            return Err(Failure::new(
                ANSWERS,
                format!("n{new} is a voter at {url}, but the list is {members:?}"),
            )
            .at(Site::on(node)));
        }
        let remove = async || {
            let request = pb::MemberRemoveRequest { id: added.id };
            let answer =
                self.ask(node, |mut client| async move { client.member_remove(request).await }).await?;
            let is_removed = self.context.invariants.was_removed(id(new));
            if answer.is_ok_and(|answer| !is_removed || answer.members.iter().any(|it| it.id == added.id)) {
                return Err(Failure::new(ANSWERS, format!("n{new} is removed, but still a member"))
                    .at(Site::on(node)));
            }
            Ok(is_removed.then_some(()))
        };
        self.insist(&format!("n{new} is removed"), remove).await?;
        self.convergence(healed).await
    }

    /// The spare machine that `node` could add. The cluster chooses the next id, which must be that of the machine.
    pub(super) fn next_spare(&self, node: u8) -> Option<u8> {
        let next = raft::healing::next_id(&self.cluster.view(node)?.raft().membership().configuration);
        let spare = self.cluster.machines().find(|it| self.cluster.machine(*it).starts() == 0)?;
        (id(spare) == next).then_some(spare)
    }

    pub(super) async fn add_unstarted(
        &self,
        node: u8,
        new: u8,
        is_learner: bool,
    ) -> Result<pb::Member, Failure> {
        let add = async || {
            let request =
                pb::MemberAddRequest { peer_ur_ls: vec![format!("http://n{new}:2380")], is_learner };
            match self.ask(node, |mut client| async move { client.member_add(request).await }).await? {
                Ok(answer) => Ok(Some(answer.member.unwrap_or_default())),
                Err(_) => self.listed(node, new).await,
            }
        };
        let added = self.insist(&format!("n{new} is added"), add).await?;
        if node_of(&added) != Some(new) || added.is_learner != is_learner || !added.client_ur_ls.is_empty() {
            return Err(Failure::new(ANSWERS, format!("n{new} has not started, and is added as {added:?}"))
                .at(Site::on(node)));
        }
        let request = pb::MemberPromoteRequest { id: added.id };
        if self.ask(node, |mut client| async move { client.member_promote(request).await }).await?.is_ok() {
            let text = format!("n{new} is promoted, although it has never started");
            return Err(Failure::new("a member change leaves a majority", text).at(Site::on(node)));
        }
        Ok(added)
    }

    pub(super) fn start_added(&self, healed: &BTreeSet<u8>, new: u8) {
        self.cluster.start_spare();
        self.cluster.heal(&self.members_of(healed).into_iter().chain([new]).collect());
        for other in healed {
            self.context.network.heal(host(new), host(*other));
            self.context.network.heal(host(*other), host(new));
        }
    }
}

//! Changes the members while some disks are small. A change must keep what works: all writes, or else the deletes.

use std::collections::BTreeSet;

use etcd::proto::etcdserverpb as pb;
use kv::client::Writer;
use kv::command::{Put, Txn, TxnOperation};
use raft::core::{Configuration, NodeId, RoleName, Space};

use super::StoreSteps;
use crate::cluster::{ballast_bytes, host, low_space_bytes};
use crate::explain::Site;
use crate::random::Random;
use crate::report::Failure;
use crate::simulation::{HEAL_NS_MAX, SECOND};
use crate::workload::client::connect_as;
use crate::workload::etcd_api;

const NEW_VOTER: &str = "a new voter has disk space";
const DELETES: &str = "a removal keeps the majority that can delete";

/// How many of 1,000 runs check each rule, of the few that can.
const SMALL_LEARNER_PER_MILLE: u32 = 700;
const REMOVAL_PER_MILLE: u32 = 300;

/// The data is long keys without values, because they have the largest cleanup reserve.
const KEY_BYTES: usize = 500;
const KEYS_PER_BATCH: usize = 4;
const BATCHES: usize = 20;
pub(super) const LONG_KEYS_BYTES: u64 = (BATCHES * KEYS_PER_BATCH * KEY_BYTES) as u64;
/// A learner with this much room above its low limit can receive the keys. But they and their reserve take 4.5 times their size.
const SMALL_ROOM_BYTES: u64 = 4 * LONG_KEYS_BYTES;

/// Simulated states are tiny. This delay of a learner's measurements stands for the time that it takes to apply a real log.
const MEASUREMENT_NS: u64 = SECOND;
/// For how long a learner with a small disk is watched, and the pause between two requests to promote it.
const WATCHED_NS: u64 = 5 * SECOND;
const PAUSE_NS: u64 = SECOND / 5;

impl StoreSteps<'_> {
    /// Returns whether it has run. It leaves members full or paused, so nothing may follow it then.
    pub(super) async fn member_space(&self, healed: &BTreeSet<u8>) -> Result<bool, Failure> {
        let mut random = Random::stream(self.context.seed, "member space");
        let Some(leader) = self.cluster.leader() else { return Ok(false) };
        let Some(configuration) = self.context.invariants.committed_configuration() else { return Ok(false) };
        let voters = &configuration.voters;
        let is_settled = |it: &Configuration| it.voters == *voters && !it.is_joint() && it.joining.is_empty();
        // Only with an odd number of voters does one more or one less change who is needed.
        let is_possible = !voters.len().is_multiple_of(2)
            && etcd_api::is_used(&self.context)
            && self.context.scenario.leaders_can_last()
            && self.cluster.configurations_in_play().iter().all(is_settled)
            && self.has_newest_version(leader);
        if !is_possible {
            return Ok(false);
        }
        let mut followers = self.members_of(healed);
        followers.retain(|node| *node != leader && voters.contains(&NodeId((*node).into())));
        let Some((needed, others)) = followers.split_at_checked(voters.len() / 2) else { return Ok(false) };
        // A spare machine knows only the first addresses of the others.
        let has_moved = healed.iter().any(|node| self.context.network.last_move(host(*node)).is_some());
        if let Some(new) = self.next_spare(leader)
            && !has_moved
            && random.chance(SMALL_LEARNER_PER_MILLE)
        {
            self.write_long_keys(leader).await?;
            let added = Box::pin(self.add_unstarted(leader, new, random.chance(500))).await?;
            let paused = if added.is_learner { others } else { &[] };
            Box::pin(self.small_learner(healed, leader, paused, new, &added)).await?;
        } else if !others.is_empty() && random.chance(REMOVAL_PER_MILLE) {
            Box::pin(self.removal_on_full_disks(leader, needed, others)).await?;
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    /// Members of the previous release do not report their health.
    pub(super) fn has_newest_version(&self, node: u8) -> bool {
        self.kv_reader(node).is_some_and(|it| it.cluster_version() == kv::version::ClusterVersion::NEWEST)
    }

    pub(super) async fn write_long_keys(&self, node: u8) -> Result<(), Failure> {
        let client = connect_as(&self.context, 1, vec![format!("n{node}:client")], false, 10 * SECOND);
        let put = |number| TxnOperation::Put(Put::new(format!("long/{number:0KEY_BYTES$}"), ""));
        for batch in 0..BATCHES {
            let success = (batch * KEYS_PER_BATCH..).take(KEYS_PER_BATCH).map(put).collect();
            let txn = Txn { compares: Vec::new(), success, failure: Vec::new() };
            let write = async { while client.txn(txn.clone()).await.is_err() {} };
            if self.answer(HEAL_NS_MAX, write).await.is_none() {
                return Err(self.stuck("long keys are written", HEAL_NS_MAX).await);
            }
        }
        Ok(())
    }

    /// Starts a learner whose disk is too small. Without the `paused` voters, the new majority would need it.
    async fn small_learner(
        &self,
        healed: &BTreeSet<u8>,
        node: u8,
        paused: &[u8],
        new: u8,
        added: &pb::Member,
    ) -> Result<(), Failure> {
        let id = NodeId(new.into());
        if added.is_learner {
            self.context.invariants.rules().membership_safety.requested(id);
        }
        self.start_added(healed, new);
        let free_bytes = low_space_bytes(&self.context.scenario)
            + ballast_bytes(&self.context.scenario)
            + SMALL_ROOM_BYTES;
        self.note(&format!("n{new} starts with {free_bytes} bytes of disk space; paused: {paused:?}"));
        self.cluster.machine(new).fill_disk(Some(free_bytes));
        self.cluster.machine(new).delay_measurements(MEASUREMENT_NS);
        for voter in paused {
            self.cluster.machine(*voter).pause();
        }
        let promote = async || {
            if added.is_learner {
                let request = pb::MemberPromoteRequest { id: added.id };
                let _ =
                    self.ask(node, |mut client| async move { client.member_promote(request).await }).await?;
            }
            let is_voter = self.cluster.configurations_in_play().iter().any(|it| it.is_voter(id));
            Ok(is_voter.then_some(()))
        };

        let end_ns = self.context.time.now_ns() + WATCHED_NS;
        while self.context.time.now_ns() < end_ns {
            if self.context.time.now_ns() >= end_ns - 2 * MEASUREMENT_NS {
                self.cluster.machine(new).delay_measurements(0);
            }
            if promote().await?.is_some() {
                let text =
                    format!("n{new} gets a vote, although its {free_bytes} bytes are too few for the keys");
                return Err(Failure::new(NEW_VOTER, text).at(Site::on(new)));
            }
            self.watch_until(self.context.time.now_ns() + PAUSE_NS).await?;
        }
        self.note(&format!("n{new} gets a large disk"));
        self.cluster.machine(new).fill_disk(None);
        self.cluster.machine(new).delay_measurements(0);
        for voter in paused {
            self.cluster.machine(*voter).resume();
        }
        self.insist(&format!("n{new} is a voter"), promote).await
    }

    /// Leaves a bare majority the space for deletes, and asks to remove one of it.
    async fn removal_on_full_disks(&self, leader: u8, low: &[u8], critical: &[u8]) -> Result<(), Failure> {
        let victim = low[0];
        let Some(member) = self.listed(leader, victim).await? else { return Ok(()) };
        self.note(&format!("all disks are low on space, and those of {critical:?} have none for deletes"));
        let low_bytes = low_space_bytes(&self.context.scenario);
        // The members free some space at first, and the other program takes that too.
        for _ in 0..3 {
            for node in low.iter().chain(critical).chain([&leader]) {
                let free_bytes = if critical.contains(node) { low_bytes * 3 / 8 } else { low_bytes * 3 / 4 };
                self.cluster.machine(*node).fill_disk(Some(free_bytes));
            }
            let timeout_ns = self.context.scenario.raft.election_timeout_ns();
            self.watch_until(self.context.time.now_ns() + 2 * timeout_ns).await?;
        }
        let expected = Some(critical.to_vec());
        if self.voters_without_space(leader).await != expected {
            return Ok(());
        }
        let request = pb::MemberRemoveRequest { id: member.id };
        let removal = self.ask(leader, |mut client| async move { client.member_remove(request).await });
        let _ = futures_util::future::join(removal, self.fall_silent_briefly(victim)).await.0?;
        let is_removed = self
            .cluster
            .configurations_in_play()
            .iter()
            .any(|it| !it.voters.contains(&NodeId(victim.into())));
        // A member may have freed space meanwhile, and the removal is then harmless.
        if is_removed && self.voters_without_space(leader).await == expected {
            let text = format!("n{victim} is removed, and {critical:?} have no space for deletes");
            return Err(Failure::new(DELETES, text).at(Site::on(leader)));
        }
        Ok(())
    }

    /// While this voter is silent, it seems that no delete works anyway. The silence is longer than the leader waits for its report,
    /// and shorter than the check of a removal.
    async fn fall_silent_briefly(&self, node: u8) {
        let silence_ns = SECOND * 5 / 4;
        let is_noticed = self.context.scenario.raft.election_timeout_ns() <= SECOND / 2;
        if is_noticed && Random::stream(self.context.seed, "a brief silence").chance(500) {
            self.note(&format!("n{node} is paused during the check"));
            self.cluster.machine(node).pause();
            self.context.time.sleep(silence_ns).await;
            self.cluster.machine(node).resume();
        }
    }

    /// The voters that have no space for deletes, as far as `leader` knows. `None` if it no longer leads.
    async fn voters_without_space(&self, leader: u8) -> Option<Vec<u8>> {
        let view = self.cluster.view(leader)?;
        let status = self.answer(SECOND, view.raft().status()).await??;
        let followers = status.core.peers.iter().map(|peer| (peer.id, peer.space));
        let full = followers
            .chain([(status.core.id, status.core.space)])
            .filter(|(id, space)| *space == Space::Critical && status.configuration.is_voter(*id));
        (status.core.role == RoleName::Leader).then(|| full.map(|(id, _)| id.0 as u8).collect())
    }
}

//! Checks the life cycle of self-healing members (docs/adr/0022). An operator carries out the [steps](Act) of the plan: those of the
//! manual are here, and the others in `mistakes`. Only `flags` changes the membership by hand.
//!
//! Here a machine changes its id, which the run's cluster cannot do. So the operator has a cluster of its own (`pods`), on each member of
//! which a client writes. The pods run the store or a user's type ([`Service`]). The rules:
//!
//! - No cluster forms beside another, and no id runs with two disks.
//! - Members that reach each other do not acknowledge writes for two clusters, and automation discards no acknowledged write (`ledger`).
//! - After each step, the listed pods are the voters again, with every write that the operator has not given up. If a member asks for a
//!   decision, following its advice is enough for that.
//! - A member is not removed while it answers, or while it is listed and has no successor.

mod certificates;
mod copies;
mod flags;
mod full_disks;
mod growth;
mod ledger;
mod mistakes;
mod names;
mod pods;
pub mod sites;
pub mod small_node;
mod survivors;

use std::collections::BTreeSet;
use std::sync::Arc;

use raft::core::{NodeId, RoleName};

use crate::context::RunContext;
use crate::plan::{Act, OperatorStep};
use crate::random::Random;
use crate::report::Failure;
use crate::simulation::{HEAL_NS_MAX, MILLISECOND, SECOND, WATCH_NS};
pub use ledger::Keys;
use pods::PODS;
pub use pods::{Pod, Pods, Service, Volume, name};

const NO_LOSS: &str = "healing loses no acknowledged write";

/// Longer than a leader waits before it removes a silent member, and a member before it asks whether it was removed.
const PATIENCE_NS: u64 = 6 * SECOND;

/// Starts a cluster of the service, and carries out those steps that need no cluster of their own.
pub async fn run<S: Service>(
    context: &RunContext,
    service: S,
    steps: &[OperatorStep],
) -> Result<(), Failure> {
    let steps: Vec<OperatorStep> = steps.iter().copied().filter(|step| !step.act.has_two_sites()).collect();
    if steps.is_empty() {
        return Ok(());
    }
    context.note("a self-healing cluster starts, of the pods p0 to p2");
    let mut operator =
        Operator { context, pods: Pods::new(context, service), random: Random::new(0), size: 3 };
    let result = Box::pin(operator.run(&steps)).await;
    operator.pods.note("the steps have ended, so all pods are switched off");
    (0..PODS).for_each(|pod| operator.pods.tear_down(pod));
    result
}

struct Operator<'a, S: Service> {
    context: &'a RunContext,
    pods: Pods<S>,
    /// That of the current step.
    random: Random,
    /// How many pods are listed.
    size: usize,
}

impl<S: Service> Operator<'_, S> {
    async fn run(&mut self, steps: &[OperatorStep]) -> Result<(), Failure> {
        self.start_all();
        self.settle().await?;
        // A founder without any entry has nothing to recover from.
        self.pass(SECOND).await?;
        for &OperatorStep { act, seed } in steps {
            self.random = Random::new(seed);
            if self.size > 3 && matches!(act, Act::AbandonRecovery | Act::ShortList | Act::OldVolume) {
                self.shrink().await?;
                self.settle().await?;
            }
            self.pods.note(&format!("the operator's step: {act}"));
            self.context.count("steps_of_the_operator");
            let cluster = self.pods.cluster(0);
            Box::pin(self.act(act)).await?;
            self.settle().await?;
            self.pods.expect_no_exit();
            if self.pods.cluster(0) != cluster {
                (self.size..PODS).for_each(|pod| drop(self.pods.swap_volume(pod, None)));
            }
        }
        self.all_pods_have_the_writes().await
    }

    /// An election may delay the read.
    async fn keys_of(&self, pod: usize) -> Result<Keys, Failure> {
        let end_ns = self.context.time.now_ns() + 2 * PATIENCE_NS;
        while self.context.time.now_ns() < end_ns {
            match self.pods.confirmed_keys(pod).await {
                Some(keys) => return Ok(keys),
                None => self.pass(SECOND / 10).await?,
            }
        }
        Err(Failure::new("liveness", format!("p{pod} confirms no read; {}", self.describe())))
    }

    /// Between the steps, only the first pod is read.
    async fn all_pods_have_the_writes(&self) -> Result<(), Failure> {
        let expected = self.pods.ledger(|ledger| ledger.owed());
        for pod in 1..self.size {
            let found = self.keys_of(pod).await?;
            if let Some(lost) = expected.difference(&found).next() {
                return Err(self.lost_write(*lost, pod));
            }
        }
        Ok(())
    }

    fn lost_write(&self, key: u32, pod: usize) -> Failure {
        let origin = self.pods.ledger(|ledger| ledger.origin(key));
        Failure::new(NO_LOSS, format!("k{key} is missing on p{pod}; {origin}"))
    }

    async fn act(&mut self, act: Act) -> Result<(), Failure> {
        match act {
            Act::LoseVolume => self.lose_volume().await,
            Act::LoseTwoVolumes => self.lose_two_volumes().await,
            Act::ReturnToStrangers => self.return_to_strangers().await,
            Act::Outage => self.outage().await,
            Act::Resize if self.size == 3 => self.grow().await,
            Act::Resize => self.shrink().await,
            Act::RemoveWhileHealing => self.remove_while_healing().await,
            Act::Hurry => self.hurry().await,
            Act::RecoverOne => self.recover_one().await,
            Act::RecoverSeveral => self.recover_several().await,
            Act::AbandonRecovery => self.abandon_recovery().await,
            Act::InterruptRecovery => self.interrupt_recovery().await,
            Act::ForceSeveral => self.force_several().await,
            Act::ForceOne => self.force_one().await,
            Act::ShortList => self.short_list().await,
            Act::MisspellList => self.misspell_list().await,
            Act::CopyName => self.confuse_members().await,
            Act::CopyVolume => self.copy_volume().await,
            Act::CopyRecovered => self.copy_recovered().await,
            Act::OldOnlyVoter => self.old_only_voter().await,
            Act::ForkRecovered => self.fork_recovered().await,
            Act::ForceCopies => self.force_copies().await,
            Act::ForceStale => self.force_stale().await,
            Act::RecoverJoiner => self.recover_joiner().await,
            Act::StrayVolume => self.stray_volume().await,
            Act::OldVolume => self.old_volume().await,
            Act::LoseAll => self.lose_all().await,
            Act::HurryNewCluster => self.hurry_new_cluster().await,
            Act::LoseRecovered => self.lose_recovered().await,
            Act::RestartFenced => self.restart_fenced().await,
            Act::LoseRestorer => self.lose_restorer().await,
            Act::RecoverWithoutHealing => self.recover_without_healing().await,
            Act::ReplaceByHand
            | Act::ForceRestored
            | Act::RestoreInTurn
            | Act::RestoreBesideCluster
            | Act::ForceBesideFullDisks
            | Act::ForceWithWrongCertificate
                if !S::HAS_FLAGS =>
            {
                Ok(())
            }
            Act::ReplaceByHand => self.replace_by_hand().await,
            Act::ForceRestored => self.force_restored().await,
            Act::RestoreInTurn => self.restore_in_turn().await,
            Act::RestoreBesideCluster => self.restore_beside_cluster().await,
            Act::ForceBesideFullDisks => self.force_beside_full_disks().await,
            Act::ForceWithWrongCertificate => self.force_with_wrong_certificate().await,
            Act::HaltOnFullDisks => self.halt_on_full_disks().await,
            Act::TakeOver | Act::PromoteStandby | Act::CutSites => {
                unreachable!("{act:?} has clusters of its own")
            }
        }
    }

    fn start_all(&self) {
        (0..self.size).for_each(|pod| self.pods.start(pod));
    }

    fn stop_all(&self) {
        (0..self.size).for_each(|pod| self.pods.stop(pod));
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
        let (pod, before) = (self.random.range(0..self.size), self.voters_of_first_pod());
        self.pods.stop(pod);
        self.pass(PATIENCE_NS).await?;
        self.pods.start(pod);
        self.settle().await?;
        self.expect_voters(before, "a listed member without a successor stays")
    }

    /// The new pods have the volumes with which they were removed, if they ran before.
    async fn grow(&mut self) -> Result<(), Failure> {
        for pod in 3..PODS {
            self.pods.set_list(pod, pods::list(PODS));
            self.pods.start(pod);
        }
        self.spread_list(PODS).await?;
        self.pass_up_to(SECOND).await?;
        self.disturb_leader().await
    }

    /// The list changes before or after the pods stop.
    async fn shrink(&mut self) -> Result<(), Failure> {
        if self.random.chance(700) {
            let before = self.voters_of_first_pod();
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
            self.pods.set_list(pod, pods::list(size));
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
        self.pods.disturb();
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
        let ids: BTreeSet<NodeId> = members.iter().map(|raft| raft.id()).collect();
        let agrees = |raft: &pods::Raft<S>| {
            let membership = raft.membership().borrow().clone();
            let configuration = &membership.configuration;
            membership.committed
                && !configuration.is_joint()
                && configuration.voters == ids
                && configuration.members() == ids
                && raft.cluster() == members[0].cluster()
        };
        members.iter().all(agrees).then(|| ids.clone())
    }

    fn voters_of_first_pod(&self) -> Option<BTreeSet<NodeId>> {
        self.pods.raft(0).map(|raft| raft.membership().borrow().configuration.voters.clone())
    }

    fn expect_voters(&self, before: Option<BTreeSet<NodeId>>, rule: &str) -> Result<(), Failure> {
        if self.voters_of_first_pod() == before {
            return Ok(());
        }
        Err(Failure::new(rule, format!("the voters were {before:?}; now {}", self.describe())))
    }

    /// Waits until the cluster matches the list, and checks that it has all writes that nobody has given up.
    async fn settle(&self) -> Result<(), Failure> {
        if !self.settles_within(HEAL_NS_MAX).await? {
            return Err(Failure::new("the listed pods become the voters", self.describe()));
        }
        Ok(())
    }

    async fn settles_within(&self, duration_ns: u64) -> Result<bool, Failure> {
        let end_ns = self.context.time.now_ns() + duration_ns;
        while self.context.time.now_ns() < end_ns {
            self.pass(5 * WATCH_NS).await?;
            let expected = self.pods.ledger(|ledger| ledger.owed());
            let Some(voters) = self.voters() else { continue };
            self.pods.take_stock();
            let Some(found) = self.pods.confirmed_keys(0).await else { continue };
            if let Some(lost) = expected.difference(&found).next() {
                return Err(self.lost_write(*lost, 0));
            }
            self.pods.ledger(|ledger| ledger.check_set_aside())?;
            self.pods
                .note(&format!("the voters are {voters:?}, with {} acknowledged writes", expected.len()));
            return Ok(true);
        }
        Ok(false)
    }

    fn describe(&self) -> String {
        let describe = |pod| match self.pods.raft(pod) {
            None => format!(
                "p{pod} runs no member{}",
                self.pods.last_exit(pod).map(|why| format!(" ({why})")).unwrap_or_default()
            ),
            Some(raft) => {
                let configuration = Arc::clone(&raft.membership().borrow().configuration);
                let mut text = format!("p{pod} is {} with voters {:?}", raft.id(), configuration.voters);
                if configuration.is_joint() {
                    text += &format!(", outgoing voters {:?}", configuration.voters_outgoing);
                }
                if !configuration.learners.is_empty() {
                    text += &format!(", learners {:?}", configuration.learners);
                }
                text
            }
        };
        let pods = (0..PODS).filter(|pod| *pod < self.size || self.pods.raft(*pod).is_some());
        format!("the pods are\n  {}", pods.map(describe).collect::<Vec<_>>().join("\n  "))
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

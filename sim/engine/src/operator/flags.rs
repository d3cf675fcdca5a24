//! The steps of an operator who follows etcd's runbooks, and so changes the flags of a start.

use std::sync::Arc;
use std::time::Duration;

use raft::clock::timeout;
use raft::core::{Change, Configuration, Member, NodeId, RoleName};
use raft::supervisor::decide::Bootstrap;
use raft::supervisor::next_id;

use super::{Operator, PATIENCE_NS, PODS, Service, pods};
use crate::random::Random;
use crate::report::Failure;
use crate::simulation::{HEAL_NS_MAX, SECOND};

const FENCED_STAYS: &str = "a fenced member stays stopped";

/// What a restored member says once it has been refused too often.
const GIVEN_UP: &str = "has found another cluster at its last starts";

/// The true reasons for which a member without its data ends beside its cluster.
const REFUSALS: &[&str] = &[
    "a cluster runs at",
    "has changed since the start",
    "at the listed addresses a cluster works",
    GIVEN_UP,
    "with another disk",
    "the cluster was formed without",
    "was removed from the cluster",
    "says that the cluster started with",
];

impl<S: Service> Operator<'_, S> {
    /// With the flags of the first day, an empty member must be refused. Once it is added, it must join under its new id.
    pub(super) async fn replace_by_hand(&mut self) -> Result<(), Failure> {
        self.stop_all();
        (0..self.size).for_each(|pod| self.pods.configure(pod, |it| it.heals = false));
        self.start_all();
        self.settle().await?;
        let pod = self.random.range(0..self.size);
        let Some(former) = self.pods.raft(pod).map(|raft| raft.id()) else { unreachable!("all pods vote") };
        self.wipe(&[pod]);
        let had_list_file = self.pods.configure(pod, |it| it.has_list_file);
        let is_half_written =
            S::HAS_FLAGS && Random::stream(self.context.seed, "a half-written file").chance(300);
        if is_half_written {
            self.pods.configure(pod, |it| it.has_list_file = true);
            self.pods.set_list(pod, pods::list_of_only(pod));
        }
        self.pods.allow_exits(REFUSALS);
        self.pods.start(pod);
        if is_half_written {
            self.pass(2 * PATIENCE_NS).await?;
            self.pods.set_list(pod, pods::list(self.size));
        }
        self.wait("an empty member does not bootstrap beside its cluster", || {
            self.pods.last_exit(pod).is_some()
        })
        .await?;

        self.pods.stop(pod);
        self.pods.expect_no_exit();
        self.pods.configure(pod, |it| it.has_list_file = had_list_file);
        self.pods.set_list(pod, pods::list(self.size));
        self.pods.configure(pod, |it| it.founding.0 = Bootstrap::Never);
        self.replace_member(former, Some(&format!("p{pod}:peer"))).await?;
        self.pods.start(pod);
        self.settle().await?;
        self.pods.configure(pod, |it| it.founding.0 = Bootstrap::WithAll);
        self.turn_healing_on();
        Ok(())
    }

    /// The operator removes a dead member by hand, although self-healing has already added its successor. That must still get a vote.
    pub(super) async fn remove_while_healing(&mut self) -> Result<(), Failure> {
        let pod = self.random.range(0..self.size);
        let Some(former) = self.pods.raft(pod).map(|raft| raft.id()) else { unreachable!("all pods vote") };
        self.wipe(&[pod]);
        self.pods.start(pod);
        let witness = (pod + 1) % self.size;
        let has_joined = || {
            let Some(id) = self.pods.raft(pod).map(|raft| raft.id()) else { return false };
            self.committed_members(witness)
                .is_some_and(|it| it.nodes.get(&id).is_some_and(|new| new.incarnation != 0))
        };
        self.wait("an empty member joins", has_joined).await?;
        let Some(successor) = self.pods.raft(pod).map(|raft| raft.id()) else {
            unreachable!("it has joined")
        };
        // The vote must not wait until it has caught up, because a restart makes the others forget their successors.
        self.cut_off(pod, true);
        self.pass_up_to(SECOND).await?;
        self.replace_member(former, None).await?;
        let has_vote = || self.committed_members(witness).is_some_and(|it| it.is_voter(successor));
        self.wait("the listed pods become the voters", has_vote).await?;
        self.cut_off(pod, false);
        Ok(())
    }

    /// The configuration on a pod, if it is committed.
    pub(super) fn committed_members(&self, pod: usize) -> Option<Arc<Configuration>> {
        let membership = self.pods.raft(pod)?.membership().borrow().clone();
        membership.committed.then_some(membership.configuration)
    }

    /// Does what `etcdctl member add --learner` does, and starts the empty pod. Returns its id.
    pub(super) async fn add_learner(&self, pod: usize) -> Result<NodeId, Failure> {
        let leader = || {
            let mut members = (0..self.size).filter_map(|pod| self.pods.raft(pod));
            members.find(|raft| raft.leadership().borrow().role == RoleName::Leader)
        };
        let end_ns = self.context.time.now_ns() + HEAL_NS_MAX;
        while self.context.time.now_ns() < end_ns {
            self.pass(SECOND / 4).await?;
            let Some(leader) = leader() else { continue };
            let configuration = Arc::clone(&leader.membership().borrow().configuration);
            if let Some(&id) = configuration.learners.first() {
                self.pods.configure(pod, |it| it.founding.0 = Bootstrap::Never);
                self.pods.start(pod);
                let has_joined = || self.committed_members(pod).is_some_and(|it| it.contains(id));
                self.wait("an empty member joins", has_joined).await?;
                self.pods.configure(pod, |it| it.founding.0 = Bootstrap::WithAll);
                return Ok(id);
            }
            let member = Member::at(format!("p{pod}:peer"));
            let change = Change::AddLearner { id: next_id(&configuration), member, joining: false };
            self.pods.note(&format!("the operator asks the leader for {change:?}"));
            let _ =
                timeout(&self.pods.clock(), Duration::from_secs(2), leader.change_membership(vec![change]))
                    .await;
        }
        Err(Failure::new("liveness", format!("p{pod} is not added; {}", self.describe())))
    }

    /// What `etcdctl member remove` does, and `etcdctl member add` if there is an address.
    pub(super) async fn replace_member(&self, former: NodeId, address: Option<&str>) -> Result<(), Failure> {
        let end_ns = self.context.time.now_ns() + HEAL_NS_MAX;
        while self.context.time.now_ns() < end_ns {
            self.pass(SECOND / 4).await?;
            let mut members = (0..self.size).filter_map(|pod| self.pods.raft(pod));
            let Some(leader) = members.find(|raft| raft.leadership().borrow().role == RoleName::Leader)
            else {
                continue;
            };
            let membership = leader.membership().borrow().clone();
            let configuration = &membership.configuration;
            let change = if !membership.committed {
                continue;
            } else if configuration.contains(former) {
                Change::Remove(former)
            } else if let Some(address) = address
                && configuration.joining.is_empty()
            {
                Change::AddLearner { id: next_id(configuration), member: Member::at(address), joining: true }
            } else {
                return Ok(());
            };
            self.pods.note(&format!("the operator asks the leader for {change:?}"));
            let _ =
                timeout(&self.pods.clock(), Duration::from_secs(2), leader.change_membership(vec![change]))
                    .await;
        }
        Err(Failure::new("liveness", format!("{former} is not replaced; {}", self.describe())))
    }

    /// It gets no answer from the others, but must not take them for lost.
    pub(super) async fn force_with_wrong_certificate(&mut self) -> Result<(), Failure> {
        let pod = self.random.range(0..self.size);
        let cluster = self.pods.cluster(pod);
        self.pods.stop(pod);
        self.pods.note(&format!("p{pod} gets a certificate that the others reject"));
        self.pods.allow_exit("cannot be asked");
        self.pods.configure(pod, |it| it.has_wrong_certificate = true);
        self.pods.configure(pod, |it| it.is_forced = true);
        self.pods.start(pod);
        let has_recovered = || self.pods.cluster(pod) != cluster;
        let is_refused = || self.pods.last_exit(pod).is_some_and(|exit| exit.contains("cannot be asked"));
        self.wait("a forced member decides", || has_recovered() || is_refused()).await?;
        if has_recovered() {
            let text = format!(
                "p{pod} has recovered, although the others only reject its certificate; {}",
                self.describe()
            );
            return Err(Failure::new("no member recovers beside its majority", text));
        }
        self.pods.stop(pod);
        self.pods.configure(pod, |it| it.has_wrong_certificate = false);
        self.pods.configure(pod, |it| it.is_forced = false);
        self.pods.start(pod);
        Ok(())
    }

    /// One forced pod begins alone, and the others join it. If all are forced, they must bootstrap one cluster together.
    pub(super) async fn force_restored(&mut self) -> Result<(), Failure> {
        let saved = self.save_backup().await?;
        self.lose_volumes(&saved);
        let mut forced = self.shuffled();
        if self.random.chance(500) {
            forced.truncate(1);
        }
        // A restore that names only its own member means nearly the same.
        let is_by_flag = self.random.chance(500);
        for pod in forced {
            self.pods.configure(pod, |it| it.restores_first = true);
            if is_by_flag {
                self.pods.configure(pod, |it| it.is_forced = true);
            } else {
                self.pods.configure(pod, |it| it.founding.0 = Bootstrap::AloneIfUnopposed);
            }
        }
        self.start_all();
        self.settle().await?;
        (0..self.size).for_each(|pod| self.pods.configure(pod, |it| it.is_forced = false));
        self.remove_restore_option();
        Ok(())
    }

    /// The later pods must join the first one. But a member that is restored again must not rejoin as if its restore had worked.
    pub(super) async fn restore_in_turn(&mut self) -> Result<(), Failure> {
        let saved = self.save_backup().await?;
        self.lose_volumes(&saved);
        for pod in self.shuffled() {
            self.pods.configure(pod, |it| it.founding.0 = Bootstrap::AloneIfUnopposed);
            self.start_restored(pod);
            self.pass_up_to(3 * SECOND).await?;
        }
        self.settle().await?;

        let pod = self.random.range(0..self.size);
        self.wipe(&[pod]);
        self.expect_restore_refused(&[pod]).await?;
        self.wipe(&[pod]);
        self.remove_restore_option();
        Ok(())
    }

    pub(super) async fn restore_beside_cluster(&mut self) -> Result<(), Failure> {
        self.save_backup().await?;
        if S::HAS_FLAGS && self.size == 5 && Random::stream(self.context.seed, "a short file").chance(400) {
            return self.restore_with_short_file().await;
        }
        let order = self.shuffled();
        let (named, left_out) = order.split_at(self.size / 2);
        self.wipe(named);
        self.wait_for_leader(left_out).await?;
        if self.random.chance(400) {
            return self.restore_while_cluster_is_down(named[0]).await;
        }
        for &pod in named {
            self.pods.configure(pod, |it| it.heals = false);
            self.pods.configure(pod, |it| it.left_out = left_out.to_vec());
        }
        // Without one of them, the others have no leader.
        let (down, running) = left_out.split_at(self.random.range(0..2));
        down.iter().for_each(|pod| self.pods.stop(*pod));
        // With etcd's flag, only a leader forbids the restore.
        named.iter().for_each(|pod| self.pods.configure(*pod, |it| it.has_list_file = !down.is_empty()));
        self.pass_up_to(3 * SECOND).await?;
        self.expect_restore_refused(named).await?;
        self.expect_undisturbed(running)?;
        if Random::stream(self.context.seed, "a silent cluster").chance(500) {
            let has_given_up =
                |pod: &usize| self.pods.last_exit(*pod).is_some_and(|it| it.contains(GIVEN_UP));
            self.wait("a restore beside its cluster is refused", || named.iter().all(has_given_up)).await?;
            // A supervisor still repeats the refused starts.
            running.iter().for_each(|pod| self.pods.stop(*pod));
            self.expect_no_cluster(named).await?;
        }
        self.wipe(named);
        named.iter().for_each(|pod| self.pods.configure(*pod, |it| it.left_out.clear()));
        self.turn_healing_on();
        Ok(())
    }

    /// The list file of two restored members ends before the other three. Only the calls of those show that the cluster works.
    async fn restore_with_short_file(&mut self) -> Result<(), Failure> {
        let (restored, running) = ([0, 1], [2, 3, 4]);
        self.wipe(&restored);
        self.wait_for_leader(&running).await?;
        let heals = self.random.chance(500);
        for pod in restored {
            self.pods.configure(pod, |it| (it.heals, it.has_list_file) = (heals, true));
            self.pods.set_list(pod, pods::list(restored.len()));
        }
        // The cluster may be down at either start.
        let (is_down_at_first, is_down_later) = (self.random.chance(500), self.random.chance(700));
        if is_down_at_first {
            running.iter().for_each(|pod| self.pods.stop(*pod));
        }
        self.start_restored(restored[0]);
        self.pass(PATIENCE_NS / 2).await?;
        running.iter().for_each(|pod| self.pods.start(*pod));
        self.wait_for_leader(&running).await?;
        self.pass(PATIENCE_NS).await?;
        if is_down_later {
            running.iter().for_each(|pod| self.pods.stop(*pod));
        }
        self.start_restored(restored[1]);
        self.pass(PATIENCE_NS).await?;
        if restored.iter().any(|pod| self.pods.cluster(*pod).is_some()) {
            return Err(Failure::new("a restore beside its cluster is refused", self.describe()));
        }
        self.wipe(&restored);
        restored.iter().for_each(|pod| self.pods.set_list(*pod, pods::list(self.size)));
        self.turn_healing_on();
        Ok(())
    }

    /// Without self-healing, the old members meet a recovery, which often has all of their writes. Then they restart while it is down.
    pub(super) async fn restart_fenced(&mut self) -> Result<(), Failure> {
        let order = self.shuffled();
        let recovered = order[0];
        let others = &order[1..];
        self.stop_all();
        order.iter().for_each(|pod| self.pods.configure(*pod, |it| it.heals = false));
        self.recover(&[recovered])?;
        self.pods.allow_exit("stops with its data in place");
        if S::HAS_FLAGS && self.size < PODS && Random::stream(self.context.seed, "a new address").chance(400)
        {
            self.fence_from_new_address(recovered, others).await?;
            self.turn_healing_on();
            return self.decide().await;
        }
        self.pods.start(recovered);
        self.wait("a recovered member starts", || self.pods.raft(recovered).is_some()).await?;
        for &pod in others {
            self.pods.start(pod);
            self.pass(PATIENCE_NS / 2).await?;
        }
        self.stop_all();
        let volume = self.pods.swap_volume(recovered, None);
        if S::HAS_FLAGS && self.random.chance(500) {
            // Its volume is not mounted.
            self.pods.start(recovered);
            self.pass(SECOND).await?;
        }
        others.iter().for_each(|pod| self.pods.start(*pod));
        self.pass(PATIENCE_NS / 2).await?;
        if others.iter().any(|pod| self.pods.raft(*pod).is_some()) {
            return Err(Failure::new(FENCED_STAYS, self.describe()));
        }
        self.pods.swap_volume(recovered, Some(volume));
        self.turn_healing_on();
        self.decide().await
    }

    /// The recovered member runs on a spare pod for a while. The `others` know its new address only from their flags.
    async fn fence_from_new_address(&self, recovered: usize, others: &[usize]) -> Result<(), Failure> {
        let spare = PODS - 1;
        let mut list = pods::list(self.size);
        list.insert(pods::name(recovered), format!("p{spare}:peer"));
        self.pods.swap_volume(spare, Some(self.pods.swap_volume(recovered, None)));
        self.pods.configure(spare, |it| (it.name, it.heals) = (recovered, false));
        others.iter().chain([&spare]).for_each(|pod| self.pods.set_list(*pod, list.clone()));
        self.pods.start(spare);
        self.wait("a recovered member starts", || self.pods.raft(spare).is_some()).await?;

        others.iter().for_each(|pod| self.pods.start(*pod));
        self.wait(FENCED_STAYS, || others.iter().all(|pod| self.pods.halt_marker(*pod).is_some())).await?;

        self.stop_all();
        self.pods.swap_volume(recovered, Some(self.pods.swap_volume(spare, None)));
        self.pods.configure(spare, |it| (it.name, it.heals) = (spare, true));
        others.iter().chain([&spare]).for_each(|pod| self.pods.set_list(*pod, pods::list(self.size)));
        Ok(())
    }

    /// A self-healing member begins alone then. It must acknowledge no write, because the others may return.
    async fn restore_while_cluster_is_down(&self, pod: usize) -> Result<(), Failure> {
        self.stop_all();
        self.pods.allow_another_cluster();
        self.pods.configure(pod, |it| it.founding.0 = Bootstrap::AloneIfUnopposed);
        self.start_restored(pod);
        self.wait("a restored member starts", || self.pods.raft(pod).is_some()).await?;
        self.pass(2 * SECOND).await?;
        self.pods.stop(pod);
        self.pods.set_list(pod, pods::list_of_only(pod));
        self.pods.start(pod);
        self.pass(2 * SECOND).await?;
        self.pods.set_list(pod, pods::list(self.size));
        self.pass(PATIENCE_NS).await?;
        self.wipe(&[pod]);
        self.remove_restore_option();
        Ok(())
    }

    pub(super) fn start_restored(&self, pod: usize) {
        self.pods.configure(pod, |it| it.restores_first = true);
        self.pods.start(pod);
    }

    async fn expect_restore_refused(&self, pods: &[usize]) -> Result<(), Failure> {
        self.pods.allow_exits(REFUSALS);
        pods.iter().for_each(|pod| self.start_restored(*pod));
        self.expect_no_cluster(pods).await
    }

    async fn expect_no_cluster(&self, pods: &[usize]) -> Result<(), Failure> {
        self.pass(PATIENCE_NS).await?;
        // A self-healing member may wait for the operator instead.
        let hangs = |pod| self.pods.last_exit(pod).is_none() && !self.pods.configure(pod, |it| it.heals);
        if pods.iter().any(|pod| self.pods.cluster(*pod).is_some() || hangs(*pod)) {
            return Err(Failure::new("a restore beside its cluster is refused", self.describe()));
        }
        Ok(())
    }
}

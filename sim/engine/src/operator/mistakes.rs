//! The steps of an operator who errs, and who then follows the advice of the members.

use std::collections::BTreeSet;

use raft::healing::role_obstacle;
use raft::supervisor::decide::Bootstrap;

use super::ledger::{Keys, NOTHING_DISCARDED, ONE_CLUSTER};
use super::{Operator, PATIENCE_NS, Service, pods};
use crate::plan::race::Rival;
use crate::random::Random;
use crate::report::Failure;
use crate::simulation::{HEAL_NS_MAX, MILLISECOND, RIVAL_NS_MAX, SECOND, SideRace, WATCH_NS};

/// A part of the message of a member that asks for a decision.
pub(super) const CONFLICT: &str = "stops with its data in place";

const ADVICE_HELPS: &str = "following the advice helps";
const UNDISTURBED: &str = "a cluster that works is not stopped by a smaller one";

impl<S: Service> Operator<'_, S> {
    /// The listed pods in a random order.
    pub(super) fn shuffled(&mut self) -> Vec<usize> {
        let mut pods: Vec<usize> = (0..self.size).collect();
        self.random.shuffle(&mut pods);
        pods
    }

    pub(super) fn wipe(&self, pods: &[usize]) {
        pods.iter().for_each(|pod| drop(self.pods.swap_volume(*pod, None)));
    }

    /// The operator destroys what only other pods have.
    pub(super) fn keep_only(&self, pods: &[usize]) {
        self.pods.take_stock();
        let kept: Keys = pods.iter().flat_map(|pod| self.pods.keys(*pod)).collect();
        self.pods.ledger(|ledger| ledger.keep_only(&kept));
    }

    pub(super) fn recover(&mut self, pods: &[usize]) -> Result<(), Failure> {
        let recovered = self.pods.recover(pods, self.random.next_u64(), None);
        recovered.map_err(|error| Failure::new(ADVICE_HELPS, format!("the recovery fails: {error}")))
    }

    pub(super) async fn wait(&self, rule: &str, holds: impl Fn() -> bool) -> Result<(), Failure> {
        let end_ns = self.context.time.now_ns() + HEAL_NS_MAX;
        while !holds() {
            if self.context.time.now_ns() >= end_ns {
                return Err(Failure::new(
                    rule,
                    format!("not within {} s; {}", HEAL_NS_MAX / SECOND, self.describe()),
                ));
            }
            self.context.time.sleep(MILLISECOND).await;
            self.pods.watch();
            self.context.invariants.broken().map_or(Ok(()), Err)?;
        }
        Ok(())
    }

    /// Waits until these pods all follow one of them.
    pub(super) async fn wait_for_leader(&self, pods: &[usize]) -> Result<(), Failure> {
        let leader = |pod: &usize| self.pods.raft(*pod)?.leadership().borrow().leader;
        let is_one = |id| pods.iter().any(|pod| self.pods.raft(*pod).is_some_and(|raft| raft.id() == id));
        self.wait("a majority elects a leader", || pods.iter().all(|pod| leader(pod).is_some_and(is_one)))
            .await
    }

    /// Whether the member on a pod knows that it votes.
    fn votes(&self, pod: usize) -> bool {
        self.pods.raft(pod).is_some_and(|raft| {
            let membership = raft.membership().borrow().clone();
            membership.committed && role_obstacle(raft.id(), Some(&membership)).is_none()
        })
    }

    pub(super) async fn status(&self, pod: usize) -> Option<raft::node::NodeStatus> {
        self.pods.raft(pod)?.status().await
    }

    pub(super) fn expect_undisturbed(&self, pods: &[usize]) -> Result<(), Failure> {
        match pods
            .iter()
            .find(|pod| self.pods.halt_marker(**pod).is_some() || self.pods.raft(**pod).is_none())
        {
            Some(_) => Err(Failure::new(UNDISTURBED, self.describe())),
            None => Ok(()),
        }
    }

    /// Lets the members notice each other. If histories are left that conflict, chooses one as `raftkv conflict` advises.
    pub(super) async fn decide(&mut self) -> Result<(), Failure> {
        self.pass(PATIENCE_NS + 2 * SECOND).await?;
        self.pods.take_stock();
        self.pods.ledger(|ledger| ledger.check_set_aside())?;
        let side = |pod: usize| {
            Some((
                self.pods.cluster(pod)?,
                self.pods.halt_marker(pod).is_some_and(|it| it.addresses.is_empty()),
            ))
        };
        let sides = Vec::from_iter((0..self.size).filter_map(side).collect::<BTreeSet<_>>());
        if sides.len() < 2 {
            return Ok(());
        }
        let chosen = *self.random.pick(&sides);
        let (kept, others): (Vec<usize>, Vec<usize>) =
            (0..self.size).partition(|pod| side(*pod) == Some(chosen));
        self.pods.note(&format!("the operator goes on with the data of the pods {kept:?}"));
        self.wipe(&others);
        self.keep_only(&kept);
        self.start_all();
        if self.settles_within(3 * PATIENCE_NS).await? {
            return Ok(());
        }
        self.stop_all();
        self.recover(&kept)?;
        self.start_all();
        if !self.settles_within(HEAL_NS_MAX).await? {
            return Err(Failure::new(ADVICE_HELPS, self.describe()));
        }
        Ok(())
    }

    pub(super) async fn hurry(&mut self) -> Result<(), Failure> {
        for pod in self.shuffled() {
            self.wipe(&[pod]);
            self.pods.start(pod);
            self.race_of_healing().await;
            self.wait("ready means that the next member may fail", || {
                self.pods.configure(pod, |it| it.is_ready)
            })
            .await?;
        }
        Ok(())
    }

    /// Holds the leader with the membership change that it has planned for an empty pod.
    async fn race_of_healing(&self) {
        let Some(mut race) = SideRace::begin(self.context, "healing") else { return };
        let Some(hold) = race.hold_within(RIVAL_NS_MAX).await else { return };
        let pod = usize::from(hold.node);
        for &rival in &race.rivals {
            let Some(raft) = self.pods.raft(pod) else { return };
            let was_held = hold.lasts();
            if rival == Rival::Restart {
                self.pods.stop(pod);
                self.pods.start(pod);
                race.event_ended(rival, was_held);
            } else {
                self.pods.disturb();
                race.event_ended(rival, raft.transfer_leadership(None).await.is_ok() && was_held);
                // The next leader plans the same change.
                self.context.time.sleep(SECOND).await;
            }
        }
    }

    /// If the recovered member has every write and starts first, the others must join it by themselves.
    pub(super) async fn recover_one(&mut self) -> Result<(), Failure> {
        let (order, is_stale, all_stop) = (self.shuffled(), self.random.chance(600), self.random.chance(600));
        let (chosen, others) = (order[0], &order[1..]);
        self.pods.set_clients(is_stale);
        self.pass(3 * SECOND).await?;
        let kept = self.status(chosen).await.map(|it| it.core.commit);
        self.pods.stop(chosen);
        self.pass(2 * SECOND).await?;
        self.wait_for_leader(others).await?;
        // A member cannot tell whether the entries in its snapshot were writes.
        let mut may_lack = is_stale;
        for pod in others {
            may_lack |= self.status(*pod).await.and_then(|it| Some(it.snapshot?.0.index)) > kept;
        }
        if all_stop {
            // They forget what is committed.
            self.stop_all();
        }
        self.recover(&[chosen])?;
        let whole_list = self.pods.configure(chosen, |it| it.list.clone());
        if !all_stop && Random::stream(self.context.seed, "a recovered member's list").chance(300) {
            self.pods.note(&format!("the list of p{chosen} has only itself"));
            self.pods.configure(chosen, |it| it.list = pods::list_of_only(chosen));
        }
        self.pods.start(chosen);
        if all_stop && !may_lack {
            self.wait("a recovered member starts", || self.pods.raft(chosen).is_some()).await?;
            self.start_all();
            self.settle().await?;
            self.pods.set_clients(true);
            return Ok(());
        }
        self.pods.allow_exit(CONFLICT);
        self.pods.set_clients(true);
        self.pass_up_to(SECOND).await?;
        self.start_all();
        if !all_stop {
            self.pass(PATIENCE_NS).await?;
            self.expect_undisturbed(others)?;
        }
        self.pods.configure(chosen, |it| it.list = whole_list);
        self.decide().await
    }

    pub(super) async fn recover_several(&mut self) -> Result<(), Failure> {
        self.stop_all();
        let (order, count) = (self.shuffled(), self.random.range(2..self.size + 1));
        order[..count].iter().try_for_each(|pod| self.recover(&[*pod]))?;
        self.pods.allow_exit(CONFLICT);
        let (pause_ns, heals) = (*self.random.pick(&[1, SECOND]), self.random.chance(600));
        for pod in self.shuffled() {
            self.pods.configure(pod, |it| it.heals = heals);
            self.pods.start(pod);
            self.pass_up_to(pause_ns).await?;
        }
        if !heals {
            self.pass(PATIENCE_NS).await?;
            self.turn_healing_on();
        }
        self.decide().await
    }

    /// The abandoned recovery must never serve, also while the other one is down. And it must not stop that one from any address.
    pub(super) async fn abandon_recovery(&mut self) -> Result<(), Failure> {
        self.stop_all();
        let &[used, empty, abandoned] = &self.shuffled()[..] else { unreachable!("three pods are listed") };
        self.wipe(&[empty]);
        [abandoned, used].into_iter().try_for_each(|pod| self.recover(&[pod]))?;
        self.keep_only(&[used]);
        [used, empty].into_iter().for_each(|pod| self.pods.start(pod));
        self.wait("an empty member joins", || self.votes(empty)).await?;
        self.pods.allow_exit(CONFLICT);
        let cluster = self.pods.cluster(abandoned).unwrap_or_default();
        if self.random.chance(300) {
            let volume = self.pods.swap_volume(abandoned, None);
            self.pods.start(abandoned);
            self.settle().await?;
            self.pods.swap_volume(abandoned, Some(volume));
            self.cut_off(abandoned, true);
            self.pods.set_apart(true);
            self.pods.start(abandoned);
            self.pass(3 * SECOND).await?;
            self.cut_off(abandoned, false);
            self.pods.set_apart(false);
            self.pass(PATIENCE_NS).await?;
            self.expect_undisturbed(&[used, empty])?;
            return self.decide().await;
        }
        self.pods.start(abandoned);
        self.pass(PATIENCE_NS).await?;
        self.expect_undisturbed(&[used, empty])?;
        [used, empty].into_iter().for_each(|pod| self.pods.stop(pod));
        self.pass(PATIENCE_NS).await?;
        if self.pods.ledger(|ledger| ledger.has_acknowledged(cluster)) {
            return Err(Failure::new(
                ONE_CLUSTER,
                format!("the abandoned recovery on p{abandoned} has served"),
            ));
        }
        self.start_all();
        self.decide().await
    }

    /// The command is repeated, or the members are just started.
    pub(super) async fn interrupt_recovery(&mut self) -> Result<(), Failure> {
        self.stop_all();
        let (pod, calls) = (self.random.range(0..self.size), self.random.below(60));
        let _ = self.pods.recover(&[pod], self.random.next_u64(), Some(calls));
        if self.random.chance(500) {
            // It is refused if the first one was complete.
            let _ = self.pods.recover(&[pod], self.random.next_u64(), None);
        }
        self.pods.allow_exit(CONFLICT);
        self.start_all();
        self.decide().await
    }

    /// If a majority is among them, nothing is recovered. Otherwise one of them is, and has all that they have.
    pub(super) async fn force_several(&mut self) -> Result<(), Failure> {
        self.stop_all();
        let (order, count) = (self.shuffled(), self.random.range(1..self.size + 1));
        let (forced, lost) = order.split_at(count);
        self.wipe(lost);
        self.keep_only(forced);
        for &pod in forced {
            self.pods.configure(pod, |it| it.is_forced = true);
            self.pods.start(pod);
            self.pass_up_to(600 * MILLISECOND / count as u64).await?;
        }
        self.start_all();
        self.settle().await?;
        // After a power cut, one of them starts long before the others.
        self.stop_all();
        self.pods.start(forced[0]);
        self.pass(3 * SECOND).await?;
        (0..self.size).for_each(|pod| self.pods.configure(pod, |it| it.is_forced = false));
        self.start_all();
        self.settle().await?;
        // Each one forgets that it had the flag.
        self.stop_all();
        self.start_all();
        Ok(())
    }

    pub(super) async fn force_one(&mut self) -> Result<(), Failure> {
        let (pod, before) = (self.random.range(0..self.size), self.voters_of_first_pod());
        self.pods.stop(pod);
        self.pods.allow_exit("majority");
        self.pods.configure(pod, |it| it.is_forced = true);
        self.pods.start(pod);
        // Its supervisor starts it again after each refusal.
        self.pass(4 * PATIENCE_NS).await?;
        // After a power cut, it starts long before the others.
        self.stop_all();
        self.pods.start(pod);
        self.pass(3 * SECOND).await?;
        self.pods.stop(pod);
        self.pods.configure(pod, |it| it.is_forced = false);
        self.start_all();
        self.settle().await?;
        self.expect_voters(before, UNDISTURBED)
    }

    /// For a moment while nobody runs, or for long while the others call, or after it has seen one of them.
    pub(super) async fn short_list(&mut self) -> Result<(), Failure> {
        let &[empty, first, second] = &self.shuffled()[..] else { unreachable!("three pods are listed") };
        let (short, kind) = (pods::list_of_only(empty), self.random.below(3));
        self.wipe(&[empty]);
        if kind > 0 {
            self.pods.stop(first);
            if kind == 2 {
                self.pods.start(empty);
                self.pass(2 * SECOND).await?;
            }
            self.pods.stop(second);
        }
        self.pods.set_list(empty, short);
        self.pods.start(empty);
        self.pass(if kind == 1 { SECOND - WATCH_NS } else { 2 * PATIENCE_NS }).await?;
        self.pods.set_list(empty, pods::list(3));
        self.start_all();
        Ok(())
    }

    pub(super) async fn misspell_list(&mut self) -> Result<(), Failure> {
        let (order, before, mut list) = (self.shuffled(), self.voters_of_first_pod(), pods::list(self.size));
        match self.random.below(3) {
            0 => list.remove(&pods::name(order[0])),
            1 => list.insert(pods::name(order[0]), "nowhere:peer".to_owned()),
            _ => list
                .remove(&pods::name(order[0]))
                .and_then(|address| list.insert("misspelt".to_owned(), address)),
        };
        (0..self.size).for_each(|pod| self.pods.set_list(pod, list.clone()));
        self.pass(PATIENCE_NS).await?;
        let restarts = list.contains_key("misspelt");
        if restarts {
            self.expect_voters(before.clone(), "a member that answers is not removed")?;
            self.pods.stop(order[0]);
            self.pass(PATIENCE_NS).await?;
        }
        self.spread_list(self.size).await?;
        if restarts {
            self.pods.start(order[0]);
            self.settle().await?;
            return self.expect_voters(before, "a member whose address is listed stays");
        }
        self.expect_voters(before, "a member that answers is not removed")
    }

    /// The other cluster has only this member. It runs when it meets the others, or starts beside them.
    pub(super) async fn stray_volume(&mut self) -> Result<(), Failure> {
        let order = self.shuffled();
        let (stray, others) = (order[0], &order[1..]);
        self.wipe(&[stray]);
        self.cut_off(stray, true);
        self.pods.set_apart(true);
        self.pods.set_list(stray, pods::list_of_only(stray));
        self.pods.start(stray);
        self.wait("a single member forms a cluster", || self.pods.configure(stray, |it| it.is_ready)).await?;
        self.wait_for_leader(others).await?;
        if self.random.chance(500) {
            self.pods.stop(stray);
        }
        self.pods.allow_exit(CONFLICT);
        self.pods.set_list(stray, pods::list(self.size));
        self.cut_off(stray, false);
        self.pods.set_apart(false);
        if self.random.chance(500) {
            // After a power cut, it is the first.
            self.stop_all();
            for &pod in &order {
                self.pods.start(pod);
                self.pass(2 * SECOND).await?;
            }
        }
        self.pods.start(stray);
        self.pass(PATIENCE_NS).await?;
        self.expect_undisturbed(others)?;
        self.decide().await
    }

    fn restart_with(&self, pod: usize, founding: (Bootstrap, Option<u128>)) {
        self.pods.stop(pod);
        self.pods.configure(pod, |it| it.founding = founding);
        self.pods.start(pod);
    }

    async fn back_up(&self, pod: usize) -> Result<Vec<u8>, Failure> {
        let failed = |why: String| Failure::new(ADVICE_HELPS, format!("p{pod} gives no backup: {why}"));
        let raft = self.pods.raft(pod).ok_or_else(|| failed("it runs no member".to_owned()))?;
        // A change of the leader fails the read with which a backup begins. A client repeats it.
        let end_ns = self.context.time.now_ns() + PATIENCE_NS;
        let index = loop {
            match raft.read_index().await {
                Err(_) if self.context.time.now_ns() < end_ns => self.context.time.sleep(WATCH_NS).await,
                index => break index.map_err(|error| failed(format!("its read index fails: {error}")))?,
            }
        };
        let file = raft.snapshot_from(index).await;
        let file = file.map_err(|error| {
            failed(format!("the request for a snapshot of entry {index} fails: {error}; {}", self.describe()))
        })?;
        let unreadable = |error| failed(format!("its snapshot cannot be read: {error}"));
        let mut frames = raft.snapshot_frames(&file).map_err(unreadable)?;
        let mut bytes = Vec::new();
        while let Some(chunk) = frames.next_chunk().map_err(unreadable)? {
            bytes.extend(chunk);
        }
        Ok(bytes)
    }

    /// Saves the file that `--restore` names. Returns keys that it has.
    pub(super) async fn save_backup(&self) -> Result<Keys, Failure> {
        self.pods.take_stock();
        let saved = self.pods.keys(0);
        let backup = self.back_up(0).await?;
        self.pods.state.lock().backup = backup;
        Ok(saved)
    }

    /// No cluster forms while the members are guarded or pinned, and none is restored while one that may have data is silent.
    pub(super) async fn lose_all(&mut self) -> Result<(), Failure> {
        let (order, cluster) = (self.shuffled(), self.pods.cluster(0));
        let saved = self.save_backup().await?;
        let mut volumes: Vec<_> = order.iter().map(|pod| self.pods.swap_volume(*pod, None)).collect();
        let guard = *self.random.pick(&[(Bootstrap::Never, None), (Bootstrap::WithAll, cluster)]);
        order.iter().for_each(|pod| self.restart_with(*pod, guard));
        self.pass(PATIENCE_NS).await?;
        let (silent, restoring) = (order[0], self.random.range(1..self.size + 1));
        self.pods.swap_volume(silent, Some(volumes.swap_remove(0)));
        self.pods.configure(silent, |it| it.founding = (Bootstrap::Never, None));
        for (at, &pod) in order.iter().rev().enumerate() {
            let founding = (if at < restoring { Bootstrap::Restore } else { Bootstrap::Never }, None);
            self.pods.configure(pod, |it| it.founding = founding);
            if pod != silent {
                self.restart_with(pod, founding);
            }
        }
        self.pass(PATIENCE_NS).await?;
        self.wipe(&[silent]);
        self.pods.ledger(|ledger| ledger.keep_only(&saved));
        self.pods.allow_another_cluster();
        self.pods.start(silent);
        self.pass_up_to(3 * SECOND).await?;
        let crashed = *self.random.pick(&order);
        self.pods.stop(crashed);
        self.pods.start(crashed);
        self.settle().await?;
        // The option is still on.
        self.wipe(&order[self.size - 1..]);
        self.start_all();
        self.settle().await?;
        self.remove_restore_option();
        Ok(())
    }

    pub(super) fn remove_restore_option(&self) {
        (0..self.size)
            .for_each(|pod| self.pods.configure(pod, |it| it.founding = (Bootstrap::WithAll, None)));
        self.stop_all();
        self.start_all();
    }

    /// The recovered member does not start beside the others. If it starts first, they keep their later writes.
    pub(super) async fn recover_without_healing(&mut self) -> Result<(), Failure> {
        let (order, is_first) = (self.shuffled(), self.random.chance(500));
        let (chosen, others) = (order[0], &order[1..]);
        self.stop_all();
        order.iter().for_each(|pod| self.pods.configure(*pod, |it| it.heals = false));
        others.iter().for_each(|pod| self.pods.start(*pod));
        self.wait_for_leader(others).await?;
        let before = self.pods.ledger(|ledger| ledger.owed().len());
        self.wait("a majority takes writes", || self.pods.ledger(|ledger| ledger.owed().len()) > before + 5)
            .await?;
        if is_first {
            self.stop_all();
        }
        self.recover(&[chosen])?;
        self.pods.allow_exit(CONFLICT);
        self.pods.start(chosen);
        self.pass(3 * SECOND).await?;
        let is_given_up = is_first && self.random.chance(500);
        if is_given_up {
            self.pods.stop(chosen);
            others.iter().for_each(|pod| self.pods.start(*pod));
            self.wait_for_leader(others).await?;
        }
        self.start_all();
        self.pass(PATIENCE_NS).await?;
        self.expect_undisturbed(if is_first && !is_given_up { &order[..1] } else { others })?;
        if (0..self.size).all(|pod| self.pods.halt_marker(pod).is_none()) {
            return Err(Failure::new(
                NOTHING_DISCARDED,
                format!("nobody has stopped for good: {}", self.describe()),
            ));
        }
        if is_given_up {
            self.force_again(chosen, others).await?;
        }
        self.turn_healing_on();
        self.decide().await
    }

    /// A recovered member has halted beside the majority of its old cluster. Forcing it must not stop that majority either.
    async fn force_again(&mut self, recovered: usize, majority: &[usize]) -> Result<(), Failure> {
        let mut forced = vec![recovered];
        let variant = self.random.below(3);
        if variant == 0 && S::HAS_FLAGS {
            forced.extend(majority);
        }
        // The first member of a cluster that has grown lists only itself.
        let lists_only_itself = variant == 1 && S::HAS_FLAGS;
        if lists_only_itself {
            self.pods.set_list(recovered, pods::list_of_only(recovered));
        }
        self.pods.allow_exit("majority");
        forced.iter().for_each(|pod| self.pods.stop(*pod));
        for &pod in &forced {
            self.pods.configure(pod, |it| it.is_forced = true);
            self.pods.start(pod);
        }
        if lists_only_itself {
            // It is cut off for longer than it listens for calls, so no call can refuse it. Its pending probes must find the majority.
            const LONGER_THAN_PREFLIGHT_NS: u64 = 1_800 * MILLISECOND;
            self.cut_off(recovered, true);
            self.pass(LONGER_THAN_PREFLIGHT_NS).await?;
            self.cut_off(recovered, false);
        }
        self.pass(PATIENCE_NS).await?;
        self.pods.stop(recovered);
        self.pods.set_list(recovered, pods::list(self.size));
        forced.iter().for_each(|pod| self.pods.configure(*pod, |it| it.is_forced = false));
        self.pods.allow_exit(CONFLICT);
        self.expect_undisturbed(majority)
    }

    pub(super) fn turn_healing_on(&self) {
        self.stop_all();
        (0..self.size).for_each(|pod| self.pods.configure(pod, |it| it.heals = true));
        self.start_all();
    }

    /// The old copy elects a member that lags. The third one must keep the writes that only it has.
    pub(super) async fn old_volume(&mut self) -> Result<(), Failure> {
        let &[intact, old, lagging] = &self.shuffled()[..] else { unreachable!("three pods are listed") };
        let copy = self.pods.copy_volume(old);
        self.pods.start(old);
        self.settle().await?;
        self.pods.stop(lagging);
        let lags_since_ns = self.context.time.now_ns();
        self.wait_for_leader(&[intact, old]).await?;
        self.pass(3 * PATIENCE_NS).await?;
        self.pods.allow_exit(CONFLICT);
        let keeps_running = self.random.chance(300);
        if keeps_running {
            self.cut_off(intact, true);
        } else {
            self.pods.stop(intact);
        }
        self.pods.swap_volume(old, Some(copy));
        let at_stake = self.pods.ledger(|ledger| ledger.describe_since(lags_since_ns));
        [old, lagging].into_iter().for_each(|pod| self.pods.start(pod));
        self.wait_for_leader(&[old, lagging]).await?;
        // After the longer time, the others have more entries, and no log of the common ones.
        let apart_ns = *self.random.pick(&[SECOND, 10 * PATIENCE_NS]);
        self.pass_up_to(apart_ns).await?;
        self.cut_off(intact, false);
        if self.random.chance(300) {
            // It is replaced meanwhile.
            let volume = self.pods.swap_volume(intact, None);
            self.pods.start(intact);
            self.wait("an empty member joins", || self.pods.configure(intact, |it| it.is_ready)).await?;
            self.pods.swap_volume(intact, Some(volume));
        }
        self.pods.start(intact);
        self.pass(PATIENCE_NS).await?;
        if self.pods.halt_marker(intact).is_none() {
            return Err(Failure::new(
                NOTHING_DISCARDED,
                format!(
                    "p{intact} has not stopped for good, although its history differs from the cluster's\n  \
                     p{lagging} was down and p{old} got an earlier volume, so they went on without {at_stake}\n  {}",
                    self.describe()
                ),
            ));
        }
        self.decide().await
    }
}

//! An operator starts a pod with a copy of another member's volume.

use std::cell::OnceCell;

use raft::core::Configuration;

use super::ledger::NOTHING_DISCARDED;
use super::mistakes::CONFLICT;
use super::{Operator, PATIENCE_NS, Service, pods};
use crate::random::Random;
use crate::report::Failure;

const ONE_PROCESS: &str = "a member runs only once";
const OLD_VOTER_HALTS: &str = "a former only voter halts beside its cluster";

/// A part of the message with which a copy halts, or is refused.
const COPY: &str = "another copy of this data directory";

impl<S: Service> Operator<'_, S> {
    /// The copy halts, and stays halted when its original stops.
    pub(super) async fn copy_volume(&mut self) -> Result<(), Failure> {
        let order = self.shuffled();
        let original = order[0];
        let other = order[1];
        // This stops the original.
        let copy = self.pods.copy_volume(original);
        self.pods.start(original);
        self.settle().await?;
        let volume = self.pods.swap_volume(other, Some(copy));
        if self.random.chance(500) {
            // As on a machine from which the member has moved away.
            let mut list = pods::list(self.size);
            list.remove(&pods::name(original));
            self.pods.set_list(other, list);
        }
        let heals = !S::HAS_FLAGS || self.random.chance(500);
        self.pods.configure(other, |it| it.heals = heals);
        self.pods.allow_exit(COPY);
        self.start_copy(original, other).await?;

        self.wait(ONE_PROCESS, || self.pods.halt_marker(other).is_some()).await?;
        self.expect_undisturbed(&[original])?;
        self.pods.stop(original);
        self.expect_no_start(original, other).await?;

        self.pods.swap_volume(other, Some(volume));
        self.pods.set_list(other, pods::list(self.size));
        self.pods.configure(other, |it| it.heals = true);
        self.start_all();
        Ok(())
    }

    /// All other volumes are lost.
    fn recover_first(&mut self, order: &[usize]) -> Result<(), Failure> {
        self.stop_all();
        self.wipe(&order[1..]);
        self.keep_only(&order[..1]);
        self.recover(&order[..1])
    }

    /// The old volume would lead alone, beside the majority that has joined since, and that may have replaced it.
    pub(super) async fn old_only_voter(&mut self) -> Result<(), Failure> {
        let order = self.shuffled();
        let first = order[0];
        self.recover_first(&order)?;
        let case = self.random.below(5);
        let is_replaced = case >= 3;
        if is_replaced {
            // Before its first start, the volume still knows where the others were.
            self.pods.start(first);
            self.wait("a recovered member starts", || self.pods.raft(first).is_some()).await?;
        }
        let old = self.pods.copy_volume(first);
        self.start_all();
        self.settle().await?;
        if is_replaced {
            self.wipe(&[first]);
            self.pods.start(first);
            self.settle().await?;
            // For a while, the leader still tries to tell the old member of its removal.
            self.pass(2 * PATIENCE_NS).await?;
        }
        self.pods.swap_volume(first, Some(old));
        self.wait_for_leader(&order[1..]).await?;

        self.pods.allow_exit(CONFLICT);
        match case {
            // With self-healing and the whole list, a replaced member would quarantine its files.
            0 | 3 if !is_replaced || S::HAS_FLAGS => {
                self.pods.configure(first, |it| it.heals = !is_replaced);
                self.pods.start(first);
                let has_started = || self.pods.raft(first).is_some();
                self.wait(OLD_VOTER_HALTS, || has_started() || self.pods.halt_marker(first).is_some())
                    .await?;
                if has_started() {
                    return Err(Failure::new(OLD_VOTER_HALTS, self.describe()));
                }
            }
            1 => self.lead_until_called(&order).await?,
            _ => {
                // Without writes, its entries look like those of the others.
                self.pods.set_clients(false);
                self.pods.set_list(first, pods::list_of_only(first));
                self.pods.start(first);
                self.wait(OLD_VOTER_HALTS, || self.pods.halt_marker(first).is_some()).await?;
                self.pods.set_clients(true);
            }
        }
        self.wipe(&[first]);
        self.pods.set_list(first, pods::list(self.size));
        self.pods.configure(first, |it| it.heals = true);
        self.start_all();
        Ok(())
    }

    /// The list of the first pod names nobody else, so it takes writes until the others reach it. The operator gives those up.
    async fn lead_until_called(&mut self, order: &[usize]) -> Result<(), Failure> {
        let first = order[0];
        self.pods.set_list(first, pods::list_of_only(first));
        self.cut_off(first, true);
        self.pods.start(first);
        self.wait("a recovered member starts", || self.pods.raft(first).is_some()).await?;
        self.pass(PATIENCE_NS / 2).await?;
        self.cut_off(first, false);
        self.wait(OLD_VOTER_HALTS, || self.pods.halt_marker(first).is_some()).await?;
        self.expect_undisturbed(&order[1..])?;
        self.stop_all();
        self.keep_only(&order[1..]);
        self.expect_no_common_recovery(&order[..2])
    }

    fn expect_no_common_recovery(&mut self, pods: &[usize]) -> Result<(), Failure> {
        match self.pods.recover(pods, self.random.next_u64(), None) {
            Err(refusal) if refusal.contains("have committed different entries") => Ok(()),
            outcome => Err(Failure::new(
                NOTHING_DISCARDED,
                format!("a recovery from two histories gives {outcome:?}"),
            )),
        }
    }

    /// The only survivor is copied, and both are forced at about the same time.
    pub(super) async fn force_copies(&mut self) -> Result<(), Failure> {
        let order = self.shuffled();
        let twins = [order[0], order[1]];
        self.stop_all();
        self.wipe(&order[1..]);
        self.keep_only(&order[..1]);
        self.pods.swap_volume(twins[1], Some(self.pods.copy_volume(twins[0])));
        let cluster = self.pods.cluster(twins[0]);
        self.pods.allow_exit(COPY);
        for pod in twins {
            self.pods.configure(pod, |it| it.is_forced = true);
            self.pods.start(pod);
        }
        let has_recovered = |pod: &usize| self.pods.cluster(*pod) != cluster;
        let has_exited = |pod: &usize| self.pods.last_exit(*pod).is_some();
        self.wait(ONE_PROCESS, || twins.iter().any(has_recovered) || twins.iter().any(has_exited)).await?;
        if !twins.iter().any(has_exited) {
            return Err(Failure::new(ONE_PROCESS, "a copy has recovered beside its twin".to_owned()));
        }
        self.stop_all();
        twins.iter().for_each(|pod| self.pods.configure(*pod, |it| it.is_forced = false));
        self.wipe(&twins[1..]);
        self.recover(&twins[..1])?;
        self.start_all();
        Ok(())
    }

    /// Both lead in the same term, so the shorter log looks like a part of the longer one.
    pub(super) async fn fork_recovered(&mut self) -> Result<(), Failure> {
        let order = self.shuffled();
        let own = order[0];
        let other = order[1];
        self.recover_first(&order)?;
        self.pods.swap_volume(other, Some(self.pods.copy_volume(own)));
        let is_recovered_again = self.random.chance(500);
        // After the longer time, the log has dropped the start of the term.
        let fork_ns =
            if is_recovered_again || self.random.chance(500) { PATIENCE_NS / 2 } else { 5 * PATIENCE_NS };
        for (pod, duration_ns) in [(other, fork_ns), (own, fork_ns + PATIENCE_NS / 2)] {
            self.pods.start(pod);
            self.wait("a recovered member starts", || self.pods.raft(pod).is_some()).await?;
            self.pass(duration_ns).await?;
            self.pods.stop(pod);
        }
        self.keep_only(&[own]);
        if is_recovered_again {
            self.recover(&[own])?;
            self.pods.start(own);
            self.wait("a recovered member starts", || self.pods.raft(own).is_some()).await?;
            return self.expect_fork_halts(other).await;
        }
        // The others join, and replace the member. They may have no sample of the term in which the copy has led.
        let fork = self.pods.swap_volume(other, None);
        self.start_all();
        self.settle().await?;
        self.wipe(&[own]);
        self.pods.start(own);
        self.settle().await?;
        self.pods.swap_volume(own, Some(fork));
        self.wait_for_leader(&order[1..]).await?;
        self.expect_fork_halts(own).await
    }

    /// The operator then gives up the writes on that volume.
    async fn expect_fork_halts(&mut self, pod: usize) -> Result<(), Failure> {
        let cluster = self.pods.cluster(pod);
        self.pods.allow_exit(CONFLICT);
        self.pods.start(pod);
        let has_given_up = || self.pods.cluster(pod) != cluster;
        self.wait(NOTHING_DISCARDED, || has_given_up() || self.pods.halt_marker(pod).is_some()).await?;
        if has_given_up() {
            return Err(Failure::new(NOTHING_DISCARDED, format!("p{pod} had writes that the others lack")));
        }
        self.wipe(&[pod]);
        self.start_all();
        Ok(())
    }

    /// In etcd, each member gets the restored data. Here, all copies would be the only voter, and lead.
    pub(super) async fn copy_recovered(&mut self) -> Result<(), Failure> {
        let order = self.shuffled();
        let twins = [order[0], order[1]];
        self.recover_first(&order)?;
        self.pods.swap_volume(twins[1], Some(self.pods.copy_volume(twins[0])));
        self.pods.allow_exit(COPY);
        if Random::stream(self.context.seed, "a copy without its original's address").chance(300) {
            return self.copy_with_own_list(twins[0], twins[1]).await;
        }

        // Twins that are cut off both take writes, and the operator would have to choose between those.
        let is_cut_off = self.random.chance(400);
        self.pods.set_clients(!is_cut_off);
        self.cut_off(twins[1], is_cut_off);
        twins.iter().for_each(|pod| self.pods.start(*pod));
        let both_run = || twins.iter().all(|pod| self.pods.raft(*pod).is_some());
        let has_halted = |pod: &usize| self.pods.halt_marker(*pod).is_some();
        if is_cut_off {
            self.wait("a recovered member starts", both_run).await?;
            self.cut_off(twins[1], false);
            self.wait(ONE_PROCESS, || twins.iter().any(has_halted)).await?;
        } else {
            let has_exited = |pod: &usize| self.pods.last_exit(*pod).is_some();
            self.wait(ONE_PROCESS, || both_run() || twins.iter().any(has_exited)).await?;
            if both_run() {
                return Err(Failure::new(ONE_PROCESS, self.describe()));
            }
        }
        self.pass(PATIENCE_NS).await?;

        // The volume that has gone on is kept, on the member's own pod.
        let [own, other] = twins;
        let has_other_gone_on = self.pods.raft(other).is_some();
        let volume = self.pods.swap_volume(other, None);
        if has_other_gone_on {
            self.pods.swap_volume(own, Some(volume));
        }
        if has_halted(&own) {
            self.pods.stop(own);
            self.recover(&[own])?;
        }
        self.pods.set_clients(true);
        self.start_all();
        Ok(())
    }

    /// An only voter and its copy each list just themselves. Only the address in the copy's configuration leads to the original.
    async fn copy_with_own_list(&mut self, original: usize, copy: usize) -> Result<(), Failure> {
        for pod in [original, copy] {
            self.pods.set_list(pod, pods::list_of_only(pod));
        }
        self.pods.start(original);
        self.wait_for_leader(&[original]).await?;
        self.pods.stop(original);
        self.pods.swap_volume(copy, Some(self.pods.copy_volume(original)));
        self.pods.start(original);
        self.wait_for_leader(&[original]).await?;

        if S::HAS_FLAGS && Random::stream(self.context.seed, "a move with a learner").chance(350) {
            self.move_with_learner(original, copy).await?;
        } else if self.random.chance(500) {
            self.pods.start(copy);
            self.expect_no_start(original, copy).await?;
            self.expect_undisturbed(&[original])?;
        } else {
            // It cannot tell yet that it has not moved. Writes that it takes meanwhile would be the operator's to choose.
            self.pods.set_clients(false);
            self.pass(PATIENCE_NS).await?;
            self.cut_off(copy, true);
            self.pods.start(copy);
            self.expect_no_read_before_start(copy).await?;
            self.wait_for_leader(&[copy]).await?;
            self.cut_off(copy, false);
            self.expect_late_copy_halts(original, copy).await?;
        }

        self.wipe(&[copy]);
        for pod in [original, copy] {
            self.pods.set_list(pod, pods::list(self.size));
        }
        self.pods.set_clients(true);
        self.start_all();
        Ok(())
    }

    /// A copy that leads must halt once its original answers. But if it loses power first, it starts again with its new address recorded.
    /// It is then in the same state as a member that has moved, and the original counts as its old machine.
    async fn expect_late_copy_halts(&mut self, original: usize, copy: usize) -> Result<(), Failure> {
        let first_disk = self.pods.configure(copy, |it| it.volume.disk.clone());
        let had_recorded_address = OnceCell::new();
        let has_restarted_as_moved = || match self.pods.raft(copy) {
            Some(raft) if first_disk.is_off() => *had_recorded_address
                .get_or_init(|| has_member_at(&raft.membership().borrow().configuration, copy)),
            _ => false,
        };
        let has_halted = || self.pods.halt_marker(copy).is_some();
        self.wait(ONE_PROCESS, || has_halted() || has_restarted_as_moved()).await?;
        if has_halted() {
            return self.expect_undisturbed(&[original]);
        }
        self.pass(PATIENCE_NS).await?;
        self.stop_all();
        if self.pods.halt_marker(original).is_some() {
            self.wipe(&[copy]);
            self.recover(&[original])?;
        }
        Ok(())
    }

    /// The only voter moves to the pod `new`, and then its old machine boots. That must halt, and the moved member go on. In the end,
    /// the member is back on the pod `old`, alone.
    async fn move_with_learner(&mut self, old: usize, new: usize) -> Result<(), Failure> {
        let Some(learner) = (0..self.size).find(|pod| ![old, new].contains(pod)) else { return Ok(()) };
        let pods = [old, new, learner];
        pods.iter().for_each(|pod| self.pods.configure(*pod, |it| it.heals = false));
        self.pods.stop(old);
        self.pods.start(old);
        let learner_id = self.add_learner(learner).await?;

        self.pods.swap_volume(new, Some(self.pods.copy_volume(old)));
        self.pods.start(new);
        let knows_address = || self.committed_members(learner).is_some_and(|it| has_member_at(&it, new));
        self.wait("a moved member records its address", knows_address).await?;
        self.pass(PATIENCE_NS / 2).await?;
        self.pods.start(old);
        let has_halted = |pod| self.pods.halt_marker(pod).is_some();
        self.wait(ONE_PROCESS, || has_halted(old) || has_halted(new)).await?;
        self.expect_undisturbed(&[new])?;

        self.replace_member(learner_id, None).await?;
        self.wipe(&[learner]);
        self.pods.swap_volume(old, Some(self.pods.swap_volume(new, None)));
        pods.iter().for_each(|pod| self.pods.configure(*pod, |it| it.heals = true));
        Ok(())
    }

    /// While it still searches for its original, a copy would answer from an outdated state.
    async fn expect_no_read_before_start(&self, copy: usize) -> Result<(), Failure> {
        let end_ns = self.context.time.now_ns() + PATIENCE_NS;
        while self.pods.raft(copy).is_none() && self.context.time.now_ns() < end_ns {
            if S::answers_read(&self.pods, copy).await && self.pods.raft(copy).is_none() {
                return Err(Failure::new(
                    ONE_PROCESS,
                    format!("p{copy} answers a read before its search has ended"),
                ));
            }
            self.pass(PATIENCE_NS / 50).await?;
        }
        Ok(())
    }

    /// A copy may run only if it reaches nobody at its start.
    async fn start_copy(&mut self, original: usize, copy: usize) -> Result<(), Failure> {
        self.pods.note(&format!("the volume of p{copy} is a copy of that of p{original}"));
        if self.random.chance(600) {
            self.pods.start(copy);
            return self.expect_no_start(original, copy).await;
        }
        self.cut_off(copy, true);
        self.pods.start(copy);
        self.pass(PATIENCE_NS / 2).await?;
        self.cut_off(copy, false);
        Ok(())
    }

    async fn expect_no_start(&self, original: usize, copy: usize) -> Result<(), Failure> {
        let end_ns = self.context.time.now_ns() + PATIENCE_NS / 2;
        while self.context.time.now_ns() < end_ns {
            self.pass(1).await?;
            if self.pods.raft(copy).is_some() {
                let text = format!(
                    "p{copy} has started from a copy of the volume of p{original}: {}",
                    self.describe()
                );
                return Err(Failure::new(ONE_PROCESS, text));
            }
        }
        Ok(())
    }
}

fn has_member_at(configuration: &Configuration, pod: usize) -> bool {
    let address = format!("p{pod}:peer");
    configuration.nodes.values().any(|member| member.address.contains(&address))
}

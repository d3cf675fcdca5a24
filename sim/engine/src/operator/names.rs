//! The steps of an operator who gives a member the name, the address or the volume of another.

use raft::core::NodeId;
use raft::supervisor::decide::List;

use super::growth::READY;
use super::{Operator, PATIENCE_NS, Service, pods};
use crate::random::Random;
use crate::report::Failure;
use crate::simulation::{HEAL_NS_MAX, SECOND};

const FOURTH_POD: usize = 3;

const NO_FOURTH_VOTER: &str = "no fourth voter is added beside a stopped one";

impl<S: Service> Operator<'_, S> {
    /// A member moves to the pod of one that is down, with or without its name. The list may say so, and give the other one the free address.
    /// Then both return, or an empty member takes the free name.
    async fn take_address(&mut self) -> Result<(), Failure> {
        let (order, before) = (self.shuffled(), self.voters_of_first_pod());
        let (from_pod, to_pod) = (order[0], order[1]);
        let moved_volume = self.pods.swap_volume(from_pod, None);
        let stopped_volume = self.pods.swap_volume(to_pod, Some(moved_volume));
        let keeps_name = self.random.chance(700);
        if keeps_name {
            self.pods.configure(to_pod, |it| it.name = from_pod);
        }
        if keeps_name && self.random.chance(500) {
            let usual = pods::list(self.size);
            let mut swapped = usual.clone();
            swapped.insert(pods::name(from_pod), usual[&pods::name(to_pod)].clone());
            swapped.insert(pods::name(to_pod), usual[&pods::name(from_pod)].clone());
            (0..self.size).for_each(|pod| self.pods.set_list(pod, swapped.clone()));
        }
        self.pods.start(to_pod);
        self.pass(2 * PATIENCE_NS).await?;
        if !keeps_name && Random::stream(self.context.seed, "a displaced volume is lost").chance(500) {
            self.start_all();
            return Ok(());
        }

        let moved_volume = self.pods.swap_volume(to_pod, Some(stopped_volume));
        self.pods.swap_volume(from_pod, Some(moved_volume));
        self.pods.configure(to_pod, |it| it.name = to_pod);
        (0..self.size).for_each(|pod| self.pods.set_list(pod, pods::list(self.size)));
        self.start_all();
        self.settle().await?;
        self.expect_voters(before, "a listed member without a successor stays")
    }

    /// Makes one of the mistakes of this file.
    pub(super) async fn confuse_members(&mut self) -> Result<(), Failure> {
        if Random::stream(self.context.seed, "a swap beside a free name").chance(300) {
            self.displace_beside_free_name().await
        } else if Random::stream(self.context.seed, "a replacement with another name").chance(200) {
            self.join_beside_stopped_voter().await
        } else if Random::stream(self.context.seed, "a move to another member's address").chance(500) {
            self.take_address().await
        } else {
            self.take_name().await
        }
    }

    /// A member runs under the name of another, which stops for a while.
    async fn take_name(&mut self) -> Result<(), Failure> {
        let (order, before) = (self.shuffled(), self.voters_of_first_pod());
        let restart = |name| {
            self.pods.stop(order[0]);
            self.pods.configure(order[0], |it| it.name = name);
            self.pods.start(order[0]);
        };
        restart(order[1]);
        self.pass(3 * SECOND).await?;
        self.pods.stop(order[1]);
        self.pass(PATIENCE_NS).await?;
        self.pods.start(order[1]);
        self.pass(3 * SECOND).await?;
        restart(order[0]);
        self.settle().await?;
        self.expect_voters(before, "a listed member without a successor stays")
    }

    /// A volume is mounted in the place of another, and an empty member takes the name that this frees. A fourth pod is listed, but
    /// does not run. The displaced volume is lost, or starts there late.
    async fn displace_beside_free_name(&mut self) -> Result<(), Failure> {
        self.shrink_to_three().await?;
        let &[from_pod, to_pod, _] = &self.shuffled()[..] else { unreachable!("three pods are listed") };
        (0..=FOURTH_POD).for_each(|pod| self.pods.set_list(pod, pods::list(FOURTH_POD + 1)));
        let moved_volume = self.pods.swap_volume(from_pod, None);
        let has_joined = || self.pods.raft(from_pod).is_some();
        if self.random.chance(500) {
            // The empty member is added to replace the volume that then returns under another name.
            self.pods.start(from_pod);
            self.wait("an empty member joins", has_joined).await?;
            self.pods.stop(from_pod);
        }
        let displaced_volume = self.pods.swap_volume(to_pod, Some(moved_volume));
        self.pods.start(to_pod);
        // Sometimes wait until the displaced voter counts as silent. Otherwise the leader finds the empty member first.
        if self.random.chance(400) {
            self.pass(PATIENCE_NS / 2).await?;
        }
        self.pods.start(from_pod);
        self.wait("an empty member joins", has_joined).await?;
        if self.random.chance(500) {
            // Afterwards nobody remembers why the new member was added.
            self.stop_all();
            self.start_all();
        }

        let is_ready = |pod| self.pods.configure(pod, |it| it.is_ready);
        self.wait("a new member takes over the vote of a lost one", || {
            is_ready(from_pod) && is_ready(to_pod)
        })
        .await?;
        if self.random.chance(300) {
            self.pods.swap_volume(FOURTH_POD, Some(displaced_volume));
            self.pods.start(FOURTH_POD);
            self.size = FOURTH_POD + 1;
            self.settle().await?;
            return self.shrink().await;
        }
        let lost = self.random.range(0..self.size);
        self.wipe(&[lost]);
        self.pods.start(lost);
        if !self.settles_within(HEAL_NS_MAX).await? {
            return Err(Failure::new(READY, self.describe()));
        }
        self.spread_list(3).await
    }

    /// A fourth pod is listed. Another one stops just before the new one starts, when it is added, or when it has got the log.
    async fn join_beside_stopped_voter(&mut self) -> Result<(), Failure> {
        self.shrink_to_three().await?;
        let &[stopped, witness, _] = &self.shuffled()[..] else { unreachable!("three pods are listed") };
        let stopped_id = self.pods.raft(stopped).map(|raft| raft.id());
        let mut list = pods::list(FOURTH_POD + 1);
        let stopped_address = list.remove(&pods::name(stopped)).expect("it was listed");
        // The leader never removes a stopped voter whose address is listed, under its own name or under another.
        let keeps_address = Random::stream(self.context.seed, "a stopped voter stays").chance(400);
        if keeps_address {
            let name = if self.random.chance(500) { stopped } else { FOURTH_POD + 1 };
            list.insert(pods::name(name), stopped_address);
        }
        (0..=FOURTH_POD).for_each(|pod| self.pods.set_list(pod, list.clone()));
        self.wipe(&[FOURTH_POD]);
        if self.random.chance(500) {
            // The leader already looks for the new member.
            self.pass_up_to(2 * SECOND).await?;
            self.pods.stop(stopped);
        }
        self.pods.start(FOURTH_POD);
        let configuration = || Some(self.pods.raft(witness)?.membership().borrow().configuration.clone());
        let new_id = || {
            let address = &list[&pods::name(FOURTH_POD)];
            configuration()?.nodes.iter().find(|(_, member)| member.address == *address).map(|(id, _)| *id)
        };
        self.wait("an empty member joins", || new_id().is_some()).await?;
        let has_log = || {
            let raft = self.pods.raft(FOURTH_POD);
            raft.is_some_and(|raft| raft.membership().borrow().configuration.contains(raft.id()))
        };
        // A learner is ready for its vote only a heartbeat after it got the log. Later it may get that vote while all voters answer.
        let stops_first = !has_log();
        if Random::stream(self.context.seed, "a voter stops as the new member gets the log").chance(500) {
            self.wait("an empty member joins", has_log).await?;
        }
        self.pods.stop(stopped);

        let votes = |id: Option<NodeId>| {
            configuration().zip(id).is_some_and(|(configuration, id)| configuration.voters.contains(&id))
        };
        let end_ns = self.context.time.now_ns() + PATIENCE_NS;
        let has_waited_enough = || keeps_address && self.context.time.now_ns() >= end_ns;
        self.wait("a new member takes over the vote of a lost one", || {
            votes(new_id()) || has_waited_enough()
        })
        .await?;
        if stops_first && votes(new_id()) && votes(stopped_id) {
            return Err(Failure::new(NO_FOURTH_VOTER, self.describe()));
        }
        if keeps_address && stops_first {
            self.replace_waiting_member(list, witness).await?;
        } else if !keeps_address {
            self.wait(READY, || self.pods.configure(FOURTH_POD, |it| it.is_ready)).await?;
            if stops_first && votes(stopped_id) {
                return Err(Failure::new(READY, self.describe()));
            }
        }
        self.spread_list(FOURTH_POD + 1).await?;
        self.start_all();
        self.settle().await?;
        self.shrink().await
    }

    /// The fourth pod waits for its vote beside a stopped voter. It gets an empty volume, and perhaps another name.
    async fn replace_waiting_member(&self, mut list: List, witness: usize) -> Result<(), Failure> {
        let mut random = Random::stream(self.context.seed, "a waiting member is replaced");
        let name = if random.chance(700) { FOURTH_POD + 2 } else { FOURTH_POD };
        let address = list.remove(&pods::name(FOURTH_POD)).expect("it was listed");
        list.insert(pods::name(name), address);
        (0..=FOURTH_POD).for_each(|pod| self.pods.set_list(pod, list.clone()));
        self.wipe(&[FOURTH_POD]);
        self.pods.configure(FOURTH_POD, |it| it.name = name);
        self.pods.start(FOURTH_POD);
        self.pass(PATIENCE_NS).await?;
        let voters =
            self.pods.raft(witness).map(|raft| raft.membership().borrow().configuration.voters.len());
        if voters.is_some_and(|voters| voters > 3) {
            return Err(Failure::new(NO_FOURTH_VOTER, self.describe()));
        }
        self.wipe(&[FOURTH_POD]);
        self.pods.configure(FOURTH_POD, |it| it.name = FOURTH_POD);
        Ok(())
    }

    async fn shrink_to_three(&mut self) -> Result<(), Failure> {
        if self.size > 3 {
            self.shrink().await?;
            self.settle().await?;
        }
        Ok(())
    }
}

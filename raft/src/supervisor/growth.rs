//! Keeps a member from being ready while its cluster still grows to the list.
//!
//! A restored or recovered cluster begins with one voter, and adds the others one by one. With fewer than three voters, the next lost
//! disk costs the majority. So:
//!
//! 1. **A member is not ready until its cluster has three voters**, or all listed ones if those are fewer. An operator whose other
//!    machines are gone takes them off the list. A recovered cluster stops waiting once nobody has been joining it for
//!    [`RECOVERED_PATIENCE`], or a load balancer would keep clients from it for good.
//! 2. **A restored member takes no writes meanwhile as the only voter.** `decide::write_pause` says which, and why.
//!
//! Both rules end for good once they are met, until the member starts again. Otherwise a longer list would take a cluster that works
//! out of service. So nothing is agreed with other members.

use std::sync::Mutex;
use std::time::Duration;

use super::{PAUSE, Supervisor, at, lock};
use crate::address::overlap;
use crate::clock::{self, Monotonic};
use crate::core::{Configuration, NodeId};
use crate::datadir::remove::{self, Replacement};
use crate::datadir::{self, RESTORED_ALONE};
use crate::mutant;
use crate::node::election_hold::ElectionHold;
use crate::node::{Membership, RaftHandle, StartError};
use crate::supervisor::decide::{self, List, LocalState, Step, View, WritePause};
use crate::transport::Reach;

/// The fewest voters of which one may fail.
const REDUNDANT_VOTERS: usize = 3;

/// Several times as long as it takes to add a listed member that runs.
const RECOVERED_PATIENCE: Duration = Duration::from_secs(12);

/// How long a list that names only this member must stay the same before it counts. It may be half-written.
pub(super) const LONE_LIST_PATIENCE: Duration = Duration::from_secs(6);

/// How many voters a member waits for, and whether it takes writes yet. By default it waits for nothing.
#[derive(Debug, Default)]
pub struct VoterTarget {
    target: Mutex<Target>,
    /// On from before a node starts until it has searched for copies of itself.
    pub election_hold: ElectionHold,
}

#[derive(Clone, Copy, Debug, Default)]
struct Target {
    voters: usize,
    /// Whether rule 2 applies.
    pauses_writes: bool,
}

impl VoterTarget {
    /// Why the member is not ready in this configuration.
    #[must_use]
    pub fn obstacle(&self, configuration: &Configuration) -> Option<&'static str> {
        let is_growing =
            configuration.voters.len() < lock(&self.target).voters && !mutant!("ready-while-growing");
        is_growing
            .then_some("too few of the listed members vote; start the others, or take them off the list")
    }

    /// Whether the member must not take writes as the leader of this configuration.
    #[must_use]
    pub fn holds_writes(&self, configuration: &Configuration) -> bool {
        let Target { voters, pauses_writes } = *lock(&self.target);
        pauses_writes && voters > 1 && configuration.voters.len() == 1 && !mutant!("restorer-writes-alone")
    }

    /// Sets the target for a member that is about to start. An empty list stands for one that is not known yet.
    fn reset(&self, list: &List, pauses_writes: bool) {
        let listed = if list.is_empty() { REDUNDANT_VOTERS } else { list.len() };
        let mut target = lock(&self.target);
        target.voters = listed.min(REDUNDANT_VOTERS);
        target.pauses_writes = pauses_writes;
    }

    /// The member waits for no more voters.
    fn release(&self) {
        self.set(0);
    }

    fn set(&self, voters: usize) {
        lock(&self.target).voters = voters;
    }
}

/// Why another member must not be stopped yet, as far as the role of the member `id` says.
#[must_use]
pub fn role_obstacle(id: NodeId, membership: Option<&Membership>) -> Option<&'static str> {
    match membership.map(|it| &*it.configuration).filter(|it| it.voters.contains(&id)) {
        None => Some("this member does not vote"),
        // Its former self still counts.
        Some(configuration) => (configuration.is_joint() && !crate::mutant!("ready-while-joint"))
            .then_some("the voters are being changed"),
    }
}

/// How many voters the list asks for. A listed member that the operator keeps as a learner does not count.
fn wanted_voters(list: &List, configuration: &Configuration) -> usize {
    let stays_learner = |address: &String| {
        let learners = configuration.learners.difference(&configuration.joining);
        learners.filter_map(|id| configuration.nodes.get(id)).any(|it| overlap(&it.address, address))
    };
    list.values().filter(|address| !stays_learner(address)).count().min(REDUNDANT_VOTERS)
}

/// Whether a new member is on its way to a vote. One that has died on that way stays in the configuration, and does not count.
fn has_live_joiner<R: Send + 'static>(raft: &RaftHandle<R>, configuration: &Configuration) -> bool {
    raft.peer_states()
        .iter()
        .any(|peer| configuration.joining.contains(&peer.id) && peer.reach == Reach::Reached)
}

/// The list that was read last, and since when it has been the same.
struct LastList {
    list: List,
    since: Monotonic,
}

impl Supervisor {
    /// Sets the target of the member that is about to start with this step.
    pub(super) async fn set_voter_target(&self, step: &Step, view: &View) -> Result<(), StartError> {
        let policy = self.life_cycle().options.founding;
        let pause = decide::write_pause(policy, view, step);
        if view.own == LocalState::Backup {
            self.record_pause(pause == WritePause::Begins).await?;
        }
        let is_recorded = matches!(pause, WritePause::Resumes { .. })
            && self.on_disk(|disk, dir| disk.exists(&dir.join(RESTORED_ALONE)).map_err(at(dir))).await?;
        if is_recorded {
            // The list may be half-written. It counts once it has settled.
            self.voter_target.reset(&List::new(), true);
        } else {
            let pauses =
                matches!(pause, WritePause::Begins | WritePause::Resumes { is_set_to_restore: true });
            self.voter_target.reset(&view.list, pauses);
        }
        Ok(())
    }

    async fn record_pause(&self, is_paused: bool) -> Result<(), StartError> {
        self.on_disk(move |disk, dir| {
            let path = dir.join(RESTORED_ALONE);
            if is_paused {
                datadir::stage(disk, &path, &[]).map_err(at(&path))?;
            } else {
                remove::file(disk, &path, Replacement::NoData).map_err(at(&path))?;
            }
            disk.sync_dir(dir).map_err(at(dir))
        })
        .await
    }

    /// Reads the list, and returns how many voters it asks for. A file may be read while it is written, so a list counts only if it
    /// names this member, and was read twice. One that would end the pause of writes must last for [`LONE_LIST_PATIENCE`].
    async fn voters_by_settled_list(
        &self,
        last: &mut LastList,
        configuration: &Configuration,
    ) -> Option<usize> {
        let list = self.list().await.ok()?;
        if !list.contains_key(&self.name) {
            return None;
        }
        if last.list != list {
            *last = LastList { list, since: self.clock.now() };
            return None;
        }
        let ends_pause = list.len() == 1 && self.voter_target.holds_writes(configuration);
        let is_recent = self.clock.now().since(last.since) < LONE_LIST_PATIENCE;
        if ends_pause && is_recent && !mutant!("cut-list-ends-hold") {
            return None;
        }
        Some(wanted_voters(&list, configuration))
    }

    /// Makes the target follow the list, and returns when it is reached.
    pub(super) async fn await_voters<R: Send + 'static>(&self, raft: &RaftHandle<R>) {
        let mut last_list = LastList { list: List::new(), since: self.clock.now() };
        let mut has_warned = false;
        let mut is_first_round = true;
        let mut last_growth = self.clock.now();
        loop {
            let membership = raft.membership().borrow().clone();
            let voters = membership.configuration.voters.len();
            // A new member first gets the old configurations of its cluster, which say nothing about today's voters.
            let votes = membership.configuration.voters.contains(&raft.id());
            let mut wanted = REDUNDANT_VOTERS;
            if voters < wanted
                && let Some(listed) =
                    self.voters_by_settled_list(&mut last_list, &membership.configuration).await
            {
                wanted = listed;
                self.voter_target.set(wanted);
            }
            // No list has settled in the first round.
            if votes && voters < wanted && !is_first_round && !has_warned {
                has_warned = true;
                let holds = self.voter_target.holds_writes(&membership.configuration);
                let hold = if holds { ", and takes no writes until two do" } else { "" };
                tracing::warn!(
                    "self-healing: this member is not ready until {wanted} members vote{hold}; start the other listed members, or take \
                     them off the list if they are gone for good. The list must be readable, and name this member"
                );
            }
            is_first_round = false;
            if votes && membership.committed && voters >= wanted {
                let has_paused = lock(&self.voter_target.target).pauses_writes;
                if has_paused && let Err(error) = self.record_pause(false).await {
                    tracing::warn!("{error}");
                }
                return self.voter_target.release();
            }
            if !votes || !membership.committed || has_live_joiner(raft, &membership.configuration) {
                last_growth = self.clock.now();
            } else if self.clock.now().since(last_growth) >= RECOVERED_PATIENCE
                && self.is_cluster_recovered().await
            {
                tracing::warn!(
                    "self-healing: nobody joins the recovered cluster, so this member is ready with {voters} of {wanted} voters; none may fail"
                );
                return self.voter_target.release();
            }
            // The member is ready from the moment that the target is met. A script may change the members right then.
            tokio::select! {
                biased;
                () = clock::sleep(&*self.clock, PAUSE) => {}
                () = has_redundancy(raft) => {}
            }
        }
    }
}

/// Returns when the member is one of at least three voters.
async fn has_redundancy<R: Send + 'static>(raft: &RaftHandle<R>) {
    let is_met = |it: &Membership| {
        let voters = &it.configuration.voters;
        it.committed && voters.contains(&raft.id()) && voters.len() >= REDUNDANT_VOTERS
    };
    let has_stopped = raft.membership().wait_for(is_met).await.is_err();
    if has_stopped {
        std::future::pending().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::Member;

    fn list(count: u64) -> List {
        (1..=count).map(|id| (id.to_string(), format!("host{id}:1"))).collect()
    }

    fn of_voters(count: u64) -> Configuration {
        Configuration::of_voters((1..=count).map(NodeId))
    }

    #[test]
    fn a_member_is_ready_with_three_voters_or_with_all_listed_ones() {
        for (listed, needed) in [(1, 1), (2, 2), (3, 3), (5, 3), (0, 3)] {
            let target = VoterTarget::default();
            target.reset(&list(listed), false);
            assert_eq!((1..=5).find(|voters| target.obstacle(&of_voters(*voters)).is_none()), Some(needed));
        }
    }

    #[test]
    fn only_a_single_voter_that_would_restore_again_holds_writes() {
        let holds = |listed, pauses_writes, voters| {
            let target = VoterTarget::default();
            target.reset(&list(listed), pauses_writes);
            target.holds_writes(&of_voters(voters))
        };
        assert!(holds(3, true, 1));
        assert!(!holds(3, true, 2) && !holds(3, false, 1) && !holds(1, true, 1));
    }

    #[test]
    fn nobody_waits_for_a_learner_that_is_not_to_vote() {
        let mut configuration = of_voters(2);
        configuration.nodes.insert(NodeId(3), Member::at("host3:1"));
        configuration.learners.insert(NodeId(3));
        assert_eq!(wanted_voters(&list(3), &configuration), 2);
        configuration.joining.insert(NodeId(3));
        assert_eq!(wanted_voters(&list(3), &configuration), 3);
    }
}

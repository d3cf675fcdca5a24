//! Membership changes, on the leader (§4).
//!
//! A configuration is in force as soon as it is in the log (§4.1); `configuration` tracks that. The leader does the
//! following:
//!
//! - It starts a change only when it has committed an entry of its own term (rule 7), and when the newest configuration
//!   is committed and not joint. So at most one configuration is uncommitted, any two configurations that can be in
//!   force at once are neighbours, and their quorums overlap (§4.3). The first condition comes from Ongaro's correction
//!   of 2015: if one server is changed at a time, two successors of the same configuration need not overlap. Joint
//!   configurations do overlap, in the old half, but the condition still applies here, because a leader does not know
//!   the commit index before.
//! - It ends a joint configuration as soon as that is committed, even if another leader started the change (§4.3).
//! - It sends the log to a removed member until that member has the configuration that removes it and knows that it is
//!   committed, or for an election timeout after the commit (§4.2.2). Otherwise the member would not know that it was
//!   removed, and would disturb the others. If it learns nothing in that time, it does no harm: the others hear from
//!   their leader (§4.2.3), and its pre-votes fail (§9.6). The members then refuse its connections and tell it why
//!   (`transport::handshake`).
//! - If the committed configuration removes the leader as a voter, the leader continues without counting itself until
//!   it has transferred the leadership to the best voter, or failed to (§4.2.2, §3.10).
//! - It makes `joining` learners voters when they have caught up. Catching up is measured in rounds (§4.2.1): in each
//!   round, the learner must reach the entry that was the end of the log when the round started. Rounds become shorter
//!   as the learner gets closer. When a round takes less than an election timeout, adding the voter cannot stop the
//!   cluster for longer than an election would.
//! - It lets such a learner wait until it has applied its log, and has then reported its disk space. One that lacks the space for
//!   commands that work now waits on if its vote would enlarge the majority, because it could not help that majority.
//! - With self-healing, it makes the number of voters even only while all of them answer. Take three voters of which one is dead. A
//!   fourth would raise the majority to three, so the loss of the new member would stop the cluster too.
//!
//! Shown in `testdata/membership/`.

use super::Raft;
use super::change::Change;
use super::confchange;
use super::outcome::Reason;
use super::progress::{Inflights, Progress};
use super::role::{CatchUp, Leader, Leaving, Role};
use super::shared::Shared;
use super::types::{Entry, Index, LogId, NodeId, Payload};

impl Raft {
    pub(super) fn on_propose_change(&mut self, changes: &[Change]) -> Result<LogId, Reason> {
        self.may_change()?;
        let current = self.shared.configurations.current();
        let next = if crate::mutant!("conf-early") {
            confchange::begin(&confchange::leave(current), changes)?
        } else {
            confchange::begin(current, changes)?
        };
        let payload = Payload::Configuration(next);
        let id = LogId { term: self.shared.term(), index: self.shared.log.last_index().next() };
        let entry = Entry { term: id.term, index: id.index, payload };
        if self.shared.log.bytes() + entry.size_bytes() > self.shared.config.log_bytes_max {
            return Err(Reason::Overloaded);
        }
        self.append_configuration(entry);
        Ok(id)
    }

    /// Whether a change may start now.
    fn may_change(&self) -> Result<(), Reason> {
        let Role::Leader(leader) = &self.role else {
            return Err(Reason::NotLeader { leader: self.leader() });
        };
        if let Some(transfer) = leader.transfer {
            return Err(Reason::Transferring { to: transfer.to });
        }
        if crate::mutant!("conf-early") {
            return Ok(());
        }
        if self.shared.commit < leader.first_index {
            crate::sometimes!("membership/refused-before-noop");
            return Err(Reason::NotEstablished);
        }
        if !self.shared.is_configuration_committed() || self.shared.configurations.current().is_joint() {
            crate::sometimes!("membership/refused-while-changing");
            return Err(Reason::ChangeInProgress);
        }
        Ok(())
    }

    /// Appends a configuration. It is in force at once, so the followers are now its members.
    fn append_configuration(&mut self, entry: Entry) {
        self.shared.append(entry);
        if let Role::Leader(leader) = &mut self.role {
            leader.forget_lease_rounds();
            let next = self.shared.log.last_index();
            leader.follow_configuration(&self.shared, next);
        }
    }

    /// Continues a membership change after the commit index has advanced.
    pub(super) fn advance_membership(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        let shared = &self.shared;
        let is_established = leader.first_index <= shared.commit;
        if leader.transfer.is_some() || !is_established || !shared.is_configuration_committed() {
            return;
        }
        if crate::mutant!("joint-stuck") && shared.configurations.newest().0 < leader.first_index {
            return;
        }
        let current = shared.configurations.current();
        if current.is_joint() {
            crate::sometimes!("membership/leaves-joint");
            let payload = Payload::Configuration(confchange::leave(current));
            let entry = Entry { term: shared.term(), index: shared.log.last_index().next(), payload };
            self.append_configuration(entry);
            // If the leader is the only voter of the new half, this commits the entry at once.
            self.advance_commit();
        } else if !shared.is_voter() {
            crate::sometimes!("membership/leader-removed");
            self.transfer_or_step_down();
        }
    }

    /// Transfers the leadership to the best voter, or steps down, because the committed configuration removes this
    /// leader.
    fn transfer_or_step_down(&mut self) {
        if self.on_transfer_leader(None).is_err() {
            self.become_follower(self.shared.term(), None);
        }
    }

    /// On each tick, drops removed members that have had enough time to learn of their removal.
    pub(super) fn tick_leaving(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        let (commit, timeout_ticks) = (self.shared.commit, self.shared.config.election_timeout_ticks);
        for leaving in leader.leaving.values_mut().filter(|leaving| leaving.index <= commit) {
            leaving.ticks += 1;
        }
        leader.stop_tracking(|_, leaving| leaving.ticks >= timeout_ticks);
    }

    /// Handles an answer from a removed member. It needs nothing more when it has the configuration that removes it and
    /// was told that this configuration is committed.
    pub(super) fn heard_from_leaving(&mut self, from: NodeId) {
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(leaving) = leader.leaving.get(&from) else { return };
        let index = leaving.index;
        if leader.progress.get(&from).is_some_and(|progress| progress.knows_committed(index)) {
            crate::sometimes!("membership/removed-member-informed");
            leader.stop_tracking(|id, _| id == from);
        }
    }

    /// From now on, a promotion makes the number of voters even only while all of them answer.
    #[cfg(feature = "node")]
    pub(crate) const fn enable_self_healing(&mut self) {
        self.shared.is_self_healing = true;
    }

    /// On each tick, checks which learners have caught up, and makes them voters.
    pub(super) fn tick_catching_up(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        if leader.catching_up.is_empty() {
            return;
        }
        let last = self.shared.log.last_index();
        let timeout_ticks = self.shared.config.election_timeout_ticks;
        let missing_voters = leader.missing_voters(&self.shared, timeout_ticks);
        // No round is shorter than a write, and it may have to wait for another one. So a learner need not beat the voters.
        let voters = self.shared.configurations.current().voters.iter();
        let write_ticks = voters.filter_map(|id| Some(leader.progress.get(id)?.latency.usual_ticks())).min();
        let write_ticks = write_ticks.filter(|_| !crate::mutant!("slow-never-promoted")).unwrap_or(0);
        let round_ticks_max = timeout_ticks.saturating_add(write_ticks.saturating_mul(2));
        for (id, catch_up) in &mut leader.catching_up {
            let matched = leader.progress.get(id).map_or(Index::ZERO, |progress| progress.matched);
            if !catch_up.is_close {
                catch_up.last_round_while_behind = leader.reads.round;
            }
            catch_up.tick(matched, last, round_ticks_max);
            // A voter has returned. The operator may have stopped the waiting learner just before, so all must answer again.
            if missing_voters < catch_up.missing_voters_before && !crate::mutant!("stopped-joiner-votes") {
                catch_up.ready_ticks = 0;
            }
            catch_up.missing_voters_before = missing_voters;
            let is_ready = leader.progress.get(id).is_some_and(|it| catch_up.is_ready(it, timeout_ticks));
            catch_up.ready_ticks = if is_ready { timeout_ticks.min(catch_up.ready_ticks + 1) } else { 0 };
        }
        let Role::Leader(leader) = &self.role else { return };
        let changes: Vec<Change> =
            self.learners_to_promote(leader).into_iter().map(Change::Promote).collect();
        if !changes.is_empty() {
            // Refused during another change or a leadership transfer. The next tick tries again.
            crate::sometimes!("membership/learner-caught-up");
            let _ = self.on_propose_change(&changes);
        }
    }

    fn learners_to_promote(&self, leader: &Leader) -> Vec<NodeId> {
        let ready = || leader.catching_up.iter().filter(|(_, catch_up)| catch_up.ready_ticks > 0);
        // With self-healing, a member counts only if it has answered since the last of these learners became ready. Looking only for a long
        // silence would miss a member that the operator has stopped a moment ago.
        let Some(window_ticks) = ready().map(|(_, catch_up)| catch_up.ready_ticks).min() else {
            return Vec::new();
        };
        let is_self_healing = self.shared.is_self_healing;
        let mut promoted = Vec::new();
        let mut full = None;
        for (id, _) in ready() {
            let Some(progress) = leader.progress.get(id) else { continue };
            if is_self_healing
                && progress.silent_ticks >= window_ticks
                && !crate::mutant!("stopped-joiner-votes")
            {
                continue;
            }
            if self.is_enough_for_new_voter(leader, progress.space) || crate::mutant!("full-learner-promoted")
            {
                promoted.push(*id);
            } else {
                full = Some(*id);
            }
        }
        let voters = self.shared.configurations.current().voters.len() + promoted.len();
        if !voters.is_multiple_of(2) {
            return promoted;
        }
        if is_self_healing && !promoted.is_empty() && leader.missing_voters(&self.shared, window_ticks) > 0 {
            // Hold one back, so that the number of voters is odd.
            crate::sometimes!("healing/promotion-waits");
            promoted.pop();
        } else {
            // With an even number of voters, one more leaves the size of the majority as it is.
            promoted.extend(full);
        }
        promoted
    }
}

impl CatchUp {
    fn new(goal: Index) -> Self {
        Self {
            goal,
            ticks: 0,
            is_close: false,
            last_round_while_behind: 0,
            ready_ticks: 0,
            missing_voters_before: 0,
        }
    }

    /// Whether the learner answers, has caught up, and has reported its disk space since.
    fn is_ready(&self, learner: &Progress, timeout_ticks: u32) -> bool {
        // A joining learner also reports `state_behind` until it has measured its disk.
        let has_reported = learner.acked_round > self.last_round_while_behind && !learner.state_behind;
        let has_caught_up = (self.is_close && has_reported) || crate::mutant!("promoted-early");
        has_caught_up && learner.silent_ticks < timeout_ticks
    }

    /// Counts a tick of the round. The learner's log matches up to `matched`, and the leader's log ends at `last`.
    fn tick(&mut self, matched: Index, last: Index, timeout_ticks: u32) {
        self.ticks = self.ticks.saturating_add(1);
        let is_quick = self.ticks < timeout_ticks;
        if matched >= self.goal {
            *self = Self { goal: last, ticks: 0, is_close: is_quick, ..*self };
        } else {
            self.is_close &= is_quick;
        }
    }
}

impl Leader {
    /// Updates the followers: all members, and former members that do not know yet that they were removed. A new
    /// follower is first asked whether it has the entry before `next`.
    pub(super) fn follow_configuration(&mut self, shared: &Shared, next: Index) {
        let (index, configuration) = shared.configurations.newest();
        let members = configuration.members();
        let last = shared.log.last_index();
        for &id in members.iter().filter(|id| **id != shared.id()) {
            self.progress.entry(id).or_insert_with(|| new_progress(shared, next));
        }
        for (&id, _) in self.progress.iter().filter(|(id, _)| !members.contains(id)) {
            self.leaving.entry(id).or_insert(Leaving { index: *index, ticks: 0 });
        }
        self.catching_up.retain(|id, _| configuration.joining.contains(id));
        for &id in configuration.joining.iter().filter(|id| self.progress.contains_key(id)) {
            self.catching_up.entry(id).or_insert(CatchUp::new(last));
        }
        if crate::mutant!("early-prune") {
            self.stop_tracking(|_, _| true);
        }
    }

    /// How many voters lack the newest configuration, or have not answered in the last `ticks`.
    fn missing_voters(&self, shared: &Shared, ticks: u32) -> usize {
        if crate::mutant!("heal-joins-beside-stopped") {
            return 0;
        }
        let (index, configuration) = shared.configurations.newest();
        let timeout_ticks = shared.config.election_timeout_ticks;
        let voters = configuration.voters.iter().filter_map(|id| self.progress.get(id));
        voters
            .filter(|voter| voter.silent_ticks >= ticks || voter.matched < *index)
            .filter(|voter| {
                !crate::mutant!("heal-joins-before-silence") || voter.silent_ticks >= timeout_ticks
            })
            .count()
    }

    /// Stops sending to the removed members for which `is_done` returns true.
    fn stop_tracking(&mut self, is_done: impl Fn(NodeId, &Leaving) -> bool) {
        let done: Vec<NodeId> =
            self.leaving.iter().filter(|(id, leaving)| is_done(**id, leaving)).map(|(id, _)| *id).collect();
        for id in done {
            self.leaving.remove(&id);
            self.progress.remove(&id);
        }
    }
}

fn new_progress(shared: &Shared, next: Index) -> Progress {
    let config = &shared.config;
    Progress::new(next, Inflights::new(config.inflight_messages_max, config.inflight_bytes_max))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::{Boot, Config, Configuration, Member, Space};

    /// The leader 1 of `voters`, with `joiners` that have been ready for three ticks. All have the log, and have just answered.
    fn leader_with(voters: u64, joiners: u64) -> Raft {
        let configuration = Configuration::of_voters((1..=voters).map(NodeId));
        let mut raft = Raft::new(Config::new(NodeId(1)), Boot::new(configuration.clone())).unwrap();
        raft.shared.is_self_healing = true;
        raft.become_follower(raft.shared.term().next(), None);
        raft.become_leader(0);
        let add = |id| Change::AddLearner { id: NodeId(id), member: Member::default(), joining: true };
        let added: Vec<Change> = (voters + 1..=voters + joiners).map(add).collect();
        let payload = Payload::Configuration(confchange::begin(&configuration, &added).unwrap());
        raft.append_configuration(Entry { term: raft.shared.term(), index: Index(2), payload });

        let Role::Leader(leader) = &mut raft.role else { panic!("it leads") };
        for progress in leader.progress.values_mut() {
            progress.matched = Index(2);
            progress.acked_round = 1;
        }
        for catch_up in leader.catching_up.values_mut() {
            catch_up.is_close = true;
            catch_up.ready_ticks = 3;
        }
        raft
    }

    fn progress(raft: &mut Raft, id: u64) -> &mut Progress {
        let Role::Leader(leader) = &mut raft.role else { panic!("it leads") };
        leader.progress.get_mut(&NodeId(id)).unwrap()
    }

    /// Whom that leader promotes. `change` adjusts the last voter, and the last joiner.
    fn promoted(voters: u64, joiners: u64, change: impl Fn(&mut Progress, &mut Progress)) -> Vec<u64> {
        let mut raft = leader_with(voters, joiners);
        let mut voter = progress(&mut raft, voters).clone();
        change(&mut voter, progress(&mut raft, voters + joiners));
        *progress(&mut raft, voters) = voter;
        to_promote(&raft)
    }

    fn to_promote(raft: &Raft) -> Vec<u64> {
        let Role::Leader(leader) = &raft.role else { panic!("it leads") };
        raft.learners_to_promote(leader).into_iter().map(|id| id.0).collect()
    }

    #[test]
    fn a_waiting_learner_must_answer_again_after_a_voter_has_returned() {
        let mut raft = leader_with(3, 1);
        progress(&mut raft, 3).silent_ticks = 1_000;
        raft.tick_catching_up();
        progress(&mut raft, 3).silent_ticks = 0;
        progress(&mut raft, 4).silent_ticks = 2;
        raft.tick_catching_up();
        assert_eq!(to_promote(&raft), [0; 0]);
        progress(&mut raft, 4).silent_ticks = 0;
        assert_eq!(to_promote(&raft), [4]);
    }

    #[test]
    fn self_healing_makes_the_voters_even_only_while_all_answer() {
        let answers = |voter: &mut Progress, _: &mut Progress| voter.silent_ticks = 2;
        let has_stopped = |voter: &mut Progress, _: &mut Progress| voter.silent_ticks = 3;
        assert_eq!(promoted(3, 1, answers), [4]);
        assert_eq!(promoted(3, 1, has_stopped), [0; 0]);
        assert_eq!(promoted(3, 2, has_stopped), [4, 5]);
        assert_eq!(promoted(4, 2, has_stopped), [5]);
        assert_eq!(promoted(3, 1, |voter, _| voter.matched = Index(1)), [0; 0], "the voter is behind");
    }

    #[test]
    fn a_learner_that_has_just_stopped_makes_no_pair_beside_a_stopped_voter() {
        let promoted = promoted(3, 2, |voter, joiner| {
            voter.silent_ticks = 3;
            joiner.silent_ticks = 3;
        });
        assert_eq!(promoted, [0; 0]);
    }

    #[test]
    fn a_full_learner_makes_no_pair_beside_a_stopped_voter() {
        for (silent_ticks, expected) in [(0, vec![4, 5]), (3, vec![])] {
            let promoted = promoted(3, 2, |voter, joiner| {
                voter.silent_ticks = silent_ticks;
                joiner.space = Space::Low;
            });
            assert_eq!(promoted, expected);
        }
    }
}

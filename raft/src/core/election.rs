//! Elections, and how a leader steps down.
//!
//! If a node hears from no leader for a random time, it asks the others whether they would vote for it (pre-vote,
//! §9.6). Only if a quorum would does it start a new term and become a candidate (§3.4). A voter grants at most one
//! vote per term, only to a log that is at least as up to date as its own (§3.6.1), and sends the vote when it is on
//! disk. While a voter hears from a leader, it rejects other candidates (§4.2.3). A leader steps down if no quorum has
//! answered for an election timeout (check-quorum, §6.2).
//!
//! | rule | script in `testdata/election/` |
//! |---|---|
//! | random timeouts, one vote per term (§3.4) | `election_timeout`, `one_vote_per_term`, `duplicate_vote` |
//! | up-to-date test (§3.6.1) | `up_to_date_log` |
//! | votes are durable first (§3.8) | `vote_waits_for_disk`, `vote_survives_a_crash`, `own_vote_waits_for_disk` |
//! | leadership transfer (§3.10) | `leadership_transfer` |
//! | learners and joint majorities (§4.2.1, §4.3) | `learner_never_campaigns`, `joint_quorum` |
//! | shortened timeouts (`failover`) | `fast_failover`, `fast_failover_fails_if_the_leader_is_up` |
//! | the same without a leader, and not with leases | `fast_first_election`, `no_fast_failover_with_leases` |
//! | a split vote after a shortened timeout | `split_vote_after_a_crash` |
//! | a voter that connects late is asked again | `asks_again_when_a_node_connects` |
//! | stickiness (§4.2.3), check-quorum (§6.2) | `leader_stickiness`, `check_quorum`, `stale_leader_learns_the_term` |
//! | pre-vote (§9.6) | `pre_vote_protects_the_leader`, `pre_vote_spreads_the_term` |
//! | answers to a pre-vote (§9.6) | `pre_vote_response_of_an_earlier_term`, `pre_vote_response_of_an_earlier_round` |
//!
//! In the dissertation, a candidate whose time is up starts another term at once. Here it goes through pre-vote again,
//! so that terms do not grow while no quorum is reachable.

use super::Raft;
use super::message::MessageBody;
use super::quorum::{self, VoteResult};
use super::ready::Event;
use super::role::{Campaign, Cause, Follower, Role};
use super::types::{Configuration, HardState, LogId, NodeId, Term};

/// For how many election timeouts a learner leaves an election to the voters.
const LEARNER_PATIENCE_TIMEOUTS: u32 = 10;

impl Raft {
    pub(super) fn on_tick(&mut self) {
        self.tick_forwarded_reads();
        if matches!(self.role, Role::Leader(_)) {
            self.tick_leader();
        } else if self.tick_timeout() {
            self.on_election_timeout();
        }
        self.tick_priorities();
    }

    fn on_election_timeout(&mut self) {
        if self.shared.clock.is_bound() {
            // The promise ends by the clock, not by ticks, so check again at the next tick.
            return;
        }
        if self.may_campaign() {
            self.begin_pre_vote();
        } else if self.leader().is_some() {
            // This node cannot be a candidate, but the leader is silent, so forget it.
            self.become_follower(self.shared.term(), None);
        }
    }

    pub(super) fn on_campaign(&mut self) {
        if self.may_campaign() && !self.shared.clock.is_bound() {
            self.begin_pre_vote();
        }
    }

    /// The leader asks this node to take over (§3.10). No pre-vote, because the voters still hear from the leader.
    pub(super) fn on_timeout_now(&mut self) {
        if self.may_campaign() {
            crate::sometimes!("transfer/timeout-now-received");
            self.begin_election(Cause::Transfer);
        }
    }

    /// Only voters can become candidates (§4.2.1). Two kinds of voters cannot: one whose log is restarting after a
    /// snapshot, because the end of its log is not durable yet, and one that lost entries it may have acknowledged
    /// (`damage`). `must_campaign_as_learner` has the one exception for learners.
    ///
    /// A node that the newest configuration removes can still become a candidate until it knows that this configuration
    /// is committed. It may be the only one that has the configuration, and then no node with a shorter log could be
    /// elected (§4.2.2; `testdata/membership/removed_leader_is_still_needed.txt`). It then leads without counting
    /// itself, and steps down when the configuration is committed.
    ///
    /// Configurations that are committed but not applied do not matter here, unlike in etcd (etcd#12133): a
    /// configuration is in force as soon as it is in the log, so votes are never counted by an older one.
    pub(super) fn may_campaign(&self) -> bool {
        let shared = &self.shared;
        // After a restart, `commit` can be older than the configuration that made this node a voter.
        let was_voter = || {
            !shared.is_configuration_committed()
                && shared.configurations.since(shared.commit).any(|known| known.is_voter(shared.id()))
        };
        let is_voter = shared.is_voter() || crate::mutant!("learner-campaigns");
        !matches!(self.role, Role::Leader(_))
            && !self.is_damaged()
            && (is_voter || (was_voter() && !crate::mutant!("removed-needed")))
            && !shared.log.is_restarting()
    }

    /// The configuration that counts votes: the newest in the log (§4.1).
    fn voting_configuration(&self) -> &Configuration {
        let configurations = &self.shared.configurations;
        let applied = crate::mutant!("unapplied-campaign").then(|| configurations.at(self.shared.applied));
        applied.flatten().unwrap_or_else(|| configurations.current())
    }

    /// Asks the voters whether they would vote for this node in the next term (§9.6). No node's term changes yet.
    fn begin_pre_vote(&mut self) {
        let term = self.shared.term();
        let id = self.shared.id();
        let is_early = matches!(&self.role, Role::Follower(follower) if follower.timer.is_shortened);
        let cause = if is_early { Cause::Evidence } else { Cause::Timeout };
        let mut campaign = Campaign::new(self.shared.draw_timer(), cause);
        campaign.record(id, true);
        self.enter(term, Role::PreCandidate(campaign));
        for peer in self.other_voters() {
            self.ask_for_vote(peer);
        }
        self.count_votes();
    }

    /// Starts a new term as its candidate (§3.4). The node's own vote counts when it is on disk: see `count_own_vote`.
    ///
    /// If a leader asked for this election, it gets a vote request even if it is not a voter any more, so that it
    /// learns of the new term.
    fn begin_election(&mut self, cause: Cause) {
        let asker = self.leader().filter(|_| cause == Cause::Transfer);
        let term = self.shared.term().next();
        let campaign = Campaign::new(self.shared.draw_timer(), cause);
        self.enter(term, Role::Candidate(campaign));
        self.shared.hard_state.voted_for = Some(self.shared.id());
        let mut voters = self.other_voters();
        voters.extend(asker.filter(|asker| !voters.contains(asker)));
        for peer in voters {
            self.ask_for_vote(peer);
        }
    }

    fn ask_for_vote(&mut self, peer: NodeId) {
        let last = self.shared.log.last();
        match &self.role {
            Role::PreCandidate(_) => {
                let next_term = self.shared.term().next();
                self.shared.send(peer, MessageBody::PreVote { next_term, last });
            }
            Role::Candidate(campaign) => {
                let leadership_transfer = campaign.cause == Cause::Transfer;
                self.shared.promise(peer, MessageBody::RequestVote { last, leadership_transfer });
            }
            Role::Follower(_) | Role::Leader(_) => {}
        }
    }

    /// Asks a voter again when it connects, because the first request may not have reached it.
    pub(super) fn ask_again(&mut self, peer: NodeId) {
        if let Role::PreCandidate(campaign) | Role::Candidate(campaign) = &self.role
            && !campaign.has_answered(peer)
            && self.other_voters().contains(&peer)
        {
            crate::sometimes!("election/vote-request-repeated");
            self.ask_for_vote(peer);
        }
    }

    pub(super) fn other_voters(&self) -> Vec<NodeId> {
        let id = self.shared.id();
        let configuration = self.voting_configuration();
        configuration.members().into_iter().filter(|&m| m != id && configuration.is_voter(m)).collect()
    }

    /// Counts a candidate's own vote when it is durable (rule 1).
    pub(super) fn count_own_vote(&mut self) {
        let is_durable = self.shared.hard_state_durable == self.shared.hard_state;
        if matches!(self.role, Role::Candidate(_)) && is_durable {
            self.record_vote(self.shared.id(), true);
        }
    }

    /// Records a vote or pre-vote, and acts on the result.
    fn record_vote(&mut self, mut from: NodeId, granted: bool) {
        let (Role::PreCandidate(campaign) | Role::Candidate(campaign)) = &mut self.role else { return };
        if crate::mutant!("dup-vote") && granted && campaign.granted().contains(&from) {
            let members = self.shared.configurations.current().members();
            from = members.into_iter().find(|id| !campaign.has_answered(*id)).unwrap_or(from);
        }
        campaign.record(from, granted);
        self.count_votes();
    }

    fn count_votes(&mut self) {
        let configuration = self.voting_configuration();
        let (campaign, is_real) = match &self.role {
            Role::PreCandidate(campaign) => (campaign, false),
            Role::Candidate(campaign) => (campaign, true),
            Role::Follower(_) | Role::Leader(_) => return,
        };
        match campaign.result(configuration) {
            VoteResult::Won if is_real => self.become_leader(campaign.timer.elapsed),
            VoteResult::Won => self.begin_election(campaign.cause),
            VoteResult::Lost => {
                crate::sometimes!("election/lost");
                self.become_follower(self.shared.term(), None);
            }
            VoteResult::Pending => self.end_split_vote(),
        }
    }

    /// For the simulator's reports: the state in which this node answers `message`, if that asks for a pre-vote.
    #[cfg(all(madsim, feature = "node"))]
    pub(crate) fn describe_pre_vote(&self, message: &super::Message) -> Option<String> {
        let MessageBody::PreVote { last, .. } = message.body else { return None };
        Some(format!(
            "is asked for a pre-vote by {} last={last} own_last={} hears_leader={} is_bound={} is_voter={} is_state_behind={}",
            message.from,
            self.log_to_match(),
            self.hears_leader(),
            self.shared.clock.is_bound(),
            self.shared.is_voter(),
            self.shared.is_state_behind()
        ))
    }

    /// Answers whether this node would vote for the sender. Changes neither its term nor its vote (§9.6).
    pub(super) fn on_pre_vote(&mut self, from: NodeId, next_term: Term, last: LogId) {
        let is_kept = self.hears_leader() || self.shared.clock.is_bound();
        let granted = next_term > self.shared.term()
            && !is_kept
            && self.is_up_to_date(last)
            && !self.takes_precedence(from, last);
        self.shared.respond(from, MessageBody::PreVoteResponse { next_term, granted });
        if !self.is_up_to_date(last) && self.must_campaign_as_learner() {
            self.begin_pre_vote();
        }
    }

    /// A voter may hold an uncommitted configuration that promotes this learner. It needs the learner's vote, but the learner's log is
    /// newer. It also refuses its own vote to the voters with shorter logs. Then only this learner can win.
    ///
    /// So if nobody was elected for long, the learner stands itself, like a removed node: it does not count its own vote, and hands over
    /// once it has committed an entry (`testdata/membership/learner_is_needed_as_leader.txt`).
    fn must_campaign_as_learner(&mut self) -> bool {
        let ticks_min = self.shared.config.election_timeout_ticks.saturating_mul(LEARNER_PATIENCE_TIMEOUTS);
        let has_waited = self.role.timer().is_some_and(|timer| timer.elapsed >= ticks_min);
        let shared = &self.shared;
        has_waited
            && shared.configurations.current().learners.contains(&shared.id())
            && !self.is_damaged()
            && !shared.log.is_restarting()
            && !shared.clock.is_bound()
            && !crate::mutant!("learner-needed")
    }

    pub(super) fn on_pre_vote_response(&mut self, from: NodeId, next_term: Term, granted: bool) {
        let is_current = matches!(self.role, Role::PreCandidate(_)) && next_term == self.shared.term().next();
        if is_current || crate::mutant!("stale-votes") {
            self.record_vote(from, granted);
        }
    }

    /// Grants or refuses a vote (§3.4): one vote per term, and only to a log that is at least as up to date (§3.6.1).
    ///
    /// A node votes even if its own configuration does not list it as a voter. It may have become a voter without
    /// knowing yet, and the candidate counts votes by a configuration that is at least as new (§4.2.2, etcd#10998).
    ///
    /// A node that promised a lease votes only for a candidate that the leader itself asked to take over (§6.4.1, see
    /// `lease`).
    pub(super) fn on_request_vote(
        &mut self,
        from: NodeId,
        term: Term,
        last: LogId,
        leadership_transfer: bool,
    ) {
        let voted_for = self.shared.hard_state.voted_for;
        let is_free = voted_for == Some(from) || (voted_for.is_none() && self.leader().is_none());
        let is_bound = self.shared.clock.is_bound() && !leadership_transfer;
        let granted = is_free && !is_bound && self.is_up_to_date(last);
        if !granted {
            crate::sometimes!("election/vote-refused");
            self.shared.respond(from, MessageBody::VoteResponse { granted });
            return;
        }
        self.shared.hard_state = HardState { term, voted_for: Some(from) };
        if voted_for.is_none() {
            self.shared.tell(Event::VoteGranted { to: from, term });
        }
        match &mut self.role {
            Role::Follower(follower) if follower.leader.is_none() => follower.timer.elapsed = 0,
            // This node supports another candidate now, so it ends its own campaign.
            Role::PreCandidate(_) => {
                crate::sometimes!("election/pre-candidate-grants-vote");
                self.become_follower(term, None);
            }
            _ => {}
        }
        if crate::mutant!("vote-nosync") {
            self.shared.send(from, MessageBody::VoteResponse { granted });
        } else {
            self.shared.promise(from, MessageBody::VoteResponse { granted });
        }
    }

    /// Counts a vote. `observe_term` has dropped votes of other terms.
    pub(super) fn on_vote_response(&mut self, from: NodeId, granted: bool) {
        if matches!(self.role, Role::Candidate(_)) {
            self.record_vote(from, granted);
        }
    }

    /// Whether a log that ends at `last` is at least as up to date as this node's (§3.6.1): the later last term wins,
    /// or in the same term the longer log. Entries that this node lost to damage count as if it still had them.
    fn is_up_to_date(&self, last: LogId) -> bool {
        let own = self.log_to_match();
        if crate::mutant!("learner-mute") && !self.shared.is_voter() {
            return false;
        }
        if crate::mutant!("loading-mute") && self.shared.is_state_behind() {
            return false;
        }
        if crate::mutant!("logcmp") {
            return (last.index, last.term) >= (own.index, own.term);
        }
        (last.term, last.index) >= (own.term, own.index)
    }

    /// Whether this node leads, or has heard from a leader within the shortest election timeout (§4.2.3).
    pub(super) fn hears_leader(&self) -> bool {
        match &self.role {
            Role::Follower(follower) => {
                follower.leader.is_some()
                    && !follower.is_cut_off
                    && follower.timer.elapsed < self.shared.config.election_timeout_ticks
            }
            Role::PreCandidate(_) | Role::Candidate(_) => false,
            Role::Leader(_) => true,
        }
    }

    /// Follows the leader that sent a message, and restarts the election timer.
    pub(super) fn follow(&mut self, leader: NodeId) {
        if self.leader() != Some(leader) {
            self.become_follower(self.shared.term(), Some(leader));
        }
        if let Role::Follower(follower) = &mut self.role {
            follower.timer.elapsed = 0;
            follower.is_cut_off = false;
            if follower.timer.is_shortened {
                follower.timer = self.shared.draw_timer();
            }
        }
    }

    /// Steps down if no quorum has answered for an election timeout (check-quorum, §6.2). A new leader gets the same
    /// time to receive its first answers, or more if its votes were slow. Shown in `testdata/election/check_quorum.txt`.
    pub(super) fn check_quorum(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        leader.grace_ticks = leader.grace_ticks.saturating_sub(1);
        if leader.grace_ticks > 0 && !crate::mutant!("no-first-answer-grace") {
            return;
        }
        let id = self.shared.id();
        let timeout_ticks = self.shared.config.election_timeout_ticks;
        let is_heard = |peer: NodeId| {
            peer == id
                || leader.progress.get(&peer).is_some_and(|progress| progress.silent_ticks < timeout_ticks)
        };
        if !quorum::agrees(self.shared.configurations.current(), is_heard) {
            crate::sometimes!("election/leader-lost-quorum");
            self.become_follower(self.shared.term(), None);
        }
    }

    pub(super) fn become_follower(&mut self, term: Term, leader: Option<NodeId>) {
        let timer = self.shared.draw_timer();
        self.enter(term, Role::Follower(Follower::new(leader, timer)));
    }

    /// The only function that changes role or term. Everything that belonged to the old role is dropped with it (rule
    /// 8), and a new term starts without a vote.
    pub(super) fn enter(&mut self, term: Term, role: Role) {
        let (old_term, old_leader) = (self.shared.term(), self.leader());
        assert!(term >= old_term, "the term must not decrease from {old_term} to {term}");
        if term > old_term {
            self.shared.hard_state = HardState { term, voted_for: None };
            self.shared.leaderless_terms = self.shared.leaderless_terms.saturating_add(1);
        }
        let old = std::mem::replace(&mut self.role, role);
        if old.name() != self.role.name() || term > old_term {
            self.shared.tell(Event::RoleChanged { role: self.role.name(), term });
        }
        let leader = self.leader();
        if let Some(leader) = leader {
            self.shared.leaderless_terms = 0;
            self.shared.priorities.note_leader(leader);
        } else if term > old_term {
            self.back_off(0);
        } else if let (Role::Candidate(lost), Role::Follower(_)) = (&old, &self.role) {
            self.back_off(lost.timer.elapsed);
        }
        if leader != old_leader || (leader.is_some() && term > old_term) {
            self.shared.tell(Event::LeaderChanged { leader, term });
        }
        self.shared.outbox.send_snapshots.clear();
        self.end_reads(old);
    }
}

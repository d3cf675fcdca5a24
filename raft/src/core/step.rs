//! Validates incoming messages, applies the term rule, and calls the right handler.
//!
//! The term rule (§3.3) is implemented only here. Pre-vote, stickiness and check-quorum (§9.6, §4.2.3, §6.2) need
//! exceptions from "adopt a later term, reject an earlier one". `observe_term` lists them.

use super::Raft;
use super::error::StepError;
use super::message::{Message, MessageBody};
use super::role::Role;
use super::types::{Entry, Index, LogId, NodeId, Payload, SnapshotMeta, Space, Term};

/// The largest valid term or index. Adding to it cannot overflow.
const NUMBER_MAX: u64 = u64::MAX / 2;

impl MessageBody {
    /// Whether only the leader of the message's term sends this. Any member can send a snapshot.
    fn comes_from_leader(&self) -> bool {
        matches!(self, Self::AppendEntries { .. } | Self::Heartbeat { .. } | Self::TimeoutNow)
    }
}

impl Raft {
    pub(super) fn on_message(&mut self, message: Message) -> Result<(), StepError> {
        self.check_message(&message)?;
        if self.observe_term(&message) {
            self.dispatch(message);
        }
        Ok(())
    }

    /// Rejects messages that no correct peer sends, before anything is changed.
    fn check_message(&self, message: &Message) -> Result<(), StepError> {
        let shared = &self.shared;
        if message.to != shared.id() {
            return Err(StepError::NotForThisNode(message.to));
        }
        if message.from == shared.id() {
            return Err(StepError::FromThisNode);
        }
        if message.term.0 > NUMBER_MAX {
            return Err(StepError::OutOfRange);
        }
        if message.body.compares_states() {
            return Err(StepError::ComparesStates);
        }
        let is_current = message.term == shared.term();
        if is_current && message.body.comes_from_leader() {
            self.check_leader(message.term, message.from)?;
        }
        match &message.body {
            MessageBody::PreVote { next_term, .. } if *next_term != message.term.next() => {
                Err(StepError::PreVoteTerm { term: message.term, next_term: *next_term })
            }
            MessageBody::AppendEntries { prev, entries, .. } => check_entries(message.term, *prev, entries),
            MessageBody::Heartbeat { commit, matched, .. } if *commit > matched.index => {
                Err(StepError::BeyondLog { index: *commit, last: matched.index })
            }
            MessageBody::Heartbeat { matched, .. }
                if matched.index.0 > NUMBER_MAX || matched.term > message.term =>
            {
                Err(StepError::OutOfRange)
            }
            MessageBody::InstallSnapshot { meta } => check_snapshot(message.term, meta),
            MessageBody::AppendAccepted { matched } if is_current => self.check_accepted(*matched),
            MessageBody::HeartbeatResponse { round, .. } if is_current => self.check_round(*round),
            _ => Ok(()),
        }
    }

    /// Each term has at most one leader (§3.6.3, Election Safety).
    fn check_leader(&self, term: Term, other: NodeId) -> Result<(), StepError> {
        match self.leader() {
            Some(known) if known != other => Err(StepError::TwoLeaders { term, known, other }),
            _ => Ok(()),
        }
    }

    fn check_accepted(&self, matched: Index) -> Result<(), StepError> {
        let last = self.shared.log.last_index();
        match &self.role {
            Role::Leader(_) if matched > last => Err(StepError::BeyondLog { index: matched, last }),
            _ => Ok(()),
        }
    }

    fn check_round(&self, round: u64) -> Result<(), StepError> {
        match &self.role {
            Role::Leader(leader) if round > leader.reads.round => Err(StepError::RoundNotBegun(round)),
            _ => Ok(()),
        }
    }

    /// The term rule (§3.3): adopts a later term in any role; rejects a message of an earlier one and tells the sender.
    /// Returns whether to handle the message.
    ///
    /// The exceptions:
    /// - A pre-vote changes no term. It is always answered. A refusal contains this node's own term, so that later
    ///   terms spread (§9.6, etcd#8501; `testdata/election/pre_vote_spreads_the_term.txt`).
    /// - The answer to a pre-vote names its request by `next_term`. A voter of an earlier term may grant one and stay
    ///   in its term (`testdata/election/pre_vote_response_of_an_earlier_term.txt`).
    /// - A vote request is dropped while this node hears from a leader or has promised it a lease, unless that leader
    ///   asked for the election (§4.2.3, §6.4.1, §3.10; `testdata/election/leader_stickiness.txt`).
    /// - A snapshot of an earlier term is used: its entries are committed and stay so (`install`).
    /// - A leader of an earlier term gets an answer, so that it steps down and this node can follow the next leader.
    ///   Otherwise a node with a later term could be shut out by the rules above
    ///   (`testdata/election/stale_leader_learns_the_term.txt`).
    fn observe_term(&mut self, message: &Message) -> bool {
        let term = self.shared.term();
        if let MessageBody::PreVote { .. } = message.body {
            return true;
        }
        if message.term < term {
            crate::sometimes!("election/message-of-earlier-term");
            self.report_later_term(message);
            let is_outdated_ack = self.is_ack_of_replaced_entry(message);
            if is_outdated_ack {
                crate::sometimes!("replication/ack-of-replaced-entry");
            }
            let is_vote = matches!(message.body, MessageBody::VoteResponse { .. });
            return matches!(
                message.body,
                MessageBody::PreVoteResponse { .. } | MessageBody::InstallSnapshot { .. }
            ) || (is_vote && crate::mutant!("stale-votes"))
                || (is_outdated_ack && crate::mutant!("stale-ack"));
        }
        if message.term == term {
            return true;
        }
        let is_regular = matches!(message.body, MessageBody::RequestVote { leadership_transfer: false, .. });
        if is_regular && (self.hears_leader() || self.shared.clock.is_bound()) {
            crate::sometimes!("election/candidate-ignored");
            return false;
        }
        if crate::mutant!("prevote-term") && matches!(message.body, MessageBody::PreVoteResponse { .. }) {
            return true;
        }
        let leader = message.body.comes_from_leader().then_some(message.from);
        self.become_follower(message.term, leader);
        true
    }

    /// Whether this node leads again, and the message acknowledges an entry of its earlier term that was replaced since.
    fn is_ack_of_replaced_entry(&self, message: &Message) -> bool {
        let MessageBody::AppendAccepted { matched } = message.body else { return false };
        matches!(self.role, Role::Leader(_)) && self.shared.log.term_at(matched) > Some(message.term)
    }

    /// Answers a message of an earlier term if its sender would otherwise continue in that term.
    ///
    /// The answer must say nothing except its term. When it arrives, the sender may lead or be a candidate in this very
    /// term, and could mistake it for the answer to a new request (rule 6). So it uses round 0, which no request has.
    /// Shown in `testdata/reads/old_round_does_not_confirm_a_read.txt`.
    fn report_later_term(&mut self, message: &Message) {
        let is_request = matches!(message.body, MessageBody::RequestVote { .. });
        if is_request || message.body.comes_from_leader() {
            let space = Space::Ample;
            let body = MessageBody::HeartbeatResponse {
                round: 0,
                leased: false,
                space,
                damaged: false,
                state_behind: false,
            };
            self.shared.respond(message.from, body);
        }
    }

    /// Passes a message of the current term, or a pre-vote, to its handler.
    fn dispatch(&mut self, message: Message) {
        let Message { from, term, body, .. } = message;
        if body.comes_from_leader() {
            self.follow(from);
        }
        match body {
            MessageBody::PreVote { next_term, last } => self.on_pre_vote(from, next_term, last),
            MessageBody::PreVoteResponse { next_term, granted } => {
                self.on_pre_vote_response(from, next_term, granted);
            }
            MessageBody::RequestVote { last, leadership_transfer } => {
                self.on_request_vote(from, term, last, leadership_transfer);
            }
            MessageBody::VoteResponse { granted } => self.on_vote_response(from, granted),
            MessageBody::AppendEntries { prev, entries, commit } => {
                self.on_append_entries(from, prev, entries, commit);
            }
            MessageBody::AppendAccepted { matched } => self.on_append_accepted(from, matched),
            MessageBody::AppendRejected { prev_index, hint, damaged } => {
                self.on_append_rejected(from, prev_index, hint, damaged);
            }
            MessageBody::Heartbeat { commit, matched, round, lease } => {
                self.on_heartbeat(from, (commit, matched), round, lease);
            }
            MessageBody::HeartbeatResponse { round, leased, space, damaged, state_behind } => {
                self.on_heartbeat_response(from, round, leased, space, damaged);
                if let Some(progress) = self.progress_of(from)
                    && round >= progress.acked_round
                {
                    progress.state_behind = state_behind;
                }
            }
            MessageBody::InstallSnapshot { meta } => self.on_install_snapshot(meta),
            MessageBody::TimeoutNow => self.on_timeout_now(),
            MessageBody::ReadIndex { context } => self.on_forwarded_read(from, context),
            MessageBody::ReadIndexResponse { context, index } => self.on_read_answer(context, index),
            // Already rejected by `check_message`.
            MessageBody::CompareHashes { .. }
            | MessageBody::HashesCompared(_)
            | MessageBody::StateCondemned { .. } => {}
            MessageBody::SnapshotWanted { .. } | MessageBody::KeepLog { .. } => {}
        }
    }
}

/// Entries must be contiguous after `prev`, their terms must not decrease or exceed the leader's (rule 5), and their
/// configurations must be valid.
fn check_entries(term: Term, prev: LogId, entries: &[Entry]) -> Result<(), StepError> {
    if prev.index.0 > NUMBER_MAX {
        return Err(StepError::OutOfRange);
    }
    let mut before = prev;
    for entry in entries {
        let at = entry.log_id();
        let is_valid = match &entry.payload {
            Payload::Configuration(configuration) => configuration.check().is_ok(),
            Payload::Noop | Payload::Command(_) => true,
        };
        if at.index != before.index.next() || at.term < before.term || !is_valid {
            return Err(StepError::BrokenEntries { at });
        }
        before = at;
    }
    if before.term > term {
        return Err(StepError::BrokenEntries { at: before });
    }
    Ok(())
}

fn check_snapshot(term: Term, meta: &SnapshotMeta) -> Result<(), StepError> {
    if meta.last.index.0 > NUMBER_MAX {
        return Err(StepError::OutOfRange);
    }
    if meta.last.term > term || meta.configuration.check().is_err() {
        return Err(StepError::BrokenSnapshot(meta.last));
    }
    Ok(())
}

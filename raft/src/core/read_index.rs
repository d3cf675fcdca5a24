//! Linearizable reads without log entries (§6.4).
//!
//! A leader may have been replaced without knowing it. So when a read arrives, the leader records its commit index.
//! Then it sends a round of heartbeats that *starts after* the read arrived. If a quorum answers that it still follows
//! this leader, no later leader had committed anything before the read arrived (rule 13). Reads that arrive together
//! share a round, and a few rounds can be in progress at once. With a lease, no round is needed (`lease`).
//!
//! A new leader does not know the commit index until its no-op is committed, so its reads wait for that (rule 7). If
//! the leader steps down first, the read ends with `index: None`.
//!
//! Other members, including learners, ask the leader for the index, and answer from their own state when they have
//! applied that far (§6.4). All reads that arrive before a Ready share one request, which the leader treats like a read
//! of its own. That takes two round trips, which may be longer than an election timeout. So a request without an answer is
//! repeated, and an answer also holds for all earlier requests, whose reads had arrived before. The reads end with
//! `index: None` if the member's leader changes, if the leader refuses, or if it has not answered for a long time.
//!
//! Shown in `testdata/reads/`.

use super::Raft;
use super::message::MessageBody;
use super::outcome::Reason;
use super::quorum;
use super::ready::ReadState;
use super::role::{Leader, PendingRead, ReadIndexRequest, Role};
use super::shared::Shared;
use super::types::{Index, NodeId};

/// How many rounds can be in progress at once. With only one, a read would wait half a round for its own to start.
const ROUNDS_OPEN_MAX: u64 = 2;

/// For how many election timeouts a member waits for the leader's answer.
const ANSWER_TIMEOUTS_MAX: u32 = 12;

impl Raft {
    pub(super) fn on_read_index(&mut self, context: u64) -> Result<(), Reason> {
        let reads_max = self.shared.config.reads_pending_max;
        match &mut self.role {
            Role::Leader(_) => self.begin_read(None, context),
            Role::Follower(follower) if follower.leader.is_some() => {
                if follower.reads.len() >= reads_max {
                    return Err(Reason::Overloaded);
                }
                follower.reads.unsent.push(context);
                Ok(())
            }
            _ => Err(Reason::NotLeader { leader: None }),
        }
    }

    /// Another member asks how far it must have applied.
    pub(super) fn on_forwarded_read(&mut self, from: NodeId, context: u64) {
        if self.begin_read(Some(from), context).is_err() {
            crate::sometimes!("reads/forwarded-read-refused");
            self.shared.respond(from, MessageBody::ReadIndexResponse { context, index: None });
        }
    }

    fn begin_read(&mut self, asker: Option<NodeId>, context: u64) -> Result<(), Reason> {
        let has_lease = self.has_lease();
        let Role::Leader(leader) = &mut self.role else {
            return Err(Reason::NotLeader { leader: None });
        };
        if leader.reads.pending.len() >= self.shared.config.reads_pending_max {
            return Err(Reason::Overloaded);
        }
        if has_lease || crate::mutant!("local-read") {
            crate::sometimes!("reads/by-lease");
            let index = self.shared.commit;
            decide(&mut self.shared, asker, context, index);
            return Ok(());
        }
        let first_index = if crate::mutant!("read-noop") { Index::ZERO } else { leader.first_index };
        let index = self.shared.commit.max(first_index);
        let round = leader.reads.round + 1;
        leader.reads.pending.push_back(PendingRead { asker, context, index, round });
        Ok(())
    }

    /// Answers the reads whose round a quorum has answered and whose index is committed.
    pub(super) fn advance_reads(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        let id = self.shared.id();
        let current = self.shared.configurations.current();
        let answered = |peer| {
            if peer == id || (crate::mutant!("read-quorum") && current.voters.last() == Some(&peer)) {
                return leader.reads.round;
            }
            leader.progress.get(&peer).map_or(0, |progress| progress.acked_round)
        };
        let is_open = leader.reads.confirmed < leader.reads.round;
        let confirmed = if is_open { quorum::reached(current, answered) } else { None };
        let reads = &mut leader.reads;
        reads.confirmed = reads.confirmed.max(confirmed.unwrap_or(0));
        let (confirmed, commit) = (reads.confirmed, self.shared.commit);
        while let Some(read) =
            reads.pending.pop_front_if(|read| read.round <= confirmed && read.index <= commit)
        {
            decide(&mut self.shared, read.asker, read.context, read.index);
        }
    }

    /// Whether reads wait to be sent to the leader.
    pub(super) fn wants_read_index(&self) -> bool {
        matches!(&self.role, Role::Follower(follower) if !follower.reads.unsent.is_empty())
    }

    /// Asks the leader, once for all reads that have arrived since the last Ready.
    pub(super) fn send_read_index(&mut self) {
        let Role::Follower(follower) = &mut self.role else { return };
        let Some(leader) = follower.leader.filter(|_| !follower.reads.unsent.is_empty()) else { return };
        let number = self.shared.next_read_request;
        self.shared.next_read_request = number.wrapping_add(1);
        let contexts = std::mem::take(&mut follower.reads.unsent);
        crate::sometimes!("reads/forwarded");
        follower.reads.sent.push_back(ReadIndexRequest { number, contexts, ticks: 0 });
        self.shared.respond(leader, MessageBody::ReadIndex { context: number });
    }

    pub(super) fn on_read_answer(&mut self, number: u64, index: Option<Index>) {
        let Role::Follower(follower) = &mut self.role else { return };
        let sent = &mut follower.reads.sent;
        let Some(at) = sent.iter().position(|request| request.number == number) else { return };
        let first = if index.is_some() { 0 } else { at };
        answer(&mut self.shared, sent.drain(first..=at).flat_map(|request| request.contexts), index);
    }

    /// Repeats the newest request after each election timeout, and gives up those that are too old.
    pub(super) fn tick_forwarded_reads(&mut self) {
        let Role::Follower(follower) = &mut self.role else { return };
        let timeout_ticks = self.shared.config.election_timeout_ticks;
        for request in &mut follower.reads.sent {
            request.ticks += 1;
        }
        let timeouts = if crate::mutant!("read-impatient") { 1 } else { ANSWER_TIMEOUTS_MAX };
        let ticks_max = timeout_ticks.saturating_mul(timeouts);
        while let Some(request) = follower.reads.sent.pop_front_if(|request| request.ticks >= ticks_max) {
            answer(&mut self.shared, request.contexts, None);
        }
        if let (Some(leader), Some(newest)) = (follower.leader, follower.reads.sent.back())
            && newest.ticks.is_multiple_of(timeout_ticks)
        {
            self.shared.respond(leader, MessageBody::ReadIndex { context: newest.number });
        }
    }

    /// Ends all reads of the old role.
    pub(super) fn end_reads(&mut self, old: Role) {
        let shared = &mut self.shared;
        match old {
            Role::Leader(leader) => {
                let own = leader.reads.pending.into_iter().filter(|read| read.asker.is_none());
                answer(shared, own.map(|read| read.context), None);
            }
            Role::Follower(follower) => {
                let sent = follower.reads.sent.into_iter().flat_map(|request| request.contexts);
                answer(shared, sent.chain(follower.reads.unsent), None);
            }
            Role::PreCandidate(_) | Role::Candidate(_) => {}
        }
    }
}

/// Answers the asker: this node's caller or another member.
fn decide(shared: &mut Shared, asker: Option<NodeId>, context: u64, index: Index) {
    match asker {
        None => answer(shared, [context], Some(index)),
        Some(peer) => shared.respond(peer, MessageBody::ReadIndexResponse { context, index: Some(index) }),
    }
}

fn answer(shared: &mut Shared, contexts: impl IntoIterator<Item = u64>, index: Option<Index>) {
    let decided = contexts.into_iter().map(|context| ReadState { context, index });
    shared.outbox.reads.extend(decided);
}

impl Leader {
    /// Whether reads wait for a round, and one may start.
    pub(super) fn wants_round(&self) -> bool {
        let reads = &self.reads;
        reads.pending.back().is_some_and(|read| read.round > reads.round)
            && reads.round - reads.confirmed < crate::drawn!(ROUNDS_OPEN_MAX)
    }
}

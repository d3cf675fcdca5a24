//! Watches the event loop, and writes to the [journal](crate::why) what can explain an election or a stall.
//!
//! A message only updates a few numbers. Entries are rare: they need a change of leader, or a delay of half an election timeout.
//! Most delays are counted in ticks, which do not pass while the process is paused. So a pause does not look like a slow disk or a
//! silent peer.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::clock::Monotonic;
use crate::core::{Event, Index, Message, MessageBody, NodeId, Raft, ReadyNumber, Space, Term};
use crate::why::{Fact, Follower, Handover, Journal, Loss, Seconds, StepDown};

use super::options::NodeOptions;

/// An entry lists at most this many voters, so that it fits into its slot of the file.
const VOTERS_MAX: usize = 12;

/// A leader that closes its connections within this many election timeouts of a transfer has handed over in order to stop.
const LEAVING_TIMEOUTS: u64 = 1;

pub(super) struct Recorder {
    journal: Journal,
    id: NodeId,
    tick: Duration,
    timeout_ticks: u64,
    /// When the event loop last read the clock.
    now: Monotonic,
    ticks: u64,
    leader: Option<NodeId>,
    /// The term of the last known leader, and its last round of heartbeats.
    term: Term,
    round: u64,
    /// When the leader was last heard, by the clock and in ticks.
    heard: (Monotonic, u64),
    /// Whether the connection to the leader broke after that.
    is_closed: bool,
    /// The newest term and round of any heartbeat. It arrives before the event that names its sender as the leader.
    newest: (Term, u64),
    /// The last term whose election a leader has asked for.
    transfer_term: Term,
    /// Whether the transfer that is about to begin was requested.
    is_requested: bool,
    /// The leader that has handed over, and the tick until which it counts as leaving.
    leaving: Option<(NodeId, u64)>,
    /// On a leader: the tick of each member's last answer, and the last round that it answered.
    answers: BTreeMap<NodeId, (u64, u64)>,
    write: Wait<ReadyNumber>,
    commit: Wait<Index>,
    /// The voters that `commit` waited for, when it had become long.
    behind: Vec<Follower>,
    /// The length of the last pause, and the tick at which it ended.
    pause: Option<(u64, u64)>,
    /// What this member knows about the end of the last leader.
    reason: String,
}

/// Counts the ticks for which the same thing is awaited.
#[derive(Default)]
struct Wait<T> {
    awaited: Option<T>,
    ticks: u64,
    since_round: u64,
}

/// A wait that is worth an entry.
struct LongWait {
    ticks: u64,
    since_round: u64,
    is_over: bool,
}

impl<T: PartialEq> Wait<T> {
    /// Reports a wait of `ticks_min` or more when it ends. It may never end, so it is also reported whenever it has quadrupled.
    fn tick(&mut self, awaited: Option<T>, round: u64, ticks_min: u64) -> Option<LongWait> {
        let is_over = awaited.is_none() || awaited != self.awaited;
        let wait = LongWait { ticks: self.ticks + 1, since_round: self.since_round, is_over };
        if is_over {
            *self = Self { awaited, ticks: 0, since_round: round };
            return (wait.ticks > ticks_min).then_some(wait);
        }
        self.ticks = wait.ticks;
        let times = wait.ticks / ticks_min;
        (times > 0 && wait.ticks == ticks_min * 4_u64.pow(times.ilog(4))).then_some(wait)
    }
}

impl Recorder {
    pub(super) fn new(journal: Journal, options: &NodeOptions, now: Monotonic) -> Self {
        journal.note(Fact::Started);
        Self {
            journal,
            id: options.core.id,
            tick: options.tick,
            timeout_ticks: options.core.election_timeout_ticks.into(),
            now,
            ticks: 0,
            leader: None,
            term: Term::default(),
            round: 0,
            heard: (now, 0),
            is_closed: false,
            newest: Default::default(),
            transfer_term: Term::default(),
            is_requested: false,
            leaving: None,
            answers: BTreeMap::new(),
            write: Wait::default(),
            commit: Wait::default(),
            behind: Vec::new(),
            pause: None,
            reason: "this member has started".to_owned(),
        }
    }

    pub(super) const fn journal(&self) -> &Journal {
        &self.journal
    }

    /// What this member knows about the end of the last leader, for the log.
    pub(super) fn reason(&self) -> &str {
        &self.reason
    }

    fn ms(&self, ticks: u64) -> u64 {
        (self.tick.as_micros() as u64).saturating_mul(ticks) / 1000
    }

    /// The shortest delay that is worth an entry.
    fn long_ticks(&self) -> u64 {
        self.timeout_ticks.div_ceil(2).max(2)
    }

    fn leads(&self) -> bool {
        self.leader == Some(self.id)
    }

    fn set_position(&mut self, term: Term, round: u64) {
        (self.term, self.round) = (term, round);
        self.journal.set_position(term, round);
    }

    /// The event loop has read the clock, which it does at least once per tick.
    pub(super) fn observe_time(&mut self, now: Monotonic) {
        let gap = now.since(std::mem::replace(&mut self.now, now));
        if gap <= self.tick {
            return;
        }
        let ms = gap.as_millis() as u64;
        if ms > self.ms(self.long_ticks()) && !crate::mutant!("why-pause-unseen") {
            tracing::warn!(id = %self.id, "this process did not run for {}", Seconds(ms));
            self.pause = Some((ms, self.ticks));
            self.journal.note(Fact::Paused { ms });
        }
    }

    /// `write` is the oldest write of the log that is not durable yet.
    pub(super) fn tick(&mut self, raft: &Raft, write: Option<ReadyNumber>) {
        self.ticks += 1;
        let (round, ticks_min) = (self.round, self.long_ticks());
        if let Some(LongWait { ticks, since_round, is_over }) = self.write.tick(write, round, ticks_min) {
            self.journal.note(Fact::SlowWrite { ms: self.ms(ticks), since_round, is_over });
        }
        let commit = Some(raft.commit()).filter(|commit| *commit < raft.last_log_id().index);
        if self.leads()
            && let Some(LongWait { ticks, since_round, is_over }) = self.commit.tick(commit, round, ticks_min)
        {
            if !is_over {
                let status = raft.status();
                let lacks =
                    |id| status.peers.iter().any(|peer| peer.id == id && peer.matched <= status.commit);
                self.behind = self.voters(raft).filter(|voter| lacks(voter.id)).collect();
            }
            let behind = self.behind.clone();
            self.journal.note(Fact::Stalled { ms: self.ms(ticks), since_round, is_over, behind });
        }
    }

    fn voters(&self, raft: &Raft) -> impl Iterator<Item = Follower> {
        let configuration = raft.configuration();
        let others = configuration.voters.union(&configuration.voters_outgoing).filter(|id| **id != self.id);
        others.take(VOTERS_MAX).map(|&id| {
            // A leader heard itself when it was elected.
            let (tick, round) = self.answers.get(&id).copied().unwrap_or((self.heard.1, 0));
            Follower { id, silent_ms: self.ms(self.ticks - tick), round }
        })
    }

    pub(super) fn sent(&mut self, message: &Message) {
        if let MessageBody::Heartbeat { round: round @ 1.., .. } = message.body
            && message.term == self.term
        {
            self.set_position(self.term, round);
        }
    }

    pub(super) fn received(&mut self, message: &Message) {
        let is_current = message.term == self.term;
        match message.body {
            MessageBody::TimeoutNow if is_current => self.transfer_term = message.term.next(),
            MessageBody::RequestVote { leadership_transfer: true, .. } => self.transfer_term = message.term,
            MessageBody::HeartbeatResponse { round, .. } if is_current => self.answered(message.from, round),
            MessageBody::AppendAccepted { .. } | MessageBody::AppendRejected { .. } if is_current => {
                self.answered(message.from, 0);
            }
            MessageBody::Heartbeat { round, .. } => {
                self.newest = self.newest.max((message.term, round));
                self.hear(message, round);
            }
            MessageBody::AppendEntries { .. } => self.hear(message, 0),
            _ => {}
        }
    }

    fn answered(&mut self, from: NodeId, round: u64) {
        if self.leads() {
            let last = self.answers.entry(from).or_default();
            *last = (self.ticks, last.1.max(round));
        }
    }

    fn hear(&mut self, message: &Message, round: u64) {
        if message.term != self.term {
            return;
        }
        let silent_ticks = self.ticks - self.heard.1;
        if silent_ticks >= self.long_ticks() {
            self.journal.note(Fact::Silence { ms: self.ms(silent_ticks) });
        }
        (self.heard, self.is_closed) = ((self.now, self.ticks), false);
        self.set_position(self.term, self.round.max(round));
    }

    pub(super) fn disconnected(&mut self, peer: NodeId) {
        self.is_closed |= self.leader == Some(peer);
        if self.leaving.take_if(|(id, _)| *id == peer).is_some_and(|(_, until)| self.ticks < until) {
            self.journal.note(Fact::Left { id: peer });
        }
    }

    /// The core has begun a transfer on request.
    pub(super) const fn transfer_requested(&mut self) {
        self.is_requested = true;
    }

    pub(super) fn event(&mut self, raft: &Raft, event: &Event) {
        match *event {
            Event::LeaderChanged { leader, term } => self.leader_changed(raft, leader, term),
            Event::TransferBegan { .. } => {
                let handover = if std::mem::take(&mut self.is_requested) {
                    Handover::Asked
                } else if raft.yields_to_priority() {
                    Handover::Priority
                } else if !raft.configuration().is_voter(self.id) {
                    Handover::NoVoter
                } else if raft.space() != Space::Ample {
                    Handover::LowSpace
                } else if raft.is_state_behind() {
                    Handover::StateBehind
                } else {
                    Handover::SlowWrite { ms: self.ms(self.write.ticks) }
                };
                self.journal.note(Fact::Transfer(handover));
            }
            _ => {}
        }
    }

    fn leader_changed(&mut self, raft: &Raft, leader: Option<NodeId>, term: Term) {
        let is_transfer = self.transfer_term == self.term.next() && term > self.term;
        match self.leader {
            Some(old) if old == self.id => self.step_down(raft, term > self.term, is_transfer),
            Some(old) => self.lose(raft, old, is_transfer),
            None => {}
        }
        let recent = |(_, tick): &(u64, u64)| self.ticks - tick <= 2 * self.timeout_ticks;
        if let Some((ms, _)) = self.pause.filter(recent).filter(|_| self.leader.is_some() && !is_transfer) {
            self.reason = format!("this process did not run for {}", Seconds(ms));
        }
        self.leader = leader;
        let Some(id) = leader else { return };
        self.set_position(term, if self.newest.0 == term { self.newest.1 } else { 0 });
        (self.heard, self.is_closed) = ((self.now, self.ticks), false);
        self.answers.clear();
        self.commit = Wait::default();
        self.journal.note(Fact::Leader { id });
    }

    fn step_down(&mut self, raft: &Raft, is_outdated: bool, is_transfer: bool) {
        let (is_voter, write_ms) = (raft.configuration().is_voter(self.id), self.ms(self.write.ticks + 1));
        let reason = match () {
            () if is_transfer => "this member handed over",
            () if is_outdated => "another member began a later term",
            () if self.write.ticks + 1 >= self.timeout_ticks => "this member's disk is slow",
            () if !is_voter => "this member is no voter any more",
            () => "this member ran, but no majority answered it",
        };
        self.reason = reason.to_owned();
        let voters = self.voters(raft).collect();
        self.journal.note(Fact::SteppedDown(StepDown {
            is_outdated,
            is_transfer,
            is_voter,
            write_ms,
            voters,
        }));
    }

    fn lose(&mut self, raft: &Raft, old: NodeId, is_transfer: bool) {
        let silent_ms = self.now.since(self.heard.0).as_millis() as u64;
        self.reason = match () {
            () if is_transfer => format!("{old} handed over"),
            () if self.is_closed => format!("the connection to {old} broke"),
            () => format!("{old} was silent for {}", Seconds(silent_ms)),
        };
        self.leaving = is_transfer.then_some((old, self.ticks + LEAVING_TIMEOUTS * self.timeout_ticks));
        let (is_closed, is_voter) = (self.is_closed, raft.configuration().is_voter(old));
        self.journal.note(Fact::LostLeader(Loss { silent_ms, is_closed, is_transfer, is_voter }));
    }
}

//! The roles and their data.
//!
//! The data of a role is dropped with it: votes with the candidacy, progress and reads with the leadership. So nothing
//! from an old term can be counted in a new one by mistake (rule 8).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::progress::Progress;
use super::quorum::{self, VoteResult};
use super::ready::{ReadyNumber, RoleName};
use super::types::{Configuration, Index, NodeId};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Role {
    Follower(Follower),
    PreCandidate(Campaign),
    Candidate(Campaign),
    Leader(Leader),
}

impl Role {
    pub(super) fn name(&self) -> RoleName {
        match self {
            Self::Follower(_) => RoleName::Follower,
            Self::PreCandidate(_) => RoleName::PreCandidate,
            Self::Candidate(_) => RoleName::Candidate,
            Self::Leader(_) => RoleName::Leader,
        }
    }

    /// The election timer. A leader has none.
    pub(super) fn timer(&mut self) -> Option<&mut Timer> {
        match self {
            Self::Follower(follower) => Some(&mut follower.timer),
            Self::PreCandidate(campaign) | Self::Candidate(campaign) => Some(&mut campaign.timer),
            Self::Leader(_) => None,
        }
    }
}

/// Counts ticks until the next election.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Timer {
    pub(super) elapsed: u32,
    /// Drawn at random for each new role, so that split votes do not repeat (§3.4).
    pub(super) timeout: u32,
    /// The timeout was shortened (`failover`). This happens once until the leader is heard or the role changes.
    pub(super) is_shortened: bool,
    /// How long the timer has stood still for the write of a term or vote (`timeout`).
    pub(super) write_ticks: u32,
}

impl Timer {
    pub(super) fn new(timeout: u32) -> Self {
        Self { elapsed: 0, timeout, is_shortened: false, write_ticks: 0 }
    }

    /// Lets the timeout pass after at most `ticks` more.
    pub(super) fn shorten(&mut self, ticks: u32) {
        self.timeout = self.timeout.min(self.elapsed.saturating_add(ticks));
        self.is_shortened = true;
    }

    /// Lets a timeout that was shortened pass this much later.
    pub(super) const fn postpone(&mut self, ticks: u32) {
        if self.is_shortened {
            self.timeout = self.timeout.saturating_add(ticks);
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Follower {
    /// The leader of this term, if known.
    pub(super) leader: Option<NodeId>,
    pub(super) timer: Timer,
    /// The connection to the leader broke, and the leader was not heard since.
    pub(super) is_cut_off: bool,
    pub(super) reads: ForwardedReads,
}

impl Follower {
    pub(super) fn new(leader: Option<NodeId>, timer: Timer) -> Self {
        Self { leader, timer, is_cut_off: false, reads: ForwardedReads::default() }
    }
}

/// Reads for which a follower requests the read index from the leader (§6.4).
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct ForwardedReads {
    /// Reads that arrived after the last Ready. They share the next request.
    pub(super) unsent: Vec<u64>,
    /// Requests to the leader that are not answered yet, oldest first.
    pub(super) sent: VecDeque<ReadIndexRequest>,
}

impl ForwardedReads {
    pub(super) fn len(&self) -> usize {
        self.unsent.len() + self.sent.iter().map(|request| request.contexts.len()).sum::<usize>()
    }
}

/// One request to the leader, for all reads that had arrived when it was sent.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ReadIndexRequest {
    /// This node's number for the request.
    pub(super) number: u64,
    pub(super) contexts: Vec<u64>,
    pub(super) ticks: u32,
}

/// An election or a pre-vote of this node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Campaign {
    votes: BTreeMap<NodeId, bool>,
    pub(super) timer: Timer,
    pub(super) cause: Cause,
}

/// Why a campaign began.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Cause {
    /// The election timeout has passed.
    Timeout,
    /// A follower had a reason not to wait for the whole timeout (`failover`).
    Evidence,
    /// The leader asked for it. Voters then ignore that they hear from a leader (§3.10).
    Transfer,
}

impl Campaign {
    pub(super) fn new(timer: Timer, cause: Cause) -> Self {
        Self { votes: BTreeMap::new(), timer, cause }
    }

    /// Records a vote. A second one from the same node changes nothing.
    pub(super) fn record(&mut self, from: NodeId, granted: bool) {
        self.votes.entry(from).or_insert(granted);
    }

    pub(super) fn has_answered(&self, voter: NodeId) -> bool {
        self.votes.contains_key(&voter)
    }

    /// Whether this voter has granted its vote, if it has answered.
    pub(super) fn vote_of(&self, voter: NodeId) -> Option<bool> {
        self.votes.get(&voter).copied()
    }

    pub(super) fn result(&self, configuration: &Configuration) -> VoteResult {
        quorum::vote_result(configuration, |id| self.vote_of(id))
    }

    pub(super) fn granted(&self) -> BTreeSet<NodeId> {
        self.votes.iter().filter(|(_, granted)| **granted).map(|(id, _)| *id).collect()
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Leader {
    /// All nodes that receive the log. Invariant: the members of the configuration and those in `leaving`, without this
    /// node.
    pub(super) progress: BTreeMap<NodeId, Progress>,
    /// Former members that do not know yet that they were removed. Invariant: not members, and all have progress.
    pub(super) leaving: BTreeMap<NodeId, Leaving>,
    /// The learners that become voters when they have caught up. Invariant: all have progress.
    pub(super) catching_up: BTreeMap<NodeId, CatchUp>,
    pub(super) transfer: Option<Transfer>,
    pub(super) lease: LeaseRounds,
    pub(super) stall: Stall,
    /// Ticks until check-quorum begins, because the first answers may take as long as the votes did.
    pub(super) grace_ticks: u32,
    /// Ticks until this leader may try again to transfer the leadership because its disk space is low.
    pub(super) ticks_until_space_transfer: u32,
    pub(super) ticks_since_heartbeat: u32,
    /// The index of the no-op that started this leadership. Until it is committed, the leader does not know the commit
    /// index (§6.4).
    pub(super) first_index: Index,
    pub(super) reads: Reads,
}

impl Leader {
    pub(super) fn new(progress: BTreeMap<NodeId, Progress>, first_index: Index) -> Self {
        Self {
            progress,
            leaving: BTreeMap::new(),
            catching_up: BTreeMap::new(),
            transfer: None,
            lease: LeaseRounds::default(),
            stall: Stall::default(),
            grace_ticks: 0,
            ticks_until_space_transfer: 0,
            ticks_since_heartbeat: 0,
            first_index,
            reads: Reads::default(),
        }
    }
}

/// A member that the configuration at `index` removes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Leaving {
    pub(super) index: Index,
    /// Ticks since that configuration was committed.
    pub(super) ticks: u32,
}

/// A round of catching up (§4.2.1): the learner must reach `goal`, the end of the log when the round started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct CatchUp {
    pub(super) goal: Index,
    pub(super) ticks: u32,
    /// The last round took less than an election timeout, and so has the current one until now.
    pub(super) is_close: bool,
    /// The last round of heartbeats before the learner was close. Its answers up to there describe an emptier disk.
    pub(super) last_round_while_behind: u64,
    /// For how many ticks the learner has been ready for its vote, up to an election timeout.
    pub(super) ready_ticks: u32,
    /// How many voters were silent or behind at the last tick.
    pub(super) missing_voters_before: usize,
}

/// A leadership transfer in progress (§3.10).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Transfer {
    pub(super) to: NodeId,
    pub(super) ticks: u32,
    /// Whether the target was asked to start an election.
    pub(super) is_asked: bool,
    /// Whether it began because the target has a higher priority.
    pub(super) is_for_priority: bool,
}

/// The rounds in which nodes promised a lease to the leader (§6.4.1).
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct LeaseRounds {
    /// The rounds that asked for promises, with their sending times. Invariant: both ascend.
    pub(super) sent: VecDeque<(u64, u64)>,
    /// The last round for which the leader itself made the promise.
    pub(super) own_round: u64,
    /// The leader has asked another node to take over, so promises of this term no longer count.
    pub(super) is_over: bool,
}

/// The oldest unfinished write, and how many ticks it has taken.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Stall {
    pub(super) oldest: Option<ReadyNumber>,
    pub(super) ticks: u32,
}

/// The reads of a leader, and the heartbeat rounds that confirm them (§6.4).
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Reads {
    /// The last round that was sent. Every heartbeat to all followers is a round.
    pub(super) round: u64,
    /// The last round that a quorum has answered. Invariant: `confirmed <= round`.
    pub(super) confirmed: u64,
    /// Invariant: rounds and indexes never decrease, and rounds are at most `round + 1`.
    pub(super) pending: VecDeque<PendingRead>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct PendingRead {
    /// The member that asked; `None` for this node's caller.
    pub(super) asker: Option<NodeId>,
    pub(super) context: u64,
    /// The index that must be applied before reading.
    pub(super) index: Index,
    /// The first round that starts after the read arrived.
    pub(super) round: u64,
}

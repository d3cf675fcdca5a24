//! Messages between members.
//!
//! Every response names the request that it answers (by term, `next_term`, `round` or `prev_index`), so that late and
//! duplicated responses can be recognised and dropped (rule 6).

use super::types::{Entry, Index, LogId, NodeId, SnapshotMeta, Space, Term};

/// The `round` of a heartbeat that only announces the commit index.
pub(super) const NO_ROUND: u64 = 0;

/// One message between two members.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Message {
    /// The sender.
    pub from: NodeId,
    /// The receiver.
    pub to: NodeId,
    /// The sender's current term (§3.3).
    pub term: Term,
    /// The content.
    pub body: MessageBody,
}

/// The kinds of message.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum MessageBody {
    /// Asks whether the receiver would vote for the sender in `next_term`. Changes no node's term (§9.6).
    PreVote {
        /// The term in which the sender would be a candidate: its own plus one.
        next_term: Term,
        /// The last entry of the sender's log.
        last: LogId,
    },
    /// The answer to a [`PreVote`](Self::PreVote).
    PreVoteResponse {
        /// The `next_term` of the request.
        next_term: Term,
        /// Whether the vote would be granted.
        granted: bool,
    },
    /// Asks for a vote in the message's term (§3.4).
    RequestVote {
        /// The last entry of the sender's log.
        last: LogId,
        /// Whether the old leader asked for this election (§3.10). If so, voters ignore that they hear from a leader.
        leadership_transfer: bool,
    },
    /// The answer to a [`RequestVote`](Self::RequestVote) of the same term.
    VoteResponse {
        /// Whether the vote was granted.
        granted: bool,
    },
    /// Entries to append after `prev`. Without entries, it finds where the logs match (§3.5).
    AppendEntries {
        /// The entry before `entries`.
        prev: LogId,
        /// Contiguous entries from `prev.index + 1`.
        entries: Vec<Entry>,
        /// The leader's commit index.
        commit: Index,
    },
    /// The receiver's log durably contains everything up to `matched`.
    AppendAccepted {
        /// At most `prev.index + entries.len()` of the request.
        matched: Index,
    },
    /// The log does not contain the request's `prev`.
    AppendRejected {
        /// The `prev.index` of the request.
        prev_index: Index,
        /// The last entry of the follower that could match: its index is at most `prev_index`, and its term at most
        /// that of `prev` (§3.5, which skips one term per conflict).
        hint: LogId,
        /// The follower lost entries that it had acknowledged, so its log may match less than before.
        damaged: bool,
    },
    /// Shows that the sender leads, and asks whether the receiver still follows it (§6.4).
    Heartbeat {
        /// The commit index, but at most the last entry that the receiver is known to have.
        commit: Index,
        /// The last entry that the receiver has acknowledged in this term. If the receiver does not have it any more,
        /// its disk lost it.
        matched: LogId,
        /// Counts the leader's heartbeats in its term. An answer confirms every read that arrived before this round was
        /// sent. With 0, the heartbeat only announces the commit index, and needs no answer.
        round: u64,
        /// Whether the leader asks for the promise of a [`Lease`](super::Lease).
        lease: bool,
    },
    /// The answer to a [`Heartbeat`](Self::Heartbeat).
    HeartbeatResponse {
        /// The `round` of the request. 0 answers no round: it only tells the sender of an outdated message that there
        /// is a later term.
        round: u64,
        /// Whether the receiver promised a [`Lease`](super::Lease). It does so only if its durable configuration has
        /// leases on, so that after a crash it remembers to wait for the end of the lease.
        leased: bool,
        /// How much disk space the follower has. Meaningless in an answer to round 0.
        space: Space,
        /// The follower lost entries that it had acknowledged. The leader asks how far its log still matches.
        damaged: bool,
        /// The leader must not hand over to this node, or promote it. It is set in three cases:
        ///
        /// - Its state machine is too far behind to serve clients.
        /// - It has a higher priority than the leader, but cannot lead now.
        /// - It is a joining learner that has not measured its disk.
        state_behind: bool,
    },
    /// A whole snapshot has arrived (§5.3).
    ///
    /// The file itself travels on its own stream. The receiving node passes this message to its core when the file is
    /// complete and verified. Any member may send a snapshot. If the sender is the leader, it gets the same answer as
    /// for an append.
    InstallSnapshot {
        /// Describes the snapshot.
        meta: SnapshotMeta,
    },
    /// The leader asks the receiver to start an election at once (§3.10).
    TimeoutNow,
    /// A member that does not lead asks how far it must have applied to answer a read (§6.4).
    ReadIndex {
        /// The sender's number for the request, which the answer repeats.
        context: u64,
    },
    /// The answer to a [`ReadIndex`](Self::ReadIndex) of the same term.
    ReadIndexResponse {
        /// The number of the request.
        context: u64,
        /// The index to wait for; `None` if the leader cannot tell, or has too many reads waiting.
        index: Option<Index>,
    },
    /// The sender's state hashes after some applied entries, in order. The receiver compares them with its own. The
    /// caller of the core answers, not the core.
    CompareHashes {
        /// Indexes and hashes.
        points: Vec<(Index, u64)>,
    },
    /// The answer to [`CompareHashes`](Self::CompareHashes).
    HashesCompared(HashAnswer),
    /// A quorum's state differs from the receiver's, from the entry at `at` on.
    StateCondemned {
        /// The first entry at which the states differ.
        at: Index,
        /// The hash that the receiver reported for it.
        hash: u64,
    },
    /// The sender lost its state but not its log, and cannot rebuild the state itself. Any member that has applied
    /// enough may send a snapshot. The event loop answers with a file or not at all; the core ignores this message.
    SnapshotWanted {
        /// The snapshot must reach at least to here, so that the sender's log continues it.
        at_least: Index,
    },
    /// The leader says that a member may still need the log after this entry. The receiver keeps it, because it may lead
    /// next. Only the event loop uses this message; the core ignores it.
    ///
    /// From a follower to its leader, the number is instead how many bytes of entries its disk has room for.
    KeepLog {
        /// The entry before the first needed one.
        after: Index,
    },
}

/// The result of comparing the hashes of two state machines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct HashAnswer {
    /// The last compared index at which the hashes are equal; 0 if there is none.
    pub agree: Index,
    /// The first compared index at which they differ, with the answering node's hash.
    pub differ: Option<(Index, u64)>,
}

impl MessageBody {
    /// Whether the message compares states. The core does not handle these: the caller does.
    #[must_use]
    pub const fn compares_states(&self) -> bool {
        matches!(self, Self::CompareHashes { .. } | Self::HashesCompared(_) | Self::StateCondemned { .. })
    }

    /// The kind's name, for logs and traces.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::PreVote { .. } => "PreVote",
            Self::PreVoteResponse { .. } => "PreVoteResponse",
            Self::RequestVote { .. } => "RequestVote",
            Self::VoteResponse { .. } => "VoteResponse",
            Self::AppendEntries { .. } => "AppendEntries",
            Self::AppendAccepted { .. } => "AppendAccepted",
            Self::AppendRejected { .. } => "AppendRejected",
            Self::Heartbeat { .. } => "Heartbeat",
            Self::HeartbeatResponse { .. } => "HeartbeatResponse",
            Self::InstallSnapshot { .. } => "InstallSnapshot",
            Self::TimeoutNow => "TimeoutNow",
            Self::ReadIndex { .. } => "ReadIndex",
            Self::ReadIndexResponse { .. } => "ReadIndexResponse",
            Self::CompareHashes { .. } => "CompareHashes",
            Self::HashesCompared(_) => "HashesCompared",
            Self::StateCondemned { .. } => "StateCondemned",
            Self::SnapshotWanted { .. } => "SnapshotWanted",
            Self::KeepLog { .. } => "KeepLog",
        }
    }
}

//! How a request ends: done, not done, or unknown; the last two with a reason (rule 14).
//!
//! The core answers each request with `Ok` or with a [`Reason`], because it always knows whether it did something. A
//! node cannot always know, so it answers with a [`RequestError`]. Servers and clients pass both on unchanged. So every
//! message that users read about Raft is written in this file.

use std::collections::BTreeSet;

use super::types::{Growth, NodeId};

/// A request that has no result. Higher layers use it with their own reasons, which include [`Reason`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum RequestError<R = Reason> {
    /// The request was not done, and never will be. It can be made again.
    #[error("not done: {0}")]
    NotDone(R),
    /// The request may have been done, or may still be.
    #[error("outcome unknown: {0}")]
    Unknown(R),
}

impl<R> RequestError<R> {
    /// The reason, whatever the outcome.
    #[must_use]
    pub const fn reason(&self) -> &R {
        match self {
            Self::NotDone(reason) | Self::Unknown(reason) => reason,
        }
    }

    /// The same outcome with another reason.
    #[must_use]
    pub fn map<S>(self, change: impl FnOnce(R) -> S) -> RequestError<S> {
        match self {
            Self::NotDone(reason) => RequestError::NotDone(change(reason)),
            Self::Unknown(reason) => RequestError::Unknown(change(reason)),
        }
    }
}

/// A refused request is not done.
impl<R> From<R> for RequestError<R> {
    fn from(reason: R) -> Self {
        Self::NotDone(reason)
    }
}

/// Why a node did not do what was requested, or does not know whether it was done.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Reason {
    /// Only the leader can do this.
    #[error("the node is not the leader{}", leader_text(.leader.as_ref()))]
    NotLeader {
        /// The node that probably leads.
        leader: Option<NodeId>,
    },
    /// The leader is transferring its leadership (§3.10).
    #[error("the leadership is being transferred to member {}; try again in a moment", .to.0)]
    Transferring {
        /// The next leader.
        to: NodeId,
    },
    /// The leadership changed. A command is *not done* if a new leader committed another entry in its place. It is
    /// *unknown* if this node could not learn in time what was committed there.
    #[error("the leadership changed meanwhile")]
    LeadershipLost,
    /// The node has stopped.
    #[error("the node has stopped")]
    Stopped,
    /// There was no result in time.
    #[error("no result within {after_ms} ms; check that a majority of the members is running and connected")]
    TimedOut {
        /// How long the caller waited.
        after_ms: u64,
    },
    /// The command was sent several times, and applied at most once. Its response is not known any more.
    #[error("the response is lost; read the state to see whether the command was applied")]
    ResponseLost,
    /// A command or response cannot be encoded, or a damaged state cannot be written to a snapshot.
    #[error("{0}")]
    Encoding(String),
    /// A queue is full, or too much is waiting to be committed or applied.
    #[error("overloaded: too many requests are waiting; try again later")]
    Overloaded,
    /// The command is too large.
    #[error("the command has {bytes} bytes; the limit is {limit}")]
    TooLarge {
        /// The size of the command.
        bytes: u64,
        /// The limit.
        limit: u64,
    },
    /// Too few voters have enough disk space.
    #[error("{}", no_space_text(*.growth, .full))]
    NoSpace {
        /// How the command affects the size of the state.
        growth: Growth,
        /// The voters without enough space.
        full: BTreeSet<NodeId>,
    },
    /// A snapshot for a client does not fit on this node's disk.
    #[error(
        "a snapshot of the state needs about {bytes} bytes of disk space, which are not free; make space and try again"
    )]
    NoSpaceForSnapshot {
        /// The size of the snapshot.
        bytes: u64,
    },
    /// The leader has not committed an entry of its own term yet, so it cannot change the membership (rule 7; Ongaro
    /// 2015).
    #[error("the leader was just elected; try again in a moment")]
    NotEstablished,
    /// Another membership change is in progress: its configuration is joint or not committed yet.
    #[error("another membership change is in progress; try again when it has ended")]
    ChangeInProgress,
    /// The membership is already as requested.
    #[error("nothing would change; the membership is already as requested")]
    NothingToChange,
    /// Two steps of a change concern the same member.
    #[error("the request changes member {} twice; make one change after the other", .0.0)]
    ChangedTwice(NodeId),
    /// No voter would be left.
    #[error("no voter would be left; add or promote another member first")]
    NoVoters,
    /// The lease is zero, or a clock could drift by as much as the lease itself.
    #[error(
        "the lease is too short or the clock drift too large; choose at least 1 ms, and less than 1000000 ppm"
    )]
    BadLease,
    /// 0 is not an id.
    #[error("0 is not an id of a member; ids start at 1")]
    IdZero,
    /// The id belonged to a member that was removed.
    #[error(
        "member {} was removed, and ids are not used again; start the node with an empty data directory under a new id",
        .0.0
    )]
    IdUsed(NodeId),
    /// The node to add is already a member.
    #[error("member {} is in the cluster already; promote it to make it a voter, or choose another id", .0.0)]
    AlreadyMember(NodeId),
    /// The node is not a member.
    #[error("member {} is not in the cluster; choose one from the list of members", .0.0)]
    NotMember(NodeId),
    /// The member to promote is already a voter.
    #[error("member {} is a voter already; there is nothing to do", .0.0)]
    AlreadyVoter(NodeId),
    /// The member to demote is already a learner.
    #[error("member {} is a learner already; there is nothing to do", .0.0)]
    AlreadyLearner(NodeId),
    /// The cluster knows this member with another disk.
    #[error(
        "member {} had another data directory before; restore it, or replace the member by one with a new id",
        .0.0
    )]
    OtherIncarnation(NodeId),
    /// The node to add does not answer as expected.
    #[error("member {} at {address} cannot be added: {reason}", .id.0)]
    NotReady {
        /// Its id.
        id: NodeId,
        /// The address that was tried.
        address: String,
        /// What is wrong, and how to fix it.
        reason: String,
    },
    /// The requested leader already leads.
    #[error("member {} leads already; there is nothing to do", .0.0)]
    AlreadyLeader(NodeId),
    /// The requested leader is not a voter.
    #[error("member {} is not a voter, so it cannot lead; promote it first", .0.0)]
    NotVoter(NodeId),
    /// No other voter can take over the leadership.
    #[error("no other voter answers; start one, or add one")]
    NoSuccessor,
    /// The requested leader did not take over in time. If the outcome is unknown, it was asked to, and may still do so.
    #[error(
        "member {} did not take over in time; check that the member is up and has caught \
         up, or choose another one",
        .to.0
    )]
    TransferFailed {
        /// The member that did not take over.
        to: NodeId,
    },
}

impl Reason {
    /// Whether the same request may succeed soon, or on another node, without anyone's help.
    #[must_use]
    pub const fn is_temporary(&self) -> bool {
        matches!(
            self,
            Self::NotLeader { .. }
                | Self::Transferring { .. }
                | Self::LeadershipLost
                | Self::Stopped
                | Self::Overloaded
                | Self::NotEstablished
                | Self::ChangeInProgress
        )
    }

    /// The node to ask instead, if known.
    #[must_use]
    pub const fn leader(&self) -> Option<NodeId> {
        match self {
            Self::NotLeader { leader } => *leader,
            Self::Transferring { to } => Some(*to),
            _ => None,
        }
    }
}

fn leader_text(leader: Option<&NodeId>) -> String {
    leader.map_or_else(|| ", and knows of none".to_owned(), |id| format!("; member {} probably is", id.0))
}

/// Names the voters without enough space, and says what still works.
fn no_space_text(growth: Growth, full: &BTreeSet<NodeId>) -> String {
    let members = full.iter().map(|id| format!("member {}", id.0)).collect::<Vec<_>>().join(", ");
    let (works, then) = match growth {
        Growth::Grows => {
            ("reads still work; so do deletes and compaction, unless the disks are nearly full", "writes")
        }
        Growth::Frees => (
            "reads still work; a smaller delete may fit, and after a large one, compact the history first",
            "commands",
        ),
    };
    format!(
        "no space: too few voters have enough free disk space; free some on {members} to make {then} possible again \
         ({works})"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_refused_change_says_in_one_line_how_to_proceed() {
        use Reason as R;
        let (id, to) = (NodeId(4), NodeId(4));
        let reasons = [
            R::TimedOut { after_ms: 10 },
            R::ResponseLost,
            R::Transferring { to },
            R::Overloaded,
            R::NoSpace { growth: Growth::Grows, full: BTreeSet::from([id]) },
            R::NoSpace { growth: Growth::Frees, full: BTreeSet::from([id]) },
            R::NotEstablished,
            R::ChangeInProgress,
            R::NothingToChange,
            R::ChangedTwice(id),
            R::NoVoters,
            R::BadLease,
            R::IdZero,
            R::IdUsed(id),
            R::AlreadyMember(id),
            R::NotMember(id),
            R::AlreadyVoter(id),
            R::AlreadyLearner(id),
            R::OtherIncarnation(id),
            R::NotReady { id, address: "h:41".into(), reason: "no node answers there; start it".into() },
            R::AlreadyLeader(id),
            R::NotVoter(id),
            R::NoSuccessor,
            R::TransferFailed { to },
        ];
        for reason in reasons {
            let text = reason.to_string();
            let (what, then) = text.split_once("; ").unwrap_or_else(|| panic!("{text}"));
            assert!(!what.is_empty() && !then.is_empty() && text.lines().count() == 1, "{text}");
            assert!(!text.contains("n4"), "users call it member 4: {text}");
        }
    }
}

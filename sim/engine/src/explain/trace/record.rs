//! Events as data, for the analysis of a run.

use raft::core::{Event as CoreEvent, Index, LogId, MessageBody, NodeId, RoleName, Term};
use serde::{Deserialize, Serialize};

use super::event::{Event, Source};
use super::message::TracedMessage;
use crate::report::Failure;

/// One event of a trace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The virtual time in nanoseconds.
    pub at_ns: u64,
    /// The part of the simulation that it belongs to.
    pub source: Source,
    pub fact: Fact,
    /// The text in the timeline.
    pub text: String,
}

/// An event without what only its text needs. Each variant is the event of the same name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fact {
    Phase { name: String },
    Fault { stage: String, number: u32, nodes: Vec<Source> },
    Started,
    Ready,
    Stopped,
    Core(CoreEvent),
    Applied { last: LogId },
    SnapshotTransfer { to: Source },
    Writes { number: u64 },
    Durable { number: u64 },
    Sent(MessageRecord),
    Received(MessageRecord),
    Invoke { number: u32 },
    Return { number: u32, outcome: String },
    Connected { connection: u64, from: String, to: String },
    Segment { connection: u64, direction: u8, arrives_ns: u64 },
    // A segment from its source to a client or node. Created from `Segment` when the trace is analysed.
    Exchange { to: Source, arrives_ns: u64 },
    Violation(Failure),
    // An event that matters only as a part of the whole trace.
    Detail,
    Note,
    // A log message with its module, or a coverage point.
    Logged { topic: String },
}

/// A message, as recorded by its sender or its receiver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MessageRecord {
    /// The node at the other end.
    pub peer: Source,
    /// Its kind, such as `RequestVote`.
    pub kind: String,
    /// The sender's term.
    pub term: Term,
    /// The hash of the [`TracedMessage`].
    pub digest: u64,
    /// Whether it grants a vote or a pre-vote.
    pub granted: bool,
    /// The index of the last entry that it acknowledges, or that its snapshot contains; otherwise 0.
    pub up_to: Index,
    /// The commit index that it contains, or 0.
    pub commit: Index,
}

impl MessageRecord {
    fn new(message: TracedMessage<'_>, peer: NodeId) -> Self {
        let (granted, up_to, commit) = match &message.0.body {
            MessageBody::PreVoteResponse { granted, .. } | MessageBody::VoteResponse { granted } => {
                (*granted, Index::ZERO, Index::ZERO)
            }
            MessageBody::AppendAccepted { matched } => (false, *matched, Index::ZERO),
            MessageBody::InstallSnapshot { meta } => (false, meta.last.index, Index::ZERO),
            MessageBody::AppendEntries { commit, .. } | MessageBody::Heartbeat { commit, .. } => {
                (false, Index::ZERO, *commit)
            }
            _ => (false, Index::ZERO, Index::ZERO),
        };
        let (kind, term, digest) = (message.0.body.name().to_owned(), message.0.term, super::hash(&message));
        Self { peer: peer.into(), kind, term, digest, granted, up_to, commit }
    }
}

impl Fact {
    /// Whether a timeline omits the event, because there are thousands of the same kind.
    pub const fn is_detail(&self) -> bool {
        matches!(
            self,
            Self::Segment { .. }
                | Self::Connected { .. }
                | Self::Detail
                | Self::Logged { .. }
                | Self::Sent(_)
                | Self::Received(_)
                | Self::Writes { .. }
                | Self::Durable { .. }
        )
    }

    /// The new role of a node.
    pub const fn role(&self) -> Option<RoleName> {
        match self {
            Self::Core(CoreEvent::RoleChanged { role, .. }) => Some(*role),
            _ => None,
        }
    }

    /// The new commit index of a node.
    pub const fn commit(&self) -> Option<Index> {
        match self {
            Self::Core(CoreEvent::Committed { last }) => Some(last.index),
            Self::Core(CoreEvent::SnapshotAccepted { meta, .. }) => Some(meta.last.index),
            _ => None,
        }
    }
}

impl From<&Event<'_>> for Fact {
    fn from(event: &Event<'_>) -> Self {
        match *event {
            Event::Phase { name } => Self::Phase { name: name.to_owned() },
            Event::Fault { stage, number, fault, node } => {
                let nodes = fault.affected_nodes(node).into_iter().map(Source::Node).collect();
                Self::Fault { stage: stage.to_owned(), number, nodes }
            }
            Event::Started { .. } => Self::Started,
            Event::Ready { .. } => Self::Ready,
            Event::Stopped { .. } => Self::Stopped,
            Event::Core { event } => Self::Core(event.clone()),
            Event::Applied { last } => Self::Applied { last },
            Event::SnapshotTransfer { to, .. } => Self::SnapshotTransfer { to: to.into() },
            Event::Sent { message } => Self::Sent(MessageRecord::new(message, message.0.to)),
            Event::Received { message } => Self::Received(MessageRecord::new(message, message.0.from)),
            Event::Writes { number, .. } => Self::Writes { number },
            Event::Durable { number } => Self::Durable { number },
            Event::Invoke { number, .. } => Self::Invoke { number },
            Event::Return { number, outcome, .. } => Self::Return { number, outcome: outcome.to_owned() },
            Event::Connected { connection, from, to } => {
                Self::Connected { connection, from: from.to_owned(), to: to.to_owned() }
            }
            Event::Segment { connection, direction, arrives_ns, .. } => {
                Self::Segment { connection, direction, arrives_ns }
            }
            Event::Violation { failure } => Self::Violation(failure.clone()),
            Event::Closed { .. } | Event::Job { .. } => Self::Detail,
            Event::Note { .. } => Self::Note,
        }
    }
}

impl Record {
    pub fn new(at_ns: u64, source: Source, event: &Event<'_>) -> Self {
        Self { at_ns, source, fact: event.into(), text: event.to_string() }
    }
}

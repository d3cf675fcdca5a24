//! The events of a trace, and their text.

use std::fmt;

use raft::core::{Event as CoreEvent, HardState, Index, LogId, NodeId};
use serde::{Deserialize, Serialize};

use super::message::TracedMessage;
use crate::report::Witness;

/// The part of the simulation that an event belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Source {
    /// The simulation itself: phases and faults.
    Simulation,
    /// A node, by its number from 1.
    Node(u8),
    /// A client, by its number from 1.
    Client(u16),
    Network,
}

impl From<NodeId> for Source {
    fn from(id: NodeId) -> Self {
        Self::Node(Witness::node_number(id))
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Uses `pad`, so that columns are aligned.
        match self {
            Self::Simulation => f.pad("sim"),
            Self::Node(id) => f.pad(&format!("n{id}")),
            Self::Client(id) => f.pad(&format!("c{id}")),
            Self::Network => f.pad("net"),
        }
    }
}

impl Source {
    /// The node or client on the host with this name.
    pub fn of_host(name: &str) -> Option<Self> {
        match name.split_at_checked(1)? {
            ("n", number) => number.parse().ok().map(Self::Node),
            ("c", number) => number.parse().ok().map(Self::Client),
            _ => None,
        }
    }
}

/// The reason why a node's process ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum StopKind {
    /// The simulation killed it.
    Killed,
    /// It stopped by itself, because of a disk error or after a shutdown request.
    ByItself,
}

/// The stages of a snapshot's transfer from one node to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TransferStage {
    /// It begins.
    Begun,
    /// The whole file has arrived.
    Delivered,
    Failed,
}

impl TransferStage {
    /// The start of the event's text. The name of the snapshot follows.
    pub const fn text(self) -> &'static str {
        match self {
            Self::Begun => "began to send snapshot",
            Self::Delivered => "delivered snapshot",
            Self::Failed => "gave up sending snapshot",
        }
    }
}

/// An event. It only borrows its data, so creating one allocates nothing.
#[derive(Clone, Debug, Hash)]
pub enum Event<'a> {
    /// A phase of the run begins.
    Phase { name: &'static str },
    /// A fault of the plan begins or ends, or was `skipped` because it was not possible. `node` is the one that it
    /// hits, if the fault does not name one.
    Fault { stage: &'static str, number: u32, fault: &'a crate::plan::Fault, node: u8 },
    /// A node's process starts, for the n-th time.
    Started { start: u32 },
    /// A node's process is ready: it has read its log, opened its store and listens on its addresses.
    Ready { applied: u64 },
    /// A node's process has ended.
    Stopped { kind: StopKind, reason: &'a str },
    /// Something happened in a node's core.
    Core { event: &'a CoreEvent },
    /// A node's core has passed a message to the transport.
    Sent { message: TracedMessage<'a> },
    /// A message has arrived and is about to be passed to the core.
    Received { message: TracedMessage<'a> },
    /// A node's core asks for a durable write: of its term and vote, of entries from the first to the last, or of both.
    /// Writes are numbered from 1 in each process.
    Writes { number: u64, hard_state: Option<HardState>, entries: Option<(Index, Index)> },
    /// A write is durable.
    Durable { number: u64 },
    /// A node sends a snapshot, or has stopped sending it.
    SnapshotTransfer { to: NodeId, last: LogId, stage: TransferStage },
    /// A rule was broken.
    Violation { failure: &'a crate::report::Failure },
    /// A node applied entries.
    Applied { last: LogId },
    /// A client starts an operation of the plan.
    Invoke { number: u32, operation: &'a str },
    /// A client's operation ends with `ok`, `fail` or `info`.
    Return { number: u32, outcome: &'static str, detail: &'a str },
    /// A host opened a connection to an address.
    Connected { connection: u64, from: &'a str, to: &'a str },
    /// A segment of a byte stream was sent. The direction is the number of the sending end.
    Segment { connection: u64, direction: u8, bytes: u32, arrives_ns: u64 },
    /// One end of a connection was closed (`fin`, `dropped`), `reset` or `lost`.
    Closed { connection: u64, end: u8, how: &'static str },
    /// A worker starts its n-th job.
    Job { worker: &'a str, number: u64 },
    /// Any other event.
    Note { text: &'a str },
}

impl fmt::Display for Event<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Phase { name } => write!(f, "==== {name} ===="),
            Self::Fault { stage, number, fault, .. } => write!(f, "fault {number} {stage}: {fault}"),
            Self::Started { start } => write!(f, "starts (start {start})"),
            Self::Ready { applied } => write!(f, "ready, applied={applied}"),
            Self::Stopped { kind: StopKind::Killed, reason } => write!(f, "killed: {reason}"),
            Self::Stopped { kind: StopKind::ByItself, reason } => {
                write!(f, "stopped: {}", reason.trim_start_matches("stopped: "))
            }
            Self::Core { event } => core_event(f, event),
            Self::Applied { last } => write!(f, "applied {last}"),
            Self::Sent { message } => write!(f, "to {}: {message}", message.0.to),
            Self::Received { message } => write!(f, "from {}: {message}", message.0.from),
            Self::Writes { number, hard_state, entries } => writes(f, *number, *hard_state, *entries),
            Self::Durable { number } => write!(f, "durable: write {number}"),
            Self::SnapshotTransfer { to, last, stage } => write!(f, "{} {last} to {to}", stage.text()),
            Self::Violation { failure } => write!(f, "VIOLATED: {failure}"),
            Self::Invoke { number, operation } => write!(f, "#{number} {operation}"),
            Self::Return { number, outcome, detail } => write!(f, "#{number} -> {outcome} {detail}"),
            Self::Connected { connection, from, to } => write!(f, "connection {connection}: {from} to {to}"),
            Self::Segment { connection, direction, bytes, arrives_ns } => {
                write!(f, "segment {connection}.{direction} {bytes} B arrives {arrives_ns}")
            }
            Self::Closed { connection, end, how } => write!(f, "connection {connection}.{end} {how}"),
            Self::Job { worker, number } => write!(f, "job {worker} {number}"),
            Self::Note { text } => f.write_str(text),
        }
    }
}

fn writes(
    f: &mut fmt::Formatter<'_>,
    number: u64,
    hard_state: Option<HardState>,
    entries: Option<(Index, Index)>,
) -> fmt::Result {
    write!(f, "write {number}:")?;
    if let Some(HardState { term, voted_for, .. }) = hard_state {
        write!(f, " term={term}")?;
        if let Some(candidate) = voted_for {
            write!(f, " voted_for={candidate}")?;
        }
    }
    match entries {
        Some((first, last)) => write!(f, " entries {first}..={last}"),
        None => Ok(()),
    }
}

fn core_event(f: &mut fmt::Formatter<'_>, event: &CoreEvent) -> fmt::Result {
    match event {
        CoreEvent::RoleChanged { role, term } => write!(f, "becomes {} in term {term}", role.name()),
        CoreEvent::LeaderChanged { leader: Some(leader), term } => {
            write!(f, "follows {leader} in term {term}")
        }
        CoreEvent::LeaderChanged { leader: None, term } => write!(f, "knows no leader in term {term}"),
        CoreEvent::VoteGranted { to, term } => write!(f, "votes for {to} in term {term}"),
        CoreEvent::Committed { last } => write!(f, "committed {last}"),
        CoreEvent::Truncated { from } => write!(f, "truncates its log from {from}"),
        CoreEvent::ConfigurationChanged { index, configuration } => {
            write!(f, "uses the configuration at {index}: voters {:?}", configuration.voters)
        }
        CoreEvent::TransferBegan { to } => write!(f, "starts a leadership transfer to {to}"),
        CoreEvent::TransferFailed { to } => write!(f, "fails to transfer the leadership to {to}"),
        CoreEvent::Damaged { last } => write!(f, "lost entries up to {last}"),
        CoreEvent::Repaired { last } => write!(f, "has repaired its log up to {last}"),
        CoreEvent::SnapshotAccepted { meta, .. } => write!(f, "accepts snapshot {}", meta.last),
    }
}

//! The text of faults and operations in a timeline.

use std::collections::BTreeSet;
use std::fmt;

use super::{
    Blow, Cut, DamagedFile, Fault, JobWorker, Lost, OperationKind, Step, Target, TriggerEvent, Voter,
};

impl fmt::Display for TriggerEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::VoteGranted => "votes",
            Self::BecameLeader => "is elected",
            Self::Committed => "commits",
            Self::Truncated => "truncates its log",
            Self::SnapshotAccepted => "accepts a snapshot",
            Self::BecameCandidate => "becomes a candidate",
            Self::ConfigurationChanged => "changes its configuration",
            Self::NewLeaderAcknowledged => "acknowledges entries of a new leader",
            Self::HandedOver => "asks another node to take over",
        })
    }
}

impl fmt::Display for DamagedFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Log => "log",
            Self::Snapshot => "snapshot",
            Self::Store => "store",
        })
    }
}

impl fmt::Display for JobWorker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Leader => f.write_str("the leader"),
            Self::Node(id) => write!(f, "n{id}"),
        }
    }
}

/// A duration in milliseconds.
fn millis(ns: u64) -> String {
    format!("{}.{:03} ms", ns / 1_000_000, ns / 1_000 % 1_000)
}

fn list(items: impl IntoIterator<Item = String>, separator: &str) -> String {
    items.into_iter().collect::<Vec<_>>().join(separator)
}

fn nodes(ids: &BTreeSet<u8>) -> String {
    list(ids.iter().map(|id| format!("n{id}")), "+")
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let machine = |silent: &bool| if *silent { "machine" } else { "process" };
        match self {
            Self::Crash { node, down_ns, silent, keeps_unsynced, again_after_calls } => {
                let keeps = if *keeps_unsynced { ", unsynced data is kept" } else { "" };
                write!(f, "crash of {node}'s {}, down {}{keeps}", machine(silent), millis(*down_ns))?;
                if *again_after_calls > 0 {
                    write!(f, ", crashes again {again_after_calls} disk calls after its restart")?;
                }
                Ok(())
            }
            Self::CrashAtDiskCall { node, calls, down_ns, writes } => {
                let calls_of = if *writes { "writes" } else { "disk calls" };
                write!(f, "crash of {node} after {calls} {calls_of}, down {}", millis(*down_ns))
            }
            Self::CrashWhen { node, event, after_ns, down_ns, calls, jobs, .. } => {
                write!(f, "crash of {node} ")?;
                match (calls, jobs) {
                    (0, 0) => write!(f, "{} after it {event}", millis(*after_ns))?,
                    (calls, 0) => write!(f, "{calls} disk calls after it {event}")?,
                    (_, jobs) => write!(f, "{jobs} jobs of its snapshot worker after it {event}")?,
                }
                write!(f, ", down {}", millis(*down_ns))
            }
            Self::CutWhen { node, event, skip, after_ns, with, lost, for_ns } => {
                write!(f, "{node}")?;
                if !with.is_empty() {
                    write!(f, " with {}", nodes(with))?;
                }
                f.write_str(match lost {
                    Lost::All => " cut off",
                    Lost::Sent => " not heard",
                    Lost::Received => " hears nothing",
                })?;
                write!(f, " for {}, {} after it {event}", millis(*for_ns), millis(*after_ns))?;
                if *skip > 0 {
                    write!(f, ", not counting the first {skip}")?;
                }
                Ok(())
            }
            Self::CutLeaders { triggers, for_ns } => {
                write!(
                    f,
                    "the next {} leaders cut off one after the other for {}",
                    triggers.len(),
                    millis(*for_ns)
                )
            }
            Self::PowerCut { spares_leader, down_ns } => {
                let except = if *spares_leader { ", except of the leader" } else { "" };
                write!(f, "power cut{except}, down {}", millis(*down_ns))
            }
            Self::Shutdown { node, down_ns } => {
                write!(f, "shutdown of {node}, restart after {}", millis(*down_ns))
            }
            Self::Pause { node, for_ns } => write!(f, "{node} paused for {}", millis(*for_ns)),
            Self::Cut { cut, for_ns } => write!(f, "{cut} for {}", millis(*for_ns)),
            Self::Reset { node, peer, both } => {
                write!(f, "connections of {node} and n{peer} break{}", if *both { "" } else { " at one end" })
            }
            Self::SlowLinks { node, inbound, spares_clients, factor, for_ns } => {
                let of = if *inbound { "to" } else { "of" };
                let except = if *spares_clients { ", except to clients," } else { "" };
                write!(f, "links {of} {node}{except} {factor} times slower for {}", millis(*for_ns))
            }
            Self::Loss { node, per_mille, for_ns } => {
                write!(f, "links of {node} lose {per_mille} of 1000 segments for {}", millis(*for_ns))
            }
            other => other.fmt_machine(f),
        }
    }
}

impl Fault {
    /// The text of a fault of a disk, a worker or a clock.
    fn fmt_machine(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SlowDisk { node, factor, for_ns } => {
                write!(f, "disk of {node} {factor} times slower for {}", millis(*for_ns))
            }
            Self::DiskFails { node, call, after_calls, down_ns } => {
                write!(f, "{call:?} call to the disk of {node} fails after {after_calls} successful ones, ")?;
                write!(f, "down {}", millis(*down_ns))
            }
            Self::Decay { nodes: hit, part, harm } => write!(f, "{harm:?} of {part:?} on {}", nodes(hit)),
            Self::SlowSyncs { sync_ns, for_ns } => {
                write!(f, "syncs take {} on all disks for {}", millis(*sync_ns), millis(*for_ns))
            }
            Self::DiskFull { node, free_bytes, for_ns } => {
                write!(f, "disk of {node} has {free_bytes} free bytes for {}", millis(*for_ns))
            }
            Self::Damage { node, file, down_ns } => {
                write!(f, "crash of {node}, damaged {file}, down {}", millis(*down_ns))
            }
            Self::CrashAtJob { node, worker, jobs, down_ns } => {
                write!(
                    f,
                    "crash of {node} after {jobs} jobs of its {worker} worker, down {}",
                    millis(*down_ns)
                )
            }
            Self::ClockStep { node, by_ns } => write!(f, "clock of {node} jumps ahead by {}", millis(*by_ns)),
            Self::ClockDrift { node, ppm } => write!(f, "clock of {node} drifts by {ppm} ppm"),
            Self::ClockFreeze { node, for_ns } => {
                write!(f, "clock of {node} stops for {}", millis(*for_ns))
            }
            other => other.fmt_operator_action(f),
        }
    }

    /// The text of an operator's action, or of a wiped disk.
    fn fmt_operator_action(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Change { steps, late_ns: 0 } => {
                write!(f, "membership change: {}", list(steps.iter().map(Step::to_string), ", "))
            }
            Self::Change { steps, late_ns } => {
                write!(
                    f,
                    "membership change, {} after looking up the leader: {}",
                    millis(*late_ns),
                    list(steps.iter().map(Step::to_string), ", ")
                )
            }
            Self::Replace { old } => write!(f, "a spare machine replaces {old}"),
            Self::Transfer { to: None } => f.write_str("leadership transfer"),
            Self::Transfer { to: Some(to) } => write!(f, "leadership transfer to n{to}"),
            Self::Wipe { node } => write!(f, "{node} returns with an empty disk"),
            Self::AtStep { blow: Blow::Interference, for_ns } => {
                write!(f, "clients interfere, and background jobs stand still for {}", millis(*for_ns))
            }
            Self::AtStep { blow, for_ns } => {
                write!(f, "{blow:?} at a step of a job or stream, for {}", millis(*for_ns))
            }
            Self::AfterStep { step, then } => write!(f, "after the step {step:?}: {then}"),
            Self::Lease { duration_ms: 0 } => f.write_str("leases are turned off"),
            Self::Lease { duration_ms } => write!(f, "leases last {duration_ms} ms"),
            other => unreachable!("{other:?} is described by `fmt`"),
        }
    }
}

impl fmt::Display for Voter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Leader => f.write_str("the leader"),
            Self::Nth(n) => write!(f, "voter {n}"),
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AddLearner { joining: false } => f.write_str("add a learner"),
            Self::AddLearner { joining: true } => f.write_str("add a learner and promote it"),
            Self::AddVoter => f.write_str("add a voter"),
            Self::Promote(n) => write!(f, "promote learner {n}"),
            Self::Demote(voter) => write!(f, "demote {voter}"),
            Self::Remove(voter) => write!(f, "remove {voter}"),
            Self::RemoveLearner(n) => write!(f, "remove learner {n}"),
        }
    }
}

impl fmt::Display for Lost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::All => "cut off from the rest",
            Self::Sent => "not heard by the rest",
            Self::Received => "hear nothing from the rest",
        })
    }
}

impl fmt::Display for Cut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Isolated(group) => write!(f, "{} cut off from all others", nodes(group)),
            Self::LeaderSide { with, lost } => write!(f, "the leader and {with} others {lost}"),
            Self::LeaderSideAndClients { with, lost } => {
                write!(f, "the leader, {with} others and half of the clients {lost}")
            }
            Self::LeaderAndLearners => f.write_str("the leader and the learners cut off from the rest"),
            Self::OneWay { from, to } => write!(f, "messages from {} to {} lost", nodes(from), nodes(to)),
            Self::Between { left, right } => write!(f, "{} cut off from {}", nodes(left), nodes(right)),
            Self::Clients(node) => write!(f, "clients cut off from n{node}"),
        }
    }
}

impl fmt::Display for OperationKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Get { key } => write!(f, "get k{key}"),
            Self::Put { key } => write!(f, "put k{key}"),
            Self::Delete { key } => write!(f, "delete k{key}"),
            Self::Cas { key } => write!(f, "cas k{key}"),
            Self::Append { key } => write!(f, "append k{key}"),
            Self::Range => f.write_str("range"),
            Self::Txn { put, get } => write!(f, "txn put k{put} get k{get}"),
            Self::Compact { keep } => write!(f, "compact all but {keep}"),
            Self::Role { role } => write!(f, "change role r{role}"),
            Self::Repeat { key } => write!(f, "switch key {key}, sent twice"),
            Self::Lease { renewals } => write!(f, "lease with {renewals} renewals"),
            Self::GetAt { key, node } => write!(f, "get k{key} at n{node}"),
            Self::GetStale { key, node } => write!(f, "stale get k{key} at n{node}"),
        }
    }
}

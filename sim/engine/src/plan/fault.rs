//! The faults of a plan.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::env::disk::Call;

/// The node that a fault hits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Target {
    /// The current leader. The fault is skipped if there is none.
    Leader,
    /// A certain node.
    Node(u8),
}

/// A fault. `node` is the node that it hits, `down_ns` how long that node then stays down, and `for_ns` how long the
/// fault lasts.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Fault {
    /// A node's process dies. If `silent`, the whole machine goes down, so that its peers notice nothing. Otherwise the
    /// machine closes the connections of the process. Unsynced data is lost, unless `keeps_unsynced` is set. If
    /// `again_after_calls` is not 0, the node loses power again after so many disk calls of its next start.
    Crash { node: Target, down_ns: u64, silent: bool, keeps_unsynced: bool, again_after_calls: u64 },
    /// A node loses power after a number of disk calls. If `writes` is set, only writes count, so that the last one
    /// is not synced.
    CrashAtDiskCall { node: Target, calls: u64, down_ns: u64, writes: bool },
    /// A node crashes the next time that a given event happens in its core.
    ///
    /// If `calls` is not 0, it does not crash `after_ns` later, but loses power after so many more disk calls. So it
    /// crashes while it stores the result of the event. `jobs` does the same for jobs of the worker that writes and
    /// loads snapshots. If the event was a vote or an acknowledgement, the node is then cut off for `isolate_ns` from
    /// that candidate or leader and all nodes that hear it.
    CrashWhen {
        node: Target,
        event: TriggerEvent,
        after_ns: u64,
        down_ns: u64,
        isolate_ns: u64,
        calls: u64,
        jobs: u64,
    },
    /// A node is cut off from all other machines, `after_ns` after a given event in its core. The first `skip` such
    /// events do not count. The nodes in `with` stay connected to it, and `lost` says which of their messages are
    /// lost. Clients still reach both sides.
    CutWhen {
        node: Target,
        event: TriggerEvent,
        skip: u8,
        after_ns: u64,
        with: BTreeSet<u8>,
        lost: Lost,
        for_ns: u64,
    },
    /// Leaders are cut off from all other machines one after the other, each when a given event happens in its core.
    /// At the same time, the previous one is reconnected. After `for_ns`, the last one is reconnected too.
    CutLeaders { triggers: Vec<LeaderTrigger>, for_ns: u64 },
    /// Every node loses power at once, maybe except of the leader. Each stays down for `down_ns` multiplied by its
    /// number.
    PowerCut { spares_leader: bool, down_ns: u64 },
    /// A node is asked to shut down. When it has stopped, its unsynced data is lost. It starts again after `down_ns`,
    /// even if it had to be killed because it had not stopped by then.
    Shutdown { node: Target, down_ns: u64 },
    /// A node's process is paused, but the kernel of its machine keeps running.
    Pause { node: Target, for_ns: u64 },
    /// Links are cut.
    Cut { cut: Cut, for_ns: u64 },
    /// All connections between two nodes break. `node` learns that, and `peer` only if `both` is set.
    Reset { node: Target, peer: u8, both: bool },
    /// The links of a node become slower by a factor: if `inbound`, only those to it, so that its own messages still
    /// arrive quickly; if `spares_clients`, only those from and to other machines.
    SlowLinks { node: Target, inbound: bool, spares_clients: bool, factor: u32, for_ns: u64 },
    /// All links of a node lose so many of 1,000 segments.
    Loss { node: Target, per_mille: u32, for_ns: u64 },
    /// The storage jobs of a node become slower by a factor.
    SlowDisk { node: Target, factor: u32, for_ns: u64 },
    /// A call of this kind to a node's disk fails after `after_calls` successful ones, which stops the node.
    DiskFails { node: Target, call: Call, after_calls: u64, down_ns: u64 },
    /// Other data fills a node's disk, and leaves only `free_bytes`.
    DiskFull { node: Target, free_bytes: u64, for_ns: u64 },
    /// A node loses power, and a file on its disk is damaged while it is down. Skipped if that could lose acknowledged
    /// data.
    Damage { node: Target, file: DamagedFile, down_ns: u64 },
    /// A node loses power after one of its workers has finished a number of jobs. So it can crash between two steps of
    /// a checkpoint, or while it loads a snapshot.
    CrashAtJob { node: Target, worker: JobWorker, jobs: u64, down_ns: u64 },
    /// A clock jumps ahead.
    ClockStep { node: Target, by_ns: u64 },
    /// From now on, a clock runs so many parts per million too fast.
    ClockDrift { node: Target, ppm: i64 },
    /// A clock stops for a while.
    ClockFreeze { node: Target, for_ns: u64 },
    /// A membership change, whose steps take effect together. The operator waits for `late_ns` after looking up the
    /// leader, before asking it for the change. Meanwhile, another node may have been elected.
    Change { steps: Vec<Step>, late_ns: u64 },
    /// The next spare machine replaces a member. It is added as a learner. When it has caught up, a single change
    /// makes it a voter and removes the other one.
    Replace { old: Voter },
    /// A leadership transfer. `None` lets the old leader choose the new one.
    Transfer { to: Option<u8> },
    /// A node returns with its old id but an empty disk. Skipped if that could lose acknowledged data.
    Wipe { node: Target },
    /// Read leases get this length; 0 disables them.
    Lease { duration_ms: u32 },
    /// A blow hits a node at one of the next steps of its background jobs and streams. The seed decides which.
    AtStep { blow: Blow, for_ns: u64 },
    /// A file on each of these nodes is damaged at the same moment, whether they run or not, and whatever that loses. The seed decides
    /// which files, and where.
    Decay { nodes: BTreeSet<u8>, part: Part, harm: Harm },
    /// Each sync of every disk takes this long.
    SlowSyncs { sync_ns: u64, for_ns: u64 },
    /// Another fault begins when any node next reaches the step with this name, such as a coverage point. No seed draws it. It is for
    /// scripts, which must meet their situation whatever the timing of the run is.
    AfterStep { step: String, then: Box<Fault> },
}

/// What [`Fault::Decay`] hits.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, clap::ValueEnum,
)]
#[serde(rename_all = "snake_case")]
pub enum Part {
    /// The same current value on each node, in all files that are not its log or a snapshot's own.
    Record,
    /// A value file of the store, or one that a snapshot links.
    Values,
    /// A segment of the log, up to where it is known to be durable.
    Log,
    /// A snapshot's own file, also while it is written or received.
    Snapshot,
    /// The record of the store. Without it, all rows of the store are lost.
    Store,
    /// Any other file.
    Other,
}

/// What [`Fault::Decay`] does to a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum Harm {
    /// One bit flips.
    Flip,
    /// Up to a sector is overwritten.
    Overwrite,
    /// Each read of a sector fails.
    Unreadable,
    /// The same until the faults end.
    Outage,
    /// Its end is lost.
    Truncate,
    /// One of its names is lost.
    Remove,
    /// Only for a [`Part::Record`]: it becomes the intact record of another value, as in a file of another cluster.
    #[value(skip)]
    Swap,
    /// Only for the [`Part::Log`] of a node that is down: up to a page of synced writes is cleared, and everything after them.
    #[value(skip)]
    ClearEnd,
    /// The same, but through the trailer to the end of the file, and also from the last write on.
    #[value(skip)]
    DestroyEnd,
    /// Only for a [`Part::Log`]: the trailer of the newest segment is overwritten or unreadable.
    #[value(skip)]
    Trailer,
    /// Only for a [`Part::Log`] without other damage: its extent is removed, or replaced by an older one.
    #[value(skip)]
    Extent,
    /// Only for the [`Part::Log`] of a running node: it is copied for [`Harm::PutBack`], and stays as it is.
    #[value(skip)]
    Copy,
    /// Only for the [`Part::Log`] of a node that is down: that copy replaces it, if the store has a later entry.
    #[value(skip)]
    PutBack,
}

/// What [`Fault::AtStep`] does to the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum Blow {
    /// It loses power right after the step.
    Crash,
    /// It loses power within its next few disk calls.
    PowerLoss,
    /// It shuts down gracefully.
    Shutdown,
    Pause,
    /// It is cut off from the other machines.
    CutOff,
    /// The leader hands over, whichever node it is.
    Transfer,
    /// Its background storage jobs stand still, while clients change what those work on.
    Interference,
    /// Files on its disk and on others are damaged. Only harsh runs draw this.
    #[value(skip)]
    Decay,
}

/// The files that [`Fault::Damage`] can damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DamagedFile {
    /// A part of the log.
    Log,
    /// The newest snapshot.
    Snapshot,
    /// The record of the store. Without it, the store is lost.
    Store,
}

/// The workers whose jobs [`Fault::CrashAtJob`] counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobWorker {
    /// Writes checkpoints.
    Checkpoint,
    /// Writes and loads snapshots.
    Snapshot,
}

impl JobWorker {
    /// The worker's name in a node.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Checkpoint => "checkpoint",
            Self::Snapshot => "snapshot",
        }
    }
}

/// When [`Fault::CutLeaders`] cuts off the current leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LeaderTrigger {
    /// The event in its core.
    pub event: TriggerEvent,
    /// The delay after the event.
    pub after_ns: u64,
}

/// A voter of the current configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Voter {
    Leader,
    /// The n-th voter in the order of ids, from 0. The count wraps around.
    Nth(u8),
}

/// One step of a membership change. It contains no ids, because the members depend on earlier changes: a new member is
/// always the next spare machine, and other members are identified by their position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// Adds a learner. If it is `joining`, the leader promotes it to a voter when it has caught up.
    AddLearner { joining: bool },
    /// Adds a voter with an empty log.
    AddVoter,
    /// Promotes a learner, identified as in [`Voter::Nth`], to a voter.
    Promote(u8),
    /// Demotes a voter to a learner.
    Demote(Voter),
    /// Removes a voter.
    Remove(Voter),
    /// Removes a learner.
    RemoveLearner(u8),
}

/// An event in a node's core.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum TriggerEvent {
    /// It grants its vote to another node.
    VoteGranted,
    /// It is elected.
    BecameLeader,
    /// Its commit index advances.
    Committed,
    /// It truncates its log.
    Truncated,
    /// It installs a snapshot.
    SnapshotAccepted,
    /// It becomes a candidate.
    BecameCandidate,
    /// A configuration comes into force in its log, or is truncated.
    ConfigurationChanged,
    /// It acknowledges the first entries of a new leader.
    NewLeaderAcknowledged,
    /// It asks another node to take over the leadership.
    HandedOver,
}

/// Which messages between two groups are lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Lost {
    /// All.
    #[default]
    All,
    /// Those to the other group, which still reaches this one.
    Sent,
    /// Those from the other group, which still hears this one.
    Received,
}

/// The links that are cut. Nodes are numbered from 1.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cut {
    /// All links between these nodes and all other hosts, including clients.
    Isolated(BTreeSet<u8>),
    /// All links between the leader's side and all other nodes, or only those that carry the messages that the
    /// leader's side loses. `with` nodes stay with the leader: the ones with the next higher numbers. Clients still
    /// reach both sides.
    LeaderSide { with: u8, lost: Lost },
    /// The same, but each side also keeps only half of the clients. Those with odd numbers stay with the leader.
    LeaderSideAndClients { with: u8, lost: Lost },
    /// All links between the leader with all learners, and all other nodes. Clients still reach both sides.
    LeaderAndLearners,
    /// The links from each node in `from` to each node in `to`.
    OneWay { from: BTreeSet<u8>, to: BTreeSet<u8> },
    /// All links between `left` and `right`. Nodes in neither group reach both.
    Between { left: BTreeSet<u8>, right: BTreeSet<u8> },
    /// All links between a node and all clients.
    Clients(u8),
}

impl Fault {
    /// The fault that happens in the end, after any steps that this one waits for.
    pub(crate) fn effect(&self) -> &Self {
        match self {
            Self::AfterStep { then, .. } => then.effect(),
            _ => self,
        }
    }

    /// The node that the fault hits, if it hits a certain one or the leader.
    pub const fn target(&self) -> Option<Target> {
        match self {
            Self::Crash { node, .. }
            | Self::CrashAtDiskCall { node, .. }
            | Self::CrashWhen { node, .. }
            | Self::CutWhen { node, .. }
            | Self::Shutdown { node, .. }
            | Self::Pause { node, .. }
            | Self::Reset { node, .. }
            | Self::SlowLinks { node, .. }
            | Self::Loss { node, .. }
            | Self::SlowDisk { node, .. }
            | Self::DiskFails { node, .. }
            | Self::DiskFull { node, .. }
            | Self::Damage { node, .. }
            | Self::CrashAtJob { node, .. }
            | Self::ClockStep { node, .. }
            | Self::ClockDrift { node, .. }
            | Self::ClockFreeze { node, .. }
            | Self::Wipe { node } => Some(*node),
            Self::Cut {
                cut: Cut::LeaderSide { .. } | Cut::LeaderSideAndClients { .. } | Cut::LeaderAndLearners,
                ..
            } => Some(Target::Leader),
            Self::Cut { .. }
            | Self::PowerCut { .. }
            | Self::CutLeaders { .. }
            | Self::Change { .. }
            | Self::Replace { .. }
            | Self::Transfer { .. }
            | Self::AtStep { .. }
            | Self::Decay { .. }
            | Self::SlowSyncs { .. }
            | Self::AfterStep { .. }
            | Self::Lease { .. } => None,
        }
    }

    /// The nodes that the fault names.
    pub fn nodes(&self) -> BTreeSet<u8> {
        let mut nodes = match self {
            Self::CutWhen { with: nodes, .. } | Self::Decay { nodes, .. } => nodes.clone(),
            Self::Transfer { to } => to.iter().copied().collect(),
            Self::Reset { peer, .. } => BTreeSet::from([*peer]),
            Self::Cut { cut, .. } => cut.nodes(),
            Self::AfterStep { then, .. } => then.nodes(),
            _ => BTreeSet::new(),
        };
        if let Some(Target::Node(node)) = self.target() {
            nodes.insert(node);
        }
        nodes
    }

    /// The nodes that the fault hits. `leader` is the current leader, or the node at whose step the fault strikes.
    pub fn affected_nodes(&self, leader: u8) -> BTreeSet<u8> {
        let mut nodes = self.nodes();
        if self.target() == Some(Target::Leader) || matches!(self, Self::AtStep { .. }) {
            nodes.insert(leader);
        }
        nodes
    }
}

impl Cut {
    fn nodes(&self) -> BTreeSet<u8> {
        match self {
            Self::LeaderSide { .. } | Self::LeaderSideAndClients { .. } | Self::LeaderAndLearners => {
                BTreeSet::new()
            }
            Self::Isolated(nodes) => nodes.clone(),
            Self::OneWay { from: a, to: b } | Self::Between { left: a, right: b } => a | b,
            Self::Clients(node) => BTreeSet::from([*node]),
        }
    }
}

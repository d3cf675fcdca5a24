//! The kinds of faults.

use serde::{Deserialize, Serialize};

/// The kinds of faults that a plan can contain.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, clap::ValueEnum,
)]
#[serde(rename_all = "snake_case")]
pub enum FaultKind {
    /// A node loses power and all unsynced data, and restarts.
    Crash,
    /// A node loses power between two of its disk calls.
    CrashAtDiskCall,
    /// A node crashes when a chosen event happens in its core.
    CrashWhen,
    /// A node crashes between two steps of a checkpoint, or while it writes or loads a snapshot.
    CrashAtJob,
    /// A node crashes right after it granted a decisive vote, and is asked for its vote again when it is back.
    LostVote,
    /// Nodes crash right after they acknowledged the first entries of a new leader, and then hear only the old one.
    LostTerm,
    /// One majority replaces another, and the only node in both crashes in between.
    MajorityShift,
    /// A link delivers nothing until its leader has lost the leadership and got it back.
    HeldLink,
    /// All nodes lose power at once.
    PowerCut,
    /// The nodes crash and restart one after the other.
    RollingRestart,
    /// A node shuts down gracefully and restarts.
    Shutdown,
    /// A node's process is paused.
    Pause,
    /// The nodes split into two groups that cannot reach each other.
    Partition,
    /// The leader's clock stops and most nodes cannot reach it. So it is deposed and does not notice.
    DeposedLeader,
    /// Some nodes receive messages, but their own are lost.
    OneWay,
    /// Two groups that only one node can reach.
    Bridge,
    /// A node is disconnected and reconnected again and again.
    Flap,
    /// Connections break, at one end or at both.
    Reset,
    /// Links become slow.
    SlowLinks,
    /// Links lose packets, so that streams stall for a while.
    Loss,
    /// Clients cannot reach a node.
    CutClients,
    /// A node's disk becomes slow.
    SlowDisk,
    /// A call to a node's disk fails, and the node stops.
    DiskError,
    /// One or more nodes have almost no disk space left.
    DiskFull,
    /// A file on a node's disk is damaged while the node is down, or the node loses its whole state.
    Damage,
    /// A clock jumps ahead.
    ClockStep,
    /// The rate of a clock changes.
    ClockDrift,
    /// A clock stops for a while.
    ClockFreeze,
    /// A spare machine becomes a member.
    Grow,
    /// A member is removed, possibly the leader.
    Shrink,
    /// Several members change at once.
    Reshape,
    /// A spare machine replaces a member.
    Replace,
    /// A leadership transfer.
    Transfer,
    /// A machine loses its disk, and its node returns with the same id.
    Wipe,
    /// Leases are disabled, enabled or get another length.
    SwitchLease,
    /// Two new members become voters while the leader reaches only learners. So one half of the joint configuration
    /// cannot agree, and the other half elects another leader.
    SplitChange,
    /// Each new leader is cut off when a chosen event happens in its core, and the previous one is reconnected.
    CutLeaders,
    /// A node is cut off when a chosen event happens in its core.
    CutWhen,
    /// The leader is cut off, and so is each node that then becomes a candidate. So terms run ahead of logs.
    LostElection,
    /// The leader is replaced by another machine, and is cut off with some other nodes while that happens.
    LostChange,
    /// A node that was away gets a snapshot, and crashes while it loads it.
    InterruptedLoad,
}

impl FaultKind {
    /// Whether the kind is about membership or leadership.
    pub const fn is_of_membership(self) -> bool {
        matches!(
            self,
            Self::Grow
                | Self::Shrink
                | Self::Reshape
                | Self::Replace
                | Self::Transfer
                | Self::Wipe
                | Self::SwitchLease
                | Self::SplitChange
                | Self::LostChange
        )
    }
}

//! The status of a node.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::core::{Configuration, Index, LogId, NodeId, Status};

/// The state of a node at one moment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The core's status.
    pub core: Status,
    /// The configuration in force: voters, learners, whether it is joint, and the lease.
    pub configuration: Configuration,
    /// The target of a leadership transfer, until the next leader is known.
    pub transferring_to: Option<NodeId>,
    /// The size of the durable log on disk.
    pub wal_bytes: u64,
    /// The number of segments of the durable log.
    pub wal_segments: u64,
    /// The last entry in the newest snapshot file, and the file's size.
    pub snapshot: Option<(LogId, u64)>,
    /// The last entry that is durable in the state machine's store.
    pub checkpoint: LogId,
    /// Free bytes on the disk of the data directory, without the ballast, as last measured.
    /// The space that the store reserves for its checkpoints and its cleanup does not count as free.
    pub free_bytes: Option<u64>,
    /// How long the next part of a snapshot that this node sends must wait, because all transfers share a rate limit.
    pub snapshot_delay: Duration,
    /// The number of proposals that wait for their result.
    pub proposals_waiting: u64,
    /// On a leader: the last entry up to which all members are known to have the same state.
    pub agreed: Index,
    /// The first entry at which this node's state is known to differ from another one's.
    pub diverged: Option<Index>,
}

//! The options of a member.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;
use std::time::Duration;

use crate::core::{Config, Member, NodeId};
use crate::node::NodeOptions;

/// The options of a [`Node`](super::Node) that has a fixed id. With [`Healing`](super::Healing), members have names instead.
///
/// ```
/// use std::time::Duration;
///
/// let members = [(1, "10.0.0.1:7000"), (2, "10.0.0.2:7000"), (3, "10.0.0.3:7000")];
/// let mut options = raft::machine::Options::new(2, "data", members);
/// assert_eq!(options.raft.listen, "10.0.0.2:7000");
/// options.timeout = Duration::from_secs(3);
/// // Between distant sites: an election after 2 s without a leader.
/// options.raft.core.election_timeout_ticks = 200;
/// assert_eq!(options.raft.tick * 200, Duration::from_secs(2));
/// ```
#[derive(Clone)]
pub struct Options {
    /// Consensus, log and connections.
    pub raft: NodeOptions,
    /// How long calls and reads try before they fail.
    pub timeout: Duration,
}

impl Options {
    /// Options for member `id`, which keeps its log and snapshots in `dir`. `members` lists the ids and addresses of
    /// all members that form the cluster, including this one. The node listens on its own address; to listen on another
    /// one, such as `0.0.0.0:7000`, set `raft.listen`.
    #[must_use]
    pub fn new<A: Into<String>>(
        id: u64,
        dir: impl Into<PathBuf>,
        members: impl IntoIterator<Item = (u64, A)>,
    ) -> Self {
        let members: BTreeMap<_, _> =
            members.into_iter().map(|(id, address)| (NodeId(id), Member::at(address))).collect();
        let listen = members.get(&NodeId(id)).map(|member| member.address.clone()).unwrap_or_default();
        // The standard library draws the keys of its hash maps from the system.
        let seed = RandomState::new().hash_one(id);
        let mut raft =
            NodeOptions::new(Config { seed, ..Config::new(NodeId(id)) }, dir.into(), listen, members);
        // Without a store, a start applies the log since the newest snapshot again.
        raft.snapshot_log_bytes = 32 << 20;
        // Even the largest commands reach that size first.
        raft.snapshot_entries = 16;
        // The log shrinks by whole segments.
        raft.wal.segment_bytes = 8 << 20;
        Self { raft, timeout: Duration::from_secs(10) }
    }

    /// For a new member of a running cluster. `members` then lists itself and some members that it can ask. It starts
    /// when one of them has called [`Node::add_member`](super::Node::add_member).
    #[must_use]
    pub fn joining(mut self) -> Self {
        self.raft.join = true;
        self
    }
}

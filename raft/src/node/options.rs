//! The options of a node.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;

use crate::blocking::SharedBlocking;
use crate::clock::SharedClock;
use crate::core::{
    self, Entry, Event, HardState, LogId, Member, Message, NodeId, ReadyNumber, SnapshotOutcome, Term,
};
use crate::disk::SharedDisk;
use crate::identity::Identity;
use crate::net::SharedNet;
use crate::transport::{PeerEvent, PeerOptions, PeerRequest, PeerStream};
use crate::wal::WalOptions;
use crate::why::Journal;

use super::storage::space::SpaceOptions;

/// Everything outside the process that a node uses: real or simulated.
#[derive(Clone)]
pub struct Environment {
    /// The clock.
    pub clock: SharedClock,
    /// The network.
    pub net: SharedNet,
    /// The disk.
    pub disk: SharedDisk,
    /// Creates the workers for blocking work.
    pub blocking: SharedBlocking,
}

impl Environment {
    /// The real clock, network, disk and threads.
    #[must_use]
    pub fn real() -> Self {
        Self {
            clock: Arc::new(crate::clock::RealClock),
            net: Arc::new(crate::net::RealNet),
            disk: Arc::new(crate::disk::RealDisk),
            blocking: Arc::new(crate::blocking::RealBlocking),
        }
    }
}

/// Observes a node, for metrics, traces and checks. Must not block.
pub trait Observer: Send + Sync + 'static {
    /// The core reported an event.
    fn event(&self, event: &Event);
    /// The state machine has applied everything up to `last`.
    fn applied(&self, last: LogId);
    /// A message is passed to the transport. It may never arrive.
    fn sent(&self, message: &Message) {
        let _ = message;
    }
    /// A message has arrived, and is about to be passed to the core.
    fn received(&self, message: &Message) {
        let _ = message;
    }
    /// A Ready's hard state and entries are passed to the log.
    fn writes(&self, number: ReadyNumber, hard_state: Option<HardState>, entries: &[Entry]) {
        let _ = (number, hard_state, entries);
    }
    /// The Ready with this number is durable, and so are all before it.
    fn durable(&self, number: ReadyNumber) {
        let _ = number;
    }
    /// This node leads in `term`, and believes that `follower` durably has its log up to `entry`. Called after each turn of
    /// the event loop.
    fn matched(&self, term: Term, follower: NodeId, entry: LogId) {
        let _ = (term, follower, entry);
    }
    /// The snapshot that ends at `last` is being sent to a member, or its transfer has ended with this outcome.
    fn snapshot_transfer(&self, to: NodeId, last: LogId, outcome: Option<SnapshotOutcome>) {
        let _ = (to, last, outcome);
    }
    /// Something has happened between this node and another member.
    fn peer(&self, peer: NodeId, event: PeerEvent) {
        let _ = (peer, event);
    }
}

/// The options of one node. [`NodeOptions::new`] sets defaults for a real cluster on a local network.
#[derive(Clone)]
pub struct NodeOptions {
    /// The core's id, timeouts (in ticks) and limits. Its seed is also used for the transport's random delays.
    pub core: core::Config,
    /// The directory for logs, snapshots and identity, and usually for the state machine's store.
    pub data_dir: PathBuf,
    /// The address on which to listen for other members.
    pub listen: String,
    /// All members that form the cluster, including this one, with their addresses for peers. Contexts of other members
    /// and incarnations are ignored. For a node that joins: itself, and members that it can ask.
    pub members: BTreeMap<NodeId, Member>,
    /// Whether the addresses in `members` later override those in the cluster's configuration.
    pub overrides: bool,
    /// Whether a node with an empty disk joins an existing cluster instead of forming one.
    pub join: bool,
    /// The length of a tick.
    pub tick: Duration,
    /// Options of the durable log.
    pub wal: WalOptions,
    /// Options of the connections to other members.
    pub peer: PeerOptions,
    /// The maximum size of a command. Larger ones are refused.
    pub command_bytes_max: u64,
    /// The maximum number of requests that wait for the event loop.
    pub requests_max: usize,
    /// A checkpoint starts when this much has been applied since the last one.
    pub checkpoint_bytes: u64,
    /// A snapshot file is written only after at least this many entries have been applied since the last one.
    pub snapshot_entries: u64,
    /// A snapshot file is written only after at least this many bytes of entries have been applied since the last one,
    /// and at least as many as the next file takes. So writing snapshots costs no more than writing the log. With 0,
    /// only the number of entries counts.
    pub snapshot_log_bytes: u64,
    /// The size of the chunks in which a snapshot is sent, up to 1 MiB. If the connection breaks, only whole chunks are
    /// kept.
    pub snapshot_chunk_bytes: usize,
    /// How much of the durable log is verified per second; 0 turns this off, and every start then verifies all of it.
    pub scrub_bytes_per_second: u64,
    /// How much of the applied log stays in memory for followers that are behind. Followers that are further behind get
    /// entries from disk. If this is not below the core's `log_bytes_max`, half of that is used.
    pub retain_log_bytes: u64,
    /// How much of the applied log always stays on disk, because any member may lead next, and others may be behind.
    pub keep_log_bytes: u64,
    /// For how many ticks the log on disk is kept for a member that does not answer. A member that was away for longer
    /// may need a snapshot.
    pub keep_log_ticks: u32,
    /// The limits on free disk space.
    pub space: SpaceOptions,
    /// Ticks between two comparisons of state hashes by the leader; 0 turns them off.
    pub compare_ticks: u32,
    /// Receives requests that other members send with [`RaftHandle::ask`](super::RaftHandle::ask).
    pub requests: Option<mpsc::Sender<PeerRequest>>,
    /// Receives streams that other members open with [`RaftHandle::connect`](super::RaftHandle::connect).
    pub member_streams: Option<mpsc::Sender<PeerStream>>,
    /// Observes the node.
    pub observer: Option<Arc<dyn Observer>>,
}

impl NodeOptions {
    /// Applied entries that fill the whole log in memory would leave no room for a proposal, for ever.
    pub(crate) const fn retained_bytes(&self) -> u64 {
        let log_bytes_max = self.core.log_bytes_max;
        if self.retain_log_bytes < log_bytes_max { self.retain_log_bytes } else { log_bytes_max / 2 }
    }

    /// The addresses that override those in the cluster's configuration.
    #[must_use]
    pub fn addresses(&self) -> BTreeMap<NodeId, String> {
        let overriding = self.members.iter().filter(|_| self.overrides);
        overriding.map(|(&id, member)| (id, member.address.clone())).collect()
    }

    /// An empty journal for the node.
    pub(super) fn journal(&self, identity: &Identity, clock: &SharedClock) -> Journal {
        let cluster = identity.cluster.as_ref().map(|record| record.cluster);
        Journal::new(self.core.id, cluster, clock, self.tick.saturating_mul(self.core.election_timeout_ticks))
    }

    /// Default options for a real node.
    #[must_use]
    pub fn new(
        core: core::Config,
        data_dir: PathBuf,
        listen: String,
        members: BTreeMap<NodeId, Member>,
    ) -> Self {
        const MIB: u64 = 1 << 20;
        Self {
            core,
            data_dir,
            listen,
            members,
            overrides: true,
            join: false,
            tick: Duration::from_millis(10),
            wal: WalOptions::default(),
            peer: PeerOptions::default(),
            command_bytes_max: 3 * MIB / 2,
            requests_max: 8192,
            checkpoint_bytes: 8 * MIB,
            snapshot_entries: 10_000,
            snapshot_log_bytes: 256 * MIB,
            snapshot_chunk_bytes: 1 << 20,
            scrub_bytes_per_second: MIB,
            retain_log_bytes: 64 * MIB,
            keep_log_bytes: 16 * MIB,
            keep_log_ticks: 6_000,
            space: SpaceOptions::default(),
            compare_ticks: 100,
            requests: None,
            member_streams: None,
            observer: None,
        }
    }
}

//! What an operator can choose for a server.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raft::core::NodeId;
use raft::net::SharedNet;

use super::MakeFrontEnd;
use crate::limits::Limits;

/// Use [`ProcessMetrics`].
#[deprecated(since = "0.2.0", note = "renamed to `ProcessMetrics`")]
pub type ProcessMeters = ProcessMetrics;

/// Measurements of the node's process. The simulator does not provide them.
#[derive(Clone, Default)]
pub struct ProcessMetrics {
    /// Returns the CPU time of the process in microseconds.
    pub cpu_us: Option<fn() -> Option<u64>>,
    /// Returns the size of the data directory in bytes.
    pub disk_bytes: Option<Arc<dyn Fn() -> Option<u64> + Send + Sync>>,
}

/// Options of a [`Server`](super::Server).
#[derive(Clone)]
pub struct ServerOptions {
    /// The id of the server's node.
    pub id: NodeId,
    /// The address to listen on for clients.
    pub listen: String,
    /// Another address, where the front end serves only its pages for operators.
    pub pages_listen: Option<String>,
    /// The network for clients, if it is not the one for peers.
    pub net: Option<SharedNet>,
    /// The members' client addresses, as listed by the operator. When clients are redirected, these addresses override
    /// those in the cluster's configuration.
    pub clients: BTreeMap<NodeId, String>,
    /// The members' peer addresses, which override the cluster's configuration likewise. Set by [`Node::start`](super::Node::start).
    pub peers: BTreeMap<NodeId, String>,
    /// A member that has not answered the leader for this many ticks is reported as silent. [`Node::start`](super::Node::start) sets this
    /// to the election timeout.
    pub silent_ticks_max: u32,
    /// Limits on the size of requests.
    pub requests: Limits,
    /// Limits on concurrent requests.
    pub limits: ServerLimits,
    /// Timeout of the handshake of a new connection.
    pub handshake_timeout: Duration,
    /// Connections without traffic are closed after this time. Clients stop reusing a connection shortly before.
    pub idle_max: Duration,
    /// How long the server waits for running requests when it shuts down.
    pub shutdown_timeout: Duration,
    /// Measurements of the process, for status reports.
    pub process: ProcessMetrics,
    /// Serves other protocols on the same port.
    pub front_end: Option<MakeFrontEnd>,
    /// Automatic compaction of the history.
    pub auto_compaction: Option<AutoCompaction>,
}

impl ServerOptions {
    /// Defaults for a real node.
    #[must_use]
    pub fn new(id: NodeId, listen: String, clients: BTreeMap<NodeId, String>) -> Self {
        Self {
            id,
            listen,
            pages_listen: None,
            net: None,
            clients,
            peers: BTreeMap::new(),
            silent_ticks_max: u32::MAX,
            requests: Limits::default(),
            limits: ServerLimits::default(),
            handshake_timeout: Duration::from_secs(5),
            idle_max: Duration::from_secs(300),
            shutdown_timeout: Duration::from_secs(5),
            process: ProcessMetrics::default(),
            front_end: None,
            auto_compaction: None,
        }
    }
}

/// Limits on concurrent connections and requests. `docs/limits.md` says what happens at each limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerLimits {
    /// The maximum number of client connections. Further ones are closed at once.
    pub connections_max: usize,
    /// The maximum number of concurrent requests on one connection. Further ones are read later.
    pub requests_per_connection_max: usize,
    /// The maximum number of concurrent commands on the whole node. Further ones wait.
    pub proposals_max: usize,
    /// The maximum size in bytes of all running and waiting commands on the whole node, and the same for reads.
    pub proposal_bytes_max: u64,
    /// The maximum number of concurrent reads on the whole node. Further ones wait.
    pub reads_max: usize,
    /// The approximate size in bytes of the recent events that are in memory for watchers. A watcher that needs older
    /// ones reads the store.
    pub watch_bytes_max: usize,
}

impl Default for ServerLimits {
    fn default() -> Self {
        Self {
            connections_max: 4096,
            requests_per_connection_max: 1024,
            proposals_max: 8192,
            proposal_bytes_max: 64 << 20,
            reads_max: 8192,
            watch_bytes_max: 32 << 20,
        }
    }
}

/// How much history is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    /// This many revisions.
    Revisions(u64),
    /// All revisions that were current within this time.
    Period(Duration),
}

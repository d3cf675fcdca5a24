//! The parts of [`ServerOptions`](super::ServerOptions).

use std::sync::Arc;
use std::time::Duration;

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

/// Limits on concurrent connections and requests. `docs/reference/limits.md` says what happens at each limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerLimits {
    /// The maximum number of client connections. Further ones are closed at once.
    pub connections_max: usize,
    /// The maximum number of concurrent requests on one connection. Further ones are read later.
    pub requests_per_connection_max: usize,
    /// The maximum number of concurrent commands on the whole node. Further ones wait.
    pub proposals_max: usize,
    /// The maximum size in bytes of all running and waiting commands on the whole node.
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

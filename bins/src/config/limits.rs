//! The timeouts and limits of a node, with their defaults.

use std::ops::RangeInclusive;
use std::time::Duration;

use kv::server::AutoCompaction;
use kv::server::usage::SlowThresholds;
use serde::Deserialize;

use crate::config::units::in_file::{bytes, count, milliseconds, seconds};

/// Timeouts, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Timeouts {
    /// Without a leader, a follower starts an election after this time, or after up to twice as long.
    #[serde(deserialize_with = "milliseconds")]
    pub(crate) election_ms: u64,
    /// How often a leader sends heartbeats.
    #[serde(deserialize_with = "milliseconds")]
    pub(crate) heartbeat_ms: u64,
    /// The longest random delay before an election when the connection to the leader has broken, or when a quorum is
    /// connected without a leader.
    #[serde(deserialize_with = "milliseconds")]
    pub(crate) failover_ms: u64,
    /// How long running requests may take to finish when the node shuts down.
    #[serde(deserialize_with = "milliseconds")]
    pub(crate) shutdown_ms: u64,
    /// How often a watch without events reports its progress, if the client wants that.
    #[serde(deserialize_with = "milliseconds")]
    pub(crate) watch_progress_ms: u64,
    /// A request that takes longer is logged.
    #[serde(deserialize_with = "milliseconds")]
    pub(crate) slow_request_ms: u64,
    /// So is one that takes longer than this to apply or to read.
    #[serde(deserialize_with = "milliseconds")]
    pub(crate) slow_apply_ms: u64,
}

impl Timeouts {
    pub(crate) const fn slow_thresholds(&self) -> SlowThresholds {
        SlowThresholds::new(
            Duration::from_millis(self.slow_request_ms),
            Duration::from_millis(self.slow_apply_ms),
        )
    }
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            election_ms: 600,
            heartbeat_ms: 60,
            failover_ms: 30,
            shutdown_ms: 5_000,
            watch_progress_ms: 600_000,
            slow_request_ms: 300,
            slow_apply_ms: 100,
        }
    }
}

/// The possible values of `limits.request_bytes`.
pub(crate) const REQUEST_BYTES: RangeInclusive<u64> = 1 << 10..=kv::internal::REQUEST_BYTES_CEILING;

/// Limits. The defaults fit a small server. [`DiskLimits`](super::DiskLimits) and
/// [`MemoryLimits`](super::MemoryLimits) have those of optional limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Limits {
    /// The memory of the node, in bytes. By default the limit of its cgroup, or the machine's memory.
    #[serde(deserialize_with = "bytes")]
    pub(crate) memory_bytes: Option<u64>,
    /// Largest request, in bytes.
    #[serde(deserialize_with = "bytes")]
    pub(crate) request_bytes: u64,
    /// Operations in one transaction.
    #[serde(deserialize_with = "count")]
    pub(crate) txn_operations: usize,
    /// Client connections. By default one for each 64 KiB of memory. The limit on open files lowers it.
    #[serde(deserialize_with = "count")]
    pub(crate) connections: Option<u64>,
    /// Threads that serve the connections of clients, at most 256. With 0, they share the thread of consensus. By default 0 on up
    /// to two cores, and otherwise one less than the cores, up to 8.
    #[serde(deserialize_with = "count")]
    pub(crate) client_threads: Option<u64>,
    /// Concurrent requests on one connection.
    #[serde(deserialize_with = "count")]
    pub(crate) requests_per_connection: usize,
    /// Concurrent commands in the whole node.
    #[serde(deserialize_with = "count")]
    pub(crate) proposals: usize,
    /// Bytes of concurrent commands in the whole node.
    #[serde(deserialize_with = "bytes")]
    pub(crate) proposal_bytes: Option<u64>,
    /// Bytes of uncommitted commands in the leader's log.
    #[serde(deserialize_with = "bytes")]
    pub(crate) uncommitted_bytes: Option<u64>,
    /// Bytes of committed commands that are not applied.
    #[serde(deserialize_with = "bytes")]
    pub(crate) unapplied_bytes: Option<u64>,
    /// Applied log that stays in memory for slow followers, in bytes.
    #[serde(deserialize_with = "bytes")]
    pub(crate) retain_log_bytes: u64,
    /// A checkpoint of the store begins after this many applied bytes.
    #[serde(deserialize_with = "bytes")]
    pub(crate) checkpoint_bytes: Option<u64>,
    /// A snapshot is written when this many bytes of log were applied since the last one, but not before the log is as
    /// large as the next snapshot. `snapshot_entries` must be reached, too.
    #[serde(deserialize_with = "bytes")]
    pub(crate) snapshot_log_bytes: Option<u64>,
    /// A snapshot is written only after this many applied entries.
    #[serde(deserialize_with = "count")]
    pub(crate) snapshot_entries: Option<u64>,
    /// Applied log that always stays on disk, in bytes.
    #[serde(deserialize_with = "bytes")]
    pub(crate) keep_log_bytes: Option<u64>,
    /// How long the log on disk is kept for a member that does not answer, in seconds.
    #[serde(deserialize_with = "seconds")]
    pub(crate) keep_log_seconds: u32,
    /// Concurrent reads in the whole node.
    #[serde(deserialize_with = "count")]
    pub(crate) reads: usize,
    /// Bytes of snapshots sent to other nodes per second; 0 for no limit.
    #[serde(deserialize_with = "bytes")]
    pub(crate) snapshot_bytes_per_second: u64,
    /// Bytes of log verified in the background per second; 0 to turn it off.
    #[serde(deserialize_with = "bytes")]
    pub(crate) scrub_bytes_per_second: u64,
    /// The store's cache, in bytes.
    #[serde(deserialize_with = "bytes")]
    pub(crate) cache_bytes: Option<u64>,
    /// Size of a log segment, in bytes.
    #[serde(deserialize_with = "bytes")]
    pub(crate) segment_bytes: Option<u64>,
    /// Writes are refused while fewer than a quorum of voters have more free disk space than this, in bytes.
    #[serde(deserialize_with = "bytes")]
    pub(crate) free_low_bytes: Option<u64>,
    /// The same for deletes and all other commands, except a compaction.
    #[serde(deserialize_with = "bytes")]
    pub(crate) free_critical_bytes: Option<u64>,
    /// Disk space reserved so that a node can start when its disk is full, in bytes.
    #[serde(deserialize_with = "bytes")]
    pub(crate) ballast_bytes: Option<u64>,
    /// Older revisions are deleted every few minutes; 0 to keep all.
    #[serde(deserialize_with = "count")]
    pub(crate) keep_revisions: u64,
    /// Revisions are deleted when they have been out of date for this long, in seconds; 0 to keep all.
    #[serde(deserialize_with = "seconds")]
    pub(crate) keep_revisions_seconds: u64,
}

impl Default for Limits {
    fn default() -> Self {
        const MIB: u64 = 1 << 20;
        Self {
            memory_bytes: None,
            request_bytes: 3 * MIB / 2,
            txn_operations: 128,
            connections: None,
            client_threads: None,
            requests_per_connection: 1024,
            proposals: 8192,
            proposal_bytes: None,
            uncommitted_bytes: None,
            unapplied_bytes: None,
            retain_log_bytes: 4 * MIB,
            checkpoint_bytes: None,
            snapshot_log_bytes: None,
            snapshot_entries: None,
            keep_log_bytes: None,
            keep_log_seconds: 60,
            reads: 8192,
            snapshot_bytes_per_second: 0,
            scrub_bytes_per_second: MIB,
            cache_bytes: None,
            segment_bytes: None,
            free_low_bytes: None,
            free_critical_bytes: None,
            ballast_bytes: None,
            keep_revisions: 0,
            keep_revisions_seconds: 0,
        }
    }
}

impl Limits {
    /// How much history is kept, if not all.
    pub(crate) fn auto_compaction(&self) -> Option<AutoCompaction> {
        match (self.keep_revisions, self.keep_revisions_seconds) {
            (0, 0) => None,
            (0, seconds) => Some(AutoCompaction::Period(Duration::from_secs(seconds))),
            (revisions, _) => Some(AutoCompaction::Revisions(revisions)),
        }
    }
}

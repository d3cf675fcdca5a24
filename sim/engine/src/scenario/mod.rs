//! The scenario: all options of one simulated run, drawn from its seed.
//!
//! Options are drawn *swarm-style*: each run has a random subset of all kinds of faults and operations. So some runs
//! see only crashes, and some only slow links. If everything happened in every run, bugs that need one fault to last
//! for long would stay hidden.
//!
//! Limits are small, so that events that are rare on a real server (a snapshot, a full queue, a new log segment)
//! happen every few entries. All numbers are integers, so that a plan does not change when it is saved and loaded.

mod draw;
mod fault_kind;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::random::Delay;
pub use fault_kind::FaultKind;

/// All options of a run except its faults and operations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scenario {
    /// The number of nodes that form the cluster.
    pub nodes: u8,
    /// The number of spare machines that can join later. Their numbers follow those of the nodes.
    pub spares: u8,
    /// The storage of the key-value stores.
    pub store: StoreKind,
    /// Whether the faults go beyond what a cluster can survive, so that the run has other clients and rules.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub harsh: bool,
    /// Whether the run consists only of the operator's steps.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub operator: bool,
    /// Whether every batch, page and window of the nodes has its smallest size.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub extreme: bool,
    /// Whether faults and clients start together with the nodes, and not only when the cluster has formed.
    pub chaos_from_birth: bool,
    /// How long the chaos phase lasts.
    pub chaos_ns: u64,
    /// The kinds of faults that can happen.
    pub faults: BTreeSet<FaultKind>,
    /// The mean time between faults.
    pub fault_gap_ns: u64,
    pub network: NetworkScenario,
    /// The delays of a node's storage jobs.
    pub job_delays: JobDelays,
    /// The initial clock of each machine.
    pub clocks: Vec<ClockScenario>,
    /// Timeouts and limits of the consensus core.
    pub raft: RaftScenario,
    /// The lease that lets leaders answer reads alone. `None` if leaders confirm every read with a quorum.
    pub lease: Option<LeaseScenario>,
    /// Log, checkpoints and snapshots.
    pub storage: StorageScenario,
    /// The clients.
    pub workload: WorkloadScenario,
}

/// The storage of a key-value store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "snake_case")]
pub enum StoreKind {
    /// sled, in a directory in memory.
    #[default]
    Sled,
    /// Nothing but memory; saved and restored at checkpoints like sled's directory.
    Memory,
}

/// The network without faults.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkScenario {
    /// How long a segment takes from one host to another.
    pub latency: Delay,
    /// Bytes per second on each link; 0 is no limit.
    pub bandwidth: u64,
    /// How many of 1,000 segments are lost and retransmitted.
    pub loss_per_mille: u32,
    /// How long a sender waits before it retransmits a lost segment. Doubles with each attempt.
    pub retransmit_ns: u64,
    /// How many bytes a connection can buffer in each direction.
    pub buffer_bytes: u32,
    /// How many of 1,000 reads and writes transfer fewer bytes than they could.
    pub partial_per_mille: u32,
}

/// The delays of storage jobs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobDelays {
    /// Appends to the log and syncs it.
    pub wal: Delay,
    /// Applies entries.
    pub apply: Delay,
    /// Writes a part of a checkpoint.
    pub checkpoint: Delay,
    /// Writes or loads a part of a snapshot.
    pub snapshot: Delay,
    pub reads: Delay,
}

/// The initial state of a clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockScenario {
    /// The time that it shows when the node first starts.
    pub offset_ns: u64,
    /// How many parts per million it runs too fast.
    pub drift_ppm: i64,
}

/// Read leases, and how accurate the clocks are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseScenario {
    /// How long a lease promise lasts.
    pub duration_ms: u32,
    /// The cluster's configured bound on the difference between two clock rates, in parts per million.
    pub drift_ppm: u32,
    /// Whether the clocks exceed that bound. Then stale reads are expected.
    pub exceeds_drift_max: bool,
}

/// Timeouts and limits of the consensus core.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftScenario {
    /// The length of a tick.
    pub tick_ns: u64,
    /// The minimum election timeout.
    pub election_ticks: u32,
    /// The time between heartbeats.
    pub heartbeat_ticks: u32,
    /// The maximum size of one AppendEntries message.
    pub append_bytes_max: u64,
    /// The maximum number of AppendEntries messages in flight to one follower.
    pub inflight_messages_max: u32,
    /// The maximum number of bytes in flight to one follower.
    pub inflight_bytes_max: u64,
    /// The maximum size of the log in memory.
    pub log_bytes_max: u64,
    /// The maximum number of messages queued for one peer.
    pub peer_queue_messages: u32,
    /// The maximum number of bytes queued for one peer.
    pub peer_queue_bytes: u64,
    /// The maximum size of uncommitted entries.
    pub uncommitted_bytes_max: u64,
    /// The maximum size of committed entries that are not applied.
    pub unapplied_bytes_max: u64,
    /// The maximum delay of an election that need not wait for the full timeout.
    pub hurried_election_ticks: u32,
}

impl RaftScenario {
    /// The minimum election timeout.
    pub fn election_timeout_ns(&self) -> u64 {
        self.tick_ns * u64::from(self.election_ticks)
    }
}

/// Log, checkpoints and snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageScenario {
    /// The size of a log segment.
    pub segment_bytes: u64,
    /// How many bytes of entries are applied between two checkpoints, approximately.
    pub checkpoint_bytes: u64,
    /// How many entries are applied between two snapshots.
    pub snapshot_entries: u64,
    /// How many bytes of applied entries stay in memory for followers.
    pub retain_log_bytes: u64,
    /// How many bytes of snapshots a node sends per second; 0 is no limit.
    pub snapshot_bytes_per_second: u64,
}

impl StorageScenario {
    /// The size of the chunks in which a snapshot is sent. It is small, so that transfers break between two chunks.
    pub const fn snapshot_chunk_bytes(&self) -> usize {
        if self.checkpoint_bytes < 2 << 10 { 2 << 10 } else { self.checkpoint_bytes as usize }
    }
}

/// The clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkloadScenario {
    /// The number of clients.
    pub clients: u16,
    /// How many of them use a session.
    pub with_session: u16,
    /// How many of the others connect again for each operation, as a command does. They find a new leader sooner.
    #[serde(default)]
    pub short_lived: u16,
    /// The number of keys that they share.
    pub keys: u16,
    /// How long a client waits between two operations, approximately.
    pub pause_ns: u64,
    /// How long a client waits for an answer.
    pub timeout_ns: u64,
    /// How long an idle session lives.
    pub session_ttl_ns: u64,
    /// How many attempts fit into that timeout, on the same node or on others.
    pub attempts: u32,
    /// The minimum size of a written value.
    pub value_bytes: u32,
    /// The maximum number of open sessions.
    pub sessions_max: u32,
    /// The maximum number of stored answers per session.
    pub responses_max: u32,
    pub mix: OperationMix,
    /// The number of watches that are open for the whole run.
    #[serde(default)]
    pub watches: u16,
    /// How many of the clients only read. So they do not wait for a leader that cannot commit, and notice what it
    /// answers.
    #[serde(default)]
    pub readers: u16,
}

/// The relative frequency of each kind of operation; 0 means never.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationMix {
    /// Reads of one key.
    pub get: u32,
    /// Writes of one key.
    pub put: u32,
    /// Deletions of one key.
    pub delete: u32,
    /// Conditional writes (compare and set).
    pub cas: u32,
    /// Appends to a value.
    pub append: u32,
    /// Reads of all keys.
    pub range: u32,
    /// Transactions over two keys.
    pub txn: u32,
    /// Compactions of history.
    pub compact: u32,
    /// Linearizable reads of one key from a chosen node, which need not be the leader.
    pub get_at: u32,
    /// Possibly stale reads of one key from a chosen node.
    pub get_stale: u32,
    /// Leases with keys.
    #[serde(default)]
    pub lease: u32,
    /// Requests that are sent twice.
    #[serde(default)]
    pub repeat: u32,
    /// Changes of roles.
    #[serde(default)]
    pub role: u32,
}

/// The part of a scenario that the command line fixes. The rest is drawn.
#[derive(clap::Args, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fixed {
    /// How many nodes form the cluster [default: random].
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=9))]
    pub nodes: Option<u8>,
    /// Where the nodes store their data.
    #[arg(long, value_enum, default_value_t)]
    pub store: StoreKind,
    /// Whether leaders answer reads by lease, and whether clocks drift more than leases allow.
    #[arg(long, value_enum, default_value_t)]
    pub leases: Leases,
    /// Damage any file of any node at any time, and check that only what has no copy left is lost.
    #[arg(long)]
    pub harsh: bool,
    /// Run only a self-healing cluster whose operator errs.
    #[arg(long, conflicts_with_all = ["harsh", "nodes"])]
    pub operator: bool,
}

/// The choice of leases on the command line.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Leases {
    /// Some runs use leases. Clocks drift no more than the cluster is configured for.
    #[default]
    Random,
    /// All runs use leases. Clocks drift no more than the cluster is configured for.
    Safe,
    /// All runs use leases. Clocks drift more than the cluster is configured for, so some runs must fail.
    Unsafe,
}

impl Scenario {
    /// Whether the network repeats a lost segment before followers stop waiting for their leader. If not, leaders
    /// change all the time (§3.9).
    pub fn leaders_can_last(&self) -> bool {
        let Self { raft, network, .. } = self;
        // The last heartbeat before the loss may be one interval old, and the repeated one needs its time, too.
        let around_ns = 2 * raft.tick_ns * u64::from(raft.heartbeat_ticks) + network.latency.typical_ns();
        network.loss_per_mille == 0 || network.retransmit_ns + around_ns < raft.election_timeout_ns()
    }

    /// The number of machines, including spares.
    pub const fn machines(&self) -> u8 {
        self.nodes + self.spares
    }

    /// How many parts per million too fast clocks may run while leases rely on them. `None` if nothing relies on them.
    pub fn drift_ppm_max(&self) -> Option<u32> {
        self.lease.filter(|lease| !lease.exceeds_drift_max).map(|lease| lease.drift_ppm)
    }
}

//! The nodes of the steps that have a cluster of their own.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use raft::core::{Config, Member, NodeId};
use raft::node::{Environment, NodeOptions, SpaceOptions};
use raft::wal::WalOptions;

use crate::constants::{draw, draw_size};
use crate::context::RunContext;
use crate::env::blocking::SimBlocking;
use crate::env::clock::SimClock;
use crate::env::disk::SimDisk;
use crate::env::network::Network;
use crate::explain::trace::Trace;
use crate::random::derive;

pub const DATA_DIR: &str = "/data";

pub fn environment(
    context: &RunContext,
    (network, trace): (&Network, &Trace),
    host: usize,
    seed: u64,
    disk: &SimDisk,
) -> Environment {
    let RunContext { time, scenario, .. } = context;
    let (delays, slowness) = (scenario.job_delays.clone(), Arc::new(AtomicU32::new(1)));
    let blocking = SimBlocking::new(time.clone(), trace.clone(), 0, seed, delays, slowness, Arc::new(|_| {}));
    Environment {
        clock: Arc::new(SimClock::new(time.clone(), 0, 0)),
        net: Arc::new(network.of_host(host)),
        disk: Arc::new(disk.clone()),
        blocking: Arc::new(blocking),
    }
}

pub fn options(id: NodeId, seed: u64, peer: String, members: BTreeMap<NodeId, Member>) -> NodeOptions {
    let mut raft = NodeOptions::new(core_config(id, derive(seed, "node")), DATA_DIR.into(), peer, members);
    raft.tick = Duration::from_millis(40);
    raft.wal = WalOptions { segment_bytes: 4 << 10, recycled_max: 1 };
    raft.space =
        SpaceOptions { low_bytes: 64 << 10, critical_bytes: 32 << 10, ballast_bytes: 0, check_ticks: 50 };
    (raft.peer.connect_timeout, raft.peer.backoff_max) = (Duration::from_millis(500), raft.tick * 5);
    raft.peer.read_idle_max = Duration::from_secs(3);
    // New members soon need a snapshot.
    (raft.checkpoint_bytes, raft.snapshot_entries, raft.snapshot_log_bytes) = (
        draw_size("the pods' checkpoint_bytes", 2 << 10, &[512]),
        draw("the pods' snapshot_entries", 50, &[5, 500]),
        0,
    );
    (raft.retain_log_bytes, raft.keep_log_bytes, raft.keep_log_ticks) = (1 << 10, 0, 0);
    raft
}

fn core_config(id: NodeId, seed: u64) -> Config {
    Config {
        id,
        election_timeout_ticks: 10,
        heartbeat_ticks: 2,
        append_bytes_max: draw_size("the pods' append_bytes_max", 8 << 10, &[256]),
        inflight_messages_max: draw_size("the pods' inflight_messages_max", 8, &[1]),
        inflight_bytes_max: 64 << 10,
        log_bytes_max: 1 << 20,
        uncommitted_bytes_max: u64::MAX,
        unapplied_bytes_max: u64::MAX,
        failover_ticks: draw("the pods' failover_ticks", 2, &[0, 5]),
        reads_pending_max: 64,
        seed,
    }
}

//! The options of a node's consensus: those of the scenario, and [drawn constants](crate::constants) for all others.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use raft::core::{Config, Member, NodeId};
use raft::node::{NodeOptions, SpaceOptions};
use raft::transport::PeerOptions;
use raft::wal::WalOptions;

use super::host;
use crate::constants::{draw, draw_ms, draw_size};
use crate::context::RunContext;
use crate::scenario::Scenario;

/// The data directory of a node.
pub fn data_dir(node: u8) -> PathBuf {
    format!("/n{node}").into()
}

/// A node with less free disk space than this refuses writes that need space. As on a real node, some log segments fit.
pub fn low_space_bytes(scenario: &Scenario) -> u64 {
    (64 << 10).max(4 * scenario.storage.segment_bytes)
}

/// The space that a node reserves for a start on a full disk.
pub fn ballast_bytes(scenario: &Scenario) -> u64 {
    draw("segments of ballast", 2, &[0, 8]) * scenario.storage.segment_bytes
}

/// How many files a log may keep for reuse in this run.
pub fn recycled_max() -> usize {
    draw("recycled_max", 2, &[0, 1, 12])
}

/// The options of one start of a node, without an observer.
pub(super) fn of_node(context: &RunContext, node: u8, seed: u64) -> NodeOptions {
    let (scenario, id) = (&*context.scenario, NodeId(u64::from(node)));
    let (core, storage) = (core_config(scenario, id, seed), &scenario.storage);
    let mut raft = NodeOptions::new(core, data_dir(node), format!("n{node}:peer"), members(scenario, node));
    if let Some(moved) = context.network.last_move(host(node)) {
        // As with etcd's flags, which name only this member after its first start.
        raft.members.insert(id, Member { address: moved.urls, ..member(node, 0) });
        (raft.listen, raft.overrides) = (moved.listen, false);
    }
    raft.join = node > scenario.nodes;
    raft.tick = Duration::from_nanos(scenario.raft.tick_ns);
    raft.wal = WalOptions { segment_bytes: storage.segment_bytes, recycled_max: recycled_max() };
    raft.peer = peer_options(scenario);
    raft.space = SpaceOptions {
        low_bytes: low_space_bytes(scenario),
        critical_bytes: low_space_bytes(scenario) / 2,
        ballast_bytes: ballast_bytes(scenario),
        check_ticks: draw("check_ticks", 5, &[1, 2]),
    };
    raft.requests_max = draw_size("requests_max", 256, &[2, 16]);
    raft.checkpoint_bytes = storage.checkpoint_bytes;
    raft.snapshot_entries = storage.snapshot_entries;
    raft.snapshot_log_bytes = draw("snapshot_log_bytes", 0, &[1, 4 << 10]);
    raft.snapshot_chunk_bytes = storage.snapshot_chunk_bytes();
    raft.scrub_bytes_per_second = draw("scrub_bytes_per_second", raft.scrub_bytes_per_second, &[0, 4 << 10]);
    raft.compare_ticks = draw("compare_ticks", raft.compare_ticks, &[0, 3, 20]);
    raft.retain_log_bytes = storage.retain_log_bytes;
    // If no log is kept in memory, none is kept on disk for absent members either, so that they need snapshots.
    raft.keep_log_bytes = draw("kept logs per retained log", 4, &[0, 1]) * storage.retain_log_bytes;
    raft.keep_log_ticks =
        if storage.retain_log_bytes == 0 { 0 } else { draw("keep_log_ticks", 600, &[0, 30]) };
    raft
}

/// The members that a node knows initially: those that form the cluster. A spare knows all machines, because all
/// original members may be gone when it joins.
fn members(scenario: &Scenario, node: u8) -> BTreeMap<NodeId, Member> {
    let last = if node <= scenario.nodes { scenario.nodes } else { scenario.machines() };
    (1..=last).map(|id| (NodeId(u64::from(id)), member(id, 0))).collect()
}

/// Describes a machine's node as a member.
pub(super) fn member(node: u8, incarnation: u64) -> Member {
    Member { incarnation, address: format!("n{node}:peer"), context: format!("n{node}:client").into() }
}

fn core_config(scenario: &Scenario, id: NodeId, seed: u64) -> Config {
    let raft = &scenario.raft;
    Config {
        id,
        election_timeout_ticks: raft.election_ticks,
        heartbeat_ticks: raft.heartbeat_ticks,
        append_bytes_max: raft.append_bytes_max,
        inflight_messages_max: raft.inflight_messages_max as usize,
        inflight_bytes_max: raft.inflight_bytes_max,
        log_bytes_max: raft.log_bytes_max,
        uncommitted_bytes_max: raft.uncommitted_bytes_max,
        unapplied_bytes_max: raft.unapplied_bytes_max,
        failover_ticks: raft.hurried_election_ticks,
        reads_pending_max: draw_size("reads_pending_max", 64, &[2, 8]),
        seed,
    }
}

fn peer_options(scenario: &Scenario) -> PeerOptions {
    let (raft, usual) = (&scenario.raft, PeerOptions::default());
    PeerOptions {
        queue_messages_max: raft.peer_queue_messages as usize,
        queue_bytes_max: raft.peer_queue_bytes as usize,
        connect_timeout: draw_ms("connect_timeout", 500, &[250, 2_000]),
        handshake_timeout: draw_ms("handshake_timeout", 1_000, &[400, 2_000]),
        backoff_min: draw_ms("backoff_min", 5, &[1, 20]),
        backoff_max: draw_ms("backoff_max", 200, &[20, 1_000]),
        frame_bytes_max: usual.frame_bytes_max,
        read_idle_max: draw_ms("read_idle_max", 3_000, &[1_500, 8_000]),
        incoming_messages_max: draw_size("incoming_messages_max", usual.incoming_messages_max, &[1, 8]),
        incoming_bytes_max: usual.incoming_bytes_max,
        handshakes_max: draw("handshakes_max", usual.handshakes_max, &[8]),
        snapshot_bytes_per_second: scenario.storage.snapshot_bytes_per_second,
        free_bytes_min: usual.free_bytes_min,
    }
}

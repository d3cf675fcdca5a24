//! Simplifies a plan without removing faults or operations.

use crate::plan::{Cut, Fault, OperationKind, Plan};
use crate::random::Delay;
use crate::scenario::{ClockScenario, OperationMix, StoreKind};

const MICROSECOND: u64 = 1_000;
const MILLISECOND: u64 = 1_000 * MICROSECOND;
const SECOND: u64 = 1_000 * MILLISECOND;
/// Shorter gaps are kept.
const GAP_NS_MIN: u64 = 20 * MILLISECOND;

/// A change that simplifies an option.
pub type Setting = fn(&mut Plan);

const fn always(ns: u64) -> Delay {
    Delay::Uniform { low_ns: ns, high_ns: ns }
}

/// The options, starting with those whose simplification makes a run easiest to read.
pub const OPTIONS: &[Setting] = &[
    // These options are only used to draw a plan, and the plan has already been drawn.
    |plan| {
        plan.scenario.faults.clear();
        plan.scenario.workload.mix = OperationMix::default();
    },
    |plan| plan.scenario.store = StoreKind::Memory,
    |plan| plan.scenario.chaos_from_birth = false,
    |plan| plan.scenario.lease = plan.scenario.lease.filter(|_| changes_leases(plan)),
    |plan| plan.scenario.network.loss_per_mille = 0,
    |plan| plan.scenario.network.partial_per_mille = 0,
    |plan| plan.scenario.network.bandwidth = 0,
    |plan| plan.scenario.network.buffer_bytes = 256 << 10,
    |plan| plan.scenario.network.latency = always(MILLISECOND),
    |plan| plan.scenario.network.latency = always(200 * MICROSECOND),
    |plan| plan.scenario.job_delays.wal = always(100 * MICROSECOND),
    |plan| plan.scenario.job_delays.apply = always(10 * MICROSECOND),
    |plan| plan.scenario.job_delays.checkpoint = always(MILLISECOND),
    |plan| plan.scenario.job_delays.snapshot = always(MILLISECOND),
    |plan| plan.scenario.job_delays.reads = always(10 * MICROSECOND),
    |plan| plan.scenario.clocks.fill(ClockScenario { offset_ns: 0, drift_ppm: 0 }),
    |plan| plan.scenario.clocks.iter_mut().for_each(|clock| clock.offset_ns = 0),
    |plan| plan.scenario.raft.append_bytes_max = 64 << 10,
    |plan| {
        plan.scenario.raft.inflight_messages_max = 64;
        plan.scenario.raft.inflight_bytes_max = 256 << 10;
    },
    |plan| plan.scenario.raft.log_bytes_max = 1 << 20,
    |plan| {
        plan.scenario.raft.peer_queue_messages = 128;
        plan.scenario.raft.peer_queue_bytes = 1 << 20;
    },
    |plan| {
        plan.scenario.raft.uncommitted_bytes_max = u64::MAX;
        plan.scenario.raft.unapplied_bytes_max = u64::MAX;
    },
    |plan| plan.scenario.raft.hurried_election_ticks = 0,
    |plan| plan.scenario.storage.segment_bytes = 32 << 10,
    |plan| plan.scenario.storage.checkpoint_bytes = 16 << 10,
    |plan| plan.scenario.storage.snapshot_entries = 1_000,
    |plan| plan.scenario.storage.retain_log_bytes = 4 << 10,
    |plan| plan.scenario.storage.snapshot_bytes_per_second = 0,
    |plan| plan.scenario.workload.watches = 0,
    |plan| plan.scenario.workload.with_session = 0,
    |plan| plan.scenario.workload.short_lived = 0,
    |plan| plan.scenario.workload.session_ttl_ns = 60 * SECOND,
    |plan| {
        let used = plan.operations.iter().map(|operation| operation.client).max();
        plan.scenario.workload.clients = used.unwrap_or(1);
        plan.scenario.workload.with_session =
            plan.scenario.workload.with_session.min(plan.scenario.workload.clients);
    },
];

fn changes_leases(plan: &Plan) -> bool {
    plan.faults.iter().any(|scheduled| matches!(scheduled.fault.effect(), Fault::Lease { .. }))
}

/// Changes that simplify operations.
pub const OPERATIONS: &[fn(&mut OperationKind)] = &[
    |kind| match *kind {
        OperationKind::Append { key }
        | OperationKind::Cas { key }
        | OperationKind::Delete { key }
        | OperationKind::Txn { put: key, .. } => *kind = OperationKind::Put { key },
        OperationKind::GetAt { key, .. } | OperationKind::GetStale { key, .. } => {
            *kind = OperationKind::Get { key };
        }
        _ => {}
    },
    |kind| match kind {
        OperationKind::Get { key }
        | OperationKind::Put { key }
        | OperationKind::Delete { key }
        | OperationKind::Cas { key }
        | OperationKind::Append { key }
        | OperationKind::Repeat { key }
        | OperationKind::GetAt { key, .. }
        | OperationKind::GetStale { key, .. } => *key = 0,
        OperationKind::Range
        | OperationKind::Txn { .. }
        | OperationKind::Compact { .. }
        | OperationKind::Role { .. }
        | OperationKind::Lease { .. } => {}
    },
];

/// Reduces the number of machines. Removes faults that hit only removed machines. Operations that asked a removed node
/// ask another one.
pub fn with_machines(plan: &Plan, nodes: u8, spares: u8) -> Plan {
    let mut smaller = plan.clone();
    let old = &plan.scenario;
    let machines = nodes + spares;
    smaller.scenario.nodes = nodes;
    smaller.scenario.spares = spares;
    smaller.scenario.clocks = (0..old.machines())
        .zip(&old.clocks)
        .filter(|(at, _)| *at < nodes || (*at >= old.nodes && *at < old.nodes + spares))
        .map(|(_, clock)| *clock)
        .collect();
    for scheduled in &mut smaller.faults {
        match &mut scheduled.fault {
            Fault::Cut { cut, .. } => without_machines_above(cut, machines),
            Fault::Decay { nodes, .. } => nodes.retain(|id| *id <= machines),
            _ => {}
        }
    }
    smaller.faults.retain(|scheduled| scheduled.fault.nodes().iter().all(|id| *id <= machines));
    for operation in &mut smaller.operations {
        if let OperationKind::GetAt { node, .. } | OperationKind::GetStale { node, .. } = &mut operation.kind
            && *node > machines
        {
            *node = (*node - 1) % machines + 1;
        }
    }
    smaller
}

fn without_machines_above(cut: &mut Cut, machines: u8) {
    match cut {
        Cut::Isolated(group) => group.retain(|id| *id <= machines),
        Cut::OneWay { from: left, to: right } | Cut::Between { left, right } => {
            left.retain(|id| *id <= machines);
            right.retain(|id| *id <= machines);
        }
        Cut::LeaderSide { .. } | Cut::LeaderSideAndClients { .. } => {}
        Cut::LeaderAndLearners | Cut::Clients(_) => {}
    }
}

/// A time in which nothing in the plan starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    pub ends_at_ns: u64,
    pub length_ns: u64,
}

/// The gaps before faults and pinned operations, longest first.
pub fn gaps(plan: &Plan) -> Vec<Gap> {
    let operations = plan.operations.iter().filter_map(|operation| operation.at_ns);
    let mut times: Vec<u64> = plan.faults.iter().map(|scheduled| scheduled.at_ns).chain(operations).collect();
    times.push(0);
    times.sort_unstable();
    let gaps = times.windows(2).map(|pair| Gap { ends_at_ns: pair[1], length_ns: pair[1] - pair[0] });
    let mut gaps: Vec<Gap> = gaps.filter(|gap| gap.length_ns >= GAP_NS_MIN).collect();
    gaps.sort_by_key(|gap| std::cmp::Reverse(gap.length_ns));
    gaps
}

/// Lets everything from this time on happen earlier by `by_ns`.
pub fn with_gap_closed(plan: &Plan, ends_at_ns: u64, by_ns: u64) -> Plan {
    let mut closer = plan.clone();
    let operations = closer.operations.iter_mut().filter_map(|operation| operation.at_ns.as_mut());
    let faults = closer.faults.iter_mut().map(|scheduled| &mut scheduled.at_ns);
    for at_ns in faults.chain(operations).filter(|at_ns| **at_ns >= ends_at_ns) {
        *at_ns -= by_ns;
    }
    closer.scenario.chaos_ns = closer.scenario.chaos_ns.saturating_sub(by_ns);
    closer
}

//! Draws the scenario of a seed.

use std::collections::BTreeSet;

use clap::ValueEnum as _;

use super::*;
use crate::random::{Delay, Random};

const MICROSECOND: u64 = 1_000;
const MILLISECOND: u64 = 1_000 * MICROSECOND;
const SECOND: u64 = 1_000 * MILLISECOND;

/// How many of 1,000 runs take all extremes at once.
const EXTREME_PER_MILLE: u32 = 40;

impl Scenario {
    pub fn draw(seed: u64, fixed: Fixed) -> Self {
        let mut random = Random::stream(seed, "scenario");
        let drawn_nodes = *random.pick(&[3, 3, 5]);
        let nodes = fixed.nodes.unwrap_or(drawn_nodes);
        let network = draw_network(&mut random);
        let raft = draw_raft(&mut random, &network);
        let mut faults = draw_faults(&mut random);
        let spares = *random.pick(&[0, 2, 3, 4]);
        let lease = draw_lease(&mut random, fixed.leases, &raft);
        if lease.is_some_and(|lease| lease.exceeds_drift_max) {
            faults.extend([FaultKind::DeposedLeader, FaultKind::ClockDrift]);
        }
        let job_delays = draw_job_delays(&mut random);
        let clocks = (0..nodes + spares).map(|_| draw_clock(&mut random, lease)).collect();
        let mut storage = draw_storage(&mut random);
        let mut workload = draw_workload(&mut random);
        if fixed.leases != Leases::Random {
            // A wrong lease shows only if somebody reads from the old leader in the short time until it steps down.
            faults.extend([FaultKind::DeposedLeader, FaultKind::Transfer]);
            workload.clients = workload.clients.max(4);
            workload.readers = workload.clients / 2;
            workload.keys = workload.keys.min(2);
            workload.pause_ns = workload.pause_ns.min(10 * MILLISECOND);
            workload.timeout_ns = workload.timeout_ns.min(300 * MILLISECOND);
        }
        if storage.snapshot_bytes_per_second > 0 {
            // Some hundreds of the largest values must arrive while the run waits for healed members.
            let enough = 32 * u64::from(workload.value_bytes);
            storage.snapshot_bytes_per_second = storage.snapshot_bytes_per_second.max(enough);
        }
        let scenario = Self {
            nodes,
            spares,
            store: fixed.store,
            harsh: false,
            operator: fixed.operator,
            extreme: false,
            chaos_from_birth: random.chance(200),
            chaos_ns: random.between(4, 12) * SECOND,
            faults,
            fault_gap_ns: *random.pick(&[150, 300, 600, 1_200]) * MILLISECOND,
            network,
            job_delays,
            clocks,
            raft,
            lease,
            storage,
            workload,
        };
        let is_extreme = Random::stream(seed, "extremes").chance(EXTREME_PER_MILLE);
        let scenario = if is_extreme { scenario.made_extreme() } else { scenario };
        if fixed.harsh { scenario.made_harsh(&mut Random::stream(seed, "harsh"), fixed) } else { scenario }
    }

    /// Takes the smallest of the sizes that are drawn below. The nodes' own constants follow when they are asked for.
    fn made_extreme(mut self) -> Self {
        self.extreme = true;
        self.raft = RaftScenario {
            append_bytes_max: 256,
            inflight_messages_max: 1,
            inflight_bytes_max: 1 << 10,
            log_bytes_max: 16 << 10,
            peer_queue_messages: 4,
            peer_queue_bytes: 16 << 10,
            uncommitted_bytes_max: 4 << 10,
            unapplied_bytes_max: 4 << 10,
            ..self.raft
        };
        self.storage = StorageScenario {
            segment_bytes: 2 << 10,
            checkpoint_bytes: 512,
            snapshot_entries: 5,
            retain_log_bytes: 0,
            ..self.storage
        };
        self.network.buffer_bytes = 2 << 10;
        self
    }

    /// The members and the clocks stay as they are. The clients write large values to many keys, so that some get old.
    fn made_harsh(mut self, random: &mut Random, fixed: Fixed) -> Self {
        use FaultKind::{ClockDrift, ClockFreeze, ClockStep, Damage, DeposedLeader};
        let drawn_nodes = *random.pick(&[1, 2, 3, 3, 3, 3, 3, 3, 5]);
        (self.harsh, self.nodes, self.spares) = (true, fixed.nodes.unwrap_or(drawn_nodes), 0);
        self.clocks = (0..self.nodes).map(|_| draw_clock(random, self.lease)).collect();
        let is_left_out = |kind: &FaultKind| {
            kind.is_of_membership()
                || matches!(kind, ClockDrift | ClockFreeze | ClockStep | Damage | DeposedLeader)
        };
        self.faults.retain(|kind| !is_left_out(kind));
        (self.chaos_from_birth, self.chaos_ns) = (false, random.between(3, 8) * SECOND);
        self.fault_gap_ns = self.fault_gap_ns.max(600 * MILLISECOND);
        self.storage.snapshot_bytes_per_second = *random.pick(&[0, 64 << 10]);
        let mut weight = |weights: &[u32]| *random.pick(weights);
        let mix = OperationMix {
            put: 4,
            compact: weight(&[0, 1]),
            delete: 1,
            lease: 0,
            repeat: 0,
            role: 0,
            ..self.workload.mix
        };
        self.workload = WorkloadScenario {
            clients: self.workload.clients.min(4),
            keys: *random.pick(&[4, 12, 12, 40]),
            pause_ns: *random.pick(&[40, 100, 400]) * MILLISECOND,
            timeout_ns: self.workload.timeout_ns.max(SECOND),
            value_bytes: *random.pick(&[520, 1_200]),
            watches: 0,
            readers: 0,
            mix,
            ..self.workload
        };
        self
    }
}

fn draw_faults(random: &mut Random) -> BTreeSet<FaultKind> {
    // Allow few kinds, half of them or nearly all, and sometimes none.
    let per_mille = *random.pick(&[0, 150, 300, 300, 500, 500, 800]);
    // Membership changes are drawn separately, so that some runs have them without any other fault.
    let of_membership = *random.pick(&[0, 300, 500, 800]);
    let chance = |kind: &FaultKind| if kind.is_of_membership() { of_membership } else { per_mille };
    FaultKind::value_variants().iter().copied().filter(|kind| random.chance(chance(kind))).collect()
}

fn draw_lease(random: &mut Random, leases: Leases, raft: &RaftScenario) -> Option<LeaseScenario> {
    let drawn = random.chance(350);
    // Some leases are shorter than an election timeout, and some longer. With a longer one, only the lease promises
    // delay the next leader. Most are about as long, because a leader that hears nothing for one timeout steps down.
    let timeout_ms = raft.election_timeout_ns() / MILLISECOND;
    let duration_ms = timeout_ms * *random.pick(&[3, 10, 10, 13, 13, 20, 40]) / 10;
    let drift_ppm = *random.pick(&[1_000, 300_000, 800_000]);
    (drawn || leases != Leases::Random).then_some(LeaseScenario {
        duration_ms: duration_ms as u32,
        drift_ppm,
        exceeds_drift_max: leases == Leases::Unsafe,
    })
}

fn draw_network(random: &mut Random) -> NetworkScenario {
    let base = *random.pick(&[50, 200, 1_000, 3_000]) * MICROSECOND;
    let latency = match random.below(3) {
        0 => Delay::Uniform { low_ns: base / 2, high_ns: base * 3 / 2 },
        1 => Delay::Exponential { low_ns: base / 4, mean_ns: base },
        _ => Delay::Bimodal { fast_ns: base, slow_ns: base * 10, slow_per_mille: 20 },
    };
    NetworkScenario {
        latency,
        bandwidth: *random.pick(&[0, 0, 1 << 20, 16 << 20]),
        loss_per_mille: *random.pick(&[0, 0, 0, 1, 10]),
        retransmit_ns: *random.pick(&[10, 50, 200]) * MILLISECOND,
        buffer_bytes: *random.pick(&[2 << 10, 16 << 10, 64 << 10, 256 << 10]),
        partial_per_mille: *random.pick(&[0, 0, 10, 200]),
    }
}

fn draw_raft(random: &mut Random, network: &NetworkScenario) -> RaftScenario {
    let tick_ns = *random.pick(&[5, 10, 20]) * MILLISECOND;
    let slow = matches!(network.latency, Delay::Exponential { mean_ns: n, .. } | Delay::Bimodal { fast_ns: n, .. }
        if n >= 3 * MILLISECOND);
    // An election timeout must last for many round trips, or no node could stay leader.
    let election_ticks = random.between(8, 15) as u32 * if slow { 3 } else { 1 };
    RaftScenario {
        tick_ns,
        election_ticks,
        heartbeat_ticks: random.between(1, 2) as u32,
        append_bytes_max: *random.pick(&[256, 1 << 10, 8 << 10, 64 << 10]),
        inflight_messages_max: *random.pick(&[1, 2, 8, 64]),
        inflight_bytes_max: *random.pick(&[1 << 10, 16 << 10, 256 << 10]),
        log_bytes_max: *random.pick(&[16 << 10, 64 << 10, 1 << 20]),
        peer_queue_messages: *random.pick(&[4, 16, 128]),
        peer_queue_bytes: *random.pick(&[16 << 10, 64 << 10, 1 << 20]),
        uncommitted_bytes_max: *random.pick(&[u64::MAX, 64 << 10, 4 << 10]),
        unapplied_bytes_max: *random.pick(&[u64::MAX, 64 << 10, 4 << 10]),
        hurried_election_ticks: random.between(0, 4) as u32,
    }
}

fn draw_job_delays(random: &mut Random) -> JobDelays {
    let mut delay = |fast: &[u64]| {
        let base = *random.pick(fast) * MICROSECOND;
        match random.below(3) {
            0 => Delay::Uniform { low_ns: base / 2, high_ns: base * 2 },
            1 => Delay::Exponential { low_ns: base / 4, mean_ns: base },
            _ => Delay::Bimodal { fast_ns: base, slow_ns: base * 30, slow_per_mille: 20 },
        }
    };
    JobDelays {
        wal: delay(&[20, 100, 500, 2_000]),
        apply: delay(&[5, 20, 200]),
        checkpoint: delay(&[200, 2_000, 10_000]),
        // The number of parts grows with the state. With the slowest one, a snapshot takes many seconds, as that of a
        // large state does, and much else happens meanwhile.
        snapshot: delay(&[200, 2_000, 10_000, 40_000]),
        reads: delay(&[5, 50]),
    }
}

fn draw_clock(random: &mut Random, lease: Option<LeaseScenario>) -> ClockScenario {
    let spread = *random.pick(&[0, 100, 10_000, 100_000]);
    let free = random.between(0, 2 * spread) as i64 - spread as i64;
    let drift_ppm = match lease {
        // The rates lie between the true one and the configured bound. So two clocks can differ by exactly the bound.
        Some(LeaseScenario { drift_ppm, exceeds_drift_max: false, .. }) => {
            *random.pick(&[0, i64::from(drift_ppm), i64::from(drift_ppm) / 2])
        }
        _ => free,
    };
    ClockScenario { offset_ns: random.below(1_000_000) * SECOND, drift_ppm }
}

fn draw_storage(random: &mut Random) -> StorageScenario {
    // In most runs the log is short, so that a node that was away for a moment needs a snapshot.
    let is_short = random.chance(600);
    StorageScenario {
        segment_bytes: if is_short { 2 << 10 } else { *random.pick(&[4 << 10, 8 << 10, 32 << 10]) },
        checkpoint_bytes: if is_short { 512 } else { *random.pick(&[1 << 10, 4 << 10, 16 << 10]) },
        snapshot_entries: random.between(5, if is_short { 10 } else { 40 }),
        retain_log_bytes: if is_short { 0 } else { *random.pick(&[512, 4 << 10]) },
        // At the lowest rate, the log moves on while a snapshot is sent.
        snapshot_bytes_per_second: *random.pick(&[0, 8 << 10, 16 << 10, 64 << 10]),
    }
}

fn draw_workload(random: &mut Random) -> WorkloadScenario {
    let clients = random.between(2, 8) as u16;
    let mut weight = |weights: &[u32]| *random.pick(weights);
    let mix = OperationMix {
        get: weight(&[0, 2, 4, 8]),
        put: weight(&[2, 4, 8]),
        delete: weight(&[0, 1, 2]),
        cas: weight(&[0, 2, 4]),
        append: weight(&[0, 2, 4, 8]),
        range: weight(&[0, 0, 1]),
        txn: weight(&[0, 1, 2]),
        // With many, history is removed while a snapshot is written.
        compact: weight(&[0, 0, 0, 1, 4, 8]),
        get_at: weight(&[0, 2, 4]),
        get_stale: weight(&[0, 1, 2]),
        lease: 0,
        repeat: 0,
        role: 0,
    };
    let workload = WorkloadScenario {
        clients,
        with_session: random.between(0, u64::from(clients)) as u16,
        short_lived: random.between(0, u64::from(clients)) as u16,
        keys: random.between(1, 6) as u16,
        pause_ns: *random.pick(&[2, 10, 40, 100]) * MILLISECOND,
        timeout_ns: *random.pick(&[300, 1_000, 3_000]) * MILLISECOND,
        session_ttl_ns: *random.pick(&[1, 5, 60]) * SECOND,
        attempts: *random.pick(&[3, 3, 10]),
        value_bytes: *random.pick(&[0, 0, 0, 100, 400, 2_000]),
        sessions_max: *random.pick(&[16, 16, 3]),
        responses_max: *random.pick(&[16, 16, 1]),
        mix,
        watches: 0,
        readers: 0,
    };
    let (lease, repeat) = (*random.pick(&[0, 1, 2]), *random.pick(&[0, 0, 1, 3]));
    let mix = OperationMix { lease, repeat, ..workload.mix };
    let (watches, readers) = (*random.pick(&[0, 1, 2, 3]), *random.pick(&[0, 0, 1, clients / 2]));
    let mix = OperationMix { role: *random.pick(&[0, 0, 1]), ..mix };
    WorkloadScenario { mix, watches, readers, ..workload }
}

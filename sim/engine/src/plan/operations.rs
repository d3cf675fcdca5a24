//! Draws the operations of a plan from the stream `workload` of its seed.

use crate::plan::{Operation, OperationKind};
use crate::random::Random;
use crate::scenario::{OperationMix, Scenario};

/// The maximum number of operations in one run, because the time of the linearizability check grows with it.
pub const OPERATIONS_MAX: u64 = 1_200;

/// The operations of a run. The operations of each client are in order.
pub fn operations(seed: u64, scenario: &Scenario) -> Vec<Operation> {
    let mut random = Random::stream(seed, "workload");
    let workload = &scenario.workload;
    // Enough operations for the whole chaos phase if no client ever waits. The rest never starts.
    let each = scenario.chaos_ns / workload.pause_ns.max(1) + 1;
    let total = (each * u64::from(workload.clients)).min(OPERATIONS_MAX);
    // If that exceeds the maximum, make the pauses longer.
    let pause_ns = scenario.chaos_ns * u64::from(workload.clients) / total;
    let draw = |number| {
        let client = (number % u64::from(workload.clients)) as u16 + 1;
        let pause_ns = random.exponential(pause_ns).min(4 * pause_ns);
        let kind = draw_kind(&mut random, &workload.mix, workload.keys, scenario.machines());
        let kind = match client <= workload.readers {
            true => OperationKind::Get { key: random.below(u64::from(workload.keys)) as u16 },
            false => kind,
        };
        Operation { number: number as u32 + 1, client, pause_ns, at_ns: None, kind }
    };
    (0..total).map(draw).collect()
}

fn draw_kind(random: &mut Random, mix: &OperationMix, keys: u16, machines: u8) -> OperationKind {
    let OperationMix { get, put, delete, cas, append, range, txn, compact, get_at, get_stale, .. } = *mix;
    let OperationMix { lease, repeat, role, .. } = *mix;
    let weights =
        [get, put, delete, cas, append, range, txn, compact, get_at, get_stale, lease, repeat, role];
    let mut left = random.below(weights.iter().map(|weight| u64::from(*weight)).sum());
    let mut chosen = 0;
    for (kind, weight) in weights.into_iter().enumerate() {
        if left < u64::from(weight) {
            chosen = kind;
            break;
        }
        left -= u64::from(weight);
    }
    let key = random.below(u64::from(keys)) as u16;
    let other = random.below(u64::from(keys)) as u16;
    let node = random.between(1, u64::from(machines)) as u8;
    match chosen {
        0 => OperationKind::Get { key },
        1 => OperationKind::Put { key },
        2 => OperationKind::Delete { key },
        3 => OperationKind::Cas { key },
        4 => OperationKind::Append { key },
        5 => OperationKind::Range,
        6 => OperationKind::Txn { put: key, get: other },
        7 => OperationKind::Compact { keep: u64::from(key) * 5 },
        8 => OperationKind::GetAt { key, node },
        9 => OperationKind::GetStale { key, node },
        10 => OperationKind::Lease { renewals: random.below(8) as u8 },
        12 => OperationKind::Role { role: key as u8 % 3 },
        // Few keys, so that clients switch the same ones.
        _ => OperationKind::Repeat { key: key % 2 },
    }
}

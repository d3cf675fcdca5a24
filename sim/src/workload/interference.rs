//! A client that changes what a node's background jobs and streams are working on, while those stand still.

use std::sync::atomic::Ordering;

use kv::client::Writer;

use super::client::{SimClient, connect};
use crate::app::WorkloadSetup;
use crate::plan::OperationKind;
use crate::random::Random;

/// The operations of fault `n` are numbered from this plus `n` times [`NUMBERS`]. No plan has such numbers.
const FIRST_NUMBER: u32 = 4_000_000;
const NUMBERS: u32 = 100;

/// Does some of these: replaces or deletes the plan's keys, revokes all leases, compacts the whole history, and asks `node` for a
/// snapshot.
pub async fn run(setup: WorkloadSetup, mut client: SimClient, node: u8, fault: u32) {
    let (context, mut number) = (&setup.context, FIRST_NUMBER + fault % 1_000_000 * NUMBERS);
    let mut random = Random::stream(context.seed, &format!("interference {fault}"));
    let is_on = || !setup.over.load(Ordering::Relaxed);
    if random.chance(600) {
        for key in (0..context.scenario.workload.keys).take_while(|_| is_on()) {
            let kind =
                if random.chance(300) { OperationKind::Delete { key } } else { OperationKind::Put { key } };
            number += 1;
            client.perform(number, &kind).await;
        }
    }
    if random.chance(400) {
        let client = connect(context, 1, vec![format!("n{node}:client")]);
        for lease in client.leases().await.into_iter().flatten().take_while(|_| is_on()) {
            context.invariants.rules().lease_time.revoked.insert(lease.get());
            context.note(&format!("another client revokes lease {lease}"));
            // It may have ended by itself.
            let _ = client.revoke_lease(lease).await;
        }
    }
    if random.chance(700) && is_on() {
        client.perform(number + 1, &OperationKind::Compact { keep: 0 }).await;
    }
    if let Some(view) = (setup.views)(node).filter(|_| random.chance(300) && is_on()) {
        // The node may refuse, or stop.
        let _ = view.raft().read_snapshot(view.applied().index).await;
    }
}

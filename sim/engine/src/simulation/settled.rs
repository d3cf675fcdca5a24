//! Checks that a cluster finishes what it has begun, and keeps no account of work that is over.
//!
//! Clients notice neither for a long time: the next membership change is refused, or the next snapshot never leaves.

use std::collections::BTreeSet;
use std::time::Duration;

use raft::core::Configuration;

use super::{HEAL_NS_MAX, SECOND, Simulation, WATCH_NS};
use crate::report::{Failure, Witness};

/// The next chunk waits for the last one, whose frame is a little larger than a chunk.
const CHUNKS_OWED_MAX: u64 = 2;

impl Simulation {
    /// Waits until the membership change that was in progress has ended.
    pub(super) async fn change_ends(&self, healed: &BTreeSet<u8>) -> Result<(), Failure> {
        let can_join = |configuration: &Configuration| {
            configuration.joining.iter().any(|id| u8::try_from(id.0).is_ok_and(|node| healed.contains(&node)))
        };
        let has_ended = || {
            let configuration = self.context.invariants.committed_configuration();
            configuration.is_none_or(|configuration| !configuration.is_joint() && !can_join(&configuration))
        };
        self.wait("the membership change ends", HEAL_NS_MAX, has_ended).await
    }

    /// The rate limit must delay snapshots only for data that was sent, and not for transfers that were broken off.
    pub(super) async fn snapshot_delays(&self) -> Result<(), Failure> {
        let storage = &self.context.scenario.storage;
        let Some(chunk_ns) =
            (storage.snapshot_chunk_bytes() as u64 * SECOND).checked_div(storage.snapshot_bytes_per_second)
        else {
            return Ok(());
        };
        for node in self.cluster.watch().snapshot_senders() {
            let Some(view) = self.cluster.view(node) else { continue };
            let status = self.answer(WATCH_NS, view.raft().status()).await.flatten();
            let Some(delay) = status.map(|status| status.snapshot_delay) else { continue };
            if delay.as_nanos() > u128::from(CHUNKS_OWED_MAX * chunk_ns + SECOND / 10) {
                let text = format!(
                    "n{node} sends the next chunk of a snapshot only in {delay:?}, but a chunk takes {:?}",
                    Duration::from_nanos(chunk_ns)
                );
                let failure = Failure::new("the rate limit counts only what was sent", text);
                return Err(failure.seen_in([Witness::Node { node }]));
            }
        }
        Ok(())
    }
}

//! Checks that a calm cluster does at once what it must do eventually.
//!
//! After faults, the rules wait for minutes. That hides a lost wake-up which some later timer makes up for. On a cluster without
//! faults, the delays of the scenario give a much tighter bound.

use std::collections::BTreeSet;

use super::{HEAL_NS_MAX, SECOND, Simulation, Stage, Steps};
use crate::report::{Failure, Witness};

const RULE: &str = "a calm cluster is prompt";

/// No request takes more round trips and disk writes in a row than this, including those that open a connection.
const TURNS: u64 = 8;
/// Applying may wait for so many steps of a checkpoint or a cleanup.
const CHECKPOINT_STEPS: u64 = 30;

impl Simulation {
    /// The longest time that a request can take while the leader stays. `None` if the network loses packets.
    pub fn calm_ns(&self) -> Option<u64> {
        let scenario = &self.context.scenario;
        let jobs = &scenario.job_delays;
        let disk_ns = 2 * jobs.wal.longest_ns() + jobs.apply.longest_ns() + jobs.reads.longest_ns();
        let turn_ns = 2 * scenario.network.latency.longest_ns() + disk_ns;
        let checkpoint_ns = CHECKPOINT_STEPS * jobs.checkpoint.typical_ns() + jobs.checkpoint.longest_ns();
        let calm_ns = scenario.raft.election_timeout_ns() + TURNS * turn_ns + checkpoint_ns;
        (scenario.network.loss_per_mille == 0 && !self.context.has_priorities).then_some(calm_ns)
    }

    /// Fails unless `work` on `node` ends within `due_ns` and the time of one request. An election meanwhile excuses it.
    pub async fn promptly(
        &self,
        node: u8,
        what: &str,
        due_ns: u64,
        work: impl Future<Output = ()>,
    ) -> Result<(), Failure> {
        let Some(bound_ns) = self.calm_ns().map(|calm_ns| due_ns + calm_ns) else { return Ok(()) };
        let leadership = || (self.cluster.leader(), self.context.invariants.rules().elections);
        let before = leadership();
        if self.answer(bound_ns, work).await.is_none() && before.0.is_some() && leadership() == before {
            let text =
                format!("not within {} ms on n{node}: {what}; {}", bound_ns / 1_000_000, self.describe());
            return Err(Failure::new(RULE, text).seen_in([Witness::Node { node }]));
        }
        self.check_safety()
    }

    pub(super) async fn calm(&self, steps: Steps, all: &BTreeSet<u8>) -> Result<(), Failure> {
        if self.calm_ns().is_none() {
            return Ok(());
        }
        // Then all are connected, and nothing runs that could wake up a sleeper by chance.
        self.progress(all).await?;
        let committed = self.context.invariants.rules().committed;
        self.context.time.sleep(SECOND).await;
        // The run goes on breaking transfers after its faults. A node that still waits for its snapshot is not calm yet.
        let awaits_transfer = |node: &u8| {
            self.cluster.transfer_resets(*node) > 0
                && self.cluster.view(*node).is_some_and(|it| it.applied().index < committed)
        };
        if all.iter().any(awaits_transfer) {
            self.wait("a broken transfer is completed", HEAL_NS_MAX, || !all.iter().any(awaits_transfer))
                .await?;
            self.context.time.sleep(SECOND).await;
        }
        for &node in all {
            let Some(view) = self.cluster.view(node) else { continue };
            self.promptly(node, "a write succeeds", 0, async { _ = self.workload.write_through(node).await })
                .await?;
            let read = async {
                while view.raft().read_index().await.is_err() {
                    self.context.time.sleep(super::WATCH_NS).await;
                }
            };
            self.promptly(node, "a read is confirmed", 0, read).await?;
        }
        steps(Stage::Calm, self, all).await
    }
}

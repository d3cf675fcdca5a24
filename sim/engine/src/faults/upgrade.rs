//! Upgrades the cluster while the faults go on, as an operator would: one machine at a time, some of them back and forward
//! again. The operator also asks to finish too early, and tries to go back too late.

use super::Nemesis;
use crate::cluster::releases::Step;
use crate::cluster::{Cluster, Unsynced};
use crate::random::Random;

impl Nemesis {
    /// Carries out the operator's steps, spread over the first part of the chaos phase.
    pub fn start_upgrade(&self) {
        let context = self.cluster.context().clone();
        let steps = context.releases.steps().to_vec();
        if steps.is_empty() {
            return;
        }
        let nemesis = self.clone();
        tokio::spawn(async move {
            let mut random = Random::stream(context.seed, "upgrade pauses");
            // An edited or shrunk plan may have no chaos phase. Half of this must still leave something to draw.
            let pause_ns_max = (context.scenario.chaos_ns / steps.len() as u64).max(2);
            for step in steps {
                context.time.sleep(random.below(pause_ns_max)).await;
                if nemesis.is_over() {
                    return;
                }
                let down_ns = random.below(pause_ns_max / 2);
                match step {
                    Step::Upgrade(node) => nemesis.install(node, false, down_ns).await,
                    Step::GoBack(node) => nemesis.install(node, true, down_ns).await,
                    Step::Finish => {
                        let (cluster, node) =
                            (nemesis.cluster.clone(), *random.pick(&nemesis.cluster.nodes()));
                        // The operator does not wait for it, so the next steps race with it.
                        tokio::spawn(async move { finish(&cluster, node).await });
                    }
                }
            }
        });
    }

    /// Installs a release, and restarts the node unless a fault keeps it down.
    async fn install(&self, node: u8, is_previous: bool, down_ns: u64) {
        let (cluster, context) = (&self.cluster, self.cluster.context());
        if !context.releases.install(node, is_previous) {
            return;
        }
        context
            .note(&format!("n{node} gets the {} release", if is_previous { "previous" } else { "current" }));
        let (is_up, start) = {
            let machine = cluster.machine(node);
            (machine.is_up(), machine.starts())
        };
        if !is_up || !cluster.nodes().contains(&node) {
            return;
        }
        cluster.machine(node).shut_down();
        context.time.sleep(down_ns).await;
        if cluster.machine(node).starts() == start && !self.is_over() {
            // Kill the process if it has not stopped yet.
            cluster.crash(node, false, Unsynced::Lost);
            cluster.start(node);
        }
    }

    /// Upgrades the remaining machines before the cluster is healed, if their peers may refuse them. Otherwise the cluster
    /// stays mixed.
    pub fn end_upgrade(&self) {
        let (cluster, context) = (&self.cluster, self.cluster.context());
        if !context.releases.is_finished() && !context.invariants.rules().cluster_versions.may_be_marked() {
            return;
        }
        cluster.machines().for_each(|node| _ = context.releases.install(node, false));
        for node in cluster.nodes() {
            // The release of a process that is still starting is not known.
            let is_current = cluster.view(node).is_some_and(|view| view.runs_current_release());
            if !is_current && !context.releases.steps().is_empty() {
                cluster.crash(node, false, Unsynced::Kept);
            }
        }
    }
}

/// Asks a node to finish the upgrade. Returns whether it has.
pub async fn finish(cluster: &Cluster, node: u8) -> bool {
    let Some(view) = cluster.view(node) else { return false };
    view.finish_upgrade(cluster.context()).await
}

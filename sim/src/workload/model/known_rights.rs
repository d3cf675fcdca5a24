//! The oldest rights by which each member may judge: those that it once knew, or that the cluster had when it joined.

use std::collections::BTreeMap;

use raft::core::{Entry, Payload};

use super::replay::Replay;
use crate::app::WorkloadSetup;

/// Log indexes by node. They outlive its processes.
#[derive(Default)]
pub(super) struct KnownRights {
    /// The last entry that a process was seen to have applied.
    applied: BTreeMap<u8, usize>,
    /// The first committed configuration with the node's disk.
    added: BTreeMap<u8, usize>,
    /// The last committed entry when the node was last seen not to have run yet.
    before_first_run: BTreeMap<u8, usize>,
}

impl KnownRights {
    pub(super) fn observe(&mut self, setup: &WorkloadSetup) {
        let committed = setup.context.invariants.rules().committed_log.entries().len();
        for node in 1..=setup.context.scenario.machines() {
            if let Some(view) = (setup.views)(node) {
                let applied = self.applied.entry(node).or_default();
                *applied = (view.applied().index.0 as usize).max(*applied);
            } else if !self.applied.contains_key(&node) && node > setup.context.scenario.nodes {
                self.before_first_run.insert(node, committed);
            }
        }
    }

    pub(super) fn committed(&mut self, entry: &Entry) {
        let Payload::Configuration(configuration) = &entry.payload else { return };
        for (id, _) in configuration.nodes.iter().filter(|(_, member)| member.incarnation != 0) {
            self.added.entry(id.0 as u8).or_insert(entry.index.0 as usize);
        }
    }

    /// The entry that has made the oldest users by which `node` may judge from now on.
    pub(super) fn floor(&self, node: u8, replay: &Replay) -> usize {
        let of = |indexes: &BTreeMap<u8, usize>| indexes.get(&node).copied();
        // A node can catch up before the configuration that adds it is committed.
        let joined = of(&self.before_first_run).unwrap_or(0).min(of(&self.added).unwrap_or(usize::MAX));
        let points = &replay.points[..=of(&self.applied).unwrap_or(0).max(joined).min(replay.end())];
        let revision = points[points.len() - 1].state.users.revision;
        points.partition_point(|point| point.state.users.revision < revision)
    }
}

//! The second phase of a schedule, which checks liveness.

use std::collections::BTreeSet;

use raft::core::{Configuration, Index, LogId, NodeId, Payload, RoleName, Space, Term};

use super::Cluster;
use super::actions::needs_snapshot;
use crate::soup::checker::is_quorum;

impl Cluster {
    /// The second phase, which checks liveness: a quorum is healed, the rest is cut off, and the cluster must make
    /// progress (§3.9 states the conditions). All messages in flight are delivered first.
    pub(crate) fn heal_and_demand_progress(&mut self) {
        let Some(healed) = self.draw_healed() else { return };
        trace!(self, "healing {healed:?}");
        self.blocked.clear();
        for node in 0..self.nodes.len() {
            let id = self.nodes[node].id;
            if healed.contains(&id) {
                if self.nodes[node].raft.is_none() {
                    self.restart(node);
                }
                continue;
            }
            for &other in &healed {
                self.blocked.insert((id, other));
                self.blocked.insert((other, id));
            }
        }
        self.plan.drop = 0;
        let members: Vec<usize> = healed.iter().map(|id| id.0 as usize - 1).collect();
        // Nobody can be elected while the members keep their promises of a lease.
        let lease_ms = self.nodes.iter().map(|node| node.disk.lease_ms).max().unwrap_or(0);
        let ticks_max = 40 * self.plan.config.election_timeout_ticks + lease_ms / 10;
        let mut goal: Option<(LogId, u64)> = None;
        for _ in 0..ticks_max {
            self.now_ns += 10_000_000;
            for &node in &members {
                if let Some(raft) = self.raft(node) {
                    raft.report_space(Space::Ample);
                    raft.tick();
                    self.observe(node);
                }
            }
            for &node in &members {
                if needs_snapshot(&self.nodes[node]) {
                    self.help(node);
                }
            }
            self.settle(&members);
            if let Some((id, read)) = goal
                && self.has_converged(&members, id.index, read)
            {
                return;
            }
            // A request may be lost if its leader has been replaced.
            if goal.is_none_or(|(id, _)| !self.is_led_in(&members, id.term)) {
                goal = members.iter().find_map(|&node| {
                    let id = self.propose(node)?;
                    self.read(node).then_some((id, self.reads_begun))
                });
            }
        }
        let status: Vec<_> =
            members.iter().map(|&node| self.nodes[node].raft.as_ref().unwrap().status()).collect();
        panic!("no progress in {ticks_max} ticks after healing {healed:?}, goal {goal:?}: {status:#?}");
    }

    fn is_led_in(&self, members: &[usize], term: Term) -> bool {
        let mut rafts = members.iter().filter_map(|&node| self.nodes[node].raft.as_ref());
        rafts.any(|raft| raft.role() == RoleName::Leader && raft.hard_state().term == term)
    }

    /// All configurations that any node may still use.
    pub(super) fn possible_configurations(&self) -> Vec<Configuration> {
        let (newest, committed) = self.checker.newest_configuration();
        let mut configurations: Vec<Configuration> = Vec::new();
        for node in &self.nodes {
            let on_disk = node.disk.entries.iter().filter_map(|entry| match &entry.payload {
                Payload::Configuration(configuration) if entry.index >= newest => Some(configuration),
                _ => None,
            });
            configurations.extend(on_disk.cloned());
            let running = node.raft.as_ref().filter(|raft| raft.configuration_index() >= newest);
            configurations.extend(running.map(|raft| raft.configuration().clone()));
        }
        configurations.push(committed.unwrap_or(&self.plan.configuration).clone());
        configurations
    }

    /// Draws a set of nodes that is a quorum of every configuration that any node may still use. `None` if too few nodes
    /// have all their entries.
    fn draw_healed(&mut self) -> Option<BTreeSet<NodeId>> {
        let running = self.nodes.iter().map(|node| node.id).filter(|id| !self.retired.contains(id));
        let all: BTreeSet<NodeId> = running.collect();
        let mut configurations = self.possible_configurations();
        let damaged = |id: &NodeId| self.nodes[id.0 as usize - 1].disk.lost.is_some();
        let damaged: BTreeSet<NodeId> = all.iter().copied().filter(damaged).collect();
        let holds = |c: &Configuration, nodes: &BTreeSet<NodeId>| is_quorum(c, |id| nodes.contains(&id));
        // Some configurations were never committed, and cannot be any more.
        configurations.retain(|configuration| holds(configuration, &all));
        // Joining members can become voters at any moment.
        let promoted = configurations.iter().filter(|configuration| !configuration.joining.is_empty());
        let promoted: Vec<Configuration> = promoted
            .map(|configuration| {
                Configuration::of_voters(configuration.voters.union(&configuration.joining).copied())
            })
            .collect();
        configurations.extend(promoted.into_iter().filter(|configuration| holds(configuration, &all)));
        let is_enough = |nodes: &BTreeSet<NodeId>| configurations.iter().all(|c| holds(c, nodes));
        assert!(is_enough(&all), "{all:?} are not a quorum of {configurations:?}");
        let mut healed = all.clone();
        if !is_enough(&(&all - &damaged)) {
            return None;
        }
        if self.rng.chance(500) {
            return Some(healed);
        }
        for id in all {
            healed.remove(&id);
            if self.rng.chance(300) || !is_enough(&(&healed - &damaged)) {
                healed.insert(id);
            }
        }
        Some(healed)
    }

    /// Whether all healed members of the cluster have applied the same entries, at least up to `index`, the read has a
    /// result, and no membership change is incomplete.
    fn has_converged(&self, healed: &[usize], index: Index, read: u64) -> bool {
        let (_, newest) = self.checker.newest_configuration();
        let newest = newest.unwrap_or(&self.plan.configuration);
        let members = healed.iter().map(|&node| &self.nodes[node]).filter(|node| newest.contains(node.id));
        let applied: BTreeSet<_> = members.map(|node| (node.machine.last, node.machine.hash)).collect();
        applied.len() == 1
            && applied.iter().all(|(last, _)| last.index >= index)
            && !self.reads.contains_key(&read)
            && !newest.is_joint()
    }
}

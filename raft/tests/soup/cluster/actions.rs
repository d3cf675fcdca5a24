//! The first phase of a schedule, which checks safety: anything may happen.

use raft::core::{Change, Configuration, Index, LogId, MachineState, Member, NodeId, Raft, RoleName, Space};

use super::Cluster;
use crate::common::{Machine, Node};

/// Whether the state machine of this node waits for a snapshot.
pub(super) fn needs_snapshot(node: &Node) -> bool {
    node.raft.as_ref().is_some_and(|raft| raft.machine() == MachineState::NeedsSnapshot)
}

/// Whether the other voters are still a majority that has all committed entries.
fn can_lose_a_disk(configuration: &Configuration) -> bool {
    let Configuration { voters, voters_outgoing, .. } = configuration;
    voters.len() > 2 && (voters_outgoing.is_empty() || voters_outgoing.len() > 2)
}

/// The maximum number of messages in flight. Beyond it, random ones are lost.
const MESSAGES_MAX: usize = 120;

impl Cluster {
    /// The first phase, which checks safety: anything may happen.
    pub(crate) fn act_randomly(&mut self) {
        for _ in 0..self.plan.actions {
            self.act();
        }
    }

    /// Performs one random action on a node for which it is possible.
    fn act(&mut self) {
        self.now_ns += self.rng.below(self.plan.step_ns) as u64;
        match self.rng.below(100) {
            0..45 => (0..self.plan.deliveries).for_each(|_| self.deliver_some()),
            45..70 => {
                self.on_random_node(|node| node.raft.as_ref().is_some_and(Raft::has_ready), Self::take_ready)
            }
            70..79 => self.on_random_node(|node| node.raft.is_some(), Self::tick),
            79..86 => {
                self.on_random_node(
                    |node| !node.writes.is_empty() || node.unreported.is_some(),
                    Self::lag_disk,
                );
            }
            86..91 => {
                self.on_random_node(
                    |node| !node.to_apply.is_empty() || node.to_load.is_some() || !node.to_read.is_empty(),
                    |cluster, node| {
                        cluster.nodes[node].read_log();
                        cluster.apply(node);
                        cluster.retire(node);
                    },
                );
            }
            91..94 => self.transfer(),
            94 => self.on_random_node(needs_snapshot, Self::help),
            _ => self.inject_faults(),
        }
        let leads = |node: &Node| node.raft.as_ref().is_some_and(|raft| raft.role() == RoleName::Leader);
        if self.rng.chance(self.plan.propose) {
            self.on_random_node(leads, |cluster, node| _ = cluster.propose(node));
        }
        if self.rng.chance(self.plan.read) {
            if self.rng.chance(500) {
                self.on_random_node(leads, |cluster, node| _ = cluster.read(node));
            } else {
                self.on_random_node(|node| node.raft.is_some(), |cluster, node| _ = cluster.read(node));
            }
        }
        if self.rng.chance(self.plan.compact) {
            self.on_random_node(|node| node.raft.is_some(), Self::compact);
        }
        if self.rng.chance(self.plan.campaign) {
            self.on_random_node(|node| node.raft.is_some(), Self::campaign);
        }
        if self.rng.chance(self.plan.transfer) {
            self.on_random_node(leads, Self::transfer_leadership);
        }
        if self.rng.chance(self.plan.change) {
            self.on_random_node(leads, Self::change);
        }
        if self.rng.chance(self.plan.isolate) {
            self.on_random_node(leads, Self::isolate);
        }
        if self.rng.chance(self.plan.report) {
            self.on_random_node(|node| node.raft.is_some(), Self::report_connection);
        }
    }

    /// Performs an action on a random node among those for which it is possible.
    fn on_random_node(&mut self, can: impl Fn(&Node) -> bool, action: impl FnOnce(&mut Self, usize)) {
        let nodes: Vec<usize> = (0..self.nodes.len()).filter(|&node| can(&self.nodes[node])).collect();
        if !nodes.is_empty() {
            let node = *self.rng.pick(&nodes);
            action(self, node);
        }
    }

    fn inject_faults(&mut self) {
        if self.rng.chance(self.plan.restart) {
            let retired = self.retired.clone();
            self.on_random_node(|node| node.raft.is_none() && !retired.contains(&node.id), Self::restart);
        }
        if self.rng.chance(self.plan.crash) {
            self.on_random_node(|node| node.raft.is_some(), Self::crash);
        }
        if self.rng.chance(self.plan.partition) {
            self.partition();
        }
        if self.rng.chance(self.plan.drop) {
            self.on_random_node(|node| node.raft.is_some(), Self::lose_connection);
        }
    }

    /// Breaks a connection: messages in flight are lost, and the sender is told.
    fn lose_connection(&mut self, node: usize) {
        let from = self.nodes[node].id;
        let to = NodeId(self.rng.below(self.nodes.len()) as u64 + 1);
        self.messages.retain(|message| message.from != from || message.to != to);
        let Some(raft) = self.raft(node) else { return };
        raft.report_unreachable(to);
        self.observe(node);
    }

    fn deliver_some(&mut self) {
        while self.messages.len() > MESSAGES_MAX {
            let at = self.rng.below(self.messages.len());
            self.messages.remove(at);
        }
        if self.messages.is_empty() {
            return;
        }
        let at = if self.rng.chance(self.plan.reorder) { self.rng.below(self.messages.len()) } else { 0 };
        let message = if self.rng.chance(self.plan.duplicate) {
            self.messages[at].clone()
        } else {
            self.messages.remove(at)
        };
        if self.rng.chance(self.plan.drop) {
            let (from, to) = (message.from.0 as usize - 1, message.to);
            if self.rng.chance(300)
                && let Some(raft) = self.raft(from)
            {
                raft.report_unreachable(to);
                self.observe(from);
            }
            return;
        }
        self.deliver(message);
    }

    fn tick(&mut self, node: usize) {
        let times = self.plan.tick[node];
        if self.nodes[node].raft.is_some() {
            trace!(self, "n{} ticks {times}", node + 1);
        }
        for _ in 0..times {
            let Some(raft) = self.raft(node) else { return };
            raft.tick();
            self.observe(node);
        }
    }

    fn campaign(&mut self, node: usize) {
        trace!(self, "n{} campaigns", node + 1);
        let Some(raft) = self.raft(node) else { return };
        raft.campaign();
        self.observe(node);
    }

    /// Asks a leader to transfer its leadership.
    fn transfer_leadership(&mut self, node: usize) {
        let to = NodeId(self.rng.below(self.nodes.len()) as u64 + 1);
        let to = self.rng.chance(700).then_some(to);
        let Some(raft) = self.raft(node) else { return };
        let answer = raft.transfer_leader(to);
        trace!(self, "n{} transfers its leadership to {to:?}: {answer:?}", node + 1);
        self.observe(node);
    }

    /// Asks a leader for a membership change, usually a valid one.
    fn change(&mut self, node: usize) {
        let Some(raft) = &self.nodes[node].raft else { return };
        let current = raft.configuration().clone();
        let changes: Vec<Change> = (0..1 + self.rng.below(3)).map(|_| self.draw_change(&current)).collect();
        let Some(raft) = self.raft(node) else { return };
        let answer = raft.propose_change(&changes);
        if answer.is_ok() {
            self.tally.changes += 1;
        }
        trace!(self, "n{} changes {changes:?}: {answer:?}", node + 1);
        self.observe(node);
    }

    fn draw_change(&mut self, current: &Configuration) -> Change {
        let id = NodeId(self.rng.below(self.nodes.len()) as u64 + 1);
        let member = Member { incarnation: id.0, address: format!("{}", self.commands), ..Member::default() };
        if self.rng.chance(150) {
            let mut lease = self.plan.lease.filter(|_| self.rng.chance(700));
            if let Some(lease) = &mut lease {
                lease.duration_ms *= *self.rng.pick(&[1, 1, 2, 4]);
            }
            return Change::SetLease(lease);
        }
        let is_sensible = self.rng.chance(900);
        match self.rng.below(3) {
            0 if !(is_sensible && current.contains(id)) => Change::AddVoter { id, member },
            1 if !(is_sensible && current.contains(id)) => {
                Change::AddLearner { id, member, joining: self.rng.chance(500) }
            }
            0 if !(is_sensible && current.is_voter(id)) => Change::Promote(id),
            1 if !(is_sensible && current.learners.contains(&id)) => Change::Demote(id),
            1 => Change::Update { id, member },
            _ => Change::Remove(id),
        }
    }

    /// Reports a connection, a broken connection or free disk space. Such reports may be wrong.
    fn report_connection(&mut self, node: usize) {
        let peer = NodeId(self.rng.below(self.nodes.len()) as u64 + 1);
        let is_broken = self.rng.chance(500);
        let space = *self.rng.pick(&[Space::Ample, Space::Ample, Space::Low, Space::Critical]);
        let Some(raft) = self.raft(node) else { return };
        if is_broken {
            raft.report_disconnected(peer)
        } else {
            raft.report_connected(peer)
        }
        raft.report_space(space);
        self.observe(node);
    }

    fn lag_disk(&mut self, node: usize) {
        if self.rng.chance(500) {
            let count = 1 + self.rng.below(3);
            self.sync(node, count);
        } else {
            self.nodes[node].report();
            self.observe(node);
        }
    }

    /// Sometimes switches off a node that has applied its own removal.
    fn retire(&mut self, node: usize) {
        let Node { id, machine, .. } = &self.nodes[node];
        let id = *id;
        let removed = &machine.configuration.removed;
        if removed.contains(&id) && self.nodes[node].raft.is_some() && self.rng.chance(200) {
            trace!(self, "{id} is retired");
            self.retired.insert(id);
            self.crash(node);
        }
    }

    /// Saves the state, and drops log from memory and from disk, each up to a random point.
    fn compact(&mut self, node: usize) {
        let target = &mut self.nodes[node];
        let Some(raft) = target.raft.as_mut() else { return };
        if self.rng.chance(500) {
            raft.release_log(self.rng.below(300) as u64);
        }
        let applied = target.machine.last.index;
        if self.rng.chance(600) {
            target.disk.checkpoint = target.machine.clone();
        }
        if self.rng.chance(500) && raft.status().applied >= applied {
            let through = Index(applied.0.saturating_sub(self.rng.below(4) as u64));
            trace!(self, "n{} compacts through {through}", node + 1);
            raft.compact(through);
            target.disk.compact(through);
        }
        self.observe(node);
    }

    /// Ends a snapshot transfer. It may succeed or fail, and may be repeated.
    fn transfer(&mut self) {
        if self.transfers.is_empty() {
            return;
        }
        let at = self.rng.below(self.transfers.len());
        let is_failed = self.rng.chance(self.plan.drop);
        let is_doubled = self.rng.chance(self.plan.duplicate);
        let transfer = self.transfers.remove(at);
        self.end_transfer(&transfer, is_failed);
        if is_doubled {
            self.transfers.push(transfer);
        }
    }

    fn crash(&mut self, node: usize) {
        let writes = self.nodes[node].writes.len();
        let kept = self.rng.below(writes + 1);
        let torn = self.rng.chance(500).then(|| self.rng.below(4));
        trace!(self, "n{} crashes, keeping {kept} of {writes} writes, then {torn:?}", node + 1);
        self.nodes[node].crash(kept, torn);
        self.tally.crashes += 1;
        self.forget_reads_of(node);
        self.checker.crashed(self.nodes[node].id);
        if let Some((fragile, often)) = self.plan.fragile
            && fragile == node
            && self.rng.chance(often)
            && self.possible_configurations().iter().all(can_lose_a_disk)
        {
            self.damage(node);
        }
    }

    /// The disk of a node that is down loses the end of the log, or the state.
    fn damage(&mut self, node: usize) {
        if self.rng.chance(300) {
            trace!(self, "n{} loses its state", node + 1);
            let configuration = self.plan.configuration.clone();
            let disk = &mut self.nodes[node].disk;
            disk.checkpoint = Machine { last: LogId::ZERO, hash: 0, configuration };
            disk.snapshot = None;
            return;
        }
        let lost = self.rng.below(self.nodes[node].disk.entries.len() + 1) as u64;
        let disk = &mut self.nodes[node].disk;
        let from = Index(disk.last().index.0 + 1 - lost);
        disk.damage(from);
        trace!(self, "n{} loses its log from {from} on: {:?}", node + 1, self.nodes[node].disk.lost);
    }

    /// Sends a snapshot to a node that has lost its state.
    pub(super) fn help(&mut self, node: usize) {
        let from = self.rng.below(self.nodes.len());
        if from != node && self.nodes[from].raft.is_some() {
            self.send_snapshot(from, self.nodes[node].id);
        }
    }

    fn forget_reads_of(&mut self, node: usize) {
        let lost: Vec<u64> =
            self.reads.iter().filter(|(_, of)| **of == node).map(|(context, _)| *context).collect();
        self.reads.retain(|_, of| *of != node);
        self.checker.forget_reads(lost);
    }

    /// Restores all links, or cuts some: between two groups, around one node, or in random directions.
    fn partition(&mut self) {
        self.blocked.clear();
        let kind = self.rng.below(4);
        let ids: Vec<NodeId> = self.nodes.iter().map(|node| node.id).collect();
        let side: Vec<bool> = ids.iter().map(|_| self.rng.chance(500)).collect();
        let off = self.rng.below(ids.len());
        for (a, from) in ids.iter().enumerate() {
            for (b, to) in ids.iter().enumerate() {
                let is_cut = match kind {
                    0 => false,
                    1 => side[a] != side[b],
                    2 => a == off || b == off,
                    _ => self.rng.chance(300),
                };
                if a != b && is_cut {
                    self.blocked.insert((*from, *to));
                }
            }
        }
        trace!(self, "cut links: {:?}", self.blocked);
    }

    /// Cuts a leader off in one or both directions, or restores all links.
    fn isolate(&mut self, node: usize) {
        self.blocked.clear();
        let kind = *self.rng.pick(&[0, 1, 1, 1, 2, 3]);
        let id = self.nodes[node].id;
        for other in self.nodes.iter().map(|node| node.id).filter(|other| *other != id) {
            if kind == 1 || kind == 2 {
                self.blocked.insert((other, id));
            }
            if kind == 1 || kind == 3 {
                self.blocked.insert((id, other));
            }
        }
        trace!(self, "cut links: {:?}", self.blocked);
    }
}

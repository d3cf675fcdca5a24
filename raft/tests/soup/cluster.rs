//! A cluster of bare cores to which anything can happen: messages are late, lost, duplicated or reordered, nodes crash,
//! and disks are slow.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raft::core::{Event, LogId, Message, MessageBody, NodeId, Raft, Reason, SnapshotMeta, SnapshotOutcome};

use crate::common::{Machine, Node, Rng};
use crate::soup::checker::Checker;
use crate::soup::plan::Plan;

macro_rules! trace {
    ($cluster:expr, $($arg:tt)*) => {
        if $cluster.has_trace {
            eprintln!($($arg)*);
        }
    };
}

mod actions;
mod heal;

/// A snapshot that is being sent.
struct Transfer {
    message: Message,
    meta: SnapshotMeta,
    machine: Machine,
}

pub(crate) struct Cluster {
    plan: Plan,
    rng: Rng,
    nodes: Vec<Node>,
    messages: Vec<Message>,
    transfers: Vec<Transfer>,
    /// Links that are cut, each in one direction.
    blocked: BTreeSet<(NodeId, NodeId)>,
    checker: Checker,
    commands: u64,
    reads: BTreeMap<u64, usize>,
    reads_begun: u64,
    /// The time on the slowest possible clock.
    now_ns: u64,
    /// Nodes that were removed from the cluster, know it, and are switched off permanently.
    retired: BTreeSet<NodeId>,
    has_trace: bool,
    tally: Tally,
}

/// Counts the events of one or more schedules.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tally {
    pub(crate) leaders: usize,
    pub(crate) entries: usize,
    pub(crate) reads: usize,
    pub(crate) crashes: usize,
    pub(crate) truncations: usize,
    pub(crate) installs: usize,
    pub(crate) changes: usize,
    pub(crate) lease_reads: usize,
}

impl std::ops::AddAssign for Tally {
    fn add_assign(&mut self, other: Self) {
        self.leaders += other.leaders;
        self.entries += other.entries;
        self.reads += other.reads;
        self.crashes += other.crashes;
        self.truncations += other.truncations;
        self.installs += other.installs;
        self.changes += other.changes;
        self.lease_reads += other.lease_reads;
    }
}

impl Cluster {
    pub(crate) fn new(seed: u64, has_trace: bool) -> Self {
        let mut rng = Rng::new(seed);
        let plan = Plan::draw(&mut rng);
        let nodes = (1..=plan.nodes as u64)
            .map(|id| {
                let mut config = plan.config.clone();
                config.id = NodeId(id);
                Node::new(config, &plan.configuration)
            })
            .collect();
        if has_trace {
            eprintln!("{plan:#?}");
        }
        Self {
            plan,
            rng,
            nodes,
            messages: Vec::new(),
            transfers: Vec::new(),
            blocked: BTreeSet::new(),
            checker: Checker::default(),
            commands: 0,
            reads: BTreeMap::new(),
            reads_begun: 0,
            now_ns: 0,
            retired: BTreeSet::new(),
            has_trace,
            tally: Tally::default(),
        }
    }

    pub(crate) fn tally(&self) -> Tally {
        Tally {
            leaders: self.checker.leaders_seen,
            entries: self.checker.committed().0 as usize,
            reads: self.checker.reads_decided,
            ..self.tally
        }
    }

    /// A core that has just read its clock.
    fn raft(&mut self, node: usize) -> Option<&mut Raft> {
        let ahead = u128::from(self.now_ns) * u128::from(self.plan.fast_ppm[node]) / 1_000_000;
        let raft = self.nodes[node].raft.as_mut()?;
        raft.observe_time(self.now_ns + ahead as u64);
        Some(raft)
    }

    fn observe(&mut self, node: usize) {
        self.checker.observe(&self.nodes, node);
    }

    fn deliver(&mut self, message: Message) {
        let to = message.to.0 as usize - 1;
        if self.blocked.contains(&(message.from, message.to)) {
            return;
        }
        trace!(self, "{} <- {} {} {:?}", message.to, message.from, message.term, message.body);
        let Some(raft) = self.raft(to) else { return };
        raft.step(message).expect("all messages come from correct peers");
        self.observe(to);
    }

    fn take_ready(&mut self, node: usize) {
        let Some(ready) = self.nodes[node].take_ready() else { return };
        if self.has_trace {
            for event in &ready.events {
                eprintln!("  n{}: {event:?}", node + 1);
            }
        }
        self.checker.observe_ready(&self.nodes[node], &ready);
        self.observe(node);
        for event in &ready.events {
            match event {
                Event::Truncated { .. } => self.tally.truncations += 1,
                Event::SnapshotAccepted { .. } => self.tally.installs += 1,
                _ => {}
            }
        }
        for read in &ready.reads {
            self.reads.remove(&read.context);
        }
        self.messages.extend(ready.messages);
        for peer in ready.send_snapshots {
            self.send_snapshot(node, peer);
        }
        if self.rng.chance(self.plan.prompt_disk) {
            self.sync(node, usize::MAX);
            self.nodes[node].report();
            self.observe(node);
        }
    }

    fn sync(&mut self, node: usize, count: usize) {
        let count = count.min(self.nodes[node].writes.len());
        let released = self.nodes[node].sync(count);
        for message in &released {
            self.checker.observe_message(&self.nodes[node].disk, message);
        }
        self.messages.extend(released);
        let Node { id, machine, .. } = &self.nodes[node];
        self.checker.observe_state(*id, machine.last, machine.hash);
    }

    fn apply(&mut self, node: usize) {
        let count = 1 + self.rng.below(8);
        let id = self.nodes[node].id;
        for (last, hash) in self.nodes[node].apply(count) {
            self.checker.observe_state(id, last, hash);
        }
        self.observe(node);
    }

    fn propose(&mut self, node: usize) -> Option<LogId> {
        let size = self.rng.below(60);
        self.commands += 1;
        let command = format!("{}:{}", self.commands, "x".repeat(size));
        match self.raft(node)?.propose(Bytes::from(command)) {
            Ok(id) => {
                trace!(self, "n{} proposes {id}", node + 1);
                self.observe(node);
                Some(id)
            }
            Err(
                Reason::NotLeader { .. }
                | Reason::Overloaded
                | Reason::NoSpace { .. }
                | Reason::Transferring { .. },
            ) => None,
            Err(reason) => panic!("a proposal was refused: {reason}"),
        }
    }

    fn read(&mut self, node: usize) -> bool {
        self.reads_begun += 1;
        let context = self.reads_begun;
        let Some(raft) = self.raft(node) else { return false };
        let has_lease = raft.status().has_lease;
        match raft.read_index(context) {
            Ok(()) => {
                self.tally.lease_reads += usize::from(has_lease);
                trace!(self, "n{} reads {context}", node + 1);
                self.reads.insert(context, node);
                self.checker.read_began(context);
                true
            }
            Err(Reason::NotLeader { .. } | Reason::Overloaded) => false,
            Err(reason) => panic!("a read was refused: {reason}"),
        }
    }

    fn send_snapshot(&mut self, node: usize, to: NodeId) {
        let from = self.nodes[node].id;
        let term = self.nodes[node].raft.as_ref().unwrap().hard_state().term;
        let (meta, machine) = self.nodes[node].snapshot();
        let body = MessageBody::InstallSnapshot { meta: meta.clone() };
        self.transfers.push(Transfer { message: Message { from, to, term, body }, meta, machine });
    }

    fn end_transfer(&mut self, transfer: &Transfer, is_failed: bool) {
        let (from, to) = (transfer.message.from, transfer.message.to);
        let sender = from.0 as usize - 1;
        let receiver = to.0 as usize - 1;
        let is_cut = self.blocked.contains(&(from, to)) || self.nodes[receiver].raft.is_none();
        let outcome = if is_failed || is_cut {
            SnapshotOutcome::Failed
        } else {
            self.nodes[receiver].staged.insert(transfer.meta.last, transfer.machine.clone());
            self.deliver(transfer.message.clone());
            SnapshotOutcome::Delivered
        };
        trace!(self, "snapshot {:?} from {from} to {to}: {outcome:?}", transfer.meta.last);
        if let Some(raft) = self.raft(sender) {
            raft.report_snapshot(to, outcome, transfer.meta.last.index);
            self.observe(sender);
        }
    }

    fn restart(&mut self, node: usize) {
        self.nodes[node].restart();
        let Node { id, machine, raft, .. } = &self.nodes[node];
        trace!(self, "{id} restarts: {:?}", raft.as_ref().map(Raft::status));
        self.checker.observe_state(*id, machine.last, machine.hash);
        self.observe(node);
    }

    /// Delivers, writes and applies everything until there is nothing left to do. This must end; otherwise answers
    /// cause endless further answers. A follower that is far behind needs a few passes per entry if appends carry only
    /// one.
    fn settle(&mut self, members: &[usize]) {
        let lasts =
            self.nodes.iter().filter_map(|node| node.raft.as_ref()).map(|raft| raft.last_log_id().index.0);
        let passes_max = 400 + 4 * lasts.max().unwrap_or(0);
        for _ in 0..passes_max {
            let mut moved = !self.messages.is_empty() || !self.transfers.is_empty();
            for message in std::mem::take(&mut self.messages) {
                self.deliver(message);
            }
            for transfer in std::mem::take(&mut self.transfers) {
                self.end_transfer(&transfer, false);
            }
            for &node in members {
                moved |= self.nodes[node].raft.as_ref().unwrap().has_ready();
                self.take_ready(node);
                self.sync(node, usize::MAX);
                self.nodes[node].report();
                self.observe(node);
                moved |= !self.nodes[node].to_read.is_empty();
                self.nodes[node].read_log();
                self.apply(node);
                self.make_space(node);
                moved |= !self.nodes[node].to_apply.is_empty();
            }
            if !moved {
                return;
            }
        }
        panic!("the cluster never comes to rest: {:?}", self.messages);
    }

    /// Compacts the log when half of the memory limit is used, as a server would.
    fn make_space(&mut self, node: usize) {
        let Node { raft, machine, .. } = &mut self.nodes[node];
        let Some(raft) = raft.as_mut() else { return };
        if raft.log_bytes() > self.plan.config.log_bytes_max / 2 {
            raft.compact(machine.last.index.min(raft.status().applied));
            self.observe(node);
        }
    }
}

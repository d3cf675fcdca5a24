//! Receives the nodes' reports, and passes them to the trace and to the invariants.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use raft::core::{
    Entry, Event as CoreEvent, HardState, Index, LogId, Message, MessageBody, NodeId, ReadyNumber, RoleName,
    SnapshotOutcome, Term,
};
use raft::node::Observer;
use tokio::sync::mpsc;

use super::Signal;
use crate::app::View;
use crate::context::RunContext;
use crate::env::fault_log::Condition;
use crate::explain::trace::{Event, Source, TracedMessage, TransferStage};
use crate::plan::{Fault, LeaderTrigger, TriggerEvent};

/// The transfers of snapshots from one node to another since the receiver last applied anything.
#[derive(Clone, Copy, Debug)]
pub struct SnapshotTransfer {
    /// How many have begun.
    pub begun: u32,
    /// When the first of them began.
    pub since_ns: u64,
    /// When the last one reached its current stage.
    pub at_ns: u64,
    /// The snapshot's last entry.
    pub last: LogId,
    pub stage: TransferStage,
}

/// The state of all nodes, as they report it.
pub struct Watch {
    context: RunContext,
    nodes: Vec<Mutex<NodeState>>,
    /// The faults that wait for an event in the core of each node.
    armed: Vec<Mutex<Vec<Fault>>>,
    /// When to cut off this leader and the next ones.
    leader_triggers: Mutex<VecDeque<LeaderTrigger>>,
    /// The last snapshot transfer between two nodes, by receiver and sender.
    transfers: Mutex<BTreeMap<(u8, u8), SnapshotTransfer>>,
    signals: mpsc::UnboundedSender<Signal>,
}

#[derive(Default)]
struct NodeState {
    term: Term,
    role: RoleName,
    view: Option<Arc<dyn View>>,
    /// When this process applied its last entry.
    applied_ns: Option<u64>,
    /// The commits of this process that it has not applied yet, with their times.
    unapplied: VecDeque<(Index, u64)>,
    /// The last term in which this process acknowledged entries.
    acknowledged: Term,
    /// Whether any process of the node was ever up with its current disk.
    was_ready: bool,
    /// Counts the starts, so that late reports of a dead process are not attributed to its successor.
    start: u32,
}

impl Watch {
    pub(super) fn new(context: RunContext, nodes: u8, signals: mpsc::UnboundedSender<Signal>) -> Self {
        Self {
            context,
            nodes: (0..nodes).map(|_| Mutex::default()).collect(),
            armed: (0..nodes).map(|_| Mutex::default()).collect(),
            leader_triggers: Mutex::default(),
            transfers: Mutex::default(),
            signals,
        }
    }

    fn armed(&self, node: u8) -> MutexGuard<'_, Vec<Fault>> {
        self.armed[usize::from(node) - 1].lock()
    }

    /// Arms a [`Fault::CrashWhen`] or [`Fault::CutWhen`] for `node`. It also applies to later processes of the node.
    pub(crate) fn arm(&self, node: u8, fault: Fault) {
        self.armed(node).push(fault);
    }

    /// Removes the armed faults of `node`, and the triggers for leaders.
    pub(super) fn disarm(&self, node: u8) {
        self.armed(node).clear();
        self.set_leader_triggers(VecDeque::new());
    }

    /// Sets when to cut off leaders. Each trigger applies to the leader at that time.
    pub(super) fn set_leader_triggers(&self, triggers: VecDeque<LeaderTrigger>) {
        *self.leader_triggers.lock() = triggers;
    }

    /// Removes and returns the next trigger for leaders, if it waits for this event.
    fn take_leader_trigger(&self, event: TriggerEvent) -> Option<LeaderTrigger> {
        let mut triggers = self.leader_triggers.lock();
        triggers.pop_front_if(|trigger| trigger.event == event)
    }

    /// Starts the faults that wait for this event in a node's core.
    fn fire_at(&self, node: u8, start: u32, event: &CoreEvent) {
        let (event, candidate) = match event {
            CoreEvent::VoteGranted { to, .. } if to.0 != u64::from(node) => {
                (TriggerEvent::VoteGranted, u8::try_from(to.0).ok())
            }
            CoreEvent::RoleChanged { role: RoleName::Leader, .. } => (TriggerEvent::BecameLeader, None),
            CoreEvent::RoleChanged { role: RoleName::Candidate, .. } => (TriggerEvent::BecameCandidate, None),
            CoreEvent::Committed { .. } => (TriggerEvent::Committed, None),
            CoreEvent::Truncated { .. } => (TriggerEvent::Truncated, None),
            CoreEvent::SnapshotAccepted { .. } => (TriggerEvent::SnapshotAccepted, None),
            CoreEvent::ConfigurationChanged { .. } => (TriggerEvent::ConfigurationChanged, None),
            _ => return,
        };
        self.fire(node, start, event, candidate);
    }

    /// Starts the faults that wait for this event. `candidate` is the node that it supports.
    fn fire(&self, node: u8, start: u32, event: TriggerEvent, candidate: Option<u8>) {
        // At the end of the run, nothing receives signals any more.
        let send = |signal| drop(self.signals.send(signal));
        if self.lock(node).role == RoleName::Leader
            && let Some(LeaderTrigger { after_ns, .. }) = self.take_leader_trigger(event)
        {
            send(Signal::CutLeader { node, after_ns });
        }
        let mut armed = self.armed(node);
        let waits = |fault: &Fault| match fault {
            Fault::CrashWhen { event: awaited, .. } | Fault::CutWhen { event: awaited, .. } => {
                *awaited == event
            }
            _ => false,
        };
        let Some(at) = armed.iter().position(waits) else { return };
        if let Fault::CutWhen { skip: skip @ 1.., .. } = &mut armed[at] {
            *skip -= 1;
        } else {
            send(Signal::Triggered { node, start, fault: armed.remove(at), candidate });
        }
    }

    fn lock(&self, node: u8) -> MutexGuard<'_, NodeState> {
        self.nodes[usize::from(node) - 1].lock()
    }

    /// Records that a process was started.
    pub(super) fn started(&self, node: u8) {
        let mut seen = self.lock(node);
        *seen = NodeState { start: seen.start + 1, was_ready: seen.was_ready, ..NodeState::default() };
    }

    /// Records that a process has ended.
    pub(super) fn stopped(&self, node: u8) {
        let mut seen = self.lock(node);
        *seen = NodeState { start: seen.start, was_ready: seen.was_ready, ..NodeState::default() };
    }

    /// Records that a process is up, with its view.
    pub(super) fn ready(&self, node: u8, view: Arc<dyn View>) {
        let membership = view.raft().membership();
        let mut seen = self.lock(node);
        (seen.view, seen.was_ready) = (Some(view), true);
        drop(seen);
        let id = NodeId(u64::from(node));
        if membership.committed {
            let place = "the configuration after a start";
            self.context.invariants.check(|rules| {
                rules.committed_log.compare_configuration(
                    id,
                    place,
                    membership.index,
                    &membership.configuration,
                )
            });
        }
        self.context.invariants.booted(id, membership.index, &membership.configuration);
    }

    pub(crate) fn role(&self, node: u8) -> (Term, RoleName) {
        let seen = self.lock(node);
        (seen.term, seen.role)
    }

    pub(crate) fn applied_ns(&self, node: u8) -> Option<u64> {
        self.lock(node).applied_ns
    }

    /// The last snapshot that each node sent to `node`.
    pub(crate) fn transfers_to(&self, node: u8) -> BTreeMap<u8, SnapshotTransfer> {
        let transfers = self.transfers.lock();
        transfers.range((node, 0)..=(node, u8::MAX)).map(|((_, from), transfer)| (*from, *transfer)).collect()
    }

    /// The nodes that have begun to send a snapshot, and have not reported its end.
    pub(crate) fn snapshot_senders(&self) -> BTreeSet<u8> {
        let transfers = self.transfers.lock();
        let running = transfers.iter().filter(|(_, transfer)| transfer.stage == TransferStage::Begun);
        running.map(|((_, from), _)| *from).collect()
    }

    pub(crate) fn was_ready(&self, node: u8) -> bool {
        self.lock(node).was_ready
    }

    pub(super) fn view(&self, node: u8) -> Option<Arc<dyn View>> {
        self.lock(node).view.clone()
    }

    /// Creates the observer for the current process of `node`.
    pub(super) fn observer(self: &Arc<Self>, node: u8) -> Arc<dyn Observer> {
        Arc::new(NodeObserver { watch: Arc::clone(self), node, start: self.lock(node).start })
    }
}

struct NodeObserver {
    watch: Arc<Watch>,
    node: u8,
    start: u32,
}

impl NodeObserver {
    /// Whether the process is alive.
    fn is_current(&self) -> bool {
        self.watch.lock(self.node).start == self.start
    }

    /// Adds an event of the process to the trace, unless the process is dead.
    fn record(&self, event: &Event<'_>) {
        if self.is_current() {
            self.watch.context.record(Source::Node(self.node), event);
        }
    }

    /// Adds a violation to the trace, if this node's last report caused one.
    fn note_violation(&self) {
        if let Some(failure) = self.watch.context.invariants.take_new() {
            // A client or another node may have broken the rule since the last report.
            let node = failure.node().unwrap_or(self.node);
            self.watch.context.record(Source::Node(node), &Event::Violation { failure: &failure });
        }
    }
}

impl Observer for NodeObserver {
    fn event(&self, event: &CoreEvent) {
        let context = &self.watch.context;
        let mut seen = self.watch.lock(self.node);
        if seen.start != self.start {
            return;
        }
        if let CoreEvent::RoleChanged { role, term } = event {
            (seen.role, seen.term) = (*role, *term);
        }
        if let CoreEvent::Committed { last } = event {
            seen.unapplied.push_back((last.index, context.time.now_ns()));
        }
        drop(seen);
        context.record(Source::Node(self.node), &Event::Core { event });
        context.network.faults().core_event(self.node, event);
        context.invariants.event(NodeId(u64::from(self.node)), event);
        let signal = match event {
            CoreEvent::RoleChanged { role: RoleName::Leader, .. } => {
                Some(Signal::Elected { node: self.node })
            }
            CoreEvent::Committed { last } => Some(Signal::Committed { node: self.node, last: *last }),
            _ => None,
        };
        if let Some(signal) = signal {
            // At the end of the run, nothing receives signals any more.
            let _ = self.watch.signals.send(signal);
        }
        self.note_violation();
        self.watch.fire_at(self.node, self.start, event);
    }

    fn sent(&self, message: &Message) {
        self.record(&Event::Sent { message: TracedMessage(message) });
        if let MessageBody::TimeoutNow = message.body
            && self.is_current()
        {
            self.watch.fire(self.node, self.start, TriggerEvent::HandedOver, None);
        }
        if let MessageBody::AppendAccepted { .. } = message.body {
            let mut seen = self.watch.lock(self.node);
            if seen.start == self.start && seen.acknowledged < message.term {
                seen.acknowledged = message.term;
                drop(seen);
                let (event, leader) = (TriggerEvent::NewLeaderAcknowledged, u8::try_from(message.to.0).ok());
                self.watch.fire(self.node, self.start, event, leader);
            }
        }
    }

    fn received(&self, message: &Message) {
        self.record(&Event::Received { message: TracedMessage(message) });
    }

    fn writes(&self, number: ReadyNumber, hard_state: Option<HardState>, entries: &[Entry]) {
        if self.is_current() {
            let node = NodeId(u64::from(self.node));
            self.watch.context.invariants.check(|rules| rules.committed_log.compare(node, entries));
            let mut rules = self.watch.context.invariants.rules();
            rules.committed_log.writes(node, entries);
            rules.stable_storage.writes(node, number, hard_state, entries);
            rules.match_index.writes(node, number, hard_state, entries);
        }
        let entries = entries.first().zip(entries.last()).map(|(first, last)| (first.index, last.index));
        self.record(&Event::Writes { number: number.0, hard_state, entries });
    }

    fn durable(&self, number: ReadyNumber) {
        if self.is_current() {
            let id = NodeId(u64::from(self.node));
            self.watch.context.invariants.rules().match_index.durable(id, number);
            if self.watch.context.invariants.rules().stable_storage.durable(id, number) {
                // At the end of the run, nothing receives signals any more.
                let _ = self.watch.signals.send(Signal::LogRestarted { node: self.node });
            }
        }
        self.record(&Event::Durable { number: number.0 });
    }

    fn matched(&self, term: Term, follower: NodeId, entry: LogId) {
        if self.is_current() {
            let leader = NodeId(u64::from(self.node));
            self.watch
                .context
                .invariants
                .check(|rules| rules.match_index.matched(leader, term, follower, entry));
            self.note_violation();
        }
    }

    fn snapshot_transfer(&self, to: NodeId, last: LogId, outcome: Option<SnapshotOutcome>) {
        let stage = match outcome {
            None => TransferStage::Begun,
            Some(SnapshotOutcome::Delivered) => TransferStage::Delivered,
            Some(SnapshotOutcome::Failed) => TransferStage::Failed,
        };
        self.record(&Event::SnapshotTransfer { to, last, stage });
        if let Ok(to) = u8::try_from(to.0) {
            let at_ns = self.watch.context.time.now_ns();
            let mut transfers = self.watch.transfers.lock();
            let before = transfers.get(&(to, self.node)).filter(|before| before.begun > 0);
            let (begun, since_ns) = before.map_or((0, at_ns), |before| (before.begun, before.since_ns));
            let begun = begun + u32::from(stage == TransferStage::Begun);
            transfers.insert((to, self.node), SnapshotTransfer { begun, since_ns, at_ns, last, stage });
            if stage == TransferStage::Begun {
                // At the end of the run, nothing receives signals any more.
                let _ = self.watch.signals.send(Signal::SendsSnapshot { node: self.node, to });
            }
        }
    }

    fn applied(&self, last: LogId) {
        let context = &self.watch.context;
        let mut seen = self.watch.lock(self.node);
        if seen.start != self.start {
            return;
        }
        seen.applied_ns = Some(context.time.now_ns());
        if let Some(&(_, since_ns)) = seen.unapplied.front()
            && context.time.now_ns() - since_ns >= context.scenario.raft.election_timeout_ns()
        {
            context.network.faults().add_since(Condition::Behind(self.node), since_ns);
        }
        while seen.unapplied.pop_front_if(|(index, _)| *index <= last.index).is_some() {}
        let state = seen.view.as_ref().map(|view| view.state_hash());
        drop(seen);
        let mut transfers = self.watch.transfers.lock();
        let to_this = transfers.range_mut((self.node, 0)..=(self.node, u8::MAX));
        to_this.for_each(|(_, transfer)| transfer.begun = 0);
        drop(transfers);
        context.record(Source::Node(self.node), &Event::Applied { last });
        context.network.faults().set(Condition::Loading(self.node), false);
        context.invariants.applied(NodeId(u64::from(self.node)), last, state);
        self.note_violation();
    }
}

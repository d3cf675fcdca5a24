//! The cluster under test: complete nodes (client port, consensus, log, store, transport). Each is a process on a
//! simulated machine that can lose power, be paused and be restarted.
//!
//! A machine outlives its processes. It has the disk, the storage of the application and the clock. After a crash, the
//! disk contains an image that can lack unsynced data, and the store contains everything that was flushed. The image
//! is taken *before* the process is killed, because killing it runs destructors.

pub mod damage;
mod decay;
pub mod healed_nodes;
mod journal;
mod machine;
mod observer;
mod options;
pub(crate) mod probes;
mod reads;
pub mod releases;
mod stops;
mod triggers;
mod witnesses;

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use machine::MachineState;
pub use machine::{Machine, Remains};
pub use observer::{SnapshotTransfer, Watch};
pub use options::recycled_max;
pub use options::{ballast_bytes, data_dir, low_space_bytes};
use parking_lot::{Mutex, MutexGuard};
pub use probes::{LoggedError, other_process, take_errors, take_missing_bytes};
use raft::core::{Configuration, Index, LogId, Member, NodeId, RoleName};
use raft::node::StopReason;
use reads::Reads;
use tokio::sync::mpsc;

use crate::app::{App, View};
use crate::check::invariants::{FoundLog, durability};
use crate::context::RunContext;
use crate::env::fault_log::Condition;
use crate::explain::trace::{Event, Source, StopKind};
use crate::plan::{DamagedFile, Fault, Part};
use crate::random::{Random, derive};
use crate::report::Failure;

/// A message from a node's process to the cluster.
pub(crate) enum Signal {
    /// The disk lost power between two of its calls.
    PowerLost { node: u8, start: u32 },
    /// A node was elected.
    Elected { node: u8 },
    /// A node knows that all entries up to this one are committed.
    Committed { node: u8, last: LogId },
    /// An event in the node's core triggered a fault.
    Triggered { node: u8, start: u32, fault: Fault, candidate: Option<u8> },
    /// A node's log has restarted after a snapshot, durably.
    LogRestarted { node: u8 },
    /// A node begins to send a snapshot to another one.
    SendsSnapshot { node: u8, to: u8 },
    /// An event in the leader's core means that it will be cut off.
    CutLeader { node: u8, after_ns: u64 },
    /// The process stopped.
    Stopped { node: u8, start: u32, ended: Ended },
}

/// How a process ended, if it was not killed.
pub(crate) enum Ended {
    /// It failed to start.
    DidNotStart(String),
    /// It stopped without a request.
    ByItself(Arc<StopReason>),
    /// It stopped on request.
    OnRequest(Arc<StopReason>),
}

/// All machines. Clones share their state.
#[derive(Clone)]
pub struct Cluster {
    shared: Arc<Shared>,
}

struct Shared {
    app: Arc<dyn App>,
    context: RunContext,
    machines: Vec<Mutex<Machine>>,
    watch: Arc<Watch>,
    signals: mpsc::UnboundedSender<Signal>,
    /// The last index whose durability was checked. `None` if this run does not check it.
    audited: Mutex<Option<Index>>,
    crashes: AtomicU32,
    wiped: AtomicU32,
    /// The receiver of each transfer that a reset has broken.
    transfer_resets: Mutex<Vec<u8>>,
    /// The healed nodes, once the cluster is healed.
    healed: Mutex<Option<BTreeSet<u8>>>,
    /// The node that [`Fault::CutLeaders`](crate::plan::Fault::CutLeaders) currently cuts off.
    cut_leader: Mutex<Option<u8>>,
    reads: Reads,
    /// How many transfers of a snapshot break before one is left alone.
    broken_transfers: u32,
}

/// Whether a crash loses unsynced data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unsynced {
    /// The machine lost power.
    Lost,
    /// Only the process died.
    Kept,
}

impl Cluster {
    /// Creates all machines of the scenario without starting them.
    pub fn new(app: Arc<dyn App>, context: RunContext) -> Self {
        let (signals, mut received) = mpsc::unbounded_channel();
        let count = context.scenario.machines();
        let machines = (1..=count).map(|id| Mutex::new(Machine::new(&*app, &context, id))).collect();
        let watch = Arc::new(Watch::new(context.clone(), count, signals.clone()));
        let is_audited =
            Random::stream(context.seed, "audit").chance(AUDITED_PER_MILLE) && !context.scenario.harsh;
        let broken_transfers = *Random::stream(context.seed, "transfers").pick(&[0, 0, 1, 1, 8]);
        let shared = Shared {
            app,
            context,
            machines,
            watch,
            signals,
            audited: Mutex::new(is_audited.then_some(Index::ZERO)),
            crashes: AtomicU32::new(0),
            wiped: AtomicU32::new(0),
            transfer_resets: Mutex::default(),
            healed: Mutex::default(),
            cut_leader: Mutex::default(),
            reads: Reads::default(),
            broken_transfers,
        };
        let cluster = Self { shared: Arc::new(shared) };
        let listening = cluster.clone();
        tokio::spawn(async move {
            while let Some(signal) = received.recv().await {
                listening.on_signal(signal);
            }
        });
        cluster
    }

    /// The simulated run of this cluster.
    pub fn context(&self) -> &RunContext {
        &self.shared.context
    }

    /// The numbers of all machines, including spares.
    pub fn machines(&self) -> std::ops::RangeInclusive<u8> {
        1..=self.shared.context.scenario.machines()
    }

    /// The nodes that are members or will be added, and still have their disks.
    pub fn nodes(&self) -> Vec<u8> {
        self.machines_in(MachineState::InUse)
    }

    /// The nodes that lost their disks and may not return with their old identity.
    pub fn wiped_nodes(&self) -> Vec<u8> {
        self.machines_in(MachineState::Wiped)
    }

    /// The nodes that lost their disks or a part of them. Nobody may rely on what they had.
    pub fn damaged_nodes(&self) -> Vec<u8> {
        let lost = |machine: &Machine| machine.state() == MachineState::Wiped || machine.was_damaged();
        self.machines().filter(|node| lost(&self.machine(*node))).collect()
    }

    fn machines_in(&self, state: MachineState) -> Vec<u8> {
        self.machines().filter(|node| self.machine(*node).state() == state).collect()
    }

    /// Starts the next spare machine, if any is left. Its node then waits to be added.
    pub fn start_spare(&self) -> Option<u8> {
        let spare = self.machines_in(MachineState::Spare).first().copied()?;
        self.machine(spare).set_state(MachineState::InUse);
        self.start(spare);
        Some(spare)
    }

    /// Describes a node as a member: its addresses and the incarnation of its disk.
    pub fn member(&self, node: u8, incarnation: u64) -> Member {
        options::member(node, incarnation)
    }

    /// How many connections were reset to break a transfer to `node`. That goes on after the healing.
    pub fn transfer_resets(&self, node: u8) -> usize {
        self.shared.transfer_resets.lock().iter().filter(|to| **to == node).count()
    }

    /// How many disks were lost.
    pub fn wipes(&self) -> u32 {
        self.shared.wiped.load(Ordering::Relaxed)
    }

    /// Replaces a machine's disk with an empty one and restarts its node with the same id.
    pub fn wipe(&self, node: u8) {
        self.crash(node, false, Unsynced::Lost);
        self.shared.wiped.fetch_add(1, Ordering::Relaxed);
        self.shared.context.invariants.wiped(NodeId(u64::from(node)));
        self.machine(node).wipe(&*self.shared.app, &self.shared.context);
        self.boot(node);
    }

    pub fn machine(&self, node: u8) -> MutexGuard<'_, Machine> {
        self.shared.machines[usize::from(node) - 1].lock()
    }

    /// Starts a node. Does nothing if it is up, was removed or lost its disk.
    pub fn start(&self, node: u8) {
        if self.machine(node).state() == MachineState::InUse {
            self.boot(node);
        }
    }

    fn boot(&self, node: u8) {
        let context = &self.shared.context;
        let mut machine = self.machine(node);
        if machine.is_up() {
            return;
        }
        context.network.boot(host(node));
        let id = NodeId(u64::from(node));
        context.invariants.started(id);
        if machine.was_hit(Part::Log) {
            context.invariants.rules().match_index.lost_entries(id);
        }
        // An older copy lacks what the node has promised. Its rule is that the node does not start.
        if !machine.witnesses.is_older_copy
            && let Some(log) = machine.log()
        {
            context.invariants.check(|rules| rules.committed_log.compare(id, &log.entries));
            if let Some((_, configuration)) = log.start_configuration() {
                let (place, at) = ("the start of the log", log.start.index);
                context
                    .invariants
                    .check(|rules| rules.committed_log.compare_configuration(id, place, at, configuration));
            }
            context.invariants.restarted(id, &log.into(), machine.has_damage());
        }
        self.shared.watch.started(node);
        machine.start(&self.shared.app, context, &self.shared.watch, &self.shared.signals);
    }

    /// Kills a node's process. Does nothing if it is down.
    pub fn crash(&self, node: u8, silent: bool, unsynced: Unsynced) {
        let context = &self.shared.context;
        let mut machine = self.machine(node);
        if !machine.is_up() {
            return;
        }
        self.shared.crashes.fetch_add(1, Ordering::Relaxed);
        let reason = match unsynced {
            Unsynced::Lost => "unsynced data is lost",
            Unsynced::Kept => "unsynced data is kept",
        };
        context.record(Source::Node(node), &Event::Stopped { kind: StopKind::Killed, reason });
        machine.crash(unsynced, context.seed);
        context.network.crash(host(node), silent);
        self.shared.watch.stopped(node);
    }

    /// Damages a file on the disk of a stopped node.
    pub fn damage(&self, node: u8, file: DamagedFile) {
        let context = &self.shared.context;
        if self.machine(node).witnesses.is_older_copy {
            // Its store is the only witness of that.
            return;
        }
        let damaged = self.machine(node).damage(file, context.seed);
        let id = NodeId(u64::from(node));
        if damaged.is_some() && file == DamagedFile::Store && context.scenario.harsh {
            self.machine(node).hit(Part::Store);
        }
        match damaged.as_ref().map(|_| file) {
            Some(DamagedFile::Log) => context.invariants.rules().match_index.lost_entries(id),
            Some(DamagedFile::Store) => context.invariants.rules().stable_storage.store_damaged(id),
            Some(DamagedFile::Snapshot) | None => {}
        }
        self.note_damage(node, damaged);
    }

    /// Restarts a node without the last writes to its log, which it may have acknowledged.
    pub fn lose_tail(&self, node: u8) {
        self.crash(node, false, Unsynced::Lost);
        let damaged = self.machine(node).lose_tail();
        if damaged.is_some() {
            let (id, mut rules) = (NodeId(u64::from(node)), self.context().invariants.rules());
            rules.stable_storage.lost_tail(id);
            rules.match_index.lost_entries(id);
        }
        self.note_damage(node, damaged);
        self.start(node);
    }

    /// Damages the newest snapshot of a running node, if that node does not need it for itself.
    pub fn damage_idle_snapshot(&self, node: u8, random: &mut Random) {
        let Some(view) = self.view(node) else { return };
        let damaged = self.machine(node).damage_snapshot(view.applied().index, random);
        self.note_damage(node, damaged);
    }

    /// Adds the damage of a fault to the timeline.
    pub fn note_damage(&self, node: u8, damaged: Option<impl std::fmt::Display>) {
        if damaged.is_some() {
            self.context().invariants.rules().damaged_disks.insert(node);
        }
        let text = match damaged {
            Some(damaged) => format!("damaged on the disk of n{node}: {damaged}"),
            None => format!("n{node} has no such file to damage"),
        };
        self.context().note(&text);
    }

    /// The current leader, as reported by the nodes. If several nodes lead, the one with the latest term.
    pub fn leader(&self) -> Option<u8> {
        let of = |node| {
            let (term, role) = self.shared.watch.role(node);
            (role == RoleName::Leader && self.machine(node).is_up()).then_some((term, node))
        };
        self.nodes().into_iter().filter_map(of).max().map(|(_, node)| node)
    }

    /// The state of the nodes, as they report it.
    pub(crate) fn watch(&self) -> &Watch {
        &self.shared.watch
    }

    /// The view of a node, or `None` while it does not run.
    pub fn view(&self, node: u8) -> Option<Arc<dyn View>> {
        self.shared.watch.view(node)
    }

    /// All configurations that may be used for decisions, now or later.
    pub fn configurations_in_play(&self) -> Vec<Configuration> {
        let mut in_play = self.context().invariants.configurations_in_play();
        in_play.extend(self.nodes().into_iter().filter_map(|node| {
            let membership = self.view(node)?.raft().membership();
            Some((*membership.configuration).clone())
        }));
        in_play
    }

    /// Runs a task in the process of a node, as its server would. Does nothing if the node is down.
    pub fn spawn_on(&self, node: u8, task: impl Future<Output = ()> + Send + 'static) {
        self.machine(node).spawn(Box::pin(task));
    }

    /// See [`App::has_store`].
    pub(crate) fn has_store(&self) -> bool {
        self.shared.app.has_store()
    }

    /// How many processes were killed.
    pub fn crashes(&self) -> u32 {
        self.shared.crashes.load(Ordering::Relaxed)
    }

    /// Heals these nodes: they are up, with normal disks and clocks. The other nodes stay as they are.
    pub fn heal(&self, nodes: &BTreeSet<u8>) {
        *self.shared.healed.lock() = Some(nodes.clone());
        for node in self.machines() {
            self.machine(node).cancel_planned_crash();
            self.shared.watch.disarm(node);
        }
        for &node in nodes {
            let mut machine = self.machine(node);
            machine.resume();
            machine.heal_disk();
            machine.slow_disk(1);
            machine.slow_syncs(0);
            machine.hold_background_jobs(0);
            let clock = machine.clock().clone();
            drop(machine);
            clock.thaw();
            clock.set_drift(0);
            self.start(node);
        }
    }

    /// The healed nodes, once [`heal`](Self::heal) was called.
    pub fn healed_nodes(&self) -> Option<BTreeSet<u8>> {
        self.shared.healed.lock().clone()
    }

    /// Whether [`heal`](Self::heal) was called, after which faults must not start any more.
    fn is_over(&self) -> bool {
        self.healed_nodes().is_some()
    }

    fn is_healed(&self, node: u8) -> bool {
        self.healed_nodes().is_some_and(|healed| healed.contains(&node))
    }

    fn on_signal(&self, signal: Signal) {
        match signal {
            Signal::PowerLost { node, start } => {
                let down_ns = self.machine(node).power_lost(start);
                if let Some(down_ns) = down_ns {
                    self.crash(node, true, Unsynced::Lost);
                    self.start_later(node, down_ns);
                }
            }
            Signal::Elected { node } => self.begin_read(node, node),
            Signal::Committed { node, last } => {
                if self.view(node).is_some_and(|view| view.applied().index > Index::ZERO) {
                    self.machine(node).examine();
                }
                self.read_after_commit(node, last);
                self.check_durability(last);
            }
            Signal::Triggered { node, start, fault, candidate } => {
                let cluster = self.clone();
                tokio::spawn(async move { cluster.triggered(node, start, fault, candidate).await });
            }
            Signal::LogRestarted { node } => {
                let (machine, id) = (self.machine(node), NodeId(u64::from(node)));
                let (found, is_damaged) = (machine.log().map(FoundLog::from), machine.has_damage());
                drop(machine);
                let rules = &self.context().invariants;
                found.iter().for_each(|found| {
                    rules.check(|rules| rules.stable_storage.holds(id, found, is_damaged));
                });
            }
            Signal::SendsSnapshot { node, to } => self.break_transfer(node, to),
            Signal::CutLeader { node, after_ns } => {
                let cluster = self.clone();
                tokio::spawn(async move { cluster.cut_leader(node, after_ns).await });
            }
            Signal::Stopped { node, start, ended } => self.on_stopped(node, start, &ended),
        }
    }

    /// Checks that a quorum holds the committed entries durably, by reading all disks. This is slow, so only some runs
    /// do it.
    fn check_durability(&self, last: LogId) {
        let mut audited = self.shared.audited.lock();
        let Some(before) = audited.as_mut().filter(|before| **before < last.index) else { return };
        *before = last.index;
        drop(audited);
        let invariants = &self.shared.context.invariants;
        let holds = |id: NodeId| u8::try_from(id.0).is_ok_and(|node| self.machine(node).holds(last));
        if let Err(failure) = durability::check(last, &invariants.configurations_in_play(), holds) {
            invariants.fail(failure);
        }
    }

    fn start_later(&self, node: u8, down_ns: u64) {
        let cluster = self.clone();
        tokio::spawn(async move {
            cluster.context().time.sleep(down_ns).await;
            cluster.start(node);
        });
    }

    /// Handles the end of a process that was not killed. If the process stopped by itself, its disk must have failed
    /// or its node must have been removed. Anything else is a violation.
    fn on_stopped(&self, node: u8, start: u32, ended: &Ended) {
        let machine = self.machine(node);
        if !machine.is_start(start) {
            return;
        }
        let (off, state, failed) = (machine.is_off(), machine.state(), machine.disk_failed(ended));
        drop(machine);
        let reason = match ended {
            Ended::DidNotStart(reason) => format!("did not start: {reason}"),
            Ended::ByItself(reason) | Ended::OnRequest(reason) => reason.to_string(),
        };
        let event = Event::Stopped { kind: StopKind::ByItself, reason: &reason };
        self.shared.context.record(Source::Node(node), &event);
        self.machine(node).has_stopped = !off;
        self.machine(node).last_stop = Some(reason.clone());
        self.context().network.faults().set(Condition::DiskFailed(node), failed.is_some());
        if off {
            return self.on_signal(Signal::PowerLost { node, start });
        }
        if !matches!(ended, Ended::OnRequest(_)) && reason.contains(&ErrorKind::StorageFull.to_string()) {
            let text = format!("n{node} did not wait for disk space: {reason}");
            self.shared.context.invariants.fail(Failure::new("no node stops for lack of space", text));
        }
        if let Err(failure) = stops::check_reason(node, &self.machine(node), ended, state) {
            self.shared.context.invariants.fail(failure);
        }
        if let (Some(down_ns), MachineState::InUse) = (failed, state) {
            // This is expected. Unsynced data is lost.
            self.crash(node, false, Unsynced::Lost);
            return self.start_later(node, down_ns);
        }
        if self.shared.app.needs_current_release(&reason) {
            self.shared.context.releases.install(node, false);
            self.crash(node, false, Unsynced::Kept);
            return self.start(node);
        }
        let was_removed = match ended {
            Ended::OnRequest(_) => false,
            Ended::ByItself(reason) => {
                // An upgrade does not wait for removed nodes. One of the previous release can still get its entry.
                let is_too_old =
                    matches!(&**reason, StopReason::Failed(why) if why.contains("cluster version"));
                matches!(**reason, StopReason::Removed) || is_too_old
            }
            Ended::DidNotStart(why) => stops::is_refusal_true(&self.machine(node), why),
        };
        if was_removed && state == MachineState::Wiped {
            // This is expected.
            self.crash(node, false, Unsynced::Kept);
        } else if was_removed && self.shared.context.invariants.was_removed(NodeId(u64::from(node))) {
            self.machine(node).set_state(MachineState::Retired);
            self.crash(node, false, Unsynced::Kept);
        } else if let Ended::OnRequest(_) = ended {
            self.crash(node, false, Unsynced::Lost);
            if self.is_healed(node) {
                // The shutdown began before the cluster was healed, so no fault restarts the node.
                self.start(node);
            }
        } else {
            let text =
                format!("n{node} stopped without a request, or a disk error that must stop it: {reason}");
            let failure = Failure::new("no node stops unexpectedly", text);
            self.shared.context.invariants.fail(stops::with_site(failure, node, &reason));
        }
    }
}

/// How many of 1,000 runs check the durability of each commit.
const AUDITED_PER_MILLE: u32 = 300;

/// The number of a node's host in the network.
pub fn host(node: u8) -> usize {
    usize::from(node) - 1
}

/// The seed of a random stream for one start of one node.
fn start_seed(seed: u64, name: &str, node: u8, start: u32) -> u64 {
    derive(derive(seed, name), &format!("n{node}.{start}"))
}

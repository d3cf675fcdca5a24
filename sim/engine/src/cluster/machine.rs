//! One machine and the process on it.

use std::any::Any;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use madsim::runtime::{Handle, NodeHandle};
use parking_lot::Mutex;
use raft::core::{Index, LogId, NodeId};
use raft::disk::SharedDisk;
use raft::node::{Environment, NodeOptions, StopReason};
use raft::snapshot::{self, SnapshotError};
use raft::wal::Recovered;
use tokio::sync::{Notify, mpsc};

use super::damage::{self, Mark};
use super::journal::{JournalDisk, JournalWorker};
use super::witnesses::LogWitnesses;
use super::{Ended, Signal, Unsynced, Watch, host, options, probes, start_seed};
use crate::app::{App, DurableStore, Start};
use crate::check::invariants::durability;
use crate::context::RunContext;
use crate::env::blocking::SimBlocking;
use crate::env::clock::SimClock;
use crate::env::disk::{Call, SimDisk};
use crate::env::fault_log::{Condition, FaultLog};
use crate::explain::trace::{Event, Source};
use crate::plan::{DamagedFile, JobWorker, Part};
use crate::random::Random;
use crate::report::Failure;

/// The minimum downtime after a disk error stopped a node, because an operator needs time to restart it.
const DISK_DOWN_NS_MIN: u64 = 50_000_000;

/// The same after it has refused to start with damaged files.
const REFUSED_DOWN_NS: u64 = 2_000_000_000;

/// One machine: its disk, its clock and the process that runs on it.
pub struct Machine {
    node: u8,
    disk: SimDisk,
    durable_store: Box<dyn DurableStore>,
    clock: SimClock,
    slowness: Arc<AtomicU32>,
    /// The power is cut after this many more jobs of this worker.
    crash_after_jobs: Arc<Mutex<Option<(JobWorker, u64)>>>,
    /// The last entry in the store when the last process started. The log can do without a damaged segment up to there.
    stored: Arc<Mutex<Index>>,
    /// The disk and `stored` before each damage to its log or snapshots, and before each later one to its store.
    before_damage: Vec<(SimDisk, Index)>,
    /// Whether a fault has damaged the store at some time.
    is_store_damaged: bool,
    /// Whether this is a harsh run of an application without a store.
    has_only_snapshots: bool,
    /// What faults have written to its log and snapshots.
    marks: Vec<Mark>,
    /// Whether such damage may not be repaired yet. Only then can it excuse what the node does.
    has_damage: bool,
    /// What a harsh run has damaged so far, and how often.
    hits: BTreeMap<Part, u64>,
    pub(super) witnesses: LogWitnesses,
    /// The time that each sync takes in addition.
    sync_ns: Arc<AtomicU64>,
    /// Why its last process stopped by itself or did not start.
    pub last_stop: Option<String>,
    /// Its background jobs stand still until this time.
    held_until_ns: Arc<AtomicU64>,
    delays: crate::env::blocking::WorkerDelays,
    starts: u32,
    /// How long the node stays down after its disk lost power between two calls.
    down_ns: u64,
    state: MachineState,
    process: Option<Process>,
    /// Whether the process has ended by itself, so that killing it is no crash.
    pub(super) has_stopped: bool,
    journal: JournalDisk,
    faults: FaultLog,
}

/// A copy of what a machine keeps in a power loss, from which a node can start outside the simulated cluster.
pub struct Remains<Store = Box<dyn Any + Send>> {
    pub disk: SimDisk,
    /// The result of [`DurableStore::copy`].
    pub store: Store,
    pub options: NodeOptions,
    /// An entry that is in the store.
    pub stored: Index,
    /// Whether a fault's damage may not be repaired yet.
    pub is_damaged: bool,
}

/// A machine's role in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MachineState {
    /// It is not used yet.
    Spare,
    /// Its node is a member, or will be added.
    InUse,
    /// Its node was a member, and its disk was lost.
    Wiped,
    /// Its node was a member, and was removed.
    Retired,
}

struct Process {
    handle: NodeHandle,
    paused: bool,
    /// Notified to ask the process to shut down.
    asked: Arc<Notify>,
}

/// Everything that a process needs to start.
pub(super) struct Boot {
    app: Arc<dyn App>,
    number: u32,
    start: Start,
    watch: Arc<Watch>,
    signals: mpsc::UnboundedSender<Signal>,
    asked: Arc<Notify>,
    stored: Arc<Mutex<Index>>,
    journal: JournalWorker,
    has_older_log: bool,
}

impl Machine {
    pub(crate) fn new(app: &dyn App, context: &RunContext, node: u8) -> Self {
        let clock = context.scenario.clocks[usize::from(node) - 1];
        let clock = SimClock::new(context.time.clone(), clock.offset_ns, clock.drift_ppm);
        Self {
            node,
            disk: SimDisk::new(start_seed(context.seed, "disk", node, 0)),
            durable_store: app.durable_store(context, node),
            has_stopped: false,
            journal: JournalDisk::new(clock.clone(), context.time.clone()),
            faults: context.network.faults().clone(),
            clock,
            slowness: Arc::new(AtomicU32::new(1)),
            crash_after_jobs: Arc::default(),
            stored: Arc::default(),
            before_damage: Vec::new(),
            is_store_damaged: false,
            has_only_snapshots: context.scenario.harsh && !app.has_store(),
            marks: Vec::new(),
            has_damage: false,
            hits: BTreeMap::new(),
            witnesses: LogWitnesses::default(),
            sync_ns: Arc::default(),
            last_stop: None,
            held_until_ns: Arc::default(),
            delays: Arc::default(),
            starts: 0,
            down_ns: 0,
            state: if node <= context.scenario.nodes { MachineState::InUse } else { MachineState::Spare },
            process: None,
        }
    }

    pub(crate) const fn state(&self) -> MachineState {
        self.state
    }

    pub(crate) const fn set_state(&mut self, state: MachineState) {
        self.state = state;
    }

    /// Replaces the disk of a stopped machine with an empty one.
    pub(crate) fn wipe(&mut self, app: &dyn App, context: &RunContext) {
        assert!(self.process.is_none(), "n{} is up", self.node);
        self.disk = SimDisk::new(start_seed(context.seed, "disk", self.node, self.starts));
        self.durable_store = app.durable_store(context, self.node);
        self.state = MachineState::Wiped;
        self.journal.wipe();
        self.witnesses = LogWitnesses::default();
        *self.stored.lock() = Index::ZERO;
    }

    /// Whether the disk holds the entry durably. A lost disk counts as holding it, because its node cannot vote again.
    /// So does a disk that held it before it was damaged, because its node votes only for nodes that have the lost
    /// entries.
    pub(crate) fn holds(&self, entry: LogId) -> bool {
        let dir = self.dir();
        let holds = |disk, stored| durability::holds(disk, &dir, NodeId(u64::from(self.node)), stored, entry);
        self.state == MachineState::Wiped
            || holds(&self.disk, *self.stored.lock())
            || self.before_damage.iter().any(|(disk, stored)| holds(disk, *stored))
    }

    /// An entry that is in its store.
    pub(super) fn stored(&self) -> Index {
        *self.stored.lock()
    }

    /// The log that the next process will find, if there is one.
    pub(crate) fn log(&self) -> Option<Recovered> {
        let dir = self.dir();
        let (image, id) = (self.disk.process_crash_image(), NodeId(u64::from(self.node)));
        durability::recovered(image, &dir, id, *self.stored.lock())
    }

    /// `None` if the application has no store to copy. `seed` selects the unsynced data that is kept.
    pub fn remains(&self, context: &RunContext, seed: u64) -> Option<Remains> {
        let (store, disk) = (self.durable_store.copy()?, self.disk.power_loss_image(seed));
        disk.set_free(None);
        let may_lack_store =
            context.invariants.rules().stable_storage.may_lack_store(NodeId(self.node.into()));
        let (options, stored, is_damaged) =
            (self.options(context), *self.stored.lock(), self.has_damage() || may_lack_store);
        Some(Remains { disk, store, options, stored, is_damaged })
    }

    /// The number of files in a folder of the data directory.
    pub(crate) fn files_in(&self, folder: &str) -> u64 {
        let folder = self.dir().join(folder);
        self.disk.files().iter().filter(|(path, _)| path.parent() == Some(&folder)).count() as u64
    }

    /// Its disk, until the next crash.
    pub const fn disk(&self) -> &SimDisk {
        &self.disk
    }

    fn dir(&self) -> PathBuf {
        options::data_dir(self.node)
    }

    /// Whether its log or snapshots were damaged at some time.
    pub(crate) fn was_damaged(&self) -> bool {
        !self.before_damage.is_empty()
    }

    /// Whether an ordinary run has damaged a file below a folder with this name at some time.
    pub(super) fn was_damaged_in(&self, folder: &str) -> bool {
        self.marks.iter().any(|mark| mark.path.iter().any(|name| name == folder))
    }

    /// Whether no fault has changed any of its files.
    pub(crate) fn is_untouched(&self) -> bool {
        self.marks.is_empty() && self.hits.is_empty()
    }

    /// Whether such damage may not be repaired yet.
    pub(crate) fn has_damage(&self) -> bool {
        self.has_damage || self.was_hit(Part::Log) || self.was_hit(Part::Snapshot)
    }

    /// Records damage by a harsh run.
    pub(super) fn hit(&mut self, part: Part) {
        *self.hits.entry(part).or_default() += 1;
        if part == Part::Store {
            self.is_store_damaged = true;
            *self.stored.lock() = Index::ZERO;
        }
    }

    /// Whether a harsh run has damaged a file of this kind at some time.
    pub fn was_hit(&self, part: Part) -> bool {
        self.hits.contains_key(&part)
    }

    /// How many files of this kind a harsh run has damaged.
    pub(crate) fn hits_of(&self, part: Part) -> u64 {
        self.hits.get(&part).copied().unwrap_or(0)
    }

    /// How many files a harsh run has damaged.
    pub(crate) fn hits(&self) -> u64 {
        self.hits.values().sum()
    }

    /// Whether damage can have left it without a state from which its log continues.
    pub(crate) fn may_lack_state(&self) -> bool {
        (self.was_hit(Part::Store) || self.has_only_snapshots) && self.has_damage()
    }

    pub(super) const fn node(&self) -> u8 {
        self.node
    }

    pub(super) fn slow_syncs(&self, sync_ns: u64) {
        self.sync_ns.store(sync_ns, Ordering::Relaxed);
    }

    /// Looks whether its running node has repaired the damage.
    pub(super) fn examine(&mut self) {
        if self.has_damage && !self.marks.iter().any(|mark| mark.is_in(&self.disk, &mark.path)) {
            self.has_damage = self.log().is_none_or(|log| log.damage.is_some());
        }
    }

    /// Records damage to a stopped machine, whose disk was `before`.
    fn note_damage(&mut self, before: SimDisk, mark: &Mark) {
        self.before_damage.push((before, *self.stored.lock()));
        self.marks.push(mark.clone());
        self.has_damage = true;
    }

    /// Damages a file of a stopped machine, if there is one of this kind.
    pub(crate) fn damage(&mut self, file: DamagedFile, seed: u64) -> Option<Mark> {
        assert!(self.process.is_none(), "n{} is up", self.node);
        let mut random = Random::new(start_seed(seed, "damage", self.node, self.starts));
        let dir = self.dir();
        let before = self.disk.durable_image();
        let damaged = damage::damage(&self.disk, &dir, file, &mut random)?;
        if file != DamagedFile::Store || self.was_damaged() {
            self.note_damage(before, &damaged);
        }
        if file == DamagedFile::Store {
            self.is_store_damaged = true;
            *self.stored.lock() = Index::ZERO;
        }
        Some(damaged)
    }

    /// Damages the last writes to the log of a stopped machine.
    pub(crate) fn lose_tail(&mut self) -> Option<Mark> {
        let before = self.disk.durable_image();
        let damaged = damage::lose_tail(&self.disk, &self.dir())?;
        self.note_damage(before, &damaged);
        Some(damaged)
    }

    /// Damages the newest snapshot while the node runs, if its state contains that snapshot. So it loses nothing.
    pub(crate) fn damage_snapshot(&mut self, applied: Index, random: &mut Random) -> Option<Mark> {
        let damaged = damage::damage_snapshot(&self.disk, &self.dir(), applied, random)?;
        self.marks.push(damaged.clone());
        Some(damaged)
    }

    /// Reads the newest snapshot, unless it has the damage of a fault. Returns what it says about itself.
    pub fn verify_snapshot(&self) -> Result<Option<raft::core::SnapshotMeta>, SnapshotError> {
        let disk: SharedDisk = Arc::new(self.disk.process_crash_image());
        let newest = snapshot::files(&disk, &self.dir().join("snapshots"))?.pop();
        let newest = newest.filter(|path| !self.marks.iter().any(|mark| mark.is_in(&self.disk, path)));
        newest.map(|path| snapshot::verify_backup(&disk, &path).map(|label| label.meta)).transpose()
    }

    /// Whether its newest snapshot has the damage of a fault, and an older one is there.
    fn falls_back(&self) -> bool {
        let disk: SharedDisk = Arc::new(self.disk.process_crash_image());
        let files = snapshot::files(&disk, &self.dir().join("snapshots")).unwrap_or_default();
        matches!(&files[..], [.., _, newest] if self.marks.iter().any(|mark| mark.is_in(&self.disk, newest)))
    }

    pub const fn starts(&self) -> u32 {
        self.starts
    }

    pub(crate) const fn is_up(&self) -> bool {
        self.process.is_some()
    }

    /// Whether the process of this start is still running.
    pub(crate) const fn is_start(&self, start: u32) -> bool {
        self.starts == start && self.process.is_some()
    }

    /// Whether the disk has lost power, even if the process was not killed yet.
    pub(crate) fn is_off(&self) -> bool {
        self.disk.is_off()
    }

    /// Cuts the power of the disk after `calls` more calls. The node then crashes at once and restarts after `down_ns`.
    pub(crate) fn crash_after_calls(&mut self, calls: u64, down_ns: u64) {
        self.down_ns = down_ns;
        self.disk.set_crash_after(calls);
    }

    /// Does the same, but counts only writes, so that the last one is not synced.
    pub(crate) fn crash_after_writes(&mut self, writes: u64, down_ns: u64) {
        self.down_ns = down_ns;
        self.disk.set_crash_after_writes(writes);
    }

    /// Cuts the power after `jobs` more jobs of one of the workers. The node restarts after `down_ns`.
    pub(crate) fn crash_after_jobs(&mut self, worker: JobWorker, jobs: u64, down_ns: u64) {
        if self.is_up() {
            self.down_ns = down_ns;
            *self.crash_after_jobs.lock() = Some((worker, jobs));
        }
    }

    /// Cancels a crash that has not happened yet.
    pub(crate) fn cancel_planned_crash(&mut self) {
        self.down_ns = 0;
        *self.crash_after_jobs.lock() = None;
        if !self.disk.is_off() {
            self.disk.set_crash_after(u64::MAX / 2);
        }
    }

    /// Makes one disk call of this kind fail after `after_calls` successful ones, in the current process or a later
    /// one. If that stops the process, it stays down for `down_ns`.
    pub(crate) fn fail_disk(&mut self, call: Call, after_calls: u64, down_ns: u64) {
        self.down_ns = down_ns;
        self.disk.fail_after(call, after_calls);
    }

    /// Sets the free disk space. `None` removes the limit.
    pub fn fill_disk(&self, free_bytes: Option<u64>) {
        self.faults.set(Condition::FullDisk(self.node), free_bytes.is_some());
        self.disk.set_free(free_bytes);
    }

    pub(crate) fn heal_disk(&self) {
        self.faults.set(Condition::FullDisk(self.node), false);
        self.disk.heal();
    }

    /// How long the process stays down after it stopped because of its disk: a call failed, or it found damage while it
    /// ran. `None` if the disk is not the reason.
    pub(crate) fn disk_failed(&self, ended: &Ended) -> Option<u64> {
        // No disk explains why a node says that it was removed.
        if matches!(ended, Ended::ByItself(reason) if **reason == StopReason::Removed) {
            return None;
        }
        let stopped = matches!(ended, Ended::ByItself(reason) if matches!(**reason, StopReason::Failed(_)));
        let is_to_blame = !self.disk.failed().is_empty() || (self.has_damage() && stopped);
        let may_refuse = self.was_hit(Part::Log) || self.was_hit(Part::Other) || self.may_lack_state();
        let refuses = matches!(ended, Ended::DidNotStart(_)) && may_refuse;
        is_to_blame.then_some(self.down_ns.max(DISK_DOWN_NS_MIN)).or(refuses.then_some(REFUSED_DOWN_NS))
    }

    /// How long the process stays down, if this start is the current one and its disk has lost power.
    pub(crate) fn power_lost(&self, start: u32) -> Option<u64> {
        (self.is_start(start) && self.disk.is_off()).then_some(self.down_ns)
    }

    pub(crate) const fn clock(&self) -> &SimClock {
        &self.clock
    }

    pub(crate) const fn journal(&self) -> &JournalDisk {
        &self.journal
    }

    /// Until this time, its process only writes and applies the log.
    pub(crate) fn hold_background_jobs(&self, until_ns: u64) {
        self.held_until_ns.store(until_ns, Ordering::Relaxed);
    }

    /// Makes all storage jobs slower by this factor.
    pub fn slow_disk(&self, factor: u32) {
        self.faults.set(Condition::SlowDisk(self.node), factor > 1);
        self.slowness.store(factor.max(1), Ordering::Relaxed);
    }

    /// Delays each measurement of the free space by this much.
    pub fn delay_measurements(&self, ns: u64) {
        self.delay_worker("space", ns);
    }

    /// Delays each job of a worker by this much.
    pub fn delay_worker(&self, name: &'static str, ns: u64) {
        self.delays.lock().insert(name, ns);
    }

    pub(crate) fn start(
        &mut self,
        app: &Arc<dyn App>,
        context: &RunContext,
        watch: &Arc<Watch>,
        signals: &mpsc::UnboundedSender<Signal>,
    ) {
        self.starts += 1;
        context.record(Source::Node(self.node), &Event::Started { start: self.starts });
        if self.is_store_damaged && self.falls_back() {
            context.invariants.rules().fell_back.insert(self.node);
        }
        let store = match self.durable_store.open(self.starts, &self.disk) {
            Ok(store) => store,
            Err(error) => panic!("cannot prepare the store of n{}: {error}", self.node),
        };
        let handle = Handle::current().create_node().name(format!("n{}.{}", self.node, self.starts)).build();
        probes::follow(handle.id(), context, self.node, &self.disk);
        let boot = Boot {
            app: Arc::clone(app),
            number: self.starts,
            start: Start {
                context: context.clone(),
                node: self.node,
                options: NodeOptions { observer: Some(watch.observer(self.node)), ..self.options(context) },
                environment: self.environment(context, signals),
                store,
                is_store_damaged: self.is_store_damaged,
            },
            watch: Arc::clone(watch),
            signals: signals.clone(),
            asked: Arc::default(),
            stored: Arc::clone(&self.stored),
            journal: JournalWorker(self.journal.clone(), self.disk.clone()),
            has_older_log: self.witnesses.is_older_copy,
        };
        let asked = Arc::clone(&boot.asked);
        handle.spawn(boot.run());
        self.process = Some(Process { handle, paused: false, asked });
    }

    /// Kills the process. The disk image is drawn first, from a random stream that only this node and start use.
    pub(crate) fn crash(&mut self, unsynced: Unsynced, seed: u64) {
        let Some(process) = self.process.take() else { return };
        self.faults.process_ended(self.node, !std::mem::take(&mut self.has_stopped));
        let image = match unsynced {
            Unsynced::Lost if raft::mutant!("injector-keeps-unsynced") => self.disk.process_crash_image(),
            Unsynced::Lost => {
                self.disk.power_loss_image(start_seed(seed, "power loss", self.node, self.starts))
            }
            Unsynced::Kept => self.disk.process_crash_image(),
        };
        image.inherit_failures(&self.disk);
        self.disk.power_off();
        self.durable_store.cut_power();
        self.disk = image;
        let runtime = Handle::current();
        // Paused tasks are dropped in order only after they were resumed.
        runtime.resume(process.handle.id());
        runtime.kill(process.handle.id());
    }

    pub(super) fn spawn(&self, task: raft::clock::BoxFuture<'static, ()>) {
        if let Some(process) = &self.process {
            process.handle.spawn(task);
        }
    }

    /// Asks the process to shut down gracefully.
    pub(crate) fn shut_down(&self) {
        if let Some(process) = &self.process {
            self.faults.set(Condition::ShutDown(self.node), true);
            process.asked.notify_one();
        }
    }

    /// Pauses the process. Returns false if it is down or already paused.
    pub fn pause(&mut self) -> bool {
        let Some(process) = self.process.as_mut().filter(|process| !process.paused) else { return false };
        process.paused = true;
        self.faults.set(Condition::Paused(self.node), true);
        Handle::current().pause(process.handle.id());
        true
    }

    pub fn resume(&mut self) {
        let Some(process) = self.process.as_mut().filter(|process| process.paused) else { return };
        process.paused = false;
        self.faults.set(Condition::Paused(self.node), false);
        Handle::current().resume(process.handle.id());
    }

    fn options(&self, context: &RunContext) -> NodeOptions {
        let mut options =
            options::of_node(context, self.node, start_seed(context.seed, "node", self.node, self.starts));
        // The only founder lists nobody else. Without its disk, only its operator can tell it that the cluster exists.
        options.join |= self.state == MachineState::Wiped && context.scenario.nodes == 1;
        options
    }

    fn environment(&self, context: &RunContext, signals: &mpsc::UnboundedSender<Signal>) -> Environment {
        let (node, start) = (self.node, self.starts);
        let (disk, signals) = (self.disk.clone(), signals.clone());
        let crash_after_jobs = Arc::clone(&self.crash_after_jobs);
        let ambushes = context.ambushes.clone();
        let after_job = Arc::new(move |worker: &str| {
            ambushes.reached(node, worker);
            let mut left = crash_after_jobs.lock();
            if let Some((_, jobs)) = left.as_mut().filter(|(counted, _)| counted.name() == worker) {
                *jobs -= 1;
                if *jobs == 0 {
                    *left = None;
                    disk.power_off();
                }
            }
            drop(left);
            if disk.is_off() {
                // At the end of the run, nothing receives signals any more.
                let _ = signals.send(Signal::PowerLost { node, start });
            }
        });
        // An old name; see `Random::stream`.
        let seed = start_seed(context.seed, "lanes", node, start);
        let blocking = SimBlocking::new(
            context.time.clone(),
            context.trace.clone(),
            node,
            seed,
            context.scenario.job_delays.clone(),
            Arc::clone(&self.slowness),
            after_job,
        );
        Environment {
            clock: Arc::new(self.clock.clone()),
            net: Arc::new(context.network.of_host(host(node))),
            disk: Arc::new(self.disk.clone()),
            blocking: Arc::new(
                blocking
                    .of_machine(self.faults.clone(), Arc::clone(&self.held_until_ns))
                    .with_delays(Arc::clone(&self.delays))
                    .with_syncs_of(Arc::clone(&self.sync_ns)),
            ),
        }
    }
}

impl Boot {
    /// Runs the process.
    async fn run(self) {
        let Self { app, number: start, start: parts, watch, signals, asked, stored, journal, has_older_log } =
            self;
        let (context, node) = (parts.context.clone(), parts.node);
        let stopped = |ended| {
            // At the end of the run, nothing receives signals any more.
            let _ = signals.send(Signal::Stopped { node, start, ended });
        };
        let running = match app.start(parts).await {
            Ok(running) => running,
            Err(error) => return stopped(Ended::DidNotStart(error)),
        };
        if has_older_log {
            let text = format!("n{node} has started with a log that is older than its store");
            context.invariants.fail(Failure::new("no node starts with an older log", text));
        }
        let view = running.view();
        let applied = view.applied().index;
        *stored.lock() = view.stored_at_start();
        if let Some(own) = view.raft().journal() {
            journal.keep(&own);
        }
        if context.has_priorities && !context.releases.is_previous(node) {
            let priority = context.priority_of(node);
            context.note(&format!("n{node} has leader priority {priority}"));
            view.raft().set_priority(priority);
        }
        context.network.faults().process_ready(node);
        watch.ready(node, view);
        context.record(Source::Node(node), &Event::Ready { applied: applied.0 });
        let by_itself = tokio::select! {
            biased;
            reason = running.stopped() => Some(reason),
            () = asked.notified() => None,
        };
        match by_itself {
            Some(reason) => stopped(Ended::ByItself(reason)),
            None => stopped(Ended::OnRequest(running.shut_down().await)),
        }
    }
}

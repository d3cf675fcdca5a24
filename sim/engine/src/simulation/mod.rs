//! One simulated run from beginning to end.
//!
//! 1. *Start*: the nodes form a cluster, without faults unless the scenario says otherwise. Some runs then have `races`, and check that
//!    the `calm` cluster is prompt.
//! 2. *Chaos*: faults and client operations, for as long as the scenario says. Some runs also upgrade the nodes.
//!    Only safety is checked.
//! 3. *Heal*: faults end, and a random set of nodes is healed ([`healed_nodes`](crate::cluster::healed_nodes)). It includes a
//!    majority of every active voter set. All other nodes stay broken, and disconnected in one direction or in both.
//!    Now each healed node must make progress and catch up during writes, all of them must converge to the same state,
//!    and every key is read once more. Some runs also fill the disks, silence or slow the leader, add or remove a
//!    member, or move members to other addresses.
//! 4. *Check*: the application judges what its clients saw.
//!
//! A harsh run has other faults, and judges their end in its own way (`harsh`).
//!
//! The application adds steps of its own at each [`Stage`]. The first violation ends the run.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use madsim::runtime::{Handle, Runtime};
use madsim::task::JoinHandle;
use raft::core::NodeId;

use crate::app::{App, Workload, WorkloadSetup};
use crate::check::coverage;
use crate::check::invariants::{Invariants, state_hash};
use crate::cli::program;
use crate::cluster::healed_nodes;
use crate::cluster::releases::Releases;
use crate::cluster::{Cluster, Unsynced, host, probes};
use crate::constants;
use crate::context::RunContext;
use crate::env::holds;
use crate::env::network::Network;
use crate::env::time::VirtualTime;
use crate::explain::Site;
use crate::explain::trace::{Event, Print, Source, Trace};
use crate::faults::Nemesis;
use crate::plan::race::Rival;
use crate::plan::{FORMAT_WITH_ETCD_API, FORMAT_WITH_PRIORITIES, Fault, Lost, Operation, Plan};
use crate::random::{Random, derive};
use crate::report::{Failure, Report};
use crate::scenario::StoreKind;

mod bounded;
mod calm;
mod catch_up;
mod damaged_snapshots;
mod full_disks;
mod harsh;
mod joining;
mod lost_tail;
mod moves;
mod races;
mod removal;
mod settled;
mod side_races;
mod slow;
mod stuck;
mod upgrade;
mod why;

pub use full_disks::LOG_IS_FULL;
pub use races::RIVAL_NS_MAX;
pub use side_races::SideRace;

pub const MILLISECOND: u64 = 1_000_000;
pub const SECOND: u64 = 1_000 * MILLISECOND;

/// How long the cluster may take to form.
const FORM_NS_MAX: u64 = 60 * SECOND;
/// How long the healed nodes may take to recover.
pub const HEAL_NS_MAX: u64 = 120 * SECOND;
/// How often the rules are checked.
pub const WATCH_NS: u64 = 20 * MILLISECOND;
/// How often one of the nodes is asked for a read index. Any member must answer, whatever happens to its messages.
const READ_NS: u64 = 100 * MILLISECOND;

/// In how many of 1,000 runs the members have leader priorities.
const PRIORITIES_PER_MILLE: u32 = 150;

/// The points of a run at which an application can add steps of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Stage {
    /// The run consists only of the steps of its operator. No node has started.
    Operator,
    /// The cluster of a harsh run has formed, and has had no fault yet.
    Formed,
    /// A race waits for this step. The application does once what makes its job run, on the one node that it is given.
    Provoke(&'static str),
    /// The one node that the application is given has just been held at this step.
    Held(&'static str),
    /// A snapshot has replaced the log of the one node that the application is given.
    LogEmptied,
    /// A job is held on the one node that the application is given. It lets this event happen, and tells
    /// [`Simulation::has_completed`].
    Compete(Rival),
    /// The job goes on again, and all nodes run.
    RaceEnded,
    /// No fault has happened yet, and the cluster is idle. See [`Simulation::promptly`].
    Calm,
    /// The one node that the application is given was the leader. It is cut off, and its log is longer than that of its successor.
    Diverged,
    /// The faults are about to end, and nothing is healed yet. In a harsh run they have just ended.
    FaultsEnd,
    /// The healed members have caught up, and agree.
    Healed,
    /// The clients' history is checked. Nothing follows.
    Checked,
    /// The faults of a harsh run have ended, and have left more damage than a cluster can repair. Nothing follows.
    BeyondRepair,
}

/// Runs an application's own steps of a stage, with the healed nodes. There are none before the faults have ended.
pub type Steps = for<'a> fn(Stage, &'a Simulation, &'a BTreeSet<u8>) -> StepsRun<'a>;

/// The result of [`Steps`].
pub type StepsRun<'a> = Pin<Box<dyn Future<Output = Result<(), Failure>> + 'a>>;

/// For an application without steps of its own.
pub const NO_STEPS: Steps = |_, _, _| Box::pin(std::future::ready(Ok(())));

/// What a simulated run prints and writes.
#[derive(clap::Args, Clone, Debug)]
pub struct Options {
    /// Which events to print, as JSON lines.
    #[arg(long, value_enum, default_value_t = Print::Nothing)]
    pub print: Print,
    /// Write the history of client operations to this file.
    #[arg(long)]
    pub history: Option<PathBuf>,
}

/// Runs a simulation in this process. Call it once per process, because some libraries have global state.
pub fn run_app(app: Arc<dyn App>, steps: Steps, plan: Plan, options: Options) -> Report {
    probes::install(plan.scenario.harsh, options.print);
    let scratch = match program::scratch_directory() {
        Ok(directory) => directory,
        Err(error) => panic!("no directory for the stores: {error}"),
    };
    let path = scratch.path().to_owned();
    // The runtime needs a new thread: it seeds a thread's hash maps only if the thread has none yet.
    let thread = std::thread::scope(|scope| scope.spawn(|| run_here(app, steps, plan, options, path)).join());
    thread.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

fn run_here(app: Arc<dyn App>, steps: Steps, plan: Plan, options: Options, scratch: PathBuf) -> Report {
    let mut runtime = Runtime::with_seed_and_config(derive(plan.seed, "executor"), madsim::Config::default());
    // sled starts its own threads. Only synchronous calls wait for them.
    raft::internal::assume_large_stack();
    runtime.set_allow_system_thread(plan.scenario.store == StoreKind::Sled && app.has_store());
    runtime.block_on(async move {
        let is_supported = !(plan.scenario.harsh || plan.scenario.operator) || app.has_harsh_runs();
        assert!(is_supported, "the test of an upgrade has no harsh runs and no operator");
        let simulation = Simulation::new(app, &plan, Trace::new(options.print), scratch);
        let failure =
            simulation.run(plan, steps).await.err().map(|failure| {
                simulation.with_first_violation(simulation.with_differences(failure)).abridged()
            });
        if let Some(failure) = &failure {
            simulation.note_violation(failure);
        }
        probes::forget();
        holds::end();
        constants::end();
        simulation.report(failure, &options)
    })
}

/// A run, as its steps see it.
pub struct Simulation {
    pub context: RunContext,
    pub cluster: Cluster,
    pub workload: Arc<dyn Workload>,
    nemesis: Nemesis,
    over: Arc<AtomicBool>,
    /// The elections before the cluster was healed.
    elections_before: AtomicU64,
    grades: parking_lot::Mutex<why::Grades>,
    harshness: parking_lot::Mutex<harsh::Harshness>,
    races: parking_lot::Mutex<races::RaceState>,
}

impl Simulation {
    fn new(app: Arc<dyn App>, plan: &Plan, trace: Trace, scratch: PathBuf) -> Self {
        let scenario = Arc::new(plan.scenario.clone());
        let time = VirtualTime::current();
        let nodes = (1..=scenario.machines()).map(|id| format!("n{id}"));
        let clients = (1..=scenario.workload.clients).map(|id| format!("c{id}"));
        let network = Network::new(
            time.clone(),
            trace.clone(),
            derive(plan.seed, "network"),
            scenario.network.clone(),
            nodes.chain(clients).collect(),
        );
        let context = RunContext {
            time,
            trace,
            network,
            invariants: Invariants::default(),
            ambushes: Default::default(),
            scenario,
            releases: if plan.scenario.harsh { Releases::default() } else { app.releases(plan) },
            has_etcd_api: app.has_etcd_api() && plan.format >= FORMAT_WITH_ETCD_API && !plan.scenario.harsh,
            has_clock_faults: plan.faults.iter().any(|scheduled| {
                matches!(
                    scheduled.fault.effect(),
                    Fault::ClockStep { .. } | Fault::ClockDrift { .. } | Fault::ClockFreeze { .. }
                )
            }),
            has_priorities: plan.format >= FORMAT_WITH_PRIORITIES
                && Random::stream(plan.seed, "priorities").chance(PRIORITIES_PER_MILLE),
            operator: plan.operator.clone().into(),
            seed: plan.seed,
            scratch,
        };
        constants::begin(&context, plan.format);
        let voters = (1..=context.scenario.nodes).map(|id| NodeId(u64::from(id))).collect();
        context.invariants.rules().membership_safety.formed(voters);
        let cluster = Cluster::new(Arc::clone(&app), context.clone());
        let over = Arc::default();
        let setup = WorkloadSetup {
            context: context.clone(),
            views: Arc::new({
                let cluster = cluster.clone();
                // A process may not have noticed yet that its power is off. All of its reads fail meanwhile.
                move |node| cluster.view(node).filter(|_| !cluster.machine(node).disk().is_off())
            }),
            clients: Handle::current().create_node().name("clients").build(),
            over: Arc::clone(&over),
        };
        let workload: Arc<dyn Workload> = app.workload(setup).into();
        Self {
            context,
            nemesis: Nemesis::new(cluster.clone(), Arc::clone(&workload)),
            cluster,
            workload,
            over,
            elections_before: AtomicU64::new(0),
            grades: Default::default(),
            harshness: Default::default(),
            races: Default::default(),
        }
    }

    /// Adds what differs to a failure that only says that two states do.
    fn with_differences(&self, mut failure: Failure) -> Failure {
        if failure.rule == state_hash::RULE {
            failure.detail.extend(self.workload.differences().iter().map(|line| format!("\n  {line}")));
        }
        failure
    }

    /// One bug can break two rules between two checks. The timeline shows the first violation, so the failure must name it too.
    fn with_first_violation(&self, mut failure: Failure) -> Failure {
        if let Some(first) = self.context.invariants.broken()
            && first.rule != failure.rule
        {
            let summary = first.detail.lines().next().unwrap_or_default();
            let line = format!(
                "\n  this follows an earlier violation, which --why explains: {}: {summary}",
                first.rule
            );
            let end_of_first_line = failure.detail.find('\n').unwrap_or(failure.detail.len());
            failure.detail.insert_str(end_of_first_line, &line);
        }
        failure
    }

    /// Adds a remark to the timeline.
    pub fn note(&self, text: &str) {
        self.context.note(text);
    }

    /// Adds the violation to the end of the trace, unless an invariant already reported it there.
    fn note_violation(&self, failure: &Failure) {
        let invariants = &self.context.invariants;
        invariants.fail(failure.clone());
        if let Some(failure) = invariants.take_new() {
            self.context.record(Source::Simulation, &Event::Violation { failure: &failure });
        }
    }

    fn phase(&self, name: &'static str) {
        self.context.record(Source::Simulation, &Event::Phase { name });
    }

    async fn run(&self, plan: Plan, steps: Steps) -> Result<(), Failure> {
        if plan.scenario.operator {
            return steps(Stage::Operator, self, &BTreeSet::new()).await;
        }
        self.phase("form");
        self.context.log_clocks();
        self.cluster.nodes().into_iter().for_each(|node| self.cluster.start(node));
        if !plan.scenario.chaos_from_birth {
            self.wait("the cluster forms and elects a leader", FORM_NS_MAX, || {
                self.cluster.leader().is_some()
            })
            .await?;
        }
        if plan.scenario.harsh {
            steps(Stage::Formed, self, &self.cluster.machines().collect()).await?;
        }
        Box::pin(self.races(&plan.races, steps)).await?;
        self.phase("chaos");
        self.nemesis.start(plan.faults);
        self.nemesis.start_upgrade();
        let mut operations: BTreeMap<u16, Vec<Operation>> = BTreeMap::new();
        for operation in plan.operations {
            operations.entry(operation.client).or_default().push(operation);
        }
        let clients = self.workload.begin(operations);
        if plan.scenario.harsh {
            return Box::pin(self.harsh_run(steps)).await;
        }
        self.watch_until(self.context.time.now_ns() + plan.scenario.chaos_ns).await?;
        steps(Stage::FaultsEnd, self, &BTreeSet::new()).await?;
        self.phase("heal");
        self.over.store(true, Ordering::Relaxed);
        self.nemesis.stop();
        let mut healed = healed_nodes::choose(&self.cluster, self.nemesis.leaves_requests_open());
        self.nemesis.end_upgrade();
        let newcomer = self.start_newcomer();
        healed.extend(newcomer);
        self.heal(&healed);
        self.wait("the clients finish their last operations", HEAL_NS_MAX, || {
            clients.iter().all(JoinHandle::is_finished)
        })
        .await?;
        self.progress(&healed).await?;
        self.catch_up(&healed, steps).await?;
        if let Some(newcomer) = newcomer {
            self.joining(newcomer, &healed).await?;
        }
        self.convergence(&healed).await?;
        self.change_ends(&healed).await?;
        self.upgrade_ends(&healed).await?;
        self.all_requests_are_answered(&healed).await?;
        self.damaged_backup(&healed).await?;
        self.lost_tail(&healed).await?;
        steps(Stage::Healed, self, &healed).await?;
        self.full_disks(&healed).await?;
        self.removal(&healed).await?;
        Box::pin(self.moves(&healed)).await?;
        let read = self.workload.read_all(&healed);
        self.refuse_requests(&healed).await;
        self.wait("the clients finish their last calls", HEAL_NS_MAX, || read.is_finished()).await?;
        self.stays_bounded(&healed).await?;
        self.phase("check");
        self.check_safety()?;
        self.workload.check()?;
        self.grade_explanations()?;
        self.snapshots_are_intact(&healed)?;
        steps(Stage::Checked, self, &healed).await
    }

    /// Heals these nodes, and connects them only with each other and with the clients. Some of the other nodes still
    /// hear them, or are still heard.
    fn heal(&self, healed: &BTreeSet<u8>) {
        let names: Vec<String> = healed.iter().map(|node| format!("n{node}")).collect();
        self.note(&format!("healed: {}", names.join(" ")));
        self.elections_before.store(self.context.invariants.rules().elections, Ordering::Relaxed);
        let network = &self.context.network;
        network.heal_all();
        self.cluster.heal(healed);
        let machines = usize::from(self.context.scenario.machines());
        let hosts = machines + usize::from(self.context.scenario.workload.clients);
        let inside = |at: &usize| healed.iter().any(|node| host(*node) == *at) || *at >= machines;
        let mut random = Random::stream(self.context.seed, "outsiders");
        for outside in (0..machines).filter(|at| !inside(at)) {
            let lost = *random.pick(&[Lost::All, Lost::Sent, Lost::Received]);
            for at in (0..hosts).filter(inside) {
                if lost != Lost::Received {
                    network.cut(outside, at);
                }
                if lost != Lost::Sent {
                    network.cut(at, outside);
                }
            }
        }
    }

    /// Fails if a rule has been broken so far.
    pub fn check_safety(&self) -> Result<(), Failure> {
        self.workload.collect()?;
        self.conserves_now_and_then()?;
        self.context.invariants.broken().map_or(Ok(()), Err)
    }

    /// Lets time pass, and checks the rules meanwhile.
    pub async fn watch_until(&self, end_ns: u64) -> Result<(), Failure> {
        let (mut next_read_ns, mut readers) = (0, Vec::new());
        while self.context.time.now_ns() < end_ns {
            self.context.time.sleep(WATCH_NS).await;
            self.check_safety()?;
            if self.context.time.now_ns() >= next_read_ns {
                next_read_ns = self.context.time.now_ns() + READ_NS;
                if readers.is_empty() {
                    readers = self.cluster.nodes();
                }
                readers.pop().into_iter().for_each(|node| self.cluster.begin_read(node, node));
            }
            self.snapshot_delays().await?;
        }
        Ok(())
    }

    /// Waits until `holds` returns true, and fails after `within_ns`.
    pub async fn wait(&self, what: &str, within_ns: u64, holds: impl Fn() -> bool) -> Result<(), Failure> {
        let end_ns = self.context.time.now_ns() + within_ns;
        while !holds() {
            self.check_safety()?;
            if self.context.time.now_ns() >= end_ns {
                return Err(self.stuck(what, within_ns).await);
            }
            self.context.time.sleep(WATCH_NS).await;
        }
        self.check_safety()
    }

    /// The answer of a node, which may be paused or cut off. `None` after `within_ns`.
    pub async fn answer<T>(&self, within_ns: u64, answer: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            answer = answer => Some(answer),
            () = self.context.time.sleep(within_ns) => None,
        }
    }

    /// Runs a scenario of a healed cluster. In some runs, one of the `nodes` crashes and restarts at a step of it.
    pub async fn with_crash<T>(
        &self,
        name: &'static str,
        nodes: &[u8],
        scenario: impl Future<Output = T>,
    ) -> T {
        let crash = async {
            let mut random = Random::stream(self.context.seed, name);
            while constants::draw(name, false, &[true])
                && let Some((node, step)) =
                    self.context.ambushes.wait(Random::new(random.next_u64()), 0).await
            {
                if nodes.contains(&node) {
                    self.note(&format!("n{node} crashes at a step: {step}"));
                    self.cluster.crash(node, false, Unsynced::Lost);
                    self.cluster.start(node);
                    break;
                }
            }
            std::future::pending::<Infallible>().await
        };
        tokio::select! {
        biased;
        done = scenario => done,
        never = crash => match never {},
        }
    }

    /// Waits until a node of a healed cluster reaches a step, and cuts its power after this many more disk calls. Returns the node once it
    /// runs again, or `None` if the wait was cancelled.
    pub async fn power_loss_after(&self, step: &str, calls: u64) -> Option<u8> {
        let node = self.context.ambushes.wait_for(step).await?;
        self.note(&format!("n{node} loses power {calls} disk calls after the step {step}"));
        let crashes = self.cluster.crashes();
        self.cluster.machine(node).crash_after_calls(calls, WATCH_NS);
        while self.cluster.crashes() == crashes || self.cluster.view(node).is_none() {
            self.context.time.sleep(WATCH_NS).await;
        }
        Some(node)
    }

    /// Describes all nodes in one line.
    pub fn describe(&self) -> String {
        let node = |id| {
            let (term, role) = self.cluster.watch().role(id);
            let applied = self.cluster.view(id).map(|view| view.applied().to_string());
            // A restarted node reports its term only when that changes.
            let term = if term.0 == 0 { String::new() } else { format!(" term {term}") };
            format!("n{id} {role:?}{term} applied {}", applied.as_deref().unwrap_or("(not running)"))
        };
        self.cluster.nodes().into_iter().map(node).collect::<Vec<_>>().join(", ")
    }

    /// The healed nodes that are members in the newest committed configuration.
    pub fn members_of(&self, healed: &BTreeSet<u8>) -> Vec<u8> {
        self.context.members_of(healed)
    }

    /// A write must succeed through each healed node.
    async fn progress(&self, healed: &BTreeSet<u8>) -> Result<(), Failure> {
        for &node in healed {
            // A membership change that is still under way can remove the node at any time.
            let is_member = || self.members_of(healed).contains(&node);
            if !is_member() {
                continue;
            }
            let written = self.workload.write_through(node);
            let what = format!("a write through n{node} succeeds");
            self.wait(&what, HEAL_NS_MAX, || written.is_finished() || !is_member()).await?;
        }
        Ok(())
    }

    /// By now every proposal must be decided, and every caller must have its answer.
    async fn all_requests_are_answered(&self, healed: &BTreeSet<u8>) -> Result<(), Failure> {
        let end_ns = self.context.time.now_ns() + HEAL_NS_MAX;
        for node in self.members_of(healed) {
            while let Some(view) = self.cluster.view(node) {
                let status = self.answer(HEAL_NS_MAX, view.raft().status()).await;
                let waiting = status.map_or(u64::MAX, |it| it.map_or(0, |status| status.proposals_waiting));
                if waiting == 0 {
                    break;
                }
                if self.context.time.now_ns() >= end_ns {
                    let text = format!("{waiting} proposals at n{node} get no answer; {}", self.describe());
                    return Err(Failure::new("every proposal is answered", text));
                }
                self.context.time.sleep(WATCH_NS).await;
                self.check_safety()?;
            }
        }
        self.lose_reads(healed).await;
        let is_answered = |node| !self.cluster.has_open_reads(node);
        let all_are_answered = || self.members_of(healed).into_iter().all(is_answered);
        self.wait("every read is answered", HEAL_NS_MAX, all_are_answered).await
    }

    /// Breaks each member's connection to the leader while a read is on its way there.
    async fn lose_reads(&self, healed: &BTreeSet<u8>) {
        let Some(leader) = self.cluster.leader() else { return };
        for node in self.members_of(healed) {
            self.cluster.begin_read(node, node);
            self.context.time.sleep(self.context.scenario.network.latency.typical_ns() / 2).await;
            self.context.network.reset(host(node), host(leader), true);
        }
    }

    /// Asks the leader to hand over to nodes that it cannot reach. It refuses other requests until that has failed, also
    /// its own, which it must repeat.
    async fn refuse_requests(&self, healed: &BTreeSet<u8>) {
        let outsiders: Vec<u8> = self.cluster.machines().filter(|node| !healed.contains(node)).collect();
        let mut random = Random::stream(self.context.seed, "refused requests");
        for _ in 0..random.below(4).min(outsiders.len() as u64) {
            self.context.time.sleep(random.below(300 * MILLISECOND)).await;
            self.hand_over(*random.pick(&outsiders)).await;
        }
    }

    /// All healed members must reach the same state, with the same rows in their stores.
    pub async fn convergence(&self, healed: &BTreeSet<u8>) -> Result<(), Failure> {
        let same = || {
            let states = self.members_of(healed).into_iter().map(|node| {
                // A node that is down has no state, and `None` never counts as equal.
                self.cluster.view(node).map(|view| view.state_hash())
            });
            let states: Vec<_> = states.collect();
            states.first().is_some_and(|first| first.is_some() && states.iter().all(|state| state == first))
        };
        self.wait("all nodes have the same state", HEAL_NS_MAX, same).await?;
        let mut first = None;
        for node in self.members_of(healed) {
            let Some(view) = self.cluster.view(node) else { continue };
            let audit = view.audit();
            let audit =
                audit.map_err(|error| Failure::new("the store is readable", format!("n{node}: {error}")))?;
            let (first_node, first_audit) = *first.get_or_insert((node, audit));
            if audit != first_audit {
                let text = format!(
                    "at {}, n{first_node} and n{node} have equal state hashes, but other stored versions, deletions, leases or users",
                    audit.0
                );
                return Err(Failure::new(state_hash::RULE, text).at(Site::on(first_node)).at(Site::on(node)));
            }
        }
        Ok(())
    }

    fn report(&self, failure: Option<Failure>, options: &Options) -> Report {
        if let Some(path) = &options.history
            && let Err(error) = self.workload.write_history(path)
        {
            eprintln!("{}: {error}", path.display());
        }
        let (changes, transfers) = self.nemesis.requests_done();
        let [done, not_done, unknown] = self.workload.counts();
        let (events, hash) = self.context.trace.digest();
        let rules = self.context.invariants.rules();
        let grades = *self.grades.lock();
        let figures = [
            ("faults", self.nemesis.done().into()),
            ("crashes", self.cluster.crashes().into()),
            ("lost_disks", self.cluster.wipes().into()),
            ("membership_changes", changes.into()),
            ("leadership_transfers", transfers.into()),
            ("elections", rules.elections),
            ("explanations_right", grades.right),
            ("explanations_unknown", grades.unknown),
            ("explanations_wrong", grades.wrong),
            ("committed_entries", rules.committed.0),
            ("installed_snapshots", rules.installs),
            ("operations_done", done),
            ("operations_not_done", not_done),
            ("operations_unknown", unknown),
        ];
        let figures =
            figures.into_iter().chain(self.harsh_figures()).map(|(name, count)| (name.to_owned(), count));
        Report {
            failure,
            virtual_ns: self.context.time.simulated_ns(),
            events,
            trace_hash: format!("{hash:016x}"),
            figures: if self.context.scenario.operator {
                rules.operator_figures.clone()
            } else {
                figures.collect()
            },
            coverage: coverage::of_this_process().into_iter().chain(self.workload.reached()).collect(),
            pairs: self.races.lock().pairs.union(&rules.side_pairs).map(|pair| (pair.clone(), 1)).collect(),
        }
    }
}

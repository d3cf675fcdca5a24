//! Runs a node's storage jobs in the simulation. Jobs of one worker run one after the other, each after a drawn delay.
//!
//! The delay comes *before* the job, so that its effects appear only when it is done, as on a real disk. A crash
//! during the delay finds the job not done. A crash after the job, but before the node hears of it, finds it done and
//! unacknowledged. [`SimDisk`](crate::env::disk::SimDisk) simulates crashes between two disk calls of one job.
//!
//! Real workers are threads, so their jobs overlap. In some processes, a job that reaches a
//! [preemption point](raft::blocking::preemption_point) is interrupted there, and waiting jobs of other workers run first. A race
//! can also [hold](super::holds) a job at one of its steps.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use parking_lot::Mutex;
use raft::blocking::{Blocking, Job, PREEMPT, Worker};
use tokio::sync::mpsc;

use crate::env::fault_log::{Condition, FaultLog, LATE_NS};
use crate::env::holds;
use crate::env::time::VirtualTime;
use crate::explain::trace::{Event, Source, Trace};
use crate::random::{Delay, Random};
use crate::scenario::JobDelays;

/// How often a job on a slow disk checks whether the disk is still slow.
const SLOW_STEP_NS: u64 = 10_000_000;
/// In how many of 1,000 processes jobs are preempted.
const PREEMPTED_PER_MILLE: u32 = 300;
/// The workers that share the state machine's store.
const OF_STORE: [&str; 5] = ["apply", "checkpoint", "snapshot", "reads", "ranges"];
/// The workers whose jobs sync files.
const SYNCING: [&str; 3] = ["wal", "checkpoint", "snapshot"];

/// How many jobs can run at one preemption point.
const JOBS_BETWEEN_MAX: u64 = 4;

/// The workers of one process.
#[derive(Clone)]
pub struct SimBlocking {
    time: VirtualTime,
    trace: Trace,
    node: u8,
    seed: u64,
    scenario: JobDelays,
    slowness: Arc<AtomicU32>,
    after_job: AfterJob,
    /// `None` if jobs are not preempted.
    preemption: Option<Arc<Mutex<Preemption>>>,
    faults: Option<FaultLog>,
    /// The background jobs stand still until this time.
    held_until_ns: Arc<AtomicU64>,
    /// The time that each job takes in addition if it syncs.
    sync_ns: Arc<AtomicU64>,
    delays: WorkerDelays,
}

/// The time that each job takes in addition, by the name of its worker.
pub(crate) type WorkerDelays = Arc<Mutex<std::collections::BTreeMap<&'static str, u64>>>;

struct Preemption {
    random: Random,
    queues: Vec<Arc<Queue>>,
}

/// The jobs that wait for one worker.
struct Queue {
    name: &'static str,
    /// Each job has its number, from 1.
    jobs: Mutex<VecDeque<(u64, Job)>>,
    /// Whether the worker stands still in the middle of a job.
    is_held: AtomicBool,
}

/// How many jobs a worker may be behind those that have run already.
const DELAYS_BEHIND_MAX: usize = 256;
/// For how long it may wait for those in a row.
const BEHIND_NS_MAX: u64 = 3_000_000_000;

/// Called after each job, with the name of its worker.
pub type AfterJob = Arc<dyn Fn(&'static str) + Send + Sync>;

impl SimBlocking {
    /// Creates the workers of `node`'s process. Each worker draws its delays from its own stream of `seed`. `slowness`
    /// multiplies all delays and can change at any time. `after_job` is called after each job.
    pub fn new(
        time: VirtualTime,
        trace: Trace,
        node: u8,
        seed: u64,
        scenario: JobDelays,
        slowness: Arc<AtomicU32>,
        after_job: AfterJob,
    ) -> Self {
        let mut random = Random::stream(seed, "preemption");
        let is_preempted = random.chance(PREEMPTED_PER_MILLE);
        let preemption =
            is_preempted.then(|| Arc::new(Mutex::new(Preemption { random, queues: Vec::new() })));
        Self {
            time,
            trace,
            node,
            seed,
            scenario,
            slowness,
            after_job,
            preemption,
            faults: None,
            held_until_ns: Arc::default(),
            sync_ns: Arc::default(),
            delays: Arc::default(),
        }
    }

    /// Notes slow writes of the log in `faults`. Until `held_until_ns`, only the log is written and applied.
    pub(crate) fn of_machine(self, faults: FaultLog, held_until_ns: Arc<AtomicU64>) -> Self {
        Self { faults: Some(faults), held_until_ns, ..self }
    }

    /// Makes each job that syncs files take this much longer.
    pub(crate) fn with_syncs_of(self, sync_ns: Arc<AtomicU64>) -> Self {
        Self { sync_ns, ..self }
    }

    pub(crate) fn with_delays(self, delays: WorkerDelays) -> Self {
        Self { delays, ..self }
    }

    fn run(&self, worker: &'static str, (number, job): (u64, Job)) {
        self.trace.record(self.time.now_ns(), Source::Node(self.node), &Event::Job { worker, number });
        job();
        (self.after_job)(worker);
    }

    /// Runs a job until it ends, or until a race holds it.
    fn run_to_hold(&self, worker: &'static str, job: (u64, Job)) -> Option<holds::Release> {
        if !holds::is_step_awaited() {
            self.run(worker, job);
            return None;
        }
        let workers = self.clone();
        holds::run(move || workers.run(worker, job))
    }

    /// Interrupts a job of the worker `running`, and may run jobs of other workers. Returns whether it did.
    fn preempt(&self, running: &str) -> bool {
        let Some(preemption) = &self.preemption else { return false };
        // A step of loading a snapshot holds the lock of the state machine.
        let can_run = |queue: &&Arc<Queue>| {
            queue.name != running
                && (running, queue.name) != ("snapshot", "apply")
                && !queue.is_held.load(Ordering::Relaxed)
                && !queue.jobs.lock().is_empty()
        };
        let mut has_run = false;
        for _ in 0..JOBS_BETWEEN_MAX {
            let mut state = preemption.lock();
            let waiting: Vec<Arc<Queue>> = state.queues.iter().filter(can_run).cloned().collect();
            if waiting.is_empty() || self.slowness.load(Ordering::Relaxed) > 1 || state.random.chance(700) {
                break;
            }
            let queue = state.random.pick(&waiting);
            drop(state);
            let Some(job) = queue.jobs.lock().pop_front() else { break };
            let text = format!("a job of the worker {} interrupts one of {running}", queue.name);
            self.trace.record(self.time.now_ns(), Source::Node(self.node), &Event::Note { text: &text });
            holds::run_nested(|| self.run(queue.name, job));
            has_run = true;
        }
        has_run
    }

    fn delay(&self, name: &str) -> Delay {
        match name {
            "wal" => self.scenario.wal,
            "apply" => self.scenario.apply,
            "reads" | "ranges" => self.scenario.reads,
            "snapshot" => self.scenario.snapshot,
            _ => self.scenario.checkpoint,
        }
    }
}

impl Blocking for SimBlocking {
    fn worker(&self, name: &'static str) -> Arc<dyn Worker> {
        let (submitted, mut numbers) = mpsc::unbounded_channel();
        let queue = Arc::new(Queue { name, jobs: Mutex::default(), is_held: AtomicBool::new(false) });
        let preemption = self.preemption.as_ref().filter(|_| OF_STORE.contains(&name));
        let is_preempted =
            preemption.map(|preemption| preemption.lock().queues.push(Arc::clone(&queue))).is_some();
        let (workers, delay, mut random) = (self.clone(), self.delay(name), Random::stream(self.seed, name));
        let own = OwnQueue(Arc::clone(&queue));
        // The task runs on the node's simulated machine, so that it dies and pauses with it.
        tokio::spawn(async move {
            let mut behind_ns = 0;
            while let Some(number) = numbers.recv().await {
                let delay_ns = delay.draw(&mut random);
                // The delays of jobs that have run in the middle of others must not add up to a stall that no fault explains.
                behind_ns = if own.has_run(number) { behind_ns + delay_ns } else { 0 };
                if (numbers.len() > DELAYS_BEHIND_MAX && own.has_run(number)) || behind_ns > BEHIND_NS_MAX {
                    continue;
                }
                if let Some(faults) = workers.faults.as_ref().filter(|_| name == "wal" && delay_ns >= LATE_NS)
                {
                    faults.add(Condition::SlowDisk(workers.node), delay_ns);
                }
                work(&workers.time, &workers.slowness, delay_ns).await;
                let sync_ns = workers.sync_ns.load(Ordering::Relaxed);
                if sync_ns > 0 && SYNCING.contains(&name) {
                    workers.time.sleep(random.between(sync_ns - sync_ns / 8, sync_ns)).await;
                }
                let delay_ns = workers.delays.lock().get(name).copied().unwrap_or(0);
                if delay_ns > 0 {
                    workers.time.sleep(delay_ns).await;
                }
                while workers.held_until_ns.load(Ordering::Relaxed) > workers.time.now_ns()
                    && !["wal", "apply"].contains(&name)
                {
                    workers.time.sleep(SLOW_STEP_NS).await;
                }
                // The job may have run already, in the middle of another one.
                let Some(job) = own.take(number) else { continue };
                if is_preempted {
                    let workers = workers.clone();
                    PREEMPT.set(Some(Box::new(move || workers.preempt(name))));
                }
                let held = workers.run_to_hold(name, job);
                PREEMPT.set(None);
                if let Some(released) = held {
                    own.0.is_held.store(true, Ordering::Relaxed);
                    let _ = released.await;
                    holds::finish_held_job();
                    own.0.is_held.store(false, Ordering::Relaxed);
                }
            }
        });
        Arc::new(SimWorker { queue, count: AtomicU64::new(0), submitted })
    }
}

/// A queue, as its worker holds it. The jobs are dropped when the process dies.
struct OwnQueue(Arc<Queue>);

impl OwnQueue {
    fn has_run(&self, number: u64) -> bool {
        self.0.jobs.lock().front().is_none_or(|(first, _)| *first > number)
    }

    fn take(&self, number: u64) -> Option<(u64, Job)> {
        self.0.jobs.lock().pop_front_if(|(first, _)| *first == number)
    }
}

impl Drop for OwnQueue {
    fn drop(&mut self) {
        let jobs = std::mem::take(&mut *self.0.jobs.lock());
        drop(jobs);
    }
}

/// Waits as long as a job of `left_ns` takes on a disk that may be slow. When the disk recovers, the job continues at
/// full speed: a few milliseconds of a very slow disk do not delay it for minutes.
async fn work(time: &VirtualTime, slowness: &AtomicU32, mut left_ns: u64) {
    loop {
        let factor = u64::from(slowness.load(Ordering::Relaxed));
        if factor <= 1 {
            return time.sleep(left_ns).await;
        }
        let step_ns = (left_ns * factor).min(SLOW_STEP_NS.max(factor));
        time.sleep(step_ns).await;
        left_ns -= step_ns / factor;
        if left_ns == 0 {
            return;
        }
    }
}

struct SimWorker {
    queue: Arc<Queue>,
    count: AtomicU64,
    submitted: mpsc::UnboundedSender<u64>,
}

impl Worker for SimWorker {
    fn submit(&self, job: Job) {
        let number = self.count.fetch_add(1, Ordering::Relaxed) + 1;
        // The worker's task ends only with its process.
        if self.submitted.send(number).is_ok() {
            self.queue.jobs.lock().push_back((number, job));
        }
    }
}

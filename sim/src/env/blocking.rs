//! Runs a node's storage jobs in the simulation. Jobs of one worker run one after the other, each after a drawn delay.
//!
//! The delay comes *before* the job, so that its effects appear only when it is done, as on a real disk. A crash
//! during the delay finds the job not done. A crash after the job, but before the node hears of it, finds it done and
//! unacknowledged. [`SimDisk`](crate::env::disk::SimDisk) simulates crashes between two disk calls of one job.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use raft::blocking::{Blocking, Job, Worker};
use tokio::sync::mpsc;

use crate::env::time::VirtualTime;
use crate::explain::trace::{Event, Source, Trace};
use crate::random::{Delay, Random};
use crate::scenario::JobDelays;

/// How often a job on a slow disk checks whether the disk is still slow.
const SLOW_STEP_NS: u64 = 10_000_000;

/// The workers of one process.
pub struct SimBlocking {
    time: VirtualTime,
    trace: Trace,
    node: u8,
    seed: u64,
    scenario: JobDelays,
    slowness: Arc<AtomicU32>,
    after_job: AfterJob,
}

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
        Self { time, trace, node, seed, scenario, slowness, after_job }
    }

    fn delay(&self, name: &str) -> Delay {
        match name {
            "wal" => self.scenario.wal,
            "apply" => self.scenario.apply,
            "reads" => self.scenario.reads,
            "snapshot" => self.scenario.snapshot,
            _ => self.scenario.checkpoint,
        }
    }
}

impl Blocking for SimBlocking {
    fn worker(&self, name: &'static str) -> Arc<dyn Worker> {
        let (jobs, mut queue) = mpsc::unbounded_channel::<Job>();
        let (time, trace, node) = (self.time.clone(), self.trace.clone(), self.node);
        let (slowness, delay) = (Arc::clone(&self.slowness), self.delay(name));
        let mut random = Random::stream(self.seed, name);
        let after_job = Arc::clone(&self.after_job);
        // The task runs on the node's simulated machine, so that it dies and pauses with it.
        tokio::spawn(async move {
            let mut number = 0;
            while let Some(job) = queue.recv().await {
                work(&time, &slowness, delay.draw(&mut random)).await;
                number += 1;
                trace.record(time.now_ns(), Source::Node(node), &Event::Job { worker: name, number });
                job();
                after_job(name);
            }
        });
        Arc::new(SimWorker { jobs })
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
    jobs: mpsc::UnboundedSender<Job>,
}

impl Worker for SimWorker {
    fn submit(&self, job: Job) {
        // The worker's task ends only with its process.
        let _ = self.jobs.send(job);
    }
}

//! Runs blocking work: fsync, apply, checkpoints.
//!
//! A *worker* runs its jobs one at a time, in order. Different workers run in parallel. A real worker is a thread with
//! a queue. In simulation, a job runs inline after a random delay, and a crash can happen before it, after it, or
//! between any two of its disk calls. Jobs of other workers can run at its [preemption points](preemption_point).

use std::sync::Arc;
use std::sync::mpsc;

use tokio::sync::oneshot;

pub use crate::preemption::*;

/// A piece of work for a worker. It reports its result itself, through a channel.
pub type Job = Box<dyn FnOnce() + Send + 'static>;

/// Runs jobs one at a time, in order. Jobs that were submitted before it is dropped still run.
pub trait Worker: Send + Sync {
    /// Submits a job. Never blocks. The queue has no bound, so callers must limit how much they submit.
    fn submit(&self, job: Job);
}

/// Creates workers.
pub trait Blocking: Send + Sync + 'static {
    /// Creates a worker. `name` says what it is for (`wal`, `apply`, `checkpoint`, `reads`). It names the thread, and
    /// selects the delays in simulation.
    fn worker(&self, name: &'static str) -> Arc<dyn Worker>;

    /// Like [`worker`](Self::worker), for jobs that walk through a user's values. serde needs stack for each level of their nesting.
    #[doc(hidden)]
    fn worker_with_large_stack(&self, name: &'static str) -> Arc<dyn Worker> {
        self.worker(name)
    }

    /// Use [`worker`](Self::worker).
    #[deprecated(since = "0.2.0", note = "renamed to `worker`")]
    fn lane(&self, name: &'static str) -> Arc<dyn Worker> {
        self.worker(name)
    }
}

#[deprecated(since = "0.2.0", note = "renamed to `Worker`")]
pub use Worker as Lane;

/// A [`Blocking`] that several parts of a node share.
pub type SharedBlocking = Arc<dyn Blocking>;

/// Runs `job` on `worker` and waits for its result. If the caller stops waiting before the job's turn comes, the job is
/// skipped. Returns `None` if the worker ended first, which happens only when the process stops.
pub async fn run_on<T: Send + 'static>(
    worker: &dyn Worker,
    job: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let (sender, receiver) = oneshot::channel();
    worker.submit(Box::new(move || {
        if !sender.is_closed() {
            // The caller may have just stopped waiting.
            let _ = sender.send(job());
        }
    }));
    receiver.await.ok()
}

/// Starts a thread for each worker.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealBlocking;

struct ThreadWorker {
    jobs: mpsc::Sender<Job>,
}

impl Worker for ThreadWorker {
    fn submit(&self, job: Job) {
        // Fails only if a job panicked. The node then stops.
        let _ = self.jobs.send(job);
    }
}

impl ThreadWorker {
    #[expect(clippy::disallowed_methods, reason = "the only place that starts threads")]
    fn start(name: &'static str, stack_bytes: Option<usize>) -> Arc<dyn Worker> {
        let (jobs, queue) = mpsc::channel::<Job>();
        let mut thread = std::thread::Builder::new().name(name.to_owned());
        if let Some(stack_bytes) = stack_bytes {
            thread = thread.stack_size(stack_bytes);
        }
        let spawned = thread.spawn(move || {
            for job in queue {
                job();
            }
        });
        if let Err(error) = spawned {
            panic!("cannot start the thread `{name}`: {error}");
        }
        Arc::new(Self { jobs })
    }
}

/// Several times what an unoptimised build needs for the deepest value that can be decoded. Only the part that is used takes memory.
const LARGE_STACK_BYTES: usize = 128 << 20;

impl Blocking for RealBlocking {
    fn worker(&self, name: &'static str) -> Arc<dyn Worker> {
        ThreadWorker::start(name, None)
    }

    fn worker_with_large_stack(&self, name: &'static str) -> Arc<dyn Worker> {
        ThreadWorker::start(name, Some(LARGE_STACK_BYTES))
    }
}

thread_local! {
    /// Whether this thread does the jobs that need a large stack by itself.
    pub(crate) static HAS_LARGE_STACK: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

/// Runs `job` on a thread with a large stack, and blocks until it has ended. Its panic goes on in the caller.
pub(crate) fn on_large_stack<T: Send>(job: impl FnOnce() -> T + Send) -> T {
    let mut job = Some(job);
    let mut result = None;
    run_scoped(&mut || result = job.take().map(|job| job()));
    result.unwrap_or_else(|| panic!("a job has not run"))
}

/// Has no type parameters, so that the code for threads is compiled only once.
fn run_scoped(job: &mut (dyn FnMut() + Send)) {
    if HAS_LARGE_STACK.get() {
        return job();
    }
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("large stack".to_owned()).stack_size(LARGE_STACK_BYTES);
        match thread.spawn_scoped(scope, job).map(|thread| thread.join()) {
            Ok(Ok(())) => {}
            Ok(Err(panic)) => std::panic::resume_unwind(panic),
            Err(error) => panic!("cannot start a thread with a large stack: {error}"),
        }
    });
}

/// Gives each worker a large stack.
pub(crate) struct LargeStacks(pub(crate) SharedBlocking);

impl Blocking for LargeStacks {
    fn worker(&self, name: &'static str) -> Arc<dyn Worker> {
        self.0.worker_with_large_stack(name)
    }
}

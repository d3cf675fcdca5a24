//! Several workers for jobs that need no order.

use std::sync::{Arc, OnceLock};

use raft::blocking::{SharedBlocking, Worker};
use raft::core::Reason;
use tokio::sync::oneshot;

use crate::wire::ServerReason;

/// This does not depend on the machine, so that a simulated run does not either.
const WORKERS_MAX: usize = 4;

/// Gives each job to the worker that has the fewest. A worker starts when all before it are busy. The queues have no bound, so
/// callers must limit how much they submit.
pub(crate) struct WorkerPool {
    blocking: SharedBlocking,
    name: &'static str,
    slots: [Slot; WORKERS_MAX],
}

#[derive(Default)]
struct Slot {
    worker: OnceLock<Arc<dyn Worker>>,
    /// Each waiting or running job holds a clone.
    jobs: Arc<()>,
}

impl WorkerPool {
    pub(crate) fn new(blocking: SharedBlocking, name: &'static str) -> Self {
        Self { blocking, name, slots: Default::default() }
    }

    /// Submits `job` at once, so it runs even while nobody polls the result. It is skipped if the result is dropped before its
    /// turn. Fails only when the process stops.
    pub(crate) fn run<T: Send + 'static, F: FnOnce() -> T + Send + 'static>(
        &self,
        job: F,
    ) -> impl Future<Output = Result<T, ServerReason>> + Send + use<T, F> {
        let slot =
            self.slots.iter().min_by_key(|slot| Arc::strong_count(&slot.jobs)).unwrap_or(&self.slots[0]);
        let ((sender, result), busy) = (oneshot::channel(), Arc::clone(&slot.jobs));
        slot.worker.get_or_init(|| self.blocking.worker(self.name)).submit(Box::new(move || {
            if !sender.is_closed() {
                let done = job();
                // The caller's next job may then come to this worker again.
                drop(busy);
                let _ = sender.send(done);
            }
        }));
        async { result.await.map_err(|_| Reason::Stopped.into()) }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use raft::blocking::RealBlocking;

    use super::*;

    #[test]
    fn jobs_run_in_parallel_and_a_single_caller_needs_one_worker() {
        testkit::in_memory::run(async {
            let pool = WorkerPool::new(Arc::new(RealBlocking), "test");
            for number in 0..10 {
                assert_eq!(pool.run(move || number).await.unwrap(), number);
            }
            assert_eq!(pool.slots.iter().filter(|slot| slot.worker.get().is_some()).count(), 1);
            let all = Arc::new(Barrier::new(WORKERS_MAX));
            for job in [(); WORKERS_MAX].map(|()| Arc::clone(&all)).map(|all| pool.run(move || all.wait())) {
                job.await.unwrap();
            }
        });
    }
}

//! Work that takes a lot of processor time. It runs on threads of its own, so that other requests need not wait for it.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raft::blocking::{SharedBlocking, Worker};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::AbortHandle;
use tonic::Status;

struct AbortOnDrop(AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Runs a step of a stream as a task, which ends when the result is dropped.
///
/// A stream is not polled while its client does not read. A step that waited in a shared queue would then keep its place for
/// ever, and block other clients.
pub(crate) fn detach<T, F>(step: F) -> impl Future<Output = Result<T, Status>> + use<T, F>
where
    T: Send + 'static,
    F: Future<Output = Result<T, Status>> + Send + 'static,
{
    // The result returns through a channel, so that every task has the output `()` and tokio compiles one copy of its code.
    let (sender, result) = oneshot::channel();
    let task = raft::internal::spawn(async move { drop(sender.send(step.await)) });
    let abort = AbortOnDrop(task.abort_handle());
    async move {
        let _abort = abort;
        result.await.map_err(|_| Status::internal("the task of this request has ended without a result"))?
    }
}

/// A bounded number of workers, which are started when they are needed. Clones share them.
#[derive(Clone)]
pub(crate) struct Pool(Arc<Workers>);

struct Workers {
    blocking: SharedBlocking,
    name: &'static str,
    permits: Arc<Semaphore>,
    idle: Mutex<Vec<Arc<dyn Worker>>>,
}

impl Pool {
    pub(crate) fn new(blocking: SharedBlocking, name: &'static str, workers_max: usize) -> Self {
        let permits = Arc::new(Semaphore::new(workers_max));
        Self(Arc::new(Workers { blocking, name, permits, idle: Mutex::default() }))
    }

    fn idle(&self) -> MutexGuard<'_, Vec<Arc<dyn Worker>>> {
        self.0.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs `job` as soon as a worker is free.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        let pool = self.clone();
        detach(async move {
            let Workers { blocking, name, permits, .. } = &*pool.0;
            let permit = Arc::clone(permits).acquire_owned().await;
            let idle = pool.idle().pop();
            let worker = idle.unwrap_or_else(|| blocking.worker(name));
            let (sender, result) = oneshot::channel();
            let (owner, busy) = (pool.clone(), Arc::clone(&worker));
            // The job goes on when the client gives up, and so it keeps its permit. If it panics, its worker is replaced.
            worker.submit(Box::new(move || {
                let done = job();
                owner.idle().push(busy);
                drop(permit);
                let _ = sender.send(done);
            }));
            result.await.map_err(|_| Status::internal(format!("a job of the worker `{name}` failed")))
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use raft::blocking::RealBlocking;

    use super::*;

    fn single() -> Pool {
        Pool::new(Arc::new(RealBlocking), "test", 1)
    }

    #[tokio::test]
    async fn a_job_frees_its_worker_although_nobody_polls_it() {
        let pool = single();
        let all = pool.0.permits.acquire().await.unwrap();
        let mut stalled = Box::pin(pool.run(|| 1));
        assert!(stalled.as_mut().now_or_never().is_none());
        tokio::task::yield_now().await;
        drop(all);
        assert_eq!(pool.run(|| 2).await.unwrap(), 2);
        assert_eq!(stalled.await.unwrap(), 1);
    }

    #[tokio::test]
    async fn a_job_keeps_its_worker_when_its_client_gives_up() {
        let pool = single();
        let (end, ended) = std::sync::mpsc::channel::<()>();
        let mut job = Box::pin(pool.run(move || ended.recv().is_err()));
        assert!(job.as_mut().now_or_never().is_none());
        tokio::task::yield_now().await;
        drop(job);
        tokio::task::yield_now().await;
        assert_eq!(pool.0.permits.available_permits(), 0);
        drop(end);
        assert_eq!(pool.run(|| 2).await.unwrap(), 2);
    }

    #[tokio::test]
    async fn a_job_that_panics_fails_only_its_request() {
        let pool = single();
        assert!(pool.run::<()>(|| panic!("on purpose")).await.is_err());
        assert_eq!(pool.run(|| 2).await.unwrap(), 2);
    }
}

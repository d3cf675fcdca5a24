//! Keeps a node's data directory locked until nothing writes to it any more.
//!
//! When a node stops, its workers may still have work: a write that waits for a slow disk, for example. If another node
//! opened the directory meanwhile, both would write to the same files. So every job holds the lock, too.
//!
//! A job that panics ends its worker, and nobody would do the worker's other jobs. So the node then stops.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};

use crate::blocking::{Blocking, Job, SharedBlocking, Worker};
use crate::clock::{SharedClock, timeout};
use crate::disk::DirLock;

/// How long a node that stops waits for its last jobs.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// Dropped in this order, so the receiver learns that the directory is unlocked.
struct Held {
    _lock: DirLock,
    _released: oneshot::Sender<()>,
    /// Receives the names of workers that have panicked.
    panicked: mpsc::UnboundedSender<&'static str>,
}

/// The lock of a running node.
pub(super) struct DataLock {
    held: Arc<Held>,
    released: oneshot::Receiver<()>,
    panicked: mpsc::UnboundedReceiver<&'static str>,
}

impl DataLock {
    pub(super) fn new(lock: DirLock) -> Self {
        let (sender, released) = oneshot::channel();
        let (workers, panicked) = mpsc::unbounded_channel();
        let held = Held { _lock: lock, _released: sender, panicked: workers };
        Self { held: Arc::new(held), released, panicked }
    }

    /// Workers whose jobs hold the lock.
    pub(super) fn workers(&self, blocking: SharedBlocking) -> SharedBlocking {
        Arc::new(LockedBlocking { blocking, held: Arc::downgrade(&self.held) })
    }

    /// Waits for `work`.
    ///
    /// # Errors
    /// A worker has panicked, so `work` may never end.
    pub(super) async fn unless_panicked<T>(&mut self, work: impl Future<Output = T>) -> Result<T, String> {
        tokio::select! {
            biased;
            Some(name) = self.panicked.recv() => {
                Err(format!("the thread `{name}` panicked; its message says where and why"))
            }
            done = work => Ok(done),
        }
    }

    /// Unlocks the directory, and waits until the last jobs have ended.
    pub(super) async fn release(self, clock: &SharedClock) {
        drop(self.held);
        // If the disk does not respond, the directory stays locked.
        let _ = timeout(&**clock, RELEASE_TIMEOUT, self.released).await;
    }
}

struct LockedBlocking {
    blocking: SharedBlocking,
    held: Weak<Held>,
}

impl Blocking for LockedBlocking {
    fn worker(&self, name: &'static str) -> Arc<dyn Worker> {
        Arc::new(LockedWorker { worker: self.blocking.worker(name), name, held: self.held.clone() })
    }
}

struct LockedWorker {
    worker: Arc<dyn Worker>,
    name: &'static str,
    held: Weak<Held>,
}

/// Held by a job until it has ended.
struct Running {
    name: &'static str,
    held: Arc<Held>,
}

impl Drop for Running {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // Fails only if the node has stopped.
            let _ = self.held.panicked.send(self.name);
        }
    }
}

impl Worker for LockedWorker {
    fn submit(&self, job: Job) {
        // Without the lock, the node has stopped, and its files may belong to another one.
        let Some(held) = self.held.upgrade() else { return };
        let running = Running { name: self.name, held };
        self.worker.submit(Box::new(move || {
            job();
            drop(running);
        }));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::blocking::RealBlocking;
    use crate::clock::RealClock;
    use crate::disk::{Disk, RealDisk};

    #[tokio::test]
    async fn a_directory_stays_locked_until_the_last_job_has_ended() {
        let dir = tempfile::tempdir().unwrap();
        let lock = DataLock::new(RealDisk.lock_dir(dir.path()).unwrap());
        let worker = lock.workers(Arc::new(RealBlocking)).worker("test");
        let (go_on, wait) = mpsc::channel::<()>();
        worker.submit(Box::new(move || _ = wait.recv()));
        let clock: SharedClock = Arc::new(RealClock);
        let release = crate::internal::spawn(async move { lock.release(&clock).await });
        tokio::task::yield_now().await;
        assert!(RealDisk.lock_dir(dir.path()).is_err(), "a job is still running");
        drop(go_on);
        release.await.unwrap();
        let _other = RealDisk.lock_dir(dir.path()).unwrap();
        let (ran, runs) = mpsc::channel::<()>();
        worker.submit(Box::new(move || ran.send(()).unwrap()));
        assert!(runs.recv().is_err(), "the directory belongs to another node");
    }

    #[tokio::test]
    async fn nobody_waits_for_a_worker_that_has_panicked() {
        let dir = tempfile::tempdir().unwrap();
        let mut lock = DataLock::new(RealDisk.lock_dir(dir.path()).unwrap());
        let worker = lock.workers(Arc::new(RealBlocking)).worker("test");
        assert_eq!(lock.unless_panicked(async { 5 }).await, Ok(5));
        worker.submit(Box::new(|| panic!("as intended")));
        let error = lock.unless_panicked(std::future::pending::<()>()).await.unwrap_err();
        assert!(error.contains("`test`"), "{error}");
    }
}

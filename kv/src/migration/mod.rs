//! Upgrades the data of the release fc3e643 (format 1) to format 2, when a node starts.
//!
//! A member cannot convert its files alone. Its log may end with entries that were never committed, and it does not
//! know which. Nor can old entries be translated one by one: members have snapshots at different entries, and the state
//! hash depends on every entry since then. So the members agree on a *cut*, with Raft itself:
//!
//! 1. Each member copies its snapshot and the log after it to another directory (`files`). The old store is not read: it holds
//!    the same.
//! 2. It runs a node on that copy, with the old state machine (`format1`). The election and log replication settle the
//!    uncommitted entries as after any restart. The leader appends a marker (`agreement`).
//! 3. At the marker all members have the same state. Each one writes it as a snapshot of format 2 (`convert`), and a
//!    log that starts there and keeps its term, its vote and any later entries.
//! 4. When both are durable, they replace the old files, and the node starts as usual.
//!
//! A member in step 2 and one that is done are in the same Raft cluster, and either may lead. So a majority is enough,
//! and a member that comes later gets the marker or a snapshot of format 2.

#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing))]

mod agreement;
mod convert;
mod files;
mod format1;
mod values;

use std::fmt;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raft::blocking::run_on;
use raft::clock::{self, Monotonic, SharedClock};
use raft::disk::DirLock;
use raft::internal::{ElectionHold, start_when_space_allows};
use raft::node::{Environment, NodeOptions, RaftHandle, StartError};
use raft::state_machine::{StateMachine, StateMachineError};
use raft::wal::WalOptions;

use crate::state_machine::{KvOptions, SessionLimits};
use crate::version::WrittenEarlier;
pub(crate) use convert::{OldBackup, OldSummary};
use files::Files;
pub(crate) use files::has_log;

/// How long to wait for the lock and the port of a node that has just stopped, and the pause between two attempts.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
const RELEASE_PAUSE: Duration = Duration::from_millis(10);

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// The copy of the log is short-lived, and each segment is filled with zeros first.
const COPY_SEGMENT_BYTES: u64 = 4 << 20;

/// Like [`node::start`], but migrates a data directory of format 1 first. That waits for a majority of the members.
pub(crate) async fn start<S, F>(
    options: NodeOptions,
    environment: Environment,
    hold: &ElectionHold,
    kv: KvOptions,
    open: F,
) -> Result<RaftHandle<S::Response>, StartError>
where
    S: StateMachine,
    F: FnOnce() -> Result<S, StateMachineError> + Clone + Send + 'static,
{
    let is_old = Arc::new(AtomicBool::new(false));
    // This runs under the lock, before the log is opened, and after a backup that is to be restored has become the snapshot.
    let open_unless_old = {
        let (open, is_old) = (open.clone(), Arc::clone(&is_old));
        let (disk, dir) = (Arc::clone(&environment.disk), options.data_dir.clone());
        move || {
            let failed = |source| StateMachineError { context: format!("read {}", dir.display()), source };
            let is_due = files::is_due(&disk, &dir).map_err(failed)?;
            let opened = if is_due { Err(failed(ErrorKind::Unsupported.into())) } else { open() };
            let is_old_store = opened.as_ref().is_err_and(|error| WrittenEarlier::is_cause_of(&error.source));
            is_old.store(is_due || is_old_store, Ordering::Relaxed);
            opened
        }
    };
    match Box::pin(start_when_space_allows(options.clone(), environment.clone(), hold, open_unless_old)).await
    {
        Err(_) if is_old.load(Ordering::Relaxed) => {}
        started => return started,
    }
    Box::pin(migrate(&options, &environment, kv)).await?;
    Box::pin(start_again(&options, &environment, hold, open)).await
}

async fn migrate(options: &NodeOptions, environment: &Environment, kv: KvOptions) -> Result<(), StartError> {
    let (dir, wal) = (options.data_dir.clone(), options.wal);
    tracing::info!(dir = %dir.display(), "upgrading the data of raftkv 0.1.0 (fc3e643); a majority of the members must take part");
    // Each job holds the lock, in case the start is cancelled.
    let lock = Arc::new(lock(environment, &dir).await?);
    let worker = environment.blocking.worker("upgrade");
    let gone = || failure(&options.data_dir, "its thread has panicked");
    let copy = WalOptions { segment_bytes: wal.segment_bytes.min(COPY_SEGMENT_BYTES), recycled_max: 0 };
    let (disk, clock, held) = (environment.disk.clone(), environment.clock.clone(), Arc::clone(&lock));
    let prepare = move || {
        let (_held, files) = (held, Files::open(disk, clock, dir)?);
        files.prepare(copy).map(|is_complete| (files, is_complete))
    };
    let (files, is_complete) = run_on(&*worker, prepare).await.ok_or_else(gone)??;
    let mut agreed = None;
    if !is_complete {
        // A program that set no limits had the old defaults.
        let limits =
            if kv.sessions == SessionLimits::default() { format1::SESSION_LIMITS } else { kv.sessions };
        let data_dir = options.data_dir.join(files::UPGRADE);
        agreed = Some(
            agreement::run(NodeOptions { data_dir, wal: copy, ..options.clone() }, environment, limits)
                .await?,
        );
    }
    let finish = move || {
        let _held = lock;
        if let Some(cut) = agreed {
            files.write_new(cut, wal)?;
        }
        files.switch(&kv)
    };
    run_on(&*worker, finish).await.ok_or_else(gone)??;
    tracing::info!("the data is upgraded");
    Ok(())
}

async fn lock(environment: &Environment, dir: &Path) -> Result<DirLock, StartError> {
    let deadline = environment.clock.now() + RELEASE_TIMEOUT;
    loop {
        match environment.disk.lock_dir(dir) {
            Ok(lock) => return Ok(lock),
            Err(source) if source.kind() != ErrorKind::WouldBlock => {
                return Err(StartError::DataDir { path: dir.to_owned(), source });
            }
            Err(_) if environment.clock.now() >= deadline => {
                return Err(StartError::Locked { path: dir.to_owned() });
            }
            Err(_) => clock::sleep(&*environment.clock, RELEASE_PAUSE).await,
        }
    }
}

/// Starts a node on the port of one that has just stopped.
async fn start_again<S, F>(
    options: &NodeOptions,
    environment: &Environment,
    hold: &ElectionHold,
    open: F,
) -> Result<RaftHandle<S::Response>, StartError>
where
    S: StateMachine,
    F: FnOnce() -> Result<S, StateMachineError> + Clone + Send + 'static,
{
    let deadline = environment.clock.now() + RELEASE_TIMEOUT;
    loop {
        match Box::pin(start_when_space_allows(options.clone(), environment.clone(), hold, open.clone()))
            .await
        {
            Err(StartError::Listen { .. }) if environment.clock.now() < deadline => {}
            started => return started,
        }
        clock::sleep(&*environment.clock, RELEASE_PAUSE).await;
    }
}

fn failure(dir: &Path, what: impl fmt::Display) -> StartError {
    let context = format!("cannot upgrade the data of raftkv 0.1.0 (fc3e643) in {}", dir.display());
    StateMachineError { context, source: io::Error::other(what.to_string()) }.into()
}

/// Logs what a long step is doing, at most once per interval.
#[derive(Clone)]
struct Progress {
    clock: SharedClock,
    next: Monotonic,
}

impl Progress {
    fn new(clock: &SharedClock) -> Self {
        Self { clock: Arc::clone(clock), next: clock.now() + PROGRESS_INTERVAL }
    }

    fn report(&mut self, what: fmt::Arguments<'_>) {
        let now = self.clock.now();
        if now >= self.next {
            self.next = now + PROGRESS_INTERVAL;
            tracing::info!("upgrading the data: {what}");
        }
    }
}

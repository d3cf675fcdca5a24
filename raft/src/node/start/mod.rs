//! Starts a node: from a data directory to a running event loop.
//!
//! The order matters, because a crash may have interrupted the last start after any step:
//!
//! 1. Lock the directory. Refuse files of an unknown format, before anything changes. Read the identity, or create it.
//! 2. Listen. Form or join the cluster if that has not happened yet. If that is refused, remove a new identity again.
//! 3. Create the log if it was never created. The identity records that it was. If the log is missing later, the start
//!    fails, because this node may have voted and acknowledged entries in it.
//! 4. Open the state machine. Its store determines how far it has applied. Recover the log. If it lost entries to
//!    damage, use the rest, unless no other member has the lost entries. An older copy of the log is never used (`outdated`).
//! 5. Create the core from the log, connect to the peers, and run. If the state is behind the start of the log, the
//!    node loads a snapshot while it runs (`loading`).

mod error;
mod formats;
pub(crate) mod full_disk;
mod lock;
mod open;
pub(crate) mod origin;
mod outdated;
pub(crate) mod owner;
mod regain;
mod replay;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};

use crate::blocking::Worker;
use crate::clock::sleep;
use crate::core::{Configuration, Raft};
use crate::formation::{self, FormationConfig, FormationError};
use crate::identity::Identity;
use crate::net::Listener;
use crate::snapshot::{Origin, SnapshotDir};
use crate::state_machine::{StateMachine, StateMachineError};
use crate::transport::{IncomingReceiver, PeerObserver, PeerOptions, Transport, TransportConfig};
use crate::wal::WalStats;

use super::conflicts::{Conflicts, Inherited};
use super::divergence::Divergence;
use super::election_hold::ElectionHold;
use super::event_loop::{EventLoop, Inputs, Watched};
use super::handle::{HandleContext, Leadership, RaftHandle, StopReason};
use super::options::{Environment, NodeOptions};
use super::peers::Peers;
use super::pending::changes;
use super::storage::{
    Completion, LogExtent, LogReads, LogWriter, MachineWorker, Snapshots, SpaceWatch, Storage,
};
use super::why;

pub use error::StartError;
use lock::DataLock;
use open::{Claimed, Opened, forget_identity, make_core, newest_configuration, open_identity, open_storage};

/// How long a start waits if the data directory is locked, and the pause between two attempts.
pub(crate) const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
pub(crate) const LOCK_PAUSE: Duration = Duration::from_millis(20);

/// The results of the first steps of a start, for the later ones.
struct Begun {
    options: NodeOptions,
    environment: Environment,
    lock: DataLock,
    identity: Identity,
    formed: Configuration,
    wal_worker: Arc<dyn Worker>,
    election_hold: ElectionHold,
}

/// Starts a node of the cluster in `options.members`. `open` opens the state machine; it runs on a worker.
///
/// Returns when the node runs. The first start waits until the cluster has formed, which takes until the other members
/// have started. Drop the future to give up.
///
/// # Errors
/// See [`StartError`].
pub async fn start<S, F>(
    options: NodeOptions,
    environment: Environment,
    open: F,
) -> Result<RaftHandle<S::Response>, StartError>
where
    S: StateMachine,
    F: FnOnce() -> Result<S, StateMachineError> + Send + 'static,
{
    start_with_hold(options, environment, ElectionHold::default(), open).await
}

async fn start_with_hold<S, F>(
    options: NodeOptions,
    mut environment: Environment,
    election_hold: ElectionHold,
    open: F,
) -> Result<RaftHandle<S::Response>, StartError>
where
    S: StateMachine,
    F: FnOnce() -> Result<S, StateMachineError> + Send + 'static,
{
    let id = options.core.id;
    if !options.members.contains_key(&id) {
        return Err(StartError::Options(format!("node {id} is not in its own list of members")));
    }
    options.space.check(options.wal.segment_bytes).map_err(StartError::Options)?;
    let Claimed { mut lock, identity, is_new, origin } = unlocked_identity(&options, &environment).await?;
    environment.blocking = lock.workers(environment.blocking);
    let wal_worker = environment.blocking.worker("wal");
    // Boxed, so that the future of this function stays small.
    let entered = Box::pin(enter_cluster(&options, &environment, identity, origin)).await;
    let entered = entered.inspect_err(|error| {
        // After these two, the record may be on the disk, and other members may rely on the incarnation.
        let is_refused =
            !matches!(error, StartError::Formation(FormationError::Identity(_) | FormationError::Stopped));
        if is_new && is_refused {
            forget_identity(&environment.disk, &options);
        }
    });
    let (identity, mut listener) = match entered {
        Ok(entered) => entered,
        Err(error) => return Err(give_up(lock, &environment, error).await),
    };
    let Some(record) = &identity.cluster else { panic!("formation ended without a cluster") };
    let formed = record.configuration();
    let opened = {
        let config = formation_config(&options, &environment, origin);
        let sharing = Box::pin(formation::share_record(config, &identity, listener.as_mut()));
        let (disk, options, identity) = (Arc::clone(&environment.disk), options.clone(), identity.clone());
        let opening = Box::pin(run_on(&wal_worker, move || open_storage(&disk, &options, identity, open)));
        tokio::select! {
            biased;
            opened = lock.unless_panicked(opening) => opened.map_err(StartError::Panicked).flatten(),
            never = sharing => match never {},
        }
    };
    let mut opened = match opened {
        Ok(opened) => opened,
        Err(error) => return Err(give_up(lock, &environment, error).await),
    };
    let begun = Begun { options, environment, lock, identity, formed, wal_worker, election_hold };
    let wire = Transport::start_speaking(
        opened.machine.peer_protocols(),
        opened.history.clone(),
        transport_config(&begun, &opened),
        listener,
    );
    match make_core(&begun.options, &mut opened, &begun.formed) {
        Ok(raft) => Ok(run(begun, opened, wire, raft)),
        Err(error) => {
            drop((wire, opened));
            Err(give_up(begun.lock, &begun.environment, error).await)
        }
    }
}

/// Returns `error` once the directory is unlocked. A job delivers its result before it lets go of the lock, so a caller that went on
/// at once, for example with a recovery, could find the directory in use.
async fn give_up(lock: DataLock, environment: &Environment, error: StartError) -> StartError {
    lock.release(&environment.clock).await;
    error
}

/// Listens, and forms or joins the cluster. Returns the identity with the cluster's record.
async fn enter_cluster(
    options: &NodeOptions,
    environment: &Environment,
    identity: Identity,
    origin: Option<Origin>,
) -> Result<(Identity, Box<dyn Listener>), StartError> {
    if options.join && origin.is_some() {
        let reason = "the data directory contains a backup to restore; a restored node forms a cluster and cannot join \
                   one. To go on with the backup, remove `join = true`, --join or --initial-cluster-state existing";
        return Err(StartError::Options(reason.to_owned()));
    }
    let mut listener = environment
        .net
        .listen(&options.listen)
        .await
        .map_err(|source| StartError::Listen { address: options.listen.clone(), source })?;
    let config = formation_config(options, environment, origin);
    let identity = match options.join {
        true => formation::join(config, identity, listener.as_mut()).await?,
        false => formation::form(config, identity, listener.as_mut()).await?,
    };
    Ok((identity, listener))
}

/// The connections to the other members.
type Wire = (Transport, IncomingReceiver);

fn transport_config<S: StateMachine>(begun: &Begun, opened: &Opened<S>) -> TransportConfig {
    let Begun { options, environment, identity, formed, .. } = begun;
    let own = options.members.get(&options.core.id).cloned().unwrap_or_default();
    let applied = opened.machine.applied();
    let newest = newest_configuration(opened.recovered.newest_configuration(), &applied);
    TransportConfig {
        clock: Arc::clone(&environment.clock),
        net: Arc::clone(&environment.net),
        blocking: Arc::clone(&environment.blocking),
        identity: identity.clone(),
        address: own.address,
        context: own.context,
        configuration: newest.unwrap_or_else(|| formed.clone()),
        overrides: options.addresses(),
        // Later configurations in the log may still be rolled back.
        removed: applied.configuration.map(|applied| applied.removed).unwrap_or_default(),
        snapshots: Arc::clone(&opened.snapshots),
        requests: options.requests.clone(),
        member_streams: options.member_streams.clone(),
        observer: options
            .observer
            .clone()
            .map(|observer| -> PeerObserver { Arc::new(move |peer, event| observer.peer(peer, event)) }),
        options: PeerOptions { free_bytes_min: options.space.critical_bytes, ..options.peer.clone() },
        seed: options.core.seed,
    }
}

fn formation_config(
    options: &NodeOptions,
    environment: &Environment,
    origin: Option<Origin>,
) -> FormationConfig {
    FormationConfig {
        clock: Arc::clone(&environment.clock),
        net: Arc::clone(&environment.net),
        disk: Arc::clone(&environment.disk),
        blocking: Arc::clone(&environment.blocking),
        data_dir: options.data_dir.clone(),
        members: options.members.clone(),
        origin,
        options: options.peer.clone(),
        seed: options.core.seed,
    }
}

fn first_leadership(raft: &Raft) -> Leadership {
    Leadership { term: raft.hard_state().term, state_behind: raft.is_state_behind(), ..Leadership::default() }
}

/// Starts the event loop.
fn run<S: StateMachine>(
    begun: Begun,
    opened: Opened<S>,
    (transport, peers): Wire,
    raft: Raft,
) -> RaftHandle<S::Response> {
    let Begun { options, environment, lock, identity, wal_worker, formed, election_hold } = begun;
    let Opened { machine, wal, recovered, snapshots, logged, history } = opened;
    let journal = options.journal(&identity, &environment.clock);
    let (completed, completions) = mpsc::unbounded_channel();
    let space = space_watch(&options, &environment, completed.clone());
    let context = HandleContext {
        spare_space: space.shared(),
        cluster: identity.cluster.as_ref().map(|record| record.cluster),
        journal: journal.clone(),
        priorities: Arc::default(),
        intact_states: Arc::default(),
        disk_health: Default::default(),
        is_stranded: watch::Sender::new(false),
        clock: Arc::clone(&environment.clock),
        net: Arc::clone(&environment.net),
        options: options.peer.clone(),
        snapshots: Arc::clone(&snapshots),
        log: wal.reader().into(),
        caller: transport.caller(),
        addresses: options.addresses(),
    };
    let (requests_in, requests) = mpsc::channel(options.requests_max);
    let (leadership_in, leadership) = watch::channel(first_leadership(&raft));
    let (stopped_in, stopped) = watch::channel(None);
    let divergence = Divergence::new(machine.state_hashes(), options.compare_ticks);
    let (membership_in, membership) = watch::channel(changes::at_boot(&raft));
    let log_reads = LogReads::new(environment.blocking.worker("log reads"), wal.reader(), completed.clone());
    let extent = (machine.applied().last, wal.stats());
    let files = snapshot_files(&options, &snapshots, &machine, (wal.stats(), recovered.entries_bytes));
    let storage = Storage::new(
        &options,
        (LogWriter::new(wal_worker, wal, &options.space, completed.clone()), log_reads),
        MachineWorker::new(&environment.blocking, machine, snapshots, formed, completed),
        files,
        space,
        extent,
    );
    let watched = Watched {
        leadership: leadership_in,
        membership: membership_in,
        journal,
        priorities: Arc::clone(&context.priorities),
        intact_states: Arc::clone(&context.intact_states),
        disk_health: context.disk_health.clone(),
        is_stranded: context.is_stranded.clone(),
        election_hold,
    };
    let reached = Peers::new(transport, options.addresses(), options.observer.clone());
    let handle = RaftHandle {
        id: options.core.id,
        command_bytes_max: options.command_bytes_max,
        requests: requests_in,
        leadership,
        membership,
        stopped,
        context: Arc::new(context),
    };
    let conflicts =
        Conflicts::new(history, identity.incarnation, Inherited::new(&raft, logged, extent.0.index));
    let event_loop =
        EventLoop::new(options, environment.clock, raft, storage, reached, (divergence, conflicts), watched);
    spawn(event_loop, Inputs { completions, peers, requests }, (lock, stopped_in), handle.clone());
    handle
}

/// Runs the event loop as a task, and then tells the handles why it has ended.
fn spawn<S: StateMachine>(
    event_loop: EventLoop<S>,
    inputs: Inputs<S::Response>,
    (mut lock, stopped): (DataLock, watch::Sender<Option<Arc<StopReason>>>),
    handle: RaftHandle<S::Response>,
) {
    let id = handle.id;
    let clock = Arc::clone(&handle.context.clock);
    let journal = handle.context.journal.clone();
    let priorities = Arc::clone(&handle.context.priorities);
    let intact_states = Arc::clone(&handle.context.intact_states);
    handle.context.caller.answer_with(Box::new(move |from, request| {
        priorities
            .answer(id, from, request)
            .or_else(|| why::answer(&journal, request))
            .or_else(|| intact_states.answer(request))
    }));
    let options = &event_loop.options;
    let tick = options.tick;
    let interval = tick.saturating_mul(options.core.election_timeout_ticks);
    crate::internal::spawn(async move {
        let (close_failed, mut close_error) = mpsc::unbounded_channel();
        let running = Box::pin(event_loop.run(inputs, close_failed));
        let asking = Box::pin(async move {
            tokio::select! {
                biased;
                never = handle.spread_priorities(interval) => never,
                never = handle.collect_intact_states(tick) => never,
                never = handle.verify_for_others(tick) => never,
            }
        });
        let reason = tokio::select! {
            biased;
            reason = lock.unless_panicked(running) => reason.unwrap_or_else(StopReason::Failed),
            never = asking => match never {},
        };
        // Afterwards, the node can be started again. After a failure, the disk may never finish the last jobs.
        if !matches!(reason, StopReason::Failed(_)) {
            lock.release(&clock).await;
        }
        let reason = close_error.try_recv().map_or(reason, StopReason::Failed);
        // Fails only if all handles are gone.
        let _ = stopped.send(Some(Arc::new(reason)));
    });
}

/// Opens the identity. The last jobs of a node that has just ended may still hold the lock, so this waits for them.
async fn unlocked_identity(options: &NodeOptions, environment: &Environment) -> Result<Claimed, StartError> {
    let worker = environment.blocking.worker("identity");
    let deadline = environment.clock.now() + LOCK_TIMEOUT;
    loop {
        let now = environment.clock.now();
        let (disk, options) = (Arc::clone(&environment.disk), options.clone());
        let opened = run_on(&worker, move || open_identity(&disk, &options, now)).await;
        if !matches!(opened, Err(StartError::Locked { .. })) || now >= deadline {
            return opened;
        }
        sleep(&*environment.clock, LOCK_PAUSE).await;
    }
}

fn space_watch(
    options: &NodeOptions,
    environment: &Environment,
    completed: mpsc::UnboundedSender<Completion>,
) -> SpaceWatch {
    let worker = environment.blocking.worker("space");
    SpaceWatch::new(worker, Arc::clone(&environment.disk), options.data_dir.clone(), options.space, completed)
}

fn snapshot_files<S: StateMachine>(
    options: &NodeOptions,
    dir: &Arc<SnapshotDir>,
    machine: &S,
    (log, bytes): (WalStats, u64),
) -> Snapshots {
    let NodeOptions { snapshot_entries, snapshot_log_bytes, keep_log_bytes, .. } = *options;
    let files = Snapshots::new(Arc::clone(dir), snapshot_entries, snapshot_log_bytes, keep_log_bytes);
    let log = LogExtent { prev: log.prev.index, last: log.last.index, bytes };
    let mut files = files.recovered(log, machine.applied().last.index).staggered(options.core.id);
    files.set_next_bytes(machine.snapshot_bytes());
    files
}

/// Runs `job` on `worker` and returns its result.
async fn run_on<T: Send + 'static>(worker: &Arc<dyn Worker>, job: impl FnOnce() -> T + Send + 'static) -> T {
    let (sender, receiver) = oneshot::channel();
    worker.submit(Box::new(move || {
        // Fails only if the caller has given up.
        let _ = sender.send(job());
    }));
    match receiver.await {
        Ok(result) => result,
        // The worker is gone only when the whole process or the simulated node stops.
        Err(_) => std::future::pending().await,
    }
}

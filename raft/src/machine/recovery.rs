//! Recovers a cluster that has lost its majority for good.

use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::options::Options;
use super::position::PositionFile;
use super::replica::Replica;
use super::shared::Shared;
use super::versions::{Instance, Versions};
use super::wire::{Reply, Unpacked, unpack_entry};
use super::{Machine, backup};
use crate::blocking::{Worker, run_on};
use crate::clock::{SharedClock, sleep, unix_ms};
use crate::core::{Entry, Index, LogId, Payload, SplitMix64};
use crate::disk::SharedDisk;
use crate::formation::{ProbeResponder, Prober};
use crate::node::Environment;
use crate::recovery::plan::loses_log_end;
use crate::recovery::{self, Base, Plan, Prepared, Progress, Recoverable, RecoveryError, Source, Survivor};
use crate::snapshot::open_backup;
use crate::state_machine::{Applied, StateMachine};
use crate::supervisor::{Preflight, opponents};

/// The time between two log lines of a long recovery.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// How long a port takes to close.
const CLOSE_PAUSE: Duration = Duration::from_millis(25);

/// A recovery that is ready to be applied: see [`Node::recover`](super::Node::recover). It keeps nodes out of its directories. Dropping it
/// leaves them as they were.
pub struct Recovery<M> {
    pub(super) raw: RawRecovery,
    pub(super) machine: PhantomData<fn() -> M>,
}

impl<M: Machine> Recovery<M> {
    /// What it keeps, and what may be missing afterwards. Show this to the operator. It has the [indexes](super::Context::index) that the type has seen.
    #[must_use]
    pub fn plan(&self) -> &Plan {
        &self.raw.shown
    }

    /// Reads the state that it keeps.
    pub fn read<T>(&self, read: impl FnOnce(&M) -> T) -> T {
        self.raw.kept.read(|state| read(state.as_machine()))
    }

    /// Lets [`apply`](Self::apply) go on without the entries that are [damaged on every survivor](Plan::skipped), and without
    /// a [destroyed](Plan::destroyed) or unknown end of the log.
    #[must_use]
    pub fn accepting_loss(mut self) -> Self {
        self.raw.accepts_loss = true;
        self
    }

    /// Asks the other members, which takes a few seconds. Unless they object, makes the [chosen](Plan::chosen) directory the only member
    /// of a new cluster, and returns the id of that cluster. Then start its member as usual.
    ///
    /// # Errors
    /// [`RecoveryError::Refused`] if a majority answers, or another member has recovered the cluster or is about to. After any error, all
    /// data is still there.
    pub async fn apply(self) -> Result<u128, RecoveryError> {
        let clock = Arc::clone(&self.raw.clock);
        self.raw.apply(move || unix_ms(clock.calendar_time())).await
    }
}

/// A [`Recovery`] without the type parameter.
pub struct RawRecovery {
    kept: Kept,
    shown: Plan,
    accepts_loss: bool,
    responder: ProbeResponder,
    prober: Prober,
    addresses: Vec<String>,
    clock: SharedClock,
    worker: Arc<dyn Worker>,
    seed: u64,
}

impl RawRecovery {
    /// Reads the member's own directory and `others`. Meanwhile it listens, so that another recovery finds this one.
    ///
    /// # Errors
    /// See [`RecoveryError`].
    pub async fn prepare(
        versions: Arc<Versions>,
        options: &Options,
        Environment { clock, net, disk, blocking }: Environment,
        others: Vec<PathBuf>,
    ) -> Result<Self, RecoveryError> {
        let options = &options.raft;
        let worker = blocking.worker_with_large_stack("recovery");
        let dir = |path| MachineDir::new(Arc::clone(&disk), path, Arc::clone(&versions));
        let own = dir(options.data_dir.clone());
        let dirs: Vec<MachineDir> = std::iter::once(own.clone()).chain(others.into_iter().map(dir)).collect();
        // A node that runs has the port too, but the directory says more.
        let identify = move || {
            recovery::identity_of(&own).and_then(|(identity, _)| {
                recovery::lock(&own).map(|_| (identity, opponents(&*disk, &own.path)))
            })
        };
        let (identity, opponents) = run_on(&*worker, identify).await.ok_or(RecoveryError::Panicked)??;
        let prober = Prober::new(Arc::clone(&clock), net, options.peer.clone());
        // The caller may have set the same seed before.
        let seed = SplitMix64::derived(options.core.seed, clock.now().0).next_u64();
        let context = crate::supervisor::announcement::with_seed(seed);
        let responder = ProbeResponder::begin(&prober, &options.listen, identity, context).await;
        let responder =
            responder.map_err(|source| RecoveryError::Listen { address: options.listen.clone(), source })?;
        let (timer, mut next) = (Arc::clone(&clock), clock.now() + PROGRESS_INTERVAL);
        let mut progress = move |step: std::fmt::Arguments<'_>| {
            if timer.now() >= next {
                next = timer.now() + PROGRESS_INTERVAL;
                tracing::info!("recovering: {step}");
            }
        };
        let kept = run_on(&*worker, move || Kept::of(&dirs, &mut progress))
            .await
            .ok_or(RecoveryError::Panicked)??;
        responder.claim(kept.plan().last);
        let others = options.members.iter().filter(|(id, _)| **id != options.core.id);
        let addresses = others.map(|(_, member)| member.address.clone()).chain(opponents).collect();
        Ok(Self {
            shown: kept.visible_plan(),
            kept,
            accepts_loss: false,
            responder,
            prober,
            addresses,
            clock,
            worker,
            seed,
        })
    }

    /// See [`Recovery::apply`].
    ///
    /// # Errors
    /// As there.
    pub async fn apply(self, unix_ms: impl FnOnce() -> u64 + Send + 'static) -> Result<u128, RecoveryError> {
        let Self { kept, shown, accepts_loss, responder, prober, addresses, clock, worker, seed } = self;
        let apply = async {
            let Plan { cluster, survivors, last, configuration, skipped, .. } = kept.plan();
            if (!skipped.is_empty() || loses_log_end(kept.plan())) && !accepts_loss {
                return Err(RecoveryError::Loss { skipped: shown.skipped });
            }
            tracing::info!(
                "asking the other members before a recovery; silent addresses can take half a minute"
            );
            let preflight = Preflight::new(
                *cluster,
                survivors.iter().map(|it| it.member).collect(),
                *last,
                configuration,
            );
            match preflight.also_at(&addresses).run_listening(&*clock, &prober, Some(&responder)).await {
                Some((objection, _)) if !crate::mutant!("machine-asks-nobody") => {
                    Err(RecoveryError::Refused(objection))
                }
                _ => run_on(&*worker, move || kept.apply(seed, unix_ms()))
                    .await
                    .ok_or(RecoveryError::Panicked)?,
            }
        };
        let applied = Box::pin(apply).await;
        drop(responder);
        sleep(&*clock, CLOSE_PAUSE).await;
        applied
    }
}

/// The state that a recovery keeps. All methods block.
pub struct Kept(Prepared<MachineDir>);

impl Kept {
    /// Reads the survivors.
    ///
    /// # Errors
    /// See [`RecoveryError`].
    pub fn of(dirs: &[MachineDir], progress: Progress<'_>) -> Result<Self, RecoveryError> {
        let mut prepared = Prepared::new(dirs, progress)?;
        // A lost entry may have opened a session or switched the version. Later calls had their effect then, and have none now.
        if let Some(&first) = prepared.plan.skipped.first() {
            prepared
                .plan
                .skipped
                .extend(prepared.rebuilt.state.refused.iter().filter(|index| **index > first));
            prepared.plan.skipped.sort_unstable();
        }
        Ok(Self(prepared))
    }

    /// What is kept.
    #[must_use]
    pub const fn plan(&self) -> &Plan {
        &self.0.plan
    }

    fn visible_plan(&self) -> Plan {
        let (mut plan, state) = (self.plan().clone(), &self.0.rebuilt.state.shared.live().state);
        let lasts = plan.survivors.iter_mut().filter_map(|it| it.last.as_mut());
        for id in lasts.chain([&mut plan.safe, &mut plan.last]).chain(&mut plan.destroyed) {
            *id = state.visible_id(*id);
        }
        plan.skipped.iter_mut().for_each(|index| *index = Index(state.visible(*index)));
        plan
    }

    /// Reads the state in the program's newest version.
    pub fn read<T>(&self, read: impl FnOnce(&Instance) -> T) -> T {
        let shared = &self.0.rebuilt.state.shared;
        read(shared.newest(&shared.live()))
    }

    /// Recovers without asking anybody.
    ///
    /// # Errors
    /// The disk failed or is full.
    pub fn apply(self, seed: u64, unix_ms: u64) -> Result<u128, RecoveryError> {
        self.0.apply(seed, |rebuilt, dir, staging| {
            let staged = rebuilt.state.shared.change(|state| {
                state.mark_recovered(unix_ms);
                backup::stage(&dir.disk, staging, state.applied.last, |out| state.write_to(out))
            });
            staged.map_err(|source| RecoveryError::Directory { path: staging.to_owned(), source })
        })
    }
}

/// The data directory of a member that does not run.
#[derive(Clone)]
pub struct MachineDir {
    pub(super) disk: SharedDisk,
    pub(super) path: PathBuf,
    pub(super) versions: Arc<Versions>,
}

impl MachineDir {
    /// `versions` must be able to read its state.
    #[must_use]
    pub const fn new(disk: SharedDisk, path: PathBuf, versions: Arc<Versions>) -> Self {
        Self { disk, path, versions }
    }
}

/// A state that is being rebuilt, in memory.
pub struct Rebuilding {
    replica: Replica,
    shared: Arc<Shared>,
    /// The calls that had no effect, because of their session or version.
    refused: Vec<Index>,
}

impl Recoverable for MachineDir {
    type Error = RecoveryError;
    type State = Rebuilding;
    type Guard = ();

    fn disk(&self) -> &SharedDisk {
        &self.disk
    }

    fn path(&self) -> &Path {
        &self.path
    }

    /// A recovered cluster opens sessions, switches versions and fires timers by itself.
    fn is_write(entry: &Entry) -> bool {
        let Payload::Command(entry) = &entry.payload else { return false };
        let Some(Unpacked { content, .. }) = unpack_entry(entry) else { return true };
        content.command().is_some() && !crate::mutant!("machine-calls-discarded")
    }

    fn committed(&self) -> Option<LogId> {
        PositionFile::read(&*self.disk, &self.path)
    }

    fn load(&self, base: &Base, progress: Progress<'_>) -> Result<Rebuilding, RecoveryError> {
        let shared = Arc::new(Shared::new(Arc::clone(&self.versions)));
        let mut replica = Replica::new(Arc::clone(&shared), None, None);
        if let Source::Snapshot(path) = &base.source {
            progress(format_args!("loading {}", path.display()));
            let (label, mut state) = open_backup(&self.disk, path)?;
            replica.install(&label.meta, &mut state)?;
        }
        Ok(Rebuilding { replica, shared, refused: Vec::new() })
    }

    fn repair(
        _: &Rebuilding,
        _: &mut [Survivor<Self>],
        _: usize,
        _: &Base,
        _: Progress<'_>,
    ) -> Result<(), RecoveryError> {
        Ok(())
    }

    fn applied(state: &Rebuilding) -> Applied {
        state.replica.applied()
    }

    fn apply(state: &mut Rebuilding, entries: &[Entry]) -> Result<Vec<Index>, RecoveryError> {
        for (entry, reply) in entries.iter().zip(state.replica.apply(entries)?) {
            if matches!(reply, Reply::SessionEnded | Reply::Nothing) && Self::is_write(entry) {
                state.refused.push(entry.index);
            }
        }
        Ok(Vec::new())
    }
}

//! Carries out a recovery that a start is asked for: the member becomes the only voter of a new cluster, with all that its log has.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;

use super::announcement;
use super::containment::MemberDir;
use super::decide::{self, AfterRefusal, DiskState, ExpectedOwner, Objection, Stage, Verdict};
use super::error::{PrepareError, RecoveryRefusal};
use super::preflight::{self, Preflight};
use super::{PANICKED, at, when_space_allows};
use crate::blocking::{Worker, run_on};
use crate::clock::SharedClock;
use crate::datadir::{self, HaltMarker, RecoveryMarker, RecoveryRequest};
use crate::formation::{NO_ID, ProbeResponder, ProbeRound, Prober};
use crate::identity::{self, ClusterId, Identity};
use crate::node::{Environment, StartError};
use crate::snapshot::{self, restore_dir};
use crate::transport::PeerOptions;
use crate::wal::{self, WalIdentity};
use crate::{lineage, recovery};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Rebuilds the state of a member, and changes none of its files. It is called on a worker. A locked directory is an error of the
/// kind `ResourceBusy`.
pub type PrepareRecovery =
    Arc<dyn Fn(recovery::Progress<'_>) -> io::Result<Box<dyn PreparedRecovery>> + Send + Sync>;

/// A recovery that is ready to be applied. Dropping it leaves the directory as it was.
pub trait PreparedRecovery: Any + Send {
    /// What it keeps, and whom to probe.
    fn preflight(&self) -> Preflight;

    /// Whether damage has taken values or entries. Only a person can accept that.
    fn has_loss(&self) -> bool;

    /// Returns the id of the new cluster. `seed` must be random. Blocks.
    ///
    /// # Errors
    /// The disk failed or is full.
    fn apply(self: Box<Self>, seed: u64, progress: recovery::Progress<'_>) -> io::Result<u128>;
}

/// What a data directory has when the process starts.
pub struct Inspection {
    pub(super) state: DiskState,
    /// Whether the member is about to start for the first time, as the only one of a new cluster.
    pub(super) is_recovered: bool,
    pub(super) has_quarantine: bool,
    /// Its identity, if it has a log.
    member: Option<Identity>,
    marker: Option<RecoveryMarker>,
}

impl Inspection {
    /// The member's cluster, if it has a log.
    fn cluster(&self) -> Option<u128> {
        Some(self.member.as_ref()?.cluster.as_ref()?.cluster)
    }

    pub(super) fn is_wrong_volume(&self, expected: ExpectedOwner) -> bool {
        let Some((identity, cluster)) = self.member.as_ref().zip(self.cluster()) else { return false };
        decide::is_wrong_volume(expected, identity.member, cluster)
    }

    pub(super) fn is_forced_to_bootstrap(&self, request: Option<RecoveryRequest>) -> bool {
        decide::is_forced_to_bootstrap(request, self.has_quarantine && !self.state.has_backup, self.marker)
    }

    pub(super) const fn was_refused(&self) -> bool {
        !matches!(self.marker, None | Some(RecoveryMarker::Seen(_)))
    }

    pub(super) fn is_bootstrap_given_up(&self) -> bool {
        !self.state.is_member() && decide::is_bootstrap_given_up(self.marker)
    }

    pub(super) fn stays_refused(&self, request: Option<RecoveryRequest>) -> bool {
        !self.state.is_member() && decide::stays_refused(request, self.marker)
    }

    pub(super) fn would_attempt(&self, request: RecoveryRequest) -> bool {
        decide::judge_request(request, self.cluster(), self.marker) == Verdict::Attempt
    }
}

enum Attempt {
    Recovered,
    Refused(RecoveryRefusal),
}

/// The steps of a start that can make a member the only one of its cluster.
pub struct Recoverer {
    dir: Arc<dyn MemberDir>,
    listen: String,
    others: Vec<String>,
    prober: Prober,
    clock: SharedClock,
    worker: Arc<dyn Worker>,
    seed: u64,
}

impl Recoverer {
    /// The member listens for peers at `listen`. It probes the addresses that it has stored, and `others`. `seed` must be random.
    #[must_use]
    pub fn new(
        dir: Arc<dyn MemberDir>,
        listen: String,
        others: Vec<String>,
        peer: PeerOptions,
        environment: &Environment,
        seed: u64,
    ) -> Self {
        let Environment { clock, net, blocking, .. } = environment.clone();
        let prober = Prober::new(Arc::clone(&clock), net, peer);
        Self { dir, listen, others, prober, clock, worker: blocking.worker("recovery"), seed }
    }

    /// Completes an interrupted recovery, and reads the directory.
    ///
    /// # Errors
    /// It is in use, or cannot be read.
    pub async fn inspect(&self) -> Result<Inspection, PrepareError> {
        let dir = Arc::clone(&self.dir);
        self.on_worker(move || inspect(&*dir)).await?
    }

    /// Follows the request, and keeps the marker up to date. `show` gets a recovery before it is applied. Returns whether the member is
    /// about to start for the first time, as the only one of a new cluster.
    ///
    /// # Errors
    /// The recovery is refused, or has failed.
    pub async fn follow(
        &self,
        found: Inspection,
        request: Option<RecoveryRequest>,
        prepare: &PrepareRecovery,
        show: impl Fn(&dyn PreparedRecovery),
    ) -> Result<bool, PrepareError> {
        let cluster = found.cluster();
        let Inspection { mut is_recovered, member, marker, state, .. } = found;
        let Some(request) = request else {
            return self
                .change_marker(marker, decide::marker_without_request(state, marker))
                .await
                .map(|()| is_recovered);
        };
        let flag = if request == RecoveryRequest::Forced { "--force-new-cluster" } else { "--recover" };
        let mut next_marker = Some(RecoveryMarker::Seen(request));
        match (decide::judge_request(request, cluster, marker), member) {
            (Verdict::OtherCluster { named, own }, _) => {
                tracing::warn!(
                    "--recover does nothing, because this member is in cluster {}, not {}; correct or remove it",
                    ClusterId(own),
                    ClusterId(named)
                );
                next_marker = None;
            }
            (Verdict::UsedUp, None) => next_marker = marker,
            (Verdict::UsedUp, Some(_)) => {
                tracing::warn!(
                    "{flag} is ignored, because the last start was told to recover too; remove it. To recover again, start once without it, or run \
                     `raftkv recover`"
                );
                next_marker = marker;
            }
            (Verdict::Attempt, Some(identity)) => {
                match Box::pin(self.attempt(identity, prepare, show)).await? {
                    Attempt::Recovered => is_recovered = true,
                    Attempt::Refused(refusal) => {
                        match decide::after_refusal(request, refusal.objection(), refusal.is_shared(), marker)
                        {
                            AfterRefusal::Exit(refused) => {
                                self.change_marker(marker, Some(refused)).await?;
                                return Err(PrepareError::Refused(refusal));
                            }
                            AfterRefusal::StartAsUsual => tracing::warn!(
                                "{flag} is refused, and this member starts as usual: {refusal}. To try again, start once without the flag"
                            ),
                        }
                    }
                }
            }
            (Verdict::Record, _) if request != RecoveryRequest::Forced => {
                // `--recover` is meant to stay in a chart, and does not change a restore.
                next_marker = decide::marker_without_request(state, marker).or(next_marker);
            }
            (Verdict::Record | Verdict::Attempt, _) => {}
        }
        self.change_marker(marker, next_marker).await?;
        Ok(is_recovered)
    }

    /// Recovers from this directory alone, or returns why not.
    async fn attempt(
        &self,
        identity: Identity,
        prepare: &PrepareRecovery,
        show: impl Fn(&dyn PreparedRecovery),
    ) -> Result<Attempt, PrepareError> {
        // Reading the files takes long. Another member that is about to recover must find this one meanwhile. But
        // without a log it cannot start, so the others must not count on it, unless it turns out that it can recover.
        let mut responder = None;
        let context = announcement::with_seed(self.seed);
        if self.has_log(&identity).await? {
            responder = Some(self.respond(identity.clone(), context.clone()).await?);
        }
        let (prepared, opponents) = self.read_files(prepare).await?;

        // A member that cannot recover takes part too. It may be needed for the majority that makes another one's recovery needless.
        let preflight = match &prepared {
            Ok(recovery) if recovery.has_loss() => recovery.preflight().giving_way(),
            Ok(recovery) => recovery.preflight(),
            Err(error) if crate::mutant!("unrecoverable-exits") => {
                return Err(PrepareError::Recovery(error.kind().into()));
            }
            Err(_) => Preflight::without_entries(&identity),
        };
        let can_recover = prepared.as_ref().is_ok_and(|recovery| !recovery.has_loss());
        if can_recover && responder.is_none() {
            responder = Some(self.respond(identity, context).await?);
        }
        let mut objection = None;
        if let Some(responder) = &responder {
            responder.claim(preflight.last_kept());
            tracing::info!(
                "asking the other members before a recovery; silent addresses can take half a minute"
            );
            objection = preflight
                .also_at(&self.others)
                .also_at(&opponents)
                .run_listening(&*self.clock, &self.prober, Some(responder))
                .await;
        }

        let path = self.dir.location().to_owned();
        let attempt = match (objection, prepared) {
            // If it lacks disk space, it does not wait: by then, the order may be out of date.
            (None, Err(error)) => return Err(PrepareError::Recovery(error)),
            (Some((Objection::Majority { .. }, is_shared)), Err(error)) => {
                Attempt::Refused(RecoveryRefusal::Unable { error, is_shared })
            }
            (Some((objection, is_shared)), prepared) => {
                if let Err(error) = &prepared {
                    tracing::warn!("this member cannot recover alone: {error}");
                }
                self.on_worker(move || drop(prepared)).await?;
                Attempt::Refused(RecoveryRefusal::Objection { path, objection, is_shared })
            }
            (None, Ok(recovery)) if recovery.has_loss() => {
                self.on_worker(move || drop(recovery)).await?;
                Attempt::Refused(RecoveryRefusal::Loss { path })
            }
            (None, Ok(recovery)) => {
                show(&*recovery);
                self.apply(recovery).await?;
                Attempt::Recovered
            }
        };
        if let Some(responder) = responder {
            responder.close(&*self.clock).await;
        }
        Ok(attempt)
    }

    /// Returns the recovery or why there is none, and where the other side has answered if the member has halted.
    async fn read_files(
        &self,
        prepare: &PrepareRecovery,
    ) -> Result<(io::Result<Box<dyn PreparedRecovery>>, Vec<String>), PrepareError> {
        let prepare = Arc::clone(prepare);
        let mut progress = self.progress();
        let dir = Arc::clone(&self.dir);
        let read = move || {
            let disk = &**dir.shared_disk();
            let prepared = prepare(&mut progress)
                .and_then(|prepared| datadir::expect_no_link(disk, dir.location()).map(|()| prepared));
            (prepared, preflight::opponents(disk, dir.location()))
        };
        match self.on_worker(read).await? {
            // The directory is another process's, so this start must not use up the request there.
            (Err(error), _) if error.kind() == io::ErrorKind::ResourceBusy => {
                Err(PrepareError::Recovery(error))
            }
            found => Ok(found),
        }
    }

    async fn has_log(&self, identity: &Identity) -> Result<bool, StartError> {
        let Some(record) = &identity.cluster else { return Ok(false) };
        let owner = WalIdentity {
            cluster: record.cluster,
            member: identity.member,
            incarnation: identity.incarnation,
        };
        let disk = Arc::clone(self.dir.shared_disk());
        let logs = self.dir.location().join(datadir::LOGS);
        self.on_worker(move || wal::belongs_to(&*disk, &logs, owner).unwrap_or(false)).await
    }

    async fn apply(&self, recovery: Box<dyn PreparedRecovery>) -> Result<(), PrepareError> {
        let mut progress = self.progress();
        let seed = self.seed;
        let applied = self.on_worker(move || recovery.apply(seed, &mut progress)).await?;
        let cluster = ClusterId(applied.map_err(PrepareError::Recovery)?);
        tracing::warn!(%cluster, "this member is now the only one of a new cluster; remove --force-new-cluster or --recover");
        Ok(())
    }

    /// Whether a member with a restored backup, which is told to begin alone, may do so: no other member is told the same, and no
    /// cluster works at their addresses.
    ///
    /// # Errors
    /// It cannot listen.
    pub async fn may_begin_alone(&self) -> Result<bool, PrepareError> {
        self.probe_before_lone_start(false).await
    }

    /// The same. A list in a file may be half-written, so with `counts_calls`, a call from an address that it lacks counts too.
    pub(super) async fn probe_before_lone_start(&self, counts_calls: bool) -> Result<bool, PrepareError> {
        if self.others.is_empty() && !counts_calls {
            return Ok(true);
        }
        tracing::info!(
            "asking the other members before this one begins alone; silent addresses can take half a minute"
        );
        // One of the addresses may lead to this member. The seed tells its answer from those of the others.
        let context = announcement::with_seed(self.seed);
        let empty = Identity { member: NO_ID, incarnation: 0, cluster: None, log_created: false };
        let responder = self.respond(empty, context.clone()).await?;
        let listening = counts_calls.then_some(&responder);
        let is_alone =
            preflight::may_begin_alone(&self.others, &context, &*self.clock, &self.prober, listening).await;
        responder.close(&*self.clock).await;
        Ok(is_alone)
    }

    /// Records that a restored member was refused beside a cluster.
    pub(super) async fn record_refusal(
        &self,
        found: &mut Inspection,
        request: Option<RecoveryRequest>,
    ) -> Result<(), PrepareError> {
        let refused = Some(decide::after_refused_bootstrap(request, found.marker));
        self.change_marker(found.marker, refused).await?;
        found.marker = refused;
        Ok(())
    }

    pub(super) async fn probe(&self, addresses: &[String]) -> ProbeRound {
        self.prober.probe_all(addresses).await
    }

    async fn respond(&self, identity: Identity, context: Bytes) -> Result<ProbeResponder, StartError> {
        let begun = ProbeResponder::begin(&self.prober, &self.listen, identity, context).await;
        begun.map_err(|source| StartError::Listen { address: self.listen.clone(), source })
    }

    async fn change_marker(
        &self,
        from: Option<RecoveryMarker>,
        to: Option<RecoveryMarker>,
    ) -> Result<(), PrepareError> {
        if from == to {
            return Ok(());
        }
        let store = || async {
            let dir = Arc::clone(&self.dir);
            let stored =
                self.on_worker(move || RecoveryMarker::store(to, &**dir.shared_disk(), dir.location()));
            stored.await?.map_err(|error| match error.kind() {
                io::ErrorKind::WouldBlock => StartError::Locked { path: self.dir.location().to_owned() },
                _ => at(&self.dir.location().join(datadir::FORCED))(error),
            })
        };
        match store().await {
            Err(error) if datadir::is_disk_full(&error) => {}
            stored => return Ok(stored?),
        }
        let responder = self.respond_while_disk_is_full().await;
        when_space_allows(
            &*self.clock,
            self.dir.location(),
            "record the request to recover",
            || false,
            store,
        )
        .await?;
        if let Some(responder) = responder {
            responder.close(&*self.clock).await;
        }
        Ok(())
    }

    /// A member that has halted stays silent, or it would stop the other side. So does one that was recovered before: it has not
    /// yet checked whether its old cluster works.
    async fn respond_while_disk_is_full(&self) -> Option<ProbeResponder> {
        let dir = Arc::clone(&self.dir);
        let load = move || {
            let disk = &**dir.shared_disk();
            let identity = identity::load(disk, dir.location()).ok()??;
            let record = identity.cluster.as_ref()?;
            let was_recovered =
                lineage::parent(record).is_some() && record.members.contains_key(&identity.member);
            let has_halted = HaltMarker::load(disk, dir.location(), identity.incarnation).ok()?.is_some();
            (!was_recovered && !has_halted).then_some(identity)
        };
        let identity = self.on_worker(load).await.ok()??;
        ProbeResponder::while_disk_is_full(&self.prober, &self.listen, identity, Bytes::new()).await
    }

    fn progress(&self) -> impl FnMut(fmt::Arguments<'_>) + Send + use<> {
        let clock = Arc::clone(&self.clock);
        let mut next = clock.now() + PROGRESS_INTERVAL;
        move |step| {
            if clock.now() >= next {
                next = clock.now() + PROGRESS_INTERVAL;
                tracing::info!("recovering: {step}");
            }
        }
    }

    pub(super) async fn on_worker<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, StartError> {
        run_on(&*self.worker, job).await.ok_or_else(|| StartError::Panicked(PANICKED.to_owned()))
    }
}

fn inspect(dir: &dyn MemberDir) -> Result<Inspection, PrepareError> {
    let disk = dir.shared_disk();
    let path = dir.location();
    let identity = identity::load(&**disk, path).map_err(StartError::from)?;
    let is_recovered =
        dir.finish_recovery().map_err(|error| PrepareError::Recovery(io::Error::other(error)))?;
    let stage = match &identity {
        None => Stage::Blank,
        Some(Identity { log_created: true, .. }) => Stage::HasRun,
        Some(Identity { cluster: Some(record), .. }) => Stage::Admitted { founders: record.members.len() },
        Some(_) => Stage::Announced,
    };
    // The node reports a folder that cannot be read.
    let has_backup = snapshot::files(disk, &restore_dir(path)).is_ok_and(|files| !files.is_empty());
    Ok(Inspection {
        state: DiskState { stage, has_backup },
        is_recovered,
        has_quarantine: datadir::has_quarantine(&**disk, path).map_err(at(path))?,
        member: identity.filter(|identity| identity.log_created),
        marker: RecoveryMarker::load(&**disk, path).map_err(at(&path.join(datadir::FORCED)))?,
    })
}

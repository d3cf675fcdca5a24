//! The *supervisor* owns the life of a member: it decides whether to bootstrap a cluster, join one, restore, recover, serve, quarantine
//! its files or halt (`docs/adr/0022`). Only raftkv's own crates use this module, and it can change in any release.
//!
//! The store, [`machine`](crate::machine) and the simulator all call [`run()`]. They pass what the operator has asked for, the [`Intent`],
//! and a [`Program`] that can start a node. **Begin with [`decide`], which makes these decisions without I/O.** The other files gather what it
//! needs to know, and carry out its steps:
//!
//! | file | job |
//! |---|---|
//! | `run` | the loop: prepare once, then start, serve, and start again after a removal |
//! | `prepare`, `recover` | once for each process: what the flags mean for this disk, and a recovery if one is asked for |
//! | `preflight` | probes the others before a recovery, or before a backup begins a cluster alone |
//! | `manual_join` | without self-healing: finds the id that the operator has given this member |
//! | `discovery` | with self-healing: probes the list until the member knows whether it bootstraps or joins |
//! | `monitor` | notices a removal or a second cluster while the member runs |
//! | `probe`, `containment` | what the others answer, and whether they have all writes of this disk |
//! | `twins` | looks for another process with a copy of this data directory |
//! | `original` | asks at an only voter's recorded address whether this directory is a copy |
//! | `quarantine` | moves the files of a removed member aside |
//! | `space_wait` | lets a marker or a quarantine wait for disk space |
//! | `reconcile` | with self-healing: the leader's changes of members |
//! | `growth` | with self-healing: readiness while the cluster is too small |
//!
//! # Self-healing
//!
//! A member with an empty disk has forgotten its votes, so it must not return under its id. It can return under its *name*:
//!
//! 1. The empty node probes the addresses in the operator's list. If a cluster answers, it waits without an id.
//! 2. The leader contacts each listed name that has no answering member. It adds the waiting node as a learner with a new id.
//! 3. The node asks which id its address has, and joins.
//! 4. When it has caught up, one joint change makes it a voter and removes its former self.
//!
//! The leader also removes silent members that the list does not name. A removed member that is listed quarantines its files, and begins at
//! step 1.
//!
//! No node can ask to be added: the leader dials only addresses from its own list. And safety does not depend on the list, because every
//! step is an ordinary membership change, and a cluster [bootstraps](crate::formation) only with all listed nodes.

pub(crate) mod announcement;
pub(crate) mod containment;
pub mod decide;
mod discovery;
mod error;
pub(crate) mod growth;
mod intent;
mod list_watch;
mod manual_join;
pub(crate) mod monitor;
mod original;
mod preflight;
mod prepare;
mod probe;
mod program;
mod quarantine;
mod reconcile;
mod recover;
mod run;
mod space_wait;
mod twins;
mod waiting_log;

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use crate::blocking::{Worker, run_on};
use crate::clock::SharedClock;
use crate::datadir::HaltMarker;
use crate::disk::Disk;
use crate::formation::Prober;
use crate::identity::{self, Identity};
use crate::node::{Environment, NodeOptions, StartError};
use crate::snapshot::Origin;
pub use containment::{Fingerprints, MemberDir};
use decide::{Cause, Conflict, LifeCycle, List, Naming, StartOptions, Step};
pub use error::{Failure, HealingError, ListError, PrepareError, StartFailure};
pub use growth::{VoterTarget, role_obstacle};
pub use intent::{Intent, Members, ReadMemberList, RestoreBackup, SelfHealing};
pub use preflight::{Preflight, opponents};
pub use program::{Program, StopCause};
pub use reconcile::{Leader, next_id};
pub use recover::{PrepareRecovery, PreparedRecovery, Recoverer};
pub use run::run;
use space_wait::when_space_allows;

/// The time between two rounds of probes, while the member does not run.
const PAUSE: Duration = Duration::from_millis(250);

/// How long a listener that was dropped gets to close its port.
pub(crate) const CLOSE_PAUSE: Duration = Duration::from_millis(25);

const PANICKED: &str = "a thread of the supervisor has panicked";

/// What all members that one process runs, one after the other, have in common.
pub(crate) struct Supervisor {
    name: String,
    /// Where its own settings say that it is reached; empty if only the list says that.
    advertised: String,
    naming: Naming,
    list: ReadMemberList,
    /// Without self-healing: the addresses in the list, which never changes.
    fixed_addresses: Vec<String>,
    dir: Arc<dyn MemberDir>,
    clock: SharedClock,
    tick: Duration,
    election_timeout_ticks: u32,
    worker: Arc<dyn Worker>,
    prober: Prober,
    life_cycle: Mutex<LifeCycle>,
    /// That of the restored backup, once it was needed. Computing it reads the whole file.
    origin: OnceLock<Origin>,
    /// Set if the process is asked to stop during a departure, which is not cancelled.
    is_stopping: AtomicBool,
    /// Set if the member forms a cluster from a list file, without self-healing.
    founders_list: Option<list_watch::ListWatch>,
    pub(crate) restore: Option<RestoreBackup>,
    /// See [`Program::backup_index`].
    read_backup_index: Option<Arc<dyn Fn() -> u64 + Send + Sync>>,
    backup_index: OnceLock<u64>,
    pub(crate) voter_target: Arc<VoterTarget>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Supervisor {
    /// `options` gives the timeouts.
    pub(crate) fn new(
        start: StartOptions,
        list: ReadMemberList,
        naming: Naming,
        dir: Arc<dyn MemberDir>,
        options: &NodeOptions,
        environment: &Environment,
    ) -> Self {
        let Environment { clock, net, blocking, .. } = environment.clone();
        Self {
            name: start.name.clone(),
            advertised: options
                .members
                .get(&options.core.id)
                .map(|it| it.address.clone())
                .unwrap_or_default(),
            life_cycle: Mutex::new(LifeCycle::new(start)),
            naming,
            list,
            fixed_addresses: Vec::new(),
            dir,
            prober: Prober::new(Arc::clone(&clock), net, options.peer.clone()),
            clock,
            tick: options.tick,
            election_timeout_ticks: options.core.election_timeout_ticks,
            worker: blocking.worker("healing"),
            origin: OnceLock::new(),
            is_stopping: AtomicBool::new(false),
            founders_list: None,
            restore: None,
            read_backup_index: None,
            backup_index: OnceLock::new(),
            voter_target: Arc::default(),
        }
    }

    /// `others` are the addresses for peers at which the operator expects the other members.
    pub(crate) fn without_healing(
        others: &[String],
        naming: Naming,
        dir: Arc<dyn MemberDir>,
        options: &NodeOptions,
        environment: &Environment,
    ) -> Self {
        let (start, list) = StartOptions::without_names(others);
        let supervisor =
            Self::new(start, Arc::new(move || Ok(list.clone())), naming, dir, options, environment);
        Self { fixed_addresses: others.to_vec(), ..supervisor }
    }

    pub(crate) fn life_cycle(&self) -> MutexGuard<'_, LifeCycle> {
        lock(&self.life_cycle)
    }

    fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }

    fn heals(&self) -> bool {
        self.life_cycle().options.heals
    }

    /// Does to the files of a stopped member what a step says.
    ///
    /// # Errors
    /// The member must not start.
    async fn change_files(&self, step: &Step) -> Result<(), HealingError> {
        let path = self.dir.location().to_owned();
        match step {
            Step::SetAside => self.quarantine().await?,
            Step::Stop(conflict) if conflict.cause == Cause::NotWanted => {
                return Err(HealingError::OtherCluster { path, reason: conflict.to_string() });
            }
            Step::Stop(conflict) => {
                crate::sometimes!("healing/conflict");
                return Err(HealingError::Conflict { path, hold: self.store_halt_marker(conflict).await? });
            }
            Step::Refuse { objection, .. } => {
                return Err(at(&path)(io::Error::other(PrepareError::Unidentified(objection.clone()))).into());
            }
            Step::Stay | Step::Serve => match self.halt_marker().await? {
                Some(hold) if *step == Step::Stay => return Err(HealingError::Conflict { path, hold }),
                Some(_) => {
                    crate::sometimes!("healing/conflict-ended");
                    tracing::warn!("the conflict has ended, because the other side has given up its data");
                    self.on_disk(|disk, dir| HaltMarker::end(disk, dir).map_err(at(dir))).await?;
                }
                None => {}
            },
            _ => {}
        }
        Ok(())
    }

    async fn store_halt_marker(&self, conflict: &Conflict) -> Result<HaltMarker, StartError> {
        let marker = match conflict.cause {
            // A copy stays outdated, whatever becomes of its original.
            Cause::Copied | Cause::Outdated => HaltMarker::for_good(conflict.to_string()),
            _ => HaltMarker { addresses: conflict.addresses.clone(), reason: conflict.to_string() },
        };
        let incarnation = self.identity().await?.map_or(0, |it| it.incarnation);
        let store = || {
            let marker = marker.clone();
            self.on_disk(move |disk, dir| marker.store(disk, dir, incarnation).map_err(at(dir)))
        };
        let purpose = format!("record why this member stops: {conflict}");
        when_space_allows(&*self.clock, self.dir.location(), &purpose, || self.is_stopping(), store).await?;
        Ok(marker)
    }

    async fn quarantine(&self) -> Result<(), StartError> {
        crate::sometimes!("healing/set-aside");
        let begin = || {
            self.on_disk(|disk, dir| {
                let folder = quarantine::begin(disk, dir)?;
                let is_member = identity::load(disk, &folder)
                    .ok()
                    .flatten()
                    .is_some_and(|identity| identity.cluster.is_some());
                Ok((folder, is_member))
            })
        };
        let (folder, is_member) = when_space_allows(
            &*self.clock,
            self.dir.location(),
            "move old files aside",
            || self.is_stopping(),
            begin,
        )
        .await?;
        let why = if is_member {
            "was removed from the cluster"
        } else {
            "has the backup with which a cluster has begun"
        };
        tracing::warn!(
            "{} {why}, so it joins as a new member; the cluster has received all of its writes, and its old files are in {}: keep them \
             until it votes again, unless it lacks the disk space to catch up",
            self.name,
            folder.display()
        );
        Ok(())
    }

    async fn list(&self) -> Result<List, ListError> {
        let read = Arc::clone(&self.list);
        run_on(&*self.worker, move || read()).await.unwrap_or_else(|| Err(io::Error::other(PANICKED).into()))
    }

    async fn identity(&self) -> Result<Option<Identity>, StartError> {
        self.on_disk(|disk, dir| Ok(identity::load(disk, dir)?)).await
    }

    async fn halt_marker(&self) -> Result<Option<HaltMarker>, StartError> {
        let Some(Identity { incarnation, .. }) = self.identity().await? else { return Ok(None) };
        self.on_disk(move |disk, dir| HaltMarker::load(disk, dir, incarnation).map_err(at(dir))).await
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        job: impl FnOnce(&dyn Disk, &Path) -> Result<T, StartError> + Send + 'static,
    ) -> Result<T, StartError> {
        let dir = Arc::clone(&self.dir);
        let done = run_on(&*self.worker, move || job(&**dir.shared_disk(), dir.location())).await;
        done.unwrap_or_else(|| Err(StartError::Panicked(PANICKED.to_owned())))
    }
}

fn at(path: &Path) -> impl Fn(io::Error) -> StartError {
    |source| StartError::DataDir { path: path.to_owned(), source }
}

//! Recovers a cluster that has lost its majority for good, from the data directories that are left.
//!
//! [`Recovery::prepare`] reads the stopped survivors, and its [`Plan`] says what is kept and what may be missing. [`Recovery::apply`] turns
//! one of them into the only member of a new cluster, exactly as if a [backup](crate::backup) of the rebuilt state had been restored there.
//! So revisions jump, watches end with "compacted", sessions expire, and leases get their full time. The crate `raft` does the part that is
//! the same for every program, and its module `recovery` says why each step is safe.
//!
//! Each damaged value and entry is taken from whichever survivor has it. [Keys](Plan::lost) and [entries](Plan::skipped) of which no
//! copy is left are listed, and the operator must [accept](Recovery::accept_loss) their loss. [`check`] only lists the damage in one directory.

#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing))]

mod check;

mod new_state;
mod rebuild;
pub(crate) mod scratch;
mod store_dir;

use std::fmt;
use std::io::{self, ErrorKind};
use std::path::PathBuf;

use raft::core::{Configuration, Index, LogId, NodeId};
use raft::disk::{DirLock, SharedDisk};
use raft::identity::{ClusterId, IdentityError};
use raft::recovery::{self, Damage, Prepared};
use raft::snapshot::SnapshotError;
use raft::state_machine::StateMachineError;
use raft::wal::WalError;

use crate::backup::{BackupError, DamagedVersion, REVISION_BUMP};
use crate::command::Revision;
use crate::follow::Phase;
use crate::state_machine::KvOptions;
use crate::store::StoreError;
pub use check::{Finding, check};
pub(crate) use store_dir::StoreDir;

/// Is told what a long step is doing, about once per MiB.
pub type Progress<'a> = &'a mut dyn FnMut(fmt::Arguments<'_>);

/// The data directory of a member that does not run.
#[derive(Clone)]
pub struct DataDir {
    pub(crate) disk: SharedDisk,
    pub(crate) path: PathBuf,
    pub(crate) kv: KvOptions,
    temporary: Option<PathBuf>,
    on_panic: fn(&str),
}

impl DataDir {
    /// `kv` are the options with which the member ran.
    #[must_use]
    pub const fn new(disk: SharedDisk, path: PathBuf, kv: KvOptions) -> Self {
        Self { disk, path, kv, temporary: None, on_panic: |message| tracing::error!("{message}") }
    }

    /// Puts the temporary copy of the store's engine into this directory, which nothing else may use. By default, it is beside the
    /// store.
    #[must_use]
    pub fn with_temporary_dir(self, path: PathBuf) -> Self {
        Self { temporary: Some(path), ..self }
    }

    /// sled panics at some damaged files. Then `on_panic` gets a message for the operator, and may end the process. By default, the
    /// message is logged. The next attempt does without that store.
    #[must_use]
    pub fn with_panic_handler(self, on_panic: fn(&str)) -> Self {
        Self { on_panic, ..self }
    }

    fn failed(&self) -> impl Fn(io::Error) -> RecoveryError {
        |source| RecoveryError::Directory { path: self.path.clone(), source }
    }

    fn lock(&self) -> Result<DirLock, RecoveryError> {
        Ok(recovery::lock(&StoreDir(self.clone()))?)
    }
}

/// What a recovery keeps, and what may be missing afterwards.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Plan {
    /// The id of the old cluster.
    pub cluster: u128,
    /// Its newest configuration among the kept entries.
    pub configuration: Configuration,
    /// The survivors, in the order of their directories.
    pub survivors: Vec<SurvivorReport>,
    /// The survivor that has most, and becomes the new cluster.
    pub chosen: NodeId,
    /// The last kept entry that is known to be committed, and comes before all [skipped](Self::skipped) ones. Up to here, no entry is missing.
    pub safe: Point,
    /// The last kept entry.
    pub last: Point,
    /// The newest entry that a survivor once had, if it cannot be kept because of damage.
    pub destroyed: Option<LogId>,
    /// Whether every majority includes a survivor, so that no acknowledged write is missing but those that are [lost](Self::has_loss).
    /// Otherwise the lost members may have committed entries after `safe` that no survivor has.
    pub is_complete: bool,
    /// The keys whose value is damaged on every survivor. The new cluster does not have them.
    pub lost: Vec<DamagedVersion>,
    /// The entries that are left out: they are damaged on every survivor, damage hides whether they were truncated, or their effect
    /// depends on a lost value.
    pub skipped: Vec<Index>,
    /// Whether another store takes the writes, so that the new cluster takes none until it is [promoted](crate::follow).
    pub is_copy: bool,
    /// Whether damage may have taken acknowledged entries after `last`.
    loses_log_end: bool,
    /// Whether the source got each write for the way back, so that it may have later ones.
    pub(crate) had_way_back: bool,
}

/// An entry of the log, and the revision after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Point {
    /// The entry.
    pub entry: LogId,
    /// The revision.
    pub revision: Revision,
}

/// What one survivor has.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SurvivorReport {
    /// Its id.
    pub member: NodeId,
    /// Its data directory.
    pub path: PathBuf,
    /// The last entry of its log; `None` if the log cannot be read.
    pub last: Option<LogId>,
    /// How many of its entries after [`Plan::safe`] are not kept, because a later leader has put others in their place,
    /// or because the entries before them are destroyed.
    pub dropped: u64,
    /// Its damaged files, each in one line.
    pub damage: Vec<String>,
}

impl Plan {
    /// Whether damage costs keys or entries, or hides where a log ended. The operator must then [accept](Recovery::accept_loss) that.
    #[must_use]
    pub const fn has_loss(&self) -> bool {
        !self.lost.is_empty() || !self.skipped.is_empty() || self.loses_log_end
    }

    /// The first revision of the new cluster. It is above every revision that a client of the old one has seen.
    #[must_use]
    pub const fn new_revision(&self) -> Revision {
        self.last.revision.saturating_add(REVISION_BUMP)
    }
}

/// A recovery is not possible. The message is one line for the operator.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecoveryError {
    /// The directory has never been that of a running member.
    #[error("{} holds no data of a member; give the data directory of one that has run", .path.display())]
    NoMember {
        /// The directory.
        path: PathBuf,
    },
    /// The directory is the result of a recovery, and its member has not started yet.
    #[error("{} is recovered already; start its member", .path.display())]
    Recovered {
        /// The directory.
        path: PathBuf,
    },
    /// Another process uses the directory.
    #[error("{} is in use by a node or by another recovery; stop it first", .path.display())]
    InUse {
        /// The directory.
        path: PathBuf,
    },
    /// Two directories are of the same member.
    #[error("{} and {} are both of member {}; give each member once", .paths.0.display(), .paths.1.display(), .member.0)]
    SameMember {
        /// The directories.
        paths: (PathBuf, PathBuf),
        /// The member.
        member: NodeId,
    },
    /// Two directories are of different clusters.
    #[error(
        "{} belongs to cluster {}, but {} to cluster {}; give only members of one cluster",
        .paths.0.display(), ClusterId(.clusters.0), .paths.1.display(), ClusterId(.clusters.1)
    )]
    OtherCluster {
        /// The directories.
        paths: (PathBuf, PathBuf),
        /// Their clusters.
        clusters: (u128, u128),
    },
    /// No survivor has a usable state or entry.
    #[error("no entry can be read{}; restore a backup onto empty directories for all members, unless another member still has its data", .damage.iter().map(|line| format!(": {line}")).collect::<String>())]
    Nothing {
        /// The damaged files.
        damage: Vec<String>,
    },
    /// The directory cannot be used.
    #[error("{}: {source}", .path.display())]
    Directory {
        /// The directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// An identity file cannot be read or written.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// A log cannot be read.
    #[error(transparent)]
    Log(#[from] WalError),
    /// A snapshot cannot be read or written.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The state cannot be rebuilt.
    #[error(transparent)]
    State(#[from] StateMachineError),
    /// The new state cannot be written.
    #[error(transparent)]
    Restore(#[from] BackupError),
    /// The plan [has a loss](Plan::has_loss) that was not accepted.
    #[error(
        "values or entries are damaged on every survivor or may be missing at the end of a log, and their loss was not accepted; nothing was changed"
    )]
    Loss,
    /// The cluster was [following](crate::follow) a source, and has only a part of its snapshot.
    #[error(
        "the cluster was loading a snapshot of its source, so it lacks keys; start its members with empty data directories, or restore a backup"
    )]
    Loading,
    /// The identity file and its copy are damaged.
    #[error("the identity file in {} and its copy are damaged; restore it from a copy of this directory, or recover without it", .path.display())]
    NoIdentity {
        /// The directory.
        path: PathBuf,
    },
}

impl From<StoreError> for RecoveryError {
    fn from(error: StoreError) -> Self {
        Self::State(error.into())
    }
}

impl RecoveryError {
    /// Whether a step does not fit on the disk.
    #[must_use]
    pub fn is_lack_of_space(&self) -> bool {
        let (Self::Directory { source, .. } | Self::State(StateMachineError { source, .. })) = self else {
            return false;
        };
        source.kind() == ErrorKind::StorageFull
    }
}

#[doc(hidden)]
impl Damage for RecoveryError {
    fn damage(&self) -> Option<String> {
        match self {
            Self::Log(error) => error.damage(),
            Self::Snapshot(error) => error.damage(),
            Self::State(error) => error.damage(),
            _ => None,
        }
    }
}

/// The variants here are released, so they cannot be those of the engine.
impl From<recovery::RecoveryError> for RecoveryError {
    fn from(error: recovery::RecoveryError) -> Self {
        use recovery::RecoveryError as Engine;
        match error {
            Engine::NoMember { path } => Self::NoMember { path },
            Engine::Recovered { path } => Self::Recovered { path },
            Engine::InUse { path } => Self::InUse { path },
            Engine::SameMember { paths, member } => Self::SameMember { paths, member },
            Engine::OtherCluster { paths, clusters } => Self::OtherCluster { paths, clusters },
            Engine::Nothing { damage } => Self::Nothing { damage },
            Engine::Directory { path, source } => Self::Directory { path, source },
            Engine::Identity(error) => Self::Identity(error),
            Engine::Log(error) => Self::Log(error),
            Engine::Snapshot(error) => Self::Snapshot(error),
            Engine::State(error) => Self::State(error),
            Engine::NoIdentity { path } => Self::NoIdentity { path },
            other => Self::State(StateMachineError {
                context: "recovering".to_owned(),
                source: io::Error::other(other),
            }),
        }
    }
}

/// Completes a recovery that a crash has interrupted after it was committed, and removes the temporary files of any other.
/// Call it before a node starts; otherwise the node refuses the old files. Returns whether the node is about to start for the
/// first time as the only member of a new cluster.
///
/// # Errors
/// The directory is in use, or the disk failed.
pub fn finish(dir: &DataDir) -> Result<bool, RecoveryError> {
    Ok(recovery::finish(&StoreDir(dir.clone()))?)
}

/// A recovery that is ready to be applied. It holds the locks of all directories. Dropping it leaves them as they were.
pub struct Recovery {
    plan: Plan,
    prepared: Prepared<StoreDir>,
    accepts_loss: bool,
}

impl Recovery {
    /// Reads the survivors and rebuilds the newest state. That takes space for one more store without its large values, below
    /// the store directory of one of them. Blocks.
    ///
    /// # Errors
    /// See [`RecoveryError`].
    pub fn prepare(dirs: &[DataDir], progress: Progress<'_>) -> Result<Self, RecoveryError> {
        let prepared = Prepared::new(&dirs.iter().cloned().map(StoreDir).collect::<Vec<_>>(), progress)?;
        let (follow, revision, _) = prepared.rebuilt.state.reader.follow();
        if follow.is_loading(revision) {
            return Err(RecoveryError::Loading);
        }
        Ok(Self { plan: plan(&prepared)?, prepared, accepts_loss: false })
    }

    /// Lets [`apply`](Self::apply) go on without what is [lost to damage](Plan::has_loss).
    pub const fn accept_loss(&mut self) {
        self.accepts_loss = true;
    }

    /// What [`apply`](Self::apply) would do.
    #[must_use]
    pub const fn plan(&self) -> &Plan {
        &self.plan
    }

    /// Reads the state that [`apply`](Self::apply) would keep, with its old revisions.
    #[must_use]
    pub const fn reader(&self) -> &crate::state_machine::KvReader {
        &self.prepared.rebuilt.state.reader
    }

    /// Makes the chosen survivor the only member of a new cluster, and returns that cluster's id. The other directories stay
    /// as they are. `seed` must be random. Blocks.
    ///
    /// # Errors
    /// [`RecoveryError::Loss`], or the disk failed or is full. Nothing is lost then: recover again. If that says [`RecoveryError::Recovered`], call
    /// [`finish`].
    pub fn apply(self, seed: u64, progress: Progress<'_>) -> Result<u128, RecoveryError> {
        if self.plan.has_loss() && !self.accepts_loss {
            return Err(RecoveryError::Loss);
        }
        self.prepared.apply(seed, |rebuilt, dir, staging| dir.write_state(rebuilt, staging, progress))
    }
}

/// Adds revisions and keys to the plan of the engine.
fn plan(prepared: &Prepared<StoreDir>) -> Result<Plan, StoreError> {
    let (plan, state) = (prepared.plan.clone(), &prepared.rebuilt.state);
    let report = |recovery::SurvivorReport { member, path, last, dropped, damage, .. }| SurvivorReport {
        member,
        path,
        last,
        dropped,
        damage,
    };
    Ok(Plan {
        loses_log_end: raft::internal::loses_log_end(&plan),
        had_way_back: matches!(state.reader.follow().0.phase, Phase::Mirroring | Phase::Returning),
        is_copy: !state.follow().takes_writes(),
        cluster: plan.cluster,
        configuration: plan.configuration,
        survivors: plan.survivors.into_iter().map(report).collect(),
        chosen: plan.chosen,
        safe: state.safe,
        last: state.last(),
        destroyed: plan.destroyed,
        is_complete: plan.is_complete,
        lost: state.lost()?,
        skipped: plan.skipped,
    })
}

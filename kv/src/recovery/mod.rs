//! Recovers a cluster that has lost its majority for good, from the data directories that are left.
//!
//! Raft cannot do this: without a majority nobody knows which entries were committed. So it is a decision of the operator,
//! in two steps, while the members are stopped:
//!
//! 1. [`Recovery::prepare`] reads the survivors and changes none of them. It rebuilds a state from a snapshot or a store,
//!    and applies the most up-to-date log (§3.6.1) to its end. An entry in that log may have been acknowledged, so it is
//!    kept. If it was not, its client was told that the outcome is unknown, which allows for that. The [`Plan`] says what is
//!    kept and what may be missing.
//! 2. [`Recovery::apply`] turns the directory with that log into the only member of a *new* cluster, exactly as if a
//!    [backup](crate::backup) of the rebuilt state had been restored there. So revisions jump, watches end with "compacted",
//!    sessions expire, and leases get their full time. The new cluster's id tells the old members that they were removed
//!    ([`raft::lineage`]). Other members join it as new ones.
//!
//! Each damaged value and entry is taken from whichever survivor has it. [Keys](Plan::lost) and [entries](Plan::skipped) of which no
//! copy is left are listed, and the operator must [accept](Recovery::accept_loss) their loss. [`check`] only lists the damage in one directory.
//!
//! # Crashes
//!
//! The new state is written beside the old files. Replacing the identity file then commits the recovery. Before that, the
//! directory is still the old member's. After it, [`finish`] removes the old files, and can be repeated.

#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing))]

mod check;
mod containment;
mod log;
mod new_state;
mod rebuild;
mod scratch;
mod survivor;
mod switch;
pub(crate) mod values;

use std::collections::BTreeSet;
use std::fmt;
use std::io::{self, ErrorKind};
use std::path::PathBuf;

use raft::core::{Configuration, Index, LogId, NodeId};
use raft::disk::{DirLock, SharedDisk};
use raft::identity::{ClusterId, IdentityError};
use raft::snapshot::SnapshotError;
use raft::state_machine::StateMachineError;
use raft::wal::WalError;

use crate::backup::{BackupError, DamagedVersion, REVISION_BUMP};
use crate::command::Revision;
use crate::state_machine::KvOptions;
use crate::store::StoreError;
pub use check::{Finding, check};
pub(crate) use containment::{is_contained, outline, stored_voters};
use rebuild::Rebuilt;
use survivor::Survivor;
pub use switch::finish;

/// Records in a data directory that the last start was asked to recover.
pub(crate) const REQUEST_FILE: &str = "FORCED";

/// Is told what a long step is doing, about once per MiB.
pub type Progress<'a> = &'a mut dyn FnMut(fmt::Arguments<'_>);

/// The data directory of a member that does not run.
#[derive(Clone)]
pub struct DataDir {
    disk: SharedDisk,
    path: PathBuf,
    kv: KvOptions,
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

    pub(crate) fn place(&self) -> (&dyn raft::disk::Disk, &std::path::Path) {
        (&*self.disk, &self.path)
    }

    fn failed(&self) -> impl Fn(io::Error) -> RecoveryError {
        |source| RecoveryError::Directory { path: self.path.clone(), source }
    }

    fn lock(&self) -> Result<DirLock, RecoveryError> {
        self.disk.lock_dir(&self.path).map_err(|error| match error.kind() {
            ErrorKind::WouldBlock => RecoveryError::InUse { path: self.path.clone() },
            _ => self.failed()(error),
        })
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
    /// Whether damage costs keys or entries. The operator must then [accept](Recovery::accept_loss) that.
    #[must_use]
    pub const fn has_loss(&self) -> bool {
        !self.lost.is_empty() || !self.skipped.is_empty()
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
    #[error("no entry can be read{}; restore a backup", .damage.iter().map(|line| format!(": {line}")).collect::<String>())]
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
        "values or entries are damaged on every survivor, and their loss was not accepted; nothing was changed"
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

    /// Describes the damage, if a file was read and found damaged. A recovery does without such a file. After any other
    /// error it ends, because the data may still be good.
    fn damage(&self) -> Option<String> {
        let at = |path: &PathBuf, offset, reason| {
            format!("{} is damaged at offset {offset} ({reason})", path.display())
        };
        match self {
            Self::Log(WalError::Corrupt { path, offset, reason })
            | Self::Snapshot(SnapshotError::Corrupt { path, offset, reason }) => {
                Some(at(path, offset, reason))
            }
            Self::Log(WalError::Decayed(fault)) => Some(at(&fault.path, &fault.offset, &fault.reason)),
            Self::Log(WalError::Missing { dir }) => Some(format!("there is no log in {}", dir.display())),
            Self::State(error) => {
                matches!(error.source.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof)
                    .then(|| error.to_string())
            }
            _ => None,
        }
    }
}

/// A recovery that is ready to be applied. It holds the locks of all directories. Dropping it leaves them as they were.
pub struct Recovery {
    plan: Plan,
    rebuilt: Rebuilt,
    chosen: Survivor,
    _others: Vec<Survivor>,
    accepts_loss: bool,
}

impl Recovery {
    /// Reads the survivors and rebuilds the newest state. That takes space for one more store without its large values, below
    /// the store directory of one of them. Blocks.
    ///
    /// # Errors
    /// See [`RecoveryError`].
    pub fn prepare(dirs: &[DataDir], progress: Progress<'_>) -> Result<Self, RecoveryError> {
        let mut survivors = survivor::read_all(dirs, progress)?;
        let rebuilt = rebuild::best(&mut survivors, progress)?;
        let (follow, revision, _) = rebuilt.reader.follow();
        if follow.is_loading(revision) {
            return Err(RecoveryError::Loading);
        }
        let chosen = survivors.remove(rebuilt.survivor);
        let mut all: Vec<&Survivor> = survivors.iter().collect();
        all.insert(rebuilt.survivor, &chosen);
        let plan = plan(&all, &chosen, &rebuilt)?;
        Ok(Self { plan, rebuilt, chosen, _others: survivors, accepts_loss: false })
    }

    /// Lets [`apply`](Self::apply) go on without what is [lost](Plan::lost) and [skipped](Plan::skipped).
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
        &self.rebuilt.reader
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
        switch::to_new_cluster(&self.chosen, self.rebuilt, seed, progress)
    }
}

fn plan(survivors: &[&Survivor], chosen: &Survivor, rebuilt: &Rebuilt) -> Result<Plan, StoreError> {
    let Rebuilt { safe, last, ref configurations, .. } = *rebuilt;
    let log = chosen.log_of_kind(rebuilt.is_mended);
    let kept = |index| log?.term_at(index).filter(|_| index <= last.entry.index);
    let report = |survivor: &&Survivor| SurvivorReport {
        member: survivor.identity.member,
        path: survivor.dir.path.clone(),
        last: survivor.last(),
        dropped: survivor.entries_after(safe.entry.index).filter(|id| kept(id.index) != Some(id.term)).count()
            as u64,
        damage: survivor.damage.clone(),
    };
    let newest = survivors.iter().map(|survivor| survivor.newest_ever(safe.entry)).max();
    let destroyed = newest.filter(|newest| *newest > last.entry);
    // A damaged log knows how far it had come, which counts for `destroyed`.
    let witnesses: BTreeSet<NodeId> =
        survivors.iter().filter(|it| it.log.is_some()).map(|it| it.identity.member).collect();
    // Whatever was committed next needed a majority of one of these sets of voters: the configuration after a known one
    // is joint with it, or is its new half (§4.3).
    let mut halves = configurations.iter().flat_map(|it| [&it.voters, &it.voters_outgoing]);
    let needs_witness = |voters: &BTreeSet<NodeId>| voters.difference(&witnesses).count() <= voters.len() / 2;
    Ok(Plan {
        is_copy: !rebuilt.follow().takes_writes(),
        cluster: chosen.record.cluster,
        configuration: configurations.last().cloned().unwrap_or_default(),
        survivors: survivors.iter().map(report).collect(),
        chosen: chosen.identity.member,
        safe,
        last,
        destroyed,
        is_complete: destroyed.is_none()
            && (halves.all(needs_witness) || raft::mutant!("recover-overclaims")),
        lost: rebuilt.lost()?,
        skipped: rebuilt.skipped.clone(),
    })
}

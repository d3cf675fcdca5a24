//! Why a recovery fails, and which failures are damage that it can do without.

use std::fmt;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use crate::core::{Index, NodeId};
use crate::identity::{ClusterId, IdentityError};
use crate::snapshot::SnapshotError;
use crate::state_machine::StateMachineError;
use crate::supervisor::decide::Objection;
use crate::wal::WalError;

/// A recovery is not possible. The message is one line for the operator.
#[derive(thiserror::Error)]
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
    /// The identity file and its copy are damaged.
    #[error("the identity file in {} and its copy are damaged; restore it from a copy of this directory, or recover without it", .path.display())]
    NoIdentity {
        /// The directory.
        path: PathBuf,
    },

    /// Entries are damaged on every survivor or may be missing at the end of a log, and their loss was not accepted.
    #[error(
        "entries are damaged on every survivor or may be missing at the end of a log, and their loss was not accepted; see the plan; nothing was changed"
    )]
    Loss {
        /// The entries that would be left out. Those after the last kept one are not listed.
        skipped: Vec<Index>,
    },
    /// Other members answer, and a recovery would do harm.
    #[error("the recovery is refused, and nothing was changed: {0}")]
    Refused(Objection),
    /// The other members could not find this recovery.
    #[error("cannot listen for peers on {address}: {source}; stop what uses that port")]
    Listen {
        /// The address.
        address: String,
        /// The cause.
        source: io::Error,
    },
    /// The program has a bug.
    #[error("the thread `recovery` has panicked; its message says where and why")]
    Panicked,
    /// A removed member was interrupted while it quarantined its files. Its next start would quarantine the recovered ones.
    #[error(
        "{} has a folder {}, into which a removed member has begun to move its files. A start with self-healing finishes that, and \
         joins as a new member. To check or recover the old member instead: if that folder has no file `identity`, move the files back, \
         and remove it. If it has one, it is a whole data directory: move it elsewhere, and use it there",
        .path.display(), crate::datadir::QUARANTINE_BEGUN
    )]
    PartlyQuarantined {
        /// The directory.
        path: PathBuf,
    },
    /// Two survivors have committed different entries, so neither log contains the other's writes.
    #[error(
        "{} and {} have committed different entries, as after a disk was put back to an earlier state; `raftkv conflict` compares them; \
         give only the directories of the side that is to go on",
        .paths.0.display(), .paths.1.display()
    )]
    OtherHistory {
        /// The directories.
        paths: (PathBuf, PathBuf),
    },
}

/// The message, because this is how a program ends if its `main` returns the error.
impl fmt::Debug for RecoveryError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// An error that may be damage to a file.
pub trait Damage {
    /// Describes the damage, if a file was read and found damaged. A recovery does without such a file. After any other
    /// error it ends, because the data may still be good.
    fn damage(&self) -> Option<String>;
}

fn at(path: &Path, offset: u64, reason: &dyn fmt::Display) -> String {
    format!("{} is damaged at offset {offset} ({reason})", path.display())
}

impl Damage for WalError {
    fn damage(&self) -> Option<String> {
        match self {
            Self::Corrupt { path, offset, reason } => Some(at(path, *offset, reason)),
            Self::Decayed(fault) => Some(at(&fault.path, fault.offset, &fault.reason)),
            Self::Missing { dir } => Some(format!("there is no log in {}", dir.display())),
            _ => None,
        }
    }
}

impl Damage for SnapshotError {
    fn damage(&self) -> Option<String> {
        let Self::Corrupt { path, offset, reason } = self else { return None };
        Some(at(path, *offset, reason))
    }
}

impl Damage for StateMachineError {
    fn damage(&self) -> Option<String> {
        matches!(self.source.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof)
            .then(|| self.to_string())
    }
}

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

//! Why a member does not start, or does not go on.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use super::decide::{DeadEnd, Objection, REFUSALS_MAX};
use crate::datadir::HaltMarker;
use crate::node::StartError;

/// Why a self-healing member does not start, or does not go on. Its files stay in place.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum HealingError {
    /// The list of members cannot be used.
    #[error(transparent)]
    List(#[from] ListError),
    /// Two clusters have histories between which a person must choose. Starting again does not help.
    #[error("{}", .hold.explain(.path))]
    Conflict {
        /// The data directory.
        path: PathBuf,
        /// Where the other side is, and how it differs.
        hold: HaltMarker,
    },
    /// The data directory belongs to another cluster than the one that the member is limited to.
    #[error("{reason}; correct that setting or the data directory {}", .path.display())]
    OtherCluster {
        /// The data directory.
        path: PathBuf,
        /// Names the cluster of the data, in one line.
        reason: String,
    },
    /// The backup cannot be restored.
    #[error(transparent)]
    Restore(io::Error),
    /// The node does not start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// Another process runs as this member. It has no leader, or the two have started together.
    #[error(
        "the same member already runs at {}, from another copy of this data directory. Only one may run: keep the copy that has \
         worked in the cluster last, and stop the other one for good. A new member needs an empty directory",
        .address.escape_debug()
    )]
    Twin {
        /// The data directory.
        path: PathBuf,
        /// Where the other process has answered.
        address: String,
    },
}

/// The message, because this is how a program ends if its `main` returns the error.
impl fmt::Debug for HealingError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// For functions whose error was released without these cases.
impl From<HealingError> for StartError {
    fn from(error: HealingError) -> Self {
        match error {
            HealingError::Start(error) => error,
            HealingError::List(_) | HealingError::Restore(_) => Self::Options(error.to_string()),
            HealingError::Conflict { ref path, .. }
            | HealingError::OtherCluster { ref path, .. }
            | HealingError::Twin { ref path, .. } => {
                Self::DataDir { path: path.clone(), source: io::Error::other(error) }
            }
        }
    }
}

/// What is wrong with a list of members.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ListError {
    /// The function that reads it has failed.
    #[error(transparent)]
    Unreadable(Arc<io::Error>),
    /// It lacks the member with this name.
    #[error("the list of members does not name {}", .0.escape_debug())]
    Unlisted(String),
    /// A name or an address is empty, or has a control character.
    #[error("the list of members has {name:?} at {address:?}; each needs a name and an address of one line")]
    Invalid {
        /// The name.
        name: String,
        /// The address.
        address: String,
    },
    /// Two members have the same name or address.
    #[error(
        "the list of members has {} at {} and {} at {}; each needs a name and an address of its own",
        .names[0], .addresses[0], .names[1], .addresses[1]
    )]
    Duplicate {
        /// Their names.
        names: [String; 2],
        /// Their addresses.
        addresses: [String; 2],
    },
}

impl From<io::Error> for ListError {
    fn from(error: io::Error) -> Self {
        Self::Unreadable(Arc::new(error))
    }
}

/// Why the node of a program did not start.
pub trait StartFailure: From<StartError> + From<HealingError> + fmt::Display {
    /// The error of its consensus or storage, if it is one.
    fn start_error(&self) -> Option<&StartError>;

    /// Whether it could not listen on one of its ports.
    fn is_of_listening(&self) -> bool {
        matches!(self.start_error(), Some(StartError::Listen { .. }))
    }
}

impl StartFailure for HealingError {
    fn start_error(&self) -> Option<&StartError> {
        let Self::Start(error) = self else { return None };
        Some(error)
    }
}

/// Why [`run`](super::run()) has no node, and starts none. The member's files stay in place.
#[derive(Debug, thiserror::Error)]
pub enum Failure<E> {
    /// The operator's flags do not fit the data directory or the cluster.
    #[error("{0}")]
    Prepare(PrepareError),
    /// The member halts after a split brain, or cannot use its list or its disk.
    #[error("{0}")]
    Supervisor(HealingError),
    /// The program's node does not start.
    #[error("{0}")]
    Node(E),
}

impl<E> From<HealingError> for Failure<E> {
    fn from(error: HealingError) -> Self {
        Self::Supervisor(error)
    }
}

impl<E> From<StartError> for Failure<E> {
    fn from(error: StartError) -> Self {
        Self::Supervisor(error.into())
    }
}

impl<E: StartFailure> StartFailure for Failure<E> {
    fn start_error(&self) -> Option<&StartError> {
        let Self::Node(error) = self else { return None };
        error.start_error()
    }

    fn is_of_listening(&self) -> bool {
        matches!(self, Self::Node(error) if error.is_of_listening())
    }
}

/// Why a process ends before its first node.
#[derive(Debug, thiserror::Error)]
pub enum PrepareError {
    /// It would wait for ever.
    #[error(transparent)]
    DeadEnd(#[from] DeadEnd),
    /// It is told to bootstrap a cluster that exists.
    #[error("a cluster runs at {address}, and this node is not its member")]
    ClusterExists {
        /// Where a member answers.
        address: String,
    },
    /// It is about to begin a cluster without a listed node, which rejects its handshake.
    #[error(
        "{0}; correct this member's TLS settings for peers, or stop that node first. If that address is no member's any more, take it off the list, and after a recovery also out of `restore/former-peers` in the data directory"
    )]
    Unidentified(Objection),
    /// Its list may be half-written, and it would bootstrap a cluster of too few members.
    #[error(
        "--initial-cluster-file has changed since the start, and may have been incomplete. So this node forms no new cluster. Start it again"
    )]
    PartialList,
    /// It would be one of two clusters at the listed addresses.
    #[error(
        "this member would begin a cluster of its own, because its restore or its list names only it. But at the listed addresses a \
         cluster works, or one calls, another member begins one, or a node rejects its TLS settings. To join a cluster that works, use \
         an empty data directory, and add this member there. To restore the backup, stop all other members first"
    )]
    NotAlone,
    /// Its restore was refused too often, and the cluster that has refused it may only be silent.
    #[error(
        "this member has found another cluster at its last starts, or another member that begins one. So it no longer tries to begin \
         its own. If that cluster works, join it with an empty data directory. To go on with the backup instead, stop all members that \
         this one's restore has not named, and move their data directories elsewhere, or there will be two clusters. Then delete {}, \
         also on the other named members, start these, and add the rest as new members",
        path.display()
    )]
    GivenUp {
        /// The file that counts the refusals.
        path: PathBuf,
    },
    /// It would bootstrap an empty cluster beside the files of an earlier one.
    #[error(
        "{} has a folder removed-*, which may be the only copy of a cluster's data, so this node forms no empty cluster. Let it join \
         that cluster, make the folder its data directory and recover from it, or move the folder elsewhere",
        path.display()
    )]
    Quarantine {
        /// The data directory.
        path: PathBuf,
    },
    /// It is forced to begin a new cluster, and has nothing to begin with.
    #[error(
        "--force-new-cluster is refused: {} holds no data; correct --data-dir, or remove the flag from a new member",
        .path.display()
    )]
    ForcedWithoutData {
        /// The data directory.
        path: PathBuf,
    },
    /// A forced recovery is refused.
    #[error("--force-new-cluster is refused: {0}. After at most {REFUSALS_MAX} refusals the flag is ignored")]
    Refused(RecoveryRefusal),
    /// A recovery has failed.
    #[error(transparent)]
    Recovery(io::Error),
    /// The list of members cannot be used.
    #[error(transparent)]
    List(#[from] ListError),
    /// The data directory or the port cannot be used.
    #[error(transparent)]
    Start(#[from] StartError),
}

/// Why a start does not recover the data directory at `path`.
#[derive(Debug)]
pub enum RecoveryRefusal {
    /// A person must accept what damage has taken.
    Loss { path: PathBuf },
    /// Its state cannot be rebuilt, and other members answer.
    Unable { error: io::Error, is_shared: bool },
    /// The pre-flight check speaks against it. `is_shared`: another member was told to recover too.
    Objection { path: PathBuf, objection: Objection, is_shared: bool },
}

impl RecoveryRefusal {
    pub(super) const fn objection(&self) -> Option<&Objection> {
        match self {
            Self::Objection { objection, .. } => Some(objection),
            Self::Loss { .. } | Self::Unable { .. } => None,
        }
    }

    pub(super) const fn is_shared(&self) -> bool {
        matches!(self, Self::Objection { is_shared: true, .. } | Self::Unable { is_shared: true, .. })
    }
}

impl fmt::Display for RecoveryRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unable { error, .. } => write!(
                f,
                "other members answer, and may be a majority with this one, which cannot recover alone: {error}"
            ),
            Self::Loss { path } => {
                write!(
                    f,
                    "values or entries are lost to damage; `raftkv recover {}` shows what can be kept",
                    path.display()
                )
            }
            Self::Objection { path, objection, is_shared } => {
                write!(f, "{objection}; {}", advice(objection, *is_shared, path))
            }
        }
    }
}

/// What the operator can do about a refused recovery of the directory at `path`.
fn advice(objection: &Objection, is_shared: bool, path: &Path) -> String {
    const RECOVER_ALL: &str = "remove the flag. If they elect no leader, stop them, and give all of their directories to `raftkv recover`";
    match objection {
        // If this directory is stale, the members that answer may be no majority, and have newer writes. So never advise
        // recovering it alone.
        Objection::Majority { .. } => RECOVER_ALL.to_owned(),
        Objection::Led { .. } | Objection::OldCluster { .. } if is_shared => RECOVER_ALL.to_owned(),
        Objection::Led { .. } => {
            "remove the flag. To recover all the same, stop the others, and give all directories to `raftkv recover`".to_owned()
        }
        Objection::OldCluster { .. } => "remove the flag, or stop the others first".to_owned(),
        Objection::Unidentified { .. } => {
            "correct this member's TLS settings for peers, or stop that node first".to_owned()
        }
        Objection::Called => {
            "remove the flag, or correct the list. If the majority is really lost, `raftkv recover` ignores calls".to_owned()
        }
        Objection::Twin { .. } => {
            "that one may have writes which this directory lacks, so keep it and empty this one. Stop it only if you know that it is the older copy".to_owned()
        }
        Objection::SurvivorAhead { .. } => {
            "remove the flag, and recover that member instead. If it cannot recover, stop it, and give both directories to `raftkv recover`".to_owned()
        }
        Objection::Recovered { .. } if is_shared => "remove the flag".to_owned(),
        Objection::Recovered { .. } | Objection::MoreUpToDate { .. } => format!(
            "remove the flag. Without self-healing, move the files in {} elsewhere, and add this node to the recovered \
             cluster. Keep them: they may have writes that the recovery lacks",
            path.display()
        ),
    }
}

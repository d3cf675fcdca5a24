//! Why a self-healing member does not start, or does not go on.

use std::path::PathBuf;
use std::sync::Arc;
use std::{fmt, io};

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
    #[error("{reason}; correct that setting or the data directory")]
    OtherCluster {
        /// The data directory.
        path: PathBuf,
        /// Both clusters, in one line.
        reason: String,
    },
    /// The backup cannot be restored.
    #[error(transparent)]
    Restore(io::Error),
    /// The node does not start.
    #[error(transparent)]
    Start(#[from] StartError),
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
            HealingError::Conflict { ref path, .. } | HealingError::OtherCluster { ref path, .. } => {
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

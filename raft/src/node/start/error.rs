//! Errors that prevent a node from starting.

use std::fmt;
use std::path::PathBuf;

use crate::core::LogId;
use crate::formation::FormationError;
use crate::identity::IdentityError;
use crate::snapshot::{Origin, SnapshotError};
use crate::state_machine::StateMachineError;
use crate::wal::WalError;

/// Why a node did not start. Each message says what failed and how to fix it.
#[derive(thiserror::Error)]
pub enum StartError {
    /// The data directory cannot be used.
    #[error("data directory {}: {source}", .path.display())]
    DataDir {
        /// The directory.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// Another node uses the data directory.
    #[error(
        "data directory {} is in use by another process, or by a node in this one that was not shut down; stop it, or \
         choose another directory",
        .path.display()
    )]
    Locked {
        /// The directory.
        path: PathBuf,
    },
    /// The node cannot listen on its address for peers.
    #[error("cannot listen for peers on {address}: {source}; choose another port, or stop what uses it")]
    Listen {
        /// The address.
        address: String,
        /// The cause.
        source: std::io::Error,
    },
    /// The identity file cannot be used.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The cluster cannot be formed.
    #[error(transparent)]
    Formation(#[from] FormationError),
    /// The log cannot be used.
    #[error(transparent)]
    Wal(#[from] WalError),
    /// The snapshots cannot be used.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The state machine cannot be opened.
    #[error(transparent)]
    StateMachine(#[from] StateMachineError),
    /// The store of a single-node cluster lacks entries that neither the log nor a snapshot contains.
    #[error(
        "the store contains entries up to {store} only, the log starts after {log}, and no snapshot fills the gap; \
         no other member has the missing entries: keep this directory, and recover from it or restore a backup into an empty directory"
    )]
    StoreBehindLog {
        /// The last entry in the store.
        store: LogId,
        /// The entry before the log's first.
        log: LogId,
    },
    /// The cluster was restored from a backup, but this member does not have that backup.
    #[error(
        "the cluster was restored from {origin}, but {} does not contain it: restore this member from the same file, \
         into an empty directory, and form the cluster again",
        .dir.display()
    )]
    OriginMissing {
        /// The directory that should contain the backup.
        dir: PathBuf,
        /// The backup that the cluster was restored from.
        origin: Origin,
    },
    /// The node, or the function that opens the state machine, has a bug.
    #[error("cannot open the data directory: {0}")]
    Panicked(String),
    /// The options contradict each other.
    #[error("the configuration is invalid: {0}")]
    Options(String),
}

/// The message, because this is how a program ends if its `main` returns the error or it calls `unwrap`.
impl fmt::Debug for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

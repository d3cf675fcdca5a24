//! Errors of the log. Each message says what to do.

use std::io;
use std::path::{Path, PathBuf};

use super::{Fault, WalIdentity};

fn unknown_format(found: u32, known: u32) -> String {
    if found == known {
        return "was written by raftkv 0.1.0 (fc3e643); start its node with this release, which upgrades it"
            .to_owned();
    }
    crate::release::unknown_format(found, known)
}

/// The log cannot be opened, or can no longer be trusted.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    /// A disk call failed. No further calls succeed, and the node must stop (rule 2).
    #[error("cannot {operation} {}: {source}; the node stops: check the disk and start it again", .path.display())]
    Io {
        /// The operation that failed.
        operation: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// An earlier call failed, so nobody knows what is durable (rule 2).
    #[error("the log cannot be used after an earlier error ({cause}); start the node again")]
    Poisoned {
        /// The first error.
        cause: String,
    },
    /// The log is missing. It is never treated as empty, because that would forget votes.
    #[error(
        "no log in {}; if this node had one, keep its other files. If the other members have a leader, remove this one and add it \
         again under a new id, with another directory; otherwise stop all members and run `raftkv recover` with all their data \
         directories", .dir.display()
    )]
    Missing {
        /// The log's directory.
        dir: PathBuf,
    },
    /// A new log was requested where one with content exists.
    #[error("{} already holds a log; use another data directory", .dir.display())]
    AlreadyExists {
        /// The log's directory.
        dir: PathBuf,
    },
    /// A running node changes the log faster than it can be read.
    #[error("{} changes while it is read, because its node is running; try again, or stop the node", .dir.display())]
    Changing {
        /// The log's directory.
        dir: PathBuf,
    },
    /// The log belongs to another cluster, member or incarnation.
    #[error(
        "{} belongs to {found}, but this node is {expected}; check the data directory in the configuration",
        .path.display()
    )]
    WrongIdentity {
        /// The file.
        path: PathBuf,
        /// The owner of the file.
        found: WalIdentity,
        /// This node.
        expected: WalIdentity,
    },
    /// The log has a format that this build does not support. If both versions are equal, it is the log of fc3e643,
    /// whose segments have no configurations: see [`StoredLog`](super::StoredLog).
    #[error("{} {}", .path.display(), unknown_format(*.found, *.known))]
    UnknownFormat {
        /// The file.
        path: PathBuf,
        /// The version of the file.
        found: u32,
        /// The version that this build supports.
        known: u32,
    },
    /// Damage in an older segment, found while the node runs. If the background check found it, no further calls
    /// succeed.
    #[error(
        "{} is damaged at offset {}: {}; the node stops: start it again, and it gets the lost entries from the other \
         members; check the disk", .0.path.display(), .0.offset, .0.reason
    )]
    Decayed(Fault),
    /// Durable data is damaged, and the node cannot repair it: the vote is lost too, or no other member has the lost
    /// entries. Nothing was changed.
    #[error(
        "{} is damaged at offset {offset}: {reason}; this node may have lost entries that it acknowledged, so it does \
         not start; keep its files. If the other members have a leader, remove this one and add it again under a new id, with \
         another directory; otherwise stop all members and run `raftkv recover` with all their data directories", .path.display()
    )]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// The offset in the file.
        offset: u64,
        /// A description of the damage.
        reason: String,
    },
}

/// Adds the operation and the path to an I/O error.
pub(super) trait Context<T> {
    fn during(self, operation: &'static str, path: &Path) -> Result<T, WalError>;
}

impl<T> Context<T> for io::Result<T> {
    fn during(self, operation: &'static str, path: &Path) -> Result<T, WalError> {
        self.map_err(|source| WalError::Io { operation, path: path.to_owned(), source })
    }
}

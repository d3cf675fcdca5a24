//! Errors of snapshot files. Each message says what to do.

use std::io;
use std::path::{Path, PathBuf};

use super::format::{Fault, VERSION};
use crate::core::LogId;
use crate::disk::{File, read_despite_damage};

/// The reason for a bad sector.
pub(super) const UNREADABLE: &str = "it cannot be read";

/// What has probably caused the failure of a disk call.
fn suspect(error: &io::Error) -> &'static str {
    if error.kind() == io::ErrorKind::NotFound { "path" } else { "disk" }
}

/// A snapshot cannot be written, read or accepted.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// A disk call failed.
    #[error("cannot {operation} {}: {source}; check the {}", .path.display(), suspect(.source))]
    Io {
        /// The operation that failed.
        operation: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The file is truncated or damaged. It is never installed.
    #[error("{} is damaged at offset {offset}: {reason}; check the disk", .path.display())]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// The offset in the file.
        offset: u64,
        /// A description of the damage.
        reason: String,
    },
    /// The file has a format that this build does not support.
    #[error("{} {}", .path.display(), crate::release::unknown_format(*.found, VERSION))]
    UnknownFormat {
        /// The file.
        path: PathBuf,
        /// Its version.
        found: u32,
    },
    /// The snapshot belongs to another cluster.
    #[error("{} belongs to cluster {found:032x}, not to {expected:032x}; check the data directory", .path.display())]
    WrongCluster {
        /// The file.
        path: PathBuf,
        /// The cluster in the file.
        found: u128,
        /// This node's cluster.
        expected: u128,
    },
    /// A peer sent something other than the snapshot that it announced. The transfer is dropped, and can start again.
    #[error("frame {frame} of a snapshot from a peer is invalid: {reason}; the transfer is dropped")]
    BadTransfer {
        /// The number of the frame, from 0.
        frame: u64,
        /// What is wrong with it.
        reason: String,
    },
    /// The state turned out to be wrong while the snapshot was written.
    #[error("the snapshot {meta} contains a wrong state; it is discarded")]
    WrongState {
        /// The snapshot's last entry.
        meta: LogId,
    },
    /// A transfer or writer was used again after an error, or committed before it was complete.
    #[error("the snapshot {meta} is incomplete, or an earlier step failed; start again")]
    Incomplete {
        /// The snapshot's last entry.
        meta: LogId,
    },
}

impl SnapshotError {
    /// Whether the content of the file is invalid, or has a bad sector. An unknown format is not damage.
    #[must_use]
    pub const fn is_damage(&self) -> bool {
        matches!(self, Self::Corrupt { .. })
    }

    pub(crate) fn is_out_of_space(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == std::io::ErrorKind::StorageFull)
    }

    /// Whether the damage is a bad sector. Its data may be intact, and readable later.
    #[must_use]
    pub fn is_unreadable(&self) -> bool {
        matches!(self, Self::Corrupt { reason, .. } if reason == UNREADABLE)
    }

    pub(super) fn in_file(fault: Fault, path: &Path, offset: u64, expected: u128) -> Self {
        let path = path.to_owned();
        match fault {
            Fault::Version(found) => Self::UnknownFormat { path, found },
            Fault::Cluster(found) => Self::WrongCluster { path, found, expected },
            Fault::Damaged(reason) => Self::Corrupt { path, offset, reason: reason.to_owned() },
        }
    }

    pub(super) fn in_transfer(fault: Fault, frame: u64) -> Self {
        let reason = match fault {
            Fault::Version(found) => format!("format version {found} is not supported"),
            Fault::Cluster(found) => format!("it belongs to cluster {found:032x}"),
            Fault::Damaged(reason) => reason.to_owned(),
        };
        Self::BadTransfer { frame, reason }
    }
}

/// Like [`File::read_at`]. A bad sector is damage.
pub(super) fn read_at(
    file: &dyn File,
    path: &Path,
    buf: &mut [u8],
    offset: u64,
) -> Result<usize, SnapshotError> {
    let read = read_despite_damage(file, buf, offset).during("read", path)?;
    match read.unreadable.first() {
        Some(bad) => Err(SnapshotError::in_file(Fault::Damaged(UNREADABLE), path, bad.start, 0)),
        None => Ok(read.bytes),
    }
}

/// Adds the operation and the path to an I/O error, unless it has them.
pub(super) trait Context<T> {
    fn during(self, operation: &'static str, path: &Path) -> Result<T, SnapshotError>;
}

impl<T> Context<T> for io::Result<T> {
    fn during(self, operation: &'static str, path: &Path) -> Result<T, SnapshotError> {
        let named = |source| SnapshotError::Io { operation, path: path.to_owned(), source };
        self.map_err(|error| error.downcast().unwrap_or_else(named))
    }
}

impl From<SnapshotError> for io::Error {
    fn from(error: SnapshotError) -> Self {
        let kind = match &error {
            SnapshotError::Io { source, .. } => source.kind(),
            SnapshotError::UnknownFormat { .. } => io::ErrorKind::Unsupported,
            _ => io::ErrorKind::InvalidData,
        };
        Self::new(kind, error)
    }
}

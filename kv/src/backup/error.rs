//! Errors of backups.

use std::path::{Path, PathBuf};

use raft::snapshot::SnapshotError;

use crate::store::StoreError;

/// A backup cannot be read or restored. The message is one line for the operator.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The file was read, and is not what was written.
    #[error("the backup {} is damaged at offset {offset} ({reason}); use another copy", .path.display())]
    Damaged {
        /// The backup file.
        path: PathBuf,
        /// Where in the file.
        offset: u64,
        /// What is wrong there.
        reason: String,
    },
    /// The file cannot be opened, or has another format.
    #[error(transparent)]
    Snapshot(SnapshotError),
    /// The state in the backup is malformed, or cannot be read or written.
    #[error("{}: {source}", .path.display())]
    State {
        /// The backup file.
        path: PathBuf,
        /// The cause.
        source: StoreError,
    },
    /// The data directory holds other files.
    #[error("{} is not empty; choose an empty directory to restore into, and keep logs and other files outside of it", .path.display())]
    NotEmpty {
        /// The data directory.
        path: PathBuf,
    },
    /// Another process uses the data directory.
    #[error("{} is in use by a node or by another restore; stop it first", .path.display())]
    InUse {
        /// The data directory.
        path: PathBuf,
    },
    /// The directory cannot be used.
    #[error("{}: {source}", .path.display())]
    Directory {
        /// The directory.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
}

impl BackupError {
    /// Whether the backup file was read and found damaged.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            Self::Damaged { .. } => true,
            Self::Snapshot(error) => error.is_damage(),
            Self::State { source, .. } => matches!(
                source.source.kind(),
                std::io::ErrorKind::InvalidData | std::io::ErrorKind::UnexpectedEof
            ),
            Self::NotEmpty { .. } | Self::InUse { .. } | Self::Directory { .. } => false,
        }
    }
}

impl From<SnapshotError> for BackupError {
    fn from(error: SnapshotError) -> Self {
        match error {
            SnapshotError::Corrupt { path, offset, reason } => Self::Damaged { path, offset, reason },
            error => Self::Snapshot(error),
        }
    }
}

/// An error of the state in `path`. Damage that the snapshot reader found below is reported as such.
pub(super) fn in_state(path: &Path) -> impl Fn(StoreError) -> BackupError {
    move |source| match source.source.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(SnapshotError::Corrupt { path, offset, reason }) => {
            BackupError::Damaged { path: path.clone(), offset: *offset, reason: reason.clone() }
        }
        _ => BackupError::State { path: path.to_owned(), source },
    }
}

//! Finds out whether a long job fits on its disk, before it changes anything.

use std::io::{self, ErrorKind};
use std::path::Path;

use raft::disk::{Disk, SharedDisk};

use super::error::BackupError;
use super::state::Version;
use crate::store::row::{CHECKSUM_BYTES, LARGE_VALUE_BYTES, RowRef};
use crate::store::store_bytes;
use crate::store::values::record;

const MIB: u64 = 1 << 20;
/// What a row takes besides its key and value, with its entry in a table.
const ROW_OVERHEAD_BYTES: u64 = 24;

/// The space that a state takes.
#[derive(Default)]
pub(crate) struct StateSize {
    pub(crate) row_bytes: u64,
    /// The size of the value files that must be written.
    pub(crate) file_bytes: u64,
}

impl StateSize {
    pub(crate) const fn add_row(&mut self, row: RowRef<'_>) {
        self.row_bytes += (row.key.len() + row.value.len()) as u64 + ROW_OVERHEAD_BYTES;
    }

    /// Compresses the values as a store does.
    fn of(versions: impl IntoIterator<Item = Result<Version, BackupError>>) -> Result<Self, BackupError> {
        let mut size = Self::default();
        for version in versions {
            let version = version?;
            let mut row = version.row();
            if row.value.len() >= LARGE_VALUE_BYTES {
                size.file_bytes += record::encode(row.stamp.position(), row.value).len() as u64;
                row.value = &[0; CHECKSUM_BYTES];
            }
            size.add_row(row);
        }
        Ok(size)
    }

    /// A member's snapshot and its store share the files, but each has the rows.
    fn on_disk(&self) -> u64 {
        self.file_bytes + self.row_bytes + store_bytes(self.row_bytes)
    }

    /// The space for a member with this state. It also keeps a part of its disk free, and needs some for its log.
    fn of_member(&self, free_bytes: u64) -> u64 {
        self.on_disk() + (free_bytes / 10).clamp(8 * MIB, 256 * MIB)
    }
}

/// The free space on the disk that has `dir`, or will have it.
fn free_bytes(disk: &dyn Disk, dir: &Path) -> io::Result<u64> {
    for dir in dir.ancestors().filter(|dir| !dir.as_os_str().is_empty()) {
        if disk.exists(dir)? {
            return disk.free_bytes(dir);
        }
    }
    disk.free_bytes(Path::new("."))
}

/// Fails with [`ErrorKind::StorageFull`] unless this much is free in `dir`. `what` names what needs it.
pub(crate) fn expect_space(disk: &dyn Disk, dir: &Path, what: &str, bytes: u64) -> io::Result<()> {
    let free = free_bytes(disk, dir)?;
    if bytes <= free || raft::mutant!("space-unchecked") {
        return Ok(());
    }
    let (needed, free) = (bytes.div_ceil(MIB), free / MIB);
    let text = format!("{what} needs about {needed} MiB, but only {free} MiB are free; nothing was changed");
    Err(io::Error::new(ErrorKind::StorageFull, text))
}

/// Checks that a member restored from a backup of `backup_bytes` fits into `data_dir`. If that is in doubt, it reads the backup's
/// `versions`, and compresses their values as a restore does.
///
/// # Errors
/// [`BackupError::Directory`] with [`ErrorKind::StorageFull`] and the sizes, or the first error of `versions`.
pub fn check_space<I: IntoIterator<Item = Result<Version, BackupError>>>(
    disk: &SharedDisk,
    data_dir: &Path,
    backup_bytes: u64,
    versions: impl FnOnce() -> Result<I, BackupError>,
) -> Result<(), BackupError> {
    let in_dir = |source| BackupError::Directory { path: data_dir.to_owned(), source };
    let free = free_bytes(&**disk, data_dir).map_err(in_dir)?;
    if (StateSize { row_bytes: 2 * backup_bytes, file_bytes: 0 }).of_member(free) <= free {
        return Ok(());
    }
    let size = StateSize::of(versions()?)?;
    expect_space(&**disk, data_dir, "the restored member", size.of_member(free)).map_err(in_dir)
}

/// About how much of a member's disk these versions take.
///
/// # Errors
/// The first one of `versions`.
pub fn state_bytes(
    versions: &mut dyn Iterator<Item = Result<Version, BackupError>>,
) -> Result<u64, BackupError> {
    Ok(StateSize::of(versions)?.on_disk())
}

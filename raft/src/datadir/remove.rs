//! The only code that removes files of a data directory. `cargo xtask tidy` forbids any other.
//!
//! A node removes only what a durable copy has replaced, because any file may have the last copy of an acknowledged write. So each
//! caller names the [`Replacement`], and must have made it durable before. No removal is durable until [`Disk::sync_dir`], and a
//! file that is gone already is no error.

use std::io::{self, ErrorKind};
use std::path::Path;

use crate::disk::{Disk, OpenMode, remove_tree};

/// What has the data of a file that is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Replacement {
    /// None is needed: the file is a marker, a hint or a reserve, or belongs to a node that has promised nothing.
    NoData,
    /// The files that it was made from: it is temporary, or was never completed.
    Source,
    /// Another name of the same file.
    OtherName,
    /// The live segments of the log.
    Log,
    /// A newer snapshot.
    Snapshot,
    /// The current store.
    Store,
    /// The first state of a restored or recovered cluster.
    FirstState,
    /// The members of the cluster from which the file's owner was removed.
    Cluster,
    /// Newer backups.
    Backups,
}

fn logged(path: &Path, by: Replacement, removed: io::Result<()>) -> io::Result<()> {
    match removed {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => {
            removed.inspect(|()| tracing::trace!(path = %path.display(), replacement = ?by, "removed"))
        }
    }
}

/// Removes a file.
///
/// # Errors
/// As the operating system reports them.
pub fn file(disk: &dyn Disk, path: &Path, by: Replacement) -> io::Result<()> {
    if disk.exists(path)? { logged(path, by, disk.remove_file(path)) } else { Ok(()) }
}

/// Removes a file with [`Disk::remove_large_file`].
///
/// # Errors
/// As the operating system reports them.
pub fn large_file(disk: &dyn Disk, path: &Path, by: Replacement) -> io::Result<()> {
    logged(path, by, disk.remove_large_file(path))
}

/// Frees the space of a file, under all of its names.
///
/// # Errors
/// As the operating system reports them.
pub fn content(disk: &dyn Disk, path: &Path, by: Replacement) -> io::Result<()> {
    logged(path, by, disk.open(path, OpenMode::Write).and_then(|file| file.set_len(0)))
}

/// Removes a file, or a directory with everything in it. Follows no symbolic link, and is not atomic.
///
/// # Errors
/// As the operating system reports them.
pub fn tree(disk: &dyn Disk, path: &Path, by: Replacement) -> io::Result<()> {
    if disk.exists(path)? { logged(path, by, remove_tree(disk, path)) } else { Ok(()) }
}

/// Removes a directory if it is empty.
///
/// # Errors
/// As the operating system reports them.
pub fn empty_dir(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    logged(path, Replacement::NoData, disk.remove_dir(path))
}

//! The data directory of a member: the name of every file, how a small file is replaced, and how any file is removed.
//!
//! - [`ENTRIES`] lists each name with its owner and its [`Content`], which says what is lost without it. A new file gets its line in
//!   `names.rs`. The manual's table is generated from there, and `cargo xtask tidy` refuses a literal name in a `join` elsewhere.
//! - [`replace`] changes a small file so that a crash leaves either the old or the new one.
//! - [`remove`] is the only code that removes files. Its caller says what has their data now.

pub(crate) mod former_peers;
mod full_disk;
mod halt_marker;
mod names;
mod quarantine;
mod recovery_marker;
pub mod remove;
#[cfg(test)]
mod tests;

use std::io;
use std::path::{Path, PathBuf};

use crate::disk::{Disk, OpenMode};
pub(crate) use full_disk::{is_disk_full, using_ballast};
pub use halt_marker::HaltMarker;
pub use names::*;
pub use quarantine::is_quarantine;
pub(crate) use quarantine::{has_quarantine, is_quarantine_of};
pub(crate) use recovery_marker::RecoveryMarker;
pub use recovery_marker::RecoveryRequest;
use remove::Replacement;

/// A folder with data that is a symbolic link, if `dir` has one.
#[must_use]
pub fn linked_folder(disk: &dyn Disk, dir: &Path) -> Option<PathBuf> {
    DATA_FOLDERS.into_iter().map(|name| dir.join(name)).find(|path| disk.is_symlink(path))
}

/// A folder with data that is on another file system than `dir`, if it has one.
#[must_use]
pub fn folder_on_other_disk(disk: &dyn Disk, dir: &Path) -> Option<PathBuf> {
    let device = |path: &Path| disk.inode(path).ok().flatten().map(|(device, _)| device);
    let own = device(dir)?;
    let mut folders =
        DATA_FOLDERS.map(|name| dir.join(name)).into_iter().chain([dir.join(STORE).join(VALUES)]);
    folders.find(|folder| device(folder).is_some_and(|its| its != own))
}

/// Whether a folder has nothing but what a file system puts at its mount point.
pub(crate) fn is_empty(disk: &dyn Disk, folder: &Path) -> io::Result<bool> {
    Ok(disk.list(folder)?.iter().all(|name| name == LOST_AND_FOUND))
}

/// `cp -a` copies a link, and not its files. A recovery of such a copy would erase those of the original.
pub(crate) fn expect_no_link(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    let Some(link) = linked_folder(disk, dir) else { return Ok(()) };
    Err(io::Error::other(format!(
        "{} is a symbolic link, and a recovery would erase files that another directory may share; replace the link by a copy of them",
        link.display()
    )))
}

/// Gives these files in `dir` the same new content, one after the other. Each change is atomic and durable. `staged` is the name
/// under which the content is written first.
///
/// # Errors
/// The disk failed or is full. A file may then have either content.
pub fn replace(disk: &dyn Disk, dir: &Path, staged: &str, names: &[&str], content: &[u8]) -> io::Result<()> {
    let staged = dir.join(staged);
    // A crash may have left it.
    remove::file(disk, &staged, Replacement::Source)?;
    for name in names {
        write_new(disk, &staged, content)?;
        disk.rename(&staged, &dir.join(name))?;
        disk.sync_dir(dir)?;
    }
    Ok(())
}

/// The first half of [`replace`], for a caller that must know whether an error came before the rename.
///
/// # Errors
/// The disk failed or is full.
pub fn stage(disk: &dyn Disk, staged: &Path, content: &[u8]) -> io::Result<()> {
    remove::file(disk, staged, Replacement::Source)?;
    write_new(disk, staged, content)
}

fn write_new(disk: &dyn Disk, path: &Path, content: &[u8]) -> io::Result<()> {
    let file = disk.open(path, OpenMode::CreateNew)?;
    file.write_at(content, 0)?;
    file.sync_data()
}

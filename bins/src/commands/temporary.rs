//! Directories for the temporary copy of a store, outside its data directory.

use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use raft::disk::remove::{self, Replacement};
use raft::disk::{DirLock, Disk, LOCK_FILE, RealDisk};
use tempfile::TempDir;

use crate::commands::snapshot::part::at;
use crate::failure::Failure;

const PREFIX: &str = "raftkv-temporary-store-";

/// The directories of this process. Their locks tell other processes that they are in use.
static TEMPORARY_DIRS: Mutex<Vec<(PathBuf, DirLock)>> = Mutex::new(Vec::new());

/// A new directory in `parent`, which only this user can read. It is removed when the result is dropped.
pub(crate) fn temporary_dir(parent: &Path) -> Result<TempDir, Failure> {
    let private = Permissions::from_mode(0o700);
    let dir = tempfile::Builder::new()
        .prefix(PREFIX)
        .permissions(private)
        .tempdir_in(parent)
        .map_err(at(parent))?;
    let lock = RealDisk.lock_dir(dir.path()).map_err(at(parent))?;
    TEMPORARY_DIRS.lock().unwrap_or_else(PoisonError::into_inner).push((dir.path().to_owned(), lock));
    remove_abandoned(parent);
    Ok(dir)
}

/// Removes the copies that killed processes of this user have left. Nothing depends on that, so errors are ignored.
pub(crate) fn remove_abandoned(parent: &Path) {
    let user = rustix::process::geteuid().as_raw();
    for name in RealDisk.list(parent).unwrap_or_default().iter().filter(|name| name.starts_with(PREFIX)) {
        let path = parent.join(name);
        let is_own =
            std::fs::symlink_metadata(&path).is_ok_and(|found| found.is_dir() && found.uid() == user);
        // A directory without a copy may be new, and about to be locked.
        let has_copy = || RealDisk.list(&path).is_ok_and(|names| names.iter().any(|name| name != LOCK_FILE));
        if is_own && has_copy() && RealDisk.lock_dir(&path).is_ok() {
            let _ = remove::tree(&RealDisk, &path, Replacement::Source);
        }
    }
}

/// Ends the process without running destructors.
pub(crate) fn exit_at_panic(code: u8) -> ! {
    for (dir, _) in TEMPORARY_DIRS.lock().unwrap_or_else(PoisonError::into_inner).iter() {
        let _ = remove::tree(&RealDisk, dir, Replacement::Source);
    }
    std::process::exit(code.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_copies_of_killed_processes_are_removed() {
        let parent = tempfile::tempdir().unwrap();
        let used = temporary_dir(parent.path()).unwrap();
        let dirs = [
            used.path().to_owned(),
            parent.path().join("other"),
            parent.path().join(format!("{PREFIX}killed")),
        ];
        for dir in &dirs {
            std::fs::create_dir_all(dir.join("recovery.tmp")).unwrap();
        }
        let next = temporary_dir(parent.path()).unwrap();
        assert_eq!(dirs.map(|dir| dir.exists()), [true, true, false]);
        assert_eq!(next.path().metadata().unwrap().mode() & 0o777, 0o700);
    }
}

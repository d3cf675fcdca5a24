//! Notices that a data directory has been replaced, as by a volume that is mounted after the start.
//!
//! Files are changed by their paths. Those would lead into the new directory, which may have the real data, while the process acts on
//! what it has read in the old one. So a directory is *pinned* before it is read, and each change of a name first checks that its
//! directory is still the pinned one.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

/// A directory that this process relies on. It counts until it is dropped.
pub(super) struct Pinned {
    path: PathBuf,
    /// Unset until the directory is first seen to exist.
    inode: OnceLock<(u64, u64)>,
    /// Its parent, if it did not exist. A volume that is mounted further up can bring the directory along.
    ancestor: Option<Box<Self>>,
}

impl Pinned {
    fn new(dir: &Path) -> Self {
        match inode(dir) {
            Ok(Some(found)) => Self { path: dir.to_owned(), inode: found.into(), ancestor: None },
            // The first use of the directory reports an error.
            Ok(None) | Err(_) => Self {
                path: dir.to_owned(),
                inode: OnceLock::new(),
                ancestor: dir.parent().map(|parent| Box::new(Self::new(parent))),
            },
        }
    }

    fn is_replaced(&self) -> io::Result<bool> {
        if let Some(ancestor) = &self.ancestor
            && ancestor.is_replaced()?
        {
            return Ok(true);
        }
        let Some(found) = inode(&self.path)? else { return Ok(false) };
        Ok(*self.inode.get_or_init(|| found) != found)
    }
}

fn all() -> MutexGuard<'static, Vec<Weak<Pinned>>> {
    static ALL: Mutex<Vec<Weak<Pinned>>> = Mutex::new(Vec::new());
    ALL.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The device and the inode at `path`; `None` if there is nothing.
pub(super) fn inode(path: &Path) -> io::Result<Option<(u64, u64)>> {
    // The log asks after each sync. Once a file's times were read, Linux gives its next write a new one, and must journal that.
    #[cfg(target_os = "linux")]
    {
        use rustix::fs::{AtFlags, CWD, StatxFlags, makedev, statx};
        if let Ok(file) = statx(CWD, path, AtFlags::empty(), StatxFlags::INO) {
            return Ok(Some((makedev(file.stx_dev_major, file.stx_dev_minor), file.stx_ino)));
        }
    }
    match std::fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        found => found.map(|file| Some((file.dev(), file.ino()))),
    }
}

pub(super) fn pin(dir: &Path) -> Arc<Pinned> {
    let pinned = Arc::new(Pinned::new(dir));
    let mut all = all();
    all.retain(|other| other.strong_count() > 0);
    // Each pin costs a system call for each check, and several parts of a node pin its data directory.
    let is_same = |other: &Arc<Pinned>| {
        other.path == pinned.path && other.inode.get().is_some() && other.inode == pinned.inode
    };
    if let Some(same) = all.iter().filter_map(Weak::upgrade).find(is_same) {
        return same;
    }
    all.push(Arc::downgrade(&pinned));
    pinned
}

/// The cause in the error for a path whose pinned directory has been replaced.
#[derive(Debug, thiserror::Error)]
#[error("{} has been replaced since this process began to use it, for example by a mount; start again to use the new one", .0.display())]
pub struct DirReplaced(PathBuf);

/// Fails with [`DirReplaced`] if `path` is in a pinned directory whose name now leads to another one.
pub(super) fn check(path: &Path) -> io::Result<()> {
    let around: Vec<_> =
        all().iter().filter_map(Weak::upgrade).filter(|dir| path.starts_with(&dir.path)).collect();
    for dir in around {
        if dir.is_replaced()? && !crate::mutant!("mounted-volume-written") {
            return Err(io::Error::other(DirReplaced(dir.path.clone())));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::disk::{Disk, OpenMode, RealDisk};

    #[test]
    fn a_directory_that_comes_with_a_new_parent_is_not_the_pinned_one() {
        let root = tempfile::tempdir().unwrap();
        let volume = root.path().join("volume");
        let dir = volume.join("data");
        std::fs::create_dir(&volume).unwrap();
        let _pin = RealDisk.pin_dir(&dir);
        std::fs::rename(&volume, root.path().join("hidden")).unwrap();
        std::fs::create_dir_all(&dir).unwrap();
        assert!(RealDisk.lock_dir(&dir).is_err_and(|error| error.to_string().contains("has been replaced")));
    }

    #[test]
    fn a_directory_that_has_replaced_the_pinned_one_is_not_changed() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("data");
        let pin = RealDisk.pin_dir(&dir);
        RealDisk.create_dir_all(&dir).unwrap();
        std::fs::rename(&dir, parent.path().join("hidden")).unwrap();
        std::fs::create_dir(&dir).unwrap();
        let real = dir.join("real");
        let new = dir.join("new");
        std::fs::write(&real, "data").unwrap();

        let results = [
            RealDisk.lock_dir(&dir).map(drop),
            RealDisk.open(&new, OpenMode::CreateNew).map(drop),
            RealDisk.open(&real, OpenMode::Write).map(drop),
            RealDisk.create_dir_all(&new),
            RealDisk.link(&real, &new),
            RealDisk.rename(&real, &new),
            RealDisk.remove_file(&real),
            RealDisk.remove_large_file(&real),
            RealDisk.inode(&real).map(drop),
        ];
        for result in results {
            assert!(result.unwrap_err().to_string().contains("has been replaced"));
        }
        drop(pin);
        RealDisk.remove_file(&real).unwrap();
    }
}

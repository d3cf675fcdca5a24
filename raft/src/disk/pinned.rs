//! Notices that a locked directory has been replaced, as by a volume that is mounted after the start.
//!
//! A lock covers the directory that it was taken on, but files are changed by their paths. Those would lead into the new directory,
//! which may have the real data. So each change of a name first checks that its directory is still the locked one.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

/// A directory that this process has locked. It counts until it is dropped.
pub(super) struct Pinned {
    path: PathBuf,
    inode: (u64, u64),
}

fn all() -> MutexGuard<'static, Vec<Weak<Pinned>>> {
    static ALL: Mutex<Vec<Weak<Pinned>>> = Mutex::new(Vec::new());
    ALL.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The device and the inode at `path`; `None` if there is nothing.
pub(super) fn inode(path: &Path) -> io::Result<Option<(u64, u64)>> {
    match std::fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        found => found.map(|file| Some((file.dev(), file.ino()))),
    }
}

pub(super) fn pin(dir: &Path) -> io::Result<Option<Arc<Pinned>>> {
    let Some(inode) = inode(dir)? else { return Ok(None) };
    let pinned = Arc::new(Pinned { path: dir.to_owned(), inode });
    let mut all = all();
    all.retain(|other| other.strong_count() > 0);
    all.push(Arc::downgrade(&pinned));
    Ok(Some(pinned))
}

/// Fails if `path` is in a locked directory whose name now leads to another one.
pub(super) fn check(path: &Path) -> io::Result<()> {
    let around: Vec<_> =
        all().iter().filter_map(Weak::upgrade).filter(|dir| path.starts_with(&dir.path)).collect();
    for dir in around {
        if inode(&dir.path)?.is_some_and(|found| found != dir.inode)
            && !crate::mutant!("mounted-volume-written")
        {
            return Err(io::Error::other(format!(
                "{} has been replaced since this process locked it, for example by a mount; start again to use it",
                dir.path.display()
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::disk::{Disk, OpenMode, RealDisk};

    #[test]
    fn a_directory_that_has_replaced_the_locked_one_is_not_changed() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("data");
        std::fs::create_dir(&dir).unwrap();
        let lock = RealDisk.lock_dir(&dir).unwrap();
        std::fs::rename(&dir, parent.path().join("hidden")).unwrap();
        std::fs::create_dir(&dir).unwrap();
        let (real, new) = (dir.join("real"), dir.join("new"));
        std::fs::write(&real, "data").unwrap();

        let results = [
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
        drop(lock);
        RealDisk.remove_file(&real).unwrap();
    }
}

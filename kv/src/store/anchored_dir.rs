//! A path that keeps leading to one directory, even if a volume is mounted over that, or over one of its parents.
//!
//! sled does its own I/O by paths, so it cannot be told that the data directory [was replaced](raft::disk::Disk::pin_dir). It would
//! write the index of the hidden store into the new volume's.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use raft::disk::{Disk, RealDisk};

pub(super) struct AnchoredDir {
    path: PathBuf,
    _handle: File,
}

impl AnchoredDir {
    /// Fails if `dir` is in a data directory that has been replaced already.
    pub(super) fn open(dir: &Path) -> io::Result<Self> {
        let handle = File::open(dir)?;
        let inode = RealDisk.inode(dir)?;
        let by_handle = PathBuf::from(format!("/proc/self/fd/{}", handle.as_raw_fd()));
        // Only Linux has such paths, and only if `/proc` is mounted.
        let has_such_paths = RealDisk.inode(&by_handle).is_ok_and(|found| found == inode);
        let path = if has_such_paths { by_handle } else { dir.to_owned() };
        Ok(Self { path, _handle: handle })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_written_into_the_directory_that_was_opened() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("store");
        let hidden = parent.path().join("hidden");
        std::fs::create_dir(&dir).unwrap();
        let anchored = AnchoredDir::open(&dir).unwrap();
        std::fs::rename(&dir, &hidden).unwrap();
        std::fs::create_dir(&dir).unwrap();

        std::fs::write(anchored.path().join("snap"), "").unwrap();

        assert!(hidden.join("snap").exists());
        assert!(!dir.join("snap").exists());
    }
}

//! Moves the files of a removed member into a folder of its data directory, which may be a mount point.
//!
//! The folder has a temporary name until all files are in it. So a start after a crash finishes the move, and never finds a log
//! without its identity.

use std::io;
use std::path::Path;

use raft::disk::{Disk, remove_tree};
use raft::identity::IDENTITY_FILE;
use raft::node::StartError;

/// The folder with the files. It replaces an earlier one, so a member keeps at most one old copy.
pub(super) const DONE: &str = "removed";

/// Its name while files are moved.
const BEGUN: &str = "removed.new";

/// What belongs to one identity. Anything else, such as certificates, stays.
const FILES: [&str; 4] = ["logs", "snapshots", "store", IDENTITY_FILE];

/// Sets the files aside.
pub(super) fn begin(disk: &dyn Disk, dir: &Path) -> Result<(), StartError> {
    disk.create_dir_all(&dir.join(BEGUN)).map_err(|source| failure(dir, source))?;
    finish(disk, dir)
}

/// Does the rest of [`begin`], if that was interrupted.
pub(super) fn finish(disk: &dyn Disk, dir: &Path) -> Result<(), StartError> {
    let (begun, done) = (dir.join(BEGUN), dir.join(DONE));
    let finish = || {
        if !disk.exists(&begun)? {
            return Ok(());
        }
        let _lock = disk.lock_dir(dir)?;
        remove_tree(disk, &done)?;
        disk.sync_dir(dir)?;
        for name in FILES {
            if disk.exists(&dir.join(name))? {
                disk.rename(&dir.join(name), &begun.join(name))?;
            }
        }
        disk.sync_dir(&begun)?;
        disk.sync_dir(dir)?;
        disk.rename(&begun, &done)?;
        disk.sync_dir(dir)
    };
    finish().map_err(|source| failure(dir, source))
}

fn failure(dir: &Path, source: io::Error) -> StartError {
    StartError::DataDir { path: dir.to_owned(), source }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use raft::disk::RealDisk;

    use super::*;

    #[test]
    fn an_interrupted_move_is_finished_and_other_files_stay() {
        for moved in 0..=FILES.len() {
            let temporary = tempfile::tempdir().unwrap();
            let dir = temporary.path();
            for folder in [BEGUN, "removed/logs", "fixtures"] {
                fs::create_dir_all(dir.join(folder)).unwrap();
            }
            for (number, name) in FILES.iter().enumerate() {
                fs::write(if number < moved { dir.join(BEGUN) } else { dir.into() }.join(name), name)
                    .unwrap();
            }
            finish(&RealDisk, dir).unwrap();
            assert_eq!(RealDisk.list(dir).unwrap(), ["LOCK", "fixtures", DONE]);
            for name in FILES {
                assert_eq!(fs::read_to_string(dir.join(DONE).join(name)).unwrap(), name);
            }
            fs::write(dir.join(IDENTITY_FILE), "new").unwrap();
            finish(&RealDisk, dir).unwrap();
            assert!(dir.join(IDENTITY_FILE).exists(), "a later start moves nothing");
        }
    }
}

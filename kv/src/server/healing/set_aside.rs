//! Moves the files of a removed member into a folder of its data directory, which may be a mount point.
//!
//! The folder has a temporary name until all files are in it. So a start after a crash finishes the move, and never finds a log
//! without its identity.

use std::io;
use std::path::Path;

use raft::disk::{Disk, remove_tree};
use raft::identity::{self, IDENTITY_FILE};
use raft::node::StartError;

/// The folder's name, before the member's id. It replaces an earlier folder, so a volume keeps at most one old copy.
pub(super) const PREFIX: &str = "removed-";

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
    let begun = dir.join(BEGUN);
    let finish = || {
        if !disk.exists(&begun)? {
            return Ok(());
        }
        let _lock = disk.lock_dir(dir)?;
        let is_earlier =
            |name: &&String| name.strip_prefix(PREFIX).is_some_and(|id| id.parse::<u64>().is_ok());
        for earlier in disk.list(dir)?.iter().filter(is_earlier) {
            remove_tree(disk, &dir.join(earlier))?;
        }
        disk.sync_dir(dir)?;
        for name in FILES {
            let (from, to) = (dir.join(name), begun.join(name));
            if disk.exists(&to)? {
                // A crash between the two syncs below can keep both names.
                remove_tree(disk, &from)?;
            } else if disk.exists(&from)? {
                disk.rename(&from, &to)?;
            }
        }
        disk.sync_dir(&begun)?;
        disk.sync_dir(dir)?;
        let id = identity::load(disk, &begun).ok().flatten().map_or(0, |identity| identity.member.0);
        disk.rename(&begun, &dir.join(format!("{PREFIX}{id}")))?;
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

    use raft::core::NodeId;
    use raft::disk::RealDisk;

    use super::*;

    #[test]
    fn an_interrupted_move_is_finished_and_other_files_stay() {
        for moved in 0..=FILES.len() {
            let temporary = tempfile::tempdir().unwrap();
            let dir = temporary.path();
            identity::open(&RealDisk, dir, NodeId(7), 1).unwrap();
            for folder in [BEGUN, "removed-3/logs", "removed-by-hand", "logs/a", "snapshots/a", "store/a"] {
                fs::create_dir_all(dir.join(folder)).unwrap();
            }
            for name in &FILES[..moved] {
                fs::rename(dir.join(name), dir.join(BEGUN).join(name)).unwrap();
            }
            finish(&RealDisk, dir).unwrap();
            assert_eq!(RealDisk.list(dir).unwrap(), ["LOCK", "removed-7", "removed-by-hand"]);
            assert_eq!(
                RealDisk.list(&dir.join("removed-7")).unwrap(),
                ["identity", "logs", "snapshots", "store"]
            );
            fs::write(dir.join(IDENTITY_FILE), "new").unwrap();
            finish(&RealDisk, dir).unwrap();
            assert!(dir.join(IDENTITY_FILE).exists(), "a later start moves nothing");
        }
    }
}

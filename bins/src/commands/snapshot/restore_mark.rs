//! Marks a data directory while a restore or a migration reads its input, which takes long. If the command is killed then, a start finds
//! the folder `restore`, and forms no empty cluster.

use std::path::{Path, PathBuf};

use raft::disk::{Disk, RealDisk, remove};
use raft::snapshot::restore_dir;

use super::part::at;
use crate::failure::Failure;

/// When it is dropped, it removes the folders that it has created, if they are empty. So a command that fails leaves nothing behind.
pub(crate) struct RestoreMark {
    /// The innermost comes first.
    created: Vec<PathBuf>,
}

impl RestoreMark {
    /// `data_dir` must be known to have no data.
    pub(crate) fn create(data_dir: &Path) -> Result<Self, Failure> {
        let folder = restore_dir(data_dir);
        let missing = folder.ancestors().take_while(|path| !path.as_os_str().is_empty() && !path.exists());
        let mark = Self { created: missing.map(Path::to_owned).collect() };
        RealDisk.create_dir_all(&folder).and_then(|()| RealDisk.sync_dir(data_dir)).map_err(at(data_dir))?;
        Ok(mark)
    }
}

impl Drop for RestoreMark {
    fn drop(&mut self) {
        for folder in &self.created {
            // This fails for one that has files.
            let _ = remove::empty_dir(&RealDisk, folder);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unused_mark_is_removed() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("new/data");
        let mark = RestoreMark::create(&dir).unwrap();
        assert!(restore_dir(&dir).is_dir());
        drop(mark);
        assert!(RealDisk.list(parent.path()).unwrap().is_empty());

        let mark = RestoreMark::create(&dir).unwrap();
        let state = restore_dir(&dir).join("state");
        std::fs::write(&state, "").unwrap();
        drop(mark);
        assert!(state.exists());
    }
}

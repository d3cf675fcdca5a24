//! A temporary store, so that the survivor's own stays as it is.

use std::io;
use std::path::{Path, PathBuf};

use raft::disk::{Disk, OpenMode, RealDisk, remove_tree};

use super::{DataDir, Progress, RecoveryError};
use crate::state_machine::KvOptions;
use crate::store::values;
use crate::store::{MemoryDisk, SledOptions, StoreKind};

const NAME: &str = "recovery.tmp";
const COPY_BYTES: usize = 1 << 20;

/// The directory of a temporary store. Dropping it removes the files.
pub(super) struct Scratch {
    dir: DataDir,
    pub(super) kv: KvOptions,
}

/// Where the temporary store of `dir` is. It remains only if a recovery is killed.
pub(super) fn path(dir: &DataDir) -> PathBuf {
    dir.kv.dir.join(NAME)
}

pub(super) fn remove(dir: &DataDir) -> io::Result<()> {
    remove_tree(&*dir.disk, &path(dir))?;
    match &dir.kv.store {
        // sled does its own I/O.
        StoreKind::Sled(options) => remove_tree(&RealDisk, &options.root.join(NAME)),
        StoreKind::Memory(_) => Ok(()),
    }
}

impl Scratch {
    pub(super) fn empty(dir: &DataDir) -> Result<Self, RecoveryError> {
        remove(dir).map_err(dir.failed())?;
        let store = match &dir.kv.store {
            StoreKind::Sled(options) => StoreKind::Sled(SledOptions {
                root: options.root.join(NAME),
                after_flush: None,
                ..options.clone()
            }),
            StoreKind::Memory(_) => StoreKind::Memory(MemoryDisk::default()),
        };
        Ok(Self { dir: dir.clone(), kv: KvOptions { dir: path(dir), store, ..dir.kv.clone() } })
    }

    /// Copies the store of `dir`, without its saved index. So opening the copy verifies every block.
    pub(super) fn copy_of(dir: &DataDir, progress: Progress<'_>) -> Result<Self, RecoveryError> {
        let mut scratch = Self::empty(dir)?;
        let (disk, to) = (&*dir.disk, path(dir));
        disk.create_dir_all(&to).map_err(dir.failed())?;
        for name in ["CURRENT", "CONDEMNED"] {
            if disk.exists(&dir.kv.dir.join(name)).map_err(dir.failed())? {
                copy(disk, &dir.kv.dir.join(name), &to.join(name), progress).map_err(dir.failed())?;
            }
        }
        let (shared, linked) = (dir.kv.dir.join(values::FOLDER), to.join(values::FOLDER));
        if disk.exists(&shared).map_err(dir.failed())? {
            disk.create_dir_all(&linked).map_err(dir.failed())?;
            for name in disk.list(&shared).map_err(dir.failed())? {
                disk.link(&shared.join(&name), &linked.join(&name)).map_err(dir.failed())?;
            }
        }
        match &dir.kv.store {
            StoreKind::Sled(options) => {
                for name in dir.kv.store.numbers()?.into_iter().map(|number| format!("store.{number}")) {
                    let (from, to) = (options.root.join(&name), options.root.join(NAME).join(&name));
                    copy(&RealDisk, &from, &to, progress).map_err(dir.failed())?;
                }
            }
            StoreKind::Memory(memory) => scratch.kv.store = StoreKind::Memory(memory.durable_copy()),
        }
        Ok(scratch)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // If this fails, the next recovery or start removes the files.
        let _ = remove(&self.dir);
    }
}

/// Copies a file, or a directory with everything in it.
fn copy(disk: &dyn Disk, from: &Path, to: &Path, progress: Progress<'_>) -> io::Result<()> {
    if let Ok(names) = disk.list(from) {
        disk.create_dir_all(to)?;
        return names.iter().try_for_each(|name| copy(disk, &from.join(name), &to.join(name), progress));
    }
    let (source, target) = (disk.open(from, OpenMode::Read)?, disk.open(to, OpenMode::CreateNew)?);
    let (mut buffer, mut at, bytes) = (vec![0; COPY_BYTES], 0, source.len()?);
    while let read @ 1.. = source.read_at(&mut buffer, at)? {
        target.write_at(buffer.get(..read).unwrap_or_default(), at)?;
        at += read as u64;
        progress(format_args!("copying the store: {} of {} MiB", at >> 20, bytes >> 20));
    }
    Ok(())
}

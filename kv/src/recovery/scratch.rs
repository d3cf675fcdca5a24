//! A temporary store, so that the survivor's own stays as it is.

use std::io;
use std::path::{Path, PathBuf};

use raft::datadir;
use raft::disk::remove::{self, Replacement};
use raft::disk::{Disk, OpenMode, RealDisk, read_despite_damage};

use super::{DataDir, Progress, RecoveryError};
use crate::backup::space::expect_space;
use crate::state_machine::{KvOptions, open_read_only};
use crate::store::current_copy;
use crate::store::directory::{self, Current};
use crate::store::panics::OnSledPanic;
use crate::store::store_bytes;
use crate::store::versions::Versions;
use crate::store::{MemoryDisk, SledOptions, StoreError, StoreKind, values};
use crate::version::ClusterVersion;

const COPY_BYTES: usize = 1 << 20;

/// Where the temporary store of `dir` is. It remains only if a recovery is killed.
pub(super) fn path(dir: &DataDir) -> PathBuf {
    dir.kv.dir.join(datadir::RECOVERY_STORE)
}

/// The same for its engine, if that has files. sled does its own I/O.
fn engine_path(dir: &DataDir) -> Option<PathBuf> {
    let StoreKind::Sled(options) = &dir.kv.store else { return None };
    Some(dir.temporary.as_ref().unwrap_or(&options.root).join(datadir::RECOVERY_STORE))
}

fn remove_engine(dir: &DataDir) -> io::Result<()> {
    engine_path(dir).map_or(Ok(()), |path| remove::tree(&RealDisk, &path, Replacement::Source))
}

pub(super) fn remove(dir: &DataDir) -> io::Result<()> {
    remove::tree(&*dir.disk, &path(dir), Replacement::Source)?;
    remove_engine(dir)
}

fn current(dir: &DataDir) -> Result<Current, StoreError> {
    let found = directory::read(&dir.disk, &dir.kv.dir, ClusterVersion::NEWEST)?;
    let found = found.unwrap_or_else(|| Err("its file CURRENT is missing".to_owned()));
    found.map_err(|why| StoreError::corrupt(format!("open {}", dir.kv.dir.display()), why))
}

/// A panic of sled ends the process. Until the result is dropped, one leaves a note, with which the next attempt does without the
/// store of `dir`. Fails if there is such a note.
pub(super) fn note_panic(dir: &DataDir) -> Result<OnSledPanic, RecoveryError> {
    let Current { number, durable, .. } = current(dir)?;
    let (path, state) =
        (dir.kv.dir.join(datadir::RECOVERY_FAILED), format!("store.{number} at entry {durable}: "));
    if dir.disk.exists(&path).map_err(dir.failed())? {
        let mut note = vec![0; 1 << 10];
        let read = dir.disk.open(&path, OpenMode::Read).and_then(|file| file.read_at(&mut note, 0));
        note.truncate(read.map_err(dir.failed())?);
        if let Some(why) = String::from_utf8_lossy(&note).strip_prefix(&state) {
            let why = format!("its engine cannot read it: {why}; to try again, delete {}", path.display());
            return Err(StoreError::corrupt(format!("open {}", dir.kv.dir.display()), why).into());
        }
    }
    let dir = dir.clone();
    Ok(OnSledPanic::fixed(move |why| {
        let _ = remove(&dir);
        if crate::store::panics::is_lack_of_memory(why) {
            return (dir.on_panic)(&format!(
                "there is too little memory: {why}; raise the limit, and run this again"
            ));
        }
        // sled also panics if a sync of the copy fails, which says nothing about the store.
        if why.contains("Os {") {
            return (dir.on_panic)(&format!(
                "the disk of a temporary store has failed: {why}; correct that, and run this again"
            ));
        }
        let written = remove_note(&dir).and_then(|()| dir.disk.open(&path, OpenMode::CreateNew));
        let advice = match written.and_then(|file| file.write_at((state + why).as_bytes(), 0)) {
            Ok(()) => "run this again, and it does without that store".to_owned(),
            Err(error) => {
                format!("cannot write {}: {error}; correct that, and run this again", path.display())
            }
        };
        (dir.on_panic)(&format!(
            "{} is damaged: its engine cannot read it. No data was changed; {advice}",
            dir.kv.dir.display()
        ));
    }))
}

fn remove_note(dir: &DataDir) -> io::Result<()> {
    remove::file(&*dir.disk, &dir.kv.dir.join(datadir::RECOVERY_FAILED), Replacement::NoData)
}

/// The size of the files of a store, without its values.
fn engine_bytes(dir: &DataDir, current: Current) -> u64 {
    let StoreKind::Sled(options) = &dir.kv.store else { return 0 };
    let path = options.root.join(format!("{}{}/db", datadir::ENGINE_PREFIX, current.number));
    RealDisk.open(&path, OpenMode::Read).and_then(|it| it.len()).unwrap_or(0)
}

/// Roughly the size of the temporary store that a recovery makes from the store or the snapshot of `dir`.
#[must_use]
pub fn temporary_store_bytes(dir: &DataDir) -> u64 {
    let snapshots = raft::snapshot::files(&dir.disk, &dir.path.join(datadir::SNAPSHOTS)).unwrap_or_default();
    let file_bytes = |path: &PathBuf| dir.disk.open(path, OpenMode::Read).and_then(|file| file.len()).ok();
    let of_snapshot = snapshots.last().and_then(file_bytes).map_or(0, store_bytes);
    current(dir).map_or(0, |current| engine_bytes(dir, current)).max(of_snapshot)
}

/// A temporary engine. Dropping it removes its files.
struct TemporaryEngine {
    dir: DataDir,
    kind: StoreKind,
    /// The member's folder `store`, if that was missing. Left behind by root, it would keep the member from starting.
    new_folder: Option<PathBuf>,
}

impl TemporaryEngine {
    /// An empty one, for which this much space must be free.
    fn new(dir: &DataDir, bytes: u64) -> Result<Self, RecoveryError> {
        remove_engine(dir).map_err(dir.failed())?;
        let mut new_folder = None;
        let kind = match (&dir.kv.store, engine_path(dir)) {
            (StoreKind::Sled(options), Some(root)) => {
                let failed = |source| RecoveryError::Directory { path: root.with_file_name(""), source };
                new_folder = (!options.root.exists()).then(|| options.root.clone());
                expect_space(&RealDisk, &root, "a temporary store", bytes).map_err(failed)?;
                StoreKind::Sled(SledOptions { root, after_flush: None, ..options.clone() })
            }
            _ => StoreKind::Memory(MemoryDisk::default()),
        };
        Ok(Self { dir: dir.clone(), kind, new_folder })
    }

    /// Copies the current store of `dir`.
    fn copy_of(dir: &DataDir, current: Current, progress: Progress<'_>) -> Result<Self, RecoveryError> {
        let options = match &dir.kv.store {
            StoreKind::Sled(options) => options,
            StoreKind::Memory(memory) => {
                return Ok(Self {
                    dir: dir.clone(),
                    kind: StoreKind::Memory(memory.durable_copy()),
                    new_folder: None,
                });
            }
        };
        let name = format!("{}{}", datadir::ENGINE_PREFIX, current.number);
        let from = options.root.join(&name);
        let engine = Self::new(dir, engine_bytes(dir, current))?;
        if let Some(to) = engine_path(dir).filter(|_| from.is_dir()) {
            copy(&RealDisk, &from, &to.join(name), progress).map_err(dir.failed())?;
        }
        Ok(engine)
    }
}

impl Drop for TemporaryEngine {
    fn drop(&mut self) {
        // If this fails, the next recovery or start removes the files.
        let _ = remove_engine(&self.dir);
        if let Some(folder) = &self.new_folder {
            let _ = remove::empty_dir(&RealDisk, folder);
        }
    }
}

/// Passes the versions in the store of `dir` to `read`. All rows are verified before. The values are read where they are.
pub(crate) fn read_store<T>(
    dir: &DataDir,
    progress: Progress<'_>,
    read: impl FnOnce(&Versions, Progress<'_>) -> Result<T, StoreError>,
) -> Result<T, RecoveryError> {
    let (current, _on_panic) = (current(dir)?, note_panic(dir)?);
    let engine = TemporaryEngine::copy_of(dir, current, progress)?;
    progress(format_args!("verifying the store in {}", dir.path.display()));
    let is_foreign = |its: &_, last| raft::internal::is_foreign_store(&dir.disk, &dir.path, its, last);
    let versions = open_read_only(dir.disk.clone(), &dir.kv.dir, current, &engine.kind, &is_foreign)?;
    Ok(read(&versions, progress)?)
}

/// The directory of a temporary store that can be changed. Dropping it removes the files.
pub(super) struct Scratch {
    engine: TemporaryEngine,
}

impl Scratch {
    /// An empty store, for a snapshot that has this size without its linked files. Without one, the log makes it as large as the
    /// store of `dir`.
    pub(super) fn empty(dir: &DataDir, snapshot_bytes: Option<u64>) -> Result<Self, RecoveryError> {
        remove(dir).map_err(dir.failed())?;
        let like_store = || current(dir).map_or(0, |current| engine_bytes(dir, current));
        Ok(Self { engine: TemporaryEngine::new(dir, snapshot_bytes.map_or_else(like_store, store_bytes))? })
    }

    /// Copies the store of `dir`, without its saved index. So opening the copy verifies every block. Value files are linked.
    pub(super) fn copy_of(dir: &DataDir, progress: Progress<'_>) -> Result<Self, RecoveryError> {
        remove(dir).map_err(dir.failed())?;
        let scratch = Self { engine: TemporaryEngine::copy_of(dir, current(dir)?, progress)? };
        let (disk, to) = (&*dir.disk, path(dir));
        disk.create_dir_all(&to).map_err(dir.failed())?;
        let copies = current_copy::names(disk, &dir.kv.dir).map_err(dir.failed())?;
        for name in copies.iter().map(String::as_str).chain([datadir::CURRENT, datadir::CONDEMNED]) {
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
        Ok(scratch)
    }

    /// The options with which to open it.
    pub(super) fn options(&self) -> KvOptions {
        let TemporaryEngine { dir, kind, .. } = &self.engine;
        KvOptions { dir: path(dir), store: kind.clone(), ..dir.kv.clone() }
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // If this fails, the next recovery or start removes the files.
        let _ = remove(&self.engine.dir);
    }
}

/// Copies a file, or a directory with everything in it. Bad sectors become zeros.
fn copy(disk: &dyn Disk, from: &Path, to: &Path, progress: Progress<'_>) -> io::Result<()> {
    if let Ok(names) = disk.list(from) {
        disk.create_dir_all(to)?;
        return names.iter().try_for_each(|name| copy(disk, &from.join(name), &to.join(name), progress));
    }
    let (source, target) = (disk.open(from, OpenMode::Read)?, disk.open(to, OpenMode::CreateNew)?);
    let (mut buffer, mut at, bytes) = (vec![0; COPY_BYTES], 0, source.len()?);
    while let read @ 1.. = read_despite_damage(&*source, &mut buffer, at)?.bytes {
        target.write_at(buffer.get(..read).unwrap_or_default(), at)?;
        at += read as u64;
        progress(format_args!("copying the store: {} of {} MiB", at >> 20, bytes >> 20));
    }
    Ok(())
}

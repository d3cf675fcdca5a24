//! Counts the bytes that this process writes to disk, by cause.

use std::cell::Cell;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use super::{DirLock, Disk, File, OpenMode, SharedDisk};

/// The disk writes whole pages.
const PAGE_BYTES: u64 = 4 << 10;

/// Why something is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// Records of the log.
    Log,
    /// The zeros in a new segment of the log, and the rest of the pages that a sync of the log writes.
    Padding,
    /// Value files and what else is in the store's folder, except its engine's files.
    Checkpoints,
    /// The same, when the cleanup writes it.
    Cleanup,
    /// The files of the store's engine.
    Rows,
    /// Snapshots, written or received.
    Snapshots,
    /// The rest of the data directory.
    Other,
}

const NAMES: [&str; 7] = ["log", "padding", "checkpoints", "cleanup", "rows", "snapshots", "other"];
static BYTES: [AtomicU64; NAMES.len()] = [const { AtomicU64::new(0) }; _];

thread_local! {
    static IS_CLEANUP: Cell<bool> = const { Cell::new(false) };
}

impl Cause {
    /// Adds bytes that were written.
    pub fn count(self, bytes: u64) {
        let cause = if self == Self::Checkpoints && IS_CLEANUP.get() { Self::Cleanup } else { self };
        if let Some(counter) = BYTES.get(cause as usize) {
            counter.fetch_add(bytes, Ordering::Relaxed);
        }
    }
}

/// Runs a step of the cleanup.
pub fn as_cleanup<T>(step: impl FnOnce() -> T) -> T {
    IS_CLEANUP.set(true);
    let result = step();
    IS_CLEANUP.set(false);
    result
}

/// The name of each cause, and its bytes since the process began.
pub fn by_cause() -> impl Iterator<Item = (&'static str, u64)> {
    NAMES.into_iter().zip(BYTES.iter().map(|bytes| bytes.load(Ordering::Relaxed)))
}

/// Counts what is written to a data directory.
pub struct CountingDisk {
    /// The disk that does the work.
    pub disk: SharedDisk,
    /// The data directory.
    pub data_dir: PathBuf,
}

impl Disk for CountingDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn File>> {
        let file = self.disk.open(path, mode)?;
        if mode == OpenMode::Read {
            return Ok(file);
        }
        let cause = match path.strip_prefix(&self.data_dir).ok().and_then(|path| path.iter().next()?.to_str())
        {
            Some("logs") => Cause::Log,
            Some("store") => Cause::Checkpoints,
            Some("snapshots") => Cause::Snapshots,
            _ => Cause::Other,
        };
        Ok(Box::new(CountingFile { file, cause }))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.disk.create_dir_all(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        self.disk.list(path)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.disk.exists(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.disk.link(from, to)
    }

    fn inode(&self, path: &Path) -> io::Result<Option<(u64, u64)>> {
        self.disk.inode(path)
    }

    fn probe(&self, dir: &Path) {
        self.disk.probe(dir);
    }

    fn is_symlink(&self, path: &Path) -> bool {
        self.disk.is_symlink(path)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.disk.remove_file(path)
    }

    fn remove_large_file(&self, path: &Path) -> io::Result<()> {
        self.disk.remove_large_file(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.disk.remove_dir(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.disk.sync_dir(path)
    }

    fn lock_dir(&self, path: &Path) -> io::Result<DirLock> {
        self.disk.lock_dir(path)
    }

    fn pin_dir(&self, path: &Path) -> Box<dyn std::any::Any + Send + Sync> {
        self.disk.pin_dir(path)
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        self.disk.free_bytes(path)
    }
}

struct CountingFile {
    file: Box<dyn File>,
    cause: Cause,
}

impl File for CountingFile {
    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        let bytes = data.len() as u64;
        self.cause.count(bytes);
        // Nearly every write to the log is synced by itself.
        if self.cause == Cause::Log {
            Cause::Padding.count((offset % PAGE_BYTES + bytes).next_multiple_of(PAGE_BYTES) - bytes);
        }
        self.file.write_at(data, offset)
    }

    fn preallocate(&self, len: u64) -> io::Result<()> {
        let cause = if self.cause == Cause::Log { Cause::Padding } else { self.cause };
        cause.count(len.saturating_sub(self.file.len()?));
        self.file.preallocate(len)
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.file.read_at(buf, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn will_grow_to(&self, len: u64) {
        self.file.will_grow_to(len);
    }

    fn reserve(&self, len: u64) -> io::Result<()> {
        self.file.reserve(len)
    }
}

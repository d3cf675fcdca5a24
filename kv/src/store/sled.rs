//! The sled engine, and the measures that make it survive a loss of power.
//!
//! Unmodified, sled 0.34.7 can lose data when the power fails. Replaying random subsets of its unsynced writes showed
//! that all of these measures are needed:
//!
//! - `sync_file_range` and `rename` are replaced for the whole process ([`power_safe`]).
//! - sled's flusher thread is off (`flush_every_ms(None)`), and only the synchronous `flush` is used.
//! - Segments have 512 KiB, and rows at most 6 KiB. sled writes a tree node that does not fit into a quarter of a
//!   segment to a separate file, a blob, which it never syncs. A leaf holds at most about 16 rows. After every flush,
//!   `blobs/` must be empty.
//! - Files named `snap.*.generating` are removed before a store is opened, because sled cannot open a store with a
//!   half-written one. They are never needed: sled renames a snapshot once it is complete.
//! - sled does not sync `conf`. So after a new store is filled and flushed, all its files and directories are synced
//!   before `CURRENT` names it. Until then it is a leftover that the next start removes.
//! - sled may open an empty store instead of a damaged one. The store directory detects that (`directory`).
//!   It may also leave out some changes (`summary`), or panic (`panics`).
//!
//! Unmodified, sled can also block forever ([sled#1269](https://github.com/spacejam/sled/pull/1269), which no release
//! contains). When its file has shrunk, a writer waits for the truncation while it holds a lock. The truncation waits for
//! one of about seven background threads, and these may all be writing parts of the log and waiting for the same lock.
//! So `load` waits for the disk before sled has that many parts to write.
//!
//! After a failed write, sled fails every later call. So the space at the end of its file is allocated before a checkpoint writes,
//! and a full disk shows there instead.
//!
//! # The time to open
//!
//! sled saves its page table only while it opens, and the next opening reads everything that was written since. So a store that has
//! been open for long is reopened from time to time, and a start after a crash reads only the rest.
//!
//! # Speed and size
//!
//! A leaf of sled's tree is split when it has 17 rows. Then all of them are written again, and nine stay on the leaf.
//! So rows that are inserted in order would be written three times, and the file would be twice as large as its
//! content. `load` therefore inserts empty rows first, which splits the leaves, and then the values. A leaf can take
//! nine more changes before sled writes it again as a whole.
//!
//! A [`sled::Batch`] keeps its rows in a hash table. So sled writes a large batch in random order, and all readers
//! wait meanwhile. Therefore only the small batch that ends a checkpoint uses one. All other rows are inserted one by
//! one, in order.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError, RwLock, TryLockError};

use bytes::Bytes;
use raft::datadir;
use raft::disk::remove::{self, Replacement};
use raft::disk::{Disk, OpenMode, RealDisk};
use raft::internal::quota_as_full;

use super::anchored_dir::AnchoredDir;
use super::engine::AfterFlush;
use super::{RowChange, Store, StoreError, Visit, power_safe};

const SEGMENT_BYTES: usize = 512 * 1024;

/// sled panics with a smaller cache, which would look like damage.
const CACHE_BYTES_MIN: u64 = 256;
/// How much of a store's file is freed at a time.
const FREED_BYTES_MAX: u64 = 8 << 20;
/// How often to try to lock a store. One that this process has just closed stays locked until sled's threads end.
const LOCK_ATTEMPTS_MAX: u32 = 20_000;

/// More files than sled has open at once while it opens.
const FILES_TO_OPEN: usize = 16;

/// sled removes pages from its cache only after 64 reads of the same group of pages, and there are 256 groups. So each row
/// is read this many times more. Otherwise sled would keep every row that is read once.
const EXTRA_READS: u32 = 3;
/// The writer waits for the disk whenever sled has written this many parts of its log in the background.
const BUFFERS_MAX: u64 = 3;
/// Held while rows are inserted: all stores of a process share sled's background threads.
static WRITING: Mutex<()> = Mutex::new(());

/// sled writes the rows of a batch several times, because it splits their pages in place.
pub(crate) const BATCH_COPIES: u64 = 3;

/// sled's files are about a fifth larger than their rows. A quarter leaves a margin.
pub(crate) const fn store_bytes(row_bytes: u64) -> u64 {
    row_bytes + row_bytes / 4
}

/// Options of the sled engine.
#[derive(Clone)]
pub struct SledOptions {
    /// The directory that contains the stores, each in a subdirectory `store.N`. It is a real directory even in
    /// simulation, because sled does its own I/O.
    pub root: PathBuf,
    /// The memory for caches, in bytes. One half is for sled's pages, and the other for single values.
    pub cache_bytes: u64,
    /// The size of sled's segments in bytes, a power of two. The maximum size of a row depends on it. Stores with
    /// smaller segments open faster.
    pub segment_bytes: usize,
    /// Called with the store's directory after each flush, while no write is running. The simulator copies the
    /// directory then, for use after a simulated crash.
    pub after_flush: Option<AfterFlush>,
}

impl SledOptions {
    /// Stores under `root`, with a cache of 64 MiB and segments of 512 KiB.
    #[must_use]
    pub fn new(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into(), cache_bytes: 64 << 20, segment_bytes: SEGMENT_BYTES, after_flush: None }
    }

    fn dir(&self, number: u64) -> PathBuf {
        self.root.join(format!("{}{number}", datadir::ENGINE_PREFIX))
    }

    /// Creates the root directory if it does not exist, and checks that this process makes sled safe.
    pub(crate) fn prepare(&self) -> Result<(), StoreError> {
        let context = || format!("prepare {}", self.root.display());
        RealDisk.create_dir_all(&self.root).map_err(|e| StoreError::io(context(), e))?;
        if let Some(parent) = self.root.parent().filter(|parent| !parent.as_os_str().is_empty()) {
            sync_path(parent)?;
        }
        power_safe::assert_active(&self.root).map_err(|e| StoreError::io(context(), e))
    }

    /// Returns the numbers of all existing stores, including incomplete ones.
    pub(crate) fn numbers(&self) -> Result<Vec<u64>, StoreError> {
        let context = || format!("list {}", self.root.display());
        let mut numbers = Vec::new();
        for entry in std::fs::read_dir(&self.root).map_err(|e| StoreError::io(context(), e))? {
            let name = entry.map_err(|e| StoreError::io(context(), e))?.file_name();
            let number = name.to_str().and_then(|name| name.strip_prefix(datadir::ENGINE_PREFIX));
            numbers.extend(number.and_then(|number| number.parse::<u64>().ok()));
        }
        numbers.sort_unstable();
        Ok(numbers)
    }

    /// Opens a store. Returns `None` if it is missing or damaged.
    pub(crate) fn open(&self, number: u64) -> Result<Option<SledStore>, StoreError> {
        let dir = self.dir(number);
        if !dir.is_dir() {
            return Ok(None);
        }
        remove_half_written_snapshots(&dir)?;
        // The last process may have been killed before its fsync. The node relies on what it finds here.
        entries(&dir)?.iter().try_for_each(|path| sync_path(path))?;
        let anchor = AnchoredDir::open(&dir).map_err(|error| failure(&dir, "open", error.into()))?;
        match open_db(anchor.path(), self) {
            Ok(db) => Ok(Some(self.store(db, anchor, dir))),
            // sled compares the settings in `conf` with ours even if their checksum is wrong.
            Err(sled::Error::Unsupported(why)) if !are_settings(&dir.join("conf")) => {
                tracing::error!(store = %dir.display(), why, "the settings file of the sled store is damaged");
                Ok(None)
            }
            Err(error) => match failure(&dir, "open", error) {
                error if error.is_damage() => {
                    tracing::error!(%error, "the sled store is damaged");
                    Ok(None)
                }
                error => Err(error),
            },
        }
    }

    fn store(&self, db: sled::Db, anchor: AnchoredDir, dir: PathBuf) -> SledStore {
        // 20 such rows, more than a leaf ever holds, fit into a quarter of a segment.
        let row_bytes_max = self.segment_bytes * 6 / 512;
        SledStore {
            db: RwLock::new(Some(db)),
            anchor,
            dir,
            options: self.clone(),
            row_bytes_max,
            written_bytes: AtomicU64::new(0),
            incomplete: Mutex::default(),
        }
    }

    /// Creates an empty store.
    pub(crate) fn create(&self, number: u64) -> Result<SledStore, StoreError> {
        self.remove(number)?;
        let dir = self.dir(number);
        let anchor = RealDisk.create_dir_all(&dir).and_then(|()| AnchoredDir::open(&dir));
        let anchor = anchor.map_err(|error| failure(&dir, "create", error.into()))?;
        let db = open_db(anchor.path(), self).map_err(|error| failure(&dir, "create", error))?;
        let incomplete = power_safe::Incomplete::new(&anchor.path().join("db"));
        let incomplete = incomplete.map_err(|e| StoreError::io(format!("create {}", dir.display()), e))?;
        let mut store = self.store(db, anchor, dir);
        store.incomplete = Mutex::new(Some(incomplete));
        Ok(store)
    }

    /// Frees a part of a closed store that will be removed, if it is large. Returns the size of the part. While the
    /// file system frees hundreds of MiB at once, every sync of other files waits, also that of the log.
    pub(crate) fn free_part(&self, number: u64) -> io::Result<Option<u64>> {
        let file = RealDisk.open(&self.dir(number).join("db"), OpenMode::Write)?;
        let Some(rest) = file.len()?.checked_sub(FREED_BYTES_MAX) else { return Ok(None) };
        file.set_len(rest)?;
        file.sync_data()?;
        Ok(Some(FREED_BYTES_MAX))
    }

    /// Removes a store, even an incomplete one. Does nothing if it does not exist.
    pub(crate) fn remove(&self, number: u64) -> Result<(), StoreError> {
        let dir = self.dir(number);
        let removed = remove::tree(&RealDisk, &dir, Replacement::Store);
        removed.map_err(|error| StoreError::io(format!("remove {}", dir.display()), error))
    }
}

/// sled starts its threads with the first store of a process. If it gets none, it waits for ever, and reports no error.
fn expect_threads() -> std::io::Result<()> {
    /// More than one, because other parts of the node start theirs meanwhile.
    const THREADS: usize = 4;
    static HAS_THREADS: AtomicBool = AtomicBool::new(false);
    if HAS_THREADS.load(Ordering::Relaxed) {
        return Ok(());
    }
    let all_started = Mutex::new(());
    std::thread::scope(|scope| {
        let _starting = all_started.lock();
        let start =
            |_| std::thread::Builder::new().spawn_scoped(scope, || drop(all_started.lock())).map(drop);
        (0..THREADS).try_for_each(start)
    })
    .map_err(|error| {
        std::io::Error::other(format!("cannot start threads; raise `ulimit -u` or TasksMax: {error}"))
    })?;
    HAS_THREADS.store(true, Ordering::Relaxed);
    Ok(())
}

fn open_db(dir: &Path, options: &SledOptions) -> sled::Result<sled::Db> {
    expect_threads()?;
    let config = sled::Config::new()
        .path(dir)
        .cache_capacity((options.cache_bytes / 2).max(CACHE_BYTES_MIN))
        .segment_size(options.segment_bytes)
        .flush_every_ms(None);
    let mut attempts = 0;
    loop {
        match config.open() {
            // sled has no error kind for this, so only the text identifies it.
            Err(sled::Error::Io(error))
                if error.to_string().starts_with("could not acquire lock")
                    && attempts < LOCK_ATTEMPTS_MAX =>
            {
                attempts += 1;
                std::thread::yield_now();
            }
            opened => return opened,
        }
    }
}

/// sled's threads keep the lock of a closed store until their last sync has ended. On a slow disk, [`open_db`] would give up before that.
fn await_closing(dir: &Path) {
    // If this fails, the opening reports why.
    if let Ok(file) = File::open(dir.join("db")) {
        let _ = rustix::fs::flock(&file, rustix::fs::FlockOperation::LockExclusive);
    }
}

fn failure(dir: &Path, what: &str, error: sled::Error) -> StoreError {
    let context = format!("{what} the sled store {}", dir.display());
    match error {
        sled::Error::Corruption { .. } => StoreError::corrupt(context, "its file is damaged"),
        sled::Error::ReportableBug(what) => StoreError::corrupt(context, what),
        error => StoreError::io(context, quota_as_full(error.into())),
    }
}

/// Whether a store's `conf` file holds valid sled settings, even if they differ from ours.
fn are_settings(path: &Path) -> bool {
    let Ok(bytes) = std::fs::read(path) else { return true };
    let text = bytes.split_last_chunk::<4>().and_then(|(text, _checksum)| std::str::from_utf8(text).ok());
    let mut lines = text.unwrap_or_default().lines();
    let segment_bytes =
        lines.next().and_then(|line| line.strip_prefix("segment_size: ")?.parse::<usize>().ok());
    segment_bytes.is_some_and(usize::is_power_of_two) && lines.eq(["use_compression: false", "version: 0.34"])
}

fn limit_cache(db: &sled::Db, key: &[u8]) -> sled::Result<()> {
    (0..EXTRA_READS).try_for_each(|_| db.contains_key(key).map(drop))
}

fn sync_path(path: &Path) -> Result<(), StoreError> {
    let synced = File::open(path).and_then(|file| file.sync_all());
    synced.map_err(|e| StoreError::io(format!("sync {}", path.display()), e))
}

#[cfg(target_os = "linux")]
fn allocate_after_end(path: &Path, bytes: u64) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    Ok(rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::KEEP_SIZE, file.metadata()?.len(), bytes)?)
}

#[cfg(not(target_os = "linux"))]
fn allocate_after_end(_: &Path, _: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Takes disk space until the file is dropped. The file has no name, so a crash frees the space too.
#[cfg(target_os = "linux")]
fn hold_space(dir: &Path, bytes: u64) -> io::Result<File> {
    use rustix::fs::{FallocateFlags, Mode, OFlags};
    let file = rustix::fs::open(dir, OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC, Mode::WUSR)?;
    rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, bytes)?;
    Ok(file.into())
}

#[cfg(not(target_os = "linux"))]
fn hold_space(_: &Path, _: u64) -> io::Result<File> {
    Err(io::ErrorKind::Unsupported.into())
}

fn entries(dir: &Path) -> Result<Vec<PathBuf>, StoreError> {
    let read = std::fs::read_dir(dir).and_then(|entries| entries.map(|e| e.map(|e| e.path())).collect());
    read.map_err(|e| StoreError::io(format!("list {}", dir.display()), e))
}

fn remove_half_written_snapshots(dir: &Path) -> Result<(), StoreError> {
    for path in entries(dir)? {
        if power_safe::is_unfinished_snapshot(&path) {
            remove::file(&RealDisk, &path, Replacement::Source)
                .map_err(|e| StoreError::io(format!("remove {}", path.display()), e))?;
        }
    }
    sync_path(dir)
}

/// An open sled store.
pub(crate) struct SledStore {
    /// `None` while it is reopened, and after that has failed.
    db: RwLock<Option<sled::Db>>,
    /// The directory as sled knows it. It is dropped after `db`.
    anchor: AnchoredDir,
    dir: PathBuf,
    options: SledOptions,
    row_bytes_max: usize,
    /// The size of the rows that were written since sled was opened.
    written_bytes: AtomicU64,
    /// Until the store is sealed.
    incomplete: Mutex<Option<power_safe::Incomplete>>,
}

impl SledStore {
    fn fail(&self, what: &str, error: sled::Error) -> StoreError {
        failure(&self.dir, what, error)
    }

    /// Makes calls of sled. They wait while it is reopened. `what` names them in an error.
    fn with_db<T>(
        &self,
        what: &str,
        calls: impl FnOnce(&sled::Db) -> sled::Result<T>,
    ) -> Result<T, StoreError> {
        let db = self.db.read().unwrap_or_else(PoisonError::into_inner);
        let closed = || Err(io::Error::other("it could not be reopened").into());
        db.as_ref().map_or_else(closed, calls).map_err(|error| self.fail(what, error))
    }

    /// What the next opening would have to read.
    pub(super) fn written_bytes(&self) -> u64 {
        self.written_bytes.load(Ordering::Relaxed)
    }

    /// Closes and opens sled, which saves its page table and writes `space_bytes` at most. No write may run. After an error, all calls fail.
    ///
    /// Returns false, and does nothing, while the store is read, or if disk space or file descriptors are short.
    pub(super) fn reopen(&self, space_bytes: u64) -> Result<bool, StoreError> {
        let mut db = match self.db.try_write() {
            Ok(db) => db,
            Err(TryLockError::WouldBlock) => return Ok(false),
            Err(TryLockError::Poisoned(_)) => {
                return Err(self.fail("reopen", io::Error::other("sled has panicked").into()));
            }
        };
        let spare_space = match hold_space(self.anchor.path(), space_bytes).map_err(quota_as_full) {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => return Ok(false),
            // Not every file system can allocate in advance.
            held => held.ok(),
        };
        // These descriptors are held now, and freed just before sled needs them.
        let spare_files: io::Result<Vec<File>> =
            (0..FILES_TO_OPEN).map(|_| File::open(self.anchor.path())).collect();
        if spare_files.is_err() {
            return Ok(false);
        }
        *db = None;
        drop(spare_files);
        let open = || {
            await_closing(self.anchor.path());
            open_db(self.anchor.path(), &self.options).map_err(|error| self.fail("reopen", error))
        };
        let opened = match open() {
            // Another program has filled the disk, and sled cannot open without writing.
            Err(error) if error.source.kind() == io::ErrorKind::StorageFull => {
                drop(spare_space);
                remove_half_written_snapshots(&self.dir).and_then(|()| open())
            }
            opened => opened,
        };
        // A reader that has waited may be the first to report the failure, and does not know its cause.
        *db = Some(opened.inspect_err(|error| tracing::error!(%error, "the sled store stays closed"))?);
        self.written_bytes.store(0, Ordering::Relaxed);
        raft::sometimes!("store/reopened");
        Ok(true)
    }

    /// sled writes in the background. Until it is done, the end of its file does not show the space that earlier calls have used.
    pub(super) fn await_writes(&self) -> Result<(), StoreError> {
        self.with_db("flush", |db| db.flush().map(drop))
    }

    /// Allocates the space for the file to grow by `bytes`. Its length does not change. Call [`Self::await_writes`] first.
    pub(super) fn reserve(&self, bytes: u64) -> Result<(), StoreError> {
        let path = self.dir.join("db");
        // One segment is for rounding up to whole segments, and one for the old pages that sled writes again.
        let bytes = bytes + 2 * self.options.segment_bytes as u64;
        match allocate_after_end(&self.anchor.path().join("db"), bytes).map_err(quota_as_full) {
            Err(full) if full.kind() == io::ErrorKind::StorageFull => {
                Err(StoreError::io(format!("reserve {bytes} bytes for {}", path.display()), full))
            }
            // Not every file system can allocate in advance. Any other problem shows in the write.
            _ => Ok(()),
        }
    }

    /// Makes all files of a new store durable, including those that sled does not sync.
    pub(crate) fn seal(&self) -> Result<(), StoreError> {
        // From now on, sled syncs everything that it writes. The files are synced below.
        self.incomplete.lock().unwrap_or_else(PoisonError::into_inner).take();
        self.await_writes()?;
        if cfg!(target_os = "linux") {
            assert!(
                power_safe::buffers() > 0,
                "sled calls the C library's sync_file_range in this executable, so its stores would not survive a \
                 power cut"
            );
        }
        for path in entries(&self.dir)? {
            sync_path(&path)?;
        }
        sync_path(&self.dir)?;
        if let Some(root) = self.dir.parent() {
            sync_path(root)?;
        }
        self.check_blobs()?;
        self.call_after_flush();
        Ok(())
    }

    /// Changes rows in order. Waits for the disk before sled has too much to write in the background.
    fn change_one_by_one<K: AsRef<[u8]>>(
        &self,
        changes: impl Iterator<Item = (K, Option<sled::IVec>)>,
    ) -> Result<(), StoreError> {
        let mut written = power_safe::buffers();
        for (key, value) in changes {
            self.with_db("write", |db| match value {
                Some(value) => db.insert(key, value),
                None => db.remove(key),
            })?;
            if power_safe::buffers() >= written + BUFFERS_MAX {
                self.await_writes()?;
                written = power_safe::buffers();
            }
        }
        Ok(())
    }

    fn check_blobs(&self) -> Result<(), StoreError> {
        let folder = self.dir.join("blobs");
        // Somebody may tidy up empty folders. sled creates it again at its next start.
        if matches!(folder.try_exists(), Ok(false)) {
            return self.expect_files();
        }
        let blobs = entries(&folder)?.len();
        if blobs != 0 {
            let what = format!("a row was too large: there are {blobs} blobs, which sled never syncs");
            return Err(StoreError::corrupt(format!("flush the sled store {}", self.dir.display()), what));
        }
        Ok(())
    }

    fn call_after_flush(&self) {
        if let Some(after_flush) = &self.options.after_flush {
            after_flush(&self.dir);
        }
    }
}

impl Drop for SledStore {
    /// sled syncs its file when it closes, and panics if that fails. So it stays open on a file system that has become read-only, and the
    /// member can say why it stops.
    fn drop(&mut self) {
        let opened = File::options().write(true).open(self.dir.join("db"));
        if opened.is_err_and(|error| error.kind() == io::ErrorKind::ReadOnlyFilesystem) {
            std::mem::forget(self.db.get_mut().unwrap_or_else(PoisonError::into_inner).take());
        }
    }
}

impl Store for SledStore {
    fn expect_files(&self) -> Result<(), StoreError> {
        let path = self.dir.join("db");
        let Err(error) = File::options().write(true).open(&path) else { return Ok(()) };
        let why = match error.kind() {
            _ if raft::mutant!("deleted-store-is-spare") => return Ok(()),
            io::ErrorKind::NotFound => "it has been deleted or moved; start again, which rebuilds it",
            io::ErrorKind::ReadOnlyFilesystem => "its file system has become read-only; check the disk",
            // Such as a lack of file descriptors, which passes.
            _ => return Ok(()),
        };
        Err(StoreError::io(format!("keep {}", path.display()), io::Error::new(error.kind(), why)))
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.with_db("read", |db| {
            let value = db.get(key)?;
            limit_cache(db, key)?;
            Ok(value.map(Bytes::from_owner))
        })
    }

    fn scan(&self, from: &[u8], to: Option<&[u8]>, visit: &mut Visit<'_>) -> Result<(), StoreError> {
        self.with_db("scan", |db| {
            let rows = match to {
                Some(to) if from >= to => return Ok(()),
                Some(to) => db.range(from..to),
                None => db.range(from..),
            };
            for row in rows {
                let (key, value) = row?;
                limit_cache(db, &key)?;
                if visit(&key, &value).is_break() {
                    break;
                }
            }
            Ok(())
        })
    }

    fn write(&self, changes: Vec<RowChange>) -> Result<(), StoreError> {
        let _turn = WRITING.lock().unwrap_or_else(PoisonError::into_inner);
        self.written_bytes.fetch_add(super::added_bytes(&changes), Ordering::Relaxed);
        let mut batch = sled::Batch::default();
        for (key, value) in changes {
            match value {
                Some(value) => batch.insert(key, value),
                None => batch.remove(key),
            }
        }
        self.with_db("write", |db| db.apply_batch(batch))
    }

    fn load(&self, changes: Vec<RowChange>) -> Result<(), StoreError> {
        let _turn = WRITING.lock().unwrap_or_else(PoisonError::into_inner);
        self.written_bytes.fetch_add(super::added_bytes(&changes), Ordering::Relaxed);
        let empty = changes.iter().filter(|(_, value)| value.is_some());
        self.change_one_by_one(empty.map(|(key, _)| (key, Some(sled::IVec::default()))))?;
        self.change_one_by_one(changes.into_iter().map(|(key, value)| (key, value.map(sled::IVec::from))))
    }

    fn flush(&self) -> Result<(), StoreError> {
        self.await_writes()?;
        self.check_blobs()?;
        self.call_after_flush();
        Ok(())
    }

    fn row_bytes_max(&self) -> usize {
        self.row_bytes_max
    }

    fn disk_bytes(&self) -> Result<u64, StoreError> {
        self.with_db("measure", sled::Db::size_on_disk)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const ROUNDS: u32 = 100;

    #[test]
    fn a_store_works_without_a_cache() {
        let dir = tempfile::tempdir().unwrap();
        let db =
            open_db(dir.path(), &SledOptions { cache_bytes: 0, ..SledOptions::new(dir.path()) }).unwrap();
        db.insert("key", "value").unwrap();
        assert_eq!(db.get("key").unwrap().unwrap(), "value");
    }

    #[test]
    fn damaged_settings_count_as_a_damaged_store_but_different_ones_do_not() {
        let root = tempfile::tempdir().unwrap();
        let options = SledOptions::new(root.path());
        options.prepare().unwrap();
        drop(options.create(1).unwrap());
        let conf = options.dir(1).join("conf");
        let whole = std::fs::read(&conf).unwrap();
        assert!(are_settings(&conf), "{}", String::from_utf8_lossy(&whole));
        let mut damaged = 0;
        for at in 0..whole.len() {
            let mut bytes = whole.clone();
            bytes[at] ^= 1 << (at % 8);
            std::fs::write(&conf, bytes).unwrap();
            match options.open(1) {
                Ok(store) => damaged += usize::from(store.is_none()),
                Err(error) => panic!("byte {at}: {error}"),
            }
        }
        assert!(damaged > 40, "{damaged} of {}", whole.len());
        std::fs::write(&conf, whole).unwrap();
        assert!(options.open(1).unwrap().is_some());
        // The operator chose another segment size. That is an error, but the store must not be discarded.
        let other = SledOptions { segment_bytes: 2 * SEGMENT_BYTES, ..options };
        assert!(other.open(1).is_err_and(|error| error.to_string().contains("buffer size")));
    }

    #[test]
    #[ignore = "ci tier"]
    fn a_reopening_waits_for_a_slow_thread_of_sled() {
        let root = tempfile::tempdir().unwrap();
        let options = SledOptions::new(root.path());
        options.prepare().unwrap();
        let store = options.create(1).unwrap();
        // Like one of sled's own threads, it keeps the file locked.
        let handle = store.with_db("clone", |db| Ok(db.clone())).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(move || {
                std::thread::park_timeout(Duration::from_secs(2));
                drop(handle);
            });
            assert!(store.reopen(1 << 20).unwrap());
        });
    }

    #[test]
    #[cfg(target_os = "linux")]
    #[ignore = "ci tier"]
    fn a_store_stays_open_however_little_space_a_reopening_finds() {
        use std::io::Read;
        use std::process::{Command, Stdio};
        const SPACE_BYTES: u64 = 1 << 20;
        // The small file system exists in the namespace of this shell, until its input is closed.
        let place = tempfile::tempdir().unwrap();
        let mut shell = Command::new("unshare");
        let script = r#"mount -t tmpfs -o size=8m tmpfs "$0" && echo && exec cat"#;
        shell.args(["--map-root-user", "--mount", "sh", "-c", script]).arg(place.path());
        let mut shell = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        if shell.stdout.take().unwrap().read_exact(&mut [0]).is_err() {
            shell.wait().unwrap();
            return testkit::skip("cannot mount a file system here");
        }
        let root = PathBuf::from(format!("/proc/{}/root{}", shell.id(), place.path().display()));

        let options = SledOptions::new(&root);
        options.prepare().unwrap();
        let store = options.create(1).unwrap();
        store.seal().unwrap();
        for (left_bytes, is_reopened) in [(0, false), (SPACE_BYTES, true), (2 * SPACE_BYTES, true)] {
            let key = left_bytes.to_be_bytes();
            store.load(vec![(key.to_vec(), Some(vec![1]))]).unwrap();
            store.await_writes().unwrap();
            let free = rustix::fs::statvfs(&root).unwrap();
            let _filler = hold_space(&root, free.f_bavail * free.f_frsize - left_bytes).unwrap();

            assert_eq!(store.reopen(SPACE_BYTES).unwrap(), is_reopened, "{left_bytes} bytes were free");
            assert!(store.get(&key).unwrap().is_some());
        }
        drop(store);
        shell.wait().unwrap();
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_write_takes_no_space_beyond_what_was_reserved() {
        use std::os::unix::fs::MetadataExt;
        let root = tempfile::tempdir().unwrap();
        let options = SledOptions::new(root.path());
        options.prepare().unwrap();
        let store = crate::store::StoreKind::Sled(options.clone()).create(1).unwrap();
        let file = || std::fs::metadata(options.dir(1).join("db")).unwrap();
        let mut allocated_bytes = 0;
        for run in 0..4_u64 {
            let rows = Vec::from_iter(
                (0..150).map(|n| ((run << 32 | n).to_be_bytes().to_vec(), Some(vec![1; 6_000]))),
            );
            store.reserve_for_load(&rows).unwrap();
            allocated_bytes = file().blocks() * 512;
            store.load(rows).unwrap();
            assert!(file().len() <= allocated_bytes, "run {run}: {} of {allocated_bytes}", file().len());
        }
        store.flush().unwrap();
        assert!(file().len() <= allocated_bytes, "{} of {allocated_bytes}", file().len());
    }

    /// A store that shrinks while it is written to. Without pauses, sled blocks after a few rounds.
    #[test]
    #[expect(clippy::disallowed_methods, reason = "a writer that blocks must not block the test")]
    #[ignore = "ci tier"]
    fn a_store_that_shrinks_does_not_block_its_writer() {
        let root = tempfile::tempdir().unwrap();
        let options = SledOptions { segment_bytes: 64 << 10, ..SledOptions::new(root.path()) };
        options.prepare().unwrap();
        let store = options.create(1).unwrap();
        let (done, rounds) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            for _ in 0..ROUNDS {
                let row = |n: u64| (n.to_be_bytes().to_vec(), Some(vec![1; 2000]));
                store.load((0..400).map(row).collect()).unwrap();
                store.load((0..400).map(|n| (row(n).0, None)).collect()).unwrap();
                done.send(()).unwrap();
            }
        });
        for round in 0..ROUNDS {
            assert!(rounds.recv_timeout(Duration::from_secs(60)).is_ok(), "blocked in round {round}");
        }
    }
}

//! A disk in memory that can lose unsynced data.
//!
//! It keeps two views of every file and directory: the one that programs see, and the one that is durable. In between,
//! it keeps every version that a 512-byte sector, a length or a name had since its last sync. A power loss
//! ([`SimDisk::power_loss_image`]) draws from a seed which of those versions survive, in order or independently. A
//! crash of only the process ([`SimDisk::process_crash_image`]) keeps everything that programs saw.
//!
//! The disk guarantees only as much as the interface ([`raft::disk`]) promises:
//! - `sync_data` makes a file's sectors and length durable, but not its name.
//! - `sync_dir` makes the names in one directory durable, but nothing below it.
//! - A sector is written completely or not at all. So is a rename, per directory.
//! - A file is lost if none of its names survives, even if its data was synced.
//! - After a failed sync, some of the data is durable. The rest is marked clean although it is not: it can still be
//!   read, but no later sync writes it.
//!
//! Mutating calls are counted. [`SimDisk::set_crash_after`] cuts the power after a chosen one; from then on, every
//! call fails and changes nothing. [`SimDisk::set_failure_after`] makes a chosen call fail, and
//! [`SimDisk::fail_after`] makes a call of a chosen kind fail. [`SimDisk::set_free`] limits the free disk space: a
//! call that would exceed it fails and changes nothing. Everything is deterministic for given seeds.
//!
//! The disk is cheap: sectors of zeros use no memory, and an image shares all sectors with its original.
//!
//! The disk does not simulate time, because the simulated workers draw how long a job takes. It also draws no errors
//! itself: the caller chooses them.

mod draw;
mod file;
mod loss_pattern;
mod tree;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use draw::Draw;
use file::FileState;
pub(crate) use file::SECTOR_BYTES;
use loss_pattern::LossPattern;
use parking_lot::Mutex;
use raft::disk::{DirLock, Disk, File, OpenMode};
use serde::{Deserialize, Serialize};
use tree::{FileCell, Tree};

/// The capacity of a disk without a limit.
const CAPACITY_BYTES: u64 = 1 << 40;

/// The kinds of calls that can fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Call {
    /// `File::write_at`. On failure, an unknown part of the data is written.
    Write,
    /// `File::sync_data`. On failure, see the [module](self).
    SyncData,
    /// `File::set_len` and `File::preallocate`. On failure, nothing changes.
    Resize,
    /// `File::read_at`.
    Read,
    /// `Disk::open` of a new file, `create_dir_all`, `rename`, `link` and `remove_file`. On failure, nothing changes.
    Name,
    /// `Disk::sync_dir`. On failure, nothing becomes durable.
    SyncDir,
}

/// A simulated disk. Clones share their state, but images are separate disks.
#[derive(Clone, Debug)]
pub struct SimDisk {
    state: Arc<Mutex<DiskState>>,
}

#[derive(Debug)]
struct DiskState {
    tree: Tree,
    /// The lock files that are currently held.
    locks: Vec<FileCell>,
    draw: Draw,
    /// Mutating calls so far.
    calls: u64,
    crash_at: Option<u64>,
    /// How many more writes succeed before the power is cut.
    writes_left: Option<u64>,
    off: bool,
    /// The kinds of calls that will fail, with the number of calls that succeed before.
    faults: Vec<(Call, u64)>,
    /// The number of the mutating call that will fail.
    fail_at: Option<u64>,
    /// The calls that failed on purpose, with their paths.
    failed: Vec<(Call, PathBuf)>,
    /// Whether one of them has failed with `EIO`, and not for lack of space.
    has_injected_error: bool,
    /// The maximum size of all files together.
    capacity: u64,
    /// The space of a store that keeps its rows elsewhere.
    store_bytes: u64,
    /// How many more writes below a folder of this name get their space before another program takes the rest.
    fills_after: Option<(&'static str, u64)>,
    /// How many more renames succeed before another program takes all space, and the next one fails for lack of it.
    renames_left: Option<u64>,
}

impl SimDisk {
    /// Creates an empty disk with its power on.
    pub fn new(seed: u64) -> Self {
        Self::with(Tree::new(), Draw::new(seed))
    }

    fn with(tree: Tree, draw: Draw) -> Self {
        let state = DiskState {
            tree,
            locks: Vec::new(),
            draw,
            calls: 0,
            crash_at: None,
            writes_left: None,
            off: false,
            faults: Vec::new(),
            fail_at: None,
            failed: Vec::new(),
            has_injected_error: false,
            capacity: CAPACITY_BYTES,
            store_bytes: 0,
            fills_after: None,
            renames_left: None,
        };
        Self { state: Arc::new(Mutex::new(state)) }
    }

    /// Cuts the power: every later call fails and changes nothing.
    pub fn power_off(&self) {
        self.state.lock().off = true;
    }

    /// Whether the power is off.
    pub fn is_off(&self) -> bool {
        self.state.lock().off
    }

    /// How many mutating calls were made while the power was on.
    pub fn calls(&self) -> u64 {
        self.state.lock().calls
    }

    /// Cuts the power after `calls` more mutating calls, or at once for 0. Replaces an earlier crash point.
    pub fn set_crash_after(&self, calls: u64) {
        let mut state = self.state.lock();
        (state.crash_at, state.writes_left) = (Some(state.calls + calls), None);
        state.off |= calls == 0;
    }

    /// Does the same, but counts only writes to files, so that the last one is not synced.
    pub fn set_crash_after_writes(&self, writes: u64) {
        let mut state = self.state.lock();
        (state.crash_at, state.writes_left) = (None, Some(writes.max(1)));
    }

    /// Makes one call of this kind fail with an I/O error after `successes` successful ones.
    pub fn fail_after(&self, kind: Call, successes: u64) {
        self.state.lock().faults.push((kind, successes));
    }

    /// Makes a mutating call of any kind fail with an I/O error after `calls` more of them.
    pub fn set_failure_after(&self, calls: u64) {
        let mut state = self.state.lock();
        state.fail_at = Some(state.calls + calls + 1);
    }

    /// Copies the pending failures of `other`, of which this disk is an image.
    pub fn inherit_failures(&self, other: &Self) {
        let faults = other.state.lock().faults.clone();
        self.state.lock().faults = faults;
    }

    /// Cancels all pending failures, the size limit and temporary [read errors](Self::make_unreadable).
    pub fn heal(&self) {
        let mut state = self.state.lock();
        state.faults.clear();
        state.fail_at = None;
        state.capacity = CAPACITY_BYTES;
        for (_, file) in state.tree.files() {
            file.lock().unreadable.retain(|_, is_temporary| !*is_temporary);
        }
    }

    /// Whether a call has failed on purpose.
    pub fn has_injected_error(&self) -> bool {
        self.state.lock().has_injected_error
    }

    /// The calls that failed on purpose or because the disk was full, with the path of the file or directory.
    pub fn failed(&self) -> Vec<(Call, PathBuf)> {
        self.state.lock().failed.clone()
    }

    /// Sets the free disk space. `None` removes the limit. Removing or truncating files frees space again.
    pub fn set_free(&self, bytes: Option<u64>) {
        let mut state = self.state.lock();
        state.capacity = bytes.map_or(CAPACITY_BYTES, |bytes| state.used_bytes() + bytes);
        state.fills_after = None;
    }

    /// Another program takes all free space just before a rename, which fails, as it can on a copy-on-write file system.
    pub fn fill_after_renames(&self, renames: u64) {
        self.state.lock().renames_left = Some(renames);
    }

    /// Another program takes all free space in the middle of a job: when the files below `folder` have grown `writes` more times, and
    /// are about to grow again.
    pub fn fill_after_writes(&self, folder: &'static str, writes: u64) {
        self.state.lock().fills_after = Some((folder, writes));
    }

    /// The size of the disk, if it has a limit.
    pub fn capacity_bytes(&self) -> Option<u64> {
        Some(self.state.lock().capacity).filter(|bytes| *bytes < CAPACITY_BYTES)
    }

    /// Sets the space of a store that keeps its rows elsewhere. Fails and changes nothing if the disk is too full.
    pub fn set_store_bytes(&self, bytes: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        let more_bytes = bytes.saturating_sub(state.store_bytes);
        state.take(Call::Write, Path::new("store"), more_bytes)?;
        state.store_bytes = bytes;
        Ok(())
    }

    /// The disk after a power loss at this moment: everything that was synced, and those unsynced changes that `seed`
    /// selects. Its power is on, and it has no locks, crash point or pending failures. This disk does not change.
    pub fn power_loss_image(&self, seed: u64) -> Self {
        let mut draw = Draw::new(seed);
        let state = self.state.lock();
        let oldest = state.tree.oldest_unsynced().unwrap_or(state.calls);
        let pattern = LossPattern::draw(&mut draw, oldest, state.calls);
        let image = Self::with(state.tree.after_power_loss(&pattern, &mut draw), draw);
        image.state.lock().capacity = state.capacity;
        image.state.lock().store_bytes = state.store_bytes;
        image
    }

    /// The disk with only the data that is certain to survive a power loss.
    pub fn durable_image(&self) -> Self {
        let mut draw = Draw::new(0);
        Self::with(self.state.lock().tree.after_power_loss(&LossPattern::Lost, &mut draw), draw)
    }

    /// Cuts off most zeros at the end of each file. Large preallocated files are read faster then.
    pub fn trim(&self) {
        self.state.lock().tree.trim();
    }

    /// The disk after a crash of the process, but not of the machine. Programs see the same data, and unsynced changes
    /// stay unsynced. Its power is on, and it has no locks, crash point or pending failures. This disk does not
    /// change.
    pub fn process_crash_image(&self) -> Self {
        let state = self.state.lock();
        let image = Self::with(state.tree.copy(), state.draw.clone());
        let mut found = image.state.lock();
        (found.calls, found.capacity) = (state.calls, state.capacity);
        found.store_bytes = state.store_bytes;
        drop(found);
        image
    }

    /// The paths and lengths of all files, as programs see them, sorted by path. Works without power too.
    pub fn files(&self) -> Vec<(PathBuf, u64)> {
        let files = self.state.lock().tree.files();
        files.into_iter().map(|(path, file)| (path.into(), file.lock().len())).collect()
    }

    /// A file's content, as programs see it. Works without power too.
    pub fn content(&self, path: &Path) -> io::Result<Vec<u8>> {
        let file = self.state.lock().tree.file(path)?;
        let file = file.lock();
        let mut content = vec![0; file.len() as usize];
        file.read(&mut content, 0);
        Ok(content)
    }

    /// Silently replaces bytes of a file, also in its durable content, as bit rot or a misdirected write does. Never
    /// extends the file.
    pub fn damage(&self, path: &Path, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let file = self.state.lock().tree.file(path)?;
        let mut file = file.lock();
        if offset + bytes.len() as u64 > file.len() {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        file.damage(bytes, offset);
        Ok(())
    }

    /// Makes reads of the sector with this byte fail, until it is written. If that is not temporary, its content is gone.
    pub fn make_unreadable(&self, path: &Path, offset: u64, is_temporary: bool) -> io::Result<()> {
        let file = self.state.lock().tree.file(path)?;
        let (mut file, sector) = (file.lock(), offset / SECTOR_BYTES);
        if !is_temporary {
            let bytes = file.len().saturating_sub(sector * SECTOR_BYTES).min(SECTOR_BYTES);
            file.damage(&vec![0xEE; bytes as usize], sector * SECTOR_BYTES);
        }
        *file.unreadable.entry(sector).or_insert(true) &= is_temporary;
        Ok(())
    }

    /// Silently cuts a file off at this length, as the repair of a file system can.
    pub fn lose_end(&self, path: &Path, len: u64) -> io::Result<()> {
        self.state.lock().tree.file(path).map(|file| file.lock().lose_end(len))
    }

    /// Silently removes one name of a file, durably.
    pub fn lose_name(&self, path: &Path) -> io::Result<()> {
        self.state.lock().tree.lose_name(path)
    }

    /// Silently creates a file, durably, as an operator does who puts a copy back. The other names in its folder become durable too.
    pub fn put_file(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        let mut state = self.state.lock();
        let file = state.tree.create_file(path, 0)?;
        file.lock().write(content, 0, 0);
        file.lock().sync();
        state.tree.sync_dir(path.parent().unwrap_or(path))
    }

    /// The size of all files and of the store together. A file with several names counts once.
    pub fn used_bytes(&self) -> u64 {
        self.state.lock().used_bytes()
    }
}

impl DiskState {
    fn used_bytes(&self) -> u64 {
        self.tree.bytes() + self.store_bytes
    }

    /// Checks whether a call that changes nothing can succeed.
    fn reading(&mut self, of: Option<(Call, &Path)>) -> io::Result<()> {
        if self.off {
            return Err(io::Error::other("the power is off"));
        }
        if of.is_some_and(|(kind, path)| self.is_to_fail(kind, path)) { Err(injected()) } else { Ok(()) }
    }

    /// Counts a mutating call. Returns its number, and whether it must fail.
    fn mutating(&mut self, kind: Call, path: &Path) -> io::Result<(u64, bool)> {
        self.reading(None)?;
        self.calls += 1;
        if kind == Call::Write
            && let Some(left) = &mut self.writes_left
        {
            *left -= 1;
            if *left == 0 {
                (self.crash_at, self.writes_left) = (Some(self.calls), None);
            }
        }
        Ok((self.calls, self.is_to_fail(kind, path)))
    }

    /// Checks that the disk has space for `bytes` more.
    fn take(&mut self, kind: Call, path: &Path, bytes: u64) -> io::Result<()> {
        if let Some((folder, left)) = self.fills_after
            && bytes > 0
            && path.iter().any(|part| part == folder)
        {
            self.fills_after = left.checked_sub(1).map(|left| (folder, left));
            if left == 0 {
                self.capacity = self.used_bytes();
            }
        }
        // Counting is slow, and most disks have no limit.
        if bytes > 0 && self.capacity < CAPACITY_BYTES && self.used_bytes() + bytes > self.capacity {
            self.failed.push((kind, path.to_owned()));
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    fn is_to_fail(&mut self, kind: Call, path: &Path) -> bool {
        let mut fails = kind != Call::Read && self.fail_at == Some(self.calls);
        self.faults.retain_mut(|(of, successes)| {
            if *of != kind {
                return true;
            }
            fails |= *successes == 0;
            successes.checked_sub(1).is_some_and(|left| {
                *successes = left;
                true
            })
        });
        if fails {
            self.has_injected_error = true;
            self.failed.push((kind, path.to_owned()));
        }
        fails
    }

    /// Cuts the power if the last call was the chosen one.
    fn done<T>(&mut self, result: T) -> T {
        self.off |= self.crash_at.is_some_and(|at| self.calls >= at);
        result
    }

    /// Runs a mutating call that changes nothing if it fails.
    fn whole_or_not<T>(
        &mut self,
        kind: Call,
        path: &Path,
        work: impl FnOnce(&mut Tree, u64) -> io::Result<T>,
    ) -> io::Result<T> {
        let (call, fails) = self.mutating(kind, path)?;
        let result = if fails { Err(injected()) } else { work(&mut self.tree, call) };
        self.done(result)
    }
}

fn injected() -> io::Error {
    // EIO, as Linux reports it.
    io::Error::from_raw_os_error(5)
}

impl Disk for SimDisk {
    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.state.lock().whole_or_not(Call::Name, path, |tree, call| tree.create_dir_all(path, call))
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        let mut state = self.state.lock();
        state.reading(None)?;
        state.tree.list(path)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        let mut state = self.state.lock();
        state.reading(None)?;
        match state.tree.node(path) {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn File>> {
        let mut state = self.state.lock();
        let file = match mode {
            OpenMode::CreateNew => {
                state.whole_or_not(Call::Name, path, |tree, call| tree.create_file(path, call))?
            }
            OpenMode::Read | OpenMode::Write => {
                state.reading(None)?;
                state.tree.file(path)?
            }
        };
        let writable = mode != OpenMode::Read;
        Ok(Box::new(SimFile { disk: self.clone(), file, writable, path: path.to_owned() }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        match state.renames_left.take() {
            Some(0) => {
                state.capacity = state.used_bytes();
                return Err(io::ErrorKind::StorageFull.into());
            }
            left => state.renames_left = left.map(|left| left - 1),
        }
        state.whole_or_not(Call::Name, to, |tree, call| tree.rename(from, to, call))
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.state.lock().whole_or_not(Call::Name, to, |tree, call| tree.link(from, to, call))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.state.lock().whole_or_not(Call::Name, path, |tree, call| tree.remove_file(path, call))
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.state.lock().whole_or_not(Call::SyncDir, path, |tree, _| tree.sync_dir(path))
    }

    fn lock_dir(&self, path: &Path) -> io::Result<DirLock> {
        let mut state = self.state.lock();
        state.reading(None)?;
        let file = state.tree.lock_file(path)?;
        if state.locks.iter().any(|held| Arc::ptr_eq(held, &file)) {
            let text = format!("{} is in use by another process", path.display());
            return Err(io::Error::new(io::ErrorKind::WouldBlock, text));
        }
        state.locks.push(Arc::clone(&file));
        Ok(Box::new(SimDirLock { disk: self.clone(), file }))
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        let mut state = self.state.lock();
        state.reading(None)?;
        state.tree.node(path)?;
        Ok(state.capacity.saturating_sub(state.used_bytes()))
    }
}

struct SimDirLock {
    disk: SimDisk,
    file: FileCell,
}

impl Drop for SimDirLock {
    fn drop(&mut self) {
        self.disk.state.lock().locks.retain(|held| !Arc::ptr_eq(held, &self.file));
    }
}

struct SimFile {
    disk: SimDisk,
    file: FileCell,
    writable: bool,
    /// The path with which the file was opened.
    path: PathBuf,
}

impl SimFile {
    fn writable(&self) -> io::Result<()> {
        if self.writable { Ok(()) } else { Err(io::ErrorKind::PermissionDenied.into()) }
    }

    /// Calls `change` with `len` and the number of the disk call.
    fn resize(&self, len: u64, change: impl FnOnce(&mut FileState, u64, u64)) -> io::Result<()> {
        self.writable()?;
        let mut state = self.disk.state.lock();
        let grows = len.saturating_sub(self.file.lock().len());
        let space = state.take(Call::Resize, &self.path, grows);
        state.whole_or_not(Call::Resize, &self.path, |_, call| {
            space?;
            change(&mut self.file.lock(), len, call);
            Ok(())
        })
    }
}

impl File for SimFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.disk.state.lock().reading(Some((Call::Read, &self.path)))?;
        let file = self.file.lock();
        if file.is_unreadable(offset, buf.len()) { Err(injected()) } else { Ok(file.read(buf, offset)) }
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.writable()?;
        let mut state = self.disk.state.lock();
        let (call, fails) = state.mutating(Call::Write, &self.path)?;
        let end = if data.is_empty() { 0 } else { offset + data.len() as u64 };
        let grows = end.saturating_sub(self.file.lock().len());
        let result = if let Err(full) = state.take(Call::Write, &self.path, grows) {
            Err(full)
        } else if fails {
            let part = state.draw.below(data.len() as u64 + 1) as usize;
            self.file.lock().write(&data[..part], offset, call);
            Err(injected())
        } else {
            self.file.lock().write(data, offset, call);
            Ok(())
        };
        state.done(result)
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut state = self.disk.state.lock();
        let (_, fails) = state.mutating(Call::SyncData, &self.path)?;
        let result = if fails {
            self.file.lock().fail_sync(&mut state.draw);
            Err(injected())
        } else {
            self.file.lock().sync();
            Ok(())
        };
        state.done(result)
    }

    fn len(&self) -> io::Result<u64> {
        self.disk.state.lock().reading(None)?;
        Ok(self.file.lock().len())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.resize(len, FileState::set_len)
    }

    fn preallocate(&self, len: u64) -> io::Result<()> {
        self.resize(len, FileState::grow)
    }
}

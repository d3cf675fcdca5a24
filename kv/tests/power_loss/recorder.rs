//! Records all changes of the files below one directory, in order.
//!
//! A lock is held during each call and while it is recorded, so that the recorded order is the real one. Calls on other
//! files are not recorded.
//!
//! The store takes several measures so that sled survives a power loss. If one of them is [`Omitted`], this records
//! what would have happened without it.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::os::fd::RawFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use rustix::io::Errno;

/// Identifies a file or directory independently of its name.
pub(crate) type Inode = usize;
/// The directory that is recorded.
pub(crate) const ROOT: Inode = 0;

/// A call that changed a file or directory, or made changes durable.
#[derive(Clone, Debug)]
pub(crate) enum Event {
    Make {
        dir: Inode,
        name: String,
        inode: Inode,
        is_dir: bool,
    },
    Write {
        inode: Inode,
        offset: u64,
        data: Vec<u8>,
    },
    SetLen {
        inode: Inode,
        length: u64,
    },
    Sync {
        inode: Inode,
    },
    Rename {
        from: (Inode, String),
        to: (Inode, String),
    },
    Remove {
        dir: Inode,
        name: String,
    },
    /// Not a call: the store acknowledged this entry as durable, so it must survive from here on.
    Promised {
        index: u64,
    },
}

/// The measure that is left out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Omitted {
    /// All measures are in place.
    #[default]
    Nothing,
    /// `sync_file_range` is the system's. It succeeds, so sled does not fall back to `fsync`, and nothing becomes
    /// durable.
    RangeSyncFallback,
    /// `rename` is the C library's, which does not sync the directory.
    RenameSync,
    /// Half-written page tables are not removed before a store is opened.
    Cleanup,
    /// `RenameSync` and `Cleanup` together.
    RenameSyncAndCleanup,
    /// `conf`, which sled does not sync, is not synced by the store either.
    ConfSync,
    /// The directories of a new store are not synced before it becomes the current one.
    DirectorySync,
    /// `CURRENT` is replaced without being synced.
    CurrentSync,
    /// `RangeSyncFallback`, `RenameSyncAndCleanup` and `ConfSync` together: sled without any help.
    Everything,
}

#[derive(Default)]
struct Recorder {
    root: PathBuf,
    omitted: Omitted,
    names: BTreeMap<PathBuf, (Inode, bool)>,
    open: BTreeMap<RawFd, (PathBuf, Inode)>,
    inodes: usize,
    events: Vec<Event>,
    range_syncs: u64,
}

static ON: AtomicBool = AtomicBool::new(false);
static RECORDER: Mutex<Option<Recorder>> = Mutex::new(None);

thread_local! {
    /// This thread is inside our `rename` of a snapshot of sled, so its next sync is that of the directory.
    static RENAMING: Cell<bool> = const { Cell::new(false) };
}

fn lock() -> Option<MutexGuard<'static, Option<Recorder>>> {
    if !ON.load(Ordering::Acquire) {
        return None;
    }
    Some(RECORDER.lock().unwrap_or_else(PoisonError::into_inner))
}

/// Starts to record. Everything that is already below `root` counts as durable.
pub(crate) fn start(root: &Path, omitted: Omitted) -> BTreeMap<PathBuf, (Inode, bool)> {
    let mut recorder = Recorder { root: root.to_owned(), omitted, ..Recorder::default() };
    recorder.names.insert(root.to_owned(), (ROOT, true));
    recorder.inodes = 1;
    let mut left = vec![root.to_owned()];
    while let Some(dir) = left.pop() {
        let mut paths: Vec<_> = std::fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path()).collect();
        paths.sort();
        for path in paths {
            let is_dir = path.is_dir();
            recorder.names.insert(path.clone(), (recorder.inodes, is_dir));
            recorder.inodes += 1;
            if is_dir {
                left.push(path);
            }
        }
    }
    recorder.range_syncs = kv::store::power_safe::range_syncs();
    let names = recorder.names.clone();
    *RECORDER.lock().unwrap_or_else(PoisonError::into_inner) = Some(recorder);
    ON.store(true, Ordering::Release);
    names
}

/// Stops, and returns the recorded events.
pub(crate) fn stop() -> Vec<Event> {
    ON.store(false, Ordering::Release);
    RECORDER.lock().unwrap_or_else(PoisonError::into_inner).take().unwrap().events
}

/// Records that the store has acknowledged this entry as durable.
pub(crate) fn promised(index: u64) {
    if let Some(mut guard) = lock()
        && let Some(recorder) = guard.as_mut()
    {
        recorder.events.push(Event::Promised { index });
    }
}

impl Recorder {
    /// Returns the absolute path, if it is below the root.
    fn below(&self, dir: RawFd, path: &Path) -> Option<PathBuf> {
        let path = match path.strip_prefix("/proc/self/fd") {
            // sled reaches its directory through a handle.
            Ok(by_handle) => {
                let mut parts = by_handle.iter();
                let handle: RawFd = parts.next()?.to_str()?.parse().ok()?;
                self.open.get(&handle)?.0.iter().chain(parts).collect()
            }
            Err(_) if path.is_absolute() => path.to_owned(),
            Err(_) => self.open.get(&dir)?.0.join(path),
        };
        path.starts_with(&self.root).then_some(path)
    }

    fn place(&self, path: &Path) -> (Inode, String) {
        let parent = path.parent().and_then(|parent| self.names.get(parent));
        let Some(&(dir, true)) = parent else { panic!("the directory of {} is not known", path.display()) };
        (dir, path.file_name().unwrap().to_str().unwrap().to_owned())
    }

    fn make(&mut self, path: &Path, is_dir: bool) -> Inode {
        let ((dir, name), inode) = (self.place(path), self.inodes);
        self.inodes += 1;
        self.names.insert(path.to_owned(), (inode, is_dir));
        self.events.push(Event::Make { dir, name, inode, is_dir });
        inode
    }

    /// Whether this sync would not happen without the measure that is left out.
    fn sync_is_left_out(&mut self, path: &Path, renaming: bool) -> bool {
        let is_dir = self.names.get(path).is_some_and(|(_, is_dir)| *is_dir);
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let asked = kv::store::power_safe::range_syncs();
        let fallback = name == "db" && self.range_syncs < asked;
        self.range_syncs += u64::from(fallback);
        match self.omitted {
            Omitted::Nothing | Omitted::Cleanup => false,
            Omitted::RangeSyncFallback => fallback,
            Omitted::RenameSync | Omitted::RenameSyncAndCleanup => renaming && is_dir,
            Omitted::ConfSync => name == "conf",
            Omitted::DirectorySync => is_dir && !renaming && (name.starts_with("store.") || name == "blobs"),
            Omitted::CurrentSync => name.starts_with("CURRENT"),
            Omitted::Everything => fallback || (renaming && is_dir) || name == "conf",
        }
    }
}

const O_CREAT: i32 = 0o100;
const O_TRUNC: i32 = 0o1000;

pub(crate) fn open(
    dir: RawFd,
    path: &Path,
    flags: i32,
    call: impl FnOnce() -> Result<RawFd, Errno>,
) -> Result<RawFd, Errno> {
    let Some(mut guard) = lock() else { return call() };
    let fd = call()?;
    let Some(recorder) = guard.as_mut() else { return Ok(fd) };
    // The descriptor may have belonged to a file whose close was not recorded.
    recorder.open.remove(&fd);
    let Some(path) = recorder.below(dir, path) else { return Ok(fd) };
    let known = recorder.names.get(&path).copied();
    let inode = match known {
        Some((inode, _)) => {
            if flags & O_TRUNC != 0 {
                recorder.events.push(Event::SetLen { inode, length: 0 });
            }
            inode
        }
        None if flags & O_CREAT != 0 => recorder.make(&path, false),
        None => panic!("the recorder missed the creation of {}", path.display()),
    };
    recorder.open.insert(fd, (path, inode));
    Ok(fd)
}

pub(crate) fn close(fd: RawFd, call: impl FnOnce()) {
    let Some(mut guard) = lock() else { return call() };
    if let Some(recorder) = guard.as_mut() {
        recorder.open.remove(&fd);
    }
    call();
}

pub(crate) fn write(
    fd: RawFd,
    data: &[u8],
    offset: impl FnOnce() -> u64,
    call: impl FnOnce() -> Result<usize, Errno>,
) -> Result<usize, Errno> {
    let Some(mut guard) = lock() else { return call() };
    let Some(recorder) = guard.as_mut() else { return call() };
    let Some(&(_, inode)) = recorder.open.get(&fd) else { return call() };
    let offset = offset();
    let written = call()?;
    recorder.events.push(Event::Write { inode, offset, data: data[..written].to_vec() });
    Ok(written)
}

pub(crate) fn set_len(fd: RawFd, length: u64, call: impl FnOnce() -> Result<(), Errno>) -> Result<(), Errno> {
    let Some(mut guard) = lock() else { return call() };
    call()?;
    if let Some(recorder) = guard.as_mut()
        && let Some(&(_, inode)) = recorder.open.get(&fd)
    {
        recorder.events.push(Event::SetLen { inode, length });
    }
    Ok(())
}

pub(crate) fn sync(fd: RawFd, call: impl FnOnce() -> Result<(), Errno>) -> Result<(), Errno> {
    let Some(mut guard) = lock() else { return call() };
    let Some(recorder) = guard.as_mut() else { return call() };
    let Some((path, inode)) = recorder.open.get(&fd).cloned() else { return call() };
    if !recorder.sync_is_left_out(&path, RENAMING.take()) {
        recorder.events.push(Event::Sync { inode });
    }
    Ok(())
}

pub(crate) fn make_dir(path: &Path, call: impl FnOnce() -> Result<(), Errno>) -> Result<(), Errno> {
    let Some(mut guard) = lock() else { return call() };
    call()?;
    if let Some(recorder) = guard.as_mut()
        && let Some(path) = recorder.below(-1, path)
    {
        recorder.make(&path, true);
    }
    Ok(())
}

/// Whether a call must succeed without doing anything.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ignore {
    Yes,
    No,
}

/// Records the removal of a name. `single` is false if the caller may be removing a whole directory.
pub(crate) fn remove(
    dir: RawFd,
    path: &Path,
    single: bool,
    call: impl FnOnce(Ignore) -> Result<(), Errno>,
) -> Result<(), Errno> {
    let Some(mut guard) = lock() else { return call(Ignore::No) };
    let Some(recorder) = guard.as_mut() else { return call(Ignore::No) };
    let Some(path) = recorder.below(dir, path) else { return call(Ignore::No) };
    let kept = single
        && matches!(recorder.omitted, Omitted::Cleanup | Omitted::RenameSyncAndCleanup | Omitted::Everything)
        && path.extension().is_some_and(|extension| extension == "generating");
    if kept {
        return call(Ignore::Yes);
    }
    call(Ignore::No)?;
    let (dir, name) = recorder.place(&path);
    recorder.names.remove(&path);
    recorder.events.push(Event::Remove { dir, name });
    Ok(())
}

pub(crate) fn rename(from: &Path, to: &Path, call: impl FnOnce() -> Result<(), Errno>) -> Result<(), Errno> {
    let Some(mut guard) = lock() else { return call() };
    call()?;
    let Some(recorder) = guard.as_mut() else { return Ok(()) };
    let (Some(from), Some(to)) = (recorder.below(-1, from), recorder.below(-1, to)) else { return Ok(()) };
    RENAMING.set(from.extension().is_some_and(|extension| extension == "generating"));
    let node = recorder.names.remove(&from).unwrap();
    assert!(!node.1, "the store must not rename directories");
    let event = Event::Rename { from: recorder.place(&from), to: recorder.place(&to) };
    recorder.names.insert(to, node);
    recorder.events.push(event);
    Ok(())
}

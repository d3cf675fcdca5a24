//! Makes sled's files survive a loss of power, by replacing two functions of the C library for the whole process.
//!
//! sled 0.34 has two problems:
//!
//! - It syncs its log with `sync_file_range`, which neither commits the file's metadata nor flushes the disk's cache.
//!   If the call fails with `ENOSYS`, sled falls back to `fsync`.
//! - It renames its page-table snapshots into place without syncing the directory.
//!
//! In a test that replayed random subsets of its unsynced writes, 299 of 800 crash images of unmodified sled did not
//! open, or opened with wrong or missing data. With the two functions below, and the other measures in
//! [`sled`](super::sled_engine), all of 33,761 images opened with the right data.
//!
//! This module defines:
//!
//! - `sync_file_range`: fails with `ENOSYS`, except for stores that are still being filled. These do not count until all
//!   their files are synced, so the disk writes them in the background. An `fsync` would delay the filling, and the
//!   log's syncs.
//! - `rename`: renames, then syncs the directory if the file is a snapshot of sled. Other callers sync it themselves. A move to
//!   another directory syncs both.
//!
//! Both keep the contracts of the functions that they replace. Callers of `sync_file_range` must handle `ENOSYS`, it
//! promises nothing about a loss of power, and `rename` only does more than promised. They also apply to every `std::fs::rename` in the process. A definition in
//! the executable takes precedence over one in a shared C library, and `assert_active` checks at startup that it did.
//!
//! On systems other than Linux, sled calls `fsync` anyway, and only `rename` is defined.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use raft::disk::RealDisk;
use raft::disk::remove::{self, Replacement};

static RENAMES: AtomicU64 = AtomicU64::new(0);
static RANGE_SYNCS: AtomicU64 = AtomicU64::new(0);
static BUFFERS: AtomicU64 = AtomicU64::new(0);
/// The files of stores that are being filled, by device and inode.
static INCOMPLETE: Mutex<BTreeSet<(u64, u64)>> = Mutex::new(BTreeSet::new());
/// The disk begins to write an incomplete store after every so many buffers, so that the last sync has little left to do.
const BUFFERS_PER_WRITE: u64 = 4;

/// How many buffers sled has written and asked to sync.
pub(crate) fn buffers() -> u64 {
    BUFFERS.load(Ordering::Relaxed)
}

/// Whether sled is writing this file. It renames no other.
pub(super) fn is_unfinished_snapshot(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "generating")
}

/// Marks a file of sled as part of a store that is being filled. When this is dropped, the file must be synced before the
/// store counts.
pub(crate) struct Incomplete((u64, u64));

impl Incomplete {
    pub(crate) fn new(file: &Path) -> io::Result<Self> {
        let found = rustix::fs::stat(file)?;
        let id = (found.st_dev, found.st_ino);
        INCOMPLETE.lock().unwrap_or_else(PoisonError::into_inner).insert(id);
        Ok(Self(id))
    }
}

impl Drop for Incomplete {
    fn drop(&mut self) {
        INCOMPLETE.lock().unwrap_or_else(PoisonError::into_inner).remove(&self.0);
    }
}

/// How often sled has called `sync_file_range` and got `ENOSYS`. The power-loss tests use it to recognise the `fsync`
/// that follows.
#[must_use]
pub fn range_syncs() -> u64 {
    RANGE_SYNCS.load(Ordering::Relaxed)
}

#[expect(
    unsafe_code,
    reason = "defining and calling C functions needs it; the module's documentation says why they must be defined"
)]
mod symbols {
    use std::ffi::{CStr, OsStr, c_char, c_int};
    use std::fs::File;
    use std::os::fd::AsRawFd;
    use std::os::unix::ffi::OsStrExt;
    use std::path::Path;
    use std::sync::atomic::Ordering;

    #[cfg(target_os = "linux")]
    unsafe extern "C" {
        fn __errno_location() -> *mut c_int;
    }

    #[cfg(not(target_os = "linux"))]
    unsafe extern "C" {
        #[link_name = "__error"]
        fn __errno_location() -> *mut c_int;
    }

    unsafe extern "C" {
        /// Used instead of `rename`, which is defined below, and instead of rustix's version, which makes the system
        /// call directly: the power-loss tests record the calls to the C library, and must see this one.
        fn renameat(from_dir: c_int, from: *const c_char, to_dir: c_int, to: *const c_char) -> c_int;
    }

    fn fail(errno: c_int) -> c_int {
        // SAFETY: the C library returns the address of this thread's errno, which is always valid.
        unsafe { *__errno_location() = errno };
        -1
    }

    #[cfg(target_os = "linux")]
    fn is_incomplete(fd: c_int) -> bool {
        // SAFETY: the caller of `sync_file_range` keeps the file open during the call.
        let found = rustix::fs::fstat(unsafe { std::os::fd::BorrowedFd::borrow_raw(fd) });
        let incomplete = super::INCOMPLETE.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        found.is_ok_and(|found| incomplete.contains(&(found.st_dev, found.st_ino)))
    }

    /// Waits for the earlier writes of a file, and begins to write the rest. So the file never gets far ahead of the disk.
    /// This promises nothing about a loss of power.
    #[cfg(target_os = "linux")]
    fn write_in_background(fd: c_int) -> c_int {
        // On some other processors the system call has another name, or other arguments.
        #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
        return fail(libc::ENOSYS);
        #[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
        {
            let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE;
            // SAFETY: the call takes only numbers. An offset and a length of 0 stand for the whole file.
            unsafe { libc::syscall(libc::SYS_sync_file_range, fd, 0_i64, 0_i64, flags) as c_int }
        }
    }

    /// Fails with `ENOSYS`, so that the caller falls back to `fsync`, unless that can wait.
    #[cfg(target_os = "linux")]
    #[unsafe(no_mangle)]
    extern "C" fn sync_file_range(fd: c_int, _offset: i64, bytes: i64, _flags: u32) -> c_int {
        raft::disk::written::Cause::Rows.count(bytes.unsigned_abs());
        let buffers = super::BUFFERS.fetch_add(1, Ordering::Relaxed);
        if is_incomplete(fd) {
            let is_due = buffers.is_multiple_of(super::BUFFERS_PER_WRITE);
            return if is_due { write_in_background(fd) } else { 0 };
        }
        super::RANGE_SYNCS.fetch_add(1, Ordering::Relaxed);
        fail(libc::ENOSYS)
    }

    fn sync_parent(path: &Path) -> std::io::Result<()> {
        let parent = match path.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            Some(_) => Path::new("."),
            None => return Ok(()),
        };
        File::open(parent)?.sync_all()
    }

    fn durable_rename(from: &CStr, to: &CStr) -> Result<(), c_int> {
        let (here, io_error) = (rustix::fs::CWD.as_raw_fd(), rustix::io::Errno::IO.raw_os_error());
        // SAFETY: both strings end with a zero byte, and `here` is the file descriptor for the working directory.
        if unsafe { renameat(here, from.as_ptr(), here, to.as_ptr()) } != 0 {
            return Err(std::io::Error::last_os_error().raw_os_error().unwrap_or(io_error));
        }
        let (from, to) =
            (Path::new(OsStr::from_bytes(from.to_bytes())), Path::new(OsStr::from_bytes(to.to_bytes())));
        let is_move = from.parent() != to.parent();
        if is_move || super::is_unfinished_snapshot(from) {
            sync_parent(to).map_err(|e| e.raw_os_error().unwrap_or(io_error))?;
        }
        if is_move {
            sync_parent(from).map_err(|e| e.raw_os_error().unwrap_or(io_error))?;
        }
        Ok(())
    }

    /// Renames, and makes the new name of a snapshot of sled durable.
    ///
    /// # Safety
    /// As for the C function: both arguments must be strings that end with a zero byte.
    #[unsafe(no_mangle)]
    unsafe extern "C" fn rename(from: *const c_char, to: *const c_char) -> c_int {
        super::RENAMES.fetch_add(1, Ordering::Relaxed);
        // SAFETY: the caller of `rename` hands in two C strings.
        let (from, to) = unsafe { (CStr::from_ptr(from), CStr::from_ptr(to)) };
        durable_rename(from, to).map_or_else(fail, |()| 0)
    }
}

/// Checks, once per process, that `std::fs::rename` calls the function above. It renames a probe file in `dir`.
///
/// The check for `sync_file_range` is elsewhere: the first flush of each new sled store must have called it.
///
/// # Errors
/// The probe file cannot be written.
///
/// # Panics
/// If `rename` is another function. Then this executable was linked in a way that makes sled unsafe.
pub(crate) fn assert_active(dir: &Path) -> io::Result<()> {
    static PROVEN: AtomicBool = AtomicBool::new(false);
    if PROVEN.load(Ordering::Acquire) {
        return Ok(());
    }
    let [from, to] = ["a", "b"].map(|end| dir.join([raft::datadir::RENAME_PROBE_PREFIX, end].concat()));
    std::fs::write(&from, b"")?;
    let before = RENAMES.load(Ordering::Relaxed);
    std::fs::rename(&from, &to)?;
    let after = RENAMES.load(Ordering::Relaxed);
    remove::file(&RealDisk, &to, Replacement::NoData)?;
    assert!(
        after > before,
        "std::fs::rename calls the C library's rename in this executable, so its stores would not survive a power cut"
    );
    PROVEN.store(true, Ordering::Release);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    // The standard library calls our `rename`, which works and reports errors like the original.
    #[test]
    fn rename_is_replaced_and_still_renames() {
        let dir = tempfile::tempdir().unwrap();
        assert_active(dir.path()).unwrap();
        let (a, b) = (dir.path().join("a"), dir.path().join("b"));
        std::fs::write(&a, b"x").unwrap();
        let before = RENAMES.load(Ordering::Relaxed);
        std::fs::rename(&a, &b).unwrap();
        assert!(RENAMES.load(Ordering::Relaxed) > before);
        assert_eq!(std::fs::read(&b).unwrap(), b"x");
        assert!(!a.exists());
        assert_eq!(std::fs::rename(&a, &b).unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}

//! The operating system's files.
//!
//! Each call is the system call of that name, without buffering or retries. Callers decide what to do about errors.
//! A call that changes a name first checks that no volume was mounted over its directory (`pinned`).
//!
//! On macOS, `fsync` leaves data in the drive's cache. So all syncs go through the standard library, which uses
//! `F_FULLFSYNC` there.

use std::fs;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;

use super::{DirLock, Disk, File, LOCK_FILE, OpenMode, pinned};

/// Zeros are written one page at a time. Linux gives a larger write a larger folio in the page cache, and then counts each small write
/// into that folio as a write of all of it.
static ZEROS: [u8; 4 << 10] = [0; _];
/// How much of a large file is freed at a time.
const FREED_BYTES_MAX: u64 = 4 << 20;

/// The state can contain secrets, so other users of the machine must not read it.
const DIR_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;

/// The disk of the machine this process runs on. Only this user can access what it creates.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealDisk;

struct RealFile {
    file: fs::File,
}

impl File for RealFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut done = 0;
        while let Some(rest) = buf.get_mut(done..).filter(|rest| !rest.is_empty()) {
            match self.file.read_at(rest, offset + done as u64) {
                Ok(0) => break,
                Ok(n) => done += n,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(done)
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(data, offset).map_err(quota_as_full)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn preallocate(&self, len: u64) -> io::Result<()> {
        let mut at = self.len()?;
        if at >= len {
            return Ok(());
        }
        // Reserving first reports a full disk before anything is written. The length tells after a crash
        // how many zeros were written. File systems that cannot reserve still get the zeros.
        allocate(&self.file, at..len, Length::Keep)?;
        while at < len {
            let piece = (len - at).min(ZEROS.len() as u64);
            let piece = ZEROS.get(..piece as usize).unwrap_or(&ZEROS);
            self.write_at(piece, at)?;
            at += piece.len() as u64;
        }
        Ok(())
    }

    fn will_grow_to(&self, len: u64) {
        // If there is not enough space, `preallocate` will say so.
        let _ = allocate(&self.file, 0..len, Length::Keep);
    }

    fn reserve(&self, len: u64) -> io::Result<()> {
        let at = self.len()?;
        if at >= len {
            return Ok(());
        }
        if allocate(&self.file, at..len, Length::Extend)? { Ok(()) } else { self.preallocate(len) }
    }
}

/// To a node, a quota that is used up is a full disk: it waits for space.
#[must_use]
pub fn quota_as_full(error: io::Error) -> io::Error {
    if error.kind() == io::ErrorKind::QuotaExceeded {
        io::Error::new(io::ErrorKind::StorageFull, error)
    } else {
        error
    }
}

/// What [`allocate`] does with the length of the file.
#[derive(Clone, Copy)]
enum Length {
    Keep,
    Extend,
}

/// Reserves disk space for a part of a file. Returns false if the file system cannot do that.
#[cfg(target_os = "linux")]
fn allocate(file: &fs::File, part: Range<u64>, length: Length) -> io::Result<bool> {
    use rustix::fs::FallocateFlags;
    let flags = match length {
        Length::Keep => FallocateFlags::KEEP_SIZE,
        Length::Extend => FallocateFlags::empty(),
    };
    match rustix::fs::fallocate(file, flags, part.start, part.end - part.start) {
        Ok(()) => Ok(true),
        Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS) => Ok(false),
        Err(error) => Err(quota_as_full(error.into())),
    }
}

#[cfg(not(target_os = "linux"))]
fn allocate(_: &fs::File, _: Range<u64>, _: Length) -> io::Result<bool> {
    Ok(false)
}

impl Disk for RealDisk {
    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        pinned::check(path)?;
        fs::DirBuilder::new().recursive(true).mode(DIR_MODE).create(path).map_err(quota_as_full)?;
        // A directory that was pinned before it existed is known from now on.
        pinned::check(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(path)? {
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        names.sort_unstable();
        Ok(names)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        fs::exists(path)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn File>> {
        if !matches!(mode, OpenMode::Read) {
            pinned::check(path)?;
        }
        let mut options = fs::OpenOptions::new();
        match mode {
            OpenMode::Read => options.read(true),
            OpenMode::Write => options.read(true).write(true),
            OpenMode::CreateNew => options.read(true).write(true).create_new(true).mode(FILE_MODE),
        };
        Ok(Box::new(RealFile { file: options.open(path).map_err(quota_as_full)? }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        pinned::check(to)?;
        fs::rename(from, to).map_err(quota_as_full)
    }

    /// Copies the file if the file system has no hard links, or if the names are on different ones.
    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        use io::ErrorKind::{CrossesDevices, PermissionDenied, Unsupported};
        pinned::check(to)?;
        fs::hard_link(from, to).or_else(|error| match error.kind() {
            CrossesDevices | PermissionDenied | Unsupported => super::copy(self, from, to),
            _ => Err(quota_as_full(error)),
        })
    }

    fn inode(&self, path: &Path) -> io::Result<Option<(u64, u64)>> {
        pinned::check(path)?;
        pinned::inode(path)
    }

    fn is_symlink(&self, path: &Path) -> bool {
        path.is_symlink()
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        pinned::check(path)?;
        fs::remove_file(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        pinned::check(path)?;
        fs::remove_dir(path)
    }

    /// Frees the file in parts. While a file system frees much space at once, every sync waits, also that of the log.
    fn remove_large_file(&self, path: &Path) -> io::Result<()> {
        pinned::check(path)?;
        let file = fs::OpenOptions::new().write(true).open(path);
        fs::remove_file(path)?;
        // If this fails, closing the file frees the rest.
        let _ = file.and_then(|file| {
            let found = file.metadata()?;
            // Another name of the file may be somebody's backup.
            let parts = if found.nlink() == 0 { found.len() / FREED_BYTES_MAX } else { 0 };
            (1..=parts)
                .rev()
                .try_for_each(|left| file.set_len(left * FREED_BYTES_MAX).and_then(|()| file.sync_all()))
        });
        Ok(())
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        // The parent of a relative path with a single component is the empty path.
        let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
        fs::File::open(path)?.sync_all()
    }

    fn lock_dir(&self, path: &Path) -> io::Result<DirLock> {
        let pin = pinned::pin(path);
        pinned::check(path)?;
        let file = fs::OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .mode(FILE_MODE)
            .open(path.join(LOCK_FILE))
            .map_err(|error| match error.kind() {
                kind @ io::ErrorKind::PermissionDenied => {
                    io::Error::new(kind, format!("{LOCK_FILE}: {error}"))
                }
                _ => error,
            })?;
        match file.try_lock() {
            Ok(()) => Ok(Box::new((pin, file))),
            Err(fs::TryLockError::WouldBlock) => Err(io::Error::new(
                io::ErrorKind::WouldBlock,
                format!("{} is in use by another process", path.display()),
            )),
            Err(fs::TryLockError::Error(error)) => Err(error),
        }
    }

    fn pin_dir(&self, path: &Path) -> Box<dyn std::any::Any + Send + Sync> {
        Box::new(pinned::pin(path))
    }

    fn probe(&self, dir: &Path) {
        let touch = || {
            let dir = std::fs::File::open(dir)?;
            dir.set_modified(dir.metadata()?.modified()?)?;
            dir.sync_all()
        };
        let _: io::Result<()> = touch();
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        let stat = rustix::fs::statvfs(path)?;
        let is_out_of_inodes = match stat.f_favail {
            // File systems without a limit report 0 too.
            0 => stat.f_files > 0 && refuses_new_files(path),
            free => free < FREE_INODES_MIN,
        };
        static WAS_OUT_OF_INODES: std::sync::atomic::AtomicBool = std::sync::atomic::AtomicBool::new(false);
        let is_news = !WAS_OUT_OF_INODES.swap(is_out_of_inodes, std::sync::atomic::Ordering::Relaxed);
        if is_out_of_inodes {
            if is_news {
                tracing::error!(dir = %path.display(), "the file system is out of inodes, so it counts as full; see `df -i`");
            }
            return Ok(0);
        }
        // A file system without a limit, such as tmpfs with `size=0`, reports no blocks at all.
        if stat.f_blocks == 0 {
            return Ok(UNLIMITED_BYTES);
        }
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    }
}

/// A segment, a checkpoint and a snapshot each need a few new files.
const FREE_INODES_MIN: u64 = 16;

/// The free space of a file system without a limit. It is small enough for sums.
const UNLIMITED_BYTES: u64 = 1 << 50;

/// Tries to create a file without a name, which is gone when it is closed.
#[cfg(target_os = "linux")]
fn refuses_new_files(dir: &Path) -> bool {
    use rustix::fs::{Mode, OFlags};
    let created = rustix::fs::open(dir, OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty());
    created.is_err_and(|error| error == rustix::io::Errno::NOSPC)
}

#[cfg(not(target_os = "linux"))]
fn refuses_new_files(_: &Path) -> bool {
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk() -> (tempfile::TempDir, RealDisk) {
        (tempfile::tempdir().unwrap(), RealDisk)
    }

    #[test]
    fn a_large_file_is_freed_in_parts_unless_it_has_another_name() {
        let (dir, disk) = disk();
        let (path, backup) = (dir.path().join("large"), dir.path().join("backup"));
        let file = disk.open(&path, OpenMode::CreateNew).unwrap();
        file.set_len(3 * FREED_BYTES_MAX).unwrap();
        fs::hard_link(&path, &backup).unwrap();
        disk.remove_large_file(&path).unwrap();
        assert_eq!(file.len().unwrap(), 3 * FREED_BYTES_MAX);
        disk.remove_large_file(&backup).unwrap();
        assert_eq!(file.len().unwrap(), FREED_BYTES_MAX);
        assert!(disk.list(dir.path()).unwrap().is_empty());
    }

    #[test]
    fn a_file_is_written_read_and_renamed() {
        let (dir, disk) = disk();
        let a = dir.path().join("a");
        let file = disk.open(&a, OpenMode::CreateNew).unwrap();
        assert!(disk.open(&a, OpenMode::CreateNew).is_err(), "CreateNew must not open what is there");
        file.write_at(b"hello", 3).unwrap();
        file.sync_data().unwrap();
        let mut buf = [9; 16];
        assert_eq!(file.read_at(&mut buf, 0).unwrap(), 8);
        assert_eq!(&buf[..8], b"\0\0\0hello");
        let b = dir.path().join("b");
        disk.rename(&a, &b).unwrap();
        disk.sync_dir(dir.path()).unwrap();
        assert_eq!(disk.list(dir.path()).unwrap(), ["b"]);
        disk.remove_file(&b).unwrap();
        assert!(!disk.exists(&b).unwrap());
        assert!(disk.free_bytes(dir.path()).unwrap() > 0);
    }

    #[test]
    fn other_users_cannot_access_what_is_created() {
        use std::os::unix::fs::PermissionsExt;
        let (dir, disk) = disk();
        let new = dir.path().join("a/b");
        disk.create_dir_all(&new).unwrap();
        disk.create_dir_all(&new).unwrap();
        disk.open(&new.join("file"), OpenMode::CreateNew).unwrap();
        disk.lock_dir(&new).unwrap();
        for path in [dir.path().join("a"), new.join("file"), new.join(LOCK_FILE), new] {
            assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o077, 0, "{}", path.display());
        }
    }

    #[test]
    fn preallocate_extends_with_zeros_and_keeps_the_content() {
        let (dir, disk) = disk();
        let file = disk.open(&dir.path().join("a"), OpenMode::CreateNew).unwrap();
        file.write_at(b"x", 0).unwrap();
        file.preallocate(3 << 20).unwrap();
        assert_eq!(file.len().unwrap(), 3 << 20);
        file.preallocate(10).unwrap();
        assert_eq!(file.len().unwrap(), 3 << 20);
        let mut buf = [9; 2];
        file.read_at(&mut buf, 0).unwrap();
        assert_eq!(&buf, b"x\0");
    }

    #[test]
    fn reserve_allocates_disk_space() {
        use std::os::unix::fs::MetadataExt;
        let (dir, disk) = disk();
        let path = dir.path().join("a");
        let file = disk.open(&path, OpenMode::CreateNew).unwrap();
        file.reserve(3 << 20).unwrap();
        file.reserve(10).unwrap();
        assert_eq!(file.len().unwrap(), 3 << 20);
        assert!(fs::metadata(&path).unwrap().blocks() * 512 >= 3 << 20, "not a hole");
    }

    #[test]
    fn a_directory_is_locked_until_the_lock_is_dropped() {
        let (dir, disk) = disk();
        let lock = disk.lock_dir(dir.path()).unwrap();
        let second = disk.lock_dir(dir.path()).err().map(|e| e.kind());
        assert_eq!(second, Some(io::ErrorKind::WouldBlock));
        drop(lock);
        disk.lock_dir(dir.path()).unwrap();
    }
}

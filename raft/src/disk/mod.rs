//! Files and directories. Nothing survives a crash unless it was synced.
//!
//! All calls block. Async code calls them through [`Blocking`](crate::blocking::Blocking).
//!
//! Callers may rely on these rules only:
//! - Written data survives a crash once [`File::sync_data`] of that file has returned. Before that, any subset of the
//!   written 512-byte sectors may survive, in any of their versions.
//! - A created, renamed or removed name survives once [`Disk::sync_dir`] of its directory has returned.
//! - After a failed sync the content of the file is unknown. The caller must stop and not retry (rule 2).

use std::any::Any;
use std::io;
use std::path::Path;
use std::sync::Arc;

pub(crate) mod bad_sectors;
pub(crate) mod pinned;
pub(crate) mod real;
pub use crate::datadir::remove;
#[doc(hidden)]
pub mod written;

pub(crate) use bad_sectors::is_damage;
pub use bad_sectors::{PartialRead, read_despite_damage};
pub use real::RealDisk;

/// Does what `buffer.resize(len, 0)` does. Without optimisation, that takes a step for each byte, which dominates the tests.
#[doc(hidden)]
pub fn resize(buffer: &mut Vec<u8>, len: usize) {
    static ZEROS: [u8; 4 << 10] = [0; _];
    buffer.truncate(len);
    buffer.reserve(len - buffer.len());
    while buffer.len() < len {
        buffer.extend_from_slice(ZEROS.get(..len - buffer.len()).unwrap_or(&ZEROS));
    }
}

/// How to open a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// For reading; it must exist.
    Read,
    /// For reading and writing; it must exist.
    Write,
    /// For reading and writing; it must not exist yet.
    CreateNew,
}

/// An open file. It has no cursor: every call names its offset.
pub trait File: Send + Sync {
    /// Reads at `offset` into `buf` and returns the number of bytes read. Less than `buf` holds only at the end of the
    /// file.
    ///
    /// # Errors
    /// As the operating system reports them.
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Writes all of `data` at `offset`. Grows the file if necessary.
    ///
    /// # Errors
    /// As the operating system reports them. Part of the data may have been written.
    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()>;

    /// Makes the data and the length durable: `fdatasync`.
    ///
    /// # Errors
    /// As the operating system reports them. The content is then unknown, see the [module](self).
    fn sync_data(&self) -> io::Result<()>;

    /// The length in bytes.
    ///
    /// # Errors
    /// As the operating system reports them.
    fn len(&self) -> io::Result<u64>;

    /// Whether the file is empty.
    ///
    /// # Errors
    /// As the operating system reports them.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Truncates or extends the file to `len` bytes. New bytes are zero.
    ///
    /// # Errors
    /// As the operating system reports them.
    fn set_len(&self, len: u64) -> io::Result<()>;

    /// Extends the file to `len` bytes by reserving space and writing zeros to it. Later writes within it then change
    /// no metadata, so their `fdatasync` needs no journal commit. Existing content stays, and a file that is long
    /// enough is left alone. Not durable until synced.
    ///
    /// # Errors
    /// `StorageFull` if there is not enough space.
    fn preallocate(&self, len: u64) -> io::Result<()>;

    /// Says how long the file will become, so that its parts can lie together on the disk. Deleting a file in many parts
    /// takes long where the file system tells the disk about each of them, and all fsyncs wait for that. Changes neither
    /// the length nor the content, and may do nothing.
    fn will_grow_to(&self, _len: u64) {}

    /// Extends the file to `len` bytes of reserved space with any content. For a file whose only purpose is to take up
    /// space.
    ///
    /// # Errors
    /// `StorageFull` if there is not enough space.
    fn reserve(&self, len: u64) -> io::Result<()> {
        self.preallocate(len)
    }
}

/// The name of the file that [`Disk::lock_dir`] creates in a directory. It stays there.
pub const LOCK_FILE: &str = "LOCK";

/// An exclusive lock on a directory, released when dropped.
pub type DirLock = Box<dyn Any + Send + Sync>;

/// One node's disk.
pub trait Disk: Send + Sync + 'static {
    /// Creates a directory and its parents, unless they exist. Not durable until [`sync_dir`](Self::sync_dir) of each
    /// parent.
    ///
    /// # Errors
    /// As the operating system reports them.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;

    /// The names in a directory, sorted.
    ///
    /// # Errors
    /// As the operating system reports them.
    fn list(&self, path: &Path) -> io::Result<Vec<String>>;

    /// Whether a file or directory of this name exists.
    ///
    /// # Errors
    /// As the operating system reports them, except "not found".
    fn exists(&self, path: &Path) -> io::Result<bool>;

    /// Opens a file.
    ///
    /// # Errors
    /// `NotFound`, `AlreadyExists`, or as the operating system reports them.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn File>>;

    /// Renames a file or directory, replacing a file of that name. Durable only after [`sync_dir`](Self::sync_dir) of
    /// both directories.
    ///
    /// # Errors
    /// As the operating system reports them.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Gives a file that does not change any more a second name. Durable only after [`sync_dir`](Self::sync_dir). By default, it
    /// is copied.
    ///
    /// # Errors
    /// As the operating system reports them.
    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        copy(self, from, to)
    }

    /// Whether this name is a symbolic link. By default, a disk has none.
    fn is_symlink(&self, _path: &Path) -> bool {
        false
    }

    /// The device and the inode of the file with this name; `None` if there is none. By default, all files have the same numbers.
    ///
    /// # Errors
    /// As the operating system reports them.
    fn inode(&self, path: &Path) -> io::Result<Option<(u64, u64)>> {
        Ok(self.exists(path)?.then_some((0, 0)))
    }

    /// Removes a file. Durable only after [`sync_dir`](Self::sync_dir).
    ///
    /// # Errors
    /// As the operating system reports them.
    fn remove_file(&self, path: &Path) -> io::Result<()>;

    /// Like [`remove_file`](Self::remove_file), but takes care not to delay other files, and may take longer. Nobody must
    /// have the file open.
    ///
    /// # Errors
    /// As the operating system reports them.
    fn remove_large_file(&self, path: &Path) -> io::Result<()> {
        self.remove_file(path)
    }

    /// Removes an empty directory. Durable only after [`sync_dir`](Self::sync_dir). By default the directory stays.
    ///
    /// # Errors
    /// As the operating system reports them.
    fn remove_dir(&self, _path: &Path) -> io::Result<()> {
        Ok(())
    }

    /// Makes the names in a directory durable.
    ///
    /// # Errors
    /// As the operating system reports them.
    fn sync_dir(&self, path: &Path) -> io::Result<()>;

    /// Locks the directory for this process.
    ///
    /// # Errors
    /// `WouldBlock` if another process holds the lock.
    fn lock_dir(&self, path: &Path) -> io::Result<DirLock>;

    /// Until the result is dropped, changes below `path` fail if another directory takes its place, such as a volume that is mounted
    /// late. It need not exist yet, and other processes are not kept out. By default, nothing is checked.
    fn pin_dir(&self, _path: &Path) -> Box<dyn Any + Send + Sync> {
        Box::new(())
    }

    /// Returns when the disk of this directory has taken a write that changes no data. An error counts as an answer. By default, it
    /// returns at once.
    #[doc(hidden)]
    fn probe(&self, _dir: &Path) {}

    /// Free bytes on the file system of `path` that this user can use.
    ///
    /// # Errors
    /// As the operating system reports them.
    fn free_bytes(&self, path: &Path) -> io::Result<u64>;
}

/// A shared disk.
pub type SharedDisk = Arc<dyn Disk>;

/// Copies a file, and syncs the content of the copy. Bad sectors become zeros: the copy is as damaged as a link would be.
fn copy(disk: &(impl Disk + ?Sized), from: &Path, to: &Path) -> io::Result<()> {
    let (from, to) = (disk.open(from, OpenMode::Read)?, disk.open(to, OpenMode::CreateNew)?);
    let (mut buffer, mut at) = (vec![0; 1 << 20], 0);
    while let read @ 1.. = read_despite_damage(&*from, &mut buffer, at)?.bytes {
        to.write_at(buffer.get(..read).unwrap_or_default(), at)?;
        at += read as u64;
    }
    to.sync_data()
}

/// Removes a file, or a directory with everything in it, if it exists. Follows no symbolic link. Not durable, and not
/// atomic. In a data directory, use [`remove::tree`].
///
/// # Errors
/// As the operating system reports them.
pub fn remove_tree(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    if !disk.exists(path)? {
        return Ok(());
    }
    let Err(error) = disk.remove_file(path) else { return Ok(()) };
    // The error for a directory differs between systems.
    let cause =
        |listing: io::Error| if listing.kind() == io::ErrorKind::PermissionDenied { listing } else { error };
    for name in disk.list(path).map_err(cause)? {
        remove_tree(disk, &path.join(name))?;
    }
    disk.remove_dir(path)
}

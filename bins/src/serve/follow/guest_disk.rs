//! The disk of a member that shares its machine with the source.

use std::io;
use std::path::Path;

use raft::disk::{DirLock, Disk, File, OpenMode, RealDisk};

/// etcd allocates its log in files of 64 MB, and stops if the next one does not fit.
const SOURCE_ROOM_BYTES: u64 = 128 << 20;

/// The real disk, but a part of its free space looks taken. Each job asks for its space before it writes, so the copy stops before
/// the source lacks any.
pub(super) struct GuestDisk;

impl Disk for GuestDisk {
    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        Ok(RealDisk.free_bytes(path)?.saturating_sub(SOURCE_ROOM_BYTES))
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        RealDisk.create_dir_all(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        RealDisk.list(path)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        RealDisk.exists(path)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn File>> {
        RealDisk.open(path, mode)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealDisk.rename(from, to)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealDisk.link(from, to)
    }

    fn inode(&self, path: &Path) -> io::Result<Option<(u64, u64)>> {
        RealDisk.inode(path)
    }

    fn probe(&self, dir: &Path) {
        RealDisk.probe(dir);
    }

    fn is_symlink(&self, path: &Path) -> bool {
        RealDisk.is_symlink(path)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        RealDisk.remove_file(path)
    }

    fn remove_large_file(&self, path: &Path) -> io::Result<()> {
        RealDisk.remove_large_file(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        RealDisk.remove_dir(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        RealDisk.sync_dir(path)
    }

    fn lock_dir(&self, path: &Path) -> io::Result<DirLock> {
        RealDisk.lock_dir(path)
    }

    fn pin_dir(&self, path: &Path) -> Box<dyn std::any::Any + Send + Sync> {
        RealDisk.pin_dir(path)
    }
}

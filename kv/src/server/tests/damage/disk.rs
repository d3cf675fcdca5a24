//! The real disk, with places that cannot be read.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use raft::disk::{DirLock, Disk, File, OpenMode, RealDisk};

/// A read fails if it includes one of these offsets in a file of that name.
#[derive(Clone, Default)]
pub(super) struct BadSectors(Arc<Mutex<Vec<(PathBuf, usize)>>>);

impl BadSectors {
    pub(super) fn fail(&self, places: Vec<(PathBuf, usize)>) {
        self.0.lock().unwrap().extend(places);
    }

    pub(super) fn heal(&self) {
        self.0.lock().unwrap().clear();
    }
}

struct BadFile(Box<dyn File>, PathBuf, BadSectors);

impl File for BadFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let read = offset as usize..offset as usize + buf.len();
        if self.2.0.lock().unwrap().iter().any(|(path, at)| *path == self.1 && read.contains(at)) {
            return Err(io::Error::other("Input/output error"));
        }
        self.0.read_at(buf, offset)
    }
    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_at(data, offset)
    }
    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }
    fn len(&self) -> io::Result<u64> {
        self.0.len()
    }
    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }
    fn preallocate(&self, len: u64) -> io::Result<()> {
        self.0.preallocate(len)
    }
}

impl Disk for BadSectors {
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
        Ok(Box::new(BadFile(RealDisk.open(path, mode)?, path.to_owned(), self.clone())))
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealDisk.rename(from, to)
    }
    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealDisk.link(from, to)
    }
    fn remove_file(&self, path: &Path) -> io::Result<()> {
        RealDisk.remove_file(path)
    }
    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        RealDisk.sync_dir(path)
    }
    fn lock_dir(&self, path: &Path) -> io::Result<DirLock> {
        RealDisk.lock_dir(path)
    }
    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        RealDisk.free_bytes(path)
    }
}

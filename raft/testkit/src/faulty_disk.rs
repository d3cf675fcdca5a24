//! The real disk, with bad sectors and a switch that stalls it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex};

use raft::disk::{DirLock, Disk, File, OpenMode, RealDisk};

const EIO: i32 = 5;

/// Clones share their faults.
#[derive(Clone, Default)]
pub struct FaultyDisk(Arc<(Mutex<Faults>, Condvar)>);

#[derive(Default)]
struct Faults {
    bad: Vec<(PathBuf, usize)>,
    /// The numbers of the errors that the next reads get.
    next_errors: Vec<i32>,
    is_stalled: bool,
    are_probes_stalled: bool,
}

impl FaultyDisk {
    fn change(&self, change: impl FnOnce(&mut Faults)) {
        change(&mut self.0.0.lock().unwrap());
        self.0.1.notify_all();
    }

    /// A read fails with `EIO` if it includes one of these offsets in a file of that name.
    pub fn fail(&self, places: impl IntoIterator<Item = (PathBuf, usize)>) {
        self.change(|faults| faults.bad.extend(places));
    }

    /// The next read fails with this error of the operating system.
    pub fn fail_once(&self, errno: i32) {
        self.change(|faults| faults.next_errors.push(errno));
    }

    pub fn heal(&self) {
        self.change(|faults| faults.bad.clear());
    }

    /// Blocks all writes and syncs of files, or lets them go on.
    pub fn stall(&self, is_stalled: bool) {
        self.change(|faults| faults.is_stalled = is_stalled);
    }

    /// Blocks only probes, or lets them go on. A late write then cannot reveal the stall in their place.
    pub fn stall_probes(&self, are_stalled: bool) {
        self.change(|faults| faults.are_probes_stalled = are_stalled);
    }

    /// Blocks while the disk is stalled.
    pub fn wait(&self) {
        drop(self.0.1.wait_while(self.0.0.lock().unwrap(), |faults| faults.is_stalled).unwrap());
    }
}

struct FaultyFile {
    file: Box<dyn File>,
    path: PathBuf,
    disk: FaultyDisk,
}

impl File for FaultyFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let read = offset as usize..offset as usize + buf.len();
        let errno = {
            let mut faults = self.disk.0.0.lock().unwrap();
            let is_bad = faults.bad.iter().any(|(path, at)| *path == self.path && read.contains(at));
            faults.next_errors.pop().or(is_bad.then_some(EIO))
        };
        errno.map_or_else(|| self.file.read_at(buf, offset), |errno| Err(io::Error::from_raw_os_error(errno)))
    }
    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.disk.wait();
        self.file.write_at(data, offset)
    }
    fn sync_data(&self) -> io::Result<()> {
        self.disk.wait();
        self.file.sync_data()
    }
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }
    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }
    fn preallocate(&self, len: u64) -> io::Result<()> {
        self.file.preallocate(len)
    }
}

impl Disk for FaultyDisk {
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
        Ok(Box::new(FaultyFile {
            file: RealDisk.open(path, mode)?,
            path: path.to_owned(),
            disk: self.clone(),
        }))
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
    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        RealDisk.remove_dir(path)
    }
    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        RealDisk.sync_dir(path)
    }
    fn lock_dir(&self, path: &Path) -> io::Result<DirLock> {
        RealDisk.lock_dir(path)
    }
    fn probe(&self, _dir: &Path) {
        let hangs = |faults: &mut Faults| faults.is_stalled || faults.are_probes_stalled;
        drop(self.0.1.wait_while(self.0.0.lock().unwrap(), hangs).unwrap());
    }
    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        RealDisk.free_bytes(path)
    }
}

//! Writes the file of a backup, which gets its name only when it is complete and durable.

use std::fs::File;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use raft::snapshot::TimeStamper;

use crate::failure::Failure;

/// The end of the temporary name.
pub(crate) const PART_SUFFIX: &str = ".part";

/// The file is synced as it grows. One large sync at the end would delay the log of a member on the same disk.
const SYNC_BYTES: usize = 8 << 20;

pub(crate) fn at(path: &Path) -> impl Fn(std::io::Error) -> Failure {
    move |error| Failure::NotDone(format!("{}: {error}", path.display()))
}

/// The directory that contains `file`.
pub(super) fn directory(file: &Path) -> &Path {
    file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// An incomplete backup under a temporary name. Removed when dropped.
pub(crate) struct Part {
    pub(crate) path: PathBuf,
    target: PathBuf,
    file: File,
    stamper: TimeStamper,
    unsynced_bytes: usize,
}

impl Part {
    /// Begins a backup that has everything which was acknowledged before `saved_at`.
    pub(crate) fn create(target: &Path, saved_at: Timestamp) -> Result<Self, Failure> {
        let mut name = target.file_name().unwrap_or_default().to_owned();
        name.push(format!(".{}{PART_SUFFIX}", std::process::id()));
        let path = target.with_file_name(name);
        // A backup contains the hashes of passwords, and the secret that signs tokens.
        let file = File::options().write(true).create_new(true).mode(0o600).open(&path).map_err(at(&path))?;
        let stamper = TimeStamper::new(saved_at.as_millisecond().try_into().unwrap_or_default());
        Ok(Self { path, target: target.to_owned(), file, stamper, unsynced_bytes: 0 })
    }

    /// Verifies and writes the next frame of the snapshot.
    pub(crate) fn write(&mut self, frame: &[u8]) -> Result<(), Failure> {
        let frame = self.stamper.stamp(frame).map_err(|error| Failure::NotDone(error.to_string()))?;
        self.file.write_all(&frame).map_err(at(&self.path))?;
        self.unsynced_bytes += frame.len();
        if self.unsynced_bytes >= SYNC_BYTES {
            self.unsynced_bytes = 0;
            self.file.sync_data().map_err(at(&self.path))?;
        }
        Ok(())
    }

    /// Makes the file durable and gives it its final name, which must be free.
    pub(crate) fn finish(self) -> Result<(), Failure> {
        let (path, target) = (&self.path, &self.target);
        self.file.sync_all().map_err(at(path))?;
        // Unlike a rename, a link does not replace a file that was created meanwhile. Some network file systems have none.
        match std::fs::hard_link(path, target) {
            Ok(()) => std::fs::remove_file(path).map_err(at(path))?,
            Err(error) if error.kind() == ErrorKind::AlreadyExists || target.exists() => {
                return Err(at(target)(error));
            }
            Err(_) => std::fs::rename(path, target).map_err(at(target))?,
        }
        let dir = directory(target);
        File::open(dir).and_then(|dir| dir.sync_all()).map_err(at(dir))
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        // If this fails, the file is gone, or its name still says that it is incomplete.
        let _ = std::fs::remove_file(&self.path);
    }
}

//! The names of the folder into which the files of a removed member are set aside.

use std::io;
use std::path::Path;

use crate::datadir;
use crate::disk::Disk;

/// The folder's name, before the member's id. It replaces an earlier folder, so a volume keeps one old copy per cluster.
pub(super) const PREFIX: &str = datadir::QUARANTINE_PREFIX;

/// Its name while files are moved.
pub(super) const BEGUN: &str = datadir::QUARANTINE_BEGUN;

/// Whether a name in a data directory is that of such a folder.
#[must_use]
pub fn is_set_aside(name: &str) -> bool {
    name.strip_prefix(PREFIX).is_some_and(|id| id.split('.').all(|part| part.parse::<u64>().is_ok()))
}

/// Whether a data directory has such a folder, finished or not.
pub(crate) fn has_set_aside_files(disk: &dyn Disk, dir: &Path) -> io::Result<bool> {
    Ok(disk.list(dir)?.iter().any(|name| name == BEGUN || is_set_aside(name)))
}

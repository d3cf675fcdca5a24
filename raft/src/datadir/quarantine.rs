//! Recognises the folders with the quarantined files of removed members.

use std::io;
use std::path::Path;

use super::{QUARANTINE_BEGUN, QUARANTINE_PREFIX};
use crate::disk::Disk;

/// Whether a name in a data directory is that of such a folder.
#[must_use]
pub fn is_quarantine(name: &str) -> bool {
    name.strip_prefix(QUARANTINE_PREFIX)
        .is_some_and(|id| id.split('.').all(|part| part.parse::<u64>().is_ok()))
}

/// Whether raftkv can have given this name to the folder of `member`. An operator may have renamed it after a date, to keep it.
pub(crate) fn is_quarantine_of(name: &str, member: u64) -> bool {
    let (stem, number) = name.split_once('.').unwrap_or((name, "1"));
    // The counter of a name that was taken is small, unlike a date.
    stem == format!("{QUARANTINE_PREFIX}{member}") && number.parse::<u8>().is_ok()
}

/// Whether a data directory has such a folder, finished or not. A directory that does not exist has none.
pub(crate) fn has_quarantine(disk: &dyn Disk, dir: &Path) -> io::Result<bool> {
    match disk.list(dir) {
        Ok(names) => Ok(names.iter().any(|name| name == QUARANTINE_BEGUN || is_quarantine(name))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

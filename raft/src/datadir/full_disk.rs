//! Small writes that must succeed on a full disk.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::path::Path;

use super::BALLAST;
use super::remove::{self, Replacement};
use crate::disk::Disk;

/// Whether a full disk or quota is among the causes of `error`.
pub(crate) fn is_disk_full(error: &(dyn Error + 'static)) -> bool {
    let causes = std::iter::successors(Some(error), |&cause| cause.source());
    let mut kinds = causes.filter_map(|cause| cause.downcast_ref().map(io::Error::kind));
    kinds.any(|kind| matches!(kind, ErrorKind::StorageFull | ErrorKind::QuotaExceeded))
}

/// Calls `write`. If the disk is full, removes the ballast and calls it again.
pub(crate) fn using_ballast<T>(
    disk: &dyn Disk,
    dir: &Path,
    write: impl Fn() -> io::Result<T>,
) -> io::Result<T> {
    match write() {
        Err(error) if is_disk_full(&error) => {
            remove::file(disk, &dir.join(BALLAST), Replacement::NoData)?;
            disk.sync_dir(dir)?;
            write()
        }
        written => written,
    }
}

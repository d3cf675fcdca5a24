//! Refuses snapshots that do not fit on the disk.
//!
//! How much of a snapshot is on the disk already shows only while it arrives. So the check is repeated after each chunk, and a
//! shortage is remembered. Otherwise each of the sender's attempts would fill the disk again.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};

use super::transfer::FileName;

/// A snapshot does not fit.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "receiving and loading a snapshot of {bytes} bytes needs at least {needed} bytes of free disk space, but only {free} are \
     free; nothing was changed. Free some space or enlarge the disk, and it will be sent again. If that data \
     directory has a folder removed-*, move it to another disk, or save a backup of the cluster and delete it"
)]
pub(super) struct Shortage {
    bytes: u64,
    needed: u64,
    free: u64,
}

#[derive(Default)]
pub(super) struct Room {
    /// The last file that did not fit, and how much space it needs.
    refused: Mutex<Option<(FileName, u64)>>,
    has_refused: AtomicBool,
}

impl Room {
    /// Fails if a file needs more than is free.
    pub(super) fn check(&self, file: &FileName, needed: u64, free: u64) -> Result<(), Shortage> {
        if needed <= free {
            return Ok(());
        }
        self.has_refused.store(true, Ordering::Relaxed);
        *self.refused.lock().unwrap_or_else(PoisonError::into_inner) = Some((file.clone(), needed));
        Err(Shortage { bytes: file.bytes, needed, free })
    }

    /// Whether a file did not fit since the last call.
    pub(super) fn take_refusal(&self) -> bool {
        self.has_refused.swap(false, Ordering::Relaxed)
    }

    /// Fails if a file did not fit before, and still does not.
    pub(super) fn check_again(&self, file: &FileName, free: u64) -> Result<(), Shortage> {
        let last = self.refused.lock().unwrap_or_else(PoisonError::into_inner).take();
        last.filter(|(last, _)| last == file).map_or(Ok(()), |(_, needed)| self.check(file, needed, free))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::{Configuration, LogId, NodeId, SnapshotMeta};

    #[test]
    fn a_file_that_did_not_fit_is_refused_at_once_until_there_is_more_space() {
        let meta =
            SnapshotMeta { last: LogId::new(1, 1), configuration: Configuration::of_voters([NodeId(1)]) };
        let (room, file) = (Room::default(), FileName { meta, bytes: 90, checksum: 1 });
        let shortage = |free| Err(Shortage { bytes: 90, needed: 50, free });
        assert_eq!(room.check(&file, 50, 40), shortage(40));
        assert_eq!(
            [45, 49, 50].map(|free| room.check_again(&file, free)),
            [shortage(45), shortage(49), Ok(())]
        );
        assert_eq!(room.check(&file, 50, 40), shortage(40));
        assert_eq!(room.check_again(&FileName { checksum: 2, ..file }, 40), Ok(()));
    }
}

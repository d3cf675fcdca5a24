//! The *recovery marker*, the file `FORCED`. It makes a request to recover act only once.
//!
//! Its format is released, and is text for an operator who finds the file. Only this module knows that text.

use std::io;
use std::path::Path;

use super::remove::{self, Replacement};
use super::{FORCED, FORCED_STAGED, replace, using_ballast};
use crate::disk::{Disk, OpenMode};

/// If the request has named a cluster, a line with its id follows.
const SEEN_LINE: &str = "The last start was asked to recover, so the next one ignores that.\n";
/// There is one for each refusal.
const RECOVERY_REFUSED_LINE: &str = "A forced start was refused.\n";
/// The same for a member with a restored backup. 0.3.0 takes these lines for [`SEEN_LINE`], as it does any text that it does not know.
const FORCED_RESTORE_REFUSED_LINE: &str = "A forced start with a backup did not begin alone.\n";
/// The same for one that was not forced.
const UNFORCED_RESTORE_REFUSED_LINE: &str = "A start with a backup has found another cluster.\n";

/// How much of the file is read.
const BYTES_MAX: u64 = 1 << 10;

/// How a start is asked to recover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoveryRequest {
    /// `--force-new-cluster`.
    Forced,
    /// `--recover`: only if the member is still in this cluster.
    Of(u128),
}

/// What became of the last start's request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecoveryMarker {
    /// The member has started with it, whether it has recovered or not.
    Seen(RecoveryRequest),
    /// So many forced starts in a row were refused, and have ended.
    RecoveryRefused { times: usize },
    /// So many forced starts with a restored backup were refused. Such a start may go on as usual, so the member may have got a log since.
    ForcedRestoreRefused { times: usize },
    /// So many unforced starts with a restored backup were refused. That does not count against a later request.
    UnforcedRestoreRefused { times: usize },
}

impl RecoveryMarker {
    pub(crate) fn load(disk: &dyn Disk, dir: &Path) -> io::Result<Option<Self>> {
        let path = dir.join(FORCED);
        if !disk.exists(&path)? {
            return Ok(None);
        }
        let file = disk.open(&path, OpenMode::Read)?;
        let mut bytes = vec![0; file.len()?.min(BYTES_MAX) as usize];
        file.read_at(&mut bytes, 0)?;
        Ok(Some(Self::decode(&String::from_utf8_lossy(&bytes))))
    }

    /// Writes or removes the file, durably. Fails if the directory is locked: the marker is then that of a running member.
    pub(crate) fn store(marker: Option<Self>, disk: &dyn Disk, dir: &Path) -> io::Result<()> {
        disk.create_dir_all(dir)?;
        let _lock = using_ballast(disk, dir, || disk.lock_dir(dir))?;
        if let Some(marker) = marker {
            let write = || replace(disk, dir, FORCED_STAGED, &[FORCED], marker.encode().as_bytes());
            return using_ballast(disk, dir, write);
        }
        remove::file(disk, &dir.join(FORCED), Replacement::NoData)?;
        disk.sync_dir(dir)
    }

    fn encode(self) -> String {
        match self {
            Self::Seen(RecoveryRequest::Forced) => SEEN_LINE.to_owned(),
            Self::Seen(RecoveryRequest::Of(cluster)) => format!("{SEEN_LINE}{cluster:032x}\n"),
            Self::RecoveryRefused { times } => RECOVERY_REFUSED_LINE.repeat(times),
            Self::ForcedRestoreRefused { times } => FORCED_RESTORE_REFUSED_LINE.repeat(times),
            Self::UnforcedRestoreRefused { times } => UNFORCED_RESTORE_REFUSED_LINE.repeat(times),
        }
    }

    /// A damaged file counts as a forced start, which is then not repeated.
    fn decode(text: &str) -> Self {
        if let times @ 1.. = text.matches(RECOVERY_REFUSED_LINE).count() {
            return Self::RecoveryRefused { times };
        }
        if let times @ 1.. = text.matches(FORCED_RESTORE_REFUSED_LINE).count() {
            return Self::ForcedRestoreRefused { times };
        }
        if let times @ 1.. = text.matches(UNFORCED_RESTORE_REFUSED_LINE).count() {
            return Self::UnforcedRestoreRefused { times };
        }
        let cluster =
            text.strip_prefix(SEEN_LINE).and_then(|line| u128::from_str_radix(line.trim_end(), 16).ok());
        Self::Seen(cluster.map_or(RecoveryRequest::Forced, RecoveryRequest::Of))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_markers_of_release_0_3_keep_their_bytes() {
        let seen = "The last start was asked to recover, so the next one ignores that.\n";
        for (marker, text) in [
            (RecoveryMarker::Seen(RecoveryRequest::Forced), seen.to_owned()),
            (
                RecoveryMarker::Seen(RecoveryRequest::Of(0xab)),
                format!("{seen}000000000000000000000000000000ab\n"),
            ),
            (RecoveryMarker::RecoveryRefused { times: 2 }, "A forced start was refused.\n".repeat(2)),
        ] {
            assert_eq!(RecoveryMarker::decode(&text), marker);
            assert_eq!(marker.encode(), text);
        }
    }
}

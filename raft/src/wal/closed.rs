//! Proves that a log has lost nothing at its end, so that an older copy can be told from a damaged log.
//!
//! A last write that reads as zeros leaves a clean end, but the [trailer](super::trailer) still names its last entry. Opening the log
//! cuts that write off and overwrites the trailer, and the segments are then the same as those of an older copy. But opening first
//! removes the file `CLOSED`, and only a node that has completed its start creates it again. So the proof needs both: that file, and a
//! trailer that agrees with the records.

use std::path::Path;

use crate::core::{Index, LogId};
use crate::disk::Disk;

use super::folder::{CLOSED_NAME, Files};
use super::recovery::{End, scan_log};
use super::trailer::Trailer;
use super::{Retain, WalIdentity};

/// The last entry of the log in `dir`, if it is before `reached` and the log is proven to be as its node left it. Changes nothing.
///
/// The records are read only if the trailer is before `reached`. Errors are left to the call that opens the log.
pub(crate) fn intact_end_before(
    disk: &dyn Disk,
    dir: &Path,
    identity: WalIdentity,
    reached: LogId,
) -> Option<LogId> {
    if reached == LogId::ZERO || !disk.exists(&dir.join(CLOSED_NAME)).ok()? {
        return None;
    }
    let files = Files::read(disk, dir).ok()?;
    let newest = files.segments.last()?;
    let state = Trailer::read(&*newest.file, newest.salt)?.log_state;
    if state.last >= reached || state.damage.is_some() {
        return None;
    }
    let sequence = newest.header.sequence;
    let retain = Retain { applied: Index(u64::MAX), bytes: 0, stored: Index::ZERO };
    let log = scan_log(identity, files, retain).ok()??;
    let End::Open(end) = &log.end else { return None };
    let is_clean = end.newest.header.sequence == sequence && end.torn_bytes == 0 && log.old_fault.is_none();
    (is_clean && log.log_state == state).then_some(state.last)
}

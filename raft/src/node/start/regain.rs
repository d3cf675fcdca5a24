//! Takes back the entries that a damaged log has cut off, if the state has all the damaged ones.
//!
//! Otherwise only a leader could send them. After a power loss, one flipped bit in each member's newest segment would then prevent every
//! election, although no entry is missing.

use std::path::Path;

use crate::core::LogId;
use crate::disk::SharedDisk;
use crate::wal::{MendedLog, Salvage, Wal, WalError, WalIdentity};

/// How much of the log is in memory at a time.
const BATCH_BYTES: u64 = 4 << 20;

/// The files of a log, and the last entry of the state.
pub(super) struct Remains<'a> {
    pub(super) disk: &'a SharedDisk,
    pub(super) logs: &'a Path,
    pub(super) identity: WalIdentity,
    pub(super) state: LogId,
}

impl Remains<'_> {
    /// The log, if all entries between `after` and the last `lost` one are intact.
    pub(super) fn intact(&self, after: LogId, lost: LogId) -> Result<Option<MendedLog>, WalError> {
        let mut salvage = Salvage::default();
        salvage.add(self.disk, self.logs, self.identity, Some(lost), &[self.state])?;
        let is_whole = |log: &MendedLog| {
            let has_holes = log.holes_after(after.index).next().is_some() && !crate::mutant!("hole-regained");
            log.last() == lost && log.term_at(after.index) == Some(after.term) && !has_holes
        };
        Ok(salvage.mend().pop().flatten().filter(is_whole).filter(|_| !crate::mutant!("rest-not-regained")))
    }

    /// Appends the lost entries durably, if they are intact. Returns whether the log may have changed.
    pub(super) fn regain(&self, wal: &mut Wal, lost: LogId) -> Result<bool, WalError> {
        let end = wal.stats().last;
        let Some(log) = self.intact(end, lost)? else { return Ok(false) };
        // A sector that fails only now leaves the rest to the other members.
        for entries in log.batches(end.index, lost.index, BATCH_BYTES).map_while(Result::ok) {
            wal.append(None, &entries)?;
            wal.sync()?;
        }
        wal.mark_synced()?;
        crate::sometimes!("start/log-regained-from-its-own-files");
        tracing::info!(last = %wal.stats().last, "took back the intact entries after the damage");
        Ok(true)
    }
}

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

    /// Appends the lost entries durably, if they are intact and take at most `spare_bytes`. Returns whether the log may have changed.
    pub(super) fn regain(&self, wal: &mut Wal, lost: LogId, spare_bytes: u64) -> Result<bool, WalError> {
        let end = wal.stats().last;
        let Some(log) = self.intact(end, lost)? else { return Ok(false) };
        let batches = || log.batches(end.index, lost.index, BATCH_BYTES).map_while(Result::ok);
        let bytes: u64 = batches().flatten().map(|entry| entry.size_bytes()).sum();
        if bytes > spare_bytes {
            tracing::warn!(
                bytes,
                spare_bytes,
                "the intact entries after the damage do not fit on the disk again; a leader must send them, or free space and restart"
            );
            return Ok(false);
        }
        // A sector that fails only now leaves the rest to the other members.
        for entries in batches() {
            wal.append(None, &entries)?;
            wal.sync()?;
        }
        wal.mark_synced()?;
        crate::sometimes!("start/log-regained-from-its-own-files");
        tracing::info!(last = %wal.stats().last, "took back the intact entries after the damage");
        Ok(true)
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::core::{Entry, HardState, Index, NodeId, Payload, Term};
    use crate::disk::RealDisk;
    use crate::wal::WalOptions;

    #[test]
    fn entries_are_taken_back_only_if_they_fit() {
        let (dir, disk): (_, SharedDisk) = (tempfile::tempdir().unwrap(), Arc::new(RealDisk));
        let (logs, identity) = (dir.path(), WalIdentity { cluster: 1, member: NodeId(1), incarnation: 1 });
        let options = WalOptions { segment_bytes: 1 << 16, recycled_max: 0 };
        let entry = |n| Entry {
            term: Term(1),
            index: Index(n),
            payload: Payload::Command(vec![b'a' + n as u8; 500].into()),
        };
        let mut wal = Wal::create(Arc::clone(&disk), logs, identity, options).unwrap();
        let entries: Vec<Entry> = (1..=5).map(entry).collect();
        wal.append(Some(HardState { term: Term(1), voted_for: None }), &entries).unwrap();
        wal.mark_synced().unwrap();
        drop(wal);
        for path in std::fs::read_dir(logs).unwrap().map(|file| file.unwrap().path()) {
            let mut bytes = std::fs::read(&path).unwrap();
            if let Some(at) = bytes.windows(500).position(|part| part == [b'c'; 500]) {
                bytes[at] ^= 1;
                std::fs::write(path, bytes).unwrap();
            }
        }
        let (state, lost) = (LogId::new(1, 2), LogId::new(1, 5));
        let (mut wal, _) = Wal::open(Arc::clone(&disk), logs, identity, options).unwrap();
        wal.reset(state, None, None).unwrap();
        let remains = Remains { disk: &disk, logs, identity, state };
        for (spare_bytes, last) in [(1_000, state), (2_000, lost)] {
            assert_eq!(remains.regain(&mut wal, lost, spare_bytes).unwrap(), last == lost);
            assert_eq!(wal.stats().last, last);
        }
    }
}

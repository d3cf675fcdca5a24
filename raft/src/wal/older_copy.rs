//! Tells an older copy of a log from one that has lost its last write.
//!
//! Both end before an entry that was applied. But the [trailer](super::trailer) names the last entry of the last write, even if that write
//! reads as zeros. Opening the log then records the loss in the same step that cuts the write off. So after any crash, a log still knows
//! of every entry that was applied. If it does not, its true end and its last vote are unknown.

use std::path::Path;

use crate::core::{Index, LogId};
use crate::disk::Disk;

use super::folder::{CLOSED_NAME, Files};
use super::recovery::scan_log;
use super::trailer::Trailer;
use super::{Retain, WalIdentity};

/// The last entry that the log in `dir` knows of, if that is before `applied`. Changes nothing.
///
/// Usually a header or the trailer answers this, and no record is read. Errors are left to the call that opens the log. A segment that is
/// too small for a trailer cannot tell.
pub(crate) fn end_of_older_copy(
    disk: &dyn Disk,
    dir: &Path,
    identity: WalIdentity,
    applied: LogId,
) -> Option<LogId> {
    let was_closed = disk.exists(&dir.join(CLOSED_NAME)).ok()?;
    let files = Files { applied, was_closed, ..Files::read(disk, dir).ok()? };
    let newest = files.segments.last()?;
    let trailer = Trailer::read(&*newest.file, newest.salt);
    if trailer.map_or(newest.header.log_state, |trailer| trailer.log_state).reach() >= applied {
        return None;
    }
    let damaged = files.damaged_headers.last().filter(|it| it.sequence > newest.header.sequence);
    let file = damaged.map_or(&newest.file, |damaged| &damaged.file);
    Trailer::offset(file.len().ok()?)?;

    let retain = Retain { applied: Index(u64::MAX), bytes: 0, stored: applied.index };
    let end = scan_log(identity, files, retain).ok()??.log_state.reach();
    (end < applied && !crate::mutant!("older-log-starts")).then_some(end)
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::core::{Entry, HardState, NodeId, Payload, Term};
    use crate::disk::{OpenMode, RealDisk, SharedDisk};
    use crate::wal::{StoredLog, Wal, WalOptions, inspect, inspect_witnessed};

    #[test]
    fn a_log_that_has_cut_off_an_applied_write_is_no_older_copy() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path();
        let disk: SharedDisk = Arc::new(RealDisk);
        let identity = WalIdentity { cluster: 1, member: NodeId(1), incarnation: 1 };
        let options = WalOptions { segment_bytes: 16 << 10, recycled_max: 0 };
        let mut wal = Wal::create(disk.clone(), dir, identity, options).unwrap();
        let vote = |term| HardState { term: Term(term), voted_for: Some(NodeId(2)) };
        for n in 1..=2 {
            let entry = Entry { term: Term(n), index: Index(n), payload: Payload::Noop };
            wal.append(Some(vote(n)), &[entry]).unwrap();
            wal.sync().unwrap();
        }
        let segment = inspect(&disk, dir).unwrap().segments.remove(0);
        let last_write_at = segment.content.unwrap().synced;
        disk.open(&segment.path, OpenMode::Write).unwrap().write_at(&[0; 1024], last_write_at).unwrap();

        let applied = LogId::new(2, 2);
        // `check` and `recover` see the same as a start.
        assert_eq!(inspect_witnessed(&disk, dir, applied).unwrap().lost, Some(applied));
        let stored = StoredLog::open_witnessed(disk.clone(), dir, identity, Index::ZERO, applied).unwrap();
        assert_eq!(stored.lost(), Some(applied));

        // Each start crashes right after it has opened the log.
        for _ in 0..2 {
            assert_eq!(end_of_older_copy(&RealDisk, dir, identity, applied), None);
            let retain = Retain::default();
            let opened =
                Wal::open_witnessed(disk.clone(), dir, identity, options, retain, applied, |_, _| true);
            assert_eq!(opened.unwrap().1.hard_state, vote(2));
        }
        assert_eq!(end_of_older_copy(&RealDisk, dir, identity, LogId::new(2, 3)), Some(applied));
    }
}

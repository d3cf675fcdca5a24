//! Rebuilds the log from the valid records of its segments. `recovery` decides which segments count.

use std::collections::VecDeque;

use crate::core::{Entry, HardState, Index, LogId};

use super::folder::{Found, Segment};
use super::format::{Checked, InForce, LogState, Record, SyncMarker, check_record};
use super::history::History;
use super::walk::{Place, Walk};
use super::{Retain, WalError};

/// The valid part of a segment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Scan {
    /// The end of the last valid record.
    pub(super) end: u64,
    /// The checksum from which the next record's continues.
    pub(super) chain: u32,
    /// How often the segment had been opened.
    pub(super) openings: u32,
    /// Everything before this offset had been synced.
    pub(super) synced: u64,
}

impl Scan {
    /// Before the first record of a segment.
    pub(super) fn start_of(part: &Found) -> Self {
        let start = part.header.records_at();
        Self { end: start, chain: part.salt.chain(), openings: 0, synced: start }
    }
}

pub(super) fn corrupt(part: &Found, offset: u64, reason: String) -> WalError {
    WalError::Corrupt { path: part.path.clone(), offset, reason }
}

/// The log as read so far.
pub(super) struct Replay {
    /// Covers all entries that were read and not truncated.
    pub(super) history: History,
    /// The entry before `entries`.
    pub(super) prev: LogId,
    pub(super) entries: VecDeque<Entry>,
    /// The state of the log after `entries`.
    pub(super) log_state: LogState,
    /// Which of the oldest entries to drop while reading. Invariant: no later segment truncates entries at or before
    /// `retain.applied`.
    pub(super) retain: Retain,
    /// The size of `entries`, and of all entries that were read and not truncated.
    kept_bytes: u64,
    pub(super) entries_bytes: u64,
}

impl Replay {
    /// An empty log that continues after `log_state`.
    pub(super) fn starting_after(log_state: LogState, configuration: InForce) -> Self {
        let prev = log_state.last;
        let (retain, entries) = (Retain::default(), VecDeque::new());
        let history = History::starting_after(prev, configuration);
        Self { history, prev, entries, log_state, retain, kept_bytes: 0, entries_bytes: 0 }
    }

    pub(super) fn last(&self) -> LogId {
        self.log_state.last
    }

    pub(super) fn truncate_after(&mut self, index: Index) {
        let keep = index.0.saturating_sub(self.prev.index.0);
        while self.entries.len() as u64 > keep
            && let Some(entry) = self.entries.pop_back()
        {
            self.kept_bytes -= entry.size_bytes();
            self.entries_bytes -= entry.size_bytes();
        }
        self.log_state.last = self.entries.back().map_or(self.prev, Entry::log_id);
        self.history.truncate_after(self.log_state.last.index);
    }

    /// Continues after `last`. The entries up to there have about `bytes`, and nothing new for the history.
    pub(super) fn skip_to(&mut self, last: LogId, bytes: u64) {
        self.entries.clear();
        (self.prev, self.log_state.last, self.kept_bytes) = (last, last, 0);
        self.entries_bytes += bytes;
    }

    /// Adds the valid records at the start of a segment.
    pub(super) fn read_segment(&mut self, part: &Found, bytes: &[u8]) -> Result<Scan, WalError> {
        let mut scan = Scan::start_of(part);
        while let Some(rest) = usize::try_from(scan.end).ok().and_then(|end| bytes.get(end..))
            && let Some(record) = check_record(rest, scan.chain)
            && self.take_if_valid(part, &record, &mut scan)?
        {}
        Ok(scan)
    }

    /// Does the same, but reads the file in pieces, which stay in the processor's cache until they are verified.
    pub(super) fn walk_segment(
        &mut self,
        part: &Found,
        segment: &Segment,
        buffer: &mut Vec<u8>,
    ) -> Result<Scan, WalError> {
        let (mut scan, start) = (Scan::start_of(part), Place::first_in(segment));
        let mut walk = Walk::new(
            part.file.as_ref(),
            (segment, segment.bytes),
            start,
            segment.bytes,
            std::mem::take(buffer),
        );
        loop {
            match walk.next() {
                Ok(Some(record)) if self.take_if_valid(part, &record, &mut scan)? => {}
                // The next segment shows whether the records end too early.
                Ok(_) | Err(WalError::Decayed(_)) => break,
                Err(error) => return Err(error),
            }
        }
        *buffer = walk.into_buffer();
        Ok(scan)
    }

    /// Adds the record at the end of `scan`, unless its content is invalid. Returns whether it was added.
    fn take_if_valid(
        &mut self,
        part: &Found,
        checked: &Checked<'_>,
        scan: &mut Scan,
    ) -> Result<bool, WalError> {
        let Some(record) = checked.record(part.salt, scan.end) else { return Ok(false) };
        self.take(record, scan).map_err(|reason| corrupt(part, scan.end, reason))?;
        (scan.end, scan.chain) = (scan.end + checked.bytes, checked.chain);
        Ok(true)
    }

    /// Drops the oldest entries that need neither be applied nor kept for followers. This happens while reading,
    /// because the log may be much larger than the part that is kept, and allocators seldom return memory.
    fn drop_oldest(&mut self) {
        let Retain { applied, bytes, .. } = self.retain;
        while self.kept_bytes > bytes
            && let Some(entry) = self.entries.pop_front_if(|entry| entry.index <= applied)
        {
            crate::sometimes!("wal/oldest-entries-dropped-at-recovery");
            self.kept_bytes -= entry.size_bytes();
            self.prev = entry.log_id();
        }
    }

    /// Adds one valid record. If it does not fit, a bug wrote it or the checksum failed to detect damage. Nothing here
    /// can be trusted then.
    fn take(&mut self, record: Record, scan: &mut Scan) -> Result<(), String> {
        match record {
            Record::Entry(entry) => {
                let (last, id) = (self.last(), entry.log_id());
                if id.index != last.index.next() || id.term < last.term {
                    return Err(format!("entry {id} follows entry {last}"));
                }
                self.log_state.push(&entry);
                self.history.push(&entry);
                self.kept_bytes += entry.size_bytes();
                self.entries_bytes += entry.size_bytes();
                self.entries.push_back(entry);
                self.drop_oldest();
            }
            Record::HardState(hard_state) => {
                let HardState { term, .. } = self.log_state.hard_state;
                if hard_state.term < term {
                    return Err(format!("term {} follows term {term}", hard_state.term));
                }
                self.log_state.hard_state = hard_state;
            }
            Record::Marker(SyncMarker { synced, openings, log_state }) => {
                if synced > scan.end {
                    return Err(format!(
                        "a marker says that data after it was synced, up to offset {synced}"
                    ));
                }
                let (known, recorded) = (self.log_state, log_state);
                if (recorded.last, recorded.hard_state) != (known.last, known.hard_state) {
                    return Err(format!(
                        "a marker does not match the log before it: it says {recorded:?} instead of {known:?}"
                    ));
                }
                self.log_state.damage = self.log_state.damage.max(recorded.damage);
                scan.synced = scan.synced.max(synced);
                scan.openings = scan.openings.max(openings);
            }
        }
        Ok(())
    }
}

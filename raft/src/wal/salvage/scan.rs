//! Finds all records of a segment that can be verified, also those after damage.
//!
//! A record's checksum continues from that of the record before it, which is stored there. So there are two ways to go on:
//!
//! - If only one record is damaged, the next one continues from its stored checksum, or from the computed one.
//! - Otherwise the search is for any two records of which the second continues from the first. The first cannot be verified. Such a
//!   chain may also be old data, or part of a value. So it counts only if it has a marker of this segment, or reaches the entry that
//!   the next segment continues.

use crate::core::{Index, LogId};
use crate::wal::format::{
    HEADER_BYTES, MARKER_BYTES, RECORD_BYTES, Salt, check_record, checksums, find_markers, is_marker_of,
    peek_record,
};

/// How far the search for the first record goes if the header is damaged. Only a configuration comes before it.
const FIRST_RECORD_BYTES_MAX: usize = 64 << 10;

/// An entry that the segment has or names.
pub(super) struct Seen {
    pub(super) id: LogId,
    /// The entry before it, if the segment shows that.
    pub(super) before: Option<LogId>,
    /// Where its intact record is.
    pub(super) record: Option<RecordAt>,
}

#[derive(Clone, Copy)]
pub(super) struct RecordAt {
    pub(super) offset: u64,
    pub(super) bytes: u64,
    pub(super) chain: u32,
}

/// A position before a record.
#[derive(Clone, Copy)]
struct Cursor {
    at: usize,
    chain: u32,
    /// The last entry that was seen on this chain.
    last: Option<LogId>,
    /// Whether the chain is known to belong to this segment.
    is_own: bool,
}

pub(super) struct Scanner<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) salt: Salt,
    /// The entry that the next segment continues.
    pub(super) end: Option<LogId>,
}

impl Scanner<'_> {
    /// Scans a segment whose records start at `at`, after the entry `prev`.
    pub(super) fn after_header(&self, at: u64, prev: LogId) -> Vec<Seen> {
        self.scan(Cursor { at: at as usize, chain: self.salt.chain(), last: Some(prev), is_own: true })
    }

    /// Scans a segment with a damaged header, which may have had one of these checksums. Also returns the entry before its first one, or 0 if
    /// that is unknown.
    pub(super) fn without_header(&self, chains: [u32; 2]) -> (Vec<Seen>, Index) {
        let start = Cursor { at: HEADER_BYTES as usize, chain: 0, last: None, is_own: true };
        let Some((cursor, is_first)) = self.search(start, chains) else { return Default::default() };
        let (mut ahead, mut first) = (cursor, Vec::new());
        while is_first && first.is_empty() && self.step(&mut ahead, &mut first) {}
        // A marker names the entry before it.
        let prev = |seen: &Seen| Index(seen.id.index.0.saturating_sub(seen.record.is_some().into()));
        (self.scan(cursor), first.first().map_or(Index::ZERO, prev))
    }

    fn rest(&self, at: usize) -> &[u8] {
        self.bytes.get(at..).unwrap_or_default()
    }

    fn scan(&self, mut cursor: Cursor) -> Vec<Seen> {
        let (mut seen, mut own) = (Vec::new(), 0);
        loop {
            while self.step(&mut cursor, &mut seen) {
                own = if cursor.is_own { seen.len() } else { own };
            }
            let Some((next, is_same_chain)) = self.resume(cursor) else { break };
            if !is_same_chain {
                seen.truncate(own);
            }
            cursor = next;
        }
        seen.truncate(own);
        seen
    }

    /// Takes the record at the cursor, if it is valid.
    fn step(&self, cursor: &mut Cursor, seen: &mut Vec<Seen>) -> bool {
        let Cursor { at, chain, last, .. } = *cursor;
        let Some(checked) = check_record(self.rest(at), chain) else { return false };
        if let Some(id) = checked.entry_id() {
            let before = last.filter(|last| last.index.next() == id.index && last.term <= id.term);
            seen.push(Seen {
                id,
                before,
                record: Some(RecordAt { offset: at as u64, bytes: checked.bytes, chain }),
            });
            (cursor.last, cursor.is_own) = (Some(id), cursor.is_own || self.end == Some(id));
        } else if let Some((id, _)) =
            peek_record(self.rest(at)).filter(|_| is_marker_of(self.rest(at), self.salt))
        {
            seen.push(Seen { id, before: None, record: None });
            (cursor.last, cursor.is_own) = (Some(id), true);
        }
        (cursor.at, cursor.chain) = (at + checked.bytes as usize, checked.chain);
        true
    }

    /// The next valid record after the invalid one at the cursor, and whether it continues the same chain.
    fn resume(&self, damaged: Cursor) -> Option<(Cursor, bool)> {
        let (chains, claimed_bytes) = checksums(self.rest(damaged.at), damaged.chain)?;
        // First where the record says that it ends, because a value in it may look like records.
        let claimed = Cursor { at: damaged.at + claimed_bytes as usize, ..damaged };
        let next = self.continuing(claimed, chains).map(|next| (next, true));
        next.or_else(|| self.search(Cursor { at: damaged.at + 1, ..damaged }, chains))
    }

    fn search(&self, from: Cursor, chains: [u32; 2]) -> Option<(Cursor, bool)> {
        const ZEROS: [u8; 4096] = [0; _];
        let mut at = from.at;
        while at < self.bytes.len() {
            if self.rest(at).starts_with(&ZEROS) {
                at += ZEROS.len() - RECORD_BYTES as usize;
                continue;
            }
            let may_continue = from.last.is_some() || at < from.at + FIRST_RECORD_BYTES_MAX;
            if may_continue && let Some(next) = self.continuing(Cursor { at, ..from }, chains) {
                return Some((next, true));
            }
            if let Some(next) = self.second_of_pair(at) {
                return Some((next, false));
            }
            at += 1;
        }
        None
    }

    /// The cursor with its checksum, if its record continues from one of `chains`.
    fn continuing(&self, cursor: Cursor, chains: [u32; 2]) -> Option<Cursor> {
        let (id, _) = peek_record(self.rest(cursor.at))?;
        // This spares most checksums. At most one entry is in between.
        cursor.last.is_none_or(|last| id.index.0.wrapping_sub(last.index.0) <= 2).then_some(())?;
        let chain = chains.into_iter().find(|chain| check_record(self.rest(cursor.at), *chain).is_some())?;
        Some(Cursor { chain, ..cursor })
    }

    /// The record after the one at `at`, if it continues from it.
    fn second_of_pair(&self, at: usize) -> Option<Cursor> {
        let first = self.rest(at);
        let (id, bytes) = peek_record(first)?;
        let (second, chain) = (at + bytes as usize, u32::from_le_bytes(*first.first_chunk()?));
        peek_record(self.rest(second)).filter(|(next, _)| next.index.0.wrapping_sub(id.index.0) <= 1)?;
        check_record(self.rest(second), chain)?;
        let markers =
            find_markers(first.get(..MARKER_BYTES as usize).unwrap_or_default(), self.salt, at as u64);
        let last = markers.first().map(|found| found.marker.log_state.last);
        Some(Cursor { at: second, chain, last, is_own: is_marker_of(first, self.salt) })
    }
}

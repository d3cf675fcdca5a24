//! Reads a range in two passes, so that memory does not grow with it. The first adds up its size from the index, and the second
//! reads its pairs part by part. Its revision stays readable all the time, also through a compaction.

use bytes::Bytes;

use super::range::{Found, Page, State, limit, pair, pair_bytes};
use super::reader::KvReader;
use super::reading::KEYS;
use super::view::Pinned;
use crate::command::{Caller, KeyValue, Range, RangeResult, Refusal, Revision};
use crate::store::StoreError;
use crate::store::row::LARGE_VALUE_BYTES;
use crate::store::staged::Staged;

/// The blocks of fewer values stay in the engine's cache.
const SCATTERED_BYTES_MIN: usize = 8 << 20;

/// The size of a pair in an answer. It gets the pair without its value, and the length of the value.
pub type EncodedBytes = fn(KeyValue, usize) -> usize;

/// A range in key order, without a filter.
pub(crate) struct PinnedRange {
    view: Pinned,
    range: Range,
    /// The last key of the running pass.
    after: Option<Bytes>,
    /// The pairs that the first pass has found and the second has not returned.
    pairs: usize,
    /// The encoded size of all pairs.
    bytes: usize,
    /// The size of their values alone.
    value_bytes: usize,
    /// Counts all keys of the range, also those beyond its limit.
    all: Found,
}

impl KvReader {
    /// Pins the revision of a range, if `caller` may read it.
    pub(crate) fn pin_range(&self, caller: &Caller, range: Range) -> Result<PinnedRange, Refusal> {
        let view = self.pin_for(caller, &range)?;
        Ok(PinnedRange {
            view,
            range,
            after: None,
            pairs: 0,
            bytes: 0,
            value_bytes: 0,
            all: Found::default(),
        })
    }
}

impl PinnedRange {
    /// Runs a step of the first pass. The last returns the result without its pairs, and their encoded size.
    pub(crate) fn measure(&mut self, encoded_bytes: EncodedBytes) -> Option<(RangeResult, usize)> {
        let Self { view, range, after, pairs, bytes, value_bytes: sum, all } = self;
        let state = State { versions: &view.versions, revision: view.floor, staged: &Staged::default() };
        let (from, before) = (after.clone(), *pairs);
        for (key, stamp) in
            state.keys(&range.range, from.as_ref()).take(raft::drawn!(KEYS).min(limit(range) - before))
        {
            let value_bytes = if range.keys_only { 0 } else { stamp.value_bytes as usize };
            *bytes += encoded_bytes(pair(key.clone(), &stamp, Bytes::new()), value_bytes);
            (*pairs, *after, *sum) = (*pairs + 1, Some(key), *sum + value_bytes);
        }
        let count = Range { count_only: true, ..range.clone() };
        if *pairs - before == raft::drawn!(KEYS)
            || !state.find(&count, &Page::default(), all, raft::drawn!(KEYS))
        {
            return None;
        }
        *after = None;
        let result = std::mem::take(all).result(&count, view.floor, Vec::new());
        Some((RangeResult { more: result.count > *pairs as u64, ..result }, *bytes))
    }

    /// Runs a step of the second pass. It ends with the pair that reaches `part_bytes`.
    pub(crate) fn read(&mut self, part_bytes: usize) -> Result<Vec<KeyValue>, StoreError> {
        let Self { view, range, after, pairs, .. } = self;
        let revision = if raft::mutant!("range-unpinned") { Revision::MAX } else { view.floor };
        let state = State { versions: &view.versions, revision, staged: &Staged::default() };
        let (from, mut found, mut bytes) = (after.take(), Vec::new(), 0);
        for (key, stamp) in state.keys(&range.range, from.as_ref()).take(*pairs) {
            bytes += pair_bytes(range, &key, &stamp);
            found.push((key, stamp));
            if bytes >= part_bytes {
                break;
            }
        }
        *after = found.last().map(|(key, _)| key.clone());
        *pairs = if found.is_empty() { 0 } else { *pairs - found.len() };
        if range.keys_only {
            return Ok(found.into_iter().map(|(key, stamp)| pair(key, &stamp, Bytes::new())).collect());
        }
        state.pairs(found)
    }

    /// Whether the first pass has found many small values. They share blocks in the order of revisions, so each part would read
    /// most of the blocks again.
    pub(crate) fn is_scattered(&self) -> bool {
        self.value_bytes > raft::drawn!(SCATTERED_BYTES_MIN)
            && self.value_bytes / self.pairs < LARGE_VALUE_BYTES
    }

    /// Whether the second pass has returned all pairs.
    pub(crate) const fn is_read(&self) -> bool {
        self.pairs == 0
    }
}

//! Reads ranges at one revision: first the keys, from the index, and then their values.

use std::ops::ControlFlow;

use bytes::Bytes;

use crate::command::{
    Direction, Filter, KeyRange, KeyValue, Order, OrderBy, Range, RangeResult, Refusal, Revision,
};
use crate::store::StoreError;
use crate::store::row::Stamp;
use crate::store::staged::Staged;
use crate::store::versions::{Bounds, Versions};

/// Why a read failed.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The read was refused, for example because its revision has been compacted.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The disk failed, and the node must stop (rule 2).
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The size of a pair in an answer, besides the bytes of its key and value.
pub(super) const PAIR_BYTES: usize = 32;

/// The part of a range that one read returns.
#[derive(Clone, Debug, Default)]
pub(crate) struct Page {
    /// The read continues after this key, and does not count the rest of the range.
    pub(crate) after: Option<Bytes>,
    /// The maximum size of the pairs in bytes.
    pub(crate) bytes_max: Option<usize>,
}

/// The pairs that a read returns. The index finds them; their values are read afterwards.
#[derive(Default)]
pub(crate) struct Found {
    pairs: Vec<(Bytes, Stamp)>,
    /// The size of these pairs.
    bytes: usize,
    /// The number of keys in the range, whether they are returned or not.
    count: u64,
    /// Whether further keys are only counted.
    is_full: bool,
    /// Whether pairs are missing because of a limit.
    more: bool,
    /// The last key, if there may be others after it.
    last: Option<Bytes>,
    /// The keys that are left to count, once no further pair is needed.
    uncounted: Option<Bounds>,
}

/// The key-value pair of a version.
pub(crate) fn pair(key: Bytes, stamp: &Stamp, value: Bytes) -> KeyValue {
    KeyValue {
        key,
        value,
        create_revision: stamp.create_revision,
        mod_revision: stamp.revision,
        version: stamp.version,
        lease: stamp.lease,
    }
}

/// The revision to read at: the requested one if it is readable, or the newest.
pub(crate) fn readable_revision(
    asked: Option<Revision>,
    compacted: Revision,
    newest: Revision,
) -> Result<Revision, Refusal> {
    match asked {
        None => Ok(newest),
        Some(requested) if requested > newest => Err(Refusal::RevisionInFuture { requested, newest }),
        Some(requested) if requested < compacted => {
            Err(Refusal::RevisionCompacted { requested, oldest: compacted })
        }
        Some(requested) => Ok(requested),
    }
}

/// The state at one revision, with the changes of an operation that is being carried out.
pub(crate) struct State<'a> {
    pub(crate) versions: &'a Versions,
    pub(crate) revision: Revision,
    pub(crate) staged: &'a Staged,
}

impl State<'_> {
    /// The current version of a key, if the key exists.
    pub(crate) fn get(&self, key: &[u8]) -> Option<Stamp> {
        let stored =
            || if self.staged.is_cleared(key) { None } else { self.versions.index.get(key, self.revision) };
        let staged =
            self.staged.get(key).filter(|stamp| !(stamp.is_deletion() && raft::mutant!("txn-undeleted")));
        staged.copied().or_else(stored).filter(|stamp| !stamp.is_deletion())
    }

    /// All keys of a range that exist, in order, or only those after one key.
    pub(crate) fn keys(
        &self,
        range: &KeyRange,
        after: Option<&Bytes>,
    ) -> impl Iterator<Item = (Bytes, Stamp)> {
        let mut bounds = Bounds::from(range);
        if let Some(after) = after {
            bounds.start = bounds.start.max([after, b"\0".as_slice()].concat().into());
        }
        let scan = self.versions.scan(&bounds, self.revision, self.staged);
        scan.filter(|(_, stamp)| !stamp.is_deletion())
    }

    /// Reads the value of one version.
    pub(crate) fn value(&self, stamp: &Stamp) -> Result<Bytes, StoreError> {
        if stamp.revision <= self.revision {
            return self.versions.value(stamp);
        }
        Ok(self.staged.value(stamp).unwrap_or_default())
    }

    /// Reads the values of several versions.
    pub(crate) fn values(&self, stamps: &[Stamp]) -> Result<Vec<Bytes>, StoreError> {
        let is_stored = |stamp: &Stamp| stamp.revision <= self.revision;
        let stored: Vec<Stamp> = stamps.iter().copied().filter(is_stored).collect();
        let mut stored = self.versions.values(&stored)?.into_iter();
        let value = |stamp| if is_stored(stamp) { stored.next() } else { self.staged.value(stamp) };
        Ok(stamps.iter().map(value).map(Option::unwrap_or_default).collect())
    }

    /// Reads the pairs of several versions.
    pub(crate) fn pairs(&self, found: Vec<(Bytes, Stamp)>) -> Result<Vec<KeyValue>, StoreError> {
        let stamps: Vec<Stamp> = found.iter().map(|(_, stamp)| *stamp).collect();
        let values = self.values(&stamps)?;
        Ok(found.into_iter().zip(values).map(|((key, stamp), value)| pair(key, &stamp, value)).collect())
    }

    /// Finds the pairs of a range, or of a page of it. `more` is set if pairs are left out because of the request's limit
    /// or the size of the page. If any pair is left, a page has at least one, whatever its size, so that a client that
    /// reads page by page always makes progress. A range with a filter or in another order than that of its keys is one
    /// page.
    pub(crate) fn find_all(&self, range: &Range, page: &Page) -> Found {
        let mut found = Found::default();
        self.find(range, page, &mut found, usize::MAX);
        found
    }

    /// Looks at the next keys of a range, at most `keys_max`. Returns whether `found` is complete.
    pub(crate) fn find(&self, range: &Range, page: &Page, found: &mut Found, keys_max: usize) -> bool {
        if let KeyRange::Key(key) = &range.range {
            // A point read avoids the cost of a scan.
            if let Some(stamp) = self.get(key).filter(|_| page.after.is_none()) {
                let _ = found.add(range, page, (key.clone(), stamp));
            }
        } else if found.uncounted.is_none() {
            let after = found.last.take().or_else(|| page.after.clone());
            let may_count = page.after.is_none() && self.staged.is_empty();
            for (number, pair) in (1..).zip(self.keys(&range.range, after.as_ref())) {
                if may_count && (found.is_full || range.count_only) {
                    found.uncounted = Some(Bounds { start: pair.0, ..Bounds::from(&range.range) });
                    break;
                }
                found.last = (number == keys_max).then(|| pair.0.clone());
                if found.add(range, page, pair).is_break() {
                    break;
                }
                if number == keys_max {
                    return false;
                }
            }
        }
        while let Some(Bounds { start, end }) = found.uncounted.take() {
            let (count, next) = self.versions.index.count(&start, end.as_deref(), self.revision);
            found.count += count;
            found.uncounted = next.map(|start| Bounds { start, end });
            if found.uncounted.is_some() && keys_max < usize::MAX {
                return false;
            }
        }
        found.sort(range);
        true
    }
}

impl Found {
    /// Adds the next key. Breaks if the rest of the range does not matter.
    fn add(&mut self, range: &Range, page: &Page, (key, stamp): (Bytes, Stamp)) -> ControlFlow<()> {
        self.count += 1;
        if range.count_only {
            return ControlFlow::Continue(());
        }
        if !range.is_plain() {
            if range.filter.admits(stamp.create_revision, stamp.revision) {
                self.pairs.push((key, stamp));
            }
            return ControlFlow::Continue(());
        }
        if !self.is_full {
            let bytes = self.bytes + pair_bytes(range, &key, &stamp);
            let fits = page.bytes_max.is_none_or(|max| bytes <= max);
            if fits || self.pairs.is_empty() {
                self.bytes = bytes;
                self.pairs.push((key, stamp));
            }
            self.is_full = !fits || self.pairs.len() as u64 == range.limit;
        }
        // Only the first page counts the whole range.
        let is_done = page.after.is_some() && self.count > self.pairs.len() as u64;
        if is_done { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    /// Sorts the pairs and applies the limit, when all of them are found. Without their values, they cannot be sorted by
    /// value.
    fn sort(&mut self, range: &Range) {
        if range.is_plain() || range.count_only {
            self.more = !range.count_only && self.count > self.pairs.len() as u64;
            return;
        }
        let (Order { by, direction }, limit) = (range.order, limit(range));
        if direction.is_none() && range.filter == Filter::default() {
            self.pairs.truncate(limit.saturating_add(1));
        }
        self.more = self.pairs.len() > limit;
        if by != OrderBy::Value {
            if by == OrderBy::Key && direction == Some(Direction::Descending) {
                self.pairs.reverse();
            }
            sort(&mut self.pairs, direction, |(_, stamp)| match by {
                OrderBy::Version => stamp.version,
                OrderBy::CreateRevision => stamp.create_revision,
                OrderBy::ModRevision => stamp.revision,
                OrderBy::Key | OrderBy::Value => 0,
            });
            self.pairs.truncate(limit);
        }
        self.bytes = self.pairs.iter().map(|(key, stamp)| pair_bytes(range, key, stamp)).sum();
    }

    /// The size of the pairs that were found so far.
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// The versions whose values are needed.
    pub(crate) fn stamps(&self, range: &Range) -> Vec<Stamp> {
        let pairs = if needs_values(range) { self.pairs.as_slice() } else { &[] };
        pairs.iter().map(|(_, stamp)| *stamp).collect()
    }

    /// The result, with the values of [`stamps`](Self::stamps).
    pub(crate) fn result(self, range: &Range, revision: Revision, values: Vec<Bytes>) -> RangeResult {
        let mut values = values.into_iter();
        let pairs = self.pairs.into_iter();
        let pairs = pairs.map(|(key, stamp)| pair(key, &stamp, values.next().unwrap_or_default()));
        let mut kvs: Vec<KeyValue> = pairs.collect();
        if range.order.by == OrderBy::Value {
            sort(&mut kvs, range.order.direction, |pair| pair.value.clone());
            kvs.truncate(limit(range));
            if range.keys_only {
                kvs.iter_mut().for_each(|pair| pair.value = Bytes::new());
            }
        }
        RangeResult { revision, kvs, more: self.more, count: self.count }
    }
}

fn needs_values(range: &Range) -> bool {
    !range.keys_only || range.order.by == OrderBy::Value
}

/// The size of a pair in an answer.
pub(super) fn pair_bytes(range: &Range, key: &Bytes, stamp: &Stamp) -> usize {
    let value_bytes = if needs_values(range) { stamp.value_bytes as usize } else { 0 };
    key.len() + value_bytes + PAIR_BYTES
}

pub(super) fn limit(range: &Range) -> usize {
    if range.limit == 0 { usize::MAX } else { usize::try_from(range.limit).unwrap_or(usize::MAX) }
}

/// Sorts by a property. Equal items keep their order.
fn sort<T, K: Ord>(items: &mut [T], direction: Option<Direction>, property: impl Fn(&T) -> K) {
    items.sort_by(|a, b| {
        let order = property(a).cmp(&property(b));
        if direction == Some(Direction::Descending) { order.reverse() } else { order }
    });
}

//! The index: every readable version of every key, in memory, without the values.
//!
//! Puts, counts and lists of keys need only the index. Reads of values get the position of each value from it.
//!
//! The keys are on sorted [pages](page). A key with many versions keeps only its newest ones there, and the others in
//! `history`, so that changing one key again and again stays cheap.
//!
//! # Removing old versions
//!
//! Clients can read at the *floor*, the oldest revision that is not compacted, and at all later ones.
//! [`trim`](Index::trim) drops the versions that no such read returns: those with a newer version at or below the
//! floor, and deletions below it. A deletion *at* the floor stays, because it belongs to the history that clients may
//! read. The rows on disk stay, so an index that is built from them has the same versions.
//!
//! The live rows can be copied to another store while entries are applied. Until the copy is complete, deletions stay
//! in the index: the copy may already hold an older row of the key, and needs the deletion to hide it.
//!
//! The apply worker inserts, and the cleanup trims. Both hold the lock only for a short step.

mod builder;
mod page;
mod saved;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use bytes::Bytes;
use smallvec::SmallVec;

use super::row::{LARGE_VALUE_BYTES, Position, Stamp};
use crate::command::Revision;
use page::{Entry, Page, PageBuilder};

pub(crate) use builder::IndexBuilder;
pub(super) use page::common_prefix;
pub(crate) use saved::{SaveCursor, SavedPages};

/// The maximum number of versions of a key on its page.
const ON_PAGE_MAX: usize = 8;
/// A step of [`Index::count`] ends after this many pages.
const COUNT_PAGES: usize = if cfg!(test) { 3 } else { 1024 };
/// A step of [`Index::trim`] ends after this many pages.
const TRIM_PAGES: usize = 32;
/// A step of [`Index::trim`] also ends after this many dropped versions.
const TRIM_VERSIONS: usize = 1024;
/// The size of a row on disk without its key and value, roughly.
const ROW_OVERHEAD_BYTES: usize = 12;

/// Which versions [`Index::trim`] drops.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limit {
    /// The oldest revision whose history is needed.
    pub(crate) floor: Revision,
    /// Whether to keep deletions below the floor.
    pub(crate) keep_deletions: bool,
}

/// Versions that were dropped from the index. Their rows are dead, but still on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Dropped {
    pub(crate) versions: usize,
    /// The size of the rows on disk, roughly.
    pub(crate) bytes: u64,
    /// How much of that is in large values.
    pub(crate) large_bytes: u64,
}

impl std::ops::AddAssign for Dropped {
    fn add_assign(&mut self, other: Self) {
        self.versions += other.versions;
        self.bytes += other.bytes;
        self.large_bytes += other.large_bytes;
    }
}

impl Dropped {
    fn add(&mut self, key: &[u8], stamp: &Stamp) {
        self.versions += 1;
        self.bytes += (key.len() + ROW_OVERHEAD_BYTES) as u64 + u64::from(stamp.value_bytes);
        if stamp.value_bytes as usize >= LARGE_VALUE_BYTES {
            self.large_bytes += u64::from(stamp.value_bytes);
        }
    }
}

pub(crate) struct Index {
    pages: RwLock<Pages>,
}

/// The low key of a page. Most are stored in the nodes of the tree, so that a search reads little other memory.
type LowKey = SmallVec<u8, 32>;

struct Pages {
    /// By low key. The first page's low key is empty.
    pages: BTreeMap<LowKey, Page>,
    /// The older versions of keys that have many, from oldest to newest.
    history: BTreeMap<Box<[u8]>, VecDeque<Stamp>>,
}

impl Default for Index {
    fn default() -> Self {
        let pages = BTreeMap::from([(LowKey::new(), Page::default())]);
        Self { pages: RwLock::new(Pages { pages, history: BTreeMap::new() }) }
    }
}

impl Pages {
    fn page(&self, key: &[u8]) -> (&[u8], &Page) {
        let page = self.pages.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back();
        let Some((low, page)) = page else { panic!("the index has no first page") };
        (low, page)
    }

    fn page_mut(&mut self, key: &[u8]) -> (&[u8], &mut Page) {
        let page = self.pages.range_mut::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back();
        let Some((low, page)) = page else { panic!("the index has no first page") };
        (low, page)
    }

    /// The newest version of a key up to `ceiling`, given its entry.
    fn newest(&self, key: &[u8], entry: &[u8], ceiling: Revision) -> Option<Stamp> {
        match Entry::find(entry, ceiling) {
            Ok(stamp) => Some(stamp),
            Err(false) => None,
            Err(true) => {
                let history = self.history.get(key)?;
                let newer = history.partition_point(|stamp| stamp.revision <= ceiling);
                history.get(newer.checked_sub(1)?).copied()
            }
        }
    }

    fn insert(&mut self, key: &[u8], stamp: Stamp) -> Option<Stamp> {
        let (low, page) = self.page_mut(key);
        let mut older = Vec::new();
        let mut replaced = None;
        match page.find(low, key) {
            None => page.insert(low, key, &Entry { stamps: vec![stamp], ..Entry::default() }),
            Some((entry, place)) => {
                replaced = Entry::stamps(entry).next();
                let (before, position) = (replaced.as_ref().map(Stamp::position), stamp.position());
                assert!(before < Some(position), "{position:?} of a key was applied after {before:?}");
                let entry = if Entry::versions(entry) < raft::drawn!(ON_PAGE_MAX, 2) {
                    Entry::with_newest(entry, stamp)
                } else {
                    older = Entry::decode(entry).stamps;
                    Entry { has_history: true, stamps: vec![stamp] }.encode()
                };
                page.replace(place, &entry);
            }
        }
        if let Some((low, second)) = page.split(low) {
            self.pages.insert(LowKey::from(&low[..]), second);
        }
        if !older.is_empty() {
            self.history.entry(key.into()).or_default().extend(older.into_iter().rev());
        }
        replaced
    }

    /// Drops the versions of a key that are not needed, until about [`TRIM_VERSIONS`] are dropped.
    fn trim(&mut self, key: &[u8], entry: &mut Entry, limit: Limit, dropped: &mut Dropped) {
        let mut history = if entry.has_history { self.history.remove(key) } else { None }.unwrap_or_default();
        while dropped.versions < raft::drawn!(TRIM_VERSIONS) {
            let stamps = &entry.stamps;
            let mut from_oldest = history.iter().chain(stamps.iter().rev());
            let Some(oldest) = from_oldest.next().copied() else { break };
            let is_replaced = from_oldest.next().is_some_and(|next| next.revision <= limit.floor);
            let is_forgotten = oldest.is_deletion() && oldest.revision < limit.floor && !limit.keep_deletions;
            if !is_replaced && !is_forgotten {
                break;
            }
            dropped.add(key, &oldest);
            if history.pop_front().is_none() {
                entry.stamps.pop();
            }
        }
        entry.has_history = !history.is_empty();
        if entry.has_history {
            self.history.insert(key.into(), history);
        }
    }

    /// Returns the entry of a new key with these versions, from oldest to newest, without those that are not needed. Its
    /// older versions are added to the history.
    fn add_all(&mut self, key: &[u8], stamps: &[Stamp], limit: Limit, all: &mut Dropped) -> Entry {
        let (older, newest) = stamps.split_at(stamps.len().saturating_sub(raft::drawn!(ON_PAGE_MAX, 2)));
        let mut entry =
            Entry { has_history: !older.is_empty(), stamps: newest.iter().rev().copied().collect() };
        if entry.has_history {
            self.history.insert(key.into(), older.iter().copied().collect());
        }
        loop {
            let mut dropped = Dropped::default();
            self.trim(key, &mut entry, limit, &mut dropped);
            *all += dropped;
            if dropped.versions < raft::drawn!(TRIM_VERSIONS) {
                return entry;
            }
        }
    }

    /// Trims all keys of a page. Returns whether that is complete.
    fn trim_page(&mut self, low: &[u8], limit: Limit, dropped: &mut Dropped) -> bool {
        let Some(page) = self.pages.get_mut(low).map(std::mem::take) else { return true };
        let mut new = PageBuilder::new(low);
        let mut keys = page.keys(low);
        while let Some(encoded) = keys.step() {
            let mut entry = Entry::decode(encoded);
            let before = dropped.versions;
            self.trim(&keys.key, &mut entry, limit, dropped);
            if dropped.versions == before {
                new.push(&keys.key, encoded);
            } else if !entry.stamps.is_empty() {
                new.push(&keys.key, &entry.encode());
            }
        }
        let (_, page) = new.finish();
        if page.is_empty() && !low.is_empty() {
            self.pages.remove(low);
        } else {
            self.pages.insert(low.into(), page);
        }
        dropped.versions < raft::drawn!(TRIM_VERSIONS)
    }
}

impl Index {
    fn read(&self) -> RwLockReadGuard<'_, Pages> {
        self.pages.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Pages> {
        self.pages.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds the newest version of a key. Returns the one before it.
    pub(crate) fn insert(&self, key: &[u8], stamp: Stamp) -> Option<Stamp> {
        self.write().insert(key, stamp)
    }

    /// The newest version of `key` up to `ceiling`.
    pub(crate) fn get(&self, key: &[u8], ceiling: Revision) -> Option<Stamp> {
        let pages = self.read();
        let (low, page) = pages.page(key);
        let (entry, _) = page.find(low, key)?;
        pages.newest(key, entry, ceiling)
    }

    /// Runs one bounded step of a scan over the keys from `from` up to but not including `end`, and passes the newest
    /// version up to `ceiling` of each to `out`. Returns the last key visited, or `None` at the end.
    pub(crate) fn scan(
        &self,
        from: Bound<&[u8]>,
        end: Option<&[u8]>,
        ceiling: Revision,
        keys_max: usize,
        mut out: impl FnMut(&[u8], Stamp),
    ) -> Option<Bytes> {
        let (Bound::Included(start) | Bound::Excluded(start)) = from else { return None };
        if end.is_some_and(|end| start >= end) {
            return None;
        }
        let pages = self.read();
        let (low, _) = pages.page(start);
        let mut visited = 0;
        for (low, page) in pages.pages.range::<[u8], _>((Bound::Included(low), Bound::Unbounded)) {
            let mut keys = page.keys(low);
            while let Some(entry) = keys.step() {
                let key = keys.key.as_slice();
                if key < start || (key == start && matches!(from, Bound::Excluded(_))) {
                    continue;
                }
                if end.is_some_and(|end| key >= end) {
                    return None;
                }
                if let Some(stamp) = pages.newest(key, entry, ceiling) {
                    out(key, stamp);
                }
                visited += 1;
                if visited == keys_max {
                    return Some(Bytes::copy_from_slice(key));
                }
            }
        }
        None
    }

    /// Runs one bounded step of counting the keys that exist at `ceiling`, from `start` up to but not including `end`. Returns
    /// their number, and the start of the next step. It reads only the pages at both ends, and those that have changed.
    pub(crate) fn count(&self, start: &[u8], end: Option<&[u8]>, ceiling: Revision) -> (u64, Option<Bytes>) {
        let pages = self.read();
        let (first, _) = pages.page(start);
        let mut rest = pages.pages.range::<[u8], _>((Bound::Included(first), Bound::Unbounded)).peekable();
        let is_in_range = |key: &[u8]| key >= start && end.is_none_or(|end| key < end);
        let mut count = 0;
        for number in 0..raft::drawn!(COUNT_PAGES) {
            let Some((low, page)) = rest.next() else { break };
            let is_last = rest.peek().is_none_or(|(next, _)| end.is_some_and(|end| end <= &next[..]));
            count += (number > 0 && !is_last).then(|| page.live(ceiling)).flatten().unwrap_or_else(|| {
                let (mut keys, mut live) = (page.keys(low), 0);
                while let Some(entry) = keys.step() {
                    let stamp = pages.newest(&keys.key, entry, ceiling).filter(|stamp| !stamp.is_deletion());
                    live += u64::from(stamp.is_some() && is_in_range(&keys.key));
                }
                live
            });
            if is_last {
                return (count, None);
            }
        }
        (count, rest.peek().map(|(low, _)| Bytes::copy_from_slice(low)))
    }

    /// Whether the index has exactly this version.
    pub(crate) fn contains(&self, key: &[u8], position: Position) -> bool {
        self.get(key, position.revision).is_some_and(|stamp| stamp.position() == position)
    }

    /// Whether a revision from `floor` on shows this version. Unlike [`contains`](Self::contains), this does not depend
    /// on how far the index has been trimmed.
    pub(crate) fn is_readable(&self, key: &[u8], stamp: &Stamp, floor: Revision) -> bool {
        if stamp.revision >= floor {
            return true;
        }
        !stamp.is_deletion() && self.get(key, floor).is_some_and(|at| at.position() == stamp.position())
    }

    /// Runs one bounded step of dropping the versions that are not needed. Starts at the page `from`, and sets it to
    /// the next one, or to `None` at the end.
    pub(crate) fn trim(&self, from: &mut Option<Vec<u8>>, limit: Limit) -> Dropped {
        let mut dropped = Dropped::default();
        let mut pages = self.write();
        for _ in 0..raft::drawn!(TRIM_PAGES) {
            let Some(low) = from.as_deref() else { break };
            if !pages.trim_page(low, limit, &mut dropped) {
                break;
            }
            let next = pages.pages.range::<[u8], _>((Bound::Excluded(low), Bound::Unbounded)).next();
            *from = next.map(|(low, _)| low.to_vec());
        }
        dropped
    }

    /// The number of keys that exist at a revision.
    pub(crate) fn keys(&self, revision: Revision) -> u64 {
        let (mut keys, mut from) = (0, Some(Bytes::new()));
        while let Some(start) = from {
            let (counted, next) = self.count(&start, None, revision);
            (keys, from) = (keys + counted, next);
        }
        keys
    }

    /// The approximate size in memory, in bytes.
    #[cfg(test)]
    fn bytes(&self) -> u64 {
        let pages = self.read();
        let on_pages: usize =
            pages.pages.iter().map(|(low, page)| low.len() + page.bytes.capacity() + 80).sum();
        let history: usize = pages
            .history
            .iter()
            .map(|(key, stamps)| key.len() + 80 + stamps.capacity() * size_of::<Stamp>())
            .sum();
        (on_pages + history) as u64
    }
}

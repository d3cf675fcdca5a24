//! Builds an index at once from the rows of a store.
//!
//! Comparing a million keys with each other would read memory in random order, which takes most of the time. So versions are
//! sorted by a few bytes of their keys, and only those that are equal there by the next ones.

use std::borrow::Cow;

use super::super::row::Stamp;
use super::super::varint;
use super::page::{Entry, PageBuilder, common_prefix};
use super::{Dropped, Index, Limit, LowKey};
use crate::command::Revision;

/// The number of versions that are fetched from memory together.
const FETCHED: usize = 32;

/// Collects versions, in any order of keys.
#[derive(Default)]
pub(crate) struct IndexBuilder {
    /// For each version its key and its entry, each behind its length: `{ length  key  length  entry }*`.
    bytes: Vec<u8>,
    order: Vec<Place>,
    /// The last entry. Its memory is used again.
    entry: Vec<u8>,
}

/// A version in [`IndexBuilder::bytes`]. The versions of one key sort as they were pushed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    /// The [`head`] of the part of the key that is being sorted.
    head: u64,
    at: usize,
}

/// The first seven bytes as a number that sorts like them. The length follows, so that a key comes before longer ones.
fn head(bytes: &[u8]) -> u64 {
    let first = bytes.iter().chain(&[0; 7]).take(7).fold(0, |head, byte| head << 8 | u64::from(*byte));
    first << 8 | bytes.len().min(7) as u64
}

impl IndexBuilder {
    /// Adds a version. The versions of one key must come from oldest to newest.
    pub(crate) fn push(&mut self, key: &[u8], stamp: Stamp) {
        self.entry.clear();
        Entry::encode_only(stamp, &mut self.entry);
        self.order.push(Place { head: 0, at: self.bytes.len() });
        varint::push_bytes(&mut self.bytes, key);
        varint::push_bytes(&mut self.bytes, &self.entry);
    }

    /// The key and the entry of a version.
    fn get(&self, place: Place) -> (&[u8], &[u8]) {
        let mut rest = self.bytes.get(place.at..).unwrap_or_default();
        let key = varint::take_bytes(&mut rest).unwrap_or_default();
        (key, varint::take_bytes(&mut rest).unwrap_or_default())
    }

    /// The keys and entries of some versions. The processor waits for several of them at once.
    fn fetch<'a>(&'a self, places: &'a [Place]) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        places.chunks(FETCHED).flat_map(|places| {
            let bytes = places.iter().flat_map(|place| [place.at, place.at + 32]);
            std::hint::black_box(bytes.filter_map(|at| self.bytes.get(at)).fold(0, |all, byte| all | byte));
            places.iter().map(|place| self.get(*place))
        })
    }

    /// The number of first bytes that the keys of these versions have in common, which is at least `known`. `None` if all
    /// have the same key.
    fn common(&self, places: &[Place], known: usize) -> Option<usize> {
        let mut rests = self.fetch(places).map(|(key, _)| key.get(known..).unwrap_or_default());
        let mut common = rests.next()?;
        let mut longest = common.len();
        for rest in rests {
            common = common.get(..common_prefix(common, rest))?;
            longest = longest.max(rest.len());
        }
        (common.len() < longest).then_some(known + common.len())
    }

    /// Sorts versions by their keys.
    fn sort(&self, order: &mut [Place]) {
        let mut unsorted = vec![(order, 0)];
        while let Some((places, known)) = unsorted.pop() {
            let Some(common) = self.common(places, known) else { continue };
            for place in places.iter_mut() {
                place.head = head(self.get(*place).0.get(common..).unwrap_or_default());
            }
            places.sort_unstable();
            let equal = places.chunk_by_mut(|a, b| a.head == b.head).filter(|equal| equal.len() > 1);
            unsorted.extend(equal.map(|equal| (equal, common)));
        }
    }

    /// Adds the versions to an index that has only older ones.
    pub(crate) fn add_to(mut self, index: &Index) {
        let mut order = std::mem::take(&mut self.order);
        self.sort(&mut order);
        let mut pages = index.write();
        for (key, entry) in self.fetch(&order) {
            Entry::stamps(entry).for_each(|stamp| _ = pages.insert(key, stamp));
        }
    }

    /// Builds the index, without the versions that no revision from `floor` on shows. Also returns those.
    pub(crate) fn finish(mut self, floor: Revision) -> (Index, Dropped) {
        let mut order = std::mem::take(&mut self.order);
        self.sort(&mut order);
        let (limit, mut dropped) = (Limit { floor, keep_deletions: false }, Dropped::default());
        let index = Index::default();
        let (mut pages, mut page) = (index.write(), PageBuilder::new(&[]));
        let mut versions = self.fetch(&order).peekable();
        while let Some((key, oldest)) = versions.next() {
            let newer = std::iter::from_fn(|| versions.next_if(|(next, _)| *next == key));
            let mut newer = newer.map(|(_, entry)| entry).peekable();
            let mut entry = Cow::Borrowed(oldest);
            if newer.peek().is_some() || Entry::stamps(oldest).any(|stamp| stamp.is_deletion()) {
                let stamps: Vec<Stamp> =
                    std::iter::once(oldest).chain(newer).flat_map(Entry::stamps).collect();
                let trimmed = pages.add_all(key, &stamps, limit, &mut dropped);
                if trimmed.stamps.is_empty() {
                    continue;
                }
                entry = Cow::Owned(trimmed.encode());
            }
            if page.is_full() {
                let (low, full) = std::mem::replace(&mut page, PageBuilder::new(key)).finish();
                pages.pages.insert(LowKey::from(&low[..]), full);
            }
            page.push(key, &entry);
        }
        let (low, last) = page.finish();
        pages.pages.insert(LowKey::from(&low[..]), last);
        drop(pages);
        (index, dropped)
    }
}

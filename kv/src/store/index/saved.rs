//! The pages of an index as bytes, for the [saved index](crate::store::saved_index).
//!
//! ```text
//! { low key  number of keys  page  number of keys with a history { key  number of versions  stamps }* }*
//! ```
//!
//! The pages are as they are in memory, and the stamps of a history go from the oldest to the newest.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::RwLock;

use super::super::row::Stamp;
use super::super::varint;
use super::page::{Entry, Page, PageBuilder};
use super::{Dropped, Index, Limit, LowKey, Pages};
use crate::command::Revision;

/// The index is locked for this many pages at a time.
const SAVED_PAGES: usize = 32;

impl Index {
    /// Runs one bounded step of appending the pages to `out` as they were at revision `through`. Starts at the page `from`, and
    /// sets it to the next one, or to `None` at the end. Versions may be inserted between two steps, but none trimmed.
    pub(crate) fn save(&self, from: &mut Option<Vec<u8>>, through: Revision, out: &mut Vec<u8>) {
        let Some(first) = from.take() else { return };
        let now = self.read();
        let mut pages =
            now.pages.range::<[u8], _>((Bound::Included(&first[..]), Bound::Unbounded)).peekable();
        for _ in 0..raft::drawn!(SAVED_PAGES) {
            let Some((low, page)) = pages.next() else { break };
            if page.is_unchanged_since(through) || raft::mutant!("index-saved-ahead") {
                let end = pages.peek().map_or(Bound::Unbounded, |(next, _)| Bound::Excluded(&next[..]));
                push_page(low, page, now.history.range::<[u8], _>((Bound::Included(&low[..]), end)), out);
            } else {
                raft::sometimes!("store/index-changed-while-saved");
                now.push_earlier_page(low, page, through, out);
            }
        }
        *from = pages.peek().map(|(low, _)| low.to_vec());
    }
}

impl Pages {
    /// Appends a page without its versions after revision `through`.
    fn push_earlier_page(&self, low: &[u8], page: &Page, through: Revision, out: &mut Vec<u8>) {
        let mut earlier = Self { pages: BTreeMap::new(), history: BTreeMap::new() };
        let (mut new, mut keys) = (PageBuilder::new(low), page.keys(low));
        while let Some(encoded) = keys.step() {
            let is_unchanged = Entry::stamps(encoded).next().is_some_and(|newest| newest.revision <= through);
            if is_unchanged && !Entry::has_history(encoded) {
                new.push(&keys.key, encoded);
                continue;
            }
            let Entry { has_history, stamps } = Entry::decode(encoded);
            let older = self.history.get(keys.key.as_slice()).filter(|_| has_history);
            let stamps = older.into_iter().flatten().chain(stamps.iter().rev());
            let stamps: Vec<Stamp> = stamps.filter(|stamp| stamp.revision <= through).copied().collect();
            if !stamps.is_empty() {
                let keep_all = Limit { floor: 0, keep_deletions: true };
                let entry = earlier.add_all(&keys.key, &stamps, keep_all, &mut Dropped::default());
                new.push(&keys.key, &entry.encode());
            }
        }
        if !new.page.is_empty() || low.is_empty() {
            push_page(low, &new.page, earlier.history.iter(), out);
        }
    }
}

fn push_page<'a>(
    low: &[u8],
    page: &Page,
    history: impl Iterator<Item = (&'a Box<[u8]>, &'a VecDeque<Stamp>)> + Clone,
    out: &mut Vec<u8>,
) {
    varint::push_bytes(out, low);
    varint::push(out, page.keys as u64);
    varint::push_bytes(out, &page.bytes);
    varint::push(out, history.clone().count() as u64);
    for (key, stamps) in history {
        varint::push_bytes(out, key);
        varint::push(out, stamps.len() as u64);
        stamps.iter().for_each(|stamp| stamp.encode(0, out));
    }
}

/// Collects the pages that [`Index::save`] has written.
#[derive(Default)]
pub(crate) struct SavedPages {
    pages: Vec<(LowKey, Page)>,
    history: BTreeMap<Box<[u8]>, VecDeque<Stamp>>,
}

impl SavedPages {
    /// Adds the pages of whole steps. Returns `None` if they are malformed.
    pub(crate) fn add(&mut self, mut bytes: &[u8]) -> Option<()> {
        let bytes = &mut bytes;
        while !bytes.is_empty() {
            let low = LowKey::from_slice(varint::take_bytes(bytes)?);
            let keys = usize::try_from(varint::take(bytes)?).ok()?;
            self.pages.push((low, Page::new(varint::take_bytes(bytes)?.to_vec(), keys)));
            for _ in 0..varint::take(bytes)? {
                let key = varint::take_bytes(bytes)?.into();
                let stamps = (0..varint::take(bytes)?).map(|_| Stamp::decode(0, bytes));
                self.history.insert(key, stamps.collect::<Option<VecDeque<_>>>()?);
            }
        }
        Some(())
    }

    /// The index. The checksum of all bytes must have been verified: the content of a page is not checked.
    pub(crate) fn finish(self) -> Index {
        Index { pages: RwLock::new(Pages { pages: self.pages.into_iter().collect(), history: self.history }) }
    }
}

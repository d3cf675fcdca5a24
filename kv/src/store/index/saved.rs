//! An index as bytes, so that a store that was closed need not build it again from all of its blocks.
//!
//! ```text
//! number of pages
//! { low key  number of keys  page  number of keys with a history { key  number of versions  stamps }* }*
//! ```
//!
//! The pages are as they are in memory, and the stamps of a history go from the oldest to the newest.

use std::collections::{BTreeMap, VecDeque};
use std::sync::RwLock;

use super::super::row::Stamp;
use super::super::varint;
use super::page::{Entry, Page, PageBuilder};
use super::{Dropped, Index, Limit, Pages};
use crate::command::Revision;

impl Index {
    /// Appends the index to `out` as it was at revision `through`, without the versions that no revision from `floor` on
    /// shows. Returns those that this removes.
    pub(crate) fn save(&self, through: Revision, floor: Revision, out: &mut Vec<u8>) -> Dropped {
        let limit = Limit { floor, keep_deletions: false };
        let (now, mut dropped) = (self.read(), Dropped::default());
        varint::push(out, now.pages.len() as u64);
        for (low, page) in &now.pages {
            let mut saved = Pages { pages: BTreeMap::new(), history: BTreeMap::new() };
            let mut new = PageBuilder::new(low);
            let mut keys = page.keys(low);
            while let Some(entry) = keys.step() {
                let Entry { has_history, stamps } = Entry::decode(entry);
                let older = now.history.get(keys.key.as_slice()).filter(|_| has_history);
                let stamps = older.into_iter().flatten().chain(stamps.iter().rev());
                let stamps: Vec<Stamp> = stamps.filter(|stamp| stamp.revision <= through).copied().collect();
                let entry = saved.add_all(&keys.key, &stamps, limit, &mut dropped);
                if !entry.stamps.is_empty() {
                    new.push(&keys.key, &entry.encode());
                }
            }
            let (low, page) = new.finish();
            varint::push_bytes(out, &low);
            varint::push(out, page.keys as u64);
            varint::push_bytes(out, &page.bytes);
            varint::push(out, saved.history.len() as u64);
            for (key, stamps) in &saved.history {
                varint::push_bytes(out, key);
                varint::push(out, stamps.len() as u64);
                stamps.iter().for_each(|stamp| stamp.encode(0, out));
            }
        }
        dropped
    }

    /// Removes a saved index from the front of `bytes`. Their checksum must have been verified.
    pub(crate) fn restore(bytes: &mut &[u8]) -> Option<Self> {
        let (mut pages, mut history) = (Vec::new(), BTreeMap::new());
        for _ in 0..varint::take(bytes)? {
            let low = varint::take_bytes(bytes)?.into();
            let keys = usize::try_from(varint::take(bytes)?).ok()?;
            pages.push((low, Page::new(varint::take_bytes(bytes)?.to_vec(), keys)));
            for _ in 0..varint::take(bytes)? {
                let key = varint::take_bytes(bytes)?.into();
                let stamps = (0..varint::take(bytes)?).map(|_| Stamp::decode(0, bytes));
                history.insert(key, stamps.collect::<Option<VecDeque<_>>>()?);
            }
        }
        Some(Self { pages: RwLock::new(Pages { pages: pages.into_iter().collect(), history }) })
    }
}

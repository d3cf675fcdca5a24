//! An index as bytes, for the [saved index](crate::store::saved_index).
//!
//! ```text
//! { 0  low key  number of keys  page  |  1  key  number of versions  stamps }*
//! ```
//!
//! The pages are as they are in memory. The history of a key follows its page, in pieces, from the oldest version to the newest.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Bound, Range};
use std::sync::RwLock;

use super::super::row::Stamp;
use super::super::varint;
use super::page::{Entry, Page, PageBuilder};
use super::{Index, LowKey, Pages};
use crate::command::Revision;

/// The index is locked for this many pages at a time, or for this many versions of histories.
const SAVED_PAGES: usize = 32;
const SAVED_VERSIONS: usize = 4096;

const PAGE: u64 = 0;
const HISTORY: u64 = 1;

/// What is left to save of an index.
pub(crate) struct SaveCursor {
    /// Later versions are left out.
    through: Revision,
    /// The low key of the next page; `None` after the last one.
    from: Option<Vec<u8>>,
    /// The parts of histories that belong to the pages so far. An insert only adds to the end of a history.
    histories: VecDeque<(Box<[u8]>, Range<usize>)>,
}

impl SaveCursor {
    /// For the index as it was at revision `through`.
    pub(crate) const fn new(through: Revision) -> Self {
        Self { through, from: Some(Vec::new()), histories: VecDeque::new() }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.from.is_none() && self.histories.is_empty()
    }
}

impl Index {
    /// Runs one bounded step of appending the index to `out`. Versions may be inserted between two steps, but none trimmed.
    pub(crate) fn save(&self, cursor: &mut SaveCursor, out: &mut Vec<u8>) {
        let now = self.read();
        if !cursor.histories.is_empty() {
            return now.save_histories(cursor, out);
        }
        let Some(first) = cursor.from.take() else { return };
        let mut pages =
            now.pages.range::<[u8], _>((Bound::Included(&first[..]), Bound::Unbounded)).peekable();
        for _ in 0..raft::drawn!(SAVED_PAGES) {
            let Some((low, page)) = pages.next() else { break };
            if page.is_unchanged_since(cursor.through) || raft::mutant!("index-saved-ahead") {
                let end = pages.peek().map_or(Bound::Unbounded, |(next, _)| Bound::Excluded(&next[..]));
                let histories = now.history.range::<[u8], _>((Bound::Included(&low[..]), end));
                cursor.histories.extend(histories.map(|(key, stamps)| (key.clone(), 0..stamps.len())));
                push_page(low, page, out);
            } else {
                raft::sometimes!("store/index-changed-while-saved");
                let page = now.earlier_page(low, page, cursor);
                if !page.is_empty() || low.is_empty() {
                    push_page(low, &page, out);
                }
            }
        }
        cursor.from = pages.peek().map(|(low, _)| low.to_vec());
    }
}

impl Pages {
    /// A page without the versions that are too new for the cursor, which gets its histories.
    fn earlier_page(&self, low: &[u8], page: &Page, cursor: &mut SaveCursor) -> Page {
        let (mut new, mut keys, through) = (PageBuilder::new(low), page.keys(low), cursor.through);
        while let Some(encoded) = keys.step() {
            let Entry { has_history, mut stamps } = Entry::decode(encoded);
            stamps.retain(|stamp| stamp.revision <= through);
            let history = has_history.then(|| self.history.get(keys.key.as_slice())).flatten();
            let mut older = history.map_or(0, |all| all.partition_point(|stamp| stamp.revision <= through));
            // An entry has at least one version.
            if stamps.is_empty() && older > 0 {
                older -= 1;
                stamps.extend(history.and_then(|all| all.get(older)));
            }
            if older > 0 {
                cursor.histories.push_back((keys.key.as_slice().into(), 0..older));
            }
            if !stamps.is_empty() {
                new.push(&keys.key, &Entry { has_history: older > 0, stamps }.encode());
            }
        }
        new.page
    }

    fn save_histories(&self, cursor: &mut SaveCursor, out: &mut Vec<u8>) {
        let mut left = raft::drawn!(SAVED_VERSIONS);
        while left > 0
            && let Some((key, part)) = cursor.histories.pop_front()
        {
            let Some(stamps) = self.history.get(&key) else {
                panic!("the index was trimmed while it was saved")
            };
            let piece = part.start..part.end.min(part.start + left);
            left -= piece.len();
            varint::push(out, HISTORY);
            varint::push_bytes(out, &key);
            varint::push(out, piece.len() as u64);
            stamps.range(piece.clone()).for_each(|stamp| stamp.encode(0, out));
            if piece.end < part.end {
                cursor.histories.push_front((key, piece.end..part.end));
            }
        }
    }
}

fn push_page(low: &[u8], page: &Page, out: &mut Vec<u8>) {
    varint::push(out, PAGE);
    varint::push_bytes(out, low);
    varint::push(out, page.keys as u64);
    varint::push_bytes(out, &page.bytes);
}

/// Collects what [`Index::save`] has written.
#[derive(Default)]
pub(crate) struct SavedPages {
    pages: Vec<(LowKey, Page)>,
    history: BTreeMap<Box<[u8]>, VecDeque<Stamp>>,
}

impl SavedPages {
    /// Adds the output of whole steps. Returns `None` if it is malformed.
    pub(crate) fn add(&mut self, mut bytes: &[u8]) -> Option<()> {
        let bytes = &mut bytes;
        while !bytes.is_empty() {
            let (kind, key) = (varint::take(bytes)?, varint::take_bytes(bytes)?);
            let count = usize::try_from(varint::take(bytes)?).ok()?;
            match kind {
                PAGE => self
                    .pages
                    .push((LowKey::from(key), Page::new(varint::take_bytes(bytes)?.to_vec(), count))),
                HISTORY => {
                    let history = self.history.entry(key.into()).or_default();
                    history.reserve(count.min(bytes.len()));
                    for _ in 0..count {
                        history.push_back(Stamp::decode(0, bytes)?);
                    }
                }
                _ => return None,
            }
        }
        Some(())
    }

    /// The index. The checksum of all bytes must have been verified: the content of a page is not checked.
    pub(crate) fn finish(self) -> Index {
        Index { pages: RwLock::new(Pages { pages: self.pages.into_iter().collect(), history: self.history }) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "ci tier"]
    fn a_long_history_is_saved_in_bounded_steps_while_it_grows() {
        let stamp = |revision| Stamp {
            revision,
            order: 0,
            value_bytes: 1,
            create_revision: 1,
            version: revision,
            lease: None,
        };
        let key = |revision: u64| {
            if revision.is_multiple_of(100) { format!("cold{revision}") } else { "hot".to_owned() }
        };
        for newer in [0, 1, 3, 20] {
            let (index, through) = (Index::default(), 30_000);
            let mut revisions = 1..;
            let mut insert = |count| {
                revisions.by_ref().take(count).for_each(|at| _ = index.insert(key(at).as_bytes(), stamp(at)))
            };
            insert(through as usize + newer);
            let (mut cursor, mut saved) = (SaveCursor::new(through), SavedPages::default());
            while !cursor.is_done() {
                let mut step = Vec::new();
                index.save(&mut cursor, &mut step);
                assert!(step.len() < 16 * SAVED_VERSIONS, "{}", step.len());
                saved.add(&step).unwrap();
                insert(newer);
            }
            let saved = saved.finish();
            for at in 1..=through + 200 {
                assert_eq!(
                    saved.get(key(at).as_bytes(), at),
                    index.get(key(at).as_bytes(), at.min(through)),
                    "{at}"
                );
            }
        }
    }
}

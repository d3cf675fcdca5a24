//! A page of the index: some neighbouring keys with the stamps of their versions, encoded.
//!
//! ```text
//! { shared  length  suffix  length of the entry  entry }*
//! entry: number of stamps * 2 + has history, then the stamps from newest to oldest
//! ```
//!
//! Each key is stored as the number of bytes that it shares with the key before it, and the rest. The first key is
//! compared with the page's *low* key, which the index keeps: no key of the page is less. This takes about 17 bytes for
//! a key with one version, where a `BTreeMap` takes 100.

use std::ops::Range;
use std::sync::OnceLock;

use super::super::row::Stamp;
use super::super::varint;
use crate::command::Revision;

/// The maximum number of keys on a page.
const KEYS_MAX: usize = 32;
/// A page with more bytes is split, unless it has a single key.
const BYTES_MAX: usize = 4 << 10;
/// The number of keys on each page of a new index. It leaves room for keys that are added later.
pub(super) const KEYS_AT_FIRST: usize = 24;
const CACHE_LINE_BYTES: usize = 64;

/// The versions of a key that are on its page.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Entry {
    /// Whether older versions are in the index's `history`.
    pub(super) has_history: bool,
    /// From newest to oldest.
    pub(super) stamps: Vec<Stamp>,
}

impl Entry {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(16 * self.stamps.len());
        out.push(head(self.stamps.len(), self.has_history));
        self.stamps.iter().for_each(|stamp| stamp.encode(0, &mut out));
        out
    }

    /// Encodes the entry of a key with one version.
    pub(super) fn encode_only(stamp: Stamp, out: &mut Vec<u8>) {
        out.push(head(1, false));
        stamp.encode(0, out);
    }

    pub(super) fn decode(bytes: &[u8]) -> Self {
        Self { has_history: split(bytes).0, stamps: Self::stamps(bytes).collect() }
    }

    /// The stamps of an encoded entry, from newest to oldest.
    pub(super) fn stamps(bytes: &[u8]) -> impl Iterator<Item = Stamp> {
        let (_, mut rest) = split(bytes);
        std::iter::from_fn(move || Stamp::decode(0, &mut rest))
    }

    /// The number of stamps in an encoded entry.
    pub(super) fn versions(bytes: &[u8]) -> usize {
        bytes.first().map_or(0, |head| usize::from(head >> 1))
    }

    /// An encoded entry with a newer version.
    pub(super) fn with_newest(bytes: &[u8], stamp: Stamp) -> Vec<u8> {
        let (has_history, older) = split(bytes);
        let mut out = Vec::with_capacity(bytes.len() + 32);
        out.push(head(Self::versions(bytes) + 1, has_history));
        stamp.encode(0, &mut out);
        out.extend_from_slice(older);
        out
    }

    /// The newest version up to `ceiling`. Otherwise, whether to look for it in the history.
    pub(super) fn find(bytes: &[u8], ceiling: Revision) -> Result<Stamp, bool> {
        Self::stamps(bytes).find(|stamp| stamp.revision <= ceiling).ok_or(split(bytes).0)
    }
}

/// The first byte of an entry.
fn head(versions: usize, has_history: bool) -> u8 {
    (versions as u8) << 1 | u8::from(has_history)
}

/// Separates whether an entry has a history from its stamps.
fn split(entry: &[u8]) -> (bool, &[u8]) {
    entry.split_first().map_or((false, entry), |(head, stamps)| (head & 1 == 1, stamps))
}

#[derive(Debug, Default)]
pub(super) struct Page {
    pub(super) bytes: Vec<u8>,
    pub(super) keys: usize,
    /// Computed by the first count after a change, so writes do not pay for it.
    summary: OnceLock<Summary>,
}

/// What a count needs of a page.
#[derive(Clone, Copy, Debug, Default)]
struct Summary {
    /// The revision of the newest version.
    newest: Revision,
    /// The number of keys that exist from then on.
    live: u64,
}

/// Steps through the encoded keys of a page.
struct Encoded<'a> {
    bytes: &'a [u8],
    at: usize,
}

/// A key as it is stored, and its entry.
struct EncodedKey<'a> {
    shared: usize,
    suffix: &'a [u8],
    entry: &'a [u8],
    /// Where the entry and its length are in the page.
    place: Range<usize>,
}

impl<'a> Iterator for Encoded<'a> {
    type Item = EncodedKey<'a>;

    #[inline(always)]
    fn next(&mut self) -> Option<EncodedKey<'a>> {
        let mut rest = self.bytes.get(self.at..).filter(|rest| !rest.is_empty())?;
        let (Some(shared), Some(suffix)) = (varint::take(&mut rest), varint::take_bytes(&mut rest)) else {
            malformed()
        };
        let start = self.bytes.len() - rest.len();
        let Some(entry) = varint::take_bytes(&mut rest) else { malformed() };
        self.at = self.bytes.len() - rest.len();
        Some(EncodedKey { shared: shared as usize, suffix, entry, place: start..self.at })
    }
}

#[cold]
fn malformed() -> ! {
    panic!("a page of the index is malformed")
}

/// Steps through the keys of a page.
pub(super) struct Keys<'a> {
    encoded: Encoded<'a>,
    /// The current key.
    pub(super) key: Vec<u8>,
}

impl<'a> Keys<'a> {
    /// Moves to the next key, and returns its entry.
    pub(super) fn step(&mut self) -> Option<&'a [u8]> {
        let EncodedKey { shared, suffix, entry, .. } = self.encoded.next()?;
        self.key.truncate(shared);
        self.key.extend_from_slice(suffix);
        Some(entry)
    }
}

/// The number of first bytes that two keys have in common.
pub(crate) fn common_prefix(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

impl Page {
    pub(super) const fn new(bytes: Vec<u8>, keys: usize) -> Self {
        Self { bytes, keys, summary: OnceLock::new() }
    }

    /// The number of keys that exist at a revision, unless one has changed since.
    pub(super) fn live(&self, ceiling: Revision) -> Option<u64> {
        let summary = self.summary.get_or_init(|| {
            let keys = Encoded { bytes: &self.bytes, at: 0 };
            keys.filter_map(|key| Entry::stamps(key.entry).next()).fold(Summary::default(), |sum, stamp| {
                Summary {
                    newest: sum.newest.max(stamp.revision),
                    live: sum.live + u64::from(!stamp.is_deletion()),
                }
            })
        });
        (summary.newest <= ceiling).then_some(summary.live)
    }

    /// Whether no key has a version after this revision.
    pub(super) fn is_unchanged_since(&self, revision: Revision) -> bool {
        self.live(revision).is_some()
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.keys == 0
    }

    /// Begins before the first key. `low` is the page's low key.
    pub(super) fn keys(&self, low: &[u8]) -> Keys<'_> {
        Keys { encoded: Encoded { bytes: &self.bytes, at: 0 }, key: low.to_vec() }
    }

    /// Finds the entry of a key, and its place.
    pub(super) fn find(&self, low: &[u8], key: &[u8]) -> Option<(&[u8], Range<usize>)> {
        // The search would wait for one cache line after the other. This fetches all of them at once.
        std::hint::black_box(self.bytes.iter().step_by(CACHE_LINE_BYTES).fold(0, |all, byte| all | byte));
        // All keys so far are less than `key`, and the last one has this many first bytes in common with it.
        let mut common = common_prefix(low, key);
        for EncodedKey { shared, suffix, entry, place } in (Encoded { bytes: &self.bytes, at: 0 }) {
            // With more shared bytes, this key differs from `key` in the same byte as the last one, so it is less, too.
            if shared < common {
                return None;
            }
            if shared == common {
                let rest = key.get(common..).unwrap_or_default();
                let more = common_prefix(suffix, rest);
                match (suffix.get(more), rest.get(more)) {
                    (None, None) => return Some((entry, place)),
                    (Some(byte), wanted) if wanted.is_none_or(|wanted| byte > wanted) => return None,
                    _ => common += more,
                }
            }
        }
        None
    }

    /// Replaces the entry at a place that [`find`](Self::find) returned.
    pub(super) fn replace(&mut self, place: Range<usize>, encoded: &[u8]) {
        let mut new = Vec::with_capacity(encoded.len() + 2);
        varint::push_bytes(&mut new, encoded);
        self.splice(place, &new);
    }

    /// Replaces the bytes at `place` with `new`. `Vec::splice` would be slower, because it copies byte by byte.
    fn splice(&mut self, place: Range<usize>, new: &[u8]) {
        self.summary.take();
        let (length, more) = (self.bytes.len(), new.len().saturating_sub(place.len()));
        if self.bytes.capacity() - length < more {
            // Doubling, as `Vec` does by itself, would waste a quarter of the index.
            self.bytes.reserve_exact(more + (length / 8).max(64));
        }
        let end = place.start + new.len();
        self.bytes.resize(length + more, 0);
        self.bytes.copy_within(place.end..length, end);
        self.bytes.truncate(end + length - place.end);
        self.bytes.get_mut(place.start..end).unwrap_or_default().copy_from_slice(new);
    }

    /// Adds a key that is not on the page yet.
    pub(super) fn insert(&mut self, low: &[u8], key: &[u8], entry: &Entry) {
        let mut keys = self.keys(low);
        let (mut before, mut start) = (low.to_vec(), 0);
        let mut next = keys.step();
        while next.is_some() && keys.key.as_slice() < key {
            before.clone_from(&keys.key);
            start = keys.encoded.at;
            next = keys.step();
        }
        // The next key is encoded again, because another key is now before it.
        let mut new = PageBuilder::new(&before);
        new.push(key, &entry.encode());
        if let Some(next) = next {
            new.push(&keys.key, next);
        }
        let end = keys.encoded.at;
        self.splice(start..end, &new.page.bytes);
        self.keys += 1;
    }

    /// Moves the second half of a large page to a new one. Returns it with its low key.
    pub(super) fn split(&mut self, low: &[u8]) -> Option<(Vec<u8>, Self)> {
        if self.keys <= raft::drawn!(KEYS_MAX, 3) && (self.bytes.len() <= BYTES_MAX || self.keys == 1) {
            return None;
        }
        let (mut first, mut second) = (PageBuilder::new(low), None);
        let mut keys = self.keys(low);
        let mut left = self.keys / 2;
        while let Some(entry) = keys.step() {
            if left > 0 {
                first.push(&keys.key, entry);
                left -= 1;
            } else {
                second.get_or_insert_with(|| PageBuilder::new(&keys.key)).push(&keys.key, entry);
            }
        }
        *self = first.page;
        second.map(|second| (second.low, second.page))
    }
}

/// Builds a page from keys in order.
pub(super) struct PageBuilder {
    pub(super) low: Vec<u8>,
    last: Vec<u8>,
    pub(super) page: Page,
}

impl PageBuilder {
    pub(super) fn new(low: &[u8]) -> Self {
        Self { low: low.to_vec(), last: low.to_vec(), page: Page::default() }
    }

    pub(super) fn push(&mut self, key: &[u8], entry: &[u8]) {
        let shared = common_prefix(&self.last, key);
        let out = &mut self.page.bytes;
        varint::push(out, shared as u64);
        varint::push(out, (key.len() - shared) as u64);
        out.extend(key.get(shared..).unwrap_or_default());
        varint::push_bytes(out, entry);
        self.page.keys += 1;
        self.last.clear();
        self.last.extend_from_slice(key);
    }

    pub(super) const fn is_full(&self) -> bool {
        self.page.keys >= KEYS_AT_FIRST || self.page.bytes.len() > BYTES_MAX / 2
    }

    /// Ends the page, without spare memory.
    pub(super) fn finish(mut self) -> (Vec<u8>, Page) {
        self.page.bytes.shrink_to_fit();
        (self.low, self.page)
    }
}

//! The log: the terms of all entries, and the newest entries themselves.
//!
//! The durable log starts at the compaction point and stays on disk for followers that are behind. Only its newest part
//! is in memory. *Released* entries have left memory and must be read back from disk ([`LogRead`](super::LogRead)). The
//! terms of the whole log stay in memory, so finding where two logs match needs no disk.
//!
//! The log tracks its end, how far it was handed out to be written (`offered`), and how far it is on disk (`durable`).
//! It does not know the commit index.

use std::collections::VecDeque;

use super::terms::Terms;
use super::types::{Entry, Index, LogId, Term};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Log {
    /// The entry before the first one on disk: the compaction point, or the last entry of a snapshot.
    prev: LogId,
    /// The terms from `prev` to the end.
    terms: Terms,
    /// Entries up to this one have left memory. Invariant: `prev <= released <= durable`, except during a restart.
    released: Index,
    /// The entries in memory. Invariant: contiguous from `released + 1`, terms never decrease.
    entries: VecDeque<Entry>,
    /// For each of `entries`, the running total of bytes up to and including it, starting at `bytes_before`. The size
    /// between any two positions is a difference of totals, so no counter can drift.
    bytes_through: VecDeque<u64>,
    bytes_before: u64,
    /// The last entry that was handed out to be written. Invariant: `durable <= offered <= last`.
    offered: Index,
    /// The last entry known to be on disk. Below `prev.index` only while the log restarts after a snapshot.
    durable: Index,
}

impl Log {
    /// Creates a log of durable entries. The caller has checked that they are contiguous after `prev`.
    pub(super) fn new(prev: LogId, entries: Vec<Entry>) -> Self {
        Self::with_terms(prev, Terms::of(prev, &entries), entries)
    }

    fn with_terms(prev: LogId, terms: Terms, entries: Vec<Entry>) -> Self {
        let last = entries.last().map_or(prev.index, |entry| entry.index);
        let sizes = entries.iter().map(Entry::size_bytes);
        let bytes_through = sizes.scan(0, |sum, size| {
            *sum += size;
            Some(*sum)
        });
        Self {
            prev,
            terms,
            released: prev.index,
            bytes_through: bytes_through.collect(),
            bytes_before: 0,
            entries: entries.into(),
            offered: last,
            durable: last,
        }
    }

    /// Adds the older part of the log, which starts after `prev` and is only on disk. `terms` covers the whole log.
    pub(super) fn with_older(self, prev: LogId, terms: Terms) -> Self {
        Self { prev, terms, ..self }
    }

    /// Creates a log without checks, for tests that break its rules.
    #[cfg(test)]
    pub(super) fn unchecked(prev: LogId, entries: Vec<Entry>) -> Self {
        Self::with_terms(prev, Terms::starting_after(prev), entries)
    }

    pub(super) fn prev(&self) -> LogId {
        self.prev
    }

    pub(super) fn first_index(&self) -> Index {
        self.prev.index.next()
    }

    pub(super) fn last_index(&self) -> Index {
        self.entries.back().map_or(self.released, |entry| entry.index)
    }

    pub(super) fn last(&self) -> LogId {
        let index = self.last_index();
        LogId { term: self.terms.at(index).unwrap_or(self.prev.term), index }
    }

    /// The last entry that has left memory.
    pub(super) fn released(&self) -> Index {
        self.released
    }

    /// The size of all entries in memory.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes_through.back().map_or(0, |through| through - self.bytes_before)
    }

    /// The size of the entries in memory after `after`, up to and including `through`.
    pub(super) fn bytes_between(&self, after: Index, through: Index) -> u64 {
        self.bytes_to(through).saturating_sub(self.bytes_to(after))
    }

    /// The running total of bytes at the end of the entry at `index`.
    pub(super) fn bytes_to(&self, index: Index) -> u64 {
        let at = self.position(index.min(self.last_index())).and_then(|at| self.bytes_through.get(at));
        at.copied().unwrap_or(self.bytes_before)
    }

    /// The last entry that starts less than `bytes_max` bytes after `after`. If `after` has left memory, the last entry
    /// that has.
    pub(super) fn within(&self, after: Index, bytes_max: u64) -> Index {
        if after < self.released {
            return self.released;
        }
        let limit = self.bytes_to(after).saturating_add(bytes_max);
        let whole = self.bytes_through.partition_point(|through| *through < limit);
        Index(self.released.0 + whole as u64 + 1).min(self.last_index())
    }

    pub(super) fn offered(&self) -> Index {
        self.offered
    }

    pub(super) fn durable(&self) -> Index {
        self.durable
    }

    /// Whether the log restarts after a snapshot, and the restart is not durable yet.
    pub(super) fn is_restarting(&self) -> bool {
        self.durable < self.prev.index
    }

    /// The entries in memory.
    pub(super) fn entries(&self) -> impl DoubleEndedIterator<Item = &Entry> + ExactSizeIterator {
        self.entries.iter()
    }

    /// The term of the entry at `index`, if it is between the compaction point and the end.
    pub(super) fn term_at(&self, index: Index) -> Option<Term> {
        if index < self.prev.index || index > self.last_index() {
            return None;
        }
        self.terms.at(index)
    }

    /// The id of the entry at `index`, if it is between the compaction point and the end.
    pub(super) fn id_at(&self, index: Index) -> Option<LogId> {
        self.term_at(index).map(|term| LogId { term, index })
    }

    /// Whether the log contains exactly this entry.
    pub(super) fn matches(&self, id: LogId) -> bool {
        self.term_at(id.index) == Some(id.term)
    }

    /// The last entry whose index is at most `bound.index` and whose term is at most `bound.term`.
    ///
    /// This implements the back-off by terms (§3.5): if one log's part of a term ends there, the two logs cannot agree
    /// on a later entry. If even the compaction point is above the bound, the result is before it and has term 0. The
    /// leader then finds that the follower needs a snapshot.
    pub(super) fn last_within(&self, bound: LogId) -> LogId {
        let within = self.terms.last_within(bound, self.last_index());
        within
            .filter(|id| id.index >= self.prev.index)
            .unwrap_or(LogId { term: Term(0), index: self.prev.index.prev().min(bound.index) })
    }

    /// Appends one entry.
    pub(super) fn append(&mut self, entry: Entry) {
        let last = self.last();
        assert!(entry.index == last.index.next(), "appending {:?} after {last:?}", entry.log_id());
        assert!(entry.term >= last.term, "appending {:?} after {last:?}", entry.log_id());
        let before = self.bytes_through.back().copied().unwrap_or(self.bytes_before);
        self.bytes_through.push_back(before + entry.size_bytes());
        self.terms.push(entry.log_id());
        self.entries.push_back(entry);
    }

    /// Removes the entries from `from` on.
    pub(super) fn truncate(&mut self, from: Index) {
        assert!(from > self.prev.index, "truncating from {from}, at or below {:?}", self.prev);
        while self.entries.pop_back_if(|entry| entry.index >= from).is_some() {
            self.bytes_through.pop_back();
        }
        self.released = self.released.min(from.prev());
        self.terms.truncate_after(from.prev());
        self.offered = self.offered.min(from.prev());
        self.durable = self.durable.min(from.prev());
    }

    /// Removes the entries up to `through`, which must be durable. They are no longer in the log on disk either.
    pub(super) fn compact(&mut self, through: Index) {
        let Some(prev) = self.id_at(through).filter(|prev| prev.index > self.prev.index) else { return };
        self.release(through);
        self.prev = prev;
        self.terms.compact_to(through);
    }

    /// Drops the entries up to `through` from memory. They must be durable, so that they can be read back from disk.
    pub(super) fn release(&mut self, through: Index) {
        if through <= self.released {
            return;
        }
        assert!(through <= self.durable, "releasing through {through}, durable is {}", self.durable);
        while self.entries.pop_front_if(|entry| entry.index <= through).is_some() {
            let through = self.bytes_through.pop_front();
            if !crate::mutant!("unbounded") {
                self.bytes_before = through.unwrap_or(self.bytes_before);
            }
        }
        self.released = through;
    }

    /// The entry up to which to release, so that the rest takes at most `bytes_max`.
    pub(super) fn release_for(&self, bytes_max: u64) -> Index {
        let mut excess = self.bytes().saturating_sub(bytes_max);
        let mut through = self.released;
        for entry in &self.entries {
            if excess == 0 {
                break;
            }
            excess = excess.saturating_sub(entry.size_bytes());
            through = entry.index;
        }
        through
    }

    /// Restarts the log after a snapshot. The restart is not durable yet.
    pub(super) fn reset(&mut self, prev: LogId) {
        self.entries.retain(|entry| crate::mutant!("snap-tail") && entry.index > prev.index);
        let kept = std::mem::take(&mut self.entries).into();
        *self = Self { offered: prev.index, durable: Index::ZERO, ..Self::new(prev, kept) };
    }

    /// Returns the entries that were not handed out to be written yet, and marks them as handed out.
    pub(super) fn offer(&mut self) -> Vec<Entry> {
        let entries = self.between(self.offered, self.last_index());
        self.offered = self.last_index();
        entries
    }

    /// Everything up to `index` is on disk.
    pub(super) fn persisted(&mut self, index: Index) {
        assert!(index <= self.offered, "persisted {index}, but only {} was handed out", self.offered);
        self.durable = self.durable.max(index);
    }

    /// The entries after `after`, up to and including `through`. All of them must be in memory.
    pub(super) fn between(&self, after: Index, through: Index) -> Vec<Entry> {
        let count = usize::try_from(through.0.saturating_sub(after.0)).unwrap_or(usize::MAX);
        self.entries_from(after.next()).take(count).cloned().collect()
    }

    /// The entries from `from` on that fit into `bytes_max`, but at least one.
    pub(super) fn pack(&self, from: Index, bytes_max: u64) -> Vec<Entry> {
        let mut packed = Vec::new();
        let mut bytes = 0;
        for entry in self.entries_from(from) {
            if !packed.is_empty() && bytes + entry.size_bytes() > bytes_max {
                if crate::mutant!("noncontig") {
                    continue;
                }
                break;
            }
            bytes += entry.size_bytes();
            packed.push(entry.clone());
        }
        packed
    }

    /// The entries from `index` on.
    fn entries_from(&self, index: Index) -> impl Iterator<Item = &Entry> {
        assert!(
            index > self.released,
            "entry {index} is not in memory, which begins after {}",
            self.released
        );
        let at = self.position(index).unwrap_or(0);
        self.entries.range(at.min(self.entries.len())..)
    }

    /// The position in `entries` of the entry at `index`. Can be after the end.
    fn position(&self, index: Index) -> Option<usize> {
        index.0.checked_sub(self.released.0 + 1).and_then(|at| usize::try_from(at).ok())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::super::types::Payload;
    use super::*;

    #[derive(Clone, Debug)]
    enum Step {
        /// Append an entry whose term is later by this much, with this many bytes.
        Append(u64, usize),
        /// Truncate this many entries.
        Truncate(u64),
        Offer,
        /// This many more of the offered entries are on disk.
        Persist(u64),
        Compact(u64),
        /// Release this many more durable entries.
        Release(u64),
        /// Restart this far after the end. The restart becomes durable at once.
        Reset(u64),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            8 => (0u64..2, 0usize..40).prop_map(|(term, bytes)| Step::Append(term, bytes)),
            2 => (1u64..6).prop_map(Step::Truncate),
            4 => Just(Step::Offer),
            4 => (0u64..8).prop_map(Step::Persist),
            2 => (0u64..8).prop_map(Step::Compact),
            2 => (0u64..8).prop_map(Step::Release),
            1 => (1u64..5).prop_map(Step::Reset),
        ]
    }

    /// A simple model: all entries in a plain list from index 1, searched from one end.
    #[derive(Default)]
    struct Model {
        /// Entries that a reset skipped are `None`.
        entries: Vec<Option<Entry>>,
        prev: LogId,
        released: u64,
        offered: u64,
        durable: u64,
    }

    impl Model {
        fn last(&self) -> u64 {
            self.entries.len() as u64
        }

        fn known(&self) -> impl Iterator<Item = &Entry> {
            self.entries.iter().flatten().filter(|entry| entry.index > self.prev.index)
        }

        fn term_at(&self, index: u64) -> Option<Term> {
            if Index(index) == self.prev.index {
                return Some(self.prev.term);
            }
            self.known().find(|entry| entry.index == Index(index)).map(|entry| entry.term)
        }

        fn last_within(&self, bound: LogId) -> LogId {
            let ids = std::iter::once(self.prev).chain(self.known().map(Entry::log_id));
            let within = ids.filter(|id| id.index <= bound.index && id.term <= bound.term);
            within.last().unwrap_or(LogId { term: Term(0), index: self.prev.index.prev().min(bound.index) })
        }

        fn pack(&self, from: u64, bytes_max: u64) -> Vec<Entry> {
            let mut packed: Vec<Entry> = Vec::new();
            for entry in self.known().filter(|entry| entry.index >= Index(from)) {
                let bytes: u64 = packed.iter().chain([entry]).map(Entry::size_bytes).sum();
                if bytes > bytes_max && !packed.is_empty() {
                    break;
                }
                packed.push(entry.clone());
            }
            packed
        }
    }

    fn run(step: Step, log: &mut Log, model: &mut Model) {
        match step {
            Step::Append(later, bytes) => {
                let entry = Entry {
                    term: Term(log.last().term.0 + later),
                    index: log.last().index.next(),
                    payload: Payload::Command(Bytes::from(vec![0; bytes])),
                };
                log.append(entry.clone());
                model.entries.push(Some(entry));
            }
            Step::Truncate(back) => {
                let from = (model.last() + 1).saturating_sub(back).max(model.prev.index.0 + 1);
                log.truncate(Index(from));
                model.entries.truncate(from as usize - 1);
                model.released = model.released.min(from - 1);
                model.offered = model.offered.min(from - 1);
                model.durable = model.durable.min(from - 1);
            }
            Step::Offer => {
                let offered = log.offer();
                let expected = model.known().filter(|entry| entry.index.0 > model.offered);
                assert!(offered.iter().eq(expected), "offered {offered:?}");
                model.offered = model.last();
            }
            Step::Persist(part) => {
                let index = (model.durable + part).min(model.offered);
                log.persisted(Index(index));
                model.durable = index;
            }
            Step::Compact(part) => {
                let through = (model.prev.index.0 + part).min(model.durable);
                log.compact(Index(through));
                if through > model.prev.index.0 {
                    let term = model.term_at(through).unwrap();
                    model.prev = LogId { term, index: Index(through) };
                    model.released = model.released.max(through);
                }
            }
            Step::Release(part) => {
                model.released = (model.released + part).min(model.durable);
                log.release(Index(model.released));
            }
            Step::Reset(ahead) => {
                let index = model.last() + ahead;
                let prev = LogId { term: Term(log.last().term.0 + 1), index: Index(index) };
                log.reset(prev);
                assert!(log.is_restarting());
                log.persisted(prev.index);
                model.entries.resize(index as usize, None);
                (model.prev, model.released, model.offered, model.durable) = (prev, index, index, index);
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(128))]

        #[test]
        fn behaves_like_the_model(
            steps in prop::collection::vec(step(), 0..80),
            bounds in prop::collection::vec((0u64..40, 0u64..40), 8),
        ) {
            let mut log = Log::new(LogId::ZERO, Vec::new());
            let mut model = Model::default();
            for step in steps {
                run(step, &mut log, &mut model);
                prop_assert_eq!(log.prev(), model.prev);
                prop_assert_eq!(log.last().index.0, model.last());
                prop_assert_eq!((log.offered().0, log.durable().0), (model.offered, model.durable));
                prop_assert_eq!(log.released().0, model.released);
                let in_memory = || model.known().filter(|entry| entry.index.0 > model.released);
                prop_assert!(log.entries().eq(in_memory()));
                prop_assert_eq!(log.bytes(), in_memory().map(Entry::size_bytes).sum::<u64>());
                for index in 0..model.last() + 3 {
                    prop_assert_eq!(log.term_at(Index(index)), model.term_at(index));
                }
                for &(index, number) in &bounds {
                    let bound = LogId::new(number, index);
                    prop_assert_eq!(log.last_within(bound), model.last_within(bound));
                    let from = model.released + 1 + index;
                    prop_assert_eq!(log.pack(Index(from), number * 10), model.pack(from, number * 10));
                    let between = log.between(Index(from), Index(from + number));
                    let expected =
                        model.known().filter(|e| e.index.0 > from && e.index.0 <= from + number);
                    prop_assert!(between.iter().eq(expected));
                    let bytes: u64 = between.iter().map(Entry::size_bytes).sum();
                    prop_assert_eq!(log.bytes_between(Index(from), Index(from + number)), bytes);
                }
            }
        }
    }

    #[test]
    #[should_panic(expected = "at or below")]
    fn compacted_entries_are_never_truncated() {
        Log::new(LogId::new(3, 7), Vec::new()).truncate(Index(7));
    }

    #[test]
    #[should_panic(expected = "after 7@3")]
    fn an_entry_of_an_earlier_term_is_never_appended() {
        let entry = Entry { term: Term(2), index: Index(8), payload: Payload::Noop };
        Log::new(LogId::new(3, 7), Vec::new()).append(entry);
    }

    #[test]
    fn a_batch_has_at_least_one_entry_and_respects_the_limit() {
        let noop = |index| Entry { term: Term(1), index: Index(index), payload: Payload::Noop };
        let each = noop(1).size_bytes();
        let log = Log::new(LogId::ZERO, (1..5).map(noop).collect());
        let packed = |bytes_max| log.pack(Index(2), bytes_max).len();
        assert_eq!([packed(0), packed(2 * each - 1), packed(2 * each), packed(u64::MAX)], [1, 1, 2, 3]);
    }

    #[test]
    fn compacts_no_more_than_needed() {
        let noop = |index| Entry { term: Term(1), index: Index(index), payload: Payload::Noop };
        let each = noop(6).size_bytes();
        let log = Log::new(LogId::new(1, 5), (6..10).map(noop).collect());
        let through = |bytes_max| log.release_for(bytes_max).0;
        assert_eq!([through(u64::MAX), through(4 * each)], [5, 5], "all of it fits");
        assert_eq!([through(4 * each - 1), through(3 * each), through(2 * each)], [6, 6, 7]);
        assert_eq!(through(0), 9);
    }
}

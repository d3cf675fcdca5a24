//! Estimates what a command costs beyond its own size, before it is proposed.
//!
//! A few bytes can ask for a large answer, or write a large value again. The estimate looks only at the index of this member's
//! newest state, and counts both branches of a transaction. It decides when and whether the command is proposed, never what it does.

use super::reader::KvReader;
use super::view::Pinned;
use crate::auth::Rights;
use crate::command::{Caller, KeyRange, KeyValue, Operation, Put, Range, Txn, TxnOperation, Update};
use crate::store::staged::Staged;
use crate::store::versions::Bounds;

/// The number of keys that an estimate looks at. An answer that needs more counts as [`UNKNOWN_BYTES`].
const KEYS_MAX: usize = 2_048;
pub(crate) const UNKNOWN_BYTES: usize = 8 << 20;

/// What a command costs beyond its own size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cost {
    /// The size of the pairs in its answer.
    pub(crate) answer_bytes: usize,
    /// The number of stored values that it writes again.
    pub(crate) rewrites: usize,
}

/// Whether the answer to an operation can have keys and values.
pub(crate) fn returns_pairs(operation: &Operation) -> bool {
    match operation {
        Operation::Put(put) | Operation::Update(Update { put, .. }) => put.prev_kv,
        Operation::DeleteRange(delete) => delete.prev_kv,
        Operation::Txn(txn) => txn_returns_pairs(txn),
        _ => false,
    }
}

fn txn_returns_pairs(txn: &Txn) -> bool {
    txn.success.iter().chain(&txn.failure).any(|step| match step {
        TxnOperation::Put(put) | TxnOperation::Update(Update { put, .. }) => put.prev_kv,
        TxnOperation::DeleteRange(delete) => delete.prev_kv,
        TxnOperation::Range(range) => !range.count_only,
        TxnOperation::Txn(nested) => txn_returns_pairs(nested),
    })
}

struct Estimate<'a> {
    reader: &'a KvReader,
    /// Most commands need none.
    view: Option<Pinned>,
    /// The puts of earlier steps, which later ones can read.
    puts: Vec<&'a Put>,
    keys_left: usize,
    /// No further range is measured when the answer is larger than this.
    bytes_max: usize,
    /// If there are rights, only what they allow to read counts.
    rights: Option<Rights<'a>>,
    cost: Cost,
}

impl KvReader {
    /// Estimates the cost of an operation.
    pub(crate) fn cost(&self, operation: &Operation) -> Cost {
        self.estimate(operation, raft::drawn!(KEYS_MAX), usize::MAX, None)
    }

    /// The size of the answer by all keys, which takes a pass over them, or some size above `bytes_max`.
    /// It tells nothing about keys that `caller` may not read.
    pub(crate) fn answer_bytes(&self, operation: &Operation, caller: &Caller, bytes_max: usize) -> usize {
        let auth = self.auth();
        auth.rights(caller)
            .map_or(0, |rights| self.estimate(operation, usize::MAX, bytes_max, Some(rights)).answer_bytes)
    }

    fn estimate<'a>(
        &'a self,
        operation: &'a Operation,
        keys_left: usize,
        bytes_max: usize,
        rights: Option<Rights<'a>>,
    ) -> Cost {
        let mut estimate = Estimate {
            reader: self,
            view: None,
            puts: Vec::new(),
            keys_left,
            bytes_max,
            rights,
            cost: Cost::default(),
        };
        match operation {
            Operation::Put(put) => estimate.put(put),
            Operation::Update(update) => estimate.update(update),
            Operation::DeleteRange(delete) if delete.prev_kv => {
                estimate.answer(&Range::of(delete.range.clone()))
            }
            Operation::Txn(txn) => estimate.txn(txn),
            _ => {}
        }
        estimate.cost
    }
}

impl<'a> Estimate<'a> {
    fn txn(&mut self, txn: &'a Txn) {
        for step in txn.success.iter().chain(&txn.failure) {
            match step {
                TxnOperation::Put(put) => {
                    self.put(put);
                    self.puts.push(put);
                }
                TxnOperation::Update(update) => {
                    self.update(update);
                    self.puts.push(&update.put);
                }
                TxnOperation::DeleteRange(delete) if delete.prev_kv => {
                    self.answer(&Range::of(delete.range.clone()))
                }
                TxnOperation::DeleteRange(_) => {}
                TxnOperation::Range(range) => self.answer(range),
                TxnOperation::Txn(txn) => self.txn(txn),
            }
        }
    }

    fn put(&mut self, put: &Put) {
        if put.prev_kv {
            self.answer(&Range::of(KeyRange::Key(put.key.clone())));
        }
    }

    fn update(&mut self, update: &Update) {
        self.put(&update.put);
        self.cost.rewrites += usize::from(update.keep_value);
    }

    fn answer(&mut self, range: &Range) {
        if !range.count_only && self.rights.as_ref().is_none_or(|rights| rights.read(&range.range).is_ok()) {
            self.cost.answer_bytes += self.bytes(range);
        }
    }

    /// At least the size of the pairs that a range returns.
    fn bytes(&mut self, range: &Range) -> usize {
        if self.keys_left == 0 || self.cost.answer_bytes > self.bytes_max {
            return 0;
        }
        let view = self.view.get_or_insert_with(|| {
            let Ok(view) = self.reader.shared.pin(|now| Ok::<_, std::convert::Infallible>(now.compacted));
            view
        });
        let revision = range.revision.unwrap_or(u64::MAX).max(view.floor).min(view.published.revision);
        let (mut all, mut largest) = (0, 0);
        let mut add = |key: &[u8], value_bytes: usize| {
            let bytes = size_of::<KeyValue>() + key.len() + if range.keys_only { 0 } else { value_bytes };
            (all, largest) = (all + bytes, largest.max(bytes));
        };
        let written = self.puts.iter().filter(|put| range.range.contains(&put.key));
        written.for_each(|put| add(&put.key, put.value.len()));
        if let KeyRange::Key(key) = &range.range {
            self.keys_left -= 1;
            view.versions
                .index
                .get(key, revision)
                .into_iter()
                .for_each(|stamp| add(key, stamp.value_bytes as usize));
        } else {
            let (bounds, staged) = (Bounds::from(&range.range), Staged::default());
            for (key, stamp) in view.versions.scan(&bounds, revision, &staged).take(self.keys_left) {
                self.keys_left -= 1;
                // A value that an earlier step keeps has a new revision by then.
                if self.cost.rewrites > 0 || range.filter.admits(stamp.create_revision, stamp.revision) {
                    add(&key, stamp.value_bytes as usize);
                }
            }
        }
        let limit = usize::try_from(range.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
        let bytes = all.min(largest.saturating_mul(limit));
        if self.keys_left == 0 { bytes.max(UNKNOWN_BYTES) } else { bytes }
    }
}

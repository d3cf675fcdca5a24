//! Executes operations. Changes are staged first, so that a refused operation changes nothing.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;

use super::command::{
    Compare, CompareTarget, DeleteRange, KeyRange, Operation, Put, RESPONSE_BYTES, Range, Relation, Txn,
    TxnOperation, pair_bytes,
};
use super::{State, Version};

/// The longest key, where a zero byte counts twice.
pub(super) const KEY_BYTES_MAX: usize = 448;
/// The limit on the pairs in one answer. A put outside a transaction is exempt.
const PAIRS_BYTES_MAX: u64 = 2 << 20;

/// An operation in progress. Its methods return `None` to refuse it.
struct Run<'a> {
    state: &'a State,
    /// The new value of each changed key; `None` deletes it.
    staged: BTreeMap<Bytes, Option<Bytes>>,
    /// The size of the pairs in the answer.
    pairs_bytes: u64,
}

impl State {
    /// Executes an operation, and returns the size of its response.
    pub(super) fn execute(&mut self, operation: &Operation) -> io::Result<u64> {
        if !has_valid_keys(operation) {
            return Ok(RESPONSE_BYTES);
        }
        let mut run = Run { state: self, staged: BTreeMap::new(), pairs_bytes: 0 };
        let mut steps = 0;
        let done = match operation {
            Operation::Put(put) => run.put(put),
            Operation::DeleteRange(delete) => run.delete_range(delete),
            Operation::Txn(txn) => {
                let branch = if self.holds(txn)? { &txn.success } else { &txn.failure };
                steps = branch.len() as u64;
                branch.iter().try_for_each(|step| run.step(step))
            }
            Operation::Compact { revision } => {
                if (self.compacted..=self.revision).contains(revision) {
                    self.compacted = *revision;
                }
                return Ok(RESPONSE_BYTES);
            }
        };
        let Run { staged, pairs_bytes, .. } = run;
        if done.is_none() || (pairs_bytes > PAIRS_BYTES_MAX && !matches!(operation, Operation::Put(_))) {
            return Ok(RESPONSE_BYTES);
        }
        self.commit(staged)?;
        Ok((1 + steps) * RESPONSE_BYTES + pairs_bytes)
    }

    fn commit(&mut self, staged: BTreeMap<Bytes, Option<Bytes>>) -> io::Result<()> {
        self.revision += u64::from(!staged.is_empty());
        let mod_revision = self.revision;
        for (key, value) in staged {
            let (create_revision, version) = match (&value, self.get(&key)) {
                (None, _) => (0, 0),
                (Some(_), None) => (mod_revision, 1),
                (Some(_), Some(before)) => (before.create_revision, before.version + 1),
            };
            let value = value.map(|value| self.values.append(&value)).transpose()?;
            let versions = self.keys.entry(key).or_insert_with(|| Vec::with_capacity(1));
            versions.push(Version { mod_revision, create_revision, version, value });
        }
        Ok(())
    }

    /// The newest version of a key that exists.
    fn get(&self, key: &Bytes) -> Option<&Version> {
        self.keys.get(key)?.last().filter(|version| version.value.is_some())
    }

    /// The keys of a range that exist at `revision`, in order, and the lengths of their values.
    fn scan<'a>(&'a self, range: &'a KeyRange, revision: u64) -> impl Iterator<Item = (&'a Bytes, usize)> {
        let inside = self.keys.range::<Bytes, _>(range.start()..).take_while(|(key, _)| range.reaches(key));
        inside.filter_map(move |(key, versions)| {
            let version = versions.iter().rfind(|version| version.mod_revision <= revision)?;
            Some((key, version.value?.len()))
        })
    }

    fn holds(&self, txn: &Txn) -> io::Result<bool> {
        for Compare { key, relation, target } in &txn.compares {
            let found = self.get(key);
            let number = |of: fn(&Version) -> u64| found.map_or(0, of);
            let order = match (target, found.and_then(|version| version.value)) {
                (CompareTarget::Version(target), _) => number(|it| it.version).cmp(target),
                (CompareTarget::CreateRevision(target), _) => number(|it| it.create_revision).cmp(target),
                (CompareTarget::ModRevision(target), _) => number(|it| it.mod_revision).cmp(target),
                (CompareTarget::Value(target), Some(value)) => self.values.read(value)?.cmp(target),
                (CompareTarget::Value(_), None) if *relation == Relation::NotEqual => continue,
                (CompareTarget::Value(_), None) => return Ok(false),
            };
            let holds = match relation {
                Relation::Equal => order.is_eq(),
                Relation::NotEqual => order.is_ne(),
                Relation::Greater => order.is_gt(),
                Relation::Less => order.is_lt(),
            };
            if !holds {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

impl Run<'_> {
    fn step(&mut self, step: &TxnOperation) -> Option<()> {
        match step {
            TxnOperation::Put(put) => self.put(put),
            TxnOperation::DeleteRange(delete) => self.delete_range(delete),
            TxnOperation::Range(range) => self.range(range),
        }
    }

    /// Refuses a second change of a key.
    fn stage(&mut self, key: Bytes, value: Option<Bytes>) -> Option<()> {
        self.staged.insert(key, value).is_none().then_some(())
    }

    fn put(&mut self, Put { key, value, prev_kv }: &Put) -> Option<()> {
        if *prev_kv && let Some(before) = self.state.get(key).and_then(|version| version.value) {
            self.pairs_bytes += pair_bytes(key.len(), before.len());
        }
        self.stage(key.clone(), Some(value.clone()))
    }

    fn delete_range(&mut self, DeleteRange { range, prev_kv }: &DeleteRange) -> Option<()> {
        for (key, value_bytes) in self.scan_staged(range, usize::MAX) {
            if *prev_kv {
                self.pairs_bytes += pair_bytes(key.len(), value_bytes);
            }
            self.stage(key, None)?;
        }
        Some(())
    }

    fn range(&mut self, Range { range, revision, limit, keys_only, count_only }: &Range) -> Option<()> {
        let now = self.state.revision + u64::from(!self.staged.is_empty());
        let revision = revision.unwrap_or(now);
        (self.state.compacted..=now).contains(&revision).then_some(())?;
        let limit = match limit {
            _ if *count_only => 0,
            0 => usize::MAX,
            limit => usize::try_from(*limit).unwrap_or(usize::MAX),
        };
        let found = if revision == now {
            self.scan_staged(range, limit)
        } else {
            self.state.scan(range, revision).take(limit).map(|(key, bytes)| (key.clone(), bytes)).collect()
        };
        for (key, value_bytes) in found {
            self.pairs_bytes += pair_bytes(key.len(), if *keys_only { 0 } else { value_bytes });
        }
        Some(())
    }

    /// The first `limit` keys of a range after the changes so far, and the lengths of their values.
    fn scan_staged(&self, range: &KeyRange, limit: usize) -> Vec<(Bytes, usize)> {
        let stored = self.state.scan(range, self.state.revision);
        let unchanged = stored.filter(|(key, _)| !self.staged.contains_key(*key)).take(limit);
        let staged = self.staged.range::<Bytes, _>(range.start()..).take_while(|(key, _)| range.reaches(key));
        let staged = staged.filter_map(|(key, value)| Some((key, value.as_ref()?.len())));
        let mut found: Vec<_> = unchanged.chain(staged).map(|(key, bytes)| (key.clone(), bytes)).collect();
        found.sort();
        found.truncate(limit);
        found
    }
}

pub(super) fn is_valid_key(key: &[u8]) -> bool {
    (1..=KEY_BYTES_MAX).contains(&(key.len() + key.iter().filter(|byte| **byte == 0).count()))
}

fn has_valid_keys(operation: &Operation) -> bool {
    let is_valid = |range: &KeyRange| !matches!(range, KeyRange::Key(key) if !is_valid_key(key));
    match operation {
        Operation::Put(put) => is_valid_key(&put.key),
        Operation::DeleteRange(delete) => is_valid(&delete.range),
        Operation::Txn(txn) => {
            txn.compares.iter().all(|compare| is_valid_key(&compare.key))
                && txn.success.iter().chain(&txn.failure).all(|step| match step {
                    TxnOperation::Put(put) => is_valid_key(&put.key),
                    TxnOperation::DeleteRange(DeleteRange { range, .. })
                    | TxnOperation::Range(Range { range, .. }) => is_valid(range),
                })
        }
        Operation::Compact { .. } => true,
    }
}

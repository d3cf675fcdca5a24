//! The model of keys: ranges, puts, deletes and transactions, on a plain map.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use etcd::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use etcd::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use etcd::proto::etcdserverpb::request_op::Request as Step;
use etcd::proto::etcdserverpb::response_op::Response as StepResponse;
use etcd::proto::etcdserverpb::{self as pb};
use etcd::proto::mvccpb::KeyValue;

use super::message::Error;

pub(super) type Keys = BTreeMap<Bytes, KeyValue>;

/// Whether a key is in a range of etcd's API.
pub(super) fn contains(start: &[u8], range_end: &[u8], key: &[u8]) -> bool {
    match range_end {
        [] => key == start,
        [0] => key >= start,
        end => key >= start && key < end,
    }
}

fn select<'a>(keys: &'a Keys, start: &'a Bytes, range_end: &'a [u8]) -> impl Iterator<Item = &'a KeyValue> {
    keys.values().filter(move |pair| contains(start, range_end, &pair.key))
}

/// One request that is being executed. All its changes get the next revision.
pub(super) struct Execution<'a> {
    /// The keys at each revision, up to the current one.
    past: &'a [Arc<Keys>],
    compacted: i64,
    leases: &'a BTreeMap<i64, i64>,
    pub(super) keys: Arc<Keys>,
    /// The keys that it has changed, in order.
    pub(super) changed: Vec<Bytes>,
}

impl<'a> Execution<'a> {
    pub(super) fn new(past: &'a [Arc<Keys>], compacted: i64, leases: &'a BTreeMap<i64, i64>) -> Self {
        Self { past, compacted, leases, keys: past.last().cloned().unwrap_or_default(), changed: Vec::new() }
    }

    const fn revision_before(&self) -> i64 {
        self.past.len() as i64 - 1
    }

    pub(super) fn revision(&self) -> i64 {
        self.revision_before() + i64::from(!self.changed.is_empty())
    }

    fn set(&mut self, key: &Bytes, pair: Option<KeyValue>) {
        let keys = Arc::make_mut(&mut self.keys);
        match pair {
            Some(pair) => keys.insert(key.clone(), pair),
            None => keys.remove(key),
        };
        if !self.changed.contains(key) {
            self.changed.push(key.clone());
        }
    }

    pub(super) fn range(&self, range: &pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        let keys = match range.revision {
            ..=0 => &self.keys,
            revision if revision < self.compacted => return Err(Error::COMPACTED),
            revision => self.past.get(revision as usize).ok_or(Error::FUTURE)?,
        };
        let mut kvs: Vec<KeyValue> = select(keys, &range.key, &range.range_end).cloned().collect();
        let count = kvs.len() as i64;
        if range.count_only {
            return Ok(pb::RangeResponse { count, ..Default::default() });
        }
        let limit = if range.limit > 0 { range.limit as usize } else { usize::MAX };
        let is_filtered = range.min_mod_revision > 0
            || range.min_create_revision > 0
            || range.max_mod_revision != 0
            || range.max_create_revision != 0;
        if range.sort_order() == SortOrder::None && !is_filtered {
            // etcd reads only one key beyond the limit, and sorts those.
            kvs.truncate(limit.saturating_add(1));
        }
        let within = |revision, min, max| revision >= min && (max == 0 || revision <= max);
        kvs.retain(|pair| {
            within(pair.mod_revision, range.min_mod_revision, range.max_mod_revision)
                && within(pair.create_revision, range.min_create_revision, range.max_create_revision)
        });
        kvs.sort_by(|a, b| {
            let (a, b) = if range.sort_order() == SortOrder::Descend { (b, a) } else { (a, b) };
            match range.sort_target() {
                SortTarget::Key => a.key.cmp(&b.key),
                SortTarget::Version => a.version.cmp(&b.version),
                SortTarget::Create => a.create_revision.cmp(&b.create_revision),
                SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
                SortTarget::Value => a.value.cmp(&b.value),
            }
        });
        let more = kvs.len() > limit;
        kvs.truncate(limit);
        if range.keys_only {
            kvs.iter_mut().for_each(|pair| pair.value.clear());
        }
        Ok(pb::RangeResponse { header: None, kvs, more, count })
    }

    pub(super) fn check_lease(&self, lease: i64) -> Result<(), Error> {
        if lease == 0 || self.leases.contains_key(&lease) { Ok(()) } else { Err(Error::LEASE_NOT_FOUND) }
    }

    pub(super) fn put(&mut self, put: &pb::PutRequest) -> Result<pb::PutResponse, Error> {
        let before = self.keys.get(&put.key).cloned();
        if before.is_none() && (put.ignore_value || put.ignore_lease) {
            return Err(Error::KEY_NOT_FOUND);
        }
        self.check_lease(put.lease)?;
        let revision = self.revision_before() + 1;
        let new = KeyValue { key: put.key.clone(), create_revision: revision, ..KeyValue::default() };
        let mut pair = before.clone().unwrap_or(new);
        (pair.mod_revision, pair.version) = (revision, pair.version + 1);
        if !put.ignore_value {
            pair.value = put.value.clone();
        }
        if !put.ignore_lease {
            pair.lease = put.lease;
        }
        self.set(&put.key, Some(pair));
        Ok(pb::PutResponse { header: None, prev_kv: before.filter(|_| put.prev_kv) })
    }

    pub(super) fn delete(&mut self, delete: &pb::DeleteRangeRequest) -> pb::DeleteRangeResponse {
        let found: Vec<KeyValue> = select(&self.keys, &delete.key, &delete.range_end).cloned().collect();
        found.iter().for_each(|pair| self.set(&pair.key, None));
        let deleted = found.len() as i64;
        pb::DeleteRangeResponse {
            header: None,
            deleted,
            prev_kvs: if delete.prev_kv { found } else { vec![] },
        }
    }

    /// Deletes the keys of a lease.
    pub(super) fn revoke(&mut self, lease: i64) {
        let keys = Arc::clone(&self.keys);
        keys.values().filter(|pair| pair.lease == lease).for_each(|pair| self.set(&pair.key, None));
    }

    pub(super) fn txn(&mut self, txn: &pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        changes_of(&txn.success)?;
        changes_of(&txn.failure)?;
        self.branch(txn)
    }

    fn branch(&mut self, txn: &pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        let succeeded = txn.compare.iter().all(|compare| self.holds(compare));
        let steps = if succeeded { &txn.success } else { &txn.failure };
        let steps = steps.iter().filter_map(|step| step.request.as_ref());
        let responses = steps.map(|step| Ok(pb::ResponseOp { response: Some(self.step(step)?) }));
        Ok(pb::TxnResponse { header: None, succeeded, responses: responses.collect::<Result<_, Error>>()? })
    }

    /// The header of a step has only the revision after it, and that of a nested transaction is empty.
    fn step(&mut self, step: &Step) -> Result<StepResponse, Error> {
        let at = |revision| Some(pb::ResponseHeader { revision, ..Default::default() });
        Ok(match step {
            Step::RequestRange(range) => {
                let response = self.range(range)?;
                StepResponse::ResponseRange(pb::RangeResponse { header: at(self.revision()), ..response })
            }
            Step::RequestPut(put) => {
                let response = self.put(put)?;
                StepResponse::ResponsePut(pb::PutResponse { header: at(self.revision()), ..response })
            }
            Step::RequestDeleteRange(delete) => {
                let response = self.delete(delete);
                let header = at(self.revision());
                StepResponse::ResponseDeleteRange(pb::DeleteRangeResponse { header, ..response })
            }
            Step::RequestTxn(txn) => {
                StepResponse::ResponseTxn(pb::TxnResponse { header: at(0), ..self.branch(txn)? })
            }
        })
    }

    /// All compares, also nested ones, see the keys before the transaction.
    fn holds(&self, compare: &pb::Compare) -> bool {
        let keys = &self.past[self.past.len() - 1];
        let mut pairs = select(keys, &compare.key, &compare.range_end).peekable();
        if pairs.peek().is_none() {
            return compare.target() != CompareTarget::Value && holds_for(&KeyValue::default(), compare);
        }
        pairs.all(|pair| holds_for(pair, compare))
    }
}

fn holds_for(pair: &KeyValue, compare: &pb::Compare) -> bool {
    let order = match (compare.target(), &compare.target_union) {
        (CompareTarget::Version, Some(TargetUnion::Version(other))) => pair.version.cmp(other),
        (CompareTarget::Create, Some(TargetUnion::CreateRevision(other))) => pair.create_revision.cmp(other),
        (CompareTarget::Mod, Some(TargetUnion::ModRevision(other))) => pair.mod_revision.cmp(other),
        (CompareTarget::Lease, Some(TargetUnion::Lease(other))) => pair.lease.cmp(other),
        (CompareTarget::Value, Some(TargetUnion::Value(other))) => pair.value.cmp(other),
        // The operand is missing or belongs to another target.
        (CompareTarget::Version, _) => pair.version.cmp(&0),
        (CompareTarget::Create, _) => pair.create_revision.cmp(&0),
        (CompareTarget::Mod, _) => pair.mod_revision.cmp(&0),
        (CompareTarget::Lease, _) => pair.lease.cmp(&0),
        (CompareTarget::Value, _) => pair.value.len().cmp(&0),
    };
    match compare.result() {
        CompareResult::Equal => order == Ordering::Equal,
        CompareResult::NotEqual => order != Ordering::Equal,
        CompareResult::Greater => order == Ordering::Greater,
        CompareResult::Less => order == Ordering::Less,
    }
}

/// The keys that a branch may put, and the ranges that it may delete. Refuses one that could change a key twice, except that
/// a nested transaction may delete what an earlier one beside it has put.
fn changes_of(branch: &[pb::RequestOp]) -> Result<(BTreeSet<&Bytes>, Vec<&pb::DeleteRangeRequest>), Error> {
    let (mut own_puts, mut deletes, mut nested) = (Vec::new(), Vec::new(), Vec::new());
    for step in branch.iter().filter_map(|step| step.request.as_ref()) {
        match step {
            Step::RequestPut(put) => own_puts.push(&put.key),
            Step::RequestDeleteRange(delete) => deletes.push(delete),
            Step::RequestTxn(txn) => nested.push(txn),
            Step::RequestRange(_) => {}
        }
    }
    let mut puts = BTreeSet::new();
    let mut put = |key, deletes: &[&pb::DeleteRangeRequest]| {
        let is_new = puts.insert(key);
        let is_deleted = deletes.iter().any(|delete| contains(&delete.key, &delete.range_end, key as &Bytes));
        if is_new && !is_deleted { Ok(()) } else { Err(Error::invalid("duplicate key given in txn request")) }
    };
    for txn in nested {
        let (success, failure) = (changes_of(&txn.success)?, changes_of(&txn.failure)?);
        success.0.union(&failure.0).try_for_each(|key| put(*key, &deletes))?;
        deletes.extend(success.1.into_iter().chain(failure.1));
    }
    own_puts.into_iter().try_for_each(|key| put(key, &deletes))?;
    Ok((puts, deletes))
}

//! Executes operations on the multi-version data model.
//!
//! An operation reads the state at the current revision R. If it changes anything, it creates the state at R + 1. Its
//! changes are collected first and dropped if any step is refused, so a refused operation changes nothing. Each key
//! changes only once per revision. All changes of an operation share the revision, and keep their order.
//!
//! The effect of an operation never depends on whether this member has a value. If one is damaged and not expected back, the
//! operation goes on where it can do without: see [`BLANKED`] and [`Run::order_of_value`]. Otherwise it fails.

use std::cell::OnceCell;
use std::cmp::Ordering;
use std::sync::Arc;

use bytes::Bytes;

use super::access;
use super::meta::Meta;
use super::overlap;
use super::range::{Page, ReadError, State, pair, readable_revision};
use super::sessions::pairs_bytes;
use super::view::{Pinned, Published, Shared};
use crate::auth::Auth;
use crate::command::{
    AuthChange, Caller, Compare, CompareTarget, DeleteRange, KeyRange, KeyValue, LeaseId, Operation,
    OperationResult, OrderBy, Put, Range, RangeResult, Refusal, Relation, Response, Revision, Txn,
    TxnOperation, TxnResult, Update,
};
use crate::limits;
use crate::store::StoreError;
use crate::store::row::{Position, Row, Stamp};
use crate::store::staged::Staged;
use crate::store::values::Outlook;
use crate::store::versions::{Bounds, Versions};
use crate::version::ClusterVersion;

/// The revision in a response that has zeros in place of a damaged value. Such a response has the size of the true one, so its
/// session stays like those on the other members. No client gets it.
pub(super) const BLANKED: Revision = Revision::MAX;

/// The effect of an operation.
pub(crate) struct Outcome {
    pub(crate) response: Response,
    /// Whether the response has all ranges that were read.
    pub(crate) is_complete: bool,
    /// The new versions, in order, all at the next revision. Empty if nothing changed.
    pub(crate) changes: Staged,
    /// The oldest revision that stays readable, if the operation compacts history.
    pub(crate) compact: Option<Revision>,
    /// The lease that the operation grants or revokes.
    pub(crate) lease: Option<LeaseChange>,
    /// The users and roles, if the operation changes them.
    pub(crate) auth: Option<Arc<Auth>>,
    /// A member, and whether there is an alarm about it from now on.
    pub(crate) alarm: Option<(u64, bool)>,
}

/// A change of a lease.
pub(crate) enum LeaseChange {
    Grant { lease: LeaseId, ttl_ms: u64 },
    Revoke(LeaseId),
}

impl Outcome {
    const fn of(response: Response, changes: Staged) -> Self {
        Self { response, is_complete: true, changes, compact: None, lease: None, auth: None, alarm: None }
    }

    fn refused(refusal: Refusal) -> Self {
        Self::of(Response::Refused(refusal), Staged::default())
    }
}

/// Executes one operation of `caller` on the state that `meta` and `auth` describe. Once the ranges in its response have more
/// than `ranges_bytes_max`, further ones are left out.
pub(crate) fn execute(
    versions: &Versions,
    shared: &Shared,
    (meta, auth): (&Meta, &Arc<Auth>),
    caller: &Caller,
    operation: Operation,
    ranges_bytes_max: u64,
) -> Result<Outcome, StoreError> {
    let (revision, compacted) = (meta.revision, meta.compacted);
    if let Err(error) = access::check(auth, shared, caller, &operation) {
        return Ok(Outcome::refused(error.into()));
    }
    if let Some(why) = meta.follow.refusal(&operation) {
        return Ok(Outcome::refused(Refusal::because(why)));
    }
    if let Err(limit) = limits::check_keys(&operation) {
        return Ok(Outcome::refused(Refusal::Unreadable { reason: limit.to_string() }));
    }
    if !meta.alarms.is_empty() && operation.grows() {
        return Ok(Outcome::refused(Refusal::Alarm));
    }
    let mut run = Run::new(versions, shared, (revision, compacted), ranges_bytes_max);
    run.may_blank_missing = meta.version >= ClusterVersion::V4;
    let (mut compact, mut lease, mut alarm) = (None, None, None);
    let result = match operation {
        Operation::Put(put) if !put.prev_kv => return Ok(put_alone(versions, shared, revision, put)),
        Operation::Put(put) => run.put(&put).map(|prev_kv| OperationResult::Put { prev_kv }),
        Operation::DeleteRange(delete) => {
            let deleted = run.delete_range(&delete);
            deleted.map(|(count, prev_kvs)| OperationResult::Deleted { count, prev_kvs })
        }
        Operation::Update(update) => check_lease(shared, update.put.lease)
            .map_err(ReadError::from)
            .and_then(|()| run.update(&update))
            .map(|prev_kv| OperationResult::Put { prev_kv }),
        Operation::Txn(txn) => run.txn(&txn),
        Operation::Compact { revision: to } if to <= compacted => {
            Err(Refusal::AlreadyCompacted { requested: to, compacted }.into())
        }
        Operation::Compact { revision: to } => {
            compact = Some(to);
            readable_revision(compact, compacted, revision)
                .map(|_| OperationResult::Compacted)
                .map_err(ReadError::from)
        }
        Operation::GrantLease { lease: Some(id), .. } if shared.leases().contains(id) => {
            Err(Refusal::LeaseExists { lease: id }.into())
        }
        Operation::GrantLease { lease: id, ttl_ms } => {
            let id = id.unwrap_or_else(|| shared.leases().unused(meta.lease_seed()));
            lease = Some(LeaseChange::Grant { lease: id, ttl_ms });
            Ok(OperationResult::LeaseGranted { lease: id })
        }
        Operation::RevokeLease { lease: id } => {
            lease = Some(LeaseChange::Revoke(id));
            run.revoke(id).map(|count| OperationResult::LeaseRevoked { count })
        }
        Operation::Auth(change) => return Ok(change_auth(auth, revision, change)),
        Operation::SetAlarm { member, is_on } => {
            alarm = Some((member, is_on));
            Ok(OperationResult::AlarmSet { was_on: meta.alarms.contains(&member) })
        }
    };
    match result {
        Ok(result) => {
            let is_blanked = run.blanked.get().is_some() && !raft::mutant!("blank-value-served");
            let revision = if is_blanked { BLANKED } else { run.revision_now() };
            let response = Response::Done { revision, result };
            let is_complete = run.ranges_bytes <= ranges_bytes_max;
            Ok(Outcome { is_complete, compact, lease, alarm, ..Outcome::of(response, run.staged) })
        }
        Err(ReadError::Refused(refusal)) => Ok(Outcome::refused(refusal)),
        Err(ReadError::Store(error)) => Err(error),
    }
}

fn change_auth(auth: &Arc<Auth>, revision: Revision, change: AuthChange) -> Outcome {
    let mut auth = Arc::clone(auth);
    if let Err(error) = auth.change(change) {
        return Outcome::refused(error.into());
    }
    let result = OperationResult::AuthChanged { revision: auth.revision() };
    Outcome { auth: Some(auth), ..Outcome::of(Response::Done { revision, result }, Staged::default()) }
}

/// Executes an operation of `caller` that changes nothing. Returns `None` if the ranges in the result would have more than
/// `ranges_bytes_max`.
pub(crate) fn read(
    view: &Pinned,
    shared: &Shared,
    caller: &Caller,
    operation: &Operation,
    ranges_bytes_max: u64,
) -> Result<Option<OperationResult>, ReadError> {
    assert!(!operation.changes(), "a read may not change anything");
    let Published { revision, compacted, ref auth, .. } = view.published;
    access::check(auth, shared, caller, operation).map_err(Refusal::from)?;
    view.published.check_whole()?;
    let mut run = Run::new(&view.versions, shared, (revision, compacted), ranges_bytes_max);
    let Operation::Txn(txn) = operation else { unreachable!("only a transaction may change nothing") };
    let result = run.txn(txn)?;
    if let Some(error) = run.blanked.take() {
        return Err(error.into());
    }
    Ok((run.ranges_bytes <= ranges_bytes_max).then_some(result))
}

/// Refuses a lease that does not exist.
fn check_lease(shared: &Shared, lease: Option<LeaseId>) -> Result<(), Refusal> {
    match lease {
        Some(lease) if !shared.leases().contains(lease) => Err(Refusal::LeaseNotFound { lease }),
        _ => Ok(()),
    }
}

/// Executes a put that returns no previous value. This is by far the most frequent command, so it avoids the cost of [`Run`].
fn put_alone(versions: &Versions, shared: &Shared, revision: Revision, put: Put) -> Outcome {
    let Put { key, value, lease, .. } = put;
    if let Err(refusal) = check_lease(shared, lease) {
        return Outcome::refused(refusal);
    }
    let before = versions.index.get(&key, revision).filter(|stamp| !stamp.is_deletion());
    let revision = revision + 1;
    let row = next_version(before.as_ref(), Position { revision, order: 0 }, key, value, lease);
    Outcome::of(
        Response::Done { revision, result: OperationResult::Put { prev_kv: None } },
        Staged::only(row),
    )
}

/// The version that a put creates. `before` is the key's current version, if the key exists.
fn next_version(
    before: Option<&Stamp>,
    position: Position,
    key: Bytes,
    value: Bytes,
    lease: Option<LeaseId>,
) -> Row {
    let Position { revision, order } = position;
    let before = before.filter(|_| !raft::mutant!("key-recreated"));
    let (create_revision, version) =
        before.map_or((revision, 1), |before| (before.create_revision, before.version + 1));
    let Ok(value_bytes) = u32::try_from(value.len()) else {
        panic!("a value of {} bytes is over the limit", value.len())
    };
    Row { key, stamp: Stamp { revision, order, value_bytes, create_revision, version, lease }, value }
}

fn is_lost(error: &StoreError) -> bool {
    error.damaged_value().is_some_and(|value| value.outlook == Outlook::Lost)
}

/// An operation in progress.
struct Run<'a> {
    versions: &'a Versions,
    shared: &'a Shared,
    revision: Revision,
    compacted: Revision,
    staged: Staged,
    /// The size of the ranges in the result, as sessions count it. Beyond the limit, ranges are left out.
    ranges_bytes: u64,
    ranges_bytes_max: u64,
    /// Why the result has zeros in place of a value, if it has.
    blanked: OnceCell<StoreError>,
    /// Whether a value may be left out that is not lost yet. Until it is, members of release 0.2.0 may be in the cluster.
    may_blank_missing: bool,
}

impl<'a> Run<'a> {
    fn new(
        versions: &'a Versions,
        shared: &'a Shared,
        (revision, compacted): (Revision, Revision),
        ranges_bytes_max: u64,
    ) -> Self {
        let (staged, blanked) = Default::default();
        Self {
            versions,
            shared,
            revision,
            compacted,
            staged,
            ranges_bytes: 0,
            ranges_bytes_max,
            blanked,
            may_blank_missing: true,
        }
    }

    /// The store's revision if the operation ended now.
    fn revision_now(&self) -> Revision {
        self.revision + u64::from(!self.staged.is_empty())
    }

    /// The state that the next step sees.
    fn state(&self) -> State<'_> {
        State { versions: self.versions, revision: self.revision, staged: &self.staged }
    }

    /// Reads a value that only the result needs.
    fn value_for_result(&self, state: &State<'_>, stamp: &Stamp) -> Result<Bytes, StoreError> {
        let may_blank =
            |error: &StoreError| is_lost(error) || (self.may_blank_missing && error.is_absent_value());
        match state.value(stamp) {
            Err(error) if may_blank(&error) && !raft::mutant!("lost-value-blocks") => {
                raft::sometimes!("apply/without-a-value");
                let _ = self.blanked.set(error);
                Ok(vec![0; if raft::mutant!("blank-value-empty") { 0 } else { stamp.value_bytes as usize }]
                    .into())
            }
            value => value,
        }
    }

    /// Does the same for several.
    fn values_for_result(&self, state: &State<'_>, stamps: &[Stamp]) -> Result<Vec<Bytes>, StoreError> {
        match state.values(stamps) {
            Err(error) if error.is_absent_value() => {
                stamps.iter().map(|it| self.value_for_result(state, it)).collect()
            }
            values => values,
        }
    }

    fn put(&mut self, put: &Put) -> Result<Option<KeyValue>, ReadError> {
        check_lease(self.shared, put.lease)?;
        let before = self.state().get(&put.key);
        let prev_kv = match before.filter(|_| put.prev_kv) {
            Some(before) => {
                Some(pair(put.key.clone(), &before, self.value_for_result(&self.state(), &before)?))
            }
            None => None,
        };
        let position = self.staged.position(&put.key, self.revision + 1);
        let (key, value) = (put.key.clone(), put.value.clone());
        self.staged.push(next_version(before.as_ref(), position, key, value, put.lease));
        Ok(prev_kv)
    }

    fn update(&mut self, update: &Update) -> Result<Option<KeyValue>, ReadError> {
        let mut put = update.put.clone();
        let before = self.state().get(&put.key);
        let before = before.ok_or_else(|| Refusal::KeyNotFound { key: put.key.clone() })?;
        if update.keep_value {
            put.value = self.state().value(&before)?;
        }
        if update.keep_lease && !raft::mutant!("update-drops-lease") {
            put.lease = before.lease;
        }
        self.put(&put)
    }

    /// Removes the keys of a lease. Returns their number.
    fn revoke(&mut self, lease: LeaseId) -> Result<u64, ReadError> {
        let leases = self.shared.leases();
        let (_, keys) = leases.get(lease).ok_or(Refusal::LeaseNotFound { lease })?;
        // A clone would allocate a reference count that lives as long as the lease has the key.
        let keys = keys.map(|key| Bytes::copy_from_slice(key));
        let deletion = self.staged.deletion(keys, self.revision + 1);
        let count = deletion.count();
        self.staged.delete(deletion, None);
        Ok(count)
    }

    fn delete_range(&mut self, delete: &DeleteRange) -> Result<(u64, Vec<KeyValue>), ReadError> {
        let state = self.state();
        let mut prev_kvs = Vec::new();
        if delete.prev_kv {
            let (keys, stamps): (Vec<Bytes>, Vec<Stamp>) = state.keys(&delete.range, None).unzip();
            let values = self.values_for_result(&state, &stamps)?;
            let pairs = keys.into_iter().zip(&stamps).zip(values);
            prev_kvs = pairs.map(|((key, stamp), value)| pair(key, stamp, value)).collect();
        }
        let keys = state.keys(&delete.range, None).map(|(key, _)| key);
        let deletion = self.staged.deletion(keys, self.revision + 1);
        let count = deletion.count();
        self.staged.delete(deletion, Some(Bounds::from(&delete.range)));
        Ok((count, prev_kvs))
    }

    fn range(&mut self, range: &Range) -> Result<RangeResult, ReadError> {
        let nothing = Staged::default();
        let (state, shown) = match range.revision {
            None => (self.state(), self.revision_now()),
            Some(asked) => {
                let revision = readable_revision(Some(asked), self.compacted, self.revision)?;
                (State { versions: self.versions, revision, staged: &nothing }, revision)
            }
        };
        if self.ranges_bytes > self.ranges_bytes_max {
            return Ok(RangeResult::default());
        }
        let found = state.find_all(range, &Page::default());
        // Which pairs a range in the order of its values returns is known only when they are read.
        let is_by_value = range.order.by == OrderBy::Value;
        let bytes = if is_by_value { 0 } else { found.bytes() as u64 };
        if self.ranges_bytes + bytes > self.ranges_bytes_max {
            self.ranges_bytes += bytes;
            return Ok(RangeResult::default());
        }
        let stamps = found.stamps(range);
        let values =
            if is_by_value { state.values(&stamps)? } else { self.values_for_result(&state, &stamps)? };
        let result = found.result(range, shown, values);
        self.ranges_bytes += pairs_bytes(&result.kvs);
        Ok(result)
    }

    fn txn(&mut self, txn: &Txn) -> Result<OperationResult, ReadError> {
        overlap::check(txn)?;
        let mut chosen = Vec::new();
        self.choose(txn, &mut chosen)?;
        let (succeeded, results) = self.branch(txn, &mut chosen.into_iter())?;
        Ok(OperationResult::Txn { succeeded, results })
    }

    /// Decides which branch of a transaction runs, and of each transaction nested in that branch. All of it is decided
    /// before the first change.
    fn choose(&self, txn: &Txn, chosen: &mut Vec<bool>) -> Result<(), ReadError> {
        let mut succeeds = true;
        for compare in &txn.compares {
            succeeds = succeeds && self.holds(compare)?;
        }
        chosen.push(succeeds);
        for step in if succeeds { &txn.success } else { &txn.failure } {
            if let TxnOperation::Txn(txn) = step {
                self.choose(txn, chosen)?;
            }
        }
        Ok(())
    }

    /// Runs a branch of a transaction. Returns whether it is the one for success, and the results of its steps.
    fn branch(
        &mut self,
        txn: &Txn,
        chosen: &mut impl Iterator<Item = bool>,
    ) -> Result<(bool, Vec<TxnResult>), ReadError> {
        let succeeded = chosen.next().unwrap_or_default();
        let steps = if succeeded { &txn.success } else { &txn.failure };
        let mut results = Vec::with_capacity(steps.len());
        for step in steps {
            results.push(match step {
                TxnOperation::Put(put) => TxnResult::Put { prev_kv: self.put(put)? },
                TxnOperation::Update(update) => TxnResult::Put { prev_kv: self.update(update)? },
                TxnOperation::DeleteRange(delete) => {
                    let (count, prev_kvs) = self.delete_range(delete)?;
                    TxnResult::Deleted { count, prev_kvs }
                }
                TxnOperation::Range(range) => TxnResult::Range(self.range(range)?),
                TxnOperation::Txn(txn) => {
                    let (succeeded, results) = self.branch(txn, chosen)?;
                    TxnResult::Txn { succeeded, results }
                }
            });
        }
        Ok((succeeded, results))
    }

    /// Whether a condition holds for the key, or for every key of the range.
    fn holds(&self, compare: &Compare) -> Result<bool, StoreError> {
        let state = self.state();
        if let KeyRange::Key(key) = &compare.range {
            return self.holds_for(state.get(key).as_ref(), compare);
        }
        let mut keys = state.keys(&compare.range, None).peekable();
        if keys.peek().is_none() {
            return self.holds_for(None, compare);
        }
        for (_, stamp) in keys.take(if raft::mutant!("compare-first-key") { 1 } else { usize::MAX }) {
            if !self.holds_for(Some(&stamp), compare)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Compares a stored value with `target`. If the value is absent, a test for equality uses its length and checksum. A difference
    /// there is certain. A match is not, so it counts only if no member can compare the bytes.
    fn order_of_value(
        &self,
        stamp: &Stamp,
        target: &Bytes,
        relation: Relation,
    ) -> Result<Ordering, StoreError> {
        let error = match self.versions.value(stamp) {
            Err(error)
                if error.is_absent_value() && matches!(relation, Relation::Equal | Relation::NotEqual) =>
            {
                error
            }
            value => return Ok(value?.cmp(target)),
        };

        match self.versions.blocks.row(stamp.position())?.map(|row| row.is_like(target)) {
            Some(false) => Ok(Ordering::Less),
            Some(true) if is_lost(&error) => Ok(Ordering::Equal),
            _ => Err(error),
        }
    }

    fn holds_for(&self, found: Option<&Stamp>, compare: &Compare) -> Result<bool, StoreError> {
        let number = |of: fn(&Stamp) -> u64| found.map_or(0, of);
        let order = match &compare.target {
            CompareTarget::Version(target) => number(|stamp| stamp.version).cmp(target),
            CompareTarget::CreateRevision(target) => number(|stamp| stamp.create_revision).cmp(target),
            CompareTarget::ModRevision(target) => number(|stamp| stamp.revision).cmp(target),
            CompareTarget::Lease(target) => {
                // Clients may choose negative ids, and 0 stands for no lease.
                let id = |lease: Option<LeaseId>| lease.map_or(0, |lease| lease.get().cast_signed());
                id(found.and_then(|stamp| stamp.lease)).cmp(&id(*target))
            }
            CompareTarget::Value(target) => match found {
                Some(stamp) => self.order_of_value(stamp, target, compare.relation)?,
                None => return Ok(false),
            },
        };
        Ok(match compare.relation {
            Relation::Equal => order == Ordering::Equal,
            Relation::NotEqual => order != Ordering::Equal,
            Relation::Greater => order == Ordering::Greater,
            Relation::Less => order == Ordering::Less,
        })
    }
}

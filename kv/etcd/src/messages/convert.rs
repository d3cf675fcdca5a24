//! Translates requests and results between etcd's messages and the store's types.
//!
//! Negative numbers have no counterpart in the store. They are read as 0, which means "none" in almost every field.

use bytes::Bytes;
use kv::client::Consistency;
use kv::command::{
    Access, AuthError, Compare, CompareTarget, DeleteRange, Direction, Filter, KeyRange, KeyValue, LeaseId,
    Operation, Order, OrderBy, Permission, Put, Range, RangeResult, Relation, Revision, Txn, TxnOperation,
    TxnResult, Update,
};
use tonic::Status;

use crate::messages::error::{Error, known};
use crate::messages::header::signed;
use crate::proto::authpb::{self, permission::Type};
use crate::proto::etcdserverpb::{self as pb, compare, range_request, request_op, response_op};
use crate::proto::mvccpb;

pub(crate) fn number(number: i64) -> u64 {
    u64::try_from(number).unwrap_or(0)
}

/// A lease's id. Clients may choose negative ones, so the sign is a part of it.
pub(crate) fn lease(id: i64) -> Option<LeaseId> {
    LeaseId::new(id.cast_unsigned())
}

pub(crate) fn lease_number(lease: Option<LeaseId>) -> i64 {
    lease.map_or(0, |lease| lease.get().cast_signed())
}

/// The keys from `key` up to `end`. Without an end it is one key, and the end `\0` stands for no end.
pub(crate) fn key_range(key: Bytes, end: Bytes) -> Result<KeyRange, Status> {
    if key.is_empty() {
        return Err(Error::KEY_EMPTY.into());
    }
    Ok(match &end[..] {
        [] => KeyRange::Key(key),
        [0] => KeyRange::From(key),
        _ => KeyRange::HalfOpen { start: key, end },
    })
}

pub(crate) fn range(request: pb::RangeRequest) -> Result<Range, Status> {
    let filter = filter(&request);
    let range = key_range(request.key, request.range_end)?;
    let direction = match range_request::SortOrder::try_from(request.sort_order) {
        Ok(range_request::SortOrder::None) => None,
        Ok(range_request::SortOrder::Ascend) => Some(Direction::Ascending),
        Ok(range_request::SortOrder::Descend) => Some(Direction::Descending),
        Err(_) => return Err(Error::INVALID_SORT.into()),
    };
    let by = match range_request::SortTarget::try_from(request.sort_target) {
        Ok(range_request::SortTarget::Key) => OrderBy::Key,
        Ok(range_request::SortTarget::Version) => OrderBy::Version,
        Ok(range_request::SortTarget::Create) => OrderBy::CreateRevision,
        Ok(range_request::SortTarget::Mod) => OrderBy::ModRevision,
        Ok(range_request::SortTarget::Value) => OrderBy::Value,
        Err(_) => return Err(Error::INVALID_SORT.into()),
    };
    Ok(Range {
        range,
        revision: Some(number(request.revision)).filter(|revision| *revision > 0),
        limit: number(request.limit),
        keys_only: request.keys_only,
        count_only: request.count_only,
        filter,
        order: Order { by, direction },
    })
}

fn filter(request: &pb::RangeRequest) -> Filter {
    // No revision is below a negative maximum.
    let bounds = |min, max| if max < 0 { (Revision::MAX, 0) } else { (number(min), number(max)) };
    let (create_revision_min, create_revision_max) =
        bounds(request.min_create_revision, request.max_create_revision);
    let (mod_revision_min, mod_revision_max) = bounds(request.min_mod_revision, request.max_mod_revision);
    Filter { create_revision_min, create_revision_max, mod_revision_min, mod_revision_max }
}

pub(crate) fn consistency(serializable: bool) -> Consistency {
    if serializable { Consistency::Serializable } else { Consistency::Linearizable }
}

/// A put, or an update if the request keeps a part of the key.
enum PutOrUpdate {
    Put(Put),
    Update(Update),
}

fn put_or_update(request: pb::PutRequest) -> Result<PutOrUpdate, Status> {
    let pb::PutRequest { key, value, lease: id, prev_kv, ignore_value, ignore_lease } = request;
    if key.is_empty() {
        return Err(Error::KEY_EMPTY.into());
    }
    if ignore_value && !value.is_empty() {
        return Err(Error::VALUE_PROVIDED.into());
    }
    if ignore_lease && id != 0 {
        return Err(Error::LEASE_PROVIDED.into());
    }
    let put = Put { key, value, prev_kv, lease: lease(id) };
    if ignore_value || ignore_lease {
        return Ok(PutOrUpdate::Update(Update { put, keep_value: ignore_value, keep_lease: ignore_lease }));
    }
    Ok(PutOrUpdate::Put(put))
}

pub(crate) fn put(request: pb::PutRequest) -> Result<Operation, Status> {
    Ok(match put_or_update(request)? {
        PutOrUpdate::Put(put) => Operation::Put(put),
        PutOrUpdate::Update(update) => Operation::Update(update),
    })
}

pub(crate) fn delete(request: pb::DeleteRangeRequest) -> Result<DeleteRange, Status> {
    Ok(DeleteRange { range: key_range(request.key, request.range_end)?, prev_kv: request.prev_kv })
}

pub(crate) fn txn(request: pb::TxnRequest) -> Result<Txn, Status> {
    let compares = request.compare.into_iter().map(compare).collect::<Result<_, _>>()?;
    let steps = |steps: Vec<pb::RequestOp>| steps.into_iter().map(step).collect::<Result<_, _>>();
    Ok(Txn { compares, success: steps(request.success)?, failure: steps(request.failure)? })
}

/// As in etcd, a transaction may read old data if all its steps are ranges that may.
pub(crate) fn txn_consistency(request: &pb::TxnRequest) -> Consistency {
    let mut steps = request.success.iter().chain(&request.failure).peekable();
    let may = |step: &pb::RequestOp| matches!(&step.request, Some(request_op::Request::RequestRange(range)) if range.serializable);
    let may =
        if raft::mutant!("txn-stale") { steps.any(may) } else { steps.peek().is_some() && steps.all(may) };
    consistency(may)
}

fn step(step: pb::RequestOp) -> Result<TxnOperation, Status> {
    Ok(match step.request {
        // Outside transactions, a negative revision stands for the newest.
        Some(request_op::Request::RequestRange(request)) if request.revision < 0 => {
            return Err(Error::COMPACTED.into());
        }
        Some(request_op::Request::RequestRange(request)) => TxnOperation::Range(range(request)?),
        Some(request_op::Request::RequestPut(request)) => match put_or_update(request)? {
            PutOrUpdate::Put(put) => TxnOperation::Put(put),
            PutOrUpdate::Update(update) => TxnOperation::Update(update),
        },
        Some(request_op::Request::RequestDeleteRange(request)) => TxnOperation::DeleteRange(delete(request)?),
        Some(request_op::Request::RequestTxn(request)) => TxnOperation::Txn(Box::new(txn(request)?)),
        // etcd answers an empty step like this.
        None => return Err(Error::KEY_NOT_FOUND.into()),
    })
}

fn compare(request: pb::Compare) -> Result<Compare, Status> {
    let relation: compare::CompareResult = known("result", request.result)?;
    let target: compare::CompareTarget = known("target", request.target)?;
    let range = key_range(request.key, request.range_end)?;
    let relation = match relation {
        compare::CompareResult::Equal => Relation::Equal,
        compare::CompareResult::Greater => Relation::Greater,
        compare::CompareResult::Less => Relation::Less,
        compare::CompareResult::NotEqual => Relation::NotEqual,
    };
    // A value that belongs to another target counts as 0 or empty.
    let of = |wanted, number| if target == wanted { number } else { 0 };
    let value = request.target_union;
    let number = match value {
        Some(compare::TargetUnion::Version(number)) => of(compare::CompareTarget::Version, number),
        Some(compare::TargetUnion::CreateRevision(number)) => of(compare::CompareTarget::Create, number),
        Some(compare::TargetUnion::ModRevision(number)) => of(compare::CompareTarget::Mod, number),
        Some(compare::TargetUnion::Lease(number)) => of(compare::CompareTarget::Lease, number),
        Some(compare::TargetUnion::Value(_)) | None => 0,
    };
    // Versions and revisions are never negative, so they are greater than any negative number.
    let is_numeric = !matches!(target, compare::CompareTarget::Value | compare::CompareTarget::Lease);
    let (relation, unsigned) = match (relation, u64::try_from(number)) {
        (relation, Ok(number)) => (relation, number),
        (relation, Err(_)) if !is_numeric => (relation, 0),
        (Relation::Greater | Relation::NotEqual, Err(_)) => (Relation::NotEqual, u64::MAX),
        (Relation::Less | Relation::Equal, Err(_)) => (Relation::Equal, u64::MAX),
    };
    let target = match target {
        compare::CompareTarget::Version => CompareTarget::Version(unsigned),
        compare::CompareTarget::Create => CompareTarget::CreateRevision(unsigned),
        compare::CompareTarget::Mod => CompareTarget::ModRevision(unsigned),
        compare::CompareTarget::Lease => CompareTarget::Lease(lease(number)),
        compare::CompareTarget::Value => CompareTarget::Value(match value {
            Some(compare::TargetUnion::Value(value)) => value,
            _ => Bytes::new(),
        }),
    };
    Ok(Compare { range, relation, target })
}

pub(crate) fn permission(permission: Option<authpb::Permission>) -> Result<Permission, Status> {
    let permission = permission.ok_or(Error::PERMISSION_NOT_GIVEN)?;
    let access = match known("permType", permission.perm_type)? {
        Type::Read => Access::Read,
        Type::Write => Access::Write,
        Type::Readwrite => Access::ReadWrite,
    };
    Ok(Permission { range: permitted_range(permission.key, permission.range_end)?, access })
}

pub(crate) fn permitted_range(key: Bytes, end: Bytes) -> Result<KeyRange, Status> {
    key_range(key, end).map_err(|_| Error::of_auth(AuthError::InvalidChange).into())
}

pub(crate) fn listed(permission: &Permission) -> authpb::Permission {
    let perm_type = match permission.access {
        Access::Read => Type::Read,
        Access::Write => Type::Write,
        Access::ReadWrite => Type::Readwrite,
    };
    let (key, range_end) = match permission.range.clone() {
        KeyRange::Key(key) => (key, Bytes::new()),
        KeyRange::HalfOpen { start, end } => (start, end),
        KeyRange::From(start) | KeyRange::Prefix(start) => (start, Bytes::from_static(b"\0")),
    };
    authpb::Permission { perm_type: perm_type.into(), key, range_end }
}

pub(crate) fn pair(pair: KeyValue) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: pair.key,
        create_revision: signed(pair.create_revision),
        mod_revision: signed(pair.mod_revision),
        version: signed(pair.version),
        value: pair.value,
        lease: lease_number(pair.lease),
    }
}

pub(crate) fn pairs(pairs: Vec<KeyValue>) -> Vec<mvccpb::KeyValue> {
    pairs.into_iter().map(pair).collect()
}

/// The response to a range. The header is missing.
pub(crate) fn range_response(result: RangeResult) -> pb::RangeResponse {
    pb::RangeResponse { header: None, kvs: pairs(result.kvs), more: result.more, count: signed(result.count) }
}

/// The responses to the steps of a transaction. The header of each has the store's revision after that step.
pub(crate) fn txn_responses(revision: Revision, results: Vec<TxnResult>) -> Vec<pb::ResponseOp> {
    let before = revision - u64::from(changes(&results) && !raft::mutant!("step-revision"));
    Steps { now: before, after: revision }.responses(results)
}

/// Whether any step has changed a key.
fn changes(results: &[TxnResult]) -> bool {
    results.iter().any(|result| match result {
        TxnResult::Put { .. } => true,
        TxnResult::Deleted { count, .. } => *count > 0,
        TxnResult::Range(_) => false,
        TxnResult::Txn { results, .. } => changes(results),
    })
}

struct Steps {
    now: Revision,
    after: Revision,
}

impl Steps {
    fn responses(&mut self, results: Vec<TxnResult>) -> Vec<pb::ResponseOp> {
        let responses = results.into_iter().map(|result| self.response(result));
        responses.map(|response| pb::ResponseOp { response: Some(response) }).collect()
    }

    fn response(&mut self, result: TxnResult) -> response_op::Response {
        if matches!(result, TxnResult::Put { .. } | TxnResult::Deleted { count: 1.., .. }) {
            self.now = self.after;
        }
        let header = Some(pb::ResponseHeader { revision: signed(self.now), ..pb::ResponseHeader::default() });
        match result {
            TxnResult::Put { prev_kv } => {
                response_op::Response::ResponsePut(pb::PutResponse { header, prev_kv: prev_kv.map(pair) })
            }
            TxnResult::Deleted { count, prev_kvs } => {
                response_op::Response::ResponseDeleteRange(pb::DeleteRangeResponse {
                    header,
                    deleted: signed(count),
                    prev_kvs: pairs(prev_kvs),
                })
            }
            TxnResult::Range(found) => {
                response_op::Response::ResponseRange(pb::RangeResponse { header, ..range_response(found) })
            }
            TxnResult::Txn { succeeded, results } => response_op::Response::ResponseTxn(pb::TxnResponse {
                header: Some(pb::ResponseHeader::default()),
                succeeded,
                responses: self.responses(results),
            }),
        }
    }
}

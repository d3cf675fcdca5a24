//! Translates the commands of the log, and the store's pairs, into the model's terms.
//!
//! This is the reverse of `kv/etcd`'s conversion, and shares no code with it.

use std::sync::LazyLock;

use bytes::Bytes;
use etcd::proto::authpb::{self, permission::Type};
use etcd::proto::etcdserverpb::compare::{CompareResult, CompareTarget as Target, TargetUnion};
use etcd::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use etcd::proto::etcdserverpb::request_op::Request as Step;
use etcd::proto::etcdserverpb::{self as pb};
use etcd::proto::mvccpb;
use kv::command::{
    self, Access, AuthChange, Compare, CompareTarget, DeleteRange, Direction, KeyRange, KeyValue, LeaseId,
    Operation, OrderBy, Permission, Put, Range, Relation, Txn, TxnOperation, Update,
};
use kv::watch::WatchEvent;

use super::message::{Password, Request, UsersChange};
use super::users::Caller;

pub(super) const PASSWORDS: [&str; 2] = ["old", "new"];
/// The lowest that bcrypt allows.
pub(super) const BCRYPT_COST: u32 = 4;

/// The hash that clients send in place of a password.
pub(super) fn hash_of(password: &str) -> &'static str {
    static HASHES: LazyLock<[String; 2]> = LazyLock::new(|| {
        let hash = |password| bcrypt::hash_with_salt(password, BCRYPT_COST, [7; 16]);
        PASSWORDS.map(|password| hash(password).map(|hash| hash.to_string()).unwrap_or_default())
    });
    PASSWORDS.iter().position(|known| *known == password).map_or("", |at| &HASHES[at])
}

fn password(hash: &str) -> Password {
    let sent = PASSWORDS.into_iter().find(|text| hash_of(text) == hash);
    let text =
        sent.or_else(|| PASSWORDS.into_iter().find(|text| bcrypt::verify(text, hash).unwrap_or(false)));
    Password { text: text.unwrap_or_default(), is_hashed: true }
}

pub(super) fn caller(caller: command::Caller) -> Caller {
    match caller {
        command::Caller::Anonymous => Caller::Anonymous,
        command::Caller::Unknown => Caller::InvalidToken,
        command::Caller::User { name, since } => Caller::User { name: name.to_string(), since },
        command::Caller::Cluster => Caller::Cluster,
    }
}

fn lease(lease: Option<LeaseId>) -> i64 {
    lease.map_or(0, |lease| lease.get() as i64)
}

pub(super) fn pair(pair: &KeyValue) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: pair.key.clone(),
        create_revision: pair.create_revision as i64,
        mod_revision: pair.mod_revision as i64,
        version: pair.version as i64,
        value: pair.value.clone(),
        lease: lease(pair.lease),
    }
}

/// A pair of etcd's API in the store's terms.
pub fn native_pair(pair: mvccpb::KeyValue) -> KeyValue {
    KeyValue {
        key: pair.key,
        value: pair.value,
        create_revision: pair.create_revision.cast_unsigned(),
        mod_revision: pair.mod_revision.cast_unsigned(),
        version: pair.version.cast_unsigned(),
        lease: LeaseId::new(pair.lease.cast_unsigned()),
    }
}

/// The same for an event. Fails if its type does not fit its pair.
pub fn native_event(event: mvccpb::Event) -> Result<WatchEvent, String> {
    let is_deletion = event.r#type() == mvccpb::event::EventType::Delete;
    let event =
        WatchEvent { kv: native_pair(event.kv.unwrap_or_default()), prev_kv: event.prev_kv.map(native_pair) };
    if event.is_deletion() == is_deletion {
        Ok(event)
    } else {
        Err(format!("{:?} has the wrong type", event.kv))
    }
}

/// A read of the newest revision. Of the filters, the clients use only one.
pub(super) fn range(range: &Range) -> pb::RangeRequest {
    let (key, range_end) = bounds(range.range.clone());
    let order = range.order.direction.map_or(SortOrder::None, |direction| match direction {
        Direction::Ascending => SortOrder::Ascend,
        Direction::Descending => SortOrder::Descend,
    });
    let target = match range.order.by {
        OrderBy::Key => SortTarget::Key,
        OrderBy::Version => SortTarget::Version,
        OrderBy::CreateRevision => SortTarget::Create,
        OrderBy::ModRevision => SortTarget::Mod,
        OrderBy::Value => SortTarget::Value,
    };
    pb::RangeRequest {
        key,
        range_end,
        limit: range.limit as i64,
        sort_order: order.into(),
        sort_target: target.into(),
        keys_only: range.keys_only,
        count_only: range.count_only,
        min_mod_revision: range.filter.mod_revision_min as i64,
        ..Default::default()
    }
}

/// A grant in which the store chooses the id has the lease 0.
pub(super) fn request(operation: Operation) -> Request {
    match operation {
        Operation::Put(request) => Request::Put(put(request)),
        Operation::Update(request) => Request::Put(update(request)),
        Operation::DeleteRange(request) => Request::Delete(delete(request)),
        Operation::Txn(request) => Request::Txn(txn(request)),
        Operation::Compact { revision } => Request::Compact { revision: revision as i64 },
        Operation::GrantLease { lease: id, ttl_ms } => {
            Request::Grant { lease: lease(id), ttl: (ttl_ms / 1_000) as i64 }
        }
        Operation::RevokeLease { lease: id } => Request::Revoke { lease: lease(Some(id)) },
        Operation::Auth(request) => Request::Change(change(request)),
        Operation::SetAlarm { member, is_on } => Request::Alarm { member, is_on },
    }
}

/// The fields `key` and `range_end`.
fn bounds(range: KeyRange) -> (Bytes, Bytes) {
    let open = Bytes::from_static(b"\0");
    match range {
        KeyRange::Key(key) => (key, Bytes::new()),
        KeyRange::From(key) => (key, open),
        KeyRange::HalfOpen { start, end } => (start, end),
        KeyRange::Prefix(prefix) => match prefix.iter().rposition(|byte| *byte < u8::MAX) {
            Some(at) => (prefix.clone(), [&prefix[..at], &[prefix[at] + 1]].concat().into()),
            None => (prefix, open),
        },
    }
}

fn put(Put { key, value, prev_kv, lease: id }: Put) -> pb::PutRequest {
    pb::PutRequest { key, value, prev_kv, lease: lease(id), ..Default::default() }
}

fn update(update: Update) -> pb::PutRequest {
    pb::PutRequest { ignore_value: update.keep_value, ignore_lease: update.keep_lease, ..put(update.put) }
}

fn delete(delete: DeleteRange) -> pb::DeleteRangeRequest {
    let (key, range_end) = bounds(delete.range);
    pb::DeleteRangeRequest { key, range_end, prev_kv: delete.prev_kv }
}

fn txn(request: Txn) -> pb::TxnRequest {
    let step = |step| match step {
        TxnOperation::Put(request) => Step::RequestPut(put(request)),
        TxnOperation::Update(request) => Step::RequestPut(update(request)),
        TxnOperation::DeleteRange(request) => Step::RequestDeleteRange(delete(request)),
        TxnOperation::Txn(request) => Step::RequestTxn(txn(*request)),
        // Only its keys and its revision can decide what the transaction does.
        TxnOperation::Range(range) => {
            let ((key, range_end), revision) = (bounds(range.range), range.revision.unwrap_or(0) as i64);
            Step::RequestRange(pb::RangeRequest {
                key,
                range_end,
                revision,
                count_only: true,
                ..Default::default()
            })
        }
    };
    let branch =
        |steps: Vec<_>| steps.into_iter().map(|it| pb::RequestOp { request: Some(step(it)) }).collect();
    let compare = request.compares.into_iter().map(compare).collect();
    pb::TxnRequest { compare, success: branch(request.success), failure: branch(request.failure) }
}

fn compare(compare: Compare) -> pb::Compare {
    let (key, range_end) = bounds(compare.range);
    let result = match compare.relation {
        Relation::Equal => CompareResult::Equal,
        Relation::NotEqual => CompareResult::NotEqual,
        Relation::Greater => CompareResult::Greater,
        Relation::Less => CompareResult::Less,
    };
    let signed = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
    let (target, operand) = match compare.target {
        CompareTarget::Value(value) => (Target::Value, TargetUnion::Value(value)),
        CompareTarget::Version(number) => (Target::Version, TargetUnion::Version(signed(number))),
        CompareTarget::CreateRevision(number) => {
            (Target::Create, TargetUnion::CreateRevision(signed(number)))
        }
        CompareTarget::ModRevision(number) => (Target::Mod, TargetUnion::ModRevision(signed(number))),
        CompareTarget::Lease(id) => (Target::Lease, TargetUnion::Lease(lease(id))),
    };
    pb::Compare { result: result.into(), target: target.into(), key, range_end, target_union: Some(operand) }
}

pub(super) fn permission(permission: Permission) -> authpb::Permission {
    let (key, range_end) = bounds(permission.range);
    let access = match permission.access {
        Access::Read => Type::Read,
        Access::Write => Type::Write,
        Access::ReadWrite => Type::Readwrite,
    };
    authpb::Permission { perm_type: access.into(), key, range_end }
}

fn change(change: AuthChange) -> UsersChange {
    match change {
        AuthChange::Enable { .. } => UsersChange::Enable,
        AuthChange::Disable => UsersChange::Disable,
        AuthChange::AddUser { name, password: hash } => {
            UsersChange::AddUser { name, password: hash.as_deref().map(password) }
        }
        AuthChange::DeleteUser { name } => UsersChange::DeleteUser { name },
        AuthChange::ChangePassword { name, password: hash } => {
            UsersChange::ChangePassword { name, password: password(&hash) }
        }
        AuthChange::GrantRole { user, role } => UsersChange::GrantRole { user, role },
        AuthChange::RevokeRole { user, role } => UsersChange::RevokeRole { user, role },
        AuthChange::AddRole { name } => UsersChange::AddRole { name },
        AuthChange::DeleteRole { name } => UsersChange::DeleteRole { name },
        AuthChange::GrantPermission { role, permission: granted } => {
            UsersChange::GrantPermission { role, permission: permission(granted) }
        }
        AuthChange::RevokePermission { role, range } => {
            let (key, range_end) = bounds(range);
            UsersChange::RevokePermission { role, key, range_end }
        }
    }
}

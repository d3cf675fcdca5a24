//! Carries out the requests that etcd has in its log, but not yet in its database.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::path::Path;

use bytes::Bytes;
use kv::Sequel;
use kv::backup::{BackupError, Version};
use kv::command::{
    AuthChange, Caller, KeyRange, LeaseId, Operation, Put, Refusal, Txn, TxnOperation, Update,
};
use prost::Message;
use raft::disk::SharedDisk;
use tonic::Status;

use super::import::{Import, Survey, unusable};
use super::wal::Entry;
use crate::messages::convert;
use crate::proto::etcdserverpb::{self as pb, alarm_request::AlarmAction};

/// The parts of etcd's `InternalRaftRequest` that can change keys, leases or users.
#[derive(Message)]
struct Request {
    #[prost(message, optional, tag = "100")]
    sender: Option<Sender>,
    #[prost(
        oneof = "Body",
        tags = "4, 5, 6, 7, 8, 9, 10, 1000, 1011, 1100, 1101, 1103, 1104, 1105, 1200, 1201, 1203, 1204"
    )]
    body: Option<Body>,
}

#[derive(Message)]
struct Sender {
    #[prost(string, tag = "2")]
    user: String,
    #[prost(uint64, tag = "3")]
    auth_revision: u64,
}

#[derive(prost::Oneof)]
enum Body {
    #[prost(message, tag = "4")]
    Put(pb::PutRequest),
    #[prost(message, tag = "5")]
    Delete(pb::DeleteRangeRequest),
    #[prost(message, tag = "6")]
    Txn(pb::TxnRequest),
    #[prost(message, tag = "7")]
    Compact(pb::CompactionRequest),
    #[prost(message, tag = "8")]
    Grant(pb::LeaseGrantRequest),
    #[prost(message, tag = "9")]
    Revoke(pb::LeaseRevokeRequest),
    #[prost(message, tag = "10")]
    Alarm(pb::AlarmRequest),
    #[prost(message, tag = "1000")]
    Enable(pb::AuthEnableRequest),
    #[prost(message, tag = "1011")]
    Disable(pb::AuthDisableRequest),
    #[prost(message, tag = "1100")]
    AddUser(pb::AuthUserAddRequest),
    #[prost(message, tag = "1101")]
    DeleteUser(pb::AuthUserDeleteRequest),
    #[prost(message, tag = "1103")]
    ChangePassword(pb::AuthUserChangePasswordRequest),
    #[prost(message, tag = "1104")]
    GrantRole(pb::AuthUserGrantRoleRequest),
    #[prost(message, tag = "1105")]
    RevokeRole(pb::AuthUserRevokeRoleRequest),
    #[prost(message, tag = "1200")]
    AddRole(pb::AuthRoleAddRequest),
    #[prost(message, tag = "1201")]
    DeleteRole(pb::AuthRoleDeleteRequest),
    #[prost(message, tag = "1203")]
    GrantPermission(pb::AuthRoleGrantPermissionRequest),
    #[prost(message, tag = "1204")]
    RevokePermission(pb::AuthRoleRevokePermissionRequest),
}

/// etcd 3.4 logs the password itself, and later versions its hash.
fn password_hash(password: &str, hashed: &str, secret: &[u8]) -> Result<String, Status> {
    if !hashed.is_empty() {
        return crate::services::passwords::decode_hash(hashed);
    }
    let salt = super::key_hash(&[secret, password.as_bytes()].concat())
        .to_le_bytes()
        .repeat(2)
        .try_into()
        .unwrap_or_default();
    let hash = bcrypt::hash_with_salt(password, kv::auth::AuthSettings::default().bcrypt_cost(), salt);
    hash.map(|hash| hash.to_string()).map_err(|error| Status::invalid_argument(error.to_string()))
}

fn auth_change(body: Body, secret: &Bytes) -> Result<Option<AuthChange>, Status> {
    Ok(Some(match body {
        Body::Enable(_) => AuthChange::Enable { secret: secret.clone() },
        Body::Disable(_) => AuthChange::Disable,
        Body::AddUser(it) if it.options.is_some_and(|options| options.no_password) => {
            AuthChange::AddUser { name: it.name, password: None }
        }
        Body::AddUser(it) => AuthChange::AddUser {
            password: Some(password_hash(&it.password, &it.hashed_password, secret)?),
            name: it.name,
        },
        Body::DeleteUser(it) => AuthChange::DeleteUser { name: it.name },
        Body::ChangePassword(it) if it.password.is_empty() && it.hashed_password.is_empty() => {
            AuthChange::ChangePassword { name: it.name, password: String::new() }
        }
        Body::ChangePassword(it) => AuthChange::ChangePassword {
            password: password_hash(&it.password, &it.hashed_password, secret)?,
            name: it.name,
        },
        Body::GrantRole(it) => AuthChange::GrantRole { user: it.user, role: it.role },
        Body::RevokeRole(it) => AuthChange::RevokeRole { user: it.name, role: it.role },
        Body::AddRole(it) => AuthChange::AddRole { name: it.name },
        Body::DeleteRole(it) => AuthChange::DeleteRole { name: it.role },
        Body::GrantPermission(it) => {
            AuthChange::GrantPermission { role: it.name, permission: convert::permission(it.perm)? }
        }
        Body::RevokePermission(it) => AuthChange::RevokePermission {
            role: it.role,
            range: convert::permitted_range(it.key, it.range_end)?,
        },
        _ => return Ok(None),
    }))
}

/// `None` if the request changes nothing.
fn operation(body: Body, secret: &Bytes) -> Result<Option<Operation>, Status> {
    Ok(match body {
        Body::Put(put) => Some(convert::put(put)?),
        Body::Delete(delete) => Some(Operation::DeleteRange(convert::delete(delete)?)),
        Body::Txn(txn) => Some(Operation::Txn(convert::txn(txn)?)),
        Body::Compact(compact) => Some(Operation::Compact { revision: convert::number(compact.revision) }),
        Body::Grant(grant) if grant.ttl > 9_000_000_000 => None,
        Body::Grant(grant) => {
            let ttl_ms = convert::number(grant.ttl).max(2) * 1_000;
            convert::lease(grant.id).map(|lease| Operation::GrantLease { lease: Some(lease), ttl_ms })
        }
        Body::Revoke(revoke) => convert::lease(revoke.id).map(|lease| Operation::RevokeLease { lease }),
        Body::Alarm(alarm) => match (alarm.action(), alarm.alarm()) {
            (AlarmAction::Get, _) | (_, pb::AlarmType::None) => None,
            (action, pb::AlarmType::Nospace) => {
                Some(Operation::SetAlarm { member: alarm.member_id, is_on: action == AlarmAction::Activate })
            }
            _ => return Err(Status::data_loss("it raises or clears the alarm CORRUPT")),
        },
        other => auth_change(other, secret)?.map(Operation::Auth),
    })
}

/// The keys whose current versions can decide what the operations do.
#[derive(Default)]
struct Needed {
    keys: BTreeSet<Bytes>,
    ranges: Vec<KeyRange>,
    leases: BTreeSet<LeaseId>,
}

impl Needed {
    fn range(&mut self, range: &KeyRange) {
        match range {
            KeyRange::Key(key) => _ = self.keys.insert(key.clone()),
            _ if self.ranges.contains(range) => {}
            _ => self.ranges.push(range.clone()),
        }
    }

    fn put(&mut self, put: &Put) {
        self.keys.insert(put.key.clone());
        self.leases.extend(put.lease);
    }

    fn txn(&mut self, txn: &Txn) {
        txn.compares.iter().for_each(|compare| self.range(&compare.range));
        for step in txn.success.iter().chain(&txn.failure) {
            match step {
                TxnOperation::Put(put) | TxnOperation::Update(Update { put, .. }) => self.put(put),
                TxnOperation::DeleteRange(delete) => self.range(&delete.range),
                TxnOperation::Txn(nested) => self.txn(nested),
                TxnOperation::Range(_) => {}
            }
        }
    }

    fn add(&mut self, operation: &Operation) {
        match operation {
            Operation::Put(put) | Operation::Update(Update { put, .. }) => self.put(put),
            Operation::DeleteRange(delete) => self.range(&delete.range),
            Operation::Txn(txn) => self.txn(txn),
            Operation::RevokeLease { lease } => _ = self.leases.insert(*lease),
            _ => {}
        }
    }

    /// Their current versions, in order.
    fn find(
        &self,
        versions: impl Iterator<Item = Result<Version, BackupError>>,
    ) -> Result<Vec<Version>, BackupError> {
        let mut current = BTreeMap::new();
        for version in versions {
            let mut version = version?;
            let key = &version.kv.key;
            let is_named = self.keys.contains(key) || self.ranges.iter().any(|range| range.contains(key));
            if version.kv.version > 0
                && (is_named || version.kv.lease.is_some_and(|lease| self.leases.contains(&lease)))
            {
                // Copies, because each would keep its whole page.
                (version.kv.key, version.kv.value) = (key.to_vec().into(), version.kv.value.to_vec().into());
                current.insert(version.kv.key.clone(), version);
            } else {
                current.remove(key);
            }
        }
        let mut current: Vec<_> = current.into_values().collect();
        current.sort_by_key(|version| (version.kv.mod_revision, version.order));
        Ok(current)
    }
}

/// Whether etcd refuses an entry of its log for this reason too. Its older releases check no permissions in a nested transaction.
const fn is_shared_with_etcd(refusal: &Refusal, is_nested: bool) -> bool {
    match refusal {
        Refusal::DuplicateKey { .. } | Refusal::Unreadable { .. } => false,
        Refusal::Auth(_) => !is_nested,
        _ => true,
    }
}

fn has_nested_transaction(operation: &Operation) -> bool {
    let Operation::Txn(txn) = operation else { return false };
    txn.success.iter().chain(&txn.failure).any(|step| matches!(step, TxnOperation::Txn(_)))
}

/// The operations that raise the alarms of the database again. An alarm decides whether etcd has refused a later entry.
fn raised_alarms(import: &Import) -> Result<Vec<Operation>, BackupError> {
    let mut operations = Vec::new();
    for alarm in import.read("alarm", |pair| pb::AlarmMember::decode(pair.key).ok())? {
        let alarm = alarm?;
        if alarm.alarm() == pb::AlarmType::Corrupt {
            let why = "etcd has the alarm CORRUPT, so its members differ; choose one, and clear the alarm";
            return Err(unusable(import.path(), why.to_owned()));
        }
        operations.push(Operation::SetAlarm { member: alarm.member_id, is_on: true });
    }
    Ok(operations)
}

/// Brings the survey's state up to the end of the log. Returns the new versions.
pub(super) fn replay(
    import: &Import,
    survey: &mut Survey,
    entries: &[Entry],
    (disk, scratch): (&SharedDisk, &Path),
) -> Result<Vec<Version>, BackupError> {
    let failed = |why: String| unusable(import.path(), why);
    let mut needed = Needed::default();
    let mut requests: Vec<_> = raised_alarms(import)?.into_iter().map(|alarm| (0, None, alarm)).collect();
    let unlike_etcd = |index: u64, why: &dyn Display| {
        failed(format!(
            "raftkv cannot carry out entry {index} of the log as etcd does: {why}. Start etcd once, and stop it; its database then \
             has that entry"
        ))
    };
    // etcd reads what is not a request of its third API as one of the second, which changes no key of the third.
    for entry in entries.iter().filter(|entry| entry.kind == 0) {
        let Ok(Request { sender, body: Some(body) }) = Request::decode(&*entry.data) else { continue };
        // etcd checks the form of these before they reach its log, and that of the others only when it carries them out.
        let is_well_formed = matches!(body, Body::Put(_) | Body::Delete(_) | Body::Txn(_) | Body::Alarm(_));
        match operation(body, &import.secret) {
            Ok(Some(operation)) => {
                kv::limits::check_keys(&operation).map_err(|error| unlike_etcd(entry.index, &error))?;
                needed.add(&operation);
                requests.push((entry.index, Some(sender.unwrap_or_default()), operation));
            }
            Err(status) if is_well_formed => return Err(unlike_etcd(entry.index, &status.message())),
            Ok(None) | Err(_) => {}
        }
    }
    if requests.iter().all(|(_, sender, _)| sender.is_none()) {
        return Ok(Vec::new());
    }
    let current = needed.find(import.restored_versions(survey)?)?;
    let mut sequel = Sequel::new(disk.clone(), scratch, &survey.state, current)
        .map_err(|error| failed(error.to_string()))?;
    let mut auth_revision = survey.state.auth.reported_revision();
    for (index, sender, operation) in requests {
        let is_checked = !matches!(
            operation,
            Operation::Compact { .. } | Operation::GrantLease { .. } | Operation::SetAlarm { .. }
        );
        let caller = match sender.filter(|_| is_checked && sequel.auth().is_enabled()) {
            None => Caller::Cluster,
            Some(sender)
                if sender.auth_revision < auth_revision && !matches!(operation, Operation::Auth(_)) =>
            {
                Caller::Unknown
            }
            Some(sender) => sequel.auth().caller(&sender.user).unwrap_or(Caller::Unknown),
        };
        // To enable authentication is the only change that etcd does not count.
        let (before, counts) =
            (sequel.auth().revision(), !matches!(operation, Operation::Auth(AuthChange::Enable { .. })));
        let is_nested = has_nested_transaction(&operation);
        let refusal = kv::internal::operate_in_sequel(&mut sequel, &caller, operation);
        if let Some(refusal) = refusal.map_err(|error| failed(error.to_string()))?
            && !is_shared_with_etcd(&refusal, is_nested)
        {
            return Err(unlike_etcd(index, &refusal));
        }
        auth_revision += u64::from(counts && sequel.auth().revision() > before);
    }
    let versions = sequel.finish(&mut survey.state).map_err(|error| failed(error.to_string()))?;
    kv::internal::set_reported_revision(&mut survey.state.auth, auth_revision);
    Ok(versions)
}

//! The model of users, roles and permissions.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use etcd::proto::authpb::Permission;
use etcd::proto::authpb::permission::Type;
use etcd::proto::etcdserverpb::request_op::Request as Step;
use etcd::proto::etcdserverpb::{self as pb};

use super::keys::Keys;
use super::message::{Error, Needs, Request, Response, UsersChange, UsersQuery, steps};

pub(super) const ROOT: &str = "root";

const NO_SUCH_USER: Error = Error::precondition("user name not found");
const NO_SUCH_ROLE: Error = Error::precondition("role name not found");
const INVALID_CHANGE: Error = Error::invalid("invalid auth management");

/// Who a member takes the sender of a request for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Caller {
    Anonymous,
    InvalidToken,
    /// The name in its certificate is no user's.
    Stranger,
    User {
        name: String,
        since: u64,
    },
    Cluster,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Users {
    /// Counts the changes, from 1.
    pub(super) revision: u64,
    /// The revision that enabled authentication, while it is enabled. Tokens are valid only within one such period.
    pub(super) enabled_at: Option<u64>,
    pub(super) users: BTreeMap<String, User>,
    /// Permissions are in the order of their first keys.
    pub(super) roles: BTreeMap<String, Vec<Permission>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct User {
    pub(super) password: Option<&'static str>,
    /// The revision that set the password.
    pub(super) since: u64,
    pub(super) roles: BTreeSet<String>,
}

impl Users {
    /// What `caller` may do, for a report.
    pub(super) fn show_rights(&self, caller: &Caller) -> String {
        if self.enabled_at.is_none() {
            return "authentication is disabled".to_owned();
        }
        let Caller::User { name, .. } = caller else { return format!("{caller:?} is no user") };
        let Some(user) = self.users.get(name) else { return format!("there is no user {name}") };
        let mut text = format!("{name} has a password since {}", user.since);
        if user.roles.is_empty() {
            text += ", and no role";
        }
        for role in &user.roles {
            let permissions = self.roles.get(role).map_or(&[][..], Vec::as_slice);
            text += &format!("; the role {role}: {}", show_permissions(permissions));
        }
        text
    }
}

/// For example `[Read "a", Write "b".."c"]`.
pub(super) fn show_permissions(permissions: &[Permission]) -> String {
    let mut shown = Vec::new();
    for permission in permissions {
        let mut text = format!("{:?} \"{}\"", permission.perm_type(), permission.key.escape_ascii());
        if !permission.range_end.is_empty() {
            text += &format!("..\"{}\"", permission.range_end.escape_ascii());
        }
        shown.push(text);
    }
    format!("[{}]", shown.join(", "))
}

impl Default for Users {
    fn default() -> Self {
        Self { revision: 1, enabled_at: None, users: BTreeMap::new(), roles: BTreeMap::new() }
    }
}

/// The first key after a range; `None` if it has no end.
fn end_of(key: &[u8], range_end: &[u8]) -> Option<Vec<u8>> {
    match range_end {
        [] => Some([key, &[0]].concat()),
        [0] => None,
        end => Some(end.to_vec()),
    }
}

fn is_empty(key: &[u8], range_end: &[u8]) -> bool {
    end_of(key, range_end).is_some_and(|end| *end <= *key)
}

impl Users {
    /// The user whose roles limit the caller. `None` if it may do everything.
    pub(super) fn limits(&self, caller: &Caller) -> Result<Option<&User>, Error> {
        match caller {
            _ if self.enabled_at.is_none() => Ok(None),
            Caller::Cluster => Ok(None),
            Caller::Anonymous => Err(Error::NO_USER),
            Caller::InvalidToken => Err(Error::INVALID_TOKEN),
            Caller::Stranger => Err(Error::DENIED),
            Caller::User { name, since } => match self.users.get(name) {
                Some(user) if user.since == *since => Ok((!user.roles.contains(ROOT)).then_some(user)),
                _ => Err(Error::INVALID_TOKEN),
            },
        }
    }

    pub(super) fn require_root(&self, caller: &Caller) -> Result<(), Error> {
        self.limits(caller)?.map_or(Ok(()), |_| Err(Error::DENIED))
    }

    /// Refuses a request unless the caller has the right. `keys` tell which keys a lease has.
    pub(super) fn authorize(&self, caller: &Caller, request: &Request, keys: &Keys) -> Result<(), Error> {
        if request.needs_no_user() {
            return Ok(());
        }
        let Some(user) = self.limits(caller)? else { return Ok(()) };
        let permissions = user.roles.iter().filter_map(|role| self.roles.get(role)).flatten().collect();
        let rights = Rights { permissions, keys };
        let is_allowed = match request {
            Request::Range(range) => rights.cover(Type::Read, &range.key, &range.range_end),
            Request::Watch(watch) => rights.cover(Type::Read, &watch.key, &watch.range_end),
            Request::Put(put) => rights.allow_put(put),
            Request::Delete(delete) => rights.allow_delete(delete),
            Request::Txn(txn) => rights.allow_txn(txn),
            Request::Revoke { lease } | Request::KeepAlive { lease } => {
                rights.cover_lease(Type::Write, *lease)
            }
            Request::TimeToLive { lease, keys } => !keys || rights.cover_lease(Type::Read, *lease),
            Request::Leases => keys.values().all(|pair| rights.cover_lease(Type::Read, pair.lease)),
            Request::Query(UsersQuery::User { name }) => {
                matches!(caller, Caller::User { name: own, .. } if own == name)
            }
            Request::Query(UsersQuery::Role { name }) => user.roles.contains(name),
            Request::Grant { .. } | Request::Login { .. } => true,
            Request::Admin { needs, .. } => *needs == Needs::User,
            Request::Compact { .. } | Request::Alarm { .. } | Request::Change(_) | Request::Query(_) => false,
        };
        if is_allowed { Ok(()) } else { Err(Error::DENIED) }
    }

    /// The user who logs in with this password.
    pub(super) fn login(&self, name: &str, password: &str) -> Result<&User, Error> {
        self.enabled_at.ok_or(Error::precondition("authentication is not enabled"))?;
        let user =
            self.users.get(name).filter(|user| !password.is_empty() && user.password == Some(password));
        user.ok_or(Error::invalid("authentication failed, invalid user ID or password"))
    }

    pub(super) fn query(&self, query: &UsersQuery) -> Result<Response, Error> {
        Ok(match query {
            UsersQuery::Status => {
                // etcd does not count the change that enables authentication.
                let is_enabled = self.enabled_at.is_some();
                Response::Status { is_enabled, revision: self.revision - u64::from(is_enabled) }
            }
            UsersQuery::Users => Response::Names(self.users.keys().cloned().collect()),
            UsersQuery::Roles => Response::Names(self.roles.keys().cloned().collect()),
            UsersQuery::User { name } => {
                Response::Names(self.users.get(name).ok_or(NO_SUCH_USER)?.roles.iter().cloned().collect())
            }
            UsersQuery::Role { name } => {
                let permissions = self.roles.get(name).ok_or(NO_SUCH_ROLE)?.clone();
                let all =
                    Permission { perm_type: Type::Readwrite.into(), key: "".into(), range_end: "\0".into() };
                Response::Permissions(if name == ROOT { vec![all] } else { permissions })
            }
        })
    }

    /// The users after a change.
    pub(super) fn after(&self, change: &UsersChange) -> Result<Self, Error> {
        let mut next = self.clone();
        next.change(change)?;
        // Granting a permission again counts as a change.
        if next != *self || matches!(change, UsersChange::GrantPermission { .. }) {
            next.revision += 1;
        }
        Ok(next)
    }

    fn change(&mut self, change: &UsersChange) -> Result<(), Error> {
        let (since, is_enabled) = (self.revision + 1, self.enabled_at.is_some());
        let refuse_if = |is_refused: bool, error| if is_refused { Err(error) } else { Ok(()) };
        let keep_root = |name: &str| refuse_if(is_enabled && name == ROOT, INVALID_CHANGE);
        match change {
            UsersChange::Enable => {
                let root = self.users.get(ROOT).ok_or(Error::precondition("root user does not exist"))?;
                refuse_if(
                    !root.roles.contains(ROOT),
                    Error::precondition("root user does not have root role"),
                )?;
                self.enabled_at.get_or_insert(since);
            }
            UsersChange::Disable => self.enabled_at = None,
            UsersChange::AddUser { name, password } => {
                refuse_if(name.is_empty(), Error::NO_USER)?;
                let user = User { password: password.map(|it| it.text), since, roles: BTreeSet::new() };
                let exists = self.users.insert(name.clone(), user).is_some();
                refuse_if(exists, Error::precondition("user name already exists"))?;
            }
            UsersChange::DeleteUser { name } => {
                keep_root(name)?;
                self.users.remove(name).ok_or(NO_SUCH_USER)?;
            }
            UsersChange::ChangePassword { name, password } => {
                let user = self.users.get_mut(name).ok_or(NO_SUCH_USER)?;
                (user.password, user.since) = (user.password.and(Some(password.text)), since);
            }
            UsersChange::GrantRole { user, role } => {
                self.users.get_mut(user).ok_or(NO_SUCH_USER)?.roles.insert(role.clone());
                refuse_if(role != ROOT && !self.roles.contains_key(role), NO_SUCH_ROLE)?;
            }
            UsersChange::RevokeRole { user, role } => {
                keep_root(user).or_else(|error| refuse_if(role == ROOT, error))?;
                let had_role = self.users.get_mut(user).ok_or(NO_SUCH_USER)?.roles.remove(role);
                refuse_if(!had_role, Error::precondition("role is not granted to the user"))?;
            }
            UsersChange::AddRole { name } => {
                refuse_if(name.is_empty(), Error::invalid("role name is empty"))?;
                let exists = self.roles.insert(name.clone(), Vec::new()).is_some();
                refuse_if(exists, Error::precondition("role name already exists"))?;
            }
            UsersChange::DeleteRole { name } => {
                keep_root(name)?;
                self.roles.remove(name).ok_or(NO_SUCH_ROLE)?;
                self.users.values_mut().for_each(|user| user.roles.retain(|role| role != name));
            }
            UsersChange::GrantPermission { role, permission: new } => {
                refuse_if(new.key.is_empty() || is_empty(&new.key, &new.range_end), INVALID_CHANGE)?;
                let permissions = self.roles.get_mut(role).ok_or(NO_SUCH_ROLE)?;
                match permissions.iter_mut().find(|old| old.key == new.key && old.range_end == new.range_end)
                {
                    Some(old) => old.perm_type = new.perm_type,
                    None => permissions.push(new.clone()),
                }
                permissions.sort_by_key(|permission| permission.key.clone());
            }
            UsersChange::RevokePermission { role, key, range_end } => {
                let permissions = self.roles.get_mut(role).ok_or(NO_SUCH_ROLE)?;
                let at = permissions.iter().position(|old| old.key == key && old.range_end == range_end);
                permissions.remove(at.ok_or(Error::precondition("permission is not granted to the role"))?);
            }
        }
        Ok(())
    }
}

/// What a user without the role `root` may do with keys.
struct Rights<'a> {
    permissions: Vec<&'a Permission>,
    keys: &'a Keys,
}

impl Rights<'_> {
    /// Walks from the start of the range to its end, from one permission to the next. A range that ends before its start
    /// needs all keys from its start on.
    fn cover(&self, access: Type, key: &Bytes, range_end: &[u8]) -> bool {
        let end = end_of(key, range_end).filter(|_| !is_empty(key, range_end));
        let mut at = key.to_vec();
        while end.as_ref().is_none_or(|end| at < *end) {
            let granted =
                self.permissions.iter().filter(|it| [access, Type::Readwrite].contains(&it.perm_type()));
            let mut ends = granted.filter(|it| it.key <= at).map(|it| end_of(&it.key, &it.range_end));
            match ends.find(|end| end.as_ref().is_none_or(|end| at < *end)) {
                Some(Some(end)) => at = end,
                Some(None) => return true,
                None => return false,
            }
        }
        true
    }

    fn cover_lease(&self, access: Type, lease: i64) -> bool {
        let mut leased = self.keys.values().filter(|pair| pair.lease == lease);
        lease == 0 || leased.all(|pair| self.cover(access, &pair.key, &[]))
    }

    fn allow_put(&self, put: &pb::PutRequest) -> bool {
        self.cover(Type::Write, &put.key, &[])
            && (!put.prev_kv || self.cover(Type::Read, &put.key, &[]))
            && self.cover_lease(Type::Write, put.lease)
    }

    fn allow_delete(&self, delete: &pb::DeleteRangeRequest) -> bool {
        let cover = |access| self.cover(access, &delete.key, &delete.range_end);
        cover(Type::Write) && (!delete.prev_kv || cover(Type::Read))
    }

    fn allow_txn(&self, txn: &pb::TxnRequest) -> bool {
        txn.compare.iter().all(|compare| self.cover(Type::Read, &compare.key, &compare.range_end))
            && steps(txn).all(|step| match step {
                Step::RequestRange(range) => self.cover(Type::Read, &range.key, &range.range_end),
                Step::RequestPut(put) => self.allow_put(put),
                Step::RequestDeleteRange(delete) => self.allow_delete(delete),
                Step::RequestTxn(txn) => self.allow_txn(txn),
            })
    }
}

//! Users, roles and permissions. They are part of the replicated state, like keys.
//!
//! The rules are etcd's. Authentication is disabled at first, and everyone may do everything. Once it is enabled, a
//! request needs a user, and the user needs a role with a permission for the keys. The role `root` allows everything.
//!
//! A client proves who it is once, with a password, and gets a token that every member can check.

#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing))]

mod issuer;
mod rights;
mod rules;
mod settings;
#[cfg(test)]
pub(crate) mod tests;
mod token;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::command::{AuthChange, AuthError, Caller, KeyRange, Permission};

pub(crate) use issuer::as_issued;
pub use issuer::{IssuedClaims, TokenIssuer};
pub use rights::Rights;
pub use rules::Rule;
pub use settings::{AuthSettings, TokenTtl};
pub(crate) use token::Audience;

/// The user without whom authentication cannot be enabled, and the role that allows everything.
pub const ROOT: &str = "root";

/// All users and roles.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Auth {
    is_enabled: bool,
    revision: u64,
    /// Signs tokens. Empty while authentication is disabled.
    secret: Bytes,
    users: BTreeMap<String, User>,
    roles: BTreeMap<String, Role>,
}

/// A user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    password: Option<String>,
    /// The auth revision at which the user got the password.
    since: u64,
    roles: BTreeSet<String>,
}

/// A role.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Role {
    /// Sorted by the first key.
    permissions: Vec<Permission>,
}

impl User {
    /// The hash of the password, if the user has one.
    #[must_use]
    pub fn password(&self) -> Option<&str> {
        self.password.as_deref()
    }

    /// The names of the user's roles, in order.
    #[must_use]
    pub const fn roles(&self) -> &BTreeSet<String> {
        &self.roles
    }
}

impl Role {
    /// The permissions, in the order of their first keys.
    #[must_use]
    pub fn permissions(&self) -> &[Permission] {
        &self.permissions
    }
}

impl Default for Auth {
    fn default() -> Self {
        // Clients of etcd take revision 0 for "none".
        Self {
            is_enabled: false,
            revision: 1,
            secret: Bytes::new(),
            users: BTreeMap::new(),
            roles: BTreeMap::new(),
        }
    }
}

/// The first key of a range.
const fn start(range: &KeyRange) -> &Bytes {
    match range {
        KeyRange::Key(start)
        | KeyRange::Prefix(start)
        | KeyRange::HalfOpen { start, .. }
        | KeyRange::From(start) => start,
    }
}

fn is_valid(range: &KeyRange) -> bool {
    match range {
        KeyRange::HalfOpen { start, end } => !start.is_empty() && start < end,
        KeyRange::Prefix(_) => true,
        KeyRange::Key(start) | KeyRange::From(start) => !start.is_empty(),
    }
}

impl Auth {
    /// Whether requests need a user.
    #[must_use]
    pub const fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Grows with every change of users and roles.
    #[must_use]
    pub const fn revision(&self) -> u64 {
        self.revision
    }

    /// All users by name.
    #[must_use]
    pub const fn users(&self) -> &BTreeMap<String, User> {
        &self.users
    }

    /// All roles by name.
    #[must_use]
    pub const fn roles(&self) -> &BTreeMap<String, Role> {
        &self.roles
    }

    /// The caller for a user who has just logged in. Returns `None` if there is no such user.
    #[must_use]
    pub fn caller(&self, name: &str) -> Option<Caller> {
        let since = self.users.get(name)?.since;
        Some(Caller::User { name: name.into(), since })
    }

    /// The users and roles after some changes.
    ///
    /// # Errors
    /// A change is refused.
    pub fn after(changes: impl IntoIterator<Item = AuthChange>) -> Result<Arc<Self>, AuthError> {
        let mut auth = Arc::default();
        changes.into_iter().try_for_each(|change| Self::change(&mut auth, change))?;
        Ok(auth)
    }

    /// These users and roles after they were replaced by those of another store. Tokens stay valid unless the password differs.
    pub(crate) fn replaced_by(&self, mut new: Self) -> Self {
        new.revision = new.revision.max(self.revision + 1);
        for (name, user) in &mut new.users {
            let old = self.users.get(name).filter(|old| old.password == user.password);
            user.since = old.map_or(new.revision, |old| old.since);
        }
        if self.is_enabled && new.is_enabled {
            new.secret = self.secret.clone();
        }
        new
    }

    /// Enables authentication, as a copy does when its source begins to refuse strangers.
    ///
    /// The source has the user `root` with that role then. Its password is unknown, but a certificate can stand for it.
    pub(crate) fn enabled(mut self, secret: Bytes) -> Self {
        // Each is refused or does nothing if it is so already.
        let _ = self.carry_out(AuthChange::AddUser { name: ROOT.to_owned(), password: None });
        let _ = self.carry_out(AuthChange::GrantRole { user: ROOT.to_owned(), role: ROOT.to_owned() });
        Self { is_enabled: true, secret, ..self }
    }

    /// Makes a change. A refused one changes nothing.
    pub(crate) fn change(self: &mut Arc<Self>, change: AuthChange) -> Result<(), AuthError> {
        // Readers may still use the old state.
        let mut next = Self::clone(self);
        if next.carry_out(change)? {
            next.revision += 1;
            *self = Arc::new(next);
        }
        Ok(())
    }

    /// Returns whether anything has changed.
    fn carry_out(&mut self, change: AuthChange) -> Result<bool, AuthError> {
        match change {
            AuthChange::Enable { secret } => return self.enable(secret),
            AuthChange::Disable if !self.is_enabled => return Ok(false),
            AuthChange::Disable => (self.is_enabled, self.secret) = (false, Bytes::new()),
            AuthChange::AddUser { name, .. } if name.is_empty() => return Err(AuthError::UserEmpty),
            AuthChange::AddUser { name, .. } if self.users.contains_key(&name) => {
                return Err(AuthError::UserExists);
            }
            AuthChange::AddUser { name, password } => {
                let user = User { password, since: self.revision + 1, roles: BTreeSet::new() };
                self.users.insert(name, user);
            }
            AuthChange::DeleteUser { name } => {
                self.keep_root(&name)?;
                self.users.remove(&name).ok_or(AuthError::UserNotFound)?;
            }
            AuthChange::ChangePassword { name, password } => {
                let since = self.revision + 1;
                let user = self.user(&name)?;
                user.since = since;
                // A user who was added without a password never gets one, as in etcd.
                user.password = user.password.take().map(|_| password);
            }
            AuthChange::GrantRole { user, role } => {
                let is_role = role == ROOT || self.roles.contains_key(&role);
                let user = self.user(&user)?;
                if !is_role {
                    return Err(AuthError::RoleNotFound);
                }
                return Ok(user.roles.insert(role));
            }
            AuthChange::RevokeRole { user, role } => {
                if role == ROOT {
                    self.keep_root(&user)?;
                }
                if !self.user(&user)?.roles.remove(&role) {
                    return Err(AuthError::RoleNotGranted);
                }
            }
            AuthChange::AddRole { name } if name.is_empty() => return Err(AuthError::RoleEmpty),
            AuthChange::AddRole { name } if self.roles.contains_key(&name) => {
                return Err(AuthError::RoleExists);
            }
            AuthChange::AddRole { name } => _ = self.roles.insert(name, Role::default()),
            AuthChange::DeleteRole { name } => {
                self.keep_root(&name)?;
                self.roles.remove(&name).ok_or(AuthError::RoleNotFound)?;
                self.users.values_mut().for_each(|user| _ = user.roles.remove(&name));
            }
            AuthChange::GrantPermission { role, permission } => self.grant(&role, permission)?,
            AuthChange::RevokePermission { role, range } => {
                let permissions = &mut self.role(&role)?.permissions;
                let at = permissions.iter().position(|permission| permission.range == range);
                permissions.remove(at.ok_or(AuthError::PermissionNotGranted)?);
            }
        }
        Ok(true)
    }

    fn enable(&mut self, secret: Bytes) -> Result<bool, AuthError> {
        if self.is_enabled {
            return Ok(false);
        }
        let root = self.users.get(ROOT).ok_or(AuthError::RootUserNotFound)?;
        if !root.roles.contains(ROOT) {
            return Err(AuthError::RootRoleNotGranted);
        }
        (self.is_enabled, self.secret) = (true, secret);
        Ok(true)
    }

    /// Refuses to remove the user or the role `root` while authentication is enabled.
    fn keep_root(&self, name: &str) -> Result<(), AuthError> {
        if self.is_enabled && name == ROOT { Err(AuthError::InvalidChange) } else { Ok(()) }
    }

    fn user(&mut self, name: &str) -> Result<&mut User, AuthError> {
        self.users.get_mut(name).ok_or(AuthError::UserNotFound)
    }

    fn role(&mut self, name: &str) -> Result<&mut Role, AuthError> {
        self.roles.get_mut(name).ok_or(AuthError::RoleNotFound)
    }

    fn grant(&mut self, role: &str, new: Permission) -> Result<(), AuthError> {
        if !is_valid(&new.range) {
            return Err(AuthError::InvalidChange);
        }
        let permissions = &mut self.role(role)?.permissions;
        match permissions.iter_mut().find(|permission| permission.range == new.range) {
            Some(_) if raft::mutant!("regrant-ignored") => {}
            Some(permission) => permission.access = new.access,
            None => {
                let at =
                    permissions.partition_point(|permission| start(&permission.range) <= start(&new.range));
                permissions.insert(at, new);
            }
        }
        Ok(())
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        match postcard::to_extend(self, vec![FORMAT]) {
            Ok(bytes) => bytes,
            Err(error) => panic!("the users and roles cannot be encoded: {error}"),
        }
    }

    /// Decodes the output of `encode`. The error says what is wrong.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, String> {
        match bytes.split_first() {
            Some((&FORMAT, body)) => match postcard::take_from_bytes(body) {
                Ok((auth, [])) => Ok(auth),
                _ => Err("the users and roles are malformed".to_owned()),
            },
            Some((&format, _)) => Err(format!("the users and roles have the unknown format {format}")),
            None => Err("the users and roles are empty".to_owned()),
        }
    }
}

const FORMAT: u8 = 1;

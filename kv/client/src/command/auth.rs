//! Users, roles and permissions: the commands that change them, and the sender of a command.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::KeyRange;

/// The sender of a request. It is part of a command and checked when it is applied, so a permission that was revoked
/// does not hold for a command that was proposed before.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Caller {
    /// A client that has not said who it is. It may do everything while authentication is disabled, and nothing while
    /// it is enabled.
    #[default]
    Anonymous,
    /// A client with a token that is not valid, or no longer.
    Unknown,
    /// A user.
    User {
        /// The user's name.
        name: Arc<str>,
        /// The auth revision at which the user got the password that proved the name. So a new password ends the rights
        /// of everyone who has used the old one.
        since: u64,
    },
    /// The cluster itself. It may do everything.
    Cluster,
}

/// Changes users, roles, or whether they count. While authentication is enabled, only users with the role `root` may.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AuthChange {
    /// Enables authentication. Needs the user `root` with the role `root`.
    Enable {
        /// A new random secret that signs tokens. All earlier tokens become invalid.
        secret: Bytes,
    },
    /// Disables authentication: every client may do everything.
    Disable,
    /// Adds a user without roles.
    AddUser {
        /// The user's name.
        name: String,
        /// The hash of the password. A user without one cannot authenticate by password.
        password: Option<String>,
    },
    /// Removes a user.
    DeleteUser {
        /// The user's name.
        name: String,
    },
    /// Replaces the password of a user that has one.
    ChangePassword {
        /// The user's name.
        name: String,
        /// The hash of the new password.
        password: String,
    },
    /// Gives a user a role.
    GrantRole {
        /// The user's name.
        user: String,
        /// The role's name.
        role: String,
    },
    /// Takes a role from a user.
    RevokeRole {
        /// The user's name.
        user: String,
        /// The role's name.
        role: String,
    },
    /// Adds a role without permissions.
    AddRole {
        /// The role's name.
        name: String,
    },
    /// Removes a role, also from all users.
    DeleteRole {
        /// The role's name.
        name: String,
    },
    /// Gives a role a permission, in place of an earlier one for the same range.
    GrantPermission {
        /// The role's name.
        role: String,
        /// The permission.
        permission: Permission,
    },
    /// Takes the permission for exactly this range from a role.
    RevokePermission {
        /// The role's name.
        role: String,
        /// The keys.
        range: KeyRange,
    },
}

impl AuthChange {
    /// Whether the change adds something.
    pub(super) const fn grows(&self) -> bool {
        matches!(self, Self::AddUser { .. } | Self::AddRole { .. } | Self::GrantPermission { .. })
    }
}

/// Allows a role to use some keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permission {
    /// The keys.
    pub range: KeyRange,
    /// The kind of access.
    pub access: Access,
}

/// The kinds of access that a permission allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Access {
    /// Reading and watching.
    Read,
    /// Putting and deleting.
    Write,
    /// Both.
    ReadWrite,
}

impl Access {
    /// Whether this access allows everything that `other` does.
    #[must_use]
    pub const fn includes(self, other: Self) -> bool {
        matches!((self, other), (Self::ReadWrite, _) | (Self::Read, Self::Read) | (Self::Write, Self::Write))
    }
}

/// Why a request about users, or of a user, was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum AuthError {
    /// Authentication is enabled, and the request names no user; or a user without a name was to be added.
    #[error("the user's name is missing; authentication is enabled, so a request needs a user")]
    UserEmpty,
    /// The token is malformed or has expired, or the user has another password by now.
    #[error("the token is not valid any more; authenticate again")]
    InvalidToken,
    /// The user may not do this.
    #[error("permission denied")]
    PermissionDenied,
    /// There is no such user, or the password is wrong.
    #[error("authentication failed: the user or the password is wrong")]
    WrongPassword,
    /// Authentication is disabled, so nobody can authenticate.
    #[error("authentication is not enabled")]
    NotEnabled,
    /// Authentication cannot be enabled without a user who can disable it.
    #[error("the user `root` does not exist; add it first")]
    RootUserNotFound,
    /// The user `root` could not disable authentication.
    #[error("the user `root` does not have the role `root`; grant it first")]
    RootRoleNotGranted,
    /// The user exists.
    #[error("the user exists already")]
    UserExists,
    /// The user does not exist.
    #[error("the user does not exist")]
    UserNotFound,
    /// The role exists.
    #[error("the role exists already")]
    RoleExists,
    /// The role does not exist.
    #[error("the role does not exist")]
    RoleNotFound,
    /// A role needs a name.
    #[error("the role's name is empty")]
    RoleEmpty,
    /// The user does not have the role.
    #[error("the user does not have the role")]
    RoleNotGranted,
    /// The role has no permission for exactly this range.
    #[error("the role has no permission for this range")]
    PermissionNotGranted,
    /// The change would lock out everyone who can manage users, or the range of a permission is empty.
    #[error(
        "the change is not allowed: `root` is needed while authentication is enabled, and permissions need a valid range"
    )]
    InvalidChange,
    /// This member has not applied the change that made the token valid.
    #[error("this member does not know the newest users yet; try again")]
    Behind,
}

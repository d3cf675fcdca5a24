//! The rights of a caller.

use bytes::Bytes;

use super::{Auth, ROOT, User};
use crate::command::{Access, AuthError, Caller, KeyRange};
use crate::intervals::Intervals;
use crate::store::versions::Bounds;

/// The rights of a caller.
#[derive(Clone, Copy, Debug)]
pub enum Rights<'a> {
    /// Everything is allowed.
    All,
    /// The roles of this user say what is allowed.
    Of(&'a Auth, &'a User),
}

impl Auth {
    /// The rights of a caller. A caller that has none is refused.
    ///
    /// # Errors
    /// Authentication is enabled, and the caller is no user.
    pub fn rights(&self, caller: &Caller) -> Result<Rights<'_>, AuthError> {
        match caller {
            _ if !self.is_enabled => Ok(Rights::All),
            Caller::Cluster => Ok(Rights::All),
            Caller::Anonymous => Err(AuthError::UserEmpty),
            Caller::Unknown => Err(AuthError::InvalidToken),
            Caller::User { name, since } => {
                let user = self
                    .users
                    .get(&**name)
                    .filter(|user| user.since == *since || raft::mutant!("old-password"));
                let user = user.ok_or(AuthError::InvalidToken)?;
                Ok(if user.roles.contains(ROOT) { Rights::All } else { Rights::Of(self, user) })
            }
        }
    }
}

impl Rights<'_> {
    /// Whether everything is allowed.
    #[must_use]
    pub const fn are_all(&self) -> bool {
        matches!(self, Self::All)
    }

    /// Refuses what needs the role `root`.
    ///
    /// # Errors
    /// The user does not have it.
    pub const fn root(&self) -> Result<(), AuthError> {
        if self.are_all() { Ok(()) } else { Err(AuthError::PermissionDenied) }
    }

    /// Refuses to read a range unless every key in it may be read.
    ///
    /// # Errors
    /// A key may not be read.
    pub fn read(&self, range: &KeyRange) -> Result<(), AuthError> {
        self.check(range, Access::Read)
    }

    /// Refuses to change a range unless every key in it may be changed.
    ///
    /// # Errors
    /// A key may not be changed.
    pub fn write(&self, range: &KeyRange) -> Result<(), AuthError> {
        self.check(range, Access::Write)
    }

    /// Refuses unless the caller has `access` to each of some keys, which must be in order.
    pub(crate) fn check_each<'k>(
        &self,
        mut keys: impl DoubleEndedIterator<Item = &'k Bytes> + Clone,
        access: Access,
    ) -> Result<(), AuthError> {
        // Most often one permission covers them all, however many they are.
        if let (Some(first), Some(last)) = (keys.clone().next(), keys.clone().next_back()) {
            let all = KeyRange::HalfOpen { start: first.clone(), end: [last, &b"\0"[..]].concat().into() };
            if self.check(&all, access).is_ok() {
                return Ok(());
            }
        }
        keys.try_for_each(|key| self.check(&KeyRange::Key(key.clone()), access))
    }

    fn check(&self, range: &KeyRange, access: Access) -> Result<(), AuthError> {
        let Self::Of(auth, user) = self else { return Ok(()) };
        let roles = user.roles.iter().filter_map(|role| auth.roles.get(role));
        let permissions = roles.flat_map(|role| &role.permissions);
        let mut granted = permissions.filter(|permission| permission.access.includes(access));
        let is_granted = if let KeyRange::Key(key) = range {
            granted.any(|permission| permission.range.contains(key))
        } else {
            // Several permissions together may cover the range.
            let mut intervals = Intervals::default();
            let granted = granted.take(if raft::mutant!("first-permission") { 1 } else { usize::MAX });
            granted.for_each(|permission| intervals.add(Bounds::from(&permission.range)));
            intervals.cover(&Bounds::from(range))
        };
        if is_granted { Ok(()) } else { Err(AuthError::PermissionDenied) }
    }
}

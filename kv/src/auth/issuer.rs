//! Tokens that an issuer outside the cluster has signed, such as JSON web tokens.
//!
//! The program that runs a member knows their format, the issuer's key and the wall clock. The store decides what their claims
//! are worth.

use super::{Auth, Rule};
use crate::command::{AuthError, Caller};

/// Verifies the tokens of an outside issuer. See [`Access::set_token_issuer`](crate::server::Access::set_token_issuer).
pub trait TokenIssuer: Send + Sync {
    /// Returns what a token states, if the issuer has signed it and it has not expired. This runs for each request, and must
    /// not block.
    fn verify(&self, token: &str) -> Option<IssuedClaims>;
}

/// What a token of an outside issuer states.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct IssuedClaims {
    /// The name of a user of the cluster.
    pub user: String,
    /// The token gives access to keys until the [reported revision](Auth::reported_revision) is above this.
    pub revision: u64,
}

impl IssuedClaims {
    /// The claims of a token for `user`.
    #[must_use]
    pub const fn new(user: String, revision: u64) -> Self {
        Self { user, revision }
    }
}

/// The text of a token that is not the cluster's own. Those begin with the variant of a [`Caller`], which is not printable.
pub(crate) fn as_issued(token: &[u8]) -> Option<&str> {
    token.first().filter(|first| first.is_ascii_graphic()).and_then(|_| str::from_utf8(token).ok())
}

impl Auth {
    /// The [revision](Self::revision) as etcd counts it: enabling authentication is no change. So a token that was issued just
    /// before is valid.
    #[must_use]
    pub const fn reported_revision(&self) -> u64 {
        self.revision.saturating_sub(self.is_enabled as u64)
    }

    /// Takes over the revision that etcd has for these users. A lower one would make the tokens that etcd has ended valid again.
    pub(crate) fn set_reported_revision(&mut self, revision: u64) {
        self.revision = revision.saturating_add(self.is_enabled.into());
        // A user's next password must get a later revision than the current one has.
        for user in self.users.values_mut() {
            user.since = user.since.min(self.revision);
        }
    }

    /// The user that a verified token stands for, in a request with this rule.
    ///
    /// As in etcd, an old revision ends only the access to keys. Otherwise an administrator's first change would end its token.
    pub(crate) fn issued_caller(&self, claims: &IssuedClaims, rule: Rule) -> Result<Caller, AuthError> {
        let uses_keys = matches!(rule, Rule::Keys | Rule::Watches | Rule::KeysBehind);
        let revision = self.reported_revision();
        match self.caller(&claims.user) {
            // This member may not know yet that authentication is enabled, so it names the user in any case.
            Some(caller) if claims.revision >= revision || !uses_keys => Ok(caller),
            None if self.is_enabled && claims.revision > revision => Err(AuthError::Behind),
            _ => Err(self.invalid_token()),
        }
    }

    /// While authentication is disabled, no token is refused.
    pub(crate) const fn invalid_token(&self) -> AuthError {
        if self.is_enabled { AuthError::InvalidToken } else { AuthError::NotEnabled }
    }
}

//! How long tokens are valid.
//!
//! The age of a token is measured in cluster time, which all members share. That time advances only with commands, so the
//! leader of an idle cluster proposes empty ones while authentication is enabled. Each member remembers for itself when it has
//! last seen a token. `standstill` covers the time in which no command fits on the disks.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use bytes::Bytes;

use super::standstill::Standstill;
use crate::auth::{Audience, Auth, AuthSettings, Rule, TokenIssuer, TokenTtl, as_issued};
use crate::command::{AuthError, Caller};
use crate::server::local::Attached;

/// The maximum number of tokens whose last use a member remembers. Further ones end as if they were not used.
const USED_MAX: usize = 100_000;

/// How far cluster time may lag. A token gets this much more, so that it never ends early.
pub(crate) fn precision_ms(ttl: TokenTtl) -> u64 {
    (ttl.ms() / 50).max(200)
}

/// The settings for tokens, and the tokens that are in use on this member.
#[derive(Default)]
pub(crate) struct Tokens {
    state: Mutex<State>,
    pub(super) issuer: OnceLock<Arc<dyn TokenIssuer>>,
}

#[derive(Default)]
struct State {
    settings: AuthSettings,
    /// When each token was last used.
    used_ms: BTreeMap<Bytes, u64>,
    /// When expired ones were last removed.
    swept_ms: u64,
    standstill: Standstill,
}

impl State {
    /// Uses a token, unless it has expired.
    fn renew(&mut self, token: &[u8], signed_ms: u64, now_ms: u64) -> bool {
        let ttl = self.settings.token_ttl();
        if !self.standstill.renew(token, signed_ms, ttl) {
            return false;
        }
        let is_alive =
            |since_ms: u64| now_ms.saturating_sub(since_ms) <= ttl.ms().saturating_add(precision_ms(ttl));
        // Clients that log in for each request need no memory.
        if (matches!(ttl, TokenTtl::Fixed(_)) && !raft::mutant!("token-renewed"))
            || now_ms.saturating_sub(signed_ms) < precision_ms(ttl) / 2
        {
            return is_alive(signed_ms);
        }
        if now_ms.saturating_sub(self.swept_ms) > ttl.ms() / 2 {
            self.used_ms.retain(|_, used_ms| is_alive(*used_ms));
            self.swept_ms = now_ms;
        }
        if let Some(used_ms) = self.used_ms.get_mut(token).filter(|used_ms| is_alive(**used_ms)) {
            *used_ms = now_ms;
            return true;
        }
        if is_alive(signed_ms) && self.used_ms.len() < USED_MAX {
            self.used_ms.insert(Bytes::copy_from_slice(token), now_ms);
        }
        is_alive(signed_ms)
    }
}

impl Tokens {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn settings(&self) -> AuthSettings {
        self.lock().settings
    }

    pub(crate) fn set_settings(&self, settings: AuthSettings) {
        self.lock().settings = settings;
    }

    /// See [`Standstill::observe`].
    pub(crate) fn observe_time(&self, cluster_time_ms: u64, led_ms: u64) {
        self.lock().standstill.observe(cluster_time_ms, led_ms);
    }

    /// Returns the caller that a token stands for, if it is valid.
    pub(crate) fn check(
        &self,
        auth: &Auth,
        token: &[u8],
        now_ms: u64,
        audience: Audience,
    ) -> Result<Caller, AuthError> {
        let claims = auth.verify(token, audience)?;
        // Members sign a new token for each request. They may be behind in cluster time.
        let is_valid = claims.caller == Caller::Cluster || self.lock().renew(token, claims.signed_ms, now_ms);
        if is_valid { Ok(claims.caller) } else { Err(AuthError::InvalidToken) }
    }
}

/// What a request has that shows who sent it.
#[derive(Clone, Copy)]
#[non_exhaustive]
pub enum Proof<'a> {
    /// Nothing.
    None,
    /// A token from a client.
    Token(&'a [u8]),
    /// A token that has arrived where members connect.
    MemberToken(&'a [u8]),
    /// The name in the certificate of a client without a token.
    Certificate(&'a str),
}

impl Attached {
    fn audience(&self) -> Audience {
        Audience { cluster: self.raft.cluster().unwrap_or_default(), version: self.reader.cluster_version() }
    }

    /// Signs a token now. Authentication must be enabled.
    pub(crate) fn sign(&self, tokens: &Tokens, auth: &Auth, caller: Caller) -> Bytes {
        let signed_ms = tokens.lock().standstill.signing_time_ms(self.reader.cluster_time_ms());
        auth.sign(caller, signed_ms, self.audience())
    }

    /// Finds the caller of a request with this rule, by the users in `auth`.
    pub(crate) fn identify(
        &self,
        tokens: &Tokens,
        auth: &Auth,
        rule: Rule,
        proof: Proof<'_>,
    ) -> Result<Caller, AuthError> {
        let token = match proof {
            Proof::Token(token) | Proof::MemberToken(token) => token,
            // As in etcd, a name without a user is denied: a new token would not help.
            Proof::Certificate(name) if auth.is_enabled() => {
                return auth.caller(name).ok_or(AuthError::PermissionDenied);
            }
            Proof::Certificate(_) | Proof::None => return Ok(Caller::Anonymous),
        };
        let checked = match as_issued(token).zip(tokens.issuer.get()) {
            Some((token, issuer)) => {
                issuer.verify(token).ok_or(auth.invalid_token()).and_then(|it| auth.issued_caller(&it, rule))
            }
            None => tokens.check(auth, token, self.reader.cluster_time_ms(), self.audience()),
        };
        match (checked, proof) {
            (Err(AuthError::NotEnabled), _) => Ok(Caller::Anonymous),
            // The token of a member does not expire, so it must be of no use where clients connect.
            (Ok(Caller::Cluster), Proof::Token(_)) => Ok(Caller::Unknown),
            (checked, _) => checked,
        }
    }

    /// A token for requests to other members. Empty if they need none.
    pub(crate) fn member_token(&self) -> Bytes {
        let auth = self.reader.auth();
        if auth.is_enabled() {
            auth.sign(Caller::Cluster, self.reader.cluster_time_ms(), self.audience())
        } else {
            Bytes::new()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::auth::tests::{HERE, enabled};

    const TTL: Duration = Duration::from_secs(100);

    fn tokens(ttl: TokenTtl) -> Tokens {
        let tokens = Tokens::default();
        tokens.set_settings(AuthSettings::default().with_token_ttl(ttl));
        tokens
    }

    #[test]
    fn a_token_lives_while_it_is_used() {
        let (auth, tokens) = (enabled(), tokens(TokenTtl::Idle(TTL)));
        let root = auth.caller("root").unwrap();
        let (used, unused) = (auth.sign(root.clone(), 0, HERE), auth.sign(root.clone(), 1, HERE));
        let check = |token: &[u8], seconds: u64| tokens.check(&auth, token, seconds * 1_000, HERE);
        for seconds in [0, 10, 110, 210, 310] {
            assert_eq!(check(&used, seconds), Ok(root.clone()), "after {seconds} s");
        }
        assert_eq!(check(&unused, 310), Err(AuthError::InvalidToken));
        assert_eq!(check(&used, 413), Err(AuthError::InvalidToken));
        assert!(tokens.lock().used_ms.is_empty(), "expired tokens are forgotten");
        // A member that is behind in cluster time may ask a leader that is not.
        assert_eq!(check(&auth.sign(Caller::Cluster, 0, HERE), 900), Ok(Caller::Cluster));
    }

    #[test]
    fn a_token_with_a_fixed_life_ends_although_it_is_used() {
        let (auth, tokens) = (enabled(), tokens(TokenTtl::Fixed(TTL)));
        let token = auth.sign(auth.caller("root").unwrap(), 0, HERE);
        let valid =
            [0, 50, 100, 103].map(|seconds| tokens.check(&auth, &token, seconds * 1_000, HERE).is_ok());
        assert_eq!(valid, [true, true, true, false]);
    }

    #[test]
    fn tokens_expire_while_cluster_time_stands_still() {
        for (ttl, lives_by_use) in [(TokenTtl::Idle(TTL), true), (TokenTtl::Fixed(TTL), false)] {
            let tokens = tokens(ttl);
            let is_valid = |token: &str, signed_ms| tokens.lock().renew(token.as_bytes(), signed_ms, 0);
            tokens.observe_time(0, 60_000);
            assert!(is_valid("used", 0));
            tokens.observe_time(0, 60_000);
            assert_eq!((is_valid("used", 0), is_valid("unused", 0)), (lives_by_use, false));

            let signed_ms = tokens.lock().standstill.signing_time_ms(0);
            assert!(is_valid("new", signed_ms));
            tokens.observe_time(0, 101_000);
            assert!(!is_valid("new", signed_ms));
        }
    }

    #[test]
    fn a_member_remembers_a_limited_number_of_tokens() {
        let tokens = tokens(TokenTtl::Idle(TTL));
        let renew = |number: usize, now_ms| tokens.lock().renew(&number.to_be_bytes(), 0, now_ms);
        assert!((0..=USED_MAX).all(|number| renew(number, 90_000)));
        assert_eq!((renew(0, 150_000), renew(USED_MAX, 150_000)), (true, false));
    }
}

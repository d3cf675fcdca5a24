//! The model of credentials: who a member may take the sender of a request for.

use std::collections::{BTreeMap, BTreeSet};

use kv::auth::TokenTtl;

use super::replay::Point;
use super::users::Caller;

/// A token may last this much longer than its time to live.
const TTL_SLACK_MS: u64 = 400;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Credentials {
    None,
    Certificate(&'static str),
    /// The token of the n-th login.
    Token(usize),
    /// That token with one character changed.
    Forged(usize),
}

/// What is known about a token. Its login took effect at one of several points.
pub(super) struct Token {
    pub(super) name: String,
    pub(super) text: String,
    /// The revisions of the users that may have set its password, and that may have enabled authentication.
    passwords: BTreeSet<u64>,
    periods: BTreeSet<u64>,
    /// The lowest revision of the users at which it may have been signed.
    revision: u64,
    /// The earliest and the latest cluster time at which it may have been signed.
    signed_ms: (u64, u64),
    /// Tokens end when the cluster version rises. This is the version at which the login began.
    version: u32,
    /// The latest cluster time at which each node may have renewed it. Node 0 stands for any.
    pub(super) used_ms: BTreeMap<u8, u64>,
}

impl Token {
    /// The token of a login that was under way at these points.
    pub(super) fn new(name: &str, password: &str, text: &str, points: &[Point]) -> Self {
        let users = || points.iter().map(|point| &point.state.users);
        let (first, last) = (&points[0], &points[points.len() - 1]);
        Self {
            name: name.to_owned(),
            text: text.to_owned(),
            passwords: users().filter_map(|users| Some(users.login(name, password).ok()?.since)).collect(),
            periods: users().filter_map(|users| users.enabled_at).collect(),
            revision: first.state.users.revision,
            signed_ms: (first.cluster_time_ms, last.cluster_time_ms),
            version: first.version,
            used_ms: BTreeMap::new(),
        }
    }

    /// The cluster times up to which it must be valid on a node, and after which it must not be. `renewed_ms` is the time at
    /// which the node's process has certainly renewed it, and `used_ms` that at which it may have.
    pub(super) fn life_ms(&self, ttl: TokenTtl, renewed_ms: u64, used_ms: u64) -> (u64, u64) {
        let (earliest, latest, ttl) = match ttl {
            TokenTtl::Idle(ttl) => (self.signed_ms.0.max(renewed_ms), self.signed_ms.1.max(used_ms), ttl),
            TokenTtl::Fixed(ttl) => (self.signed_ms.0, self.signed_ms.1, ttl),
            other => panic!("the model does not know {other:?}"),
        };
        let ttl_ms = ttl.as_millis() as u64;
        (earliest + ttl_ms, latest + ttl_ms + TTL_SLACK_MS.max(ttl_ms / 25))
    }

    /// Adds the callers that a member at this point may take the token for.
    pub(super) fn identify(&self, point: &Point, life_ms: (u64, u64), callers: &mut BTreeSet<Caller>) {
        let users = &point.state.users;
        if users.revision < self.revision {
            // The member must catch up first.
            return;
        }
        let Some(period) = users.enabled_at else {
            callers.insert(Caller::Anonymous);
            return;
        };
        let may_hold = self.periods.contains(&period) && point.cluster_time_ms <= life_ms.1;
        if may_hold {
            callers
                .extend(self.passwords.iter().map(|&since| Caller::User { name: self.name.clone(), since }));
        }
        let may_end =
            self.periods.len() > 1 || point.cluster_time_ms > life_ms.0 || point.version > self.version;
        if !may_hold || may_end {
            callers.insert(Caller::InvalidToken);
        }
    }
}

/// The caller that a member at this point takes a client without a valid token for.
pub(super) fn identify(credentials: Credentials, point: &Point) -> Caller {
    let users = &point.state.users;
    match credentials {
        _ if users.enabled_at.is_none() => Caller::Anonymous,
        Credentials::None => Caller::Anonymous,
        Credentials::Token(_) | Credentials::Forged(_) => Caller::InvalidToken,
        Credentials::Certificate(name) => match users.users.get(name) {
            Some(user) => Caller::User { name: name.to_owned(), since: user.since },
            None => Caller::Stranger,
        },
    }
}

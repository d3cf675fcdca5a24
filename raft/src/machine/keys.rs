//! Idempotency keys: the replicated state keeps the response to each call with a key, and returns it if the key comes again.
//!
//! Unlike a [session](super::sessions), a key belongs to no process, so a client can repeat its request at any member. Keys expire by
//! cluster time, which never runs ahead. When they fill their memory, new ones are refused: dropping an old one early could apply its
//! command twice. Each entry carries both limits, so members whose programs have other limits still agree.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize, Serializer};

use crate::core::RequestError;

/// The length of the longest key.
pub(super) const KEY_BYTES_MAX: usize = 255;
/// Roughly the memory that a key takes beside its text and its response. It is part of format 4.
const OVERHEAD_BYTES: u64 = 200;

/// Why [`Node::call_with_key`](super::Node::call_with_key) has no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeyError {
    /// The key is empty or too long. Nothing was applied.
    #[error("an idempotency key must have 1 to {KEY_BYTES_MAX} bytes")]
    Invalid,
    /// The key belongs to another command, which has had its turn. This one was not applied.
    #[error(
        "the idempotency key belongs to an earlier, different command, whose effect stays; send this one under a new key only if it is a new request"
    )]
    Reused,
    /// The keys fill [their memory](super::Machine::KEYS_BYTES_MAX). Repeat the call later.
    #[error("too many idempotency keys are kept; try again when some have expired")]
    Full,
    /// The command had its turn, but there is no response, for example because it was [skipped](super::Machine::SKIPS_PANICS).
    /// Repeating the call does not help.
    #[error("{0}")]
    NoResponse(String),
    /// The call failed as [one without a key](super::Node::call) can. It can be repeated, also if its outcome is unknown.
    /// *Not done* is only about this call: an earlier one with the key may have been applied.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// A command with this key has had its turn under another [version](super::Machine::VERSION) of the type, and this one does not
    /// translate to it. It may still be the same request, for example if a variant was renamed. Nothing was applied again.
    #[error(
        "a command with this idempotency key has had its turn at version {version} of the type, and may be the same request; \
         find out its effect before you send this one under a new key"
    )]
    OtherVersion {
        /// The version of the first command.
        version: u32,
    },
}

/// How long keys are kept, and how many.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct KeyLimits {
    pub(super) lifetime_ms: u64,
    pub(super) bytes_max: u64,
}

/// Applies a command, if its key is new and the state has this version.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct KeyedCall<'a> {
    pub(super) key: &'a str,
    pub(super) limits: KeyLimits,
    pub(super) version: u32,
    /// Tells the command from others of its version.
    pub(super) fingerprint: u64,
    pub(super) command: &'a [u8],
}

/// What the state knows of the first call with a key. The caller compares the fingerprints, because only it can translate its command
/// for that version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FirstCall {
    pub(super) version: u32,
    pub(super) fingerprint: u64,
    /// `None` if the command was skipped, or its response cannot be encoded.
    pub(super) response: Option<Bytes>,
}

/// The content of the reply to a [`KeyedCall`].
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum KeyedReply {
    /// The first call may be this one.
    First(FirstCall),
    Full,
}

/// With the cluster time at which the key expires.
type Calls = BTreeMap<Arc<str>, (u64, FirstCall)>;

/// The keys that have not expired.
#[derive(Clone, Default, Deserialize)]
#[serde(from = "Calls")]
pub(super) struct Keys {
    calls: Calls,
    by_expiry: BTreeSet<(u64, Arc<str>)>,
    bytes: u64,
}

fn size_bytes(key: &str, call: &FirstCall) -> u64 {
    OVERHEAD_BYTES + key.len() as u64 + call.response.as_ref().map_or(0, |response| response.len() as u64)
}

impl Keys {
    /// The reply to a call that must not be applied, because its key is known or there is no room for it.
    pub(super) fn reply(&self, call: &KeyedCall<'_>) -> Option<KeyedReply> {
        match self.calls.get(call.key) {
            Some((_, first)) => Some(KeyedReply::First(first.clone())),
            None if self.bytes >= call.limits.bytes_max => Some(KeyedReply::Full),
            None => None,
        }
    }

    /// Keeps the response to a call that has had its turn at this cluster time.
    pub(super) fn keep(&mut self, call: &KeyedCall<'_>, now_ms: u64, response: Option<&[u8]>) -> FirstCall {
        // A copy, because the encoder's buffer has spare room.
        let response = response.map(Bytes::copy_from_slice);
        let first = FirstCall { version: call.version, fingerprint: call.fingerprint, response };
        self.insert(call.key.into(), now_ms.saturating_add(call.limits.lifetime_ms), first.clone());
        first
    }

    fn insert(&mut self, key: Arc<str>, expires_ms: u64, call: FirstCall) {
        self.bytes += size_bytes(&key, &call);
        self.by_expiry.insert((expires_ms, Arc::clone(&key)));
        self.calls.insert(key, (expires_ms, call));
    }

    /// Forgets the keys whose lifetime has passed.
    pub(super) fn expire(&mut self, now_ms: u64) {
        let has_expired = |(expires_ms, _): &(u64, _)| *expires_ms < now_ms;
        while self.by_expiry.first().is_some_and(has_expired)
            && let Some((_, key)) = self.by_expiry.pop_first()
            && let Some((_, call)) = self.calls.remove(&key)
        {
            self.bytes -= size_bytes(&key, &call);
        }
    }
}

impl From<Calls> for Keys {
    fn from(calls: Calls) -> Self {
        let mut keys = Self::default();
        if !crate::mutant!("machine-keys-not-restored") {
            calls.into_iter().for_each(|(key, (expires_ms, call))| keys.insert(key, expires_ms, call));
        }
        keys
    }
}

impl Serialize for Keys {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.calls.serialize(serializer)
    }
}

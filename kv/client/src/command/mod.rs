//! The replicated commands of the key-value store, and their responses.
//!
//! The data model is etcd's. One counter, the *revision*, grows by one with every command that changes a key. Every
//! key-value pair records the revision that created it, the revision that last changed it, and how often it has
//! changed since it was created. Old revisions stay readable until they are compacted.

mod auth;
mod range;

use std::cell::Cell;
use std::fmt;
use std::num::NonZeroU64;
use std::str::FromStr;

use bytes::Bytes;
use raft::core::Growth;
use serde::{Deserialize, Deserializer, Serialize};

pub use auth::{Access, AuthChange, AuthError, Caller, Permission};
pub use range::{Direction, Filter, KeyRange, Order, OrderBy, Range, RangeResult};

/// Identifies a state of the store. The empty store has revision 1, and each command that changes a key adds one.
pub type Revision = u64;

/// Identifies a client session. It is the log index of the entry that opened the session, so it is never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SessionId(pub u64);

/// Identifies a lease. It is written in hexadecimal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LeaseId(pub NonZeroU64);

impl LeaseId {
    /// Returns the lease with this number, or `None` for 0.
    #[must_use]
    pub const fn new(id: u64) -> Option<Self> {
        match NonZeroU64::new(id) {
            Some(id) => Some(Self(id)),
            None => None,
        }
    }

    /// Its number.
    #[must_use]
    pub const fn get(self) -> u64 {
        self.0.get()
    }
}

impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

impl FromStr for LeaseId {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let id = u64::from_str_radix(text, 16).ok().and_then(Self::new);
        id.ok_or_else(|| "not the id of a lease, which is a hexadecimal number".to_owned())
    }
}

/// One replicated command: the payload of a log entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// Cluster time in milliseconds, stamped by the leader that proposed the command. Apply has no other source of
    /// time (rule 12). A command with an older time than the state's does not set the state's time back.
    pub cluster_time_ms: u64,
    /// The action to apply.
    pub body: CommandBody,
}

impl Operation {
    /// Whether the operation can change anything, judged without reading the state. Otherwise it needs no log entry.
    #[must_use]
    pub fn changes(&self) -> bool {
        fn changes(txn: &Txn) -> bool {
            txn.success.iter().chain(&txn.failure).any(|step| match step {
                TxnOperation::Range(_) => false,
                TxnOperation::Txn(txn) => changes(txn),
                TxnOperation::Put(_) | TxnOperation::Update(_) | TxnOperation::DeleteRange(_) => true,
            })
        }
        if let Self::Txn(txn) = self { changes(txn) } else { true }
    }

    /// Whether its transactions are nested so deeply that it could not be decoded. In the log, it would stop every member.
    #[must_use]
    pub fn is_too_deep(&self) -> bool {
        fn exceeds(txn: &Txn, left: usize) -> bool {
            txn.success.iter().chain(&txn.failure).any(|step| match step {
                TxnOperation::Txn(txn) => left == 0 || exceeds(txn, left - 1),
                _ => false,
            })
        }
        matches!(self, Self::Txn(txn) if exceeds(txn, TXN_DEPTH_MAX))
    }

    /// Whether the operation can make the state larger. See [`CommandBody::growth`].
    #[must_use]
    pub fn grows(&self) -> bool {
        fn puts(txn: &Txn) -> bool {
            txn.success.iter().chain(&txn.failure).any(|step| match step {
                TxnOperation::Put(_) | TxnOperation::Update(_) => true,
                TxnOperation::Txn(txn) => puts(txn),
                TxnOperation::DeleteRange(_) | TxnOperation::Range(_) => false,
            })
        }
        match self {
            Self::Put(_) | Self::Update(_) | Self::GrantLease { .. } => true,
            Self::DeleteRange(_)
            | Self::Compact { .. }
            | Self::RevokeLease { .. }
            | Self::SetAlarm { .. } => false,
            Self::Txn(txn) => puts(txn),
            Self::Auth(change) => change.grows(),
        }
    }
}

impl CommandBody {
    /// Carries out an operation without a session, for a caller that is not known.
    #[must_use]
    pub const fn of(operation: Operation) -> Self {
        Self::Operate { stamp: None, caller: Caller::Anonymous, operation }
    }

    /// Whether the command can make the state larger, judged without reading the state. Only puts count as growth.
    /// A delete writes a small row that the next compaction removes. Sessions are bounded in number and expire, and
    /// a client needs one to delete exactly once, so they must work when the disk is nearly full.
    #[must_use]
    pub fn growth(&self) -> Growth {
        let grows = match self {
            Self::OpenSession { .. } | Self::KeepAlive { .. } | Self::CloseSession { .. } => false,
            Self::Operate { operation, .. } => operation.grows(),
        };
        if grows { Growth::Grows } else { Growth::Frees }
    }
}

/// The version of the encoding: the first byte of every encoded command.
const FORMAT: u8 = 1;

/// The first byte of a command that follows copies of stored values. The server adds and reads these.
#[doc(hidden)]
pub const FORMAT_WITH_COPIES: u8 = 8;

/// The first byte of the compressed values of a command, in an entry and in a member's request. The server adds and reads these.
#[doc(hidden)]
pub const FORMAT_COMPRESSED: u8 = 9;

/// Why bytes could not be decoded as a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// There are no bytes.
    #[error("the command is empty")]
    Empty,
    /// The command has an unknown format.
    #[error("the command has the unknown format {0}")]
    Format(u8),
    /// The bytes end early, go on too long, or hold an invalid value.
    #[error("the command is malformed")]
    Malformed,
}

impl Command {
    /// Encodes the command for a log entry: the format version, then postcard.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        Self::encode_body(self.cluster_time_ms, &self.body)
    }

    /// Like [`encode`](Self::encode), for the fields of a command.
    #[must_use]
    pub fn encode_body(cluster_time_ms: u64, body: &CommandBody) -> Bytes {
        let size = match body {
            CommandBody::Operate { operation: Operation::Put(put), .. } => {
                put.key.len() + put.value.len() + 64
            }
            _ => 128,
        };
        let mut out = Vec::with_capacity(size);
        out.push(FORMAT);
        match postcard::to_extend(&(cluster_time_ms, body), out) {
            Ok(bytes) => bytes.into(),
            // Postcard fails only on a sequence of unknown length or a full buffer. Neither can happen here.
            Err(error) => panic!("a command cannot be encoded: {error}"),
        }
    }

    /// Decodes the output of [`encode`](Self::encode). All nodes of one version accept and refuse the same bytes.
    ///
    /// # Errors
    /// If the bytes are not a command that this version knows.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let bytes = match bytes.strip_prefix(&[FORMAT_WITH_COPIES]) {
            Some(rest) => postcard::take_from_bytes::<&[u8]>(rest).map_err(|_| DecodeError::Malformed)?.1,
            None => bytes,
        };
        match bytes.split_first() {
            None => Err(DecodeError::Empty),
            Some((&FORMAT, body)) => match postcard::take_from_bytes(body) {
                Ok((command, [])) => Ok(command),
                _ => Err(DecodeError::Malformed),
            },
            Some((&format, _)) => Err(DecodeError::Format(format)),
        }
    }
}

/// The action of a [`Command`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandBody {
    /// Opens a session that expires after `ttl_ms` of cluster time without a command.
    OpenSession {
        /// The time to live, in milliseconds of cluster time.
        ttl_ms: u64,
    },
    /// Keeps a session from expiring.
    KeepAlive {
        /// The session.
        session: SessionId,
    },
    /// Ends a session and discards its responses.
    CloseSession {
        /// The session.
        session: SessionId,
    },
    /// Changes or reads keys.
    Operate {
        /// Makes retries safe. Without it, a command that is proposed twice is applied twice.
        stamp: Option<SessionStamp>,
        /// The sender of the operation.
        caller: Caller,
        /// The operation.
        operation: Operation,
    },
}

/// Identifies one request of a session, so that it is applied once however often it is proposed (§6.3).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionStamp {
    /// The session.
    pub session: SessionId,
    /// The number of the request in its session, starting at 1. A retry keeps its number.
    pub request: u64,
    /// The client has received the responses of all requests below this number. They need not be kept.
    pub acked_below: u64,
}

/// An operation that a client submits through the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// Sets one key.
    Put(Put),
    /// Removes the keys of a range.
    DeleteRange(DeleteRange),
    /// Evaluates conditions, then runs one of two lists of operations, all at one revision.
    Txn(Txn),
    /// Discards the history before `revision`. Reads at older revisions are refused from then on.
    Compact {
        /// The oldest revision that stays readable.
        revision: Revision,
    },
    /// Creates a lease.
    GrantLease {
        /// Its id. `None` lets the store choose one.
        lease: Option<LeaseId>,
        /// How long the lease lives after it was granted or last renewed, in milliseconds.
        ttl_ms: u64,
    },
    /// Ends a lease, and removes its keys at one revision, in key order.
    RevokeLease {
        /// The lease.
        lease: LeaseId,
    },
    /// Writes a key that exists, and keeps a part of it.
    Update(Update),
    /// Changes users and roles.
    Auth(AuthChange),
    /// Raises or clears an alarm by hand. While there is one, everything that needs space is refused.
    SetAlarm {
        /// The member that the alarm is about, as the client numbers it.
        member: u64,
        /// Whether there is an alarm from now on.
        is_on: bool,
    },
}

/// Sets `key` to `value`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Put {
    /// The key; not empty.
    pub key: Bytes,
    /// The new value.
    pub value: Bytes,
    /// Whether to return the previous pair.
    pub prev_kv: bool,
    /// The key is removed when this lease ends. Without one, the key leaves the lease that it had.
    pub lease: Option<LeaseId>,
}

impl Put {
    /// Sets `key` to `value`, without a lease.
    pub fn new(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self { key: key.into(), value: value.into(), prev_kv: false, lease: None }
    }
}

/// Writes a key that exists, and keeps its value, its lease or both. Refused if the key does not exist.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Update {
    /// The key, and the parts that are not kept.
    pub put: Put,
    /// Whether the key keeps its value.
    pub keep_value: bool,
    /// Whether the key keeps its lease.
    pub keep_lease: bool,
}

/// Removes every key in `range`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeleteRange {
    /// The keys to remove.
    pub range: KeyRange,
    /// Whether to return the removed pairs.
    pub prev_kv: bool,
}

/// A transaction: runs `success` if every compare holds, and `failure` otherwise.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Txn {
    /// The conditions. An empty list holds.
    pub compares: Vec<Compare>,
    /// The operations to run if every condition holds.
    pub success: Vec<TxnOperation>,
    /// The operations to run if a condition does not hold.
    pub failure: Vec<TxnOperation>,
}

/// A condition on one key, or on each key of a range. An absent key, or an empty range, has version, create revision
/// and mod revision 0. No comparison of its value holds, not even `NotEqual`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    /// The keys.
    pub range: KeyRange,
    /// The relation that must hold between the key's property and the value in `target`.
    pub relation: Relation,
    /// The property, and the value to compare it with.
    pub target: CompareTarget,
}

impl Compare {
    /// A condition on one key.
    #[must_use]
    pub fn of(key: impl Into<Bytes>, relation: Relation, target: CompareTarget) -> Self {
        Self { range: KeyRange::Key(key.into()), relation, target }
    }
}

/// The relation of a key's property to the value that it is compared with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Relation {
    /// Both are equal.
    Equal,
    /// They differ.
    NotEqual,
    /// The key's property is greater.
    Greater,
    /// The key's property is less.
    Less,
}

/// A property of a key, and the value to compare it with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CompareTarget {
    /// The value, compared as bytes.
    Value(Bytes),
    /// The number of changes since the key was created, including its creation.
    Version(u64),
    /// The revision that created it.
    CreateRevision(Revision),
    /// The revision that last changed it.
    ModRevision(Revision),
    /// Its lease; `None` is less than any other.
    Lease(Option<LeaseId>),
}

/// One step of a transaction. Later steps see the changes of earlier ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TxnOperation {
    /// Sets a key. A transaction can put each key only once, and not delete it as well.
    Put(Put),
    /// Removes keys.
    DeleteRange(DeleteRange),
    /// Reads keys.
    Range(Range),
    /// Writes a key that exists, and keeps a part of it.
    Update(Update),
    /// Another transaction. Its compares are evaluated before any step of the outer one runs.
    Txn(#[serde(deserialize_with = "nested")] Box<Txn>),
}

/// How deep transactions can be nested.
const TXN_DEPTH_MAX: usize = 64;

/// Decodes a nested transaction. Without a limit, a small message could use up the stack.
fn nested<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Box<Txn>, D::Error> {
    thread_local! {
        static DEPTH: Cell<usize> = const { Cell::new(0) };
    }
    let depth = DEPTH.get();
    if depth >= TXN_DEPTH_MAX {
        return Err(serde::de::Error::custom("transactions are nested too deeply"));
    }
    DEPTH.set(depth + 1);
    let txn = Box::deserialize(deserializer);
    DEPTH.set(depth);
    txn
}

/// A key, its value, and when they were written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyValue {
    /// The key.
    pub key: Bytes,
    /// The value; empty if it was not requested.
    pub value: Bytes,
    /// The revision that created the key.
    pub create_revision: Revision,
    /// The revision that last changed it.
    pub mod_revision: Revision,
    /// The number of changes since the key was created, including its creation.
    pub version: u64,
    /// The key is removed when this lease ends.
    pub lease: Option<LeaseId>,
}

/// The response to a command. Like a success, a refusal is part of the replicated history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// A session was opened.
    SessionOpened {
        /// The id of the new session.
        session: SessionId,
    },
    /// The session was kept alive or closed, as requested.
    Session,
    /// An operation was done.
    Done {
        /// The store's revision after the operation.
        revision: Revision,
        /// The result of the operation.
        result: OperationResult,
    },
    /// The command was refused and changed nothing.
    Refused(Refusal),
}

/// The result of an [`Operation`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OperationResult {
    /// The result of [`Operation::Put`] and [`Operation::Update`].
    Put {
        /// The previous pair, if it was requested and the key existed.
        prev_kv: Option<KeyValue>,
    },
    /// The result of [`Operation::DeleteRange`].
    Deleted {
        /// The number of keys removed.
        count: u64,
        /// The removed pairs, if requested.
        prev_kvs: Vec<KeyValue>,
    },
    /// The result of [`Operation::Txn`].
    Txn {
        /// Whether every condition held.
        succeeded: bool,
        /// The result of each step that ran, in order.
        results: Vec<TxnResult>,
    },
    /// The result of [`Operation::Compact`].
    Compacted,
    /// The result of [`Operation::GrantLease`].
    LeaseGranted {
        /// The id of the new lease.
        lease: LeaseId,
    },
    /// The result of [`Operation::RevokeLease`].
    LeaseRevoked {
        /// The number of keys removed.
        count: u64,
    },
    /// The result of [`Operation::Auth`].
    AuthChanged {
        /// The auth revision after the change.
        revision: u64,
    },
    /// The result of [`Operation::SetAlarm`].
    AlarmSet {
        /// Whether there was an alarm about the member before.
        was_on: bool,
    },
}

/// The result of a [`TxnOperation`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TxnResult {
    /// The result of [`TxnOperation::Put`] and [`TxnOperation::Update`].
    Put {
        /// The previous pair, if it was requested and the key existed.
        prev_kv: Option<KeyValue>,
    },
    /// The result of [`TxnOperation::DeleteRange`].
    Deleted {
        /// The number of keys removed.
        count: u64,
        /// The removed pairs, if requested.
        prev_kvs: Vec<KeyValue>,
    },
    /// The result of [`TxnOperation::Range`].
    Range(RangeResult),
    /// The result of [`TxnOperation::Txn`].
    Txn {
        /// Whether every condition held.
        succeeded: bool,
        /// The result of each step that ran, in order.
        results: Vec<TxnResult>,
    },
}

/// Why a command or a read was refused. A refused request changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum Refusal {
    /// The session expired, was closed, or never existed. The request may have been done earlier in that session.
    #[error(
        "session {} has expired or was never opened; open a new one (the request may have been done earlier)",
        .session.0
    )]
    SessionExpired {
        /// The session.
        session: SessionId,
    },
    /// The request *was* done earlier. Its response was discarded because the client had acknowledged it.
    #[error("request {request} was done earlier; its response is no longer kept")]
    ResponseForgotten {
        /// The number of the request.
        request: u64,
    },
    /// The session has too many unacknowledged responses.
    #[error(
        "the session has {kept} unacknowledged responses, which is the limit; acknowledge some with acked_below"
    )]
    SessionFull {
        /// The number of responses kept.
        kept: u64,
    },
    /// The requested revision has been compacted.
    #[error("revision {requested} has been compacted; the oldest readable revision is {oldest}")]
    RevisionCompacted {
        /// The requested revision.
        requested: Revision,
        /// The oldest readable revision.
        oldest: Revision,
    },
    /// The history is already compacted at least that far.
    #[error(
        "the history is already compacted up to revision {compacted}; choose a newer one than {requested}"
    )]
    AlreadyCompacted {
        /// The requested revision.
        requested: Revision,
        /// The oldest readable revision.
        compacted: Revision,
    },
    /// The requested revision does not exist yet.
    #[error("revision {requested} does not exist yet; the newest is {newest}")]
    RevisionInFuture {
        /// The requested revision.
        requested: Revision,
        /// The newest revision.
        newest: Revision,
    },
    /// A transaction changes one key twice.
    #[error("the transaction changes key {key:?} twice")]
    DuplicateKey {
        /// The key.
        key: Bytes,
    },
    /// An update needs the key to exist.
    #[error("key {key:?} does not exist, so there is nothing to keep")]
    KeyNotFound {
        /// The key.
        key: Bytes,
    },
    /// The lease has ended or never existed.
    #[error("lease {lease} does not exist; it has expired or was revoked")]
    LeaseNotFound {
        /// The lease.
        lease: LeaseId,
    },
    /// There is a lease with the requested id.
    #[error("lease {lease} exists already; choose another id")]
    LeaseExists {
        /// The lease.
        lease: LeaseId,
    },
    /// An alarm was raised by hand.
    #[error("an alarm forbids everything that needs space; clear it with `etcdctl alarm disarm`")]
    Alarm,
    /// The caller may not do this, or a change of users and roles is not possible.
    #[error(transparent)]
    Auth(#[from] AuthError),
    /// This version cannot apply the command, because it exceeds a limit. Or the cluster is in a state that forbids it: see
    /// [`ClientReason::refused_because`](crate::client::ClientReason::refused_because).
    #[error("{}{reason}", if .reason.starts_with(REFUSED) { "" } else { "this version cannot apply the command: " })]
    Unreadable {
        /// The cause.
        reason: String,
    },
    /// The transaction *was* done, but its ranges returned more than
    /// [`TXN_RANGES_BYTES_MAX`](crate::limits::TXN_RANGES_BYTES_MAX).
    #[error("the transaction was done, but its answer is too large; read the ranges one by one")]
    AnswerTooLarge,
}

/// The start of the text of a refusal that has no variant of its own, because released enums cannot grow.
#[doc(hidden)]
pub const REFUSED: &str = "refused: ";

impl Refusal {
    /// A refusal for the state that the cluster is in.
    #[doc(hidden)]
    #[must_use]
    pub fn because(why: &str) -> Self {
        Self::Unreadable { reason: format!("{REFUSED}{why}") }
    }
}

#[cfg(test)]
mod tests;

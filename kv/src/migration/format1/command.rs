//! The encoded types of commands and responses. The order of fields and variants is the format.

use bytes::Bytes;
use serde::Deserialize;

/// The first byte of a command, a session and the metadata.
const FORMAT: u8 = 1;

/// Decodes the format byte and a postcard value, with nothing after it.
pub(super) fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Option<T> {
    match postcard::take_from_bytes(bytes.strip_prefix(&[FORMAT])?) {
        Ok((value, [])) => Some(value),
        _ => None,
    }
}

#[derive(Deserialize)]
pub(super) struct Command {
    pub(super) cluster_time_ms: u64,
    pub(super) body: CommandBody,
}

impl Command {
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        decode(bytes)
    }
}

#[derive(Deserialize)]
pub(super) enum CommandBody {
    OpenSession { ttl_ms: u64 },
    KeepAlive { session: u64 },
    CloseSession { session: u64 },
    Operate { stamp: Option<SessionStamp>, operation: Operation },
}

#[derive(Clone, Copy, Deserialize)]
pub(super) struct SessionStamp {
    pub(super) session: u64,
    pub(super) request: u64,
    pub(super) acked_below: u64,
}

#[derive(Deserialize)]
pub(super) enum Operation {
    Put(Put),
    DeleteRange(DeleteRange),
    Txn(Txn),
    Compact { revision: u64 },
}

#[derive(Deserialize)]
pub(super) struct Put {
    pub(super) key: Bytes,
    pub(super) value: Bytes,
    pub(super) prev_kv: bool,
}

#[derive(Deserialize)]
pub(super) struct DeleteRange {
    pub(super) range: KeyRange,
    pub(super) prev_kv: bool,
}

#[derive(Deserialize)]
pub(super) enum KeyRange {
    Key(Bytes),
    Prefix(Bytes),
    HalfOpen { start: Bytes, end: Bytes },
    From(Bytes),
}

impl KeyRange {
    pub(super) const fn start(&self) -> &Bytes {
        match self {
            Self::Key(start) | Self::Prefix(start) | Self::HalfOpen { start, .. } | Self::From(start) => {
                start
            }
        }
    }

    /// Whether the range reaches to `key`, which is not before its start.
    pub(super) fn reaches(&self, key: &Bytes) -> bool {
        match self {
            Self::Key(only) => key == only,
            Self::Prefix(prefix) => key.starts_with(prefix),
            Self::HalfOpen { end, .. } => key < end,
            Self::From(_) => true,
        }
    }
}

#[derive(Deserialize)]
pub(super) struct Range {
    pub(super) range: KeyRange,
    pub(super) revision: Option<u64>,
    /// 0 is no limit.
    pub(super) limit: u64,
    pub(super) keys_only: bool,
    pub(super) count_only: bool,
}

#[derive(Deserialize)]
pub(super) struct Txn {
    pub(super) compares: Vec<Compare>,
    pub(super) success: Vec<TxnOperation>,
    pub(super) failure: Vec<TxnOperation>,
}

#[derive(Deserialize)]
pub(super) struct Compare {
    pub(super) key: Bytes,
    pub(super) relation: Relation,
    pub(super) target: CompareTarget,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
pub(super) enum Relation {
    Equal,
    NotEqual,
    Greater,
    Less,
}

#[derive(Deserialize)]
pub(super) enum CompareTarget {
    Value(Bytes),
    Version(u64),
    CreateRevision(u64),
    ModRevision(u64),
}

#[derive(Deserialize)]
pub(super) enum TxnOperation {
    Put(Put),
    DeleteRange(DeleteRange),
    Range(Range),
}

/// What a response counts for in a session besides its pairs, and so does each step of a transaction.
pub(super) const RESPONSE_BYTES: u64 = 16;

/// What a key and a value of these lengths count for, in a session and against the limit on answers.
pub(super) const fn pair_bytes(key: usize, value: usize) -> u64 {
    32 + (key + value) as u64
}

/// A response that a session in a snapshot keeps.
#[derive(Deserialize)]
#[expect(dead_code, reason = "fields that only have to be skipped")]
pub(super) enum Response {
    SessionOpened { session: u64 },
    Session,
    Done { revision: u64, result: OperationResult },
    Refused(Refusal),
}

#[derive(Deserialize)]
#[expect(dead_code, reason = "fields that only have to be skipped")]
pub(super) struct KeyValue {
    key: Bytes,
    value: Bytes,
    create_revision: u64,
    mod_revision: u64,
    version: u64,
}

#[derive(Deserialize)]
#[expect(dead_code, reason = "fields that only have to be skipped")]
pub(super) enum OperationResult {
    Put { prev_kv: Option<KeyValue> },
    Deleted { count: u64, prev_kvs: Vec<KeyValue> },
    Txn { succeeded: bool, results: Vec<TxnResult> },
    Compacted,
}

#[derive(Deserialize)]
#[expect(dead_code, reason = "fields that only have to be skipped")]
pub(super) enum TxnResult {
    Put { prev_kv: Option<KeyValue> },
    Deleted { count: u64, prev_kvs: Vec<KeyValue> },
    Range { revision: u64, kvs: Vec<KeyValue>, more: bool, count: u64 },
}

#[derive(Deserialize)]
#[expect(dead_code, reason = "fields that only have to be skipped")]
pub(super) enum Refusal {
    SessionExpired { session: u64 },
    ResponseForgotten { request: u64 },
    SessionFull { kept: u64 },
    RevisionCompacted { requested: u64, oldest: u64 },
    RevisionInFuture { requested: u64, newest: u64 },
    DuplicateKey { key: Bytes },
    Unreadable { reason: String },
    ResponseTooLarge { max: u64 },
}

impl Response {
    /// What it counts for in a session.
    pub(super) fn bytes(&self) -> u64 {
        let pairs =
            |kvs: &[KeyValue]| kvs.iter().map(|kv| pair_bytes(kv.key.len(), kv.value.len())).sum::<u64>();
        let step = |result: &TxnResult| match result {
            TxnResult::Put { prev_kv } => RESPONSE_BYTES + pairs(prev_kv.as_slice()),
            TxnResult::Deleted { prev_kvs: kvs, .. } | TxnResult::Range { kvs, .. } => {
                RESPONSE_BYTES + pairs(kvs)
            }
        };
        let Self::Done { result, .. } = self else { return RESPONSE_BYTES };
        RESPONSE_BYTES
            + match result {
                OperationResult::Put { prev_kv } => pairs(prev_kv.as_slice()),
                OperationResult::Deleted { prev_kvs, .. } => pairs(prev_kvs),
                OperationResult::Txn { results, .. } => results.iter().map(step).sum(),
                OperationResult::Compacted => 0,
            }
    }
}

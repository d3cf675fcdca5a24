//! Limits on the size of requests. They are checked before a command is proposed, because every committed command is
//! applied.
//!
//! There are two kinds. The operator chooses [`Limits`], and they may differ between nodes. The constants are the same
//! on every node, and apply enforces them again, so that no proposer, whatever its version or bugs, can add data that
//! the store cannot hold.

#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing))]

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::command::{
    AuthChange, Compare, CompareTarget, DeleteRange, KeyRange, Operation, Put, Range, Txn, TxnOperation,
    Update,
};

/// The maximum length of a key in bytes. The minimum is one byte.
///
/// All keys are in memory, and a step of a scan reads many of them.
pub const KEY_BYTES_MAX: usize = 16 << 10;

/// The maximum size in bytes of the pairs in one page of a range. Clients read larger ranges page by page.
pub const PAGE_BYTES_MAX: usize = 2 << 20;

/// Use [`PAGE_BYTES_MAX`].
#[deprecated(since = "0.2.0", note = "renamed to `PAGE_BYTES_MAX`")]
pub const RESPONSE_BYTES_MAX: usize = PAGE_BYTES_MAX;

/// The maximum size in bytes of the pairs that a transaction reads with its ranges. Its whole answer is in memory, and it
/// could read everything many times.
pub const TXN_RANGES_BYTES_MAX: u64 = 256 << 20;

/// Limits that the operator chooses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum size of the keys and values in one request, in bytes. The default is 1.5 MiB, as in etcd.
    pub request_bytes_max: usize,
    /// The maximum number of compares in a transaction, and of operations in each of its branches. A nested
    /// transaction may have as many as its outer one leaves. The default is 128, as in etcd.
    pub txn_operations_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { request_bytes_max: 3 << 19, txn_operations_max: 128 }
    }
}

/// A request exceeds a limit. It was not done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum LimitError {
    /// The key is empty.
    #[error("the key is empty; a key has at least one byte")]
    KeyEmpty,
    /// The key is too long.
    #[error("the key has {bytes} bytes; the limit is {max}; use a shorter key")]
    KeyTooLong {
        /// The length of the key.
        bytes: usize,
        /// The limit.
        max: usize,
    },
    /// The request is too large.
    #[error(
        "the request has {bytes} bytes of keys and values; the limit is {max}; split it, or raise the limit"
    )]
    RequestTooLarge {
        /// The size of the request.
        bytes: usize,
        /// The limit.
        max: usize,
    },
    /// The encoded request is larger than the server accepts.
    #[error("the encoded request is larger than the limit of {max} bytes; split it, or raise the limit")]
    EncodedTooLarge {
        /// The limit.
        max: u32,
    },
    /// The transaction has too many operations.
    #[error("the transaction has {operations} {part}; the limit is {max}; split it, or raise the limit")]
    TooManyOperations {
        /// Their number.
        operations: usize,
        /// The part of the transaction in which they are.
        part: TxnPart,
        /// The limit.
        max: usize,
    },
}

/// A part of a transaction that has its own limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TxnPart {
    /// The compares.
    Compares,
    /// The operations to execute if all compares hold.
    Then,
    /// The operations to execute otherwise.
    Else,
}

impl fmt::Display for TxnPart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Compares => "compares",
            Self::Then => "operations in its then branch",
            Self::Else => "operations in its else branch",
        })
    }
}

impl Limits {
    /// Checks an operation before it is proposed.
    ///
    /// # Errors
    /// The first limit that the operation exceeds.
    pub fn check(&self, operation: &Operation) -> Result<(), LimitError> {
        if let Operation::Txn(txn) = operation {
            check_operations(txn, self.txn_operations_max)?;
        }
        let (bytes, max) = (operation_bytes(operation) - guard_bytes(operation), self.request_bytes_max);
        if bytes > max {
            return Err(LimitError::RequestTooLarge { bytes, max });
        }
        check_keys(operation)
    }

    /// Checks the keys of a read or a watch.
    ///
    /// # Errors
    /// The first limit that the read exceeds.
    pub fn check_read(&self, range: &KeyRange) -> Result<(), LimitError> {
        let (bytes, max) = (range_bytes(range), self.request_bytes_max);
        if bytes > max {
            return Err(LimitError::RequestTooLarge { bytes, max });
        }
        check_range(range)
    }
}

/// The length of the key, if the operation is one put with one compare of the same key. It counts once, so that any value that a put
/// can write can also be written under a guard.
fn guard_bytes(operation: &Operation) -> usize {
    let Operation::Txn(Txn { compares, success, failure }) = operation else { return 0 };
    match (&compares[..], &success[..], &failure[..]) {
        ([Compare { range: KeyRange::Key(key), .. }], [TxnOperation::Put(put)], []) if *key == put.key => {
            key.len().min(KEY_BYTES_MAX)
        }
        _ => 0,
    }
}

fn check_operations(txn: &Txn, max: usize) -> Result<(), LimitError> {
    let counted = [
        (TxnPart::Compares, txn.compares.len()),
        (TxnPart::Then, txn.success.len()),
        (TxnPart::Else, txn.failure.len()),
    ];
    if let Some(&(part, operations)) = counted.iter().find(|(_, operations)| *operations > max) {
        return Err(LimitError::TooManyOperations { operations, part, max });
    }
    let left = max - counted.into_iter().map(|(_, operations)| operations).max().unwrap_or_default();
    txn.success.iter().chain(&txn.failure).try_for_each(|step| match step {
        TxnOperation::Txn(txn) => check_operations(txn, left),
        _ => Ok(()),
    })
}

fn check_key(key: &Bytes) -> Result<(), LimitError> {
    if key.is_empty() {
        return Err(LimitError::KeyEmpty);
    }
    if key.len() > KEY_BYTES_MAX {
        return Err(LimitError::KeyTooLong { bytes: key.len(), max: KEY_BYTES_MAX });
    }
    Ok(())
}

fn check_range(range: &KeyRange) -> Result<(), LimitError> {
    match range {
        KeyRange::Key(key) => check_key(key),
        // The bounds of a range are not stored, so their length does not matter to the store.
        KeyRange::Prefix(_) | KeyRange::HalfOpen { .. } | KeyRange::From(_) => Ok(()),
    }
}

/// Checks the keys that an operation names. Apply enforces this part of the limits, too.
///
/// # Errors
/// A key is empty or too long.
pub fn check_keys(operation: &Operation) -> Result<(), LimitError> {
    match operation {
        Operation::Put(put) | Operation::Update(Update { put, .. }) => check_key(&put.key),
        Operation::DeleteRange(delete) => check_range(&delete.range),
        Operation::Txn(txn) => check_txn_keys(txn),
        Operation::Compact { .. }
        | Operation::GrantLease { .. }
        | Operation::RevokeLease { .. }
        | Operation::SetAlarm { .. }
        | Operation::Auth(_) => Ok(()),
    }
}

fn check_txn_keys(txn: &Txn) -> Result<(), LimitError> {
    txn.compares.iter().try_for_each(|compare| check_range(&compare.range))?;
    txn.success.iter().chain(&txn.failure).try_for_each(|step| match step {
        TxnOperation::Put(put) | TxnOperation::Update(Update { put, .. }) => check_key(&put.key),
        TxnOperation::DeleteRange(DeleteRange { range, .. }) | TxnOperation::Range(Range { range, .. }) => {
            check_range(range)
        }
        TxnOperation::Txn(txn) => check_txn_keys(txn),
    })
}

/// The size of the keys that bound a range.
#[must_use]
pub fn range_bytes(range: &KeyRange) -> usize {
    match range {
        KeyRange::Key(key) | KeyRange::Prefix(key) | KeyRange::From(key) => key.len(),
        KeyRange::HalfOpen { start, end } => start.len() + end.len(),
    }
}

fn compare_bytes(compare: &Compare) -> usize {
    let target = match &compare.target {
        CompareTarget::Value(value) => value.len(),
        CompareTarget::Version(_)
        | CompareTarget::CreateRevision(_)
        | CompareTarget::ModRevision(_)
        | CompareTarget::Lease(_) => 0,
    };
    range_bytes(&compare.range) + target
}

fn put_bytes(put: &Put) -> usize {
    put.key.len() + put.value.len()
}

fn txn_bytes(txn: &Txn) -> usize {
    let compares: usize = txn.compares.iter().map(compare_bytes).sum();
    let steps = txn.success.iter().chain(&txn.failure).map(|step| match step {
        TxnOperation::Put(put) | TxnOperation::Update(Update { put, .. }) => put_bytes(put),
        TxnOperation::DeleteRange(delete) => range_bytes(&delete.range),
        TxnOperation::Range(range) => range_bytes(&range.range),
        TxnOperation::Txn(txn) => txn_bytes(txn),
    });
    compares + steps.sum::<usize>()
}

/// The size of the keys and values in an operation.
#[must_use]
pub fn operation_bytes(operation: &Operation) -> usize {
    match operation {
        Operation::Put(put) | Operation::Update(Update { put, .. }) => put_bytes(put),
        Operation::DeleteRange(delete) => range_bytes(&delete.range),
        Operation::Txn(txn) => txn_bytes(txn),
        Operation::Compact { .. }
        | Operation::GrantLease { .. }
        | Operation::RevokeLease { .. }
        | Operation::SetAlarm { .. } => 0,
        Operation::Auth(change) => auth_bytes(change),
    }
}

fn auth_bytes(change: &AuthChange) -> usize {
    match change {
        AuthChange::Enable { secret } => secret.len(),
        AuthChange::Disable => 0,
        AuthChange::AddUser { name, password } => name.len() + password.as_ref().map_or(0, String::len),
        AuthChange::ChangePassword { name, password } => name.len() + password.len(),
        AuthChange::DeleteUser { name } | AuthChange::AddRole { name } | AuthChange::DeleteRole { name } => {
            name.len()
        }
        AuthChange::GrantRole { user, role } | AuthChange::RevokeRole { user, role } => {
            user.len() + role.len()
        }
        AuthChange::GrantPermission { role, permission } => role.len() + range_bytes(&permission.range),
        AuthChange::RevokePermission { role, range } => role.len() + range_bytes(range),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Relation;

    fn put(key: usize, value: usize) -> Put {
        Put::new(vec![b'k'; key], vec![b'v'; value])
    }

    fn assert_refused(limits: &Limits, operation: Operation, words: &[&str]) {
        let message = limits.check(&operation).unwrap_err().to_string();
        assert!(words.iter().all(|word| message.contains(word)), "{message}");
    }

    // Each limit is exact. Its error gives the size, the limit, and how to fix the request.
    #[test]
    fn limits_are_exact_and_errors_say_how_to_fix_the_request() {
        let limits = Limits::default();
        let max = limits.request_bytes_max;
        assert_eq!(max, 1_572_864);
        assert_eq!(limits.check(&Operation::Put(put(10, max - 10))), Ok(()));
        assert_refused(&limits, Operation::Put(put(10, max - 9)), &["1572865", "1572864", "split"]);
        assert_eq!(limits.check(&Operation::Put(put(KEY_BYTES_MAX, 1))), Ok(()));
        assert_refused(&limits, Operation::Put(put(KEY_BYTES_MAX + 1, 1)), &["16385", "16384", "shorter"]);
        assert_refused(&limits, Operation::Put(put(0, 1)), &["empty"]);
    }

    #[test]
    fn each_part_of_a_transaction_counts() {
        let limits = Limits { request_bytes_max: 100, txn_operations_max: 2 };
        let step = || TxnOperation::Put(put(5, 5));
        let compare = || Compare {
            range: KeyRange::Key("k".into()),
            relation: Relation::Equal,
            target: CompareTarget::Value(vec![b'v'; 9].into()),
        };
        let txn = |compares: usize, success: usize, failure: usize| {
            Operation::Txn(Txn {
                compares: (0..compares).map(|_| compare()).collect(),
                success: (0..success).map(|_| step()).collect(),
                failure: (0..failure).map(|_| step()).collect(),
            })
        };
        assert_eq!(limits.check(&txn(2, 2, 2)), Ok(()));
        assert_refused(&limits, txn(3, 0, 0), &["3 compares", "2"]);
        assert_refused(&limits, txn(0, 3, 0), &["3 operations in its then branch"]);
        assert_refused(&limits, txn(0, 0, 3), &["3 operations in its else branch"]);
        let Operation::Txn(inner) = txn(1, 1, 1) else { unreachable!() };
        let nested = |beside: usize| {
            let steps =
                [TxnOperation::Txn(Box::new(inner.clone()))].into_iter().chain((0..beside).map(|_| step()));
            Operation::Txn(Txn { compares: vec![], success: steps.collect(), failure: vec![] })
        };
        assert_eq!(limits.check(&nested(0)), Ok(()));
        assert_refused(&limits, nested(1), &["1 compares", "0"]);
        let small = Limits { request_bytes_max: 59, ..limits };
        assert_refused(&small, txn(2, 2, 2), &["60 bytes", "59"]);
        let empty_key = TxnOperation::Put(put(0, 1));
        assert_refused(
            &limits,
            Operation::Txn(Txn { compares: vec![], success: vec![], failure: vec![empty_key] }),
            &["empty"],
        );
    }

    #[test]
    fn only_the_request_limit_applies_to_the_bounds_of_a_range() {
        let limits = Limits { request_bytes_max: 1_000, ..Limits::default() };
        let read = |range| limits.check_read(&range);
        assert_eq!(read(KeyRange::Prefix(Bytes::new())), Ok(()));
        assert_eq!(read(KeyRange::From(vec![b'k'; 900].into())), Ok(()));
        assert_eq!(read(KeyRange::Key(Bytes::new())), Err(LimitError::KeyEmpty));
        let end = vec![b'k'; 1_000].into();
        let over = read(KeyRange::HalfOpen { start: "k".into(), end });
        assert_eq!(over, Err(LimitError::RequestTooLarge { bytes: 1_001, max: 1_000 }));
    }
}

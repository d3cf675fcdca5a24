//! Checks whether a caller may carry out an operation.
//!
//! Each key and range that an operation names is checked, in both branches of a transaction and in its compares, before
//! anything is done. So an answer never tells whether a key exists that the caller may not read.

use super::view::Shared;
use crate::auth::{Auth, Rights};
use crate::command::{Access, AuthError, Caller, KeyRange, LeaseId, Operation, Put, Txn, TxnOperation};

/// Refuses an operation that `caller` may not carry out.
pub(super) fn check(
    auth: &Auth,
    shared: &Shared,
    caller: &Caller,
    operation: &Operation,
) -> Result<(), AuthError> {
    let rights = auth.rights(caller)?;
    if rights.are_all() {
        return Ok(());
    }
    let check = Check { rights, shared };
    match operation {
        Operation::Put(put) => check.put(put),
        Operation::Update(update) => check.put(&update.put),
        Operation::DeleteRange(delete) => check.delete(&delete.range, delete.prev_kv),
        Operation::Txn(txn) => check.txn(txn),
        Operation::GrantLease { .. } => Ok(()),
        Operation::RevokeLease { lease } => check.lease(*lease),
        Operation::Compact { .. } | Operation::Auth(_) | Operation::SetAlarm { .. } => rights.root(),
    }
}

struct Check<'a> {
    rights: Rights<'a>,
    shared: &'a Shared,
}

impl Check<'_> {
    fn put(&self, put: &Put) -> Result<(), AuthError> {
        let key = KeyRange::Key(put.key.clone());
        self.rights.write(&key)?;
        if put.prev_kv {
            self.rights.read(&key)?;
        }
        put.lease.filter(|_| !raft::mutant!("attach-unchecked")).map_or(Ok(()), |lease| self.lease(lease))
    }

    fn delete(&self, range: &KeyRange, prev_kv: bool) -> Result<(), AuthError> {
        self.rights.write(range)?;
        if prev_kv && !raft::mutant!("prev-kv-unchecked") { self.rights.read(range) } else { Ok(()) }
    }

    /// Whoever ends a lease removes its keys, so the caller must be allowed to write them all. This also holds for
    /// attaching a key, because the caller could then renew the lease, and later let it expire.
    fn lease(&self, lease: LeaseId) -> Result<(), AuthError> {
        match self.shared.leases().get(lease) {
            Some((_, keys)) => self.rights.check_each(keys, Access::Write),
            None => Ok(()),
        }
    }

    fn txn(&self, txn: &Txn) -> Result<(), AuthError> {
        txn.compares.iter().try_for_each(|compare| self.rights.read(&compare.range))?;
        let failure = txn.failure.iter().filter(|_| !raft::mutant!("else-unchecked"));
        txn.success.iter().chain(failure).try_for_each(|step| match step {
            TxnOperation::Put(put) => self.put(put),
            TxnOperation::Update(update) => self.put(&update.put),
            TxnOperation::DeleteRange(delete) => self.delete(&delete.range, delete.prev_kv),
            TxnOperation::Range(range) => self.rights.read(&range.range),
            TxnOperation::Txn(txn) => self.txn(txn),
        })
    }
}

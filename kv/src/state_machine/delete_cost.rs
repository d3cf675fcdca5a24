//! Estimates the disk space that the tombstones of a delete will take, before it is proposed.

use std::convert::Infallible;

use super::reader::KvReader;
use super::space::{store_bytes, tombstone_bytes};
use crate::command::{Caller, KeyRange, LeaseId, Operation, Txn, TxnOperation};
use crate::store::versions::{Bounds, Staged};

impl KvReader {
    /// The disk space that it takes to delete all keys.
    pub(crate) fn bytes_to_delete_all(&self) -> u64 {
        store_bytes(self.shared.space().tombstone_bytes)
    }

    /// The disk space that it takes to delete the keys of a lease.
    pub(crate) fn bytes_to_revoke(&self, lease: LeaseId) -> u64 {
        store_bytes(self.leases().tombstone_bytes(lease))
    }

    /// At most the disk space that the deletes of an operation take. It passes over their keys, so call it on a worker. Ranges that
    /// `caller` may not write count as empty, because the operation will be refused.
    pub(crate) fn bytes_to_delete(&self, operation: &Operation, caller: &Caller) -> u64 {
        let auth = self.auth();
        let Ok(rights) = auth.rights(caller) else { return 0 };
        let of_range = |range: &KeyRange| {
            if rights.write(range).is_ok() { self.bytes_to_delete_range(range) } else { 0 }
        };
        match operation {
            Operation::DeleteRange(delete) => of_range(&delete.range),
            Operation::Txn(txn) => of_larger_branch(txn, &of_range),
            Operation::RevokeLease { lease } => self.bytes_to_revoke(*lease),
            _ => 0,
        }
    }

    fn bytes_to_delete_range(&self, range: &KeyRange) -> u64 {
        let Ok(view) = self.shared.pin(|now| Ok::<_, Infallible>(now.revision));
        let staged = Staged::default();
        let keys = view.versions.scan(&Bounds::from(range), view.published.revision, &staged);
        store_bytes(
            keys.filter(|(_, stamp)| !stamp.is_deletion()).map(|(key, _)| tombstone_bytes(&key)).sum(),
        )
    }
}

fn of_larger_branch(txn: &Txn, of_range: &dyn Fn(&KeyRange) -> u64) -> u64 {
    let of_step = |step: &TxnOperation| match step {
        TxnOperation::DeleteRange(delete) => of_range(&delete.range),
        TxnOperation::Txn(nested) => of_larger_branch(nested, of_range),
        _ => 0,
    };
    u64::max(txn.success.iter().map(of_step).sum(), txn.failure.iter().map(of_step).sum())
}

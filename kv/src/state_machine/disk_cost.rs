//! Estimates the disk space for the tombstones, the rewritten values and the response of a command, before it is proposed.

use std::convert::Infallible;

use super::reader::KvReader;
use super::sessions::SMALL_RESPONSE_BYTES;
use super::space::{response_disk_bytes, tombstone_bytes};
use crate::command::{Access, Caller, KeyRange, LeaseId, Operation, Txn, TxnOperation, Update};
use crate::store::staged::Staged;
use crate::store::store_bytes;
use crate::store::versions::Bounds;

/// A small value that is written again goes into sled's files and into the next snapshot. For a large one, the rest is a margin.
const REWRITE_COPIES: u64 = 3;

impl KvReader {
    /// The disk space for the stored values that an operation writes again.
    pub(crate) fn bytes_to_rewrite(&self, operation: &Operation) -> u64 {
        match operation {
            Operation::Update(update) => self.bytes_to_update(update),
            Operation::Txn(txn) => of_larger_branch(txn, &|step| match step {
                TxnOperation::Update(update) => self.bytes_to_update(update),
                _ => 0,
            }),
            _ => 0,
        }
    }

    fn bytes_to_update(&self, update: &Update) -> u64 {
        if !update.keep_value {
            return 0;
        }
        let Ok(view) = self.shared.pin(|now| Ok::<_, Infallible>(now.revision));
        let stamp = view.versions.index.get(&update.put.key, view.published.revision);
        stamp.map_or(0, |stamp| REWRITE_COPIES * u64::from(stamp.value_bytes))
    }

    /// The disk space that the sessions need if each keeps as much as it may.
    pub(crate) fn bytes_to_fill_sessions(&self) -> u64 {
        let responses = self.shared.space().responses;
        response_disk_bytes(responses.sessions.saturating_mul(responses.session_bytes_max))
    }

    /// The disk space for the responses that the sessions keep now.
    pub(crate) fn bytes_of_responses(&self) -> u64 {
        response_disk_bytes(self.shared.space().responses.bytes)
    }

    /// At most the disk space that a session needs to keep the response to an operation. It looks at a bounded number of keys.
    pub(crate) fn bytes_to_keep_response(&self, operation: &Operation) -> u64 {
        let bytes = self.cost(operation).answer_bytes as u64;
        // No session keeps a larger response. But the estimate is an upper bound, so the real response may be kept.
        let bytes_max = self.shared.space().responses.session_bytes_max;
        response_disk_bytes(bytes.min(bytes_max).saturating_sub(SMALL_RESPONSE_BYTES))
    }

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
            Operation::Txn(txn) => of_larger_branch(txn, &|step| match step {
                TxnOperation::DeleteRange(delete) => of_range(&delete.range),
                _ => 0,
            }),
            Operation::RevokeLease { lease } => {
                let is_allowed = self
                    .leases()
                    .get(*lease)
                    .is_some_and(|(_, keys)| rights.check_each(keys, Access::Write).is_ok());
                if is_allowed { self.bytes_to_revoke(*lease) } else { 0 }
            }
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

fn of_larger_branch(txn: &Txn, of_plain_step: &dyn Fn(&TxnOperation) -> u64) -> u64 {
    let of_step = |step: &TxnOperation| match step {
        TxnOperation::Txn(nested) => of_larger_branch(nested, of_plain_step),
        step => of_plain_step(step),
    };
    u64::max(txn.success.iter().map(of_step).sum(), txn.failure.iter().map(of_step).sum())
}

//! The leader refuses a delete whose tombstones do not fit on its disk.
//!
//! The cleanup reserve has room for all tombstones, unless another program has taken it, or an earlier release has filled the disk.
//! Members would then keep the tombstones in memory and wait for space, and all commands would be refused until they get it. After a
//! refusal, smaller deletes and compactions still work.

use std::sync::atomic::Ordering;

use raft::core::{Growth, Reason, RoleName};
use raft::internal::{ReservedSpace, Shortage, spare_space};

use super::Service;
use crate::command::{CommandBody, Operation};
use crate::server::local::Attached;
use crate::wire::ServerReason;

/// A delete needs room for its tombstones twice: in the store, and in the copy that frees its keys. So it never takes all spare space,
/// and the compaction after it is not refused.
const TOMBSTONE_COPIES: u64 = 2;

/// The least time between two log lines about refusals. The expiry of a lease is tried ten times a second.
const WARNING_PAUSE_MS: u64 = 10_000;

impl Service {
    /// Whether this is a delete on a leader that has too little space to delete all keys.
    pub(super) fn may_not_fit(&self, body: &CommandBody) -> bool {
        let CommandBody::Operate { operation, .. } = body else { return false };
        let can_delete = matches!(
            operation,
            Operation::DeleteRange(_) | Operation::RevokeLease { .. } | Operation::Txn(_)
        );
        // One that also puts is admitted only while the cleanup reserve is whole.
        if !can_delete || operation.grows() {
            return false;
        }
        self.local.node().is_some_and(|node| {
            TOMBSTONE_COPIES * node.reader.bytes_to_delete_all() > spare_space(&node.raft).bytes()
                && node.leadership.borrow().role == RoleName::Leader
        })
    }

    /// Counts the keys that a command deletes, and reserves the space for their tombstones.
    pub(super) async fn admit_delete(
        &self,
        body: CommandBody,
    ) -> Result<Option<ReservedSpace>, ServerReason> {
        let CommandBody::Operate { operation, caller, .. } = body else { return Ok(None) };
        let node = self.local.ready()?;
        let reader = node.reader.clone();
        let bytes = self.local.range_workers.run(move || reader.bytes_to_delete(&operation, &caller)).await?;
        Ok(Some(self.reserve_tombstones(node, bytes)?))
    }

    pub(in crate::server) fn reserve_tombstones(
        &self,
        node: &Attached,
        bytes: u64,
    ) -> Result<ReservedSpace, Reason> {
        let bytes = if raft::mutant!("delete-unmeasured") { 0 } else { TOMBSTONE_COPIES * bytes };
        spare_space(&node.raft).reserve(bytes).map_err(|Shortage { missing_bytes }| {
            let now_ms = self.local.stamp();
            if now_ms >= self.writes.next_space_warning_ms.load(Ordering::Relaxed) {
                self.writes.next_space_warning_ms.store(now_ms + WARNING_PAUSE_MS, Ordering::Relaxed);
                tracing::warn!(
                    missing_bytes,
                    "a delete is refused or an expired lease waits, because the deletions do not fit on the disk; free that \
                     much space, or delete fewer keys"
                );
            }
            Reason::NoSpace { growth: Growth::Frees, full: [node.raft.id()].into() }
        })
    }
}

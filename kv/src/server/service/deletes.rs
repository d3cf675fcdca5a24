//! The leader refuses a delete whose tombstones do not fit on its disk.
//!
//! The cleanup reserve has room for all tombstones, unless another program has taken it, or an earlier release has filled the disk.
//! Members would then keep the tombstones in memory and wait for space, and all commands would be refused until they get it. After a
//! refusal, smaller deletes and compactions still work.
//!
//! The member with the smallest disk may have used up its reserve while the others went on. Once all are low on space, it may be elected.
//! So a leader that refuses a delete hands over, if a majority has the room.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use kv_client::internal::health::{Health, Obstacle};
use raft::core::{Growth, NodeId, Reason, RequestError, RoleName, Space};
use raft::internal::{ReservedSpace, Shortage, spare_space};
use serde::{Deserialize, Serialize};

use super::Service;
use super::survey::SPARE_BYTES;
use crate::command::{CommandBody, Operation};
use crate::server::local::Attached;
use crate::wire::ServerReason;

/// A delete needs room for its tombstones twice: in the store, and in the copy that frees its keys. So it never takes all spare space,
/// and the compaction after it is not refused.
const TOMBSTONE_COPIES: u64 = 2;

/// The least time between two log lines about refusals. The expiry of a lease is tried ten times a second.
const WARNING_PAUSE_MS: u64 = 10_000;

/// The least time between two searches for a leader with the space for an expiry.
const SEARCH_PAUSE_MS: u64 = 2_000;

/// All commands wait during a transfer. So one that has failed is repeated only after this many election timeouts.
const TRANSFER_PAUSE_TIMEOUTS: u64 = 10;

/// A member's answer to [`SPARE_BYTES`].
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Offer {
    /// Zero unless a quorum could rely on the member.
    spare_bytes: u64,
    can_lead: bool,
}

impl Offer {
    fn new(health: Health, measured_bytes: u64) -> Self {
        // All members are short of space here, and a front does not concern a delete.
        let health = health.without(Obstacle::ShortOfSpace).without(Obstacle::FrontHolds);
        if health.why_unhealthy().is_some() {
            return Self::default();
        }
        Self { spare_bytes: measured_bytes, can_lead: health.why_no_successor().is_none() }
    }
}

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
        let mut refusal = match self.reserve_tombstones(node, bytes) {
            Ok(space) => return Ok(Some(space)),
            Err(refusal) => refusal,
        };
        if let Some(redirection) = self.hand_over_for_tombstones(bytes).await {
            return Err(redirection.into());
        }
        if let Reason::NoSpace { full, .. } = &mut refusal {
            // Space on this member alone would not help if these are needed for a quorum.
            let critical = self.report().await.peers.into_iter().filter(|peer| peer.space == Space::Critical);
            full.extend(critical.map(|peer| NodeId(peer.id)));
        }
        Err(refusal.into())
    }

    /// Hands over in the background, because other leases must not wait for it.
    pub(in crate::server) fn hand_over_for_expiry(self: &Arc<Self>, bytes: u64, now_ms: u64) {
        if now_ms >= self.writes.next_space_search_ms.load(Ordering::Relaxed) {
            self.writes.next_space_search_ms.store(now_ms + SEARCH_PAUSE_MS, Ordering::Relaxed);
            let service = Arc::clone(self);
            raft::internal::spawn(async move { _ = service.hand_over_for_tombstones(bytes).await });
        }
    }

    /// If a majority has the room for tombstones of this size, transfers the leadership to one of its voters. Then returns the
    /// reason that makes a client try there.
    async fn hand_over_for_tombstones(&self, bytes: u64) -> Option<Reason> {
        let node = self.local.node()?;
        let is_paused = self.local.stamp() < self.writes.next_space_transfer_ms.load(Ordering::Relaxed);
        if is_paused || raft::mutant!("small-leader-stays") {
            return None;
        }
        // What this leader has admitted since its measurement takes space on the other disks too.
        let own = spare_space(&node.raft);
        let needed_bytes = TOMBSTONE_COPIES * bytes + own.measured_bytes()?.saturating_sub(own.bytes());
        let answers = self.survey(SPARE_BYTES).await;
        let configuration = Arc::clone(&node.membership.borrow().configuration);
        let mut roomy = BTreeMap::new();
        for (member, answer) in answers {
            let offer: Offer = postcard::from_bytes(&answer.unwrap_or_default()).unwrap_or_default();
            if offer.spare_bytes >= needed_bytes && configuration.is_voter(member) {
                roomy.insert(member, offer);
            }
        }
        if roomy.contains_key(&node.raft.id()) || !configuration.is_quorum(&roomy.keys().copied().collect()) {
            return None;
        }
        roomy.retain(|_, offer| offer.can_lead);
        let (to, _) =
            roomy.into_iter().max_by_key(|(id, offer)| (node.raft.priority_of(*id), offer.spare_bytes))?;
        tracing::warn!(%to, "transferring the leadership to a member that has the disk space for the delete");
        match node.raft.transfer_leadership(Some(to)).await.as_ref().map_err(RequestError::reason) {
            Ok(leader) => Some(Reason::NotLeader { leader: Some(*leader) }),
            // Another delete was first.
            Err(reason @ (Reason::Transferring { .. } | Reason::NotLeader { .. })) => Some(reason.clone()),
            Err(_) => {
                let pause_ms = TRANSFER_PAUSE_TIMEOUTS * node.election_timeout.as_millis() as u64;
                self.writes.next_space_transfer_ms.store(self.local.stamp() + pause_ms, Ordering::Relaxed);
                None
            }
        }
    }

    pub(super) fn encoded_spare_bytes(&self) -> Bytes {
        let measured_bytes = self.local.node().and_then(|node| spare_space(&node.raft).measured_bytes());
        postcard::to_stdvec(&Offer::new(self.health(), measured_bytes.unwrap_or(0)))
            .unwrap_or_default()
            .into()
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
                     much space. Fewer keys may fit, but they too take space until a compaction has ended"
                );
            }
            Reason::NoSpace { growth: Growth::Frees, full: [node.raft.id()].into() }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_that_repairs_values_has_room_but_does_not_take_over() {
        let offer = |obstacle: Obstacle| Offer::new(obstacle.into(), 9);
        assert_eq!(offer(Obstacle::ShortOfSpace), Offer { spare_bytes: 9, can_lead: true });
        assert_eq!(offer(Obstacle::ValuesDamaged), Offer { spare_bytes: 9, can_lead: false });
        assert_eq!(offer(Obstacle::ApplyStalled), Offer { spare_bytes: 0, can_lead: false });
    }
}

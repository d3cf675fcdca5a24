//! The leader revokes leases when their time is over.

use std::sync::{Arc, Weak};
use std::time::Duration;

use raft::clock;
use raft::core::{Reason, RequestError, RoleName};
use raft::internal::ReservedSpace;
use raft::node::Leadership;
use tokio::sync::{Notify, watch};

use crate::command::{Caller, CommandBody, LeaseId, Operation};
use crate::server::local::{Attached, Proposed};
use crate::server::service::Service;

/// The maximum number of leases that are revoked at the same time.
const REVOKED_MAX: usize = 128;

/// The minimum time between two searches for expired leases. A lease may live this much longer.
const PAUSE_MS: u64 = 100;

impl Service {
    /// Revokes leases whose time is over, if this node leads. Returns when to look again; `None` if there is no lease
    /// to wait for.
    async fn revoke_expired(self: &Arc<Self>) -> Option<Duration> {
        let node = self.local.node()?;
        let pause = Duration::from_millis(raft::drawn!(PAUSE_MS, 8));
        // This also starts cluster time at the election, not at the first command after it.
        let mut now_ms = self.local.stamp();
        let leadership = *node.leadership.borrow();
        if leadership.role != RoleName::Leader || node.reader.leases().is_empty() {
            return None;
        }
        let is_led = node.reader.leases().is_led_in(leadership.term);
        if !is_led {
            match self.lead_leases().await {
                Ok(time_ms) => now_ms = time_ms,
                Err(_) => return Some(pause),
            }
        }
        let expired = node.reader.leases().take_expired(now_ms, raft::drawn!(REVOKED_MAX));
        let answers: Vec<_> =
            expired.into_iter().map(|lease| (lease, self.revoke(node, lease, now_ms))).collect();
        for (lease, answer) in answers {
            raft::internal::task_step("lease/expiry-proposed").await;
            let outcome = match answer {
                Ok((answer, _space)) => answer.await.unwrap_or(Err(RequestError::Unknown(Reason::Stopped))),
                Err(reason) => Err(RequestError::NotDone(reason)),
            };
            // If the outcome is unknown, this node has lost the leadership, and the next leader decides.
            if let Err(RequestError::NotDone(reason)) = outcome
                && !raft::mutant!("lease-abandoned")
            {
                tracing::debug!(%lease, %reason, "cannot revoke an expired lease now");
                node.reader.leases().not_revoked(lease, now_ms);
            }
        }
        let next_ms = node.reader.leases().next_deadline()?.saturating_add(1);
        Some(Duration::from_millis(next_ms.saturating_sub(now_ms)).max(pause))
    }

    fn revoke(
        self: &Arc<Self>,
        node: &Attached,
        lease: LeaseId,
        now_ms: u64,
    ) -> Result<(Proposed, ReservedSpace), Reason> {
        let bytes = node.reader.bytes_to_revoke(lease);
        let space =
            self.reserve_tombstones(node, bytes).inspect_err(|_| self.hand_over_for_expiry(bytes, now_ms))?;
        let (caller, operation) = (Caller::Cluster, Operation::RevokeLease { lease });
        let proposed =
            self.local.propose_at(now_ms, &CommandBody::Operate { stamp: None, caller, operation })?;
        Ok((proposed, space))
    }
}

/// Revokes expired leases and proposes checkpoints until the node stops.
pub(crate) async fn run(service: Weak<Service>, mut leadership: watch::Receiver<Leadership>) {
    let sooner = Arc::new(Notify::new());
    let alarm = Arc::clone(&sooner);
    let Some(clock) = service.upgrade().and_then(|service| {
        service.local.node()?.reader.leases().set_alarm(Arc::new(move || alarm.notify_one()));
        Some(Arc::clone(&service.local.clock))
    }) else {
        return;
    };
    loop {
        leadership.mark_unchanged();
        let Some(strong) = service.upgrade() else { return };
        let wait = strong.revoke_expired().await.into_iter().chain(strong.checkpoint_leases().await).min();
        drop(strong);
        let next = async {
            match wait {
                Some(wait) if raft::mutant!("lease-late") => clock::sleep(&*clock, 30 * wait).await,
                Some(wait) => clock::sleep(&*clock, wait).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            changed = leadership.changed() => if changed.is_err() { return },
            () = sooner.notified() => {}
            () = next => {}
        }
    }
}

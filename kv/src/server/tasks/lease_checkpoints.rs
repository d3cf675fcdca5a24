//! Proposes [lease checkpoints](crate::state_machine::leases), so that leases keep their remaining time under the next leader.

use std::time::Duration;

use raft::core::{Growth, Reason, RequestError, RoleName};

use crate::server::service::Service;
use crate::version::ClusterVersion;

/// How often a leader with leases looks whether the cluster version has risen.
const VERSION_POLL: Duration = Duration::from_secs(1);

impl Service {
    /// Proposes the entry that is due, and waits until it is applied. Returns when to look again; `None` if nothing is due
    /// until a lease changes.
    pub(super) async fn checkpoint_leases(&self) -> Option<Duration> {
        let node = self.local.node()?;
        let leadership = *node.leadership.borrow();
        if leadership.role != RoleName::Leader || !node.reader.leases().is_led_in(leadership.term) {
            return None;
        }
        if node.reader.cluster_version() < ClusterVersion::V3 {
            return (!node.reader.leases().is_empty()).then_some(VERSION_POLL);
        }
        let applied_ms = node.reader.cluster_time_ms();
        let now_ms = self.local.time.stamp(leadership, || applied_ms);
        let space = raft::internal::disk_health(&node.raft).space;
        let due_ms = node.reader.leases().next_proposal_ms(applied_ms, space)?;
        if due_ms > now_ms {
            return Some(Duration::from_millis(due_ms - now_ms));
        }
        let proposal = node.reader.leases().take_proposal(now_ms);
        raft::sometimes!("leases/checkpoint-proposed");
        // Accepted whenever a revocation is, so that low disk space ends no lease that is being renewed.
        let outcome = match node.raft.propose_start(proposal.entry.encode(), Growth::Frees) {
            Ok(answer) => answer.await.unwrap_or(Err(RequestError::Unknown(Reason::Stopped))).map(drop),
            Err(reason) => Err(RequestError::NotDone(reason)),
        };
        raft::internal::task_step("lease/checkpoint-answered").await;
        // An entry that was appended in a later term has no effect.
        let is_same_term = node.leadership.borrow().term == leadership.term;
        let outcome = if is_same_term { outcome } else { Err(RequestError::Unknown(Reason::LeadershipLost)) };
        node.reader.leases().proposal_ended(proposal, outcome);
        Some(Duration::ZERO)
    }
}

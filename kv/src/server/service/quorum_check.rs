//! Makes a membership change, unless it would stop the cluster.

use kv_client::internal::change_check;
use kv_client::quorum_check::NO_OP;
use raft::core::Change;

use super::Service;
use super::parts::Cluster;
use crate::client::{ClientError, ClientReason};
use crate::dry_run::Danger;
use crate::wire::{Membership, RequestBody, ServerReason};

/// How often a change is checked again, because another one came between the check and the change.
const CONFLICTS_MAX: u32 = 3;

/// Why a membership change failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MemberChangeError {
    /// It was not made, because too few voters answer and can store writes.
    #[error("{0}")]
    Unhealthy(Danger),
    /// It was not made for another reason, or its outcome is unknown.
    #[error(transparent)]
    Failed(#[from] ClientError),
}

/// Whether these changes can leave the cluster without a majority.
pub(super) fn is_risky(changes: &[Change]) -> bool {
    changes.iter().any(|it| matches!(it, Change::Remove(_) | Change::Demote(_) | Change::Promote(_)))
}

impl Service {
    /// Returns the index of the configuration for which `changes` were checked, or `None` if they are safe in any.
    pub(super) async fn check_quorum(&self, changes: &[Change]) -> Result<Option<u64>, MemberChangeError> {
        if !is_risky(changes) || raft::mutant!("remove-unchecked") {
            return Ok(None);
        }
        let Membership { index, configuration, .. } = self.ask_about_members(RequestBody::Membership).await?;
        let mark = self.forwarder.call(RequestBody::Propose(NO_OP));
        let observe = || async {
            let reports = self.health_reports().await;
            Ok((self.leader_status().await?, Some(reports)))
        };
        let danger = change_check::danger(&configuration, changes, &*self.local.clock, mark, observe);
        danger.await?.map_or(Ok(Some(index)), |danger| Err(MemberChangeError::Unhealthy(danger)))
    }
}

impl Cluster<'_> {
    /// Makes all `changes` in one step, unless too few voters would answer afterwards. Returns the new configuration once it is
    /// committed and no longer joint.
    ///
    /// # Errors
    /// See [`MemberChangeError`].
    pub async fn change_members(self, changes: Vec<Change>) -> Result<Membership, MemberChangeError> {
        let mut conflicts = 0;
        loop {
            // A leader of an older release would not check it.
            let expected = self.service.check_quorum(&changes).await?;
            let change = RequestBody::ChangeMembers { changes: changes.clone(), expected };
            match self.service.ask_about_members(change).await {
                Err(ClientError::NotDone(ClientReason::Server {
                    reason: ServerReason::MembershipChanged { .. },
                    ..
                })) if conflicts < CONFLICTS_MAX => conflicts += 1,
                result => return Ok(result?),
            }
        }
    }
}

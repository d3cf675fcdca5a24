//! Refuses a membership change that would stop the cluster.
//!
//! [`DryRun`] has the rule: a majority of the new voters must answer. Heartbeats do not show who does, because a member that
//! has just crashed still counts for an election timeout. So the check commits an empty entry, and counts the members that
//! replicate it.

use std::collections::BTreeSet;
use std::time::Duration;

use raft::clock;
use raft::core::{Change, NodeId};

use super::{Api, Service};
use crate::client::{ClientError, ClientReason};
use crate::dry_run::{Danger, DryRun};
use crate::server::local::NO_OP;
use crate::wire::{Membership, RequestBody, ServerReason};

/// How long members may take to replicate the entry, and the pause between two looks.
const WAIT_MAX: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(20);

/// How often a change is checked again, because another one came between the check and the change.
const CONFLICTS_MAX: u32 = 3;

/// Why a membership change failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MemberChangeError {
    /// It was not made, because too few voters answer.
    #[error("{0}")]
    Unhealthy(Danger),
    /// It was not made for another reason, or its outcome is unknown.
    #[error(transparent)]
    Failed(#[from] ClientError),
}

impl Service {
    /// Returns the index of the configuration for which `changes` were checked, or `None` if they are safe in any.
    pub(super) async fn check_quorum(&self, changes: &[Change]) -> Result<Option<u64>, MemberChangeError> {
        let is_risky = |it: &Change| matches!(it, Change::Remove(_) | Change::Demote(_) | Change::Promote(_));
        if !changes.iter().any(is_risky) || raft::mutant!("remove-unchecked") {
            return Ok(None);
        }
        let Membership { index, configuration, .. } = self.ask_about_members(RequestBody::Membership).await?;
        let without_answers = DryRun::new(&configuration, changes, &BTreeSet::new());
        // The core refuses a change that leaves no voter, or promotes a stranger.
        if !without_answers.changes_voters() || without_answers.after.voters.is_empty() {
            return Ok(Some(index));
        }
        let added = without_answers.after.voters.into_iter().filter(|id| !configuration.contains(*id));
        let added: Vec<NodeId> = added.collect();
        // Whatever becomes of this entry, the change is not made yet.
        let marked = self.forwarder.call(RequestBody::Propose(NO_OP)).await;
        marked.map_err(|error| ClientError::NotDone(error.reason().clone()))?;
        let deadline = self.local.clock.now() + WAIT_MAX;
        let mut leader = self.leader_status().await?;
        let barrier = leader.commit;
        loop {
            let answering = leader.peers.iter().filter(|peer| peer.answers && peer.matched >= barrier);
            let answering = answering.map(|peer| peer.id).chain([leader.id]).map(NodeId);
            let answering = answering.chain(added.iter().copied()).collect();
            match DryRun::new(&configuration, changes, &answering).danger() {
                None => return Ok(Some(index)),
                Some(danger) if self.local.clock.now() >= deadline => {
                    return Err(MemberChangeError::Unhealthy(danger));
                }
                Some(_) => clock::sleep(&*self.local.clock, PAUSE).await,
            }
            leader = self.leader_status().await?;
        }
    }
}

impl Api {
    /// Makes all `changes` in one step, unless too few voters would answer afterwards. Returns the new configuration once it is
    /// committed and no longer joint.
    ///
    /// # Errors
    /// See [`MemberChangeError`].
    pub async fn change_members(&self, changes: Vec<Change>) -> Result<Membership, MemberChangeError> {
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

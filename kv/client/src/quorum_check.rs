//! Refuses a membership change that would stop the cluster.
//!
//! [`DryRun`] has the rule: a majority of the new voters must answer. Heartbeats do not show who does, because a member that
//! has just crashed still counts for an election timeout. So the check commits an empty entry, and counts the members that
//! replicate it.

use std::collections::BTreeSet;
use std::time::Duration;

use raft::clock::{self, Clock};
use raft::core::{Change, Configuration, NodeId, Reason};

use crate::client::{ClientError, ClientReason};
use crate::command::{CommandBody, SessionId};
use crate::dry_run::{Danger, DryRun};
use crate::wire::{NodeReport, ServerReason};

/// A command that changes nothing but the cluster time: no session has this id.
pub const NO_OP: CommandBody = CommandBody::KeepAlive { session: SessionId(0) };

/// How long members may take to replicate the entry, and the pause between two looks.
const WAIT_MAX: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(20);

/// Returns why `changes` would stop the cluster now, if they would. `mark` proposes [`NO_OP`].
///
/// # Errors
/// The leader does not answer.
pub async fn danger<T, Status: Future<Output = Result<NodeReport, ClientError>>>(
    configuration: &Configuration,
    changes: &[Change],
    clock: &dyn Clock,
    mark: impl Future<Output = Result<T, ClientError>>,
    leader_status: impl Fn() -> Status,
) -> Result<Option<Danger>, ClientError> {
    let without_answers = DryRun::new(configuration, changes, &BTreeSet::new());
    // The core refuses a change that leaves no voter, or promotes a stranger.
    if !without_answers.changes_voters() || without_answers.after.voters.is_empty() {
        return Ok(None);
    }
    let added = without_answers.after.voters.into_iter().filter(|id| !configuration.contains(*id));
    let added: Vec<NodeId> = added.collect();
    match mark.await.map(drop).as_ref().map_err(ClientError::reason) {
        // Full disks take no command, but their members must be replaceable. Then heartbeats decide.
        Ok(()) | Err(ClientReason::Server { reason: ServerReason::Raft(Reason::NoSpace { .. }), .. }) => {}
        // Whatever becomes of this entry, the change is not made yet.
        Err(reason) => return Err(ClientError::NotDone(reason.clone())),
    }
    let deadline = clock.now() + WAIT_MAX;
    let mut leader = leader_status().await?;
    let barrier = leader.commit;
    loop {
        let answering = leader.peers.iter().filter(|peer| peer.answers && peer.matched >= barrier);
        let answering = answering.map(|peer| peer.id).chain([leader.id]).map(NodeId);
        let danger =
            DryRun::new(configuration, changes, &answering.chain(added.iter().copied()).collect()).danger();
        if danger.is_none() || clock.now() >= deadline {
            return Ok(danger);
        }
        clock::sleep(clock, PAUSE).await;
        leader = leader_status().await?;
    }
}

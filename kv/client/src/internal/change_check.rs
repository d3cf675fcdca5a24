//! Refuses a membership change that would stop the cluster.
//!
//! A majority of the new voters must answer, and be able to store writes. Heartbeats do not
//! show who answers, because a member that has just crashed still counts for an election timeout. So the check commits an empty entry,
//! and counts the members that replicate it.
//!
//! A learner has caught up as soon as its snapshot is on its disk, but does not know yet how much space that leaves. So if the new
//! majority needs it, it counts only once it has loaded its state, and has had time to measure its disk. Only the members' reports
//! show a load, so a caller without them just waits.

use std::collections::BTreeSet;
use std::time::Duration;

use raft::clock::{self, Clock};
use raft::core::{Change, Configuration, NodeId, Reason};

use super::cluster_health::{ClusterHealth, Reports, blank_reports};
use super::health::{Health, Obstacle};
use crate::client::{Client, ClientError, ClientReason};
use crate::dry_run::{Danger, DryRun};
use crate::wire::{NodeReport, ServerReason};

/// How long members may take to replicate the entry, and the pause between two looks.
const WAIT_MAX: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(20);
/// A member measures its free space at least every half second.
pub const MEASURED_AFTER: Duration = Duration::from_millis(700);

/// Returns why `changes` would stop the cluster now, if they would.
///
/// `mark` proposes the empty entry. `observe` returns the leader's status, and the members' reports if the caller can collect them.
///
/// # Errors
/// The leader does not answer.
pub async fn danger<T, Observed: Future<Output = Result<(NodeReport, Option<Reports>), ClientError>>>(
    configuration: &Configuration,
    changes: &[Change],
    clock: &dyn Clock,
    mark: impl Future<Output = Result<T, ClientError>>,
    observe: impl Fn() -> Observed,
) -> Result<Option<Danger>, ClientError> {
    let without_answers = DryRun::new(configuration, changes, &BTreeSet::new());
    // The core refuses a change that leaves no voter, or promotes a stranger.
    if !without_answers.changes_voters() || without_answers.after.voters.is_empty() {
        return Ok(None);
    }
    let promoted = &without_answers.after.voters & &configuration.learners;
    let added = without_answers.after.voters.into_iter().filter(|id| !configuration.contains(*id));
    let added: Vec<NodeId> = added.collect();
    match mark.await.map(drop).as_ref().map_err(ClientError::reason) {
        // Full disks take no command, but their members must be replaceable. Then heartbeats decide.
        Ok(()) | Err(ClientReason::Server { reason: ServerReason::Raft(Reason::NoSpace { .. }), .. }) => {}
        // Whatever becomes of this entry, the change is not made yet.
        Err(reason) => return Err(ClientError::NotDone(reason.clone())),
    }
    let deadline = clock.now() + WAIT_MAX;
    let mut measured_at = clock.now() + MEASURED_AFTER;
    let mut first_commit = None;
    loop {
        let (leader, reports) = observe().await?;
        let barrier = *first_commit.get_or_insert(leader.commit);
        let replicated = leader.peers.iter().filter(|peer| peer.answers && peer.matched >= barrier);
        let mut confirmed: BTreeSet<NodeId> = replicated.map(|peer| NodeId(peer.id)).collect();
        confirmed.insert(NodeId(leader.id));
        confirmed.extend(&added);

        let mut health = ClusterHealth::of(Some(&leader), reports.unwrap_or_else(|| blank_reports(&leader)));
        health.members.extend(added.iter().map(|id| (*id, Health::default())));
        let may_load = |it: &Health| it.has(Obstacle::StateBehind) || it.has(Obstacle::Unknown);
        let is_loading = promoted.iter().filter_map(|id| health.members.get(id)).any(may_load);
        if is_loading {
            measured_at = clock.now() + MEASURED_AFTER;
        }
        let is_unmeasured = clock.now() < measured_at && !raft::mutant!("learner-unmeasured");
        if is_unmeasured {
            // Until then, the change must be safe even if their disks are full.
            health.critical.extend(&promoted);
            for id in &promoted {
                health.members.entry(*id).and_modify(|it| it.add_if(true, Obstacle::ShortOfSpace));
            }
        }
        let danger = health.danger(configuration, changes, &confirmed);
        let is_about_to_know = is_unmeasured && !is_loading;
        if danger.is_none() || (clock.now() >= deadline && !is_about_to_know) {
            return Ok(danger);
        }
        clock::sleep(clock, PAUSE).await;
    }
}

/// Like [`Client::danger_of`], for a caller that can `collect` the members' reports. The client's protocol has no request for them.
///
/// # Errors
/// The leader does not answer.
pub async fn danger_with_reports<Collected: Future<Output = Option<Reports>>>(
    client: &Client,
    configuration: &Configuration,
    changes: &[Change],
    collect: impl Fn() -> Collected,
) -> Result<Option<Danger>, ClientError> {
    client.danger_by(configuration, changes, collect).await
}

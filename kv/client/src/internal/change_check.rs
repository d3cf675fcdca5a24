//! Refuses a membership change that would stop the cluster.
//!
//! A majority of the new voters must answer, and be able to store writes. Heartbeats do not
//! show who answers, because a member that has just crashed still counts for an election timeout. So the check commits an empty entry,
//! and counts the members that replicate it.
//!
//! On full disks, a change must only keep what still works. One poll does not show that, because a voter may be silent for a moment. So the
//! check requires the most that has worked at any poll, and ends early only if all writes would work after the change.
//!
//! A learner that has received the log does not know yet how much space that leaves. So if the new majority needs it, it counts only
//! once it has reported that it has measured its disk. A caller without the members' reports cannot see that.
//!
//! If a silent voter leaves and may have the only intact state, the check waits for its answer as long as it can.

use std::collections::BTreeSet;
use std::time::Duration;

use raft::clock::{self, Clock};
use raft::core::{Change, Configuration, NodeId, Reason};

use super::cluster_health::{ClusterHealth, Reports, Writes, blank_reports};
use super::health::Health;
use crate::client::{Client, ClientError, ClientReason};
use crate::dry_run::{Danger, DryRun};
use crate::wire::{NodeReport, ServerReason};

/// How long members may take to replicate the entry, and the pause between two polls.
const WAIT_MAX: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(20);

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
    let added = without_answers.after.voters.iter().copied().filter(|id| !configuration.contains(*id));
    let added: Vec<NodeId> = added.collect();
    match mark.await.map(drop).as_ref().map_err(ClientError::reason) {
        // Full disks take no command, but their members must be replaceable. Then heartbeats decide.
        Ok(()) | Err(ClientReason::Server { reason: ServerReason::Raft(Reason::NoSpace { .. }), .. }) => {}
        // Whatever becomes of this entry, the change is not made yet.
        Err(reason) => return Err(ClientError::NotDone(reason.clone())),
    }
    let deadline = clock.now() + WAIT_MAX;
    let mut confirmed_before = BTreeSet::new();
    let mut is_first_poll = true;
    let mut first_commit = None;
    let mut most_writes_seen = Writes::None;
    loop {
        let (leader, reports) = observe().await?;
        let barrier = *first_commit.get_or_insert(leader.commit);
        let replicated = leader.peers.iter().filter(|peer| peer.answers && peer.matched >= barrier);
        let mut confirmed: BTreeSet<NodeId> = replicated.map(|peer| NodeId(peer.id)).collect();
        confirmed.insert(NodeId(leader.id));
        confirmed.extend(&added);

        let mut health = ClusterHealth::of(Some(&leader), reports.unwrap_or_else(|| blank_reports(&leader)));
        health.members.extend(added.iter().map(|id| (*id, Health::default())));
        for id in &promoted {
            // A report may be older than the leader's status. It counts if the learner already had the log at the poll before.
            let is_measured =
                confirmed_before.contains(id) && health.members.get(id).is_some_and(Health::knows_its_space);
            if !is_measured {
                health.assume_full(*id);
            }
        }
        let possible = health.possible_writes(configuration);
        most_writes_seen = most_writes_seen.max(possible);
        // One poll can take until the deadline, but a learner's report counts only at the second.
        let is_last_poll = clock.now() >= deadline && !is_first_poll;
        let required = if raft::mutant!("remove-during-silence") {
            possible
        } else if is_last_poll {
            most_writes_seen
        } else {
            // A later poll may still show that all writes work.
            Writes::All
        };
        let danger = health.danger(configuration, changes, &confirmed, required);
        // A new leader has not heard from a distant voter yet, and that one may have the only intact values.
        let awaits_voter =
            health.may_lose_values(&without_answers) && !raft::mutant!("remove-before-first-answer");
        if (danger.is_none() && !awaits_voter) || is_last_poll {
            return Ok(danger);
        }
        confirmed_before = confirmed;
        is_first_poll = false;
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

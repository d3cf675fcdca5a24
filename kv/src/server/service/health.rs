//! Computes this member's [`Health`], and collects that of the others.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use kv_client::internal::cluster_health::Reports;
use kv_client::internal::health::{Health, Obstacle};
use raft::clock;
use raft::core::{NodeId, Space};

use super::survey::{NoAnswer, OBSTACLES};
use super::{Api, Service};

/// The pause before the leader is asked again how far a member has come.
const PAUSE: Duration = Duration::from_millis(20);

/// The health of the member behind `api`. It needs no I/O, and does not wait.
#[must_use]
pub fn own_health(api: &Api) -> Health {
    api.service.health()
}

/// The health of each member that answers within a second or an election timeout, this one included. It needs no leader, and
/// checks no rights.
pub async fn health_reports(api: &Api) -> Reports {
    api.service.health_reports().await
}

impl Service {
    fn health(&self) -> Health {
        let Some(node) = self.local.node() else { return Obstacle::Starting.into() };
        let is_voter = node.membership.borrow().configuration.is_voter(self.local.options.id);
        let disk = raft::internal::disk_health(&node.raft);
        let values = self.value_damage();

        let mut health = Health::default();
        health.add_if(!is_voter, Obstacle::NotVoter);
        health.add_if(disk.space != Space::Ample, Obstacle::ShortOfSpace);
        health.add_if(disk.is_stalled, Obstacle::DiskStalled);
        health.add_if(disk.is_log_damaged, Obstacle::LogDamaged);
        health.add_if(values.is_blocked, Obstacle::Blocked);
        health.add_if(node.leadership.borrow().state_behind, Obstacle::StateBehind);
        health
            .add_if(disk.is_apply_stalled && !raft::mutant!("stalled-voter-is-spare"), Obstacle::StateBehind);
        health.add_if(values.damaged > 0, Obstacle::ValuesDamaged);
        health
    }

    pub(super) fn encoded_obstacles(&self) -> Bytes {
        let names: Vec<&str> = self.health().names().collect();
        postcard::to_stdvec(&names).unwrap_or_default().into()
    }

    pub(super) async fn health_reports(&self) -> Reports {
        let mut reports = Reports::new();
        let mut older = BTreeSet::new();
        for (member, answer) in self.survey(OBSTACLES).await {
            let health = match answer {
                Ok(answer) => match postcard::from_bytes::<Vec<&str>>(&answer) {
                    Ok(names) => Health::from_names(names),
                    Err(_) => Obstacle::Unknown.into(),
                },
                Err(NoAnswer::OlderRelease) => {
                    older.insert(member);
                    Health::default()
                }
                Err(NoAnswer::Unreachable | NoAnswer::Timeout) => continue,
            };
            reports.insert(member, health);
        }
        reports.extend(self.not_keeping_up(older).await.into_iter().map(|id| (id, Obstacle::Unknown.into())));
        reports
    }

    /// Returns those of `members` that do not get the leader's committed entries within an election timeout.
    ///
    /// An older release reports no obstacles. The leader knows its disk space, but a stalled disk shows only in this way.
    async fn not_keeping_up(&self, mut members: BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let Some(node) = self.local.node() else { return members };
        let clock = &*self.local.clock;
        let waiting = async {
            let mut first_commit = None;
            while !members.is_empty()
                && let Ok(leader) = self.leader_status().await
            {
                let barrier = *first_commit.get_or_insert(leader.commit);
                let caught_up = leader.peers.iter().filter(|peer| peer.matched >= barrier);
                for member in caught_up.map(|peer| peer.id).chain([leader.id]) {
                    members.remove(&NodeId(member));
                }
                if !members.is_empty() {
                    clock::sleep(clock, PAUSE).await;
                }
            }
        };
        // At the timeout, the members that are left are the answer.
        let _ = clock::timeout(clock, node.election_timeout, waiting).await;
        members
    }
}

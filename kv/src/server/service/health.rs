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
use crate::wire::ServerReason;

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

/// Adds the obstacles of a member's front and source. It must not wait.
pub(super) type FollowerHealth = Box<dyn Fn(&mut Health) + Send + Sync>;

/// Makes the front and the source of the member behind `api` a part of its health. Only the first call counts.
pub fn set_follower_health(api: &Api, add_obstacles: FollowerHealth) {
    let _ = api.service.follower_health.set(add_obstacles);
}

fn decode(answer: &[u8]) -> Health {
    postcard::from_bytes::<Vec<&str>>(answer).map_or(Obstacle::Unknown.into(), Health::from_names)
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
        health.add_if(
            disk.is_apply_stalled && !raft::mutant!("stalled-voter-is-spare"),
            Obstacle::ApplyStalled,
        );
        health.add_if(values.damaged > 0, Obstacle::ValuesDamaged);
        if let Some(add_obstacles) = self.follower_health.get() {
            add_obstacles(&mut health);
        }
        health
    }

    /// Refuses to give the leadership to a member that could not keep it. If this member could not either, nothing gets worse.
    pub(super) async fn check_successor(&self, to: NodeId) -> Result<(), ServerReason> {
        if self.health().why_no_successor().is_some() || raft::mutant!("transfer-to-unfit") {
            return Ok(());
        }
        // Without a report, the transfer itself shows whether the member is there.
        let Ok(answer) = self.survey_one(to, OBSTACLES).await else { return Ok(()) };
        match decode(&answer).why_no_successor() {
            Some(why) => Err(ServerReason::refused(&format!("member {} cannot lead: it {why}", to.0))),
            None => Ok(()),
        }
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
                Ok(answer) => decode(&answer),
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

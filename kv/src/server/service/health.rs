//! Computes this member's [`Health`], and collects that of the others.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use kv_client::internal::cluster_health::{ClusterHealth, Reports};
use kv_client::internal::health::{Ability, Health, Obstacle};
use raft::clock;
use raft::core::{Change, NodeId, Space};
use serde::{Deserialize, Serialize};

use super::survey::{NoAnswer, OBSTACLES, OWN_OBSTACLES};
use super::{Api, Service};
use crate::wire::{MemberRole, NodeReport, PeerReport, ServerReason};

/// The pause before the leader is asked again how far a member has come.
const PAUSE: Duration = Duration::from_millis(20);

/// The time that a member which has just started gets to connect to the others.
const CONNECT_PAUSE: Duration = Duration::from_millis(300);

/// The time that a learner with the whole log gets to measure its disk.
const MEASURE_PAUSE: Duration = Duration::from_millis(300);

/// How long a health check waits for a member that the leader does not hear. It is usually down, and a check often has only a second.
const SILENT_MEMBER_TIMEOUT: Duration = Duration::from_millis(200);

/// How often a stream looks whether its member has started.
const START_PAUSE: Duration = Duration::from_millis(300);

/// The health of the member behind `api`. It needs no I/O, and does not wait.
#[must_use]
pub fn own_health(api: &Api) -> Health {
    api.service.health()
}

/// Why the next member must not be replaced yet, if this one is self-healing, gets its vote by itself, or has moved.
#[must_use]
pub fn replacement_obstacle(api: &Api) -> Option<&'static str> {
    let heals = api.service.heals.load(std::sync::atomic::Ordering::Relaxed);
    let is_joining = api.service.role() == Some(MemberRole::Joining);
    if heals || is_joining { api.monitor().role_obstacle() } else { api.service.move_obstacle() }
}

/// The health of each member that answers within a second or an election timeout, this one included. It needs no leader, and
/// checks no rights.
pub async fn health_reports(api: &Api) -> Reports {
    api.service.health_reports().await
}

/// The members that are short of disk space, but do not answer the `leader`. A member with a full disk may be unable to store a new
/// term, and cannot report to that term's leader then. So this asks them directly.
pub async fn full_silent_members(api: &Api, leader: &NodeReport) -> Vec<NodeId> {
    let service = &api.service;
    // A new leader takes all members for answering, until an election timeout has passed.
    let is_silent = |peer: &PeerReport| !peer.answers || peer.matched == 0;
    let if_full = |id: NodeId| async move {
        let asking = service.survey_one(id, OWN_OBSTACLES);
        let answer = clock::timeout(&*service.local.clock, SILENT_MEMBER_TIMEOUT, asking).await.ok()?.ok()?;
        Answer::decode(&answer).health().has(Obstacle::ShortOfSpace).then_some(id)
    };
    let silent =
        leader.peers.iter().filter(|peer| is_silent(peer) && !raft::mutant!("silent-full-member-no-alarm"));
    join_all(silent.map(|peer| if_full(NodeId(peer.id)))).await.into_iter().flatten().collect()
}

/// Why a learner that has the log should not be promoted yet: it does not know its disk space, or has too little.
pub async fn why_no_promotion(api: &Api, learner: NodeId, leader: &NodeReport) -> Option<Obstacle> {
    let service = &api.service;
    let health_in = |reports: &Reports| reports.get(&learner).cloned().unwrap_or(Obstacle::Unknown.into());
    let mut reports = service.health_reports().await;
    if !health_in(&reports).knows_its_space() {
        clock::sleep(&*service.local.clock, MEASURE_PAUSE).await;
        reports = service.health_reports().await;
    }
    let health = health_in(&reports);
    if !health.knows_its_space() {
        return health.why_unhealthy();
    }
    let Some(node) = service.local.node() else { return Some(Obstacle::Unknown) };
    let configuration = Arc::clone(&node.membership.borrow().configuration);
    let cluster = ClusterHealth::of(Some(leader), reports);
    let is_too_small = cluster.too_small_learner(&configuration, &[Change::Promote(learner)]).is_some();
    is_too_small.then_some(Obstacle::ShortOfSpace)
}

/// Whether the member behind `api` is [stranded](raft::internal::stranded), or takes long to start.
#[must_use]
pub fn is_stranded(api: &Api) -> bool {
    api.service.local.is_stranded()
}

/// Whether the node behind `api` runs. Its server begins earlier, as while it waits to be added, and ends a moment later.
#[must_use]
pub fn does_node_run(api: &Api) -> bool {
    // The node holds the sender.
    api.service.local.node().is_some_and(|node| node.leadership.has_changed().is_ok())
}

/// Whether the node behind `api` has no data, and waits to be added to a cluster.
#[must_use]
pub fn waits_to_be_added(api: &Api) -> bool {
    let local = &api.service.local;
    local.node().is_none() && local.is_joiner.get() == Some(&true)
}

/// Completes when [`is_stranded`] holds. Whatever waits for the member's next change must then end.
pub async fn until_stranded(api: &Api) {
    let local = &api.service.local;
    let node = loop {
        match local.node() {
            Some(node) => break node,
            None if local.is_stranded() => return,
            None => clock::sleep(&*local.clock, START_PAUSE).await,
        }
    };
    // The node holds the sender, so this cannot fail.
    let _ = raft::internal::stranded(&node.raft).wait_for(|is_stranded| *is_stranded).await;
}

/// Adds the obstacles of a member's front and source. It must not wait.
pub(super) type FollowerHealth = Box<dyn Fn(&mut Health) + Send + Sync>;

/// Makes the front and the source of the member behind `api` a part of its health. Only the first call counts.
pub fn set_follower_health(api: &Api, add_obstacles: FollowerHealth) {
    let _ = api.service.follower_health.set(add_obstacles);
}

/// A member's answer to [`OBSTACLES`].
#[derive(Serialize, Deserialize)]
struct Answer {
    /// Their names.
    obstacles: Vec<String>,
    /// The other voters that it does not reach.
    unreached: Vec<NodeId>,
}

impl Answer {
    fn decode(bytes: &[u8]) -> Self {
        let unknown = || Self { obstacles: names(&Obstacle::Unknown.into()), unreached: Vec::new() };
        postcard::from_bytes(bytes).unwrap_or_else(|_| unknown())
    }

    fn health(&self) -> Health {
        Health::from_names(&self.obstacles)
    }
}

fn names(health: &Health) -> Vec<String> {
    health.names().map(str::to_owned).collect()
}

/// Two voters that both reach the leader may not reach each other, and then elect no successor. So one voter of each such pair does
/// not count as healthy, and all that still count are connected. A voter that has not answered is down, and does not count anyway.
fn mark_disconnected(
    reports: &mut Reports,
    unreached: &BTreeMap<NodeId, Vec<NodeId>>,
    leader: Option<NodeId>,
) {
    // A member that is slow to answer still reaches the others, so a link counts for both of its ends.
    let mut broken_links: BTreeMap<NodeId, BTreeSet<NodeId>> = BTreeMap::new();
    for (member, others) in unreached {
        for other in others {
            broken_links.entry(*member).or_default().insert(*other);
            broken_links.entry(*other).or_default().insert(*member);
        }
    }
    // Once one end of a link is marked, the other need not be. Learners and unhealthy voters come first, because marking them costs no
    // spare. Then the member with the most broken links is the likely cause, and a follower is likelier than a leader that still leads.
    let is_voter = |member: &NodeId| reports.get(member).is_none_or(|health| !health.has(Obstacle::NotVoter));
    let is_healthy =
        |member: &NodeId| reports.get(member).is_some_and(|health| health.why_unhealthy().is_none());
    let mut broken_links = Vec::from_iter(&broken_links);
    broken_links.sort_by_key(|(member, others)| {
        (is_voter(member), is_healthy(member), Reverse(others.len()), Some(**member) == leader)
    });
    for (member, others) in broken_links {
        // An unhealthy voter counts too: on full disks, it must still elect a leader.
        let is_unmarked =
            |other: &NodeId| reports.get(other).is_some_and(|health| !health.has(Obstacle::Disconnected));
        let is_disconnected = others.iter().any(is_unmarked) && !raft::mutant!("disconnected-voter-is-spare");
        if let Some(health) = reports.get_mut(member) {
            health.add_if(is_disconnected, Obstacle::Disconnected);
        }
    }
}

impl Service {
    pub(super) fn health(&self) -> Health {
        let Some(node) = self.local.node() else { return Obstacle::Starting.into() };
        let is_voter = node.membership.borrow().configuration.is_voter(self.local.options.id);
        let disk = raft::internal::disk_health(&node.raft);
        let values = self.value_damage();

        let mut health = Health::default();
        health.add_if(!is_voter, Obstacle::NotVoter);
        health.add_if(disk.space != Space::Ample, Obstacle::ShortOfSpace);
        health.add_if(is_voter && self.holds_writes(), Obstacle::AwaitsVoter);
        health.add_if(disk.is_unmeasured, Obstacle::Unmeasured);
        health.add_if(disk.is_stalled, Obstacle::DiskStalled);
        health.add_if(disk.is_log_damaged, Obstacle::LogDamaged);
        health.add_if(values.is_blocked, Obstacle::Blocked);
        health.add_if(node.leadership.borrow().state_behind, Obstacle::StateBehind);
        health.add_if(
            disk.is_apply_stalled && !raft::mutant!("stalled-voter-is-spare"),
            Obstacle::ApplyStalled,
        );
        health.add_if(values.damaged > 0, Obstacle::ValuesDamaged);
        health.add_if(node.reader.awaits_users_of_source(), Obstacle::AwaitsUsers);
        if let Some(add_obstacles) = self.follower_health.get() {
            add_obstacles(&mut health);
        }
        health
    }

    pub(crate) fn can_lead(&self) -> bool {
        self.health().can(Ability::Lead)
    }

    /// Refuses to give the leadership to a member that could not keep it. If this member could not either, nothing gets worse.
    pub(super) async fn check_successor(&self, to: NodeId) -> Result<(), ServerReason> {
        if self.health().why_no_successor().is_some() || raft::mutant!("transfer-to-unfit") {
            return Ok(());
        }
        let mut why = self.why_no_successor(to).await;
        if why == Some(Obstacle::Disconnected) {
            clock::sleep(&*self.local.clock, CONNECT_PAUSE).await;
            why = self.why_no_successor(to).await;
        }
        match why {
            Some(why) => Err(ServerReason::refused(&format!("member {} cannot lead: it {why}", to.0))),
            None => Ok(()),
        }
    }

    /// The target of a transfer that names none. `None` leaves the choice to the core, which knows only a part of a member's health.
    pub(super) async fn choose_successor(&self) -> Result<Option<NodeId>, ServerReason> {
        let NodeReport { mut peers, voters, .. } = self.report().await;
        peers.retain(|peer| peer.answers && voters.contains(&peer.id));
        peers.sort_by_key(|peer| Reverse(peer.matched));
        let checks = join_all(peers.iter().map(|peer| self.check_successor(NodeId(peer.id)))).await;
        let fit = checks.iter().position(Result::is_ok).map(|at| NodeId(peers[at].id));
        match (checks.into_iter().find_map(Result::err), fit) {
            (None, _) => Ok(None),
            (Some(_), Some(fit)) => Ok(Some(fit)),
            (Some(refusal), None) => Err(refusal),
        }
    }

    async fn why_no_successor(&self, member: NodeId) -> Option<Obstacle> {
        // Without a report, the transfer itself shows whether the member is there.
        let answer = Answer::decode(&self.survey_one(member, OBSTACLES).await.ok()?);
        if raft::mutant!("successor-damaged") {
            return Some(Obstacle::LogDamaged);
        }
        if raft::mutant!("successor-stalled") {
            return Some(Obstacle::DiskStalled);
        }
        if raft::mutant!("successor-full") {
            return Some(Obstacle::ShortOfSpace);
        }
        if let Some(why) = answer.health().why_no_successor() {
            return Some(why);
        }
        // A voter that this member cannot reach either is simply down.
        let node = self.local.node()?;
        let runs =
            |id: NodeId| async move { id == self.local.options.id || self.answers_ping(node, id).await };
        let running = join_all(answer.unreached.into_iter().map(runs)).await;
        (running.contains(&true) || raft::mutant!("successor-disconnected")).then_some(Obstacle::Disconnected)
    }

    pub(super) fn encoded_obstacles(&self, unreached: Vec<NodeId>) -> Bytes {
        let answer = Answer { obstacles: names(&self.health()), unreached };
        postcard::to_stdvec(&answer).unwrap_or_default().into()
    }

    pub(super) async fn unreached_voters(&self) -> Vec<NodeId> {
        let Some(node) = self.local.node() else { return Vec::new() };
        let configuration = Arc::clone(&node.membership.borrow().configuration);
        let is_other_voter = |id: &NodeId| *id != self.local.options.id && configuration.is_voter(*id);
        let if_unreached = |id| async move { (!self.answers_ping(node, id).await).then_some(id) };
        let voters = configuration.members().into_iter().filter(is_other_voter);
        join_all(voters.map(if_unreached)).await.into_iter().flatten().collect()
    }

    pub(super) async fn health_reports(&self) -> Reports {
        let mut reports = Reports::new();
        let mut older = BTreeSet::new();
        let mut unreached = BTreeMap::new();
        for (member, answer) in self.survey(OBSTACLES).await {
            let health = match answer {
                Ok(answer) => {
                    let answer = Answer::decode(&answer);
                    unreached.insert(member, answer.unreached.clone());
                    answer.health()
                }
                Err(NoAnswer::OlderRelease) => {
                    older.insert(member);
                    Health::default()
                }
                Err(NoAnswer::Unreachable | NoAnswer::Timeout) => continue,
            };
            reports.insert(member, health);
        }
        reports.extend(self.not_keeping_up(older).await.into_iter().map(|id| (id, Obstacle::Unknown.into())));
        let leader = self.local.node().and_then(|node| node.leadership.borrow().leader);
        mark_disconnected(&mut reports, &unreached, leader);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_voter_of_each_broken_link_is_disconnected_unless_the_other_is_down() {
        let marked = |answering: u64, broken: &[(u64, u64)]| {
            let mut reports: Reports = (1..=answering).map(|id| (NodeId(id), Health::default())).collect();
            let mut unreached: BTreeMap<NodeId, Vec<NodeId>> = BTreeMap::new();
            for &(from, to) in broken {
                unreached.entry(NodeId(from)).or_default().push(NodeId(to));
            }
            mark_disconnected(&mut reports, &unreached, Some(NodeId(1)));
            reports.retain(|_, health| health.has(Obstacle::Disconnected));
            Vec::from_iter(reports.keys().map(|id| id.0))
        };
        assert_eq!(marked(3, &[(2, 3)]), [2]);
        assert_eq!(marked(3, &[(1, 3)]), [3], "member 1 leads");
        assert_eq!(marked(5, &[(2, 5), (3, 5), (4, 5)]), [5]);
        assert!(marked(2, &[(1, 3), (2, 3)]).is_empty());
    }

    #[test]
    fn a_broken_link_of_a_full_voter_is_marked_but_costs_no_other_spare() {
        let marked = |full: &[u64]| {
            let mut reports: Reports = (1..=3).map(|id| (NodeId(id), Health::default())).collect();
            reports.extend(full.iter().map(|id| (NodeId(*id), Obstacle::ShortOfSpace.into())));
            mark_disconnected(&mut reports, &[(NodeId(2), vec![NodeId(3)])].into(), Some(NodeId(1)));
            [2, 3].map(|id| reports[&NodeId(id)].has(Obstacle::Disconnected))
        };
        assert_eq!(marked(&[3]), [false, true]);
        assert_eq!(marked(&[1, 2, 3]), [true, false]);
    }

    #[test]
    fn a_learner_that_does_not_reach_a_voter_costs_no_spare() {
        let mut reports =
            Reports::from([(NodeId(1), Health::default()), (NodeId(4), Obstacle::NotVoter.into())]);
        mark_disconnected(&mut reports, &[(NodeId(4), vec![NodeId(1)])].into(), None);
        assert_eq!([1, 4].map(|id| reports[&NodeId(id)].has(Obstacle::Disconnected)), [false, true]);
    }
}

//! The health of a cluster: how many voters may fail, and whether a membership change would stop it.
//!
//! A voter that *answers* keeps a leader in office. That is not enough to replace another voter: one with a full disk answers every
//! heartbeat, but no write succeeds once the majority needs it. So only *healthy* voters count as spares.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use raft::core::{Change, Configuration, NodeId, Space};

use super::health::{Ability, Health, Obstacle};
use crate::dry_run::{Danger, DryRun, QuorumState};
use crate::wire::NodeReport;
use crate::zones::{Zone, zones};

/// A follower whose log lacks more committed entries is catching up, and not merely busy.
const LAG_ENTRIES_MAX: u64 = 5_000;

/// The health that members have reported about themselves. Those that have not answered are missing.
pub type Reports = BTreeMap<NodeId, Health>;

/// Reports without obstacles, for a caller that cannot ask the members. Then only what the leader knows counts.
#[must_use]
pub fn blank_reports(leader: &NodeReport) -> Reports {
    let ids = leader.peers.iter().map(|peer| peer.id).chain([leader.id]);
    ids.map(|id| (NodeId(id), Health::default())).collect()
}

/// The writes for which a majority has the disk space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Writes {
    /// At most a compaction.
    None,
    /// Commands that do not grow the data.
    Deletes,
    /// Any command.
    All,
}

impl Writes {
    /// By the voters' last reports to this leader. `None` if no majority answers it: disk space is not the cause then.
    #[must_use]
    pub fn under(leader: &NodeReport) -> Option<Self> {
        let cluster = ClusterHealth::of(Some(leader), blank_reports(leader));
        let configuration = voters_of(leader);
        cluster.tolerance(&configuration).may_fail()?;
        Some(cluster.possible_writes(&configuration))
    }
}

/// The voters that a node names in its status.
fn voters_of(status: &NodeReport) -> Configuration {
    let ids = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
    Configuration {
        voters: ids(&status.voters),
        voters_outgoing: ids(&status.voters_outgoing),
        ..Configuration::default()
    }
}

/// The members that answer, each with its health.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterHealth {
    /// Includes the learners.
    pub members: BTreeMap<NodeId, Health>,
    leader: Option<NodeId>,
    /// The members that have no space even for a delete.
    critical: BTreeSet<NodeId>,
}

impl ClusterHealth {
    /// Combines the members' reports with the leader's status.
    ///
    /// If there is a leader, a member answers if the leader hears it: the link to whoever has collected the reports may be all that
    /// failed. The leader also knows how far each log reaches, and the disk space of members whose release sends no report.
    #[must_use]
    pub fn of(leader: Option<&NodeReport>, mut reports: Reports) -> Self {
        let Some(leader) = leader else { return Self { members: reports, ..Self::default() } };
        let mut members = BTreeMap::new();
        let mut report_of = |id: u64| reports.remove(&NodeId(id)).unwrap_or(Obstacle::Unknown.into());

        let mut own = report_of(leader.id);
        own.add_if(leader.space != Space::Ample, Obstacle::ShortOfSpace);
        members.insert(NodeId(leader.id), own);

        // A follower that lacks entries of the leader's snapshot may have to load that snapshot first.
        // A leader that has dropped a damaged snapshot has no log for those entries either. Its checkpoint covers them.
        let covered = if leader.snapshot == 0 { leader.checkpoint } else { leader.snapshot };
        let matched_min = covered.max(leader.commit.saturating_sub(LAG_ENTRIES_MAX));
        for peer in leader.peers.iter().filter(|peer| peer.answers) {
            let mut health = report_of(peer.id);
            health.add_if(peer.space != Space::Ample, Obstacle::ShortOfSpace);
            health.add_if(peer.matched < matched_min, Obstacle::Lagging);
            members.insert(NodeId(peer.id), health);
        }
        let spaces = leader.peers.iter().map(|peer| (peer.id, peer.space)).chain([(leader.id, leader.space)]);
        let critical =
            spaces.filter(|(_, space)| *space == Space::Critical).map(|(id, _)| NodeId(id)).collect();
        Self { members, leader: Some(NodeId(leader.id)), critical }
    }

    /// Counts a member as if it had no disk space at all.
    pub(super) fn assume_full(&mut self, id: NodeId) {
        self.critical.insert(id);
        self.members.entry(id).and_modify(|health| health.add_if(true, Obstacle::ShortOfSpace));
    }

    /// The ids of the members that answer.
    #[must_use]
    pub fn answering(&self) -> BTreeSet<NodeId> {
        self.members.keys().copied().collect()
    }

    /// How many failures the voters of `configuration` tolerate.
    #[must_use]
    pub fn tolerance(&self, configuration: &Configuration) -> Tolerance {
        self.tolerance_of(QuorumState::of(configuration, &self.answering()))
    }

    /// The same for the voters that a node names in its status.
    #[must_use]
    pub fn tolerance_by(&self, status: &NodeReport) -> Tolerance {
        self.tolerance(&voters_of(status))
    }

    fn tolerance_of(&self, quorum: QuorumState) -> Tolerance {
        // If fewer than a majority have intact values, the member that fails may have the only copies.
        let is_intact = |health: &Health| !health.has(Obstacle::ValuesDamaged);
        let has_enough_copies = self.restrict(&quorum, is_intact).may_fail().is_some();
        let healthy = self.restrict(&quorum, |health| {
            health.why_unhealthy().is_none() && (has_enough_copies || is_intact(health))
        });
        Tolerance { quorum, healthy }
    }

    /// The same voters, if only those answered whose health `passes`.
    fn restrict(&self, quorum: &QuorumState, passes: impl Fn(&Health) -> bool) -> QuorumState {
        let mut restricted = quorum.clone();
        restricted.answering.retain(|id| self.members.get(id).is_some_and(&passes));
        restricted
    }

    /// Predicts the effect of a membership change.
    #[must_use]
    pub fn predict(&self, configuration: &Configuration, changes: &[Change]) -> Prediction {
        let dry_run = DryRun::new(configuration, changes, &self.answering());
        Prediction {
            danger: self.danger(
                configuration,
                changes,
                &self.answering(),
                self.possible_writes(configuration),
            ),
            before: self.tolerance_of(dry_run.before.clone()),
            after: self.tolerance_of(dry_run.after.clone()),
            dry_run,
        }
    }

    /// The learner that `changes` promote although it is short of space, if writes would stop or fewer members could fail.
    ///
    /// This is for a promotion that a person asks for. Joining learners are promoted by the leader, which has the same aim.
    #[must_use]
    pub fn too_small_learner(&self, configuration: &Configuration, changes: &[Change]) -> Option<NodeId> {
        let Prediction { before, after, danger, .. } = self.predict(configuration, changes);
        if danger.is_none() && after.may_fail() >= before.may_fail() {
            return None;
        }
        let mut short = self.members.iter().filter(|(_, health)| health.has(Obstacle::ShortOfSpace));
        short.find(|(id, _)| changes.contains(&Change::Promote(**id))).map(|(id, _)| *id)
    }

    fn storing(&self, quorum: &QuorumState) -> QuorumState {
        self.restrict(quorum, |health| health.can(Ability::Store))
    }

    fn deleting(&self, quorum: &QuorumState) -> QuorumState {
        QuorumState { answering: &quorum.answering - &self.critical, ..quorum.clone() }
    }

    /// What works now, with all members that answer. It ignores `confirmed`: a member that is merely slow must not lower what a change has to keep.
    pub(super) fn possible_writes(&self, configuration: &Configuration) -> Writes {
        let now = QuorumState::of(configuration, &self.answering());
        if self.storing(&now).may_fail().is_some() {
            Writes::All
        } else if self.deleting(&now).may_fail().is_some() && !raft::mutant!("remove-stops-deletes") {
            Writes::Deletes
        } else {
            Writes::None
        }
    }

    /// Whether a change takes away a voter that does not answer, while none that stays is known to have a current state with intact values. It may have the only copies.
    ///
    /// That is no reason to refuse: the voter may be gone for good.
    #[must_use]
    pub fn may_lose_values(&self, dry_run: &DryRun) -> bool {
        let after = &dry_run.after.voters;
        let mut leaving = dry_run.before.voters.difference(after);
        let mut staying = after.iter().filter_map(|id| self.members.get(id));
        let obstacles =
            [Obstacle::Starting, Obstacle::StateBehind, Obstacle::ValuesDamaged, Obstacle::Unknown];
        leaving.any(|id| !self.members.contains_key(id))
            && staying.all(|health| obstacles.iter().any(|obstacle| health.has(*obstacle)))
    }

    /// Whether a change takes away the last voter that has a current state, intact values, or both. The others may be
    /// fetching theirs from it.
    fn loses_last_copy(&self, dry_run: &DryRun) -> bool {
        use Obstacle::{Starting, StateBehind, ValuesDamaged};
        let loses_current_state = self.loses_last_voter_without(&[Starting, StateBehind], dry_run);
        let loses_intact_values = self.loses_last_voter_without(&[ValuesDamaged], dry_run);
        let loses_both = self.loses_last_voter_without(&[Starting, StateBehind, ValuesDamaged], dry_run);
        (loses_current_state || loses_intact_values || loses_both) && !raft::mutant!("remove-last-intact")
    }

    /// A voter without a report may be intact if it goes, and may have one of the `obstacles` if it stays.
    fn loses_last_voter_without(&self, obstacles: &[Obstacle], dry_run: &DryRun) -> bool {
        let is_affected = |health: &Health| obstacles.iter().any(|obstacle| health.has(*obstacle));
        let is_unknown =
            |health: &Health| health.has(Obstacle::Unknown) && !raft::mutant!("remove-beside-unreported");
        let can_stand_in = |health: &Health| !is_affected(health) && !is_unknown(health);
        let after = &dry_run.after.voters;
        let mut leaving = dry_run.before.voters.difference(after).filter_map(|id| self.members.get(id));
        let mut staying = after.iter().filter_map(|id| self.members.get(id));
        leaving.any(|health| !is_affected(health)) && !staying.any(can_stand_in)
    }

    /// Why a membership change should not be made now, if it must keep the `required` writes working. Only the members in `confirmed`
    /// count for the new majority.
    pub(super) fn danger(
        &self,
        configuration: &Configuration,
        changes: &[Change],
        confirmed: &BTreeSet<NodeId>,
        required: Writes,
    ) -> Option<Danger> {
        let dry_run = DryRun::new(configuration, changes, confirmed);
        if let Some(danger) = dry_run.danger() {
            return Some(danger);
        }
        if self.loses_last_copy(&dry_run) {
            return Some(Danger::NoQuorumAfter { silent: dry_run.after.voters });
        }
        let mut after = match required {
            // A voter that has yet to measure its backlog may turn out to be full.
            Writes::All => self.restrict(&self.storing(&dry_run.after), |health| {
                !health.has(Obstacle::Unmeasured) || raft::mutant!("learner-unmeasured")
            }),
            Writes::Deletes => self.deleting(&dry_run.after),
            // The change makes nothing worse, and members with full disks must be replaceable.
            Writes::None => return None,
        };
        // Voters that do not reach each other go on under the leader that they have, but elect no other one. If the reports
        // were collected by one of them, the other's report is missing, so an unknown health counts as disconnected.
        if self.leader.is_some_and(|leader| !after.voters.contains(&leader)) {
            let is_connected =
                |health: &Health| !health.has(Obstacle::Disconnected) && !health.has(Obstacle::Unknown);
            after = self.restrict(&after, is_connected);
        }
        if after.may_fail().is_some() || raft::mutant!("remove-beside-full") {
            return None;
        }
        Some(Danger::NoQuorumAfter { silent: after.silent() })
    }
}

/// The failures that a set of voters tolerates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tolerance {
    /// The voters, and which of them answer.
    pub quorum: QuorumState,
    /// The same, if only the healthy ones answered.
    healthy: QuorumState,
}

impl Tolerance {
    /// How many more voters can fail, whichever they are, while writes go on. `None` if no majority answers now.
    #[must_use]
    pub fn may_fail(&self) -> Option<usize> {
        self.quorum.may_fail()?;
        Some(self.healthy.may_fail().unwrap_or(0))
    }

    /// Whether a majority is healthy. Otherwise writes may fail already.
    #[must_use]
    pub fn has_healthy_majority(&self) -> bool {
        self.healthy.may_fail().is_some()
    }

    /// Whether writes would go on without each zone. `named` has the zone of each member that has told it.
    #[must_use]
    pub fn zones(&self, named: &BTreeMap<NodeId, String>) -> Vec<Zone> {
        zones(&self.healthy, named)
    }
}

impl fmt::Display for Tolerance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.quorum.write_voters(f)?;
        if self.healthy != self.quorum {
            let healthy = self.healthy.voters.intersection(&self.healthy.answering).count();
            write!(f, ", {healthy} {} healthy", if healthy == 1 { "is" } else { "are" })?;
        }
        crate::dry_run::write_may_fail(f, self.may_fail())
    }
}

/// The predicted effect of a membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Prediction {
    /// The voters before and after the change.
    pub dry_run: DryRun,
    /// What the cluster tolerates now.
    pub before: Tolerance,
    /// What it would tolerate afterwards.
    pub after: Tolerance,
    /// Why the change should not be made now.
    pub danger: Option<Danger>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::PeerReport;

    /// The status of member 1, which leads three voters that all answer.
    fn leader() -> NodeReport {
        let peer = |id| PeerReport {
            id,
            matched: 9_000,
            next: 9_001,
            silent_ticks: 0,
            space: Space::Ample,
            answers: true,
        };
        NodeReport {
            id: 1,
            commit: 9_000,
            voters: vec![1, 2, 3],
            peers: vec![peer(2), peer(3)],
            ..NodeReport::default()
        }
    }

    #[test]
    fn a_cluster_that_refuses_puts_keeps_the_majority_that_can_delete() {
        let mut leader = leader();
        leader.peers[0].space = Space::Low;
        leader.peers[1].space = Space::Critical;
        let health = ClusterHealth::of(Some(&leader), blank_reports(&leader));
        let members = Configuration::of_voters((1..=3).map(NodeId));
        let is_refused = |id| health.predict(&members, &[Change::Remove(NodeId(id))]).danger.is_some();
        assert_eq!([2, 3].map(is_refused), [true, false]);
    }

    fn with_obstacle(obstacle: Obstacle, members: &[u64]) -> ClusterHealth {
        let mut reports = blank_reports(&leader());
        reports.extend(members.iter().map(|id| (NodeId(*id), obstacle.into())));
        ClusterHealth::of(Some(&leader()), reports)
    }

    #[test]
    fn a_voter_that_cannot_vote_store_or_serve_is_no_spare() {
        use Obstacle::*;
        let may_fail = |obstacle| with_obstacle(obstacle, &[3]).tolerance_by(&leader()).may_fail();
        for obstacle in
            [Starting, ShortOfSpace, DiskStalled, LogDamaged, Blocked, StateBehind, ApplyStalled, FrontHolds]
        {
            assert_eq!(may_fail(obstacle), Some(0), "{obstacle:?}");
        }
        assert_eq!(may_fail(ValuesDamaged), Some(1));
        assert_eq!(with_obstacle(ValuesDamaged, &[2, 3]).tolerance_by(&leader()).may_fail(), Some(0));
    }

    #[test]
    fn the_leader_adds_what_it_knows_and_a_missing_report_is_no_good_one() {
        let why = |change: fn(&mut NodeReport, &mut Reports)| {
            let mut leader = leader();
            let mut reports = blank_reports(&leader);
            change(&mut leader, &mut reports);
            ClusterHealth::of(Some(&leader), reports).members[&NodeId(2)].why_unhealthy()
        };
        assert_eq!(why(|leader, _| leader.peers[0].matched = 8_000), None);
        assert_eq!(why(|leader, _| leader.peers[0].matched = 3_000), Some(Obstacle::Lagging));
        assert_eq!(why(|leader, _| leader.snapshot = 9_001), Some(Obstacle::Lagging));
        assert_eq!(why(|leader, _| leader.checkpoint = 9_001), Some(Obstacle::Lagging), "no snapshot");
        assert_eq!(why(|leader, _| leader.peers[0].space = Space::Low), Some(Obstacle::ShortOfSpace));
        assert_eq!(why(|_, reports| _ = reports.remove(&NodeId(2))), Some(Obstacle::Unknown));
    }

    #[test]
    fn full_disks_cost_the_spares_and_the_zones_but_not_the_quorum() {
        let one_full = with_obstacle(Obstacle::ShortOfSpace, &[3]).tolerance_by(&leader());
        assert_eq!(
            one_full.to_string(),
            "3 voters (1, 2 and 3); 2 needed, 3 answer, 2 are healthy: none may fail"
        );
        let named = [1, 2, 3].map(|id| (NodeId(id), id.to_string())).into();
        let survived = one_full.zones(&named).into_iter().map(|zone| zone.is_loss_survived);
        assert_eq!(Vec::from_iter(survived), [Some(false), Some(false), Some(true)]);

        let all_full = with_obstacle(Obstacle::ShortOfSpace, &[1, 2, 3]).tolerance_by(&leader());
        assert_eq!(all_full.may_fail(), Some(0));
    }

    #[test]
    fn a_removal_must_not_stop_writes_but_full_members_can_be_removed() {
        let configuration = Configuration::of_voters([1, 2, 3].map(NodeId));
        let danger = |full: &[u64], removed| {
            let health = with_obstacle(Obstacle::ShortOfSpace, full);
            health.predict(&configuration, &[Change::Remove(NodeId(removed))]).danger
        };
        assert_eq!(danger(&[3], 2), Some(Danger::NoQuorumAfter { silent: [NodeId(3)].into() }));
        assert_eq!(danger(&[3], 3), None);
        assert_eq!(danger(&[1, 2, 3], 3), None);
    }

    #[test]
    fn a_removal_waits_for_the_repair_of_values_and_for_a_measurement() {
        let configuration = Configuration::of_voters([1, 2, 3].map(NodeId));
        let refused = |obstacle, members: &[u64]| {
            let health = with_obstacle(obstacle, members);
            [2, 3].map(|id| health.predict(&configuration, &[Change::Remove(NodeId(id))]).danger.is_some())
        };
        assert_eq!(refused(Obstacle::ValuesDamaged, &[1, 2]), [false, true]);
        assert_eq!(refused(Obstacle::ValuesDamaged, &[1, 2, 3]), [false, false]);
        assert_eq!(refused(Obstacle::StateBehind, &[1, 2]), [false, true]);
        assert_eq!(refused(Obstacle::Unmeasured, &[2]), [false, true]);
        let mut health = with_obstacle(Obstacle::ValuesDamaged, &[1, 2]);
        health.members.insert(NodeId(3), Obstacle::StateBehind.into());
        assert!(health.predict(&configuration, &[Change::Remove(NodeId(3))]).danger.is_some());
    }

    #[test]
    fn a_silent_voter_may_have_the_only_intact_values() {
        let configuration = Configuration::of_voters([1, 2, 3].map(NodeId));
        let may_lose = |damaged: &[u64]| {
            let mut health = with_obstacle(Obstacle::ValuesDamaged, damaged);
            health.members.remove(&NodeId(3));
            health.may_lose_values(&health.predict(&configuration, &[Change::Remove(NodeId(3))]).dry_run)
        };
        assert!(may_lose(&[1, 2]));
        assert!(!may_lose(&[1]));
    }

    #[tokio::test]
    async fn a_new_leader_waits_for_the_first_answer_of_the_last_intact_voter() {
        let polls = std::cell::Cell::new(0);
        let observe = || {
            let mut leader = leader();
            leader.peers[1].answers = polls.replace(polls.get() + 1) > 0;
            let reports = with_obstacle(Obstacle::ValuesDamaged, &[1, 2]).members;
            std::future::ready(Ok((leader, Some(reports))))
        };
        let configuration = Configuration::of_voters([1, 2, 3].map(NodeId));
        let changes = [Change::Remove(NodeId(3))];
        let mark = std::future::ready(Ok(()));
        let clock = raft::clock::RealClock;
        let danger = super::super::change_check::danger(&configuration, &changes, &clock, mark, observe);
        assert!(danger.await.unwrap().is_some());
    }

    #[test]
    fn a_voter_without_a_report_does_not_stand_in_for_the_last_intact_one() {
        let configuration = Configuration::of_voters([1, 2, 3].map(NodeId));
        let mut health = with_obstacle(Obstacle::ValuesDamaged, &[1]);
        health.members.insert(NodeId(2), Obstacle::Unknown.into());
        let is_refused = |id| health.predict(&configuration, &[Change::Remove(NodeId(id))]).danger.is_some();
        assert_eq!([2, 3].map(is_refused), [false, true]);

        // It may be the last intact one itself.
        health.members.insert(NodeId(3), Obstacle::ValuesDamaged.into());
        let is_refused = |id| health.predict(&configuration, &[Change::Remove(NodeId(id))]).danger.is_some();
        assert_eq!([2, 3].map(is_refused), [true, false]);
    }

    #[test]
    fn the_leader_is_not_removed_while_the_others_do_not_reach_each_other() {
        let configuration = Configuration::of_voters([1, 2, 3].map(NodeId));
        for obstacle in [Obstacle::Disconnected, Obstacle::Unknown] {
            let health = with_obstacle(obstacle, &[2]);
            let is_refused =
                |id| health.predict(&configuration, &[Change::Remove(NodeId(id))]).danger.is_some();
            assert_eq!([1, 2, 3].map(is_refused), [true, false, false], "{obstacle:?}");
        }
    }

    #[test]
    fn a_removal_must_not_stop_writes_although_the_removed_member_is_slow() {
        let configuration = Configuration::of_voters([1, 2, 3].map(NodeId));
        let health = with_obstacle(Obstacle::ShortOfSpace, &[3]);
        let confirmed = [1, 3].map(NodeId).into();
        assert!(
            health
                .danger(
                    &configuration,
                    &[Change::Remove(NodeId(2))],
                    &confirmed,
                    health.possible_writes(&configuration)
                )
                .is_some()
        );
    }
}

//! The life cycle of a member that is known by its name: whether it forms a cluster, joins one, serves, recovers, gives up its data or
//! stops (`docs/adr/0022`).
//!
//! [`LifeCycle`] does no I/O. Its caller shows it a [`View`] once per round, and carries out the [`Step`] that it gets. A view has the
//! member's own disk, the operator's list, and what the listed addresses [answer](crate::formation::Inquirer::look).
//!
//! # Rules
//!
//! 1. **Forming needs a stable list and silence.** An empty member that has seen a cluster, or was called by one, forms no other.
//!    It also says so, and no other member restores a backup meanwhile.
//! 2. **Data is set aside only if it is contained**: the member was removed from its own history, or a recovery has all of its writes.
//! 3. **A recovery asks first**, and answers while it asks. It is refused if a majority is there. Of several, the most up-to-date goes on.
//! 4. **Of two clusters at the listed addresses, the smaller one stops.** A recovery does not start beside the cluster that it replaces
//!    if that has a leader.
//! 5. **A member that stops for a conflict stays stopped** ([`Hold`]). Silence of the other side does not end that.
//!
//! [`Situation`] decides which membership changes a leader makes. `tests/lifecycle.rs` explores the rules exhaustively.

#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing))]

mod hold;
mod members;
mod step;
mod view;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::core::NodeId;
pub use crate::history::{HISTORY_FILE, Outline};
use crate::lineage::{fences, supersedes};
use crate::mutant;
pub use hold::{HOLD_FILE, Hold};
pub use members::{Naming, Situation};
pub use step::{Cause, Conflict, Objection, Step, Waiting};
pub use view::{Claim, Founding, List, Own, Parent, Phase, Sight, Standing, View, Wishes};

/// How many times as long an empty member listens if the list names only itself.
const LONE_PATIENCE: u32 = 4;

/// The decisions of one process.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LifeCycle {
    wishes: Wishes,
    /// The list of the last round.
    list: List,
    /// The rounds in a row with that list, and without another member that is about to recover.
    quiet_rounds: u32,
    has_seen_cluster: bool,
    has_met_claim: bool,
    /// The other members that have answered a recovery in any round. One that gives way is silent until it has started.
    met: BTreeSet<NodeId>,
}

impl LifeCycle {
    /// It has seen nothing yet.
    #[must_use]
    pub const fn new(wishes: Wishes) -> Self {
        Self {
            wishes,
            list: List::new(),
            quiet_rounds: 0,
            has_seen_cluster: false,
            has_met_claim: false,
            met: BTreeSet::new(),
        }
    }

    /// What the operator has set.
    pub const fn wishes(&mut self) -> &mut Wishes {
        &mut self.wishes
    }

    /// Decides one round.
    pub fn step(&mut self, view: &View) -> Step {
        if self.list == view.list {
            self.quiet_rounds = self.rounds_before_forming().min(self.quiet_rounds + 1);
        } else {
            (self.list, self.quiet_rounds) = (view.list.clone(), 0);
        }
        match &view.own {
            Own::Empty | Own::Backup if !view.list.contains_key(&self.wishes.name) => Step::Exit,
            Own::Empty => self.when_empty(view),
            Own::Backup => self.with_backup(view),
            Own::Member(standing) => {
                self.has_seen_cluster = true;
                self.as_member(standing, view)
            }
            Own::Recovering(claim) => self.before_recovery(claim, view),
        }
    }

    /// Whether a cluster has answered or called since the process started.
    #[cfg(feature = "node")]
    pub(crate) const fn has_seen_cluster(&self) -> bool {
        self.has_seen_cluster
    }

    fn is_quiet(&self) -> bool {
        self.quiet_rounds >= self.wishes.quiet_rounds
    }

    /// A list of one name may be half-written, and only a call shows that. A member calls seldom at a host that was down.
    fn rounds_before_forming(&self) -> u32 {
        self.wishes.quiet_rounds.saturating_mul(if self.list.len() == 1 { LONE_PATIENCE } else { 1 })
    }

    /// Of several members that are told to restore, the one at the lowest address does.
    fn gives_way(&self, view: &View) -> bool {
        let own = view.list.get(&self.wishes.name);
        view.sights.iter().any(|it| it.is_recovering && Some(&it.address) < own) && !mutant!("all-restore")
    }

    /// Members that are all told to begin alone would be as many clusters.
    fn with_backup(&mut self, view: &View) -> Step {
        self.has_met_claim |= view.sights.iter().any(|it| it.is_recovering || it.has_leader);
        let is_alone = match self.wishes.founding {
            Founding::Alone => !self.has_met_claim || mutant!("restored-all-alone"),
            founding => founding == Founding::Restore,
        };
        // The old volumes may have returned during the restore. Their cluster counts also when it has fallen silent again.
        let is_called = view.is_called && !mutant!("heal-ignores-calls");
        self.has_seen_cluster |= is_called || view.sights.iter().any(|it| it.cluster.is_some());
        let is_needless = self.wishes.founding == Founding::Restore
            && (self.has_seen_cluster || has_witness(view) || self.gives_way(view));
        if self.is_quiet() && !is_needless { Step::Form { is_alone } } else { Step::Listen }
    }

    fn when_empty(&mut self, view: &View) -> Step {
        let is_called = view.is_called && !mutant!("heal-ignores-calls");
        self.has_seen_cluster &= !mutant!("heal-forgets-cluster");
        self.has_seen_cluster |= is_called || view.sights.iter().any(|sight| sight.cluster.is_some());
        let mut ranked: Vec<((bool, usize), u128)> = clusters(&view.sights)
            .into_iter()
            .filter(|(cluster, _)| {
                self.wishes.allows(*cluster) && !view.sights.iter().any(|it| it.replaces(*cluster))
            })
            .map(|(cluster, nodes)| ((nodes.iter().any(|it| it.has_leader), nodes.len()), cluster))
            .collect();
        ranked.sort_unstable();
        let others = view.list.len() - 1;
        match (&ranked[..], self.wishes.founding) {
            ([.., (second, _), (first, _)], _) if first == second => Step::Wait(Waiting::SeveralClusters),
            ([.., (_, cluster)], _) => Step::Join { cluster: *cluster },
            _ if let Some(wanted) = self.wishes.cluster => {
                Step::Wait(Waiting::Pinned { wanted, found: view.sights.iter().find_map(|it| it.cluster) })
            }
            (_, Founding::Never) if !mutant!("guard-forms") => Step::Wait(Waiting::NeverForms),
            _ if self.has_seen_cluster => Step::Wait(Waiting::ClusterExists),
            _ if self.quiet_rounds < self.rounds_before_forming() && !mutant!("heal-believes-list") => {
                Step::Listen
            }
            // A silent node may have the data.
            (_, Founding::Restore)
                if view.sights.iter().filter(|it| it.is_empty).count() < others
                    && !mutant!("restore-hasty") =>
            {
                Step::Listen
            }
            (_, Founding::Restore) if has_witness(view) || self.gives_way(view) => Step::Listen,
            (_, Founding::Restore) => Step::Restore,
            _ => Step::Form { is_alone: false },
        }
    }

    fn as_member(&self, own: &Standing, view: &View) -> Step {
        let is_listed = view.list.contains_key(&self.wishes.name);
        let is_peer = |sight: &&Sight| sight.cluster == Some(own.cluster);
        let is_removed = own.phase == (Phase::Left { is_removed: true })
            || view.sights.iter().filter(is_peer).any(|sight| sight.says_removed)
            // Silence proves nothing: this member may have the only copy of acknowledged writes.
            || (view.sights.is_empty() && own.phase != Phase::Starting && mutant!("heal-alone"));
        let successors: Vec<&Sight> = view.sights.iter().filter(|it| it.replaces(own.cluster)).collect();
        match own.phase {
            _ if own.hold.as_ref().is_some_and(Vec::is_empty) => return Step::Stay,
            _ if !self.wishes.allows(own.cluster) => {
                return Step::Stop(Conflict::of(Cause::NotWanted, own.cluster, &[]));
            }
            Phase::Running { .. } if is_removed || !successors.is_empty() => return Step::Leave,
            Phase::Running { .. } => return rival(own, view).map_or(Step::Serve, Step::Stop),
            Phase::Left { .. } if !is_listed => return Step::Exit,
            Phase::Starting | Phase::Left { .. } => {}
        }
        if view.sights.iter().any(|it| it.has_other_history) {
            return Step::Stop(Conflict::of(Cause::OtherHistory, own.cluster, &[]));
        }
        let is_contained = successors.iter().any(|it| it.contains_own || mutant!("heal-discards-writes"));
        if (is_removed && is_listed) || is_contained {
            return Step::SetAside;
        }
        let kept = |sight: &Sight| sight.parent.filter(|it| it.cluster == own.cluster).map(|it| it.kept);
        if let Some((first, cluster)) =
            successors.iter().max_by_key(|it| kept(it)).and_then(|it| Some((it, it.cluster?)))
        {
            let cause = kept(first).map_or(Cause::Replaced, |kept| Cause::LaterWrites { kept });
            return Step::Stop(Conflict::of(cause, cluster, &successors));
        }
        let has_yielded = |address: &String| {
            view.sights.iter().any(|it| it.address == *address && (it.is_empty || is_peer(&it)))
        };
        if !own.hold.iter().flatten().all(has_yielded) && !mutant!("conflict-forgotten") {
            return Step::Stay;
        }
        let conflict =
            working_ancestor(own, view).or_else(|| rival(own, view).filter(|_| own.has_founded_alone));
        conflict.filter(|_| !mutant!("start-asks-nobody")).map_or(Step::Serve, Step::Stop)
    }

    fn before_recovery(&mut self, own: &Claim, view: &View) -> Step {
        let is_other =
            |sight: &&Sight| sight.cluster == Some(own.cluster) && !own.survivors.contains(&sight.id);
        let others: Vec<&Sight> = view.sights.iter().filter(is_other).collect();
        let claims = || others.iter().filter(|it| it.is_recovering && !mutant!("recover-deaf"));
        self.has_met_claim |= claims().next().is_some();
        self.met.retain(|_| !mutant!("recover-forgets"));
        self.met.extend(others.iter().map(|it| it.id));
        let there = &self.met | &own.survivors;
        let has_majority = |voters: &BTreeSet<NodeId>| {
            voters.is_empty() || voters.intersection(&there).count() > voters.len() / 2
        };
        // On an old volume, the configuration does not have the ids of today's voters.
        let may_vote = self.met.difference(&own.learners).count();
        let is_outnumbered = may_vote > own.voters.iter().map(BTreeSet::len).max().unwrap_or(0) / 2;
        let led = others.iter().find(|it| it.has_leader);
        let counts_ids = mutant!("recover-counts-ids");
        let own_rank = (Some(own.last), Reverse(own.survivors.first().copied()));
        let objection = if let Some(sight) = view.sights.iter().find(|it| it.replaces(own.cluster)) {
            Objection::Recovered { member: sight.id, address: sight.address.clone() }
        } else if !self.met.is_empty()
            && (own.voters.iter().all(has_majority) || (is_outnumbered && !counts_ids))
        {
            // One that still reads its files has not looked yet.
            if claims().any(|it| it.last.is_none()) {
                self.quiet_rounds = 0;
            }

            Objection::Majority { members: there }
        } else if let Some(sight) = claims().find(|it| (it.last, Reverse(Some(it.id))) > own_rank) {
            Objection::MoreUpToDate { member: sight.id, address: sight.address.clone() }
        } else if claims().next().is_some() {
            // It may have decided before this one listened. Otherwise it gives way.
            self.quiet_rounds = 0;
            return Step::Listen;
        } else if let Some(sight) = led.filter(|_| self.is_quiet() && !counts_ids) {
            Objection::Led { member: sight.id, address: sight.address.clone() }
        } else if self.is_quiet() || view.list.is_empty() {
            return Step::Recover;
        } else {
            return Step::Listen;
        };
        if self.has_met_claim && !self.is_quiet() {
            // The others must meet this claim too. Otherwise they would end, and the majority might need them.
            return Step::Listen;
        }
        Step::Refuse { objection, is_shared: self.has_met_claim }
    }
}

/// Whether a member that is empty, or has only a backup, has seen a cluster. That may have been restored from the same backup, and have taken writes since.
fn has_witness(view: &View) -> bool {
    view.sights.iter().any(|it| it.has_seen_cluster) && !mutant!("restore-ignores-witness")
}

/// The nodes of each cluster.
fn clusters(sights: &[Sight]) -> BTreeMap<u128, Vec<&Sight>> {
    let mut clusters: BTreeMap<u128, Vec<&Sight>> = BTreeMap::new();
    for sight in sights {
        sight.cluster.into_iter().for_each(|cluster| clusters.entry(cluster).or_default().push(sight));
    }
    clusters
}

/// The other clusters that have a leader. A node with another name than the listed one is a mistake in the list, and does not count.
fn working<'a>(own: &Standing, view: &'a View) -> impl Iterator<Item = (u128, Vec<&'a Sight>)> {
    let mut clusters = clusters(&view.sights);
    clusters.remove(&own.cluster);
    clusters.values_mut().for_each(|nodes| nodes.retain(|it| it.has_listed_name));
    let majority = view.list.len() / 2 + 1;
    let may_have_leader = move |nodes: &[&Sight]| nodes.len() >= majority && nodes.iter().any(|it| it.is_old);
    clusters
        .into_iter()
        .filter(move |(_, nodes)| nodes.iter().any(|it| it.has_leader) || may_have_leader(nodes))
}

/// How many listed nodes count for the member's own cluster.
fn size(own: &Standing, view: &View) -> usize {
    let answering = 1 + view.sights.iter().filter(|it| it.cluster == Some(own.cluster)).count();
    // A member still knows its leader for a moment after the majority has fallen silent.
    answering.max(own.voters / 2 + 1)
}

/// A cluster that works, has as many listed nodes as the member's own, and is not stopped by it.
fn rival(own: &Standing, view: &View) -> Option<Conflict> {
    let size = size(own, view);
    let (cluster, nodes) = working(own, view)
        .find(|(cluster, nodes)| nodes.len() >= size && !fences(own.cluster, own.parent, *cluster))?;
    (!mutant!("two-clusters-serve")).then(|| Conflict::of(Cause::SecondCluster, cluster, &nodes))
}

/// The cluster that a recovery replaces, if that works, and the recovered one has never run or is no larger.
fn working_ancestor(own: &Standing, view: &View) -> Option<Conflict> {
    let (cluster, nodes) = working(own, view).find(|(cluster, _)| supersedes(own.cluster, *cluster))?;
    let is_outnumbered =
        own.has_founded_alone && nodes.len() >= size(own, view) && !mutant!("recovery-returns");
    (!own.has_run || is_outnumbered).then(|| Conflict::of(Cause::NotLost, cluster, &nodes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lineage::successor;

    /// The step of the member `a` that sees this at `b` and `c`.
    fn step(own: Standing, others: &[Sight]) -> Step {
        let list = ["a", "b", "c"].map(|name| (name.to_owned(), name.to_owned())).into();
        let named = |(sight, at): (&Sight, &str)| Sight {
            address: at.to_owned(),
            has_listed_name: true,
            ..sight.clone()
        };
        let sights = others.iter().zip(["b", "c"]).map(named).collect();
        LifeCycle::new(Wishes::new("a".to_owned())).step(&View::new(Own::Member(own), list, sights))
    }

    #[test]
    fn a_recovery_does_not_start_beside_a_majority_of_an_old_release() {
        let own = Standing { cluster: successor(7, 1), parent: Some(7), ..Standing::default() };
        let old = Sight { is_old: true, ..Sight::new(String::new(), NodeId(2), Some(7)) };
        assert_eq!(step(own.clone(), std::slice::from_ref(&old)), Step::Serve);
        assert!(matches!(step(own, &[old.clone(), old]), Step::Stop(Conflict { cause: Cause::NotLost, .. })));
    }

    #[test]
    fn of_two_members_that_have_restored_a_backup_one_forms_a_cluster() {
        let forms = |own: &str, other: &str| {
            let list = ["a", "b"].map(|name| (name.to_owned(), name.to_owned())).into();
            let sight = Sight { is_recovering: true, ..Sight::new(other.to_owned(), NodeId(0), None) };
            let view = View::new(Own::Backup, list, vec![sight]);
            let mut life_cycle =
                LifeCycle::new(Wishes { founding: Founding::Restore, ..Wishes::new(own.to_owned()) });
            (0..20).any(|_| life_cycle.step(&view) == Step::Form { is_alone: true })
        };
        assert!(forms("a", "b") && !forms("b", "a"));
    }

    #[test]
    fn a_recovery_counts_a_member_that_has_given_way_and_is_starting() {
        let voters = [(1..=3).map(NodeId).collect(), BTreeSet::new()];
        let own =
            Own::Recovering(Claim { cluster: 7, survivors: [NodeId(1)].into(), voters, ..Claim::default() });
        let other = Sight { is_recovering: true, ..Sight::new("b".to_owned(), NodeId(2), Some(7)) };
        let view = |sights| View::new(own.clone(), [("b".to_owned(), "b".to_owned())].into(), sights);
        let mut life_cycle = LifeCycle::new(Wishes::new(String::new()));
        assert_eq!(life_cycle.step(&view(vec![other])), Step::Listen);
        let step = (0..10).map(|_| life_cycle.step(&view(Vec::new()))).find(|step| *step != Step::Listen);
        assert!(matches!(step, Some(Step::Refuse { is_shared: true, .. })), "{step:?}");
    }

    #[test]
    fn an_old_volume_is_not_recovered_beside_members_whose_ids_it_does_not_know() {
        let voters = [(1..=3).map(NodeId).collect(), BTreeSet::new()];
        let claim = Claim {
            cluster: 7,
            survivors: [NodeId(1)].into(),
            voters,
            learners: [NodeId(4)].into(),
            ..Claim::default()
        };
        let step = |others: &[(u64, bool)]| {
            let sight =
                |&(id, has_leader)| Sight { has_leader, ..Sight::new(String::new(), NodeId(id), Some(7)) };
            let view =
                View::new(Own::Recovering(claim.clone()), List::new(), others.iter().map(sight).collect());
            LifeCycle::new(Wishes { quiet_rounds: 0, ..Wishes::new(String::new()) }).step(&view)
        };
        assert!(matches!(
            step(&[(5, false), (6, false)]),
            Step::Refuse { objection: Objection::Majority { .. }, .. }
        ));
        assert!(matches!(step(&[(5, true)]), Step::Refuse { objection: Objection::Led { .. }, .. }));
        assert_eq!(step(&[(4, false), (5, false)]), Step::Recover, "a learner does not count");
    }

    #[test]
    fn a_restored_backup_forms_no_cluster_beside_one_that_answers() {
        let list: List = ["a", "b"].map(|name| (name.to_owned(), name.to_owned())).into();
        let wishes = Wishes { founding: Founding::Restore, quiet_rounds: 0, ..Wishes::new("a".to_owned()) };
        for (cluster, expected) in [(Some(7), Step::Listen), (None, Step::Form { is_alone: true })] {
            let view =
                View::new(Own::Backup, list.clone(), vec![Sight::new("b".to_owned(), NodeId(2), cluster)]);
            assert_eq!(LifeCycle::new(wishes.clone()).step(&view), expected);
        }
    }

    #[test]
    fn a_stray_member_stops_no_larger_cluster_whose_other_member_restarts() {
        let own = Standing { cluster: 7, phase: Phase::Running { has_leader: true }, ..Standing::default() };
        let stray = [Sight { has_leader: true, ..Sight::new(String::new(), NodeId(1), Some(9)) }];
        assert_eq!(step(Standing { voters: 3, ..own.clone() }, &stray), Step::Serve);
        assert!(matches!(step(Standing { voters: 1, ..own.clone() }, &stray), Step::Stop(_)));
        let lonely = Standing { voters: 3, phase: Phase::Running { has_leader: false }, ..own };
        assert_eq!(step(lonely.clone(), &stray), Step::Serve);
        assert!(matches!(step(lonely, &[stray[0].clone(), stray[0].clone()]), Step::Stop(_)));
    }
}

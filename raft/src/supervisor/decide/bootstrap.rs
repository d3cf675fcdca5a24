//! What a member without a cluster does: its disk is empty, or has only a restored backup.
//!
//! An empty disk looks the same on the first day and after it was replaced. So an empty member joins if any cluster answers, and bootstraps
//! one only if nothing suggests that one exists. A wrong bootstrap is a split brain: clients would write to a second, empty cluster.
//!
//! A cluster *calls* when one of its members tries to reach a member at this node's address, or its leader looks for a listed one there.

use super::split_brain::by_cluster;
use super::{Bootstrap, LifeCycle, ProbedPeer, Rejections, Step, View, Waiting};
use crate::mutant;

/// How many times as long an empty member waits if the list names only itself.
const LONE_PATIENCE: u32 = 4;

impl LifeCycle {
    pub(super) fn when_empty(&mut self, view: &View) -> Step {
        self.has_seen_cluster &= !mutant!("heal-forgets-cluster");
        self.remember_clusters(view);
        if let Some(step) = self.join_strongest_cluster(view) {
            return step;
        }
        if let Some(why) = self.why_no_bootstrap(view) {
            return Step::Wait(why);
        }
        if self.rounds_waited < self.rounds_before_bootstrap() && !mutant!("heal-believes-list") {
            return Step::Listen;
        }
        if self.options.founding != Bootstrap::Restore {
            return Step::Form { is_alone: false };
        }
        if are_all_others_empty(view) && !has_peer_seen_cluster(view) && !self.does_another_restore(view) {
            Step::Restore
        } else {
            Step::Listen
        }
    }

    /// Joining would drop the backup, so that is left to the operator, unless the cluster has that backup.
    pub(super) fn with_backup(&mut self, view: &View) -> Step {
        self.is_opposed |= view.sights.iter().any(|peer| peer.is_recovering || peer.has_leader);
        self.is_opposed |= is_called_by_unlisted(view);
        self.remember_clusters(view);
        if self.options.heals && has_cluster_begun_with_backup(view) {
            return Step::SetAside;
        }
        if !self.has_list_settled() || self.is_backup_superseded(view) || self.is_list_doubted(view) {
            return Step::Listen;
        }
        Step::Form { is_alone: self.bootstraps_alone(view) }
    }

    /// With a half-written list of one name, a restored member would begin alone and take writes. So it waits as long as an empty
    /// one, unless it is forced to begin alone anyway.
    fn has_list_settled(&self) -> bool {
        match self.options.founding {
            Bootstrap::Alone => self.is_quiet(),
            _ => self.rounds_waited >= self.rounds_before_bootstrap(),
        }
    }

    /// A call shows that the list may lack the members of a cluster that works. The listed ones would then begin a second one.
    ///
    /// etcd's runbooks restore one member after the other, while the rest of the old cluster still runs and calls. Such a cluster has
    /// answered at a listed address, and the bootstrap waits for those members anyway.
    fn is_list_doubted(&self, view: &View) -> bool {
        let may_know_caller = self.has_cluster_answered && view.list.len() > 1;
        self.options.founding != Bootstrap::Alone && is_called_by_unlisted(view) && !may_know_caller
    }

    /// Quarantined files show that a cluster has existed, and may now be its only copy. An empty or restored cluster would hide that.
    pub(crate) fn remember_quarantine(&mut self) {
        self.has_seen_cluster |= !mutant!("quarantine-forgotten");
    }

    /// A cluster that has answered or called once still exists when it falls silent. Its members may only be restarting.
    fn remember_clusters(&mut self, view: &View) {
        let is_called = view.is_called && !mutant!("heal-ignores-calls");
        let has_answer = view.sights.iter().any(|peer| peer.cluster.is_some());
        self.has_cluster_answered |= has_answer;
        self.has_seen_cluster |= is_called || has_answer;
    }

    /// A stray volume at a listed address can answer for a cluster of its own. So a cluster with a leader comes first, and then the
    /// one with more nodes. One that a recovery has replaced does not count. At a tie, the operator must choose.
    fn join_strongest_cluster(&self, view: &View) -> Option<Step> {
        let mut ranked = Vec::new();
        for (cluster, nodes) in by_cluster(&view.sights) {
            let is_replaced = view.sights.iter().any(|peer| peer.replaces(cluster));
            if self.options.allows(cluster) && !is_replaced {
                let strength = (nodes.iter().any(|node| node.has_leader), nodes.len());
                ranked.push((strength, cluster));
            }
        }
        ranked.sort_unstable();
        let (strength, cluster) = ranked.pop()?;
        let is_tie = ranked.last().is_some_and(|(second, _)| *second == strength);
        Some(if is_tie { Step::Wait(Waiting::SeveralClusters) } else { Step::Join { cluster } })
    }

    /// The operator's settings or an earlier round can show that a cluster exists, although none answers now.
    fn why_no_bootstrap(&self, view: &View) -> Option<Waiting> {
        if let Some(wanted) = self.options.cluster {
            return Some(Waiting::Pinned { wanted, found: view.sights.iter().find_map(|peer| peer.cluster) });
        }
        if self.options.founding == Bootstrap::Never && !mutant!("guard-forms") {
            return Some(Waiting::NeverForms);
        }
        self.has_seen_cluster.then_some(Waiting::ClusterExists)
    }

    /// The member list may have been read while it was being written. If it names only this member, wait longer: an existing cluster
    /// would call, but it backs off from a host that was down.
    pub(super) fn rounds_before_bootstrap(&self) -> u32 {
        self.options.quiet_rounds.saturating_mul(if self.list.len() == 1 { LONE_PATIENCE } else { 1 })
    }

    /// Several members may be told to restore, and would become as many clusters. Each answers probes as a claimant
    /// (`is_recovering`). Only the one with the newest backup does, and of several, the one at the lowest address. A claimant that names no
    /// index, such as one on release 0.3.0, goes by the address alone. Then all must do so.
    fn does_another_restore(&self, view: &View) -> bool {
        let own = view.list.get(&self.options.name);
        let claimants = || view.sights.iter().filter(|peer| peer.is_recovering);
        let are_indexes_known =
            view.backup_index.is_some() && claimants().all(|peer| peer.backup_index.is_some());
        let comes_first = |peer: &ProbedPeer| {
            if are_indexes_known && peer.backup_index != view.backup_index {
                peer.backup_index > view.backup_index
            } else {
                Some(&peer.address) < own
            }
        };
        claimants().any(comes_first) && !mutant!("all-restore")
    }

    /// A restore takes long. Meanwhile the old volumes may have returned, with writes that the backup lacks. So may a node that
    /// rejects the handshake.
    fn is_backup_superseded(&self, view: &View) -> bool {
        self.options.founding == Bootstrap::Restore
            && (self.has_seen_cluster
                || has_peer_seen_cluster(view)
                || !view.rejections.is_empty()
                || self.does_another_restore(view))
    }

    /// Members that are all told to begin alone would be as many clusters. Once they have met, they bootstrap together.
    fn bootstraps_alone(&self, view: &View) -> bool {
        match self.options.founding {
            // That node may have the old cluster. This ends when it answers or stops.
            _ if !view.rejections.is_empty() => false,
            Bootstrap::Alone => !self.is_opposed || mutant!("restored-all-alone"),
            Bootstrap::AloneIfUnopposed => {
                !self.is_opposed && !self.has_seen_cluster && !has_peer_seen_cluster(view)
            }
            Bootstrap::Restore => true,
            Bootstrap::WithAll | Bootstrap::Never => false,
        }
    }
}

/// Whether the founders of a cluster can begin to form it: all `others` answer, or a cluster does, which then decides. Until then, each
/// keeps listening for calls. A node that forms a cluster does not, and the old one may return while it waits for a late founder.
pub(crate) fn are_founders_present(others: usize, peers: &[ProbedPeer], rejections: &Rejections) -> bool {
    peers.len() + rejections.len() >= others
        || peers.iter().any(|peer| peer.cluster.is_some())
        || mutant!("waiting-founder-deaf")
        // This check would hide that bug, which is in the bootstrap itself.
        || mutant!("heal-forms-by-majority")
}

/// A cluster calls, and none answers at a listed address. Nothing says whether that cluster works.
fn is_called_by_unlisted(view: &View) -> bool {
    view.is_called
        && view.sights.iter().all(|peer| peer.cluster.is_none())
        && !mutant!("restore-ignores-calls")
}

/// The operator has restored one backup on several members, and another one has begun without this one. So this one joins it.
///
/// That does not hold if the cluster has a member here already. Then the operator may want to go back to the backup, and must hear that
/// the cluster still runs.
fn has_cluster_begun_with_backup(view: &View) -> bool {
    view.sights.iter().any(|peer| peer.has_begun_with_own_backup) && !mutant!("late-restored-stays-out")
}

/// A silent node may have data that is newer than the backup. So may one on which the operator has restored another backup.
fn are_all_others_empty(view: &View) -> bool {
    let others = view.list.len() - 1;
    let is_empty =
        |peer: &&ProbedPeer| peer.is_empty && (!peer.may_have_backup || mutant!("restore-ignores-backups"));
    view.sights.iter().filter(is_empty).count() >= others || mutant!("restore-hasty")
}

/// The cluster that another empty member has seen may come from the same backup, and have taken writes since.
fn has_peer_seen_cluster(view: &View) -> bool {
    view.sights.iter().any(|peer| peer.has_seen_cluster) && !mutant!("restore-ignores-witness")
}

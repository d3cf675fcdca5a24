//! The leader's rules after a volume was mounted in the place of another member's. Pure functions.
//!
//! Say that the volume of `c` now starts under the name `a`. Two voters then have the name `a`, and one of them is silent: it is
//! *displaced*. The name `c` is *free*, which means that no member of that name votes or has caught up. What happens next:
//!
//! | case | the leader |
//! |---|---|
//! | The two volumes were merely swapped, and the displaced one will start as `c`. | [spares](Situation::is_spared_after_swap) its voter while any listed name is free |
//! | An empty node waits at a free name. | adds it as a joining learner, and [removes a displaced voter](Situation::admit_after_swap) in the same change |
//! | An empty `c` had become a learner before, to replace the volume that has now returned as `a`. | gives this [heir](Situation::heir) the displaced vote when no name is free any more, or [after a time limit](Situation::overdue_replacement) |
//!
//! These rules read only the configuration, the list and who is silent. So a new leader goes on with them, though it begins the time
//! limit again.

#[cfg(feature = "node")]
use std::collections::BTreeSet;

use super::Situation;
#[cfg(feature = "node")]
use crate::core::Change;
use crate::core::NodeId;

impl Situation<'_> {
    /// Whether a silent member and its successor of the same name both vote, while another listed name is free.
    ///
    /// The silent one may yet start under the free name, so the cluster must not shrink. An even number of voters may shrink, because
    /// that lowers the quorum.
    pub(super) fn is_spared_after_swap(&self, silent: NodeId, successor: NodeId) -> bool {
        let voters = &self.configuration.voters;
        voters.contains(&silent)
            && voters.contains(&successor)
            && !voters.len().is_multiple_of(2)
            && self.list.keys().any(|name| self.is_free(name))
            && !crate::mutant!("moved-voter-succeeds")
            && !crate::mutant!("heal-trusts-names")
    }

    fn is_free(&self, name: &str) -> bool {
        let holds_it = |id: &NodeId| self.configuration.voters.contains(id) || self.caught_up.contains(id);
        !self.members_named(name).iter().any(|(id, _)| holds_it(id))
    }

    /// Completes the changes that add new members. A joining learner gets a vote by itself. Beside a displaced voter, it would then be
    /// ready although no member may fail. So:
    ///
    /// - Each joining learner comes with the removal of one displaced voter. Removing a silent voter never costs the quorum.
    /// - No joining learner is added while two voters have the same name and address, and neither counts as silent yet. That lasts some
    ///   election timeouts after a quick swap, or after an election.
    #[cfg(feature = "node")]
    pub(crate) fn admit_after_swap(&self, mut admissions: Vec<Change>) -> Vec<Change> {
        let is_joining = |change: &Change| matches!(change, Change::AddLearner { joining: true, .. });
        let mut displaced = Vec::new();
        for name in self.list.keys() {
            let mut voters = self.members_named(name);
            voters.retain(|(id, _)| self.configuration.voters.contains(id));
            let (silent, mut others): (Vec<_>, Vec<_>) =
                voters.into_iter().partition(|(id, _)| self.silent.contains(id));
            others.retain(|(_, member)| self.is_at_listed_address(name, member));
            match others.len() {
                0 => {}
                1 => displaced.extend(silent.into_iter().map(|(id, _)| id)),
                _ if crate::mutant!("heal-joins-before-silence") => {}
                _ => admissions.retain(|change| !is_joining(change)),
            }
        }
        if !crate::mutant!("heal-joins-beside-displaced") {
            let joining = admissions.iter().filter(|change| is_joining(change)).count();
            admissions.extend(displaced.into_iter().take(joining).map(Change::Remove));
        }
        admissions
    }

    /// The learner that takes over the vote that `moved` has displaced, so that the number of voters stays odd. `planned` are the other
    /// changes of this step, whose learners are taken.
    ///
    /// The configuration does not say why a member is a learner. But an heir was added to replace `moved`, so it has a higher id. Of
    /// several, this takes the newest. A learner at the address of a renamed voter replaces that one instead.
    pub(super) fn heir(&self, moved: NodeId, planned: &[Change]) -> Option<NodeId> {
        if self.configuration.voters.len().is_multiple_of(2) {
            return None;
        }
        let is_taken = |id: NodeId| {
            planned.contains(&Change::Promote(id))
                || self.configuration.nodes.get(&id).is_some_and(|it| self.has_unlisted_voter_at(&it.address))
        };
        self.listed_learners().filter(|id| *id > moved && !is_taken(*id)).max()
    }

    /// Gives the heir the vote of a spared voter that is `overdue`: silent for so long that nobody expects its volume any more.
    ///
    /// Otherwise a listed name that never starts would keep a dead voter beside a learner, and the next failure would stop all writes.
    #[cfg(feature = "node")]
    pub(crate) fn overdue_replacement(&self, overdue: &BTreeSet<NodeId>) -> Vec<Change> {
        // That learner may be the true heir, and an older one the operator's.
        let is_catching_up = |id: &NodeId| !self.caught_up.contains(id) && !self.silent.contains(id);
        if self.configuration.learners.iter().any(is_catching_up) || crate::mutant!("heal-awaits-free-name") {
            return Vec::new();
        }
        for name in self.list.keys() {
            let Some(moved) = self.successor_named(name) else { continue };
            let Some(heir) = self.heir(moved, &[]) else { continue };
            for (id, _) in self.members_named(name) {
                if overdue.contains(&id) && self.is_spared_after_swap(id, moved) {
                    return vec![Change::Remove(id), Change::Promote(heir)];
                }
            }
        }
        Vec::new()
    }
}

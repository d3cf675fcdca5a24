//! The leader's rules after a volume was mounted in the place of another member's. Pure functions.
//!
//! Say that the volume of `c` now starts under the name `a`. Two voters then have the name `a`, and one of them is silent: it is
//! *displaced*. The name `c` is *free*, which means that no member of that name votes or has caught up. What happens next:
//!
//! | case | the leader |
//! |---|---|
//! | The two volumes were merely swapped, and the displaced one will start as `c`. | [spares](Situation::is_spared_after_swap) its voter while any listed name is free |
//! | An empty node waits at a free name. | adds it as a joining learner, and [removes a displaced voter](Situation::removals_for) in the same change |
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

    /// The displaced voters that stay only because a name is free.
    #[cfg(feature = "node")]
    pub(crate) fn spared_voters(&self) -> Vec<NodeId> {
        let mut spared = Vec::new();
        for name in self.list.keys() {
            let Some(successor) = self.successor_named(name) else { continue };
            for (id, _) in self.members_named(name) {
                if self.silent.contains(&id) && self.is_spared_after_swap(id, successor) {
                    spared.push(id);
                }
            }
        }
        spared
    }

    /// Removes one spared voter for each joining learner that `admissions` add.
    ///
    /// Otherwise the new member would vote beside the dead one, and be ready although no member may fail. Removing a silent voter
    /// never costs the quorum.
    #[cfg(feature = "node")]
    pub(crate) fn removals_for(&self, admissions: &[Change]) -> Vec<Change> {
        if crate::mutant!("heal-joins-beside-displaced") {
            return Vec::new();
        }
        let joining = admissions.iter().filter(|it| matches!(it, Change::AddLearner { joining: true, .. }));
        self.spared_voters().into_iter().take(joining.count()).map(Change::Remove).collect()
    }

    /// The learner that takes over a displaced voter's vote, so that the number of voters stays odd.
    ///
    /// The configuration does not say why a member is a learner. Only the newest member of all can be the heir, and it must have caught
    /// up. Older learners are taken for ones that the operator keeps. A learner at the address of a renamed voter replaces that one.
    pub(super) fn heir(&self) -> Option<NodeId> {
        let (&newest, member) = self.configuration.nodes.last_key_value()?;
        let is_heir = !self.configuration.voters.len().is_multiple_of(2)
            && self.listed_learners().any(|id| id == newest)
            && !self.has_unlisted_voter_at(&member.address);
        is_heir.then_some(newest)
    }

    /// Gives the heir the vote of a spared voter that is `overdue`: silent for so long that nobody expects its volume any more.
    ///
    /// Otherwise a listed name that never starts would keep a dead voter beside a learner, and the next failure would stop all writes.
    #[cfg(feature = "node")]
    pub(crate) fn overdue_replacement(&self, overdue: &BTreeSet<NodeId>) -> Vec<Change> {
        let voter = self.spared_voters().into_iter().find(|id| overdue.contains(id));
        match (voter, self.heir()) {
            (Some(voter), Some(heir)) if !crate::mutant!("heal-awaits-free-name") => {
                vec![Change::Remove(voter), Change::Promote(heir)]
            }
            _ => Vec::new(),
        }
    }
}

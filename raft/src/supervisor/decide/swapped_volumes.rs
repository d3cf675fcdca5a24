//! The leader's rules after a volume was mounted in the place of another member's. Pure functions.
//!
//! Say that the volume of `c` now starts under the name `a`. Two voters then have the name `a`, and one of them is silent: it is
//! *displaced*. The name `c` is *free*, which means that no member of that name votes or has caught up. What happens next:
//!
//! | case | the leader |
//! |---|---|
//! | The two volumes were merely swapped, and the displaced one will start as `c`. | [spares](Situation::is_spared_after_swap) its voter while any listed name is free |
//! | An empty node waits at a name without any member. | adds it as a joining learner, and stops sparing displaced voters when that has caught up |
//! | An empty `c` had become a learner before, to replace the volume that has now returned as `a`. | gives this [heir](Situation::heir) the displaced vote when no name is free any more, or [after a time limit](Situation::overdue_replacement) |
//!
//! These rules read only the configuration, the list and how the members answer. So a new leader goes on with them, though it begins
//! the time limit again.

#[cfg(feature = "node")]
use std::collections::BTreeSet;

use super::Situation;
use crate::core::{Change, NodeId};

impl Situation<'_> {
    /// Whether a silent member and the `moved` one of the same name both vote, while another listed name is free.
    ///
    /// The silent one may yet start under the free name, so the cluster must not shrink. An even number of voters may shrink, because
    /// that lowers the quorum. And a new member cannot get its vote while the silent voter counts, so that voter goes once the new member
    /// has caught up.
    pub(super) fn is_spared_after_swap(&self, silent: NodeId, moved: NodeId) -> bool {
        let voters = &self.configuration.voters;
        voters.contains(&silent)
            && voters.contains(&moved)
            && !voters.len().is_multiple_of(2)
            && self.list.keys().any(|name| self.is_free(name))
            && (self.caught_up_joiner().is_none() || crate::mutant!("displaced-blocks-joiner"))
            && !crate::mutant!("moved-voter-succeeds")
            && !crate::mutant!("heal-trusts-names")
    }

    fn is_free(&self, name: &str) -> bool {
        let holds_it = |id: &NodeId| self.configuration.voters.contains(id) || self.caught_up.contains(id);
        !self.members_named(name).iter().any(|(id, _)| holds_it(id))
    }

    /// The learner that takes over the vote that `moved` has displaced, so that the number of voters stays odd. Skips learners that
    /// `planned` already promotes.
    ///
    /// The configuration does not say why a member is a learner. But an heir was added to replace `moved`, so it has a higher id. Of
    /// several, this takes the newest. A learner at the address of a renamed voter replaces that one instead. There is no heir beside a
    /// joining learner that has caught up, because that one takes the vote.
    pub(super) fn heir(&self, moved: NodeId, planned: &[Change]) -> Option<NodeId> {
        if self.configuration.voters.len().is_multiple_of(2) || self.caught_up_joiner().is_some() {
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
        if crate::mutant!("heal-awaits-free-name") {
            return Vec::new();
        }
        for name in self.list.keys() {
            let Some(moved) = self.successor_named(name) else { continue };
            let Some(heir) = self.heir(moved, &[]) else { continue };
            if self.is_newer_learner_catching_up(heir) {
                continue;
            }
            for (id, _) in self.members_named(name) {
                if overdue.contains(&id) && self.is_spared_after_swap(id, moved) {
                    return vec![Change::Remove(id), Change::Promote(heir)];
                }
            }
        }
        Vec::new()
    }

    /// Such a learner may be the true heir, and `than` one that the operator keeps.
    #[cfg(feature = "node")]
    fn is_newer_learner_catching_up(&self, than: NodeId) -> bool {
        self.list.keys().any(|name| match self.members_named(name)[..] {
            [(id, _)] => {
                let is_catching_up = !self.caught_up.contains(&id) && !self.silent.contains(&id);
                id > than && self.configuration.learners.contains(&id) && is_catching_up
            }
            _ => false,
        })
    }
}

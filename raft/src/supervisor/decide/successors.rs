//! Gives a successor its vote even if the operator removes its predecessor first.
//!
//! A member with a new disk is added as a plain learner, and gets its vote in one step with the removal of the voter that it replaces.
//! If that voter is removed by hand meanwhile, as etcd's runbook says, the configuration no longer tells the successor from a member that
//! the operator wants as a learner. So every member remembers the successors that it has seen, in case it leads later.

use std::collections::BTreeSet;

use super::{Naming, Situation};
use crate::address::overlap;
use crate::core::{Change, Configuration, Member, NodeId};

/// What a member has seen of the replacements in its cluster.
#[derive(Default)]
pub(crate) struct Successors {
    /// The learners that were added to replace a voter.
    learners: BTreeSet<NodeId>,
    /// The configuration at the last look.
    last: Configuration,
}

impl Successors {
    /// Notes the new successors in `configuration`. Forgets those that vote or are gone, and those whose predecessor was demoted.
    pub(crate) fn observe(&mut self, configuration: &Configuration, naming: Naming) {
        // In a joint configuration, a predecessor that is being removed would look like one that was demoted.
        if configuration.is_joint() || *configuration == self.last {
            return;
        }
        let known = std::mem::take(&mut self.learners);
        for &learner in configuration.learners.difference(&configuration.joining) {
            let is_successor = match predecessor(learner, configuration, configuration, naming) {
                Some(former) => configuration.voters.contains(&former),
                None if known.contains(&learner) => true,
                // It may have replaced a successor that was lost before it voted.
                None => match self.just_replaced_by(learner, configuration, naming) {
                    Some(former) => self.last.voters.contains(&former) || known.contains(&former),
                    None => false,
                },
            };
            if is_successor && !crate::mutant!("heal-forgets-successor") {
                self.learners.insert(learner);
            }
        }
        self.last = configuration.clone();
    }

    /// The predecessor of `learner`, if that was removed and `learner` was added since the last look. If the operator has added it, as in
    /// etcd's runbook, it has no name yet, and does not count.
    fn just_replaced_by(
        &self,
        learner: NodeId,
        configuration: &Configuration,
        naming: Naming,
    ) -> Option<NodeId> {
        let name = (naming.read)(&configuration.nodes.get(&learner)?.context);
        if name.is_empty() || self.last.contains(learner) {
            return None;
        }
        predecessor(learner, configuration, &self.last, naming)
    }

    /// Promotes successors whose predecessors are gone, so that the number of voters is odd afterwards.
    ///
    /// Going from 2n to 2n + 1 voters leaves the quorum unchanged, so it is safe even if the successor is behind, silent or short of space.
    /// It should not wait for a long transfer, because a member forgets its successors when it restarts. Two more voters enlarge the
    /// quorum, so they must have caught up.
    pub(crate) fn promotions(&self, situation: &Situation<'_>) -> Vec<Change> {
        let configuration = situation.configuration;
        let mut caught_up = Vec::new();
        let mut behind = Vec::new();
        for &learner in self.learners.intersection(&configuration.learners) {
            if predecessor(learner, configuration, configuration, situation.naming).is_some() {
                continue;
            }
            if situation.caught_up.contains(&learner) {
                caught_up.push(learner);
            } else if configuration.nodes.get(&learner).is_some_and(|member| member.incarnation != 0) {
                behind.push(learner);
            }
        }
        if configuration.voters.len().is_multiple_of(2) {
            return Vec::from_iter(caught_up.first().or(behind.first()).copied().map(Change::Promote));
        }
        match caught_up[..] {
            [first, second, ..] => vec![Change::Promote(first), Change::Promote(second)],
            _ => Vec::new(),
        }
    }
}

/// Whether the leader may give `learner` the vote of another member by itself. Otherwise the learner waits for the operator.
///
/// That member has the learner's name or address. It is the newer of the two if an old learner's volume was started in its place. After a swap of
/// volumes, it is instead one of two voters with the same name.
#[must_use]
pub fn may_replace_a_voter(learner: NodeId, configuration: &Configuration, naming: Naming) -> bool {
    let Some(own) = configuration.nodes.get(&learner) else { return false };
    let voters = || configuration.voters.iter().filter_map(|id| configuration.nodes.get(id));
    let has_place_of_voter = voters().any(|voter| has_same_place(own, voter, naming));
    let mut names = BTreeSet::new();
    let mut voter_names = voters().map(|voter| (naming.read)(&voter.context));
    let has_namesakes = voter_names.any(|name| !name.is_empty() && !names.insert(name));
    (has_place_of_voter || has_namesakes) && !crate::mutant!("successor-starts-early")
}

/// Whether two members have the same name, or an address in common.
fn has_same_place(one: &Member, other: &Member, naming: Naming) -> bool {
    let name = (naming.read)(&one.context);
    let has_same_name = !name.is_empty() && (naming.read)(&other.context) == name;
    has_same_name || overlap(&one.address, &other.address)
}

/// An older member of `among` with the name or the address that `learner` has in `configuration`. A voter comes first.
fn predecessor(
    learner: NodeId,
    configuration: &Configuration,
    among: &Configuration,
    naming: Naming,
) -> Option<NodeId> {
    let own = configuration.nodes.get(&learner)?;
    let older = among.nodes.range(..learner).filter(|(_, member)| has_same_place(own, member, naming));
    older.map(|(id, _)| *id).min_by_key(|id| !among.voters.contains(id))
}

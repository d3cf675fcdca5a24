//! Gives a successor its vote even if the operator removes its predecessor first.
//!
//! A member with a new disk is added as a plain learner, and gets its vote in one step with the removal of the voter that it replaces.
//! If that voter is removed by hand meanwhile, as etcd's runbook says, the configuration no longer tells the successor from a member that
//! the operator wants as a learner. So every member remembers the successors that it has seen, in case it leads later.

use std::collections::BTreeSet;

use super::{Naming, Situation};
use crate::address::overlap;
use crate::core::{Change, Configuration, NodeId};

/// The learners that were added to replace a voter.
#[derive(Default)]
pub(crate) struct Successors(BTreeSet<NodeId>);

impl Successors {
    /// Notes the new successors in `configuration`. Forgets those that vote or are gone, and those whose predecessor was demoted.
    pub(crate) fn observe(&mut self, configuration: &Configuration, naming: Naming) {
        let known = std::mem::take(&mut self.0);
        for &learner in configuration.learners.difference(&configuration.joining) {
            let is_successor = match predecessor(configuration, naming, learner) {
                Some(former) => configuration.voters.contains(&former),
                None => known.contains(&learner) && !crate::mutant!("heal-forgets-successor"),
            };
            if is_successor {
                self.0.insert(learner);
            }
        }
    }

    /// Promotes one successor whose predecessor is gone.
    ///
    /// A member that restarts forgets its successors, so this should not wait for a long transfer. Beside an even number of voters, one
    /// more does not enlarge the majority. The successor then needs only to have started. Otherwise it must have caught up.
    pub(crate) fn promotion(&self, situation: &Situation<'_>) -> Option<Change> {
        let configuration = situation.configuration;
        let keeps_majority = configuration.voters.len().is_multiple_of(2);
        for &learner in self.0.intersection(&configuration.learners) {
            let has_started = configuration.nodes.get(&learner).is_some_and(|member| member.incarnation != 0);
            let may_vote = situation.caught_up.contains(&learner) || (keeps_majority && has_started);
            if may_vote && predecessor(configuration, situation.naming, learner).is_none() {
                return Some(Change::Promote(learner));
            }
        }
        None
    }
}

/// An older member with the name or the address of `learner`.
fn predecessor(configuration: &Configuration, naming: Naming, learner: NodeId) -> Option<NodeId> {
    let own = configuration.nodes.get(&learner)?;
    let name = (naming.read)(&own.context);
    for (&id, member) in configuration.nodes.range(..learner) {
        let has_same_name = !name.is_empty() && (naming.read)(&member.context) == name;
        if has_same_name || overlap(&member.address, &own.address) {
            return Some(id);
        }
    }
    None
}

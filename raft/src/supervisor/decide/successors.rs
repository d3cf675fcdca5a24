//! Gives a successor its vote even if the operator removes its predecessor first.
//!
//! A member with a new disk is added as a plain learner, and gets its vote in one step with the removal of the voter that it replaces.
//! If that voter is removed by hand meanwhile, as etcd's runbook says, the configuration no longer tells the successor from a member that
//! the operator wants as a learner. So every member remembers the successors that it has seen, in case it leads later.

use std::collections::BTreeSet;

use super::Naming;
use crate::address::overlap;
use crate::core::{Change, Configuration, NodeId};

/// The learners that were added to replace a voter.
#[derive(Default)]
pub(crate) struct Successors(BTreeSet<NodeId>);

impl Successors {
    /// Notes the new successors in `configuration`. Forgets those that vote or are gone, and those whose predecessor was demoted.
    pub(crate) fn observe(&mut self, configuration: &Configuration, naming: Naming) {
        if configuration.is_joint() {
            // A predecessor that is being removed would look like one that was demoted.
            return;
        }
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

    /// Promotes one successor whose predecessor is gone, if the number of voters is even.
    ///
    /// Going from 2n to 2n + 1 voters leaves the quorum unchanged, so it is safe even if the successor is behind, silent or short of space.
    /// It should not wait for a long transfer, because a member forgets its successors when it restarts.
    pub(crate) fn promotion(&self, configuration: &Configuration, naming: Naming) -> Option<Change> {
        if !configuration.voters.len().is_multiple_of(2) {
            return None;
        }
        for &learner in self.0.intersection(&configuration.learners) {
            let has_incarnation =
                configuration.nodes.get(&learner).is_some_and(|member| member.incarnation != 0);
            if has_incarnation && predecessor(configuration, naming, learner).is_none() {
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

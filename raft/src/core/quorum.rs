//! Counts majorities (rule 9).
//!
//! Every decision of Raft (a vote, a commit, a confirmed read, whether a leader may continue) needs a majority of an
//! explicit set of voters. In a joint configuration (§4.3) each half is counted separately, and both must agree; a
//! majority of the union is not enough. Only voters count, so a node that is not in the set does not count itself. A
//! configuration without voters decides nothing.
//!
//! The functions are pure. `agrees_with_the_model` compares them with a model that lists every subset.

use std::collections::BTreeSet;

use super::types::{Configuration, NodeId};

/// The state of an election.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum VoteResult {
    /// A quorum has granted its votes.
    Won,
    /// A quorum can no longer be reached.
    Lost,
    /// Neither yet.
    Pending,
}

/// The highest value that a quorum has reached; `None` without voters.
pub(super) fn reached<V: Ord>(configuration: &Configuration, value: impl Fn(NodeId) -> V) -> Option<V> {
    if crate::mutant!("union-quorum") {
        return reached_by_half(&(&configuration.voters | &configuration.voters_outgoing), &value);
    }
    let incoming = reached_by_half(&configuration.voters, &value)?;
    if !configuration.is_joint() {
        return Some(incoming);
    }
    let outgoing = reached_by_half(&configuration.voters_outgoing, &value)?;
    Some(incoming.min(outgoing))
}

/// Whether a quorum answers yes.
pub(super) fn agrees(configuration: &Configuration, yes: impl Fn(NodeId) -> bool) -> bool {
    reached(configuration, yes) == Some(true)
}

impl Configuration {
    /// Whether `nodes` include a quorum: a majority of the voters, and in a joint configuration of both halves (§4.3).
    #[must_use]
    pub fn is_quorum(&self, nodes: &BTreeSet<NodeId>) -> bool {
        agrees(self, |id| nodes.contains(&id))
    }
}

/// The state of an election, given each voter's answer.
pub(super) fn vote_result(
    configuration: &Configuration,
    vote: impl Fn(NodeId) -> Option<bool>,
) -> VoteResult {
    let granted = agrees(configuration, |id| vote(id) == Some(true));
    let possible = agrees(configuration, |id| vote(id) != Some(false));
    match (granted, possible) {
        (true, _) => VoteResult::Won,
        (false, true) => VoteResult::Pending,
        (false, false) => VoteResult::Lost,
    }
}

/// The size of a majority of `voters` voters.
#[must_use]
pub const fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// The highest value that a majority of `voters` has reached.
fn reached_by_half<V: Ord>(voters: &BTreeSet<NodeId>, value: &impl Fn(NodeId) -> V) -> Option<V> {
    let mut values: Vec<V> = voters.iter().map(|&id| value(id)).collect();
    values.sort_unstable();
    values.into_iter().nth_back(majority(voters.len()) - 1)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ids(numbers: &[u64]) -> BTreeSet<NodeId> {
        numbers.iter().copied().map(NodeId).collect()
    }

    fn joint(incoming: &[u64], outgoing: &[u64]) -> Configuration {
        Configuration { voters: ids(incoming), voters_outgoing: ids(outgoing), ..Configuration::default() }
    }

    #[test]
    fn an_empty_configuration_has_no_quorum() {
        assert_eq!(reached(&joint(&[], &[]), |id| id.0), None);
        assert!(!agrees(&joint(&[], &[]), |_| true));
        assert_eq!(vote_result(&joint(&[], &[]), |_| Some(true)), VoteResult::Lost);
    }

    #[test]
    fn a_joint_quorum_is_not_a_majority_of_the_union() {
        // n1 n2 n3 are a majority of the five in the union, and of the new half, but only one of the old half.
        let configuration = joint(&[1, 2, 3], &[3, 4, 5]);
        assert!(!agrees(&configuration, |id| id.0 <= 3));
        assert!(agrees(&configuration, |id| id.0 <= 4));
    }

    /// The model: a quorum is any set of nodes with a strict majority of each half that is not empty.
    fn is_quorum(configuration: &Configuration, set: &BTreeSet<NodeId>) -> bool {
        let majority_of = |half: &BTreeSet<NodeId>| half.intersection(set).count() * 2 > half.len();
        majority_of(&configuration.voters)
            && (configuration.voters_outgoing.is_empty() || majority_of(&configuration.voters_outgoing))
    }

    fn subsets() -> impl Iterator<Item = BTreeSet<NodeId>> {
        (0u32..1 << 7).map(|bits| (1..=7).filter(|n| bits >> (n - 1) & 1 == 1).map(NodeId).collect())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn agrees_with_the_model(
            incoming in prop::collection::btree_set((1u64..=7).prop_map(NodeId), 0..=7),
            outgoing in prop::collection::btree_set((1u64..=7).prop_map(NodeId), 0..=5),
            values in prop::collection::vec(0u64..6, 7),
            votes in prop::collection::vec(prop::option::of(any::<bool>()), 7),
        ) {
            let configuration =
                Configuration { voters: incoming, voters_outgoing: outgoing, ..Configuration::default() };
            let value = |id: NodeId| values[id.0 as usize - 1];
            let vote = |id: NodeId| votes[id.0 as usize - 1];

            for set in subsets() {
                prop_assert_eq!(configuration.is_quorum(&set), is_quorum(&configuration, &set));
            }
            let model_reached = subsets()
                .filter(|set| is_quorum(&configuration, set))
                .filter_map(|set| {
                    let counted = set.iter().filter(|id| configuration.is_voter(**id));
                    counted.map(|&id| value(id)).min()
                })
                .max();
            prop_assert_eq!(reached(&configuration, value), model_reached);

            let those = |wanted: &dyn Fn(Option<bool>) -> bool| -> BTreeSet<NodeId> {
                configuration.members().into_iter().filter(|id| wanted(vote(*id))).collect()
            };
            let model_result = if is_quorum(&configuration, &those(&|v| v == Some(true))) {
                VoteResult::Won
            } else if is_quorum(&configuration, &those(&|v| v != Some(false))) {
                VoteResult::Pending
            } else {
                VoteResult::Lost
            };
            prop_assert_eq!(vote_result(&configuration, vote), model_result);
        }
    }
}

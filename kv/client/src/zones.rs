//! Says whether a cluster would survive the loss of each zone.

use std::collections::{BTreeMap, BTreeSet};

use raft::core::NodeId;

use crate::dry_run::QuorumState;

/// The voters of one zone.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Zone {
    /// Its name, which may contain any character.
    pub name: String,
    /// Its voters.
    pub voters: BTreeSet<NodeId>,
    /// Whether a quorum would still answer without them. `None` if that depends on where the voters without a zone are.
    pub is_loss_survived: Option<bool>,
}

/// The zones that have voters, by name. `named` has the zone of each member that has told it.
#[must_use]
pub fn zones(quorum: &QuorumState, named: &BTreeMap<NodeId, String>) -> Vec<Zone> {
    let mut zones: BTreeMap<&String, BTreeSet<NodeId>> = BTreeMap::new();
    for (id, name) in
        named.iter().filter(|(id, _)| quorum.voters.contains(id) || quorum.outgoing.contains(id))
    {
        zones.entry(name).or_default().insert(*id);
    }
    let has_quorum = |is_left: &dyn Fn(&NodeId) -> bool| {
        let answering = quorum.answering.iter().copied().filter(is_left).collect();
        QuorumState { answering, ..quorum.clone() }.may_fail().is_some()
    };
    let zone = |(name, voters): (&String, BTreeSet<NodeId>)| {
        let at_best = has_quorum(&|id| !voters.contains(id));
        let at_worst = has_quorum(&|id| !voters.contains(id) && named.contains_key(id));
        Zone { name: name.clone(), voters, is_loss_survived: (at_best == at_worst).then_some(at_best) }
    };
    zones.into_iter().map(zone).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is the zone of a voter: upper case if it does not answer, and `-` for none.
    fn survived(voters: &str, outgoing: &[u64]) -> Vec<Option<bool>> {
        let voters = || (1..).map(NodeId).zip(voters.chars());
        let quorum = QuorumState {
            voters: voters().map(|(id, _)| id).collect(),
            outgoing: outgoing.iter().copied().map(NodeId).collect(),
            answering: voters().filter(|(_, zone)| !zone.is_uppercase()).map(|(id, _)| id).collect(),
        };
        let named =
            voters().filter(|(_, zone)| *zone != '-').map(|(id, zone)| (id, zone.to_lowercase().collect()));
        zones(&quorum, &named.collect()).into_iter().map(|zone| zone.is_loss_survived).collect()
    }

    #[test]
    fn a_loss_is_survived_if_a_quorum_answers_elsewhere() {
        let (yes, no) = (Some(true), Some(false));
        assert_eq!(survived("aabbc", &[]), [yes, yes, yes]);
        assert_eq!(survived("aab", &[]), [no, yes]);
        assert_eq!(survived("aabb", &[]), [no, no]);
        assert_eq!(survived("aabbC", &[]), [no, no, yes]);
        assert_eq!(survived("abc", &[1, 2]), [no, no, yes], "both halves need a majority");
        assert_eq!(survived("ab-", &[]), [None, None]);
        assert_eq!(survived("aa-", &[]), [no]);
        assert_eq!(survived("---", &[]), []);
    }
}

//! Tells an only voter that has moved from one that runs from a copy of its directory.
//!
//! Both start at another address than the one in their configuration, and no other member can tell them which they are. So they ask at
//! that *recorded address*. If the same member still answers there, that is the *original*, and it stays. Either directory may have been
//! recovered since the copy was made, so the original can be in another cluster.

use super::{Cause, Conflict, ProbedPeer, Twin, TwinVerdict, start_beside};
use crate::core::NodeId;
use crate::lineage::supersedes;

/// The only voter that asks.
#[derive(Clone, Copy)]
pub(crate) struct OnlyVoter {
    pub(crate) id: NodeId,
    pub(crate) cluster: u128,
    /// The cluster from which its own was recovered.
    pub(crate) parent: Option<u128>,
}

/// `peer` has answered a probe at the recorded address, and may be this very process. `twins` are other processes.
///
/// An original that serves nobody only refuses the start: it has no leader, or its recovery has not been accepted yet.
pub(crate) fn beside_original(own: OnlyVoter, peer: &ProbedPeer, twins: &[Twin]) -> TwinVerdict {
    let Some(its_cluster) = peer.cluster else { return TwinVerdict::Start };
    let refuse = TwinVerdict::Refuse { address: peer.address.clone() };
    let halt = |cause| TwinVerdict::Halt(Conflict::of(cause, its_cluster, &[peer]));

    if its_cluster == own.cluster {
        return if peer.is_recovering { refuse } else { start_beside(twins, own.cluster) };
    }
    // The original was recovered.
    if peer.replaces(own.cluster) {
        return if peer.is_recovering { refuse } else { halt(Cause::Replaced) };
    }
    // This directory was recovered, and the original maybe too. Another old member at that address is no original, and will be fenced.
    // Each recovery moves a cluster's id forward, so of any two relatives one supersedes the other.
    let is_related = supersedes(own.cluster, its_cluster) || supersedes(its_cluster, own.cluster);
    if !is_related || peer.id != own.id {
        return TwinVerdict::Start;
    }
    let cause = if own.parent == Some(its_cluster) { Cause::NotLost } else { Cause::SecondCluster };
    if peer.has_leader && !peer.is_recovering { halt(cause) } else { refuse }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lineage::child;
    use crate::supervisor::decide::Parent;

    const FIRST: u128 = 7;

    fn peer(cluster: u128, has_leader: bool) -> ProbedPeer {
        let parent = (cluster != FIRST).then_some(Parent { cluster: FIRST, kept: Default::default() });
        ProbedPeer { has_leader, parent, ..ProbedPeer::new("a".to_owned(), NodeId(1), Some(cluster)) }
    }

    fn verdict(own_cluster: u128, peer: &ProbedPeer) -> String {
        let parent = (own_cluster != FIRST).then_some(FIRST);
        match beside_original(OnlyVoter { id: NodeId(1), cluster: own_cluster, parent }, peer, &[]) {
            TwinVerdict::Start => "start".to_owned(),
            TwinVerdict::Refuse { .. } => "refuse".to_owned(),
            TwinVerdict::Halt(conflict) => format!("{:?}", conflict.cause),
        }
    }

    #[test]
    fn no_copy_starts_beside_its_original_whichever_was_recovered() {
        let [one, other] = [child(FIRST, 1), child(FIRST, 2)];
        assert_eq!(verdict(FIRST, &peer(one, true)), "Replaced");
        assert_eq!(verdict(one, &peer(FIRST, true)), "NotLost");
        assert_eq!(verdict(one, &peer(FIRST, false)), "refuse");
        assert_eq!(verdict(one, &peer(other, true)), "SecondCluster");
        assert_eq!(verdict(other, &peer(one, true)), "SecondCluster");
        for (own, its) in [(FIRST, FIRST), (FIRST, one), (one, FIRST), (one, other)] {
            assert_eq!(verdict(own, &ProbedPeer { is_recovering: true, ..peer(its, false) }), "refuse");
        }
    }

    #[test]
    fn a_copy_that_was_recovered_twice_halts_too() {
        let parent = child(FIRST, 1);
        let own = OnlyVoter { id: NodeId(1), cluster: child(parent, 2), parent: Some(parent) };
        for original in [FIRST, child(FIRST, 3), child(FIRST, 4), child(FIRST, 5)] {
            assert!(matches!(beside_original(own, &peer(original, true), &[]), TwinVerdict::Halt(_)));
        }
    }

    #[test]
    fn a_member_that_has_moved_starts_whoever_else_has_its_old_address() {
        let recovered = child(FIRST, 1);
        assert_eq!(verdict(FIRST, &peer(FIRST, true)), "start", "the address leads to the member itself");
        assert_eq!(verdict(recovered, &ProbedPeer { id: NodeId(2), ..peer(FIRST, false) }), "start");
        for own in [FIRST, recovered] {
            assert_eq!(verdict(own, &ProbedPeer { parent: None, ..peer(FIRST + 1, true) }), "start");
        }
    }
}

//! What a member with data does: it serves, quarantines its files to join as a new member, or halts.
//!
//! Its disk may have the only copy of an acknowledged write. So the files are quarantined only if a cluster is known to have all of its
//! writes. In any other dispute, the member halts with its files in place, and a person decides.

use super::StartOptions;
use super::view::{Halt, LoneWrites};
use super::{
    Cause, Conflict, LifeCycle, LocalState, MemberState, Objection, Phase, ProbedPeer, Step, View,
    split_brain,
};
use crate::mutant;

impl LifeCycle {
    pub(super) fn with_data(&self, own: &MemberState, view: &View) -> Step {
        if matches!(own.halt(), Some(Halt::ForGood)) {
            return Step::Stay;
        }
        if !self.options.allows(own.cluster) {
            return Step::Stop(Conflict::of(Cause::NotWanted, own.cluster, &[]));
        }
        let is_listed = view.list.contains_key(&self.options.name);
        let step = match own.phase {
            Phase::Running { .. } => while_running(own, view, &self.options),
            Phase::Left { .. } if !is_listed => Step::Exit,
            Phase::Starting | Phase::Left { .. } => while_stopped(own, view, &self.options),
        };
        if self.options.heals { step } else { without_healing(step, own) }
    }
}

/// Without self-healing, a member halts by the same rules, but only the operator moves its files. So a member that was removed, or whose
/// cluster a recovery has replaced, ends.
fn without_healing(step: Step, own: &MemberState) -> Step {
    match step {
        Step::SetAside | Step::Serve | Step::AwaitProof if matches!(own.phase, Phase::Left { .. }) => {
            Step::Exit
        }
        Step::SetAside if own.halt().is_some() => Step::Stay,
        // It starts only to be refused. Those who have just answered reject its connections as *removed*, so it serves nothing. Its node
        // then stops, and the first arm ends the process. An only voter connects to nobody, and halts by `outdated_only_voter`.
        Step::SetAside | Step::AwaitProof => Step::Serve,
        step => step,
    }
}

/// A member that a recovery has fenced may end with its files in place. It needs a halt marker then, or the old members would form
/// their majority again whenever the recovered one is down.
pub(crate) fn fence_to_remember(view: &View, step: &Step) -> Option<Conflict> {
    let (LocalState::Member(own), Step::Exit) = (&view.own, step) else { return None };
    let successors = successors(own, view);
    let cluster = successors.first()?.cluster?;
    (!mutant!("fence-forgotten")).then(|| Conflict::of(Cause::Fenced, cluster, &successors))
}

/// The log of a running member still grows. So it first stops, and only then compares its log with the other side.
fn while_running(own: &MemberState, view: &View, options: &StartOptions) -> Step {
    if is_removed(own, view) || !successors(own, view).is_empty() {
        return Step::Leave;
    }
    split_brain::second_cluster(own, view, options).map_or(Step::Serve, Step::Stop)
}

fn while_stopped(own: &MemberState, view: &View, options: &StartOptions) -> Step {
    let is_listed = view.list.contains_key(&options.name);
    if has_diverged(view) {
        return Step::Stop(Conflict::of(Cause::OtherHistory, own.cluster, &[]));
    }
    let successors = successors(own, view);
    if (is_removed(own, view) && is_listed) || has_recovery_kept_all(&successors) {
        return Step::SetAside;
    }
    let opponents = remaining_opponents(own, view, options);
    if let Some(mut conflict) = writes_that_a_recovery_lacks(own, &successors) {
        // The new marker replaces the old one, and must not forget those who are silent now.
        for address in opponents {
            if !conflict.addresses.contains(address) && !mutant!("halt-forgets-silent") {
                conflict.addresses.push(address.clone());
            }
        }
        return Step::Stop(conflict);
    }
    if !opponents.is_empty() && !mutant!("conflict-forgotten") {
        return Step::Stay;
    }
    if let Some(conflict) = split_brain::before_start(own, view, options)
        && !mutant!("start-asks-nobody")
    {
        return Step::Stop(conflict);
    }
    if let Some(objection) = unchecked_recovery(own, view) {
        return Step::Refuse { objection, is_shared: false };
    }
    if is_listed && view.sights.iter().any(is_removal_unproven) && !mutant!("doubted-removal-serves") {
        return Step::AwaitProof;
    }
    Step::Serve
}

/// The old majority may have returned between a recovery and its first start. With a wrong certificate, this member would not see that.
/// A rejection at this member's own former address does not count, because a stranger may have that address now.
fn unchecked_recovery(own: &MemberState, view: &View) -> Option<Objection> {
    let (address, error) = view.rejections.first_key_value()?;
    own.is_unstarted_recovery()
        .then(|| Objection::Unidentified { address: address.clone(), error: error.clone() })
}

/// Only a committed configuration removes a member. Silence proves nothing: the others may be gone, with their copies of its writes.
fn is_removed(own: &MemberState, view: &View) -> bool {
    let confirms = |peer: &ProbedPeer| {
        peer.cluster == Some(own.cluster) && peer.says_removed && !is_removal_unproven(peer)
    };
    own.phase == (Phase::Left { is_removed: true })
        || view.sights.iter().any(confirms)
        || (view.sights.is_empty() && own.phase != Phase::Starting && mutant!("heal-alone"))
}

/// A peer that has committed less than this member may only lag. But its cluster may also have forgotten this member's writes, and be
/// too short yet to [show that](has_diverged). So the member neither quarantines nor halts. It starts no node either, which would only be refused.
fn is_removal_unproven(peer: &ProbedPeer) -> bool {
    peer.has_committed_less && !mutant!("shorter-history-removes")
}

/// If the disk of another member was put back to an earlier state, the cluster may have forgotten entries that this member has
/// committed. Its removal then does not mean that the cluster has its writes.
fn has_diverged(view: &View) -> bool {
    view.sights.iter().any(|peer| peer.has_other_history || may_lack_lone_writes(view, peer))
}

/// A member that has joined by a snapshot has no checksums of the entries in it. So one member's proof counts for its whole cluster.
fn may_lack_lone_writes(view: &View, peer: &ProbedPeer) -> bool {
    let confirms =
        |other: &ProbedPeer| other.cluster == peer.cluster && other.lone_writes == LoneWrites::Confirmed;
    peer.lone_writes == LoneWrites::Unconfirmed && !view.sights.iter().any(confirms)
}

/// Whether the peer's cluster was recovered from `cluster`, directly or in several steps. A peer that is about to recover again
/// serves nobody, and may yet be refused because `cluster` works.
pub(crate) fn has_replaced(peer: &ProbedPeer, cluster: u128) -> bool {
    let serves = !peer.is_recovering || mutant!("claimant-fences");
    serves && peer.replaces(cluster)
}

fn successors<'a>(own: &MemberState, view: &'a View) -> Vec<&'a ProbedPeer> {
    view.sights.iter().filter(|peer| has_replaced(peer, own.cluster)).collect()
}

/// A volume from before a recovery is not needed if the recovery has kept every write in its log.
fn has_recovery_kept_all(successors: &[&ProbedPeer]) -> bool {
    successors.iter().any(|peer| peer.contains_own || mutant!("heal-discards-writes"))
}

/// The operator may have recovered from a member that was behind. This one then has the writes that are missing there.
fn writes_that_a_recovery_lacks(own: &MemberState, successors: &[&ProbedPeer]) -> Option<Conflict> {
    let kept = |peer: &ProbedPeer| {
        peer.parent.filter(|parent| parent.cluster == own.cluster).map(|parent| parent.kept)
    };
    let newest = successors.iter().max_by_key(|peer| kept(peer))?;
    let cause = kept(newest).map_or(Cause::Replaced, |kept| Cause::LaterWrites { kept });
    Some(Conflict::of(cause, newest.cluster?, successors))
}

/// A member that has halted is restarted again and again, and the other side may just be silent then. So it serves again only when
/// each node of that side answers that it is empty, or has joined this member's cluster. The halt also ends, by a quarantine, once
/// a cluster has all of this member's writes.
///
/// Without self-healing, only the operator ends it. Such a node may just have the wrong volume, or none.
fn remaining_opponents<'a>(own: &'a MemberState, view: &View, options: &StartOptions) -> Vec<&'a String> {
    let Some(Halt::Until(other_side)) = own.halt() else { return Vec::new() };
    if !options.heals && !mutant!("empty-node-ends-halt") {
        return other_side.iter().collect();
    }
    let has_given_way = |address: &String| {
        let mut there = view.sights.iter().filter(|peer| peer.address == *address);
        there.any(|peer| peer.is_empty || peer.cluster == Some(own.cluster))
    };
    other_side.iter().filter(|address| !has_given_way(address)).collect()
}

//! The check before a recovery, which makes one member the only voter of a new cluster.
//!
//! A recovery beside a living majority would lose that majority's later writes. Two at once would be a split brain. So the member
//! probes the others for several rounds, and meanwhile answers that it is about to recover. Such a member is a *claimant*.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::{LifeCycle, Objection, ProbedPeer, RecoveryClaim, Step, View};
use crate::core::{LogId, NodeId};
use crate::lineage::supersedes;
use crate::mutant;

impl LifeCycle {
    pub(super) fn before_recovery(&mut self, own: &RecoveryClaim, view: &View) -> Step {
        let is_other_member =
            |peer: &&ProbedPeer| peer.cluster == Some(own.cluster) && !own.survivors.contains(&peer.id);
        let members: Vec<&ProbedPeer> = view.sights.iter().filter(is_other_member).collect();
        let mut claimants = members.clone();
        claimants.retain(|peer| peer.is_recovering && !mutant!("recover-deaf"));
        self.has_met_claimant |= !claimants.is_empty();
        if mutant!("recover-forgets") {
            self.met_members.clear();
        }
        self.met_members.extend(members.iter().map(|peer| peer.id));
        self.met_ancestors.extend(ancestors(own, view).map(|peer| peer.id));
        self.note_better_survivors(own, &members);
        self.rejections.extend(view.rejections.clone());
        for peer in &view.sights {
            self.rejections.remove(&peer.address);
        }

        if let Some(objection) = running_twin(view) {
            return Step::Refuse { objection, is_shared: false };
        }
        if let Some(objection) = already_recovered(own, view) {
            if is_successor_forced_too(own, view) {
                return Step::Refuse { objection, is_shared: true };
            }
            return self.refuse_or_linger(objection);
        }
        if let Some(objection) = self.living_majority(own) {
            // A claimant that still reads its files has probed nobody yet, and must find this member when it does.
            if claimants.iter().any(|peer| peer.last.is_none()) {
                self.rounds_waited = 0;
            }
            return self.refuse_or_linger(objection);
        }
        if let Some(objection) = self.returned_ancestor() {
            return self.refuse_or_linger(objection);
        }
        if let Some(objection) = better_claimant(own, &claimants) {
            return self.refuse_or_linger(objection);
        }
        if !claimants.is_empty() {
            // A worse claimant gives way when it sees this one. But it may have decided before this one answered, and be recovering.
            self.rounds_waited = 0;
            return Step::Listen;
        }
        if let Some(objection) = self.living_leader(own, &members, view) {
            return self.refuse_or_linger(objection);
        }
        if let Some(objection) = self.better_survivor() {
            return self.refuse_or_linger(objection);
        }
        if let Some(objection) = self.unidentified_node() {
            return self.refuse_or_linger(objection);
        }
        if self.is_called_from_elsewhere(view) {
            return self.refuse_or_linger(Objection::Called);
        }
        // An only voter waits too. Its disk may be from before the others joined, and then only their calls show them.
        if self.is_quiet() { Step::Recover } else { Step::Listen }
    }

    /// The survivors and those that have answered can elect a leader, so no recovery is needed.
    fn living_majority(&self, own: &RecoveryClaim) -> Option<Objection> {
        let living = &self.met_members | &own.survivors;
        let has_majority = |voters: &BTreeSet<NodeId>| {
            voters.is_empty() || voters.intersection(&living).count() > voters.len() / 2
        };
        let known_voters_are_majority = own.voters.iter().all(has_majority);

        // An old volume does not know the ids of today's voters. So unknown members count too.
        let half = own.voters.iter().map(BTreeSet::len).max().unwrap_or(0) / 2;
        let others_are_majority = self.met_members.difference(&own.learners).count() > half;

        // An id above all known voters may be the successor of one, and then completes a majority with the survivors. In a joint
        // configuration, one of the two sets is enough: another member may have left it, and have later writes that a recovery would lose.
        let newest_voter = own.voters.iter().flatten().max();
        let is_voter_or_newer =
            |id: &&NodeId| Some(*id) > newest_voter || own.voters.iter().any(|set| set.contains(id));
        let successors_complete_majority =
            living.difference(&own.learners).filter(is_voter_or_newer).count() > half;

        let may_be_majority =
            (others_are_majority || successors_complete_majority) && !mutant!("recover-counts-ids");
        let is_needless = !self.met_members.is_empty() && (known_voters_are_majority || may_be_majority);
        is_needless.then_some(Objection::Majority { members: living })
    }

    /// This member was recovered before, and members of its old cluster have returned. They may not have elected a leader yet, and this
    /// member does not know their configuration any more. So two of them count as a majority, which the recovery would stop.
    fn returned_ancestor(&self) -> Option<Objection> {
        let may_be_majority = self.met_ancestors.len() > 1 && !mutant!("leaderless-ancestors-ignored");
        may_be_majority.then(|| Objection::OldCluster { members: self.met_ancestors.clone() })
    }

    /// A member with a leader proves a majority, even one that this member cannot reach. That counts only in the last round, because
    /// a member still knows its leader for a moment after the majority is lost.
    ///
    /// The same holds for the cluster from which this member was recovered before. Its majority may have returned since.
    fn living_leader(&self, own: &RecoveryClaim, members: &[&ProbedPeer], view: &View) -> Option<Objection> {
        let led = members.iter().copied().chain(ancestors(own, view)).find(|peer| peer.has_leader)?;
        let counts = self.is_quiet() && !mutant!("recover-counts-ids");
        counts.then(|| Objection::Led { member: led.id, address: led.address.clone() })
    }

    /// Do not recover from a stale survivor while one with a newer log runs: its later writes would be lost. That happens if two of five
    /// members are left, and one of them was down before the others were lost. The verdict waits for the last round, because a majority is the better reason.
    fn better_survivor(&self) -> Option<Objection> {
        let (_, member, address) = self.best_survivor.clone()?;
        self.is_quiet().then_some(Objection::SurvivorAhead { member, address })
    }

    /// It is remembered, because it may be restarting in the last round.
    fn note_better_survivors(&mut self, own: &RecoveryClaim, members: &[&ProbedPeer]) {
        // A damaged member claims no entry, although it may have the newest ones. It is refused for its damage instead.
        if own.last == LogId::ZERO || mutant!("stale-survivor-recovers") {
            return;
        }
        for peer in members.iter().filter(|peer| !peer.is_recovering) {
            if let Some(last) = peer.last
                && last > own.last
            {
                self.best_survivor =
                    self.best_survivor.take().max(Some((last, peer.id, peer.address.clone())));
            }
        }
    }

    /// With a wrong certificate, or none, this member hears nothing from a majority that works. So a rejected handshake is not silence.
    /// It is remembered, like an answer, because that node may only be restarting. The verdict waits for the last round, in case it answers.
    fn unidentified_node(&self) -> Option<Objection> {
        let (address, error) = self.rejections.first_key_value()?;
        self.is_quiet().then(|| Objection::Unidentified { address: address.clone(), error: error.clone() })
    }

    /// The others may have moved to new addresses while this member was down. Then only their calls show that they work.
    fn is_called_from_elsewhere(&self, view: &View) -> bool {
        let may_know_caller =
            !self.met_members.is_empty() || view.sights.iter().any(|peer| peer.cluster.is_some());
        view.is_called && !may_know_caller && self.is_quiet()
    }

    /// A forced claimant that is refused exits, unless it has met another one. If all members are forced at once, none must exit, because
    /// the majority needs them. So this one keeps answering until the others have had time to meet it.
    fn refuse_or_linger(&self, objection: Objection) -> Step {
        if self.has_met_claimant && !self.is_quiet() {
            return Step::Listen;
        }
        Step::Refuse { objection, is_shared: self.has_met_claimant }
    }
}

/// The members of the clusters from which this member's was recovered.
fn ancestors<'a>(own: &'a RecoveryClaim, view: &'a View) -> impl Iterator<Item = &'a ProbedPeer> {
    view.sights.iter().filter(|peer| {
        peer.cluster.is_some_and(|its| supersedes(own.cluster, its)) && !mutant!("recover-ignores-parent")
    })
}

/// The operator has copied a survivor to all machines, and forces each. That would give several clusters. The twin may not have seen this
/// member and may be recovering already, so this one is refused at once instead of lingering.
fn running_twin(view: &View) -> Option<Objection> {
    let address = view.twin.clone()?;
    (!mutant!("forced-copies-recover")).then_some(Objection::Twin { address })
}

/// A second recovery of the same cluster would lack the writes since the first.
fn already_recovered(own: &RecoveryClaim, view: &View) -> Option<Objection> {
    let successor = view.sights.iter().find(|peer| peer.replaces(own.cluster))?;
    Some(Objection::Recovered { member: successor.id, address: successor.address.clone() })
}

/// The other side of `returned_ancestor`: the recovered member may be refused, so this one must not exit.
fn is_successor_forced_too(own: &RecoveryClaim, view: &View) -> bool {
    view.sights.iter().filter(|peer| peer.replaces(own.cluster)).all(|peer| peer.is_recovering)
}

/// Of several claimants, the one with the most up-to-date log loses the fewest writes. The lower id breaks a tie.
fn better_claimant(own: &RecoveryClaim, claimants: &[&ProbedPeer]) -> Option<Objection> {
    let own_rank = (Some(own.last), Reverse(own.survivors.first().copied()));
    let better = claimants.iter().find(|peer| (peer.last, Reverse(Some(peer.id))) > own_rank)?;
    Some(Objection::MoreUpToDate { member: better.id, address: better.address.clone() })
}

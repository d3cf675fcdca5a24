//! What follows if a restore has named the founders of its cluster, as `etcdutl snapshot restore` does.

use super::first_start::DiskState;
use super::view::{List, ProbedPeer};
use crate::address::overlap;
use crate::mutant;

/// The first start after such a restore.
#[derive(Clone, Debug)]
pub struct NamedRestore {
    /// The member's name in `listed`.
    pub own_name: String,
    /// The members that the restore has named.
    pub named: List,
    /// The members in the server's own settings.
    pub listed: List,
    /// Whether `listed` comes from a file, and not from a flag.
    pub has_list_file: bool,
    /// Whether self-healing is on.
    pub heals: bool,
}

/// Who bootstraps the restored cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Founders {
    /// This member. It keeps its list, and self-healing adds the others.
    JoinedByListed,
    /// This member. It ignores its list.
    OnlyItself,
    /// The named members.
    Named {
        /// Whether they stand for the list from then on.
        replace_list: bool,
    },
}

impl NamedRestore {
    /// Who bootstraps the cluster.
    ///
    /// A flag that lacks a named member is out of date, and self-healing would remove that member. A file can be corrected.
    #[must_use]
    pub fn founders(&self) -> Founders {
        let is_outdated = self.named.iter().any(|(name, address)| self.listed.get(name) != Some(address));
        match self.named.len() {
            1 if self.heals => Founders::JoinedByListed,
            1 => Founders::OnlyItself,
            _ => Founders::Named { replace_list: is_outdated && !self.has_list_file },
        }
    }

    /// The listed members that the bootstrap does not probe.
    #[must_use]
    pub fn left_out(&self) -> LeftOut {
        let mut others = self.listed.clone();
        match self.founders() {
            Founders::JoinedByListed => others.clear(),
            Founders::OnlyItself => others.retain(|name, _| *name != self.own_name),
            // A restore may give a member another name.
            Founders::Named { .. } => others.retain(|name, address| {
                !self.named.contains_key(name) && !self.named.values().any(|named| overlap(named, address))
            }),
        }
        LeftOut { addresses: others.into_values().collect(), is_current: self.heals || self.has_list_file }
    }
}

/// The listed members that a restore has not named. The bootstrap does not ask them, and they may still have the old cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeftOut {
    /// Their addresses for peers.
    pub addresses: Vec<String>,
    /// Whether the operator keeps that list up to date. etcd's flag only describes the day on which the member first started.
    pub is_current: bool,
}

impl LeftOut {
    /// Whom a start probes. The old cluster may return at any time until this founder has its own.
    pub(crate) fn to_probe(&self, disk: DiskState) -> &[String] {
        if disk.is_member() || mutant!("left-out-unprobed") { &[] } else { &self.addresses }
    }

    /// Once a founder has announced itself, the other `founders` can form the restored cluster, and a left-out member can join that.
    pub(crate) fn has_joined_founders(peer: &ProbedPeer, founders: &[ProbedPeer]) -> bool {
        peer.cluster.is_some() && founders.iter().any(|founder| founder.cluster == peer.cluster)
    }

    /// A restored cluster does not begin beside one that works. A member without a leader may yet regain its majority, but counts only
    /// if the list is current: etcd's runbooks restore while such members still run. A forced start that has passed its own
    /// pre-flight check goes on.
    ///
    /// It also counts if the last start `was_refused`. Otherwise systemd would repeat that start until it meets an election.
    pub(crate) const fn forbids_bootstrap(
        &self,
        peer: &ProbedPeer,
        is_forced_alone: bool,
        was_refused: bool,
    ) -> bool {
        !is_forced_alone && (peer.has_leader || ((self.is_current || was_refused) && peer.cluster.is_some()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_founder_that_has_waited_tells_the_old_cluster_from_its_own() {
        let empty = ProbedPeer::new(String::new(), super::super::NO_ID, None);
        let led = ProbedPeer { cluster: Some(7), has_leader: true, ..empty.clone() };
        assert!(!LeftOut::has_joined_founders(&led, std::slice::from_ref(&empty)));
        assert!(LeftOut::has_joined_founders(&led, &[empty, led.clone()]));
    }

    #[test]
    fn a_left_out_member_without_a_leader_forbids_a_restore_by_a_current_list_or_after_a_refusal() {
        let empty = ProbedPeer::new(String::new(), super::super::NO_ID, None);
        let member = ProbedPeer { cluster: Some(7), ..empty.clone() };
        let led = ProbedPeer { has_leader: true, ..member.clone() };
        for is_current in [false, true] {
            let left_out = LeftOut { addresses: Vec::new(), is_current };
            let forbids = [&empty, &member, &led].map(|peer| left_out.forbids_bootstrap(peer, false, false));
            assert_eq!(forbids, [false, is_current, true]);
            assert!(!left_out.forbids_bootstrap(&member, true, false));
            assert!(left_out.forbids_bootstrap(&member, false, true));
        }
    }
}

//! Which membership changes bring a configuration closer to the list. Pure functions.
//!
//! A member that answers is never removed, so healing cannot lower the number of voters that answer. Members without a name
//! are left alone.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::List;
use crate::address::{overlap, split};
use crate::core::{Change, Configuration, Member, NodeId};
use crate::lineage::supersedes;
use crate::transport::Probe;

/// How a program keeps a name in the context of a member.
#[derive(Clone, Copy)]
pub struct Naming {
    /// The name in a context; empty if it has none.
    pub read: fn(&Bytes) -> String,
    /// A context with only this name.
    pub write: fn(&str) -> Bytes,
}

/// What the leader knows.
pub struct Situation<'a> {
    /// Its committed configuration.
    pub configuration: &'a Configuration,
    /// The operator's list.
    pub list: &'a List,
    /// How members are named.
    pub naming: Naming,
    /// The members that have not answered for long.
    pub silent: BTreeSet<NodeId>,
    /// The members that answer and have the log, including the leader.
    pub caught_up: BTreeSet<NodeId>,
}

impl Situation<'_> {
    /// The name under which a member counts; empty if it has none. That is its own, with two exceptions that take the name listed for its
    /// address: a member that `etcdctl member add` has announced has only an address, and one may have a copied name.
    fn name_of(&self, member: &Member) -> String {
        let own = (self.naming.read)(&member.context);
        let is_by_address = (own.is_empty() && member.incarnation == 0)
            || (self.has_copied_name(member, &own) && !crate::mutant!("heal-trusts-names"));
        let listed = self.list.iter().find(|(_, listed)| is_by_address && overlap(listed, &member.address));
        listed.map_or(own, |(name, _)| name.clone())
    }

    /// Whether the member's name is listed at another address, where a voter or a joining learner has it too, as after a copied
    /// command line.
    ///
    /// Without that namesake, the member is moving. Under the name of its address it would seem to have a successor, or to be one, and an
    /// intact member would be removed.
    fn has_copied_name(&self, member: &Member, name: &str) -> bool {
        let Some(listed) = self.list.get(name).filter(|listed| !overlap(listed, &member.address)) else {
            return false;
        };
        let is_namesake = |(id, other): (&NodeId, &Member)| {
            self.is_to_vote(*id)
                && overlap(listed, &other.address)
                && (self.naming.read)(&other.context) == name
        };
        self.configuration.nodes.iter().any(is_namesake) || crate::mutant!("moved-voter-succeeds")
    }

    /// The members that count under this name, oldest first.
    pub(super) fn members_named(&self, name: &str) -> Vec<(NodeId, &Member)> {
        let members = self.configuration.nodes.iter().map(|(id, member)| (*id, member));
        members.filter(|(_, member)| self.name_of(member) == name).collect()
    }

    /// Whether the member votes, or will when it has caught up.
    fn is_to_vote(&self, id: NodeId) -> bool {
        self.configuration.voters.contains(&id) || self.configuration.joining.contains(&id)
    }

    /// Removes silent members that have a successor or are not listed. A successor takes over the vote.
    #[must_use]
    pub fn removals(&self) -> Vec<Change> {
        let names = self.configuration.nodes.values().map(|member| self.name_of(member));
        let names: BTreeSet<String> = names.filter(|name| !name.is_empty()).collect();
        let mut changes = Vec::new();
        for name in names {
            let members = self.members_named(&name);
            let successor = self.successor_named(&name);
            let ids = members.iter().map(|(id, _)| *id);
            let is_listed = self.list.contains_key(&name);
            if successor.is_none() && is_listed && !crate::mutant!("heal-removes-listed") {
                continue;
            }
            // Keep an unlisted dead voter while its successor catches up. The list may lack their name only for a moment.
            let is_arriving = |id: NodeId| !self.is_to_vote(id) && !self.silent.contains(&id);
            if successor.is_none() && !is_listed && members.iter().any(|(id, _)| is_arriving(*id)) {
                continue;
            }
            let is_gone = |id: &NodeId| {
                let is_silent =
                    self.silent.contains(id) || (!is_listed && crate::mutant!("heal-removes-answering"));
                let is_spared = match successor {
                    Some(successor) => self.is_spared_after_swap(*id, successor),
                    None => !is_listed && self.may_be_unlisted_by_mistake(*id),
                };
                is_silent && !is_spared
            };
            let gone: Vec<NodeId> = ids.filter(is_gone).collect();
            let is_voter = |id: &NodeId| self.configuration.voters.contains(id);
            // Removing a learner promotes nobody, even if it was waiting for a vote.
            let frees_a_vote = |id: &NodeId| {
                is_voter(id) || (crate::mutant!("joiner-passes-on-a-vote") && self.is_to_vote(*id))
            };
            let promoted = match successor {
                _ if !gone.iter().any(frees_a_vote) => None,
                Some(id) if !is_voter(&id) => Some(id),
                Some(moved) => self.heir(moved, &changes),
                None => gone.iter().find_map(|id| self.renamed_successor(*id)).filter(|id| !is_voter(id)),
            };
            // One learner may have the name of one silent voter, and the address of another.
            let promoted = promoted.filter(|id| !changes.contains(&Change::Promote(*id)));
            changes.extend(gone.into_iter().map(Change::Remove).chain(promoted.map(Change::Promote)));
        }
        changes
    }

    /// The newest member of this name that has caught up. One at another address than the listed one may only have a copied name.
    pub(super) fn successor_named(&self, name: &str) -> Option<NodeId> {
        let is_successor = |(id, member): &(NodeId, &Member)| {
            self.caught_up.contains(id)
                && (self.is_at_listed_address(name, member) || crate::mutant!("heal-trusts-names"))
        };
        self.members_named(name).into_iter().rfind(is_successor).map(|(id, _)| id)
    }

    pub(super) fn is_at_listed_address(&self, name: &str, member: &Member) -> bool {
        self.list.get(name).is_none_or(|listed| overlap(listed, &member.address))
    }

    /// The learners that would replace a silent member, but are not at the listed address; each with that address. The list may only spell
    /// it in another way. If such a learner answers there, the leader corrects its record. Otherwise it would never get its vote.
    #[cfg(feature = "node")]
    pub(crate) fn misplaced_successors(&self) -> Vec<(NodeId, &Member, &str)> {
        let mut misplaced = Vec::new();
        for (name, listed) in self.list {
            let members = self.members_named(name);
            let has_silent_member = members.iter().any(|(id, _)| self.silent.contains(id));
            for (id, member) in members {
                let is_ready = self.caught_up.contains(&id) && !self.configuration.voters.contains(&id);
                if has_silent_member && is_ready && !self.is_at_listed_address(name, member) {
                    misplaced.push((id, member, listed.as_str()));
                }
            }
        }
        misplaced
    }

    /// The learners that are alone under a listed name, have caught up, and get no vote by themselves.
    pub(super) fn listed_learners(&self) -> impl Iterator<Item = NodeId> {
        self.list.keys().filter_map(|name| match self.members_named(name)[..] {
            [(id, _)] if !self.is_to_vote(id) && self.caught_up.contains(&id) => Some(id),
            _ => None,
        })
    }

    /// The member that has caught up at the address of `former`, under another name.
    fn renamed_successor(&self, former: NodeId) -> Option<NodeId> {
        let address = &self.configuration.nodes.get(&former)?.address;
        let is_there =
            |id: &NodeId| self.configuration.nodes.get(id).is_some_and(|it| overlap(&it.address, address));
        self.caught_up.iter().copied().find(is_there)
    }

    /// Whether a voter that is no longer listed has this address.
    pub(super) fn has_unlisted_voter_at(&self, address: &str) -> bool {
        let mut voters = self.configuration.voters.iter().filter_map(|id| self.configuration.nodes.get(id));
        voters.any(|voter| {
            let name = self.name_of(voter);
            overlap(&voter.address, address) && !name.is_empty() && !self.list.contains_key(&name)
        })
    }

    /// A wrong list must not cost a member its place while it merely restarts. A list is doubtful in two cases:
    ///
    /// - It has the address of no member that answers, not even of the leader. It may be that of another cluster.
    /// - It has this member's address under another name, which may be misspelt. That ends when a new member has caught up there.
    fn may_be_unlisted_by_mistake(&self, id: NodeId) -> bool {
        let Some(Member { address, .. }) = self.configuration.nodes.get(&id) else { return false };
        let answering = || self.caught_up.iter().filter_map(|id| self.configuration.nodes.get(id));
        let is_listed = |address| self.list.values().any(|listed| overlap(listed, address));
        let is_foreign = !answering().any(|member| is_listed(&member.address));
        let is_address_taken = answering().any(|member| overlap(&member.address, address));
        (is_foreign || (is_listed(address) && !is_address_taken)) && !crate::mutant!("heal-trusts-spelling")
    }

    /// The silent members that stay because they have no name. The operator has added them by their ids, and no list can speak of them.
    #[cfg(feature = "node")]
    pub(crate) fn silent_without_name(&self) -> impl Iterator<Item = (&NodeId, &Member)> {
        let members = self.configuration.nodes.iter();
        members.filter(|(id, member)| self.silent.contains(id) && self.name_of(member).is_empty())
    }

    /// The [listed learners](Self::listed_learners), if the number of voters is even.
    #[cfg(feature = "node")]
    pub(crate) fn learners_that_would_add_tolerance(&self) -> Vec<NodeId> {
        let is_even = self.configuration.voters.len().is_multiple_of(2);
        if is_even { self.listed_learners().collect() } else { Vec::new() }
    }

    /// A joining learner that has the log. It gets its vote soon, unless a voter does not answer.
    pub(super) fn caught_up_joiner(&self) -> Option<NodeId> {
        self.configuration.joining.intersection(&self.caught_up).next().copied()
    }

    /// A joining learner that gets no vote because that would make the number of voters even, and the voter that it waits for. That
    /// one is silent, or cannot keep up, as with a full disk.
    #[cfg(feature = "node")]
    pub(crate) fn joiner_beside_missing_voter(&self) -> Option<(NodeId, NodeId)> {
        let voters = &self.configuration.voters;
        if voters.len().is_multiple_of(2) {
            return None;
        }
        self.caught_up_joiner().zip(voters.difference(&self.caught_up).next().copied())
    }

    /// The listed names and addresses without a member that answers.
    pub fn vacancies(&self) -> impl Iterator<Item = (&String, &String)> {
        self.list
            .iter()
            .filter(|(name, _)| self.members_named(name).iter().all(|(id, _)| self.silent.contains(id)))
    }

    /// Whether as many of the nodes at the [vacancies](Self::vacancies) are in other clusters as there are members that answer. A stray
    /// volume at a listed address leads a cluster of its own, and must not take the empty members of the real one.
    #[must_use]
    pub fn is_outnumbered(&self, own: u128, found: &[&Probe]) -> bool {
        let is_foreign = |cluster| own != cluster && !supersedes(own, cluster);
        let foreign = found.iter().filter(|node| node.cluster.is_some_and(is_foreign)).count();
        foreign >= (self.list.len() - self.vacancies().count()).max(1) && !crate::mutant!("heal-stray-admits")
    }

    /// Adds the node that has answered at the address of a vacancy as a learner, unless it is added already or does not wait for
    /// that. Learners of that name have lost their disks, too, and go.
    ///
    /// The learner has no incarnation yet. So the node gets the cluster's record only after its id is committed, and two nodes
    /// cannot keep the same id.
    #[must_use]
    pub fn admission(&self, (name, address): (&str, &str), node: &Probe, id: NodeId) -> Vec<Change> {
        let former = self.members_named(name);
        let is_added = former.iter().any(|(_, member)| {
            member.incarnation == node.incarnation
                || (member.incarnation == 0
                    && overlap(&member.address, address)
                    && !has_other_scheme(&member.address, address))
        });
        if is_added || !node.joining || !node.empty {
            return Vec::new();
        }
        let (voters, learners): (Vec<NodeId>, Vec<NodeId>) =
            former.iter().map(|(id, _)| *id).partition(|id| self.configuration.voters.contains(id));
        // The successor of a voter gets its vote from `removals`, in one step with the removal.
        let succeeds_other_name =
            self.has_unlisted_voter_at(address) && !crate::mutant!("renamed-votes-beside-dead");
        let promotes_itself = voters.is_empty()
            && !succeeds_other_name
            && (learners.is_empty() || learners.iter().any(|id| self.is_to_vote(*id)));
        let context = (self.naming.write)(name);
        let added = Change::AddLearner {
            id,
            member: Member { context, ..Member::at(address) },
            joining: promotes_itself,
        };
        learners.into_iter().map(Change::Remove).chain([added]).collect()
    }
}

/// A learner that was added before its address moved to TLS, or away from it, is never reached. The two lists must [`overlap`], so
/// that only their schemes can keep them from having a URL in common.
fn has_other_scheme(added: &str, listed: &str) -> bool {
    let is_url = |address: &&str| address.contains("://");
    let mut urls = split(added).filter(is_url).peekable();
    urls.peek().is_some()
        && split(listed).all(|it| is_url(&it))
        && urls.all(|url| split(listed).all(|it| it != url))
}

#[cfg(test)]
mod tests;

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
            let promoted = match successor {
                _ if !gone.iter().any(|id| self.is_to_vote(*id)) => None,
                Some(id) if !is_voter(&id) => Some(id),
                Some(moved) if gone.iter().any(is_voter) => self.heir(moved, &changes),
                Some(_) => None,
                None => gone.iter().find_map(|id| self.renamed_successor(*id)).filter(|id| !is_voter(id)),
            };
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

    /// A joining learner that gets no vote because that would make the number of voters even, and the silent voter that it waits for.
    #[cfg(feature = "node")]
    pub(crate) fn joiner_beside_silent_voter(&self) -> Option<(NodeId, NodeId)> {
        let voters = &self.configuration.voters;
        if voters.len().is_multiple_of(2) {
            return None;
        }
        self.caught_up_joiner().zip(voters.intersection(&self.silent).next().copied())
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
mod tests {
    use super::super::{Successors, may_replace_a_voter};
    use super::*;

    const NAMING: Naming = Naming {
        read: |context| String::from_utf8_lossy(context).into_owned(),
        write: |name| name.to_owned().into(),
    };

    /// A configuration from words such as `3c`: the id and the name, then `?` for a learner or `+` for a joining one.
    fn configuration(members: &str) -> Configuration {
        let mut configuration = Configuration::default();
        for word in members.split(' ') {
            let (id, name) = (NodeId(word[..1].parse().unwrap()), word[1..].trim_end_matches(['?', '+']));
            let member =
                Member { incarnation: id.0, address: format!("{name}:1"), context: (NAMING.write)(name) };
            configuration.nodes.insert(id, member);
            let is_learner = word.ends_with(['?', '+']);
            if is_learner { &mut configuration.learners } else { &mut configuration.voters }.insert(id);
            configuration.joining.extend(word.ends_with('+').then_some(id));
        }
        configuration
    }

    /// Judges a cluster whose list names a, b and c.
    fn judge<T>(
        configuration: &Configuration,
        silent: &[u64],
        behind: &[u64],
        f: impl Fn(Situation) -> T,
    ) -> T {
        let list = ["a", "b", "c"].map(|name| (name.to_owned(), format!("{name}:1"))).into();
        let mut caught_up = configuration.members();
        caught_up.retain(|id| !silent.contains(&id.0) && !behind.contains(&id.0));
        f(Situation {
            configuration,
            list: &list,
            naming: NAMING,
            silent: silent.iter().copied().map(NodeId).collect(),
            caught_up,
        })
    }

    fn text(changes: Vec<Change>) -> String {
        let word = |change| match change {
            Change::Remove(id) => format!("remove {}", id.0),
            Change::Promote(id) => format!("promote {}", id.0),
            Change::AddLearner { id, joining, .. } => {
                format!("add {}{}", id.0, if joining { "+" } else { "?" })
            }
            other => panic!("{other:?}"),
        };
        changes.into_iter().map(word).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn only_silent_members_with_a_successor_or_without_a_listed_name_are_removed() {
        let cases: [(&str, &[u64], &[u64], &str); 10] = [
            ("1a 2b 3c", &[3], &[], ""),
            ("1a 2b 3c 4c?", &[3], &[4], ""),
            ("1a 2b 3c 4c?", &[3], &[], "remove 3, promote 4"),
            ("1a 2b 3c 4c?", &[], &[], ""),
            // The former self has returned in time.
            ("1a 2b 3c 4c?", &[4], &[], "remove 4"),
            ("1a 2b 3c? 4c?", &[3], &[], "remove 3"),
            ("1a 2b 3c 4d 5e", &[4, 5], &[], "remove 4, remove 5"),
            ("1a 2b 3c 4d 5e", &[5], &[], "remove 5"),
            ("1a 2b 3c 4", &[4], &[], ""),
            ("1a 2b 3d 4d?", &[3], &[4], ""),
        ];
        for (members, silent, behind, expected) in cases {
            let changes = judge(&configuration(members), silent, behind, |it| it.removals());
            assert_eq!(text(changes), expected, "{members}, silent {silent:?}");
        }
    }

    #[test]
    fn a_joining_learner_that_waits_for_a_silent_voter_is_reported() {
        let reported = |members, silent: &[u64], behind: &[u64]| {
            judge(&configuration(members), silent, behind, |it| it.joiner_beside_silent_voter())
        };
        assert_eq!(reported("1a 2b 3c 4d+", &[3], &[]), Some((NodeId(4), NodeId(3))));
        assert_eq!(reported("1a 2b 3c 4d+", &[], &[]), None);
        assert_eq!(reported("1a 2b 3c 4d+", &[3], &[4]), None);
        assert_eq!(reported("1a 2b 3c 4d 5e+", &[3], &[]), None);
    }

    #[test]
    fn a_foreign_or_misspelt_list_removes_nobody() {
        let removals = |members: &str| {
            let mut configuration = configuration(members);
            configuration.nodes.values_mut().for_each(|member| member.address.make_ascii_lowercase());
            text(judge(&configuration, &[3], &[], |it| it.removals()))
        };
        for members in ["1x 2y 3z", "1A 2B 3C", "1a 2b 3C"] {
            assert_eq!(removals(members), "", "{members}");
        }
        assert_eq!(removals("1a 2b 3C 4c"), "remove 3", "it was renamed, with a new disk");
    }

    #[test]
    fn a_silent_member_without_a_name_is_reported() {
        let reported = |it: Situation| Vec::from_iter(it.silent_without_name().map(|(id, _)| id.0));
        assert_eq!(judge(&configuration("1a 2b 3c 4 5"), &[3, 4], &[], reported), [4]);
    }

    #[test]
    fn a_copied_name_makes_no_successor_and_no_former_self() {
        for address in ["c:1", "unlisted:1"] {
            let mut members = configuration("1a 2b 3b");
            members.nodes.get_mut(&NodeId(3)).unwrap().address = address.to_owned();
            for silent in [2, 3] {
                assert_eq!(text(judge(&members, &[silent], &[], |it| it.removals())), "", "{address}");
            }
        }
    }

    #[test]
    fn a_member_that_moves_neither_is_nor_has_a_successor() {
        // The members; the one that is not at its listed address, and where it is; the silent ones; the changes.
        let cases: [(&str, u64, &str, &[u64], &str); 11] = [
            // c has moved to the address of a. The list does not say so yet.
            ("1a 2b 3c", 3, "a:1", &[1], ""),
            ("1a 2b 3c?", 3, "a:1", &[1], ""),
            // The list says that a has left its address to c.
            ("1a 2b 3c", 1, "c:1", &[1], ""),
            ("1a 2b 3c?", 1, "c:1", &[1], ""),
            // One of them has also lost its disk.
            ("1a 2b 3c 4c?", 1, "c:1", &[1, 3], "remove 3, promote 4"),
            ("1a 2b 3c 4a?", 1, "c:1", &[1], "remove 1, promote 4"),
            // The volume of c is mounted in place of that of a, until c has another member.
            ("1a 2b 3a", 3, "a:1", &[1], ""),
            ("1a 2b 3a 4c+", 3, "a:1", &[1, 4], ""),
            ("1a 2b 3a 4c+", 3, "a:1", &[1], "remove 1"),
            // Besides, a has got a new address.
            ("1a 2b 3a", 1, "former:1", &[1], ""),
            ("1a 2b 3a 4c", 1, "former:1", &[1], "remove 1"),
        ];
        for (members, id, address, silent, expected) in cases {
            let mut configuration = configuration(members);
            configuration.nodes.get_mut(&NodeId(id)).unwrap().address = address.to_owned();
            let changes = judge(&configuration, silent, &[], |it| it.removals());
            assert_eq!(text(changes), expected, "{members}, {id} at {address}");
        }
    }

    #[test]
    fn a_successor_at_another_address_than_the_listed_one_is_probed_first() {
        let mut members = configuration("1a 2b 3c 4c?");
        let misplaced =
            |it: Situation| Vec::from_iter(it.misplaced_successors().into_iter().map(|(id, ..)| id));
        assert_eq!(judge(&members, &[3], &[], misplaced), []);
        members.nodes.get_mut(&NodeId(4)).unwrap().address = "10.0.0.3:1".to_owned();
        assert_eq!(judge(&members, &[3], &[], misplaced), [NodeId(4)]);
        assert_eq!(judge(&members, &[], &[], misplaced), []);
        assert_eq!(text(judge(&members, &[3], &[], |it| it.removals())), "", "its name may be copied");
    }

    #[test]
    fn a_cluster_admits_nobody_beside_as_many_strangers() {
        let node = |cluster| Probe {
            member: NodeId(1),
            incarnation: 1,
            cluster,
            empty: false,
            joining: false,
            context: Bytes::new(),
        };
        for (members, cluster, expected) in
            [("1a", Some(8), true), ("1a", None, false), ("1a 2b", Some(8), false)]
        {
            assert_eq!(
                judge(&configuration(members), &[], &[], |it| it.is_outnumbered(7, &[&node(cluster)])),
                expected
            );
        }
    }

    fn admit(configuration: &Configuration, silent: &[u64], node: &Probe) -> String {
        text(judge(configuration, silent, &[], |it| {
            let admission =
                |(name, address): (&String, &String)| it.admission((name, address), node, NodeId(9));
            it.vacancies().flat_map(admission).collect()
        }))
    }

    fn waiting() -> Probe {
        let context = bytes::Bytes::new();
        Probe { member: NodeId(0), incarnation: 77, cluster: None, empty: true, joining: true, context }
    }

    #[test]
    fn a_waiting_node_gets_the_role_of_its_former_self() {
        let cases: [(&str, &[u64], &str); 6] = [
            ("1a 2b", &[], "add 9+"),
            ("1a 2b 3c", &[], ""),
            ("1a 2b 3c", &[3], "add 9?"),
            ("1a 2b 3c 4c?", &[3, 4], "remove 4, add 9?"),
            ("1a 2b 3c+", &[3], "remove 3, add 9+"),
            ("1a 2b 3c?", &[3], "remove 3, add 9?"),
        ];
        for (members, silent, expected) in cases {
            assert_eq!(admit(&configuration(members), silent, &waiting()), expected, "{members}");
        }
    }

    #[test]
    fn a_learner_that_was_added_before_a_move_to_tls_is_added_again() {
        for (added, listed, expected) in [
            ("http://c:1", "https://c:1", "remove 4, add 9?"),
            ("https://c:1", "https://c:1", ""),
            ("c:1", "https://c:1", ""),
            ("http://c:1", "c:1", ""),
        ] {
            let mut configuration = configuration("1a 2b 3c 4c?");
            let learner = configuration.nodes.get_mut(&NodeId(4)).unwrap();
            (learner.incarnation, learner.address) = (0, added.to_owned());
            let changes =
                judge(&configuration, &[3, 4], &[], |it| it.admission(("c", listed), &waiting(), NodeId(9)));
            assert_eq!(text(changes), expected, "{added} {listed}");
        }
    }

    #[test]
    fn a_successor_with_another_name_takes_over_the_vote_at_its_address() {
        let renamed = |members| {
            let mut configuration = configuration(members);
            configuration.nodes.values_mut().for_each(|member| member.address.make_ascii_lowercase());
            configuration
        };
        assert_eq!(admit(&renamed("1a 2b 3C"), &[3], &waiting()), "add 9?");
        assert_eq!(
            text(judge(&renamed("1a 2b 3C 4c?"), &[3], &[], |it| it.removals())),
            "remove 3, promote 4"
        );
    }

    #[test]
    fn after_a_swap_of_volumes_a_displaced_voter_goes_once_a_new_member_has_caught_up() {
        let cases: [(&str, &[u64], &[u64], &str); 5] = [
            ("1a 2b 3b 4c+", &[3], &[4], ""),
            ("1a 2b 3b 4c+", &[3], &[], "remove 3"),
            // Two names were free, and only one gets a member.
            ("1a 2a 3a 4b+", &[3], &[], "remove 3"),
            // The operator keeps b as a learner.
            ("1a 2d 3d 4b? 5c+", &[3], &[], "remove 3"),
            // The moved volume is behind, so it is not known yet which of the two remains.
            ("1a 2b 3b 4c+", &[3], &[2], ""),
        ];
        for (members, silent, behind, expected) in cases {
            let changes = judge(&configuration(members), silent, behind, |it| it.removals());
            assert_eq!(text(changes), expected, "{members}, behind {behind:?}");
        }
    }

    #[test]
    fn after_a_swap_of_volumes_the_heir_takes_over_the_displaced_vote_in_one_step() {
        let cases: [(&str, &[u64], &[u64], &str); 8] = [
            ("1a 2a 3a 4b", &[3], &[], "remove 3"),
            ("1a 2b 3b 4c?", &[3], &[4], ""),
            ("1a 2b 3b 4c?", &[3], &[], "remove 3, promote 4"),
            ("1a 2b 3b 4c?", &[], &[], ""),
            // Two volumes have displaced others.
            ("1d 2d 3a 4a 5e 6b? 7c?", &[1, 3], &[], "remove 3, promote 7, remove 1, promote 6"),
            // Another member was replaced meanwhile.
            ("1b 2b 4c? 5a", &[1], &[], "remove 1, promote 4"),
            // The operator has promoted a successor by hand, and wants c as a learner.
            ("1a 2b 3c? 4b", &[2], &[], "remove 2"),
            ("1a 2b 3b 4b 5c?", &[3], &[], "remove 3"),
        ];
        for (members, silent, behind, expected) in cases {
            let changes = judge(&configuration(members), silent, behind, |it| it.removals());
            assert_eq!(text(changes), expected, "{members}, silent {silent:?}");
        }
    }

    #[test]
    fn a_learner_knows_whether_it_was_added_to_replace_a_voter() {
        let replaces = |members| may_replace_a_voter(NodeId(4), &configuration(members), NAMING);
        assert!(replaces("1a 2b 3c 4c?") && replaces("1a 2b 3b 4c?"));
        assert!(!replaces("1a 2b 3c 4d?") && !replaces("1a 2b 3c? 4c?") && !replaces("1a 2 3 4d?"));
    }

    /// What a leader does that has seen these configurations.
    fn promotion_after(seen: &[Configuration]) -> String {
        let mut successors = Successors::default();
        seen.iter().for_each(|configuration| successors.observe(configuration, NAMING));
        text(judge(seen.last().unwrap(), &[], &[], |it| successors.promotions(&it)))
    }

    #[test]
    fn a_successor_gets_the_vote_of_a_member_that_was_removed_by_hand() {
        let cases: [(&[&str], &str); 10] = [
            (&["1a 2b 3c 4c?", "1a 2b 4c?"], "promote 4"),
            (&["1a 2b 3c", "1a 2b 4c?"], "promote 4"),
            // The first successor has lost its disk too.
            (&["1a 2b 3c 4c?", "1a 2b 4c?", "1a 2b 5c?"], "promote 5"),
            (&["1a 2b 3c 4d 5e 6d? 7e?", "1a 2b 3c 6d? 7e?"], "promote 6, promote 7"),
            (&["1a 2b 3c 4d 5c?"], ""),
            // A fourth voter would enlarge the quorum.
            (&["1a 2b 3c 4d 5c?", "1a 2b 4d 5c?"], ""),
            // In these cases, the operator wants a learner.
            (&["1a 2b", "1a 2b 4c?"], ""),
            (&["1a 2b 3c? 4c?", "1a 2b 4c?"], ""),
            (&["1a 2b 3c 4c?", "1a 2b 3c? 4c?", "1a 2b 4c?"], ""),
            (&["1a 2b 3c 4c?", "1a 2b 4c", "1a 2b 4c?"], ""),
        ];
        for (seen, expected) in cases {
            let configurations: Vec<_> = seen.iter().map(|members| configuration(members)).collect();
            assert_eq!(promotion_after(&configurations), expected, "{seen:?}");
        }

        let before = configuration("1a 2b 3c 4c?");
        let after = configuration("1a 2b 4c?");
        let joint = Configuration {
            voters: after.voters.clone(),
            voters_outgoing: before.voters.clone(),
            ..before.clone()
        };
        assert_eq!(promotion_after(&[before, joint, after]), "promote 4");
    }

    #[test]
    fn after_a_swap_the_wait_for_a_free_name_ends() {
        // No node comes for the name c, and voter 1 is silent. The leader has just started, and remembers nothing.
        let cases: [(&str, &[u64], &[u64], &str); 7] = [
            // The members; those that are overdue; those that are behind; the changes.
            ("1a 2a 3d 4b?", &[], &[], ""),
            ("1a 2a 3d 4b?", &[1], &[], "remove 1, promote 4"),
            ("1a 2a 3d 4b?", &[1], &[4], ""),
            ("1a 2a 3d", &[1], &[], ""),
            // The operator keeps b as a learner, and the heir is still catching up.
            ("1a 2a 3d 4b? 5c?", &[1], &[5], ""),
            // A learner that is not listed holds nothing up.
            ("1a 2a 3d 4b? 5x?", &[1], &[5], "remove 1, promote 4"),
            // Without a namesake, a listed voter stays for any time.
            ("1a 2c 3d 4b?", &[1], &[], ""),
        ];
        for (members, overdue, behind, expected) in cases {
            let overdue = overdue.iter().copied().map(NodeId).collect();
            judge(&configuration(members), &[1], behind, |it| {
                assert_eq!(text(it.removals()), "", "{members}");
                assert_eq!(text(it.overdue_replacement(&overdue)), expected, "{members}");
            });
        }
    }

    #[test]
    fn a_learner_is_reported_if_its_vote_would_let_one_more_member_fail() {
        let reported =
            |members| judge(&configuration(members), &[], &[], |it| it.learners_that_would_add_tolerance());
        assert_eq!(reported("1a 2b 4c?"), [NodeId(4)]);
        for members in ["1a 2b 4c+", "1a 2b 4d?", "1a 2b 3d 4c?"] {
            assert_eq!(reported(members), [], "{members}");
        }
    }

    #[test]
    fn a_node_is_added_once_and_only_if_it_waits_for_that() {
        let mut members = configuration("1a 2b 3c 4c?");
        assert_eq!(admit(&members, &[3, 4], &Probe { joining: false, ..waiting() }), "");
        assert_eq!(admit(&members, &[3, 4], &Probe { incarnation: 4, ..waiting() }), "");
        members.nodes.insert(NodeId(4), Member::at("c:1"));
        assert_eq!(admit(&members, &[3, 4], &waiting()), "", "the operator has added its address");
    }
}

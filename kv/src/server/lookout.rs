//! Finds what the members cannot see through Raft: who runs at their addresses, how the operator's list differs, and old files.
//!
//! It only reports. While all members are connected and as listed, it sends nothing.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use futures_util::future::join_all;
use raft::address::{host_port, overlap, split};
use raft::blocking::{Worker, run_on};
use raft::clock::{self, SharedClock};
use raft::core::{Configuration, NodeId};
use raft::disk::SharedDisk;
use raft::formation::Inquirer;
use raft::healing::is_set_aside;
use raft::identity::ClusterId;
use raft::node::Environment;
use raft::transport::{PeerState, Probe, Reach};

use super::service::without_repeats;
use super::{Concern, ConcernKind, MemberList, Node, NodeSetup, ReadMemberList};
use crate::wire::Contact;

/// The time between two looks.
const PAUSE: Duration = Duration::from_secs(1);

/// Keeps the [concerns](super::Monitor::concerns) of a node up to date.
pub struct Lookout {
    list: Option<ReadMemberList>,
    also: Vec<String>,
    clock: SharedClock,
    disk: SharedDisk,
    data_dir: PathBuf,
    worker: Arc<dyn Worker>,
    inquirer: Inquirer,
}

impl Lookout {
    /// `list` is that of the node's [`Healing`](super::Healing), if it has one.
    #[must_use]
    pub fn new(list: Option<ReadMemberList>, setup: &NodeSetup, environment: Environment) -> Self {
        let Environment { clock, net, disk, blocking } = environment;
        let inquirer = Inquirer::new(Arc::clone(&clock), net, setup.raft.peer.clone());
        let (data_dir, worker) = (setup.raft.data_dir.clone(), blocking.worker("lookout"));
        Self { list, also: Vec::new(), clock, disk, data_dir, worker, inquirer }
    }

    /// Also looks for a second cluster at these addresses for peers.
    #[must_use]
    pub fn also_at(self, also: Vec<String>) -> Self {
        Self { also, ..self }
    }

    /// Looks every second, until it is dropped.
    pub async fn run(&self, node: &Node) -> Infallible {
        loop {
            let concerns = self.look(node).await;
            *node.server.service.concerns.lock().unwrap_or_else(PoisonError::into_inner) = concerns;
            clock::sleep(&*self.clock, PAUSE).await;
        }
    }

    async fn look(&self, node: &Node) -> Vec<Concern> {
        let (list, disk, dir) = (self.list.clone(), Arc::clone(&self.disk), self.data_dir.clone());
        let read =
            run_on(&*self.worker, move || (list.map(|read| read()), disk.list(&dir).unwrap_or_default()));
        let (list, files) = read.await.unwrap_or_default();
        let is_reached = |peer: &PeerState| (peer.reach == Reach::Reached).then_some(peer.id);
        let running: Vec<NodeId> =
            node.raft().peer_states().iter().filter_map(is_reached).chain([node.raft().id()]).collect();
        let configuration = Arc::clone(&node.raft().membership().borrow().configuration);
        let peers = node.raft().peer_states().into_iter();
        let unreached = peers.filter(|peer| matches!(peer.reach, Reach::Absent(_) | Reach::Refused(_)));
        let is_of_member =
            |listed: &&String| configuration.nodes.values().any(|it| overlap(&it.address, listed));
        let listed = list
            .iter()
            .flatten()
            .flat_map(MemberList::values)
            .chain(&self.also)
            .filter(|it| !is_of_member(it));
        let addresses: Vec<String> = unreached.map(|peer| peer.address).chain(listed.cloned()).collect();
        let answers = join_all(addresses.iter().map(|address| self.inquirer.identify(address))).await;
        let found = addresses.iter().zip(answers).filter_map(|(address, found)| {
            of_address(
                (node.raft().cluster()?, &configuration, &running),
                &without_repeats(address),
                &found.ok()?,
            )
        });
        // A member and its successor have the same address.
        let mut seen = BTreeSet::new();
        let found = found.filter(|concern| concern.member.is_none_or(|id| seen.insert(id)));
        // A new member that still waits for its state knows only the founders.
        let knows_members = configuration.contains(node.raft().id());
        let compared = list.iter().filter(|list| knows_members || list.is_err());
        let differences = compared.flat_map(|list| of_list(&configuration, list));
        let folders = files.iter().filter(|name| is_set_aside(name)).map(|name| Concern {
            kind: ConcernKind::DataSetAside,
            member: None,
            text: format!("has set the files of an earlier member aside, in {name}; if you miss no data, delete that folder once this member votes, or now if it lacks the disk space to catch up"),
        });
        found.chain(differences).chain(folders).collect()
    }
}

/// Judges the node that has answered at an address. The members in `running` answer at their own ones.
fn of_address(
    (cluster, configuration, running): (u128, &Configuration, &[NodeId]),
    address: &str,
    found: &Probe,
) -> Option<Concern> {
    // Of a member and its successor, the older one has lost its data.
    let there = configuration.nodes.iter().find(|(_, member)| overlap(&member.address, address));
    // A new member that catches up is not in its own configuration yet. The addresses there may be long out of date.
    let knows_addresses = running.iter().all(|id| configuration.nodes.contains_key(id));
    let (kind, text) = match (found.cluster, there) {
        (Some(other), _) if other != cluster => (
            ConcernKind::SecondCluster,
            format!(
                "finds a second cluster, {}, at {address}; clients that reach it see other data. If it serves the same clients, keep the files of both, and compare them with `raftkv conflict`",
                ClusterId(other)
            ),
        ),
        (Some(_), Some((id, _)))
            if knows_addresses
                && running.contains(&found.member)
                && configuration
                    .nodes
                    .get(&found.member)
                    .is_some_and(|it| !overlap(&it.address, address)) =>
        {
            let (id, copied) = (id.0, found.member.0);
            (
                ConcernKind::EmptyMember,
                format!(
                    "finds member {copied} also at {address}, in place of member {id}; if both addresses lead to one process, keep it running, and correct the address; if a second one runs there from a copy of the volume, stop it, and start it with its own volume or an empty one"
                ),
            )
        }
        (None, Some((id, member)))
            if found.empty && ![0, found.incarnation].contains(&member.incarnation) =>
        {
            (
                ConcernKind::EmptyMember,
                format!(
                    "finds that member {} at {address} has lost its data; it counts as down until it is replaced",
                    id.0
                ),
            )
        }
        _ => return None,
    };
    Some(Concern { kind, member: there.map(|(id, _)| id.0), text })
}

/// How the list differs from the members that have names.
fn of_list(configuration: &Configuration, list: &Result<MemberList, String>) -> Vec<Concern> {
    let concern = |text| Concern { kind: ConcernKind::ListDiffers, member: None, text };
    let list = match list {
        Ok(list) => list,
        Err(reason) => return vec![concern(format!("cannot read its list of members: {reason}"))],
    };
    let members: Vec<_> =
        configuration.nodes.values().map(|it| (Contact::of(it).name, &it.address)).collect();
    let is_member = |name: &str, listed: &str| {
        members.iter().any(|(own, address)| (own == name || own.is_empty()) && overlap(address, listed))
    };
    let strangers = list.iter().filter(|(name, address)| !is_member(name, address));
    let unlisted = members.iter().filter(|(name, _)| !name.is_empty() && !list.contains_key(name));
    let other_schemes = members.iter().filter_map(|(name, address)| {
        let listed = list.get(name).filter(|listed| differ_only_in_scheme(listed, address))?;
        Some(format!("lists {name} at {listed}, but it is at {address}; a new disk could not join"))
    });
    strangers
        .map(|(name, address)| format!("lists {name} at {address}, but there is no such member"))
        .chain(other_schemes)
        .chain(unlisted.map(|(name, _)| format!("does not list the member {name}")))
        .map(concern)
        .collect()
}

/// Whether two lists of addresses overlap, but one has `http` where the other has `https`. An address without a scheme fits both.
fn differ_only_in_scheme(list: &str, other: &str) -> bool {
    let fits = |a: &str, b: &str| a == b || a == host_port(b) || host_port(a) == b;
    overlap(list, other) && !split(list).any(|a| split(other).any(|b| fits(a, b)))
}

#[cfg(test)]
mod tests {
    use raft::core::Member;

    use super::*;

    /// The members a and b, and one that was added by its address and has not started.
    fn configuration() -> Configuration {
        let member = |(id, name, address): (u64, &str, &str)| {
            let context = Contact { name: name.to_owned(), ..Contact::default() }.to_context();
            let incarnation = if name.is_empty() { 0 } else { id };
            (NodeId(id), Member { incarnation, address: address.to_owned(), context })
        };
        Configuration {
            nodes: [(1, "a", "a:1"), (2, "b", "https://b:1"), (3, "", "c:1")].map(member).into(),
            ..Configuration::default()
        }
    }

    #[test]
    fn only_another_cluster_and_a_member_that_had_data_are_concerns() {
        let judge = |address, cluster: Option<u128>, incarnation| {
            let (empty, context) = (cluster.is_none(), bytes::Bytes::new());
            let found = Probe { member: NodeId(0), incarnation, cluster, empty, joining: true, context };
            of_address((7, &configuration(), &[]), address, &found)
                .map(|concern| (concern.kind, concern.member))
        };
        assert_eq!(judge("http://b:1", Some(8), 2), Some((ConcernKind::SecondCluster, Some(2))));
        assert_eq!(judge("d:1", Some(8), 9), Some((ConcernKind::SecondCluster, None)));
        assert_eq!(judge("b:1", None, 9), Some((ConcernKind::EmptyMember, Some(2))));
        for (address, cluster, incarnation) in
            [("b:1", Some(7), 2), ("b:1", None, 2), ("c:1", None, 9), ("d:1", None, 9)]
        {
            assert_eq!(judge(address, cluster, incarnation), None, "{address}");
        }
    }

    #[test]
    fn a_member_that_answers_twice_is_a_copy() {
        let found = Probe {
            member: NodeId(1),
            incarnation: 1,
            cluster: Some(7),
            empty: false,
            joining: false,
            context: bytes::Bytes::new(),
        };
        let judge = |running: &[NodeId]| {
            of_address((7, &configuration(), running), "b:1", &found).map(|it| it.member)
        };
        assert_eq!((judge(&[NodeId(1)]), judge(&[])), (Some(Some(2)), None));
        assert_eq!(judge(&[NodeId(1), NodeId(5)]), None, "node 5 is new, and has an old configuration");
    }

    #[test]
    fn each_difference_of_the_list_is_named() {
        let differences = |list: &[(&str, &str)]| {
            let list =
                list.iter().map(|(name, address)| ((*name).to_owned(), (*address).to_owned())).collect();
            of_list(&configuration(), &Ok(list)).into_iter().map(|it| it.text).collect::<Vec<_>>().join("; ")
        };
        assert_eq!(differences(&[("a", "http://a:1"), ("b", "b:1"), ("c", "c:1")]), "");
        assert_eq!(
            differences(&[("a", "a:1"), ("b", "http://b:1")]),
            "lists b at http://b:1, but it is at https://b:1; a new disk could not join"
        );
        assert_eq!(
            differences(&[("a", "a:2")]),
            "lists a at a:2, but there is no such member; does not list the member b"
        );
    }
}

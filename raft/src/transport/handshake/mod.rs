//! The handshake at the start of every stream.
//!
//! The node that connects sends a hello, and the other end answers. Both are frames. The hello contains the sender's
//! cluster, member id, incarnation and address, and the member that it wants to reach. The answer contains the node
//! that was actually reached. Each end compares this with what it knows about the cluster:
//!
//! - An address that now belongs to another cluster or member is noticed at once.
//! - A member with a wiped disk is refused under its old id (rule 15; see [`identity`](crate::identity)).
//! - A member that a committed configuration has removed is told so, and stops.
//! - Two programs without a common protocol version disconnect with a clear message.
//!
//! A node from the same cluster that is not known *yet* is accepted too. The configuration that adds it may be on its
//! way, and may even need a vote for that node (§4.1). The number of such nodes is limited.
//!
//! A hello begins with a magic number and the protocol versions. This part never changes. The rest is read only if
//! there is a common version.
//!
//! The same listener answers nodes that form or join a cluster ([`formation`](crate::formation)), and tells anyone
//! which node it is ([`probe`](super::probe)).

mod messages;
mod protocols;
mod refusal;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::core::{LogId, NodeId};
use crate::history::Outline;
use crate::identity::{ClusterId, ClusterRecord, Identity};
use crate::lineage::{fences, parent};
use crate::mutant;
use crate::snapshot::Origin;
pub use messages::Probe;
pub(crate) use messages::{
    ANSWER_BYTES_MAX, Answer, FirstFrame, HELLO_BYTES_MAX, Hello, Location, Purpose, encode_hello,
    read_hello, write_answer,
};
pub use protocols::{PROTOCOL_MAX, PROTOCOL_MIN, Protocols};
pub use refusal::Refusal;

/// How many nodes that are not in this node's configuration may send messages to it.
pub(crate) const UNKNOWN_PEERS_MAX: usize = 16;

/// Which nodes are accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AcceptedNodes {
    /// While forming a cluster of these members, restored from this backup.
    Forming { listed: BTreeSet<NodeId>, origin: Option<Origin> },
    /// While waiting to be added to a cluster.
    Joining,
    /// While opening the files of a cluster that this node has just formed. Only the other founders get an answer: the record.
    Founding,
    /// Before a node starts. If it is in a cluster, it is about to recover that, up to this entry. In no cluster, any entry
    /// says that it has a restored backup.
    Listening { last: Option<LogId> },
    /// While the start of a member waits for disk space.
    WaitingForSpace,
    /// As a member of a cluster.
    Formed(Members),
}

/// The members in this node's newest configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Members {
    /// The incarnation of each member, 0 if it is unknown. Includes members that are leaving and still need entries.
    pub(crate) incarnations: BTreeMap<NodeId, u64>,
    /// The member at each `HOST:PORT`. If several have the same, the one with the highest id.
    pub(crate) addresses: BTreeMap<String, NodeId>,
    /// Members that a committed configuration has removed.
    pub(crate) removed: BTreeSet<NodeId>,
    /// Whether one more unknown node may be accepted.
    pub(crate) accepts_unknown: bool,
    /// Whether this node knows that its own addition is committed.
    pub(crate) is_committed_member: bool,
    pub(crate) has_leader: bool,
    /// The last entry of this node's log, while it has no leader.
    pub(crate) last: Option<LogId>,
    /// See [`Location::Here`].
    pub(crate) nonce: u64,
    pub(crate) outline: Outline,
    /// Where this node dials the sender of the hello.
    pub(crate) route: String,
}

impl Members {
    /// Whether a node that claims to be this member is accepted.
    fn check(&self, member: NodeId, incarnation: u64) -> Result<(), Refusal> {
        check_member(&self.incarnations, &self.removed, member, incarnation)
    }
}

/// Whether a node that claims to be this member, with this disk, is accepted.
pub(crate) fn check_member(
    incarnations: &BTreeMap<NodeId, u64>,
    removed: &BTreeSet<NodeId>,
    member: NodeId,
    incarnation: u64,
) -> Result<(), Refusal> {
    match incarnations.get(&member) {
        // The planted bugs: a wiped disk returns as the old voter, and messages from anyone are accepted.
        Some(_) if mutant!("wiped-id") || mutant!("cluster-mix") => Ok(()),
        Some(0) => Ok(()),
        Some(expected) if *expected != incarnation => Err(Refusal::WrongIncarnation { expected: *expected }),
        Some(_) => Ok(()),
        None if removed.contains(&member) => Err(Refusal::Removed),
        None => Err(Refusal::UnknownMember),
    }
}

/// Decides how to answer a hello. `context` is what this node says about itself to the users of the library.
pub(crate) fn judge(
    local: &Identity,
    context: &Bytes,
    accepted_nodes: &AcceptedNodes,
    hello: &Hello,
    protocol: u16,
) -> Answer {
    let Identity { member, incarnation, .. } = *local;
    if let Some(answer) = answer_anyone(local, context, accepted_nodes, hello) {
        return answer;
    }
    // A member that does not run yet tells no caller that it is removed. Its pre-flight check may still find that the caller's cluster works.
    if matches!(accepted_nodes, AcceptedNodes::Listening { .. } | AcceptedNodes::WaitingForSpace) {
        return Answer::Refuse(Refusal::NotFormed);
    }
    if let Some((ours, its)) = local.cluster.as_ref().zip(hello.cluster)
        && fences(ours.cluster, parent(ours), its)
    {
        return Answer::Refuse(Refusal::Removed);
    }
    if hello.to != member && !mutant!("cluster-mix") {
        return Answer::Refuse(Refusal::WrongMember { member });
    }
    let members = match (accepted_nodes, &hello.purpose) {
        (AcceptedNodes::Forming { listed, origin }, Purpose::Formation { .. }) => {
            let (listed, context) = (listed.clone(), context.clone());
            return Answer::Empty { incarnation, listed, origin: *origin, context };
        }
        (AcceptedNodes::Joining, Purpose::Formation { .. }) => {
            return Answer::Refuse(Refusal::Joining);
        }
        (AcceptedNodes::Founding, Purpose::Formation { .. }) => return answer_founder(local, hello),
        (AcceptedNodes::Formed(members), _) => members,
        _ => return Answer::Refuse(Refusal::NotFormed),
    };
    let Some(record) = &local.cluster else { return Answer::Refuse(Refusal::NotFormed) };
    let asks = hello.purpose.asks();
    // A node that asks for the cluster's record may not be in a cluster yet, but must not be in another one.
    if hello.cluster != Some(record.cluster) && !(asks && hello.cluster.is_none()) && !mutant!("cluster-mix")
    {
        return Answer::Refuse(Refusal::WrongCluster { cluster: record.cluster });
    }
    match members.check(hello.member, hello.incarnation) {
        // It was added before it ran. The leader must first learn which disk it has. The disks of founding members may
        // be unknown, too, until this node has read the configuration, but they are in the record.
        Ok(())
            if asks
                && members.incarnations.get(&hello.member) == Some(&0)
                && !record.members.contains_key(&hello.member) =>
        {
            Answer::Refuse(Refusal::UnknownMember)
        }
        Ok(()) if asks => Answer::Formed(record.clone()),
        Err(Refusal::UnknownMember) if !asks && !members.accepts_unknown => {
            Answer::Refuse(Refusal::TooManyUnknown)
        }
        Err(refusal) if asks || refusal != Refusal::UnknownMember => Answer::Refuse(refusal),
        _ => Answer::Accept { protocol, cluster: record.cluster, member, incarnation },
    }
}

/// Answers the questions that need no id.
fn answer_anyone(
    local: &Identity,
    context: &Bytes,
    accepted_nodes: &AcceptedNodes,
    hello: &Hello,
) -> Option<Answer> {
    let Identity { member, incarnation, .. } = *local;
    let cluster = local.cluster.as_ref().map(|record| record.cluster);
    let looked = |has_leader, last, outline| Answer::Looked {
        record: local.cluster.clone(),
        has_leader,
        last,
        outline,
    };
    Some(match (&hello.purpose, accepted_nodes) {
        (Purpose::Probe, _) => {
            let empty = cluster.is_none() && !local.log_created;
            let joining = match accepted_nodes {
                AcceptedNodes::Listening { .. } => cluster.is_some(),
                other => *other == AcceptedNodes::Joining,
            };
            Answer::Probed(Probe { member, incarnation, cluster, empty, joining, context: context.clone() })
        }
        (Purpose::Find, AcceptedNodes::Formed(members)) => {
            Answer::Found { by: member, member: members.addresses.get(&hello.address).copied() }
        }
        (Purpose::Find, _) => Answer::Refuse(Refusal::NotFormed),
        (Purpose::Look, AcceptedNodes::Formed(members)) => {
            looked(members.has_leader, members.last, members.outline.clone())
        }
        (Purpose::Look, AcceptedNodes::Listening { last }) => looked(false, *last, Outline::empty()),
        (Purpose::Look, AcceptedNodes::Forming { origin: Some(origin), .. }) => {
            looked(false, Some(origin.last), Outline::empty())
        }
        (Purpose::Look, _) => looked(false, None, Outline::empty()),
        (Purpose::Locate, AcceptedNodes::Formed(members)) if hello.cluster == cluster => {
            Answer::Located(locate(local, members, hello))
        }
        (Purpose::Locate, _) => Answer::Located(Location::Unknown),
        _ => return None,
    })
}

/// A node with the same id but another incarnation is no copy: it has another disk.
fn locate(local: &Identity, members: &Members, hello: &Hello) -> Location {
    if hello.member == local.member && hello.incarnation == local.incarnation {
        return Location::Here { has_leader: members.has_leader, nonce: members.nonce };
    }
    let by = (members.is_committed_member || mutant!("uncommitted-member-believed")).then_some(local.member);
    match members.check(hello.member, hello.incarnation) {
        Ok(()) => Location::Elsewhere { by, route: members.route.clone() },
        Err(refusal) => Location::NoMember { by, is_removed: refusal == Refusal::Removed },
    }
}

/// Gives the record only to a disk that it lists. The running node judges all others, by its newest configuration.
fn answer_founder(local: &Identity, hello: &Hello) -> Answer {
    let is_founder = |record: &&ClusterRecord| {
        hello.cluster.is_none()
            && record.members.get(&hello.member).is_some_and(|it| it.incarnation == hello.incarnation)
    };
    let record = local.cluster.as_ref().filter(is_founder).cloned();
    record.map_or(Answer::Refuse(Refusal::NotFormed), Answer::Formed)
}

/// Checks on the connecting side whether the right node has answered. `incarnation` is 0 if it is unknown. Returns what
/// is wrong.
pub(crate) fn check_accept(
    cluster: u128,
    to: NodeId,
    incarnation: u64,
    answer: &Answer,
) -> Result<(), String> {
    if mutant!("cluster-mix") {
        return Ok(());
    }
    let Answer::Accept { protocol, cluster: its_cluster, member, incarnation: its_incarnation } = answer
    else {
        return Err("its answer does not match the question".to_owned());
    };
    if !(PROTOCOL_MIN..=PROTOCOL_MAX).contains(protocol) {
        return Err(format!("it chose protocol {protocol}, which was not offered"));
    }
    if *its_cluster != cluster {
        return Err(format!("it is in cluster {}: correct the address of {to}", ClusterId(*its_cluster)));
    }
    if *member != to {
        return Err(format!(
            "{member} is at that address: correct the address of {to}, unless {member} is replacing it"
        ));
    }
    if incarnation != 0 && *its_incarnation != incarnation && !mutant!("wiped-id") {
        return Err(format!("it is {to} with another disk (wrong incarnation)"));
    }
    Ok(())
}

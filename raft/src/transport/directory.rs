//! Which nodes may send messages here, and how each is answered.
//!
//! *Members* are those in the configuration, and those that are leaving and still need entries. *Unknown peers* are in
//! the same cluster, but not in the configuration that this node has. Most often they were added while this node was
//! down. Their messages are accepted, because this node may need a vote request or an append from one to learn the
//! missing configuration. Answers go to the address that the peer sent, for as long as its stream lives.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::handshake::{AcceptedNodes, Hello, Members, Refusal, UNKNOWN_PEERS_MAX, check_member};
use super::outbox::Outbox;
use super::support::Task;
use crate::core::{LogId, NodeId};

/// Shared by accepting, sending and the node. No call blocks.
#[derive(Default)]
pub(super) struct Directory(Mutex<Entries>);

#[derive(Default)]
struct Entries {
    incarnations: BTreeMap<NodeId, u64>,
    addresses: BTreeMap<String, NodeId>,
    removed: BTreeSet<NodeId>,
    /// The members that may not join yet.
    held_off: BTreeSet<NodeId>,
    /// See [`Members::is_committed_member`].
    is_committed_member: bool,
    /// The queue to each peer, member or unknown.
    outboxes: BTreeMap<NodeId, Arc<Outbox>>,
    /// Invariant: none of them is a member.
    unknown: BTreeMap<NodeId, UnknownPeer>,
    /// How many streams unknown peers have opened so far.
    streams_opened: u64,
    has_leader: bool,
    last: Option<LogId>,
}

/// A node that this node's configuration does not contain.
struct UnknownPeer {
    incarnation: u64,
    address: String,
    /// The number of its newest stream.
    stream: u64,
    /// The connection back to it. `None` if it sent no address.
    link: Option<Task>,
}

/// The connection back to a peer that was unknown.
pub(super) struct ReturnLink {
    pub(super) address: String,
    pub(super) outbox: Arc<Outbox>,
    pub(super) link: Task,
}

/// The result of [`Directory::register`].
pub(super) enum Registered {
    Member,
    /// Pass the stream's number to [`Directory::stream_ended`] when it ends.
    Unknown {
        stream: u64,
        /// Whether there is no connection back to it yet.
        is_new: bool,
    },
}

impl Directory {
    /// Adopts a configuration. Returns the peers whose streams must be closed: they are not accepted any more, or not
    /// with their current disk.
    pub(super) fn update(
        &self,
        incarnations: BTreeMap<NodeId, u64>,
        addresses: BTreeMap<String, NodeId>,
        removed: BTreeSet<NodeId>,
    ) -> BTreeSet<NodeId> {
        let mut entries = self.lock();
        let before = entries.incarnations.iter();
        let mut expelled: BTreeSet<NodeId> =
            before.filter(|(id, disk)| incarnations.get(id) != Some(disk)).map(|(id, _)| *id).collect();
        for (id, known) in &entries.unknown {
            let other_disk = incarnations.get(id).is_some_and(|disk| ![0, known.incarnation].contains(disk));
            if removed.contains(id) && !incarnations.contains_key(id) || other_disk {
                expelled.insert(*id);
            }
        }
        entries.incarnations = incarnations;
        entries.addresses = addresses;
        entries.removed = removed;
        expelled
    }

    /// The members that are accepted, for the handshake with `peer`.
    pub(super) fn accepted_nodes(&self, peer: NodeId) -> AcceptedNodes {
        let entries = self.lock();
        let mut incarnations = entries.incarnations.clone();
        incarnations.retain(|id, _| !entries.held_off.contains(id));
        AcceptedNodes::Formed(Members {
            incarnations,
            addresses: entries.addresses.clone(),
            removed: entries.removed.clone(),
            is_committed_member: entries.is_committed_member,
            has_leader: entries.has_leader,
            last: entries.last,
            nonce: 0,
            outline: crate::history::Outline::empty(),
            route: String::new(),
            accepts_unknown: entries.unknown.len() < UNKNOWN_PEERS_MAX || entries.unknown.contains_key(&peer),
        })
    }

    pub(super) fn hold_off(&self, newcomers: BTreeSet<NodeId>) {
        self.lock().held_off = newcomers;
    }

    pub(super) fn set_committed_member(&self, is_committed: bool) {
        self.lock().is_committed_member = is_committed;
    }

    pub(super) fn set_leadership(&self, has_leader: bool, last: LogId) {
        let mut entries = self.lock();
        entries.has_leader = has_leader;
        // With a leader, the log grows.
        entries.last = (!has_leader).then_some(last);
    }

    /// The known incarnation of `peer`; 0 if it is unknown.
    pub(super) fn incarnation(&self, peer: NodeId) -> u64 {
        let entries = self.lock();
        let known = || entries.unknown.get(&peer).map(|known| known.incarnation);
        entries.incarnations.get(&peer).copied().or_else(known).unwrap_or(0)
    }

    /// Whether a peer is still accepted after its handshake.
    pub(super) fn accepts(&self, hello: &Hello) -> bool {
        let Entries { incarnations, removed, .. } = &*self.lock();
        let checked = check_member(incarnations, removed, hello.member, hello.incarnation);
        matches!(checked, Ok(()) | Err(Refusal::UnknownMember))
    }

    /// Registers a peer after its handshake, if it is still accepted.
    pub(super) fn register(
        &self,
        peer: NodeId,
        incarnation: u64,
        address: &str,
    ) -> Result<Registered, Refusal> {
        let mut entries = self.lock();
        let Entries { incarnations, removed, unknown, outboxes, streams_opened, .. } = &mut *entries;
        match check_member(incarnations, removed, peer, incarnation) {
            Ok(()) => return Ok(Registered::Member),
            Err(Refusal::UnknownMember) => {}
            Err(refusal) => return Err(refusal),
        }
        *streams_opened += 1;
        let stream = *streams_opened;
        if let Some(known) = unknown.get_mut(&peer)
            && (known.incarnation, known.address.as_str()) == (incarnation, address)
        {
            known.stream = stream;
            // The stream before may have been replaced before it connected back.
            return Ok(Registered::Unknown { stream, is_new: known.link.is_none() });
        }
        if unknown.len() >= UNKNOWN_PEERS_MAX && !unknown.contains_key(&peer) {
            return Err(Refusal::TooManyUnknown);
        }
        outboxes.remove(&peer);
        unknown.insert(peer, UnknownPeer { incarnation, address: address.to_owned(), stream, link: None });
        Ok(Registered::Unknown { stream, is_new: true })
    }

    /// Registers the connection back to an unknown peer. Returns it if the peer is gone or has become a member.
    pub(super) fn set_return_link(
        &self,
        peer: NodeId,
        stream: u64,
        outbox: Arc<Outbox>,
        link: Task,
    ) -> Option<Task> {
        let mut entries = self.lock();
        let Some(known) = entries.unknown.get_mut(&peer).filter(|known| known.stream == stream) else {
            return Some(link);
        };
        let before = known.link.replace(link);
        entries.outboxes.insert(peer, outbox);
        before
    }

    /// An unknown peer's stream has ended. Returns the connection back to it, unless it has connected again or become a
    /// member.
    pub(super) fn stream_ended(&self, peer: NodeId, stream: u64) -> Option<Task> {
        let mut entries = self.lock();
        if entries.unknown.get(&peer).is_none_or(|known| known.stream != stream) {
            return None;
        }
        entries.outboxes.remove(&peer);
        entries.unknown.remove(&peer)?.link
    }

    /// The addresses that an unknown peer has sent.
    pub(super) fn address_of_unknown(&self, peer: NodeId) -> Option<String> {
        self.lock().unknown.get(&peer).map(|known| known.address.clone())
    }

    /// Removes an unknown peer that becomes a member, or that is not accepted any more. Returns the connection to it.
    pub(super) fn take_unknown(&self, peer: NodeId) -> Option<ReturnLink> {
        let mut entries = self.lock();
        let UnknownPeer { address, link, .. } = entries.unknown.remove(&peer)?;
        Some(ReturnLink { address, outbox: entries.outboxes.remove(&peer)?, link: link? })
    }

    /// Sets the queue for messages to `peer`.
    pub(super) fn set_outbox(&self, peer: NodeId, outbox: Arc<Outbox>) {
        self.lock().outboxes.insert(peer, outbox);
    }

    /// From now on, messages to `peer` are dropped.
    pub(super) fn remove_outbox(&self, peer: NodeId) {
        self.lock().outboxes.remove(&peer);
    }

    /// Calls `act` with the queue to `peer`, if there is one.
    pub(super) fn with_outbox(&self, peer: NodeId, act: impl FnOnce(&Outbox)) {
        // Encoding a message takes time, so do it without the lock.
        if let Some(outbox) = self.outbox(peer) {
            act(&outbox);
        }
    }

    pub(super) fn outbox(&self, peer: NodeId) -> Option<Arc<Outbox>> {
        self.lock().outboxes.get(&peer).cloned()
    }

    fn lock(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn register(directory: &Directory, id: u64) -> Result<u64, Refusal> {
        match directory.register(NodeId(id), id, "somewhere") {
            Ok(Registered::Unknown { stream, .. }) => Ok(stream),
            Ok(Registered::Member) => panic!("n{id} is no member"),
            Err(refusal) => Err(refusal),
        }
    }

    fn accepts_unknown(directory: &Directory, id: u64) -> bool {
        matches!(
            directory.accepted_nodes(NodeId(id)),
            AcceptedNodes::Formed(Members { accepts_unknown: true, .. })
        )
    }

    #[test]
    fn concurrent_unknown_peers_cannot_exceed_the_limit() {
        let directory = Directory::default();
        let streams_opened: Vec<u64> =
            (0..UNKNOWN_PEERS_MAX as u64).map(|id| register(&directory, id).ok().unwrap()).collect();
        // The handshake had told this one that there was space.
        assert_eq!(register(&directory, 90), Err(Refusal::TooManyUnknown));
        assert!(
            !accepts_unknown(&directory, 90) && accepts_unknown(&directory, 5),
            "one that is connected may connect again"
        );
        let again = register(&directory, 5).ok().unwrap();
        assert!(directory.stream_ended(NodeId(5), streams_opened[5]).is_none());
        assert!(!accepts_unknown(&directory, 90), "only its older stream has ended");
        directory.stream_ended(NodeId(5), again);
        assert!(accepts_unknown(&directory, 90) && register(&directory, 90).is_ok());
    }

    #[test]
    fn a_stream_that_replaces_another_one_connects_back_if_that_one_did_not() {
        let directory = Directory::default();
        let is_new = || match directory.register(NodeId(1), 1, "somewhere") {
            Ok(Registered::Unknown { is_new, .. }) => is_new,
            _ => panic!("n1 is accepted as an unknown peer"),
        };
        assert!(is_new());
        assert!(is_new(), "answers to the peer would be dropped for as long as it stays connected");
    }

    #[test]
    fn a_peer_removed_during_the_handshake_is_refused() {
        let directory = Directory::default();
        directory.update([(NodeId(1), 7)].into(), BTreeMap::new(), [NodeId(2)].into());
        assert_eq!(register(&directory, 2), Err(Refusal::Removed));
        assert_eq!(register(&directory, 1), Err(Refusal::WrongIncarnation { expected: 7 }));
    }
}

//! Where each member may be reached.
//!
//! The configuration can be out of date: a member that has moved needs a leader to record that, and a node that was away has
//! an old log. So a node also dials the addresses in a member's newest hello, and those that the [search](super::search) has
//! found. None of this is stored. The handshake checks who answers, so a wrong address is harmless.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::Shared;
use super::handshake::PROTOCOL_MIN;
use super::outbox::{LinkState, Outbox};
use crate::address;
use crate::core::NodeId;
use crate::{mutant, sometimes};

/// How many results of the search are kept for each member.
const FOUND_MAX: usize = 4;

/// The addresses of all members. No call blocks.
#[derive(Default)]
pub(super) struct Routes(Mutex<Entries>);

#[derive(Default)]
struct Entries {
    /// What the configuration says about this node.
    own: String,
    peers: BTreeMap<NodeId, Route>,
}

#[derive(Default)]
struct Route {
    /// From this node's options, or else from the configuration.
    listed: String,
    /// From the member's newest hello.
    heard: String,
    /// From the search, newest first.
    found: VecDeque<String>,
}

impl Route {
    /// `first`, and then all hints.
    fn after(&self, first: &str) -> String {
        address::join([first, &self.heard].into_iter().chain(self.found.iter().map(String::as_str)))
    }

    /// Whether `list` has a host or port that is not tried yet.
    fn lacks(&self, list: &str) -> bool {
        let known = self.after(&self.listed);
        address::split(list).any(|address| !address::overlap(address, &known))
    }
}

impl Routes {
    /// Adopts the addresses of a configuration, and forgets all other nodes.
    pub(super) fn update(&self, own: &str, listed: &BTreeMap<NodeId, String>) {
        let mut entries = self.lock();
        own.clone_into(&mut entries.own);
        entries.peers.retain(|id, _| listed.contains_key(id));
        for (id, address) in listed {
            let route = entries.peers.entry(*id).or_default();
            if route.listed != *address {
                route.listed.clone_from(address);
                route.found.clear();
            }
        }
    }

    /// The address of a member in this node's options or configuration.
    pub(super) fn listed(&self, peer: NodeId) -> Option<String> {
        self.lock().peers.get(&peer).map(|route| route.listed.clone())
    }

    /// The addresses to dial for `peer`: those in `first`, and then the hints.
    pub(super) fn candidates(&self, peer: NodeId, first: &str) -> String {
        self.lock().peers.get(&peer).map_or_else(|| first.to_owned(), |route| route.after(first))
    }

    /// The other members.
    pub(super) fn members(&self) -> Vec<NodeId> {
        self.lock().peers.keys().copied().collect()
    }

    fn lock(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Shared {
    /// The addresses in this node's hellos: those in its options, and those in its configuration.
    pub(super) fn own_addresses(&self) -> String {
        let listed = self.routes.lock().own.clone();
        // The options know better whether a port uses TLS.
        let others = address::split(&listed).filter(|it| !address::overlap(it, &self.address));
        let all = address::join([self.address.as_str()].into_iter().chain(others));
        let may_meet_first_release = *self.handshakes.protocols().range().start() == PROTOCOL_MIN;
        if may_meet_first_release { address::plain(&all).to_owned() } else { all }
    }

    /// All addresses at which this node dials a member.
    pub(super) fn route(&self, member: NodeId) -> String {
        self.routes.candidates(member, &self.routes.listed(member).unwrap_or_default())
    }

    /// Records the addresses in the hello of a member that was accepted.
    pub(super) fn heard(&self, peer: NodeId, list: &str) {
        let mut entries = self.routes.lock();
        let Some(route) = entries.peers.get_mut(&peer) else { return };
        if list.is_empty() || mutant!("address-unheard") {
            return;
        }
        let is_new = route.lacks(list);
        let before = std::mem::replace(&mut route.heard, list.to_owned());
        drop(entries);
        // Then the stream to its old machine may be half open.
        let has_moved = !before.is_empty() && address::plain(&before) != address::plain(list);
        if has_moved || (is_new && self.connected_at(peer).is_none()) {
            sometimes!("transport/member-moved");
            tracing::info!(%peer, address = list, "a member has another address");
            self.directory.with_outbox(peer, Outbox::redirect);
        }
    }

    /// Records an address that the search has found for a member.
    pub(super) fn found(&self, peer: NodeId, address: &str) {
        if self.connected_at(peer).is_some() {
            return;
        }
        let mut entries = self.routes.lock();
        let Some(route) = entries.peers.get_mut(&peer) else { return };
        if address::split(&route.after(&route.listed)).any(|known| known == address) {
            return;
        }
        route.found.truncate(FOUND_MAX - 1);
        route.found.push_front(address.to_owned());
        drop(entries);
        sometimes!("transport/member-found");
        tracing::info!(%peer, address, "found a member at another address");
        self.directory.with_outbox(peer, Outbox::redirect);
    }

    /// The state of the link to `peer`.
    pub(super) fn link_state(&self, peer: NodeId) -> LinkState {
        let mut state = LinkState::Connecting;
        self.directory.with_outbox(peer, |outbox| state = outbox.link_state());
        state
    }

    /// The address of the stream to `peer`, if there is one.
    pub(super) fn connected_at(&self, peer: NodeId) -> Option<String> {
        match self.link_state(peer) {
            LinkState::Connected { address, .. } => Some(address),
            LinkState::Connecting | LinkState::Failed { .. } => None,
        }
    }

    /// Whether the stream to `peer` goes to an address in `list`. One without a scheme stands for both schemes.
    pub(super) fn is_connected_at(&self, peer: NodeId, list: &str) -> bool {
        self.connected_at(peer).is_some_and(|at| {
            address::split(list)
                .any(|it| it == at || it == address::host_port(&at) || address::host_port(it) == at)
        })
    }

    /// The address of each member that this node is connected to.
    pub(super) fn connections(&self) -> BTreeMap<NodeId, String> {
        self.routes.members().into_iter().filter_map(|id| Some((id, self.connected_at(id)?))).collect()
    }
}

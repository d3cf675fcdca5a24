//! Looks for members that have moved.
//!
//! If only one of two members has moved, it dials the other, and its hello says where it is. If both have, neither knows
//! the other's address. So while a member is not connected, this node asks:
//!
//! - the members that it is connected to, where they reach the others;
//! - the *seeds*, which node they are. Seeds are addresses from the operator, for the case that all members have moved.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;

use super::Shared;
use super::calls::{CONNECTIONS_REQUEST, Caller};
use super::dial::{Dialled, dial};
use super::handshake::{Answer, Hello, PROTOCOL_MIN, Purpose};
use super::outbox::LinkState;
use super::support::{Backoff, Task};
use crate::address;
use crate::clock::{sleep, timeout};
use crate::core::NodeId;
use crate::mutant;

impl Caller {
    /// Searches until dropped. `seeds` is a list of addresses.
    pub(crate) async fn search(&self, seeds: &str) -> Infallible {
        let shared = self.shared();
        let seed = shared.handshakes.local().incarnation;
        let mut backoff = Backoff::new(shared.options.backoff_min, shared.options.backoff_max, seed);
        let mut probes = BTreeMap::<&str, Task>::new();
        loop {
            sleep(&*shared.clock, backoff.draw()).await;
            let connections = shared.connections();
            if connections.len() == shared.routes.members().len() {
                continue;
            }
            // A seed that does not answer must not delay the others.
            probes.retain(|_, probe| !probe.is_finished());
            let known = address::join(connections.values().chain([&shared.address]).map(String::as_str));
            for seed in address::split(seeds).filter(|seed| !address::overlap(seed, &known)) {
                probes.entry(seed).or_insert_with(|| Task::spawn(probe(Arc::clone(shared), seed.to_owned())));
            }
            for (peer, at) in connections.iter().filter(|_| !mutant!("address-unasked")) {
                for (member, address) in self.connections_of(*peer, at).await.unwrap_or_default() {
                    shared.found(member, &address);
                }
            }
        }
    }

    /// Asks `peer` where it reaches the other members.
    async fn connections_of(&self, peer: NodeId, address: &str) -> Option<BTreeMap<NodeId, String>> {
        let shared = self.shared();
        // The first release would pass the request on to its program.
        if !matches!(shared.link_state(peer), LinkState::Connected { protocol, .. } if protocol > PROTOCOL_MIN)
        {
            return None;
        }
        let call = self.call(peer, address, Bytes::from_static(CONNECTIONS_REQUEST));
        let answer = timeout(&*shared.clock, shared.options.handshake_timeout, call).await.ok()?.ok()?;
        postcard::from_bytes(&answer).ok()
    }
}

/// Asks which node is at `seed`.
async fn probe(shared: Arc<Shared>, seed: String) {
    // Whoever is there learns nothing about the cluster.
    let hello = Hello::anonymous(shared.member(), NodeId(0), Purpose::Probe);
    let dialled = dial(&*shared.clock, &*shared.net, &seed, &hello, &shared.options).await;
    if let Ok(Dialled { answer: Answer::Probed(probe), .. }) = dialled
        && probe.cluster == Some(shared.record.cluster)
    {
        shared.found(probe.member, &seed);
    }
}

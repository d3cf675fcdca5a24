//! The [addresses](raft::address) of members: changing them, and whether they work.
//!
//! From cluster version 3, the configuration has a member's URLs as they were given. Before that it has one `HOST:PORT`,
//! because 0.1.0 would take anything else for a host name.

use std::time::Duration;

use raft::core::{Change, Member, NodeId, Reason};
use raft::transport::{PeerOptions, PeerState, founder_states};
use raft::{address, clock};

use super::Api;
use super::parts::Cluster;
use crate::client::{ClientError, ClientReason, Consistency};
use crate::version::{ClusterVersion, VersionTooLow};
use crate::wire::{RequestBody, ServerReason};

/// How long a request waits for a new cluster to raise its version.
const FOUNDING_MAX: Duration = Duration::from_secs(3);

/// How long another founder may take to connect, and to answer, when an operator asks about it.
const FOUNDER_TIMEOUT: Duration = Duration::from_secs(1);

/// How often a change is repeated, because another one came in between.
const CONFLICTS_MAX: u32 = 16;

impl Cluster<'_> {
    /// All addresses at which member `id` serves clients; empty if they are unknown.
    #[must_use]
    pub fn client_urls(self, id: NodeId) -> String {
        self.service.client_urls_of(id).unwrap_or_default()
    }

    /// What the configuration can hold for a member with these URLs. `uses_tls`: whether an address without a scheme means TLS.
    ///
    /// # Errors
    /// The cluster version is too low, and a single `HOST:PORT` would not mean the same.
    pub async fn peer_address(self, urls: &str, uses_tls: bool) -> Result<String, VersionTooLow> {
        let version = || self.cluster_version().unwrap_or_default();
        if version() < ClusterVersion::V3 {
            let feature = match address::split(urls).count() {
                1 if uses_tls || !urls.starts_with("https://") => return Ok(address::plain(urls).to_owned()),
                1 => "a member with TLS beside members without it",
                _ => "a member with several peer URLs",
            };
            let _ =
                clock::timeout(&*self.service.local.clock, FOUNDING_MAX, self.service.founding.lock()).await;
            // If this fails, the version may be old, and the request can be repeated.
            let _ = self.up_to_date(Consistency::Linearizable).await;
            version().require(ClusterVersion::V3, feature)?;
        }
        Ok(urls.to_owned())
    }

    /// Changes the address for peers of member `id` to a [`peer_address`](Self::peer_address), and nothing else.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn move_member(self, id: NodeId, address: &str) -> Result<(), ClientError> {
        let mut conflicts = 0;
        loop {
            let membership = self.membership().await?;
            let Some(known) = membership.configuration.nodes.get(&id) else {
                return Err(self.local_error(Reason::NotMember(id).into()));
            };
            if known.address == address {
                return Ok(());
            }
            let member = Member { address: address.to_owned(), ..known.clone() };
            match self.update_member(id, member, membership.index).await {
                Err(ClientError::NotDone(ClientReason::Server {
                    reason: ServerReason::MembershipChanged { .. },
                    ..
                })) if conflicts < CONFLICTS_MAX => conflicts += 1,
                result => return result,
            }
        }
    }

    /// Whether this member reaches each other one, and why not. Until its node runs, this asks the members in its options
    /// whether they can form a cluster with it.
    pub async fn peer_states(self) -> Vec<PeerState> {
        let local = &self.service.local;
        if let Some(node) = local.node() {
            let mut states = node.raft.peer_states();
            states.iter_mut().for_each(|state| state.address = without_repeats(&state.address));
            return states;
        }
        let Some(listed) = local.listed.get() else { return Vec::new() };
        // Everyone may ask, so only one at a time opens connections.
        let _permit = self.service.measurements.acquire().await;
        let (connect_timeout, handshake_timeout) = (FOUNDER_TIMEOUT, FOUNDER_TIMEOUT);
        let options = PeerOptions { connect_timeout, handshake_timeout, ..PeerOptions::default() };
        founder_states(&local.clock, &local.net, &options, local.options.id, listed).await
    }
}

impl Api {
    /// Replaces what the configuration at `index` says about member `id`. Fails if a newer one is in force.
    pub(crate) async fn update_member(
        &self,
        id: NodeId,
        member: Member,
        index: u64,
    ) -> Result<(), ClientError> {
        let (changes, expected) = (vec![Change::Update { id, member }], Some(index));
        self.service.ask_about_members(RequestBody::ChangeMembers { changes, expected }).await.map(drop)
    }
}

/// A list of addresses for messages: each host and port once, whatever schemes are tried there.
pub(crate) fn without_repeats(list: &str) -> String {
    let mut seen = std::collections::BTreeSet::new();
    raft::address::join(raft::address::split(list).filter(|it| seen.insert(raft::address::host_port(it))))
}

//! Tells the cluster this member's name and addresses, if they differ from those in the configuration.
//!
//! The name and the addresses for clients are those in the member's options. For peers the configuration comes first, as in
//! etcd: `member update` changes it, and the options may still describe the first start. So the options replace it only if
//! an address in it does not lead to this member any more, and one in the options does.
//!
//! This happens once after each start, and once more when the cluster version allows URLs.

use std::sync::atomic::Ordering;
use std::time::Duration;

use raft::address;
use raft::core::{Member, NodeId, Reason};
use raft::internal::is_own_address;

use crate::client::{ClientError, Consistency};
use crate::server::service::Api;
use crate::version::ClusterVersion;
use crate::wire::Contact;

/// The first and the longest time between two attempts.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// Members that have moved together refuse each other's changes for a while. A refusal that lasts must not keep a member unready.
const UNREADY_ATTEMPTS_MAX: u32 = 7;

/// Tries until the configuration has `own` and the right addresses for this member, or the server stops.
pub(crate) async fn run(api: Api, id: NodeId, own: Contact) {
    let listed = api.service.local.listed.get().and_then(|listed| listed.get(&id));
    let peer = listed.map(|member| member.address.clone()).unwrap_or_default();
    api.service.has_unrecorded_move.store(has_moved(&api, id, &peer), Ordering::Relaxed);
    let mut announcer =
        Announcer { api: &api, id, own, peer, first_listed: None, has_warned: false, attempts: 0 };
    let announced = async {
        let (mut pause, mut announced) = (PAUSE_MIN, None);
        while announced < Some(ClusterVersion::V3) {
            if announced < api.cluster().cluster_version() {
                let outcome = announcer.attempt().await;
                announcer.update_readiness(outcome.is_ok());
                announced = outcome.unwrap_or_default();
            }
            api.sleep(pause).await;
            pause = (2 * pause).min(PAUSE_MAX);
        }
    };
    tokio::select! {
        biased;
        () = api.stopping() => {}
        () = announced => {}
    }
}

/// Whether the configuration has none of the addresses in `peer` for this member.
fn has_moved(api: &Api, id: NodeId, peer: &str) -> bool {
    let Some(node) = api.service.local.node() else { return false };
    let membership = node.membership.borrow();
    let Some(known) = membership.configuration.nodes.get(&id) else { return false };
    !peer.is_empty() && !address::overlap(&known.address, peer)
}

struct Announcer<'a> {
    api: &'a Api,
    id: NodeId,
    own: Contact,
    /// The addresses for peers in this member's options; may be empty.
    peer: String,
    /// Those in the configuration at the first attempt. If they change later, the operator prepares a move.
    first_listed: Option<String>,
    has_warned: bool,
    /// Counted since the leader first listed this member with its incarnation.
    attempts: u32,
}

impl Announcer<'_> {
    /// A member that has moved is ready after the first attempt without an error. That need not have recorded the address: behind NAT,
    /// a member may never reach itself.
    fn update_readiness(&mut self, is_ok: bool) {
        let has_leader_answered = self.first_listed.is_some();
        if !has_leader_answered {
            return;
        }
        self.attempts = self.attempts.saturating_add(1);
        if is_ok || self.attempts >= UNREADY_ATTEMPTS_MAX {
            self.api.service.has_unrecorded_move.store(false, Ordering::Relaxed);
        }
    }

    /// Returns the cluster version, if there is nothing left to do in it.
    async fn attempt(&mut self) -> Result<Option<ClusterVersion>, ClientError> {
        let (api, id) = (self.api, self.id);
        // This needs a leader. So an only voter keeps its recorded address until it has asked there for its original.
        let membership = api.cluster().membership().await?;
        // If the disk is unknown, the leader adds it first.
        let Some(known) = membership.configuration.nodes.get(&id).filter(|known| known.incarnation != 0)
        else {
            return Ok(None);
        };
        self.first_listed.get_or_insert_with(|| known.address.clone());
        // Otherwise this member could miss that the version has risen, and replace its URLs.
        api.cluster().members(Consistency::Linearizable).await?;
        let version = api.cluster().cluster_version().unwrap_or_default();
        let stored = |urls: &str| {
            if version < ClusterVersion::V3 { address::plain(urls).to_owned() } else { urls.to_owned() }
        };
        let client =
            api.service.local.options.clients.get(&id).filter(|urls| address::plain(urls) == self.own.client);
        let contact = Contact { client: stored(client.unwrap_or(&self.own.client)), ..self.own.clone() };
        let peer = self.peer_address(known, stored(&self.peer)).await;
        let address = peer.clone().unwrap_or_else(|| known.address.clone());
        let member = Member { address, context: contact.to_context(), ..known.clone() };
        if member != *known {
            raft::sometimes!("membership/address-announced");
            api.update_member(id, member, membership.index).await?;
            tracing::info!(
                peer,
                client = contact.client,
                name = contact.name,
                "announced this member's addresses"
            );
        }
        Ok(peer.map(|_| version))
    }

    /// The addresses for peers that the configuration should have; `None` if none of `own` works yet.
    async fn peer_address(&mut self, known: &Member, own: String) -> Option<String> {
        let listed = &known.address;
        if own.is_empty() || own == *listed || raft::mutant!("address-unannounced") {
            return Some(listed.clone());
        }
        // It was recorded before the cluster version allowed URLs.
        let is_shortened = address::split(&own).any(|url| address::host_port(url) == listed);
        let is_updated = self.first_listed.as_ref() != Some(listed);
        if !is_shortened && (is_updated || self.failures(known, listed).await.is_empty()) {
            return Some(listed.clone());
        }
        let failures = self.failures(known, &own).await;
        if failures.len() < address::split(&own).count() {
            return Some(own);
        }
        if !std::mem::replace(&mut self.has_warned, true) {
            let failures = failures.join("; ");
            tracing::warn!(
                "the cluster keeps {listed} for this member, which does not reach itself at {own}: {failures}; \
                 if the others do reach it there, record that with `raftkv member update` before you add a member"
            );
        }
        None
    }

    /// Says for each address in `list` that does not lead to this member why not.
    async fn failures(&self, known: &Member, list: &str) -> Vec<String> {
        let Some(node) = self.api.service.local.node() else { return Vec::new() };
        let mut failures = Vec::new();
        for address in address::split(list) {
            match node.raft.probe_member(self.id, address).await {
                Ok(_) if is_own_address(&node.raft, known.incarnation, address).await => {}
                Ok(_) => failures.push(format!("another node is at {address}")),
                Err(Reason::NotReady { reason, .. }) => failures.push(reason),
                Err(reason) => failures.push(reason.to_string()),
            }
        }
        failures
    }
}

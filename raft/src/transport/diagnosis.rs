//! Says whether this node reaches each other member, and why not.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::sync::mpsc;

use super::PeerOptions;
use super::calls::Caller;
use super::dial::{DialError, dial};
use super::handshake::{Answer, Hello, Probe, Purpose};
use super::outbox::LinkState;
use super::support::Tasks;
use crate::clock::{Clock, SharedClock};
use crate::core::{Member, NodeId};
use crate::net::{Net, SharedNet};
use crate::snapshot::Origin;

/// Whether a node reaches another member.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PeerState {
    /// The other member.
    pub id: NodeId,
    /// The address at which it is reached, or else all that are tried.
    pub address: String,
    /// The result of the last attempt.
    pub reach: Reach,
}

/// The result of an attempt to reach a member.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reach {
    /// The attempt is still under way, or one of the two is still starting.
    Unknown,
    /// It answers as expected.
    Reached,
    /// Nothing answers at its address, for this reason. It may not run.
    Absent(String),
    /// Something answers, but one side refuses the other, for this reason. Waiting does not help.
    Refused(String),
}

impl Reach {
    fn failed(reason: String, is_absent: bool) -> Self {
        if is_absent { Self::Absent(reason) } else { Self::Refused(reason) }
    }
}

impl Caller {
    /// The state of the link to each other member.
    pub(crate) fn peer_states(&self) -> Vec<PeerState> {
        let shared = self.shared();
        let state = |id| {
            let tried = || shared.route(id);
            let (address, reach) = match shared.link_state(id) {
                LinkState::Connecting => (tried(), Reach::Unknown),
                LinkState::Connected { address, .. } => (address, Reach::Reached),
                LinkState::Failed { reason, is_absent } => (tried(), Reach::failed(reason, is_absent)),
            };
            PeerState { id, address, reach }
        };
        shared.routes.members().into_iter().map(state).collect()
    }

    /// Whether `peer` answers a ping on the stream that carries votes and entries. A silent stream counts as connected for some
    /// seconds, and a new connection may work although that one does not. The caller must limit the wait.
    pub(crate) async fn is_ping_answered(&self, peer: NodeId) -> bool {
        match self.shared().directory.outbox(peer) {
            Some(outbox) => outbox.is_ping_answered().await,
            None => false,
        }
    }
}

/// Asks the other `members` whether they can form a cluster with `own`, which is in none yet.
pub async fn founder_states(
    clock: &SharedClock,
    net: &SharedNet,
    options: &PeerOptions,
    own: NodeId,
    members: &BTreeMap<NodeId, Member>,
) -> Vec<PeerState> {
    let listed: BTreeSet<NodeId> = members.keys().copied().collect();
    let ((sender, mut answers), mut tasks) = (mpsc::unbounded_channel(), Tasks::default());
    for (&id, member) in members {
        let (clock, net, options) = (Arc::clone(clock), Arc::clone(net), options.clone());
        let (address, listed, sender) = (member.address.clone(), listed.clone(), sender.clone());
        tasks.spawn(async move {
            let origin = ask_founder((&*clock, &*net, &options), own, (id, &address), listed).await;
            // Fails only if the caller has gone.
            let _ = sender.send((id, (address, origin)));
        });
    }
    drop(sender);
    let mut founders = BTreeMap::new();
    while let Some((id, answer)) = answers.recv().await {
        founders.insert(id, answer);
    }
    let ours = founders.remove(&own).map(|(_, origin)| origin);
    // This node is past formation, and opens its log and its state.
    let is_starting = ours == Some(Err(Reach::Unknown));
    let ours = ours.and_then(Result::ok);
    let state = |(id, (address, origin)): (_, (_, Result<_, Reach>))| {
        let reach = match origin {
            _ if is_starting => Reach::Unknown,
            Ok(origin) if ours.is_some_and(|ours| ours != origin) => Reach::Refused(
                "the two were not restored from the same backup: restore all members from one file"
                    .to_owned(),
            ),
            Ok(_) => Reach::Reached,
            Err(reach) => reach,
        };
        PeerState { id, address, reach }
    };
    founders.into_iter().map(state).collect()
}

/// Returns the backup that the node at `address` was restored from, if it waits to form a cluster of `listed`.
async fn ask_founder(
    (clock, net, options): (&dyn Clock, &dyn Net, &PeerOptions),
    own: NodeId,
    (id, address): (NodeId, &str),
    listed: BTreeSet<NodeId>,
) -> Result<Option<Origin>, Reach> {
    let ask = async |purpose| {
        let dialled = dial(clock, net, address, &Hello::anonymous(own, id, purpose), options).await;
        let failed = |error| match error {
            // A node listens while it opens its files, but does not answer.
            DialError::HandshakeTimeout => Reach::Unknown,
            error => Reach::failed(error.explain(own, id), error.is_absence()),
        };
        dialled.map(|dialled| dialled.answer).map_err(failed)
    };
    // A member of a cluster would log the other question as that of a wiped disk.
    if let Answer::Probed(Probe { cluster: Some(_), .. }) = ask(Purpose::Probe).await? {
        return Err(Reach::Refused(format!(
            "it is in a cluster, and {own} is not yet, or waits for disk space: the log of {own} says why"
        )));
    }
    match ask(Purpose::Formation { listed: listed.clone() }).await? {
        Answer::Empty { listed: its, origin, .. } if its == listed => Ok(origin),
        Answer::Empty { listed: its, .. } => Err(Reach::Refused(format!(
            "it lists the members {its:?}, but {own} lists {listed:?}: make the lists equal, and restart"
        ))),
        _ => Err(Reach::Unknown),
    }
}

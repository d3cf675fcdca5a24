//! Questions to a node whose id is not known, by its address. None of them changes anything.

use bytes::Bytes;
use futures_util::future::join_all;
use std::collections::BTreeMap;

use crate::clock::SharedClock;
use crate::core::NodeId;
use crate::identity::Identity;
use crate::lineage;
use crate::net::SharedNet;
use crate::snapshot::Origin;
use crate::supervisor::decide::{Parent, ProbedPeer, Rejections};
use crate::transport::dial::{DialError, dial};
use crate::transport::handshake::{Answer, Hello, Location, Purpose, Refusal};
use crate::transport::{Found, PeerOptions, Probe, find};

pub use crate::supervisor::decide::NO_ID;

/// What a member's configuration says about a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Recognition {
    /// It contains the node, with its disk.
    Member,
    /// It has no disk for the node's id.
    Unknown,
    /// The node's id belongs to another disk.
    OtherDisk,
    /// A committed configuration has removed the node's id.
    Removed,
}

/// The result of probing several addresses once. Silent ones are left out.
#[derive(Default)]
pub(crate) struct ProbeRound {
    /// Each node that has answered, with its context.
    pub(crate) answers: Vec<(ProbedPeer, Bytes)>,
    pub(crate) rejections: Rejections,
    /// Why nothing has answered at each other address.
    pub(crate) silences: BTreeMap<String, String>,
}

impl ProbeRound {
    pub(crate) fn add(&mut self, address: &str, result: Result<(ProbedPeer, Bytes), DialError>) {
        match result {
            Ok(answer) => self.answers.push(answer),
            Err(error) if error.is_rejection() && !crate::mutant!("rejection-is-silence") => {
                self.rejections.insert(address.to_owned(), error.explain(NO_ID, NO_ID));
            }
            Err(error) => _ = self.silences.insert(address.to_owned(), error.explain(NO_ID, NO_ID)),
        }
    }

    pub(crate) fn peers(&self) -> Vec<ProbedPeer> {
        self.answers.iter().map(|(peer, _)| peer.clone()).collect()
    }
}

/// Asks nodes at their addresses for peers.
#[derive(Clone)]
pub struct Prober {
    pub(super) clock: SharedClock,
    pub(super) net: SharedNet,
    pub(super) options: PeerOptions,
}

impl Prober {
    /// Each question ends after the timeouts in `options`.
    #[must_use]
    pub const fn new(clock: SharedClock, net: SharedNet, options: PeerOptions) -> Self {
        Self { clock, net, options }
    }

    /// Asks which node is at `address`.
    ///
    /// # Errors
    /// No node answers there.
    pub async fn identify(&self, address: &str) -> Result<Probe, String> {
        self.ask_identity(address).await.map_err(|error| error.to_string())
    }

    /// The same for a leader that would add that node to its `cluster`. A node that is about to bootstrap takes this for a call.
    pub(crate) async fn identify_for(
        &self,
        cluster: Option<u128>,
        address: &str,
    ) -> Result<Probe, DialError> {
        let hello = Hello { cluster, ..Hello::anonymous(NO_ID, NO_ID, Purpose::Probe) };
        match self.ask(address, &hello).await? {
            Answer::Probed(probe) => Ok(probe),
            _ => Err(DialError::Mismatch(INVALID.to_owned())),
        }
    }

    async fn ask_identity(&self, address: &str) -> Result<Probe, DialError> {
        self.identify_for(None, address).await
    }

    /// See [`find`].
    ///
    /// # Errors
    /// No member of a cluster answers at `address`.
    pub async fn find(&self, address: &str, own: &str) -> Result<Found, String> {
        find(&*self.clock, &*self.net, &self.options, address, own).await
    }

    /// Asks member `by` at `address` about the node with this identity, which is reached at `own`.
    ///
    /// # Errors
    /// That member does not answer there, or is in another cluster than the node.
    pub async fn recognition(
        &self,
        (by, address): (NodeId, &str),
        (identity, own): (&Identity, &str),
    ) -> Result<Recognition, String> {
        let Identity { member, incarnation, .. } = *identity;
        let cluster = identity.cluster.as_ref().map(|record| record.cluster);
        let hello =
            Hello { cluster, member, incarnation, address: own.to_owned(), to: by, purpose: Purpose::Join };
        match self.ask(address, &hello).await {
            Ok(Answer::Formed(_)) => Ok(Recognition::Member),
            Ok(_) => Err(INVALID.to_owned()),
            Err(DialError::Refused(Refusal::UnknownMember)) => Ok(Recognition::Unknown),
            Err(DialError::Refused(Refusal::WrongIncarnation { .. })) => Ok(Recognition::OtherDisk),
            Err(DialError::Refused(Refusal::Removed)) => Ok(Recognition::Removed),
            Err(error) => Err(error.explain(member, by)),
        }
    }

    /// Asks the node at `address` all that a [life cycle](crate::supervisor::decide) needs, and returns its context too. `own` is the identity
    /// of the member that looks, if it has one, with its address. The caller compares names and writes.
    ///
    /// # Errors
    /// No node answers there.
    pub async fn look(
        &self,
        address: &str,
        own: Option<(&Identity, &str)>,
    ) -> Result<(ProbedPeer, Bytes), String> {
        self.probe(address, own).await.map_err(|error| error.to_string())
    }

    /// Probes all addresses at once, without an identity.
    pub(crate) async fn probe_all(&self, addresses: &[String]) -> ProbeRound {
        let results = join_all(addresses.iter().map(|address| self.probe(address, None))).await;
        let mut round = ProbeRound::default();
        for (address, result) in addresses.iter().zip(results) {
            round.add(address, result);
        }
        round
    }

    /// [`look`](Self::look) with a typed error.
    pub(crate) async fn probe(
        &self,
        address: &str,
        own: Option<(&Identity, &str)>,
    ) -> Result<(ProbedPeer, Bytes), DialError> {
        let ours = own.and_then(|(identity, _)| Some(identity.cluster.as_ref()?.cluster));
        // Release 0.2.0 cannot tell more than a probe. Only a second failure shows that the node has not just restarted.
        let mut has_failed_once = false;
        loop {
            let Probe { member: id, cluster, empty, joining, context, .. } =
                self.ask_identity(address).await?;
            let is_recovering = joining && cluster.is_some();
            let mut peer = ProbedPeer {
                is_empty: empty,
                is_recovering,
                ..ProbedPeer::new(address.to_owned(), id, cluster)
            };
            if cluster.is_none() {
                return Ok((peer, context));
            }
            if let Some(own) = own.filter(|_| cluster == ours) {
                // A cluster that has just been recovered there would say the same.
                peer.says_removed = self.recognition((id, address), own).await == Ok(Recognition::Removed)
                    && self.ask_identity(address).await?.cluster == ours;
                if !peer.says_removed {
                    return Ok((peer, context));
                }
            }
            match self.ask(address, &Hello::anonymous(NO_ID, NO_ID, Purpose::Look)).await {
                Ok(Answer::Looked { record: Some(record), has_leader, last, outline })
                    if Some(record.cluster) == cluster =>
                {
                    let origin = lineage::parent(&record).zip(record.origin);
                    let parent = origin.map(|(cluster, origin)| Parent { cluster, kept: origin.last });
                    return Ok((ProbedPeer { has_leader, parent, last, outline, ..peer }, context));
                }
                _ if has_failed_once => {
                    // A peer that has stopped during the probe looks like 0.2.0, whose word on a removal is believed unchecked.
                    // So check that it still answers.
                    if peer.says_removed {
                        self.ask_identity(address).await?;
                    }
                    return Ok((ProbedPeer { is_old: true, ..peer }, context));
                }
                _ => has_failed_once = true,
            }
        }
    }

    /// The backup with which the cluster at `address` has begun, if it answers and has one.
    pub(crate) async fn origin(&self, address: &str) -> Option<Origin> {
        match self.ask(address, &Hello::anonymous(NO_ID, NO_ID, Purpose::Look)).await {
            Ok(Answer::Looked { record, .. }) => record?.origin,
            _ => None,
        }
    }

    /// Whether the node at `address` answers that it has no restored backup. Release 0.3.0 always says so.
    pub(crate) async fn lacks_backup(&self, address: &str) -> bool {
        let answer = self.ask(address, &Hello::anonymous(NO_ID, NO_ID, Purpose::Look)).await;
        matches!(answer, Ok(Answer::Looked { last: None, .. }))
    }

    /// What the node at `address` knows about the place of the `member` of `cluster` that has this disk.
    pub(crate) async fn locate(
        &self,
        address: &str,
        cluster: Option<u128>,
        member: NodeId,
        incarnation: u64,
    ) -> Option<Location> {
        let hello = Hello { cluster, incarnation, ..Hello::anonymous(member, NO_ID, Purpose::Locate) };
        match self.ask(address, &hello).await {
            Ok(Answer::Located(location)) => Some(location),
            _ => None,
        }
    }

    async fn ask(&self, address: &str, hello: &Hello) -> Result<Answer, DialError> {
        Ok(dial(&*self.clock, &*self.net, address, hello, &self.options).await?.answer)
    }
}

const INVALID: &str = "the program there does not answer as a member";

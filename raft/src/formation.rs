//! Forms a new cluster, once, from exactly the members in every node's configuration.
//!
//! # Rules
//!
//! - Only the listed member with the lowest id forms the cluster. All other listed members must first have told it, in
//!   one round of questions, that they are empty and list the same members. It then creates the cluster's *record*,
//!   which contains a random id and every member's incarnation. It writes the record to its own identity file before it
//!   tells anyone.
//! - Members that are restored from a backup form a cluster only with others that have the same backup, the cluster's
//!   *origin* in the record. So a member that is empty, or has another file, is noticed before the cluster exists.
//! - The other members ask all listed members for the record. A member that has it gives it only to members in the
//!   record *with the same incarnation*. They write it to disk before they do anything else.
//! - A node without the record neither votes nor acknowledges entries.
//! - A member that is in the record with another incarnation has lost its disk, and with it its votes and entries. It
//!   is refused, and stops with an error. A member that is not in the record was added to the list later. It must join
//!   through a membership change, and never forms a cluster.
//! - A node that *joins* ([`join`]) never forms a cluster. It asks the listed members until one of them has it in its
//!   configuration, with this incarnation, and then gets the record (§4.2.1). It learns from the log that it is a
//!   member, as all members do. Until then, the leader can ask it for its incarnation
//!   ([`probe`](crate::transport::probe)).
//! - A member decides who gets the record by its newest configuration, committed or not. If that change is never
//!   committed, the new node has a record, but no member talks to it, so nothing is lost.
//!
//! # Why there is never a second cluster
//!
//! Only the member with the lowest id creates a record, and its identity file holds only one. Before the record is
//! durable, nobody knows it, so it can be created again after a crash. If that member's disk is wiped later, other
//! members that have the record answer "formed", not "empty", so no new one is created. If nobody else has it, nothing
//! depended on it. Two members that each have the lowest id in their own list have different lists, and refuse each
//! other. For two clusters to work at the same time, a majority would have to lose their disks.
//!
//! Members only get the record by asking for it, so there is a single way to get it, before and after any crash.

#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing))]

mod prober;
mod responder;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;

use crate::blocking::SharedBlocking;
use crate::clock::{SharedClock, sleep};
use crate::core::{Member, NodeId, SplitMix64};
use crate::disk::SharedDisk;
use crate::identity::{self, ClusterId, ClusterRecord, Identity, IdentityError};
use crate::mutant;
use crate::net::{Listener, SharedNet};
use crate::snapshot::Origin;
use crate::transport::PeerOptions;
use crate::transport::dial::{DialError, dial};
use crate::transport::handshake::{AcceptedNodes, Answer, Hello, Purpose, Refusal};
use crate::transport::incoming_handshakes::IncomingHandshakes;
use crate::transport::support::{Backoff, Tasks, run_on};

pub(crate) use prober::ProbeRound;
pub use prober::{NO_ID, Prober, Recognition};
pub use responder::ProbeResponder;

/// The names in release 0.3.0.
pub use {prober::Prober as Inquirer, responder::ProbeResponder as Presence};

/// The longest wait between two rounds of questions. A cluster forms within two such waits after its last member has
/// started.
const WAIT_MAX: Duration = Duration::from_millis(250);

/// The inputs for forming or joining a cluster.
#[derive(Clone)]
pub struct FormationConfig {
    /// The clock.
    pub clock: SharedClock,
    /// The network.
    pub net: SharedNet,
    /// The disk with the identity file.
    pub disk: SharedDisk,
    /// Creates the worker for writing the identity file.
    pub blocking: SharedBlocking,
    /// The data directory.
    pub data_dir: PathBuf,
    /// All members that form the cluster, including this one, with their addresses. The context of each member is the
    /// one in its own list. Incarnations are ignored. For a node that joins: itself, and members that it can ask.
    pub members: BTreeMap<NodeId, Member>,
    /// The backup that this node was restored from, if any.
    pub origin: Option<Origin>,
    /// Timeouts and limits for peers.
    pub options: PeerOptions,
    /// The cluster's id is derived from this if this node creates it. Must be different at every start.
    pub seed: u64,
}

impl FormationConfig {
    fn context(&self, member: NodeId) -> Bytes {
        self.members.get(&member).map(|member| member.context.clone()).unwrap_or_default()
    }
}

/// The cluster cannot be formed or joined. Each message says what to do.
#[derive(Debug, thiserror::Error)]
pub enum FormationError {
    /// The configuration does not list the node itself.
    #[error("this node is {member}, but its list of members does not contain it: correct the id or the list")]
    NotListed {
        /// This node.
        member: NodeId,
    },
    /// The cluster knows this member with another disk.
    #[error(
        "{by} at {address} knows {member} with another disk (incarnation {expected:016x}, this one has {found:016x}): \
         mount its own volume again (no backup or older copy), or remove {member} from the cluster and add a new member with another id and an \
         empty directory"
    )]
    Wiped {
        /// This node.
        member: NodeId,
        /// The incarnation in the cluster's record.
        expected: u64,
        /// The incarnation in the data directory.
        found: u64,
        /// The member that reports this.
        by: NodeId,
        /// Its address.
        address: String,
    },
    /// The cluster was formed without this member.
    #[error(
        "{by} at {address} says that the cluster was formed without {member}: start it so that it joins the cluster, \
         and add it as a new member; or correct its id or its list of members"
    )]
    FormedWithout {
        /// This node.
        member: NodeId,
        /// The member that reports this.
        by: NodeId,
        /// Its address.
        address: String,
    },
    /// This member was removed from the cluster.
    #[error(
        "{by} at {address} says that {member} was removed from the cluster, and ids are never used again: start with \
         an empty data directory and a new id, and add that as a new member"
    )]
    Removed {
        /// This node.
        member: NodeId,
        /// The member that reports this.
        by: NodeId,
        /// Its address.
        address: String,
    },
    /// The cluster was restored from another backup, or from none.
    #[error(
        "{by} at {address} says that the cluster started with {}, but this data directory contains {}: restore all \
         members from the same file, each into an empty directory",
        origin_text(*.theirs), origin_text(*.ours)
    )]
    OtherOrigin {
        /// The origin of the cluster.
        theirs: Option<Origin>,
        /// The origin of this node.
        ours: Option<Origin>,
        /// The member that reports this.
        by: NodeId,
        /// Its address.
        address: String,
    },
    /// A node that joins has no member to ask.
    #[error(
        "{member} is to join a cluster, but its list contains no other member: list at least one that is in the cluster"
    )]
    NobodyToAsk {
        /// This node.
        member: NodeId,
    },
    /// The record cannot be written.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The node stopped meanwhile.
    #[error("stopped while the cluster was being formed")]
    Stopped,
}

fn origin_text(origin: Option<Origin>) -> String {
    origin.map_or_else(|| "nothing".to_owned(), |origin| origin.to_string())
}

/// Forms the cluster together with the other members. Returns this node's identity with the cluster's record, durable.
/// Returns at once if the cluster is already formed.
///
/// `listener` is the one that peers will connect to later. Until then, this answers them. Dropping the future stops
/// everything it has started.
///
/// # Errors
/// See [`FormationError`]. If members are unreachable or have different lists, this waits and logs the reason.
pub async fn form(
    config: FormationConfig,
    identity: Identity,
    listener: &mut dyn Listener,
) -> Result<Identity, FormationError> {
    if identity.cluster.is_some() {
        return Ok(identity);
    }
    if !config.members.contains_key(&identity.member) {
        return Err(FormationError::NotListed { member: identity.member });
    }
    let listed = config.members.keys().copied().collect();
    let origin = config.origin;
    obtain(config, identity, listener, AcceptedNodes::Forming { listed, origin }).await
}

/// Waits until the cluster has added this node. Returns its identity with the cluster's record, durable. Returns at
/// once if the node already has the record. Never forms a cluster.
///
/// See [`form`] for `listener` and dropping.
///
/// # Errors
/// See [`FormationError`]. If members are unreachable or do not know this node yet, this waits and logs the reason.
pub async fn join(
    config: FormationConfig,
    identity: Identity,
    listener: &mut dyn Listener,
) -> Result<Identity, FormationError> {
    let member = identity.member;
    if identity.cluster.is_some() {
        return Ok(identity);
    }
    if !config.members.contains_key(&member) {
        return Err(FormationError::NotListed { member });
    }
    if config.members.len() < 2 {
        return Err(FormationError::NobodyToAsk { member });
    }
    obtain(config, identity, listener, AcceptedNodes::Joining).await
}

/// Gets or creates the record and makes it durable. Meanwhile, answers other members according to `accepted_nodes`.
async fn obtain(
    config: FormationConfig,
    identity: Identity,
    listener: &mut dyn Listener,
    accepted_nodes: AcceptedNodes,
) -> Result<Identity, FormationError> {
    let (clock, context) = (Arc::clone(&config.clock), config.context(identity.member));
    let handshakes = Arc::new(IncomingHandshakes::new(clock, identity.clone(), context, &config.options));
    let accepted_nodes = Arc::new(accepted_nodes);
    let asking = Asking {
        config: &config,
        identity: &identity,
        accepted_nodes: &accepted_nodes,
        handshakes: &handshakes,
    };
    // While the record is being written, other members get no answer: this node is not empty any more, but does not
    // have a durable record yet.
    let record = tokio::select! {
        biased;
        record = asking.run() => record?,
        never = answer(&handshakes, &accepted_nodes, listener) => match never {},
    };
    let members: Vec<NodeId> = record.members.keys().copied().collect();
    let cluster = ClusterId(record.cluster);
    let identity = Identity { cluster: Some(record), ..identity };
    let worker = config.blocking.worker("identity");
    let (disk, dir, formed) = (config.disk, config.data_dir, identity.clone());
    let stored = run_on(&worker, move || identity::store_after_waiting(&*disk, &dir, &formed)).await;
    stored.ok_or(FormationError::Stopped)??;
    tracing::info!(%cluster, formed_of = ?members, "this node has the record of its cluster");
    Ok(identity)
}

/// Gives the other founders the record until dropped, if this node has formed the cluster and not run yet. They then create their
/// files at the same time as this node, and not after it.
pub(crate) async fn share_record(
    config: FormationConfig,
    identity: &Identity,
    listener: &mut dyn Listener,
) -> Infallible {
    let creator = identity.cluster.as_ref().and_then(|record| record.members.keys().next());
    if identity.log_created || creator != Some(&identity.member) {
        std::future::pending::<Infallible>().await;
    }
    let context = config.context(identity.member);
    let handshakes = IncomingHandshakes::new(config.clock, identity.clone(), context, &config.options);
    answer(&Arc::new(handshakes), &Arc::new(AcceptedNodes::Founding), listener).await
}

/// Answers the other members until dropped.
async fn answer(
    handshakes: &Arc<IncomingHandshakes>,
    accepted_nodes: &Arc<AcceptedNodes>,
    listener: &mut dyn Listener,
) -> Infallible {
    let mut tasks = Tasks::default();
    loop {
        let connection = handshakes.next(listener).await;
        let (handshakes, accepted_nodes) = (Arc::clone(handshakes), Arc::clone(accepted_nodes));
        tasks.spawn(async move {
            handshakes.complete(connection, |_| (*accepted_nodes).clone()).await;
        });
    }
}

/// A member's answer, or why there was none.
type MemberAnswer = (NodeId, Result<Answer, DialError>);

/// Each member's report about itself: its incarnation and context.
type Reports = BTreeMap<NodeId, (u64, Bytes)>;

/// The result of a round of questions.
enum Round {
    /// The cluster exists.
    Formed(ClusterRecord),
    /// All others are empty and list the same members. Contains the incarnations and contexts of all of them.
    AllEmpty(Reports),
    /// Neither. Contains the reasons, and whether a member reported that this node has not been added yet.
    Waiting { reasons: Vec<String>, not_added: bool },
}

struct Asking<'a> {
    config: &'a FormationConfig,
    identity: &'a Identity,
    accepted_nodes: &'a AcceptedNodes,
    handshakes: &'a IncomingHandshakes,
}

impl Asking<'_> {
    /// Asks until there is a record.
    async fn run(&self) -> Result<ClusterRecord, FormationError> {
        let FormationConfig { options, seed, clock, .. } = self.config;
        let mut random = SplitMix64::derived(*seed, 0x666f_726d);
        let wait_max = options.backoff_max.min(WAIT_MAX);
        let mut backoff = Backoff::new(options.backoff_min, wait_max, random.next_u64());
        loop {
            match self.round().await? {
                Round::Formed(record) => return Ok(record),
                Round::AllEmpty(reports) if reports.keys().next() == Some(&self.identity.member) => {
                    let cluster = (u128::from(random.next_u64()) << 64) | u128::from(random.next_u64());
                    let origin = self.config.origin;
                    return Ok(ClusterRecord { cluster, members: self.members(&reports), origin });
                }
                // The member with the lowest id will notice this too.
                Round::AllEmpty(_) => {}
                Round::Waiting { reasons, not_added } => self.log_waiting(&reasons, not_added),
            }
            sleep(&**clock, backoff.draw()).await;
        }
    }

    /// Asks all other listed members at the same time.
    async fn round(&self) -> Result<Round, FormationError> {
        let (sender, mut answers) = mpsc::channel::<MemberAnswer>(self.config.members.len());
        let mut tasks = Tasks::default();
        for (id, member) in self.config.members.iter().filter(|(id, _)| **id != self.identity.member) {
            tasks.spawn(ask(self.config.clone(), self.hello(*id), member.address.clone(), sender.clone()));
        }
        drop(sender);
        let Identity { member, incarnation, .. } = *self.identity;
        let mut reports = BTreeMap::from([(member, (incarnation, self.config.context(member)))]);
        let (mut reasons, mut not_added) = (Vec::new(), false);
        while let Some((by, answer)) = answers.recv().await {
            match self.interpret(by, answer)? {
                Meaning::Formed(record) => return Ok(Round::Formed(record)),
                Meaning::Empty(incarnation, context) => {
                    reports.insert(by, (incarnation, context));
                }
                Meaning::NotAdded => not_added = true,
                Meaning::Nothing(reason) => reasons.push(format!("{by}: {reason}")),
            }
        }
        if reports.len() == self.config.members.len() {
            Ok(Round::AllEmpty(reports))
        } else {
            Ok(Round::Waiting { reasons, not_added })
        }
    }

    /// The members for the record: their addresses from this node's list, everything else from their answers.
    fn members(&self, reports: &Reports) -> BTreeMap<NodeId, Member> {
        let known = reports.iter().map(|(id, (incarnation, context))| {
            // A founder may run a release that knows no URLs.
            let address = crate::address::plain(&self.address(*id)).to_owned();
            (*id, Member { incarnation: *incarnation, address, context: context.clone() })
        });
        known.collect()
    }

    /// Interprets one member's answer.
    fn interpret(&self, by: NodeId, answer: Result<Answer, DialError>) -> Result<Meaning, FormationError> {
        let joining = matches!(self.accepted_nodes, AcceptedNodes::Joining);
        let listed: BTreeSet<NodeId> = self.config.members.keys().copied().collect();
        match answer {
            Ok(Answer::Formed(record)) => self.check(by, &record).map(|()| Meaning::Formed(record)),
            Ok(Answer::Empty { .. }) if joining => Ok(Meaning::Nothing("its answer is invalid".to_owned())),
            Ok(Answer::Empty { incarnation, listed: its, origin, context }) if its == listed => {
                Ok(self.compare_origins(by, origin).unwrap_or(Meaning::Empty(incarnation, context)))
            }
            Ok(Answer::Empty { listed: its, .. }) => {
                let reason = format!(
                    "it lists {its:?}, but this node lists {listed:?}: make the lists equal, and restart"
                );
                self.handshakes.warn((by.0, "forming", "lists"), || {
                    format!("{by} cannot form a cluster with this node: {reason}")
                });
                Ok(Meaning::Nothing(reason))
            }
            Ok(
                Answer::Accept { .. }
                | Answer::Refuse(_)
                | Answer::Probed(_)
                | Answer::Found { .. }
                | Answer::Looked { .. }
                | Answer::Located(_),
            ) => Ok(Meaning::Nothing("its answer is invalid".to_owned())),
            Err(DialError::Refused(Refusal::WrongIncarnation { expected })) => Err(self.wiped(by, expected)),
            Err(DialError::Refused(Refusal::Removed)) => {
                let member = self.identity.member;
                Err(FormationError::Removed { member, by, address: self.address(by) })
            }
            Err(DialError::Refused(Refusal::UnknownMember)) if joining => Ok(Meaning::NotAdded),
            Err(DialError::Refused(Refusal::UnknownMember)) => Err(self.formed_without(by)),
            Err(error) => {
                let reason = error.explain(self.identity.member, by);
                if let DialError::Refused(refusal) = &error
                    && *refusal != Refusal::NotFormed
                {
                    self.handshakes.warn((by.0, "forming", refusal.name()), || {
                        format!("{by} refused this node: {reason}")
                    });
                }
                Ok(Meaning::Nothing(reason))
            }
        }
    }

    /// Checks that an empty member was restored from the same backup.
    fn compare_origins(&self, by: NodeId, origin: Option<Origin>) -> Option<Meaning> {
        let ours = self.config.origin;
        if origin == ours {
            return None;
        }
        let (its, ours) = (origin_text(origin), origin_text(ours));
        let reason = format!(
            "it starts with {its}, but this node starts with {ours}: restore all from the same file with the same flags (such as --bump-revision), and start them with the same release"
        );
        self.handshakes.warn((by.0, "forming", "origins"), || {
            format!("{by} cannot form a cluster with this node: {reason}")
        });
        Some(Meaning::Nothing(reason))
    }

    /// Checks that the record does not contain this node's id with another disk. The node may also be missing from it,
    /// if it was added after the cluster was formed.
    fn check(&self, by: NodeId, record: &ClusterRecord) -> Result<(), FormationError> {
        match record.members.get(&self.identity.member) {
            // The planted bug: a wiped disk returns under its old id.
            Some(_) if mutant!("wiped-id") => Ok(()),
            Some(member) if member.incarnation != self.identity.incarnation => {
                Err(self.wiped(by, member.incarnation))
            }
            Some(_) if record.origin != self.config.origin => Err(FormationError::OtherOrigin {
                theirs: record.origin,
                ours: self.config.origin,
                by,
                address: self.address(by),
            }),
            _ => Ok(()),
        }
    }

    fn hello(&self, to: NodeId) -> Hello {
        let Identity { member, incarnation, .. } = *self.identity;
        let purpose = match self.accepted_nodes {
            AcceptedNodes::Forming { listed, .. } => Purpose::Formation { listed: listed.clone() },
            _ => Purpose::Join,
        };
        Hello { cluster: None, member, incarnation, address: self.address(member), to, purpose }
    }

    fn wiped(&self, by: NodeId, expected: u64) -> FormationError {
        let Identity { member, incarnation: found, .. } = *self.identity;
        FormationError::Wiped { member, expected, found, by, address: self.address(by) }
    }

    fn formed_without(&self, by: NodeId) -> FormationError {
        FormationError::FormedWithout { member: self.identity.member, by, address: self.address(by) }
    }

    fn address(&self, id: NodeId) -> String {
        self.config.members.get(&id).map(|member| member.address.clone()).unwrap_or_default()
    }

    fn log_waiting(&self, reasons: &[String], not_added: bool) {
        let (member, topic) = (self.identity.member, if not_added { "not added" } else { "waiting" });
        // Nobody can add a node without an id by hand. Its program says what it waits for.
        if member == NO_ID || !self.handshakes.may_log((0, "forming", topic)) {
            return;
        }
        let reasons = reasons.join("; ");
        match self.accepted_nodes {
            AcceptedNodes::Joining if not_added => tracing::info!(
                "waiting until the cluster has added {member}: add it with the id {} and the address {} (`raftkv \
                 member add`), unless self-healing does that",
                member.0,
                self.address(member)
            ),
            AcceptedNodes::Joining => {
                tracing::info!("waiting for an answer from the cluster that {member} is to join; {reasons}")
            }
            _ => tracing::info!(
                "waiting for all members to form the cluster; {reasons}. If the lists of members have differed, make them equal, and restart this node"
            ),
        }
    }
}

/// The meaning of one answer.
enum Meaning {
    Formed(ClusterRecord),
    Empty(u64, Bytes),
    /// The cluster exists, but has not added this node yet.
    NotAdded,
    Nothing(String),
}

async fn ask(config: FormationConfig, hello: Hello, address: String, answers: mpsc::Sender<MemberAnswer>) {
    let answer = dial(&*config.clock, &*config.net, &address, &hello, &config.options).await;
    // The round may already be over.
    let _ = answers.send((hello.to, answer.map(|dialled| dialled.answer))).await;
}

#[cfg(all(test, not(madsim)))]
mod tests;

//! The interface to a running node for the rest of the process.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot, watch};

use crate::clock::SharedClock;
use crate::core::{
    Change, Configuration, Entry, Growth, Index, Member, NodeId, Reason, RequestError, RoleName, Term,
};
use crate::formation::Prober;
use crate::internal::SpareSpace;
use crate::net::{BoxStream, SharedNet};
use crate::snapshot::{ChunkReader, SnapshotDir, SnapshotError, SnapshotFile};
use crate::transport::handshake::Location;
use crate::transport::{self, Caller, PeerOptions, Probe};
use crate::wal::{LogReader, WalError};
use crate::why::Journal;

use super::disk_health::{DiskHealth, SharedDiskHealth};
use super::intact_states::IntactStates;
use super::pending::changes::{ChangeWaiter, Membership};
use super::pending::transfers::TransferWaiter;
use super::priorities::Priorities;
use super::status::NodeStatus;
use super::storage::SnapshotWaiter;
use super::storage::discard::IntactState;

/// The leader, as far as this node knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The current term.
    pub term: Term,
    /// This node's role in it.
    pub role: RoleName,
    /// The leader of the term, if known.
    pub leader: Option<NodeId>,
    /// Whether this node leads and has committed an entry of its own term. Then everything that earlier leaders
    /// committed is applied here or will be soon.
    pub established: bool,
    /// Whether the state machine is too far behind to serve clients. Its state may be very old or empty.
    pub state_behind: bool,
}

/// Why a node is no longer running.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StopReason {
    /// The node was asked to stop.
    #[error("shut down")]
    Shutdown,
    /// The node was removed from the cluster. It has applied its removal, or another member told it.
    #[error(
        "this node was removed from the cluster; to add it again, start it with an empty data directory and an id \
         that was never used, and add it as a new member. Keep its old files if the cluster was recovered: they may \
         have writes that the recovery lacks"
    )]
    Removed,
    /// A disk or store failed. Nothing was acknowledged after that (rule 2).
    #[error("stopped: {0}")]
    Failed(String),
}

/// Receives the result of a proposal.
pub(crate) type ProposalWaiter<R> = oneshot::Sender<Result<R, RequestError>>;
/// Receives the result of a read.
pub(crate) type ReadWaiter = oneshot::Sender<Result<Index, Reason>>;

/// A command on its way to the log.
pub(crate) struct Proposal<R> {
    pub(super) command: Bytes,
    pub(super) growth: Growth,
    /// The disk space for the stored data that it writes again.
    pub(super) rewrite_disk_bytes: u64,
    /// See [`propose_compaction`].
    pub(super) is_compaction: bool,
    pub(super) waiter: ProposalWaiter<R>,
}

pub(crate) enum Request<R> {
    Propose(Proposal<R>),
    Read { waiter: ReadWaiter },
    Status { waiter: oneshot::Sender<NodeStatus> },
    Change { changes: Vec<Change>, waiter: ChangeWaiter },
    Transfer { to: Option<NodeId>, waiter: TransferWaiter },
    Snapshot { at_least: Index, waiter: SnapshotWaiter },
    VerifySnapshot { file: Box<SnapshotFile>, waiter: SnapshotWaiter, read_whole: oneshot::Sender<()> },
    IntactStates(BTreeMap<NodeId, IntactState>),
    EnableSelfHealing,
    Shutdown,
}

/// The parts of a node that a handle uses directly, without the event loop.
pub(crate) struct HandleContext {
    pub(crate) cluster: Option<u128>,
    pub(crate) clock: SharedClock,
    pub(crate) net: SharedNet,
    pub(crate) options: PeerOptions,
    pub(crate) snapshots: Arc<SnapshotDir>,
    pub(crate) log: Mutex<LogReader>,
    pub(crate) caller: Caller,
    pub(crate) journal: Journal,
    pub(crate) priorities: Arc<Priorities>,
    pub(crate) intact_states: Arc<IntactStates>,
    pub(crate) spare_space: SpareSpace,
    pub(crate) disk_health: SharedDiskHealth,
    pub(crate) is_stranded: watch::Sender<bool>,
    /// The members' addresses from this node's own options.
    pub(crate) addresses: BTreeMap<NodeId, String>,
}

/// A running node. Clones refer to the same node. The node runs until [`shutdown`](Self::shutdown), even if all handles
/// are dropped.
pub struct RaftHandle<R> {
    pub(crate) id: NodeId,
    pub(crate) command_bytes_max: u64,
    pub(crate) requests: mpsc::Sender<Request<R>>,
    pub(crate) leadership: watch::Receiver<Leadership>,
    pub(crate) membership: watch::Receiver<Membership>,
    pub(crate) stopped: watch::Receiver<Option<Arc<StopReason>>>,
    pub(crate) context: Arc<HandleContext>,
}

/// The disk space of a node that commands may still use. It is no method, because only [`internal`](crate::internal) offers it.
#[must_use]
pub fn spare_space<R>(node: &RaftHandle<R>) -> &SpareSpace {
    &node.context.spare_space
}

/// [`RaftHandle::propose_start`] for a command that writes stored data again, which takes `rewrite_disk_bytes`. It is refused
/// unless enough followers have room for that.
///
/// # Errors
/// The command was refused, so it was not done.
pub fn propose_rewriting<R: Send + 'static>(
    node: &RaftHandle<R>,
    command: Bytes,
    growth: Growth,
    rewrite_disk_bytes: u64,
) -> Result<oneshot::Receiver<Result<R, RequestError>>, Reason> {
    let bytes = command.len() as u64;
    if bytes > node.command_bytes_max {
        return Err(Reason::TooLarge { bytes, limit: node.command_bytes_max });
    }
    let (waiter, answer) = oneshot::channel();
    node.request(Request::Propose(Proposal {
        command,
        growth,
        rewrite_disk_bytes,
        is_compaction: false,
        waiter,
    }))?;
    Ok(answer)
}

/// [`RaftHandle::propose_start`] for a short command that discards history. It is admitted even if a quorum is below the critical limit.
///
/// After a large delete, the next snapshot may not fit until the history is compacted. A member reports critical space before its log takes
/// the room that it needs afterwards. If the compaction were refused then, nothing could ever free space again.
///
/// # Errors
/// The command was refused, so it was not done.
pub fn propose_compaction<R: Send + 'static>(
    node: &RaftHandle<R>,
    command: Bytes,
) -> Result<oneshot::Receiver<Result<R, RequestError>>, Reason> {
    let (waiter, answer) = oneshot::channel();
    let growth = Growth::Frees;
    node.request(Request::Propose(Proposal {
        command,
        growth,
        rewrite_disk_bytes: 0,
        is_compaction: true,
        waiter,
    }))?;
    Ok(answer)
}

/// The state of a node's disk at its last tick.
#[must_use]
pub fn disk_health<R>(node: &RaftHandle<R>) -> DiskHealth {
    node.context.disk_health.get()
}

/// Tells whether a node is *stranded*: its state has been behind for some election timeouts, while another member leads, or it was removed. Its clients
/// should then go to another member.
#[must_use]
pub fn stranded<R>(node: &RaftHandle<R>) -> watch::Receiver<bool> {
    node.context.is_stranded.subscribe()
}

/// Whether the messages of an election would reach `peer` now, and its own could come back. The caller must limit the wait.
pub async fn is_ping_answered<R>(node: &RaftHandle<R>, peer: NodeId) -> bool {
    node.context.caller.is_ping_answered(peer).await
}

/// Returns when a node has asked this one to let it join, since the last call. Only one task may wait.
pub async fn join_requested<R>(node: &RaftHandle<R>) {
    node.context.caller.join_requested().await;
}

/// Whether `address` leads to this very node, which has this incarnation. A probe cannot tell it from a copy of its data directory.
pub async fn is_own_address<R>(node: &RaftHandle<R>, incarnation: u64, address: &str) -> bool {
    let HandleContext { cluster, clock, net, options, caller, .. } = &*node.context;
    let prober = Prober::new(Arc::clone(clock), Arc::clone(net), options.clone());
    let location = prober.locate(address, *cluster, node.id, incarnation).await;
    matches!(location, Some(Location::Here { nonce, .. }) if nonce == caller.nonce())
}

/// A follower gets the leadership for its priority only while `can_lead` returns true. That must not wait. Only the first call counts.
pub fn set_can_lead<R>(node: &RaftHandle<R>, can_lead: Box<dyn Fn() -> bool + Send + Sync>) {
    node.context.priorities.can_lead.get_or_init(|| can_lead);
}

/// While a node is unfit to lead, it announces the priority 0 in place of its own. So it leads only if no other can.
pub fn set_unfit_to_lead<R>(node: &RaftHandle<R>, is_unfit: bool) {
    let priorities = &node.context.priorities;
    match (priorities.own().is_unfit, is_unfit) {
        (false, true) => tracing::warn!("this member has leader priority 0 until it is repaired"),
        (true, false) => tracing::info!("this member has its own leader priority again"),
        _ => return,
    }
    priorities.change_own(node.id, |own| own.is_unfit = is_unfit);
}

impl<R> Clone for RaftHandle<R> {
    fn clone(&self) -> Self {
        Self {
            id: self.id,
            command_bytes_max: self.command_bytes_max,
            requests: self.requests.clone(),
            leadership: self.leadership.clone(),
            membership: self.membership.clone(),
            stopped: self.stopped.clone(),
            context: Arc::clone(&self.context),
        }
    }
}

impl<R: Send + 'static> RaftHandle<R> {
    /// This node's id.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// The id of the node's cluster.
    #[must_use]
    pub fn cluster(&self) -> Option<u128> {
        self.context.cluster
    }

    /// What this node has seen of elections and stalls.
    #[must_use]
    pub fn journal(&self) -> &Journal {
        &self.context.journal
    }

    /// Replicates and applies `command`. Returns the state machine's response. The command is assumed to make the state
    /// grow.
    ///
    /// Dropping the future does not cancel the command.
    ///
    /// # Errors
    /// The command was not done, or the outcome is unknown. Propose it on the leader.
    pub async fn propose(&self, command: Bytes) -> Result<R, RequestError> {
        answered(self.propose_start(command, Growth::Grows)?).await
    }

    /// Like [`propose`](Self::propose), but with the command's effect on the size of the state, and returns at once.
    /// The receiver gets the result, or fails if the node stops. Then the outcome is unknown.
    ///
    /// # Errors
    /// The command was refused, so it was not done.
    pub fn propose_start(
        &self,
        command: Bytes,
        growth: Growth,
    ) -> Result<oneshot::Receiver<Result<R, RequestError>>, Reason> {
        propose_rewriting(self, command, growth, 0)
    }

    /// Waits until this node has applied everything that was committed before the call. After that, reading the state
    /// machine is linearizable (§6.4). Works on any member: one that does not lead asks the leader.
    ///
    /// # Errors
    /// The read was not confirmed. It changes nothing, so it can always be repeated.
    pub async fn read_index(&self) -> Result<Index, Reason> {
        let (waiter, answer) = oneshot::channel();
        self.request(Request::Read { waiter })?;
        answer.await.unwrap_or(Err(Reason::Stopped))
    }

    /// Returns a snapshot file that contains everything that was committed before the call: the newest one, or a new
    /// one if that is too old. The file is kept while the result is held. Works on any member.
    ///
    /// # Errors
    /// As for [`read_index`](Self::read_index) and [`snapshot_from`](Self::snapshot_from).
    pub async fn snapshot(&self) -> Result<SnapshotFile, Reason> {
        self.snapshot_from(self.read_index().await?).await
    }

    /// Returns a snapshot file that contains everything up to `at_least`, which this member has applied. Works without a
    /// majority.
    ///
    /// # Errors
    /// The node has stopped or is busy, its disk has too little free space, or its store has damage that is not repaired.
    pub async fn snapshot_from(&self, at_least: Index) -> Result<SnapshotFile, Reason> {
        let (waiter, answer) = oneshot::channel();
        self.request(Request::Snapshot { at_least, waiter })?;
        answer.await.unwrap_or(Err(Reason::Stopped))
    }

    /// Sends a request to the program of another member, which receives it through
    /// [`NodeOptions::requests`](super::NodeOptions::requests), and returns its answer. Waits as long as the connection
    /// lives: use a timeout.
    ///
    /// # Errors
    /// The request was not sent, or there is no answer, so that the outcome is unknown.
    pub async fn ask(&self, to: NodeId, request: Bytes) -> Result<Bytes, RequestError> {
        let Some(address) = self.address_of(to) else { return Err(Reason::NotMember(to).into()) };
        self.context.caller.call(to, &address, request).await
    }

    /// Opens a stream to the program of another member, which receives it through
    /// [`NodeOptions::member_streams`](super::NodeOptions::member_streams). A new stream replaces the one before.
    ///
    /// # Errors
    /// The other member cannot be reached, or refuses this node.
    pub async fn connect(&self, to: NodeId) -> io::Result<BoxStream> {
        let address = self.address_of(to).ok_or(io::ErrorKind::NotFound)?;
        self.context.caller.connect(to, &address).await
    }

    /// Whether another member supports this [protocol version](transport::handshake::Protocols) or a later one.
    ///
    /// # Errors
    /// It is no member, or does not answer.
    pub async fn supports_protocol(&self, id: NodeId, protocol: u16) -> Result<bool, Reason> {
        let address = self.address_of(id).ok_or(Reason::NotMember(id))?;
        let supports = self.context.caller.supports(id, &address, protocol).await;
        supports.map_err(|error| Reason::NotReady { id, address, reason: error.to_string() })
    }

    fn address_of(&self, member: NodeId) -> Option<String> {
        self.context.addresses.get(&member).cloned().or_else(|| {
            let membership = self.membership.borrow();
            membership.configuration.nodes.get(&member).map(|member| member.address.clone())
        })
    }

    /// Passes a request to the event loop. If that fails, the event loop never saw it.
    fn request(&self, request: Request<R>) -> Result<(), Reason> {
        self.requests.try_send(request).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => Reason::Overloaded,
            mpsc::error::TrySendError::Closed(_) => Reason::Stopped,
        })
    }

    /// Reads the frames of a snapshot file. Reading blocks, so call this on a worker.
    ///
    /// # Errors
    /// The disk failed.
    pub fn snapshot_frames(&self, file: &SnapshotFile) -> Result<ChunkReader, SnapshotError> {
        self.context.snapshots.chunks(file)
    }

    /// Reads durable entries of this node's log, committed or not, as [`LogReader::read`] does. Blocks.
    ///
    /// # Errors
    /// An entry is damaged, or the disk failed.
    pub fn read_log(
        &self,
        after: Index,
        through: Index,
        bytes_max: u64,
    ) -> Result<Option<Vec<Entry>>, WalError> {
        self.context.log.lock().unwrap_or_else(PoisonError::into_inner).read(after, through, bytes_max)
    }

    /// Changes the membership, of several members at once if needed (§4.3). Returns the committed configuration when
    /// the change is complete. Call this on the leader.
    ///
    /// Dropping the future does not cancel the change.
    ///
    /// # Errors
    /// The change was not made, or the outcome is unknown: [`membership`](Self::membership) shows it.
    pub async fn change_membership(&self, changes: Vec<Change>) -> Result<Configuration, RequestError> {
        let (waiter, answer) = oneshot::channel();
        self.request(Request::Change { changes, waiter })?;
        answered(answer).await
    }

    /// Adds a learner (§4.2.1). First contacts it at `address` to learn its incarnation. With `joining`, the leader
    /// makes it a voter when it has caught up; [`membership`](Self::membership) shows when. The node must be reachable,
    /// and must have been started to join with an empty data directory. Call this on the leader.
    ///
    /// # Errors
    /// As for [`change_membership`](Self::change_membership).
    pub async fn add_member(
        &self,
        id: NodeId,
        address: String,
        context: Bytes,
        joining: bool,
    ) -> Result<Configuration, RequestError> {
        let now = *self.leadership.borrow();
        if now.role != RoleName::Leader {
            return Err(Reason::NotLeader { leader: now.leader }.into());
        }
        let found = self.probe_member(id, &address).await?;
        let member = Member { incarnation: found.incarnation, address, context };
        self.change_membership(vec![Change::AddLearner { id, member, joining }]).await
    }

    /// Contacts a node before it is added. Checks that it is reachable at `address`, has the given id, and either waits
    /// to be added or is already in this cluster.
    ///
    /// # Errors
    /// [`Reason::NotReady`].
    pub async fn probe_member(&self, id: NodeId, address: &str) -> Result<Probe, Reason> {
        let HandleContext { cluster, clock, net, options, caller, .. } = &*self.context;
        let not_ready = |reason: String| Reason::NotReady { id, address: address.to_owned(), reason };
        let probe = transport::probe(clock.as_ref(), net.as_ref(), options, self.id, address, id);
        let found = probe.await.map_err(not_ready)?;
        if let Some(protocol) = caller.required_protocol()
            && !caller.supports(id, address, protocol).await.map_err(|error| not_ready(error.to_string()))?
        {
            return Err(not_ready(
                "it runs a release that is too old for this cluster: upgrade it".to_owned(),
            ));
        }
        let reason = match found.cluster {
            None if found.joining => return Ok(found),
            Some(_) if found.cluster == *cluster => return Ok(found),
            None => "it is not waiting to be added: start it so that it joins a cluster",
            Some(_) => {
                "it belongs to another cluster: start it with an empty data directory, so that it joins"
            }
        };
        Err(not_ready(reason.to_owned()))
    }

    /// Transfers the leadership (§3.10) to `to`, or to the voter that has most of the log. Returns the next leader when
    /// it is known. That is almost always, but not certainly, the requested node.
    ///
    /// # Errors
    /// No transfer was started, it failed, or this node does not know the new leader yet.
    pub async fn transfer_leadership(&self, to: Option<NodeId>) -> Result<NodeId, RequestError> {
        let (waiter, answer) = oneshot::channel();
        self.request(Request::Transfer { to, waiter })?;
        answered(answer).await
    }

    /// The configuration in force on this node. The receiver can wait for changes.
    #[must_use]
    pub fn membership(&self) -> watch::Receiver<Membership> {
        self.membership.clone()
    }

    /// The node's status. `None` if it has stopped.
    pub async fn status(&self) -> Option<NodeStatus> {
        let (waiter, answer) = oneshot::channel();
        self.requests.send(Request::Status { waiter }).await.ok()?;
        answer.await.ok()
    }

    /// From now on, this node as a leader gives no learner a vote that makes the number of voters even, unless all voters answer.
    pub(crate) async fn enable_self_healing(&self) {
        let _ = self.requests.send(Request::EnableSelfHealing).await;
    }

    /// The leader, as far as this node knows. The receiver can wait for changes.
    #[must_use]
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    /// Stops the node and waits until it has stopped. A leader first transfers its leadership and answers pending
    /// requests, for at most an election timeout.
    pub async fn shutdown(&self) -> Arc<StopReason> {
        // Fails only if the node has already stopped.
        let _ = self.requests.send(Request::Shutdown).await;
        self.stopped().await
    }

    /// Waits until the node has stopped for any reason.
    pub async fn stopped(&self) -> Arc<StopReason> {
        let mut stopped = self.stopped.clone();
        let reason = stopped.wait_for(Option::is_some).await.ok().and_then(|r| r.clone());
        reason.unwrap_or_else(|| Arc::new(StopReason::Failed("the node's event loop is gone".to_owned())))
    }
}

/// The answer of the event loop. If it ended without one, the outcome is unknown.
async fn answered<T>(answer: oneshot::Receiver<Result<T, RequestError>>) -> Result<T, RequestError> {
    answer.await.unwrap_or(Err(RequestError::Unknown(Reason::Stopped)))
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use std::time::Duration;

    use serde::{Deserialize, Serialize};

    use super::*;
    use crate::clock::{RealClock, timeout};
    use crate::machine::{Context, Machine, Node, Options};

    #[derive(Default, Clone, Serialize, Deserialize)]
    struct Nothing;

    impl Machine for Nothing {
        type Command = ();
        type Response = ();

        fn apply(&mut self, (): (), _: &Context) {}
    }

    // A request first gets a place in the queue, and is then put there. The node can end in between.
    #[tokio::test]
    async fn a_request_that_meets_the_end_of_the_node_is_answered() {
        let dir = tempfile::tempdir().unwrap();
        let node = Node::<Nothing>::start(Options::new(1, dir.path(), [(1, "127.0.0.1:0")])).await.unwrap();
        let raft = node.raft().clone();
        let place = raft.requests.reserve().await.unwrap();
        let end = crate::internal::spawn(async move { node.shutdown().await });
        raft.requests.closed().await;
        let (waiter, answer) = oneshot::channel();
        place.send(Request::Read { waiter });
        let answer = timeout(&RealClock, Duration::from_secs(10), answer).await;
        assert!(matches!(answer, Ok(Err(_))), "the client would wait forever: {answer:?}");
        end.await.unwrap();
    }
}

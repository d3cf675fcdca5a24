//! The store for front ends in the server's own process, such as etcd's API.
//!
//! Any member takes any request. Commands go to the leader in a session of this member: a retry is applied once, so
//! clients do not notice a change of leader. Reads are answered from this member's own state, after it has applied
//! everything up to the leader's commit index. Everything else goes through the client library, which reaches this
//! server without a connection.

mod commands;
mod leases;
mod ranges;
mod streams;
mod users;

use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Once};
use std::time::Duration;

use raft::clock::{self, BoxFuture};
use raft::core::{NodeId, Reason};
use raft::net::{BoxStream, Listener, Net};

use crate::client::{Client, ClientError, ClientOptions, ClientReason, Consistency, InProcess, Session};
use crate::command::{Caller, Revision};
use crate::state_machine::{HistoryHash, ReadError};
use crate::version::ClusterVersion;
use crate::watch::WatchHub;
use crate::wire::{Answer, Member, NodeReport, Reply, RequestBody, ServerReason};

use super::UpgradeError;
use super::backup::SavedState;
use super::limits::{Queue, Quota, Unread};
use super::service::{Attached, Service, Started, leader_for_member, run_on};
use streams::WatchQuota;

pub use streams::{ConnectionQuota, RequestPermit, WatchPermit};

/// The maximum number of small ranges that are read at the same time, and the same for large ones. Further ones wait.
const RANGES_MAX: usize = 8;

/// No further large ranges are read while the answers that clients have not read yet take this much memory.
const UNREAD_BYTES_MAX: u64 = 256 << 20;

/// How long a request may take, including retries after a change of leader.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);

/// The maximum number of commands under way in the member's session. The servers keep the responses of twice as many.
const SESSION_WINDOW: u64 = 2_048;

/// A member that has known no leader for this long is probably cut off.
const LEADERLESS_MAX: Duration = Duration::from_secs(3);

/// The election after a leader's crash seldom takes longer.
const FAILOVER_MAX: Duration = Duration::from_millis(200);

/// The pause before a read asks for the leader again.
const PAUSE: Duration = Duration::from_millis(5);

/// The store, as one caller sees it. Cheap to clone.
#[derive(Clone)]
pub struct Api {
    shared: Arc<Shared>,
    caller: Caller,
    connection: Option<ConnectionQuota>,
}

struct Shared {
    service: Arc<Service>,
    client: Client,
    session: Mutex<Option<Arc<Session>>>,
    /// Held while a session is opened.
    opening: tokio::sync::Mutex<()>,
    small_ranges: Queue,
    large_ranges: Queue,
    unread: Unread,
    watches: WatchQuota,
    /// Warns that tokens are not bound to the cluster yet.
    unbound_tokens: Once,
    /// The commands that are in memory, whether this member leads or not.
    command_bytes: Arc<Quota>,
    /// Commands that wait for their outcome.
    pending: AtomicU64,
    /// Commands that were not done, or whose outcome is unknown.
    failed: AtomicU64,
}

/// Counts of a server since its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// How many times it has seen a new leader.
    pub leader_changes: u64,
    /// Commands that wait for their outcome.
    pub pending: u64,
    /// Commands that were not done, or whose outcome is unknown. Those that the store has refused do not count.
    pub failed: u64,
}

/// The ids, term, leader and revision that etcd's API reports with every response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemberState {
    /// The cluster's id; 0 until the node has formed or joined one.
    pub cluster: u128,
    /// The member's id.
    pub member: u64,
    /// The current term.
    pub term: u64,
    /// The leader, if known.
    pub leader: Option<u64>,
    /// The newest revision of this member's state.
    pub revision: Revision,
}

impl Api {
    pub(super) fn new(service: &Arc<Service>) -> Self {
        let options = &service.options;
        // The endpoints are the ids of members: see `leader_for_member`.
        let own = options.id.0.to_string();
        let others = options.clients.keys().filter(|id| **id != options.id).map(|id| id.0.to_string());
        let endpoints: Vec<String> = std::iter::once(own.clone()).chain(others).collect();
        let options = ClientOptions {
            request_timeout: REQUEST_TIMEOUT,
            session_window_max: SESSION_WINDOW,
            ..ClientOptions::default()
        };
        let (clock, own) = (Arc::clone(&service.clock), Some(in_process(service, own)));
        let net = Arc::new(MemberNet(Arc::clone(service)));
        let client = match Client::beside(own, clock, net, endpoints, options) {
            Ok(client) => client,
            Err(error) => panic!("a client with an endpoint was refused: {error}"),
        };
        let shared = Shared {
            service: Arc::clone(service),
            client,
            session: Mutex::default(),
            opening: tokio::sync::Mutex::default(),
            small_ranges: Queue::new(RANGES_MAX),
            large_ranges: Queue::new(RANGES_MAX),
            unread: Unread::new(UNREAD_BYTES_MAX),
            watches: WatchQuota::of_node(),
            unbound_tokens: Once::new(),
            command_bytes: Quota::new("bytes of commands", service.options.limits.proposal_bytes_max),
            pending: AtomicU64::new(0),
            failed: AtomicU64::new(0),
        };
        Self { shared: Arc::new(shared), caller: Caller::Anonymous, connection: None }
    }

    /// The store for requests of another caller.
    #[must_use]
    pub fn for_caller(&self, caller: Caller) -> Self {
        Self { shared: Arc::clone(&self.shared), caller, connection: self.connection.clone() }
    }

    /// The user that this handle acts for.
    #[must_use]
    pub const fn caller(&self) -> &Caller {
        &self.caller
    }

    /// The members that alarms raised by hand are about.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn alarms(&self) -> Result<BTreeSet<u64>, ClientError> {
        Ok(self.up_to_date(Consistency::Linearizable).await?.reader.alarms())
    }

    /// The alarms raised by hand that this member knows of. It asks no other member.
    #[must_use]
    pub fn known_alarms(&self) -> BTreeSet<u64> {
        self.shared.service.node().map(|node| node.reader.alarms()).unwrap_or_default()
    }

    /// A client of the cluster, for everything that is not a read or a command.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.shared.client
    }

    /// The maximum size of the keys and values in one request, in bytes.
    #[must_use]
    pub fn request_bytes_max(&self) -> usize {
        self.shared.service.options.requests.request_bytes_max
    }

    /// The maximum number of operations in each branch of a transaction, and of its comparisons.
    #[must_use]
    pub fn txn_operations_max(&self) -> usize {
        self.shared.service.options.requests.txn_operations_max
    }

    /// The counts of this member since its start.
    #[must_use]
    pub fn counts(&self) -> Counts {
        let Shared { service, pending, failed, .. } = &*self.shared;
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Counts { leader_changes: read(&service.leader_changes), pending: read(pending), failed: read(failed) }
    }

    /// The current ids, term, leader and revision of this member.
    #[must_use]
    pub fn member_state(&self) -> MemberState {
        let service = &self.shared.service;
        let member = service.options.id.0;
        let Some(node) = service.node() else { return MemberState { member, ..MemberState::default() } };
        let leadership = *node.leadership.borrow();
        MemberState {
            cluster: node.raft.cluster().unwrap_or_default(),
            member,
            term: leadership.term.0,
            leader: leadership.leader.map(|leader| leader.0),
            revision: node.reader.revision(),
        }
    }

    /// Lists the members.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn members(&self, consistency: Consistency) -> Result<Vec<Member>, ClientError> {
        self.up_to_date(consistency).await?;
        match self.shared.service.members() {
            Ok(Reply::Members(members)) => Ok(members),
            _ => Err(self.here(Reason::Stopped.into())),
        }
    }

    /// The cluster version that this member has applied, once it is running.
    #[must_use]
    pub fn cluster_version(&self) -> Option<ClusterVersion> {
        self.shared.service.node().map(|node| node.reader.cluster_version())
    }

    /// See [`Node::finish_upgrade`](super::Node::finish_upgrade).
    ///
    /// # Errors
    /// See [`UpgradeError`].
    pub async fn finish_upgrade(&self) -> Result<ClusterVersion, UpgradeError> {
        self.shared.service.finish_upgrade().await
    }

    /// The watches on this member, once it is running.
    #[must_use]
    pub fn watches(&self) -> Option<&WatchHub> {
        self.shared.service.node().map(|node| &node.watches)
    }

    /// Completes after a while, by the server's clock.
    #[must_use]
    pub fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        let clock = &self.shared.service.clock;
        clock.sleep_until(clock.now() + duration)
    }

    /// The status of this member.
    pub async fn status(&self) -> NodeReport {
        match self.shared.service.report().await {
            Reply::Status(report) => *report,
            _ => NodeReport::default(),
        }
    }

    /// Returns a hash over this member's history up to a revision, or up to the newest. Equal on all members.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn hash(&self, revision: Option<Revision>) -> Result<HistoryHash, ClientError> {
        let reader = self.newest().await?.reader.clone();
        let hash = run_on(&self.shared.service.slow_worker, move || reader.hash(revision)).await;
        hash.map_err(|reason| self.here(reason))?.map_err(|error| self.read_failed(error))
    }

    /// Saves this member's state, with everything that was acknowledged before the call. Without a majority, it may lack the
    /// newest changes.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn save(&self) -> Result<SavedState, ClientError> {
        let Attached { raft, reader, .. } = self.newest().await?;
        let file = raft.snapshot_from(reader.applied().index).await;
        let file = file.map_err(|reason| self.here(reason.into()))?;
        Ok(SavedState { raft: raft.clone(), file })
    }

    fn read_failed(&self, error: ReadError) -> ClientError {
        match error {
            ReadError::Refused(refusal) => ClientReason::Refused(refusal).into(),
            ReadError::Store(error) => self.here(self.shared.service.fail(&error)),
        }
    }

    /// Completes when this server stops: it takes no new requests, and streams should end.
    pub async fn stopping(&self) {
        // If the sender is gone, the server is, too.
        let _ = self.shared.service.stopping().wait_for(|stopping| *stopping).await;
    }

    /// Whether this member knows a leader. If it does not, this waits briefly for an election, or for a few election timeouts
    /// if it has known none since its start.
    pub async fn has_leader(&self) -> bool {
        let service = &self.shared.service;
        let is_starting = service.leader_changes.load(Ordering::Relaxed) == 0;
        let deadline = service.clock.now() + if is_starting { LEADERLESS_MAX } else { FAILOVER_MAX };
        while self.member_state().leader.is_none() {
            if service.is_stopping() || service.clock.now() >= deadline {
                return false;
            }
            clock::sleep(&*service.clock, PAUSE).await;
        }
        true
    }

    /// Completes when this member has known no leader for a few election timeouts. It is then probably cut off from the
    /// others.
    pub async fn without_leader(&self) {
        let service = &self.shared.service;
        let Some(mut leadership) = service.node().map(|node| node.leadership.clone()) else { return };
        loop {
            let is_gone = leadership.wait_for(|now| now.leader.is_none()).await.is_err();
            let found = leadership.wait_for(|now| now.leader.is_some());
            let found = clock::timeout(&*service.clock, LEADERLESS_MAX, async { found.await.is_ok() }).await;
            if is_gone || found != Ok(true) {
                return;
            }
        }
    }

    /// Waits until this member has everything that was acknowledged before. If the majority is lost, there may be nothing
    /// newer than what this member has.
    async fn newest(&self) -> Result<&Attached, ClientError> {
        let confirmed = self.up_to_date(Consistency::Linearizable);
        let Some(node) = self.shared.service.node() else { return confirmed.await };
        let leaderless = || {
            let now = *node.leadership.borrow();
            now.leader.is_none().then_some(now.term.0)
        };
        if leaderless() != Some(node.leaderless_term.load(Ordering::Relaxed)) {
            // A member that has just started may not know the users yet, so it waits for as long as a request may take.
            let knows_users = node.has_caught_up.load(Ordering::Relaxed);
            tokio::select! {
                biased;
                confirmed = confirmed => if confirmed.is_ok() || leaderless().is_none() { return confirmed },
                () = self.without_leader(), if knows_users => {}
            }
        }
        // The next request need not wait.
        if let Some(term) = leaderless() {
            node.leaderless_term.store(term, Ordering::Relaxed);
        }
        self.up_to_date(Consistency::Serializable).await
    }

    /// Waits until this member may answer a read.
    async fn up_to_date(&self, consistency: Consistency) -> Result<&Attached, ClientError> {
        let service = &self.shared.service;
        let begun = service.clock.now();
        loop {
            let reason = match self.confirm(consistency).await {
                Ok(node) => return Ok(node),
                Err(reason) => reason,
            };
            let waited = service.clock.now().since(begun);
            if !reason.is_temporary() || service.is_stopping() {
                return Err(self.here(reason));
            }
            if waited >= REQUEST_TIMEOUT {
                let last = Some(Box::new(self.reason(reason)));
                let after_ms = u64::try_from(waited.as_millis()).unwrap_or(u64::MAX);
                return Err(ClientReason::TimedOut { after_ms, last }.into());
            }
            clock::sleep(&*service.clock, PAUSE).await;
        }
    }

    async fn confirm(&self, consistency: Consistency) -> Result<&Attached, ServerReason> {
        // A server that stops answers the requests that have already arrived.
        let node = self.shared.service.node().ok_or(Reason::NotLeader { leader: None })?;
        if node.leadership.borrow().state_behind {
            return Err(Reason::NotLeader { leader: None }.into());
        }
        if consistency == Consistency::Linearizable {
            node.raft.read_index().await.map_err(ServerReason::Raft)?;
            node.has_caught_up.store(true, Ordering::Relaxed);
        }
        Ok(node)
    }

    fn reason(&self, reason: ServerReason) -> ClientReason {
        ClientReason::Server { endpoint: self.shared.service.options.listen.clone(), reason }
    }

    /// The error of a request that this member did not do.
    fn here(&self, reason: ServerReason) -> ClientError {
        self.reason(reason).into()
    }
}

/// Reaches the servers of other members through their ports for peers, where they know that a member asks.
struct MemberNet(Arc<Service>);

impl Net for MemberNet {
    fn connect(&self, member: &str) -> BoxFuture<'static, io::Result<BoxStream>> {
        let (service, member) = (Arc::clone(&self.0), member.parse::<u64>());
        Box::pin(async move {
            let node = service.node().ok_or(io::ErrorKind::NotConnected)?;
            node.raft.connect(NodeId(member.map_err(io::Error::other)?)).await
        })
    }

    fn listen(&self, _: &str) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        Box::pin(std::future::ready(Err(io::ErrorKind::Unsupported.into())))
    }
}

/// Lets a client in this process call the server directly.
fn in_process(service: &Arc<Service>, address: String) -> InProcess {
    let (service, pages) = (Arc::clone(service), Queue::new(RANGES_MAX));
    let signer = Arc::clone(&service);
    let call = move |body: RequestBody, timeout_ms: u32| -> BoxFuture<'static, Answer> {
        let started = service.start_admitted(0, timeout_ms, body, &pages);
        let service = Arc::clone(&service);
        Box::pin(async move {
            let outcome = match started {
                Started::Ended(outcome) => outcome,
                Started::Pending(pending) => pending.await.outcome,
            };
            let leader = leader_for_member(&outcome).or_else(|| service.successor_for(&outcome));
            Answer { id: 0, leader, outcome }
        })
    };
    InProcess { address: address.into(), call: Arc::new(call), token: Arc::new(move || signer.own_token()) }
}

//! The store for front ends in the server's own process, such as etcd's API.
//!
//! Any member takes any request. Commands go to the leader in a session of this member: a retry is applied once, so
//! clients do not notice a change of leader. Reads are answered from this member's own state, after it has applied
//! everything up to the leader's commit index. Everything else goes through the client library, which reaches this
//! server without a connection.

use std::collections::BTreeSet;
use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use raft::clock::{self, BoxFuture};
use raft::core::{NodeId, Reason};
use raft::net::{BoxStream, Listener, Net};

use crate::auth::{Auth, Rights};
use crate::client::{
    Client, ClientError, ClientOptions, ClientReason, Consistency, Done, InProcess, Session,
};
use crate::command::{
    AuthError, Caller, KeyRange, Operation, OperationResult, Range, RangeResult, Refusal, Revision, Txn,
};
use crate::limits::{TXN_RANGES_BYTES_MAX, operation_bytes, range_bytes};
use crate::state_machine::{HistoryHash, KvReader, Page, ReadError};
use crate::watch::WatchHub;
use crate::wire::{Answer, Member, NodeReport, Reply, RequestBody, ServerReason};

use super::backup::SavedState;
use super::limits::{AnswerSize, Place, Queue, Quota, Running, Unread};
use super::service::{Attached, Service, Started, leader_for_member, run_on};

/// How long the member's session lives after its last command. It is renewed in time while the member runs.
const SESSION_TTL: Duration = Duration::from_secs(600);

/// The maximum number of small ranges that are read at the same time, and the same for large ones. Further ones wait.
const RANGES_MAX: usize = 8;

/// No further large ranges are read while the answers that clients have not read yet take this much memory.
const UNREAD_BYTES_MAX: u64 = 256 << 20;

/// How long a request may take, including retries after a change of leader.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);

/// The maximum number of commands under way in the member's session. The servers keep the responses of twice as many.
const SESSION_WINDOW: u64 = 2_048;

/// The memory that a waiting command takes, besides its keys and values.
const COMMAND_BYTES: u64 = 1024;

/// A member that has known no leader for this long is probably cut off.
const LEADERLESS_MAX: Duration = Duration::from_secs(3);

/// The election after a leader's crash seldom takes longer.
const FAILOVER_MAX: Duration = Duration::from_millis(200);

/// How long a command's answer waits for this member's own state.
const BEHIND_MAX: Duration = Duration::from_secs(1);

/// The pause before a read asks for the leader again.
const PAUSE: Duration = Duration::from_millis(5);

/// The store, as one caller sees it. Cheap to clone.
#[derive(Clone)]
pub struct Api {
    shared: Arc<Shared>,
    caller: Caller,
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
            command_bytes: Quota::new("bytes of commands", service.options.limits.proposal_bytes_max),
            pending: AtomicU64::new(0),
            failed: AtomicU64::new(0),
        };
        Self { shared: Arc::new(shared), caller: Caller::Anonymous }
    }

    /// The store for requests of another caller.
    #[must_use]
    pub fn for_caller(&self, caller: Caller) -> Self {
        Self { shared: Arc::clone(&self.shared), caller }
    }

    /// The user that this handle acts for.
    #[must_use]
    pub const fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Finds the user that a token belongs to.
    ///
    /// # Errors
    /// This member cannot judge the token yet, and cannot reach the cluster.
    pub async fn identify(&self, token: &[u8]) -> Result<Caller, ClientError> {
        let check = || {
            let node = self.shared.service.node().ok_or(AuthError::Behind)?;
            node.tokens.check(&node.reader.auth(), token, node.reader.cluster_time_ms())
        };
        let mut checked = check();
        if checked == Err(AuthError::Behind) {
            self.up_to_date(Consistency::Linearizable).await?;
            checked = check();
        }
        Ok(match checked {
            Ok(caller @ Caller::User { .. }) => caller,
            Err(AuthError::NotEnabled) => Caller::Anonymous,
            // The tokens of members are only for their own protocol.
            Ok(_) | Err(_) => Caller::Unknown,
        })
    }

    /// The user with this name, which the caller has proved by a certificate.
    pub async fn user(&self, name: &str) -> Caller {
        // If this fails, every request that depends on the user fails, too.
        let _ = self.know_users().await;
        let auth = self.shared.service.node().map(|node| node.reader.auth());
        match auth.filter(|auth| auth.is_enabled()) {
            Some(auth) => auth.caller(name).unwrap_or(Caller::Unknown),
            None => Caller::Anonymous,
        }
    }

    /// Signs a token for a caller who has proved who they are.
    ///
    /// # Errors
    /// Authentication is disabled, the user has another password by now, or this member cannot reach the cluster.
    pub async fn token(&self, caller: Caller) -> Result<Bytes, ClientError> {
        // The commands of the session keep cluster time close to the real time, so that the token gets its full life.
        self.session().await?;
        let reader = &self.up_to_date(Consistency::Linearizable).await?.reader;
        let auth = reader.auth();
        if !auth.is_enabled() {
            return Err(refused(AuthError::NotEnabled));
        }
        auth.rights(&caller).map_err(refused)?;
        Ok(auth.sign(caller, reader.cluster_time_ms()))
    }

    /// The users and roles.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn auth(&self) -> Result<Arc<Auth>, ClientError> {
        Ok(self.up_to_date(Consistency::Linearizable).await?.reader.auth())
    }

    /// The users and roles, for requests about this member alone. Without a majority, they are those that it knows.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn auth_of_member(&self) -> Result<Arc<Auth>, ClientError> {
        Ok(self.newest().await?.reader.auth())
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

    /// Waits until this member knows the users. Just after its start, it may not even know that authentication is enabled.
    ///
    /// # Errors
    /// This member cannot reach the cluster.
    pub async fn know_users(&self) -> Result<(), ClientError> {
        let has_caught_up = |node: &Attached| node.has_caught_up.load(Ordering::Relaxed);
        if !self.shared.service.node().is_some_and(has_caught_up) {
            self.up_to_date(Consistency::Linearizable).await?;
        }
        Ok(())
    }

    /// Refuses the caller while authentication is enabled, unless it is a user whose rights pass `check`.
    ///
    /// # Errors
    /// The caller is refused, or this member cannot reach the cluster.
    pub async fn check(
        &self,
        check: impl Fn(Rights<'_>) -> Result<(), AuthError> + Send + Sync,
    ) -> Result<(), ClientError> {
        self.know_users().await?;
        if self.check_here(&check).is_ok() {
            return Ok(());
        }
        // This member may not know the newest roles yet.
        let _ = self.up_to_date(Consistency::Linearizable).await;
        self.check_here(&check).map_err(refused)
    }

    /// Like [`check`](Self::check), as far as this member knows now. Call [`know_users`](Self::know_users) first.
    ///
    /// # Errors
    /// The caller is refused.
    pub fn check_here(&self, check: impl Fn(Rights<'_>) -> Result<(), AuthError>) -> Result<(), AuthError> {
        let node = self.shared.service.node().ok_or(AuthError::Behind)?;
        check(node.reader.auth().rights(&self.caller)?)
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

    /// Executes an operation exactly once. Afterwards this member's own state includes it, so that serializable reads
    /// and new watches on this member see it.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn operate(&self, operation: Operation) -> Result<Done, ClientError> {
        self.operate_while(operation, || false).await
    }

    /// Like [`operate`](Self::operate), but does not end before the outcome is known, unless the server stops or the
    /// cluster has forgotten it.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn operate_until_known(&self, operation: Operation) -> Result<Done, ClientError> {
        self.operate_while(operation, || !self.shared.service.is_stopping()).await
    }

    /// If the outcome is unknown after the usual time, this goes on as long as `goes_on` returns true.
    async fn operate_while(
        &self,
        operation: Operation,
        goes_on: impl Fn() -> bool,
    ) -> Result<Done, ClientError> {
        self.check(|_| Ok(())).await?;
        let space = self.shared.command_bytes.take(COMMAND_BYTES + operation_bytes(&operation) as u64);
        let _space = space.map_err(|reason| self.here(reason))?;
        let compacted = if let Operation::Compact { revision } = operation { revision } else { 0 };
        let _running = Running::begin(&self.shared.pending);
        loop {
            let session = self.session().await?;
            match session.operate_for(self.caller.clone(), operation.clone(), &goes_on).await {
                Err(ClientError::NotDone(ClientReason::Refused(Refusal::SessionExpired { .. }))) => {
                    self.forget(&session);
                }
                Err(error) => {
                    if !matches!(error.reason(), ClientReason::Refused(_)) {
                        self.shared.failed.fetch_add(1, Ordering::Relaxed);
                    }
                    return Err(error);
                }
                Ok(done) => {
                    let auth = match done.result {
                        OperationResult::AuthChanged { revision } => revision,
                        _ => 0,
                    };
                    let is_in = |reader: &KvReader| {
                        reader.revision() >= done.revision
                            && (compacted == 0 || reader.compacted() >= compacted)
                            && (auth == 0 || reader.auth().revision() >= auth)
                    };
                    self.wait_until(is_in).await;
                    return Ok(done);
                }
            }
        }
    }

    /// Waits until this member's state includes something. Gives up if it is far behind or cut off.
    async fn wait_until(&self, is_in: impl Fn(&KvReader) -> bool) {
        let service = &self.shared.service;
        let Some(node) = service.node() else { return };
        let deadline = service.clock.now() + BEHIND_MAX;
        while !is_in(&node.reader) && service.clock.now() < deadline {
            let mut applied = pin!(node.watches.applied().notified());
            // From here on no notification is missed.
            applied.as_mut().enable();
            if !is_in(&node.reader) {
                let _ = clock::timeout_at(&*service.clock, deadline, applied).await;
            }
        }
    }

    /// Executes a transaction exactly once. One that changes nothing is a linearizable read, without a log entry.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn txn(&self, txn: Txn) -> Result<Done, ClientError> {
        let operation = Operation::Txn(txn);
        if operation.changes() {
            return self.operate(operation).await;
        }
        let service = &self.shared.service;
        let here = |reason| self.here(reason);
        service.options.requests.check(&operation).map_err(|limit| here(limit.into()))?;
        let _space = service.space_for_read(0).map_err(here)?;
        let reader = self.up_to_date(Consistency::Linearizable).await?.reader.clone();
        let operation = Arc::new(operation);
        let mut size = AnswerSize::Small;
        loop {
            let _place = self.place_for_range(size).await;
            let (reader, caller, operation) = (reader.clone(), self.caller.clone(), Arc::clone(&operation));
            let bytes_max = TXN_RANGES_BYTES_MAX.min(size.bytes_max() as u64);
            let read = move || reader.execute(&caller, &operation, bytes_max);
            let done = run_on(&service.worker, read).await.map_err(here)?;
            if let Some((revision, result)) = done.map_err(|error| self.read_failed(error))? {
                return Ok(Done { revision, result });
            }
            if size == AnswerSize::Large {
                return Err(ClientReason::Refused(Refusal::AnswerTooLarge).into());
            }
            size = AnswerSize::Large;
        }
    }

    fn current_session(&self) -> std::sync::MutexGuard<'_, Option<Arc<Session>>> {
        self.shared.session.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn session(&self) -> Result<Arc<Session>, ClientError> {
        if let Some(session) = &*self.current_session() {
            return Ok(Arc::clone(session));
        }
        // While there is no leader, requests wait for one another here. All together must not take longer than one.
        let opening = Box::pin(self.open_session());
        let opened = clock::timeout(&*self.shared.service.clock, REQUEST_TIMEOUT, opening).await;
        opened.unwrap_or_else(|clock::Elapsed| {
            let after_ms = u64::try_from(REQUEST_TIMEOUT.as_millis()).unwrap_or(u64::MAX);
            Err(ClientReason::TimedOut { after_ms, last: None }.into())
        })
    }

    async fn open_session(&self) -> Result<Arc<Session>, ClientError> {
        let _one = self.shared.opening.lock().await;
        if let Some(session) = &*self.current_session() {
            return Ok(Arc::clone(session));
        }
        let session = Arc::new(self.shared.client.session(SESSION_TTL).await?);
        *self.current_session() = Some(Arc::clone(&session));
        Ok(session)
    }

    /// The next command opens a new session.
    fn forget(&self, expired: &Arc<Session>) {
        self.current_session().take_if(|session| Arc::ptr_eq(session, expired));
    }

    /// The large answers that clients have not read yet. A front end counts its own.
    #[must_use]
    pub fn unread(&self) -> &Unread {
        &self.shared.unread
    }

    /// Waits until a range with an answer of this size may be read. Answers are in memory until their clients have read
    /// them.
    async fn place_for_range(&self, size: AnswerSize) -> Place {
        let Shared { small_ranges, large_ranges, unread, .. } = &*self.shared;
        let ranges = if size == AnswerSize::Small { small_ranges } else { large_ranges };
        let place = ranges.enter().await;
        unread.has_room(size).await;
        place
    }

    /// Reads a whole range from this member's state.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn range(&self, range: Range, consistency: Consistency) -> Result<RangeResult, ClientError> {
        let service = &self.shared.service;
        let here = |reason| self.here(reason);
        service.options.requests.check_read(&range.range).map_err(|limit| here(limit.into()))?;
        let _space = service.space_for_read(range_bytes(&range.range)).map_err(here)?;
        let node = self.up_to_date(consistency).await?;
        let is_single = matches!(range.range, KeyRange::Key(_));
        if is_single {
            // To read the disk here would block all connections.
            let cached = node.reader.cached(&self.caller, &range, &Page::default());
            if let Some(result) = cached.map_err(|error| self.read_failed(error))? {
                return Ok(result);
            }
        }
        // Few reads of a single key need this, so the others need no space for it.
        Box::pin(self.range_from_worker(&node.reader, range, is_single)).await
    }

    async fn range_from_worker(
        &self,
        reader: &KvReader,
        range: Range,
        is_single: bool,
    ) -> Result<RangeResult, ClientError> {
        let mut size = AnswerSize::Small;
        loop {
            let _place = if is_single { None } else { Some(self.place_for_range(size).await) };
            let bytes_max = if is_single { usize::MAX } else { size.bytes_max() };
            let (reader, caller, range) = (reader.clone(), self.caller.clone(), range.clone());
            let read = self.shared.service.read_in_steps(reader, caller, (range, Page::default()), bytes_max);
            let read = read.await.map_err(|reason| self.here(reason))?;
            if let Some(result) = read.map_err(|error| self.read_failed(error))? {
                return Ok(result);
            }
            size = AnswerSize::Large;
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

fn refused(error: AuthError) -> ClientError {
    ClientReason::Refused(error.into()).into()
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

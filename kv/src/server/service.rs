//! Handles the requests that arrive on connections.

use std::collections::BTreeSet;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use raft::blocking::{self, Worker};
use raft::clock::{self, BoxFuture, SharedClock};
use raft::core::{NodeId, Reason, RequestError, RoleName};
use raft::net::Remote;
use raft::node::{ClusterTime, Environment, NodeStatus, RaftHandle};
use tokio::sync::{oneshot, watch};

use crate::command::{Caller, Command, CommandBody, KeyRange, Range, RangeResult, Response};
use crate::limits::{PAGE_BYTES_MAX, operation_bytes, range_bytes};
use crate::state_machine::cost::Cost;
use crate::state_machine::reading::Step;
use crate::state_machine::{KvReader, Page, ReadError};
use crate::store::StoreError;
use crate::watch::WatchHub;
use crate::wire::{NodeReport, Outcome, PeerReport, ReadMode, Reply, Request, RequestBody, ServerReason};

use super::ServerOptions;
use super::limits::{CostlyCommands, Permit, Place, Queue, Quota};
use super::open_backups::Backups;
use super::tokens::Tokens;

/// A range, and the key after which to continue it.
type Part = (Range, Option<Bytes>);

/// The memory that a waiting read takes, besides its keys.
pub(super) const READ_BYTES: u64 = 1024;

/// A command of a client waits like a page of a range if its answer and the values that it writes again are larger.
const CHEAP_BYTES_MAX: usize = 256 << 10;

/// The leader that a refusal names.
fn leader_in(outcome: &Outcome) -> Option<NodeId> {
    let Err(RequestError::NotDone(ServerReason::Raft(reason))) = outcome else { return None };
    reason.leader()
}

/// Like [`Service::leader_for`], for another member. Members find each other by id, because several can have the same address
/// for clients: that of a load balancer, or `localhost`.
pub(super) fn leader_for_member(outcome: &Outcome) -> Option<String> {
    leader_in(outcome).map(|leader| leader.0.to_string())
}

/// The other end of a connection.
pub(super) enum Origin {
    /// Another member, through the port for peers.
    Member,
    Client(Remote),
}

/// The state that all connections of a server share.
pub(super) struct Service {
    pub(super) options: ServerOptions,
    pub(super) clock: SharedClock,
    /// Empty until the node has formed or joined its cluster and read its log.
    node: OnceLock<Attached>,
    pub(super) time: ClusterTime,
    stopping: watch::Sender<bool>,
    /// Set when a read of the store fails. The node must then stop (rule 2).
    failed: watch::Sender<Option<String>>,
    /// Runs blocking work: reading ranges and measuring directories.
    pub(super) worker: Arc<dyn Worker>,
    /// Runs work that takes long, such as hashing the whole store.
    pub(super) slow_worker: Arc<dyn Worker>,
    pub(super) backups: Backups,
    pub(super) tokens: Tokens,
    proposals: Queue,
    proposal_bytes: Arc<Quota>,
    pub(super) costly: CostlyCommands,
    reads: Queue,
    read_bytes: Arc<Quota>,
    /// Watches wait for long, so they do not take the memory of reads.
    watch_bytes: Arc<Quota>,
    /// Everyone may ask for a status, so only one at a time gets the worker to measure the data directory.
    measurements: Queue,
    /// How many times this node has seen a new leader.
    pub(super) leader_changes: AtomicU64,
    /// Held while this server changes the membership.
    pub(super) changing: tokio::sync::Mutex<()>,
    /// Held while a new cluster raises its version.
    pub(super) founding: tokio::sync::Mutex<()>,
}

/// The running node behind a server.
pub(super) struct Attached {
    pub(super) raft: RaftHandle<Response>,
    pub(super) reader: KvReader,
    pub(super) watches: WatchHub,
    /// Whether the node's state was up to date at any time since its start. Until then, it may lack the users and roles.
    pub(super) has_caught_up: AtomicBool,
    /// The last term in which the node had no leader for long.
    pub(super) leaderless_term: AtomicU64,
    pub(super) leadership: watch::Receiver<raft::node::Leadership>,
    pub(super) membership: watch::Receiver<raft::node::Membership>,
}

/// A request that has ended.
pub(super) struct Answered {
    pub(super) id: u64,
    pub(super) outcome: Outcome,
    /// Held until the answer is in the connection's output.
    _page: Option<Place>,
}

/// A running request.
pub(super) enum Pending {
    /// A command that waits to be applied.
    Proposal {
        id: u64,
        answer: oneshot::Receiver<Result<Response, RequestError>>,
        /// Held until the answer arrives.
        _permits: (Place, Permit),
    },
    /// Any other request.
    Other { id: u64, outcome: BoxFuture<'static, Outcome> },
    /// A read of a page, or a costly command. Its answer can be large.
    Page { id: u64, page: BoxFuture<'static, (Outcome, Option<Place>)> },
}

impl Future for Pending {
    type Output = Answered;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Answered> {
        let ended = |id: u64, outcome| Answered { id, outcome, _page: None };
        match &mut *self {
            Self::Proposal { id, answer, .. } => {
                Pin::new(answer).poll(cx).map(|answered| ended(*id, outcome_of(answered)))
            }
            Self::Other { id, outcome } => outcome.as_mut().poll(cx).map(|outcome| ended(*id, outcome)),
            Self::Page { id, page } => {
                page.as_mut().poll(cx).map(|(outcome, _page)| Answered { id: *id, outcome, _page })
            }
        }
    }
}

/// The outcome of a command, given the answer of the event loop.
fn outcome_of(answered: Result<Result<Response, RequestError>, oneshot::error::RecvError>) -> Outcome {
    // The event loop may have ended before it could answer.
    let result = answered.unwrap_or(Err(RequestError::Unknown(Reason::Stopped)));
    result.map(Reply::Command).map_err(|error| error.map(ServerReason::Raft))
}

/// The result of starting a request: an immediate outcome, or a running request.
pub(super) enum Started {
    Ended(Outcome),
    Pending(Pending),
}

impl Service {
    pub(super) fn new(options: ServerOptions, environment: &Environment) -> Arc<Self> {
        let clock = Arc::clone(&environment.clock);
        let limits = options.limits;
        Arc::new(Self {
            time: ClusterTime::new(Arc::clone(&clock)),
            clock,
            node: OnceLock::new(),
            stopping: watch::Sender::new(false),
            failed: watch::Sender::new(None),
            worker: environment.blocking.worker("reads"),
            slow_worker: environment.blocking.worker("hashes"),
            backups: Backups::default(),
            tokens: Tokens::default(),
            proposals: Queue::new(limits.proposals_max),
            proposal_bytes: Quota::new("bytes of commands", limits.proposal_bytes_max),
            costly: CostlyCommands::new(limits.proposal_bytes_max),
            measurements: Queue::new(1),
            reads: Queue::new(limits.reads_max),
            read_bytes: Quota::new("bytes of reads", limits.proposal_bytes_max),
            watch_bytes: Quota::new("bytes of watches", limits.proposal_bytes_max),
            leader_changes: AtomicU64::new(0),
            changing: tokio::sync::Mutex::new(()),
            founding: tokio::sync::Mutex::new(()),
            options,
        })
    }

    /// Connects the running node. Before that, all requests are answered with *no leader*.
    pub(super) fn attach(self: &Arc<Self>, raft: RaftHandle<Response>, reader: KvReader) -> WatchHub {
        let (leadership, membership) = (raft.leadership(), raft.membership());
        let mut changes = leadership.clone();
        let watches = self.new_hub(&reader);
        let hub = watches.clone();
        let attached = Attached {
            raft,
            reader,
            watches,
            has_caught_up: AtomicBool::new(false),
            leaderless_term: AtomicU64::new(0),
            leadership,
            membership,
        };
        assert!(self.node.set(attached).is_ok(), "a server can have only one node");
        let service = Arc::downgrade(self);
        tokio::spawn(async move {
            let mut last = None;
            loop {
                // This starts cluster time at the election, not at the first command after it.
                let Some(service) = service.upgrade() else { return };
                let leader = changes.borrow().leader;
                if leader.is_some() && leader != last {
                    last = leader;
                    service.leader_changes.fetch_add(1, Ordering::Relaxed);
                }
                service.stamp();
                drop(service);
                if changes.changed().await.is_err() {
                    return;
                }
            }
        });
        hub
    }

    fn new_hub(self: &Arc<Self>, reader: &KvReader) -> WatchHub {
        let service = Arc::downgrade(self);
        let fail = move |error: &StoreError| {
            if let Some(service) = service.upgrade() {
                service.fail(error);
            }
        };
        let (clock, worker) = (Arc::clone(&self.clock), Arc::clone(&self.worker));
        WatchHub::new(reader.clone(), clock, worker, self.options.limits.watch_bytes_max, fail)
    }

    /// Refuses all new requests from now on, and ends all watches.
    pub(super) fn stop(&self) {
        self.stopping.send_replace(true);
        if let Some(node) = self.node.get() {
            node.watches.stop();
        }
    }

    pub(super) fn is_stopping(&self) -> bool {
        *self.stopping.borrow()
    }

    /// Tells when new requests are refused.
    pub(super) fn stopping(&self) -> watch::Receiver<bool> {
        self.stopping.subscribe()
    }

    /// Receives the reason when a read of the store fails.
    pub(super) fn failed(&self) -> watch::Receiver<Option<String>> {
        self.failed.subscribe()
    }

    /// Returns the cluster time for a new command.
    pub(super) fn stamp(&self) -> u64 {
        let Some(node) = self.node.get() else { return 0 };
        let leadership = *node.leadership.borrow();
        self.time.stamp(leadership, || node.reader.cluster_time_ms())
    }

    /// Starts a request from a connection. Reads of ranges wait for a place in `pages`.
    pub(super) fn start(self: &Arc<Self>, request: Request, origin: &Origin, pages: &Queue) -> Started {
        let Request { id, timeout_ms, token, mut body } = request;
        let reader = match self.admit(origin, &token, &mut body) {
            Ok(reader) => reader,
            Err(error) => return Started::Ended(Err(ServerReason::Auth(error).into())),
        };
        // The commands of members have waited there.
        if let (Origin::Client(_), RequestBody::Propose(CommandBody::Operate { operation, .. })) =
            (origin, &body)
            && let Some(cost) = self.node().map(|node| node.reader.cost(operation))
            && cost.answer_bytes + cost.rewritten_bytes > CHEAP_BYTES_MAX
        {
            return match self.costly.space(operation_bytes(operation)) {
                Ok(space) => self.start_costly(id, (timeout_ms, pages), body, (cost, space)),
                Err(reason) => Started::Ended(Err(reason.into())),
            };
        }
        match (self.start_admitted(id, timeout_ms, body, pages), reader) {
            (Started::Pending(pending), Some(reader)) => Started::Pending(self.admit_again(pending, reader)),
            (started, _) => started,
        }
    }

    /// Starts a command that costs much more than its size, when its connection and the node have a place for it.
    fn start_costly(
        self: &Arc<Self>,
        id: u64,
        (timeout_ms, pages): (u32, &Queue),
        body: RequestBody,
        (cost, space): (Cost, Permit),
    ) -> Started {
        let (service, pages) = (Arc::clone(self), pages.clone());
        let page = Box::pin(async move {
            let entered = service.in_time(timeout_ms, async {
                let page = pages.enter().await;
                let answer = service.costly.place_for_answer(cost.answer_bytes).await;
                (page, (space, answer, service.costly.place_for_rewrites(cost.rewrites).await))
            });
            let (page, _permits) = match entered.await {
                Ok(entered) => entered,
                Err(reason) => return (Err(reason.into()), None),
            };
            let outcome = match service.start_admitted(id, timeout_ms, body, &pages) {
                Started::Ended(outcome) => outcome,
                Started::Pending(pending) => pending.await.outcome,
            };
            (outcome, Some(page))
        });
        Started::Pending(Pending::Page { id, page })
    }

    /// Starts a request whose sender may send it.
    pub(super) fn start_admitted(
        self: &Arc<Self>,
        id: u64,
        timeout_ms: u32,
        body: RequestBody,
        pages: &Queue,
    ) -> Started {
        let started = match body {
            RequestBody::Propose(body) => self.propose(id, timeout_ms, body),
            RequestBody::Range { range, after, mode } => {
                self.range(id, (timeout_ms, pages), (range, after), mode)
            }
            RequestBody::Lease(request) => self.lease(id, timeout_ms, request),
            RequestBody::Watch { request, wait_ms } => self.watch(id, &request, wait_ms),
            RequestBody::Members => Ok(Started::Ended(self.members())),
            RequestBody::Status => Ok(self.status(id)),
            RequestBody::Membership
            | RequestBody::LeaderStatus
            | RequestBody::ChangeMembers { .. }
            | RequestBody::AddMember { .. }
            | RequestBody::ExpectMember { .. }
            | RequestBody::TransferLeader { .. } => self.lead(id, body),
            RequestBody::BackupBegin | RequestBody::BackupRead { .. } | RequestBody::BackupEnd { .. } => {
                self.back_up(id, body)
            }
        };
        started.unwrap_or_else(|reason| Started::Ended(Err(reason.into())))
    }

    /// The node, once it is running.
    pub(super) fn node(&self) -> Option<&Attached> {
        self.node.get()
    }

    /// The node, if it can take requests.
    pub(super) fn ready(&self) -> Result<&Attached, ServerReason> {
        if self.is_stopping() {
            return Err(Reason::Stopped.into());
        }
        Ok(self.node.get().ok_or(Reason::NotLeader { leader: None })?)
    }

    fn propose(
        self: &Arc<Self>,
        id: u64,
        timeout_ms: u32,
        body: CommandBody,
    ) -> Result<Started, ServerReason> {
        let node = self.ready()?;
        if let CommandBody::Operate { operation, .. } = &body {
            if operation.is_too_deep() {
                return Err(ServerReason::Invalid("transactions are nested too deeply".to_owned()));
            }
            self.options.requests.check(operation)?;
        }
        let growth = body.growth();
        let mut command = Command { cluster_time_ms: self.stamp(), body };
        let encoded = command.encode();
        let space = self.proposal_bytes.take(encoded.len() as u64)?;
        if let Some(place) = self.proposals.try_enter() {
            let answer = node.raft.propose_start(encoded, growth)?;
            return Ok(Started::Pending(Pending::Proposal { id, answer, _permits: (place, space) }));
        }
        drop(encoded);
        let service = Arc::clone(self);
        let outcome = Box::pin(async move {
            let _permits = (service.in_time(timeout_ms, service.proposals.enter()).await?, space);
            command.cluster_time_ms = service.stamp();
            let answer = service.ready()?.raft.propose_start(command.encode(), growth);
            outcome_of(answer.map_err(ServerReason::Raft)?.await)
        });
        Ok(Started::Pending(Pending::Other { id, outcome }))
    }

    /// Waits for a place in a queue, as long as the client waits for its answer.
    async fn in_time<T>(&self, timeout_ms: u32, place: impl Future<Output = T>) -> Result<T, ServerReason> {
        let place = clock::timeout(&*self.clock, Duration::from_millis(timeout_ms.into()), place).await;
        place
            .map_err(|_| ServerReason::Overloaded { what: format!("the request waited for {timeout_ms} ms") })
    }

    /// The member that leads instead of this one, if this server refused a request because it stops.
    pub(super) fn successor_for(&self, outcome: &Outcome) -> Option<String> {
        let Err(RequestError::NotDone(ServerReason::Raft(Reason::Stopped))) = outcome else { return None };
        let leader = self.node()?.leadership.borrow().leader.filter(|leader| *leader != self.options.id)?;
        Some(leader.0.to_string())
    }

    /// The client address of the leader, if a request was refused because this node does not lead and knows who does.
    pub(super) fn leader_for(&self, outcome: &Outcome) -> Option<String> {
        self.client_of(leader_in(outcome)?)
    }

    /// Counts the memory of a read that may have to wait.
    pub(super) fn space_for_read(&self, bytes: usize) -> Result<Permit, ServerReason> {
        self.read_bytes.take(READ_BYTES + bytes as u64)
    }

    /// Counts the memory of a waiting watch.
    pub(super) fn space_for_watch(&self, bytes: usize) -> Result<Permit, ServerReason> {
        self.watch_bytes.take(READ_BYTES + bytes as u64)
    }

    /// Waits until a read may run.
    pub(super) async fn place_for_read(&self, timeout_ms: u32) -> Result<Place, ServerReason> {
        match self.reads.try_enter() {
            Some(place) => Ok(place),
            None => self.in_time(timeout_ms, self.reads.enter()).await,
        }
    }

    fn range(
        self: &Arc<Self>,
        id: u64,
        (timeout_ms, pages): (u32, &Queue),
        part: Part,
        mode: ReadMode,
    ) -> Result<Started, ServerReason> {
        let range = &part.0;
        let node = self.ready()?;
        self.options.requests.check_read(&range.range)?;
        let serializable = mode == ReadMode::Serializable;
        let leadership = *node.leadership.borrow();
        if leadership.state_behind || (mode == ReadMode::Leader && leadership.role != RoleName::Leader) {
            let leader = leadership.leader.filter(|leader| *leader != node.raft.id());
            return Err(Reason::NotLeader { leader }.into());
        }
        let single = matches!(range.range, KeyRange::Key(_));
        if single
            && serializable
            && let Some(outcome) = self.read_cached(&node.reader, &part)
        {
            return Ok(Started::Ended(outcome));
        }
        let space = self.space_for_read(range_bytes(&range.range))?;
        let (service, raft, reader) = (Arc::clone(self), node.raft.clone(), node.reader.clone());
        let confirmed = async move {
            let _place = service.place_for_read(timeout_ms).await?;
            if !serializable {
                raft.read_index().await.map_err(ServerReason::Raft)?;
            }
            Ok::<_, ServerReason>((service, space))
        };
        if single {
            let outcome = Box::pin(async move {
                let (service, _space) = confirmed.await?;
                match service.read_cached(&reader, &part) {
                    Some(outcome) => outcome,
                    // Few reads need this, so the others need no space for it.
                    None => Box::pin(service.scan(reader, part)).await,
                }
            });
            return Ok(Started::Pending(Pending::Other { id, outcome }));
        }
        let pages = pages.clone();
        let page = Box::pin(async move {
            let entered = async {
                let (service, _space) = confirmed.await?;
                let place = service.in_time(timeout_ms, pages.enter()).await?;
                Ok::<_, ServerReason>((service, place))
            };
            match entered.await {
                Ok((service, place)) => (service.scan(reader, part).await, Some(place)),
                Err(reason) => (Err(reason.into()), None),
            }
        });
        Ok(Started::Pending(Pending::Page { id, page }))
    }

    /// Reads a page of a range.
    async fn scan(self: Arc<Self>, reader: KvReader, (range, after): Part) -> Outcome {
        let page = Page { after, bytes_max: Some(PAGE_BYTES_MAX) };
        let read = self.read_in_steps(reader, Caller::Cluster, (range, page), usize::MAX).await?;
        self.outcome(read.map(Option::unwrap_or_default))
    }

    /// Reads a range on the worker, so that a large read does not block the connections. Other reads get their turn
    /// between two steps. Returns `None` if the result would have more than `bytes_max`.
    pub(super) async fn read_in_steps(
        &self,
        reader: KvReader,
        caller: Caller,
        part: (Range, Page),
        bytes_max: usize,
    ) -> Result<Result<Option<RangeResult>, ReadError>, ServerReason> {
        let mut step = run_on(&self.worker, move || reader.begin(&caller, part, bytes_max)).await?;
        loop {
            match step {
                Ok(Step::Next(reading)) => step = run_on(&self.worker, || reading.step()).await?,
                Ok(Step::Done(result)) => return Ok(Ok(Some(result))),
                Ok(Step::TooLarge) => return Ok(Ok(None)),
                Err(error) => return Ok(Err(error)),
            }
        }
    }

    /// Reads one key, unless its value may have to be read from disk. That would block all connections.
    fn read_cached(&self, reader: &KvReader, (range, after): &Part) -> Option<Outcome> {
        let page = Page { after: after.clone(), bytes_max: None };
        let read = reader.cached(&Caller::Cluster, range, &page).transpose()?;
        Some(self.outcome(read))
    }

    fn outcome(&self, read: Result<RangeResult, ReadError>) -> Outcome {
        match read {
            Ok(result) => Ok(Reply::Range(result)),
            Err(ReadError::Refused(refusal)) => Ok(Reply::RangeRefused(refusal)),
            Err(ReadError::Store(error)) => Err(self.fail(&error).into()),
        }
    }

    /// The store cannot be read, so the node must stop (rule 2). Returns the reason for the client.
    pub(super) fn fail(&self, error: &StoreError) -> ServerReason {
        self.stop();
        self.failed.send_if_modified(|failed| {
            let first = failed.is_none();
            failed.get_or_insert_with(|| error.to_string());
            first
        });
        Reason::Stopped.into()
    }

    fn status(self: &Arc<Self>, id: u64) -> Started {
        let service = Arc::clone(self);
        let outcome = Box::pin(async move { Ok(service.report().await) });
        Started::Pending(Pending::Other { id, outcome })
    }

    pub(super) async fn report(&self) -> Reply {
        let mut report = NodeReport {
            id: self.options.id.0,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cpu_us: self.options.process.cpu_us.and_then(|measure| measure()),
            voters: self.options.clients.keys().map(|id| id.0).collect(),
            ..NodeReport::default()
        };
        let Some(node) = self.node.get() else { return Reply::Status(Box::new(report)) };
        if let Some(status) = node.raft.status().await {
            copy_status(&mut report, status, self.options.silent_ticks_max);
        }
        report.revision = node.reader.revision();
        report.compacted = node.reader.compacted();
        if let Some(measure) = self.options.process.disk_bytes.clone() {
            let _place = self.measurements.enter().await;
            report.disk_bytes = run_on(&self.worker, move || measure()).await.ok().flatten();
        }
        Reply::Status(Box::new(report))
    }
}

fn copy_status(report: &mut NodeReport, status: NodeStatus, silent_ticks_max: u32) {
    let core = status.core;
    report.role = core.role;
    report.term = core.term.0;
    report.leader = core.leader.map(|id| id.0);
    report.commit = core.commit.0;
    report.applied = core.applied.0;
    report.last = core.last.index.0;
    report.damaged = core.damaged.map(|last| last.index.0);
    report.log_bytes = status.wal_bytes;
    report.log_segments = status.wal_segments;
    (report.snapshot, report.snapshot_bytes) =
        status.snapshot.map_or((0, 0), |(last, bytes)| (last.index.0, bytes));
    report.checkpoint = status.checkpoint.index.0;
    (report.free_bytes, report.space) = (status.free_bytes, core.space);
    report.agreed = status.agreed.0;
    report.diverged = status.diverged.map(|index| index.0);
    let ids = |ids: &BTreeSet<NodeId>| ids.iter().map(|id| id.0).collect();
    let configuration = status.configuration;
    report.voters = ids(&configuration.voters);
    report.voters_outgoing = ids(&configuration.voters_outgoing);
    report.learners = ids(&configuration.learners);
    report.joining = ids(&configuration.joining);
    report.lease = configuration.lease;
    report.transferring = status.transferring_to.map(|id| id.0);
    let peers = core.peers.iter();
    let peers = peers.map(|p| PeerReport {
        id: p.id.0,
        matched: p.matched.0,
        next: p.next.0,
        silent_ticks: p.silent_ticks,
        space: p.space,
        answers: p.silent_ticks < silent_ticks_max,
    });
    report.peers = peers.collect();
}

/// Runs `job` on `worker`. Fails only when the process stops.
pub(super) async fn run_on<T: Send + 'static>(
    worker: &Arc<dyn Worker>,
    job: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ServerReason> {
    Ok(blocking::run_on(&**worker, job).await.ok_or(Reason::Stopped)?)
}

//! This member: its options, its node once that runs, and whether it stops.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use raft::blocking::{self, Worker};
use raft::clock::{self, Monotonic, SharedClock};
use raft::core::{Member, NodeId, Reason, RequestError, RoleName};
use raft::net::SharedNet;
use raft::node::{ClusterTime, Environment, Leadership, Membership, RaftHandle};
use tokio::sync::{oneshot, watch};

use crate::client::{ClientError, ClientReason};
use crate::command::{Command, CommandBody, Operation, Response};
use crate::state_machine::KvReader;
use crate::state_machine::compressed::Compressed;
use crate::store::StoreError;
use crate::store::values::Outlook;
use crate::watch::WatchHub;
use crate::wire::{RequestBody, ServerReason};

use super::ServerOptions;
use super::worker_pool::WorkerPool;

/// How long a request of a front end may take, including retries after a change of leader.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);

/// Clients wait for a start for this long. A longer one may be waiting for disk space, or for other members.
const START_MAX: Duration = Duration::from_secs(5);

/// Receives the response to a proposed command.
pub(crate) type Proposed = oneshot::Receiver<Result<Response, RequestError>>;

/// What all parts of a server know about their own member.
pub(crate) struct Local {
    pub(crate) options: ServerOptions,
    pub(crate) clock: SharedClock,
    created_at: Monotonic,
    /// Reads the milliseconds since 1970. Only for what operators are told.
    pub(crate) wall_clock: OnceLock<Box<dyn Fn() -> u64 + Send + Sync>>,
    /// The network for peers.
    pub(crate) net: SharedNet,
    /// Whether the node began without data, to be added to a cluster.
    pub(crate) is_joiner: OnceLock<bool>,
    /// The members in the options of the node.
    pub(crate) listed: OnceLock<BTreeMap<NodeId, Member>>,
    /// The free disk space below which writes are refused.
    pub(crate) free_low_bytes: OnceLock<u64>,
    /// The folder of its snapshots.
    pub(crate) snapshots: OnceLock<PathBuf>,
    /// Empty until the node has formed or joined its cluster and read its log.
    node: OnceLock<Attached>,
    pub(crate) time: ClusterTime,
    stopping: watch::Sender<bool>,
    /// Set when a read of the store fails. The node must then stop (rule 2).
    failed: watch::Sender<Option<String>>,
    /// Runs short blocking work, such as reading single keys and the history for watches.
    pub(crate) worker: Arc<dyn Worker>,
    /// Read large ranges, so that the jobs of `worker` do not wait for them.
    pub(crate) range_workers: WorkerPool,
    /// Runs work that takes long, such as hashing the whole store.
    pub(crate) slow_worker: Arc<dyn Worker>,
    /// How many times this node has seen a new leader.
    pub(crate) leader_changes: AtomicU64,
}

/// The running node behind a server.
pub(crate) struct Attached {
    pub(crate) raft: RaftHandle<Response>,
    /// [Gated](super::tasks::rights_gate) after a start.
    pub(crate) reader: KvReader,
    pub(crate) watches: WatchHub,
    /// Whether the node's state was up to date at any time since its start. Until then, it may lack the users and roles.
    pub(crate) has_caught_up: AtomicBool,
    /// The last term in which the node had no leader for long. `u64::MAX` if it has had one since.
    pub(crate) leaderless_term: AtomicU64,
    pub(crate) leadership: watch::Receiver<Leadership>,
    pub(crate) membership: watch::Receiver<Membership>,
    pub(crate) election_timeout: Duration,
    /// When the node had opened its data.
    pub(crate) started_at: Monotonic,
}

impl Attached {
    /// Passes `body`, encoded as `payload`, to the log. A compaction that discards something is the way out of full disks.
    pub(crate) fn propose(
        &self,
        payload: Bytes,
        body: &CommandBody,
        rewrite_disk_bytes: u64,
    ) -> Result<Proposed, Reason> {
        if let CommandBody::Operate { operation: Operation::Compact { revision }, .. } = body
            && (self.reader.compacted() + 1..=self.reader.revision()).contains(revision)
        {
            return raft::internal::propose_compaction(&self.raft, payload);
        }
        raft::internal::propose_rewriting(&self.raft, payload, body.growth(), rewrite_disk_bytes)
    }

    /// Waits until the state has everything that was committed before (§6.4).
    pub(crate) async fn catch_up(&self) -> Result<(), Reason> {
        self.raft.read_index().await?;
        if !self.has_caught_up.load(Ordering::Acquire) {
            self.reader.open_gate();
            self.has_caught_up.store(true, Ordering::Release);
        }
        Ok(())
    }

    /// Refuses to answer clients from a state that may be old, if its users may be too old. A member that has found a leader
    /// catches up first: on the way, its state passes through times in which others had more rights.
    pub(crate) fn check_stale_reads(&self) -> Result<(), ServerReason> {
        let is_alone = || self.leadership.borrow().leader.is_none();
        if self.has_caught_up.load(Ordering::Acquire) || (self.reader.knows_rights() && is_alone()) {
            return Ok(());
        }
        Err(self.behind())
    }

    /// Sends a client to another member, because the state of this one is too old.
    pub(crate) fn behind(&self) -> ServerReason {
        let leader = self.leadership.borrow().leader.filter(|leader| *leader != self.raft.id());
        Reason::NotLeader { leader }.into()
    }
}

impl Local {
    pub(crate) fn new(options: ServerOptions, environment: &Environment) -> Arc<Self> {
        Arc::new(Self {
            options,
            clock: Arc::clone(&environment.clock),
            created_at: environment.clock.now(),
            wall_clock: OnceLock::new(),
            net: Arc::clone(&environment.net),
            is_joiner: OnceLock::new(),
            listed: OnceLock::new(),
            free_low_bytes: OnceLock::new(),
            snapshots: OnceLock::new(),
            node: OnceLock::new(),
            time: ClusterTime::new(Arc::clone(&environment.clock)),
            stopping: watch::Sender::new(false),
            failed: watch::Sender::new(None),
            worker: environment.blocking.worker("reads"),
            range_workers: WorkerPool::new(Arc::clone(&environment.blocking), "ranges"),
            slow_worker: environment.blocking.worker("hashes"),
            leader_changes: AtomicU64::new(0),
        })
    }

    /// Connects the running node. Before that, all requests are answered with *no leader*.
    pub(crate) fn attach(
        self: &Arc<Self>,
        raft: RaftHandle<Response>,
        reader: KvReader,
        election_timeout: Duration,
    ) -> WatchHub {
        let watches = self.new_hub(&reader);
        let attached = Attached {
            leadership: raft.leadership(),
            membership: raft.membership(),
            raft,
            reader: reader.gated(),
            watches: watches.clone(),
            has_caught_up: AtomicBool::new(false),
            leaderless_term: AtomicU64::new(0),
            election_timeout,
            started_at: self.clock.now(),
        };
        assert!(self.node.set(attached).is_ok(), "a server can have only one node");
        watches
    }

    fn new_hub(self: &Arc<Self>, reader: &KvReader) -> WatchHub {
        let local = Arc::downgrade(self);
        let fail = move |error: &StoreError| {
            if let Some(local) = local.upgrade() {
                local.fail(error);
            }
        };
        let (clock, worker) = (Arc::clone(&self.clock), Arc::clone(&self.worker));
        let (hub, task) =
            WatchHub::new(reader.clone(), clock, worker, self.options.limits.watch_bytes_max, fail);
        self.options.net.as_ref().unwrap_or(&self.net).spawn_acceptor(task);
        hub
    }

    /// Takes the large values out of a command that a client has sent to this member.
    pub(crate) fn compress(&self, body: &mut RequestBody) -> Compressed {
        match (self.node(), body) {
            (Some(node), RequestBody::Propose(CommandBody::Operate { operation, .. })) => {
                node.reader.compress(operation)
            }
            _ => Compressed::default(),
        }
    }

    /// Refuses all new requests from now on, and ends all watches.
    pub(crate) fn stop(&self) {
        self.stopping.send_replace(true);
        if let Some(node) = self.node.get() {
            node.watches.stop();
        }
    }

    pub(crate) fn is_stopping(&self) -> bool {
        *self.stopping.borrow()
    }

    /// Whether clients should go to another member: this one is [stranded](raft::internal::stranded), or its start takes long.
    pub(crate) fn is_stranded(&self) -> bool {
        match self.node() {
            Some(node) => *raft::internal::stranded(&node.raft).borrow(),
            None => self.clock.now().since(self.created_at) >= START_MAX,
        }
    }

    /// Tells when new requests are refused.
    pub(crate) fn stopping(&self) -> watch::Receiver<bool> {
        self.stopping.subscribe()
    }

    /// Receives the reason when a read of the store fails.
    pub(crate) fn failed(&self) -> watch::Receiver<Option<String>> {
        self.failed.subscribe()
    }

    /// Returns the cluster time for a new command.
    pub(crate) fn stamp(&self) -> u64 {
        let Some(node) = self.node.get() else { return 0 };
        let leadership = *node.leadership.borrow();
        self.time.stamp(leadership, || node.reader.cluster_time_ms())
    }

    /// The node, once it is running.
    pub(crate) fn node(&self) -> Option<&Attached> {
        self.node.get()
    }

    /// The node, if it can take requests.
    pub(crate) fn ready(&self) -> Result<&Attached, ServerReason> {
        if self.is_stopping() {
            return Err(Reason::Stopped.into());
        }
        Ok(self.node.get().ok_or(Reason::NotLeader { leader: None })?)
    }

    /// The node, if it can take requests and leads.
    pub(crate) fn leading(&self) -> Result<&Attached, ServerReason> {
        let node = self.ready()?;
        let leadership = *node.leadership.borrow();
        if leadership.role != RoleName::Leader {
            return Err(Reason::NotLeader { leader: leadership.leader }.into());
        }
        Ok(node)
    }

    /// Passes a command to this node's log, with this cluster time.
    pub(crate) fn propose_at(&self, cluster_time_ms: u64, body: &CommandBody) -> Result<Proposed, Reason> {
        let node = self.node().ok_or(Reason::NotLeader { leader: None })?;
        node.propose(Command::encode_body(cluster_time_ms, body), body, 0)
    }

    /// Waits for a permit, as long as the client waits for its answer.
    pub(crate) async fn in_time<T>(
        &self,
        timeout: Duration,
        permit: impl Future<Output = T>,
    ) -> Result<T, ServerReason> {
        let what = || format!("the request waited for {} ms", timeout.as_millis());
        clock::timeout(&*self.clock, timeout, permit)
            .await
            .map_err(|_| ServerReason::Overloaded { what: what() })
    }

    /// Names this member as the one that gives `reason`.
    pub(crate) fn reason(&self, reason: impl Into<ServerReason>) -> ClientReason {
        ClientReason::Server { endpoint: self.options.listen.clone(), reason: reason.into() }
    }

    /// The error of a request that this member did not do.
    pub(crate) fn error(&self, reason: impl Into<ServerReason>) -> ClientError {
        self.reason(reason).into()
    }

    /// The store cannot be read, so the node must stop (rule 2). Returns the reason for the client. A damaged value
    /// only fails the request.
    pub(crate) fn fail(&self, error: &StoreError) -> ServerReason {
        if let Some(value) = error.damaged_value() {
            return ServerReason::damaged_value(value, value.outlook != Outlook::Lost);
        }
        self.stop();
        self.failed.send_if_modified(|failed| {
            let first = failed.is_none();
            failed.get_or_insert_with(|| error.to_string());
            first
        });
        Reason::Stopped.into()
    }
}

/// The reason of a request that has run for [`REQUEST_TIMEOUT`].
pub(crate) fn timed_out(last: Option<ClientReason>) -> ClientReason {
    let after_ms = u64::try_from(REQUEST_TIMEOUT.as_millis()).unwrap_or(u64::MAX);
    ClientReason::TimedOut { after_ms, last: last.map(Box::new) }
}

/// Runs `job` on `worker`. Fails only when the process stops.
pub(crate) async fn run_on<T: Send + 'static>(
    worker: &Arc<dyn Worker>,
    job: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ServerReason> {
    Ok(blocking::run_on(&**worker, job).await.ok_or(Reason::Stopped)?)
}

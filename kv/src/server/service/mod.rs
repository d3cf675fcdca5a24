//! The service: every rule about requests, once, for all protocols.
//!
//! A front end decodes a request and calls the service. etcd's API and other front ends hold an [`Api`], on which any member
//! takes any request: reads wait for this member's own state, and the rest is [forwarded](super::forward) to the leader. The
//! [native](super::native) protocol calls the same steps without forwarding, because its clients go to the leader themselves.
//!
//! A write is admitted (limits and memory), waits if it is costly, and is proposed. A read is admitted, confirmed by a read
//! index, and read from the store. What only the leader can do begins at [`Service::lead`].

mod addresses;
mod backup;
mod concerns;
mod damage;
mod deletes;
mod expansion;
pub(crate) mod follow;
pub(crate) mod health;
mod lease;
mod limits;
mod members;
mod open_backups;
mod overview;
mod parts;
mod quorum_check;
mod quotas;
mod range_pages;
mod range_parts;
mod read;
mod released;
mod standstill;
mod status;
mod survey;
pub(super) mod tokens;
mod top;
pub(super) mod upgrade;
mod users;
mod watch;
mod why;
mod write;

use std::pin::Pin;
use std::sync::{Arc, Once, OnceLock, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use raft::clock::BoxFuture;
use raft::core::{Reason, RequestError};
use raft::internal::ReservedSpace;

use crate::client::{Client, ClientError, ClientReason};
use crate::command::Caller;
use crate::state_machine::RESULT_DAMAGED;
use crate::state_machine::compressed::Compressed;
use crate::version::ClusterVersion;
use crate::watch::WatchHub;
use crate::wire::{Outcome, Reply, RequestBody, ServerReason};

use super::forward::{Attempt, Forwarder};
use super::local::{Local, Proposed};
use super::memory::{Account, Memory, Unread};
use super::usage::Usage;
use open_backups::Backups;

use tokens::Tokens;
use write::Writes;

pub(crate) use addresses::without_repeats;
pub use backup::SavedState;
pub use concerns::{Concern, ConcernKind};
pub use damage::ValueDamage;
pub use follow::{Agent, FollowView, LeaseFacts};
pub(crate) use limits::{InFlight, Limiter, Permit};
pub(crate) use members::check_changes;
pub use overview::{BackupState, MemberHealth, Placement};
pub use parts::{Access, Cluster, Data, Follow, Monitor, Quotas};
pub use quorum_check::MemberChangeError;
pub(crate) use quotas::WATCHES_PER_REQUEST;
pub use quotas::{ConnectionQuota, RequestPermit, WatchPermit};
pub use range_pages::RangePages;
pub use range_parts::RangeParts;
pub(crate) use read::ReadFailure;
pub use status::{Counts, MemberState};
pub use tokens::Proof;
pub use upgrade::UpgradeError;
pub use watch::{Watch, WatchEnd};
pub use why::with_member_names;
pub(crate) use write::{Admission, Admitted};

/// The state that all connections of a server share.
pub(crate) struct Service {
    pub(crate) local: Arc<Local>,
    pub(crate) usage: Arc<Usage>,
    forwarder: Arc<Forwarder>,
    writes: Writes,
    /// The reads that wait for their read index.
    confirming: Limiter,
    /// The budget for clients, and the reserve for other members.
    pub(crate) memory: Arc<Memory>,
    reserve: Arc<Memory>,
    /// The account of requests that come from this process.
    unread: Unread,
    backups: Backups,
    pub(crate) tokens: Tokens,
    /// Warns that tokens are not bound to the cluster yet.
    unbound_tokens: Once,
    /// Everyone may ask for a status, so only one at a time gets the worker to measure the data directory.
    measurements: Limiter,
    /// Held while this server changes the membership.
    changing: tokio::sync::Mutex<()>,
    /// Held while a new cluster raises its version.
    pub(super) founding: tokio::sync::Mutex<()>,
    /// See [`Node::set_backup_state`](super::Node::set_backup_state).
    pub(crate) backup_state: OnceLock<overview::ReadBackupState>,
    /// See [`Node::set_zone`](super::Node::set_zone).
    pub(crate) zone: OnceLock<String>,
    /// What the [`Lookout`](super::Lookout) has found last.
    pub(crate) concerns: std::sync::Mutex<Vec<Concern>>,
    /// Whether the node runs with [`Healing`](crate::server::Healing).
    pub(crate) heals: std::sync::atomic::AtomicBool,
    /// Whether the member has started at another address than the recorded one, and has not yet tried to record that.
    pub(crate) has_unrecorded_move: std::sync::atomic::AtomicBool,
    /// Set with self-healing, before the node takes requests.
    pub(crate) voter_target: OnceLock<Arc<raft::internal::VoterTarget>>,
    /// See [`Api::client`].
    pub(crate) client: OnceLock<Client>,
    agent: OnceLock<Weak<dyn Agent>>,
    follower_health: OnceLock<health::FollowerHealth>,
    /// The turn in which the hashes of this copy and its source differed at their last comparison, if they did.
    differing_turn: std::sync::Mutex<Option<u64>>,
    /// When this member last saw a standby's fence.
    closed_at: std::sync::Mutex<Option<raft::clock::Monotonic>>,
}

/// A request that this member works on.
pub(crate) enum Running {
    /// A command in the log. It needs no allocation of its own.
    Proposal {
        proposed: Proposed,
        _permit: Permit,
        _space: Option<ReservedSpace>,
    },
    Other(BoxFuture<'static, Outcome>),
}

impl Running {
    pub(crate) fn new(outcome: impl Future<Output = Outcome> + Send + 'static) -> Self {
        Self::Other(Box::pin(outcome))
    }

    pub(crate) fn refused(reason: ServerReason) -> Self {
        Self::new(std::future::ready(Err(reason.into())))
    }
}

impl Future for Running {
    type Output = Outcome;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Outcome> {
        match &mut *self {
            Self::Proposal { proposed, .. } => proposed.poll_unpin(cx).map(|answered| {
                // The event loop may have ended before it could answer.
                match answered.unwrap_or(Err(RequestError::Unknown(Reason::Stopped))) {
                    Ok(response) if response == RESULT_DAMAGED => {
                        let what = "the request was done, but a value in its answer is damaged";
                        Err(RequestError::Unknown(ServerReason::damaged_value(what, false)))
                    }
                    result => result.map(Reply::Command).map_err(|error| error.map(ServerReason::Raft)),
                }
            }),
            Self::Other(outcome) => outcome.as_mut().poll(cx),
        }
    }
}

impl Service {
    /// See [`Forwarder::prepare`].
    pub(crate) fn prepare_forwarding(&self) -> impl Future<Output = ()> + use<> {
        Arc::clone(&self.forwarder).prepare()
    }

    pub(crate) fn new(local: Arc<Local>) -> Arc<Self> {
        let limits = local.options.limits;
        let memory = Memory::new(limits.proposal_bytes_max);
        Arc::new_cyclic(|service: &Weak<Self>| {
            let (service, own) = (service.clone(), Arc::clone(&local));
            let attempt = move |body: &RequestBody, compressed: &Compressed, timeout: Duration| -> Attempt {
                let started = service.upgrade().ok_or_else(|| Reason::Stopped.into());
                let running = started.and_then(|service| service.lead(body, compressed, timeout));
                let own = Arc::clone(&own);
                let named = move |outcome: Outcome| outcome.map_err(|error| error.map(|it| own.reason(it)));
                Box::pin(running.unwrap_or_else(Running::refused).map(named))
            };
            Self {
                forwarder: Forwarder::new(Arc::clone(&local), Box::new(attempt)),
                usage: Usage::new(&local.clock),
                local,
                writes: Writes::new(&limits),
                confirming: Limiter::new(limits.reads_max),
                unread: Unread(Account::new(&memory)),
                memory,
                reserve: Memory::new(limits.proposal_bytes_max),
                backups: Backups::default(),
                tokens: Tokens::default(),
                unbound_tokens: Once::new(),
                measurements: Limiter::new(1),
                changing: tokio::sync::Mutex::new(()),
                founding: tokio::sync::Mutex::new(()),
                backup_state: OnceLock::new(),
                zone: OnceLock::new(),
                concerns: std::sync::Mutex::default(),
                heals: false.into(),
                has_unrecorded_move: false.into(),
                voter_target: OnceLock::new(),
                client: OnceLock::new(),
                agent: OnceLock::new(),
                follower_health: OnceLock::new(),
                differing_turn: std::sync::Mutex::default(),
                closed_at: std::sync::Mutex::default(),
            }
        })
    }

    /// Starts a request that only the leader can do. A command must have been [admitted](Api::admit_write). The caller waits
    /// for `timeout`.
    pub(crate) fn lead(
        self: &Arc<Self>,
        body: &RequestBody,
        compressed: &Compressed,
        timeout: Duration,
    ) -> Result<Running, ServerReason> {
        match body {
            RequestBody::Propose(command) => self.propose(command, compressed, timeout),
            RequestBody::Lease(request) => Ok(self.lead_lease_request(*request, timeout)),
            other => self.lead_members(other.clone()),
        }
    }

    /// Forwards a request of [`Api::client`] as it is. A command must have been admitted.
    pub(crate) async fn relay(self: Arc<Self>, body: RequestBody) -> Outcome {
        self.forwarder.call(body).await.map_err(|error| error.map(server_reason))
    }
}

/// What a client of the native protocol is told if forwarding fails.
fn server_reason(reason: ClientReason) -> ServerReason {
    match reason {
        ClientReason::Server { reason, .. } => reason,
        _ => Reason::NotLeader { leader: None }.into(),
    }
}

/// The store, as one caller sees it. Cheap to clone.
#[derive(Clone)]
pub struct Api {
    pub(crate) service: Arc<Service>,
    caller: Caller,
    connection: Option<ConnectionQuota>,
}

impl Api {
    pub(crate) fn new(service: &Arc<Service>) -> Self {
        Self { service: Arc::clone(service), caller: Caller::Anonymous, connection: None }
    }

    /// The store for requests of another caller.
    #[must_use]
    pub fn for_caller(&self, caller: Caller) -> Self {
        Self { service: Arc::clone(&self.service), caller, connection: self.connection.clone() }
    }

    /// The user that this handle acts for.
    #[must_use]
    pub const fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Completes after a while, by the server's clock.
    pub fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        let clock = &self.service.local.clock;
        clock.sleep_until(clock.now() + duration)
    }

    /// Completes when this server stops: it takes no new requests, and streams should end.
    pub async fn stopping(&self) {
        // If the sender is gone, the server is, too.
        let _ = self.service.local.stopping().wait_for(|stopping| *stopping).await;
    }

    /// The error of a request that this member did not do.
    fn local_error(&self, reason: ServerReason) -> ClientError {
        self.service.local.error(reason)
    }
}

impl Quotas<'_> {
    /// The maximum size of the keys and values in one request, in bytes.
    #[must_use]
    pub fn request_bytes_max(self) -> usize {
        self.service.local.options.requests.request_bytes_max
    }

    /// The maximum number of operations in each branch of a transaction, and of its comparisons.
    #[must_use]
    pub fn txn_operations_max(self) -> usize {
        self.service.local.options.requests.txn_operations_max
    }
}

impl Cluster<'_> {
    /// The cluster version that this member has applied, once it is running.
    #[must_use]
    pub fn cluster_version(self) -> Option<ClusterVersion> {
        self.service.local.node().map(|node| node.reader.cluster_version())
    }

    /// See [`Node::finish_upgrade`](super::Node::finish_upgrade).
    ///
    /// # Errors
    /// See [`UpgradeError`].
    pub async fn finish_upgrade(self) -> Result<ClusterVersion, UpgradeError> {
        self.service.finish_upgrade(&Caller::Cluster).await
    }
}

impl<'a> Data<'a> {
    /// The watches on this member, once it is running.
    #[must_use]
    pub fn watches(self) -> Option<&'a WatchHub> {
        self.0.service.local.node().map(|node| &node.watches)
    }
}

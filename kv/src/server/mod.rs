//! The server side: accepts requests from clients and answers them.
//!
//! A [`Node`] combines storage, consensus, state machine and [`Server`]. The server listens for clients, and gives each
//! connection to a front end: `native` for the store's own protocol, or a [`FrontEnd`] such as etcd's API. Front ends only
//! decode and encode. The `service` behind them has every rule once; other crates reach it as [`Api`]. What needs the leader
//! goes through `forward`, and `tasks` has what a server does by itself, such as revoking expired leases.
//!
//! Rules:
//!
//! - A command is answered as done only after it was committed and applied. A command refused before it reached the log
//!   is answered as not done. If its outcome is not known, the answer is *unknown* (rule 14).
//! - A linearizable read is confirmed by a heartbeat round that began after the read arrived, and waits until the
//!   confirmed index is applied (rule 13, §6.4). Any member can serve such reads if the client allows it.
//! - No caller is judged by rights older than those that the member once knew, or that the cluster had when it joined
//!   (`tasks::rights_gate`).
//! - Limits are checked here, before a command reaches the log.
//! - A client that sends invalid bytes is disconnected, and one line is logged. Other clients do not notice.

mod forward;
mod front_end;
mod healing;
pub(crate) mod local;
mod lookout;
pub mod memory;
mod native;
mod node;
mod options;
pub(crate) mod program;
pub(crate) mod service;
mod tasks;
pub mod usage;
mod worker_pool;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use raft::clock;
use raft::core::NodeId;
use raft::net::{Listener, Remote, SharedNet};
use raft::node::{Environment, RaftHandle};
use raft::transport::PeerStream;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use crate::command::Response;
use crate::limits::Limits;
use crate::state_machine::KvReader;
use crate::watch::WatchHub;
use crate::wire::{Contact, WireError};

use local::Local;
use native::Origin;
use service::{Limiter, Service};
use tasks::{announce, cluster_time, compaction, lease_expiry, new_members, rights_gate};

pub use crate::state_machine::pinned_range::EncodedBytes;
pub use front_end::{FrontEnd, MakeFrontEnd, Port};
pub use healing::{
    Guard, Healing, MemberList, ReadMemberList, RecoveryRequest, RestoreBackup, StartRecovery, objection,
};
pub use lookout::Lookout;
pub use memory::{Unread, UnreadAnswer};
pub use node::{Node, NodeError, NodeSetup};
#[allow(deprecated, reason = "a released name")]
pub use options::ProcessMeters;
pub use options::{AutoCompaction, ProcessMetrics, ServerLimits};
pub use service::{
    Access, Api, BackupState, Cluster, Concern, ConcernKind, ConnectionQuota, Counts, Data,
    MemberChangeError, MemberHealth, MemberState, Monitor, Placement, Proof, Quotas, RangePages, RangeParts,
    RequestPermit, SavedState, UpgradeError, ValueDamage, Watch, WatchEnd, WatchPermit, with_member_names,
};
#[doc(hidden)]
pub use service::{Agent, Follow, FollowView, LeaseFacts};

/// How many bytes an encoded request may have in addition to the keys and values that [`Limits::request_bytes_max`]
/// counts. This is enough for a transaction with many small operations.
pub(crate) const ENCODING_BYTES: usize = 64 * 1024;

/// How long to wait after `accept` fails. Most causes, for example too many open files, soon disappear.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// How many connections are open where only pages for operators are served. They do not count as those of clients. A
/// further one closes the oldest, so idle connections cannot lock out a health check.
const PAGES_CONNECTIONS_MAX: usize = 64;

/// The election timeout that is assumed for a node whose options are not known.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// Options of a [`Server`].
#[derive(Clone)]
pub struct ServerOptions {
    /// The id of the server's node.
    pub id: NodeId,
    /// The address to listen on for clients.
    pub listen: String,
    /// Another address, where the front end serves only its pages for operators.
    pub pages_listen: Option<String>,
    /// The network for clients, if it is not the one for peers.
    pub net: Option<SharedNet>,
    /// The members' client addresses, as listed by the operator. When clients are redirected, these addresses override
    /// those in the cluster's configuration.
    pub clients: BTreeMap<NodeId, String>,
    /// The members' peer addresses, which override the cluster's configuration likewise. Set by [`Node::start`].
    pub peers: BTreeMap<NodeId, String>,
    /// A member that has not answered the leader for this many ticks is reported as silent. [`Node::start`] sets this
    /// to the election timeout.
    pub silent_ticks_max: u32,
    /// Limits on the size of requests.
    pub requests: Limits,
    /// Limits on concurrent requests.
    pub limits: ServerLimits,
    /// Timeout of the handshake of a new connection.
    pub handshake_timeout: Duration,
    /// Connections without traffic are closed after this time. Clients stop reusing a connection shortly before.
    pub idle_max: Duration,
    /// How long the server waits for running requests when it shuts down.
    pub shutdown_timeout: Duration,
    /// Measurements of the process, for status reports.
    pub process: ProcessMetrics,
    /// Serves other protocols on the same port.
    pub front_end: Option<MakeFrontEnd>,
    /// Automatic compaction of the history.
    pub auto_compaction: Option<AutoCompaction>,
}

impl ServerOptions {
    /// Defaults for a real node.
    #[must_use]
    pub fn new(id: NodeId, listen: String, clients: BTreeMap<NodeId, String>) -> Self {
        Self {
            id,
            listen,
            pages_listen: None,
            net: None,
            clients,
            peers: BTreeMap::new(),
            silent_ticks_max: u32::MAX,
            requests: Limits::default(),
            limits: ServerLimits::default(),
            handshake_timeout: Duration::from_secs(5),
            idle_max: Duration::from_secs(300),
            shutdown_timeout: Duration::from_secs(5),
            process: ProcessMetrics::default(),
            front_end: None,
            auto_compaction: None,
        }
    }
}

/// The phases of a server, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    Serving,
    /// Running requests may finish. New ones are refused.
    Draining,
    /// All connections are closed.
    Closed,
}

/// Listens for clients. Closes everything when dropped.
pub struct Server {
    service: Arc<Service>,
    address: String,
    phase: Arc<watch::Sender<Phase>>,
    accepting: Vec<JoinHandle<()>>,
}

impl Server {
    /// Starts to listen. Until [`attach`](Self::attach) is called, clients are told that there is no leader.
    ///
    /// # Errors
    /// The server cannot listen on the address.
    pub async fn listen(options: ServerOptions, environment: &Environment) -> io::Result<Self> {
        let net = Arc::clone(options.net.as_ref().unwrap_or(&environment.net));
        let listener = net.listen(&options.listen).await?;
        let address = listener.local_address();
        let mut listeners = vec![(listener, Port::Clients)];
        if let Some(pages) = &options.pages_listen {
            listeners.push((net.listen(pages).await?, Port::Pages));
        }
        let service = Service::new(Local::new(options, environment));
        let front_end = service.local.options.front_end.as_ref();
        let front_end = front_end.map(|make| make(Api::new(&service)));
        let phase = Arc::new(watch::Sender::new(Phase::Serving));
        let accepting = listeners.into_iter().map(|listener| {
            let task = accept(listener, Arc::clone(&service), front_end.clone(), Arc::clone(&phase));
            net.spawn_acceptor(Box::pin(task))
        });
        let accepting = accepting.collect();
        Ok(Self { service, address, phase, accepting })
    }

    /// Connects the server to a running node. Returns the hub of its watches.
    pub fn attach(&self, raft: RaftHandle<Response>, reader: KvReader) -> WatchHub {
        self.attach_with(raft, reader, ELECTION_TIMEOUT, false)
    }

    fn attach_with(
        &self,
        raft: RaftHandle<Response>,
        reader: KvReader,
        election_timeout: Duration,
        had_joined: bool,
    ) -> WatchHub {
        let (local, leadership) = (&self.service.local, raft.leadership());
        let watches = local.attach(raft.clone(), reader, election_timeout);
        let service = Arc::downgrade(&self.service);
        raft::internal::set_can_lead(
            &raft,
            Box::new(move || service.upgrade().is_some_and(|it| it.can_lead())),
        );
        raft::internal::spawn(rights_gate::run(Arc::downgrade(local), had_joined));
        raft::internal::spawn(cluster_time::follow_leaders(Arc::downgrade(local), leadership.clone()));
        raft::internal::spawn(lease_expiry::run(Arc::downgrade(&self.service), leadership));
        if let Some(keep) = local.options.auto_compaction {
            raft::internal::spawn(compaction::run(Arc::downgrade(&self.service), keep));
        }
        watches
    }

    /// Serves the requests that other members pass on, and completes members that were added before they ran. Clients
    /// reach this member at `own`, if that must be announced.
    pub(crate) fn serve_members(&self, mut streams: mpsc::Receiver<PeerStream>, own: Option<Contact>) {
        raft::internal::spawn(self.service.prepare_forwarding());
        raft::internal::spawn(new_members::run(Arc::downgrade(&self.service)));
        raft::internal::spawn(cluster_time::age_tokens(Arc::downgrade(&self.service)));
        if let Some(own) = own {
            raft::internal::spawn(announce::run(Api::new(&self.service), self.service.local.options.id, own));
        }
        let (service, phase) = (Arc::downgrade(&self.service), Arc::downgrade(&self.phase));
        raft::internal::spawn(async move {
            while let Some(PeerStream { from, remote, stream, .. }) = streams.recv().await {
                let (Some(service), Some(phase)) = (service.upgrade(), phase.upgrade()) else { return };
                serve(native::serve(service, stream, Origin::Member(from), phase.subscribe()), remote);
            }
        });
    }

    pub(crate) fn has_front_end(&self) -> bool {
        self.service.local.options.front_end.is_some()
    }

    /// The address that the server listens on, with the actual port.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Waits until a read of the store fails, and returns the reason.
    pub async fn failed(&self) -> String {
        let mut failed = self.service.local.failed();
        // Not inside the `match`: that would keep the channel's value locked while waiting forever.
        let reason =
            failed.wait_for(Option::is_some).await.ok().map(|reason| reason.clone().unwrap_or_default());
        match reason {
            Some(reason) => reason,
            None => std::future::pending().await,
        }
    }

    /// Refuses new connections and requests, waits for running requests up to `shutdown_timeout`, and closes.
    pub async fn shutdown(self) {
        self.service.local.stop();
        self.accepting.iter().for_each(JoinHandle::abort);
        self.phase.send_replace(Phase::Draining);
        // Every connection holds a receiver, so the channel closes when the last connection ends.
        let drained = clock::timeout(
            &*self.service.local.clock,
            self.service.local.options.shutdown_timeout,
            self.phase.closed(),
        );
        if drained.await.is_err() {
            tracing::warn!(
                connections = self.phase.receiver_count(),
                "some requests did not finish in time; closing their connections"
            );
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.service.local.stop();
        self.accepting.iter().for_each(JoinHandle::abort);
        self.phase.send_replace(Phase::Closed);
    }
}

async fn accept(
    (mut listener, port): (Box<dyn Listener>, Port),
    service: Arc<Service>,
    front_end: Option<Arc<dyn FrontEnd>>,
    phase: Arc<watch::Sender<Phase>>,
) {
    let max = service.local.options.limits.connections_max;
    let (clients, mut pages) = (Limiter::new(max), VecDeque::<JoinHandle<()>>::new());
    loop {
        let (stream, from) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a client's connection");
                clock::sleep(&*service.local.clock, ACCEPT_PAUSE).await;
                continue;
            }
        };
        let client = (from.clone(), port);
        let serving =
            front_end::serve(Arc::clone(&service), front_end.clone(), stream, client, phase.subscribe());
        if port == Port::Pages {
            pages.retain(|connection| !connection.is_finished());
            if pages.len() == PAGES_CONNECTIONS_MAX
                && let Some(oldest) = pages.pop_front()
            {
                oldest.abort();
                // Its file must be closed before another one is opened.
                let _ = oldest.await;
            }
            pages.push_back(serve(serving, from));
        } else if let Some(permit) = clients.try_acquire() {
            serve(serving.inspect(move |_| drop(permit)), from);
        } else {
            tracing::warn!(%from, max, "refused a client: too many connections");
        }
    }
}

/// Serves a connection, and logs why it ended.
fn serve(
    serving: impl Future<Output = Result<(), WireError>> + Send + 'static,
    from: Remote,
) -> JoinHandle<()> {
    raft::internal::spawn(async move {
        match serving.await {
            Ok(()) => {}
            Err(error) if error.is_invalid_data() => {
                tracing::warn!(%from, %error, "closed a client's connection")
            }
            Err(error) => tracing::debug!(%from, %error, "a client's connection ended"),
        }
    })
}

#[cfg(test)]
mod tests;

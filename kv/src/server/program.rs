//! The store as a program of [`raft::supervisor`]. `raftkv serve` and the simulator both run it through [`supervise`].

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use raft::clock::BoxFuture;
use raft::core::{Change, Index, Member};
use raft::node::{Environment, NodeOptions, RaftHandle, StartError, StopReason};
use raft::supervisor::decide::Naming;
use raft::supervisor::{
    self, Failure, HealingError, Intent, Leader, MemberDir, Members, Preflight, PrepareRecovery,
    PreparedRecovery, Program, StartFailure, StopCause, VoterTarget,
};

use super::node::{Node, NodeError, NodeSetup};
use super::service::Service;
use super::tasks::new_members;
use crate::command::Response;
use crate::recovery::{DataDir, Plan, Progress, Recovery, RecoveryError, StoreDir};
use crate::version::ClusterVersion;
use crate::wire::Contact;

pub(super) const NAMING: Naming = Naming {
    read: |context| Contact::of(&Member { context: context.clone(), ..Member::default() }).name,
    write: |name| Contact { name: name.to_owned(), ..Contact::default() }.to_context(),
};

/// The process around the store's nodes.
pub trait Host: Sync {
    /// The data directory, with the place for the temporary store of a recovery.
    fn dir_to_recover(&self) -> DataDir;

    /// See [`Program::check_permissions`].
    ///
    /// # Errors
    /// The process may not use one of the member's files.
    fn check_permissions(&self) -> io::Result<()> {
        Ok(())
    }

    /// A recovery with this plan is about to be applied.
    fn recovering(&self, plan: &Plan);

    /// See [`Program::prepared`].
    fn prepared(&self, options: &NodeOptions);

    /// A node has started.
    fn started(&self, node: &Node);

    /// Works beside a running node.
    fn serve<'a>(&'a self, node: &'a Node) -> BoxFuture<'a, Infallible>;

    /// The node is about to be shut down.
    fn stopping(&self, cause: StopCause);
}

/// See [`supervisor::run`].
pub fn supervise<'a>(
    intent: Intent,
    setup: &'a NodeSetup,
    environment: &'a Environment,
    host: &'a dyn Host,
    stop: BoxFuture<'a, ()>,
) -> BoxFuture<'a, Result<Arc<StopReason>, Failure<NodeError>>> {
    let store = Store { setup, environment, host, heals: matches!(intent.members, Members::SelfHealing(_)) };
    Box::pin(async move { supervisor::run(intent, setup.raft.clone(), environment, &store, stop).await })
}

struct Store<'a> {
    setup: &'a NodeSetup,
    environment: &'a Environment,
    host: &'a dyn Host,
    heals: bool,
}

impl Program for Store<'_> {
    type Node = Node;
    type Response = Response;
    type Error = NodeError;

    const NAMING: Naming = NAMING;

    fn dir(&self) -> Arc<dyn MemberDir> {
        Arc::new(store_dir(self.setup, self.environment))
    }

    fn recovery(&self) -> Option<PrepareRecovery> {
        Some(prepare_recovery(self.host.dir_to_recover()))
    }

    fn check_permissions(&self) -> io::Result<()> {
        self.host.check_permissions()
    }

    fn recovering(&self, recovery: &dyn PreparedRecovery) {
        self.host.recovering(plan_of(recovery));
    }

    fn prepared(&self, options: &NodeOptions) {
        self.host.prepared(options);
    }

    async fn start(&self, options: NodeOptions, target: Arc<VoterTarget>) -> Result<Node, NodeError> {
        let setup = setup_with(self.setup, options, self.heals);
        Node::start_with(ClusterVersion::NEWEST, setup, self.environment.clone(), target).await
    }

    fn started(&self, node: &Node) {
        if self.heals {
            begin_healing(node);
        }
        self.host.started(node);
    }

    fn raft(node: &Node) -> &RaftHandle<Response> {
        node.raft()
    }

    fn leader(node: &Node) -> &dyn Leader {
        &*node.server.service
    }

    async fn serve(&self, node: &Node) -> Arc<StopReason> {
        tokio::select! {
            biased;
            reason = node.stopped() => reason,
            never = self.host.serve(node) => match never {},
        }
    }

    async fn shut_down(&self, node: Node, cause: StopCause) -> Arc<StopReason> {
        self.host.stopping(cause);
        node.shutdown().await
    }
}

pub(super) fn store_dir(setup: &NodeSetup, environment: &Environment) -> StoreDir {
    StoreDir(DataDir::new(environment.disk.clone(), setup.raft.data_dir.clone(), setup.kv.clone()))
}

/// The setup for the id and the members that the supervisor has chosen. With self-healing, the other ids in `setup` mean nothing.
pub(super) fn setup_with(setup: &NodeSetup, raft: NodeOptions, heals: bool) -> NodeSetup {
    let mut server = setup.server.clone();
    let id = raft.core.id;
    let mut own_urls = server.clients.remove(&server.id);
    if heals {
        server.clients.clear();
        own_urls.get_or_insert_with(|| raft.members.get(&id).map(Contact::of).unwrap_or_default().client);
    }
    server.clients.retain(|other, _| raft.members.contains_key(other));
    server.clients.extend(own_urls.map(|urls| (id, urls)));
    server.id = id;
    NodeSetup { raft, kv: setup.kv.clone(), server }
}

pub(super) fn begin_healing(node: &Node) {
    let service = &node.server.service;
    service.heals.store(true, Ordering::Relaxed);
    // A server with a front end has this task already.
    if !node.server.has_front_end() {
        raft::internal::spawn(new_members::run(Arc::downgrade(service)));
    }
}

struct StoreRecovery(Recovery);

pub(super) fn prepare_recovery(dir: DataDir) -> PrepareRecovery {
    Arc::new(move |progress| {
        let recovery = Recovery::prepare(std::slice::from_ref(&dir), progress).map_err(with_advice)?;
        Ok(Box::new(StoreRecovery(recovery)))
    })
}

/// The plan of a recovery that [`prepare_recovery`] has made.
pub(super) fn plan_of(recovery: &dyn PreparedRecovery) -> &Plan {
    let Some(StoreRecovery(recovery)) = (recovery as &dyn std::any::Any).downcast_ref() else {
        panic!("a recovery of another program")
    };
    recovery.plan()
}

impl PreparedRecovery for StoreRecovery {
    fn preflight(&self) -> Preflight {
        preflight(self.0.plan())
    }

    fn has_loss(&self) -> bool {
        self.0.plan().has_loss()
    }

    fn apply(self: Box<Self>, seed: u64, progress: Progress<'_>) -> io::Result<u128> {
        self.0.apply(seed, progress).map_err(with_advice)
    }
}

fn with_advice(error: RecoveryError) -> io::Error {
    if matches!(error, RecoveryError::InUse { .. }) {
        return io::Error::new(io::ErrorKind::ResourceBusy, error);
    }
    if !error.is_lack_of_space() {
        return io::Error::other(error);
    }
    let message = format!(
        "{error}; make space. `raftkv recover` with a --temp-dir on another disk needs less, but not for large values"
    );
    io::Error::new(io::ErrorKind::StorageFull, message)
}

/// The check before a recovery with this plan.
#[must_use]
pub fn preflight(plan: &Plan) -> Preflight {
    let survivors = plan.survivors.iter().map(|survivor| survivor.member).collect();
    Preflight::new(plan.cluster, survivors, plan.last.entry, &plan.configuration)
}

impl From<HealingError> for NodeError {
    fn from(error: HealingError) -> Self {
        Self::Start(error.into())
    }
}

#[doc(hidden)]
impl StartFailure for NodeError {
    fn start_error(&self) -> Option<&StartError> {
        let Self::Start(error) = self else { return None };
        Some(error)
    }

    fn is_of_listening(&self) -> bool {
        matches!(self, Self::Listen { .. } | Self::Start(StartError::Listen { .. }))
    }
}

impl Leader for Service {
    fn leads(&self) -> bool {
        self.local.leading().is_ok()
    }

    /// The previous release must be able to come back, and knows no URLs.
    fn takes_urls(&self) -> bool {
        self.local.node().is_some_and(|node| node.reader.cluster_version() >= ClusterVersion::V3)
    }

    fn change(&self, changes: Vec<Change>, expected: Index) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            self.change_unless_unsafe(changes, expected.0).await.map(drop).map_err(|error| error.to_string())
        })
    }
}

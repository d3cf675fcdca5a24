//! Runs a [`Node`] with self-healing or without, and recovers at a start. The module `healing` of the crate `raft` does the work.

mod recovery;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use raft::clock::BoxFuture;
use raft::core::{Change, Index, Member};
use raft::healing::{self, Healer, HealingError, Leader, StartFailure};
use raft::node::{Environment, NodeOptions, StartError, StopReason};
use raft::supervisor::decide::{Bootstrap, Naming};

use super::node::{Node, NodeError, NodeSetup};
use super::service::Service;
use super::tasks::new_members;
use crate::recovery::{DataDir, StoreDir};
use crate::version::ClusterVersion;
use crate::wire::Contact;
pub use recovery::{RecoveryRequest, StartRecovery, objection};

const NAMING: Naming = Naming {
    read: |context| Contact::of(&Member { context: context.clone(), ..Member::default() }).name,
    write: |name| Contact { name: name.to_owned(), ..Contact::default() }.to_context(),
};

/// The address for peers of each name.
pub type MemberList = BTreeMap<String, String>;

/// Reads the operator's list. It is called often, on a worker, so it may block.
pub type ReadMemberList = Arc<dyn Fn() -> Result<MemberList, String> + Send + Sync>;

/// Restores a backup into the data directory. It is called on a worker.
pub type RestoreBackup = Arc<dyn Fn() -> Result<(), String> + Send + Sync>;

fn store_dir(setup: &NodeSetup, environment: &Environment) -> StoreDir {
    StoreDir(DataDir::new(environment.disk.clone(), setup.raft.data_dir.clone(), setup.kv.clone()))
}

/// Runs a [`Node`] that is known by its name, and whose cluster heals itself.
pub struct Healing {
    healer: Healer<StoreDir>,
    environment: Environment,
}

impl Healing {
    /// `name` is the one in the node's own [`Contact`]. `setup` gives the data directory and timeouts.
    #[must_use]
    pub fn new(name: String, list: ReadMemberList, setup: &NodeSetup, environment: Environment) -> Self {
        let list = Arc::new(move || list().map_err(|why| io::Error::other(why).into()));
        let healer =
            Healer::new(name, NAMING, list, store_dir(setup, &environment), &setup.raft, &environment);
        Self { healer, environment }
    }

    /// Says which cluster the node may form, and to which one it must belong.
    #[must_use]
    pub fn founding(self, founding: Bootstrap, cluster: Option<u128>) -> Self {
        Self { healer: self.healer.founding(founding, cluster), ..self }
    }

    /// Says how the node restores its backup, with [`Bootstrap::Restore`].
    #[must_use]
    pub fn restoring(self, restore: RestoreBackup) -> Self {
        Self { healer: self.healer.restoring(Arc::new(move || restore().map_err(io::Error::other))), ..self }
    }

    /// Like [`Node::start`], but the id and the other members follow from the data directory, the list and the cluster. Of the
    /// members in `setup`, only the node's own entry counts. With `join`, the node forms no empty cluster.
    ///
    /// # Errors
    /// See [`NodeError`]. A node that is not a member also fails if the list cannot be read, or does not name it. A member fails if
    /// its history conflicts with that of another cluster. Its files then stay in place.
    pub async fn start(&self, setup: &NodeSetup) -> Result<Node, NodeError> {
        let start = |raft: NodeOptions| {
            let (mut server, id) = (setup.server.clone(), raft.core.id);
            let own = raft.members.get(&id).map(Contact::of).unwrap_or_default();
            let urls = server.clients.remove(&server.id).unwrap_or(own.client);
            (server.id, server.clients) = (id, [(id, urls)].into());
            let setup = NodeSetup { raft, kv: setup.kv.clone(), server };
            let target = raft::internal::voter_target(&self.healer);
            Node::start_with(ClusterVersion::NEWEST, setup, self.environment.clone(), target)
        };
        let node = self.healer.start(&setup.raft, start).await?;
        node.server.service.heals.store(true, Ordering::Relaxed);
        Ok(node)
    }

    /// Like [`Node::stopped`]. Meanwhile the node heals its cluster whenever it leads. It also counts as removed if it must not run
    /// beside another cluster.
    pub async fn run(&self, node: &Node) -> Arc<StopReason> {
        let service = &node.server.service;
        if !node.server.has_front_end() {
            raft::internal::spawn(new_members::run(Arc::downgrade(service)));
        }
        self.healer.run(node.raft(), &**service, node.stopped()).await
    }

    /// Shuts down a node for which [`run`](Self::run) has returned [`StopReason::Removed`]. Returns whether the list names it, so
    /// that it is to be [started](Self::start) again. If a cluster has all of its data, its files are then in `removed-ID` in its
    /// data directory, and it joins as a new member. If nobody confirms the removal, it starts as it was.
    ///
    /// # Errors
    /// The list cannot be read, or the disk failed. Or the node's history conflicts with that of another cluster. Its files then stay
    /// in place.
    pub async fn set_aside(&self, node: Node) -> Result<bool, NodeError> {
        Ok(self.healer.set_aside(node.raft().clone(), node.shutdown()).await?)
    }
}

/// Keeps a member without self-healing from taking a recovery for a removal, and a recovery from stopping a cluster that works.
pub struct Guard {
    guard: healing::Guard<StoreDir>,
    environment: Environment,
}

impl Guard {
    /// `others` are the addresses for peers at which the operator expects the other members.
    #[must_use]
    pub fn new(others: &[String], setup: &NodeSetup, environment: Environment) -> Self {
        let guard =
            healing::Guard::new(others, NAMING, store_dir(setup, &environment), &setup.raft, &environment);
        Self { guard, environment }
    }

    /// Like [`Node::start`]. A member that has never run, was recovered, or has stopped for a conflict, asks the others first.
    ///
    /// # Errors
    /// See [`NodeError`]. It also fails if its history conflicts with that of another cluster.
    pub async fn start(&self, setup: &NodeSetup) -> Result<Node, NodeError> {
        self.guard.check().await?;
        Node::start(setup.clone(), self.environment.clone()).await
    }

    /// Like [`Node::stopped`]. A member of a recovered cluster also counts as removed if it must not run beside another recovery.
    pub async fn run(&self, node: &Node) -> Arc<StopReason> {
        self.guard.run(node.raft(), node.stopped()).await
    }

    /// Shuts down a node that has stopped as [removed](StopReason::Removed).
    ///
    /// # Errors
    /// A recovery has replaced its cluster, and may lack its writes.
    pub async fn confirm_removal(&self, node: Node) -> Result<(), NodeError> {
        Ok(self.guard.confirm_removal(node.raft().clone(), node.shutdown()).await?)
    }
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

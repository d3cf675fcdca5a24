//! The steps of the supervisor that release 0.3.0 offered, for a program that writes its own loop. raftkv itself calls
//! [`supervise`](super::program::supervise).

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use raft::clock::Clock;
use raft::datadir;
use raft::formation::Prober;
use raft::healing::{self, Healer};
use raft::node::{Environment, NodeOptions, StopReason};
use raft::supervisor::Recoverer;
use raft::supervisor::decide::{Bootstrap, Objection};
use raft::transport::PeerOptions;

use super::node::{Node, NodeError, NodeSetup};
use super::program::{NAMING, begin_healing, plan_of, preflight, prepare_recovery, setup_with, store_dir};
use crate::recovery::{DataDir, Plan, StoreDir};
use crate::version::ClusterVersion;

/// The address for peers of each name.
pub type MemberList = BTreeMap<String, String>;

/// Reads the operator's list. It is called often, on a worker, so it may block.
pub type ReadMemberList = Arc<dyn Fn() -> Result<MemberList, String> + Send + Sync>;

/// Restores a backup into the data directory. It is called on a worker.
pub type RestoreBackup = Arc<dyn Fn() -> Result<(), String> + Send + Sync>;

/// Runs a [`Node`] that is known by its name, and whose cluster heals itself.
pub struct Healing {
    healer: Healer<StoreDir>,
    environment: Environment,
}

impl Healing {
    /// `name` is the one in the node's own [`Contact`](crate::wire::Contact). `setup` gives the data directory and timeouts.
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
            let setup = setup_with(setup, raft, true);
            let target = raft::internal::voter_target(&self.healer);
            Node::start_with(ClusterVersion::NEWEST, setup, self.environment.clone(), target)
        };
        let node = self.healer.start(&setup.raft, start).await?;
        begin_healing(&node);
        Ok(node)
    }

    /// Like [`Node::stopped`]. Meanwhile the node heals its cluster whenever it leads. It also counts as removed if it must not run
    /// beside another cluster.
    pub async fn run(&self, node: &Node) -> Arc<StopReason> {
        self.healer.run(node.raft(), &*node.server.service, node.stopped()).await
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

/// How a start is asked to recover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RecoveryRequest {
    /// A refusal ends the start, unless other members have the request too.
    Forced,
    /// Only if the member is still in this cluster. After a refusal it starts as usual, and ignores the request from then on: the next
    /// start may be after a power cut, when the others are only late.
    Of(u128),
}

/// Prepares a data directory for a start.
pub struct StartRecovery {
    /// The directory.
    pub dir: DataDir,
    /// Where the member listens for peers.
    pub listen: String,
    /// Where other members may be, beside the addresses that it has stored.
    pub addresses: Vec<String>,
    /// Timeouts for them.
    pub peer: PeerOptions,
    /// The member's clock, network and workers.
    pub environment: Environment,
    /// Must be random.
    pub seed: u64,
}

impl StartRecovery {
    /// Completes an interrupted recovery, and follows the request. `show` gets the plan before it is applied. Returns whether the
    /// member is about to start for the first time as the only one of a new cluster.
    ///
    /// # Errors
    /// The recovery is refused, or has failed. The message is one line for the operator.
    pub async fn run(&self, request: Option<RecoveryRequest>, show: impl Fn(&Plan)) -> Result<bool, String> {
        let request = request.map(|request| match request {
            RecoveryRequest::Forced => datadir::RecoveryRequest::Forced,
            RecoveryRequest::Of(cluster) => datadir::RecoveryRequest::Of(cluster),
        });
        let recoverer = self.recoverer();
        let found = recoverer.inspect().await.map_err(|error| error.to_string())?;
        let prepare = prepare_recovery(self.dir.clone());
        let followed =
            recoverer.follow(found, request, &prepare, move |recovery| show(plan_of(recovery))).await;
        followed.map_err(|error| error.to_string())
    }

    /// Whether a member with a restored backup, which is told to begin alone, may do so: no other member is told the same, and no
    /// cluster works at their addresses. Otherwise it starts as usual.
    ///
    /// # Errors
    /// It cannot listen.
    pub async fn may_begin_alone(&self) -> Result<bool, String> {
        self.recoverer().may_begin_alone().await.map_err(|error| error.to_string())
    }

    fn recoverer(&self) -> Recoverer {
        let Self { dir, listen, addresses, peer, environment, seed } = self;
        Recoverer::new(
            Arc::new(StoreDir(dir.clone())),
            listen.clone(),
            addresses.clone(),
            peer.clone(),
            environment,
            *seed,
        )
    }
}

/// Asks the members that are not among the survivors whether anything speaks against this plan.
pub async fn objection(plan: &Plan, clock: &dyn Clock, prober: &Prober) -> Option<Objection> {
    preflight(plan).at_once().run(clock, prober).await.map(|(objection, _)| objection)
}

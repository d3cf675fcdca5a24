//! Self-healing: the cluster follows the operator's list of names and addresses (`docs/adr/0022`).
//!
//! An empty disk is a new identity (rule 15), so a member that lost its disk cannot return under its id. It can return under
//! its *name*:
//!
//! 1. The empty node asks the listed addresses. If a cluster answers, it waits without an id (`seeker`).
//! 2. The leader contacts each listed name that has no answering member. It adds the waiting node as a learner with a new id
//!    (`reconcile`, by the rules in `plan`).
//! 3. The node asks which id its address has, and joins, as after `etcdctl member add`.
//! 4. When it has caught up, one joint change makes it a voter and removes its former self.
//!
//! The leader also removes silent members that the list does not name. A removed member that is listed moves its files away
//! (`set_aside`), and begins at step 1. It does so only if a cluster has all of its data (`standing`).
//!
//! No node can ask to be added: the leader dials only addresses from its own list. And safety does not depend on the list,
//! because every step is an ordinary membership change, and a cluster [forms](raft::formation) only of all listed nodes.

mod plan;
mod reconcile;
mod seeker;
mod set_aside;
mod standing;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use raft::blocking::{Worker, run_on};
use raft::clock::{self, SharedClock};
use raft::core::NodeId;
use raft::disk::{Disk, SharedDisk};
use raft::formation::{Inquirer, Recognition};
use raft::identity::{self, Identity};
use raft::node::{Environment, StartError, StopReason};

use super::node::{Node, NodeError, NodeSetup};
use super::tasks::new_members;
use crate::state_machine::KvOptions;
pub(super) use set_aside::is_set_aside;
use standing::{Relation, Standing};

/// How often a member checks that it still has a leader, and how long it waits for the proof.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The address for peers of each name.
pub type MemberList = BTreeMap<String, String>;

/// Reads the operator's list. It is called often, on a worker, so it may block.
pub type ReadMemberList = Arc<dyn Fn() -> Result<MemberList, String> + Send + Sync>;

/// Runs a [`Node`] that is known by its name, and whose cluster heals itself.
pub struct Healing {
    name: String,
    list: ReadMemberList,
    clock: SharedClock,
    disk: SharedDisk,
    data_dir: PathBuf,
    kv: KvOptions,
    worker: Arc<dyn Worker>,
    inquirer: Inquirer,
    environment: Environment,
    restores_alone: bool,
}

/// The members that answered an inquiry, with their addresses.
type Answering = BTreeMap<NodeId, String>;

/// What the other listed addresses say.
#[derive(Default)]
struct Survey {
    answering: Answering,
    /// The newest id that any of them has at this node's address.
    id: Option<NodeId>,
    /// Why each of the other names is not among them.
    missing: BTreeMap<String, String>,
}

impl Healing {
    /// `name` is the one in the node's own [`Contact`](crate::wire::Contact). `setup` gives the data directory and timeouts.
    #[must_use]
    pub fn new(name: String, list: ReadMemberList, setup: &NodeSetup, environment: Environment) -> Self {
        let Environment { clock, net, disk, blocking } = environment.clone();
        Self {
            name,
            list,
            inquirer: Inquirer::new(Arc::clone(&clock), net, setup.raft.peer.clone()),
            clock,
            disk,
            data_dir: setup.raft.data_dir.clone(),
            kv: setup.kv.clone(),
            worker: blocking.worker("healing"),
            environment,
            restores_alone: false,
        }
    }

    /// A node that has a backup to restore then forms a cluster alone, which the other listed nodes join.
    #[must_use]
    pub fn restoring_alone(self, restores_alone: bool) -> Self {
        Self { restores_alone, ..self }
    }

    /// Like [`Node::start`], but the id and the other members follow from the data directory, the list and the cluster. Of the
    /// members in `setup`, only the node's own entry counts. With `join`, the node never forms a cluster.
    ///
    /// # Errors
    /// See [`NodeError`]. A node that is not a member also fails if the list cannot be read, or does not name it.
    pub async fn start(&self, setup: &NodeSetup) -> Result<Node, NodeError> {
        self.on_disk(set_aside::finish).await?;
        if self.identity().await?.is_none() {
            // Otherwise the node would ask for a new id, and the cluster would give up its member.
            self.on_disk(|disk, dir| Ok(identity::refuse_orphans(disk, dir)?)).await?;
        }
        Box::pin(seeker::start(self, setup)).await
    }

    /// Like [`Node::stopped`]. Meanwhile the node heals its cluster whenever it leads.
    pub async fn run(&self, node: &Node) -> Arc<StopReason> {
        let service = &node.server.service;
        if !node.server.has_front_end() {
            tokio::spawn(new_members::run(Arc::downgrade(service)));
        }
        tokio::select! {
            biased;
            reason = node.stopped() => reason,
            () = self.learn_of_removal(node) => Arc::new(StopReason::Removed),
            never = Box::pin(reconcile::run(self, service)) => match never {},
        }
    }

    /// Shuts down a node for which [`run`](Self::run) has returned [`StopReason::Removed`]. Returns whether the list names it, so
    /// that it is to be [started](Self::start) again. If a cluster has all of its data, its files are then in `removed-ID` in its
    /// data directory, and it joins as a new member. If nobody confirms the removal, it starts as it was.
    ///
    /// # Errors
    /// The list cannot be read, or the disk failed. Or a recovered cluster has replaced the node's own, and may lack writes that
    /// it has. Its files then stay in place.
    pub async fn set_aside(&self, node: Node) -> Result<bool, NodeError> {
        let (id, membership) = (node.raft().id(), node.raft().membership().borrow().clone());
        node.shutdown().await;
        let list = self.list().await.map_err(StartError::Options)?;
        let (Some(own), Some(identity)) = (list.get(&self.name), self.identity().await?) else {
            return Ok(false);
        };
        let known = membership.configuration.nodes.values().map(|member| &member.address);
        let addresses = list.values().chain(known).cloned().collect();
        let is_removed = membership.committed && membership.configuration.removed.contains(&id);
        if !is_removed && !self.may_set_aside(self.standings(&identity, own, addresses).await).await? {
            tracing::warn!(
                "nobody confirms that {} was removed, so it starts again with its data",
                self.name
            );
            return Ok(true);
        }
        raft::sometimes!("healing/set-aside");
        let folder = self.on_disk(set_aside::begin).await?;
        tracing::warn!(
            "{} was removed from the cluster, but is listed, so it joins as a new member; the cluster has all of its writes, and \
             its old files are in {}: keep them until it votes again",
            self.name,
            folder.display()
        );
        Ok(true)
    }

    /// Returns when a listed member says that this one was removed. The transport hears that only from members that this one
    /// knows, and all of those may have been replaced while it was away.
    async fn learn_of_removal(&self, node: &Node) {
        loop {
            clock::sleep(&*self.clock, CHECK_INTERVAL).await;
            let read = clock::timeout(&*self.clock, CHECK_INTERVAL, node.raft().read_index()).await;
            if matches!(read, Ok(Ok(_))) {
                continue;
            }
            let (Ok(list), Ok(Some(identity))) = (self.list().await, self.identity().await) else { continue };
            let own = list.get(&self.name).map_or("", String::as_str);
            let answers = self.standings(&identity, own, list.values().cloned().collect()).await;
            let is_removal = |answer: &Standing| match answer {
                Standing::Member => false,
                Standing::Removed => true,
                // Only chance has made it the higher one.
                Standing::Superseded(rival) => rival.relation != Relation::Sibling,
            };
            // Silence proves nothing: this member may have the only copy of acknowledged writes.
            if answers.iter().any(is_removal) || (answers.is_empty() && raft::mutant!("heal-alone")) {
                raft::sometimes!("healing/removal-learned-from-list");
                return;
            }
        }
    }

    /// Asks all other listed addresses at once.
    async fn survey(&self, list: &MemberList) -> Survey {
        let own = list.get(&self.name).map_or("", String::as_str);
        let others = || list.iter().filter(|(name, _)| **name != self.name);
        let answers = join_all(others().map(|(_, address)| self.inquirer.find(address, own))).await;
        let mut survey = Survey::default();
        for ((name, address), answer) in others().zip(answers) {
            match answer {
                Ok(found) => {
                    survey.answering.insert(found.by, address.clone());
                    survey.id = survey.id.max(found.member);
                }
                Err(reason) => drop(survey.missing.insert(name.clone(), reason)),
            }
        }
        survey
    }

    /// What these members say about a node at the address `own`.
    async fn recognitions(&self, members: &Answering, identity: &Identity, own: &str) -> Vec<Recognition> {
        let asked = members.iter().map(|(by, at)| self.inquirer.recognition((*by, at), (identity, own)));
        join_all(asked).await.into_iter().flatten().collect()
    }

    async fn list(&self) -> Result<MemberList, String> {
        let read = Arc::clone(&self.list);
        run_on(&*self.worker, move || read()).await.unwrap_or_else(|| Err(PANICKED.to_owned()))
    }

    async fn identity(&self) -> Result<Option<Identity>, StartError> {
        self.on_disk(|disk, dir| Ok(identity::load(disk, dir)?)).await
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        job: fn(&dyn Disk, &Path) -> Result<T, StartError>,
    ) -> Result<T, StartError> {
        let (disk, dir) = (Arc::clone(&self.disk), self.data_dir.clone());
        let done = run_on(&*self.worker, move || job(&*disk, &dir)).await;
        done.unwrap_or_else(|| Err(StartError::Panicked(PANICKED.to_owned())))
    }
}

const PANICKED: &str = "the thread `healing` has panicked";

//! Self-healing: the cluster follows the operator's list of names and addresses (`docs/adr/0022`).
//!
//! An empty disk is a new identity (rule 15), so a member that lost its disk cannot return under its id. It can return under
//! its *name*:
//!
//! 1. The empty node asks the listed addresses. If a cluster answers, it waits without an id (`discovery`).
//! 2. The leader contacts each listed name that has no answering member. It adds the waiting node as a learner with a new id
//!    (`reconcile`).
//! 3. The node asks which id its address has, and joins.
//! 4. When it has caught up, one joint change makes it a voter and removes its former self.
//!
//! The leader also removes silent members that the list does not name. A removed member that is listed moves its files away
//! (`set_aside`), and begins at step 1.
//!
//! A member is not ready while its cluster still grows to the list (`growth`).
//!
//! [`crate::supervisor::decide`] makes all decisions. These files ask what it needs to know (`look`), and carry them out. The store and
//! [`machine`](crate::machine) both run their nodes through a [`Healer`], or without self-healing through a [`Guard`].
//!
//! No node can ask to be added: the leader dials only addresses from its own list. And safety does not depend on the list,
//! because every step is an ordinary membership change, and a cluster [forms](crate::formation) only of all listed nodes.

pub(crate) mod containment;
pub mod decide;
mod discovery;
mod error;
pub(crate) mod growth;
mod guard;
mod preflight;
mod probe;
mod quarantine;
mod reconcile;

use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::address::overlap;
use crate::blocking::{Worker, run_on};
use crate::clock::{self, SharedClock};
use crate::core::NodeId;
use crate::datadir::HaltMarker;
use crate::disk::Disk;
use crate::formation::Prober;
use crate::identity::{self, Identity};
use crate::node::{Environment, Membership, NodeOptions, RaftHandle, StartError, StopReason};
use crate::recovery::Recoverable;
use crate::supervisor::decide::{
    Bootstrap, Cause, Conflict, LifeCycle, List, LocalState, Naming, Phase, ProbedPeer, StartOptions, Step,
};
use crate::transport::Reach;
pub use discovery::StartFailure;
pub use error::{HealingError, ListError};
use growth::VoterTarget;
pub use guard::Guard;
pub use preflight::Preflight;
pub use reconcile::{Leader, next_id};

/// The time between two rounds of a member that does not run yet.
const PAUSE: Duration = Duration::from_millis(250);

/// The same for one that runs.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How the context of a member begins while it asks whether it may begin a cluster alone. It has no name then.
pub const BEGINS_ALONE: &[u8] = b"\xffalone";

/// How the context of an empty member begins while it has seen a cluster, and none answers.
const HAS_SEEN_CLUSTER: &[u8] = b"\xffseen";

/// Reads the operator's list. It is called often, on a worker, so it may block.
pub type ReadMemberList = Arc<dyn Fn() -> Result<List, ListError> + Send + Sync>;

/// Restores a backup into the data directory. It is called on a worker.
pub type RestoreBackup = Arc<dyn Fn() -> io::Result<()> + Send + Sync>;

/// Runs a node that is known by its name, and whose cluster heals itself.
pub struct Healer<D> {
    name: String,
    naming: Naming,
    list: ReadMemberList,
    dir: D,
    clock: SharedClock,
    tick: Duration,
    election_timeout_ticks: u32,
    worker: Arc<dyn Worker>,
    prober: Prober,
    life_cycle: Mutex<LifeCycle>,
    restore: Option<RestoreBackup>,
    voter_target: Arc<VoterTarget>,
    /// Why [`run`](Self::run) has returned, if the node is not removed.
    conflict: Mutex<Option<Conflict>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<D: Recoverable> Healer<D> {
    /// `name` is the one in the node's own context. `options` gives the timeouts.
    #[must_use]
    pub fn new(
        name: String,
        naming: Naming,
        list: ReadMemberList,
        dir: D,
        options: &NodeOptions,
        environment: &Environment,
    ) -> Self {
        let Environment { clock, net, blocking, .. } = environment.clone();
        Self {
            life_cycle: Mutex::new(LifeCycle::new(StartOptions::new(name.clone()))),
            name,
            naming,
            list,
            dir,
            prober: Prober::new(Arc::clone(&clock), net, options.peer.clone()),
            clock,
            tick: options.tick,
            election_timeout_ticks: options.core.election_timeout_ticks,
            worker: blocking.worker("healing"),
            restore: None,
            voter_target: Arc::default(),
            conflict: Mutex::new(None),
        }
    }

    /// Says which cluster the node may form, and to which one it must belong.
    #[must_use]
    pub fn founding(self, founding: Bootstrap, cluster: Option<u128>) -> Self {
        {
            let mut life_cycle = lock(&self.life_cycle);
            (life_cycle.wishes().founding, life_cycle.wishes().cluster) = (founding, cluster);
        }
        self
    }

    /// Says how the node restores its backup, with [`Bootstrap::Restore`].
    #[must_use]
    pub fn restoring(self, restore: RestoreBackup) -> Self {
        Self { restore: Some(restore), ..self }
    }

    /// Starts a node with `start`, which may be called and cancelled several times. The id and the other members follow from the data
    /// directory, the list and the cluster. Of the members in `options`, only the node's own entry counts. With `join`, the node forms no
    /// empty cluster.
    ///
    /// # Errors
    /// Those of `start`. A node that is not a member also fails if the list cannot be read, or does not name it. A member fails if
    /// its history conflicts with that of another cluster. Its files then stay in place.
    pub async fn start<N, E: StartFailure, F: Future<Output = Result<N, E>>>(
        &self,
        options: &NodeOptions,
        start: impl Fn(NodeOptions) -> F,
    ) -> Result<N, E> {
        if let founding @ (Bootstrap::WithAll | Bootstrap::Alone) =
            &mut lock(&self.life_cycle).wishes().founding
            && options.join
        {
            *founding = Bootstrap::Never;
        }
        if !crate::mutant!("set-aside-unfinished") {
            self.on_disk(quarantine::finish).await?;
        }
        if self.identity().await?.is_none() {
            // Otherwise the node would ask for a new id, and the cluster would give up its member.
            self.on_disk(|disk, dir| Ok(identity::refuse_orphans(disk, dir)?)).await?;
        }
        Box::pin(discovery::start(self, options, start)).await
    }

    /// Waits for `stopped`. Meanwhile the node heals its cluster whenever it leads. It also counts as removed if it must not run
    /// beside another cluster.
    pub async fn run<R: Send + 'static>(
        &self,
        raft: &RaftHandle<R>,
        leader: &impl Leader,
        stopped: impl Future<Output = Arc<StopReason>>,
    ) -> Arc<StopReason> {
        let grows = async {
            self.await_voters(raft).await;
            std::future::pending::<Infallible>().await
        };
        tokio::select! {
            biased;
            reason = stopped => reason,
            () = Box::pin(self.must_leave(raft, |_, is_own_list| is_own_list || crate::mutant!("foreign-list-believed"))) => Arc::new(StopReason::Removed),
            never = Box::pin(reconcile::run(self, raft, leader)) => match never {},
            never = Box::pin(grows) => match never {},
        }
    }

    /// Awaits the `shutdown` of a node for which [`run`](Self::run) has returned [`StopReason::Removed`]. Returns whether the list names it, so
    /// that it is to be [started](Self::start) again. If a cluster has all of its data, its files are then in `removed-ID` in its
    /// data directory, and it joins as a new member. If nobody confirms the removal, it starts as it was.
    ///
    /// # Errors
    /// The list cannot be read, or the disk failed. Or the node's history conflicts with that of another cluster. Its files then stay
    /// in place.
    pub async fn set_aside<R: Send + 'static>(
        &self,
        raft: RaftHandle<R>,
        shutdown: impl Future,
    ) -> Result<bool, HealingError> {
        let step = self.leave(raft, shutdown).await?;
        if step == Step::Serve {
            tracing::warn!(
                "nobody confirms that {} was removed, so it starts again with its data",
                self.name
            );
        }
        self.change_files(&step).await?;
        Ok(step != Step::Exit)
    }

    /// Shuts down a node that was told of its removal, and decides what that means.
    async fn leave<R: Send + 'static>(
        &self,
        raft: RaftHandle<R>,
        shutdown: impl Future,
    ) -> Result<Step, HealingError> {
        let (id, membership) = (raft.id(), raft.membership().borrow().clone());
        drop(raft);
        shutdown.await;
        let conflict = lock(&self.conflict).take();
        Ok(match conflict {
            Some(conflict) => Step::Stop(conflict),
            None => {
                let is_removed = membership.committed && membership.configuration.removed.contains(&id);
                let known = membership.configuration.nodes.iter().filter(|(other, _)| **other != id);
                let known = known.map(|(_, member)| member.address.clone()).collect();
                let list = self.list().await?;
                self.decide(&self.view(list, Phase::Left { is_removed }, known).await?)
            }
        })
    }

    /// Returns when a listed address says that this member must not go on. The transport hears that only from members that this one
    /// knows, and all of those may have been replaced while it was away.
    ///
    /// `is_rival` says whether a node may stop this one, given whether the list names any member.
    async fn must_leave<R: Send + 'static>(
        &self,
        raft: &RaftHandle<R>,
        is_rival: impl Fn(&ProbedPeer, bool) -> bool,
    ) {
        // A single voter serves at once. Of two that start together, the later one finds the other now.
        let mut is_due = raft.membership().borrow().configuration.voters.len() == 1;
        loop {
            if !std::mem::take(&mut is_due) {
                clock::sleep(&*self.clock, CHECK_INTERVAL).await;
            }
            let Ok(list) = self.list().await else { continue };
            let has_leader = raft.leadership().borrow().leader.is_some();
            let peers = raft.peer_states();
            let is_connected = |(name, address): (&String, &String)| {
                *name == self.name
                    || peers
                        .iter()
                        .any(|peer| peer.reach == Reach::Reached && overlap(&peer.address, address))
            };
            if has_leader && list.iter().all(is_connected) {
                continue;
            }
            let configuration = Arc::clone(&raft.membership().borrow().configuration);
            let members = || configuration.nodes.values().map(|member| &member.address);
            let is_own_list = members().any(|address| list.values().any(|listed| overlap(listed, address)));
            let others = peers.iter().map(|peer| peer.address.clone()).collect();
            let Ok(mut view) = self.view(list, Phase::Running { has_leader }, others).await else {
                continue;
            };
            if let LocalState::Member(member) = &mut view.own {
                member.voters = configuration.voters.len();
            }
            // The list of another cluster may have the same names.
            view.sights.iter_mut().for_each(|it| it.has_listed_name &= is_rival(it, is_own_list));
            match self.decide(&view) {
                Step::Leave => {
                    crate::sometimes!("healing/removal-learned-from-list");
                    return;
                }
                Step::Stop(conflict) => {
                    *lock(&self.conflict) = Some(conflict);
                    return;
                }
                _ => {}
            }
        }
    }

    /// Carries out a step of a member that does not run.
    ///
    /// # Errors
    /// It must not start.
    async fn change_files(&self, step: &Step) -> Result<(), HealingError> {
        let path = self.dir.path().to_owned();
        match step {
            Step::SetAside => {
                crate::sometimes!("healing/set-aside");
                let folder = self.on_disk(quarantine::begin).await?;
                tracing::warn!(
                    "{} was removed from the cluster, so it joins as a new member; the cluster has all of its writes, and its old \
                     files are in {}: keep them until it votes again, unless it lacks the disk space to catch up",
                    self.name,
                    folder.display()
                );
            }
            Step::Stop(conflict) if conflict.cause == Cause::NotWanted => {
                return Err(HealingError::OtherCluster { path, reason: conflict.to_string() });
            }
            Step::Stop(conflict) => {
                crate::sometimes!("healing/conflict");
                let hold = HaltMarker { addresses: conflict.addresses.clone(), reason: conflict.to_string() };
                let (stored, incarnation) =
                    (hold.clone(), self.identity().await?.map_or(0, |it| it.incarnation));
                self.on_disk(move |disk, dir| stored.store(disk, dir, incarnation).map_err(at(dir))).await?;
                return Err(HealingError::Conflict { path, hold });
            }
            Step::Stay | Step::Serve => match self.hold().await? {
                Some(hold) if *step == Step::Stay => return Err(HealingError::Conflict { path, hold }),
                Some(_) => {
                    crate::sometimes!("healing/conflict-ended");
                    tracing::warn!("the conflict has ended, because the other side has given up its data");
                    self.on_disk(|disk, dir| HaltMarker::end(disk, dir).map_err(at(dir))).await?;
                }
                None => {}
            },
            _ => {}
        }
        Ok(())
    }

    async fn list(&self) -> Result<List, ListError> {
        let read = Arc::clone(&self.list);
        run_on(&*self.worker, move || read()).await.unwrap_or_else(|| Err(io::Error::other(PANICKED).into()))
    }

    async fn identity(&self) -> Result<Option<Identity>, StartError> {
        self.on_disk(|disk, dir| Ok(identity::load(disk, dir)?)).await
    }

    async fn hold(&self) -> Result<Option<HaltMarker>, StartError> {
        let Some(Identity { incarnation, .. }) = self.identity().await? else { return Ok(None) };
        self.on_disk(move |disk, dir| HaltMarker::load(disk, dir, incarnation).map_err(at(dir))).await
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        job: impl FnOnce(&dyn Disk, &Path) -> Result<T, StartError> + Send + 'static,
    ) -> Result<T, StartError> {
        let dir = self.dir.clone();
        let done = run_on(&*self.worker, move || job(&**dir.disk(), dir.path())).await;
        done.unwrap_or_else(|| Err(StartError::Panicked(PANICKED.to_owned())))
    }
}

/// Why another member must not be stopped yet, as far as the role of the member `id` says.
#[must_use]
pub fn role_obstacle(id: NodeId, membership: Option<&Membership>) -> Option<&'static str> {
    match membership.map(|it| &*it.configuration).filter(|it| it.voters.contains(&id)) {
        None => Some("this member does not vote"),
        // Its former self still counts.
        Some(configuration) => (configuration.is_joint() && !crate::mutant!("ready-while-joint"))
            .then_some("the voters are being changed"),
    }
}

fn at(path: &Path) -> impl Fn(io::Error) -> StartError {
    |source| StartError::DataDir { path: path.to_owned(), source }
}

const PANICKED: &str = "the thread `healing` has panicked";

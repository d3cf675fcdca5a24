//! The steps of the supervisor with self-healing, one by one.

use std::marker::PhantomData;
use std::sync::{Arc, Mutex, PoisonError};

use crate::node::{Environment, NodeOptions, RaftHandle, StopReason};
use crate::recovery::Recoverable;
use crate::supervisor::decide::{Bootstrap, Naming, StartOptions};
use crate::supervisor::monitor::{Departure, Ending};
use crate::supervisor::{
    HealingError, Leader, ReadMemberList, RestoreBackup, StartFailure, Supervisor, VoterTarget,
};

/// Runs a node that is known by its name, and whose cluster heals itself.
pub struct Healer<D> {
    pub(super) supervisor: Supervisor,
    /// The result of [`run`](Self::run) has no room for this.
    departure: Mutex<Departure>,
    dir: PhantomData<D>,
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
        Self::of(Supervisor::new(StartOptions::new(name), list, naming, Arc::new(dir), options, environment))
    }

    pub(super) fn of(supervisor: Supervisor) -> Self {
        Self { supervisor, departure: Mutex::default(), dir: PhantomData }
    }

    /// Says which cluster the node may form, and to which one it must belong.
    #[must_use]
    pub fn founding(self, founding: Bootstrap, cluster: Option<u128>) -> Self {
        self.supervisor.life_cycle().options.founding = founding;
        self.supervisor.life_cycle().options.cluster = cluster;
        self
    }

    /// Says how the node restores its backup, with [`Bootstrap::Restore`].
    #[must_use]
    pub fn restoring(mut self, restore: RestoreBackup) -> Self {
        self.supervisor.restore = Some(restore);
        self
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
        Box::pin(self.supervisor.discover(options, start)).await
    }

    /// Waits for `stopped`. Meanwhile the node heals its cluster whenever it leads. It also counts as removed if it must not run
    /// beside another cluster.
    pub async fn run<R: Send + 'static>(
        &self,
        raft: &RaftHandle<R>,
        leader: &impl Leader,
        stopped: impl Future<Output = Arc<StopReason>>,
    ) -> Arc<StopReason> {
        self.reason_of(self.supervisor.watch(raft, Some(leader), stopped).await)
    }

    pub(super) fn reason_of(&self, ending: Ending) -> Arc<StopReason> {
        match ending {
            Ending::Stopped(reason) => reason,
            Ending::Departs(departure) => {
                *self.departure.lock().unwrap_or_else(PoisonError::into_inner) = departure;
                Arc::new(StopReason::Removed)
            }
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
        let departure = std::mem::take(&mut *self.departure.lock().unwrap_or_else(PoisonError::into_inner));
        self.supervisor.depart(departure, raft, shutdown).await
    }
}

/// The target of the members that `healer` starts. It is no method, because only [`internal`](crate::internal) offers it.
#[must_use]
pub fn voter_target<D>(healer: &Healer<D>) -> Arc<VoterTarget> {
    Arc::clone(&healer.supervisor.voter_target)
}

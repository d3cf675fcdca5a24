//! The steps of the supervisor without self-healing, one by one.

use std::sync::Arc;

use super::healer::Healer;
use crate::node::{Environment, NodeOptions, RaftHandle, StopReason};
use crate::recovery::Recoverable;
use crate::supervisor::decide::Naming;
use crate::supervisor::{HealingError, Supervisor};

/// Keeps a member without self-healing from taking a recovery for a removal, and a recovery from stopping a cluster that works.
pub struct Guard<D>(Healer<D>);

impl<D: Recoverable> Guard<D> {
    /// `others` are the addresses for peers at which the operator expects the other members.
    #[must_use]
    pub fn new(
        others: &[String],
        naming: Naming,
        dir: D,
        options: &NodeOptions,
        environment: &Environment,
    ) -> Self {
        Self(Healer::of(Supervisor::without_healing(others, naming, Arc::new(dir), options, environment)))
    }

    /// Call it before the node starts. A member that has never run, was recovered, or has stopped for a conflict, asks the others.
    ///
    /// # Errors
    /// Its history conflicts with that of another cluster.
    pub async fn check(&self) -> Result<(), HealingError> {
        self.0.supervisor.check_before_start().await
    }

    /// Waits for `stopped`. A member of a recovered cluster also counts as removed if it must not run beside another recovery.
    pub async fn run<R: Send + 'static>(
        &self,
        raft: &RaftHandle<R>,
        stopped: impl Future<Output = Arc<StopReason>>,
    ) -> Arc<StopReason> {
        self.0.reason_of(self.0.supervisor.watch(raft, None, stopped).await)
    }

    /// Awaits the `shutdown` of a node that has stopped as [removed](StopReason::Removed).
    ///
    /// # Errors
    /// A recovery has replaced its cluster, and may lack its writes.
    pub async fn confirm_removal<R: Send + 'static>(
        &self,
        raft: RaftHandle<R>,
        shutdown: impl Future,
    ) -> Result<(), HealingError> {
        self.0.set_aside(raft, shutdown).await.map(drop)
    }
}

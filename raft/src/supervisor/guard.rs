//! The part of the life cycle that needs no self-healing: a member stops for a conflict, and never moves its files.

use std::sync::Arc;

use super::Healer;
use super::HealingError;
use crate::identity::Identity;
use crate::lineage::{self, supersedes};
use crate::node::{Environment, NodeOptions, RaftHandle, StopReason};
use crate::recovery::Recoverable;
use crate::supervisor::decide::{List, Naming, Phase, ProbedPeer, Step};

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
        let own = String::new();
        let list: List = others.iter().chain([&own]).map(|it| (it.clone(), it.clone())).collect();
        Self(Healer::new(own, naming, Arc::new(move || Ok(list.clone())), dir, options, environment))
    }

    /// Call it before the node starts. A member that has never run, was recovered, or has stopped for a conflict, asks the others.
    ///
    /// # Errors
    /// Its history conflicts with that of another cluster.
    pub async fn check(&self) -> Result<(), HealingError> {
        let healer = &self.0;
        // The node reports a damaged identity, or repairs it.
        if let Ok(Some(identity)) = healer.identity().await
            && identity.cluster.is_some()
            && (!identity.log_created || is_recovered(&identity) || healer.hold().await?.is_some())
        {
            let list = healer.list().await?;
            let mut view = healer.view(list, Phase::Starting, Vec::new()).await?;
            if identity.log_created {
                view.sights.iter_mut().for_each(|peer| peer.has_listed_name &= is_related(&identity, peer));
            }
            self.carry_out(&healer.decide(&view)).await?;
        }
        Ok(())
    }

    /// Waits for `stopped`. A member of a recovered cluster also counts as removed if it must not run beside another recovery.
    pub async fn run<R: Send + 'static>(
        &self,
        raft: &RaftHandle<R>,
        stopped: impl Future<Output = Arc<StopReason>>,
    ) -> Arc<StopReason> {
        let meets_another = async {
            let identity = self.0.identity().await.ok().flatten();
            let has_parent = |it: &Identity| it.cluster.as_ref().and_then(lineage::parent).is_some();
            let Some(identity) = identity.filter(|it| has_parent(it) && !crate::mutant!("guard-blind"))
            else {
                return std::future::pending().await;
            };
            self.0.must_leave(raft, |peer, _| is_related(&identity, peer)).await;
        };
        tokio::select! {
            biased;
            reason = stopped => reason,
            () = Box::pin(meets_another) => Arc::new(StopReason::Removed),
        }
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
        self.carry_out(&self.0.leave(raft, shutdown).await?).await
    }

    async fn carry_out(&self, step: &Step) -> Result<(), HealingError> {
        if *step == Step::SetAside { Ok(()) } else { self.0.change_files(step).await }
    }
}

fn is_recovered(identity: &Identity) -> bool {
    identity
        .cluster
        .as_ref()
        .is_some_and(|it| it.origin.is_some() && it.members.keys().eq([&identity.member]))
}

/// The addresses in the flags may be old, and belong to an unrelated cluster by now.
fn is_related(identity: &Identity, peer: &ProbedPeer) -> bool {
    let clusters = identity.cluster.as_ref().zip(peer.cluster);
    clusters.is_some_and(|(own, its)| supersedes(own.cluster, its) || supersedes(its, own.cluster))
}

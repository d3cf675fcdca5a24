//! The part of the life cycle that needs no self-healing: a member stops for a conflict, and never moves its files.

use std::sync::Arc;

use raft::identity::Identity;
use raft::lifecycle::{Phase, Sight, Step};
use raft::lineage::{self, supersedes};
use raft::node::{Environment, StartError, StopReason};

use super::{Healing, MemberList};
use crate::server::node::{Node, NodeError, NodeSetup};

/// Keeps a member without self-healing from taking a recovery for a removal, and a recovery from stopping a cluster that works.
pub struct Guard(Healing);

impl Guard {
    /// `others` are the addresses for peers at which the operator expects the other members.
    #[must_use]
    pub fn new(others: &[String], setup: &NodeSetup, environment: Environment) -> Self {
        let own = String::new();
        let list: MemberList = others.iter().chain([&own]).map(|it| (it.clone(), it.clone())).collect();
        Self(Healing::new(own, Arc::new(move || Ok(list.clone())), setup, environment))
    }

    /// Like [`Node::start`]. A member that has never run, was recovered, or has stopped for a conflict, asks the others first.
    ///
    /// # Errors
    /// See [`NodeError`]. It also fails if its history conflicts with that of another cluster.
    pub async fn start(&self, setup: &NodeSetup) -> Result<Node, NodeError> {
        let healing = &self.0;
        // The node reports a damaged identity, or repairs it.
        if let Ok(Some(identity)) = healing.identity().await
            && identity.cluster.is_some()
            && (!identity.log_created || is_recovered(&identity) || healing.hold().await?.is_some())
        {
            let list = healing.list().await.map_err(StartError::Options)?;
            let mut view = healing.view(list, Phase::Starting, Vec::new()).await?;
            if identity.log_created {
                view.sights
                    .iter_mut()
                    .for_each(|sight| sight.has_listed_name &= is_related(&identity, sight));
            }
            self.carry_out(&healing.decide(&view)).await?;
        }
        Node::start(setup.clone(), healing.environment.clone()).await
    }

    /// Like [`Node::stopped`]. A member of a recovered cluster also counts as removed if it must not run beside another recovery.
    pub async fn run(&self, node: &Node) -> Arc<StopReason> {
        let meets_another = async {
            let identity = self.0.identity().await.ok().flatten();
            let has_parent = |it: &Identity| it.cluster.as_ref().and_then(lineage::parent).is_some();
            let Some(identity) = identity.filter(|it| has_parent(it) && !raft::mutant!("guard-blind")) else {
                return std::future::pending().await;
            };
            self.0.must_leave(node, |sight, _| is_related(&identity, sight)).await;
        };
        tokio::select! {
            biased;
            reason = node.stopped() => reason,
            () = Box::pin(meets_another) => Arc::new(StopReason::Removed),
        }
    }

    /// Shuts down a node that has stopped as [removed](raft::node::StopReason::Removed).
    ///
    /// # Errors
    /// A recovery has replaced its cluster, and may lack its writes.
    pub async fn confirm_removal(&self, node: Node) -> Result<(), NodeError> {
        Ok(self.carry_out(&self.0.leave(node).await?).await?)
    }

    async fn carry_out(&self, step: &Step) -> Result<(), StartError> {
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
fn is_related(identity: &Identity, sight: &Sight) -> bool {
    let clusters = identity.cluster.as_ref().zip(sight.cluster);
    clusters.is_some_and(|(own, its)| supersedes(own.cluster, its) || supersedes(its, own.cluster))
}

//! Notices that a member with data must not go on: it was removed, a recovery has replaced its cluster, or there is a second cluster.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use super::Supervisor;
use super::decide::{self, Conflict, List, LocalState, Phase, Step};
use super::error::HealingError;
use super::reconcile::{self, Leader};
use crate::address::overlap;
use crate::node::{RaftHandle, StopReason};
use crate::transport::{PeerState, Reach};
use crate::{clock, lineage, mutant};

/// The time between two rounds of probes, while the member runs.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Why a node is no longer watched.
pub(crate) enum Ending {
    /// It has failed, or was shut down.
    Stopped(Arc<StopReason>),
    /// It must be shut down, and its files may change then.
    Departs(Departure),
}

/// Why a running member leaves its cluster.
#[derive(Default)]
pub(crate) enum Departure {
    /// Somebody says that it was removed, or that a recovery has replaced its cluster. That is checked once it has stopped.
    #[default]
    Removed,
    /// It must not run beside another cluster, or beside its twin.
    Halt(Conflict),
}

impl Supervisor {
    /// Without self-healing, looks for a second cluster if this member could be one side of a split brain.
    pub(crate) async fn check_before_start(&self) -> Result<(), HealingError> {
        // The node reports a damaged identity, or repairs it.
        if let Ok(Some(identity)) = self.identity().await
            && decide::probes_before_manual_start(&identity, self.halt_marker().await?.is_some())
        {
            let view = self.view(self.list().await?, Phase::Starting, Vec::new()).await?;
            self.change_files(&self.decide(&view)).await?;
        }
        Ok(())
    }

    /// Waits until the node has `stopped`, or must leave. With self-healing, it meanwhile changes the members through `leader`.
    pub(crate) async fn watch<R: Send + 'static>(
        &self,
        raft: &RaftHandle<R>,
        leader: Option<&dyn Leader>,
        stopped: impl Future<Output = Arc<StopReason>>,
    ) -> Ending {
        let heal = async {
            match leader {
                Some(leader) if self.heals() => {
                    futures_util::future::join(reconcile::run(self, raft, leader), self.await_voters(raft))
                        .await
                        .0
                }
                _ => pending().await,
            }
        };
        tokio::select! {
            biased;
            reason = stopped => match *reason {
                StopReason::Removed => Ending::Departs(Departure::Removed),
                _ => Ending::Stopped(reason),
            },
            departure = Box::pin(self.must_leave(raft)) => Ending::Departs(departure),
            conflict = Box::pin(self.until_original_returns(raft)) => Ending::Departs(Departure::Halt(conflict)),
            conflict = Box::pin(self.until_displaced(raft)) => Ending::Departs(Departure::Halt(conflict)),
            never = Box::pin(heal) => match never {},
        }
    }

    /// Returns when a listed address says that this member must not go on. The transport hears that only from members that this one
    /// knows, and all of those may have been replaced while it was away.
    async fn must_leave<R: Send + 'static>(&self, raft: &RaftHandle<R>) -> Departure {
        // Without self-healing, only a recovered cluster looks for all kinds of split brain, because there may be two recoveries.
        if !self.heals() && !self.is_cluster_recovered().await {
            return self.until_replaced_at_new_address(raft).await;
        }
        if !self.heals() && mutant!("guard-blind") {
            return pending().await;
        }
        if raft.membership().borrow().configuration.voters.len() == 1 {
            // Probe as soon as this voter leads, and so serves. If two start together, the second leader finds the first.
            let mut leadership = raft.leadership();
            let _ =
                clock::timeout(&*self.clock, CHECK_INTERVAL, leadership.wait_for(|now| now.leader.is_some()))
                    .await;
        } else {
            clock::sleep(&*self.clock, CHECK_INTERVAL).await;
        }
        loop {
            match self.probe_while_running(raft).await {
                Some(Step::Leave) => {
                    crate::sometimes!("healing/removal-learned-from-list");
                    return Departure::Removed;
                }
                Some(Step::Stop(conflict)) => return Departure::Halt(conflict),
                _ => clock::sleep(&*self.clock, CHECK_INTERVAL).await,
            }
        }
    }

    /// A member that was recovered at a new address fences the old ones only if they reach it, and the transport dials the recorded
    /// address. So this probes those listed addresses that no member has.
    async fn until_replaced_at_new_address<R: Send + 'static>(&self, raft: &RaftHandle<R>) -> Departure {
        while let Some(cluster) = raft.cluster() {
            let configuration = Arc::clone(&raft.membership().borrow().configuration);
            let mut undialed = self.fixed_addresses.clone();
            undialed.retain(|listed| !configuration.nodes.values().any(|it| overlap(&it.address, listed)));
            if undialed.is_empty() || mutant!("moved-recovery-unprobed") {
                break;
            }
            let round = self.prober.probe_all(&undialed).await;
            if round.peers().iter().any(|peer| decide::has_replaced(peer, cluster)) {
                return Departure::Removed;
            }
            clock::sleep(&*self.clock, CHECK_INTERVAL).await;
        }
        pending().await
    }

    pub(super) async fn is_cluster_recovered(&self) -> bool {
        let record = self.identity().await.ok().flatten().and_then(|identity| identity.cluster);
        record.as_ref().and_then(lineage::parent).is_some()
    }

    /// `None` if all is well without a probe, or the list or the disk cannot be read.
    async fn probe_while_running<R: Send + 'static>(&self, raft: &RaftHandle<R>) -> Option<Step> {
        let list = self.list().await.ok()?;
        let has_leader = raft.leadership().borrow().leader.is_some();
        let peers = raft.peer_states();
        if has_leader && self.reaches_all(&list, &peers) {
            return None;
        }
        let configuration = Arc::clone(&raft.membership().borrow().configuration);
        let others = peers.iter().map(|peer| peer.address.clone()).collect();
        let mut view = self.view(list, Phase::Running { has_leader }, others).await.ok()?;
        if let LocalState::Member(member) = &mut view.own {
            member.voters = configuration.voters.len();
        }
        let is_listed = |address| view.list.values().any(|listed| overlap(listed, address));
        view.is_list_foreign = !configuration.nodes.values().any(|member| is_listed(&member.address));
        Some(self.decide(&view))
    }

    fn reaches_all(&self, list: &List, peers: &[PeerState]) -> bool {
        let reaches = |address| {
            peers.iter().any(|peer| peer.reach == Reach::Reached && overlap(&peer.address, address))
        };
        list.iter().all(|(name, address)| *name == self.name || reaches(address))
    }

    /// Awaits the node's `shutdown`, and then decides about its files. Returns whether a node is to be started again. Only a listed,
    /// self-healing one is: as a new member if its files are quarantined, and as it was if nobody confirms the removal.
    pub(crate) async fn depart<R: Send + 'static>(
        &self,
        departure: Departure,
        raft: RaftHandle<R>,
        shutdown: impl Future,
    ) -> Result<bool, HealingError> {
        let id = raft.id();
        let membership = raft.membership().borrow().clone();
        drop(raft);
        shutdown.await;
        let step = match departure {
            Departure::Halt(conflict) => Step::Stop(conflict),
            Departure::Removed => {
                let is_removed = membership.committed && membership.configuration.removed.contains(&id);
                let others = membership.configuration.nodes.iter().filter(|(other, _)| **other != id);
                let others = others.map(|(_, member)| member.address.clone()).collect();
                self.judge_removal(is_removed, others).await?
            }
        };
        if step == Step::Serve {
            tracing::warn!(
                "nobody confirms that {} was removed, so it starts again with its data",
                self.name
            );
        }
        self.change_files(&step).await?;
        Ok(step != Step::Exit)
    }

    /// Probes the `others` and the listed addresses, after somebody has said that this member is removed.
    async fn judge_removal(&self, is_removed: bool, others: Vec<String>) -> Result<Step, HealingError> {
        // Without its list, the member ends. It must record a fence first, or a restart would forget that.
        let list = self.list().await;
        let view = self.view(list.clone().unwrap_or_default(), Phase::Left { is_removed }, others).await?;
        let step = self.decide(&view);
        if let Some(fence) = decide::fence_to_remember(&view, &step)
            && !(list.is_err() && mutant!("fence-needs-list"))
        {
            self.store_halt_marker(&fence).await?;
        }
        list?;
        Ok(step)
    }
}

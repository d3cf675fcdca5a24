//! Reacts to the core's events: logs them, publishes them to watchers, and updates the members that the transport
//! reaches.

use std::sync::Arc;

use crate::core::{Configuration, Event, Index, NodeId, RoleName};
use crate::state_machine::StateMachine;

use super::event_loop::EventLoop;
use super::pending::changes::Membership;

impl<S: StateMachine> EventLoop<S> {
    pub(super) fn on_event(&mut self, event: &Event) {
        if let Some(observer) = &self.options.observer {
            observer.event(event);
        }
        self.recorder.event(&self.raft, event);
        let id = self.options.core.id;
        match event {
            Event::RoleChanged { role, term } => {
                tracing::info!(%id, role = role.name(), %term, "role changed");
                if *role != RoleName::Leader {
                    self.storage.lost_leadership();
                }
                self.leadership.send_modify(|now| {
                    now.established = false;
                    now.role = *role;
                    now.term = *term;
                });
            }
            Event::LeaderChanged { leader, term } => {
                let reason = self.recorder.reason();
                match leader {
                    Some(leader) => tracing::info!(%id, %leader, %term, reason, "leader changed"),
                    None => tracing::info!(%id, %term, reason, "there is no leader"),
                }
                self.pending.transfers.leader_changed(*leader);
                self.peers.set_leadership(leader.is_some(), &self.raft);
                self.peers.follow(&self.raft, false);
                self.leadership.send_modify(|now| {
                    now.leader = *leader;
                    now.term = *term;
                });
            }
            Event::Committed { last } => {
                let now = *self.leadership.borrow();
                if now.role == RoleName::Leader && last.term == now.term && !now.established {
                    self.leadership.send_modify(|now| now.established = true);
                }
                let news = self.membership.send_if_modified(|now| {
                    let news = !now.committed && now.index <= last.index;
                    now.committed |= news;
                    news
                });
                if news {
                    self.peers.follow(&self.raft, false);
                }
            }
            Event::Truncated { from } => tracing::info!(%id, %from, "log truncated"),
            Event::VoteGranted { to, term } => tracing::debug!(%id, %to, %term, "vote granted"),
            Event::ConfigurationChanged { index, configuration } => {
                let Configuration { voters, voters_outgoing, learners, .. } = configuration;
                tracing::info!(%id, %index, ?voters, ?voters_outgoing, ?learners, "configuration changed");
                self.on_configuration(*index, configuration);
            }
            Event::TransferBegan { to } => {
                tracing::info!(%id, %to, "leadership transfer started");
                self.pending.transfers.began(*to);
            }
            Event::TransferFailed { to } => {
                tracing::warn!(%id, %to, "leadership transfer failed");
                self.pending.transfers.failed(self.raft.keeps_leadership());
            }
            Event::Damaged { last } => {
                tracing::warn!(%id, %last, "the log has lost entries to damage")
            }
            Event::Repaired { last } => tracing::info!(%id, %last, "the log has regained all lost entries"),
            Event::SnapshotAccepted { meta, .. } => {
                tracing::info!(%id, last = %meta.last, "snapshot accepted")
            }
        }
    }

    fn on_configuration(&mut self, index: Index, configuration: &Configuration) {
        let committed = index <= self.raft.commit();
        let configuration = Arc::new(configuration.clone());
        self.membership.send_replace(Membership { index, configuration, committed });
        self.peers.follow(&self.raft, true);
    }

    /// A member says that this node was removed. The member knows that from a committed configuration of the same
    /// cluster, or its cluster has replaced this one. So it is true even if this node's log does not contain it.
    pub(super) fn on_told_removed(&mut self, by: NodeId) {
        if self.known_removed().is_none() && self.removal.told() {
            crate::sometimes!("membership/learns-of-its-removal");
            tracing::warn!(id = %self.options.core.id, %by, "another member says that this node was removed");
        }
    }

    /// Whether this node takes no more requests and messages. Its cluster may have been replaced, and would lose what it acknowledges.
    pub(super) fn is_fenced(&self) -> bool {
        self.conflicts.is_held || (self.removal.was_told() && !crate::mutant!("fenced-acknowledges"))
    }

    /// The index of the configuration that removed this node, if this node has applied it.
    fn known_removed(&self) -> Option<Index> {
        let now = self.membership.borrow();
        let is_removed = now.committed && now.configuration.removed.contains(&self.options.core.id);
        (is_removed && now.index <= self.storage.applied().index).then_some(now.index)
    }

    /// On each tick, stops reaching members that no longer need this node, and handles this node's own removal.
    pub(super) fn tick_membership(&mut self) {
        if self.peers.is_in_transition() {
            self.peers.follow(&self.raft, false);
        }
        let known = self.known_removed();
        let is_removed = known.is_some() || self.removal.was_told();
        // A leader of a cluster that a recovery has replaced may never step down.
        if !is_removed || (self.raft.role() == RoleName::Leader && !self.removal.was_told()) {
            return;
        }
        self.lag.removed();
        if self.removal.tick() {
            tracing::warn!(id = %self.options.core.id, "this node was removed from the cluster and will stop");
        }
        if known.is_some_and(|index| !self.is_saved(index)) {
            self.storage.begin_checkpoint();
        }
    }

    /// Whether this node was removed and can stop now.
    pub(super) fn is_removed(&self) -> bool {
        let is_kept = self.known_removed().is_none_or(|index| self.is_saved(index));
        self.removal.is_over() && is_kept
    }
}

//! Refuses proposals while a quorum is low on disk space.
//!
//! A node with a full disk can store nothing, not even a delete. If that happens to a quorum, the cluster is
//! stuck. So each node reports its free disk space to the leader with every answer to a heartbeat. While fewer than a
//! quorum of voters have enough space, the leader refuses proposals, before they leave any trace.
//!
//! There are two thresholds, so that operators can still free space. Below the first ([`Space::Low`]), only commands
//! that make the state grow are refused. Deletes, compaction and reads continue. Below the second
//! ([`Space::Critical`]), all commands are refused, because each needs space in the log. The no-op of a new leader and
//! membership changes are never refused: without them, a member with a full disk could not be replaced. A node
//! also admits a compaction there, because nothing else may be able to free space.
//!
//! A voter that has not answered this leader, or not for an election timeout, does not count as having space, because
//! what is written in its absence needs the others. If no quorum answers at all, check-quorum decides instead (§6.2). A
//! report is replaced by the next one, so nothing has to be reset when there is space again.
//!
//! A leader that is low on space transfers the leadership to a voter that has space and answers: a leader that waits
//! for space holds up all clients, and a follower none.
//!
//! The dissertation does not discuss full disks. `docs/reference/disk-space.md` describes the rule for users. The state machine
//! decides which commands make the state grow, and the caller passes that in with the proposal. Shown in
//! `testdata/space/`.

use std::collections::BTreeSet;

use super::Raft;
use super::progress::Progress;
use super::quorum;
use super::role::{Leader, Role};
use super::types::{Growth, NodeId, Space};

/// Whether a proposal needs a quorum with disk space.
#[derive(Clone, Copy)]
pub(super) enum SpaceCheck {
    For(Growth),
    #[cfg_attr(not(feature = "node"), expect(dead_code, reason = "only a node knows a compaction"))]
    Skipped,
}

impl Raft {
    /// Reports this node's free disk space. Until then, it counts as [`Space::Ample`].
    pub fn report_space(&mut self, space: Space) {
        self.input(|raft| raft.shared.space = space);
    }

    /// Like [`propose`](Self::propose), also if a quorum is below the critical limit.
    #[cfg(feature = "node")]
    pub(crate) fn propose_despite_space(
        &mut self,
        command: bytes::Bytes,
    ) -> Result<super::LogId, super::Reason> {
        self.input(|raft| raft.on_propose(command, SpaceCheck::Skipped))
    }

    /// Says whether this node's last report of its space lacks so much of its data that it says nothing.
    #[cfg(feature = "node")]
    pub(crate) const fn set_unmeasured(&mut self, is_unmeasured: bool) {
        self.shared.is_unmeasured = is_unmeasured;
    }

    #[cfg(feature = "node")]
    pub(crate) const fn is_unmeasured(&self) -> bool {
        self.shared.is_unmeasured
    }

    /// The number and the size of the entries in memory after `after`, up to and including `through`.
    #[cfg(feature = "node")]
    pub(crate) fn in_memory(&self, after: super::Index, through: super::Index) -> (u64, u64) {
        let through = through.min(self.last_log_id().index);
        let after = after.max(self.shared.log.released()).min(through);
        (through.0 - after.0, self.shared.log.bytes_between(after, through))
    }

    /// Whether the leader must be told not to promote this node yet. It promotes only `joining` learners by itself.
    pub(super) fn declines_promotion(&self) -> bool {
        self.shared.is_unmeasured && self.shared.configurations.current().joining.contains(&self.shared.id())
    }

    /// This node's free disk space, as last reported.
    #[must_use]
    pub fn space(&self) -> Space {
        self.shared.space
    }

    /// On a leader: the voters without enough space for such a command, by their last reports. Otherwise empty.
    #[must_use]
    pub fn without_space(&self, growth: Growth) -> BTreeSet<NodeId> {
        let Role::Leader(leader) = &self.role else { return BTreeSet::new() };
        let configuration = self.shared.configurations.current();
        let voters = configuration.voters.union(&configuration.voters_outgoing).copied();
        voters.filter(|id| !growth.fits(self.space_of(leader, *id))).collect()
    }

    /// Whether this node leads, and a quorum has enough space for commands that make the state grow.
    #[cfg(feature = "node")]
    pub(crate) fn has_space_to_grow(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if self.has_quorum_space(leader, Growth::Grows))
    }

    /// Whether this node leads, and a quorum answers, has ample space and `counts`.
    #[cfg(feature = "node")]
    pub(crate) fn has_ample_quorum(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        self.has_answering_quorum(|id| self.space_of(leader, id) == Space::Ample && counts(id))
    }

    /// The same, whatever their space.
    #[cfg(feature = "node")]
    pub(crate) fn has_answering_quorum(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        quorum::agrees(self.shared.configurations.current(), |id| {
            self.answers_lately(leader, id) && counts(id)
        })
    }

    /// On a leader: the last entry that this member has acknowledged.
    #[cfg(feature = "node")]
    pub(crate) fn matched_by(&self, id: NodeId) -> Option<super::Index> {
        let Role::Leader(leader) = &self.role else { return None };
        Some(leader.progress.get(&id)?.matched)
    }

    /// The last entry that has left memory, and the log's running total of bytes at its end.
    #[cfg(feature = "node")]
    pub(crate) fn released_total(&self) -> (super::Index, u64) {
        let released = self.shared.log.released();
        (released, self.shared.log.bytes_to(released))
    }

    /// The last entry that is durable here.
    #[cfg(feature = "node")]
    pub(crate) fn durable_index(&self) -> super::Index {
        self.shared.log.durable()
    }

    /// Whether a quorum has enough space for such a command.
    pub(super) fn has_quorum_space(&self, leader: &Leader, growth: Growth) -> bool {
        let others = || leader.progress.values().map(|progress| progress.space);
        if growth.fits(self.shared.space) && others().all(|space| growth.fits(space)) {
            return true;
        }
        if crate::mutant!("nospace-ignored") {
            return true;
        }
        let configuration = self.shared.configurations.current();
        let answers = |id| self.answers_lately(leader, id);
        quorum::agrees(configuration, |id| answers(id) && growth.fits(self.space_of(leader, id)))
            || !quorum::agrees(configuration, answers)
    }

    /// Whether a node with this much space could store each kind of command that a quorum has space for. A silent voter counts with
    /// its last report, because it may only be restarting.
    pub(super) fn is_enough_for_new_voter(&self, leader: &Leader, space: Space) -> bool {
        let configuration = self.shared.configurations.current();
        let works =
            |growth: Growth| quorum::agrees(configuration, |id| growth.fits(self.space_of(leader, id)));
        [Growth::Grows, Growth::Frees].into_iter().all(|growth| growth.fits(space) || !works(growth))
    }

    fn space_of(&self, leader: &Leader, id: NodeId) -> Space {
        if id == self.shared.id() {
            return self.shared.space;
        }
        leader.progress.get(&id).map_or(Space::Ample, |progress| progress.space)
    }

    fn answers_lately(&self, leader: &Leader, id: NodeId) -> bool {
        let timeout_ticks = self.shared.config.election_timeout_ticks;
        let lately = |progress: &Progress| progress.acked_round > 0 && progress.silent_ticks < timeout_ticks;
        id == self.shared.id() || leader.progress.get(&id).is_some_and(lately)
    }

    /// A command may be too large for this leader's disk, although that is above the low limit. If a quorum without the leader
    /// `has_room`, transfers the leadership to one of its voters, and returns that one.
    #[cfg(feature = "node")]
    pub(crate) fn transfer_for_room(&mut self, has_room: &dyn Fn(NodeId) -> bool) -> Option<NodeId> {
        let own = self.shared.id();
        let Role::Leader(leader) = &self.role else { return None };
        if leader.ticks_until_space_transfer > 0 || !self.has_ample_quorum(|id| id != own && has_room(id)) {
            return None;
        }
        let to = self.best_successor(leader, |id, it| has_room(id) && it.space == Space::Ample)?;
        let pause = self.space_transfer_pause_ticks();
        if let Role::Leader(leader) = &mut self.role {
            leader.ticks_until_space_transfer = pause;
        }
        self.transfer_leader(Some(to)).ok()
    }

    /// All commands wait during a transfer, so one that has failed is not repeated at once.
    const fn space_transfer_pause_ticks(&self) -> u32 {
        self.shared.config.election_timeout_ticks.saturating_mul(4)
    }

    /// On each tick, a leader that is low on space transfers the leadership to a voter with more. If that fails, it
    /// continues to lead and tries again later.
    pub(super) fn tick_space(&mut self) {
        let is_ample = self.shared.space == Space::Ample;
        let pause = self.space_transfer_pause_ticks();
        let Role::Leader(leader) = &mut self.role else { return };
        leader.ticks_until_space_transfer = leader.ticks_until_space_transfer.saturating_sub(1);
        if is_ample || leader.transfer.is_some() || leader.ticks_until_space_transfer > 0 {
            return;
        }
        leader.ticks_until_space_transfer = pause;
        let Role::Leader(leader) = &self.role else { return };
        let having =
            |space| self.best_successor(leader, |_, it: &Progress| it.space == space && it.acked_round > 0);
        // A leader below the critical limit admits no delete, so even a voter with little space is better.
        let to = match having(Space::Ample) {
            None if self.shared.space == Space::Critical => having(Space::Low),
            ample => ample,
        };
        if let Some(to) = to {
            // If the transfer is refused now, a later tick tries again.
            let _ = self.on_transfer_leader(Some(to));
        }
    }
}

//! Takes in messages and proposals, as far as the disks have space for their entries.

use super::event_loop::EventLoop;
use super::follower_room::Room;
use super::handle::Proposal;
use super::storage::space::Window;
use super::storage::spare_space::QuorumSpace;
use crate::core::{Entry, Growth, Index, MachineState, Message, MessageBody, NodeId, Reason, RoleName, Term};
use crate::state_machine::StateMachine;

/// For how many election timeouts writes wait until the followers have room.
const ROOM_PATIENCE_TIMEOUTS: u32 = 4;

/// Until a quorum answers, it is assumed to have an eighth of the low limit to spare. That fits between a follower's low and critical
/// limits, and lets small commands go on right after an election.
const ASSUMED_SPACE_DIVISOR: u64 = 8;

impl<S: StateMachine> EventLoop<S> {
    /// Passes a message to the core, without the entries that the disk has no space for. To the core, those are lost, so the leader
    /// sends them again.
    pub(super) fn on_message(&mut self, mut message: Message) {
        if let MessageBody::AppendEntries { entries, commit, .. } = &mut message.body {
            self.voter_space.leader_committed(message.term, *commit);
            if !entries.is_empty() {
                entries.truncate(self.count_admitted(entries, *commit));
                if entries.is_empty() {
                    return self.lag.dropped_append(*commit);
                }
                let bytes = entries.iter().map(Entry::size_bytes).sum();
                self.learner_space.received(bytes);
                self.voter_space.received(entries.len(), bytes);
            }
        }
        self.step(message);
        self.update_unmeasured();
        self.report_room();
    }

    /// How many of a leader's entries this follower takes now. Three things can hold them back: its state machine, its next
    /// measurement of the free space, and that space itself. The leader has committed the entries up to `commit`.
    fn count_admitted(&mut self, mut entries: &[Entry], commit: Index) -> usize {
        let applied = self.storage.applied().index;
        let unapplied_bytes = self.log_sizes.bytes_between(&self.raft, applied, self.raft.commit());
        if self.storage.log_outruns_applying(unapplied_bytes) {
            return 0;
        }
        if entries[0].index <= commit {
            entries = &entries[..self.count_for_catch_up(entries)];
        }
        self.storage.admit_entries(entries, commit, self.raft.space())
    }

    /// The size of the entries up to `through` that the newest measurement of the free space has not counted.
    fn unmeasured_bytes(&self, through: Index) -> u64 {
        self.log_sizes.bytes_between(&self.raft, self.voter_space.measured_through(), through)
    }

    /// No leader's window protects a follower that catches up. So it keeps its unmeasured entries within its own window. While it
    /// cannot apply them, waiting would not help, and the quorum may need its log.
    fn count_for_catch_up(&self, entries: &[Entry]) -> usize {
        if self.raft.machine() != MachineState::Current || !self.storage.can_apply() {
            return entries.len();
        }
        let commit = self.raft.commit();
        count_within(entries, commit, self.unmeasured_bytes(commit), self.storage.window_bytes())
    }

    pub(super) fn on_keep_log(&mut self, from: NodeId, term: Term, after: Index) {
        if term != self.raft.hard_state().term {
            return;
        }
        if self.raft.leader() == Some(from) {
            self.storage.keep_log(after);
        } else {
            self.rooms.reported(
                &self.raft,
                &self.log_sizes,
                from,
                Room::from_keep_log(after),
                self.options.core.election_timeout_ticks,
            );
        }
    }

    /// Tells the leader how many bytes of entries fit after the durable log, if that is due.
    pub(super) fn report_room(&mut self) {
        let window_bytes = self.storage.window_bytes();
        let Some(leader) = self.raft.leader() else { return };
        if leader == self.options.core.id
            || !self.room_reporter.take_due(
                self.raft.hard_state().term,
                window_bytes,
                self.options.core.election_timeout_ticks,
            )
        {
            return;
        }
        let durable = self.raft.durable_index();
        let room = Room {
            bytes: window_bytes.saturating_sub(self.unmeasured_bytes(durable)),
            unmeasured_entries: durable.0.saturating_sub(self.voter_space.measured_through().0),
        };
        self.tell(leader, room.to_message());
    }

    /// Passes the proposals that fit into the write window to the core.
    pub(super) fn propose_waiting(&mut self) {
        if self.raft.role() != RoleName::Leader {
            // The size of those entries is not known. That of the whole log in memory bounds it.
            self.window.inherit(self.raft.last_log_id().index, self.options.core.log_bytes_max);
        }
        while let Some(growth) = self.window.next_growth() {
            let is_leader = self.raft.role() == RoleName::Leader;
            if is_leader && growth == Growth::Frees && self.storage.is_low_space_budget_spent() {
                break;
            }
            let window = self.update_window();
            let Some(proposal) = self.window.next(window) else { break };
            let bytes = proposal.bytes();
            let is_too_large = proposal.exceeds(window);
            let Proposal { command, rewrite_disk_bytes, is_compaction, waiter, .. } = proposal;
            let proposed = match self.refusal(growth, rewrite_disk_bytes) {
                Some(reason) => Err(reason),
                None if is_too_large => Err(self.refuse_large_write(bytes)),
                None if is_compaction && self.storage.has_room_for_compaction() => {
                    self.raft.propose_despite_space(command)
                }
                None => self.raft.propose_as(command, growth),
            };
            match proposed {
                Ok(id) => {
                    if growth == Growth::Frees {
                        self.storage.record_low_space_command(bytes, !self.raft.has_space_to_grow());
                    } else if window != Window::Unlimited {
                        self.window.appended(id.index, bytes);
                    }
                    self.rooms.appended(id.index, rewrite_disk_bytes);
                    self.pending.proposals.insert(id, waiter);
                }
                Err(reason) => _ = waiter.send(Err(reason.into())),
            }
        }
        if self.window.waiting() > 0 {
            self.storage.measure_soon();
        }
    }

    /// Why a proposal that has waited for its turn does not go to the core.
    fn refusal(&self, growth: Growth, rewrite_disk_bytes: u64) -> Option<Reason> {
        if self.is_fenced() {
            return Some(Reason::NotLeader { leader: None });
        }
        if growth == Growth::Grows
            && let Some(reason) = self.refusal_for_lack_of_room()
        {
            return Some(reason);
        }
        self.rooms.refusal(&self.raft, &self.log_sizes, rewrite_disk_bytes)
    }

    /// A write of this size fits into no window of this node. Which member leads must not decide what the cluster can store, so
    /// the leader hands over if the others have the room. The client then tries there.
    fn refuse_large_write(&mut self, bytes: u64) -> Reason {
        let no_space = Reason::NoSpace { growth: Growth::Grows, full: [self.options.core.id].into() };
        if crate::mutant!("small-leader-refuses-write") {
            return no_space;
        }
        if let Some(to) = self.raft.transfer_for_room(&|id| self.rooms.has_window_for(id, bytes)) {
            tracing::warn!(%to, bytes, "transferring the leadership to a member that has the disk space for a write");
        }
        self.raft.transfer_target().map_or(no_space, |to| Reason::Transferring { to })
    }

    /// Notes whether the followers have room again, and returns the window for the next proposal.
    fn update_window(&mut self) -> Window {
        let is_exhausted =
            self.rooms.is_exhausted(&self.raft, &self.log_sizes, self.window.next_rewrite_disk_bytes());
        if !is_exhausted {
            self.rooms.exhausted_ticks = 0;
        }
        if !self.raft.has_space_to_grow() || self.refusal_for_lack_of_room().is_some() {
            // Each write is refused, so the window need not hold any back.
            Window::Unlimited
        } else if is_exhausted {
            Window::Paused
        } else {
            self.storage.window()
        }
    }

    /// Writes wait for the followers' room only for a while, because deletes wait behind them.
    fn refusal_for_lack_of_room(&self) -> Option<Reason> {
        if self.rooms.exhausted_ticks <= self.room_patience_ticks() {
            return None;
        }
        let full = self.raft.without_space(Growth::Grows);
        Some(if full.is_empty() {
            Reason::Overloaded
        } else {
            Reason::NoSpace { growth: Growth::Grows, full }
        })
    }

    const fn room_patience_ticks(&self) -> u32 {
        self.options.core.election_timeout_ticks.saturating_mul(ROOM_PATIENCE_TIMEOUTS)
    }

    fn quorum_space(&self) -> QuorumSpace {
        let low_bytes = self.options.space.low_bytes;
        match self.rooms.quorum_disk_bytes(&self.raft) {
            Some(bytes) => QuorumSpace::Reported(bytes),
            None if low_bytes == 0 || crate::mutant!("response-before-reports") => {
                QuorumSpace::Assumed(u64::MAX)
            }
            None => QuorumSpace::Assumed(low_bytes / ASSUMED_SPACE_DIVISOR),
        }
    }

    pub(super) fn tick_room(&mut self) {
        self.room_reporter.tick();
        self.log_sizes.tick(&self.raft);
        self.rooms.tick(&self.raft, &self.log_sizes, self.window.next_rewrite_disk_bytes());
        self.storage.set_quorum_space(self.quorum_space());
        if self.rooms.exhausted_ticks == self.room_patience_ticks() {
            self.rooms.has_waited_in_vain = true;
            tracing::warn!(
                "writes are refused until the followers have caught up, because more entries might not fit on their disks"
            );
        }
        // The leader may be waiting for this follower's next measurement.
        let applied_bytes = self.unmeasured_bytes(self.storage.applied().index);
        if self.raft.role() != RoleName::Leader && applied_bytes > self.storage.window_bytes() / 2 {
            self.storage.measure_soon();
        }
    }

    /// Runs after each message, because the next one may be the heartbeat whose answer gets a learner promoted.
    pub(super) fn update_unmeasured(&mut self) {
        let is_unmeasured = self.options.space.low_bytes > 0 && self.update_backlog();
        if is_unmeasured != self.raft.is_unmeasured() {
            self.raft.set_unmeasured(is_unmeasured);
            self.disk.publish_space(&self.raft);
        }
    }

    /// Returns whether this node waits for a measurement, and asks for that when it is due.
    fn update_backlog(&mut self) -> bool {
        // A leader's write window already bounds what it has not measured.
        if self.raft.role() == RoleName::Leader {
            return false;
        }
        let applied = self.storage.applied().index;
        let fitting_bytes = self.storage.fitting_entry_bytes();
        let (is_unmeasured, is_due) = if self.raft.configuration().is_voter(self.options.core.id) {
            let is_unmeasured = self.voter_space.update(&self.raft, applied, fitting_bytes);
            (is_unmeasured, self.voter_space.is_measurement_due(applied))
        } else {
            // A promotion is not taken back, so a learner keeps a margin.
            let is_unmeasured = self.learner_space.update(&self.raft, fitting_bytes / 2);
            (is_unmeasured, self.learner_space.is_measurement_due(applied))
        };
        if is_unmeasured && is_due {
            self.storage.measure_soon();
        }
        is_unmeasured
    }
}

/// How many entries begin within the window. Those up to `commit` are repeated ones, which `unmeasured_bytes` already has.
fn count_within(entries: &[Entry], commit: Index, mut unmeasured_bytes: u64, window_bytes: u64) -> usize {
    let fits = |entry: &&Entry| {
        let has_room = unmeasured_bytes <= window_bytes;
        if entry.index > commit {
            unmeasured_bytes = unmeasured_bytes.saturating_add(entry.size_bytes());
        }
        has_room || crate::mutant!("catch-up-outruns-measuring")
    };
    entries.iter().take_while(fits).count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::Payload;

    #[test]
    fn a_catch_up_keeps_its_unmeasured_entries_within_the_window() {
        let entries = [1, 2, 3, 4].map(|index| Entry {
            term: Term(1),
            index: Index(index),
            payload: Payload::Command(vec![0; 1_000].into()),
        });
        let counts = [0, 1_000, 2_000]
            .map(|unmeasured_bytes| count_within(&entries, Index(1), unmeasured_bytes, 1_500));
        assert_eq!(counts, [3, 2, 0]);
    }
}

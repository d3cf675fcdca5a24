//! Takes a leader's entries as far as the disk has space, and reports when they have outdated the last measurement of that space.

use super::event_loop::EventLoop;
use super::storage::space::Window;
use crate::core::{Entry, Message, MessageBody, RoleName, Space};
use crate::state_machine::StateMachine;

impl<S: StateMachine> EventLoop<S> {
    /// Passes a message to the core, without the entries that the disk has no space for. To the core, those are lost, so the leader
    /// sends them again.
    pub(super) fn on_message(&mut self, mut message: Message) {
        if let MessageBody::AppendEntries { entries, commit, .. } = &mut message.body {
            self.voter_space.leader_committed(message.term, *commit);
            if !entries.is_empty() {
                entries.truncate(self.storage.admit_entries(entries, *commit, self.raft.space()));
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
    }

    /// Runs after each message, because the next one may be the heartbeat whose answer gets a learner promoted.
    pub(super) fn update_unmeasured(&mut self) {
        let is_unmeasured = self.options.space.low_bytes > 0 && self.update_backlog();
        if is_unmeasured != self.raft.is_unmeasured() {
            self.raft.set_unmeasured(is_unmeasured);
            self.disk.publish_space(&self.raft);
        }
    }

    /// The backlog of a following voter, if applying it might use the cleanup reserve.
    pub(super) fn oversized_backlog_bytes(&self) -> Option<u64> {
        let bytes = self.voter_space.backlog_bytes();
        let is_oversized = matches!(self.storage.window(), Window::Bytes(window_bytes) if bytes > window_bytes)
            && self.raft.role() != RoleName::Leader
            && self.raft.configuration().is_voter(self.options.core.id);
        (is_oversized && !crate::mutant!("slow-follower-ample")).then_some(bytes)
    }

    /// Returns whether this node waits for a measurement, and asks for that when it is due.
    fn update_backlog(&mut self) -> bool {
        // A leader's write window already bounds what it has not measured.
        if self.raft.role() == RoleName::Leader {
            return false;
        }
        let applied = self.storage.applied().index;
        let fitting_bytes = self.storage.fitting_entry_bytes();
        let is_unmeasured;
        let is_due;
        if self.raft.configuration().is_voter(self.options.core.id) {
            is_unmeasured = self.voter_space.update(&self.raft, applied, fitting_bytes);
            is_due = self.voter_space.is_measurement_due(applied);
        } else {
            // A promotion is not taken back, so a learner keeps a margin.
            is_unmeasured = self.learner_space.update(&self.raft, fitting_bytes / 2);
            is_due = self.learner_space.is_measurement_due(applied);
        }
        let becomes_low = self.raft.space() == Space::Ample && self.oversized_backlog_bytes().is_some();
        if (is_unmeasured && is_due) || becomes_low {
            self.storage.measure_soon();
        }
        is_unmeasured
    }
}

//! Takes in messages and proposals, as far as the disks have space for their entries.

use super::event_loop::EventLoop;
use super::storage::space::Window;
use super::write_window::Proposal;
use crate::core::{Entry, Growth, Message, MessageBody, Reason, RoleName};
use crate::state_machine::StateMachine;

impl<S: StateMachine> EventLoop<S> {
    /// Passes a message to the core, without the entries that the disk has no space for. To the core, those are lost, so the leader
    /// sends them again.
    pub(super) fn on_message(&mut self, mut message: Message) {
        if let MessageBody::AppendEntries { entries, commit, .. } = &mut message.body {
            self.voter_space.leader_committed(message.term, *commit);
            if !entries.is_empty() {
                let unapplied_bytes = self.voter_space.bytes_between(
                    &self.raft,
                    self.storage.applied().index,
                    self.raft.commit(),
                );
                if self.storage.log_outruns_applying(unapplied_bytes) {
                    return self.lag.dropped_append(*commit);
                }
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

    /// Passes the proposals that fit into the write window to the core.
    pub(super) fn propose_waiting(&mut self) {
        if self.raft.role() != RoleName::Leader {
            // The size of those entries is not known. That of the whole log in memory bounds it.
            self.window.inherit(self.raft.last_log_id().index, self.options.core.log_bytes_max);
        }
        let lags = self.roomy_voters_lag();
        if !lags {
            self.window.end_lag();
        }
        // Writes wait for a short lag. In a long one they are refused, or deletes would wait behind them.
        let has_lagged_long = lags && self.window.lag_ticks() > self.options.core.election_timeout_ticks;
        let window = if has_lagged_long || !self.raft.has_space_to_grow() {
            // Each write is refused below, so the window need not hold any back.
            Window::Unlimited
        } else if lags {
            Window::Paused
        } else {
            self.storage.window()
        };
        while let Some(proposal) = self.window.next(window) {
            let bytes = proposal.bytes();
            let is_too_large = proposal.exceeds(window);
            let Proposal { command, growth, waiter } = proposal;
            let proposed = if self.is_fenced() {
                Err(Reason::NotLeader { leader: None })
            } else if has_lagged_long && growth == Growth::Grows {
                Err(Reason::NoSpace { growth, full: self.raft.without_space(growth) })
            } else if is_too_large {
                Err(Reason::NoSpace { growth, full: [self.options.core.id].into() })
            } else {
                self.raft.propose_as(command, growth)
            };
            match proposed {
                Ok(id) => {
                    if growth == Growth::Grows && window != Window::Unlimited {
                        self.window.appended(id.index, bytes);
                    }
                    self.pending.proposals.insert(id, waiter);
                }
                Err(reason) => _ = waiter.send(Err(reason.into())),
            }
        }
        if self.window.waiting() > 0 {
            self.storage.measure_soon();
        }
    }

    /// Whether the voters with ample space are behind by more than the smallest write window, or than the log in memory.
    /// Their reports do not count what they have yet to store. If the leader relied on those, it would fill the other disks until no delete fits.
    fn roomy_voters_lag(&self) -> bool {
        self.raft.quorum_with_space_lags(self.options.space.window_bytes_min())
            && !crate::mutant!("slow-follower-ample")
    }

    pub(super) fn tick_lag_of_roomy_voters(&mut self) {
        if !self.roomy_voters_lag() {
            return self.window.end_lag();
        }
        self.window.tick_lag();
        if self.window.lag_ticks() == self.options.core.election_timeout_ticks {
            let full = self.raft.without_space(Growth::Grows);
            tracing::warn!(
                ?full,
                "some voters are low on disk space, so writes are refused until the others have caught up"
            );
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
        if is_unmeasured && is_due {
            self.storage.measure_soon();
        }
        is_unmeasured
    }
}

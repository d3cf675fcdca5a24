//! Passes the results of disk work to the core, and finds a snapshot for a state machine that cannot go on with the log.

use std::cmp::Ordering;

use crate::core::{LogId, LogReader, MachineState, Message, MessageBody, Space};
use crate::snapshot::SnapshotFile;
use crate::state_machine::StateMachine;
use crate::wal::WalStats;

use super::event_loop::EventLoop;
use super::handle::StopReason;
use super::storage::{AbortFlag, Completion, LoadEnd, LoadFault};

impl<S: StateMachine> EventLoop<S> {
    pub(super) fn on_completion(&mut self, completion: Completion) -> Option<StopReason> {
        match completion {
            Completion::Persisted { number, stats } => {
                self.on_log_changed(stats);
                self.finish_readies(Some(number));
            }
            Completion::LogPostponed { shortage } => self.storage.log_postponed(shortage),
            Completion::Compacted { stats } => self.on_log_changed(stats),
            Completion::LogRead { read, entries } => {
                // The log keeps entries until they are applied, or replaced by a snapshot.
                let is_lost = entries.is_none()
                    && read.reader == LogReader::StateMachine
                    && self.raft.machine() == MachineState::Current;
                if is_lost && read.after.index >= self.storage.wal().prev.index {
                    let reason = format!("the log no longer has the entries after {}", read.after);
                    return Some(StopReason::Failed(reason));
                }
                self.raft.log_read(&read, entries);
            }
            Completion::Applied { last, is_blocked, sizes, answers } => {
                answers();
                let has_advanced = !is_blocked || last != self.storage.applied();
                // If a snapshot is being loaded, that replaces the entry.
                self.raft.set_blocked(is_blocked && self.raft.machine() == MachineState::Current);
                if is_blocked {
                    self.storage.is_blocked_after(last);
                } else {
                    self.storage.has_applied(last, sizes);
                }
                if has_advanced {
                    self.on_applied(last);
                }
            }
            Completion::CheckpointPostponed { shortage, unsaved_bytes } => {
                self.storage.checkpoint_postponed(shortage, unsaved_bytes);
            }
            Completion::CheckpointPaused { shortage } => self.storage.checkpoint_paused(shortage),
            Completion::CheckpointWritten { bytes } => self.storage.checkpoint_written(bytes),
            Completion::Checkpointed { last } => {
                self.storage.checkpointed(last);
                self.storage.compact_log(&self.raft.status());
            }
            Completion::CleanedUp { bytes } => self.storage.cleaned_up(bytes),
            Completion::SnapshotTaken { file: None } => self.storage.snapshot_given_up(),
            Completion::SnapshotDamaged { why } => self.storage.snapshot_damaged(&why),
            Completion::SnapshotTaken { file: Some(file) } => {
                for peer in self.storage.snapshot_taken(&file) {
                    self.send_snapshot_file(peer, file.clone());
                }
                self.storage.compact_log(&self.raft.status());
            }
            Completion::SnapshotVerified { at_least, waiter } => {
                self.storage.hand_out_snapshot(at_least, waiter)
            }
            Completion::Loaded { file, abort, result } => {
                return self.on_loaded(file, &abort, result).err();
            }
            Completion::Surveyed { survey } => self.storage.surveyed(survey, &self.raft.status()),
            Completion::Discarded { through } => self.storage.discard_log(through),
            Completion::SpaceMeasured { free_bytes } => self.on_space_measured(free_bytes),
            Completion::Failed(_) if crate::mutant!("stop-reason-lost") => {
                return Some(StopReason::Failed("the node stops".to_owned()));
            }
            Completion::Failed(reason) => return Some(StopReason::Failed(reason)),
        }
        None
    }

    /// A load has ended. The error says why the node must stop.
    fn on_loaded(
        &mut self,
        file: SnapshotFile,
        abort: &AbortFlag,
        result: Result<(), LoadFault>,
    ) -> Result<(), StopReason> {
        let last = file.meta.last;
        let path = file.path().to_owned();
        let is_awaited = self.raft.machine() == MachineState::Loading { through: last.index };
        match self.storage.loaded(file, abort, result, is_awaited).map_err(StopReason::Failed)? {
            LoadEnd::Done => self.on_applied(last),
            LoadEnd::Waits => {}
            LoadEnd::Unusable if self.is_alone() => {
                return Err(StopReason::Failed(format!(
                    "the state is lost, {} is damaged, and there is no other member; keep the data directory, and restore a \
                     backup into another one",
                    path.display()
                )));
            }
            LoadEnd::Unusable => self.raft.snapshot_unusable(),
        }
        Ok(())
    }

    fn is_alone(&self) -> bool {
        self.raft.configuration().members().iter().all(|member| *member == self.options.core.id)
    }

    fn on_applied(&mut self, last: LogId) {
        self.raft.applied(last.index);
        self.pending.reads.applied(last.index);
        if let Some(observer) = &self.options.observer {
            observer.applied(last);
        }
        self.raft.release_log(self.options.retained_bytes());
    }

    /// The start of the log on disk may have moved. Tells the core, so that it does not ask for removed entries.
    fn on_log_changed(&mut self, stats: WalStats) {
        self.storage.log_changed(stats);
        self.raft.compact(stats.prev.index.min(self.storage.applied().index));
    }

    fn on_space_measured(&mut self, free_bytes: Option<u64>) {
        // A failed measurement counts too. Otherwise writes would wait for ever on a disk that cannot be measured.
        self.window.measured(self.storage.measured_through());
        self.learner_space.measured(self.storage.measured_through());
        self.voter_space.measured(self.storage.measured_through());
        let Some(space) = self.storage.measured(free_bytes) else { return };
        let before = self.raft.space();
        let id = self.options.core.id;
        let missing_bytes = self.storage.missing_bytes();
        match space.cmp(&before) {
            Ordering::Greater => tracing::warn!(%id, ?space, free_bytes, missing_bytes, "disk space is low"),
            Ordering::Less => {
                tracing::info!(%id, ?space, free_bytes, missing_bytes, "disk space has recovered")
            }
            Ordering::Equal => {}
        }
        self.raft.report_space(space);
        self.room_reporter.measured();
        self.report_room();
        self.storage.make_space(space, before);
    }

    /// If the state machine is behind the start of the log, offers this node's newest snapshot to the core.
    pub(super) fn offer_own_snapshot(&mut self) {
        if self.raft.machine() != MachineState::NeedsSnapshot {
            return;
        }
        self.storage.needs_snapshot();
        if let Some(file) = self.storage.newest_snapshot() {
            let meta = file.meta.clone();
            self.received.push(file);
            self.raft.offer_snapshot(meta);
        }
    }

    /// On each tick, continues to load a snapshot, or asks another member for one if the state machine needs it.
    pub(super) fn tick_loading(&mut self) {
        match self.raft.machine() {
            MachineState::Current => self.tick_blocked(),
            MachineState::Loading { .. } => self.storage.continue_loading(),
            MachineState::NeedsSnapshot => self.tick_search(),
        }
    }

    /// If an entry waits for a repair, tries it again, or replaces it by another member's snapshot.
    fn tick_blocked(&mut self) {
        let due = self.storage.tick_blocked();
        if due.is_overdue && self.raft.space() == Space::Critical {
            tracing::error!(
                missing_bytes = self.storage.missing_bytes(),
                "an entry still cannot be applied; free disk space first"
            );
        } else if due.is_overdue && self.is_alone() {
            tracing::error!(
                "an entry still needs damaged data, and there is no other member. If this does not end within a minute, stop \
                 the node and recover from its data directory, which lists what is lost and keeps the rest"
            );
        }
        if due.may_retry {
            // A load that does not fit would end the attempts, which may still succeed.
            let newest = self
                .storage
                .newest_snapshot()
                .filter(|file| due.wants_snapshot && self.storage.can_load(file));
            match newest.filter(|file| self.raft.skip_blocked(&file.meta)) {
                Some(file) => return self.received.push(file),
                None => self.storage.retry(),
            }
        }
        if due.wants_snapshot {
            self.tick_search();
        }
    }

    fn tick_search(&mut self) {
        let id = self.options.core.id;
        let Some(to) = self.storage.tick_search(id, self.raft.configuration()) else { return };
        let at_least = self.raft.snapshot_wanted_from();
        tracing::warn!(%to, %at_least, "the state is lost, damaged or too old: asking a member for a snapshot");
        let term = self.raft.hard_state().term;
        let body = MessageBody::SnapshotWanted { at_least };
        self.peers.send(Message { from: id, to, term, body });
    }
}

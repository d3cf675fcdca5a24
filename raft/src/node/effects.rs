//! Carries out what the core asks for.

use crate::core::{Index, Message, MessageBody, NodeId, Ready, ReadyNumber, Reason};
use crate::snapshot::SnapshotFile;
use crate::state_machine::StateMachine;

use super::event_loop::{EventLoop, UnfinishedReady};
use super::storage::Write;

impl<S: StateMachine> EventLoop<S> {
    /// Carries out one Ready according to its contract.
    pub(super) fn carry_out(&mut self, ready: Ready) {
        for event in &ready.events {
            self.on_event(event);
        }
        let writes = ready.must_persist();
        for message in ready.messages {
            self.recorder.sent(&message);
            self.peers.send(message);
        }
        let number = ready.number;
        // The log can wait for disk space for days. Only the newest answers are kept behind it, as if the others were lost.
        if !writes && self.storage.is_log_postponed() {
            self.unfinished.pop_back_if(|older| !older.writes);
        }
        self.unfinished.push_back(UnfinishedReady { number, writes, messages: ready.messages_after_persist });
        let mut restart = None;
        if let Some(load) = ready.snapshot {
            let file = self.received.iter().find(|file| file.meta == load.meta).cloned();
            let Some(file) = file else {
                panic!("the core accepted snapshot {}, but its file is missing", load.meta.last)
            };
            self.pending.jump_to(load.meta.last);
            self.conflicts.history.jump_to(load.meta.last);
            self.storage.load(file, number);
            restart = load.restarts_log.then_some(load.meta);
        }
        if writes {
            if let Some(observer) = &self.options.observer {
                observer.writes(number, ready.hard_state, &ready.entries);
            }
            let Ready { hard_state, entries, lost, .. } = ready;
            if !entries.is_empty() {
                self.peers.note_append();
            }
            self.storage.write(Write { number, restart, hard_state, entries, lost });
        } else {
            self.finish_readies(None);
        }
        if !ready.committed.is_empty() {
            self.conflicts.history.extend(&ready.committed);
            let waiters = self.pending.committed(&ready.committed);
            self.storage.apply(ready.committed, waiters);
        }
        for read in ready.reads {
            let reads = &mut self.pending.reads;
            match read.index {
                Some(index) => {
                    self.lag.read_confirmed(index);
                    reads.confirmed(read.context, index, self.storage.applied().index);
                }
                None => reads.fail(read.context, &Reason::LeadershipLost),
            }
        }
        for read in ready.log_reads {
            self.storage.read_log(read);
        }
        for peer in ready.send_snapshots {
            self.send_snapshot(peer, self.raft.first_index().prev());
        }
    }

    /// Handles all Readies that are durable now: sends their messages and reports them to the core. The log has
    /// reported all up to `durable`.
    pub(super) fn finish_readies(&mut self, durable: Option<ReadyNumber>) {
        let mut finished = None;
        while let Some(first) = self.unfinished.front() {
            if first.writes && durable.is_none_or(|durable| first.number > durable) {
                break;
            }
            let Some(ready) = self.unfinished.pop_front() else { break };
            if ready.writes
                && let Some(observer) = &self.options.observer
            {
                observer.durable(ready.number);
            }
            for message in ready.messages {
                self.peers.send(message);
            }
            finished = Some(ready.number);
        }
        let Some(finished) = finished else { return };
        self.raft.persisted(finished);
        let is_loading = self.storage.durable(finished);
        if is_loading || self.raft.log_bytes() > self.options.core.log_bytes_max {
            // The log grows while nothing is applied.
            self.raft.release_log(self.options.retained_bytes());
        }
    }

    /// A member lost its state and asks for a snapshot. Any node can help if it has applied enough, because applied
    /// entries are committed no matter which node leads.
    pub(super) fn on_snapshot_wanted(&mut self, peer: NodeId, at_least: Index) {
        if self.storage.can_help(peer, at_least) && !crate::mutant!("lost-state-unanswered") {
            tracing::info!(%peer, %at_least, "sending a snapshot to a member that lost its state");
            self.send_snapshot(peer, at_least);
        }
    }

    /// Sends a snapshot that reaches at least to `at_least`, as soon as there is one.
    fn send_snapshot(&mut self, peer: NodeId, at_least: Index) {
        if let Some(file) = self.storage.snapshot_for(peer, at_least) {
            self.send_snapshot_file(peer, file);
        }
    }

    pub(super) fn send_snapshot_file(&self, to: NodeId, file: SnapshotFile) {
        if let Some(observer) = &self.options.observer {
            observer.snapshot_transfer(to, file.meta.last, None);
        }
        self.peers.send_snapshot(self.options.core.id, to, self.raft.hard_state().term, file);
    }

    /// Sends a message that is not part of consensus to all other members.
    pub(super) fn tell_all(&self, body: &MessageBody) {
        for peer in self.raft.configuration().members() {
            if peer != self.options.core.id {
                self.tell(peer, body.clone());
            }
        }
    }

    /// Sends a message that is not part of consensus.
    pub(super) fn tell(&self, to: NodeId, body: MessageBody) {
        let (from, term) = (self.options.core.id, self.raft.hard_state().term);
        self.peers.tell(Message { from, to, term, body });
    }
}

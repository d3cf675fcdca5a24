//! Snapshots for members whose log or state is too far behind (§5.3), on the leader and on the receiver.
//!
//! The leader's core only says which follower needs a snapshot. The file travels outside the core, and the caller
//! reports the end of the transfer. The receiver's core gets a message when the whole file has arrived.
//!
//! A snapshot is committed state, no matter which node made it or in which term. So the log restarts after it at once.
//! The node replicates, acknowledges and votes as usual, while the state machine loads the file in the background
//! (`apply`). This is safe because:
//!
//! - The receiver first adopts the sender's term if it is later, durably and in one step with the restart. The snapshot
//!   may contain entries that were committed in that term, so the receiver must not follow an older leader any more.
//! - A snapshot names no leader. It is acknowledged to the leader of the current term, even if another node sent it.
//! - If the log contains the snapshot's last entry, it also contains everything before it (Log Matching, §3.5), and the
//!   log stays. Otherwise the log's entries from there on differ from the committed ones, and are dropped.

use super::Raft;
use super::configuration::Configurations;
use super::message::MessageBody;
use super::ready::{Event, MachineState, SnapshotLoad, SnapshotOutcome};
use super::role::Role;
use super::types::{Index, NodeId, SnapshotMeta};

impl Raft {
    /// Handles a complete and verified snapshot from another member.
    pub(super) fn on_install_snapshot(&mut self, meta: SnapshotMeta) {
        self.accept_snapshot(meta);
        // The leader has everything that is committed here, whoever sent it. Otherwise, a new leader would send a whole
        // snapshot again. The answer waits until the restart is durable.
        if let Some(leader) = self.leader().filter(|leader| *leader != self.shared.id()) {
            let matched = self.shared.commit;
            self.shared.promise(leader, MessageBody::AppendAccepted { matched });
        }
    }

    /// Uses a complete snapshot file if it is newer or needed. Shown in `testdata/snapshots/`.
    pub(super) fn accept_snapshot(&mut self, meta: SnapshotMeta) {
        let shared = &mut self.shared;
        let last = meta.last;
        let is_held = shared.log.matches(last);
        if shared.machine == MachineState::NeedsSnapshot && is_held {
            crate::sometimes!("snapshot/restores-state");
            shared.commit_to(last.index);
            self.load(meta, false);
        } else if last.index <= shared.commit && !crate::mutant!("snap-old") {
            crate::sometimes!("snapshot/older-than-commit");
        } else if is_held {
            crate::sometimes!("snapshot/advances-commit");
            shared.commit_to(last.index);
        } else {
            crate::sometimes!("snapshot/replaces-log");
            self.restart_log(meta);
        }
    }

    fn restart_log(&mut self, meta: SnapshotMeta) {
        if !matches!(self.role, Role::Follower(_)) {
            self.become_follower(self.shared.term(), None);
        }
        let shared = &mut self.shared;
        if crate::mutant!("term-regress") {
            shared.hard_state.term = meta.last.term;
        }
        shared.log.reset(meta.last);
        for write in &mut shared.writes {
            write.last = None;
        }
        let has_later_configuration = shared.configurations.newest().0 > meta.last.index;
        if has_later_configuration {
            crate::sometimes!("snapshot/replaces-later-configuration");
        }
        if !(has_later_configuration && crate::mutant!("snap-conf")) {
            shared.configurations = Configurations::new(meta.last.index, meta.configuration.clone());
        }
        shared.commit = meta.last.index;
        self.load(meta, true);
        self.shared.tell_configuration();
    }

    fn load(&mut self, meta: SnapshotMeta, restarts_log: bool) {
        let shared = &mut self.shared;
        shared.applying = meta.last.index;
        shared.machine = MachineState::Loading { through: meta.last.index };
        shared.forget_committed();
        shared.tell(Event::SnapshotAccepted { meta: meta.clone(), restarts_log });
        shared.outbox.snapshot = Some(SnapshotLoad { meta, restarts_log });
    }

    /// The snapshot transfer to a follower has ended.
    pub(super) fn on_snapshot_report(&mut self, peer: NodeId, outcome: SnapshotOutcome, last: Index) {
        let log_last = self.shared.log.last_index();
        let Some(progress) = self.progress_of(peer) else { return };
        let delivered = match outcome {
            SnapshotOutcome::Delivered => Some(last.min(log_last)),
            SnapshotOutcome::Failed => {
                crate::sometimes!("snapshot/transfer-failed");
                None
            }
        };
        progress.snapshot_ended(delivered);
    }
}

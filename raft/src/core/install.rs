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
        let is_useful = last.index > shared.applied || (last.index == shared.applied && shared.is_discarded);
        if shared.machine == MachineState::NeedsSnapshot && is_held && is_useful {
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

    /// Has a blocked state machine load a snapshot, if that contains all entries that were handed out. Returns whether it does.
    /// The state machine must not be trying to apply them: it could reach the snapshot's last entry by itself.
    #[cfg(feature = "node")]
    pub(crate) fn skip_blocked(&mut self, meta: &SnapshotMeta) -> bool {
        let is_usable = self.shared.is_blocked
            && meta.last.index >= self.snapshot_wanted_from()
            && self.shared.log.matches(meta.last);
        if is_usable {
            crate::sometimes!("snapshot/skips-blocked-entry");
            self.input(|raft| {
                raft.shared.commit_to(meta.last.index);
                raft.load(meta.clone(), false);
            });
        }
        is_usable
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
            let configuration = if crate::mutant!("snap-old-members") {
                shared.configurations.current()
            } else {
                &meta.configuration
            };
            shared.configurations = Configurations::new(meta.last.index, configuration.clone());
        }
        shared.commit = meta.last.index;
        self.load(meta, true);
        self.shared.tell_configuration();
    }

    fn load(&mut self, meta: SnapshotMeta, restarts_log: bool) {
        let shared = &mut self.shared;
        shared.applying = meta.last.index;
        shared.machine = MachineState::Loading { through: meta.last.index };
        shared.is_blocked = false;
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

#[cfg(all(test, feature = "node"))]
mod tests {
    use super::*;
    use crate::core::{Boot, Config, Configuration, Entry, HardState, LogId, Payload, Term};

    fn snapshot(index: u64) -> SnapshotMeta {
        let configuration = Configuration::of_voters([NodeId(1), NodeId(2), NodeId(3)]);
        SnapshotMeta { last: LogId::new(1, index), configuration }
    }

    /// Commits the log up to `index`, and returns how many entries are handed out.
    fn commit(raft: &mut Raft, index: u64) -> usize {
        raft.offer_snapshot(snapshot(index));
        raft.ready().committed.len()
    }

    #[test]
    fn only_confirmed_entries_are_discarded_and_a_snapshot_of_the_same_entry_replaces_them() {
        let entry = |index| Entry { term: Term(1), index: Index(index), payload: Payload::Noop };
        let boot = Boot {
            hard_state: HardState { term: Term(1), voted_for: None },
            entries: (1..=9).map(entry).collect(),
            applied: LogId::new(1, 5),
            ..Boot::new(snapshot(0).configuration)
        };
        let mut raft = Raft::new(Config::new(NodeId(1)), boot).unwrap();
        assert_eq!(raft.discard_state(Index(4)), Some(Index(4)));
        assert_eq!((raft.status().prev.index, raft.snapshot_wanted_from()), (Index(4), Index(5)));
        assert_eq!(raft.discard_state(Index(3)), None);
        assert_eq!(raft.discard_state(Index(7)), Some(Index(5)));
        assert_eq!((raft.last_log_id().index, raft.snapshot_wanted_from()), (Index(9), Index(5)));
        raft.offer_snapshot(snapshot(4));
        assert_eq!(raft.machine(), MachineState::NeedsSnapshot);
        raft.offer_snapshot(snapshot(5));
        assert!(!raft.ready().snapshot.unwrap().restarts_log);
        raft.applied(Index(5));
        assert_eq!(raft.machine(), MachineState::Current);
    }

    #[test]
    fn a_blocked_state_is_replaced_only_by_a_newer_snapshot_also_after_a_damaged_one() {
        let entry = |index| Entry { term: Term(1), index: Index(index), payload: Payload::Noop };
        let boot = Boot {
            hard_state: HardState { term: Term(1), voted_for: None },
            entries: (1..=9).map(entry).collect(),
            applied: LogId::new(1, 3),
            ..Boot::new(snapshot(0).configuration)
        };
        let mut raft = Raft::new(Config::new(NodeId(1)), boot).unwrap();
        assert_eq!(commit(&mut raft, 5), 2);
        assert!(!raft.skip_blocked(&snapshot(5)), "it is not blocked");
        raft.set_blocked(true);
        assert_eq!((commit(&mut raft, 7), raft.is_state_behind()), (0, true));
        assert!(!raft.skip_blocked(&snapshot(4)), "entry 5 was handed out");
        assert!(raft.skip_blocked(&snapshot(5)));
        assert!(!raft.ready().snapshot.unwrap().restarts_log);

        raft.snapshot_unusable();
        assert_eq!(raft.snapshot_wanted_from(), Index(4));
        raft.offer_snapshot(snapshot(3));
        assert_eq!(raft.machine(), MachineState::NeedsSnapshot);
        raft.offer_snapshot(snapshot(4));
        raft.applied(Index(4));
        assert_eq!((raft.ready().committed.len(), raft.is_state_behind()), (3, false));
    }
}

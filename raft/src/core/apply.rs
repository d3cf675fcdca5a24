//! Passes committed entries to the state machine, from memory or from disk.
//!
//! Each committed entry is handed out once, in order, as soon as it is durable on this node. Entries that wait to be
//! applied take at most [`unapplied_bytes_max`](super::Config::unapplied_bytes_max).
//!
//! Log, vote and term never wait for the state machine. If it falls so far behind that the log no longer fits into
//! memory, durable entries are dropped from memory before they are applied. They are later read back from the log on
//! disk, in batches of limited size. At most two batches are in memory: one is applied while the next one is read.
//!
//! If the state machine's position is before the start of the log, it needs a snapshot first. The cause does not
//! matter: the log restarted after a received snapshot, the node crashed while it loaded one, or the store was lost
//! or discarded.
//!
//! The state machine can also be *blocked*: an entry waits for a repair of the store. No further entries are handed out then, so
//! that another member's snapshot can overtake them.
//!
//! While the state machine is that far behind, blocked or needs a snapshot, the node cannot serve clients. It can still be
//! elected, because it may have the only complete log. As leader, it accepts no proposals and transfers the leadership
//! (`transfer`).
//!
//! Examples: `testdata/snapshots/` and `testdata/replication/slow_state_machine.txt`.

use super::Raft;
use super::ready::{LogRead, LogReader, MachineState};
use super::shared::{ReadBack, Shared};
use super::types::{Entry, Index, LogId};

impl Shared {
    /// The last entry that may be handed out: committed, and durable on this node. Otherwise the state could contain
    /// entries that the log loses in a crash.
    fn last_appliable(&self) -> Index {
        let through = self.commit.min(self.log.durable());
        if self.machine != MachineState::Current || self.is_blocked || through <= self.applying {
            return self.applying;
        }
        self.log.within(self.applied, self.config.unapplied_bytes_max).min(through).max(self.applying)
    }

    /// Whether entries in memory can be handed out.
    pub(super) fn wants_apply(&self) -> bool {
        self.applying < self.last_appliable() && self.applying >= self.log.released()
    }

    /// Whether the next entries must be read from disk, and the batch before the last one is applied.
    pub(super) fn wants_read_back(&self) -> bool {
        let may_start = self.read_back.in_progress.is_none() && self.applied >= self.read_back.previous;
        self.applying < self.last_appliable() && self.applying < self.log.released() && may_start
    }

    /// The entries to apply with the next Ready.
    pub(super) fn take_committed(&mut self) -> Vec<Entry> {
        let mut committed = std::mem::take(&mut self.outbox.committed);
        if self.wants_apply() {
            let through = self.last_appliable();
            committed.append(&mut self.log.between(self.applying, through));
            self.applying = through;
        }
        if self.wants_read_back()
            && let Some(after) = self.log.id_at(self.applying)
        {
            crate::sometimes!("apply/reads-log-from-disk");
            self.read_back.in_progress = Some(after.index);
            let through = self.last_appliable().min(self.log.released());
            let (reader, bytes_max) = (LogReader::StateMachine, self.config.append_bytes_max);
            let term = self.term();
            self.outbox.log_reads.push(LogRead { reader, term, after, through, bytes_max });
        }
        committed
    }

    /// Hands out entries that were read from disk, unless a snapshot has replaced them in the meantime.
    pub(super) fn read_back(&mut self, after: LogId, entries: Vec<Entry>) {
        if self.read_back.in_progress != Some(after.index) {
            return;
        }
        self.read_back.in_progress = None;
        if self.machine != MachineState::Current || self.applying != after.index {
            return;
        }
        if let Some(last) = entries.last() {
            self.applying = last.index;
            self.read_back.previous = after.index;
            self.outbox.committed.extend(entries);
        }
    }

    /// Drops entries that were waiting to be handed out, because a snapshot replaces them.
    pub(super) fn forget_committed(&mut self) {
        self.outbox.committed.clear();
        self.read_back = ReadBack::default();
    }

    /// Whether the state machine is too far behind to serve clients: it loads or needs a snapshot, is blocked, or has not
    /// applied entries that have left memory.
    pub(super) fn is_state_behind(&self) -> bool {
        self.machine != MachineState::Current || self.is_blocked || self.applied < self.log.released()
    }
}

impl Raft {
    /// Whether the state machine can continue with the log.
    #[must_use]
    pub fn machine(&self) -> MachineState {
        self.shared.machine
    }

    /// Whether the state machine is too far behind to serve clients: it loads or needs a snapshot, is blocked, or has not
    /// applied entries that have left memory.
    #[must_use]
    pub fn is_state_behind(&self) -> bool {
        self.shared.is_state_behind()
    }

    /// The state machine has applied everything up to `index`.
    pub fn applied(&mut self, index: Index) {
        self.input(|raft| {
            let shared = &mut raft.shared;
            assert!(
                index <= shared.applying,
                "applied {index}, but only entries up to {} were handed out",
                shared.applying
            );
            shared.applied = shared.applied.max(index);
            if let MachineState::Loading { through } = shared.machine
                && index >= through
            {
                shared.machine = MachineState::Current;
                shared.is_discarded = false;
            }
        });
    }

    /// The first committed entry that is not applied, if there is one.
    #[cfg(feature = "node")]
    pub(crate) fn next_to_apply(&self) -> Option<Index> {
        (self.shared.applied < self.shared.commit).then(|| self.shared.applied.next())
    }

    /// Sets whether the next entry waits for a repair of the store.
    #[cfg(feature = "node")]
    pub(crate) fn set_blocked(&mut self, is_blocked: bool) {
        self.shared.is_blocked = is_blocked;
    }

    /// The entry that a snapshot must reach at least, to help a state machine that is blocked or needs one.
    #[cfg(feature = "node")]
    pub(crate) fn snapshot_wanted_from(&self) -> Index {
        let Shared { applying, applied, is_discarded, .. } = self.shared;
        if is_discarded { applying } else { applying.max(applied.next()) }
    }

    /// Gives up the state and the committed entries up to `confirmed`, for a snapshot from another member. Returns the new start of
    /// the log. No entries may be being applied.
    ///
    /// Later entries stay in the log, because this node may have the only copy of them that can still be reached. If the log no
    /// longer has them, nothing is given up. Nor does a leader give up anything, or a node whose log is just being restarted.
    #[cfg(feature = "node")]
    pub(crate) fn discard_state(&mut self, confirmed: Index) -> Option<Index> {
        let log = &self.shared.log;
        if self.role() == super::RoleName::Leader || log.is_restarting() || confirmed < log.prev().index {
            return None;
        }
        crate::sometimes!("apply/state-discarded");
        let committed = self.shared.commit.min(log.durable());
        let through =
            if crate::mutant!("discard-beyond-confirmed") { committed } else { committed.min(confirmed) };
        self.input(|raft| {
            let shared = &mut raft.shared;
            shared.log.compact(through);
            shared.configurations.compacted(through);
            shared.machine = MachineState::NeedsSnapshot;
            shared.is_discarded = true;
            // The next state must not be older than the one that clients have seen here.
            shared.applying = committed;
            shared.forget_committed();
        });
        Some(through)
    }

    /// The state machine could not read its snapshot. It needs another one, which must be newer than its state, and reach at
    /// least to the start of the log.
    pub fn snapshot_unusable(&mut self) {
        self.input(|raft| {
            let shared = &mut raft.shared;
            assert!(shared.machine != MachineState::Current, "no snapshot is being loaded");
            shared.machine = MachineState::NeedsSnapshot;
            shared.applying = shared.log.prev().index.max(shared.applied);
            shared.forget_committed();
        });
    }

    /// Drops the oldest entries from memory until the rest takes at most `bytes_max`. Only durable entries are dropped.
    /// Entries that are not applied are dropped only if the log exceeds [`log_bytes_max`](super::Config::log_bytes_max)
    /// or the state machine is far behind. All of them stay in the log on disk: see [`LogRead`].
    pub fn release_log(&mut self, bytes_max: u64) {
        let shared = &self.shared;
        let is_full = shared.log.bytes() > shared.config.log_bytes_max;
        let limit = if is_full || shared.is_state_behind() { shared.log.durable() } else { shared.applied };
        let through = shared.log.release_for(bytes_max).min(limit);
        if through > shared.log.released() {
            self.input(|raft| {
                raft.shared.log.release(through);
                raft.shared.configurations.compacted(raft.shared.applied);
            });
        }
    }
}

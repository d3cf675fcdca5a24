//! The state that all roles share: term and vote, the log, the commit index, and everything for the next Ready.

use std::collections::{BTreeSet, VecDeque};

use super::clock::Clock;
use super::config::Config;
use super::configuration::Configurations;
use super::log::Log;
use super::message::{Message, MessageBody};
use super::priority::Priorities;
use super::ready::{Event, LogRead, MachineState, ReadState, ReadyNumber, SnapshotLoad};
use super::rng::SplitMix64;
use super::role::Timer;
use super::types::{Entry, HardState, Index, LogId, NodeId, Space, Term};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Shared {
    pub(super) config: Config,
    pub(super) rng: SplitMix64,
    pub(super) hard_state: HardState,
    /// The hard state as last handed out to be written. Invariant: the terms of durable, offered and current hard state
    /// never decrease in this order.
    pub(super) hard_state_offered: HardState,
    /// The hard state that is known to be on disk.
    pub(super) hard_state_durable: HardState,
    /// How many terms this node has entered since it last knew a leader.
    pub(super) leaderless_terms: u32,
    pub(super) log: Log,
    /// The last entry that the durable log may have had before it was damaged. Invariant: the durable log ends before
    /// it, and this node is a follower.
    pub(super) damage: Option<LogId>,
    pub(super) configurations: Configurations,
    pub(super) machine: MachineState,
    /// Whether the state machine waits for a repair before it can apply the next entry.
    pub(super) is_blocked: bool,
    /// Whether the state machine has given up its state. A snapshot may then end at `applied`, which never decreases.
    pub(super) is_discarded: bool,
    /// Invariant: `applied <= applying <= commit <= last`. Only `last` can decrease, and `applying` if a snapshot turns
    /// out to be unusable.
    pub(super) commit: Index,
    /// The last entry that was handed out to be applied, or to be loaded with a snapshot.
    pub(super) applying: Index,
    pub(super) applied: Index,
    pub(super) read_back: ReadBack,
    pub(super) ready_number: ReadyNumber,
    /// Writes that are not reported as durable yet, oldest first.
    pub(super) writes: VecDeque<Write>,
    pub(super) outbox: Outbox,
    pub(super) clock: Clock,
    /// The nodes to which messages can be delivered, as reported by the caller.
    pub(super) connected: BTreeSet<NodeId>,
    /// The number of the next request to a leader. It starts at a random number, so that answers to requests from
    /// before a restart are not mistaken for new ones.
    pub(super) next_read_request: u64,
    /// The disk space, as reported by the caller.
    pub(super) space: Space,
    /// Whether this node is a learner whose `space` is out of date.
    pub(super) is_unmeasured: bool,
    /// Whether self-healing is on. It restricts promotions; see `membership`.
    pub(super) is_self_healing: bool,
    pub(super) priorities: Priorities,
}

/// The changes that become durable with a Ready.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Write {
    pub(super) number: ReadyNumber,
    pub(super) hard_state: Option<HardState>,
    /// The last entry of the log that this write makes durable. Lowered when the log is truncated below it: overwritten
    /// entries do not count as written, even if an entry with the same term and index is appended again (rule 1,
    /// etcd#1809).
    pub(super) last: Option<Index>,
}

/// Committed entries that are being read back from disk, in batches. A batch is identified by the entry before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct ReadBack {
    /// The batch that is being read.
    pub(super) in_progress: Option<Index>,
    /// The batch that was read last. The next read starts when everything before that batch is applied.
    pub(super) previous: Index,
}

/// Everything that waits for the next Ready.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Outbox {
    /// The log has lost entries up to this one, which must be recorded.
    pub(super) lost: Option<LogId>,
    pub(super) snapshot: Option<SnapshotLoad>,
    /// Committed entries that were read back from disk.
    pub(super) committed: Vec<Entry>,
    pub(super) log_reads: Vec<LogRead>,
    pub(super) messages: Vec<Message>,
    pub(super) messages_after_persist: Vec<Message>,
    pub(super) reads: Vec<ReadState>,
    pub(super) send_snapshots: Vec<NodeId>,
    pub(super) events: Vec<Event>,
}

impl Outbox {
    pub(super) fn is_empty(&self) -> bool {
        self.lost.is_none()
            && self.snapshot.is_none()
            && self.committed.is_empty()
            && self.log_reads.is_empty()
            && self.messages.is_empty()
            && self.messages_after_persist.is_empty()
            && self.reads.is_empty()
            && self.send_snapshots.is_empty()
            && self.events.is_empty()
    }
}

impl Shared {
    pub(super) fn id(&self) -> NodeId {
        self.config.id
    }

    pub(super) fn term(&self) -> Term {
        self.hard_state.term
    }

    /// Whether the configuration in force is committed.
    pub(super) fn is_configuration_committed(&self) -> bool {
        self.configurations.newest().0 <= self.commit
    }

    /// Whether the configuration in force lists this node as a voter.
    pub(super) fn is_voter(&self) -> bool {
        self.configurations.current().is_voter(self.id())
    }

    /// Sends a message that promises nothing about this node's disk.
    pub(super) fn send(&mut self, to: NodeId, body: MessageBody) {
        let message = Message { from: self.id(), to, term: self.term(), body };
        self.outbox.messages.push(message);
    }

    /// Sends a message after everything up to the next Ready is durable.
    pub(super) fn promise(&mut self, to: NodeId, body: MessageBody) {
        let message = Message { from: self.id(), to, term: self.term(), body };
        self.outbox.messages_after_persist.push(message);
    }

    /// Sends a response. It contains this node's term, so it waits while term or vote are not durable (rule 1). It may say
    /// that the log is damaged, and the node must then remember that, too.
    pub(super) fn respond(&mut self, to: NodeId, body: MessageBody) {
        if self.hard_state == self.hard_state_durable && self.damage.is_none() {
            self.send(to, body);
        } else {
            self.promise(to, body);
        }
    }

    pub(super) fn tell(&mut self, event: Event) {
        self.outbox.events.push(event);
    }

    /// A timer with a fresh random timeout (§3.4).
    pub(super) fn draw_timer(&mut self) -> Timer {
        let least = self.config.election_timeout_ticks;
        Timer::new(self.rng.within(least, least))
    }

    /// Whether a proposal may be appended. Refused if the state machine is far behind. The last proposal may exceed the
    /// limits on uncommitted and unapplied bytes. Otherwise one larger than a limit could never be appended.
    pub(super) fn fits_limits(&self, entry: &Entry) -> bool {
        let uncommitted = self.log.bytes_between(self.commit, self.log.last_index());
        let unapplied = self.log.bytes_between(self.applied, self.commit);
        !self.is_state_behind()
            && self.log.bytes() + entry.size_bytes() <= self.config.log_bytes_max
            && uncommitted < self.config.uncommitted_bytes_max
            && unapplied < self.config.unapplied_bytes_max
    }

    /// Appends an entry to the log. If it contains a configuration, that is in force from now on (§4.1).
    pub(super) fn append(&mut self, entry: Entry) {
        if self.configurations.appended(&entry) {
            self.tell_configuration();
        }
        self.log.append(entry);
    }

    /// Truncates the log at `from`, and returns to the configuration before.
    pub(super) fn truncate(&mut self, from: Index) {
        assert!(from > self.commit, "truncating from {from}, but {} is committed", self.commit);
        self.log.truncate(from);
        for write in &mut self.writes {
            if !crate::mutant!("persist-aba") {
                write.last = write.last.map(|last| last.min(from.prev()));
            }
        }
        self.tell(Event::Truncated { from });
        if self.configurations.truncated(from) {
            self.tell_configuration();
        }
    }

    pub(super) fn tell_configuration(&mut self) {
        let (index, configuration) = self.configurations.newest().clone();
        self.tell(Event::ConfigurationChanged { index, configuration });
    }

    /// Everything up to `index` is committed.
    pub(super) fn commit_to(&mut self, index: Index) {
        if index <= self.commit && !crate::mutant!("index-regress") {
            return;
        }
        let last = self.log.last_index();
        assert!(index <= last, "commit {index} beyond the log, which ends at {last}");
        self.commit = index;
        if let Some(term) = self.log.term_at(index) {
            self.tell(Event::Committed { last: LogId { term, index } });
        }
    }
}

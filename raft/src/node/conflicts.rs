//! What a node knows to notice that its cluster has lost entries which are committed here.

use crate::core::{Index, LogId, MessageBody, Raft, Term};
use crate::history::History;

/// The state behind a [hold](crate::datadir::HaltMarker).
pub(crate) struct Conflicts {
    pub(super) history: History,
    pub(super) incarnation: u64,
    /// The version of the history that was stored last, and the ticks since then. The file at the start has version 0.
    pub(super) stored: (u64, u32),
    pub(super) inherited: Inherited,
    /// Whether the node is about to stop.
    pub(super) is_held: bool,
}

impl Conflicts {
    pub(crate) fn new(history: History, incarnation: u64, inherited: Inherited) -> Self {
        Self { stored: (0, 0), history, incarnation, inherited, is_held: false }
    }
}

/// What a node had at its start. If the disk of another member was put back, that one has forgotten its vote, and two leaders may have had
/// the same term. Different entries then look alike, and only the states show it.
pub(crate) struct Inherited {
    last: LogId,
    applied: Index,
    /// How far the first leader that this node has heard knew its log.
    matched: Option<Index>,
}

impl Inherited {
    /// The log ended at `logged`. No history explains a state beyond that.
    pub(crate) fn new(raft: &Raft, logged: Index, applied: Index) -> Self {
        let last = raft.last_log_id();
        Self { last: LogId { index: last.index.min(logged), ..last }, applied, matched: None }
    }

    pub(crate) fn received(&mut self, message: &MessageBody) {
        if let MessageBody::Heartbeat { matched, .. } = message {
            self.matched.get_or_insert(matched.index);
        }
    }

    /// Whether the log explains a state that differs at the entry `at`: the node has just applied that entry from its own log, or the
    /// leader of its term did not know that the node has it.
    pub(crate) fn may_be_another_history(&self, at: Index, term: Term) -> bool {
        at <= self.last.index && (at > self.applied || (term == self.last.term && self.matched < Some(at)))
    }
}

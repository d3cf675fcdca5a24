//! Stops a node with its data in place if its cluster has lost entries that are committed here.

use crate::core::{Index, LogId, MessageBody, Raft, Term};
use crate::history::History;
use crate::lifecycle::Hold;
use crate::state_machine::StateMachine;

use super::event_loop::EventLoop;

/// What a node knows to notice that.
pub(crate) struct Conflicts {
    pub(super) history: History,
    incarnation: u64,
    /// The version of the history that was stored last, and the ticks since then.
    stored: (u64, u32),
    pub(super) inherited: Inherited,
    /// Whether the node is about to stop.
    pub(super) is_held: bool,
}

impl Conflicts {
    pub(crate) fn new(history: History, incarnation: u64, inherited: Inherited) -> Self {
        Self { stored: (history.version(), 0), history, incarnation, inherited, is_held: false }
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

impl<S: StateMachine> EventLoop<S> {
    /// Stores new marks, at most once per election timeout. Stops the node if strangers leave it no majority.
    pub(super) fn tick_history(&mut self) {
        let Conflicts { history, incarnation, stored: (version, ticks), .. } = &mut self.conflicts;
        *ticks = ticks.saturating_add(1);
        if *ticks >= self.options.core.election_timeout_ticks && *version != history.version() {
            (*version, *ticks) = (history.version(), 0);
            self.storage.store_history(history.clone(), *incarnation);
        }
        let (strangers, configuration) = (history.strangers(), self.raft.configuration());
        let Some((stranger, at)) = strangers.iter().find(|(id, _)| configuration.is_voter(**id)) else {
            return;
        };
        let others = configuration.members().into_iter().filter(|id| !strangers.contains_key(id)).collect();
        if !configuration.is_quorum(&others) {
            self.hold(&format!("member {} has committed another entry {at} than this one", stranger.0));
        }
    }

    /// Stops this node for good. Otherwise a snapshot would soon replace what only it has.
    pub(super) fn hold(&mut self, finding: &str) {
        crate::sometimes!("membership/histories-conflict");
        if std::mem::replace(&mut self.conflicts.is_held, true) {
            return;
        }
        let reason =
            format!("{finding}. That happens if the disk of another member is put back to an earlier state");
        self.storage.hold(Hold { addresses: Vec::new(), reason });
    }
}

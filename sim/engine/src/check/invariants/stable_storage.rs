//! Stable storage (§3.8): a node applies only entries that its own disk holds, and after a restart it still has what it
//! had reported as durable: its term, its vote, its last entry and its store.
//!
//! A node that breaks this rule does harm only if others fail at the same time. That is rare, so this rule finds such
//! bugs much sooner than the rules for the whole cluster.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use raft::core::{Entry, HardState, Index, LogId, NodeId, ReadyNumber};
use raft::wal::Recovered;

use crate::report::{Failure, Witness};

const RULE: &str = "stable storage";

/// What the disk of each node holds, according to its reports.
#[derive(Default)]
pub struct StableStorage {
    nodes: BTreeMap<NodeId, Stored>,
    /// The nodes that have not opened a store since a fault damaged theirs.
    damaged_stores: BTreeSet<NodeId>,
}

/// The log that a new process finds.
#[derive(Clone, Debug, Default)]
pub struct FoundLog {
    pub hard_state: HardState,
    /// The entry before `entries`.
    pub prev: LogId,
    pub entries: Vec<LogId>,
    /// The last entry that was lost to damage, as far as the log knows.
    pub lost: Option<LogId>,
}

impl FoundLog {
    fn last(&self) -> LogId {
        self.entries.last().copied().unwrap_or(self.prev)
    }
}

impl From<Recovered> for FoundLog {
    fn from(found: Recovered) -> Self {
        Self {
            hard_state: found.hard_state,
            prev: found.prev,
            entries: found.entries.iter().map(Entry::log_id).collect(),
            lost: found.damage.map(|damage| damage.last),
        }
    }
}

#[derive(Default)]
struct Stored {
    /// The writes that are not durable yet.
    writes: VecDeque<Write>,
    /// The next write first restarts the log after this entry.
    restart: Option<LogId>,
    hard_state: HardState,
    /// What a starting process finds on the disk. It may be from a write that was never reported as durable, so it is a promise only
    /// once the consensus runs with it.
    found_hard_state: Option<HardState>,
    /// The last durable entry. `None` if a later write may have replaced it.
    last: Option<LogId>,
    /// The log reaches at least this far.
    end: Index,
}

struct Write {
    number: ReadyNumber,
    hard_state: Option<HardState>,
    last: Option<LogId>,
    end: Option<Index>,
    restarts_log: bool,
}

impl StableStorage {
    fn of(&mut self, node: NodeId) -> &mut Stored {
        self.nodes.entry(node).or_default()
    }

    /// The log of `node` will restart after this entry.
    pub fn restarts_log(&mut self, node: NodeId, after: LogId) {
        self.of(node).restart = Some(after);
    }

    pub fn writes(
        &mut self,
        node: NodeId,
        number: ReadyNumber,
        hard_state: Option<HardState>,
        entries: &[Entry],
    ) {
        self.booted(node);
        let stored = self.of(node);
        let restart = stored.restart.take();
        let replaced_from = restart.map(|_| Index::ZERO).or(entries.first().map(|entry| entry.index));
        if let Some(from) = replaced_from {
            let earlier = stored.writes.iter_mut().map(|write| &mut write.last).chain([&mut stored.last]);
            earlier.for_each(|last| *last = last.filter(|last| last.index < from));
        }
        let last = entries.last().map(Entry::log_id).or(restart);
        let (end, restarts_log) = (last.map(|last| last.index), restart.is_some());
        stored.writes.push_back(Write { number, hard_state, last, end, restarts_log });
    }

    /// Returns whether the log has restarted. Its file should then be checked with [`holds`](Self::holds).
    pub fn durable(&mut self, node: NodeId, number: ReadyNumber) -> bool {
        let stored = self.of(node);
        let mut restarts_log = false;
        while let Some(write) = stored.writes.pop_front_if(|write| write.number <= number) {
            stored.hard_state = write.hard_state.unwrap_or(stored.hard_state);
            stored.last = write.last.or(stored.last);
            stored.end = write.end.unwrap_or(stored.end);
            restarts_log |= write.restarts_log;
        }
        restarts_log
    }

    pub fn applied(&self, node: NodeId, last: LogId) -> Result<(), Failure> {
        let Some(Stored { end, .. }) = self.nodes.get(&node) else { return Ok(()) };
        if last.index <= *end {
            return Ok(());
        }
        let text = format!("{node} applied up to {last}, but its own disk holds the log only up to {end}");
        Err(Failure::new(RULE, text).seen_in([Witness::applied(node, last.index)]))
    }

    /// Checks that the log of a learner that becomes a voter reaches this entry.
    pub fn reaches(&self, learner: NodeId, index: Index) -> Result<(), Failure> {
        let end = self.nodes.get(&learner).map_or(Index::ZERO, |stored| stored.end);
        if end >= index {
            return Ok(());
        }
        let text =
            format!("{learner} becomes a voter, and its log ends at {end}, but it was added at {index}");
        Err(Failure::new("learners catch up before they vote", text).seen_in([Witness::last_of(learner)]))
    }

    /// A fault has taken the last writes of `node`, in a way that the node cannot notice.
    pub fn lost_tail(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }

    /// A fault has damaged the store of `node`.
    pub fn store_damaged(&mut self, node: NodeId) {
        self.damaged_stores.insert(node);
    }

    /// Whether a fault explains that the next process of `node` finds no store.
    pub fn may_lack_store(&self, node: NodeId) -> bool {
        self.damaged_stores.contains(&node)
    }

    /// A process has opened its store, or has given it up for this reason. It would rebuild it, so no other rule would notice.
    pub fn store_opened(&mut self, node: NodeId, lost: Option<&str>) -> Result<(), Failure> {
        match lost {
            None => _ = self.damaged_stores.remove(&node),
            Some(_) if self.may_lack_store(node) => {}
            Some(why) => {
                let text = format!("{node} has lost its store without any damage: {why}");
                return Err(Failure::new(RULE, text).seen_in([Witness::last_of(node)]));
            }
        }
        Ok(())
    }

    pub fn wiped(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }

    /// A new process of `node` is about to start, and will find this log.
    pub fn restarted(&mut self, node: NodeId, found: &FoundLog, is_damaged: bool) -> Result<(), Failure> {
        let checked = self.holds(node, found, is_damaged);
        // If the log lacks entries that the store contains, it restarts after the state.
        let end = if is_damaged { Index(u64::MAX) } else { found.last().index };
        let stored = self.of(node);
        *stored = Stored {
            hard_state: stored.hard_state,
            found_hard_state: Some(found.hard_state),
            end,
            last: stored.last,
            ..Stored::default()
        };
        checked
    }

    /// The consensus of `node` runs, and may act on the term and the vote that it has found.
    pub fn booted(&mut self, node: NodeId) {
        if let Some(stored) = self.nodes.get_mut(&node)
            && let Some(found) = stored.found_hard_state.take()
        {
            stored.hard_state = found;
        }
    }

    /// Checks that a log holds everything that `node` had reported as durable. If a part of the log is known to be
    /// damaged, the node need only remember how far it reached.
    pub fn holds(&self, node: NodeId, found: &FoundLog, is_damaged: bool) -> Result<(), Failure> {
        let Some(Stored { hard_state: before, last: durable, .. }) = self.nodes.get(&node) else {
            return Ok(());
        };
        let is_held = |entry: &LogId| {
            found.prev.index >= entry.index
                || found.entries.contains(entry)
                || (is_damaged && found.lost >= Some(*entry))
        };
        let broken = |text: String| Err(Failure::new(RULE, text).seen_in([Witness::last_of(node)]));
        let now = found.hard_state;
        let is_same_vote = before.voted_for.is_none() || before.voted_for == now.voted_for;
        if now.term < before.term || (now.term == before.term && !is_same_vote) {
            return broken(format!("{node} had stored {before:?}, and then its disk has {now:?}"));
        }
        match durable.filter(|entry| !is_held(entry)) {
            Some(lost) => {
                let last = found.last();
                broken(format!("{node} had stored entry {lost}, and then its log ends with {last}"))
            }
            None => Ok(()),
        }
    }
}

//! A leader's match index agrees with the follower's log (§3.5): the follower durably has the leader's entry there.
//!
//! A match index that is too high commits entries that no quorum has. That loses data only if the leader fails in the
//! next moment, so this rule finds such bugs much sooner than the rules about committed entries.
//!
//! It does not hold for a follower that has reached a later term, whose leader may replace the entry, or for the
//! entries that one had when its disk was damaged.

use std::collections::{BTreeMap, VecDeque};

use raft::core::{Entry, HardState, Index, LogId, NodeId, ReadyNumber, Term};

use super::FoundLog;
use crate::report::{Failure, Witness};

/// The durable log of each node, according to its reports.
#[derive(Default)]
pub struct MatchIndex {
    logs: BTreeMap<NodeId, Log>,
}

#[derive(Default)]
struct Log {
    /// The entries up to here are in a snapshot.
    prev: Index,
    /// The terms of the durable entries after `prev`.
    terms: Vec<Term>,
    /// The node's latest term, durable or not.
    term: Term,
    /// The next write first restarts the log after this entry.
    restart: Option<Index>,
    /// The writes that are not durable yet.
    writes: VecDeque<(ReadyNumber, Option<Index>, Vec<LogId>)>,
    /// It may have lost entries up to this one. Its log may then begin elsewhere than this rule has seen.
    lost: Index,
}

impl Log {
    fn term_at(&self, index: Index) -> Option<Term> {
        self.terms.get(index.0.checked_sub(self.prev.0 + 1)? as usize).copied()
    }

    fn end(&self) -> Index {
        Index(self.prev.0 + self.terms.len() as u64)
    }

    fn write(&mut self, restart: Option<Index>, entries: &[LogId]) {
        let before = entries.first().map(|first| first.index.prev());
        let unseen =
            before.filter(|before| !(self.prev..=self.end()).contains(before) && *before <= self.lost);
        if let Some(prev) = restart.or(unseen) {
            (self.prev, self.terms) = (prev, Vec::new());
        }
        if let Some(first) = entries.first() {
            self.terms.truncate(first.index.0.saturating_sub(self.prev.0 + 1) as usize);
            self.terms.extend(entries.iter().map(|entry| entry.term));
        }
    }
}

impl MatchIndex {
    fn of(&mut self, node: NodeId) -> &mut Log {
        self.logs.entry(node).or_default()
    }

    /// A new process of `node` will find this log.
    pub fn restarted(&mut self, node: NodeId, found: &FoundLog) {
        let log = self.of(node);
        (log.restart, log.writes) = (None, VecDeque::new());
        log.write(Some(found.prev.index), &found.entries);
    }

    /// A fault has damaged the log of `node`, or taken its disk.
    pub fn lost_entries(&mut self, node: NodeId) {
        let log = self.of(node);
        // Writes may have reached the disk without a report.
        let written = log
            .writes
            .iter()
            .filter_map(|(_, restart, entries)| entries.last().map(|last| last.index).or(*restart));
        log.lost = written.fold(log.lost.max(log.end()), Index::max);
    }

    /// The log of `node` will restart after this entry.
    pub fn restarts_log(&mut self, node: NodeId, after: Index) {
        self.of(node).restart = Some(after);
    }

    pub fn writes(&mut self, node: NodeId, number: ReadyNumber, state: Option<HardState>, entries: &[Entry]) {
        let log = self.of(node);
        log.term = log.term.max(state.unwrap_or_default().term);
        log.writes.push_back((number, log.restart.take(), entries.iter().map(Entry::log_id).collect()));
    }

    pub fn durable(&mut self, node: NodeId, number: ReadyNumber) {
        let log = self.of(node);
        while let Some((_, restart, entries)) = log.writes.pop_front_if(|(write, ..)| *write <= number) {
            log.write(restart, &entries);
        }
    }

    /// The leader of `term` believes that `follower` has its log up to `matched`.
    pub fn matched(
        &mut self,
        leader: NodeId,
        term: Term,
        follower: NodeId,
        matched: LogId,
    ) -> Result<(), Failure> {
        let log = self.of(follower);
        let there = log.term_at(matched.index);
        if matched.index <= log.prev
            || there == Some(matched.term)
            || log.term > term
            || matched.index <= log.lost
        {
            return Ok(());
        }
        let found = match there {
            Some(term) => format!("has {} there", LogId { term, ..matched }),
            None => format!("ends at {}", log.end()),
        };
        let text = format!(
            "{leader}, leading term {term}, believes that {follower} has {matched}, but its durable log {found}"
        );
        let witnesses =
            [Witness::elected(leader, term), Witness::last_of(leader), Witness::last_of(follower)];
        Err(Failure::new("the match index agrees with the follower's log", text).seen_in(witnesses))
    }
}

//! The committed log with the content of its entries, put together from what the nodes write.

use std::collections::BTreeMap;

use raft::core::{Entry, Index, LogId, NodeId, Term};

use crate::report::{Failure, Witness};

/// The committed log of a cluster.
#[derive(Default)]
pub struct CommittedLog {
    /// All entries that were written and are not known to be committed.
    written: BTreeMap<(Index, Term), Entry>,
    /// The term of the entry that each node has last had at an index.
    terms: BTreeMap<(NodeId, Index), Term>,
    entries: Vec<Entry>,
}

impl CommittedLog {
    /// The committed entries, from index 1 on.
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// Checks that entries of a node have the content that any other log had at the same index and term (Log Matching, §3.5).
    pub fn compare(&self, node: NodeId, entries: &[Entry]) -> Result<(), Failure> {
        for entry in entries {
            let committed = self.entries.get(entry.index.0 as usize - 1).filter(|it| it.term == entry.term);
            let known = committed.or_else(|| self.written.get(&(entry.index, entry.term)));
            if let Some(known) = known.filter(|known| *known != entry) {
                let (id, found, known) = (entry.log_id(), &entry.payload, &known.payload);
                let text = format!("{node} has the entry {id} as {found:?}, but it was written as {known:?}");
                return Err(Failure::new("committed logs agree", text).seen_in([Witness::last_of(node)]));
            }
        }
        Ok(())
    }

    /// Records that a node writes these entries to its log.
    pub fn writes(&mut self, node: NodeId, entries: &[Entry]) {
        for entry in entries.iter().filter(|entry| entry.index.0 > self.entries.len() as u64) {
            self.terms.insert((node, entry.index), entry.term);
            self.written.entry((entry.index, entry.term)).or_insert_with(|| entry.clone());
        }
    }

    /// Records the entries that a node finds after a restart. It may have lost those that replaced them.
    pub fn restarted(&mut self, node: NodeId, entries: &[LogId]) {
        self.terms.extend(entries.iter().map(|entry| ((node, entry.index), entry.term)));
    }

    /// Records that the log of a node is committed up to an index. The first node that says so is the leader.
    pub fn committed(&mut self, node: NodeId, last: Index) {
        for index in (self.entries.len() as u64 + 1..=last.0).map(Index) {
            let term = self.terms.get(&(node, index));
            let Some(entry) = term.and_then(|term| self.written.remove(&(index, *term))) else { return };
            self.entries.push(entry);
        }
    }
}

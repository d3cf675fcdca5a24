//! The committed log with the content of its entries, put together from what the nodes write.

use std::collections::BTreeMap;

use raft::core::{Configuration, Entry, Index, LogId, NodeId, Payload, Term};

use crate::explain::difference;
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
                let how = difference(&entry.payload, &known.payload);
                let text = format!("{node} has another entry {} than was written: {how}", entry.log_id());
                return Err(Failure::new("committed logs agree", text).seen_in([Witness::last_of(node)]));
            }
        }
        Ok(())
    }

    /// Checks a configuration that a node has for a committed position, in `place`. It must be that of the last entry up to there.
    pub fn compare_configuration(
        &self,
        node: NodeId,
        place: &str,
        at: Index,
        found: &Configuration,
    ) -> Result<(), Failure> {
        let up_to_there = self.entries.get(..at.0 as usize).unwrap_or_default();
        let expected = up_to_there.iter().rev().find_map(|entry| match &entry.payload {
            Payload::Configuration(configuration) => Some((entry.index, configuration)),
            _ => None,
        });
        match expected {
            Some((index, expected)) if expected != found => {
                let how = difference(found, expected);
                let text = format!(
                    "{place} of {node} at {at} differs from the configuration committed at {index}: {how}"
                );
                let witnesses =
                    [Witness::last_of(node), Witness::Snapshot { node: Witness::node_number(node) }];
                Err(Failure::new("membership safety", text).seen_in(witnesses))
            }
            _ => Ok(()),
        }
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

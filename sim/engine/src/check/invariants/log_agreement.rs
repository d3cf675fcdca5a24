//! Committed logs agree (Log Matching, §3.5; State Machine Safety, §3.6.3): no two nodes have different committed
//! entries at the same index, and terms never decrease along the log.
//!
//! Here, the terms and indexes are compared. [`CommittedLog`](crate::check::committed_log::CommittedLog) checks that they identify
//! the content, in every write and in the log that each start finds.

use std::collections::BTreeMap;

use raft::core::{Index, LogId, NodeId, Term};

use crate::report::{Failure, Witness};

/// The entries that were reported as committed or applied, with the first node that reported each.
#[derive(Default)]
pub struct LogAgreement {
    entries: BTreeMap<Index, (Term, NodeId)>,
}

impl LogAgreement {
    pub fn committed(&mut self, node: NodeId, last: LogId) -> Result<(), Failure> {
        if last.index == Index::ZERO {
            return Ok(());
        }
        self.entries.entry(last.index).or_insert((last.term, node));
        let same = self.entries.get_key_value(&last.index).filter(|(_, (term, _))| *term != last.term);
        let below = self.entries.range(..last.index).next_back().filter(|(_, (term, _))| *term > last.term);
        let above = self.entries.range(last.index.next()..).next().filter(|(_, (term, _))| *term < last.term);
        let Some((&index, &(term, first))) = same.or(below).or(above) else { return Ok(()) };
        let text = format!("{first} committed {} and {node} committed {last}", LogId { term, index });
        let both = [Witness::committed(first, index), Witness::committed(node, last.index)];
        Err(Failure::new("committed logs agree", text).seen_in(both))
    }
}

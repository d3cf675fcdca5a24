//! Election safety (§3.4, figure 3.2): at most one leader can be elected in a term.

use std::collections::BTreeMap;

use raft::core::{NodeId, Term};

use crate::report::{Failure, Witness};

/// The elected leader of each term.
#[derive(Default)]
pub struct ElectionSafety {
    leaders: BTreeMap<Term, NodeId>,
}

impl ElectionSafety {
    pub fn elected(&mut self, node: NodeId, term: Term) -> Result<(), Failure> {
        let first = *self.leaders.entry(term).or_insert(node);
        if first == node {
            return Ok(());
        }
        let failure = Failure::new("election safety", format!("{first} and {node} both lead in term {term}"));
        Err(failure.seen_in([Witness::elected(first, term), Witness::elected(node, term)]))
    }

    /// All leaders, in the order of their terms.
    #[cfg(madsim)]
    pub(crate) fn leaders(&self) -> Vec<NodeId> {
        self.leaders.values().copied().collect()
    }

    /// A node says that it transferred the leadership after `term` to `node`, which must have been elected since.
    pub fn led_after(&self, node: NodeId, term: Term) -> Result<(), Failure> {
        if self.leaders.iter().any(|(elected, leader)| *elected > term && *leader == node) {
            return Ok(());
        }
        let text = format!("{node} is said to lead after term {term}, but it was not elected");
        Err(Failure::new("a transfer names the next leader", text))
    }
}

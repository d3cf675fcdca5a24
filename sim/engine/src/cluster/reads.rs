//! Reads from the nodes whenever the leadership changes (§6.4).
//!
//! A read must see everything that was committed before it. Two leaders can break this rule: a new one that does not
//! know yet what is committed, and an old one that was replaced without noticing. Clients seldom read in the short time
//! that matters. So a new leader is asked at once, and an old one again and again until it knows that it was replaced.
//! The other nodes are asked once, because they forward their reads to a leader that may just have changed.
//!
//! Besides, the nodes are asked in turn, because a forwarded read can get lost at any time.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use raft::core::{LogId, RoleName, Term};

use super::Cluster;
use crate::report::{Failure, Witness};

/// The pause between two reads from an old leader.
const PAUSE_NS: u64 = 1_000_000;

/// The reads so far.
#[derive(Default)]
pub(super) struct Reads {
    /// The terms in which entries were committed.
    terms: Mutex<BTreeSet<Term>>,
    /// How many reads from each process have no answer yet, by the number of its node and of its start.
    open: Mutex<BTreeMap<(u8, u32), u32>>,
}

impl Cluster {
    /// Whether a read from the current process of this node has no answer yet.
    pub fn has_open_reads(&self, node: u8) -> bool {
        let process = (node, self.machine(node).starts());
        self.shared.reads.open.lock().get(&process).is_some_and(|open| *open > 0)
    }

    /// `node` knows that this entry is committed. If it is the first one of its term, reads from all nodes.
    pub(super) fn read_after_commit(&self, node: u8, last: LogId) {
        let is_first = self.shared.reads.terms.lock().insert(last.term);
        if is_first {
            self.nodes().into_iter().for_each(|reader| self.begin_read(reader, node));
        }
    }

    /// Starts a read from `node`. `leader` is the newest leader.
    pub fn begin_read(&self, node: u8, leader: u8) {
        let cluster = self.clone();
        tokio::spawn(async move { cluster.read(node, leader).await });
    }

    /// Reads from `node`, and repeats that while `node` leads in an old term.
    async fn read(&self, node: u8, leader: u8) {
        let context = self.context();
        while let Some(view) = self.view(node) {
            let (committed, (term, role)) = (context.invariants.rules().committed, self.watch().role(node));
            let process = (node, self.machine(node).starts());
            *self.shared.reads.open.lock().entry(process).or_default() += 1;
            let index = view.raft().read_index().await;
            *self.shared.reads.open.lock().entry(process).or_default() -= 1;
            let Ok(index) = index else { return };
            if index < committed {
                let text = format!(
                    "n{node}, {role:?} in term {term}, confirmed a read at index {index}, but {committed} was already \
                     committed"
                );
                let witnesses =
                    [Witness::Committed { node: leader, index: committed.0 }, Witness::Node { node }];
                let failure = Failure::new("reads see everything that was committed", text);
                return context.invariants.fail(failure.seen_in(witnesses));
            }
            if view.applied().index < index {
                let text = format!(
                    "n{node} confirmed a read at index {index}, but its readers still see the state after {}",
                    view.applied()
                );
                let failure = Failure::new("reads see everything that was committed", text);
                return context.invariants.fail(failure.seen_in([Witness::Node { node }]));
            }
            context.time.sleep(PAUSE_NS).await;
            let is_replaced = self.watch().role(leader).0 > term;
            if role != RoleName::Leader || !is_replaced || self.watch().role(node) != (term, role) {
                return;
            }
        }
    }
}

//! State machine safety (§3.6.3): nodes that have applied the same entries have the same state.

use std::collections::BTreeMap;

use raft::core::{Index, NodeId};

use crate::explain::Site;
use crate::report::{Failure, Witness};

pub const RULE: &str = "state machine safety";

/// The state's hash at each index, and the first node that reported it.
#[derive(Default)]
pub struct StateHash {
    hashes: BTreeMap<Index, (u64, NodeId)>,
}

impl StateHash {
    pub fn applied(&mut self, node: NodeId, index: Index, hash: u64) -> Result<(), Failure> {
        let (first_hash, first) = *self.hashes.entry(index).or_insert((hash, node));
        if first_hash == hash {
            return Ok(());
        }
        let text =
            format!("at {index} the state of {first} has hash {first_hash:016x}, that of {node} {hash:016x}");
        let both = [Witness::applied(first, index), Witness::applied(node, index)];
        let [first, second] = [first, node].map(|node| Site::on(Witness::node_number(node)));
        Err(Failure::new(RULE, text).at(first).at(second).seen_in(both))
    }
}

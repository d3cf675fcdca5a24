//! An empty disk is a new identity (rule 15): a node that lost its disk must not return with its old identity. It may
//! have voted and acknowledged entries that it no longer knows.

use std::collections::BTreeSet;

use raft::core::NodeId;

use crate::report::{Failure, Witness};

/// The nodes that lost their disks. Their ids are never used again.
#[derive(Default)]
pub struct WipedDisk {
    wiped: BTreeSet<NodeId>,
}

impl WipedDisk {
    pub fn wiped(&mut self, node: NodeId) {
        self.wiped.insert(node);
    }

    pub fn is_wiped(&self, node: NodeId) -> bool {
        self.wiped.contains(&node)
    }

    /// Records that a node's consensus is running.
    pub fn runs(&self, node: NodeId) -> Result<(), Failure> {
        if !self.wiped.contains(&node) {
            return Ok(());
        }
        let text = format!("{node} lost its disk and takes part again under its old id");
        Err(Failure::new("an empty disk is a new identity", text).seen_in([Witness::last_of(node)]))
    }
}

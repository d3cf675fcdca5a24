//! The cluster version is replicated state, and only finishing an upgrade closes the way back (docs/reference/releases.md).

use std::collections::BTreeMap;

use raft::core::{Index, NodeId};

use crate::report::{Failure, Witness};

/// The versions that the nodes have had.
#[derive(Default)]
pub struct ClusterVersions {
    /// For each version, the first and the last index at which a node had it.
    spans: BTreeMap<u32, [(Index, NodeId); 2]>,
    /// The newest version that each node has had.
    reached: BTreeMap<NodeId, u32>,
    /// The attempts to raise the version, except those that were refused.
    attempts: u32,
}

impl ClusterVersions {
    /// The version depends only on the applied entries, and never falls along the log.
    pub fn applied(&mut self, node: NodeId, index: Index, version: u32) -> Result<(), Failure> {
        let reached = self.reached.entry(node).or_default();
        *reached = version.max(*reached);
        let [first, last] = self.spans.entry(version).or_insert([(index, node); 2]);
        (*first, *last) = ((index, node).min(*first), (index, node).max(*last));
        for ((old, [_, last]), (new, [first, _])) in self.spans.iter().zip(self.spans.iter().skip(1)) {
            let (&(late, behind), &(early, ahead)) = (last, first);
            if late >= early {
                let text =
                    format!("{ahead} has cluster version {new} at {early}, but {behind} has {old} at {late}");
                let both = [Witness::applied(ahead, early), Witness::applied(behind, late)];
                return Err(Failure::new("the cluster version is replicated", text).seen_in(both));
            }
        }
        Ok(())
    }

    /// An operator or a founder begins to raise the version.
    pub const fn attempt_began(&mut self) {
        self.attempts += 1;
    }

    /// An attempt has reported that it changed nothing.
    pub const fn attempt_was_refused(&mut self) {
        self.attempts -= 1;
    }

    /// Whether a member may refuse the previous release by now.
    pub const fn may_be_marked(&self) -> bool {
        self.attempts > 0
    }

    /// The previous release has refused the data directory of `node`.
    pub fn refused(&self, node: NodeId, why: &str) -> Result<(), Failure> {
        if self.may_be_marked() {
            return Ok(());
        }
        let text = format!("nobody has finished the upgrade, but the previous release refuses {node}: {why}");
        Err(Failure::new("a member can go back", text))
    }

    /// A release that supports versions up to `supported` has accepted the data directory of `node`.
    pub fn accepted(&self, node: NodeId, supported: u32) -> Result<(), Failure> {
        let Some(reached) = self.reached.get(&node).filter(|reached| **reached > supported) else {
            return Ok(());
        };
        let text = format!(
            "{node} has applied cluster version {reached}, but a release for {supported} opens its data"
        );
        Err(Failure::new("an older release refuses newer data", text))
    }
}

//! While a process runs, its commit index and applied index never decrease (§3.6, figure 3.1), and the applied index
//! never exceeds the commit index.

use std::collections::BTreeMap;

use raft::core::{Index, LogId, NodeId};

use crate::report::{Failure, Witness};

const RULE: &str = "monotonic indexes";

#[derive(Default, Clone, Copy)]
struct Progress {
    committed: Index,
    applied: Index,
}

/// The indexes of each running process.
#[derive(Default)]
pub struct MonotonicIndexes {
    nodes: BTreeMap<NodeId, Progress>,
}

impl MonotonicIndexes {
    /// Forgets both indexes: they are not stored on disk, so they may be lower after a restart.
    pub fn started(&mut self, node: NodeId) {
        self.nodes.remove(&node);
    }

    pub fn committed(&mut self, node: NodeId, last: LogId) -> Result<(), Failure> {
        let progress = self.nodes.entry(node).or_default();
        if last.index < progress.committed {
            let text = format!("{node} committed up to {}, and later only up to {last}", progress.committed);
            return Err(Failure::new(RULE, text).seen_in([Witness::committed(node, last.index)]));
        }
        progress.committed = last.index;
        Ok(())
    }

    pub fn applied(&mut self, node: NodeId, last: LogId) -> Result<(), Failure> {
        let progress = self.nodes.entry(node).or_default();
        let broken = |text| Err(Failure::new(RULE, text).seen_in([Witness::applied(node, last.index)]));
        if last.index < progress.applied {
            return broken(format!("{node} applied up to {}, and later only up to {last}", progress.applied));
        }
        progress.applied = last.index;
        // After a restart, a node may load a snapshot before it reports its first commit.
        if progress.committed != Index::ZERO && progress.applied > progress.committed {
            return broken(format!("{node} applied {last}, but committed only up to {}", progress.committed));
        }
        Ok(())
    }
}

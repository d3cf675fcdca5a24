//! The same three nodes with the simple interface: [`Node::call`] on the leader.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raft::core::{Member, NodeId};
use raft::machine::{Context, Machine, Node, Options};
use raft::node::Environment;
use serde::{Deserialize, Serialize};
use tokio::runtime::Runtime;

use crate::{in_memory, local_members, measure, options, runtime};

#[derive(Default, Clone, Serialize, Deserialize)]
struct Counter {
    value: u64,
}

impl Machine for Counter {
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, add: u64, _: &Context) -> u64 {
        self.value += add;
        self.value
    }
}

/// The leading node and its runtime. The followers run on threads of their own.
pub(crate) struct Cluster {
    runtime: Runtime,
    node: Arc<Node<Counter>>,
}

impl Cluster {
    pub(crate) fn in_memory() -> Self {
        let (members, environment) = in_memory();
        Self::of_three(Path::new(""), &members, environment)
    }

    pub(crate) fn on_real_files(dir: &Path) -> Self {
        Self::of_three(dir, &local_members(), Environment::real)
    }

    #[expect(clippy::disallowed_methods, reason = "each node has a thread of its own, as in a server")]
    fn of_three(
        dir: &Path,
        members: &BTreeMap<NodeId, Member>,
        environment: impl Fn() -> Environment,
    ) -> Self {
        let start = |id: u64| {
            let mut raft = options(id, dir, members);
            // The first node should lead.
            if id > 1 {
                raft.core.election_timeout_ticks *= 10;
                raft.core.failover_ticks = 100;
            }
            let options = Options { raft, timeout: Duration::from_secs(10) };
            Node::<Counter>::start_with(options, environment(), None)
        };
        for id in [2, 3] {
            let start = start(id);
            std::thread::spawn(move || {
                runtime().block_on(async { start.await.expect("the node starts").stopped().await })
            });
        }
        let runtime = runtime();
        let node = runtime.block_on(async {
            let node = start(1).await.expect("the node starts");
            let mut leadership = node.raft().leadership();
            leadership.wait_for(|now| now.established).await.expect("the node runs");
            node
        });
        Self { runtime, node: Arc::new(node) }
    }

    /// The time that `clients` clients need for `total` calls together.
    pub(crate) fn run(&self, clients: u64, total: u64) -> Duration {
        let node = Arc::clone(&self.node);
        measure(&self.runtime, clients, total, move || {
            let node = Arc::clone(&node);
            async move { _ = node.call(1).await.expect("the leader answers") }
        })
    }
}

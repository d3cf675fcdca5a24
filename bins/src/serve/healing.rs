//! Starts and runs a node, with `--self-healing` or without.

use std::sync::Arc;

use kv::server::{Guard, Healing, Lookout, Node, NodeError, NodeSetup, ReadMemberList};
use raft::lifecycle::Founding;
use raft::node::{Environment, StopReason};

use super::first_start;
use crate::cli::ServeArgs;
use crate::config::{ConfigError, NodeConfig};

/// Starts the nodes of this process. With self-healing, a removed member is followed by a new one.
pub(super) struct Starter {
    setup: NodeSetup,
    life: Life,
    lookout: Lookout,
}

enum Life {
    Healing(Healing),
    Guarded(Guard),
}

impl Starter {
    pub(super) fn new(
        (args, config): (&ServeArgs, &NodeConfig),
        founding: Founding,
        mut setup: NodeSetup,
        environment: Environment,
    ) -> Result<Self, ConfigError> {
        if !config.self_healing {
            let others = config.other_addresses();
            let life = Life::Guarded(Guard::new(&others, &setup, environment.clone()));
            let lookout = Lookout::new(None, &setup, environment).also_at(others);
            return Ok(Self { setup, life, lookout });
        }
        let Some(name) = config.name.clone().filter(|_| args.etcd.has_list()) else {
            let message = "--self-healing knows members by their names, so it needs --name, and --initial-cluster or \
                           --initial-cluster-file with all members";
            return Err(ConfigError::Value(message.to_owned()));
        };
        // A member does not need the list to start, but a mistake in it should show now.
        args.etcd.listed()?;
        let flags = args.etcd.clone();
        let list: ReadMemberList = Arc::new(move || flags.listed().map_err(|error| error.to_string()));
        // This also holds for the successor of a member.
        setup.raft.join = (args.join || args.etcd.is_existing()) && founding != Founding::Alone;
        let lookout = Lookout::new(Some(Arc::clone(&list)), &setup, environment.clone());
        let mut healing =
            Healing::new(name, list, &setup, environment).founding(founding, args.start.cluster());
        if let Some(restore) = first_start::restorer(args, config) {
            healing = healing.restoring(restore);
        }
        Ok(Self { setup, life: Life::Healing(healing), lookout })
    }

    pub(super) async fn start(&self) -> Result<Node, NodeError> {
        match &self.life {
            Life::Healing(healing) => healing.start(&self.setup).await,
            Life::Guarded(guard) => guard.start(&self.setup).await,
        }
    }

    /// Waits until the node stops by itself.
    pub(super) async fn stopped(&self, node: &Node) -> Arc<StopReason> {
        let stopped = async {
            match &self.life {
                Life::Healing(healing) => healing.run(node).await,
                Life::Guarded(guard) => guard.run(node).await,
            }
        };
        tokio::select! {
            biased;
            reason = stopped => reason,
            never = self.lookout.run(node) => match never {},
        }
    }

    /// Whether a node that has stopped by itself is to be started again.
    pub(super) async fn prepare_successor(&self, node: Node, reason: &StopReason) -> Result<bool, NodeError> {
        match (&self.life, reason) {
            (Life::Healing(healing), StopReason::Removed) => healing.set_aside(node).await,
            (Life::Guarded(guard), StopReason::Removed) => guard.confirm_removal(node).await.map(|()| false),
            _ => Ok(false),
        }
    }
}

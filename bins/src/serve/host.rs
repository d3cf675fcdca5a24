//! What `raftkv serve` does around each node that the supervisor starts.

use std::convert::Infallible;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use kv::internal::Host;
use kv::recovery::{DataDir, Plan};
use kv::server::{Lookout, Node};
use raft::clock::BoxFuture;
use raft::identity::ClusterId;
use raft::node::NodeOptions;
use raft::supervisor::StopCause;
use raft::why::Journal;
use tempfile::TempDir;

use super::backups::{self, Backups};
use super::root_password::{self, RootPassword};
use super::{MIB, observer, systemd};
use crate::cli::ServeArgs;
use crate::commands::recover::describe;
use crate::config::NodeConfig;
use crate::owner;

pub(super) struct Process<'a> {
    pub(super) args: &'a ServeArgs,
    pub(super) config: &'a NodeConfig,
    pub(super) backups: Option<Backups>,
    pub(super) root: Option<Arc<RootPassword>>,
    pub(super) lookout: Lookout,
    pub(super) dir_to_recover: DataDir,
    /// Has the temporary store of a recovery, if that is on another disk.
    pub(super) temporary_dir: Mutex<Option<TempDir>>,
    /// That of the last node.
    pub(super) journal: Mutex<Option<Journal>>,
}

impl Process<'_> {
    pub(super) async fn flush_journal(self) {
        if let Some(journal) = self.journal.into_inner().unwrap_or_else(PoisonError::into_inner) {
            journal.flush().await;
        }
    }

    fn explain_bootstrap(&self) {
        let listed = self.args.etcd.listed().unwrap_or_default();
        let names = listed.into_keys().zip(1..).map(|(name, id)| format!("{name} (n{id})"));
        tracing::info!(
            "forming a new cluster of {}: all must run, with the same --{} and without --initial-cluster-state existing, \
             and --listen-peer-urls must cover the listed URL",
            names.collect::<Vec<_>>().join(", "),
            self.args.etcd.list_flag()
        );
    }
}

impl Host for Process<'_> {
    fn dir_to_recover(&self) -> DataDir {
        self.dir_to_recover.clone()
    }

    fn check_permissions(&self) -> io::Result<()> {
        let dir = &self.config.data_dir;
        owner::expect_readable(dir).and_then(|()| owner::expect_writable(dir)).map_err(io::Error::other)
    }

    fn recovering(&self, plan: &Plan) {
        for (topic, text) in describe(plan) {
            tracing::warn!("recovering: {topic}: {text}");
        }
    }

    fn prepared(&self, options: &NodeOptions) {
        self.temporary_dir.lock().unwrap_or_else(PoisonError::into_inner).take();
        let config = self.config;
        if config.name.is_some() && !config.self_healing && !options.join && options.members.len() > 1 {
            self.explain_bootstrap();
        }
        tracing::info!(
            id = options.core.id.0,
            clients = %config.client_listen,
            peers = %config.peer_listen,
            data_dir = %config.data_dir.display(),
            memory_mib = config.memory.bytes / MIB,
            version = env!("CARGO_PKG_VERSION"),
            commit = crate::version::COMMIT,
            "starting"
        );
        config.placement.warn();
        config.memory.excess().inspect(|warning| tracing::warn!("{warning}"));
    }

    fn started(&self, node: &Node) {
        let config = self.config;
        node.raft().set_priority(config.placement.priority);
        config.placement.zone.iter().for_each(|zone| node.set_zone(zone.clone()));
        raft::internal::spawn(node.raft().search_for_members(config.seeds.clone()));
        let cluster = ClusterId(node.raft().cluster().unwrap_or_default());
        tracing::info!(id = node.raft().id().0, %cluster, "running");
        node.set_wall_clock(|| jiff::Timestamp::now().as_millisecond().max(0).cast_unsigned());
        let journal = observer::keep_journal(node, config.data_dir.clone());
        *self.journal.lock().unwrap_or_else(PoisonError::into_inner) = Some(journal);
    }

    fn serve<'a>(&'a self, node: &'a Node) -> BoxFuture<'a, Infallible> {
        Box::pin(async move {
            tokio::select! {
                biased;
                never = self.lookout.run(node) => never,
                never = backups::run(self.backups.as_ref(), node) => never,
                never = root_password::run(self.root.as_deref(), node) => never,
                never = systemd::notify_when_ready(node) => never,
            }
        })
    }

    fn stopping(&self, cause: StopCause) {
        if cause == StopCause::Requested {
            tracing::info!("shutting down");
        }
    }
}

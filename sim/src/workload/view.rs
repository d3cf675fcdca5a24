//! Direct access to a running node of the key-value store.

use std::any::Any;

use kv::command::Response;
use kv::server::UpgradeError;
use kv::state_machine::KvReader;
use kv::version::ClusterVersion;
use kv::watch::WatchHub;
use raft::clock::BoxFuture;
use raft::core::{Index, LogId};
use raft::node::RaftHandle;
use tokio::sync::{mpsc, oneshot};

use crate::app::View;
use crate::app::admin::Admin;
use crate::context::RunContext;
use crate::random::Random;

/// A request to finish an upgrade, which receives the result.
pub type FinishRequest = oneshot::Sender<Result<ClusterVersion, UpgradeError>>;

/// The newest cluster version of the release from which a run upgrades.
pub(crate) fn previous_release(context: &RunContext) -> ClusterVersion {
    let is_recent =
        !context.releases.steps().is_empty() && Random::stream(context.seed, "previous release").chance(500);
    if is_recent { ClusterVersion::V3 } else { ClusterVersion::OLDEST }
}

/// Direct access to a running node of the key-value store.
pub struct KvView {
    /// Its state.
    pub reader: KvReader,
    pub watches: WatchHub,
    /// Its budget for clients.
    pub memory: std::sync::Arc<kv::server::memory::Memory>,
    /// Its consensus.
    pub raft: RaftHandle<Response>,
    /// Takes requests to finish an upgrade. The previous release has none.
    pub finish: Option<mpsc::UnboundedSender<FinishRequest>>,
}

impl KvView {
    /// The view of a node in a run of the key-value store.
    pub fn of(view: &dyn View) -> &Self {
        let Some(view) = view.as_any().downcast_ref() else { panic!("a node of another app") };
        view
    }
}

impl View for KvView {
    fn applied(&self) -> LogId {
        self.reader.applied()
    }

    fn awaits_repair(&self) -> bool {
        self.reader.value_stats().damaged_values > 0
    }

    fn understands_urls(&self, context: &RunContext) -> bool {
        self.runs_current_release() || previous_release(context) >= ClusterVersion::V3
    }

    fn runs_current_release(&self) -> bool {
        self.finish.is_some()
    }

    fn finish_upgrade<'a>(&'a self, context: &'a RunContext) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let Some(requests) = &self.finish else { return false };
            context.invariants.rules().cluster_versions.attempt_began();
            let ((answer, answered), node) = (oneshot::channel(), self.raft.id());
            // If the process has ended, there is no answer.
            let _ = requests.send(answer);
            let Ok(result) = answered.await else { return false };
            if matches!(result, Err(UpgradeError::Refused { .. } | UpgradeError::NotNow(_))) {
                context.invariants.rules().cluster_versions.attempt_was_refused();
            }
            context.note(&match &result {
                Ok(version) => format!("{node} has finished the upgrade to cluster version {version}"),
                Err(error) => format!("{node} has not finished the upgrade: {error}"),
            });
            result.is_ok()
        })
    }

    fn state_hash(&self) -> (Index, u64) {
        self.reader.state_hash()
    }

    fn audit(&self) -> Result<(Index, u64), String> {
        self.reader.audit().map_err(|error| error.to_string())
    }

    fn raft(&self) -> &dyn Admin {
        &self.raft
    }

    fn as_any(&self) -> &dyn Any {
        self
    }
}

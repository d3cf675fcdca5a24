//! Direct access to a running node of the key-value store.

use std::any::Any;

use kv::command::Response;
use kv::server::UpgradeError;
use kv::state_machine::KvReader;
use kv::version::ClusterVersion;
use kv::watch::WatchHub;
use raft::core::{Index, LogId};
use raft::node::RaftHandle;
use tokio::sync::{mpsc, oneshot};

use crate::app::View;
use crate::app::admin::Admin;

/// A request to finish an upgrade, which receives the result.
pub type FinishRequest = oneshot::Sender<Result<ClusterVersion, UpgradeError>>;

/// Direct access to a running node of the key-value store.
pub struct KvView {
    /// Its state.
    pub reader: KvReader,
    pub watches: WatchHub,
    /// Its consensus.
    pub raft: RaftHandle<Response>,
    /// Takes requests to finish an upgrade. The previous release has none.
    pub finish: Option<mpsc::UnboundedSender<FinishRequest>>,
}

impl View for KvView {
    fn applied(&self) -> LogId {
        self.reader.applied()
    }

    fn runs_current_release(&self) -> bool {
        self.finish.is_some()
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

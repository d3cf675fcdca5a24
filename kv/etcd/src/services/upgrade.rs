//! raftkv's own service beside etcd's: reports the release, and finishes an upgrade.

use std::sync::OnceLock;

use kv::server::{Api, UpgradeError};
use kv::version::{ClusterVersion, RELEASE};
use tonic::{Request, Response, Status};

use crate::messages::header::cluster_id;
use crate::proto::raftkvpb::{
    FinishRequest, FinishResponse, ReleaseRequest, ReleaseResponse, upgrade_server,
};

static COMMIT: OnceLock<&'static str> = OnceLock::new();

/// Sets the commit that this program was built from, for status reports and metrics. Only the first call counts.
pub fn set_commit(commit: &'static str) {
    COMMIT.get_or_init(|| commit);
}

pub(crate) fn commit() -> &'static str {
    COMMIT.get().unwrap_or(&"unknown")
}

pub(crate) struct Upgrade(pub(crate) Api);

#[tonic::async_trait]
impl upgrade_server::Upgrade for Upgrade {
    async fn release(&self, _: Request<ReleaseRequest>) -> Result<Response<ReleaseResponse>, Status> {
        Ok(Response::new(ReleaseResponse {
            release: RELEASE.to_owned(),
            commit: commit().to_owned(),
            cluster_version: self.0.cluster().cluster_version().map_or(0, ClusterVersion::get),
            cluster_version_min: ClusterVersion::OLDEST.get(),
            cluster_version_max: ClusterVersion::NEWEST.get(),
            cluster_id: Some(self.0.monitor().member_state().cluster)
                .filter(|id| *id != 0)
                .map_or(0, cluster_id),
        }))
    }

    async fn finish(&self, _: Request<FinishRequest>) -> Result<Response<FinishResponse>, Status> {
        let api = self.0.clone();
        // A task of its own, so that a client that goes away does not leave the members half marked.
        match tokio::spawn(async move { kv::internal::finish_upgrade_for_caller(&api).await }).await {
            Ok(Ok(version)) => Ok(Response::new(FinishResponse { cluster_version: version.get() })),
            Ok(Err(error @ UpgradeError::Interrupted(_))) => Err(Status::aborted(error.to_string())),
            Ok(Err(error)) => Err(Status::failed_precondition(error.to_string())),
            Err(error) => Err(Status::aborted(error.to_string())),
        }
    }
}

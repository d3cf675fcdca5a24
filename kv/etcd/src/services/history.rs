//! raftkv's own service beside etcd's: finds the revision of a time.

use kv::server::Api;
use kv::version::ClusterVersion;
use tonic::{Request, Response, Status};

use crate::messages::error::status;
use crate::proto::raftkvpb::{RevisionAtRequest, RevisionAtResponse, history_server};

pub(crate) struct History(pub(crate) Api);

#[tonic::async_trait]
impl history_server::History for History {
    async fn revision_at(
        &self,
        request: Request<RevisionAtRequest>,
    ) -> Result<Response<RevisionAtResponse>, Status> {
        let timeline = self.0.monitor().timeline().await.map_err(|error| status(&error))?;
        let version = self.0.cluster().cluster_version().unwrap_or_default();
        let allowed = version.require(ClusterVersion::V3, "the time of a revision");
        allowed.map_err(|error| Status::failed_precondition(error.to_string()))?;
        let found = timeline.at(request.get_ref().unix_ms);
        Ok(Response::new(RevisionAtResponse {
            revision: found.map_or(0, |mark| mark.revision),
            unix_ms: found.or_else(|| timeline.first()).map_or(0, |mark| mark.unix_ms),
        }))
    }
}

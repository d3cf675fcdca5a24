//! Asks the leader for the health of all members.

use std::time::Duration;

use etcd::proto::raftkvpb::CollectHealthRequest;
use etcd::proto::raftkvpb::health_reports_client::HealthReportsClient;
use kv::internal::cluster_health::Reports;
use kv::internal::health::Health;
use raft::core::NodeId;
use tonic::Code;

use crate::cli::GlobalArgs;
use crate::commands::login::channel;

/// The leader waits this long for a member that does not answer, unless its election timeout is longer.
const COLLECTION_TIME: Duration = Duration::from_secs(1);

/// Returns `None` if the member at `endpoint` collects no reports, as releases before 0.4.0 and servers without etcd's API.
pub(crate) async fn reports(endpoint: &str, global: &GlobalArgs) -> Option<Reports> {
    let timeout = global.timeout.saturating_add(COLLECTION_TIME);
    let mut client = HealthReportsClient::new(channel(global, endpoint, timeout).ok()?);
    let reports = match client.collect(CollectHealthRequest {}).await {
        Ok(response) => response.into_inner().reports,
        // It knows the call, but is too slow or too busy. So the health of all members is unknown.
        Err(error)
            if [Code::Cancelled, Code::DeadlineExceeded, Code::ResourceExhausted].contains(&error.code()) =>
        {
            Vec::new()
        }
        Err(_) => return None,
    };
    Some(reports.into_iter().map(|it| (NodeId(it.member), Health::from_names(it.obstacles))).collect())
}

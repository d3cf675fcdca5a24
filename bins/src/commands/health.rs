//! Asks for the health of all members.

use std::time::Duration;

use etcd::proto::raftkvpb::CollectHealthRequest;
use etcd::proto::raftkvpb::health_reports_client::HealthReportsClient;
use kv::internal::cluster_health::Reports;
use kv::internal::health::Health;
use raft::core::NodeId;
use tonic::Code;

use crate::cli::GlobalArgs;
use crate::commands::login::channel;

/// The collecting member waits this long for a member that does not answer, unless its election timeout is longer.
const COLLECTION_TIME: Duration = Duration::from_secs(1);

/// The reports of the first member whose release collects them. Name the leader first, because it reaches the most members.
///
/// Returns `None` if no member's release does, and no reports if the collection has failed.
pub(crate) async fn reports(endpoints: &[String], global: &GlobalArgs) -> Option<Reports> {
    let timeout = global.timeout.saturating_add(COLLECTION_TIME);
    let mut unavailable = 0;
    for endpoint in endpoints {
        let mut client = HealthReportsClient::new(channel(global, endpoint, timeout).ok()?);
        match client.collect(CollectHealthRequest {}).await.map_err(|error| error.code()) {
            // That member is still starting.
            Ok(response) if response.get_ref().reports.is_empty() => unavailable += 1,
            Ok(response) => {
                let reports = response.into_inner().reports.into_iter();
                return Some(
                    reports.map(|it| (NodeId(it.member), Health::from_names(it.obstacles))).collect(),
                );
            }
            // It knows the call, but is too slow or too busy. So the health of all members is unknown.
            Err(Code::Cancelled | Code::DeadlineExceeded | Code::ResourceExhausted) => {
                return Some(Reports::new());
            }
            // It has just stopped.
            Err(Code::Unavailable) => unavailable += 1,
            // It runs a release before 0.4.0, or lacks etcd's API.
            Err(_) => {}
        }
    }
    (unavailable > 0 && unavailable == endpoints.len()).then(Reports::new)
}

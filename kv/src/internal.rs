//! What only the other crates of raftkv need. It is not offered to other programs, and can change in any release.

use std::io;
use std::sync::Arc;

pub use crate::backup::space::state_bytes;
use bytes::Bytes;
pub use kv_client::internal::{change_check, cluster_health, health};

use crate::Sequel;
use crate::auth::Auth;
use crate::command::{Caller, Operation, Refusal};
pub use crate::recovery::scratch::temporary_store_bytes;
pub use crate::server::program::{Host, preflight, supervise};
pub use crate::server::service::follow::{
    AskError, ProposeError, Recipient, ask_agent, compacts_automatically, expect_users_of_source,
    note_comparison, propose_step, set_source_needs_login,
};
pub use crate::server::service::health::{
    does_node_run, full_silent_members, health_reports, is_stranded, own_health, replacement_obstacle,
    set_follower_health, until_stranded, waits_to_be_added, why_no_promotion,
};
use crate::server::{Api, UpgradeError, Watch, WatchEnd};
use crate::state_machine::KvReader;
use crate::store::{MemoryDisk, StoreError};
use crate::version::ClusterVersion;
pub use crate::watch::large::{LargeRevision, PartError, Report, RevisionParts};
pub use crate::watch::parts::Encode;

/// The highest limit on the size of a request that an operator can choose.
pub const REQUEST_BYTES_CEILING: u64 = 8 << 20;

/// Like [`Watch::next`], but it does not read a large revision.
pub fn next_report(watch: &mut Watch) -> impl Future<Output = Result<Report, WatchEnd>> {
    watch.next_report()
}

/// Runs the first pass over the large revision that `watch` has just reported. Its events then count as returned. No part of the
/// second pass is larger than `part_bytes_max`, unless it has a single event.
pub fn measure(
    watch: &mut Watch,
    large: LargeRevision,
    encode: Encode,
    part_bytes_max: usize,
) -> impl Future<Output = Result<RevisionParts, WatchEnd>> {
    watch.measure(large, encode, part_bytes_max)
}

/// Like [`Node::finish_upgrade`](crate::server::Node::finish_upgrade), for the caller of `api`, who needs the role `root`.
///
/// # Errors
/// See [`UpgradeError`].
pub async fn finish_upgrade_for_caller(api: &Api) -> Result<ClusterVersion, UpgradeError> {
    api.service.finish_upgrade(api.caller()).await
}

/// Gives the users that were imported from etcd the revision that they have there.
pub fn set_reported_revision(auth: &mut Arc<Auth>, revision: u64) {
    if !raft::mutant!("users-recounted") {
        Arc::make_mut(auth).set_reported_revision(revision);
    }
}

/// The same users and roles, with `root` among them, and authentication enabled. `secret` signs the tokens.
#[must_use]
pub fn with_authentication(auth: &Auth, secret: Bytes) -> Auth {
    auth.clone().enabled(secret)
}

/// Like [`Sequel::operate`], and returns why the operation was refused.
///
/// # Errors
/// The store in memory has failed.
pub fn operate_in_sequel(
    sequel: &mut Sequel,
    caller: &Caller,
    operation: Operation,
) -> Result<Option<Refusal>, StoreError> {
    sequel.operate_or_refuse(caller, operation)
}

/// Whether the cluster's source got each write for the way back, so that it may have later ones than the plan keeps.
#[must_use]
pub const fn had_way_back(plan: &crate::recovery::Plan) -> bool {
    plan.had_way_back
}

/// Makes stores in memory take space on a simulated disk. `meter` is told their size before they grow, and after one is removed. If it
/// fails, so does the write.
pub fn meter_stores(stores: &MemoryDisk, meter: impl Fn(u64) -> io::Result<()> + Send + 'static) {
    stores.set_meter(Box::new(meter));
}

/// The disk space for the large responses that the sessions keep.
#[must_use]
pub fn kept_response_bytes(reader: &KvReader) -> u64 {
    reader.bytes_of_responses()
}

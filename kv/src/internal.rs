//! What only the other crates of raftkv need. It is not offered to other programs, and can change in any release.

use std::io;
use std::sync::Arc;

pub use kv_client::internal::{change_check, cluster_health, health};

use crate::auth::Auth;
pub use crate::recovery::scratch::temporary_store_bytes;
pub use crate::server::program::{Host, preflight, supervise};
pub use crate::server::service::health::{
    healing_obstacle, health_reports, is_stranded, own_health, set_follower_health, until_stranded,
    why_no_promotion,
};
use crate::server::{Watch, WatchEnd};
use crate::state_machine::KvReader;
use crate::store::MemoryDisk;
pub use crate::watch::large::{LargeRevision, PartError, Report, RevisionParts};
pub use crate::watch::parts::Encode;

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

/// Gives the users that were imported from etcd the revision that they have there.
pub fn set_reported_revision(auth: &mut Arc<Auth>, revision: u64) {
    if !raft::mutant!("users-recounted") {
        Arc::make_mut(auth).set_reported_revision(revision);
    }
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

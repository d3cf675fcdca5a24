//! What only the other crates of raftkv need. It is not offered to other programs, and can change in any release.

use tokio::task::JoinHandle;

use crate::clock::BoxFuture;
pub use crate::disk::bad_sectors::is_caused_by_process;
pub use crate::disk::pinned::DirReplaced;
pub use crate::disk::real::quota_as_full;
pub use crate::healing::healer::voter_target;
pub use crate::history::{damaged_outlines, is_outline_foreign};
pub use crate::machine::encoding::{ValueError, encode_intact, is_same_value};
pub use crate::machine::node::typed_node;
pub use crate::node::disk_health::DiskHealth;
pub use crate::node::election_hold::ElectionHold;
pub use crate::node::handle::{
    disk_health, is_own_address, is_ping_answered, join_requested, propose_compaction, propose_rewriting,
    set_can_lead, set_unfit_to_lead, spare_space, stranded,
};
pub use crate::node::start::full_disk::start_when_space_allows;
pub use crate::node::start::owner::is_foreign_store;
pub use crate::node::storage::spare_space::{ReservedSpace, Shortage, SpareSpace};
pub use crate::outdated_log::{OutdatedLog, find_outdated_log, inspect_member_log};
pub use crate::recovery::plan::loses_log_end;
pub use crate::snapshot::backup::is_operators_file;
pub use crate::steps::*;
pub use crate::supervisor::VoterTarget;
pub use crate::wal::inspect::damaged_trailer;

/// The disk space that a store is going to need, beyond what its files have now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpaceNeeds {
    /// What checkpoints have yet to write of the entries that are applied.
    pub checkpoint_bytes: u64,
    /// The part of that which the running checkpoint has yet to write.
    pub running_bytes: u64,
    /// The *cleanup reserve*: what it takes to delete any part of the data, and then to free its space.
    pub cleanup_bytes: u64,
    /// What a snapshot writes to link the store's files, besides the state itself.
    pub link_bytes: u64,
    /// Whether the cleanup is copying the store, and so is using that reserve. It is set from the second step of a copy until
    /// the old store is removed.
    pub is_copying: bool,
}

/// Like `tokio::spawn`, at the cost of one more allocation. Use it unless a task is spawned for each cheap request.
///
/// tokio compiles some hundred functions for each type of future that is spawned. All boxed futures with the same output share them.
#[track_caller]
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    let task: BoxFuture<'static, T> = Box::pin(task);
    tokio::spawn(task)
}

/// Makes this thread decode deep values by itself. It is for a runtime that forbids other threads.
pub fn assume_large_stack() {
    crate::blocking::HAS_LARGE_STACK.set(true);
}

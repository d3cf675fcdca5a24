//! What a server does by itself. Each task ends with its server.

pub(super) mod announce;
pub(super) mod cluster_time;
pub(super) mod compaction;
mod lease_checkpoints;
pub(super) mod lease_expiry;
pub(super) mod new_members;
pub(super) mod rights_gate;
mod scrub;
mod snapshot_scrub;
pub(super) mod time_marks;
pub(super) mod value_repair;
pub(super) mod value_requests;
mod value_search;

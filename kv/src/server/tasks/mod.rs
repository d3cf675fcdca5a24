//! What a server does by itself. Each task ends with its server.

pub(super) mod announce;
pub(super) mod cluster_time;
pub(super) mod compaction;
mod lease_checkpoints;
pub(super) mod lease_expiry;
pub(super) mod new_members;
pub(super) mod rights_gate;
pub(super) mod time_marks;

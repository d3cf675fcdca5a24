//! Inspecting backups, and restoring a new cluster from one.
//!
//! A backup is a snapshot file of a live cluster, as any member writes it. It holds the state at one log entry and
//! includes everything that was acknowledged before the backup was requested. Checksums cover every byte, and no other
//! file is needed. Backups of all earlier releases can be inspected and restored.
//!
//! Restoring creates the data directory of one member of a *new* cluster:
//!
//! - **Keys and cluster time** are restored unchanged.
//! - **The revision** continues from the backup's, by default after a jump. Clients of the lost cluster may have seen
//!   revisions newer than the backup. Those revisions must not be used again, or a compare with one of them could hold
//!   by accident. After a jump, older revisions count as compacted, so that clients notice it and read the keys again.
//! - **Leases** are restored with their keys, and have their full time to live again.
//! - **Users and roles** are restored, and whether authentication is enabled.
//! - **Alarms** are dropped.
//! - **Lost values** are in a backup only by their keys and revisions. Restoring deletes these keys, if the caller accepts that.
//! - **The cluster version** is the newest of this release.
//! - **Sessions** are dropped. A session promises that each of its commands is done exactly once, but the restored
//!   cluster lacks the commands that came after the backup. Its clients get the error that their session has expired,
//!   so they know that they must check what was done.
//! - **The cluster's id, its members and their disks' incarnations** are new. The members form the new cluster at their
//!   first start, and only with members that were restored from the same file.

#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing))]

mod error;
mod first_state;
mod hash;
mod losses;
mod new_member;
pub(crate) mod space;
mod state;
mod summary;

pub use crate::store::StoreError;
pub use error::BackupError;
pub(crate) use first_state::FirstState;
#[doc(hidden)]
pub use hash::etcd_hash;
pub use losses::DamagedVersion;
#[doc(hidden)]
pub use new_member::restore_database;
pub use new_member::{check_data_dir, restore, restore_despite_loss, restore_state};
pub use space::check_space;
pub use state::{State, Version, Versions, read, read_whole};
pub use summary::{Backup, Contents, inspect, inspect_despite_loss, visit, visit_despite_loss};

/// By how much restoring raises the revision, by default: more than any cluster writes between two backups.
///
/// It is too little if the cluster has jumped since the backup, as after an earlier restore. A backup cannot show that.
pub const REVISION_BUMP: u64 = 1_000_000_000;

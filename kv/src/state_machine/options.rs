//! The settings of a state machine.

use std::path::PathBuf;

use super::SessionLimits;
use crate::store::StoreKind;

/// A step of this size takes a few milliseconds.
pub(super) const STEP_BYTES: usize = 1 << 20;

/// Creating a store takes as long as writing a few megabytes.
const DEAD_BYTES_MIN: u64 = 16 << 20;

/// Options for opening a [`KvStateMachine`](super::KvStateMachine).
#[derive(Clone)]
pub struct KvOptions {
    /// The store directory on the [`Disk`](raft::disk::Disk). It holds the file that names the store in use.
    pub dir: PathBuf,
    /// The storage engine.
    pub store: StoreKind,
    /// The limits on sessions. They must be the same on every node of a cluster.
    pub sessions: SessionLimits,
    /// How much of a checkpoint, a snapshot, an installation or a cleanup is done in one step. A value file has the size
    /// of eight steps.
    pub step_bytes: usize,
    /// When this much of the store can be removed, and at least half of it, the rest is copied to a new one. The index is saved
    /// for the next start only after the store has grown by four times as much.
    pub dead_bytes_min: u64,
}

impl KvOptions {
    /// The default options for a store in this directory.
    #[must_use]
    pub fn new(dir: impl Into<PathBuf>, store: StoreKind) -> Self {
        Self {
            dir: dir.into(),
            store,
            sessions: SessionLimits::default(),
            step_bytes: STEP_BYTES,
            dead_bytes_min: DEAD_BYTES_MIN,
        }
    }
}

//! What a node knows about its own disk. The event loop publishes it on each tick, so that a health check reads it without waiting.

use std::sync::{Arc, Mutex, PoisonError};

use crate::core::{Raft, ReadyNumber, Space};

/// The state of a node's disk at its last tick.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskHealth {
    /// Whether its free space is sufficient.
    pub space: Space,
    /// Whether the oldest write to the log has taken an election timeout.
    pub is_stalled: bool,
    /// Whether the log lacks entries that the node may have acknowledged.
    pub is_log_damaged: bool,
}

/// The published value. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct SharedDiskHealth(Arc<Mutex<DiskHealth>>);

impl SharedDiskHealth {
    pub(crate) fn get(&self) -> DiskHealth {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The event loop's side.
pub(super) struct DiskMonitor {
    published: SharedDiskHealth,
    stall_ticks: u32,
    oldest_write: Option<ReadyNumber>,
    /// For how long that write has been the oldest. Ticks do not pass while the process is paused, so a pause is no stall.
    oldest_write_ticks: u32,
}

impl DiskMonitor {
    pub(super) fn new(published: SharedDiskHealth, stall_ticks: u32) -> Self {
        Self { published, stall_ticks, oldest_write: None, oldest_write_ticks: 0 }
    }

    pub(super) fn tick(&mut self, raft: &Raft, oldest_write: Option<ReadyNumber>) {
        if oldest_write.is_some() && oldest_write == self.oldest_write {
            self.oldest_write_ticks = self.oldest_write_ticks.saturating_add(1);
        } else {
            self.oldest_write = oldest_write;
            self.oldest_write_ticks = 0;
        }
        *self.published.0.lock().unwrap_or_else(PoisonError::into_inner) = DiskHealth {
            space: raft.space(),
            is_stalled: self.oldest_write_ticks >= self.stall_ticks,
            is_log_damaged: raft.is_damaged(),
        };
    }
}

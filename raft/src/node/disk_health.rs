//! What a node knows about its own disk. The event loop publishes it on each tick, so that a health check reads it without waiting.

use std::sync::{Arc, Mutex, PoisonError};

use crate::core::{Index, Raft, ReadyNumber, Space};

/// The state of a node's disk at its last tick.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskHealth {
    /// Whether its free space is sufficient.
    pub space: Space,
    /// Whether `space` says nothing yet, because the node has just started, or catches up with data that might not fit.
    pub is_unmeasured: bool,
    /// Whether the oldest write to the log, or a small job such as a probe of the idle disk, has taken an election timeout.
    pub is_stalled: bool,
    /// Whether the state machine has had committed entries for that long, and has applied none of them.
    pub is_apply_stalled: bool,
    /// Whether the log lacks entries that the node may have acknowledged.
    pub is_log_damaged: bool,
}

/// The published value. Clones share it.
#[derive(Clone)]
pub(crate) struct SharedDiskHealth(Arc<Mutex<DiskHealth>>);

impl Default for SharedDiskHealth {
    /// That of a node before its first tick.
    fn default() -> Self {
        let is_unmeasured = !crate::mutant!("unmeasured-start-is-spare");
        Self(Arc::new(Mutex::new(DiskHealth { is_unmeasured, ..DiskHealth::default() })))
    }
}

impl SharedDiskHealth {
    pub(crate) fn get(&self) -> DiskHealth {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Counts for how long the same thing is awaited. Ticks do not pass while the process is paused, so a pause is no stall.
struct Wait<T> {
    awaited: Option<T>,
    ticks: u32,
}

impl<T: PartialEq> Wait<T> {
    const NONE: Self = Self { awaited: None, ticks: 0 };

    /// Returns the length of the wait in ticks.
    fn tick(&mut self, awaited: Option<T>) -> u32 {
        if awaited.is_some() && awaited == self.awaited {
            self.ticks = self.ticks.saturating_add(1);
        } else {
            *self = Self { awaited, ticks: 0 };
        }
        self.ticks
    }
}

/// The event loop's side.
pub(super) struct DiskMonitor {
    published: SharedDiskHealth,
    stall_ticks: u32,
    write: Wait<ReadyNumber>,
    small_job: Wait<u64>,
    apply: Wait<Index>,
    /// The core takes the disk for ample until then.
    awaits_first_measurement: bool,
}

impl DiskMonitor {
    pub(super) fn new(published: SharedDiskHealth, stall_ticks: u32) -> Self {
        Self {
            published,
            stall_ticks,
            write: Wait::NONE,
            small_job: Wait::NONE,
            apply: Wait::NONE,
            awaits_first_measurement: true,
        }
    }

    /// Publishes a change between two ticks.
    pub(super) fn publish_space(&self, raft: &Raft) {
        let mut published = self.published.0.lock().unwrap_or_else(PoisonError::into_inner);
        published.space = raft.space();
        published.is_unmeasured = self.is_unmeasured(raft);
    }

    fn is_unmeasured(&self, raft: &Raft) -> bool {
        raft.is_unmeasured()
            || (self.awaits_first_measurement && !crate::mutant!("unmeasured-start-is-spare"))
    }

    pub(super) fn tick(
        &mut self,
        raft: &Raft,
        oldest_write: Option<ReadyNumber>,
        small_job: Option<u64>,
        awaits_first_measurement: bool,
    ) {
        self.awaits_first_measurement = awaits_first_measurement;
        let waited_ticks = self.write.tick(oldest_write).max(self.small_job.tick(small_job));
        *self.published.0.lock().unwrap_or_else(PoisonError::into_inner) = DiskHealth {
            space: raft.space(),
            is_unmeasured: self.is_unmeasured(raft),
            is_stalled: waited_ticks >= self.stall_ticks,
            is_apply_stalled: self.apply.tick(raft.next_to_apply()) >= self.stall_ticks,
            is_log_damaged: raft.is_damaged(),
        };
    }
}

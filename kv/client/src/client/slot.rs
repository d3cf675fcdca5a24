//! What a client knows about one address: its connection, and whether the node answers.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use raft::clock::Monotonic;

use super::connection::{Connection, NotOpened};

/// The connection to one address. The lock is held while it is opened, so that concurrent requests share it.
#[derive(Default)]
pub(super) struct Slot {
    pub(super) state: tokio::sync::Mutex<SlotState>,
    /// Grows whenever bytes arrive from the address.
    pub(super) reads: Arc<AtomicU64>,
    /// The start of the oldest attempt that was cancelled while the node was silent, and `reads` at that time.
    cancelled: Mutex<Option<(Monotonic, u64)>>,
}

#[derive(Default)]
pub(super) struct SlotState {
    pub(super) connection: Option<Connection>,
    pub(super) used_at: Monotonic,
    /// When the last attempt to connect failed, and why.
    pub(super) failed: Option<(Monotonic, NotOpened)>,
}

impl SlotState {
    /// The connection if it is usable. Marks it as used.
    pub(super) fn usable(&mut self, now: Monotonic, idle_max: Duration) -> Option<Connection> {
        let idle = now.since(self.used_at) > idle_max;
        self.used_at = now;
        self.connection.take_if(|connection| idle || connection.is_closed());
        self.connection.clone()
    }
}

impl Slot {
    fn cancelled(&self) -> MutexGuard<'_, Option<(Monotonic, u64)>> {
        self.cancelled.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the start of an attempt, in case its caller cancels it.
    pub(super) fn cancellable(&self, now: Monotonic) -> Cancellable<'_> {
        Cancellable { slot: self, begun: Some((now, self.reads.load(Ordering::Relaxed))) }
    }

    /// Whether a cancelled attempt would have timed out by now. Then the connection is given up. Without this, callers that
    /// always cancel before the timeout would never leave a silent node.
    pub(super) fn is_overdue(&self, now: Monotonic, timeout: Duration) -> bool {
        let mut cancelled = self.cancelled();
        cancelled.take_if(|(_, reads)| *reads != self.reads.load(Ordering::Relaxed));
        let is_overdue = cancelled.take_if(|(begun, _)| now.since(*begun) >= timeout).is_some();
        if is_overdue && let Ok(mut state) = self.state.try_lock() {
            state.connection = None;
        }
        is_overdue
    }
}

/// A running attempt. It counts as cancelled if it is dropped before it is [complete](Self::complete).
pub(super) struct Cancellable<'a> {
    slot: &'a Slot,
    begun: Option<(Monotonic, u64)>,
}

impl Cancellable<'_> {
    pub(super) fn complete(mut self) {
        self.begun = None;
    }
}

impl Drop for Cancellable<'_> {
    fn drop(&mut self) {
        if let Some(begun) = self.begun {
            self.slot.cancelled().get_or_insert(begun);
        }
    }
}

//! Decides what to do while an entry waits for a repair of the store
//! ([`StateMachine::is_blocked`](crate::state_machine::StateMachine::is_blocked)).
//!
//! The entry is tried again and again. The repair may be impossible, because the other members have applied the entry and
//! compacted what it needs. So after a while the node also asks for their snapshot. Its store stays in use until that is installed.

/// Ticks between two attempts.
const RETRY_TICKS: u32 = 5;
/// How long an entry waits before a snapshot is asked for. A repair takes milliseconds, unless a member does not answer.
const PATIENCE_TICKS: u32 = 500;

/// An entry that waits.
#[derive(Default)]
pub(super) struct Blocked {
    ticks: u32,
    /// Whether the worker has an attempt that it has not reported on.
    is_trying: bool,
}

/// What is due at a tick.
#[derive(Clone, Copy, Default)]
pub(crate) struct Unblocking {
    /// No attempt is running, and the next one is due.
    pub(crate) may_retry: bool,
    pub(crate) wants_snapshot: bool,
    /// The patience has run out at this tick.
    pub(crate) is_overdue: bool,
}

impl Blocked {
    pub(super) fn tick(&mut self) -> Unblocking {
        self.ticks = self.ticks.saturating_add(1);
        let may_retry = !self.is_trying && self.ticks.is_multiple_of(RETRY_TICKS);
        self.is_trying |= may_retry;
        Unblocking {
            may_retry,
            wants_snapshot: self.ticks >= PATIENCE_TICKS && !crate::mutant!("blocked-for-ever"),
            is_overdue: self.ticks == PATIENCE_TICKS,
        }
    }

    /// An attempt has failed.
    pub(super) fn tried(&mut self) {
        self.is_trying = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_that_waits_too_long_asks_for_a_snapshot() {
        let mut blocked = Blocked::default();
        assert!((1..PATIENCE_TICKS).all(|_| !blocked.tick().wants_snapshot));
        assert!(blocked.tick().wants_snapshot && blocked.tick().wants_snapshot);
    }
}

//! What was really wrong in a run, and when. The nodes cannot read this: it is the truth against which their
//! [explanations](raft::why) are graded.

use std::ops::RangeInclusive;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::env::time::VirtualTime;

/// A segment or a write that takes this long counts as a fault: half of the shortest election timeout.
pub(crate) const LATE_NS: u64 = 20_000_000;

/// A state of a node or of a directed link. Nodes are numbered from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Condition {
    /// From a kill or power loss until the next process is ready.
    Crashed(u8),
    /// From the request until the next process is ready.
    ShutDown(u8),
    /// From the end of a process whose disk failed until the next one is ready.
    DiskFailed(u8),
    Paused(u8),
    ClockFrozen(u8),
    SlowDisk(u8),
    FullDisk(u8),
    /// From a start or a snapshot until the node next applies something.
    Loading(u8),
    /// From a commit until the node has applied it, if that took an election timeout or more.
    Behind(u8),
    /// Its own newest configuration does not have it as a voter.
    NoVoter(u8),
    /// It begins a transfer of the leadership.
    Transfers(u8),
    Cut(u8, u8),
    /// A segment is late, or connections are reset.
    Disturbed(u8, u8),
    /// No fault: the node leads in this term.
    Leads(u8, u64),
}

/// The conditions of one run, with their times. Clones share their state.
#[derive(Clone)]
pub(crate) struct FaultLog {
    time: VirtualTime,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    open: Vec<(Condition, u64)>,
    ended: Vec<(Condition, RangeInclusive<u64>)>,
}

impl FaultLog {
    pub(crate) fn new(time: VirtualTime) -> Self {
        Self { time, state: Arc::default() }
    }

    /// Begins or ends a condition.
    pub(crate) fn set(&self, condition: Condition, holds: bool) {
        if !holds {
            self.end(|open| open == condition);
        } else if !self.holds(condition) {
            self.state.lock().open.push((condition, self.time.now_ns()));
        }
    }

    pub(crate) fn end(&self, ends: impl Fn(Condition) -> bool) {
        let State { open, ended } = &mut *self.state.lock();
        let over = open.extract_if(.., |(condition, _)| ends(*condition));
        ended.extend(over.map(|(condition, since_ns)| (condition, since_ns..=self.time.now_ns())));
    }

    /// Adds a condition that begins now and whose length is known.
    pub(crate) fn add(&self, condition: Condition, for_ns: u64) {
        let now_ns = self.time.now_ns();
        self.state.lock().ended.push((condition, now_ns..=now_ns.saturating_add(for_ns)));
    }

    /// Adds a condition that ends now.
    pub(crate) fn add_since(&self, condition: Condition, since_ns: u64) {
        self.state.lock().ended.push((condition, since_ns..=self.time.now_ns()));
    }

    pub(crate) fn holds(&self, condition: Condition) -> bool {
        self.state.lock().open.iter().any(|(open, _)| *open == condition)
    }

    /// All conditions so far.
    pub(crate) fn all(&self) -> Vec<(Condition, RangeInclusive<u64>)> {
        let state = self.state.lock();
        let open = state.open.iter().map(|(condition, since_ns)| (*condition, *since_ns..=u64::MAX));
        state.ended.iter().cloned().chain(open).collect()
    }
}

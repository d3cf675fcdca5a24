//! Records what the log of this member waits for, so that a slow request can say where its time went.
//!
//! Entries are applied in order. So whatever holds up the oldest entry that is not applied holds up every request. That is
//! recorded once for all of them, and costs a request nothing.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raft::clock::{Monotonic, SharedClock};
use raft::core::{
    Entry, Event, HardState, LogId, Message, NodeId, ReadyNumber, RoleName, SnapshotOutcome, Term,
};
use raft::node::Observer;
use raft::transport::PeerEvent;

use super::lock;

/// The time between two marks, at least. An answer is about so exact.
const RESOLUTION: Duration = Duration::from_millis(2);
/// They cover 16 s at least, which is twice the timeout of a request.
const MARKS_MAX: usize = 8192;

/// What the log waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wait {
    /// This member leads, and has applied all entries.
    Idle,
    /// Another member leads or none, and this one has applied all entries that it has.
    Leader,
    /// The oldest entry that is not applied is not on this member's disk.
    Disk,
    /// It is not known to be committed.
    Quorum,
    /// It waits for the state machine.
    Apply,
}

/// The nanoseconds spent in each [`Wait`].
type Spent = [u64; 5];

struct State {
    is_leader: bool,
    written: u64,
    committed: u64,
    applied: u64,
    /// The writes that are not durable, with their first index.
    writing: VecDeque<(ReadyNumber, u64)>,
    wait: Wait,
    /// When that wait began, and the time spent until then.
    since: (Monotonic, Spent),
    /// Earlier values of `since`.
    marks: VecDeque<(Monotonic, Spent)>,
}

impl State {
    fn waits_for(&self) -> Wait {
        if self.writing.front().is_some_and(|(_, first)| *first <= self.applied + 1) {
            Wait::Disk
        } else if self.committed > self.applied {
            Wait::Apply
        } else if self.written > self.applied {
            Wait::Quorum
        } else if self.is_leader {
            Wait::Idle
        } else {
            Wait::Leader
        }
    }

    fn spent_until(&self, time: Monotonic) -> Spent {
        let (since, mut spent) = self.since;
        if time >= since {
            spent[self.wait as usize] += time.0 - since.0;
            return spent;
        }
        let next = self.marks.partition_point(|(at, _)| *at <= time);
        let (end, after) = self.marks.get(next).unwrap_or(&self.since);
        let Some((start, before)) = next.checked_sub(1).and_then(|at| self.marks.get(at)) else {
            return *after;
        };
        let share = (time.0 - start.0) as f64 / (end.0 - start.0) as f64;
        std::array::from_fn(|wait| before[wait] + ((after[wait] - before[wait]) as f64 * share) as u64)
    }
}

pub(crate) struct Pipeline {
    clock: SharedClock,
    state: Mutex<State>,
}

impl Pipeline {
    pub(super) fn new(clock: SharedClock) -> Arc<Self> {
        let since = (clock.now(), Spent::default());
        let state = State {
            is_leader: false,
            written: 0,
            committed: 0,
            applied: 0,
            writing: VecDeque::new(),
            wait: Wait::Leader,
            since,
            marks: VecDeque::from([since]),
        };
        Arc::new(Self { clock, state: Mutex::new(state) })
    }

    /// The observer for the node. It passes everything on to `next`.
    pub(crate) fn observer(self: &Arc<Self>, next: Option<Arc<dyn Observer>>) -> Arc<dyn Observer> {
        Arc::new(Recorder { pipeline: Arc::clone(self), next })
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = lock(&self.state);
        change(&mut state);
        let wait = state.waits_for();
        if wait == state.wait {
            return;
        }
        let now = self.clock.now();
        let since = (now, state.spent_until(now));
        (state.since, state.wait) = (since, wait);
        if state.marks.back().is_none_or(|(last, _)| now.since(*last) >= RESOLUTION) {
            if state.marks.len() == MARKS_MAX {
                state.marks.pop_front();
            }
            state.marks.push_back(since);
        }
    }

    /// Tells how long the log has waited for each thing between two times.
    pub(super) fn between(&self, start: Monotonic, end: Monotonic) -> impl Fn(Wait) -> Duration + use<> {
        let state = lock(&self.state);
        let (before, after) = (state.spent_until(start), state.spent_until(end));
        move |wait| Duration::from_nanos(after[wait as usize].saturating_sub(before[wait as usize]))
    }
}

struct Recorder {
    pipeline: Arc<Pipeline>,
    next: Option<Arc<dyn Observer>>,
}

#[warn(clippy::missing_trait_methods, reason = "the next observer needs every call")]
impl Observer for Recorder {
    fn event(&self, event: &Event) {
        match event {
            Event::Committed { last } => self.pipeline.change(|state| state.committed = last.index.0),
            Event::RoleChanged { role, .. } => {
                self.pipeline.change(|state| state.is_leader = *role == RoleName::Leader);
            }
            _ => {}
        }
        self.next.iter().for_each(|next| next.event(event));
    }

    fn applied(&self, last: LogId) {
        self.pipeline.change(|state| state.applied = last.index.0);
        self.next.iter().for_each(|next| next.applied(last));
    }

    fn writes(&self, number: ReadyNumber, hard_state: Option<HardState>, entries: &[Entry]) {
        if let (Some(first), Some(last)) = (entries.first(), entries.last()) {
            self.pipeline.change(|state| {
                state.writing.push_back((number, first.index.0));
                state.written = last.index.0;
            });
        }
        self.next.iter().for_each(|next| next.writes(number, hard_state, entries));
    }

    fn durable(&self, number: ReadyNumber) {
        self.pipeline
            .change(|state| while state.writing.pop_front_if(|(write, _)| *write <= number).is_some() {});
        self.next.iter().for_each(|next| next.durable(number));
    }

    fn sent(&self, message: &Message) {
        self.next.iter().for_each(|next| next.sent(message));
    }

    fn received(&self, message: &Message) {
        self.next.iter().for_each(|next| next.received(message));
    }

    fn matched(&self, term: Term, follower: NodeId, entry: LogId) {
        self.next.iter().for_each(|next| next.matched(term, follower, entry));
    }

    fn snapshot_transfer(&self, to: NodeId, last: LogId, outcome: Option<SnapshotOutcome>) {
        self.next.iter().for_each(|next| next.snapshot_transfer(to, last, outcome));
    }

    fn peer(&self, peer: NodeId, event: PeerEvent) {
        self.next.iter().for_each(|next| next.peer(peer, event));
    }
}

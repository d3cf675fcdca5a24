//! Spreads the batches of watchers over time, so that they leave most of the node's time for other requests.
//!
//! Each batch counts as some time, by its size. While that time has not passed, further watchers wait. Their groups take
//! turns, so a crowd that watches one prefix does not delay the only watcher of a lock.
//!
//! A watcher holds nothing while it has its turn. So one whose client does not read cannot block the others.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use raft::clock::{Monotonic, SharedClock};
use tokio::sync::oneshot;

use super::interests::GroupId;

/// A batch counts as this long, plus [`TIME_PER_KIB`]. It takes a third of that, or less.
const TIME_PER_BATCH: Duration = Duration::from_micros(20);
const TIME_PER_KIB: Duration = Duration::from_micros(6);
/// How much unused time can be used later. So a few batches need not wait, and a late timer slows down nobody.
const SAVED_NS_MAX: u64 = 5_000_000;

/// Decides when each watcher may take its next batch.
pub(super) struct Turns {
    clock: SharedClock,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The time up to which the node is busy with watchers.
    busy_until: Monotonic,
    /// No queue is empty. As long as there is one, a task serves them.
    queues: BTreeMap<GroupId, Queue>,
    /// The groups of `queues`, in the order of their next turns.
    order: VecDeque<GroupId>,
    is_stopped: bool,
}

/// The waiting watchers of a group.
#[derive(Default)]
struct Queue {
    watchers: VecDeque<oneshot::Sender<Turn>>,
    /// The time for the bytes of the group's last batch. The next one is probably as large.
    expected: Duration,
}

/// Allows one batch.
#[derive(Default)]
pub(super) struct Turn {
    /// The time that was counted for its bytes in advance.
    counted: Duration,
}

impl Turns {
    pub(super) fn new(clock: SharedClock) -> Arc<Self> {
        Arc::new(Self { clock, state: Mutex::default() })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until a watcher of this group may take a batch, or until [`stop`](Self::stop).
    pub(super) async fn wait(self: &Arc<Self>, group: GroupId) -> Turn {
        let turn = {
            let (mut state, now) = (self.lock(), self.clock.now());
            if state.is_stopped || (state.queues.is_empty() && state.busy_until <= now) {
                state.count(now, TIME_PER_BATCH);
                return Turn::default();
            }
            if state.queues.is_empty() {
                tokio::spawn(Arc::clone(self).serve());
            }
            if !state.queues.contains_key(&group) {
                state.order.push_back(group);
            }
            let (watcher, turn) = oneshot::channel();
            state.queues.entry(group).or_default().watchers.push_back(watcher);
            turn
        };
        turn.await.unwrap_or_default()
    }

    /// Counts the batch that a watcher has taken in its turn.
    pub(super) fn taken(&self, group: GroupId, turn: Turn, bytes: usize) {
        let time = TIME_PER_KIB * u32::try_from(bytes / 1024).unwrap_or(u32::MAX);
        let mut state = self.lock();
        state.count(self.clock.now(), time.saturating_sub(turn.counted));
        if let Some(queue) = state.queues.get_mut(&group) {
            queue.expected = time;
        }
    }

    /// Ends all waiting, now and later.
    pub(super) fn stop(&self) {
        *self.lock() = State { is_stopped: true, ..State::default() };
    }

    /// Gives out turns until nobody waits.
    async fn serve(self: Arc<Self>) {
        loop {
            let (busy_until, now) = (self.lock().busy_until, self.clock.now());
            if busy_until > now {
                self.clock.sleep_until(busy_until).await;
                continue;
            }
            let mut state = self.lock();
            state.give_turn(now);
            if state.queues.is_empty() {
                return;
            }
        }
    }
}

impl State {
    fn count(&mut self, now: Monotonic, time: Duration) {
        self.busy_until = self.busy_until.max(Monotonic(now.0.saturating_sub(SAVED_NS_MAX))) + time;
    }

    /// Lets the first watcher of the next group go on.
    fn give_turn(&mut self, now: Monotonic) {
        let next = self.order.pop_front().and_then(|group| self.queues.remove_entry(&group));
        let Some((group, mut queue)) = next else { return };
        let counted = queue.expected;
        if queue.watchers.pop_front().is_some_and(|watcher| watcher.send(Turn { counted }).is_ok()) {
            self.count(now, TIME_PER_BATCH + counted);
        }
        if !queue.watchers.is_empty() {
            self.queues.insert(group, queue);
            self.order.push_back(group);
        }
    }
}

//! Lets watchers take their batches a few at a time, so that other requests run in between.
//!
//! There is no rate. After each *round* of batches, the task that gives the turns yields to the runtime, which first runs all tasks that
//! are ready and polls the sockets. So watchers get all the time that others leave, and a request waits for about one round at each of its
//! steps. The busier the thread is, the more events each batch has. Groups take turns, so a crowd that watches one prefix does not delay
//! the only watcher of a lock.
//!
//! A watcher holds nothing while it has its turn. So one whose client does not read cannot block the others.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};

use tokio::sync::Notify;

use super::interests::GroupId;

/// The size of the batches in a round.
const ROUND_BYTES: usize = 256 << 10;
/// A batch counts as this much, besides its events. So a round has at most 32.
const BATCH_BYTES: usize = 8 << 10;

/// Watchers that wait, each with its group.
pub(super) type Wakers = Vec<(GroupId, Waker)>;

/// Decides when each watcher may take its next batch.
#[derive(Default)]
pub(super) struct Turns {
    state: Mutex<State>,
    queued: Notify,
}

#[derive(Default)]
struct State {
    /// How much of this round is used.
    round_bytes: usize,
    /// How large the next batch may be: the largest of the last ones, which counts less with each further batch.
    batch_bytes: usize,
    /// The waiting watchers of each group. No queue is empty.
    queues: BTreeMap<GroupId, VecDeque<Waker>>,
    /// The groups of `queues`, in the order of their next turns.
    order: VecDeque<GroupId>,
    is_stopped: bool,
}

impl Turns {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Wakes each watcher when it has its turn, or at the [`stop`](Self::stop).
    pub(super) fn wake(&self, watchers: Wakers) {
        if watchers.is_empty() {
            return;
        }
        let mut state = self.lock();
        watchers.into_iter().for_each(|(group, waker)| state.queue(group, waker));
        self.give(state);
    }

    /// Waits for a turn of a watcher that has not been woken for one. Being polled for another reason ends the wait too.
    pub(super) async fn wait(&self, group: GroupId) {
        let mut is_queued = false;
        std::future::poll_fn(|cx| {
            if std::mem::replace(&mut is_queued, true) {
                return Poll::Ready(());
            }
            let mut state = self.lock();
            if state.has_room() && state.queues.is_empty() {
                state.round_bytes += BATCH_BYTES + state.batch_bytes;
                return Poll::Ready(());
            }
            state.queue(group, cx.waker().clone());
            self.give(state);
            Poll::Pending
        })
        .await;
    }

    /// Notes the size of the batch that a watcher has taken in its turn.
    pub(super) fn taken(&self, bytes: usize) {
        let mut state = self.lock();
        state.batch_bytes = bytes.max(state.batch_bytes / 2);
    }

    /// Ends all waiting, now and later.
    pub(super) fn stop(&self) {
        let mut state = self.lock();
        state.is_stopped = true;
        self.give(state);
    }

    /// Begins a new round whenever watchers wait and the other tasks have run.
    pub(super) async fn run(&self) -> Infallible {
        loop {
            self.queued.notified().await;
            tokio::task::yield_now().await;
            let mut state = self.lock();
            state.round_bytes = 0;
            self.give(state);
        }
    }

    /// Gives the turns that this round has left.
    fn give(&self, mut state: MutexGuard<'_, State>) {
        let wakers: Vec<Waker> = std::iter::from_fn(|| state.next_turn()).collect();
        let has_more = !state.queues.is_empty();
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
        if has_more && !raft::mutant!("turns-forgotten") {
            raft::sometimes!("kv/watch_waits_for_a_round");
            self.queued.notify_one();
        }
    }
}

impl State {
    fn has_room(&self) -> bool {
        self.round_bytes < raft::drawn!(ROUND_BYTES) || self.is_stopped
    }

    fn queue(&mut self, group: GroupId, waker: Waker) {
        let queue = self.queues.entry(group).or_default();
        if queue.is_empty() {
            self.order.push_back(group);
        }
        queue.push_back(waker);
    }

    /// The first watcher of the next group, if the round has room for it.
    fn next_turn(&mut self) -> Option<Waker> {
        if !self.has_room() {
            return None;
        }
        let group = self.order.pop_front()?;
        let queue = self.queues.get_mut(&group)?;
        self.round_bytes += BATCH_BYTES + self.batch_bytes;
        let waker = queue.pop_front();
        if queue.is_empty() {
            self.queues.remove(&group);
        } else {
            self.order.push_back(group);
        }
        waker
    }
}

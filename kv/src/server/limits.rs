//! Limits on concurrent requests.
//!
//! A limited number of requests run at the same time. Others wait in a [`Queue`] and start in the order in which they
//! arrived. Their memory is limited by a [`Quota`]: a request that exceeds it is answered as `Overloaded`, and was not
//! done.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use crate::wire::ServerReason;

/// Limits on concurrent connections and requests. `docs/limits.md` says what happens at each limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerLimits {
    /// The maximum number of client connections. Further ones are closed at once.
    pub connections_max: usize,
    /// The maximum number of concurrent requests on one connection. Further ones are read later.
    pub requests_per_connection_max: usize,
    /// The maximum number of concurrent commands on the whole node. Further ones wait.
    pub proposals_max: usize,
    /// The maximum size in bytes of all running and waiting commands on the whole node, and the same for reads.
    pub proposal_bytes_max: u64,
    /// The maximum number of concurrent reads on the whole node. Further ones wait.
    pub reads_max: usize,
    /// The approximate size in bytes of the recent events that are in memory for watchers. A watcher that needs older
    /// ones reads the store.
    pub watch_bytes_max: usize,
}

impl Default for ServerLimits {
    fn default() -> Self {
        Self {
            connections_max: 4096,
            requests_per_connection_max: 1024,
            proposals_max: 8192,
            proposal_bytes_max: 64 << 20,
            reads_max: 8192,
            watch_bytes_max: 32 << 20,
        }
    }
}

/// Lets a limited number of requests run at the same time, in the order of their arrival.
#[derive(Clone)]
pub(super) struct Queue {
    places: Arc<Semaphore>,
}

/// A place among the running requests. Dropping it lets the next request start.
pub(super) type Place = OwnedSemaphorePermit;

impl Queue {
    pub(super) fn new(places: usize) -> Self {
        Self { places: Arc::new(Semaphore::new(places.min(Semaphore::MAX_PERMITS))) }
    }

    /// Returns a place if one is free and no request waits for it.
    pub(super) fn try_enter(&self) -> Option<Place> {
        Arc::clone(&self.places).try_acquire_owned().ok()
    }

    /// Waits for a place.
    pub(super) async fn enter(&self) -> Place {
        self.enter_as(1).await
    }

    /// Waits for several places. The queue must have as many.
    pub(super) async fn enter_as(&self, places: u32) -> Place {
        match Arc::clone(&self.places).acquire_many_owned(places).await {
            Ok(place) => place,
            Err(_) => unreachable!("the semaphore is never closed"),
        }
    }
}

/// A limited resource.
pub(super) struct Quota {
    what: &'static str,
    taken: AtomicU64,
    max: u64,
}

/// A part of a quota. Dropping it returns the part.
pub(super) struct Permit {
    quota: Arc<Quota>,
    amount: u64,
}

impl Quota {
    pub(super) fn new(what: &'static str, max: u64) -> Arc<Self> {
        Arc::new(Self { what, taken: AtomicU64::new(0), max })
    }

    /// Takes `amount`, if that much is left. An amount larger than the whole quota is granted while nothing else is
    /// taken.
    pub(super) fn take(self: &Arc<Self>, amount: u64) -> Result<Permit, ServerReason> {
        let before = self.taken.fetch_add(amount, Ordering::Relaxed);
        let permit = Permit { quota: Arc::clone(self), amount };
        if before == 0 || before.saturating_add(amount) <= self.max {
            return Ok(permit);
        }
        Err(ServerReason::Overloaded { what: format!("{} {} are waiting", self.max, self.what) })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.quota.taken.fetch_sub(self.amount, Ordering::Relaxed);
    }
}

/// Limits the commands that cost much more than their own size.
pub(super) struct CostlyCommands {
    /// Those with a large answer.
    large: Queue,
    /// The values that commands write again. Each counts whatever its size, because it may grow until the command is applied.
    rewrites: Queue,
    /// The memory of all that wait or run. Other commands have their own.
    bytes: Arc<Quota>,
}

/// So many commands with a large answer run at the same time.
const LARGE_COMMANDS_MAX: usize = 8;
/// So many values are written again at the same time. Of the largest size, they fit between the log and the store.
const REWRITES_MAX: u8 = 16;

impl CostlyCommands {
    pub(super) fn new(bytes_max: u64) -> Self {
        Self {
            large: Queue::new(LARGE_COMMANDS_MAX),
            rewrites: Queue::new(REWRITES_MAX.into()),
            bytes: Quota::new("bytes of commands with large answers or effects", bytes_max),
        }
    }

    /// Counts the memory of a command with this many bytes of keys and values.
    pub(super) fn space(&self, bytes: usize) -> Result<Permit, ServerReason> {
        self.bytes.take(1024 + bytes as u64)
    }

    /// Waits until a command with an answer of this size may run.
    pub(super) async fn place_for_answer(&self, bytes: usize) -> Option<Place> {
        if AnswerSize::of(bytes) == AnswerSize::Large { Some(self.large.enter().await) } else { None }
    }

    /// Waits until a command may write this many values again.
    pub(super) async fn place_for_rewrites(&self, rewrites: usize) -> Place {
        self.rewrites.enter_as(u8::try_from(rewrites).unwrap_or(u8::MAX).min(REWRITES_MAX).into()).await
    }
}

/// Counts something that is under way until dropped.
pub(super) struct Running<'a>(&'a AtomicU64);

impl<'a> Running<'a> {
    pub(super) fn begin(running: &'a AtomicU64) -> Self {
        running.fetch_add(1, Ordering::Relaxed);
        Self(running)
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The size of the answer to a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AnswerSize {
    Small,
    Large,
}

/// Answers up to this size wait for nothing.
pub(super) const TINY_BYTES_MAX: usize = 64 << 10;

impl AnswerSize {
    pub(super) const fn of(bytes: usize) -> Self {
        if bytes <= Self::Small.bytes_max() { Self::Small } else { Self::Large }
    }

    /// The maximum size in bytes.
    pub(super) const fn bytes_max(self) -> usize {
        if matches!(self, Self::Small) { 1 << 20 } else { usize::MAX }
    }
}

/// The maximum size of a small answer on the network: JSON takes up to four times as much.
const SMALL_SENT_BYTES_MAX: u64 = 4 << 20;

/// The answers that clients have not read yet. New ranges wait while these take too much memory. Small answers wait only
/// for other small ones, so one client that reads a large answer slowly does not delay them.
#[derive(Clone)]
pub struct Unread(Arc<UnreadBytes>);

struct UnreadBytes {
    all: AtomicU64,
    /// The part of `all` that is in small answers.
    small: AtomicU64,
    max: u64,
    less: Notify,
    /// The number of ranges that wait.
    waiting: AtomicU64,
}

/// Counts an answer as unread until dropped.
pub struct UnreadAnswer {
    unread: Unread,
    bytes: u64,
}

impl Unread {
    /// Large answers wait while the unread ones have `max` bytes or more, and small ones while the small unread ones have a
    /// quarter of that.
    #[must_use]
    pub fn new(max: u64) -> Self {
        let zero = || AtomicU64::new(0);
        Self(Arc::new(UnreadBytes { all: zero(), small: zero(), max, less: Notify::new(), waiting: zero() }))
    }

    /// Counts an answer of this size.
    #[must_use]
    pub fn count(&self, bytes: usize) -> UnreadAnswer {
        let answer = UnreadAnswer { unread: self.clone(), bytes: bytes as u64 };
        answer.counters().for_each(|counter| _ = counter.fetch_add(answer.bytes, Ordering::Relaxed));
        answer
    }

    /// Whether ranges wait until clients have read more.
    #[must_use]
    pub fn is_awaited(&self) -> bool {
        self.0.waiting.load(Ordering::Relaxed) > 0
    }

    /// Waits while the unread answers take too much.
    pub(super) async fn has_room(&self, size: AnswerSize) {
        let has_room = || match size {
            AnswerSize::Small => self.0.small.load(Ordering::Relaxed) < self.0.max / 4,
            AnswerSize::Large => self.0.all.load(Ordering::Relaxed) < self.0.max,
        };
        if has_room() {
            return;
        }
        let _waiting = Running::begin(&self.0.waiting);
        loop {
            let mut less = pin!(self.0.less.notified());
            // From here on no notification is missed.
            less.as_mut().enable();
            if has_room() {
                return;
            }
            less.await;
        }
    }
}

impl UnreadAnswer {
    fn counters(&self) -> impl Iterator<Item = &AtomicU64> {
        let UnreadBytes { all, small, .. } = &*self.unread.0;
        std::iter::once(all).chain((self.bytes <= SMALL_SENT_BYTES_MAX).then_some(small))
    }
}

impl Drop for UnreadAnswer {
    fn drop(&mut self) {
        self.counters().for_each(|counter| _ = counter.fetch_sub(self.bytes, Ordering::Relaxed));
        self.unread.0.less.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_get_their_places_in_order() {
        crate::testing::run(async {
            let queue = Queue::new(1);
            let first = queue.try_enter().unwrap();
            let order = Arc::new(std::sync::Mutex::new(Vec::new()));
            let waiting: Vec<_> = (0..5)
                .map(|n| {
                    let (queue, order) = (queue.clone(), Arc::clone(&order));
                    tokio::spawn(async move {
                        let _place = queue.enter().await;
                        order.lock().unwrap().push(n);
                    })
                })
                .collect();
            tokio::task::yield_now().await;
            // A request that is given up leaves the queue.
            waiting[2].abort();
            tokio::task::yield_now().await;
            drop(first);
            assert!(queue.try_enter().is_none(), "nobody overtakes the requests that wait");
            for request in waiting {
                let _ = request.await;
            }
            assert_eq!(*order.lock().unwrap(), [0, 1, 3, 4]);
        });
    }

    #[test]
    fn new_ranges_wait_until_clients_have_read_the_earlier_answers() {
        crate::testing::run(async {
            const MIB: usize = 1 << 20;
            for (size, bytes) in [(AnswerSize::Large, 90 * MIB), (AnswerSize::Small, 4 * MIB)] {
                let unread = Unread::new(100 << 20);
                let others = (0..7).map(|_| unread.count(bytes)).collect::<Vec<_>>();
                let waits = tokio::spawn({
                    let unread = unread.clone();
                    async move { unread.has_room(size).await }
                });
                tokio::task::yield_now().await;
                assert!(!waits.is_finished() && unread.is_awaited(), "{size:?}");
                if size == AnswerSize::Large {
                    unread.has_room(AnswerSize::Small).await;
                }
                drop(others);
                waits.await.unwrap();
                assert!(!unread.is_awaited());
            }
        });
    }

    #[test]
    fn costly_commands_wait_for_each_other_and_cheap_ones_do_not() {
        use futures_util::FutureExt;
        let costly = CostlyCommands::new(1 << 20);
        let large = || costly.place_for_answer(2 << 20).now_or_never();
        let running: Vec<_> = std::iter::from_fn(large).take(100).collect();
        assert_eq!(running.len(), LARGE_COMMANDS_MAX);
        assert!(costly.place_for_answer(1 << 20).now_or_never().is_some());
        let all = costly.place_for_rewrites(1_000).now_or_never().unwrap();
        assert!(costly.place_for_rewrites(1).now_or_never().is_none());
        assert!(costly.place_for_rewrites(0).now_or_never().is_some());
        drop(all);
        let running: Vec<_> =
            std::iter::from_fn(|| costly.place_for_rewrites(1).now_or_never()).take(100).collect();
        assert_eq!(running.len(), usize::from(REWRITES_MAX));
    }

    #[test]
    fn a_quota_refuses_more_than_its_limit_and_is_returned() {
        let quota = Quota::new("things", 10);
        let all = quota.take(10).unwrap();
        assert!(matches!(quota.take(1), Err(ServerReason::Overloaded { .. })));
        drop(all);
        let some = quota.take(4).unwrap();
        assert!(matches!(quota.take(7), Err(ServerReason::Overloaded { .. })));
        let rest = quota.take(6).unwrap();
        drop((some, rest));
        assert!(quota.take(11).is_ok(), "an oversized amount is granted alone");
        assert_eq!(quota.taken.load(Ordering::Relaxed), 0);
    }
}

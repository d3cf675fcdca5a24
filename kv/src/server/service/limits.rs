//! Limits on concurrent requests.
//!
//! A limited number of requests run at the same time. Others wait in a [`Limiter`] and start in the order in which they
//! arrived. Their memory is limited by a [`Budget`]: a request that exceeds it is answered as `Overloaded`, and was not
//! done.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use crate::wire::ServerReason;

/// Lets a limited number of requests run at the same time, in the order of their arrival.
#[derive(Clone)]
pub(crate) struct Limiter {
    permits: Arc<Semaphore>,
}

/// Lets one request run. Dropping it lets the next request start.
pub(crate) type Permit = OwnedSemaphorePermit;

impl Limiter {
    pub(crate) fn new(permits: usize) -> Self {
        Self { permits: Arc::new(Semaphore::new(permits.min(Semaphore::MAX_PERMITS))) }
    }

    /// Returns a permit if one is free and no request waits for it.
    pub(crate) fn try_acquire(&self) -> Option<Permit> {
        Arc::clone(&self.permits).try_acquire_owned().ok()
    }

    /// Waits for a permit.
    pub(crate) async fn acquire(&self) -> Permit {
        self.acquire_many(1).await
    }

    /// Waits for several permits. The limiter must have as many.
    pub(crate) async fn acquire_many(&self, permits: u32) -> Permit {
        match Arc::clone(&self.permits).acquire_many_owned(permits).await {
            Ok(permit) => permit,
            Err(_) => unreachable!("the semaphore is never closed"),
        }
    }
}

/// A limited resource.
pub(crate) struct Budget {
    what: &'static str,
    taken: AtomicU64,
    max: u64,
}

/// A part of a budget. Dropping it returns the part.
pub(crate) struct Reservation {
    budget: Arc<Budget>,
    amount: u64,
}

impl Budget {
    pub(crate) fn new(what: &'static str, max: u64) -> Arc<Self> {
        Arc::new(Self { what, taken: AtomicU64::new(0), max })
    }

    /// Takes `amount`, if that much is left. An amount larger than the whole budget is granted while nothing else is
    /// taken.
    pub(crate) fn take(self: &Arc<Self>, amount: u64) -> Result<Reservation, ServerReason> {
        let before = self.taken.fetch_add(amount, Ordering::Relaxed);
        let reservation = Reservation { budget: Arc::clone(self), amount };
        if before == 0 || before.saturating_add(amount) <= self.max {
            return Ok(reservation);
        }
        Err(ServerReason::Overloaded { what: format!("{} {} are waiting", self.max, self.what) })
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.budget.taken.fetch_sub(self.amount, Ordering::Relaxed);
    }
}

/// Limits the commands that cost much more than their own size.
pub(crate) struct CostlyCommands {
    /// Those with a large answer.
    large: Limiter,
    /// The values that commands write again. Each counts whatever its size, because it may grow until the command is applied.
    rewrites: Limiter,
    /// The memory of all that wait or run. Other commands have their own.
    pub(crate) memory: Arc<Budget>,
}

/// So many commands with a large answer run at the same time.
const LARGE_COMMANDS_MAX: usize = 8;
/// So many values are written again at the same time. Of the largest size, they fit between the log and the store.
const REWRITES_MAX: u8 = 16;

impl CostlyCommands {
    pub(crate) fn new(bytes_max: u64) -> Self {
        Self {
            large: Limiter::new(LARGE_COMMANDS_MAX),
            rewrites: Limiter::new(REWRITES_MAX.into()),
            memory: Budget::new("bytes of commands with large answers or effects", bytes_max),
        }
    }

    /// Waits until a command with an answer of this size may run.
    pub(crate) async fn permit_for_answer(&self, bytes: usize) -> Option<Permit> {
        if AnswerSize::of(bytes) == AnswerSize::Large { Some(self.large.acquire().await) } else { None }
    }

    /// Waits until a command may write this many values again.
    pub(crate) async fn permit_for_rewrites(&self, rewrites: usize) -> Permit {
        self.rewrites.acquire_many(u8::try_from(rewrites).unwrap_or(u8::MAX).min(REWRITES_MAX).into()).await
    }
}

/// Counts something that is under way until dropped.
pub(crate) struct InFlight<'a>(&'a AtomicU64);

impl<'a> InFlight<'a> {
    pub(crate) fn begin(running: &'a AtomicU64) -> Self {
        running.fetch_add(1, Ordering::Relaxed);
        Self(running)
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The size of the answer to a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AnswerSize {
    Small,
    Large,
}

/// Answers up to this size wait for nothing.
pub(crate) const TINY_BYTES_MAX: usize = 64 << 10;

impl AnswerSize {
    pub(crate) const fn of(bytes: usize) -> Self {
        if bytes <= Self::Small.bytes_max() { Self::Small } else { Self::Large }
    }

    /// The maximum size in bytes.
    pub(crate) const fn bytes_max(self) -> usize {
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
    pub(crate) async fn has_room(&self, size: AnswerSize) {
        let has_room = || match size {
            AnswerSize::Small => self.0.small.load(Ordering::Relaxed) < self.0.max / 4,
            AnswerSize::Large => self.0.all.load(Ordering::Relaxed) < self.0.max,
        };
        if has_room() {
            return;
        }
        let _waiting = InFlight::begin(&self.0.waiting);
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
    fn requests_get_their_permits_in_order() {
        testkit::in_memory::run(async {
            let queue = Limiter::new(1);
            let first = queue.try_acquire().unwrap();
            let order = Arc::new(std::sync::Mutex::new(Vec::new()));
            let waiting: Vec<_> = (0..5)
                .map(|n| {
                    let (queue, order) = (queue.clone(), Arc::clone(&order));
                    tokio::spawn(async move {
                        let _permit = queue.acquire().await;
                        order.lock().unwrap().push(n);
                    })
                })
                .collect();
            tokio::task::yield_now().await;
            // A request that is given up leaves the queue.
            waiting[2].abort();
            tokio::task::yield_now().await;
            drop(first);
            assert!(queue.try_acquire().is_none(), "nobody overtakes the requests that wait");
            for request in waiting {
                let _ = request.await;
            }
            assert_eq!(*order.lock().unwrap(), [0, 1, 3, 4]);
        });
    }

    #[test]
    fn new_ranges_wait_until_clients_have_read_the_earlier_answers() {
        testkit::in_memory::run(async {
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
        let large = || costly.permit_for_answer(2 << 20).now_or_never();
        let running: Vec<_> = std::iter::from_fn(large).take(100).collect();
        assert_eq!(running.len(), LARGE_COMMANDS_MAX);
        assert!(costly.permit_for_answer(1 << 20).now_or_never().is_some());
        let all = costly.permit_for_rewrites(1_000).now_or_never().unwrap();
        assert!(costly.permit_for_rewrites(1).now_or_never().is_none());
        assert!(costly.permit_for_rewrites(0).now_or_never().is_some());
        drop(all);
        let running: Vec<_> =
            std::iter::from_fn(|| costly.permit_for_rewrites(1).now_or_never()).take(100).collect();
        assert_eq!(running.len(), usize::from(REWRITES_MAX));
    }

    #[test]
    fn a_budget_refuses_more_than_its_limit_and_is_returned() {
        let budget = Budget::new("things", 10);
        let all = budget.take(10).unwrap();
        assert!(matches!(budget.take(1), Err(ServerReason::Overloaded { .. })));
        drop(all);
        let some = budget.take(4).unwrap();
        assert!(matches!(budget.take(7), Err(ServerReason::Overloaded { .. })));
        let rest = budget.take(6).unwrap();
        drop((some, rest));
        assert!(budget.take(11).is_ok(), "an oversized amount is granted alone");
        assert_eq!(budget.taken.load(Ordering::Relaxed), 0);
    }
}

//! Limits on concurrent requests.
//!
//! A limited number of requests run at the same time. Others wait in a [`Limiter`] and start in the order in which they
//! arrived. A [`Budget`] enforces a limit that the operator has set: a request that exceeds it is answered as `Overloaded`, and
//! was not done. [`memory`](crate::server::memory) bounds what clients can make a node hold.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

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

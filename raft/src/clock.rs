//! Reads the clock and waits. Nothing else uses `tokio::time`.

use std::future::Future;
use std::ops::{Add, Sub};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

/// A boxed future, as these traits return them.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A reading of one node's monotonic clock: nanoseconds since some moment before the process started.
///
/// Readings of different nodes, or from before and after a restart, cannot be compared.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Monotonic(pub u64);

impl Monotonic {
    /// The time since `earlier`; zero if `earlier` is later.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Monotonic {
    type Output = Self;
    fn add(self, d: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(d.as_nanos()).unwrap_or(u64::MAX)))
    }
}

impl Sub<Duration> for Monotonic {
    type Output = Self;
    fn sub(self, d: Duration) -> Self {
        Self(self.0.saturating_sub(u64::try_from(d.as_nanos()).unwrap_or(u64::MAX)))
    }
}

/// One node's clock. In simulation each node has its own, with offset, drift and steps.
pub trait Clock: Send + Sync + 'static {
    /// The current time. Never goes back. Includes time for which the machine was suspended, so that a leader that
    /// slept through its lease notices that the lease is over (rule 13).
    fn now(&self) -> Monotonic;

    /// Completes when this clock reaches `deadline`, or soon after.
    fn sleep_until(&self, deadline: Monotonic) -> BoxFuture<'static, ()>;

    /// The date and time of day; by default, the system's. It can step in both directions, so no timeout depends on it.
    #[expect(clippy::disallowed_methods, reason = "the only place that reads the system's calendar")]
    fn calendar_time(&self) -> SystemTime {
        SystemTime::now()
    }
}

/// The milliseconds since 1970; 0 for an earlier time.
pub(crate) fn unix_ms(time: SystemTime) -> u64 {
    let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// A shared clock.
pub type SharedClock = Arc<dyn Clock>;

/// Waits for `duration` by `clock`.
pub async fn sleep(clock: &dyn Clock, duration: Duration) {
    clock.sleep_until(clock.now() + duration).await;
}

/// The time was up before the future was ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Elapsed;

pin_project_lite::pin_project! {
    /// The future of [`timeout_at`]. An `async fn` would hold the inner future twice, and each request has several timeouts.
    struct Timeout<'a, F> {
        #[pin]
        future: F,
        clock: &'a dyn Clock,
        deadline: Monotonic,
        // Set when the future has to wait.
        expired: Option<BoxFuture<'static, ()>>,
    }
}

impl<F: Future> Future for Timeout<'_, F> {
    type Output = Result<F::Output, Elapsed>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        if let Poll::Ready(output) = this.future.poll(cx) {
            return Poll::Ready(Ok(output));
        }
        let expired = this.expired.get_or_insert_with(|| this.clock.sleep_until(*this.deadline));
        expired.as_mut().poll(cx).map(|()| Err(Elapsed))
    }
}

/// Runs `future` until `deadline` at the latest.
///
/// # Errors
/// [`Elapsed`] if the deadline came first. A future that is ready at the deadline wins.
pub fn timeout_at<F: Future>(
    clock: &dyn Clock,
    deadline: Monotonic,
    future: F,
) -> impl Future<Output = Result<F::Output, Elapsed>> {
    Timeout { future, clock, deadline, expired: None }
}

/// Like [`timeout_at`], counted from this call.
///
/// # Errors
/// [`Elapsed`] if `duration` passed first.
pub fn timeout<F: Future>(
    clock: &dyn Clock,
    duration: Duration,
    future: F,
) -> impl Future<Output = Result<F::Output, Elapsed>> {
    timeout_at(clock, clock.now() + duration, future)
}

/// The system's clock that continues while the machine is suspended. On macOS, `CLOCK_MONOTONIC` does.
#[cfg(not(target_vendor = "apple"))]
const SYSTEM_CLOCK: rustix::time::ClockId = rustix::time::ClockId::Boottime;
#[cfg(target_vendor = "apple")]
const SYSTEM_CLOCK: rustix::time::ClockId = rustix::time::ClockId::Monotonic;

/// The real clock, which continues while the machine is suspended (rule 13): `CLOCK_BOOTTIME` on Linux.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealClock;

impl Clock for RealClock {
    fn now(&self) -> Monotonic {
        let t = rustix::time::clock_gettime(SYSTEM_CLOCK);
        let secs = u64::try_from(t.tv_sec).unwrap_or(0);
        let nanos = u64::try_from(t.tv_nsec).unwrap_or(0);
        Monotonic(secs.saturating_mul(1_000_000_000).saturating_add(nanos))
    }

    #[allow(
        clippy::disallowed_methods,
        reason = "the only place that uses tokio's timers; the simulator replaces them"
    )]
    fn sleep_until(&self, deadline: Monotonic) -> BoxFuture<'static, ()> {
        let clock = *self;
        Box::pin(async move {
            // tokio's timer does not count time in suspend, so check the clock again.
            loop {
                let left = deadline.since(clock.now());
                if left.is_zero() {
                    return;
                }
                tokio::time::sleep(left).await;
            }
        })
    }
}

#[cfg(all(test, not(madsim)))]
mod tests {
    use super::*;

    #[test]
    #[cfg(target_os = "linux")]
    fn the_real_clock_includes_suspend_time() {
        let boottime = || {
            let t = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
            t.tv_sec as u64 * 1_000_000_000 + t.tv_nsec as u64
        };
        let (before, now, after) = (boottime(), RealClock.now().0, boottime());
        assert!(before <= now && now <= after, "{before} {now} {after}");
    }

    #[tokio::test]
    async fn a_real_sleep_does_not_end_early() {
        let before = RealClock.now();
        sleep(&RealClock, Duration::from_millis(20)).await;
        assert!(RealClock.now().since(before) >= Duration::from_millis(20));
    }
}

//! Helpers for the transport: tasks that end with their owner, ticks, growing waits, and a limit for repeated log
//! lines.

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Buf;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::blocking::Worker;
use crate::clock::{BoxFuture, Monotonic, SharedClock};
use crate::core::SplitMix64;

/// A task that ends when this is dropped.
#[derive(Debug)]
pub(crate) struct Task(Option<JoinHandle<()>>);

impl Task {
    /// Starts `work` as a task.
    pub(crate) fn spawn(work: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(Some(crate::internal::spawn(work)))
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.0.as_ref().is_none_or(JoinHandle::is_finished)
    }

    /// Ends the task, and waits until everything that it held is dropped.
    pub(crate) async fn end(mut self) {
        if let Some(handle) = self.0.take() {
            handle.abort();
            // An error means that it was cancelled, or had already finished.
            let _ = handle.await;
        }
    }

    /// Waits until the task ends on its own.
    pub(crate) async fn finished(mut self) {
        if let Some(handle) = self.0.take() {
            let _ = handle.await;
        }
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        if let Some(handle) = &self.0 {
            handle.abort();
        }
    }
}

/// Tasks that all end when this is dropped.
#[derive(Debug, Default)]
pub(crate) struct Tasks(Vec<Task>);

impl Tasks {
    /// Starts `work`, and forgets tasks that have ended.
    pub(crate) fn spawn(&mut self, work: impl Future<Output = ()> + Send + 'static) {
        self.0.retain(|task| !task.is_finished());
        self.0.push(Task::spawn(work));
    }

    /// Ends all tasks, and waits until everything that they held is dropped.
    pub(crate) async fn end(self) {
        for task in self.0 {
            task.end().await;
        }
    }
}

/// Ticks once per `period`. After a freeze of the process it ticks once, not for every missed period. Otherwise a
/// process that was frozen would take its own silence for the other end's.
pub(crate) struct Ticker {
    clock: SharedClock,
    period: Duration,
    next: BoxFuture<'static, ()>,
}

impl Ticker {
    pub(crate) fn new(clock: &SharedClock, period: Duration) -> Self {
        let next = clock.sleep_until(clock.now() + period);
        Self { clock: Arc::clone(clock), period, next }
    }

    /// Waits for the next tick. Can be cancelled without losing one.
    pub(crate) async fn tick(&mut self) {
        self.next.as_mut().await;
        self.next = self.clock.sleep_until(self.clock.now() + self.period);
    }
}

/// A stream is checked this many times within `read_idle_max`.
pub(crate) const TICKS: u32 = 4;

/// Counts ticks without data from the other end.
#[derive(Debug, Default)]
pub(crate) struct IdleTimer {
    idle_ticks: u32,
    /// How much of the next frame had arrived at the last tick.
    buffered_bytes: usize,
}

/// The result of a tick.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Idle {
    /// More of the next frame has arrived.
    Receiving,
    /// Nothing has arrived, but not for too long.
    Waiting,
    /// The other end is gone.
    TimedOut,
}

impl IdleTimer {
    pub(crate) fn ticked(&mut self, buffered_bytes: usize) -> Idle {
        if std::mem::replace(&mut self.buffered_bytes, buffered_bytes) != buffered_bytes {
            self.idle_ticks = 0;
            return Idle::Receiving;
        }
        self.idle_ticks += 1;
        if self.idle_ticks > TICKS { Idle::TimedOut } else { Idle::Waiting }
    }
}

/// Waits that double from `min` to `max`. Each is shortened at random by up to half, so that peers that disconnected at
/// the same time do not all return at the same time.
#[derive(Debug)]
pub(crate) struct Backoff {
    min: Duration,
    max: Duration,
    next: Duration,
    random: SplitMix64,
}

impl Backoff {
    pub(crate) fn new(min: Duration, max: Duration, seed: u64) -> Self {
        Self { min, max, next: min, random: SplitMix64::new(seed) }
    }

    /// The next wait.
    pub(crate) fn draw(&mut self) -> Duration {
        let whole = u64::try_from(self.next.as_nanos()).unwrap_or(u64::MAX);
        self.next = self.next.saturating_mul(2).min(self.max);
        Duration::from_nanos(whole - self.random.below(whole / 2 + 1))
    }

    /// Whether waits have grown to their longest.
    pub(crate) fn is_longest(&self) -> bool {
        self.next >= self.max
    }

    /// Starts again with the shortest wait.
    pub(crate) fn reset(&mut self) {
        self.next = self.min;
    }
}

/// Limits how often each kind of log line appears for each member, so that a peer that keeps trying does not fill the
/// log.
#[derive(Debug, Default)]
pub(crate) struct LogLimiter(Mutex<BTreeMap<Topic, LastLogged>>);

/// A member (0 if it is unknown), what this node was doing, and what went wrong.
pub(crate) type Topic = (u64, &'static str, &'static str);

/// When the line was last logged, and how often it was suppressed since.
type LastLogged = (Monotonic, u64);

impl LogLimiter {
    /// How long a line is suppressed after it was logged.
    const QUIET: Duration = Duration::from_secs(30);
    /// Unknown senders can claim any member id, so the number of remembered topics is limited.
    const ENTRIES_MAX: usize = 256;

    /// Whether to log about `topic` now. If so, returns how often it was suppressed since the last time.
    pub(crate) fn allow(&self, topic: Topic, now: Monotonic) -> Option<u64> {
        let mut logged = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((since, suppressed)) = logged.get_mut(&topic) {
            if now.since(*since) < Self::QUIET {
                *suppressed += 1;
                return None;
            }
            *since = now;
            return Some(std::mem::take(suppressed));
        }
        if logged.len() >= Self::ENTRIES_MAX {
            logged.retain(|_, (since, _)| now.since(*since) < Self::QUIET);
            if logged.len() >= Self::ENTRIES_MAX {
                return None;
            }
        }
        logged.insert(topic, (now, 0));
        Some(0)
    }
}

/// Writes some of `out`, and flushes after the last part. `unflushed` records what is left to do. Can be cancelled, and
/// must be called until `out` is empty and `unflushed` is false.
pub(crate) async fn write_some<W: AsyncWrite + Unpin>(
    writer: &mut W,
    out: &mut impl Buf,
    unflushed: &mut bool,
) -> io::Result<()> {
    if out.has_remaining() {
        *unflushed = true;
        if writer.write_buf(out).await? == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
    }
    if !out.has_remaining() {
        writer.flush().await?;
        *unflushed = false;
    }
    Ok(())
}

/// Runs `job` on `worker` and waits for its result. Returns `None` if the worker is gone because the node has stopped.
///
/// The job completes even if this is cancelled. Its result is then dropped on the worker, where that may block.
pub(crate) async fn run_on<T: Send + 'static>(
    worker: &Arc<dyn Worker>,
    job: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let (sender, result) = oneshot::channel();
    worker.submit(Box::new(move || {
        let _ = sender.send(job());
    }));
    result.await.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_grows_with_jitter_up_to_a_limit_and_can_be_reset() {
        let (min, max) = (Duration::from_millis(10), Duration::from_millis(100));
        let mut backoff = Backoff::new(min, max, 7);
        let waits: Vec<Duration> = (0..8).map(|_| backoff.draw()).collect();
        for (i, wait) in waits.iter().enumerate() {
            let whole = (min * (1 << i)).min(max);
            assert!(*wait <= whole && *wait >= whole / 2, "wait {i} is {wait:?} of {whole:?}");
        }
        assert_ne!(waits.get(5), waits.get(6), "two waits at the bound differ by their jitter");
        backoff.reset();
        assert!(backoff.draw() <= min);
    }

    #[test]
    fn repeated_log_lines_are_counted() {
        let log = LogLimiter::default();
        let at = |s: u64| Monotonic(s * 1_000_000_000);
        assert_eq!(log.allow((1, "sending", "refused"), at(0)), Some(0));
        assert_eq!(log.allow((1, "sending", "refused"), at(1)), None);
        assert_eq!(log.allow((1, "sending", "refused"), at(2)), None);
        assert_eq!(log.allow((2, "sending", "refused"), at(2)), Some(0), "each member has its own limit");
        assert_eq!(log.allow((1, "receiving", "refused"), at(2)), Some(0), "and each direction");
        assert_eq!(log.allow((1, "sending", "refused"), at(31)), Some(2));
    }

    #[test]
    fn the_log_limiter_uses_bounded_memory() {
        let log = LogLimiter::default();
        for member in 0..10_000 {
            log.allow((member, "sending", "refused"), Monotonic(0));
        }
        assert_eq!(log.0.lock().unwrap().len(), LogLimiter::ENTRIES_MAX);
        assert_eq!(log.allow((10_001, "sending", "refused"), Monotonic(60_000_000_000)), Some(0));
    }
}

//! Virtual time: nanoseconds since the run began, and timers that wait for a given time.
//!
//! The runtime's own `sleep` lasts at least a millisecond and registers a new timer each time it is polled. An
//! [`Alarm`] is exact and registers once: the tasks to wake and the time are set separately.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use madsim::time::{Instant, TimeHandle};
use parking_lot::Mutex;

/// The global clock of the simulated run. No node can read it.
#[derive(Clone)]
pub struct VirtualTime {
    handle: TimeHandle,
    /// When the run began.
    began: Instant,
    /// The sum of all [skips](Self::skip).
    skipped_ns: Arc<AtomicU64>,
}

impl VirtualTime {
    /// The clock of the current simulated run. Panics outside of one.
    pub fn current() -> Self {
        let handle = TimeHandle::current();
        Self { began: handle.now_instant() - handle.elapsed(), handle, skipped_ns: Arc::default() }
    }

    /// Nanoseconds since the run began.
    pub fn now_ns(&self) -> u64 {
        self.handle.elapsed().as_nanos() as u64
    }

    /// Lets time pass without running anything. All timers in between fire afterwards.
    pub fn skip(&self, duration_ns: u64) {
        self.skipped_ns.fetch_add(duration_ns, Ordering::Relaxed);
        self.handle.advance(Duration::from_nanos(duration_ns));
    }

    /// Nanoseconds since the run began, without the skips.
    pub fn simulated_ns(&self) -> u64 {
        self.now_ns() - self.skipped_ns.load(Ordering::Relaxed)
    }

    /// Waits until `deadline_ns`.
    pub async fn sleep_until(&self, deadline_ns: u64) {
        let alarm = Alarm::new();
        poll_fn(|cx| {
            if alarm.is_awaited_by(cx.waker()) {
                return Poll::Pending;
            }
            if self.now_ns() >= deadline_ns {
                return Poll::Ready(());
            }
            alarm.register(Side::Read, cx.waker());
            alarm.arm(self, deadline_ns);
            Poll::Pending
        })
        .await;
    }

    /// Waits for `duration_ns`.
    pub async fn sleep(&self, duration_ns: u64) {
        self.sleep_until(self.now_ns().saturating_add(duration_ns)).await;
    }
}

/// One of the two tasks, at most, that wait for the same alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The task that reads, or the only task.
    Read,
    /// The task that writes.
    Write,
}

/// A timer that can be set again and wakes up to two tasks.
pub struct Alarm {
    entry: Arc<Entry>,
}

#[derive(Default)]
struct Wakers {
    read: Option<Waker>,
    write: Option<Waker>,
}

struct Entry {
    /// When the earliest registered timer fires; `u64::MAX` if none is registered.
    armed_ns: AtomicU64,
    wakers: Mutex<Wakers>,
}

impl Entry {
    fn wake_all(&self) {
        let wakers = std::mem::take(&mut *self.wakers.lock());
        for waker in [wakers.read, wakers.write].into_iter().flatten() {
            waker.wake();
        }
    }
}

impl Wake for Entry {
    fn wake(self: Arc<Self>) {
        self.armed_ns.store(u64::MAX, Ordering::Relaxed);
        self.wake_all();
    }
}

impl Alarm {
    /// Creates an alarm that is not set.
    pub fn new() -> Self {
        Self { entry: Arc::new(Entry { armed_ns: AtomicU64::new(u64::MAX), wakers: Mutex::default() }) }
    }

    /// Registers the task to wake. Replaces the task that was registered before on this side.
    pub fn register(&self, side: Side, waker: &Waker) {
        let mut wakers = self.entry.wakers.lock();
        let slot = match side {
            Side::Read => &mut wakers.read,
            Side::Write => &mut wakers.write,
        };
        match slot {
            Some(old) if old.will_wake(waker) => {}
            _ => *slot = Some(waker.clone()),
        }
    }

    /// Whether this task is registered for reading, and was not woken since. Then its condition need not be checked again.
    /// Tasks that wait for several things poll all of them each time.
    pub fn is_awaited_by(&self, reader: &Waker) -> bool {
        self.entry.wakers.lock().read.as_ref().is_some_and(|waker| waker.will_wake(reader))
    }

    /// Wakes the registered tasks at `deadline_ns`, or earlier if the alarm was already set to an earlier time. A task
    /// that wakes too early checks its condition and sets the alarm again.
    pub fn arm(&self, time: &VirtualTime, deadline_ns: u64) {
        if self.entry.armed_ns.load(Ordering::Relaxed) <= deadline_ns {
            return;
        }
        self.entry.armed_ns.store(deadline_ns, Ordering::Relaxed);
        let deadline = time.began + Duration::from_nanos(deadline_ns);
        let mut timer = time.handle.sleep_until(deadline);
        // `sleep_until` rounds up to a millisecond; `reset` does not.
        Pin::new(&mut timer).reset(deadline);
        let waker = Waker::from(Arc::clone(&self.entry));
        if Pin::new(&mut timer).poll(&mut Context::from_waker(&waker)).is_ready() {
            waker.wake();
        }
    }

    /// Wakes the registered tasks now.
    pub fn wake(&self) {
        self.entry.wake_all();
    }

    /// Wakes the task of one side now.
    pub fn wake_side(&self, side: Side) {
        let mut wakers = self.entry.wakers.lock();
        let waker = match side {
            Side::Read => wakers.read.take(),
            Side::Write => wakers.write.take(),
        };
        drop(wakers);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// A handle that can wake this alarm from elsewhere.
    pub fn remote(&self) -> RemoteAlarm {
        RemoteAlarm { entry: Arc::downgrade(&self.entry) }
    }
}

impl Default for Alarm {
    fn default() -> Self {
        Self::new()
    }
}

impl Drop for Alarm {
    fn drop(&mut self) {
        // A timer cannot be cancelled, so make sure that it wakes no task.
        *self.entry.wakers.lock() = Wakers::default();
    }
}

/// Wakes an [`Alarm`] while it exists.
#[derive(Clone)]
pub struct RemoteAlarm {
    entry: std::sync::Weak<Entry>,
}

impl RemoteAlarm {
    /// Wakes the registered tasks. Returns false if the alarm no longer exists.
    pub fn wake(&self) -> bool {
        self.entry.upgrade().map(|entry| entry.wake_all()).is_some()
    }

    /// Whether the alarm still exists.
    pub fn is_alive(&self) -> bool {
        self.entry.strong_count() > 0
    }
}

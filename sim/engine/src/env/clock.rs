//! One node's clock in the simulation: virtual time with an offset, a drift, steps and freezes.
//!
//! Nodes rely on readings that never go back. So when a machine's clock is set back, its node sees a clock that stands
//! still until it has caught up. [`SimClock::freeze`] simulates this, and steps go forward only. A clock belongs to its
//! machine and keeps running while the node is down.
//!
//! A timer is kept in local time. When the clock changes, all sleepers wake and compute their wake-up time again.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use parking_lot::{Mutex, MutexGuard};
use raft::clock::{BoxFuture, Clock, Monotonic};

use crate::env::time::{Alarm, RemoteAlarm, Side, VirtualTime};

/// Parts in a million.
const MILLION: u64 = 1_000_000;

/// One node's clock. Clones share their state.
#[derive(Clone)]
pub struct SimClock {
    shared: Arc<Shared>,
}

struct Shared {
    time: VirtualTime,
    state: Mutex<State>,
}

struct State {
    /// At this virtual time the clock showed `base_local_ns`.
    base_virtual_ns: u64,
    base_local_ns: u64,
    drift_ppm: i64,
    frozen: bool,
    sleepers: Vec<RemoteAlarm>,
    /// Timers of dropped sleepers are removed when there are this many.
    sweep_at: usize,
}

impl State {
    fn local_at(&self, virtual_ns: u64) -> u64 {
        if self.frozen {
            return self.base_local_ns;
        }
        let passed = virtual_ns.saturating_sub(self.base_virtual_ns);
        // Equal to `passed * drift_ppm / MILLION`, but it does not overflow.
        let (whole, rest) = ((passed / MILLION) as i64, (passed % MILLION) as i64);
        let drift = whole * self.drift_ppm + rest * self.drift_ppm / MILLION as i64;
        self.base_local_ns + passed.saturating_add_signed(drift)
    }

    /// The first virtual time at which the clock shows `local_ns`, or `None` while it is frozen.
    fn virtual_at(&self, local_ns: u64) -> Option<u64> {
        if self.frozen {
            return None;
        }
        let wanted = local_ns.saturating_sub(self.base_local_ns);
        // Equal to `wanted * MILLION / rate`, rounded up, but it seldom overflows.
        let rate = MILLION.saturating_add_signed(self.drift_ppm);
        let passed =
            (wanted / rate).saturating_mul(MILLION).saturating_add((wanted % rate * MILLION).div_ceil(rate));
        Some(self.base_virtual_ns.saturating_add(passed))
    }

    fn rebase(&mut self, virtual_ns: u64) {
        self.base_local_ns = self.local_at(virtual_ns);
        self.base_virtual_ns = virtual_ns;
    }
}

impl SimClock {
    /// Creates a clock that shows `offset_ns` now and runs `drift_ppm` parts per million too fast, or too slow if
    /// negative.
    pub fn new(time: VirtualTime, offset_ns: u64, drift_ppm: i64) -> Self {
        assert!(drift_ppm.unsigned_abs() < MILLION, "a drift of {drift_ppm} ppm");
        let state = State {
            base_virtual_ns: time.now_ns(),
            base_local_ns: offset_ns,
            drift_ppm,
            frozen: false,
            sleepers: Vec::new(),
            sweep_at: 64,
        };
        Self { shared: Arc::new(Shared { time, state: Mutex::new(state) }) }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.shared.state.lock()
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.lock();
        state.rebase(self.shared.time.now_ns());
        change(&mut state);
        state.sleepers.retain(RemoteAlarm::wake);
    }

    /// Moves the clock ahead by `by_ns`.
    pub fn step(&self, by_ns: u64) {
        self.change(|state| state.base_local_ns += by_ns);
    }

    /// Changes the clock's rate from now on.
    pub fn set_drift(&self, drift_ppm: i64) {
        assert!(drift_ppm.unsigned_abs() < MILLION, "a drift of {drift_ppm} ppm");
        self.change(|state| state.drift_ppm = drift_ppm);
    }

    /// Stops the clock until [`thaw`](Self::thaw).
    pub fn freeze(&self) {
        self.change(|state| state.frozen = true);
    }

    /// Lets a frozen clock continue from the time that it shows.
    pub fn thaw(&self) {
        self.change(|state| state.frozen = false);
    }
}

impl Clock for SimClock {
    fn now(&self) -> Monotonic {
        Monotonic(self.lock().local_at(self.shared.time.now_ns()))
    }

    fn sleep_until(&self, deadline: Monotonic) -> BoxFuture<'static, ()> {
        let clock = self.clone();
        Box::pin(async move {
            let alarm = Alarm::new();
            let mut enrolled = false;
            poll_fn(|cx| {
                if alarm.is_awaited_by(cx.waker()) {
                    return Poll::Pending;
                }
                let mut state = clock.lock();
                if state.local_at(clock.shared.time.now_ns()) >= deadline.0 {
                    return Poll::Ready(());
                }
                if !enrolled {
                    enrolled = true;
                    state.sleepers.push(alarm.remote());
                    if state.sleepers.len() >= state.sweep_at {
                        state.sleepers.retain(RemoteAlarm::is_alive);
                        state.sweep_at = 64.max(2 * state.sleepers.len());
                    }
                }
                alarm.register(Side::Read, cx.waker());
                if let Some(virtual_ns) = state.virtual_at(deadline.0) {
                    alarm.arm(&clock.shared.time, virtual_ns);
                }
                Poll::Pending
            })
            .await;
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use raft::clock::timeout;

    use super::*;

    #[test]
    fn dropped_timeouts_are_removed() {
        let runtime = madsim::runtime::Runtime::with_seed_and_config(1, madsim::Config::default());
        runtime.block_on(async {
            let time = VirtualTime::current();
            let clock = SimClock::new(time.clone(), 0, 0);
            for _ in 0..1_000 {
                assert_eq!(timeout(&clock, Duration::from_secs(9), async { 1 }).await, Ok(1));
                let _ = timeout(&clock, Duration::from_micros(1), std::future::pending::<()>()).await;
            }
            assert!(clock.lock().sleepers.len() < 200);
        });
    }
}

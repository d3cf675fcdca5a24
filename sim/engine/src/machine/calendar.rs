//! The date and time of day on a simulated member, from which [`Context::calendar_time`](raft::machine::Context::calendar_time) comes.
//!
//! A run lasts about a minute, so it would never see another day. Therefore each one begins seconds before a new year. In some, the
//! calendars then leap ahead by hours, days or months. Each member's calendar is a little wrong, and follows the faults of its clock.

use std::time::{Duration, SystemTime};

use raft::clock::{BoxFuture, Clock, Monotonic, SharedClock};
use raft::machine::raw::AppliedCommand;

use super::log::Log;
use crate::context::RunContext;
use crate::env::time::VirtualTime;
use crate::random::Random;
use crate::report::Failure;
use crate::simulation::SECOND;

const HOUR_SECONDS: u64 = 3_600;
/// The beginnings of 2027, of the leap year 2028, and of 2038, in which 32 bits of seconds overflow. In UTC.
const NEW_YEARS_SECONDS: [u64; 3] = [1_798_761_600, 1_830_297_600, 2_145_916_800];
/// How far a calendar leaps each time. In half of the runs it does not.
const LEAPS_HOURS: [u64; 6] = [0, 0, 0, 5, 29, 47 * 24 + 7];
const LEAP_INTERVAL_NS: u64 = SECOND;
const LEAPS_MAX: u64 = 16;

/// A member's clock with a calendar.
pub(super) struct CalendarClock {
    clock: SharedClock,
    time: VirtualTime,
    /// What the clock and the calendar showed when the run began.
    began: (Monotonic, SystemTime),
    leap_seconds: u64,
}

impl CalendarClock {
    pub(super) fn new(clock: SharedClock, context: &RunContext, node: u8) -> Self {
        let mut random = Random::stream(context.seed, "calendar");
        let seconds = random.pick(&NEW_YEARS_SECONDS) - random.between(3, 10);
        let ahead_ns = Random::stream(context.seed, &format!("calendar of n{node}")).below(2 * SECOND);
        let date = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds) + Duration::from_nanos(ahead_ns);
        let reading = Monotonic(context.scenario.clocks[usize::from(node) - 1].offset_ns);
        let leap_seconds = random.pick(&LEAPS_HOURS) * HOUR_SECONDS;
        Self { clock, time: context.time.clone(), began: (reading, date), leap_seconds }
    }
}

impl Clock for CalendarClock {
    fn now(&self) -> Monotonic {
        self.clock.now()
    }

    fn sleep_until(&self, deadline: Monotonic) -> BoxFuture<'static, ()> {
        self.clock.sleep_until(deadline)
    }

    fn calendar_time(&self) -> SystemTime {
        let (reading, date) = self.began;
        let leaps = (self.time.now_ns() / LEAP_INTERVAL_NS).min(LEAPS_MAX);
        date + self.now().since(reading) + Duration::from_secs(leaps * self.leap_seconds)
    }
}

/// The next command after `log` has a date, and none before that of the last one.
pub(super) fn check_date(log: &Log, next: &AppliedCommand) -> Result<(), Failure> {
    let last = log.values().rev().find_map(|step| step.call.as_ref());
    let before = last.map_or(SystemTime::UNIX_EPOCH, |(_, applied)| applied.context().calendar_time());
    let now = next.context().calendar_time();
    if now >= before && now > SystemTime::UNIX_EPOCH {
        return Ok(());
    }
    let text = format!("entry {} has {now:?}, after {before:?}", next.index);
    Err(Failure::new("the calendar time is known, and never goes back", text))
}

//! The date and time of day on a simulated member, from which [`Context::calendar_time`](raft::machine::Context::calendar_time) comes.
//!
//! A run lasts about a minute, so it would never see another day. Therefore each one begins seconds before a new year. In some, the
//! calendars then leap ahead by hours, days or months. Each member's calendar is a little wrong, and follows the faults of its clock.
//! In some runs, one member is ten years ahead.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use raft::clock::{BoxFuture, Clock, Monotonic, SharedClock};
use raft::core::{NodeId, Payload};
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
/// In how many of 1,000 runs one member is in the wrong year, and by how much.
const WRONG_YEAR_PER_MILLE: u32 = 250;
const WRONG_BY: Duration = Duration::from_secs(10 * 365 * 24 * HOUR_SECONDS);

/// The calendars of all members that have started.
pub(super) struct Calendars {
    context: RunContext,
    in_wrong_year: Option<u8>,
    /// Those of the others.
    right: Mutex<BTreeMap<u8, Arc<CalendarClock>>>,
}

impl Calendars {
    pub(super) fn new(context: &RunContext) -> Self {
        let mut random = Random::stream(context.seed, "wrong year");
        let mut in_wrong_year = None;
        if context.scenario.nodes > 1 && random.chance(WRONG_YEAR_PER_MILLE) {
            in_wrong_year = Some(1 + random.below(context.scenario.nodes.into()) as u8);
        }
        Self { context: context.clone(), in_wrong_year, right: Mutex::default() }
    }

    /// Gives the clock of a member its calendar.
    pub(super) fn add_to(&self, clock: SharedClock, node: u8) -> SharedClock {
        let mut calendar = CalendarClock::new(clock, &self.context, node);
        if self.in_wrong_year == Some(node) {
            calendar.began.1 += WRONG_BY;
            return Arc::new(calendar);
        }
        let calendar = Arc::new(calendar);
        self.right.lock().insert(node, Arc::clone(&calendar));
        calendar
    }

    /// The date of a command is not that of the member in the wrong year, unless that member has been a majority by itself.
    pub(super) fn check_year(&self, command: &AppliedCommand) -> Result<(), Failure> {
        let Some(node) = self.in_wrong_year else { return Ok(()) };
        let date = command.context().calendar_time();
        if self.right.lock().values().any(|right| date < right.calendar_time() + WRONG_BY / 2) {
            return Ok(());
        }
        let alone = BTreeSet::from([NodeId(node.into())]);
        for entry in self.context.invariants.rules().committed_log.entries() {
            if matches!(&entry.payload, Payload::Configuration(voters) if voters.is_quorum(&alone)) {
                return Ok(());
            }
        }
        let text = format!("entry {} has {date:?}, but only n{node} is in that year", command.index);
        Err(Failure::new("the calendar time is not ahead of a majority's clocks", text))
    }
}

/// A member's clock with a calendar.
struct CalendarClock {
    clock: SharedClock,
    time: VirtualTime,
    /// What the clock and the calendar showed when the run began.
    began: (Monotonic, SystemTime),
    leap_seconds: u64,
}

impl CalendarClock {
    fn new(clock: SharedClock, context: &RunContext, node: u8) -> Self {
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

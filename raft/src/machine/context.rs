//! The values that a command may depend on besides the state.

use std::cell::RefCell;
use std::time::{Duration, SystemTime};

use crate::core::{Index, SplitMix64};

/// The position, time and random numbers that a command can use besides the state. They are the same on every member.
///
/// A unit test can make its own:
///
/// ```
/// use std::time::Duration;
///
/// use raft::machine::Context;
///
/// let [here, there] = [(); 2].map(|()| Context::new(7, Duration::from_secs(60)));
/// assert_eq!((here.index(), here.time().as_secs()), (7, 60));
/// assert_eq!(here.random(), there.random());
/// ```
#[derive(Clone, Debug)]
pub struct Context {
    index: Index,
    time: Duration,
    calendar_time: SystemTime,
    random: RefCell<SplitMix64>,
}

impl Context {
    /// The context of the command at this position in the log. Nodes create it themselves; this is for unit tests of a
    /// [`Machine`](super::Machine).
    #[must_use]
    pub fn new(index: u64, time: Duration) -> Self {
        let millis = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let random = RefCell::new(SplitMix64::derived(millis, index));
        Self { index: Index(index), time, calendar_time: SystemTime::UNIX_EPOCH, random }
    }

    /// The same context with this [calendar time](Self::calendar_time), for unit tests.
    #[must_use]
    pub fn with_calendar_time(self, calendar_time: SystemTime) -> Self {
        Self { calendar_time, ..self }
    }

    /// The command's position in the log. Each command has a higher one than all before it, so it can serve as an id or
    /// a fencing token. So that this also holds for the commands that a [recovery](super::Node::recover) loses, it raises the indexes to
    /// the microseconds since 1970, which needs correct clocks. Metrics, logs and [`Node::raft`](super::Node::raft) keep the plain positions.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.index.0
    }

    /// The replicated time, in milliseconds since the cluster was formed. It never goes back, and stands still while
    /// there is no leader. So a timeout can last longer than requested, but not end early.
    #[must_use]
    pub fn time(&self) -> Duration {
        self.time
    }

    /// The date and time of day, in whole milliseconds, for rules such as "expires at midnight". It is read from the leader's clock, if a
    /// majority confirms that, and otherwise from theirs. It never goes back: after clocks that were ahead, it stands still. It can
    /// also jump ahead, so measure timeouts with [`time`](Self::time).
    ///
    /// It is [`UNIX_EPOCH`](SystemTime::UNIX_EPOCH) until all members run raftkv 0.4.0 or later. To use it in a type that runs, raise
    /// its [`VERSION`](super::Machine::VERSION): the switch waits for that.
    #[must_use]
    pub fn calendar_time(&self) -> SystemTime {
        self.calendar_time
    }

    /// The next random number. Not for secrets: whoever knows the log can compute it.
    #[must_use]
    pub fn random(&self) -> u64 {
        self.random.borrow_mut().next_u64()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_numbers_depend_only_on_the_position_and_the_time() {
        let draw = |index, millis| {
            let context = Context::new(index, Duration::from_millis(millis));
            [context.random(), context.random()]
        };
        assert_eq!(draw(7, 5), draw(7, 5));
        assert_ne!(draw(7, 5)[0], draw(7, 5)[1]);
        assert_ne!(draw(7, 5), draw(8, 5));
        assert_ne!(draw(7, 5), draw(7, 6));
    }
}

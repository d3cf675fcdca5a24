//! Runs code while the system's clocks show another time than they do for the members.
//!
//! All members of a run share one system clock, and a run lasts about a minute. So they agree on the date, and an `apply` that reads only
//! the date would pass. The reference therefore applies each command on another day.

use std::cell::RefCell;
use std::mem::ManuallyDrop;
use std::time::Duration;

use madsim::runtime::Runtime;
use madsim::time::TimeHandle;

/// Each use is this much later than the last. That changes the year, the month, the weekday, and each part of the time of day.
const STEP: Duration = Duration::new(((401 * 24 + 7) * 60 + 13) * 60 + 17, 19_023_029);
/// Then the time begins again, so that the dates stay those that a program may meet.
const STEPS_MAX: u32 = 60;

thread_local! {
    /// The system's clocks show the time of the innermost runtime. This is such a runtime with its steps so far. It is never dropped,
    /// because that could happen after the thread-local variables that it needs are gone. A run has a process of its own.
    static RUNTIME: RefCell<Option<(ManuallyDrop<Runtime>, u32)>> = const { RefCell::new(None) };
}

pub(super) fn at_other_time<T>(run: impl Fn() -> T) -> T {
    let mut result = None;
    in_other_runtime(&mut || result = Some(run()));
    result.expect("it has run")
}

/// It is not generic, because the runtime compiles many functions for each type of future.
fn in_other_runtime(run: &mut dyn FnMut()) {
    let kept = RUNTIME.take().filter(|(_, steps)| *steps < STEPS_MAX);
    let (runtime, steps) = kept.unwrap_or_else(|| (ManuallyDrop::new(second_runtime()), 0));
    runtime.block_on(async {
        TimeHandle::current().advance(STEP);
        run();
    });
    RUNTIME.set(Some((runtime, steps + 1)));
}

/// madsim warns that it cannot seed the hash maps of a second runtime. The run's own runtime has seeded them, so that would only mislead.
fn second_runtime() -> Runtime {
    tracing::dispatcher::with_default(&tracing::Dispatch::none(), Runtime::new)
}

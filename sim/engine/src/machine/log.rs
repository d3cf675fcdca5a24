//! The commands and switches of a run, with their correct effects.

use std::collections::BTreeMap;

use raft::machine::raw::{AppliedCommand, Instance};

use super::program::{Effect, Test, or_panic};

/// Stands for the number of an operation in the entry of a timer.
pub(super) const TIMER: u32 = u32::MAX;
/// The same for a command that one of the user's tasks has called.
pub(super) const TASK: u32 = u32::MAX - 1;

/// Whether a number is that of a client's operation.
pub(super) const fn is_operation(number: u32) -> bool {
    number != TIMER && number != TASK
}

/// The number of the first operation at the end of a run. It is higher than any number in a plan.
pub(super) const LAST_NUMBERS: u32 = 1_000_000;

/// An entry that has changed the state.
#[derive(Clone)]
pub(super) struct Recorded {
    /// The number of the client's operation, and its command with the correct response. `None` for a switch.
    pub(super) call: Option<(u32, AppliedCommand)>,
    /// The version of the state after it.
    pub(super) version: u32,
    /// The hash of that state.
    pub(super) state: u64,
    /// The hash of that state as the readers of the new program see it.
    pub(super) new_view: u64,
}

/// By position in the log.
pub(super) type Log = BTreeMap<u64, Recorded>;

/// The state after a switch to this version.
pub(super) fn converted(test: &Test, before: Option<&Instance>, version: u32) -> Instance {
    or_panic(test.owner(version).view(before))
}

/// The state after the entry at `index`; `None` before the first command.
pub(super) fn state_at(test: &Test, log: &Log, index: u64) -> Option<Instance> {
    log.range(..=index).fold(None, |before, (_, step)| {
        Some(match &step.call {
            Some((_, applied)) => {
                Effect::again(before.unwrap_or_else(|| test.owner(step.version).initial()), applied).after
            }
            None => converted(test, before.as_ref(), step.version),
        })
    })
}

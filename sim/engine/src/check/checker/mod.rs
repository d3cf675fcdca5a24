//! Checks whether a history is linearizable.
//!
//! There are two independent checks, so that each tests the other:
//!
//! - [`check`] uses only the history and searches for a valid order (`search`). It checks each key separately: a
//!   history is linearizable if and only if the operations on each key are (Herlihy and Wing 1990, theorem 1).
//! - [`witness::check`] takes the order from the log and verifies it.

mod counterexample;
mod register;
mod search;
pub mod witness;

use std::collections::BTreeMap;

pub use counterexample::Counterexample;

use self::register::Call;
use self::search::search;
use crate::check::history::{End, History, Text};

/// The result of a check.
#[derive(Clone, Debug)]
#[must_use]
pub enum Verdict<T = Counterexample> {
    /// The history has a valid order.
    Linearizable,
    /// The history has no valid order, as this shows.
    NotLinearizable(T),
    /// The search reached its step limit. This does not count as a pass.
    Undecided,
}

/// Checks whether `history` is linearizable. The search tries at most `steps_max` calls for each key.
pub fn check(history: &History, steps_max: u64) -> Verdict {
    if raft::mutant!("checker-search-blind") {
        return Verdict::Linearizable;
    }
    let mut keys: BTreeMap<&Text, Vec<usize>> = BTreeMap::new();
    for (at, operation) in history.operations().iter().enumerate() {
        if !matches!(operation.end, End::Fail { .. }) {
            keys.entry(operation.request.key()).or_default().push(at);
        }
    }
    // Checks all keys with a low limit first: one key may take long while another is soon found to be wrong.
    for steps_max in [steps_max / 100, steps_max] {
        for (key, operations) in keys.clone() {
            let calls: Vec<_> = operations.iter().map(|at| Call::of(&history.operations()[*at])).collect();
            match search(&calls, &mut steps_max.clone()) {
                Verdict::Linearizable => drop(keys.remove(key)),
                Verdict::Undecided => {}
                Verdict::NotLinearizable(_) => {
                    let name = |at: usize| {
                        let at: usize = operations[at];
                        format!("#{at} process {}", history.operations()[at].process)
                    };
                    let found = Counterexample::find(&calls, name);
                    let calls = found.calls.iter().map(|at| operations[*at]).collect();
                    return Verdict::NotLinearizable(Counterexample { calls, ..found });
                }
            }
        }
    }
    if keys.is_empty() { Verdict::Linearizable } else { Verdict::Undecided }
}

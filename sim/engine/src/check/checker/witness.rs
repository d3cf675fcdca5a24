//! The fast check: takes the order of operations from the log and verifies it.
//!
//! Each operation that took effect has a [`Position`]: its place in the applied log or, for a read without a log
//! entry, the last applied position that it saw. Reads follow the write at their position.
//!
//! **Why a pass proves linearizability.** Sorting by position, then writes before reads, then call time gives a total
//! order of the operations that took effect: no two writes share a position, and reads at the same position are
//! distinguished by their call times. The order contains every operation that is known to have succeeded, and none
//! that is known to have failed (both are checked). Replayed in this order, every operation returns the answer that
//! its caller got (checked). And no operation precedes one that had ended before it was called (checked against the
//! latest call so far). Linearizability requires exactly such an order (Herlihy and Wing 1990). Unknown operations
//! without a position are assumed never to have happened, which the definition allows. Those with a position have no
//! end time to respect.
//!
//! Reads at the same position can keep the order of their calls. They change nothing, so any order among them is
//! valid, and the order of their calls never contradicts real time. Reads and writes at neighbouring positions need no
//! extra rule either: if a read ended before the next write was called, or began after a write had ended, the
//! real-time check enforces their order.
//!
//! A failure proves less: the positions may be wrong although the history is linearizable. In the simulator that is a
//! failure too, because the positions come from the nodes' own data.

use std::collections::BTreeMap;
use std::fmt;

use super::register::{self, Value};
use crate::check::history::{End, EventNumber, History, OperationId, Request};

/// Where in the log an operation took effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Position {
    /// The log index, or any other count that grows with the log, such as a revision.
    pub index: u64,
    /// The position within the entry, because one entry can contain several operations. A read that saw all of `index`
    /// has `u32::MAX`.
    pub sub: u32,
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.index, self.sub)
    }
}

/// Checks that the operations of `history`, applied at `positions`, return the answers that their callers got, and
/// that their order respects real time. Otherwise returns the reason. `positions` has one element per operation. Takes
/// O(n log n) time.
pub fn check(history: &History, positions: &[Option<Position>]) -> Result<(), String> {
    assert_eq!(positions.len(), history.operations().len(), "each operation needs one element");
    let order = order(history, positions)?;
    let mut values = BTreeMap::new();
    // The step with the latest call so far. No operation that ended before that call may follow.
    let mut last: Option<&Step> = None;
    for step in &order {
        let operation = history.operation(step.operation);
        if let Some(last) = last.filter(|last| step.end < last.call && !raft::mutant!("checker-witness-time"))
        {
            return Err(format!(
                "operation {} took effect at {}, before operation {} at {}, which had ended when it was called",
                last.operation.0, last.position, step.operation.0, step.position
            ));
        }
        if last.is_none_or(|last| step.call > last.call) {
            last = Some(step);
        }
        let value: &mut Value = values.entry(operation.request.key()).or_default();
        let (after, expected) = register::step(value, &operation.request);
        if let End::Ok { answer, .. } = &operation.end
            && *answer != expected
        {
            let (key, position) = (operation.request.key(), step.position);
            return Err(format!(
                "operation {} answered {answer:?}, but at {position} key {key:?} was {value:?}",
                step.operation.0
            ));
        }
        *value = after;
    }
    Ok(())
}

/// An operation that took effect. Steps are ordered by their fields, from first to last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Step {
    position: Position,
    read: bool,
    call: EventNumber,
    end: EventNumber,
    operation: OperationId,
}

/// Sorts the operations that took effect.
fn order(history: &History, positions: &[Option<Position>]) -> Result<Vec<Step>, String> {
    let mut order = Vec::with_capacity(positions.len());
    for (at, (operation, position)) in history.operations().iter().zip(positions).enumerate() {
        let id = OperationId(at as u32);
        let end = match (&operation.end, position) {
            (End::Ok { at, .. }, Some(_)) => *at,
            (End::Ok { .. }, None) => {
                return Err(format!("operation {at} was acknowledged, but is not in the log"));
            }
            (End::Fail { .. }, Some(position)) => {
                // A failed get returned nothing, so there is nothing to check.
                if matches!(operation.request, Request::Get { .. }) {
                    continue;
                }
                return Err(format!(
                    "operation {at} is in the log at {position}, but its caller was told that it failed"
                ));
            }
            (End::Info { .. }, Some(_)) => EventNumber::MAX,
            (End::Fail { .. } | End::Info { .. }, None) => continue,
        };
        if let Some(position) = *position {
            let read = matches!(operation.request, Request::Get { .. });
            order.push(Step { position, read, call: operation.call, end, operation: id });
        }
    }
    order.sort_unstable();
    for pair in order.windows(2) {
        if let [a, b] = pair
            && (a.position, a.read, b.read) == (b.position, false, false)
        {
            let (first, second, position) = (a.operation.0, b.operation.0, a.position);
            return Err(format!("operations {first} and {second} are both in the log at {position}"));
        }
    }
    Ok(order)
}

//! Shrinking: finds a smaller plan that breaks the same rule.
//!
//! A plan is data, so smaller versions of it can be tried: fewer faults, clients, operations and machines, a shorter
//! time, simpler options. Each try is a complete run in its own process. It succeeds if it breaks *the same* rule for
//! the same reason or, for an assertion, fails at the same place. Other failures do not count.
//!
//! Faults, clients and operations are removed by delta debugging (Zeller and Hildebrandt, 2002): first large chunks,
//! then smaller ones, and finally single ones. Operations are pinned to their start times in the failing run, so that
//! removing one does not move the others. For the same reason, each link, worker and node has its own random stream
//! ([`random`](crate::random)). Only the order in which the executor runs tasks that are ready at the same time can
//! still change. So if a large chunk seems to be needed, its removal is tried with a few other seeds too.
//!
//! The result does not depend on the number of parallel processes: if several tries succeed, the first one in their
//! fixed order is used.

mod passes;
pub mod simpler;
mod trial;

use std::collections::BTreeSet;
use std::ops::Range;

pub(crate) use passes::shrink_showing_plans;
pub use passes::{halved, shrink};
pub use trial::{Found, Signature, TrialRunner};

use crate::plan::{Operation, Plan};

/// The size of a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Size {
    /// With the races, and the steps of the operator.
    pub faults: usize,
    pub operations: usize,
    /// Machines, including spares.
    pub machines: u8,
    /// Clients with at least one operation.
    pub clients: usize,
    /// The length of the chaos phase.
    pub chaos_ms: u64,
}

impl Size {
    pub fn of(plan: &Plan) -> Self {
        Self {
            faults: plan.faults.len() + plan.races.len() + plan.operator.len(),
            operations: plan.operations.len(),
            machines: plan.scenario.machines(),
            clients: plan.operations.iter().map(|operation| operation.client).collect::<BTreeSet<_>>().len(),
            chaos_ms: plan.scenario.chaos_ns / 1_000_000,
        }
    }

    /// The number of faults and operations.
    pub const fn steps(&self) -> usize {
        self.faults + self.operations
    }
}

impl std::fmt::Display for Size {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { faults, operations, machines, clients, chaos_ms } = self;
        write!(
            f,
            "{faults} faults or races, {operations} operations of {clients} clients, {machines} machines, {chaos_ms} ms of chaos"
        )
    }
}

/// The parts of a plan that are lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    Faults,
    /// The clients, each with all its operations.
    Clients,
    Operations,
    /// The steps of the operator.
    Operator,
    Races,
    /// The events of all races.
    Rivals,
}

impl Part {
    /// The name of the pass that removes them.
    fn pass(self) -> &'static str {
        match self {
            Self::Faults => "fewer faults",
            Self::Clients => "fewer clients",
            Self::Operations => "fewer operations",
            Self::Operator => "fewer steps of the operator",
            Self::Races => "fewer races",
            Self::Rivals => "fewer events in races",
        }
    }

    pub fn count(self, plan: &Plan) -> usize {
        match self {
            Self::Faults => plan.faults.len(),
            Self::Clients => clients(plan).len(),
            Self::Operations => plan.operations.len(),
            Self::Operator => plan.operator.len(),
            Self::Races => plan.races.len(),
            Self::Rivals => plan.races.iter().map(|race| race.rivals.len()).sum(),
        }
    }

    /// Removes a range of the part from the plan.
    pub fn without(self, plan: &Plan, gone: Range<usize>) -> Plan {
        let mut smaller = plan.clone();
        match self {
            Self::Faults => drop(smaller.faults.drain(gone)),
            Self::Operator => drop(smaller.operator.drain(gone)),
            Self::Races => drop(smaller.races.drain(gone)),
            Self::Rivals => {
                let mut numbers = 0..;
                for race in &mut smaller.races {
                    race.rivals.retain(|_| numbers.next().is_some_and(|number| !gone.contains(&number)));
                }
            }
            Self::Clients => {
                let gone: BTreeSet<u16> =
                    clients(plan).into_iter().skip(gone.start).take(gone.len()).collect();
                smaller.operations.retain(|operation| !gone.contains(&operation.client));
            }
            Self::Operations => smaller.operations = without_operations(&plan.operations, &gone),
        }
        smaller
    }
}

fn clients(plan: &Plan) -> BTreeSet<u16> {
    plan.operations.iter().map(|operation| operation.client).collect()
}

/// Removes operations. The pause before a removed operation is added to the client's next one.
fn without_operations(operations: &[Operation], gone: &Range<usize>) -> Vec<Operation> {
    let mut owed = std::collections::BTreeMap::<u16, u64>::new();
    let mut left = Vec::with_capacity(operations.len());
    for (at, operation) in operations.iter().enumerate() {
        if gone.contains(&at) {
            *owed.entry(operation.client).or_default() += operation.pause_ns;
            continue;
        }
        let mut operation = operation.clone();
        operation.pause_ns += owed.remove(&operation.client).unwrap_or(0);
        left.push(operation);
    }
    left
}

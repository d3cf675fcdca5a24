//! Further clients of the key-value store, beside those that run the operations of the plan.

use std::collections::BTreeMap;

use madsim::task::JoinHandle;
use raft::clock::BoxFuture;

use super::record::Effects;
use crate::plan::Operation;
use crate::report::Failure;

/// Clients with their own requests and rules. They report a violation during the run with
/// [`Invariants::fail`](crate::check::invariants::Invariants::fail).
pub trait ClientGroup: Send + Sync {
    /// Starts the clients when the faults begin. The returned tasks must end soon after
    /// [`over`](crate::app::WorkloadSetup::over) is set.
    fn begin(&self) -> Vec<JoinHandle<()>>;

    /// Starts clients that send requests at the times of the plan's operations, which each client has in `operations`.
    fn accompany(&self, _operations: &BTreeMap<u16, Vec<Operation>>) -> Vec<JoinHandle<()>> {
        Vec::new()
    }

    /// Checks what is known so far. Called every few milliseconds of virtual time, after the ledger was updated.
    fn collect(&self) -> Result<(), Failure> {
        Ok(())
    }

    /// The last step, on the clients' machine. `members` are healed, and no fault happens any more. Afterwards no lease may
    /// be renewed.
    fn finish(&self, members: Vec<u8>) -> BoxFuture<'static, ()>;

    /// What [`finish`](Self::finish) waits for: a reason without details, and the details.
    fn waits_for(&self) -> Option<(&'static str, String)>;

    /// Checks the results against the store's whole history.
    fn check(&self, effects: &Effects) -> Result<(), Failure>;
}

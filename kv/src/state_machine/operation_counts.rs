//! Counts the operations that this member has applied since its start, for its metrics. They are not replicated state.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::command::{OperationResult, Response, TxnResult};

/// The steps of a transaction count too.
#[derive(Default)]
pub(crate) struct OperationCounts {
    pub(crate) ranges: AtomicU64,
    pub(crate) puts: AtomicU64,
    pub(crate) deletes: AtomicU64,
    pub(crate) txns: AtomicU64,
}

fn increment(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

impl OperationCounts {
    pub(super) fn add(&self, response: &Response) {
        let Response::Done { result, .. } = response else { return };
        match result {
            OperationResult::Put { .. } => increment(&self.puts),
            OperationResult::Deleted { .. } => increment(&self.deletes),
            OperationResult::Txn { results, .. } => {
                increment(&self.txns);
                self.add_steps(results);
            }
            _ => {}
        }
    }

    fn add_steps(&self, results: &[TxnResult]) {
        for result in results {
            match result {
                TxnResult::Put { .. } => increment(&self.puts),
                TxnResult::Deleted { .. } => increment(&self.deletes),
                TxnResult::Range(_) => increment(&self.ranges),
                TxnResult::Txn { results, .. } => self.add_steps(results),
            }
        }
    }
}

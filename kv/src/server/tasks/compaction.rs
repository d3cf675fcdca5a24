//! Automatic compaction: deletes old history at intervals, if the operator wants that.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use raft::clock::{self, Monotonic};

use crate::command::{Caller, CommandBody, Operation, Revision};

use crate::server::options::AutoCompaction;
use crate::server::service::Service;

/// How often the history is compacted to a number of revisions.
const PAUSE: Duration = Duration::from_secs(300);

/// A period is measured in this many steps. So up to a tenth more history is kept.
const STEPS: u32 = 10;

/// The revisions that were current at some times, oldest first.
#[derive(Default)]
struct Past(VecDeque<(Monotonic, Revision)>);

impl Past {
    /// Adds the current revision. Returns the newest one that is at least as old as `period`.
    fn add(&mut self, now: Monotonic, revision: Revision, period: Duration) -> Option<Revision> {
        self.0.push_back((now, revision));
        while self.0.get(1).is_some_and(|(at, _)| now.since(*at) >= period) {
            self.0.pop_front();
        }
        let (at, oldest) = *self.0.front()?;
        (now.since(at) >= period).then_some(oldest)
    }
}

/// Compacts the history from time to time while this node leads.
pub(crate) async fn run(service: Weak<Service>, keep: AutoCompaction) {
    let mut past = Past::default();
    let pause = match keep {
        AutoCompaction::Revisions(_) => raft::drawn!(PAUSE, 300),
        AutoCompaction::Period(period) if raft::mutant!("compaction-late") => period * STEPS,
        AutoCompaction::Period(period) => period / STEPS,
    };
    loop {
        let Some(strong) = service.upgrade() else { return };
        let clock = Arc::clone(&strong.local.clock);
        if let Some(node) = strong.local.node() {
            let now = node.reader.revision();
            let oldest = match keep {
                AutoCompaction::Revisions(revisions) => now.checked_sub(revisions),
                AutoCompaction::Period(_) if raft::mutant!("compaction-keeps-nothing") => Some(now),
                AutoCompaction::Period(period) if raft::mutant!("compaction-early") => {
                    past.add(clock.now(), now, period * 3 / 4)
                }
                AutoCompaction::Period(period) => past.add(clock.now(), now, period),
            };
            if let Some(oldest) = oldest.filter(|oldest| *oldest > node.reader.compacted()) {
                compact(&strong, oldest).await;
            }
        }
        drop(strong);
        clock::sleep(&*clock, pause).await;
    }
}

async fn compact(service: &Service, revision: Revision) {
    let local = &service.local;
    let Some(node) =
        local.node().filter(|node| local.leading().is_ok() && node.reader.follow().0.takes_writes())
    else {
        return;
    };
    service.delay_compaction(node, revision).await;
    raft::internal::task_step("compaction/revision-chosen").await;
    let (caller, operation) = (Caller::Cluster, Operation::Compact { revision });
    match local.propose_at(local.stamp(), &CommandBody::Operate { stamp: None, caller, operation }) {
        // If it fails, the next one deletes more.
        Ok(done) => {
            raft::sometimes!("compaction/proposed");
            drop(done.await);
        }
        Err(reason) => tracing::debug!(%reason, "cannot compact the history now"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_revisions_of_a_period_are_kept() {
        let at = |seconds| Monotonic::default() + Duration::from_secs(seconds);
        let (mut past, period) = (Past::default(), Duration::from_secs(100));
        let compacted: Vec<_> = (0..16).map(|step| past.add(at(10 * step), 1000 + step, period)).collect();
        assert_eq!(compacted[..10], [None; 10]);
        assert_eq!(compacted[10..], [1000, 1001, 1002, 1003, 1004, 1005].map(Some));
        // After a long pause of the process, the newest of the old revisions counts.
        assert_eq!(past.add(at(1000), 2000, period), Some(1015));
    }
}

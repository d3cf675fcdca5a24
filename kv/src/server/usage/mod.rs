//! Who uses a member, and how: the load by prefix and by client, and the log of slow requests.
//!
//! Each request of a client carries a `meter`, on the member that the client has asked. When the request ends, the meter adds it
//! to the `recent` seconds, and passes it to the `slow` log if it took long. That takes one lock that belongs to the thread, and
//! no allocation.
//!
//! Clients choose keys and names, so no table may grow with them. A full table folds a light entry into its parent: `/a/b/` into
//! `/a/`, and a connection into its client. So a prefix is found even if its load is spread over millions of longer ones. These
//! are hierarchical heavy hitters. Every count is a lower bound, and the totals are exact.
//!
//! [`Monitor::top`](super::Monitor::top) collects a `report` from each member, and adds the sizes of the `stored` keys. Nothing here is
//! replicated, or changes an answer.

mod meter;
mod names;
mod pipeline;
mod recent;
mod report;
mod sketch;
mod slow;
mod stored;
mod tally;
#[cfg(test)]
mod tests;
mod top;
mod watchers;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raft::clock::SharedClock;

pub use meter::WatchMeter;
pub(crate) use meter::{Meter, Sender, Source};
pub use names::{ClientKind, DEPTH_MAX};
pub(crate) use report::Report;
pub use slow::SlowThresholds;
pub(crate) use slow::Stage;
pub use top::{ClientRow, Load, Order, PrefixRow, Sample, Top, TopOptions};

/// What a member knows about its load.
pub(crate) struct Usage {
    clock: SharedClock,
    recent: recent::Recent,
    watchers: Mutex<watchers::Watchers>,
    pub(crate) pipeline: Arc<pipeline::Pipeline>,
    pub(crate) slow: slow::SlowLog,
    pub(crate) stored: Arc<stored::Stored>,
}

/// Counts of a member, for its metrics. All but `keys` and `watchers` count from its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Totals {
    /// The keys that exist.
    pub keys: u64,
    /// The open watches.
    pub watchers: u64,
    /// The events that it has sent to watchers.
    pub events: u64,
    /// The ranges that it has read for clients, also within transactions.
    pub ranges: u64,
    /// The puts that it has applied, also within transactions.
    pub puts: u64,
    /// The same for requests to delete a range.
    pub deletes: u64,
    /// The transactions that it has applied or read.
    pub txns: u64,
    /// The requests that were [slow](SlowThresholds), logged or not.
    pub slow_requests: u64,
    /// Those of them that were slow to apply or to read.
    pub slow_applies: u64,
    /// The damaged values that it has found on its disk.
    pub damaged_values: u64,
    /// The value files with damage that is not repaired yet.
    pub damaged_value_files: u64,
}

impl Usage {
    pub(crate) fn new(clock: &SharedClock) -> Arc<Self> {
        Arc::new(Self {
            clock: Arc::clone(clock),
            recent: recent::Recent::new(clock.now()),
            watchers: Mutex::default(),
            pipeline: pipeline::Pipeline::new(Arc::clone(clock)),
            slow: slow::SlowLog::default(),
            stored: Arc::default(),
        })
    }

    /// The totals that do not come from the state machine.
    pub(crate) fn totals(&self) -> Totals {
        let (recent::Served { ranges, txns, events }, watchers) =
            (self.recent.served(), lock(&self.watchers).total);
        let (slow_requests, slow_applies) = self.slow.counts();
        Totals { watchers, events, ranges, txns, slow_requests, slow_applies, ..Totals::default() }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

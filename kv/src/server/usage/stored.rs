//! The number and size of the keys under each prefix. They are counted in the index when somebody asks, so writes do not pay.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft::blocking::{Worker, run_on};
use raft::clock::{self, Monotonic, SharedClock};
use tokio::sync::Mutex;
use tokio::sync::watch::Sender;

use super::names::{self, DEPTH_MAX, parent_of_prefix};
use super::tally::{Table, Tally};
use crate::command::Revision;
use crate::state_machine::KvReader;

const PREFIXES_MAX: usize = 4096;
/// After a count, the next one waits this many times as long as it took. So counting takes 2 % of a thread at most.
const PAUSE_FACTOR: u32 = 50;
/// How long a caller waits for a count. Then it gets the one before.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// The newest versions of the keys. Each step of the count sees the newest revision of its time.
#[derive(Default)]
pub(crate) struct Sizes {
    pub(super) total: Tally,
    pub(super) prefixes: Table,
}

impl Sizes {
    pub(super) fn add(&mut self, key: &[u8], value_bytes: u32) {
        let stored_bytes = key.len() as u64 + u64::from(value_bytes);
        let tally = Tally { keys: 1, stored_bytes, ..Tally::default() };
        self.total.add(&tally);
        self.prefixes.add(names::prefix(key, DEPTH_MAX), &tally);
        self.prefixes.shrink(PREFIXES_MAX, parent_of_prefix);
    }
}

/// When the last count is out of date.
#[derive(Default)]
struct Validity {
    revision: Option<Revision>,
    until: Monotonic,
}

#[derive(Default)]
pub(crate) struct Stored {
    /// Locked while a count runs.
    validity: Arc<Mutex<Validity>>,
    last: Sender<Option<Arc<Sizes>>>,
}

impl Stored {
    /// The sizes, unless the first count is still running.
    pub(crate) async fn sizes(
        self: &Arc<Self>,
        reader: &KvReader,
        worker: &Arc<dyn Worker>,
        clock: &SharedClock,
    ) -> Option<Arc<Sizes>> {
        let mut last = self.last.subscribe();
        if let Ok(mut validity) = Arc::clone(&self.validity).try_lock_owned() {
            let (began, revision) = (clock.now(), Some(reader.revision()));
            if validity.revision == revision || began < validity.until {
                return last.borrow().clone();
            }
            let (stored, clock) = (Arc::clone(self), Arc::clone(clock));
            let counting = count(reader.clone(), Arc::clone(worker), Arc::clone(&clock));
            // It goes on if the caller gives up.
            raft::internal::spawn(async move {
                let Some((sizes, busy)) = counting.await else { return };
                *validity = Validity { revision, until: clock.now() + busy * PAUSE_FACTOR };
                stored.last.send_replace(Some(Arc::new(sizes)));
            });
        }
        let _ = clock::timeout(&**clock, WAIT_MAX, last.changed()).await;
        last.borrow().clone()
    }
}

/// Counts in steps, between which the worker does other jobs. Also returns the time of the steps. Fails if the process stops.
async fn count(reader: KvReader, worker: Arc<dyn Worker>, clock: SharedClock) -> Option<(Sizes, Duration)> {
    let (mut sizes, mut after, mut busy) = (Sizes::default(), None::<Bytes>, Duration::ZERO);
    loop {
        let (reader, clock) = (reader.clone(), Arc::clone(&clock));
        let step = move || {
            let began = clock.now();
            let after = reader.visit_sizes(after, |key, value_bytes| sizes.add(key, value_bytes));
            (sizes, after, busy + clock.now().since(began))
        };
        (sizes, after, busy) = run_on(&*worker, step).await?;
        if after.is_none() {
            return Some((sizes, busy));
        }
    }
}

//! The load of the last seconds, and the latencies of the last minutes. Each thread counts in a shard of its own.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use raft::clock::Monotonic;

use super::lock;
use super::names::{parent_of_connection, parent_of_prefix};
use super::sketch::Sketch;
use super::tally::{Latencies, Table, Tally};

/// A shard takes 0.8 MiB once it is used. Further threads share them.
const SHARDS: usize = 8;
/// The seconds whose load is kept, with the current one.
const LOAD_SECONDS: usize = 5;
/// The complete seconds whose latencies are kept.
pub(super) const HISTORY_SECONDS: usize = 120;

const SECOND_NS: u64 = 1_000_000_000;

#[derive(Clone, Default)]
struct Second {
    number: u64,
    total: Tally,
    prefixes: Sketch<128>,
    connections: Sketch<64>,
}

/// Counts since the start.
#[derive(Clone, Copy, Default)]
pub(super) struct Served {
    pub(super) ranges: u64,
    pub(super) txns: u64,
    pub(super) events: u64,
}

#[derive(Default)]
pub(super) struct Shard {
    seconds: [Second; LOAD_SECONDS],
    /// A ring, with the number of each second.
    history: Vec<(u64, Latencies)>,
    pub(super) served: Served,
}

impl Shard {
    pub(super) fn add(&mut self, now: Monotonic, prefix: Option<&[u8]>, connection: &[u8], tally: &Tally) {
        let number = now.0 / SECOND_NS;
        let second = &mut self.seconds[number as usize % LOAD_SECONDS];
        if second.number < number {
            (second.number, second.total) = (number, Tally::default());
            second.prefixes.clear();
            second.connections.clear();
        }
        second.total.add(tally);
        second.connections.add(connection, tally, parent_of_connection);
        if let Some(prefix) = prefix {
            second.prefixes.add(prefix, tally, parent_of_prefix);
        }
    }

    pub(super) fn latencies(&mut self, now: Monotonic) -> &mut Latencies {
        self.history.resize_with(HISTORY_SECONDS + 1, Default::default);
        let number = now.0 / SECOND_NS;
        let (kept, latencies) = &mut self.history[number as usize % (HISTORY_SECONDS + 1)];
        if *kept < number {
            *kept = number;
            latencies.reads.clear();
            latencies.writes.clear();
        }
        latencies
    }
}

/// The load of all shards.
#[derive(Default)]
pub(super) struct Sum {
    /// The time in which it arrived.
    pub(super) span: Duration,
    pub(super) total: Tally,
    pub(super) prefixes: Table,
    pub(super) connections: Table,
}

pub(super) struct Recent {
    started: Monotonic,
    shards: [Mutex<Shard>; SHARDS],
}

impl Recent {
    pub(super) fn new(started: Monotonic) -> Self {
        Self { started, shards: Default::default() }
    }

    /// The shard of this thread.
    pub(super) fn shard(&self) -> MutexGuard<'_, Shard> {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        thread_local! {
            static SHARD: usize = THREADS.fetch_add(1, Ordering::Relaxed) % SHARDS;
        }
        lock(&self.shards[SHARD.with(|shard| *shard)])
    }

    pub(super) fn served(&self) -> Served {
        self.shards.iter().map(|shard| lock(shard).served).fold(Served::default(), |sum, served| Served {
            ranges: sum.ranges + served.ranges,
            txns: sum.txns + served.txns,
            events: sum.events + served.events,
        })
    }

    pub(super) fn sum(&self, now: Monotonic) -> Sum {
        let first = (now.0 / SECOND_NS).saturating_sub(LOAD_SECONDS as u64 - 1);
        let span = now.since(self.started.max(Monotonic(first * SECOND_NS))).max(Duration::from_secs(1));
        let mut sum = Sum { span, ..Sum::default() };
        for shard in &self.shards {
            for index in 0..LOAD_SECONDS {
                // Requests wait only for the copy.
                let second = lock(shard).seconds[index].clone();
                if second.number >= first {
                    sum.total.add(&second.total);
                    second.prefixes.add_to(&mut sum.prefixes);
                    second.connections.add_to(&mut sum.connections);
                }
            }
        }
        sum
    }

    /// The complete seconds, from the newest to the oldest.
    pub(super) fn history(&self, now: Monotonic) -> Vec<Latencies> {
        let mut history = vec![Latencies::default(); HISTORY_SECONDS];
        for shard in &self.shards {
            for (number, latencies) in &lock(shard).history {
                let age = (now.0 / SECOND_NS).checked_sub(number + 1);
                if let Some(sum) = age.and_then(|age| history.get_mut(age as usize)) {
                    sum.add(latencies);
                }
            }
        }
        history
    }
}

//! What is counted: load under names, and latencies.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::names::Parent;

/// The load under one name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Tally {
    pub(super) reads: u64,
    pub(super) writes: u64,
    pub(super) bytes_in: u64,
    pub(super) bytes_out: u64,
    pub(super) watchers: u64,
    pub(super) keys: u64,
    pub(super) stored_bytes: u64,
}

impl Tally {
    pub(super) const fn add(&mut self, other: &Self) {
        self.reads = self.reads.saturating_add(other.reads);
        self.writes = self.writes.saturating_add(other.writes);
        self.bytes_in = self.bytes_in.saturating_add(other.bytes_in);
        self.bytes_out = self.bytes_out.saturating_add(other.bytes_out);
        self.watchers = self.watchers.saturating_add(other.watchers);
        self.keys = self.keys.saturating_add(other.keys);
        self.stored_bytes = self.stored_bytes.saturating_add(other.stored_bytes);
    }

    /// Decides which names a full table keeps. A KiB weighs as much as a request.
    pub(super) const fn weight(&self) -> u64 {
        let bytes = self.bytes_in + self.bytes_out + self.stored_bytes;
        (self.reads + self.writes + self.watchers + self.keys) * 1024 + bytes
    }
}

/// Tallies by name. A name's tally does not include those of its children.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Table(pub(super) BTreeMap<Vec<u8>, Tally>);

impl Table {
    pub(super) fn add(&mut self, name: &[u8], tally: &Tally) {
        match self.0.get_mut(name) {
            Some(sum) => sum.add(tally),
            None => drop(self.0.insert(name.to_vec(), *tally)),
        }
    }

    /// Folds the lighter half of the names into their parents, until at most `names_max` are left.
    pub(super) fn shrink(&mut self, names_max: usize, parent: Parent) {
        while self.0.len() > names_max {
            let mut light: Vec<_> = std::mem::take(&mut self.0).into_iter().collect();
            light.sort_by_key(|(_, tally)| tally.weight());
            self.0.extend(light.split_off(light.len() - names_max / 2));
            for (name, tally) in &light {
                if let Some(parent) = parent(name) {
                    self.add(parent, tally);
                }
            }
        }
    }
}

/// Counts latencies in four buckets for each power of two, so a quantile is at most a quarter too high.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Histogram(Vec<u32>);

impl Histogram {
    /// The last one begins at 29 s.
    const BUCKETS: usize = 96;

    pub(super) fn record(&mut self, latency_us: u64) {
        let shift = latency_us.max(4).ilog2() - 2;
        self.add_to(4 * shift as usize + (latency_us >> shift) as usize, 1);
    }

    fn add_to(&mut self, bucket: usize, count: u32) {
        let bucket = bucket.min(Self::BUCKETS - 1);
        if self.0.len() <= bucket {
            self.0.resize(bucket + 1, 0);
        }
        self.0[bucket] = self.0[bucket].saturating_add(count);
    }

    pub(super) fn add(&mut self, other: &Self) {
        other.0.iter().enumerate().for_each(|(bucket, count)| self.add_to(bucket, *count));
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }

    pub(super) fn count(&self) -> u64 {
        self.0.iter().copied().map(u64::from).sum()
    }

    /// The latency that this many percent of the requests were below; 0 without requests.
    pub(super) fn percentile_us(&self, percent: u64) -> u64 {
        let (rank, mut seen) = ((self.count() * percent).div_ceil(100).max(1), 0);
        let bucket = self.0.iter().position(|count| {
            seen += u64::from(*count);
            seen >= rank
        });
        bucket.map_or(0, |bucket| {
            let shift = (bucket / 4).saturating_sub(1);
            ((bucket - 4 * shift + 1) as u64) << shift
        })
    }
}

/// The requests that have ended in one second.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Latencies {
    pub(super) reads: Histogram,
    pub(super) writes: Histogram,
}

impl Latencies {
    pub(super) fn add(&mut self, other: &Self) {
        self.reads.add(&other.reads);
        self.writes.add(&other.writes);
    }
}

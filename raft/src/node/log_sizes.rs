//! Estimates the size of the entries that have left memory, from samples of the log's running total of bytes.

use crate::core::{Index, Raft};

/// Beyond this many, every second sample is dropped. So old parts of the log have fewer.
const SAMPLES_MAX: usize = 256;

/// An entry, and the running total at its end.
type Sample = (Index, u64);

#[derive(Default)]
pub(super) struct LogSizes {
    /// Oldest first.
    samples: Vec<Sample>,
}

impl LogSizes {
    pub(super) fn tick(&mut self, raft: &Raft) {
        self.record(raft.released_total());
    }

    /// The size of the entries after `after`, up to and including `through`. Those that were never in memory do not count.
    pub(super) fn bytes_between(&self, raft: &Raft, after: Index, through: Index) -> u64 {
        let released_after = |index| self.released_bytes(index, raft.released_total());
        let (_, in_memory_bytes) = raft.in_memory(after, through);
        released_after(after).saturating_sub(released_after(through)) + in_memory_bytes
    }

    fn record(&mut self, sample: Sample) {
        match self.samples.last() {
            Some(last) if *last == sample => return,
            // A snapshot has replaced the log.
            Some((index, total)) if sample.0 <= *index || sample.1 <= *total => self.samples.clear(),
            _ => {}
        }
        if self.samples.len() == SAMPLES_MAX {
            self.samples = self.samples.iter().copied().step_by(2).collect();
        }
        self.samples.push(sample);
    }

    /// The size of the entries after `after`, up to and including `newest`. Those before the first sample do not count.
    fn released_bytes(&self, after: Index, newest: Sample) -> u64 {
        // This runs for each proposal, and the entries that followers lack are usually still in memory.
        if after >= newest.0 {
            return 0;
        }
        let (older, newer) =
            self.samples.split_at(self.samples.partition_point(|(index, _)| *index <= after));
        let (next_index, next_total) = newer.first().copied().unwrap_or(newest);
        let entry_bytes = older.last().and_then(|(index, total)| {
            next_total.saturating_sub(*total).checked_div(next_index.0.saturating_sub(index.0))
        });
        entry_bytes.unwrap_or(0) * next_index.0.saturating_sub(after.0) + newest.1.saturating_sub(next_total)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_large_entry_does_not_stand_for_the_small_ones() {
        let mut sizes = LogSizes::default();
        (0..=1_000).for_each(|index| sizes.record((Index(index), 10 * index)));
        let newest = (Index(1_001), 1_010_000);
        let bytes = [3, 1_000, 1_001, 1_002].map(|after| sizes.released_bytes(Index(after), newest));
        assert_eq!(bytes, [1_009_970, 1_000_000, 0, 0]);
        assert!(sizes.samples.len() <= SAMPLES_MAX);
    }
}

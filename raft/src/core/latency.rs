//! Measures how long a follower takes to acknowledge entries: the round trip and its write.
//!
//! One entry is timed at a time, as TCP does for its round trips (RFC 6298).

use super::types::Index;

/// How many measurements are remembered.
const SAMPLES: usize = 8;
/// Among fewer than this many, none counts as an exception.
const FEW_SAMPLES: u8 = 3;

/// The latency of one follower, in ticks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Latency {
    /// The entry that is being timed, and its ticks so far.
    running: Option<(Index, u32)>,
    /// The newest is first.
    samples: [u32; SAMPLES],
    /// How many there are, up to [`FEW_SAMPLES`].
    count: u8,
}

impl Latency {
    /// The follower has yet to acknowledge this entry.
    pub(super) fn awaits(&mut self, index: Index) {
        self.running.get_or_insert((index, 0));
    }

    pub(super) fn tick(&mut self) {
        if let Some((_, ticks)) = &mut self.running {
            *ticks = ticks.saturating_add(1);
        }
    }

    /// The follower durably has everything up to `matched`.
    pub(super) fn acknowledged(&mut self, matched: Index) {
        if let Some((_, ticks)) = self.running.take_if(|(index, _)| *index <= matched) {
            self.samples.rotate_right(1);
            self.samples[0] = ticks;
            self.count = FEW_SAMPLES.min(self.count + 1);
        }
    }

    /// How long its slower writes take. The slowest is left out, because it may be from a restart or a pause.
    pub(super) fn usual_ticks(&self) -> u32 {
        let mut sorted = self.samples;
        sorted.sort_unstable();
        sorted[SAMPLES - 2]
    }

    /// How long the entry that is being timed has taken so far.
    pub(super) fn waiting_ticks(&self) -> u32 {
        self.running.map_or(0, |(_, ticks)| ticks)
    }

    /// How long a write may take now: also as long as the last one, and as the running one so far.
    pub(super) fn expected_ticks(&self) -> u32 {
        let last =
            if self.count < FEW_SAMPLES { self.samples[0].max(self.samples[1]) } else { self.samples[0] };
        self.usual_ticks().max(last).max(self.waiting_ticks())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_slow_write_counts_until_the_next_and_two_count_for_longer() {
        let mut latency = Latency::default();
        let mut write = |ticks| {
            latency.awaits(Index(1));
            (0..ticks).for_each(|_| latency.tick());
            assert!(latency.expected_ticks() >= ticks, "before it has ended");
            latency.acknowledged(Index(1));
            latency.expected_ticks()
        };
        assert_eq!(
            [50, 0, 1].map(&mut write),
            [50, 50, 1],
            "the second may have shared the fsync of the first"
        );
        (0..SAMPLES).for_each(|_| _ = write(1));
        let expected = [90, 1, 70, 1, 1, 1, 1, 1, 1].map(&mut write);
        assert_eq!(expected, [90, 1, 70, 70, 70, 70, 70, 70, 1]);
    }
}

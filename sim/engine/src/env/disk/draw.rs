//! A random generator for the simulated disk.

use crate::random::split_mix;

/// A small generator (splitmix64). Each number is a hash of a counter, so equal seeds always give equal numbers.
#[derive(Clone, Debug)]
pub(super) struct Draw(u64);

impl Draw {
    pub(super) const fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub(super) const fn next(&mut self) -> u64 {
        let drawn = split_mix(self.0);
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        drawn
    }

    /// A number below `bound`, which is not 0.
    pub(super) const fn below(&mut self, bound: u64) -> u64 {
        // The remainder is slightly biased, which does not matter here.
        self.next() % bound
    }

    /// True with a probability of `percent` in 100.
    pub(super) const fn chance(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }
}

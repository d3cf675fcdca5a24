//! A seeded random generator, the source of every random choice in the simulation.
//!
//! The generator is xoshiro256++, seeded through SplitMix64 (Blackman and Vigna, public domain). It is implemented
//! here and uses only integers. So a seed gives the same draws with any version of other crates and with any
//! floating-point library.
//!
//! A simulated run has many named *streams*, such as `Random::stream(seed, "network")`. Draws from one stream do not
//! affect another. So removing a fault from a plan leaves the workload unchanged.

use serde::{Deserialize, Serialize};

/// One stream of random draws.
#[derive(Clone, Debug)]
pub struct Random {
    state: [u64; 4],
}

/// One step of SplitMix64. It also spreads the values of a counter over all 64 bits.
pub const fn split_mix(state: u64) -> u64 {
    let z = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// The seed of the stream `name` in the run with this `seed`.
pub fn derive(seed: u64, name: &str) -> u64 {
    name.bytes().fold(split_mix(seed), |hash, byte| split_mix(hash ^ u64::from(byte)))
}

impl Random {
    /// Creates a stream from a seed.
    pub const fn new(seed: u64) -> Self {
        let a = split_mix(seed);
        let b = split_mix(a);
        let c = split_mix(b);
        let d = split_mix(c);
        Self { state: [a, b, c, d] }
    }

    /// Creates the stream `name` of the run with this `seed`. Do not rename streams: what a saved plan does depends on
    /// their names.
    pub fn stream(seed: u64, name: &str) -> Self {
        Self::new(derive(seed, name))
    }

    /// 64 random bits.
    pub const fn next_u64(&mut self) -> u64 {
        let s = &mut self.state;
        let result = s[0].wrapping_add(s[3]).rotate_left(23).wrapping_add(s[0]);
        let t = s[1] << 17;
        s[2] ^= s[0];
        s[3] ^= s[1];
        s[1] ^= s[2];
        s[0] ^= s[3];
        s[2] ^= t;
        s[3] = s[3].rotate_left(45);
        result
    }

    /// A number below `bound`, which is not 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        assert!(bound > 0, "a draw below 0");
        // Lemire's multiplication; its bias is below bound / 2^64.
        let product = u128::from(self.next_u64()) * u128::from(bound);
        (product >> 64) as u64
    }

    /// A number from `low` to `high`, both included.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        assert!(low <= high, "a draw between {low} and {high}");
        low + self.below(high - low + 1)
    }

    /// A number in `range`, which must not be empty: `range(1..10)` is at most 9.
    pub fn range<T>(&mut self, range: std::ops::Range<T>) -> T
    where
        T: TryInto<i128> + TryFrom<i128>,
    {
        let (Ok(start), Ok(end)) = (range.start.try_into(), range.end.try_into()) else {
            panic!("a range that does not fit into 127 bits")
        };
        let below = u64::try_from(end - start).unwrap_or(u64::MAX);
        match T::try_from(start + i128::from(self.below(below))) {
            Ok(number) => number,
            Err(_) => unreachable!("the number is between the ends of the range"),
        }
    }

    /// True with a probability of `per_mille` in 1,000.
    pub fn chance(&mut self, per_mille: u32) -> bool {
        per_mille > 0 && self.below(1_000) < u64::from(per_mille)
    }

    /// One of `items`, which must not be empty.
    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        assert!(!items.is_empty(), "a draw from nothing");
        &items[self.below(items.len() as u64) as usize]
    }

    pub fn shuffle<T>(&mut self, items: &mut [T]) {
        for i in (1..items.len()).rev() {
            items.swap(i, self.below(i as u64 + 1) as usize);
        }
    }

    /// An exponentially distributed number with the given mean, computed with integers only: minus the binary
    /// logarithm of a uniform draw, interpolated linearly between powers of two.
    pub fn exponential(&mut self, mean: u64) -> u64 {
        const MEAN_16_16: u128 = 98_304; // the mean of the approximation below, times 2^16
        let draw = self.next_u64() | 1;
        let zeros = draw.leading_zeros();
        let fraction = (draw << zeros << 1 >> 48) as u128;
        let log_16_16 = (u128::from(zeros) << 16) + (65_536 - fraction);
        u64::try_from(u128::from(mean) * log_16_16 / MEAN_16_16).unwrap_or(u64::MAX)
    }
}

/// A distribution of durations, in nanoseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Delay {
    /// All values from `low_ns` to `high_ns` are equally likely.
    Uniform { low_ns: u64, high_ns: u64 },
    /// At least `low_ns`, plus an exponentially distributed part with this mean.
    Exponential { low_ns: u64, mean_ns: u64 },
    /// Usually fast, but so many of 1,000 delays are slow. Each is longer or shorter by up to a half.
    Bimodal { fast_ns: u64, slow_ns: u64, slow_per_mille: u32 },
}

impl Delay {
    /// The longest possible delay.
    pub const fn longest_ns(&self) -> u64 {
        match *self {
            Self::Uniform { high_ns, .. } => high_ns,
            Self::Exponential { low_ns, mean_ns } => low_ns + 20 * mean_ns,
            Self::Bimodal { slow_ns, .. } => slow_ns + slow_ns / 2,
        }
    }

    /// The shortest possible delay.
    pub const fn shortest_ns(&self) -> u64 {
        match *self {
            Self::Uniform { low_ns, .. } | Self::Exponential { low_ns, .. } => low_ns,
            Self::Bimodal { fast_ns, .. } => fast_ns / 2,
        }
    }

    /// About how long most delays are.
    pub const fn typical_ns(&self) -> u64 {
        match *self {
            Self::Uniform { low_ns, high_ns } => (low_ns + high_ns) / 2,
            Self::Exponential { low_ns, mean_ns } => low_ns + mean_ns,
            Self::Bimodal { fast_ns, .. } => fast_ns,
        }
    }

    pub fn draw(&self, random: &mut Random) -> u64 {
        match *self {
            Self::Uniform { low_ns, high_ns } => random.between(low_ns, high_ns),
            Self::Exponential { low_ns, mean_ns } => {
                // The tail is cut off. A delay of a minute would be a partition, and partitions are drawn separately.
                low_ns + random.exponential(mean_ns).min(20 * mean_ns)
            }
            Self::Bimodal { fast_ns, slow_ns, slow_per_mille } => {
                let middle = if random.chance(slow_per_mille) { slow_ns } else { fast_ns };
                middle / 2 + random.below(middle + 1)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn xoshiro_gives_its_reference_sequence() {
        let mut random = Random { state: [1, 2, 3, 4] };
        let drawn: Vec<u64> = (0..4).map(|_| random.next_u64()).collect();
        assert_eq!(drawn, [41_943_041, 58_720_359, 3_588_806_011_781_223, 3_591_011_842_654_386]);
    }
}

//! Decides when the log gives up the files that it keeps for reuse.
//!
//! A new segment is written twice, first with zeros. A busy node with a large state frees many segments at each snapshot, and needs as many
//! again before the next. So it keeps them while it uses them, and a few otherwise.

use crate::wal::SPARES_KEPT;

/// The files beyond [`SPARES_KEPT`] are removed if none was used or added for so many ticks.
const UNUSED_TICKS: u32 = 500;

#[derive(Default)]
pub(super) struct Spares {
    count: usize,
    unused_ticks: u32,
}

impl Spares {
    /// Counts a tick at which the log has `count` files for reuse. Returns how many it should keep, if that is fewer.
    pub(super) fn tick(&mut self, count: usize, is_space_low: bool) -> Option<usize> {
        self.unused_ticks = if count == self.count { self.unused_ticks.saturating_add(1) } else { 0 };
        self.count = count;
        let is_unused = self.unused_ticks >= crate::drawn!(UNUSED_TICKS) && !crate::mutant!("spares-kept");
        Some(crate::drawn!(SPARES_KEPT)).filter(|kept| count > *kept && (is_unused || is_space_low))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_spares_stay_while_they_are_used_and_there_is_space() {
        let mut spares = Spares::default();
        for count in [30, 29, 28] {
            assert!((0..UNUSED_TICKS).all(|_| spares.tick(count, false).is_none()));
        }
        assert_eq!(spares.tick(28, false), Some(SPARES_KEPT));
        assert_eq!(spares.tick(40, true), Some(SPARES_KEPT));
        assert!((0..2 * UNUSED_TICKS).all(|_| spares.tick(SPARES_KEPT, true).is_none()));
    }
}

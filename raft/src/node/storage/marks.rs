//! Decides when the log [records how far it is durable](crate::wal::Wal::mark_synced).
//!
//! A mark takes an fsync. In a busy log, the next write brings one along, so only an idle log needs its own. On a slow disk, it
//! also waits as long as the last write took. Otherwise a client that writes again at once would wait for two fsyncs each time.

/// A write that takes this many ticks is slow.
const SLOW_TICKS: u32 = 20;
/// The longest that a mark waits.
const DELAY_TICKS_MAX: u32 = 200;

#[derive(Default)]
pub(super) struct Marks {
    /// Whether entries were appended since the last mark.
    is_needed: bool,
    /// Whether the log was written since the last tick.
    is_busy: bool,
    /// How long the last write has taken, and how long the log has been idle since.
    write_ticks: u32,
    idle_ticks: u32,
}

impl Marks {
    /// A write begins.
    pub(super) fn writing(&mut self) {
        *self = Self { is_needed: self.is_needed, is_busy: true, ..Self::default() };
    }

    /// New records are durable.
    pub(super) fn appended(&mut self) {
        self.is_needed = true;
    }

    /// Counts a tick. `is_quiet`: no write is in progress. Returns whether to write a mark now.
    pub(super) fn tick(&mut self, is_quiet: bool) -> bool {
        let was_busy = std::mem::take(&mut self.is_busy);
        let ticks = if is_quiet { &mut self.idle_ticks } else { &mut self.write_ticks };
        *ticks = (*ticks + 1).min(DELAY_TICKS_MAX);
        let has_waited = self.write_ticks < SLOW_TICKS || self.idle_ticks >= self.write_ticks;
        is_quiet && !was_busy && has_waited && std::mem::take(&mut self.is_needed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_follows_a_fast_write_at_once_and_a_slow_one_after_as_long_again() {
        let mut marks = Marks::default();
        for (write_ticks, expected) in [(0, 2), (3, 1), (70, 70), (5_000, DELAY_TICKS_MAX), (1, 1)] {
            marks.writing();
            assert!((0..write_ticks).all(|_| !marks.tick(false)));
            marks.appended();
            let due: Vec<u32> = (1..1_000).filter(|_| marks.tick(true)).collect();
            assert_eq!(due, [expected], "after a write of {write_ticks} ticks");
        }
    }
}

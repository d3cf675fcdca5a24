//! Decides when a snapshot is worth writing because it frees disk space.
//!
//! The newest snapshot and the log after it keep what the state machine has removed since: a snapshot has its own copy of rows,
//! and links to files. Only a newer snapshot frees that. No entry needs to follow a compaction, and nothing tells the node when a
//! reader lets go of old data. So the node *surveys* its state at intervals, also when it is idle.

/// Ticks between two surveys.
const SURVEY_TICKS: u32 = 100;
/// Less than this part of the log between two snapshots is never worth a snapshot.
const LOG_PART_MIN: u64 = 16;

/// When the next survey is due.
#[derive(Default)]
pub(super) struct SurveyTimer {
    ticks: u32,
    is_running: bool,
    /// The size of the entries that a follower has taken since a survey last could have begun a snapshot.
    pub(super) unsurveyed_bytes: u64,
    /// The size of the commands that a leader has appended since then, although writes are refused.
    pub(super) freeing_bytes: u64,
}

impl SurveyTimer {
    /// Counts a tick. Returns whether a survey begins.
    pub(super) fn tick(&mut self) -> bool {
        self.ticks = self.ticks.saturating_add(1);
        let begins = self.ticks >= SURVEY_TICKS && !self.is_running;
        self.is_running |= begins;
        begins
    }

    pub(super) fn ended(&mut self) {
        self.ticks = 0;
        self.is_running = false;
    }

    /// Makes the next tick begin a survey.
    pub(super) const fn hurry(&mut self) {
        self.ticks = SURVEY_TICKS;
    }
}

/// The size that a snapshot would have now, as the state machine estimates it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StateSize {
    /// What must be written.
    pub(crate) own_bytes: u64,
    pub(crate) linked_bytes: u64,
}

impl StateSize {
    pub(crate) const fn bytes(self) -> u64 {
        self.own_bytes.saturating_add(self.linked_bytes)
    }
}

/// What a survey has found.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Survey {
    pub(crate) state: StateSize,
    /// Whether the newest snapshot may link a file that the store has removed. This is only checked while space is low.
    ///
    /// The sizes hardly show it: a rewritten file is only a little smaller than the old one, but both are on the disk.
    pub(crate) may_have_stale_link: bool,
}

/// The log that has grown in vain: it has hardly changed the size of the state, and no snapshot fitted that could have freed it.
///
/// After a large delete, the next snapshot may not fit until the history is compacted. Commands that change nothing, such as deletes of
/// absent keys, could then take all space, and with it that of the smaller snapshot after the compaction. So a member with much of
/// such log reports critical space early. That leaves only the compaction, which makes the state smaller.
#[derive(Default)]
pub(super) struct FutileLog {
    bytes: u64,
    /// The log after the newest snapshot, at the last survey.
    unsaved_bytes: u64,
    /// The size of the state before the first of these bytes. So many small deletes or compactions add up.
    state_bytes: u64,
}

impl FutileLog {
    /// `is_stuck`: space is low, and a snapshot does not fit.
    pub(super) fn surveyed(&mut self, state: StateSize, unsaved_bytes: u64, is_stuck: bool) {
        self.bytes += unsaved_bytes.saturating_sub(self.unsaved_bytes);
        self.unsaved_bytes = unsaved_bytes;
        // The size of the state is an estimate, so a small part of it is noise. A useful command changes it by a good part of its own size.
        let noise_bytes = state.bytes() / 64;
        let useful_bytes = self.bytes / 4;
        let has_grown = state.bytes() > self.state_bytes + noise_bytes.max(useful_bytes);
        let has_shrunk = state.bytes() + noise_bytes < self.state_bytes;
        if !is_stuck || has_grown || has_shrunk {
            self.bytes = 0;
            self.state_bytes = state.bytes();
        }
    }

    /// Whether it has taken a quarter of the low limit.
    pub(super) fn is_too_long(&self, low_bytes: u64) -> bool {
        self.bytes > low_bytes / 4 && !crate::mutant!("futile-log-unbounded")
    }
}

/// What a new snapshot would replace.
#[derive(Clone, Copy)]
pub(super) struct Replaceable {
    /// The state in the newest snapshot.
    pub(super) snapshot_bytes: u64,
    /// The log after it.
    pub(super) log_bytes: u64,
    /// How much larger than the newest file the new one would be, without linked files.
    pub(super) growth_bytes: u64,
    /// The low limit of free space.
    pub(super) low_bytes: u64,
    /// The usual length of the log between two snapshots. With 0, the number of its entries bounds the log.
    pub(super) log_bytes_min: u64,
}

impl Replaceable {
    /// Whether to write a snapshot of `state`. It must free more than it writes, unless the disk space is low.
    pub(super) fn is_worth(self, state: StateSize, is_space_low: bool) -> bool {
        let log_bytes = if self.log_bytes_min == 0 { 0 } else { self.log_bytes };
        let in_snapshot = self.snapshot_bytes.saturating_sub(state.bytes());
        let with_log = self.snapshot_bytes.saturating_add(log_bytes).saturating_sub(state.bytes());
        let least = self.log_bytes_min / LOG_PART_MIN;
        // Large values are in the log and in their files, which a snapshot only links. So it frees their log even if none is dead.
        // A member needs that if it stays low on space while a quorum takes writes. It waits longer if the snapshot is large, but
        // uses only a quarter of the low limit meanwhile.
        let log_bytes_least = (state.own_bytes / 4).clamp(self.low_bytes / 16, self.low_bytes / 4);
        let frees_log = self.log_bytes.saturating_sub(self.growth_bytes) > log_bytes_least
            && !crate::mutant!("low-member-keeps-log");
        (is_space_low && (with_log > least || frees_log))
            || in_snapshot > least.max(state.own_bytes)
            || with_log > self.log_bytes_min.max(state.own_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_log_that_changes_nothing_while_no_snapshot_fits_is_futile() {
        // For each survey: the state, the log after the newest snapshot, and whether the member is stuck.
        let is_too_long = |surveys: &[(u64, u64, bool)]| {
            let mut log = FutileLog::default();
            for &(own_bytes, unsaved_bytes, is_stuck) in surveys {
                log.surveyed(StateSize { own_bytes, linked_bytes: 0 }, unsaved_bytes, is_stuck);
            }
            log.is_too_long(400)
        };
        assert!(is_too_long(&[(1_000, 0, true), (1_000, 60, true), (1_000, 120, true)]));
        assert!(!is_too_long(&[(1_000, 0, false), (1_000, 500, false), (1_000, 560, true)]), "earlier log");
        assert!(!is_too_long(&[(1_000, 0, true), (1_100, 200, true)]), "deletes add tombstones");
        assert!(!is_too_long(&[(1_000, 0, true), (1_000, 200, true), (500, 210, true)]), "a compaction");
        let small_deletes = Vec::from_iter((0..10).map(|step| (1_000 + 10 * step, 20 * step, true)));
        assert!(!is_too_long(&small_deletes));
        let small_compactions = [(1_000, 0, true), (1_000, 200, true), (990, 201, true), (980, 202, true)];
        assert!(!is_too_long(&small_compactions));
    }

    #[test]
    fn a_snapshot_must_free_more_than_it_writes_unless_space_is_low() {
        // Snapshot, log, rows, files; whether it is due with ample and with low space.
        for (snapshot_bytes, log_bytes, own_bytes, linked_bytes, expected) in [
            (1_000, 0, 50, 950, [false, false]),
            (1_000, 5_000, 50, 5_950, [false, true]),
            (1_000, 5_000, 5_050, 950, [false, false]),
            (1_000, 0, 5, 990, [false, false]),
            (1_000, 0, 50, 920, [false, true]),
            (1_000, 0, 50, 800, [true, true]),
            (0, 100, 5, 0, [false, true]),
            (0, 200, 5, 0, [true, true]),
            (1_000, 1_000, 50, 950, [true, true]),
        ] {
            let growth_bytes = u64::saturating_sub(own_bytes, 50);
            let old =
                Replaceable { snapshot_bytes, log_bytes, growth_bytes, low_bytes: 160, log_bytes_min: 160 };
            let state = StateSize { own_bytes, linked_bytes };
            let due = [false, true].map(|is_low| old.is_worth(state, is_low));
            assert_eq!(due, expected, "{snapshot_bytes} and {log_bytes} for {state:?}");
        }
    }
}

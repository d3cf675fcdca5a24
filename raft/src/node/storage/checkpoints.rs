//! Decides when the state machine's store is written, and how far applying may get ahead of it.
//!
//! One job writes to the store at a time: a checkpoint or a step of the cleanup.
//!
//! - Each checkpoint is followed by a cleanup of [`CLEANUP_RATIO`] times its size, before the next one starts. So the
//!   store does not grow faster than it is cleaned up, whatever the load.
//! - The rest of the cleanup runs at a fixed pace.
//! - Applying waits while too much of the state is only in memory. As the checkpoint and the cleanup after it advance,
//!   more can be applied. So a slow disk makes clients slower, but does not stop them.
//! - A checkpoint that does not fit on the disk is postponed. The cleanup goes on. Applying may add two more checkpoints' worth,
//!   because reads wait for the first entry of a new leader.
//! - A checkpoint whose space is taken while it runs is paused.

use std::collections::VecDeque;

use crate::core::LogId;

/// How much of the state may be only in memory, as a multiple of the bytes between two checkpoints. So a disk that is
/// slow for a moment delays nothing, and memory stays bounded.
const BEHIND_MAX: u64 = 2;
/// A cleanup that removes one byte may have to read two, because half of the store can be live. Meanwhile, more is
/// written.
const CLEANUP_RATIO: u64 = 3;
/// Ticks between two steps of the cleanup, after those that a checkpoint requires. With ticks of 10 ms, this gives 33
/// MiB per second.
const CLEANUP_TICKS: u32 = 3;
/// Ticks between two checkpoints if little is written. Only a checkpoint lets the cleanup remove what was deleted, so a
/// full cluster could not free space by deletions without it.
const QUIET_TICKS: u32 = 500;
/// Ticks between two attempts at a checkpoint that does not fit.
const RETRY_TICKS: u32 = 20;
/// The least time between two warnings about the space that a checkpoint lacks.
const WARNING_TICKS: u32 = 200;

/// A job that writes to the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StoreJob {
    Checkpoint,
    /// A step of the cleanup.
    Cleanup,
}

pub(crate) struct Checkpoints {
    /// A checkpoint starts when this much has been applied since the last one.
    bytes: u64,
    /// The last entry that is durable in the store.
    last: LogId,
    running: Option<StoreJob>,
    /// Whether a checkpoint was requested.
    requested: bool,
    /// Ticks since the last checkpoint ended.
    ticks: u32,
    /// The size of the current checkpoint, and how much of it is not written yet.
    checkpoint_bytes: u64,
    unwritten_bytes: u64,
    /// Bytes that are applied, but neither in the store nor in the checkpoint that is being written.
    unsaved_bytes: u64,
    /// What the state machine will count as unsaved before it applies the next group.
    reported_bytes: u64,
    /// The sizes of the groups that were passed to the state machine and are not applied yet.
    given: VecDeque<u64>,
    /// How many of these groups were passed on before the current checkpoint started. The checkpoint includes them.
    before_cut: usize,
    /// The total size of the other groups.
    given_bytes: u64,
    /// Whether the state machine has ever reported unsaved bytes.
    has_store: bool,
    has_cleanup: bool,
    cleanup: CleanupPace,
    postponed: Option<Postponed>,
    pause: Option<Pause>,
    /// The missing bytes in the last warning about a checkpoint that waits.
    warned_bytes: u64,
    ticks_since_warning: u32,
    /// Whether the state was discarded, so that there is nothing to write until a snapshot is loaded.
    is_discarded: bool,
}

/// A checkpoint that has begun, and has had to wait for disk space.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pause {
    Waiting { ticks_left: u32 },
    Resumed,
}

/// A checkpoint that waits for disk space.
struct Postponed {
    /// What was unsaved at its first attempt.
    bytes: u64,
    /// The time until the next attempt.
    ticks_left: u32,
}

/// When the next step of the cleanup is due.
struct CleanupPace {
    /// Whether there may be something to clean up.
    is_needed: bool,
    /// Whether there was something to clean up when the current checkpoint started. If so, a cleanup follows it.
    follows: bool,
    /// How much must be cleaned up before the next checkpoint.
    owed_bytes: u64,
    /// The time until the next step if nothing is owed.
    ticks_left: u32,
}

impl Checkpoints {
    /// `has_cleanup`: the state machine has a [`Cleanup`](crate::state_machine::Cleanup).
    pub(crate) fn new(bytes: u64, last: LogId, has_cleanup: bool) -> Self {
        Self {
            bytes,
            last,
            running: None,
            requested: false,
            ticks: 0,
            checkpoint_bytes: 0,
            unwritten_bytes: 0,
            unsaved_bytes: 0,
            reported_bytes: 0,
            given: VecDeque::new(),
            before_cut: 0,
            given_bytes: 0,
            has_store: false,
            has_cleanup,
            postponed: None,
            pause: None,
            warned_bytes: 0,
            ticks_since_warning: 0,
            is_discarded: false,
            cleanup: CleanupPace { is_needed: has_cleanup, follows: false, owed_bytes: 0, ticks_left: 0 },
        }
    }

    /// How much is applied between two checkpoints.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn last(&self) -> LogId {
        self.last
    }

    /// Whether the state machine has applied all groups.
    pub(crate) fn is_idle(&self) -> bool {
        self.given.is_empty()
    }

    /// A group of this size is passed to the state machine.
    pub(crate) fn given(&mut self, bytes: u64) {
        self.given.push_back(bytes);
        self.given_bytes += bytes;
    }

    /// The oldest group is applied. The state machine reports how much of its state is not in the store. Returns by how much
    /// more than the group's size that has grown.
    pub(crate) fn applied(&mut self, unsaved_bytes: u64) -> u64 {
        let Some(bytes) = self.given.pop_front() else { panic!("applied a group that was never passed on") };
        self.has_store |= unsaved_bytes > 0;
        let before = std::mem::replace(&mut self.reported_bytes, unsaved_bytes);
        if self.before_cut > 0 {
            self.before_cut -= 1;
            if self.before_cut == 0 {
                self.reported_bytes = 0;
            }
        } else {
            self.given_bytes -= bytes;
            self.unsaved_bytes = unsaved_bytes;
        }
        unsaved_bytes.saturating_sub(before + bytes)
    }

    /// The store contains exactly the snapshot that ends at `last`. The files of the store before it may be left.
    pub(crate) fn loaded(&mut self, last: LogId) {
        self.last = self.last.max(last);
        (self.unsaved_bytes, self.reported_bytes) = (0, 0);
        // The snapshot has replaced the groups of a blocked state machine.
        self.given.clear();
        (self.given_bytes, self.before_cut) = (0, 0);
        self.cleanup.is_needed = self.has_cleanup;
        self.postponed = None;
        self.is_discarded = false;
    }

    /// The state is discarded, together with a checkpoint that has paused. Only the cleanup goes on.
    pub(crate) fn discarded(&mut self) {
        self.loaded(self.last);
        self.running = None;
        self.pause = None;
        self.unwritten_bytes = 0;
        self.is_discarded = true;
    }

    pub(crate) fn is_discarded(&self) -> bool {
        self.is_discarded
    }

    /// Requests a checkpoint, unless one is being written.
    pub(crate) fn request(&mut self) {
        self.requested = self.running != Some(StoreJob::Checkpoint);
    }

    /// There is something to clean up.
    pub(crate) fn request_cleanup(&mut self) {
        self.cleanup.is_needed = true;
    }

    /// A snapshot that ends at `last` was written. The log is kept from the last checkpoint, so a state machine that never has
    /// unsaved bytes needs one now.
    pub(crate) fn snapshot_taken(&mut self, last: LogId) {
        self.requested |= !self.has_store && self.last < last && !crate::mutant!("machine-log-kept");
    }

    /// Counts a tick.
    pub(crate) fn tick(&mut self) {
        self.cleanup.ticks_left = self.cleanup.ticks_left.saturating_sub(1);
        if let Some(postponed) = &mut self.postponed {
            postponed.ticks_left = postponed.ticks_left.saturating_sub(1);
        }
        if let Some(Pause::Waiting { ticks_left }) = &mut self.pause {
            *ticks_left = ticks_left.saturating_sub(1);
        }
        self.ticks_since_warning = self.ticks_since_warning.saturating_add(1);
        self.ticks = self.ticks.saturating_add(1);
        if self.ticks >= crate::drawn!(QUIET_TICKS, 8) && self.unsaved_bytes > 0 {
            self.request();
        }
    }

    /// The next job, if one is due. It counts as started.
    pub(crate) fn begin_next(&mut self) -> Option<StoreJob> {
        if self.running.is_some() {
            return None;
        }
        let CleanupPace { is_needed, owed_bytes, ticks_left, .. } = self.cleanup;
        let is_checkpoint_due = match &self.postponed {
            _ if self.is_discarded => false,
            Some(postponed) => postponed.ticks_left == 0,
            None => self.requested || self.unsaved_bytes >= self.bytes,
        };
        self.running = if is_needed && owed_bytes > 0 {
            Some(StoreJob::Cleanup)
        } else if is_checkpoint_due {
            self.cut();
            Some(StoreJob::Checkpoint)
        } else if is_needed && ticks_left == 0 {
            Some(StoreJob::Cleanup)
        } else {
            None
        };
        self.running
    }

    fn cut(&mut self) {
        self.requested = false;
        self.cleanup.follows = self.cleanup.is_needed;
        self.checkpoint_bytes = self.unsaved_bytes + self.given_bytes;
        self.unwritten_bytes = self.checkpoint_bytes;
        (self.unsaved_bytes, self.given_bytes, self.before_cut) = (0, 0, self.given.len());
        if self.given.is_empty() {
            self.reported_bytes = 0;
        }
    }

    pub(crate) fn is_running(&self) -> bool {
        self.running == Some(StoreJob::Checkpoint)
    }

    pub(crate) fn is_postponed(&self) -> bool {
        self.postponed.is_some()
    }

    /// The checkpoint has not begun, for lack of disk space. The state machine still has `unsaved_bytes`.
    pub(crate) fn postpone(&mut self, unsaved_bytes: u64) {
        self.running = None;
        self.unwritten_bytes = 0;
        self.unsaved_bytes = unsaved_bytes;
        self.reported_bytes = unsaved_bytes;
        self.before_cut = 0;
        self.given_bytes = self.given.iter().sum();
        let bytes = self.postponed.as_ref().map_or(unsaved_bytes, |earlier| earlier.bytes);
        self.postponed = Some(Postponed { bytes, ticks_left: RETRY_TICKS });
    }

    /// The checkpoint waits between two steps, for lack of disk space. Returns whether that is new.
    pub(crate) fn pause(&mut self) -> bool {
        self.pause.replace(Pause::Waiting { ticks_left: RETRY_TICKS }).is_none()
    }

    /// Whether to log what a waiting checkpoint lacks: if the wait `is_new`, and when the figure has changed. Other files grow
    /// meanwhile, so an operator who frees what an old warning names may free too little.
    pub(crate) fn must_warn(&mut self, missing_bytes: u64, is_new: bool) -> bool {
        let has_changed = missing_bytes != self.warned_bytes && !crate::mutant!("shortage-told-once");
        let must_warn = is_new || (has_changed && self.ticks_since_warning >= WARNING_TICKS);
        if must_warn {
            self.warned_bytes = missing_bytes;
            self.ticks_since_warning = 0;
        }
        must_warn
    }

    /// Whether it is time to continue a checkpoint that has paused. If so, it counts as running.
    pub(crate) fn resume(&mut self) -> bool {
        let is_due = self.pause == Some(Pause::Waiting { ticks_left: 0 });
        if is_due {
            self.pause = Some(Pause::Resumed);
        }
        is_due
    }

    /// Whether a checkpoint has had to wait for disk space, and has not ended since.
    pub(crate) fn lacks_space(&self) -> bool {
        self.postponed.is_some() || self.pause.is_some()
    }

    /// Whether a worker may be writing to the store.
    pub(crate) fn is_writing(&self) -> bool {
        self.running.is_some() && !matches!(self.pause, Some(Pause::Waiting { .. }))
    }

    /// The checkpoint has written this much more.
    pub(crate) fn written(&mut self, bytes: u64) {
        self.unwritten_bytes = self.unwritten_bytes.saturating_sub(bytes);
    }

    /// The store durably contains everything up to `last`.
    pub(crate) fn ended(&mut self, last: LogId) {
        self.running = None;
        self.postponed = None;
        self.pause = None;
        self.ticks = 0;
        self.unwritten_bytes = 0;
        self.last = self.last.max(last);
        let owed_bytes = if self.cleanup.follows { CLEANUP_RATIO * self.checkpoint_bytes } else { 0 };
        self.cleanup = CleanupPace { is_needed: self.has_cleanup, owed_bytes, ticks_left: 0, ..self.cleanup };
    }

    /// A step of the cleanup has processed this much, or found nothing to do.
    pub(crate) fn cleaned(&mut self, bytes: Option<u64>) {
        self.running = None;
        self.cleanup = CleanupPace {
            is_needed: bytes.is_some(),
            owed_bytes: self.cleanup.owed_bytes.saturating_sub(bytes.unwrap_or(u64::MAX)),
            ticks_left: CLEANUP_TICKS,
            ..self.cleanup
        };
    }

    /// Whether the next group must wait until another one is applied or written.
    pub(crate) fn applying_must_wait(&self) -> bool {
        let waiting = self.unsaved_bytes + self.given_bytes + self.work_bytes();
        let postponed_bytes = self.postponed.as_ref().map_or(0, |postponed| postponed.bytes);
        waiting.saturating_sub(postponed_bytes) >= self.bytes.saturating_mul(crate::drawn!(BEHIND_MAX))
    }

    /// The work that is left before the next checkpoint, as a part of the current one's size. Writing it is one half,
    /// and the cleanup is the other, if one follows.
    fn work_bytes(&self) -> u64 {
        if !self.cleanup.follows {
            return self.unwritten_bytes;
        }
        let cleanup_bytes = match self.running {
            Some(StoreJob::Checkpoint) => self.checkpoint_bytes,
            _ => self.cleanup.owed_bytes / CLEANUP_RATIO,
        };
        self.unwritten_bytes.midpoint(cleanup_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checkpoints of 100 bytes, after the first cleanup.
    fn new() -> Checkpoints {
        let mut checkpoints = Checkpoints::new(100, LogId::new(1, 0), true);
        checkpoints.cleaned(None);
        checkpoints
    }

    /// Passes on a group of 10 bytes, and applies it.
    fn apply(checkpoints: &mut Checkpoints, unsaved_bytes: u64) {
        checkpoints.given(10);
        checkpoints.applied(unsaved_bytes);
    }

    #[test]
    fn growth_beyond_the_size_of_a_group_is_reported_across_checkpoints() {
        let mut checkpoints = new();
        (0..3).for_each(|_| checkpoints.given(10));
        assert_eq!((checkpoints.applied(10), checkpoints.applied(510)), (0, 490));
        assert_eq!(checkpoints.begin_next(), Some(StoreJob::Checkpoint));
        checkpoints.given(10);
        assert_eq!((checkpoints.applied(1_010), checkpoints.applied(300)), (490, 290));
    }

    /// Begins a checkpoint, which must be due.
    fn begin(checkpoints: &mut Checkpoints) {
        assert_eq!(checkpoints.begin_next(), Some(StoreJob::Checkpoint));
        assert_eq!(checkpoints.begin_next(), None, "one is being written");
    }

    #[test]
    fn a_checkpoint_includes_the_groups_that_were_passed_on_before_it() {
        let mut checkpoints = new();
        apply(&mut checkpoints, 120);
        checkpoints.given(30);
        checkpoints.given(30);
        begin(&mut checkpoints);
        checkpoints.applied(150);
        checkpoints.applied(180);
        apply(&mut checkpoints, 10);
        checkpoints.ended(LogId::new(1, 3));
        checkpoints.cleaned(None);
        assert_eq!(checkpoints.begin_next(), None, "only 10 bytes are new");
        assert_eq!(checkpoints.last(), LogId::new(1, 3));
        checkpoints.request();
        begin(&mut checkpoints);
    }

    #[test]
    fn a_postponed_checkpoint_is_tried_again_while_the_cleanup_and_some_applying_go_on() {
        let mut checkpoints = new();
        apply(&mut checkpoints, 5_000);
        begin(&mut checkpoints);
        checkpoints.postpone(5_000);
        assert!(!checkpoints.applying_must_wait());
        checkpoints.request_cleanup();
        (1..RETRY_TICKS).for_each(|_| checkpoints.tick());
        assert_eq!(checkpoints.begin_next(), Some(StoreJob::Cleanup));
        checkpoints.cleaned(None);
        apply(&mut checkpoints, 5_200);
        checkpoints.tick();
        begin(&mut checkpoints);
        checkpoints.postpone(5_200);
        assert!(checkpoints.applying_must_wait(), "further attempts allow no more memory");
    }

    #[test]
    fn a_small_change_is_in_a_checkpoint_soon() {
        let mut checkpoints = new();
        apply(&mut checkpoints, 1);
        (1..QUIET_TICKS).for_each(|_| checkpoints.tick());
        assert_eq!(checkpoints.begin_next(), None);
        checkpoints.tick();
        begin(&mut checkpoints);
        checkpoints.ended(LogId::new(1, 1));
        checkpoints.cleaned(None);
        (0..2 * QUIET_TICKS).for_each(|_| checkpoints.tick());
        assert_eq!(checkpoints.begin_next(), None, "nothing has changed since");
    }

    #[test]
    fn applying_continues_as_fast_as_the_checkpoint_writes() {
        let mut checkpoints = new();
        apply(&mut checkpoints, 150);
        assert!(!checkpoints.applying_must_wait());
        begin(&mut checkpoints);
        apply(&mut checkpoints, 50);
        assert!(checkpoints.applying_must_wait(), "200 bytes are only in memory");
        checkpoints.written(20);
        assert!(!checkpoints.applying_must_wait());
        apply(&mut checkpoints, 70);
        assert!(checkpoints.applying_must_wait());
        checkpoints.ended(LogId::new(1, 1));
        assert!(!checkpoints.applying_must_wait());
    }

    #[test]
    fn applying_continues_as_fast_as_checkpoint_and_cleanup_advance() {
        let mut checkpoints = Checkpoints::new(100, LogId::new(1, 0), true);
        apply(&mut checkpoints, 120);
        begin(&mut checkpoints);
        let mut applied = 0;
        let mut apply_all = |checkpoints: &mut Checkpoints| {
            let before = applied;
            while !checkpoints.applying_must_wait() {
                applied += 10;
                apply(checkpoints, applied);
            }
            applied - before
        };
        assert_eq!(apply_all(&mut checkpoints), 80);
        checkpoints.written(60);
        assert_eq!(apply_all(&mut checkpoints), 30);
        checkpoints.ended(LogId::new(1, 1));
        assert_eq!(apply_all(&mut checkpoints), 30);
        for _ in 0..3 {
            assert_eq!(checkpoints.begin_next(), Some(StoreJob::Cleanup));
            checkpoints.cleaned(Some(120));
            assert_eq!(apply_all(&mut checkpoints), 20);
        }
        begin(&mut checkpoints);
    }

    #[test]
    fn cleanup_keeps_up_with_checkpoints_and_then_has_a_fixed_pace() {
        let mut checkpoints = Checkpoints::new(100, LogId::new(1, 0), true);
        apply(&mut checkpoints, 100);
        begin(&mut checkpoints);
        apply(&mut checkpoints, 100);
        checkpoints.ended(LogId::new(1, 1));
        for _ in 0..3 {
            assert_eq!(checkpoints.begin_next(), Some(StoreJob::Cleanup), "before the next checkpoint");
            checkpoints.cleaned(Some(100));
        }
        begin(&mut checkpoints);
        checkpoints.ended(LogId::new(1, 2));
        for _ in 0..3 {
            assert_eq!(checkpoints.begin_next(), Some(StoreJob::Cleanup));
            checkpoints.cleaned(Some(100));
        }
        for _ in 0..2 {
            for _ in 0..CLEANUP_TICKS {
                assert_eq!(checkpoints.begin_next(), None);
                checkpoints.tick();
            }
            assert_eq!(checkpoints.begin_next(), Some(StoreJob::Cleanup));
            checkpoints.cleaned(Some(100));
        }
        (0..CLEANUP_TICKS).for_each(|_| checkpoints.tick());
        assert_eq!(checkpoints.begin_next(), Some(StoreJob::Cleanup));
        checkpoints.cleaned(None);
        (0..CLEANUP_TICKS).for_each(|_| checkpoints.tick());
        assert_eq!(checkpoints.begin_next(), None, "nothing is left until the next checkpoint");
    }

    #[test]
    fn a_changed_shortage_is_logged_again_after_a_while() {
        let mut checkpoints = Checkpoints::new(100, LogId::new(1, 0), true);
        assert!(checkpoints.must_warn(10, true));
        assert!(!checkpoints.must_warn(20, false));
        (0..WARNING_TICKS).for_each(|_| checkpoints.tick());
        assert!(!checkpoints.must_warn(10, false));
        assert!(checkpoints.must_warn(20, false));
    }
}

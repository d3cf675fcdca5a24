//! Everything that a node keeps on disk: the log, the state machine's store, snapshots, and the free space for them.
//!
//! Each kind of work has its own worker ([`Worker`](crate::blocking::Worker)). [`Completion`]s report to the event loop
//! what is done. Nothing here calls the core: methods return what the event loop should tell it.
//!
//! | file | what it does |
//! |---|---|
//! | `log.rs` | writes the log with group commit, and reads back entries that have left memory |
//! | `marks.rs` | decides when an idle log records how far it is durable |
//! | `spares.rs` | decides when the log gives up the files that it keeps for reuse |
//! | `machine.rs` | runs the state machine: apply, checkpoints, cleanup, snapshots, loading |
//! | `checkpoint_writing.rs` | writes the steps of a checkpoint, and pauses it while the disk has no space |
//! | `steps.rs` | runs a long job of the state machine in steps |
//! | `blocked.rs` | decides what to do while an entry waits for a repair of the store |
//! | `checkpoints.rs` | decides when a checkpoint or a cleanup is due, and when applying must wait |
//! | `garbage.rs` | decides when a snapshot frees enough space |
//! | `loading.rs` | decides which snapshot the state machine loads, and when |
//! | `snapshots.rs` | decides when a snapshot is due, which followers get one, and how much log they need |
//! | `space.rs` | measures the free disk space and reserves some of it |
//! | `freeing.rs` | decides which jobs begin or wait when space is low |
//! | `discard.rs` | decides when a member with a full disk discards its state, to fetch a smaller one |
//! | `spare_space.rs` | lets commands reserve disk space before they are proposed |

mod blocked;
mod checkpoint_writing;
mod checkpoints;
mod completion;
pub(crate) mod discard;
mod freeing;
mod garbage;
mod loading;
mod log;
mod machine;
mod marks;
mod snapshots;
pub(crate) mod space;
pub(crate) mod spare_space;
mod spares;
mod steps;

use std::collections::{BTreeSet, VecDeque};

use tokio::sync::mpsc;

use crate::core::{
    Configuration, Entry, Index, LogId, LogRead, NodeId, ReadyNumber, Reason, RequestError, Space, Status,
};
use crate::snapshot::SnapshotFile;
use crate::state_machine::StateMachine;
use crate::wal::{SPARES_KEPT, WalStats};

pub(crate) use completion::{Completion, LoadFault, SnapshotWaiter, StateSizes};
pub(crate) use loading::AbortFlag;
pub(crate) use log::{LogReads, LogWriter, Write};
pub(crate) use machine::{MachineWorker, Waiter};
pub(crate) use snapshots::{LogExtent, Snapshots};
pub(crate) use space::SpaceWatch;

use super::options::NodeOptions;
use blocked::{Blocked, Unblocking};
use checkpoints::{Checkpoints, StoreJob};
use discard::{DiscardTimer, NextState};
use garbage::{StateSize, SurveyTimer};
use loading::Loading;
use log::LogWork;
use machine::Group;
use marks::Marks;
use spare_space::Shortage;
use spares::Spares;

/// The log is verified in pieces of at least this size.
const SCRUB_BYTES_MIN: u64 = 64 << 10;
/// The maximum size of such a piece. Pieces grow while there is no time to verify them.
const SCRUB_BYTES_MAX: u64 = 256 << 10;
/// From this size on, a start after a crash leaves old segments to the background check. It verifies a shorter log in a moment.
const LONG_LOG_BYTES: u64 = 256 << 20;
/// If a group adds this much more to the state than to the log, that counts toward the next measurement of free space.
const BEYOND_LOG_BYTES_MIN: u64 = 16 << 10;

/// The storage workers, and the progress of each.
pub(crate) struct Storage<S: StateMachine> {
    log: LogWriter,
    log_reads: LogReads,
    machine: MachineWorker<S>,
    snapshots: Snapshots,
    space: SpaceWatch,
    loading: Loading,
    limits: Limits,
    /// The last entry that the state machine has applied.
    applied: LogId,
    /// The last entry that was applied when the newest measurement of free space began.
    measured_through: Index,
    /// Committed groups that were not passed to the state machine yet.
    held_back: VecDeque<Group<S::Response>>,
    blocked: Option<Blocked>,
    checkpoints: Checkpoints,
    survey: SurveyTimer,
    futile_log: garbage::FutileLog,
    /// As of the last survey.
    state_size: Option<StateSize>,
    /// The last applied entry when a snapshot last did not fit on the disk.
    refused_snapshot_at: Option<Index>,
    /// For how long that refusal still shows that the node needs a snapshot.
    refusal_ticks_left: u32,
    discard_timer: DiscardTimer,
    /// From a discard until the next load has ended.
    next_state: Option<NextState>,
    /// The free space at the last measurement, less what running jobs have yet to write.
    unpromised_bytes: Option<u64>,
    wal: WalStats,
    /// Whether writes to the log wait for disk space.
    is_log_postponed: bool,
    marks: Marks,
    spares: Spares,
    /// How many bytes of the log may be verified now.
    scrub_bytes: u64,
    /// Whether the log has had [`LONG_LOG_BYTES`] since the start.
    is_log_long: bool,
    /// How many ticks this node has led.
    ticks_led: u64,
}

struct Limits {
    /// Members that have been silent for longer are not considered when the log is compacted.
    silent_ticks_max: u32,
    /// How often a leader tells the other members what they must keep of the log.
    tell_ticks: u64,
    scrub_bytes_per_tick: u64,
    /// The disk space that a checkpoint leaves to the log.
    log_reserve_bytes: u64,
    /// About what the log keeps after a snapshot: its spare files, its last segment, and the next one.
    kept_log_bytes: u64,
    /// The same without the spare files.
    shortest_log_bytes: u64,
}

/// The outcome of loading a snapshot.
pub(crate) enum LoadEnd {
    /// The state machine has loaded it.
    Done,
    /// The load will be repeated, or a newer snapshot replaces it.
    Waits,
    /// The file is damaged. The state machine needs another one.
    Unusable,
}

impl<S: StateMachine> Storage<S> {
    pub(crate) fn new(
        options: &NodeOptions,
        (log, log_reads): (LogWriter, LogReads),
        machine: MachineWorker<S>,
        mut snapshots: Snapshots,
        space: SpaceWatch,
        (applied, wal): (LogId, WalStats),
    ) -> Self {
        let per_tick = u128::from(options.scrub_bytes_per_second) * options.tick.as_nanos() / 1_000_000_000;
        let limits = Limits {
            silent_ticks_max: options.keep_log_ticks.max(options.core.election_timeout_ticks),
            tell_ticks: u64::from(options.core.election_timeout_ticks),
            scrub_bytes_per_tick: u64::try_from(per_tick).unwrap_or(u64::MAX),
            // Below the critical limit, so that the checkpoint of an admitted delete fits.
            log_reserve_bytes: options.wal.segment_bytes.min(options.space.critical_bytes / 2),
            kept_log_bytes: options.wal.segment_bytes.saturating_mul(SPARES_KEPT as u64 + 2),
            shortest_log_bytes: options.wal.segment_bytes.saturating_mul(2),
        };
        let checkpoints = Checkpoints::new(options.checkpoint_bytes, applied, machine.has_cleanup());
        // If the space is measured, a missing snapshot waits for that.
        if options.space.low_bytes == 0 && snapshots.is_awaited() && snapshots.begin(&space) {
            machine.snapshot();
        }
        Self {
            log,
            log_reads,
            machine,
            snapshots,
            space,
            loading: Loading::default(),
            limits,
            applied,
            measured_through: Index::ZERO,
            held_back: VecDeque::new(),
            blocked: None,
            checkpoints,
            survey: SurveyTimer::default(),
            futile_log: garbage::FutileLog::default(),
            state_size: None,
            refused_snapshot_at: None,
            refusal_ticks_left: 0,
            discard_timer: DiscardTimer::default(),
            next_state: None,
            unpromised_bytes: None,
            wal,
            is_log_postponed: false,
            marks: Marks::default(),
            spares: Spares::default(),
            scrub_bytes: 0,
            is_log_long: false,
            ticks_led: 0,
        }
    }

    pub(crate) fn applied(&self) -> LogId {
        self.applied
    }

    pub(crate) fn checkpoint(&self) -> LogId {
        self.checkpoints.last()
    }

    pub(crate) fn wal(&self) -> WalStats {
        self.wal
    }

    pub(crate) fn newest_snapshot(&self) -> Option<SnapshotFile> {
        self.snapshots.newest()
    }

    /// Whether all committed entries are applied.
    pub(crate) fn is_idle(&self) -> bool {
        self.checkpoints.is_idle() && self.held_back.is_empty()
    }

    /// Counts a tick. `is_quiet`: no write is in progress.
    pub(crate) fn tick(&mut self, is_quiet: bool) {
        if self.space.tick(self.log.deletion_check()) {
            self.measured_through = self.applied.index;
        }
        self.refusal_ticks_left = self.refusal_ticks_left.saturating_sub(1);
        self.checkpoints.tick();
        if self.checkpoints.resume() {
            self.machine.resume_checkpoint(self.space.check(self.limits.log_reserve_bytes, 0));
        }
        if self.is_log_postponed {
            self.log.submit(LogWork::Retry);
        }
        if self.survey.tick() {
            self.machine.survey(self.snapshots.is_loading(), self.space.is_low());
        }
        if self.machine.is_cleanup_urgent() {
            self.checkpoints.request_cleanup();
        }
        if self.snapshots.tick() && self.snapshots.begin(&self.space) {
            self.machine.snapshot();
        }
        self.write_store();
        let limits = &self.limits;
        self.scrub_bytes = self.scrub_bytes.saturating_add(limits.scrub_bytes_per_tick).min(SCRUB_BYTES_MAX);
        if let Some(kept) = self.spares.tick(self.wal.spares, self.space.is_low()) {
            self.log.submit(LogWork::RemoveSpares { kept });
        }
        if self.next_state.is_some() && self.wal.spares > 0 {
            // The discard has counted on their space.
            self.log.submit(LogWork::RemoveSpares { kept: 0 });
        }
        if self.marks.tick(is_quiet) {
            self.log.submit(LogWork::MarkSynced);
        }
        if !self.is_log_long && self.wal.bytes >= crate::drawn!(LONG_LOG_BYTES, 2_000) {
            self.is_log_long = true;
            if limits.scrub_bytes_per_tick > 0 {
                self.log.submit(LogWork::MarkUndamaged);
            }
        }
        if is_quiet && self.scrub_bytes >= crate::drawn!(SCRUB_BYTES_MIN, 300) && self.wal.segments > 1 {
            let bytes_max = std::mem::take(&mut self.scrub_bytes);
            self.log.submit(LogWork::Scrub { bytes_max });
        }
    }

    // The log.

    /// Writes what a Ready makes durable.
    pub(crate) fn write(&mut self, write: Write) {
        self.space.written(write.entries.iter().map(Entry::size_bytes).sum());
        self.marks.writing();
        self.log.submit(LogWork::Write(Box::new(write)));
    }

    pub(crate) fn read_log(&self, read: LogRead) {
        self.log_reads.submit(read);
    }

    /// The log was written, or old segments were removed.
    pub(crate) fn log_changed(&mut self, stats: WalStats) {
        if self.wal.last != stats.last || self.wal.hard_state != stats.hard_state {
            self.marks.appended();
        }
        self.wal = stats;
    }

    /// Removes the part of the log that is not needed any more. Recovery needs the entries after the store *and* after
    /// the newest snapshot, so that a lost store can be rebuilt. Followers may need more, and the log keeps it while
    /// there is enough disk space.
    pub(crate) fn compact_log(&mut self, status: &Status) {
        let Some(newest) = self.snapshots.newest().filter(|_| !crate::mutant!("log-kept")) else { return };
        let mut through = newest.meta.last.index.min(self.checkpoint().index);
        self.log.covered(through);
        if status.space == Space::Ample {
            through = through.min(self.snapshots.log_needed_from(status, self.limits.silent_ticks_max));
        }
        if through > self.wal.prev.index {
            self.log.submit(LogWork::Compact { through });
        }
    }

    /// Counts a tick of a leader. Now and then, returns the last entry that no member needs from the log, for the other
    /// members.
    pub(crate) fn tick_log_needed(&mut self, status: impl FnOnce() -> Status) -> Option<Index> {
        self.ticks_led += 1;
        if !self.ticks_led.is_multiple_of(self.limits.tell_ticks) {
            return None;
        }
        let after = self.snapshots.needed_by_members(&status(), self.limits.silent_ticks_max);
        self.snapshots.keep_log(after);
        Some(after)
    }

    /// The leader says that members may need the log after this entry.
    pub(crate) fn keep_log(&mut self, after: Index) {
        self.snapshots.keep_log(after);
    }

    // The state machine.

    /// Applies a group. Groups that are held back count toward the log in memory, so in the end proposals are refused.
    pub(crate) fn apply(&mut self, entries: Vec<Entry>, waiters: Vec<Waiter<S::Response>>) {
        let bytes_max = self.checkpoints.bytes();
        self.held_back.extend(machine::divide((entries, waiters), bytes_max, S::expansion_bytes));
        self.continue_applying();
    }

    /// Passes on as many groups as the state machine may have now.
    fn continue_applying(&mut self) {
        while !self.checkpoints.applying_must_wait()
            && let Some((entries, waiters)) = self.held_back.pop_front()
        {
            self.checkpoints.given(entries.iter().map(|it| it.size_bytes() + S::expansion_bytes(it)).sum());
            self.snapshots.applying(&entries);
            self.machine.apply(entries, waiters);
        }
    }

    /// Tells the clients that wait for held-back entries that the outcome is unknown.
    pub(crate) fn give_up_waiting(&mut self) {
        let waiters = self.held_back.iter_mut().flat_map(|(_, waiters)| waiters);
        for waiter in waiters.filter_map(Option::take) {
            let _ = waiter.send(Err(RequestError::Unknown(Reason::LeadershipLost)));
        }
    }

    /// The state machine has applied a group, up to `last`.
    pub(crate) fn has_applied(&mut self, last: LogId, sizes: StateSizes) {
        // The log's size does not show how fast short commands with large effects fill the disk.
        let beyond_log_bytes = self.checkpoints.applied(sizes.unsaved_bytes);
        if beyond_log_bytes >= BEYOND_LOG_BYTES_MIN {
            self.space.written(beyond_log_bytes);
        }
        self.snapshots.set_next_bytes(sizes.snapshot_bytes);
        if self.blocked.take().is_some() {
            tracing::info!("the store is repaired; entries are applied again");
            // A checkpoint that began in the meantime was expected to contain this group.
            self.checkpoints.request();
        }
        self.holds(last);
        self.continue_applying();
    }

    /// The state machine has applied a group only up to `last`. The next entry waits for a repair.
    pub(crate) fn is_blocked_after(&mut self, last: LogId) {
        if std::mem::replace(&mut self.applied, last) != last || self.blocked.is_none() {
            crate::sometimes!("apply/blocked");
            let entry = last.index.next();
            tracing::error!(%entry, "an entry needs damaged data, or a page of disk space; this member serves no clients until it has that");
            self.blocked = Some(Blocked::default());
        }
        self.blocked.iter_mut().for_each(Blocked::tried);
    }

    /// Counts a tick. If an attempt is due, the caller must [`retry`](Self::retry) or have a snapshot loaded.
    pub(crate) fn tick_blocked(&mut self) -> Unblocking {
        self.blocked.as_mut().map(Blocked::tick).unwrap_or_default()
    }

    /// Tries again to apply the entry that waits for a repair.
    pub(crate) fn retry(&self) {
        self.machine.retry();
    }

    fn holds(&mut self, last: LogId) {
        self.applied = last;
        if self.snapshots.is_due(last.index, &self.space) {
            self.machine.snapshot();
        }
        self.write_store();
    }

    /// Starts the next job that writes to the store, if one is due. None starts while the state is about to be
    /// replaced, except to remove a discarded one.
    fn write_store(&mut self) {
        if self.snapshots.is_loading() && !self.checkpoints.is_discarded() {
            return;
        }
        match self.checkpoints.begin_next() {
            Some(StoreJob::Checkpoint) => {
                tracing::debug!(through = %self.applied, "checkpoint started");
                let space = self.space.check(self.limits.log_reserve_bytes, self.unwritten_snapshot_bytes());
                self.machine.checkpoint(space);
            }
            Some(StoreJob::Cleanup) => {
                // A snapshot that is being written needs the space too.
                let snapshot_bytes = self.unwritten_snapshot_bytes();
                let spare_bytes = self.space.spare_bytes_later();
                self.machine
                    .clean_up(move || spare_bytes().saturating_sub(snapshot_bytes), self.space.is_low());
            }
            None => {}
        }
    }

    /// Starts a checkpoint as soon as possible, unless one is being written.
    pub(crate) fn begin_checkpoint(&mut self) {
        self.checkpoints.request();
        self.write_store();
    }

    /// A checkpoint has not begun, because it would not fit on the disk.
    pub(crate) fn checkpoint_postponed(&mut self, shortage: Shortage, unsaved_bytes: u64) {
        let is_new = !self.checkpoints.is_postponed();
        if is_new {
            crate::sometimes!("store/checkpoint-postponed");
        }
        let Shortage { missing_bytes } = shortage;
        if self.checkpoints.must_warn(missing_bytes, is_new) {
            tracing::warn!(
                missing_bytes,
                "a checkpoint waits for disk space; the log keeps its entries meanwhile"
            );
        }
        self.checkpoints.postpone(unsaved_bytes);
        self.continue_applying();
    }

    /// The current checkpoint has written this much more.
    pub(crate) fn checkpoint_written(&mut self, bytes: u64) {
        self.checkpoints.written(bytes);
        self.continue_applying();
    }

    /// The store durably contains everything up to `last`.
    pub(crate) fn checkpointed(&mut self, last: LogId) {
        self.checkpoints.ended(last);
        tracing::debug!(%last, "checkpoint finished");
        self.write_store();
        self.continue_applying();
    }

    /// A step of the cleanup has ended. It has processed this much, or found nothing to do.
    pub(crate) fn cleaned_up(&mut self, bytes: Option<u64>) {
        // A rewrite takes space before it frees any.
        self.space.written(bytes.unwrap_or(0));
        if bytes.is_some() {
            self.snapshots.store_cleaned();
            self.discard_timer.restart();
        }
        self.checkpoints.cleaned(bytes);
        self.write_store();
        self.continue_applying();
    }

    /// Closes the log and the state machine. Call this last, when nobody waits for completions any more.
    /// `failed` gets the error if one of them cannot be closed.
    pub(crate) fn close(&self, failed: mpsc::UnboundedSender<String>) {
        self.log.close(self.limits.scrub_bytes_per_tick > 0, failed.clone());
        if !self.checkpoints.is_discarded() {
            self.machine.close(self.space.check(self.limits.log_reserve_bytes, 0), failed);
        }
    }

    /// Writes the outline. Without space or a file descriptor, the old one stays.
    pub(crate) fn store_history(&self, history: crate::history::History, incarnation: u64) {
        self.space.in_data_dir(move |disk, dir| {
            let error = history.store(disk, dir, incarnation).err()?;
            let path = dir.join(crate::history::HISTORY_FILE);
            let lacks_space =
                matches!(error.kind(), std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded);
            // ENFILE and EMFILE.
            let lacks_descriptors = matches!(error.raw_os_error(), Some(23 | 24));
            (!lacks_space && !lacks_descriptors)
                .then(|| Completion::Failed(format!("cannot write {}: {error}", path.display())))
        });
    }

    /// Records a hold, and stops the node.
    pub(crate) fn hold(&self, hold: crate::datadir::HaltMarker) {
        self.space.in_data_dir(move |disk, dir| {
            let store = || {
                let identity = crate::identity::load(disk, dir).map_err(std::io::Error::other)?;
                hold.store(disk, dir, identity.map_or(0, |identity| identity.incarnation))
            };
            let failure = store()
                .err()
                .map(|error| format!("; do not start it again, because it cannot record that: {error}"));
            Some(Completion::Failed(hold.explain(dir) + &failure.unwrap_or_default()))
        });
    }

    /// The state is wrong from the entry at `from` on. Condemns it, and stops the node.
    pub(crate) fn condemn(&self, from: Index, why: String) {
        self.machine.condemn(from, why);
    }

    // Snapshots.

    /// A snapshot file was written. Returns the followers that wait for it.
    pub(crate) fn snapshot_taken(&mut self, file: &SnapshotFile) -> BTreeSet<NodeId> {
        tracing::debug!(last = %file.meta.last, bytes = file.bytes, "snapshot written");
        let waiting = self.snapshots.taken(file);
        self.checkpoints.snapshot_taken(file.meta.last);
        self.discard_timer.restart();
        if self.snapshots.hand_out(file, &self.space) {
            self.machine.snapshot();
        }
        waiting
    }

    /// The snapshot that was being written will not be completed.
    pub(crate) fn snapshot_given_up(&mut self) {
        self.snapshots.given_up();
    }

    /// The snapshot that was being written would have been damaged.
    pub(crate) fn snapshot_damaged(&mut self, why: &str) {
        self.snapshots.would_be_damaged(why);
    }

    /// Sends a snapshot that reaches at least to `at_least` to `waiter`, as soon as there is one. Refuses if it would not
    /// fit on the disk.
    pub(crate) fn want_snapshot(&mut self, at_least: Index, waiter: SnapshotWaiter) {
        // The file of an idle node can be months old. Verifying it costs less than writing one, as a busy node must.
        match self.snapshots.newest().filter(|file| file.meta.last.index >= at_least) {
            Some(file) => self.machine.verify(file, at_least, waiter, None),
            None => self.hand_out_snapshot(at_least, waiter),
        }
    }

    /// Reads `file`, and marks it if it is damaged. `waiter` then gets any snapshot.
    pub(crate) fn verify_snapshot(
        &self,
        file: SnapshotFile,
        waiter: SnapshotWaiter,
        read_whole: tokio::sync::oneshot::Sender<()>,
    ) {
        self.machine.verify(file, Index::ZERO, waiter, Some(read_whole));
    }

    /// Like [`want_snapshot`](Self::want_snapshot), without verifying the newest file.
    pub(crate) fn hand_out_snapshot(&mut self, at_least: Index, waiter: SnapshotWaiter) {
        if self.snapshots.wanted(at_least, waiter, &self.space) {
            self.machine.snapshot();
        }
    }

    /// The file to send to a member, which must reach at least to `at_least`. If there is none, the member gets the
    /// next one.
    pub(crate) fn snapshot_for(&mut self, peer: NodeId, at_least: Index) -> Option<SnapshotFile> {
        let file = self.snapshots.for_peer(peer, at_least);
        if file.is_none() && self.snapshots.begin(&self.space) {
            self.machine.snapshot();
        }
        file
    }

    /// Whether this node can send a snapshot to a member that lost its state. False if that member needs a newer state,
    /// or already gets a snapshot.
    pub(crate) fn can_help(&mut self, peer: NodeId, at_least: Index) -> bool {
        self.applied.index >= at_least && !self.checkpoints.is_discarded() && self.snapshots.help(peer)
    }

    /// The transfer to `peer` has ended. If the whole file arrived, `delivered` is its last entry.
    pub(crate) fn transfer_ended(&mut self, peer: NodeId, delivered: Option<Index>, is_member: bool) {
        self.snapshots.transfer_ended(peer, delivered, is_member);
    }

    pub(crate) fn lost_leadership(&mut self) {
        self.snapshots.lost_leadership();
    }

    // Loading a snapshot.

    /// The state machine is behind the start of the log. No checkpoint or snapshot starts until it has loaded one.
    pub(crate) fn needs_snapshot(&mut self) {
        self.snapshots.set_loading(true);
    }

    /// Loads this snapshot into the state machine when the Ready `after` is durable. Otherwise the state could contain
    /// entries that the log loses in a crash.
    pub(crate) fn load(&mut self, file: SnapshotFile, after: ReadyNumber) {
        tracing::info!(last = %file.meta.last, bytes = file.bytes, "loading a snapshot");
        // The snapshot contains the effects of these entries, but not their results.
        self.give_up_waiting();
        self.held_back.clear();
        self.machine.drop_backlog();
        if let Some(next) = &mut self.next_state {
            *next = NextState::Arrived { load_bytes: file.load_bytes() };
        }
        self.snapshots.set_loading(true);
        self.loading.accept(file, Some(after));
        self.continue_loading();
    }

    /// All Readies up to `number` are durable. Returns whether a snapshot is being loaded or needed.
    pub(crate) fn durable(&mut self, number: ReadyNumber) -> bool {
        self.loading.durable(number);
        self.continue_loading();
        self.snapshots.is_loading()
    }

    /// Starts to load the waiting snapshot, if there is one and enough disk space.
    pub(crate) fn continue_loading(&mut self) {
        if let Some((file, abort)) = self.loading.begin(|bytes| self.space.fits(bytes)) {
            self.machine.load(file, abort);
        } else if let Some(bytes) = self.loading.newly_waiting() {
            tracing::error!(
                needed_bytes = bytes,
                spare_bytes = self.space.spare_bytes(),
                "a snapshot waits for disk space, and the old store stays until it is loaded; free some space or enlarge the disk"
            );
        }
    }

    /// Whether the disk has space to load this snapshot.
    pub(crate) fn can_load(&self, file: &SnapshotFile) -> bool {
        self.space.fits(file.load_bytes())
    }

    /// A load has ended. `is_awaited`: the core waits for this snapshot.
    ///
    /// # Errors
    /// The store failed. The node must stop.
    pub(crate) fn loaded(
        &mut self,
        file: SnapshotFile,
        abort: &AbortFlag,
        result: Result<(), LoadFault>,
        is_awaited: bool,
    ) -> Result<LoadEnd, String> {
        let last = file.meta.last;
        let is_newest = self.loading.ended(abort) && is_awaited;
        match result {
            Ok(()) => {
                tracing::info!(%last, "loaded a snapshot");
                self.snapshots.set_loading(!is_newest);
                let WalStats { prev, last: end, bytes, .. } = self.wal;
                self.snapshots.loaded(last.index, LogExtent { prev: prev.index, last: end.index, bytes });
                self.blocked = None;
                self.refused_snapshot_at = None;
                self.next_state = None;
                self.checkpoints.loaded(last);
                self.holds(last);
                Ok(LoadEnd::Done)
            }
            Err(LoadFault::NoSpace(why)) if is_newest => {
                tracing::warn!(%last, why, "not enough disk space to load a snapshot: trying again later");
                self.loading.accept(file, None);
                Ok(LoadEnd::Waits)
            }
            Err(LoadFault::Damaged(why)) if is_newest => {
                tracing::error!(%last, why, "a snapshot is damaged: asking another member for one; check the disk");
                Ok(LoadEnd::Unusable)
            }
            Err(LoadFault::Failed(why)) => Err(why),
            Err(_) => Ok(LoadEnd::Waits),
        }
    }

    /// Counts a tick without a state. Returns the member to ask for a snapshot, if it is time to ask.
    pub(crate) fn tick_search(&mut self, id: NodeId, configuration: &Configuration) -> Option<NodeId> {
        self.loading.tick_search(id, configuration)
    }
}

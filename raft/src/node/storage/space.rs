//! Measures the free disk space, reports it to the core, and keeps a reserve.
//!
//! Most failed writes stop the node, so each job asks for its space first, and waits for it. A node must also start on a full disk:
//! it opens its log, which may need a new segment, writes a checkpoint and a snapshot, and then removes the log before
//! them. So a file without content, the *ballast*, reserves part of the disk. A start that finds less free space than
//! the low limit deletes the ballast. It is created again when there is enough space.
//!
//! The ballast never counts as free space, whether it exists or not. So deleting it does not change the reported free
//! space. Otherwise a full node would find space at each start, accept proposals, and use up its own reserve.
//!
//! Freeing space first takes space, and how much grows with the data. So the state machine names a *cleanup reserve*, which counts on
//! top of the low limit. Writes are refused before they touch it. Deletes, and the jobs that free their space, may use it.
//!
//! ```text
//!   | files | promised to running jobs |   for writes   | cleanup reserve | low - critical | critical | ballast |
//!                                      |<------------------- spare ----------------------->|
//! ```
//!
//! The node knows nothing about the time between two measurements. The leader bounds what it admits in that time by its own free
//! space (`write_window.rs`), and so does each follower. The limits must leave room for that, and for a segment of the log, which is allocated as a whole.
//! If measuring fails, the node continues with the last result, because nothing was lost.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::mpsc;

use crate::blocking::Worker;
use crate::core::Space;
use crate::datadir;
use crate::disk::remove::{self, Replacement};
use crate::disk::{Disk, OpenMode, SharedDisk};

use super::completion::Completion;
use super::spare_space::{Shortage, SpareSpace};

/// How much free disk space a node needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpaceOptions {
    /// The low limit. If too few voters have this many free bytes, commands that make the state grow are refused. At
    /// least the size of a log segment; 0 turns the check off.
    pub low_bytes: u64,
    /// The critical limit. If too few voters have this many free bytes, all commands but a compaction are refused. At most `low_bytes`.
    pub critical_bytes: u64,
    /// The size of the reserve for starting after the disk was full. It does not count as free; 0 for no reserve.
    pub ballast_bytes: u64,
    /// Ticks between two measurements.
    pub check_ticks: u32,
}

impl Default for SpaceOptions {
    fn default() -> Self {
        const MIB: u64 = 1 << 20;
        Self { low_bytes: 256 * MIB, critical_bytes: 128 * MIB, ballast_bytes: 64 * MIB, check_ticks: 50 }
    }
}

impl SpaceOptions {
    /// Checks the options for a log with segments of this size.
    ///
    /// # Errors
    /// Says what is invalid.
    pub(crate) fn check(&self, segment_bytes: u64) -> Result<(), String> {
        let Self { low_bytes, critical_bytes, check_ticks, .. } = *self;
        // A node often stops because a new segment does not fit. If the remaining space counted as ample, the next
        // start would not delete the ballast, and the node would stop at the same place.
        if low_bytes > 0 && low_bytes < segment_bytes {
            return Err(format!(
                "the low limit of free space ({low_bytes} bytes) must not be below the size of a log segment \
                 ({segment_bytes} bytes)"
            ));
        }
        if critical_bytes > low_bytes {
            return Err(format!(
                "the critical limit of free space ({critical_bytes} bytes) must not be above the low one ({low_bytes})"
            ));
        }
        if check_ticks == 0 {
            return Err(
                "the number of ticks between two measurements of free space must be at least 1".into()
            );
        }
        Ok(())
    }

    /// The meaning of this many free bytes.
    pub(crate) fn space(&self, free_bytes: u64) -> Space {
        if free_bytes < self.critical_bytes {
            Space::Critical
        } else if free_bytes < self.low_bytes {
            Space::Low
        } else {
            Space::Ample
        }
    }
}

/// Free bytes in `dir`, without the ballast, whether it exists or not.
fn measure(disk: &dyn Disk, dir: &Path, options: &SpaceOptions) -> io::Result<u64> {
    let free = disk.free_bytes(dir)?;
    if options.ballast_bytes == 0 {
        return Ok(free);
    }
    let held = ballast_bytes(disk, dir)?.unwrap_or(0);
    Ok((free + held.min(options.ballast_bytes)).saturating_sub(options.ballast_bytes))
}

/// The size of the ballast, if it exists.
fn ballast_bytes(disk: &dyn Disk, dir: &Path) -> io::Result<Option<u64>> {
    match disk.open(&dir.join(datadir::BALLAST), OpenMode::Read) {
        Ok(file) => file.len().map(Some),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Deletes the ballast if a start finds less free space than the low limit.
pub(crate) fn release_if_low(disk: &dyn Disk, dir: &Path, options: &SpaceOptions) -> io::Result<()> {
    let free = measure(disk, dir, options)?;
    if options.space(free) == Space::Ample || ballast_bytes(disk, dir)?.is_none() {
        return Ok(());
    }
    tracing::warn!(
        dir = %dir.display(), free_bytes = free,
        "disk space is low: removing the ballast, so that the node can start"
    );
    remove::file(disk, &dir.join(datadir::BALLAST), Replacement::NoData)?;
    disk.sync_dir(dir)
}

/// Measures the free space. Creates the ballast if it is missing and there is enough space.
fn look(disk: &dyn Disk, dir: &Path, options: &SpaceOptions) -> io::Result<u64> {
    let free = measure(disk, dir, options)?;
    let wants_ballast = options.ballast_bytes > 0 && options.space(free) == Space::Ample;
    if wants_ballast && ballast_bytes(disk, dir)?.is_none_or(|bytes| bytes < options.ballast_bytes) {
        put_back(disk, dir, options.ballast_bytes);
    }
    Ok(free)
}

/// Creates the ballast. If this fails, nothing is lost, and the next measurement tries again.
fn put_back(disk: &dyn Disk, dir: &Path, bytes: u64) {
    let path = dir.join(datadir::BALLAST);
    let write = || {
        let file = match disk.open(&path, OpenMode::Write) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => disk.open(&path, OpenMode::CreateNew)?,
            other => other?,
        };
        file.reserve(bytes)
    };
    if let Err(error) = write() {
        tracing::warn!(path = %path.display(), %error, "cannot reserve the ballast");
        // Remove an incomplete ballast. It would count with its actual size and leave no space for another try.
        let _ = remove::file(disk, &path, Replacement::NoData);
    }
}

/// A store's files can grow by this much, however little is written to them.
const MARGIN_BYTES: u64 = 1 << 20;

/// Measures the disk for a worker, right before each step of a checkpoint.
#[derive(Clone)]
pub(crate) struct SpaceCheck {
    disk: SharedDisk,
    dir: PathBuf,
    /// What a large checkpoint leaves to the log.
    log_bytes: u64,
    /// What the running snapshot has yet to write.
    snapshot_bytes: u64,
}

impl SpaceCheck {
    /// The free space with which a checkpoint of this size may begin.
    pub(super) fn needed_bytes(&self, bytes: u64) -> u64 {
        // Only a checkpoint lets a compaction free space. So a small one may take half of what is left.
        let kept_bytes = self.log_bytes.min(bytes.max(MARGIN_BYTES)) + self.snapshot_bytes;
        bytes.saturating_add(kept_bytes)
    }

    /// If the disk cannot be measured, only the write can tell whether these bytes fit.
    pub(super) fn shortage(&self, bytes: u64) -> Option<Shortage> {
        let free_bytes = self.disk.free_bytes(&self.dir).ok()?;
        let missing_bytes = self.needed_bytes(bytes).saturating_sub(free_bytes);
        (missing_bytes > 0 && !crate::mutant!("checkpoint-overflows")).then_some(Shortage { missing_bytes })
    }

    /// The same for the rest of a checkpoint that has begun. It comes before other jobs, and keeps only a margin.
    pub(super) fn shortage_of_rest(&self, bytes: u64) -> Option<Shortage> {
        let free_bytes = self.disk.free_bytes(&self.dir).ok()?;
        let margin_bytes = self.log_bytes.min(MARGIN_BYTES) / 2;
        let missing_bytes = bytes.saturating_add(margin_bytes).saturating_sub(free_bytes);
        let is_unchecked =
            crate::mutant!("checkpoint-overflows") || crate::mutant!("checkpoint-never-pauses");
        (missing_bytes > 0 && !is_unchecked).then_some(Shortage { missing_bytes })
    }
}

/// The free space is measured again when the log has grown by this part of it. Store and snapshots can grow by more than the log.
const WRITTEN_PART: u64 = 16;

/// A byte of a command can take about this many on the disk: in the log, the store, the snapshot and the cleanup reserve.
/// Long keys take the most.
pub(crate) const DISK_BYTES_PER_BYTE: u64 = 8;

/// A follower takes this many of its write windows between two measurements. So one that keeps up with the leader does not have to wait.
const FOLLOWER_WINDOWS: u64 = 2;

/// A leader that has become low on space admits no writes for this many intervals between measurements.
const PAUSED_CHECKS: u32 = 2;

/// Only a write shows that a disk hangs. So after this many measurements without one, the next also probes the disk.
const IDLE_CHECKS_MAX: u32 = 10;

/// Which commands that make the state grow a leader may append now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Window {
    /// The window holds none back. The core may still refuse them.
    Unlimited,
    /// So many bytes of them may be unmeasured.
    Bytes(u64),
    /// None. The leader has not measured its disk yet, or it has just become low on space. Then the followers probably are low too,
    /// but they apply and measure later. Or the followers have no room left (`follower_room.rs`).
    Paused,
}

/// Measures the free disk space at intervals.
pub(crate) struct SpaceWatch {
    worker: Arc<dyn Worker>,
    disk: SharedDisk,
    dir: PathBuf,
    options: SpaceOptions,
    completions: mpsc::UnboundedSender<Completion>,
    measuring: bool,
    /// Whether a measurement has ended, even with an error.
    has_measured: bool,
    ticks_left: u32,
    /// Bytes of log written since the last measurement began.
    written_bytes: u64,
    /// Bytes of a leader's entries taken since the last measurement ended.
    taken_bytes: u64,
    /// The result of the last measurement, without what is promised to running jobs.
    free_bytes: Option<u64>,
    /// The cleanup reserve at that time.
    cleanup_bytes: u64,
    /// For how many ticks space has been low.
    low_ticks: u32,
    /// How many measurements have begun since the last write or probe.
    idle_checks: u32,
    /// Counts the begins and the ends of the worker's jobs. So it is odd while one runs.
    job_steps: Arc<AtomicU64>,
    shared: SpareSpace,
}

impl SpaceWatch {
    pub(crate) fn new(
        worker: Arc<dyn Worker>,
        disk: SharedDisk,
        dir: PathBuf,
        options: SpaceOptions,
        completions: mpsc::UnboundedSender<Completion>,
    ) -> Self {
        Self {
            worker,
            disk,
            dir,
            options,
            completions,
            measuring: false,
            has_measured: false,
            ticks_left: 0,
            written_bytes: 0,
            taken_bytes: 0,
            free_bytes: None,
            cleanup_bytes: 0,
            low_ticks: 0,
            idle_checks: 0,
            job_steps: Arc::default(),
            shared: SpareSpace::unmeasured(),
        }
    }

    /// The spare space, for other threads.
    pub(crate) fn shared(&self) -> SpareSpace {
        self.shared.clone()
    }

    /// A check that keeps this much free for the log and the running snapshot.
    pub(super) fn check(&self, log_bytes: u64, snapshot_bytes: u64) -> SpaceCheck {
        SpaceCheck { disk: Arc::clone(&self.disk), dir: self.dir.clone(), log_bytes, snapshot_bytes }
    }

    /// Returns a function for a worker, which tells the [spare bytes](Self::spare_bytes). It measures again, because the last
    /// measurement may have missed what the worker or another program has just written.
    pub(super) fn spare_bytes_later(&self) -> impl FnOnce() -> u64 + Send + use<> {
        let known_bytes = self.spare_bytes();
        let disk = Arc::clone(&self.disk);
        let dir = self.dir.clone();
        let options = self.options;
        move || {
            if options.low_bytes > 0
                && let Ok(free_bytes) = measure(disk.as_ref(), &dir, &options)
            {
                return known_bytes.min(free_bytes.saturating_sub(options.critical_bytes));
            }
            known_bytes
        }
    }

    /// Free bytes without the ballast and the cleanup reserve, as last measured.
    pub(crate) fn unreserved_bytes(&self) -> Option<u64> {
        self.free_bytes.map(|free| free.saturating_sub(self.cleanup_bytes))
    }

    pub(super) const fn cleanup_bytes(&self) -> u64 {
        self.cleanup_bytes
    }

    pub(super) const fn low_bytes(&self) -> u64 {
        self.options.low_bytes
    }

    /// How much more free space writes need.
    pub(crate) fn missing_bytes(&self) -> u64 {
        let needed_bytes = self.options.low_bytes.saturating_add(self.cleanup_bytes);
        self.free_bytes.map_or(0, |free| needed_bytes.saturating_sub(free))
    }

    /// This much was written to the log, or will be to the store. On a small or nearly full disk, the next tick measures again: until the regular
    /// measurement, a fast writer could use up the rest.
    pub(crate) fn written(&mut self, bytes: u64) {
        self.written_bytes = self.written_bytes.saturating_add(bytes);
        if self.written_bytes >= self.spare_bytes().saturating_sub(self.cleanup_bytes) / WRITTEN_PART {
            self.measure_soon();
        }
    }

    /// Makes the next tick measure.
    pub(super) fn measure_soon(&mut self) {
        self.ticks_left = 0;
    }

    /// Without a low limit, nothing is ever measured.
    pub(super) const fn awaits_first_measurement(&self) -> bool {
        self.options.low_bytes > 0 && !self.has_measured
    }

    pub(super) fn window(&self) -> Window {
        if self.free_bytes.is_none() {
            return if self.awaits_first_measurement() { Window::Paused } else { Window::Unlimited };
        }
        let is_newly_low =
            self.is_low() && self.low_ticks < PAUSED_CHECKS.saturating_mul(self.options.check_ticks);
        if is_newly_low && !crate::mutant!("low-leader-unpaused") {
            return Window::Paused;
        }
        Window::Bytes(self.window_bytes())
    }

    pub(super) fn window_bytes(&self) -> u64 {
        let unreserved_bytes = self.spare_bytes().saturating_sub(self.cleanup_bytes);
        // A member that stays low on space still takes writes if a quorum is not. It goes on with half the low limit,
        // which by default is the distance between the two limits.
        let room_bytes = unreserved_bytes.max(self.options.low_bytes / 2);
        room_bytes / DISK_BYTES_PER_BYTE
    }

    /// Entries of this total size use at most the room above the low limit. Unlimited if there is no room to lose.
    pub(super) fn fitting_entry_bytes(&self) -> u64 {
        let room_bytes = self.unreserved_bytes().and_then(|bytes| bytes.checked_sub(self.options.low_bytes));
        room_bytes.map_or(u64::MAX, |bytes| bytes / DISK_BYTES_PER_BYTE)
    }

    /// Whether a follower takes an entry of this size before its next measurement.
    ///
    /// The leader's window does not protect a follower that catches up: it gets the writes of many windows at once. They could fill
    /// its disk before it notices that space is low, and leave no room for the snapshot that would shorten its log.
    pub(super) fn take_from_leader(&mut self, bytes: u64) -> bool {
        let is_bounded = self.free_bytes.is_some() && !crate::mutant!("catch-up-unbounded");
        let taken_bytes = self.taken_bytes.saturating_add(bytes);
        // The first entry is always taken. Otherwise a large one would never be.
        if is_bounded && self.taken_bytes > 0 && taken_bytes > FOLLOWER_WINDOWS * self.window_bytes() {
            crate::sometimes!("space/follower-waits-for-measurement");
            self.measure_soon();
            return false;
        }
        self.taken_bytes = taken_bytes;
        true
    }

    /// Counts a tick, and starts a measurement if it is time. Returns whether it has. Its worker then runs `check_files` too.
    pub(crate) fn tick(&mut self, check_files: impl FnOnce() + Send + 'static) -> bool {
        self.low_ticks = if self.is_low() { self.low_ticks.saturating_add(1) } else { 0 };
        self.ticks_left = self.ticks_left.saturating_sub(1);
        if self.ticks_left > 0 || self.measuring || self.options.low_bytes == 0 {
            return false;
        }
        self.measuring = true;
        self.ticks_left = self.options.check_ticks;
        self.idle_checks = if self.written_bytes == 0 { (self.idle_checks + 1) % IDLE_CHECKS_MAX } else { 0 };
        let must_probe = self.idle_checks == IDLE_CHECKS_MAX - 1 && !crate::mutant!("idle-disk-unprobed");
        self.written_bytes = 0;
        let options = self.options;
        self.in_data_dir(move |disk, dir| {
            check_files();
            if must_probe {
                disk.probe(dir);
            }
            let free_bytes = look(disk, dir, &options).inspect_err(
                |error| tracing::warn!(dir = %dir.display(), %error, "cannot measure the free space"),
            );
            Some(Completion::SpaceMeasured { free_bytes: free_bytes.ok() })
        });
        true
    }

    /// A number for the job that the worker is in. A job takes a few calls, so the disk hangs or is far too slow if the number
    /// stays the same for long.
    pub(super) fn running_job(&self) -> Option<u64> {
        let steps = self.job_steps.load(Ordering::Relaxed);
        (steps % 2 == 1).then_some(steps)
    }

    /// Runs a small job on the data directory.
    pub(crate) fn in_data_dir(
        &self,
        job: impl FnOnce(&dyn Disk, &Path) -> Option<Completion> + Send + 'static,
    ) {
        let disk = Arc::clone(&self.disk);
        let dir = self.dir.clone();
        let job_steps = Arc::clone(&self.job_steps);
        let completions = self.completions.clone();
        self.worker.submit(Box::new(move || {
            job_steps.fetch_add(1, Ordering::Relaxed);
            let completion = job(disk.as_ref(), &dir);
            job_steps.fetch_add(1, Ordering::Relaxed);
            if let Some(completion) = completion {
                // The receiver is gone only when the node has stopped.
                let _ = completions.send(completion);
            }
        }));
    }

    /// A measurement has ended. Returns its meaning, unless it failed.
    pub(crate) fn measured(&mut self, free_bytes: Option<u64>, cleanup_bytes: u64) -> Option<Space> {
        self.measuring = false;
        self.has_measured = true;
        self.taken_bytes = 0;
        let free_bytes = free_bytes?;
        self.free_bytes = Some(free_bytes);
        self.cleanup_bytes = cleanup_bytes;
        self.shared.set(self.spare_bytes(), cleanup_bytes);
        Some(match self.options.space(free_bytes) {
            Space::Ample if self.is_low() => Space::Low,
            space => space,
        })
    }

    /// Whether a file of this size can be written without going below the critical limit.
    pub(crate) fn fits(&self, bytes: u64) -> bool {
        self.free_bytes.is_none_or(|free| free >= bytes.saturating_add(self.options.critical_bytes))
    }

    /// The same for a file that frees space. It may take half of what is left, so that a full disk does not stay full.
    pub(crate) fn fits_to_free(&self, bytes: u64) -> bool {
        let is_half = |free| bytes <= free / 2 && !crate::mutant!("full-stays-full");
        self.fits(bytes) || self.free_bytes.is_some_and(is_half)
    }

    /// Whether the last measurement was below the low limit and the cleanup reserve together.
    pub(crate) fn is_low(&self) -> bool {
        self.missing_bytes() > 0
    }

    /// Whether the last measurement was closer to the critical limit than to the low one, or below it.
    pub(super) fn is_nearly_full(&self) -> bool {
        self.free_bytes
            .is_some_and(|free| free < self.options.critical_bytes.midpoint(self.options.low_bytes))
    }

    /// Whether the last measurement was below half of the critical limit, where the log takes no more commands.
    pub(super) fn is_far_below_critical(&self) -> bool {
        self.free_bytes.is_some_and(|free| free < self.options.critical_bytes / 2)
    }

    /// How much can be written without going below the critical limit. Nothing until the space was measured.
    pub(crate) fn spare_bytes(&self) -> u64 {
        let unmeasured = if self.options.low_bytes == 0 { u64::MAX } else { 0 };
        self.free_bytes.map_or(unmeasured, |free| free.saturating_sub(self.options.critical_bytes))
    }
}

#[cfg(test)]
impl SpaceWatch {
    /// The watch of a disk with this much free space.
    pub(crate) fn having(free_bytes: Option<u64>, critical_bytes: u64) -> Self {
        let options = SpaceOptions { critical_bytes, ..SpaceOptions::default() };
        let worker = crate::blocking::Blocking::worker(&crate::blocking::RealBlocking, "space");
        let (completions, _) = mpsc::unbounded_channel();
        let watch = Self::new(worker, Arc::new(crate::disk::RealDisk), "d".into(), options, completions);
        Self { free_bytes, ..watch }
    }
}

#[cfg(test)]
mod tests;

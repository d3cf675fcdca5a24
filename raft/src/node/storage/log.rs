//! Writes the log in order, with one fsync for everything that has arrived (group commit).
//!
//! While one fsync runs, the work of later Readies collects in a queue, and the next round takes all of it. So groups
//! grow with the load, and no write waits for a timer.
//!
//! If a write needs a new segment that does not fit on the disk, it is *postponed*, and all later writes with it. To the core, that
//! is a slow disk. Other work goes on, because it may free the space.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::mpsc;

use crate::blocking::Worker;
use crate::core::{Entry, HardState, Index, LogId, LogRead, ReadyNumber, SnapshotMeta};
use crate::wal::{LogReader, NoRoom, Wal, WalError};

use super::completion::Completion;
use super::space::SpaceOptions;
use super::spare_space::Shortage;

/// A piece of work for the log. Work is done in the order of submission.
pub(crate) enum LogWork {
    /// Makes a Ready durable.
    Write(Box<Write>),
    /// Tries the postponed writes again.
    Retry,
    /// Entries up to here are no longer needed for recovery.
    Compact { through: Index },
    /// A snapshot has the entries up to here.
    Covered { through: Index },
    /// Removes the files for reuse beyond this number.
    RemoveSpares { kept: usize },
    /// The log is idle: record how far it is durable.
    MarkSynced,
    /// The log is long: a start after a crash need not read all of it.
    MarkUndamaged,
    /// Verifies a part of the older log.
    Scrub { bytes_max: u64 },
}

/// What a Ready writes to the log.
pub(crate) struct Write {
    pub(crate) number: ReadyNumber,
    /// The log first restarts after this snapshot, in one step with the hard state.
    pub(crate) restart: Option<SnapshotMeta>,
    pub(crate) hard_state: Option<HardState>,
    pub(crate) entries: Vec<Entry>,
    /// The log has lost entries up to this one.
    pub(crate) lost: Option<LogId>,
}

struct Shared {
    wal: Wal,
    /// Whether writes ask for disk space first. Otherwise they fail on a full disk.
    asks_for_space: bool,
    /// What is left of the writes that wait for disk space, in order.
    postponed: VecDeque<Box<Write>>,
    /// Whether the log has failed or was closed.
    has_ended: bool,
}

struct Queue {
    work: Vec<LogWork>,
    scheduled: bool,
}

/// Passes work to the log's worker.
pub(crate) struct LogWriter {
    worker: Arc<dyn Worker>,
    inner: Arc<Inner>,
    has_cut_segments: bool,
}

struct Inner {
    shared: Mutex<Shared>,
    queue: Mutex<Queue>,
    completions: mpsc::UnboundedSender<Completion>,
}

impl LogWriter {
    pub(crate) fn new(
        worker: Arc<dyn Worker>,
        mut wal: Wal,
        space: &SpaceOptions,
        completions: mpsc::UnboundedSender<Completion>,
    ) -> Self {
        let has_cut_segments = wal.has_cut_segments();
        // The other half is for checkpoints, and for the next start.
        wal.keep_free(space.critical_bytes / 2);
        let asks_for_space = space.low_bytes > 0;
        let inner = Inner {
            shared: Mutex::new(Shared { wal, asks_for_space, postponed: VecDeque::new(), has_ended: false }),
            queue: Mutex::new(Queue { work: Vec::new(), scheduled: false }),
            completions,
        };
        Self { worker, inner: Arc::new(inner), has_cut_segments }
    }

    /// A snapshot has the entries up to here, so segments that were cut off after damage need not keep them.
    pub(crate) fn covered(&self, through: Index) {
        if self.has_cut_segments {
            self.submit(LogWork::Covered { through });
        }
    }

    /// Submits `work`. Never blocks on the disk.
    pub(crate) fn submit(&self, work: LogWork) {
        let must_schedule = {
            let mut queue = self.inner.queue.lock().unwrap_or_else(PoisonError::into_inner);
            queue.work.push(work);
            !std::mem::replace(&mut queue.scheduled, true)
        };
        if must_schedule {
            schedule(&self.worker, &self.inner);
        }
    }

    /// Returns a job that fails the node if its log was deleted. An idle member would notice that only at its next write, and count
    /// as a spare until then. The job runs with each measurement of the free space, so not if that is turned off.
    pub(crate) fn deletion_check(&self) -> impl FnOnce() + Send + use<> {
        let inner = Arc::clone(&self.inner);
        move || {
            // A log that is busy checks itself.
            let Ok(mut shared) = inner.shared.try_lock() else { return };
            if !shared.has_ended
                && !crate::mutant!("deleted-log-is-spare")
                && let Err(error) = shared.wal.expect_name()
            {
                inner.fail(&mut shared, &error);
            }
        }
    }

    /// Closes the log, and sends an error to `failed`. Work that has not begun is dropped, as in a crash. The next
    /// start leaves old segments to the background check only if the log `is_scrubbed`.
    pub(crate) fn close(&self, is_scrubbed: bool, failed: mpsc::UnboundedSender<String>) {
        let inner = Arc::clone(&self.inner);
        self.worker.submit(Box::new(move || {
            let mut shared = inner.shared.lock().unwrap_or_else(PoisonError::into_inner);
            shared.has_ended = true;
            if let Err(error) = if is_scrubbed { shared.wal.close() } else { shared.wal.mark_synced() } {
                let _ = failed.send(format!("closing the log: {error}"));
            }
        }));
    }
}

fn schedule(worker: &Arc<dyn Worker>, inner: &Arc<Inner>) {
    let (worker_again, inner) = (Arc::clone(worker), Arc::clone(inner));
    worker.submit(Box::new(move || {
        inner.round();
        let more = {
            let mut queue = inner.queue.lock().unwrap_or_else(PoisonError::into_inner);
            queue.scheduled = !queue.work.is_empty();
            queue.scheduled
        };
        if more {
            schedule(&worker_again, &inner);
        }
    }));
}

impl Inner {
    /// Does all queued work, with one fsync for all appends.
    fn round(&self) {
        let work = {
            let mut queue = self.queue.lock().unwrap_or_else(PoisonError::into_inner);
            std::mem::take(&mut queue.work)
        };
        let mut shared = self.shared.lock().unwrap_or_else(PoisonError::into_inner);
        if shared.has_ended {
            return;
        }
        let before = shared.wal.stats();
        let was_postponed = !shared.postponed.is_empty();
        match shared.carry_out(work) {
            Ok(Done { durable, rest, shortage }) => {
                if was_postponed != shortage.is_some() {
                    let _ = self.completions.send(Completion::LogPostponed { shortage });
                }
                if let Some(rest) = rest {
                    // First, so that later work takes precedence.
                    self.queue.lock().unwrap_or_else(PoisonError::into_inner).work.insert(0, rest);
                }
                let stats = shared.wal.stats();
                // The receiver is gone only when the node has stopped.
                if let Some(number) = durable {
                    let _ = self.completions.send(Completion::Persisted { number, stats });
                } else if (stats.prev, stats.spares) != (before.prev, before.spares) {
                    let _ = self.completions.send(Completion::Compacted { stats });
                }
            }
            Err(error) => self.fail(&mut shared, &error),
        }
    }

    fn fail(&self, shared: &mut Shared, error: &WalError) {
        shared.has_ended = true;
        let _ = self.completions.send(Completion::Failed(format!("the log: {error}")));
    }
}

/// Reads entries that have left memory, on another worker than the one that writes the log.
pub(crate) struct LogReads {
    worker: Arc<dyn Worker>,
    reader: Arc<Mutex<LogReader>>,
    completions: mpsc::UnboundedSender<Completion>,
}

impl LogReads {
    pub(crate) fn new(
        worker: Arc<dyn Worker>,
        reader: LogReader,
        completions: mpsc::UnboundedSender<Completion>,
    ) -> Self {
        Self { worker, reader: Arc::new(Mutex::new(reader)), completions }
    }

    pub(crate) fn submit(&self, read: LogRead) {
        let (reader, completions) = (Arc::clone(&self.reader), self.completions.clone());
        self.worker.submit(Box::new(move || {
            let mut reader = reader.lock().unwrap_or_else(PoisonError::into_inner);
            let completion = match reader.read(read.after.index, read.through, read.bytes_max) {
                Ok(entries) => Completion::LogRead { read, entries },
                Err(error) => Completion::Failed(format!("reading the log: {error}")),
            };
            drop(reader);
            crate::internal::job_step("log-read/entries-read");
            let _ = completions.send(completion);
        }));
    }
}

/// The result of a round.
struct Done {
    /// The last Ready that is durable now.
    durable: Option<ReadyNumber>,
    /// What is left for the next round, which also does the work that has arrived meanwhile.
    rest: Option<LogWork>,
    /// What the disk lacks for the first postponed write.
    shortage: Option<Shortage>,
}

impl Shared {
    /// Does the postponed writes, and then `work` in order.
    fn carry_out(&mut self, work: Vec<LogWork>) -> Result<Done, WalError> {
        let mut durable = None;
        let mut shortage = None;
        let mut compact = None;
        let mut scrub = None;
        let mut spares_kept = None;
        let postponed = std::mem::take(&mut self.postponed);
        for item in postponed.into_iter().map(LogWork::Write).chain(work) {
            match item {
                LogWork::Write(write) if shortage.is_some() => self.postponed.push_back(write),
                LogWork::Write(mut write) => match self.write(&mut write) {
                    Ok(()) => durable = Some(write.number),
                    Err(NoRoom::Missing { bytes }) => {
                        shortage = Some(Shortage { missing_bytes: bytes });
                        self.postponed.push_back(write);
                    }
                    Err(NoRoom::Failed(error)) => return Err(error),
                },
                LogWork::Retry => {}
                LogWork::Compact { through } => compact = Some(through),
                LogWork::Covered { through } => self.wal.release_covered(through)?,
                LogWork::MarkSynced => self.wal.mark_synced()?,
                LogWork::RemoveSpares { kept } => spares_kept = Some(kept),
                LogWork::MarkUndamaged => self.wal.mark_undamaged()?,
                // One is enough, however many are queued.
                LogWork::Scrub { bytes_max } => scrub = Some(bytes_max),
            }
        }
        if durable.is_some() && !crate::mutant!("ack-nosync") {
            self.wal.sync()?;
        }
        let mut rest = None;
        if let Some(through) = compact
            && self.wal.compact_step(through)?
        {
            rest = Some(LogWork::Compact { through });
        } else if let Some(kept) = spares_kept
            && self.wal.remove_spare(kept)?
        {
            rest = Some(LogWork::RemoveSpares { kept });
        }
        if let Some(bytes_max) = scrub {
            self.wal.scrub(bytes_max)?;
        }
        Ok(Done { durable, rest, shortage })
    }

    /// Appends as much as fits. If the write is postponed, it keeps only what is left to do.
    fn write(&mut self, write: &mut Write) -> Result<(), NoRoom> {
        if let Some(SnapshotMeta { last, configuration }) = &write.restart {
            let configuration = (last.index, configuration.clone());
            self.make_room(|wal| wal.make_room_for_reset(&configuration))?;
            self.wal.reset(*last, write.hard_state.take(), Some(configuration))?;
            write.restart = None;
        }
        for at in 0..write.entries.len() {
            if let Err(no_room) =
                self.make_room(|wal| wal.make_room(write.hard_state.is_some(), write.entries.get(at)))
            {
                write.entries.drain(..at);
                return Err(no_room);
            }
            self.wal.append(write.hard_state.take(), &write.entries[at..=at])?;
        }
        write.entries.clear();
        if write.hard_state.is_some() || write.lost.is_some() {
            self.make_room(|wal| wal.make_room(write.hard_state.is_some(), None))?;
            self.wal.append(write.hard_state, &[])?;
        }
        if let Some(last) = write.lost {
            self.wal.record_loss(last)?;
        }
        Ok(())
    }

    fn make_room(&mut self, ask: impl FnOnce(&mut Wal) -> Result<(), NoRoom>) -> Result<(), NoRoom> {
        if self.asks_for_space { ask(&mut self.wal) } else { Ok(()) }
    }
}

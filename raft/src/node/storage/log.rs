//! Writes the log in order, with one fsync for everything that has arrived (group commit).
//!
//! While one fsync runs, the work of later Readies collects in a queue, and the next round takes all of it. So groups
//! grow with the load, and no write waits for a timer.

use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::mpsc;

use crate::blocking::Worker;
use crate::core::{Entry, HardState, Index, LogId, LogRead, ReadyNumber, SnapshotMeta};
use crate::wal::{LogReader, Wal, WalError};

use super::completion::Completion;

/// A piece of work for the log. Work is done in the order of submission.
pub(crate) enum LogWork {
    /// Makes a Ready durable.
    Write(Box<Write>),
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
        wal: Wal,
        completions: mpsc::UnboundedSender<Completion>,
    ) -> Self {
        let has_cut_segments = wal.has_cut_segments();
        let inner = Inner {
            shared: Mutex::new(Shared { wal, has_ended: false }),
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
        match shared.wal.carry_out(&work) {
            Ok(Done { durable, rest }) => {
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
            Err(error) => {
                shared.has_ended = true;
                let _ = self.completions.send(Completion::Failed(format!("the log: {error}")));
            }
        }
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
}

/// Does `work` in order.
trait CarryOut {
    fn carry_out(&mut self, work: &[LogWork]) -> Result<Done, WalError>;
}

impl CarryOut for Wal {
    fn carry_out(&mut self, work: &[LogWork]) -> Result<Done, WalError> {
        let mut durable = None;
        let mut compact = None;
        let mut scrub = None;
        let mut spares_kept = None;
        for item in work {
            match item {
                LogWork::Write(write) => {
                    let Write { number, restart, hard_state, entries, lost } = &**write;
                    let mut hard_state = *hard_state;
                    if let Some(SnapshotMeta { last, configuration }) = restart {
                        self.reset(*last, hard_state.take(), Some((last.index, configuration.clone())))?;
                    }
                    self.append(hard_state, entries)?;
                    if let Some(last) = lost {
                        self.record_loss(*last)?;
                    }
                    durable = Some(*number);
                }
                LogWork::Compact { through } => compact = Some(*through),
                LogWork::Covered { through } => self.release_covered(*through)?,
                LogWork::MarkSynced => self.mark_synced()?,
                LogWork::RemoveSpares { kept } => spares_kept = Some(*kept),
                LogWork::MarkUndamaged => self.mark_undamaged()?,
                // One is enough, however many are queued.
                LogWork::Scrub { bytes_max } => scrub = Some(*bytes_max),
            }
        }
        if durable.is_some() && !crate::mutant!("ack-nosync") {
            self.sync()?;
        }
        let mut rest = None;
        if let Some(through) = compact
            && self.compact_step(through)?
        {
            rest = Some(LogWork::Compact { through });
        } else if let Some(kept) = spares_kept
            && self.remove_spare(kept)?
        {
            rest = Some(LogWork::RemoveSpares { kept });
        }
        if let Some(bytes_max) = scrub {
            self.scrub(bytes_max)?;
        }
        Ok(Done { durable, rest })
    }
}

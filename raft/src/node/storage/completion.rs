//! The results that storage workers report to the event loop.

use tokio::sync::oneshot;

use crate::core::{Entry, Index, LogId, LogRead, ReadyNumber, Reason};
use crate::snapshot::SnapshotFile;
use crate::wal::WalStats;

use super::garbage::Survey;
use super::loading::AbortFlag;
use super::spare_space::Shortage;

/// A client that waits for a snapshot file.
pub(crate) type SnapshotWaiter = oneshot::Sender<Result<SnapshotFile, Reason>>;

/// A finished piece of work.
pub(crate) enum Completion {
    /// All Readies up to `number` are durable.
    Persisted { number: ReadyNumber, stats: WalStats },
    /// Writes to the log wait for disk space, or no longer do.
    LogPostponed { shortage: Option<Shortage> },
    /// Old segments of the log were removed.
    Compacted { stats: WalStats },
    /// A part of the log was read from disk; `None` if the log does not contain it any more.
    LogRead { read: LogRead, entries: Option<Vec<Entry>> },
    /// Entries up to `last` are applied. `answers` answers the clients that wait for them. `is_blocked`: the rest of the group
    /// waits for a repair.
    Applied { last: LogId, is_blocked: bool, sizes: StateSizes, answers: Box<dyn FnOnce() + Send> },
    /// A checkpoint has not begun, because it would not fit on the disk. The state machine still has `unsaved_bytes`.
    CheckpointPostponed { shortage: Shortage, unsaved_bytes: u64 },
    /// A checkpoint waits between two steps, because something else has taken its disk space.
    CheckpointPaused { shortage: Shortage },
    /// A checkpoint has written this much more.
    CheckpointWritten { bytes: u64 },
    /// The store durably contains everything up to `last`.
    Checkpointed { last: LogId },
    /// The state machine has cleaned up this much, or found nothing to do.
    CleanedUp { bytes: Option<u64> },
    /// A snapshot file was written; `None` if it was given up.
    SnapshotTaken { file: Option<SnapshotFile> },
    /// A snapshot was given up, because it would have been damaged.
    SnapshotDamaged { why: String },
    /// The snapshot file for this client was read to its end, or is now known to be damaged.
    SnapshotVerified { at_least: Index, waiter: SnapshotWaiter },
    /// The state machine has loaded a snapshot, or failed to.
    Loaded { file: SnapshotFile, abort: AbortFlag, result: Result<(), LoadFault> },
    /// Unused snapshots were removed. There is no survey during a load, or if the state machine does not know its size.
    Surveyed { survey: Option<Survey> },
    /// The store and the snapshots are discarded, so the log up to `through` is of no use any more.
    Discarded { through: Index },
    /// The free disk space was measured; `None` if that failed.
    SpaceMeasured { free_bytes: Option<u64> },
    /// A disk or the store failed. The node must stop.
    Failed(String),
}

/// The sizes that the state machine reports. See the methods of the same names.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StateSizes {
    pub(crate) unsaved_bytes: u64,
    pub(crate) snapshot_bytes: Option<u64>,
}

/// Why a snapshot was not loaded. The old state is unchanged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LoadFault {
    /// A newer snapshot replaces it.
    Aborted,
    /// The disk is full.
    NoSpace(String),
    /// The file is damaged.
    Damaged(String),
    /// The store failed.
    Failed(String),
}

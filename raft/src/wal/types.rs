//! The settings of the log, and what it reports.

use std::fmt;
use std::path::PathBuf;

use crate::core::{Configuration, Damage, Entry, HardState, Index, LogId, NodeId, Terms};

/// Settings of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalOptions {
    /// The size of a segment, in bytes. A segment that must hold a larger entry is larger.
    pub segment_bytes: u64,
    /// How many old segment files are kept for reuse. A node keeps more than four only while it uses them. With 0, new segments
    /// are not prepared in advance either.
    pub recycled_max: usize,
}

impl Default for WalOptions {
    fn default() -> Self {
        Self { segment_bytes: 64 << 20, recycled_max: 2 }
    }
}

/// Identifies the owner of a log. Every segment contains it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalIdentity {
    /// The cluster.
    pub cluster: u128,
    /// The member.
    pub member: NodeId,
    /// The member's incarnation, which identifies its disk.
    pub incarnation: u64,
}

impl fmt::Display for WalIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "member {} of cluster {:032x}, incarnation {:016x}",
            self.member, self.cluster, self.incarnation
        )
    }
}

/// The content of a log when it was opened. All of it is durable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    /// Term and vote.
    pub hard_state: HardState,
    /// The entry before the first one on disk.
    pub start: LogId,
    /// The terms of the whole log on disk, from `start` to its last entry.
    pub terms: Terms,
    /// The configurations in the log on disk, in order, with the indexes of their entries. If the first index is not
    /// after `start`, that configuration is in force at `start`. Otherwise the one that the cluster was formed with is.
    pub configurations: Vec<(Index, Configuration)>,
    /// The entry before the first of `entries`: `start`, or the last entry that was not retained.
    pub prev: LogId,
    /// The retained entries, contiguous from `prev` on.
    pub entries: Vec<Entry>,
    /// The size of all entries, including those not retained. A segment that was not read counts with its whole file.
    pub entries_bytes: u64,
    /// Roughly how many unsynced bytes were cut off. Only for messages.
    pub torn_bytes: u64,
    /// Set if the log lost entries to damage and does not have them back yet: it may have held more than `entries`.
    /// This is durable, and ends by itself when the log reaches that entry again.
    pub damage: Option<Damage>,
    /// The damage, if it was found just now.
    pub fault: Option<Fault>,
    /// Damage to old entries that the state machine has stored, if it was found just now. The log now starts after it.
    pub old_fault: Option<Fault>,
}

impl Recovered {
    /// The configuration in force at `start`; `None` for the one that the cluster was formed with.
    #[must_use]
    pub fn start_configuration(&self) -> Option<&(Index, Configuration)> {
        self.configurations.first().filter(|(index, _)| *index <= self.start.index)
    }

    /// The configuration in force at the end of the log; `None` for the one that the cluster was formed with.
    #[must_use]
    pub fn newest_configuration(&self) -> Option<&(Index, Configuration)> {
        self.configurations.last()
    }
}

/// Which entries to load into memory when the log is opened: all after `applied`, and as many before it as fit into
/// `bytes`. The others stay on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retain {
    /// The last entry that the state machine has applied.
    pub applied: Index,
    /// How many bytes of applied entries to keep for followers that are behind.
    pub bytes: u64,
    /// The last entry that is durable in the state machine. Segments up to it are removed if they are damaged. After
    /// [`Wal::close`](super::Wal::close), they are not read at all.
    pub stored: Index,
}

/// Damage to data that was durable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// The file.
    pub path: PathBuf,
    /// The offset in the file.
    pub offset: u64,
    /// A description of the damage.
    pub reason: String,
}

/// The size of the log, for status and metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalStats {
    /// The size of all files of the log on disk.
    pub bytes: u64,
    /// Live segments.
    pub segments: usize,
    /// Files kept for reuse.
    pub spares: usize,
    /// The entry before the first.
    pub prev: LogId,
    /// The last entry; `prev` if there is none.
    pub last: LogId,
    /// Term and vote, as last appended.
    pub hard_state: HardState,
    /// How many times all older segments have been verified since the log was opened.
    pub scrubs: u64,
}

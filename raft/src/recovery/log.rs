//! The logs that a recovery can apply: a survivor's own, or that log mended with the entries of all survivors.

use crate::core::{Entry, Index, LogId, Term};
use crate::wal::{MendedLog, StoredLog, WalError};

/// A log of a survivor.
#[derive(Clone, Copy)]
pub enum Log<'a> {
    /// As it is stored.
    Own(&'a StoredLog),
    /// With the intact entries of all survivors.
    Mended(&'a MendedLog),
}

impl<'a> Log<'a> {
    pub(super) const fn is_mended(self) -> bool {
        matches!(self, Self::Mended(_))
    }

    /// The entry before the first one.
    #[must_use]
    pub fn start(self) -> LogId {
        match self {
            Self::Own(log) => log.start(),
            Self::Mended(log) => log.start(),
        }
    }

    /// Its last entry.
    #[must_use]
    pub fn last(self) -> LogId {
        match self {
            Self::Own(log) => log.last(),
            Self::Mended(log) => log.last(),
        }
    }

    pub(super) fn term_at(self, index: Index) -> Option<Term> {
        match self {
            Self::Own(log) => log.term_at(index),
            Self::Mended(log) => log.term_at(index),
        }
    }

    /// Whether it has this entry, or starts right after it. It then continues the same history (§3.5).
    pub(super) fn holds(self, entry: LogId) -> bool {
        self.term_at(entry.index) == Some(entry.term)
    }

    /// The entries after `after` that are damaged on every survivor.
    pub(super) fn holes_after(self, after: Index) -> Vec<Index> {
        match self {
            Self::Own(_) => Vec::new(),
            Self::Mended(log) => log.holes_after(after).collect(),
        }
    }

    /// Reads the entries in a range, about `bytes_max` at a time.
    pub fn batches(
        self,
        after: Index,
        through: Index,
        bytes_max: u64,
    ) -> Box<dyn Iterator<Item = Result<Vec<Entry>, WalError>> + 'a> {
        match self {
            Self::Own(log) => Box::new(log.batches(after, through, bytes_max)),
            Self::Mended(log) => Box::new(log.batches(after, through, bytes_max)),
        }
    }
}

//! Reads a log without changing it, and copies it. This is how a log is upgraded or recovered.
//!
//! The release fc3e643 wrote the same segments as later ones, but without the configuration after the header. A
//! [`StoredLog`] reads both kinds, and its copy is of the later kind.

use std::fmt;
use std::path::{Path, PathBuf};

use crate::core::{Configuration, Entry, HardState, Index, LogId, SnapshotMeta, Term, Terms};
use crate::disk::{Disk, SharedDisk, read_despite_damage};

use super::folder::Files;
use super::format::{LogState, Record, decode_record};
use super::log_end::has_markers_of;
use super::reader::Live;
use super::recovery::{End, scan_log};
use super::{Fault, LogReader, Retain, Wal, WalError, WalIdentity, WalOptions, error::Context};

/// How much of a log is in memory while it is copied.
const BATCH_BYTES: u64 = 4 << 20;

/// The log of a node that does not run.
pub struct StoredLog {
    disk: SharedDisk,
    dir: PathBuf,
    identity: WalIdentity,
    live: Live,
    terms: Terms,
    /// The configuration in force at the start of the log, if the log knows it.
    first_configuration: Option<(Index, Configuration)>,
    /// The same at its end.
    newest_configuration: Option<Configuration>,
    state: LogState,
    fault: Option<Fault>,
    has_damage: bool,
}

impl StoredLog {
    /// Reads and verifies the log in `dir`. It ends at the first damage, except that the entries up to `stored` may be
    /// missing.
    ///
    /// # Errors
    /// As for [`Wal::open`].
    pub fn open(
        disk: SharedDisk,
        dir: &Path,
        identity: WalIdentity,
        stored: Index,
    ) -> Result<Self, WalError> {
        Self::open_witnessed(disk, dir, identity, stored, LogId::ZERO)
    }

    /// Like [`open`](Self::open), if other files show that the entry `applied` was durable. A last write with that entry is not torn,
    /// but damaged.
    pub(crate) fn open_witnessed(
        disk: SharedDisk,
        dir: &Path,
        identity: WalIdentity,
        stored: Index,
        applied: LogId,
    ) -> Result<Self, WalError> {
        let files = Files { may_lack_configurations: true, applied, ..Files::read(&*disk, dir)? };
        let retain = Retain { applied: Index(u64::MAX), bytes: 0, stored };
        let scanned = scan_log(identity, files, retain)?;
        let scanned = scanned.ok_or_else(|| WalError::Missing { dir: dir.to_owned() })?;
        let live = Live::default();
        live.set(scanned.live.iter(), scanned.live.last().map_or(0, |newest| newest.bytes));
        let terms = scanned.history.terms().clone();
        let first = scanned.history.configurations().next().filter(|(at, _)| *at <= terms.prev().index);
        let newest_configuration = scanned.history.newest_configuration().map(|(_, newest)| newest.clone());
        let fault = match scanned.end {
            End::Open(_) => None,
            End::Damaged { fault, .. } => Some(fault),
        };
        let (first_configuration, state) = (first.cloned(), scanned.log_state);
        let has_damage = fault.is_some() || scanned.old_fault.is_some();
        Ok(Self {
            disk,
            dir: dir.to_owned(),
            identity,
            live,
            terms,
            first_configuration,
            newest_configuration,
            state,
            fault,
            has_damage,
        })
    }

    /// Term and vote.
    #[must_use]
    pub fn hard_state(&self) -> HardState {
        self.state.hard_state
    }

    /// The entry before the first one.
    #[must_use]
    pub fn start(&self) -> LogId {
        self.terms.prev()
    }

    /// The last entry; [`start`](Self::start) if there is none.
    #[must_use]
    pub fn last(&self) -> LogId {
        self.state.last
    }

    /// The configuration in force at the end of the log; `None` for the one that the cluster was formed with.
    pub(crate) const fn newest_configuration(&self) -> Option<&Configuration> {
        self.newest_configuration.as_ref()
    }

    /// The last entry that the log may have held, if it lost entries to damage.
    #[must_use]
    pub fn lost(&self) -> Option<LogId> {
        self.state.damage
    }

    /// The damage that ends the log.
    #[must_use]
    pub fn fault(&self) -> Option<&Fault> {
        self.fault.as_ref()
    }

    /// Whether damage ends the log, or makes it start later.
    #[must_use]
    pub fn has_damage(&self) -> bool {
        self.has_damage
    }

    /// The term of the entry at `index`, from [`start`](Self::start) to [`last`](Self::last).
    #[must_use]
    pub fn term_at(&self, index: Index) -> Option<Term> {
        self.terms.at(index).filter(|_| index <= self.last().index)
    }

    /// Reads the entries after `after`, up to `through`, about `bytes_max` at a time. Ends after an error.
    pub fn batches(
        &self,
        mut after: Index,
        through: Index,
        bytes_max: u64,
    ) -> impl Iterator<Item = Result<Vec<Entry>, WalError>> {
        let mut reader = LogReader::new(self.disk.clone(), self.live.clone());
        std::iter::from_fn(move || {
            let from = std::mem::replace(&mut after, through);
            (from < through).then(|| {
                let entries = reader.read(from, through, bytes_max)?.unwrap_or_default();
                after = entries.last().ok_or_else(|| WalError::Changing { dir: self.dir.clone() })?.index;
                Ok(entries)
            })
        })
    }

    /// Creates a log in the empty directory `dir`, durably, with the same term, vote and losses. It has the entries after
    /// `snapshot`, or all entries. If this log lacks the snapshot's last entry, none of its entries follows the snapshot
    /// (§5.3), and the copy is empty. `progress` gets the last entry that was copied so far.
    ///
    /// # Errors
    /// The disk failed.
    pub fn copy_to(
        &self,
        dir: &Path,
        options: WalOptions,
        snapshot: Option<&SnapshotMeta>,
        mut progress: impl FnMut(Index),
    ) -> Result<(), WalError> {
        let (prev, configuration) = match snapshot {
            Some(SnapshotMeta { last, configuration }) => (*last, Some((last.index, configuration.clone()))),
            None => (self.start(), self.first_configuration.clone()),
        };
        let later = HardState { term: prev.term, voted_for: None };
        let hard_state = if prev.term > self.hard_state().term { later } else { self.hard_state() };
        let options = WalOptions { recycled_max: 0, ..options };
        let mut copy = Wal::create(self.disk.clone(), dir, self.identity, options)?;
        copy.reset(prev, Some(hard_state), configuration)?;
        let is_held = self.term_at(prev.index) == Some(prev.term);
        let through = if is_held { self.last().index } else { prev.index };
        for entries in self.batches(prev.index, through, crate::drawn!(BATCH_BYTES)) {
            let entries = entries?;
            copy.append(None, &entries)?;
            copy.sync()?;
            progress(entries.last().map_or(through, |entry| entry.index));
        }
        if let Some(lost) = self.lost() {
            copy.record_loss(lost)?;
        }
        copy.mark_synced()
    }
}

impl fmt::Debug for StoredLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoredLog").field("state", &self.state).finish_non_exhaustive()
    }
}

/// The entries in the first `bytes_max` of the oldest segment in `dir`, up to the first invalid record. Some may have been
/// truncated since. This is a cheap way to see what kind of commands a log holds.
///
/// # Errors
/// The log has an unknown format, or the disk failed.
pub fn first_entries(disk: &SharedDisk, dir: &Path, bytes_max: usize) -> Result<Vec<Entry>, WalError> {
    let files = Files::read(&**disk, dir)?;
    let Some(oldest) = files.segments.first() else { return Ok(Vec::new()) };
    let len = oldest.file.len().during("get the length of", &oldest.path)?;
    let mut bytes = vec![0; usize::try_from(len).map_or(bytes_max, |len| len.min(bytes_max))];
    read_despite_damage(&*oldest.file, &mut bytes, 0).during("read", &oldest.path)?;
    let (mut entries, mut at, mut chain) = (Vec::new(), oldest.header.records_at(), oldest.salt.chain());
    while let Some(rest) = usize::try_from(at).ok().and_then(|at| bytes.get(at..))
        && let Some((record, len, next)) = decode_record(rest, chain, oldest.salt, at)
    {
        if let Record::Entry(entry) = record {
            entries.push(entry);
        }
        (at, chain) = (at + len, next);
    }
    Ok(entries)
}

/// Refuses a log in `dir` that has an unknown format. Changes nothing, and leaves damage to [`Wal::open`].
pub(crate) fn check_format(disk: &SharedDisk, dir: &Path) -> Result<(), WalError> {
    Files::read(&**disk, dir).map(drop)
}

/// Whether the newest segment in `dir` that can tell was written by `identity`.
pub(crate) fn belongs_to(disk: &dyn Disk, dir: &Path, identity: WalIdentity) -> Result<bool, WalError> {
    let files = Files::read(disk, dir)?;
    match (files.segments.last(), files.damaged_headers.last()) {
        (Some(newest), _) => Ok(newest.header.identity == identity),
        (None, Some(newest)) => has_markers_of(newest, identity),
        (None, None) => Ok(false),
    }
}

//! The durable log: term, vote and entries, on a disk that can lose or tear anything that was not synced.
//!
//! # Files
//! The log is a directory of *segments*, files of a fixed size (`room`). A segment is filled with zeros or old data before it is
//! used, so that its fsyncs change no metadata. It starts with a header: whose log this is, the hard state, the entry
//! before the segment's first one, and the configuration in force there. Records follow: entries, hard states, and
//! *sync markers*, which record how far the log was synced. `format` describes the bytes. A `trailer` on the last page says that too.
//!
//! The segments are read in order. If a segment's `prev` lies inside the entries before it, the rest of those is
//! truncated. So truncating means starting a new segment, which is as atomic as one rename. Restarting the log after a
//! snapshot works in the same way: the header of the new segment says that nothing before it counts.
//!
//! The log alone contains everything that a node needs for elections and replication, whatever happened to its state
//! machine and its snapshots.
//!
//! # Rules
//! - Entries may be acknowledged after [`Wal::sync`], not after [`Wal::append`] (§3.8 of Ongaro's dissertation;
//!   rule 1). One sync makes all earlier appends durable.
//! - Changes to the files (a new segment, truncation, reset, compaction) are durable when the call returns (rule 4).
//!   Everything up to the `prev` of a new segment is synced first. Compaction removes segments one at a time, oldest
//!   first, and makes each removal durable before the next, so a crash never leaves a gap.
//! - A record is valid only in its own place. Its checksum continues from the record before it, and the first one from
//!   the header, whose sequence number is never used twice. So old data in a reused file, or data that the disk wrote
//!   to the wrong place, is not valid.
//! - A torn write is not damage (rule 3). Invalid data after the last point that is *known* to be synced is cut off.
//!   Before that point it is damage: the log then ends there, and durably records how far it had come, so that the node
//!   does not help to elect a leader without the lost entries (`core::damage`, `recovery`). A sync is known from the
//!   next group of records or the next [`Wal::mark_synced`] on. Until then, damage to the last synced group looks like
//!   a torn write. Damage to old entries that the state machine has stored only makes the log start later.
//! - A bad sector, a truncated segment and a missing one are damage, never a torn write (`extent`). What damage cuts off stays on
//!   disk until it is replaced (`cut`).
//! - After any failed call, every later call fails (rule 2). Only a new process reads the disk again, and rewrites what
//!   may never have reached it.
//! - A missing log is an error, never an empty log: an empty log would forget votes.
//!
//! # Assumptions
//! The disk writes each 512-byte sector completely or not at all, and renames are atomic. Checksums detect synced data
//! that has changed.
//!
//! # Reading
//! The newest entries are in the core's memory. A [`LogReader`] reads older ones from the files, on its own thread,
//! while the log is written.
//!
//! # Not supported
//! The log itself does not use valid records after damage. Only a [`Salvage`] does. Only the other files of a data
//! directory can show that an old copy of the whole log was restored (`older_copy`).

#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing))]

mod content;
mod cut;
mod error;
mod extent;
mod folder;
mod format;
mod history;
pub(crate) mod inspect;
mod log_end;
mod older_copy;
mod reader;
mod recovery;
mod replay;
mod room;
mod salvage;
mod scrub;
mod stored;
mod tail;
#[cfg(test)]
mod tests;
mod trailer;
mod types;
mod walk;

use std::collections::VecDeque;
use std::fmt;
use std::path::Path;

use crate::core::{Configuration, Damage, Entry, HardState, Index, LogId};
use crate::disk::SharedDisk;
use crate::disk::remove::Replacement;
use crate::mutant;

pub use cut::cut_segments;
pub use error::WalError;
pub(crate) use inspect::inspect_witnessed;
pub use inspect::{Inspection, SegmentContent, SegmentInspection, inspect};
pub(crate) use older_copy::end_of_older_copy;
pub use reader::LogReader;
pub(crate) use room::NoRoom;
pub use salvage::{MendedLog, Salvage};
pub use stored::{StoredLog, first_entries};
pub(crate) use stored::{belongs_to, check_format};
pub use types::{Fault, Recovered, Retain, WalIdentity, WalOptions, WalStats};

use error::Context;
use extent::Extent;
use folder::{Beginning, Folder, Segment, Unneeded};
use format::LogState;
use history::History;
use reader::Live;
use recovery::{End, OpenEnd, ScannedLog};
use scrub::Scrub;
use tail::Tail;

/// So many files are kept for reuse by an idle node, and across a start.
pub(crate) const SPARES_KEPT: usize = 4;

impl From<Fault> for WalError {
    fn from(Fault { path, offset, reason }: Fault) -> Self {
        Self::Corrupt { path, offset, reason }
    }
}

/// The durable log of one node. All calls block, so use it on a [`Blocking`](crate::blocking::Blocking) worker.
///
/// Dropping it does no I/O. Call [`close`](Self::close) before that.
pub struct Wal {
    folder: Folder,
    /// Live segments, oldest first; the last one is open as `tail`. Never empty. The `prev` of each segment is the
    /// `last` of the one before, and is greater than that segment's own `prev`.
    segments: VecDeque<Segment>,
    tail: Tail,
    /// The readers' view of `segments` and `tail`.
    live: Live,
    /// As last appended. While a segment is being started, the tail's may be older.
    hard_state: HardState,
    /// Covers the whole log, from the `prev` of the first segment on.
    history: History,
    scrub: Scrub,
    /// The first error. After it, every call fails.
    poisoned: Option<String>,
}

impl Wal {
    /// Whether `dir` contains a log.
    ///
    /// # Errors
    /// The disk failed.
    pub fn exists(disk: &SharedDisk, dir: &Path) -> Result<bool, WalError> {
        if !disk.exists(dir).during("access", dir)? {
            return Ok(false);
        }
        let names = disk.list(dir).during("list", dir)?;
        Ok(names.iter().any(|name| folder::is_segment(name)))
    }

    /// Creates an empty log, durably, including its directory.
    ///
    /// Replaces a log that nothing was ever appended to, even one of another cluster: an earlier attempt to form a
    /// cluster may have been interrupted.
    ///
    /// # Errors
    /// There is a log with content, or the disk failed.
    pub fn create(
        disk: SharedDisk,
        dir: &Path,
        identity: WalIdentity,
        options: WalOptions,
    ) -> Result<Self, WalError> {
        disk.create_dir_all(dir).during("create directory", dir)?;
        let parent = dir.parent().unwrap_or(dir);
        disk.sync_dir(parent).during("sync directory", parent)?;
        let (mut folder, found) = Folder::open(disk, dir, identity, options)?;
        let mut is_unused = found.damaged_headers.is_empty();
        for part in &found.segments {
            is_unused = is_unused && recovery::is_unused(part)?;
        }
        if !is_unused {
            return Err(WalError::AlreadyExists { dir: dir.to_owned() });
        }
        let log_state = LogState::default();
        let beginning =
            Beginning { origin: true, log_state, configuration: None, discards_from: 0, start: Index::ZERO };
        let begun = folder.begin(&beginning, 0)?;
        for old in found.segments.into_iter().rev() {
            folder.retire(Unneeded { path: old.path, bytes: 0 }, Replacement::NoData)?;
        }
        let (segment, tail) = Tail::begun(begun, Vec::new());
        let history = History::starting_after(LogId::ZERO, None);
        Ok(Self::new(folder, vec![segment], tail, history))
    }

    fn new(folder: Folder, segments: Vec<Segment>, tail: Tail, history: History) -> Self {
        let wal = Self {
            folder,
            segments: segments.into(),
            live: Live::default(),
            hard_state: tail.log_state().hard_state,
            tail,
            history,
            scrub: Scrub::default(),
            poisoned: None,
        };
        wal.publish();
        wal
    }

    /// Opens the log and returns its content. If the log is damaged, this is the part before the damage: see
    /// [`Recovered::damage`].
    ///
    /// # Errors
    /// There is no log, it belongs to another member, it is damaged and the vote is lost, or the disk failed.
    pub fn open(
        disk: SharedDisk,
        dir: &Path,
        identity: WalIdentity,
        options: WalOptions,
    ) -> Result<(Self, Recovered), WalError> {
        Self::open_if(disk, dir, identity, options, Retain::default(), |_, _| true)
    }

    /// Like [`open`](Self::open), but loads only the entries that `retain` selects, and cuts off a damaged log only if
    /// `may_cut` returns true. Otherwise the log stays as it is. `may_cut` receives the last lost entry, if any, and
    /// the newest configuration that can still be read, which may be after the damage.
    ///
    /// # Errors
    /// As for [`open`](Self::open), and [`WalError::Corrupt`] if the log is damaged and `may_cut` returns false.
    pub fn open_if(
        disk: SharedDisk,
        dir: &Path,
        identity: WalIdentity,
        options: WalOptions,
        retain: Retain,
        may_cut: impl FnOnce(Option<LogId>, Option<&(Index, Configuration)>) -> bool,
    ) -> Result<(Self, Recovered), WalError> {
        Self::open_witnessed(disk, dir, identity, options, retain, LogId::ZERO, may_cut)
    }

    /// The same for a log whose entry `applied` is known to have been durable. If its last write had that entry, it is no torn write.
    pub(crate) fn open_witnessed(
        disk: SharedDisk,
        dir: &Path,
        identity: WalIdentity,
        options: WalOptions,
        retain: Retain,
        applied: LogId,
        may_cut: impl FnOnce(Option<LogId>, Option<&(Index, Configuration)>) -> bool,
    ) -> Result<(Self, Recovered), WalError> {
        let missing = || WalError::Missing { dir: dir.to_owned() };
        if !disk.exists(dir).during("access", dir)? {
            return Err(missing());
        }
        let (folder, found) = Folder::open(disk, dir, identity, options)?;
        let found = folder::Files { applied, segment_bytes: options.segment_bytes, ..found };
        let scanned = recovery::scan_log(folder.identity, found, retain)?.ok_or_else(missing)?;
        if let End::Damaged { fault, configuration, .. } = &scanned.end
            && !may_cut(
                scanned.log_state.damage,
                configuration.as_ref().or(scanned.history.newest_configuration()),
            )
        {
            return Err(fault.clone().into());
        }
        Self::resume(folder, scanned)
    }

    /// Makes the recovered content durable and prepares the log for appending.
    fn resume(mut folder: Folder, scanned: ScannedLog) -> Result<(Self, Recovered), WalError> {
        let ScannedLog { history, prev, entries, entries_bytes, log_state, live, dead, cut, end, old_fault } =
            scanned;
        let LogState { hard_state, lease_ms, damage, .. } = log_state;
        let mut recovered = Recovered {
            hard_state,
            start: history.terms().prev(),
            terms: history.terms().clone(),
            configurations: history.configurations().cloned().collect(),
            prev,
            entries,
            entries_bytes,
            torn_bytes: 0,
            damage: damage.map(|last| Damage { last, lease_ms }),
            fault: None,
            old_fault,
        };
        folder.cut.keep(&cut)?;
        let start = recovered.start.index;
        let (segments, tail) = match end {
            End::Open(end) => {
                recovered.torn_bytes = end.torn_bytes;
                folder.record(Extent {
                    newest: end.newest.header.sequence,
                    bytes: end.extent_bytes,
                    start,
                })?;
                Self::continue_newest(&mut folder, live, dead, end, log_state)?
            }
            End::Damaged { fault, discards_from, .. } => {
                recovered.fault = Some(fault);
                let origin = live.is_empty();
                let configuration = history.newest_configuration();
                let beginning = Beginning { origin, log_state, configuration, discards_from, start };
                Self::cut_damage(&mut folder, live, dead, &beginning)?
            }
        };
        let mut wal = Self::new(folder, segments, tail, history);
        wal.folder.record_trailer(wal.tail.durable_trailer())?;
        wal.release_regained()?;
        Ok((wal, recovered))
    }

    /// Removes the segments that were cut off, if the log has their entries again. All records must be durable.
    fn release_regained(&mut self) -> Result<(), WalError> {
        let is_whole = self.tail.log_state().damage.is_none() || mutant!("cut-released-early");
        let start = self.prev().index;
        self.folder.cut.release(Replacement::Log, |through| is_whole && through > start)
    }

    /// Whether segments that were cut off are kept. Only opening the log adds any.
    pub(crate) fn has_cut_segments(&self) -> bool {
        !self.folder.cut.is_empty()
    }

    /// Removes the segments that were cut off and have no entry after `through`. A snapshot must have these entries.
    pub(crate) fn release_covered(&mut self, through: Index) -> Result<(), WalError> {
        self.guarded(|wal| wal.folder.cut.release(Replacement::Snapshot, |last| last <= through))
    }

    /// Continues in the newest segment.
    ///
    /// This can be interrupted and repeated. It writes the same bytes again, adds a marker after them, and removes
    /// segments that no longer count.
    fn continue_newest(
        folder: &mut Folder,
        live: Vec<Segment>,
        dead: Vec<Unneeded>,
        end: OpenEnd,
        log_state: LogState,
    ) -> Result<(Vec<Segment>, Tail), WalError> {
        for segment in dead.into_iter().rev() {
            crate::sometimes!("wal/unneeded-segment-at-recovery");
            folder.retire(segment, Replacement::Log)?;
        }
        let OpenEnd { newest, bytes, scan, .. } = end;
        let capacity = live.last().map_or(0, |segment| segment.bytes);
        let mut tail = Tail::found(*newest, scan, capacity, bytes.len() as u64, log_state);
        tail.settle(&bytes)?;
        Ok((live, tail))
    }

    /// Continues in a new segment after the last entry before the damage.
    ///
    /// The header of the new segment records what was lost and which segments no longer count, so this is as atomic as
    /// one rename. A crash before it leaves the log unchanged. The entries before the damage are durable: they are
    /// below the last point known to be synced, or in a segment that has a successor.
    fn cut_damage(
        folder: &mut Folder,
        mut live: Vec<Segment>,
        dead: Vec<Unneeded>,
        beginning: &Beginning<'_>,
    ) -> Result<(Vec<Segment>, Tail), WalError> {
        let begun = folder.begin(beginning, 0)?;
        for segment in dead.into_iter().rev() {
            folder.retire(segment, Replacement::Log)?;
        }
        let (segment, tail) = Tail::begun(begun, Vec::new());
        live.push(segment);
        Ok((live, tail))
    }

    /// Appends `hard_state`, then `entries`. If the log already has entries from the first index on, they are truncated
    /// first, durably. The new records are durable after the next [`sync`](Self::sync).
    ///
    /// # Errors
    /// The disk failed, now or before.
    ///
    /// # Panics
    /// If the entries have gaps or do not continue the log, if they start before the log does, or if a term decreases.
    /// The caller has then lost track of its log.
    pub fn append(&mut self, hard_state: Option<HardState>, entries: &[Entry]) -> Result<(), WalError> {
        self.guarded(|wal| wal.append_all(hard_state, entries))
    }

    fn append_all(&mut self, hard_state: Option<HardState>, entries: &[Entry]) -> Result<(), WalError> {
        self.adopt(hard_state);
        if let Some(first) = entries.first() {
            self.cut_from(first.index)?;
        }
        // Written before the entries, so that a torn write never leaves an entry with a term that the node does not
        // know.
        if let Some(new) = hard_state {
            self.make_space(format::HARD_STATE_BYTES)?;
            self.tail.put_hard_state(new);
        }
        for entry in entries {
            let (last, id) = (self.last(), entry.log_id());
            assert!(id.index == last.index.next() && id.term >= last.term, "entry {id} after entry {last}");
            self.make_space(format::entry_bytes(entry))?;
            self.tail.put_entry(entry)?;
            self.history.push(entry);
        }
        Ok(())
    }

    fn adopt(&mut self, hard_state: Option<HardState>) {
        let (old, new) = (self.hard_state, hard_state.unwrap_or(self.hard_state));
        assert!(old.term <= new.term, "the term decreases from {} to {}", old.term, new.term);
        self.hard_state = new;
    }

    /// Truncates the log so that `from` is the next index.
    fn cut_from(&mut self, from: Index) -> Result<(), WalError> {
        if from > self.last().index {
            return Ok(());
        }
        let prev = self.prev();
        assert!(from > prev.index, "cannot truncate from entry {from} on: the log starts after {prev}");
        crate::sometimes!("wal/truncated");
        let keep = from.prev();
        let Some(term) = self.history.terms().at(keep) else {
            panic!("the term of entry {keep} is not known")
        };
        self.history.truncate_after(keep);
        self.begin_segment(LogId { term, index: keep }, 0, false)
    }

    fn make_space(&mut self, record_bytes: u64) -> Result<(), WalError> {
        if self.tail.has_space(record_bytes) {
            return Ok(());
        }
        crate::sometimes!("wal/segment-full");
        self.begin_segment(self.last(), Tail::space_for(record_bytes), false)
    }

    /// Starts a segment after the entry `prev`, where `history` ends, with space for `record_bytes` of records. Entries
    /// after `prev` are truncated. If `replace` is set, the new segment replaces the whole log.
    fn begin_segment(&mut self, prev: LogId, record_bytes: u64, replace: bool) -> Result<(), WalError> {
        if !replace {
            // The new segment builds on the entries up to `prev`, so they must be durable first.
            self.tail.sync()?;
            self.tail.expect_name(&*self.folder.disk)?;
        }
        let kept =
            if replace { 0 } else { self.segments.iter().filter(|s| s.prev.index < prev.index).count() };
        let (start, by) =
            if replace { (prev, Replacement::Snapshot) } else { (self.prev(), Replacement::Log) };
        if mutant!("trunc-order") {
            self.segments
                .split_off(kept)
                .into_iter()
                .try_for_each(|segment| self.folder.retire(segment, by))?;
        }
        let mut log_state = LogState { last: prev, hard_state: self.hard_state, ..self.tail.log_state() };
        if replace && mutant!("reset-term") {
            log_state.hard_state = self.tail.log_state().hard_state;
        }
        log_state.damage = log_state.damage.filter(|lost| prev < *lost);
        let configuration = self.history.newest_configuration();
        if let Some((_, configuration)) = configuration {
            log_state.promise(configuration);
        }
        let beginning =
            Beginning { origin: replace, log_state, configuration, discards_from: 0, start: start.index };
        let begun = self.folder.begin(&beginning, record_bytes)?;
        // An old tail that is retired below needs no seal.
        if kept == self.segments.len() {
            self.tail.seal()?;
        }
        let buffer = self.tail.take_buffer();
        let (segment, tail) = Tail::begun(begun, buffer);
        self.tail = tail;
        let unneeded = self.segments.split_off(kept);
        if let Some(before) = self.segments.back_mut() {
            before.last = prev;
        }
        self.segments.push_back(segment);
        self.publish();
        for segment in unneeded.into_iter().rev() {
            self.folder.retire(segment, by)?;
        }
        self.release_regained()
    }

    /// Publishes the live segments to readers. Must happen before an old segment is recycled, because its file may then
    /// be overwritten.
    fn publish(&self) {
        self.live.set(self.segments.iter(), self.tail.synced());
    }

    /// Checks that the newest segment is still there. Each [`sync`](Self::sync) does that too.
    pub(crate) fn expect_name(&mut self) -> Result<(), WalError> {
        self.tail.expect_name(&*self.folder.disk)
    }

    /// Makes all appended records durable, with one fsync. The first call in a segment also syncs the directory.
    ///
    /// # Errors
    /// The disk failed, now or before.
    pub fn sync(&mut self) -> Result<(), WalError> {
        self.guarded(|wal| {
            wal.tail.sync()?;
            wal.tail.expect_name(&*wal.folder.disk)?;
            wal.folder.record_trailer(wal.tail.durable_trailer())?;
            wal.live.set_synced(wal.tail.synced());
            wal.release_regained()?;
            wal.folder.keep_pace(wal.tail.position())
        })
    }

    /// Syncs, and durably records how far. Does nothing if that is already recorded. Call this when the log becomes
    /// idle: until then, damage to the last synced group looks like a torn write.
    ///
    /// # Errors
    /// The disk failed, now or before.
    pub fn mark_synced(&mut self) -> Result<(), WalError> {
        self.guarded(|wal| {
            wal.tail.mark_synced()?;
            wal.folder.record_trailer(wal.tail.durable_trailer())?;
            wal.live.set_synced(wal.tail.synced());
            Ok(())
        })
    }

    /// Syncs, and records that no damage was found. The next start then leaves old segments to [`scrub`](Self::scrub), as if
    /// the node had kept running. Call this once, and last.
    ///
    /// # Errors
    /// The disk failed, now or before.
    pub fn close(&mut self) -> Result<(), WalError> {
        self.mark_synced()?;
        self.mark_undamaged()
    }

    /// Lets the next start skip old segments even after a crash, unless damage is found before. Somebody must [`scrub`](Self::scrub).
    pub(crate) fn mark_undamaged(&mut self) -> Result<(), WalError> {
        self.guarded(|wal| wal.folder.mark_undamaged())
    }

    /// Durably records that the log lost entries up to `last`, unless it has them or knows that already. See
    /// [`Recovered::damage`].
    ///
    /// # Errors
    /// The disk failed, now or before.
    pub fn record_loss(&mut self, last: LogId) -> Result<(), WalError> {
        assert!(last.term <= self.hard_state.term, "lost {last} in term {}", self.hard_state.term);
        self.guarded(|wal| {
            if !wal.tail.record_loss(last)? {
                wal.begin_segment(wal.last(), 0, false)?;
            }
            wal.live.set_synced(wal.tail.synced());
            Ok(())
        })
    }

    /// Reads and verifies about `bytes_max` more bytes of the older segments.
    ///
    /// # Errors
    /// Damage was found ([`WalError::Decayed`]), or the disk failed, now or before. No further calls succeed after
    /// either.
    pub fn scrub(&mut self, bytes_max: u64) -> Result<(), WalError> {
        self.guarded(|wal| {
            let sealed = wal.segments.iter().take(wal.segments.len().saturating_sub(1));
            wal.scrub.step(&wal.folder, sealed, bytes_max)
        })
    }

    /// Removes segments whose entries are all at or before `through`, durably. Entries before the new start of the log
    /// cannot be read any more.
    ///
    /// # Errors
    /// The disk failed, now or before.
    pub fn compact(&mut self, through: Index) -> Result<(), WalError> {
        while self.compact_step(through)? {}
        Ok(())
    }

    /// Does the same for one segment. Returns whether there may be another. Removing many files takes long, and the log
    /// can be written in between.
    ///
    /// # Errors
    /// The disk failed, now or before.
    pub fn compact_step(&mut self, through: Index) -> Result<bool, WalError> {
        self.release_covered(through)?;
        self.guarded(|wal| wal.remove_unneeded(through))
    }

    /// Removes one of the files that are kept for reuse, if there are more than `kept`. Returns whether it has.
    pub(crate) fn remove_spare(&mut self, kept: usize) -> Result<bool, WalError> {
        self.guarded(|wal| wal.folder.remove_spare(kept))
    }

    fn remove_unneeded(&mut self, through: Index) -> Result<bool, WalError> {
        let last = self.last().index;
        assert!(through <= last, "compaction through {through}, but the log ends at {last}");
        let full = self.segments.len().saturating_sub(1);
        let unneeded = self.segments.iter().take(full).take_while(|s| s.last.index <= through).count();
        if unneeded == 0 {
            return Ok(false);
        }
        crate::sometimes!("wal/segment-compacted");
        self.folder.record_start(self.segments.get(unneeded).map_or(through, |first| first.prev.index))?;
        let at = if mutant!("trunc-order") { unneeded - 1 } else { 0 };
        let Some(segment) = self.segments.remove(at) else {
            unreachable!("{unneeded} segments are unneeded")
        };
        self.history.compact_to(self.prev().index);
        self.publish();
        self.folder.retire(segment, Replacement::Snapshot)?;
        Ok(unneeded > 1)
    }

    /// Replaces the log with an empty one that starts after the entry `prev`, where `configuration` is in force, and
    /// adopts `hard_state` at the same time. Used when a snapshot up to `prev` replaces the log. `configuration` comes
    /// with the index of its entry, or of the snapshot; `None` is the one that the cluster was formed with.
    ///
    /// Durable when it returns. After a crash during the call, the log is either the old one with the old hard state or
    /// the new one with the new. So the last entry never has a later term than the node knows. Repeating the call
    /// changes nothing.
    ///
    /// # Errors
    /// The disk failed, now or before.
    ///
    /// # Panics
    /// If the term decreases or is older than that of `prev`, or if the configuration came after `prev`.
    pub fn reset(
        &mut self,
        prev: LogId,
        hard_state: Option<HardState>,
        configuration: Option<(Index, Configuration)>,
    ) -> Result<(), WalError> {
        self.guarded(|wal| wal.begin_anew(prev, hard_state, configuration))
    }

    fn begin_anew(
        &mut self,
        prev: LogId,
        hard_state: Option<HardState>,
        configuration: Option<(Index, Configuration)>,
    ) -> Result<(), WalError> {
        let before = self.hard_state;
        self.adopt(hard_state);
        let term = self.hard_state.term;
        assert!(prev.term <= term, "a log that starts after entry {prev} is still in term {term}");
        assert!(
            configuration.as_ref().is_none_or(|(index, _)| *index <= prev.index),
            "a configuration from after entry {prev}"
        );
        let is_there = (self.prev(), self.last(), before) == (prev, prev, self.hard_state);
        if is_there && self.history.newest_configuration() == configuration.as_ref() {
            return self.tail.sync();
        }
        crate::sometimes!("wal/reset");
        if before.term < term {
            crate::sometimes!("wal/reset-in-a-later-term");
        }
        self.history = History::starting_after(prev, configuration);
        self.begin_segment(prev, 0, true)
    }

    /// Returns a reader for use on another thread while this one writes. It never waits for an fsync.
    #[must_use]
    pub fn reader(&self) -> LogReader {
        LogReader::new(self.folder.disk.clone(), self.live.clone())
    }

    /// The current size and range of the log.
    #[must_use]
    pub fn stats(&self) -> WalStats {
        let live = self.segments.iter().map(|segment| segment.bytes).sum::<u64>();
        WalStats {
            bytes: live + self.folder.idle_bytes(),
            segments: self.segments.len(),
            spares: self.folder.spares(),
            prev: self.prev(),
            last: self.last(),
            hard_state: self.hard_state,
            scrubs: self.scrub.passes,
        }
    }

    fn prev(&self) -> LogId {
        self.segments.front().map_or(self.last(), |segment| segment.prev)
    }

    /// The last entry, or `prev` if the log is empty.
    fn last(&self) -> LogId {
        self.tail.log_state().last
    }

    /// Runs `work`, unless an earlier call failed. Remembers the error if it fails.
    fn guarded<T>(&mut self, work: impl FnOnce(&mut Self) -> Result<T, WalError>) -> Result<T, WalError> {
        if let Some(cause) = &self.poisoned {
            return Err(WalError::Poisoned { cause: cause.clone() });
        }
        work(self).inspect_err(|error| {
            folder::note_damage(&*self.folder.disk, error);
            self.poisoned = Some(error.to_string());
        })
    }
}

impl fmt::Debug for Wal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Wal")
            .field("stats", &self.stats())
            .field("poisoned", &self.poisoned)
            .finish_non_exhaustive()
    }
}

//! Finds out what a log contains after a crash.
//!
//! [`scan_log`] only reads, so it can be interrupted and repeated. What [`Wal::open`](super::Wal::open) writes
//! afterwards repeats existing data or adds to it. Nothing is erased in place.
//!
//! - The headers alone tell which segments count, from the newest to the oldest. A segment does not count if a newer
//!   one truncates all of its entries or discards it, or if it comes before an `origin`.
//! - A segment was durable before its successor was started. It must contain every entry up to the successor's `prev`;
//!   otherwise it is damaged.
//! - In the newest segment, the first invalid record ends the log. If it is before the last offset known to be synced,
//!   it is damage. After it, it is a torn write and is cut off.
//!
//! That offset is the highest one in the trailer or in any marker, including markers after the invalid record. Markers
//! have a checksum of their own, so they can be verified although the chain of checksums is broken. Valid *records*
//! after the first invalid one prove nothing, because unsynced writes can reach the disk in any order.
//!
//! # Skipping old segments
//! If the last process has left the file `CLOSED`, old segments are not read if the state machine has stored their entries, and the
//! headers show their term and configuration. A node leaves it at a shutdown, and as soon as its log is long. If such a segment proves
//! damaged later, the node removes the file and stops. The next start then reads everything.
//!
//! # Damage
//! If the state machine has stored all entries up to the end of a damaged segment, the log starts after that segment, as
//! if it had been compacted. Nothing that the node has acknowledged is lost.
//!
//! Otherwise the log ends before the damage. The entries after it are set aside (`cut`), and a leader sends them again. But the node
//! must remember *how far* its log had come, and its vote. Markers and the trailer contain both, and one of them always
//! follows damage, because nothing else distinguishes damage from a torn write. The records after the newest marker are
//! read as usual, up to the first invalid one. If the damage is in an older segment, the newest one is intact and
//! contains both.
//!
//! A bad sector reads as zeros, so it is damage like any other. But it is never a torn write: if the records after the newest marker
//! end at one, or at the end of a truncated file, more may have been acknowledged. The vote is then unknown, and the log does not
//! open. The same is true if the newest segment is missing (`extent`), if its header is damaged and none of its markers can be
//! verified, or if its trailer is destroyed together with the end of its records (`trailer`).
//!
//! If the configuration at the start of a segment is damaged, nothing in the segment counts, and the log ends with the
//! segment before it. The records are still read, for the last entry and the vote.
//!
//! Damage to the last synced group before a crash looks like a torn write if no later marker covers the group, unless another
//! file shows that one of its entries was applied.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::core::{Entry, Index, LogId};
use crate::mutant;

use super::content::Content;
use super::cut::Cut;
use super::error::Context;
use super::extent::Extent;
use super::folder::{DamagedHeader, Files, Found, Segment, Unneeded, name_of, sequence_at};
use super::format::{HEADER_BYTES, InForce, LogState, VERSION, find_markers};
use super::history::History;
use super::log_end::{
    EndWitnesses, last_configuration, length_if_next, room_in, state_at_end, state_without_header,
};
use super::replay::{Replay, Scan, corrupt};
use super::trailer::Trailer;
use super::{Fault, Retain, WalError, WalIdentity};

/// The content of the segments.
pub(super) struct ScannedLog {
    /// Covers all entries, including those not retained.
    pub(super) history: History,
    /// The entry before `entries`.
    pub(super) prev: LogId,
    pub(super) entries: Vec<Entry>,
    /// The size of all entries, including those not retained.
    pub(super) entries_bytes: u64,
    /// The state of the log after `entries`.
    pub(super) log_state: LogState,
    /// Live segments, oldest first.
    pub(super) live: Vec<Segment>,
    /// Segments that are truncated, replaced, or after damage; oldest first.
    pub(super) dead: Vec<Unneeded>,
    /// The segments with damage, and those that are dropped because of it.
    pub(super) cut: Vec<(PathBuf, Cut)>,
    pub(super) end: End,
    /// Damage before the first live segment.
    pub(super) old_fault: Option<Fault>,
}

/// How the log continues.
pub(super) enum End {
    /// In the newest segment, the last one in `live`.
    Open(OpenEnd),
    /// In a new segment. The log is damaged, and everything after the damage is dropped. `configuration` is the newest
    /// one that is known from there.
    Damaged { fault: Fault, discards_from: u64, configuration: InForce },
}

/// The newest segment, to which more can be appended.
pub(super) struct OpenEnd {
    pub(super) newest: Box<Found>,
    /// The content of its file.
    pub(super) bytes: Vec<u8>,
    /// Where the log ends, and how far it is known to be synced.
    pub(super) scan: Scan,
    /// At least this many bytes after the end were written, and are cut off.
    pub(super) torn_bytes: u64,
    /// The length to record in the extent. If that required a trailer, it still does.
    pub(super) extent_bytes: u64,
}

/// A segment that counts.
enum Part {
    Whole(Box<Found>),
    DamagedHeader(DamagedHeader),
}

impl Part {
    fn sequence(&self) -> u64 {
        match self {
            Self::Whole(found) => found.header.sequence,
            Self::DamagedHeader(segment) => segment.sequence,
        }
    }

    fn path(&self) -> &Path {
        match self {
            Self::Whole(found) => &found.path,
            Self::DamagedHeader(segment) => &segment.path,
        }
    }

    fn to_retire(&self) -> Unneeded {
        Unneeded { path: self.path().to_owned(), bytes: 0 }
    }
}

/// Reads the log; `None` if there are no segments.
pub(super) fn scan_log(
    identity: WalIdentity,
    files: Files,
    retain: Retain,
) -> Result<Option<ScannedLog>, WalError> {
    let unread_through = if files.was_closed { retain.stored.min(retain.applied) } else { Index::ZERO };
    let Files { may_lack_configurations, extent, applied, segment_bytes, .. } = files;
    let (mut parts, mut dead) = separate_live(files);
    for part in &parts {
        if let Part::Whole(found) = part
            && found.header.identity != identity
        {
            let (path, found, expected) = (found.path.clone(), found.header.identity, identity);
            return Err(WalError::WrongIdentity { path, found, expected });
        }
    }
    let prev = |part: &Part| match part {
        Part::Whole(found) => Some((found.header.sequence, found.header.prev().index)),
        Part::DamagedHeader(_) => None,
    };
    let prevs = parts.iter().filter_map(prev).collect();
    let Some(newest) = parts.pop() else { return Ok(None) };
    let extent = current_extent(extent, &newest)?;
    let damage =
        extent.and_then(|extent| missing_start(extent, parts.first().unwrap_or(&newest), retain.stored));
    let mut reading = Reading { retain, may_lack_configurations, prevs, damage, ..Reading::default() };
    let mut parts = parts.into_iter().peekable();
    while let Some(part) = parts.next() {
        let next = parts.peek().unwrap_or(&newest);
        if let (Part::Whole(found), Part::Whole(next)) = (&part, next)
            && next.header.prev().index <= unread_through
            && describes(next, found)
        {
            reading.skip(found, next.header.prev())?;
            continue;
        }
        reading.final_through = match next {
            Part::Whole(next) => next.header.prev().index,
            // Its header is unreadable, so it may truncate any entry.
            Part::DamagedHeader(_) => Index::ZERO,
        };
        reading.take_older(part)?;
    }
    reading.final_through = Index(u64::MAX);
    let witnesses =
        EndWitnesses { extent_bytes: extent.map_or(0, |extent| extent.bytes), segment_bytes, applied };
    let mut scanned = reading.take_newest(newest, identity, witnesses)?;
    dead.append(&mut scanned.dead);
    dead.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(Some(ScannedLog { dead, ..scanned }))
}

/// The recorded extent, unless it is out of date. Fails if its newest segment is missing.
fn current_extent(extent: Option<Extent>, newest: &Part) -> Result<Option<Extent>, WalError> {
    match extent.filter(|_| !mutant!("extent-ignored")) {
        Some(extent) if extent.newest > newest.sequence() => Err(missing_end(newest.path(), extent.newest)),
        extent => Ok(extent.filter(|extent| extent.newest == newest.sequence())),
    }
}

/// The error for a missing newest segment, which was beside this file.
fn missing_end(beside: &Path, sequence: u64) -> WalError {
    let reason = "the file is missing, so term and vote are lost".to_owned();
    WalError::Corrupt { path: beside.with_file_name(name_of(sequence)), offset: 0, reason }
}

/// The damage, if segments before `first` are missing and the state machine lacks their entries.
fn missing_start(extent: Extent, first: &Part, stored: Index) -> Option<(Fault, u64)> {
    let Part::Whole(first) = first else { return None };
    let prev = first.header.prev();
    (prev.index > extent.start.max(stored) && !first.header.origin).then(|| {
        let reason = format!("it continues after {prev}, but the segment before it is missing");
        (Fault { path: first.path.clone(), offset: 0, reason }, first.header.sequence)
    })
}

/// Whether the header of `next` shows the terms and configurations of all entries in the segment before it.
fn describes(next: &Found, before: &Found) -> bool {
    next.header.sequence == before.header.sequence + 1
        && next.header.prev().term == before.header.prev().term
        && next.configuration == before.configuration
}

/// Separates the segments that count, oldest first, from the truncated, replaced and discarded ones, by their headers
/// alone. A segment with a damaged header counts unless a newer one says that it does not.
fn separate_live(files: Files) -> (Vec<Part>, Vec<Unneeded>) {
    let whole = files.segments.into_iter().map(|found| Part::Whole(Box::new(found)));
    let mut parts: Vec<Part> =
        whole.chain(files.damaged_headers.into_iter().map(Part::DamagedHeader)).collect();
    parts.sort_by_key(Part::sequence);
    let (mut live, mut dead) = (Vec::new(), Vec::new());
    let mut newer_prev = None;
    let mut counting_below = u64::MAX;
    for part in parts.into_iter().rev() {
        let cut = match &part {
            Part::Whole(found) => newer_prev.is_some_and(|newer| newer <= found.header.prev().index),
            Part::DamagedHeader(_) => false,
        };
        if cut || part.sequence() >= counting_below {
            dead.push(part.to_retire());
            continue;
        }
        if let Part::Whole(found) = &part {
            newer_prev = Some(found.header.prev().index);
            counting_below = match (found.header.origin, found.header.discards_from) {
                (true, _) => 0,
                (false, 0) => counting_below,
                (false, from) => counting_below.min(from),
            };
        }
        live.push(part);
    }
    live.reverse();
    dead.reverse();
    (live, dead)
}

/// The log while its segments are read, oldest first.
#[derive(Default)]
struct Reading {
    log: Option<Replay>,
    retain: Retain,
    may_lack_configurations: bool,
    /// The entry before each segment, by sequence number.
    prevs: BTreeMap<u64, Index>,
    /// The next segment does not truncate the log up to here.
    final_through: Index,
    segments: Vec<Segment>,
    /// The last segment read, and its valid part.
    before: Option<(PathBuf, Scan)>,
    /// The damage that ends the log, and the first segment that no longer counts.
    damage: Option<(Fault, u64)>,
    /// Damage after which the log starts.
    old_fault: Option<Fault>,
    /// The newest configuration after the damage.
    later_configuration: InForce,
    /// Segments that no longer count because of damage.
    dropped: Vec<Unneeded>,
    /// The last entry that earlier damage took, if it may still be missing.
    lost: Option<LogId>,
    lease_ms: u32,
    /// Holds pieces of the older segments.
    buffer: Vec<u8>,
}

impl Reading {
    /// Adds a segment that has a successor.
    fn take_older(&mut self, part: Part) -> Result<(), WalError> {
        match part {
            Part::DamagedHeader(segment) => self.drop_damaged_header(&segment),
            Part::Whole(found) => {
                let bytes = found.file.len().during("get the length of", &found.path)?;
                let (segment, mut buffer) = (segment_of(&found, bytes), std::mem::take(&mut self.buffer));
                self.take_whole(&found, bytes, |log| log.walk_segment(&found, &segment, &mut buffer))?;
                self.buffer = buffer;
            }
        }
        Ok(())
    }

    /// Adds a segment that ends with `last`, without reading it.
    fn skip(&mut self, found: &Found, last: LogId) -> Result<(), WalError> {
        crate::sometimes!("wal/segment-skipped-after-shutdown");
        let bytes = found.file.len().during("get the length of", &found.path)?;
        self.take_whole(found, bytes, |log| {
            log.skip_to(last, bytes);
            Ok(Scan::start_of(found))
        })?;
        Ok(())
    }

    /// If there is damage before `first`, and the state machine has stored all entries up to there, starts the log with
    /// that segment.
    fn start_after_old_damage(&mut self, first: &Found) {
        if first.header.prev().index <= self.retain.stored
            && first.configuration.is_ok()
            && let Some((fault, _)) = self.damage.take()
        {
            crate::sometimes!("wal/starts-after-old-damage");
            self.dropped.extend(self.segments.drain(..).map(Unneeded::from));
            let configuration = first.configuration.clone().unwrap_or_default();
            self.log = Some(Replay::starting_after(first.header.log_state, configuration));
            (self.old_fault, self.later_configuration) = (Some(fault), None);
        }
    }

    fn drop_damaged_header(&mut self, segment: &DamagedHeader) {
        let DamagedHeader { sequence, path, reason, .. } = segment;
        let fault = Fault { path: path.clone(), offset: 0, reason: reason.clone() };
        self.damage.get_or_insert((fault, *sequence));
        self.dropped.push(Unneeded { path: path.clone(), bytes: 0 });
    }

    /// Adds a segment of this size to the log, with `read`; returns `None` if it comes after damage.
    fn take_whole(
        &mut self,
        found: &Found,
        bytes: u64,
        read: impl FnOnce(&mut Replay) -> Result<Scan, WalError>,
    ) -> Result<Option<Scan>, WalError> {
        self.lost = self.lost.max(found.header.log_state.damage);
        self.lease_ms = self.lease_ms.max(found.header.log_state.lease_ms);
        self.join(found)?;
        self.start_after_old_damage(found);
        let segment = segment_of(found, bytes);
        if self.damage.is_some() {
            if let Ok(Some(configuration)) = &found.configuration {
                self.later_configuration = Some(configuration.clone());
            }
            self.dropped.push(segment.into());
            return Ok(None);
        }
        self.segments.push(segment);
        let Some(log) = &mut self.log else { panic!("a log without a first segment") };
        log.retain = Retain { applied: self.retain.applied.min(self.final_through), ..self.retain };
        let scan = read(log)?;
        self.lease_ms = self.lease_ms.max(log.log_state.lease_ms);
        self.before = Some((found.path.clone(), scan));
        Ok(Some(scan))
    }

    /// Truncates the log after the `prev` of the next segment. If the log does not contain that entry, it is damaged.
    fn join(&mut self, next: &Found) -> Result<(), WalError> {
        if self.damage.is_some() {
            return Ok(());
        }
        let (log_state, sequence) = (next.header.log_state, next.header.sequence);
        let configuration = match &next.configuration {
            Ok(configuration) => configuration,
            Err(reason) => {
                let fault = Fault { path: next.path.clone(), offset: HEADER_BYTES, reason: reason.clone() };
                self.damage = Some((fault, sequence));
                return Ok(());
            }
        };
        let (Some(log), Some((path, scan))) = (&mut self.log, &self.before) else {
            self.log = Some(Replay::starting_after(log_state, configuration.clone()));
            return Ok(());
        };
        let prev = log_state.last;
        let (last, next_path) = (log.last(), next.path.display());
        if last.index < prev.index {
            let reason = format!("the log ends with entry {last}, but {next_path} continues after {prev}");
            self.damage = Some((Fault { path: path.clone(), offset: scan.end, reason }, sequence));
            return Ok(());
        }
        log.truncate_after(prev.index);
        if log.last() != prev {
            let reason = format!("it continues after {prev}, but the log before it has {}", log.last());
            self.damage = Some((Fault { path: next.path.clone(), offset: 0, reason }, sequence));
            return Ok(());
        }
        if log_state.hard_state.term < log.log_state.hard_state.term {
            return Err(corrupt(next, 0, "its term is lower than that of the segment before it".to_owned()));
        }
        match (log.history.newest_configuration(), configuration) {
            (expected, found) if expected == found.as_ref() => {}
            (_, None) if self.may_lack_configurations => {}
            (_, None) => {
                let path = next.path.clone();
                return Err(WalError::UnknownFormat { path, found: VERSION, known: VERSION });
            }
            (_, Some(_)) => {
                let reason = "its configuration is not the one at the end of the log before it".to_owned();
                return Err(corrupt(next, HEADER_BYTES, reason));
            }
        }
        log.log_state = log_state;
        if let Some(segment) = self.segments.last_mut() {
            segment.last = prev;
        }
        Ok(())
    }

    fn take_newest(
        mut self,
        newest: Part,
        identity: WalIdentity,
        witnesses: EndWitnesses,
    ) -> Result<ScannedLog, WalError> {
        let newest = match newest {
            Part::Whole(newest) => newest,
            Part::DamagedHeader(segment) => {
                let known = state_without_header(&segment, identity, witnesses)?;
                self.drop_damaged_header(&segment);
                return Ok(self.damaged(known));
            }
        };
        // The end of the log may be written again, so it is kept exactly as it was verified.
        let content = Content::read(&*newest.file, &newest.path)?.expecting(witnesses.extent_bytes);
        if Trailer::seals(&content.bytes, newest.salt) {
            return Err(missing_end(&newest.path, newest.header.sequence + 1));
        }
        let room = room_in(&newest, &content)?;
        let bytes = content.bytes;
        let reach = || match state_at_end(newest.salt, Some(&newest.header), &bytes) {
            Some(reach) => reach,
            None => panic!("a valid header contains the state of the log"),
        };
        let trailer = Trailer::find(&bytes, newest.salt);
        if trailer.is_none() && witnesses.extent_bytes == 0 {
            witnesses.refuse_cut_file(&reach(), &bytes, &newest.path)?;
        }
        if trailer.is_none() && witnesses.trailer_at(&bytes).is_some() {
            witnesses.judge(&reach(), &bytes, &newest.path)?;
            tracing::error!(file = %newest.path.display(), "the trailer of the log is damaged; check the disk");
        }
        let scan = self.take_whole(&newest, room, |log| log.read_segment(&newest, &bytes))?;
        if let Some(mut scan) = scan
            && let Some(log) = &self.log
        {
            let fault = match judge_tail(&newest, &bytes, &mut scan, log.last())? {
                Rest::Torn(_)
                    if trailer.is_some_and(|it| it.shows_lost_write(log.log_state, witnesses.applied)) =>
                {
                    let reason = format!(
                        "the last write is damaged, although entry {} was applied",
                        witnesses.applied
                    );
                    Fault { path: newest.path.clone(), offset: scan.end, reason }
                }
                Rest::Torn(torn_bytes) => {
                    let extent_bytes = witnesses.trailer_at(&bytes).map_or(room, Trailer::extent_bytes);
                    return Ok(self.whole(OpenEnd { newest, bytes, scan, torn_bytes, extent_bytes }));
                }
                Rest::Damaged(fault) => fault,
            };
            self.damage = Some((fault, newest.header.sequence + 1));
        }
        let later = last_configuration(newest.salt, &newest.header, &bytes);
        self.later_configuration = later.or(self.later_configuration);
        Ok(self.damaged(witnesses.judge(&reach(), &bytes, &newest.path)?))
    }

    fn whole(mut self, end: OpenEnd) -> ScannedLog {
        let Some(log) = self.log.take() else { panic!("a log that was read") };
        if let Some(segment) = self.segments.last_mut() {
            segment.last = log.last();
        }
        let reached = log.last().index;
        self.scanned(log, End::Open(end), reached)
    }

    /// The result if the log is damaged. `known` is the state that it had reached.
    fn damaged(mut self, known: LogState) -> ScannedLog {
        let Some((fault, discards_from)) = self.damage.take() else { panic!("no damage") };
        let mut log = self.log.take().unwrap_or_else(|| Replay::starting_after(LogState::default(), None));
        // Terms never decrease in a log. So entries with a later term than the last one had were replaced, by segments
        // that are now dropped.
        let end = LogId { term: known.last.term, index: log.last().index };
        if let Some(last) = log.history.terms().last_within(end, end.index) {
            log.truncate_after(last.index);
        }
        let last = log.last();
        // Drop segments that contain none of the remaining entries.
        while let Some(segment) = self.segments.pop_if(|segment| segment.prev.index >= last.index) {
            self.dropped.push(segment.into());
        }
        if let Some(segment) = self.segments.last_mut() {
            segment.last = last;
        }
        let lost = self.lost.max(known.damage).max(Some(known.last));
        log.log_state = LogState {
            last,
            hard_state: known.hard_state,
            lease_ms: self.lease_ms.max(known.lease_ms),
            damage: lost.filter(|lost| last < *lost),
        };
        let end = End::Damaged { fault, discards_from, configuration: self.later_configuration.take() };
        self.scanned(log, end, known.last.index)
    }

    /// `reached` is the last entry of the newest segment.
    fn scanned(self, log: Replay, end: End, reached: Index) -> ScannedLog {
        let with_damage = self.segments.last().filter(|_| matches!(end, End::Damaged { .. }));
        let paths = self.dropped.iter().map(|it| &it.path).chain(with_damage.map(|it| &it.path));
        let cut = |path: &PathBuf| {
            let sequence = sequence_at(path)?;
            let through = self.prevs.range(sequence + 1..).map(|(_, prev)| *prev).min().unwrap_or(reached);
            Some((path.clone(), Cut { sequence, through }))
        };
        let cut = paths.filter_map(cut).collect();
        let Replay { history, prev, entries, log_state, entries_bytes, .. } = log;
        let Self { segments: live, dropped: dead, old_fault, .. } = self;
        let entries = entries.into();
        ScannedLog { history, prev, entries, entries_bytes, log_state, live, dead, cut, end, old_fault }
    }
}

/// Whether nothing was ever acknowledged from the log that starts with this segment. A torn write never was.
pub(super) fn is_unused(part: &Found) -> Result<bool, WalError> {
    let log_state = part.header.log_state;
    if log_state != LogState::default() || part.configuration != Ok(None) {
        return Ok(false);
    }
    let Content { bytes, unknown } = Content::read(&*part.file, &part.path)?;
    let mut log = Replay::starting_after(log_state, None);
    let mut scan = log.read_segment(part, &bytes)?;
    let is_whole = matches!(judge_tail(part, &bytes, &mut scan, log.last())?, Rest::Torn(_));
    Ok(is_whole && unknown.is_empty() && log.entries.is_empty() && log.log_state == log_state)
}

fn segment_of(part: &Found, bytes: u64) -> Segment {
    let (path, prev) = (part.path.clone(), part.header.prev());
    let records_at = part.header.records_at();
    Segment { path, bytes, salt: part.salt, records_at, prev, last: prev }
}

/// The data after the last valid record of the newest segment.
pub(super) enum Rest {
    /// Nothing, or a torn write of at least this many bytes.
    Torn(u64),
    Damaged(Fault),
}

/// Decides whether the data after the last valid record is a torn write or damage.
pub(super) fn judge_tail(part: &Found, bytes: &[u8], scan: &mut Scan, last: LogId) -> Result<Rest, WalError> {
    let rest = usize::try_from(scan.end).ok().and_then(|end| bytes.get(end..)).unwrap_or_default();
    let mut torn_bytes = 0;
    for found in find_markers(rest, part.salt, scan.end) {
        scan.synced = scan.synced.max(found.marker.synced);
        torn_bytes = torn_bytes.max(found.end - scan.end);
    }
    if let Some(trailer) = Trailer::beyond(bytes, part.salt, scan.end) {
        scan.synced = scan.synced.max(trailer.synced);
    }
    if scan.end < scan.synced && !mutant!("corrupt-as-torn") {
        let reason = format!(
            "the record here is damaged, although everything before offset {} was synced",
            scan.synced
        );
        return Ok(Rest::Damaged(Fault { path: part.path.clone(), offset: scan.end, reason }));
    }
    // If the data looks like the next record, its write probably began here. This is only for messages: it may also be
    // old data from an earlier use of the file.
    if let Some(len) = length_if_next(rest, last) {
        torn_bytes = torn_bytes.max(len.min(rest.len() as u64));
    }
    if torn_bytes > 0 && mutant!("torn-fatal") {
        return Err(corrupt(part, scan.end, "the record here is incomplete".to_owned()));
    }
    Ok(Rest::Torn(torn_bytes))
}

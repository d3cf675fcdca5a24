//! Shows and verifies a log without changing it.
//!
//! The log may belong to a running node, which removes and reuses segments. Then it is read again. Records that are being
//! written at that moment can look like a torn write.

use std::path::{Path, PathBuf};

use crate::core::{Configuration, Entry, HardState, Index, LogId};
use crate::disk::{OpenMode, SharedDisk};

use super::content::Content;
use super::error::Context;
use super::extent::Extent;
use super::folder::{Files, Found, sequence_of};
use super::format::{HEADER_BYTES, InForce, Record, decode_record, find_markers};
use super::recovery::{self, End};
use super::trailer::Trailer;
use super::{Fault, Retain, WalError, WalIdentity};

/// How many times a log is read that its node keeps changing.
const ATTEMPTS: usize = 10;

/// The content of a log, and any damage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inspection {
    /// The owner of the log.
    pub identity: WalIdentity,
    /// Term and vote.
    pub hard_state: HardState,
    /// The entry before the first one.
    pub prev: LogId,
    /// The entries up to the first damage.
    pub entries: Vec<Entry>,
    /// The first damage. If the node's store has the entries of that segment, the node keeps all later ones.
    pub fault: Option<Fault>,
    /// The last entry that the log may have held, if it lost entries to damage.
    pub lost: Option<LogId>,
    /// At least this many bytes after the end of the log were written but never synced.
    pub torn_bytes: u64,
    /// Every segment, oldest first.
    pub segments: Vec<SegmentInspection>,
}

/// One segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentInspection {
    /// The segment's file.
    pub path: PathBuf,
    /// Its sequence number.
    pub sequence: u64,
    /// The length of the file.
    pub bytes: u64,
    /// Whether the segment is part of the log. Truncated or replaced segments can remain after a crash.
    pub is_live: bool,
    /// The content, or why the header or the configuration cannot be read.
    pub content: Result<SegmentContent, String>,
}

/// The content of a segment with a valid header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentContent {
    /// Whether the log starts in this segment. Earlier segments then do not count.
    pub is_origin: bool,
    /// The entry before the segment's first one.
    pub prev: LogId,
    /// The last valid entry, even if a later segment truncates it; `prev` if there is none.
    pub last: LogId,
    /// Term and vote when the segment was started.
    pub hard_state: HardState,
    /// The configuration in force at `prev`, and the index of its entry; `None` for the one that the cluster was formed
    /// with.
    pub configuration: Option<(Index, Configuration)>,
    /// The last lost entry, if the log had lost entries to damage when the segment was started.
    pub lost: Option<LogId>,
    /// The number of valid records: entries, hard states, markers.
    pub records: (u64, u64, u64),
    /// The offset after the last valid record.
    pub end: u64,
    /// Everything before this offset is known to have been synced.
    pub synced: u64,
}

impl Inspection {
    /// Whether the log is undamaged and has recovered everything that it ever lost.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.fault.is_none() && self.lost.is_none()
    }
}

/// Reads and verifies the log in `dir`.
///
/// # Errors
/// There is no log, it cannot be read, a running node changes it too often, or a node would not start with it.
pub fn inspect(disk: &SharedDisk, dir: &Path) -> Result<Inspection, WalError> {
    inspect_witnessed(disk, dir, LogId::ZERO)
}

/// The same, if other files show that the entry `applied` was durable. A last write with that entry is not torn, but damaged.
pub(crate) fn inspect_witnessed(
    disk: &SharedDisk,
    dir: &Path,
    applied: LogId,
) -> Result<Inspection, WalError> {
    if !disk.exists(dir).during("access", dir)? {
        return Err(WalError::Missing { dir: dir.to_owned() });
    }
    let mut suspect = None;
    for _ in 0..ATTEMPTS {
        // First, so that the segment that it names is in the list.
        let extent = || disk.list(dir).during("list", dir).map(|names| Extent::among(&names));
        let (before, segments) = (extent()?, list(disk, dir)?);
        let seen = read(disk, dir, before, &segments, applied);
        // A segment loses its name before its file is reused, and no name is used twice.
        let now = list(disk, dir)?;
        if segments.iter().any(|segment| !now.contains(segment)) || (!is_clean(&seen) && extent()? != before)
        {
            continue;
        }
        let fault = match &seen {
            Ok(seen) => seen.fault.as_ref().map(|fault| (fault.path.clone(), fault.offset)),
            Err(WalError::Corrupt { path, offset, .. }) => Some((path.clone(), *offset)),
            Err(_) => None,
        };
        // A part may have been read just before it was written, and the next part just after. Real damage stays.
        if fault.is_none() || fault == suspect {
            return seen;
        }
        suspect = fault;
    }
    Err(WalError::Changing { dir: dir.to_owned() })
}

fn is_clean(seen: &Result<Inspection, WalError>) -> bool {
    seen.as_ref().is_ok_and(Inspection::is_clean)
}

/// The segments in `dir`: their sequence numbers and names.
fn list(disk: &SharedDisk, dir: &Path) -> Result<Vec<(u64, String)>, WalError> {
    let names = disk.list(dir).during("list", dir)?;
    Ok(names.into_iter().filter_map(|name| Some((sequence_of(&name)?, name))).collect())
}

fn read(
    disk: &SharedDisk,
    dir: &Path,
    extent: Option<Extent>,
    segments: &[(u64, String)],
    applied: LogId,
) -> Result<Inspection, WalError> {
    // Only the state machine knows whether entries before the first segment are missing.
    let extent = extent.map(|extent| Extent { start: Index(u64::MAX), ..extent });
    let mut files = Files { may_lack_configurations: true, extent, applied, ..Files::default() };
    for (sequence, name) in segments {
        let path = dir.join(name);
        let file = disk.open(&path, OpenMode::Read).during("open", &path)?;
        files.add(path, *sequence, file)?;
    }
    let mut segments = Vec::new();
    for found in &files.segments {
        segments.push(look_at(found)?);
    }
    for segment in &files.damaged_headers {
        let bytes = segment.file.len().during("get the length of", &segment.path)?;
        let (path, sequence) = (segment.path.clone(), segment.sequence);
        let content = Err(segment.reason.clone());
        segments.push(SegmentInspection { path, sequence, bytes, is_live: false, content });
    }
    segments.sort_by_key(|segment| segment.sequence);
    let Some(identity) = files.segments.last().map(|found| found.header.identity) else {
        return Err(match files.damaged_headers.into_iter().last() {
            None => WalError::Missing { dir: dir.to_owned() },
            Some(last) => WalError::Corrupt { path: last.path, offset: 0, reason: last.reason },
        });
    };
    let Some(scanned) = recovery::scan_log(identity, files, Retain::default())? else {
        return Err(WalError::Missing { dir: dir.to_owned() });
    };
    for segment in &mut segments {
        segment.is_live = scanned.live.iter().any(|live| live.path == segment.path);
    }
    let (fault, torn_bytes) = match scanned.end {
        End::Open(end) => (None, end.torn_bytes),
        End::Damaged { fault, .. } => (Some(fault), 0),
    };
    Ok(Inspection {
        identity,
        hard_state: scanned.log_state.hard_state,
        prev: scanned.prev,
        entries: scanned.entries,
        fault,
        lost: scanned.log_state.damage,
        torn_bytes,
        segments,
    })
}

/// The newest segment of a stopped member's log, if its trailer is destroyed. The log still opens if its last write shows its end.
///
/// # Errors
/// The disk failed.
pub fn damaged_trailer(disk: &SharedDisk, dir: &Path) -> Result<Option<PathBuf>, WalError> {
    let Some(extent) = Extent::among(&disk.list(dir).during("list", dir)?) else { return Ok(None) };
    let newest = list(disk, dir)?.into_iter().max();
    let Some((sequence, name)) = newest.filter(|(sequence, _)| *sequence == extent.newest) else {
        return Ok(None);
    };
    let path = dir.join(name);
    let file = disk.open(&path, OpenMode::Read).during("open", &path)?;
    let file_bytes = file.len().during("get the length of", &path)?;
    let mut files = Files { may_lack_configurations: true, ..Files::default() };
    files.add(path.clone(), sequence, file)?;
    let is_missing = files.segments.iter().any(|found| Trailer::read(&*found.file, found.salt).is_none());
    Ok((is_missing && Trailer::required_at(extent.bytes, file_bytes).is_some()).then_some(path))
}

fn look_at(found: &Found) -> Result<SegmentInspection, WalError> {
    let bytes = Content::read(&*found.file, &found.path)?.bytes;
    Ok(SegmentInspection {
        path: found.path.clone(),
        sequence: found.header.sequence,
        bytes: bytes.len() as u64,
        is_live: false,
        content: found.configuration.clone().map(|configuration| content_of(found, &bytes, configuration)),
    })
}

fn content_of(found: &Found, bytes: &[u8], configuration: InForce) -> SegmentContent {
    let rest_from = |at: u64| usize::try_from(at).ok().and_then(|at| bytes.get(at..)).unwrap_or_default();
    let header = &found.header;
    let (mut last, mut records) = (header.prev(), (0, 0, 0));
    let (mut end, mut chain) = (header.records_at(), found.salt.chain());
    while let Some((record, len, next)) = decode_record(rest_from(end), chain, found.salt, end) {
        match record {
            Record::Entry(entry) => {
                last = entry.log_id();
                records.0 += 1;
            }
            Record::HardState(_) => records.1 += 1,
            Record::Marker(_) => records.2 += 1,
        }
        (end, chain) = (end + len, next);
    }
    let markers = find_markers(rest_from(HEADER_BYTES), found.salt, HEADER_BYTES);
    let in_trailer = Trailer::find(bytes, found.salt).map(|trailer| trailer.synced);
    let synced = markers
        .iter()
        .map(|marker| marker.marker.synced)
        .chain(in_trailer)
        .max()
        .unwrap_or(header.records_at());
    SegmentContent {
        is_origin: header.origin,
        prev: header.prev(),
        last,
        hard_state: header.log_state.hard_state,
        configuration,
        lost: header.log_state.damage,
        records,
        end,
        synced,
    }
}

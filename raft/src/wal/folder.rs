//! The log's directory: names of segments, and the files that new segments are made of.
//!
//! ```text
//! 0000000000000007.wal     a live segment; the number is its sequence number
//! 0000000000000002.spare   an old segment's file, kept for reuse
//! next.tmp                 a file of zeros for the next segment, growing or complete
//! 0000000000000005-c8.cut  a segment that was cut off after damage (`cut`)
//! 0000000000000007-….extent  an empty file: which segments the log must have (`extent`)
//! CLOSED                   an empty file: no damage is known, so the next start need not read old segments
//! ```
//! A file gets its `.wal` name after its header and configuration are durable, and the name is durable before anything
//! is appended. So neither is ever torn in a `.wal` file.
//!
//! Filling a file of 64 MiB with zeros takes long enough to cause an election. If there is no spare file, `next.tmp`
//! therefore grows in small steps along with the log, and is ready when the segment is full.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use crate::core::{Configuration, Index, LogId};
use crate::datadir;
use crate::disk::remove::{self, Replacement};
use crate::disk::{Disk, File, OpenMode, SharedDisk, read_despite_damage};
use crate::mutant;

use super::cut::CutSegments;
use super::error::Context;
use super::extent::Extent;
use super::format::{Attached, HEADER_BYTES, Header, HeaderFault, InForce, LogState, Salt, VERSION};
use super::trailer::Trailer;
use super::{WalError, WalIdentity, WalOptions};

const SEGMENT_SUFFIX: &str = datadir::SEGMENT_SUFFIX;
const SPARE_SUFFIX: &str = datadir::SPARE_SUFFIX;
pub(super) const CLOSED_NAME: &str = datadir::LOG_CLOSED;
/// `next.tmp` grows by this fraction of a segment at a time, within these limits. Each step delays a write to the log by
/// an fsync that changes metadata, so steps must be rare, but also short.
const STRIDES: u64 = 16;
const STRIDE_BYTES_MIN: u64 = 4 << 10;
const STRIDE_BYTES_MAX: u64 = 1 << 20;

/// Makes the next start read all segments, if this error has found damage in one. Otherwise that start would not repair it.
pub(super) fn note_damage(disk: &dyn Disk, error: &WalError) {
    let WalError::Decayed(fault) = error else { return };
    let path = fault.path.with_file_name(CLOSED_NAME);
    let remove = || {
        if disk.exists(&path)? && !mutant!("log-damage-forgotten") {
            remove::file(disk, &path, Replacement::NoData)?;
            path.parent().map_or(Ok(()), |dir| disk.sync_dir(dir))?;
        }
        std::io::Result::Ok(())
    };
    if let Err(error) = remove() {
        tracing::warn!(%error, "cannot remove {}; remove it, so that the next start repairs the log", path.display());
    }
}

pub(super) struct Folder {
    pub(super) disk: SharedDisk,
    pub(super) dir: PathBuf,
    pub(super) identity: WalIdentity,
    options: WalOptions,
    /// The size of the next segment, unless its first record needs more.
    pub(super) next_segment_bytes: u64,
    /// What the growth of `next.tmp` leaves free on the disk.
    pub(super) kept_free_bytes: u64,
    /// Larger than the number of every segment that may ever have been appended to.
    next_sequence: u64,
    next_spare: u64,
    spares: VecDeque<Spare>,
    next: Option<Next>,
    pub(super) cut: CutSegments,
    /// As last recorded.
    extent: Option<Extent>,
}

struct Spare {
    path: PathBuf,
    bytes: u64,
}

struct Next {
    file: Box<dyn File>,
    bytes: u64,
}

/// A live segment, without its open file.
#[derive(Clone, Debug)]
pub(super) struct Segment {
    pub(super) path: PathBuf,
    pub(super) bytes: u64,
    pub(super) salt: Salt,
    /// Where the records start.
    pub(super) records_at: u64,
    /// The entry before the segment's first one.
    pub(super) prev: LogId,
    /// The last entry that no later segment truncates; `prev` if there is none.
    pub(super) last: LogId,
}

/// The file of a segment that is not, or no longer, part of the log.
#[derive(Debug)]
pub(super) struct Unneeded {
    pub(super) path: PathBuf,
    /// The length of the file; 0 if it must not be reused.
    pub(super) bytes: u64,
}

impl From<Segment> for Unneeded {
    fn from(Segment { path, bytes, .. }: Segment) -> Self {
        Self { path, bytes }
    }
}

/// A segment that was just started.
pub(super) struct Begun {
    pub(super) segment: Segment,
    pub(super) file: Box<dyn File>,
    pub(super) log_state: LogState,
}

/// The content of a new segment's header, except the owner and the sequence number.
pub(super) struct Beginning<'a> {
    pub(super) origin: bool,
    pub(super) log_state: LogState,
    /// The configuration in force after `log_state.last`.
    pub(super) configuration: Option<&'a (Index, Configuration)>,
    pub(super) discards_from: u64,
    /// The entry before the first one of the whole log.
    pub(super) start: Index,
}

/// A `.wal` file with a valid header.
pub(super) struct Found {
    pub(super) header: Header,
    /// The configuration in force at its start, or why it cannot be read.
    pub(super) configuration: Result<InForce, String>,
    pub(super) salt: Salt,
    pub(super) path: PathBuf,
    pub(super) file: Box<dyn File>,
}

/// A `.wal` file with a damaged header.
pub(super) struct DamagedHeader {
    pub(super) sequence: u64,
    pub(super) path: PathBuf,
    pub(super) file: Box<dyn File>,
    pub(super) reason: String,
}

/// The `.wal` files of a directory, ordered by sequence number.
#[derive(Default)]
pub(super) struct Files {
    pub(super) segments: Vec<Found>,
    pub(super) damaged_headers: Vec<DamagedHeader>,
    /// Whether the last process closed the log without having found damage.
    pub(super) was_closed: bool,
    /// Whether segments without a configuration are accepted where there should be one.
    pub(super) may_lack_configurations: bool,
    pub(super) extent: Option<Extent>,
    /// The last entry that other files show to have been applied.
    pub(super) applied: LogId,
    /// The configured size of a segment; 0 if it is unknown.
    pub(super) segment_bytes: u64,
}

impl Files {
    /// Opens the segments in `dir` for reading. There are none if it does not exist.
    pub(super) fn read(disk: &dyn Disk, dir: &Path) -> Result<Self, WalError> {
        let mut files = Self::default();
        if !disk.exists(dir).during("access", dir)? {
            return Ok(files);
        }
        let names = disk.list(dir).during("list", dir)?;
        files.extent = Extent::among(&names);
        for name in names {
            let Some(sequence) = sequence_of(&name) else { continue };
            let path = dir.join(name);
            let file = disk.open(&path, OpenMode::Read).during("open", &path)?;
            files.add(path, sequence, file)?;
        }
        Ok(files)
    }

    /// Reads the header and the configuration of the segment at `path`.
    pub(super) fn add(&mut self, path: PathBuf, sequence: u64, file: Box<dyn File>) -> Result<(), WalError> {
        let mut bytes = vec![0; HEADER_BYTES as usize];
        let read = read_despite_damage(&*file, &mut bytes, 0).during("read", &path)?;
        let len = read.bytes;
        bytes.truncate(len);
        let reason = match Header::decode(&bytes) {
            _ if !read.unreadable.is_empty() => "its header cannot be read".to_owned(),
            Ok((header, crc)) if header.sequence == sequence => {
                let salt = Salt::of(&header, crc);
                let configuration = read_configuration(file.as_ref(), &path, &header)?;
                self.segments.push(Found { header, configuration, salt, path, file });
                return Ok(());
            }
            Ok((header, _)) => format!("its header belongs to segment {}", header.sequence),
            Err(HeaderFault::Version(found)) => {
                return Err(WalError::UnknownFormat { path, found, known: VERSION });
            }
            Err(HeaderFault::Short) => format!("it has only {len} bytes, too few for a header"),
            Err(HeaderFault::Magic) => "this is not a log segment".to_owned(),
            Err(HeaderFault::Checksum) => "the header's checksum is wrong".to_owned(),
            Err(HeaderFault::Value) => "the header is invalid".to_owned(),
        };
        self.damaged_headers.push(DamagedHeader { sequence, path, file, reason });
        Ok(())
    }
}

/// Reads the configuration that follows `header`.
pub(super) fn read_configuration(
    file: &dyn File,
    path: &Path,
    header: &Header,
) -> Result<Result<InForce, String>, WalError> {
    let mut bytes = vec![0; header.configuration.len()];
    let len = read_despite_damage(file, &mut bytes, HEADER_BYTES).during("read", path)?.bytes;
    bytes.truncate(len);
    Ok(header.configuration.decode(&bytes))
}

impl Folder {
    /// Reads the directory, and returns the segments in it.
    pub(super) fn open(
        disk: SharedDisk,
        dir: &Path,
        identity: WalIdentity,
        options: WalOptions,
    ) -> Result<(Self, Files), WalError> {
        // Another process may have renamed a file without syncing the name. It must be durable before anything relies
        // on it.
        disk.sync_dir(dir).during("sync directory", dir)?;
        let names = disk.list(dir).during("list", dir)?;
        let extent = Extent::among(&names);
        let mut folder = Self {
            cut: CutSegments::among(disk.clone(), dir, &names),
            extent,
            disk,
            dir: dir.to_owned(),
            identity,
            options,
            next_segment_bytes: options.segment_bytes,
            kept_free_bytes: 0,
            next_sequence: extent.map_or(1, |extent| extent.newest.saturating_add(1)),
            next_spare: 1,
            spares: VecDeque::new(),
            next: None,
        };
        let mut found = Files { extent, ..Files::default() };
        for name in names {
            let path = folder.dir.join(&name);
            if let Some(sequence) = number_in(&name, SEGMENT_SUFFIX) {
                folder.next_sequence = folder.next_sequence.max(sequence + 1);
                let file = folder.disk.open(&path, OpenMode::Write).during("open", &path)?;
                found.add(path, sequence, file)?;
            } else if let Some(number) = number_in(&name, SPARE_SUFFIX) {
                folder.next_spare = folder.next_spare.max(number + 1);
                folder.adopt_spare(path)?;
            } else if name == datadir::SEGMENT_STAGED {
                let file = folder.disk.open(&path, OpenMode::Write).during("open", &path)?;
                let bytes = file.len().during("get the length of", &path)?;
                folder.next = Some(Next { file, bytes });
            } else if name == CLOSED_NAME {
                folder.remove(&path, Replacement::NoData)?;
                // It must not come back after a crash, because this start may find damage.
                folder.sync_dir()?;
                found.was_closed = true;
            } else if Extent::named(&name).is_some_and(|older| Some(older) != extent) {
                folder.remove(&path, Replacement::NoData)?;
            }
        }
        // Names have a fixed length, so the sorted list is ordered by sequence number.
        assert!(found.segments.is_sorted_by_key(|f| f.header.sequence), "segments out of order");
        Ok((folder, found))
    }

    fn adopt_spare(&mut self, path: PathBuf) -> Result<(), WalError> {
        let bytes = self
            .disk
            .open(&path, OpenMode::Read)
            .and_then(|file| file.len())
            .during("get the length of", &path)?;
        // The rest of the start may need the space of the others.
        if self.spares.len() < self.options.recycled_max.min(super::SPARES_KEPT)
            && bytes == self.options.segment_bytes
        {
            self.spares.push_back(Spare { path, bytes });
            return Ok(());
        }
        // Needs no sync: if the name reappears after a crash, the next start removes it again.
        self.remove(&path, Replacement::NoData)
    }

    fn remove(&self, path: &Path, by: Replacement) -> Result<(), WalError> {
        remove::file(&*self.disk, path, by).during("remove", path)
    }

    /// On some file systems a new name needs space, which nothing can reserve. So the log of a data directory uses its ballast.
    fn rename(&self, from: &Path, to: &Path) -> std::io::Result<()> {
        let rename = || self.disk.rename(from, to);
        match self.dir.parent() {
            Some(data_dir) if self.dir.ends_with(datadir::LOGS) && !mutant!("rename-without-ballast") => {
                datadir::using_ballast(&*self.disk, data_dir, rename)
            }
            _ => rename(),
        }
    }

    /// Records the extent of the log, durably.
    pub(super) fn record(&mut self, extent: Extent) -> Result<(), WalError> {
        if self.extent == Some(extent) {
            return Ok(());
        }
        let path = self.dir.join(extent.name());
        let renamed = self.extent.map(|old| self.rename(&self.dir.join(old.name()), &path));
        match renamed.unwrap_or_else(|| Err(ErrorKind::NotFound.into())) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                match self.disk.open(&path, OpenMode::CreateNew) {
                    // A node must start on a full disk. The next segment or start tries again.
                    Err(error) if error.kind() == ErrorKind::StorageFull => return Ok(()),
                    created => drop(created.during("create", &path)?),
                }
            }
            renamed => renamed.during("rename", &path)?,
        }
        self.extent = Some(extent);
        self.sync_dir()
    }

    /// Records that the entries up to `start` may be removed, unless that is known.
    pub(super) fn record_start(&mut self, start: Index) -> Result<(), WalError> {
        self.extent.filter(|old| old.start < start).map_or(Ok(()), |old| self.record(Extent { start, ..old }))
    }

    /// Records that the newest segment has a durable trailer at this offset, unless that is known.
    pub(super) fn record_trailer(&mut self, offset: Option<u64>) -> Result<(), WalError> {
        let (Some(offset), Some(extent)) = (offset, self.extent) else { return Ok(()) };
        if extent.newest + 1 != self.next_sequence {
            return Ok(());
        }
        match self.record(Extent { bytes: Trailer::extent_bytes(offset), ..extent }) {
            // A rename can need space. The next sync tries again.
            Err(WalError::Io { operation: "rename", source, .. })
                if source.kind() == ErrorKind::StorageFull =>
            {
                Ok(())
            }
            recorded => recorded,
        }
    }

    /// Starts a segment with space for at least `record_bytes` of records. Durable when it returns.
    pub(super) fn begin(&mut self, beginning: &Beginning<'_>, record_bytes: u64) -> Result<Begun, WalError> {
        let Beginning { origin, mut log_state, configuration, discards_from, start } = *beginning;
        let sequence = self.next_sequence;
        self.next_sequence += 1;
        let prev = log_state.last;
        if origin && mutant!("purge-meta") {
            log_state.last = LogId::ZERO;
        }
        let (configuration, attached) = Attached::encode(configuration);
        let identity = self.identity;
        let header = Header { identity, sequence, origin, log_state, discards_from, configuration: attached };
        let size = Trailer::file_bytes(header.records_at() + record_bytes, self.next_segment_bytes);
        let (mut head, crc) = header.encode();
        head.extend_from_slice(&configuration);
        let path = self.dir.join(name_of(sequence));
        let (file, bytes) = loop {
            let has_prepared_file = !self.spares.is_empty() || self.next.is_some();
            match self.make_file(&path, size, &head) {
                // Somebody has deleted it to make space. It had no data.
                Err(WalError::Io { source, .. })
                    if source.kind() == ErrorKind::NotFound
                        && has_prepared_file
                        && !mutant!("spare-required") => {}
                made => break made?,
            }
        };
        if sequence == 1 || !mutant!("dirsync") {
            self.sync_dir()?;
            self.record(Extent { newest: sequence, bytes, start })?;
        }
        let (salt, records_at) = (Salt::of(&header, crc), header.records_at());
        let segment = Segment { path, bytes, salt, records_at, prev, last: prev };
        Ok(Begun { segment, file, log_state: beginning.log_state })
    }

    /// Makes a file of at least this size at `path`, whose `head` is durable. Returns it with its length.
    fn make_file(&mut self, path: &Path, size: u64, head: &[u8]) -> Result<(Box<dyn File>, u64), WalError> {
        let (from, file) = self.take_file()?;
        file.preallocate(size).during("preallocate", &from)?;
        let bytes = file.len().during("get the length of", &from)?;
        file.write_at(head, 0).during("write the header of", &from)?;
        file.sync_data().during("sync", &from)?;
        self.rename(&from, path).during("rename", &from)?;
        Ok((file, bytes))
    }

    /// A file for a new segment, with any content.
    fn take_file(&mut self) -> Result<(PathBuf, Box<dyn File>), WalError> {
        if let Some(spare) = self.spares.pop_front() {
            let file = self.disk.open(&spare.path, OpenMode::Write).during("open", &spare.path)?;
            return Ok((spare.path, file));
        }
        let path = self.dir.join(datadir::SEGMENT_STAGED);
        let file = match self.next.take() {
            Some(next) => next.file,
            None => self.disk.open(&path, OpenMode::CreateNew).during("create", &path)?,
        };
        Ok((path, file))
    }

    /// Removes a segment from the log, and keeps its file if it can be reused. Durable when it returns.
    pub(super) fn retire(&mut self, segment: impl Into<Unneeded>, by: Replacement) -> Result<(), WalError> {
        let Unneeded { path, bytes } = segment.into();
        if sequence_at(&path).is_some_and(|sequence| self.cut.has(sequence)) && !mutant!("cut-reused") {
            self.remove(&path, Replacement::OtherName)?;
        } else if self.spares.len() < self.options.recycled_max && bytes == self.options.segment_bytes {
            let spare = self.dir.join(format!("{:016x}{SPARE_SUFFIX}", self.next_spare));
            self.next_spare += 1;
            self.rename(&path, &spare).during("rename", &path)?;
            self.spares.push_back(Spare { path: spare, bytes });
        } else {
            self.remove(&path, by)?;
        }
        self.sync_dir()
    }

    /// Needs no sync: if the name reappears after a crash, it is a spare again.
    pub(super) fn remove_spare(&mut self, kept: usize) -> Result<bool, WalError> {
        let has_more = self.spares.len() > kept;
        let Some(spare) = self.spares.pop_back_if(|_| has_more) else { return Ok(false) };
        crate::sometimes!("wal/spare-removed");
        self.remove(&spare.path, Replacement::NoData).map(|()| true)
    }

    /// Grows the file for the next segment along with the log, which has reached `position` in its current segment.
    pub(super) fn keep_pace(&mut self, position: u64) -> Result<(), WalError> {
        if !self.spares.is_empty() || self.options.recycled_max == 0 {
            return Ok(());
        }
        let full = self.options.segment_bytes;
        let stride = (full / STRIDES).clamp(STRIDE_BYTES_MIN, STRIDE_BYTES_MAX);
        let wanted = (position / stride + 1).saturating_mul(stride).min(full);
        let growth_bytes = wanted.saturating_sub(self.prepared_bytes());
        if growth_bytes == 0 {
            return Ok(());
        }
        let room_bytes = self.free_bytes().saturating_sub(self.kept_free_bytes);
        if growth_bytes > room_bytes {
            return Ok(());
        }
        match self.grow_next(wanted, room_bytes >= full) {
            // The file is not needed yet, and may be shorter than usual.
            Err(WalError::Io { source, .. }) if source.kind() == ErrorKind::StorageFull => Ok(()),
            grown => grown,
        }
    }

    fn grow_next(&mut self, bytes: u64, fits_in_full: bool) -> Result<(), WalError> {
        let expected_bytes = if fits_in_full { self.options.segment_bytes } else { bytes };
        let path = self.dir.join(datadir::SEGMENT_STAGED);
        self.allocate_next(bytes, expected_bytes)?.file.sync_data().during("sync", &path)
    }

    /// Makes the file for the next segment at least this long, so that [`begin`](Self::begin) needs no more space.
    pub(super) fn prepare(&mut self, bytes: u64) -> Result<(), WalError> {
        if bytes <= self.prepared_bytes() {
            return Ok(());
        }
        // Spare files are too short only for a record that is larger than a segment. They would be used first.
        while self.remove_spare(0)? {}
        self.allocate_next(bytes, bytes).map(drop)
    }

    /// `expected_bytes` is how long a new file will become.
    fn allocate_next(&mut self, bytes: u64, expected_bytes: u64) -> Result<&Next, WalError> {
        let path = self.dir.join(datadir::SEGMENT_STAGED);
        let next = match &mut self.next {
            Some(next) => next,
            none @ None => {
                let file = self.disk.open(&path, OpenMode::CreateNew).during("create", &path)?;
                file.will_grow_to(expected_bytes);
                none.insert(Next { file, bytes: 0 })
            }
        };
        next.file.preallocate(bytes).during("preallocate", &path)?;
        next.bytes = next.bytes.max(bytes);
        Ok(next)
    }

    /// The size of the file that the next segment is made of.
    pub(super) fn prepared_bytes(&self) -> u64 {
        match (self.spares.front(), &self.next) {
            (Some(spare), _) => spare.bytes,
            (None, Some(next)) => next.bytes,
            (None, None) => 0,
        }
    }

    pub(super) const fn full_segment_bytes(&self) -> u64 {
        self.options.segment_bytes
    }

    /// If the disk cannot be measured, only a write can tell what fits.
    pub(super) fn free_bytes(&self) -> u64 {
        self.disk.free_bytes(&self.dir).unwrap_or(u64::MAX)
    }

    /// Tells the next process that this one has found no damage, unless [`note_damage`] follows.
    pub(super) fn mark_undamaged(&self) -> Result<(), WalError> {
        let path = self.dir.join(CLOSED_NAME);
        match self.disk.open(&path, OpenMode::CreateNew) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
            // Without the file, the next start only takes longer.
            Err(error) if error.kind() == ErrorKind::StorageFull => Ok(()),
            created => created.during("create", &path).and_then(|_| self.sync_dir()),
        }
    }

    pub(super) fn spares(&self) -> usize {
        self.spares.len()
    }

    /// The size of the files that are not live segments.
    pub(super) fn idle_bytes(&self) -> u64 {
        let spares = self.spares.iter().map(|spare| spare.bytes).sum::<u64>();
        spares + self.next.as_ref().map_or(0, |next| next.bytes)
    }

    pub(super) fn sync_dir(&self) -> Result<(), WalError> {
        self.disk.sync_dir(&self.dir).during("sync directory", &self.dir)
    }
}

/// The file name of a segment.
pub(super) fn name_of(sequence: u64) -> String {
    format!("{sequence:016x}{SEGMENT_SUFFIX}")
}

/// Whether a file name belongs to a segment.
pub(super) fn is_segment(name: &str) -> bool {
    sequence_of(name).is_some()
}

/// The sequence number in a segment's file name; `None` for other files.
pub(super) fn sequence_of(name: &str) -> Option<u64> {
    number_in(name, SEGMENT_SUFFIX)
}

/// The same for its path.
pub(super) fn sequence_at(path: &Path) -> Option<u64> {
    sequence_of(path.file_name()?.to_str()?)
}

fn number_in(name: &str, suffix: &str) -> Option<u64> {
    let digits = name.strip_suffix(suffix).filter(|digits| digits.len() == 16)?;
    u64::from_str_radix(digits, 16).ok()
}

//! Reads entries from the log's files while the log is written.
//!
//! A leader keeps only the newest entries in memory. A [`LogReader`] reads older ones from the segments, for followers
//! that are behind, and for entries that left memory before they were applied. It runs on its own thread with its own
//! file handles, so it never waits for an fsync.
//!
//! # Recycled or damaged
//! The log publishes its live segments and how much of the newest one is durable ([`Live`]). It publishes a change
//! *before* it recycles or removes a file. So if a record has a wrong checksum, the reader looks at the list again. If
//! the segment no longer contains that entry, the file was recycled, and this is no error. Otherwise the record is
//! damaged.
//!
//! # Cost
//! The checksum of each record depends on the one before it, so a segment can only be read in order. The reader
//! remembers about a thousand positions in each segment that it read recently. Later reads start at the nearest one,
//! whichever follower they are for. Only the first read in the middle of a segment scans it from its start.
//!
//! Files are closed between reads, because a removed file would keep its disk space until it is closed.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::core::{Entry, Index, LogId};
use crate::disk::{OpenMode, SharedDisk};

use super::WalError;
use super::error::Context;
use super::folder::{Segment, note_damage};
use super::walk::{Place, Walk, decayed};

/// How many segments the reader remembers positions in. More than the number of followers that are behind at the same
/// time.
const SEGMENTS_MAX: usize = 16;
/// Roughly how many positions it remembers in each.
const PLACES: u64 = 1024;

/// The live segments, as the log publishes them to its readers.
#[derive(Clone, Default)]
pub(super) struct Live {
    /// Locked only briefly, never during I/O.
    shared: Arc<Mutex<Shared>>,
}

#[derive(Default)]
struct Shared {
    /// Oldest first.
    segments: Vec<Segment>,
    /// How much of the last one is durable.
    synced: u64,
}

/// The readable part of a segment.
struct Readable {
    segment: Segment,
    /// The offset at which to stop.
    end: u64,
    /// The last entry that counts; `None` if the segment is still appended to.
    last: Option<LogId>,
}

impl Live {
    fn lock(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Publishes the segments of the log, and how much of the last one is durable.
    pub(super) fn set<'a>(&self, segments: impl Iterator<Item = &'a Segment>, synced: u64) {
        let segments = segments.cloned().collect();
        *self.lock() = Shared { segments, synced };
    }

    /// Publishes how much of the last segment is durable.
    pub(super) fn set_synced(&self, synced: u64) {
        self.lock().synced = synced;
    }

    /// Whether `segment` still contains the entry after `after`.
    fn counts(&self, segment: &Segment, after: Index) -> bool {
        self.holding(after).is_some_and(|readable| readable.segment.path == segment.path)
    }

    /// The segment that contains the entry after `after`; `None` if the log no longer has that entry.
    fn holding(&self, after: Index) -> Option<Readable> {
        let shared = self.lock();
        let at = shared.segments.partition_point(|segment| segment.prev.index <= after).checked_sub(1)?;
        let segment = shared.segments.get(at)?.clone();
        let is_newest = at + 1 == shared.segments.len();
        let end = if is_newest { shared.synced } else { segment.bytes };
        let last = (!is_newest).then_some(segment.last);
        Some(Readable { segment, end, last })
    }
}

/// Reads entries from the files of a log that another thread writes. See [`Wal::reader`](super::Wal::reader).
pub struct LogReader {
    disk: SharedDisk,
    live: Live,
    /// Recently read segments, newest last, with known positions, by the last entry before each.
    known: Vec<(PathBuf, BTreeMap<Index, Place>)>,
    buffer: Vec<u8>,
}

impl LogReader {
    pub(super) fn new(disk: SharedDisk, live: Live) -> Self {
        Self { disk, live, known: Vec::new(), buffer: Vec::new() }
    }

    /// Returns the entries after `after`, up to `through`, as many as fit into `bytes_max` (by [`Entry::size_bytes`]),
    /// but at least one. Returns fewer if the log ends earlier, and `None` if it no longer has the first one.
    ///
    /// The caller makes sure that all entries up to `through` are durable and stay in the log during the call.
    /// Otherwise, for example if this node has just lost its leadership, the result may be `None`, or contain entries
    /// that have been truncated since.
    ///
    /// # Errors
    /// An entry is damaged ([`WalError::Decayed`]), or the disk failed. The node must stop.
    pub fn read(
        &mut self,
        after: Index,
        through: Index,
        bytes_max: u64,
    ) -> Result<Option<Vec<Entry>>, WalError> {
        let mut batch = Batch { entries: Vec::new(), after, through, bytes_left: bytes_max };
        while batch.after < through {
            let Some(readable) = self.live.holding(batch.after) else { break };
            // Otherwise the log was truncated or reset since the last segment was read.
            if batch.entries.last().is_some_and(|last| last.log_id() != readable.segment.prev) {
                break;
            }
            match self.read_segment(&readable, &mut batch) {
                Ok(Next::Segment) => {}
                Ok(Next::Nothing) => return Ok(Some(batch.entries)),
                Err(error) if self.live.counts(&readable.segment, batch.after) => {
                    note_damage(&*self.disk, &error);
                    return Err(error);
                }
                // The segment was removed, and its file may have been overwritten.
                Err(_) => break,
            }
        }
        Ok((after >= through || !batch.entries.is_empty()).then_some(batch.entries))
    }

    fn read_segment(&mut self, readable: &Readable, batch: &mut Batch) -> Result<Next, WalError> {
        let Readable { segment, end, last } = readable;
        let path: &Path = &segment.path;
        let file = self.disk.open(path, OpenMode::Read).during("open", path)?;
        let stride = segment.bytes / crate::drawn!(PLACES);
        let buffer = std::mem::take(&mut self.buffer);
        let places = self.places(path);
        let known = places.range(..=batch.after).next_back().map(|(_, place)| *place);
        let place = known.unwrap_or_else(|| Place::first_in(segment));
        let mut remember_at = place.offset + stride;
        let wanted = batch.bytes_left.saturating_add(stride);
        let mut walk = Walk::new(file.as_ref(), (segment, *end), place, wanted, buffer);
        let next = loop {
            let place = walk.place();
            if place.offset > remember_at {
                places.insert(place.last.index, place);
                remember_at = place.offset + stride;
            }
            if last.is_some_and(|last| last.index <= place.last.index) {
                break Next::Segment;
            }
            let Some(record) = walk.next()? else {
                let Some(last) = last else { break Next::Nothing };
                return Err(decayed(segment, *end, format!("it ends before entry {last}")));
            };
            if record.entry_id().is_none_or(|id| id.index <= batch.after) {
                continue;
            }
            let Some(entry) = record.entry() else {
                return Err(decayed(segment, place.offset, "the entry here is invalid".to_owned()));
            };
            if !batch.take(entry) {
                break Next::Nothing;
            }
        };
        self.buffer = walk.into_buffer();
        Ok(next)
    }

    /// The known positions in the segment at `path`.
    fn places(&mut self, path: &Path) -> &mut BTreeMap<Index, Place> {
        let known = self.known.iter().position(|(of, _)| of == path);
        let places = known.map_or_else(|| (path.to_owned(), BTreeMap::new()), |at| self.known.remove(at));
        if self.known.len() == crate::drawn!(SEGMENTS_MAX) {
            self.known.remove(0);
        }
        &mut self.known.push_mut(places).1
    }
}

/// Where to continue reading.
enum Next {
    /// In the next segment.
    Segment,
    /// There is nothing more to read.
    Nothing,
}

/// One request, and the entries read for it so far.
struct Batch {
    entries: Vec<Entry>,
    /// The last entry that was read, or the one before the first that is wanted.
    after: Index,
    through: Index,
    bytes_left: u64,
}

impl Batch {
    /// Adds the next entry if it fits, and returns whether another one may fit.
    fn take(&mut self, entry: Entry) -> bool {
        let bytes = entry.size_bytes();
        if bytes > self.bytes_left && !self.entries.is_empty() {
            return false;
        }
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        self.after = entry.index;
        self.entries.push(entry);
        self.bytes_left > 0 && self.after < self.through
    }
}

impl fmt::Debug for LogReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogReader").finish_non_exhaustive()
    }
}

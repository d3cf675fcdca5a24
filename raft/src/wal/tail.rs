//! The end of the log: the segment that is appended to.
//!
//! Records collect in a buffer. A sync writes it with one call, however many appends it contains. Each such group
//! starts with a marker that records how far the log was synced, unless an earlier marker already does.

use std::io;
use std::path::PathBuf;

use crate::core::{Entry, HardState, LogId};
use crate::disk::{Disk, File};
use crate::mutant;

use super::WalError;
use super::error::Context;
use super::folder::{Begun, Found, Segment};
use super::format::{self, HEADER_BYTES, LogState, MARKER_BYTES, Salt, SyncMarker};
use super::replay::Scan;
use super::trailer::{Trailer, terminator};

/// A buffer of this size is written to the file, without a sync.
const BUFFER_BYTES_MAX: usize = 1 << 20;

pub(super) struct Tail {
    file: Box<dyn File>,
    path: PathBuf,
    /// What `path` has led to at the first sync.
    inode: Option<(u64, u64)>,
    salt: Salt,
    /// Where the space for records ends.
    capacity: u64,
    /// Where the trailer is written, if the file has room for one.
    trailer_at: Option<u64>,
    /// Whether this process has synced the file, and so its trailer.
    has_synced: bool,
    /// The checksum of the last record, from which the checksum of the next one continues.
    chain: u32,
    /// Records that are not written yet. They belong at `written`. Invariant: `written + buffer.len() <= capacity`.
    buffer: Vec<u8>,
    /// The end of the records in the file.
    written: u64,
    /// Everything before this offset is durable. Invariant: `synced <= written`.
    synced: u64,
    /// Whether there are records that no marker covers yet.
    unmarked: bool,
    /// How often the segment was opened after it was created.
    openings: u32,
    /// The state of the log after the last record, written or not.
    log_state: LogState,
}

impl Tail {
    /// The tail in a new segment. `buffer` is an old one to reuse.
    pub(super) fn begun(begun: Begun, buffer: Vec<u8>) -> (Segment, Self) {
        let Begun { segment, file, log_state } = begun;
        let (salt, records_at) = (segment.salt, segment.records_at);
        let trailer_at = Trailer::offset(segment.bytes);
        let tail = Self {
            file,
            path: segment.path.clone(),
            inode: None,
            salt,
            capacity: trailer_at.unwrap_or(segment.bytes),
            trailer_at,
            has_synced: false,
            chain: salt.chain(),
            buffer,
            written: records_at,
            synced: records_at,
            unmarked: false,
            openings: 0,
            log_state,
        };
        (segment, tail)
    }

    /// The tail in a segment found by recovery. Nothing after the last offset known to be synced counts as durable
    /// before [`settle`](Self::settle). A bad sector makes `usable_bytes` less than `file_bytes`.
    pub(super) fn found(
        found: Found,
        scan: Scan,
        usable_bytes: u64,
        file_bytes: u64,
        log_state: LogState,
    ) -> Self {
        // An earlier release may have written records in its place.
        let trailer_at =
            Trailer::offset(file_bytes).filter(|at| scan.end <= *at && usable_bytes == file_bytes);
        // Records without a trailer could be lost unnoticed, so the next one begins a new segment. Only a small file never has one.
        let is_small = Trailer::offset(file_bytes).is_none() && usable_bytes == file_bytes;
        let capacity = trailer_at.unwrap_or(if is_small { file_bytes } else { scan.end });
        Self {
            file: found.file,
            path: found.path,
            inode: None,
            salt: found.salt,
            capacity,
            trailer_at,
            has_synced: false,
            chain: scan.chain,
            buffer: Vec::new(),
            written: scan.end,
            synced: scan.synced.min(scan.end),
            unmarked: true,
            openings: scan.openings + 1,
            log_state,
        }
    }

    /// Makes everything durable that recovery has read, and adds a marker. The marker records that it is durable, and
    /// distinguishes later records from the rest of a torn write. If there is no space for a marker, there is none for
    /// a record either, and the next one starts a new segment. `bytes` is the content of the file.
    ///
    /// Valid records after the last offset known to be synced are written again. If their sync failed in an earlier
    /// process, the page cache may hold them as clean although they never reached the disk, and a sync alone would then
    /// do nothing.
    pub(super) fn settle(&mut self, bytes: &[u8]) -> Result<(), WalError> {
        let from = if mutant!("double-recovery") { HEADER_BYTES } else { self.synced };
        let range = usize::try_from(from).ok().zip(usize::try_from(self.written).ok());
        let again = range.and_then(|(from, to)| bytes.get(from..to)).unwrap_or_default();
        if mutant!("double-recovery") {
            self.file.write_at(&vec![0; again.len()], from).during("write", &self.path)?;
        }
        if !again.is_empty() {
            crate::sometimes!("wal/tail-rewritten-at-recovery");
            self.file.write_at(again, from).during("write", &self.path)?;
        }
        self.sync()?;
        if self.has_space(0) {
            while self.would_revive(bytes) {
                self.openings += 1;
            }
            self.put_marker();
            self.sync()?;
        }
        Ok(())
    }

    /// Whether the next marker would make data after it valid again. That happens if a damaged marker from an earlier
    /// start was here: writing the same marker repairs it, and the next recovery would find more records than this one.
    fn would_revive(&self, bytes: &[u8]) -> bool {
        let marker = SyncMarker { synced: self.synced, openings: self.openings, log_state: self.log_state };
        let at = self.position();
        let mut encoded = Vec::new();
        let chain = format::put_marker(&mut encoded, self.chain, marker, self.salt, at);
        let end = at + encoded.len() as u64;
        let rest = usize::try_from(end).ok().and_then(|from| bytes.get(from..)).unwrap_or_default();
        format::decode_record(rest, chain, self.salt, end).is_some()
    }

    /// Everything before this offset is durable.
    pub(super) fn synced(&self) -> u64 {
        self.synced
    }

    /// Where the trailer is, if it is known to be durable.
    pub(super) fn durable_trailer(&self) -> Option<u64> {
        if self.has_synced { self.trailer_at } else { None }
    }

    /// The offset of the next record.
    pub(super) fn position(&self) -> u64 {
        self.written + self.buffer.len() as u64
    }

    /// Whether a record of `bytes` fits, with a marker before it and another one after it.
    pub(super) fn has_space(&self, bytes: u64) -> bool {
        self.position() + bytes + 2 * MARKER_BYTES <= self.capacity
    }

    /// How much space a new segment needs, so that [`has_space`](Self::has_space) is true for `bytes`.
    pub(super) const fn space_for(bytes: u64) -> u64 {
        bytes + 2 * MARKER_BYTES
    }

    /// The state of the log after the last record, written or not.
    pub(super) fn log_state(&self) -> LogState {
        self.log_state
    }

    pub(super) fn put_entry(&mut self, entry: &Entry) -> Result<(), WalError> {
        self.open_group();
        self.chain = format::put_entry(&mut self.buffer, self.chain, entry);
        self.log_state.push(entry);
        if self.buffer.len() >= crate::drawn!(BUFFER_BYTES_MAX) { self.write() } else { Ok(()) }
    }

    pub(super) fn put_hard_state(&mut self, hard_state: HardState) {
        self.open_group();
        let last = self.log_state.last.index;
        self.chain = format::put_hard_state_record(&mut self.buffer, self.chain, hard_state, last);
        self.log_state.hard_state = hard_state;
    }

    /// Called before every record. Starts a group with a marker if no marker covers the earlier records yet.
    fn open_group(&mut self) {
        if self.unmarked && self.position() == self.synced {
            self.put_marker();
        }
        self.unmarked = true;
    }

    fn put_marker(&mut self) {
        let marker = SyncMarker { synced: self.synced, openings: self.openings, log_state: self.log_state };
        let at = self.position();
        self.chain = format::put_marker(&mut self.buffer, self.chain, marker, self.salt, at);
        self.unmarked = false;
    }

    /// Writes the buffer to the file, without a sync.
    fn write(&mut self) -> Result<(), WalError> {
        assert!(self.position() <= self.capacity, "{} beyond {}", self.position(), self.capacity);
        let end = self.position();
        if let Some(trailer_at) = self.trailer_at
            && let Some(terminator) = terminator(self.salt, end, trailer_at)
            && !mutant!("log-unterminated")
        {
            self.buffer.extend_from_slice(&terminator);
        }
        self.file.write_at(&self.buffer, self.written).during("write", &self.path)?;
        self.written = end;
        self.buffer.clear();
        // A single huge entry must not keep its memory allocated.
        self.buffer.shrink_to(2 * BUFFER_BYTES_MAX);
        Ok(())
    }

    /// Makes all records durable. Does nothing if they already are.
    pub(super) fn sync(&mut self) -> Result<(), WalError> {
        if !self.buffer.is_empty() {
            self.write()?;
        }
        if self.synced < self.written {
            self.write_trailer(false)?;
            self.file.sync_data().during("sync", &self.path)?;
            self.synced = self.written;
            self.has_synced = true;
        }
        Ok(())
    }

    /// Records that the next segment exists, which must be durable. It is not synced: if a crash takes it, only the extent is left to say so.
    pub(super) fn seal(&self) -> Result<(), WalError> {
        self.write_trailer(!mutant!("segment-unsealed"))
    }

    fn write_trailer(&self, is_sealed: bool) -> Result<(), WalError> {
        let Some(at) = self.trailer_at else { return Ok(()) };
        let trailer = Trailer { is_sealed, synced: self.synced, log_state: self.log_state };
        self.file.write_at(&trailer.encode(self.salt), at).during("write", &self.path)
    }

    /// Writes to a deleted file succeed, and are gone at the next start. An operator who needs space may take `logs/` for log messages.
    /// Or a volume is mounted late over the data directory. This node must then stop before it replaces the files there.
    pub(super) fn expect_name(&mut self, disk: &dyn Disk) -> Result<(), WalError> {
        let found = disk.inode(&self.path).during("find", &self.path)?;
        self.inode = self.inode.or(found);
        if (found.is_some() && found == self.inode) || mutant!("deleted-log-acknowledges") {
            return Ok(());
        }
        let deleted = io::Error::new(
            io::ErrorKind::NotFound,
            "it has been deleted or moved, or a mount hides it, and it had this member's votes and writes",
        );
        Err(deleted).during("keep", &self.path)
    }

    /// Adds a marker that covers all synced records, unless the last marker does, or there is no space for it.
    pub(super) fn mark_synced(&mut self) -> Result<(), WalError> {
        self.sync()?;
        if self.unmarked && self.position() + MARKER_BYTES <= self.capacity {
            self.put_marker();
            self.sync()?;
        }
        Ok(())
    }

    /// Records that the log lost entries up to `last`. Returns false if there is no space for a marker. Then the next
    /// segment records it.
    pub(super) fn record_loss(&mut self, last: LogId) -> Result<bool, WalError> {
        if self.log_state.last >= last || self.log_state.damage >= Some(last) {
            return Ok(true);
        }
        self.log_state.damage = Some(last);
        self.unmarked = true;
        self.mark_synced()?;
        Ok(!self.unmarked)
    }

    pub(super) fn take_buffer(&mut self) -> Vec<u8> {
        let mut buffer = std::mem::take(&mut self.buffer);
        buffer.clear();
        buffer
    }
}

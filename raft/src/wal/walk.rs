//! Reads a segment record by record, a piece of the file at a time.
//!
//! Recovery reads all but the newest segment in this way. The background check and the readers of a running node need only a
//! part of one.

use crate::core::LogId;
use crate::disk::{self, File, read_despite_damage};

use super::error::Context;
use super::folder::Segment;
use super::format::{Checked, RECORD_BYTES, check_record, peek_record};
use super::{Fault, WalError};

/// Pieces grow up to this size. Only a record that is longer needs a larger one.
pub(super) const PIECE_BYTES_MAX: usize = 1 << 20;
const PIECE_BYTES_MIN: usize = 4096;

/// A position between two records of a segment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place {
    pub(super) offset: u64,
    /// The checksum from which the next record's continues.
    chain: u32,
    /// The last entry before this position.
    pub(super) last: LogId,
}

impl Place {
    pub(super) fn first_in(segment: &Segment) -> Self {
        Self { offset: segment.records_at, chain: segment.salt.chain(), last: segment.prev }
    }
}

/// Iterates over the records of a segment.
pub(super) struct Walk<'a> {
    file: &'a dyn File,
    segment: &'a Segment,
    /// The offset at which to stop. There are complete records up to here.
    end: u64,
    place: Place,
    /// Part of the file. `unread` is the range that starts at `place`.
    buffer: Vec<u8>,
    unread: std::ops::Range<usize>,
    /// How much to read next time.
    piece: usize,
}

impl<'a> Walk<'a> {
    /// Starts at `place`, and first reads about `bytes`. `buffer` is an old one to reuse.
    pub(super) fn new(
        file: &'a dyn File,
        (segment, end): (&'a Segment, u64),
        place: Place,
        bytes: u64,
        buffer: Vec<u8>,
    ) -> Self {
        let piece = usize::try_from(bytes).unwrap_or(usize::MAX).clamp(PIECE_BYTES_MIN, PIECE_BYTES_MAX);
        Self { file, segment, end, place, buffer, unread: 0..0, piece }
    }

    pub(super) fn place(&self) -> Place {
        self.place
    }

    /// The next record; `None` at the end.
    ///
    /// # Errors
    /// The record is damaged ([`WalError::Decayed`]), or the disk failed.
    pub(super) fn next(&mut self) -> Result<Option<Checked<'_>>, WalError> {
        if self.place.offset >= self.end {
            return Ok(None);
        }
        self.fill(RECORD_BYTES)?;
        let claimed = self.buffer.get(self.unread.clone()).and_then(peek_record);
        self.fill(claimed.map_or(0, |(_, bytes)| bytes))?;
        let unread = self.buffer.get(self.unread.clone()).unwrap_or_default();
        let Some(record) = check_record(unread, self.place.chain) else {
            return Err(decayed(self.segment, self.place.offset, "the record here is damaged".to_owned()));
        };
        self.unread.start += record.bytes as usize;
        self.place.offset += record.bytes;
        self.place.chain = record.chain;
        self.place.last = record.entry_id().unwrap_or(self.place.last);
        Ok(Some(record))
    }

    /// Reads until the next `bytes` are in the buffer, or all that are left.
    fn fill(&mut self, bytes: u64) -> Result<(), WalError> {
        let had = self.unread.len();
        let left = usize::try_from(self.end - self.place.offset).unwrap_or(usize::MAX);
        if had as u64 >= bytes || had >= left {
            return Ok(());
        }
        let wanted = usize::try_from(bytes).unwrap_or(usize::MAX).max(self.piece).min(left);
        self.buffer.copy_within(self.unread.clone(), 0);
        if self.buffer.len() < wanted {
            disk::resize(&mut self.buffer, wanted);
        }
        let free = self.buffer.get_mut(had..wanted).unwrap_or_default();
        let read = read_despite_damage(self.file, free, self.place.offset + had as u64);
        self.unread = 0..had + read.during("read", &self.segment.path)?.bytes;
        self.piece = self.piece.saturating_mul(2).min(PIECE_BYTES_MAX);
        Ok(())
    }

    /// Returns the buffer for reuse.
    pub(super) fn into_buffer(mut self) -> Vec<u8> {
        // A single huge entry must not keep its memory allocated.
        self.buffer.truncate(2 * PIECE_BYTES_MAX);
        self.buffer.shrink_to(2 * PIECE_BYTES_MAX);
        self.buffer
    }
}

/// An error for damaged data that was durable.
pub(super) fn decayed(segment: &Segment, offset: u64, reason: String) -> WalError {
    WalError::Decayed(Fault { path: segment.path.clone(), offset, reason })
}

//! The *trailer* of a segment says how far it is durable, on a page that has no records.
//!
//! Sync markers lie between the records. So one destroyed page at the end of the log takes many acknowledged writes together with the
//! markers that prove them, and the rest looks like a log with a torn write. The trailer is on the last page of the file, and is
//! written again with each sync.
//!
//! When the next segment begins, the trailer is *sealed*. A log that ends with a sealed segment has lost its end, even if its
//! [extent](super::extent) is gone too, as after an interrupted copy.
//!
//! ```text
//! trailer     twice: format 4 | sealed 1 | synced 8 | last term 8, index 8 | log state 38 | crc 4
//! terminator  crc of its offset 4 | magic 8
//! ```
//!
//! Both checksums continue from that of the header, so data from a file's earlier use is invalid.
//!
//! # An invalid trailer
//! After the first sync of a segment, and before anything in it is acknowledged, the extent records that it has a trailer; on a full disk, a
//! later sync may do that. A trailer lies
//! within one sector, so no crash tears it, and a write that fails halfway spoils only one of its two copies. So from then on an invalid
//! trailer is damage, which may have taken the last records too.
//!
//! Zeros after the last valid record prove nothing, because destroyed records look the same. So each write of records ends with a
//! *terminator*, which the next write overwrites. If the valid records end at a terminator, only the trailer is damaged. Otherwise the
//! end of the log is unknown, and the log does not open.
//!
//! # Earlier releases
//! Releases before 0.4.0 take trailer and terminator for old data. They may write records over the trailer, or leave it out of date.
//! Before release 0.3.0 writes to a log, it records an extent without a trailer. Such a segment is judged by its markers.

use crc32c::crc32c_append;

use crate::core::LogId;
use crate::disk::{File, read_despite_damage};

use super::format::{LogState, RECORD_BYTES, Reader, Salt, find_markers, put_log_id, put_log_state};

const FORMAT: u32 = 1;
const BODY_BYTES: usize = 67;
const COPY_BYTES: usize = BODY_BYTES + 4;
const TRAILER_BYTES: u64 = 2 * COPY_BYTES as u64;
const PAGE_BYTES: u64 = 4096;
/// It stands where a record has its length and kind, and is no valid value for either.
const TERMINATOR_MAGIC: &[u8; 8] = b"raftkvEN";

/// The terminator of records that end at this offset. `None` if no record fits between there and the trailer, so that none is needed.
pub(super) fn terminator(salt: Salt, end: u64, trailer_at: u64) -> Option<[u8; 12]> {
    if end + RECORD_BYTES > trailer_at {
        return None;
    }
    let mut bytes = [0; 12];
    let (crc, magic) = bytes.split_at_mut(4);
    crc.copy_from_slice(&crc32c_append(salt.chain(), &end.to_le_bytes()).to_le_bytes());
    magic.copy_from_slice(TERMINATOR_MAGIC);
    Some(bytes)
}

/// Whether a segment shows without its trailer that no record was written after `end`.
pub(super) fn is_terminated(segment: &[u8], salt: Salt, end: u64, trailer_at: u64) -> bool {
    let rest = usize::try_from(end).ok().and_then(|end| segment.get(end..)).unwrap_or_default();
    terminator(salt, end, trailer_at).is_none_or(|terminator| rest.starts_with(&terminator))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Trailer {
    /// Whether a later segment exists.
    pub(super) is_sealed: bool,
    /// Everything before this offset had been synced.
    pub(super) synced: u64,
    /// The state of the log after the records that were being synced. They may have been acknowledged since.
    pub(super) log_state: LogState,
}

impl Trailer {
    /// Where it is in a file of this length. A file of less than two pages has none.
    pub(super) const fn offset(file_bytes: u64) -> Option<u64> {
        if file_bytes < 2 * PAGE_BYTES { None } else { Some((file_bytes / PAGE_BYTES - 1) * PAGE_BYTES) }
    }

    /// The length that the extent records for a segment with a durable trailer at this offset: it ends with the trailer.
    pub(super) const fn extent_bytes(offset: u64) -> u64 {
        offset + TRAILER_BYTES
    }

    /// Where a file must have a trailer, according to the length in its extent. The file may have been truncated since.
    ///
    /// Only [`Self::extent_bytes`] gives a length that ends so shortly after a page boundary, unless that is the file's real length.
    /// The extent of a segment without a trailer records the real length.
    pub(super) fn required_at(extent_bytes: u64, file_bytes: u64) -> Option<u64> {
        let ends_with_trailer = extent_bytes > PAGE_BYTES && extent_bytes % PAGE_BYTES == TRAILER_BYTES;
        (ends_with_trailer && extent_bytes != file_bytes).then(|| extent_bytes - TRAILER_BYTES)
    }

    /// The length of a file with `used_bytes` before its trailer. That is `usual_bytes` if possible.
    pub(super) fn file_bytes(used_bytes: u64, usual_bytes: u64) -> u64 {
        let bytes = used_bytes.max(usual_bytes);
        match Self::offset(bytes) {
            Some(offset) if offset < used_bytes => used_bytes.next_multiple_of(PAGE_BYTES) + PAGE_BYTES,
            _ => bytes,
        }
    }

    pub(super) fn encode(self, salt: Salt) -> Vec<u8> {
        let mut out = Vec::with_capacity(2 * COPY_BYTES);
        out.extend_from_slice(&FORMAT.to_le_bytes());
        out.push(self.is_sealed.into());
        out.extend_from_slice(&self.synced.to_le_bytes());
        put_log_id(&mut out, self.log_state.last);
        put_log_state(&mut out, self.log_state);
        let crc = crc32c_append(salt.chain(), &out);
        out.extend_from_slice(&crc.to_le_bytes());
        out.extend_from_within(..);
        out
    }

    /// The trailer among the bytes of a whole segment, if it is valid.
    pub(super) fn find(segment: &[u8], salt: Salt) -> Option<Self> {
        let offset = usize::try_from(Self::offset(segment.len() as u64)?).ok()?;
        Self::decode(segment.get(offset..)?, salt)
    }

    /// The trailer in the file of a segment, if it is readable and valid.
    pub(super) fn read(file: &dyn File, salt: Salt) -> Option<Self> {
        let mut bytes = [0; 2 * COPY_BYTES];
        read_despite_damage(file, &mut bytes, Self::offset(file.len().ok()?)?).ok()?;
        Self::decode(&bytes, salt)
    }

    fn decode(bytes: &[u8], salt: Salt) -> Option<Self> {
        let copies = if crate::mutant!("trailer-single-copy") { 1 } else { 2 };
        bytes.chunks(COPY_BYTES).take(copies).find_map(|copy| Self::decode_copy(copy, salt))
    }

    fn decode_copy(bytes: &[u8], salt: Salt) -> Option<Self> {
        let (body, rest) = bytes.split_at_checked(BODY_BYTES)?;
        let mut reader = Reader(body);
        if Reader(rest).u32()? != crc32c_append(salt.chain(), body) || reader.u32()? != FORMAT {
            return None;
        }
        let is_sealed = reader.flag()?;
        let synced = reader.u64()?;
        let last = reader.log_id()?;
        Some(Self { is_sealed, synced, log_state: reader.log_state(last)? })
    }

    /// Whether the segment has a successor. A seal is out of date if an earlier release has appended records after it.
    pub(super) fn seals(segment: &[u8], salt: Salt) -> bool {
        let Some(trailer) = Self::find(segment, salt).filter(|trailer| trailer.is_sealed) else {
            return false;
        };
        let rest =
            usize::try_from(trailer.synced).ok().and_then(|end| segment.get(end..)).unwrap_or_default();
        find_markers(rest, salt, trailer.synced).is_empty()
    }

    /// The furthest state that the log may have had. Usually that is the trailer's. But after a downgrade, an earlier release
    /// appends without updating the trailer, so the state after the intact `records` can be further.
    pub(super) fn merged_with(self, records: LogState) -> LogState {
        let own = self.log_state;
        let progress = |state: LogState| (state.hard_state.term, state.hard_state.voted_for.is_some());
        LogState {
            last: own.last.max(records.last),
            hard_state: if progress(own) > progress(records) { own.hard_state } else { records.hard_state },
            lease_ms: own.lease_ms.max(records.lease_ms),
            damage: own.damage.max(records.damage),
        }
    }

    /// Whether the last write was durable although the `records` lack it: it had the entry `applied`, and only durable entries are applied.
    pub(super) fn shows_lost_write(self, records: LogState, applied: LogId) -> bool {
        records.reach() < applied
            && applied <= self.log_state.reach()
            && !crate::mutant!("applied-write-torn")
    }

    /// The trailer, if it shows that synced records follow `end`.
    pub(super) fn beyond(segment: &[u8], salt: Salt, end: u64) -> Option<Self> {
        Self::find(segment, salt).filter(|trailer| trailer.synced > end && !crate::mutant!("trailer-ignored"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::{HardState, NodeId, Term};

    #[test]
    fn the_format_does_not_change() {
        let hard_state = HardState { term: Term(5), voted_for: Some(NodeId(6)) };
        let log_state =
            LogState { last: LogId::new(3, 4), hard_state, lease_ms: 7, damage: Some(LogId::new(8, 9)) };
        let trailer = Trailer { is_sealed: true, synced: 2, log_state };
        let [salt, other_salt] = Salt::guesses(&[0; 512], 1, 1).try_into().unwrap();
        let numbers = |numbers: &[u64]| Vec::from_iter(numbers.iter().flat_map(|it| it.to_le_bytes()));
        let body = [
            vec![1, 0, 0, 0, 1],
            numbers(&[2, 3, 4, 5]),
            vec![1],
            numbers(&[6]),
            vec![7, 0, 0, 0, 1],
            numbers(&[8, 9]),
        ]
        .concat();
        let bytes = [&body[..], &crc32c::crc32c(&body).to_le_bytes()].concat().repeat(2);
        assert_eq!(trailer.encode(salt), bytes);

        let mut segment = [vec![0; 4096], bytes].concat();
        segment.resize(9_000, 0);
        assert_eq!(Trailer::find(&segment, salt), Some(trailer));
        assert_eq!(Trailer::find(&segment, other_salt), None);

        let crc = crc32c::crc32c(&600_u64.to_le_bytes()).to_le_bytes();
        assert_eq!(terminator(salt, 600, 4096).unwrap()[..], [&crc[..], b"raftkvEN"].concat());
        assert_eq!(Trailer::extent_bytes(4096), 4238);
        assert_eq!(Trailer::required_at(4238, 9_000), Some(4096));
        assert_eq!(Trailer::required_at(4238, 4238), None);
    }
}

//! Finds out how far a log had come, although its newest segment is damaged: its last entry, its vote and its configuration.
//!
//! [`recovery`](super::recovery) explains which records and files show that, and when it is unknown.

use std::ops::Range;
use std::path::Path;

use crate::core::{Entry, LogId, Payload};
use crate::mutant;

use super::content::Content;
use super::folder::{DamagedHeader, Found};
use super::format::{
    HEADER_BYTES, Header, InForce, LogState, MARKER_BYTES, RECORD_BYTES, Record, Salt, decode_record,
    find_markers, peek_record,
};
use super::trailer::{Trailer, is_terminated};
use super::{WalError, WalIdentity};

/// What other files say about the end of the log.
#[derive(Clone, Copy)]
pub(super) struct EndWitnesses {
    /// The length that the newest segment is known to have had; 0 without an extent.
    pub(super) extent_bytes: u64,
    /// The configured size of a segment; 0 if it is unknown.
    pub(super) segment_bytes: u64,
    /// This entry was durable.
    pub(super) applied: LogId,
}

impl EndWitnesses {
    /// Where the newest segment must have a trailer.
    pub(super) fn trailer_at(self, segment: &[u8]) -> Option<u64> {
        Trailer::required_at(self.extent_bytes, segment.len() as u64)
    }

    /// An interrupted copy can end inside the newest segment, and lack both its trailer and the extent. The logs of release 0.2.0 have
    /// neither. But every release gives a segment its full length before it writes records, so this fails in two cases:
    ///
    /// - The next record would end beyond the file.
    /// - No record fits after the last one, although the file is shorter than a segment.
    pub(super) fn refuse_cut_file(self, reach: &Reach, segment: &[u8], path: &Path) -> Result<(), WalError> {
        let file_bytes = segment.len() as u64;
        let next_record_overruns = reach.proof.end > file_bytes;
        let is_full_segment = reach.end + RECORD_BYTES > file_bytes && file_bytes >= self.segment_bytes;
        let has_terminator = is_terminated(segment, reach.salt, reach.end, u64::MAX);
        let is_cut = next_record_overruns && !is_full_segment && !has_terminator;
        if is_cut && !mutant!("cut-copy-opens") {
            let reason = "the end of the log is truncated, so term and vote are lost".to_owned();
            return Err(WalError::Corrupt { path: path.to_owned(), offset: file_bytes, reason });
        }
        Ok(())
    }

    /// The state that the log had reached at the end of its newest segment. Fails if that is unknown.
    pub(super) fn judge(self, reach: &Reach, segment: &[u8], path: &Path) -> Result<LogState, WalError> {
        let Reach { log_state, salt, end, .. } = *reach;
        match (Trailer::find(segment, salt), self.trailer_at(segment)) {
            (Some(trailer), _) if trailer.shows_lost_write(log_state, self.applied) => {
                Ok(trailer.merged_with(log_state))
            }
            (None, Some(at)) if !is_terminated(segment, salt, end, at) && !mutant!("trailer-optional") => {
                let reason = "the end of the log is unknown, because the data here and the trailer are both \
                              destroyed, so term and vote are lost";
                Err(WalError::Corrupt { path: path.to_owned(), offset: end, reason: reason.to_owned() })
            }
            _ => Ok(log_state),
        }
    }
}

/// Where the records of a segment end.
pub(super) struct Reach {
    salt: Salt,
    log_state: LogState,
    /// The offset after the last valid record.
    end: u64,
    /// The bytes that show that no record follows.
    proof: Range<u64>,
}

impl Reach {
    /// Fails if more records may follow in a part that is unknown.
    fn expect_known(&self, content: &Content, path: &Path) -> Result<(), WalError> {
        let unknown = content.first_unknown(self.proof.clone()).filter(|_| !mutant!("unreadable-as-torn"));
        let Some(offset) = unknown else { return Ok(()) };
        let what = if offset < content.bytes.len() as u64 { "cannot be read" } else { "is truncated" };
        let reason = format!("the end of the log {what}, so term and vote are lost");
        Err(WalError::Corrupt { path: path.to_owned(), offset, reason })
    }
}

/// How much of the newest segment can be used. The log stays clear of a bad sector after its end, and does not reuse the file.
pub(super) fn room_in(newest: &Found, content: &Content) -> Result<u64, WalError> {
    let len = content.bytes.len() as u64;
    if content.unknown.is_empty() {
        return Ok(len);
    }
    let Some(reach) = state_at_end(newest.salt, Some(&newest.header), &content.bytes) else { return Ok(len) };
    reach.expect_known(content, &newest.path)?;
    Ok(content
        .first_unknown(reach.end..u64::MAX)
        .map_or(len, |at| at.saturating_sub(RECORD_BYTES).max(reach.end)))
}

/// The state of the log at the end of a segment that may be damaged: from its newest marker, or else its header, and
/// the records after that. `None` if there is neither. If synced records after those are destroyed, the trailer has the state.
///
/// Markers from the last time that the segment was opened are the newest. Older ones can remain after a torn write that
/// was cut off.
pub(super) fn state_at_end(salt: Salt, header: Option<&Header>, bytes: &[u8]) -> Option<Reach> {
    let rest_from = |at: u64| usize::try_from(at).ok().and_then(|at| bytes.get(at..)).unwrap_or_default();
    let markers = find_markers(rest_from(HEADER_BYTES), salt, HEADER_BYTES);
    let newest = markers.iter().max_by_key(|found| (found.marker.openings, found.end));
    let from_header = header.map(|header| (header.log_state, header.records_at(), salt.chain()));
    let (mut log_state, mut at, mut chain) =
        newest.map(|found| (found.marker.log_state, found.end, found.chain)).or(from_header)?;
    // A marker does not verify its own `chain`. Only a valid record after it does.
    let mut from = if newest.is_some() { at - MARKER_BYTES } else { at };
    while let Some((record, len, next)) = decode_record(rest_from(at), chain, salt, at) {
        match record {
            Record::Entry(entry) => log_state.push(&entry),
            Record::HardState(hard_state) => log_state.hard_state = hard_state,
            Record::Marker(_) => {}
        }
        (from, at, chain) = (at + len, at + len, next);
    }
    let next_bytes = length_if_next(rest_from(at), log_state.last);
    // Damage to that `chain` hides the intact write after the marker. So it is enough that the marker itself was synced.
    let may_be_hidden = next_bytes.is_some() && !mutant!("marker-hides-write");
    let next_bytes = next_bytes.unwrap_or(RECORD_BYTES);
    if let Some(trailer) = Trailer::beyond(bytes, salt, if may_be_hidden { from } else { at }) {
        log_state = trailer.merged_with(log_state);
    }
    Some(Reach { salt, log_state, end: at, proof: from..at + next_bytes })
}

/// The length that the invalid record at the start of `bytes` claims, if it looks like the one after the entry `last`.
pub(super) fn length_if_next(bytes: &[u8], last: LogId) -> Option<u64> {
    let (id, len) = peek_record(bytes)?;
    ([last.index, last.index.next()].contains(&id.index) && id.term >= last.term).then_some(len)
}

/// The last configuration in a segment that may be damaged. Reads again from the next marker after each invalid record.
pub(super) fn last_configuration(salt: Salt, header: &Header, bytes: &[u8]) -> InForce {
    let rest_from = |at: u64| usize::try_from(at).ok().and_then(|at| bytes.get(at..)).unwrap_or_default();
    let markers = find_markers(rest_from(HEADER_BYTES), salt, HEADER_BYTES);
    let begins = markers.iter().map(|found| (found.end, found.chain));
    let (mut newest, mut read) = (None, 0);
    for (mut at, mut chain) in [(header.records_at(), salt.chain())].into_iter().chain(begins) {
        if at < read {
            continue;
        }
        while let Some((record, len, next)) = decode_record(rest_from(at), chain, salt, at) {
            if let Record::Entry(Entry { index, payload: Payload::Configuration(configuration), .. }) = record
            {
                newest = Some((index, configuration));
            }
            (at, chain) = (at + len, next);
        }
        read = at;
    }
    newest
}

/// The same as [`state_at_end`] for a newest segment with a damaged header. If no marker can be verified, the vote is
/// lost, and this node must never vote again.
pub(super) fn state_without_header(
    segment: &DamagedHeader,
    identity: WalIdentity,
    witnesses: EndWitnesses,
) -> Result<LogState, WalError> {
    let DamagedHeader { path, file, reason, .. } = segment;
    let content = Content::read(&**file, path)?.expecting(witnesses.extent_bytes);
    let Some(reach) = reach_without_header(segment, identity, &content.bytes) else {
        let reason = format!("{reason}, so term and vote are lost");
        return Err(WalError::Corrupt { path: path.clone(), offset: 0, reason });
    };
    reach.expect_known(&content, path)?;
    witnesses.judge(&reach, &content.bytes, path)
}

fn reach_without_header(segment: &DamagedHeader, identity: WalIdentity, bytes: &[u8]) -> Option<Reach> {
    let salts = Salt::guesses(bytes, segment.sequence, identity.incarnation);
    salts.into_iter().find_map(|salt| state_at_end(salt, None, bytes))
}

/// Whether a segment with a damaged header has markers of this incarnation.
pub(super) fn has_markers_of(segment: &DamagedHeader, identity: WalIdentity) -> Result<bool, WalError> {
    Ok(reach_without_header(segment, identity, &Content::read(&*segment.file, &segment.path)?.bytes)
        .is_some())
}

//! The bytes of a segment: header, configuration, records, sync markers. This file only encodes and decodes, without
//! I/O.
//!
//! ```text
//! segment  header (512 bytes), the configuration in force at its start, records without gaps, zeros or old data, `trailer`
//! header   magic 8 | version 4 | cluster 16 | member 8 | incarnation 8 | sequence 8 | origin 1
//!          | prev term 8, index 8 | log state 38 | discards from 8 | configuration: length 4, crc 4 | zeros | crc 4
//! log state  hard state: term 8, voted 1, for 8 | lease 4 | damaged 1, up to term 8, index 8
//! record   crc 4 | payload length 4 | kind 1 | term 8 | index 8 | payload
//! marker   a record with this payload: check 4 | magic 8 | synced 8 | openings 4 | log state 38
//! ```
//! The numbers are lengths in bytes. Integers are little-endian, checksums are CRC32C.
//!
//! The checksum of a record continues from the record before it. The first one continues from the header, which
//! contains the segment's sequence number, and those are never used twice. So a record is valid only after the records
//! that it was written after. Data that was moved, or that is left from an earlier use of the file, is invalid.
//!
//! A *sync marker* records how far the log was synced, and the state of the log at that point: its last entry (the term
//! and index of the record), the hard state, the longest lease, and earlier losses. Recovery must find markers even
//! after damaged records, so each has a magic number and a checksum of its own, which covers its offset and content.
//! Both depend on the header's checksum and the sequence number, so no other segment contains them. The checksum comes
//! before the data that it covers. If it came after the data, the record's checksum would not depend on the data: the
//! CRC of a message followed by its own CRC is always the same.
//!
//! The header fills a whole sector, so that no later write touches it.
//!
//! The configuration can be longer than a sector, so it follows the header, which contains its length and checksum. It
//! is not part of the chain of checksums. If it is damaged, the records after it can still be read, and with them term
//! and vote. It is empty while the cluster still has the configuration that it was formed with.

use bytes::Bytes;
use crc32c::{crc32c, crc32c_append};

use crate::core::{Configuration, Entry, HardState, Index, LogId, NodeId, Payload, Term};
use crate::mutant;

use super::WalIdentity;

/// The length of a segment's header: one sector.
pub(super) const HEADER_BYTES: u64 = 512;
/// The length of a record without its payload.
pub(super) const RECORD_BYTES: u64 = 25;
/// The length of a marker, including its record.
pub(super) const MARKER_BYTES: u64 = RECORD_BYTES + MARKER_PAYLOAD_BYTES as u64;
/// The version that this build writes and reads.
pub(super) const VERSION: u32 = 1;
/// Versions are counted, so a larger number is damage.
const VERSION_MAX: u32 = 1_000;

const LOG_STATE_BYTES: usize = 38;
const MARKER_PAYLOAD_BYTES: usize = 24 + LOG_STATE_BYTES;
const MAGIC: [u8; 8] = *b"raftkvWL";
const HEADER_BODY_BYTES: usize = HEADER_BYTES as usize - 4;

/// The header of a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) identity: WalIdentity,
    /// Increases from segment to segment, and is never reused.
    pub(super) sequence: u64,
    /// Whether nothing before this segment counts: it starts the log, or replaces an older one.
    pub(super) origin: bool,
    /// The state of the log before the first record. Later entries in earlier segments are truncated.
    pub(super) log_state: LogState,
    /// Earlier segments from this sequence number on do not count, because they followed damage. 0 if there are none.
    pub(super) discards_from: u64,
    pub(super) configuration: Attached,
}

/// The length and checksum of the configuration after a header.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Attached {
    bytes: u32,
    crc: u32,
}

/// The configuration in force somewhere in the log, and the index of its entry; `None` for the one that the cluster was
/// formed with.
pub(super) type InForce = Option<(Index, Configuration)>;

impl Attached {
    /// Encodes a configuration, and returns its length and checksum for the header.
    pub(super) fn encode(configuration: Option<&(Index, Configuration)>) -> (Vec<u8>, Self) {
        let out = configuration.map(encode).unwrap_or_default();
        let Ok(bytes) = u32::try_from(out.len()) else { panic!("a configuration of {} bytes", out.len()) };
        let crc = crc32c(&out);
        (out, Self { bytes, crc })
    }

    /// Decodes a configuration, or says why it is invalid.
    pub(super) fn decode(self, bytes: &[u8]) -> Result<InForce, String> {
        if bytes.len() as u64 != u64::from(self.bytes) || crc32c(bytes) != self.crc {
            return Err("the configuration after the header is damaged".to_owned());
        }
        if bytes.is_empty() {
            return Ok(None);
        }
        let decoded = postcard::from_bytes(bytes);
        decoded.map(Some).map_err(|error| format!("the configuration after the header is invalid: {error}"))
    }

    pub(super) fn len(self) -> usize {
        self.bytes as usize
    }
}

/// The state of the log after some entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct LogState {
    pub(super) last: LogId,
    pub(super) hard_state: HardState,
    /// The longest lease in any configuration that was ever in this log, in milliseconds.
    pub(super) lease_ms: u32,
    /// Set if the log lost entries to damage and does not have them back: it may have held everything up to this one.
    pub(super) damage: Option<LogId>,
}

impl LogState {
    /// The last entry that the log has, or knows to have lost.
    pub(super) fn reach(self) -> LogId {
        self.last.max(self.damage.unwrap_or_default())
    }

    /// Adds the next entry.
    pub(super) fn push(&mut self, entry: &Entry) {
        self.last = entry.log_id();
        if let Payload::Configuration(configuration) = &entry.payload {
            self.promise(configuration);
        }
        self.damage = self.damage.filter(|lost| self.last < *lost);
    }

    /// Adds the lease of a configuration in the log.
    pub(super) fn promise(&mut self, configuration: &Configuration) {
        let lease_ms = configuration.lease.map_or(0, |lease| lease.duration_ms);
        self.lease_ms = self.lease_ms.max(lease_ms);
    }
}

/// Why a header is invalid.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum HeaderFault {
    Short,
    Magic,
    Version(u32),
    Checksum,
    Value,
}

impl Header {
    /// The header's bytes, and their checksum, from which the first record's checksum continues.
    pub(super) fn encode(&self) -> (Vec<u8>, u32) {
        let mut out = Vec::with_capacity(HEADER_BYTES as usize);
        out.extend_from_slice(&MAGIC);
        put_u32(&mut out, VERSION);
        out.extend_from_slice(&self.identity.cluster.to_le_bytes());
        put_u64(&mut out, self.identity.member.0);
        put_u64(&mut out, self.identity.incarnation);
        put_u64(&mut out, self.sequence);
        out.push(u8::from(self.origin));
        put_log_id(&mut out, self.prev());
        put_log_state(&mut out, self.log_state);
        put_u64(&mut out, self.discards_from);
        put_u32(&mut out, self.configuration.bytes);
        put_u32(&mut out, self.configuration.crc);
        assert!(out.len() <= HEADER_BODY_BYTES, "a header of {} bytes", out.len());
        out.resize(HEADER_BODY_BYTES, 0);
        let crc = crc32c(&out);
        put_u32(&mut out, crc);
        (out, crc)
    }

    /// Decodes the header at the start of `bytes`, and returns it with its checksum.
    pub(super) fn decode(bytes: &[u8]) -> Result<(Self, u32), HeaderFault> {
        let (body, rest) = bytes.split_at_checked(HEADER_BODY_BYTES).ok_or(HeaderFault::Short)?;
        let found = Reader(rest).u32().ok_or(HeaderFault::Short)?;
        let mut reader = Reader(body);
        if reader.array::<8>() != Some(MAGIC) {
            return Err(HeaderFault::Magic);
        }
        // The version comes first, so that other formats can have their checksum elsewhere. But damage must not look
        // like another version: if the checksum is correct with our version number, only that number is damaged.
        let crc = crc32c(body);
        match reader.u32() {
            Some(VERSION) if crc == found => {}
            Some(VERSION) => return Err(HeaderFault::Checksum),
            Some(other) if crc == found => return Err(HeaderFault::Version(other)),
            // Zeros are the commonest damage, and no format has that number.
            Some(other) if other == 0 || other > VERSION_MAX || differs_only_in_version(body, found) => {
                return Err(HeaderFault::Checksum);
            }
            Some(other) => return Err(HeaderFault::Version(other)),
            None => return Err(HeaderFault::Short),
        }
        let header = Self::decode_body(&mut reader).ok_or(HeaderFault::Value)?;
        Ok((header, crc))
    }

    fn decode_body(reader: &mut Reader<'_>) -> Option<Self> {
        let identity = WalIdentity {
            cluster: u128::from_le_bytes(reader.array()?),
            member: NodeId(reader.u64()?),
            incarnation: reader.u64()?,
        };
        let sequence = reader.u64()?;
        let origin = reader.flag()?;
        let prev = reader.log_id()?;
        let log_state = reader.log_state(prev)?;
        let discards_from = reader.u64()?;
        let configuration = Attached { bytes: reader.u32()?, crc: reader.u32()? };
        Some(Self { identity, sequence, origin, log_state, discards_from, configuration })
    }

    /// The entry before the segment's first one.
    pub(super) fn prev(&self) -> LogId {
        self.log_state.last
    }

    /// Where the records start.
    pub(super) fn records_at(&self) -> u64 {
        HEADER_BYTES + u64::from(self.configuration.bytes)
    }
}

/// Whether the checksum is correct with our version number in the header.
fn differs_only_in_version(body: &[u8], found: u32) -> bool {
    let Some((before, rest)) = body.split_at_checked(MAGIC.len()) else { return false };
    let Some((_, after)) = rest.split_at_checked(4) else { return false };
    crc32c_append(crc32c_append(crc32c(before), &VERSION.to_le_bytes()), after) == found
}

/// The content of a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Record {
    Entry(Entry),
    HardState(HardState),
    Marker(SyncMarker),
}

/// How far the log was synced when this was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SyncMarker {
    /// Everything in the segment before this offset had been synced.
    pub(super) synced: u64,
    /// How often the segment was opened for appending. Distinguishes new records from those after a torn write that was
    /// cut off.
    pub(super) openings: u32,
    /// The state of the log here.
    pub(super) log_state: LogState,
}

const KIND_NOOP: u8 = 1;
const KIND_COMMAND: u8 = 2;
const KIND_CONFIGURATION: u8 = 3;
const KIND_HARD_STATE: u8 = 4;
const KIND_MARKER: u8 = 5;

/// The length of the record for `entry`.
///
/// This encodes a configuration twice, here and when it is written. They are rare and small.
pub(super) fn entry_bytes(entry: &Entry) -> u64 {
    RECORD_BYTES
        + match &entry.payload {
            Payload::Noop => 0,
            Payload::Command(command) => command.len() as u64,
            Payload::Configuration(configuration) => encode(configuration).len() as u64,
        }
}

/// The length of a record with a hard state.
pub(super) const HARD_STATE_BYTES: u64 = RECORD_BYTES + 17;

/// Identifies the records of one segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Salt {
    /// The header's checksum.
    crc: u32,
    /// The magic number in this segment's markers.
    marker_magic: u64,
}

impl Salt {
    pub(super) fn of(header: &Header, crc: u32) -> Self {
        Self::new(header.sequence, header.identity.incarnation, crc)
    }

    fn new(sequence: u64, incarnation: u64, crc: u32) -> Self {
        const MARKER_MAGIC: u64 = 0x6d61_726b_9e3d_c15b;
        let own = sequence.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ incarnation;
        Self { crc, marker_magic: MARKER_MAGIC ^ own }
    }

    /// Possible values for a segment with a damaged header: with the checksum stored in it, and with the computed one.
    pub(super) fn guesses(bytes: &[u8], sequence: u64, incarnation: u64) -> Vec<Self> {
        let Some((body, rest)) = bytes.split_at_checked(HEADER_BODY_BYTES) else { return Vec::new() };
        let Some(stored) = Reader(rest).u32() else { return Vec::new() };
        [stored, crc32c(body)].map(|crc| Self::new(sequence, incarnation, crc)).to_vec()
    }

    /// The value from which the first record's checksum continues.
    pub(super) const fn chain(self) -> u32 {
        self.crc
    }

    fn check(self, marker: SyncMarker, offset: u64) -> u32 {
        let mut bytes = Vec::with_capacity(8 + 8 + 4 + 16 + LOG_STATE_BYTES);
        put_u64(&mut bytes, offset);
        put_u64(&mut bytes, marker.synced);
        put_u32(&mut bytes, marker.openings);
        put_log_id(&mut bytes, marker.log_state.last);
        put_log_state(&mut bytes, marker.log_state);
        crc32c_append(self.crc, &bytes)
    }
}

/// Appends the record for `entry` to `out`, and returns its checksum, from which the next one continues.
pub(super) fn put_entry(out: &mut Vec<u8>, chain: u32, entry: &Entry) -> u32 {
    let id = entry.log_id();
    match &entry.payload {
        Payload::Noop => put_record(out, chain, KIND_NOOP, id, &[]),
        Payload::Command(command) => put_record(out, chain, KIND_COMMAND, id, command),
        Payload::Configuration(configuration) => {
            put_record(out, chain, KIND_CONFIGURATION, id, &encode(configuration))
        }
    }
}

/// Appends the record for `hard_state`, after the entry at `last`.
pub(super) fn put_hard_state_record(
    out: &mut Vec<u8>,
    chain: u32,
    hard_state: HardState,
    last: Index,
) -> u32 {
    let mut payload = Vec::with_capacity(17);
    put_hard_state(&mut payload, hard_state);
    put_record(out, chain, KIND_HARD_STATE, LogId { term: hard_state.term, index: last }, &payload)
}

/// Appends a marker, which is at `offset` in the segment.
pub(super) fn put_marker(out: &mut Vec<u8>, chain: u32, marker: SyncMarker, salt: Salt, offset: u64) -> u32 {
    let mut payload = Vec::with_capacity(MARKER_PAYLOAD_BYTES);
    put_u32(&mut payload, salt.check(marker, offset));
    put_u64(&mut payload, salt.marker_magic);
    put_u64(&mut payload, marker.synced);
    put_u32(&mut payload, marker.openings);
    put_log_state(&mut payload, marker.log_state);
    put_record(out, chain, KIND_MARKER, marker.log_state.last, &payload)
}

fn put_record(out: &mut Vec<u8>, chain: u32, kind: u8, id: LogId, payload: &[u8]) -> u32 {
    let Ok(len) = u32::try_from(payload.len()) else { panic!("a payload of {} bytes", payload.len()) };
    let mut head = [0; RECORD_BYTES as usize - 4];
    let (len_at, rest) = head.split_at_mut(4);
    let (kind_at, rest) = rest.split_at_mut(1);
    let (term_at, index_at) = rest.split_at_mut(8);
    len_at.copy_from_slice(&len.to_le_bytes());
    kind_at.copy_from_slice(&[kind]);
    term_at.copy_from_slice(&id.term.0.to_le_bytes());
    index_at.copy_from_slice(&id.index.0.to_le_bytes());
    let crc = seal(chain, &head, payload);
    put_u32(out, crc);
    out.extend_from_slice(&head);
    out.extend_from_slice(payload);
    crc
}

/// The checksum of a record, where `chain` is the checksum of the record before it.
fn seal(chain: u32, head: &[u8], payload: &[u8]) -> u32 {
    if mutant!("misdirect") {
        return crc32c(payload);
    }
    crc32c_append(crc32c_append(chain, head), payload)
}

/// A record with a valid checksum.
pub(super) struct Checked<'a> {
    kind: u8,
    id: LogId,
    payload: &'a [u8],
    /// The length of the record.
    pub(super) bytes: u64,
    /// Its checksum, from which the next one continues.
    pub(super) chain: u32,
}

/// The record at the start of `bytes`; `None` if it is invalid.
pub(super) fn check_record(bytes: &[u8], chain: u32) -> Option<Checked<'_>> {
    let (record, rest) = bytes.split_at_checked(RECORD_BYTES as usize)?;
    let (_, head) = record.split_at_checked(4)?;
    let mut reader = Reader(record);
    let (found, len) = (reader.u32()?, reader.u32()?);
    let payload = rest.get(..usize::try_from(len).ok()?)?;
    if seal(chain, head, payload) != found {
        return None;
    }
    let ([kind], id) = (reader.array()?, reader.log_id()?);
    Some(Checked { kind, id, payload, bytes: RECORD_BYTES + u64::from(len), chain: found })
}

impl Checked<'_> {
    /// The entry's term and index; `None` for other records.
    pub(super) fn entry_id(&self) -> Option<LogId> {
        matches!(self.kind, KIND_NOOP | KIND_COMMAND | KIND_CONFIGURATION).then_some(self.id)
    }

    /// The entry; `None` for other records.
    pub(super) fn entry(&self) -> Option<Entry> {
        let payload = match self.kind {
            KIND_NOOP if self.payload.is_empty() => Payload::Noop,
            // Copied, so that one small entry in memory does not keep the whole read buffer.
            KIND_COMMAND => Payload::Command(Bytes::copy_from_slice(self.payload)),
            KIND_CONFIGURATION => Payload::Configuration(postcard::from_bytes(self.payload).ok()?),
            _ => return None,
        };
        Some(Entry { term: self.id.term, index: self.id.index, payload })
    }

    /// The content of the record, which is at `offset` in the segment; `None` if it is invalid.
    pub(super) fn record(&self, salt: Salt, offset: u64) -> Option<Record> {
        Some(match self.kind {
            KIND_HARD_STATE => Record::HardState(Reader(self.payload).hard_state()?),
            KIND_MARKER => Record::Marker(decode_marker(self.id, self.payload, salt, offset)?),
            _ => Record::Entry(self.entry()?),
        })
    }
}

/// The record at the start of `bytes`, its length and its checksum; `None` if it is invalid. `bytes` starts at `offset`
/// in the segment.
pub(super) fn decode_record(bytes: &[u8], chain: u32, salt: Salt, offset: u64) -> Option<(Record, u64, u32)> {
    let checked = check_record(bytes, chain)?;
    Some((checked.record(salt, offset)?, checked.bytes, checked.chain))
}

/// The term, index and length that the record at the start of `bytes` claims, without checking them; `None` for an
/// unknown kind.
pub(super) fn peek_record(bytes: &[u8]) -> Option<(LogId, u64)> {
    let mut reader = Reader(bytes);
    let (_crc, len, [kind]) = (reader.u32()?, reader.u32()?, reader.array()?);
    let id = LogId { term: Term(reader.u64()?), index: Index(reader.u64()?) };
    (KIND_NOOP..=KIND_MARKER).contains(&kind).then_some((id, RECORD_BYTES + u64::from(len)))
}

/// The checksums from which the record after the damaged one at the start of `bytes` may continue: the stored one, and the one
/// computed from `chain`. Also returns the length that it claims.
pub(super) fn checksums(bytes: &[u8], chain: u32) -> Option<([u32; 2], u64)> {
    let (record, rest) = bytes.split_at_checked(RECORD_BYTES as usize)?;
    let mut reader = Reader(record);
    let (stored, len) = (reader.u32()?, reader.u32()?);
    let computed = seal(chain, record.get(4..)?, rest.get(..len as usize).unwrap_or_default());
    Some(([stored, computed], RECORD_BYTES + u64::from(len)))
}

/// Whether the record at the start of `bytes` has the magic number of this segment's markers.
pub(super) fn is_marker_of(bytes: &[u8], salt: Salt) -> bool {
    bytes
        .get(RECORD_BYTES as usize + 4..)
        .is_some_and(|rest| rest.starts_with(&salt.marker_magic.to_le_bytes()))
}

fn decode_marker(last: LogId, payload: &[u8], salt: Salt, offset: u64) -> Option<SyncMarker> {
    let mut reader = Reader(payload);
    let check = reader.u32()?;
    if reader.u64()? != salt.marker_magic {
        return None;
    }
    let (synced, openings) = (reader.u64()?, reader.u32()?);
    let marker = SyncMarker { synced, openings, log_state: reader.log_state(last)? };
    (check == salt.check(marker, offset)).then_some(marker)
}

/// A marker that was found by searching.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FoundMarker {
    pub(super) marker: SyncMarker,
    /// Where it ends.
    pub(super) end: u64,
    /// The checksum in its record, from which the next one continues. Not verified, because the record before it may be
    /// damaged.
    pub(super) chain: u32,
}

/// Searches `bytes`, which start at `offset` in the segment, for markers of this segment.
pub(super) fn find_markers(bytes: &[u8], salt: Salt, offset: u64) -> Vec<FoundMarker> {
    const BLOCK: usize = 4096;
    let magic = salt.marker_magic.to_le_bytes();
    let mut found = Vec::new();
    let mut at = 0;
    while let Some(rest) = bytes.get(at..).filter(|rest| rest.len() >= magic.len()) {
        // New segments are mostly zeros, and comparing whole blocks is fast.
        if rest.get(..BLOCK).is_some_and(|block| block == [0; BLOCK]) {
            at += BLOCK + 1 - magic.len();
            continue;
        }
        let window = rest.get(..BLOCK + magic.len() - 1).unwrap_or(rest);
        let Some(hit) = window.windows(magic.len()).position(|w| w == magic) else {
            at += window.len() + 1 - magic.len();
            continue;
        };
        found.extend(mark_around(bytes, at + hit, salt, offset));
        at += hit + 1;
    }
    found
}

/// The marker whose magic number is at `at`, if it is valid.
fn mark_around(bytes: &[u8], at: usize, salt: Salt, offset: u64) -> Option<FoundMarker> {
    let record_at = at.checked_sub(4 + RECORD_BYTES as usize)?;
    let (record, payload) = bytes.get(record_at..)?.split_at_checked(RECORD_BYTES as usize)?;
    let mut reader = Reader(record);
    let (chain, _len, _kind) = (reader.u32()?, reader.u32()?, reader.array::<1>()?);
    let last = reader.log_id()?;
    let start = offset + record_at as u64;
    let marker = decode_marker(last, payload, salt, start)?;
    Some(FoundMarker { marker, end: start + MARKER_BYTES, chain })
}

fn encode(configuration: &impl serde::Serialize) -> Vec<u8> {
    match postcard::to_stdvec(configuration) {
        Ok(bytes) => bytes,
        Err(error) => panic!("a configuration cannot be encoded: {error}"),
    }
}

fn put_hard_state(out: &mut Vec<u8>, hard_state: HardState) {
    put_u64(out, hard_state.term.0);
    out.push(u8::from(hard_state.voted_for.is_some()));
    put_u64(out, hard_state.voted_for.map_or(0, |id| id.0));
}

pub(super) fn put_log_id(out: &mut Vec<u8>, id: LogId) {
    put_u64(out, id.term.0);
    put_u64(out, id.index.0);
}

/// Encodes everything except the last entry.
pub(super) fn put_log_state(out: &mut Vec<u8>, log_state: LogState) {
    let lost = log_state.damage.filter(|_| !mutant!("damage-forgotten"));
    put_hard_state(out, log_state.hard_state);
    put_u32(out, log_state.lease_ms);
    out.push(u8::from(lost.is_some()));
    put_log_id(out, lost.unwrap_or_default());
}

fn put_u32(out: &mut Vec<u8>, value: u32) {
    out.extend_from_slice(&value.to_le_bytes());
}

fn put_u64(out: &mut Vec<u8>, value: u64) {
    out.extend_from_slice(&value.to_le_bytes());
}

/// Reads integers from the front of a slice.
pub(super) struct Reader<'a>(pub(super) &'a [u8]);

impl Reader<'_> {
    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (head, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(*head)
    }

    pub(super) fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_le_bytes)
    }

    pub(super) fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    pub(super) fn flag(&mut self) -> Option<bool> {
        match self.array()? {
            [0] => Some(false),
            [1] => Some(true),
            _ => None,
        }
    }

    pub(super) fn log_id(&mut self) -> Option<LogId> {
        Some(LogId { term: Term(self.u64()?), index: Index(self.u64()?) })
    }

    pub(super) fn log_state(&mut self, last: LogId) -> Option<LogState> {
        let (hard_state, lease_ms) = (self.hard_state()?, self.u32()?);
        let (is_damaged, lost) = (self.flag()?, self.log_id()?);
        Some(LogState { last, hard_state, lease_ms, damage: is_damaged.then_some(lost) })
    }

    fn hard_state(&mut self) -> Option<HardState> {
        let term = Term(self.u64()?);
        let voted = self.flag()?;
        let id = NodeId(self.u64()?);
        Some(HardState { term, voted_for: voted.then_some(id) })
    }
}

#[cfg(test)]
mod tests;

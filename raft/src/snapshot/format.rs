//! The bytes of a snapshot file, which are also the bytes of its transfer.
//!
//! ```text
//! file    header frame, data frames, footer frame
//! frame   payload length 4 | crc 4 | kind 1 | number 8 | payload
//! header  number 0: magic 8 | version 4 | cluster 16 | meta (postcard)
//! data    numbers from 1: up to 1 MiB of state
//! footer  the next number: state length 8 | crc of the whole state 4
//! ```
//! Integers are little-endian, checksums are CRC32C. A frame's checksum covers its length, kind, number and payload.
//! Except for the header's, it also continues from the header's checksum. So a frame in the wrong place, or from
//! another snapshot, is invalid.

use crc32c::crc32c_append;
use serde::{Deserialize, Serialize};

use crate::core::SnapshotMeta;
use crate::mutant;

/// The most state in one data frame.
pub(super) const CHUNK_BYTES_MAX: usize = 1 << 20;
/// The length of a frame without its payload.
pub(super) const FRAME_HEAD_BYTES: usize = 17;
/// The length of the footer frame.
pub(super) const FOOTER_BYTES: usize = FRAME_HEAD_BYTES + 12;

pub(super) const VERSION: u32 = 1;
const MAGIC: [u8; 8] = *b"raftkvSN";
const KIND_HEADER: u8 = 1;
const KIND_DATA: u8 = 2;
const KIND_FOOTER: u8 = 3;

/// Why a frame is invalid.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// A snapshot with another format version.
    Version(u32),
    /// A snapshot of another cluster.
    Cluster(u128),
    /// Damaged, truncated, or not a frame of this snapshot.
    Damaged(&'static str),
}

/// A valid frame, without its payload.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Frame {
    Header(SnapshotMeta),
    /// The payload is state.
    Data,
    /// The state is complete.
    Footer,
}

/// All that the frames of a state depend on, besides their numbers and payloads.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Totals {
    salt: u32,
    pub(super) state_bytes: u64,
    state_crc: u32,
}

/// Creates or verifies the frames of one snapshot, in order.
#[derive(Clone, Debug)]
pub(super) struct Sequence {
    cluster: u128,
    /// The header's checksum; `None` before the header.
    salt: Option<u32>,
    number: u64,
    state_bytes: u64,
    state_crc: u32,
    complete: bool,
    /// Whether the totals in the footer cannot be verified, for example because some frames were skipped.
    skipped: bool,
}

impl Sequence {
    pub(super) const fn new(cluster: u128) -> Self {
        Self { cluster, salt: None, number: 0, state_bytes: 0, state_crc: 0, complete: false, skipped: false }
    }

    /// A sequence that creates the frame with this number, for a state that is known as a whole.
    pub(super) const fn resumed(Totals { salt, state_bytes, state_crc }: Totals, number: u64) -> Self {
        Self { salt: Some(salt), number, state_bytes, state_crc, ..Self::new(0) }
    }

    pub(super) fn totals(&self) -> Totals {
        Totals { salt: self.salt.unwrap_or(0), state_bytes: self.state_bytes, state_crc: self.state_crc }
    }

    /// Counts state that is in no frame.
    pub(super) fn count_linked(&mut self, bytes: u64, crc: u32) {
        self.state_bytes += bytes;
        self.state_crc = crc32c::crc32c_combine(self.state_crc, crc, bytes as usize);
    }

    /// Skips this many frames after the header; `complete` if the footer is one of them. The length and checksum of the
    /// whole state are unknown after that, and those in the footer are not verified.
    pub(super) fn skip(&mut self, frames: u64, complete: bool) {
        assert!(
            self.salt.is_some() && !self.complete,
            "{frames} frames skipped before the header or after the footer"
        );
        self.number += frames;
        self.skipped |= frames > 0;
        self.complete = complete;
    }

    /// Verifies each frame from now on, but not the state as a whole.
    pub(super) const fn ignore_totals(&mut self) {
        self.skipped = true;
    }

    /// The checksum of the state so far.
    pub(super) const fn state_crc(&self) -> u32 {
        self.state_crc
    }

    /// Whether the footer has been read or written.
    pub(super) const fn is_complete(&self) -> bool {
        self.complete
    }

    pub(super) fn header(&mut self, meta: &SnapshotMeta) -> Vec<u8> {
        let mut frame = vec![0; FRAME_HEAD_BYTES];
        frame.extend_from_slice(&MAGIC);
        frame.extend_from_slice(&VERSION.to_le_bytes());
        frame.extend_from_slice(&self.cluster.to_le_bytes());
        match postcard::to_extend(meta, frame) {
            Ok(mut frame) => {
                self.salt = Some(self.seal(KIND_HEADER, &mut frame));
                frame
            }
            Err(error) => panic!("snapshot metadata cannot be encoded: {error}"),
        }
    }

    /// Turns `frame`, which starts with space for the head, into a data frame.
    pub(super) fn data(&mut self, frame: &mut [u8]) {
        self.seal_data(frame);
        self.count(frame.get(FRAME_HEAD_BYTES..).unwrap_or_default());
    }

    /// Does the same without counting its state.
    pub(super) fn seal_data(&mut self, frame: &mut [u8]) {
        self.seal(KIND_DATA, frame);
    }

    pub(super) fn footer(&mut self) -> Vec<u8> {
        let mut frame = vec![0; FRAME_HEAD_BYTES];
        frame.extend_from_slice(&self.state_bytes.to_le_bytes());
        frame.extend_from_slice(&self.state_crc.to_le_bytes());
        self.seal(KIND_FOOTER, &mut frame);
        self.complete = true;
        frame
    }

    fn count(&mut self, state: &[u8]) {
        self.state_bytes += state.len() as u64;
        self.state_crc = crc32c_append(self.state_crc, state);
    }

    /// Fills in the head of the next frame, and returns its checksum.
    fn seal(&mut self, kind: u8, frame: &mut [u8]) -> u32 {
        let number = self.number;
        let salt = self.salt.unwrap_or(0);
        let Some((head, payload)) = frame.split_first_chunk_mut::<FRAME_HEAD_BYTES>() else {
            panic!("a frame of {} bytes", frame.len())
        };
        let length = u32::try_from(payload.len()).unwrap_or(u32::MAX);
        let crc = checksum(salt, length, kind, number, payload);
        *head = join_head(Head { length, crc, kind, number });
        self.number += 1;
        crc
    }

    /// Verifies that `frame` is the next one.
    pub(super) fn take(&mut self, frame: &[u8]) -> Result<Frame, Fault> {
        let (head, payload) =
            frame.split_first_chunk::<FRAME_HEAD_BYTES>().ok_or(Fault::Damaged("a frame is truncated"))?;
        let head = split_head(head);
        if u64::from(head.length) != payload.len() as u64 {
            return Err(Fault::Damaged("a frame is truncated"));
        }
        if self.complete {
            return Err(Fault::Damaged("there is data after the footer"));
        }
        if mutant!("chunk-mix") && head.kind == KIND_DATA {
            self.number += 1;
            self.count(payload);
            return Ok(Frame::Data);
        }
        let salt = self.salt.unwrap_or(0);
        if checksum(salt, head.length, head.kind, head.number, payload) != head.crc {
            return Err(Fault::Damaged("a frame's checksum is wrong"));
        }
        if head.number != self.number {
            return Err(Fault::Damaged("a frame is in the wrong place"));
        }
        let found = match (self.salt, head.kind) {
            (None, KIND_HEADER) => {
                let meta = self.take_header(payload)?;
                self.salt = Some(head.crc);
                Frame::Header(meta)
            }
            (Some(_), KIND_DATA) => {
                self.count(payload);
                Frame::Data
            }
            (Some(_), KIND_FOOTER) => {
                self.take_footer(payload)?;
                self.complete = true;
                Frame::Footer
            }
            _ => return Err(Fault::Damaged("a frame is of the wrong kind")),
        };
        self.number += 1;
        Ok(found)
    }

    fn take_header(&self, payload: &[u8]) -> Result<SnapshotMeta, Fault> {
        let (magic, rest) = payload.split_first_chunk().ok_or(Fault::Damaged("the header is too short"))?;
        if *magic != MAGIC {
            return Err(Fault::Damaged("this is not a snapshot"));
        }
        let (version, rest) = rest.split_first_chunk().ok_or(Fault::Damaged("the header is too short"))?;
        match u32::from_le_bytes(*version) {
            VERSION => {}
            other => return Err(Fault::Version(other)),
        }
        let (cluster, meta) = rest.split_first_chunk().ok_or(Fault::Damaged("the header is too short"))?;
        match u128::from_le_bytes(*cluster) {
            cluster if cluster == self.cluster => {}
            other => return Err(Fault::Cluster(other)),
        }
        match postcard::take_from_bytes(meta) {
            Ok((meta, [])) => Ok(meta),
            Ok(_) | Err(_) => Err(Fault::Damaged("the header is invalid")),
        }
    }

    fn take_footer(&self, payload: &[u8]) -> Result<(), Fault> {
        let (bytes, crc) = payload.split_first_chunk().ok_or(Fault::Damaged("the footer is too short"))?;
        if self.skipped || mutant!("chunk-mix") {
            return Ok(());
        }
        if u64::from_le_bytes(*bytes) != self.state_bytes {
            return Err(Fault::Damaged("the state does not have the length in the footer"));
        }
        if *crc != self.state_crc.to_le_bytes() {
            return Err(Fault::Damaged("the checksum of the whole state is wrong"));
        }
        Ok(())
    }
}

/// The length of the payload after this frame head, or an error if it is impossible.
pub(super) fn payload_bytes(head: &[u8; FRAME_HEAD_BYTES]) -> Result<usize, Fault> {
    match usize::try_from(split_head(head).length) {
        Ok(length) if length <= CHUNK_BYTES_MAX => Ok(length),
        _ => Err(Fault::Damaged("a frame is too long")),
    }
}

/// The cluster in this header frame, if it looks like one. Not verified.
pub(super) fn peek_cluster(frame: &[u8]) -> Option<u128> {
    let payload = frame.get(FRAME_HEAD_BYTES..)?.strip_prefix(&MAGIC)?;
    let (_version, rest) = payload.split_first_chunk::<4>()?;
    rest.first_chunk().map(|cluster| u128::from_le_bytes(*cluster))
}

/// The length and checksum of the state in this footer frame, if it looks like one. The frames before it are not
/// verified.
pub(super) fn peek_footer(frame: &[u8]) -> Option<(u64, u32)> {
    let (head, payload) = frame.split_first_chunk::<FRAME_HEAD_BYTES>()?;
    let head = split_head(head);
    let (state_bytes, crc) = payload.split_first_chunk()?;
    let crc = u32::from_le_bytes(*crc.as_array()?);
    (head.kind == KIND_FOOTER && u64::from(head.length) == payload.len() as u64)
        .then(|| (u64::from_le_bytes(*state_bytes), crc))
}

struct Head {
    length: u32,
    crc: u32,
    kind: u8,
    number: u64,
}

fn split_head(head: &[u8; FRAME_HEAD_BYTES]) -> Head {
    let [l0, l1, l2, l3, c0, c1, c2, c3, kind, n0, n1, n2, n3, n4, n5, n6, n7] = *head;
    Head {
        length: u32::from_le_bytes([l0, l1, l2, l3]),
        crc: u32::from_le_bytes([c0, c1, c2, c3]),
        kind,
        number: u64::from_le_bytes([n0, n1, n2, n3, n4, n5, n6, n7]),
    }
}

fn join_head(head: Head) -> [u8; FRAME_HEAD_BYTES] {
    let [l0, l1, l2, l3] = head.length.to_le_bytes();
    let [c0, c1, c2, c3] = head.crc.to_le_bytes();
    let [n0, n1, n2, n3, n4, n5, n6, n7] = head.number.to_le_bytes();
    [l0, l1, l2, l3, c0, c1, c2, c3, head.kind, n0, n1, n2, n3, n4, n5, n6, n7]
}

fn checksum(salt: u32, length: u32, kind: u8, number: u64, payload: &[u8]) -> u32 {
    let crc = crc32c_append(salt, &length.to_le_bytes());
    let crc = crc32c_append(crc, &[kind]);
    let crc = crc32c_append(crc, &number.to_le_bytes());
    crc32c_append(crc, payload)
}

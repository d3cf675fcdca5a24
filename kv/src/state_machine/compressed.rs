//! Commands whose large values are compressed, from cluster version 4 on.
//!
//! The member that receives a command compresses its values. The zstd frames travel beside the command, in which these values are
//! empty: to the leader, into the log, and from there into the value files. Applying decompresses them, so hashes, comparisons and
//! reads have the original bytes.
//!
//! ```text
//! [ copies ]  9  length: varint  { put: varint  value_length: varint  crc32c: u32  length: varint  frame }*  command
//! ```
//!
//! Puts and updates are numbered from 0 in the order of the command's encoding. The numbers of the frames rise. If anything is wrong
//! with a frame, every member refuses the command. The reasons are in `docs/adr/0031-compress-once.md`.

use bytes::Bytes;

use super::reader::KvReader;
use crate::command::{
    Command, CommandBody, DecodeError, FORMAT_COMPRESSED, FORMAT_WITH_COPIES, Operation, Put, Txn,
    TxnOperation, Update,
};
use crate::store::row::{CHECKSUM_BYTES, value_checksum};
use crate::store::values::record;
use crate::store::varint;
use crate::version::ClusterVersion;

/// The compressed values of one command have at most this size together. Further ones stay as they are.
const ORIGINAL_BYTES_MAX: usize = 16 << 20;

/// The frames of a command, encoded. They may come from a peer, so they may be invalid.
#[derive(Clone, Debug, Default)]
pub(crate) struct Compressed(Bytes);

/// The frames do not belong to their command, or do not give the values that they describe.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("a compressed value of the command is invalid")]
pub(crate) struct InvalidFrame;

struct Frame<'a> {
    put: u64,
    value_bytes: u32,
    checksum: [u8; CHECKSUM_BYTES],
    bytes: &'a [u8],
}

impl<'a> Frame<'a> {
    fn take(rest: &mut &'a [u8]) -> Option<Self> {
        let (put, value_bytes) = (varint::take(rest)?, varint::take_u32(rest)?);
        let (checksum, after) = rest.split_first_chunk()?;
        *rest = after;
        Some(Self { put, value_bytes, checksum: *checksum, bytes: varint::take_bytes(rest)? })
    }

    /// A frame that is not shorter than its value would be taken for the value in a file.
    fn value(&self) -> Option<Bytes> {
        let frame = Some(self.bytes).filter(|bytes| bytes.len() < self.value_bytes as usize)?;
        let value = record::decompress(frame, self.value_bytes as usize)?;
        (value_checksum(&value) == self.checksum).then_some(value)
    }
}

/// The decompressed values of a command, each with its frame.
#[derive(Default)]
pub(super) struct Frames(Vec<(Bytes, Bytes)>);

impl Frames {
    /// The frame of a value of the command. A row shares its value's memory with the put that wrote it.
    pub(super) fn of(&self, value: &[u8]) -> Option<Bytes> {
        let is_same = |own: &[u8]| std::ptr::eq(own, value) || raft::mutant!("frame-misplaced");
        self.0.iter().find(|(own, _)| is_same(own)).map(|(_, frame)| frame.clone())
    }
}

impl KvReader {
    /// Takes the large values out of an operation, if they can be compressed and the cluster version allows it.
    pub(crate) fn compress(&self, operation: &mut Operation) -> Compressed {
        let is_allowed = || {
            self.cluster_version() >= ClusterVersion::V4
                || (raft::mutant!("compressed-early") && self.mark().supported() >= ClusterVersion::V4)
        };
        let value_bytes_min = self.value_bytes_min;
        let mut has_large = false;
        visit_puts(operation, &mut |put| has_large |= put.value.len() >= value_bytes_min);
        if has_large && is_allowed() {
            Compressed::take(operation, value_bytes_min)
        } else {
            Compressed::default()
        }
    }
}

impl From<Bytes> for Compressed {
    fn from(encoded: Bytes) -> Self {
        Self(encoded)
    }
}

impl Compressed {
    /// Compresses the values of at least this length, and leaves them empty in the operation.
    pub(crate) fn take(operation: &mut Operation, value_bytes_min: usize) -> Self {
        let (mut encoded, mut number, mut bytes_left) = (Vec::new(), 0, ORIGINAL_BYTES_MAX);
        visit_puts(operation, &mut |put| {
            if (value_bytes_min..=bytes_left).contains(&put.value.len())
                && let Some(frame) = record::compress(&put.value)
            {
                let value = std::mem::take(&mut put.value);
                bytes_left -= value.len();
                varint::push(&mut encoded, number);
                varint::push(&mut encoded, value.len() as u64);
                encoded.extend(value_checksum(&value));
                varint::push_bytes(&mut encoded, &frame);
            }
            number += 1;
        });
        Self(encoded.into())
    }

    pub(crate) const fn encoded(&self) -> &Bytes {
        &self.0
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The size that the values claim to have.
    pub(crate) fn original_bytes(&self) -> usize {
        original_bytes(&self.0)
    }

    /// The payload of an entry with these frames and an encoded command.
    pub(crate) fn with(&self, command: Bytes) -> Bytes {
        if self.is_empty() {
            return command;
        }
        let mut payload = Vec::with_capacity(self.0.len() + command.len() + size_of::<u64>());
        payload.push(FORMAT_COMPRESSED);
        varint::push_bytes(&mut payload, &self.0);
        payload.extend_from_slice(&command);
        payload.into()
    }

    /// Puts the values back into their command. After an error, the command must not be carried out.
    pub(super) fn restore(&self, body: &mut CommandBody) -> Result<Frames, InvalidFrame> {
        let mut frames = Frames::default();
        if self.is_empty() {
            return Ok(frames);
        }
        let CommandBody::Operate { operation, .. } = body else { return Err(InvalidFrame) };
        if self.original_bytes() > ORIGINAL_BYTES_MAX {
            return Err(InvalidFrame);
        }
        let (mut rest, mut number) = (&self.0[..], 0);
        visit_puts(operation, &mut |put| {
            let mut after = rest;
            if let Some(frame) = Frame::take(&mut after).filter(|it| it.put == number && put.value.is_empty())
                && let Some(value) = frame.value()
            {
                raft::sometimes!("apply/decompressed");
                frames.0.push((value.clone(), self.0.slice_ref(frame.bytes)));
                (put.value, rest) = (value, after);
            }
            number += 1;
        });
        if rest.is_empty() || raft::mutant!("invalid-frame-applied") { Ok(frames) } else { Err(InvalidFrame) }
    }
}

fn original_bytes(mut encoded: &[u8]) -> usize {
    let frames = std::iter::from_fn(|| Frame::take(&mut encoded));
    frames.fold(0, |sum, frame| sum.saturating_add(frame.value_bytes as usize))
}

fn visit_puts(operation: &mut Operation, visit: &mut impl FnMut(&mut Put)) {
    fn of_txn(txn: &mut Txn, visit: &mut impl FnMut(&mut Put)) {
        for step in txn.success.iter_mut().chain(&mut txn.failure) {
            match step {
                TxnOperation::Put(put) | TxnOperation::Update(Update { put, .. }) => visit(put),
                TxnOperation::Txn(nested) => of_txn(nested, visit),
                TxnOperation::DeleteRange(_) | TxnOperation::Range(_) => {}
            }
        }
    }
    match operation {
        Operation::Put(put) | Operation::Update(Update { put, .. }) => visit(put),
        Operation::Txn(txn) => of_txn(txn, visit),
        _ => {}
    }
}

/// The encoded frames in the payload of an entry, and the command after them.
fn split(payload: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut rest = payload;
    if let Some(copies) = payload.strip_prefix(&[FORMAT_WITH_COPIES]) {
        rest = copies;
        varint::take_bytes(&mut rest)?;
    }
    rest = rest.strip_prefix(&[FORMAT_COMPRESSED])?;
    Some((varint::take_bytes(&mut rest)?, rest))
}

/// How much memory the values of an entry take when they are decompressed.
pub(super) fn expansion_bytes(payload: &[u8]) -> u64 {
    split(payload).map_or(0, |(frames, _)| original_bytes(frames).min(ORIGINAL_BYTES_MAX) as u64)
}

/// Decodes the payload of an entry, and leaves its compressed values empty.
pub(crate) fn decode(payload: &Bytes) -> Result<(Command, Compressed), DecodeError> {
    match split(payload) {
        Some((frames, command)) => Ok((Command::decode(command)?, Compressed(payload.slice_ref(frames)))),
        None => Ok((Command::decode(payload)?, Compressed::default())),
    }
}

/// The command in the payload of an entry, with all its values. `None` if there is none, or if a value is invalid.
#[must_use]
pub fn command_of(payload: &Bytes) -> Option<Command> {
    let (mut command, compressed) = decode(payload).ok()?;
    compressed.restore(&mut command.body).ok().map(|_| command)
}

#[cfg(test)]
mod tests;

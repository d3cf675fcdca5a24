//! Reads a snapshot, as state or frame by frame for a transfer.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf, Bytes};

use super::error::{Context, read_at};
use super::format::{FOOTER_BYTES, FRAME_HEAD_BYTES, Fault, Frame, Sequence, payload_bytes};
use super::linked::{LinkedPart, link_path};
use super::{DamageFlag, SnapshotError};
use crate::core::SnapshotMeta;
use crate::disk::{self, File};

/// Reads and verifies a snapshot frame by frame, without changing the bytes.
///
/// The file stays readable even if a newer snapshot replaces it.
pub struct ChunkReader {
    file: Box<dyn File>,
    /// Shared with the [`SnapshotFile`](super::SnapshotFile), which keeps the file.
    path: Arc<Path>,
    cluster: u128,
    at: u64,
    sequence: Sequence,
    damage: DamageFlag,
}

impl ChunkReader {
    pub(super) fn new(file: Box<dyn File>, path: Arc<Path>, cluster: u128, damage: DamageFlag) -> Self {
        Self { file, path, cluster, at: 0, sequence: Sequence::new(cluster), damage }
    }

    /// For a file that [passes on](super::linked::DamagedLinks) the damage of its links. Its other pieces have checksums of their own.
    pub(super) fn ignoring_totals(mut self) -> Self {
        self.sequence.ignore_totals();
        self
    }

    /// Reads the state instead of the frames. Must be called first, and reads the header.
    ///
    /// # Errors
    /// The header is damaged, or the disk failed.
    pub fn into_state(mut self) -> Result<SnapshotReader, SnapshotError> {
        assert_eq!(self.at, 0, "into_state must be called first");
        self.header()?;
        Ok(SnapshotReader::new(self))
    }

    /// The next frame, from the header to the footer; `None` after that.
    ///
    /// # Errors
    /// The file is truncated or damaged, or the disk failed.
    pub fn next_chunk(&mut self) -> Result<Option<Bytes>, SnapshotError> {
        Ok(self.next_frame()?.map(|(_, bytes)| bytes))
    }

    /// Skips the first `frames` frames, and reads only the header of them. Must be called first. Later frames are
    /// verified one by one, but not the state as a whole: the receiver, which has the skipped frames, does that.
    ///
    /// # Errors
    /// The header is damaged, there are fewer frames, or the disk failed.
    pub fn skip(&mut self, frames: u64) -> Result<(), SnapshotError> {
        assert_eq!(self.at, 0, "skip must be called first");
        let Some(behind_header) = frames.checked_sub(1) else { return Ok(()) };
        self.header()?;
        let (data, full, footer_at) = self.measure()?;
        let bytes = footer_at + FOOTER_BYTES as u64;
        self.at = match behind_header {
            n if n <= data => (self.at + n * full).min(footer_at),
            n if n == data + 1 => bytes,
            _ => {
                return Err(SnapshotError::in_file(
                    Fault::Damaged("it has fewer frames"),
                    &self.path,
                    bytes,
                    0,
                ));
            }
        };
        self.sequence.skip(behind_header, behind_header > data);
        Ok(())
    }

    /// The number of frames. Must be called first, and reads the header.
    ///
    /// # Errors
    /// The header is damaged, or the disk failed.
    pub fn count(&mut self) -> Result<u64, SnapshotError> {
        assert_eq!(self.at, 0, "count must be called first");
        self.header()?;
        let (data, ..) = self.measure()?;
        Ok(data + 2)
    }

    /// The number of data frames after the header, the length of all but the last, and the offset of the footer.
    fn measure(&self) -> Result<(u64, u64, u64), SnapshotError> {
        self.read_layout().inspect_err(|error| self.damage.note(error))
    }

    fn read_layout(&self) -> Result<(u64, u64, u64), SnapshotError> {
        let bytes = self.file.len().during("get the length of", &self.path)?;
        let footer_at = bytes.saturating_sub(FOOTER_BYTES as u64);
        // The node that wrote the snapshot chose the size of its chunks, so the first one tells it.
        let mut head = [0; FRAME_HEAD_BYTES];
        read_at(&*self.file, &self.path, &mut head, self.at)?;
        let wrong = |fault| SnapshotError::in_file(fault, &self.path, self.at, self.cluster);
        let full = (FRAME_HEAD_BYTES + payload_bytes(&head).map_err(wrong)?) as u64;
        Ok((footer_at.saturating_sub(self.at).div_ceil(full), full, footer_at))
    }

    pub(super) fn next_frame(&mut self) -> Result<Option<(Frame, Bytes)>, SnapshotError> {
        self.read_frame().inspect_err(|error| self.damage.note(error))
    }

    fn read_frame(&mut self) -> Result<Option<(Frame, Bytes)>, SnapshotError> {
        let mut frame = vec![0; FRAME_HEAD_BYTES];
        let read = read_at(&*self.file, &self.path, &mut frame, self.at)?;
        if read == 0 && self.sequence.is_complete() {
            return Ok(None);
        }
        let wrong = |fault| SnapshotError::in_file(fault, &self.path, self.at, self.cluster);
        frame.truncate(read);
        if let Some(head) = frame.first_chunk::<FRAME_HEAD_BYTES>() {
            let payload = payload_bytes(head).map_err(wrong)?;
            disk::resize(&mut frame, FRAME_HEAD_BYTES + payload);
            let rest = frame.get_mut(FRAME_HEAD_BYTES..).unwrap_or_default();
            let at = self.at + FRAME_HEAD_BYTES as u64;
            let read = read_at(&*self.file, &self.path, rest, at)?;
            frame.truncate(FRAME_HEAD_BYTES + read);
        }
        let kind = self.sequence.take(&frame).map_err(wrong)?;
        self.at += frame.len() as u64;
        Ok(Some((kind, frame.into())))
    }

    /// Reads the header, which must be the next frame.
    pub(super) fn header(&mut self) -> Result<SnapshotMeta, SnapshotError> {
        match self.next_frame()? {
            Some((Frame::Header(meta), _)) => Ok(meta),
            // `Sequence` accepts nothing else as the first frame.
            other => panic!("a snapshot begins with {other:?}"),
        }
    }
}

/// Reads the state in a snapshot, and verifies each frame before returning any of it.
///
/// Reports the end only after the footer has confirmed that the state is complete. Errors contain a [`SnapshotError`].
pub struct SnapshotReader {
    chunks: ChunkReader,
    chunk: Bytes,
    /// How much of the state was read.
    read_bytes: u64,
    /// The linked files, by their end in the state and their length.
    files: BTreeMap<(u64, u64), PathBuf>,
}

impl SnapshotReader {
    /// Continues after the header has been read.
    pub(super) fn new(chunks: ChunkReader) -> Self {
        Self { chunks, chunk: Bytes::new(), read_bytes: 0, files: BTreeMap::new() }
    }

    /// Makes the linked files of the snapshot at `path` known.
    pub(super) fn with_links(self, path: &Path, parts: &[LinkedPart]) -> Self {
        Self {
            files: parts.iter().map(|part| ((part.end, part.bytes), link_path(path, part.link))).collect(),
            ..self
        }
    }

    /// How much of the state was read.
    #[must_use]
    pub const fn read_bytes(&self) -> u64 {
        self.read_bytes
    }

    /// The file that consists of the last `bytes` that were read, if the snapshot links one. It is durable and never changes,
    /// so a store can link it instead of writing a copy.
    #[must_use]
    pub fn linked_file(&self, bytes: u64) -> Option<&Path> {
        self.files.get(&(self.read_bytes, bytes)).map(PathBuf::as_path)
    }

    pub(super) fn into_chunks(self) -> ChunkReader {
        self.chunks
    }
}

impl io::Read for SnapshotReader {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() && !buf.is_empty() {
            match self.chunks.next_frame()? {
                Some((Frame::Data, mut bytes)) => {
                    bytes.advance(FRAME_HEAD_BYTES);
                    self.chunk = bytes;
                }
                Some((Frame::Header(_) | Frame::Footer, _)) => {}
                None => return Ok(0),
            }
        }
        let n = buf.len().min(self.chunk.len());
        let taken = self.chunk.split_to(n);
        if let Some(buf) = buf.get_mut(..n) {
            buf.copy_from_slice(&taken);
        }
        self.read_bytes += n as u64;
        Ok(n)
    }
}

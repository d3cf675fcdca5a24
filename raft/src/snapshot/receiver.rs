//! Writes a snapshot from the frames of a transfer, and knows how much disk space that takes.
//!
//! By default the frames are stored as they are. A state machine whose snapshots link files supplies an [`Import`] instead.

use std::io;
use std::sync::Arc;

use super::format::{FRAME_HEAD_BYTES, Frame, Sequence};
use super::writer::Staged;
use super::{Folder, SnapshotError, SnapshotFile, SnapshotWriter, store_bytes};
use crate::core::SnapshotMeta;

/// Turns the state that another member sends into a snapshot of this one, while it arrives.
///
/// It can [link](SnapshotWriter::link) files that are on this disk already, and [write](SnapshotWriter::write_file) the others so
/// that the store can link them. The snapshot then needs space only for what is new. It must load to the same state.
pub trait Import: Send + Sync {
    /// Takes the next bytes of the state. They may end anywhere.
    ///
    /// # Errors
    /// The writer failed, or the state is invalid. The transfer then starts again.
    fn write(&mut self, state: &[u8], out: &mut SnapshotWriter) -> io::Result<()>;

    /// The state is complete.
    ///
    /// # Errors
    /// As for [`write`](Self::write).
    fn finish(&mut self, out: &mut SnapshotWriter) -> io::Result<()>;

    /// The least that remains to be written if `unread_bytes` of the state are still to come.
    fn unwritten_bytes(&self, unread_bytes: u64) -> u64;
}

/// Begins an [`Import`]. Called on a worker, while the state machine runs.
pub type Importer = Arc<dyn Fn() -> Box<dyn Import> + Send + Sync>;

/// How a transfer is going to be stored. Nothing is written for it yet.
pub(crate) struct Reception {
    pub(super) import: Option<Box<dyn Import>>,
    /// The announced length.
    pub(super) bytes: u64,
    /// The size of the snapshot that it replaces, without links. That is free again before the load.
    pub(super) replaced_bytes: u64,
}

impl Reception {
    /// The least disk space that receiving and loading take.
    pub(crate) fn needed_bytes(&self) -> u64 {
        self.bytes_left(0, 0)
    }

    /// What is still needed when this much has arrived, and this much is in the snapshot's own file.
    fn bytes_left(&self, received: u64, written: u64) -> u64 {
        let unread = self.bytes.saturating_sub(received);
        match &self.import {
            Some(import) => {
                let for_load = store_bytes(written).saturating_sub(self.replaced_bytes);
                import.unwritten_bytes(unread).saturating_add(for_load)
            }
            None => unread.saturating_add(self.bytes),
        }
    }
}

enum Output {
    Frames(Staged),
    Imported(SnapshotWriter),
}

/// Writes the frames of a transfer, and verifies each one first. Without a [`commit`](Self::commit), nothing remains
/// when it is dropped.
pub struct SnapshotReceiver {
    reception: Reception,
    output: Output,
    meta: SnapshotMeta,
    sequence: Sequence,
    frames: u64,
    received_bytes: u64,
    has_failed: bool,
}

impl SnapshotReceiver {
    pub(super) fn new(staged: Staged, reception: Reception) -> Result<Self, SnapshotError> {
        let (meta, sequence) = (staged.meta.clone(), Sequence::new(staged.folder.cluster));
        let output = match reception.import {
            Some(_) => Output::Imported(SnapshotWriter::new(staged)?),
            None => Output::Frames(staged),
        };
        Ok(Self { reception, output, meta, sequence, frames: 0, received_bytes: 0, has_failed: false })
    }

    /// Verifies and writes the next frame.
    ///
    /// # Errors
    /// It is not the next frame of the announced snapshot, or the disk failed. The transfer cannot continue after that.
    pub fn chunk(&mut self, frame: &[u8]) -> Result<(), SnapshotError> {
        if self.has_failed {
            return Err(self.incomplete());
        }
        self.take(frame).inspect_err(|_| self.has_failed = true)?;
        self.frames += 1;
        self.received_bytes += frame.len() as u64;
        Ok(())
    }

    fn take(&mut self, frame: &[u8]) -> Result<(), SnapshotError> {
        let number = self.frames;
        let invalid = |reason| SnapshotError::BadTransfer { frame: number, reason };
        let kind = self.sequence.take(frame).map_err(|fault| SnapshotError::in_transfer(fault, number))?;
        if let Frame::Header(meta) = &kind
            && *meta != self.meta
        {
            let (found, announced) = (meta.last, self.meta.last);
            return Err(invalid(format!("it belongs to snapshot {found}, but {announced} was announced")));
        }
        let imported = match (&mut self.output, &mut self.reception.import, kind) {
            (Output::Frames(staged), ..) => return staged.append(frame),
            (Output::Imported(out), Some(import), Frame::Data) => {
                import.write(frame.get(FRAME_HEAD_BYTES..).unwrap_or_default(), out)
            }
            (Output::Imported(out), Some(import), Frame::Footer) => import.finish(out),
            (Output::Imported(_), ..) => Ok(()),
        };
        imported.map_err(|error| error.downcast().unwrap_or_else(|error| invalid(error.to_string())))
    }

    fn incomplete(&self) -> SnapshotError {
        SnapshotError::Incomplete { meta: self.meta.last }
    }

    /// The number of frames written.
    #[must_use]
    pub const fn frames(&self) -> u64 {
        self.frames
    }

    /// Whether the transfer can continue: no call has failed.
    #[must_use]
    pub const fn is_good(&self) -> bool {
        !self.has_failed
    }

    /// Whether the last frame has arrived.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.sequence.is_complete()
    }

    /// The disk space that the transfer has taken so far.
    pub(crate) fn used_bytes(&self) -> u64 {
        match &self.output {
            Output::Frames(staged) => staged.written,
            Output::Imported(writer) => writer.used_bytes(),
        }
    }

    /// The least disk space that receiving and loading take in all. It is more exact with each frame.
    pub(crate) fn needed_bytes(&self) -> u64 {
        let written = match &self.output {
            Output::Frames(staged) => staged.written,
            Output::Imported(writer) => writer.written(),
        };
        self.used_bytes().saturating_add(self.reception.bytes_left(self.received_bytes, written))
    }

    /// Like [`SnapshotWriter::commit`].
    ///
    /// # Errors
    /// The transfer is incomplete or had failed, or the disk failed.
    pub fn commit(self) -> Result<SnapshotFile, SnapshotError> {
        if self.has_failed || !self.sequence.is_complete() {
            return Err(self.incomplete());
        }
        match self.output {
            Output::Frames(staged) => Folder::commit(staged, self.received_bytes, self.sequence.state_crc()),
            Output::Imported(writer) => writer.commit(),
        }
    }
}

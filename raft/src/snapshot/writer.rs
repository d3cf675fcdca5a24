//! Writes a snapshot, from state or from the frames of a transfer.
//!
//! Both use a temporary file, which is renamed when it is complete and durable.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::error::Context;
use super::format::{FRAME_HEAD_BYTES, Frame, Sequence};
use super::linked::{self, Manifest, Piece};
use super::links::Link;
use super::{Folder, SnapshotError, SnapshotFile};
use crate::core::SnapshotMeta;
use crate::disk::{File, OpenMode};

/// A snapshot is synced as it grows. A single large sync at the end would delay all other writes to the disk.
const SYNC_EVERY: u64 = 2 << 20;

/// A temporary file, removed when dropped unless it was committed.
pub(super) struct Staged {
    pub(super) folder: Arc<Folder>,
    pub(super) path: PathBuf,
    pub(super) file: Box<dyn File>,
    pub(super) meta: SnapshotMeta,
    pub(super) written: u64,
    /// The links that the file refers to.
    pub(super) links: Vec<Link>,
    synced: u64,
    pub(super) committed: bool,
    /// A call failed, so the content of the file is unknown.
    failed: bool,
}

impl Staged {
    pub(super) fn new(folder: Arc<Folder>, path: PathBuf, file: Box<dyn File>, meta: SnapshotMeta) -> Self {
        Self {
            folder,
            path,
            file,
            meta,
            written: 0,
            links: Vec::new(),
            synced: 0,
            committed: false,
            failed: false,
        }
    }

    fn append(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        self.usable()?;
        let result = self.write(bytes);
        self.failed = result.is_err();
        result
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        self.file.write_at(bytes, self.written).during("write", &self.path)?;
        self.written += bytes.len() as u64;
        if self.written - self.synced >= crate::drawn!(SYNC_EVERY, 300) {
            self.file.sync_data().during("sync", &self.path)?;
            self.synced = self.written;
        }
        Ok(())
    }

    fn usable(&self) -> Result<(), SnapshotError> {
        if self.failed { Err(SnapshotError::Incomplete { meta: self.meta.last }) } else { Ok(()) }
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        if !self.committed {
            // If this fails, the next start removes the file.
            let _ = self.folder.disk.remove_file(&self.path);
        }
    }
}

/// Writes state to a snapshot. Without a [`commit`](Self::commit), nothing remains when it is dropped.
pub struct SnapshotWriter {
    staged: Staged,
    sequence: Sequence,
    /// Space for a frame's head, then the state collected for the frame.
    frame: Vec<u8>,
    header_bytes: u64,
    /// The state so far.
    pieces: Vec<Piece>,
}

impl SnapshotWriter {
    pub(super) fn new(mut staged: Staged) -> Result<Self, SnapshotError> {
        let mut sequence = Sequence::new(staged.folder.cluster);
        staged.append(&sequence.header(&staged.meta))?;
        let (frame, header_bytes) = (vec![0; FRAME_HEAD_BYTES], staged.written);
        Ok(Self { staged, sequence, frame, header_bytes, pieces: Vec::new() })
    }

    fn end_frame(&mut self) -> Result<(), SnapshotError> {
        let Some(state @ [_, ..]) = self.frame.get(FRAME_HEAD_BYTES..) else { return Ok(()) };
        let offset = self.staged.written + FRAME_HEAD_BYTES as u64;
        self.pieces.push(Piece { link: None, offset, bytes: state.len() as u64, crc: crc32c::crc32c(state) });
        self.sequence.data(&mut self.frame);
        self.staged.append(&self.frame)?;
        self.frame.truncate(FRAME_HEAD_BYTES);
        Ok(())
    }

    /// Continues the state with the content of a file, through a hard link instead of a copy. The file must be durable, and
    /// have this length and CRC32C. While the node runs, its path must never name other content.
    ///
    /// # Errors
    /// The file is missing or [damaged](SnapshotError::is_damage), or the disk failed. The snapshot cannot be committed then.
    pub fn link(&mut self, path: &Path, bytes: u64, crc: u32) -> Result<(), SnapshotError> {
        self.end_frame()?;
        let link = self.staged.folder.links.add(path, bytes, crc, self.replaces_damaged());
        let link = link.inspect_err(|_| self.staged.failed = true)?;
        self.pieces.push(Piece { link: Some(*link), offset: 0, bytes, crc });
        self.sequence.count_linked(bytes, crc);
        self.staged.links.push(link);
        Ok(())
    }

    /// Continues the state with that of the snapshot at `path`. The files that it links are linked, not copied.
    pub(crate) fn append_state_of(&mut self, path: &Path) -> io::Result<()> {
        let disk = Arc::clone(&self.staged.folder.disk);
        let Some(pieces) = linked::pieces(&disk, path)? else {
            return io::copy(&mut super::open_backup(&disk, path)?.1, self).map(drop);
        };
        let own = disk.open(path, OpenMode::Read)?;
        for piece in pieces {
            match piece.link {
                Some(_) => self.link(&piece.path(path), piece.bytes, piece.crc)?,
                None => io::Write::write_all(self, &piece.read(&*own, path)?)?,
            }
        }
        Ok(())
    }

    /// Whether the newest snapshot is damaged. The damage may be in a linked file, which the store then has too.
    #[must_use]
    pub fn replaces_damaged(&self) -> bool {
        self.staged.folder.is_damaged()
    }

    /// How many bytes are in the file so far.
    pub(crate) const fn written(&self) -> u64 {
        self.staged.written
    }

    /// Completes the snapshot, makes it durable, and removes older ones. Returns the newest snapshot: this one, unless
    /// a newer one was committed meanwhile.
    ///
    /// # Errors
    /// A linked file is missing, or the disk failed, now or before. The newest snapshot is then the same as before.
    pub fn commit(mut self) -> Result<SnapshotFile, SnapshotError> {
        self.end_frame()?;
        let Self { mut staged, mut sequence, header_bytes, pieces, .. } = self;
        let bytes = if staged.links.is_empty() {
            staged.append(&sequence.footer())?;
            staged.written
        } else {
            let chunk_bytes = staged.folder.chunk_bytes as u64;
            let manifest = Manifest { header_bytes, chunk_bytes, totals: sequence.totals(), pieces };
            staged.append(&manifest.encode())?;
            staged.folder.links.sync()?;
            for piece in &manifest.pieces {
                piece.link.map_or(Ok(()), |number| staged.folder.links.check(number, piece.bytes))?;
            }
            manifest.bytes()
        };
        Folder::commit(staged, bytes, sequence.state_crc())
    }
}

impl io::Write for SnapshotWriter {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let free = FRAME_HEAD_BYTES + self.staged.folder.chunk_bytes - self.frame.len();
        let taken = data.get(..free).unwrap_or(data);
        self.frame.extend_from_slice(taken);
        if taken.len() == free {
            self.end_frame()?;
        }
        Ok(taken.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes the frames of a transfer, and verifies each one first. Without a [`commit`](Self::commit), nothing remains
/// when it is dropped.
pub struct SnapshotReceiver {
    staged: Staged,
    sequence: Sequence,
    frames: u64,
}

impl SnapshotReceiver {
    pub(super) fn new(staged: Staged) -> Self {
        let sequence = Sequence::new(staged.folder.cluster);
        Self { staged, sequence, frames: 0 }
    }

    /// Verifies and writes the next frame.
    ///
    /// # Errors
    /// It is not the next frame of the announced snapshot, or the disk failed. The transfer cannot continue after that.
    pub fn chunk(&mut self, frame: &[u8]) -> Result<(), SnapshotError> {
        self.staged.usable()?;
        let number = self.frames;
        match self.sequence.take(frame) {
            Ok(Frame::Header(meta)) if meta != self.staged.meta => {
                self.staged.failed = true;
                let (found, announced) = (meta.last, self.staged.meta.last);
                let reason = format!("it belongs to snapshot {found}, but {announced} was announced");
                Err(SnapshotError::BadTransfer { frame: number, reason })
            }
            Ok(_) => {
                self.staged.append(frame)?;
                self.frames += 1;
                Ok(())
            }
            Err(fault) => {
                self.staged.failed = true;
                Err(SnapshotError::in_transfer(fault, number))
            }
        }
    }

    /// The number of frames written.
    #[must_use]
    pub const fn frames(&self) -> u64 {
        self.frames
    }

    /// Whether the transfer can continue: no call has failed.
    #[must_use]
    pub const fn is_good(&self) -> bool {
        !self.staged.failed
    }

    /// Whether the last frame has arrived.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.sequence.is_complete()
    }

    /// Like [`SnapshotWriter::commit`].
    ///
    /// # Errors
    /// The transfer is incomplete or had failed, or the disk failed.
    pub fn commit(self) -> Result<SnapshotFile, SnapshotError> {
        self.staged.usable()?;
        if !self.sequence.is_complete() {
            return Err(SnapshotError::Incomplete { meta: self.staged.meta.last });
        }
        let bytes = self.staged.written;
        Folder::commit(self.staged, bytes, self.sequence.state_crc())
    }
}

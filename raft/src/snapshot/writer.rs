//! Writes a snapshot to a temporary file, which is renamed when it is complete and durable.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::error::Context;
use super::format::{FRAME_HEAD_BYTES, Sequence};
use super::linked::{self, Manifest, Piece};
use super::links::Link;
use super::{Folder, SYNC_EVERY, SnapshotError, SnapshotFile};
use crate::core::SnapshotMeta;
use crate::disk::remove::{self, Replacement};
use crate::disk::{File, OpenMode};

/// A temporary file, removed when dropped unless it was committed.
pub(super) struct Staged {
    pub(super) folder: Arc<Folder>,
    pub(super) path: PathBuf,
    pub(super) file: Box<dyn File>,
    pub(super) meta: SnapshotMeta,
    pub(super) written: u64,
    /// The links that the file refers to.
    pub(super) links: Vec<Link>,
    /// Their size.
    pub(super) linked_bytes: u64,
    /// See [`SnapshotWriter::set_estimate`].
    pub(super) estimate: Option<u64>,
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
            linked_bytes: 0,
            estimate: None,
            synced: 0,
            committed: false,
            failed: false,
        }
    }

    pub(super) fn append(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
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
            let _ = remove::file(&*self.folder.disk, &self.path, Replacement::Source);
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
    /// The size of the linked files that this writer has created.
    created_bytes: u64,
}

impl SnapshotWriter {
    pub(super) fn new(mut staged: Staged) -> Result<Self, SnapshotError> {
        let mut sequence = Sequence::new(staged.folder.cluster);
        staged.append(&sequence.header(&staged.meta))?;
        let (frame, header_bytes) = (vec![0; FRAME_HEAD_BYTES], staged.written);
        Ok(Self { staged, sequence, frame, header_bytes, pieces: Vec::new(), created_bytes: 0 })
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
        self.add_link(link, bytes, crc)
    }

    /// Continues the state with `content`, in a file of its own. The store can then link that file when it loads the snapshot
    /// ([`SnapshotReader::linked_file`](super::SnapshotReader::linked_file)).
    ///
    /// # Errors
    /// The disk failed. The snapshot cannot be committed then.
    pub fn write_file(&mut self, content: &[u8]) -> Result<(), SnapshotError> {
        self.end_frame()?;
        self.created_bytes += content.len() as u64;
        let link = self.staged.folder.links.create(content);
        self.add_link(link, content.len() as u64, crc32c::crc32c(content))
    }

    fn add_link(
        &mut self,
        link: Result<Link, SnapshotError>,
        bytes: u64,
        crc: u32,
    ) -> Result<(), SnapshotError> {
        let link = link.inspect_err(|_| self.staged.failed = true)?;
        self.pieces.push(Piece { link: Some(*link), offset: 0, bytes, crc });
        self.sequence.count_linked(bytes, crc);
        self.staged.links.push(link);
        self.staged.linked_bytes += bytes;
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

    /// The disk space that the snapshot has taken so far.
    pub(super) const fn used_bytes(&self) -> u64 {
        self.staged.written + self.created_bytes
    }

    /// Records the size of the state, as the state machine estimates it. Such a snapshot also replaces one of the same entry,
    /// unless that is in use: the store may have removed compacted data in between.
    pub(crate) fn set_estimate(&mut self, state_bytes: Option<u64>) {
        self.staged.estimate = state_bytes;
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

//! A scratch file for values. Format 1 is sorted by key and format 2 by revision, and the values may not fit into memory.

use std::io;
use std::path::PathBuf;

use bytes::Bytes;
use raft::disk::remove::{self, Replacement};
use raft::disk::{File, OpenMode, SharedDisk};

const BUFFER_BYTES: usize = 1 << 20;

/// The place of a value in a [`ValueFile`].
#[derive(Clone, Copy, Debug)]
pub(super) struct ValueRef {
    offset: u64,
    bytes: u32,
    pub(super) crc: u32,
}

impl ValueRef {
    pub(super) const fn len(self) -> usize {
        self.bytes as usize
    }
}

/// An append-only file that is never synced, and removed when dropped.
pub(super) struct ValueFile {
    disk: SharedDisk,
    path: PathBuf,
    file: Box<dyn File>,
    written: u64,
    /// The values after `written`.
    buffer: Vec<u8>,
}

impl ValueFile {
    /// Replaces a file that a crash has left.
    pub(super) fn create(disk: SharedDisk, path: PathBuf) -> io::Result<Self> {
        remove::file(&*disk, &path, Replacement::Source)?;
        let file = disk.open(&path, OpenMode::CreateNew)?;
        Ok(Self { disk, path, file, written: 0, buffer: Vec::new() })
    }

    pub(super) fn append(&mut self, value: &[u8]) -> io::Result<ValueRef> {
        if self.buffer.len() >= BUFFER_BYTES {
            self.file.write_at(&self.buffer, self.written)?;
            self.written += self.buffer.len() as u64;
            self.buffer.clear();
        }
        let offset = self.written + self.buffer.len() as u64;
        let bytes = u32::try_from(value.len()).map_err(io::Error::other)?;
        self.buffer.extend_from_slice(value);
        Ok(ValueRef { offset, bytes, crc: crc32c::crc32c(value) })
    }

    pub(super) fn read(&self, at: ValueRef) -> io::Result<Bytes> {
        let mut value = vec![0; at.len()];
        match at.offset.checked_sub(self.written) {
            Some(start) => {
                _ = io::Read::read(&mut self.buffer.get(start as usize..).unwrap_or_default(), &mut value)?
            }
            None => _ = self.file.read_at(&mut value, at.offset)?,
        }
        if crc32c::crc32c(&value) != at.crc {
            return Err(io::Error::other(format!(
                "checksum mismatch in {}; check the disk",
                self.path.display()
            )));
        }
        Ok(value.into())
    }
}

impl Drop for ValueFile {
    fn drop(&mut self) {
        // If this fails, the file is removed with the other temporary files.
        let _ = remove::file(&*self.disk, &self.path, Replacement::Source);
    }
}

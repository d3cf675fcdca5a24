//! Opens a backup that an operator names, which may be packed: k3s saves zip archives, and Gardener uses gzip or zlib.
//!
//! A backup is read several times, and that of etcd out of order. So a packed one is first streamed into a temporary file. That
//! file has no name: nobody else can read its secrets, and it is gone however the process ends.

use std::fs::File;
use std::io::{self, BufReader, ErrorKind, Read, Seek, Write};
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flate2::bufread::{MultiGzDecoder, ZlibDecoder};
use raft::disk::remove::{self, Replacement};
use raft::disk::{self, DirLock, Disk, OpenMode, RealDisk, SharedDisk};
use zip::ZipArchive;
use zip::result::ZipError;
use zstd::zstd_safe::zstd_sys::ZSTD_ErrorCode;

use super::part::directory;
use crate::failure::Failure;

/// Enough to recognise each format.
const HEAD_BYTES: u64 = 512;
const CHUNK_BYTES: usize = 1 << 20;
/// Unpacking leaves a tenth of the free space, but at most this, because a member may run on the same disk.
const RESERVE_BYTES_MAX: u64 = 1 << 30;
/// The largest window of `zstd --long`. By default, the decoder refuses those above 128 MiB.
const ZSTD_WINDOW_LOG_MAX: u32 = if usize::BITS < 64 { 30 } else { 31 };

/// A backup of raftkv or etcd that is ready to be read.
pub(crate) struct BackupFile {
    /// Has the unpacked backup at `path`.
    pub(crate) disk: SharedDisk,
    pub(crate) path: PathBuf,
}

/// Why a backup cannot be opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OpenError {
    #[error("{}: {source}; check the path", .path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("{} is a directory; give the file of a backup", .path.display())]
    Directory { path: PathBuf },
    #[error("{} is a pipe, but a backup is read several times; save it to a file first", .path.display())]
    Pipe { path: PathBuf },
    #[error("{} is packed with {packing}, and is damaged or incomplete: {source}", .path.display())]
    Damaged { path: PathBuf, packing: &'static str, source: io::Error },
    #[error("{} is packed with {packing}, {why}", .path.display())]
    Unusable { path: PathBuf, packing: &'static str, why: String },
    #[error("cannot unpack {} in {}: {source}; set TMPDIR to a directory with enough space", .path.display(), .dir.display())]
    Scratch { path: PathBuf, dir: PathBuf, source: io::Error },
}

impl From<OpenError> for Failure {
    fn from(error: OpenError) -> Self {
        Self::NotDone(error.to_string())
    }
}

/// Whether these are the first bytes of a backup: the magic number of bbolt, or that of a snapshot's first frame.
fn is_backup(head: &[u8]) -> bool {
    let has = |at: usize, magic: &[u8]| head.get(at..).is_some_and(|rest| rest.starts_with(magic));
    has(16, &0xED0C_DAED_u32.to_le_bytes()) || has(17, b"raftkvSN")
}

/// The name of the format in which a file with these first bytes is packed.
fn packing(head: &[u8]) -> Option<&'static str> {
    Some(match head {
        // A snapshot begins with a checksum, which can look like anything.
        _ if is_backup(head) => return None,
        [0x1f, 0x8b, 8, ..] => "gzip",
        [0x78, 0x01 | 0x5e | 0x9c | 0xda, ..] => "zlib",
        [b'P', b'K', 3, 4, ..] | [b'P', b'K', 5, 6, ..] => "zip",
        [0x28, 0xb5, 0x2f, 0xfd, ..] => "zstd",
        // A skippable frame (RFC 8878, section 3.1.2). `pzstd` begins with one.
        [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => "zstd",
        [0xfd, b'7', b'z', b'X', b'Z', ..] => "xz",
        [b'B', b'Z', b'h', ..] => "bzip2",
        [0x04, 0x22, 0x4d, 0x18, ..] => "lz4",
        _ if head.get(257..262) == Some(b"ustar") => "tar",
        _ => return None,
    })
}

/// Whether the file was packed with `zstd -D`.
fn needs_dictionary(error: &io::Error) -> bool {
    let of_zstd = error.get_ref().and_then(|inner| inner.downcast_ref::<zstd::Error>());
    of_zstd.is_some_and(|error| error.is(ZSTD_ErrorCode::ZSTD_error_dictionary_wrong))
}

fn head(from: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    from.take(HEAD_BYTES).read_to_end(&mut head).map(|_| head)
}

impl BackupFile {
    /// A file that is known not to be packed.
    pub(crate) fn plain(path: &Path) -> Self {
        Self { disk: Arc::new(RealDisk), path: path.to_owned() }
    }

    /// Opens a backup. A packed one is unpacked in `TMPDIR`, or else on the disk of `data_dir`, or else beside itself. `/tmp` comes
    /// last, because it is often in memory.
    pub(crate) fn open(path: &Path, data_dir: Option<&Path>) -> Result<Self, OpenError> {
        let unreadable = |source| OpenError::Read { path: path.to_owned(), source };
        if path.is_dir() {
            return Err(OpenError::Directory { path: path.to_owned() });
        }
        if path.metadata().is_ok_and(|it| it.file_type().is_fifo()) {
            return Err(OpenError::Pipe { path: path.to_owned() });
        }
        let mut file = File::open(path).map_err(unreadable)?;
        // The reader of backups reports what is wrong with any other file.
        let Some(packing) = head(&mut file).ok().and_then(|head| packing(&head)) else {
            return Ok(Self::plain(path));
        };
        file.rewind().map_err(unreadable)?;
        let content = Arc::new(Packed { path, packing, data_dir }.unpack(BufReader::new(file))?);
        Ok(Self { disk: Arc::new(WithUnpacked { path: path.to_owned(), content }), path: path.to_owned() })
    }

    /// Whether it has etcd's format.
    pub(crate) fn is_database(&self) -> bool {
        etcd::database::is_database(&self.disk, &self.path)
    }
}

struct Packed<'a> {
    path: &'a Path,
    packing: &'static str,
    data_dir: Option<&'a Path>,
}

impl Packed<'_> {
    fn damaged(&self, source: impl Into<io::Error>) -> OpenError {
        match source.into() {
            error if error.kind() == ErrorKind::OutOfMemory => {
                self.unusable("and there is not enough memory to unpack it; unpack it elsewhere")
            }
            error if error.kind() == ErrorKind::Unsupported || needs_dictionary(&error) => {
                self.unusable(format!("in a way that is not supported ({error}); unpack it first"))
            }
            source => OpenError::Damaged { path: self.path.to_owned(), packing: self.packing, source },
        }
    }

    fn unusable(&self, why: impl Into<String>) -> OpenError {
        OpenError::Unusable { path: self.path.to_owned(), packing: self.packing, why: why.into() }
    }

    fn unpack(&self, file: BufReader<File>) -> Result<File, OpenError> {
        match self.packing {
            "gzip" => self.copy(MultiGzDecoder::new(file)),
            "zlib" => self.copy(ZlibDecoder::new(file)),
            "zstd" => {
                let mut decoder = zstd::Decoder::with_buffer(file).map_err(|error| self.damaged(error))?;
                decoder.window_log_max(ZSTD_WINDOW_LOG_MAX).map_err(|error| self.damaged(error))?;
                self.copy(decoder)
            }
            "zip" => self.unzip(file),
            _ => Err(self.unusable("which is not supported; unpack it first")),
        }
    }

    /// Takes the one backup in an archive, whatever its name.
    fn unzip(&self, file: BufReader<File>) -> Result<File, OpenError> {
        let failed = |error| match error {
            ZipError::Io(error) => self.damaged(error),
            ZipError::InvalidArchive(_) => self.damaged(error),
            other => self.damaged(io::Error::new(ErrorKind::Unsupported, other)),
        };
        let (mut archive, mut backups) = (ZipArchive::new(file).map_err(failed)?, Vec::new());
        for number in 0..archive.len() {
            let head =
                head(&mut archive.by_index(number).map_err(failed)?).map_err(|error| self.damaged(error))?;
            backups.extend(is_backup(&head).then_some(number));
        }
        match backups[..] {
            [number] => self.copy(archive.by_index(number).map_err(failed)?),
            [] => Err(self.unusable("but holds no backup of raftkv or etcd")),
            _ => {
                Err(self
                    .unusable(format!("and holds {} backups; unpack the one that you want", backups.len())))
            }
        }
    }

    /// Reads to the end, where each format verifies its checksum.
    fn copy(&self, mut content: impl Read) -> Result<File, OpenError> {
        let mut chunk = head(&mut content).map_err(|error| self.damaged(error))?;
        if !is_backup(&chunk) {
            return Err(self.unusable(match packing(&chunk) {
                Some(inner) => format!("and its content with {inner}; unpack it first"),
                None => "but holds no backup of raftkv or etcd".to_owned(),
            }));
        }
        let (dir, created) = self.scratch();
        let failed = |source| OpenError::Scratch { path: self.path.to_owned(), dir: dir.clone(), source };
        let (mut file, free) = (created.map_err(failed)?, RealDisk.free_bytes(&dir).map_err(failed)?);
        let (bytes_max, mut written) = (free - (free / 10).min(RESERVE_BYTES_MAX), 0);
        while !chunk.is_empty() {
            written += chunk.len() as u64;
            if written > bytes_max {
                let why = format!("it needs more than the {} MiB that are available", bytes_max >> 20);
                return Err(failed(io::Error::new(ErrorKind::StorageFull, why)));
            }
            file.write_all(&chunk).map_err(failed)?;
            chunk.clear();
            content
                .by_ref()
                .take(CHUNK_BYTES as u64)
                .read_to_end(&mut chunk)
                .map_err(|error| self.damaged(error))?;
        }
        Ok(file)
    }

    /// A new temporary file, and its directory.
    fn scratch(&self) -> (PathBuf, io::Result<File>) {
        let is_chosen = std::env::var_os("TMPDIR").is_some_and(|dir| !dir.is_empty());
        let data_dir = self.data_dir.and_then(|dir| std::path::absolute(dir).ok());
        let existing = data_dir.as_deref().and_then(|dir| dir.ancestors().find(|dir| dir.is_dir()));
        for dir in existing.into_iter().chain([directory(self.path)]).filter(|_| !is_chosen) {
            if let Ok(file) = tempfile::tempfile_in(dir) {
                return (dir.to_owned(), Ok(file));
            }
        }
        (std::env::temp_dir(), tempfile::tempfile())
    }
}

/// The real disk, on which one file seems unpacked. So messages name the file that the operator knows.
struct WithUnpacked {
    path: PathBuf,
    content: Arc<File>,
}

impl Disk for WithUnpacked {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn disk::File>> {
        if path == self.path {
            Ok(Box::new(Unpacked(Arc::clone(&self.content))))
        } else {
            RealDisk.open(path, mode)
        }
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        RealDisk.create_dir_all(path)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        RealDisk.list(path)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        RealDisk.exists(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealDisk.rename(from, to)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        RealDisk.link(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        // Only a restore writes here, and all that it removes was made from the backup.
        remove::file(&RealDisk, path, Replacement::Source)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        remove::empty_dir(&RealDisk, path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        RealDisk.sync_dir(path)
    }

    fn lock_dir(&self, path: &Path) -> io::Result<DirLock> {
        RealDisk.lock_dir(path)
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        RealDisk.free_bytes(path)
    }
}

/// Can only be read.
struct Unpacked(Arc<File>);

impl disk::File for Unpacked {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let left = usize::try_from(self.len()?.saturating_sub(offset)).unwrap_or(usize::MAX);
        let bytes = buffer.len().min(left);
        self.0.read_exact_at(&mut buffer[..bytes], offset).map(|()| bytes)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn write_at(&self, _: &[u8], _: u64) -> io::Result<()> {
        Err(ErrorKind::ReadOnlyFilesystem.into())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn set_len(&self, _: u64) -> io::Result<()> {
        Err(ErrorKind::ReadOnlyFilesystem.into())
    }

    fn preallocate(&self, _: u64) -> io::Result<()> {
        Err(ErrorKind::ReadOnlyFilesystem.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_valid_form_of_zstd_is_called_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backup");
        let content = [&[0; 17][..], b"raftkvSN"].concat();
        let open = |before: &[u8], header: &[u8]| {
            let last_raw_block = [(25 << 3) | 1, 0, 0];
            let file = [before, &[0x28, 0xb5, 0x2f, 0xfd], header, &last_raw_block, &content].concat();
            std::fs::write(&path, file).unwrap();
            BackupFile::open(&path, None)
                .map(|file| file.disk.open(&path, OpenMode::Read).unwrap().len().unwrap())
        };
        let skippable_frame = [0x50, 0x2a, 0x4d, 0x18, 1, 0, 0, 0, 0];
        assert_eq!(open(&skippable_frame, &[0, 0]).unwrap(), 25);
        let window_of_256_mib = [0, 18 << 3];
        assert_eq!(open(&[], &window_of_256_mib).unwrap(), 25);
        let with_dictionary = [1, 0, 7];
        assert!(matches!(open(&[], &with_dictionary), Err(OpenError::Unusable { .. })));
    }
}

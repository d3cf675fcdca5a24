//! Reads the state in a snapshot without its linked files, which are most of a large one.

use std::io::{self, Cursor, Read};
use std::path::{Path, PathBuf};

use super::error::Context;
use super::linked::{self, Piece};
use super::{SnapshotError, SnapshotReader, open_despite_damaged_links};
use crate::disk::{File, OpenMode, SharedDisk};

/// The state in a snapshot, without the content of its [linked](super::SnapshotWriter::link) files. In place of each, one read returns no
/// bytes. [`take_link`](Self::take_link) then names the file. Errors contain a [`SnapshotError`].
pub struct OwnPart(Source);

enum Source {
    Whole(Box<SnapshotReader>),
    Pieces(Pieces),
}

struct Pieces {
    path: PathBuf,
    file: Box<dyn File>,
    rest: std::vec::IntoIter<Piece>,
    current: Cursor<Vec<u8>>,
    link: Option<PathBuf>,
}

impl OwnPart {
    /// Opens a snapshot file at any path.
    ///
    /// # Errors
    /// As for [`open_despite_damaged_links`].
    pub fn open(disk: &SharedDisk, path: &Path) -> Result<Self, SnapshotError> {
        let (_, whole) = open_despite_damaged_links(disk, path)?;
        let Some(pieces) = linked::pieces(disk, path)? else {
            return Ok(Self(Source::Whole(Box::new(whole))));
        };
        Ok(Self(Source::Pieces(Pieces {
            path: path.to_owned(),
            file: disk.open(path, OpenMode::Read).during("open", path)?,
            rest: pieces.into_iter(),
            current: Cursor::default(),
            link: None,
        })))
    }

    /// The file that was left out since the last call, if any.
    pub fn take_link(&mut self) -> Option<PathBuf> {
        match &mut self.0 {
            Source::Whole(_) => None,
            Source::Pieces(pieces) => pieces.link.take(),
        }
    }
}

impl Read for OwnPart {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let pieces = match &mut self.0 {
            Source::Whole(reader) => return reader.read(buf),
            Source::Pieces(pieces) => pieces,
        };
        loop {
            let read = pieces.current.read(buf)?;
            if read > 0 || buf.is_empty() {
                return Ok(read);
            }
            let Some(piece) = pieces.rest.next() else { return Ok(0) };
            if piece.link.is_some() {
                pieces.link = Some(piece.path(&pieces.path));
                return Ok(0);
            }
            pieces.current = Cursor::new(piece.read(&*pieces.file, &pieces.path)?);
        }
    }
}

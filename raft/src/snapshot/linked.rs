//! A snapshot whose state includes [linked](super::links) files, so that it costs no second copy of them.
//!
//! ```text
//! file      header frame, data frames with the rest of the state, manifest
//! manifest  pieces and totals (postcard) | length 4 | crc 4 | "raftkvL" | format 1
//! ```
//!
//! The manifest lists the *pieces* of the state in order, each with its checksum: the payload of one of those frames, or a whole
//! linked file. [`open`] presents them as the bytes of an ordinary snapshot. So transfers and backups need no links, and no reader
//! knows the difference.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use crc32c::crc32c;
use serde::{Deserialize, Serialize};

use super::SnapshotError;
use super::error::{Context, UNREADABLE, read_at};
use super::format::{FOOTER_BYTES, FRAME_HEAD_BYTES, Fault, Sequence, Totals};
use super::links::{Link, links_dir};
use crate::disk::{File, OpenMode, SharedDisk, is_damage, read_despite_damage};

/// An ordinary snapshot never ends with this: its state would have 2^62 bytes.
const MAGIC: &[u8; 7] = b"raftkvL";
const FORMAT: u8 = 1;
const TAIL_BYTES: usize = 4 + 4 + MAGIC.len() + 1;

/// Consecutive bytes of the state.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Piece {
    /// `None` for the snapshot's own file.
    pub(super) link: Option<u64>,
    pub(super) offset: u64,
    pub(super) bytes: u64,
    pub(super) crc: u32,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Manifest {
    pub(super) header_bytes: u64,
    /// The size of the chunks that readers get.
    pub(super) chunk_bytes: u64,
    pub(super) totals: Totals,
    pub(super) pieces: Vec<Piece>,
}

impl Manifest {
    pub(super) fn encode(&self) -> Vec<u8> {
        let Ok(body) = postcard::to_stdvec(self) else { panic!("a manifest cannot be encoded") };
        let length = u32::try_from(body.len()).unwrap_or(u32::MAX).to_le_bytes();
        let crc = crc32c(&[&body[..], &[FORMAT]].concat()).to_le_bytes();
        [&body[..], &length, &crc, MAGIC, &[FORMAT]].concat()
    }

    /// Reads the manifest of a snapshot, if it has one.
    fn read(file: &dyn File, path: &Path) -> Result<Option<Self>, SnapshotError> {
        let bytes = file.len().during("get the length of", path)?;
        let (at, mut tail) = (bytes.saturating_sub(TAIL_BYTES as u64), [0; TAIL_BYTES]);
        read_at(file, path, &mut tail, at)?;
        let [l0, l1, l2, l3, c0, c1, c2, c3, magic @ .., format] = tail;
        if magic != *MAGIC {
            return Ok(None);
        }
        let damaged = || SnapshotError::in_file(Fault::Damaged("its manifest is invalid"), path, at, 0);
        let length = u32::from_le_bytes([l0, l1, l2, l3]);
        let begin = at.checked_sub(length.into()).ok_or_else(damaged)?;
        let mut body = vec![0; length as usize];
        read_at(file, path, &mut body, begin)?;
        if crc32c::crc32c_append(crc32c(&body), &[format]) != u32::from_le_bytes([c0, c1, c2, c3]) {
            return Err(damaged());
        }
        if format != FORMAT {
            return Err(SnapshotError::UnknownFormat { path: path.to_owned(), found: format.into() });
        }
        postcard::from_bytes(&body).ok().filter(Self::is_possible).map(Some).ok_or_else(damaged)
    }

    fn is_possible(&self) -> bool {
        let bytes = self.pieces.iter().try_fold(0_u64, |sum, piece| sum.checked_add(piece.bytes));
        (1..=super::CHUNK_BYTES_MAX as u64).contains(&self.chunk_bytes)
            && self.header_bytes <= super::FRAME_BYTES_MAX as u64
            && bytes.is_some_and(|bytes| bytes == self.totals.state_bytes && bytes < 1 << 56)
    }

    const fn data_frames(&self) -> u64 {
        self.totals.state_bytes.div_ceil(self.chunk_bytes)
    }

    /// The length of the ordinary snapshot with the same state.
    pub(super) const fn bytes(&self) -> u64 {
        let heads = self.data_frames() * FRAME_HEAD_BYTES as u64;
        self.header_bytes + heads + self.totals.state_bytes + FOOTER_BYTES as u64
    }
}

/// What a reader gets for a linked file that is damaged, missing or unreadable.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DamagedLinks {
    /// An error.
    Fail,
    /// The bytes that the file has, and zeros for the others.
    PassOn,
}

/// A linked file, and its place in the state.
pub(super) struct LinkedPart {
    pub(super) link: u64,
    pub(super) bytes: u64,
    pub(super) end: u64,
}

/// Opens a snapshot file for reading, whether it has links or not. Also returns its linked parts. The file holds `links`.
pub(super) fn open(
    disk: &SharedDisk,
    path: &Path,
    links: Arc<[Link]>,
    damaged_links: DamagedLinks,
) -> Result<(Box<dyn File>, Vec<LinkedPart>), SnapshotError> {
    let file = disk.open(path, OpenMode::Read).during("open", path)?;
    let manifest = match Manifest::read(&*file, path)? {
        Some(manifest) => manifest,
        None if links.is_empty() => return Ok((file, Vec::new())),
        // Its own frames would pass for the state, and a receiver would refuse them before the sender finds the damage.
        None => return Err(SnapshotError::in_file(Fault::Damaged("its manifest is missing"), path, 0, 0)),
    };
    let ends = manifest.pieces.iter().scan(0, |end, piece| {
        *end += piece.bytes;
        Some(*end)
    });
    let part = |(piece, end): (&Piece, u64)| Some(LinkedPart { link: piece.link?, bytes: piece.bytes, end });
    let parts = manifest.pieces.iter().zip(ends.clone()).filter_map(part).collect();
    let linked = LinkedFile {
        disk: Arc::clone(disk),
        path: path.to_owned(),
        damaged_links,
        own: file,
        ends: ends.collect(),
        manifest,
        last: Mutex::default(),
        _links: links,
    };
    Ok((Box::new(linked), parts))
}

/// The pieces of the snapshot at `path`. Returns `None` if it has no links.
pub(super) fn pieces(disk: &SharedDisk, path: &Path) -> Result<Option<Vec<Piece>>, SnapshotError> {
    let file = disk.open(path, OpenMode::Read).during("open", path)?;
    Ok(Manifest::read(&*file, path)?.map(|manifest| manifest.pieces))
}

/// The path of a link of the snapshot at `snapshot`.
pub(super) fn link_path(snapshot: &Path, link: u64) -> PathBuf {
    links_dir(snapshot.parent().unwrap_or(snapshot)).join(link.to_string())
}

impl Piece {
    /// The file that has this piece of the snapshot at `snapshot`.
    pub(super) fn path(&self, snapshot: &Path) -> PathBuf {
        self.link.map_or_else(|| snapshot.to_owned(), |link| link_path(snapshot, link))
    }

    /// Reads and verifies the piece in `file`, which is at `path`.
    pub(super) fn read(&self, file: &dyn File, path: &Path) -> Result<Vec<u8>, SnapshotError> {
        let mut bytes = vec![0; self.bytes.min(file.len().during("get the length of", path)?) as usize];
        let read = read_at(file, path, &mut bytes, self.offset)?;
        let reason = if read as u64 != self.bytes {
            "it is truncated"
        } else if crc32c(&bytes) != self.crc {
            "its checksum is wrong"
        } else {
            return Ok(bytes);
        };
        Err(SnapshotError::in_file(Fault::Damaged(reason), path, self.offset, 0))
    }
}

/// The frames of an ordinary snapshot, made of the pieces. Its errors contain a [`SnapshotError`] that names the piece's file.
struct LinkedFile {
    disk: SharedDisk,
    path: PathBuf,
    damaged_links: DamagedLinks,
    own: Box<dyn File>,
    manifest: Manifest,
    /// Where each piece ends in the state.
    ends: Vec<u64>,
    last: Mutex<LastRead>,
    _links: Arc<[Link]>,
}

/// The last piece and the last frame, each with its number.
#[derive(Default)]
struct LastRead {
    piece: Option<(usize, Vec<u8>)>,
    frame: Option<(u64, Vec<u8>)>,
}

impl LinkedFile {
    fn piece(&self, piece: &Piece) -> Result<Vec<u8>, SnapshotError> {
        let path = piece.path(&self.path);
        if piece.link.is_none() {
            return piece.read(&*self.own, &path);
        }
        let file = match self.disk.open(&path, OpenMode::Read) {
            Err(error) if error.kind() == ErrorKind::NotFound => Err("it is missing"),
            Err(error) if is_damage(&error) => Err(UNREADABLE),
            file => Ok(file.during("open", &path)?),
        };
        if self.damaged_links == DamagedLinks::Fail {
            let file = file.map_err(|reason| SnapshotError::in_file(Fault::Damaged(reason), &path, 0, 0))?;
            return piece.read(&*file, &path);
        }
        // The reader finds out which parts are wrong.
        let mut bytes = vec![0; piece.bytes as usize];
        if let Ok(file) = file {
            read_despite_damage(&*file, &mut bytes, piece.offset).during("read", &path)?;
        }
        Ok(bytes)
    }

    /// Makes the data frame with this number, counted from 0.
    fn frame(&self, number: u64, last: &mut Option<(usize, Vec<u8>)>) -> io::Result<Option<Vec<u8>>> {
        let Manifest { chunk_bytes, totals, pieces, .. } = &self.manifest;
        let (mut at, end) = (number * chunk_bytes, totals.state_bytes.min((number + 1) * chunk_bytes));
        let mut frame = Vec::with_capacity(FRAME_HEAD_BYTES + (end - at) as usize);
        frame.resize(FRAME_HEAD_BYTES, 0);
        while at < end {
            let index = self.ends.partition_point(|end| *end <= at);
            let Some((piece, piece_end)) = pieces.get(index).zip(self.ends.get(index)) else {
                return Ok(None);
            };
            if last.as_ref().is_none_or(|(last, _)| *last != index) {
                *last = Some((index, self.piece(piece)?));
            }
            let (begin, until) = (piece_end - piece.bytes, end.min(*piece_end));
            let part = (at - begin) as usize..(until - begin) as usize;
            let Some(bytes) = last.as_ref().and_then(|(_, bytes)| bytes.get(part)) else { return Ok(None) };
            frame.extend_from_slice(bytes);
            at = until;
        }
        Sequence::resumed(*totals, number + 1).seal_data(&mut frame);
        Ok(Some(frame))
    }

    /// Reads up to the end of the frame at `offset`.
    fn read_in_frame(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let manifest = &self.manifest;
        let Some(after_header) = offset.checked_sub(manifest.header_bytes) else {
            let bytes = buf.len().min((manifest.header_bytes - offset) as usize);
            return Ok(read_at(&*self.own, &self.path, buf.get_mut(..bytes).unwrap_or_default(), offset)?);
        };
        if let Some(in_footer) = offset.checked_sub(manifest.bytes() - FOOTER_BYTES as u64) {
            let footer = Sequence::resumed(manifest.totals, manifest.data_frames() + 1).footer();
            return io::Read::read(&mut footer.get(in_footer as usize..).unwrap_or_default(), buf);
        }
        let frame_bytes = FRAME_HEAD_BYTES as u64 + manifest.chunk_bytes;
        let (number, in_frame) = (after_header / frame_bytes, (after_header % frame_bytes) as usize);
        let LastRead { piece, frame } = &mut *self.last.lock().unwrap_or_else(PoisonError::into_inner);
        if frame.as_ref().is_none_or(|(last, _)| *last != number) {
            *frame = self.frame(number, piece)?.map(|frame| (number, frame));
        }
        io::Read::read(
            &mut frame.as_ref().and_then(|(_, frame)| frame.get(in_frame..)).unwrap_or_default(),
            buf,
        )
    }
}

impl File for LinkedFile {
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut done = 0;
        while let Some(rest) = buf.get_mut(done..).filter(|rest| !rest.is_empty()) {
            match self.read_in_frame(rest, offset + done as u64)? {
                0 => break,
                read => done += read,
            }
        }
        Ok(done)
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.manifest.bytes())
    }

    fn write_at(&self, _: &[u8], _: u64) -> io::Result<()> {
        Err(ErrorKind::PermissionDenied.into())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn set_len(&self, _: u64) -> io::Result<()> {
        Err(ErrorKind::PermissionDenied.into())
    }

    fn preallocate(&self, _: u64) -> io::Result<()> {
        Err(ErrorKind::PermissionDenied.into())
    }
}

//! Reads around bad sectors, so that they count as damage and not as a failure of the whole disk.

use std::io;
use std::ops::Range;

use rustix::io::Errno;

use super::File;

const SECTOR_BYTES: u64 = 512;

/// The result of [`read_despite_damage`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PartialRead {
    /// As [`File::read_at`] returns it. The unreadable bytes count.
    pub bytes: usize,
    /// The parts of the file that cannot be read, in order.
    pub unreadable: Vec<Range<u64>>,
}

/// Whether an error is about the stored data: `EIO`, or `EBADMSG` for a checksum of the file system. Errors such as `ENOMEM` say
/// nothing about it.
pub(crate) fn is_damage(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::IO | Errno::BADMSG))
}

/// Whether this process lacks the permission, the memory or the file descriptors to read a file, which may well be intact.
#[must_use]
pub fn is_caused_by_process(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::ACCESS | Errno::PERM | Errno::NOMEM | Errno::MFILE | Errno::NFILE)
    )
}

/// Like [`File::read_at`], but gives zeros for bad sectors, so the caller's checksums find them as they find a flipped bit. After
/// an error, each sector is read again. So a single transient error costs nothing.
///
/// # Errors
/// Those that say nothing about the stored data.
pub fn read_despite_damage(file: &dyn File, buf: &mut [u8], offset: u64) -> io::Result<PartialRead> {
    match file.read_at(buf, offset) {
        Err(error) if is_damage(&error) && !crate::mutant!("bad-sector-fatal") => {}
        read => return read.map(|bytes| PartialRead { bytes, unreadable: Vec::new() }),
    }
    let end = file.len()?.clamp(offset, offset + buf.len() as u64);
    let (mut at, mut unreadable) = (offset, Vec::<Range<u64>>::new());
    while at < end {
        let until = (at + 1).next_multiple_of(SECTOR_BYTES).min(end);
        let sector = &mut buf[(at - offset) as usize..(until - offset) as usize];
        if let Err(error) = file.read_at(sector, at) {
            if !is_damage(&error) {
                return Err(error);
            }
            sector.fill(0);
            let from = unreadable.pop_if(|last| last.end == at).map_or(at, |last| last.start);
            unreadable.push(from..until);
        }
        at = until;
    }
    // A failed read may have left anything there.
    buf[(end - offset) as usize..].fill(0);
    Ok(PartialRead { bytes: (end - offset) as usize, unreadable })
}

//! The file `applied`: the last entry that this member has begun to apply.
//!
//! Raft does not store the commit index. With this file, a start rebuilds the state without waiting for a leader. It is never
//! synced: after a power loss it may be old or invalid, and the state then begins earlier.
//!
//! ```text
//! magic 7 | format 1 | term 8 | index 8 | crc 4
//! ```
//! Integers are little-endian. The checksum also covers the member's incarnation, so no other data directory accepts the file.

use std::io::{self, ErrorKind};
use std::path::Path;

use crate::core::LogId;
use crate::datadir;
use crate::disk::{Disk, File, OpenMode, read_despite_damage};
use crate::identity;

const MAGIC: &[u8] = b"raftkvA\x01";

pub(crate) struct PositionFile {
    file: Box<dyn File>,
    incarnation: u64,
}

impl PositionFile {
    /// Opens or creates the file in a data directory. Also returns its entry, if it has a valid one.
    pub(super) fn open(disk: &dyn Disk, dir: &Path) -> io::Result<(Self, Option<LogId>)> {
        let mode =
            if disk.exists(&dir.join(datadir::APPLIED))? { OpenMode::Write } else { OpenMode::CreateNew };
        Self::open_as(disk, dir, mode)
    }

    /// The entry in the file of a member that does not run, if it has a valid one.
    pub(crate) fn read(disk: &dyn Disk, dir: &Path) -> Option<LogId> {
        Self::open_as(disk, dir, OpenMode::Read).ok()?.1
    }

    fn open_as(disk: &dyn Disk, dir: &Path, mode: OpenMode) -> io::Result<(Self, Option<LogId>)> {
        let incarnation = identity::load(disk, dir).map_err(io::Error::other)?.map_or(0, |it| it.incarnation);
        let file = disk.open(&dir.join(datadir::APPLIED), mode)?;
        let mut bytes = [0; 28];
        read_despite_damage(&*file, &mut bytes, 0)?;
        let (words, _) = bytes.as_chunks();
        let last = LogId::new(u64::from_le_bytes(words[1]), u64::from_le_bytes(words[2]));
        Ok((Self { file, incarnation }, (encode(last, incarnation) == bytes).then_some(last)))
    }

    pub(super) fn write(&self, last: LogId) -> io::Result<()> {
        match self.file.write_at(&encode(last, self.incarnation), 0) {
            Err(error) if error.kind() == ErrorKind::StorageFull => Ok(()),
            written => written,
        }
    }
}

fn encode(last: LogId, incarnation: u64) -> Vec<u8> {
    let mut bytes = [MAGIC, &last.term.0.to_le_bytes(), &last.index.0.to_le_bytes()].concat();
    let checksum = crc32c::crc32c_append(crc32c::crc32c(&incarnation.to_le_bytes()), &bytes);
    bytes.extend(checksum.to_le_bytes());
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::RealDisk;
    use testkit::golden_bytes::{check_text, hex};

    #[test]
    fn only_an_intact_file_of_this_member_has_a_position() {
        let (dir, last) = (tempfile::tempdir().unwrap(), LogId::new(3, 700));
        let read = || PositionFile::open(&RealDisk, dir.path()).unwrap();
        assert_eq!(read().1, None);
        read().0.write(last).unwrap();
        assert_eq!(read().1, Some(last));
        read().0.file.write_at(&[4], 8).unwrap();
        assert_eq!(read().1, None);
        read().0.file.write_at(&encode(last, 9), 0).unwrap();
        assert_eq!(read().1, None);
        check_text("machine-applied-1", &format!("{}\n", hex(&encode(last, 9))));
    }
}

//! The file `LOST`, which keeps a lost store on disk until its replacement is durable.
//!
//! A store that cannot be used may still have the last copy of much data: all members can lose theirs at once. So the node starts
//! with an empty store beside it. The numbers of stores and value files only grow, so two numbers name all that is kept:
//!
//! ```text
//! last store: u64  last value file: u64  entry: u64  crc32c: u32
//! ```
//!
//! Release 0.2.0 ignores this file, and removes what it names.

use std::io;
use std::path::Path;

use raft::core::Index;
use raft::datadir;
use raft::disk::remove::{self, Replacement};
use raft::disk::{Disk, OpenMode, read_despite_damage};

pub(super) const NAME: &str = datadir::LOST;
const LENGTH: usize = 3 * 8 + 4;

/// What is kept, and for how long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Lost {
    pub(super) last_store: u64,
    pub(super) last_value_file: u64,
    /// The files stay until this entry is durable in the current store.
    pub(super) until: Index,
}

impl Lost {
    /// Reads the file in `dir`, if there is one. If it is damaged, returns `everything`.
    pub(super) fn read(disk: &dyn Disk, dir: &Path, everything: Self) -> io::Result<Option<Self>> {
        let path = dir.join(NAME);
        if !disk.exists(&path)? {
            return Ok(None);
        }
        let mut bytes = [0; LENGTH];
        read_despite_damage(&*disk.open(&path, OpenMode::Read)?, &mut bytes, 0)?;
        let number = |at: usize| bytes.as_chunks().0.get(at).copied().map_or(0, u64::from_le_bytes);
        let found = Self { last_store: number(0), last_value_file: number(1), until: Index(number(2)) };
        Ok(Some(if found.encode() == bytes { found } else { everything }))
    }

    /// Replaces the file, atomically and durably.
    pub(super) fn write(self, disk: &dyn Disk, dir: &Path) -> io::Result<()> {
        datadir::replace(disk, dir, datadir::LOST_STAGED, &[NAME], &self.encode())
    }

    /// Removes the file. Needs no sync: if it reappears after a crash, it is removed again.
    pub(super) fn remove(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
        remove::file(disk, &dir.join(NAME), Replacement::NoData)
    }

    fn encode(self) -> Vec<u8> {
        let body = [self.last_store, self.last_value_file, self.until.0].map(u64::to_le_bytes).concat();
        [&body[..], &crc32c::crc32c(&body).to_le_bytes()].concat()
    }
}

#[cfg(test)]
mod tests {
    use raft::disk::RealDisk;

    use super::*;

    #[test]
    fn the_format_does_not_change_and_a_damaged_file_keeps_everything() {
        let dir = tempfile::tempdir().unwrap();
        let lost = Lost { last_store: 1, last_value_file: 2, until: Index(3) };
        let everything = Lost { last_store: 9, ..lost };
        let read = || Lost::read(&RealDisk, dir.path(), everything).unwrap();
        assert_eq!(read(), None);
        lost.write(&RealDisk, dir.path()).unwrap();
        let mut bytes = std::fs::read(dir.path().join(NAME)).unwrap();
        assert_eq!(bytes[..24], *b"\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0");
        assert_eq!(read(), Some(lost));
        bytes[0] ^= 1;
        std::fs::write(dir.path().join(NAME), bytes).unwrap();
        assert_eq!(read(), Some(everything));
    }
}

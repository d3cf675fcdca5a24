//! The file of a journal: a ring of slots, each with one entry and its own checksum.
//!
//! The file gets its full size when it is created, so a full disk does not keep entries from being written. Damage costs only
//! the entries that it hits. Slots of another format, cluster or member count as empty.

use std::io;
use std::path::PathBuf;

use super::record::{ENTRIES_MAX, Entry, FORMAT};
use crate::core::NodeId;
use crate::datadir;
use crate::disk::{File, OpenMode, SharedDisk, read_despite_damage};

/// The file's name in the data directory.
pub(super) const NAME: &str = datadir::JOURNAL;

/// One sector, so that a torn write hits no other entry.
const SLOT_BYTES: usize = 512;
const FILE_BYTES: usize = SLOT_BYTES * ENTRIES_MAX;

/// The format, the cluster and the member.
type Owner = (u8, u128, NodeId);

pub(super) struct JournalFile {
    disk: SharedDisk,
    dir: PathBuf,
    owner: Owner,
}

impl JournalFile {
    pub(super) fn new(disk: SharedDisk, dir: PathBuf, cluster: u128, member: NodeId) -> Self {
        Self { disk, dir, owner: (FORMAT, cluster, member) }
    }

    /// The intact entries, oldest first.
    pub(super) fn read(&self) -> io::Result<Vec<Entry>> {
        let file = match self.disk.open(&self.dir.join(NAME), OpenMode::Read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            file => file?,
        };
        let mut bytes = vec![0; FILE_BYTES];
        read_despite_damage(&*file, &mut bytes, 0)?;
        let mut entries: Vec<Entry> = bytes.chunks(SLOT_BYTES).filter_map(|slot| self.decode(slot)).collect();
        entries.sort_by_key(|entry| entry.number);
        Ok(entries)
    }

    fn decode(&self, slot: &[u8]) -> Option<Entry> {
        let (body, checksum) = slot.split_last_chunk()?;
        if crc32c::crc32c(body) != u32::from_le_bytes(*checksum) {
            return None;
        }
        let (owner, entry): (Owner, Entry) = postcard::from_bytes(body).ok()?;
        (owner == self.owner).then_some(entry)
    }

    /// Writes each entry over the one that is [`ENTRIES_MAX`] older.
    pub(super) fn write(&self, entries: &[Entry]) -> io::Result<()> {
        let file = self.open()?;
        for entry in entries {
            let mut slot = [0; SLOT_BYTES];
            let (body, checksum) = slot.split_at_mut(SLOT_BYTES - 4);
            postcard::to_slice(&(self.owner, entry), body).map_err(io::Error::other)?;
            checksum.copy_from_slice(&crc32c::crc32c(body).to_le_bytes());
            file.write_at(&slot, entry.number % ENTRIES_MAX as u64 * SLOT_BYTES as u64)?;
        }
        file.sync_data()
    }

    fn open(&self) -> io::Result<Box<dyn File>> {
        let path = self.dir.join(NAME);
        let is_new = !self.disk.exists(&path)?;
        let file = self.disk.open(&path, if is_new { OpenMode::CreateNew } else { OpenMode::Write })?;
        if is_new {
            self.disk.sync_dir(&self.dir)?;
        }
        file.preallocate(FILE_BYTES as u64)?;
        Ok(file)
    }
}

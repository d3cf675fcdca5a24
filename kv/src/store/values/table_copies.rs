//! A copy of the [table](Table) of each value file, outside the engine.
//!
//! A value file cannot be read without its table. With the copy, a snapshot from another member can reuse the files of a store
//! whose engine is lost.
//!
//! ```text
//! table  crc32c: u32
//! ```
//!
//! A copy is durable with its file, and each start writes those again that are missing or damaged. Release 0.2.0 ignores
//! them, so one may describe an earlier file of the same number. The file's checksum in the table shows that.

use std::io;
use std::path::{Path, PathBuf};

use raft::disk::remove::{self, Replacement};
use raft::disk::{OpenMode, SharedDisk};

use super::Table;

/// The folder of the copies, in the store directory.
const FOLDER: &str = "tables";

pub(crate) struct TableCopies {
    disk: SharedDisk,
    path: PathBuf,
}

impl TableCopies {
    pub(crate) fn new(disk: SharedDisk, store_dir: &Path) -> Self {
        Self { disk, path: store_dir.join(FOLDER) }
    }

    fn path_of(&self, number: u64) -> PathBuf {
        self.path.join(format!("{number}.table"))
    }

    /// The numbers of the value files that have a copy, in order.
    pub(crate) fn numbers(&self) -> Vec<u64> {
        let names = self.disk.list(&self.path).unwrap_or_default();
        let mut numbers: Vec<u64> =
            names.iter().filter_map(|name| name.strip_suffix(".table")?.parse().ok()).collect();
        numbers.sort_unstable();
        numbers
    }

    /// The table of a value file, if its copy is intact.
    pub(crate) fn read(&self, number: u64) -> Option<Table> {
        let file = self.disk.open(&self.path_of(number), OpenMode::Read).ok()?;
        let mut bytes = vec![0; usize::try_from(file.len().ok()?).ok()?];
        file.read_at(&mut bytes, 0).ok()?;
        let (table, crc) = bytes.split_last_chunk()?;
        (crc32c::crc32c(table).to_le_bytes() == *crc).then(|| Table::decode(table).ok())?
    }

    /// Not durable until the store directory is synced.
    pub(super) fn create_folder(&self) -> io::Result<()> {
        self.disk.create_dir_all(&self.path)
    }

    pub(super) fn write(&self, number: u64, table: &Table) -> io::Result<()> {
        if raft::mutant!("tables-not-copied") {
            return Ok(());
        }
        self.create_folder()?;
        self.remove(number)?;
        let mut bytes = table.encode();
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        let file = self.disk.open(&self.path_of(number), OpenMode::CreateNew)?;
        file.write_at(&bytes, 0)?;
        if raft::mutant!("table-copy-nosync") {
            return Ok(());
        }
        file.sync_data()
    }

    /// Makes the copies that were written durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        if self.disk.exists(&self.path)? { self.disk.sync_dir(&self.path) } else { Ok(()) }
    }

    pub(crate) fn remove(&self, number: u64) -> io::Result<()> {
        remove::file(&*self.disk, &self.path_of(number), Replacement::NoData)
    }
}

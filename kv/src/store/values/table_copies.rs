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

use raft::datadir;
use raft::disk::remove::{self, Replacement};
use raft::disk::{OpenMode, SharedDisk};

use super::{Fingerprints, Table};

const FINGERPRINTS_SUFFIX: &str = ".fingerprints";

pub(crate) struct TableCopies {
    disk: SharedDisk,
    path: PathBuf,
}

impl TableCopies {
    pub(crate) fn new(disk: SharedDisk, store_dir: &Path) -> Self {
        Self { disk, path: store_dir.join(datadir::TABLES) }
    }

    fn path_of(&self, number: u64) -> PathBuf {
        self.path.join(format!("{number}.table"))
    }

    /// The numbers of the value files that have a copy, in order.
    pub(crate) fn numbers(&self) -> Vec<u64> {
        self.numbers_with(".table")
    }

    /// The numbers of the value files that have fingerprints, in order.
    pub(super) fn numbers_with_fingerprints(&self) -> Vec<u64> {
        self.numbers_with(FINGERPRINTS_SUFFIX)
    }

    fn numbers_with(&self, suffix: &str) -> Vec<u64> {
        let names = self.disk.list(&self.path).unwrap_or_default();
        let mut numbers: Vec<u64> =
            names.iter().filter_map(|name| name.strip_suffix(suffix)?.parse().ok()).collect();
        numbers.sort_unstable();
        numbers
    }

    /// The table of a value file, if its copy is intact.
    pub(crate) fn read(&self, number: u64) -> Option<Table> {
        let bytes = self.read_file(&self.path_of(number)).ok()?;
        let (table, crc) = bytes.split_last_chunk()?;
        (crc32c::crc32c(table).to_le_bytes() == *crc).then(|| Table::decode(table).ok())?
    }

    fn read_file(&self, path: &Path) -> io::Result<Vec<u8>> {
        let file = self.disk.open(path, OpenMode::Read)?;
        let mut bytes = vec![0; usize::try_from(file.len()?).map_err(io::Error::other)?];
        file.read_at(&mut bytes, 0)?;
        Ok(bytes)
    }

    fn fingerprints_path(&self, number: u64) -> PathBuf {
        self.path.join(format!("{number}{FINGERPRINTS_SUFFIX}"))
    }

    /// The fingerprints of a value file. If they are damaged, its values are still verified by their other checksums.
    pub(super) fn read_fingerprints(&self, number: u64, table: &Table) -> Fingerprints {
        let path = self.fingerprints_path(number);
        let found = match self.read_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Fingerprints::default(),
            Err(error) if raft::internal::is_caused_by_process(&error) => {
                tracing::error!(file = %path.display(), "cannot read the fingerprints of a value file: {error}");
                return Fingerprints::default();
            }
            bytes => bytes.ok().and_then(|bytes| Fingerprints::decode(&bytes, &table.encode())),
        };
        if found.is_none() {
            tracing::error!(file = %path.display(), "the fingerprints of a value file are damaged; check the disk");
        }
        found.unwrap_or_default()
    }

    /// Writes the fingerprints of a value file, if it has any. They are durable after [`sync`](Self::sync).
    pub(super) fn write_fingerprints(
        &self,
        number: u64,
        table: &Table,
        fingerprints: &Fingerprints,
    ) -> io::Result<()> {
        if fingerprints.is_empty() {
            return Ok(());
        }
        self.remove_fingerprints(number)?;
        let file = self.disk.open(&self.fingerprints_path(number), OpenMode::CreateNew)?;
        file.write_at(&fingerprints.encode(&table.encode()), 0)?;
        file.sync_data()
    }

    pub(super) fn remove_fingerprints(&self, number: u64) -> io::Result<()> {
        remove::file(&*self.disk, &self.fingerprints_path(number), Replacement::NoData)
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

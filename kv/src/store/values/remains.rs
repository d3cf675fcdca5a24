//! The folder `remains` of a store directory, with what is left of each lost value.
//!
//! - `REVISION-ORDER` has the bytes of a damaged record. A person may still make sense of them.
//! - `REVISION-ORDER.START-END.NUMBER` is another name of a file in which these bytes cannot be read, or of one from a lost store. The node
//!   keeps trying.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use raft::disk::remove::{self, Replacement};
use raft::disk::{OpenMode, SharedDisk};

use crate::store::row::Position;

/// Damaged records take at most this part of the free space. Only the operator removes them, so they must never fill the disk.
const FREE_SPACE_DIVISOR: u64 = 8;
/// Each file takes whole blocks of this size.
const BLOCK_BYTES: u64 = 4 << 10;

/// Where a file may have a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) path: PathBuf,
    pub(crate) bytes: Range<usize>,
}

pub(crate) struct Remains {
    disk: SharedDisk,
    path: PathBuf,
    /// The disk space of the records that this process has saved or left out.
    record_bytes: AtomicU64,
}

impl Remains {
    pub(crate) fn new(disk: SharedDisk, store_dir: &Path) -> Self {
        Self { disk, path: store_dir.join(super::REMAINS), record_bytes: AtomicU64::new(0) }
    }

    /// Saves a damaged record, durably, unless such records have taken their part of `free_bytes`.
    pub(crate) fn keep_record(&self, position: Position, record: &[u8], free_bytes: u64) -> io::Result<()> {
        let bytes = (record.len() as u64).next_multiple_of(BLOCK_BYTES);
        let total_bytes = self.record_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if total_bytes > free_bytes / FREE_SPACE_DIVISOR && !raft::mutant!("remains-fill-disk") {
            tracing::warn!(
                revision = position.revision,
                "the damaged bytes of a lost value are not kept in {}, for lack of disk space",
                self.path.display()
            );
            return Ok(());
        }
        let path = self.path.join(format!("{}-{}", position.revision, position.order));
        self.disk.create_dir_all(&self.path)?;
        let mode = if self.disk.exists(&path)? { OpenMode::Write } else { OpenMode::CreateNew };
        let file = self.disk.open(&path, mode)?;
        file.write_at(record, 0)?;
        file.sync_data()?;
        self.sync()
    }

    /// Keeps the files of places that cannot be read, durably.
    pub(crate) fn keep_unreadable(&self, position: Position, places: &[Place]) -> io::Result<()> {
        self.disk.create_dir_all(&self.path)?;
        for Place { path, bytes: Range { start, end } } in places {
            let name = |number| format!("{}-{}.{start}-{end}.{number}", position.revision, position.order);
            let mut number = 0;
            while self.disk.exists(&self.path.join(name(number)))? {
                number += 1;
            }
            self.disk.link(path, &self.path.join(name(number)))?;
        }
        self.sync()
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.sync_dir(&self.path)?;
        self.disk.sync_dir(self.path.parent().unwrap_or(&self.path))
    }

    /// The places that were [kept](Self::keep_unreadable), with the positions of their values.
    pub(crate) fn unreadable(&self) -> Vec<(Position, Place)> {
        self.list_unreadable().unwrap_or_default()
    }

    /// Whether a file may be kept for one of these values. That is assumed if the folder cannot be read.
    pub(crate) fn may_keep_file_of(&self, values: &[Position]) -> bool {
        match self.list_unreadable() {
            Ok(places) => places.iter().any(|(position, _)| values.contains(position)),
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        }
    }

    fn list_unreadable(&self) -> io::Result<Vec<(Position, Place)>> {
        let parse = |name: &String| {
            let numbers: Vec<u64> =
                name.split(['-', '.']).map(|it| it.parse().ok()).collect::<Option<_>>()?;
            let [revision, order, start, end, _] = numbers[..] else { return None };
            // A file has less than 4 GiB.
            let bytes = u32::try_from(start).ok()? as usize..u32::try_from(end).ok()? as usize;
            Some((
                Position { revision, order: order.try_into().ok()? },
                Place { path: self.path.join(name), bytes },
            ))
        };
        Ok(self.disk.list(&self.path)?.iter().filter_map(parse).collect())
    }

    /// Removes the kept files of the values for which `is_settled` holds: the store has them again, or nobody can read them.
    pub(crate) fn release(&self, is_settled: impl Fn(Position) -> bool) -> io::Result<()> {
        let mut settled = self.unreadable().into_iter().filter(|(position, _)| is_settled(*position));
        settled.try_for_each(|(_, place)| remove::file(&*self.disk, &place.path, Replacement::Store))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use raft::disk::RealDisk;

    use super::*;

    #[test]
    fn a_folder_that_cannot_be_listed_may_keep_any_file() {
        let dir = tempfile::tempdir().unwrap();
        let remains = Remains::new(Arc::new(RealDisk), dir.path());
        assert!(!remains.may_keep_file_of(&[Position::default()]));
        std::fs::write(&remains.path, "no folder").unwrap();
        assert!(remains.may_keep_file_of(&[Position::default()]));
    }

    #[test]
    fn damaged_records_take_only_a_part_of_the_free_space() {
        let dir = tempfile::tempdir().unwrap();
        let remains = Remains::new(Arc::new(RealDisk), dir.path());
        for revision in 1..=20 {
            remains.keep_record(Position { revision, order: 0 }, &[7; 600], 16 * BLOCK_BYTES).unwrap();
        }
        assert_eq!(std::fs::read_dir(&remains.path).unwrap().count(), 2);
    }
}

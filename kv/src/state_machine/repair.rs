//! Finds out which versions the damaged records of a value file belong to, and what this member can tell others about a value.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::reader::KvReader;
use crate::command::Revision;
use crate::store::StoreError;
use crate::store::blocks::Blocks;
use crate::store::row::{Position, Row, RowRef};
use crate::store::values::{FileList, Place, RESIDUE, Repair, Search, ValueDir, ValueFile, record};
use crate::store::versions::Versions;

/// The value files of a member, for status pages and metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ValueStats {
    /// The number of files.
    pub files: usize,
    /// Their size in bytes.
    pub bytes: u64,
    /// The number of files that have damage, until they are rewritten.
    pub damaged_files: usize,
    /// The number of damaged values that were found since the node started.
    pub damaged_values_total: u64,
    /// The number of damaged values of which a copy is being looked for.
    pub damaged_values: u64,
    /// The number of values of which no member has a copy, until they are compacted.
    pub lost_values: u64,
}

/// A version that can be read, but lacks its value.
pub(crate) struct WantedValue {
    pub(crate) file: Arc<ValueFile>,
    pub(crate) slot: usize,
    /// It has the checksum in place of the value.
    pub(crate) row: Row,
    /// `None` if the value is lost.
    pub(crate) search: Option<Search>,
    /// Whether a place on this member's disk could not be read, and may have a copy.
    pub(crate) may_be_here: bool,
    /// Those of these places that are in value files.
    pub(crate) unreadable: Vec<Place>,
}

impl WantedValue {
    pub(crate) const fn new(file: Arc<ValueFile>, slot: usize, row: Row, search: Option<Search>) -> Self {
        Self { file, slot, row, search, may_be_here: false, unreadable: Vec::new() }
    }

    /// The value, if a copy was [taken](Self::restore).
    pub(crate) fn found(file: &ValueFile, slot: usize, row: &Row) -> Option<Bytes> {
        let Some(Repair::Done(record)) = file.state(slot) else { return None };
        record::decode(record, row.stamp.value_bytes)
    }

    pub(crate) const fn position(&self) -> Position {
        self.row.stamp.position()
    }

    /// Takes a copy of the value, if it [is like](Row::is_like) it. Returns whether it is.
    pub(crate) fn restore(&self, value: &[u8]) -> bool {
        let is_like = self.row.is_like(value) && !self.file.fingerprints.contradict(self.position(), value);
        if is_like {
            self.file.repair(self.slot, Repair::Done(record::encode(self.position(), value).into()));
        }
        is_like
    }

    /// Does the same with the value in a record. The record's own checksum may be damaged, if the row's tells the value from others.
    pub(crate) fn restore_record(&self, bytes: Bytes) -> bool {
        (self.has_telling_checksum() || record::is_intact(self.position(), &bytes))
            && record::decode(bytes, self.row.stamp.value_bytes).is_some_and(|value| self.restore(&value))
    }

    /// Whether the row's checksum tells the value from others. All values that end with their own CRC32C have the same one.
    pub(crate) fn has_telling_checksum(&self) -> bool {
        RowRef::from(&self.row).checksum() != RESIDUE.to_le_bytes()
    }
}

/// The values that a file is known to lack. Those that nobody can read from `floor` on need no repair, and are settled here.
pub(crate) fn wanted_values(
    versions: &Versions,
    floor: Revision,
    file: &Arc<ValueFile>,
) -> Result<Vec<WantedValue>, StoreError> {
    let mut wanted = Vec::new();
    // A snapshot may have replaced the store, and a checkpoint may not have written its rows yet.
    let is_current = versions.blocks.files().iter().any(|other| other.number == file.number);
    if !is_current || file.table.last().revision > versions.saved {
        return Ok(wanted);
    }
    for (slot, repair) in file.lacking() {
        let row = versions.blocks.row(file.table.position(slot))?;
        let search = if let Repair::Wanted(search) = repair { Some(search) } else { None };
        match row.filter(|row| versions.index.is_readable(&row.key, &row.stamp, floor)) {
            Some(row) => wanted.push(WantedValue::new(file.clone(), slot, row, search)),
            None => file.repair(slot, Repair::Unneeded),
        }
    }
    Ok(wanted)
}

/// What a member has of a value that another one lacks.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Holding {
    Value(Bytes),
    /// It has no copy, and has looked everywhere.
    Nothing,
    /// It may have one, or may have used one before it compacted the version.
    Unknown,
}

impl KvReader {
    /// The sizes of the value files, and their damage.
    #[must_use]
    pub fn value_stats(&self) -> ValueStats {
        let (dir, files) = self.value_files();
        let lacking = files.iter().flat_map(|file| file.lacking());
        let (lost, damaged): (Vec<_>, Vec<_>) =
            lacking.partition(|(_, repair)| matches!(repair, Repair::Lost));
        ValueStats {
            files: files.len(),
            bytes: files.bytes(),
            damaged_files: files.iter().filter(|file| file.is_damaged()).count(),
            damaged_values_total: dir.damaged_total.load(Ordering::Relaxed),
            damaged_values: damaged.len() as u64,
            lost_values: lost.len() as u64,
        }
    }

    /// Reads all value files, and notes their damage in [`value_stats`](Self::value_stats).
    ///
    /// # Errors
    /// None at present: a value that cannot be read counts as damaged.
    pub fn verify_values(&self) -> Result<(), StoreError> {
        self.value_files().1.iter().for_each(|file| self.verify_file(file));
        Ok(())
    }

    pub(crate) fn verify_file(&self, file: &ValueFile) {
        file.verify(&mut self.blocks().rows());
    }

    pub(crate) fn blocks(&self) -> Arc<Blocks> {
        self.shared.lock().versions.blocks.clone()
    }

    /// Whether the next entry waits for a damaged value.
    pub(crate) fn is_blocked(&self) -> bool {
        self.shared.is_blocked.load(Ordering::Relaxed)
    }

    pub(crate) fn value_files(&self) -> (Arc<ValueDir>, FileList) {
        let blocks = self.blocks();
        (blocks.value_dir().clone(), blocks.files())
    }

    /// The versions of the current store, and the oldest revision that anybody may still read.
    pub(crate) fn versions(&self) -> (Versions, Revision) {
        let view = self.shared.lock();
        (view.versions.clone(), view.floor())
    }

    /// Wakes the watches, which may wait for a damaged previous value.
    pub(crate) fn announce_repairs(&self) {
        self.shared.announce();
    }

    /// Looks for the value of a version, for another member. A slower member may need one that is compacted here, so that is
    /// served for as long as it is on disk.
    pub(crate) fn holding(&self, key: &[u8], position: Position) -> Result<Holding, StoreError> {
        let view = self.shared.pin(|now| Ok::<_, StoreError>(now.compacted))?;
        let (index, blocks) = (&view.versions.index, &view.versions.blocks);
        if position.revision > view.published.revision {
            // Its log, a snapshot or a lost store may have the value.
            return Ok(if raft::mutant!("behind-has-nothing") { Holding::Nothing } else { Holding::Unknown });
        }
        let files = blocks.files();
        let Some((file, slot)) = files.find(position).filter(|_| position.revision <= view.versions.saved)
        else {
            let stamp = index.get(key, position.revision);
            let stamp =
                stamp.filter(|it| it.position() == position && index.is_readable(key, it, view.floor));
            return Ok(stamp
                .map(|it| view.versions.value(&it))
                .transpose()?
                .map_or(Holding::Unknown, Holding::Value));
        };
        let Some(row) = blocks.row(position)?.filter(|row| row.key == key) else {
            return Ok(Holding::Unknown);
        };
        let value = file.value(slot, row.stamp.value_bytes, &mut None, &mut blocks.rows());
        Ok(match (value, file.state(slot)) {
            (Ok(value), _) => Holding::Value(value),
            (_, Some(Repair::Lost | Repair::Wanted(Search { is_exhausted_here: true, .. }))) => {
                Holding::Nothing
            }
            _ => Holding::Unknown,
        })
    }
}

#[cfg(test)]
mod tests;

//! Finds out which versions the damaged records of a value file belong to, and puts other members' values in their place.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use raft::disk::OpenMode;

use super::reader::KvReader;
use crate::store::StoreError;
use crate::store::row::{CHECKSUM_BYTES, Position, value_checksum};
use crate::store::values::{FileList, Repair, ValueDir, ValueFile, record};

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
}

/// A damaged value that can still be asked for.
pub(crate) struct LostValue {
    file: Arc<ValueFile>,
    slot: usize,
    pub(crate) key: Bytes,
    pub(crate) position: Position,
    value_bytes: u32,
    checksum: [u8; CHECKSUM_BYTES],
}

impl KvReader {
    /// The sizes of the value files, and their damage.
    #[must_use]
    pub fn value_stats(&self) -> ValueStats {
        let (dir, files) = self.value_files();
        ValueStats {
            files: files.len(),
            bytes: files.bytes(),
            damaged_files: files.iter().filter(|file| file.is_damaged()).count(),
            damaged_values_total: dir.damaged_total.load(Ordering::Relaxed),
        }
    }

    /// Reads all value files, and notes their damage in [`value_stats`](Self::value_stats).
    ///
    /// # Errors
    /// The disk failed.
    pub fn verify_values(&self) -> Result<(), StoreError> {
        self.value_files().1.iter().try_for_each(|file| file.verify())
    }

    pub(crate) fn value_files(&self) -> (Arc<ValueDir>, FileList) {
        let blocks = self.shared.lock().versions.blocks.clone();
        (blocks.value_dir().clone(), blocks.files())
    }

    /// Verifies a file, and returns its damaged values. Those that nobody can read any more need no repair.
    pub(crate) fn lost_values(&self, file: &Arc<ValueFile>) -> Result<Vec<LostValue>, StoreError> {
        file.verify()?;
        let (versions, floor) = {
            let view = self.shared.lock();
            (view.versions.clone(), view.floor())
        };
        let mut lost = Vec::new();
        // A snapshot may have replaced the store, and a checkpoint may not have written its rows yet.
        let is_current = versions.blocks.files().iter().any(|other| other.number == file.number);
        if !is_current || file.table.last().revision > versions.saved {
            return Ok(lost);
        }
        for slot in file.wanted() {
            let position = file.table.position(slot);
            let block = versions.blocks.covering(position)?;
            let rows = block.as_ref().and_then(|block| block.rows()).unwrap_or_default();
            let row = rows.into_iter().find(|row| row.stamp.position() == position);
            match row.filter(|row| versions.index.is_readable(row.key, &row.stamp, floor)) {
                Some(row) => {
                    let (key, checksum) = (Bytes::copy_from_slice(row.key), row.checksum());
                    let value_bytes = row.stamp.value_bytes;
                    lost.push(LostValue { file: file.clone(), slot, key, position, value_bytes, checksum });
                }
                None => file.repair(slot, Repair::Unneeded),
            }
        }
        Ok(lost)
    }

    /// Takes the lost values of one file from the snapshots' `links`, and returns the others. A link has them if the store has
    /// lost only its name of the file, or if the link is a copy.
    pub(crate) fn restore_from_links(&self, mut lost: Vec<LostValue>, links: &Path) -> Vec<LostValue> {
        let (dir, _) = self.value_files();
        for name in dir.disk.list(links).unwrap_or_default() {
            let Some(bytes) = lost.first().map(|value| value.file.table.bytes()) else { break };
            let link = dir.disk.open(&links.join(name), OpenMode::Read).ok();
            let Some(link) = link.filter(|link| link.len().is_ok_and(|length| length == bytes)) else {
                continue;
            };
            lost.retain(|lost| {
                let value = lost.file.value_in(&*link, lost.slot, lost.value_bytes);
                !value.is_some_and(|value| self.restore(lost, &value))
            });
        }
        lost
    }

    /// Takes another member's value, if it has the checksum in the row. Returns whether it has.
    pub(crate) fn restore(&self, lost: &LostValue, value: &[u8]) -> bool {
        let is_same = !value.is_empty() && value_checksum(value) == lost.checksum;
        if is_same {
            lost.file.repair(lost.slot, Repair::Done(record::encode(lost.position, value).into()));
            // Watches may wait for it as a previous value.
            self.shared.announce();
        }
        is_same
    }

    /// The value of a version, for another member. `None` if it is not applied yet, or compacted.
    pub(crate) fn value_at(&self, key: &[u8], position: Position) -> Result<Option<Bytes>, StoreError> {
        let view = self.shared.pin(|now| Ok::<_, StoreError>(now.compacted))?;
        let index = &view.versions.index;
        let stamp = index.get(key, position.revision.min(view.published.revision));
        let stamp =
            stamp.filter(|stamp| stamp.position() == position && index.is_readable(key, stamp, view.floor));
        stamp.map(|stamp| view.versions.value(&stamp)).transpose()
    }
}

//! Keeps the [saved index](crate::store::saved_index) fresh, and verifies the blocks that it has spared the start from reading.
//! It also [reopens](reopen_if_due) the engine, for the sake of the next start too.
//!
//! These are steps of the [cleanup](super::cleanup), so they run at its pace and never beside a checkpoint. The index is saved again
//! when the blocks have grown by the size of the last file. So saving writes about as much as the blocks take at most, and a
//! start reads about twice the size of the index at most, however large the values are.

use std::io::ErrorKind;

use crate::store::blocks::{Blocks, Coverage};
use crate::store::row::Position;
use crate::store::saved_index::{IndexFile, IndexWriter};
use crate::store::versions::Versions;
use crate::store::{Store, StoreError, rows, summary};

/// The engine is reopened after 32 MiB of rows, or 1/32 of the store if that is more. A reopening takes time in proportion to the
/// store too, so a large one is reopened less often.
const REPLAY_BYTES_MIN: u64 = 32 << 20;
const REPLAY_DIVISOR: u64 = 32;
/// Room for the segment that sled rewrites when it opens. Its page table fits into 1/32 of the store.
const REOPEN_MARGIN_BYTES: u64 = 1 << 20;

/// Bounds what the engine reads at the next start. Without the disk space for that, the start only takes longer.
///
/// Reads of blocks wait during a reopening. So a new store is reopened while it is filled, before it has readers.
pub(super) fn reopen_if_due(blocks: &Blocks, spare_bytes: u64) -> Result<(), StoreError> {
    let share_bytes = blocks.bytes() / REPLAY_DIVISOR;
    let is_due = blocks.engine().replay_bytes() >= share_bytes.max(raft::drawn!(REPLAY_BYTES_MIN, 2_000));
    let space_bytes = share_bytes + REOPEN_MARGIN_BYTES;
    if !is_due || spare_bytes < space_bytes || raft::mutant!("replay-unbounded") {
        return Ok(());
    }
    let engine = blocks.engine();
    let before = engine.get(rows::SUMMARY)?;
    if !engine.reopen(space_bytes)? {
        return Ok(());
    }
    // sled leaves out damaged changes without an error, and the next checkpoint would hide that from the next start.
    if summary::is_kept(engine, before.as_deref())? || raft::mutant!("reopening-unchecked") {
        return Ok(());
    }
    engine.fail();
    Err(StoreError::corrupt(
        "reopen the store",
        "some rows are missing or out of date; start again, which rebuilds it",
    ))
}

/// The state of the saved index of one store.
#[derive(Default)]
pub(super) struct IndexUpkeep {
    /// The size of the blocks when the last save began, and of the last file that was completed.
    block_bytes: u64,
    file_bytes: u64,
    writer: Option<IndexWriter>,
    /// The blocks after the first position and up to the second have not been read since the start.
    unverified: (Position, Position),
}

impl IndexUpkeep {
    /// For a store that was just opened.
    pub(super) fn new(blocks: &Blocks) -> Self {
        let Coverage { last, block_bytes, file_bytes } = blocks.restored().unwrap_or_default();
        Self { block_bytes, file_bytes, writer: None, unverified: (Position::default(), last) }
    }

    /// While this is true, the index must not be trimmed: the file has the number of dead bytes from before its pages.
    pub(super) const fn is_saving(&self) -> bool {
        self.writer.is_some()
    }

    /// The size of the last file that was completed.
    pub(super) const fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// Whether enough blocks were added for a new file, and it fits. An index is seldom larger than the live rows, and
    /// seldom grows by more than they do.
    pub(super) fn is_due(&self, blocks: &Blocks, growth_bytes_min: u64, spare_bytes: u64) -> bool {
        let growth_bytes = blocks.bytes().saturating_sub(self.block_bytes);
        growth_bytes >= self.file_bytes.max(growth_bytes_min).max(1)
            && blocks.sizes().live_bytes.min(self.file_bytes + growth_bytes) <= spare_bytes
    }

    /// Begins to save the index, or continues. Returns the bytes written. On a full disk, it gives up both files until
    /// the next one is due.
    pub(super) fn save(
        &mut self,
        file: &IndexFile,
        versions: &Versions,
        step_bytes: usize,
        spare_bytes: u64,
    ) -> Result<u64, StoreError> {
        let saved = (spare_bytes > 0).then(|| self.write(file, versions, step_bytes));
        match saved {
            Some(Err(error)) if error.source.kind() != ErrorKind::StorageFull => Err(error),
            // The engine cannot go on after any error.
            Some(Err(error)) if versions.blocks.engine().has_failed() => Err(error),
            Some(Ok(bytes)) => Ok(bytes),
            Some(Err(_)) | None => {
                tracing::warn!("the disk has too little free space to save the index; a start takes longer");
                self.writer = None;
                file.clear().map(|()| 0)
            }
        }
    }

    fn write(&mut self, file: &IndexFile, versions: &Versions, step_bytes: usize) -> Result<u64, StoreError> {
        let before = self.writer.as_ref().map_or(0, IndexWriter::bytes);
        let mut writer = match self.writer.take() {
            Some(writer) => writer,
            None => {
                self.block_bytes = versions.blocks.bytes();
                file.begin(&versions.blocks, versions.saved)?
            }
        };
        let (is_complete, bytes) = (writer.step(&versions.index, step_bytes)?, writer.bytes());
        raft::internal::job_step("index/part-saved");
        if is_complete {
            raft::sometimes!("store/index-saved");
            writer.commit(versions.blocks.engine())?;
            self.file_bytes = bytes;
        } else {
            self.writer = Some(writer);
        }
        Ok(bytes - before)
    }

    /// Reads the next blocks that the start has skipped, about `step_bytes`. Returns their size, or `None` if none is left.
    pub(super) fn verify(&mut self, blocks: &Blocks, step_bytes: usize) -> Result<Option<u64>, StoreError> {
        let ((at, end), mut bytes) = (&mut self.unverified, 0);
        while at < end && bytes <= step_bytes && !raft::mutant!("blocks-unverified") {
            let Some(block) = blocks.after(*at)? else { break };
            blocks.rows_of(&block)?;
            (*at, bytes) = (block.last, bytes + block.bytes.len());
        }
        Ok((bytes > 0).then_some(bytes as u64))
    }
}

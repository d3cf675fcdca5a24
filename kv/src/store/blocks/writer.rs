//! Appends rows to the blocks of a store, and their large values to files.

use std::path::Path;
use std::sync::Arc;

use super::{Blocks, Place};
use crate::store::block::{Block, BlockBuilder};
use crate::store::row::RowRef;
use crate::store::values::{Content, ValueFile, ValueWriter};
use crate::store::{RowChange, Store, StoreError, rows};
use crate::version::ClusterVersion;

/// Appends rows to a store, in order and in runs: call [`push`](Self::push) until the run [is full](Self::is_full),
/// then [`write_run`](Self::write_run). The blocks are durable after a flush.
pub(crate) struct BlockWriter {
    blocks: Arc<Blocks>,
    builder: BlockBuilder,
    /// Blocks that are not in the engine yet. Readers must not find them in the directory.
    run: Vec<Place>,
    run_rows: Vec<RowChange>,
    /// The size of the rows since the last run.
    run_bytes: usize,
    run_bytes_max: usize,
    /// `None` if all values stay in their rows.
    values: Option<ValueWriter>,
    /// The size of the values that were separated since the last run.
    separated_bytes: u64,
    /// The files that were added. The caller writes their tables.
    pub(crate) files: Vec<Arc<ValueFile>>,
}

impl BlockWriter {
    /// `version` decides whether large values go to files.
    pub(crate) fn new(blocks: Arc<Blocks>, run_bytes_max: usize, version: ClusterVersion) -> Self {
        let builder = BlockBuilder::new(blocks.bytes_max);
        let values = (version >= ClusterVersion::V3).then(|| ValueWriter::new(blocks.value_dir.clone()));
        let (run, run_rows, files) = Default::default();
        Self {
            blocks,
            builder,
            run,
            run_rows,
            run_bytes: 0,
            run_bytes_max,
            values,
            separated_bytes: 0,
            files,
        }
    }

    /// Adds the next row.
    pub(crate) fn push(&mut self, row: RowRef<'_>) {
        self.push_compressed(row, None);
    }

    /// Adds the next row, with the zstd frame of its value if there is one.
    pub(crate) fn push_compressed(&mut self, row: RowRef<'_>, frame: Option<&[u8]>) {
        let full =
            if self.values.as_mut().is_some_and(|values| values.take(row, frame, || self.blocks.files())) {
                self.separated_bytes += row.value.len() as u64;
                self.builder.push(RowRef { value: &row.checksum(), ..row })
            } else {
                self.builder.push(row)
            };
        if let Some(full) = full {
            self.add(full);
        }
        self.run_bytes += row.key.len() + row.value.len();
    }

    /// Adds the next rows as the block that they are in, unless `has_large` says that it holds large values to separate.
    pub(crate) fn push_block(&mut self, block: Block, has_large: bool) {
        if has_large && self.values.is_some() {
            return block.rows().into_iter().flatten().for_each(|row| self.push(row));
        }
        self.end_block();
        self.run_bytes += block.bytes.len();
        self.add(block);
    }

    /// Adds a whole value file, before its rows. It is linked if `existing` names a file with this content.
    pub(crate) fn add_file(&mut self, content: &Content, existing: Option<&Path>) -> Result<(), StoreError> {
        self.run_bytes += content.records.len();
        // A damaged snapshot may have lost the file.
        let existing = existing.filter(|path| !matches!(self.blocks.value_dir.disk.exists(path), Ok(false)));
        let file = match existing.filter(|_| !raft::mutant!("load-copies-files")) {
            Some(path) => self.blocks.value_dir.link(path, content)?,
            None => self.blocks.value_dir.write(content)?,
        };
        self.add_file_to_list(file);
        Ok(())
    }

    fn add_file_to_list(&mut self, file: Arc<ValueFile>) {
        self.blocks.set_files(self.blocks.files().changed(&[], std::slice::from_ref(&file)));
        self.files.push(file);
    }

    fn add(&mut self, block: Block) {
        if raft::mutant!("block-early") {
            self.blocks.write().add(Place::of(&block));
        } else {
            self.run.push(Place::of(&block));
        }
        let row = |part, bytes| (rows::block_key(block.first, part), Some(bytes));
        if block.bytes.len() <= self.blocks.bytes_max {
            // This takes over the block's memory.
            self.run_rows.push(row(0, block.bytes.into()));
        } else {
            let parts = (0..).zip(block.bytes.chunks(self.blocks.bytes_max));
            self.run_rows.extend(parts.map(|(part, bytes)| row(part, bytes.to_vec())));
        }
    }

    /// Whether it is time to write the run.
    pub(crate) fn is_full(&self) -> bool {
        self.run_bytes >= self.run_bytes_max
    }

    /// Ends the last block and file, after all rows. Returns whether there was a block. They are written with the next run.
    pub(crate) fn end(&mut self) -> bool {
        if let Some(values) = &mut self.values {
            values.end();
        }
        self.end_block()
    }

    fn end_block(&mut self) -> bool {
        let last = self.builder.finish();
        last.map(|last| self.add(last)).is_some()
    }

    /// The rows that the next run writes to the engine.
    pub(crate) fn run_rows(&self) -> &[RowChange] {
        &self.run_rows
    }

    /// Writes the complete blocks and files. Returns the size of the blocks, and of the values that were separated. Unless the
    /// engine has failed, the call can be repeated after an error.
    pub(crate) fn write_run(&mut self) -> Result<u64, StoreError> {
        self.run_bytes = 0;
        while let Some(values) = &mut self.values
            && let Some(file) = values.write_next()?
        {
            self.add_file_to_list(file);
        }
        self.blocks.engine.load(std::mem::take(&mut self.run_rows))?;
        let mut directory = self.blocks.write();
        let before = directory.bytes;
        self.run.drain(..).for_each(|place| directory.add(place));
        Ok(directory.bytes - before + std::mem::take(&mut self.separated_bytes))
    }
}

//! The file `INDEX`: the index and the list of blocks as they were at some checkpoint. A start that has it reads only the later blocks.
//!
//! ```text
//! { length: u64  frame }*       the first frame is the list of blocks, the others are pages of the index
//! ```
//!
//! The file does not say whether it is valid. The store does, in one row, the *seal*:
//!
//! ```text
//! format: u8  length of the file: u64  crc32c of the file: u32
//! ```
//!
//! The seal is written after the checkpoint and the file are durable. Blocks never change, so the file then stays true for as long as
//! that store exists. A copy of the store, an installed snapshot, another member's store and an earlier state of this one all lack
//! the seal. So they ignore the file, as they ignore a damaged one.
//!
//! Release 0.2.0 ignores the seal and removes the file. It leaves a file of format 1 under the same name, which no seal names.
//!
//! The file hides the damaged blocks that a start would find. So it is removed when the store [fails](Engine::on_failure).

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft::datadir;
use raft::disk::remove::{self, Replacement};
use raft::disk::{File, OpenMode, SharedDisk, read_despite_damage};

use super::blocks::{Blocks, Directory, SavedIndex};
use super::engine::Engine;
use super::index::{Index, SaveCursor, SavedPages};
use super::{Store, StoreError, rows};
use crate::command::Revision;

const FORMAT: u8 = 2;

/// Identifies the content of a file.
#[derive(Clone, Copy, Debug, Default)]
struct Seal {
    bytes: u64,
    crc: u32,
}

impl Seal {
    fn add(&mut self, bytes: &[u8]) {
        self.bytes += bytes.len() as u64;
        self.crc = crc32c::crc32c_append(self.crc, bytes);
    }

    fn encode(self) -> Vec<u8> {
        [&[FORMAT][..], &self.bytes.to_le_bytes(), &self.crc.to_le_bytes()].concat()
    }
}

/// The place of the file in a store directory.
#[derive(Clone)]
pub(crate) struct IndexFile {
    disk: SharedDisk,
    dir: PathBuf,
}

impl IndexFile {
    pub(crate) fn new(disk: SharedDisk, dir: &Path) -> Self {
        Self { disk, dir: dir.to_owned() }
    }

    fn failed(&self, what: &str, error: io::Error) -> StoreError {
        StoreError::io(format!("{what} {}", self.dir.join(datadir::INDEX).display()), error)
    }

    /// Reads the file, if `engine` has its seal. Otherwise removes it.
    pub(crate) fn load(&self, engine: &Engine) -> Result<Option<SavedIndex>, StoreError> {
        self.remove_named(datadir::INDEX_STAGED)?;
        let path = self.dir.join(datadir::INDEX);
        if !self.disk.exists(&path).map_err(|error| self.failed("read", error))? {
            return Ok(None);
        }
        let seal = engine.get(rows::INDEX_SEAL)?.unwrap_or_default();
        let saved = self.disk.open(&path, OpenMode::Read).and_then(|file| read(&*file, &seal));
        let saved = saved.map_err(|error| self.failed("read", error))?;
        if saved.is_none() {
            raft::sometimes!("store/index-refused");
            tracing::info!(
                "the saved index is of another release or store, or is damaged; reading all blocks"
            );
            self.remove()?;
        }
        Ok(saved)
    }

    /// Removes the file if `engine` fails from now on, so that the next start reads all blocks.
    pub(crate) fn remove_on_failure(&self, engine: &Engine) {
        let file = self.clone();
        engine.on_failure(Arc::new(move || {
            if !raft::mutant!("index-hides-damage")
                && let Err(error) = file.remove()
            {
                tracing::warn!(%error, "cannot remove the saved index; remove it if the node fails again after a restart");
            }
        }));
    }

    /// Needs no sync: a file that reappears is as true as it was, or lacks its seal.
    fn remove(&self) -> Result<(), StoreError> {
        self.remove_named(datadir::INDEX)
    }

    /// Removes the file, and an incomplete one. Its writer must be dropped.
    pub(crate) fn clear(&self) -> Result<(), StoreError> {
        self.remove_named(datadir::INDEX_STAGED).and_then(|()| self.remove())
    }

    fn remove_named(&self, name: &str) -> Result<(), StoreError> {
        let (disk, path) = (&*self.disk, self.dir.join(name));
        let remove = || match disk.exists(&path)? {
            true => remove::large_file(disk, &path, Replacement::Store),
            false => Ok(()),
        };
        remove().map_err(|error| StoreError::io(format!("remove {}", path.display()), error))
    }

    /// Begins a new file with the blocks up to revision `through`, which must be that of a durable checkpoint.
    pub(crate) fn begin(&self, blocks: &Blocks, through: Revision) -> Result<IndexWriter, StoreError> {
        let staged = self.disk.open(&self.dir.join(datadir::INDEX_STAGED), OpenMode::CreateNew);
        let staged = staged.map_err(|error| self.failed("write", error))?;
        let (file, cursor) = (self.clone(), SaveCursor::new(through));
        let mut writer = IndexWriter { file, staged, seal: Seal::default(), cursor };
        writer.append(&blocks.save(through))?;
        Ok(writer)
    }
}

/// Reads a file frame by frame, so that the index is not in memory twice. Returns `None` unless it has this seal.
fn read(file: &dyn File, seal: &[u8]) -> io::Result<Option<SavedIndex>> {
    let (file_bytes, mut found, mut buffer) = (file.len()?, Seal::default(), Vec::new());
    let (mut directory, mut pages) = (None, SavedPages::default());
    while found.bytes < file_bytes {
        let mut length = [0; size_of::<u64>()];
        read_despite_damage(file, &mut length, found.bytes)?;
        found.add(&length);
        let length = u64::from_le_bytes(length);
        if length == 0 || length > file_bytes.saturating_sub(found.bytes) {
            return Ok(None);
        }
        buffer.resize(length as usize, 0);
        read_despite_damage(file, &mut buffer, found.bytes)?;
        found.add(&buffer);
        let added = match directory {
            None => Directory::restore(&buffer).map(|restored| directory = Some(restored)),
            Some(_) => pages.add(&buffer),
        };
        if added.is_none() {
            return Ok(None);
        }
    }
    let is_sealed = found.encode() == seal || raft::mutant!("index-unsealed");
    Ok(directory.filter(|_| is_sealed).map(|directory| SavedIndex {
        directory,
        index: pages.finish(),
        file_bytes,
    }))
}

/// A file that is being written. If it is given up, [`IndexFile::clear`] or the next start removes it.
pub(crate) struct IndexWriter {
    file: IndexFile,
    staged: Box<dyn File>,
    seal: Seal,
    cursor: SaveCursor,
}

impl IndexWriter {
    /// The size of the file so far.
    pub(crate) const fn bytes(&self) -> u64 {
        self.seal.bytes
    }

    /// Writes the next pages, about `step_bytes`. Returns whether these were the last. The index must not be trimmed until then.
    pub(crate) fn step(&mut self, index: &Index, step_bytes: usize) -> Result<bool, StoreError> {
        let mut frame = Vec::new();
        while !self.cursor.is_done() && frame.len() <= step_bytes {
            index.save(&mut self.cursor, &mut frame);
        }
        if !frame.is_empty() {
            self.append(&frame)?;
        }
        // One sync of the whole file would delay those of the log.
        self.staged.sync_data().map_err(|error| self.file.failed("sync", error))?;
        Ok(self.cursor.is_done())
    }

    fn append(&mut self, frame: &[u8]) -> Result<(), StoreError> {
        for bytes in [&(frame.len() as u64).to_le_bytes()[..], frame] {
            self.staged.write_at(bytes, self.seal.bytes).map_err(|error| self.file.failed("write", error))?;
            self.seal.add(bytes);
        }
        Ok(())
    }

    /// Replaces the last file with this complete one. After a crash in between, the start reads all blocks.
    pub(crate) fn commit(self, engine: &Engine) -> Result<(), StoreError> {
        let IndexFile { disk, dir } = &self.file;
        self.file.remove_on_failure(engine);
        let seal = vec![(rows::INDEX_SEAL.to_vec(), Some(self.seal.encode()))];
        engine.reserve_for_write(&seal)?;
        engine.write(seal)?;
        engine.flush()?;
        // A rename would free all of it at once, which delays the syncs of the log.
        self.file.remove()?;
        let renamed = disk
            .rename(&dir.join(datadir::INDEX_STAGED), &dir.join(datadir::INDEX))
            .and_then(|()| disk.sync_dir(dir));
        renamed.map_err(|error| self.file.failed("write", error))?;
        // A read on another thread may have failed before the file had its name.
        if engine.has_failed() { self.file.remove() } else { Ok(()) }
    }
}

//! The blocks of a store on disk, and a directory of them in memory.
//!
//! Blocks are only added, in the order of their positions, and never changed or removed. When most rows of a store are
//! *dead*, which means that they cannot be read any more, the [cleanup](crate::state_machine) copies the others to a
//! new store, which replaces this one. So readers need no lock while they read.

mod writer;

use std::ops::ControlFlow;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use bytes::Bytes;

use super::block::Block;
use super::engine::{ClosedStore, Engine};
use super::index::{Dropped, Index, IndexBuilder};
use super::row::{Position, Row, RowRef, Stamp};
use super::values::{DamagedValue, FileList, OpenFile, Outlook, Rows, ValueDir};
use super::{RowChange, Store, StoreError, rows, varint};
use crate::command::Revision;

pub(crate) use writer::BlockWriter;

/// A block in the directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Place {
    first: Position,
    last: Position,
    bytes: u32,
}

impl Place {
    fn of(block: &Block) -> Self {
        let bytes = u32::try_from(block.bytes.len()).unwrap_or(u32::MAX);
        Self { first: block.first, last: block.last, bytes }
    }
}

/// The list of a store's blocks.
#[derive(Debug, Default)]
pub(crate) struct Directory {
    /// In order.
    places: Vec<Place>,
    /// The size of all blocks.
    bytes: u64,
    /// The size of the dead rows in them, roughly.
    dead_bytes: u64,
}

impl Directory {
    fn add(&mut self, place: Place) {
        assert!(
            self.places.last().is_none_or(|last| last.last < place.first),
            "the block at {:?} was added after a later one",
            place.first
        );
        self.places.push(place);
        self.bytes += u64::from(place.bytes);
    }

    /// The number of blocks that start at or before `position`.
    fn until(&self, position: Position) -> usize {
        self.places.partition_point(|place| place.first <= position)
    }

    /// Reads what [`Blocks::save`] has written. Returns `None` if it is malformed.
    pub(crate) fn restore(mut bytes: &[u8]) -> Option<Self> {
        let bytes = &mut bytes;
        let mut directory = Self { dead_bytes: varint::take(bytes)?, ..Self::default() };
        while !bytes.is_empty() {
            let mut position =
                || Some(Position { revision: varint::take(bytes)?, order: varint::take_u32(bytes)? });
            let (first, last) = (position()?, position()?);
            if directory.places.last().is_some_and(|before| before.last >= first) {
                return None;
            }
            directory.add(Place { first, last, bytes: varint::take_u32(bytes)? });
        }
        Some(directory)
    }
}

/// The content of a valid [saved index](super::saved_index).
pub(crate) struct SavedIndex {
    pub(crate) directory: Directory,
    pub(crate) index: Index,
    pub(crate) file_bytes: u64,
}

/// The blocks that a start has taken from a saved index, and has not read.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Coverage {
    /// The end of the last one.
    pub(crate) last: Position,
    pub(crate) block_bytes: u64,
    /// The size of the saved index.
    pub(crate) file_bytes: u64,
}

impl Coverage {
    fn of(saved: &SavedIndex) -> Self {
        let last = saved.directory.places.last().map_or_else(Position::default, |place| place.last);
        Self { last, block_bytes: saved.directory.bytes, file_bytes: saved.file_bytes }
    }
}

/// The sizes of a store's blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Sizes {
    /// The rows that some readable revision shows, roughly.
    pub(crate) live_bytes: u64,
    /// The others.
    pub(crate) dead_bytes: u64,
}

pub(crate) struct Blocks {
    engine: Arc<Engine>,
    /// The maximum size of a block that fits into one row. Larger ones are stored in parts.
    bytes_max: usize,
    directory: RwLock<Directory>,
    value_dir: Arc<ValueDir>,
    /// The files with the separated values.
    files: RwLock<FileList>,
    restored: Option<Coverage>,
    is_discarded: bool,
}

fn damaged(what: impl Into<String>) -> StoreError {
    StoreError::corrupt("read a block", what)
}

impl Blocks {
    /// The blocks of an empty store.
    pub(crate) fn empty(engine: Arc<Engine>, value_dir: Arc<ValueDir>) -> Self {
        let bytes_max = engine.row_bytes_max() - rows::BLOCK_KEY_BYTES;
        let (directory, files) = Default::default();
        Self { engine, bytes_max, directory, value_dir, files, restored: None, is_discarded: false }
    }

    /// Stands in for blocks that were discarded, until a snapshot replaces them. The index still names their rows, and each read
    /// fails as that of a value whose repair is under way. So a reader waits or asks another member, and never gets a wrong answer.
    pub(crate) fn into_discarded(self) -> Self {
        Self { is_discarded: true, ..self }
    }

    pub(crate) const fn is_discarded(&self) -> bool {
        self.is_discarded
    }

    fn check_readable(&self, position: Position) -> Result<(), StoreError> {
        if !self.is_discarded {
            return Ok(());
        }
        let missing = DamagedValue { revision: position.revision, outlook: Outlook::Sought };
        Err(StoreError::io("read a discarded store", std::io::Error::other(missing)))
    }

    /// Opens the blocks of a store, and builds the index of their rows. `committed` is the newest revision that belongs
    /// to the store's last checkpoint. Later blocks are removed, because the log produces their rows again, perhaps
    /// divided into other blocks.
    ///
    /// With a saved index, only the later blocks are read. The index is then not trimmed to `floor`.
    pub(crate) fn open(
        engine: Arc<Engine>,
        (value_dir, files): (Arc<ValueDir>, FileList),
        committed: Revision,
        floor: Revision,
        saved: Option<SavedIndex>,
    ) -> Result<(Self, Index), StoreError> {
        let restored = saved.as_ref().map(Coverage::of);
        let (directory, saved) = saved.map(|saved| (saved.directory, saved.index)).unzip();
        let mut scan = Opening { committed, directory: directory.unwrap_or_default(), ..Opening::default() };
        let known = scan.directory.places.last().map(|last| rows::block_key(last.last, u32::MAX));
        let (first, to) = rows::BLOCKS;
        let from = known.as_deref().unwrap_or(first);
        let mut damage = None;
        engine.scan(from, Some(to), &mut |key, value| match scan.row(key, value) {
            Ok(()) => ControlFlow::Continue(()),
            Err(what) => {
                damage = Some(what);
                ControlFlow::Break(())
            }
        })?;
        if !scan.parts.is_empty() {
            damage.get_or_insert_with(|| format!("the block at {:?} is incomplete", scan.first));
        }
        if let Some(damage) = damage {
            return Err(damaged(damage));
        }
        if !scan.leftovers.is_empty() {
            engine.load(scan.leftovers)?;
            // A start can wait for disk space. A running member would stop if the engine wrote these changes later, without space.
            engine.flush()?;
        }
        let (index, dropped) = match saved {
            Some(index) => {
                raft::sometimes!("store/index-restored");
                if !raft::mutant!("index-tail-skipped") {
                    scan.index.add_to(&index);
                }
                (index, Dropped::default())
            }
            None => {
                let (index, mut dropped) = scan.index.finish(floor);
                // The last value file may be gone, while the blocks still have the short rows of its values.
                if !scan.has_large_values && !raft::mutant!("filed-values-count-as-rows") {
                    dropped.bytes -= std::mem::take(&mut dropped.large_bytes);
                }
                (index, dropped)
            }
        };
        let blocks =
            Self { directory: RwLock::new(scan.directory), restored, ..Self::empty(engine, value_dir) };
        blocks.set_files(files);
        blocks.add_dead(dropped);
        Ok((blocks, index))
    }

    /// The list of the blocks up to revision `through`, for [`Directory::restore`].
    pub(crate) fn save(&self, through: Revision) -> Vec<u8> {
        let (directory, mut out) = (self.read(), Vec::new());
        varint::push(&mut out, directory.dead_bytes);
        for Place { first, last, bytes } in
            directory.places.iter().take_while(|place| place.last.revision <= through)
        {
            for position in [first, last] {
                varint::push(&mut out, position.revision);
                varint::push(&mut out, position.order.into());
            }
            varint::push(&mut out, (*bytes).into());
        }
        out
    }

    fn read(&self) -> RwLockReadGuard<'_, Directory> {
        self.directory.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Directory> {
        self.directory.write().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn engine(&self) -> &Engine {
        &self.engine
    }

    /// Whether the store can go on after an error: no write has been left with an unknown outcome.
    pub(crate) fn is_unharmed(&self) -> bool {
        !self.engine.has_failed() && !self.value_dir.is_frozen()
    }

    pub(crate) const fn value_dir(&self) -> &Arc<ValueDir> {
        &self.value_dir
    }

    pub(crate) fn files(&self) -> FileList {
        self.files.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Only one job at a time changes the files of a store.
    pub(crate) fn set_files(&self, files: FileList) {
        *self.files.write().unwrap_or_else(PoisonError::into_inner) = files;
    }

    /// Closes a replaced store, unless somebody still reads it.
    pub(crate) fn close(self) -> Option<ClosedStore> {
        Arc::into_inner(self.engine).map(Engine::close)
    }

    /// What the start has taken from a saved index, if it had one.
    pub(crate) const fn restored(&self) -> Option<Coverage> {
        self.restored
    }

    /// The size of all blocks.
    pub(crate) fn bytes(&self) -> u64 {
        self.read().bytes
    }

    pub(crate) fn sizes(&self) -> Sizes {
        let directory = self.read();
        // The sizes of dead rows are estimated, so their sum can be too large.
        let dead_bytes = directory.dead_bytes.min(directory.bytes);
        Sizes { live_bytes: directory.bytes - dead_bytes, dead_bytes }
    }

    /// Records that these versions are not readable any more.
    pub(crate) fn add_dead(&self, dropped: Dropped) {
        let bytes = self.row_bytes(dropped);
        self.write().dead_bytes += bytes;
    }

    /// The space that these versions take in blocks, roughly.
    fn row_bytes(&self, dropped: Dropped) -> u64 {
        if self.files().is_empty() { dropped.bytes } else { dropped.bytes - dropped.large_bytes }
    }

    /// The number of rows in which a block is stored.
    const fn parts(&self, place: Place) -> u32 {
        (place.bytes as usize).div_ceil(self.bytes_max) as u32
    }

    fn load(&self, place: Place) -> Result<Block, StoreError> {
        self.load_parts(place).inspect_err(|_| self.engine.fail())
    }

    fn load_parts(&self, place: Place) -> Result<Block, StoreError> {
        let first = place.first;
        let part = |part| {
            let found = self.engine.get(&rows::block_key(first, part))?;
            found.ok_or_else(|| damaged(format!("part {part} of the block at {first:?} is missing")))
        };
        let bytes = match self.parts(place) {
            1 => part(0)?,
            parts => (0..parts).map(part).collect::<Result<Vec<_>, _>>()?.concat().into(),
        };
        let block = Block::parse(first, bytes).filter(|block| Place::of(block) == place);
        block.ok_or_else(|| damaged(format!("the block at {first:?} has a damaged header")))
    }

    /// The rows of one of these blocks.
    pub(crate) fn rows_of<'a>(&self, block: &'a Block) -> Result<Vec<RowRef<'a>>, StoreError> {
        block.rows().ok_or_else(|| {
            self.engine.fail();
            damaged(format!("the block at {:?} is malformed", block.first))
        })
    }

    fn missing(&self, position: Position) -> StoreError {
        self.engine.fail();
        damaged(format!("the row at {position:?} is missing"))
    }

    fn place_of(&self, position: Position) -> Option<Place> {
        let directory = self.read();
        directory.places.get(directory.until(position).checked_sub(1)?).copied()
    }

    /// Reads the last block that begins at `position` or before.
    pub(crate) fn covering(&self, position: Position) -> Result<Option<Block>, StoreError> {
        self.check_readable(position)?;
        self.place_of(position).map(|place| self.load(place)).transpose()
    }

    /// Reads the row at a position, if it is still there. In place of a separated value, it has the checksum.
    pub(crate) fn row(&self, position: Position) -> Result<Option<Row>, StoreError> {
        let block = self.covering(position)?;
        let rows = block.as_ref().and_then(Block::rows).unwrap_or_default();
        Ok(rows.into_iter().find(|row| row.stamp.position() == position).map(Row::from))
    }

    pub(crate) const fn rows(&self) -> RowReader<'_> {
        RowReader { blocks: self, last: None }
    }

    /// Reads the block that has the next row after `position`, in order. It may also have earlier rows.
    pub(crate) fn after(&self, position: Position) -> Result<Option<Block>, StoreError> {
        self.check_readable(position)?;
        let place = {
            let directory = self.read();
            let until = directory.until(position);
            let current = until.checked_sub(1).and_then(|at| directory.places.get(at));
            current.filter(|place| place.last > position).or_else(|| directory.places.get(until)).copied()
        };
        place.map(|place| self.load(place)).transpose()
    }
}

/// The state of a scan over the rows of all blocks.
#[derive(Default)]
struct Opening {
    committed: Revision,
    directory: Directory,
    index: IndexBuilder,
    /// Whether a block has a large value itself, as before cluster version 4.
    has_large_values: bool,
    /// Rows of a checkpoint that was interrupted.
    leftovers: Vec<RowChange>,
    /// The first position of the current block, and its parts so far; empty between blocks.
    first: Position,
    parts: Vec<u8>,
}

impl Opening {
    /// Takes the next row. The error says what is damaged.
    fn row(&mut self, key: &[u8], value: &[u8]) -> Result<(), String> {
        let (first, part) =
            rows::parse_block_key(key).ok_or_else(|| format!("the row key {key:02x?} is malformed"))?;
        if first.revision > self.committed {
            self.leftovers.push((key.to_vec(), None));
            return Ok(());
        }
        if (part == 0) != self.parts.is_empty() {
            return Err(format!("the block at {:?} is incomplete", first.min(self.first)));
        }
        if part == 0 && self.directory.places.last().is_some_and(|last| first <= last.last) {
            return Err(format!("the block at {first:?} overlaps the one before it"));
        }
        self.first = first;
        self.parts.extend_from_slice(value);
        let malformed = || format!("the block at {first:?} is malformed");
        let (length, _) = Block::header(&self.parts).ok_or_else(malformed)?;
        if self.parts.len() < length {
            return Ok(());
        }
        let block = Block::parse(first, std::mem::take(&mut self.parts).into()).ok_or_else(malformed)?;
        for row in block.rows().ok_or_else(malformed)? {
            self.has_large_values |= row.value.len() >= super::row::LARGE_VALUE_BYTES;
            self.index.push(row.key, row.stamp);
        }
        self.directory.add(Place::of(&block));
        Ok(())
    }
}

/// Reads rows, and keeps the last block for the next one.
pub(crate) struct RowReader<'a> {
    blocks: &'a Blocks,
    last: Option<Block>,
}

impl RowReader<'_> {
    /// The only block that may have a row at this position.
    fn block(&mut self, position: Position) -> Result<Option<&Block>, StoreError> {
        if !self.last.as_ref().is_some_and(|block| (block.first..=block.last).contains(&position)) {
            self.last = self.blocks.covering(position)?;
        }
        Ok(self.last.as_ref())
    }
}

impl Rows for RowReader<'_> {
    fn row(&mut self, position: Position) -> Result<Option<RowRef<'_>>, StoreError> {
        Ok(self.block(position)?.and_then(|block| block.row(position)))
    }
}

/// Reads values, and keeps the last block and the last file for the next one.
pub(crate) struct ValueReader<'a> {
    blocks: &'a Blocks,
    rows: RowReader<'a>,
    files: Option<FileList>,
    open: OpenFile,
}

impl<'a> ValueReader<'a> {
    pub(crate) const fn new(blocks: &'a Blocks) -> Self {
        Self { blocks, rows: blocks.rows(), files: None, open: None }
    }

    /// The value of a version, which must be readable.
    pub(crate) fn read(&mut self, stamp: &Stamp) -> Result<Bytes, StoreError> {
        let position = stamp.position();
        if let Some((file, slot)) = self.files.get_or_insert_with(|| self.blocks.files()).find(position) {
            return file.value(slot, stamp.value_bytes, &mut self.open, &mut self.rows);
        }
        let value = self.rows.block(position)?.and_then(|block| block.value(position));
        // Otherwise it is only the checksum of a value whose file is gone.
        value
            .filter(|value| value.len() == stamp.value_bytes as usize)
            .ok_or_else(|| self.blocks.missing(position))
    }

    /// Calls `visit` with a row that has its value.
    pub(crate) fn with_value<T>(
        &mut self,
        row: RowRef<'_>,
        visit: impl FnOnce(RowRef<'_>) -> T,
    ) -> Result<T, StoreError> {
        Ok(if row.is_separated() {
            visit(RowRef { value: &self.read(&row.stamp)?, ..row })
        } else {
            visit(row)
        })
    }
}

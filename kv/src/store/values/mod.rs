//! Value files: large values beside the engine, compressed, as in WiscKey (Lu et al., FAST 2016).
//!
//! The row of a *separated* value holds only the value's checksum. The value is in the file that covers the row's position. A
//! file is written once and never changes, so snapshots share it through a hard link. Its [table](Table) is in the engine, which
//! stays the authority: a file counts from the batch that adds its table, and until the batch that removes it. Rows name no file,
//! so the cleanup can move values without changing a row.
//!
//! - A file is durable before its table is written.
//! - A file is removed when nothing in memory refers to it: no store, reader or snapshot that is being written.
//! - A record is verified whenever it is read. A damaged one, or one of another store, is never returned, and is [repaired](Repair) from another member.
//!
//! There are value files from cluster version 3 on. The reasons are in `docs/adr/0025-value-files.md`.

mod damage;
mod file;
mod fingerprints;
mod list;
pub(crate) mod record;
mod remains;
mod table;
mod table_copies;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

use raft::datadir;
use raft::disk::remove::{self, Replacement};
use raft::disk::{OpenMode, SharedDisk};

pub(crate) use damage::{DamagedValue, Outlook, Repair, Search};
pub(crate) use file::{OpenFile, Rows, ValueFile};
pub(crate) use fingerprints::{Fingerprints, RESIDUE};
pub(crate) use list::FileList;
pub(crate) use remains::{Place, Remains};
pub(crate) use table::{Content, Table};
pub(crate) use writer::ValueWriter;

pub(crate) use table_copies::TableCopies;

use super::StoreError;
use super::row::{CHECKSUM_BYTES, LARGE_VALUE_BYTES, Position, Stamp};

/// The folder of the value files, in the store directory.
pub(crate) const FOLDER: &str = datadir::VALUES;

/// The name of a value file in that folder.
pub(crate) fn name(number: u64) -> String {
    format!("{number}.values")
}

/// The folder beside it, with what was left of each lost value.
pub(crate) const REMAINS: &str = datadir::REMAINS;
/// A file ends after this many steps of a job.
const STEPS_PER_FILE: u64 = 8;
/// With small steps, a value counts as large if this many fill a step.
const LARGE_VALUES_PER_STEP: usize = 12;
/// A file is synced in parts of this size, because a large sync would delay those of the log.
const SYNC_BYTES: usize = 2 << 20;

/// The folder with the value files of all stores of a node.
pub(crate) struct ValueDir {
    pub(crate) disk: SharedDisk,
    pub(crate) path: PathBuf,
    pub(crate) table_copies: TableCopies,
    pub(crate) remains: Remains,
    pub(crate) value_bytes_min: usize,
    pub(crate) file_bytes_max: u64,
    known: Mutex<Known>,
    /// Called when damage is found or suspected, and for the first file.
    pub(crate) alarm: OnceLock<Box<dyn Fn() + Send + Sync>>,
    /// Whether all files should be verified at once.
    pub(crate) is_suspected: AtomicBool,
    /// Whether the cleanup has repaired files to rewrite.
    pub(crate) has_repairs: AtomicBool,
    /// Whether a value among the files that an earlier member has set aside differed from that in a received snapshot.
    pub(crate) distrusts_set_aside: AtomicBool,
    /// The number of damaged values that were found since the start.
    pub(crate) damaged_total: AtomicU64,
}

#[derive(Default)]
struct Known {
    /// The files on disk, by number.
    files: BTreeMap<u64, Weak<ValueFile>>,
    /// Numbers are not used again.
    last: u64,
    /// Whether the folder is known to be durable.
    exists: bool,
    /// Whether all files must stay.
    is_frozen: bool,
    /// The files up to this number may belong to a [lost](super::lost) store, and must stay.
    kept: u64,
    /// The files whose space is freed when they are removed, although a snapshot may link them.
    given_up: BTreeSet<u64>,
    /// The files that the store did not name at the start. They stay as long as one of the `missing` ones is in use.
    unnamed: BTreeSet<u64>,
    missing: Vec<Weak<ValueFile>>,
}

impl ValueDir {
    /// Finds the files in a store directory. Their sizes follow `step_bytes`.
    pub(crate) fn open(
        disk: SharedDisk,
        store_dir: &Path,
        step_bytes: usize,
    ) -> Result<Arc<Self>, StoreError> {
        let path = store_dir.join(FOLDER);
        let names = match disk.list(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            names => names.map_err(|error| StoreError::io(format!("list {}", path.display()), error))?,
        };
        let numbers = names.iter().filter_map(|name| name.strip_suffix(".values")?.parse().ok());
        let files: BTreeMap<u64, _> = numbers.map(|number| (number, Weak::new())).collect();
        let last = files.keys().next_back().copied().unwrap_or(0);
        Ok(Arc::new(Self {
            table_copies: TableCopies::new(disk.clone(), store_dir),
            remains: Remains::new(disk.clone(), store_dir),
            disk,
            path,
            value_bytes_min: (step_bytes / LARGE_VALUES_PER_STEP)
                .clamp(CHECKSUM_BYTES + 1, LARGE_VALUE_BYTES),
            file_bytes_max: (step_bytes as u64).saturating_mul(STEPS_PER_FILE).clamp(1, 1 << 30),
            known: Mutex::new(Known { files, last, ..Known::default() }),
            alarm: OnceLock::new(),
            is_suspected: AtomicBool::new(false),
            has_repairs: AtomicBool::new(false),
            distrusts_set_aside: AtomicBool::new(false),
            damaged_total: AtomicU64::new(0),
        }))
    }

    fn lock(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn store_dir(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }

    pub(crate) fn path_of(&self, number: u64) -> PathBuf {
        self.path.join(name(number))
    }

    /// Whether there has been a file since the start.
    pub(crate) fn is_used(&self) -> bool {
        self.lock().last > 0
    }

    /// The highest number of a file.
    pub(crate) fn last(&self) -> u64 {
        self.lock().last
    }

    /// Keeps the files up to this number, even if nothing refers to them.
    pub(crate) fn keep_through(&self, number: u64) {
        self.lock().kept = number;
    }

    /// Keeps the files that the store does not name, until those of its `files` that are missing or short have been replaced. An
    /// engine that has lost its last write names a file that the cleanup has freed, and not the one that has its values now.
    pub(crate) fn keep_unnamed_for(&self, files: &FileList) {
        let is_unnamed =
            |(number, file): (&u64, &Weak<ValueFile>)| (file.strong_count() == 0).then_some(*number);
        let unnamed: BTreeSet<u64> = self.lock().files.iter().filter_map(is_unnamed).collect();
        if unnamed.is_empty() || raft::mutant!("unnamed-file-removed") {
            return;
        }
        let length = |file: &ValueFile| self.disk.open(&file.path(), OpenMode::Read)?.len();
        let is_missing =
            |file: &&Arc<ValueFile>| !length(file).is_ok_and(|bytes| bytes >= file.table.bytes());
        let missing = files.iter().filter(is_missing).map(Arc::downgrade).collect();
        let mut known = self.lock();
        (known.unnamed, known.missing) = (unnamed, missing);
    }

    /// Whether files of a lost store are kept.
    pub(crate) fn has_lost_store(&self) -> bool {
        self.lock().kept > 0
    }

    /// The files that only lost stores have.
    fn of_lost_stores(&self) -> Vec<u64> {
        let known = self.lock();
        known
            .files
            .range(..=known.kept)
            .filter(|(_, file)| file.strong_count() == 0)
            .map(|(number, _)| *number)
            .collect()
    }

    /// The size of the files that only lost stores have. Blocks.
    pub(crate) fn lost_bytes(&self) -> u64 {
        let bytes = |number| self.disk.open(&self.path_of(number), raft::disk::OpenMode::Read)?.len();
        self.of_lost_stores().into_iter().filter_map(|number| bytes(number).ok()).sum()
    }

    /// The last revision of which a lost store is known to have a value, or 0.
    pub(crate) fn last_lost_revision(&self) -> u64 {
        let tables = self.of_lost_stores().into_iter().filter_map(|number| self.table_copies.read(number));
        tables.map(|table| table.last().revision).max().unwrap_or(0)
    }

    /// Adds what the lost stores may have of these values to the [remains](Remains). Returns false if a file has no table, so that
    /// this is unknown.
    pub(crate) fn keep_remains_of_lost(&self, positions: &[Position]) -> io::Result<bool> {
        let mut places = Vec::new();
        for number in self.of_lost_stores() {
            let Some(table) = self.table_copies.read(number) else { return Ok(false) };
            let holes = table.holes();
            let slots = positions
                .iter()
                .filter_map(|position| table.find(*position))
                .filter(|slot| !holes.contains(slot));
            places.extend(slots.map(|slot| {
                (table.position(slot), Place { path: self.path_of(number), bytes: table.place(slot) })
            }));
        }
        for (position, place) in places {
            if self.disk.exists(&place.path)? {
                self.remains.keep_unreadable(position, &[place])?;
            }
        }
        Ok(true)
    }

    /// Whether the value of this version belongs into a file.
    pub(crate) const fn is_large(&self, stamp: &Stamp) -> bool {
        stamp.value_bytes as usize >= self.value_bytes_min
    }

    /// The file that a store has under this number, or a new one.
    pub(crate) fn file(self: &Arc<Self>, number: Option<u64>, table: Table) -> Arc<ValueFile> {
        let fingerprints = number.map(|number| self.table_copies.read_fingerprints(number, &table));
        self.register(number, table, fingerprints.unwrap_or_default())
    }

    fn register(
        self: &Arc<Self>,
        number: Option<u64>,
        table: Table,
        fingerprints: Fingerprints,
    ) -> Arc<ValueFile> {
        let mut known = self.lock();
        let number = number.unwrap_or(known.last + 1);
        let file = Arc::new(ValueFile::new(self.clone(), number, table, fingerprints));
        if known.last == 0 {
            self.raise_alarm();
        }
        known.last = known.last.max(number);
        known.files.insert(number, Arc::downgrade(&file));
        file
    }

    /// A file of no store, with one slot that lacks its value. It holds what is found for another member.
    pub(crate) fn detached(self: &Arc<Self>, position: Position) -> Arc<ValueFile> {
        let mut content = Content::default();
        content.push(position, record::HOLE);
        Arc::new(ValueFile::new(self.clone(), 0, content.table, content.fingerprints))
    }

    /// Writes a new file, durably.
    pub(crate) fn write(self: &Arc<Self>, content: &Content) -> Result<Arc<ValueFile>, StoreError> {
        let file = self.add(content, |path| self.write_records(path, &content.records))?;
        file.confirm_all(&content.records);
        Ok(file)
    }

    /// Links a durable file of a snapshot as a new file, durably.
    pub(crate) fn link(
        self: &Arc<Self>,
        source: &Path,
        content: &Content,
    ) -> Result<Arc<ValueFile>, StoreError> {
        self.add(content, |path| self.disk.link(source, path))
    }

    fn add(
        self: &Arc<Self>,
        content: &Content,
        create: impl FnOnce(&Path) -> io::Result<()>,
    ) -> Result<Arc<ValueFile>, StoreError> {
        let table = &content.table;
        let file = self.register(None, table.clone(), content.all_fingerprints());
        let path = file.path();
        let add = || {
            if !self.lock().exists {
                self.disk.create_dir_all(&self.path)?;
                self.table_copies.create_folder()?;
                self.disk.sync_dir(self.store_dir())?;
                self.lock().exists = true;
            }
            create(&path)?;
            self.table_copies.write(file.number, table)?;
            self.table_copies.write_fingerprints(file.number, table, &file.fingerprints)?;
            self.table_copies.sync()?;
            self.disk.sync_dir(&self.path)
        };
        add().map(|()| file).map_err(|error| StoreError::io(format!("write {}", path.display()), error))
    }

    fn write_records(&self, path: &Path, records: &[u8]) -> io::Result<()> {
        let file = self.disk.open(path, OpenMode::CreateNew)?;
        file.will_grow_to(records.len() as u64);
        for (part, offset) in records.chunks(SYNC_BYTES).zip((0..).step_by(SYNC_BYTES)) {
            file.write_at(part, offset)?;
            if !raft::mutant!("value-nosync") {
                file.sync_data()?;
            }
        }
        Ok(())
    }

    /// Writes the copies of these files' tables that are missing or damaged, and removes those that have no file.
    pub(crate) fn renew_table_copies(&self, files: &FileList) -> io::Result<()> {
        let copies = &self.table_copies;
        let mut orphans = copies.numbers();
        orphans.retain(|number| !self.lock().files.contains_key(number));
        orphans.into_iter().try_for_each(|number| copies.remove(number))?;
        let mut orphans = copies.numbers_with_fingerprints();
        orphans.retain(|number| !self.lock().files.contains_key(number));
        orphans.into_iter().try_for_each(|number| copies.remove_fingerprints(number))?;
        let mut lacking = files.iter().filter(|file| copies.read(file.number).as_ref() != Some(&file.table));
        lacking.try_for_each(|file| copies.write(file.number, &file.table))?;
        copies.sync()
    }

    /// Reads a whole file, if it is intact and has this table.
    pub(crate) fn read_whole(&self, number: u64, table: Table) -> Option<Content> {
        self.read_whole_at(&self.path_of(number), table)
    }

    fn read_whole_at(&self, path: &Path, table: Table) -> Option<Content> {
        let mut content = Content { records: vec![0; table.bytes() as usize], table, ..Content::default() };
        let file = self.disk.open(path, OpenMode::Read).ok()?;
        let read = file.read_at(&mut content.records, 0).ok()?;
        (read == content.records.len() && content.is_intact()).then_some(content)
    }

    /// Keeps all files until the next start, because a failed write has left it unknown which ones the store has.
    pub(crate) fn freeze(&self) {
        self.lock().is_frozen = true;
    }

    /// Whether a failed write has [frozen](Self::freeze) the files. Only a new start ends that.
    pub(crate) fn is_frozen(&self) -> bool {
        self.lock().is_frozen
    }

    /// Has all files verified soon.
    pub(crate) fn suspect_all(&self) {
        self.is_suspected.store(true, Ordering::Relaxed);
        self.raise_alarm();
    }

    pub(crate) fn raise_alarm(&self) {
        if let Some(alarm) = self.alarm.get() {
            alarm();
        }
    }

    /// Has the space of a file freed when it is removed, even if a snapshot links it. A durable file must have all of its values.
    pub(crate) fn give_up(&self, number: u64) {
        self.lock().given_up.insert(number);
    }

    /// Removes one file that nothing refers to. Returns whether there was one.
    pub(crate) fn remove_unused(&self) -> Result<bool, StoreError> {
        let unused = {
            let known = &mut *self.lock();
            if known.missing.iter().all(|file| file.strong_count() == 0) {
                known.unnamed.clear();
            }
            let may_go = |number: &u64| !known.is_frozen && !known.unnamed.contains(number);
            known
                .files
                .extract_if(known.kept + 1.., |number, file| may_go(number) && file.strong_count() == 0)
                .next()
        };
        let Some((number, _)) = unused else { return Ok(false) };
        let path = self.path_of(number);
        if self.lock().given_up.remove(&number) {
            raft::sometimes!("values/damaged-link-freed");
            let freed = remove::content(&*self.disk, &path, Replacement::Store);
            freed.map_err(|error| StoreError::io(format!("truncate {}", path.display()), error))?;
        }
        // Needs no sync: if the name reappears after a crash, the next start removes it.
        match self
            .table_copies
            .remove(number)
            .and_then(|()| self.table_copies.remove_fingerprints(number))
            .and_then(|()| remove::large_file(&*self.disk, &path, Replacement::Store))
        {
            Err(error) => Err(StoreError::io(format!("remove {}", path.display()), error)),
            Ok(()) => Ok(true),
        }
    }
}

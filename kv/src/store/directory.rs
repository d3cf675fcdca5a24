//! The store directory. Its file `CURRENT` names the current store, and records the last entry known to be durable in
//! it.
//!
//! The file lies outside the engine and is replaced atomically: staged, synced, renamed, directory synced. It has three
//! purposes:
//!
//! - It names the current store, `store.N`. So a snapshot is installed by filling a new store and renaming one file.
//! - It records the last entry that a completed checkpoint made durable in that store. An engine that opens empty, or
//!   with an older entry, has lost durable data, even if it looks intact. The state machine then starts from an empty
//!   store and restores the state from a snapshot and the log, or from a peer.
//! - Its format number is the [cluster version](crate::version) that the directory is marked for, or 1 before any mark. An
//!   older release refuses the directory by that number. The file must stay 36 bytes long: 0.1.0 takes a longer one for damage.
//!
//! A start replaces a damaged or missing `CURRENT` from its [copy](super::current_copy).
//!
//! The engine is always flushed before `CURRENT` is written. After a crash between the two, the store is newer than its
//! record, which is safe.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use raft::core::{Index, LogId, Term};
use raft::datadir;
use raft::disk::remove::{self, Replacement};
use raft::disk::{OpenMode, SharedDisk, read_despite_damage};

use super::engine::{ClosedStore, Engine, StoreKind};
use super::lost::Lost;
use super::panics::OnSledPanic;
use super::saved_index::IndexFile;
use super::values::ValueDir;
use super::{StoreError, current_copy};
use crate::version::{ClusterVersion, written_later};

/// The files that say that a store cannot be used, and what they mean.
pub(crate) const MARKS: [(&str, &str); 2] = [
    (datadir::CONDEMNED, "the store was found to be wrong or damaged"),
    (super::lost::NAME, "a store was lost, and is not rebuilt yet"),
];
const MAGIC: &[u8; 4] = b"rkvC";
/// The format before any mark.
const UNMARKED: u32 = 1;
const LENGTH: usize = 4 + 4 + 8 + 8 + 8 + 4;
/// How much is read, so that a longer file of a later format is recognised.
const READ_BYTES_MAX: usize = 4096;

/// The content of the file `CURRENT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Current {
    /// The number of the current store.
    pub(crate) number: u64,
    /// The last entry known to be durable in that store.
    pub(crate) durable: LogId,
    /// The cluster version that a release must support to open the directory.
    pub(crate) version: ClusterVersion,
}

/// A node's store directory: chooses, creates and removes its stores.
pub(crate) struct StoreDir {
    disk: SharedDisk,
    dir: PathBuf,
    kind: StoreKind,
    pub(crate) values: Arc<ValueDir>,
    pub(crate) index_file: IndexFile,
    /// The lock also serialises writes to the file. Otherwise a checkpoint of the old store, running while an install
    /// replaces it, could make the old store the current one again.
    current: Mutex<Current>,
    /// The number of the last store that was created. Numbers are not used again, because a thread may still be
    /// removing the files of an abandoned store.
    created: Mutex<u64>,
    /// The files of lost stores, while they must stay.
    lost: Mutex<Option<Lost>>,
}

/// The result of opening a store directory.
pub(crate) struct Found {
    pub(crate) store_dir: StoreDir,
    /// The current store. Otherwise the reason why it is lost, or `None` if the directory never had a store.
    pub(crate) engine: Result<Engine, Option<String>>,
}

impl StoreDir {
    /// Opens the directory and its current store. Creates the directory if it does not exist.
    pub(crate) fn open(
        disk: SharedDisk,
        dir: PathBuf,
        (kind, step_bytes): (StoreKind, usize),
        supported: ClusterVersion,
    ) -> Result<Found, StoreError> {
        let context = |error| StoreError::io(format!("open the store directory {}", dir.display()), error);
        disk.create_dir_all(&dir).map_err(context)?;
        if let Some(parent) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
            disk.sync_dir(parent).map_err(context)?;
        }
        // The last process may have been killed after it replaced `CURRENT`, but before that was durable.
        disk.sync_dir(&dir).map_err(context)?;
        let found = read(&disk, &dir, supported)?;
        kind.prepare()?;
        let condemned = disk.exists(&dir.join(datadir::CONDEMNED)).map_err(context)?;
        let nothing = Current { number: 0, durable: LogId::ZERO, version: ClusterVersion::OLDEST };
        let values = ValueDir::open(disk.clone(), &dir, step_bytes)?;
        let (created, lost) = Default::default();
        let (index_file, current) = (IndexFile::new(disk.clone(), &dir), Mutex::new(nothing));
        let mut store_dir = Self { disk, dir, kind, values, index_file, current, created, lost };
        if let Some(Ok(current)) = found {
            store_dir.repair_record(current, supported)?;
        }
        let engine = match found {
            None => Err(None),
            Some(Err(damage)) => Err(Some(damage)),
            Some(Ok(current)) if condemned => {
                store_dir.current = Mutex::new(current);
                Err(Some(format!("store.{} was found to be wrong or damaged", current.number)))
            }
            Some(Ok(current)) => {
                store_dir.current = Mutex::new(current);
                let name = || format!("store.{} is missing or damaged", current.number);
                store_dir.kind.open(current.number)?.ok_or_else(|| Some(name()))
            }
        };
        let Current { number, durable, .. } = store_dir.current();
        let everything = Lost {
            last_store: number.saturating_sub(1),
            last_value_file: store_dir.values.last(),
            until: durable.index.next(),
        };
        let lost = Lost::read(&*store_dir.disk, &store_dir.dir, everything);
        store_dir.set_lost(lost.map_err(|error| store_dir.lost_failed(error))?);
        Ok(Found { store_dir, engine })
    }

    /// Writes `CURRENT` or its copy again, if they differ.
    fn repair_record(&self, current: Current, supported: ClusterVersion) -> Result<(), StoreError> {
        if let Some(why) = damage(&self.disk, &self.dir, supported)? {
            tracing::error!(why, "replacing the file from its copy; check the disk");
            return self.record(current);
        }
        let copied = current_copy::write(&*self.disk, &self.dir, &encode(current));
        let synced = copied.and_then(|is_new| if is_new { self.disk.sync_dir(&self.dir) } else { Ok(()) });
        synced.map_err(|error| {
            StoreError::io(format!("copy {}", self.dir.join(datadir::CURRENT).display()), error)
        })
    }

    fn lost(&self) -> Option<Lost> {
        *self.lost.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the files of a lost store are still kept.
    pub(crate) fn has_lost(&self) -> bool {
        self.lost().is_some()
    }

    fn set_lost(&self, lost: Option<Lost>) {
        *self.lost.lock().unwrap_or_else(PoisonError::into_inner) = lost;
        self.values.keep_through(lost.map_or(0, |lost| lost.last_value_file));
    }

    fn lost_failed(&self, error: std::io::Error) -> StoreError {
        StoreError::io(format!("access the record of lost stores in {}", self.dir.display()), error)
    }

    /// Keeps all stores and value files, until a new store has durably reached the current one. If it is unknown how far that was,
    /// the new one must have any entry: it then comes from a snapshot or from entries that the log continues.
    pub(crate) fn keep_as_lost(&self) -> Result<(), StoreError> {
        let last_store = self.kind.numbers()?.into_iter().max().unwrap_or(0);
        let last_value_file = self.values.last();
        // Even if all its files are gone, the next store must not look like the result of a discard.
        let never_had_store = last_store == 0 && last_value_file == 0 && self.current().number == 0;
        if never_had_store || raft::mutant!("lost-store-removed") {
            return Ok(());
        }
        let until = self.current().durable.index.max(self.lost().map_or(Index(1), |earlier| earlier.until));
        let lost = Lost { last_store, last_value_file, until };
        lost.write(&*self.disk, &self.dir).map_err(|error| self.lost_failed(error))?;
        self.set_lost(Some(lost));
        Ok(())
    }

    /// Whether an empty store has replaced one that was not lost. In any other empty store, value files may be from a checkpoint that
    /// was interrupted, and the last copies if the log is damaged.
    pub(crate) fn was_discarded(&self) -> bool {
        let Current { number, durable, .. } = self.current();
        number > 1 && durable == LogId::ZERO && self.lost().is_none()
    }

    fn replaced_lost(&self) -> Option<Lost> {
        self.lost().filter(|lost| self.current().durable.index >= lost.until)
    }

    /// Whether there are lost stores, and the current one has come as far as they had.
    pub(crate) fn has_replaced_lost(&self) -> bool {
        self.replaced_lost().is_some()
    }

    /// Once the lost stores are replaced, returns them to be removed, and lets their value files be removed.
    pub(crate) fn release_lost(&self) -> Result<Vec<ClosedStore>, StoreError> {
        let Some(lost) = self.replaced_lost() else {
            return Ok(Vec::new());
        };
        raft::sometimes!("store/lost-store-replaced");
        tracing::info!("the store is rebuilt; removing the files of the lost one");
        self.release(lost)
    }

    /// Does the same before they are replaced, because a majority of the voters holds the state intact.
    pub(crate) fn discard_lost(&self) -> Result<Vec<ClosedStore>, StoreError> {
        self.lost().map_or(Ok(Vec::new()), |lost| self.release(lost))
    }

    fn release(&self, lost: Lost) -> Result<Vec<ClosedStore>, StoreError> {
        Lost::remove(&*self.disk, &self.dir).map_err(|error| self.lost_failed(error))?;
        self.set_lost(None);
        // Release 0.2.0 may have used the numbers again.
        let is_lost = |number: &u64| *number <= lost.last_store && *number < self.current().number;
        Ok(self.kind.numbers()?.into_iter().filter(is_lost).map(|number| self.kind.closed(number)).collect())
    }

    fn lock(&self) -> MutexGuard<'_, Current> {
        self.current.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the current store's number and its last durable entry.
    pub(crate) fn current(&self) -> Current {
        *self.lock()
    }

    /// Creates an empty store with a new number.
    pub(crate) fn create(&self) -> Result<Engine, StoreError> {
        let last = self.kind.numbers()?.into_iter().max().unwrap_or(0).max(self.current().number);
        let number = {
            let mut created = self.created.lock().unwrap_or_else(PoisonError::into_inner);
            *created = last.max(*created) + 1;
            *created
        };
        self.kind.create(number)
    }

    /// Marks the current store as wrong, durably, so that it is never opened again.
    pub(crate) fn condemn(&self, why: &str) -> Result<(), StoreError> {
        condemn(&self.disk, &self.dir, why)
    }

    /// Removes the mark that [`condemn`](Self::condemn) left, after an empty store has replaced the wrong one.
    pub(crate) fn clear_condemned(&self) -> Result<(), StoreError> {
        let path = self.dir.join(datadir::CONDEMNED);
        let context = |error| StoreError::io(format!("remove {}", path.display()), error);
        if self.disk.exists(&path).map_err(context)? {
            remove::file(&*self.disk, &path, Replacement::NoData).map_err(context)?;
            self.disk.sync_dir(&self.dir).map_err(context)?;
        }
        Ok(())
    }

    /// Makes a sealed store the current one.
    pub(crate) fn switch(&self, engine: &Engine, durable: LogId) -> Result<(), StoreError> {
        let mut current = self.lock();
        let next = Current { number: engine.number(), durable, ..*current };
        self.record(next)?;
        *current = next;
        Ok(())
    }

    /// Makes a copy of the store `old` the current one, if `old` still is. The copy must be sealed. Returns whether it
    /// was done.
    pub(crate) fn replace(&self, old: &Engine, copy: &Engine) -> Result<bool, StoreError> {
        let mut current = self.lock();
        if current.number != old.number() && !raft::mutant!("copy-replaces-snapshot") {
            return Ok(false);
        }
        let next = Current { number: copy.number(), ..*current };
        self.record(next)?;
        *current = next;
        Ok(true)
    }

    /// Records a newer durable entry, if the store is still the current one. Returns the last durable entry.
    pub(crate) fn advance(&self, engine: &Engine, durable: LogId) -> Result<LogId, StoreError> {
        let mut current = self.lock();
        if current.number == engine.number() && current.durable.index < durable.index {
            let next = Current { durable, ..*current };
            self.record(next)?;
            *current = next;
        }
        Ok(current.durable)
    }

    /// Marks the directory for a cluster version, durably.
    pub(crate) fn mark(&self, version: ClusterVersion) -> Result<(), StoreError> {
        let mut current = self.lock();
        if current.version < version {
            let next = Current { version, ..*current };
            self.record(next)?;
            *current = next;
        }
        Ok(())
    }

    fn record(&self, current: Current) -> Result<(), StoreError> {
        let staged = self.dir.join(datadir::CURRENT_STAGED);
        let context = |error| StoreError::io(format!("write {}", staged.display()), error);
        let replace = || {
            self.disk.rename(&staged, &self.dir.join(datadir::CURRENT))?;
            current_copy::write(&*self.disk, &self.dir, &encode(current))?;
            self.disk.sync_dir(&self.dir)
        };
        let staging = datadir::stage(&*self.disk, &staged, &encode(current));
        // From the rename on, a failure leaves it unknown which store is the current one. A full disk comes earlier.
        let may_replace = staging.is_ok() || raft::mutant!("full-disk-freezes-values");
        let replaced = staging.and_then(|()| replace());
        if replaced.is_err() && may_replace {
            self.values.freeze();
        }
        replaced.map_err(context)
    }

    /// Removes the stores that a crash left behind: all except `keep` and those that are lost.
    pub(crate) fn remove_leftovers(&self, keep: u64) -> Result<(), StoreError> {
        let last_lost = self.lost().map_or(0, |lost| lost.last_store);
        for number in self.kind.numbers()? {
            if number != keep && number > last_lost {
                tracing::info!(store = number, "removing a leftover store");
                self.kind.remove(number)?;
            }
        }
        Ok(())
    }
}

/// Reads the file `CURRENT` in `dir`, or else its copy. Returns `None` if neither exists, and the inner error if it is damaged. Fails if it
/// is marked for a newer version than `supported`.
pub(crate) fn read(
    disk: &SharedDisk,
    dir: &Path,
    supported: ClusterVersion,
) -> Result<Option<Result<Current, String>>, StoreError> {
    let found = read_file(disk, dir, supported)?;
    if matches!(found, Some(Ok(_))) || raft::mutant!("current-uncopied") {
        return Ok(found);
    }
    let operation = || format!("read the copy of {}", dir.join(datadir::CURRENT).display());
    let copy = current_copy::read(&**disk, dir).map_err(|error| StoreError::io(operation(), error))?;
    match copy.map(|bytes| parse(&bytes, supported)) {
        Some(Ok(current)) => Ok(Some(Ok(current))),
        Some(Err(Unusable::UnknownFormat(format))) => Err(newer_format(operation(), format)),
        Some(Err(Unusable::Damaged)) | None => Ok(found),
    }
}

/// Says what is wrong with the file `CURRENT` of a directory that has a store, whether its copy helps or not.
pub(crate) fn damage(
    disk: &SharedDisk,
    dir: &Path,
    supported: ClusterVersion,
) -> Result<Option<String>, StoreError> {
    Ok(read_file(disk, dir, supported)?
        .map_or_else(|| Some(format!("{} is missing", dir.join(datadir::CURRENT).display())), Result::err))
}

fn newer_format(operation: String, format: u32) -> StoreError {
    StoreError::unknown_format(operation, written_later(format!("it has format {format}")))
}

fn read_file(
    disk: &SharedDisk,
    dir: &Path,
    supported: ClusterVersion,
) -> Result<Option<Result<Current, String>>, StoreError> {
    let path = dir.join(datadir::CURRENT);
    let operation = || format!("read {}", path.display());
    let context = |error| StoreError::io(operation(), error);
    if !disk.exists(&path).map_err(context)? {
        return Ok(None);
    }
    let file = disk.open(&path, OpenMode::Read).map_err(context)?;
    let mut bytes = [0; READ_BYTES_MAX];
    let length = read_despite_damage(&*file, &mut bytes, 0).map_err(context)?.bytes;
    match parse(bytes.get(..length).unwrap_or_default(), supported) {
        Ok(current) => Ok(Some(Ok(current))),
        Err(Unusable::Damaged) => Ok(Some(Err(format!("{} is damaged", path.display())))),
        Err(Unusable::UnknownFormat(format)) => Err(newer_format(operation(), format)),
    }
}

fn condemn(disk: &SharedDisk, dir: &Path, why: &str) -> Result<(), StoreError> {
    let path = dir.join(datadir::CONDEMNED);
    let context = |error| StoreError::io(format!("write {}", path.display()), error);
    if disk.exists(&path).map_err(context)? {
        return disk.sync_dir(dir).map_err(context);
    }
    let file = disk.open(&path, OpenMode::CreateNew).map_err(context)?;
    file.write_at(why.as_bytes(), 0).map_err(context)?;
    file.sync_data().map_err(context)?;
    disk.sync_dir(dir).map_err(context)
}

/// Until the result is dropped, a panic of sled marks the current store in `dir` as damaged. Otherwise every start would end
/// with the same panic.
pub(crate) fn condemn_on_panic(disk: SharedDisk, dir: PathBuf) -> OnSledPanic {
    OnSledPanic::new(move |why| match condemn(&disk, &dir, why) {
        Ok(()) => tracing::error!(
            "{} is damaged; check the disk, and start the node again to rebuild it",
            dir.display()
        ),
        Err(error) => {
            tracing::error!(%error, "{} is damaged, and cannot be marked; check the disk, and start the node again", dir.display())
        }
    })
}

enum Unusable {
    UnknownFormat(u32),
    Damaged,
}

fn encode(current: Current) -> Vec<u8> {
    let mut out = Vec::with_capacity(LENGTH);
    out.extend_from_slice(MAGIC);
    let format = if current.version == ClusterVersion::V2 { UNMARKED } else { current.version.get() };
    out.extend_from_slice(&format.to_le_bytes());
    out.extend_from_slice(&current.number.to_le_bytes());
    out.extend_from_slice(&current.durable.term.0.to_le_bytes());
    out.extend_from_slice(&current.durable.index.0.to_le_bytes());
    let crc = crc32c::crc32c(&out);
    out.extend_from_slice(&crc.to_le_bytes());
    out
}

fn parse(bytes: &[u8], supported: ClusterVersion) -> Result<Current, Unusable> {
    let fields = || {
        let (body, crc) = bytes.split_last_chunk::<4>()?;
        let (magic, rest) = body.split_first_chunk::<4>()?;
        if crc32c::crc32c(body) != u32::from_le_bytes(*crc) || magic != MAGIC {
            return None;
        }
        let (format, rest) = rest.split_first_chunk::<4>()?;
        Some((u32::from_le_bytes(*format), rest))
    };
    let (format, rest) = fields().ok_or(Unusable::Damaged)?;
    let version = match ClusterVersion::new(format) {
        _ if format == UNMARKED => ClusterVersion::V2,
        version if (ClusterVersion::V3..=supported).contains(&version) => version,
        _ => return Err(Unusable::UnknownFormat(format)),
    };
    let mut numbers = rest.as_chunks().0.iter().copied().map(u64::from_le_bytes);
    match (numbers.next(), numbers.next(), numbers.next(), numbers.next()) {
        (Some(number), Some(term), Some(index), None) => {
            Ok(Current { number, durable: LogId { term: Term(term), index: Index(index) }, version })
        }
        _ => Err(Unusable::Damaged),
    }
}

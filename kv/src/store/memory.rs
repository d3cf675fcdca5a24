//! The engine that keeps its rows in memory, for tests and fast simulation.
//!
//! It behaves like a disk. Flushed changes survive in the [`MemoryDisk`], which represents the disk of one node. Of the
//! changes that were not flushed, any number of the first ones may survive, too.

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};

use bytes::Bytes;

use super::{RowChange, Store, StoreError, Visit};

/// Less than in sled, so that tests with little data have many blocks, and blocks of several rows.
const ROW_BYTES_MAX: usize = 512;
/// Small, so that tests with little data fill the cache of values.
pub(super) const CACHE_BYTES: u64 = 2 << 10;

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// Use [`MemoryDisk`].
#[deprecated(since = "0.2.0", note = "renamed to `MemoryDisk`")]
pub type MemoryPlatter = MemoryDisk;

/// The simulated disk of one node. Clones share the same disk.
#[derive(Clone, Debug, Default)]
pub struct MemoryDisk {
    inner: Arc<Mutex<DiskState>>,
}

/// Returns whether the power is off.
type IsOff = Arc<dyn Fn() -> bool + Send + Sync>;

/// Is told the size of all stores, before they grow and after one is removed. Fails if they do not fit.
type Meter = Box<dyn Fn(u64) -> io::Result<()> + Send>;

#[derive(Default)]
struct DiskState {
    meter: Option<Meter>,
    stores: BTreeMap<u64, StoredRows>,
    /// Whether changes are lost, because the node has no power.
    is_off: Option<IsOff>,
    /// Counts how often a store was opened or the power was cut. Engines from before the last time cannot flush any
    /// more, because they belong to a node that was killed, even if something still holds them.
    opening: u64,
}

#[derive(Debug, Default)]
struct StoredRows {
    durable: Rows,
    /// The changes since the last flush, in order. Those of one group survive together or not at all.
    unflushed: Vec<Vec<RowChange>>,
    /// The size of all rows that were ever [loaded](Store::load). As with sled, it never shrinks. The few rows that change in place are
    /// left out.
    file_bytes: u64,
}

impl StoredRows {
    /// Makes the first `groups` of the changes durable, and forgets the others.
    fn settle(&mut self, groups: usize) {
        for group in std::mem::take(&mut self.unflushed).into_iter().take(groups) {
            group.into_iter().for_each(|one| change(&mut self.durable, one));
        }
    }
}

impl DiskState {
    fn is_off(&self) -> bool {
        self.is_off.as_ref().is_some_and(|is_off| is_off())
    }

    /// Tells the meter that the stores take `more_bytes` than they have now.
    fn report_size(&self, more_bytes: u64) -> io::Result<()> {
        let bytes: u64 = self.stores.values().map(|store| store.file_bytes).sum();
        self.meter.as_ref().map_or(Ok(()), |meter| meter(bytes + more_bytes))
    }

    /// The rows of an open engine, unless its power is off.
    fn powered(&mut self, engine: &MemoryStore) -> Option<&mut StoredRows> {
        let is_off = self.opening != engine.opening || self.is_off();
        if is_off { None } else { self.stores.get_mut(&engine.number) }
    }
}

impl std::fmt::Debug for DiskState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DiskState")
            .field("stores", &self.stores)
            .field("opening", &self.opening)
            .finish_non_exhaustive()
    }
}

impl MemoryDisk {
    /// Makes every flush fail and change nothing while `is_off` returns true. This keeps the store consistent with the
    /// node's other simulated files, which can lose power between two calls.
    pub fn powered_like(&self, is_off: impl Fn() -> bool + Send + Sync + 'static) {
        self.lock().is_off = Some(Arc::new(is_off));
    }

    pub(crate) fn set_meter(&self, meter: Meter) {
        self.lock().meter = Some(meter);
    }

    fn lock(&self) -> MutexGuard<'_, DiskState> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Simulates a power cut: from now on, the flushes of all open engines fail and change nothing.
    pub fn cut_power(&self) {
        self.lock().opening += 1;
    }

    /// Removes all stores, as when their directory is moved away.
    pub fn clear(&self) {
        self.lock().stores.clear();
    }

    /// Returns another disk with the flushed rows of this one.
    #[must_use]
    pub fn durable_copy(&self) -> Self {
        let copy = |rows: &StoredRows| StoredRows {
            durable: rows.durable.clone(),
            unflushed: Vec::new(),
            file_bytes: rows.file_bytes,
        };
        let stores = self.lock().stores.iter().map(|(number, rows)| (*number, copy(rows))).collect();
        Self { inner: Arc::new(Mutex::new(DiskState { stores, ..DiskState::default() })) }
    }

    /// Returns the numbers of the existing stores.
    pub(crate) fn numbers(&self) -> Vec<u64> {
        self.lock().stores.keys().copied().collect()
    }

    pub(crate) fn create(&self, number: u64) -> MemoryStore {
        let mut disk = self.lock();
        disk.stores.insert(number, StoredRows::default());
        let opening = disk.opening;
        MemoryStore { disk: self.clone(), number, opening, rows: RwLock::default() }
    }

    pub(crate) fn open(&self, number: u64) -> Option<MemoryStore> {
        let mut disk = self.lock();
        disk.opening += 1;
        let opening = disk.opening;
        let stored = disk.stores.get_mut(&number)?;
        // Different after each crash, but the same in each run.
        let survive = stored.unflushed.len() * (opening as usize * 37 % 101) / 100;
        stored.settle(survive);
        let rows = RwLock::new(stored.durable.clone());
        Some(MemoryStore { disk: self.clone(), number, opening, rows })
    }

    pub(crate) fn remove(&self, number: u64) {
        let mut disk = self.lock();
        if !disk.is_off() {
            disk.stores.remove(&number);
            // Less always fits.
            let _ = disk.report_size(0);
        }
    }
}

/// An engine whose flushed rows are kept in a [`MemoryDisk`].
pub(crate) struct MemoryStore {
    disk: MemoryDisk,
    number: u64,
    opening: u64,
    rows: RwLock<Rows>,
}

impl MemoryStore {
    /// Tells the meter that the store is about to grow.
    pub(super) fn reserve(&self, bytes: u64) -> Result<(), StoreError> {
        let mut disk = self.disk.lock();
        if disk.powered(self).is_none() {
            return Ok(());
        }
        disk.report_size(bytes)
            .map_err(|full| StoreError::io(format!("write memory store {}", self.number), full))
    }

    fn grow(&self, bytes: u64) -> Result<(), StoreError> {
        self.reserve(bytes)?;
        if let Some(stored) = self.disk.lock().powered(self) {
            stored.file_bytes += bytes;
        }
        Ok(())
    }

    fn apply(&self, groups: Vec<Vec<RowChange>>) {
        let mut rows = self.rows.write().unwrap_or_else(PoisonError::into_inner);
        groups.iter().flatten().for_each(|one| change(&mut rows, one.clone()));
        if let Some(stored) = self.disk.lock().powered(self) {
            stored.unflushed.extend(groups);
        }
    }
}

fn change(rows: &mut Rows, (key, value): RowChange) {
    match value {
        Some(value) => rows.insert(key, value),
        None => rows.remove(&key),
    };
}

impl Store for MemoryStore {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let rows = self.rows.read().unwrap_or_else(PoisonError::into_inner);
        Ok(rows.get(key).map(|value| Bytes::copy_from_slice(value)))
    }

    fn scan(&self, from: &[u8], to: Option<&[u8]>, visit: &mut Visit<'_>) -> Result<(), StoreError> {
        if to.is_some_and(|to| from >= to) {
            return Ok(());
        }
        let rows = self.rows.read().unwrap_or_else(PoisonError::into_inner);
        let to = to.map_or(Bound::Unbounded, Bound::Excluded);
        for (key, value) in rows.range::<[u8], _>((Bound::Included(from), to)) {
            if visit(key, value).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn write(&self, changes: Vec<RowChange>) -> Result<(), StoreError> {
        self.apply(vec![changes]);
        Ok(())
    }

    fn load(&self, changes: Vec<RowChange>) -> Result<(), StoreError> {
        self.grow(super::added_bytes(&changes))?;
        self.apply(changes.into_iter().map(|one| vec![one]).collect());
        Ok(())
    }

    fn flush(&self) -> Result<(), StoreError> {
        let mut disk = self.disk.lock();
        let Some(stored) = disk.powered(self) else {
            let gone = io::Error::other("the power is off, or the store was removed");
            return Err(StoreError::io(format!("flush memory store {}", self.number), gone));
        };
        stored.settle(usize::MAX);
        Ok(())
    }

    fn row_bytes_max(&self) -> usize {
        ROW_BYTES_MAX
    }

    fn disk_bytes(&self) -> Result<u64, StoreError> {
        let rows = self.rows.read().unwrap_or_else(PoisonError::into_inner);
        Ok(rows.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum())
    }
}

//! The choice of storage engine, and the life cycle of its stores: create, open, retire, remove.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use super::memory::{self, MemoryDisk, MemoryStore};
use super::panics::OnSledPanic;
use super::sled_engine::{BATCH_COPIES, SledOptions, SledStore, store_bytes};
use super::{RowChange, Store, StoreError, Visit};

/// A callback that gets a sled store's directory after each flush.
pub type AfterFlush = Arc<dyn Fn(&Path) + Send + Sync>;

/// Selects the storage engine.
#[derive(Clone)]
pub enum StoreKind {
    /// sled, the default.
    Sled(SledOptions),
    /// Memory, for tests and simulation.
    Memory(MemoryDisk),
}

impl StoreKind {
    /// Must be called before the methods below.
    pub(crate) fn prepare(&self) -> Result<(), StoreError> {
        match self {
            Self::Sled(options) => options.prepare(),
            Self::Memory(_) => Ok(()),
        }
    }

    /// Returns the numbers of all existing stores, including incomplete ones.
    pub(crate) fn numbers(&self) -> Result<Vec<u64>, StoreError> {
        match self {
            Self::Sled(options) => options.numbers(),
            Self::Memory(disk) => Ok(disk.numbers()),
        }
    }

    /// Opens a store. Returns `None` if it is missing or damaged.
    pub(crate) fn open(&self, number: u64) -> Result<Option<Engine>, StoreError> {
        let opened = match self {
            Self::Sled(options) => options.open(number)?.map(Opened::Sled),
            Self::Memory(disk) => disk.open(number).map(Opened::Memory),
        };
        Ok(opened.map(|opened| Engine::new(self.clone(), number, opened)))
    }

    /// Creates an empty store. It counts as a leftover until it is [sealed](Engine::seal) and made the current one.
    pub(crate) fn create(&self, number: u64) -> Result<Engine, StoreError> {
        let opened = match self {
            Self::Sled(options) => {
                Opened::Sled(options.create(number).inspect_err(|_| remove(self, number))?)
            }
            Self::Memory(disk) => Opened::Memory(disk.create(number)),
        };
        Ok(Engine::new(self.clone(), number, opened))
    }

    /// A store that is not open, to be removed in steps.
    pub(crate) fn closed(&self, number: u64) -> ClosedStore {
        ClosedStore { kind: self.clone(), number }
    }

    /// Removes a store that is not open.
    pub(crate) fn remove(&self, number: u64) -> Result<(), StoreError> {
        match self {
            Self::Sled(options) => options.remove(number),
            Self::Memory(disk) => {
                disk.remove(number);
                Ok(())
            }
        }
    }
}

enum Opened {
    Sled(SledStore),
    Memory(MemoryStore),
}

type OnFailure = Arc<dyn Fn() + Send + Sync>;

/// An open store. After [`retire`](Self::retire), it is removed when its last reader drops it.
pub(crate) struct Engine {
    kind: StoreKind,
    number: u64,
    /// `None` only while being dropped.
    opened: Option<Opened>,
    retired: AtomicBool,
    has_failed: AtomicBool,
    on_failure: OnceLock<OnFailure>,
}

impl Engine {
    fn new(kind: StoreKind, number: u64, opened: Opened) -> Self {
        let (retired, has_failed, on_failure) = Default::default();
        Self { kind, number, opened: Some(opened), retired, has_failed, on_failure }
    }

    /// From now on, calls `handler` when the store first [fails](Self::fail), or when sled panics. Only the first call counts.
    pub(crate) fn on_failure(&self, handler: OnFailure) {
        let _ = self.on_failure.set(handler);
    }

    /// Records that a call has failed, or has returned damaged rows.
    pub(crate) fn fail(&self) {
        if !self.has_failed.swap(true, Ordering::SeqCst)
            && let Some(handler) = self.on_failure.get()
        {
            handler();
        }
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::SeqCst)
    }

    /// Runs a call that may meet damage. Writes do too, because sled reads and moves old pages for them.
    fn watched<T>(&self, call: impl FnOnce(&dyn Store) -> Result<T, StoreError>) -> Result<T, StoreError> {
        let _on_panic = self.on_failure.get().cloned().map(|handler| OnSledPanic::new(move |_| handler()));
        call(self.store()).inspect_err(|_| self.fail())
    }

    /// The store's number.
    pub(crate) const fn number(&self) -> u64 {
        self.number
    }

    /// The memory for the cache of values, in bytes.
    pub(crate) const fn cache_bytes(&self) -> u64 {
        match &self.kind {
            StoreKind::Sled(options) => options.cache_bytes / 2,
            StoreKind::Memory(_) => memory::CACHE_BYTES,
        }
    }

    /// Takes the disk space for a [`load`](Store::load) of these changes. An engine cannot go on after a write that has failed, but it
    /// is unharmed if there is no space to take.
    pub(crate) fn reserve_for_load(&self, changes: &[RowChange]) -> Result<(), StoreError> {
        let bytes = super::added_bytes(changes);
        match &self.opened {
            Some(Opened::Sled(store)) => self.reserve_in_sled(store, store_bytes(bytes)),
            Some(Opened::Memory(store)) => store.reserve(bytes),
            None => unreachable!("a store is closed only when it is dropped"),
        }
    }

    /// The same for a [`write`](Store::write).
    pub(crate) fn reserve_for_write(&self, changes: &[RowChange]) -> Result<(), StoreError> {
        match &self.opened {
            Some(Opened::Sled(store)) => {
                self.reserve_in_sled(store, BATCH_COPIES * super::added_bytes(changes))
            }
            // Its rows change in place.
            _ => Ok(()),
        }
    }

    fn reserve_in_sled(&self, store: &SledStore, bytes: u64) -> Result<(), StoreError> {
        // An error here is that of an earlier write.
        self.watched(|_| store.await_writes())?;
        store.reserve(bytes)
    }

    /// How much a start would read beyond the usual, because it was written since the engine was last opened.
    pub(crate) fn replay_bytes(&self) -> u64 {
        match &self.opened {
            Some(Opened::Sled(store)) => store.written_bytes(),
            _ => 0,
        }
    }

    /// Tries to bring [`replay_bytes`](Self::replay_bytes) to 0, if `space_bytes` are free on the disk. Reads wait meanwhile, and no write
    /// may run. Returns false if it was put off.
    pub(crate) fn reopen(&self, space_bytes: u64) -> Result<bool, StoreError> {
        match &self.opened {
            Some(Opened::Sled(store)) => self.watched(|_| store.reopen(space_bytes)),
            _ => Ok(false),
        }
    }

    /// Makes all files of a new store durable.
    pub(crate) fn seal(&self) -> Result<(), StoreError> {
        match &self.opened {
            Some(Opened::Sled(store)) => store.seal(),
            _ => self.flush(),
        }
    }

    /// Marks the store as replaced by another one.
    pub(crate) fn retire(&self) {
        self.retired.store(true, Ordering::Release);
    }

    /// Closes a replaced store that nobody reads any more, so that it can be removed in steps.
    pub(crate) fn close(mut self) -> ClosedStore {
        self.opened = None;
        self.retired.store(false, Ordering::Release);
        self.kind.closed(self.number)
    }

    fn store(&self) -> &dyn Store {
        match &self.opened {
            Some(Opened::Sled(store)) => store,
            Some(Opened::Memory(store)) => store,
            None => unreachable!("a store is closed only when it is dropped"),
        }
    }
}

/// A store that is being removed.
pub(crate) struct ClosedStore {
    kind: StoreKind,
    number: u64,
}

impl ClosedStore {
    /// Frees a part of the store and returns its size, or removes the rest.
    pub(crate) fn remove_part(&self) -> Option<u64> {
        if let StoreKind::Sled(options) = &self.kind
            && let Ok(Some(bytes)) = options.free_part(self.number)
        {
            return Some(bytes);
        }
        remove(&self.kind, self.number);
        None
    }
}

fn remove(kind: &StoreKind, number: u64) {
    if let Err(error) = kind.remove(number) {
        tracing::warn!(store = number, %error, "cannot remove a replaced store; the next start removes it");
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.opened = None;
        if self.retired.load(Ordering::Acquire) {
            remove(&self.kind, self.number);
        }
    }
}

impl Store for Engine {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.watched(|store| store.get(key))
    }

    fn scan(&self, from: &[u8], to: Option<&[u8]>, visit: &mut Visit<'_>) -> Result<(), StoreError> {
        self.watched(|store| store.scan(from, to, visit))
    }

    fn write(&self, changes: Vec<RowChange>) -> Result<(), StoreError> {
        self.watched(|store| store.write(changes))
    }

    fn load(&self, changes: Vec<RowChange>) -> Result<(), StoreError> {
        self.watched(|store| store.load(changes))
    }

    fn flush(&self) -> Result<(), StoreError> {
        self.watched(|store| store.flush())
    }

    fn row_bytes_max(&self) -> usize {
        self.store().row_bytes_max()
    }

    fn disk_bytes(&self) -> Result<u64, StoreError> {
        self.store().disk_bytes()
    }

    fn expect_files(&self) -> Result<(), StoreError> {
        self.store().expect_files()
    }
}

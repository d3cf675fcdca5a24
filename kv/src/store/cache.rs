//! The values that clients have read one at a time. Further reads of them need neither the engine nor another thread.
//!
//! The value at a position never changes, so nothing in the cache gets out of date. Ranges do not fill it, because one large
//! range would push out everything else.

use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use foldhash::fast::FixedState;
use quick_cache::Weighter;
use quick_cache::unsync::{Cache, DefaultLifecycle};

use super::row::Position;

/// The memory that the cache needs for a value besides its bytes, roughly.
const OVERHEAD_BYTES: u64 = 128;

struct BySize;

impl Weighter<Position, Bytes> for BySize {
    fn weight(&self, _: &Position, value: &Bytes) -> u64 {
        value.len() as u64 + OVERHEAD_BYTES
    }
}

/// The hash has a fixed seed, so that a simulated run can be repeated.
type Values = Cache<Position, Bytes, BySize, FixedState>;

pub(crate) struct ValueCache(Mutex<Values>);

impl ValueCache {
    pub(crate) fn new(bytes_max: u64) -> Self {
        Self(Mutex::new(Cache::with(bytes_max, BySize, FixedState::default(), DefaultLifecycle::default())))
    }

    fn lock(&self) -> MutexGuard<'_, Values> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn get(&self, position: Position) -> Option<Bytes> {
        self.lock().get(&position).cloned()
    }

    pub(crate) fn insert(&self, position: Position, value: Bytes) {
        self.lock().insert(position, value);
    }
}

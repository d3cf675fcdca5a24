//! The free disk space above the critical limit, shared between the event loop and the threads that propose commands.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Something does not fit on the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shortage {
    /// How much more free space it needs.
    pub missing_bytes: u64,
}

/// The spare bytes at the last measurement, less what commands have reserved since. Clones share them.
#[derive(Clone, Debug)]
pub struct SpareSpace(Arc<AtomicU64>);

impl SpareSpace {
    /// Everything fits until the first measurement.
    pub(crate) fn unmeasured() -> Self {
        Self(Arc::new(AtomicU64::new(u64::MAX)))
    }

    pub(super) fn set(&self, bytes: u64) {
        self.0.store(bytes, Ordering::Relaxed);
    }

    /// What can still be reserved.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Reserves space until the next measurement, so that commands that come together do not all count on the same bytes.
    ///
    /// # Errors
    /// There is less. Nothing is reserved then.
    pub fn reserve(&self, bytes: u64) -> Result<(), Shortage> {
        match self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, |spare| spare.checked_sub(bytes)) {
            Ok(_) => Ok(()),
            Err(spare) => Err(Shortage { missing_bytes: bytes - spare }),
        }
    }
}

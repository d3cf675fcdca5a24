//! The free disk space above the critical limit, shared between the event loop and the threads that propose commands.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Something does not fit on the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shortage {
    /// How much more free space it needs.
    pub missing_bytes: u64,
}

/// The spare bytes at the last measurement, less what running commands have reserved. Clones share them.
#[derive(Clone, Debug)]
pub struct SpareSpace(Arc<Mutex<Account>>);

#[derive(Debug)]
struct Account {
    spare_bytes: u64,
    reserved_bytes: u64,
}

impl Account {
    const fn available_bytes(&self) -> u64 {
        self.spare_bytes.saturating_sub(self.reserved_bytes)
    }
}

/// Disk space for a command. Hold it until the command is applied: from then on, measurements count what it has added.
#[derive(Debug)]
#[must_use]
pub struct ReservedSpace {
    of: SpareSpace,
    bytes: u64,
}

impl SpareSpace {
    /// Everything fits until the first measurement.
    pub(crate) fn unmeasured() -> Self {
        Self(Arc::new(Mutex::new(Account { spare_bytes: u64::MAX, reserved_bytes: 0 })))
    }

    fn lock(&self) -> MutexGuard<'_, Account> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn set(&self, bytes: u64) {
        self.lock().spare_bytes = bytes;
    }

    /// What can still be reserved.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.lock().available_bytes()
    }

    /// Reserves space, so that commands that come together do not all count on the same bytes.
    ///
    /// # Errors
    /// There is less. Nothing is reserved then.
    pub fn reserve(&self, bytes: u64) -> Result<ReservedSpace, Shortage> {
        let mut account = self.lock();
        if bytes > account.available_bytes() {
            return Err(Shortage { missing_bytes: bytes - account.available_bytes() });
        }
        account.reserved_bytes += bytes;
        Ok(ReservedSpace { of: self.clone(), bytes })
    }
}

impl Drop for ReservedSpace {
    fn drop(&mut self) {
        let mut account = self.of.lock();
        account.reserved_bytes -= self.bytes;
        // They count as used until the next measurement.
        account.spare_bytes = account.spare_bytes.saturating_sub(self.bytes);
    }
}

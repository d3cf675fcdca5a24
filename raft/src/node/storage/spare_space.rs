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
    /// `spare_bytes` before any command has used some of them.
    measured_bytes: Option<u64>,
    spare_bytes: u64,
    cleanup_bytes: u64,
    reserved_bytes: u64,
    quorum: QuorumSpace,
}

/// The bytes of disk space behind the write windows of a quorum's followers.
#[derive(Clone, Copy, Debug)]
pub(crate) enum QuorumSpace {
    Reported(u64),
    /// This node does not lead, or no quorum answers it.
    Assumed(u64),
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
    used_bytes: u64,
}

impl SpareSpace {
    /// Everything fits until the first measurement.
    pub(crate) fn unmeasured() -> Self {
        Self(Arc::new(Mutex::new(Account {
            measured_bytes: None,
            spare_bytes: u64::MAX,
            cleanup_bytes: 0,
            reserved_bytes: 0,
            quorum: QuorumSpace::Assumed(u64::MAX),
        })))
    }

    fn lock(&self) -> MutexGuard<'_, Account> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn set(&self, spare_bytes: u64, cleanup_bytes: u64) {
        let mut account = self.lock();
        account.measured_bytes = Some(spare_bytes);
        account.spare_bytes = spare_bytes;
        account.cleanup_bytes = cleanup_bytes;
    }

    pub(super) fn set_quorum_space(&self, space: QuorumSpace) {
        self.lock().quorum = space;
    }

    /// Whether [`surplus_bytes`](Self::surplus_bytes) follows from the followers' reports. Otherwise it may shrink soon.
    #[must_use]
    pub fn has_reports(&self) -> bool {
        matches!(self.lock().quorum, QuorumSpace::Reported(_))
    }

    /// How much more this leader has beside its cleanup reserve than the followers of a quorum offer for writes.
    #[must_use]
    pub fn surplus_bytes(&self) -> u64 {
        let account = self.lock();
        let (QuorumSpace::Reported(quorum_bytes) | QuorumSpace::Assumed(quorum_bytes)) = account.quorum;
        account.spare_bytes.saturating_sub(account.cleanup_bytes).saturating_sub(quorum_bytes)
    }

    /// What can still be reserved.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.lock().available_bytes()
    }

    /// The spare bytes at the last measurement, if there was one.
    #[must_use]
    pub fn measured_bytes(&self) -> Option<u64> {
        self.lock().measured_bytes
    }

    /// The cleanup reserve at the last measurement. It is part of the spare bytes.
    #[must_use]
    pub fn cleanup_bytes(&self) -> u64 {
        self.lock().cleanup_bytes
    }

    /// Reserves space, so that commands that come together do not all count on the same bytes.
    ///
    /// # Errors
    /// There is less. Nothing is reserved then.
    pub fn reserve(&self, bytes: u64) -> Result<ReservedSpace, Shortage> {
        Ok(self.borrow(bytes, 0)?.using(bytes))
    }

    /// Reserves space only until the result is dropped. The caller must count what its commands have used, in `left_bytes`.
    ///
    /// # Errors
    /// Less than `left_bytes` would remain. Borrowing nothing always succeeds.
    pub fn borrow(&self, bytes: u64, left_bytes: u64) -> Result<ReservedSpace, Shortage> {
        let mut account = self.lock();
        let missing_bytes = bytes.saturating_add(left_bytes).saturating_sub(account.available_bytes());
        if bytes > 0 && missing_bytes > 0 {
            return Err(Shortage { missing_bytes });
        }
        account.reserved_bytes += bytes;
        Ok(ReservedSpace { of: self.clone(), bytes, used_bytes: 0 })
    }
}

impl ReservedSpace {
    /// After the drop, this much of it counts as used until the next measurement.
    pub const fn using(mut self, bytes: u64) -> Self {
        self.used_bytes = bytes;
        self
    }
}

impl Drop for ReservedSpace {
    fn drop(&mut self) {
        let mut account = self.of.lock();
        account.reserved_bytes -= self.bytes;
        account.spare_bytes = account.spare_bytes.saturating_sub(self.used_bytes);
    }
}

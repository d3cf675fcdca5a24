//! Methods and variants under the names that they had in the release fc3e643.

use std::collections::BTreeSet;

use crate::core::{Growth, MessageBody, NodeId, Raft, StepError};

impl Raft {
    /// Use [`release_log`](Self::release_log).
    #[deprecated(since = "0.2.0", note = "renamed to `release_log`")]
    pub fn compact_retaining(&mut self, bytes_max: u64) {
        self.release_log(bytes_max);
    }

    /// Use [`normalize`](Self::normalize).
    #[deprecated(since = "0.2.0", note = "renamed to `normalize`")]
    pub fn forget_the_way(&mut self) {
        self.normalize();
    }

    /// Use [`without_space`](Self::without_space).
    #[deprecated(since = "0.2.0", note = "renamed to `without_space`")]
    #[must_use]
    pub fn without_room(&self, growth: Growth) -> BTreeSet<NodeId> {
        self.without_space(growth)
    }
}

impl MessageBody {
    /// Use [`compares_states`](Self::compares_states).
    #[deprecated(since = "0.2.0", note = "renamed to `compares_states`")]
    #[must_use]
    pub const fn is_about_states(&self) -> bool {
        self.compares_states()
    }
}

#[expect(non_upper_case_globals, reason = "stands in for a variant")]
impl StepError {
    /// Use [`ComparesStates`](Self::ComparesStates).
    #[deprecated(since = "0.2.0", note = "renamed to `ComparesStates`")]
    pub const AboutStates: Self = Self::ComparesStates;
}

#[cfg(feature = "node")]
#[expect(non_upper_case_globals, reason = "stands in for a variant")]
impl crate::transport::handshake::Refusal {
    /// Use [`TooManyUnknown`](Self::TooManyUnknown).
    #[deprecated(since = "0.2.0", note = "renamed to `TooManyUnknown`")]
    pub const Crowded: Self = Self::TooManyUnknown;
}

#[cfg(feature = "node")]
impl crate::codec::FrameError {
    /// Use [`is_invalid_data`](Self::is_invalid_data).
    #[deprecated(since = "0.2.0", note = "renamed to `is_invalid_data`")]
    #[must_use]
    pub fn is_garbage(&self) -> bool {
        self.is_invalid_data()
    }
}

#[cfg(feature = "node")]
impl crate::wal::Wal {
    /// Use [`mark_synced`](Self::mark_synced).
    ///
    /// # Errors
    /// The disk failed, now or before.
    #[deprecated(since = "0.2.0", note = "renamed to `mark_synced`")]
    pub fn attest(&mut self) -> Result<(), crate::wal::WalError> {
        self.mark_synced()
    }
}

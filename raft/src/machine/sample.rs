//! What a member keeps for a [comparison](super::calls::compare) of the states.

use std::sync::atomic::AtomicBool;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::encoding::StateDigest;
use super::versions::Instance;
use crate::core::Index;

/// One member's part in the comparisons.
#[derive(Default)]
pub(super) struct Comparison {
    /// The newest sample, and the entry at which it was taken.
    sample: Mutex<Option<(Index, Sample)>>,
    /// How long this member took for its last digest.
    digest_time: Mutex<Duration>,
    /// Whether the last comparison that this member has led found a difference.
    pub(super) states_differ: AtomicBool,
}

pub(super) enum Sample {
    /// A clone, until the leader asks for its digest.
    State(Instance),
    /// `None` if the type cannot read its state. A snapshot reports that.
    Digest(Option<StateDigest>),
}

impl Comparison {
    pub(super) fn sample(&self) -> MutexGuard<'_, Option<(Index, Sample)>> {
        self.sample.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn digest_time(&self) -> MutexGuard<'_, Duration> {
        self.digest_time.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn take_sample(&self, index: Index, state: &Instance) {
        // First, so that there is at most one clone.
        *self.sample() = None;
        let state = state.clone();
        *self.sample() = Some((index, Sample::State(state)));
    }

    /// Whether this member's sample at `index` is surely another state than that of the quorum.
    pub(super) fn differs(&self, index: Index, of_quorum: StateDigest) -> bool {
        let Some((at, Sample::Digest(Some(digest)))) = *self.sample() else { return false };
        at == index && digest.differs_beyond_order(of_quorum)
    }
}

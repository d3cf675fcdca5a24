//! The messages by which the voters confirm their states to a member that may [discard](super::storage::discard) its own.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use bytes::{Buf, Bytes};
use tokio::sync::Notify;

use super::storage::discard::IntactState;
use crate::core::Index;

/// The last byte is the format of the answer. That is empty without an intact state, and from releases that do not know the question.
pub(super) const QUESTION: &[u8] = b"raftkv/survey/intact\x01";

/// Asks a member to read a whole snapshot that has the entry whose index follows. The answer is empty, and does not wait for that.
const VERIFY: &[u8] = b"raftkv/survey/verify\x01";

/// Shared by the event loop, the transport that answers other members, and the task that asks them.
#[derive(Default)]
pub(crate) struct IntactStates {
    own: Mutex<Option<IntactState>>,
    /// What the voters should be asked next.
    inquiry: Mutex<Inquiry>,
    inquiry_is_wanted: Notify,
    /// The entry up to which another member has asked this one to verify a snapshot.
    wanted_index: AtomicU64,
    verification_is_wanted: Notify,
    /// See [`IntactState::verified`].
    pub(super) verified: AtomicU64,
}

/// What a member that lacks space asks of the voters.
#[derive(Clone, Copy, Default)]
pub(super) enum Inquiry {
    #[default]
    States,
    Verification {
        through: Index,
    },
}

impl IntactStates {
    pub(super) fn set_own(&self, state: Option<IntactState>) {
        *self.own.lock().unwrap_or_else(PoisonError::into_inner) = state;
    }

    pub(super) fn inquire(&self, inquiry: Inquiry) {
        *self.inquiry.lock().unwrap_or_else(PoisonError::into_inner) = inquiry;
        self.inquiry_is_wanted.notify_one();
    }

    pub(super) async fn next_inquiry(&self) -> Inquiry {
        self.inquiry_is_wanted.notified().await;
        *self.inquiry.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until another member asks this one to verify a snapshot. Returns the entry that it must have.
    pub(super) async fn next_verification(&self) -> Index {
        self.verification_is_wanted.notified().await;
        Index(self.wanted_index.load(Ordering::Relaxed))
    }

    /// The answer of this member, if the request is [`QUESTION`] or [`VERIFY`].
    pub(super) fn answer(&self, request: &[u8]) -> Option<Bytes> {
        let own = || *self.own.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(mut index) = request.strip_prefix(VERIFY) {
            let index = index.try_get_u64_le().ok()?;
            if own().is_some_and(|own| own.applied.0 >= index) {
                self.wanted_index.fetch_max(index, Ordering::Relaxed);
                self.verification_is_wanted.notify_one();
            }
            return Some(Bytes::new());
        }
        if request != QUESTION {
            return None;
        }
        let verified = Index(self.verified.load(Ordering::Relaxed));
        Some(own().map(|own| encode(IntactState { verified, ..own })).unwrap_or_default())
    }
}

pub(super) fn request_to_verify(through: Index) -> Vec<u8> {
    [VERIFY, &through.0.to_le_bytes()].concat()
}

fn encode(state: IntactState) -> Bytes {
    [state.applied.0, state.copy_bytes, state.cleanup_bytes, state.verified.0]
        .map(u64::to_le_bytes)
        .concat()
        .into()
}

pub(super) fn decode(mut answer: &[u8]) -> Option<IntactState> {
    Some(IntactState {
        applied: Index(answer.try_get_u64_le().ok()?),
        copy_bytes: answer.try_get_u64_le().ok()?,
        cleanup_bytes: answer.try_get_u64_le().ok()?,
        verified: Index(answer.try_get_u64_le().ok()?),
    })
}

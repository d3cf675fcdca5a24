//! The messages by which the voters confirm their states to a member that may [discard](super::storage::discard) its own.

use std::sync::{Mutex, PoisonError};

use bytes::{Buf, Bytes};
use tokio::sync::Notify;

use super::storage::discard::IntactState;
use crate::core::Index;

/// The last byte is the format of the answer. That is empty without an intact state, and from releases that do not know the question.
pub(super) const QUESTION: &[u8] = b"raftkv/survey/intact\x01";

/// Shared by the event loop, the transport that answers other members, and the task that asks them.
#[derive(Default)]
pub(crate) struct IntactStates {
    own: Mutex<Option<IntactState>>,
    /// Notified when the voters should be asked.
    pub(super) are_wanted: Notify,
}

impl IntactStates {
    pub(super) fn set_own(&self, state: Option<IntactState>) {
        *self.own.lock().unwrap_or_else(PoisonError::into_inner) = state;
    }

    /// The answer of this member, if the request is the [`QUESTION`].
    pub(super) fn answer(&self, request: &[u8]) -> Option<Bytes> {
        if request != QUESTION {
            return None;
        }
        let own = *self.own.lock().unwrap_or_else(PoisonError::into_inner);
        Some(own.map(encode).unwrap_or_default())
    }
}

fn encode(state: IntactState) -> Bytes {
    [state.applied.0, state.copy_bytes, state.cleanup_bytes].map(u64::to_le_bytes).concat().into()
}

pub(super) fn decode(mut answer: &[u8]) -> Option<IntactState> {
    Some(IntactState {
        applied: Index(answer.try_get_u64_le().ok()?),
        copy_bytes: answer.try_get_u64_le().ok()?,
        cleanup_bytes: answer.try_get_u64_le().ok()?,
    })
}

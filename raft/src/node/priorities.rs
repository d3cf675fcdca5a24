//! The leader priorities that a node has heard, and their messages.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use bytes::Bytes;
use tokio::sync::Notify;

use crate::core::{DEFAULT_PRIORITY, NodeId};

/// Begins a request and its answer. The sender's priority follows as one byte. The last byte here is the format.
const MAGIC: &[u8] = b"raftkv/priority\x01";

/// The priorities that this node has heard last, and its own.
#[derive(Default)]
pub(crate) struct Priorities {
    /// Without those that are the default.
    known: Mutex<BTreeMap<NodeId, u8>>,
    own: Mutex<OwnPriority>,
    /// Whether this member's health lets it lead. It is asked before each exchange, because each tick would be too costly.
    pub(super) can_lead: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
    /// Whether its last answer was no.
    pub(super) declines_handover: AtomicBool,
    has_changed: AtomicBool,
    /// Notified when the other members should be asked at once.
    pub(super) news: Notify,
}

/// What decides the priority that this node announces.
#[derive(Clone, Copy)]
pub(super) struct OwnPriority {
    /// The operator's setting.
    pub(super) configured: u8,
    /// Whether it announces 0 instead.
    pub(super) is_unfit: bool,
}

impl Default for OwnPriority {
    fn default() -> Self {
        Self { configured: DEFAULT_PRIORITY, is_unfit: false }
    }
}

impl Priorities {
    pub(super) fn own(&self) -> OwnPriority {
        *self.own.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn change_own(&self, id: NodeId, change: impl FnOnce(&mut OwnPriority)) {
        let mut own = self.own.lock().unwrap_or_else(PoisonError::into_inner);
        change(&mut own);
        self.set(id, if own.is_unfit { 0 } else { own.configured });
    }

    pub(super) fn known(&self) -> MutexGuard<'_, BTreeMap<NodeId, u8>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn of(&self, id: NodeId) -> u8 {
        self.known().get(&id).copied().unwrap_or(DEFAULT_PRIORITY)
    }

    pub(super) fn set(&self, id: NodeId, priority: u8) {
        let mut known = self.known();
        let before =
            if priority == DEFAULT_PRIORITY { known.remove(&id) } else { known.insert(id, priority) };
        if before.unwrap_or(DEFAULT_PRIORITY) != priority {
            self.has_changed.store(true, Ordering::Release);
            self.news.notify_one();
        }
    }

    /// All priorities, if one has changed since the last call.
    pub(super) fn take_changed(&self) -> Option<BTreeMap<NodeId, u8>> {
        self.has_changed.swap(false, Ordering::Acquire).then(|| self.known().clone())
    }

    pub(super) fn message(&self, own: NodeId) -> Bytes {
        [MAGIC, &[self.of(own)]].concat().into()
    }

    /// Returns whether the message has a priority.
    pub(super) fn hear(&self, from: NodeId, message: &[u8]) -> bool {
        let Some(&[priority]) = message.strip_prefix(MAGIC) else { return false };
        self.set(from, priority);
        true
    }

    /// The answer of the node `own`, if the request is about priorities.
    pub(super) fn answer(&self, own: NodeId, from: NodeId, request: &[u8]) -> Option<Bytes> {
        self.hear(from, request).then(|| self.message(own))
    }
}

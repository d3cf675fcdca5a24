//! The request and the events of a watch.

use serde::{Deserialize, Serialize};

use crate::command::{KeyRange, KeyValue, Revision};

/// What to watch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchRequest {
    /// The keys.
    pub range: KeyRange,
    /// The first revision whose changes are reported. It can be in the past, or in the future. With `None`, the watch
    /// reports the changes after its start.
    pub from: Option<Revision>,
    /// Whether to report the previous pair of each changed key.
    pub prev_kv: bool,
    /// Leave out puts.
    pub no_put: bool,
    /// Leave out deletions.
    pub no_delete: bool,
}

impl WatchRequest {
    /// Watches all changes of a range from now on.
    #[must_use]
    pub const fn new(range: KeyRange) -> Self {
        Self { range, from: None, prev_kv: false, no_put: false, no_delete: false }
    }
}

/// A change of one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchEvent {
    /// The key with its new value. For a deletion, only `key` and `mod_revision` are set.
    pub kv: KeyValue,
    /// The previous pair, if it was requested and the key existed. It is also missing if it has been compacted.
    pub prev_kv: Option<KeyValue>,
}

impl WatchEvent {
    /// Whether the key was deleted.
    #[must_use]
    pub const fn is_deletion(&self) -> bool {
        self.kv.version == 0
    }

    /// The approximate size in memory, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let pair = |kv: &KeyValue| kv.key.len() + kv.value.len() + size_of::<KeyValue>();
        pair(&self.kv) + self.prev_kv.as_ref().map_or(0, pair)
    }
}

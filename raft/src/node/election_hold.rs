//! Keeps the only voter from electing itself while the supervisor checks that it is no outdated copy.
//!
//! Without a leader, it takes no writes, answers no linearizable reads and renews no leases. Only its election timer stops. It still takes
//! over from a leader that has just removed itself, because that leader vouches for its log.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::core::{Configuration, NodeId};
use crate::mutant;
use crate::outdated_log::is_only_voter;

/// A switch that the supervisor shares with a node. It is off by default.
#[derive(Clone, Debug, Default)]
pub struct ElectionHold(Arc<AtomicBool>);

impl ElectionHold {
    pub(crate) fn set(&self, is_on: bool) {
        self.0.store(is_on, Ordering::Relaxed);
    }

    /// Whether the election timer of the node `id` stands still. A member with other voters is never held: it needs their votes.
    pub(super) fn stops_timer(&self, configuration: &Configuration, id: NodeId) -> bool {
        self.0.load(Ordering::Relaxed) && is_only_voter(configuration, id) && !mutant!("copy-reads")
    }
}

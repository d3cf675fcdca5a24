//! Stops a node that was removed from the cluster.
//!
//! The node continues for one election timeout after it has applied its removal or was told of it, and does not lead
//! any more (§4.2.2), so that the client that requested the change gets its answer. Meanwhile it saves what it has
//! applied, so that it still knows of its removal at the next start. If it was only told, it will be told again, and
//! acknowledges nothing more.

/// The progress of this node's removal.
pub(super) struct Removal {
    /// Another member told this node before it had applied its removal.
    was_told: bool,
    /// Ticks until the node stops.
    ticks_left: Option<u32>,
    ticks_max: u32,
}

impl Removal {
    pub(super) fn new(election_timeout_ticks: u32) -> Self {
        Self { was_told: false, ticks_left: None, ticks_max: election_timeout_ticks }
    }

    /// Another member says that this node was removed. Returns whether that is new.
    pub(super) fn told(&mut self) -> bool {
        !std::mem::replace(&mut self.was_told, true)
    }

    pub(super) fn was_told(&self) -> bool {
        self.was_told
    }

    /// Counts a tick after the removal. Returns whether it was the first.
    pub(super) fn tick(&mut self) -> bool {
        let is_first = self.ticks_left.is_none();
        self.ticks_left = Some(self.ticks_left.map_or(self.ticks_max, |left| left.saturating_sub(1)));
        is_first
    }

    pub(super) fn is_over(&self) -> bool {
        self.ticks_left == Some(0)
    }
}

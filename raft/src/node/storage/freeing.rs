//! What a node does about its free disk space: what counts as used, and which jobs begin or wait when space is low.

use crate::core::{Index, Space, Status};
use crate::state_machine::StateMachine;

use super::Storage;
use super::garbage::Survey;
use super::space::Window;

impl<S: StateMachine> Storage<S> {
    pub(crate) fn free_bytes(&self) -> Option<u64> {
        self.space.unreserved_bytes()
    }

    /// How much more free disk space writes need.
    pub(crate) fn missing_bytes(&self) -> u64 {
        self.space.missing_bytes()
    }

    pub(crate) fn window(&self) -> Window {
        self.space.window()
    }

    pub(crate) fn measured_through(&self) -> Index {
        self.measured_through
    }

    pub(crate) fn measure_soon(&mut self) {
        self.space.measure_soon();
    }

    /// A survey has ended. Frees what has become garbage since the last one: a reader may have ended that kept old versions, a
    /// job may fit now, or the members may need less of the log.
    pub(crate) fn surveyed(&mut self, survey: Option<Survey>, status: &Status) {
        self.survey.ended();
        if self.machine.has_cleanup() && !crate::mutant!("cleanup-sleeps") {
            self.checkpoints.request_cleanup();
        }
        if survey.is_some_and(|it| self.snapshots.is_due_for_space(self.applied.index, it, &self.space)) {
            crate::sometimes!("snapshot/frees-space");
            self.machine.snapshot();
        }
        if !crate::mutant!("idle-log-kept") {
            self.compact_log(status);
        }
    }

    /// The free space was measured. Returns what it means for the core, unless measuring failed.
    ///
    /// What the running snapshot and the checkpoints have yet to write counts as used. Otherwise clients could use up their space.
    pub(crate) fn measured(&mut self, free_bytes: Option<u64>) -> Option<Space> {
        let needs = self.machine.space_needs();
        // A load replaces what no checkpoint has begun to write, and must not wait for its space.
        let is_replaced = self.snapshots.is_loading() && !self.checkpoints.is_running();
        let promised_bytes =
            self.unwritten_snapshot_bytes() + if is_replaced { 0 } else { needs.checkpoint_bytes };
        let mut cleanup_bytes = needs.cleanup_bytes;
        let keeps_reserve = cleanup_bytes > 0;
        if keeps_reserve && !crate::mutant!("snapshot-growth-unreserved") {
            // The next snapshot grows by the rows that are new in the log. Removing that log pays for the growth, but the log
            // keeps some of its files. So the disk loses at most their size.
            cleanup_bytes += self.snapshots.growth_bytes().min(self.limits.kept_log_bytes);
        }
        // A snapshot borrows from the cleanup reserve. It gives that back when it replaces the old snapshot and the log.
        let cleanup_bytes = cleanup_bytes.saturating_sub(self.snapshots.taking_bytes());
        self.space.measured(free_bytes.map(|free| free.saturating_sub(promised_bytes)), cleanup_bytes)
    }

    /// Whether a follower takes no entries until its running snapshot ends. Only that snapshot lets the log shrink. If it is slow,
    /// the log would fill the disk first, while the other members still have space.
    pub(crate) fn log_must_wait(&self, space: Space) -> bool {
        space == Space::Critical
            && self.snapshots.taking_bytes() > 0
            && !crate::mutant!("log-outruns-snapshot")
    }

    /// The rest of the snapshot that is being written.
    pub(super) fn unwritten_snapshot_bytes(&self) -> u64 {
        self.snapshots.taking_bytes().saturating_sub(self.machine.snapshot_written())
    }

    /// Starts a snapshot if one is needed and fits. If there is less space than `before`, also starts a checkpoint, so
    /// that old parts of the log can be removed.
    pub(crate) fn make_space(&mut self, space: Space, before: Space) {
        if space > before {
            self.begin_checkpoint();
        }
        if space > before || space == Space::Ample {
            // A copy of the store can itself make space low. A snapshot would then take the rest of the cleanup reserve, and the
            // copy would be given up and begun again, for ever. A survey still starts a snapshot that it expects to free space.
            // Below the critical limit, the copy cannot go on anyway.
            let yields_to_copy = space == Space::Low
                && self.machine.space_needs().is_copying
                && !crate::mutant!("snapshot-starves-copy");
            self.snapshots.free_space(space > before && !yields_to_copy);
        }
        if self.snapshots.is_awaited() && self.snapshots.begin(&self.space) {
            self.machine.snapshot();
        }
    }
}

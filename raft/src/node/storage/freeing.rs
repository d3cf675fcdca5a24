//! What a node does about its free disk space: what counts as used, and which jobs begin or wait when space is low.

use std::collections::BTreeMap;

use crate::core::{Configuration, Entry, Index, NodeId, Space, Status};
use crate::internal::SpaceNeeds;
use crate::snapshot::store_bytes;
use crate::state_machine::StateMachine;

use super::Storage;
use super::discard::{Confirmation, Due, FullMember, IntactState, NextState};
use super::garbage::Survey;
use super::log::LogWork;
use super::space::Window;
use super::spare_space::Shortage;

/// A snapshot that a member needs is offered again and again. If none was refused for so long, it no longer needs one.
const REFUSAL_TICKS: u32 = 500;

/// While space is low, the commands between two surveys take at most this part of the low limit, and one command more.
const FREEING_PART: u64 = 8;

impl<S: StateMachine> Storage<S> {
    pub(crate) fn unreserved_bytes(&self) -> Option<u64> {
        self.space.unreserved_bytes()
    }

    /// How much more free disk space writes need.
    pub(crate) fn missing_bytes(&self) -> u64 {
        self.space.missing_bytes()
    }

    pub(crate) fn window(&self) -> Window {
        self.space.window()
    }

    /// The size of the write window, also while that is paused. Unlimited without a measurement.
    pub(crate) fn window_bytes(&self) -> u64 {
        if self.unreserved_bytes().is_some() { self.space.window_bytes() } else { u64::MAX }
    }

    pub(crate) fn set_quorum_space(&self, space: super::spare_space::QuorumSpace) {
        self.space.shared().set_quorum_space(space);
    }

    /// Whether applying waits for neither space nor a repair.
    pub(crate) fn can_apply(&self) -> bool {
        !self.applying_lacks_space() && self.blocked.is_none()
    }

    pub(crate) fn fitting_entry_bytes(&self) -> u64 {
        self.space.fitting_entry_bytes()
    }

    pub(crate) const fn awaits_first_measurement(&self) -> bool {
        self.space.awaits_first_measurement()
    }

    /// A number for the measurement, probe or other small job that is under way in the data directory.
    pub(crate) fn running_job(&self) -> Option<u64> {
        self.space.running_job()
    }

    pub(crate) fn measured_through(&self) -> Index {
        self.measured_through
    }

    pub(crate) fn measure_soon(&mut self) {
        self.space.measure_soon();
    }

    /// The leader has appended a command that does not make the state grow.
    pub(crate) fn record_low_space_command(&mut self, bytes: u64, is_quorum_low: bool) {
        if is_quorum_low || self.space.is_low() {
            self.survey.freeing_bytes += bytes;
        }
    }

    /// Whether deletes and the like wait for the next survey, or on a nearly full disk for the end of the snapshot.
    ///
    /// They are admitted while writes are refused, but their entries take space too, even if they delete nothing. Only a snapshot frees
    /// that. A burst could take the space of this snapshot before a survey begins it, and then nothing would ever be freed.
    pub(crate) fn is_low_space_budget_spent(&self) -> bool {
        self.survey.freeing_bytes > self.space.low_bytes() / FREEING_PART
            && !crate::mutant!("deletes-fill-log")
    }

    /// Whether this leader admits a compaction although a quorum is below the critical limit. Other commands stop at that limit, so they overshoot it
    /// only slightly. If much more is missing, another program has taken it, and the entry might not fit into the log.
    pub(crate) fn has_room_for_compaction(&self) -> bool {
        !self.space.is_far_below_critical() && !crate::mutant!("compaction-locked-out")
    }

    /// A survey has ended. Frees what has become garbage since the last one: a reader may have ended that kept old versions, a
    /// job may fit now, or the members may need less of the log.
    pub(crate) fn surveyed(&mut self, survey: Option<Survey>, status: &Status) {
        self.survey.ended();
        if self.snapshots.taking_bytes() == 0 {
            self.survey.unsurveyed_bytes = 0;
        }
        if self.snapshots.taking_bytes() == 0 || !self.space.is_nearly_full() {
            self.survey.freeing_bytes = 0;
        }
        self.state_size = survey.map(|it| it.state);
        if self.machine.has_cleanup() && !crate::mutant!("cleanup-sleeps") {
            self.checkpoints.request_cleanup();
        }
        if survey.is_some_and(|it| self.snapshots.is_due_for_space(self.applied.index, it, &self.space)) {
            crate::sometimes!("snapshot/frees-space");
            self.machine.snapshot();
        } else if !crate::mutant!("idle-snapshot-missed")
            && self.snapshots.is_due(self.applied.index, &self.space)
        {
            // The last entries were applied while the previous snapshot was written, and an idle member applies no more.
            self.machine.snapshot();
        }
        if let Some(Survey { state, .. }) = survey {
            let is_stuck = self.space.is_low()
                && self.snapshots.taking_bytes() == 0
                && !self.snapshots.fits_to_free(&self.space);
            let was_too_long = self.futile_log.is_too_long(self.space.low_bytes());
            self.futile_log.surveyed(state, self.snapshots.unsaved_bytes(), is_stuck);
            if self.futile_log.is_too_long(self.space.low_bytes()) && !was_too_long {
                tracing::warn!(
                    "this member reports critical disk space, because its log grows and no snapshot fits; compact the history, or make space"
                );
            }
        }
        if !crate::mutant!("idle-log-kept") {
            self.compact_log(status);
        }
    }

    /// The free space was measured. Returns what it means for the core, unless measuring failed.
    ///
    /// What the running snapshot and the checkpoints have yet to write counts as used, and so does the state that replaces a
    /// discarded one. Otherwise clients could use up their space.
    pub(crate) fn measured(&mut self, free_bytes: Option<u64>) -> Option<Space> {
        let needs = self.machine.space_needs();
        self.snapshots.set_link_bytes(needs.link_bytes);
        let unpromised_bytes = free_bytes.map(|free| free.saturating_sub(self.promised_bytes(&needs)));
        self.unpromised_bytes = unpromised_bytes.or(self.unpromised_bytes);
        let awaited_bytes = self.next_state.map_or(0, NextState::awaited_bytes);
        let usable_bytes = unpromised_bytes.map(|free| free.saturating_sub(awaited_bytes));
        let space = self.space.measured(usable_bytes, self.cleanup_reserve_bytes(&needs))?;
        if space == Space::Low && self.futile_log.is_too_long(self.space.low_bytes()) {
            return Some(Space::Critical);
        }
        // A member without room for the snapshot that it needs falls behind for good. If the leader counted it among those with
        // space, it would fill the disks of the members that the quorum really needs. After a discard, its measurement says that.
        let is_stuck =
            self.snapshot_lacks_space() && self.next_state.is_none() && !crate::mutant!("stuck-member-ample");
        // A measurement does not show a user's quota. Only the writes that it has refused do.
        let is_waiting = self.is_log_postponed || self.checkpoints.lacks_space();
        Some(if is_stuck || is_waiting { space.max(Space::Low) } else { space })
    }

    /// What the running snapshot and the checkpoints have yet to write.
    fn promised_bytes(&self, needs: &SpaceNeeds) -> u64 {
        // A load replaces what no checkpoint has begun to write, and must not wait for its space.
        let is_replaced = self.snapshots.is_loading() && !self.checkpoints.is_running();
        let checkpoint_bytes = if is_replaced { 0 } else { needs.checkpoint_bytes };
        self.unwritten_snapshot_bytes() + checkpoint_bytes
    }

    /// What writes must leave free, so that any keys can be deleted and their space freed.
    fn cleanup_reserve_bytes(&self, needs: &SpaceNeeds) -> u64 {
        let mut bytes = needs.cleanup_bytes;
        let keeps_reserve = bytes > 0;
        if keeps_reserve && !crate::mutant!("snapshot-growth-unreserved") {
            // The next snapshot grows by the rows that are new in the log. Removing that log pays for the growth, but the log
            // keeps some of its files. So the disk loses at most their size.
            bytes += self.snapshots.growth_bytes().min(self.limits.kept_log_bytes);
        }
        // A snapshot borrows from the cleanup reserve. It gives that back when it replaces the old snapshot and the log.
        bytes.saturating_sub(self.snapshots.taking_bytes()) + self.held_back_bytes()
    }

    /// The committed entries that wait for the state machine. They take about as much again once they are applied, so writes must leave
    /// that free. The leader waits for a slow follower only if the quorum needs it (`follower_room.rs`).
    fn held_back_bytes(&self) -> u64 {
        if crate::mutant!("held-back-unreserved") {
            return 0;
        }
        self.held_back.iter().flat_map(|(entries, _)| entries).map(Entry::size_bytes).sum()
    }

    /// Whether a follower takes no entries now. There are three reasons:
    ///
    /// - Its log waits for disk space. The entries would pile up in memory.
    /// - It has discarded its state, and the entries would take the space of the snapshot that it waits for, or of its load.
    /// - It is below the critical limit, or about to be, and writes a snapshot. Only that snapshot lets the log shrink. If it is slow, the log would fill the
    ///   disk first, while the other members still have space.
    pub(crate) fn log_must_wait(&self, space: Space) -> bool {
        // Entries that wait for the state machine take their space later, and the critical limit does not count it.
        let has_unapplied = !self.held_back.is_empty();
        // Entries that have arrived during the snapshot stay in the log. So another snapshot must still fit afterwards.
        let needs_another = self.snapshots.unsaved_bytes() > self.space.window_bytes()
            && !crate::mutant!("log-outruns-next-snapshot");
        let lacks_room =
            space == Space::Critical || (self.space.is_nearly_full() && (has_unapplied || needs_another));
        let yields_to_snapshot =
            self.snapshots.taking_bytes() > 0 && lacks_room && !crate::mutant!("log-outruns-snapshot");
        let yields_to_state =
            self.next_state.is_some_and(|next| next.needs_the_free_space(space, &self.space));
        self.is_log_postponed || yields_to_state || yields_to_snapshot
    }

    /// Whether a follower first applies the committed entries in its log, which have this size. No measurement knows yet what they
    /// will take, and no snapshot can replace them.
    ///
    /// If applying waits for space or a repair, the log goes on: the quorum may need it for the delete that ends the wait.
    pub(crate) fn log_outruns_applying(&self, unapplied_bytes: u64) -> bool {
        !self.held_back.is_empty()
            && self.can_apply()
            && unapplied_bytes > self.window_bytes()
            && !crate::mutant!("log-outruns-applying")
    }

    /// Whether a follower that lacks committed entries first shortens its log.
    ///
    /// The leader sends all that was missed at once. On a nearly full disk, that would take the space of the running snapshot, or of
    /// the next one, which only a survey begins. A follower that keeps up never waits for this, because the quorum may need it.
    pub(crate) fn catch_up_must_wait(&self) -> bool {
        if !self.space.is_nearly_full() || crate::mutant!("log-outruns-survey") {
            return false;
        }
        if self.snapshots.taking_bytes() > 0 {
            return !crate::mutant!("log-outruns-snapshot");
        }
        self.survey.unsurveyed_bytes > self.space.window_bytes()
    }

    /// How many of a leader's entries a follower takes now. The leader has committed those up to `commit`.
    pub(crate) fn admit_entries(&mut self, entries: &[Entry], commit: Index, space: Space) -> usize {
        let has_backlog = entries.first().is_some_and(|first| first.index <= commit);
        if self.log_must_wait(space) {
            return 0;
        }
        if has_backlog && self.catch_up_must_wait() {
            if self.snapshots.taking_bytes() == 0 {
                self.survey.hurry();
            }
            return 0;
        }
        let count =
            entries.iter().take_while(|entry| self.space.take_from_leader(entry.size_bytes())).count();
        self.survey.unsurveyed_bytes += entries.iter().take(count).map(Entry::size_bytes).sum::<u64>();
        count
    }

    /// Whether committed entries wait until a checkpoint gets disk space.
    pub(crate) fn applying_lacks_space(&self) -> bool {
        self.checkpoints.lacks_space() && !self.held_back.is_empty()
    }

    pub(crate) fn is_log_postponed(&self) -> bool {
        self.is_log_postponed
    }

    /// Writes to the log wait for disk space, or no longer do.
    pub(crate) fn log_postponed(&mut self, shortage: Option<Shortage>) {
        self.is_log_postponed = shortage.is_some();
        let Some(Shortage { missing_bytes }) = shortage else {
            return tracing::info!("the log has disk space again");
        };
        crate::sometimes!("wal/write-postponed");
        tracing::error!(
            missing_bytes,
            "the log waits for disk space; this member falls behind the others meanwhile"
        );
        self.space.measure_soon();
    }

    /// A checkpoint waits between two steps.
    pub(crate) fn checkpoint_paused(&mut self, Shortage { missing_bytes }: Shortage) {
        let is_new = self.checkpoints.pause();
        if is_new {
            crate::sometimes!("store/checkpoint-paused");
        }
        if self.checkpoints.must_warn(missing_bytes, is_new) {
            tracing::warn!(missing_bytes, "the rest of a checkpoint waits for disk space");
        }
    }

    /// Another member's snapshot did not fit on the disk.
    pub(crate) fn snapshot_refused(&mut self) {
        self.refused_snapshot_at = Some(self.applied.index);
        self.refusal_ticks_left = REFUSAL_TICKS;
    }

    fn lacks_space(&self) -> bool {
        self.space.is_low()
            || self.is_log_postponed
            || self.checkpoints.lacks_space()
            || self.loading.lacks_space()
            || self.is_snapshot_refused()
    }

    /// Whether the member needs a snapshot that does not fit on its disk.
    pub(crate) fn snapshot_lacks_space(&self) -> bool {
        self.is_snapshot_refused() && self.refusal_ticks_left > 0
    }

    fn is_snapshot_refused(&self) -> bool {
        self.refused_snapshot_at == Some(self.applied.index)
    }

    /// What this member tells one that may discard its state. The caller knows whether the state is intact.
    pub(crate) fn intact_state(&self) -> Option<IntactState> {
        let mut state = self.state_size?;
        if self.lacks_space() || self.snapshots.is_damaged() {
            return None;
        }
        // That member may get this file, even if the state has become smaller since.
        let (own_bytes, linked_bytes) = self.snapshots.newest_parts();
        state.own_bytes = state.own_bytes.max(own_bytes);
        state.linked_bytes = state.linked_bytes.max(linked_bytes);
        Some(IntactState {
            applied: self.applied.index,
            copy_bytes: state.bytes() + store_bytes(state.own_bytes),
            cleanup_bytes: self.space.cleanup_bytes(),
            verified: Index::ZERO,
        })
    }

    /// `is_receiving`: another member's snapshot is arriving.
    pub(crate) fn tick_discard(&mut self, commit: Index, is_receiving: bool) -> Due {
        let is_working = is_receiving || self.loading.is_running();
        if !self.lacks_space() || is_working || self.machine.discardable_bytes().is_none() {
            self.discard_timer.restart();
            return Due::Nothing;
        }
        // A snapshot restarts the timer only when it is complete. One that does not fit may begin again and again.
        if self.snapshots.taking_bytes() > 0 {
            if crate::mutant!("discard-awaits-snapshot") {
                self.discard_timer.restart();
            }
            self.discard_timer.pause(commit);
            return Due::Nothing;
        }
        self.discard_timer.tick(commit, self.checkpoints.is_writing() || !self.checkpoints.is_idle())
    }

    /// Confirms the discard of this member, `id`, if the intact `states` of the other voters allow it.
    ///
    /// If all that is missing is that they verify their snapshots, returns the entry that those must have. Verifying is costly, so it
    /// comes last.
    pub(crate) fn voters_answered(
        &mut self,
        id: NodeId,
        voters: &Configuration,
        states: &BTreeMap<NodeId, IntactState>,
    ) -> Option<Index> {
        let commit = self.discard_timer.earlier_commit?;
        let discardable_bytes = self.machine.discardable_bytes()?;
        let free_bytes = self.unpromised_bytes?;
        // The snapshot's links are mostly the store's own files.
        let (snapshot_bytes, linked_bytes) = self.snapshots.newest_parts();
        let log_bytes = self.wal.bytes.saturating_sub(self.limits.shortest_log_bytes);
        let own_bytes = discardable_bytes.max(linked_bytes) + snapshot_bytes + log_bytes;
        let low_bytes = self.space.low_bytes();
        // A discard is repeated only if the store has stayed, for lack of space. Otherwise it would free nothing more.
        let is_store_gone = self.next_state.is_some() && discardable_bytes == 0;
        let needs_snapshot = self.is_snapshot_refused() && !is_store_gone;
        let member = FullMember { id, applied_min: commit, own_bytes, free_bytes, low_bytes, needs_snapshot };
        let through = self.discard_timer.must_be_verified.take().unwrap_or(commit.max(Index(1)));
        let mut verified = states.clone();
        verified.retain(|_, state| state.verified >= through || crate::mutant!("discard-unverified"));
        match member.confirmation(voters, &verified) {
            Some(confirmation) => self.discard_timer.confirm(confirmation),
            None if member.confirmation(voters, states).is_some() => {
                tracing::info!(
                    "this member's old data fills its disk; it waits until the voters have verified their snapshots"
                );
                self.discard_timer.must_be_verified = Some(through);
                return Some(through);
            }
            None if self.discard_timer.has_asked_once() => self.advise_on_space(),
            None => {}
        }
        None
    }

    /// This member stays short of space, and a discard would not help.
    fn advise_on_space(&self) {
        const KEEPS_DATA: &str =
            "It keeps its data, because no majority of the voters offers a smaller state that fits";
        if self.is_snapshot_refused() {
            return tracing::warn!(
                "this member lacks disk space: make room for the snapshot that it has had to refuse; the line about that says how \
                 much it needs. {KEEPS_DATA}"
            );
        }
        let advice = if self.space.fits(self.space.cleanup_bytes()) {
            "delete keys and compact, or enlarge its disk"
        } else {
            "its cleanup reserve is not whole, so it cannot delete much itself. If a majority has space, delete keys and compact until \
             a copy of the state fits here. Otherwise wait for a running cleanup, enlarge its disk, or remove the files of other programs"
        };
        tracing::warn!(
            missing_bytes = self.missing_bytes(),
            "this member lacks disk space: {advice}. {KEEPS_DATA}"
        );
    }

    /// Removes the store, the snapshots, and the log up to `through`.
    pub(crate) fn discard(&mut self, through: Index, confirmation: Confirmation) {
        tracing::warn!(
            %through,
            "this member's old data fills its disk, and a majority of the voters holds an intact state that fits: removing the old \
             data, and fetching that state"
        );
        self.next_state = Some(NextState::Awaited { copy_bytes: confirmation.copy_bytes });
        self.discard_timer.restart();
        self.give_up_waiting();
        self.held_back.clear();
        self.loading.cancel();
        self.snapshots.discarded();
        self.checkpoints.discarded();
        if crate::mutant!("discard-store-last") {
            self.discard_log(through);
        }
        self.machine.discard(through);
    }

    /// The last step of a discard.
    pub(crate) fn discard_log(&self, through: Index) {
        self.log.submit(LogWork::Compact { through });
    }

    /// The rest of the snapshot that is being written.
    pub(super) fn unwritten_snapshot_bytes(&self) -> u64 {
        self.snapshots.taking_bytes().saturating_sub(self.machine.snapshot_written())
    }

    /// Starts a snapshot if one is needed and fits. If there is less space than `before`, also starts a checkpoint, so
    /// that old parts of the log can be removed.
    pub(crate) fn make_space(&mut self, space: Space, before: Space) {
        let has_worsened = space > before;
        if has_worsened {
            self.begin_checkpoint();
            // A copy of the store can itself make space low. A snapshot would then take the rest of the cleanup reserve, and the
            // copy would be given up and begun again, for ever. A survey still starts a snapshot that it expects to free space.
            // Below the critical limit, the copy cannot go on anyway.
            let yields_to_copy = space == Space::Low
                && self.machine.space_needs().is_copying
                && !crate::mutant!("snapshot-starves-copy");
            self.snapshots.free_space(!yields_to_copy);
        } else if space == Space::Ample {
            self.snapshots.free_space(false);
        }
        if self.snapshots.is_awaited() && self.snapshots.begin(&self.space) {
            self.machine.snapshot();
        }
    }
}

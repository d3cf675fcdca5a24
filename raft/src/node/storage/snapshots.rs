//! Decides when to write a snapshot file, and which followers and clients get one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use crate::core::{Entry, Index, NodeId, PeerStatus, ProgressState, Reason, RoleName, Status};
use crate::snapshot::{SnapshotDir, SnapshotFile};

use super::completion::SnapshotWaiter;
use super::garbage::{Replaceable, Survey};
use super::space::SpaceWatch;

/// The number of positions in [`RecentLog`].
const POSITIONS: u64 = 16;
/// How much larger than the last snapshot the log may become while the state keeps growing. A snapshot of such a state frees
/// no disk space, so it is better to wait for a compaction. But a member that has lost its store applies the whole log again.
const GROWTH_MAX: u64 = 4;
/// If the last snapshot is small, the log may grow to this many times `log_bytes_min`. A busy node writes several times as
/// much between two compactions. A snapshot with all that history would raise its use of the disk by half.
const SMALL_GROWTH_MAX: u64 = 8;
/// A file that was loaded is replaced early if that saves this much.
const SAVED_BYTES_MIN: u64 = 16 << 20;
/// The pause after a snapshot that would have been damaged, in which the state machine can repair its store.
const REPAIR_TICKS: u32 = 100;
/// A user's state can stay unreadable for days, and each attempt encodes all of it. So after this many in a row, the pause grows by its
/// first length, and the error is logged again.
const ATTEMPTS_PER_STEP: u32 = 20;
const REPAIR_TICKS_MAX: u32 = 60 * REPAIR_TICKS;

/// The size of the log at one moment.
#[derive(Clone, Copy, Default)]
pub(crate) struct LogExtent {
    /// The entry before the first.
    pub(crate) prev: Index,
    pub(crate) last: Index,
    /// The size of all entries.
    pub(crate) bytes: u64,
}

impl LogExtent {
    /// The size of the entries after `index`, if all have the same size.
    fn bytes_after(&self, index: Index) -> u64 {
        let count = |from: Index| u128::from(self.last.0.saturating_sub(from.0));
        let (all, some) = (count(self.prev), count(index.max(self.prev)));
        u64::try_from(u128::from(self.bytes) * some / all.max(1)).unwrap_or(self.bytes)
    }
}

/// Remembers where the last bytes of the applied log begin.
struct RecentLog {
    bytes_min: u64,
    /// The number of bytes applied, including those of the log when this node started.
    bytes: u64,
    /// Some entries, and the number of bytes up to each.
    positions: VecDeque<(Index, u64)>,
}

impl RecentLog {
    fn new(bytes_min: u64) -> Self {
        Self { bytes_min, bytes: 0, positions: VecDeque::from([(Index::ZERO, 0)]) }
    }

    /// Begins anew with the part of `log` that is in a state which was opened or loaded.
    fn recovered(&mut self, log: LogExtent, applied: Index) {
        self.positions = VecDeque::from([(log.prev, self.bytes)]);
        // In steps, as if it were applied now. Otherwise an idle node would keep all of it.
        let (count, bytes) = (applied.0.saturating_sub(log.prev.0), log.bytes - log.bytes_after(applied));
        let steps = if crate::mutant!("restart-keeps-log") {
            1
        } else {
            (bytes / (self.bytes_min / POSITIONS).max(1)).max(1)
        };
        let mut last = log.prev;
        for step in 1..=steps.min(count) {
            let next = Index(
                log.prev.0 + (u128::from(count) * u128::from(step) / u128::from(steps.min(count))) as u64,
            );
            self.add(next, log.bytes_after(last) - log.bytes_after(next));
            last = next;
        }
    }

    fn add(&mut self, last: Index, bytes: u64) {
        self.bytes += bytes;
        if self.positions.back().is_none_or(|(_, at)| self.bytes - at >= self.bytes_min / POSITIONS) {
            self.positions.push_back((last, self.bytes));
        }
        while self.positions.get(1).is_some_and(|(_, at)| self.bytes - at >= self.bytes_min) {
            self.positions.pop_front();
        }
    }

    /// The entries after this one have at least `bytes_min`.
    fn start(&self) -> Index {
        self.positions.front().map_or(Index::ZERO, |(index, _)| *index)
    }
}

/// The file for one follower.
struct Sending {
    file: SnapshotFile,
    /// Whether the transfer has not ended yet.
    is_running: bool,
    /// How much log had been applied when this file was chosen.
    log_bytes: u64,
}

/// Decides about snapshot files. Does not write them.
pub(crate) struct Snapshots {
    dir: Arc<SnapshotDir>,
    /// The expected size of the snapshot that is being written, if any.
    taking: Option<u64>,
    /// Followers that need a newer snapshot than the newest one.
    waiting: BTreeSet<NodeId>,
    /// The file that is being sent to each follower. After an interruption, the same file is sent again even if there
    /// is a newer one, because the follower keeps the part that it has. Otherwise, if snapshots are written faster than
    /// a slow link transfers them, each transfer would start from the beginning.
    sending: BTreeMap<NodeId, Sending>,
    /// The last entries of files that followers have received but not acknowledged yet. The log after them is kept.
    delivered: BTreeMap<NodeId, Index>,
    recent_log: RecentLog,
    /// The last leader said that members may need the log after this entry.
    needed_elsewhere: Index,
    /// Whether the state is about to be replaced by a snapshot. If so, no snapshot is started.
    loading: bool,
    /// Members that lost their state and are being sent a snapshot, until the transfer has ended.
    helped: BTreeSet<NodeId>,
    /// Clients that wait for a file that reaches at least to this index.
    wanted: Vec<(Index, SnapshotWaiter)>,
    /// The log must become shorter, because disk space is low.
    frees_space: bool,
    /// Whether a survey has started a snapshot since the cleanup last did any work. A stale link is then no reason for another:
    /// it may be one that each snapshot has.
    has_renewed_links: bool,
    /// The last snapshot was given up, or the log does not reach back to it. Another one has not begun yet.
    is_missing: bool,
    /// If the last snapshot would have been damaged: the ticks until the next one may begin.
    repair_ticks: Option<u32>,
    /// How many in a row would have been damaged before that one.
    earlier_attempts: u32,
    /// Bytes of log applied since the newest snapshot was started. Larger at first, if [`staggered`](Self::staggered).
    log_bytes: u64,
    /// Bytes of log that the newest snapshot does not contain.
    unsaved_bytes: u64,
    /// The size that a file would have now, if the state machine knows it.
    next_bytes: Option<u64>,
    /// What its links to the store's files would add to that.
    link_bytes: u64,
    /// The last entry of the last file that was loaded.
    loaded: Index,
    entries_min: u64,
    log_bytes_min: u64,
}

impl Snapshots {
    pub(crate) fn new(
        dir: Arc<SnapshotDir>,
        entries_min: u64,
        log_bytes_min: u64,
        keep_log_bytes: u64,
    ) -> Self {
        Self {
            dir,
            taking: None,
            waiting: BTreeSet::new(),
            sending: BTreeMap::new(),
            delivered: BTreeMap::new(),
            recent_log: RecentLog::new(keep_log_bytes),
            needed_elsewhere: Index::ZERO,
            loading: false,
            helped: BTreeSet::new(),
            wanted: Vec::new(),
            frees_space: false,
            has_renewed_links: false,
            is_missing: false,
            repair_ticks: None,
            earlier_attempts: 0,
            log_bytes: 0,
            unsaved_bytes: 0,
            next_bytes: None,
            link_bytes: 0,
            loaded: Index::ZERO,
            entries_min,
            log_bytes_min,
        }
    }

    /// The newest file.
    pub(crate) fn newest(&self) -> Option<SnapshotFile> {
        self.dir.newest()
    }

    /// The size of the newest file without its linked files, and the size of those.
    pub(crate) fn newest_parts(&self) -> (u64, u64) {
        let own_bytes = self.dir.newest_sizes().own_bytes;
        (own_bytes, self.dir.newest_size().1.saturating_sub(own_bytes))
    }

    /// The last entry that no member needs from this log any more. Its last bytes are always kept, because any member may
    /// lead next, and followers may be behind or may have received a snapshot from another member.
    pub(crate) fn log_needed_from(&mut self, status: &Status, silent_ticks_max: u32) -> Index {
        self.needed_by_members(status, silent_ticks_max).min(self.recent_log.start())
    }

    /// The last entry that no other member needs, as far as this node knows.
    ///
    /// A leader keeps its log back to the newest snapshot, which the next member without a state gets, to each file that
    /// is being sent, and to each follower that is supplied from the log. It does not count members that have been silent
    /// for `silent_ticks_max`. It tells the others, and they keep theirs as well: otherwise, if the leader dies, a follower
    /// that is far behind gets a whole snapshot from the next one, and a cluster that needs this follower for its quorum
    /// waits for that.
    pub(crate) fn needed_by_members(&mut self, status: &Status, silent_ticks_max: u32) -> Index {
        self.forget_failed_transfers();
        if crate::mutant!("snapshot-outrun") {
            return status.applied;
        }
        if status.role != RoleName::Leader {
            return self.needed_elsewhere;
        }
        let heard: BTreeMap<NodeId, &PeerStatus> = status
            .peers
            .iter()
            .filter(|peer| peer.silent_ticks < silent_ticks_max)
            .map(|peer| (peer.id, peer))
            .collect();
        self.sending.retain(|id, _| heard.contains_key(id));
        self.delivered.retain(|id, last| heard.get(id).is_some_and(|peer| peer.matched < *last));
        let (newest, _) = self.dir.newest_size();
        let on_their_way = self.sending.iter().filter_map(|(id, sending)| {
            let last = sending.file.meta.last.index;
            heard.get(id).is_some_and(|peer| peer.matched < last).then_some(last)
        });
        let supplied = heard.values().filter_map(|peer| match (peer.matched, peer.state) {
            // A new leader does not know yet what this follower has.
            (Index::ZERO, ProgressState::Probe) => Some(self.needed_elsewhere),
            (matched, _) => (matched >= status.prev.index).then_some(matched),
        });
        on_their_way.chain(self.delivered.values().copied()).chain(supplied).fold(newest, Index::min)
    }

    /// Forgets which file a member was sent if that failed long ago: when more log was applied since then than the file is
    /// large, a newer file costs less than the log. A member without enough disk space may never take any file, but
    /// one of half the size may fit.
    fn forget_failed_transfers(&mut self) {
        let (log_bytes, least) = (self.recent_log.bytes, self.log_bytes_min);
        let (_, newest_bytes) = self.dir.newest_size();
        self.sending.retain(|_, sending| {
            let is_recent = log_bytes - sending.log_bytes <= sending.file.bytes.max(least);
            sending.is_running || (is_recent && newest_bytes >= sending.file.bytes / 2)
        });
    }

    /// The leader says that members may need the log after this entry.
    pub(crate) fn keep_log(&mut self, after: Index) {
        self.needed_elsewhere = after;
    }

    /// These entries are about to be applied.
    pub(crate) fn applying(&mut self, entries: &[Entry]) {
        let bytes = entries.iter().map(Entry::size_bytes).sum::<u64>();
        self.log_bytes += bytes;
        self.unsaved_bytes += bytes;
        entries.iter().for_each(|entry| self.recent_log.add(entry.index, entry.size_bytes()));
    }

    /// Sets the size that a file would have now, if the state machine knows it.
    pub(crate) fn set_next_bytes(&mut self, bytes: Option<u64>) {
        self.next_bytes = bytes;
    }

    pub(crate) fn set_link_bytes(&mut self, bytes: u64) {
        self.link_bytes = bytes;
    }

    /// Whether to write a snapshot now. `applied` is the last applied entry. If so, the snapshot counts as started.
    ///
    /// Waiting until the log since the last snapshot is as large as the next file limits the cost of writing snapshots.
    /// If the state contains much history, the next file is smaller after a compaction. But a state that only grows
    /// must not wait forever, so [`GROWTH_MAX`] and [`SMALL_GROWTH_MAX`] limit the log. No snapshot is due
    /// if it would not fit on the disk.
    pub(crate) fn is_due(&mut self, applied: Index, space: &SpaceWatch) -> bool {
        let (newest, file_bytes) = self.dir.newest_size();
        let log_bytes_max =
            file_bytes.saturating_mul(GROWTH_MAX).max(self.log_bytes_min.saturating_mul(SMALL_GROWTH_MAX));
        let next_bytes = self.next_bytes.unwrap_or(file_bytes).min(log_bytes_max);
        let is_log_long = applied.0 >= newest.0 + self.entries_min
            && (self.log_bytes_min == 0 || self.log_bytes >= self.log_bytes_min.max(next_bytes));
        if file_bytes > 8 << 10 && crate::mutant!("large-snapshot-kept") {
            return false;
        }
        // A restored file has copies of what this node's own would only link.
        let saves_space = newest == self.loaded
            && applied > newest
            && self.dir.newest_sizes().own_bytes
                > next_bytes.saturating_mul(2).saturating_add(SAVED_BYTES_MIN);
        (is_log_long || saves_space) && self.begin(space)
    }

    /// Whether to write a snapshot now to free space ([`garbage`](super::garbage)). If so, it counts as started.
    pub(crate) fn is_due_for_space(&mut self, applied: Index, survey: Survey, space: &SpaceWatch) -> bool {
        self.next_bytes = Some(survey.state.own_bytes);
        let old = Replaceable {
            snapshot_bytes: self.dir.newest_sizes().state_bytes.max(self.dir.bytes_of_damaged(applied)),
            log_bytes: self.unsaved_bytes,
            growth_bytes: self.growth_bytes(),
            low_bytes: space.low_bytes(),
            log_bytes_min: self.log_bytes_min,
        };
        let frees_file = survey.may_have_stale_link && !self.has_renewed_links;
        let is_worth = frees_file || old.is_worth(survey.state, space.is_low());
        if !is_worth || crate::mutant!("garbage-kept") {
            return false;
        }
        self.sending.retain(|_, sending| sending.is_running);
        let (newest, _) = self.dir.newest_size();
        let can_replace = newest < applied || (newest == applied && !self.dir.is_newest_in_use());
        let begins = can_replace && self.begin_if(|bytes| space.fits_to_free(bytes));
        self.has_renewed_links |= begins;
        begins
    }

    /// Whether a snapshot that frees space would fit on the disk now.
    pub(crate) fn fits_to_free(&self, space: &SpaceWatch) -> bool {
        space.fits_to_free(self.next_file_bytes())
    }

    /// The cleanup has done some work, so it may have removed a linked file.
    pub(crate) fn store_cleaned(&mut self) {
        self.has_renewed_links = false;
    }

    /// The state machine has loaded the file that ends at `last`.
    pub(crate) fn loaded(&mut self, last: Index, log: LogExtent) {
        self.recent_log.recovered(log, last);
        (self.loaded, self.unsaved_bytes) = (last, 0);
        // It may have arrived just before the state was discarded.
        self.is_missing |= self.dir.newest_size().0 < last;
    }

    /// The state is discarded. Lets go of all files.
    pub(crate) fn discarded(&mut self) {
        self.loading = true;
        self.sending.clear();
        self.refuse_clients(self.next_file_bytes());
    }

    /// Whether the state is about to be replaced.
    pub(crate) fn is_loading(&self) -> bool {
        self.loading
    }

    /// Sets whether the state is about to be replaced.
    pub(crate) fn set_loading(&mut self, loading: bool) {
        self.loading = loading;
    }

    /// The size that a file would have now. If the state machine does not know the size of its state, that is at most the
    /// last snapshot and the log applied since.
    fn next_file_bytes(&self) -> u64 {
        let most = || self.dir.newest_size().1.saturating_add(self.unsaved_bytes);
        self.next_bytes.map_or_else(most, |bytes| bytes.saturating_add(self.link_bytes))
    }

    /// How much larger than the newest file a new one would be, without linked files.
    pub(crate) fn growth_bytes(&self) -> u64 {
        self.next_bytes.map_or(0, |next| next.saturating_sub(self.dir.newest_sizes().own_bytes))
    }

    /// Marks a snapshot as started. Returns false if one is already being written, the state is about to be replaced,
    /// the store is being repaired, or it would not fit on the disk.
    pub(crate) fn begin(&mut self, space: &SpaceWatch) -> bool {
        self.begin_if(|bytes| space.fits(bytes))
    }

    fn begin_if(&mut self, fits: impl Fn(u64) -> bool) -> bool {
        let bytes = self.next_file_bytes();
        let is_paused = self.repair_ticks.is_some_and(|ticks| ticks > 0);
        if self.taking.is_some() || self.loading || is_paused || !fits(bytes) {
            return false;
        }
        if self.is_damaged() && self.repair_ticks.is_none() {
            crate::sometimes!("snapshot/damaged-file-replaced");
            tracing::error!("the newest snapshot file cannot be read: writing a new one; check the disk");
        }
        tracing::debug!(bytes, "snapshot started");
        self.unsaved_bytes = 0;
        self.taking = Some(bytes);
        self.log_bytes = 0;
        self.frees_space = false;
        self.is_missing = false;
        true
    }

    /// The size of the entries that were applied since the last snapshot began.
    pub(crate) const fn unsaved_bytes(&self) -> u64 {
        self.unsaved_bytes
    }

    /// The expected size of the snapshot that is being written; 0 if there is none.
    pub(crate) fn taking_bytes(&self) -> u64 {
        self.taking.unwrap_or(0)
    }

    /// Makes the first snapshot of some members due earlier. Otherwise all would write theirs at the same time, and be slow
    /// at the same time.
    pub(crate) fn staggered(mut self, member: NodeId) -> Self {
        self.log_bytes += self.log_bytes_min / 3 * (member.0 % 3);
        self
    }

    /// Counts the part of `log` that was applied before this start.
    pub(crate) fn recovered(mut self, log: LogExtent, applied: Index) -> Self {
        let (newest, _) = self.dir.newest_size();
        self.unsaved_bytes = log.bytes_after(newest).saturating_sub(log.bytes_after(applied));
        self.log_bytes = self.unsaved_bytes;
        self.recent_log.recovered(log, applied);
        // After damage. Until there is a new snapshot, a lost store could not be rebuilt.
        self.is_missing = newest < log.prev && log.prev <= applied;
        self
    }

    /// Asks for a snapshot because disk space is low, or withdraws that. A new snapshot lets the node remove old parts of its log.
    pub(crate) fn free_space(&mut self, is_wanted: bool) {
        self.frees_space = is_wanted;
    }

    /// Counts a tick. Returns whether damage calls for another snapshot.
    pub(crate) fn tick(&mut self) -> bool {
        self.repair_ticks = self.repair_ticks.map(|ticks| ticks.saturating_sub(1));
        self.repair_ticks.is_some() || self.is_damaged()
    }

    /// Whether a reader has found that the newest file is damaged.
    pub(crate) fn is_damaged(&self) -> bool {
        self.dir.is_damaged()
    }

    /// Whether followers, clients or the disk need a snapshot.
    pub(crate) fn is_awaited(&self) -> bool {
        self.frees_space
            || self.is_missing
            || !self.waiting.is_empty()
            || self.wanted.iter().any(|(_, waiter)| !waiter.is_closed())
    }

    /// The snapshot was written. Returns the followers that wait for it.
    pub(crate) fn taken(&mut self, file: &SnapshotFile) -> BTreeSet<NodeId> {
        (self.taking, self.repair_ticks) = (None, None);
        let waiting = std::mem::take(&mut self.waiting);
        let log_bytes = self.recent_log.bytes;
        for peer in &waiting {
            self.sending.insert(*peer, Sending { file: file.clone(), is_running: true, log_bytes });
        }
        waiting
    }

    /// The snapshot will not be completed. Another one is needed as soon as there is enough space. Clients do not wait for
    /// that.
    pub(crate) fn given_up(&mut self) {
        self.has_renewed_links = false;
        self.refuse_clients(self.taking_bytes());
        (self.taking, self.repair_ticks) = (None, None);
        self.is_missing = true;
    }

    /// The snapshot was given up, because it would have been damaged. Another one begins after a pause. Clients wait for one
    /// more attempt, because the damage may last.
    pub(crate) fn would_be_damaged(&mut self, why: &str) {
        crate::sometimes!("snapshot/damaged-not-committed");
        self.taking = None;
        let is_first = self.repair_ticks.is_none();
        self.earlier_attempts = if is_first { 0 } else { self.earlier_attempts.saturating_add(1) };
        let steps = 1 + self.earlier_attempts / ATTEMPTS_PER_STEP;
        self.repair_ticks = Some(REPAIR_TICKS.saturating_mul(steps).min(REPAIR_TICKS_MAX));
        if self.earlier_attempts.is_multiple_of(ATTEMPTS_PER_STEP) {
            tracing::error!(why, "no snapshot is written while it would be unreadable; the log is kept");
        }
        if is_first {
            return;
        }
        for (_, waiter) in self.wanted.drain(..) {
            let _ = waiter
                .send(Err(Reason::Encoding(format!("the snapshot would be damaged or unreadable: {why}"))));
        }
    }

    /// A client wants a file that reaches at least to `at_least`, which is applied here. Returns whether a snapshot
    /// must be written for it.
    pub(crate) fn wanted(&mut self, at_least: Index, waiter: SnapshotWaiter, space: &SpaceWatch) -> bool {
        // A client does not wait for a pause that has grown.
        self.repair_ticks = self.repair_ticks.map(|ticks| ticks.min(REPAIR_TICKS));
        match self.dir.newest().filter(|file| file.meta.last.index >= at_least) {
            Some(file) => {
                // Fails only if the client has gone away, as below.
                let _ = waiter.send(Ok(file));
                false
            }
            None if crate::mutant!("backup-waiter-dropped") => self.begin_for_clients(space),
            None => {
                self.wanted.push((at_least, waiter));
                self.begin_for_clients(space)
            }
        }
    }

    /// Marks a snapshot for the waiting clients as started, or refuses them if it would not fit. Returns false if they must
    /// wait for the end of something else first.
    fn begin_for_clients(&mut self, space: &SpaceWatch) -> bool {
        if self.begin(space) {
            return true;
        }
        let bytes = self.next_file_bytes();
        if self.taking.is_none() && !space.fits(bytes) {
            self.refuse_clients(bytes);
        }
        false
    }

    fn refuse_clients(&mut self, bytes: u64) {
        for (_, waiter) in self.wanted.drain(..) {
            let _ = waiter.send(Err(Reason::NoSpaceForSnapshot { bytes }));
        }
    }

    /// Gives the file to all clients for which it is new enough. Returns whether another one must be written for the
    /// others, which asked after this one was started.
    pub(crate) fn hand_out(&mut self, file: &SnapshotFile, space: &SpaceWatch) -> bool {
        for (at_least, waiter) in std::mem::take(&mut self.wanted) {
            if file.meta.last.index >= at_least {
                let _ = waiter.send(Ok(file.clone()));
            } else if !waiter.is_closed() {
                self.wanted.push((at_least, waiter));
            }
        }
        !self.wanted.is_empty() && self.begin_for_clients(space)
    }

    /// The file to send to a follower. It must reach at least to `compacted`, so that the log continues it, and not be
    /// damaged. If there is none, the follower waits for the next one.
    pub(crate) fn for_peer(&mut self, peer: NodeId, compacted: Index) -> Option<SnapshotFile> {
        self.forget_failed_transfers();
        let reaches = |file: &SnapshotFile| file.meta.last.index >= compacted && !file.is_damaged();
        let log_bytes = self.recent_log.bytes;
        let begun = self.sending.remove(&peer).filter(|sending| reaches(&sending.file));
        let newest =
            || Some(Sending { file: self.dir.newest().filter(reaches)?, is_running: true, log_bytes });
        let Some(sending) = begun.or_else(newest) else {
            crate::sometimes!("snapshot/follower-waits-for-the-next");
            self.waiting.insert(peer);
            return None;
        };
        let file = sending.file.clone();
        self.sending.insert(peer, Sending { is_running: true, ..sending });
        Some(file)
    }

    /// A member lost its state and asks for a snapshot. Returns false if one is already being sent.
    pub(crate) fn help(&mut self, peer: NodeId) -> bool {
        self.helped.insert(peer)
    }

    /// The transfer to this member has ended. If the whole file arrived, `delivered` is its last entry. The member may
    /// ask for another one.
    pub(crate) fn transfer_ended(&mut self, peer: NodeId, delivered: Option<Index>, is_member: bool) {
        if delivered.is_some() || !crate::mutant!("help-once") {
            self.helped.remove(&peer);
        }
        if let Some(last) = delivered {
            self.delivered.insert(peer, last);
        }
        if delivered.is_some() || !is_member {
            self.sending.remove(&peer);
        } else if let Some(sending) = self.sending.get_mut(&peer) {
            sending.is_running = false;
        }
    }

    /// Forgets the followers, because another leader supplies them now. Transfers continue: whoever leads, the receiver can
    /// use the file.
    pub(crate) fn lost_leadership(&mut self) {
        self.waiting.retain(|peer| self.helped.contains(peer));
        self.sending.retain(|_, sending| sending.is_running);
        self.delivered.clear();
    }
}

#[cfg(test)]
pub(super) mod tests;

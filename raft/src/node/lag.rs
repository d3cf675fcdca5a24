//! Notices when a node's state has fallen behind the cluster, so that its clients can go to another member.
//!
//! The core knows most causes, such as a snapshot that is being loaded. The node adds three, in which the other members go on
//! without it. It is then *outrun*:
//!
//! - Its log or its state machine takes no entries for lack of disk space.
//! - It needs the leader's snapshot, which is still on its way, or does not fit on the disk.
//! - Its log does not grow, although a read has shown that it lacks committed entries. The leader may be unable to write a snapshot.
//!
//! A short lag only delays requests. After a long one, the node is *stranded*: it still hears the leader, so its clients would
//! wait without any error, and their watches would be silent. A node that was removed is stranded too, until it stops.

use tokio::sync::watch;

use crate::core::{Index, LogId, Raft, RoleName};

/// A node is stranded when its state has been behind for this many election timeouts.
const STRANDED_TIMEOUTS: u32 = 2;
/// A transfer of a snapshot that has broken is expected to go on within this many election timeouts.
const TRANSFER_TIMEOUTS: u32 = 2;

/// What a node has no disk space for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NoSpaceFor {
    Entries,
    Snapshot,
}

pub(super) struct LagMonitor {
    timeout_ticks: u32,
    /// The leader's commit index in the last append that the node has dropped. The core has not seen it.
    dropped_commit: Index,
    /// The highest index that the leader has confirmed for a read.
    read_index: Index,
    /// The end of the log at the last tick.
    last_index: Index,
    transfer_ticks_left: u32,
    outrun_ticks: u32,
    behind_ticks: u32,
    is_removed: bool,
    is_stranded: watch::Sender<bool>,
}

impl LagMonitor {
    pub(super) const fn new(is_stranded: watch::Sender<bool>, timeout_ticks: u32) -> Self {
        Self {
            timeout_ticks,
            dropped_commit: Index::ZERO,
            read_index: Index::ZERO,
            last_index: Index::ZERO,
            transfer_ticks_left: 0,
            outrun_ticks: 0,
            behind_ticks: 0,
            is_removed: false,
            is_stranded,
        }
    }

    /// The node has dropped an append with this commit index.
    pub(super) const fn dropped_append(&mut self, commit: Index) {
        self.dropped_commit = commit;
    }

    /// Whether the log still lacks committed entries of an append that was dropped.
    pub(super) fn has_dropped_committed(&self, raft: &Raft) -> bool {
        self.dropped_commit > raft.last_log_id().index
    }

    pub(super) fn read_confirmed(&mut self, index: Index) {
        self.read_index = self.read_index.max(index);
    }

    pub(super) const fn snapshot_is_arriving(&mut self) {
        self.transfer_ticks_left = TRANSFER_TIMEOUTS * self.timeout_ticks;
    }

    /// The core knows from now on whether the state is behind.
    pub(super) const fn snapshot_arrived(&mut self) {
        self.transfer_ticks_left = 0;
    }

    /// The node was removed, and will get no more entries.
    pub(super) const fn removed(&mut self) {
        self.is_removed = true;
    }

    pub(super) fn is_outrun(&self) -> bool {
        self.outrun_ticks >= self.timeout_ticks && !crate::mutant!("full-log-keeps-clients")
    }

    /// Whether the state is too old to serve clients.
    pub(super) fn is_state_behind(&self, raft: &Raft) -> bool {
        self.is_outrun() || raft.is_state_behind()
    }

    pub(super) fn tick(&mut self, raft: &Raft, applied: LogId, no_space: Option<NoSpaceFor>) {
        let follows = raft.leader().is_some() && raft.role() != RoleName::Leader;
        // If the logs of a majority wait, nothing is committed, and the state stays good for reads.
        let misses_commit = raft.commit().max(self.dropped_commit) > applied.index;
        // A node that cannot even store a new term does not answer its leader, and so hears of no commit.
        let misses_term = follows && applied.term < raft.hard_state().term;
        let misses_entries = no_space == Some(NoSpaceFor::Entries) && (misses_commit || misses_term);
        let last_index = raft.last_log_id().index;
        let gets_nothing = follows && last_index < self.read_index && last_index == self.last_index;
        let awaits_snapshot =
            (no_space == Some(NoSpaceFor::Snapshot) || self.transfer_ticks_left > 0 || gets_nothing)
                && !crate::mutant!("awaited-snapshot-keeps-clients");
        self.last_index = last_index;
        self.transfer_ticks_left = self.transfer_ticks_left.saturating_sub(1);

        let is_outrun = misses_entries || awaits_snapshot;
        self.outrun_ticks = if is_outrun { self.outrun_ticks.saturating_add(1) } else { 0 };
        self.behind_ticks = if self.is_state_behind(raft) { self.behind_ticks.saturating_add(1) } else { 0 };

        // Unless another member leads, the clients may have no better one to go to. A node stays stranded during an election.
        let was_stranded = *self.is_stranded.borrow();
        let has_others = follows || (was_stranded && raft.leader().is_none());
        let stays_behind = has_others && self.behind_ticks >= STRANDED_TIMEOUTS * self.timeout_ticks;
        let is_stranded =
            stays_behind || (self.is_removed && !crate::mutant!("removed-member-keeps-clients"));
        if is_stranded == was_stranded {
            return;
        }
        if stays_behind {
            crate::sometimes!("node/stranded");
            tracing::warn!(
                "this member is behind the cluster, and sends its clients away until it has caught up"
            );
        }
        self.is_stranded.send_replace(is_stranded);
    }
}

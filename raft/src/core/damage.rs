//! Keeps the cluster safe when a node's disk lost entries that the node had acknowledged.
//!
//! Raft relies on every node to remember what it acknowledged (§3.8). If newer entries are damaged, everything after
//! the damage is lost, and a committed entry may no longer be on a quorum of disks. The cluster stays safe by
//! restricting who can be elected. The idea comes from Alagappan et al., "Protocol-Aware Recovery for Consensus-Based
//! Storage", FAST 2018.
//!
//! The node knows *how far* its log may have reached: [`Damage::last`]. The log keeps this durably until it is
//! repaired. While the log ends before that entry:
//!
//! - The node grants votes and pre-votes only to logs that are at least as up to date as `last`. It would have voted
//!   the same way with its whole log, because the up-to-date test (§3.6.1) compares nothing but the id of the last
//!   entry. So the proof of Leader Completeness (§3.6.3) still holds: a leader that this node helps to elect has every
//!   committed entry that this node had acknowledged.
//! - The node does not become a candidate, not even for a leadership transfer (§3.10). It would count its own vote for
//!   a log that is less up to date than the one it had.
//! - A leader may still count an earlier acknowledgement. It means that this node promised to elect no leader without
//!   the entry, and the node keeps that promise. But the copy is gone. So every answer of the node says that it is
//!   damaged, and the leader forgets how far the node was and sends the missing entries again.
//! - The node ignores the commit index of heartbeats, which relies on its earlier acknowledgements. An AppendEntries
//!   message proves by itself how far the two logs agree.
//! - The node promises no lease, because the configuration that says how long a lease lasts may be lost. After a start it
//!   waits for the longest lease that it may have promised under such a configuration.
//!
//! If the last synced group of writes is damaged, it looks like writes that a crash interrupted, and the node does not
//! notice the damage when it starts. It learns of it from the leader: every heartbeat names the last entry that the
//! node acknowledged.
//!
//! The damage ends when the id of the last durable entry is not less than `last`. If both have the same term, the log
//! contains that very entry, and with it all entries before it (Log Matching, §3.5). If the durable entry has a later
//! term, the log is that of a later leader up to there. That leader had everything that was committed before its term,
//! and entries of its own term that this node acknowledged cannot be after `last`, whose term is earlier.
//!
//! Entries after the damage are not salvaged, and a leader does not repair itself from followers. So the cluster keeps
//! working while the damaged nodes are a minority and the others are up. If so many nodes lost entries that no node can
//! be elected, the cluster waits. The nodes keep those entries on disk, so that they can be salvaged offline.
//!
//! The dissertation assumes that disks keep what was written. Shown in `testdata/storage/`.

use super::Raft;
use super::ready::Event;
use super::types::{Index, LogId};

/// The entries that a node's durable log lost, as far as the node knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Damage {
    /// The last entry that the log may have held and the node may have acknowledged.
    pub last: LogId,
    /// The longest lease of any configuration that was in the log, in milliseconds.
    pub lease_ms: u32,
}

impl Raft {
    /// Whether the durable log lacks entries that this node may have acknowledged.
    pub(crate) fn is_damaged(&self) -> bool {
        self.shared.damage.is_some()
    }

    /// Records the damage that was found in the log at the start.
    pub(super) fn begin_damaged(&mut self, damage: Option<Damage>) {
        let last = self.shared.log.last();
        let Some(damage) = damage.filter(|damage| last < damage.last) else { return };
        self.shared.damage = Some(damage.last);
        self.shared.tell(Event::Damaged { last: damage.last });
    }

    /// The leader says that this node has acknowledged everything up to `matched`. If the log does not contain that
    /// entry, it lost entries unnoticed: the damaged end looked like unfinished writes.
    pub(super) fn notice_loss(&mut self, matched: LogId) {
        let is_lost =
            !self.holds(matched) && self.shared.log.last() < matched && !crate::mutant!("loss-unnoticed");
        if is_lost && self.shared.damage < Some(matched) {
            crate::sometimes!("damage/reported-by-leader");
            self.shared.damage = Some(matched);
            self.shared.outbox.lost = Some(matched);
            self.shared.tell(Event::Damaged { last: matched });
        }
    }

    fn holds(&self, entry: LogId) -> bool {
        let log = &self.shared.log;
        entry.index < log.prev().index || log.matches(entry)
    }

    /// Checks whether the durable log has regained everything that was lost.
    pub(super) fn end_damage(&mut self) {
        let Some(lost) = self.shared.damage else { return };
        let durable = self.shared.log.durable();
        let Some(term) = self.shared.log.term_at(durable) else { return };
        let last = LogId { term, index: durable };
        if last >= lost {
            self.shared.damage = None;
            self.shared.tell(Event::Repaired { last });
        }
    }

    /// The last entry that a candidate's log must match or exceed (§3.6.1): the end of this node's log, or of the log
    /// it lost.
    pub(super) fn log_to_match(&self) -> LogId {
        let own = self.shared.log.last();
        let lost = self.shared.damage.filter(|_| !crate::mutant!("damaged-vote"));
        lost.map_or(own, |lost| lost.max(own))
    }

    /// The commit index of a heartbeat, unless this node must ignore it: it relies on the entries up to `matched`, which
    /// this node has acknowledged.
    pub(super) fn believed_commit(&self, commit: Index, matched: LogId) -> Index {
        if self.is_damaged() || !self.holds(matched) { self.shared.commit } else { commit }
    }
}

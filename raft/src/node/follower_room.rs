//! Flow control by the followers' disks, like the receive window of TCP.
//!
//! A follower reports low space only after it has stored, applied and measured the entries that cause it. A leader with a larger disk
//! could append so much until then that no delete fits on the followers. So each follower reports its *room*: how many bytes of entries
//! it can take after its durable log. The leader admits writes only while a quorum has room left.

use std::collections::BTreeMap;

use super::log_sizes::LogSizes;
use crate::core::{Index, MessageBody, NodeId, Raft, Term};

/// A follower with a larger write window reports nothing, because no backlog gets that large. Like one of release 0.3.0, it counts as having room.
const REPORTED_BYTES_MAX: u64 = 64 << 30;

/// A report counts for this many election timeouts.
const VALID_TIMEOUTS: u32 = 8;

/// So many reports follow once the window is too large for them. They replace the last small one, and some may be lost.
const LAST_REPORTS: u32 = 8;

/// The room of a follower.
#[derive(Clone, Copy)]
pub(super) struct Room {
    pub(super) bytes: u64,
}

impl Room {
    /// [`MessageBody`] is released, so it cannot get another variant. Earlier leaders ignore a `KeepLog` from a follower.
    pub(super) const fn to_message(self) -> MessageBody {
        MessageBody::KeepLog { after: Index(self.bytes) }
    }

    pub(super) const fn from_keep_log(after: Index) -> Self {
        Self { bytes: after.0 }
    }
}

/// Tells a follower when to report: after each measurement, to each new leader, and at least once in an election timeout.
#[derive(Default)]
pub(super) struct Reporter {
    /// That of the last report.
    term: Term,
    ticks_left: u32,
    repeats_left: u32,
}

impl Reporter {
    pub(super) const fn tick(&mut self) {
        self.ticks_left = self.ticks_left.saturating_sub(1);
    }

    pub(super) const fn measured(&mut self) {
        self.ticks_left = 0;
    }

    /// Returns whether a report is due, and takes it as sent.
    pub(super) fn take_due(&mut self, term: Term, window_bytes: u64, timeout_ticks: u32) -> bool {
        if window_bytes <= REPORTED_BYTES_MAX {
            self.repeats_left = LAST_REPORTS;
        }
        let is_due = self.repeats_left > 0 && (self.ticks_left == 0 || self.term != term);
        if is_due {
            *self = Self { term, ticks_left: timeout_ticks, repeats_left: self.repeats_left - 1 };
        }
        is_due
    }
}

struct Report {
    room: Room,
    /// The last entry that the follower had acknowledged before. Zero until it first acknowledges one of this leader.
    after: Index,
    ticks_left: u32,
}

/// The reports that a leader has.
#[derive(Default)]
pub(super) struct FollowerRooms {
    reports: BTreeMap<NodeId, Report>,
    /// For how long the room has been used up without a break.
    pub(super) exhausted_ticks: u32,
}

impl FollowerRooms {
    pub(super) fn reported(&mut self, raft: &Raft, from: NodeId, room: Room, timeout_ticks: u32) {
        if let Some(after) = raft.matched_by(from) {
            self.reports.insert(
                from,
                Report { room, after, ticks_left: timeout_ticks.saturating_mul(VALID_TIMEOUTS) },
            );
        }
    }

    pub(super) fn tick(&mut self, raft: &Raft, sizes: &LogSizes) {
        self.reports.retain(|id, report| {
            let Some(matched) = raft.matched_by(*id) else { return false };
            if report.after == Index::ZERO {
                report.after = matched;
            }
            report.ticks_left -= 1;
            report.ticks_left > 0
        });
        self.exhausted_ticks =
            if self.is_exhausted(raft, sizes) { self.exhausted_ticks.saturating_add(1) } else { 0 };
    }

    /// Whether a quorum has ample space, but not without the followers whose room is used up.
    pub(super) fn is_exhausted(&self, raft: &Raft, sizes: &LogSizes) -> bool {
        let is_used_up = |id: NodeId| {
            let Some((report, matched)) = self.reports.get(&id).zip(raft.matched_by(id)) else {
                return false;
            };
            let after = if report.after == Index::ZERO { matched } else { report.after };
            sizes.bytes_between(raft, after, raft.last_log_id().index) >= report.room.bytes
        };
        self.reports.keys().copied().any(is_used_up)
            && raft.has_ample_quorum(|_| true)
            && !raft.has_ample_quorum(|id| !is_used_up(id))
            && !crate::mutant!("slow-follower-ample")
    }
}

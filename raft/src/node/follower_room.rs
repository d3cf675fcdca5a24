//! Flow control by the followers' disks, like the receive window of TCP.
//!
//! A follower reports low space only after it has stored, applied and measured the entries that cause it. A leader with a larger disk
//! could append so much until then that no delete fits on the followers. So each follower reports its *room*: how many bytes of entries
//! it can take after its durable log. The leader admits writes only while a quorum has room left.
//!
//! A put with `ignore_value` is short, but stores the old value again. Here that is a *rewrite*, not to be confused with the cleanup of
//! a value file. Only the leader knows its size in advance. It takes that from each follower's room, until the follower has measured the entry.
//!
//! Sizes are in bytes of entries, unless their names say `disk`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::log_sizes::LogSizes;
use super::storage::space::DISK_BYTES_PER_BYTE;
use crate::core::{Growth, Index, MessageBody, NodeId, Raft, Reason, Term};

/// A follower with a larger write window reports nothing, because no backlog gets that large. Like one of release 0.3.0, it counts as having room.
const REPORTED_BYTES_MAX: u64 = 64 << 30;

/// A report counts for this many election timeouts.
const VALID_TIMEOUTS: u32 = 8;

/// So many reports follow once the window is too large for them. They replace the last small one, and some may be lost.
const LAST_REPORTS: u32 = 8;

/// Beyond this many for one follower, a rewrite is added to the one before it.
const TRACKED_REWRITES_MAX: usize = 256;

/// In a message, so many low bits have [`Room::bytes`], and the others [`Room::unmeasured_entries`].
const BYTES_BITS: u32 = 38;
const BYTES_MASK: u64 = (1 << BYTES_BITS) - 1;

/// The room of a follower.
#[derive(Clone, Copy)]
pub(super) struct Room {
    pub(super) bytes: u64,
    /// So many entries at the end of its durable log count only with their own bytes.
    pub(super) unmeasured_entries: u64,
}

impl Room {
    /// [`MessageBody`] is released, so it cannot get another variant. Earlier leaders ignore a `KeepLog` from a follower.
    pub(super) fn to_message(self) -> MessageBody {
        let bytes = self.bytes.min(BYTES_MASK);
        let entries = self.unmeasured_entries.min(u64::MAX >> BYTES_BITS);
        MessageBody::KeepLog { after: Index((entries << BYTES_BITS) | bytes) }
    }

    pub(super) const fn from_keep_log(after: Index) -> Self {
        Self { bytes: after.0 & BYTES_MASK, unmeasured_entries: after.0 >> BYTES_BITS }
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
    rewrites: Rewrites,
    /// About the room that it would have without a backlog.
    window_bytes: u64,
}

/// The rewrites that a follower has not measured yet.
#[derive(Default)]
struct Rewrites {
    /// The index of each entry and the room that it takes, oldest first.
    entries: VecDeque<(Index, u64)>,
    bytes: u64,
}

impl Rewrites {
    fn push(&mut self, index: Index, mut bytes: u64) {
        self.bytes += bytes;
        if self.entries.len() == TRACKED_REWRITES_MAX
            && let Some((_, earlier_bytes)) = self.entries.pop_back()
        {
            bytes += earlier_bytes;
        }
        self.entries.push_back((index, bytes));
    }

    fn measured(&mut self, through: Index) {
        while let Some((_, bytes)) = self.entries.pop_front_if(|(index, _)| *index <= through) {
            self.bytes -= bytes;
        }
    }
}

/// The reports that a leader has.
#[derive(Default)]
pub(super) struct FollowerRooms {
    reports: BTreeMap<NodeId, Report>,
    /// For how long the room has been used up without a break.
    pub(super) exhausted_ticks: u32,
    /// Whether writes have waited in vain since the last rewrite. Further rewrites do not wait then, because deletes would wait behind them.
    pub(super) has_waited_in_vain: bool,
}

impl FollowerRooms {
    pub(super) fn reported(
        &mut self,
        raft: &Raft,
        sizes: &LogSizes,
        from: NodeId,
        room: Room,
        timeout_ticks: u32,
    ) {
        let Some(after) = raft.matched_by(from) else { return };
        let earlier = self.reports.remove(&from);
        let measured = Index(after.0.saturating_sub(room.unmeasured_entries));
        let mut window_bytes = room.bytes + sizes.bytes_between(raft, measured, after);
        // Without any room, the backlog may be larger than the window.
        if room.bytes == 0
            && let Some(earlier) = &earlier
        {
            window_bytes = window_bytes.min(earlier.window_bytes);
        }
        let mut rewrites = earlier.map(|report| report.rewrites).unwrap_or_default();
        rewrites.measured(if crate::mutant!("rewrite-forgotten") { after } else { measured });
        let ticks_left = timeout_ticks.saturating_mul(VALID_TIMEOUTS);
        self.reports.insert(from, Report { room, after, ticks_left, rewrites, window_bytes });
    }

    /// The leader has appended an entry whose rewrite takes this much disk space.
    pub(super) fn appended(&mut self, index: Index, rewrite_disk_bytes: u64) {
        if rewrite_disk_bytes > 0 {
            self.has_waited_in_vain = false;
            for report in self.reports.values_mut() {
                report.rewrites.push(index, room_for(rewrite_disk_bytes));
            }
        }
    }

    pub(super) fn tick(&mut self, raft: &Raft, sizes: &LogSizes, rewrite_disk_bytes: u64) {
        self.reports.retain(|id, report| {
            let Some(matched) = raft.matched_by(*id) else { return false };
            if report.after == Index::ZERO {
                report.after = matched;
            }
            report.ticks_left -= 1;
            report.ticks_left > 0
        });
        // A node that no longer leads has no reports. In its next term, rewrites may wait again.
        if self.reports.is_empty() {
            self.has_waited_in_vain = false;
        }
        self.exhausted_ticks = if self.is_exhausted(raft, sizes, rewrite_disk_bytes) {
            self.exhausted_ticks.saturating_add(1)
        } else {
            0
        };
    }

    /// Whether a quorum has ample space, but not without the followers that have no room left for the next proposal. That one rewrites
    /// `rewrite_disk_bytes`. If it is going to be [refused](Self::refusal), nothing waits for it. A rewrite also waits until a quorum answers.
    pub(super) fn is_exhausted(&self, raft: &Raft, sizes: &LogSizes, rewrite_disk_bytes: u64) -> bool {
        let is_refused = self.refusal(raft, sizes, rewrite_disk_bytes).is_some();
        let next_bytes = if is_refused { 0 } else { room_for(rewrite_disk_bytes) };
        self.lacks_room_for(raft, sizes, next_bytes)
    }

    fn lacks_room_for(&self, raft: &Raft, sizes: &LogSizes, next_bytes: u64) -> bool {
        // A new leader has no reports yet. Each follower sends one before it first answers a heartbeat.
        let awaits_answers = || raft.has_space_to_grow() && !raft.has_ample_quorum(|_| true);
        if next_bytes > 0 && awaits_answers() && !crate::mutant!("rewrite-before-reports") {
            return true;
        }
        let is_used_up = |id: NodeId, report: &Report| {
            let Some(matched) = raft.matched_by(id) else { return false };
            let after = if report.after == Index::ZERO { matched } else { report.after };
            let entry_bytes = sizes.bytes_between(raft, after, raft.last_log_id().index);
            entry_bytes + report.rewrites.bytes + next_bytes >= report.room.bytes
        };
        self.needed_for_quorum(raft, is_used_up).is_some() && !crate::mutant!("slow-follower-ample")
    }

    /// Refuses a rewrite for which a quorum has no room even if it comes alone, or that must not wait.
    pub(super) fn refusal(&self, raft: &Raft, sizes: &LogSizes, rewrite_disk_bytes: u64) -> Option<Reason> {
        let bytes = room_for(rewrite_disk_bytes);
        if bytes == 0 {
            return None;
        }
        if let Some(full) = self.needed_for_quorum(raft, |_, report| bytes >= report.window_bytes) {
            return Some(Reason::NoSpace { growth: Growth::Grows, full });
        }
        (self.has_waited_in_vain && self.lacks_room_for(raft, sizes, bytes)).then_some(Reason::Overloaded)
    }

    /// The followers that `lacks_room` selects, if a quorum has ample space only with them.
    fn needed_for_quorum(
        &self,
        raft: &Raft,
        lacks_room: impl Fn(NodeId, &Report) -> bool,
    ) -> Option<BTreeSet<NodeId>> {
        let lacking: BTreeSet<NodeId> =
            self.reports.iter().filter(|(id, report)| lacks_room(**id, report)).map(|(id, _)| *id).collect();
        let are_needed = !lacking.is_empty()
            && raft.has_ample_quorum(|_| true)
            && !raft.has_ample_quorum(|id| !lacking.contains(&id));
        are_needed.then_some(lacking)
    }

    /// Whether this follower would admit a write of this size if it led.
    pub(super) fn has_window_for(&self, id: NodeId, bytes: u64) -> bool {
        self.reports.get(&id).is_none_or(|report| report.window_bytes >= bytes)
    }

    /// The largest window that a quorum has, whether its space is ample or not. `None` unless this node leads and a quorum answers.
    pub(super) fn quorum_disk_bytes(&self, raft: &Raft) -> Option<u64> {
        let has_quorum = |bytes: &u64| raft.has_answering_quorum(|id| self.has_window_for(id, *bytes));
        let candidates = self.reports.values().map(|report| report.window_bytes).chain([u64::MAX]);
        candidates.filter(has_quorum).max().map(|bytes| bytes.saturating_mul(DISK_BYTES_PER_BYTE))
    }
}

fn room_for(rewrite_disk_bytes: u64) -> u64 {
    if crate::mutant!("rewrite-fits-leader") { 0 } else { rewrite_disk_bytes.div_ceil(DISK_BYTES_PER_BYTE) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::{Message, Space};
    use crate::node::testing::booted;

    #[test]
    fn a_rewrite_waits_for_reports_and_counts_until_it_is_measured() {
        let from_n2 = |term, body| Message { from: NodeId(2), to: NodeId(1), term: Term(term), body };
        let mut raft = booted(&[], 0);
        raft.campaign();
        raft.step(from_n2(1, MessageBody::PreVoteResponse { next_term: Term(2), granted: true })).unwrap();
        let number = raft.ready().number;
        raft.persisted(number);
        raft.step(from_n2(2, MessageBody::VoteResponse { granted: true })).unwrap();
        let mut rooms = FollowerRooms::default();
        let sizes = LogSizes::default();
        assert!(rooms.is_exhausted(&raft, &sizes, 800) && !rooms.is_exhausted(&raft, &sizes, 0));

        while !raft.ready().messages.iter().any(|it| matches!(it.body, MessageBody::Heartbeat { .. })) {
            raft.tick();
        }
        rooms.reported(&raft, &sizes, NodeId(2), Room { bytes: 1_000, unmeasured_entries: 0 }, 10);
        let answer = MessageBody::HeartbeatResponse {
            round: 1,
            leased: false,
            space: Space::Ample,
            damaged: false,
            state_behind: false,
        };
        raft.step(from_n2(2, answer)).unwrap();
        assert!(!rooms.is_exhausted(&raft, &sizes, 800) && rooms.refusal(&raft, &sizes, 800).is_none());
        assert!(matches!(rooms.refusal(&raft, &sizes, 9_000), Some(Reason::NoSpace { .. })));

        rooms.appended(Index(1), 7_500);
        raft.step(from_n2(2, MessageBody::AppendAccepted { matched: Index(1) })).unwrap();
        for (unmeasured_entries, waits) in [(1, true), (0, false)] {
            rooms.reported(&raft, &sizes, NodeId(2), Room { bytes: 1_000, unmeasured_entries }, 10);
            assert_eq!(rooms.is_exhausted(&raft, &sizes, 800), waits);
        }
    }

    #[test]
    fn the_parts_of_a_room_do_not_overflow_into_each_other() {
        let room = Room { bytes: u64::MAX, unmeasured_entries: 6 };
        let MessageBody::KeepLog { after } = room.to_message() else { panic!() };
        let room = Room::from_keep_log(after);
        assert!(room.bytes > REPORTED_BYTES_MAX && room.unmeasured_entries == 6);
    }

    #[test]
    fn merged_rewrites_count_until_the_last_is_measured() {
        let mut rewrites = Rewrites::default();
        (1..=300).for_each(|index| rewrites.push(Index(index), 1));
        let left = [100, 299, 300].map(|through| {
            rewrites.measured(Index(through));
            rewrites.bytes
        });
        assert_eq!(left, [200, 45, 0]);
    }
}

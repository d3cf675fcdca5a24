//! Flow control by the followers' disks, like the receive window of TCP.
//!
//! A follower reports low space only after it has stored, applied and measured the entries that cause it. A leader with a larger disk
//! could append so much until then that no delete fits on the followers. So each follower reports its *room*: how many bytes of entries
//! it can take after its durable log. The leader admits writes only while a quorum has room left.
//!
//! A short command can write far more than its own bytes, such as stored values again. Only the leader knows this *expansion* in advance.
//! It takes that from each follower's room, until the follower has measured the entry.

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

/// Beyond this many for one follower, an expansion is added to the one before it.
const EXPANSIONS_MAX: usize = 256;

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
    expansions: Expansions,
}

/// The expansions that a follower has not measured yet.
#[derive(Default)]
struct Expansions {
    /// The index of each entry and the room that it takes, oldest first.
    entries: VecDeque<(Index, u64)>,
    bytes: u64,
}

impl Expansions {
    fn push(&mut self, index: Index, mut bytes: u64) {
        self.bytes += bytes;
        if self.entries.len() == EXPANSIONS_MAX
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
}

impl FollowerRooms {
    pub(super) fn reported(&mut self, raft: &Raft, from: NodeId, room: Room, timeout_ticks: u32) {
        let Some(after) = raft.matched_by(from) else { return };
        let mut expansions = self.reports.remove(&from).map(|report| report.expansions).unwrap_or_default();
        let unmeasured_entries =
            if crate::mutant!("expansion-forgotten") { 0 } else { room.unmeasured_entries };
        expansions.measured(Index(after.0.saturating_sub(unmeasured_entries)));
        let ticks_left = timeout_ticks.saturating_mul(VALID_TIMEOUTS);
        self.reports.insert(from, Report { room, after, ticks_left, expansions });
    }

    /// The leader has appended an entry whose expansion takes this much disk space.
    pub(super) fn appended(&mut self, index: Index, expansion_bytes: u64) {
        if expansion_bytes > 0 {
            for report in self.reports.values_mut() {
                report.expansions.push(index, expansion_bytes.div_ceil(DISK_BYTES_PER_BYTE));
            }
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
        self.lacking(raft, sizes, 1).is_some() && !crate::mutant!("slow-follower-ample")
    }

    /// Refuses a command whose expansion takes more disk space than a quorum has room for.
    pub(super) fn refusal(&self, raft: &Raft, sizes: &LogSizes, expansion_bytes: u64) -> Option<Reason> {
        if expansion_bytes == 0 || crate::mutant!("expansion-fits-leader") {
            return None;
        }
        let full = self.lacking(raft, sizes, expansion_bytes.div_ceil(DISK_BYTES_PER_BYTE))?;
        Some(Reason::NoSpace { growth: Growth::Grows, full })
    }

    /// The followers that have less room than `bytes`, if a quorum has ample space only with them.
    fn lacking(&self, raft: &Raft, sizes: &LogSizes, bytes: u64) -> Option<BTreeSet<NodeId>> {
        let mut lacking = BTreeSet::new();
        for (&id, report) in &self.reports {
            let Some(matched) = raft.matched_by(id) else { continue };
            let after = if report.after == Index::ZERO { matched } else { report.after };
            let used_bytes =
                sizes.bytes_between(raft, after, raft.last_log_id().index) + report.expansions.bytes;
            if used_bytes + bytes > report.room.bytes {
                lacking.insert(id);
            }
        }
        let are_needed = !lacking.is_empty()
            && raft.has_ample_quorum(|_| true)
            && !raft.has_ample_quorum(|id| !lacking.contains(&id));
        are_needed.then_some(lacking)
    }
}

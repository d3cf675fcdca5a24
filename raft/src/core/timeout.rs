//! Decides when the election timeout has passed.
//!
//! An election takes two writes and a round trip: the candidate's vote, and then those of the voters. The dissertation assumes
//! that this is much shorter than the timeout (§3.9). Where it is not, a fixed timeout ends every election before its votes
//! arrive. So a node without a leader waits longer:
//!
//! - Its timer stands still while its term or vote is being written.
//! - It then gives the others twice as long for their writes. One of them may have to finish another write first.
//! - The timeout doubles with each further term without a leader (exponential backoff). That covers slow links, and disks that are
//!   slower than its own. Pre-votes are repeated at the plain pace, because they disturb nobody.
//! - The target of a transfer waits four times as long. On slow links, it would otherwise give up an election that it wins.
//! - The candidates of a slow election that was split spread their next attempts over twice its length.
//!
//! A follower of a leader has none of these, so a dead leader is noticed as soon as on fast disks. All of this only
//! delays elections. Safety depends on terms and votes, and that of leases on the clock (`lease`).
//!
//! Shown in `tests/slow.rs`.

use super::Raft;
use super::ready::MachineState;
use super::role::{Cause, Role};

/// How often the timeout doubles at most.
const DOUBLINGS_MAX: u32 = 3;
/// How often it doubles for the target of a transfer.
const TRANSFER_DOUBLINGS: u32 = 2;
/// A write counts as at most this many election timeouts. A disk that hung says nothing about the others.
pub(super) const WRITE_TIMEOUTS_MAX: u32 = 4;

impl Raft {
    /// Counts a tick of a node that does not lead. Returns whether its election timeout has passed.
    pub(super) fn tick_timeout(&mut self) -> bool {
        let is_writing = self.leader().is_none() && self.shared.hard_state != self.shared.hard_state_durable;
        let write_ticks_max = self.shared.config.election_timeout_ticks.saturating_mul(WRITE_TIMEOUTS_MAX);
        let (later, ranked) = (self.ticks_behind_others(), self.ranked_timeout());
        let Some(timer) = self.role.timer() else { return false };
        if is_writing && !crate::mutant!("vote-write-counts") {
            timer.write_ticks = timer.write_ticks.saturating_add(1).min(write_ticks_max);
            return false;
        }
        timer.elapsed = timer.elapsed.saturating_add(1);
        let for_writes = if timer.is_shortened { 0 } else { timer.write_ticks.saturating_mul(2) };
        let timeout = match ranked {
            Some(ranked) if timer.is_shortened => ranked.min(timer.timeout),
            ranked => ranked.unwrap_or(timer.timeout),
        };
        timer.elapsed >= timeout.saturating_add(for_writes).saturating_add(later)
    }

    /// Lengthens the timeout of the role that has just begun during an election. If this node has lost that election, it has
    /// waited `lost_after_ticks` for the votes.
    pub(super) fn back_off(&mut self, lost_after_ticks: u32) {
        let is_slow = lost_after_ticks >= self.shared.config.election_timeout_ticks;
        let spread = if is_slow { self.shared.rng.within(0, lost_after_ticks.saturating_mul(2)) } else { 0 };
        let doublings = match &self.role {
            Role::Candidate(campaign) if campaign.cause == Cause::Transfer => TRANSFER_DOUBLINGS,
            _ => self.shared.leaderless_terms.saturating_sub(1).min(DOUBLINGS_MAX),
        };
        if let Some(timer) = self.role.timer().filter(|_| !crate::mutant!("no-backoff")) {
            timer.timeout = timer.timeout.saturating_mul(1 << doublings).saturating_add(spread);
        }
    }

    /// How many ticks later than others this node starts an election. While its state machine is behind, it could lead
    /// but not serve clients. It still becomes a candidate in the end, because it may have the only complete log.
    fn ticks_behind_others(&self) -> u32 {
        if self.shared.machine == MachineState::Current || self.other_voters().is_empty() {
            0
        } else {
            self.shared.config.election_timeout_ticks
        }
    }
}

//! Leadership transfer (§3.10).
//!
//! The leader refuses proposals, sends its whole log to the target, and then asks it to start an election at once. The
//! target skips the pre-vote, and voters ignore that they still hear from the leader (`election`). If the target does
//! not lead within an election timeout, plus the usual time of its writes, the old leader accepts proposals again. A target
//! that was asked may still take over afterwards. Asking twice is harmless, so the leader repeats the request with each
//! heartbeat. It does not ask a silent target, so that such a transfer certainly fails.
//!
//! A leader also transfers the leadership when the committed configuration removes it as a voter (`membership`), and
//! when its disk stalls: its oldest write has taken an election timeout, while another voter durably has more than the
//! leader itself and is clearly faster. Then the cluster still replicates, but the leader cannot apply anything. In both
//! cases it steps down if the transfer fails. If all disks are slow, another leader would be no better, so this one stays.
//!
//! A leader whose state machine is far behind accepts no proposals. It transfers the leadership as soon as there is a
//! voter with a complete log and a current state. It does not step down, because it may be the only node that can be
//! elected.
//!
//! The dissertation does not say what a leader does when its own disk stalls. Also, it lets the target wait until its
//! log is complete; here the leader asks only then.
//!
//! Shown in `testdata/transfer/` and `tests/slow.rs`.

use super::Raft;
use super::message::MessageBody;
use super::outcome::Reason;
use super::progress::Progress;
use super::ready::Event;
use super::role::{Leader, Role, Stall, Transfer};
use super::timeout::WRITE_TIMEOUTS_MAX;
use super::types::{NodeId, Space};

/// A voter is clearly faster if the leader's write has taken this many times as long as the voter's do. On equal disks, a write
/// that waits behind another one already takes twice as long.
const FASTER_FACTOR: u32 = 4;

impl Raft {
    pub(super) fn on_transfer_leader(&mut self, to: Option<NodeId>) -> Result<NodeId, Reason> {
        let Role::Leader(leader) = &self.role else {
            return Err(Reason::NotLeader { leader: self.leader() });
        };
        if let Some(transfer) = leader.transfer {
            return Err(Reason::Transferring { to: transfer.to });
        }
        let to = match to {
            Some(id) if id == self.shared.id() => return Err(Reason::AlreadyLeader(id)),
            Some(id) if !self.shared.configurations.current().is_voter(id) => {
                return Err(Reason::NotVoter(id));
            }
            Some(id) => id,
            None => self.best_successor(leader, |_, _| true).ok_or(Reason::NoSuccessor)?,
        };
        if let Role::Leader(leader) = &mut self.role {
            leader.transfer = Some(Transfer { to, ticks: 0, is_asked: false, is_for_priority: false });
        }
        self.shared.tell(Event::TransferBegan { to });
        self.advance_transfer();
        Ok(to)
    }

    /// The member to which this leader is handing over.
    #[cfg(feature = "node")]
    pub(crate) fn transfer_target(&self) -> Option<NodeId> {
        let Role::Leader(leader) = &self.role else { return None };
        leader.transfer.map(|transfer| transfer.to)
    }

    /// Whether this node leads, and has asked nobody to take over in its term.
    #[cfg(feature = "node")]
    pub(crate) fn keeps_leadership(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if !leader.lease.is_over)
    }

    /// The suitable voter that has the highest priority, then disk space, and then most of the log, among those that answered lately and whose state
    /// machine is not far behind. In a joint configuration, a voter of the new half.
    ///
    /// A new leader takes every disk for ample until it has a report. So a voter that has reported its space comes before one that has not.
    pub(super) fn best_successor(
        &self,
        leader: &Leader,
        is_suitable: impl Fn(NodeId, &Progress) -> bool,
    ) -> Option<NodeId> {
        let timeout_ticks = self.shared.config.election_timeout_ticks;
        let voters = self.shared.configurations.current().voters.iter();
        let followers = voters.filter_map(|id| leader.progress.get(id).map(|progress| (*id, progress)));
        let able = followers.filter(|(id, progress)| {
            progress.silent_ticks < timeout_ticks && !progress.state_behind && is_suitable(*id, progress)
        });
        let rank = |(id, progress): &(NodeId, &Progress)| {
            let has_space = progress.space == Space::Ample;
            let has_reported = progress.acked_round > 0 && !crate::mutant!("successor-unreported");
            let priority = self.priority_if_fit(*id, progress);
            (priority, has_space, has_reported, progress.matched, std::cmp::Reverse(*id))
        };
        able.max_by_key(rank).map(|(id, _)| id)
    }

    /// Asks the target to start an election, if it has the whole log and was not asked yet.
    pub(super) fn advance_transfer(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        if leader.transfer.is_some_and(|transfer| !transfer.is_asked) {
            self.send_timeout_now();
        }
    }

    fn send_timeout_now(&mut self) {
        let last = self.shared.log.last_index();
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(transfer) = &mut leader.transfer else { return };
        let timeout_ticks = self.shared.config.election_timeout_ticks;
        let is_ready = |target: &Progress| target.matched == last && target.silent_ticks < timeout_ticks;
        if !leader.progress.get(&transfer.to).is_some_and(is_ready) {
            return;
        }
        crate::sometimes!("transfer/timeout-now-sent");
        transfer.is_asked = true;
        leader.lease.is_over = true;
        self.shared.send(transfer.to, MessageBody::TimeoutNow);
    }

    /// Counts a tick. `with_heartbeat` is true if heartbeats were sent with it.
    pub(super) fn tick_transfer(&mut self, with_heartbeat: bool) {
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(transfer) = &mut leader.transfer else { return };
        transfer.ticks += 1;
        // The target writes the rest of the log, and then its vote. Each write may wait for another one.
        let writes = if transfer.is_asked { 4 } else { 2 };
        let timeout_ticks = self.shared.config.election_timeout_ticks;
        // A target that campaigns answers this leader no more.
        let target = leader
            .progress
            .get(&transfer.to)
            .filter(|target| transfer.is_asked || target.silent_ticks < timeout_ticks);
        let write_ticks = target
            .map_or(0, |target| target.latency.usual_ticks())
            .min(timeout_ticks.saturating_mul(WRITE_TIMEOUTS_MAX));
        let ticks_max = timeout_ticks.saturating_add(write_ticks.saturating_mul(writes));
        if transfer.ticks >= ticks_max && !crate::mutant!("transfer-stuck") {
            self.abort_transfer();
        } else if with_heartbeat {
            self.send_timeout_now();
        }
    }

    /// The target does not lead in time. Continues to lead, unless this node has a reason to stop.
    fn abort_transfer(&mut self) {
        let is_stalled = self.is_stalled();
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(transfer) = leader.transfer.take() else { return };
        crate::sometimes!("transfer/aborted");
        self.shared.tell(Event::TransferFailed { to: transfer.to });
        if transfer.is_for_priority {
            self.shared.priorities.note_failure(transfer.to);
        }
        let is_left_out = self.shared.is_configuration_committed() && !self.shared.is_voter();
        if is_left_out || is_stalled {
            crate::sometimes!("transfer/steps-down-after-abort");
            self.become_follower(self.shared.term(), None);
        } else {
            // Continue a membership change that waited for the transfer.
            self.advance_membership();
        }
    }

    /// On each tick, a leader whose state machine is far behind looks for a voter that can serve clients. It waits for
    /// the followers' first answers, which say whether they can. Otherwise two nodes that are both behind would pass
    /// the leadership back and forth.
    pub(super) fn tick_state_behind(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        let is_answered = leader.reads.confirmed > 0;
        if self.shared.is_state_behind() && is_answered && leader.transfer.is_none() {
            // If there is no suitable voter, the next tick tries again.
            let _ = self.on_transfer_leader(None);
        }
    }

    /// On each tick, checks how long the oldest write has taken.
    pub(super) fn tick_stall(&mut self) {
        let oldest = self.shared.writes.front().map(|write| write.number);
        let Role::Leader(leader) = &mut self.role else { return };
        let stall = &mut leader.stall;
        if oldest.is_some() && oldest == stall.oldest {
            stall.ticks = stall.ticks.saturating_add(1);
        } else {
            *stall = Stall { oldest, ticks: 0 };
        }
        if leader.transfer.is_some() || !self.is_stalled() {
            return;
        }
        let Role::Leader(leader) = &self.role else { return };
        let faster = self.best_successor(leader, |_, progress| self.is_faster(leader, progress));
        if self.on_transfer_leader(faster).is_err() {
            self.become_follower(self.shared.term(), None);
        }
    }

    /// Whether the disk has finished no write for an election timeout, while another voter is clearly faster.
    fn is_stalled(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        if leader.stall.ticks < self.shared.config.election_timeout_ticks {
            return false;
        }
        let configuration = self.shared.configurations.current();
        let voters = configuration.voters.iter().chain(&configuration.voters_outgoing);
        voters.filter_map(|id| leader.progress.get(id)).any(|progress| self.is_faster(leader, progress))
    }

    /// Whether a follower durably has more than the leader, and needs much less time for a write.
    fn is_faster(&self, leader: &Leader, progress: &Progress) -> bool {
        let is_quick = progress.latency.expected_ticks().saturating_mul(FASTER_FACTOR) <= leader.stall.ticks;
        // Until it has acknowledged an entry of this leader, its time is unknown.
        let is_measured = self.shared.log.term_at(progress.matched) == Some(self.shared.term());
        progress.matched > self.shared.log.durable()
            && ((is_measured && is_quick) || crate::mutant!("slow-hands-over"))
    }
}

//! Keeps the leader where the operator wants it.
//!
//! Each member has a priority, 1 by default. Priorities only change timers, refuse one pre-vote, and start ordinary transfers (§3.10).
//! So safety does not depend on them, and members need not agree on them.
//!
//! - **Handover.** A leader transfers the leadership to the voter with the highest priority above its own that has been *fit* for ten
//!   election timeouts: it answers, has caught up, can serve clients and has disk space.
//! - **Damping.** That time quadruples with each further failure of the voter, as in BGP's route flap damping (RFC 2439). A failure is
//!   to fall silent, to lose the leadership to a lower priority, not to take it over, or to drop to priority 0.
//! - **Order of elections.** The followers of a silent leader start their pre-votes by priority, between 1 and 1.6 election timeouts.
//! - **Last resort.** That is a voter with priority 0, or the only one with the lowest. Each other voter refuses its first pre-vote and
//!   campaigns instead, unless its own log is shorter. The next pre-vote is granted, because the others may be unable to win. If it
//!   leads, it hands over to a voter that has been fit for one election timeout.
//!
//! The dissertation only mentions that a transfer can serve this purpose. Shown in `tests/slow/priority.rs`.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::progress::{Progress, ProgressState};
use super::role::Role;
use super::types::{LogId, NodeId, Space};
use super::{Configuration, Raft};

/// The priority of a member that has not set one.
pub const DEFAULT_PRIORITY: u8 = 1;

/// For how many election timeouts a voter must be fit before it is asked to take over.
const FIT_TIMEOUTS: u32 = 10;
/// How often that time quadruples at most.
const QUADRUPLINGS_MAX: u32 = 4;
/// After this many election timeouts without a failure, those of a member are forgotten. It exceeds the longest wait.
const MEMORY_TIMEOUTS: u32 = 3_000;
/// By how many percent of an election timeout the last follower starts its pre-vote later.
const SPREAD_PERCENT: u64 = 60;

/// What this node knows about the priorities. It stays empty while all have the default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Priorities {
    /// Those that differ from the default.
    known: BTreeMap<NodeId, u8>,
    failures: BTreeMap<NodeId, Failures>,
    last_leader: Option<NodeId>,
    /// The voter that this node has last asked to take over for its priority, until the outcome is known.
    asked: Option<NodeId>,
    /// Whether this node has refused a last resort since it knew a leader.
    has_refused: bool,
    /// Whether this node's health says that it cannot lead.
    declines_handover: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Failures {
    count: u32,
    ticks_since_last: u32,
}

impl Priorities {
    fn of(&self, id: NodeId) -> u8 {
        self.known.get(&id).copied().unwrap_or(DEFAULT_PRIORITY)
    }

    pub(super) fn note_failure(&mut self, id: NodeId) {
        self.asked.take_if(|asked| *asked == id);
        let failures = self.failures.entry(id).or_default();
        *failures = Failures { count: failures.count.saturating_add(1), ticks_since_last: 0 };
    }

    /// A preferred member that drops to 0 has found itself unfit to lead. If that repeats, it must not get the leadership back each time.
    fn replace(&mut self, new: BTreeMap<NodeId, u8>) {
        for (id, old) in std::mem::replace(&mut self.known, new) {
            if old > DEFAULT_PRIORITY && self.of(id) == 0 && !crate::mutant!("unfit-is-no-failure") {
                self.note_failure(id);
            }
        }
    }

    /// A member that has lost its disk returns with a new id at the same address, while its former self is still a member.
    fn inherit_failures(&mut self, configuration: &Configuration) {
        for (old, failures) in self.failures.clone() {
            let Some(former) = configuration.nodes.get(&old).filter(|it| !it.address.is_empty()) else {
                continue;
            };
            for (new, _) in configuration.nodes.range(old..).filter(|(_, it)| it.address == former.address) {
                self.failures.entry(*new).or_insert(failures);
            }
        }
    }

    pub(super) fn note_leader(&mut self, leader: NodeId) {
        if self.known.is_empty() {
            return;
        }
        self.has_refused = false;
        // It has deposed this node, and lost the election.
        if let Some(asked) = self.asked.take().filter(|asked| *asked != leader) {
            self.note_failure(asked);
        }
        if let Some(former) = self.last_leader.replace(leader).filter(|it| self.of(*it) > self.of(leader)) {
            self.note_failure(former);
        }
    }
}

impl Raft {
    /// Sets the priorities of this node and of other members. Those that are left out have [`DEFAULT_PRIORITY`]. The voter with the
    /// highest priority leads while it is healthy, and one with priority 0 only if no other can. Safety does not depend on them.
    pub fn set_priorities(&mut self, mut priorities: BTreeMap<NodeId, u8>) {
        priorities.retain(|_, priority| *priority != DEFAULT_PRIORITY);
        let leader = self.leader();
        self.input(|raft| {
            let behind = raft.ticks_behind_preferred();
            raft.shared.priorities.replace(priorities);
            // At a start, the early election may be set before the priorities are.
            let later = raft.ticks_behind_preferred().saturating_sub(behind);
            if let Role::Follower(follower) = &mut raft.role {
                follower.timer.postpone(later);
            }
            raft.shared.priorities.last_leader = leader.or(raft.shared.priorities.last_leader);
        });
    }

    #[cfg(feature = "node")]
    pub(crate) const fn set_declines_handover(&mut self, declines: bool) {
        self.shared.priorities.declines_handover = declines;
    }

    /// Whether `leader` would hand over to this follower for its priority, and must be told not to. It knows about disk space already,
    /// and may need a member with a full disk as its last successor. A learner never declines, because that would delay its promotion.
    pub(super) fn declines_handover_from(&self, leader: NodeId) -> bool {
        let priorities = &self.shared.priorities;
        priorities.declines_handover
            && self.shared.is_voter()
            && priorities.of(self.shared.id()) > priorities.of(leader)
            && self.shared.space == Space::Ample
            && !crate::mutant!("priority-ignores-health")
    }

    /// Whether this leader is handing over to a voter with a higher priority, for that reason.
    #[cfg(feature = "node")]
    pub(crate) fn yields_to_priority(&self) -> bool {
        matches!(&self.role, Role::Leader(leader) if leader.transfer.is_some_and(|it| it.is_for_priority))
    }

    /// The voters but `except`, or none if all voters have the same priority.
    fn ranked_voters(&self, except: Option<NodeId>) -> Vec<NodeId> {
        let (priorities, voters) = (&self.shared.priorities, &self.shared.configurations.current().voters);
        let own = priorities.of(self.shared.id());
        if priorities.known.is_empty() || voters.iter().all(|id| priorities.of(*id) == own) {
            return Vec::new();
        }
        let mut ranked: Vec<NodeId> = voters.iter().copied().filter(|id| Some(*id) != except).collect();
        ranked.sort_by_key(|id| Reverse(priorities.of(*id)));
        ranked
    }

    fn is_last_resort(&self, id: NodeId) -> bool {
        let (priorities, others) = (&self.shared.priorities, self.ranked_voters(Some(id)));
        let compared = if priorities.of(id) == 0 { others.first() } else { others.last() };
        compared.is_some_and(|other| priorities.of(*other) > priorities.of(id))
    }

    /// The election timeout of a follower, if priorities decide it. The first one waits a little too: the others may have heard
    /// the leader later, and would refuse.
    pub(super) fn ranked_timeout(&self) -> Option<u32> {
        let rivals = self.ranked_voters(Some(self.leader()?));
        let rank = rivals.iter().position(|id| *id == self.shared.id())? as u64;
        let timeout = self.shared.config.election_timeout_ticks;
        let later = u64::from(timeout) * SPREAD_PERCENT * (rank + 1) / (100 * rivals.len() as u64);
        (!crate::mutant!("priority-random-timeout")).then_some(timeout + later as u32)
    }

    /// By how many ticks an early election (`failover`) waits for connected voters with higher priorities.
    pub(super) fn ticks_behind_preferred(&self) -> u32 {
        let (id, priorities) = (self.shared.id(), &self.shared.priorities);
        let is_preferred = |other: &NodeId| {
            priorities.of(*other) > priorities.of(id) && self.shared.connected.contains(other)
        };
        let turns = match self.ranked_voters(self.leader()).iter().any(is_preferred) {
            true if self.is_last_resort(id) => 2,
            true => 1,
            false => 0,
        };
        self.shared.config.failover_ticks.saturating_add(1).saturating_mul(turns)
    }

    /// Whether this node refuses a pre-vote that it could grant, in order to campaign itself. The candidate's log ends at `last`.
    pub(super) fn takes_precedence(&mut self, candidate: NodeId, last: LogId) -> bool {
        let (id, priorities) = (self.shared.id(), &self.shared.priorities);
        let is_better = priorities.of(id) > priorities.of(candidate)
            && self.is_last_resort(candidate)
            && self.shared.log.last() == last
            && self.may_campaign()
            && !self.shared.is_state_behind();
        let has_tried = priorities.has_refused && !crate::mutant!("priority-refuses-for-ever");
        if !is_better || has_tried || crate::mutant!("priority-last-resort-wins") {
            return false;
        }
        crate::sometimes!("election/last-resort-refused");
        self.shared.priorities.has_refused = true;
        let rank = self.ranked_voters(self.leader()).iter().take_while(|other| **other != id).count();
        // Two ticks apart, as after a split vote. A candidate has its votes to wait for.
        if let Role::Follower(follower) = &mut self.role {
            follower.timer.shorten(1 + 2 * rank as u32);
        }
        true
    }

    /// The priority of a follower that is fit to lead, if priorities are in use.
    pub(super) fn priority_if_fit(&self, id: NodeId, progress: &Progress) -> Option<u8> {
        let priorities = &self.shared.priorities;
        (!priorities.known.is_empty() && is_fit(progress, self.shared.config.election_timeout_ticks))
            .then(|| priorities.of(id))
    }

    /// On each tick, notes failures, and hands over if a preferred voter has been fit for long enough.
    pub(super) fn tick_priorities(&mut self) {
        let (priorities, timeout) = (&mut self.shared.priorities, self.shared.config.election_timeout_ticks);
        priorities.failures.retain(|_, failures| {
            failures.ticks_since_last = failures.ticks_since_last.saturating_add(1);
            failures.ticks_since_last < timeout.saturating_mul(MEMORY_TIMEOUTS)
        });
        priorities.inherit_failures(self.shared.configurations.current());
        let (Role::Leader(leader), false) = (&mut self.role, priorities.known.is_empty()) else { return };
        for (id, progress) in &mut leader.progress {
            let counts = is_fit(progress, timeout) && leader.transfer.is_none();
            progress.fit_ticks = if counts { progress.fit_ticks.saturating_add(1) } else { 0 };
            // A member that hands over and then stops has failed once.
            let is_new = |it: &Failures| it.ticks_since_last >= timeout.saturating_mul(FIT_TIMEOUTS);
            if progress.silent_ticks == timeout
                && progress.acked_round > 0
                && priorities.failures.get(id).is_none_or(is_new)
            {
                priorities.note_failure(*id);
            }
        }
        if let Some(to) = self.preferred_voter()
            && self.on_transfer_leader(Some(to)).is_ok()
            && let Role::Leader(leader) = &mut self.role
        {
            crate::sometimes!("transfer/to-a-higher-priority");
            leader.transfer.iter_mut().for_each(|transfer| transfer.is_for_priority = true);
            self.shared.priorities.asked = Some(to);
        }
    }

    fn preferred_voter(&self) -> Option<NodeId> {
        let Role::Leader(leader) = &self.role else { return None };
        let (own, priorities) = (self.shared.id(), &self.shared.priorities);
        if self.shared.configurations.current().is_joint() || !self.shared.is_configuration_committed() {
            return None;
        }
        let timeouts = if self.is_last_resort(own) { 1 } else { FIT_TIMEOUTS };
        let is_proven = |id: &NodeId| {
            let failures = priorities.failures.get(id).filter(|_| !crate::mutant!("priority-flaps"));
            let quadruplings = failures.map_or(0, |it| it.count - 1).min(QUADRUPLINGS_MAX);
            let ticks =
                self.shared.config.election_timeout_ticks.saturating_mul(timeouts << (2 * quadruplings));
            leader.progress.get(id).is_some_and(|progress| progress.fit_ticks >= ticks)
        };
        let is_higher =
            |id: &NodeId| priorities.of(*id) > priorities.of(own) && !crate::mutant!("priority-ignored");
        self.ranked_voters(Some(own)).into_iter().take_while(is_higher).find(is_proven)
    }
}

/// Whether a follower could take over at once, and would be a sound leader.
///
/// These are the facts of a member's health that a leader's core sees: disk space, a state that is behind, and a stalled disk or a
/// lagging log, which both delay its acknowledgements. A voter that outranks the leader reports any other obstacle as `state_behind` too.
fn is_fit(progress: &Progress, timeout_ticks: u32) -> bool {
    let keeps_up =
        progress.state == ProgressState::Replicate && progress.latency.waiting_ticks() <= timeout_ticks / 2;
    progress.acked_round > 0
        && progress.silent_ticks < timeout_ticks
        && (keeps_up || crate::mutant!("priority-to-laggard"))
        && !progress.state_behind
        && progress.space == Space::Ample
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::{Boot, Config, Configuration};

    #[test]
    fn only_a_voter_declines_a_handover() {
        let declines = |id| {
            let members = Configuration {
                learners: [NodeId(3)].into(),
                ..Configuration::of_voters([1, 2].map(NodeId))
            };
            let mut raft = Raft::new(Config::new(NodeId(id)), Boot::new(members)).unwrap();
            raft.set_priorities([(NodeId(id), 3)].into());
            raft.shared.priorities.declines_handover = true;
            raft.declines_handover_from(NodeId(1))
        };
        assert_eq!([2, 3].map(declines), [true, false]);
    }
}

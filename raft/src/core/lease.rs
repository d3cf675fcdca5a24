//! Leases: the leader answers reads without asking, while a quorum has promised not to elect anyone else (§6.4.1).
//!
//! Leases are off by default, because they make safety depend on clocks: the speeds of any two clocks may differ by
//! at most the drift that the configuration states. Within that bound, leases are safe because:
//!
//! - A follower that answers `leased` makes a promise for the length of the lease, by its own clock and from receipt:
//!   it grants no votes or pre-votes and does not become a candidate, unless the leader itself asked for the election.
//! - The promise survives a crash. A node gives it only if a *durable* configuration has a lease, and a node that
//!   starts with one first waits for the length of the lease. In both cases the longest lease of all known
//!   configurations counts, so the promise is at least as long as the lease that the leader relies on.
//! - A leader asks a follower for the promise only when that follower durably has the leader's newest configuration.
//!   It relies on the promise only while that configuration is committed and still the newest. So the leader and the
//!   follower mean the same lease. As soon as the voters or the lease start to change, the leader confirms every read
//!   with a round again.
//! - The leader counts from when it *sent* the round that a quorum answered (sofa-jraft#26), and subtracts the possible
//!   drift. It makes the same promise itself, from the same moment.
//! - Before the leader asks another node to take over, it gives up its lease for the rest of the term (tikv#1593).
//!
//! No other leader can be elected while the promises hold: the nodes that would have to vote for it and the nodes
//! that promised are both quorums, so they share a node that keeps its promise. Votes in an election that the leader
//! itself asked for are the exception. They are safe, because the election is for the term after the leader's own,
//! and no earlier leader still relied on its lease when this leader was elected.
//!
//! Shown in `testdata/reads/lease.txt`, `testdata/reads/lease_promise.txt` and `testdata/reads/lease_transfer.txt`, and
//! with drifting clocks in `tests/soup.rs`.

use super::Raft;
use super::clock::NS_IN_MS;
use super::quorum;
use super::role::{Leader, Role};
use super::shared::Shared;
use super::types::{Index, Lease, NodeId};

/// How many rounds keep their sending time. Further rounds do not extend the lease.
const ROUNDS_MAX: usize = 256;

const MILLION: u64 = 1_000_000;

impl Lease {
    /// How long a leader may rely on a promise. Even on the cluster's fastest clock, the promise still holds then.
    fn relied_on_ns(self) -> u64 {
        let promised = u64::from(self.duration_ms) * NS_IN_MS;
        if crate::mutant!("lease-drift") {
            return promised;
        }
        let shortened =
            u128::from(promised) * u128::from(MILLION) / u128::from(MILLION + u64::from(self.drift_ppm));
        u64::try_from(shortened).unwrap_or(0)
    }
}

impl Raft {
    pub(super) fn on_observe_time(&mut self, now_ns: u64) {
        self.shared.clock.observe(now_ns);
    }

    /// Promises a lease if possible. Returns whether it did.
    pub(super) fn promise_lease(&mut self) -> bool {
        let shared = &mut self.shared;
        let lease_ms = shared.configurations.lease_ms_max(shared.log.durable());
        shared.clock.bind(lease_ms)
    }

    /// Whether the leader may answer a read now without a round.
    pub(super) fn has_lease(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let now = self.shared.clock.now_ns();
        leader.lease_ends_ns(&self.shared).is_some_and(|ends| now.is_some_and(|now| now < ends))
    }

    /// For the simulator's reports: the lease that a read would rely on now, by this node's clock.
    #[cfg(all(madsim, feature = "node"))]
    pub(crate) fn describe_lease(&self) -> Option<String> {
        let Role::Leader(leader) = &self.role else { return None };
        let (lease, _) = leader.lease_in_use(&self.shared)?;
        let left_us = leader.lease_ends_ns(&self.shared)?.checked_sub(self.shared.clock.now_ns()?)? / 1_000;
        let length_us = lease.relied_on_ns() / 1_000;
        Some(format!(
            "reads by a lease that began {} µs ago and ends in {left_us} µs; it relies on {length_us} µs of the promised {} ms",
            length_us.saturating_sub(left_us),
            lease.duration_ms
        ))
    }

    /// Records the promise that came with the answer to a round.
    pub(super) fn on_lease_promised(&mut self, from: NodeId, round: u64) {
        let Role::Leader(leader) = &mut self.role else { return };
        if crate::mutant!("lease-ack-time") {
            leader.lease.sent.extend(self.shared.clock.now_ns().map(|now| (round, now)));
        }
        if let Some(progress) = leader.progress.get_mut(&from) {
            progress.leased_round = progress.leased_round.max(round);
        }
    }
}

impl Leader {
    /// The lease that the leader may rely on, and the index of its configuration.
    fn lease_in_use(&self, shared: &Shared) -> Option<(Lease, Index)> {
        let (index, configuration) = shared.configurations.newest();
        let is_settled = *index <= shared.commit && self.first_index <= shared.commit;
        let is_over = self.lease.is_over && !crate::mutant!("lease-transfer");
        configuration.lease.filter(|_| is_settled && !is_over).map(|lease| (lease, *index))
    }

    /// Records the start of a round. Returns the index that a follower must have in its log before the leader asks it
    /// for its promise.
    ///
    /// The leader makes the promise too, from the same moment, if its own disk has the configuration. Otherwise it
    /// could vote again as soon as it steps down.
    pub(super) fn begin_lease_round(&mut self, shared: &mut Shared, round: u64) -> Option<Index> {
        let (lease, index) = self.lease_in_use(shared)?;
        let now = shared.clock.now_ns()?;
        let relied_on = lease.relied_on_ns();
        while self.lease.sent.pop_front_if(|(_, sent)| sent.saturating_add(relied_on) <= now).is_some() {}
        if self.lease.sent.len() < crate::drawn!(ROUNDS_MAX) {
            self.lease.sent.push_back((round, now));
        }
        let lease_ms = shared.configurations.lease_ms_max(shared.log.durable());
        if shared.log.durable() >= index && shared.clock.bind(lease_ms) {
            self.lease.own_round = round;
        }
        Some(index)
    }

    /// Forgets all rounds. The configuration changes, so earlier promises no longer count.
    pub(super) fn forget_lease_rounds(&mut self) {
        self.lease.sent.clear();
    }

    /// When the lease ends. It is counted from when the leader sent the last round that a quorum answered with a promise.
    fn lease_ends_ns(&self, shared: &Shared) -> Option<u64> {
        let (lease, _) = self.lease_in_use(shared)?;
        let id = shared.id();
        let promised = |peer| {
            if peer == id {
                return self.lease.own_round;
            }
            self.progress.get(&peer).map_or(0, |progress| progress.leased_round)
        };
        let round = quorum::reached(shared.configurations.current(), promised)?;
        let (_, sent) = self.lease.sent.iter().rev().find(|(sent, _)| *sent <= round)?;
        Some(sent.saturating_add(lease.relied_on_ns()))
    }
}

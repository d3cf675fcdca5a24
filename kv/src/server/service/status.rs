//! What a member reports about itself and its leader.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use raft::clock;
use raft::core::NodeId;
use raft::node::NodeStatus;
use raft::supervisor::decide::may_replace_a_voter;

use super::Service;
use super::parts::Monitor;
use crate::client::{ClientError, Consistency};
use crate::command::Revision;
use crate::server::forward::wrong_answer;
use crate::server::local::run_on;
use crate::server::program::NAMING;
use crate::timeline::Timeline;
use crate::wire::{MemberRole, NodeReport, PeerReport, Reply, RequestBody};

/// A member that has known no leader for this long is probably cut off.
const LEADERLESS_MAX: Duration = Duration::from_secs(3);

/// The election after a leader's crash seldom takes longer.
const FAILOVER_MAX: Duration = Duration::from_millis(200);

/// Counts as the space for writes where that is not measured. It is etcd's default quota.
const WRITABLE_BYTES_UNKNOWN: u64 = 2 << 30;

/// The pause before [`Monitor::has_leader`] looks again.
const PAUSE: Duration = Duration::from_millis(5);

/// Counts of a server since its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// How many times it has seen a new leader.
    pub leader_changes: u64,
    /// Commands that wait for their outcome.
    pub pending: u64,
    /// Commands that were not done, or whose outcome is unknown. Those that the store has refused do not count.
    pub failed: u64,
}

/// The ids, term, leader and revision that etcd's API reports with every response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemberState {
    /// The cluster's id; 0 until the node has formed or joined one.
    pub cluster: u128,
    /// The member's id.
    pub member: u64,
    /// The current term.
    pub term: u64,
    /// The leader, if known.
    pub leader: Option<u64>,
    /// The newest revision of this member's state.
    pub revision: Revision,
}

impl Monitor<'_> {
    /// The members that alarms raised by hand are about.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn alarms(self) -> Result<BTreeSet<u64>, ClientError> {
        Ok(self.up_to_date(Consistency::Linearizable).await?.reader.alarms())
    }

    /// The approximate times of revisions.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn timeline(self) -> Result<Timeline, ClientError> {
        Ok(self.up_to_date(Consistency::Linearizable).await?.reader.timeline())
    }

    /// The milliseconds since 1970, if the node [has a wall clock](crate::server::Node::set_wall_clock).
    #[must_use]
    pub fn unix_ms(self) -> Option<u64> {
        self.service.local.wall_clock.get().map(|unix_ms| unix_ms())
    }

    /// Whether this member votes, by the newest configuration in its log. A learner does not.
    #[must_use]
    pub fn is_voter(self) -> bool {
        let local = &self.service.local;
        local
            .node()
            .is_some_and(|node| node.membership.borrow().configuration.voters.contains(&local.options.id))
    }

    /// Why another member must not be stopped yet, as far as this member's role, its address and the number of voters say.
    #[must_use]
    pub fn role_obstacle(self) -> Option<&'static str> {
        let service = &self.service;
        service.vote_obstacle().or_else(|| service.growth_obstacle()).or_else(|| service.move_obstacle())
    }

    /// The same, except that without self-healing, a learner which the operator must promote needs no vote. As in etcd, whoever has added
    /// that one waits until it is healthy, and only then promotes it.
    #[must_use]
    pub fn health_obstacle(self) -> Option<&'static str> {
        let service = &self.service;
        if service.awaits_promotion() && !service.heals.load(Ordering::Relaxed) {
            return service.move_obstacle();
        }
        self.role_obstacle()
    }

    /// The alarms raised by hand that this member knows of. It asks no other member.
    #[must_use]
    pub fn known_alarms(self) -> BTreeSet<u64> {
        self.service.local.node().map(|node| node.reader.alarms()).unwrap_or_default()
    }

    /// The counts of this member since its start.
    #[must_use]
    pub fn counts(self) -> Counts {
        let Service { local, writes, .. } = &*self.service;
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let leader_changes = read(&local.leader_changes);
        Counts { leader_changes, pending: read(&writes.pending), failed: read(&writes.failed) }
    }

    /// The current ids, term, leader and revision of this member.
    #[must_use]
    pub fn member_state(self) -> MemberState {
        let service = &self.service;
        let member = service.local.options.id.0;
        let Some(node) = service.local.node() else {
            return MemberState { member, ..MemberState::default() };
        };
        let leadership = *node.leadership.borrow();
        MemberState {
            cluster: node.raft.cluster().unwrap_or_default(),
            member,
            term: leadership.term.0,
            leader: leadership.leader.map(|leader| leader.0),
            revision: node.reader.revision(),
        }
    }

    /// The status of this member.
    pub async fn status(self) -> NodeReport {
        self.service.report().await
    }

    /// The size of this member's data at which it has too little disk space for writes. `report` is its [status](Self::status).
    #[must_use]
    pub fn quota_bytes(self, report: &NodeReport) -> u64 {
        let reserve =
            self.service.local.free_low_bytes.get().filter(|_| !raft::mutant!("quota-with-reserve"));
        let writable = report.free_bytes.map(|free| free.saturating_sub(reserve.copied().unwrap_or(0)));
        report.disk_bytes.unwrap_or(0).saturating_add(writable.unwrap_or(WRITABLE_BYTES_UNKNOWN))
    }

    /// The leader's status, which includes the progress of the other members.
    ///
    /// # Errors
    /// See [`ClientError`].
    pub async fn leader_status(self) -> Result<NodeReport, ClientError> {
        self.service.leader_status().await
    }

    /// Whether this member knows a leader. If it does not, this waits briefly for an election, or for a few election timeouts
    /// if it has known none since its start.
    pub async fn has_leader(self) -> bool {
        let service = &self.service;
        let is_starting = service.local.leader_changes.load(Ordering::Relaxed) == 0;
        let deadline = service.local.clock.now() + if is_starting { LEADERLESS_MAX } else { FAILOVER_MAX };
        while self.member_state().leader.is_none() {
            if service.local.is_stopping() || service.local.clock.now() >= deadline {
                return false;
            }
            clock::sleep(&*service.local.clock, PAUSE).await;
        }
        true
    }

    /// Completes when this member has known no leader for a few election timeouts. It is then probably cut off from the
    /// others.
    pub async fn without_leader(self) {
        let service = &self.service;
        let Some(mut leadership) = service.local.node().map(|node| node.leadership.clone()) else { return };
        loop {
            let is_gone = leadership.wait_for(|now| now.leader.is_none()).await.is_err();
            let found = leadership.wait_for(|now| now.leader.is_some());
            let found =
                clock::timeout(&*service.local.clock, LEADERLESS_MAX, async { found.await.is_ok() }).await;
            if is_gone || found != Ok(true) {
                return;
            }
        }
    }
}

impl Service {
    pub(super) fn role(&self) -> Option<MemberRole> {
        MemberRole::of(self.local.options.id, &self.local.node()?.membership.borrow().configuration)
    }

    /// Completes when this member has no leader, but not within [`LEADERLESS_MAX`] of its start.
    pub(super) async fn until_alone(&self) {
        let Some(node) = self.local.node() else { return std::future::pending().await };
        self.local.clock.sleep_until(node.started_at + LEADERLESS_MAX).await;
        // It fails if the node has stopped, which has no leader either.
        let _ = node.leadership.clone().wait_for(|now| now.leader.is_none()).await;
    }

    /// Whether this member is a learner that neither the leader nor self-healing will promote.
    pub(crate) fn awaits_promotion(&self) -> bool {
        let Some(node) = self.local.node() else { return false };
        let id = self.local.options.id;
        let configuration = &node.membership.borrow().configuration;
        let is_successor =
            self.heals.load(Ordering::Relaxed) && may_replace_a_voter(id, configuration, NAMING);
        MemberRole::of(id, configuration) == Some(MemberRole::Learner) && !is_successor
    }

    /// Why this member's vote does not count fully yet.
    pub(crate) fn vote_obstacle(&self) -> Option<&'static str> {
        let membership = self.local.node().map(|node| node.membership.borrow());
        raft::healing::role_obstacle(self.local.options.id, membership.as_deref())
    }

    fn growth_obstacle(&self) -> Option<&'static str> {
        self.voter_target.get()?.obstacle(&self.local.node()?.membership.borrow().configuration)
    }

    /// Until the move is recorded, a new member would get this member's old address.
    pub(crate) fn move_obstacle(&self) -> Option<&'static str> {
        let has_moved = self.has_unrecorded_move.load(Ordering::Relaxed);
        has_moved.then_some("this member has moved, and has yet to record its new address")
    }

    pub(super) async fn leader_status(&self) -> Result<NodeReport, ClientError> {
        match self.forwarder.call(RequestBody::LeaderStatus).await? {
            Reply::Status(report) => Ok(*report),
            _ => Err(wrong_answer()),
        }
    }

    pub(crate) async fn report(&self) -> NodeReport {
        let mut report = NodeReport {
            id: self.local.options.id.0,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cpu_us: self.local.options.process.cpu_us.and_then(|measure| measure()),
            voters: self.local.options.clients.keys().map(|id| id.0).collect(),
            ..NodeReport::default()
        };
        let Some(node) = self.local.node() else { return report };
        if let Some(status) = node.raft.status().await {
            copy_status(&mut report, status, self.local.options.silent_ticks_max);
        }
        report.revision = node.reader.revision();
        report.compacted = node.reader.compacted();
        if let Some(measure) = self.local.options.process.disk_bytes.clone() {
            let _permit = self.measurements.acquire().await;
            report.disk_bytes = run_on(&self.local.worker, move || measure()).await.ok().flatten();
        }
        report
    }
}

fn copy_status(report: &mut NodeReport, status: NodeStatus, silent_ticks_max: u32) {
    let core = status.core;
    report.role = core.role;
    report.term = core.term.0;
    report.leader = core.leader.map(|id| id.0);
    report.commit = core.commit.0;
    report.applied = core.applied.0;
    report.last = core.last.index.0;
    report.damaged = core.damaged.map(|last| last.index.0);
    report.log_bytes = status.wal_bytes;
    report.log_segments = status.wal_segments;
    (report.snapshot, report.snapshot_bytes) =
        status.snapshot.map_or((0, 0), |(last, bytes)| (last.index.0, bytes));
    report.checkpoint = status.checkpoint.index.0;
    (report.free_bytes, report.space) = (status.free_bytes, core.space);
    report.agreed = status.agreed.0;
    report.diverged = status.diverged.map(|index| index.0);
    let ids = |ids: &BTreeSet<NodeId>| ids.iter().map(|id| id.0).collect();
    let configuration = status.configuration;
    report.voters = ids(&configuration.voters);
    report.voters_outgoing = ids(&configuration.voters_outgoing);
    report.learners = ids(&configuration.learners);
    report.joining = ids(&configuration.joining);
    report.lease = configuration.lease;
    report.transferring = status.transferring_to.map(|id| id.0);
    let peers = core.peers.iter();
    let peers = peers.map(|p| PeerReport {
        id: p.id.0,
        matched: p.matched.0,
        next: p.next.0,
        silent_ticks: p.silent_ticks,
        space: p.space,
        answers: p.silent_ticks < silent_ticks_max,
    });
    report.peers = peers.collect();
}

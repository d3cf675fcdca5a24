//! Leases: keys that are removed together when nobody renews their lease.
//!
//! The replicated state has the leases with their times to live, and each version of a key names its lease. Applying an
//! entry must not depend on a clock. So the leader keeps [deadlines](Leases::lead) in cluster time, and proposes to revoke
//! a lease when its time is over. The next leader knows only the deadlines that have [`checkpoints`].
//!
//! The keys of each lease are found when a store is opened, and then kept up to date.

mod checkpoints;

use std::collections::{BTreeMap, BTreeSet, btree_set};
use std::num::NonZeroU64;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use raft::core::{Reason, RequestError, Space, Term};

pub(crate) use checkpoints::{CheckpointEntry, Proposal};

use super::STORAGE;
use super::meta::Chain;
use super::space::tombstone_bytes;
use crate::command::{LeaseId, Revision};
use crate::renewal::PendingRenewal;
use crate::store::index::Index;
use crate::store::rows::StoredLease;
use checkpoints::Schedule;

/// All leases, as stores and snapshots have them.
pub(crate) type StoredLeases = BTreeMap<LeaseId, StoredLease>;

#[derive(Debug, Default)]
struct Lease {
    ttl_ms: u64,
    checkpoint_ms: Option<u64>,
    keys: BTreeSet<Bytes>,
    /// The size of the tombstones that its end will write.
    tombstone_bytes: u64,
    /// Whether it has expired on this leader, which could not propose to revoke it.
    is_overdue: bool,
    deadline: Deadline,
}

impl Lease {
    fn add_key(&mut self, key: Bytes) {
        let bytes = tombstone_bytes(&key);
        if self.keys.insert(key) {
            self.tombstone_bytes += bytes;
        }
    }

    fn remove_key(&mut self, key: &[u8]) {
        if self.keys.remove(key) {
            self.tombstone_bytes -= tombstone_bytes(key);
        }
    }

    const fn stored(&self) -> StoredLease {
        StoredLease { ttl_ms: self.ttl_ms, checkpoint_ms: self.checkpoint_ms }
    }

    const fn deadline_ms(&self) -> Option<u64> {
        match self.deadline {
            Deadline::At(at) => Some(at),
            Deadline::Over => None,
        }
    }
}

/// When a lease ends. Only the leader looks at it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Deadline {
    /// The last millisecond in which the lease lives, in cluster time. It ends only afterwards, because the time of its renewal was rounded down.
    At(u64),
    /// The leader has proposed to revoke the lease.
    #[default]
    Over,
}

fn hash(id: LeaseId, ttl_ms: u64) -> u64 {
    let mut hash = Chain::default();
    hash.lease(id, ttl_ms);
    hash.0
}

/// The answer to a request to keep a lease alive.
#[derive(Debug)]
pub(crate) enum Renewed {
    Yes,
    /// It holds under later leaders only when the lease's checkpoint is cleared.
    Pending(PendingRenewal),
    /// Its time is over, and it is about to be revoked.
    TooLate,
    NoLease,
    /// Another store decides how long it lives.
    Paused,
}

/// All leases.
#[derive(Default)]
pub(crate) struct Leases {
    open: BTreeMap<LeaseId, Lease>,
    /// The leases that changed since the last checkpoint of the store began.
    dirty: BTreeSet<LeaseId>,
    hash: u64,
    /// The term in which this node leads and the deadlines hold.
    term: Term,
    /// The time of the latest renewal in that term. Renewals on several threads can get here out of order.
    renewed_ms: u64,
    by_deadline: BTreeSet<(u64, LeaseId)>,
    by_checkpoint: BTreeSet<(u64, LeaseId)>,
    schedule: Schedule,
    is_paused: bool,
    /// Called when the leader has something to do sooner than it knows.
    alarm: Option<Alarm>,
}

/// Tells the server to look at the deadlines again.
pub(crate) type Alarm = Arc<dyn Fn() + Send + Sync>;

impl Leases {
    /// The leases of a store or a snapshot. `index` has the keys at `revision`.
    pub(crate) fn new(stored: StoredLeases, index: &Index, revision: Revision) -> Self {
        let mut leases = Self::default();
        for (id, StoredLease { ttl_ms, checkpoint_ms }) in stored {
            leases.hash ^= hash(id, ttl_ms);
            leases.open.insert(id, Lease { ttl_ms, checkpoint_ms, ..Lease::default() });
            leases.by_checkpoint.extend(checkpoint_ms.map(|at| (at, id)));
        }
        if !leases.is_empty() {
            index.scan(Bound::Included(&[]), None, revision, usize::MAX, |key, stamp| {
                if let Some(lease) = stamp.lease.and_then(|id| leases.open.get_mut(&id)) {
                    lease.add_key(Bytes::copy_from_slice(key));
                }
            });
        }
        leases
    }

    /// Replaces all leases.
    pub(crate) fn replace(&mut self, new: Self) {
        *self = Self { alarm: self.alarm.take(), ..new };
    }

    /// A hash over all leases and their times to live.
    pub(crate) const fn hash(&self) -> u64 {
        self.hash
    }

    pub(crate) fn len(&self) -> usize {
        self.open.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    pub(crate) fn contains(&self, id: LeaseId) -> bool {
        self.open.contains_key(&id)
    }

    /// Chooses an id for a new lease. `seed` must be the same on every node, and differ between entries.
    pub(crate) fn unused(&self, seed: u64) -> LeaseId {
        // Clients of etcd treat ids as signed numbers.
        let ids = (seed >> 1..=u64::MAX >> 1).chain(1..).filter_map(LeaseId::new);
        ids.into_iter().find(|id| !self.contains(*id)).unwrap_or(LeaseId(NonZeroU64::MAX))
    }

    pub(crate) fn stored(&self) -> StoredLeases {
        self.open.iter().map(|(id, lease)| (*id, lease.stored())).collect()
    }

    /// The size of the tombstones that the end of a lease will write.
    pub(super) fn tombstone_bytes(&self, id: LeaseId) -> u64 {
        self.open.get(&id).map_or(0, |lease| lease.tombstone_bytes)
    }

    /// The time to live of a lease and its keys, in order.
    pub(crate) fn get(&self, id: LeaseId) -> Option<(u64, btree_set::Iter<'_, Bytes>)> {
        self.open.get(&id).map(|lease| (lease.ttl_ms, lease.keys.iter()))
    }

    /// Returns the leases that changed since the last call, with `None` for those that were revoked.
    pub(crate) fn take_dirty(&mut self) -> Vec<(LeaseId, Option<StoredLease>)> {
        let dirty = std::mem::take(&mut self.dirty);
        dirty.into_iter().map(|id| (id, self.open.get(&id).map(Lease::stored))).collect()
    }

    /// Adds a lease, which must not exist.
    pub(crate) fn grant(&mut self, id: LeaseId, ttl_ms: u64, now_ms: u64) {
        self.hash ^= hash(id, ttl_ms);
        self.open.insert(id, Lease { ttl_ms, ..Lease::default() });
        self.dirty.insert(id);
        self.set_deadline(id, now_ms.saturating_add(ttl_ms));
        self.schedule_checkpoint(id, now_ms.saturating_add(checkpoints::first_idle_ms_max(ttl_ms)));
    }

    /// Adds a lease, or changes its time to live.
    pub(crate) fn set_ttl(&mut self, id: LeaseId, ttl_ms: u64, now_ms: u64) {
        let Some(lease) = self.open.get_mut(&id) else { return self.grant(id, ttl_ms, now_ms) };
        if lease.ttl_ms != ttl_ms {
            self.hash ^= hash(id, std::mem::replace(&mut lease.ttl_ms, ttl_ms)) ^ hash(id, ttl_ms);
            self.dirty.insert(id);
        }
    }

    /// While the cluster takes no writes, no lease is renewed or expires. Afterwards each has its full time again.
    pub(crate) fn set_paused(&mut self, is_paused: bool) {
        if std::mem::replace(&mut self.is_paused, is_paused)
            && !is_paused
            && !raft::mutant!("ttl-not-restarted")
        {
            while let Some((_, id)) = self.by_checkpoint.first().copied() {
                self.set_checkpoint(id, None);
            }
            self.term = Term::default();
        }
        self.wake();
    }

    pub(crate) const fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// Removes a lease, whose keys must have been removed. Returns its checkpoint.
    pub(crate) fn revoke(&mut self, id: LeaseId) -> Option<u64> {
        let checkpoint_ms = self.set_checkpoint(id, None);
        let lease = self.open.remove(&id)?;
        assert!(lease.keys.is_empty(), "lease {id} was revoked, but still has the keys {:?}", lease.keys);
        self.hash ^= hash(id, lease.ttl_ms);
        self.dirty.insert(id);
        if let Deadline::At(at) = lease.deadline {
            self.by_deadline.remove(&(at, id));
        }
        self.schedule.cancel(id);
        checkpoint_ms
    }

    /// Applies an entry at the cluster time `now_ms`, and adds its effects to `chain`.
    pub(crate) fn apply(&mut self, entry: &CheckpointEntry, now_ms: u64, chain: &mut Chain) {
        for &id in &entry.cleared {
            chain.lease(id, self.set_checkpoint(id, None).unwrap_or(0));
        }
        for &(id, deadline_ms) in &entry.set {
            let Some(lease) = self.open.get(&id) else { continue };
            // The id may have been revoked and granted again since the leader looked. So the first checkpoint is one that
            // is safe for any lease, and a second one makes it exact.
            let least_ms =
                if lease.checkpoint_ms.is_some() { 0 } else { now_ms.saturating_add(lease.ttl_ms) };
            let checkpoint_ms = deadline_ms.max(least_ms).max(1);
            tracing::trace!(target: STORAGE, lease = id.get(), checkpoint_ms, "checkpointed a lease");
            chain.lease(id, self.set_checkpoint(id, Some(checkpoint_ms)).unwrap_or(0));
            chain.word(checkpoint_ms);
        }
    }

    /// Returns the checkpoint before.
    fn set_checkpoint(&mut self, id: LeaseId, checkpoint_ms: Option<u64>) -> Option<u64> {
        let before = std::mem::replace(&mut self.open.get_mut(&id)?.checkpoint_ms, checkpoint_ms);
        before.inspect(|at| _ = self.by_checkpoint.remove(&(*at, id)));
        self.by_checkpoint.extend(checkpoint_ms.map(|at| (at, id)));
        self.dirty.insert(id);
        before
    }

    /// Records that a new version of a key moved it from one lease to another.
    pub(crate) fn attach(&mut self, key: Bytes, from: Option<LeaseId>, to: Option<LeaseId>) {
        if let Some(lease) = from.and_then(|id| self.open.get_mut(&id)) {
            lease.remove_key(&key);
        }
        if let Some(lease) = to.and_then(|id| self.open.get_mut(&id)) {
            lease.add_key(key);
        }
    }

    fn set_deadline(&mut self, id: LeaseId, at: u64) {
        let Some(lease) = self.open.get_mut(&id) else { return };
        if let Deadline::At(before) = lease.deadline {
            self.by_deadline.remove(&(before, id));
        }
        lease.deadline = Deadline::At(at);
        lease.is_overdue = false;
        self.by_deadline.insert((at, id));
        if self.by_deadline.first() == Some(&(at, id)) {
            self.wake();
        }
    }

    fn schedule_checkpoint(&mut self, id: LeaseId, at_ms: u64) {
        if !raft::mutant!("ttl-endless") && self.schedule.set(id, at_ms) {
            self.wake();
        }
    }

    fn wake(&self) {
        if let Some(alarm) = &self.alarm {
            alarm();
        }
    }

    /// Whether this node has begun to lead in `term`.
    pub(crate) fn is_led_in(&self, term: Term) -> bool {
        self.term == term
    }

    /// Begins to lead in `term`, unless that was done before. A lease without a checkpoint gets its full time again, because
    /// earlier leaders may have renewed it. The caller must have applied everything that was committed before the term.
    pub(crate) fn lead(&mut self, term: Term, now_ms: u64) {
        if self.term >= term {
            return;
        }
        (self.term, self.renewed_ms, self.schedule) = (term, 0, Schedule::new(now_ms));
        tracing::debug!(target: STORAGE, term = term.0, now_ms, "began to time leases");
        for (id, StoredLease { ttl_ms, checkpoint_ms }) in self.stored() {
            match checkpoint_ms {
                Some(checkpoint_ms) => {
                    self.set_deadline(id, checkpoints::resumed(checkpoint_ms, ttl_ms, now_ms))
                }
                None if raft::mutant!("ttl-forgotten") => {}
                None => {
                    self.set_deadline(id, now_ms.saturating_add(ttl_ms));
                    // This term may be too short to see whether the lease is abandoned.
                    self.schedule_checkpoint(id, now_ms);
                }
            }
        }
    }

    /// Gives a lease its full time again.
    pub(crate) fn keep_alive(&mut self, id: LeaseId, now_ms: u64) -> Renewed {
        tracing::trace!(target: STORAGE, lease = id.get(), now_ms, "was asked to renew a lease");
        if self.is_paused {
            return Renewed::Paused;
        }
        self.renewed_ms = self.renewed_ms.max(now_ms);
        let now_ms = self.renewed_ms;
        let Some(lease) = self.open.get(&id) else { return Renewed::NoLease };
        if lease.deadline_ms().is_none_or(|at| at < now_ms) {
            return Renewed::TooLate;
        }
        let (ttl_ms, has_checkpoint) =
            (lease.ttl_ms, lease.checkpoint_ms.is_some() || self.schedule.is_proposed(id));
        self.set_deadline(id, now_ms.saturating_add(ttl_ms));
        self.schedule_checkpoint(id, now_ms.saturating_add(checkpoints::idle_ms_max(ttl_ms)));
        if !has_checkpoint || raft::mutant!("ttl-not-cleared") {
            return Renewed::Yes;
        }
        raft::sometimes!("leases/renewal-clears-checkpoint");
        let pending = self.schedule.clear(id);
        self.wake();
        Renewed::Pending(pending)
    }

    /// How much time a lease has left.
    pub(crate) fn left_ms(&self, id: LeaseId, now_ms: u64) -> u64 {
        match self.open.get(&id).map(|lease| lease.deadline) {
            Some(Deadline::At(at)) => at.saturating_sub(now_ms),
            _ => 0,
        }
    }

    /// Returns up to `max` leases whose time is over. They cannot be renewed any more: the caller must revoke them, or
    /// call [`not_revoked`](Self::not_revoked).
    pub(crate) fn take_expired(&mut self, now_ms: u64, max: usize) -> Vec<LeaseId> {
        let mut expired = Vec::new();
        while expired.len() < max
            && !self.is_paused
            && let Some((at, id)) = self.by_deadline.first().copied()
            && at < now_ms
        {
            self.by_deadline.remove(&(at, id));
            if let Some(lease) = self.open.get_mut(&id) {
                lease.deadline = Deadline::Over;
            }
            tracing::debug!(target: STORAGE, lease = id.get(), deadline_ms = at, now_ms, "a lease expired");
            expired.push(id);
        }
        expired
    }

    /// A lease was not revoked although its time is over. It is returned again next time.
    pub(crate) fn not_revoked(&mut self, id: LeaseId, now_ms: u64) {
        if let Some(lease) = self.open.get_mut(&id)
            && lease.deadline == Deadline::Over
        {
            let past_ms = now_ms.saturating_sub(1);
            lease.deadline = Deadline::At(past_ms);
            lease.is_overdue = true;
            self.by_deadline.insert((past_ms, id));
        }
    }

    /// When the next [`CheckpointEntry`] is due, if the last applied entry has the cluster time `applied_ms`. `space` is the leader's.
    pub(crate) fn next_proposal_ms(&self, applied_ms: u64, space: Space) -> Option<u64> {
        // An expired lease may wait long for disk space. Once the log shows that its time is over, more entries would only fill the disk.
        let is_overdue = |id| self.open.get(id).is_some_and(|lease| lease.is_overdue);
        let earliest = self.by_checkpoint.iter().find(|(at, id)| *at > applied_ms || !is_overdue(id));
        let next_ms = self.schedule.next_ms(applied_ms, earliest.map(|(at, _)| *at), space);
        // Renewals that wait are still answered.
        next_ms.filter(|_| !self.is_paused || self.schedule.has_renewals())
    }

    /// The entry to propose now. Report its outcome to [`proposal_ended`](Self::proposal_ended) before taking the next one.
    pub(crate) fn take_proposal(&mut self, now_ms: u64) -> Proposal {
        self.schedule
            .take(self.term, now_ms, |id| self.open.get(&id)?.deadline_ms().filter(|_| !self.is_paused))
    }

    /// The entry was applied in its term, or not. Answers the renewals that wait for it.
    pub(crate) fn proposal_ended(&mut self, proposal: Proposal, outcome: Result<(), RequestError>) {
        let CheckpointEntry { term, cluster_time_ms, set, .. } = &proposal.entry;
        if *term == self.term && !matches!(outcome, Err(RequestError::Unknown(_))) {
            self.schedule.decided();
            for &(id, deadline_ms) in set {
                let Some(lease) = self.open.get(&id) else { continue };
                let is_exact = lease
                    .checkpoint_ms
                    .is_some_and(|at| at <= deadline_ms.saturating_add(checkpoints::PAUSE_MS));
                if !is_exact && !self.schedule.is_scheduled(id) {
                    self.schedule_checkpoint(id, *cluster_time_ms);
                }
            }
        }
        let outcome: Result<(), Reason> = outcome.map_err(|error| error.reason().clone());
        proposal.answer(&outcome);
    }

    /// The earliest deadline, in cluster time.
    pub(crate) fn next_deadline(&self) -> Option<u64> {
        self.by_deadline.first().map(|(at, _)| *at).filter(|_| !self.is_paused)
    }

    /// Calls `alarm` when a deadline or an entry is due sooner than before.
    pub(crate) fn set_alarm(&mut self, alarm: Alarm) {
        self.alarm = Some(alarm);
    }
}

#[cfg(test)]
mod tests;

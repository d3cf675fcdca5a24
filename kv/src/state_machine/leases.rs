//! Leases: keys that are removed together when nobody renews their lease.
//!
//! The replicated state has the leases with their times to live, and each version of a key names its lease. It has no
//! deadlines, because applying an entry must not depend on a clock. The leader keeps [deadlines](Leases::lead) in
//! cluster time, and proposes to revoke a lease when its time is over. A new leader gives every lease its full time
//! again.
//!
//! The keys of each lease are found when a store is opened, and then kept up to date.

use std::collections::{BTreeMap, BTreeSet, btree_set};
use std::num::NonZeroU64;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use raft::core::Term;

use super::meta::Chain;
use crate::command::{LeaseId, Revision};
use crate::store::index::Index;

/// The times to live of all leases, in milliseconds.
pub(crate) type Ttls = BTreeMap<LeaseId, u64>;

#[derive(Debug, Default)]
struct Lease {
    ttl_ms: u64,
    keys: BTreeSet<Bytes>,
    deadline: Deadline,
}

/// When a lease ends. Only the leader looks at it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Deadline {
    /// In cluster time.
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
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Renewed {
    Yes,
    /// Its time is over, and it is about to be revoked.
    TooLate,
    NoLease,
}

/// All leases.
#[derive(Default)]
pub(crate) struct Leases {
    open: BTreeMap<LeaseId, Lease>,
    /// The leases that were granted or revoked since the last checkpoint began.
    dirty: BTreeSet<LeaseId>,
    hash: u64,
    /// The term in which this node leads and the deadlines hold.
    term: Term,
    by_deadline: BTreeSet<(u64, LeaseId)>,
    /// Called when a lease gets the earliest deadline.
    alarm: Option<Alarm>,
}

/// Tells the server to look at the deadlines again.
pub(crate) type Alarm = Arc<dyn Fn() + Send + Sync>;

impl Leases {
    /// The leases of a store or a snapshot. `index` has the keys at `revision`.
    pub(crate) fn new(ttls: Ttls, index: &Index, revision: Revision) -> Self {
        let mut leases = Self::default();
        for (id, ttl_ms) in ttls {
            leases.hash ^= hash(id, ttl_ms);
            leases.open.insert(id, Lease { ttl_ms, ..Lease::default() });
        }
        if !leases.is_empty() {
            index.scan(Bound::Included(&[]), None, revision, usize::MAX, |key, stamp| {
                if let Some(lease) = stamp.lease.and_then(|id| leases.open.get_mut(&id)) {
                    lease.keys.insert(Bytes::copy_from_slice(key));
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

    pub(crate) fn ttls(&self) -> Ttls {
        self.open.iter().map(|(id, lease)| (*id, lease.ttl_ms)).collect()
    }

    /// The time to live of a lease and its keys, in order.
    pub(crate) fn get(&self, id: LeaseId) -> Option<(u64, btree_set::Iter<'_, Bytes>)> {
        self.open.get(&id).map(|lease| (lease.ttl_ms, lease.keys.iter()))
    }

    /// Returns the leases that changed since the last call, with `None` for those that were revoked.
    pub(crate) fn take_dirty(&mut self) -> Vec<(LeaseId, Option<u64>)> {
        let dirty = std::mem::take(&mut self.dirty);
        dirty.into_iter().map(|id| (id, self.open.get(&id).map(|lease| lease.ttl_ms))).collect()
    }

    /// Adds a lease, which must not exist.
    pub(crate) fn grant(&mut self, id: LeaseId, ttl_ms: u64, now_ms: u64) {
        self.hash ^= hash(id, ttl_ms);
        self.open.insert(id, Lease { ttl_ms, ..Lease::default() });
        self.dirty.insert(id);
        self.set_deadline(id, now_ms);
    }

    /// Removes a lease, whose keys must have been removed.
    pub(crate) fn revoke(&mut self, id: LeaseId) {
        let Some(lease) = self.open.remove(&id) else { return };
        assert!(lease.keys.is_empty(), "lease {id} was revoked, but still has keys");
        self.hash ^= hash(id, lease.ttl_ms);
        self.dirty.insert(id);
        if let Deadline::At(at) = lease.deadline {
            self.by_deadline.remove(&(at, id));
        }
    }

    /// Records that a new version of a key moved it from one lease to another.
    pub(crate) fn attach(&mut self, key: Bytes, from: Option<LeaseId>, to: Option<LeaseId>) {
        if let Some(lease) = from.and_then(|id| self.open.get_mut(&id)) {
            lease.keys.remove(&key);
        }
        if let Some(lease) = to.and_then(|id| self.open.get_mut(&id)) {
            lease.keys.insert(key);
        }
    }

    /// Gives a lease its full time from `now_ms` on.
    fn set_deadline(&mut self, id: LeaseId, now_ms: u64) {
        let Some(lease) = self.open.get_mut(&id) else { return };
        if let Deadline::At(before) = lease.deadline {
            self.by_deadline.remove(&(before, id));
        }
        let at = now_ms.saturating_add(lease.ttl_ms);
        lease.deadline = Deadline::At(at);
        self.by_deadline.insert((at, id));
        if self.by_deadline.first() == Some(&(at, id))
            && let Some(alarm) = &self.alarm
        {
            alarm();
        }
    }

    /// Whether this node has begun to lead in `term`.
    pub(crate) fn is_led_in(&self, term: Term) -> bool {
        self.term == term
    }

    /// Begins to lead in `term`, unless that was done before: every lease gets its full time again, because this node
    /// does not know which ones earlier leaders have renewed. The caller must have applied everything that was
    /// committed before the term.
    pub(crate) fn lead(&mut self, term: Term, now_ms: u64) {
        if self.term != term {
            self.term = term;
            if raft::mutant!("ttl-forgotten") {
                return;
            }
            let ids: Vec<LeaseId> = self.open.keys().copied().collect();
            ids.into_iter().for_each(|id| self.set_deadline(id, now_ms));
        }
    }

    /// Gives a lease its full time again.
    pub(crate) fn keep_alive(&mut self, id: LeaseId, now_ms: u64) -> Renewed {
        match self.open.get(&id).map(|lease| lease.deadline) {
            None => Renewed::NoLease,
            Some(Deadline::At(at)) if at > now_ms => {
                self.set_deadline(id, now_ms);
                Renewed::Yes
            }
            Some(_) => Renewed::TooLate,
        }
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
            && let Some((at, id)) = self.by_deadline.first().copied()
            && at <= now_ms
        {
            self.by_deadline.remove(&(at, id));
            if let Some(lease) = self.open.get_mut(&id) {
                lease.deadline = Deadline::Over;
            }
            expired.push(id);
        }
        expired
    }

    /// A lease was not revoked although its time is over. It is returned again next time.
    pub(crate) fn not_revoked(&mut self, id: LeaseId, now_ms: u64) {
        if let Some(lease) = self.open.get_mut(&id)
            && lease.deadline == Deadline::Over
        {
            lease.deadline = Deadline::At(now_ms);
            self.by_deadline.insert((now_ms, id));
        }
    }

    /// The earliest deadline, in cluster time.
    pub(crate) fn next_deadline(&self) -> Option<u64> {
        self.by_deadline.first().map(|(at, _)| *at)
    }

    /// Calls `alarm` when a lease gets the earliest deadline.
    pub(crate) fn set_alarm(&mut self, alarm: Alarm) {
        self.alarm = Some(alarm);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: LeaseId = LeaseId(NonZeroU64::MIN);
    const B: LeaseId = LeaseId(NonZeroU64::MAX);

    /// Two leases, granted at 1,000, for 100 and 200 ms.
    fn granted() -> Leases {
        let mut leases = Leases::default();
        leases.grant(A, 100, 1_000);
        leases.grant(B, 200, 1_000);
        leases
    }

    #[test]
    fn a_lease_ends_unless_it_is_renewed_in_time() {
        let mut leases = granted();
        assert_eq!(leases.take_expired(1_099, 9), []);
        assert_eq!(leases.keep_alive(A, 1_099), Renewed::Yes);
        assert_eq!((leases.left_ms(A, 1_100), leases.next_deadline()), (99, Some(1_199)));
        assert_eq!(leases.take_expired(1_198, 9), []);
        assert_eq!(leases.keep_alive(A, 1_199), Renewed::TooLate, "it may be about to be revoked");
        assert_eq!(leases.take_expired(1_200, 1), [A]);
        assert_eq!(leases.take_expired(1_200, 9), [B]);
        assert_eq!(leases.next_deadline(), None);
        assert_eq!(leases.keep_alive(A, 1_200), Renewed::TooLate);
        leases.revoke(A);
        assert_eq!(leases.keep_alive(A, 1_200), Renewed::NoLease);
    }

    #[test]
    fn a_lease_that_could_not_be_revoked_is_returned_again() {
        let mut leases = granted();
        assert_eq!(leases.take_expired(1_150, 9), [A]);
        leases.not_revoked(A, 1_150);
        assert_eq!(leases.keep_alive(A, 1_150), Renewed::TooLate);
        assert_eq!(leases.take_expired(1_150, 9), [A]);
        leases.revoke(A);
        leases.not_revoked(A, 1_150);
        assert_eq!(leases.next_deadline(), Some(1_200));
    }

    #[test]
    fn a_new_leader_gives_every_lease_its_full_time_again() {
        let mut leases = granted();
        assert_eq!(leases.take_expired(1_150, 9), [A]);
        leases.lead(Term(3), 5_000);
        assert!(leases.is_led_in(Term(3)));
        assert_eq!((leases.left_ms(A, 5_000), leases.left_ms(B, 5_000)), (100, 200));
        leases.lead(Term(3), 5_090);
        assert_eq!(leases.take_expired(5_100, 9), [A], "it begins to lead only once in a term");
        leases.lead(Term(5), 5_150);
        assert_eq!(leases.take_expired(5_249, 9), []);
        assert_eq!(leases.take_expired(5_350, 9), [A, B]);
    }

    #[test]
    fn a_chosen_id_is_new_and_fits_a_signed_number() {
        let mut leases = granted();
        assert_eq!(leases.unused(0).get(), 2);
        assert_eq!(leases.unused(u64::MAX).get(), u64::MAX >> 1);
        leases.grant(LeaseId(NonZeroU64::MAX), 1, 1);
        leases.grant(leases.unused(u64::MAX), 1, 1);
        assert_eq!(leases.unused(u64::MAX).get(), 2);
    }
}

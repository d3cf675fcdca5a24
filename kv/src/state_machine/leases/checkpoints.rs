//! Lease checkpoints: replicated deadlines, with which a lease keeps its remaining time under the next leader (ADR 0018).
//!
//! A lease is in one of two states:
//!
//! | state | renewal | deadline under a new leader |
//! |---|---|---|
//! | no checkpoint | changes only the leader's memory | the full time to live |
//! | checkpoint | is answered after an entry has cleared the checkpoint | the checkpoint, plus a [grace period](resumed) |
//!
//! So a checkpoint is never earlier than what an acknowledged renewal promises. The leader writes one for each lease that
//! looks abandoned, and for all leases when its term begins. Checkpoints are in cluster time, which advances only with
//! entries. So an idle leader also proposes empty ones.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raft::core::{Reason, Space, Term};
use serde::{Deserialize, Serialize};

use crate::command::LeaseId;
use crate::renewal::{PendingRenewal, Renewals};

/// The first byte of the entry. That of a command is 1, and that of the entry that raises the cluster version 2.
const FORMAT: u8 = 3;
/// The maximum number of leases in each list of an entry.
const LEASES_MAX: usize = 4096;
/// The minimum time between two entries, unless renewals wait.
pub(super) const PAUSE_MS: u64 = 100;
/// The time between two empty entries while disk space is low, unless the term is young. No snapshot may fit to replace them, and deletes
/// need the rest of the space.
const LOW_SPACE_PAUSE_MS: u64 = 1_000;
/// A lease that is not renewed within this time after its grant gets a checkpoint.
const FIRST_RENEWAL_MS: u64 = 1_000;
/// The longest grace period.
const GRACE_MS_MAX: u64 = 2_000;

/// The log entry that sets and clears checkpoints. It needs cluster version 3.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CheckpointEntry {
    /// The term whose leader knew these deadlines. In an entry of another term, they have no effect.
    pub(crate) term: Term,
    pub(crate) cluster_time_ms: u64,
    /// The leases that were renewed.
    pub(crate) cleared: Vec<LeaseId>,
    /// The deadlines of leases.
    pub(crate) set: Vec<(LeaseId, u64)>,
}

impl CheckpointEntry {
    pub(crate) fn encode(&self) -> Bytes {
        match postcard::to_extend(self, vec![FORMAT]) {
            Ok(bytes) => bytes.into(),
            Err(error) => panic!("lease checkpoints cannot be encoded: {error}"),
        }
    }

    /// `None` if the payload is something else.
    pub(crate) fn decode(payload: &[u8]) -> Option<Self> {
        match postcard::take_from_bytes(payload.strip_prefix(&[FORMAT])?) {
            Ok((entry, [])) => Some(entry),
            _ => None,
        }
    }
}

/// How long after its renewal a lease gets a checkpoint. Clients renew after a third or half of the time to live.
pub(super) const fn idle_ms_max(ttl_ms: u64) -> u64 {
    ttl_ms / 5 * 3
}

/// The same after its grant. Many leases are never renewed.
pub(super) fn first_idle_ms_max(ttl_ms: u64) -> u64 {
    idle_ms_max(ttl_ms).min(FIRST_RENEWAL_MS)
}

/// The deadline under a leader that begins at `now_ms`. The client gets a moment to find this leader. All leaders together
/// add at most one such grace period, or the lease would never end while they keep changing.
pub(super) fn resumed(checkpoint_ms: u64, ttl_ms: u64, now_ms: u64) -> u64 {
    let grace_ms = (ttl_ms / 2).min(GRACE_MS_MAX);
    now_ms.saturating_add(grace_ms).clamp(checkpoint_ms, checkpoint_ms.saturating_add(grace_ms))
}

/// An entry to propose, and the renewals that wait for it.
pub(crate) struct Proposal {
    pub(crate) entry: CheckpointEntry,
    waiters: Vec<Renewals>,
}

impl Proposal {
    pub(super) fn answer(self, outcome: &Result<(), Reason>) {
        self.waiters.iter().for_each(|waiter| waiter.answer(outcome.clone()));
    }
}

/// What a leader has yet to propose in its term. One entry is under way at a time.
#[derive(Default)]
pub(super) struct Schedule {
    /// When each lease gets a checkpoint, in cluster time.
    due: BTreeMap<LeaseId, u64>,
    by_time: BTreeSet<(u64, LeaseId)>,
    /// The leases whose renewals wait.
    renewed: BTreeMap<LeaseId, Renewals>,
    /// The ids that the entry under way may give a checkpoint, even if they belong to new leases by then.
    proposed: BTreeSet<LeaseId>,
    /// When the term began, and when the next entry may be proposed.
    began_ms: u64,
    paused_until_ms: u64,
}

impl Schedule {
    pub(super) fn new(now_ms: u64) -> Self {
        Self { began_ms: now_ms, ..Self::default() }
    }

    /// Sets when a lease gets a checkpoint. Returns whether it is the next one.
    pub(super) fn set(&mut self, id: LeaseId, at_ms: u64) -> bool {
        self.cancel(id);
        self.due.insert(id, at_ms);
        self.by_time.insert((at_ms, id));
        self.by_time.first() == Some(&(at_ms, id))
    }

    pub(super) fn cancel(&mut self, id: LeaseId) {
        if let Some(at_ms) = self.due.remove(&id) {
            self.by_time.remove(&(at_ms, id));
        }
    }

    pub(super) fn is_scheduled(&self, id: LeaseId) -> bool {
        self.due.contains_key(&id)
    }

    pub(super) fn has_renewals(&self) -> bool {
        !self.renewed.is_empty()
    }

    pub(super) fn is_proposed(&self, id: LeaseId) -> bool {
        self.proposed.contains(&id)
    }

    /// Clears the checkpoint of a lease with the next entry.
    pub(super) fn clear(&mut self, id: LeaseId) -> PendingRenewal {
        self.renewed.entry(id).or_default().join()
    }

    /// When the next entry is due. `applied_ms` is the time of the last one of any kind, and `earliest_ms` the earliest
    /// checkpoint.
    pub(super) fn next_ms(&self, applied_ms: u64, earliest_ms: Option<u64>, space: Space) -> Option<u64> {
        if self.has_renewals() {
            return Some(0);
        }
        // The next leader does not count the time since the last entry. That must be a small part of what a lease has
        // left, and also of this term, however short it is.
        let tick_ms = earliest_ms.map(|earliest_ms| {
            let (left_ms, led_ms) =
                (earliest_ms.saturating_sub(applied_ms), applied_ms.saturating_sub(self.began_ms));
            let mut pause_ms = left_ms / 10;
            if space != Space::Ample && !raft::mutant!("ttl-fills-log") {
                pause_ms = pause_ms.max(LOW_SPACE_PAUSE_MS);
            }
            applied_ms.saturating_add(pause_ms.min(led_ms / 2).max(raft::drawn!(PAUSE_MS, 8)))
        });
        let due_ms = self.by_time.first().map(|(at_ms, _)| *at_ms);
        due_ms.into_iter().chain(tick_ms).min().map(|at_ms| at_ms.max(self.paused_until_ms))
    }

    /// Takes everything that is due. `deadline` is `None` for a lease that is being revoked.
    pub(super) fn take(
        &mut self,
        term: Term,
        now_ms: u64,
        deadline: impl Fn(LeaseId) -> Option<u64>,
    ) -> Proposal {
        let (cleared, waiters) =
            std::iter::from_fn(|| self.renewed.pop_first()).take(raft::drawn!(LEASES_MAX)).unzip();
        let mut set = Vec::new();
        while set.len() < raft::drawn!(LEASES_MAX)
            && let Some((_, id)) = self.by_time.first().copied().filter(|(at_ms, _)| *at_ms <= now_ms)
        {
            self.cancel(id);
            set.extend(deadline(id).map(|deadline_ms| (id, deadline_ms)));
        }
        self.proposed.extend(set.iter().map(|(id, _)| *id));
        self.paused_until_ms = now_ms.saturating_add(raft::drawn!(PAUSE_MS, 8));
        Proposal { entry: CheckpointEntry { term, cluster_time_ms: now_ms, cleared, set }, waiters }
    }

    /// The entry under way was applied, or never will be.
    pub(super) fn decided(&mut self) {
        self.proposed.clear();
    }
}

//! Applies the entries of a cluster that [follows](crate::follow) a source, and reads its revisions for the way back.

use std::collections::BTreeSet;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use bytes::Bytes;

use super::KvStateMachine;
use super::range::{ReadError, State, pair};
use super::reader::KvReader;
use crate::backup::REVISION_BUMP;
use crate::command::{KeyRange, KeyValue, LeaseId, Revision};
use crate::follow::{Batch, Change, Changes, Event, Replay, Step};
use crate::store::row::{Position, Row, Stamp};
use crate::store::staged::Staged;
use crate::store::versions::Versions;

/// The time to live of a lease that had ended in the source when its keys were copied. Their deletion follows.
const ENDED: u64 = 0;

impl KvStateMachine {
    /// Returns whether the step has an effect.
    pub(super) fn apply_step(&mut self, versions: &Versions, step: Step) -> bool {
        let Some(mut next) = self.meta.follow.after(&step, self.meta.revision) else { return false };
        match step {
            Step::Copy(batch) => self.copy(versions, batch),
            Step::InTurn(_, Event::Compact(revision)) => self.compact(revision),
            Step::InTurn(_, Event::Leases(leases)) => {
                leases.into_iter().for_each(|(lease, ttl_ms)| self.copy_lease(lease, ttl_ms));
            }
            Step::InTurn(_, Event::Users(auth, _)) => {
                self.set_users(Arc::new(self.auth.replaced_by(*auth)));
            }
            Step::InTurn(_, Event::Force) => {
                // The other side may have given out further revisions.
                self.meta.revision += if raft::mutant!("forced-same-revision") { 0 } else { REVISION_BUMP };
                next.gap_end = self.meta.revision;
                self.compact(self.meta.revision);
            }
            Step::InTurn(..) | Step::Fence(_) | Step::Lift(_) => {}
        }
        self.shared.leases().set_paused(!next.takes_writes());
        for word in [next.turn, next.takes_writes().into(), self.meta.revision, self.meta.compacted] {
            self.meta.chain.word(word);
        }
        if next != *self.meta.follow {
            self.meta.follow = Arc::new(next);
        }
        true
    }

    fn compact(&mut self, revision: Revision) {
        self.meta.compacted = revision.clamp(self.meta.compacted, self.meta.revision);
    }

    /// A lease that still has keys does not end.
    fn copy_lease(&mut self, lease: LeaseId, ttl_ms: Option<u64>) {
        self.meta.chain.lease(lease, ttl_ms.unwrap_or(u64::MAX));
        let mut leases = self.shared.leases();
        match ttl_ms {
            Some(ttl_ms) => leases.set_ttl(lease, ttl_ms, self.meta.cluster_time_ms),
            None if leases.get(lease).is_some_and(|(_, keys)| keys.len() == 0) => _ = leases.revoke(lease),
            None => {}
        }
    }

    fn copy(&mut self, versions: &Versions, batch: Batch) {
        batch.leases.iter().for_each(|(lease, ttl_ms)| self.copy_lease(*lease, Some(*ttl_ms)));
        for Changes { revision, changes } in batch.revisions {
            let mut next = Position { revision, order: 0 };
            for change in changes {
                self.copy_change(versions, change, &mut next);
            }
        }
        self.meta.revision = batch.through;
        if batch.after < batch.gap_end {
            self.compact(batch.gap_end);
        }
    }

    fn copy_change(&mut self, versions: &Versions, change: Change, next: &mut Position) {
        let state = State { versions, revision: next.revision, staged: &Staged::default() };
        let deleted: Vec<Bytes> = match change {
            Change::Version { order, kv } => {
                next.order = next.order.max(order);
                return self.copy_version(versions, kv, next);
            }
            Change::Delete { range, written_until } => {
                let old = state.keys(&range, None).filter(|(_, stamp)| stamp.revision <= written_until);
                old.map(|(key, _)| key).collect()
            }
            Change::DeleteKeysOf(lease) => {
                self.shared.leases().get(lease).map(|(_, keys)| keys.cloned().collect()).unwrap_or_default()
            }
        };
        for key in deleted {
            self.copy_version(versions, pair(key, &Stamp::deletion(*next), Bytes::new()), next);
        }
    }

    /// Adds a version at the position `next`, and advances that.
    pub(super) fn copy_version(&mut self, versions: &Versions, kv: KeyValue, next: &mut Position) {
        let (Position { revision, order }, KeyValue { key, value, create_revision, version, lease, .. }) =
            (*next, kv);
        let before = versions.index.get(&key, revision);
        if before.is_some_and(|before| before.revision == revision) {
            return;
        }
        next.order += 1;
        let value_bytes = u32::try_from(value.len()).unwrap_or(u32::MAX);
        let row = match version {
            0 => Row { key, stamp: Stamp::deletion(Position { revision, order }), value: Bytes::new() },
            _ => Row {
                key,
                stamp: Stamp { revision, order, value_bytes, create_revision, version, lease },
                value,
            },
        };
        if let Some(lease) = row.stamp.lease.filter(|lease| !self.shared.leases().contains(*lease)) {
            self.copy_lease(lease, Some(ENDED));
        }
        self.insert(versions, row);
        let has_ended =
            |lease: &LeaseId| self.shared.leases().get(*lease).is_some_and(|(ttl_ms, _)| ttl_ms == ENDED);
        if let Some(left) = before.and_then(|before| before.lease).filter(has_ended) {
            self.copy_lease(left, None);
        }
    }
}

impl KvReader {
    /// The revisions after one, up to about `bytes_max`, and at least one if there is any. Blocks.
    pub(crate) fn replays(&self, after: Revision, bytes_max: usize) -> Result<Vec<Replay>, ReadError> {
        let view = self
            .shared
            .pin(|now| super::range::readable_revision(Some(after), now.compacted, now.revision))?;
        let (versions, mut revisions, mut bytes) = (&view.versions, Vec::<Changes>::new(), 0);
        let _ = versions.visit_rows(&mut Position::end_of(after), view.published.revision, |row| {
            let Position { revision, order } = row.stamp.position();
            if revisions.last().is_none_or(|last| last.revision < revision) {
                if bytes >= bytes_max {
                    return Ok(ControlFlow::Break(()));
                }
                revisions.push(Changes { revision, changes: Vec::new() });
            }
            let value = if row.is_separated() {
                versions.value(&row.stamp)?
            } else {
                Bytes::copy_from_slice(row.value)
            };
            let change =
                Change::Version { order, kv: pair(Bytes::copy_from_slice(row.key), &row.stamp, value) };
            bytes += change.bytes();
            revisions.last_mut().into_iter().for_each(|last| last.changes.push(change.clone()));
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(revisions.into_iter().map(|changes| condense(versions, changes)).collect())
    }

    /// The shortest form of the source's revision that follows this member's newest. Blocks.
    pub(crate) fn condensed(&self, changes: Changes) -> Result<Changes, ReadError> {
        let view = self.shared.pin(|now| Ok::<_, ReadError>(now.compacted))?;
        let Replay { changes, lease, .. } = condense(&view.versions, changes);
        let has_no_other = |(lease, count): &(LeaseId, usize)| {
            self.leases().get(*lease).is_some_and(|(_, keys)| keys.len() == *count)
        };
        Ok(match lease.filter(has_no_other) {
            Some((lease, _)) => Changes { changes: vec![Change::DeleteKeysOf(lease)], ..changes },
            None => changes,
        })
    }
}

/// Turns each run of deletions into a range, if that has no other key. The revision before must be readable.
fn condense(versions: &Versions, all: Changes) -> Replay {
    let (revision, staged) = (all.revision, Staged::default());
    let before = State { versions, revision: revision - 1, staged: &staged };
    let key = all.versions().next().map(|kv| kv.key.clone()).unwrap_or_default();
    let lease_of = |key: &Bytes| before.get(key).and_then(|stamp| stamp.lease);
    let is_revoked = |lease: &LeaseId| {
        all.versions().filter(|kv| kv.version == 0 && lease_of(&kv.key) == Some(*lease)).count()
            == all.changes.len()
            && all.versions().is_sorted_by_key(|kv| &kv.key)
    };
    let lease = lease_of(&key).filter(is_revoked).map(|lease| (lease, all.changes.len()));
    // etcd refuses a transaction that puts a key into a range that it deletes.
    let put: BTreeSet<Bytes> = all.puts().map(|kv| kv.key.clone()).collect();
    let mut changes = Vec::new();
    let mut rest = all.changes.into_iter().peekable();
    // The order that a range would give to its first key.
    let mut next_order = 0;
    while let Some(change) = rest.next() {
        let Change::Version { order, kv } = &change else {
            changes.push(change);
            continue;
        };
        // If the source has changed a key twice, the orders have a gap, and the key may not have existed before.
        let can_begin_range = kv.version == 0 && *order == next_order && before.get(&kv.key).is_some();
        next_order = order.saturating_add(1);
        if !can_begin_range {
            changes.push(change);
            continue;
        }
        let first = &kv.key;
        let mut last = first.clone();
        for (next, _) in before.keys(&KeyRange::From(first.clone()), Some(first)) {
            let is_next = |it: &Change| matches!(it, Change::Version { order, kv } if *order == next_order && kv.version == 0 && kv.key == next);
            let is_free =
                put.range::<Bytes, _>((Bound::Excluded(&last), Bound::Included(&next))).next().is_none();
            if !is_free || rest.next_if(is_next).is_none() {
                break;
            }
            last = next;
            next_order += 1;
        }
        changes.push(if last == *first {
            change
        } else {
            Change::delete(first.clone(), &last, revision - 1)
        });
    }
    let key_revision = before.get(&key).map_or(0, |stamp| stamp.revision);
    Replay { changes: Changes { revision, changes }, key, key_revision, lease }
}

//! Turns revisions of this cluster into transactions for the source. It has no I/O.
//!
//! etcd cannot make a write depend on its revision. So each revision has two conditions: that its own first key is still unchanged,
//! and that a key of the revision before it, the *witness*, is written.
//!
//! So many revisions can be under way at once: one that comes too early fails, and changes nothing. But all later ones fail with it,
//! and etcd often swaps requests that arrive together. So the transaction for a revision of a [`Group`] also has its neighbours, and
//! carries out whichever of them is next.

use bytes::Bytes;
use kv::command::{KeyRange, Revision};
use kv::follow::{Change, Changes, Replay};

use crate::messages::convert::lease_number;
use crate::messages::header::signed;
use crate::proto::etcdserverpb::{self as pb, compare, request_op, response_op};

/// How many revisions a group has at most.
pub(super) const GROUP_MAX: usize = 32;
/// The neighbours that a transaction has. When a request fails, the source falls one revision behind those that follow. So each carries
/// mostly earlier revisions, and can fill that gap.
const EARLIER_MAX: usize = 3;
const LATER_MAX: usize = 1;
/// A larger transaction has no neighbours. The source logs all of it, and keeps many entries of its log in memory.
const NEIGHBOURS_BYTES_MAX: usize = 16 << 10;
/// A revision with more steps is sent alone. If it has emptied a lease, it is replayed by revoking that.
pub(super) const STEPS_MAX: usize = 8;
/// The default of etcd's `--max-txn-ops`.
const LEVELS_STEPS_MAX: usize = 128;

/// Consecutive revisions, at least one.
#[derive(Clone, Copy, Debug)]
pub(super) struct Group<'a>(pub(super) &'a [Replay]);

impl<'a> Group<'a> {
    /// The longest group at the start of `replays`, which must not be empty.
    pub(super) fn first_of(replays: &'a [Replay], count_max: usize) -> Self {
        let mut count = 1;
        while count < count_max.min(replays.len()) && can_join(&replays[..count], &replays[count]) {
            count += 1;
        }
        Self(&replays[..count])
    }

    /// The revision at this position with its neighbours, and the witness before them. `before` is the one before the whole group.
    pub(super) fn around(self, at: usize, before: Option<&pb::Compare>) -> (Self, Option<pb::Compare>) {
        let mut near = at.saturating_sub(EARLIER_MAX)..self.0.len().min(at + LATER_MAX + 1);
        if self.0[near.clone()].iter().map(|replay| replay.changes.bytes()).sum::<usize>()
            > NEIGHBOURS_BYTES_MAX
        {
            near = at..at + 1;
        }
        let before = match self.0[..near.start].last() {
            Some(_) if raft::mutant!("replay-unordered") => None,
            Some(previous) => witness(&previous.changes),
            None => before.cloned(),
        };
        (Self(&self.0[near]), before)
    }

    /// Tries the newest revision first. Its conditions can hold only after all earlier ones, whose own may hold again by then.
    pub(super) fn transaction(self, mut before: Option<pb::Compare>) -> pb::TxnRequest {
        let mut group = None;
        for replay in self.0 {
            let conditions =
                before.into_iter().chain([has_revision(replay.key.clone(), replay.key_revision)]);
            group = Some(pb::TxnRequest {
                compare: conditions.collect(),
                success: nested(replay.changes.changes.iter().map(step).collect()),
                failure: Vec::from_iter(group.map(as_step)),
            });
            before = witness(&replay.changes);
        }
        group.unwrap_or_default()
    }

    /// The revision that the source has carried out for an answer, if any.
    pub(super) fn carried_out(self, mut answer: &pb::TxnResponse) -> Option<Revision> {
        for replay in self.0.iter().rev() {
            if answer.succeeded {
                return Some(replay.changes.revision);
            }
            let Some(response_op::Response::ResponseTxn(earlier)) = &answer.responses.first()?.response
            else {
                return None;
            };
            answer = earlier;
        }
        None
    }
}

fn can_join(group: &[Replay], next: &Replay) -> bool {
    let is_small = group.iter().chain([next]).all(|replay| replay.changes.changes.len() <= STEPS_MAX);
    let has_witness = group.last().is_some_and(|last| witness(&last.changes).is_some());
    // The condition of the revision that has created the key would hold again, for a request that arrives late.
    let undoes_creation =
        group.iter().any(|earlier| earlier.key_revision == 0 && deletes(next, &earlier.key));
    is_small && has_witness && !undoes_creation
}

fn deletes(replay: &Replay, key: &Bytes) -> bool {
    replay.changes.changes.iter().any(|change| match change {
        Change::Version { kv, .. } => kv.version == 0 && kv.key == key,
        Change::Delete { range, .. } => range.contains(key),
        Change::DeleteKeysOf(_) => true,
    })
}

/// A condition that holds from this revision on, until its key changes again. A revision that only deletes has none.
pub(super) fn witness(changes: &Changes) -> Option<pb::Compare> {
    changes.puts().next().map(|kv| has_revision(kv.key.clone(), changes.revision))
}

fn has_revision(key: Bytes, revision: Revision) -> pb::Compare {
    pb::Compare {
        key,
        result: compare::CompareResult::Equal.into(),
        target: compare::CompareTarget::Mod.into(),
        target_union: Some(compare::TargetUnion::ModRevision(signed(revision))),
        ..Default::default()
    }
}

fn step(change: &Change) -> pb::RequestOp {
    let delete = |key, range_end| {
        request_op::Request::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: false })
    };
    let request = match change.clone() {
        Change::Version { kv, .. } if kv.version == 0 => Some(delete(kv.key, Bytes::new())),
        Change::Version { kv, .. } => Some(request_op::Request::RequestPut(pb::PutRequest {
            key: kv.key,
            value: kv.value,
            lease: lease_number(kv.lease),
            ..Default::default()
        })),
        Change::Delete { range: KeyRange::HalfOpen { start, end }, .. } => Some(delete(start, end)),
        Change::Delete { .. } | Change::DeleteKeysOf(_) => None,
    };
    pb::RequestOp { request }
}

fn as_step(txn: pb::TxnRequest) -> pb::RequestOp {
    pb::RequestOp { request: Some(request_op::Request::RequestTxn(txn)) }
}

/// The same steps within etcd's default limit, which counts those of a transaction and of all that contain it.
fn nested(mut steps: Vec<pb::RequestOp>) -> Vec<pb::RequestOp> {
    let depth =
        (1..8).find(|depth| (LEVELS_STEPS_MAX / depth).pow(*depth as u32) >= steps.len()).unwrap_or(8);
    for _ in 1..depth {
        let part = |steps: &[_]| as_step(pb::TxnRequest { success: steps.to_vec(), ..Default::default() });
        steps = steps.chunks(LEVELS_STEPS_MAX / depth).map(part).collect();
    }
    steps
}

#[cfg(test)]
mod tests {
    use kv::command::KeyValue;

    use super::*;

    /// A revision that changes one key. Version 0 deletes it, and version 1 creates it.
    fn replay(revision: Revision, key: &'static str, version: u64, value_bytes: usize) -> Replay {
        let value = vec![0; value_bytes].into();
        let kv = KeyValue {
            key: key.into(),
            value,
            create_revision: 1,
            mod_revision: revision,
            version,
            lease: None,
        };
        let changes = Changes { revision, changes: vec![Change::Version { order: 0, kv }] };
        Replay { changes, key: key.into(), key_revision: u64::from(version != 1), lease: None }
    }

    fn group_length(replays: &[Replay]) -> usize {
        Group::first_of(replays, GROUP_MAX).0.len()
    }

    #[test]
    fn a_group_ends_where_the_next_revision_would_not_be_certain() {
        let put = |revision| replay(revision, "put", 2, 10);
        assert_eq!(group_length(&Vec::from_iter((2..40).map(put))), GROUP_MAX);
        assert_eq!(group_length(&[put(2), replay(3, "old", 0, 0), put(4)]), 2, "a deletion is no witness");
        assert_eq!(group_length(&[replay(2, "new", 1, 0), put(3), replay(4, "new", 0, 0)]), 2);
    }

    /// Sends the transactions of a group in this order to a source at revision 1. Returns the revisions that it carries out.
    fn carried_out(value_bytes: usize, order: &[usize]) -> Vec<Revision> {
        const KEYS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];
        let replays =
            Vec::from_iter((2..).zip(KEYS).map(|(revision, key)| replay(revision, key, 1, value_bytes)));
        let mut written = Vec::<Bytes>::new();
        for at in order {
            let (near, before) = Group(&replays).around(*at, None);
            let revision_of =
                |key: &Bytes| written.iter().position(|it| it == key).map_or(0, |at| at as Revision + 2);
            let mut txn = Some(near.transaction(before));
            while let Some(unmet) = txn.take_if(|txn| {
                txn.compare.iter().any(|it| *it != has_revision(it.key.clone(), revision_of(&it.key)))
            }) {
                if let Some(request_op::Request::RequestTxn(next)) =
                    unmet.failure.first().and_then(|it| it.request.clone())
                {
                    txn = Some(next);
                }
            }
            written.extend(txn.and_then(|txn| Some(txn.compare.last()?.key.clone())));
        }
        written.iter().map(|key| replays.iter().find(|it| it.key == key).unwrap().changes.revision).collect()
    }

    #[test]
    fn requests_that_the_source_swaps_make_no_revision_out_of_order() {
        assert_eq!(carried_out(10, &[1, 0, 3, 2, 4, 6, 5, 7]), [2, 3, 4, 5, 6, 7, 8, 9]);
        assert_eq!(carried_out(10, &[7, 0, 1, 2, 3, 4, 5, 6]), [2, 3, 4, 5, 6, 7, 8], "one was too early");
        assert_eq!(
            carried_out(NEIGHBOURS_BYTES_MAX, &[0, 1, 3, 2, 4]),
            [2, 3, 4],
            "large ones are sent alone"
        );
    }
}

//! Puts keys back to an earlier state, as new revisions.
//!
//! [`plan`] compares two states of the same keys, and [`apply`] makes the changes. Each change holds only if its key still has
//! the revision that the plan saw, so it never overwrites what others write meanwhile. The changes are not atomic as a whole.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::client::{ClientError, ClientReason, Writer};
use crate::command::{
    Compare, CompareTarget, DeleteRange, KeyRange, KeyValue, LeaseId, Put, Refusal, Relation, Txn,
    TxnOperation, TxnResult,
};
use crate::wire::ServerReason;

/// The number of changes in one transaction. Half of the default limit, which counts the nested operations too.
const BATCH_MAX: usize = 64;

/// A key that differs between two states.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Change {
    /// The key.
    pub key: Bytes,
    /// The pair that is replaced, if the key exists.
    pub current: Option<KeyValue>,
    /// The pair that is put back. Without one, the key is deleted.
    pub target: Option<KeyValue>,
    /// What has become of the change.
    pub outcome: Outcome,
}

/// What has become of a [`Change`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outcome {
    /// It is not known to be done.
    Planned,
    /// It was done.
    Done,
    /// The key was left alone, because somebody else has changed it since the plan.
    ChangedMeanwhile,
    /// The key was left alone, because the earlier pair belonged to a lease that has ended. A lock must not come back.
    LeaseEnded,
}

/// The changes that lead from the pairs `current` to the pairs `target`, in key order. `leases` are those that exist.
#[must_use]
pub fn plan(current: Vec<KeyValue>, target: Vec<KeyValue>, leases: &BTreeSet<LeaseId>) -> Vec<Change> {
    let mut keys: BTreeMap<_, _> =
        current.into_iter().map(|pair| (pair.key.clone(), (Some(pair), None))).collect();
    for pair in target {
        let (_, target) = keys.entry(pair.key.clone()).or_default();
        *target = Some(pair);
    }
    let content = |pair: &Option<KeyValue>| pair.as_ref().map(|pair| (pair.value.clone(), pair.lease));
    let differing = keys.into_iter().filter(|(_, (current, target))| content(current) != content(target));
    let changes = differing.map(|(key, (current, target))| {
        let has_ended = target.as_ref().and_then(|pair| pair.lease).is_some_and(|id| !leases.contains(&id));
        Change {
            key,
            current,
            target,
            outcome: if has_ended { Outcome::LeaseEnded } else { Outcome::Planned },
        }
    });
    changes.collect()
}

/// Makes the planned changes, and sets their outcomes. `progress` gets the number of changes that each step has decided.
///
/// # Errors
/// A request failed. Earlier changes stay done. Call it again to continue; a change whose answer was lost then counts as
/// [`Outcome::ChangedMeanwhile`].
pub async fn apply(
    writer: &impl Writer,
    changes: &mut [Change],
    mut progress: impl FnMut(usize),
) -> Result<(), ClientError> {
    let mut planned: Vec<_> =
        changes.iter_mut().filter(|change| change.outcome == Outcome::Planned).collect();
    let (mut rest, mut size) = (&mut planned[..], raft::drawn!(BATCH_MAX));
    while !rest.is_empty() {
        size = size.min(rest.len());
        let outcomes = match apply_batch(writer, &rest[..size]).await {
            Ok(outcomes) => outcomes,
            Err(ClientError::NotDone(
                ClientReason::Server { reason: ServerReason::Limit(_), .. }
                | ClientReason::Refused(Refusal::LeaseNotFound { .. }),
            )) if size > 1 => {
                size /= 2;
                continue;
            }
            Err(ClientError::NotDone(ClientReason::Refused(Refusal::LeaseNotFound { .. }))) => {
                vec![Outcome::LeaseEnded]
            }
            Err(error) => return Err(error),
        };
        let (batch, later) = rest.split_at_mut(size);
        batch.iter_mut().zip(outcomes).for_each(|(change, outcome)| change.outcome = outcome);
        progress(size);
        // Grows slowly, because a batch that is too large costs a request.
        (rest, size) = (later, (size + 1).min(raft::drawn!(BATCH_MAX)));
    }
    Ok(())
}

async fn apply_batch(writer: &impl Writer, batch: &[&mut Change]) -> Result<Vec<Outcome>, ClientError> {
    let outcome = |succeeded| if succeeded { Outcome::Done } else { Outcome::ChangedMeanwhile };
    if let [only] = batch {
        return Ok(vec![outcome(writer.txn(guarded(only)).await?.succeeded)]);
    }
    let success = batch.iter().map(|change| TxnOperation::Txn(Box::new(guarded(change)))).collect();
    let done = writer.txn(Txn { compares: Vec::new(), success, failure: Vec::new() }).await?;
    Ok(done.results.iter().map(|it| outcome(matches!(it, TxnResult::Txn { succeeded: true, .. }))).collect())
}

fn guarded(Change { key, current, target, .. }: &Change) -> Txn {
    let seen = CompareTarget::ModRevision(current.as_ref().map_or(0, |pair| pair.mod_revision));
    let guard = Some(Compare::of(key.clone(), Relation::Equal, seen));
    let step = match target {
        Some(pair) => {
            let lease = pair.lease.filter(|_| !raft::mutant!("undo-drops-lease"));
            TxnOperation::Put(Put { lease, ..Put::new(key.clone(), pair.value.clone()) })
        }
        None => TxnOperation::DeleteRange(DeleteRange { range: KeyRange::Key(key.clone()), prev_kv: false }),
    };
    let compares = guard.into_iter().filter(|_| !raft::mutant!("undo-unguarded")).collect();
    Txn { compares, success: vec![step], failure: Vec::new() }
}

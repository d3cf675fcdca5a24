//! Puts keys back to an earlier state, as new revisions.
//!
//! [`plan`] compares two states of the same keys, and [`apply_since`] makes the changes. Each change holds only if its key is still as
//! the plan saw it, so it never overwrites what others write meanwhile. The changes are not atomic as a whole.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use bytes::Bytes;

use crate::client::{Client, ClientError, ClientReason, Consistency, Watch, Writer};
use crate::command::{
    AuthError, Compare, CompareTarget, DeleteRange, Filter, KeyRange, KeyValue, LeaseId, Put, Range, Refusal,
    Relation, Revision, Txn, TxnOperation, TxnResult,
};
use crate::watch::WatchRequest;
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
    /// Why it is [impossible](Outcome::Impossible).
    pub obstacle: Option<String>,
    /// The revision that has made the change. A key that is [done](Outcome::Done) without one was back already.
    pub revision: Option<Revision>,
}

impl Change {
    /// Leaves the key alone, because it cannot be put back.
    pub fn give_up(&mut self, obstacle: String) {
        (self.outcome, self.obstacle) = (Outcome::Impossible, Some(obstacle));
    }

    /// Whether only the history shows a change of its key: no guard can tell a key that came and went from one that stayed away.
    const fn creates(&self) -> bool {
        self.current.is_none() && self.target.is_some()
    }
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
    /// The key was left alone, because of an [obstacle](Change::obstacle) that concerns no other key.
    Impossible,
}

fn content(pair: Option<&KeyValue>) -> Option<(&Bytes, Option<LeaseId>)> {
    pair.map(|pair| (&pair.value, pair.lease))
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
    let differing = keys
        .into_iter()
        .filter(|(_, (current, target))| content(current.as_ref()) != content(target.as_ref()));
    let changes = differing.map(|(key, (current, target))| {
        let has_ended = target.as_ref().and_then(|pair| pair.lease).is_some_and(|id| !leases.contains(&id));
        Change {
            key,
            current,
            target,
            outcome: if has_ended { Outcome::LeaseEnded } else { Outcome::Planned },
            obstacle: None,
            revision: None,
        }
    });
    changes.collect()
}

/// Makes the planned changes, and sets their outcomes. `progress` gets the number of changes that each step has decided.
///
/// It creates a key that was written and deleted again since the plan. [`apply_since`] does not.
///
/// # Errors
/// A request failed. Earlier changes stay done. Call it again to continue; a change whose answer was lost then counts as
/// [`Outcome::ChangedMeanwhile`].
pub async fn apply(
    writer: &impl Writer,
    changes: &mut [Change],
    progress: impl FnMut(usize),
) -> Result<(), ClientError> {
    apply_batches(writer, None, changes, progress).await
}

/// Like [`apply`], for a plan that compared the keys of `range` as they were at the revision `as_of`. Any key that has changed
/// since then is left alone. If it is as planned already, it counts as done, so the same plan continues after an interruption.
///
/// # Errors
/// A request failed, or `as_of` is compacted. Earlier changes stay done. Call it again to continue.
pub async fn apply_since(
    (client, writer): (&Client, &impl Writer),
    (range, as_of): (KeyRange, Revision),
    changes: &mut [Change],
    mut progress: impl FnMut(usize),
) -> Result<(), ClientError> {
    let filter = Filter { mod_revision_min: as_of + 1, ..Filter::default() };
    let newer = Range { filter, ..Range::of(range.clone()) };
    let mut has_values = true;
    let newer = match client.range(newer.clone(), Consistency::Linearizable).await {
        // The guards hold without the values.
        Err(error) if error.reason().damaged_value().is_some() => {
            has_values = false;
            client.range(Range { keys_only: true, ..newer }, Consistency::Linearizable).await?
        }
        read => read?,
    };
    let request = WatchRequest { from: Some(as_of + 1), no_put: true, ..WatchRequest::new(range) };
    let mut deletions = Deletions { watch: client.watch(request).await?, first: BTreeMap::new() };
    deletions.read_through(newer.revision).await?;
    for change in changes.iter_mut().filter(|change| change.outcome == Outcome::Planned) {
        let found = newer.kvs.binary_search_by(|pair| pair.key.cmp(&change.key));
        let now = found.ok().and_then(|at| newer.kvs.get(at));
        if now.is_some() || deletions.has(&change.key, newer.revision) {
            let is_back = (has_values || now.is_none()) && content(now) == content(change.target.as_ref());
            change.outcome = if is_back { Outcome::Done } else { Outcome::ChangedMeanwhile };
            progress(1);
        }
    }
    apply_batches(writer, Some(deletions), changes, progress).await
}

/// Passes each pair of `range` that one of `revisions` has overwritten or deleted to `visit`. Leaves out compacted revisions.
///
/// # Errors
/// A request failed.
pub async fn visit_replaced(
    client: &Client,
    range: KeyRange,
    revisions: RangeInclusive<Revision>,
    mut visit: impl FnMut(&KeyValue),
) -> Result<(), ClientError> {
    let (mut next, last) = revisions.into_inner();
    while next <= last {
        let request = WatchRequest { from: Some(next), prev_kv: true, ..WatchRequest::new(range.clone()) };
        let mut watch = client.watch(request).await?;
        // One answer at a time, which bounds the memory.
        match watch.through(next).await {
            Ok(events) => {
                let events = events.iter().filter(|event| event.kv.mod_revision <= last);
                events.filter_map(|event| event.prev_kv.as_ref()).for_each(&mut visit);
                next = watch.next_revision();
            }
            Err(ClientError::NotDone(ClientReason::Refused(Refusal::RevisionCompacted {
                oldest, ..
            }))) => {
                next = oldest.max(next + 1);
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// The keys that were deleted since the plan.
struct Deletions {
    watch: Watch,
    /// The revision of each one's first deletion.
    first: BTreeMap<Bytes, Revision>,
}

impl Deletions {
    async fn read_through(&mut self, revision: Revision) -> Result<(), ClientError> {
        for event in self.watch.through(revision).await? {
            self.first.entry(event.kv.key).or_insert(event.kv.mod_revision);
        }
        Ok(())
    }

    fn has(&self, key: &Bytes, through: Revision) -> bool {
        self.first.get(key).is_some_and(|first| *first <= through) && !raft::mutant!("undo-revives")
    }

    /// Deletes the keys again that a batch has created at `revision`, if they had come and gone just before.
    async fn take_back(
        &mut self,
        writer: &impl Writer,
        batch: &mut [&mut Change],
        revision: Revision,
    ) -> Result<(), ClientError> {
        let is_created = |change: &Change| change.outcome == Outcome::Done && change.creates();
        if batch.iter().any(|change| is_created(change)) {
            self.read_through(revision - 1).await?;
        }
        for change in batch.iter_mut().filter(|it| is_created(it) && self.has(&it.key, revision - 1)) {
            writer.txn(guarded(&change.key, revision, None)).await?;
            (change.outcome, change.revision) = (Outcome::ChangedMeanwhile, None);
        }
        Ok(())
    }
}

async fn apply_batches(
    writer: &impl Writer,
    mut deletions: Option<Deletions>,
    changes: &mut [Change],
    mut progress: impl FnMut(usize),
) -> Result<(), ClientError> {
    let mut planned: Vec<_> =
        changes.iter_mut().filter(|change| change.outcome == Outcome::Planned).collect();
    let (mut rest, mut size) = (&mut planned[..], raft::drawn!(BATCH_MAX));
    while !rest.is_empty() {
        size = size.min(rest.len());
        let batch = &mut rest[..size];
        // Most keys that have come and gone are known before the batch.
        for change in batch.iter_mut().filter(|change| change.creates()) {
            if deletions.as_ref().is_some_and(|deletions| deletions.has(&change.key, Revision::MAX)) {
                change.outcome = Outcome::ChangedMeanwhile;
            }
        }
        match (apply_batch(writer, batch).await, &mut *batch, &mut deletions) {
            (Ok(Some(revision)), batch, Some(deletions)) => {
                deletions.take_back(writer, batch, revision).await?
            }
            (Ok(_), ..) => {}
            (Err(ClientError::NotDone(reason)), [only], _) if concerns_one_key(&reason) => match reason {
                ClientReason::Refused(Refusal::LeaseNotFound { .. }) => only.outcome = Outcome::LeaseEnded,
                reason => only.give_up(reason.to_string()),
            },
            (Err(ClientError::NotDone(reason)), ..) if concerns_one_key(&reason) => {
                size /= 2;
                continue;
            }
            (Err(error), ..) => return Err(error),
        }
        progress(size);
        // Grows slowly, because a batch that is too large costs a request.
        (rest, size) = (&mut rest[size..], (size + 1).min(raft::drawn!(BATCH_MAX)));
    }
    Ok(())
}

/// Whether a smaller batch, or one with other keys, may be accepted.
const fn concerns_one_key(reason: &ClientReason) -> bool {
    matches!(
        reason,
        ClientReason::Server {
            reason: ServerReason::Limit(_) | ServerReason::Auth(AuthError::PermissionDenied),
            ..
        } | ClientReason::Refused(Refusal::LeaseNotFound { .. } | Refusal::Auth(AuthError::PermissionDenied))
    )
}

/// Makes the changes that are still planned in one transaction. Returns its revision, if there were any.
async fn apply_batch(
    writer: &impl Writer,
    batch: &mut [&mut Change],
) -> Result<Option<Revision>, ClientError> {
    let planned: Vec<_> = batch.iter_mut().filter(|change| change.outcome == Outcome::Planned).collect();
    let txn = |Change { key, current, target, .. }: &Change| {
        guarded(key, current.as_ref().map_or(0, |pair| pair.mod_revision), target.as_ref())
    };
    let (revision, succeeded) = match &planned[..] {
        [] => return Ok(None),
        [only] => writer.txn(txn(only)).await.map(|done| (done.revision, vec![done.succeeded]))?,
        all => {
            let success = all.iter().map(|change| TxnOperation::Txn(Box::new(txn(change)))).collect();
            let done = writer.txn(Txn { compares: Vec::new(), success, failure: Vec::new() }).await?;
            let results = done.results.iter().map(|it| matches!(it, TxnResult::Txn { succeeded: true, .. }));
            (done.revision, results.collect())
        }
    };
    for (change, succeeded) in planned.into_iter().zip(succeeded) {
        change.outcome = if succeeded { Outcome::Done } else { Outcome::ChangedMeanwhile };
        change.revision = succeeded.then_some(revision);
    }
    Ok(Some(revision))
}

/// Writes `target` or deletes the key, if it was last written at `seen`. That is 0 for an absent key.
fn guarded(key: &Bytes, seen: Revision, target: Option<&KeyValue>) -> Txn {
    let guard = Some(Compare::of(key.clone(), Relation::Equal, CompareTarget::ModRevision(seen)));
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

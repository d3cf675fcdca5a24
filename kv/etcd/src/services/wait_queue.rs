//! The queue behind locks and elections.
//!
//! Each waiting client has a key under the name. The client whose key was created first holds the lock, or leads. The
//! keys are those that etcd's client libraries use, so programs that call these services and programs that use such a
//! library wait for each other.

use std::time::Duration;

use bytes::Bytes;
use kv::client::{ClientError, ClientReason, Consistency};
use kv::command::{
    Compare, CompareTarget, DeleteRange, Direction, Filter, KeyRange, KeyValue, LeaseId, Operation,
    OperationResult, Order, OrderBy, Put, Range, Relation, Revision, Txn, TxnOperation, TxnResult,
};
use kv::internal::until_stranded;
use kv::server::{Api, WatchEnd, WatchPermit};
use kv::watch::{WatchError, WatchRequest};
use tonic::Status;

use super::kv::unexpected;
use crate::messages::convert;
use crate::messages::error::{Error, over_limit, status};

/// The time to live of a lease that is granted for a request without one.
const TTL_MS: u64 = 60_000;

/// How long a request waits until it has a place. The outcome of creating the key is then unknown.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The pause between two attempts to give up a place.
const PAUSE: Duration = Duration::from_millis(500);

/// A place in a queue. Dropping it while it waits gives it up.
pub(crate) struct Waiter {
    api: Api,
    pub(crate) key: Bytes,
    /// The revision that created the key.
    pub(crate) revision: Revision,
    pub(crate) lease: LeaseId,
    prefix: Bytes,
    /// Whether this call created the key, and not an earlier one with the same lease.
    is_new: bool,
    is_waiting: bool,
}

/// A lease's id as etcd's client libraries write it in keys.
fn hexadecimal(lease: LeaseId) -> String {
    let id = convert::lease_number(Some(lease));
    format!("{}{:x}", if id < 0 { "-" } else { "" }, id.unsigned_abs())
}

fn prefix(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

/// A waiter can stay for ever, and no budget counts what it has read.
fn without_values(keys: KeyRange) -> Range {
    Range { keys_only: true, ..Range::of(keys) }
}

/// Counts a request that waits in the queue of `name`, or observes it, as a watch.
pub(crate) fn permit(api: &Api, name: &[u8], value_bytes: usize) -> Result<WatchPermit, Status> {
    api.quotas()
        .watch_permit(&KeyRange::Prefix(prefix(name)), value_bytes)
        .map_err(|reason| over_limit(&reason))
}

async fn granted(api: &Api) -> Result<LeaseId, Status> {
    let granted = api.data().operate(Operation::GrantLease { lease: None, ttl_ms: TTL_MS }).await;
    match granted.map_err(|error| status(&error))?.result {
        OperationResult::LeaseGranted { lease } => Ok(lease),
        _ => Err(unexpected()),
    }
}

/// The pair whose key was created first in the queue.
pub(crate) async fn first(api: &Api, name: &[u8]) -> Result<(Option<KeyValue>, Revision), Status> {
    let order = Order { by: OrderBy::CreateRevision, direction: Some(Direction::Ascending) };
    let range = Range { limit: 1, order, ..Range::of(KeyRange::Prefix(prefix(name))) };
    let mut found =
        api.data().range(range, Consistency::Linearizable).await.map_err(|error| status(&error))?;
    Ok((found.kvs.pop(), found.revision))
}

/// Waits for the next change of some keys after a revision. Returns the new pair; one without a version was deleted.
/// Returns `None` if the history was compacted meanwhile. Fails as soon as the caller may not read the keys any more, or
/// this member is stranded.
pub(crate) async fn next_change(
    api: &Api,
    range: KeyRange,
    after: Revision,
    no_put: bool,
) -> Result<Option<KeyValue>, Status> {
    let request = WatchRequest { from: Some(after + 1), no_put, ..WatchRequest::new(range) };
    let next = async { api.data().watch(&request)?.sharing(&api.quotas().past_reads()).next().await };
    let next = tokio::select! {
        biased;
        next = next => next,
        () = until_stranded(api), if !raft::mutant!("stranded-waiter-stays") => {
            return Err(Error::LEADER_CHANGED.into());
        }
    };
    match next {
        Ok(batch) => Ok(batch.events().next().map(|event| event.kv.clone())),
        Err(WatchEnd::Refused(error)) => Err(Error::of_auth(error).into()),
        Err(WatchEnd::Failed(WatchError::Compacted { .. })) => Ok(None),
        Err(WatchEnd::Failed(WatchError::Stopped)) => Err(Error::STOPPED.into()),
    }
}

impl Waiter {
    /// Joins the queue of `name`, and waits until no older place is left. Returns the place, and the revision at which that
    /// was so. Calls with the same lease share a place.
    pub(crate) async fn at_front(
        api: &Api,
        name: &[u8],
        lease: i64,
        value: Bytes,
    ) -> Result<(Self, Revision), Status> {
        let _permit = permit(api, name, value.len())?;
        let lease = match convert::lease(lease) {
            Some(lease) => lease,
            None => granted(api).await?,
        };
        loop {
            // If nobody waits for it any more, the key may still be created. The task then gives up the place.
            let joined = tokio::spawn(Self::join(api.clone(), prefix(name), lease, value.clone()));
            let joined = tokio::select! {
                biased;
                joined = joined => joined,
                () = api.sleep(JOIN_TIMEOUT) => return Err(Error::TIMED_OUT.into()),
            };
            let mut place = joined.map_err(|error| Status::internal(error.to_string()))??;
            place.wait().await?;
            let taken = place.take(value.clone()).await?;
            place.is_waiting = false;
            if let Some(revision) = taken {
                return Ok((place, revision));
            }
            // The lease has ended, or an earlier call with this lease was given up.
        }
    }

    async fn join(api: Api, prefix: Bytes, lease: LeaseId, value: Bytes) -> Result<Self, Status> {
        let key = Bytes::from([&prefix, hexadecimal(lease).as_bytes()].concat());
        let put = Put { key: key.clone(), value, prev_kv: false, lease: Some(lease) };
        let txn = Txn {
            compares: vec![Compare::of(key.clone(), Relation::Equal, CompareTarget::CreateRevision(0))],
            success: vec![TxnOperation::Put(put)],
            failure: vec![TxnOperation::Range(without_values(KeyRange::Key(key.clone())))],
        };
        let done =
            api.data().operate_until_known(Operation::Txn(txn)).await.map_err(|error| status(&error))?;
        let OperationResult::Txn { results, .. } = done.result else { return Err(unexpected()) };
        let (revision, is_new) = match results.first() {
            Some(TxnResult::Range(found)) => (found.kvs.first().map(|pair| pair.create_revision), false),
            _ => (Some(done.revision), true),
        };
        let revision = revision.ok_or_else(unexpected)?;
        Ok(Self { api, key, revision, lease, prefix, is_new, is_waiting: true })
    }

    /// Waits until no older place is left.
    async fn wait(&self) -> Result<(), Status> {
        loop {
            let older = Range {
                limit: 1,
                filter: Filter { create_revision_max: self.revision - 1, ..Filter::default() },
                order: Order { by: OrderBy::CreateRevision, direction: Some(Direction::Descending) },
                ..without_values(KeyRange::Prefix(self.prefix.clone()))
            };
            let found = self.api.data().range(older, Consistency::Linearizable).await;
            let mut found = found.map_err(|error| status(&error))?;
            raft::internal::task_step("lock/queue-read").await;
            let Some(next) = found.kvs.pop() else { return Ok(()) };
            next_change(&self.api, KeyRange::Key(next.key), found.revision, true).await?;
            if raft::mutant!("lock-overtakes") {
                return Ok(());
            }
        }
    }

    /// Takes the lock or the lead. Returns `None` if the key is gone.
    async fn take(&self, value: Bytes) -> Result<Option<Revision>, Status> {
        let key = self.key.clone();
        let step = if self.is_new {
            TxnOperation::Range(without_values(KeyRange::Key(key)))
        } else {
            // The call that created the key may have been given up, and then removes the key unless it has changed. The
            // value may also be a new one.
            TxnOperation::Put(Put { key, value, prev_kv: false, lease: Some(self.lease) })
        };
        let txn = Txn { compares: vec![self.exists()], success: vec![step], failure: vec![] };
        let done = self.api.data().txn(txn).await.map_err(|error| status(&error))?;
        let is_taken = matches!(done.result, OperationResult::Txn { succeeded: true, .. });
        Ok(is_taken.then_some(done.revision))
    }

    /// A later call with the same lease may have created the key again.
    fn exists(&self) -> Compare {
        Compare::of(self.key.clone(), Relation::Equal, CompareTarget::CreateRevision(self.revision))
    }

    fn give_up(&self) -> Txn {
        let range = KeyRange::Key(self.key.clone());
        let delete = TxnOperation::DeleteRange(DeleteRange { range, prev_kv: false });
        if self.is_new {
            let unchanged = CompareTarget::ModRevision(self.revision);
            let compares = vec![Compare::of(self.key.clone(), Relation::Equal, unchanged)];
            return Txn { compares, success: vec![delete], failure: vec![] };
        }
        // An earlier call may hold the lock by now, but only if no older place is left.
        let is_first = Compare {
            range: KeyRange::Prefix(self.prefix.clone()),
            relation: Relation::Greater,
            target: CompareTarget::CreateRevision(self.revision - 1),
        };
        let delete = Txn { compares: vec![self.exists()], success: vec![delete], failure: vec![] };
        Txn { compares: vec![is_first], success: vec![], failure: vec![TxnOperation::Txn(Box::new(delete))] }
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        // Without a runtime the server has stopped, and the key ends with its lease.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        if self.is_waiting && !raft::mutant!("lock-abandoned") {
            runtime.spawn(remove(self.api.clone(), self.give_up()));
        }
    }
}

/// Tries until a place is given up. Until then, nobody behind it gets the lock. If the server stops or the caller may
/// not do this any more, the key ends with its lease.
async fn remove(api: Api, txn: Txn) {
    while let Err(error) = api.data().txn(txn.clone()).await
        && !matches!(error, ClientError::NotDone(ClientReason::Refused(_)))
    {
        tokio::select! {
            biased;
            () = api.stopping() => return,
            () = api.sleep(raft::drawn!(PAUSE, 40)) => {}
        }
    }
}

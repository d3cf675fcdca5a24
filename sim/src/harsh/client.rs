//! A client of a harsh run. Its operations need stored values in every way that the store knows. Any of them may fail, but an answer must
//! be the model's.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use kv::client::{Client, ClientError, Consistency, Done, Session, Writer};
use kv::command::{
    Compare, CompareTarget, DeleteRange, KeyRange, Operation as KvOperation, OperationResult, Put, Range,
    Relation, Txn, TxnOperation, TxnResult, Update,
};
use parking_lot::Mutex;

use crate::app::WorkloadSetup;
use crate::check::conservation;
use crate::explain::Site;
use crate::explain::trace::{Event, Source};
use crate::plan::{Operation, OperationKind};
use crate::report::Witness;
use crate::workload::client::connect;
use crate::workload::model::{Difference, Model, RANGES, Replay, same};

/// The last byte of each key.
pub(super) const KEY_END: u8 = b'#';

/// How many operations succeeded, had no effect, and have an unknown outcome.
pub(super) type Counts = Arc<Mutex<[u64; 3]>>;

pub(super) fn key_name(key: u16) -> String {
    format!("k{key}{}", char::from(KEY_END))
}

fn one(key: u16) -> KeyRange {
    KeyRange::Key(key_name(key).into())
}

pub(super) struct HarshClient {
    setup: WorkloadSetup,
    number: u16,
    client: Client,
    session: Option<Session>,
    model: Model,
    counts: Counts,
}

impl HarshClient {
    pub(super) fn new(setup: &WorkloadSetup, number: u16, model: &Model, counts: &Counts) -> Self {
        let endpoints = (1..=setup.context.scenario.nodes).map(|node| format!("n{node}:client")).collect();
        let client = connect(&setup.context, number, endpoints);
        Self {
            setup: setup.clone(),
            number,
            client,
            session: None,
            model: model.clone(),
            counts: counts.clone(),
        }
    }

    pub(super) async fn run(mut self, operations: Vec<Operation>, busy: std::sync::Weak<()>) {
        let (context, source) = (self.setup.context.clone(), Source::Client(self.number));
        let (begun_ns, workload) = (context.time.now_ns(), &context.scenario.workload);
        for Operation { number, pause_ns, at_ns, kind, .. } in operations {
            context
                .time
                .sleep_until(at_ns.map_or(context.time.now_ns() + pause_ns, |at_ns| begun_ns + at_ns))
                .await;
            if self.number <= workload.with_session && self.session.is_none() {
                self.session = self.client.session(Duration::from_nanos(workload.session_ttl_ns)).await.ok();
            }
            if self.setup.over.load(Ordering::Relaxed) {
                return;
            }
            let _busy = busy.upgrade();
            context.record(source, &Event::Invoke { number, operation: &kind.to_string() });
            let (count, outcome, detail) = match self.perform(number, &kind).await {
                Ok(judged) => {
                    if let Err(difference) = judged {
                        let site = Site::on(context.answered(self.number)).time(context.time.now_ns());
                        let failure = difference.of(format_args!("#{number}")).failure(RANGES, site);
                        context.invariants.fail(failure.seen_in([Witness::Operation { number }]));
                    }
                    (0, "ok", String::new())
                }
                Err(error @ ClientError::Unknown(_)) => (2, "info", error.to_string()),
                Err(error) => (1, "fail", error.to_string()),
            };
            // The session may have expired.
            self.session.take_if(|_| count == 1);
            self.counts.lock()[count] += 1;
            context.record(source, &Event::Return { number, outcome, detail: &detail });
        }
    }

    /// Runs an operation, and compares its answer with the model's.
    async fn perform(
        &self,
        number: u32,
        kind: &OperationKind,
    ) -> Result<Result<(), Difference>, ClientError> {
        let committed = self.model.now().revision();
        let value = conservation::value(number, self.setup.context.scenario.workload.value_bytes);
        let put = |key| Put { prev_kv: number.is_multiple_of(2), ..Put::new(key_name(key), value.clone()) };
        let txn = |compare, key| {
            KvOperation::Txn(Txn {
                compares: vec![compare],
                success: vec![TxnOperation::Put(put(key))],
                failure: Vec::new(),
            })
        };
        let operation = match *kind {
            OperationKind::Get { key } => return self.read(&self.client, one(key), Some(committed)).await,
            OperationKind::GetAt { key, node } | OperationKind::GetStale { key, node } => {
                let client = connect(&self.setup.context, self.number, vec![format!("n{node}:client")]);
                return self.read(&client, one(key), None).await;
            }
            OperationKind::Range => {
                return self.read(&self.client, KeyRange::Prefix("k".into()), Some(committed)).await;
            }
            OperationKind::Delete { key } => {
                KvOperation::DeleteRange(DeleteRange { range: one(key), prev_kv: true })
            }
            OperationKind::Cas { key } => {
                let known = self.model.now().at(key_name(key).as_bytes(), committed).map(|pair| pair.value);
                txn(
                    Compare::of(
                        key_name(key),
                        Relation::Equal,
                        CompareTarget::Value(known.unwrap_or_default()),
                    ),
                    key,
                )
            }
            OperationKind::Txn { put, get } => {
                // About half of the values are less.
                let middle = Bytes::from(conservation::value(0x80, 0));
                txn(Compare::of(key_name(get), Relation::Less, CompareTarget::Value(middle)), put)
            }
            OperationKind::Append { key } if number.is_multiple_of(3) => KvOperation::Update(Update {
                put: Put::new(key_name(key), ""),
                keep_value: true,
                keep_lease: false,
            }),
            OperationKind::Put { key } | OperationKind::Append { key } | OperationKind::Repeat { key } => {
                KvOperation::Put(put(key))
            }
            OperationKind::Compact { keep } => {
                KvOperation::Compact { revision: committed.saturating_sub(keep) }
            }
            OperationKind::Lease { .. } | OperationKind::Role { .. } => return Ok(Ok(())),
        };
        let done = match &self.session {
            Some(session) => session.operate(operation.clone()).await?,
            None => self.client.operate(operation.clone()).await?,
        };
        Ok(judge_write(&self.model.now(), &operation, &done))
    }

    /// A linearizable read must see the revision `least`.
    async fn read(
        &self,
        client: &Client,
        range: KeyRange,
        least: Option<u64>,
    ) -> Result<Result<(), Difference>, ClientError> {
        let consistency = if least.is_some() { Consistency::Linearizable } else { Consistency::Serializable };
        let range = Range::of(range);
        let found = client.range(range.clone(), consistency).await?;
        Ok(match least.filter(|least| found.revision < *least) {
            Some(least) => {
                Err(format!("it has revision {}, but {least} was committed before", found.revision).into())
            }
            None => self.model.now().check_range(&range, &found),
        })
    }
}

/// What was written must be in the model at the answer's revision, and what was returned at the one before.
fn judge_write(
    model: &Replay,
    operation: &KvOperation,
    Done { revision, result }: &Done,
) -> Result<(), Difference> {
    model.has_revision(*revision)?;
    let (put, prev_kv) = match (operation, result) {
        (KvOperation::Put(put), OperationResult::Put { prev_kv }) => (put, prev_kv),
        (KvOperation::Txn(txn), OperationResult::Txn { results, .. }) => {
            match (&txn.success[..], &results[..]) {
                ([TxnOperation::Put(put)], [TxnResult::Put { prev_kv }]) => (put, prev_kv),
                ([TxnOperation::Put(put)], [])
                    if model.at(&put.key, *revision).is_some_and(|pair| pair.value == put.value) =>
                {
                    return Err("the comparison is said to have failed, but the model has its put"
                        .to_owned()
                        .into());
                }
                _ => return Ok(()),
            }
        }
        (KvOperation::DeleteRange(delete), OperationResult::Deleted { count, prev_kvs }) => {
            return same(prev_kvs, &model.pairs(&delete.range, revision - u64::from(*count > 0)));
        }
        _ => return Ok(()),
    };
    if model
        .at(&put.key, *revision)
        .is_none_or(|pair| pair.mod_revision != *revision || pair.value != put.value)
    {
        return Err(format!("the model does not have the put at revision {revision}").into());
    }
    same(prev_kv.as_slice(), model.at(&put.key, revision - 1).filter(|_| put.prev_kv).as_slice())
}

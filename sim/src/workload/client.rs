//! A client: runs its operations one after the other through the client library, and records the results.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kv::client::{
    Client, ClientError, ClientOptions, ClientReason, Consistency, Done, Session, TxnDone, Writer,
};
use kv::command::{
    Access, AuthChange, Compare, CompareTarget, DeleteRange, KeyRange, Operation as KvOperation,
    OperationResult, Permission, Put, Range, RangeResult, Refusal, Relation, Txn, TxnOperation, TxnResult,
};

use super::etcd_api::{EtcdClients, KvChannel};
use super::lease;
use super::model::{Difference, LEASES, Model, RANGES, Replay, same};
use super::profile::Profile;
use super::record::{Ended, Open, Outcome, Recorder};
use super::repeat;
use super::view::KvView;
use super::{key_name, suffix_of, value_of};
use crate::app::{Views, WorkloadSetup};
use crate::check::history::{Answer, Request};
use crate::constants::{draw_ms, draw_size};
use crate::context::RunContext;
use crate::env::clock::SimClock;
use crate::explain::Site;
use crate::explain::trace::{Event, Source};
use crate::plan::{Operation, OperationKind};
use crate::random::derive;
use crate::report::Witness;

/// How often an append is repeated if its key was changed in the meantime.
const APPEND_ATTEMPTS_MAX: u32 = 8;

/// The time to live of the last lease.
const LAST_LEASE: Duration = Duration::from_millis(300);
/// Pause between checks whether all leases have ended.
const LEASES_POLL_NS: u64 = 200_000_000;

pub struct SimClient {
    context: RunContext,
    views: Views,
    number: u16,
    client: Client,
    endpoints: Vec<String>,
    session: Option<Session>,
    /// Whether it uses a session.
    wants_session: bool,
    /// Whether it connects again for each operation.
    is_short_lived: bool,
    timeout_ns: u64,
    recorder: Recorder,
    model: Model,
    over: Arc<AtomicBool>,
    /// The last known value of each key.
    known: BTreeMap<u16, Option<String>>,
    /// Starts the errands of its operations.
    etcd: Option<EtcdClients>,
    /// Carries its reads and writes, if it uses etcd's API instead of the library.
    channel: Option<KvChannel>,
    /// The number of the current operation.
    current: u32,
}

impl SimClient {
    /// Creates a client that knows these endpoints. It starts no operation once `over` is set.
    pub fn new(
        setup: &WorkloadSetup,
        number: u16,
        endpoints: Vec<String>,
        recorder: &Recorder,
        model: &Model,
        over: &Arc<AtomicBool>,
    ) -> Self {
        let context = &setup.context;
        Self {
            context: context.clone(),
            views: setup.views.clone(),
            number,
            client: connect(context, number, endpoints.clone()),
            endpoints,
            session: None,
            wants_session: number <= context.scenario.workload.with_session,
            is_short_lived: number + context.scenario.workload.short_lived
                > context.scenario.workload.clients,
            timeout_ns: context.scenario.workload.timeout_ns,
            recorder: recorder.clone(),
            model: model.clone(),
            over: Arc::clone(over),
            known: BTreeMap::new(),
            etcd: None,
            channel: None,
            current: 0,
        }
    }

    /// Lets this client use etcd's API too.
    #[must_use]
    pub fn with_etcd(self, etcd: Option<EtcdClients>) -> Self {
        let channel = etcd.as_ref().and_then(|etcd| etcd.channel(self.number));
        Self { wants_session: self.wants_session && channel.is_none(), etcd, channel, ..self }
    }

    /// Changes the timeout of all later operations.
    pub fn set_timeout(&mut self, timeout_ns: u64) {
        self.timeout_ns = timeout_ns;
        self.client = connect_as(&self.context, self.number, self.endpoints.clone(), false, timeout_ns);
    }

    /// Runs `operations` until all are done or the chaos phase ends.
    pub async fn run(mut self, operations: Vec<Operation>) {
        let begun_ns = self.context.time.now_ns();
        for operation in operations {
            match operation.at_ns {
                Some(at_ns) => self.context.time.sleep_until(begun_ns + at_ns).await,
                None => self.context.time.sleep(operation.pause_ns).await,
            }
            if self.wants_session && self.session.is_none() {
                self.open_session().await;
            }
            if self.over.load(Ordering::Relaxed) {
                return;
            }
            self.perform(operation.number, &operation.kind).await;
        }
    }

    async fn open_session(&mut self) {
        let ttl = Duration::from_nanos(self.context.scenario.workload.session_ttl_ns);
        while self.session.is_none() && !self.over.load(Ordering::Relaxed) {
            self.session = self.client.session(ttl).await.ok();
            if let Some(session) = &self.session {
                let text = format!("session {} is open", session.id().0);
                self.context.record(Source::Client(self.number), &Event::Note { text: &text });
            }
        }
    }

    /// Runs one operation and returns its outcome.
    pub async fn perform(&mut self, number: u32, kind: &OperationKind) -> Outcome {
        if self.is_short_lived && !self.wants_session {
            let mut endpoints = self.endpoints.clone();
            let count = endpoints.len().max(1);
            endpoints.rotate_left(number as usize % count);
            self.client = connect_as(&self.context, self.number, endpoints, false, self.timeout_ns);
        }
        let source = Source::Client(self.number);
        self.context.record(source, &Event::Invoke { number, operation: &kind.to_string() });
        self.current = number;
        self.etcd.iter().for_each(|etcd| etcd.start_errand(number, self.number));
        let (outcome, detail) = match *kind {
            OperationKind::Get { key } => {
                self.get(number, key..key + 1, KeyRange::Key(key_name(key).into())).await
            }
            OperationKind::Put { key } => self.put(number, key).await,
            OperationKind::Delete { key } => self.delete(number, key).await,
            OperationKind::Cas { key } => self.cas(number, key).await,
            OperationKind::Append { key } => self.append(number, key).await,
            OperationKind::Range => {
                let keys = self.context.scenario.workload.keys;
                self.get(number, 0..keys, KeyRange::Prefix(Bytes::new())).await
            }
            OperationKind::Txn { put, get } => self.txn(number, put, get).await,
            OperationKind::Compact { keep } => self.compact(keep).await,
            OperationKind::Role { role } => self.role(number, role).await,
            OperationKind::Repeat { key } => {
                repeat::perform(&self.context, &self.client, &self.views, number, key).await
            }
            OperationKind::Lease { renewals } => {
                lease::perform(&self.context, &self.client, self.number, number, renewals).await
            }
            OperationKind::GetAt { key, node } => self.get_at(number, key, node).await,
            OperationKind::GetStale { key, node } => self.get_stale(number, key, node).await,
        };
        let name = match outcome {
            Outcome::Ok => "ok",
            Outcome::Fail => "fail",
            Outcome::Info => "info",
        };
        self.context.record(source, &Event::Return { number, outcome: name, detail: &detail });
        outcome
    }

    fn value(&self, number: u32) -> String {
        value_of(number, self.context.scenario.workload.value_bytes)
    }

    async fn operate(&mut self, operation: KvOperation) -> Result<Done, ClientError> {
        if let Some(channel) = self.channel.as_mut().filter(|_| KvChannel::serves(&operation)) {
            return Box::pin(channel.operate(self.current, operation)).await;
        }
        let Some(session) = &self.session else { return self.client.operate(operation).await };
        let result = session.operate(operation).await;
        // An expired session cannot be used again.
        if let Err(ClientError::NotDone(ClientReason::Refused(Refusal::SessionExpired { .. }))) = result {
            self.session = None;
        }
        result
    }

    async fn operate_txn(&mut self, txn: Txn) -> Result<TxnDone, ClientError> {
        let Done { revision, result } = self.operate(KvOperation::Txn(txn)).await?;
        match result {
            OperationResult::Txn { succeeded, results } => Ok(TxnDone { revision, succeeded, results }),
            other => panic!("a transaction was answered with {other:?}"),
        }
    }

    async fn read(&mut self, range: KeyRange) -> Result<RangeResult, ClientError> {
        let found = match &mut self.channel {
            Some(channel) => {
                Box::pin(channel.range(self.current, None, &range, Consistency::Linearizable)).await
            }
            None => self.client.range(now(range.clone()), Consistency::Linearizable).await,
        };
        found.inspect(|found| self.judge_range(range, found))
    }

    /// Shows an answer to the model.
    fn judge(&self, rule: &str, check: impl FnOnce(&Replay) -> Result<(), Difference>) {
        let (number, context) = (self.current, &self.context);
        if let Err(difference) = check(&self.model.now()) {
            let site = Site::on(context.answered(self.number)).time(context.time.now_ns());
            context.invariants.fail(
                difference
                    .of(format_args!("#{number}"))
                    .failure(rule, site)
                    .seen_in([Witness::Operation { number }]),
            );
        }
    }

    fn judge_range(&self, range: KeyRange, found: &RangeResult) {
        self.judge(RANGES, |model| model.check_range(&now(range), found));
    }

    /// Records that operations failed or that their outcome is unknown.
    fn ended_badly(&self, opens: &[Open], error: &ClientError) -> Ended {
        let unknown = matches!(error, ClientError::Unknown(_));
        for open in opens {
            if unknown { self.recorder.info(*open) } else { self.recorder.fail(*open) }
        }
        (if unknown { Outcome::Info } else { Outcome::Fail }, error.to_string())
    }

    /// Reads a range that contains these keys.
    async fn get(&mut self, number: u32, keys: std::ops::Range<u16>, range: KeyRange) -> Ended {
        let names: Vec<String> = keys.clone().map(key_name).collect();
        let opens: Vec<Open> =
            names.iter().map(|key| self.recorder.invoke(number, Request::Get { key })).collect();
        match self.read(range).await {
            Ok(result) => {
                let mut detail = format!("{} keys", result.count);
                for ((key, name), open) in keys.zip(&names).zip(opens) {
                    let pair = result.kvs.iter().find(|pair| pair.key == name.as_bytes());
                    let value = pair.map(|pair| text(&pair.value));
                    self.recorder.ok(open, Answer::Value(value.as_deref()), result.revision, false);
                    if names.len() == 1 {
                        show(value.as_deref()).clone_into(&mut detail);
                    }
                    self.known.insert(key, value);
                }
                (Outcome::Ok, format!("{detail} at revision {}", result.revision))
            }
            Err(error) => self.ended_badly(&opens, &error),
        }
    }

    /// Reads a key on one node. Odd operations bypass the node's port: they ask its consensus for a read index and
    /// then read its state. Even operations use a client that spreads its reads and knows only this node. The history
    /// treats both like any other read.
    async fn get_at(&mut self, number: u32, key: u16, node: u8) -> Ended {
        let name = key_name(key);
        let open = self.recorder.invoke(number, Request::Get { key: &name });
        let timeout_ns = self.context.scenario.workload.timeout_ns;
        let range = KeyRange::Key(Bytes::from(name));
        let read = self.read_at(number, node, range.clone());
        let read = tokio::select! {
            biased;
            read = read => read,
            () = self.context.time.sleep(timeout_ns) => Err("no answer in time".to_owned()),
        };
        match read {
            Ok(result) => {
                self.judge_range(range, &result);
                let value = result.kvs.first().map(|pair| text(&pair.value));
                self.recorder.ok(open, Answer::Value(value.as_deref()), result.revision, false);
                (Outcome::Ok, format!("{} at revision {}", show(value.as_deref()), result.revision))
            }
            Err(reason) => {
                self.recorder.fail(open);
                (Outcome::Fail, reason)
            }
        }
    }

    async fn read_at(&self, number: u32, node: u8, range: KeyRange) -> Result<RangeResult, String> {
        if number.is_multiple_of(2) {
            let client = connect_to(&self.context, self.number, node, true);
            let read = client.range(now(range), Consistency::Linearizable).await;
            return read.map_err(|error| error.to_string());
        }
        let view = (self.views)(node).ok_or_else(|| "the node does not run".to_owned())?;
        view.raft().read_index().await.map_err(|error| error.to_string())?;
        KvView::of(&*view).reader.range(&now(range)).map_err(|error| error.to_string())
    }

    /// This read is not part of the linearizability check. It only has to return the value that the key had at the
    /// returned revision.
    async fn get_stale(&mut self, number: u32, key: u16, node: u8) -> Ended {
        let name = key_name(key);
        let client = connect_to(&self.context, self.number, node, false);
        let range = KeyRange::Key(Bytes::from(name));
        let read = match &mut self.channel {
            Some(channel) => {
                Box::pin(channel.range(number, Some(node), &range, Consistency::Serializable)).await
            }
            None => client.range(now(range.clone()), Consistency::Serializable).await,
        };
        match read {
            Ok(result) => {
                let value = result.kvs.first().map(|pair| text(&pair.value));
                let detail = format!("{} at revision {}", show(value.as_deref()), result.revision);
                self.judge_range(range, &result);
                self.recorder.stale_read();
                (Outcome::Ok, detail)
            }
            Err(error) => (Outcome::Fail, error.to_string()),
        }
    }

    async fn put(&mut self, number: u32, key: u16) -> Ended {
        let (name, value) = (key_name(key), self.value(number));
        let open = self.recorder.invoke(number, Request::Put { key: &name, value: Some(&value) });
        let prev_kv = number.is_multiple_of(4);
        let request = Put { prev_kv, ..put(name.clone(), value.clone()) };
        match self.operate(KvOperation::Put(request)).await {
            Ok(done) => {
                if let (true, OperationResult::Put { prev_kv }) = (prev_kv, &done.result) {
                    self.judge(RANGES, |model| {
                        model.has_revision(done.revision)?;
                        same(prev_kv.as_slice(), model.at(name.as_bytes(), done.revision - 1).as_slice())
                            .map_err(|it| it.of("the previous pair"))
                    });
                }
                self.recorder.ok(open, Answer::Done, done.revision, true);
                self.known.insert(key, Some(value));
                (Outcome::Ok, format!("revision {}", done.revision))
            }
            Err(error) => self.ended_badly(&[open], &error),
        }
    }

    async fn delete(&mut self, number: u32, key: u16) -> Ended {
        let name = key_name(key);
        let open = self.recorder.invoke(number, Request::Delete { key: &name });
        let range = KeyRange::Key(Bytes::from(name));
        match self.operate(KvOperation::DeleteRange(DeleteRange { range, prev_kv: false })).await {
            Ok(Done { revision, result: OperationResult::Deleted { count, .. } }) => {
                self.recorder.ok(open, Answer::Done, revision, count > 0);
                self.known.insert(key, None);
                (Outcome::Ok, format!("{count} removed, revision {revision}"))
            }
            Ok(other) => panic!("a removal was answered with {other:?}"),
            Err(error) => self.ended_badly(&[open], &error),
        }
    }

    async fn cas(&mut self, number: u32, key: u16) -> Ended {
        let (name, value) = (key_name(key), self.value(number));
        let expect = self.known.get(&key).cloned().flatten();
        let request = Request::Cas { key: &*name, expect: expect.as_deref(), value: Some(&*value) };
        let open = self.recorder.invoke(number, request);
        let target = match &expect {
            Some(expect) => CompareTarget::Value(Bytes::from(expect.clone())),
            None => CompareTarget::Version(0),
        };
        let txn = Txn {
            compares: vec![equal(&name, target)],
            success: vec![TxnOperation::Put(put(name, value.clone()))],
            failure: vec![],
        };
        match self.operate_txn(txn).await {
            Ok(TxnDone { revision, succeeded, .. }) => {
                self.recorder.ok(open, Answer::Succeeded(succeeded), revision, succeeded);
                if succeeded {
                    self.known.insert(key, Some(value));
                }
                let expected = show(expect.as_deref()).to_owned();
                (Outcome::Ok, format!("expected {expected}: {succeeded}, revision {revision}"))
            }
            Err(error) => self.ended_badly(&[open], &error),
        }
    }

    /// Reads the value, then writes it if it has not changed. Otherwise starts again.
    async fn append(&mut self, number: u32, key: u16) -> Ended {
        let (name, suffix) = (key_name(key), suffix_of(number));
        let open = self.recorder.invoke(number, Request::Append { key: &name, value: &suffix });
        for _ in 0..APPEND_ATTEMPTS_MAX {
            let before = match self.read(KeyRange::Key(Bytes::from(name.clone()))).await {
                Ok(result) => result.kvs.into_iter().next(),
                Err(error) => {
                    // Nothing was written yet, whatever the outcome of the read.
                    self.recorder.fail(open);
                    return (Outcome::Fail, format!("the read before the write failed: {error}"));
                }
            };
            let (old, mod_revision) = before.map_or((String::new(), 0), |p| (text(&p.value), p.mod_revision));
            let value = old + &suffix;
            let txn = Txn {
                compares: vec![equal(&name, CompareTarget::ModRevision(mod_revision))],
                success: vec![TxnOperation::Put(put(name.clone(), value.clone()))],
                failure: vec![],
            };
            match self.operate_txn(txn).await {
                Ok(TxnDone { revision, succeeded: true, .. }) => {
                    self.recorder.ok(open, Answer::Done, revision, true);
                    self.known.insert(key, Some(value));
                    return (Outcome::Ok, format!("revision {revision}"));
                }
                Ok(_) => {}
                Err(error) => return self.ended_badly(&[open], &error),
            }
        }
        self.recorder.fail(open);
        (Outcome::Fail, "the key was changed during each attempt".to_owned())
    }

    async fn txn(&mut self, number: u32, put_key: u16, get_key: u16) -> Ended {
        let (put_name, get_name, value) = (key_name(put_key), key_name(get_key), self.value(number));
        let write = Request::Put { key: &*put_name, value: Some(&*value) };
        let read = Request::Get { key: &*get_name };
        let opens = [self.recorder.invoke(number, write), self.recorder.invoke(number, read)];
        let range = KeyRange::Key(Bytes::from(get_name));
        let steps =
            vec![TxnOperation::Put(put(put_name, value.clone())), TxnOperation::Range(now(range.clone()))];
        let txn = Txn { compares: vec![], success: steps, failure: vec![] };
        match self.operate_txn(txn).await {
            Ok(TxnDone { revision, results, .. }) => {
                self.recorder.ok(opens[0], Answer::Done, revision, true);
                self.known.insert(put_key, Some(value));
                if let [_, TxnResult::Range(found)] = &results[..] {
                    self.judge_range(range, found);
                    let value = found.kvs.first().map(|pair| text(&pair.value));
                    self.recorder.ok(opens[1], Answer::Value(value.as_deref()), revision, false);
                    self.known.insert(get_key, value);
                }
                (Outcome::Ok, format!("revision {revision}"))
            }
            Err(error) => self.ended_badly(&opens, &error),
        }
    }

    /// Grants a lease that nobody renews.
    pub async fn grant_lease(&self) {
        while self.client.grant_lease(None, LAST_LEASE).await.is_err() {}
    }

    /// Waits until all leases have ended. Nobody renews them any more.
    ///
    /// At cluster version 2, each new leader gives them their full time again. If leaders change all the time, they do
    /// not expire, so the client revokes them.
    pub async fn outlive_leases(&self) {
        let revokes = !self.context.scenario.leaders_can_last();
        loop {
            let committed = self.model.now().end();
            let listed = self.client.leases().await.inspect(|leases| {
                let ids: Vec<_> = leases.iter().map(|lease| lease.get().cast_signed()).collect();
                self.judge(LEASES, |model| model.check_leases(&ids, committed));
            });
            match listed {
                Ok(leases) if leases.is_empty() => return,
                Ok(leases) if revokes => {
                    for lease in leases {
                        // If this fails, the next round repeats it.
                        let _ = self.client.revoke_lease(lease).await;
                    }
                }
                _ => {}
            }
            self.context.time.sleep(LEASES_POLL_NS).await;
        }
    }

    /// This is not part of the history, because it changes no key.
    async fn compact(&mut self, keep: u64) -> Ended {
        let revision = self.model.now().revision().saturating_sub(keep);
        self.change_no_key(KvOperation::Compact { revision }).await
    }

    /// The members must agree on all roles in the end. Nobody has to log in, so roles restrict no client.
    async fn role(&mut self, number: u32, role: u8) -> Ended {
        let name = format!("r{role}");
        let permission = Permission { range: KeyRange::Key(name.clone().into()), access: Access::Read };
        self.change_no_key(KvOperation::Auth(match number % 4 {
            0 => AuthChange::DeleteRole { name },
            1 => AuthChange::GrantPermission { role: name, permission },
            _ => AuthChange::AddRole { name },
        }))
        .await
    }

    async fn change_no_key(&mut self, operation: KvOperation) -> Ended {
        match self.operate(operation).await {
            Ok(Done { revision, result }) => (Outcome::Ok, format!("{result:?} at revision {revision}")),
            Err(error) => {
                let unknown = matches!(error, ClientError::Unknown(_));
                (if unknown { Outcome::Info } else { Outcome::Fail }, error.to_string())
            }
        }
    }
}

/// Connects to the nodes at `endpoints` from the machine of client `number`.
pub fn connect(context: &RunContext, number: u16, endpoints: Vec<String>) -> Client {
    connect_as(context, number, endpoints, false, context.scenario.workload.timeout_ns)
}

/// Creates a client that knows only one node.
fn connect_to(context: &RunContext, number: u16, node: u8, spread_reads: bool) -> Client {
    let endpoints = vec![format!("n{node}:client")];
    connect_as(context, number, endpoints, spread_reads, context.scenario.workload.timeout_ns)
}

/// Creates a client with its own timeout.
pub fn connect_as(
    context: &RunContext,
    number: u16,
    endpoints: Vec<String>,
    spread_reads: bool,
    timeout_ns: u64,
) -> Client {
    let options = ClientOptions { spread_reads, ..ClientOptions::default() };
    connect_with(context, number, endpoints, timeout_ns, (options, Profile::of(context).certificate()))
}

/// Creates a client without a certificate that begins at one node. The token may be empty.
pub fn connect_with_token(context: &RunContext, number: u16, node: u8, token: Bytes) -> Client {
    let options = ClientOptions { token, ..ClientOptions::default() };
    let (endpoints, timeout_ns) = (vec![format!("n{node}:client")], context.scenario.workload.timeout_ns);
    connect_with(context, number, endpoints, timeout_ns, (options, None))
}

/// A client of one node, which waits for its answers even while a race holds its request.
pub(crate) fn connect_patiently(context: &RunContext, node: u8) -> Client {
    let timeout_ns = 30 * crate::simulation::SECOND;
    connect_with(context, 1, vec![format!("n{node}:client")], timeout_ns, (ClientOptions::default(), None))
}

fn connect_with(
    context: &RunContext,
    number: u16,
    endpoints: Vec<String>,
    timeout_ns: u64,
    (options, certificate): (ClientOptions, Option<&'static str>),
) -> Client {
    let host = usize::from(context.scenario.machines()) + usize::from(number) - 1;
    let clock = SimClock::new(context.time.clone(), 0, 0);
    let timeout = Duration::from_nanos(timeout_ns);
    let options = ClientOptions {
        request_timeout: timeout,
        attempt_timeout: timeout / context.scenario.workload.attempts.max(1),
        connect_timeout: timeout / (context.scenario.workload.attempts + 1),
        backoff_min: draw_ms("the clients' backoff_min", 5, &[1, 20]),
        backoff_max: draw_ms("the clients' backoff_max", 100, &[20, 500]),
        idle_max: draw_ms("the clients' idle_max", options.idle_max.as_millis() as u64, &[30, 1_000]),
        session_window_max: draw_size("session_window_max", options.session_window_max, &[1, 2]),
        watch_wait: draw_ms("watch_wait", options.watch_wait.as_millis() as u64, &[40, 300]),
        seed: derive(derive(context.seed, "client"), &number.to_string()),
        ..options
    };
    let net = context.network.of_host(host).with_certificate(certificate);
    match Client::new(Arc::new(clock), Arc::new(net), endpoints, options) {
        Ok(client) => client,
        Err(error) => panic!("no client: {error}"),
    }
}

fn now(range: KeyRange) -> Range {
    Range::of(range)
}

fn put(key: String, value: String) -> Put {
    Put::new(Bytes::from(key), Bytes::from(value))
}

fn equal(key: &str, target: CompareTarget) -> Compare {
    Compare::of(Bytes::copy_from_slice(key.as_bytes()), Relation::Equal, target)
}

fn text(value: &Bytes) -> String {
    String::from_utf8_lossy(value).into_owned()
}

fn show(value: Option<&str>) -> &str {
    value.unwrap_or("nothing")
}

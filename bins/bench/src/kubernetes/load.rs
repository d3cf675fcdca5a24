//! What Kubernetes' API servers send to their store. Each member has one API server, with a connection for each kind of object.
//!
//! Every write is a transaction that compares the revision of its key. Every API server watches every kind, with previous
//! values. One of them lists all pods, and compacts.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use etcd::proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use etcd::proto::etcdserverpb::lease_client::LeaseClient;
use etcd::proto::etcdserverpb::request_op::Request as Step;
use etcd::proto::etcdserverpb::watch_client::WatchClient;
use etcd::proto::etcdserverpb::{self as pb, response_op, watch_request};
use raft::clock::{self, Clock, Monotonic, RealClock};
use raft::core::SplitMix64;
use tokio::task::JoinSet;
use tonic::codegen::tokio_stream::{self, StreamExt};
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};

use super::objects::{Kind, REGISTRY, Values, bytes_per_node};
use super::store::{FOREIGN, ROOT, Store};
use crate::grpc::describe;
use crate::histogram::Histogram;
use crate::login::Login;
use crate::{BenchArgs, FAILURE_PAUSE, grpc};
use crate::{Failure, failure};

/// The timeout of a request. The compaction of a large store takes minutes.
pub(super) const TIMEOUT: Duration = Duration::from_secs(600);
/// How long a write is repeated while the store is being filled.
const FILL_PATIENCE: Duration = Duration::from_secs(60);
/// The pods in a page of a list, as a starting API server asks for them.
const PAGE_PODS: i64 = 10_000;
/// Events outlive every run.
const EVENT_TTL_SECONDS: i64 = 2 * 86_400;

/// The requests since the store was filled.
pub(super) struct Results {
    pub(super) writes: Histogram,
    pub(super) gets: Histogram,
    pub(super) lists: Histogram,
    /// The events that all watches together have reported.
    pub(super) events: u64,
    pub(super) errors: u64,
    pub(super) last_error: Option<String>,
}

/// What the API servers know about an object.
#[derive(Clone, Default)]
struct Object {
    /// 0 if it does not exist.
    revision: Cell<i64>,
    is_being_written: Cell<bool>,
}

/// All API servers.
pub(super) struct Load {
    args: Rc<BenchArgs>,
    values: Values,
    /// The prefix of all keys.
    root: &'static str,
    login: Rc<Login>,
    /// The connection for compactions.
    store: Store,
    /// The size of the values of all objects.
    pub(super) object_bytes: u64,
    /// The lease of all events, once it is granted.
    pub(super) lease: Cell<Option<i64>>,
    /// By member and kind.
    channels: Vec<Vec<Channel>>,
    /// By kind and number. Events are never written again, so they are not here.
    objects: [Vec<Object>; 4],
    random: RefCell<SplitMix64>,
    /// The newest acknowledged revision.
    pub(super) revision: Cell<i64>,
    /// The size of all acknowledged values.
    pub(super) bytes: Cell<u64>,
    pub(super) results: RefCell<Results>,
    /// Whether another client has written a key.
    pub(super) is_shared: Cell<bool>,
    /// The revision of the last compaction.
    compacted: Cell<i64>,
}

impl Load {
    /// The load of a Kubernetes cluster with this many nodes. There must be an endpoint.
    pub(super) fn new(
        args: &Rc<BenchArgs>,
        nodes: u64,
        endpoints: &[String],
        login: Rc<Login>,
    ) -> Result<Rc<Self>, Failure> {
        let connect = |endpoint: &String| {
            Kind::ALL.iter().map(|_| grpc::channel(&*args.host, endpoint, TIMEOUT)).collect()
        };
        let (writes, gets, lists) = (Histogram::new(), Histogram::new(), Histogram::new());
        Ok(Rc::new(Self {
            args: Rc::clone(args),
            values: Values::new(args.value_size, args.random_values),
            root: if args.needs_cluster() { ROOT } else { REGISTRY },
            store: Store::new(&*args.host, &login, &endpoints[0], TIMEOUT)?,
            login,
            object_bytes: nodes * bytes_per_node(args.value_size),
            lease: Cell::new(None),
            channels: endpoints.iter().map(connect).collect::<Result<_, Failure>>()?,
            objects: Kind::ALL.map(|kind| vec![Object::default(); (nodes * kind.per_node()) as usize]),
            random: RefCell::new(SplitMix64::new(args.seed)),
            revision: Cell::new(0),
            bytes: Cell::new(0),
            is_shared: Cell::new(false),
            compacted: Cell::new(0),
            results: RefCell::new(Results { writes, gets, lists, events: 0, errors: 0, last_error: None }),
        }))
    }

    /// The connection of a client. The clients are spread over the API servers.
    fn channel(&self, client: usize, kind: Kind) -> &Channel {
        &self.channels[client % self.channels.len()][kind as usize]
    }

    fn below(&self, bound: u64) -> u64 {
        self.random.borrow_mut().below(bound)
    }

    fn count(&self, kind: Kind) -> u64 {
        self.objects[kind as usize].len() as u64
    }

    fn failed(&self, what: &str, status: &Status) {
        let mut results = self.results.borrow_mut();
        results.errors += 1;
        results.last_error = Some(format!("{what}: {}", describe(status)));
    }

    /// Runs a task for each client, until all have ended or one fails.
    async fn on_all_clients<F: Future<Output = Result<(), Failure>> + 'static>(
        self: &Rc<Self>,
        task: impl Fn(Rc<Self>, usize) -> F,
    ) -> Result<(), Failure> {
        let mut clients = JoinSet::new();
        for client in 0..self.args.clients as usize {
            clients.spawn_local(task(Rc::clone(self), client));
        }
        while let Some(ended) = clients.join_next().await {
            ended.map_err(|e| failure("run a client", &e))??;
        }
        Ok(())
    }

    /// Creates, updates or deletes an object. After a conflict, which follows a lost response, it tries again.
    async fn write(&self, client: usize, kind: Kind, number: u64, change: Change) -> Result<(), Status> {
        let (key, new) = (kind.key(self.root, number), Object::default());
        let known = &self.objects[kind as usize].get(number as usize).unwrap_or(&new).revision;
        let send = async |channel: &Channel, txn| grpc::kv(channel).txn(txn).await;
        let only = |step| vec![pb::RequestOp { request: Some(step) }];
        loop {
            let (step, bytes) = match change {
                Change::Delete if known.get() != 0 => (
                    Step::RequestDeleteRange(pb::DeleteRangeRequest {
                        key: key.clone(),
                        ..Default::default()
                    }),
                    None,
                ),
                _ => {
                    let value = self.values.of(kind, number, &mut self.random.borrow_mut());
                    let (bytes, lease) =
                        (value.len(), if let Change::Put { lease } = change { lease } else { 0 });
                    (
                        Step::RequestPut(pb::PutRequest {
                            key: key.clone(),
                            value,
                            lease,
                            ..Default::default()
                        }),
                        Some(bytes),
                    )
                }
            };
            let compare = vec![pb::Compare {
                key: key.clone(),
                target: CompareTarget::Mod.into(),
                target_union: Some(TargetUnion::ModRevision(known.get())),
                ..Default::default()
            }];
            let read = Step::RequestRange(pb::RangeRequest { key: key.clone(), ..Default::default() });
            let txn = pb::TxnRequest { compare, success: only(step), failure: only(read) };
            let response = self.login.call(self.channel(client, kind), txn, send).await?;
            if response.succeeded {
                let revision = response.header.map_or(0, |header| header.revision);
                known.set(if bytes.is_some() { revision } else { 0 });
                self.revision.set(self.revision.get().max(revision));
                self.bytes.set(self.bytes.get() + bytes.unwrap_or(0) as u64);
                return Ok(());
            }
            let actual = match response.responses.first().and_then(|step| step.response.as_ref()) {
                Some(response_op::Response::ResponseRange(range)) => range.kvs.first(),
                _ => None,
            };
            let actual = actual.map_or(0, |pair| pair.mod_revision);
            if known.replace(actual) == actual {
                return Err(Status::data_loss("a comparison failed although the key has that revision"));
            }
        }
    }

    /// Writes an object while the store is being filled.
    async fn write_patiently(&self, client: usize, kind: Kind, number: u64) -> Result<(), Failure> {
        let deadline = RealClock.now() + FILL_PATIENCE;
        while let Err(status) = self.write(client, kind, number, Change::Put { lease: 0 }).await {
            if RealClock.now() > deadline || is_permanent(&status) {
                return Err(failure("write an object", &describe(&status)));
            }
            clock::sleep(&RealClock, FAILURE_PAUSE).await;
        }
        Ok(())
    }

    /// Creates all leases, pods and nodes.
    pub(super) async fn fill(self: &Rc<Self>) -> Result<(), Failure> {
        self.on_all_clients(|load, client| async move {
            for kind in Kind::ALL {
                for number in (client as u64..load.count(kind)).step_by(load.args.clients as usize) {
                    load.write_patiently(client, kind, number).await?;
                }
            }
            Ok(())
        })
        .await
    }

    /// Updates random pods until all values so far have this size.
    pub(super) async fn update_until(self: &Rc<Self>, bytes: u64) -> Result<(), Failure> {
        self.on_all_clients(|load, client| async move {
            while load.bytes.get() < bytes {
                // With few pods, the other clients are enough.
                let Some((number, object)) = load.claim(Kind::Pod) else { break };
                load.write_patiently(client, Kind::Pod, number).await?;
                object.is_being_written.set(false);
            }
            Ok(())
        })
        .await
    }

    /// Picks a random object that no other client is writing, and marks it.
    fn claim(&self, kind: Kind) -> Option<(u64, &Object)> {
        let count = self.count(kind);
        let first = self.below(count.max(1));
        let mut objects =
            (first..count).chain(0..first).map(|it| (it, &self.objects[kind as usize][it as usize]));
        objects.find(|(_, object)| !object.is_being_written.replace(true))
    }

    /// Writes as a running cluster does, until `end`. With a rate, latency counts from the planned start of a write, so that a
    /// stall counts for all writes that it delays.
    pub(super) async fn churn(
        self: &Rc<Self>,
        rate: Option<u32>,
        end: &Rc<Cell<Monotonic>>,
    ) -> Result<(), Failure> {
        let grant = pb::LeaseGrantRequest { ttl: EVENT_TTL_SECONDS, ..Default::default() };
        let send =
            async |channel: &Channel, grant| LeaseClient::new(channel.clone()).lease_grant(grant).await;
        let lease = self.login.call(self.channel(0, Kind::Event), grant, send).await;
        let lease = lease.map_err(|status| failure("grant a lease", &describe(&status)))?.id;
        self.lease.set(Some(lease));
        let (begun, turns) = (RealClock.now(), Rc::new(Cell::new(0)));
        self.on_all_clients(|load, client| {
            let (end, turns) = (Rc::clone(end), Rc::clone(&turns));
            async move {
                loop {
                    let turn = turns.replace(turns.get() + 1);
                    let planned = rate.map(|rate| begun + Duration::from_secs(turn) / rate);
                    let start = planned.unwrap_or_else(|| RealClock.now());
                    if start.max(RealClock.now()) >= end.get() {
                        return Ok(());
                    }
                    if start > RealClock.now() {
                        RealClock.sleep_until(start).await;
                    }
                    load.take_turn(client, (turn, lease), start).await;
                }
            }
        })
        .await
    }

    /// Of the writes, 47 % are to leases, 28 % to pods, 2 % to nodes and 23 % to new events. A seventh of those to pods delete.
    /// Every fifth write is followed by the read of a pod.
    async fn take_turn(&self, client: usize, (turn, lease): (u64, i64), start: Monotonic) {
        let (kind, change) = match self.below(100) {
            0..47 => (Kind::Lease, Change::Put { lease: 0 }),
            47..71 => (Kind::Pod, Change::Put { lease: 0 }),
            71..75 => (Kind::Pod, Change::Delete),
            75..77 => (Kind::Node, Change::Put { lease: 0 }),
            _ => (Kind::Event, Change::Put { lease }),
        };
        let written = match self.claim(kind) {
            Some((number, object)) => {
                let written = self.write(client, kind, number, change).await;
                object.is_being_written.set(false);
                written
            }
            None => self.write(client, Kind::Event, turn, Change::Put { lease }).await,
        };
        if let Err(status) = written {
            self.failed("a write", &status);
            return clock::sleep(&RealClock, FAILURE_PAUSE).await;
        }
        self.results.borrow_mut().writes.add(RealClock.now().since(start));
        if turn.is_multiple_of(5) {
            let (key, start) = (Kind::Pod.key(self.root, self.below(self.count(Kind::Pod))), RealClock.now());
            match self.read_pods(client, pb::RangeRequest { key, ..Default::default() }).await {
                Ok(_) => self.results.borrow_mut().gets.add(RealClock.now().since(start)),
                Err(status) => self.failed("a read", &status),
            }
        }
    }

    /// Starts the watches of all API servers.
    pub(super) fn start_watches(self: &Rc<Self>) -> JoinSet<()> {
        let (mut tasks, from) = (JoinSet::new(), self.revision.get() + 1);
        for (member, kind) in (0..self.channels.len()).flat_map(|member| Kind::ALL.map(|kind| (member, kind)))
        {
            let load = Rc::clone(self);
            tasks.spawn_local(async move {
                let ended = load.watch(member, kind, from).await;
                load.failed("a watch", &ended.err().unwrap_or_else(|| Status::aborted("the stream ended")));
            });
        }
        tasks
    }

    /// Compacts at intervals, up to the revision of the previous time. Ends only if another client has written keys, whose history
    /// must stay.
    pub(super) async fn keep_compacting(&self) -> Failure {
        loop {
            let revision = self.revision.get();
            clock::sleep(&RealClock, self.args.compact_every).await;
            let foreign_keys =
                if self.args.needs_cluster() { self.store.foreign_keys().await } else { Ok(0) };
            match foreign_keys.map(|keys| keys + i64::from(self.is_shared.get())) {
                Ok(0) if revision > self.compacted.get() => {
                    self.compacted.set(revision);
                    self.compact(revision, false).await.unwrap_or_else(|it| self.failed("a compaction", &it));
                }
                Ok(0) => {}
                Ok(_) => return Failure::NotDone("stopped, because the store is in use".to_owned()),
                Err(status) => self.failed("a compaction", &status),
            }
        }
    }

    /// See [`Store::compact`].
    pub(super) async fn compact(&self, revision: i64, physical: bool) -> Result<(), Status> {
        self.store.compact(revision, physical).await
    }

    /// Watches the keys of other clients on every member. Counting them misses those that are deleted at once, such as locks.
    pub(super) fn watch_foreign_keys(self: &Rc<Self>, from: i64) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        for (member, (key, range_end)) in
            (0..self.channels.len()).flat_map(|member| FOREIGN.map(|range| (member, range)))
        {
            let load = Rc::clone(self);
            tasks.spawn_local(async move {
                let (key, range_end) = (key.into(), range_end.into());
                let mut create =
                    pb::WatchCreateRequest { key, range_end, start_revision: from, ..Default::default() };
                loop {
                    if let Ok(mut responses) =
                        load.open_watch(&load.channels[member][0], create.clone()).await
                    {
                        while let Ok(Some(response)) = responses.message().await {
                            load.is_shared.set(load.is_shared.get() || !response.events.is_empty());
                            if response.canceled {
                                create.start_revision = create.start_revision.max(response.compact_revision);
                                break;
                            }
                        }
                    }
                    create.start_revision = create.start_revision.max(load.compacted.get());
                    clock::sleep(&RealClock, FAILURE_PAUSE).await;
                }
            });
        }
        tasks
    }

    async fn open_watch(
        &self,
        channel: &Channel,
        create: pb::WatchCreateRequest,
    ) -> Result<Streaming<pb::WatchResponse>, Status> {
        let request =
            pb::WatchRequest { request_union: Some(watch_request::RequestUnion::CreateRequest(create)) };
        let send = async |channel: &Channel, request: Request<pb::WatchRequest>| {
            let requests = request.map(|first| tokio_stream::once(first).chain(tokio_stream::pending()));
            let mut client = WatchClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
            let mut responses = client.watch(requests).await?;
            // The first response has no events. etcd reports an expired token there, and not as a status.
            responses.get_mut().message().await?.as_ref().map_or(Ok(()), check_not_cancelled)?;
            Ok(responses)
        };
        self.login.call(channel, request, send).await
    }

    async fn watch(&self, member: usize, kind: Kind, start_revision: i64) -> Result<(), Status> {
        let (key, range_end) = kind.bounds(self.root);
        let create =
            pb::WatchCreateRequest { key, range_end, start_revision, prev_kv: true, ..Default::default() };
        let mut responses = self.open_watch(self.channel(member, kind), create).await?;
        let mut last = 0;
        while let Some(response) = responses.message().await? {
            check_not_cancelled(&response)?;
            for pair in response.events.iter().filter_map(|event| event.kv.as_ref()) {
                if std::mem::replace(&mut last, pair.mod_revision) >= pair.mod_revision {
                    return Err(Status::data_loss("an event came twice or out of order"));
                }
                self.results.borrow_mut().events += 1;
            }
        }
        Ok(())
    }

    /// How many events of acknowledged writes the API servers have not got yet.
    pub(super) fn events_missing(&self) -> u64 {
        let results = self.results.borrow();
        (results.writes.count() * self.channels.len() as u64).saturating_sub(results.events)
    }

    async fn read_pods(&self, client: usize, request: pb::RangeRequest) -> Result<pb::RangeResponse, Status> {
        let send = async |channel: &Channel, request| grpc::kv(channel).range(request).await;
        self.login.call(self.channel(client, Kind::Pod), request, send).await
    }

    /// Lists all pods after each pause, until `end`.
    pub(super) async fn keep_listing(&self, pause: Duration, end: Monotonic) {
        while RealClock.now() + pause < end {
            clock::sleep(&RealClock, pause).await;
            let start = RealClock.now();
            match self.list().await {
                Ok(()) => self.results.borrow_mut().lists.add(RealClock.now().since(start)),
                Err(status) => self.failed("a list", &status),
            }
        }
    }

    /// Reads all pods in pages of one revision.
    async fn list(&self) -> Result<(), Status> {
        let (key, range_end) = Kind::Pod.bounds(self.root);
        let mut request = pb::RangeRequest { key, range_end, limit: PAGE_PODS, ..Default::default() };
        let mut left = None;
        loop {
            let page = self.read_pods(0, request.clone()).await?;
            if left.is_some_and(|left| left != page.count)
                || (!page.more && page.count != page.kvs.len() as i64)
            {
                return Err(Status::data_loss("the pages do not add up to their count"));
            }
            if left.replace(page.count - page.kvs.len() as i64).is_none() {
                request.revision = page.header.map_or(0, |header| header.revision);
            }
            let Some(last) = page.kvs.last().filter(|_| page.more) else { return Ok(()) };
            request.key = [&last.key[..], b"\0"].concat().into();
        }
    }
}

fn check_not_cancelled(response: &pb::WatchResponse) -> Result<(), Status> {
    let pb::WatchResponse { canceled, cancel_reason, compact_revision, .. } = response;
    if !canceled {
        return Ok(());
    }
    let code =
        if cancel_reason.contains("invalid auth token") { Code::Unauthenticated } else { Code::Aborted };
    Err(Status::new(code, format!("cancelled at compaction {compact_revision} {cancel_reason}")))
}

/// Whether a write would fail in the same way again.
fn is_permanent(status: &Status) -> bool {
    matches!(status.code(), Code::PermissionDenied | Code::InvalidArgument)
        || status.message().contains("database space exceeded")
}

/// A write to an object.
#[derive(Clone, Copy)]
enum Change {
    /// The lease is 0 for none.
    Put { lease: i64 },
    /// Creates the object if it does not exist, so that the number of objects stays about the same.
    Delete,
}

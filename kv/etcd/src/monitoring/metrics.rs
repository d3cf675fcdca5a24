//! Metrics in Prometheus' text format, with etcd's names where the meaning is the same.
//!
//! Almost all values are read when they are asked for. Only requests, writes to the log and the traffic between members
//! are counted when they happen.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::{Arc, LazyLock, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Response, header};
use http_body::{Frame, SizeHint};
use http_body_util::{BodyExt, Full};
use kv::internal::health::{Ability, Health};
use kv::internal::own_health;
use kv::server::memory::Memory;
use kv::server::usage::Totals;
use kv::server::{Api, Concern, ConcernKind, Counts, ValueDamage};
use kv::version::ClusterVersion;
use kv::wire::NodeReport;
use prometheus::process_collector::ProcessCollector;
use prometheus::proto::{Counter, Gauge, LabelPair, Metric, MetricFamily, MetricType};
use prometheus::{
    Encoder, Histogram, HistogramOpts, HistogramTimer, HistogramVec, IntCounter, IntCounterVec, IntGauge,
    Opts, PullingGauge, Registry, TextEncoder, exponential_buckets,
};
use prost_reflect::{DescriptorPool, MethodDescriptor};
use raft::core::NodeId;
use raft::disk::written;
use raft::transport::PeerEvent;
use tonic::body::Body;
use tonic::{Code, Status};

use super::peers::{Peers, show_ids};
use super::threads::ThreadCollector;
use crate::ETCD_VERSION;
use crate::messages::header::member_id;
use crate::proto::raftkvpb::FollowReport;
use crate::services::upgrade::commit;
use etcd_proto::DESCRIPTORS;

/// The paths of all methods, and their `grpc_type`. Clients can send others, which must not become labels: each label stays in memory.
static METHODS: LazyLock<BTreeMap<String, &'static str>> = LazyLock::new(|| {
    let services = DescriptorPool::decode(DESCRIPTORS).unwrap_or_default();
    let methods = services.services().flat_map(|service| service.methods().collect::<Vec<_>>());
    let kind = |method: &MethodDescriptor| match (method.is_client_streaming(), method.is_server_streaming())
    {
        (false, false) => "unary",
        (false, true) => "server_stream",
        (true, false) => "client_stream",
        (true, true) => "bidi_stream",
    };
    methods.map(|it| (format!("/{}/{}", it.parent_service().full_name(), it.name()), kind(&it))).collect()
});

/// Unary calls that wait for other clients. They are not timed, because etcd's alert `etcdGRPCRequestsSlow` reads all unary series.
const WAITING: [&str; 2] = ["/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign"];

/// The metrics of a server. Clones share them.
#[derive(Clone)]
pub struct Metrics {
    registry: Registry,
    /// By path.
    methods: Arc<BTreeMap<&'static str, Arc<Method>>>,
    /// For all paths without a method.
    unknown: Arc<Method>,
    received_bytes: IntCounter,
    sent_bytes: IntCounter,
    watch_streams: IntGauge,
    log_writes: Histogram,
    peers: Peers,
}

impl Default for Metrics {
    fn default() -> Self {
        match Self::new() {
            Ok(metrics) => metrics,
            Err(error) => panic!("a metric has a wrong name, or one that is taken: {error}"),
        }
    }
}

/// One metric without labels.
fn family(name: &str, help: &str, kind: MetricType, value: f64) -> MetricFamily {
    let mut metric = Metric::default();
    if kind == MetricType::COUNTER {
        let mut counter = Counter::default();
        counter.set_value(value);
        metric.set_counter(counter);
    } else {
        let mut gauge = Gauge::default();
        gauge.set_value(value);
        metric.set_gauge(gauge);
    }
    let mut family = MetricFamily::default();
    family.set_name(name.to_owned());
    family.set_help(help.to_owned());
    family.set_field_type(kind);
    family.set_metric(vec![metric]);
    family
}

/// A metric that is always 1. Its label holds the information.
fn label(name: &str, help: &str, label: &str, value: &str) -> MetricFamily {
    let mut family = family(name, help, MetricType::GAUGE, 1.0);
    for metric in family.mut_metric() {
        metric.set_label(vec![pair(label, value)]);
    }
    family
}

fn pair(label: &str, value: &str) -> LabelPair {
    let mut pair = LabelPair::default();
    pair.set_name(label.to_owned());
    pair.set_value(value.to_owned());
    pair
}

/// The metrics from a node's status report.
fn of_node(report: &NodeReport, counts: Counts, quota: u64) -> Vec<MetricFamily> {
    let is = |holds: bool| f64::from(u8::from(holds));
    let number = |number: u64| number as f64;
    let disk = report.disk_bytes.unwrap_or_default();
    let gauges = [
        ("etcd_server_has_leader", "Whether a leader exists.", is(report.leader.is_some())),
        ("etcd_server_is_leader", "Whether this member is the leader.", is(report.leader == Some(report.id))),
        (
            "etcd_server_is_learner",
            "Whether this member is a learner.",
            is(report.learners.contains(&report.id)),
        ),
        (
            "etcd_server_proposals_committed_total",
            "The index of the last committed entry.",
            number(report.commit),
        ),
        (
            "etcd_server_proposals_applied_total",
            "The index of the last applied entry.",
            number(report.applied),
        ),
        (
            "etcd_server_proposals_pending",
            "The number of commands that wait for their outcome.",
            number(counts.pending),
        ),
        (
            "etcd_server_quota_backend_bytes",
            "The size of the data at which this disk is too full for writes.",
            number(quota),
        ),
        ("etcd_mvcc_db_total_size_in_bytes", "The size of all data on disk.", number(disk)),
        ("etcd_mvcc_db_total_size_in_use_in_bytes", "The size of all data on disk.", number(disk)),
        ("etcd_debugging_mvcc_current_revision", "The newest revision.", number(report.revision)),
        ("etcd_debugging_mvcc_compact_revision", "The oldest readable revision.", number(report.compacted)),
    ];
    let counters = [
        (
            "etcd_server_leader_changes_seen_total",
            "The number of leader changes seen.",
            number(counts.leader_changes),
        ),
        ("etcd_server_proposals_failed_total", "The number of commands that failed.", number(counts.failed)),
    ];
    let gauges = gauges.map(|(name, help, value)| family(name, help, MetricType::GAUGE, value));
    let counters = counters.map(|(name, help, value)| family(name, help, MetricType::COUNTER, value));
    gauges.into_iter().chain(counters).collect()
}

fn of_damage(damage: ValueDamage) -> [MetricFamily; 3] {
    [
        ("raftkv_damaged_values", "The number of damaged values that are not repaired yet.", damage.damaged),
        ("raftkv_lost_values", "The number of values of which no member has a copy.", damage.lost),
        ("raftkv_apply_blocked", "Whether an entry waits for a damaged value.", damage.is_blocked.into()),
    ]
    .map(|(name, help, value)| family(name, help, MetricType::GAUGE, value as f64))
}

/// A gauge with one value for each value of a label.
fn gauges<'a>(
    name: &str,
    help: &str,
    by: &str,
    values: impl Iterator<Item = (&'a str, u64)>,
) -> MetricFamily {
    let one = |(kind, value): (&str, u64)| {
        let mut metrics = label(name, help, by, kind).take_metric();
        let mut gauge = Gauge::default();
        gauge.set_value(value as f64);
        metrics.iter_mut().for_each(|metric| metric.set_gauge(gauge.clone()));
        metrics
    };
    let mut all = family(name, help, MetricType::GAUGE, 0.0);
    all.set_metric(values.flat_map(one).collect());
    all
}

fn of_disk() -> MetricFamily {
    let (name, help) =
        ("raftkv_disk_written_bytes_total", "The bytes written to the data directory, by cause.");
    let one = |(cause, bytes): (&str, u64)| {
        let mut metrics = family(name, help, MetricType::COUNTER, bytes as f64).take_metric();
        metrics.iter_mut().for_each(|metric| metric.set_label(vec![pair("cause", cause)]));
        metrics
    };
    let mut all = family(name, help, MetricType::COUNTER, 0.0);
    all.set_metric(written::by_cause().flat_map(one).collect());
    all
}

fn of_health(health: &Health) -> MetricFamily {
    let help =
        "Whether this member can vote, store writes, serve clients and lead: vote, store, serve, lead.";
    let values = Ability::NAMED.into_iter().map(|(ability, name)| (name, health.can(ability).into()));
    gauges("raftkv_member_can", help, "ability", values)
}

fn of_concerns(concerns: &[Concern]) -> MetricFamily {
    let help =
        "What needs a person: second_cluster, empty_member, list_differs, data_set_aside, backups_failing.";
    let count = |kind: &ConcernKind| concerns.iter().filter(|concern| concern.kind == *kind).count() as u64;
    gauges("raftkv_concerns", help, "kind", ConcernKind::ALL.iter().map(|kind| (kind.name(), count(kind))))
}

fn of_following(report: &FollowReport) -> [MetricFamily; 6] {
    let (contact, hashes) = (report.contact.unwrap_or_default(), report.hashes);
    let seconds = |age_ms: Option<u64>| age_ms.map_or(-1.0, |age_ms| age_ms as f64 / 1e3);
    [
        (
            "raftkv_takes_writes",
            "Whether this cluster takes writes, and not its source or its standby.",
            f64::from(u8::from(report.takes_writes)),
        ),
        (
            "raftkv_source_lag_revisions",
            "By how many revisions the side that takes no writes is behind.",
            contact.lag as f64,
        ),
        (
            "raftkv_source_contact_age_seconds",
            "The time since the source has answered; -1 if it has not.",
            seconds(report.contact.map(|it| it.age_ms)),
        ),
        (
            "raftkv_source_hash_age_seconds",
            "The time since the hashes of both sides were compared; -1 if they were not.",
            seconds(hashes.map(|it| it.age_ms)),
        ),
        (
            "raftkv_source_hash_differs",
            "Whether the hashes differed then.",
            f64::from(u8::from(hashes.is_some_and(|it| !it.equal))),
        ),
        (
            "raftkv_source_problems",
            "The number of problems with the source that `raftkv status` lists.",
            report.problems.len() as f64,
        ),
    ]
    .map(|(name, help, value)| family(name, help, MetricType::GAUGE, value))
}

fn of_memory(memory: &Memory) -> [MetricFamily; 3] {
    let used = memory.pools().map(|(pool, used, _)| (pool.name(), used));
    let sizes = memory.pools().map(|(pool, _, size)| (pool.name(), size));
    let waiting = "The number of answers that wait for memory.";
    [
        gauges("raftkv_memory_used_bytes", "The memory that clients hold in each pool.", "pool", used),
        gauges("raftkv_memory_pool_bytes", "The size of each pool.", "pool", sizes),
        family("raftkv_memory_waiting", waiting, MetricType::GAUGE, memory.waiting() as f64),
    ]
}

/// The metrics about keys, watches and slow requests.
fn of_totals(totals: &Totals) -> impl Iterator<Item = MetricFamily> {
    let gauges = [
        ("etcd_debugging_mvcc_keys_total", "The number of keys.", totals.keys),
        ("etcd_debugging_mvcc_watcher_total", "The number of watchers.", totals.watchers),
        (
            "raftkv_damaged_value_files",
            "The number of value files that are not repaired yet.",
            totals.damaged_value_files,
        ),
    ];
    let counters = [
        ("etcd_mvcc_range_total", "The number of ranges that this member has read.", totals.ranges),
        ("etcd_mvcc_put_total", "The number of puts that this member has applied.", totals.puts),
        ("etcd_mvcc_delete_total", "The number of deletes that this member has applied.", totals.deletes),
        (
            "etcd_mvcc_txn_total",
            "The number of transactions that this member has applied or read.",
            totals.txns,
        ),
        ("etcd_debugging_mvcc_events_total", "The number of events sent to watchers.", totals.events),
        (
            "etcd_server_slow_apply_total",
            "The number of requests that were slow to apply or to read.",
            totals.slow_applies,
        ),
        ("raftkv_slow_requests_total", "The number of slow requests, logged or not.", totals.slow_requests),
        ("raftkv_damaged_values_total", "The number of damaged values found.", totals.damaged_values),
    ];
    let of = |kind| move |(name, help, value): (&str, &str, u64)| family(name, help, kind, value as f64);
    gauges.map(of(MetricType::GAUGE)).into_iter().chain(counters.map(of(MetricType::COUNTER)))
}

impl Metrics {
    fn new() -> prometheus::Result<Self> {
        let registry = Registry::new();
        let labels = ["grpc_method", "grpc_service", "grpc_type"];
        let started = Opts::new("grpc_server_started_total", "Total number of RPCs started on the server.");
        let started = IntCounterVec::new(started, &labels)?;
        let handled = Opts::new(
            "grpc_server_handled_total",
            "Total number of RPCs completed on the server, regardless of success or failure.",
        );
        let handled =
            IntCounterVec::new(handled, &["grpc_code", "grpc_method", "grpc_service", "grpc_type"])?;
        let handling = HistogramOpts::new(
            "grpc_server_handling_seconds",
            "The time until the response of an RPC has ended, in seconds.",
        );
        let handling = HistogramVec::new(handling, &labels)?;
        let received_bytes = IntCounter::new(
            "etcd_network_client_grpc_received_bytes_total",
            "The total number of bytes received from grpc clients.",
        )?;
        let sent_bytes = IntCounter::new(
            "etcd_network_client_grpc_sent_bytes_total",
            "The total number of bytes sent to grpc clients.",
        )?;
        let watch_streams =
            IntGauge::new("etcd_debugging_mvcc_watch_stream_total", "The number of watch streams.")?;
        let log_writes = HistogramOpts::new(
            "etcd_disk_wal_fsync_duration_seconds",
            "The time until new entries are durable in the log, in seconds.",
        );
        // The buckets of etcd: 1 ms to 8 s.
        let log_writes = log_writes.buckets(exponential_buckets(0.001, 2.0, 14)?);
        let log_writes = Histogram::with_opts(log_writes)?;
        let method = |path, kind| Arc::new(Method::new(path, kind, &started, &handled, &handling));
        let methods = METHODS.iter().map(|(path, kind)| (path.as_str(), method(path, kind))).collect();
        let unknown = method("/unknown/unknown", "unary");
        registry.register(Box::new(started.clone()))?;
        registry.register(Box::new(handled.clone()))?;
        registry.register(Box::new(handling.clone()))?;
        registry.register(Box::new(received_bytes.clone()))?;
        registry.register(Box::new(sent_bytes.clone()))?;
        registry.register(Box::new(watch_streams.clone()))?;
        registry.register(Box::new(log_writes.clone()))?;
        registry.register(Box::new(ProcessCollector::for_self()))?;
        registry.register(Box::new(ThreadCollector::new()?))?;
        let peers = Peers::new(&registry)?;
        Ok(Self {
            registry,
            methods: Arc::new(methods),
            unknown,
            received_bytes,
            sent_bytes,
            watch_streams,
            log_writes,
            peers,
        })
    }

    /// Adds a gauge that is read whenever the metrics are asked for.
    ///
    /// # Panics
    /// If the name is invalid or taken.
    pub fn add_gauge(&self, name: &str, help: &str, read: impl Fn() -> f64 + Send + Sync + 'static) {
        let added =
            PullingGauge::new(name, help, Box::new(read)).and_then(|it| self.registry.register(Box::new(it)));
        added.unwrap_or_else(|error| panic!("cannot add the metric {name}: {error}"));
    }

    /// Adds a counter, and returns the function that increments it.
    ///
    /// # Panics
    /// If the name is invalid or taken.
    pub fn add_counter(&self, name: &str, help: &str) -> impl Fn() + Send + Sync + use<> {
        let added = IntCounter::new(name, help)
            .and_then(|it| self.registry.register(Box::new(it.clone())).map(|()| it));
        let counter = added.unwrap_or_else(|error| panic!("cannot add the metric {name}: {error}"));
        move || counter.inc()
    }

    /// Records how long it took to write entries to the log and to sync them.
    pub fn log_written(&self, took: Duration) {
        self.log_writes.observe(took.as_secs_f64());
    }

    /// Records what has happened between this member and another one.
    pub fn peer(&self, peer: NodeId, event: PeerEvent) {
        self.peers.record(peer, event);
    }

    /// Counts the bytes of a gRPC request while it arrives.
    pub(crate) fn receive<B: http_body::Body<Data = Bytes>>(
        &self,
        body: B,
    ) -> impl http_body::Body<Data = Bytes, Error = B::Error> + use<B> {
        let received = self.received_bytes.clone();
        body.map_frame(move |frame| {
            received.inc_by(frame.data_ref().map_or(0, Bytes::len) as u64);
            frame
        })
    }

    /// All metrics as text.
    pub(crate) async fn text(&self, api: &Api) -> Vec<u8> {
        let report = api.monitor().status().await;
        let mut families = self.registry.gather();
        let cluster = api.monitor().member_state().cluster;
        show_ids(&mut families, cluster);
        if let Some(cpu_us) = report.cpu_us {
            // The library counts only whole seconds.
            let (name, help) =
                ("process_cpu_seconds_total", "Total user and system CPU time spent in seconds.");
            families.retain(|family| family.name() != name);
            families.push(family(name, help, MetricType::COUNTER, cpu_us as f64 / 1e6));
        }
        families
            .extend(of_totals(&api.monitor().totals().await).chain(of_damage(api.monitor().value_damage())));
        families.push(of_concerns(&api.monitor().concerns()));
        families.push(of_health(&own_health(api)));
        families.push(of_disk());
        families.extend(of_following(&crate::follow::report(api).await));
        families.extend(of_memory(api.quotas().memory()));
        // The id depends on the cluster.
        if cluster != 0 {
            let id = format!("{:x}", member_id(cluster, report.id));
            families.push(label("etcd_server_id", "This member's id, in hexadecimal.", "server_id", &id));
        }
        let minor = ETCD_VERSION.rsplit_once('.').map_or(ETCD_VERSION, |(minor, _)| minor);
        let help = "The cluster version of etcd that the API corresponds to.";
        families.push(label("etcd_cluster_version", help, "cluster_version", minor));
        families.extend(of_node(&report, api.monitor().counts(), api.monitor().quota_bytes(&report)));
        let version = "The version of etcd that the API corresponds to.";
        families.push(label("etcd_server_version", version, "server_version", ETCD_VERSION));
        families.push(label("raftkv_version", "The version of raftkv.", "version", &report.version));
        families.push(label("raftkv_commit", "The commit that raftkv was built from.", "commit", commit()));
        let gauge =
            |name, help, version: ClusterVersion| family(name, help, MetricType::GAUGE, version.get().into());
        let help = "The newest cluster version that this member supports.";
        families.push(gauge("raftkv_cluster_version_max", help, ClusterVersion::NEWEST));
        let help = "The cluster version that this member has applied.";
        families.extend(
            api.cluster().cluster_version().map(|version| gauge("raftkv_cluster_version", help, version)),
        );
        let mut text = Vec::new();
        if let Err(error) = TextEncoder::new().encode(&families, &mut text) {
            tracing::warn!(%error, "the metrics are incomplete");
        }
        text
    }

    /// Counts a gRPC request, now and when its response ends.
    pub(crate) fn begin(&self, path: &str) -> Call {
        let method = self.methods.get(path).unwrap_or(&self.unknown);
        method.started.inc();
        let watch_streams = (path == "/etcdserverpb.Watch/Watch").then(|| self.watch_streams.clone());
        Call {
            watch_streams: watch_streams.inspect(IntGauge::inc),
            _timer: (!WAITING.contains(&path)).then(|| method.handling().start_timer()),
            method: Arc::clone(method),
            sent_bytes: self.sent_bytes.clone(),
            code: None,
        }
    }
}

/// The metrics of a method. Finding them by their labels takes longer than counting.
struct Method {
    /// The method's name, its service and its kind.
    labels: [&'static str; 3],
    started: IntCounter,
    ok: IntCounter,
    /// By code.
    handled: IntCounterVec,
    /// Created when it is first needed, because a histogram has many lines.
    handling: OnceLock<Histogram>,
    handling_of_all: HistogramVec,
}

impl Method {
    /// Both counters exist from the start, because rates need a first value.
    fn new(
        path: &'static str,
        kind: &'static str,
        started: &IntCounterVec,
        handled: &IntCounterVec,
        handling: &HistogramVec,
    ) -> Self {
        let mut names = path.split('/').skip(1);
        let (service, method) = (names.next().unwrap_or_default(), names.next().unwrap_or_default());
        Self {
            labels: [method, service, kind],
            started: started.with_label_values(&[method, service, kind]),
            ok: handled.with_label_values(&["OK", method, service, kind]),
            handled: handled.clone(),
            handling: OnceLock::new(),
            handling_of_all: handling.clone(),
        }
    }

    fn handling(&self) -> &Histogram {
        self.handling.get_or_init(|| self.handling_of_all.with_label_values(&self.labels))
    }

    fn ended(&self, code: &str) {
        if code == "OK" {
            self.ok.inc();
        } else {
            let [method, service, kind] = self.labels;
            self.handled.with_label_values(&[code, method, service, kind]).inc();
        }
    }
}

/// A request whose response has not ended.
pub(crate) struct Call {
    method: Arc<Method>,
    sent_bytes: IntCounter,
    /// Only for a watch stream.
    watch_streams: Option<IntGauge>,
    code: Option<&'static str>,
    /// Records the time when it is dropped.
    _timer: Option<HistogramTimer>,
}

impl Call {
    /// Counts the request when this response ends.
    pub(crate) fn answer(mut self, response: Response<Body>) -> Response<Body> {
        self.look(response.headers());
        match self.code {
            Some(_) => response,
            None => response.map(|body| Body::new(Counted { body, call: self })),
        }
    }

    /// Remembers the code of the request, if these headers have one.
    fn look(&mut self, headers: &HeaderMap) {
        if let Some(code) = headers.get("grpc-status") {
            self.code = Some(name(Code::from_bytes(code.as_bytes())));
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        // Without a code, the client has left before the end.
        self.method.ended(self.code.unwrap_or("Canceled"));
        self.watch_streams.iter().for_each(IntGauge::dec);
    }
}

/// The name of a code in gRPC's own metrics.
fn name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "Canceled",
        Code::Unknown => "Unknown",
        Code::InvalidArgument => "InvalidArgument",
        Code::DeadlineExceeded => "DeadlineExceeded",
        Code::NotFound => "NotFound",
        Code::AlreadyExists => "AlreadyExists",
        Code::PermissionDenied => "PermissionDenied",
        Code::ResourceExhausted => "ResourceExhausted",
        Code::FailedPrecondition => "FailedPrecondition",
        Code::Aborted => "Aborted",
        Code::OutOfRange => "OutOfRange",
        Code::Unimplemented => "Unimplemented",
        Code::Internal => "Internal",
        Code::Unavailable => "Unavailable",
        Code::DataLoss => "DataLoss",
        Code::Unauthenticated => "Unauthenticated",
    }
}

/// A response that is counted when its trailers are sent.
struct Counted {
    body: Body,
    call: Call,
}

impl http_body::Body for Counted {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        if let Some(Ok(frame)) = &frame {
            self.call.sent_bytes.inc_by(frame.data_ref().map_or(0, Bytes::len) as u64);
            frame.trailers_ref().into_iter().for_each(|trailers| self.call.look(trailers));
        }
        if let Some(Err(status)) = &frame {
            self.call.code = Some(name(status.code()));
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// The page with all metrics.
pub(crate) fn page(text: Vec<u8>) -> Response<Body> {
    let mut response = Response::new(Body::new(Full::from(text)));
    let kind = header::HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_methods_that_exist_become_labels() {
        let metrics = Metrics::default();
        for path in ["/etcdserverpb.KV/Put", "/etcdserverpb.Lease/Invented", "/invented"] {
            metrics.begin(path).answer(Status::permission_denied("").into_http());
        }
        let text = TextEncoder::new().encode_to_string(&metrics.registry.gather()).unwrap();
        assert!(text.contains("grpc_method=\"Put\"") && text.contains("grpc_method=\"unknown\""), "{text}");
        assert!(!text.to_lowercase().contains("invented"), "{text}");
    }

    #[test]
    fn no_call_that_lasts_as_long_as_clients_want_is_timed_as_unary() {
        let metrics = Metrics::default();
        METHODS.keys().for_each(|path| drop(metrics.begin(path)));
        let text = TextEncoder::new().encode_to_string(&metrics.registry.gather()).unwrap();
        for (service, method, kind, is_timed) in [
            ("etcdserverpb.KV", "Range", "unary", true),
            ("etcdserverpb.KV", "RangeStream", "server_stream", true),
            ("etcdserverpb.Watch", "Watch", "bidi_stream", true),
            ("grpc.health.v1.Health", "Watch", "server_stream", true),
            ("v3lockpb.Lock", "Lock", "unary", false),
            ("v3electionpb.Election", "Campaign", "unary", false),
        ] {
            let labels =
                format!(r#"{{grpc_method="{method}",grpc_service="{service}",grpc_type="{kind}"}} 1"#);
            assert!(text.contains(&format!("grpc_server_started_total{labels}")), "{labels}");
            assert_eq!(
                text.contains(&format!("grpc_server_handling_seconds_count{labels}")),
                is_timed,
                "{labels}"
            );
        }
    }
}

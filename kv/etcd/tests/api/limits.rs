//! One client reaches a limit, and the others go on.

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use etcd::proto::etcdserverpb::kv_client::KvClient;
use etcd::proto::etcdserverpb::lease_client::LeaseClient;
use etcd::proto::etcdserverpb::watch_request::RequestUnion;
use etcd::proto::etcdserverpb::{self as pb, request_op};
use etcd::proto::grpc::health::v1::HealthCheckRequest;
use etcd::proto::grpc::health::v1::health_client::HealthClient;
use etcd::proto::v3electionpb::LeaderRequest;
use etcd::proto::v3electionpb::election_client::ElectionClient;
use etcd::proto::v3lockpb::LockRequest;
use etcd::proto::v3lockpb::lock_client::LockClient;
use futures_util::future::{join_all, poll_fn};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, SinkExt, StreamExt};
use kv::server::memory::Pool;
use kv::server::{Api, NodeSetup, ServerLimits};
use kv::version::ClusterVersion;
use raft::blocking::{Blocking, Job, RealBlocking, Worker};
use raft::clock::{RealClock, sleep, timeout};
use tokio_tungstenite::tungstenite::Message;
use tonic::Code;
use tonic::codegen::Service;
use tonic::transport::Channel;

use super::auth::{error, get, put};
use super::cluster::{Cluster, run};
use super::gateway::send;
use super::watch::{Watching, prefix};

/// How long a test waits for something that must happen.
const PATIENCE: Duration = Duration::from_secs(60);

/// A cluster of one member, and its store.
pub(crate) async fn with_api() -> (Cluster, Api) {
    with_api_and(|_| {}).await
}

/// Like [`with_api`], with limits that `change` has adjusted.
async fn with_api_and(change: impl Fn(&mut ServerLimits)) -> (Cluster, Api) {
    let found = Arc::new(OnceLock::new());
    let cluster = Cluster::start_with(1, |setup| {
        change(&mut setup.server.limits);
        keep_api(setup, Arc::clone(&found));
    });
    (cluster.await, found.get().unwrap().clone())
}

/// Makes a member put its API into `found` when it starts.
pub(super) fn keep_api(setup: &mut NodeSetup, found: Arc<OnceLock<Api>>) {
    let make = setup.server.front_end.take().unwrap();
    setup.server.front_end = Some(Arc::new(move |api| make(found.get_or_init(|| api).clone())));
}

#[test]
fn all_kinds_of_watches_share_the_limit_of_their_connection() {
    run(async {
        let cluster =
            Cluster::start_with(1, |setup| setup.server.limits.requests_per_connection_max = 1).await;
        let channel = cluster.channel(1);
        let mut streams =
            [Watching::on(channel.clone(), None).await, Watching::on(channel.clone(), None).await];
        for number in 0..8 {
            assert!(!streams[number % 2].create(prefix("k", "")).await.canceled);
        }
        let reason = "overloaded: 8 watches on this connection are waiting; try again later";
        assert_eq!(streams[0].create(prefix("k", "")).await.cancel_reason, format!("etcdserver: {reason}"));
        let full = (Code::ResourceExhausted, reason.to_owned());
        let observe = LeaderRequest { name: "e".into() };
        assert_eq!(error(ElectionClient::new(channel.clone()).observe(observe).await), full);
        let lock = LockRequest { name: "l".into(), lease: 0 };
        assert_eq!(error(LockClient::new(channel.clone()).lock(lock).await), full);
        assert_eq!(
            error(HealthClient::new(channel.clone()).watch(HealthCheckRequest::default()).await),
            full
        );

        assert!(!Watching::on(cluster.channel(1), None).await.create(prefix("k", "")).await.canceled);
        streams[1].send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 0 }));
        assert!(streams[1].next().await.canceled);
        assert!(!streams[0].create(prefix("k", "")).await.canceled);
        KvClient::new(channel).put(put("k")).await.unwrap();
        assert_eq!(streams[0].events().await.1.len(), 1);
    });
}

#[test]
fn the_keys_of_watches_are_limited_one_by_one_and_together() {
    run(async {
        let (cluster, api) = with_api().await;
        // A connection gets a quarter of the 128 MiB for watches.
        api.quotas().memory().set_bytes(1 << 30);
        let mut watching = Watching::on(cluster.channel(1), None).await;
        let mut refusal = async |key: usize, end: usize| {
            let (key, range_end) = (vec![b'a'; key].into(), vec![b'b'; end].into());
            watching
                .create(pb::WatchCreateRequest { key, range_end, ..Default::default() })
                .await
                .cancel_reason
        };
        assert!(refusal((16 << 10) + 1, 0).await.contains("the limit is 16384"));
        assert!(refusal(1, 3 << 19).await.contains("the limit is 1572864"));
        for _ in 0..32 {
            assert_eq!(refusal(1, (1 << 20) - 1).await, "");
        }
        assert!(refusal(1, 0).await.contains("has used its share of the memory for watches"));
    });
}

#[test]
fn whatever_has_a_large_answer_waits_while_earlier_ones_are_unread() {
    run(async {
        let (cluster, api) = with_api().await;
        let kv = KvClient::new(cluster.channel(1)).max_decoding_message_size(usize::MAX);
        let large = |key| pb::PutRequest { value: vec![0; 1_200_000].into(), ..put(key) };
        let txn = |steps: Vec<request_op::Request>| pb::TxnRequest {
            success: steps.into_iter().map(|step| pb::RequestOp { request: Some(step) }).collect(),
            ..Default::default()
        };
        let (write, read) = (request_op::Request::RequestPut, request_op::Request::RequestRange);
        let all = pb::RangeRequest { range_end: "l".into(), ..get("k") };
        let delete = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: true };
        for kind in 0..5 {
            let mut client = kv.clone();
            client.put(large("k")).await.unwrap();
            let request = async {
                match kind {
                    0 => client.txn(txn(vec![write(put("x")), read(all.clone())])).await.map(drop),
                    1 => client.txn(txn(vec![write(large("new")), read(get("new"))])).await.map(drop),
                    2 => client.put(pb::PutRequest { prev_kv: true, ..put("k") }).await.map(drop),
                    3 => client.delete_range(delete.clone()).await.map(drop),
                    _ => client.range(get("k")).await.map(drop),
                }
            };
            let unread = api.quotas().unread().count(256 << 20);
            let mut request = std::pin::pin!(request);
            while !api.quotas().unread().is_awaited() {
                assert!(request.as_mut().now_or_never().is_none(), "request {kind} has not waited");
                sleep(&RealClock, Duration::from_millis(1)).await;
            }
            kv.clone().txn(txn(vec![write(put("small")), read(get("small"))])).await.unwrap();
            drop(unread);
            request.await.unwrap();
        }
    });
}

#[test]
fn values_that_are_kept_count_toward_the_next_checkpoint() {
    run(async {
        let cluster = Cluster::start_with(1, |setup| setup.raft.checkpoint_bytes = 1 << 20).await;
        let kv = KvClient::new(cluster.channel(1));
        kv.clone().put(pb::PutRequest { value: vec![0; 1 << 20].into(), ..put("k") }).await.unwrap();
        let keep = || pb::PutRequest { key: "k".into(), ignore_value: true, ..Default::default() };
        let puts = (0..64).map(|_| async {
            kv.clone().put(keep()).await.unwrap();
            let status = cluster.nodes[0].raft().status().await.unwrap();
            status.core.applied.0 - status.checkpoint.index.0
        });
        let unsaved = join_all(puts).await.into_iter().max().unwrap();
        // At most 16 run at once: those that a checkpoint writes, and those that were passed on after its start.
        assert!(unsaved <= 40, "{unsaved} MiB were only in memory");
    });
}

#[test]
fn a_connection_waits_for_its_own_logins_and_renewals() {
    run(async {
        let (_cluster, api) = with_api().await;
        let [one, other] = [(); 2].map(|()| api.clone().on_connection(api.quotas().connection_quota()));
        let unconstrained = tokio::task::unconstrained(async {
            let logins: Vec<_> =
                std::iter::from_fn(|| one.quotas().login_permit().now_or_never()).take(9_999).collect();
            let renewals: Vec<_> =
                std::iter::from_fn(|| one.quotas().renewal_permit().now_or_never()).take(9_999).collect();
            assert_eq!((logins.len(), renewals.len()), (2, 1_024));
            assert!(
                other.quotas().login_permit().now_or_never().is_some()
                    && other.quotas().renewal_permit().now_or_never().is_some()
            );
        });
        unconstrained.await;
    });
}

#[test]
fn transactions_nest_as_deep_as_documented() {
    run(async {
        let cluster = Cluster::start(1).await;
        // In the branch that does not run, so that the answer is flat.
        let with = |step| pb::TxnRequest {
            failure: vec![pb::RequestOp { request: Some(step) }],
            ..Default::default()
        };
        let mut txn = with(request_op::Request::RequestPut(put("k")));
        let mut json = r#"{"failure":[{"request_put":{"key":"aw=="}}]}"#.to_owned();
        let mut deepest = (0, 0);
        for depth in 1..70 {
            txn = with(request_op::Request::RequestTxn(txn));
            json = format!(r#"{{"failure":[{{"request_txn":{json}}}]}}"#);
            if KvClient::new(cluster.channel(1)).txn(txn.clone()).await.is_ok() {
                deepest.0 = depth;
            }
            if send(&cluster.address(1), "POST", "/v3/kv/txn", &json).await.0 == 200 {
                deepest.1 = depth;
            }
        }
        assert_eq!(deepest, (49, 41));
    });
}

#[test]
fn a_websocket_client_learns_why_its_large_message_was_refused() {
    run(async {
        let cluster = Cluster::start(1).await;
        let stream = tokio::net::TcpStream::connect(cluster.address(1)).await.unwrap();
        let (mut socket, _) = tokio_tungstenite::client_async("ws://host/v3/watch", stream).await.unwrap();
        // More than the buffers of the operating system hold.
        socket.send(Message::binary(vec![b' '; 8 << 20])).await.unwrap();
        let Message::Close(Some(frame)) = socket.next().await.unwrap().unwrap() else {
            panic!("not refused")
        };
        assert!(frame.reason.contains("131072"), "{frame}");
    });
}

async fn until(condition: impl Fn() -> bool) {
    let met = async {
        while !condition() {
            sleep(&RealClock, Duration::from_millis(1)).await;
        }
    };
    timeout(&RealClock, PATIENCE, met).await.unwrap();
}

/// Makes a request while large answers are unread. Returns whether it has waited for them, and its answer.
async fn behind_unread<T>(api: &Api, request: impl Future<Output = T>) -> (bool, T) {
    let unread = api.account().charge(Pool::Small, 256 << 20);
    let mut request = std::pin::pin!(request);
    tokio::select! {
        biased;
        answer = &mut request => return (false, answer),
        () = until(|| api.quotas().unread().is_awaited()) => drop(unread),
    }
    (true, request.await)
}

#[test]
#[ignore = "ci tier"]
fn a_long_list_of_leases_or_keys_waits_for_room() {
    run(async {
        let (cluster, api) = with_api().await;
        let (kv, leases) = (KvClient::new(cluster.channel(1)), LeaseClient::new(cluster.channel(1)));
        // One more lease, and one more key of the first lease.
        let add = async |id: i64| {
            leases.clone().lease_grant(pb::LeaseGrantRequest { id, ttl: 600 }).await.unwrap();
            let put = pb::PutRequest { key: id.to_string().into(), lease: 1, ..Default::default() };
            kv.clone().put(put).await.unwrap();
        };
        let list = async || {
            let listed = leases.clone().lease_leases(pb::LeaseLeasesRequest {}).await;
            listed.unwrap().into_inner().leases.len()
        };
        let keys = async |keys| {
            let report = leases.clone().lease_time_to_live(pb::LeaseTimeToLiveRequest { id: 1, keys }).await;
            report.unwrap().into_inner().keys.len()
        };
        add(1).await;
        join_all((2..=256).map(add)).await;
        assert_eq!(behind_unread(&api, list()).await, (false, 256));
        assert_eq!(behind_unread(&api, keys(true)).await, (false, 256));
        // These take more than 64 KiB.
        join_all((257..=1025).map(add)).await;
        assert_eq!(behind_unread(&api, list()).await, (true, 1025));
        assert_eq!(behind_unread(&api, keys(true)).await, (true, 1025));
        assert_eq!(behind_unread(&api, keys(false)).await, (false, 0));
    });
}

/// Stands in for the thread that reads the store. It runs jobs at once, unless it holds them back.
#[derive(Clone, Default)]
struct HeldReads(Arc<Mutex<Option<Vec<Job>>>>);

impl HeldReads {
    fn hold(&self) {
        *self.0.lock().unwrap() = Some(Vec::new());
    }

    fn count(&self) -> usize {
        self.0.lock().unwrap().as_ref().map_or(0, Vec::len)
    }

    fn release(&self) {
        let held = self.0.lock().unwrap().take();
        held.into_iter().flatten().for_each(|job| job());
    }
}

impl Worker for HeldReads {
    fn submit(&self, job: Job) {
        if let Some(held) = self.0.lock().unwrap().as_mut() {
            return held.push(job);
        }
        job();
    }
}

impl Blocking for HeldReads {
    fn worker(&self, name: &'static str) -> Arc<dyn Worker> {
        if name == "reads" { Arc::new(self.clone()) } else { RealBlocking.worker(name) }
    }
}

#[test]
fn a_connection_reads_past_events_for_two_watches_at_a_time() {
    run(async {
        let reads = HeldReads::default();
        let cluster = Cluster::start_on(Arc::new(reads.clone())).await;
        let (one, other) = (cluster.channel(1), cluster.channel(1));
        let keys = ["a", "b", "c", "d", "e"];
        let mut live = Watching::on(other.clone(), None).await;
        live.create(prefix("a", "f")).await;
        for key in keys {
            KvClient::new(one.clone()).put(put(key)).await.unwrap();
            live.events().await;
        }
        // Passing on new events and raising the version of a new cluster use the thread too.
        until(|| cluster.nodes[0].reader().cluster_version() == ClusterVersion::NEWEST).await;
        reads.hold();
        let mut streams = Vec::new();
        let expected = [(&one, 1), (&one, 2), (&one, 2), (&one, 2), (&other, 3)];
        for (key, (channel, running)) in keys.into_iter().zip(expected) {
            let mut watching = Watching::on(channel.clone(), None).await;
            // Previous pairs are always read from the store.
            let past = pb::WatchCreateRequest { start_revision: 1, prev_kv: true, ..prefix(key, "") };
            assert!(!watching.create(past).await.canceled);
            // After another round trip on its stream, the watch has begun its read or waits for its turn.
            assert!(!watching.create(prefix("unused", "")).await.canceled);
            until(|| reads.count() >= running).await;
            assert_eq!(reads.count(), running, "with the watch of {key}");
            streams.push(watching);
        }
        reads.release();
        for (key, mut watching) in keys.into_iter().zip(streams) {
            assert_eq!(watching.events().await.1[0].1, key);
        }
    });
}

#[derive(Clone, Copy, Debug)]
enum Read {
    Range,
    Txn,
    Json,
}

/// Reads the keys from `k` to `l`. Returns `false` if the node is overloaded.
async fn is_served(mut channel: Channel, read: Read) -> bool {
    let range = pb::RangeRequest { range_end: "l".into(), ..get("k") };
    let answer = match read {
        Read::Range => KvClient::new(channel).range(range).await.map(drop),
        Read::Txn => {
            let success = vec![pb::RequestOp { request: Some(request_op::Request::RequestRange(range)) }];
            KvClient::new(channel).txn(pb::TxnRequest { success, ..Default::default() }).await.map(drop)
        }
        Read::Json => {
            let body = tonic::body::Body::new(r#"{"key":"aw==","range_end":"bA=="}"#.to_owned());
            poll_fn(|cx| channel.poll_ready(cx)).await.unwrap();
            let answer = channel.call(http::Request::post("/v3/kv/range").body(body).unwrap()).await;
            let status = answer.unwrap().status().as_u16();
            assert!(matches!(status, 200 | 429), "{status}");
            return status == 200;
        }
    };
    answer.map_err(|status| assert_eq!(status.message(), "etcdserver: too many requests")).is_ok()
}

#[test]
fn the_waiting_reads_of_a_connection_leave_memory_for_those_of_others() {
    run(async {
        // Each read counts as about 5 KiB, so fewer than 100 fit into a connection's share of 256 KiB.
        let (cluster, api) = with_api_and(|limits| limits.proposal_bytes_max = 64 << 10).await;
        let (one, mut other) = (cluster.channel(1), KvClient::new(cluster.channel(1)));
        other.put(put("k")).await.unwrap();
        api.quotas().memory().set_bytes(8 << 20);
        for read in [Read::Range, Read::Txn, Read::Json] {
            let unread = api.account().charge(Pool::Tiny, 1 << 20);
            let mut reads: FuturesUnordered<_> = (0..100).map(|_| is_served(one.clone(), read)).collect();
            assert_eq!(timeout(&RealClock, PATIENCE, reads.next()).await.unwrap(), Some(false), "{read:?}");
            other.put(put("k")).await.unwrap();
            drop(unread);
            let served = reads.collect::<Vec<_>>().await.into_iter().filter(|is_served| *is_served).count();
            assert!(served >= 20, "{read:?}: {served}");
        }
    });
}

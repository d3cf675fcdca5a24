//! One client reaches a limit, and the others go on.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use etcd::proto::etcdserverpb::kv_client::KvClient;
use etcd::proto::etcdserverpb::watch_request::RequestUnion;
use etcd::proto::etcdserverpb::{self as pb, request_op};
use etcd::proto::grpc::health::v1::HealthCheckRequest;
use etcd::proto::grpc::health::v1::health_client::HealthClient;
use etcd::proto::v3electionpb::LeaderRequest;
use etcd::proto::v3electionpb::election_client::ElectionClient;
use etcd::proto::v3lockpb::LockRequest;
use etcd::proto::v3lockpb::lock_client::LockClient;
use futures_util::{FutureExt, SinkExt, StreamExt};
use kv::server::Api;
use raft::clock::{RealClock, sleep};
use tokio_tungstenite::tungstenite::Message;
use tonic::Code;

use super::auth::{error, get, put};
use super::cluster::{Cluster, run};
use super::gateway::send;
use super::watch::{Watching, prefix};

/// A cluster of one member, and its store.
async fn with_api() -> (Cluster, Api) {
    let found = Arc::new(OnceLock::new());
    let cluster = Cluster::start_with(1, |setup| {
        let (make, found) = (setup.server.front_end.take().unwrap(), Arc::clone(&found));
        setup.server.front_end = Some(Arc::new(move |api| make(found.get_or_init(|| api).clone())));
    });
    (cluster.await, found.get().unwrap().clone())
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
        let cluster = Cluster::start(1).await;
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
        assert!(refusal(1, 0).await.contains("33554432 bytes of watched keys on this connection"));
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
            let unread = api.unread().count(256 << 20);
            let mut request = std::pin::pin!(request);
            while !api.unread().is_awaited() {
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
        let unsaved = futures_util::future::join_all(puts).await.into_iter().max().unwrap();
        // At most 16 run at once: those that a checkpoint writes, and those that were passed on after its start.
        assert!(unsaved <= 40, "{unsaved} MiB were only in memory");
    });
}

#[test]
fn a_connection_waits_for_its_own_logins_and_renewals() {
    run(async {
        let (_cluster, api) = with_api().await;
        let [one, other] = [(); 2].map(|()| api.clone().on_connection(api.connection_quota()));
        let unconstrained = tokio::task::unconstrained(async {
            let logins: Vec<_> =
                std::iter::from_fn(|| one.login_permit().now_or_never()).take(9_999).collect();
            let renewals: Vec<_> =
                std::iter::from_fn(|| one.renewal_permit().now_or_never()).take(9_999).collect();
            assert_eq!((logins.len(), renewals.len()), (2, 1_024));
            assert!(
                other.login_permit().now_or_never().is_some()
                    && other.renewal_permit().now_or_never().is_some()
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

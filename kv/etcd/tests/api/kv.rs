//! Keys and transactions over gRPC.

use std::time::Duration;

use etcd::proto::etcdserverpb::kv_client::KvClient;
use etcd::proto::etcdserverpb::lease_client::LeaseClient;
use etcd::proto::etcdserverpb::watch_client::WatchClient;
use etcd::proto::etcdserverpb::{self as pb, compare, request_op, response_op};
use futures_util::future::join_all;
use futures_util::{FutureExt, StreamExt, stream};
use raft::clock::{Clock, RealClock};
use tonic::Code;
use tonic::codec::CompressionEncoding;
use tonic::transport::Channel;

use super::cluster::{Cluster, run};

fn put(key: &'static str, value: &'static str) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() }
}

fn get(key: &'static str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.into(), ..Default::default() }
}

fn all() -> pb::RangeRequest {
    pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() }
}

fn step(request: request_op::Request) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

async fn fails<T>(answer: impl Future<Output = Result<T, tonic::Status>>, code: Code, text: &str) {
    let status = answer.await.err().unwrap_or_else(|| panic!("no error, expected {text}"));
    assert_eq!((status.code(), status.message()), (code, &*format!("etcdserver: {text}")));
}

async fn one() -> (Cluster, KvClient<Channel>) {
    let cluster = Cluster::start(1).await;
    let client = KvClient::new(cluster.channel(1));
    (cluster, client)
}

#[test]
fn headers_have_large_ids_and_the_revision_of_the_store() {
    run(async {
        let (_cluster, mut client) = one().await;
        let header = client.put(put("a", "1")).await.unwrap().into_inner().header.unwrap();
        assert_eq!(header.revision, 2);
        // Programs tell ids from other numbers by their length.
        assert!(
            header.cluster_id >> 60 > 0 && header.member_id >> 60 > 0 && header.raft_term > 0,
            "{header:?}"
        );
        client.put(put("a", "2")).await.unwrap();
        let old = pb::RangeRequest { revision: 2, ..get("a") };
        let old = client.range(old).await.unwrap().into_inner();
        assert_eq!((old.kvs[0].value.as_ref(), old.header.unwrap().revision), (&b"1"[..], 3));
    });
}

#[test]
fn errors_have_the_codes_and_texts_of_etcd() {
    run(async {
        let (_cluster, mut client) = one().await;
        let mut c = client.clone();
        fails(c.put(put("", "1")), Code::InvalidArgument, "key is not provided").await;
        fails(c.range(get("")), Code::InvalidArgument, "key is not provided").await;
        let keep = |ignore_value, ignore_lease| pb::PutRequest { ignore_value, ignore_lease, ..put("x", "") };
        fails(c.put(keep(true, false)), Code::InvalidArgument, "key not found").await;
        fails(
            c.put(pb::PutRequest { value: "v".into(), ..keep(true, false) }),
            Code::InvalidArgument,
            "value is provided",
        )
        .await;
        fails(
            c.put(pb::PutRequest { lease: 1, ..keep(false, true) }),
            Code::InvalidArgument,
            "lease is provided",
        )
        .await;
        fails(
            c.put(pb::PutRequest { lease: 1, ..put("x", "") }),
            Code::NotFound,
            "requested lease not found",
        )
        .await;
        fails(
            c.range(pb::RangeRequest { sort_order: 9, ..all() }),
            Code::InvalidArgument,
            "invalid sort option",
        )
        .await;
        let future = "mvcc: required revision is a future revision";
        fails(c.range(pb::RangeRequest { revision: 9, ..all() }), Code::OutOfRange, future).await;
        let compact = |revision| pb::CompactionRequest { revision, physical: false };
        fails(c.compact(compact(9)), Code::OutOfRange, future).await;
        c.put(put("a", "1")).await.unwrap();
        c.put(put("a", "2")).await.unwrap();
        c.compact(compact(3)).await.unwrap();
        let compacted = "mvcc: required revision has been compacted";
        fails(c.compact(compact(3)), Code::OutOfRange, compacted).await;
        fails(c.range(pb::RangeRequest { revision: 2, ..all() }), Code::OutOfRange, compacted).await;
        let many = pb::TxnRequest {
            success: vec![step(request_op::Request::RequestPut(put("a", "1"))); 129],
            ..Default::default()
        };
        fails(c.txn(many), Code::InvalidArgument, "too many operations in txn request").await;
        let twice = pb::TxnRequest {
            success: vec![step(request_op::Request::RequestPut(put("a", "1"))); 2],
            ..Default::default()
        };
        fails(c.txn(twice), Code::InvalidArgument, "duplicate key given in txn request").await;
        let empty = pb::TxnRequest { failure: vec![pb::RequestOp { request: None }], ..Default::default() };
        fails(c.txn(empty), Code::InvalidArgument, "key not found").await;
        let large = pb::PutRequest { value: vec![0; 1_600_000].into(), ..put("a", "") };
        fails(client.put(large), Code::InvalidArgument, "request is too large").await;
    });
}

// The revision in a step's header is that of the store after the step.
#[test]
fn the_steps_of_a_transaction_have_headers() {
    run(async {
        let (_cluster, mut client) = one().await;
        client.put(put("a", "1")).await.unwrap();
        let delete = |key: &'static str| {
            step(request_op::Request::RequestDeleteRange(pb::DeleteRangeRequest {
                key: key.into(),
                ..Default::default()
            }))
        };
        let absent = pb::Compare {
            key: "b".into(),
            target: compare::CompareTarget::Create.into(),
            // No revision is negative.
            result: compare::CompareResult::Greater.into(),
            target_union: Some(compare::TargetUnion::CreateRevision(-1)),
            ..Default::default()
        };
        let inner = pb::TxnRequest {
            success: vec![step(request_op::Request::RequestRange(get("b")))],
            ..Default::default()
        };
        let txn = pb::TxnRequest {
            compare: vec![absent],
            success: vec![
                delete("x"),
                step(request_op::Request::RequestPut(put("b", "2"))),
                delete("x"),
                step(request_op::Request::RequestTxn(inner)),
            ],
            failure: vec![],
        };
        let answer = client.txn(txn).await.unwrap().into_inner();
        assert!(answer.succeeded);
        assert_eq!(answer.header.unwrap().revision, 3);
        let revisions: Vec<i64> = answer
            .responses
            .iter()
            .map(|response| match response.response.as_ref().unwrap() {
                response_op::Response::ResponsePut(put) => put.header.unwrap().revision,
                response_op::Response::ResponseDeleteRange(delete) => delete.header.unwrap().revision,
                response_op::Response::ResponseRange(range) => range.header.unwrap().revision,
                response_op::Response::ResponseTxn(txn) => {
                    let Some(response_op::Response::ResponseRange(range)) = &txn.responses[0].response else {
                        panic!()
                    };
                    assert_eq!((txn.header.unwrap().revision, range.header.unwrap().revision), (0, 3));
                    txn.header.unwrap().revision
                }
            })
            .collect();
        assert_eq!(revisions, [2, 3, 3, 0]);
    });
}

#[test]
fn negative_numbers_mean_the_same_as_in_etcd() {
    run(async {
        let (cluster, mut client) = one().await;
        client.put(put("a", "1")).await.unwrap();
        let grant = pb::LeaseGrantRequest { ttl: 600, id: -5 };
        LeaseClient::new(cluster.channel(1)).lease_grant(grant).await.unwrap();
        client.put(pb::PutRequest { lease: -5, ..put("b", "2") }).await.unwrap();
        let ranges = [
            (pb::RangeRequest { limit: -1, revision: -1, ..all() }, 2),
            (pb::RangeRequest { min_mod_revision: -1, min_create_revision: -1, ..all() }, 2),
            (pb::RangeRequest { max_mod_revision: -1, ..all() }, 0),
            (pb::RangeRequest { max_create_revision: -1, ..all() }, 0),
        ];
        for (range, expected) in ranges {
            let found = client.range(range.clone()).await.unwrap().into_inner();
            assert_eq!((found.kvs.len(), found.count, found.more), (expected, 2, false), "{range:?}");
        }
        // Ids of leases are signed, and 0 stands for no lease.
        for (key, than, expected) in [("a", -5, true), ("b", -6, true), ("b", 0, false), ("b", 7, false)] {
            let greater = pb::Compare {
                key: key.into(),
                target: compare::CompareTarget::Lease.into(),
                result: compare::CompareResult::Greater.into(),
                target_union: Some(compare::TargetUnion::Lease(than)),
                ..Default::default()
            };
            let txn = pb::TxnRequest { compare: vec![greater], ..Default::default() };
            let succeeded = client.txn(txn).await.unwrap().into_inner().succeeded;
            assert_eq!(succeeded, expected, "{key}, {than}");
        }
        let old = step(request_op::Request::RequestRange(pb::RangeRequest { revision: -2, ..all() }));
        let txn = pb::TxnRequest { success: vec![old], ..Default::default() };
        fails(client.txn(txn), Code::OutOfRange, "mvcc: required revision has been compacted").await;
    });
}

#[test]
fn the_answer_to_a_transaction_can_be_too_large() {
    run(async {
        let (_cluster, mut client) = one().await;
        for key in ["a", "b"] {
            let large = vec![0; 1_400_000].into();
            client.put(pb::PutRequest { value: large, ..put(key, "") }).await.unwrap();
        }
        let mut txn = pb::TxnRequest {
            success: vec![step(request_op::Request::RequestRange(all())); 127],
            ..Default::default()
        };
        let too_large = "the transaction was done, but its answer is too large";
        fails(client.txn(txn.clone()), Code::ResourceExhausted, too_large).await;
        txn.success.push(step(request_op::Request::RequestPut(put("c", "1"))));
        fails(client.txn(txn), Code::ResourceExhausted, too_large).await;
        assert_eq!(client.range(get("c")).await.unwrap().into_inner().count, 1);
    });
}

// Any member takes any request, and reads see what was written before through another member.
#[test]
fn every_member_reads_and_writes() {
    run(async {
        let cluster = Cluster::start(3).await;
        for turn in 0..12 {
            let key = format!("key{turn}");
            let mut writer = KvClient::new(cluster.channel(turn % 3 + 1));
            let value = pb::PutRequest { key: key.clone().into(), value: "v".into(), ..Default::default() };
            let revision = writer.put(value).await.unwrap().into_inner().header.unwrap().revision;
            let mut reader = KvClient::new(cluster.channel((turn + 1) % 3 + 1));
            let found =
                reader.range(pb::RangeRequest { key: key.into(), ..Default::default() }).await.unwrap();
            assert_eq!(found.into_inner().kvs[0].mod_revision, revision);
        }
    });
}

// A client of any member does not notice that the leader has changed, and nothing is written twice.
#[test]
#[ignore = "ci tier"]
fn writes_survive_a_change_of_leader() {
    run(async {
        let cluster = Cluster::start(3).await;
        let writing = (1..=3).map(|id| {
            let mut client = KvClient::new(cluster.channel(id));
            async move {
                for _ in 0..100 {
                    let put = pb::PutRequest {
                        key: format!("n{id}").into(),
                        value: "v".into(),
                        ..Default::default()
                    };
                    client.put(put).await.unwrap();
                }
            }
        });
        let changing = async {
            for _ in 0..5 {
                for node in &cluster.nodes {
                    // Only the leader can.
                    let _ = node.raft().transfer_leadership(None).await;
                }
            }
        };
        futures_util::future::join(futures_util::future::join_all(writing), changing).await;
        let found = KvClient::new(cluster.channel(1)).range(all()).await.unwrap().into_inner();
        assert_eq!(found.kvs.iter().map(|kv| kv.version).collect::<Vec<_>>(), [100; 3]);
        assert_eq!(found.header.unwrap().revision, 301);
    });
}

#[test]
fn requests_can_be_compressed() {
    run(async {
        let (_cluster, client) = one().await;
        let mut client = client.send_compressed(CompressionEncoding::Gzip);
        client.put(put("a", "1")).await.unwrap();
        assert_eq!(client.range(get("a")).await.unwrap().into_inner().kvs[0].value.as_ref(), b"1");
    });
}

// A client that gives up often cancels everything that it has sent.
#[test]
fn many_cancelled_requests_do_not_end_the_others() {
    run(async {
        let cluster = Cluster::start(1).await;
        let channel = cluster.channel(1);
        let mut client = KvClient::new(channel.clone());
        client.put(put("a", "1")).await.unwrap();
        let create = pb::WatchCreateRequest { key: "a".into(), ..Default::default() };
        let create = pb::watch_request::RequestUnion::CreateRequest(create);
        let create = pb::WatchRequest { request_union: Some(create) };
        let requests = stream::iter([create]).chain(stream::pending());
        let mut watch = WatchClient::new(channel).watch(requests).await.unwrap().into_inner();
        assert!(watch.message().await.unwrap().unwrap().created);
        for _ in 0..10 {
            let sent = (0..100).map(|_| {
                let mut client = client.clone();
                async move { client.range(get("a")).await }
            });
            let mut sent = std::pin::pin!(join_all(sent));
            for _ in 0..3 {
                assert!(sent.as_mut().now_or_never().is_none());
                tokio::task::yield_now().await;
            }
        }
        client.put(put("a", "2")).await.unwrap();
        assert_eq!(
            watch.message().await.unwrap().unwrap().events[0].kv.as_ref().unwrap().value.as_ref(),
            b"2"
        );
    });
}

#[test]
#[ignore = "ci tier"]
fn writes_fail_in_time_when_the_majority_is_lost() {
    run(async {
        let mut cluster = Cluster::start(3).await;
        let client = KvClient::new(cluster.channel(3));
        client.clone().range(get("k")).await.unwrap();
        for node in cluster.nodes.drain(..2) {
            node.shutdown().await;
        }
        let begun = RealClock.now();
        let writes = (0..4).map(|_| {
            let mut client = client.clone();
            async move { client.put(put("k", "v")).await }
        });
        for write in join_all(writes).await {
            assert_eq!(write.unwrap_err().message(), "etcdserver: request timed out");
        }
        let took = RealClock.now().since(begun);
        assert!(took < Duration::from_secs(12), "they wait for one another: {took:?}");
    });
}

#[test]
fn the_messages_of_a_range_stream_add_up_to_the_range() {
    run(async {
        let (cluster, mut client) = one().await;
        for key in ["a", "b", "c", "d", "e"] {
            client.put(pb::PutRequest { value: vec![7; 400_000].into(), ..put(key, "") }).await.unwrap();
        }
        for (request, messages) in [
            (all(), 3),
            (pb::RangeRequest { limit: 3, ..all() }, 2),
            (pb::RangeRequest { limit: 4, revision: 5, ..all() }, 2),
            (pb::RangeRequest { limit: 2, ..all() }, 1),
            (pb::RangeRequest { keys_only: true, ..all() }, 1),
            (pb::RangeRequest { count_only: true, ..all() }, 1),
            (get("absent"), 1),
        ] {
            let stream = etcd::proto::range_stream(cluster.channel(1), request.clone()).await.unwrap();
            let parts = stream.into_inner().map(|part| part.unwrap().range_response.unwrap());
            let parts: Vec<_> = parts.collect().await;
            assert_eq!(parts.len(), messages, "{request:?}");
            assert!(parts[..messages - 1].iter().all(|it| it.header.is_none() && it.count == 0 && !it.more));
            let kvs = parts.iter().flat_map(|part| part.kvs.clone()).collect();
            let merged = pb::RangeResponse { kvs, ..parts[messages - 1].clone() };
            assert!(merged == client.range(request.clone()).await.unwrap().into_inner(), "{request:?}");
        }
        let sorted = pb::RangeRequest { sort_order: pb::range_request::SortOrder::Descend.into(), ..all() };
        let refused = etcd::proto::range_stream(cluster.channel(1), sorted).await.unwrap_err();
        assert_eq!(refused.code(), Code::Unimplemented);
    });
}

#[test]
fn a_range_stream_is_sorted_by_a_target_without_a_direction() {
    run(async {
        let (cluster, mut client) = one().await;
        for (key, value) in [("a", "2"), ("b", "3"), ("c", "1")] {
            client.put(put(key, value)).await.unwrap();
        }
        let request = pb::RangeRequest { sort_target: pb::range_request::SortTarget::Value.into(), ..all() };
        let stream = etcd::proto::range_stream(cluster.channel(1), request).await.unwrap();
        let parts = stream.into_inner().map(|part| part.unwrap().range_response.unwrap());
        let parts: Vec<_> = parts.collect().await;
        let keys: Vec<_> = parts.iter().flat_map(|part| &part.kvs).map(|pair| &pair.key[..]).collect();
        assert_eq!(keys, [b"c", b"a", b"b"]);
    });
}

#[test]
fn a_range_stream_waits_for_its_client_and_ends_at_a_compaction() {
    run(async {
        let (cluster, mut client) = one().await;
        for key in 0..20 {
            let (key, value) = (format!("k{key}").into(), vec![7; 1 << 20].into());
            client.put(pb::PutRequest { key, value, ..Default::default() }).await.unwrap();
        }
        let other = Channel::from_shared(format!("http://{}", cluster.address(1))).unwrap().connect_lazy();
        let stream = etcd::proto::range_stream(other, all()).await.unwrap().into_inner();
        let revision = client.put(put("z", "")).await.unwrap().into_inner().header.unwrap().revision;
        client.compact(pb::CompactionRequest { revision, physical: false }).await.unwrap();
        let mut parts: Vec<_> = stream.collect().await;
        fails(async { parts.pop().unwrap() }, Code::OutOfRange, "mvcc: required revision has been compacted")
            .await;
        assert!((1..20).contains(&parts.len()), "{} messages", parts.len());
    });
}

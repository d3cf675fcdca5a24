//! Answers to `Range` that are sent in parts.

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use etcd::proto::etcdserverpb::kv_client::KvClient;
use etcd::proto::etcdserverpb::lease_client::LeaseClient;
use etcd::proto::etcdserverpb::{self as pb, request_op};
use futures_util::future::poll_fn;
use http_body_util::{BodyExt, Full};
use prost::Message;
use raft::blocking::{Blocking, Job, RealBlocking, Worker};
use tonic::body::Body;
use tonic::codegen::Service;

use super::cluster::{Cluster, run};

fn all() -> pb::RangeRequest {
    pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }
}

fn put(key: String, value_bytes: usize) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: vec![7; value_bytes].into(), ..Default::default() }
}

#[test]
#[ignore = "ci tier"]
fn an_answer_in_parts_equals_one_that_is_read_at_once() {
    run(async {
        let cluster = Cluster::start_with(1, |setup| setup.server.requests.txn_operations_max = 20_000).await;
        let mut kv = KvClient::new(cluster.channel(1)).max_decoding_message_size(usize::MAX);
        let grant = pb::LeaseGrantRequest { id: -5, ttl: 1_000 };
        LeaseClient::new(cluster.channel(1)).lease_grant(grant).await.unwrap();
        // The lengths of values and of pairs take one, two and three bytes.
        for (number, bytes) in [0, 1, 100, 127, 128, 16_383, 16_384, 700_000, 700_000].into_iter().enumerate()
        {
            let lease = if number % 2 == 0 { -5 } else { 0 };
            kv.put(pb::PutRequest { lease, ..put(format!("k{number}"), bytes) }).await.unwrap();
        }
        // More keys than a step looks at.
        let puts =
            (0..17_000).map(|number| request_op::Request::RequestPut(put(format!("kk{number:030}"), 1)));
        let success = puts.map(|put| pb::RequestOp { request: Some(put) }).collect();
        kv.txn(pb::TxnRequest { success, ..Default::default() }).await.unwrap();
        kv.delete_range(pb::DeleteRangeRequest { key: "k3".into(), ..Default::default() }).await.unwrap();
        for (request, pairs) in [
            (all(), 17_008),
            (pb::RangeRequest { limit: 8, ..all() }, 8),
            (pb::RangeRequest { limit: 16_384, ..all() }, 16_384),
            (pb::RangeRequest { limit: 9, revision: 10, ..all() }, 9),
            (pb::RangeRequest { keys_only: true, ..all() }, 17_008),
        ] {
            let in_parts = kv.range(request.clone()).await.unwrap().into_inner();
            // A range with a filter is read at once.
            let filtered = pb::RangeRequest { min_mod_revision: 1, ..request.clone() };
            assert!(in_parts == kv.range(filtered).await.unwrap().into_inner(), "{request:?}");
            assert_eq!(in_parts.kvs.len(), pairs);
        }
    });
}

/// Stands in for the threads that read ranges. It runs jobs at once and counts them, until it is stopped.
#[derive(Clone, Default)]
struct CountedRanges {
    count: Arc<AtomicUsize>,
    is_stopped: Arc<AtomicBool>,
}

impl Worker for CountedRanges {
    fn submit(&self, job: Job) {
        self.count.fetch_add(1, Ordering::Relaxed);
        if !self.is_stopped.load(Ordering::Relaxed) {
            job();
        }
    }
}

impl Blocking for CountedRanges {
    fn worker(&self, name: &'static str) -> Arc<dyn Worker> {
        if name == "ranges" { Arc::new(self.clone()) } else { RealBlocking.worker(name) }
    }
}

/// Returns a response of which only the headers are read.
async fn begin_to_read_20_mib(cluster: &Cluster) -> http::Response<Body> {
    let mut kv = KvClient::new(cluster.channel(1));
    for number in 10..30 {
        kv.put(put(format!("k{number}"), 1 << 20)).await.unwrap();
    }
    let message = all().encode_to_vec();
    let body = Full::<bytes::Bytes>::from([&[0, 0, 0, 0, message.len() as u8][..], &message].concat());
    let request = http::Request::post("/etcdserverpb.KV/Range").header("content-type", "application/grpc");
    let mut slow = cluster.channel(1);
    poll_fn(|cx| slow.poll_ready(cx)).await.unwrap();
    slow.call(request.body(Body::new(body)).unwrap()).await.unwrap()
}

#[test]
fn a_client_may_retry_a_large_range_that_fails_halfway() {
    run(async {
        let jobs = CountedRanges::default();
        let cluster = Cluster::start_on(Arc::new(jobs.clone())).await;
        let response = begin_to_read_20_mib(&cluster).await;
        jobs.is_stopped.store(true, Ordering::Relaxed);
        let status = response.into_body().collect().await.map(drop).unwrap_err();
        // gRPC maps this reason to `Unavailable`. tonic does so only with its feature `server`, which the tests lack.
        let mut causes = std::iter::successors(status.source(), |cause| (*cause).source());
        let reason = causes.find_map(|cause| cause.downcast_ref::<h2::Error>()?.reason());
        assert_eq!(reason, Some(h2::Reason::REFUSED_STREAM), "{status}");
    });
}

#[test]
fn a_large_range_is_read_as_its_client_reads_and_outlasts_a_compaction() {
    run(async {
        let jobs = CountedRanges::default();
        let cluster = Cluster::start_on(Arc::new(jobs.clone())).await;
        let response = begin_to_read_20_mib(&cluster).await;

        let mut kv = KvClient::new(cluster.channel(1));
        let revision = kv.put(put("k29".into(), 1)).await.unwrap().into_inner().header.unwrap().revision;
        kv.compact(pb::CompactionRequest { revision, physical: false }).await.unwrap();
        // The client's window takes two parts, and the connection's buffers one.
        let read = jobs.count.load(Ordering::Relaxed);
        assert!(read <= 7, "{read} jobs ran before the client read anything");

        let body = response.into_body().collect().await.unwrap();
        assert_eq!(body.trailers().unwrap()["grpc-status"], "0");
        let (bytes, jobs) = (body.to_bytes(), jobs.count.load(Ordering::Relaxed));
        let (prefix, message) = bytes.split_at(5);
        assert_eq!((&prefix[1..], jobs), (&(message.len() as u32).to_be_bytes()[..], 21));
        let found = pb::RangeResponse::decode(message).unwrap();
        assert_eq!((found.header.unwrap().revision, found.count, found.kvs.len()), (revision - 1, 20, 20));
        assert!(found.kvs.iter().all(|pair| pair.value.len() == 1 << 20) && found.encode_to_vec() == message);
    });
}

#[test]
#[ignore = "ci tier"]
fn a_range_of_very_many_small_values_is_complete() {
    run(async {
        let cluster = Cluster::start_with(1, |setup| setup.server.requests.txn_operations_max = 2_000).await;
        let mut kv = KvClient::new(cluster.channel(1)).max_decoding_message_size(usize::MAX);
        for round in 0..9 {
            let puts = (0..2_000)
                .map(|number| request_op::Request::RequestPut(put(format!("k{number}/{round}"), 500)));
            let success = puts.map(|put| pb::RequestOp { request: Some(put) }).collect();
            kv.txn(pb::TxnRequest { success, ..Default::default() }).await.unwrap();
        }
        let found = kv.range(pb::RangeRequest { limit: 17_999, ..all() }).await.unwrap().into_inner();
        assert_eq!((found.kvs.len(), found.count, found.more), (17_999, 18_000, true));
        assert!(
            found.kvs.is_sorted_by_key(|pair| &pair.key)
                && found.kvs.iter().all(|pair| pair.value.len() == 500)
        );
    });
}

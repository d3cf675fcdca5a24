//! Watches of a revision that the server reads in parts.

use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use etcd::proto::etcdserverpb as pb;
use etcd::proto::etcdserverpb::kv_client::KvClient;
use etcd::proto::etcdserverpb::watch_client::WatchClient;
use etcd::proto::etcdserverpb::watch_request::RequestUnion;
use etcd::services::{ServiceOptions, Services};
use futures_util::{FutureExt, SinkExt, StreamExt, stream};
use http_body_util::{BodyExt, Full};
use kv::client::Writer;
use kv::command::KeyRange;
use kv::server::memory::Pool;
use kv::watch::WatchRequest;
use prost::Message;
use raft::clock::{RealClock, sleep, timeout};
use testkit::in_memory::TestClock;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use super::cluster::{Cluster, run};
use super::limits::{keep_api, with_api};
use super::messages::framed;
use super::watch::{prefix, put_many};

const KEYS: usize = 500;
const VALUE_BYTES: usize = 9_000;

/// A member that has deleted 4.5 MB at the returned revision, and then put a key.
async fn after_large_delete() -> (Cluster, i64) {
    let cluster = Cluster::start(1).await;
    let revision = delete_many(&cluster).await;
    (cluster, revision)
}

async fn delete_many(cluster: &Cluster) -> i64 {
    put_many(cluster, KEYS, VALUE_BYTES).await;
    let mut client = KvClient::new(cluster.channel(1));
    let delete = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    let revision = client.delete_range(delete).await.unwrap().into_inner().header.unwrap().revision;
    client.put(pb::PutRequest { key: "k".into(), ..Default::default() }).await.unwrap();
    revision
}

/// Takes the key and the previous value of each event.
fn assert_all_deleted(events: impl Iterator<Item = (Bytes, Bytes)>) {
    let mut keys: Vec<_> = (0..KEYS).map(|key| Bytes::from(format!("k{key}"))).collect();
    keys.sort();
    let value = Bytes::from(vec![b'v'; VALUE_BYTES]);
    assert!(events.eq(keys.into_iter().map(|key| (key, value.clone()))));
}

#[test]
fn a_large_revision_is_one_message_or_fragments_that_nothing_interrupts() {
    run(async {
        let (cluster, start_revision) = after_large_delete().await;
        let create = |fragment| {
            let watch =
                pb::WatchCreateRequest { prev_kv: true, fragment, start_revision, ..prefix("k", "l") };
            RequestUnion::CreateRequest(watch)
        };
        let requests =
            [create(false), create(true), RequestUnion::ProgressRequest(pb::WatchProgressRequest {})];
        let requests =
            stream::iter(requests.map(|request| pb::WatchRequest { request_union: Some(request) }));
        let mut client = WatchClient::new(cluster.channel(1)).max_decoding_message_size(usize::MAX);
        let mut responses = client.watch(requests).await.unwrap().into_inner();
        let mut events = [Vec::new(), Vec::new()];
        loop {
            let mut response = responses.message().await.unwrap().unwrap();
            let Ok(id) = usize::try_from(response.watch_id) else { break };
            while response.fragment {
                events[id].append(&mut response.events);
                response = responses.message().await.unwrap().unwrap();
                assert_eq!((id, response.watch_id), (1, 1));
            }
            assert!(id == 0 || response.events.len() < KEYS, "it is not divided");
            events[id].append(&mut response.events);
            assert!(response.created || events[id].len() >= KEYS, "a part looks like the whole");
        }
        // The progress has come after all events.
        for mut events in events {
            assert_eq!(events.pop().unwrap().kv.unwrap().mod_revision, start_revision + 1);
            let previous = events.into_iter().map(|event| event.prev_kv.unwrap());
            assert_all_deleted(previous.map(|pair| (pair.key, pair.value)));
        }
    });
}

#[test]
fn a_large_revision_is_one_answer_for_the_own_client() {
    run(async {
        let (cluster, revision) = after_large_delete().await;
        let client = cluster.private_client(1, "");
        let from = Some(revision.cast_unsigned());
        let request = WatchRequest { from, prev_kv: true, ..WatchRequest::new(KeyRange::Prefix("k".into())) };
        let mut watch = client.watch(request).await.unwrap();
        // No other answer on the connection gets into the middle of its frame.
        let others = async {
            loop {
                client.get("k").await.unwrap();
            }
        };
        let events = tokio::select! {
            biased;
            events = watch.next() => events.unwrap(),
            () = others => unreachable!(),
        };
        let previous = events.into_iter().map(|event| event.prev_kv.unwrap());
        assert_all_deleted(previous.map(|pair| (pair.key, pair.value)));
        assert_eq!(watch.next().await.unwrap()[0].kv.key, "k");
    });
}

#[test]
fn a_large_revision_is_one_line_of_json_or_one_message_over_websocket() {
    run(async {
        let (cluster, revision) = after_large_delete().await;
        let address = cluster.address(1);
        let create = format!(
            r#"{{"create_request":{{"key":"aw==","range_end":"bA==","prev_kv":true,"start_revision":{revision}}}}}"#
        );
        let mut http = BufReader::new(TcpStream::connect(&address).await.unwrap());
        let request = format!("POST /v3/watch HTTP/1.0\r\nContent-Length: {}\r\n\r\n{create}", create.len());
        http.write_all(request.as_bytes()).await.unwrap();
        let mut lines = http.lines();
        while !lines.next_line().await.unwrap().unwrap().contains("created") {}

        let stream = TcpStream::connect(&address).await.unwrap();
        let url = format!("ws://{address}/v3/watch");
        let (mut socket, _) = tokio_tungstenite::client_async(url, stream).await.unwrap();
        socket.send(create.into()).await.unwrap();
        socket.next().await.unwrap().unwrap();
        for count in [KEYS, 1] {
            let line = lines.next_line().await.unwrap().unwrap();
            assert!(socket.next().await.unwrap().unwrap().into_text().unwrap() == line);
            let response: serde_json::Value = serde_json::from_str(&line).unwrap();
            assert_eq!(response["result"]["events"].as_array().unwrap().len(), count);
        }
    });
}

fn watch_from(start_revision: i64) -> http::Request<Full<Bytes>> {
    let create = pb::WatchCreateRequest { prev_kv: true, start_revision, ..prefix("k", "l") };
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let body = Full::new(Bytes::from(framed(0, &create.encode_to_vec())));
    http::Request::post("/etcdserverpb.Watch/Watch").body(body).unwrap()
}

#[test]
fn a_large_revision_that_is_compacted_halfway_resets_its_stream() {
    run(async {
        let found = Arc::new(OnceLock::new());
        let cluster = Cluster::start_pausable(|setup| keep_api(setup, Arc::clone(&found))).await;
        let start_revision = delete_many(&cluster).await;
        let connection = Services::new(found.get().unwrap(), ServiceOptions::default()).connect();
        let mut responses = connection.call(watch_from(start_revision)).await.into_body();
        while responses.frame().await.unwrap().unwrap().into_data().unwrap().len() < 1000 {}

        let compaction = pb::CompactionRequest { revision: start_revision + 1, physical: false };
        KvClient::new(cluster.channel(1)).compact(compaction).await.unwrap();
        // The revision is kept for five minutes.
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(6 * 60)).await;
        tokio::time::resume();
        let status = responses.collect().await.map(drop).expect_err("trailers follow half a message");
        assert_eq!(status.code(), tonic::Code::Unavailable, "{status}");
    });
}

#[test]
fn a_client_that_stops_reading_while_a_part_is_read_is_disconnected_when_others_wait() {
    run(async {
        let found = Arc::new(OnceLock::new());
        let cluster = Cluster::start_pausable(|setup| keep_api(setup, Arc::clone(&found))).await;
        let api = found.get().unwrap();
        let start_revision = delete_many(&cluster).await;
        let connection = Services::new(api, ServiceOptions::default()).connect();
        let mut responses = connection.call(watch_from(start_revision)).await.into_body();
        // The client's window ends with the head of the large message, so the stream is not polled again.
        while api.quotas().memory().pools().all(|(pool, used, _)| pool != Pool::Events || used < 64 << 10) {
            responses.frame().await.unwrap().unwrap();
        }

        let _full = api.account().charge(Pool::Events, 1 << 30);
        let mut other = pin!(api.account().reserve(Pool::Events, 0));
        assert!(other.as_mut().now_or_never().is_none());
        tokio::time::pause();
        let stuck = timeout(&TestClock, Duration::from_secs(20), connection.until_stuck()).await;
        assert!(stuck.is_ok(), "it keeps its room for ever");
    });
}

#[test]
fn the_own_client_can_write_while_its_large_revision_waits_for_room() {
    run(async {
        let (cluster, api) = with_api().await;
        let from = Some(delete_many(&cluster).await.cast_unsigned());
        // The pool has 16 MiB. Its last quarter is only for small messages.
        let memory = api.quotas().memory();
        memory.set_bytes(256 << 20);
        let of_others = api.account().charge(Pool::Events, 13 << 20);
        let client = cluster.private_client(1, "");
        let request = WatchRequest { from, prev_kv: true, ..WatchRequest::new(KeyRange::Prefix("k".into())) };
        let mut watch = client.watch(request).await.unwrap();
        let write = async {
            while memory.waiting() == 0 {
                sleep(&RealClock, Duration::from_millis(5)).await;
            }
            client.put("other", "v").await.unwrap();
            drop(of_others);
        };
        let (events, ()) = futures_util::future::join(watch.next(), write).await;
        assert_eq!(events.unwrap().len(), KEYS);
    });
}

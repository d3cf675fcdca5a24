//! Watches over gRPC.

use std::time::Duration;

use etcd::proto::etcdserverpb::kv_client::KvClient;
use etcd::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use etcd::proto::etcdserverpb::watch_client::WatchClient;
use etcd::proto::etcdserverpb::watch_request::RequestUnion;
use etcd::proto::etcdserverpb::{self as pb};
use etcd::proto::mvccpb::event::EventType;
use futures_util::stream;
use kv::command::KeyRange;
use kv::watch::WatchRequest;
use raft::clock::{Clock, RealClock, timeout};
use raft::core::{Change, NodeId};
use tokio::sync::mpsc::{self, UnboundedSender};
use tonic::Streaming;
use tonic::transport::Channel;

use super::auth::by;
use super::cluster::{Cluster, run};

/// One stream of watches.
pub(super) struct Watching {
    requests: UnboundedSender<pb::WatchRequest>,
    pub(super) responses: Streaming<pb::WatchResponse>,
}

impl Watching {
    async fn start(cluster: &Cluster, id: usize) -> Self {
        Self::on(cluster.channel(id), None).await
    }

    /// Opens a stream on a connection, perhaps with a token.
    pub(super) async fn on(channel: Channel, token: Option<&str>) -> Self {
        let (requests, mut receiver) = mpsc::unbounded_channel();
        let stream = stream::poll_fn(move |cx| receiver.poll_recv(cx));
        let request = if let Some(token) = token { by(token, stream) } else { tonic::Request::new(stream) };
        let responses = WatchClient::new(channel).watch(request).await.unwrap().into_inner();
        Self { requests, responses }
    }

    pub(super) fn send(&self, request: RequestUnion) {
        self.requests.send(pb::WatchRequest { request_union: Some(request) }).unwrap();
    }

    pub(super) async fn next(&mut self) -> pb::WatchResponse {
        self.responses.message().await.unwrap().unwrap()
    }

    /// Creates a watch and returns the answer.
    pub(super) async fn create(&mut self, request: pb::WatchCreateRequest) -> pb::WatchResponse {
        self.send(RequestUnion::CreateRequest(request));
        self.next().await
    }

    /// The next events: the watch, and each event as type, key, value and revision.
    pub(super) async fn events(&mut self) -> (i64, Vec<(EventType, String, String, i64)>) {
        let response = self.next().await;
        let event = |event: &etcd::proto::mvccpb::Event| {
            let kv = event.kv.as_ref().unwrap();
            let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
            (event.r#type(), text(&kv.key), text(&kv.value), kv.mod_revision)
        };
        (response.watch_id, response.events.iter().map(event).collect())
    }
}

pub(super) fn prefix(key: &'static str, end: &'static str) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: key.into(), range_end: end.into(), ..Default::default() }
}

/// Puts keys that begin with `k`.
pub(super) async fn put_many(cluster: &Cluster, keys: usize, value_bytes: usize) {
    let mut client = KvClient::new(cluster.channel(1));
    for first in (0..keys).step_by(100) {
        let put = |key| pb::PutRequest {
            key: format!("k{key}").into(),
            value: vec![b'v'; value_bytes].into(),
            ..Default::default()
        };
        let put = |key| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put(key))) };
        let success = (first..first + 100).map(put).collect();
        client.txn(pb::TxnRequest { success, ..Default::default() }).await.unwrap();
    }
}

/// Puts a key through a member, which then knows the new revision.
async fn put(cluster: &Cluster, id: usize, key: &'static str, value: &'static str) -> i64 {
    let put = pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() };
    KvClient::new(cluster.channel(id)).put(put).await.unwrap().into_inner().header.unwrap().revision
}

fn put_event(key: &str, value: &str, revision: i64) -> (EventType, String, String, i64) {
    (EventType::Put, key.to_owned(), value.to_owned(), revision)
}

#[test]
fn many_watches_share_a_stream() {
    run(async {
        let cluster = Cluster::start(3).await;
        let before = put(&cluster, 2, "a/1", "x").await;
        let mut watching = Watching::start(&cluster, 2).await;
        let created = watching.create(prefix("a/", "a0")).await;
        assert!(created.created && created.watch_id == 0 && created.header.unwrap().revision >= before);
        let past = pb::WatchCreateRequest { start_revision: before, watch_id: 7, ..prefix("a/", "a0") };
        assert_eq!(watching.create(past.clone()).await.watch_id, 7);
        assert_eq!(watching.events().await, (7, vec![put_event("a/1", "x", before)]));
        // An id can be used once, and a wrong request ends no other watch.
        let twice = watching.create(past).await;
        assert!(
            twice.created
                && twice.canceled
                && twice.watch_id == -1
                && twice.cancel_reason.contains("duplicate")
        );
        let empty = watching.create(prefix("b", "a")).await;
        assert!(empty.canceled && empty.cancel_reason == "mvcc: watcher range is empty");

        watching.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 7 }));
        let canceled = watching.next().await;
        assert!(canceled.canceled && canceled.watch_id == 7 && canceled.compact_revision == 0);
        let revision = put(&cluster, 2, "a/2", "y").await;
        assert_eq!(watching.events().await, (0, vec![put_event("a/2", "y", revision)]));
    });
}

#[test]
fn a_deletion_has_only_its_key_and_the_previous_pair() {
    run(async {
        let cluster = Cluster::start(1).await;
        let mut watching = Watching::start(&cluster, 1).await;
        let filters = vec![pb::watch_create_request::FilterType::Noput.into()];
        watching.create(pb::WatchCreateRequest { prev_kv: true, filters, ..prefix("k", "") }).await;
        put(&cluster, 1, "k", "1").await;
        let delete = pb::DeleteRangeRequest { key: "k".into(), ..Default::default() };
        KvClient::new(cluster.channel(1)).delete_range(delete).await.unwrap();
        let response = watching.next().await;
        let [event] = &response.events[..] else { panic!("{response:?}") };
        assert_eq!(event.r#type(), EventType::Delete);
        let kv = event.kv.as_ref().unwrap();
        assert_eq!((&kv.key[..], kv.mod_revision, kv.create_revision, kv.version), (&b"k"[..], 3, 0, 0));
        assert_eq!(event.prev_kv.as_ref().unwrap().value, "1");
    });
}

// A watch may start at the compaction revision itself. One below it is created and then cancelled, without any event.
#[test]
fn a_watch_below_the_compaction_revision_is_cancelled() {
    run(async {
        let cluster = Cluster::start(1).await;
        for value in ["1", "2", "3"] {
            put(&cluster, 1, "k", value).await;
        }
        let compact = pb::CompactionRequest { revision: 3, physical: false };
        KvClient::new(cluster.channel(1)).compact(compact).await.unwrap();
        let mut watching = Watching::start(&cluster, 1).await;
        watching.create(pb::WatchCreateRequest { start_revision: 2, ..prefix("k", "") }).await;
        let canceled = watching.next().await;
        assert!(canceled.canceled && canceled.watch_id == 0, "{canceled:?}");
        assert_eq!((canceled.compact_revision, canceled.header.unwrap().revision), (3, 4));
        let created = watching.create(pb::WatchCreateRequest { start_revision: 3, ..prefix("k", "") }).await;
        assert_eq!(created.watch_id, 1);
        assert_eq!(watching.events().await, (1, vec![put_event("k", "2", 3), put_event("k", "3", 4)]));
    });
}

#[test]
fn progress_is_reported_after_all_events() {
    run(async {
        let cluster = Cluster::start(1).await;
        let mut watching = Watching::start(&cluster, 1).await;
        watching.create(prefix("a", "b")).await;
        watching.create(prefix("a", "")).await;
        let first = put(&cluster, 1, "a", "1").await;
        let last = put(&cluster, 1, "other", "1").await;
        let mut seen = vec![watching.events().await, watching.events().await];
        seen.sort_by_key(|(id, _)| *id);
        assert_eq!(seen, [0, 1].map(|id| (id, vec![put_event("a", "1", first)])));
        watching.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
        let progress = watching.next().await;
        assert_eq!((progress.watch_id, progress.events.len()), (-1, 0));
        assert_eq!(progress.header.unwrap().revision, last);
    });
}

// Previous values are read on another thread, so watches get a change some time after it was acknowledged.
#[test]
fn progress_includes_all_acknowledged_changes() {
    run(async {
        let cluster = Cluster::start(1).await;
        let mut client = KvClient::new(cluster.channel(1));
        let (mut watching, mut other) =
            (Watching::start(&cluster, 1).await, Watching::start(&cluster, 1).await);
        watching.create(prefix("a", "b")).await;
        other.create(pb::WatchCreateRequest { prev_kv: true, ..prefix("k", "l") }).await;
        put_many(&cluster, 5_000, 1).await;
        let delete = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        let deleted = client.delete_range(delete).await.unwrap().into_inner();
        watching.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
        assert_eq!(watching.next().await.header.unwrap().revision, deleted.header.unwrap().revision);
    });
}

// The hub spreads the batches of a crowd over time, so new events are nearly always waiting for each of them.
#[test]
fn progress_is_reported_to_a_watch_that_never_catches_up() {
    run(async {
        let cluster = Cluster::start(1).await;
        let mut watching = Watching::start(&cluster, 1).await;
        watching.create(prefix("a", "b")).await;
        let same = WatchRequest::new(KeyRange::HalfOpen { start: "a".into(), end: "b".into() });
        for _ in 0..200 {
            let mut watcher = cluster.nodes[0].watches().watch(&same);
            tokio::spawn(async move { while watcher.next().await.is_ok() {} });
        }
        // Each batch has one of these events, and the next one is already there.
        let mut client = KvClient::new(cluster.channel(1));
        let large =
            pb::PutRequest { key: "a".into(), value: vec![b'v'; 600_000].into(), ..Default::default() };
        let mut put = async || client.put(large.clone()).await.unwrap().into_inner().header.unwrap().revision;
        put().await;
        let asked = put().await;
        watching.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
        for _ in 0..30 {
            put().await;
            let response = watching.next().await;
            if response.watch_id == -1 {
                return assert!(response.header.unwrap().revision >= asked);
            }
        }
        panic!("no progress was reported");
    });
}

// The answer to the first request is too old for the second one.
#[test]
fn a_second_request_for_progress_is_answered_too() {
    run(async {
        let cluster = Cluster::start(1).await;
        let mut watching = Watching::start(&cluster, 1).await;
        watching.create(prefix("a", "b")).await;
        let mut client = KvClient::new(cluster.channel(1));
        let large =
            pb::PutRequest { key: "a".into(), value: vec![b'v'; 600_000].into(), ..Default::default() };
        let mut asked = 0;
        // The watch falls behind, because the client reads slowly.
        for (puts, reads) in [(16, 8), (40, 0)] {
            for _ in 0..puts {
                asked = client.put(large.clone()).await.unwrap().into_inner().header.unwrap().revision;
            }
            watching.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
            for _ in 0..reads {
                watching.next().await;
            }
        }
        loop {
            let response = timeout(&RealClock, Duration::from_secs(60), watching.next()).await;
            let response = response.expect("the second request got no answer");
            if response.watch_id == -1 && response.header.unwrap().revision >= asked {
                break;
            }
        }
    });
}

// Many events of one revision are encoded in the background, which takes a while.
#[test]
fn progress_never_overtakes_many_events() {
    run(async {
        let cluster = Cluster::start(1).await;
        let mut client = KvClient::new(cluster.channel(1));
        put_many(&cluster, 2_000, 5_000).await;
        let mut watching = Watching::start(&cluster, 1).await;
        watching.create(pb::WatchCreateRequest { prev_kv: true, fragment: true, ..prefix("k", "l") }).await;
        let delete = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
        let deleting = tokio::spawn(async move { client.delete_range(delete).await.unwrap().into_inner() });
        let mut reported = 0;
        let mut events = 0;
        while events == 0 {
            watching.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
            let response = watching.next().await;
            events = response.events.len();
            if events == 0 {
                reported = response.header.unwrap().revision;
            }
        }
        assert!(reported < deleting.await.unwrap().header.unwrap().revision);
    });
}

#[test]
fn a_watch_without_events_reports_its_progress_if_the_client_wants_that() {
    run(async {
        let cluster = Cluster::start(1).await;
        let mut watching = Watching::start(&cluster, 1).await;
        watching.create(prefix("a", "b")).await;
        let wants = pb::WatchCreateRequest { progress_notify: true, ..prefix("a", "b") };
        let id = watching.create(wants).await.watch_id;
        let last = put(&cluster, 1, "other", "1").await;
        loop {
            let progress = watching.next().await;
            assert_eq!((progress.watch_id, progress.events.len()), (id, 0));
            if progress.header.unwrap().revision == last {
                break;
            }
        }
    });
}

// Without the option, all events of a revision come in one response, however large.
#[test]
fn only_a_client_that_allows_it_gets_fragments() {
    run(async {
        let cluster = Cluster::start(1).await;
        let mut watching = Watching::start(&cluster, 1).await;
        watching.create(pb::WatchCreateRequest { prev_kv: true, ..prefix("k", "l") }).await;
        watching.create(pb::WatchCreateRequest { prev_kv: true, fragment: true, ..prefix("k", "l") }).await;
        let value = vec![b'v'; 400_000];
        let txn = |value: &[u8]| pb::TxnRequest {
            success: ["k1", "k2", "k3"]
                .into_iter()
                .map(|key| pb::PutRequest {
                    key: key.into(),
                    value: value.to_vec().into(),
                    ..Default::default()
                })
                .map(|put| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) })
                .collect(),
            ..Default::default()
        };
        let mut client = KvClient::new(cluster.channel(1));
        client.txn(txn(&value)).await.unwrap();
        client.txn(txn(&value)).await.unwrap();
        let (mut whole, mut parts, mut fragments) = (0, 0, 0);
        while whole < 6 || parts < 6 {
            let response = watching.next().await;
            match response.watch_id {
                0 => whole += response.events.len(),
                _ => parts += response.events.len(),
            }
            assert!(!response.fragment || response.watch_id == 1);
            fragments += usize::from(response.fragment);
        }
        assert!(fragments > 0);
    });
}

#[test]
fn a_stream_that_needs_a_leader_ends_without_one() {
    run(async {
        let mut cluster = Cluster::start(3).await;
        let watch = async |cluster: &Cluster| {
            let mut request = tonic::Request::new(stream::pending());
            request.metadata_mut().insert("hasleader", "true".parse().unwrap());
            let mut responses = WatchClient::new(cluster.channel(1)).watch(request).await?.into_inner();
            responses.message().await
        };
        // Member 1 may still believe in a leader, even in itself, but it has to ask for the users before its first watch.
        for node in cluster.nodes.split_off(1) {
            node.shutdown().await;
        }
        for _ in 0..2 {
            let begun = RealClock.now();
            let error = watch(&cluster).await.unwrap_err();
            assert_eq!(error.message(), "etcdserver: no leader");
            assert!(RealClock.now().since(begun).as_millis() >= 200, "an election needs some time");
        }
    });
}

// etcd's clients would give the watch up after "no leader", although the other members serve it.
#[test]
fn a_stream_of_a_member_whose_node_has_stopped_sends_its_client_elsewhere() {
    run(async {
        let cluster = Cluster::start(1).await;
        let watch = async || {
            let mut request = tonic::Request::new(stream::pending());
            request.metadata_mut().insert("hasleader", "true".parse().unwrap());
            WatchClient::new(cluster.channel(1)).watch(request).await.map(tonic::Response::into_inner)
        };
        let mut open = watch().await.unwrap();
        // As after a removal, the server outlives the node.
        cluster.nodes[0].raft().shutdown().await;
        assert_eq!(open.message().await.unwrap_err().message(), "etcdserver: leader changed");
        let again = async { watch().await?.message().await };
        assert_eq!(again.await.unwrap_err().message(), "etcdserver: leader changed");
    });
}

// A removed member runs for another election timeout, in which a short lease would expire.
#[test]
#[ignore = "ci tier"]
fn a_removed_member_sends_its_clients_elsewhere_before_it_stops() {
    run(async {
        // The third member does not stand for election, and runs for long after its removal.
        let cluster = Cluster::start_with(3, |setup| {
            if setup.raft.core.id == NodeId(3) {
                setup.raft.core.election_timeout_ticks *= 30;
            }
        });
        let cluster = cluster.await;
        let mut open =
            WatchClient::new(cluster.channel(3)).watch(stream::pending()).await.unwrap().into_inner();
        KvClient::new(cluster.channel(3))
            .put(pb::PutRequest { key: "k".into(), ..Default::default() })
            .await
            .unwrap();
        let leader = cluster.nodes[2].raft().leadership().borrow().leader.unwrap();
        let leader = cluster.nodes.iter().find(|node| node.raft().id() == leader).unwrap();
        leader.raft().change_membership(vec![Change::Remove(NodeId(3))]).await.unwrap();

        let ended = timeout(&RealClock, Duration::from_secs(15), open.message()).await.unwrap();
        assert_eq!(ended.unwrap_err().message(), "etcdserver: leader changed");

        // It must not take the loss of its leader for a lost majority, and hand out its old state.
        let mut leadership = cluster.nodes[2].raft().leadership();
        // The wait also ends if the node stops first. A stopped member must refuse too.
        let leaderless = leadership.wait_for(|now| now.leader.is_none());
        drop(timeout(&RealClock, Duration::from_secs(60), leaderless).await.unwrap());
        let backup = async {
            MaintenanceClient::new(cluster.channel(3))
                .snapshot(pb::SnapshotRequest {})
                .await?
                .into_inner()
                .message()
                .await
        };
        backup.await.unwrap_err();
    });
}

// Kubernetes repeats a refused watch at once, for each kind of object.
#[test]
fn a_stream_that_needs_a_leader_waits_while_the_member_starts() {
    run(async {
        let watch = async |channel| {
            let mut request = tonic::Request::new(stream::pending());
            request.metadata_mut().insert("hasleader", "true".parse().unwrap());
            WatchClient::new(channel).watch(request).await
        };
        Cluster::start(1).await.request_at_start(watch).await.unwrap();
    });
}

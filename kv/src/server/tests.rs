//! Tests of servers with real nodes, in clusters of one and of three, on an in-memory network and real disks.

use std::path::Path;

use bytes::Bytes;
use raft::clock::BoxFuture;
use raft::core::{self, NodeId, Reason, RequestError};
use raft::disk::RealDisk;
use raft::net::{BoxStream, Net};
use raft::node::NodeOptions;
use raft::wal::WalOptions;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;
use crate::client::{Client, ClientError, ClientOptions, ClientReason, Consistency, Writer};
use crate::command::{
    CommandBody, Compare, CompareTarget, KeyRange, Operation, Put, Range, Refusal, Relation, Txn,
    TxnOperation,
};
use crate::state_machine::KvOptions;
use crate::store::{MemoryDisk, StoreKind};
use crate::version::ClusterVersion;
use crate::wire::{
    Answer, BackupBegun, ClientHello, FRAME_BYTES_MAX, FrameStream, Outcome, ReadMode, Reply, Request,
    RequestBody, ServerHello, ServerReason,
};
use testkit::in_memory::{TestNet, net};

mod backup;
mod damage;
mod forwarding;
mod health;
mod leases;
mod membership;
mod ranges;
mod rights;
mod slow_links;
mod space;
mod stalled_disk;
mod tokens;
mod upgrades;
mod watches;

/// How long a test waits for something that must happen.
const PATIENCE: Duration = Duration::from_secs(60);

fn run<F: Future>(future: F) -> F::Output {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

fn environment(net: &Arc<TestNet>) -> Environment {
    let net: raft::net::SharedNet = Arc::<TestNet>::clone(net);
    Environment {
        clock: Arc::new(raft::clock::RealClock),
        net,
        disk: Arc::new(RealDisk),
        blocking: Arc::new(raft::blocking::RealBlocking),
    }
}

/// Options for node `id` of a cluster of `nodes`. Its log is below `dir`, its state in memory.
fn setup(dir: &Path, id: u64, nodes: u64) -> NodeSetup {
    // Long enough to keep the leader on a busy machine. A single node waits for the timeout when it starts.
    let election_timeout_ticks = if nodes == 1 { 15 } else { 100 };
    let core = core::Config { election_timeout_ticks, heartbeat_ticks: 3, ..core::Config::new(NodeId(id)) };
    let member =
        |n| core::Member { context: format!("client{n}").into(), ..core::Member::at(format!("peer{n}")) };
    let peers = (1..=nodes).map(|n| (NodeId(n), member(n))).collect();
    let clients = (1..=nodes).map(|n| (NodeId(n), format!("client{n}"))).collect();
    let data_dir = dir.join(format!("n{id}"));
    let mut raft = NodeOptions::new(core, data_dir.clone(), format!("peer{id}"), peers);
    raft.wal = WalOptions { segment_bytes: 8 << 20, recycled_max: 0 };
    raft.peer.connect_timeout = PATIENCE;
    let mut server = ServerOptions::new(NodeId(id), format!("client{id}"), clients);
    server.shutdown_timeout = PATIENCE;
    let kv = KvOptions::new(data_dir.join("store"), StoreKind::Memory(MemoryDisk::default()));
    NodeSetup { raft, kv, server }
}

fn client(net: &Arc<TestNet>, endpoints: &[&str]) -> Client {
    let clock = Arc::new(raft::clock::RealClock);
    let options = ClientOptions { request_timeout: PATIENCE, ..ClientOptions::default() };
    Client::new(clock, environment(net).net, endpoints.iter().copied(), options).unwrap()
}

/// Starts a cluster of one node, and a client.
async fn one(net: &Arc<TestNet>, dir: &Path, change: impl FnOnce(&mut ServerOptions)) -> (Node, Client) {
    let mut setup = setup(dir, 1, 1);
    change(&mut setup.server);
    let node = Node::start(setup, environment(net)).await.unwrap();
    let client = client(net, &["client1"]);
    formed(std::slice::from_ref(&node)).await;
    client.get("x").await.unwrap();
    (node, client)
}

/// Waits until a new cluster has a leader, and has written the entry that raises its version.
async fn formed(nodes: &[Node]) {
    let raised = async {
        while nodes.iter().any(|node| node.reader().cluster_version() < ClusterVersion::NEWEST) {
            clock::sleep(&clock::RealClock, Duration::from_millis(2)).await;
        }
    };
    clock::timeout(&clock::RealClock, PATIENCE, raised).await.unwrap();
}

/// Connects without the client library, to send arbitrary frames.
async fn raw(net: &Arc<TestNet>) -> FrameStream {
    let mut frames = FrameStream::new(net.connect("client1").await.unwrap(), FRAME_BYTES_MAX);
    frames.push(&ClientHello::CURRENT).unwrap();
    frames.send().await.unwrap();
    let hello: Option<ServerHello> = frames.receive().await.unwrap();
    assert!(matches!(hello, Some(ServerHello::Welcome { node: NodeId(1), .. })), "{hello:?}");
    frames
}

fn put(key: &str, value: Vec<u8>) -> RequestBody {
    let put = Put::new(Bytes::from(key.to_owned()), value);
    RequestBody::Propose(CommandBody::of(Operation::Put(put)))
}

fn leads(node: &Node) -> bool {
    node.raft().leadership().borrow().role == core::RoleName::Leader
}

fn refused(reason: Reason) -> Outcome {
    Err(ServerReason::from(reason).into())
}

fn is_over_limit(error: &ClientError) -> bool {
    let reason = error.reason();
    matches!(reason, ClientReason::Server { reason: ServerReason::Limit(_), .. })
}

fn all() -> Range {
    Range::of(KeyRange::Prefix(Bytes::new()))
}

#[test]
fn every_kind_of_request_works() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let (node, client) = one(&net, dir.path(), |_| {}).await;
        assert_eq!(client.put("a", "1").await.unwrap(), 2);
        let session = client.session(Duration::from_secs(10)).await.unwrap();
        assert_eq!(session.put("b", "2").await.unwrap(), 3);
        let kv = client.get("b").await.unwrap().unwrap();
        assert_eq!((kv.value.as_ref(), kv.mod_revision, kv.version), (b"2".as_slice(), 3, 1));
        let compare = Compare::of("a", Relation::Equal, CompareTarget::Value("1".into()));
        let txn = Txn {
            compares: vec![compare],
            success: vec![TxnOperation::Put(Put::new("c", "3")), TxnOperation::Range(all())],
            failure: vec![],
        };
        let done = session.txn(txn).await.unwrap();
        assert!(done.succeeded && done.revision == 4 && done.results.len() == 2, "{done:?}");
        assert_eq!(client.range(all(), Consistency::Serializable).await.unwrap().count, 3);
        assert_eq!(session.delete(KeyRange::Key("a".into()), true).await.unwrap().0, 1);
        client.compact(5).await.unwrap();
        let old = Range { revision: Some(1), ..all() };
        let error = client.range(old, Consistency::Linearizable).await.unwrap_err();
        assert!(
            matches!(
                error,
                ClientError::NotDone(ClientReason::Refused(Refusal::RevisionCompacted { oldest: 5, .. }))
            ),
            "{error}"
        );
        session.close().await.unwrap();
        let members = client.members().await.unwrap();
        assert!(members.len() == 1 && members[0].leader && members[0].client == "client1", "{members:?}");
        let report = client.status("client1").await.unwrap();
        assert_eq!((report.id, report.leader, report.revision, report.compacted), (1, Some(1), 5, 5));
        assert!(report.commit == report.last && report.log_bytes > 0 && report.term > 0, "{report:?}");
        node.shutdown().await;
    });
}

#[test]
fn a_range_larger_than_one_answer_is_read_in_pages() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let (node, client) = one(&net, dir.path(), |_| {}).await;
        for n in 0..5 {
            client.put(format!("k{n}"), vec![n; 1 << 20]).await.unwrap();
        }
        let whole = client.range(all(), Consistency::Linearizable).await.unwrap();
        assert_eq!((whole.kvs.len(), whole.count, whole.more), (5, 5, false));
        assert!(
            whole.kvs.iter().enumerate().all(|(n, kv)| kv.value.len() == 1 << 20 && kv.value[0] == n as u8)
        );
        node.shutdown().await;
    });
}

#[test]
fn a_server_answers_before_its_node_is_running() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let server = Server::listen(setup(dir.path(), 1, 3).server, &environment(&net)).await.unwrap();
        let mut frames = raw(&net).await;
        let bodies = [
            put("k", vec![]),
            RequestBody::Range { range: all(), after: None, mode: ReadMode::Serializable },
        ];
        for (id, body) in bodies.into_iter().enumerate() {
            frames.push(&Request { timeout_ms: 60_000, token: Bytes::new(), id: id as u64, body }).unwrap();
            frames.send().await.unwrap();
            let answer: Answer = frames.receive().await.unwrap().unwrap();
            assert_eq!((answer.outcome, answer.leader), (refused(Reason::NotLeader { leader: None }), None));
        }
        let client = client(&net, &["client1"]);
        assert_eq!(client.members().await.unwrap().len(), 3);
        server.service.local.stop();
        frames
            .push(&Request { timeout_ms: 60_000, token: Bytes::new(), id: 9, body: put("k", vec![]) })
            .unwrap();
        frames.send().await.unwrap();
        let answer: Answer = frames.receive().await.unwrap().unwrap();
        assert_eq!(answer.outcome, refused(Reason::Stopped));
        assert_eq!(client.status("client1").await.unwrap().voters, [1, 2, 3]);
        server.shutdown().await;
    });
}

#[test]
fn each_of_many_requests_on_one_connection_is_answered_once() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let (node, _) = one(&net, dir.path(), |_| {}).await;
        let mut frames = raw(&net).await;
        for id in 0..500 {
            let body = match id % 3 {
                0 => put("k", vec![7; 100]),
                1 => RequestBody::Range { range: all(), after: None, mode: ReadMode::Leader },
                _ => RequestBody::Members,
            };
            frames.push(&Request { timeout_ms: 60_000, token: Bytes::new(), id, body }).unwrap();
        }
        frames.send().await.unwrap();
        let mut open: std::collections::BTreeSet<u64> = (0..500).collect();
        while !open.is_empty() {
            let Answer { id, outcome, .. } = frames.receive().await.unwrap().unwrap();
            assert!(open.remove(&id), "request {id} is answered twice");
            match (id % 3, outcome) {
                (0, Ok(Reply::Command(_))) | (1, Ok(Reply::Range(_))) | (2, Ok(Reply::Members(_))) => {}
                (_, outcome) => panic!("request {id}: {outcome:?}"),
            }
        }
        node.shutdown().await;
    });
}

#[test]
fn invalid_bytes_end_only_their_own_connection() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let (node, client) = one(&net, dir.path(), |_| {}).await;
        let mut good = raw(&net).await;
        // Invalid bytes instead of a hello, and after it.
        let mut stranger = net.connect("client1").await.unwrap();
        stranger.write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        let mut left = Vec::new();
        stranger.read_to_end(&mut left).await.unwrap();
        assert!(left.is_empty(), "{left:?}");
        let mut bad = raw(&net).await;
        bad.push(&(1u64, 99u32)).unwrap();
        bad.send().await.unwrap();
        assert!(bad.receive::<Answer>().await.unwrap().is_none(), "it is closed without an answer");
        good.push(&Request { timeout_ms: 60_000, token: Bytes::new(), id: 1, body: RequestBody::Members })
            .unwrap();
        good.send().await.unwrap();
        assert!(good.receive::<Answer>().await.unwrap().is_some());
        client.put("still", "here").await.unwrap();
        node.shutdown().await;
    });
}

#[test]
fn a_client_of_another_version_is_told_why_it_is_refused() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let (node, _) = one(&net, dir.path(), |_| {}).await;
        let mut frames = FrameStream::new(net.connect("client1").await.unwrap(), FRAME_BYTES_MAX);
        frames.push(&ClientHello { protocol_min: 77, protocol_max: 78, ..ClientHello::CURRENT }).unwrap();
        frames.send().await.unwrap();
        let Some(ServerHello::Refused { reason }) = frames.receive().await.unwrap() else {
            panic!("not refused")
        };
        assert!(reason.contains("77 to 78"), "{reason}");
        assert!(frames.receive::<Answer>().await.unwrap().is_none());
        node.shutdown().await;
    });
}

#[test]
fn requests_above_a_limit_are_refused_before_they_reach_the_log() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let (node, client) = one(&net, dir.path(), |options| options.requests.request_bytes_max = 2000).await;
        let last = node.raft().status().await.unwrap().core.last;
        let step = |n: u32| TxnOperation::Put(Put::new(n.to_string(), ""));
        let many = Txn { compares: vec![], success: (0..129).map(step).collect(), failure: vec![] };
        let attempts = [
            Operation::Put(Put::new("k", vec![0; 2000])),
            Operation::Put(Put::new(vec![1; 1001], vec![0; 1000])),
            Operation::Txn(many),
        ];
        for operation in attempts {
            let error = client.operate(operation).await.unwrap_err();
            assert!(is_over_limit(&error), "{error}");
            assert_eq!(error.to_string().lines().count(), 1);
        }
        let error = client.put("", "v").await.unwrap_err();
        assert!(is_over_limit(&error), "{error}");
        assert_eq!(node.raft().status().await.unwrap().core.last, last);
        node.shutdown().await;
    });
}

#[test]
fn requests_beyond_every_limit_wait_and_are_done() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let (node, client) = one(&net, dir.path(), |options| {
            options.limits.requests_per_connection_max = 20;
            options.limits.proposals_max = 2;
            options.limits.reads_max = 2;
        })
        .await;
        // Two answers fill the connection's output.
        client.put("large", vec![0; 600 << 10]).await.unwrap();
        let (mut a, mut b) = (raw(&net).await, raw(&net).await);
        for id in 0..90 {
            let mode = if id % 2 == 0 { ReadMode::Leader } else { ReadMode::Serializable };
            let one = Range { range: KeyRange::Key("k".into()), ..all() };
            let body = match id % 3 {
                0 => put("k", vec![]),
                1 => RequestBody::Range { range: one, after: None, mode },
                _ => RequestBody::Range { range: all(), after: None, mode },
            };
            for frames in [&mut a, &mut b] {
                frames
                    .push(&Request { id, timeout_ms: 60_000, token: Bytes::new(), body: body.clone() })
                    .unwrap();
            }
        }
        a.send().await.unwrap();
        b.send().await.unwrap();
        for frames in [&mut a, &mut b] {
            for _ in 0..90 {
                let Answer { id, outcome, .. } = frames.receive().await.unwrap().unwrap();
                assert!(outcome.is_ok(), "request {id}: {outcome:?}");
            }
        }
        node.shutdown().await;
    });
}

#[test]
fn the_limit_on_the_memory_for_commands_counts_all_connections() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let (node, _) = one(&net, dir.path(), |options| options.limits.proposal_bytes_max = 2000).await;
        let (mut a, mut b) = (raw(&net).await, raw(&net).await);
        for id in 0..20 {
            a.push(&Request { timeout_ms: 60_000, token: Bytes::new(), id, body: put("k", vec![0; 900]) })
                .unwrap();
            b.push(&Request { timeout_ms: 60_000, token: Bytes::new(), id, body: put("k", vec![0; 900]) })
                .unwrap();
        }
        a.send().await.unwrap();
        b.send().await.unwrap();
        let mut overloaded = 0;
        for _ in 0..20 {
            for frames in [&mut a, &mut b] {
                let answer = frames.receive::<Answer>().await.unwrap().unwrap();
                overloaded += u32::from(matches!(
                    answer.outcome,
                    Err(RequestError::NotDone(ServerReason::Overloaded { .. }))
                ));
            }
        }
        assert!((1..=38).contains(&overloaded), "{overloaded}");
        // The quota is free again.
        a.push(&Request { timeout_ms: 60_000, token: Bytes::new(), id: 99, body: put("k", vec![]) }).unwrap();
        a.send().await.unwrap();
        assert!(a.receive::<Answer>().await.unwrap().unwrap().outcome.is_ok());
        node.shutdown().await;
    });
}

#[test]
fn clients_that_send_or_read_nothing_are_disconnected() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let (node, client) = one(&net, dir.path(), |options| {
            options.handshake_timeout = Duration::from_millis(500);
            options.idle_max = Duration::from_millis(800);
        })
        .await;
        let mut silent = net.connect("client1").await.unwrap();
        let mut left = Vec::new();
        silent.read_to_end(&mut left).await.unwrap();
        let mut idle = raw(&net).await;
        assert!(idle.receive::<Answer>().await.unwrap().is_none(), "an idle connection is closed");
        // The client does not read its answers, which are more than the stream and the server's buffer hold.
        client.put("large", vec![0; 1 << 20]).await.unwrap();
        let mut stalled = raw(&net).await;
        for id in 0..20 {
            stalled
                .push(&Request {
                    timeout_ms: 60_000,
                    token: Bytes::new(),
                    id,
                    body: RequestBody::Range { range: all(), after: None, mode: ReadMode::Serializable },
                })
                .unwrap();
        }
        stalled.send().await.unwrap();
        // The server reads no more requests, so writing them ends when it closes the connection.
        let closed = async {
            while stalled.send().await.is_ok() {
                let members =
                    Request { timeout_ms: 60_000, token: Bytes::new(), id: 99, body: RequestBody::Members };
                stalled.push(&members).unwrap();
            }
        };
        let closed = clock::timeout(&raft::clock::RealClock, PATIENCE, closed).await;
        assert!(closed.is_ok(), "a client that reads nothing is not disconnected");
        let mut answers = 0;
        while let Ok(Some(answer)) = stalled.receive::<Answer>().await {
            answers += u32::from(answer.id < 20);
        }
        assert!(answers < 20, "the server kept all {answers} answers for a client that read nothing");
        node.shutdown().await;
    });
}

#[test]
fn a_server_reads_no_requests_from_a_client_that_reads_no_answers() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let (node, client) =
            one(&net, dir.path(), |options| options.shutdown_timeout = Duration::from_millis(50)).await;
        client.put("large", vec![0; 1 << 20]).await.unwrap();
        let mut stalled = raw(&net).await;
        let request = |id| Request {
            timeout_ms: 60_000,
            token: Bytes::new(),
            id,
            body: RequestBody::Range { range: all(), after: None, mode: ReadMode::Serializable },
        };
        for id in 0..100_000 {
            stalled.push(&request(id)).unwrap();
        }
        let sent = clock::timeout(&raft::clock::RealClock, Duration::from_millis(500), stalled.send()).await;
        assert!(sent.is_err(), "the server took {} bytes of requests", stalled.written_bytes());
        node.shutdown().await;
    });
}

#[test]
fn connections_above_the_limit_are_closed() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let (node, _client) = one(&net, dir.path(), |options| options.limits.connections_max = 2).await;
        let _second = raw(&net).await;
        let mut third = FrameStream::new(net.connect("client1").await.unwrap(), FRAME_BYTES_MAX);
        third.push(&ClientHello::CURRENT).unwrap();
        // The server may have closed it already.
        let _ = third.send().await;
        assert!(third.receive::<ServerHello>().await.unwrap().is_none());
        node.shutdown().await;
    });
}

/// Answers every connection in the same way.
struct Page;

impl FrontEnd for Page {
    fn serve(
        &self,
        mut stream: BoxStream,
        _: Remote,
        _: Port,
        _: BoxFuture<'static, ()>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move { stream.write_all(b"healthy").await.unwrap() })
    }
}

#[test]
fn pages_for_operators_are_served_although_clients_have_taken_all_connections() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let (node, _client) = one(&net, dir.path(), |options| {
            options.limits.connections_max = 1;
            options.pages_listen = Some("pages".to_owned());
            options.front_end = Some(Arc::new(|_: Api| Arc::new(Page) as Arc<dyn FrontEnd>));
        })
        .await;
        let mut page = net.connect("pages").await.unwrap();
        page.write_all(b"GET").await.unwrap();
        let mut text = String::new();
        page.read_to_string(&mut text).await.unwrap();
        assert_eq!(text, "healthy");
        node.shutdown().await;
    });
}

#[test]
fn shutdown_finishes_running_requests_and_refuses_new_ones() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let (node, _) = one(&net, dir.path(), |_| {}).await;
        let mut frames = raw(&net).await;
        for id in 0..100 {
            frames
                .push(&Request { timeout_ms: 60_000, token: Bytes::new(), id, body: put("k", vec![1; 1000]) })
                .unwrap();
        }
        frames.send().await.unwrap();
        // The first answer shows that the server has started to handle the requests.
        let first = frames.receive::<Answer>().await.unwrap().unwrap();
        assert!(first.outcome.is_ok());
        let stopping = tokio::spawn(node.shutdown());
        let mut answered = 1;
        while let Some(Answer { id, outcome, .. }) = frames.receive::<Answer>().await.unwrap() {
            assert!(outcome.is_ok() || outcome == refused(Reason::Stopped), "{id}: {outcome:?}");
            answered += 1;
        }
        assert_eq!(answered, 100, "each request is either done or refused");
        stopping.await.unwrap();
        assert!(net.connect("client1").await.is_err());
    });
}

#[test]
fn acknowledged_writes_survive_restarts() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        for round in 1..=3 {
            let (node, client) = one(&net, dir.path(), |_| {}).await;
            assert_eq!(client.put(format!("k{round}"), "v").await.unwrap(), round + 1);
            assert_eq!(client.range(all(), Consistency::Linearizable).await.unwrap().count, round);
            node.shutdown().await;
        }
    });
}

/// Starts a cluster of three nodes.
async fn three(net: &Arc<TestNet>, dir: &Path) -> Vec<Node> {
    let starting = (1..=3).map(|id| tokio::spawn(Node::start(setup(dir, id, 3), environment(net))));
    let mut nodes = Vec::new();
    for node in starting.collect::<Vec<_>>() {
        nodes.push(node.await.unwrap().unwrap());
    }
    formed(&nodes).await;
    nodes
}

#[test]
fn followers_redirect_to_the_leader_and_a_session_survives_its_loss() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let mut nodes = three(&net, dir.path()).await;
        let client = client(&net, &["client1", "client2", "client3"]);
        let session = client.session(Duration::from_secs(600)).await.unwrap();
        for n in 1..=20 {
            assert_eq!(session.put(format!("before{n}"), "v").await.unwrap(), n + 1);
        }
        let leader = nodes[0].raft().leadership().borrow().leader.unwrap();
        let hint = Some(format!("client{}", leader.0));
        let follower = format!("client{}", leader.0 % 3 + 1);
        let mut frames = FrameStream::new(net.connect(&follower).await.unwrap(), FRAME_BYTES_MAX);
        frames.push(&ClientHello::CURRENT).unwrap();
        frames
            .push(&Request { timeout_ms: 60_000, token: Bytes::new(), id: 1, body: put("k", vec![]) })
            .unwrap();
        frames.send().await.unwrap();
        let _: ServerHello = frames.receive().await.unwrap().unwrap();
        let answer: Answer = frames.receive().await.unwrap().unwrap();
        assert_eq!(answer.outcome, refused(Reason::NotLeader { leader: Some(leader) }));
        assert_eq!(answer.leader, hint);

        // The leader stops while commands are running. Each command must be applied exactly once.
        let session = Arc::new(session);
        let puts: Vec<_> = (0..50)
            .map(|n| {
                let session = Arc::clone(&session);
                tokio::spawn(async move { session.put(format!("during{n}"), "v").await })
            })
            .collect();
        let at = nodes.iter().position(|node| node.raft().id() == leader).unwrap();
        nodes.remove(at).shutdown().await;
        for put in puts {
            put.await.unwrap().unwrap();
        }
        let kvs = client.range(all(), Consistency::Linearizable).await.unwrap().kvs;
        assert_eq!(kvs.len(), 70);
        assert!(kvs.iter().all(|kv| kv.version == 1), "{kvs:?}");
        for node in nodes {
            node.shutdown().await;
        }
    });
}

//! Tests that back up a live cluster and restore a new cluster from the backup.

use std::path::PathBuf;

use raft::snapshot::NO_CLUSTER;

use super::*;
use crate::backup::{self, BackupError, REVISION_BUMP};
use crate::command::{Caller, Response, SessionId, SessionStamp};

fn disk() -> raft::disk::SharedDisk {
    Arc::new(RealDisk)
}

/// Starts three nodes, and a client. The nodes form a cluster unless they belong to one.
async fn three(net: &Arc<TestNet>, dir: &Path) -> (Vec<Node>, Client) {
    // Different clusters must draw different ids, so the seed depends on the directory.
    let seed = u64::from(crc32c::crc32c(dir.as_os_str().as_encoded_bytes()));
    let started = (1..=3).map(|id| {
        let mut setup = setup(dir, id, 3);
        setup.raft.core.seed += seed;
        Node::start(setup, environment(net))
    });
    let nodes = futures_util::future::try_join_all(started).await.unwrap();
    let client = client(net, &["client1", "client2", "client3"]);
    formed(&nodes).await;
    client.get("x").await.unwrap();
    (nodes, client)
}

async fn stop(nodes: Vec<Node>) {
    for node in nodes {
        node.raft().shutdown().await;
    }
}

/// Reads a backup from one of these nodes and writes it to `path`.
async fn save(net: &Arc<TestNet>, endpoints: &[&str], path: &Path) -> BackupBegun {
    let client = client(net, endpoints);
    let mut stream = client.backup(PATIENCE).await.unwrap();
    let (begun, mut bytes) = (*stream.begun(), Vec::new());
    while let Some(frame) = stream.next().await.unwrap() {
        bytes.extend_from_slice(&frame);
    }
    assert_eq!(bytes.len() as u64, begun.bytes);
    std::fs::write(path, bytes).unwrap();
    begun
}

fn restore_three(path: &Path, dir: &Path, bump: u64) {
    for id in 1..=3 {
        backup::restore(&disk(), path, &dir.join(format!("n{id}")), bump).unwrap();
    }
}

async fn pairs(client: &Client) -> Vec<(Bytes, Bytes, u64)> {
    let result = client.range(all(), Consistency::Linearizable).await.unwrap();
    result.kvs.into_iter().map(|kv| (kv.key, kv.value, kv.mod_revision)).collect()
}

/// Runs a cluster with some history, a session and more data than fits into a frame, and backs it up from a follower.
async fn saved(net: &Arc<TestNet>, dir: &Path) -> (PathBuf, Vec<(Bytes, Bytes, u64)>, SessionId) {
    let (nodes, client) = three(net, dir).await;
    let session = client.session(Duration::from_secs(600)).await.unwrap();
    for n in 0..20_u8 {
        session.put(format!("k{:02}", n % 12), vec![n; 100_000]).await.unwrap();
    }
    client.delete(KeyRange::Key("k03".into()), false).await.unwrap();
    let path = dir.join("backup");
    let follower =
        (1..=3).find(|id| nodes[id - 1].raft().leadership().borrow().role != core::RoleName::Leader);
    save(net, &[&format!("client{}", follower.unwrap())], &path).await;
    let pairs = pairs(&client).await;
    client.put("later", "not in the backup").await.unwrap();
    stop(nodes).await;
    (path, pairs, session.id())
}

#[test]
fn a_restored_cluster_has_everything_acknowledged_before_the_backup() {
    run(async {
        let (net, old, new) = (net(), tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (path, before, session) = saved(&net, old.path()).await;
        let found = backup::inspect(&disk(), &path).unwrap();
        assert_eq!((found.revision, found.keys, found.versions, found.sessions), (22, 11, 21, 1));
        assert_eq!(found.members, [1, 2, 3]);

        restore_three(&path, new.path(), 1000);
        let net = testkit::in_memory::net();
        let (nodes, client) = three(&net, new.path()).await;
        assert_eq!(pairs(&client).await, before, "pairs and their revisions are restored");
        let history = Range { range: KeyRange::Key("k00".into()), revision: Some(found.revision), ..all() };
        let refused = client.range(history, Consistency::Linearizable).await.unwrap_err();
        let refusal = Refusal::RevisionCompacted { requested: 22, oldest: 1022 };
        assert!(refused.to_string().contains(&refusal.to_string()), "clients must notice the gap: {refused}");
        assert_eq!(client.put("new", "1").await.unwrap(), 1023, "no revision is reused");
        let body = CommandBody::Operate {
            stamp: Some(SessionStamp { session, request: 99, acked_below: 1 }),
            caller: Caller::Anonymous,
            operation: Operation::Put(Put::new("k00", "late")),
        };
        let called = Arc::clone(&nodes.iter().find(|node| leads(node)).unwrap().server.service)
            .relay(RequestBody::Propose(body))
            .await;
        let expired = Response::Refused(Refusal::SessionExpired { session });
        assert_eq!(called, Ok(Reply::Command(expired)), "sessions are dropped");

        // The restored nodes form one new cluster, which can be backed up like any other.
        let again = new.path().join("again");
        save(&net, &["client2"], &again).await;
        let second = backup::inspect(&disk(), &again).unwrap();
        assert_ne!(second.cluster, found.cluster);
        assert!(second.cluster != NO_CLUSTER && second.last > found.last);
        stop(nodes).await;

        // Restored nodes can be restarted, and no longer need the files that they were restored from.
        let net = testkit::in_memory::net();
        let (nodes, client) = three(&net, new.path()).await;
        assert_eq!(client.get("new").await.unwrap().unwrap().mod_revision, 1023);
        let left = std::fs::read_dir(raft::snapshot::restore_dir(&new.path().join("n1"))).unwrap().count();
        assert_eq!(left, 0);
        stop(nodes).await;
    });
}

#[test]
fn a_member_added_after_a_restore_gets_the_restored_state() {
    run(async {
        let (net, old, new) = (net(), tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (path, before, ..) = saved(&net, old.path()).await;
        restore_three(&path, new.path(), 0);
        let net = testkit::in_memory::net();
        let (mut nodes, client) = three(&net, new.path()).await;
        let mut four = setup(new.path(), 4, 4);
        four.raft.join = true;
        let joining = tokio::spawn(Node::start(four, environment(&net)));
        let member = crate::client::NewMember {
            id: NodeId(4),
            peer: "peer4".into(),
            client: "client4".into(),
            joining: true,
        };
        let deadline = environment(&net).clock.now() + PATIENCE;
        while let Err(error) = client.add_member(member.clone(), None).await {
            assert!(environment(&net).clock.now() < deadline, "{error}");
            raft::clock::sleep(&raft::clock::RealClock, Duration::from_millis(50)).await;
        }
        nodes.push(joining.await.unwrap().unwrap());
        let client_of_four = self::client(&net, &["client4"]);
        loop {
            let result = client_of_four.range(all(), Consistency::Serializable).await;
            if result.is_ok_and(|result| result.kvs.len() == before.len()) {
                break;
            }
            assert!(environment(&net).clock.now() < deadline, "the new member never got the state");
            raft::clock::sleep(&raft::clock::RealClock, Duration::from_millis(50)).await;
        }
        stop(nodes).await;
    });
}

#[test]
fn a_restored_node_can_crash_during_its_first_start() {
    use raft::identity;
    run(async {
        let (net, old, new) = (net(), tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (path, before, ..) = saved(&net, old.path()).await;
        let dir = new.path().join("n1");
        backup::restore(&disk(), &path, &dir, 0).unwrap();
        let mut paths =
            std::fs::read_dir(raft::snapshot::restore_dir(&dir)).unwrap().map(|it| it.unwrap().path());
        let name = paths.find(|path| path.extension() == Some("snap".as_ref())).unwrap();
        let bytes = std::fs::read(&name).unwrap();
        let net = testkit::in_memory::net();
        let node = Node::start(setup(new.path(), 1, 1), environment(&net)).await.unwrap();
        self::client(&net, &["client1"]).get("x").await.unwrap();
        node.raft().shutdown().await;
        // Simulate a crash right before the identity file recorded that the log exists.
        let mut identity = identity::load(&RealDisk, &dir).unwrap().unwrap();
        identity.log_created = false;
        let log = dir.join("logs");
        assert!(std::fs::read_dir(&log).unwrap().count() > 0);
        identity::store(&RealDisk, &dir, &identity).unwrap();
        std::fs::write(&name, bytes).unwrap();
        // The log holds a vote, which is impossible at that point of the first start. So the node must not start.
        let net = testkit::in_memory::net();
        let Err(refused) = Node::start(setup(new.path(), 1, 1), environment(&net)).await else {
            panic!("a log with a vote was discarded")
        };
        assert!(refused.to_string().contains("log"), "{refused}");
        // Without the log and the outline, the files are exactly those of such a crash.
        std::fs::remove_dir_all(&log).unwrap();
        ["history", "history.copy"].iter().for_each(|name| _ = std::fs::remove_file(dir.join(name)));
        let net = testkit::in_memory::net();
        let node = Node::start(setup(new.path(), 1, 1), environment(&net)).await.unwrap();
        let client = client(&net, &["client1"]);
        client.get("x").await.unwrap();
        assert_eq!(pairs(&client).await, before);
        node.raft().shutdown().await;
    });
}

#[test]
fn a_backup_with_any_damage_is_not_restored() {
    run(async {
        let (net, old, new) = (net(), tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (node, client) = one(&net, old.path(), |_| {}).await;
        client.put("a", "1").await.unwrap();
        let path = old.path().join("backup");
        save(&net, &["client1"], &path).await;
        node.raft().shutdown().await;
        let good = std::fs::read(&path).unwrap();
        let bad = old.path().join("bad");
        let refused = |bytes: &[u8], what: &str| {
            std::fs::write(&bad, bytes).unwrap();
            let error = backup::inspect(&disk(), &bad).expect_err(what);
            assert!(error.is_damage(), "{what}: {error}");
            let dir = new.path().join("n1");
            assert!(backup::restore(&disk(), &bad, &dir, 0).is_err(), "{what}");
            assert!(!dir.exists(), "{what}");
        };
        for at in 0..good.len() {
            let mut bytes = good.clone();
            bytes[at] ^= 0x10;
            refused(&bytes, &format!("a flipped bit in byte {at}"));
            refused(&good[..at], &format!("cut off at {at}"));
        }
        refused(&[&good[..], b"x"].concat(), "data after the end");
    });
}

#[test]
fn no_empty_cluster_forms_after_a_restore_that_has_only_created_its_folder() {
    run(async {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(raft::snapshot::restore_dir(&dir.path().join("n1"))).unwrap();
        let started = Node::start(setup(dir.path(), 1, 1), environment(&net())).await;
        let Err(error) = started else { panic!("it formed a cluster") };
        assert!(error.to_string().contains("a restore was interrupted"), "{error}");
    });
}

#[test]
fn a_member_can_only_be_restored_into_an_empty_directory() {
    run(async {
        let (net, old, new) = (net(), tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (node, client) = one(&net, old.path(), |_| {}).await;
        client.put("a", "1").await.unwrap();
        let path = old.path().join("backup");
        save(&net, &["client1"], &path).await;
        node.raft().shutdown().await;
        let in_use = backup::restore(&disk(), &path, &old.path().join("n1"), REVISION_BUMP);
        assert!(matches!(in_use, Err(BackupError::NotEmpty { .. })), "the directory of the old node");
        let dir = new.path().join("n1");
        // A start with --auto-tls and --restore has made these certificates.
        std::fs::create_dir_all(dir.join("fixtures/peer")).unwrap();
        backup::restore(&disk(), &path, &dir, REVISION_BUMP).unwrap();
        let twice = backup::restore(&disk(), &path, &dir, REVISION_BUMP);
        assert!(matches!(twice, Err(BackupError::NotEmpty { .. })));
        let net = testkit::in_memory::net();
        // A node that joins a cluster gets its state from there, so a restored one must not join.
        let mut joins = setup(new.path(), 1, 2);
        joins.raft.join = true;
        let Err(error) = Node::start(joins, environment(&net)).await else { panic!("it joined") };
        assert!(error.to_string().contains("backup"), "{error}");
    });
}

#[test]
fn the_number_of_concurrent_backups_is_limited() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let (node, client) = one(&net, dir.path(), |_| {}).await;
        client.put("a", "1").await.unwrap();
        let mut streams = Vec::new();
        for _ in 0..4 {
            streams.push(client.backup(PATIENCE).await.unwrap());
        }
        let mut frames = raw(&net).await;
        let mut ask = async |body: RequestBody| {
            frames.push(&Request { timeout_ms: 60_000, token: Bytes::new(), id: 1, body }).unwrap();
            frames.send().await.unwrap();
            frames.receive::<Answer>().await.unwrap().unwrap().outcome
        };
        let full = ask(RequestBody::BackupBegin).await;
        assert!(matches!(full, Err(RequestError::NotDone(ServerReason::Overloaded { .. }))), "{full:?}");
        while streams[0].next().await.unwrap().is_some() {}
        let begun = ask(RequestBody::BackupBegin).await;
        assert!(matches!(begun, Ok(Reply::Backup(_))), "one has ended: {begun:?}");
        let unknown = ask(RequestBody::BackupRead { backup: 77, frame: 0 }).await;
        assert!(matches!(unknown, Err(RequestError::NotDone(ServerReason::Invalid(_)))), "{unknown:?}");
        node.raft().shutdown().await;
    });
}

#[test]
fn a_member_without_a_majority_refuses_a_backup_that_lacks_a_compressed_write() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let (mut nodes, _) = three(&net, dir.path()).await;
        nodes.sort_by_key(|node| !leads(node));
        let (leader, mut operation) = (nodes.remove(0), Operation::Put(Put::new("k", vec![7; 10_000])));
        let compressed = crate::state_machine::compressed::Compressed::take(&mut operation, 512);
        let payload = compressed.with(crate::command::Command::encode_body(0, &CommandBody::of(operation)));
        // All three requests are queued before any node runs. So the leader still leads, and no follower gets the entry.
        let stopped = futures_util::future::join_all(nodes.iter().map(|node| node.raft().shutdown()));
        let (_, proposed) = tokio::join!(biased; stopped, leader.raft().propose(payload));
        assert!(matches!(proposed, Err(RequestError::Unknown(_))), "{proposed:?}");
        while leader.raft().status().await.is_some_and(|it| it.core.durable < it.core.last.index) {
            clock::sleep(&clock::RealClock, Duration::from_millis(5)).await;
        }
        let error =
            Api::new(&leader.server.service).data().save().await.err().expect("a backup without the write");
        assert!(error.to_string().contains("a backup would lack them"), "{error}");
    });
}

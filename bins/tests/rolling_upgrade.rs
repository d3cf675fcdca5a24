//! Upgrades a real cluster from earlier releases under writes, a watch and a lease: forward, back, forward, finish.
//!
//! `cargo xtask upgrade` builds the newest release and runs its tests. `cargo xtask full upgrade` does that for the older ones.

mod common;
#[path = "rolling_upgrade/disasters.rs"]
mod disasters;

use std::collections::BTreeMap;
use std::future::ready;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use common::values::random_value;
use common::{Cluster, PATIENCE, client, code, eventually, now, run, sleep_ms, stderr, stdout};
use etcd::proto::etcdserverpb::PutRequest;
use etcd::proto::etcdserverpb::kv_client::KvClient;
use kv::client::{Consistency, Writer};
use kv::command::{KeyRange, Operation, Put, Range};
use kv::watch::WatchRequest;
use raft::clock::Monotonic;
use testkit::releases;
use tonic::transport::Endpoint;

/// Writes must never pause for longer.
const PAUSE_MAX: Duration = Duration::from_secs(1);
const LEASE_TTL: Duration = Duration::from_secs(5);

struct Release {
    name: releases::Release,
    /// The starts of the settings that it does not know, and would refuse.
    unknown_settings: &'static [&'static str],
    /// What it says about data of a later cluster version.
    refusal: &'static str,
}

/// It knows only cluster version 2.
const V0_1: Release =
    Release { name: releases::V0_1, unknown_settings: &["slow_"], refusal: "use a newer raftkv" };
const V0_2: Release =
    Release { name: releases::V0_2, unknown_settings: &[], refusal: "a release newer than 0.2.0 wrote it" };
const V0_3: Release =
    Release { name: releases::V0_3, unknown_settings: &[], refusal: "a release newer than 0.3.0 wrote it" };

impl Release {
    fn start(&self, cluster: &mut Cluster, id: usize) {
        let config = std::fs::read_to_string(cluster.config(id)).unwrap();
        let is_known = |line: &&str| !self.unknown_settings.iter().any(|start| line.starts_with(start));
        std::fs::write(cluster.config(id), config.split_inclusive('\n').filter(is_known).collect::<String>())
            .unwrap();
        cluster.start_with(id, self.command());
    }

    fn command(&self) -> Command {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/released");
        Command::new(dir.join(format!("raftkv-{}", self.name.commit)))
    }

    /// As `raftkv status` shows it.
    fn label(&self) -> String {
        format!("{}+{}", self.name.version, self.name.commit)
    }
}

/// The value of a key. Those of some keys are large enough for value files.
fn value(key: &Bytes) -> Bytes {
    key.repeat(if key.ends_with(b"7") { 100 } else { 1 }).into()
}

/// What the clients have seen.
#[derive(Default)]
struct Load {
    is_over: AtomicBool,
    /// The key of each acknowledged revision.
    acknowledged: Mutex<BTreeMap<u64, Bytes>>,
    /// When the writes of each of the two writers were acknowledged.
    times: [Mutex<Vec<Monotonic>>; 2],
}

impl Load {
    #[expect(clippy::disallowed_methods, reason = "the clients go on while the test waits for processes")]
    fn start(cluster: &Cluster) -> (Arc<Self>, JoinHandle<()>) {
        let (load, endpoints) = (Arc::new(Self::default()), cluster.endpoints.clone());
        (Arc::clone(&load), std::thread::spawn(move || run(load.run(&endpoints))))
    }

    /// Ends the load, and checks what the clients have seen and that the members agree.
    fn finish(&self, clients: JoinHandle<()>, cluster: &Cluster) {
        self.is_over.store(true, Ordering::Relaxed);
        assert!(clients.join().is_ok(), "{}", cluster.logs());
        for id in 1..=3 {
            let status = cluster.node_status(id).unwrap();
            assert!(status["cluster_version"] == 4 && status["diverged"].is_null(), "{status}");
        }
        assert!(!cluster.logs().contains("the store is lost"), "{}", cluster.logs());
    }

    fn acknowledge(&self, writer: usize, revision: u64, key: Bytes) {
        assert_eq!(self.acknowledged.lock().unwrap().insert(revision, key), None, "revision {revision}");
        self.times[writer].lock().unwrap().push(now());
    }

    async fn goes_on(&self) -> bool {
        sleep_ms(10).await;
        !self.is_over.load(Ordering::Relaxed)
    }

    async fn write_in_session(&self, endpoints: &[String]) {
        let session = client(endpoints, 1).session(PATIENCE).await.unwrap();
        let mut number = 0;
        while self.goes_on().await {
            number += 1;
            let key = Bytes::from(format!("native/{number}"));
            self.acknowledge(0, session.put(key.clone(), value(&key)).await.unwrap(), key);
        }
    }

    /// Writes through each member in turn, so that both releases forward to each other.
    async fn write_like_etcd(&self, endpoints: &[String]) {
        let connect = |endpoint| Endpoint::from_shared(format!("http://{endpoint}")).unwrap().connect_lazy();
        let mut clients: Vec<_> = endpoints.iter().map(connect).map(KvClient::new).collect();
        let mut number = 0;
        while self.goes_on().await {
            number += 1;
            let key = Bytes::from(format!("etcd/{number}"));
            let put = PutRequest { key: key.clone(), value: value(&key), ..PutRequest::default() };
            // Like a real client, it does not wait for a member that is still starting.
            let put = clients[number % endpoints.len()].put(put);
            if let Ok(Ok(done)) = raft::clock::timeout(&raft::clock::RealClock, PAUSE_MAX / 4, put).await {
                self.acknowledge(1, done.into_inner().header.unwrap().revision as u64, key);
            }
        }
    }

    async fn keep_a_lease(&self, endpoints: &[String]) {
        let client = client(endpoints, 2);
        let session = client.session(PATIENCE).await.unwrap();
        let lease = session.grant_lease(None, LEASE_TTL).await.unwrap();
        session
            .operate(Operation::Put(Put { lease: Some(lease), ..Put::new("leased", "leased") }))
            .await
            .unwrap();
        while self.goes_on().await {
            assert!(client.keep_lease_alive(lease).await.unwrap().is_some(), "the lease has ended");
            sleep_ms(200).await;
        }
        assert!(client.get("leased").await.unwrap().is_some());
        eventually("the lease ends", || async { client.get("leased").await.unwrap().is_none() }).await;
    }

    /// Every revision has one event. Returns their keys, up to the end of the lease.
    async fn watch(&self, endpoints: &[String]) -> BTreeMap<u64, Bytes> {
        let all = WatchRequest { from: Some(2), ..WatchRequest::new(KeyRange::From("a".into())) };
        let mut watch = client(endpoints, 3).watch(all).await.unwrap();
        let mut seen = BTreeMap::new();
        loop {
            for event in watch.next().await.unwrap() {
                assert_eq!(event.kv.mod_revision, seen.len() as u64 + 2, "every event once, in order");
                if event.is_deletion() {
                    return seen;
                }
                seen.insert(event.kv.mod_revision, event.kv.key);
            }
        }
    }

    async fn run(&self, endpoints: &[String]) {
        let writes =
            async { tokio::join!(self.write_in_session(endpoints), self.write_like_etcd(endpoints)) };
        let (_, (), seen) = tokio::join!(writes, self.keep_a_lease(endpoints), self.watch(endpoints));
        let all = Range::of(KeyRange::From("a".into()));
        let stored = client(endpoints, 4).range(all, Consistency::Linearizable).await.unwrap().kvs;
        let stored: BTreeMap<_, _> = stored.into_iter().map(|pair| (pair.mod_revision, pair.value)).collect();
        for (revision, key) in self.acknowledged.lock().unwrap().iter() {
            assert_eq!(
                (stored.get(revision), seen.get(revision)),
                (Some(&value(key)), Some(key)),
                "revision {revision}"
            );
        }
        for times in &self.times {
            let times = times.lock().unwrap();
            let longest = times.windows(2).map(|pair| pair[1].since(pair[0])).max().unwrap();
            println!("{} writes, longest pause {longest:?}", times.len());
            assert!(longest <= PAUSE_MAX, "writes paused for {longest:?}");
        }
    }
}

/// Waits until a member runs this release, and has applied writes that came after its start.
fn wait_for(cluster: &Cluster, id: usize, release: &str) {
    let revision =
        |id| cluster.node_status(id).filter(|status| status["version"] == release)?["revision"].as_u64();
    let statuses = (1..=3).filter_map(|id| cluster.node_status(id));
    let newest = statuses.filter_map(|status| status["revision"].as_u64()).max().unwrap_or(0);
    run(eventually("the member catches up", || async { revision(id) > Some(newest + 20) }));
}

fn forward(cluster: &mut Cluster, id: usize) {
    cluster.stop(id);
    cluster.start(id);
    wait_for(cluster, id, env!("CARGO_PKG_VERSION"));
}

fn back(cluster: &mut Cluster, id: usize, release: &Release) {
    cluster.stop(id);
    release.start(cluster, id);
    wait_for(cluster, id, release.name.version);
}

fn expect_refusal(cluster: &Cluster, cause: &str) {
    let output = cluster.raftkv(&["upgrade", "finish"]);
    assert!(code(&output) == 2 && stderr(&output).contains(cause), "{cause}: {}", stderr(&output));
}

fn finish_from(cluster: &Cluster, version: u32) {
    wait_for_version(cluster, version);
    let output = cluster.raftkv(&["upgrade", "finish"]);
    assert_eq!(stdout(&output), "the cluster version is 4\n", "{}", stderr(&output));
    wait_for_version(cluster, 4);
}

fn wait_for_version(cluster: &Cluster, version: u32) {
    let has_it = |id| cluster.node_status(id).is_some_and(|status| status["cluster_version"] == version);
    run(eventually("all members have the cluster version", || async { (1..=3).all(has_it) }));
}

fn expect_refused_start(cluster: &mut Cluster, id: usize, release: &Release) {
    release.start(cluster, id);
    run(eventually("the release refuses to start", || ready(cluster.ended(id) == Some(2))));
    assert!(cluster.log(id).contains(release.refusal), "{}", cluster.log(id));
}

fn expect_no_way_back(cluster: &mut Cluster, release: &Release) {
    cluster.stop(2);
    expect_refused_start(cluster, 2, release);
    cluster.start(2);
    wait_for(cluster, 2, env!("CARGO_PKG_VERSION"));
}

fn expect_no_new_member(cluster: &mut Cluster, release: &Release) {
    let spare = cluster.spare(4);
    release.start(cluster, 4);
    let is_refused =
        || stderr(&cluster.raftkv(&["member", "add", &spare])).contains("too old for this cluster");
    run(eventually("a new member of the release is refused", || async { is_refused() }));
}

fn lead(cluster: &Cluster, id: usize) {
    if cluster.json(&["status"])["leader"] != id {
        cluster.json(&["leader", "transfer", &id.to_string()]);
    }
}

/// Both have cluster version 4, so the way back stays open.
#[test]
fn a_cluster_of_0_3_is_upgraded_one_member_at_a_time_and_can_go_back() {
    let mut cluster = Cluster::configured();
    (1..=3).for_each(|id| V0_3.start(&mut cluster, id));
    wait_for_version(&cluster, 4);
    let (load, clients) = Load::start(&cluster);
    forward(&mut cluster, 2);
    lead(&cluster, 2);
    forward(&mut cluster, 1);
    lead(&cluster, 3);
    let status = stdout(&cluster.raftkv(&["status"]));
    assert!(status.contains(&V0_3.label()), "{status}");
    forward(&mut cluster, 3);
    // Without its store, the release must read a snapshot of this one.
    (1..=3).for_each(|id| cluster.take_snapshot(id));
    lead(&cluster, 1);
    cluster.stop(3);
    std::fs::remove_dir_all(cluster.data_dir(3).join("store")).unwrap();
    [3, 1, 2].into_iter().for_each(|id| back(&mut cluster, id, &V0_3));
    [1, 3, 2].into_iter().for_each(|id| forward(&mut cluster, id));
    finish_from(&cluster, 4);
    back(&mut cluster, 2, &V0_3);
    forward(&mut cluster, 2);
    load.finish(clients, &cluster);

    let backup = cluster.dir.path().join("backup.snap").display().to_string();
    cluster.json(&["snapshot", "save", &backup]);
    let output = V0_3.command().args(["snapshot", "status", &backup]).output().unwrap();
    assert_eq!(code(&output), 0, "{}", stderr(&output));
}

#[test]
fn a_member_of_0_3_founds_and_joins_a_new_cluster() {
    found_and_join(&V0_3, 4);
}

#[test]
#[ignore = "full tier"]
fn a_cluster_of_0_1_is_upgraded_one_member_at_a_time_and_can_go_back_until_it_is_finished() {
    let mut cluster = Cluster::configured();
    (1..=3).for_each(|id| V0_1.start(&mut cluster, id));
    cluster.wait_for_leader();
    let (load, clients) = Load::start(&cluster);
    expect_refusal(&cluster, "member 1 runs an older release");
    forward(&mut cluster, 2);
    lead(&cluster, 2);
    forward(&mut cluster, 1);
    lead(&cluster, 3);
    expect_refusal(&cluster, "member 3 runs an older release");
    let status = stdout(&cluster.raftkv(&["status"]));
    assert!(status.contains(&V0_1.label()) && status.contains("upgrade node 3"), "{status}");
    forward(&mut cluster, 3);
    // The previous release must read snapshots of this one, too.
    (1..=3).for_each(|id| cluster.take_snapshot(id));
    lead(&cluster, 1);
    cluster.stop(3);
    expect_refusal(&cluster, "member 3 does not answer");
    std::fs::remove_dir_all(cluster.data_dir(3).join("store")).unwrap();
    [3, 1, 2].into_iter().for_each(|id| back(&mut cluster, id, &V0_1));
    [1, 3, 2].into_iter().for_each(|id| forward(&mut cluster, id));
    finish_from(&cluster, 2);
    expect_no_way_back(&mut cluster, &V0_1);
    load.finish(clients, &cluster);
    expect_no_new_member(&mut cluster, &V0_1);
}

#[test]
#[ignore = "full tier"]
fn a_founder_of_0_1_keeps_a_new_cluster_at_the_older_version() {
    let mut cluster = Cluster::configured();
    cluster.start(1);
    V0_1.start(&mut cluster, 2);
    cluster.start(3);
    cluster.wait_for_leader();
    let gave_up = |id| cluster.log(id).contains("member 2 runs an older release");
    run(eventually("the founders leave the version as it is", || async { gave_up(1) && gave_up(3) }));
    cluster.stop(1);
    V0_1.start(&mut cluster, 1);
    cluster.json(&["put", "--exactly-once", "a", "1"]);
    let has_it = || cluster.node_status(1).is_some_and(|status| status["revision"] == 2);
    run(eventually("a founder can go back", || async { has_it() }));
}

#[test]
#[ignore = "full tier"]
fn a_cluster_of_0_2_is_upgraded_one_member_at_a_time_and_can_go_back_until_it_is_finished() {
    let mut cluster = Cluster::configured();
    (1..=3).for_each(|id| V0_2.start(&mut cluster, id));
    wait_for_version(&cluster, 3);
    let (load, clients) = Load::start(&cluster);
    expect_refusal(&cluster, "stays 3; member 1 runs an older release");
    forward(&mut cluster, 2);
    lead(&cluster, 2);
    forward(&mut cluster, 1);
    lead(&cluster, 3);
    expect_refusal(&cluster, "member 3 runs an older release");
    let status = stdout(&cluster.raftkv(&["status"]));
    assert!(status.contains(&V0_2.label()) && status.contains("upgrade node 3"), "{status}");
    forward(&mut cluster, 3);
    // Without its store, the release must read a snapshot of this one.
    (1..=3).for_each(|id| cluster.take_snapshot(id));
    lead(&cluster, 1);
    cluster.stop(3);
    std::fs::remove_dir_all(cluster.data_dir(3).join("store")).unwrap();
    [3, 1, 2].into_iter().for_each(|id| back(&mut cluster, id, &V0_2));
    [1, 3, 2].into_iter().for_each(|id| forward(&mut cluster, id));
    finish_from(&cluster, 3);
    expect_no_way_back(&mut cluster, &V0_2);
    load.finish(clients, &cluster);
    expect_no_new_member(&mut cluster, &V0_2);

    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("backup.snap").display().to_string();
    cluster.json(&["snapshot", "save", &backup]);
    let output = V0_2.command().args(["snapshot", "status", &backup]).output().unwrap();
    assert!(code(&output) == 2 && stderr(&output).contains(V0_2.refusal), "{}", stderr(&output));
    // Without the mark in the store, the release recognises the snapshot.
    cluster.take_snapshot(3);
    cluster.stop(3);
    std::fs::remove_dir_all(cluster.data_dir(3).join("store")).unwrap();
    expect_refused_start(&mut cluster, 3, &V0_2);
}

#[test]
#[ignore = "full tier"]
fn a_founder_of_0_2_lets_a_new_cluster_have_version_3() {
    found_and_join(&V0_2, 3);
}

fn found_and_join(release: &Release, version: u32) {
    let mut cluster = Cluster::configured();
    cluster.start(1);
    release.start(&mut cluster, 2);
    cluster.start(3);
    wait_for_version(&cluster, version);
    let spare = cluster.spare(4);
    release.start(&mut cluster, 4);
    let peer = spare.split(['=', ',']).nth(1).unwrap();
    run(eventually("the new member listens", || async { std::net::TcpStream::connect(peer).is_ok() }));
    cluster.json(&["member", "add", &spare]);
}

#[test]
#[ignore = "full tier"]
fn a_member_with_a_saved_index_goes_back_to_0_2_and_forward_again() {
    go_back_with_a_saved_index(&V0_2, 3);
}

#[test]
fn a_member_with_a_saved_index_goes_back_to_0_3_and_forward_again() {
    go_back_with_a_saved_index(&V0_3, 4);
}

fn go_back_with_a_saved_index(release: &Release, version: u32) {
    let mut cluster = Cluster::configured();
    cluster.limit(1, &[("request_bytes", 64 << 10), ("checkpoint_bytes", 64 << 10)]);
    (1..=3).for_each(|id| release.start(&mut cluster, id));
    wait_for_version(&cluster, version);
    let (writer, index) = (cluster.client(1), cluster.data_dir(1).join("store/INDEX"));
    let mut keys = 0;
    for is_new in [true, false, true] {
        cluster.kill(1);
        if is_new {
            cluster.start(1)
        } else {
            release.start(&mut cluster, 1)
        }
        let session = run(writer.session(PATIENCE)).unwrap();
        let end = keys + 100;
        // Long keys make the blocks grow. 0.2.0 removes the file, and leaves its seal.
        while keys < end || (is_new && !index.exists()) {
            run(session.put(random_value(keys, 10_000), "v")).unwrap();
            keys += 1;
            assert!(keys < end + 2_000, "the index is not saved");
        }
        let (reader, all) = (client(&cluster.endpoints[..1], 2), Range::of(KeyRange::Prefix("".into())));
        run(eventually("the member has all keys", || async {
            reader.range(all.clone(), Consistency::Serializable).await.is_ok_and(|found| found.count == keys)
        }));
        assert!(
            index.exists() == (is_new || release.name != releases::V0_2)
                && !cluster.log(1).contains("the store is lost"),
            "{}",
            cluster.log(1)
        );
    }
}

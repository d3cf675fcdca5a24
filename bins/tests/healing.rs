//! Members that lose their data, and clusters that grow and shrink: by themselves with `--self-healing`, and by etcd's procedure.

use std::collections::BTreeSet;
use std::process::{Command, Output};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::common::pods::Pods;
use crate::common::single::http;
use crate::common::{client, code, env, free_ports, now, raftkv, run, sleep_ms, stderr, stdout};
use etcd::proto::etcdserverpb::cluster_client::ClusterClient;
use etcd::proto::etcdserverpb::{MemberAddRequest, MemberListRequest, MemberRemoveRequest};
use kv::client::{Consistency, Writer};
use kv::command::{KeyRange, Range};
use serde_json::Value;
use tonic::transport::Endpoint;

mod comparisons;
mod conflicts;
mod growth;
mod mistakes;
mod recovery;
mod reports;

/// Writes until `stop`. Returns the acknowledged keys, and the longest time between two acknowledgements.
async fn write(endpoints: Vec<String>, stop: &AtomicBool) -> (Vec<String>, Duration) {
    let (client, mut acknowledged) = (client(&endpoints, 1), Vec::new());
    let (mut last, mut longest) = (now(), Duration::ZERO);
    for key in (0..).map(|number| format!("key{number}")).take_while(|_| !stop.load(Ordering::Relaxed)) {
        if client.put(key.clone(), "").await.is_ok() {
            acknowledged.push(key);
            longest = longest.max(now().since(std::mem::replace(&mut last, now())));
        }
        sleep_ms(5).await;
    }
    (acknowledged, longest.max(now().since(last)))
}

/// Sets its flag when dropped, also by a panic.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Deletes each volume in turn, and goes from 3 members to 5, to 3, and to 4 with an old volume.
fn lose_volumes_and_scale(pods: &mut Pods) {
    for pod in 0..3 {
        let former = pods.member(pod);
        // A leader's loss is the longer pause. If the transfer fails, a follower's is tested.
        pods.raftkv(&["leader", "transfer", &format!("m{pod}")]);
        pods.wipe(pod);
        pods.start(pod, &[]);
        pods.wait_for_voters(3, &[former]);
    }
    pods.list(5);
    (3..5).for_each(|pod| pods.start(pod, &[]));
    pods.wait_for_voters(5, &[]);
    let former = pods.member(3);
    pods.list(3);
    (3..5).for_each(|pod| pods.processes[pod] = None);
    pods.wait_for_voters(3, &[]);
    pods.list(4);
    pods.start(3, &[]);
    let set_aside = format!("removed-{}/identity", former["id"]);
    pods.wait_for_voters(4, &[former]);
    assert!(pods.volume(3).join(set_aside).exists(), "{}", pods.log(3));
}

/// The limit on the pause leaves room for a busy machine. `RAFTKV_PAUSE_MS_MAX=1000` checks the aim.
#[test]
fn volumes_are_deleted_and_the_cluster_grows_and_shrinks_under_writes() {
    let mut pods = Pods::started(&["--self-healing"]);
    let (endpoints, stop) = (pods.endpoints(), AtomicBool::new(false));
    let (acknowledged, pause) = std::thread::scope(|scope| {
        let writer = scope.spawn(|| run(write(endpoints, &stop)));
        let stop = Stop(&stop);
        lose_volumes_and_scale(&mut pods);
        drop(stop);
        writer.join().unwrap()
    });
    println!("{} writes; the longest pause was {} ms", acknowledged.len(), pause.as_millis());
    assert!(!acknowledged.is_empty());
    assert!(
        pause <= Duration::from_millis(env("RAFTKV_PAUSE_MS_MAX", 10_000)),
        "writes paused for {pause:?}"
    );
    let all = Range::of(KeyRange::Prefix("key".into()));
    let stored =
        run(async { client(&pods.endpoints(), 2).range(all, Consistency::Linearizable).await.unwrap() });
    let stored: BTreeSet<_> = stored.kvs.iter().map(|pair| &pair.key[..]).collect();
    let lost: Vec<_> = acknowledged.iter().filter(|key| !stored.contains(key.as_bytes())).collect();
    assert!(lost.is_empty(), "acknowledged, but lost: {lost:?}");
}

#[test]
fn two_empty_members_wait_and_the_cluster_continues_when_a_volume_returns() {
    let mut pods = Pods::started(&["--self-healing"]);
    assert_eq!(code(&pods.raftkv(&["put", "k", "v"])), 0);
    let (former, kept) = (pods.member(0), pods.dir.path().join("kept"));
    pods.processes.fill_with(|| None);
    pods.wipe(0);
    std::fs::rename(pods.volume(1), &kept).unwrap();
    let has_logged = |pods: &Pods, since: &[usize; 2], text: &str| {
        pods.wait(text, || (0..2).all(|pod| pods.log(pod)[since[pod]..].contains(text)).then_some(()));
    };
    let since = [0, 1].map(|pod| pods.log(pod).len());
    (0..2).for_each(|pod| pods.start(pod, &[]));
    has_logged(&pods, &since, "waiting until a cluster answers");
    pods.start(2, &[]);
    has_logged(&pods, &since, "the cluster exists");
    assert!((0..2).all(|pod| !pods.volume(pod).join("logs").exists()), "they are in no cluster");
    pods.wipe(1);
    std::fs::rename(&kept, pods.volume(1)).unwrap();
    pods.start(1, &[]);
    pods.wait_for_voters(3, &[former]);
    assert_eq!(stdout(&pods.raftkv(&["get", "k"])), "v\n");
}

/// Its empty state says that there are no users, whatever the cluster has.
#[test]
fn a_new_member_refuses_clients_until_it_has_applied_its_joining() {
    let mut pods = Pods::started(&["--self-healing"]);
    let former = pods.member(2);
    pods.wipe(2);
    pods.start(2, &[]);
    pods.wait_for_voters(3, &[former]);
    pods.processes.fill_with(|| None);
    // As a crash leaves it just after it has got the record of its cluster.
    let joined = raft::identity::load(&raft::disk::RealDisk, &pods.volume(2)).unwrap().unwrap();
    pods.wipe(2);
    std::fs::create_dir(pods.volume(2)).unwrap();
    let joined = raft::identity::Identity { log_created: false, ..joined };
    raft::identity::store(&raft::disk::RealDisk, &pods.volume(2), &joined).unwrap();

    pods.start(2, &[]);
    let address = &pods.endpoints()[2];
    pods.wait("it runs", || {
        http(address, "GET /metrics", "", "").body.contains("etcd_server_id").then_some(())
    });
    pods.wait("it is alive", || (http(address, "GET /livez", "", "").status == 200).then_some(()));
    let read = || http(address, "POST /v3/kv/range", "", r#"{"key": "aw==", "serializable": true}"#);
    assert_eq!(read().status, 503);
    (0..2).for_each(|pod| pods.start(pod, &[]));
    pods.wait("it serves", || (read().status == 200).then_some(()));
}

#[test]
fn with_peer_tls_only_a_node_with_a_trusted_certificate_is_added_or_recovers() {
    let tls = ["--peer-trusted-ca-file=own.ca", "--peer-cert-file=own.pem", "--peer-key-file=own.key"];
    let mut pods = Pods::started(&[&["--self-healing"], &tls[..]].concat());
    let former = pods.member(2);
    pods.make_certificate("other");
    pods.wipe(2);
    pods.start(2, &["--peer-cert-file=other.pem", "--peer-key-file=other.key"]);
    let is_refusal = |line: &str| line.contains("self-healing: m2") && line.contains("no trusted authority");
    pods.wait("the leader refuses it", || (0..2).find(|pod| pods.log(*pod).lines().any(is_refusal)));
    assert!(pods.members().iter().all(|member| member["id"].as_u64() <= Some(3)), "{:?}", pods.members());
    pods.processes[2] = None;
    pods.start(2, &[]);
    pods.wait_for_voters(3, &[former]);

    // Without a trusted certificate, a member must not take the others for lost.
    pods.processes[2] = None;
    pods.start(2, &["--peer-cert-file=other.pem", "--peer-key-file=other.key", "--force-new-cluster"]);
    assert!(pods.refusal(2).contains("cannot be asked"), "{}", pods.log(2));
    let refused = raftkv(&["recover", "--apply", pods.volume(2).to_str().unwrap()], "");
    assert!(code(&refused) == 2 && stderr(&refused).contains("cannot be asked"), "{}", stderr(&refused));
}

#[test]
fn without_self_healing_a_wiped_member_returns_by_etcds_procedure() {
    let mut pods = Pods::started(&["--election-timeout=3000"]);
    let former = pods.member(2);
    pods.wipe(2);
    for flags in [&[][..], &["--initial-cluster-state=existing"]] {
        pods.start(2, flags);
        let advice = pods.refusal(2);
        for expected in ["--data-dir m2", &format!("etcdctl member add m2 --peer-urls={}", pods.peer_url(2))]
        {
            assert!(advice.contains(expected), "{advice}");
        }
        assert_eq!(std::fs::read_dir(pods.volume(2)).into_iter().flatten().count(), 0, "{flags:?}");
    }
    pods.member(0);
    run(async {
        let server = Endpoint::from_shared(format!("http://{}", pods.endpoints()[0])).unwrap();
        let mut etcd = ClusterClient::new(server.connect().await.unwrap());
        let listed = etcd.member_list(MemberListRequest::default()).await.unwrap().into_inner().members;
        let id = listed.iter().find(|member| member.name == "m2").unwrap().id;
        assert_eq!(former["etcd_id"], format!("{id:x}"));
        etcd.member_remove(MemberRemoveRequest { id }).await.unwrap();
        etcd.member_add(MemberAddRequest { peer_ur_ls: vec![pods.peer_url(2)], is_learner: false })
            .await
            .unwrap();
    });
    pods.start(2, &["--initial-cluster-state=existing"]);
    pods.wait_for_voters(3, &[former]);
}

#[test]
fn a_member_answers_the_request_for_its_own_removal() {
    let pods = Pods::started(&[]);
    run(async {
        let server = Endpoint::from_shared(format!("http://{}", pods.endpoints()[0])).unwrap();
        let mut etcd = ClusterClient::new(server.connect().await.unwrap());
        let listed = etcd.member_list(MemberListRequest { linearizable: true }).await.unwrap().into_inner();
        let id = listed.header.unwrap().member_id;
        let left = etcd.member_remove(MemberRemoveRequest { id }).await.unwrap().into_inner().members;
        assert!(!left.is_empty() && left.iter().all(|member| member.id != id));
    });
}

#[test]
fn a_node_that_was_never_in_a_cluster_can_take_another_id() {
    let mut pods = Pods::started(&["--election-timeout=3000"]);
    // As a start leaves it that was killed while it waited.
    raft::identity::open(&raft::disk::RealDisk, &pods.volume(3), raft::core::NodeId(9), 1).unwrap();
    run(async {
        client(&pods.endpoints(), 1).expect_member(format!("localhost:{}", pods.ports[3].1), true).await
    })
    .unwrap();
    pods.list(4);
    pods.start(3, &["--initial-cluster-state=existing"]);
    pods.wait_for_voters(4, &[]);
}

#[test]
fn members_are_named_in_three_ways_and_one_that_has_just_died_does_not_count() {
    let mut pods = Pods::started(&["--election-timeout=5000"]);
    let members = [0, 1, 2].map(|pod| pods.member(pod));
    let etcd_id = |pod: usize| members[pod]["etcd_id"].as_str().unwrap();
    for (pod, named) in [(2, "3"), (1, etcd_id(1)), (0, "m0")] {
        if pods.member(pod)["leader"] == false {
            let output = pods.raftkv(&["leader", "transfer", named]);
            assert_eq!(stdout(&output), format!("member {} leads\n", pod + 1), "{}", stderr(&output));
        }
    }
    for command in [&["status"][..], &["member", "list"]] {
        let table = stdout(&pods.raftkv(command));
        assert!(table.lines().any(|line| line.ends_with(&format!("m1    {}", etcd_id(1)))), "{table}");
    }
    let unknown = stderr(&pods.raftkv(&["member", "remove", "m7"]));
    assert!(unknown.contains("the members are 1 (m0), 2 (m1), 3 (m2)"), "{unknown}");
    pods.processes[2] = None;
    let refused = pods.raftkv(&["member", "remove", "m1"]);
    assert!(code(&refused) == 2 && stderr(&refused).contains("bring back 3 first"), "{}", stderr(&refused));
    assert!(stdout(&pods.raftkv(&["member", "remove", etcd_id(2)])).ends_with("member 3 is removed\n"));
}

#[test]
fn self_healing_needs_a_list_of_names() {
    let dir = tempfile::tempdir().unwrap();
    let (file, data) = (dir.path().join("node.toml"), dir.path().join("data"));
    let ports = free_ports(2);
    std::fs::write(&file, "self_healing = true\n").unwrap();
    let member = format!("--member=1=127.0.0.1:{},127.0.0.1:{}", ports[0], ports[1]);
    let paths = ["--config", file.to_str().unwrap(), "--data-dir", data.to_str().unwrap()];
    let output = raftkv(&[&["serve", "--id=1", &member], &paths[..]].concat(), "");
    assert!(code(&output) == 2 && stderr(&output).contains("needs --name"), "{}", stderr(&output));
    assert!(!data.exists());
}

//! A node whose state differs from the others' is detected, stops with an error that names the first differing entry,
//! and rebuilds its state at the next start.

use std::path::Path;
use std::sync::Arc;

use crate::common::{Cluster, eventually, run};
use kv::client::{Consistency, Writer};
use kv::command::{Command, CommandBody, KeyRange, Operation, Put, Range};
use kv::state_machine::{KvOptions, KvStateMachine};
use kv::store::{SledOptions, StoreKind};
use raft::core::{Entry, Index, Payload};
use raft::disk::{OpenMode, RealDisk, SharedDisk};
use raft::state_machine::StateMachine;
use raft::wal::{self, Wal, WalOptions};

/// The value of every key.
const VALUE: &str = "correct";

/// Three nodes with data in their stores, whose logs no longer hold the first entry.
fn cluster_with_data() -> Cluster {
    let mut cluster = Cluster::configured();
    for id in 1..=3 {
        cluster.limit(id, &[("request_bytes", 1 << 20), ("segment_bytes", 2 << 20)]);
    }
    cluster.start_all();
    cluster.wait_for_leader();
    let client = cluster.client(1);
    run(async {
        for n in 0..20 {
            client.put(format!("k{n:02}"), VALUE).await.unwrap();
        }
    });
    cluster.fill_stores(&client);
    for id in 1..=3 {
        cluster.take_snapshot(id);
    }
    run(async {
        for n in 20..40 {
            client.put(format!("k{n:02}"), VALUE).await.unwrap();
        }
    });
    cluster
}

/// Applies an entry that is not in the log to the store of the stopped node `id`. Returns the entry's index.
fn corrupt_state(cluster: &Cluster, id: usize) -> Index {
    let dir = cluster.data_dir(id).join("store");
    let store = StoreKind::Sled(SledOptions::new(&dir));
    let options = KvOptions::new(dir, store);
    let (mut machine, _reader) = KvStateMachine::open(Arc::new(RealDisk), options).unwrap();
    let last = machine.applied().last;
    let body = CommandBody::of(Operation::Put(Put::new("k07", "wrong")));
    let command = Command { cluster_time_ms: 0, body };
    let payload = Payload::Command(command.encode());
    let entry = Entry { term: last.term, index: last.index.next(), payload };
    machine.apply(std::slice::from_ref(&entry)).unwrap();
    machine.begin_checkpoint().run().unwrap();
    lose_as_last_write(&cluster.data_dir(id).join("logs"), &entry);
    entry.index
}

/// Makes a log that ends before `entry` look as if damage had taken that entry. No node starts with a log that never had it.
fn lose_as_last_write(logs: &Path, entry: &Entry) {
    let disk: SharedDisk = Arc::new(RealDisk);
    let identity = wal::inspect(&disk, logs).unwrap().identity;
    let options = WalOptions { segment_bytes: 1 << 20, recycled_max: 0 };
    let (mut log, _) = Wal::open(disk.clone(), logs, identity, options).unwrap();
    if log.stats().last.index >= entry.index {
        return;
    }
    log.append(None, std::slice::from_ref(entry)).unwrap();
    log.sync().unwrap();
    let newest = wal::inspect(&disk, logs).unwrap().segments.pop().unwrap();
    let content = newest.content.unwrap();
    let zeros = vec![0; (content.end - content.synced) as usize];
    disk.open(&newest.path, OpenMode::Write).unwrap().write_at(&zeros, content.synced).unwrap();
}

/// The last entries of the complete snapshots in this directory. Each file is named after its last entry.
fn snapshots(dir: &Path) -> Vec<Index> {
    let names = std::fs::read_dir(dir).unwrap().map(|file| file.unwrap().file_name().into_string().unwrap());
    let index = |name: String| Some(Index(u64::from_str_radix(name.split_once('-')?.0, 16).unwrap()));
    names.filter_map(index).collect()
}

/// Whether node `id` has the correct data.
async fn has_correct_data(cluster: &Cluster, id: usize) -> bool {
    let own = crate::common::client(&cluster.endpoints[id - 1..id], 5);
    own.range(Range::of(KeyRange::Prefix("k".into())), Consistency::Serializable)
        .await
        .is_ok_and(|found| found.kvs.len() == 40 && found.kvs.iter().all(|kv| kv.value == VALUE))
}

#[test]
fn a_diverged_node_stops_and_rebuilds_its_state() {
    let mut cluster = cluster_with_data();
    // A follower: after a leader has stopped, the next entry has another term than the forged one.
    let leader = cluster.json(&["status"])["leader"].as_u64().unwrap();
    let wrong = if leader == 2 { 3 } else { 2 };
    // An entry that the leader does not know it to have could be of another history. It would halt then, and not rebuild.
    let is_acknowledged = || {
        let status = cluster.json(&["status"]);
        let leader = status["nodes"].as_array().unwrap().iter().find(|node| node["id"] == leader).unwrap();
        leader["peers"].as_array().unwrap().iter().all(|peer| peer["matched"] == leader["commit"])
    };
    run(eventually("all have acknowledged the log", || async { is_acknowledged() }));
    cluster.stop(wrong);
    // If its store already had all entries, the wrong one comes after them. The others must have one there, too.
    run(cluster.client(2).put("later", VALUE)).unwrap();
    let at = corrupt_state(&cluster, wrong);
    cluster.start(wrong);
    let mut code = None;
    for _ in 0..1_000 {
        code = cluster.ended(wrong);
        if code.is_some() {
            break;
        }
        run(crate::common::sleep_ms(20));
    }
    let log = cluster.log(wrong);
    assert_eq!(code, Some(2), "a node with a wrong state keeps running\n{log}");
    let message = log.lines().last().unwrap_or_default();
    assert!(message.contains(&format!("differs from that of a quorum, first at entry {at};")), "{at}: {log}");
    let dir = cluster.data_dir(wrong);
    assert!(dir.join("store/CONDEMNED").exists());
    let wrong_snapshots = snapshots(&dir.join("snapshots")).into_iter().filter(|last| *last >= at);
    assert_eq!(wrong_snapshots.collect::<Vec<_>>(), [], "these snapshots contain entry {at}");
    let client = cluster.client(2);
    run(async {
        eventually("the others serve", || async { client.get("k07").await.is_ok() }).await;
    });

    // Neither its store nor its snapshot is used again.
    cluster.start(wrong);
    run(eventually("the node has rebuilt its state", || has_correct_data(&cluster, wrong)));
    assert!(!dir.join("store/CONDEMNED").exists());
    let agreed = || {
        let status = cluster.json(&["status"]);
        let leader = status["leader"].as_u64().unwrap_or(0);
        let nodes = status["nodes"].as_array().unwrap();
        let leader = nodes.iter().find(|node| node["id"] == leader);
        leader.is_some_and(|node| node["agreed"].as_u64() >= Some(at.0) && node["agreed"] == node["commit"])
    };
    run(eventually("all agree", || async { agreed() }));
    // It forms a quorum with either of the others.
    cluster.kill(1);
    run(eventually("n2 and n3 serve", || async { client.get("k07").await.is_ok() }));
    assert_eq!(run(client.get("k07")).unwrap().unwrap().value, VALUE);
    assert_eq!(cluster.ended(wrong), None, "{}", cluster.log(wrong));
}

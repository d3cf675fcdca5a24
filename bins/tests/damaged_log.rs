//! A flipped byte in a stopped node's log: `wal inspect` finds it, and the node starts and fetches the lost entries
//! from its peers.

use std::path::{Path, PathBuf};

use kv::client::Writer;

use crate::common::values::random_value;
use crate::common::{Cluster, code, eventually, raftkv, run, stderr, stdout};
use serde_json::Value;

fn inspect(dir: &Path) -> (i32, Value) {
    let output = raftkv(&["wal", "inspect", dir.to_str().unwrap(), "--json", "--entries"], "");
    (code(&output), serde_json::from_str(&stdout(&output)).unwrap_or(Value::Null))
}

/// Flips a byte of `value` in the log. Returns its file and position.
fn flip(dir: &Path, value: &str) -> (PathBuf, usize) {
    for file in std::fs::read_dir(dir.join("logs")).unwrap() {
        let path = file.unwrap().path();
        let mut bytes = std::fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(value.len()).position(|window| window == value.as_bytes()) {
            bytes[at] ^= 1;
            std::fs::write(&path, bytes).unwrap();
            return (path, at);
        }
    }
    panic!("{value} is not in the log in {}", dir.display());
}

#[test]
fn a_flipped_byte_in_the_log_is_found_and_repaired() {
    let mut cluster = Cluster::started();
    let client = cluster.client(1);
    run(async {
        for i in 0..40 {
            client.put(format!("key-{i}"), format!("needle-{i}-needle")).await.unwrap();
        }
    });
    let dir = cluster.dir.path().join("2");
    // A node applies only what is on its disk.
    let has_all = |node: Value| node["applied"].as_u64() >= Some(41);
    run(eventually("node 2 has all entries", || async { cluster.node_status(2).is_some_and(has_all) }));
    cluster.kill(2);
    let (status, clean) = inspect(&dir);
    assert_eq!((status, &clean["clean"]), (0, &Value::Bool(true)), "{clean}");
    let entries = clean["entries"].as_array().unwrap().len();
    assert!(entries >= 41, "{entries} entries");

    let text = raftkv(&["wal", "inspect", dir.to_str().unwrap()], "");
    let last = clean["last"]["index"].as_u64().unwrap();
    let (term, voted_for) = (&clean["hard_state"]["term"], &clean["hard_state"]["voted_for"]);
    let vote = voted_for.as_u64().map_or("no vote".to_owned(), |id| format!("voted for n{id}"));
    assert_eq!(stdout(&text).lines().nth(1), Some(&*format!("term {term}, {vote}, entries 1–{last}")));

    let (path, at) = flip(&dir, "needle-7-needle");
    let (status, damaged) = inspect(&dir);
    assert_eq!((status, damaged["damage"]["file"].as_str()), (1, path.to_str()), "{damaged}");
    assert!(damaged["damage"]["offset"].as_u64().unwrap() < at as u64, "{damaged}");
    assert_eq!(damaged["lost"], clean["last"]);
    assert!(damaged["entries"].as_array().unwrap().len() < 20, "{damaged}");
    assert_eq!(inspect(&dir), (1, damaged), "an inspection changes nothing");
    let text = raftkv(&["wal", "inspect", dir.join("logs").to_str().unwrap()], "");
    assert!(stdout(&text).contains("DAMAGED") && code(&text) == 1, "{}{}", stdout(&text), stderr(&text));

    // On a slow machine, a checkpoint has put the entries into the store. Only the other members should have them.
    std::fs::remove_dir_all(dir.join("store")).unwrap();
    cluster.start(2);
    let is_complete = |node: Value| node["damaged"].is_null() && node["last"].as_u64() >= Some(41);
    run(eventually("node 2 has fetched what it lost", || async {
        cluster.node_status(2).is_some_and(is_complete)
    }));
    run(eventually("node 2 reports the repair", || async {
        cluster.log(2).contains("has regained all lost entries")
    }));
    assert!(cluster.log(2).contains("the log is damaged"), "{}", cluster.log(2));
    // Node 2 counts for a majority again: it and one other hold everything.
    cluster.kill(1);
    run(async {
        eventually("n2 and n3 serve", || async { client.get("key-7").await.is_ok() }).await;
        for i in 0..40 {
            let found = client.get(format!("key-{i}")).await.unwrap();
            assert_eq!(found.unwrap().value, format!("needle-{i}-needle").as_bytes());
        }
    });
    cluster.kill(2);
    let (status, again) = inspect(&dir);
    assert_eq!((status, &again["lost"]), (0, &Value::Null), "{again}");
}

#[test]
fn damage_to_old_entries_is_found_after_a_shutdown_and_loses_nothing() {
    let mut cluster = Cluster::configured();
    for id in 1..=3 {
        let limits =
            [("segment_bytes", 4 << 20), ("scrub_bytes_per_second", 64 << 20), ("checkpoint_bytes", 2 << 20)];
        cluster.limit(id, &limits);
        // The new snapshot must not wait for a measurement of the free space.
        cluster.limit(id, &[("free_low_bytes", 0)]);
    }
    cluster.start_all();
    cluster.wait_for_leader();
    let client = cluster.client(1);
    let status =
        |cluster: &Cluster, field: &str| cluster.node_status(2).and_then(|node| node[field].as_u64());
    let last = run(async {
        for n in 0..20 {
            let value = [format!("needle-{n}-").into_bytes(), random_value(n, 1_000_000)].concat();
            client.put(format!("key-{n}"), value).await.unwrap();
        }
        client.put("last", "").await.unwrap()
    });
    let has_stored = |node: Value| node["revision"] == last && node["checkpoint"] == node["applied"];
    run(eventually("node 2 has stored everything", || async {
        cluster.node_status(2).is_some_and(has_stored)
    }));
    cluster.stop(2);
    let dir = cluster.data_dir(2);
    let (path, _) = flip(&dir, "needle-10-");

    // The start does not read that segment. The background check does, and stops the node.
    cluster.start(2);
    run(eventually("node 2 finds the damage", || async { cluster.log(2).contains(path.to_str().unwrap()) }));
    cluster.stop(2);
    assert!(path.exists(), "{}", cluster.log(2));
    cluster.start(2);
    let has_snapshot = || status(&cluster, "snapshot") > Some(0);
    run(eventually("node 2 has written a snapshot", || async { has_snapshot() }));
    let log = cluster.log(2);
    assert!(log.contains("an old part of the log is damaged") && !log.contains("has lost entries"), "{log}");
    cluster.stop(2);
    assert_eq!(inspect(&dir).0, 0);

    // The new snapshot replaces the lost part of the log: the node rebuilds its store without the others.
    cluster.kill(1);
    cluster.kill(3);
    std::fs::remove_dir_all(dir.join("store")).unwrap();
    cluster.start(2);
    run(eventually("node 2 has its state again", || async { status(&cluster, "revision") >= Some(last) }));
}

#[test]
fn a_directory_without_a_log_is_an_error() {
    let empty = tempfile::tempdir().unwrap();
    let output = raftkv(&["wal", "inspect", empty.path().to_str().unwrap()], "");
    assert_eq!(code(&output), 2);
    assert!(stderr(&output).contains("no log in"), "{}", stderr(&output));
    let output = raftkv(&["wal", "inspect", "/nowhere"], "");
    assert_eq!((code(&output), stderr(&output).as_str()), (2, "raftkv: there is no directory /nowhere\n"));
}

//! Damaged values on real processes: their repair, what operators and clients are told, and the commands for a damaged directory.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Output;
use std::sync::atomic::{AtomicBool, Ordering};

use kv::client::{Client, Consistency, Writer};
use kv::command::{
    Compare, CompareTarget, DeleteRange, KeyRange, Operation, OperationResult, Put, Range, Relation, Txn,
    TxnOperation, Update,
};
use serde_json::{Value, json};

use crate::common::single::{Single, http};
use crate::common::values::{files, flip_values, random_value, restore};
use crate::common::{Cluster, client, code, eventually, raftkv, run, sleep_ms, stderr, stdout};

type Puts = Vec<(String, Vec<u8>)>;

fn puts(count: u64) -> Puts {
    (0..count).map(|n| (format!("k{n:03}"), random_value(n, 600))).collect()
}

/// Three members with these puts, which nothing verifies in the background.
fn restored(puts: &Puts) -> Cluster {
    let mut cluster = Cluster::configured();
    for id in 1..=3 {
        cluster.limit(id, &[("scrub_bytes_per_second", 0)]);
        restore(&cluster.data_dir(id), puts);
    }
    cluster.start_all();
    (1..=3).for_each(|id| wait_until_ready(&cluster, id));
    cluster
}

fn get(cluster: &Cluster, id: usize, page: &str) -> (u16, String) {
    let response = http(&cluster.endpoints[id - 1], &format!("GET {page}"), "", "");
    (response.status, response.body)
}

fn wait_until_ready(cluster: &Cluster, id: usize) {
    run(eventually("the member is ready", || async { get(cluster, id, "/readyz").0 == 200 }));
}

async fn read(client: &Client, prefix: &'static str) -> Puts {
    let found =
        client.range(Range::of(KeyRange::Prefix(prefix.into())), Consistency::Serializable).await.unwrap();
    found.kvs.iter().map(|kv| (String::from_utf8_lossy(&kv.key).into(), kv.value.to_vec())).collect()
}

fn own(cluster: &Cluster, id: usize) -> Client {
    client(&cluster.endpoints[id - 1..id], 1)
}

fn offline(command: &str, dirs: &[PathBuf], flags: &[&str]) -> Output {
    let dirs: Vec<_> = dirs.iter().map(|dir| dir.to_str().unwrap()).collect();
    raftkv(&[&[command], &dirs[..], flags].concat(), "")
}

fn json_of(output: &Output) -> Value {
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", stderr(output)))
}

/// Has each member find a third of its damage by a read, a third by a comparison, and a third by a deletion.
async fn read_compare_and_delete(cluster: &Cluster, puts: &Puts) {
    let client = cluster.client(2);
    for (n, (key, value)) in puts.iter().enumerate() {
        let range = KeyRange::Key(key.clone().into());
        if n / 3 % 3 == 0 {
            let found =
                own(cluster, n % 3 + 1).range(Range::of(range.clone()), Consistency::Serializable).await;
            assert_eq!(found.unwrap().kvs[0].value, value[..], "{key}");
        }
        if n / 3 % 3 <= 1 {
            let compares =
                vec![Compare::of(key.clone(), Relation::Equal, CompareTarget::Value(value.clone().into()))];
            let success = vec![TxnOperation::Put(Put::new("compared", key.clone()))];
            assert!(
                client.txn(Txn { compares, success, failure: Vec::new() }).await.unwrap().succeeded,
                "{key}"
            );
        }
        let deleted =
            client.operate(Operation::DeleteRange(DeleteRange { range, prev_kv: true })).await.unwrap();
        let OperationResult::Deleted { prev_kvs, .. } = deleted.result else { panic!("{deleted:?}") };
        assert_eq!(prev_kvs[0].value, value[..], "{key}");
    }
}

#[test]
fn a_hundred_damaged_values_on_each_member_cost_nothing() {
    let puts = puts(300);
    let mut cluster = restored(&puts);
    for id in 1..=3 {
        flip_values(&cluster.data_dir(id), puts.iter().skip(id - 1).step_by(3).map(|(_, value)| value));
    }
    let (is_done, mut written) = (AtomicBool::new(false), Puts::new());
    run(async {
        let write = async {
            let client = cluster.client(3);
            while !is_done.load(Ordering::Relaxed) {
                let n = written.len() as u64;
                written.push((format!("w{n:06}"), random_value(1_000 + n, 600)));
                client.put(format!("w{n:06}"), random_value(1_000 + n, 600)).await.unwrap();
                sleep_ms(10).await;
            }
        };
        let others = async {
            read_compare_and_delete(&cluster, &puts).await;
            is_done.store(true, Ordering::Relaxed);
        };
        tokio::join!(write, others);
    });
    for id in 1..=3 {
        assert_eq!(cluster.ended(id), None, "{}", cluster.log(id));
        let log = cluster.log(id);
        assert!(
            log.contains("a value is damaged") && log.contains(&format!("key=k{:03}", 296 + id)),
            "{log}"
        );
        cluster.kill(id);
    }
    cluster.start_all();
    for id in 1..=3 {
        wait_until_ready(&cluster, id);
        let history = Range { revision: Some(301), ..Range::of(KeyRange::Prefix("k".into())) };
        let history = run(own(&cluster, id).range(history, Consistency::Serializable)).unwrap();
        assert!(history.kvs.iter().map(|kv| &kv.value).eq(puts.iter().map(|(_, value)| value)));
        assert_eq!(run(read(&own(&cluster, id), "k")), []);
        assert!(run(read(&own(&cluster, id), "w")) == written);
        assert!(!cluster.log(id).contains("is lost"), "{}", cluster.log(id));
    }
    run(eventually("the status is content", || async { code(&cluster.raftkv(&["status"])) == 0 }));
}

#[test]
fn a_lost_value_has_a_name_and_a_backup_needs_the_operator_to_accept_that() {
    let (mut node, puts) = (Single::new(), puts(3));
    restore(Path::new(&node.path("data")), &puts);
    node.start(&[]);
    flip_values(Path::new(&node.path("data")), [&puts[1].1]);
    // "k001", in base64.
    let read_lost = node.post("kv/range", "", r#"{"key": "azAwMQ=="}"#).body;
    assert!(
        read_lost.contains("revision 3 is damaged, and no member has a copy") && read_lost.contains(":15"),
        "{read_lost}"
    );
    let command = |args: &[&str]| raftkv(&[args, &["--endpoints", &node.client]].concat(), "");
    assert!(stderr(&command(&["get", "k001"])).contains("revision 3 is damaged"));
    assert!(
        node.log()
            .lines()
            .any(|line| line.contains("a value is lost") && line.contains("key=k001 revision=3"))
    );
    let status = command(&["status"]);
    assert!(code(&status) == 1 && stdout(&status).contains("has 1 lost value"), "{}", stdout(&status));
    let page = |path: &str| http(&node.client, &format!("GET {path}"), "", "");
    assert!(page("/metrics").body.contains("raftkv_lost_values 1"));
    for path in ["/health", "/ui/state"] {
        assert!(page(path).status == 200 && page(path).body.contains("has 1 lost value"), "{:?}", page(path));
    }

    let (file, mut other) = (node.path("backup"), Single::new());
    let expect_accepted = |args: &[&str], run: &dyn Fn(&[&str]) -> Output| {
        let refused = run(args);
        assert!(
            code(&refused) == 2 && stderr(&refused).contains("\"k001\" (revision 3)"),
            "{}",
            stderr(&refused)
        );
        let accepted = run(&[args, &["--accept-loss"]].concat());
        assert_eq!(code(&accepted), 0, "{}", stderr(&accepted));
    };
    expect_accepted(&["snapshot", "save", &file], &command);
    let found = raftkv(&["snapshot", "status", &file, "--json"], "");
    assert_eq!((code(&found), &json_of(&found)["lost_values"][0]["key"]), (1, &json!("k001")));
    expect_accepted(&["snapshot", "restore", &file, "--data-dir", &other.path("data")], &|args| {
        raftkv(args, "")
    });
    other.start(&[]);
    assert_eq!(run(read(&client(&[other.client.clone()], 1), "k")), [puts[0].clone(), puts[2].clone()]);
}

#[test]
fn undo_replaces_a_lost_value_from_a_backup_and_names_one_that_it_cannot_put_back() {
    let (mut node, puts) = (Single::new(), puts(5));
    restore(Path::new(&node.path("data")), &puts);
    node.start(&[]);
    let command = |args: &[&str]| raftkv(&[args, &["--endpoints", &node.client]].concat(), "");
    let (whole, lacking) = (node.path("whole"), node.path("lacking"));
    assert_eq!(code(&command(&["snapshot", "save", &whole])), 0);
    flip_values(Path::new(&node.path("data")), [&puts[1].1]);
    assert!(stderr(&command(&["get", "k001"])).contains("is damaged"));
    assert_eq!(code(&command(&["snapshot", "save", &lacking, "--accept-loss"])), 0);
    let undo = |more: &[&str]| command(&[&["undo", "--prefix", "k", "--yes"], more].concat());
    let undone = undo(&["--from", &whole]);
    assert!(code(&undone) == 0 && stdout(&undone).contains("update\tk001\ta damaged value"), "{undone:?}");
    for source in [["--to", "6"], ["--from", &lacking]] {
        assert_eq!(code(&command(&["del", "k003"])), 0);
        let undone = undo(&source);
        assert!(
            code(&undone) == 1 && stdout(&undone).contains("skip\tk001\tits earlier value is damaged"),
            "{undone:?}"
        );
        assert_eq!(run(read(&client(&[node.client.clone()], 1), "k")), puts);
    }
}

/// Commits an entry that needs the value of `k001`, and is too large to carry a copy. Member 3 is down, and does not get it.
fn keep_value_without_member_3(cluster: &mut Cluster) -> u64 {
    cluster.stop(3);
    let keep = Update { put: Put::new("k001", ""), keep_value: true, keep_lease: false };
    let padding = Put::new("never", random_value(0, kv::limits::Limits::default().request_bytes_max - 500));
    let txn = Txn {
        compares: Vec::new(),
        success: vec![TxnOperation::Update(keep)],
        failure: vec![TxnOperation::Put(padding)],
    };
    cluster.wait_for_leader();
    run(cluster.client(1).operate(Operation::Txn(txn))).unwrap().revision
}

#[test]
fn a_member_that_waits_for_a_value_says_so_and_takes_a_snapshot_in_the_end() {
    let puts = puts(3);
    let mut cluster = restored(&puts);
    let revision = keep_value_without_member_3(&mut cluster);
    flip_values(&cluster.data_dir(3), [&puts[1].1]);
    run(async {
        let client = cluster.client(1);
        client.delete(KeyRange::Prefix("k".into()), false).await.unwrap();
        client.compact(revision + 1).await.unwrap();
    });
    for id in 1..=2 {
        let has_file = || cluster.data_dir(id).join("store/values/1.values").exists();
        run(eventually("the others have removed the value", || async { !has_file() }));
    }
    cluster.start(3);
    run(eventually("it waits", || async {
        get(&cluster, 3, "/metrics").1.contains("raftkv_apply_blocked 1")
    }));
    assert_eq!(get(&cluster, 3, "/livez").0, 200);
    for page in ["/readyz", "/health"] {
        let (status, text) = get(&cluster, 3, page);
        assert!(status == 503 && text.contains("1 damaged value"), "{page}: {text}");
    }
    let status = cluster.raftkv(&["status", "--json"]);
    let found = json_of(&status);
    assert_eq!(
        (code(&status), &found["nodes"][2]["blocked"], &found["may_fail"]),
        (1, &json!(true), &json!(0))
    );
    wait_until_ready(&cluster, 3);
    assert_eq!(run(read(&own(&cluster, 3), "k")), []);
}

fn contents(dir: &Path) -> BTreeMap<PathBuf, u32> {
    files(dir).into_iter().map(|path| (path.clone(), crc32c::crc32c(&std::fs::read(path).unwrap()))).collect()
}

#[test]
fn check_lists_the_damage_of_each_kind_of_file_and_changes_nothing() {
    let mut puts = puts(3);
    puts[2].0 = "k000".to_owned();
    let mut cluster = restored(&puts);
    let dirs = [cluster.data_dir(1)];
    let check = || offline("check", &dirs, &["--json"]);
    assert_eq!(code(&check()), 2, "the member runs");
    (1..=3).for_each(|id| cluster.stop(id));
    assert_eq!((code(&check()), &json_of(&check())["intact"]), (0, &json!(true)), "{}", stdout(&check()));
    for (name, offset) in
        [("identity", 20), (".wal", 9), (".snap", 100), ("CURRENT", 9), ("/db", 3), ("/conf", 3)]
    {
        let path = files(&dirs[0]).into_iter().rfind(|path| path.to_str().unwrap().ends_with(name)).unwrap();
        let whole = std::fs::read(&path).unwrap();
        std::fs::write(&path, [&whole[..offset], &[!whole[offset]], &whole[offset + 1..]].concat()).unwrap();
        let output = check();
        assert_eq!(code(&output), 1, "{name}: {}{}", stdout(&output), stderr(&output));
        std::fs::write(path, whole).unwrap();
    }
    flip_values(&dirs[0], [&puts[0].1, &puts[1].1]);
    let (before, output) = (contents(&dirs[0]), check());
    assert!(contents(&dirs[0]) == before);
    let damage = json_of(&output)["damage"].as_array().unwrap().clone();
    let in_store =
        damage.iter().filter(|it| it["file"].as_str().unwrap().ends_with(".values")).map(|it| &it["value"]);
    let expected = [
        json!({"key": "k000", "revision": 2, "current": false}),
        json!({"key": "k001", "revision": 3, "current": true}),
    ];
    assert!(code(&output) == 1 && in_store.eq(&expected), "{damage:?}");
    let text = stdout(&offline("check", &dirs, &[]));
    assert!(
        text.contains("the value of \"k001\" (revision 3) is damaged") && text.contains("snapshots/links/"),
        "{text}"
    );
}

/// Starts the member that a recovery has chosen, and reads its keys.
fn recovered(cluster: &mut Cluster, output: &Output) -> Puts {
    assert_eq!(code(output), 0, "{}", stdout(output));
    let id = json_of(output)["chosen"].as_u64().unwrap() as usize;
    cluster.start(id);
    wait_until_ready(cluster, id);
    run(read(&own(cluster, id), "k"))
}

#[test]
fn a_recovery_takes_each_value_from_the_survivor_that_has_it_and_ignores_history() {
    let mut puts = puts(4);
    puts[3].0 = "k000".to_owned();
    let mut cluster = restored(&puts);
    // A value file of its own, which each member has in another place.
    let new = ("k004".to_owned(), random_value(4, 600));
    run(cluster.client(1).put(new.0.clone(), new.1.clone())).unwrap();
    (1..=3).for_each(|id| wait_until_ready(&cluster, id));
    (1..=3).for_each(|id| cluster.stop(id));
    flip_values(&cluster.data_dir(1), [&puts[0].1, &puts[1].1, &new.1]);
    flip_values(&cluster.data_dir(2), [&puts[0].1, &puts[2].1, &new.1]);
    let output = offline("recover", &[cluster.data_dir(1), cluster.data_dir(2)], &["--apply", "--json"]);
    assert_eq!(recovered(&mut cluster, &output), [puts[3].clone(), puts[1].clone(), puts[2].clone(), new]);
}

#[test]
fn a_recovery_goes_on_without_a_lost_value_only_if_the_operator_accepts_that() {
    let puts = puts(3);
    let mut cluster = restored(&puts);
    keep_value_without_member_3(&mut cluster);
    run(cluster.client(1).put("k003", "later")).unwrap();
    wait_until_ready(&cluster, 1);
    (1..=2).for_each(|id| cluster.kill(id));
    let dirs = [cluster.data_dir(1)];
    flip_values(&dirs[0], [&puts[1].1]);
    let (before, refused) = (contents(&dirs[0]), offline("recover", &dirs, &["--apply"]));
    assert!(code(&refused) == 2 && stderr(&refused).contains("--accept-loss"), "{}", stderr(&refused));
    assert!(
        stdout(&refused).contains("\"k001\" (revision 3) is damaged on every survivor"),
        "{}",
        stdout(&refused)
    );
    assert!(stdout(&refused).contains("needs a lost value") && contents(&dirs[0]) == before);
    let output = offline("recover", &dirs, &["--apply", "--accept-loss", "--json"]);
    let later = ("k003".to_owned(), b"later".to_vec());
    assert_eq!(recovered(&mut cluster, &output), [puts[0].clone(), puts[2].clone(), later]);
}

#[test]
fn a_held_lock_in_the_backup_directory_counts_as_a_failure() {
    let mut node = Single::new();
    let dir = node.path("backups");
    std::fs::create_dir(&dir).unwrap();
    let lock = raft::disk::Disk::lock_dir(&raft::disk::RealDisk, Path::new(&dir)).unwrap();
    node.start(&["--backup-dir", &dir, "--backup-interval", "1s"]);
    let is_failing = || {
        stdout(&raftkv(&["status", "--endpoints", &node.client], ""))
            .contains("cannot save its scheduled backups")
    };
    run(eventually("the log says why", || async { node.log().contains("LOCK for") }));
    assert!(is_failing());
    drop(lock);
    run(eventually("backups work again", || async { !is_failing() }));
}

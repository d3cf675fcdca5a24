//! Follows the procedures for a lost majority in docs/operating/lost-majority.md.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::single::{Single, http};
use crate::common::{Cluster, RAFTKV, client, code, eventually, raftkv, run, stderr, stdout};
use kv::backup::REVISION_BUMP;
use kv::client::Writer;
use rustix::process::Signal;
use serde_json::Value;

const KEYS: u64 = 20;

/// A cluster in which every member has `KEYS` keys.
fn filled() -> Cluster {
    let cluster = Cluster::started();
    put(&cluster, 0..KEYS);
    for id in 1..=3 {
        run(eventually("every member has the keys", || async {
            cluster.node_status(id).is_some_and(|status| status["revision"] == KEYS + 1)
        }));
    }
    cluster
}

fn put(cluster: &Cluster, keys: std::ops::Range<u64>) {
    let client = cluster.client(1);
    for n in keys {
        run(client.put(format!("key{n}"), "value")).unwrap();
    }
}

fn kill_all(cluster: &mut Cluster) {
    (1..=3).for_each(|id| cluster.kill(id));
}

fn recover(cluster: &Cluster, ids: &[usize], flags: &[&str]) -> std::process::Output {
    let dirs: Vec<String> = ids.iter().map(|id| cluster.data_dir(*id).display().to_string()).collect();
    let dirs: Vec<&str> = dirs.iter().map(String::as_str).collect();
    raftkv(&[&["recover"], &dirs[..], flags].concat(), "")
}

fn plan(cluster: &Cluster, ids: &[usize], flags: &[&str]) -> Value {
    let output = recover(cluster, ids, &[flags, &["--json"]].concat());
    assert_eq!(code(&output), 0, "{}{}", stdout(&output), stderr(&output));
    serde_json::from_slice(&output.stdout).unwrap()
}

/// The content of every file below `dir`.
fn files(dir: &Path) -> BTreeMap<PathBuf, u32> {
    let paths = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let below = |path: PathBuf| match path.is_dir() {
        true => files(&path),
        false => [(path.clone(), crc32c::crc32c(&std::fs::read(path).unwrap()))].into(),
    };
    paths.flat_map(below).collect()
}

/// Waits until member `id` serves all of these keys.
fn expect_keys(cluster: &Cluster, id: usize, keys: u64) {
    run(async {
        let client = client(&cluster.endpoints[id - 1..id], 2);
        eventually("the member serves", || async { client.get("x").await.is_ok() }).await;
        for n in 0..keys {
            assert!(client.get(format!("key{n}")).await.unwrap().is_some(), "key{n}\n{}", cluster.logs());
        }
    });
}

fn exit_code(cluster: &mut Cluster, id: usize) -> i32 {
    run(eventually("the node exits", || std::future::ready(cluster.ended(id).is_some())));
    cluster.ended(id).unwrap()
}

/// Adds node `id` as a new member, with an empty directory.
fn add_again(cluster: &mut Cluster, id: usize) {
    std::fs::remove_dir_all(cluster.data_dir(id)).unwrap();
    let config = std::fs::read_to_string(cluster.config(id)).unwrap();
    let peer = config.lines().filter_map(|line| line.strip_prefix("peer = ")).nth(id - 1).unwrap();
    let named = format!("{id}={},{}", peer.trim_matches('"'), cluster.endpoints[id - 1]);
    std::fs::write(cluster.config(id), format!("join = true\n{config}")).unwrap();
    cluster.start_spare(id, &named);
    let added = cluster.raftkv(&["member", "add", &named]);
    assert_eq!(code(&added), 0, "{}\n{}", stderr(&added), cluster.logs());
}

fn start_forced(cluster: &mut Cluster, id: usize) {
    let mut command = Command::new(RAFTKV);
    command.env("ETCD_FORCE_NEW_CLUSTER", "true");
    cluster.start_with(id, command);
}

#[test]
fn one_survivor_becomes_a_cluster_of_three_again() {
    let mut cluster = filled();
    kill_all(&mut cluster);
    let before = files(&cluster.data_dir(2));
    let shown = stdout(&recover(&cluster, &[2], &[]));
    for expected in ["voters 1, 3", "revision 21", "may be lost", "Nothing was changed"] {
        assert!(shown.contains(expected), "{shown}");
    }
    assert_eq!(files(&cluster.data_dir(2)), before, "the plan changes no file");

    let applied = plan(&cluster, &[2], &["--apply"]);
    assert_eq!((&applied["chosen"], &applied["complete"]), (&2.into(), &false.into()), "{applied}");
    assert!(stderr(&recover(&cluster, &[2], &["--apply"])).contains("is recovered already"));
    cluster.start(2);
    expect_keys(&cluster, 2, KEYS);
    let watch = cluster.raftkv(&["watch", "key", "--prefix", "--from-revision", "22"]);
    assert!(code(&watch) != 0 && stderr(&watch).contains("compacted"), "{}", stderr(&watch));

    // Together, they are a majority of the old cluster.
    [1, 3].into_iter().for_each(|id| cluster.start(id));
    for id in [1, 3] {
        assert_eq!(exit_code(&mut cluster, id), 0, "{}", cluster.logs());
        assert!(cluster.log(id).contains("was removed"), "{}", cluster.log(id));
    }
    [1, 3].into_iter().for_each(|id| add_again(&mut cluster, id));
    cluster.kill(2);
    assert_eq!(run(cluster.client(3).put("new", "1")).unwrap(), KEYS + 2 + REVISION_BUMP);
    assert_eq!(cluster.node_status(1).unwrap()["cluster_version"], 4);
}

#[test]
fn old_members_acknowledge_nothing_once_they_are_told() {
    let mut cluster = filled();
    kill_all(&mut cluster);
    plan(&cluster, &[2], &["--apply"]);
    // It would not start beside a majority.
    cluster.start(2);
    expect_keys(&cluster, 2, KEYS);
    cluster.signal(2, Signal::STOP);
    [1, 3].into_iter().for_each(|id| cluster.start(id));
    let old = [0, 2].map(|at| cluster.endpoints[at].clone()).join(",");
    let put = || code(&raftkv(&["put", "late", "v", "--timeout=1", "--endpoints", &old], ""));
    run(eventually("the old members have a leader", || std::future::ready(put() == 0)));
    cluster.signal(2, Signal::CONT);
    let are_told = || [1, 3].iter().all(|id| cluster.log(*id).contains("says that this node was removed"));
    run(eventually("they are told", || std::future::ready(are_told())));
    assert_ne!(put(), 0, "{}", cluster.logs());
}

#[test]
fn the_survivor_that_has_most_is_chosen_and_damaged_files_are_named() {
    let mut cluster = filled();
    cluster.stop(1);
    put(&cluster, KEYS..2 * KEYS);
    cluster.take_snapshot(3);
    cluster.stop(3);
    assert!(stderr(&recover(&cluster, &[1, 2], &[])).contains("is in use by a node"));
    cluster.kill(2);
    let snapshot = files(&cluster.data_dir(3).join("snapshots")).into_keys().next().unwrap();
    let mut bytes = std::fs::read(&snapshot).unwrap();
    *bytes.iter_mut().rev().nth(100).unwrap() ^= 1;
    std::fs::write(&snapshot, bytes).unwrap();

    let applied = plan(&cluster, &[1, 3], &["--apply"]);
    assert_eq!((&applied["chosen"], &applied["complete"]), (&3.into(), &true.into()), "{applied}");
    assert_eq!(applied["kept"]["revision"], 2 * KEYS + 1, "{applied}");
    cluster.start(3);
    expect_keys(&cluster, 3, 2 * KEYS);
    cluster.stop(3);
    for (ids, expected) in
        [(&[1, 3][..], "give only members of one cluster"), (&[1, 1], "give each member once")]
    {
        let refused = recover(&cluster, ids, &["--apply"]);
        assert!(code(&refused) == 2 && stderr(&refused).contains(expected), "{}", stderr(&refused));
    }

    // Its log now starts after its snapshot, which is damaged, so only its store has the keys.
    let snapshot = files(&cluster.data_dir(3).join("snapshots")).into_keys().next().unwrap();
    std::fs::write(&snapshot, "no snapshot").unwrap();
    let from_store = plan(&cluster, &[3], &[]);
    assert_eq!(from_store["kept"]["revision"], applied["new_revision"], "{from_store}");
    assert!(from_store["survivors"][0]["damage"][0].as_str().unwrap().contains(".snap is damaged"));
    std::fs::remove_dir_all(cluster.data_dir(3).join("store")).unwrap();
    let refused = recover(&cluster, &[3], &["--apply"]);
    assert!(code(&refused) == 2 && stderr(&refused).contains("restore a backup"), "{}", stderr(&refused));
}

/// Damages the put of a key in the log of a member, and removes its store.
fn damage_entry(cluster: &Cluster, id: usize, key: &str) {
    let dir = cluster.data_dir(id);
    // A member that replaces an entry after an election begins a new segment. The old one keeps the replaced entry.
    let mut segments =
        files(&dir.join("logs")).into_keys().rev().filter(|it| it.extension() == Some("wal".as_ref()));
    let find = |path: PathBuf| {
        let bytes = std::fs::read(&path).unwrap();
        bytes.windows(key.len()).position(|part| part == key.as_bytes()).map(|at| (path, bytes, at))
    };
    let (path, mut bytes, at) = segments.find_map(find).expect("a segment has the key");
    bytes[at] ^= 1;
    std::fs::write(path, bytes).unwrap();
    std::fs::remove_dir_all(dir.join("store")).unwrap();
}

#[test]
fn damage_to_different_entries_on_all_members_loses_no_write() {
    let mut cluster = filled();
    (1..=3).for_each(|id| cluster.stop(id));
    for id in 1..=3 {
        damage_entry(&cluster, id, &format!("key{}", 3 + id));
        std::fs::write(cluster.data_dir(id).join("identity"), "damaged too").unwrap();
        cluster.start(id);
    }
    run(eventually("status names the way out", || async {
        let status = cluster.raftkv(&["status"]);
        (stdout(&status) + &stderr(&status)).contains("run `raftkv recover` with all their data directories")
    }));
    let advises = |id| cluster.log(id).contains("`raftkv recover`");
    run(eventually("each log names the way out", || async { (1..=3).all(advises) }));
    kill_all(&mut cluster);
    let found = stdout(&raftkv(&["check", cluster.data_dir(1).to_str().unwrap()], ""));
    assert!(found.contains(".cut: it was cut off the damaged log"), "{found}");
    let applied = plan(&cluster, &[1, 2, 3], &["--apply"]);
    assert_eq!(
        (&applied["complete"], &applied["kept"]["revision"]),
        (&true.into(), &(KEYS + 1).into()),
        "{applied}"
    );
    let chosen = applied["chosen"].as_u64().unwrap() as usize;
    cluster.start(chosen);
    expect_keys(&cluster, chosen, KEYS);
}

#[test]
fn damage_to_applied_entries_on_all_members_needs_no_operator() {
    for is_applied in [true, false] {
        let mut cluster = filled();
        // Otherwise the next checkpoint may take the later entries too.
        (1..=3).for_each(|id| cluster.stop(id));
        let stores = [1, 2, 3].map(|id| cluster.data_dir(id).join("store"));
        let copy = |store: &PathBuf| {
            Command::new("cp").arg("-a").arg(store).arg(store.with_extension("old")).status()
        };
        assert!(stores.iter().all(|store| copy(store).unwrap().success()));
        cluster.start_all();
        put(&cluster, KEYS..KEYS + 5);
        for id in 1..=3 {
            run(eventually("every member has the keys", || async {
                cluster.node_status(id).is_some_and(|status| status["revision"] == KEYS + 6)
            }));
        }
        (1..=3).for_each(|id| cluster.stop(id));
        for (id, store) in (1..=3).zip(&stores) {
            damage_entry(
                &cluster,
                id,
                &format!("key{}", if is_applied { 3 + id } else { KEYS as usize + id }),
            );
            std::fs::rename(store.with_extension("old"), store).unwrap();
            cluster.start(id);
        }
        let has = |line| (1..=3).all(|id| cluster.log(id).contains(line));
        run(eventually("all find the damage", || async { has("the log is damaged") }));
        if is_applied {
            expect_keys(&cluster, 1, KEYS + 5);
        } else {
            run(eventually("status names the way out", || async {
                stdout(&cluster.raftkv(&["status"]))
                    .contains("run `raftkv recover` with all their data directories")
            }));
        }
    }
}

#[test]
fn status_says_so_if_no_member_has_a_state() {
    let mut cluster = Cluster::configured();
    // A restored log begins after its snapshot.
    (1..=3)
        .for_each(|id| crate::common::values::restore(&cluster.data_dir(id), &[("k".to_owned(), vec![1])]));
    cluster.start_all();
    run(cluster.client(1).get("k")).unwrap();
    let has_state = |id| cluster.node_status(id).is_some_and(|status| status["revision"] == 2);
    run(eventually("every member has its state", || async { (1..=3).all(has_state) }));
    for id in 1..=3 {
        cluster.stop(id);
        ["store", "snapshots"]
            .iter()
            .for_each(|name| std::fs::remove_dir_all(cluster.data_dir(id).join(name)).unwrap());
    }
    (1..=3).for_each(|id| cluster.start(id));
    // A member that still opens its files does not say that it is behind.
    let is_behind = |id| cluster.node_status(id).is_some_and(|status| status["behind"] == true);
    run(eventually("all lack a state", || async { (1..=3).all(is_behind) }));
    run(eventually("one leads", || async { stdout(&cluster.raftkv(&["status"])).contains(" leader ") }));
    let (status, get) = (cluster.raftkv(&["status"]), cluster.raftkv(&["get", "k", "--timeout", "1s"]));
    assert_eq!(code(&status), 1);
    assert!(
        !stdout(&status).contains("1 may fail") && !stdout(&status).contains("upgrade"),
        "{}",
        stdout(&status)
    );
    for text in [stdout(&status), stderr(&get)] {
        assert!(text.contains("no member that answers can serve clients"), "{text}");
    }
}

#[test]
fn a_single_survivor_loses_only_the_damaged_entry() {
    let mut cluster = filled();
    (1..=3).for_each(|id| cluster.stop(id));
    damage_entry(&cluster, 1, "key7");
    let refused = recover(&cluster, &[1], &["--apply"]);
    assert!(code(&refused) == 2 && stderr(&refused).contains("--accept-loss"), "{}", stderr(&refused));
    let applied = plan(&cluster, &[1], &["--apply", "--accept-loss"]);
    assert_eq!(applied["skipped_entries"].as_array().unwrap().len(), 1, "{applied}");
    assert!(applied["safe"]["index"].as_u64() < applied["skipped_entries"][0].as_u64(), "{applied}");
    cluster.start(1);
    expect_keys(&cluster, 1, 7);
    let client = client(&cluster.endpoints[..1], 2);
    for n in 7..KEYS {
        assert_eq!(run(client.get(format!("key{n}"))).unwrap().is_some(), n != 7, "key{n}");
    }
}

#[test]
fn a_recovery_is_refused_while_a_majority_answers() {
    let mut cluster = filled();
    cluster.stop(3);
    let before = files(&cluster.data_dir(3));
    let refused = recover(&cluster, &[3], &["--apply"]);
    assert!(code(&refused) == 2 && stderr(&refused).contains("are a majority"), "{}", stderr(&refused));
    assert_eq!(files(&cluster.data_dir(3)), before);

    // Nor does it erase files behind a link. Such a member still asks the others, so that they do not take it for lost.
    let logs = cluster.data_dir(3).join("logs");
    std::fs::rename(&logs, logs.with_file_name("elsewhere")).unwrap();
    std::os::unix::fs::symlink("elsewhere", &logs).unwrap();
    start_forced(&mut cluster, 3);
    assert_eq!(exit_code(&mut cluster, 3), 2);
    assert!(cluster.data_dir(3).join("FORCED").exists(), "{}", cluster.logs());
    (1..=2).for_each(|id| cluster.stop(id));
    assert!(stderr(&recover(&cluster, &[3], &["--apply"])).contains("is a symbolic link"));
}

#[test]
fn a_directory_without_a_member_is_refused_and_stays_empty() {
    let dir = tempfile::tempdir().unwrap();
    for (path, expected) in
        [(dir.path().to_owned(), "holds no data"), (dir.path().join("absent"), "check the path")]
    {
        let refused = raftkv(&["recover", "--apply", path.to_str().unwrap()], "");
        assert!(code(&refused) == 2 && stderr(&refused).contains(expected), "{}", stderr(&refused));
    }
    let mut cluster = Cluster::configured();
    start_forced(&mut cluster, 1);
    assert_eq!(exit_code(&mut cluster, 1), 2);
    assert!(cluster.log(1).contains("holds no data"), "{}", cluster.log(1));
    assert!(files(dir.path()).is_empty() && !cluster.data_dir(1).exists());
}

#[test]
fn force_new_cluster_acts_once_and_only_without_a_majority() {
    let mut cluster = filled();
    cluster.kill(1);
    let lock = raft::disk::Disk::lock_dir(&raft::disk::RealDisk, &cluster.data_dir(1)).unwrap();
    start_forced(&mut cluster, 1);
    assert_eq!(exit_code(&mut cluster, 1), 2);
    assert!(!cluster.data_dir(1).join("FORCED").exists(), "a directory that is in use has changed");
    drop(lock);

    start_forced(&mut cluster, 1);
    assert_eq!(exit_code(&mut cluster, 1), 2);
    assert!(cluster.log(1).contains("are a majority"), "{}", cluster.log(1));

    kill_all(&mut cluster);
    start_forced(&mut cluster, 1);
    expect_keys(&cluster, 1, KEYS);
    start_forced(&mut cluster, 2);
    assert_eq!(exit_code(&mut cluster, 2), 2);
    assert!(cluster.log(2).contains("has recovered this cluster already"), "{}", cluster.log(2));

    add_again(&mut cluster, 2);
    kill_all(&mut cluster);
    start_forced(&mut cluster, 1);
    cluster.start(2);
    assert_eq!(run(cluster.client(3).put("new", "1")).unwrap(), KEYS + 2 + REVISION_BUMP);
    assert!(cluster.log(1).contains("--force-new-cluster is ignored"), "{}", cluster.log(1));

    // A second process is no start.
    cluster.kill(1);
    let lock = raft::disk::Disk::lock_dir(&raft::disk::RealDisk, &cluster.data_dir(1)).unwrap();
    cluster.start(1);
    assert_eq!(exit_code(&mut cluster, 1), 2);
    assert!(cluster.data_dir(1).join("FORCED").exists());
    drop(lock);

    // After a start without the flag, it acts again.
    cluster.start(1);
    run(cluster.client(4).put("new", "2")).unwrap();
    kill_all(&mut cluster);
    start_forced(&mut cluster, 1);
    assert_eq!(run(cluster.client(5).put("new", "3")).unwrap(), KEYS + 4 + 2 * REVISION_BUMP);
}

#[test]
fn users_need_no_login_for_a_recovery_and_are_kept() {
    let mut node = Single::started(&[]);
    for (path, body) in [
        ("kv/put", r#"{"key": "aw==", "value": "dg=="}"#),
        ("auth/user/add", r#"{"name": "root", "password": "secret"}"#),
        ("auth/user/grant", r#"{"user": "root", "role": "root"}"#),
        ("auth/enable", "{}"),
    ] {
        assert_eq!(node.post(path, "", body).status, 200, "{path}");
    }
    node.start(&["--force-new-cluster"]);
    let get = |login: &[&str]| {
        raftkv(&[&["get", "k", "--timeout", "60", "--endpoints", &node.client], login].concat(), "")
    };
    assert_eq!((code(&get(&[])), stdout(&get(&["--user", "root:secret"])).as_str()), (2, "v\n"));
    assert!(node.log().contains("only one of a new cluster"), "{}", node.log());
}

#[test]
fn a_survivor_saves_no_backup_that_lacks_writes_in_its_log() {
    let mut cluster = filled();
    kill_all(&mut cluster);
    cluster.start(1);
    let saved = std::cell::RefCell::new(String::new());
    run(eventually("the survivor decides", || async {
        let body = http(&cluster.endpoints[0], "POST /v3/maintenance/snapshot", "", "{}").body;
        let is_decided = body.contains("blob") || body.contains("raftkv recover");
        saved.replace(body);
        is_decided
    }));
    // On a slow machine, the keys have reached its store before it was killed.
    let has_keys = cluster.node_status(1).unwrap()["revision"] == KEYS + 1;
    assert_eq!(saved.borrow().contains("blob"), has_keys, "{}", cluster.log(1));
}

#[test]
fn a_store_at_which_sled_panics_is_left_out_of_the_next_attempt() {
    let mut cluster = filled();
    cluster.take_snapshot(1);
    put(&cluster, KEYS..KEYS + 1);
    run(eventually("member 1 has the key", || async {
        cluster.node_status(1).is_some_and(|status| status["revision"] == KEYS + 2)
    }));
    (1..=3).for_each(|id| cluster.stop(id));
    // A page table that ends within a number, with its length and a right checksum.
    let table = [&[0; 8][..], &[0xFF], &9_u64.to_le_bytes(), &0xCB0B_FB23_u32.to_le_bytes()].concat();
    let store = cluster.data_dir(1).join("store");
    std::fs::write(store.join("store.1/snap.7FFFFFFFFFFFFFFF"), table).unwrap();
    // Only the store has the last key now.
    let log = files(&cluster.data_dir(1).join("logs"));
    log.keys().for_each(|path| std::fs::remove_file(path).unwrap());
    let before = files(&store);

    let first = recover(&cluster, &[1], &[]);
    assert!(code(&first) == 2 && stderr(&first).contains("run this again"), "{first:?}");
    let mut after = files(&store);
    assert!(after.remove(&store.join("recovery.failed")).is_some() && after == before, "{after:?}");
    let second = plan(&cluster, &[1], &["--apply", "--accept-loss"]).to_string();
    assert!(second.contains("its engine cannot read it"), "{second}");
    cluster.start(1);
    expect_keys(&cluster, 1, KEYS);
}

//! `migrate`, `promote` and `cut` without etcd's program. `cargo xtask takeover` runs them with it.

use std::future::ready;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};

use crate::common::single::{Single, http};
use crate::common::{Cluster, RAFTKV, code, eventually, free_ports, raftkv, run, stderr, stdout};

/// The files of etcd 3.7 after a kill, without their empty ends. Its database has revision 5, and its log three more puts.
const KILLED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../kv/etcd/tests/etcd-3.7-killed");
const FILES: [&str; 2] = ["member/snap/db", "member/wal/0000000000000000-0000000000000000.wal"];
/// What `etcdctl endpoint hashkv` has said after etcd's next start.
const HASH_OF_ETCD: u32 = 2_224_277_431;

fn copy_of_etcd(dir: &Path) -> PathBuf {
    for file in FILES {
        let path = dir.join("etcd").join(file);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::copy(Path::new(KILLED).join(file), path).unwrap();
    }
    dir.join("etcd")
}

/// The result, or the error's message.
fn migrate(from: &Path, data_dir: &Path) -> Result<Value, String> {
    let (from, data_dir) = (from.to_str().unwrap(), data_dir.to_str().unwrap());
    let output = raftkv(&["migrate", "--json", "--from", from, "--data-dir", data_dir], "");
    match code(&output) {
        0 => Ok(serde_json::from_slice(&output.stdout).unwrap()),
        2 => Err(stderr(&output) + &stdout(&output)),
        other => panic!("exit code {other}: {}", stderr(&output)),
    }
}

/// The exit code, and all that the command prints.
fn ask(node: &Single, command: &str) -> (i32, String) {
    let words: Vec<_> = command.split(' ').chain(["--endpoints", &node.client, "--timeout", "60"]).collect();
    let output = raftkv(&words, "");
    (code(&output), stdout(&output) + &stderr(&output))
}

#[track_caller]
fn expect(node: &Single, command: &str, wanted: i32, text: &str) {
    let (code, output) = ask(node, command);
    assert!(code == wanted && output.contains(text), "`{command}`: exit code {code}: {output}");
}

fn wait_for(node: &Single, command: &str, text: &str) {
    run(eventually(text, || ready(ask(node, command).1.contains(text))));
}

fn hash(node: &Single) -> Value {
    serde_json::from_str::<Value>(&node.post("maintenance/hashkv", "", "{}").body).unwrap()["hash"].clone()
}

fn source(node: &Single) -> String {
    format!("--source=http://{}", node.client)
}

#[test]
fn a_killed_etcd_is_migrated_with_its_log_and_its_hash() {
    let mut node = Single::new();
    let (from, data_dir) = (copy_of_etcd(node.dir.path()), PathBuf::from(node.path("data")));
    assert!(migrate(&from, &from.join("new")).unwrap_err().contains("outside of"));
    assert!(migrate(&from.join("member"), &data_dir).unwrap_err().contains("its --data-dir"));
    let running = std::fs::File::open(from.join(FILES[0])).unwrap();
    running.lock().unwrap();
    assert!(migrate(&from, &data_dir).unwrap_err().contains("etcd still runs"));
    running.unlock().unwrap();

    let found = migrate(&from, &data_dir).unwrap();
    let facts =
        ["revision", "compacted", "revisions_from_log", "keys", "leases", "hash"].map(|it| &found[it]);
    assert_eq!(json!(facts), json!([8, 3, 3, 3, 1, HASH_OF_ETCD]));
    assert!(migrate(&from, &data_dir).unwrap_err().contains("empty"));
    for file in FILES {
        assert_eq!(
            std::fs::read(from.join(file)).unwrap(),
            std::fs::read(Path::new(KILLED).join(file)).unwrap()
        );
    }
    node.start(&[]);
    run(eventually("the hash is etcd's", || ready(hash(&node) == HASH_OF_ETCD)));
    // The lease of this old version has ended.
    let old = node.post("kv/range", "", r#"{"key": "YQ==", "revision": 3}"#).body;
    assert!(old.contains(r#""lease":"1353510637686"#), "{old}");
}

#[test]
fn a_damaged_or_foreign_log_of_etcd_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let (from, log) = (copy_of_etcd(dir.path()), dir.path().join("etcd").join(FILES[1]));
    let whole = std::fs::read(&log).unwrap();
    let end = whole.iter().rposition(|byte| *byte != 0).unwrap();
    let mut refusals = 0;
    for at in (0..end).step_by(13) {
        let mut damaged = whole.clone();
        damaged[at] ^= 0x10;
        std::fs::write(&log, damaged).unwrap();
        match migrate(&from, &dir.path().join(at.to_string())) {
            // Padding has no checksum, and the last records only say what is committed.
            Ok(found) => assert_eq!(found["hash"], HASH_OF_ETCD, "byte {at}"),
            Err(why) => refusals += usize::from(why.contains("member/wal")),
        }
    }
    assert!(refusals > end / 13 / 2, "{refusals}");
    // It ends after its first two records, and so before the database.
    std::fs::write(&log, &whole[..56]).unwrap();
    assert!(
        migrate(&from, &dir.path().join("short")).unwrap_err().contains("does not continue the database")
    );

    std::fs::write(&log, whole).unwrap();
    let (database, id) = (from.join(FILES[0]), format!("{:x}", 7_383_792_418_829_112_008_u64));
    let mut other = std::fs::read(&database).unwrap();
    while let Some(at) = other.windows(id.len()).position(|found| found == id.as_bytes()) {
        other[at] = b'f';
    }
    std::fs::write(database, other).unwrap();
    assert!(migrate(&from, &dir.path().join("other")).unwrap_err().contains("has no member"));
}

#[test]
fn a_standby_is_promoted_without_loss_and_the_old_site_follows_it() {
    let mut first = Single::started(&[]);
    expect(&first, "put k 1", 0, "");
    let mut second = Single::started(&[&source(&first)]);
    first.start(&[&source(&second)]);
    wait_for(&second, "status", "the hashes were equal");
    expect(&second, "put k 9", 2, "takes no writes");
    expect(&first, "put k 2", 0, "");
    expect(&second, "get k", 0, "2");
    let metrics = http(&second.metrics, "GET /metrics", "", "").body;
    assert!(
        metrics.contains("\nraftkv_takes_writes 0") && metrics.contains("\nraftkv_source_lag"),
        "{metrics}"
    );
    expect(&second, "cut", 2, "Nothing has changed");
    let both = raftkv(&["promote", "--endpoints", &format!("{},{}", first.client, second.client)], "");
    assert!(code(&both) == 2 && stderr(&both).contains("different clusters"), "{}", stderr(&both));
    expect(&second, "promote --dry-run", 0, "the source takes writes until");
    expect(&second, "promote", 0, "takes writes, after a pause");
    expect(&first, "put k 9", 2, "takes no writes");
    expect(&second, "put k 3", 0, "");
    wait_for(&first, "status", "this cluster follows it");
    expect(&first, "promote", 0, "takes writes, after a pause");
    expect(&first, "get k", 0, "3");
    wait_for(&second, "status", "the hashes were equal");
    assert_eq!(hash(&first), hash(&second));

    assert!(http(&second.client, "GET /ui/state", "", "").body.contains("this cluster follows it"));

    first.process = None;
    second.start(&[&source(&first)]);
    let refused = raftkv(&["get", "k", "--endpoints", &second.client, "--timeout", "5"], "");
    assert!(stderr(&refused).contains("cannot confirm that it is current"), "{}", stderr(&refused));
    expect(&second, "get k --serializable", 0, "3");
    expect(&second, "promote", 1, "up to revision 4");
    expect(&second, "put k 9", 2, "takes no writes");
    expect(&second, "promote --accept-loss", 0, "the revision jumps");
    expect(&second, "get k", 0, "3");
    expect(&second, "put k 4", 0, "");
    // The recovery gives it another id.
    first.start(&["--force-new-cluster"]);
    expect(&first, "promote --accept-loss", 0, "takes writes");
    wait_for(&second, "status", "takes writes too");
}

#[test]
fn a_recovered_standby_and_a_closed_site_take_writes_only_with_consent() {
    let mut first = Single::started(&[]);
    expect(&first, "put k 1", 0, "");
    let lease = ask(&first, "lease grant 600.5").1;
    let mut second = Single::started(&[&source(&first)]);
    wait_for(&second, "status", "the hashes were equal");
    second.start(&[&source(&first), "--force-new-cluster"]);
    expect(&second, "put k 9", 2, "takes no writes");
    expect(&second, "status", 1, "it was recovered while another store took the writes");
    expect(&second, "promote", 1, "--accept-loss");
    expect(&second, "promote --accept-loss", 0, "takes writes");
    expect(&second, &format!("lease ttl {} --json", lease.trim()), 0, "601000");
    expect(&second, "put k 2", 0, "");
    let mut restored = Single::started(&[]);
    expect(&restored, "put k 1", 0, "");
    restored.start(&[&source(&first)]);
    wait_for(&restored, "status", "takes writes too");
    drop(restored);

    let [third, fourth] = [(); 2].map(|()| Single::started(&[&source(&first)]));
    let knows_both = Single::started(&[&format!("{},http://{}", source(&first), third.client)]);
    for standby in [&third, &fourth, &knows_both] {
        wait_for(standby, "status", "the hashes were equal");
    }
    expect(&third, "promote", 0, "takes writes, after a pause");
    let probe = |node: &Single, path: &str| http(&node.metrics, &format!("GET {path}"), "", "").status;
    assert_eq!([&first, &third, &fourth].map(|node| probe(node, "/readyz/takes_writes")), [503, 200, 503]);
    assert_eq!(probe(&fourth, "/readyz"), 200);
    wait_for(&fourth, "status", "the source takes no writes itself");
    // Without an end of the watch, this has no whole response.
    let watched = first.post("watch", "", r#"{"create_request": {"key": "aw=="}}"#).body;
    assert!(watched.contains("server stopped"), "{watched}");
    expect_dismissal(&first);
    expect(&first, "get k", 2, "cannot confirm that it is current");
    expect(&first, &format!("lease ttl {}", lease.trim()), 2, "another store does");
    expect(&first, "watch k --from-revision 1 --limit 1", 0, "put");
    let ended = Command::new("timeout")
        .args(["20", RAFTKV, "watch", "k", "--endpoints", &first.client])
        .output()
        .unwrap();
    assert!(code(&ended) == 2 && stderr(&ended).contains("another store does"), "{}", stderr(&ended));
    expect(&third, "put k 3", 0, "");
    // The watch goes on at the other site.
    let both = format!("watch k --from-revision 1 --limit 2 --endpoints {},{}", first.client, third.client);
    let output = raftkv(&Vec::from_iter(both.split(' ')), "");
    assert_eq!(stdout(&output), "put\tk\t1\nput\tk\t3\n");
    wait_for(&knows_both, "get k --serializable", "3");
    expect(&knows_both, "get k", 0, "3");
    drop((third, fourth, knows_both));
    first.start(&[]);
    expect(&first, "put k 9", 2, "takes no writes");
    expect(&first, "promote", 1, "has closed this cluster");
    expect(&first, "promote --accept-loss", 0, "takes writes");
    expect(&first, "put k 2", 0, "");
}

/// The node closes a connection that would otherwise stay open.
fn expect_dismissal(node: &Single) {
    let mut connection = TcpStream::connect(&node.client).unwrap();
    connection.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    connection.write_all(b"GET /version HTTP/1.1\r\nHost: node\r\n\r\n").unwrap();
    connection.read_to_end(&mut Vec::new()).expect("the connection is closed");
}

#[test]
fn a_copy_that_cannot_log_in_refuses_strangers() {
    let first = Single::started(&[]);
    expect(&first, "put k 1", 0, "");
    let mut copy = Single::started(&[&source(&first)]);
    wait_for(&copy, "status", "the hashes were equal");
    expect_no_unlocking_by(&first);
    enable_authentication(&first);
    let read = || copy.post("kv/range", "", r#"{"key": "aw==", "serializable": true}"#).body;
    run(eventually("the copy refuses", || ready(read().contains("user name is empty"))));
    wait_for(&copy, "status", "--source-user");

    let password_file = copy.path("password");
    std::fs::write(&password_file, "outdated").unwrap();
    copy.start(&[&source(&first), "--source-user=root", &format!("--source-password-file={password_file}")]);
    wait_for(&copy, "status", "authentication failed");
    std::fs::write(&password_file, "p").unwrap();
    wait_for(&copy, "status", "the hashes were equal");
    expect_no_lock_by_other_store(&first);

    let empty_copy = Single::started(&[&source(&first)]);
    let learner = format!(r#"{{"peerURLs": ["http://{}"], "isLearner": true}}"#, empty_copy.spare);
    let refusal = "until this cluster has the users of its source";
    assert!(empty_copy.post("cluster/member/add", "", &learner).body.contains(refusal));
    expect(&empty_copy, &format!("member add 2={0},{0} --learner --wait 0", empty_copy.spare), 2, refusal);
}

/// The password of `root` is `p`.
fn enable_authentication(node: &Single) {
    for (method, request) in [
        ("user/add", r#"{"name": "root", "password": "p"}"#),
        ("user/grant", r#"{"user": "root", "role": "root"}"#),
        ("enable", "{}"),
    ] {
        assert_eq!(node.post(&format!("auth/{method}"), "", request).status, 200, "{method}");
    }
}

/// An empty cluster with authentication gets `open`, which has none, as its source.
fn expect_no_unlocking_by(open: &Single) {
    let mut locked = Single::started(&[]);
    enable_authentication(&locked);
    locked.start(&[&source(open)]);
    let is_refused =
        || ask(&locked, "status").1.contains("this cluster has authentication, and the source has none");
    run(eventually("it has decided", || {
        ready(is_refused() || locked.log().contains("following the source"))
    }));
    assert!(is_refused(), "{}", locked.log());
}

/// `locked` has authentication, and is at a wrong address in the `--source` of an open copy.
fn expect_no_lock_by_other_store(locked: &Single) {
    let open = Single::started(&[]);
    // Together, these exceed the limit of a request.
    for role in ["a", "b"].map(|letter| letter.repeat(900_000)) {
        assert_eq!(open.post("auth/role/add", "", &json!({ "name": role }).to_string()).status, 200);
    }
    expect(&open, "put k 1", 0, "");
    let both = format!("{},http://{}", source(&open), locked.client);
    let mut copy = Single::started(&[&source(&open)]);
    wait_for(&copy, "status", "the hashes were equal");
    drop(open);
    copy.start(&[&both]);
    wait_for(&copy, "status", "correct --source");
    expect(&copy, "promote --accept-loss", 0, "takes writes");
    expect(&copy, "get k", 0, "1");
}

#[test]
fn status_warns_of_a_front_whose_clients_do_not_reach_this_cluster() {
    let (mut old, mut node) = (Single::started(&[]), Single::started(&[]));
    expect(&node, "put k 1", 0, "");
    let flags = [source(&old), format!("--front=http://{}", node.spare)];
    node.start(&[&flags[0], &flags[1]]);
    wait_for(&node, "status", "the fronts pass their clients to the source");
    old.process = None;
    node.start(&[&flags[0], &flags[1]]);
    expect(&node, "status", 1, "the front of node 1 holds its clients");
    expect(&node, "status", 1, "is not healthy: it has a front that holds its clients");
}

#[test]
fn a_store_that_replaces_the_source_after_a_cut_gets_a_mark() {
    let mut old = Single::started(&[]);
    let mut node = Single::new();
    node.start(&[&source(&old), &format!("--front=http://{}", node.spare)]);
    wait_for(&node, "status", "the hashes were equal");
    old.start(&[&source(&node)]);
    wait_for(&old, "status", "start the side that is to take writes without --source");
    old.start(&[]);
    expect(&old, "put k 1", 0, "");
    let through_front = Single::started(&[&format!("--source=http://{}", node.spare)]);
    let mut beside_front = Single::started(&[&source(&old)]);
    for standby in [&through_front, &beside_front] {
        wait_for(standby, "status", "the hashes were equal");
    }
    expect(&node, "cut --skip-address-check", 0, "takes writes");
    expect(&node, "put k after-the-cut", 0, "");
    wait_for(&through_front, "get k", "after-the-cut");
    wait_for(&beside_front, "status", "has taken over from the source");
    drop(through_front);
    assert_eq!(old.post("auth/user/add", "", r#"{"name": "new", "password": "p"}"#).status, 200);
    expect(&node, "cut back", 2, "users have changed since the cut");
    expect(&node, "cut back --accept-differences --dry-run", 0, "");

    // With the way back stopped, each side gets another next revision, and the standby copies that of the old side.
    wait_for(&beside_front, "get k", "after-the-cut");
    node.process = None;
    expect(&old, "put k forked", 0, "");
    wait_for(&beside_front, "get k", "forked");
    old.process = None;
    node.start(&[&source(&old), &format!("--front=http://{}", node.spare)]);
    expect(&node, "put k kept", 0, "");
    beside_front.start(&[&source(&node)]);
    wait_for(&beside_front, "status", "has another revision");
    drop(beside_front);

    for has_way_back in [true, false] {
        old.process = None;
        if !has_way_back {
            expect(&node, "cut finish", 0, "");
        }
        std::fs::remove_dir_all(old.path("data")).unwrap();
        old.start(&[]);
        let has_mark = || {
            let listed: Value = serde_json::from_str(&old.post("lease/leases", "", "{}").body).unwrap();
            listed["leases"][0]["ID"]
                .as_str()
                .is_some_and(|id| id.parse::<u64>().unwrap() >> 40 == 0x72_6b_76)
        };
        run(eventually("it has a mark", || ready(has_mark())));
    }
}

#[test]
fn the_mark_in_a_restored_source_holds_no_clients_after_the_way_back() {
    let mut old = Single::started(&[]);
    expect(&old, "put k 1", 0, "");
    let mut node = Single::new();
    let flags = [source(&old), format!("--front=http://{}", node.spare)];
    node.start(&[&flags[0], &flags[1]]);
    expect(&node, "cut --skip-address-check", 0, "takes writes");
    expect_front_listed(&node);
    let leases: Value = serde_json::from_str(&old.post("lease/leases", "", "{}").body).unwrap();
    let mark = leases["leases"][0]["ID"].as_str().unwrap();
    let [data, backup] = ["data", "backup"].map(|name| PathBuf::from(old.path(name)));
    old.process = None;
    assert!(Command::new("cp").arg("-a").args([&data, &backup]).status().unwrap().success());
    old.start(&[]);
    expect(&node, "put k 2", 0, "");
    expect(&node, "cut back", 0, "");

    old.process = None;
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&backup, &data).unwrap();
    old.start(&[]);
    wait_for(&node, "status", "follows no source");
    // The cluster may have revoked it before it has stopped following.
    old.post("lease/grant", "", &json!({"ID": mark, "TTL": 3600}).to_string());
    node.start(&[&flags[0], &flags[1]]);
    let through_front = raftkv(&["put", "k", "3", "--endpoints", &node.spare, "--timeout", "25"], "");
    assert!(through_front.status.success(), "{}", stderr(&through_front));
    expect(&old, "get k", 0, "3");
    let has_mark = || old.post("lease/leases", "", "{}").body.contains(mark);
    run(eventually("the stale mark is revoked", || ready(!has_mark())));

    for (path, body) in [
        ("user/add", r#"{"name": "root", "password": "p"}"#),
        ("role/add", r#"{"name": "root"}"#),
        ("user/grant", r#"{"user": "root", "role": "root"}"#),
        ("enable", "{}"),
    ] {
        assert_eq!(old.post(&format!("auth/{path}"), "", body).status, 200, "{path}");
    }
    let is_served = || node.post("kv/range", "", r#"{"key": "aw==", "serializable": true}"#).status == 200;
    run(eventually("the copy that has stopped refuses strangers", || ready(!is_served())));
    // Without a user, a front that starts cannot look for the mark.
    node.process = Some(node.spawn(Command::new(RAFTKV).arg("serve"), &[&flags[0], &flags[1]]));
    run(eventually("the member listens", || ready(http(&node.metrics, "GET /livez", "", "").status == 200)));
    let through_front =
        raftkv(&["put", "k", "4", "--endpoints", &node.spare, "--user", "root:p", "--timeout", "25"], "");
    assert!(through_front.status.success(), "{}", stderr(&through_front));
    node.start(&[]);
    let silent = json!({"peerURLs": [format!("http://{}", old.spare)], "isLearner": true});
    assert_eq!(node.post("cluster/member/add", "", &silent.to_string()).status, 200);
    expect(&node, "promote", 1, "does not answer. If it has a front");
    expect(&node, "promote", 1, "to list the writes that only the source has");
    expect(&node, "promote --accept-loss", 0, "this cluster has no authentication");
    node.start(&[&flags[0], &flags[1]]);
    expect_front_listed(&node);
}

/// The source advertises its own address, at which writes would be lost.
fn expect_front_listed(node: &Single) {
    let listed: Value = serde_json::from_str(&node.post("cluster/member/list", "", "{}").body).unwrap();
    assert_eq!(listed["members"][0]["clientURLs"], serde_json::json!([format!("http://{}", node.spare)]));
}

#[test]
fn a_copy_whose_hashes_differ_confirms_no_read_on_any_member() {
    let mut old = Single::started(&[]);
    expect(&old, "put k 1", 0, "");
    old.process = None;
    assert!(
        Command::new("cp").args(["-a", &old.path("data"), &old.path("earlier")]).status().unwrap().success()
    );
    old.start(&[]);
    expect(&old, "put k 2", 0, "");
    let mut copy = Cluster::configured();
    for id in 1..=3 {
        let mut command = Command::new(RAFTKV);
        command.env("RAFTKV_SOURCE", format!("http://{}", old.client));
        copy.start_with(id, command);
    }
    let status = || stdout(&copy.raftkv(&["status"]));
    run(eventually("it follows", || ready(status().contains("the hashes were equal"))));

    // The source is put back, and passes the copy's revision at an address that the copy does not know.
    old.process = None;
    std::fs::remove_dir_all(old.path("data")).unwrap();
    std::fs::rename(old.path("earlier"), old.path("data")).unwrap();
    std::mem::swap(&mut old.client, &mut old.spare);
    old.start(&[]);
    expect(&old, "put k other", 0, "");
    expect(&old, "put later 1", 0, "");
    std::mem::swap(&mut old.client, &mut old.spare);
    old.start(&[]);

    run(eventually("the hashes differ", || ready(status().contains("DIFFERED"))));
    for endpoint in &copy.endpoints {
        let get = |mode| raftkv(&["get", "k", mode, "--timeout", "60", "--endpoints", endpoint], "");
        run(eventually("the member refuses", || ready(stderr(&get("--any")).contains("cannot confirm"))));
        assert_eq!(stdout(&get("--serializable")), "2\n");
    }
}

#[test]
fn a_leader_without_a_source_is_replaced() {
    let (old, mut cluster) = (Single::started(&[]), Cluster::configured());
    for id in [1, 2] {
        let mut command = Command::new(RAFTKV);
        command.env("RAFTKV_SOURCE", format!("http://{}", old.client));
        cluster.start_with(id, command);
    }
    cluster.start(3);
    let status = || stdout(&cluster.raftkv(&["status"]));
    run(eventually("it follows", || ready(status().contains("the hashes were equal"))));
    run(eventually("member 3 leads", || {
        ready(cluster.raftkv(&["leader", "transfer", "3"]).status.success())
    }));
    expect(&old, "put k copied", 0, "");
    run(eventually("it follows again", || ready(stdout(&cluster.raftkv(&["get", "k"])).contains("copied"))));
}

#[test]
fn flags_that_cannot_work_are_refused() {
    let node = Single::new();
    let (front, data_dir) = (format!("http://{}", node.spare), node.path("data"));
    let urls =
        [("listen-client", &node.client), ("advertise-client", &node.client), ("listen-peer", &node.peer)]
            .map(|(kind, at)| format!("--{kind}-urls=http://{at}"));
    for (flags, text) in [
        (format!("--front={front}"), "--source"),
        (format!("--source={}", node.spare), "begin with http://"),
        (format!("--source=https://{}", node.spare), "needs --source-cacert"),
        (format!("--source={front} --front={front}"), "pass its clients to itself"),
        (format!("--source={front} --front=https://{}", node.metrics), "needs the scheme"),
        (format!("--source={front} --source-cert=c --source-key=k"), "means no TLS"),
        (format!("--source={front} --source-user=root"), "--source-password-file"),
    ] {
        let start = ["serve", "--stop-with-stdin", "--data-dir", &data_dir, &urls[0], &urls[1], &urls[2]];
        let output = raftkv(&start.into_iter().chain(flags.split(' ')).collect::<Vec<_>>(), "");
        assert!(code(&output) == 2 && stderr(&output).contains(text), "{flags}: {}", stderr(&output));
    }
}

#[test]
fn a_member_without_its_source_is_reported_while_the_way_back_is_open() {
    let old = Single::started(&[]);
    expect(&old, "put k 1", 0, "");
    let mut cluster = Cluster::configured();
    for (id, port) in (1..).zip(free_ports(3)) {
        let mut command = Command::new("sh");
        let line = format!("exec \"$0\" \"$@\" {} --front=http://127.0.0.1:{port}", source(&old));
        command.args(["-c", &line, RAFTKV]);
        cluster.start_with(id, command);
    }
    let has_copy = || stdout(&cluster.raftkv(&["status"])).contains("the hashes were equal");
    run(eventually("the copy is complete", || ready(has_copy())));
    cluster.json(&["cut", "--skip-address-check"]);
    let follower = cluster.json_of(&["status"])["leader"].as_u64().unwrap() as usize % 3 + 1;
    cluster.stop(follower);
    cluster.start(follower);
    let problem = format!("member {follower} runs without --source");
    run(eventually(&problem, || {
        let status = cluster.raftkv(&["status"]);
        ready(code(&status) == 1 && stdout(&status).contains(&problem))
    }));
    let refusal = stderr(&cluster.raftkv(&["cut", "back"]));
    assert!(refusal.contains(&problem) && refusal.contains("restart it"), "{refusal}");

    for id in 1..=3 {
        cluster.stop(id);
    }
    cluster.start_all();
    cluster.wait_for_leader();
    let status = stdout(&cluster.raftkv(&["status"]));
    assert!(status.contains("the source may lack them") && status.contains("restart it"), "{status}");
}

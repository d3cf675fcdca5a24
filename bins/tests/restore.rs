//! Scheduled backups, and restoring one as docs/operating/restore.md and etcd's runbooks do it.

use std::path::Path;
use std::process::{Command, Stdio};

use crate::common::single::{Single, http};
use crate::common::{Cluster, Process, RAFTKV, code, eventually, free_ports, raftkv, run, stderr, stdout};
use jiff::Timestamp;
use kv::client::Writer;
use serde_json::Value;

const BACKUP_OF_ETCD: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../kv/etcd/tests/etcd-3.5.db");

/// The paths of the scheduled backups in `dir`, oldest first.
fn backups(dir: &Path) -> Vec<String> {
    let names = std::fs::read_dir(dir)
        .into_iter()
        .flatten()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<_> =
        names.filter(|name| name.starts_with("raftkv-2") && name.ends_with(".snap")).collect();
    names.sort();
    names.into_iter().map(|name| dir.join(name).display().to_string()).collect()
}

/// `Null` if the retention has removed the file.
fn status(file: &str) -> Value {
    let output = raftkv(&["snapshot", "status", file, "--json"], "");
    assert_ne!(code(&output), 1, "{}", stdout(&output));
    if code(&output) == 0 { serde_json::from_slice(&output.stdout).unwrap() } else { Value::Null }
}

fn saved_at(status: &Value) -> Timestamp {
    status["saved_at"].as_str().unwrap().parse().unwrap()
}

fn metric(address: &str, name: &str) -> f64 {
    let text = http(address, "GET /metrics", "", "").body;
    text.lines()
        .find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
        .unwrap_or_else(|| panic!("{text}"))
}

/// Returns the revision of a put in a cluster with the users of `BACKUP_OF_ETCD`.
fn put_as_root(endpoint: &str) -> Value {
    let args =
        ["put", "new", "1", "--json", "--user", "root:rootpw", "--timeout", "60", "--endpoints", endpoint];
    let output = raftkv(&args, "");
    assert_eq!(code(&output), 0, "{}", stdout(&output));
    serde_json::from_slice::<Value>(&output.stdout).unwrap()["revision"].clone()
}

fn with_schedule(shared: &Path, settings: &str) -> Cluster {
    let cluster = Cluster::configured();
    for id in 1..=3 {
        let config = std::fs::read_to_string(cluster.config(id)).unwrap();
        std::fs::write(cluster.config(id), format!("backup_dir = {shared:?}\n{settings}\n{config}")).unwrap();
    }
    cluster
}

#[test]
fn members_share_a_directory_of_backups_and_a_new_cluster_keeps_those_of_the_lost_one() {
    let (shared, begun) = (tempfile::tempdir().unwrap(), Timestamp::now().as_second());
    std::fs::write(shared.path().join("raftkv-by-hand.snap"), "kept").unwrap();
    let mut lost = with_schedule(shared.path(), "backup_interval = 1s\nbackup_keep = 2");
    lost.start_all();
    for (count, key) in [(1, "a"), (2, "b"), (3, "c")] {
        run(lost.client(1).put(key, "1")).unwrap();
        run(eventually("a backup has the key", || async {
            backups(shared.path()).last().is_some_and(|newest| status(newest)["keys"] == count)
        }));
    }
    run(eventually("only two are kept", || async { backups(shared.path()).len() == 2 }));
    drop(lost);
    let old = backups(shared.path());
    let newest = old.last().unwrap();
    assert!((begun..=Timestamp::now().as_second()).contains(&saved_at(&status(newest)).as_second()));

    let mut new = with_schedule(shared.path(), "backup_keep = 1");
    for id in 1..=3 {
        let restored =
            raftkv(&["snapshot", "restore", newest, "--data-dir", new.data_dir(id).to_str().unwrap()], "");
        assert_eq!(code(&restored), 0, "{}", stderr(&restored));
    }
    new.start_all();
    assert!(run(new.client(2).get("c")).unwrap().is_some());
    run(eventually("the new cluster saves one", || async { new.logs().contains("saved a backup") }));
    (1..=3).for_each(|id| new.stop(id));
    let all = backups(shared.path());
    assert!(all.len() == old.len() + 1 && old.iter().all(|file| all.contains(file)), "{old:?} {all:?}");
    assert_eq!(new.logs().matches("saved a backup").count(), 1, "{}", new.logs());
    assert!(shared.path().join("raftkv-by-hand.snap").exists());
}

#[test]
fn the_age_of_the_newest_backup_survives_a_restart_and_failures_are_counted() {
    let mut node = Single::new();
    let dir = node.path("backups");
    node.start(&["--backup-dir", &dir]);
    run(eventually("there is a backup", || async { !backups(dir.as_ref()).is_empty() }));
    let (first, seen) = (backups(dir.as_ref()), Timestamp::now());
    node.start(&["--backup-dir", &dir]);
    run(eventually("the age counts from the backup", || async {
        let since_seen = Timestamp::now().duration_since(seen).as_secs_f64();
        metric(&node.metrics, "raftkv_backup_age_seconds") >= since_seen
    }));
    assert_eq!(backups(dir.as_ref()), first, "none is due");

    node.start(&["--backup-dir", &dir, "--backup-interval", "1s"]);
    run(eventually("the directory is a file", || async {
        let _ = std::fs::remove_dir_all(&dir);
        std::fs::write(&dir, "").is_ok()
    }));
    run(eventually("a backup fails", || async {
        metric(&node.metrics, "raftkv_backup_failures_total") > 0.0
    }));
    std::fs::remove_file(&dir).unwrap();
    run(eventually("backups go on", || async { !backups(dir.as_ref()).is_empty() }));

    expect_no_backup_from_an_old_disk(&mut node, &dir);
}

/// The member's disk is put back to a time before its newest backup.
fn expect_no_backup_from_an_old_disk(node: &mut Single, dir: &str) {
    let flags = ["--backup-dir", dir, "--backup-interval", "1s", "--backup-keep", "1"];
    let data = node.path("data");
    let old = node.path("old");
    node.kill();
    testkit::files::copy_folder(data.as_ref(), old.as_ref());
    node.start(&flags);
    // More entries than a start writes by itself.
    for _ in 0..20 {
        assert_eq!(node.post("kv/put", "", r#"{"key": "aw=="}"#).status, 200);
    }
    let has_last_put = |file: &String| status(file)["revision"] == 21;
    run(eventually("a backup has the puts", || async { backups(dir.as_ref()).iter().any(has_last_put) }));
    node.kill();
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(old, data).unwrap();

    node.start(&flags);
    let has_tried = || ["saved a backup", "an old disk"].iter().any(|text| node.log().contains(text));
    run(eventually("a backup is due", || async { has_tried() }));
    assert!(!node.log().contains("saved a backup"), "{}", node.log());
    assert!(backups(dir.as_ref()).iter().any(has_last_put));
}

#[test]
fn a_schedule_that_cannot_work_is_refused() {
    let cluster = Cluster::configured();
    let (config, data) = (cluster.config(1).display().to_string(), cluster.data_dir(1).display().to_string());
    for (flags, expected) in [
        (&["--backup-keep", "3"][..], "no backup_dir"),
        (&["--backup-dir", &data, "--backup-keep", "0"], "at least 1"),
        (&["--backup-dir", &data, "--backup-interval", "60"], "needs a unit"),
        (&["--backup-dir", &data, "--backup-interval", "0s"], "at least 1s"),
        (&["--backup-dir", &data], "it is the data directory"),
        (&["--backup-dir", &format!("{data}/new/../store/backups")], "empties `store`"),
        (&["--backup-dir", &config], "cannot save backups into"),
    ] {
        let refused = raftkv(&[&["serve", "--stop-with-stdin", "--config", &config], flags].concat(), "");
        assert!(
            code(&refused) == 2 && stderr(&refused).contains(expected),
            "{flags:?}: {}",
            stderr(&refused)
        );
    }
}

#[test]
fn a_saved_backup_says_when_it_was_saved_also_after_it_is_copied() {
    let (node, begun) = (Single::started(&[]), Timestamp::now().as_second());
    let (file, copy) = (node.path("backup.snap"), node.path("copy"));
    let saved = raftkv(&["snapshot", "save", &file, "--timeout", "60", "--endpoints", &node.client], "");
    assert_eq!(code(&saved), 0, "{}", stderr(&saved));
    std::fs::copy(&file, &copy).unwrap();
    std::fs::File::open(&copy).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    let found = status(&copy);
    assert!((begun..=Timestamp::now().as_second()).contains(&saved_at(&found).as_second()), "{found}");
    assert_eq!(found["members"], serde_json::json!([1]));
    assert!(
        stdout(&raftkv(&["snapshot", "status", &copy], ""))
            .contains(&format!("saved      {}", saved_at(&found)))
    );
    assert!(stdout(&raftkv(&["snapshot", "status", BACKUP_OF_ETCD], "")).contains("saved      not recorded"));
}

/// As with kubeadm, each member's own flags describe the cluster at the time when it joined.
#[test]
fn a_runbook_of_etcd_restores_a_copied_database_onto_fresh_volumes() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), free_ports(6));
    let at = |name: &str| dir.path().join(name).display().to_string();
    let peer = |n: usize| format!("http://127.0.0.1:{}", ports[n]);
    let members =
        |count: usize| (0..count).map(|n| format!("m{n}={}", peer(n))).collect::<Vec<_>>().join(",");
    let endpoints: Vec<String> = ports[3..].iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let backup = std::fs::read(BACKUP_OF_ETCD).unwrap();
    std::fs::write(at("db"), &backup[..backup.len() - 32]).unwrap();
    let restore = |n: usize, more: &str| {
        let (volume, flags) =
            (at(&format!("m{n}")), "--initial-cluster-token t --bump-revision 1000 --mark-compacted");
        std::fs::create_dir_all(Path::new(&volume).join("lost+found")).unwrap();
        let line = format!("--name m{n} --initial-advertise-peer-urls {} {flags} {more}", peer(n));
        let flags: Vec<&str> = line.split_whitespace().collect();
        raftkv(&[&["snapshot", "restore", &at("db"), "--data-dir", &volume], &flags[..]].concat(), "")
    };
    for (more, expected) in [
        (format!("--initial-cluster {}", members(3)), "--skip-hash-check"),
        (format!("--initial-cluster {} --skip-hash-check", members(2)), "but not --name m2"),
    ] {
        let refused = restore(2, &more);
        assert!(code(&refused) == 2 && stderr(&refused).contains(expected), "{}", stderr(&refused));
    }
    let start = |n: usize| {
        let restored = restore(n, &format!("--initial-cluster {} --skip-hash-check=true", members(3)));
        assert_eq!(code(&restored), 0, "{}", stderr(&restored));
        let (peer, client, state) = (peer(n), &endpoints[n], if n == 0 { "new" } else { "existing" });
        let line = format!(
            "--name m{n} --listen-peer-urls {peer} --initial-advertise-peer-urls {peer} --listen-client-urls http://{client} \
             --advertise-client-urls http://{client} --initial-cluster {} --initial-cluster-state {state}",
            members(n + 1)
        );
        let mut command = Command::new(RAFTKV);
        command
            .args(["serve", "--stop-with-stdin", "--data-dir", &at(&format!("m{n}"))])
            .args(line.split(' '));
        Process { child: command.stdin(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap() }
    };
    let _nodes: Vec<Process> = (0..3).map(start).collect();
    for (endpoint, revision) in endpoints.iter().zip(1009..) {
        run(eventually("the member listens", || async { std::net::TcpStream::connect(endpoint).is_ok() }));
        assert_eq!(put_as_root(endpoint), revision, "all members are in one cluster");
    }
}

#[test]
fn a_restored_member_is_alone_if_the_restore_or_the_start_says_so() {
    for (at_restore, at_start) in
        [("--initial-cluster=default=http://localhost:2380", "--name=a"), ("--name=a", "--force-new-cluster")]
    {
        let mut node = Single::new();
        let restored = raftkv(
            &["snapshot", "restore", BACKUP_OF_ETCD, "--data-dir", &node.path("data"), at_restore],
            "",
        );
        assert_eq!(code(&restored), 0, "{}", stderr(&restored));
        let members = format!("--initial-cluster=a=http://{},b=http://{}", node.peer, node.spare);
        node.start(&["--name=a", &members, "--initial-cluster-state=existing", at_start]);
        assert_eq!(put_as_root(&node.client), 1_000_000_009);
    }
}

#[test]
fn a_new_member_can_save_backups_below_its_data_directory() {
    let mut node = Single::new();
    let dir = node.path("data/snapshots");
    for _start in 0..2 {
        node.start(&["--backup-dir", &dir]);
        run(eventually("there is a backup", || async { !backups(Path::new(&dir)).is_empty() }));
    }
}

#[test]
fn a_restored_member_beside_an_old_one_says_how_to_go_on_with_the_backup() {
    let mut cluster = Cluster::started();
    for id in [1, 2] {
        cluster.kill(id);
    }
    let dir = cluster.data_dir(1);
    std::fs::remove_dir_all(&dir).unwrap();
    let restored = raftkv(&["snapshot", "restore", BACKUP_OF_ETCD, "--data-dir", dir.to_str().unwrap()], "");
    assert_eq!(code(&restored), 0, "{}", stderr(&restored));
    cluster.start(1);
    run(eventually("the restored member stops", || std::future::ready(cluster.ended(1).is_some())));
    let log = cluster.log(1);
    assert!(log.contains("To go on with the backup instead, stop all members"), "{log}");
}

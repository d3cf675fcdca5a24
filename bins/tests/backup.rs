//! `raftkv snapshot`: saves a running cluster and restores it as another one.

use std::time::Duration;

use crate::common::{Cluster, RAFTKV, client, code, eventually, raftkv, run, stderr, stdout};
use etcd::proto::etcdserverpb::SnapshotRequest;
use etcd::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use kv::client::Writer;
use tonic::transport::Endpoint;

const BACKUP_OF_ETCD: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../kv/etcd/tests/etcd-3.5.db");

/// More than the members open for themselves.
const SESSIONS: u64 = 10;

#[test]
fn a_backup_of_a_running_cluster_becomes_another_cluster() {
    let old = Cluster::started();
    run(async {
        let client = old.client(1);
        for n in 0..200 {
            client.put(format!("key{n:03}"), vec![b'v'; 1000]).await.unwrap();
        }
        for _ in 0..SESSIONS {
            client.session(Duration::from_secs(600)).await.unwrap();
        }
    });
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("backup.snap").display().to_string();
    let saved = old.json(&["snapshot", "save", &file]);
    assert_eq!((&saved["revision"], &saved["keys"]), (&201.into(), &200.into()), "{saved}");
    assert!(saved["sessions"].as_u64().unwrap() >= SESSIONS, "{saved}");
    let again = old.raftkv(&["snapshot", "save", &file]);
    assert_eq!(
        (code(&again), stderr(&again).lines().count()),
        (2, 1),
        "it overwrites no file: {}",
        stderr(&again)
    );
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "and leaves nothing behind");

    // Later writes are not in the backup. A cluster without a quorum cannot be backed up.
    run(async { old.client(2).put("later", "1").await.unwrap() });
    let mut old = old;
    old.kill(1);
    old.kill(2);
    let other = dir.path().join("other").display().to_string();
    let refused = old.raftkv(&["snapshot", "save", &other, "--timeout", "2", "--prepare-timeout", "4"]);
    assert_eq!((code(&refused), stdout(&refused).as_str()), (2, ""), "{}", stderr(&refused));

    let status = raftkv(&["snapshot", "status", &file, "--json"], "");
    assert_eq!(code(&status), 0, "{}", stderr(&status));
    let text = raftkv(&["snapshot", "status", &file], "");
    assert!(stdout(&text).contains("revision   201"), "{}", stdout(&text));
    let mut bytes = std::fs::read(&file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&other, &bytes).unwrap();
    // The error names the position of the damage.
    let message = stderr(&raftkv(&["snapshot", "status", &other], ""));
    let offset = message.split_once("is damaged at offset ").and_then(|(_, rest)| rest.split_once(' '));
    let offset = offset.and_then(|(offset, _)| offset.parse::<usize>().ok());
    assert!(offset.is_some_and(|offset| offset <= middle), "{message}");
    assert!(message.ends_with("; use another copy\n"), "{message}");
    for (args, expected) in [
        (vec!["snapshot", "status", &other], 1),
        (vec!["snapshot", "status", "/nonexistent"], 2),
        (vec!["snapshot", "restore", &other, "--data-dir", "/nonexistent/x"], 2),
    ] {
        let output = raftkv(&args, "");
        assert_eq!(
            (code(&output), stderr(&output).lines().count()),
            (expected, 1),
            "{args:?}: {}",
            stderr(&output)
        );
    }

    let mut new = Cluster::configured();
    for id in 1..=3 {
        let data_dir = new.dir.path().join(id.to_string()).display().to_string();
        let restored =
            raftkv(&["snapshot", "restore", &file, "--data-dir", &data_dir, "--bump-revision", "1000"], "");
        assert_eq!(code(&restored), 0, "{}", stderr(&restored));
        new.start(id);
    }
    run(async {
        let client = client(&new.endpoints, 3);
        eventually("the new cluster serves", || async { client.get("x").await.is_ok() }).await;
        assert_eq!(client.get("key199").await.unwrap().unwrap().mod_revision, 201);
        assert_eq!(client.get("later").await.unwrap(), None);
        assert_eq!(client.put("new", "1").await.unwrap(), 1202);
    });
    let of_new = new.json(&["snapshot", "save", &other.replace("other", "of-new")]);
    assert_ne!(of_new["cluster"], saved["cluster"], "it is another cluster: {of_new}");
    assert!(of_new["sessions"].as_u64().unwrap() < SESSIONS, "sessions are not restored: {of_new}");
    run(async {
        let client = client(&new.endpoints, 4);
        new.kill(1);
        eventually("two of three serve", || async { client.get("new").await.is_ok_and(|kv| kv.is_some()) })
            .await;
    });
}

#[test]
fn a_backup_of_etcd_becomes_a_cluster_of_raftkv() {
    let file = BACKUP_OF_ETCD;
    let status = raftkv(&["snapshot", "status", file], "");
    assert!(stdout(&status).contains("revision   8\ncompacted  4\nkeys       2\n"), "{}", stdout(&status));
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().join("data").display().to_string();
    let restored = raftkv(&["snapshot", "restore", file, "--local", "--data-dir", &data_dir], "");
    assert_eq!(code(&restored), 0, "{}", stderr(&restored));
    assert!(stdout(&restored).contains("n3: revision 1000000008, keys: 2"), "{}", stdout(&restored));
    let copied = dir.path().join("db");
    let bytes = std::fs::read(file).unwrap();
    std::fs::write(&copied, &bytes[..bytes.len() - 32]).unwrap();
    let refused = raftkv(&["snapshot", "status", &copied.display().to_string()], "");
    assert!(stderr(&refused).contains("save it with `etcdctl snapshot save`"), "{}", stderr(&refused));
}

#[test]
fn backups_are_restored_without_a_cluster_that_could_authenticate_the_user() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().display().to_string();
    for args in [
        &["snapshot", "status", BACKUP_OF_ETCD][..],
        &["snapshot", "restore", BACKUP_OF_ETCD, "--data-dir", &data_dir],
    ] {
        let mut command = std::process::Command::new(RAFTKV);
        command.args(args).env("RAFTKV_USER", "root:secret").env("RAFTKV_ENDPOINTS", "127.0.0.1:1");
        let output = command.output().unwrap();
        assert_eq!(code(&output), 0, "{args:?}: {}", stderr(&output));
    }
}

#[test]
fn no_node_is_restored_if_the_directory_of_another_is_in_use() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().display().to_string();
    let restore = || raftkv(&["snapshot", "restore", BACKUP_OF_ETCD, "--local", "--data-dir", &data_dir], "");
    std::fs::create_dir_all(dir.path().join("n2/store")).unwrap();
    let refused = restore();
    assert!(code(&refused) == 2 && stderr(&refused).contains("n2 is not empty"), "{}", stderr(&refused));
    std::fs::remove_dir_all(dir.path().join("n2")).unwrap();
    let restored = restore();
    assert_eq!(code(&restored), 0, "{}", stderr(&restored));
}

#[test]
fn a_wrong_path_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name).display().to_string();
    for (args, expected) in [
        (
            ["snapshot", "status", &at("absent")],
            "absent: No such file or directory (os error 2); check the path",
        ),
        (["snapshot", "status", &at("")], "is a directory; give the file of a backup"),
        (["snapshot", "save", &at("absent/x")], "absent does not exist; create it first"),
    ] {
        let output = raftkv(&args, "");
        assert!(code(&output) == 2 && stderr(&output).contains(expected), "{}", stderr(&output));
    }
}

#[test]
fn a_node_can_be_saved_when_the_others_are_lost() {
    let mut cluster = Cluster::started();
    let client = cluster.client(1);
    run(async { client.put("key", "value").await.unwrap() });
    run(eventually("everything is in the store", || async {
        cluster
            .node_status(1)
            .is_some_and(|node| node["revision"] == 2 && node["checkpoint"] == node["applied"])
    }));
    for id in 1..=3 {
        cluster.kill(id);
    }
    cluster.start(1);
    let node = Endpoint::from_shared(format!("http://{}", cluster.endpoints[0])).unwrap();
    let save = async || {
        let mut parts =
            MaintenanceClient::new(node.connect_lazy()).snapshot(SnapshotRequest {}).await?.into_inner();
        let mut bytes = Vec::new();
        while let Some(part) = parts.message().await? {
            bytes.extend_from_slice(&part.blob);
        }
        Ok::<_, tonic::Status>(bytes)
    };
    let file = cluster.dir.path().join("backup.db");
    run(eventually("the node is saved", || async {
        save().await.is_ok_and(|backup| std::fs::write(&file, backup).is_ok())
    }));
    let status = raftkv(&["snapshot", "status", file.to_str().unwrap(), "--json"], "");
    let status: serde_json::Value = serde_json::from_slice(&status.stdout).unwrap();
    assert_eq!(status["keys"], 1, "{status}");
}

//! The data directories and backups that the releases wrote open whole, and files of unknown formats are refused.

mod harness;
mod old_names;
mod protocol;
mod raft_only;
mod unknown;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use futures_util::future::join_all;
use harness::{alone, assert_history, catch_up, eventually, files, history, released, run, setup, unpack};
use kv::backup::{self, Backup};
use kv::command::{Command, CommandBody, KeyRange, LeaseId, Operation, Put, Range};
use kv::server::{Node, NodeError};
use kv::version::ClusterVersion;
use raft::core::{Member, NodeId};
use raft::disk::{RealDisk, SharedDisk};
use raft::node::Environment;
use testkit::releases;

/// The folder with the data of a build between 0.1.0 and 0.2.0.
const BEFORE_0_2: &str = "0.2.0";

fn members(ids: &[u64]) -> BTreeMap<NodeId, Member> {
    ids.iter()
        .map(|id| (NodeId(*id), Member::at(format!("127.0.0.1:{}", testkit::ports::free_port()))))
        .collect()
}

fn disk() -> SharedDisk {
    Arc::new(RealDisk)
}

async fn try_start(dir: &Path, id: u64, members: &BTreeMap<NodeId, Member>) -> Result<Node, NodeError> {
    Box::pin(Node::start(setup(dir, id, members), Environment::real())).await
}

async fn start(dir: &Path, ids: &[u64], members: &BTreeMap<NodeId, Member>) -> Vec<Node> {
    join_all(ids.iter().map(|id| try_start(dir, *id, members)))
        .await
        .into_iter()
        .map(Result::unwrap)
        .collect()
}

/// Writes a key, and checks that all nodes then have the same state hash and the same content.
async fn write_and_compare(nodes: &[Node]) {
    let body = CommandBody::of(Operation::Put(Put::new("new", "value")));
    let put = Command { cluster_time_ms: 0, body }.encode();
    let write = || async {
        join_all(nodes.iter().map(|it| it.raft().propose(put.clone()))).await.iter().any(Result::is_ok)
    };
    eventually("a put succeeds", write).await;
    let state = |node: &Node| (node.reader().state_hash(), node.reader().audit().unwrap());
    join_all(nodes.iter().map(catch_up)).await;
    eventually("the states are equal", || async { nodes.iter().all(|node| state(node) == state(&nodes[0])) })
        .await;
}

async fn stop(nodes: Vec<Node>) {
    join_all(nodes.into_iter().map(|node| async move { node.raft().shutdown().await })).await;
}

/// Starts `first`, and the other members when those have moved on.
async fn upgrade_cluster(dir: &Path, first: &[u64], late: &[u64]) {
    let members = members(&[1, 2, 4]);
    let mut nodes = start(dir, first, &members).await;
    nodes.extend(start(dir, late, &members).await);
    for node in &nodes {
        assert_history(node, &dir.join("history")).await;
        let configuration = node.raft().membership().borrow().configuration.clone();
        assert_eq!(configuration.voters, members.keys().copied().collect());
        assert!(configuration.removed.contains(&NodeId(3)) && configuration.lease.is_some());
        assert_eq!(node.reader().cluster_version(), ClusterVersion::V2);
    }
    write_and_compare(&nodes).await;
    stop(nodes).await;
    for id in [1, 2, 4] {
        let mut names: Vec<_> = std::fs::read_dir(dir.join(format!("n{id}")))
            .unwrap()
            .map(|it| it.unwrap().file_name())
            .collect();
        names.sort();
        // It is written within an election timeout.
        names.retain(|name| !name.to_string_lossy().starts_with("history"));
        assert_eq!(names, ["LOCK", "identity", "identity.copy", "logs", "snapshots", "store"]);
    }
}

#[test]
fn a_killed_cluster_of_format_1_keeps_its_history_and_drops_uncommitted_entries() {
    run(upgrade_cluster(unpack("fc3e643/cluster").path(), &[1, 2, 4], &[]));
}

#[test]
#[ignore = "ci tier"]
fn any_majority_upgrades_and_the_last_member_follows() {
    for (first, late) in [([1, 2], 4), ([1, 4], 2), ([2, 4], 1)] {
        run(upgrade_cluster(unpack("fc3e643/cluster").path(), &first, &[late]));
    }
}

#[test]
fn members_that_lost_their_stores_are_upgraded_too() {
    let dir = unpack("fc3e643/cluster");
    for id in [1, 2, 4] {
        std::fs::remove_dir_all(dir.path().join(format!("n{id}/store"))).unwrap();
    }
    run(upgrade_cluster(dir.path(), &[1, 2, 4], &[]));
}

#[test]
fn entries_that_one_member_lost_to_damage_come_from_the_others() {
    let dir = unpack("fc3e643/cluster");
    let (path, mut bytes) = files(&dir.path().join("n4/logs")).into_iter().nth(1).unwrap();
    bytes[1000] ^= 1;
    std::fs::write(path, bytes).unwrap();
    run(upgrade_cluster(dir.path(), &[1, 2, 4], &[]));
}

#[test]
fn single_members_of_format_1_keep_their_history_across_a_restart() {
    for name in ["single", "rules", "restored"] {
        let dir = unpack(&format!("fc3e643/{name}"));
        for _ in 0..2 {
            run(async {
                let nodes = start(dir.path(), &[1], &alone()).await;
                assert_history(&nodes[0], &dir.path().join("history")).await;
                stop(nodes).await;
            });
        }
    }
}

#[test]
fn a_backup_among_the_snapshots_and_a_linked_log_are_left_alone() {
    let dir = unpack("fc3e643/single");
    let (node, elsewhere) = (dir.path().join("n1"), dir.path().join("elsewhere"));
    std::fs::rename(node.join("logs"), &elsewhere).unwrap();
    std::os::unix::fs::symlink(&elsewhere, node.join("logs")).unwrap();
    let log = files(&elsewhere);
    // The second time, the data has format 2.
    for kept in ["snapshots-format-1/mine.snap", "snapshots/mine.snap"] {
        std::fs::copy(released("fc3e643/backup.snap"), node.join("snapshots/mine.snap")).unwrap();
        run(async {
            let nodes = start(dir.path(), &[1], &alone()).await;
            assert_history(&nodes[0], &dir.path().join("history")).await;
            stop(nodes).await;
        });
        assert!(node.join(kept).exists() && files(&elsewhere) == log);
    }
}

#[test]
fn a_store_of_format_1_that_never_had_a_key_is_at_revision_1() {
    let dir = unpack("fc3e643/empty");
    run(async {
        let nodes = start(dir.path(), &[1], &alone()).await;
        catch_up(&nodes[0]).await;
        assert_eq!((history(&nodes[0]).as_str(), nodes[0].lost_store()), ("1:\n", None));
        assert_eq!(nodes[0].reader().stats().unwrap().sessions, 0, "the session of format 1 has ended");
        write_and_compare(&nodes).await;
        stop(nodes).await;
    });
}

#[test]
fn a_single_member_of_format_1_that_lacks_entries_is_refused_and_left_as_it_is() {
    let damage_log = |dir: &Path| {
        std::fs::remove_dir_all(dir.join("n1/snapshots")).unwrap();
        let (path, mut bytes) = files(&dir.join("n1/logs")).pop_first().unwrap();
        bytes[1000] ^= 1;
        std::fs::write(path, bytes).unwrap();
    };
    let compact_log = |dir: &Path| {
        std::fs::remove_dir_all(dir.join("n1/snapshots")).unwrap();
        std::fs::remove_file(files(&dir.join("n1/logs")).pop_first().unwrap().0).unwrap();
    };
    for (harm, why) in [(&damage_log as &dyn Fn(&Path), "is damaged"), (&compact_log, "no snapshot reaches")]
    {
        let dir = unpack("fc3e643/single");
        harm(dir.path());
        let before = files(&dir.path().join("n1/logs"));
        let error = run(try_start(dir.path(), 1, &alone())).err().unwrap().to_string();
        assert!(error.contains(why) && error.contains("fc3e643"), "{error}");
        assert!(
            files(&dir.path().join("n1/logs")) == before && dir.path().join("n1/store/store.1/db").exists()
        );
    }
}

#[test]
fn a_member_alone_changes_no_old_file_and_notices_if_the_old_release_runs_again() {
    let (dir, members) = (unpack("fc3e643/cluster"), members(&[1, 2, 4]));
    let before = files(dir.path());
    run(async {
        let has_begun = || async { dir.path().join("n1/upgrade-format-1/values").exists() };
        tokio::select! {
            biased;
            started = try_start(dir.path(), 1, &members) => panic!("without a majority: {:?}", started.err()),
            () = eventually("it waits for the others", has_begun) => {}
        }
    });
    let after = files(dir.path());
    assert!(before.iter().all(|(path, bytes)| after.get(path) == Some(bytes)));
    // Any other log will do.
    std::fs::remove_file(files(&dir.path().join("n1/logs")).pop_last().unwrap().0).unwrap();
    let error = run(try_start(dir.path(), 1, &members)).err().unwrap().to_string();
    assert!(error.contains("fc3e643 has run here") && error.contains("remove upgrade-format-1*"), "{error}");
}

#[test]
fn clusters_from_format_2_on_keep_their_history_leases_users_and_version() {
    for (release, version) in [
        (releases::V0_1.commit, ClusterVersion::V2),
        (BEFORE_0_2, ClusterVersion::V3),
        (releases::V0_2.commit, ClusterVersion::V3),
        (releases::V0_3.commit, ClusterVersion::V4),
    ] {
        let dir = unpack(&format!("{release}/cluster"));
        run(async {
            let nodes = start(dir.path(), &[1, 2, 3], &members(&[1, 2, 3])).await;
            for node in &nodes {
                assert_history(node, &dir.path().join("history")).await;
                assert_eq!((node.lost_store(), node.reader().cluster_version()), (None, version));
                assert_lease_and_user(node);
            }
            write_and_compare(&nodes).await;
            stop(nodes).await;
        });
    }
}

fn assert_lease_and_user(node: &Node) {
    let found = node.reader().range(&Range::of(KeyRange::Key("leased".into()))).unwrap();
    assert_eq!(found.kvs[0].lease, LeaseId::new(0xabc));
    let auth = format!("{:?}", node.reader().auth());
    assert!(auth.contains("ann") && auth.contains("reader"), "{auth}");
}

#[test]
fn the_backups_of_all_releases_are_inspected_and_restored() {
    for release in releases::ALL.iter().map(|release| release.commit).chain([BEFORE_0_2]) {
        let (file, dir) = (released(&format!("{release}/backup.snap")), tempfile::tempdir().unwrap());
        let found = backup::inspect(&disk(), &file).unwrap();
        let status = std::fs::read_to_string(file.with_extension("status")).unwrap();
        let Backup { revision, compacted, keys, versions, sessions, state_hash, .. } = found;
        let counts = format!(
            "revision   {revision}\ncompacted  {compacted}\nkeys       {keys}\nversions   {versions}\n"
        );
        for lines in [counts, format!("sessions   {sessions}\n"), format!("state hash {state_hash:016x}\n")] {
            assert!(status.contains(&lines), "{lines}is not in\n{status}");
        }
        let restore = |id| backup::restore(&disk(), &file, &dir.path().join(format!("n{id}")), 0).unwrap();
        let restored = [1, 2].map(restore);
        assert_eq!((&restored[0].0, restored[0].1), (&found, restored[1].1));
        run(async {
            let nodes = start(dir.path(), &[1, 2], &members(&[1, 2])).await;
            for node in &nodes {
                assert_history(node, &released(&format!("{release}/backup.history"))).await;
            }
            if release != releases::EARLY_0_1.commit {
                assert_lease_and_user(&nodes[0]);
            }
            write_and_compare(&nodes).await;
            stop(nodes).await;
        });
    }
}

#[test]
fn every_changed_byte_in_a_backup_of_format_1_is_damage() {
    let (good, dir) = (std::fs::read(released("fc3e643/backup.snap")).unwrap(), tempfile::tempdir().unwrap());
    let file = dir.path().join("backup.snap");
    for at in 0..good.len() {
        let mut bad = good.clone();
        bad[at] ^= 0x10;
        std::fs::write(&file, bad).unwrap();
        let error = backup::inspect(&disk(), &file).unwrap_err();
        assert!(error.is_damage(), "byte {at}: {error}");
    }
}

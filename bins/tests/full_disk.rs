//! Full disks: each node runs on its own small `tmpfs`.
//!
//! Mounting needs privileges, so each test runs itself again in a user and mount namespace (`unshare`). Where that is
//! not allowed, the test is skipped.

mod rebuild;
mod restore;
mod space;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::values::random_value;
use crate::common::{Cluster, code, eventually, run, sleep_ms, stderr};
use kv::client::{Client, ClientError, Consistency, Writer};
use kv::command::{KeyRange, Range};
use raft::core::Reason;
use raft::disk::{Disk, RealDisk};

const MIB: u64 = 1 << 20;
/// Set in the namespace.
const INSIDE: &str = "RAFTKV_TEST_INSIDE";
/// The disk size and thresholds of a node whose disk other programs fill.
const SMALL: u64 = 40 * MIB;
const SMALL_LIMITS: Limits = Limits { low: 8 * MIB, critical: 4 * MIB };
/// The disk size and thresholds of a node that fills its own disk. A checkpoint of 8 MiB must fit between them.
const LARGE: u64 = 160 * MIB;
const LARGE_LIMITS: Limits = Limits { low: 64 * MIB, critical: 24 * MIB };

#[derive(Clone, Copy)]
struct Limits {
    low: u64,
    critical: u64,
}

/// Whether this process is in a namespace. If not, runs `test` in one, or says that it cannot.
fn in_a_namespace(test: &str) -> bool {
    if std::env::var_os(INSIDE).is_some() {
        return true;
    }
    let unshare = |program: &Path| {
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-root-user", "--mount"]).arg(program);
        command
    };
    let place = tempfile::tempdir().unwrap();
    let mut probe = unshare(Path::new("mount"));
    let probed = probe.args(["-t", "tmpfs", "tmpfs"]).arg(place.path()).output();
    if !probed.as_ref().is_ok_and(|output| output.status.success()) {
        testkit::skip(&format!("{test} cannot mount a file system here ({probed:?})"));
        return false;
    }
    let own = std::env::current_exe().unwrap();
    let mut inside = unshare(&own);
    inside.args(["--exact", &format!("full_disk::{test}"), "--nocapture"]).env(INSIDE, "1");
    let output = inside.stderr(std::process::Stdio::inherit()).output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    // With a wrong name, no test would run, and the process would succeed.
    assert!(output.status.success() && printed.contains(" 1 passed;"), "{test}, in a namespace: {printed}");
    false
}

fn mount(options: &str, dir: &Path) {
    let output =
        Command::new("mount").args(["-t", "tmpfs", "-o", options, "tmpfs"]).arg(dir).output().unwrap();
    assert!(output.status.success(), "mount -o {options}: {}", stderr(&output));
}

/// Three nodes, each on a disk of this size.
fn on_disks_of(bytes: u64, limits: Limits) -> Cluster {
    let mut cluster = Cluster::configured();
    for id in 1..=3 {
        let limits = [
            ("request_bytes", 256 << 10),
            ("segment_bytes", 2 * MIB),
            ("free_low_bytes", limits.low),
            ("free_critical_bytes", limits.critical),
            ("ballast_bytes", 2 * MIB),
            // As on a large disk.
            ("snapshot_log_bytes", 64 * MIB),
            ("snapshot_entries", 10_000),
            ("keep_log_bytes", 16 * MIB),
        ];
        cluster.limit(id, &limits);
        std::fs::create_dir(cluster.data_dir(id)).unwrap();
        mount(&format!("size={bytes}"), &cluster.data_dir(id));
    }
    cluster.start_all();
    cluster.wait_for_leader();
    cluster
}

/// Three nodes with the default limits, each on a disk of this size.
fn with_defaults_on_disks_of(bytes: u64) -> Cluster {
    let mut cluster = Cluster::configured();
    for id in 1..=3 {
        std::fs::create_dir(cluster.data_dir(id)).unwrap();
        mount(&format!("size={bytes}"), &cluster.data_dir(id));
    }
    cluster.start_all();
    cluster.wait_for_leader();
    cluster
}

/// The used space on the disk of node `id`, which has the size [`LARGE`].
fn used_bytes(cluster: &Cluster, id: usize) -> u64 {
    LARGE - RealDisk.free_bytes(&cluster.data_dir(id)).unwrap()
}

/// The size of the values of [`noise`].
const NOISE_BYTES: u64 = 256 << 10;

/// A value that cannot be compressed.
fn noise(seed: u64) -> Vec<u8> {
    random_value(seed, NOISE_BYTES as usize)
}

fn filler(cluster: &Cluster, id: usize) -> PathBuf {
    cluster.data_dir(id).join("other-data")
}

/// Fills the disk of node `id` until `free_bytes` are left.
fn fill(cluster: &Cluster, id: usize, free_bytes: u64) {
    let free = || RealDisk.free_bytes(&cluster.data_dir(id)).unwrap();
    let mut file = File::options().create(true).append(true).open(filler(cluster, id)).unwrap();
    file.seek(SeekFrom::End(0)).unwrap();
    let zeros = vec![0; 4096];
    while free() >= free_bytes + zeros.len() as u64 {
        // The node may have taken the last bytes.
        if file.write_all(&zeros).is_err() {
            return;
        }
    }
}

fn free_space(cluster: &Cluster, id: usize) {
    std::fs::remove_file(filler(cluster, id)).unwrap();
}

/// Keeps `free_bytes` free on the disk of node `id`, whatever the node itself writes and deletes, until the node
/// reports this level of disk space.
fn fill_until(cluster: &Cluster, id: usize, free_bytes: u64, space: &str) {
    run(eventually(&format!("node {id} has {space} space"), || async {
        let free = RealDisk.free_bytes(&cluster.data_dir(id)).unwrap();
        if free < free_bytes {
            let file = File::options().write(true).open(filler(cluster, id)).unwrap();
            let length = file.metadata().unwrap().len();
            file.set_len(length.saturating_sub(free_bytes - free)).unwrap();
        } else {
            fill(cluster, id, free_bytes);
        }
        cluster.node_status(id).is_some_and(|status| status["space"] == space)
    }));
}

/// Waits until node `id` reports this level of disk space.
fn wait_for_space(cluster: &Cluster, id: usize, space: &str) {
    let found = || cluster.node_status(id).is_some_and(|status| status["space"] == space);
    run(eventually(&format!("node {id} has {space} space"), || async { found() }));
}

fn no_space(error: &ClientError) -> bool {
    matches!(error.reason().raft(), Some(Reason::NoSpace { .. }))
}

/// All keys, as read by `client`.
async fn all(client: &Client, consistency: Consistency) -> Option<BTreeMap<String, usize>> {
    let result = client.range(Range::of(KeyRange::Prefix("key".into())), consistency).await.ok()?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Some(result.kvs.iter().map(|kv| (text(&kv.key), kv.value.len())).collect())
}

/// Checks that every node has exactly these keys.
fn expect_on_all(cluster: &Cluster, expected: &BTreeMap<String, usize>) {
    for (at, endpoint) in cluster.endpoints.iter().enumerate() {
        let client = crate::common::client(std::slice::from_ref(endpoint), 7);
        run(eventually(&format!("node {} has all keys", at + 1), || async {
            all(&client, Consistency::Serializable).await.as_ref() == Some(expected)
        }));
    }
}

/// Restarts all nodes, and checks that each has exactly these keys.
fn expect_after_restart(cluster: &mut Cluster, expected: &BTreeMap<String, usize>) {
    for id in 1..=3 {
        cluster.kill(id);
    }
    cluster.start_all();
    expect_on_all(cluster, expected);
}

#[test]
fn a_member_whose_log_waits_sends_its_clients_away() {
    if !in_a_namespace("a_member_whose_log_waits_sends_its_clients_away") {
        return;
    }
    let cluster = on_disks_of(SMALL, SMALL_LIMITS);
    fill_until(&cluster, 1, 7 * MIB, "low");
    let others = crate::common::client(&cluster.endpoints[1..], 2);
    run(eventually("the log of node 1 waits", || async {
        for seed in 0..8 {
            fill(&cluster, 1, 0);
            let _ = others.put("key", random_value(seed, 100_000)).await;
        }
        cluster.log(1).contains("the log waits for disk space")
    }));
    let full = crate::common::client(&cluster.endpoints[..1], 7);
    run(eventually("node 1 says that its state is behind", || async {
        fill(&cluster, 1, 0);
        let _ = others.put("key", "small").await;
        cluster.node_status(1).is_some_and(|status| status["obstacles"].to_string().contains("state_behind"))
    }));
    free_space(&cluster, 1);
    run(eventually("node 1 serves again", || async {
        all(&full, Consistency::Linearizable).await.is_some()
    }));
}

#[test]
fn a_disk_without_inodes_counts_as_full() {
    if !in_a_namespace("a_disk_without_inodes_counts_as_full") {
        return;
    }
    let cluster = on_disks_of(SMALL, SMALL_LIMITS);
    run(cluster.client(2).put("key", "value")).unwrap();
    mount("remount,nr_inodes=200", &cluster.data_dir(1));
    (0..200).for_each(|n| drop(std::fs::write(cluster.data_dir(1).join(format!("other{n}")), "")));
    run(eventually("node 1 is short of space", || async {
        cluster.node_status(1).is_some_and(|status| status["space"] == "critical")
    }));
    assert!(cluster.log(1).contains("out of inodes"));
}

#[test]
fn a_start_waits_for_disk_space() {
    if !in_a_namespace("a_start_waits_for_disk_space") {
        return;
    }
    let mut cluster = on_disks_of(SMALL, SMALL_LIMITS);
    run(cluster.client(2).put("key", "value")).unwrap();
    cluster.kill(1);
    // Another program has taken the space of the ballast too. A lost store needs a new one.
    let _ = std::fs::remove_file(cluster.data_dir(1).join("ballast"));
    std::fs::remove_dir_all(cluster.data_dir(1).join("store")).unwrap();
    fill(&cluster, 1, 0);
    cluster.start(1);
    run(eventually("the start says that it waits", || async {
        cluster.log(1).contains("the start waits for disk space")
    }));
    free_space(&cluster, 1);
    expect_on_all(&cluster, &BTreeMap::from([("key".to_owned(), 5)]));
}

#[test]
fn writes_fail_without_disk_space_and_resume_with_it() {
    if !in_a_namespace("writes_fail_without_disk_space_and_resume_with_it") {
        return;
    }
    let mut cluster = on_disks_of(SMALL, SMALL_LIMITS);
    let client = cluster.client(2);
    let mut expected = BTreeMap::new();
    let put = |key: String, bytes: usize| run(client.put(key, random_value(0, bytes)));
    for n in 0..40 {
        put(format!("key{n:02}"), 10_000).unwrap();
        expected.insert(format!("key{n:02}"), 10_000);
    }
    // One of three disks is full: the other two nodes are a quorum.
    fill_until(&cluster, 1, 7 * MIB, "low");
    put("key-with-two".into(), 1).unwrap();
    expected.insert("key-with-two".into(), 1);
    fill_until(&cluster, 2, 7 * MIB, "low");
    // Leadership moves to a node with enough space.
    let leads = || cluster.json_of(&["status"])["leader"] == 3;
    run(eventually("the node with free space leads", || async { leads() }));
    run(eventually("writes are refused", || async {
        client.put("x", "v").await.is_err_and(|error| no_space(&error))
    }));
    let refused = cluster.raftkv(&["put", "key-of-nobody", "v"]);
    let message = stderr(&refused);
    assert_eq!((code(&refused), message.lines().count()), (2, 1), "{message}");
    assert!(message.contains("no space") && message.contains("member 1, member 2"), "{message}");
    // Reads, deletes and compaction still work.
    run(async {
        assert_eq!(client.get("key07").await.unwrap().unwrap().value.len(), 10_000);
        assert_eq!(client.delete(KeyRange::Key("key07".into()), false).await.unwrap().0, 1);
        client.compact(20).await.unwrap();
    });
    expected.remove("key07");
    // Below the critical threshold only reads work.
    for id in [1, 2] {
        fill_until(&cluster, id, 3 * MIB, "critical");
    }
    run(eventually("deletes are refused too", || async {
        client.delete(KeyRange::Key("key-of-nobody".into()), false).await.is_err_and(|error| no_space(&error))
    }));
    assert!(run(client.get("key08")).unwrap().is_some());

    // Free space on one of the two is enough, and writes resume without a command.
    free_space(&cluster, 2);
    run(eventually("writes are accepted again", || async { client.put("key-later", "v").await.is_ok() }));
    expected.insert("key-later".into(), 1);
    assert!((1..=3).all(|id| cluster.ended(id).is_none()), "no node has stopped\n{}", cluster.logs());
    free_space(&cluster, 1);
    wait_for_space(&cluster, 1, "ample");
    expect_on_all(&cluster, &expected);
    expect_after_restart(&mut cluster, &expected);
}

/// Puts up to `most` new keys, until a put is refused for lack of space. Returns how many were put.
fn put_until_refused(client: &Client, expected: &mut BTreeMap<String, usize>, most: usize) -> usize {
    run(async {
        for n in 0..most {
            let key = format!("key{:04}", expected.len());
            match client.put(key.clone(), noise(n as u64)[..200_000].to_vec()).await {
                Ok(_) => _ = expected.insert(key, 200_000),
                Err(error) if no_space(&error) => return n,
                Err(error) => panic!("{key}: {error}"),
            }
            // Free space is measured twice a second, and `tmpfs` is faster than the disks that the thresholds are
            // meant for.
            sleep_ms(5).await;
        }
        most
    })
}

/// Writes much more than fits on the disks, but keeps little of it.
#[test]
fn small_disks_are_usable_with_the_default_limits() {
    if !in_a_namespace("small_disks_are_usable_with_the_default_limits") {
        return;
    }
    let mut cluster = with_defaults_on_disks_of(LARGE);
    let client = cluster.client(6);
    run(async {
        for n in 0..3_000 {
            let revision = client.put(format!("key{}", n % 20), random_value(n, 100_000)).await.unwrap();
            if n % 100 == 99 {
                client.compact(revision).await.unwrap();
            }
        }
    });
    assert!((1..=3).all(|id| cluster.ended(id).is_none()), "no node has stopped\n{}", cluster.logs());
}

/// Nothing is written after the compaction, so no amount of data can cause the cleanup.
#[test]
fn deletions_and_a_compaction_make_space_on_full_disks() {
    if !in_a_namespace("deletions_and_a_compaction_make_space_on_full_disks") {
        return;
    }
    let cluster = on_disks_of(LARGE, LARGE_LIMITS);
    let client = cluster.client(5);
    let taken = put_until_refused(&client, &mut BTreeMap::new(), 1_000);
    assert!(taken < 1_000);
    run(async {
        let last = client.get("key0000").await.unwrap().unwrap().mod_revision + taken as u64;
        assert_eq!(client.delete(KeyRange::Prefix("key".into()), false).await.unwrap().0, taken as u64);
        client.compact(last).await.unwrap();
    });
    run(eventually("writes are accepted again", || async { client.put("x", "v").await.is_ok() }));
}

/// The data fills the disks. The nodes keep running, and accept writes again on larger disks.
#[test]
fn a_cluster_with_full_disks_recovers_when_they_are_enlarged() {
    if !in_a_namespace("a_cluster_with_full_disks_recovers_when_they_are_enlarged") {
        return;
    }
    let mut cluster = on_disks_of(LARGE, LARGE_LIMITS);
    let client = cluster.client(3);
    let mut expected = BTreeMap::new();
    let taken = put_until_refused(&client, &mut expected, 1_000);
    assert!((100..1_000).contains(&taken), "{taken} puts of 200 kB on disks of {LARGE} bytes");
    assert!((1..=3).all(|id| cluster.ended(id).is_none()), "no node has stopped\n{}", cluster.logs());
    assert_eq!(run(all(&client, Consistency::Linearizable)).as_ref(), Some(&expected));
    for id in 1..=3 {
        mount(&format!("remount,size={}", 2 * LARGE), &cluster.data_dir(id));
    }
    run(eventually("writes are accepted again", || async { client.put("x", "v").await.is_ok() }));
    assert_eq!(put_until_refused(&client, &mut expected, 20), 20);
    expect_after_restart(&mut cluster, &expected);
}

/// Another program takes the last byte of the disk. The node waits, can start again by giving up its ballast, and recovers when
/// there is space.
#[test]
fn a_node_with_a_full_disk_waits_and_can_start_again() {
    if !in_a_namespace("a_node_with_a_full_disk_waits_and_can_start_again") {
        return;
    }
    let mut cluster = on_disks_of(SMALL, SMALL_LIMITS);
    let client = cluster.client(4);
    let mut expected = BTreeMap::new();
    let leader = cluster.json(&["status"])["leader"].as_u64().unwrap() as usize;
    let full = leader % 3 + 1;
    let ballast = cluster.data_dir(full).join("ballast");
    run(eventually("the ballast file exists", || async { ballast.exists() }));
    fill(&cluster, full, 0);
    // More than the space that it has reserved for its log. The other two do not wait for it.
    for n in 0..40 {
        let key = format!("key{n:03}");
        run(client.put(key.clone(), random_value(n, 200_000))).unwrap();
        expected.insert(key, 200_000);
    }
    let says_so = || cluster.log(full).contains("the log waits for disk space");
    run(eventually("the node says what it needs", || async { says_so() }));
    assert_eq!(cluster.ended(full), None, "{}", cluster.log(full));
    cluster.kill(full);
    cluster.start(full);
    let answers = || cluster.node_status(full).is_some_and(|status| status["space"] == "critical");
    run(eventually("it runs on a full disk", || async { answers() }));
    assert!(!ballast.exists(), "{}", cluster.log(full));
    free_space(&cluster, full);
    wait_for_space(&cluster, full, "ample");
    expect_on_all(&cluster, &expected);
    run(eventually("the ballast file is restored", || async { ballast.exists() }));
    assert_eq!(cluster.ended(full), None, "{}", cluster.log(full));
}

//! A member is rebuilt on a disk that has no room for a second copy of its data.

use super::*;

/// The member that is rebuilt.
const ID: usize = 3;
/// Their values fill 60 % of a disk.
const KEYS: u64 = LARGE * 6 / 10 / NOISE_BYTES;

/// Puts these keys, and compacts their earlier values.
fn put_keys(cluster: &Cluster, keys: std::ops::Range<u64>, round: u64) {
    let client = cluster.client(round);
    for key in keys {
        let revision = run(client.put(format!("key{key}"), noise(round * KEYS + key))).unwrap();
        if round > 0 && key % 16 == 15 {
            run(client.compact(revision)).unwrap();
        }
    }
}

/// A cluster with all keys, in which the member is stopped. The others keep no log for it, and have larger disks.
fn filled() -> Cluster {
    let mut cluster = Cluster::configured();
    for id in 1..=3 {
        std::fs::create_dir(cluster.data_dir(id)).unwrap();
        mount(&format!("size={}", if id == ID { LARGE } else { 2 * LARGE }), &cluster.data_dir(id));
        cluster.limit(id, &[("keep_log_seconds", 0), ("scrub_bytes_per_second", 0)]);
    }
    cluster.start_all();
    put_keys(&cluster, 0..KEYS, 0);
    expect_value(&cluster, KEYS - 1, 0);
    cluster.stop(ID);
    assert!(used_bytes(&cluster, ID) > LARGE * 6 / 10);
    cluster
}

fn expect_value(cluster: &Cluster, key: u64, round: u64) {
    let client = crate::common::client(&cluster.endpoints[ID - 1..], 7);
    let range = || Range::of(KeyRange::Key(format!("key{key}").into()));
    run(eventually("the member has the value", || async {
        let found = client.range(range(), Consistency::Serializable).await;
        found.is_ok_and(|found| found.kvs.first().is_some_and(|kv| kv.value == noise(round * KEYS + key)))
    }));
}

/// Overwrites keys while the member is stopped, until the others have removed the log that it needs.
fn leave_behind(cluster: &Cluster, keys: u64) {
    put_keys(cluster, 0..keys, 1);
    // They wait for a silent member for an election timeout.
    run(sleep_ms(4_000));
    for id in 1..ID {
        cluster.take_snapshot(id);
    }
    run(sleep_ms(2_000));
}

fn lose_engine(cluster: &Cluster) {
    std::fs::write(cluster.data_dir(ID).join("store/CURRENT"), "damaged").unwrap();
    let is_copy = |path: &std::path::PathBuf| path.extension() == Some("current".as_ref());
    std::fs::remove_file(
        crate::common::values::files(&cluster.data_dir(ID)).into_iter().find(is_copy).unwrap(),
    )
    .unwrap();
}

fn count(cluster: &Cluster, line: &str) -> usize {
    cluster.log(ID).matches(line).count()
}

#[test]
fn a_member_that_is_behind_or_has_lost_its_store_is_rebuilt() {
    if !in_a_namespace("rebuild::a_member_that_is_behind_or_has_lost_its_store_is_rebuilt") {
        return;
    }
    let mut cluster = filled();
    let rebuild = |cluster: &mut Cluster, is_sent: bool| {
        let before = ["loaded a snapshot", "snapshot received"].map(|line| count(cluster, line));
        cluster.start(ID);
        run(eventually("a snapshot is loaded", || async { count(cluster, "loaded a snapshot") > before[0] }));
        assert_eq!(count(cluster, "snapshot received") > before[1], is_sent, "{}", cluster.log(ID));
        expect_value(cluster, 0, 1);
        expect_value(cluster, KEYS - 1, 0);
        let lost = cluster.data_dir(ID).join("store/LOST");
        run(eventually("the lost store is removed", || async { !lost.exists() }));
        cluster.stop(ID);
    };
    leave_behind(&cluster, 64);
    rebuild(&mut cluster, true);

    lose_engine(&cluster);
    rebuild(&mut cluster, false);

    lose_engine(&cluster);
    std::fs::remove_dir_all(cluster.data_dir(ID).join("snapshots")).unwrap();
    rebuild(&mut cluster, true);

    for name in ["store", "snapshots"] {
        std::fs::remove_dir_all(cluster.data_dir(ID).join(name)).unwrap();
    }
    rebuild(&mut cluster, true);
}

#[test]
fn a_snapshot_that_does_not_fit_is_refused_with_the_numbers_and_changes_nothing() {
    if !in_a_namespace(
        "rebuild::a_snapshot_that_does_not_fit_is_refused_with_the_numbers_and_changes_nothing",
    ) {
        return;
    }
    let mut cluster = filled();
    leave_behind(&cluster, KEYS);
    cluster.start(ID);
    run(eventually("the snapshot is refused", || async {
        count(&cluster, "bytes of free disk space, but only") > 0
    }));
    assert_eq!(count(&cluster, "snapshot received"), 0);
    run(eventually("the member does not count as having space", || async {
        cluster.node_status(ID).is_some_and(|status| status["space"] == "low")
    }));
    let files = std::fs::read_dir(cluster.data_dir(ID).join("store/values")).unwrap();
    assert!(files.map(|file| file.unwrap().metadata().unwrap().len()).sum::<u64>() >= KEYS * NOISE_BYTES);
    mount(&format!("remount,size={}", 2 * LARGE), &cluster.data_dir(ID));
    expect_value(&cluster, KEYS - 1, 1);
}

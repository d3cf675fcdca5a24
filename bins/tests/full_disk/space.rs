//! Space comes back after a compaction, although nothing is written any more.

use super::*;
use crate::common::single::http;

/// Puts keys under `a/` and `b/` in turns, until the disks are full or this much is written. Returns the last revision.
fn put_noise(cluster: &Cluster, bytes_max: u64, mut after_each: impl FnMut()) -> u64 {
    let (client, mut revision, mut refusals) = (cluster.client(1), 0, 0);
    // The first refusals end when the log is compacted.
    for n in 0..bytes_max / NOISE_BYTES {
        let key = format!("{}/{n}", ["a", "b", "b"][n as usize % 3]);
        loop {
            match run(client.put(key.clone(), noise(n))) {
                Ok(put) => break (revision, refusals) = (put, 0),
                Err(error) if no_space(&error) && refusals == 10 => return revision,
                Err(error) if no_space(&error) => refusals += 1,
                Err(error) => panic!("{key}: {error}"),
            }
            run(sleep_ms(200));
        }
        after_each();
    }
    revision
}

/// Deletes a prefix, and compacts the history. Waits until no disk has more than `bytes_max`.
fn delete_and_expect(cluster: &Cluster, prefix: &'static str, revision: u64, bytes_max: u64) {
    let client = cluster.client(2);
    run(client.delete(KeyRange::Prefix(prefix.into()), false)).unwrap();
    run(client.compact(revision + 1)).unwrap();
    for id in 1..=3 {
        run(eventually(&format!("node {id} frees its space"), || async {
            used_bytes(cluster, id) <= bytes_max
        }));
    }
}

#[test]
fn an_idle_cluster_frees_its_snapshots_and_logs() {
    if !in_a_namespace("space::an_idle_cluster_frees_its_snapshots_and_logs") {
        return;
    }
    // The log is never long enough for a snapshot, as with few large values on a large disk.
    let mut cluster = with_defaults_on_disks_of(LARGE);
    (1..=3).for_each(|id| cluster.kill(id));
    (1..=3).for_each(|id| cluster.limit(id, &[("snapshot_entries", 10_000)]));
    cluster.start_all();
    let revision = put_noise(&cluster, 40 * MIB, || {});
    // One member has the values in a snapshot, and the others in their logs.
    cluster.take_snapshot(1);
    delete_and_expect(&cluster, "", revision, 20 * MIB);
}

/// Members 1 and 2 have no keys, but keep 40 MiB of log for member 3, which is down.
fn with_log_for_an_absent_member() -> Cluster {
    let mut cluster = with_defaults_on_disks_of(LARGE);
    put_noise(&cluster, NOISE_BYTES, || {});
    cluster.kill(3);
    let (revision, client) = (put_noise(&cluster, 40 * MIB, || {}), cluster.client(2));
    run(client.delete(KeyRange::Prefix("".into()), false)).unwrap();
    run(client.compact(revision + 1)).unwrap();
    (1..=2).for_each(|id| cluster.take_snapshot(id));
    cluster
}

fn expect_log_freed(cluster: &Cluster, id: usize) {
    run(eventually(&format!("node {id} frees its space"), || async { used_bytes(cluster, id) <= 20 * MIB }));
}

#[test]
fn the_log_for_an_absent_member_is_freed_when_it_has_caught_up() {
    if !in_a_namespace("space::the_log_for_an_absent_member_is_freed_when_it_has_caught_up") {
        return;
    }
    let mut cluster = with_log_for_an_absent_member();
    run(sleep_ms(12_000));
    cluster.start(3);
    (1..=3).for_each(|id| expect_log_freed(&cluster, id));
}

/// Unlike a member that returns, this adds no entry. So no checkpoint follows that would free the log anyway.
#[test]
fn idle_members_free_the_log_for_a_member_that_stays_absent() {
    if !in_a_namespace("space::idle_members_free_the_log_for_a_member_that_stays_absent") {
        return;
    }
    let cluster = with_log_for_an_absent_member();
    // Half of `keep_log_seconds`.
    run(sleep_ms(30_000));
    (1..=2).for_each(|id| expect_log_freed(&cluster, id));
}

#[test]
fn full_disks_take_writes_again_when_most_of_each_file_is_compacted() {
    if !in_a_namespace("space::full_disks_take_writes_again_when_most_of_each_file_is_compacted") {
        return;
    }
    let mut cluster = with_defaults_on_disks_of(LARGE);
    let revision = put_noise(&cluster, LARGE, || {});
    assert!(used_bytes(&cluster, 1) > LARGE * 8 / 10);
    delete_and_expect(&cluster, "b/", revision, LARGE * 6 / 10);
    let client = cluster.client(3);
    run(eventually("the members have measured the free space", || async {
        client.put("x", "v").await.inspect_err(|error| assert!(no_space(error), "{error}")).is_ok()
    }));
    assert!((1..=3).all(|id| cluster.ended(id).is_none()), "no node has stopped\n{}", cluster.logs());
}

#[test]
fn the_alert_of_etcd_for_the_quota_fires_before_writes_stop() {
    if !in_a_namespace("space::the_alert_of_etcd_for_the_quota_fires_before_writes_stop") {
        return;
    }
    let cluster = with_defaults_on_disks_of(LARGE);
    let used_part = || {
        let metrics = http(&cluster.endpoints[0], "GET /metrics", "", "").body;
        let value =
            |name| metrics.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok());
        value("etcd_mvcc_db_total_size_in_bytes").unwrap() / value("etcd_server_quota_backend_bytes").unwrap()
    };
    let mut parts = Vec::new();
    put_noise(&cluster, LARGE, || parts.push(used_part()));
    let alerted = parts.iter().filter(|part| **part > 0.95).count();
    assert!((4..parts.len() / 4).contains(&alerted), "{parts:?}");
    let status = http(&cluster.endpoints[0], "POST /v3/maintenance/status", "", "{}").body;
    let status: serde_json::Value = serde_json::from_str(&status).unwrap();
    let [size, quota] =
        ["dbSize", "dbSizeQuota"].map(|name| status[name].as_str().unwrap().parse::<u64>().unwrap());
    assert!(size * 100 > quota * 95, "{status}");
}

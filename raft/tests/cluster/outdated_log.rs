//! Members whose `logs/` is older than their other files, or is gone.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use raft::clock::RealClock;
use raft::core::{LogId, NodeId};
use raft::disk::{RealDisk, SharedDisk};
use raft::lifecycle::Outline;
use raft::wal::{Wal, WalIdentity, WalOptions};
use testkit::files::copy_folder;

use super::harness::{Cluster, pause, within};

const FIRST: NodeId = NodeId(1);

/// Runs a cluster twice, and stops it. The first member gets the log of its first run back, and the newer one is `newest-logs`.
/// Returns its data directory.
async fn with_older_log(cluster: &mut Cluster, ids: &[u64], items: usize) -> PathBuf {
    let dir = cluster.dir.path().join(FIRST.to_string());
    let older = dir.join("older-logs");
    cluster.start(ids).await;
    cluster.propose("first").await;
    stop_all(cluster, ids).await;
    copy_folder(&dir.join("logs"), &older);

    cluster.start(ids).await;
    for n in 1..=items {
        cluster.propose(&format!("item {n}")).await;
    }
    cluster.converge().await;
    within("a newer outline", outline_passes(&dir, &older)).await;
    if items >= 50 {
        cluster.status(FIRST, "it has a snapshot", |status| status.snapshot.is_some()).await;
    }
    stop_all(cluster, ids).await;
    std::fs::rename(dir.join("logs"), dir.join("newest-logs")).unwrap();
    std::fs::rename(older, dir.join("logs")).unwrap();
    dir
}

async fn stop_all(cluster: &mut Cluster, ids: &[u64]) {
    for id in ids {
        cluster.stop(NodeId(*id)).await;
    }
}

/// Waits until the outline in `dir` is beyond a log.
async fn outline_passes(dir: &Path, logs: &Path) {
    let disk: SharedDisk = Arc::new(RealDisk);
    let identity = raft::identity::load(&RealDisk, dir).unwrap().unwrap();
    let last = raft::wal::inspect(&disk, logs).unwrap().entries.last().map_or(LogId::ZERO, |it| it.log_id());
    let outline = |committed| Outline::load(&RealDisk, dir, identity.incarnation, committed);
    // An outline that has the next entry is not extended by it.
    while outline(LogId::ZERO) != outline(LogId { index: last.index.next(), ..last }) {
        pause().await;
    }
}

async fn assert_refused(cluster: &mut Cluster, witness: &str) {
    let started = within("the start", cluster.begin(FIRST, |_| {})).await.unwrap();
    let text = started.err().unwrap_or_else(|| panic!("it starts despite {witness}")).to_string();
    assert!(text.contains(&format!("but {witness} shows")) && text.contains("raftkv recover"), "{text}");
}

#[tokio::test]
async fn the_only_voter_does_not_start_with_an_older_log() {
    let mut cluster = Cluster::new(1);
    let dir = with_older_log(&mut cluster, &[1], 55).await;
    assert_refused(&mut cluster, "the store").await;
    std::fs::remove_file(dir.join("logs/CLOSED")).unwrap();
    assert_refused(&mut cluster, "the store").await;

    let store = cluster.stores.insert(FIRST, Arc::default()).unwrap();
    let aside = |name: &str| dir.join(format!("{name}.aside"));
    let outlines = ["history", "history.copy"];
    outlines.iter().for_each(|name| std::fs::rename(dir.join(name), aside(name)).unwrap());
    assert_refused(&mut cluster, "a snapshot").await;

    std::fs::rename(dir.join("snapshots"), aside("snapshots")).unwrap();
    for name in outlines {
        std::fs::rename(aside(name), dir.join(name)).unwrap();
        assert_refused(&mut cluster, "the file `history`").await;
        std::fs::remove_file(dir.join(name)).unwrap();
    }

    cluster.stores.insert(FIRST, store);
    std::fs::remove_dir_all(dir.join("logs")).unwrap();
    std::fs::rename(dir.join("newest-logs"), dir.join("logs")).unwrap();
    cluster.start(&[1]).await;
    assert_eq!(cluster.propose("one more").await, 57);
}

#[tokio::test]
async fn a_member_with_an_older_log_counts_as_damaged_until_it_has_caught_up() {
    let mut cluster = Cluster::new(3);
    // The outline has only the first entry of a new term, which a received snapshot could have put there too.
    with_older_log(&mut cluster, &[1, 2, 3], 0).await;
    cluster.stores.insert(FIRST, Arc::default());
    cluster.start(&[1]).await;
    let status = cluster.node(FIRST).status().await.unwrap();
    assert!(status.core.damaged > Some(status.core.last), "{status:?}");

    cluster.start(&[2, 3]).await;
    cluster.status(FIRST, "it is repaired", |status| status.core.damaged.is_none()).await;
    cluster.reads(FIRST, 1).await;
}

#[tokio::test]
async fn no_member_starts_with_a_log_that_never_had_an_applied_entry() {
    let mut cluster = Cluster::new(3);
    let logs = with_older_log(&mut cluster, &[1, 2, 3], 5).await.join("logs");
    let files = || {
        let paths = std::fs::read_dir(&logs).unwrap().map(|file| file.unwrap().path());
        paths.map(|path| (path.clone(), std::fs::read(path).unwrap())).collect::<BTreeMap<_, _>>()
    };
    let before = files();
    assert_refused(&mut cluster, "the store").await;
    assert!(files() == before, "the refused start has changed the log");

    // As in a copy from a running node.
    std::fs::remove_file(logs.join("CLOSED")).unwrap();
    assert_refused(&mut cluster, "the store").await;

    // As in a log of release 0.3.0, which has no trailer.
    let disk: SharedDisk = Arc::new(RealDisk);
    let newest = raft::wal::inspect(&disk, &logs).unwrap().segments.pop().unwrap();
    let mut bytes = std::fs::read(&newest.path).unwrap();
    bytes[newest.content.unwrap().end as usize..].fill(0);
    std::fs::write(&newest.path, bytes).unwrap();
    let extent = before.keys().find(|path| path.extension().is_some_and(|it| it == "extent"));
    std::fs::remove_file(extent.unwrap()).unwrap();
    assert_refused(&mut cluster, "the store").await;

    cluster.stores.insert(FIRST, Arc::default());
    assert_refused(&mut cluster, "the file `history`").await;
}

#[tokio::test]
async fn a_member_starts_if_its_last_write_is_applied_and_reads_as_zeros() {
    let mut cluster = Cluster::new(3);
    let logs = cluster.dir.path().join(FIRST.to_string()).join("logs");
    cluster.start(&[1, 2, 3]).await;
    cluster.propose("first").await;
    cluster.converge().await;
    stop_all(&mut cluster, &[1, 2, 3]).await;

    let disk: SharedDisk = Arc::new(RealDisk);
    let found = raft::wal::inspect(&disk, &logs).unwrap();
    let last = found.entries.last().unwrap().clone();
    let own = raft::identity::load(&RealDisk, logs.parent().unwrap()).unwrap().unwrap();
    let identity =
        WalIdentity { cluster: own.cluster.unwrap().cluster, member: FIRST, incarnation: own.incarnation };
    // Writes the last entry again, in a segment of its own and without a marker after it.
    let options = WalOptions { segment_bytes: 64 << 10, recycled_max: 0 };
    let (mut wal, _) = Wal::open(Arc::clone(&disk), &logs, identity, options).unwrap();
    wal.append(None, &[last]).unwrap();
    wal.sync().unwrap();
    drop(wal);
    let newest = raft::wal::inspect(&disk, &logs).unwrap().segments.pop().unwrap();
    let content = newest.content.unwrap();
    let mut bytes = std::fs::read(&newest.path).unwrap();
    bytes[content.synced as usize..content.end as usize].fill(0);
    std::fs::write(&newest.path, bytes).unwrap();

    cluster.start(&[1, 2, 3]).await;
    cluster.reads(FIRST, 1).await;
}

#[tokio::test]
async fn an_idle_member_stops_when_its_log_is_deleted() {
    let mut cluster = Cluster::new(1);
    cluster.start(&[1]).await;
    cluster.propose("first").await;
    let dir = cluster.dir.path().join(FIRST.to_string());
    std::fs::rename(dir.join("logs"), dir.join("moved")).unwrap();
    let stopped = raft::clock::timeout(&RealClock, Duration::from_secs(10), cluster.stopped(FIRST)).await;
    assert!(stopped.expect("it still runs").contains("it has been deleted or moved"));
}

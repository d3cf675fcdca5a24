//! Runs whole nodes in one process, with real sockets and files.

mod divergence;
mod harness;
mod leadership;
mod membership;
mod outdated_log;
mod rebuild;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use raft::clock::{Clock, RealClock};
use raft::core::{LogId, NodeId, Reason, RequestError};
use raft::node::{self, Environment, NodeOptions, StartError};

use harness::{Cluster, ListMachine, NEVER};

#[tokio::test]
async fn three_nodes_form_elect_replicate_and_survive_the_loss_of_the_leader() {
    let mut cluster = Cluster::new(3);
    cluster.start(&[1, 2, 3]).await;
    for n in 1..=20 {
        assert_eq!(cluster.propose(&format!("item {n}")).await, n);
    }
    let leader = cluster.leader().await;
    cluster.stop(leader).await;
    for n in 21..=40 {
        assert_eq!(cluster.propose(&format!("item {n}")).await, n, "each item is applied once");
    }
    cluster.start(&[leader.0]).await;
    cluster.converge().await;
}

#[tokio::test]
async fn followers_apply_an_entry_without_waiting_for_a_tick() {
    let mut cluster = Cluster::new(3);
    cluster.election_timeout_ticks = NEVER;
    cluster.start(&[1, 2, 3]).await;
    cluster.propose("first").await;
    cluster.converge().await;
    cluster.clock.has_no_timers.store(true, Ordering::Relaxed);
    // Each node may still tick once.
    for _ in 0..3 {
        let items = cluster.propose("next").await;
        for (&id, store) in &cluster.stores {
            cluster.status(id, "the entry is applied", |_| store.len() == items).await;
        }
    }
}

#[tokio::test]
async fn a_stopped_cluster_keeps_its_data() {
    let mut cluster = Cluster::new(3);
    cluster.start(&[1, 2, 3]).await;
    for n in 1..=30 {
        assert_eq!(cluster.propose(&format!("item {n}")).await, n);
    }
    for id in 1..=3 {
        cluster.stop(NodeId(id)).await;
    }
    cluster.start(&[1, 2, 3]).await;
    assert_eq!(cluster.propose("one more").await, 31);
}

#[tokio::test]
#[ignore = "ci tier"]
async fn a_follower_behind_the_compaction_point_gets_a_snapshot() {
    let mut cluster = Cluster::new(3);
    cluster.start(&[1, 2, 3]).await;
    let leader = cluster.leader().await;
    let behind = NodeId(leader.0 % 3 + 1);
    cluster.propose("before").await;
    cluster.stop(behind).await;
    for n in 0..200 {
        cluster.propose(&format!("{n}{}", "x".repeat(4_000))).await;
    }
    cluster.start(&[behind.0]).await;
    cluster.converge().await;
    cluster.status(behind, "it caught up with a snapshot", |status| status.snapshot.is_some()).await;
    let leader = cluster.leader().await;
    cluster.status(leader, "it has compacted its log", |status| status.core.prev > LogId::ZERO).await;
    // It is a full member again: without it, two of three cannot commit.
    for id in 1..=3 {
        if NodeId(id) != behind && NodeId(id) != cluster.leader().await {
            cluster.stop(NodeId(id)).await;
            break;
        }
    }
    assert_eq!(cluster.propose("after").await, 202);
}

#[tokio::test]
#[ignore = "ci tier"]
async fn an_idle_node_writes_the_snapshot_that_became_due_during_the_previous_one() {
    let mut cluster = Cluster::new(1);
    cluster.start_with(&[1], |options| (options.snapshot_entries, options.snapshot_log_bytes) = (5, 0)).await;
    let store = Arc::clone(&cluster.stores[&NodeId(1)]);
    let gate = store.snapshot_gate.lock().await;
    for _ in 0..20 {
        cluster.propose("item").await;
    }
    drop(gate);
    for _ in 0..1000 {
        let status = cluster.node(NodeId(1)).status().await.unwrap();
        if status.snapshot.is_some_and(|(last, _)| last.index == status.core.applied) {
            return;
        }
        harness::pause().await;
    }
    panic!("the newest snapshot lacks most entries");
}

#[tokio::test]
async fn one_node_alone_commits_and_reads() {
    let mut cluster = Cluster::new(1);
    cluster.start(&[1]).await;
    assert_eq!(cluster.propose("a").await, 1);
    assert_eq!(cluster.leader().await, NodeId(1));
    let too_large = Bytes::from(vec![0; 2 << 20]);
    let refused = cluster.node(NodeId(1)).propose(too_large).await;
    assert!(
        matches!(refused, Err(RequestError::NotDone(Reason::TooLarge { bytes: 2_097_152, .. }))),
        "{refused:?}"
    );
}

#[tokio::test]
async fn a_failed_start_names_the_reason() {
    let mut cluster = Cluster::new(1);
    cluster.start(&[1]).await;

    let options = cluster.options(NodeId(1));
    let error = start_fails(options).await;
    assert!(matches!(error, StartError::Locked { .. }), "{error}");

    let mut options = cluster.options(NodeId(1));
    options.data_dir = cluster.dir.path().join("elsewhere");
    let error = start_fails(options).await;
    assert!(matches!(error, StartError::Listen { .. }), "{error}");

    cluster.stop(NodeId(1)).await;
    std::fs::remove_dir_all(cluster.dir.path().join("n1/logs")).unwrap();
    let options = cluster.options(NodeId(1));
    let error = start_fails(options).await;
    assert!(matches!(error, StartError::Wal(_)), "a missing log is not an empty log: {error}");
    assert!(!exists(&cluster.dir.path().join("n1/logs")), "no new log is created");
}

fn exists(path: &Path) -> bool {
    path.join("0000000000000001.wal").exists()
}

async fn start_fails(options: NodeOptions) -> StartError {
    let start = node::start(options, Environment::real(), || Ok(ListMachine::open(Arc::default())));
    let deadline = RealClock.now() + Duration::from_secs(20);
    match raft::clock::timeout_at(&RealClock, deadline, start).await {
        Ok(Err(error)) => error,
        Ok(Ok(_)) => panic!("the node started"),
        Err(_) => panic!("the start neither succeeded nor failed"),
    }
}

#[tokio::test]
async fn a_machine_without_storage_is_rebuilt_from_snapshot_and_log() {
    let mut cluster = Cluster::new(3);
    cluster.start(&[1, 2, 3]).await;
    for n in 1..=200 {
        cluster.propose(&format!("an item that takes some space in the log, number {n}")).await;
    }
    for id in (1..=3).map(NodeId) {
        cluster.status(id, "the start of the log was compacted", |status| status.snapshot.is_some()).await;
        cluster.stop(id).await;
        cluster.stores.insert(id, Arc::default());
    }
    cluster.start(&[1, 2, 3]).await;
    assert_eq!(cluster.propose("one more").await, 201);
}

//! Nodes that lost their state, in clusters whose logs were compacted.

use std::path::PathBuf;
use std::sync::Arc;

use raft::core::{Change, LogId, NodeId};
use raft::node::{NodeOptions, NodeStatus, StartError, StopReason};
use raft::wal::WalError;

use super::harness::{Cluster, within};
use super::membership::add;

const ITEMS: usize = 120;

/// A stopped cluster whose logs on disk were compacted.
async fn with_short_logs(size: u64) -> Cluster {
    let mut cluster = Cluster::new(size);
    let ids: Vec<u64> = (1..=size).collect();
    cluster.start(&ids).await;
    for n in 1..=ITEMS {
        cluster.propose(&format!("{n}{}", "x".repeat(4_000))).await;
    }
    cluster.converge().await;
    for id in cluster.nodes.keys().copied().collect::<Vec<_>>() {
        cluster.status(id, "its log is compacted", |status| status.core.prev > LogId::ZERO).await;
    }
    for id in ids {
        cluster.stop(NodeId(id)).await;
    }
    cluster
}

fn snapshots(cluster: &Cluster, id: NodeId) -> PathBuf {
    cluster.dir.path().join(id.to_string()).join("snapshots")
}

fn newest_snapshot(cluster: &Cluster, id: NodeId) -> PathBuf {
    let paths = std::fs::read_dir(snapshots(cluster, id)).unwrap().map(|entry| entry.unwrap().path());
    paths.filter(|path| path.extension() == Some("snap".as_ref())).max().unwrap()
}

fn lose_state(cluster: &mut Cluster, id: NodeId) {
    cluster.stores.insert(id, Arc::default());
}

fn lose_snapshots(cluster: &Cluster, id: NodeId) {
    std::fs::remove_dir_all(snapshots(cluster, id)).unwrap();
}

#[tokio::test]
#[ignore = "ci tier"]
async fn a_lost_state_comes_from_another_member() {
    let mut cluster = with_short_logs(3).await;
    let lost = NodeId(2);
    lose_state(&mut cluster, lost);
    lose_snapshots(&cluster, lost);
    cluster.start(&[1, 2, 3]).await;
    assert_eq!(cluster.propose("one more").await, ITEMS + 1);
    cluster.reads(lost, ITEMS + 1).await;
    cluster.status(lost, "it received a snapshot", |status| status.snapshot.is_some()).await;
}

#[tokio::test]
#[ignore = "ci tier"]
async fn all_members_keep_the_log_for_an_absent_one() {
    let mut cluster = Cluster::new(3);
    cluster.start_with(&[1, 2, 3], |options| options.keep_log_ticks = 60_000).await;
    cluster.propose("before").await;
    cluster.converge().await;
    let absent = cluster.follower().await;
    let has = cluster.node(absent).status().await.unwrap().core.last.index;
    cluster.stop(absent).await;
    for n in 1..=ITEMS {
        cluster.propose(&format!("{n}{}", "x".repeat(4_000))).await;
    }
    cluster.converge().await;
    for id in cluster.nodes.keys() {
        let could = |status: &NodeStatus| status.snapshot.is_some();
        let status = cluster.status(*id, "it could compact its log", could).await;
        assert!(status.core.prev.index <= has, "{id} dropped what {absent} lacks: {status:?}");
    }
}

// The third node is the only one that can send a snapshot. It can do so without being the leader.
#[tokio::test]
#[ignore = "ci tier"]
async fn two_of_three_get_their_state_from_the_third_without_a_leader() {
    let mut cluster = with_short_logs(3).await;
    for lost in [NodeId(1), NodeId(3)] {
        lose_state(&mut cluster, lost);
        lose_snapshots(&cluster, lost);
    }
    cluster.start(&[1, 2, 3]).await;
    assert_eq!(cluster.propose("one more").await, ITEMS + 1);
    for id in 1..=3 {
        cluster.reads(NodeId(id), ITEMS + 1).await;
    }
}

#[tokio::test]
#[ignore = "ci tier"]
async fn a_node_with_a_damaged_snapshot_asks_another_member() {
    let mut cluster = with_short_logs(3).await;
    let lost = NodeId(3);
    lose_state(&mut cluster, lost);
    let file = newest_snapshot(&cluster, lost);
    let mut bytes = std::fs::read(&file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&file, bytes).unwrap();
    cluster.start(&[1, 2, 3]).await;
    assert_eq!(cluster.propose("one more").await, ITEMS + 1);
    cluster.reads(lost, ITEMS + 1).await;
}

#[tokio::test]
async fn a_single_member_keeps_its_damaged_snapshot_and_stops() {
    let mut cluster = with_short_logs(1).await;
    let id = NodeId(1);
    lose_state(&mut cluster, id);
    let file = newest_snapshot(&cluster, id);
    let mut bytes = std::fs::read(&file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&file, &bytes).unwrap();
    cluster.start(&[1]).await;
    let reason = cluster.stopped(id).await;
    assert!(reason.contains("keep the data directory"), "{reason}");
    assert!(std::fs::read(&file).unwrap() == bytes);
}

#[tokio::test]
#[ignore = "ci tier"]
async fn a_node_that_waits_for_a_state_stops_if_it_was_removed() {
    let mut cluster = with_short_logs(3).await;
    let lost = NodeId(2);
    lose_state(&mut cluster, lost);
    lose_snapshots(&cluster, lost);
    cluster.election_timeout_ticks = 100;
    cluster.start(&[1, 3]).await;
    cluster.propose("one more").await;
    let leader = cluster.leader().await;
    let removed = cluster.node(leader).change_membership(vec![Change::Remove(lost)]);
    within("its removal", removed).await.unwrap();
    cluster.start(&[lost.0]).await;
    assert_eq!(cluster.stopped(lost).await, StopReason::Removed.to_string());
}

// The received state has a later term and index than anything in the node's log.
#[tokio::test]
#[ignore = "ci tier"]
async fn a_fetched_state_newer_than_the_log_survives_a_restart() {
    let mut cluster = with_short_logs(3).await;
    let lost = NodeId(2);
    lose_state(&mut cluster, lost);
    lose_snapshots(&cluster, lost);
    cluster.start(&[1, 3]).await;
    for n in 1..=ITEMS {
        cluster.propose(&format!("{n}{}", "y".repeat(4_000))).await;
    }
    cluster.start(&[lost.0]).await;
    cluster.converge().await;
    cluster.stop(lost).await;
    cluster.start(&[lost.0]).await;
    cluster.reads(lost, 2 * ITEMS).await;
}

/// Damages the entry `item 10`, in the node's newest log segment.
fn damage_log(cluster: &Cluster, id: NodeId) {
    let dir = cluster.dir.path().join(id.to_string()).join("logs");
    let files = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let newest = files.filter(|path| path.extension().is_some_and(|e| e == "wal")).max().unwrap();
    let mut bytes = std::fs::read(&newest).unwrap();
    let at = bytes.windows(7).position(|part| part == b"item 10").unwrap();
    bytes[at] ^= 1;
    std::fs::write(newest, bytes).unwrap();
}

/// Keeps the applied state in memory, so that only the log contains it on disk.
fn without_checkpoints(options: &mut NodeOptions) {
    (options.checkpoint_bytes, options.snapshot_log_bytes) = (u64::MAX, u64::MAX);
}

// Whether other members can send the lost entries again depends on the current members, not on those that formed the
// cluster.
#[tokio::test]
async fn the_last_member_does_not_drop_entries_after_damage() {
    let mut cluster = Cluster::new(3);
    // Long enough to keep the leader on a busy machine, as in some tests below.
    cluster.election_timeout_ticks = 100;
    cluster.start(&[1, 2, 3]).await;
    cluster.propose("an item").await;
    let leader = cluster.leader().await;
    let others: Vec<NodeId> = (1..=3).map(NodeId).filter(|id| *id != leader).collect();
    let removals = others.iter().map(|id| Change::Remove(*id)).collect();
    within("the removals", cluster.node(leader).change_membership(removals)).await.unwrap();
    for id in others {
        cluster.stopped(id).await;
    }
    cluster.stop(leader).await;
    cluster.start_with(&[leader.0], without_checkpoints).await;
    for n in 1..=20 {
        cluster.propose(&format!("item {n}")).await;
    }
    cluster.stop_unsaved(leader).await;
    damage_log(&cluster, leader);
    let start = within("the start", cluster.begin(leader, |_| {})).await.unwrap();
    assert!(matches!(start, Err(StartError::Wal(WalError::Corrupt { .. }))), "{:?}", start.err());
}

// The entries after the damage say who the members are.
#[tokio::test]
async fn the_last_member_knows_that_it_is_alone_from_entries_after_the_damage() {
    let mut cluster = Cluster::new(3);
    cluster.election_timeout_ticks = 100;
    cluster.start_with(&[1, 2, 3], without_checkpoints).await;
    for n in 1..=60 {
        cluster.propose(&format!("item {n}")).await;
    }
    let last = cluster.leader().await;
    let others: Vec<NodeId> = (1..=3).map(NodeId).filter(|id| *id != last).collect();
    let removals = others.iter().map(|id| Change::Remove(*id)).collect();
    within("the removals", cluster.node(last).change_membership(removals)).await.unwrap();
    for id in others {
        cluster.stopped(id).await;
    }
    cluster.propose("one more").await;
    cluster.stop_unsaved(last).await;
    damage_log(&cluster, last);
    let start = within("the start", cluster.begin(last, |_| {})).await.unwrap();
    assert!(matches!(start, Err(StartError::Wal(WalError::Corrupt { .. }))), "{:?}", start.err());
}

#[tokio::test]
async fn a_cluster_that_has_grown_repairs_the_log_of_its_first_member() {
    let mut cluster = Cluster::new(1);
    // The first member must stay the leader on a busy machine.
    cluster.election_timeout_ticks = 100;
    cluster.start_with(&[1], without_checkpoints).await;
    let first = NodeId(1);
    for _ in 0..2 {
        let new = add(&mut cluster, true).await;
        cluster.configuration(new, |now| now.voters.contains(&new) && !now.is_joint()).await;
    }
    for n in 1..=60 {
        cluster.propose(&format!("item {n}")).await;
    }
    cluster.converge().await;
    cluster.stop_unsaved(first).await;
    damage_log(&cluster, first);
    cluster.start_with(&[1], without_checkpoints).await;
    cluster.reads(first, 60).await;
}

// A learner may have the entries, but cannot be elected.
#[tokio::test]
async fn the_only_voter_does_not_drop_entries_after_damage() {
    let mut cluster = Cluster::new(1);
    cluster.start_with(&[1], without_checkpoints).await;
    let (voter, id) = (cluster.leader().await, cluster.another());
    let learner = Change::AddLearner { id, member: cluster.members[&id].clone(), joining: false };
    within("the addition", cluster.node(voter).change_membership(vec![learner])).await.unwrap();
    for n in 1..=20 {
        cluster.propose(&format!("item {n}")).await;
    }
    cluster.stop_unsaved(voter).await;
    damage_log(&cluster, voter);
    let start = within("the start", cluster.begin(voter, |_| {})).await.unwrap();
    assert!(matches!(start, Err(StartError::Wal(WalError::Corrupt { .. }))), "{:?}", start.err());
}

// The log may contain acknowledged entries that the others lack. Only the state comes from another member.
#[tokio::test]
#[ignore = "ci tier"]
async fn the_log_after_a_fetched_state_is_kept() {
    let mut cluster = with_short_logs(3).await;
    let (lost, helper) = (NodeId(1), NodeId(2));
    // Only these two nodes commit more entries.
    cluster.start(&[1, 2]).await;
    for n in ITEMS + 1..=ITEMS + 20 {
        assert_eq!(cluster.propose(&format!("item {n}")).await, n);
    }
    cluster.converge().await;
    let last = cluster.node(lost).status().await.unwrap().core.last;
    assert!(last > LogId::ZERO);
    cluster.stop(lost).await;
    cluster.stop(helper).await;
    lose_state(&mut cluster, lost);
    lose_snapshots(&cluster, lost);
    // n3 never received the last 20 items, so n1 is the only running node that has them.
    let starting: Vec<_> = [1, 3].map(|id| (NodeId(id), cluster.begin(NodeId(id), |_| {}))).into();
    for (id, started) in starting {
        cluster.nodes.insert(id, within("the start", started).await.unwrap().unwrap());
    }
    assert_eq!(cluster.propose("one more").await, ITEMS + 21, "all acknowledged items are there");
    cluster.reads(NodeId(3), ITEMS + 21).await;
}

#[tokio::test]
async fn a_single_node_without_its_state_does_not_start() {
    let mut cluster = with_short_logs(1).await;
    lose_state(&mut cluster, NodeId(1));
    lose_snapshots(&cluster, NodeId(1));
    let started = cluster.begin(NodeId(1), |_| {});
    match within("the start", started).await.unwrap() {
        Err(error @ StartError::StoreBehindLog { .. }) => {
            assert!(error.to_string().contains("no snapshot fills the gap"), "{error}");
        }
        Err(other) => panic!("{other}"),
        Ok(_) => panic!("it started without its state"),
    }
}

#[tokio::test]
#[ignore = "ci tier"]
async fn an_intact_snapshot_replaces_a_damaged_segment_if_the_state_is_lost() {
    for is_intact in [true, false] {
        let (mut cluster, id) = (Cluster::new(1), NodeId(1));
        cluster.start_with(&[1], |options| options.keep_log_bytes = 1 << 30).await;
        for n in 1..=ITEMS {
            cluster.propose(&format!("{n}{}", "x".repeat(4_000))).await;
        }
        let is_far = |status: &NodeStatus| status.snapshot.is_some_and(|(last, _)| last.index.0 > 30);
        cluster.status(id, "it has a snapshot", is_far).await;
        cluster.stop(id).await;
        lose_state(&mut cluster, id);
        let logs = snapshots(&cluster, id).with_file_name("logs");
        let snapshot = (!is_intact).then(|| newest_snapshot(&cluster, id));
        for path in snapshot.into_iter().chain([logs.join("0000000000000001.wal")]) {
            let mut bytes = std::fs::read(&path).unwrap();
            bytes[20_000] ^= 1;
            std::fs::write(path, bytes).unwrap();
        }
        if !is_intact {
            let start = within("the start", cluster.begin(id, |_| {})).await.unwrap();
            assert!(matches!(start, Err(StartError::Wal(WalError::Corrupt { .. }))), "{:?}", start.err());
            continue;
        }
        cluster.start(&[1]).await;
        assert_eq!(cluster.propose("one more").await, ITEMS + 1);
        let is_cut = |file: std::io::Result<std::fs::DirEntry>| {
            file.unwrap().path().extension() == Some("cut".as_ref())
        };
        within("the removal of the damaged segment", async {
            while std::fs::read_dir(&logs).unwrap().any(is_cut) {
                super::harness::pause().await;
            }
        })
        .await;
    }
}

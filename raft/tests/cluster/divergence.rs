//! Nodes whose state differs from that of the others.

use std::sync::atomic::Ordering;

use raft::core::{Index, NodeId};

use crate::cluster::harness::{Cluster, ROUNDS, pause};

/// The index of the last committed entry.
async fn index_of_last(cluster: &Cluster) -> Index {
    let leader = cluster.leader().await;
    cluster.node(leader).status().await.unwrap().core.commit
}

/// Lets one node of three apply a wrong 10th item, and waits until it stops. Returns that node.
async fn diverge(cluster: &mut Cluster, who_leads: bool) -> NodeId {
    // Long enough to keep the leader on a busy machine.
    cluster.election_timeout_ticks = 100;
    cluster.start(&[1, 2, 3]).await;
    for n in 1..=9 {
        cluster.propose(&format!("item {n}")).await;
    }
    let wrong = if who_leads { cluster.leader().await } else { cluster.follower().await };
    cluster.stores[&wrong].wrong_item_at.store(10, Ordering::SeqCst);
    let first = index_of_last(cluster).await.next();
    cluster.propose("item 10").await;
    for n in 11..=20 {
        let item = format!("item {n}");
        if who_leads {
            // The node may stop before it has answered them all.
            let _ = cluster.node(wrong).propose(item.into()).await;
        } else {
            cluster.propose(&item).await;
        }
    }
    let reason = cluster.stopped(wrong).await;
    cluster.stores[&wrong].wrong_item_at.store(0, Ordering::SeqCst);
    assert!(reason.contains(&format!("first at entry {first};")), "{reason}");
    assert_eq!(cluster.stores[&wrong].condemned.lock().unwrap().len(), 1);
    wrong
}

/// Waits until the leader's comparison shows that all three have the same state.
async fn agree(cluster: &Cluster) {
    let target = index_of_last(cluster).await;
    for round in 0.. {
        let leader = cluster.leader().await;
        let status = cluster.node(leader).status().await.unwrap();
        if status.agreed >= target {
            break;
        }
        assert!(round < ROUNDS, "the states never agree: {status:?}");
        pause().await;
    }
}

#[tokio::test]
async fn a_follower_that_applies_differently_stops_and_is_rebuilt() {
    let mut cluster = Cluster::new(3);
    let wrong = diverge(&mut cluster, false).await;
    cluster.propose("without it").await;
    cluster.start(&[wrong.0]).await;
    cluster.converge().await;
    agree(&cluster).await;
    cluster.reads(wrong, 21).await;
}

#[tokio::test]
async fn a_leader_that_applies_differently_stops_too() {
    let mut cluster = Cluster::new(3);
    let wrong = diverge(&mut cluster, true).await;
    cluster.propose("without it").await;
    cluster.start(&[wrong.0]).await;
    cluster.converge().await;
    agree(&cluster).await;
}

#[tokio::test]
async fn two_nodes_that_differ_report_it_and_keep_running() {
    let mut cluster = Cluster::new(2);
    cluster.election_timeout_ticks = 100;
    cluster.start(&[1, 2]).await;
    cluster.propose("item 1").await;
    let wrong = cluster.follower().await;
    cluster.stores[&wrong].wrong_item_at.store(2, Ordering::SeqCst);
    let first = index_of_last(&cluster).await.next();
    cluster.propose("item 2").await;
    let leader = cluster.leader().await;
    for round in 0.. {
        let status = cluster.node(leader).status().await.unwrap();
        if status.diverged == Some(first) {
            break;
        }
        assert!(round < ROUNDS, "{status:?}");
        pause().await;
    }
    assert_eq!(cluster.propose("item 3").await, 3);
    assert!(cluster.stores.values().all(|store| store.condemned.lock().unwrap().is_empty()));
}

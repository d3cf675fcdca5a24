//! Leadership transfers, graceful stops, and elections without waiting for a timeout.
//!
//! Most of these tests use an election timeout that is longer than any test. So an election can only happen by the rule
//! under test, and no time needs to be measured.

use std::sync::atomic::Ordering;
use std::time::Duration;

use raft::clock::{Clock, RealClock};
use raft::core::{Change, Lease, NodeId, Reason, RequestError};
use raft::node::NodeStatus;

use crate::cluster::harness::{Cluster, NEVER, ROUNDS, leads, pause, within};

/// Starts a cluster in which no election timeout passes.
async fn without_timeouts(size: u64) -> Cluster {
    let mut cluster = Cluster::new(size);
    cluster.election_timeout_ticks = NEVER;
    let ids: Vec<u64> = (1..=size).collect();
    cluster.start(&ids).await;
    cluster
}

#[tokio::test]
async fn a_cold_start_does_not_wait_for_an_election_timeout() {
    let mut cluster = without_timeouts(3).await;
    assert_eq!(cluster.propose("a").await, 1);
    // Otherwise a node whose log is behind could start an election first, and lose it.
    cluster.converge().await;
    for id in 1..=3 {
        cluster.kill(NodeId(id));
    }
    cluster.start(&[1, 2, 3]).await;
    assert_eq!(cluster.propose("b").await, 2);
}

#[tokio::test]
async fn the_loss_of_the_connection_to_the_leader_is_noticed_at_once() {
    let mut cluster = without_timeouts(3).await;
    // As a follower, node 1 would ask for votes without a delay, perhaps before the third node has noticed the loss.
    let leader = NodeId(1);
    let elected = cluster.leader().await;
    if elected != leader {
        within("the transfer", cluster.node(elected).transfer_leadership(Some(leader))).await.unwrap();
    }
    assert_eq!(cluster.propose("a").await, 1);
    cluster.converge().await;
    cluster.kill(leader);
    assert_eq!(cluster.propose("b").await, 2);
}

#[tokio::test]
async fn the_leadership_is_transferred_to_the_requested_node() {
    let cluster = without_timeouts(3).await;
    let (leader, to) = (cluster.leader().await, cluster.follower().await);
    let term = cluster.term(leader);
    assert_eq!(within("the transfer", cluster.node(leader).transfer_leadership(Some(to))).await, Ok(to));
    assert_eq!(cluster.leader().await, to);
    assert_eq!(cluster.term(to), term + 1, "one election");
    assert_eq!(cluster.propose("after").await, 1);

    let not_leader = cluster.node(leader).transfer_leadership(None).await;
    assert_eq!(not_leader, Err(RequestError::NotDone(Reason::NotLeader { leader: Some(to) })));
    let itself = cluster.node(to).transfer_leadership(Some(to)).await;
    assert_eq!(itself, Err(RequestError::NotDone(Reason::AlreadyLeader(to))));
    let to_nobody = cluster.node(to).transfer_leadership(Some(NodeId(9))).await;
    assert_eq!(to_nobody, Err(RequestError::NotDone(Reason::NotVoter(NodeId(9)))));
}

#[tokio::test]
async fn a_transfer_to_a_dead_node_fails_and_the_old_leader_continues() {
    let mut cluster = Cluster::new(3);
    // Long enough to keep the other follower on a busy machine.
    cluster.election_timeout_ticks = 150;
    cluster.start(&[1, 2, 3]).await;
    let (leader, dead) = (cluster.leader().await, cluster.follower().await);
    cluster.kill(dead);
    // Once it has missed an entry, it is not asked to take over.
    assert_eq!(cluster.propose("before").await, 1);
    let failed = cluster.node(leader).transfer_leadership(Some(dead)).await;
    assert_eq!(failed, Err(RequestError::NotDone(Reason::TransferFailed { to: dead })));
    assert_eq!(cluster.node(leader).status().await.unwrap().transferring_to, None);
    assert_eq!(cluster.propose("after").await, 2);
    assert!(leads(cluster.node(leader)), "the old leader continues");
}

#[tokio::test]
async fn a_stopping_leader_transfers_its_leadership_and_answers_all_requests() {
    let mut cluster = without_timeouts(3).await;
    let leader = cluster.leader().await;
    let term = cluster.term(leader);
    let node = cluster.node(leader).clone();
    // The next leader is elected long before this node has applied all proposals.
    cluster.stores[&leader].apply_ms.store(200, Ordering::SeqCst);
    let answers: Vec<_> =
        (0..100).map(|_| node.propose_start("x".into(), raft::core::Growth::Grows).unwrap()).collect();
    cluster.stop(leader).await;
    for answer in answers {
        assert!(answer.await.unwrap().is_ok(), "no outcome is unknown after a graceful stop");
    }
    let next = cluster.leader().await;
    assert_eq!(cluster.term(next), term + 1, "one election");
    assert_eq!(cluster.propose("after").await, 101);
}

#[tokio::test]
async fn a_read_on_any_member_sees_all_acknowledged_writes() {
    let cluster = without_timeouts(3).await;
    for n in 1..=20 {
        cluster.propose(&format!("item {n}")).await;
        for id in cluster.nodes.keys() {
            cluster.reads(*id, n).await;
        }
    }
}

#[tokio::test]
async fn a_follower_names_the_leader_or_says_that_there_is_none() {
    let mut cluster = Cluster::new(3);
    cluster.election_timeout_ticks = 150;
    cluster.start(&[1, 2, 3]).await;
    let (leader, follower) = (cluster.leader().await, cluster.follower().await);
    // The follower may have voted for the leader without having heard from it yet.
    let refused = |leader| Err(RequestError::NotDone(Reason::NotLeader { leader }));
    for round in 0.. {
        let answer = cluster.node(follower).change_membership(Vec::new()).await;
        if answer == refused(Some(leader)) {
            break;
        }
        assert_eq!(answer, refused(None));
        assert!(round < ROUNDS, "it never hears from the leader");
        pause().await;
    }
    for id in 1..=3 {
        if NodeId(id) != follower {
            cluster.kill(NodeId(id));
        }
    }
    for round in 0.. {
        let read = within("a read", cluster.node(follower).read_index()).await;
        if read == Err(Reason::NotLeader { leader: None }) {
            break;
        }
        assert!(matches!(read, Err(Reason::LeadershipLost | Reason::NotLeader { .. })), "{read:?}");
        assert!(round < ROUNDS, "it keeps asking a dead leader");
        pause().await;
    }
}

/// Starts a cluster whose leader has a lease. Ticks are so rare that the tested event falls between two of them.
async fn leased(lease: Lease) -> (Cluster, NodeId) {
    let mut cluster = Cluster::new(3);
    cluster.tick = Duration::from_millis(200);
    cluster.start(&[1, 2, 3]).await;
    let leader = cluster.leader().await;
    let changed = cluster.node(leader).change_membership(vec![Change::SetLease(Some(lease))]).await;
    assert_eq!(changed.unwrap().lease, Some(lease));
    for round in 0.. {
        if cluster.node(leader).status().await.unwrap().core.has_lease {
            break;
        }
        assert!(round < ROUNDS, "the leader never gets a lease");
        pause().await;
    }
    (cluster, leader)
}

#[tokio::test]
async fn a_lease_is_checked_when_the_read_arrives_not_at_the_last_tick() {
    let (mut cluster, leader) = leased(Lease { duration_ms: 60_000, drift_ppm: 1000 }).await;
    for id in (1..=3).map(NodeId).filter(|id| *id != leader) {
        cluster.kill(id);
    }
    let node = cluster.node(leader).clone();
    assert!(node.read_index().await.is_ok(), "no other node answers, but the lease holds");
    cluster.clock.jump(Duration::from_secs(3600));
    let read = node.read_index().await;
    assert_eq!(read, Err(Reason::LeadershipLost), "an hour later, another node may lead");
}

#[tokio::test]
async fn a_promise_counts_from_the_request_not_from_the_last_tick() {
    let (mut cluster, leader) = leased(Lease { duration_ms: 60_000, drift_ppm: 1000 }).await;
    let term = cluster.term(leader);
    // All nodes share this clock. The read asks for new promises at once.
    cluster.clock.jump(Duration::from_secs(3600));
    assert!(cluster.node(leader).read_index().await.is_ok());
    cluster.kill(leader);
    // Wait longer than any election timeout, but not as long as the promise.
    let begun = RealClock.now();
    while RealClock.now().since(begun) < 25 * cluster.tick {
        pause().await;
    }
    for (id, node) in &cluster.nodes {
        assert_eq!(node.leadership().borrow().term.0, term, "{id} keeps its promise");
    }
}

#[tokio::test]
#[ignore = "ci tier"]
async fn a_blocked_state_machine_does_not_fill_the_memory() {
    let mut cluster = Cluster::new(3);
    cluster.start(&[1, 2, 3]).await;
    cluster.propose("first").await;
    let slow = cluster.follower().await;
    cluster.stores[&slow].apply_ms.store(u64::MAX, Ordering::SeqCst);
    let item = "x".repeat(250 << 10);
    for _ in 0..40 {
        cluster.propose(&item).await;
    }
    let is_behind = |status: &NodeStatus| status.core.commit.0 > status.core.applied.0 + 20;
    let status = cluster.status(slow, "its state machine is far behind", is_behind).await.core;
    assert!(status.log_bytes <= 5 << 20, "{status:?}");
    cluster.stores[&slow].apply_ms.store(0, Ordering::SeqCst);
    cluster.converge().await;
}

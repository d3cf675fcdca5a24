//! Membership changes with whole nodes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft::clock::{self, RealClock};
use raft::core::{Change, Lease, Member, NodeId, Reason, RequestError};
use raft::disk::RealDisk;
use raft::node::StopReason;
use testkit::faulty_disk::FaultyDisk;

use crate::cluster::harness::{Cluster, Handle, NEVER, ROUNDS, pause, within};

async fn running(size: u64) -> Cluster {
    let mut cluster = Cluster::new(size);
    // Removed members have this long to learn of their removal, on a busy machine too.
    cluster.election_timeout_ticks = 100;
    let ids: Vec<u64> = (1..=size).collect();
    cluster.start(&ids).await;
    cluster
}

/// Asks the current leader until the change is made. Repeats the request after temporary refusals.
async fn change(cluster: &Cluster, changes: &[Change]) -> raft::core::Configuration {
    for _ in 0..ROUNDS {
        let leader = cluster.leader().await;
        let change = cluster.node(leader).change_membership(changes.to_vec());
        match within("the change", change).await {
            Ok(configuration) => return configuration,
            Err(RequestError::NotDone(
                Reason::NotLeader { .. } | Reason::NotEstablished | Reason::ChangeInProgress,
            )) => pause().await,
            Err(error) => panic!("{error}"),
        }
    }
    panic!("no leader makes {changes:?}");
}

/// Starts a node that joins, and adds it as a learner.
pub(crate) async fn add(cluster: &mut Cluster, joining: bool) -> NodeId {
    let id = cluster.another();
    let started = cluster.begin(id, |options| options.join = true);
    let address = cluster.members[&id].address.clone();
    let leader: Handle = cluster.node(cluster.leader().await).clone();
    for round in 0.. {
        let context = Bytes::from_static(b"its context");
        match within("the addition", leader.add_member(id, address.clone(), context, joining)).await {
            Ok(configuration) => {
                let member = &configuration.nodes[&id];
                assert!(
                    configuration.learners.contains(&id),
                    "a new member is a learner first: {configuration:?}"
                );
                assert_eq!((&member.address, &member.context[..]), (&address, &b"its context"[..]));
                assert_ne!(member.incarnation, 0, "its incarnation is known");
                break;
            }
            // The node may not listen yet.
            Err(RequestError::NotDone(Reason::NotReady { .. })) if round < ROUNDS => pause().await,
            Err(error) => panic!("{error}"),
        }
    }
    let node = within("the start of a new node", started).await.unwrap().unwrap();
    cluster.nodes.insert(id, node);
    id
}

#[tokio::test]
async fn a_joining_node_catches_up_and_becomes_a_voter() {
    let mut cluster = running(3).await;
    for n in 1..=100 {
        cluster.propose(&format!("an item that takes some space in the log, number {n}")).await;
    }
    let new = add(&mut cluster, true).await;
    let configuration = cluster.configuration(new, |now| now.voters.contains(&new)).await;
    assert_eq!(configuration.voters, [1, 2, 3, 4].map(NodeId).into());
    assert!(!configuration.is_joint() && configuration.learners.is_empty());
    // Three of four voters are a quorum. With one stopped, the new one is needed.
    let (leader, stopped) = (cluster.leader().await, cluster.follower().await);
    assert_ne!(stopped, new, "the follower with the lowest id");
    cluster.stop(stopped).await;
    assert_eq!(cluster.propose("with the new one").await, 101);
    cluster.reads(new, 101).await;
    // After a restart, the new node knows by itself that it is a member.
    cluster.stop(new).await;
    cluster.start(&[new.0]).await;
    assert_eq!(cluster.propose("again").await, 102, "{leader} and two others");
}

#[tokio::test]
async fn nobody_joins_the_only_voter_before_it_has_stored_the_addition() {
    let mut cluster = Cluster::new(1);
    let disk = FaultyDisk::default();
    cluster.disk = Arc::new(disk.clone());
    cluster.start(&[1]).await;
    cluster.propose("a").await;
    cluster.disk = Arc::new(RealDisk);
    let id = cluster.another();
    let mut started = cluster.begin(id, |options| options.join = true);
    let address = cluster.members[&id].address.clone();
    let leader = cluster.node(NodeId(1)).clone();

    disk.stall(true);
    tokio::spawn(async move {
        // The node may not listen yet.
        while leader.add_member(id, address.clone(), Bytes::new(), false).await.is_err() {
            pause().await;
        }
    });
    let mut membership = cluster.node(NodeId(1)).membership();
    drop(within("the entry", membership.wait_for(|now| now.configuration.contains(id))).await);
    let early = clock::timeout(&RealClock, Duration::from_millis(1_500), &mut started).await;
    disk.stall(false);
    assert!(early.is_err(), "it has joined");
    within("the start of the new node", started).await.unwrap().unwrap();
}

#[tokio::test]
async fn a_learner_reads_but_does_not_vote() {
    let mut cluster = running(3).await;
    let learner = add(&mut cluster, false).await;
    assert_eq!(cluster.propose("a").await, 1);
    cluster.reads(learner, 1).await;
    let configuration = cluster.configuration(learner, |now| now.learners.contains(&learner)).await;
    assert_eq!(configuration.voters, [1, 2, 3].map(NodeId).into());
}

#[tokio::test]
async fn a_removed_leader_transfers_its_leadership_and_stops() {
    let mut cluster = running(3).await;
    cluster.propose("a").await;
    let leader = cluster.leader().await;
    let node = cluster.node(leader).clone();
    let configuration = change(&cluster, &[Change::Remove(leader)]).await;
    assert!(!configuration.contains(leader) && configuration.removed.contains(&leader));
    assert!(!configuration.is_joint());
    assert_eq!(*within("its stop", node.stopped()).await, StopReason::Removed);
    cluster.kill(leader);
    assert_eq!(cluster.propose("b").await, 2, "the others continue");
    // If it is started again, the others tell it that it was removed, and it stops.
    let started = cluster.begin(leader, |_| {});
    let again = within("its start", started).await.unwrap().unwrap();
    assert_eq!(*within("its stop", again.stopped()).await, StopReason::Removed);
    assert_eq!(cluster.propose("c").await, 3);
}

#[tokio::test]
async fn the_successor_of_a_removed_leader_does_not_wait_for_an_election_timeout() {
    let mut cluster = Cluster::new(3);
    cluster.election_timeout_ticks = NEVER;
    cluster.start(&[1, 2, 3]).await;
    let leader = cluster.leader().await;
    let term = cluster.term(leader);
    change(&cluster, &[Change::Remove(leader)]).await;
    let removed = cluster.nodes.remove(&leader).unwrap();
    assert_eq!(cluster.propose("b").await, 1);
    assert_eq!(cluster.term(cluster.leader().await), term + 1, "one election");
    for _ in 0..20 {
        pause().await;
    }
    assert!(removed.status().await.is_some(), "it keeps running for an election timeout");
}

#[tokio::test]
async fn one_change_replaces_a_member() {
    let mut cluster = running(3).await;
    for n in 1..=20 {
        cluster.propose(&format!("item {n}")).await;
    }
    let new = add(&mut cluster, false).await;
    let old = cluster.follower().await;
    let configuration = change(&cluster, &[Change::Promote(new), Change::Remove(old)]).await;
    assert_eq!(configuration.voters.len(), 3);
    assert!(configuration.voters.contains(&new) && !configuration.contains(old));
    assert_eq!(*within("its stop", cluster.node(old).stopped()).await, StopReason::Removed);
    cluster.kill(old);
    assert_eq!(cluster.propose("after").await, 21);
    // The removed member's id cannot be used again.
    let leader = cluster.leader().await;
    let again = Change::AddVoter { id: old, member: Member::at("127.0.0.1:1") };
    let refused = cluster.node(leader).change_membership(vec![again]).await;
    assert_eq!(refused, Err(RequestError::NotDone(Reason::IdUsed(old))));
}

#[tokio::test]
async fn a_node_that_is_unreachable_or_not_joining_is_not_added() {
    let mut cluster = running(3).await;
    let leader = cluster.node(cluster.leader().await).clone();
    let absent = cluster.another();
    let address = cluster.members[&absent].address.clone();
    let refused = leader.add_member(absent, address, Bytes::new(), true).await;
    assert!(
        matches!(refused, Err(RequestError::NotDone(Reason::NotReady { id, .. })) if id == absent),
        "{refused:?}"
    );
    let follower = cluster.follower().await;
    let taken = cluster.members[&follower].address.clone();
    let refused = leader.add_member(absent, taken, Bytes::new(), true).await;
    assert!(
        matches!(refused, Err(RequestError::NotDone(Reason::NotReady { .. }))),
        "another node has this address: {refused:?}"
    );
    // One node waits for others to form a cluster, and one has formed its own.
    let forming = cluster.another();
    drop(cluster.begin(forming, |options| options.members.retain(|id, _| *id == absent || *id == forming)));
    let alone = cluster.another();
    let started = cluster.begin(alone, |options| options.members.retain(|id, _| *id == alone));
    started.await.unwrap().unwrap();
    for (id, what) in [(forming, "not waiting to be added"), (alone, "another cluster")] {
        for round in 0.. {
            let address = cluster.members[&id].address.clone();
            match leader.add_member(id, address, Bytes::new(), true).await {
                Err(RequestError::NotDone(Reason::NotReady { reason, .. })) if reason.contains(what) => break,
                // The node may not listen yet.
                Err(RequestError::NotDone(Reason::NotReady { .. })) if round < ROUNDS => pause().await,
                other => panic!("{id}: {other:?}"),
            }
        }
    }
    assert_eq!(leader.status().await.unwrap().configuration.members(), [1, 2, 3].map(NodeId).into());
}

#[tokio::test]
async fn a_wiped_disk_is_refused_under_its_old_id() {
    let mut cluster = running(3).await;
    cluster.propose("a").await;
    let wiped = cluster.follower().await;
    cluster.stop(wiped).await;
    std::fs::remove_dir_all(cluster.dir.path().join(wiped.to_string())).unwrap();
    cluster.stores.insert(wiped, Default::default());
    let error = cluster.begin(wiped, |_| {}).await.unwrap().map(drop).unwrap_err();
    assert!(error.to_string().contains("remove"), "the error says how to add the node again: {error}");
    assert_eq!(cluster.propose("b").await, 2);
}

/// If it got the cluster's record, nobody would know its disk, and a wiped one could return under its id.
#[tokio::test]
async fn a_node_that_was_added_before_it_ran_must_join() {
    let mut cluster = running(3).await;
    let new = cluster.another();
    let member = Member::at(cluster.members[&new].address.clone());
    change(&cluster, &[Change::AddLearner { id: new, member, joining: true }]).await;
    let error = within("the start", cluster.begin(new, |_| {})).await.unwrap().map(drop).unwrap_err();
    assert!(error.to_string().contains("start it so that it joins the cluster"), "{error}");
}

#[tokio::test]
async fn a_lease_is_set_like_any_other_change() {
    let cluster = running(3).await;
    let lease = Lease { duration_ms: 50, drift_ppm: 1000 };
    let configuration = change(&cluster, &[Change::SetLease(Some(lease))]).await;
    assert_eq!(configuration.lease, Some(lease));
    let leader = cluster.leader().await;
    let nothing = cluster.node(leader).change_membership(vec![Change::SetLease(Some(lease))]).await;
    assert_eq!(nothing, Err(RequestError::NotDone(Reason::NothingToChange)));
    for n in 1..=10 {
        cluster.propose(&format!("item {n}")).await;
        for id in cluster.nodes.keys() {
            cluster.reads(*id, n).await;
        }
    }
}

#[tokio::test]
async fn one_change_replaces_most_voters() {
    let mut cluster = running(3).await;
    for n in 1..=20 {
        cluster.propose(&format!("item {n}")).await;
    }
    // Node 1 stays, so it should lead: it then sends the log to the removed members until they know of their removal. A
    // removed leader would transfer its leadership, and its successor does not know which members were removed.
    let leader = cluster.leader().await;
    if leader != NodeId(1) {
        cluster.node(leader).transfer_leadership(Some(NodeId(1))).await.unwrap();
    }
    let new = [add(&mut cluster, false).await, add(&mut cluster, false).await];
    let mut changes = new.map(Change::Promote).to_vec();
    changes.extend([2, 3].map(|id| Change::Remove(NodeId(id))));
    let configuration = change(&cluster, &changes).await;
    assert_eq!(configuration.voters, [NodeId(1), new[0], new[1]].into());
    for id in [2, 3].map(NodeId) {
        assert_eq!(*within("its stop", cluster.node(id).stopped()).await, StopReason::Removed);
        cluster.kill(id);
    }
    assert_eq!(cluster.propose("with the new members").await, 21);
    for id in [NodeId(1), new[0], new[1]] {
        cluster.reads(id, 21).await;
    }
}

#[tokio::test]
async fn a_member_removed_together_with_the_leader_stops_too() {
    let mut cluster = running(3).await;
    cluster.propose("a").await;
    let leader = cluster.leader().await;
    let with_it = cluster.follower().await;
    let stays = [1, 2, 3].map(NodeId).into_iter().find(|id| ![leader, with_it].contains(id)).unwrap();
    // The new leader does not know that the other member was removed too.
    let configuration = change(&cluster, &[Change::Remove(leader), Change::Remove(with_it)]).await;
    assert_eq!(configuration.voters, [stays].into());
    for id in [leader, with_it] {
        assert_eq!(*within("its stop", cluster.node(id).stopped()).await, StopReason::Removed, "{id}");
        cluster.kill(id);
    }
    assert_eq!(cluster.propose("b").await, 2);
}

#[tokio::test]
async fn a_member_that_was_removed_while_down_is_told_and_disturbs_nobody() {
    let mut cluster = running(3).await;
    cluster.propose("a").await;
    let gone = cluster.follower().await;
    cluster.kill(gone);
    change(&cluster, &[Change::Remove(gone)]).await;
    let leader = cluster.leader().await;
    let term = cluster.term(leader);
    let supplies = async || {
        let peers = cluster.node(leader).status().await.unwrap().core.peers;
        peers.iter().any(|peer| peer.id == gone)
    };
    while supplies().await {
        pause().await;
    }
    // Its log does not contain its removal, neither now nor at a later start.
    for _ in 0..2 {
        let back = cluster.begin(gone, |options| options.core.election_timeout_ticks = 10);
        let back = within("the start", back).await.unwrap().unwrap();
        assert_eq!(*within("its stop", back.stopped()).await, StopReason::Removed);
        assert_eq!(back.leadership().borrow().leader, None);
        cluster.nodes.insert(gone, back);
        cluster.kill(gone);
    }
    assert_eq!(cluster.term(leader), term, "it started no election");
    assert_eq!(cluster.propose("b").await, 2);
}

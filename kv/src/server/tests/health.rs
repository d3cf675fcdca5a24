//! A voter that answers, but cannot store writes, is no spare.

use futures_util::future::join_all;
use raft::clock::{Clock, RealClock};
use raft::core::{Change, Configuration, Space};
use testkit::faulty_disk::FaultyDisk;

use super::*;
use crate::client::NewMember;
use crate::dry_run::Danger;
use crate::internal::cluster_health::{ClusterHealth, blank_reports};
use crate::internal::health::Obstacle;
use crate::internal::{change_check, full_silent_members, health_reports, own_health, replacement_obstacle};
use crate::wire::{NodeReport, PeerReport};

const THIRD: NodeId = NodeId(3);

fn api(node: &Node) -> Api {
    Api::new(&node.server.service)
}

/// Starts three members. `change` alters the third.
async fn start(dir: &Path, change: impl Fn(&mut NodeSetup, &mut Environment)) -> Vec<Node> {
    let net = net();
    let starting = (1..=3).map(|id| {
        let mut setup = setup(dir, id, 3);
        // Only members with a front end pass requests on to the leader.
        setup.server.front_end = Some(Arc::new(|_: Api| Arc::new(Page) as Arc<dyn FrontEnd>));
        let mut environment = environment(&net);
        if id == THIRD.0 {
            change(&mut setup, &mut environment);
        }
        Node::start(setup, environment)
    });
    let nodes: Vec<Node> = join_all(starting).await.into_iter().map(Result::unwrap).collect();
    formed(&nodes).await;
    nodes
}

/// Waits until the cluster says this about its voters, with the reports that `node` collects.
async fn until_cluster_says(node: &Node, expected: &str) {
    let deadline = RealClock.now() + Duration::from_secs(15);
    loop {
        let reports = health_reports(&api(node)).await;
        let said = match api(node).monitor().leader_status().await {
            Ok(leader) => ClusterHealth::of(Some(&leader), reports).tolerance_by(&leader).to_string(),
            Err(error) => error.to_string(),
        };
        if said.ends_with(expected) {
            return;
        }
        assert!(RealClock.now() < deadline, "the cluster says: {said}");
        clock::sleep(&RealClock, Duration::from_millis(20)).await;
    }
}

/// Starts three members, of which the third has a full disk and does not lead.
async fn start_with_full_follower(dir: &Path) -> Vec<Node> {
    until_third_is_full_follower(start(dir, |setup, _| setup.raft.space.low_bytes = u64::MAX / 2).await).await
}

async fn until_third_is_full_follower(nodes: Vec<Node>) -> Vec<Node> {
    // It is not healthy before its first measurement either, but for another reason.
    while !own_health(&api(&nodes[2])).has(Obstacle::ShortOfSpace) {
        assert!(own_health(&api(&nodes[2])).why_unhealthy().is_some());
        clock::sleep(&RealClock, Duration::from_millis(20)).await;
    }
    until_cluster_says(&nodes[0], "3 answer, 2 are healthy: none may fail").await;
    // A full leader hands over, and refuses changes meanwhile.
    while nodes.iter().any(|node| node.raft().leadership().borrow().leader.is_none_or(|id| id == THIRD)) {
        clock::sleep(&RealClock, Duration::from_millis(20)).await;
    }
    nodes
}

#[test]
fn a_member_is_not_healthy_before_it_has_measured_its_disk() {
    run(async {
        let dir = tempfile::tempdir().unwrap();
        let mut setup = setup(dir.path(), 1, 1);
        // It measures at its first tick.
        setup.raft.tick = Duration::from_secs(10);
        let node = Node::start(setup, environment(&net())).await.unwrap();
        assert!(own_health(&api(&node)).has(Obstacle::Unmeasured));
    });
}

#[test]
fn a_voter_with_a_stalled_disk_is_no_spare_until_it_continues() {
    run(async {
        let dir = tempfile::tempdir().unwrap();
        let disk = FaultyDisk::default();
        let nodes = start(dir.path(), |_, environment| environment.disk = Arc::new(disk.clone())).await;
        until_cluster_says(&nodes[0], "3 answer: 1 may fail").await;

        disk.stall(true);
        let client = api(&nodes[0]).client().clone();
        // If the third member leads, this write has no answer.
        let write = tokio::spawn(async move { client.put("k", "v").await });
        until_cluster_says(&nodes[0], "3 answer, 2 are healthy: none may fail").await;
        assert!(own_health(&api(&nodes[2])).has(Obstacle::DiskStalled));

        disk.stall(false);
        until_cluster_says(&nodes[0], "3 answer: 1 may fail").await;
        write.abort();
    });
}

#[test]
fn an_idle_voter_whose_disk_hangs_is_no_spare() {
    run(async {
        let dir = tempfile::tempdir().unwrap();
        let disk = FaultyDisk::default();
        let nodes = start(dir.path(), |setup, environment| {
            setup.raft.space.check_ticks = 1;
            environment.disk = Arc::new(disk.clone());
        })
        .await;
        until_cluster_says(&nodes[0], "3 answer: 1 may fail").await;
        disk.stall_probes(true);
        until_cluster_says(&nodes[0], "3 answer, 2 are healthy: none may fail").await;
        disk.stall_probes(false);
        until_cluster_says(&nodes[0], "3 answer: 1 may fail").await;
    });
}

#[test]
fn a_full_member_is_found_although_it_cannot_answer_a_new_leader() {
    run(async {
        let dir = tempfile::tempdir().unwrap();
        let disk = FaultyDisk::default();
        let nodes = start(dir.path(), |setup, environment| {
            setup.raft.space.low_bytes = u64::MAX / 2;
            environment.disk = Arc::new(disk.clone());
        });
        let nodes = until_third_is_full_follower(nodes.await).await;
        disk.stall(true);
        let api = api(&nodes[0]);
        api.cluster().transfer_leader(None).await.unwrap();
        let leader = api.monitor().leader_status().await.unwrap();
        let third = leader.peers.iter().find(|peer| peer.id == THIRD.0).unwrap();
        assert_eq!(third.space, Space::Ample, "the leader has not heard of it");

        // A busy machine may delay some answers.
        let mut found = Vec::new();
        for _ in 0..50 {
            found.extend(full_silent_members(&api, &leader).await);
        }
        disk.stall(false);
        found.dedup();
        assert_eq!(found, [THIRD]);
    });
}

#[test]
fn the_leadership_is_not_transferred_to_a_full_voter() {
    run(async {
        let dir = tempfile::tempdir().unwrap();
        let nodes = start_with_full_follower(dir.path()).await;
        let api = api(&nodes[0]);
        let refused = api.cluster().transfer_leader(Some(THIRD)).await.unwrap_err().to_string();
        assert!(refused.contains("member 3 cannot lead: it has too little disk space"), "{refused}");
        let leader = api.cluster().transfer_leader(None).await.unwrap();
        assert_ne!(leader, THIRD);

        // It is not chosen for lack of another one either.
        let mut nodes = nodes;
        nodes.remove(usize::from(leader == NodeId(1))).shutdown().await;
        until_cluster_says(&nodes[0], "2 answer, 1 is healthy: none may fail").await;
        let refused = self::api(&nodes[0]).cluster().transfer_leader(None).await.unwrap_err().to_string();
        assert!(refused.contains("member 3 cannot lead"), "{refused}");
    });
}

#[test]
fn beside_a_full_voter_only_that_one_can_be_removed() {
    run(async {
        let dir = tempfile::tempdir().unwrap();
        let nodes = start_with_full_follower(dir.path()).await;
        let api = api(&nodes[0]);
        let refused = api.cluster().change_members(vec![Change::Remove(NodeId(2))]).await;
        let danger = Danger::NoQuorumAfter { silent: [THIRD].into() };
        assert_eq!(refused, Err(MemberChangeError::Unhealthy(danger)));
        api.cluster().change_members(vec![Change::Remove(THIRD)]).await.unwrap();
    });
}

#[test]
fn a_member_that_gets_its_vote_by_itself_is_not_healthy_without_it() {
    run(async {
        let net = net();
        let dir = tempfile::tempdir().unwrap();
        let _voters = three(&net, dir.path()).await;
        let client = client(&net, &["client1", "client2", "client3"]);
        let mut fourth = setup(dir.path(), 4, 4);
        fourth.raft.join = true;
        // Its full disk keeps it from getting the vote.
        fourth.raft.space.low_bytes = u64::MAX / 2;
        let joining = tokio::spawn(Node::start(fourth, environment(&net)));
        let member =
            NewMember { id: NodeId(4), peer: "peer4".into(), client: "client4".into(), joining: true };
        let deadline = RealClock.now() + PATIENCE;
        while let Err(error) = client.add_member(member.clone(), None).await {
            assert!(RealClock.now() < deadline, "{error}");
            clock::sleep(&RealClock, Duration::from_millis(50)).await;
        }
        let fourth = joining.await.unwrap().unwrap();
        let mut membership = fourth.raft().membership();
        membership.wait_for(|it| it.configuration.joining.contains(&NodeId(4))).await.unwrap();

        let api = api(&fourth);
        assert_eq!(
            [api.monitor().health_obstacle(), replacement_obstacle(&api)],
            [Some("this member does not vote"); 2]
        );
    });
}

#[test]
fn a_member_with_an_unrecorded_move_is_not_healthy() {
    run(async {
        let dir = tempfile::tempdir().unwrap();
        let voters = three(&net(), dir.path()).await;
        let api = api(&voters[0]);
        assert_eq!(replacement_obstacle(&api), None);

        api.service.has_unrecorded_move.store(true, std::sync::atomic::Ordering::Relaxed);
        let why = replacement_obstacle(&api);
        assert!(why.is_some_and(|why| why.contains("has moved")), "{why:?}");
        assert_eq!(api.monitor().health_obstacle(), why);
    });
}

#[test]
fn a_learner_that_the_majority_needs_first_measures_its_disk() {
    let peer =
        PeerReport { id: 3, matched: 9, next: 10, silent_ticks: 0, space: Space::Ample, answers: true };
    let leader = NodeReport { id: 1, commit: 9, peers: vec![peer], ..NodeReport::default() };
    let members = Configuration { learners: [THIRD].into(), ..Configuration::of_voters([NodeId(1)]) };
    let replacement = [Change::Remove(NodeId(1)), Change::Promote(THIRD)];
    run(async {
        for (measured, is_refused) in [(Obstacle::ShortOfSpace, true), (Obstacle::NotVoter, false)] {
            // The first report is from before the log has arrived.
            let earlier = std::cell::RefCell::new([Obstacle::NotVoter, Obstacle::Unmeasured].into_iter());
            let observe = || {
                let mut reports = blank_reports(&leader);
                reports.insert(THIRD, earlier.borrow_mut().next().unwrap_or(measured).into());
                std::future::ready(Ok((leader.clone(), Some(reports))))
            };
            let checked = change_check::danger(&members, &replacement, &RealClock, async { Ok(()) }, observe);
            assert_eq!(checked.await.unwrap().is_some(), is_refused);
        }
    });
}

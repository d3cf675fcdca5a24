//! Adding and changing members.

use std::time::Duration;

use etcd::proto::etcdserverpb as pb;
use etcd::proto::etcdserverpb::cluster_client::ClusterClient;
use etcd::proto::etcdserverpb::kv_client::KvClient;
use etcd::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use raft::clock::{RealClock, sleep, timeout};
use tonic::Code;

use super::cluster::{Cluster, peer, run};

// Otherwise the cluster would wait for it forever.
#[test]
fn a_learner_that_has_not_started_is_not_promoted() {
    run(async {
        let cluster = Cluster::start(1).await;
        let mut members = ClusterClient::new(cluster.channel(1));
        let learner =
            pb::MemberAddRequest { peer_ur_ls: vec!["http://absent:1".to_owned()], is_learner: true };
        let added = members.member_add(learner).await.unwrap().into_inner();
        let promote = pb::MemberPromoteRequest { id: added.member.unwrap().id };
        let refused = members.member_promote(promote).await.unwrap_err();
        assert_eq!(refused.code(), Code::FailedPrecondition, "{refused}");
        assert!(refused.message().contains("in sync with leader"), "{refused}");
    });
}

// The change with its disk can be rolled back after the member has learnt about the cluster.
#[test]
fn a_member_that_has_the_record_of_the_cluster_is_completed() {
    run(async {
        let mut cluster = Cluster::start(1).await;
        let mut members = ClusterClient::new(cluster.channel(1));
        let add = pb::MemberAddRequest { peer_ur_ls: vec![format!("http://{}", peer(2))], is_learner: false };
        members.member_add(add).await.unwrap();
        cluster.start_with_record(2).await;
        let completed = async {
            loop {
                let listed =
                    members.member_list(pb::MemberListRequest::default()).await.unwrap().into_inner();
                if listed.members.iter().any(|member| member.client_ur_ls == ["http://client2"]) {
                    return;
                }
                sleep(&RealClock, Duration::from_millis(50)).await;
            }
        };
        timeout(&RealClock, Duration::from_secs(60), completed).await.expect("its address is still unknown");
    });
}

#[test]
fn the_address_of_a_member_that_has_not_started_can_be_corrected() {
    run(async {
        let cluster = Cluster::start(1).await;
        let mut members = ClusterClient::new(cluster.channel(1));
        let wrong = pb::MemberAddRequest { peer_ur_ls: vec!["http://wrong:1".to_owned()], is_learner: false };
        let id = members.member_add(wrong).await.unwrap().into_inner().member.unwrap().id;
        let right = pb::MemberUpdateRequest { id, peer_ur_ls: vec!["http://right:1".to_owned()] };
        let updated = members.member_update(right).await.unwrap().into_inner();
        let member = updated.members.iter().find(|member| member.id == id).unwrap();
        assert_eq!(member.peer_ur_ls, ["http://right:1"]);
        let other = pb::MemberAddRequest { peer_ur_ls: vec!["http://other:1".to_owned()], is_learner: true };
        members.member_add(other).await.unwrap();
        let taken = pb::MemberUpdateRequest { id, peer_ur_ls: vec!["http://other:1".to_owned()] };
        let refused = members.member_update(taken).await.unwrap_err();
        assert_eq!(refused.message(), "etcdserver: Peer URLs already exists");
    });
}

// It is often that of a load balancer, or `localhost`.
#[test]
fn members_can_have_the_same_address_for_clients() {
    run(async {
        let cluster = Cluster::start_at(3, |_| "balancer:2379".to_owned()).await;
        for id in 1..=3 {
            let put = pb::PutRequest { key: "k".into(), ..Default::default() };
            KvClient::new(cluster.channel(id)).put(put).await.unwrap();
        }
    });
}

#[test]
fn a_learner_cannot_lead() {
    run(async {
        let cluster = Cluster::start(1).await;
        let learner =
            pb::MemberAddRequest { peer_ur_ls: vec!["http://absent:1".to_owned()], is_learner: true };
        let added = ClusterClient::new(cluster.channel(1)).member_add(learner).await.unwrap().into_inner();
        let transfer = pb::MoveLeaderRequest { target_id: added.member.unwrap().id };
        let refused = MaintenanceClient::new(cluster.channel(1)).move_leader(transfer).await.unwrap_err();
        assert_eq!(refused.message(), "etcdserver: bad leader transferee");
    });
}

// 0.1.0 would take a URL for the name of a host.
#[test]
fn urls_are_recorded_only_from_cluster_version_3() {
    run(async {
        let cluster = Cluster::start_oldest().await;
        let add = async |urls: &[&str]| {
            let peer_ur_ls = urls.iter().map(|url| (*url).to_owned()).collect();
            ClusterClient::new(cluster.channel(1))
                .member_add(pb::MemberAddRequest { peer_ur_ls, is_learner: true })
                .await
        };
        for urls in [&["http://a:1", "http://b:1"][..], &["https://a:1"]] {
            let refused = add(urls).await.unwrap_err();
            assert!(refused.message().contains("needs cluster version 3"), "{refused}");
        }
        let added = add(&["http://a:1/"]).await.unwrap().into_inner();
        assert_eq!(added.member.unwrap().peer_ur_ls, ["http://a:1"]);
        let configuration = cluster.nodes[0].raft().membership().borrow().configuration.clone();
        assert_eq!(configuration.nodes.values().last().unwrap().address, "a:1");
    });
}

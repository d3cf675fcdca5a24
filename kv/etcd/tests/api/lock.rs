//! Locks and elections over gRPC.

use std::time::Duration;

use etcd::proto::etcdserverpb as pb;
use etcd::proto::etcdserverpb::kv_client::KvClient;
use etcd::proto::etcdserverpb::lease_client::LeaseClient;
use etcd::proto::v3electionpb::election_client::ElectionClient;
use etcd::proto::v3electionpb::{CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest};
use etcd::proto::v3lockpb::lock_client::LockClient;
use etcd::proto::v3lockpb::{LockRequest, UnlockRequest};
use futures_util::FutureExt;
use futures_util::future::{join, join_all};
use kv::server::Node;
use raft::clock::{self, RealClock};
use tonic::transport::Channel;

use super::cluster::{Cluster, run};

async fn lease(cluster: &Cluster, id: i64) -> i64 {
    let grant = pb::LeaseGrantRequest { ttl: 600, id };
    LeaseClient::new(cluster.channel(1)).lease_grant(grant).await.unwrap().into_inner().id
}

#[test]
fn a_lock_has_one_owner() {
    run(async {
        let cluster = Cluster::start(3).await;
        let (one, other) = (lease(&cluster, 0xa).await, lease(&cluster, 0xb).await);
        let mut client = LockClient::new(cluster.channel(1));
        let request = |lease| LockRequest { name: "l".into(), lease };
        let held = client.lock(request(one)).await.unwrap().into_inner();
        // The key is the one that etcd's client libraries use.
        assert_eq!(held.key, "l/a");
        // Its owner can repeat the request.
        assert_eq!(client.lock(request(one)).await.unwrap().into_inner().key, "l/a");
        let mut second = LockClient::new(cluster.channel(2));
        let mut waiting = Box::pin(second.lock(request(other)));
        for _ in 0..20 {
            client.lock(request(one)).await.unwrap();
            assert!(waiting.as_mut().now_or_never().is_none());
        }
        client.unlock(UnlockRequest { key: held.key }).await.unwrap();
        assert_eq!(waiting.await.unwrap().into_inner().key, "l/b");
        let negative = lease(&cluster, -0xa).await;
        assert_eq!(
            client.lock(LockRequest { name: "n".into(), lease: negative }).await.unwrap().into_inner().key,
            "n/-a"
        );
    });
}

#[test]
fn a_repeated_request_that_is_given_up_does_not_release_the_lock() {
    run(async {
        let cluster = Cluster::start(1).await;
        let one = lease(&cluster, 0xa).await;
        let mut client = LockClient::new(cluster.channel(1));
        let request = || LockRequest { name: "l".into(), lease: one };
        client.lock(request()).await.unwrap();
        for microseconds in (0..2_000).step_by(40) {
            let timeout = Duration::from_micros(microseconds);
            let _ = clock::timeout(&RealClock, timeout, client.lock(request())).await;
        }
        let mut leases = LeaseClient::new(cluster.channel(1));
        let request = pb::LeaseTimeToLiveRequest { id: one, keys: true };
        assert_eq!(leases.lease_time_to_live(request).await.unwrap().into_inner().keys, ["l/a"]);
    });
}

#[test]
#[ignore = "ci tier"]
fn a_request_that_is_given_up_and_repeated_gets_the_lock() {
    run(async {
        let cluster = Cluster::start(3).await;
        let (one, other) = (lease(&cluster, 0xa).await, lease(&cluster, 0xb).await);
        let clients = [1, 2, 3].map(|id| LockClient::new(cluster.channel(id)));
        let mut kv = KvClient::new(cluster.channel(1));
        for n in 0..60 {
            let request = |lease| LockRequest { name: format!("l{n}").into(), lease };
            let [mut holder, mut first, mut second] = [0, n, n / 3].map(|n| clients[n % 3].clone());
            let held = holder.lock(request(one)).await.unwrap().into_inner();
            let mut waiting = Box::pin(first.lock(request(other)));
            let pause = Duration::from_millis(10);
            assert!(clock::timeout(&RealClock, pause, waiting.as_mut()).await.is_err());
            let repeated = async {
                drop(waiting);
                second.lock(request(other)).await
            };
            let unlocked = holder.unlock(UnlockRequest { key: held.key });
            let (repeated, _) = join(repeated, unlocked).await;
            let key = repeated.unwrap().into_inner().key;
            clock::sleep(&RealClock, pause).await;
            let found = kv.range(pb::RangeRequest { key, ..Default::default() }).await.unwrap().into_inner();
            assert_eq!(found.count, 1, "the first request has released the lock");
        }
    });
}

#[test]
#[ignore = "ci tier"]
fn a_request_that_is_given_up_while_it_joins_the_queue_leaves_no_place() {
    run(async {
        let cluster = Cluster::start(1).await;
        let (one, other) = (lease(&cluster, 0xa).await, lease(&cluster, 0xb).await);
        let mut client = LockClient::new(cluster.channel(1));
        for microseconds in (0..4_000).step_by(40) {
            let request = |lease| LockRequest { name: format!("l{microseconds}").into(), lease };
            client.lock(request(one)).await.unwrap();
            let timeout = Duration::from_micros(microseconds);
            assert!(clock::timeout(&RealClock, timeout, client.lock(request(other))).await.is_err());
        }
        let mut leases = LeaseClient::new(cluster.channel(1));
        let mut places = Vec::new();
        for _ in 0..100 {
            let request = pb::LeaseTimeToLiveRequest { id: other, keys: true };
            places = leases.lease_time_to_live(request).await.unwrap().into_inner().keys;
            if places.is_empty() {
                break;
            }
            clock::sleep(&RealClock, Duration::from_millis(100)).await;
        }
        assert!(places.is_empty(), "nobody else would get these locks until the lease ends: {places:?}");
    });
}

#[test]
fn a_place_that_a_crashed_member_has_left_is_given_up_with_the_next_request() {
    run(async {
        let cluster = Cluster::start(1).await;
        let (one, other) = (lease(&cluster, 0xa).await, lease(&cluster, 0xb).await);
        let mut client = LockClient::new(cluster.channel(1));
        let mut kv = KvClient::new(cluster.channel(1));
        let request = |lease| LockRequest { name: "l".into(), lease };
        client.lock(request(one)).await.unwrap();
        let left = pb::PutRequest { key: "l/b".into(), lease: other, ..Default::default() };
        kv.put(left).await.unwrap();
        let pause = Duration::from_millis(100);
        let mut is_left = true;
        for _ in 0..50 {
            assert!(clock::timeout(&RealClock, pause, client.lock(request(other))).await.is_err());
            clock::sleep(&RealClock, pause).await;
            let place = pb::RangeRequest { key: "l/b".into(), ..Default::default() };
            is_left = kv.range(place).await.unwrap().into_inner().count > 0;
            if !is_left {
                break;
            }
        }
        assert!(!is_left, "nobody else would get the lock until the lease ends");
    });
}

/// The number of keys with this name.
async fn count(kv: &mut KvClient<Channel>, key: &str) -> i64 {
    let request = pb::RangeRequest { key: key.to_owned().into(), ..Default::default() };
    kv.range(request).await.unwrap().into_inner().count
}

#[test]
#[ignore = "ci tier"]
fn places_are_given_up_even_if_the_majority_is_lost_meanwhile() {
    run(async {
        let mut cluster = Cluster::start(3).await;
        let (one, other) = (lease(&cluster, 0xa).await, lease(&cluster, 0xb).await);
        let leader =
            usize::try_from(cluster.nodes[0].raft().leadership().borrow().leader.unwrap().0).unwrap();
        let mut client = LockClient::new(cluster.channel(leader));
        let mut kv = KvClient::new(cluster.channel(leader));
        let request = |name: &str, lease| LockRequest { name: name.to_owned().into(), lease };
        client.lock(request("held", one)).await.unwrap();
        let (mut second, waits) = (client.clone(), request("held", other));
        let waiting = tokio::spawn(async move { second.lock(waits).await });
        while count(&mut kv, "held/b").await == 0 {
            clock::sleep(&RealClock, Duration::from_millis(10)).await;
        }
        let leading = cluster.nodes.remove(leader - 1);
        let stopping = std::mem::replace(&mut cluster.nodes, vec![leading]).into_iter().map(Node::shutdown);
        // The leader still adds the last request to its log.
        let locking = async {
            for n in 0.. {
                if client.lock(request(&format!("l{n}"), other)).await.is_err() {
                    return format!("l{n}/b");
                }
            }
            unreachable!()
        };
        let stopping = async {
            join_all(stopping).await;
            waiting.abort();
        };
        let (unknown, ()) = join(locking, stopping).await;
        cluster.start_again(u64::try_from(leader % 3 + 1).unwrap()).await;
        // When this is done, so is everything in the leader's log.
        kv.put(pb::PutRequest { key: "k".into(), ..Default::default() }).await.unwrap();
        let given_up = async {
            while count(&mut kv, "held/b").await + count(&mut kv, &unknown).await > 0 {
                clock::sleep(&RealClock, Duration::from_millis(100)).await;
            }
        };
        let given_up = clock::timeout(&RealClock, Duration::from_secs(20), given_up).await;
        assert!(given_up.is_ok(), "nobody else would get these locks until the lease ends");
    });
}

#[test]
fn an_election_is_observed() {
    run(async {
        let cluster = Cluster::start(1).await;
        let (one, other) = (lease(&cluster, 0xa).await, lease(&cluster, 0xb).await);
        let mut client = ElectionClient::new(cluster.channel(1));
        let name = || LeaderRequest { name: "e".into() };
        assert_eq!(client.leader(name()).await.unwrap_err().message(), "election: no leader");
        let mut leaders = client.observe(name()).await.unwrap().into_inner();
        let campaign =
            |lease, value: &'static str| CampaignRequest { name: "e".into(), lease, value: value.into() };
        let leader = client.campaign(campaign(one, "1")).await.unwrap().into_inner().leader.unwrap();
        assert_eq!(leaders.message().await.unwrap().unwrap().kv.unwrap().value, "1");
        let proclaim = ProclaimRequest { leader: Some(leader.clone()), value: "2".into() };
        client.proclaim(proclaim.clone()).await.unwrap();
        assert_eq!(leaders.message().await.unwrap().unwrap().kv.unwrap().value, "2");
        // Keys that do not exist have the revision 0, and none has a negative one.
        let absent = ProclaimRequest {
            leader: Some(LeaderKey { rev: -1, key: "e/c".into(), ..leader.clone() }),
            value: "3".into(),
        };
        assert_eq!(client.proclaim(absent).await.unwrap_err().message(), "election: not leader");
        client.resign(ResignRequest { leader: Some(leader) }).await.unwrap();
        assert_eq!(client.proclaim(proclaim).await.unwrap_err().message(), "election: not leader");
        client.campaign(campaign(other, "3")).await.unwrap();
        assert_eq!(leaders.message().await.unwrap().unwrap().kv.unwrap().value, "3");
    });
}

//! Leases over gRPC.

use std::time::Duration;

use etcd::proto::etcdserverpb as pb;
use etcd::proto::etcdserverpb::kv_client::KvClient;
use etcd::proto::etcdserverpb::lease_client::LeaseClient;
use raft::clock::{RealClock, timeout};
use tonic::Code;

use super::cluster::{Cluster, run};

#[test]
fn a_node_that_waits_to_be_added_sends_renewals_elsewhere() {
    run(async {
        let renew = async |channel| {
            let requests = futures_util::stream::iter([pb::LeaseKeepAliveRequest { id: 1 }]);
            LeaseClient::new(channel).lease_keep_alive(requests).await?.into_inner().message().await
        };
        let cluster = Cluster::start(1).await;
        // Any other start sends its clients away only after 5 s.
        let renewed =
            cluster.request_at_joiner(|channel| timeout(&RealClock, Duration::from_secs(4), renew(channel)));
        assert_eq!(renewed.await.unwrap().unwrap_err().message(), "etcdserver: leader changed");
    });
}

#[test]
fn later_leases_have_greater_ids() {
    run(async {
        let cluster = Cluster::start(1).await;
        let (mut client, mut before) = (LeaseClient::new(cluster.channel(1)), 0);
        for _ in 0..20 {
            let granted = client.lease_grant(pb::LeaseGrantRequest { ttl: 600, id: 0 }).await.unwrap();
            let id = granted.into_inner().id;
            assert!(id > before, "{id:x} after {before:x}");
            before = id;
        }
    });
}

#[test]
fn leases_answer_as_in_etcd_on_any_member() {
    run(async {
        let cluster = Cluster::start(3).await;
        for id in 1..=3 {
            let mut client = LeaseClient::new(cluster.channel(id));
            // Times that are too short are raised to the minimum, and times that are too long are refused.
            let granted =
                client.lease_grant(pb::LeaseGrantRequest { ttl: 0, id: 0 }).await.unwrap().into_inner();
            assert_eq!(granted.ttl, 2);
            let long =
                client.lease_grant(pb::LeaseGrantRequest { ttl: 9_000_000_001, id: 0 }).await.unwrap_err();
            assert_eq!((long.code(), long.message()), (Code::OutOfRange, "etcdserver: too large lease TTL"));
            // Ids may be negative.
            let request = pb::LeaseGrantRequest { ttl: 600, id: -5 };
            assert_eq!(client.lease_grant(request).await.unwrap().into_inner().id, -5);
            let again = client.lease_grant(request).await.unwrap_err();
            assert_eq!(
                (again.code(), again.message()),
                (Code::FailedPrecondition, "etcdserver: lease already exists")
            );
            let put = pb::PutRequest { key: "k".into(), lease: -5, ..Default::default() };
            KvClient::new(cluster.channel(id)).put(put).await.unwrap();
            let ask = pb::LeaseTimeToLiveRequest { id: -5, keys: true };
            let report = client.lease_time_to_live(ask).await.unwrap().into_inner();
            assert!((590..=600).contains(&report.ttl), "{report:?}");
            assert_eq!((report.granted_ttl, &report.keys[..]), (600, &["k".into()][..]));

            // The stream answers for a lease that is gone, too, and goes on.
            let requests = [-5, 77, -5].map(|id| pb::LeaseKeepAliveRequest { id });
            let mut renewed =
                client.lease_keep_alive(futures_util::stream::iter(requests)).await.unwrap().into_inner();
            for ttl in [600, 0, 600] {
                assert_eq!(renewed.message().await.unwrap().unwrap().ttl, ttl);
            }
            assert_eq!(renewed.message().await.unwrap(), None);

            client.lease_revoke(pb::LeaseRevokeRequest { id: -5 }).await.unwrap();
            let gone = client.lease_time_to_live(ask).await.unwrap().into_inner();
            assert_eq!((gone.ttl, gone.granted_ttl), (-1, 0));
            let again = client.lease_revoke(pb::LeaseRevokeRequest { id: -5 }).await.unwrap_err();
            assert_eq!(
                (again.code(), again.message()),
                (Code::NotFound, "etcdserver: requested lease not found")
            );
        }
    });
}

#[test]
fn leases_are_listed_in_the_order_in_which_they_end() {
    run(async {
        let cluster = Cluster::start(1).await;
        let mut client = LeaseClient::new(cluster.channel(1));
        for (id, ttl) in [(1, 300), (2, 100), (3, 200)] {
            client.lease_grant(pb::LeaseGrantRequest { ttl, id }).await.unwrap();
        }
        let listed = client.lease_leases(pb::LeaseLeasesRequest {}).await.unwrap().into_inner().leases;
        assert_eq!(listed.iter().map(|lease| lease.id).collect::<Vec<_>>(), [2, 3, 1]);
    });
}

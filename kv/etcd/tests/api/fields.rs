//! A field of a request has its effect or is refused.

use etcd::proto::authpb::Permission;
use etcd::proto::etcdserverpb as pb;
use etcd::proto::etcdserverpb::auth_client::AuthClient;
use etcd::proto::etcdserverpb::downgrade_request::DowngradeAction;
use etcd::proto::etcdserverpb::kv_client::KvClient;
use etcd::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use etcd::proto::grpc::health::v1::{HealthListRequest, HealthListResponse};
use tonic::Code;

use super::auth::{error, get, put};
use super::cluster::{Cluster, run};
use super::watch::{Watching, prefix};

#[test]
fn an_unknown_value_of_an_enumeration_does_not_stand_for_the_first() {
    run(async {
        let cluster = Cluster::start(1).await;
        let channel = cluster.channel(1);
        let unknown = |field: &str| (Code::InvalidArgument, format!("unknown value 9 for {field}"));
        for (field, result, target) in [("result", 9, 0), ("target", 0, 9)] {
            let compare = vec![pb::Compare { result, target, key: "k".into(), ..Default::default() }];
            let txn = pb::TxnRequest { compare, ..Default::default() };
            assert_eq!(error(KvClient::new(channel.clone()).txn(txn).await), unknown(field));
        }
        for (field, action, alarm) in [("action", 9, 0), ("alarm", 0, 9)] {
            let alarm = pb::AlarmRequest { action, alarm, member_id: 0 };
            assert_eq!(error(MaintenanceClient::new(channel.clone()).alarm(alarm).await), unknown(field));
        }
        let perm = Some(Permission { perm_type: 9, key: "k".into(), ..Default::default() });
        let grant = pb::AuthRoleGrantPermissionRequest { name: "role".into(), perm };
        assert_eq!(
            error(AuthClient::new(channel.clone()).role_grant_permission(grant).await),
            unknown("permType")
        );
        let watch = pb::WatchCreateRequest { filters: vec![9], ..prefix("k", "") };
        let refused = Watching::on(channel, None).await.create(watch).await;
        assert_eq!(refused.cancel_reason, "etcdserver: unknown value 9 for filters");
    });
}

#[test]
fn a_transaction_of_serializable_ranges_needs_no_majority() {
    run(async {
        let mut cluster = Cluster::start(3).await;
        let mut kv = KvClient::new(cluster.channel(3));
        kv.put(put("k")).await.unwrap();
        while kv.range(get("k")).await.is_err() {}
        for node in cluster.nodes.drain(..2) {
            node.shutdown().await;
        }
        let range =
            pb::request_op::Request::RequestRange(pb::RangeRequest { serializable: true, ..get("k") });
        let txn =
            pb::TxnRequest { success: vec![pb::RequestOp { request: Some(range) }], ..Default::default() };
        let response = kv.txn(txn).await.unwrap().into_inner().responses.remove(0).response;
        assert!(
            matches!(response, Some(pb::response_op::Response::ResponseRange(range)) if range.count == 1)
        );
    });
}

#[test]
fn maintenance_answers_with_the_values_that_tools_expect() {
    run(async {
        let cluster = Cluster::start(1).await;
        let mut maintenance = MaintenanceClient::new(cluster.channel(1));
        let hash = maintenance.hash_kv(pb::HashKvRequest::default()).await.unwrap().into_inner();
        assert_eq!(hash.compact_revision, -1);
        let status = maintenance.status(pb::StatusRequest {}).await.unwrap().into_inner();
        assert!(status.db_size_quota > status.db_size, "{status:?}");
        for (action, version, expected) in [
            (DowngradeAction::Validate, "3.5", "invalid downgrade target version"),
            (DowngradeAction::Enable, "3.5.0", "invalid downgrade target version"),
            (DowngradeAction::Enable, "old", "wrong downgrade target version format"),
            (DowngradeAction::Cancel, "", "no inflight downgrade job"),
        ] {
            let request = pb::DowngradeRequest { action: action.into(), version: version.into() };
            assert_eq!(error(maintenance.downgrade(request).await).1, expected);
        }
    });
}

#[test]
fn the_health_of_all_services_is_listed_without_a_user() {
    run(async {
        let cluster = super::auth::start(1).await;
        let mut client = tonic::client::Grpc::new(cluster.channel(1));
        client.ready().await.unwrap();
        let (request, path) = (tonic::Request::new(HealthListRequest {}), "/grpc.health.v1.Health/List");
        let listed = client.unary(request, path.parse().unwrap(), tonic_prost::ProstCodec::default()).await;
        let HealthListResponse { statuses } = listed.unwrap().into_inner();
        let statuses: Vec<_> =
            statuses.iter().map(|entry| (&*entry.key, entry.value.unwrap().status().as_str_name())).collect();
        assert_eq!(statuses, [("", "SERVING")]);
    });
}

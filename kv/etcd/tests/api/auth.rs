//! Users and roles over gRPC and JSON.

use etcd::proto::authpb::{Permission, permission::Type};
use etcd::proto::etcdserverpb::auth_client::AuthClient;
use etcd::proto::etcdserverpb::cluster_client::ClusterClient;
use etcd::proto::etcdserverpb::kv_client::KvClient;
use etcd::proto::etcdserverpb::lease_client::LeaseClient;
use etcd::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use etcd::proto::etcdserverpb::watch_client::WatchClient;
use etcd::proto::etcdserverpb::{self as pb, watch_request::RequestUnion};
use kv::client::{Client, ClientOptions, ClientReason, Writer};
use kv::command::AuthError;
use kv::wire::ServerReason;
use tonic::{Code, Request, Status};

use super::cluster::{Cluster, run};
use super::gateway::send_with;

pub(super) fn put(key: &'static str) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: "v".into(), ..Default::default() }
}

pub(super) fn get(key: &'static str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.into(), ..Default::default() }
}

/// A request with a token.
pub(super) fn by<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("token", token.parse().unwrap());
    request
}

pub(super) async fn authenticate(
    cluster: &Cluster,
    id: usize,
    name: &str,
    password: &str,
) -> Result<String, Status> {
    let request = pb::AuthenticateRequest { name: name.into(), password: password.into() };
    Ok(AuthClient::new(cluster.channel(id)).authenticate(request).await?.into_inner().token)
}

pub(super) fn error<T: std::fmt::Debug>(answer: Result<T, Status>) -> (Code, String) {
    let status = answer.unwrap_err();
    (status.code(), status.message().trim_start_matches("etcdserver: ").to_owned())
}

pub(super) fn denied() -> (Code, String) {
    (Code::PermissionDenied, "permission denied".into())
}

pub(super) async fn add_user(cluster: &Cluster, name: &str, role: &str) {
    let mut auth = AuthClient::new(cluster.channel(1));
    let (name, password) = (name.to_owned(), format!("{name}pw"));
    let user = pb::AuthUserAddRequest { name: name.clone(), password, ..Default::default() };
    auth.user_add(user).await.unwrap();
    auth.role_add(pb::AuthRoleAddRequest { name: role.into() }).await.unwrap();
    auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: name, role: role.into() }).await.unwrap();
}

/// Starts a cluster with the users `root` and `alice`. She may use all keys that begin with `a`.
pub(super) async fn start(nodes: u64) -> Cluster {
    with_users(Cluster::start(nodes).await).await
}

/// Adds the users of [`start`] to a cluster, and enables authentication.
pub(super) async fn with_users(cluster: Cluster) -> Cluster {
    let mut auth = AuthClient::new(cluster.channel(1));
    let refused = error(auth.auth_enable(pb::AuthEnableRequest {}).await);
    assert_eq!(refused, (Code::FailedPrecondition, "root user does not exist".into()));
    let refused = error(authenticate(&cluster, 1, "root", "rootpw").await);
    assert_eq!(refused, (Code::FailedPrecondition, "authentication is not enabled".into()));
    add_user(&cluster, "root", "root").await;
    add_user(&cluster, "alice", "role").await;
    let perm = Permission { perm_type: Type::Readwrite.into(), key: "a".into(), range_end: "b".into() };
    let grant = pb::AuthRoleGrantPermissionRequest { name: "role".into(), perm: Some(perm) };
    auth.role_grant_permission(grant).await.unwrap();
    auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
    cluster
}

#[test]
#[ignore = "ci tier"]
fn a_token_of_one_member_is_valid_on_all() {
    run(async {
        let cluster = start(3).await;
        for id in 1..=3 {
            let alice = authenticate(&cluster, id, "alice", "alicepw").await.unwrap();
            for other in 1..=3 {
                let mut kv = KvClient::new(cluster.channel(other));
                kv.put(by(&alice, put("a1"))).await.unwrap();
                assert_eq!(kv.range(by(&alice, get("a1"))).await.unwrap().into_inner().count, 1);
                assert_eq!(error(kv.put(by(&alice, put("b"))).await), denied());
                assert_eq!(error(kv.range(by(&alice, get("b"))).await), denied());
                let serializable = pb::RangeRequest { serializable: true, ..get("b") };
                assert_eq!(error(kv.range(by(&alice, serializable)).await), denied());
                let missing = (Code::InvalidArgument, "user name is empty".into());
                assert_eq!(error(kv.put(put("a1")).await), missing);
                assert_eq!(error(kv.range(get("a1")).await), missing);
                let invalid = (Code::Unauthenticated, "invalid auth token".into());
                assert_eq!(error(kv.put(by("nonsense", put("a1"))).await), invalid);
                assert_eq!(error(kv.range(by("nonsense", get("a1"))).await), invalid);
            }
        }
        let wrong = (Code::InvalidArgument, "authentication failed, invalid user ID or password".into());
        assert_eq!(error(authenticate(&cluster, 2, "alice", "rootpw").await), wrong);
        assert_eq!(error(authenticate(&cluster, 2, "nobody", "").await), wrong);
    });
}

#[test]
#[ignore = "ci tier"]
fn changes_of_users_hold_at_once_and_on_all_members() {
    run(async {
        let cluster = start(3).await;
        let root = authenticate(&cluster, 1, "root", "rootpw").await.unwrap();
        let mut auth = AuthClient::new(cluster.channel(2));
        for round in 0..5 {
            let password = format!("new{round}");
            let change = pb::AuthUserChangePasswordRequest {
                name: "alice".into(),
                password: password.clone(),
                ..Default::default()
            };
            auth.user_change_password(by(&root, change)).await.unwrap();
            // Member 3 may not have applied the change yet.
            let alice = authenticate(&cluster, 3, "alice", &password).await.unwrap();
            KvClient::new(cluster.channel(1)).put(by(&alice, put("a1"))).await.unwrap();
            let revoke = pb::AuthUserRevokeRoleRequest { name: "alice".into(), role: "role".into() };
            auth.user_revoke_role(by(&root, revoke)).await.unwrap();
            let mut kv = KvClient::new(cluster.channel(3));
            assert_eq!(error(kv.range(by(&alice, get("a1"))).await), denied());
            assert_eq!(error(kv.put(by(&alice, put("a1"))).await), denied());
            let grant = pb::AuthUserGrantRoleRequest { user: "alice".into(), role: "role".into() };
            auth.user_grant_role(by(&root, grant)).await.unwrap();
            kv.put(by(&alice, put("a1"))).await.unwrap();
        }
        auth.auth_disable(by(&root, pb::AuthDisableRequest {})).await.unwrap();
        for id in 1..=3 {
            KvClient::new(cluster.channel(id)).put(by(&root, put("b"))).await.unwrap();
            KvClient::new(cluster.channel(id)).put(put("b")).await.unwrap();
        }
    });
}

#[test]
fn administration_needs_the_role_root() {
    run(async {
        let cluster = start(1).await;
        let alice = authenticate(&cluster, 1, "alice", "alicepw").await.unwrap();
        let root = authenticate(&cluster, 1, "root", "rootpw").await.unwrap();
        let mut auth = AuthClient::new(cluster.channel(1));
        let mut members = ClusterClient::new(cluster.channel(1));
        let mut maintenance = MaintenanceClient::new(cluster.channel(1));
        assert_eq!(error(auth.user_list(by(&alice, pb::AuthUserListRequest {})).await), denied());
        assert_eq!(error(auth.auth_disable(by(&alice, pb::AuthDisableRequest {})).await), denied());
        let user = |name: &str| pb::AuthUserGetRequest { name: name.into() };
        assert_eq!(error(auth.user_get(by(&alice, user("root"))).await), denied());
        assert_eq!(auth.user_get(by(&alice, user("alice"))).await.unwrap().into_inner().roles, ["role"]);
        let role = |role: &str| pb::AuthRoleGetRequest { role: role.into() };
        assert_eq!(error(auth.role_get(by(&alice, role("root"))).await), denied());
        assert_eq!(auth.role_get(by(&alice, role("role"))).await.unwrap().into_inner().perm.len(), 1);
        let remove = pb::MemberRemoveRequest { id: 1 };
        assert_eq!(error(members.member_remove(by(&alice, remove)).await), denied());
        assert_eq!(error(members.member_remove(by(&root, remove)).await).0, Code::NotFound);
        members.member_list(by(&alice, pb::MemberListRequest::default())).await.unwrap();
        assert_eq!(error(maintenance.hash(by(&alice, pb::HashRequest {})).await), denied());
        maintenance.hash(by(&root, pb::HashRequest {})).await.unwrap();
        maintenance.status(by(&alice, pb::StatusRequest {})).await.unwrap();
        assert_eq!(error(maintenance.status(pb::StatusRequest {}).await).0, Code::InvalidArgument);
        let delete = pb::AuthUserDeleteRequest { name: "root".into() };
        let refused = (Code::InvalidArgument, "invalid auth management".into());
        assert_eq!(error(auth.user_delete(by(&root, delete)).await), refused);
    });
}

// The port for clients opens before the member has read its state, and requests wait until then.
#[test]
fn a_member_that_starts_lets_nobody_in() {
    run(async {
        let mut cluster = start(1).await;
        let snapshot = cluster.request_at_start(|channel| async move {
            MaintenanceClient::new(channel).snapshot(pb::SnapshotRequest {}).await.map(|_| "the whole store")
        });
        assert_eq!(error(snapshot.await), (Code::InvalidArgument, "user name is empty".into()));
        let member = pb::MemberAddRequest { peer_ur_ls: vec!["http://new:1".to_owned()], is_learner: false };
        let added = cluster
            .request_at_start(|channel| async move { ClusterClient::new(channel).member_add(member).await });
        assert_eq!(error(added.await), (Code::InvalidArgument, "user name is empty".into()));
    });
}

#[test]
fn leases_and_watches_show_only_what_may_be_read() {
    run(async {
        let cluster = start(1).await;
        let alice = authenticate(&cluster, 1, "alice", "alicepw").await.unwrap();
        let root = authenticate(&cluster, 1, "root", "rootpw").await.unwrap();
        let mut leases = LeaseClient::new(cluster.channel(1));
        leases.lease_grant(by(&alice, pb::LeaseGrantRequest { ttl: 60, id: 7 })).await.unwrap();
        assert!(leases.lease_grant(pb::LeaseGrantRequest { ttl: 60, id: 8 }).await.is_err());
        let leased = pb::PutRequest { lease: 7, ..put("b") };
        KvClient::new(cluster.channel(1)).put(by(&root, leased)).await.unwrap();
        let ask = |keys| pb::LeaseTimeToLiveRequest { id: 7, keys };
        leases.lease_time_to_live(by(&alice, ask(false))).await.unwrap();
        assert_eq!(error(leases.lease_time_to_live(by(&alice, ask(true))).await), denied());
        assert_eq!(error(leases.lease_revoke(by(&alice, pb::LeaseRevokeRequest { id: 7 })).await), denied());

        let watch = async |token: &str, key: &'static str| {
            let create = pb::WatchCreateRequest { key: key.into(), ..Default::default() };
            let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
            let requests = futures_util::stream::iter([request]);
            let mut client = WatchClient::new(cluster.channel(1));
            client.watch(by(token, requests)).await.unwrap().into_inner().message().await.unwrap().unwrap()
        };
        assert!(!watch(&alice, "a").await.canceled);
        let refused = watch(&alice, "b").await;
        let reason = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
        assert_eq!((refused.canceled, refused.watch_id, &*refused.cancel_reason), (true, -1, reason));
        let refused = watch("old", "a").await;
        let reason = "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token";
        assert_eq!((refused.canceled, &*refused.cancel_reason), (true, reason));
    });
}

#[test]
fn json_requests_have_the_token_in_a_header() {
    run(async {
        let cluster = start(1).await;
        let address = cluster.address(1);
        let user = r#"{"name":"alice","password":"alicepw"}"#;
        let post = async |headers: &str, path, body| send_with(headers, &address, "POST", path, body).await;
        let (status, answer) = post("", "/v3/auth/authenticate", user).await;
        let answer: serde_json::Value = serde_json::from_str(&answer).unwrap();
        assert_eq!(status, 200, "{answer}");
        let token = format!("Authorization: {}\r\n", answer["token"].as_str().unwrap());
        let bearer = token.replace(": ", ": Bearer ");
        for token in [&token, &bearer] {
            assert_eq!(post(token, "/v3/kv/put", r#"{"key":"YQ=="}"#).await.0, 200);
        }
        assert_eq!(post(&token, "/v3/kv/put", r#"{"key":"Yg=="}"#).await.0, 403);
        assert_eq!(post("", "/v3/kv/put", r#"{"key":"YQ=="}"#).await.0, 400);
        assert_eq!(send_with("", &address, "GET", "/health", "").await.0, 200);
    });
}

/// Clients with raftkv's own protocol need a user, too.
#[test]
fn other_clients_need_the_token_of_an_administrator() {
    run(async {
        let cluster = start(1).await;
        let client = |token| {
            let options = ClientOptions { token, ..ClientOptions::default() };
            let (clock, net) = (raft::clock::RealClock, raft::net::RealNet);
            Client::new(std::sync::Arc::new(clock), std::sync::Arc::new(net), [cluster.address(1)], options)
                .unwrap()
        };
        let refused = |error: kv::client::ClientError| match error.reason() {
            ClientReason::Server { reason: ServerReason::Auth(error), .. } => *error,
            other => panic!("{other}"),
        };
        let nobody = client(etcd::token(""));
        assert_eq!(refused(nobody.put("a", "v").await.unwrap_err()), AuthError::UserEmpty);
        assert_eq!(refused(nobody.get("a").await.unwrap_err()), AuthError::UserEmpty);
        assert_eq!(refused(nobody.leases().await.unwrap_err()), AuthError::UserEmpty);
        nobody.members().await.unwrap();
        let alice = authenticate(&cluster, 1, "alice", "alicepw").await.unwrap();
        let alice = client(etcd::token(&alice));
        assert_eq!(refused(alice.get("a").await.unwrap_err()), AuthError::PermissionDenied);
        let root = authenticate(&cluster, 1, "root", "rootpw").await.unwrap();
        let root = client(etcd::token(&root));
        root.put("b", "v").await.unwrap();
        assert!(root.get("b").await.unwrap().is_some());
        root.leases().await.unwrap();
    });
}

#[test]
#[ignore = "ci tier"]
fn a_token_is_not_called_invalid_by_a_member_that_cannot_judge_it() {
    run(async {
        let (mut cluster, newer) = (Cluster::start(3).await, Cluster::start(1).await);
        add_user(&newer, "other", "other").await;
        for cluster in [&cluster, &newer] {
            add_user(cluster, "root", "root").await;
            AuthClient::new(cluster.channel(1)).auth_enable(pb::AuthEnableRequest {}).await.unwrap();
        }
        let token = authenticate(&newer, 1, "root", "rootpw").await.unwrap();
        let mut client = KvClient::new(cluster.channel(3));
        assert_eq!(error(client.put(by(&token, put("k"))).await).1, "invalid auth token");
        for node in cluster.nodes.drain(..2) {
            node.shutdown().await;
        }
        assert_eq!(error(client.put(by(&token, put("k"))).await).1, "request timed out");
    });
}

#[test]
fn a_lease_is_renewed_and_listed_only_for_those_who_may_use_its_keys() {
    run(async {
        let cluster = start(3).await;
        let alice = authenticate(&cluster, 1, "alice", "alicepw").await.unwrap();
        let root = authenticate(&cluster, 1, "root", "rootpw").await.unwrap();
        let leases = |member| LeaseClient::new(cluster.channel(member));
        let attach = async |lease, key| {
            KvClient::new(cluster.channel(1))
                .put(by(&root, pb::PutRequest { lease, ..put(key) }))
                .await
                .unwrap();
        };
        let renew = async |member, token: Option<&str>| {
            let requests = futures_util::stream::iter([pb::LeaseKeepAliveRequest { id: 7 }]);
            let request = if let Some(token) = token { by(token, requests) } else { Request::new(requests) };
            let mut renewed = leases(member).lease_keep_alive(request).await?.into_inner();
            Ok(renewed.message().await?.unwrap().ttl)
        };
        let list = async |member, token: &str| {
            Ok(leases(member)
                .lease_leases(by(token, pb::LeaseLeasesRequest {}))
                .await?
                .into_inner()
                .leases
                .len())
        };
        leases(1).lease_grant(by(&root, pb::LeaseGrantRequest { ttl: 600, id: 7 })).await.unwrap();
        attach(7, "a1").await;
        attach(7, "a2").await;
        for member in 1..=3 {
            assert_eq!(renew(member, Some(&alice)).await.unwrap(), 600);
            assert_eq!(list(member, &alice).await.unwrap(), 1);
            assert_eq!(error(renew(member, None).await).1, "user name is empty");
            assert_eq!(error(renew(member, Some("old")).await).1, "invalid auth token");
        }
        attach(7, "b").await;
        for member in (1..=3).rev() {
            assert_eq!(error(renew(member, Some(&alice)).await), denied());
            assert_eq!(error(list(member, &alice).await), denied());
            assert_eq!(renew(member, Some(&root)).await.unwrap(), 600);
            assert_eq!(list(member, &root).await.unwrap(), 1);
        }
    });
}

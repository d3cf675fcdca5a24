//! Rights end when they are taken away, also for requests that are already open.

use etcd::proto::etcdserverpb as pb;
use etcd::proto::etcdserverpb::auth_client::AuthClient;
use etcd::proto::etcdserverpb::kv_client::KvClient;
use etcd::proto::etcdserverpb::lease_client::LeaseClient;
use etcd::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use etcd::proto::v3electionpb::LeaderRequest;
use etcd::proto::v3electionpb::election_client::ElectionClient;
use etcd::proto::v3lockpb::LockRequest;
use etcd::proto::v3lockpb::lock_client::LockClient;
use kv::command::{AuthError, KeyRange};
use kv::watch::WatchRequest;
use kv::wire::{
    Answer, ClientHello, FRAME_BYTES_MAX, FrameStream, Request, RequestBody, ServerHello, ServerReason,
};
use raft::net::{Net, RealNet};
use tokio::sync::mpsc;
use tonic::transport::Endpoint;

use super::auth::{add_user, authenticate, by, denied, error, get, put, start, with_users};
use super::cluster::{Cluster, run};
use super::watch::{Watching, prefix, put_many};

async fn tokens(cluster: &Cluster) -> (String, String) {
    let root = authenticate(cluster, 1, "root", "rootpw").await.unwrap();
    (root, authenticate(cluster, 1, "alice", "alicepw").await.unwrap())
}

/// Like [`with_users`], with a further user `admin` who has the role `root`. Returns that user's token.
async fn with_admin(cluster: Cluster) -> (Cluster, String) {
    add_user(&cluster, "admin", "other").await;
    let grant = pb::AuthUserGrantRoleRequest { user: "admin".into(), role: "root".into() };
    AuthClient::new(cluster.channel(1)).user_grant_role(grant).await.unwrap();
    let cluster = with_users(cluster).await;
    let token = authenticate(&cluster, 1, "admin", "adminpw").await.unwrap();
    (cluster, token)
}

async fn revoke_role(cluster: &Cluster, root: &str, name: &str, role: &str) {
    let revoke = pb::AuthUserRevokeRoleRequest { name: name.into(), role: role.into() };
    AuthClient::new(cluster.channel(1)).user_revoke_role(by(root, revoke)).await.unwrap();
}

#[test]
fn a_watch_ends_with_its_permission_and_the_others_of_its_stream_go_on() {
    run(async {
        let cluster = start(3).await;
        let (root, alice) = tokens(&cluster).await;
        let mut auth = AuthClient::new(cluster.channel(3));
        let perm = Some(etcd::proto::authpb::Permission { key: "x".into(), ..Default::default() });
        let grant = pb::AuthRoleGrantPermissionRequest { name: "role".into(), perm };
        auth.role_grant_permission(by(&root, grant)).await.unwrap();
        let mut watching = Watching::on(cluster.channel(3), Some(&alice)).await;
        let (lost, kept) = (watching.create(prefix("x", "")).await, watching.create(prefix("a", "b")).await);
        assert!(!lost.canceled && !kept.canceled);
        let revoke = pb::AuthRoleRevokePermissionRequest {
            role: "role".into(),
            key: "x".into(),
            ..Default::default()
        };
        AuthClient::new(cluster.channel(1)).role_revoke_permission(by(&root, revoke)).await.unwrap();
        for key in ["x", "a"] {
            KvClient::new(cluster.channel(1)).put(by(&root, put(key))).await.unwrap();
        }
        let canceled = watching.next().await;
        assert_eq!((canceled.watch_id, canceled.canceled, canceled.events.len()), (lost.watch_id, true, 0));
        assert!(canceled.cancel_reason.ends_with("permission denied"), "{canceled:?}");
        let (id, events) = watching.events().await;
        assert_eq!((id, &*events[0].1), (kept.watch_id, "a"));
    });
}

// No event is needed for that.
#[test]
fn a_stream_of_watches_ends_when_its_caller_is_no_user_any_more() {
    run(async {
        let cluster = Cluster::start(1).await;
        let open = async |cluster: &Cluster, token: Option<&str>| {
            let mut watching = Watching::on(cluster.channel(1), token).await;
            assert!(!watching.create(prefix("a", "b")).await.canceled);
            watching
        };
        let end = async |mut watching: Watching| {
            assert!(watching.next().await.canceled);
            error(watching.responses.message().await).1
        };
        let anonymous = open(&cluster, None).await;
        let cluster = with_users(cluster).await;
        assert_eq!(end(anonymous).await, "user name is empty");

        let (root, alice) = tokens(&cluster).await;
        let mut auth = AuthClient::new(cluster.channel(1));
        let old_password = open(&cluster, Some(&alice)).await;
        let password = "alicepw".to_owned();
        let change =
            pb::AuthUserChangePasswordRequest { name: "alice".into(), password, ..Default::default() };
        auth.user_change_password(by(&root, change)).await.unwrap();
        assert_eq!(end(old_password).await, "invalid auth token");

        let deleted = open(&cluster, Some(&tokens(&cluster).await.1)).await;
        auth.user_delete(by(&root, pb::AuthUserDeleteRequest { name: "alice".into() })).await.unwrap();
        assert_eq!(end(deleted).await, "invalid auth token");
    });
}

#[test]
fn observers_waiting_locks_and_renewals_end_with_their_permission() {
    run(async {
        let cluster = start(1).await;
        let (root, alice) = tokens(&cluster).await;
        let channel = cluster.channel(1);
        let (mut kv, mut leases) = (KvClient::new(channel.clone()), LeaseClient::new(channel.clone()));
        leases.lease_grant(by(&alice, pb::LeaseGrantRequest { id: 7, ttl: 600 })).await.unwrap();
        kv.put(by(&root, put("a/holder"))).await.unwrap();
        let observe = by(&alice, LeaderRequest { name: "a".into() });
        let mut leaders = ElectionClient::new(channel.clone()).observe(observe).await.unwrap().into_inner();
        leaders.message().await.unwrap().unwrap();
        let lock = by(&alice, LockRequest { name: "a".into(), lease: 7 });
        let locking = tokio::spawn(async move { LockClient::new(channel).lock(lock).await });
        while kv.range(by(&root, get("a/7"))).await.unwrap().into_inner().count == 0 {}
        let (renew, mut requests) = mpsc::unbounded_channel();
        let requests = futures_util::stream::poll_fn(move |cx| requests.poll_recv(cx));
        renew.send(pb::LeaseKeepAliveRequest { id: 7 }).unwrap();
        let mut renewed = leases.lease_keep_alive(by(&alice, requests)).await.unwrap().into_inner();
        assert_eq!(renewed.message().await.unwrap().unwrap().ttl, 600);

        revoke_role(&cluster, &root, "alice", "role").await;
        assert_eq!(error(leaders.message().await), denied());
        assert_eq!(error(locking.await.unwrap()), denied());
        renew.send(pb::LeaseKeepAliveRequest { id: 7 }).unwrap();
        assert_eq!(error(renewed.message().await), denied());
    });
}

#[test]
fn a_waiting_watch_of_the_private_protocol_reports_nothing_after_its_rights_have_ended() {
    run(async {
        let (cluster, admin) = with_admin(Cluster::start(1).await).await;
        let token = etcd::token(&admin);
        let mut frames =
            FrameStream::new(RealNet.connect(&cluster.address(1)).await.unwrap(), FRAME_BYTES_MAX);
        frames.push(&ClientHello::CURRENT).unwrap();
        frames.send().await.unwrap();
        frames.receive::<ServerHello>().await.unwrap().unwrap();
        let watch =
            RequestBody::Watch { request: WatchRequest::new(KeyRange::Key("k".into())), wait_ms: 600_000 };
        for (id, body) in [(1, watch), (2, RequestBody::Members)] {
            frames.push(&Request { id, timeout_ms: 600_000, token: token.clone(), body }).unwrap();
        }
        frames.send().await.unwrap();
        // Requests start in order, so the watch waits by now.
        assert_eq!(frames.receive::<Answer>().await.unwrap().unwrap().id, 2);
        let (root, _) = tokens(&cluster).await;
        revoke_role(&cluster, &root, "admin", "root").await;
        KvClient::new(cluster.channel(1)).put(by(&root, put("k"))).await.unwrap();
        let Answer { outcome, .. } = frames.receive().await.unwrap().unwrap();
        assert_eq!(outcome, Err(ServerReason::Auth(AuthError::PermissionDenied).into()));
    });
}

#[test]
fn a_backup_ends_with_the_role_of_its_user_and_others_go_on() {
    run(async {
        let cluster = Cluster::start(1).await;
        put_many(&cluster, 400, 10_000).await;
        let (cluster, admin) = with_admin(cluster).await;
        let root = authenticate(&cluster, 1, "root", "rootpw").await.unwrap();
        let begin = async |token: &str| {
            // Flow control keeps most of the backup on the server until the client reads it.
            let endpoint = Endpoint::from_shared(format!("http://{}", cluster.address(1))).unwrap();
            let channel = endpoint.initial_stream_window_size(64 << 10).connect_lazy();
            let parts = MaintenanceClient::new(channel).snapshot(by(token, pb::SnapshotRequest {})).await;
            let mut parts = parts.unwrap().into_inner();
            assert!(parts.message().await.unwrap().unwrap().remaining_bytes > 3 << 20);
            parts
        };
        let finish = async |mut parts: tonic::Streaming<pb::SnapshotResponse>| {
            while parts.message().await?.unwrap().remaining_bytes > 0 {}
            Ok::<_, tonic::Status>(())
        };
        let (lost, kept) = (begin(&admin).await, begin(&root).await);
        revoke_role(&cluster, &root, "admin", "root").await;
        assert_eq!(error(finish(lost).await), denied());
        finish(kept).await.unwrap();
    });
}

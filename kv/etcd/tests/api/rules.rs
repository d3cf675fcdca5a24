//! Every request has a rule. Each is tried over each protocol, as nobody and as users with ever more rights.

use std::collections::BTreeSet;

use etcd::proto::etcdserverpb as pb;
use etcd::proto::etcdserverpb::auth_client::AuthClient;
use etcd::proto::etcdserverpb::kv_client::KvClient;
use etcd::proto::etcdserverpb::lease_client::LeaseClient;
use futures_util::{SinkExt, StreamExt, stream};
use kv::auth::Rule;
use kv::command::{CommandBody, KeyRange, Operation, Put, Range};
use kv::watch::WatchRequest;
use kv::wire::{
    Answer, ClientHello, FRAME_BYTES_MAX, FrameStream, LeaseRequest, ReadMode, RequestBody, ServerHello,
    ServerReason,
};
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor};
use raft::core::NodeId;
use raft::net::{Net, RealNet};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tonic::{Code, Request};
use tonic_prost::ProstCodec;

use super::auth::{add_user, authenticate, by, put, with_users};
use super::cluster::{Cluster, run};

/// The callers, each with more rights than the one before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Who {
    Nobody,
    /// A user without permissions.
    Bob,
    /// She may use the keys that begin with `a` (`YQ==`), which are all keys of lease 7.
    Alice,
    Root,
}

use Who::{Alice, Bob, Nobody, Root};

const KEY: &str = r#"{"key":"YQ=="}"#;
const LEASE: &str = r#"{"ID":7,"keys":true}"#;
const ELECTION: &str = r#"{"name":"YQ=="}"#;
const LEADER: &str = r#"{"leader":{"key":"YQ==","rev":1}}"#;
const ABSENT: &str =
    r#"{"name":"absent","user":"absent","role":"absent","key":"YQ==","perm":{"key":"YQ=="}}"#;

/// For each method: its path for JSON, a request that harms nothing, and the first caller who may send it.
const EXPECTED: &[(&str, Option<&str>, &str, Who)] = &[
    ("KV.Range", Some("kv/range"), KEY, Alice),
    ("KV.RangeStream", None, KEY, Alice),
    ("KV.Put", Some("kv/put"), KEY, Alice),
    ("KV.DeleteRange", Some("kv/deleterange"), KEY, Alice),
    ("KV.Txn", Some("kv/txn"), r#"{"compare":[{"key":"YQ=="}]}"#, Alice),
    ("KV.Compact", Some("kv/compaction"), "{}", Root),
    ("Watch.Watch", Some("watch"), r#"{"create_request":{"key":"YQ=="}}"#, Alice),
    ("Lease.LeaseGrant", Some("lease/grant"), r#"{"ID":7}"#, Bob),
    ("Lease.LeaseRevoke", Some("lease/revoke"), LEASE, Alice),
    ("Lease.LeaseKeepAlive", Some("lease/keepalive"), LEASE, Alice),
    ("Lease.LeaseTimeToLive", Some("lease/timetolive"), LEASE, Alice),
    ("Lease.LeaseLeases", Some("lease/leases"), "{}", Alice),
    ("Cluster.MemberAdd", Some("cluster/member/add"), "{}", Root),
    ("Cluster.MemberRemove", Some("cluster/member/remove"), "{}", Root),
    ("Cluster.MemberUpdate", Some("cluster/member/update"), "{}", Root),
    ("Cluster.MemberList", Some("cluster/member/list"), "{}", Bob),
    ("Cluster.MemberPromote", Some("cluster/member/promote"), "{}", Root),
    ("Maintenance.Alarm", Some("maintenance/alarm"), "{}", Bob),
    ("Maintenance.Alarm", Some("maintenance/alarm"), r#"{"action":"DEACTIVATE"}"#, Root),
    ("Maintenance.Status", Some("maintenance/status"), "{}", Bob),
    ("Maintenance.Defragment", Some("maintenance/defragment"), "{}", Root),
    ("Maintenance.Hash", Some("maintenance/hash"), "{}", Root),
    ("Maintenance.HashKV", Some("maintenance/hashkv"), "{}", Root),
    ("Maintenance.Snapshot", Some("maintenance/snapshot"), "{}", Root),
    ("Maintenance.MoveLeader", Some("maintenance/transfer-leadership"), "{}", Root),
    ("Maintenance.Downgrade", Some("maintenance/downgrade"), "{}", Root),
    ("Auth.AuthEnable", Some("auth/enable"), "{}", Root),
    ("Auth.AuthDisable", Some("auth/disable"), "{}", Root),
    ("Auth.AuthStatus", Some("auth/status"), "{}", Nobody),
    ("Auth.Authenticate", Some("auth/authenticate"), r#"{"name":"bob","password":"bobpw"}"#, Nobody),
    ("Auth.UserAdd", Some("auth/user/add"), r#"{"name":"bob"}"#, Root),
    ("Auth.UserGet", Some("auth/user/get"), r#"{"name":"alice"}"#, Alice),
    ("Auth.UserList", Some("auth/user/list"), "{}", Root),
    ("Auth.UserDelete", Some("auth/user/delete"), ABSENT, Root),
    ("Auth.UserChangePassword", Some("auth/user/changepw"), ABSENT, Root),
    ("Auth.UserGrantRole", Some("auth/user/grant"), ABSENT, Root),
    ("Auth.UserRevokeRole", Some("auth/user/revoke"), ABSENT, Root),
    ("Auth.RoleAdd", Some("auth/role/add"), r#"{"name":"role"}"#, Root),
    ("Auth.RoleGet", Some("auth/role/get"), r#"{"role":"role"}"#, Alice),
    ("Auth.RoleList", Some("auth/role/list"), "{}", Root),
    ("Auth.RoleDelete", Some("auth/role/delete"), ABSENT, Root),
    ("Auth.RoleGrantPermission", Some("auth/role/grant"), ABSENT, Root),
    ("Auth.RoleRevokePermission", Some("auth/role/revoke"), ABSENT, Root),
    ("Lock.Lock", Some("lock/lock"), r#"{"name":"YWw=","lease":7}"#, Alice),
    ("Lock.Unlock", Some("lock/unlock"), KEY, Alice),
    ("Election.Campaign", Some("election/campaign"), r#"{"name":"YWU=","lease":7}"#, Alice),
    ("Election.Proclaim", Some("election/proclaim"), LEADER, Alice),
    ("Election.Leader", Some("election/leader"), ELECTION, Alice),
    ("Election.Observe", Some("election/observe"), ELECTION, Alice),
    ("Election.Resign", Some("election/resign"), LEADER, Alice),
    ("History.RevisionAt", None, "{}", Root),
    ("Journal.Records", None, "{}", Root),
    ("Peers.List", None, "{}", Nobody),
    ("Upgrade.Release", None, "{}", Nobody),
    ("Upgrade.Finish", None, "{}", Root),
    ("Condition.Report", None, "{}", Nobody),
    ("HealthReports.Collect", None, "{}", Nobody),
    ("Follow.Report", None, "{}", Nobody),
    ("Fronts.Collect", None, "{}", Nobody),
    ("Fronts.CollectWithHosts", None, "{}", Root),
    ("Follow.Switch", None, "{}", Root),
    ("Follow.Fence", None, "{}", Root),
    ("Usage.Top", None, "{}", Root),
    ("Health.Check", None, "{}", Nobody),
    ("Health.Watch", None, "{}", Nobody),
];

fn methods() -> Vec<MethodDescriptor> {
    let pool = DescriptorPool::decode(etcd_proto::DESCRIPTORS).unwrap();
    pool.services().flat_map(|service| service.methods().collect::<Vec<_>>()).collect()
}

fn path(method: &MethodDescriptor) -> String {
    format!("{}/{}", method.parent_service().full_name(), method.name())
}

/// A cluster with the users, and their tokens.
struct Users {
    cluster: Cluster,
    tokens: Vec<(Who, Option<String>)>,
}

impl Users {
    async fn start() -> Self {
        let cluster = Cluster::start_with(1, super::identities::quick_hashes).await;
        add_user(&cluster, "bob", "empty").await;
        let mut users = Self { cluster: with_users(cluster).await, tokens: Vec::new() };
        users.log_in().await;
        users
    }

    async fn log_in(&mut self) {
        self.tokens = vec![(Nobody, None)];
        for (who, name) in [(Bob, "bob"), (Alice, "alice"), (Root, "root")] {
            let token = authenticate(&self.cluster, 1, name, &format!("{name}pw")).await.unwrap();
            self.tokens.push((who, Some(token)));
        }
    }

    /// Undoes what earlier requests may have done.
    async fn prepare(&mut self) {
        let channel = self.cluster.channel(1);
        if !self.cluster.nodes[0].reader().auth().is_enabled() {
            AuthClient::new(channel.clone()).auth_enable(pb::AuthEnableRequest {}).await.unwrap();
            self.log_in().await;
        }
        let root = self.tokens[Root as usize].1.as_deref().unwrap();
        let grant = pb::LeaseGrantRequest { id: 7, ttl: 3_600 };
        let granted = LeaseClient::new(channel.clone()).lease_grant(by(root, grant)).await;
        assert!(granted.err().is_none_or(|status| status.code() == Code::FailedPrecondition));
        KvClient::new(channel).put(by(root, pb::PutRequest { lease: 7, ..put("a/1") })).await.unwrap();
    }

    /// The first answer over gRPC, as text.
    async fn grpc(&self, method: &MethodDescriptor, json: &str, token: Option<&str>) -> String {
        let options = prost_reflect::DeserializeOptions::new().deny_unknown_fields(false);
        let mut json = serde_json::Deserializer::from_str(json);
        let message = DynamicMessage::deserialize_with_options(method.input(), &mut json, &options).unwrap();
        let messages = stream::iter([message]);
        let request = if let Some(token) = token { by(token, messages) } else { Request::new(messages) };
        let mut client = tonic::client::Grpc::new(self.cluster.channel(1));
        client.ready().await.unwrap();
        let path = format!("/{}", path(method)).parse().unwrap();
        let answer = async {
            // Only a watch is refused inside an answer. The fields of other answers are skipped.
            if method.full_name() == "etcdserverpb.Watch.Watch" {
                let answers =
                    client.streaming::<_, _, pb::WatchResponse, _>(request, path, ProstCodec::default());
                return Ok(answers.await?.into_inner().message().await?.unwrap().cancel_reason);
            }
            let answers = client.streaming::<_, _, (), _>(request, path, ProstCodec::default());
            answers.await?.into_inner().message().await?.unwrap();
            Ok::<_, tonic::Status>(String::new())
        };
        answer.await.unwrap_or_else(|status| {
            assert!(
                !matches!(status.code(), Code::Unimplemented | Code::Internal | Code::Unavailable),
                "{status}"
            );
            status.message().to_owned()
        })
    }

    /// The first line of the answer over HTTP.
    async fn json(&self, route: &str, json: &str, token: Option<&str>) -> String {
        let mut stream = BufReader::new(TcpStream::connect(self.cluster.address(1)).await.unwrap());
        let token = token.map(|token| format!("Authorization: {token}\r\n")).unwrap_or_default();
        let request =
            format!("POST /v3/{route} HTTP/1.0\r\n{token}Content-Length: {}\r\n\r\n{json}", json.len());
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut lines = stream.lines();
        while !lines.next_line().await.unwrap().unwrap().is_empty() {}
        let line = lines.next_line().await.unwrap().unwrap();
        assert!(line.starts_with('{'), "{route}: {line}");
        line
    }

    /// The first message over WebSocket.
    async fn websocket(&self, route: &str, json: &str, token: Option<&str>) -> String {
        let address = self.cluster.address(1);
        let mut request = format!("ws://{address}/v3/{route}").into_client_request().unwrap();
        request
            .headers_mut()
            .extend(token.map(|token| (http::header::AUTHORIZATION, token.parse().unwrap())));
        let stream = TcpStream::connect(address).await.unwrap();
        let (mut socket, _) = tokio_tungstenite::client_async(request, stream).await.unwrap();
        // After a refusal, the server may have closed the connection already.
        let _ = socket.send(json.into()).await;
        socket.next().await.unwrap().unwrap().into_text().unwrap().to_string()
    }
}

#[test]
fn every_method_has_a_rule_and_nothing_else_has() {
    for method in methods() {
        assert!(Rule::of(&path(&method)).is_some(), "{} has no rule", path(&method));
    }
    for unknown in ["etcdserverpb.Watch/Other", "etcdserverpb.KV/", "etcdserverpb.KV", "other.KV/Range", ""] {
        assert_eq!(Rule::of(unknown), None, "{unknown}");
    }
}

#[test]
#[ignore = "ci tier"]
fn every_method_admits_exactly_its_callers_over_every_protocol() {
    run(async {
        let mut users = Users::start().await;
        for method in methods() {
            let name = format!("{}.{}", method.parent_service().name(), method.name());
            let rows: Vec<_> = EXPECTED.iter().filter(|row| row.0 == name).collect();
            assert!(!rows.is_empty(), "{name} is not in EXPECTED");
            for (protocol, &(_, route, json, first)) in ["gRPC", "JSON", "WebSocket"]
                .into_iter()
                .flat_map(|protocol| rows.iter().map(move |row| (protocol, *row)))
            {
                users.prepare().await;
                for (who, token) in &users.tokens {
                    let token = token.as_deref();
                    let answer = match (protocol, route) {
                        ("gRPC", _) => users.grpc(&method, json, token).await,
                        ("JSON", Some(route)) => users.json(route, json, token).await,
                        (_, Some(route)) if method.is_server_streaming() => {
                            users.websocket(route, json, token).await
                        }
                        _ => continue,
                    };
                    let refusals = ["user name is empty", "permission denied", "invalid auth token"];
                    let refusal = refusals.into_iter().find(|refusal| answer.contains(refusal));
                    let expected = (*who < first).then_some(refusals[usize::from(*who != Nobody)]);
                    assert_eq!(refusal, expected, "{name} over {protocol} as {who:?}");
                }
            }
        }
    });
}

/// One request of each kind, and the first caller who may send it.
fn private_requests() -> Vec<(RequestBody, Who)> {
    let key = || KeyRange::Key("a".into());
    vec![
        (RequestBody::Propose(CommandBody::of(Operation::Put(Put::new("a", "v")))), Root),
        (RequestBody::Range { range: Range::of(key()), after: None, mode: ReadMode::Serializable }, Root),
        (RequestBody::Lease(LeaseRequest::List), Root),
        (RequestBody::Watch { request: WatchRequest::new(key()), wait_ms: 0 }, Root),
        (RequestBody::Status, Nobody),
        (RequestBody::LeaderStatus, Nobody),
        (RequestBody::Members, Nobody),
        (RequestBody::Membership, Root),
        (RequestBody::ChangeMembers { changes: vec![], expected: None }, Root),
        (
            RequestBody::AddMember {
                id: NodeId(1),
                peer: String::new(),
                client: String::new(),
                joining: false,
                expected: None,
            },
            Root,
        ),
        (RequestBody::TransferLeader { to: Some(NodeId(9)) }, Root),
        (RequestBody::BackupBegin, Root),
        (RequestBody::BackupRead { backup: 0, frame: 0 }, Root),
        (RequestBody::BackupEnd { backup: 0 }, Root),
        (RequestBody::ExpectMember { peer: String::new(), joining: false }, Root),
    ]
}

#[test]
fn every_request_of_the_private_protocol_admits_exactly_its_callers() {
    // The error for an unknown variant lists all.
    let all = serde_json::from_str::<RequestBody>(r#""?""#).unwrap_err().to_string();
    let all: BTreeSet<&str> = all.split('`').skip(3).step_by(2).collect();
    let name = |body: &RequestBody| format!("{body:?}").split([' ', '(']).next().unwrap().to_owned();
    let tried: Vec<String> = private_requests().iter().map(|(body, _)| name(body)).collect();
    assert_eq!(tried.iter().map(String::as_str).collect::<BTreeSet<_>>(), all);
    run(async {
        let users = Users::start().await;
        let stream = RealNet.connect(&users.cluster.address(1)).await.unwrap();
        let mut frames = FrameStream::new(stream, FRAME_BYTES_MAX);
        frames.push(&ClientHello::CURRENT).unwrap();
        frames.send().await.unwrap();
        frames.receive::<ServerHello>().await.unwrap().unwrap();
        for (body, first) in private_requests() {
            for (who, token) in &users.tokens {
                let token = etcd::token(token.as_deref().unwrap_or_default());
                frames
                    .push(&kv::wire::Request { id: 1, timeout_ms: 60_000, token, body: body.clone() })
                    .unwrap();
                frames.send().await.unwrap();
                let Answer { outcome, .. } = frames.receive().await.unwrap().unwrap();
                let is_refused = outcome.is_err_and(|error| matches!(error.reason(), ServerReason::Auth(_)));
                assert_eq!(is_refused, *who < first, "{body:?} as {who:?}");
            }
        }
    });
}

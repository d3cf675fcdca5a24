//! How a client proves who it is: passwords, tokens and certificates.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use etcd::proto::etcdserverpb as pb;
use etcd::proto::etcdserverpb::auth_client::AuthClient;
use etcd::proto::etcdserverpb::kv_client::KvClient;
use etcd::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use kv::auth::{AuthSettings, TokenTtl};
use kv::client::{ClientReason, Writer};
use kv::command::AuthError;
use kv::server::NodeSetup;
use kv::store::{SledOptions, StoreKind};
use kv::wire::ServerReason;
use raft::clock::{RealClock, sleep, timeout};
use raft::disk::{RealDisk, SharedDisk};
use tonic::Code;

use super::auth::{authenticate, by, error, get, start, with_users};
use super::cluster::{Cluster, run};

fn set(setup: &mut NodeSetup, settings: AuthSettings) {
    let make = setup.server.front_end.take().unwrap();
    setup.server.front_end = Some(Arc::new(move |api| {
        api.access().set_auth_settings(settings);
        make(api)
    }));
}

/// For tests that log in often.
pub(super) fn quick_hashes(setup: &mut NodeSetup) {
    set(setup, AuthSettings::default().with_bcrypt_cost(4).unwrap());
}

fn change(password: &str, hashed_password: &str) -> pb::AuthUserChangePasswordRequest {
    let (password, hashed_password) = (password.to_owned(), hashed_password.to_owned());
    pb::AuthUserChangePasswordRequest { name: "alice".into(), password, hashed_password }
}

#[test]
#[ignore = "ci tier"]
fn a_password_can_be_given_by_its_hash_and_never_becomes_the_empty_one() {
    run(async {
        let cluster = start(1).await;
        let root = authenticate(&cluster, 1, "root", "rootpw").await.unwrap();
        let mut auth = AuthClient::new(cluster.channel(1));
        let logins = async |name| {
            let mut accepted = Vec::new();
            for password in ["", "alicepw", "hashed", "plain"] {
                match authenticate(&cluster, 1, name, password).await {
                    Ok(_) => accepted.push(password),
                    Err(status) => assert_eq!(status.code(), Code::InvalidArgument, "{status}"),
                }
            }
            accepted
        };
        let hash = bcrypt::hash("hashed", 4).unwrap();
        for invalid in
            ["!", &hash, &STANDARD.encode("hashed"), &STANDARD.encode(hash.replacen("04", "99", 1))]
        {
            let (code, message) = error(auth.user_change_password(by(&root, change("", invalid))).await);
            assert!(code == Code::InvalidArgument && message.contains("bcrypt hash in Base64"), "{message}");
        }
        assert_eq!(logins("alice").await, ["alicepw"]);
        let hash = STANDARD.encode(hash);
        for (request, accepted) in [
            (change("", &hash), &["hashed"][..]),
            (change("plain", &hash), &["plain"]),
            (change("", ""), &[]),
        ] {
            auth.user_change_password(by(&root, request)).await.unwrap();
            assert_eq!(logins("alice").await, accepted);
        }
        let bob = pb::AuthUserAddRequest { name: "bob".into(), hashed_password: hash, ..Default::default() };
        auth.user_add(by(&root, bob)).await.unwrap();
        assert_eq!(logins("bob").await, ["hashed"]);
    });
}

#[test]
fn a_new_password_has_at_most_72_bytes_and_an_older_one_stays_valid() {
    run(async {
        let cluster = start(1).await;
        let root = authenticate(&cluster, 1, "root", "rootpw").await.unwrap();
        let mut auth = AuthClient::new(cluster.channel(1));
        let (longest, long) = ("ä".repeat(36), "ä".repeat(36) + "x");
        let too_long = (Code::InvalidArgument, "bcrypt: password length exceeds 72 bytes".to_owned());
        assert_eq!(error(auth.user_change_password(by(&root, change(&long, ""))).await), too_long);
        let bob = pb::AuthUserAddRequest { name: "bob".into(), password: long, ..Default::default() };
        assert_eq!(error(auth.user_add(by(&root, bob)).await), too_long);
        auth.user_change_password(by(&root, change(&longest, ""))).await.unwrap();
        authenticate(&cluster, 1, "alice", &longest).await.unwrap();
        authenticate(&cluster, 1, "alice", &("ä".repeat(35) + "ö")).await.unwrap_err();
        let older = "o".repeat(100);
        let hash = STANDARD.encode(bcrypt::hash(&older, 4).unwrap());
        auth.user_change_password(by(&root, change("", &hash))).await.unwrap();
        authenticate(&cluster, 1, "alice", &older).await.unwrap();
    });
}

#[test]
fn new_hashes_have_the_chosen_cost() {
    run(async {
        assert_eq!([3, 32].map(|cost| AuthSettings::default().with_bcrypt_cost(cost)), [None, None]);
        let settings = AuthSettings::default().with_bcrypt_cost(5).unwrap();
        let cluster = with_users(Cluster::start_with(1, |setup| set(setup, settings)).await).await;
        let users = cluster.nodes[0].reader().auth();
        assert!(users.users()["alice"].password().unwrap().starts_with("$2b$05$"));
    });
}

#[test]
fn a_token_ends_on_all_members_of_an_idle_cluster() {
    run(async {
        let ttl = Duration::from_secs(1);
        let settings = AuthSettings::default().with_token_ttl(TokenTtl::Idle(ttl));
        let cluster = with_users(Cluster::start_with(3, |setup| set(setup, settings)).await).await;
        let token = authenticate(&cluster, 1, "root", "rootpw").await.unwrap();
        // Time without a leader does not count, so the test waits for the cluster's time.
        let times = || cluster.nodes.iter().map(|node| node.reader().cluster_time_ms());
        let end_ms = times().max().unwrap() + 1_300;
        let passed = async {
            while times().any(|time_ms| time_ms < end_ms) {
                sleep(&RealClock, Duration::from_millis(50)).await;
            }
        };
        timeout(&RealClock, Duration::from_secs(60), passed).await.expect("cluster time stands still");
        for member in 1..=3 {
            let read = KvClient::new(cluster.channel(member)).range(by(&token, get("a"))).await;
            assert_eq!(error(read).1, "invalid auth token");
        }
    });
}

#[test]
fn the_name_in_a_certificate_is_the_user_of_the_private_protocol() {
    run(async {
        let cluster = start(1).await;
        let root = authenticate(&cluster, 1, "root", "rootpw").await.unwrap();
        let alice = authenticate(&cluster, 1, "alice", "alicepw").await.unwrap();
        let cases = [
            ("root", "", Ok(())),
            ("alice", "", Err(AuthError::PermissionDenied)),
            ("stranger", "", Err(AuthError::PermissionDenied)),
            // A token comes first.
            ("stranger", &root, Ok(())),
            ("root", &alice, Err(AuthError::PermissionDenied)),
        ];
        for (name, token, expected) in cases {
            cluster.certify_clients_as(name);
            let done = cluster.private_client(1, token).put("a", "v").await;
            let done = done.map(drop).map_err(|error| match error.reason() {
                ClientReason::Server { reason: ServerReason::Auth(error), .. } => *error,
                other => panic!("{other}"),
            });
            assert_eq!(done, expected, "{name}");
        }
    });
}

#[test]
fn a_certificate_without_a_user_is_denied_but_can_log_in() {
    run(async {
        let cluster = start(1).await;
        cluster.certify_clients_as("stranger");
        assert_eq!(error(KvClient::new(cluster.channel(1)).range(get("a")).await).1, "permission denied");
        let token = authenticate(&cluster, 1, "alice", "alicepw").await.unwrap();
        KvClient::new(cluster.channel(1)).range(by(&token, get("a"))).await.unwrap();
    });
}

#[test]
fn clusters_that_were_restored_from_one_backup_refuse_the_tokens_of_each_other() {
    run(async {
        let restored = async |members: u64| {
            let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/etcd-3.5.db");
            let (dir, disk) = (tempfile::tempdir().unwrap(), Arc::new(RealDisk) as SharedDisk);
            for member in 1..=members {
                etcd::database::restore(&disk, &file, &dir.path().join(member.to_string()), 0).unwrap();
            }
            let cluster = Cluster::restored(dir, members).await;
            let token = authenticate(&cluster, 1, "root", "rootpw").await.unwrap();
            (cluster, token)
        };
        let ((_staging, foreign), (production, own)) = (restored(1).await, restored(3).await);
        for member in 1..=3 {
            let mut kv = KvClient::new(production.channel(member));
            kv.range(by(&own, get("a"))).await.unwrap();
            assert_eq!(error(kv.range(by(&foreign, get("a"))).await).1, "invalid auth token");
            let refused = production.private_client(member, &foreign).put("a", "v").await.unwrap_err();
            assert!(refused.to_string().contains("token is not valid"), "{refused}");
        }
    });
}

/// A cluster with users, of whose three members only the first runs, and has just started.
async fn restarted_alone() -> Cluster {
    let keep_store =
        |setup: &mut NodeSetup| setup.kv.store = StoreKind::Sled(SledOptions::new(&setup.kv.dir));
    let mut cluster = with_users(Cluster::start_with(3, keep_store).await).await;
    // Member 1 has applied the users when it accepts a login.
    authenticate(&cluster, 1, "alice", "alicepw").await.unwrap();
    while let Some(node) = cluster.nodes.pop() {
        node.shutdown().await;
    }
    cluster.start_again_with(1, keep_store).await;
    cluster
}

// Its users may be outdated, so the caller may have been deleted.
#[test]
#[ignore = "ci tier"]
fn a_member_that_stops_while_it_waits_for_a_leader_hands_out_no_backup() {
    run(async {
        let mut cluster = restarted_alone().await;
        cluster.certify_clients_as("root");
        let mut maintenance = MaintenanceClient::new(cluster.channel(1));
        let backup =
            async { maintenance.snapshot(pb::SnapshotRequest {}).await?.into_inner().message().await };
        let stop = async {
            // The request arrives well before that, and waits for 10 s.
            sleep(&RealClock, Duration::from_secs(4)).await;
            cluster.nodes.pop().unwrap().shutdown().await;
        };
        let (backup, ()) = futures_util::future::join(backup, stop).await;
        backup.unwrap_err();
    });
}

#[test]
#[ignore = "ci tier"]
fn a_certificate_delays_no_serializable_read_after_a_start_without_a_majority() {
    run(async {
        let cluster = restarted_alone().await;
        let read_as = async |name| {
            cluster.certify_clients_as(name);
            KvClient::new(cluster.channel(1)).range(pb::RangeRequest { serializable: true, ..get("a") }).await
        };
        // A wait for the leader takes 7 s.
        timeout(&RealClock, Duration::from_secs(6), read_as("alice")).await.unwrap().unwrap();
        assert_eq!(error(read_as("stranger").await).1, "permission denied");
    });
}

//! The tokens with which members ask each other.

use super::*;
use crate::command::{AuthChange, AuthError, Caller};

pub(super) async fn enable_users(api: &Api) {
    for change in [
        AuthChange::AddUser { name: "root".into(), password: None },
        AuthChange::GrantRole { user: "root".into(), role: "root".into() },
        AuthChange::Enable { secret: vec![7; 32].into() },
    ] {
        api.data().operate(Operation::Auth(change)).await.unwrap();
    }
}

#[test]
fn the_token_of_a_member_is_refused_at_the_port_for_clients() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let (node, _) = one(&net, dir.path(), |_| {}).await;
        let service = &node.server.service;
        let api = Api::new(service);
        enable_users(&api).await;
        let (attached, auth) = (service.local.node().unwrap(), node.reader().auth());
        let root = auth.caller("root").unwrap();
        let (of_member, of_root) =
            (attached.member_token(), attached.sign(&service.tokens, &auth, root.clone()));
        let proof = crate::server::Proof::MemberToken(&of_member);
        assert_eq!(
            attached.identify(&service.tokens, &auth, crate::auth::Rule::Keys, proof),
            Ok(Caller::Cluster)
        );

        // etcd's API takes its callers from here.
        assert_eq!(api.identify(&of_root).await.unwrap(), root);
        assert_eq!(api.identify(&of_member).await.unwrap(), Caller::Unknown);

        let mut frames = raw(&net).await;
        let mut outcome = async |token| {
            frames.push(&Request { id: 1, timeout_ms: 60_000, token, body: put("k", vec![]) }).unwrap();
            frames.send().await.unwrap();
            frames.receive::<Answer>().await.unwrap().unwrap().outcome
        };
        outcome(of_root).await.unwrap();
        assert_eq!(outcome(of_member).await, Err(ServerReason::Auth(AuthError::InvalidToken).into()));
    });
}

#[test]
fn a_user_logs_in_at_a_member_that_has_started_on_a_full_disk() {
    run(async {
        let dir = tempfile::tempdir().unwrap();
        let (node, _) = one(&net(), dir.path(), |_| {}).await;
        enable_users(&Api::new(&node.server.service)).await;
        let root = node.reader().auth().caller("root").unwrap();
        node.shutdown().await;

        let mut full = setup(dir.path(), 1, 1);
        full.raft.space.low_bytes = u64::MAX / 2;
        full.raft.space.critical_bytes = u64::MAX / 2;
        let node = Node::start(full, environment(&net())).await.unwrap();
        while raft::internal::disk_health(node.raft()).space != raft::core::Space::Critical {
            clock::sleep(&raft::clock::RealClock, Duration::from_millis(10)).await;
        }
        assert!(!Api::new(&node.server.service).access().token(root).await.unwrap().is_empty());
    });
}

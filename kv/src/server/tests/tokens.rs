//! The tokens with which members ask each other.

use super::*;
use crate::command::{AuthChange, AuthError, Caller};

#[test]
fn the_token_of_a_member_is_refused_at_the_port_for_clients() {
    run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let (node, _) = one(&net, dir.path(), |_| {}).await;
        let service = &node.server.service;
        let api = Api::new(service);
        for change in [
            AuthChange::AddUser { name: "root".into(), password: None },
            AuthChange::GrantRole { user: "root".into(), role: "root".into() },
            AuthChange::Enable { secret: vec![7; 32].into() },
        ] {
            api.data().operate(Operation::Auth(change)).await.unwrap();
        }
        let (attached, auth) = (service.local.node().unwrap(), node.reader().auth());
        let root = auth.caller("root").unwrap();
        let (of_member, of_root) = (attached.member_token(), attached.sign(&auth, root.clone()));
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

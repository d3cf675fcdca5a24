//! Tokens of an outside issuer, on each front end.

use crate::common::single::Single;
use crate::common::{client_with, run};
use etcd::proto::etcdserverpb::RangeRequest;
use etcd::proto::etcdserverpb::kv_client::KvClient;
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use kv::client::{ClientOptions, Writer};
use serde_json::{Value, json};

#[test]
fn a_token_of_an_outside_issuer_is_its_user_until_the_users_change() {
    let (mut node, key) =
        (Single::new(), rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
    std::fs::write(node.path("issuer.pem"), key.public_key_pem()).unwrap();
    node.start(&[&format!("--auth-token=jwt,pub-key={},sign-method=ES256", node.path("issuer.pem"))]);
    let post = |token: &str, path: &str, body: Value| {
        let header =
            if token.is_empty() { String::new() } else { format!("Authorization: Bearer {token}\r\n") };
        node.post(path, &header, &body.to_string())
    };
    let token = |user: &str, seconds: i64| {
        let status: Value = serde_json::from_str(&post("", "auth/status", json!({})).body).unwrap();
        let revision: u64 = status["authRevision"].as_str().unwrap().parse().unwrap();
        let claims = json!({ "username": user, "revision": revision, "exp": jiff::Timestamp::now().as_second() + seconds });
        let key = EncodingKey::from_ec_der(key.serialized_der());
        jsonwebtoken::encode(&Header::new(Algorithm::ES256), &claims, &key).unwrap()
    };
    for name in ["root", "bob"] {
        post("", "auth/user/add", json!({ "name": name, "options": { "no_password": true } }));
    }
    post("", "auth/user/grant", json!({ "user": "root", "role": "root" }));
    let root = token("root", 600);
    assert_eq!(post("", "auth/enable", json!({})).status, 200);

    let put = |token: &str| post(token, "kv/put", json!({ "key": "YQ==" })).status;
    let tokens =
        [root.clone(), token("bob", 600), token("absent", 600), token("root", -1), format!("{root}A")];
    assert_eq!(tokens.map(|token| put(&token)), [200, 403, 401, 401, 401]);
    run(async {
        let mut request = tonic::Request::new(RangeRequest { key: "a".into(), ..Default::default() });
        request.metadata_mut().insert("token", root.parse().unwrap());
        let channel = tonic::transport::Endpoint::from_shared(format!("http://{}", node.client))
            .unwrap()
            .connect_lazy();
        assert_eq!(KvClient::new(channel).range(request).await.unwrap().into_inner().count, 1);
        for (token, is_allowed) in
            [(root.clone(), true), (token("bob", 600), false), (token("root", -1), false)]
        {
            let options = ClientOptions { token: etcd::token(&token), ..ClientOptions::default() };
            assert_eq!(
                client_with(std::slice::from_ref(&node.client), options).put("b", "1").await.is_ok(),
                is_allowed
            );
        }
    });

    // As in etcd, the token goes on working for administration.
    assert_eq!(
        ["a", "b"].map(|name| post(&root, "auth/role/add", json!({ "name": name })).status),
        [200, 200]
    );
    assert_eq!([put(&root), put(&token("root", 600))], [401, 200]);
}

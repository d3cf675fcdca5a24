//! Starts a member, with TLS if it has a certificate.

use raft::machine::{Machine, Node};
use raft::node::Environment;
use raftkv_tls::TlsFiles;

pub(crate) async fn start<M: Machine>() -> Node<M> {
    let environment = match std::fs::exists("ca.pem").unwrap() {
        true => raftkv_tls::environment(TlsFiles::new("member.pem", "member.key", "ca.pem")).unwrap(),
        false => Environment::real(),
    };
    Node::start_with(super::serve::options(), environment, None).await.unwrap_or_else(|error| {
        println!("{error}");
        std::process::exit(1)
    })
}

//! Which address serves what, and to whom.

mod common;

use std::io::Write;
use std::net::TcpStream;

use common::single::{Single, http};
use common::{code, patient, raftkv, run};
use etcd::proto::etcdserverpb::RangeRequest;
use etcd::proto::etcdserverpb::kv_client::KvClient;

const KEY: &str = r#"{"key":"aw=="}"#;

/// The protocols over which an address serves keys.
fn protocols(address: &str) -> Vec<&'static str> {
    let grpc = run(async {
        let channel = tonic::transport::Endpoint::from_shared(format!("http://{address}")).unwrap();
        let range = RangeRequest { key: "k".into(), ..RangeRequest::default() };
        KvClient::new(channel.connect_lazy()).range(range).await.is_ok()
    });
    let json = http(address, "POST /v3/kv/range", "", KEY).status == 200;
    let upgrade = "Connection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Key: a2V5\r\n";
    let websocket = http(address, "GET /v3/watch", upgrade, "").status != 404;
    // Browsers can send this. The message is a range request for the key `k`.
    let like_grpc = "Content-Type: application/grpc\r\n";
    let http1 = http(address, "POST /etcdserverpb.KV/Range", like_grpc, "\0\0\0\0\x03\x0a\x01k").status;
    assert_eq!(http1, 415, "gRPC needs HTTP/2");
    let get = ["get", "k", "--endpoints", address];
    let get = if grpc { patient(&get) } else { [&get[..], &["--timeout", "1"]].concat() };
    let own = code(&raftkv(&get, "")) < 2;
    let served = [("gRPC", grpc), ("JSON", json), ("WebSocket", websocket), ("own", own)];
    served.into_iter().filter_map(|(name, is_served)| is_served.then_some(name)).collect()
}

#[test]
fn each_address_serves_only_its_protocols() {
    let mut node = Single::new();
    let only_http = format!("--listen-client-http-urls=http://{}", node.spare);
    node.start(&[&only_http]);
    assert_eq!(protocols(&node.client), ["gRPC", "JSON", "WebSocket", "own"]);
    assert_eq!(protocols(&node.spare), ["JSON", "WebSocket"]);
    assert_eq!(protocols(&node.metrics), [""; 0]);

    node.start(&[&only_http, "--enable-grpc-gateway=false"]);
    assert_eq!(protocols(&node.client), ["gRPC", "own"]);
    assert_eq!(protocols(&node.spare), [""; 0]);
    assert_eq!(http(&node.spare, "GET /health", "", "").status, 200);
}

#[test]
fn only_listed_hosts_and_origins_are_served() {
    let node = Single::started(&["--host-whitelist=db.example, ::1", "--cors=https://app.example"]);
    for (host, status) in [("DB.example:2379", 200), ("[::1]:1", 200), ("db.example.net", 421), ("", 421)] {
        assert_eq!(node.post("kv/range", &format!("Host: {host}\r\n"), KEY).status, status, "{host}");
    }
    assert_eq!(http(&node.client, "GET /metrics", "Host: other\r\n", "").status, 421);
    let from = |origin| node.post("kv/range", &format!("Host: db.example\r\nOrigin: {origin}\r\n"), KEY).head;
    assert!(from("https://app.example").contains("access-control-allow-origin: https://app.example\r\n"));
    assert!(!from("https://other.example").contains("access-control"));
}

#[test]
fn connections_for_metrics_lock_out_neither_clients_nor_monitoring() {
    let mut node = Single::new();
    std::fs::write(node.path("limits.toml"), "[limits]\nconnections = 10\n").unwrap();
    node.start(&["--name=a", "--config", &node.path("limits.toml")]);
    let half_request = |_| {
        let mut stream = TcpStream::connect(&node.metrics).unwrap();
        stream.write_all(b"GET /met").unwrap();
        stream
    };
    let _idle: Vec<TcpStream> = (0..200).map(half_request).collect();
    assert_eq!(http(&node.metrics, "GET /health", "", "").status, 200);
    assert_eq!(node.post("kv/range", "", KEY).status, 200);
}

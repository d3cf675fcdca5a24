//! Every method of the gRPC definitions, and every JSON route.
//!
//! A flood costs seconds. So CI floods one method of each shape, and checks for all that their calls are charged. The full tier
//! floods the others.

use bytes::Bytes;
use prost::Message;
use prost_reflect::MethodDescriptor;
use serde_json::Value;

use super::floods::{self, Call};
use super::{Node, request};
use crate::common::{PATIENCE, now, run, sleep_ms};

/// One method for each way in which the server charges calls (`Traffic`), and a write.
const SHAPES: [&str; 8] = [
    "etcdserverpb.KV.Range",
    "etcdserverpb.KV.Put",
    "etcdserverpb.KV.RangeStream",
    "etcdserverpb.Watch.Watch",
    "etcdserverpb.Lease.LeaseKeepAlive",
    "v3lockpb.Lock.Lock",
    "etcdserverpb.Maintenance.Status",
    "grpc.health.v1.Health.Check",
];

/// Where a request of each size comes in turn: mostly the small ones.
const TURNS: [usize; 8] = [0, 1, 0, 2, 0, 1, 0, 3];

/// The least that a call takes without its message.
const CALL_BYTES: usize = 4 << 10;
/// How much of an unfinished message is sent at a time.
const PART_BYTES: usize = 20_000;

fn grpc_methods() -> Vec<MethodDescriptor> {
    let routes = etcd::json_routes();
    let services = routes["kv/range"].parent_pool().services();
    services.flat_map(|service| service.methods().collect::<Vec<_>>()).collect()
}

fn grpc_path(method: &MethodDescriptor) -> String {
    format!("/{}/{}", method.parent_service().full_name(), method.name())
}

fn is_flooded_in_ci(method: &MethodDescriptor) -> bool {
    SHAPES.contains(&method.full_name())
}

impl Node {
    /// Leaves a few such calls unfinished. Each must hold `bytes` for as long as its client stays.
    async fn expect_charge(&self, path: &str, call: Call, bytes: usize) {
        const CALLS: usize = 4;
        let client = floods::http2(self.single.client.clone(), &[call], CALLS, true).await;
        let deadline = now() + PATIENCE / 4;
        while self.used_bytes() < (CALLS * bytes) as u64 {
            assert!(now() < deadline, "{path}: only {} bytes are charged", self.used_bytes());
            sleep_ms(20).await;
        }
        drop(client);
        self.expect_nothing_charged(path).await;
    }
}

#[test]
fn every_grpc_method_is_charged_until_its_client_goes() {
    let node = Node::start();
    for path in grpc_methods().iter().map(grpc_path) {
        let call = Call::grpc(&path, &vec![0; 10 * PART_BYTES], false);
        run(node.expect_charge(&path, call.clone().truncated(0), CALL_BYTES));
        run(node.expect_charge(&path, call.truncated(PART_BYTES), PART_BYTES));
    }
}

#[test]
fn every_json_route_is_charged_until_its_client_goes() {
    let node = Node::start();
    let unfinished = Bytes::from(format!("{{\"padding{}", "x".repeat(PART_BYTES)));
    for route in etcd::json_routes().keys() {
        let path = format!("/v3/{route}");
        run(node.expect_charge(&path, Call::json(&path, unfinished.clone()), PART_BYTES));
    }
}

#[test]
fn a_grpc_method_of_each_shape_stays_within_the_memory() {
    let streams = |method: &MethodDescriptor| (method.is_client_streaming(), method.is_server_streaming());
    let (flooded, others): (Vec<_>, Vec<_>) = grpc_methods().into_iter().partition(is_flooded_in_ci);
    assert_eq!(flooded.len(), SHAPES.len());
    for other in others {
        assert!(flooded.iter().any(|it| streams(it) == streams(&other)), "{} has a new shape", other.name());
    }
    flood_grpc(is_flooded_in_ci);
}

#[test]
fn a_json_route_of_each_shape_stays_within_the_memory() {
    flood_json(is_flooded_in_ci);
}

#[test]
#[ignore = "full tier"]
fn every_other_grpc_method_stays_within_the_memory() {
    flood_grpc(|method| !is_flooded_in_ci(method));
}

#[test]
#[ignore = "full tier"]
fn every_other_json_route_stays_within_the_memory() {
    flood_json(|method| !is_flooded_in_ci(method));
}

fn flood_grpc(is_selected: fn(&MethodDescriptor) -> bool) {
    let mut node = Node::start();
    for method in grpc_methods().into_iter().filter(is_selected) {
        let path = grpc_path(&method);
        let [narrow, wide] = [false, true].map(|is_wide| request(&method, is_wide).encode_to_vec());
        // A field that no message has.
        let mut long = narrow.clone();
        prost::encoding::bytes::encode(1_000, &vec![0; 1_000_000], &mut long);
        let calls = [(&narrow, false), (&wide, false), (&long, false), (&long, true)];
        let calls = calls.map(|(message, is_compressed)| Call::grpc(&path, message, is_compressed));
        let calls = TURNS.map(|turn| calls[turn].clone());
        let stays_open = method.is_client_streaming();
        run(node.withstand(&path, |address, times| floods::http2(address, &calls, times, stays_open)));
        if stays_open {
            let mut medium = narrow.clone();
            prost::encoding::bytes::encode(1_000, &vec![0; 510 - narrow.len()], &mut medium);
            let calls = [Call::grpc(&path, &medium, false).repeated(10_000)];
            let what = format!("{path} with long streams");
            run(node.withstand(&what, |address, times| floods::http2(address, &calls, times / 50, true)));
        }
        node = node.after(&method);
    }
}

fn flood_json(is_selected: fn(&MethodDescriptor) -> bool) {
    let mut node = Node::start();
    for (route, method) in etcd::json_routes().into_iter().filter(|(_, method)| is_selected(method)) {
        let path = format!("/v3/{route}");
        let [narrow, wide] =
            [false, true].map(|is_wide| serde_json::to_string(&request(&method, is_wide)).unwrap());
        // A field that no message has.
        let mut long: Value = serde_json::from_str(&narrow).unwrap();
        long["padding"] = " ".repeat(1_000_000).into();
        let long = long.to_string();
        let texts = [&narrow, &wide, &narrow, &long].map(|text| Bytes::from(text.clone()));
        let calls = TURNS.map(|turn| Call::json(&path, texts[turn].clone()));
        run(node.withstand(&path, |address, times| floods::http2(address, &calls, times, false)));
        // HTTP/1 cannot show that a client has gone while its next request waits behind an endless one.
        let is_endless = method.is_server_streaming() || ["Lock", "Campaign"].contains(&method.name());
        run(node.withstand(&format!("{path} over HTTP/1"), |address, times| {
            floods::http1(address, &calls, if is_endless { 1 } else { times })
        }));
        if method.is_server_streaming() {
            let what = format!("{path} over WebSocket");
            run(node.withstand(&what, |address, times| floods::websocket(address, &path, &wide, times)));
        }
        node = node.after(&method);
    }
}

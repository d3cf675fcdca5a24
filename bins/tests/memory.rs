//! Requests are sent many times by clients that read nothing. The node stays within its memory, serves another
//! client, and gets all memory back afterwards.

mod floods;
mod methods;

use std::process::{Child, Command, Stdio};

use etcd::proto::etcdserverpb::RangeRequest;
use etcd::proto::etcdserverpb::kv_client::KvClient;
use kv::client::Writer;
use kv::command::{CommandBody, KeyRange, Operation, Put, Range};
use kv::watch::WatchRequest;
use kv::wire::{LeaseRequest, ReadMode, RequestBody};
use prost::Message;
use prost_reflect::{DeserializeOptions, DynamicMessage, MethodDescriptor};
use raft::core::NodeId;
use serde_json::{Value, json};
use tonic::transport::Endpoint;

use crate::common::single::{Single, http};
use crate::common::values::random_value;
use crate::common::{PATIENCE, RAFTKV, client, now, run, sleep_ms};
use floods::{Call, Flood};

const MEMORY_MIB: u64 = 256;

/// On how many connections a request is sent, and how often on each.
const CROWDS: [(usize, usize); 2] = [(1, 2_000), (40, 50)];

fn base64(bytes: impl AsRef<[u8]>) -> String {
    base64::Engine::encode(&base64::engine::general_purpose::STANDARD, bytes)
}

/// `None` after the process has ended.
fn mib_of(process: &Child, field: &str) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", process.id())).ok()?;
    let line = status.lines().find(|line| line.starts_with(field))?;
    Some(line.split_whitespace().nth(1)?.parse::<u64>().ok()? >> 10)
}

struct Node {
    single: Single,
    idle_mib: u64,
}

impl Node {
    /// The key `a` and the leader of `b` have 60 KB, and all keys together 4 MB.
    fn start() -> Self {
        let single = Single::started(&[&format!("--memory-bytes={MEMORY_MIB}MiB"), "--bcrypt-cost=4"]);
        let post =
            |path, body: Value| assert_eq!(single.post(path, "", &body.to_string()).status, 200, "{path}");
        let mut random = raft::core::SplitMix64::new(1);
        let mut value = |bytes: usize| base64(Vec::from_iter((0..bytes).map(|_| random.next_u64() as u8)));
        for id in [7, 8] {
            post("lease/grant", json!({ "ID": id, "TTL": 3_600 }));
        }
        post("kv/put", json!({ "key": base64("a"), "value": value(60_000) }));
        post("election/campaign", json!({ "name": base64("b"), "lease": 8, "value": value(60_000) }));
        for number in 0..40 {
            post(
                "kv/put",
                json!({ "key": base64(format!("c{number}")), "value": value(100_000), "lease": 7 }),
            );
        }
        let mut node = Self { single, idle_mib: 0 };
        node.idle_mib = node.mib("RssAnon");
        node
    }

    /// The node for the next method. The history of thousands of puts would make hashes and backups slow.
    fn after(self, method: &MethodDescriptor) -> Self {
        if method.name() == "Put" { Self::start() } else { self }
    }

    fn mib(&self, field: &str) -> u64 {
        mib_of(&self.single.process.as_ref().unwrap().child, field).unwrap()
    }

    /// What clients hold.
    fn used_bytes(&self) -> u64 {
        let page = http(&self.single.metrics, "GET /metrics", "", "");
        assert!(page.body.contains("raftkv_memory_used_bytes"), "{page:?}");
        let used = page.body.lines().filter(|line| line.starts_with("raftkv_memory_used_bytes"));
        used.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
    }

    /// Checks the node while a flood stays connected, and after it has gone.
    async fn withstand<F: Future<Output = Flood>>(&self, what: &str, flood: impl Fn(String, usize) -> F) {
        testkit::count("floods", 1);
        for (connections, times) in CROWDS {
            let what = format!("{what}, {times} times on each of {connections} connections");
            let floods = (0..connections).map(|_| flood(self.single.client.clone(), times));
            let floods = futures_util::future::join_all(floods).await;
            let mut peak_mib = 0;
            while self.mib("RssAnon") > peak_mib {
                peak_mib = self.mib("RssAnon");
                sleep_ms(50).await;
            }
            assert_eq!(http(&self.single.metrics, "GET /livez", "", "").status, 200, "{what}");
            for path in ["kv/range", "kv/put", "lease/keepalive"] {
                let answer = self.single.post(path, "", &json!({ "key": base64("e"), "ID": 7 }).to_string());
                assert!(answer.status == 200 && answer.body.contains("header"), "{what}: {path}: {answer:?}");
            }
            assert!(self.used_bytes() < (MEMORY_MIB << 20) * 3 / 4, "{what}: {} bytes", self.used_bytes());
            // The pages of the program itself can be dropped at any time.
            let peak_mib = self.mib("VmHWM").saturating_sub(self.mib("RssFile"));
            assert!(peak_mib < MEMORY_MIB, "{what}: {peak_mib} MiB, and {} when idle", self.idle_mib);
            drop(floods);
            self.expect_nothing_charged(&what).await;
        }
    }

    async fn expect_nothing_charged(&self, what: &str) {
        let deadline = now() + PATIENCE;
        while self.used_bytes() > 0 {
            assert!(now() < deadline, "{what}: {} bytes are still charged", self.used_bytes());
            sleep_ms(20).await;
        }
    }
}

/// A request that has a large answer if its method can, and removes nothing. With `is_wide`, it is about all keys.
fn request(method: &MethodDescriptor, is_wide: bool) -> DynamicMessage {
    let keys = json!({ "key": base64("a"), "range_end": base64(if is_wide { "z" } else { "" }), "start_revision": 1 });
    let fields = match method.name() {
        "Range" | "RangeStream" => keys,
        "Put" => json!({ "key": base64("a"), "ignore_value": true, "prev_kv": true }),
        "Txn" => json!({ "success": [{ "request_range": keys }] }),
        "Watch" => json!({ "create_request": keys }),
        "LeaseRevoke" => json!({ "ID": 9 }),
        _ => json!({ "name": base64("b"), "key": base64("none"), "lease": 7, "ID": 7, "keys": true }),
    };
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    DynamicMessage::deserialize_with_options(method.input(), fields, &options).unwrap()
}

#[test]
fn calls_whose_messages_never_come_keep_no_report_waiting() {
    let node = Node::start();
    run(async {
        let calls = [Call::grpc("/etcdserverpb.Auth/AuthStatus", &[], false).repeated(0)];
        let floods = (0..100).map(|_| floods::http2(node.single.client.clone(), &calls, 20, true));
        let _floods = futures_util::future::join_all(floods).await;
        let began = now();
        assert_eq!(node.single.post("maintenance/status", "", "{}").status, 200);
        assert!(now().since(began) < PATIENCE / 3, "it has waited until they timed out");
    });
}

#[test]
fn stalled_watchers_of_one_key_share_its_event_and_keep_nothing_waiting() {
    let node = Node::start();
    let put = |key, bytes| {
        let put = json!({ "key": base64(key), "value": base64(vec![1; bytes]) });
        assert_eq!(node.single.post("kv/put", "", &put.to_string()).status, 200);
    };
    run(async {
        let request = request(&etcd::json_routes()["watch"], false).encode_to_vec();
        let calls = [Call::grpc("/etcdserverpb.Watch/Watch", &request, false)];
        let floods =
            (0..100).map(|_| floods::http2_with_window(node.single.client.clone(), &calls, 1, 200_000));
        let _floods = futures_util::future::join_all(floods).await;
        put("a", 900_000);
        let deadline = now() + PATIENCE;
        while node.used_bytes() < 1_800_000 {
            assert!(now() < deadline, "the event is not charged");
            sleep_ms(100).await;
        }
        sleep_ms(1_000).await;
        let page = http(&node.single.metrics, "GET /metrics", "", "").body;
        assert!(
            node.used_bytes() < 8 << 20 && page.contains("raftkv_memory_waiting 0"),
            "{}",
            node.used_bytes()
        );
    });
}

#[test]
fn stalled_watchers_that_ask_for_fragments_stay_within_the_memory() {
    let node = Node::start();
    let put = json!({ "key": base64("f"), "value": base64(vec![1; 1_000_000]) }).to_string();
    assert_eq!(node.single.post("kv/put", "", &put).status, 200);
    run(async {
        let create = json!({ "create_request": { "key": base64("f"), "fragment": true, "prev_kv": true } });
        let request = DynamicMessage::deserialize(etcd::json_routes()["watch"].input(), create).unwrap();
        let calls = [Call::grpc("/etcdserverpb.Watch/Watch", &request.encode_to_vec(), false)];
        let _flood = floods::http2_with_window(node.single.client.clone(), &calls, 600, 1_000).await;
        sleep_ms(500).await;
        assert_eq!(node.single.post("kv/put", "", &put).status, 200);
        sleep_ms(2_000).await;
        assert!(node.used_bytes() > 2_000_000, "the events are not charged");
        assert!(node.mib("VmHWM") - node.mib("RssFile") < MEMORY_MIB, "{} MiB", node.mib("VmHWM"));
    });
}

#[test]
fn unread_pairs_with_long_keys_stay_within_the_memory() {
    let (node, key) = (Node::start(), vec![b'k'; 16 << 10]);
    let put = json!({ "key": base64(&key), "value": base64(vec![1; 64 << 10]) });
    assert_eq!(node.single.post("kv/put", "", &put.to_string()).status, 200);
    let get = RangeRequest { key: key.into(), ..Default::default() };
    let calls = [Call::grpc("/etcdserverpb.KV/Range", &get.encode_to_vec(), false)];
    run(node.withstand("a long key", |address, times| floods::http2(address, &calls, 2 * times, false)));
}

#[test]
fn waiters_hold_no_copy_of_the_value_before_them() {
    let node = Node::start();
    let campaign = json!({ "name": base64("g"), "lease": 8, "value": base64(vec![1; 900_000]) });
    assert_eq!(node.single.post("election/campaign", "", &campaign.to_string()).status, 200);
    // Readers share a value only until a checkpoint has saved it.
    let filler = json!({ "key": base64("h"), "value": base64(random_value(0, 1_000_000)) }).to_string();
    (0..30).for_each(|_| assert_eq!(node.single.post("kv/put", "", &filler).status, 200));
    let before_mib = node.mib("RssAnon");
    let lock = json!({ "name": base64("g"), "lease": 7 }).to_string();
    let calls = [Call::json("/v3/lock/lock", lock.into())];
    run(async {
        let floods = (0..40).map(|_| floods::http2(node.single.client.clone(), &calls, 10, false));
        let _floods = futures_util::future::join_all(floods).await;
        sleep_ms(3_000).await;
        assert!(node.mib("RssAnon") < before_mib + 100, "{} MiB", node.mib("RssAnon"));
    });
}

#[test]
fn a_page_of_a_list_does_not_wait_until_long_lists_are_read() {
    let node = Node::start();
    for number in 0..10 {
        let put = json!({ "key": base64(format!("d{number}")), "value": base64(vec![1; 1_000_000]) });
        assert_eq!(node.single.post("kv/put", "", &put.to_string()).status, 200);
    }
    let long = RangeRequest { key: "a".into(), range_end: "z".into(), ..Default::default() };
    let long = [Call::grpc("/etcdserverpb.KV/Range", &long.encode_to_vec(), false)];
    let waiting = || {
        let page = http(&node.single.metrics, "GET /metrics", "", "").body;
        page.lines()
            .find_map(|line| line.strip_prefix("raftkv_memory_waiting ")?.parse::<u64>().ok())
            .unwrap()
    };
    run(async {
        let floods = (0..40).map(|_| floods::http2(node.single.client.clone(), &long, 1, false));
        let _floods = futures_util::future::join_all(floods).await;
        let channel = Endpoint::from_shared(format!("http://{}", node.single.client)).unwrap();
        let (mut client, deadline) = (KvClient::new(channel.connect().await.unwrap()), now() + PATIENCE);
        // Stalled clients are closed every few seconds, and others then get their room.
        loop {
            let before = waiting();
            let page = RangeRequest { key: "c".into(), range_end: "c3".into(), ..Default::default() };
            assert_eq!(client.range(page).await.unwrap().into_inner().kvs.len(), 23);
            if before > 10 && waiting() == before {
                break;
            }
            assert!(now() < deadline, "it waits until another client is closed");
        }
    });
}

#[test]
fn unfinished_heads_and_commands_with_huge_answers_stay_within_the_memory() {
    let node = Node::start();
    let ranges = vec![json!({ "request_range": { "key": base64("a"), "range_end": base64("z") } }); 100];
    let txn = json!({ "success": ranges, "failure": [{ "request_put": { "key": base64("e") } }] });
    let refused = node.single.post("kv/txn", "", &txn.to_string());
    assert!(refused.body.contains("ask for fewer keys"), "{}", refused.status);
    let filtered = txn.to_string().replace(r#""range_end""#, r#""min_mod_revision":1000,"range_end""#);
    assert_eq!(node.single.post("kv/txn", "", &filtered).status, 200, "its answer is empty");
    let keep = format!(r#""success":[{{"request_put":{{"key":"{}","ignore_value":true}}}},"#, base64("a"));
    let rewriting = node.single.post("kv/txn", "", &filtered.replace(r#""success":["#, &keep));
    assert!(rewriting.body.contains("ask for fewer keys"), "{}", rewriting.status);
    run(async {
        let heads = (0..1600).map(|n| floods::unfinished_head(node.single.client.clone(), n % 2 == 0));
        let _heads = futures_util::future::join_all(heads).await;
        sleep_ms(1_000).await;
        assert_eq!(http(&node.single.client, "GET /livez", "", "").status, 200);
        assert!(node.mib("VmHWM") - node.mib("RssFile") < MEMORY_MIB, "{} MiB", node.mib("VmHWM"));
    });
}

#[test]
fn a_page_of_each_kind_stays_within_the_memory() {
    let node = Node::start();
    // One that asks the cluster, one that is computed, and a fixed one.
    flood_pages(&node, &["/health", "/metrics", "/ui/page.js"]);
    run(node.withstand("requests whose refusals cannot be sent", |address, times| {
        floods::deaf(address, 30 * times)
    }));
}

#[test]
#[ignore = "full tier"]
fn every_other_page_stays_within_the_memory() {
    flood_pages(&Node::start(), &["/livez", "/readyz", "/version", "/ui", "/ui/state", "/none"]);
}

fn flood_pages(node: &Node, paths: &[&str]) {
    for path in paths {
        let calls = [Call::get(path)];
        run(node.withstand(path, |address, times| floods::http2(address, &calls, times, false)));
        run(node.withstand(&format!("{path} over HTTP/1"), |address, times| {
            floods::http1(address, &calls, times)
        }));
    }
}

#[test]
fn a_small_log_of_large_values_is_replayed_and_recovered_within_the_memory() {
    let mut node = Node { single: Single::started(&[]), idle_mib: 0 };
    let client = client(std::slice::from_ref(&node.single.client), 1);
    for number in 0..2 * MEMORY_MIB {
        run(client.put(format!("k{number}"), vec![0; 1 << 20])).unwrap();
    }
    let lose_store = |node: &mut Node| {
        node.single.process = None;
        std::fs::remove_dir_all(node.single.path("data/store")).unwrap();
    };
    lose_store(&mut node);
    node.single.start(&[]);
    assert!(run(client.get(format!("k{}", 2 * MEMORY_MIB - 1))).unwrap().is_some());
    assert!(node.mib("VmHWM") - node.mib("RssFile") < MEMORY_MIB, "{} MiB", node.mib("VmHWM"));

    lose_store(&mut node);
    let mut recover = Command::new(RAFTKV);
    let mut recover =
        recover.args(["recover", &node.single.path("data")]).stdout(Stdio::null()).spawn().unwrap();
    while let Some(used_mib) = mib_of(&recover, "RssAnon") {
        assert!(used_mib < MEMORY_MIB, "{used_mib} MiB");
        run(sleep_ms(10));
    }
    assert!(recover.wait().unwrap().success());
}

#[test]
fn every_request_of_the_private_protocol_stays_within_the_memory() {
    let (all, text) = (|| KeyRange::From("a".into()), String::new);
    let put = |value: Vec<u8>| CommandBody::of(Operation::Put(Put { prev_kv: true, ..Put::new("d", value) }));
    let requests = [
        RequestBody::Propose(put(vec![1; 100_000])),
        RequestBody::Propose(put(random_value(0, 100_000))),
        RequestBody::Range { range: Range::of(all()), after: None, mode: ReadMode::Serializable },
        RequestBody::Lease(LeaseRequest::List),
        RequestBody::Watch {
            request: WatchRequest { from: Some(1), ..WatchRequest::new(all()) },
            wait_ms: 1_000,
        },
        RequestBody::Status,
        RequestBody::LeaderStatus,
        RequestBody::Members,
        RequestBody::Membership,
        RequestBody::ChangeMembers { changes: vec![], expected: None },
        RequestBody::AddMember {
            id: NodeId(1),
            peer: text(),
            client: text(),
            joining: false,
            expected: None,
        },
        RequestBody::TransferLeader { to: Some(NodeId(9)) },
        RequestBody::BackupBegin,
        RequestBody::BackupRead { backup: 0, frame: 0 },
        RequestBody::BackupEnd { backup: 0 },
        RequestBody::ExpectMember { peer: text(), joining: false },
    ];
    // The error for an unknown variant lists all.
    let known = serde_json::from_str::<RequestBody>(r#""?""#).unwrap_err().to_string();
    let node = Node::start();
    for name in known.split('`').skip(3).step_by(2) {
        let is_it = |body: &&RequestBody| format!("{body:?}").split([' ', '(']).next() == Some(name);
        assert!(requests.iter().any(|body| is_it(&body)), "{name} is not tried");
        for body in requests.iter().filter(is_it) {
            run(node.withstand(name, |address, times| floods::native(address, body, times)));
        }
    }
}

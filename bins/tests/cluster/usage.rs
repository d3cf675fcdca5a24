//! `raftkv top`, the log of slow requests, and the metrics about keys.

use std::net::Ipv4Addr;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use etcd::proto::etcdserverpb::kv_client::KvClient;
use etcd::proto::etcdserverpb::watch_client::WatchClient;
use etcd::proto::etcdserverpb::{self as pb, watch_request::RequestUnion};
use kv::client::Writer;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tonic::codegen::tokio_stream;
use tonic::transport::{Channel, Endpoint};

use crate::common::single::{Single, http};
use crate::common::{Cluster, code, eventually, now, patient, raftkv, run, sleep_ms, stderr, stdout};

/// A connection from the loopback address that ends with `host`.
fn channel(endpoint: &str, host: u8) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{endpoint}")).unwrap();
    endpoint.local_address(Some(Ipv4Addr::new(127, 0, 0, host).into())).connect_lazy()
}

async fn put(channel: &Channel, key: String) {
    let request = pb::PutRequest { key: key.into(), value: "secret value".into(), ..Default::default() };
    KvClient::new(channel.clone()).put(request).await.unwrap();
}

async fn watch(
    channel: Channel,
    prefix: &'static str,
    end: &'static str,
) -> tonic::Streaming<pb::WatchResponse> {
    let create = pb::WatchCreateRequest { key: prefix.into(), range_end: end.into(), ..Default::default() };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut events = WatchClient::new(channel).watch(tokio_stream::once(request)).await.unwrap().into_inner();
    assert!(events.message().await.unwrap().unwrap().created);
    events
}

fn json_put(key: &str) -> String {
    json!({ "key": STANDARD.encode(key), "value": STANDARD.encode("value") }).to_string()
}

fn row<'a>(top: &'a Value, prefix: &str) -> &'a Value {
    let mut rows = top["prefixes"].as_array().unwrap().iter();
    rows.find(|row| row["prefix"] == prefix).unwrap_or_else(|| panic!("{prefix} is missing: {top}"))
}

#[test]
fn top_has_the_hot_prefix_and_the_greedy_client_first() {
    let mut cluster = Cluster::started();
    let (endpoints, native) = (&cluster.endpoints, cluster.client(1));
    run(async {
        let _watch = watch(channel(&endpoints[1], 8), "/app/3/", "/app/30").await;
        // It is not the first on any single member, and each of its keys has a directory of its own.
        let greedy: Vec<_> = endpoints.iter().map(|endpoint| channel(endpoint, 9)).collect();
        let others: Vec<_> = (0..9).map(|n| channel(&endpoints[n % 3], 10 + n as u8)).collect();
        let deadline = now() + crate::common::PATIENCE;
        let top = loop {
            let is_quiet = || async { cluster.json(&["top"])["total"]["requests_per_second"] == 0.0 };
            eventually("earlier requests are forgotten", is_quiet).await;
            let began = now();
            // All at once. On a busy machine, 81 puts in a row take longer than `top` remembers them.
            let hot = (0..18).map(|n| put(&greedy[n % 3], format!("/app/hot/{}/key", n % 9)));
            let usual = (0..63).map(|n| put(&others[n % 9], format!("/app/{}/key", n % 9)));
            futures_util::future::join_all(hot.chain(usual)).await;
            assert_eq!(http(&endpoints[2], "POST /v3/kv/put", "", &json_put("\x1b[2J/key")).status, 200);
            native.put("native/key", "value").await.unwrap();
            native.get("native/key").await.unwrap();
            let top = cluster.json(&["top"]);
            // On a busy machine, the first requests may be forgotten by now.
            if now().since(began) < Duration::from_secs(4) && top["members"] == json!([1, 2, 3]) {
                break top;
            }
            assert!(now() < deadline, "{top}");
        };
        assert_eq!(
            (&top["prefixes"][0]["prefix"], &top["clients"][0]["name"]),
            (&json!("/app/hot/"), &json!("127.0.0.9")),
            "{top}"
        );
        eventually("the keys are counted", || async {
            let stored = cluster.json(&["top", "--sort", "stored", "--depth", "2"]);
            let first = &stored["prefixes"][0];
            first["prefix"] == "/app/hot/" && first["keys"] == 9 && first["stored_bytes"] == 9 * 26
        })
        .await;
        assert_eq!(row(&top, "/app/3/")["watchers"], 1);
        for (prefix, rate) in [
            ("\x1b[2J/", "writes"),
            ("native/", "writes"),
            ("native/", "bytes_out"),
            ("/app/3/", "bytes_out"),
        ] {
            assert!(
                row(&top, prefix)[format!("{rate}_per_second")].as_f64() > Some(0.0),
                "{prefix} {rate}: {top}"
            );
        }
        eventually("the watcher is first", || async {
            cluster.json(&["top", "--sort", "watchers"])["clients"][0]["name"] == "127.0.0.8"
        })
        .await;
    });
    cluster.kill(1);
    run(eventually("top shows the members that are left", || async {
        let text = stdout(&cluster.raftkv(&["top", "--sort", "stored"]));
        assert!(!text.contains('\x1b'), "{text:?}");
        text.contains("members 2, 3\nwithout member 1: ") && text.contains(r"\x1b[2J/")
    }));
}

#[test]
fn top_needs_root_and_names_users() {
    let node = Single::started(&["--bcrypt-cost=4"]);
    for (path, body) in [
        ("user/add", r#"{"name":"root","password":"pw"}"#),
        ("user/add", r#"{"name":"bob","password":"pw"}"#),
        ("role/add", r#"{"name":"root"}"#),
        ("user/grant", r#"{"user":"root","role":"root"}"#),
        ("enable", "{}"),
    ] {
        assert_eq!(node.post(&format!("auth/{path}"), "", body).status, 200, "{path}");
    }
    let command = |args: &[&str]| raftkv(&patient(&[args, &["--endpoints", &node.client]].concat()), "");
    for refused in [command(&["top"]), command(&["top", "--user=bob:pw"])] {
        assert!(code(&refused) == 2 && stderr(&refused).contains("the role `root`"), "{}", stderr(&refused));
    }
    run(eventually("the user is listed", || async {
        assert_eq!(code(&command(&["put", "key", "value", "--user=root:pw"])), 0);
        stdout(&command(&["top", "--user=root:pw"])).contains("user root (")
    }));
}

/// Puts a key through `member`, while other members are paused for a while. Returns its line in the log, if it has one.
async fn put_during_pause(cluster: &Cluster, member: usize, paused: &[usize], key: &str) -> Option<String> {
    let channel = channel(&cluster.endpoints[member - 1], 7);
    put(&channel, "connected".to_owned()).await;
    let signal = |signal| {
        let processes = paused.iter().map(|id| &cluster.nodes[id - 1].as_ref().unwrap().child);
        processes.for_each(|child| kill_process(Pid::from_child(child), signal).unwrap());
    };
    signal(Signal::STOP);
    tokio::join!(put(&channel, key.to_owned()), async {
        sleep_ms(600).await;
        signal(Signal::CONT);
    });
    cluster.log(member).lines().rfind(|line| line.contains(&format!("range={key:?}"))).map(str::to_owned)
}

#[test]
fn a_slow_request_is_logged_with_what_it_has_waited_for() {
    let cluster = Cluster::started();
    for stage in ["quorum_ms=", "forwarding_ms="] {
        run(eventually(stage, || async {
            let Some(leader) = cluster.node_status(1).and_then(|status| status["leader"].as_u64()) else {
                return false;
            };
            let (leader, key) = (leader as usize, format!("slow\n{}", &stage[..2]));
            let followers = [leader % 3 + 1, (leader + 1) % 3 + 1];
            let line = match stage {
                "quorum_ms=" => put_during_pause(&cluster, leader, &followers, &key).await,
                _ => put_during_pause(&cluster, followers[0], &[leader], &key).await,
            };
            let Some(line) = line else { return false };
            for part in ["slow request", "request=\"put\"", "client=\"address 127.0.0.7\"", "bytes_in=19"] {
                assert!(line.contains(part), "{part}: {line}");
            }
            line.split(' ').find_map(|field| field.strip_prefix(stage)?.parse::<f64>().ok()) > Some(300.0)
        }));
    }
    assert!(!cluster.logs().contains("secret"), "{}", cluster.logs());
}

#[test]
fn a_slow_range_is_logged_with_its_size() {
    let node = Single::started(&["--warning-unary-request-duration=1ms"]);
    let range = pb::RangeRequest { key: "big/".into(), range_end: "big0".into(), ..Default::default() };
    run(async {
        let mut client = KvClient::new(channel(&node.client, 7));
        for n in 0..3 {
            let (key, value) = (format!("big/{n}").into(), vec![b'v'; 1_000_000].into());
            client.put(pb::PutRequest { key, value, ..Default::default() }).await.unwrap();
        }
        eventually("a range takes a millisecond", || async {
            assert_eq!(client.clone().range(range.clone()).await.unwrap().into_inner().kvs.len(), 3);
            let is_it = |line: &str| {
                line.contains(r#"range="big/*""#) && line.contains("done=true bytes_in=8 bytes_out=3000015")
            };
            node.log().lines().any(is_it)
        })
        .await;
    });
}

#[test]
fn the_metrics_count_keys_watchers_and_requests_through_the_gateway() {
    let node = Single::started(&[]);
    let metrics = || http(&node.metrics, "GET /metrics", "", "").body;
    run(async {
        let mut events = watch(channel(&node.client, 1), "a", "b").await;
        let txn = r#"{"success":[{"request_put":{"key":"Yw=="}},{"request_range":{"key":"Yg=="}}]}"#;
        let (a, b) = (json_put("a"), json_put("b"));
        for (path, body) in [("put", &*a), ("put", &b), ("txn", txn), ("range", &a), ("deleterange", &b)] {
            assert_eq!(node.post(&format!("kv/{path}"), "", body).status, 200, "{path}");
        }
        events.message().await.unwrap();
        let status: Value = serde_json::from_str(&node.post("maintenance/status", "", "{}").body).unwrap();
        let id: u64 = status["header"]["member_id"].as_str().unwrap().parse().unwrap();
        let page = metrics();
        for line in [
            "etcd_mvcc_put_total 3",
            "etcd_mvcc_range_total 2",
            "etcd_mvcc_delete_total 1",
            "etcd_mvcc_txn_total 1",
            "etcd_debugging_mvcc_keys_total 2",
            "etcd_debugging_mvcc_watcher_total 1",
            "etcd_debugging_mvcc_watch_stream_total 1",
            "etcd_debugging_mvcc_events_total 1",
            r#"etcd_cluster_version{cluster_version="3.7"} 1"#,
            &format!(r#"etcd_server_id{{server_id="{id:x}"}} 1"#),
            r#"grpc_server_handled_total{grpc_code="OK",grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"} 2"#,
        ] {
            assert!(page.lines().any(|found| found == line), "{line} is missing:\n{page}");
        }
    });
    run(eventually("the watch has ended, and the CPU time has a fraction", || async {
        let page = metrics();
        let cpu: Vec<_> = page.lines().filter(|line| line.starts_with("process_cpu_seconds_total")).collect();
        matches!(cpu[..], [line] if line.contains('.'))
            && page.contains("mvcc_watcher_total 0\n")
            && page.contains("mvcc_watch_stream_total 0\n")
    }));
}

#[test]
fn the_metrics_count_written_bytes_by_cause() {
    let node = Single::started(&[]);
    let written = |cause: &str| -> u64 {
        let (page, name) =
            (http(&node.metrics, "GET /metrics", "", "").body, "raftkv_disk_written_bytes_total");
        let line = page.lines().find_map(|line| line.strip_prefix(&format!("{name}{{cause=\"{cause}\"}} ")));
        line.unwrap_or_else(|| panic!("{cause} is missing:\n{page}")).parse().unwrap()
    };
    run(eventually("the cluster has the newest version", || {
        std::future::ready(
            http(&node.metrics, "GET /metrics", "", "").body.contains("raftkv_cluster_version 4"),
        )
    }));
    let (log, sled, checkpoints) = (written("log"), written("rows"), written("checkpoints"));
    // Together they make a checkpoint due.
    let put = format!(r#"{{"key":"YQ==","value":"{}"}}"#, "AAAA".repeat(350_000));
    (0..9).for_each(|_| assert_eq!(node.post("kv/put", "", &put).status, 200));
    run(eventually("a checkpoint is written", || {
        std::future::ready(written("checkpoints") > checkpoints && written("rows") > sled)
    }));
    assert!((500..20_000).contains(&(written("log") - log)), "the values are compressed");
    assert!(written("padding") > 9 * 2_000);
}

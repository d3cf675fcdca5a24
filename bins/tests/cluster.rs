//! The client commands against three `raftkv serve` processes with the example configurations.

mod usage;
mod why;

use crate::common::{Cluster, code, eventually, run, stderr, stdout};
use kv::client::Writer;
use kv::command::{KeyRange, Range};
use serde_json::{Value, json};

fn json_of(output: &std::process::Output) -> Value {
    serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|e| panic!("{e}: {} {}", stdout(output), stderr(output)))
}

#[test]
fn the_commands_answer_as_documented() {
    let cluster = Cluster::started();
    let raftkv = |args: &[&str]| cluster.raftkv(args);
    let expect = |args: &[&str], expected_code: i32, expected: &str| {
        let output = raftkv(args);
        assert_eq!(
            (code(&output), stdout(&output).as_str()),
            (expected_code, expected),
            "{args:?}: {}",
            stderr(&output)
        );
    };
    expect(&["put", "greeting", "hello"], 0, "OK\n");
    expect(&["get", "greeting"], 0, "hello\n");
    expect(&["get", "greeting", "--raw"], 0, "hello");
    expect(&["get", "nothing"], 1, "");
    expect(&["put", "greeting", "hi", "--prev-kv", "--exactly-once"], 0, "OK\nhello\n");
    expect(&["get", "greeting", "--revision", "2"], 0, "hello\n");
    expect(&["get", "greeting", "--any"], 0, "hi\n");
    // Followers learn only later that the put is committed.
    run(async {
        eventually("all nodes have applied the put", || async {
            stdout(&raftkv(&["get", "greeting", "--serializable"])) == "hi\n"
        })
        .await;
    });
    expect(&["range", "greet", "--prefix"], 0, "greeting\thi\n");
    expect(&["range", "greet", "--prefix", "--count-only"], 0, "1\n");
    expect(&["range", "a", "b"], 1, "");
    expect(&["range", "--keys-only"], 0, "greeting\n");
    expect(&["del", "greeting", "--prev-kv"], 0, "1\ngreeting\thi\n");
    expect(&["del", "greeting"], 1, "0\n");
    let changes = "put\tgreeting\thello\nput\tgreeting\thi\thello\ndelete\tgreeting\thi\n";
    expect(&["watch", "greeting", "--from-revision", "2", "--limit", "3", "--prev-kv"], 0, changes);
    let deleted =
        json_of(&raftkv(&["watch", "greet", "--prefix", "--from-revision", "4", "--limit", "1", "--json"]));
    assert_eq!(deleted, json!({ "event": "delete", "key": "greeting", "revision": 4 }));
    expect(&["compact", "3"], 0, "compacted to 3\n");
    // A watch on a member that does not know of the compaction yet would get the old changes, and wait for more.
    run(eventually("all nodes have compacted", || async {
        cluster.endpoints.iter().all(|endpoint| {
            let old = ["get", "greeting", "--revision", "2", "--serializable", "--endpoints", endpoint];
            code(&crate::common::raftkv(&old, "")) == 2
        })
    }));
    expect(&["watch", "--from-revision", "2"], 2, "");
    expect(&["lease", "grant", "600", "--id", "beef"], 0, "beef\n");
    expect(&["put", "leased", "v", "--lease", "beef"], 0, "OK\n");
    expect(&["put", "leased", "v", "--lease", "dead"], 2, "");
    expect(&["lease", "list"], 0, "beef\n");
    let kept = json_of(&raftkv(&["lease", "keep-alive", "beef", "--once", "--json"]));
    assert_eq!(kept, json!({ "lease": "beef", "ttl_ms": 600_000, "left_ms": 600_000 }));
    let ttl = json_of(&raftkv(&["lease", "ttl", "beef", "--keys", "--json"]));
    assert_eq!(ttl["keys"], json!([{ "key": "leased" }]));
    expect(&["lease", "revoke", "beef"], 0, "revoked; keys removed: 1\n");
    expect(&["lease", "ttl", "beef"], 1, "");
    expect(&["lease", "revoke", "beef"], 1, "");
    expect(&["get", "leased"], 1, "");
    let refused = raftkv(&["get", "greeting", "--revision", "1"]);
    assert_eq!((code(&refused), stderr(&refused).lines().count()), (2, 1), "{}", stderr(&refused));
    let in_future = raftkv(&["get", "greeting", "--revision", "1000"]);
    assert_eq!((code(&in_future), stderr(&in_future).lines().count()), (2, 1), "{}", stderr(&in_future));

    // Values that are not UTF-8 are printed in base64.
    run(async { cluster.client(2).put("binary", vec![0xff, 0x00]).await.unwrap() });
    let binary = json_of(&raftkv(&["get", "binary", "--json"]));
    assert_eq!(
        (binary["key"].as_str(), binary["value_base64"].as_str()),
        (Some("binary"), Some("/wA=")),
        "{binary}"
    );
    assert_eq!(raftkv(&["get", "binary", "--raw"]).stdout, [0xff, 0x00]);
    assert_eq!(code(&cluster.raftkv_with(&["put", "piped"], "from stdin")), 0);
    expect(&["get", "piped"], 0, "from stdin\n");
    let absent = json_of(&raftkv(&["get", "nothing", "--json"]));
    assert_eq!(absent["value"], Value::Null);

    let txn = json!({
        "compares": [{ "key": "piped", "value": "from stdin" }],
        "success": [{ "put": { "key": "t", "value": "1" } }, { "range": { "key": "t" } }],
        "failure": [{ "delete": { "key": "piped" } }],
    })
    .to_string();
    let done = cluster.raftkv_with(&["txn", "--json"], &txn);
    let answer = json_of(&done);
    assert_eq!((code(&done), &answer["succeeded"]), (0, &json!(true)), "{answer}");
    assert_eq!(answer["results"][1]["range"]["kvs"][0]["value"], "1", "{answer}");
    let false_compare = txn.replace("from stdin", "something else");
    assert_eq!(code(&cluster.raftkv_with(&["txn"], &false_compare)), 1);
    expect(&["get", "piped"], 1, "");

    let status = raftkv(&["status"]);
    assert_eq!((code(&status), stdout(&status).lines().count()), (0, 6), "{}", stdout(&status));
    assert!(stdout(&status).lines().nth(4).unwrap().starts_with("cluster "), "{}", stdout(&status));
    // One endpoint is enough to find the others.
    let status =
        json_of(&crate::common::raftkv(&["status", "--json", "--endpoints", &cluster.endpoints[1]], ""));
    assert_eq!(status["nodes"].as_array().map(Vec::len), Some(3), "{status}");
    for node in status["nodes"].as_array().unwrap() {
        for key in ["id", "role", "term", "commit", "applied", "log_bytes", "disk_bytes"] {
            assert!(!node[key].is_null(), "{key}: {node}");
        }
    }
    let bench = raftkv(&[
        "bench",
        "mixed",
        "--clients",
        "4",
        "--seconds",
        "2",
        "--keys",
        "20",
        "--watchers",
        "3",
        "--json",
    ]);
    let figures = json_of(&bench);
    assert!(figures["operations"].as_u64().unwrap() > 0 && figures["failed"] == 0, "{figures}");
    assert!(figures["servers_cpu_seconds_per_1000"].as_f64().unwrap() > 0.0, "{figures}");
    assert!(figures["changes_reported"].as_u64().unwrap() > 0, "{figures}");
    assert_eq!(figures["keys_removed"], 20, "{figures}");
    expect(&["range", "bench/", "--prefix"], 1, "");
}

#[test]
fn a_value_over_the_limit_is_refused() {
    let cluster = Cluster::started();
    for bytes in [1_572_864, 4 << 20] {
        let output = cluster.raftkv_with(&["put", "big"], &"x".repeat(bytes));
        assert_eq!((code(&output), stderr(&output).lines().count()), (2, 1), "{}", stderr(&output));
        assert!(stderr(&output).contains("limit"), "{}", stderr(&output));
    }
    assert_eq!(code(&cluster.raftkv(&["put", "small", "x"])), 0);
}

#[test]
fn a_restarted_node_catches_up() {
    let mut cluster = Cluster::started();
    run(async {
        let client = cluster.client(1);
        let session = client.session(std::time::Duration::from_secs(600)).await.unwrap();
        for n in 0..50 {
            session.put(format!("k{n:03}"), format!("v{n}")).await.unwrap();
        }
        cluster.kill(2);
        for n in 50..100 {
            session.put(format!("k{n:03}"), format!("v{n}")).await.unwrap();
        }
        cluster.start(2);
        let all_keys = Range::of(KeyRange::Prefix("k".into()));
        for endpoint in &cluster.endpoints {
            let client = crate::common::client(std::slice::from_ref(endpoint), 1);
            eventually("the node has applied every put", || async {
                let read = client.range(all_keys.clone(), kv::client::Consistency::Serializable).await;
                read.is_ok_and(|result| result.count == 100 && result.kvs.iter().all(|kv| kv.version == 1))
            })
            .await;
        }
    });
    // Nodes shut down cleanly on SIGTERM.
    for node in cluster.nodes.iter_mut().flatten() {
        node.terminate();
        assert_eq!(node.child.wait().unwrap().code(), Some(0), "{}", cluster.dir.path().display());
    }
}

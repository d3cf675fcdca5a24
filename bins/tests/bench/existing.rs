//! `raftkv bench kubernetes` on a cluster that exists.

use std::io::{BufRead, BufReader, Read};
use std::process::{Command, Output, Stdio};

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use serde_json::{Value, json};

use crate::common::single::{Single, http};
use crate::common::{Process, RAFTKV, code, eventually, patient, raftkv, run, stderr, stdout};

const SMALL: &str = "bench kubernetes --nodes 2 --clients 4 --value-size 1KiB --compact-every 200ms";

fn command(endpoints: &str, line: &str) -> Output {
    raftkv(&patient(&Vec::from_iter(line.split(' ').chain(["--endpoints", endpoints]))), "")
}

#[track_caller]
fn expect_refusal(endpoints: &str, flags: &str, expected: &str) {
    let output = command(endpoints, &format!("{SMALL} {flags}"));
    assert!(code(&output) == 2 && stderr(&output).contains(expected), "{flags}: {output:?}");
}

/// The number of keys, and the revision.
fn contents(node: &Single) -> (u64, u64) {
    let all = node.post("kv/range", "", r#"{"key": "AA==", "range_end": "AA==", "count_only": true}"#);
    let all: Value = serde_json::from_str(&all.body).unwrap();
    let number = |value: &Value| value.as_str().map_or(0, |text| text.parse().unwrap());
    (number(&all["count"]), number(&all["header"]["revision"]))
}

/// Starts a long run, and waits until it has written under load. The function that is returned waits for its exit code and stderr.
fn under_load(node: &Single) -> (Process, impl FnOnce(Process) -> (Option<i32>, String) + use<>) {
    let mut bench = Command::new(RAFTKV);
    bench.args(patient(&Vec::from_iter(SMALL.split(' '))));
    bench.args(["--seconds", "100", "--puts-per-second", "100", "--endpoints", &node.client]);
    let mut bench = Process { child: bench.stderr(Stdio::piped()).spawn().unwrap() };
    let (mut lines, mut errors) = (BufReader::new(bench.child.stderr.take().unwrap()), String::new());
    while !errors.contains("under load") {
        assert!(lines.read_line(&mut errors).unwrap() > 0, "{errors}");
    }
    let (_, filled) = contents(node);
    run(eventually("the load writes", || async { contents(node).1 > filled + 10 }));
    (bench, move |mut bench: Process| {
        lines.read_to_string(&mut errors).unwrap();
        (bench.child.wait().unwrap().code(), errors)
    })
}

#[test]
fn a_store_with_keys_or_history_is_refused_and_stays_as_it_is() {
    let node = Single::started(&[]);
    assert_eq!(code(&command(&node.client, "put precious 1")), 0);
    expect_refusal(&node.client, "--seconds 1", "the store is not empty: it has 1 keys");
    assert_eq!(code(&command(&node.client, "del precious")), 0);
    expect_refusal(&node.client, "--seconds 1", "run `compact 3`");
    assert_eq!(contents(&node), (0, 3));
    assert_eq!(stdout(&command(&node.client, "get precious --revision 2")), "1\n");

    // After the advice it runs, and again after that, because it cleans up.
    assert_eq!(code(&command(&node.client, "compact 3")), 0);
    for _ in 0..2 {
        let output = command(&node.client, &format!("{SMALL} --seconds 2"));
        let (keys, revision) = contents(&node);
        let state = format!("the store is empty again, and compacted at revision {revision}");
        assert!(code(&output) == 0 && keys == 0 && stdout(&output).contains(&state), "{output:?}");
        assert!(stdout(&output).contains("calculated") && stdout(&output).contains("\nmain "), "{output:?}");
    }
    assert!(!node.post("lease/leases", "", "{}").body.contains("ID"), "a lease is left");
}

#[test]
fn wrong_endpoints_and_options_are_refused_before_any_write() {
    let (one, other) = (Single::started(&[]), Single::started(&[]));
    let unreachable = format!("cannot ask the member at {}", one.spare);
    for (second, expected) in [
        (&other.client, "in different clusters"),
        (&one.client, "the same member"),
        (&one.spare, &unreachable),
    ] {
        expect_refusal(&format!("{},{second}", one.client), "--seconds 1", expected);
    }
    // As in 0.2.0, these options start members. `--endpoints` may also stand before the command.
    expect_refusal(&one.client, "--etcd x", "--endpoints is ignored, because --etcd does not apply");
    let line = format!("--endpoints {} {SMALL} --raftkv x", one.client);
    let output = raftkv(&Vec::from_iter(line.split(' ')), "");
    assert!(stderr(&output).contains("--endpoints is ignored, because --raftkv"), "{output:?}");
    let output = command(&one.client, &format!("{SMALL} --keys 5 --seconds 2"));
    assert!(code(&output) == 0 && stderr(&output).contains("is ignored, because --keys"), "{output:?}");
    assert_eq!([contents(&one), contents(&other)], [(0, 1), (0, 1)]);
}

#[test]
fn a_run_cleans_up_when_it_is_interrupted_and_stops_for_other_writers() {
    let node = Single::started(&[]);
    let (bench, wait) = under_load(&node);
    expect_refusal(&node.client, "--seconds 1", "from another run of this benchmark");
    bench.terminate();
    let (exit, errors) = wait(bench);
    assert!(exit == Some(2) && errors.contains("interrupted; the store is empty again"), "{errors}");
    assert_eq!(contents(&node).0, 0);

    let (bench, wait) = under_load(&node);
    let written: Value =
        serde_json::from_str(&node.post("kv/put", "", r#"{"key": "eg==", "value": "MQ=="}"#).body).unwrap();
    let (exit, errors) = wait(bench);
    assert!(exit == Some(2) && errors.contains("the store is in use"), "{errors}");
    assert_eq!(contents(&node).0, 1);
    let old = format!("get z --revision {}", written["header"]["revision"].as_str().unwrap());
    assert_eq!(stdout(&command(&node.client, &old)), "1\n");
}

#[test]
fn a_run_keeps_the_history_of_a_key_that_another_client_has_deleted_at_once() {
    let node = Single::started(&[]);
    let (bench, wait) = under_load(&node);
    let written = node.post("kv/put", "", r#"{"key": "eg==", "value": "MQ=="}"#).body;
    node.post("kv/deleterange", "", r#"{"key": "eg=="}"#);
    let (exit, errors) = wait(bench);
    assert!(exit == Some(2) && errors.contains("their history stays"), "{errors}");
    let written: Value = serde_json::from_str(&written).unwrap();
    let old = format!("get z --revision {}", written["header"]["revision"].as_str().unwrap());
    assert_eq!(stdout(&command(&node.client, &old)), "1\n");
}

/// Starts a node that also serves TLS at its spare address. Its users are `root`, and `tenant` with rights to the benchmark's prefix, and
/// `writer` with rights to all keys. A token expires a second after it is issued.
fn secured() -> Single {
    let mut node = Single::new();
    let (authority_key, key) = (KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
    let mut authority = CertificateParams::default();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    authority.distinguished_name.push(DnType::CommonName, "authority");
    let trusted = authority.self_signed(&authority_key).unwrap().pem();
    let server = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    let server = server.signed_by(&key, &Issuer::new(authority, authority_key)).unwrap().pem();
    for (name, text) in [("ca", trusted), ("cert", server), ("key", key.serialize_pem())] {
        std::fs::write(node.path(name), text).unwrap();
    }
    node.start(&[
        &format!("--listen-client-urls=http://{},https://{}", node.client, node.spare),
        &format!("--cert-file={}", node.path("cert")),
        &format!("--key-file={}", node.path("key")),
        "--bcrypt-cost=4",
        "--auth-token=jwt,ttl=1s",
    ]);
    let post =
        |path: &str, body: Value| assert_eq!(node.post(path, "", &body.to_string()).status, 200, "{path}");
    // `/raftkv-bench/` to `/raftkv-bench0`, and all keys.
    for (name, key, end) in
        [("tenant", "L3JhZnRrdi1iZW5jaC8=", "L3JhZnRrdi1iZW5jaDA="), ("writer", "AA==", "AA==")]
    {
        post("auth/role/add", json!({ "name": name }));
        post(
            "auth/role/grant",
            json!({ "name": name, "perm": { "permType": "READWRITE", "key": key, "range_end": end } }),
        );
    }
    for name in ["root", "tenant", "writer"] {
        post("auth/user/add", json!({ "name": name, "password": "pw" }));
        post("auth/user/grant", json!({ "user": name, "role": name }));
    }
    post("auth/enable", json!({}));
    node
}

#[test]
fn a_run_uses_tls_needs_root_and_outlasts_its_token() {
    let node = secured();
    let (endpoint, tls) = (format!("https://{}", node.spare), format!("--cacert {}", node.path("ca")));
    expect_refusal(&endpoint, &tls, "with the role root");
    expect_refusal(&endpoint, &format!("{tls} --user root:wrong"), "password is wrong");
    expect_refusal(&endpoint, &format!("{tls} --user tenant:pw"), "cannot check that the store is empty");
    expect_refusal(&endpoint, &format!("{tls} --user writer:pw"), "cannot check the right to compact");
    assert!(http(&node.metrics, "GET /metrics", "", "").body.contains("\netcd_mvcc_put_total 0\n"));

    // The watches have opened before a compaction passes their first revision.
    let small = SMALL.replace("200ms", "1s");
    let output = command(&endpoint, &format!("{small} {tls} --user root:pw --seconds 2.5 --json"));
    assert_eq!(code(&output), 0, "{output:?}");
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    let figures = &report["raftkv"];
    assert_eq!(
        (figures["errors"].as_f64(), figures["events_missing"].as_f64()),
        (Some(0.0), Some(0.0)),
        "{report}"
    );
    assert_eq!((&report["cleanup"]["is_done"], &report["servers"]), (&json!(true), &json!(["raftkv"])));
    super::check_threads(figures, 1);
    let metrics = http(&node.metrics, "GET /metrics", "", "").body;
    assert!(metrics.contains(r#"grpc_code="Unauthenticated""#), "no token has expired");
}

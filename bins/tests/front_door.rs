//! Which address serves what, and to whom.

use std::io::{Read, Write};
use std::net::TcpStream;

use crate::common::single::{Single, http};
use crate::common::{PATIENCE, code, eventually, patient, raftkv, run};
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
#[cfg(target_os = "linux")]
fn clients_are_served_on_threads_of_their_own() {
    let node = Single::started(&["--client-threads=3"]);
    let tasks = format!("/proc/{}/task", node.process.as_ref().unwrap().child.id());
    // The number of these threads, and how often they have slept.
    let threads = || {
        let all = std::fs::read_dir(&tasks).unwrap();
        let all = all.filter_map(|task| std::fs::read_to_string(task.ok()?.path().join("status")).ok());
        let sleeps = all.filter(|status| status.starts_with("Name:\tclients\n")).map(|status| {
            let sleeps = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
            sleeps.unwrap().trim().parse::<u64>().unwrap()
        });
        sleeps.fold((0, 0), |(count, sum), sleeps| (count + 1, sum + sleeps))
    };
    run(eventually("all threads have started", || std::future::ready(threads().0 == 3)));
    let before = threads().1;
    for _ in 0..50 {
        assert_eq!(node.post("kv/put", "", KEY).status, 200);
    }
    assert!(threads().1 >= before + 25, "the threads were idle");
    assert_eq!(protocols(&node.client), ["gRPC", "JSON", "WebSocket", "own"]);

    let other = Single::new();
    let (member, dir) = (format!("--member=1={},{}", other.peer, other.client), other.path("data"));
    let refused = raftkv(
        &["serve", "--client-threads=257", "--id=1", &member, "--data-dir", &dir, "--stop-with-stdin"],
        "",
    );
    assert!(String::from_utf8_lossy(&refused.stderr).contains("it must be at most 256"), "{refused:?}");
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

#[test]
fn half_a_request_is_closed_and_an_idle_connection_stays() {
    let node = Single::started(&[]);
    let open = |sent: &str| {
        let mut stream = TcpStream::connect(&node.client).unwrap();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream.write_all(sent.as_bytes()).unwrap();
        stream
    };
    let mut idle = open("GET /version HTTP/1.1\r\n\r\n");
    for mut half in ["P", "PRI * HTTP/2.0\r\n", "GET /version HTTP/1.1\r\nHo"].map(open) {
        half.read_to_end(&mut Vec::new()).unwrap();
    }
    idle.write_all(b"GET /version HTTP/1.1\r\nConnection: close\r\n\r\n").unwrap();
    assert_eq!(std::io::read_to_string(idle).unwrap().matches("etcdserver").count(), 2);
}

#[cfg(target_os = "linux")]
#[test]
fn a_large_json_request_takes_at_most_ten_times_its_size() {
    let node = Single::started(&[]);
    let status = format!("/proc/{}/status", node.process.as_ref().unwrap().child.id());
    let peak_bytes = || {
        let status = std::fs::read_to_string(&status).unwrap();
        let kib = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB"));
        kib.unwrap().trim().parse::<usize>().unwrap() << 10
    };
    assert_eq!(node.post("kv/range", "", KEY).status, 200);
    let before = peak_bytes();
    for (field, element, count, expected) in [
        ("unknown", r#"{"a":0},"#, 500_000, "header"),
        ("success", "{},     ", 500_000, "too many operations"),
        ("compare", "{},     ", 500_000, "too many operations"),
    ] {
        let json = format!(r#"{{"{field}":[{}{{}}]}}"#, element.repeat(count));
        let answer = node.post("kv/txn", "", &json);
        assert!(answer.body.contains(expected), "{answer:?}");
        let grown = peak_bytes() - before;
        assert!(grown < 10 * json.len(), "{field}: {grown} bytes");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn under_the_name_etcd_it_is_a_server_that_notifies_an_abstract_socket() {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{SocketAddr, UnixDatagram};
    use std::process::Command;

    let mut node = Single::new();
    let etcd = node.path("etcd");
    std::os::unix::fs::symlink(crate::common::RAFTKV, &etcd).unwrap();
    for flag in ["--version", "-version"] {
        assert!(
            crate::common::stdout(&Command::new(&etcd).arg(flag).output().unwrap())
                .starts_with("etcd Version: 3.7.")
        );
    }
    let notices = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&etcd).unwrap()).unwrap();
    notices.set_read_timeout(Some(PATIENCE)).unwrap();
    // Images set such a variable.
    node.start_with(
        Command::new(&etcd).env("NOTIFY_SOCKET", format!("@{etcd}")).env("ETCD_VERSION", "3"),
        &[],
    );
    let mut notice = [0; 7];
    notices.recv(&mut notice).unwrap();
    assert_eq!(&notice, b"READY=1");
    let txn = raftkv(&patient(&["txn", "--endpoints", &format!("http://{}", node.client)]), "\u{FEFF}{}");
    assert_eq!(crate::common::stdout(&txn), "SUCCESS\n");
}

#[test]
fn the_flags_for_tokens_and_passwords_take_effect() {
    let node = Single::started(&["--auth-token=jwt,priv-key=/key,ttl=1s", "--bcrypt-cost=5"]);
    let root = r#"{"name":"root","password":"pw","user":"root","role":"root"}"#;
    for path in ["auth/user/add", "auth/user/grant", "auth/enable"] {
        assert_eq!(node.post(path, "", root).status, 200);
    }
    let answer: serde_json::Value =
        serde_json::from_str(&node.post("auth/authenticate", "", root).body).unwrap();
    let token = format!("Authorization: {}\r\n", answer["token"].as_str().unwrap());
    run(eventually("the token ends although it is used", || async {
        node.post("kv/range", &token, KEY).status == 401
    }));
    assert!(node.log().contains("no effect: priv-key"), "{}", node.log());
    let segments = std::fs::read_dir(node.path("data/logs")).unwrap();
    let mut logs = segments.filter_map(|segment| std::fs::read(segment.unwrap().path()).ok());
    assert!(logs.any(|log| log.windows(7).any(|bytes| bytes.starts_with(b"$2") && bytes.ends_with(b"$05$"))));
}

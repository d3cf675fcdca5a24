//! Errors are one line on stderr with exit code 2, and do not affect other nodes.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::time::Duration;

use crate::common::{Cluster, PATIENCE, RAFTKV, code, eventually, now, raftkv, run, stderr, stdout};

/// Runs `raftkv`, which must fail with a last line that contains `expected`.
fn fails(args: &[&str], expected: &str) {
    let output = raftkv(args, "");
    let line = stderr(&output);
    // Log lines may precede it.
    let last = line.lines().last().unwrap_or_default();
    assert_eq!(code(&output), 2, "{args:?}: {line}");
    assert!(last.starts_with("raftkv: ") && last.contains(expected), "{args:?} says: {line}");
}

#[test]
fn an_invalid_configuration() {
    let cluster = Cluster::configured();
    let path = cluster.config(1);
    let path = path.to_str().unwrap();
    let good = std::fs::read_to_string(path).unwrap();
    std::fs::write(path, format!("datadir = \"/tmp\"\n{good}")).unwrap();
    fails(&["serve", "--config", path], "node1.toml:1: unknown key `datadir`; known keys: `id`, `data_dir`");
    fails(&["serve", "--config", "/nowhere/node.toml"], "cannot read /nowhere/node.toml");
    std::fs::write(path, good.replace("id = 1\n\n", "")).unwrap();
    fails(&["serve", "--config", path], "the node has no id");
    std::fs::write(path, &good).unwrap();
    fails(&["serve", "--config", path, "--id", "7"], "node 7 is not among the members");
}

#[test]
fn a_port_that_is_in_use() {
    let cluster = Cluster::configured();
    let held = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = held.local_addr().unwrap().to_string();
    let path = cluster.config(1);
    let serve = ["serve", "--config", path.to_str().unwrap()];
    fails(
        &[&serve[..], &["--client-listen", &taken]].concat(),
        &format!("cannot listen for clients on {taken}"),
    );
    fails(&[&serve[..], &["--peer-listen", &taken]].concat(), &format!("cannot listen for peers on {taken}"));
}

#[test]
fn a_data_directory_of_another_node() {
    let mut cluster = Cluster::started();
    let dir = cluster.dir.path().join("1").display().to_string();
    let ports = crate::common::free_ports(2);
    let (peer, client) = (format!("127.0.0.1:{}", ports[0]), format!("127.0.0.1:{}", ports[1]));
    let config = cluster.config(1).display().to_string();
    let elsewhere = ["--peer-listen", peer.as_str(), "--client-listen", client.as_str()];
    // The directory is in use by a running node.
    fails(&[&["serve", "--config", config.as_str()][..], &elsewhere].concat(), "in use by another process");
    // The directory belongs to another member.
    cluster.kill(1);
    let config2 = cluster.config(2).display().to_string();
    let other = ["serve", "--config", config2.as_str(), "--data-dir", dir.as_str()];
    fails(&[&other[..], &elsewhere].concat(), "member");
    // The other nodes are not affected.
    assert_eq!(code(&cluster.raftkv(&["put", "still", "here"])), 0, "{}", cluster.logs());
}

#[test]
fn garbage_on_a_port_closes_only_that_connection() {
    let cluster = Cluster::started();
    let config = std::fs::read_to_string(cluster.config(1)).unwrap();
    let peers = config
        .lines()
        .filter_map(|line| line.strip_prefix("peer = "))
        .map(|a| a.trim_matches('"').to_owned());
    for address in peers.chain(cluster.endpoints.iter().cloned()) {
        for garbage in [&b"GET nonsense\r\n\r\n"[..], &[0; 64], &[255; 4096]] {
            let mut stream = TcpStream::connect(&address).unwrap();
            stream.set_read_timeout(Some(PATIENCE)).unwrap();
            // The node may have closed the connection.
            let _ = stream.write_all(garbage);
            let mut left = Vec::new();
            match stream.read_to_end(&mut left) {
                Ok(_) => {}
                Err(error) => {
                    assert_ne!(error.kind(), std::io::ErrorKind::WouldBlock, "{address} stays open")
                }
            }
        }
    }
    assert_eq!(code(&cluster.raftkv(&["put", "still", "here"])), 0, "{}", cluster.logs());
    let status = cluster.raftkv(&["status"]);
    assert_eq!(code(&status), 0, "{}", cluster.logs());
}

#[test]
fn idle_connections_do_not_use_up_the_files_of_a_node() {
    let mut cluster = Cluster::configured();
    (1..=3).for_each(|id| cluster.start_with_files(id, 250));
    cluster.wait_for_leader();
    let client = cluster.client(1);
    let open = || TcpStream::connect(&cluster.endpoints[0]).unwrap();
    let _idle: Vec<TcpStream> = (0..300).map(|_| open()).collect();
    // A checkpoint opens files.
    cluster.fill_stores(&client);
    assert_eq!((1..=3).find_map(|id| cluster.ended(id)), None, "{}", cluster.logs());
    assert!(cluster.log(1).contains("too many connections"), "{}", cluster.log(1));
}

#[test]
fn an_output_that_cannot_be_written() {
    let mut cluster = Cluster::configured();
    cluster.start(1);
    run(eventually("node 1 answers", || async { cluster.node_status(1).is_some() }));
    for format in [&[][..], &["--json"]] {
        let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
        let mut status = Command::new(RAFTKV);
        status.args(["status", "--endpoints", &cluster.endpoints[0]]).args(format).stdout(full);
        let output = status.output().unwrap();
        assert_eq!(code(&output), 2, "{}", stderr(&output));
    }
    // A put is done by then, so it must not say that nothing was.
    cluster.start(2);
    cluster.start(3);
    let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
    let mut put = Command::new(RAFTKV);
    put.args([
        "put",
        "k",
        "v",
        "--exactly-once",
        "--timeout",
        "60",
        "--endpoints",
        &cluster.endpoints.join(","),
    ]);
    let output = put.stdout(full).output().unwrap();
    assert!(code(&output) == 3 && stderr(&output).contains("cannot write stdout"), "{}", stderr(&output));
}

/// Runs a client command until it fails with exactly this message, once as text and once in JSON. A busy node may not answer
/// in time: then the outcome of a put is unknown, or the message is another one.
fn fails_in_the_end(cluster: &Cluster, args: &[&str], expected: &str) {
    for format in ["text", "json"] {
        let json: &[&str] = if format == "json" { &["--json"] } else { &[] };
        let args = [args, &["--timeout", "1"], json].concat();
        let begun = now();
        loop {
            let output = cluster.raftkv(&args);
            let (answer, errors) = (stdout(&output), stderr(&output));
            let found = if format == "json" {
                let document: serde_json::Value = serde_json::from_str(&answer).unwrap();
                errors.is_empty() && document["outcome"] == "not_done" && document["error"] == expected
            } else {
                answer.is_empty() && errors == format!("raftkv: {expected}\n")
            };
            if found && code(&output) == 2 {
                break;
            }
            assert!(now().since(begun) < PATIENCE, "{args:?}: expected {expected:?}, not {answer}{errors}");
        }
    }
}

#[test]
fn without_a_majority_the_error_names_the_nodes_to_start() {
    let mut cluster = Cluster::configured();
    cluster.start(2);
    run(eventually("node 2 answers", || async { cluster.node_status(2).is_some() }));
    let with_user = &["put", "k", "v", "--user", "root:secret"][..];
    let [one, _, three] = &cluster.endpoints[..] else { unreachable!() };
    let start = format!("start member 1 ({one}) and member 3 ({three})");
    let not_formed = "the cluster has not formed yet: 1 of 3 voters reachable, and the first start needs all";
    for args in [&["put", "k", "v"], with_user] {
        fails_in_the_end(&cluster, args, &format!("{not_formed}; {start}"));
    }

    cluster.start(1);
    cluster.start(3);
    cluster.wait_for_leader();
    let follows = || cluster.node_status(2).is_some_and(|node| !node["leader"].is_null());
    run(eventually("node 2 knows the leader", || async { follows() }));
    cluster.kill(1);
    cluster.kill(3);
    // The leader steps down when it has not heard from a majority for an election timeout.
    let has_leader = || async { !cluster.json_of(&["status"])["leader"].is_null() };
    run(eventually("nobody leads", || async { !has_leader().await }));
    let start = format!("start member 1 ({}) or member 3 ({})", cluster.endpoints[0], cluster.endpoints[2]);
    for args in [&["put", "k", "v"][..], &["get", "k"], &["member", "list"], with_user] {
        fails_in_the_end(&cluster, args, &format!("no leader: 1 of 3 voters reachable, 2 needed; {start}"));
    }
    let status = cluster.raftkv(&["status"]);
    assert_eq!(code(&status), 1);
    assert!(stdout(&status).contains("no leader: 1 of 3 voters reachable"), "{}", stdout(&status));
}

#[test]
fn usage_errors_are_json_on_request() {
    let output = raftkv(&["get", "--json"], "");
    let document: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    assert!(document["error"].as_str().unwrap().contains("<KEY>"), "{document}");
    assert_eq!(code(&output), 2);
}

#[test]
fn a_cluster_that_does_not_answer() {
    let output = raftkv(&["get", "k", "--endpoints", "127.0.0.1:1", "--timeout", "0.3"], "");
    assert_eq!((code(&output), stderr(&output).lines().count()), (2, 1), "{}", stderr(&output));
    assert!(stderr(&output).starts_with("raftkv: no node answers at 127.0.0.1:1: "), "{}", stderr(&output));
    let output = raftkv(&["put", "k", "v", "--endpoints", "127.0.0.1:1", "--timeout", "0.3"], "");
    assert_eq!(code(&output), 2, "nothing was sent: {}", stderr(&output));
    assert_eq!(code(&raftkv(&["status", "--endpoints", "127.0.0.1:1", "--timeout", "0.3"], "")), 2);
    // Nothing listens there, so a long timeout does not make the command wait.
    let begun = now();
    let dir = tempfile::tempdir().unwrap();
    let (file, dir) = (dir.path().join("backup").display().to_string(), dir.path().display().to_string());
    for args in [
        &["put", "k", "v"][..],
        &["put", "k", "v", "--user", "root:secret"],
        &["snapshot", "save", &file],
        &["bench", "put", "--fdatasync-dir", &dir],
    ] {
        let output = raftkv(&[args, &["--endpoints", "127.0.0.1:1", "--timeout", "600"]].concat(), "");
        let message = stderr(&output);
        assert!(message.starts_with("raftkv: no node answers at 127.0.0.1:1: "), "{args:?}: {message}");
    }
    assert!(now().since(begun) < Duration::from_secs(500), "a command waited for its timeout");
    // A server that accepts the connection and never answers.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let output = raftkv(&["put", "k", "v", "--endpoints", &address, "--timeout", "0.3"], "");
    assert_eq!(code(&output), 2, "no handshake, so nothing was sent: {}", stderr(&output));
    fails(&["txn", "--endpoints", "127.0.0.1:1"], "the transaction on stdin");
}

#[cfg(target_os = "linux")]
#[test]
fn a_node_runs_although_its_log_lines_cannot_be_written() {
    let mut with_full_stderr = Command::new("sh");
    with_full_stderr.args(["-c", r#"exec "$0" serve "$@" 2>/dev/full"#, RAFTKV]);
    let mut node = crate::common::single::Single::new();
    node.start_with(&mut with_full_stderr, &[]);
    assert_eq!(node.post("kv/put", "", r#"{"key": "aw==", "value": "dg=="}"#).status, 200);
}

#[cfg(target_os = "linux")]
#[test]
fn a_node_runs_although_nobody_reads_its_log_lines() {
    // The node holds the pipe open for reading too, and `dd` has filled it.
    let script = r#"mkfifo "$PIPE" && exec 2<>"$PIPE"
        dd if=/dev/zero of="$PIPE" bs=1 oflag=nonblock 2>/dev/null
        exec "$0" serve "$@""#;
    let mut node = crate::common::single::Single::new();
    let mut with_stalled_stderr = Command::new("sh");
    with_stalled_stderr.args(["-c", script, RAFTKV]).env("PIPE", node.path("pipe"));
    node.start_with(&mut with_stalled_stderr, &[]);
    assert_eq!(node.post("kv/put", "", r#"{"key": "aw==", "value": "dg=="}"#).status, 200);
}

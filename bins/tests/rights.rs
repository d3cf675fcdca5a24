//! Rights hold while a member starts, joins and has no majority, and its files are private.

use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::single::{HttpResponse, Single, http};
use crate::common::{Cluster, RAFTKV, code, eventually, raftkv, run, stderr, stdout};

/// The key `k`, and its value `secret` as the gateway shows it.
const READ: &str = r#"{"key": "aw==", "serializable": true}"#;
const VALUE: &str = "c2VjcmV0";

fn post(address: &str, path: &str, body: &str) -> HttpResponse {
    http(address, &format!("POST /v3/{path}"), "", body)
}

fn wait_for_read(address: &str, expected: &str) {
    run(eventually(expected, || async { post(address, "kv/range", READ).body.contains(expected) }));
}

/// A cluster in which the store of member 1 has the key on its disk.
fn with_saved_key() -> Cluster {
    let mut cluster = Cluster::started();
    assert_eq!(code(&cluster.raftkv(&["put", "k", "secret"])), 0);
    wait_for_read(&cluster.endpoints[0], VALUE);
    cluster.stop(1);
    cluster.start(1);
    wait_for_read(&cluster.endpoints[0], VALUE);
    cluster
}

/// Kills all members, and starts only the first.
fn restart_alone(cluster: &mut Cluster) {
    (1..=3).for_each(|id| cluster.kill(id));
    cluster.start(1);
    run(eventually("the liveness probe passes", || async {
        let get = |path: &str| http(&cluster.endpoints[0], &format!("GET {path}"), "", "");
        // It has an id once it has opened its data.
        get("/metrics").body.contains("etcd_server_id") && get("/livez").status == 200
    }));
}

#[test]
fn a_member_that_crashes_after_auth_enable_refuses_on_every_route() {
    let mut cluster = with_saved_key();
    let address = cluster.endpoints[0].clone();
    for (path, body) in [
        ("auth/user/add", r#"{"name": "root", "password": "pw"}"#),
        ("auth/user/grant", r#"{"user": "root", "role": "root"}"#),
        ("auth/enable", "{}"),
    ] {
        assert_eq!(post(&address, path, body).status, 200, "{path}");
    }
    wait_for_read(&address, "user name is empty");
    restart_alone(&mut cluster);

    let txn = format!(r#"{{"success": [{{"request_range": {READ}}}]}}"#);
    let pages = [
        ("POST /v3/kv/range", READ),
        ("POST /v3/kv/txn", &txn),
        ("POST /v3/watch", r#"{"create_request": {"key": "aw==", "start_revision": 1}}"#),
        ("POST /v3/maintenance/hash", "{}"),
        ("GET /ui/state", ""),
    ];
    let commands = [&["get", "k", "--serializable"][..], &["top", "--once"], &["why"]];
    // Each waits for the member to catch up, so all run at once.
    std::thread::scope(|scope| {
        let address = &address;
        for (page, body) in pages {
            scope.spawn(move || {
                let answer = http(address, page, "", body);
                assert!(answer.status != 0 && !answer.body.contains(VALUE), "{page}: {answer:?}");
                assert!(
                    answer.status != 200 || answer.body.contains("user name is empty"),
                    "{page}: {answer:?}"
                );
            });
        }
        for (command, timeout) in
            commands.into_iter().flat_map(|it| [(it, "--timeout=10"), (it, "--timeout=1")])
        {
            scope.spawn(move || {
                let output = raftkv(&[command, &["--endpoints", address, timeout]].concat(), "");
                assert_eq!(code(&output), 2, "{command:?}: {}{}", stdout(&output), stderr(&output));
                assert!(!stderr(&output).contains("start the cluster"), "{command:?}: {}", stderr(&output));
            });
        }
    });

    cluster.start(2);
    wait_for_read(&address, "user name is empty");
    let read = raftkv(&["get", "k", "--user=root:pw", "--timeout=60", "--endpoints", &address], "");
    assert_eq!(stdout(&read), "secret\n", "{}", stderr(&read));
}

#[test]
fn a_login_goes_on_to_the_next_endpoint_if_a_host_is_silent() {
    let single = Single::started(&[]);
    // A listener whose queue is full drops further attempts to connect, like a machine that is off.
    let silent = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
    silent.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
    silent.listen(0).unwrap();
    let address = silent.local_addr().unwrap().as_socket().unwrap();
    let _queued = TcpStream::connect(address).unwrap();
    let endpoints = format!("--endpoints={address},{}", single.client);
    let output = raftkv(&["top", "--once", "--user=root:pw", "--timeout=6", &endpoints], "");
    assert_eq!(code(&output), 0, "{}", stderr(&output));
}

#[test]
fn without_users_a_member_that_crashes_serves_serializable_reads_alone() {
    let mut cluster = with_saved_key();
    // The crash leaves this write in the log.
    assert_eq!(code(&cluster.raftkv(&["put", "other", "value"])), 0);
    restart_alone(&mut cluster);
    wait_for_read(&cluster.endpoints[0], VALUE);
    let read = raftkv(&["get", "k", "--serializable", "--endpoints", &cluster.endpoints[0]], "");
    assert_eq!(stdout(&read), "secret\n", "{}", stderr(&read));
}

/// `path` and everything below it.
fn tree(path: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    entries.flat_map(|entry| tree(&entry.path())).chain([path.to_owned()]).collect()
}

#[test]
fn all_files_are_private_and_only_the_mode_of_a_socket_follows_the_umask() {
    let mut node = Single::new();
    let (socket, backups) = (node.path("socket"), node.path("backups/daily"));
    let urls = format!("--listen-client-urls=http://{},https://{},unix://{socket}", node.client, node.spare);
    let mut command = Command::new("sh");
    command.args(["-c", r#"umask 0 && exec "$0" serve "$@""#, RAFTKV]);
    node.start_with(&mut command, &["--auto-tls", "--force-new-cluster", &urls, "--backup-dir", &backups]);
    let paths = ["data", "backups"].map(|name| tree(Path::new(&node.path(name)))).concat();
    assert!(paths.iter().any(|path| path.ends_with("db")), "sled's files are among {paths:?}");
    let shared = |path: &Path| std::fs::metadata(path).map_or(0, |it| it.permissions().mode() & 0o077);
    let readable: Vec<_> = paths.iter().filter(|path| shared(path) != 0).collect();
    assert!(readable.is_empty(), "{readable:?}");
    assert_eq!(shared(Path::new(&socket)), 0o022);
}

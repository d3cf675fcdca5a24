//! Runs raftkv as a replacement for etcd: with its flags, its variables, its certificates, and its way to add a member.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use crate::common::{
    PATIENCE, Process, RAFTKV, code, eventually, free_ports, patient, raftkv, run, sleep_ms, stderr, stdout,
};
use etcd::proto::etcdserverpb::StatusRequest;
use etcd::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use serde_json::{Value, json};

/// Servers in a temporary directory. Each has a name, a port for clients and one for peers.
struct Servers {
    dir: tempfile::TempDir,
    ports: Vec<(u16, u16)>,
    scheme: &'static str,
    /// What systemd hears from the servers.
    notices: UnixDatagram,
    processes: Vec<Process>,
}

impl Servers {
    fn new(count: usize, scheme: &'static str) -> Self {
        let ports = free_ports(2 * count).chunks(2).map(|ports| (ports[0], ports[1])).collect();
        let dir = tempfile::tempdir().unwrap();
        let notices = UnixDatagram::bind(dir.path().join("notices")).unwrap();
        Self { dir, ports, scheme, notices, processes: Vec::new() }
    }

    fn client(&self, number: usize) -> String {
        format!("127.0.0.1:{}", self.ports[number].0)
    }

    fn peer_url(&self, number: usize) -> String {
        format!("{}://127.0.0.1:{}", self.scheme, self.ports[number].1)
    }

    /// The value of `--initial-cluster` for the first `count` servers.
    fn initial_cluster(&self, count: usize) -> String {
        // The order does not matter.
        let members = (0..count).rev().map(|number| format!("infra{number}={}", self.peer_url(number)));
        members.collect::<Vec<_>>().join(",")
    }

    fn log(&self, number: usize) -> String {
        std::fs::read_to_string(self.dir.path().join(format!("log{number}"))).unwrap_or_default()
    }

    fn logs(&self) -> String {
        (0..self.ports.len()).map(|number| format!("--- {number}\n{}", self.log(number))).collect()
    }

    /// Starts a server with some options as flags, and some as variables.
    fn start(&mut self, number: usize, members: usize, more: &[&str]) {
        let log = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.dir.path().join(format!("log{number}")))
            .unwrap();
        let client_url = format!("{}://{}", self.scheme, self.client(number));
        let child = Command::new(RAFTKV)
            .args(["serve", "--stop-with-stdin", "--quota-backend-bytes=1000", "--election-timeout=3000"])
            .arg(format!("--listen-client-urls={client_url}"))
            .arg(format!("--advertise-client-urls={client_url}"))
            .args(more)
            .env("NOTIFY_SOCKET", self.dir.path().join("notices"))
            .env("ETCD_NAME", format!("infra{number}"))
            .env("ETCD_DATA_DIR", self.dir.path().join(format!("infra{number}.etcd")))
            .env("ETCD_LISTEN_PEER_URLS", self.peer_url(number))
            .env("ETCD_INITIAL_ADVERTISE_PEER_URLS", self.peer_url(number))
            .env("ETCD_INITIAL_CLUSTER", self.initial_cluster(members))
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .unwrap();
        self.processes.push(Process { child });
    }

    /// Calls the JSON gateway. `None` if that fails.
    fn call(&self, number: usize, path: &str, body: &Value) -> Option<Value> {
        self.ask(number, &format!("POST /v3/{path}"), &body.to_string())
            .map(|answer| serde_json::from_str(&answer).unwrap())
    }

    /// Sends a request over HTTP. `None` if it fails.
    fn ask(&self, number: usize, method_and_path: &str, body: &str) -> Option<String> {
        self.ask_with(number, method_and_path, "", body)
    }

    /// Each of the `headers` ends with a line break.
    fn ask_with(&self, number: usize, method_and_path: &str, headers: &str, body: &str) -> Option<String> {
        let address = self.client(number);
        let mut stream = TcpStream::connect(&address).ok()?;
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        let request = format!(
            "{method_and_path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n{headers}\
             Content-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(request.as_bytes()).ok()?;
        let mut response = String::new();
        stream.read_to_string(&mut response).ok()?;
        let (head, body) = response.split_once("\r\n\r\n")?;
        head.starts_with("HTTP/1.1 200").then(|| body.to_owned())
    }

    /// A command gives up after a second of refused connections, whatever its `--timeout`.
    fn wait_until_listening(&self, number: usize) {
        run(eventually(&format!("server {number} listens"), || async {
            TcpStream::connect(self.client(number)).is_ok()
        }));
    }

    fn wait(&self, number: usize) {
        let put = json!({ "key": "a2V5", "value": "dmFsdWU=" });
        run(eventually(&format!("server {number} serves"), || async {
            self.call(number, "kv/put", &put).is_some()
        }));
    }

    /// The members as a server lists them.
    fn members(&self, number: usize) -> Vec<Value> {
        let listed = self.call(number, "cluster/member/list", &json!({})).unwrap_or_default();
        listed["members"].as_array().cloned().unwrap_or_default()
    }
}

#[test]
fn a_cluster_starts_with_etcds_options_and_takes_a_new_member() {
    let mut servers = Servers::new(4, "http");
    for number in 0..3 {
        servers.start(number, 3, &[]);
    }
    (0..3).for_each(|number| servers.wait(number));
    let mut notice = [0; 100];
    let length = servers.notices.recv(&mut notice).unwrap();
    assert_eq!(notice[..length].trim_ascii_end(), b"READY=1");
    assert!(servers.log(0).contains("--quota-backend-bytes is accepted but has no effect"));
    let members = servers.members(1);
    for (number, member) in members.iter().enumerate() {
        let client = format!("http://{}", servers.client(number));
        assert_eq!(member["name"], format!("infra{number}"));
        assert_eq!(
            (&member["peerURLs"][0], &member["clientURLs"][0]),
            (&json!(servers.peer_url(number)), &json!(client))
        );
    }
    assert_eq!(members.len(), 3);

    // Any member takes the request. The new one starts afterwards, and finds its id by its address.
    let added = servers.call(2, "cluster/member/add", &json!({ "peerURLs": [servers.peer_url(3)] })).unwrap();
    assert_eq!(
        (&added["member"]["name"], &added["member"]["isLearner"]),
        (&Value::Null, &Value::Null),
        "{added}"
    );
    assert_eq!(added["members"].as_array().unwrap().len(), 4);
    servers.start(3, 4, &["--initial-cluster-state=existing"]);
    let endpoints = servers.client(3);
    run(eventually("the new member votes", || async {
        let listed = raftkv(&["member", "list", "--json", "--endpoints", &endpoints], "");
        let listed: Value = serde_json::from_slice(&listed.stdout).unwrap_or_default();
        listed["members"][3]["role"] == "voter"
    }));
    let newest = servers.members(0).pop().unwrap();
    assert_eq!((&newest["name"], &newest["ID"]), (&json!("infra3"), &added["member"]["ID"]));

    // A new address replaces the one in the options of each server.
    let moved = servers.peer_url(0).replace("127.0.0.1", "localhost");
    let update = json!({ "ID": members[0]["ID"], "peerURLs": [moved] });
    servers.call(1, "cluster/member/update", &update).unwrap();
    for number in 0..4 {
        run(eventually("the new address is listed", || async {
            servers.members(number).first().is_some_and(|member| member["peerURLs"][0] == moved)
        }));
    }

    // After a restart it knows its id, whatever the options say, and announces its new address for clients.
    servers.processes.pop();
    servers.ports[3].0 = free_ports(1)[0];
    servers.start(3, 4, &["--initial-cluster-state=new"]);
    servers.wait(3);
    run(eventually("the new address is announced", || async {
        let moved = format!("http://{}", servers.client(3));
        servers.members(0).last().is_some_and(|member| member["clientURLs"][0] == moved)
    }));
}

#[test]
fn a_learner_tells_systemd_that_it_has_started_and_is_ready_after_its_promotion() {
    start_and_promote_a_learner(&[]);
}

#[test]
fn a_self_healing_learner_that_replaces_nobody_tells_systemd_that_it_has_started() {
    start_and_promote_a_learner(&["--self-healing"]);
}

fn start_and_promote_a_learner(flags_of_learner: &[&str]) {
    let mut servers = Servers::new(2, "http");
    servers.start(0, 1, &[]);
    servers.wait(0);
    servers.notices.recv(&mut [0; 100]).unwrap();
    let learner = json!({ "peerURLs": [servers.peer_url(1)], "isLearner": true });
    let id = servers.call(0, "cluster/member/add", &learner).unwrap()["member"]["ID"].clone();
    servers.start(1, 2, &[flags_of_learner, &["--initial-cluster-state=existing"]].concat());
    let passes = |page: &str| std::future::ready(servers.ask(1, &format!("GET {page}"), "").is_some());
    run(eventually("the learner has caught up", || passes("/readyz?exclude=non_learner")));
    assert!(!run(passes("/readyz")));
    servers.notices.set_read_timeout(Some(PATIENCE)).unwrap();
    let mut notice = [0; 8];
    servers.notices.recv(&mut notice).unwrap();
    assert_eq!(&notice, b"READY=1\n");

    let promoted = || servers.call(0, "cluster/member/promote", &json!({ "ID": id })).is_some();
    run(eventually("the learner is promoted", || std::future::ready(promoted())));
    run(eventually("the voter is ready", || passes("/readyz")));
}

#[test]
fn the_data_directory_of_etcd_is_refused_and_left_alone() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir_all(dir.path().join("member/snap")).unwrap();
    let data_dir = format!("--data-dir={}", dir.path().display());
    // The options are wrong as well, but that must not hide the reason.
    let refused = raftkv(&["serve", &data_dir, "--initial-cluster-state=existing"], "");
    let message = stderr(&refused);
    assert_eq!((code(&refused), message.lines().count()), (2, 1), "{message}");
    assert!(message.contains("holds the data of etcd") && message.contains("raftkv migrate"), "{message}");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "nothing is written there");
}

#[test]
fn a_member_starts_again_whatever_its_options_say_about_the_first_start() {
    let mut servers = Servers::new(1, "http");
    servers.start(0, 1, &[]);
    servers.wait(0);
    servers.call(0, "kv/put", &json!({ "key": "Zmlyc3Q=", "value": "MQ==" })).unwrap();
    for outdated in [
        "--initial-cluster-state=existing",
        "--initial-cluster=other=http://127.0.0.1:1",
        "--initial-advertise-peer-urls=http://localhost:1",
    ] {
        servers.processes.clear();
        servers.start(0, 1, &[outdated]);
        servers.wait(0);
    }
    let range = servers.call(0, "kv/range", &json!({ "key": "Zmlyc3Q=" })).unwrap();
    assert_eq!(range["kvs"][0]["value"], "MQ==", "{range}");
}

#[test]
fn a_configuration_file_of_etcd_replaces_all_flags() {
    let mut servers = Servers::new(1, "http");
    let path = servers.dir.path().join("etcd.conf.yml");
    let (client, peer, data) = (servers.client(0), servers.peer_url(0), servers.dir.path().join("data"));
    let text = format!(
        "name: from-file\ndata-dir: {}\nlisten-client-urls: http://{client}\nadvertise-client-urls: http://{client}\n\
         listen-peer-urls: {peer}\ninitial-advertise-peer-urls: {peer}\ninitial-cluster: from-file={peer}\n\
         discovery:\ncert_file: c\nclient-transport-security:\n  cert-file:\n  auto-tls: no\n",
        data.display()
    );
    std::fs::write(&path, text).unwrap();
    let file = format!("--config-file={}", path.display());
    servers.start(0, 1, &[&file, "--name=from-flag"]);
    servers.wait(0);
    assert_eq!(servers.members(0)[0]["name"], "from-file");
    assert!(data.join("identity").exists());
    assert!(servers.log(0).lines().any(|line| line.contains("WARN") && line.contains("`cert_file`")));

    std::fs::write(&path, "name: a\nauto-tls: perhaps\n").unwrap();
    let refused = stderr(&raftkv(&["serve", &file], ""));
    assert!(refused.contains("etcd.conf.yml: ") && refused.contains("neither true nor false"), "{refused}");
}

/// Writes the files of an authority, and a certificate for loopback that it has signed.
fn certificates(servers: &Servers) -> [PathBuf; 3] {
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = params.self_signed(&key).unwrap();
    let issuer = Issuer::new(params, key);
    let key = KeyPair::generate().unwrap();
    let cert = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap().signed_by(&key, &issuer).unwrap();
    let files = [("ca.pem", ca.pem()), ("cert.pem", cert.pem()), ("key.pem", key.serialize_pem())];
    files.map(|(name, text)| {
        let path = servers.dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        path
    })
}

#[test]
fn clients_and_members_prove_who_they_are() {
    let mut servers = Servers::new(3, "https");
    let [ca, cert, key] = certificates(&servers).map(|path| path.display().to_string());
    let options = [
        ("cert-file", &cert),
        ("key-file", &key),
        ("trusted-ca-file", &ca),
        ("peer-cert-file", &cert),
        ("peer-key-file", &key),
        ("peer-trusted-ca-file", &ca),
    ];
    let options = options.map(|(flag, path)| format!("--{flag}={path}"));
    let options: Vec<_> = options.iter().map(String::as_str).chain(["--client-cert-auth"]).collect();
    for number in 0..3 {
        servers.start(number, 3, &options);
    }
    let endpoints: Vec<_> = (0..3).map(|number| servers.client(number)).collect();
    let endpoints = endpoints.join(",");
    let get = ["get", "k", "--timeout", "60", "--endpoints", &endpoints];
    let with_certificate = ["--cacert", &ca, "--cert", &cert, "--key", &key];
    let put = ["put", "k", "v", "--timeout", "60", "--endpoints", &endpoints];
    servers.wait_until_listening(0);
    let done = raftkv(&[&put[..], &with_certificate].concat(), "");
    assert_eq!(code(&done), 0, "{}\n{}", stderr(&done), servers.logs());
    assert_eq!(stdout(&raftkv(&[&get[..], &with_certificate].concat(), "")), "v\n");

    // On a busy machine, there may be no answer in time.
    let without = ["get", "k", "--timeout", "1", "--endpoints", &endpoints, "--cacert", &ca];
    run(eventually("a client without a certificate is told why it is refused", || async {
        let refused = raftkv(&without, "");
        assert_eq!(code(&refused), 2, "{}", stdout(&refused));
        stderr(&refused).contains("TLS: the other side has refused the connection")
    }));
    run(eventually("status tells it too", || async {
        stderr(&raftkv(&[&["status"], &without[2..]].concat(), ""))
            .contains("TLS: the other side has refused")
    }));
    let plain = ["get", "k", "--timeout", "1", "--endpoints", &endpoints];
    for reason in ["the other side has sent no certificate", "the other side does not use TLS"] {
        run(eventually(&format!("a server logs that {reason}"), || async {
            assert_eq!(code(&raftkv(&plain, "")), 2);
            servers.logs().contains(reason)
        }));
    }
    assert_eq!(stdout(&raftkv(&[&get[..], &with_certificate].concat(), "")), "v\n", "others do not notice");
}

/// One server, whose user `root` has the password `secret`.
fn with_authentication() -> Servers {
    let mut servers = Servers::new(1, "http");
    servers.start(0, 1, &[]);
    servers.wait(0);
    for (path, body) in [
        ("auth/user/add", json!({ "name": "root", "password": "secret" })),
        ("auth/user/grant", json!({ "user": "root", "role": "root" })),
        ("auth/enable", json!({})),
    ] {
        assert!(servers.call(0, path, &body).is_some(), "{path}\n{}", servers.logs());
    }
    servers
}

#[test]
fn commands_authenticate_their_user() {
    let servers = with_authentication();
    let endpoint = servers.client(0);
    let get =
        |user: &[&str]| raftkv(&patient(&[&["get", "key", "--endpoints", &endpoint], user].concat()), "");
    let allowed = get(&["--user", "root:secret"]);
    assert_eq!(stdout(&allowed), "value\n", "{}", stderr(&allowed));
    let mut without_password = patient(&["get", "key", "--endpoints", &endpoint, "--user", "root"]);
    assert_eq!(stdout(&raftkv(&without_password, "secret\r\n")), "value\n");
    let from_variable =
        Command::new(RAFTKV).args(&without_password).env("RAFTKV_PASSWORD", "secret").output();
    assert_eq!(stdout(&from_variable.unwrap()), "value\n");
    without_password[0] = "put";
    assert!(stderr(&raftkv(&without_password, "")).contains("set RAFTKV_PASSWORD"), "stdin is for the value");
    for (user, expected) in [
        (&["--user", "root:wrong"][..], "the user \"root\" or its password is wrong"),
        (&[], "a request needs a user; give one with --user or RAFTKV_USER"),
    ] {
        let refused = get(user);
        assert!(code(&refused) == 2 && stderr(&refused).contains(expected), "{}", stderr(&refused));
    }
}

// A token also ends after an hour, on members where it was not used in the last half hour.
#[test]
fn long_commands_authenticate_again_when_their_token_has_ended() {
    let mut servers = with_authentication();
    let endpoint = servers.client(0);
    let as_root = patient(&["--endpoints", &endpoint, "--user", "root:secret"]);
    let command = |args: &[&str]| assert_eq!(code(&raftkv(&[args, &as_root].concat(), "")), 0, "{args:?}");
    let start = |args: &[&str]| {
        let mut command = Command::new(RAFTKV);
        let mut child =
            command.args(args).args(&as_root).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
        (Process { child }, lines)
    };
    command(&["put", "watched", "1"]);
    command(&["lease", "grant", "45", "--id", "beef"]);
    let (mut watch, mut events) = start(&["watch", "watched", "--from-revision", "1"]);
    let (_keeper, mut renewals) = start(&["lease", "keep-alive", "beef"]);
    assert_eq!(events.next().unwrap(), "put\twatched\t1");
    assert!(renewals.next().is_some());

    // Setting a password ends the user's tokens.
    let root = json!({ "name": "root", "password": "secret" });
    let token = servers.call(0, "auth/authenticate", &root).unwrap();
    let header = format!("Authorization: {}\r\n", token["token"].as_str().unwrap());
    servers.ask_with(0, "POST /v3/auth/user/changepw", &header, &root.to_string()).unwrap();
    command(&["put", "watched", "2"]);
    // No server answers when the watch wants a new token.
    let mut warnings = BufReader::new(watch.child.stderr.take().unwrap()).lines();
    assert!(warnings.any(|line| line.unwrap().contains("authenticating again")));
    servers.processes.clear();
    run(sleep_ms(500));
    servers.start(0, 1, &[]);
    run(eventually("the server answers again", || async {
        servers.call(0, "auth/authenticate", &root).is_some()
    }));
    command(&["put", "watched", "3"]);
    for value in ["2", "3"] {
        assert_eq!(events.next(), Some(format!("put\twatched\t{value}")));
    }
    assert!(renewals.next().is_some());
}

#[test]
fn members_can_make_their_own_certificates() {
    let mut servers = Servers::new(3, "https");
    for number in 0..3 {
        servers.start(number, 3, &["--auto-tls", "--peer-auto-tls"]);
    }
    let dir = servers.dir.path().to_owned();
    let certificates = || -> String {
        let files = (0..3).map(|number| dir.join(format!("infra{number}.etcd/fixtures/client/cert.pem")));
        files.map(|file| std::fs::read_to_string(file).unwrap_or_default()).collect()
    };
    run(eventually("the certificates are made", || async {
        certificates().matches("-----END").count() == 3
    }));
    let (made, trusted) = (certificates(), dir.join("trusted").display().to_string());
    std::fs::write(&trusted, &made).unwrap();
    let endpoint = servers.client(0);
    let put = [
        "put",
        "--exactly-once",
        "k",
        "v",
        "--timeout",
        "60",
        "--endpoints",
        &endpoint,
        "--cacert",
        &trusted,
    ];
    servers.wait_until_listening(0);
    let done = raftkv(&put, "");
    assert_eq!(code(&done), 0, "{}\n{}", stderr(&done), servers.logs());
    servers.processes.remove(0);
    servers.start(0, 3, &["--auto-tls", "--peer-auto-tls"]);
    servers.wait_until_listening(0);
    let done = raftkv(&put, "");
    assert_eq!(code(&done), 0, "{}\n{}", stderr(&done), servers.logs());
    assert!(certificates() == made, "it uses the same certificate again");
}

#[test]
fn the_metrics_of_etcds_dashboard_and_alerts_exist() {
    // What the expressions in `contrib/mixin` of etcd read, except for `etcd_disk_backend_commit_duration_seconds`.
    const NAMES: [&str; 17] = [
        "etcd_disk_wal_fsync_duration_seconds_bucket{",
        "etcd_mvcc_db_total_size_in_bytes ",
        "etcd_mvcc_db_total_size_in_use_in_bytes ",
        "etcd_network_client_grpc_received_bytes_total ",
        "etcd_network_client_grpc_sent_bytes_total ",
        "etcd_network_peer_received_bytes_total{From=",
        "etcd_network_peer_round_trip_time_seconds_bucket{To=",
        "etcd_network_peer_sent_bytes_total{To=",
        "etcd_network_peer_sent_failures_total{To=",
        "etcd_server_has_leader ",
        "etcd_server_leader_changes_seen_total ",
        "etcd_server_proposals_failed_total ",
        "etcd_server_quota_backend_bytes ",
        "grpc_server_handled_total{",
        "grpc_server_handling_seconds_bucket{",
        "grpc_server_started_total{",
        "process_resident_memory_bytes ",
    ];
    let mut servers = Servers::new(3, "http");
    for number in 0..3 {
        servers.start(number, 3, &[]);
    }
    (0..3).for_each(|number| servers.wait(number));
    let channel = tonic::transport::Endpoint::from_shared(format!("http://{}", servers.client(0))).unwrap();
    run(async {
        let mut maintenance = MaintenanceClient::new(channel.connect_lazy());
        maintenance.status(StatusRequest::default()).await.unwrap();
    });
    let stopped = servers.members(0)[2]["ID"].as_str().unwrap().parse::<u64>().unwrap();
    servers.processes.pop();
    run(eventually("all metrics exist", || async {
        // Makes the leader send something.
        servers.call(0, "kv/put", &json!({ "key": "a2V5" }));
        // A follower sends nothing to the stopped member.
        let pages = [0, 1].map(|number| servers.ask(number, "GET /metrics", "").unwrap());
        let failures = format!("etcd_network_peer_sent_failures_total{{To=\"{stopped:x}\"}}");
        NAMES.iter().all(|name| pages.iter().any(|page| page.lines().any(|line| line.starts_with(name))))
            && pages.iter().any(|page| page.contains(&failures))
    }));
}

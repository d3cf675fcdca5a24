//! Real members move to other addresses and to TLS, as docs/operating/change-addresses.md and
//! docs/operating/tls.md#move-to-tls describe it.

use std::collections::BTreeSet;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crate::common::single::{Single, http};
use crate::common::{
    Cluster, Process, RAFTKV, code, eventually, free_ports, now, raftkv, run, sleep_ms, stderr, stdout,
};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use raft::clock::RealClock;
use raft::core::NodeId;
use raft::net::RealNet;
use raft::transport::{PeerOptions, probe};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use serde_json::{Value, json};

/// A move that depended on an election timeout would pause the writes for this long.
const ELECTION_MS: u64 = 3_000;

fn free_address() -> String {
    format!("127.0.0.1:{}", free_ports(1)[0])
}

fn wait(what: &str, condition: impl Fn() -> bool) {
    run(eventually(what, || std::future::ready(condition())));
}

fn post(address: &str, path: &str, body: &Value) -> Result<Value, String> {
    let response = http(address, &format!("POST /v3/{path}"), "", &body.to_string());
    if response.status == 200 {
        Ok(serde_json::from_str(&response.body).unwrap())
    } else {
        Err(response.body)
    }
}

fn answers_without_tls(id: usize, address: &str) -> bool {
    run(probe(&RealClock, &RealNet, &PeerOptions::default(), NodeId(9), address, NodeId(id as u64))).is_ok()
}

/// Writes `ca.pem`, `cert.pem` and `key.pem`.
fn write_certificates(dir: &std::path::Path) {
    let (key, mut params) = (KeyPair::generate().unwrap(), CertificateParams::default());
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = params.self_signed(&key).unwrap();
    let (issuer, key) = (Issuer::new(params, key), KeyPair::generate().unwrap());
    let hosts = CertificateParams::new(["127.0.0.1".to_owned(), "localhost".to_owned()]).unwrap();
    let cert = hosts.signed_by(&key, &issuer).unwrap();
    for (name, text) in [("ca.pem", ca.pem()), ("cert.pem", cert.pem()), ("key.pem", key.serialize_pem())] {
        std::fs::write(dir.join(name), text).unwrap();
    }
}

const CERTIFICATES: [&str; 3] =
    ["--peer-cert-file=cert.pem", "--peer-key-file=key.pem", "--peer-trusted-ca-file=ca.pem"];

struct Member {
    client: String,
    /// Its URLs for peers, separated by commas.
    peer: String,
    process: Option<Process>,
}

/// Members with etcd's flags.
struct Members {
    dir: tempfile::TempDir,
    members: Mutex<Vec<Member>>,
}

impl Drop for Members {
    fn drop(&mut self) {
        for n in (0..4).filter(|_| std::thread::panicking()) {
            let log = std::fs::read_to_string(self.dir.path().join(format!("{n}.log")));
            eprintln!("--- m{n}\n{}", log.unwrap_or_default());
        }
    }
}

impl Members {
    fn new(count: usize) -> Self {
        let members = Self { dir: tempfile::tempdir().unwrap(), members: Mutex::default() };
        write_certificates(members.dir.path());
        (0..count).for_each(|_| members.add());
        members
    }

    /// Three members that have formed a cluster, and have recorded their URLs.
    fn started(flags: &[&str]) -> Self {
        let members = Self::new(3);
        (0..3).for_each(|n| members.start(n, &members.initial_cluster(), flags));
        members.wait_until_listed();
        let has_urls = || {
            let listed = raftkv(&["member", "list", "--endpoints", &members.client(0)], "");
            stdout(&listed).matches("http://").count() == 6
        };
        wait("the members have announced their URLs", has_urls);
        members
    }

    fn add(&self) {
        let member =
            Member { client: free_address(), peer: format!("http://{}", free_address()), process: None };
        self.members.lock().unwrap().push(member);
    }

    fn with<T>(&self, n: usize, act: impl FnOnce(&mut Member) -> T) -> T {
        act(&mut self.members.lock().unwrap()[n])
    }

    fn count(&self) -> usize {
        self.members.lock().unwrap().len()
    }

    fn client(&self, n: usize) -> String {
        self.with(n, |member| member.client.clone())
    }

    fn peer_urls(&self, n: usize) -> Vec<String> {
        self.with(n, |member| member.peer.split(',').map(str::to_owned).collect())
    }

    fn initial_cluster(&self) -> String {
        let urls = (0..self.count())
            .flat_map(|n| self.peer_urls(n).into_iter().map(move |url| format!("m{n}={url}")));
        urls.collect::<Vec<_>>().join(",")
    }

    fn start(&self, n: usize, initial_cluster: &str, flags: &[&str]) {
        self.start_with_list(n, &format!("--initial-cluster={initial_cluster}"), flags);
    }

    fn start_with_list(&self, n: usize, list_flag: &str, flags: &[&str]) {
        let log =
            std::fs::File::options().create(true).append(true).open(self.dir.path().join(format!("{n}.log")));
        let (client, peer) = (self.client(n), self.peer_urls(n).join(","));
        let line = format!(
            "serve --stop-with-stdin --name=m{n} --election-timeout={ELECTION_MS} {list_flag} \
             --listen-client-urls=http://{client} --advertise-client-urls=http://{client} \
             --listen-peer-urls={peer} --initial-advertise-peer-urls={peer}"
        );
        let mut command = Command::new(RAFTKV);
        command
            .args(line.split(' '))
            .args(flags)
            .current_dir(&self.dir)
            .stdin(Stdio::piped())
            .stderr(log.unwrap());
        let process = Process { child: command.spawn().unwrap() };
        self.with(n, |member| member.process = Some(process));
    }

    fn stop(&self, n: usize) {
        let mut process = self.with(n, |member| member.process.take()).unwrap();
        process.terminate();
        // Waiting would close its stdin.
        while process.child.try_wait().unwrap().is_none() {
            run(sleep_ms(5));
        }
    }

    fn kill(&self, n: usize) {
        drop(self.with(n, |member| member.process.take()));
    }

    /// Gives a member new ports, and two URLs for peers: by name and by address.
    fn renumber(&self, n: usize) {
        let peer =
            format!("http://{},http://{}", free_address().replace("127.0.0.1", "localhost"), free_address());
        self.with(n, |member| (member.client, member.peer) = (free_address(), peer));
    }

    fn listed(&self, n: usize) -> Vec<Value> {
        let listed = post(&self.client(n), "cluster/member/list", &json!({ "linearizable": true }));
        listed.unwrap_or_default()["members"].as_array().cloned().unwrap_or_default()
    }

    /// Waits until each member has a leader, and lists all with their current URLs.
    fn wait_until_listed(&self) {
        let urls = |n| json!([self.peer_urls(n), [format!("http://{}", self.client(n))]]);
        let expected: Vec<Value> = (0..self.count()).map(urls).collect();
        let listed = |n| self.listed(n).into_iter().map(|it| json!([it["peerURLs"], it["clientURLs"]]));
        for n in 0..self.count() {
            wait(&format!("m{n} lists {expected:?}"), || listed(n).eq(expected.iter().cloned()));
        }
    }

    fn leader(&self) -> usize {
        let leads = |n: &usize| {
            let status = post(&self.client(*n), "maintenance/status", &json!({}));
            status.is_ok_and(|status| status["leader"] == status["header"]["member_id"])
        };
        loop {
            if let Some(leader) = (0..self.count()).find(leads) {
                return leader;
            }
            self.wait_until_listed();
        }
    }

    /// Runs `change` while a client writes through all members in turn. Checks that no acknowledged write is lost, and returns
    /// the longest time without one.
    fn under_writes(&self, change: impl FnOnce()) -> Duration {
        /// Also stops the writer if `change` panics.
        struct Stop<'a>(&'a AtomicBool);
        impl Drop for Stop<'_> {
            fn drop(&mut self) {
                self.0.store(true, Ordering::Relaxed);
            }
        }
        static KEYS: AtomicU64 = AtomicU64::new(0);
        let (is_over, acknowledged, longest) =
            (AtomicBool::new(false), Mutex::new(Vec::new()), Mutex::new(Duration::ZERO));
        let last = Mutex::new(now());
        let write = |n: usize| {
            while !is_over.load(Ordering::Relaxed) {
                let key = STANDARD.encode(format!("k{}", KEYS.fetch_add(1, Ordering::Relaxed)));
                if post(&self.client(n), "kv/put", &json!({ "key": key })).is_ok() {
                    acknowledged.lock().unwrap().push(key);
                    let (mut last, mut longest) = (last.lock().unwrap(), longest.lock().unwrap());
                    (*longest, *last) = (now().since(*last).max(*longest), now());
                }
                run(sleep_ms(10));
            }
        };
        let count = || acknowledged.lock().unwrap().len();
        std::thread::scope(|scope| {
            let _stop = Stop(&is_over);
            for n in 0..self.count() {
                scope.spawn(move || write(n));
            }
            wait("writes succeed before the change", || count() > 0);
            change();
            let before = count();
            wait("writes succeed after the change", || count() > before);
        });
        for n in 0..self.count() {
            let all = json!({ "key": STANDARD.encode("k"), "range_end": STANDARD.encode("l") });
            let range = post(&self.client(n), "kv/range", &all).unwrap();
            let keys: BTreeSet<_> =
                range["kvs"].as_array().unwrap().iter().filter_map(|it| it["key"].as_str()).collect();
            assert!(
                acknowledged.lock().unwrap().iter().all(|key| keys.contains(key.as_str())),
                "m{n} lacks a write"
            );
        }
        longest.into_inner().unwrap()
    }

    /// Waits until a command fails with these words. It must never say that waiting helps, once the members have tried.
    fn explains(&self, words: &str) {
        let endpoints = (0..self.count()).map(|n| self.client(n)).collect::<Vec<_>>().join(",");
        wait(words, || {
            let error = stderr(&raftkv(&["put", "k", "v", "--timeout", "1", "--endpoints", &endpoints], ""));
            eprintln!("{error}");
            error.contains(words) && !error.contains("try again")
        });
    }
}

/// Repeats `attempt` if the writes pause for a second. A busy machine can stall once, but a flaw shows every time.
fn expect_short_pause(mut attempt: impl FnMut() -> Duration) {
    let mut pauses = Vec::new();
    while pauses.last().is_none_or(|pause| *pause >= Duration::from_secs(1)) {
        assert!(pauses.len() < 4, "the writes paused for {pauses:?}");
        pauses.push(attempt());
    }
    eprintln!("the writes paused for {pauses:?}");
}

#[test]
fn members_move_one_at_a_time_and_all_at_once_under_writes() {
    let members = Members::started(&[]);
    // Nobody is told: the others keep their flags, and this one its list.
    let first = members.initial_cluster();
    let move_one = |n| {
        members.stop(n);
        members.renumber(n);
        members.start(n, &first, &[]);
        members.wait_until_listed();
    };
    for n in 0..3 {
        expect_short_pause(|| members.under_writes(|| move_one(n)));
    }
    expect_short_pause(|| members.under_writes(|| move_one(members.leader())));

    members.under_writes(|| {
        (0..3).for_each(|n| members.kill(n));
        (0..3).for_each(|n| members.renumber(n));
        (0..3).for_each(|n| members.start(n, &members.initial_cluster(), &[]));
        members.wait_until_listed();
    });

    // It takes seconds to find that an address is silent. Until then the member is not ready, because `member add` would print that address.
    members.stop(0);
    let silent = std::net::TcpListener::bind(raft::address::host_port(&members.peer_urls(0)[1])).unwrap();
    members.renumber(0);
    members.start(0, &members.initial_cluster(), &[]);
    wait("m0 is ready", || http(&members.client(0), "GET /readyz", "", "").status == 200);
    assert_eq!(members.listed(0)[0]["peerURLs"], json!(members.peer_urls(0)));
    drop(silent);

    // The record of the cluster, which a new member gets first, has the addresses of the first start.
    members.add();
    members.renumber(3);
    post(&members.client(0), "cluster/member/add", &json!({ "peerURLs": members.peer_urls(3) })).unwrap();
    // Its list has a wrong address at first, and is corrected while it waits.
    let list = members.dir.path().join("list");
    std::fs::write(&list, format!("m0=http://{},m3={}", free_address(), members.peer_urls(3)[0])).unwrap();
    members.start_with_list(3, "--initial-cluster-file=list", &["--initial-cluster-state=existing"]);
    let log = members.dir.path().join("3.log");
    wait("m3 waits", || {
        std::fs::read_to_string(&log).unwrap().contains("waiting until the cluster has added")
    });
    std::fs::write(&list, members.initial_cluster()).unwrap();
    members.wait_until_listed();
}

#[test]
fn a_member_that_was_away_finds_the_others_after_all_have_moved() {
    let members = Members::started(&[]);
    let first = members.initial_cluster();
    members.stop(0);
    for n in [1, 2] {
        members.stop(n);
        members.renumber(n);
        members.start(n, &first, &[]);
        let is_listed =
            || members.listed(n).get(n).is_some_and(|it| it["peerURLs"] == json!(members.peer_urls(n)));
        wait("the move is recorded", is_listed);
    }
    members.start(0, &first, &[]);
    members.wait_until_listed();
}

#[test]
fn member_update_prepares_a_move_and_old_flags_do_not_undo_it() {
    let members = Members::started(&[]);
    let (n, first) = (members.leader(), members.initial_cluster());
    let update = |urls: Value| {
        let request = json!({ "ID": members.listed(n)[n]["ID"], "peerURLs": urls });
        post(&members.client((n + 1) % 3), "cluster/member/update", &request)
    };
    // The leader does not listen there yet.
    update(json!([format!("http://{}", free_address())])).unwrap();
    members.under_writes(|| {});
    for wrong in [json!([]), json!(["http://a:1,b:1"]), json!(["http://a:1", "a:2"]), json!(["unix:///a:1"])]
    {
        assert!(update(wrong).unwrap_err().contains("URLs are invalid"));
    }
    let taken = members.peer_urls((n + 1) % 3)[0].replace("http", "https");
    assert!(update(json!(["http://a:1", taken])).unwrap_err().contains("already exists"));

    let by_name = members.peer_urls(n)[0].replace("127.0.0.1", "localhost");
    update(json!([by_name])).unwrap();
    members.stop(n);
    // It announces both addresses in one step, so the new one for clients shows that it has decided.
    members.with(n, |member| member.client = free_address());
    members.start(n, &first, &[]);
    members.with(n, |member| member.peer = by_name);
    members.wait_until_listed();
}

#[test]
fn a_cluster_moves_to_tls_one_member_at_a_time() {
    let members = Members::started(&[]);
    let restart = |n, scheme: &str| {
        members.stop(n);
        members.with(n, |member| {
            member.peer = format!("{scheme}://{}", member.peer.split_once("://").unwrap().1)
        });
        members.start(n, &members.initial_cluster(), &CERTIFICATES);
        members.wait_until_listed();
    };
    members.under_writes(|| {
        (0..3).for_each(|n| restart(n, "http"));
        assert!(answers_without_tls(1, &members.peer_urls(0)[0]));
        (0..3).for_each(|n| restart(n, "https"));
    });
    assert!((0..3).all(|n| !answers_without_tls(n + 1, &members.peer_urls(n)[0])));
    // Without a certificate, a member is out.
    members.kill(0);
    members.kill(1);
    members.with(1, |member| member.peer = member.peer.replace("https", "http"));
    members.start(1, &members.initial_cluster(), &[]);
    members.explains("this member has no certificate for peers");
}

#[test]
fn members_with_configuration_files_move_to_tls_too() {
    let mut cluster = Cluster::started();
    write_certificates(cluster.dir.path());
    let dir = cluster.dir.path().display();
    let tls =
        format!("\n[tls.peers]\ncert = \"{dir}/cert.pem\"\nkey = \"{dir}/key.pem\"\nca = \"{dir}/ca.pem\"\n");
    let listed = std::fs::read_to_string(cluster.config(1)).unwrap();
    let peers: Vec<_> =
        listed.lines().filter_map(|line| line.strip_prefix("peer = \"")?.strip_suffix('"')).collect();
    let mut restart = |id: usize, edit: &dyn Fn(String) -> String| {
        cluster.stop(id);
        std::fs::write(cluster.config(id), edit(std::fs::read_to_string(cluster.config(id)).unwrap()))
            .unwrap();
        cluster.start(id);
        let put = || post(&cluster.endpoints[id - 1], "kv/put", &json!({ "key": "aw==" })).is_ok();
        wait("the member writes again", put);
    };
    for id in 1..=3 {
        restart(id, &|file| file.replace("peer = \"", "peer = \"http://") + &tls);
    }
    for id in 1..=3 {
        let moved =
            |file: String, peer: &&str| file.replace(&format!("http://{peer}"), &format!("https://{peer}"));
        restart(id, &|file| peers[..id].iter().fold(file, moved));
        assert!(!answers_without_tls(id, peers[id - 1]));
    }
}

#[test]
fn a_command_says_why_members_do_not_find_each_other() {
    let members = Members::new(3);
    let first = members.initial_cluster();
    (0..2).for_each(|n| members.start(n, &first, &[]));
    members.explains(&format!(
        "2 of 3 voters reachable, and the first start needs all; start member 3 ({})",
        members.peer_urls(2)[0]
    ));
    members.start(2, &format!("{first},m3=http://{}", free_address()), &[]);
    members.explains("make the lists equal");
    members.kill(2);

    let (list, log) = (members.dir.path().join("list"), members.dir.path().join("2.log"));
    std::fs::write(&list, first.split_once(',').unwrap().1).unwrap();
    std::fs::remove_file(&log).unwrap();
    let has_logged = |text| std::fs::read_to_string(&log).unwrap().contains(text);
    members.start_with_list(2, "--initial-cluster-file=list", &[]);
    wait("m2 tries to form a cluster from its short list", || has_logged("waiting for all members to form"));
    std::fs::write(&list, &first).unwrap();
    wait("m2 notices that its list is corrected", || has_logged("has changed since the start"));
    members.kill(2);
    members.start(2, &first, &[]);
    members.wait_until_listed();

    (0..3).for_each(|n| members.kill(n));
    (0..3).for_each(|n| members.renumber(n));
    (0..3).for_each(|n| members.start(n, &first, &[]));
    members.explains("restart them with their new peer URLs in --initial-cluster");
}

#[test]
fn clients_use_a_unix_socket_and_both_schemes_on_one_port() {
    let mut node = Single::new();
    write_certificates(node.dir.path());
    let (socket, secure) = (node.path("socket"), node.path("secure"));
    let urls = [
        format!("unix://{socket}"),
        format!("unixs://{secure}"),
        format!("https://{}", node.client),
        format!("http://{}", node.client),
    ];
    let flags = [
        format!("--listen-client-urls={}", urls.join(",")),
        format!("--advertise-client-urls={}", urls.join(",")),
        format!("--cert-file={}", node.path("cert.pem")),
        format!("--key-file={}", node.path("key.pem")),
    ];
    let (flags, ca) = (flags.each_ref().map(String::as_str), node.path("ca.pem"));
    // The second start finds the sockets of a process that was killed.
    node.start(&flags);
    node.start(&flags);
    for url in &urls {
        let tls: &[&str] = if url.contains("s://") { &["--cacert", &ca] } else { &[] };
        for command in [&["put", "k", "v"][..], &["upgrade", "finish"]] {
            let done = raftkv(&[command, &["--timeout", "60", "--endpoints", url], tls].concat(), "");
            assert_eq!(code(&done), 0, "{url}: {}\n{}", stderr(&done), node.log());
        }
    }
    let listed = post(&node.client, "cluster/member/list", &json!({})).unwrap();
    assert_eq!(listed["members"][0]["clientURLs"], json!(urls));
}

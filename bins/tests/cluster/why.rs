//! `raftkv why` names the cause of each election among real processes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::common::{Cluster, code, eventually, free_ports, raftkv, run, sleep_ms, stderr, stdout};

/// Stands between a node and the members that connect to it. While it is cut, their messages wait.
struct Proxy {
    is_cut: Arc<AtomicBool>,
}

impl Proxy {
    /// Moves node `id` to another port, and takes its place.
    fn before(cluster: &Cluster, id: usize, runtime: &tokio::runtime::Runtime) -> Self {
        let config = std::fs::read_to_string(cluster.config(id)).unwrap();
        let public = config.lines().filter_map(|line| line.strip_prefix("peer = ")).nth(id - 1).unwrap();
        let inner = format!("127.0.0.1:{}", free_ports(1)[0]);
        std::fs::write(cluster.config(id), format!("peer_listen = {inner:?}\n{config}")).unwrap();
        let listener = runtime.block_on(TcpListener::bind(public.trim_matches('"'))).unwrap();
        let is_cut = Arc::new(AtomicBool::new(false));
        let proxy = Self { is_cut: Arc::clone(&is_cut) };
        runtime.spawn(async move {
            while let Ok((from, _)) = listener.accept().await {
                tokio::spawn(relay(from, inner.clone(), Arc::clone(&is_cut)));
            }
        });
        proxy
    }
}

async fn relay(mut from: TcpStream, to: String, is_cut: Arc<AtomicBool>) -> std::io::Result<()> {
    let mut to = TcpStream::connect(to).await?;
    let ((mut requests, mut back), (mut answers, mut on)) = (from.split(), to.split());
    let forward = async {
        let mut bytes = vec![0; 4096];
        loop {
            let count = requests.read(&mut bytes).await?;
            while is_cut.load(Ordering::Relaxed) {
                sleep_ms(10).await;
            }
            if count == 0 {
                return Ok(());
            }
            on.write_all(&bytes[..count]).await?;
        }
    };
    tokio::select! {
        biased;
        ended = forward => ended,
        ended = tokio::io::copy(&mut answers, &mut back) => ended.map(drop),
    }
}

fn wait(what: &str, condition: impl Fn() -> bool) {
    run(eventually(what, || std::future::ready(condition())));
}

/// The leader and its term, once all members follow it.
fn settled(cluster: &Cluster) -> (usize, u64) {
    let agreed = || {
        let status = cluster.json_of(&["status"]);
        let (leader, nodes) = (status["leader"].as_u64()?, status["nodes"].as_array()?);
        let follows = |node: &Value| node["leader"] == leader && node["term"] == nodes[0]["term"];
        let term = nodes[0]["term"].as_u64()?;
        (nodes.iter().all(follows) && status["may_fail"] == 1).then_some((leader as usize, term))
    };
    let found = std::cell::Cell::new(None);
    wait("all members follow one leader", || {
        found.set(agreed());
        found.get().is_some()
    });
    found.get().unwrap()
}

/// Waits until a member other than `old` knows a leader of a later term. Only that member is asked.
fn wait_for_successor(cluster: &Cluster, (old, term): (usize, u64)) {
    let endpoint = cluster.endpoints[old % 3].clone();
    let client = crate::common::client(std::slice::from_ref(&endpoint), 1);
    run(eventually("another member leads", || async {
        client.status(&endpoint).await.is_ok_and(|it| it.term > term && it.leader.is_some())
    }));
}

/// The explanation of the first election after `term`.
fn election_after(cluster: &Cluster, term: u64) -> Value {
    let report = cluster.json(&["why", "--last", "256"]);
    let is_next = |it: &&Value| it["kind"] == "election" && it["term"].as_u64() > Some(term);
    let found = report["explanations"].as_array().unwrap().iter().find(is_next);
    found.unwrap_or_else(|| panic!("no election after term {term}: {report}")).clone()
}

fn expect_cause(cluster: &Cluster, (old, term): (usize, u64), kind: &str) -> Value {
    let election = election_after(cluster, term);
    assert_eq!(
        (&election["cause"]["kind"], &election["previous"]),
        (&json!(kind), &json!(old)),
        "{election}"
    );
    election
}

fn signal(cluster: &Cluster, id: usize, signal: Signal) {
    kill_process(Pid::from_child(&cluster.nodes[id - 1].as_ref().unwrap().child), signal).unwrap();
}

#[test]
fn each_election_gets_its_cause_and_keeps_it_after_a_restart() {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let mut cluster = Cluster::configured();
    let proxies = [1, 2, 3].map(|id| Proxy::before(&cluster, id, &runtime));
    cluster.start_all();

    let transferred = settled(&cluster);
    cluster.json(&["leader", "transfer"]);
    let paused = settled(&cluster);
    let election = expect_cause(&cluster, transferred, "transfer");
    assert!(election["cause"]["by"].as_str().unwrap().starts_with("a client at 127.0.0.1:"), "{election}");

    signal(&cluster, paused.0, Signal::STOP);
    wait_for_successor(&cluster, paused);
    signal(&cluster, paused.0, Signal::CONT);
    let cut = settled(&cluster);
    expect_cause(&cluster, paused, "pause");
    assert!(cluster.log(paused.0).contains(r#"reason="this process did not run for"#), "{}", cluster.logs());

    proxies[cut.0 - 1].is_cut.store(true, Ordering::Relaxed);
    wait_for_successor(&cluster, cut);
    let election = expect_cause(&cluster, cut, "link");
    assert_eq!(election["cause"]["direction"], "to_leader", "{election}");
    assert!(cluster.log(cut.0).contains("no majority answered"), "{}", cluster.logs());
    proxies[cut.0 - 1].is_cut.store(false, Ordering::Relaxed);

    let killed = settled(&cluster);
    cluster.kill(killed.0);
    wait_for_successor(&cluster, killed);
    expect_cause(&cluster, killed, "crash");
    let text = stdout(&cluster.raftkv(&["why"]));
    assert!(text.contains(&format!("no record from n{}", killed.0)), "{text}");
    assert_eq!(cluster.json_of(&["status"])["may_fail"], 0);
    cluster.start(killed.0);

    let stopped = settled(&cluster);
    cluster.stop(stopped.0);
    wait_for_successor(&cluster, stopped);
    (1..=3).for_each(|id| cluster.stop(id));
    cluster.start_all();
    settled(&cluster);
    let all = [
        (transferred, "transfer"),
        (paused, "pause"),
        (cut, "link"),
        (killed, "crash"),
        (stopped, "shutdown"),
    ];
    for (old, kind) in all {
        expect_cause(&cluster, old, kind);
    }
    println!("{}", stdout(&cluster.raftkv(&["why"])));
}

#[test]
fn members_run_without_their_journals() {
    let mut cluster = Cluster::configured();
    (1..=3).for_each(|id| std::fs::create_dir_all(cluster.data_dir(id)).unwrap());
    std::fs::create_dir(cluster.data_dir(1).join("journal")).unwrap();
    std::fs::write(cluster.data_dir(2).join("journal"), [0xff; 1000]).unwrap();
    cluster.start_all();
    settled(&cluster);
    cluster.json(&["put", "k", "v"]);
    assert_eq!(cluster.json(&["why"])["answered"], json!([1, 2, 3]));
    wait("the unusable file is reported", || cluster.log(1).contains("cannot use the file `journal`"));
}

#[test]
fn why_fails_if_nobody_answers() {
    let endpoint = format!("127.0.0.1:{}", free_ports(1)[0]);
    let output = raftkv(&["why", "--endpoints", &endpoint], "");
    assert!(code(&output) == 2 && stderr(&output).contains(&endpoint), "{}", stderr(&output));
}

//! Real `raftkv` processes for tests, on free ports and in temporary directories. They end with the test.
#![allow(dead_code, reason = "each test uses its own part of it")]

pub(crate) mod pods;
pub(crate) mod single;
pub(crate) mod values;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::Arc;
use std::time::Duration;

use kv::client::{Client, ClientOptions, Writer};
use kv::command::KeyRange;
use raft::clock::{Clock, Monotonic, RealClock};
use raft::net::RealNet;

pub(crate) const RAFTKV: &str = env!("CARGO_BIN_EXE_raftkv");

/// The election timeout of the nodes. On a busy machine, they may be silent for longer than the default allows. So elections
/// happen only where a test causes one.
const ELECTION_MS: u64 = 3_000;

/// How long a test waits for something that must happen.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// A process that is killed when it is dropped.
pub(crate) struct Process {
    pub(crate) child: Child,
}

impl Process {
    pub(crate) fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Sends SIGTERM.
    pub(crate) fn terminate(&self) {
        let pid = rustix::process::Pid::from_child(&self.child);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

pub(crate) fn free_ports(count: usize) -> Vec<u16> {
    (0..count).map(|_| testkit::ports::free_port()).collect()
}

pub(crate) fn example(id: usize) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("examples/node{id}.toml"));
    std::fs::read_to_string(path).unwrap()
}

/// Three nodes with the example configurations, on free ports and in a temporary directory.
pub(crate) struct Cluster {
    pub(crate) dir: tempfile::TempDir,
    pub(crate) endpoints: Vec<String>,
    pub(crate) nodes: Vec<Option<Process>>,
}

impl Cluster {
    pub(crate) fn configured() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ports = free_ports(6);
        for id in 1..=3 {
            let mut text = example(id).replace("\"/var/raftkv", &format!("\"{}", dir.path().display()));
            for (n, port) in ports.iter().enumerate() {
                // 23800, 23801, 23810, ..
                let documented = 23800 + n / 2 * 10 + n % 2;
                text = text.replace(&format!("127.0.0.1:{documented}"), &format!("127.0.0.1:{port}"));
            }
            std::fs::write(dir.path().join(format!("node{id}.toml")), text).unwrap();
        }
        let endpoints = ports.iter().step_by(2).map(|port| format!("127.0.0.1:{port}")).collect();
        let cluster = Self { dir, endpoints, nodes: vec![None, None, None] };
        cluster.set_election_timeout(ELECTION_MS);
        cluster
    }

    fn set_election_timeout(&self, ms: u64) {
        for id in 1..=self.nodes.len() {
            self.set(id, "timeouts", &[("election_ms", ms)]);
        }
    }

    /// Three running nodes with a leader.
    pub(crate) fn started() -> Self {
        Self::started_with(ELECTION_MS)
    }

    /// The same, with another election timeout.
    pub(crate) fn started_with(election_ms: u64) -> Self {
        let mut cluster = Self::configured();
        cluster.set_election_timeout(election_ms);
        cluster.start_all();
        cluster.wait_for_leader();
        // The entry that raises the version of a new cluster must not come as a surprise later.
        let has_risen = |id| cluster.node_status(id).is_some_and(|status| status["cluster_version"] == 4);
        run(eventually("the cluster has the newest version", || async { (1..=3).all(has_risen) }));
        cluster
    }

    pub(crate) fn wait_for_leader(&self) {
        let client = self.client(1);
        run(eventually("a leader serves", || async { client.get("x").await.is_ok() }));
    }

    pub(crate) fn start_all(&mut self) {
        for id in 1..=self.nodes.len() {
            self.start(id);
        }
    }

    /// Changes limits in the configuration file of node `id`.
    pub(crate) fn limit(&self, id: usize, limits: &[(&str, u64)]) {
        self.set(id, "limits", limits);
    }

    /// Changes a section of the configuration file of node `id`.
    fn set(&self, id: usize, section: &str, values: &[(&str, u64)]) {
        let text = std::fs::read_to_string(self.config(id)).unwrap();
        let others = |line: &&str| !values.iter().any(|(key, _)| line.starts_with(&format!("{key} = ")));
        let mut text: String = text.lines().filter(others).map(|line| format!("{line}\n")).collect();
        let head = format!("[{section}]\n");
        if !text.contains(&head) {
            text = text.replacen("[[members]]\n", &format!("{head}\n[[members]]\n"), 1);
        }
        let set: String = values.iter().map(|(key, value)| format!("{key} = {value}\n")).collect();
        std::fs::write(self.config(id), text.replace(&head, &(head.clone() + &set))).unwrap();
    }

    /// Writes and deletes enough data to make every node write a checkpoint. After the next snapshot the logs no longer
    /// hold the first entry.
    pub(crate) fn fill_stores(&self, client: &Client) {
        self.fill_stores_with(client, 1_000_000);
    }

    /// The same for nodes whose limits for checkpoints and the log are smaller in proportion to these values.
    pub(crate) fn fill_stores_with(&self, client: &Client, value_bytes: usize) {
        const VALUES: u64 = 36;
        let before = run(async {
            let before = client.put("filling", "").await.unwrap();
            for n in 0..VALUES {
                client.put(format!("filling/{n}"), values::random_value(n, value_bytes)).await.unwrap();
            }
            client.delete(KeyRange::Prefix("filling".into()), false).await.unwrap();
            client.compact(before + VALUES + 1).await.unwrap();
            before
        });
        for id in 1..=self.nodes.len() {
            let checkpoint = || self.node_status(id).and_then(|status| status["checkpoint"].as_u64());
            run(eventually("a checkpoint is written", || async { checkpoint() > Some(before) }));
        }
    }

    /// Makes node `id` write a snapshot of everything acknowledged.
    pub(crate) fn take_snapshot(&self, id: usize) {
        let file = self.dir.path().join("backup").display().to_string();
        let args = ["snapshot", "save", &file, "--timeout", "60", "--endpoints", &self.endpoints[id - 1]];
        let output = raftkv(&args, "");
        assert_eq!(code(&output), 0, "{}\n{}", stderr(&output), self.log(id));
        std::fs::remove_file(file).unwrap();
    }

    /// The data directory of node `id`.
    pub(crate) fn data_dir(&self, id: usize) -> PathBuf {
        self.dir.path().join(id.to_string())
    }

    /// The exit code of node `id`, if it has exited.
    pub(crate) fn ended(&mut self, id: usize) -> Option<i32> {
        let process = self.nodes[id - 1].as_mut()?;
        let status = process.child.try_wait().unwrap()?;
        Some(status.code().unwrap_or(-1))
    }

    pub(crate) fn signal(&self, id: usize, signal: rustix::process::Signal) {
        let pid = rustix::process::Pid::from_child(&self.nodes[id - 1].as_ref().unwrap().child);
        rustix::process::kill_process(pid, signal).unwrap();
    }

    /// Stops a node with SIGTERM and waits for its exit.
    pub(crate) fn stop(&mut self, id: usize) {
        if let Some(process) = &mut self.nodes[id - 1] {
            process.terminate();
            let _ = process.child.wait();
        }
        self.nodes[id - 1] = None;
    }

    /// The status of node `id`, if it answers.
    pub(crate) fn node_status(&self, id: usize) -> Option<serde_json::Value> {
        let endpoint = &self.endpoints[id - 1];
        let args = ["status", "--json", "--endpoints", endpoint];
        let report: serde_json::Value = serde_json::from_slice(&raftkv(&args, "").stdout).ok()?;
        report["nodes"].as_array()?.iter().find(|node| node["id"] == id).cloned()
    }

    /// Configures a new node that can join as member `id`. Returns its argument for `member add`.
    pub(crate) fn spare(&mut self, id: usize) -> String {
        assert_eq!(id, self.nodes.len() + 1, "new nodes get consecutive ids");
        let ports = free_ports(2);
        let (peer, client) = (format!("127.0.0.1:{}", ports[0]), format!("127.0.0.1:{}", ports[1]));
        // The example is for node 4 and the documented addresses.
        let known = std::fs::read_to_string(self.config(1)).unwrap();
        let known: Vec<&str> = known.lines().filter(|line| line.contains(" = \"127.0.0.1:")).collect();
        let data_dir = self.dir.path().join(id.to_string());
        let mut text = example(4)
            .replace("id = 4", &format!("id = {id}"))
            .replace("/var/raftkv/4", &data_dir.display().to_string())
            .replace("127.0.0.1:23831", &peer)
            .replace("127.0.0.1:23830", &client);
        for (n, line) in known.iter().enumerate() {
            let (what, _) = line.split_once(" = ").unwrap();
            let port = 23800 + n / 2 * 10 + usize::from(what == "peer");
            text = text.replace(&format!("{what} = \"127.0.0.1:{port}\""), line);
        }
        std::fs::write(self.config(id), text).unwrap();
        self.set(id, "timeouts", &[("election_ms", ELECTION_MS)]);
        self.nodes.push(None);
        format!("{id}={peer},{client}")
    }

    /// Starts the node of [`spare`](Self::spare) and waits until it listens.
    pub(crate) fn start_spare(&mut self, id: usize, named: &str) {
        self.start(id);
        let (_, addresses) = named.split_once('=').unwrap();
        run(async {
            for address in addresses.split(',') {
                eventually("the new node listens", || async {
                    std::net::TcpStream::connect(address).is_ok()
                })
                .await;
            }
        });
    }

    pub(crate) fn config(&self, id: usize) -> PathBuf {
        self.dir.path().join(format!("node{id}.toml"))
    }

    pub(crate) fn start(&mut self, id: usize) {
        self.start_with(id, Command::new(RAFTKV));
    }

    /// Starts node `id` with at most this many open files.
    pub(crate) fn start_with_files(&mut self, id: usize, files_max: usize) {
        let mut command = Command::new("sh");
        command.args(["-c", &format!("ulimit -n {files_max} && exec \"$0\" \"$@\""), RAFTKV]);
        self.start_with(id, command);
    }

    pub(crate) fn start_with(&mut self, id: usize, mut command: Command) {
        let log = self.dir.path().join(format!("node{id}.log"));
        let log = std::fs::OpenOptions::new().create(true).append(true).open(log).unwrap();
        command.args(["serve", "--stop-with-stdin", "--config"]).arg(self.config(id));
        // The pipe closes when this process ends, and stops the node.
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log);
        self.nodes[id - 1] = Some(Process { child: command.spawn().unwrap() });
    }

    /// The log of node `id`.
    pub(crate) fn log(&self, id: usize) -> String {
        std::fs::read_to_string(self.dir.path().join(format!("node{id}.log"))).unwrap_or_default()
    }

    /// Runs a client command with `--json`, which must succeed.
    pub(crate) fn json(&self, args: &[&str]) -> serde_json::Value {
        let output = self.raftkv(&[args, &["--json"]].concat());
        assert_eq!(code(&output), 0, "{args:?}: {}\n{}", stderr(&output), self.logs());
        serde_json::from_slice(&output.stdout).unwrap()
    }

    /// The JSON output of a client command, whatever its exit code.
    pub(crate) fn json_of(&self, args: &[&str]) -> serde_json::Value {
        serde_json::from_slice(&self.raftkv(&[args, &["--json"]].concat()).stdout).unwrap()
    }

    /// `kill -9`.
    pub(crate) fn kill(&mut self, id: usize) {
        self.nodes[id - 1] = None;
    }

    pub(crate) fn client(&self, seed: u64) -> Client {
        client(&self.endpoints, seed)
    }

    /// Runs a client command.
    pub(crate) fn raftkv(&self, args: &[&str]) -> Output {
        self.raftkv_with(args, "")
    }

    /// Runs a client command with this on its stdin. It has much time, unless `args` contain a timeout.
    pub(crate) fn raftkv_with(&self, args: &[&str], stdin: &str) -> Output {
        let endpoints = self.endpoints.join(",");
        raftkv(&[&patient(args), &["--endpoints", &endpoints][..]].concat(), stdin)
    }

    /// The logs of all nodes, for the message of a failed test.
    pub(crate) fn logs(&self) -> String {
        (1..=self.nodes.len()).map(|id| format!("--- node {id}\n{}", self.log(id))).collect()
    }
}

pub(crate) fn client(endpoints: &[String], seed: u64) -> Client {
    client_with(endpoints, ClientOptions { request_timeout: PATIENCE, seed, ..ClientOptions::default() })
}

pub(crate) fn client_with(endpoints: &[String], options: ClientOptions) -> Client {
    Client::new(Arc::new(RealClock), Arc::new(RealNet), endpoints.iter().cloned(), options).unwrap()
}

/// The arguments of a client command, with a long timeout if they contain none.
pub(crate) fn patient<'a>(args: &[&'a str]) -> Vec<&'a str> {
    let timeout: &[&str] = if args.contains(&"--timeout") { &[] } else { &["--timeout", "60"] };
    [args, timeout].concat()
}

/// Runs `raftkv` and waits for its exit.
pub(crate) fn raftkv(args: &[&str], stdin: &str) -> Output {
    let mut command = Command::new(RAFTKV);
    command
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .env_remove("RUST_LOG");
    let mut child = command.spawn().unwrap();
    // It may exit without reading its stdin.
    let _ = child.stdin.take().unwrap().write_all(stdin.as_bytes());
    child.wait_with_output().unwrap()
}

pub(crate) fn stdout(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

pub(crate) fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

pub(crate) fn code(output: &Output) -> i32 {
    output.status.code().unwrap_or(-1)
}

/// The number in an environment variable, or `default`.
pub(crate) fn env(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} is {text:?}")))
}

pub(crate) fn now() -> Monotonic {
    RealClock.now()
}

pub(crate) async fn sleep_ms(ms: u64) {
    raft::clock::sleep(&RealClock, Duration::from_millis(ms)).await;
}

pub(crate) fn run<F: Future>(future: F) -> F::Output {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

/// Waits until `condition` holds. Fails if that takes far longer than on the slowest machine.
pub(crate) async fn eventually<F: Future<Output = bool>>(what: &str, mut condition: impl FnMut() -> F) {
    let began = now();
    while !condition().await {
        let waited = now().since(began);
        assert!(waited < PATIENCE, "within {} s: {what}", PATIENCE.as_secs());
        sleep_ms(poll_pause_ms(waited)).await;
    }
}

/// Many conditions start a process, so a long wait looks less often.
fn poll_pause_ms(waited: Duration) -> u64 {
    (waited.as_millis() as u64 / 8).clamp(20, 400)
}

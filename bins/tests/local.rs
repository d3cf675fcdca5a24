//! `raftkv local`: starts three nodes, stops them, and continues with their data after a restart.

mod ui;

use std::io::{BufRead, BufReader};
use std::process::{Command, Output, Stdio};

use crate::common::{PATIENCE, RAFTKV, code, eventually, patient, run, stderr, stdout};

/// Runs a client command with `RAFTKV_ENDPOINTS` set.
fn with_endpoints(endpoints: &str, args: &[&str]) -> Output {
    Command::new(RAFTKV).args(patient(args)).env("RAFTKV_ENDPOINTS", endpoints).output().unwrap()
}

/// Puts a key. Succeeds although an election may begin at any time.
fn put(endpoints: &str) {
    let output = with_endpoints(endpoints, &["put", "k", "v", "--exactly-once"]);
    assert_eq!(code(&output), 0, "{}", stderr(&output));
}

/// Waits until every member answers and one leads.
fn wait_for_all(endpoints: &str) {
    run(eventually("all nodes answer", || async { code(&with_endpoints(endpoints, &["status"])) == 0 }));
}

/// A running `raftkv local`, and the lines that it prints.
struct Local {
    process: crate::common::Process,
    lines: std::sync::mpsc::Receiver<String>,
}

impl Local {
    #[expect(clippy::disallowed_methods, reason = "a thread reads the output while the test runs")]
    fn start(dir: &std::path::Path, base_port: u16) -> Self {
        let mut command = Command::new(RAFTKV);
        command.arg("local").arg("--data-dir").arg(dir).args(["--base-port", &base_port.to_string()]);
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            stdout.lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        Self { process: crate::common::Process { child }, lines }
    }

    /// Waits until the cluster is ready. Returns the value for `RAFTKV_ENDPOINTS`.
    fn endpoints(&self) -> String {
        let export = self.line("export RAFTKV_ENDPOINTS=");
        export.split_once('=').unwrap().1.to_owned()
    }

    /// Stops the cluster and waits for its end.
    fn stop(mut self) {
        self.process.terminate();
        assert_eq!(self.process.child.wait().unwrap().code(), Some(0));
    }

    /// Waits for a line that begins with `start`.
    fn line(&self, start: &str) -> String {
        let mut seen = Vec::new();
        loop {
            match self.lines.recv_timeout(PATIENCE) {
                Ok(line) if line.starts_with(start) => return line,
                Ok(line) => seen.push(line),
                Err(_) => panic!("no line begins with {start:?}: {seen:#?}"),
            }
        }
    }
}

#[test]
fn keeps_its_data_and_leaves_no_process_behind() {
    let dir = tempfile::tempdir().unwrap();
    let base = testkit::ports::free_block();
    let local = Local::start(dir.path(), base);
    let first = local.line("node n1 started");
    assert!(first.contains(&format!("clients 127.0.0.1:{}, ", base + 10)), "{first}");
    local.line("leader elected: n");
    let endpoints = local.endpoints();
    assert_eq!(endpoints.split(',').count(), 3);
    assert_eq!(local.line("in a browser"), format!("in a browser: http://127.0.0.1:{}/ui", base + 10));
    put(&endpoints);
    let mut local = local;
    local.process.terminate();
    local.line("stopping");
    for _ in 0..3 {
        assert!(local.line("node n").ends_with("exited: exit status: 0"));
    }
    assert_eq!(local.process.child.wait().unwrap().code(), Some(0));

    let mut again = Local::start(dir.path(), base);
    assert_eq!(again.endpoints(), endpoints);
    let output = crate::common::raftkv(&patient(&["--endpoints", &endpoints, "get", "k"]), "");
    assert_eq!(stdout(&output), "v\n");
    // A second cluster on the same ports fails with the reason. The first one continues.
    let second = Command::new(RAFTKV)
        .args(["local", "--base-port", &base.to_string(), "--data-dir"])
        .arg(dir.path())
        .output()
        .unwrap();
    assert_eq!(code(&second), 2, "{}", stderr(&second));
    assert!(stderr(&second).contains("cannot listen"), "{}", stderr(&second));
    assert_eq!(code(&with_endpoints(&endpoints, &["get", "k"])), 0);
    // Its nodes stop even if it is killed.
    again.process.kill();
    run(async {
        for endpoint in endpoints.split(',') {
            eventually("the node has stopped", || async { std::net::TcpStream::connect(endpoint).is_err() })
                .await;
        }
    });
}

/// `raftkv local` continues as long as any node answers, no matter how it was started.
#[test]
fn the_printed_commands_start_killed_nodes_again() {
    let dir = tempfile::tempdir().unwrap();
    let mut local = Local::start(&dir.path().join("it's data"), testkit::ports::free_block());
    let pids = [1, 2, 3].map(|id| {
        let start = format!("node n{id} started: process ");
        let line = local.line(&start);
        line.trim_start_matches(&start).split(',').next().unwrap().to_owned()
    });
    let endpoints = local.endpoints();
    let mut restarted = Vec::new();
    for (id, pid) in (1..).zip(&pids) {
        assert!(Command::new("kill").args(["-9", pid]).status().unwrap().success());
        let start = format!("start n{id} again: ");
        let restart = local.line(&start);
        put(&endpoints);
        assert_eq!(code(&with_endpoints(&endpoints, &["status"])), 1, "one node does not answer");
        let command = format!("exec {} --stop-with-stdin", restart.trim_start_matches(&start));
        let mut shell = Command::new("sh");
        shell.args(["-c", &command]).stdin(Stdio::piped()).stderr(Stdio::null());
        restarted.push(crate::common::Process { child: shell.spawn().unwrap() });
        wait_for_all(&endpoints);
    }
    assert_eq!(local.process.child.try_wait().unwrap(), None, "the cluster still runs");
    drop(restarted);
    assert_eq!(local.process.child.wait().unwrap().code(), Some(2), "no node is left");
}

#[test]
fn usage_errors_name_no_options_from_the_environment() {
    let errors = |args: &[&str]| {
        stderr(&Command::new(RAFTKV).args(args).env("RAFTKV_ENDPOINTS", "127.0.0.1:1").output().unwrap())
    };
    let usage = errors(&["get"]);
    assert!(usage.contains("Usage: raftkv get <KEY>"), "{usage}");
    let help = errors(&[]);
    assert!(help.contains("Run three nodes on this machine"), "{help}");
}

#[test]
fn starts_again_after_a_member_was_removed() {
    let dir = tempfile::tempdir().unwrap();
    let base = testkit::ports::free_block();
    let local = Local::start(dir.path(), base);
    let endpoints = local.endpoints();
    // It is refused while another member still starts.
    run(eventually("member 1 is removed", || async {
        let removed = with_endpoints(&endpoints, &["member", "remove", "1"]);
        assert!(code(&removed) == 0 || stderr(&removed).contains("refused: "), "{removed:?}");
        code(&removed) == 0
    }));
    local.line("n1 is no longer a member");
    local.stop();

    let again = Local::start(dir.path(), base);
    let left = again.endpoints();
    assert_eq!(left, endpoints.split_once(',').unwrap().1, "without the removed member");
    put(&left);
    wait_for_all(&left);
    again.stop();
}

#[test]
fn a_clean_start_logs_no_warnings() {
    let dir = tempfile::tempdir().unwrap();
    let local = Local::start(dir.path(), testkit::ports::free_block());
    let endpoints = local.endpoints();
    put(&endpoints);
    for id in 1..=3 {
        let log = std::fs::read_to_string(dir.path().join(format!("n{id}.log"))).unwrap();
        // These report a busy machine.
        let is_delay = |line: &str| line.contains(" slow request ") || line.contains(" did not run for ");
        // The nodes inherit the variables that control the tests.
        let is_inherited = |line: &str| line.contains("RAFTKV_") && line.contains("no setting has that name");
        let warns = log.lines().any(|line| line.contains(" WARN ") && !is_delay(line) && !is_inherited(line));
        assert!(log.contains(" INFO ") && !warns && !log.contains(" ERROR "), "{log}");
    }
    local.stop();
}

#[test]
fn other_ports_are_shown_as_the_current_addresses() {
    let dir = tempfile::tempdir().unwrap();
    let local = Local::start(dir.path(), testkit::ports::free_block());
    local.endpoints();
    local.stop();
    let local = Local::start(dir.path(), testkit::ports::free_block());
    let endpoints = local.endpoints();
    let list = stdout(&with_endpoints(&endpoints, &["member", "list"]));
    assert!(endpoints.split(',').all(|endpoint| list.contains(endpoint)), "{endpoints}:\n{list}");
    // The list shows the command that corrects the addresses in the cluster.
    let update = list.lines().find_map(|line| line.split_once("raftkv member update ")).unwrap().1;
    // An election may make the outcome unknown. The command can be repeated.
    run(eventually("the addresses are updated", || async {
        code(&with_endpoints(&endpoints, &["member", "update", update])) == 0
    }));
    let list = stdout(&with_endpoints(&endpoints, &["member", "list"]));
    assert!(!list.contains(update), "{list}");
    local.stop();
}

/// Runs the README's commands against `raftkv local`, in their order, and expects the output that it shows.
#[test]
fn the_commands_of_the_readme_work() {
    let readme = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../README.md")).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let local = Local::start(dir.path(), testkit::ports::free_block());
    let started = [1, 2, 3].map(|id| local.line(&format!("node n{id} started")));
    let leader = local.line("leader elected: ").split(' ').nth(2).unwrap().to_owned();
    let endpoints = local.endpoints();
    let mut ran = 0;
    for step in readme.split("\n$ ").skip(1) {
        let (command, shown) = step.split_once('\n').unwrap_or((step, ""));
        let command = match command.split(' ').collect::<Vec<_>>()[..] {
            // On a busy machine, an election may begin at any time.
            ["raftkv", "put", ..] => format!("{RAFTKV} --timeout 60{} --exactly-once", &command[6..]),
            ["raftkv", "get", ..] => format!("{RAFTKV} --timeout 60{}", &command[6..]),
            ["kill", "-9", _] => {
                let line = started.iter().find(|line| line.starts_with(&format!("node {leader} "))).unwrap();
                format!("kill -9 {}", line.split([' ', ',']).nth(4).unwrap())
            }
            _ => continue,
        };
        let output =
            Command::new("sh").args(["-c", &command]).env("RAFTKV_ENDPOINTS", &endpoints).output().unwrap();
        let shown = shown.split("```").next().unwrap().trim();
        assert_eq!((code(&output), stdout(&output).trim()), (0, shown), "{command}: {}", stderr(&output));
        ran += 1;
    }
    assert_eq!(ran, 4, "a put and a get, then a kill and a put");
    local.stop();
}

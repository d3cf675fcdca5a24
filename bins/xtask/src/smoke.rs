//! Starts the README's cluster, runs its commands and its client program, restarts it and finds its data.
//!
//! It uses the program that the tests have built, because the README's release build takes many minutes.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command};
use std::time::Duration;

use crate::shell::{self, Result, Run, command, fresh_dir, program};

/// `raftkv local`. It is stopped on drop, as with Ctrl-C.
struct Cluster {
    process: Child,
    endpoints: String,
}

impl Cluster {
    #[expect(clippy::disallowed_methods, reason = "real processes take real time")]
    fn start(dir: &Path) -> Result<Self> {
        // Below the ports of outgoing connections, which could take the port of a node.
        let port = 10_000 + std::process::id() % 20_000;
        let log = File::create(dir.join("out"))?;
        let mut local = command(&format!("target/debug/raftkv local --base-port {port} --data-dir"));
        let process = local.arg(dir.join("data")).stdout(log.try_clone()?).stderr(log).spawn()?;
        let (mut cluster, mut output) = (Self { process, endpoints: String::new() }, String::new());
        for _ in 0..1200 {
            std::thread::sleep(Duration::from_millis(100));
            output = fs::read_to_string(dir.join("out"))?;
            let rest = output.split_once("export RAFTKV_ENDPOINTS=").map_or("", |(_, rest)| rest);
            if let Some((endpoints, _)) = rest.split_once('\n') {
                cluster.endpoints = endpoints.to_owned();
                return Ok(cluster);
            }
            if cluster.process.try_wait()?.is_some() {
                break;
            }
        }
        Err(format!("the cluster did not become ready:\n{output}").into())
    }

    fn raftkv(&self, arguments: &str) -> Command {
        let mut raftkv = command(&format!("target/debug/raftkv --timeout 60 {arguments}"));
        raftkv.env("RAFTKV_ENDPOINTS", &self.endpoints);
        raftkv
    }

    /// On a busy machine, an election may begin at any time. Then only a put with a session can be repeated.
    fn put(&self, key: &str, value: &str) -> Result {
        expect(&mut self.raftkv(&format!("put --exactly-once {key} {value}")), "OK")
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if let Ok(None) = self.process.try_wait() {
            // The standard library sends only SIGKILL.
            let _ = program("sh").args(["-c", &format!("kill -INT {}", self.process.id())]).status();
            let _ = self.process.wait();
        }
    }
}

fn expect(command: &mut Command, last_line: &str) -> Result {
    let output = command.read()?;
    if output.lines().last() == Some(last_line) {
        return Ok(());
    }
    Err(format!("{:?} printed {output:?}, not {last_line:?}", command.get_args()).into())
}

pub(crate) fn run() -> Result {
    shell::raftkv()?;
    // Examples have the dependencies of tests, so `cargo test` has built this one.
    command("cargo build --locked --example hello").run()?;
    let dir = fresh_dir("target/smoke")?;
    let cluster = Cluster::start(&dir)?;
    cluster.put("greeting", "hello")?;
    expect(&mut cluster.raftkv("get greeting"), "hello")?;
    cluster.raftkv("status").run()?;
    let mut hello = program("target/debug/examples/hello");
    expect(hello.env("RAFTKV_ENDPOINTS", &cluster.endpoints), "lock taken: true")?;
    (1..=50).try_for_each(|number| cluster.put(&format!("key{number}"), &format!("value{number}")))?;
    drop(cluster);

    let cluster = Cluster::start(&dir)?;
    expect(&mut cluster.raftkv("get greeting"), "hello")?;
    expect(&mut cluster.raftkv("range --prefix key --count-only"), "50")?;
    let (code, _) = cluster.raftkv("get nothing-here").attempt()?;
    if code != Some(1) {
        return Err(format!("get of an absent key exits with {code:?}, not 1").into());
    }
    drop(cluster);
    Ok(fs::remove_dir_all(dir)?)
}

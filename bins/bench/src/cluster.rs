//! The nodes of a benchmark, as processes on loopback.
//!
//! Their data and logs are in a temporary directory. Nodes of raftkv stop when this process ends, because their stdin
//! is a pipe from it. Nodes of etcd must be killed.

use std::fs::File;
use std::net::TcpListener;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use kv::client::{Client, ClientOptions};
use rustix::param::clock_ticks_per_second;
use rustix::time::{ClockId, clock_gettime};
use serde_json::{Value, json};
use tokio::process::{Child, Command};

use crate::signals::StopSignals;
use crate::{BenchArgs, Failure, Host, failure};

pub(super) const NODES: usize = 3;
/// Ports from here up to [`PORTS_END`] are used. They are below those of outgoing connections, which could take the
/// port of a stopped node.
const PORTS_BEGIN: u16 = 10_000;
const PORTS_END: u16 = 23_000;
/// How many lines of a node's log are shown after a failure.
const LAST_LINES: usize = 15;
/// etcd's default of 2 GB may be too small for a benchmark.
const ETCD_QUOTA_BYTES: u64 = 128 << 30;

/// Memory of a process, in bytes.
#[derive(Clone, Copy)]
pub(super) struct Memory {
    pub(super) rss: u64,
    pub(super) pss: u64,
    pub(super) peak: u64,
}

impl Memory {
    /// `None` where the system does not report it.
    fn of(process: u32) -> Option<Self> {
        let read = |name: &str| std::fs::read_to_string(format!("/proc/{process}/{name}")).ok();
        let (rollup, status) = (read("smaps_rollup")?, read("status")?);
        let (rss, pss) = (number_after(&rollup, "Rss:")?, number_after(&rollup, "Pss:")?);
        let peak = number_after(&status, "VmHWM:")?;
        Some(Self { rss: rss << 10, pss: pss << 10, peak: peak << 10 })
    }

    pub(super) fn json(memory: Option<Self>) -> Value {
        memory.map_or(
            Value::Null,
            |Self { rss, pss, peak }| json!({ "rss": rss, "pss": pss, "peak_rss": peak }),
        )
    }
}

/// The id of a process. Its figures are `None` where the system does not report them.
#[derive(Clone, Copy)]
pub(super) struct Process(u32);

impl Process {
    pub(super) fn dir(self) -> PathBuf {
        format!("/proc/{}", self.0).into()
    }

    pub(super) fn cpu(self) -> Option<Duration> {
        cpu_time(&std::fs::read_to_string(self.dir().join("stat")).ok()?)
    }

    pub(super) fn written_bytes(self) -> Option<u64> {
        self.number("io", "write_bytes:")
    }

    fn number(self, file: &str, name: &str) -> Option<u64> {
        number_after(&std::fs::read_to_string(self.dir().join(file)).ok()?, name)
    }
}

/// The number after `name`.
fn number_after(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    line.split_whitespace().next()?.parse().ok()
}

/// The resources that the nodes have used.
#[derive(Clone, Copy)]
pub(super) struct Usage {
    /// CPU time of all nodes. `None` where the system does not report it, as with `rss`.
    pub(super) cpu: Option<Duration>,
    /// The largest memory use of any node, in bytes.
    pub(super) rss: Option<u64>,
    /// The largest disk use of any node, in bytes.
    pub(super) disk: u64,
}

/// CPU time from the text of `/proc/PID/stat`.
fn cpu_time(stat: &str) -> Option<Duration> {
    // The second field is the program's name, which may contain spaces. Fields 14 and 15 are user and system time.
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11);
    let ticks: u64 = fields.next()?.parse::<u64>().ok()? + fields.next()?.parse::<u64>().ok()?;
    Some(Duration::from_secs_f64(ticks as f64 / clock_ticks_per_second() as f64))
}

/// CPU time of this process so far.
pub(super) fn own_cpu() -> Option<Duration> {
    clock_gettime(ClockId::ProcessCPUTime).try_into().ok()
}

/// A directory that is removed when this is dropped.
struct Scratch(PathBuf);

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir_all(&self.0) {
            eprintln!("raftkv: cannot remove {}: {error}", self.0.display());
        }
    }
}

/// The program that the nodes run.
pub(super) enum Program {
    /// A binary of raftkv, by default this program, with limits and timeouts from a configuration file.
    Raftkv { binary: Option<PathBuf>, config: Option<PathBuf> },
    /// The binary of etcd, with its defaults.
    Etcd(PathBuf),
}

impl Program {
    const fn name(&self) -> &'static str {
        match self {
            Self::Raftkv { .. } => "raftkv",
            Self::Etcd(_) => "etcd",
        }
    }
}

/// The nodes, with ids from 1.
pub(super) struct Cluster {
    /// Dropped before the directory, which kills the nodes.
    nodes: Vec<Option<Child>>,
    /// Client and peer addresses.
    addresses: Vec<(String, String)>,
    /// The number of nodes that form the cluster. Later ones join it.
    founders: usize,
    /// Whether raftkv gets etcd's flags too.
    has_etcd_flags: bool,
    program: Program,
    dir: Scratch,
    host: Arc<dyn Host>,
}

impl Cluster {
    /// Three stopped nodes with their data in a new directory below `--fdatasync-dir`.
    pub(super) fn new(args: &BenchArgs, name: &str, program: Program) -> Result<Self, Failure> {
        Self::of(NODES, args, name, program)
    }

    /// Like [`new`](Self::new), with any number of nodes. They get etcd's flags, so that one can be [added](Self::add).
    pub(super) fn like_etcd(
        nodes: usize,
        args: &BenchArgs,
        name: &str,
        program: Program,
    ) -> Result<Self, Failure> {
        Ok(Self { has_etcd_flags: true, ..Self::of(nodes, args, name, program)? })
    }

    fn of(founders: usize, args: &BenchArgs, name: &str, program: Program) -> Result<Self, Failure> {
        let dir = args.fdatasync_dir.join(format!(".raftkv-{name}-{}", std::process::id()));
        std::fs::create_dir_all(&dir).map_err(|e| failure("make a directory", &e))?;
        let dir = Scratch(dir);
        let nodes = std::iter::repeat_with(|| None).take(founders).collect();
        Ok(Self {
            nodes,
            addresses: free_addresses(founders)?,
            founders,
            has_etcd_flags: false,
            program,
            dir,
            host: Arc::clone(&args.host),
        })
    }

    /// Adds a stopped node that joins the others, which must be running. Returns its id and its peer URL.
    pub(super) fn add(&mut self) -> Result<(usize, String), Failure> {
        self.addresses.extend(free_addresses(1)?);
        self.nodes.push(None);
        let id = self.nodes.len();
        Ok((id, format!("http://{}", self.addresses[id - 1].1)))
    }

    pub(super) fn ids(&self) -> RangeInclusive<usize> {
        1..=self.nodes.len()
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir.0
    }

    /// The name of the program that the nodes run.
    pub(super) fn name(&self) -> &'static str {
        self.program.name()
    }

    pub(super) fn endpoints(&self) -> Vec<String> {
        self.addresses.iter().map(|(client, _)| client.clone()).collect()
    }

    /// A client of all nodes.
    pub(super) fn client(&self, timeout: Duration, options: ClientOptions) -> Result<Client, Failure> {
        self.host.client(&self.endpoints(), timeout, options)
    }

    fn data_dir(&self, id: usize) -> PathBuf {
        self.dir().join(format!("n{id}"))
    }

    fn log(&self, id: usize) -> PathBuf {
        self.dir().join(format!("n{id}.log"))
    }

    pub(super) fn start_all(&mut self) -> Result<(), Failure> {
        self.ids().try_for_each(|id| self.start(id))
    }

    pub(super) fn start(&mut self, id: usize) -> Result<(), Failure> {
        let log = File::options().create(true).append(true).open(self.log(id));
        let log = log.map_err(|e| failure("open a node's log", &e))?;
        let mut command = match &self.program {
            Program::Raftkv { binary, config } => self.raftkv(id, binary.clone(), config.as_deref())?,
            Program::Etcd(binary) => self.etcd(id, binary),
        };
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log);
        // Ctrl-C reaches only this process, which then stops them.
        let node = command.process_group(0).kill_on_drop(true).spawn();
        let program = command.as_std().get_program().display();
        self.nodes[id - 1] = Some(node.map_err(|e| failure(&format!("start {program}"), &e))?);
        Ok(())
    }

    fn raftkv(&self, id: usize, binary: Option<PathBuf>, config: Option<&Path>) -> Result<Command, Failure> {
        let binary = binary.map_or_else(std::env::current_exe, Ok);
        let mut command = Command::new(binary.map_err(|e| failure("find this program", &e))?);
        command.arg("serve").arg("--stop-with-stdin");
        if self.has_etcd_flags {
            self.add_etcd_flags(id, &mut command);
        } else {
            command.arg("--id").arg(id.to_string()).arg("--data-dir").arg(self.data_dir(id));
            for (member, (client, peer)) in (1..).zip(&self.addresses) {
                command.arg("--member").arg(format!("{member}={peer},{client}"));
            }
        }
        if let Some(config) = config {
            command.arg("--config").arg(config);
        }
        command.env("RUST_LOG", "info");
        Ok(command)
    }

    fn etcd(&self, id: usize, binary: &Path) -> Command {
        let mut command = Command::new(binary);
        self.add_etcd_flags(id, &mut command);
        command.arg("--quota-backend-bytes").arg(ETCD_QUOTA_BYTES.to_string());
        command
    }

    fn add_etcd_flags(&self, id: usize, command: &mut Command) {
        let (client, peer) = &self.addresses[id - 1];
        let members = (1..).zip(&self.addresses).map(|(id, (_, peer))| format!("n{id}=http://{peer}"));
        // It would also take options from the environment.
        for (name, _) in std::env::vars_os() {
            if name.as_encoded_bytes().starts_with(b"ETCD_") {
                command.env_remove(name);
            }
        }
        command.arg("--name").arg(format!("n{id}")).arg("--data-dir").arg(self.data_dir(id));
        for (options, address) in [
            (["--listen-client-urls", "--advertise-client-urls"], client),
            (["--listen-peer-urls", "--initial-advertise-peer-urls"], peer),
        ] {
            for option in options {
                command.arg(option).arg(format!("http://{address}"));
            }
        }
        command.arg("--initial-cluster").arg(members.collect::<Vec<_>>().join(","));
        if id > self.founders {
            command.arg("--initial-cluster-state=existing");
        }
    }

    /// Runs `measure`, and kills the nodes afterwards, or when this process is told to stop.
    pub(super) async fn run<T>(
        mut self,
        signals: &mut StopSignals,
        measure: impl AsyncFnOnce(&mut Self) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let measured = signals.interrupt(measure(&mut self)).await;
        if let Some(Err(_)) = measured {
            eprint!("{}", self.last_lines());
        }
        self.kill(self.ids()).await?;
        measured.unwrap_or_else(|| Err(Failure::NotDone("interrupted".to_owned())))
    }

    /// Fails if a started node has exited.
    pub(super) fn check_running(&mut self) -> Result<(), Failure> {
        let name = self.name();
        for (id, node) in (1..).zip(&mut self.nodes) {
            let exited = node.as_mut().map(Child::try_wait).transpose();
            if let Some(status) = exited.map_err(|e| failure("ask for a node's state", &e))?.flatten() {
                return Err(Failure::NotDone(format!("node {id} of {name} has stopped: {status}")));
            }
        }
        Ok(())
    }

    /// `kill -9` of all of them at once.
    pub(super) async fn kill(&mut self, ids: impl IntoIterator<Item = usize>) -> Result<(), Failure> {
        let mut killed = Vec::new();
        for id in ids {
            let Some(mut node) = self.nodes[id - 1].take() else { continue };
            node.start_kill().map_err(|e| failure("kill a node", &e))?;
            killed.push(node);
        }
        wait(killed).await
    }

    /// Stops all nodes and waits for their exit.
    pub(super) async fn stop_all(&mut self) -> Result<(), Failure> {
        let mut nodes: Vec<Child> = self.nodes.iter_mut().filter_map(Option::take).collect();
        for node in &mut nodes {
            drop(node.stdin.take());
        }
        wait(nodes).await
    }

    /// Memory of each node; `None` if it does not run or the system does not report it.
    pub(super) fn memory(&self) -> Vec<Option<Memory>> {
        let processes = self.nodes.iter().map(|node| node.as_ref().and_then(Child::id));
        processes.map(|process| process.and_then(Memory::of)).collect()
    }

    /// The resources that the running nodes use. Cheap enough to be called every second.
    pub(super) fn usage(&self) -> Usage {
        let rss = self.processes().map(|process| process.number("status", "VmRSS:")).max().flatten();
        Usage {
            cpu: self.processes().map(Process::cpu).sum(),
            rss: rss.map(|kib| kib << 10),
            disk: self.ids().map(|id| self.host.directory_bytes(&self.data_dir(id))).max().unwrap_or(0),
        }
    }

    /// The most bytes that any running node has written to disk since its start, if the system reports that.
    pub(super) fn written_bytes(&self) -> Option<u64> {
        self.processes().map(Process::written_bytes).max()?
    }

    /// The running nodes.
    pub(super) fn processes(&self) -> impl Iterator<Item = Process> {
        self.nodes.iter().flatten().filter_map(Child::id).map(Process)
    }

    /// Number of lines in the nodes' logs that contain `text`.
    pub(super) fn logged(&self, text: &str) -> usize {
        let logs = self.ids().filter_map(|id| std::fs::read_to_string(self.log(id)).ok());
        logs.map(|log| log.lines().filter(|line| line.contains(text)).count()).sum()
    }

    /// The last lines of the nodes' logs.
    pub(super) fn last_lines(&self) -> String {
        let mut shown = String::new();
        for id in self.ids() {
            let log = std::fs::read_to_string(self.log(id)).unwrap_or_default();
            if log.is_empty() {
                continue;
            }
            let lines: Vec<&str> = log.lines().collect();
            let last = lines.split_at(lines.len().saturating_sub(LAST_LINES)).1;
            shown.push_str(&format!("--- log of node {id}\n{}\n", last.join("\n")));
        }
        self.host.escape(&shown)
    }
}

async fn wait(nodes: Vec<Child>) -> Result<(), Failure> {
    for mut node in nodes {
        node.wait().await.map_err(|e| failure("wait for a node", &e))?;
    }
    Ok(())
}

/// A client and a peer address for each node.
fn free_addresses(nodes: usize) -> Result<Vec<(String, String)>, Failure> {
    let address = |port: &u16| format!("127.0.0.1:{port}");
    Ok(free_ports(2 * nodes)?.as_chunks().0.iter().map(|[a, b]| (address(a), address(b))).collect())
}

fn free_ports(count: usize) -> Result<Vec<u16>, Failure> {
    let range = PORTS_END - PORTS_BEGIN;
    // Concurrent benchmarks start at different ports.
    let begin = (std::process::id().wrapping_mul(101) % u32::from(range)) as u16;
    let ports = (0..range).map(|n| PORTS_BEGIN + (begin + n) % range);
    let free = ports.filter(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok());
    let free: Vec<u16> = free.take(count).collect();
    let is_enough = free.len() == count;
    is_enough.then_some(free).ok_or_else(|| {
        Failure::NotDone(format!("fewer than {count} ports from {PORTS_BEGIN} to {PORTS_END} are free"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_memory_of_a_process() {
        let text =
            "55d0-7ffc ---p 00000000 00:00 0 [rollup]\nRss:     1234 kB\nPss:      567 kB\nPss_Anon:  1 kB\n";
        assert_eq!((number_after(text, "Rss:"), number_after(text, "Pss:")), (Some(1234), Some(567)));
        assert_eq!((number_after(text, "Swap:"), number_after("Rss: none", "Rss:")), (None, None));
        let own = Memory::of(std::process::id()).unwrap();
        // Linux counts the peak less exactly than the rest.
        assert!(own.rss >= own.pss && own.peak >= own.rss / 2, "{} {} {}", own.rss, own.pss, own.peak);
    }

    #[test]
    fn cpu_time_is_read_past_any_program_name() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194560 2 0 0 0 1000 234 0 0 20 0 1 0 99 0 0";
        let expected = 1234.0 / clock_ticks_per_second() as f64;
        assert_eq!(cpu_time(stat).map(|time| time.as_secs_f64()), Some(expected));
        assert_eq!((cpu_time("7 (a"), cpu_time("7 (a) S 1")), (None, None));
    }

    #[test]
    fn all_ports_are_different() {
        let ports: std::collections::BTreeSet<u16> = free_ports(20).unwrap().into_iter().collect();
        assert_eq!(ports.len(), 20);
        assert!(ports.iter().all(|port| (PORTS_BEGIN..PORTS_END).contains(port)));
    }
}

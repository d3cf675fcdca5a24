//! Measures the whole library: three nodes in one process, with event loop, transport, codec and log. First with disks
//! and network in memory, then with real ones.
//!
//! ```text
//! cargo bench -p raftkv-microbench --bench library
//! ```
//!
//! Besides the time, this prints the CPU time of the whole process: three nodes and the clients. If the machine is not
//! idle, that figure is more stable.
//!
//! Each node has its own thread and runtime, as in a server. The clients run on the leader's thread. Each client sends
//! one proposal at a time, and counts it when the state machine has responded. `calls` does the same with the simple
//! interface, `raft::machine`.
#![allow(missing_docs, clippy::print_stdout, reason = "a benchmark")]

mod calls;
mod memory;

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use criterion::{BenchmarkId, Criterion, Throughput};
use raft::clock::{Clock, RealClock};
use raft::core::{Config, Entry, Member, NodeId, Payload, SnapshotMeta};
use raft::node::{self, Environment, NodeOptions, RaftHandle};
use raft::state_machine::{Applied, CheckpointJob, SnapshotJob, StateMachine, StateMachineError};
use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::Runtime;
use tokio::sync::oneshot;

use memory::{Inline, MemoryDisk, MemoryNet};

/// Counts commands.
#[derive(Default)]
struct Count {
    applied: Applied,
    commands: u64,
}

impl StateMachine for Count {
    type Response = u64;

    fn applied(&self) -> Applied {
        self.applied.clone()
    }

    fn apply(&mut self, entries: &[Entry]) -> Result<Vec<u64>, StateMachineError> {
        let responses = entries.iter().map(|entry| {
            match &entry.payload {
                Payload::Command(_) => self.commands += 1,
                Payload::Configuration(c) => self.applied.configuration = Some(c.clone()),
                Payload::Noop => {}
            }
            self.applied.last = entry.log_id();
            self.commands
        });
        Ok(responses.collect())
    }

    fn unsaved_bytes(&self) -> u64 {
        0
    }

    fn begin_checkpoint(&mut self) -> Box<dyn CheckpointJob> {
        let last = self.applied.last;
        Box::new(move || Ok(last))
    }

    fn begin_snapshot(&mut self) -> Box<dyn SnapshotJob> {
        let commands = self.commands;
        Box::new(move |out: &mut dyn Write| out.write_all(&commands.to_le_bytes()).map_err(failed))
    }

    fn install(&mut self, meta: &SnapshotMeta, state: &mut dyn Read) -> Result<(), StateMachineError> {
        let mut bytes = [0; 8];
        state.read_exact(&mut bytes).map_err(failed)?;
        self.commands = u64::from_le_bytes(bytes);
        self.applied = Applied { last: meta.last, configuration: Some(meta.configuration.clone()) };
        Ok(())
    }
}

fn failed(source: std::io::Error) -> StateMachineError {
    StateMachineError { context: "the counter's snapshot".to_owned(), source }
}

fn runtime() -> Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime")
}

fn options(id: u64, dir: &Path, members: &BTreeMap<NodeId, Member>) -> NodeOptions {
    let core = Config { seed: id, ..Config::new(NodeId(id)) };
    let listen = members[&NodeId(id)].address.clone();
    let mut options = NodeOptions::new(core, dir.join(format!("n{id}")), listen, members.clone());
    // The disk is in memory, so its content must stay small.
    options.wal.segment_bytes = 8 << 20;
    options.snapshot_log_bytes = 32 << 20;
    options
}

/// Starts a follower on its own thread. It runs until the process ends.
#[expect(clippy::disallowed_methods, reason = "each node has a thread of its own, as in a server")]
fn follower(options: NodeOptions, environment: Environment) {
    std::thread::spawn(move || {
        runtime().block_on(async {
            let node = raft::node::start(options, environment, || Ok(Count::default()))
                .await
                .expect("the node starts");
            node.stopped().await
        })
    });
}

/// The CPU time of this process so far.
fn cpu() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// The leading node and its runtime.
struct Leader {
    runtime: Runtime,
    node: RaftHandle<u64>,
}

impl Leader {
    fn in_memory() -> Self {
        let (members, environment) = in_memory();
        Self::of_three(Path::new(""), &members, environment)
    }

    fn on_real_files(dir: &Path) -> Self {
        Self::of_three(dir, &local_members(), Environment::real)
    }

    fn of_three(
        dir: &Path,
        members: &BTreeMap<NodeId, Member>,
        environment: impl Fn() -> Environment,
    ) -> Self {
        for id in [2, 3] {
            let mut options = options(id, dir, members);
            // The first node should lead.
            options.core.election_timeout_ticks *= 10;
            options.core.failover_ticks = 100;
            follower(options, environment());
        }
        let runtime = runtime();
        let node = runtime.block_on(async {
            let start = node::start(options(1, dir, members), environment(), || Ok(Count::default()));
            let node = start.await.expect("the node starts");
            let mut leadership = node.leadership();
            leadership.wait_for(|now| now.established).await.expect("the node runs");
            node
        });
        Self { runtime, node }
    }

    fn run(&self, clients: u64, total: u64) -> Duration {
        let node = Arc::new(self.node.clone());
        measure(&self.runtime, clients, total, move || {
            let node = Arc::clone(&node);
            async move { _ = node.propose(Bytes::from_static(&[7; 16])).await.expect("the leader answers") }
        })
    }
}

/// The time that `clients` clients need for `total` operations together.
fn measure<F: Future<Output = ()> + Send>(
    runtime: &Runtime,
    clients: u64,
    total: u64,
    operate: impl Fn() -> F + Clone + Send + 'static,
) -> Duration {
    let left = Arc::new(AtomicU64::new(total));
    runtime.block_on(async {
        let before = RealClock.now();
        let mut done = Vec::new();
        for _ in 0..clients {
            let (operate, left, (end, ended)) =
                (operate.clone(), Arc::clone(&left), oneshot::channel::<()>());
            done.push(ended);
            tokio::spawn(async move {
                while take_one(&left) {
                    operate().await;
                }
                drop(end);
            });
        }
        for ended in done {
            // A client ends by dropping its sender.
            let _ = ended.await;
        }
        RealClock.now().since(before)
    })
}

/// Three members whose disks and network are in memory.
fn in_memory() -> (BTreeMap<NodeId, Member>, impl Fn() -> Environment) {
    let members = (1..=3).map(|id| (NodeId(id), Member::at(format!("n{id}")))).collect();
    let net = MemoryNet::default();
    let environment = move || Environment {
        clock: Arc::new(RealClock),
        net: Arc::new(net.clone()),
        disk: Arc::new(MemoryDisk::default()),
        blocking: Arc::new(Inline),
    };
    (members, environment)
}

/// Three members with free ports on this machine.
fn local_members() -> BTreeMap<NodeId, Member> {
    let ports = [(); 3].map(|()| std::net::TcpListener::bind("127.0.0.1:0").expect("a free port"));
    let address = |port: &std::net::TcpListener| port.local_addr().expect("it is bound").to_string();
    (1..).map(NodeId).zip(ports.iter().map(|port| Member::at(address(port)))).collect()
}

fn take_one(left: &AtomicU64) -> bool {
    left.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok()
}

/// Measures `run`, which gets the number of clients and of proposals.
fn proposals(c: &mut Criterion, name: &str, run: impl Fn(u64, u64) -> Duration) {
    let mut group = c.benchmark_group(name);
    group.throughput(Throughput::Elements(1));
    for clients in [1, 64, 256, 1024] {
        let (mut spent, mut proposed) = (Duration::ZERO, 0);
        group.bench_function(BenchmarkId::new("clients", clients), |b| {
            b.iter_custom(|total| {
                // The first use starts the cluster, which is not measured.
                _ = run(clients, 0);
                let before = cpu();
                let time = run(clients, total);
                spent += cpu() - before;
                proposed += total;
                time
            });
        });
        let us = spent.as_secs_f64() * 1e6 / proposed as f64;
        if proposed > 0 {
            println!("{clients} clients: {us:.2} µs of CPU a proposal");
        }
    }
    group.finish();
}

fn main() {
    let mut criterion = Criterion::default().configure_from_args();
    let dir = tempfile::tempdir().expect("a directory for the logs");
    // A cluster starts only if the filter selects its benchmark.
    let leader = LazyCell::new(Leader::in_memory);
    proposals(&mut criterion, "in memory", |clients, total| leader.run(clients, total));
    let leader = LazyCell::new(|| Leader::on_real_files(&dir.path().join("proposals")));
    proposals(&mut criterion, "on real files and sockets", |clients, total| leader.run(clients, total));
    let cluster = LazyCell::new(calls::Cluster::in_memory);
    proposals(&mut criterion, "calls in memory", |clients, total| cluster.run(clients, total));
    let cluster = LazyCell::new(|| calls::Cluster::on_real_files(&dir.path().join("calls")));
    proposals(&mut criterion, "calls on real files and sockets", |clients, total| {
        cluster.run(clients, total)
    });
    criterion.final_summary();
}

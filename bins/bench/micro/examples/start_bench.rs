//! Measures how long the state machine takes to open a store of many small keys.
//!
//! ```text
//! cargo run --release -p raftkv-microbench --example start_bench -- --help
//! ```
//!
//! The store is filled as a node fills it: with a checkpoint every 8 MiB, each followed by a cleanup. Then it is opened as
//! after a kill, with and without its saved index. The log is not part of this.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use clap::Parser;
use kv::command::{Command, CommandBody, LeaseId, Operation, Put};
use kv::state_machine::{KvOptions, KvReader, KvStateMachine};
use kv::store::{SledOptions, StoreKind};
use raft::clock::{Clock, RealClock};
use raft::core::{Entry, Index, Payload, SplitMix64, Term};
use raft::disk::RealDisk;
use raft::state_machine::StateMachine;

const CHECKPOINT_BYTES: u64 = 8 << 20;
const GROUP: usize = 256;
/// One key in this many has a lease.
const KEYS_PER_LEASED: u64 = 100;

type Outcome<T> = Result<T, Box<dyn Error>>;

/// Measures how long the state machine takes to open a store of many small keys
#[derive(Parser)]
struct Args {
    /// Directory for temporary data; choose the disk to measure
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// Number of keys, which are written in random order
    #[arg(long, default_value_t = 1_000_000)]
    keys: u64,
    /// Size of each value
    #[arg(long, default_value_t = 100)]
    value_bytes: usize,
}

/// The CPU time of this process in seconds, with a resolution of 10 ms.
fn cpu_seconds() -> Outcome<f64> {
    let stat = std::fs::read_to_string("/proc/self/stat")?;
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    Ok(fields.skip(11).take(2).filter_map(|field| field.parse::<f64>().ok()).sum::<f64>() / 100.0)
}

/// The MiB that this process has read and written, from the disk or its cache.
fn io_mib() -> Outcome<[u64; 2]> {
    let io = std::fs::read_to_string("/proc/self/io")?;
    let field = |name| io.lines().find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok());
    Ok(["rchar: ", "wchar: "].map(|name| field(name).unwrap_or_default() >> 20))
}

fn measure<T>(what: &str, work: impl FnOnce() -> Outcome<T>) -> Outcome<T> {
    let (start, cpu, [read, written]) = (RealClock.now(), cpu_seconds()?, io_mib()?);
    let result = work()?;
    let (seconds, cpu, io) = (RealClock.now().since(start).as_secs_f64(), cpu_seconds()? - cpu, io_mib()?);
    let (read, written) = (io[0] - read, io[1] - written);
    println!("{what:28} {seconds:6.2} s, {cpu:6.2} s of CPU, {read:5} MiB read, {written:5} MiB written");
    Ok(result)
}

fn open(dir: &Path) -> Outcome<(KvStateMachine, KvReader)> {
    let options = KvOptions::new(dir, StoreKind::Sled(SledOptions::new(dir)));
    let (machine, reader) = KvStateMachine::open(Arc::new(RealDisk), options)?;
    assert_eq!(machine.lost(), None);
    Ok((machine, reader))
}

fn clean_up(machine: &KvStateMachine) -> Outcome<()> {
    let cleanup = machine.cleanup().ok_or("the state machine has no cleanup")?;
    while cleanup.step(u64::MAX)?.is_some() {}
    Ok(())
}

fn fill(machine: &mut KvStateMachine, args: &Args) -> Outcome<()> {
    let (lease, value) = (LeaseId::new(1), Bytes::from(vec![b'v'; args.value_bytes]));
    let mut random = SplitMix64::new(1);
    let puts = (0..args.keys).map(|number| {
        let key = format!("/registry/small/{:012x}", random.below(1 << 48));
        let lease = lease.filter(|_| number % KEYS_PER_LEASED == 0);
        Operation::Put(Put { lease, ..Put::new(key, value.clone()) })
    });
    let operations = std::iter::once(Operation::GrantLease { lease, ttl_ms: 1_000 }).chain(puts);
    let mut entries = (1..).zip(operations).map(|(index, operation)| {
        let command = Command { cluster_time_ms: 1, body: CommandBody::of(operation) };
        Entry { term: Term(1), index: Index(index), payload: Payload::Command(command.encode()) }
    });
    loop {
        let group: Vec<Entry> = entries.by_ref().take(GROUP).collect();
        machine.apply_unread(&group)?;
        if group.is_empty() || machine.unsaved_bytes() >= CHECKPOINT_BYTES {
            machine.begin_checkpoint().run()?;
            clean_up(machine)?;
        }
        if group.is_empty() {
            return Ok(());
        }
    }
}

fn main() -> Outcome<()> {
    let args = Args::parse();
    let scratch = tempfile::tempdir_in(&args.dir)?;
    let dir = scratch.path().join("store");
    let (mut machine, reader) = open(&dir)?;
    measure("fill", || fill(&mut machine, &args))?;
    let expected = reader.audit()?;
    drop((machine, reader));

    // The first start after the writes includes sled's own recovery.
    drop(measure("start", || open(&dir))?);
    let (machine, reader) = measure("second start", || open(&dir))?;
    measure("cleanup after it", || clean_up(&machine))?;
    assert!(reader.audit()? == expected, "the store has another state after a start");
    drop((machine, reader));
    // A small store has none.
    let _ = std::fs::rename(dir.join("INDEX"), scratch.path().join("INDEX"));
    drop(measure("start without a saved index", || open(&dir))?);
    Ok(())
}

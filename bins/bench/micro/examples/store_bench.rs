//! Overwrites keys in the state machine as fast as it can, beside a log that syncs all the time.
//!
//! ```text
//! cargo run --release -p raftkv-microbench --example store_bench -- --help
//! ```
//!
//! One change in twenty is a deletion. Checkpoints run on a thread of their own, as in a real node, and applying waits
//! when the state is two checkpoints ahead. The history is compacted regularly, and each checkpoint is followed by a
//! cleanup of three times its size. At the end, the store is opened again and must have the same state.

use std::error::Error;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use bytes::Bytes;
use clap::Parser;
use kv::command::{Command, CommandBody, DeleteRange, KeyRange, Operation, Put};
use kv::state_machine::{KvOptions, KvReader, KvStateMachine};
use kv::store::{SledOptions, StoreKind};
use raft::blocking::{Blocking, RealBlocking};
use raft::clock::{Clock, RealClock};
use raft::core::{Entry, Index, Payload, SplitMix64, Term};
use raft::disk::RealDisk;
use raft::state_machine::{Cleanup, StateMachine, StateMachineError};

const GROUP: u64 = 32;

/// Overwrites keys in the state machine as fast as it can, beside a log that syncs all the time
#[derive(Parser)]
struct Args {
    /// Print one JSON document
    #[arg(long)]
    json: bool,
    /// Directory for temporary data; choose the disk to measure
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// Duration of the measurement
    #[arg(long, default_value_t = 30)]
    seconds: u64,
    /// Number of different keys
    #[arg(long, default_value_t = 50_000)]
    keys: u64,
    /// Size of each value
    #[arg(long, default_value_t = 1024)]
    value_bytes: usize,
    /// Time between two compactions of the history
    #[arg(long, default_value_t = 10)]
    compact_seconds: u64,
    /// Size of a checkpoint
    #[arg(long, default_value_t = 8)]
    checkpoint_mib: u64,
    /// Changes per second; 0 for as many as possible
    #[arg(long, default_value_t = 0)]
    rate: u64,
}

fn open(dir: &Path) -> Result<(KvStateMachine, KvReader), Box<dyn Error>> {
    let store = StoreKind::Sled(SledOptions::new(dir));
    let options = KvOptions::new(dir, store);
    Ok(KvStateMachine::open(Arc::new(RealDisk), options)?)
}

/// The CPU time of this process in milliseconds, with a resolution of 10 ms.
fn cpu_ms() -> Result<u64, Box<dyn Error>> {
    let stat = std::fs::read_to_string("/proc/self/stat")?;
    let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
    let ticks: u64 = fields.iter().skip(11).take(2).filter_map(|field| field.parse::<u64>().ok()).sum();
    Ok(ticks * 10)
}

/// The memory of this process in MiB.
fn memory_mib() -> Result<u64, Box<dyn Error>> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap_or_default();
    Ok(line.trim().trim_end_matches(" kB").trim().parse::<u64>()? / 1024)
}

/// The size of all stores in the directory.
fn disk_bytes(dir: &Path) -> Result<u64, Box<dyn Error>> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(dir)? {
        // A store that is being removed has no file any more.
        bytes += std::fs::metadata(entry?.path().join("db")).map_or(0, |db| db.len());
    }
    Ok(bytes)
}

/// Writes 4 KiB to a preallocated file and syncs it, again and again. Sends the longest time at the end.
fn log(path: PathBuf, stop: Arc<AtomicBool>) -> Receiver<Result<Duration, std::io::Error>> {
    const FILE_BYTES: u64 = 64 << 20;
    let (done, wait) = channel();
    let run = move || {
        let file = std::fs::File::create(path)?;
        file.write_all_at(&vec![1; FILE_BYTES as usize], 0)?;
        file.sync_all()?;
        let (mut longest, mut at) = (Duration::ZERO, 0);
        while !stop.load(Ordering::Relaxed) {
            let start = RealClock.now();
            file.write_all_at(&[2; 4096], at)?;
            file.sync_data()?;
            longest = longest.max(RealClock.now().since(start));
            at = (at + 4096) % FILE_BYTES;
        }
        Ok(longest)
    };
    RealBlocking.worker("log").submit(Box::new(move || _ = done.send(run())));
    wait
}

/// Cleans up until `bytes` have been processed, or nothing is left.
fn clean_up(cleanup: &dyn Cleanup, bytes: u64) -> Result<(), StateMachineError> {
    let mut done = 0;
    while done < bytes {
        match cleanup.step(u64::MAX)? {
            Some(more) => done += more,
            None => break,
        }
    }
    Ok(())
}

struct Load<'a> {
    args: &'a Args,
    machine: KvStateMachine,
    reader: KvReader,
    applied: u64,
    random: SplitMix64,
}

impl Load<'_> {
    fn operation(&mut self, value: &Bytes) -> Operation {
        let key: Bytes = format!("key-{:08}", self.random.below(self.args.keys)).into();
        if self.random.below(20) == 0 {
            return Operation::DeleteRange(DeleteRange { range: KeyRange::Key(key), prev_kv: false });
        }
        Operation::Put(Put::new(key, value.clone()))
    }

    fn apply(&mut self, operations: Vec<Operation>) -> Result<(), Box<dyn Error>> {
        let mut entries = Vec::new();
        for operation in operations {
            self.applied += 1;
            let body = CommandBody::of(operation);
            let payload = Payload::Command(Command { cluster_time_ms: self.applied, body }.encode());
            entries.push(Entry { term: Term(1), index: Index(self.applied), payload });
        }
        self.machine.apply(&entries)?;
        Ok(())
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let args = Args::parse();
    let scratch = tempfile::tempdir_in(&args.dir)?;
    let dir = scratch.path().join("store");
    let stop = Arc::new(AtomicBool::new(false));
    let log = log(scratch.path().join("log"), stop.clone());
    let (machine, reader) = open(&dir)?;
    let mut load = Load { args: &args, machine, reader, applied: 0, random: SplitMix64::new(1) };
    let checkpoint_bytes = args.checkpoint_mib << 20;
    let value = Bytes::from(vec![b'v'; args.value_bytes]);

    let worker = RealBlocking.worker("checkpoint");
    let (done, ended) = channel();
    let mut running = None;
    let (mut checkpoints, mut longest_checkpoint, mut longest_wait) = (0, Duration::ZERO, Duration::ZERO);
    let (start, cpu) = (RealClock.now(), cpu_ms()?);
    let (mut compacted_at, mut memory, mut disk) = (start, 0, 0);
    while RealClock.now().since(start) < Duration::from_secs(args.seconds) {
        let group = (0..GROUP).map(|_| load.operation(&value)).collect();
        load.apply(group)?;
        let now = RealClock.now();
        if now.since(compacted_at) >= Duration::from_secs(args.compact_seconds) {
            compacted_at = now;
            let revision = load.reader.revision();
            load.apply(vec![Operation::Compact { revision }])?;
            memory = memory.max(memory_mib()?);
        }
        let unsaved = load.machine.unsaved_bytes();
        if let Some(began) = running
            && (unsaved >= 2 * checkpoint_bytes || unsaved >= checkpoint_bytes && args.rate == 0)
        {
            let result: Result<_, _> = ended.recv()?;
            result?;
            longest_checkpoint = longest_checkpoint.max(RealClock.now().since(began));
            longest_wait = longest_wait.max(RealClock.now().since(now));
            disk = disk.max(disk_bytes(&dir)?);
            running = None;
        }
        if running.is_none() && unsaved >= checkpoint_bytes {
            let (mut job, done) = (load.machine.begin_checkpoint(), done.clone());
            let cleanup = load.machine.cleanup().ok_or("the state machine has no cleanup")?;
            worker.submit(Box::new(move || {
                let result = job.run().and_then(|_| clean_up(&*cleanup, 3 * unsaved));
                let _ = done.send(result);
            }));
            (running, checkpoints) = (Some(RealClock.now()), checkpoints + 1);
        }
        let due = load.applied * 1_000_000 / args.rate.max(1);
        let early = Duration::from_micros(due).saturating_sub(RealClock.now().since(start));
        if args.rate > 0 && early > Duration::from_millis(1) {
            std::thread::park_timeout(early);
        }
    }
    if running.is_some() {
        ended.recv()??;
    }
    let (seconds, cpu) = (RealClock.now().since(start).as_secs_f64(), cpu_ms()? - cpu);
    stop.store(true, Ordering::Relaxed);
    let longest_sync = log.recv()??;
    load.machine.begin_checkpoint().run()?;
    let before = load.reader.audit()?;
    let applied = load.applied;
    drop(load);
    let opening = RealClock.now();
    let (_, reader) = open(&dir)?;
    let opened = RealClock.now().since(opening);
    assert!(reader.audit()? == before, "the store has another state after it was opened again");

    let (rate, cpu) = (applied as f64 / seconds, cpu as f64 * 1e3 / applied as f64);
    let ms = |time: Duration| time.as_secs_f64() * 1e3;
    let (sync, wait, checkpoint, opened) =
        (ms(longest_sync), ms(longest_wait), ms(longest_checkpoint), ms(opened));
    let disk = disk >> 20;
    if args.json {
        println!(
            r#"{{"changes_per_second":{rate:.0},"cpu_us_per_change":{cpu:.2},"longest_ms":{{"log_sync":{sync:.1},"wait":{wait:.1},"checkpoint":{checkpoint:.1}}},"checkpoints":{checkpoints},"disk_mib":{disk},"memory_mib":{memory},"open_ms":{opened:.1}}}"#
        );
        return Ok(());
    }
    println!("{rate:.0} changes per second, {cpu:.2} µs of CPU each (with the log)");
    println!("longest log sync {sync:.1} ms, longest wait for a checkpoint {wait:.1} ms");
    println!("{checkpoints} checkpoints, the longest {checkpoint:.0} ms");
    println!("at most {disk} MiB on disk and {memory} MiB of memory, opened in {opened:.0} ms");
    Ok(())
}

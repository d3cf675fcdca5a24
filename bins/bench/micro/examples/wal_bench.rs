//! Measures how much the log costs compared with the bare disk, and how fast it is read again.
//!
//! ```text
//! cargo run --release -p raftkv-microbench --example wal_bench -- --help
//! ```
//!
//! *Group commit*: a number of writers each append one entry of 100 bytes and wait until it is durable. As in a node, a
//! worker appends everything that has arrived and syncs once. Each round also writes the same number of bytes to a
//! preallocated file, followed by `fdatasync`. The ratio shows what the log adds. `x worker` compares the time on the
//! worker. `wait p50` is the time that a writer waits, including the way to the worker and back.
//!
//! *Recovery*: writes a log of `--entries` entries of 256 bytes, and opens it twice: with all entries in memory, and
//! like a node whose store contains everything, which keeps 64 MiB for followers.
//!
//! *Reading*: reads a log of 256 MiB with entries of 2 KiB from start to end, 1 MiB at a time, like a leader for a
//! follower that is behind. The files are in the page cache.

use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use clap::Parser;
use raft::blocking::{Blocking, RealBlocking};
use raft::core::{Entry, Index, NodeId, Payload, Term};
use raft::disk::{File, OpenMode, RealDisk, SharedDisk};
use raft::wal::{Retain, Wal, WalIdentity, WalOptions};

const VALUE_BYTES: usize = 100;
/// The size of a log record without its payload.
const RECORD_BYTES: usize = 25;
const IDENTITY: WalIdentity = WalIdentity { cluster: 1, member: NodeId(1), incarnation: 1 };
/// How much of the applied log a node keeps in memory.
const RETAIN_BYTES: u64 = 64 << 20;
const RECOVERED_VALUE_BYTES: usize = 256;
const READ_VALUE_BYTES: usize = 2048;
const READ_ENTRIES: u64 = 1 << 17;
/// As much as a leader sends in one message.
const PORTION_BYTES: u64 = 1 << 20;

type Failure = Box<dyn std::error::Error>;

/// Measures how much the log costs compared with the bare disk, and how fast it is read again
#[derive(Parser)]
struct Args {
    /// Print one JSON document
    #[arg(long)]
    json: bool,
    /// Directory for temporary data; choose the disk to measure
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// How often the writers append an entry
    #[arg(long, default_value_t = 2_000)]
    rounds: usize,
    /// Number of entries in the log that is recovered
    #[arg(long, default_value_t = 1_000_000)]
    entries: u64,
}

#[expect(clippy::disallowed_methods, reason = "a benchmark measures real time")]
fn timed<T, E>(work: impl FnOnce() -> Result<T, E>) -> Result<(Duration, T), E> {
    let start = Instant::now();
    let done = work()?;
    Ok((start.elapsed(), done))
}

#[expect(clippy::disallowed_methods, reason = "a benchmark measures real time")]
fn now() -> Instant {
    Instant::now()
}

fn entry(index: u64, bytes: usize) -> Entry {
    Entry { term: Term(1), index: Index(index), payload: Payload::Command(vec![7; bytes].into()) }
}

/// The smallest value that at least `share` of all values do not exceed.
fn percentile(times: &mut [Duration], share: f64) -> Duration {
    times.sort_unstable();
    let rank = (times.len() as f64 * share).ceil().max(1.0) as usize;
    times.get(rank - 1).copied().unwrap_or_default()
}

/// A writer's entry, and when the writer started to wait.
struct Asked {
    index: u64,
    since: Instant,
    done: mpsc::Sender<Instant>,
}

/// The measurements for one number of writers.
struct Groups {
    writers: usize,
    bare: Vec<Duration>,
    worker: Vec<Duration>,
    waits: Vec<Duration>,
}

impl Groups {
    fn report(&mut self, json: bool) -> String {
        let (bare, worker) = (percentile(&mut self.bare, 0.5), percentile(&mut self.worker, 0.5));
        let (bare99, worker99) = (percentile(&mut self.bare, 0.99), percentile(&mut self.worker, 0.99));
        let wait = percentile(&mut self.waits, 0.5);
        let us = |time: Duration| time.as_secs_f64() * 1e6;
        let (ratio, wait_ratio) = (us(worker) / us(bare), us(wait) / us(bare));
        let spent: Duration = self.worker.iter().sum();
        let rate = self.waits.len() as f64 / spent.as_secs_f64();
        let writers = self.writers;
        if json {
            format!(
                r#"{{"writers":{writers},"bare_us":{{"p50":{:.1},"p99":{:.1}}},"worker_us":{{"p50":{:.1},"p99":{:.1}}},"wait_us_p50":{:.1},"ratio_worker":{ratio:.3},"ratio_wait":{wait_ratio:.3},"appends_per_second":{rate:.0}}}"#,
                us(bare),
                us(bare99),
                us(worker),
                us(worker99),
                us(wait),
            )
        } else {
            format!(
                "{writers:>8} {bare:>10.1?} {bare99:>10.1?} {worker:>10.1?} {worker99:>10.1?} {ratio:>7.2} {wait:>10.1?} {rate:>11.0}"
            )
        }
    }
}

/// In each round, all writers append an entry, the worker writes them with one sync, and then the bare file is written.
fn group_commit(dir: &Path, writers: usize, rounds: usize) -> Result<Groups, Failure> {
    let disk: SharedDisk = Arc::new(RealDisk);
    disk.create_dir_all(dir)?;
    let data = vec![7; writers * (VALUE_BYTES + RECORD_BYTES)];
    let file = disk.open(&dir.join("bare"), OpenMode::CreateNew)?;
    file.preallocate((data.len() * rounds) as u64)?;
    file.sync_data()?;
    let wal = Arc::new(std::sync::Mutex::new(Wal::create(
        disk,
        &dir.join("wal"),
        IDENTITY,
        WalOptions::default(),
    )?));
    let worker = RealBlocking.worker("wal");
    let (done, waits) = mpsc::channel();
    let (result, spent) = mpsc::channel();
    let mut seen = Groups { writers, bare: Vec::new(), worker: Vec::new(), waits: Vec::new() };
    for round in 0..rounds {
        seen.bare.push(bare_turn(&*file, &data, round)?);
        let asked: Vec<_> = (0..writers)
            .map(|n| Asked { index: (round * writers + n + 1) as u64, since: now(), done: done.clone() })
            .collect();
        let (wal, result) = (Arc::clone(&wal), result.clone());
        worker.submit(Box::new(move || {
            let mut wal = wal.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
            let entries: Vec<_> = asked.iter().map(|one| entry(one.index, VALUE_BYTES)).collect();
            let time = timed(|| {
                wal.append(None, &entries)?;
                wal.sync()
            });
            let _ = result.send(time.map(|(time, ())| time));
            for one in asked {
                let _ = one.done.send(one.since);
            }
        }));
        seen.worker.push(spent.recv()??);
        for _ in 0..writers {
            seen.waits.push(waits.recv()?.elapsed());
        }
    }
    Ok(seen)
}

fn bare_turn(file: &dyn File, data: &[u8], round: usize) -> std::io::Result<Duration> {
    let (time, ()) = timed(|| {
        file.write_at(data, (round * data.len()) as u64)?;
        file.sync_data()
    })?;
    Ok(time)
}

/// Writes a log with this many entries and closes it cleanly.
fn written(dir: &Path, entries: u64, value_bytes: usize) -> Result<(SharedDisk, Wal), Failure> {
    let disk: SharedDisk = Arc::new(RealDisk);
    disk.create_dir_all(dir)?;
    let mut wal = Wal::create(Arc::clone(&disk), &dir.join("wal"), IDENTITY, WalOptions::default())?;
    for first in (1..=entries).step_by(1000) {
        let batch: Vec<_> = (first..=entries).take(1000).map(|i| entry(i, value_bytes)).collect();
        wal.append(None, &batch)?;
        wal.sync()?;
    }
    wal.mark_synced()?;
    Ok((disk, wal))
}

/// Reads a log. Returns the bytes of values read per second.
fn reading(dir: &Path) -> Result<f64, Failure> {
    let (_, wal) = written(dir, READ_ENTRIES, READ_VALUE_BYTES)?;
    let mut reader = wal.reader();
    let (time, read) = timed(|| {
        let (mut after, mut read) = (Index::ZERO, 0);
        while let Some(entries) = reader.read(after, Index(READ_ENTRIES), PORTION_BYTES)?
            && let Some(last) = entries.last()
        {
            (after, read) = (last.index, read + entries.len());
        }
        Ok::<_, Failure>(read)
    })?;
    assert_eq!(read as u64, READ_ENTRIES, "every entry is read");
    Ok((read * READ_VALUE_BYTES) as f64 / time.as_secs_f64())
}

/// Returns the times to open a log with all entries and with the retained ones, the size of its entries, and the number
/// of retained ones.
fn recovery(dir: &Path, entries: u64) -> Result<(Duration, Duration, u64, usize), Failure> {
    let (disk, wal) = written(dir, entries, RECOVERED_VALUE_BYTES)?;
    drop(wal);
    let dir = dir.join("wal");
    let open = |retain| {
        timed(|| Wal::open_if(Arc::clone(&disk), &dir, IDENTITY, WalOptions::default(), retain, |_, _| true))
    };
    let (all, (_, recovered)) = open(Retain::default())?;
    assert_eq!(recovered.entries.len() as u64, entries, "every entry comes back");
    let bytes = recovered.entries_bytes;
    drop(recovered);
    let (some, (_, recovered)) =
        open(Retain { applied: Index(entries), bytes: RETAIN_BYTES, ..Retain::default() })?;
    Ok((all, some, bytes, recovered.entries.len()))
}

fn main() -> Result<(), Failure> {
    let args = Args::parse();
    let dir = args.dir.join(format!("wal-bench-{}", std::process::id()));
    let result = run(&args, &dir);
    std::fs::remove_dir_all(&dir)?;
    result
}

fn run(args: &Args, dir: &Path) -> Result<(), Failure> {
    let mut lines = Vec::new();
    for writers in [1, 16, 256] {
        let mut groups = group_commit(&dir.join(writers.to_string()), writers, args.rounds)?;
        lines.push(groups.report(args.json));
    }
    let (all, some, bytes, kept) = recovery(&dir.join("recovery"), args.entries)?;
    let read_mb = reading(&dir.join("reading"))? / 1e6;
    let per_million = |time: Duration| time.as_secs_f64() * 1e6 / args.entries.max(1) as f64;
    if args.json {
        println!(
            r#"{{"rounds":{},"value_bytes":{VALUE_BYTES},"group_commit":[{}],"recovery":{{"entries":{},"value_bytes":{RECOVERED_VALUE_BYTES},"bytes":{bytes},"seconds_per_million":{:.3},"retained_entries":{kept},"retained_seconds_per_million":{:.3}}},"reading":{{"value_bytes":{READ_VALUE_BYTES},"mb_per_second":{read_mb:.0}}}}}"#,
            args.rounds,
            lines.join(","),
            args.entries,
            per_million(all),
            per_million(some),
        );
        return Ok(());
    }
    println!("{} rounds in {}, values of {VALUE_BYTES} bytes", args.rounds, dir.display());
    println!(
        "{:>8} {:>10} {:>10} {:>10} {:>10} {:>7} {:>10} {:>11}",
        "writers", "bare p50", "bare p99", "worker p50", "worker p99", "x worker", "wait p50", "appends/s"
    );
    lines.iter().for_each(|line| println!("{line}"));
    println!(
        "recovery of {} entries of {RECOVERED_VALUE_BYTES} bytes: {:.2} s a million with all in memory, {:.2} s with {kept} retained",
        args.entries,
        per_million(all),
        per_million(some),
    );
    println!("reading entries of {READ_VALUE_BYTES} bytes: {read_mb:.0} MB/s");
    Ok(())
}

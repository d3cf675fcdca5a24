//! `raftkv bench put`, `get` and `mixed`: measure throughput and latency of a running cluster, at the client.
//!
//! Each client sends its next request when the last one is answered. The nodes report the CPU time that they used. The bare disk
//! is measured before and after the load.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use indicatif::ProgressBar;
use kv::client::{Client, ClientError, ClientOptions, Writer};
use kv::command::KeyRange;
use raft::clock::{self, Clock, Monotonic, RealClock};
use raft::core::SplitMix64;
use serde_json::json;

use crate::histogram::Histogram;
use crate::host::member_reports;
use crate::watchers::Watchers;
use crate::{
    BenchArgs, BenchKind, FAILURE_PAUSE, FDATASYNCS, Failure, SHOW_EVERY, fdatasync, key, progress_bar,
    random_bytes,
};

/// The benchmark gives up when no node has listened for this long.
const REFUSED_TIMEOUT: Duration = Duration::from_secs(1);
/// Keys removed by one command at the end.
const REMOVED_AT_ONCE: usize = 10_000;
/// How long the sessions last that write the initial data, if this process dies.
const SESSION_TTL: Duration = Duration::from_secs(60);

/// The results of all clients so far.
pub(crate) struct Counts {
    pub(crate) puts: Histogram,
    pub(crate) gets: Histogram,
    /// Requests that failed, with the last error.
    pub(crate) failed: u64,
    pub(crate) unknown: u64,
    pub(crate) last_error: Option<String>,
}

impl Counts {
    pub(crate) fn new() -> Self {
        Self { puts: Histogram::new(), gets: Histogram::new(), failed: 0, unknown: 0, last_error: None }
    }

    pub(crate) fn done(&self) -> u64 {
        self.puts.count() + self.gets.count()
    }

    pub(crate) fn merge(&mut self, later: &Self) {
        self.puts.merge(&later.puts);
        self.gets.merge(&later.gets);
        self.failed += later.failed;
        self.unknown += later.unknown;
        self.last_error = later.last_error.clone().or(self.last_error.take());
    }

    pub(crate) fn fail(&mut self, error: &ClientError) {
        match error {
            ClientError::Unknown(_) => self.unknown += 1,
            ClientError::NotDone(_) => self.failed += 1,
        }
        self.last_error = Some(error.to_string());
    }
}

/// Runs one client until `end`.
async fn load(client: Client, args: Rc<BenchArgs>, number: u64, end: Monotonic, counts: Rc<RefCell<Counts>>) {
    let clock = RealClock;
    let mut random = SplitMix64::derived(args.seed, number);
    let value = random_bytes(&mut random, args.value_size as usize);
    while clock.now() < end {
        let key = key(random.below(args.keys));
        let read = match args.kind {
            BenchKind::Mixed => random.below(100) < u64::from(args.reads),
            kind => kind == BenchKind::Get,
        };
        let begun = clock.now();
        let result = if read {
            client.get(key).await.map(|_| ())
        } else {
            client.put(key, value.clone()).await.map(|_| ())
        };
        let took = clock.now().since(begun);
        match result {
            Ok(()) if read => counts.borrow_mut().gets.add(took),
            Ok(()) => counts.borrow_mut().puts.add(took),
            Err(error) => {
                counts.borrow_mut().fail(&error);
                clock::sleep(&clock, FAILURE_PAUSE).await;
            }
        }
    }
}

/// Writes every key, in sessions, so that a change of leader does no harm.
pub(crate) async fn fill(clients: &[Client], args: &Rc<BenchArgs>) -> Result<(), Failure> {
    let value = random_bytes(&mut SplitMix64::new(args.seed), args.value_size as usize);
    let workers = 64;
    let tasks = (0..workers).map(|worker| {
        let (client, value, keys) =
            (clients[worker as usize % clients.len()].clone(), value.clone(), args.keys);
        tokio::task::spawn_local(async move {
            let session = client.session(SESSION_TTL).await?;
            for number in (worker..keys).step_by(workers as usize) {
                session.put(key(number), value.clone()).await?;
            }
            session.close().await
        })
    });
    for task in tasks.collect::<Vec<_>>() {
        task.await.map_err(|e| Failure::NotDone(e.to_string()))??;
    }
    Ok(())
}

/// Removes the keys of the benchmark. Returns their number.
async fn remove_keys(client: &Client, keys: u64) -> Result<u64, ClientError> {
    let mut removed = 0;
    for first in (0..keys).step_by(REMOVED_AT_ONCE) {
        let end = keys.min(first + REMOVED_AT_ONCE as u64);
        removed += client.delete(KeyRange::HalfOpen { start: key(first), end: key(end) }, false).await?.0;
    }
    Ok(removed)
}

async fn show(progress: &ProgressBar, counts: &RefCell<Counts>, begun: Monotonic, seconds: Duration) {
    loop {
        clock::sleep(&RealClock, SHOW_EVERY).await;
        let elapsed = RealClock.now().since(begun);
        let counts = counts.borrow();
        let rate = counts.done() as f64 / elapsed.as_secs_f64();
        progress.set_position(elapsed.min(seconds).as_millis() as u64);
        progress.set_message(format!(
            "{} done, {rate:.0} per second, {} failed",
            counts.done(),
            counts.failed
        ));
    }
}

/// Total CPU time of all nodes in microseconds, if all report it.
async fn servers_cpu_us(client: &Client) -> Option<u64> {
    member_reports(client).await.into_iter().map(|report| report?.cpu_us).sum()
}

pub(crate) async fn run(args: &Rc<BenchArgs>) -> Result<(), Failure> {
    let connections = args.connections.unwrap_or(args.clients).min(args.clients);
    let clients = (0..connections)
        .map(|n| {
            let seed = args.seed.wrapping_add(u64::from(n));
            let options = ClientOptions {
                seed,
                refused_timeout: REFUSED_TIMEOUT,
                spread_reads: args.any,
                ..ClientOptions::default()
            };
            args.host.client(args.host.endpoints(), args.host.timeout(), options)
        })
        .collect::<Result<Vec<_>, _>>()?;
    let Some(first) = clients.first() else {
        return Err(Failure::NotDone("there are no clients".to_owned()));
    };
    let sync_error = |e| Failure::NotDone(format!("fdatasync in {}: {e}", args.fdatasync_dir.display()));
    let before = fdatasync::measure(&args.fdatasync_dir, FDATASYNCS).map_err(sync_error)?;

    let progress = progress_bar(args.seconds.as_millis() as u64);
    progress.set_message("connecting");
    if args.kind != BenchKind::Put {
        progress.set_message("writing the keys");
        fill(&clients, args).await?;
    }
    // Every client connects to the leader before the measurement.
    for client in &clients {
        client.get(key(0)).await?;
    }
    let watchers = Watchers::open(args, first).await?;
    let cpu_before = servers_cpu_us(first).await;

    let counts = Rc::new(RefCell::new(Counts::new()));
    let begun = RealClock.now();
    let end = begun + args.seconds;
    let tasks: Vec<_> = (0..u64::from(args.clients))
        .zip(clients.iter().cycle())
        .map(|(n, client)| {
            tokio::task::spawn_local(load(client.clone(), Rc::clone(args), n, end, Rc::clone(&counts)))
        })
        .collect();
    tokio::select! {
        biased;
        () = show(&progress, &counts, begun, args.seconds) => {}
        () = async { for task in tasks { let _ = task.await; } } => {}
    }
    let elapsed = RealClock.now().since(begun);
    progress.finish_and_clear();

    let cpu_after = servers_cpu_us(first).await;
    let changes_reported = watchers.reported();
    drop(watchers);
    let after = fdatasync::measure(&args.fdatasync_dir, FDATASYNCS).map_err(sync_error)?;
    let removed = remove_keys(first, args.keys).await;
    let report = Report {
        cpu_us: cpu_before.zip(cpu_after).map(|(before, after)| after.saturating_sub(before)),
        connections,
        changes_reported,
        elapsed,
        fdatasync_ms: [before.percentile_ms(0.5), after.percentile_ms(0.5)],
        removed,
    };
    report.print(args, &counts.borrow())
}

struct Report {
    cpu_us: Option<u64>,
    connections: u32,
    /// By all watches together.
    changes_reported: u64,
    elapsed: Duration,
    /// Medians before and after the load, in milliseconds.
    fdatasync_ms: [f64; 2],
    /// Number of keys removed at the end.
    removed: Result<u64, ClientError>,
}

impl Report {
    fn print(&self, args: &BenchArgs, counts: &Counts) -> Result<(), Failure> {
        let rate = counts.done() as f64 / self.elapsed.as_secs_f64();
        // Seconds per thousand operations.
        let cpu = self.cpu_us.filter(|_| counts.done() > 0).map(|us| us as f64 / 1e3 / counts.done() as f64);
        let kind = format!("{:?}", args.kind).to_lowercase();
        if args.host.wants_json() {
            println!(
                "{}",
                json!({
                    "kind": kind,
                    "clients": args.clients,
                    "connections": self.connections,
                    "value_size": args.value_size,
                    "seconds": self.elapsed.as_secs_f64(),
                    "operations": counts.done(),
                    "failed": counts.failed,
                    "unknown": counts.unknown,
                    "operations_per_second": rate,
                    "put_latency_ms": latencies_json(&counts.puts),
                    "get_latency_ms": latencies_json(&counts.gets),
                    "servers_cpu_seconds_per_1000": cpu,
                    "fdatasync_median_ms": { "before": self.fdatasync_ms[0], "after": self.fdatasync_ms[1] },
                    "watchers": args.watchers,
                    "changes_reported": self.changes_reported,
                    "keys_removed": self.removed.as_ref().ok(),
                })
            );
        } else {
            println!(
                "{kind}: {} clients on {} connections, values of {} bytes, {:.1} s",
                args.clients,
                self.connections,
                args.value_size,
                self.elapsed.as_secs_f64()
            );
            println!(
                "  {} operations, {rate:.0} per second; {} failed, {} unknown",
                counts.done(),
                counts.failed,
                counts.unknown
            );
            for (name, histogram) in [("put", &counts.puts), ("get", &counts.gets)] {
                if histogram.count() > 0 {
                    println!("  {name} latency ms: {}", latencies_text(histogram));
                }
            }
            if args.watchers > 0 {
                println!("  {} watches reported {} changes", args.watchers, self.changes_reported);
            }
            match cpu {
                Some(cpu) => println!("  CPU of all nodes: {cpu:.4} s per 1,000 operations"),
                None => println!("  CPU of all nodes: not known, because not every node could be asked"),
            }
            println!(
                "  bare fdatasync in {}: {:.3} ms before, {:.3} ms after (medians of {FDATASYNCS})",
                args.fdatasync_dir.display(),
                self.fdatasync_ms[0],
                self.fdatasync_ms[1]
            );
            match &self.removed {
                Ok(removed) => println!("  {removed} keys removed"),
                Err(error) => {
                    args.host.print(&format!("  the keys that begin with bench/ are still there: {error}"))?
                }
            }
        }
        match &counts.last_error {
            Some(error) if counts.done() == 0 => Err(Failure::NotDone(error.clone())),
            Some(error) => {
                args.host.warn(&format!("some requests failed; last: {error}"));
                Ok(())
            }
            None => Ok(()),
        }
    }
}

fn latencies_json(histogram: &Histogram) -> serde_json::Value {
    if histogram.count() == 0 {
        return serde_json::Value::Null;
    }
    json!({
        "count": histogram.count(),
        "mean": histogram.mean_ms(),
        "p50": histogram.percentile_ms(0.5),
        "p95": histogram.percentile_ms(0.95),
        "p99": histogram.percentile_ms(0.99),
        "max": histogram.max_ms(),
    })
}

fn latencies_text(histogram: &Histogram) -> String {
    format!(
        "mean {:.3}  p50 {:.3}  p95 {:.3}  p99 {:.3}  max {:.3}",
        histogram.mean_ms(),
        histogram.percentile_ms(0.5),
        histogram.percentile_ms(0.95),
        histogram.percentile_ms(0.99),
        histogram.max_ms()
    )
}

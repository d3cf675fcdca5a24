//! `raftkv bench start-up`: restarts three nodes that hold many keys. Measures the time until the first linearizable
//! read succeeds, and the memory of each node.
//!
//! The nodes are restarted three times: after a clean shutdown, after all were killed at once, and after a clean
//! shutdown with the page cache dropped. The read gets the key that was written last.

use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use kv::client::ClientOptions;
use raft::clock::{self, Clock, RealClock};
use rustix::fs::{Advice, fadvise};
use serde_json::{Value, json};

use crate::cluster::{Cluster, Memory, NODES, Program};
use crate::requests::fill;
use crate::{BenchArgs, FDATASYNCS, Failure, failure, fdatasync, key};

/// Pause between the first read and the measurement of memory.
const MEMORY_DELAY: Duration = Duration::from_secs(2);
/// Timeout of the first read.
const FIRST_READ_TIMEOUT: Duration = Duration::from_secs(120);

/// How the nodes are stopped before a restart.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Shutdown {
    Clean,
    Kill,
    /// Clean, and the nodes' files are dropped from the page cache.
    CleanUncached,
}

impl Shutdown {
    const fn name(self) -> &'static str {
        match self {
            Self::Clean => "stopped",
            Self::Kill => "killed",
            Self::CleanUncached => "stopped, files not cached",
        }
    }
}

struct Start {
    shutdown: Shutdown,
    first_read: Duration,
    /// One value for each node; `None` if the system does not report it.
    memory: Vec<Option<Memory>>,
}

async fn stop(cluster: &mut Cluster, shutdown: Shutdown) -> Result<(), Failure> {
    match shutdown {
        Shutdown::Kill => cluster.kill(1..=NODES).await?,
        Shutdown::Clean | Shutdown::CleanUncached => cluster.stop_all().await?,
    }
    if shutdown == Shutdown::CleanUncached {
        drop_page_cache(cluster.dir()).map_err(|e| failure("drop the page cache", &e))?;
    }
    Ok(())
}

/// Starts all nodes and returns the time until the first read is answered.
async fn first_read(cluster: &mut Cluster, args: &BenchArgs) -> Result<Duration, Failure> {
    let options = ClientOptions {
        connect_timeout: Duration::from_millis(200),
        backoff_min: Duration::from_millis(1),
        backoff_max: Duration::from_millis(5),
        ..ClientOptions::default()
    };
    let client = cluster.client(FIRST_READ_TIMEOUT, options)?;
    let started_at = RealClock.now();
    cluster.start_all()?;
    loop {
        match client.get(key(args.keys - 1)).await {
            Ok(Some(pair)) if pair.value.len() == args.value_size as usize => break,
            Ok(_) => {
                return Err(Failure::NotDone("the key that was written last has a wrong value".to_owned()));
            }
            Err(error) if RealClock.now().since(started_at) > FIRST_READ_TIMEOUT => return Err(error.into()),
            Err(_) => clock::sleep(&RealClock, Duration::from_millis(5)).await,
        }
    }
    Ok(RealClock.now().since(started_at))
}

/// Drops a directory's files from the page cache.
fn drop_page_cache(dir: &Path) -> std::io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            drop_page_cache(&path)?;
        } else {
            let file = std::fs::File::open(&path)?;
            // Dirty pages cannot be dropped.
            file.sync_all()?;
            fadvise(&file, 0, None, Advice::DontNeed)?;
        }
    }
    Ok(())
}

pub(super) async fn run(args: &Rc<BenchArgs>) -> Result<(), Failure> {
    let program = Program::Raftkv { binary: args.raftkv.clone(), config: None };
    let mut cluster = Cluster::new(args, "start-up", program)?;
    measure(args, &mut cluster).await.inspect_err(|_| eprint!("{}", cluster.last_lines()))
}

async fn measure(args: &Rc<BenchArgs>, cluster: &mut Cluster) -> Result<(), Failure> {
    let disk = fdatasync::measure(cluster.dir(), FDATASYNCS).map_err(|e| failure("measure fdatasync", &e))?;
    cluster.start_all()?;
    let clients: Result<Vec<_>, _> = (0..16)
        .map(|seed| cluster.client(FIRST_READ_TIMEOUT, ClientOptions { seed, ..ClientOptions::default() }))
        .collect();
    let started_at = RealClock.now();
    fill(&clients?, args).await?;
    let filled = RealClock.now().since(started_at);
    let mut starts = Vec::new();
    for shutdown in [Shutdown::Clean, Shutdown::Kill, Shutdown::CleanUncached] {
        stop(cluster, shutdown).await?;
        let first_read = first_read(cluster, args).await?;
        clock::sleep(&RealClock, MEMORY_DELAY).await;
        starts.push(Start { shutdown, first_read, memory: cluster.memory() });
    }
    stop(cluster, Shutdown::Clean).await?;
    let fdatasync_ms = disk.percentile_ms(0.5);
    if args.host.wants_json() {
        let starts: Vec<_> = starts.iter().map(start_json).collect();
        println!(
            "{}",
            json!({
                "kind": "start-up",
                "nodes": NODES,
                "keys": args.keys,
                "value_size": args.value_size,
                "fill_seconds": filled.as_secs_f64(),
                "fdatasync_median_ms": fdatasync_ms,
                "starts": starts,
            })
        );
        return Ok(());
    }
    println!(
        "start-up: {NODES} nodes, {} keys of {} bytes, written in {:.1} s; bare fdatasync {fdatasync_ms:.3} ms",
        args.keys,
        args.value_size,
        filled.as_secs_f64()
    );
    for start in &starts {
        let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
        let memory = start.memory.iter().flatten().max_by_key(|memory| memory.rss);
        let memory = memory.map_or_else(String::new, |Memory { rss, pss, peak }| {
            format!(
                "; the largest node: RSS {:.0} MiB, PSS {:.0}, peak {:.0}",
                mib(*rss),
                mib(*pss),
                mib(*peak)
            )
        });
        println!(
            "  {}: first read after {:.3} s{memory}",
            start.shutdown.name(),
            start.first_read.as_secs_f64()
        );
    }
    Ok(())
}

fn start_json(start: &Start) -> Value {
    let memory = start.memory.iter().map(|memory| Memory::json(*memory));
    json!({
        "after": start.shutdown.name(),
        "first_read_seconds": start.first_read.as_secs_f64(),
        "node_bytes": memory.collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropping_the_page_cache_keeps_the_files() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("n1")).unwrap();
        std::fs::write(dir.path().join("n1/file"), b"kept").unwrap();
        drop_page_cache(dir.path()).unwrap();
        assert_eq!(std::fs::read(dir.path().join("n1/file")).unwrap(), b"kept");
        assert!(drop_page_cache(&dir.path().join("nowhere")).is_err());
    }
}

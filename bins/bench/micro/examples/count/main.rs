//! Counts what one request costs each thread of a cluster: instructions, allocations, system calls and wake-ups.
//!
//! ```text
//! cargo build --release
//! cargo run --release -p raftkv-microbench --example count -- target/release/raftkv
//! ```
//!
//! Unlike times, counts hardly depend on what else the machine does, so a gain of one in a hundred can be seen.
//!
//! The loads run twice, each time on three new members. Under valgrind's callgrind, they give all counts but the wake-ups. Those come
//! from a run at full speed, because valgrind lets only one thread run at a time. callgrind's profiles stay in `--dir`, for
//! `callgrind_annotate`.

mod callgrind;
mod cluster;
mod load;

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::Parser;

use cluster::{Cluster, Mode};
use load::{KEYS, Load, Request};

/// The threads that a request passes. The others work by the clock or in large steps, so a short run says little about them.
const REQUEST_THREADS: [&str; 4] = ["main", "wal", "apply", "reads"];

type Failure = Box<dyn std::error::Error>;

/// Counts what one request costs each thread of a cluster. Needs Linux and valgrind
#[derive(Parser)]
struct Args {
    /// A release build of raftkv
    raftkv: PathBuf,
    /// The requests to count [default: all]
    requests: Vec<Request>,
    /// Numbers of clients, which share one connection to the leader
    #[arg(long, value_delimiter = ',', default_value = "1,64")]
    clients: Vec<u64>,
    /// Size of a value in bytes
    #[arg(long, default_value_t = 1024)]
    value_size: usize,
    /// Directory for the members' data and the profiles
    #[arg(long, default_value = "target/count")]
    dir: PathBuf,
}

#[derive(Clone, Copy, Default)]
struct Counts {
    instructions: u64,
    allocations: u64,
    system_calls: u64,
    wake_ups: u64,
}

impl std::ops::AddAssign for Counts {
    fn add_assign(&mut self, other: Self) {
        self.instructions += other.instructions;
        self.allocations += other.allocations;
        self.system_calls += other.system_calls;
        self.wake_ups += other.wake_ups;
    }
}

/// The counts of one load, by the role of the member and the name of the thread.
type Table = BTreeMap<(&'static str, String), Counts>;

fn main() -> Result<(), Failure> {
    let args = Args::parse();
    let requests = if args.requests.is_empty() { Request::ALL.to_vec() } else { args.requests.clone() };
    let mut tables: Vec<(Load, Table)> = Vec::new();
    for request in requests {
        for &clients in &args.clients {
            tables.push((Load { request, clients, value_bytes: args.value_size }, Table::new()));
        }
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    for mode in [Mode::Native, Mode::Callgrind] {
        let cluster = runtime.block_on(Cluster::start(&args.raftkv, &args.dir, mode))?;
        for (load, table) in &mut tables {
            eprintln!("{mode:?}: {load}");
            runtime.block_on(Box::pin(measure(&cluster, *load, table)))?;
        }
    }
    for (load, table) in &tables {
        print(*load, table);
    }
    Ok(())
}

async fn measure(cluster: &Cluster, load: Load, table: &mut Table) -> Result<(), Failure> {
    let prepared = load.prepare(cluster).await?;
    let mut counters = Vec::new();
    for member in &cluster.members {
        counters.push(member.begin_counting()?);
    }
    prepared.run().await?;
    for (member, counter) in cluster.members.iter().zip(counters) {
        let role = if member.is_leader { "leader" } else { "both followers" };
        for (thread, counts) in member.end_counting(&counter, &load.file_name())? {
            *table.entry((role, thread)).or_default() += counts;
        }
    }
    Ok(())
}

fn print(load: Load, table: &Table) {
    let row = |name: &str, counts: Counts| {
        let each = |count: u64| count as f64 / KEYS as f64;
        println!(
            "| {name} | {:.0} | {:.1} | {:.2} | {:.2} |",
            each(counts.instructions),
            each(counts.allocations),
            each(counts.system_calls),
            each(counts.wake_ups)
        );
    };
    println!("\n| {load} | instructions | allocations | system calls | wake-ups |\n|---|---|---|---|---|");
    let mut total = Counts::default();
    for ((role, thread), counts) in table {
        if REQUEST_THREADS.contains(&thread.as_str()) && counts.instructions >= 100 * KEYS {
            total += *counts;
            row(&format!("{role}: {thread}"), *counts);
        }
    }
    row("these together", total);
}

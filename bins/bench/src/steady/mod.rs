//! `raftkv bench steady`: measures three nodes whose keys are overwritten all the time.
//!
//! Each client puts a random value to a random key, or reads one, again and again, while the history is compacted at
//! intervals. With `--etcd`, three nodes of etcd get the same load first. All clients talk directly to the leader.

mod etcd;
mod figures;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use indicatif::ProgressBar;
use kv::client::{Client, ClientError, ClientOptions, Writer};
use raft::clock::{self, Clock, Monotonic, RealClock};
use raft::core::SplitMix64;
use tokio::task::JoinSet;

use crate::cluster::{Cluster, Program};
use crate::host::{leader, member_reports};
use crate::requests::Counts;
use crate::signals::StopSignals;
use crate::{
    BenchArgs, FAILURE_PAUSE, FDATASYNCS, Failure, failure, fdatasync, key, progress_bar, random_bytes,
};
use etcd::EtcdClient;
use figures::{Figures, Reading, Run};

/// Timeout of the first put.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Pause between attempts of the first put.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The default number of connections. With more, both systems take more CPU time.
const CONNECTIONS: u32 = 4;

/// A client of the measured system. Clones share its connection.
trait Store: Clone + 'static {
    /// A client for each connection.
    fn connect(cluster: &Cluster, args: &BenchArgs) -> Result<Vec<Self>, Failure>;

    /// Sets a key. Returns the new revision.
    async fn put(&self, key: Bytes, value: Bytes) -> Result<u64, ClientError>;

    /// Reads a key, linearizably.
    async fn get(&self, key: Bytes) -> Result<(), ClientError>;

    /// Deletes history before `revision`.
    async fn compact(&self, revision: u64) -> Result<(), ClientError>;

    /// Finds the leader, which further requests go to. Returns its term.
    async fn find_leader(&self) -> Option<u64>;
}

impl Store for Client {
    fn connect(cluster: &Cluster, args: &BenchArgs) -> Result<Vec<Self>, Failure> {
        let seeds = (0..connections(args)).map(|n| args.seed.wrapping_add(u64::from(n)));
        let options = |seed| ClientOptions { seed, ..ClientOptions::default() };
        seeds.map(|seed| cluster.client(args.host.timeout(), options(seed))).collect()
    }

    async fn put(&self, key: Bytes, value: Bytes) -> Result<u64, ClientError> {
        Writer::put(self, key, value).await
    }

    async fn get(&self, key: Bytes) -> Result<(), ClientError> {
        Client::get(self, key).await.map(|_| ())
    }

    async fn compact(&self, revision: u64) -> Result<(), ClientError> {
        Writer::compact(self, revision).await
    }

    async fn find_leader(&self) -> Option<u64> {
        // The client itself follows the leader.
        leader(member_reports(self).await.into_iter().flatten()).map(|report| report.term)
    }
}

fn connections(args: &BenchArgs) -> u32 {
    args.connections.unwrap_or(CONNECTIONS).min(args.clients)
}

/// The results of all clients.
struct Shared {
    /// Since the last reading.
    counts: RefCell<Counts>,
    /// The newest revision.
    revision: Cell<u64>,
}

/// A client that writes random values or reads them, one at a time.
struct Load<S> {
    store: S,
    random: SplitMix64,
    args: Rc<BenchArgs>,
    shared: Rc<Shared>,
}

impl<S: Store> Load<S> {
    async fn put(&mut self, number: u64) -> Result<(), ClientError> {
        let value = random_bytes(&mut self.random, self.args.value_size as usize);
        let begun = RealClock.now();
        let outcome = self.store.put(key(number), value).await;
        let took = RealClock.now().since(begun);
        let mut counts = self.shared.counts.borrow_mut();
        let revision = outcome.inspect_err(|error| counts.fail(error))?;
        counts.puts.add(took);
        self.shared.revision.set(revision.max(self.shared.revision.get()));
        Ok(())
    }

    async fn get(&self, number: u64) -> Result<(), ClientError> {
        let begun = RealClock.now();
        let outcome = self.store.get(key(number)).await;
        let took = RealClock.now().since(begun);
        let mut counts = self.shared.counts.borrow_mut();
        outcome.inspect_err(|error| counts.fail(error))?;
        counts.gets.add(took);
        Ok(())
    }

    /// Writes every `clients`-th key from `first` on.
    async fn fill(mut self, first: u64) -> Result<Self, ClientError> {
        for number in (first..self.args.keys).step_by(self.args.clients as usize) {
            // The leader may change once while the cluster is young.
            if self.put(number).await.is_err() {
                self.put(number).await?;
            }
        }
        Ok(self)
    }

    async fn overwrite(mut self, end: Monotonic) {
        let clients = self.args.clients;
        let pause =
            self.args.puts_per_second.map(|all| Duration::from_secs_f64(f64::from(clients) / f64::from(all)));
        // Otherwise, all clients would put at the same moment.
        let part = self.random.below(u64::from(clients)) as f64 / f64::from(clients);
        let mut next = RealClock.now() + pause.unwrap_or_default().mul_f64(part);
        while RealClock.now() < end {
            if let Some(pause) = pause {
                RealClock.sleep_until(next.min(end)).await;
                next = next + pause;
            }
            let number = self.random.below(self.args.keys);
            let is_read = self.random.below(100) < u64::from(self.args.reads);
            let outcome = if is_read { self.get(number).await } else { self.put(number).await };
            if outcome.is_err() {
                clock::sleep(&RealClock, FAILURE_PAUSE).await;
            }
        }
    }
}

/// Compacts the whole history at intervals, and follows the leader.
async fn compact(store: impl Store, every: Duration, shared: Rc<Shared>) {
    let mut compacted = 0;
    loop {
        clock::sleep(&RealClock, every).await;
        store.find_leader().await;
        let revision = shared.revision.get();
        if revision > compacted {
            match store.compact(revision).await {
                Ok(()) => compacted = revision,
                Err(error) => eprintln!("raftkv: cannot compact: {error}"),
            }
        }
    }
}

pub(super) async fn run(args: &Rc<BenchArgs>) -> Result<(), Failure> {
    let mut signals = StopSignals::new()?;
    let mut runs = Vec::new();
    // etcd runs first, so that a wrong path is reported at once.
    if let Some(binary) = &args.etcd {
        runs.push(trial::<EtcdClient>(args, Program::Etcd(binary.clone()), &mut signals).await?);
    }
    let program = Program::Raftkv { binary: args.raftkv.clone(), config: args.node_config.clone() };
    let ours = if args.grpc {
        trial::<EtcdClient>(args, program, &mut signals).await?
    } else {
        trial::<Client>(args, program, &mut signals).await?
    };
    runs.insert(0, ours);
    if args.host.wants_json() {
        println!("{}", figures::json_of(args, connections(args), &runs));
    } else {
        println!("{}", figures::summary(args, &runs));
    }
    Ok(())
}

/// Runs three nodes under load. Stops them also when this process is told to stop.
async fn trial<S: Store>(
    args: &Rc<BenchArgs>,
    program: Program,
    signals: &mut StopSignals,
) -> Result<Run, Failure> {
    let cluster = Cluster::new(args, "steady", program)?;
    cluster.run(signals, async |cluster| measure::<S>(args, cluster).await).await
}

async fn measure<S: Store>(args: &Rc<BenchArgs>, cluster: &mut Cluster) -> Result<Run, Failure> {
    let name = cluster.name();
    let disk = fdatasync::measure(cluster.dir(), FDATASYNCS).map_err(|e| failure("measure fdatasync", &e))?;
    let progress = progress_bar(args.seconds.as_secs());
    progress.set_message(format!("{name}: starting three nodes"));
    cluster.start_all()?;
    let stores = S::connect(cluster, args)?;
    let Some(first) = stores.first() else {
        return Err(Failure::NotDone("there are no clients".to_owned()));
    };
    first_put(first, cluster).await?;
    let term = first.find_leader().await;

    progress.set_message(format!("{name}: writing the keys"));
    let shared = Rc::new(Shared { counts: RefCell::new(Counts::new()), revision: Cell::new(0) });
    let mut clients = JoinSet::new();
    for (number, store) in (0..u64::from(args.clients)).zip(stores.iter().cycle()) {
        let random = SplitMix64::derived(args.seed, number);
        let load = Load { store: store.clone(), random, args: Rc::clone(args), shared: Rc::clone(&shared) };
        clients.spawn_local(load.fill(number));
    }
    let loads = clients.join_all().await.into_iter().collect::<Result<Vec<_>, _>>()?;

    let mut compactions = JoinSet::new();
    compactions.spawn_local(compact(first.clone(), args.compact_every, Rc::clone(&shared)));
    let seconds = run_load(args, cluster, loads, &shared, &progress).await;
    progress.finish_and_clear();
    let elections = first.find_leader().await.zip(term).map(|(after, before)| after - before);
    Ok(Run { name, fdatasync_ms: disk.percentile_ms(0.5), elections, seconds })
}

/// Waits until the nodes serve a put.
async fn first_put(store: &impl Store, cluster: &mut Cluster) -> Result<(), Failure> {
    let deadline = RealClock.now() + TIMEOUT;
    loop {
        cluster.check_running()?;
        match store.put(key(0), Bytes::new()).await {
            Ok(_) => return Ok(()),
            Err(error) if RealClock.now() > deadline => return Err(error.into()),
            Err(_) => clock::sleep(&RealClock, POLL_INTERVAL).await,
        }
    }
}

/// Runs the load. Returns the figures of each second, and prints them unless JSON is wanted.
async fn run_load<S: Store>(
    args: &BenchArgs,
    cluster: &Cluster,
    loads: Vec<Load<S>>,
    shared: &Shared,
    progress: &ProgressBar,
) -> Vec<Figures> {
    let name = cluster.name();
    let say = |line: String| {
        if !args.host.wants_json() {
            progress.suspend(|| println!("{line}"))
        }
    };
    say(format!("{name}\n{}", figures::headings(args)));
    shared.counts.replace(Counts::new());
    let mut before = Reading::take(cluster);
    let begun = RealClock.now();
    let end = begun + args.seconds;
    let mut clients = JoinSet::new();
    for load in loads {
        clients.spawn_local(load.overwrite(end));
    }
    progress.set_message(format!("{name}: under load"));
    let mut seconds = Vec::new();
    while !clients.is_empty() {
        let next = begun + Duration::from_secs(seconds.len() as u64 + 1);
        if next < end {
            RealClock.sleep_until(next).await;
        } else {
            // The last second lasts until every request has ended.
            while clients.join_next().await.is_some() {}
        }
        let after = Reading::take(cluster);
        let figures = Figures::between(&before, &after, shared.counts.replace(Counts::new()));
        say(figures.row(args, seconds.len() + 1));
        progress.set_position(seconds.len() as u64 + 1);
        seconds.push(figures);
        before = after;
    }
    seconds
}

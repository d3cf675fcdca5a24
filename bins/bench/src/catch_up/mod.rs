//! `raftkv bench catch-up`: measures how a follower catches up under load after the state has grown large.
//!
//! One of three nodes, a follower, is killed while clients write every key. It is restarted, and the clients continue
//! to write until it has caught up. With `--kill-leader` the leader is killed meanwhile, and the time until writes
//! resume is measured.
//!
//! At the end every key is read from every node and compared with the acknowledged writes.

mod ledger;

use std::cell::{Cell, RefCell};
use std::hash::{DefaultHasher, Hasher};
use std::rc::Rc;
use std::time::Duration;

use indicatif::ProgressBar;
use kv::client::{Client, ClientError, ClientOptions, ClientReason, Consistency, Writer};
use kv::command::{KeyRange, Range, Revision};
use kv::wire::NodeReport;
use raft::clock::{self, Clock, Monotonic, RealClock};
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use crate::cluster::{Cluster, Memory, NODES, Program};
use crate::host::{leader, reports};
use crate::{BenchArgs, FAILURE_PAUSE, Failure, SHOW_EVERY, key, progress_bar};
use ledger::Ledger;

/// The follower has caught up when it applies committed entries within this time.
const LAG_MAX: Duration = Duration::from_millis(200);
/// How often to ask a node whether it is loading.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Timeout of short steps, and the minimum timeout for catching up.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for catching up, as a multiple of the time that the follower was away.
const TIMEOUT_FACTOR: u32 = 2;
/// Keys per read.
const PAGE: u64 = 256;

/// The writing clients.
struct Load {
    ledger: Rc<RefCell<Ledger>>,
    stop: Rc<Cell<bool>>,
    writers: Vec<JoinHandle<Result<(), ClientError>>>,
}

impl Load {
    fn start(args: &BenchArgs, cluster: &Cluster) -> Result<Self, Failure> {
        let ledger = Rc::new(RefCell::new(Ledger::new(args.keys, args.value_size, RealClock.now())));
        let stop = Rc::new(Cell::new(false));
        let mut writers = Vec::new();
        for own in 0..u64::from(args.clients) {
            let seed = args.seed.wrapping_add(own);
            let client =
                cluster.client(args.host.timeout(), ClientOptions { seed, ..ClientOptions::default() })?;
            let numbers = (own..args.keys).step_by(args.clients as usize);
            writers.push(tokio::task::spawn_local(write(
                client,
                numbers,
                Rc::clone(&ledger),
                Rc::clone(&stop),
            )));
        }
        Ok(Self { ledger, stop, writers })
    }

    async fn stop(self) -> Result<Ledger, Failure> {
        self.stop.set(true);
        for writer in self.writers {
            writer.await.map_err(|e| Failure::NotDone(e.to_string()))??;
        }
        Ok(self.ledger.replace(Ledger::new(0, 0, RealClock.now())))
    }
}

/// Writes a client's keys in order, again and again. Repeats a key after a failed put.
async fn write(
    client: Client,
    numbers: impl Iterator<Item = u64> + Clone,
    ledger: Rc<RefCell<Ledger>>,
    stop: Rc<Cell<bool>>,
) -> Result<(), ClientError> {
    for number in numbers.cycle() {
        let mut is_done = false;
        while !is_done {
            if stop.get() {
                return Ok(());
            }
            let (put, value) = ledger.borrow_mut().send(number);
            let begun = RealClock.now();
            let outcome = client.put(key(number), value).await;
            ledger.borrow_mut().ended((number, put), (begun, RealClock.now()), &outcome);
            match outcome {
                Ok(_) => is_done = true,
                Err(refused @ ClientError::NotDone(ClientReason::Refused(_))) => return Err(refused),
                Err(_) => clock::sleep(&RealClock, FAILURE_PAUSE).await,
            }
        }
    }
    Ok(())
}

/// The nodes, and a client that observes them.
struct Trial<'a> {
    args: &'a BenchArgs,
    cluster: &'a mut Cluster,
    watch: Client,
    progress: ProgressBar,
}

/// The effect of the leader's death on the clients.
struct LeaderKilled {
    /// Time until a put that began after the kill was acknowledged.
    resumed: Duration,
    /// Whether the follower was still loading when writes resumed.
    while_loading: bool,
}

struct Report {
    away: Duration,
    /// `None` after a timeout.
    caught_up: Option<Duration>,
    gaps: (Duration, Duration),
    leader_killed: Option<LeaderKilled>,
    snapshots: usize,
    log_bytes: Vec<Option<u64>>,
    memory: Vec<Option<Memory>>,
}

pub(super) async fn run(args: &Rc<BenchArgs>) -> Result<(), Failure> {
    if args.keys < u64::from(args.clients) {
        return Err(Failure::NotDone("there must be a key for each client: raise --keys".to_owned()));
    }
    let program = Program::Raftkv { binary: args.raftkv.clone(), config: args.node_config.clone() };
    let mut cluster = Cluster::new(args, "catch-up", program)?;
    let result = measure(args, &mut cluster).await;
    result.inspect_err(|_| eprint!("{}", cluster.last_lines()))
}

async fn measure(args: &BenchArgs, cluster: &mut Cluster) -> Result<(), Failure> {
    cluster.start_all()?;
    let watch = cluster.client(args.host.timeout(), ClientOptions::default())?;
    let progress = progress_bar(args.keys);
    let mut trial = Trial { args, cluster, watch, progress };
    let follower = trial.follower().await?;
    let load = Load::start(args, trial.cluster)?;

    let left = RealClock.now();
    trial.cluster.kill([follower]).await?;
    trial.wait_until_written(&load).await?;
    let away = RealClock.now().since(left);

    let returned = RealClock.now();
    trial.cluster.start(follower)?;
    load.ledger.borrow_mut().follower_returned(returned);
    let leader_killed = if args.kill_leader { Some(trial.kill_leader(follower, &load).await?) } else { None };
    let caught_up = trial.catch_up(follower, returned, away).await;
    let gaps = load.ledger.borrow().gaps(RealClock.now());
    let reports = trial.reports().await;
    // A node that is still starting reports term 0 and an empty log.
    let log_of = |id| reports.iter().find(|r| r.id == id && r.term > 0).map(|r| r.log_bytes);
    let log_bytes = (1..=NODES as u64).map(log_of);
    let report = Report {
        away,
        caught_up,
        gaps,
        leader_killed,
        snapshots: trial.cluster.logged("snapshot delivered"),
        log_bytes: log_bytes.collect(),
        memory: trial.cluster.memory(),
    };
    let ledger = load.stop().await?;
    let verified = match caught_up {
        Some(_) => trial.verify(&ledger, away).await,
        None => Err(Failure::NotDone(format!(
            "the follower was away for {:.1} s, and has not caught up {:.1} s after its return",
            away.as_secs_f64(),
            RealClock.now().since(returned).as_secs_f64()
        ))),
    };
    trial.progress.finish_and_clear();
    report.print(args, &ledger);
    verified
}

impl Trial<'_> {
    /// The reports of the nodes that answer.
    async fn reports(&self) -> Vec<NodeReport> {
        reports(&self.watch, &self.cluster.endpoints()).await
    }

    async fn report(&self, id: usize) -> Option<NodeReport> {
        self.reports().await.into_iter().find(|report| report.id == id as u64)
    }

    async fn leader(&self) -> Option<usize> {
        leader(self.reports().await).map(|report| report.id as usize)
    }

    /// Any follower, once it follows a leader.
    async fn follower(&self) -> Result<usize, Failure> {
        self.progress.set_message("starting three nodes");
        let deadline = RealClock.now() + TIMEOUT;
        loop {
            let reports = self.reports().await;
            let follower = reports.iter().find(|report| report.leader.is_some_and(|id| id != report.id));
            match follower {
                Some(follower) if follower.applied > 0 => return Ok(follower.id as usize),
                _ => pause(POLL_INTERVAL, deadline, "no node follows a leader").await?,
            }
        }
    }

    /// Waits until every key is written.
    async fn wait_until_written(&self, load: &Load) -> Result<(), Failure> {
        loop {
            let (written, keys, (gap, _)) = {
                let ledger = load.ledger.borrow();
                (ledger.written, ledger.keys(), ledger.gaps(RealClock.now()))
            };
            self.progress.set_position(written);
            self.progress.set_message(format!("{written} of {keys} keys written, one follower is away"));
            if written == keys {
                return Ok(());
            }
            if gap > TIMEOUT {
                return Err(Failure::NotDone(format!("no put was acknowledged for {} s", gap.as_secs())));
            }
            clock::sleep(&RealClock, SHOW_EVERY).await;
        }
    }

    /// Kills the leader while the follower loads the state, and starts it again once writes have resumed. The follower has
    /// the log by then. Before that, the other two could not commit anything, with any implementation of Raft.
    async fn kill_leader(&mut self, follower: usize, load: &Load) -> Result<LeaderKilled, Failure> {
        self.progress.set_message("the follower is back; waiting to kill the leader");
        let deadline = RealClock.now() + TIMEOUT;
        while !self.has_log(follower).await || !self.is_loading(follower).await {
            pause(POLL_INTERVAL, deadline, "the follower was not seen loading the state: raise --keys")
                .await?;
        }
        let Some(leader) = self.leader().await else {
            return Err(Failure::NotDone("no node leads".to_owned()));
        };
        load.ledger.borrow_mut().leader_killed(RealClock.now());
        self.cluster.kill([leader]).await?;
        let deadline = RealClock.now() + TIMEOUT;
        let resumed = loop {
            let resumed = load.ledger.borrow().resumed;
            match resumed {
                Some(resumed) => break resumed,
                None => {
                    pause(POLL_INTERVAL, deadline, "writes did not resume after the leader was killed")
                        .await?
                }
            }
        };
        let while_loading = self.is_loading(follower).await;
        self.cluster.start(leader)?;
        Ok(LeaderKilled { resumed, while_loading })
    }

    /// Whether a node's store is far behind its commit index.
    async fn is_loading(&self, id: usize) -> bool {
        let report = self.report(id).await;
        report.is_some_and(|report| report.commit.saturating_sub(report.applied) > self.args.keys / 20)
    }

    /// Whether a node has the log, except for the newest entries.
    async fn has_log(&self, id: usize) -> bool {
        let reports = self.reports().await;
        let newest = reports.iter().map(|report| report.last).max().unwrap_or(0);
        let own = reports.iter().find(|report| report.id == id as u64);
        own.is_some_and(|own| own.last > 0 && newest - own.last <= self.args.keys / 100)
    }

    /// Time from the follower's return until it has caught up; `None` after a timeout.
    async fn catch_up(&self, follower: usize, returned: Monotonic, away: Duration) -> Option<Duration> {
        loop {
            let commit = self.reports().await.iter().map(|report| report.commit).max().unwrap_or(u64::MAX);
            let asked = RealClock.now();
            clock::sleep(&RealClock, LAG_MAX).await;
            let applied = self.report(follower).await.map_or(0, |report| report.applied);
            if applied >= commit {
                return Some(asked.since(returned));
            }
            self.progress
                .set_message(format!("the follower is back, and {} entries behind", commit - applied));
            if RealClock.now().since(returned) > timeout(away) {
                return None;
            }
        }
    }

    /// Waits until all nodes have applied everything, then compares each node's data with the acknowledged writes.
    async fn verify(&self, ledger: &Ledger, away: Duration) -> Result<(), Failure> {
        let deadline = RealClock.now() + timeout(away);
        let revision = loop {
            let reports = self.reports().await;
            let newest = reports.iter().map(|report| report.revision).max();
            let last = reports.iter().map(|report| report.last).max();
            let is_same = reports.iter().all(|report| Some(report.applied) == last);
            match newest {
                Some(newest) if is_same && reports.len() == NODES => break newest,
                _ => pause(SHOW_EVERY, deadline, "the nodes do not reach the same state").await?,
            }
        };
        let mut digests = Vec::new();
        for endpoint in self.cluster.endpoints() {
            self.progress.set_message(format!("reading every key from {endpoint}"));
            let client =
                self.args.host.client(&[endpoint], self.args.host.timeout(), ClientOptions::default())?;
            digests.push(self.read_all(&client, ledger, revision).await?);
        }
        let is_same = digests.windows(2).all(|pair| pair[0] == pair[1]);
        let differ = || Failure::NotDone(format!("the data of the nodes differs at revision {revision}"));
        is_same.then_some(()).ok_or_else(differ)
    }

    /// Reads all keys from one node at `revision`. Returns a hash of the data.
    async fn read_all(&self, client: &Client, ledger: &Ledger, revision: Revision) -> Result<u64, Failure> {
        let mut digest = DefaultHasher::new();
        for first in (0..ledger.keys()).step_by(PAGE as usize) {
            self.progress.set_position(first);
            let end = (first + PAGE).min(ledger.keys());
            let range = Range {
                revision: Some(revision),
                ..Range::of(KeyRange::HalfOpen { start: key(first), end: key(end) })
            };
            let mut found = client.range(range, Consistency::Serializable).await?.kvs.into_iter().peekable();
            for number in first..end {
                let pair = found.next_if(|pair| pair.key == key(number));
                ledger.check(number, pair.as_ref()).map_err(Failure::NotDone)?;
                if let Some(pair) = pair {
                    digest.write(&pair.value);
                    for number in [number, pair.create_revision, pair.mod_revision, pair.version] {
                        digest.write_u64(number);
                    }
                }
            }
            if let Some(stray) = found.next() {
                let stray = String::from_utf8_lossy(&stray.key).into_owned();
                return Err(Failure::NotDone(format!("{stray} exists, but was never put")));
            }
        }
        Ok(digest.finish())
    }
}

/// Timeout for a node that was away for this long.
fn timeout(away: Duration) -> Duration {
    TIMEOUT.max(away * TIMEOUT_FACTOR)
}

/// Pauses. Fails with `reason` after `deadline`.
async fn pause(length: Duration, deadline: Monotonic, reason: &str) -> Result<(), Failure> {
    if RealClock.now() > deadline {
        return Err(Failure::NotDone(reason.to_owned()));
    }
    clock::sleep(&RealClock, length).await;
    Ok(())
}

impl Report {
    fn print(&self, args: &BenchArgs, ledger: &Ledger) {
        if args.host.wants_json() {
            println!("{}", self.json(args, ledger));
        } else {
            print!("{}", self.text(args, ledger));
        }
    }

    fn json(&self, args: &BenchArgs, ledger: &Ledger) -> Value {
        let nodes = (1..).zip(self.log_bytes.iter().zip(&self.memory));
        let nodes = nodes.map(|(id, (log_bytes, memory))| {
            json!({ "id": id, "log_bytes": log_bytes, "memory": Memory::json(*memory) })
        });
        let killed = self
            .leader_killed
            .as_ref()
            .map(|killed| json!({ "resumed_ms": ms(killed.resumed), "while_loading": killed.while_loading }));
        json!({
            "kind": "catch-up",
            "clients": args.clients,
            "keys": args.keys,
            "value_size": args.value_size,
            "away_seconds": self.away.as_secs_f64(),
            "catch_up_seconds": self.caught_up.map(|time| time.as_secs_f64()),
            "longest_gap_ms": { "overall": ms(self.gaps.0), "after_return": ms(self.gaps.1) },
            "leader_killed": killed,
            "snapshots_sent": self.snapshots,
            "puts": {
                "acknowledged": ledger.acknowledged,
                "unknown": ledger.unknown,
                "not_done": ledger.not_done,
            },
            "nodes": nodes.collect::<Vec<_>>(),
        })
    }

    fn text(&self, args: &BenchArgs, ledger: &Ledger) -> String {
        let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
        let state = mib(args.keys * u64::from(args.value_size));
        let mut lines = vec![format!(
            "catch-up: {} clients, {} keys of {} bytes ({state:.0} MiB); {} puts acknowledged, {} unknown, {} not done",
            args.clients, args.keys, args.value_size, ledger.acknowledged, ledger.unknown, ledger.not_done
        )];
        let time = self
            .caught_up
            .map_or("not caught up".to_owned(), |t| format!("caught up in {:.1} s", t.as_secs_f64()));
        lines.push(format!("  follower: away for {:.1} s, {time}", self.away.as_secs_f64()));
        lines.push(format!(
            "  longest gap between acknowledgements: {:.0} ms; after the follower's return {:.0} ms",
            ms(self.gaps.0),
            ms(self.gaps.1)
        ));
        if let Some(killed) = &self.leader_killed {
            let when =
                if killed.while_loading { "while the follower was loading" } else { "after it had loaded" };
            lines.push(format!("  leader killed: writes resumed after {:.0} ms, {when}", ms(killed.resumed)));
        }
        lines.push(format!("  snapshots sent: {}", self.snapshots));
        for (id, (log_bytes, memory)) in (1..).zip(self.log_bytes.iter().zip(&self.memory)) {
            let log = log_bytes.map_or("not known".to_owned(), |bytes| format!("{:.0} MiB", mib(bytes)));
            let memory = memory.map_or("not known".to_owned(), |memory| {
                format!("RSS {:.0} MiB, peak {:.0}", mib(memory.rss), mib(memory.peak))
            });
            lines.push(format!("  node {id}: log {log}; memory {memory}"));
        }
        lines.join("\n") + "\n"
    }
}

fn ms(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

//! `raftkv bench kubernetes`: measures the store of a large Kubernetes cluster, through etcd's API.
//!
//! Three members are filled with objects and put under [`load`]. Then all are killed and started again, and a fourth is
//! added. With `--objects`, a single member is filled with objects and history, killed, and compacted under a light load.
//! With `--etcd`, etcd does the same first.

mod load;
mod objects;
mod report;

use std::cell::Cell;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use etcd::proto::etcdserverpb::cluster_client::ClusterClient;
use etcd::proto::etcdserverpb::{self as pb};
use indicatif::ProgressBar;
use raft::clock::{self, Clock, Monotonic, RealClock};
use tokio::task::JoinSet;

use crate::cluster::{Cluster, NODES, Program};
use crate::histogram::Histogram;
use crate::signals::StopSignals;
use crate::{BenchArgs, Failure, Host, failure, grpc, progress_bar};
use load::{Load, TIMEOUT};
use objects::{Kind, bytes_per_node};
use report::Run;

/// How often memory and disk space are measured.
const SAMPLE_EVERY: Duration = Duration::from_millis(500);
/// How often progress is printed if there is no terminal for a bar.
const PRINT_EVERY: Duration = Duration::from_secs(10);
/// The pause between two lists, unless the run is too short for that.
const LIST_PAUSE: Duration = Duration::from_secs(10);
/// How long watches may lag behind at the end of the load.
const EVENTS_PATIENCE: Duration = Duration::from_secs(10);
/// The pause between attempts to reach a member that starts, and the timeout of each.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// etcd accepts a new member only when all others have been connected for five seconds.
const ADD_PATIENCE: Duration = Duration::from_secs(60);
/// A new member gets the same time, and enough to receive the objects at this rate.
const NEW_MEMBER_BYTES_PER_SECOND_MIN: u64 = 20 << 20;
/// The default writes per second during the compaction of a single member.
const LIGHT_RATE: u32 = 200;
/// The most nodes that `--objects` may stand for. This process keeps the revision of each object.
const NODES_MAX: u64 = 1_000_000;

pub(super) async fn run(args: &Rc<BenchArgs>) -> Result<(), Failure> {
    let nodes = args.objects.map_or(args.nodes, |bytes| bytes.div_ceil(bytes_per_node(args.value_size)));
    if !(1..=NODES_MAX).contains(&nodes) {
        let most = NODES_MAX * bytes_per_node(args.value_size);
        return Err(Failure::NotDone(format!("--objects must be between 1 and {most} bytes")));
    }
    if args.value_size == 0 {
        return Err(Failure::NotDone("a pod cannot be empty: raise --value-size".to_owned()));
    }
    let rate = args.puts_per_second.or(args.objects.map(|_| LIGHT_RATE));
    let (mut signals, mut runs) = (StopSignals::new()?, Vec::new());
    let ours = Program::Raftkv { binary: args.raftkv.clone(), config: args.node_config.clone() };
    // etcd runs first, so that a wrong path is reported at once.
    for program in args.etcd.clone().map(Program::Etcd).into_iter().chain([ours]) {
        let members = if args.objects.is_some() { 1 } else { NODES };
        let cluster = Cluster::like_etcd(members, args, "kubernetes", program)?;
        let measure = async |cluster: &mut Cluster| Trial::new(args, nodes, cluster)?.measure(rate).await;
        runs.insert(0, cluster.run(&mut signals, measure).await?);
    }
    if args.host.wants_json() {
        args.host.print(&report::json(args, nodes, rate, &runs).to_string())
    } else {
        args.host.print(report::text(args, nodes, rate, &runs).trim_end())
    }
}

/// The measurement of one server.
struct Trial<'a> {
    args: &'a BenchArgs,
    cluster: &'a mut Cluster,
    load: Rc<Load>,
    /// The size of the values of all objects.
    object_bytes: u64,
    progress: ProgressBar,
    /// The most that any member has taken so far, in bytes.
    rss_max: Option<u64>,
    disk_max: u64,
    /// What the disk had written at the beginning.
    device_before: Option<u64>,
    run: Run,
}

impl<'a> Trial<'a> {
    fn new(args: &'a Rc<BenchArgs>, nodes: u64, cluster: &'a mut Cluster) -> Result<Self, Failure> {
        let load = Load::new(args, nodes, &cluster.endpoints())?;
        let run = Run { name: cluster.name(), figures: Vec::new(), notes: Vec::new() };
        let (object_bytes, progress) = (nodes * bytes_per_node(args.value_size), progress_bar(100));
        let device_before = device_written_bytes(&args.fdatasync_dir);
        Ok(Self {
            args,
            cluster,
            load,
            object_bytes,
            progress,
            rss_max: None,
            disk_max: 0,
            device_before,
            run,
        })
    }

    fn host(&self) -> Arc<dyn Host> {
        Arc::clone(&self.args.host)
    }

    async fn measure(mut self, rate: Option<u32>) -> Result<Run, Failure> {
        self.cluster.start_all()?;
        self.until_all_answer("starting").await?;
        self.fill().await?;
        if self.args.objects.is_some() {
            self.add_resources();
            self.restart().await?;
            self.compact_under_load(rate).await?;
        } else {
            self.run_load(rate).await?;
            self.add_resources();
            self.restart().await?;
            self.add_member().await?;
        }
        self.progress.finish_and_clear();
        Ok(self.run)
    }

    /// Runs `work`, and returns how many seconds it took. Meanwhile this samples the members and shows progress. `done` tells
    /// the share of the work that is done after some time, if that is known.
    async fn phase(
        &mut self,
        what: &str,
        done: impl Fn(Duration) -> Option<f64>,
        work: impl Future<Output = Result<(), Failure>>,
    ) -> Result<f64, Failure> {
        let (begun, mut work) = (RealClock.now(), Box::pin(work));
        let mut next_line = begun;
        loop {
            let elapsed = RealClock.now().since(begun);
            let percent = done(elapsed).map(|share| (share.min(1.0) * 100.0) as u64);
            let share = percent.map_or(String::new(), |percent| format!(", {percent} %"));
            let line = format!("{}: {what}, {} s{share}", self.run.name, elapsed.as_secs());
            if self.progress.is_hidden() && begun + elapsed >= next_line {
                eprintln!("{line}");
                next_line = begun + elapsed + PRINT_EVERY;
            }
            self.progress.set_position(percent.unwrap_or(0));
            self.progress.set_message(line);
            let ended = clock::timeout(&RealClock, SAMPLE_EVERY, &mut work).await;
            let seconds = RealClock.now().since(begun).as_secs_f64();
            self.cluster.check_running()?;
            let usage = self.cluster.usage();
            (self.rss_max, self.disk_max) = (self.rss_max.max(usage.rss), self.disk_max.max(usage.disk));
            if let Ok(ended) = ended {
                return ended.map(|()| seconds);
            }
        }
    }

    /// Writes the objects, and for a single member the history.
    async fn fill(&mut self) -> Result<(), Failure> {
        let (load, objects) = (Rc::clone(&self.load), self.object_bytes);
        let history = self.args.objects.map_or(0, |_| self.args.history.unwrap_or(objects));
        let all = objects.saturating_add(history);
        let work = async {
            load.fill().await?;
            if history > 0 { load.update_until(all).await } else { Ok(()) }
        };
        let seconds = self.phase("filling", |_| Some(load.bytes.get() as f64 / all as f64), work).await?;
        self.run.add_mib("objects_mib", "objects, MiB", objects);
        if self.args.objects.is_some() {
            self.run.add_mib("history_mib", "history, MiB", load.bytes.get().saturating_sub(objects));
        }
        self.run.add("fill_seconds", "time to write them, s", 1, seconds);
        Ok(())
    }

    async fn run_load(&mut self, rate: Option<u32>) -> Result<(), Failure> {
        let (load, duration, cpu_before) =
            (Rc::clone(&self.load), self.args.seconds, self.cluster.usage().cpu);
        let _background = load.start_background();
        let end = Rc::new(Cell::new(RealClock.now() + duration));
        let work = async {
            let lists = load.keep_listing(LIST_PAUSE.min(duration / 3), end.get());
            tokio::join!(biased; load.churn(rate, &end), lists).0?;
            let deadline = RealClock.now() + EVENTS_PATIENCE;
            while load.events_missing() > 0 && RealClock.now() < deadline {
                clock::sleep(&RealClock, POLL_INTERVAL).await;
            }
            Ok(())
        };
        self.phase("under load", |elapsed| Some(elapsed.div_duration_f64(duration)), work).await?;
        self.add_writes(rate, duration)?;
        let (results, run) = (load.results.borrow(), &mut self.run);
        run.add("get_ms_p99", "read of a pod, 99th percentile, ms", 1, latency_ms(&results.gets, 0.99));
        let list_ms = (results.lists.count() > 0).then(|| results.lists.mean_ms());
        run.add("list_seconds", "list of all pods, mean, s", 2, list_ms.map(|ms| ms / 1e3));
        run.add("events_missing", "events that watches lack", 0, load.events_missing() as f64);
        let cpu =
            self.cluster.usage().cpu.zip(cpu_before).map(|(after, before)| after.saturating_sub(before));
        let cpu = cpu.map(|cpu| cpu.as_secs_f64() * 1e3 / results.writes.count() as f64);
        run.add("cpu_seconds_per_1000", "CPU of all members per 1,000 writes, s", 2, cpu);
        Ok(())
    }

    fn add_writes(&mut self, rate: Option<u32>, duration: Duration) -> Result<(), Failure> {
        let (results, run) = (self.load.results.borrow(), &mut self.run);
        if results.writes.count() == 0 {
            return Err(failure("write", &results.last_error.as_deref().unwrap_or("--seconds is too short")));
        }
        let reached = results.writes.count() as f64 / duration.as_secs_f64();
        run.add("writes_per_second", "writes per second", 0, reached);
        run.add("write_ms_p50", "write, median, ms", 1, latency_ms(&results.writes, 0.5));
        run.add("write_ms_p99", "write, 99th percentile, ms", 1, latency_ms(&results.writes, 0.99));
        run.add("write_ms_max", "longest write, ms", 1, results.writes.max_ms());
        run.add("errors", "failed requests", 0, results.errors as f64);
        if let Some(rate) = rate.filter(|rate| reached < 0.95 * f64::from(*rate)) {
            run.notes.push(format!("did not keep up with {rate} writes per second"));
        }
        run.notes.extend(results.last_error.iter().map(|error| format!("the last failure was {error}")));
        Ok(())
    }

    /// Adds what the largest member has taken since its start.
    fn add_resources(&mut self) {
        self.run.add_mib("disk_mib", "disk of a member, peak, MiB", self.disk_max);
        self.run.add_mib(
            "disk_mib_last",
            "disk of a member, before the kill, MiB",
            self.cluster.usage().disk,
        );
        self.run.add_mib("written_mib", "written by a member, MiB", self.cluster.written_bytes());
        let device = device_written_bytes(&self.args.fdatasync_dir).zip(self.device_before);
        let device =
            device.map(|(now, before)| now.saturating_sub(before) / self.cluster.endpoints().len() as u64);
        self.run.add_mib("device_mib", "written by the disk, per member, MiB", device);
        self.run.add_mib("rss_mib", "memory of a member, peak, MiB", self.rss_max.take());
    }

    /// Kills all members at once, and measures the time until one answers again.
    async fn restart(&mut self) -> Result<(), Failure> {
        self.cluster.kill(self.cluster.ids()).await?;
        self.cluster.start_all()?;
        let mut reads = JoinSet::new();
        for endpoint in self.cluster.endpoints() {
            reads.spawn_local(first_read(self.host(), endpoint, self.load.revision.get()));
        }
        let first = async move {
            let first = reads.join_next().await.and_then(Result::ok);
            first.unwrap_or_else(|| Err(Failure::NotDone("no member was asked".to_owned())))
        };
        let seconds = self.phase("starting after a kill", |_| None, first).await?;
        self.run.add("first_read_seconds", "first read after a kill, s", 2, seconds);
        self.until_all_answer("waiting for all members").await
    }

    async fn until_all_answer(&mut self, what: &str) -> Result<(), Failure> {
        let all = all_answer(self.host(), self.cluster.endpoints(), self.load.revision.get());
        self.phase(what, |_| None, all).await.map(drop)
    }

    /// Adds a member, and measures the time from its start until it answers.
    async fn add_member(&mut self) -> Result<(), Failure> {
        let (others, revision) = (self.cluster.endpoints(), self.load.revision.get());
        let host = self.host();
        let (id, peer_url) = self.cluster.add()?;
        let announce = async {
            announce_member(&*host, &others[0], peer_url).await?;
            // etcd's new member stops if the one that it asks does not know it yet.
            all_answer(Arc::clone(&host), others.clone(), revision).await
        };
        self.phase("adding a member", |_| None, announce).await?;
        self.cluster.start(id)?;
        let new = first_read(host, self.cluster.endpoints().swap_remove(id - 1), revision);
        // After an overload, a new member of etcd may never answer. The other figures are good even so.
        let patience =
            ADD_PATIENCE + Duration::from_secs(self.object_bytes / NEW_MEMBER_BYTES_PER_SECOND_MIN);
        let new = async { clock::timeout(&RealClock, patience, new).await.unwrap_or(Ok(())) };
        let seconds = self.phase("waiting for the new member", |_| None, new).await?;
        let seconds = Some(seconds).filter(|seconds| *seconds < patience.as_secs_f64());
        if seconds.is_none() {
            self.run.notes.push(format!("the new member did not answer within {} s", patience.as_secs()));
        }
        self.run.add("new_member_seconds", "a new member answers after, s", 2, seconds);
        Ok(())
    }

    /// Compacts the whole history. Space is freed in the background, so the writes go on for `--seconds`, or until the
    /// compaction is answered if that takes longer.
    async fn compact_under_load(&mut self, rate: Option<u32>) -> Result<(), Failure> {
        let (load, duration, begun) = (Rc::clone(&self.load), self.args.seconds, RealClock.now());
        let end: Rc<Cell<Monotonic>> = Rc::new(Cell::new(begun + duration + TIMEOUT));
        let compact = async {
            let compacted = load.compact(load.revision.get(), true).await;
            end.set(RealClock.now().max(begun + duration));
            compacted.map_err(|status| failure("compact", &status.message()))
        };
        let work = async { tokio::try_join!(biased; load.churn(rate, &end), compact).map(drop) };
        self.disk_max = 0;
        self.phase("compacting", |elapsed| Some(elapsed.div_duration_f64(duration)), work).await?;
        self.add_writes(rate, end.get().since(begun))?;
        self.run.notes.push("writes were measured during the compaction".to_owned());
        self.run.add_mib("rss_mib_compacting", "memory since the kill, peak, MiB", self.rss_max);
        self.run.add_mib("disk_mib_compacting", "disk during the compaction, peak, MiB", self.disk_max);
        self.run.add_mib("disk_mib_compacted", "disk at the end, MiB", self.cluster.usage().disk);
        Ok(())
    }
}

/// The bytes that the block device of `dir` has written, for all processes. Linux charges a process more than that: a whole
/// folio of the page cache for each small write.
fn device_written_bytes(dir: &Path) -> Option<u64> {
    let device = std::fs::metadata(dir).ok()?.dev();
    let (major, minor) = ((device >> 8) & 0xFFF, (device & 0xFF) | ((device >> 12) & 0xF_FF00));
    let counts = std::fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat")).ok()?;
    Some(counts.split_whitespace().nth(6)?.parse::<u64>().ok()? * 512)
}

fn latency_ms(latencies: &Histogram, share: f64) -> Option<f64> {
    (latencies.count() > 0).then(|| latencies.percentile_ms(share))
}

/// Waits until a member answers the linearizable read of a node object. It must have reached `revision`, which is 0 before the
/// first write.
async fn first_read(host: Arc<dyn Host>, endpoint: String, revision: i64) -> Result<(), Failure> {
    let deadline = RealClock.now() + TIMEOUT;
    let request = pb::RangeRequest { key: Kind::Node.key(0), ..Default::default() };
    let found = loop {
        match grpc::kv(&grpc::channel(&*host, &endpoint, POLL_TIMEOUT)?).range(request.clone()).await {
            Ok(found) => break found.into_inner(),
            Err(status) if RealClock.now() > deadline => {
                return Err(failure(&format!("read from {endpoint}"), &status.message()));
            }
            Err(_) => clock::sleep(&RealClock, POLL_INTERVAL).await,
        }
    };
    let reached = found.header.map_or(0, |header| header.revision);
    if reached < revision || (revision > 0 && found.kvs.is_empty()) {
        let lost = format!("{endpoint} lacks acknowledged writes: it is at revision {reached} of {revision}");
        return Err(Failure::NotDone(lost));
    }
    Ok(())
}

async fn all_answer(host: Arc<dyn Host>, endpoints: Vec<String>, revision: i64) -> Result<(), Failure> {
    for endpoint in endpoints {
        first_read(Arc::clone(&host), endpoint, revision).await?;
    }
    Ok(())
}

/// Does what `etcdctl member add` does.
async fn announce_member(host: &dyn Host, endpoint: &str, peer_url: String) -> Result<(), Failure> {
    let mut client = ClusterClient::new(grpc::channel(host, endpoint, ADD_PATIENCE)?);
    let request = pb::MemberAddRequest { peer_ur_ls: vec![peer_url], is_learner: false };
    let deadline = RealClock.now() + ADD_PATIENCE;
    loop {
        match client.member_add(request.clone()).await {
            // An earlier attempt may have been applied.
            Err(status) if !status.message().contains("Peer URLs already exists") => {
                if RealClock.now() > deadline {
                    return Err(failure("add a member", &status.message()));
                }
                clock::sleep(&RealClock, SAMPLE_EVERY).await;
            }
            _ => return Ok(()),
        }
    }
}

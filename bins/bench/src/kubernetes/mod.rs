//! `raftkv bench kubernetes`: measures the store of a large Kubernetes cluster, through etcd's API.
//!
//! Three members are filled with objects and put under [`load`]. Then all are killed and started again, and a fourth is
//! added. With `--objects`, a single member is filled with objects and history, killed, and compacted under a light load.
//! With `--etcd`, etcd does the same first. With `--endpoints`, a cluster that [exists](existing) is only filled and put under load.

mod existing;
mod load;
mod members;
mod meters;
mod objects;
mod report;
mod store;
mod trial;

use std::cell::Cell;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::ExitCode;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use etcd::ThreadTimes;
use etcd::proto::etcdserverpb::cluster_client::ClusterClient;
use etcd::proto::etcdserverpb::{self as pb};
use raft::clock::{self, Clock, Monotonic, RealClock};
use tokio::task::JoinSet;

use crate::cluster::{Cluster, NODES, Program};
use crate::signals::StopSignals;
use crate::{BenchArgs, Failure, Host, failure, grpc};
use load::{Load, TIMEOUT};
use meters::Reading;
use objects::{Kind, REGISTRY, bytes_per_node};
use report::{Cleanup, Run};
use trial::{Members, SAMPLE_EVERY, Trial};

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
/// The exit code of a run that has results, but could not clean up.
const PARTLY_DONE: u8 = 3;

pub(super) async fn run(args: &Rc<BenchArgs>) -> Result<ExitCode, Failure> {
    let nodes = args.objects.map_or(args.nodes, |bytes| bytes.div_ceil(bytes_per_node(args.value_size)));
    if !(1..=NODES_MAX).contains(&nodes) {
        let most = NODES_MAX * bytes_per_node(args.value_size);
        return Err(Failure::NotDone(format!("--objects must be between 1 and {most} bytes")));
    }
    if args.value_size == 0 {
        return Err(Failure::NotDone("a pod cannot be empty: raise --value-size".to_owned()));
    }
    let rate = args.puts_per_second.or(args.objects.map(|_| LIGHT_RATE));
    let runs = if args.needs_cluster() {
        vec![Box::pin(existing::run(args, nodes)).await?]
    } else {
        run_own_clusters(args, nodes, rate).await?
    };
    if args.host.wants_json() {
        args.host.print(&report::json(args, nodes, rate, &runs).to_string())?;
    } else {
        args.host.print(report::text(args, nodes, rate, &runs).trim_end())?;
    }
    let has_left_data = runs.iter().any(|run| matches!(run.cleanup, Some(Cleanup::Failed(_))));
    Ok(if has_left_data { PARTLY_DONE.into() } else { ExitCode::SUCCESS })
}

/// Returns raftkv's run first.
async fn run_own_clusters(args: &Rc<BenchArgs>, nodes: u64, rate: Option<u32>) -> Result<Vec<Run>, Failure> {
    let reason = args.flag_for_own_members().map_or_else(
        || "only --endpoints on the command line measures a running cluster".to_owned(),
        |flag| format!("--endpoints is ignored, because {flag} does not apply to a running cluster"),
    );
    args.host.warn(&format!("starting members on this machine; {reason}"));
    let (mut signals, mut runs) = (StopSignals::new()?, Vec::new());
    let ours = Program::Raftkv { binary: args.raftkv.clone(), config: args.node_config.clone() };
    // etcd runs first, so that a wrong path is reported at once.
    for program in args.etcd.clone().map(Program::Etcd).into_iter().chain((!args.only_etcd).then_some(ours)) {
        let members = if args.objects.is_some() { 1 } else { NODES };
        let cluster = Cluster::like_etcd(members, args, "kubernetes", program)?;
        let measure = async |cluster: &mut Cluster| {
            let load = Load::new(args, nodes, &cluster.endpoints(), Rc::default())?;
            let (name, device_before) = (cluster.name(), device_written_bytes(&args.fdatasync_dir));
            let members = Own { cluster, rss_max: None, disk_max: 0, device_before, threads: Vec::new() };
            Trial::new(args, load, name, members).measure(rate).await
        };
        runs.insert(0, cluster.run(&mut signals, measure).await?);
    }
    Ok(runs)
}

/// The members that the benchmark has started.
struct Own<'a> {
    cluster: &'a mut Cluster,
    /// The most that any member has taken so far, in bytes.
    rss_max: Option<u64>,
    disk_max: u64,
    /// What the disk had written at the beginning.
    device_before: Option<u64>,
    /// For each of the first processes of raftkv. They are sampled often, so that short-lived threads count too.
    threads: Vec<ThreadTimes>,
}

impl Members for Own<'_> {
    fn sample(&mut self) -> Result<(), Failure> {
        self.cluster.check_running()?;
        let usage = self.cluster.usage();
        (self.rss_max, self.disk_max) = (self.rss_max.max(usage.rss), self.disk_max.max(usage.disk));
        self.threads.iter_mut().for_each(|threads| _ = threads.sample());
        Ok(())
    }

    /// CPU time comes from `/proc`, so that releases without a metric for it can be compared.
    async fn read(&mut self, host: &dyn Host) -> Vec<Reading> {
        let mut readings = meters::scrape(host, &self.cluster.endpoints()).await;
        for (reading, process) in readings.iter_mut().zip(self.cluster.processes()) {
            reading.cpu_seconds = process.cpu().map(|cpu| cpu.as_secs_f64());
            reading.written_bytes = process.written_bytes().map(|bytes| bytes as f64);
        }
        for (reading, threads) in readings.iter_mut().zip(&mut self.threads) {
            reading.threads = threads.sample().clone();
        }
        readings
    }
}

impl Trial<'_, Own<'_>> {
    fn host(&self) -> Arc<dyn Host> {
        Arc::clone(&self.args.host)
    }

    async fn measure(mut self, rate: Option<u32>) -> Result<Run, Failure> {
        self.members.cluster.start_all()?;
        if self.run.name == "raftkv" {
            self.members.threads =
                self.members.cluster.processes().map(|it| ThreadTimes::new(it.dir())).collect();
        }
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
        Ok(self.finish())
    }

    /// Adds what the members have taken since their start.
    fn add_resources(&mut self) {
        let cpu = self.members.cluster.usage().cpu;
        self.run.add(
            "cpu_seconds",
            "CPU of all members, with the filling, s",
            1,
            cpu.map(|cpu| cpu.as_secs_f64()),
        );
        self.run.add_mib("disk_mib", "disk of a member, peak, MiB", self.members.disk_max);
        self.run.add_mib(
            "disk_mib_last",
            "disk of a member, before the kill, MiB",
            self.members.cluster.usage().disk,
        );
        self.run.add_mib("written_mib", "written by a member, MiB", self.members.cluster.written_bytes());
        let device = device_written_bytes(&self.args.fdatasync_dir).zip(self.members.device_before);
        let device = device
            .map(|(now, before)| now.saturating_sub(before) / self.members.cluster.endpoints().len() as u64);
        self.run.add_mib("device_mib", "written by the disk, per member, MiB", device);
        self.run.add_mib("rss_mib", "memory of a member, peak, MiB", self.members.rss_max.take());
    }

    /// Kills all members at once, and measures the time until one answers again.
    async fn restart(&mut self) -> Result<(), Failure> {
        self.members.threads.clear();
        self.members.cluster.kill(self.members.cluster.ids()).await?;
        self.members.cluster.start_all()?;
        let mut reads = JoinSet::new();
        for endpoint in self.members.cluster.endpoints() {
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
        let all = all_answer(self.host(), self.members.cluster.endpoints(), self.load.revision.get());
        self.phase(what, |_| None, all).await.map(drop)
    }

    /// Adds a member, and measures the time from its start until it answers.
    async fn add_member(&mut self) -> Result<(), Failure> {
        let (others, revision) = (self.members.cluster.endpoints(), self.load.revision.get());
        let host = self.host();
        let (id, peer_url) = self.members.cluster.add()?;
        let announce = async {
            announce_member(&*host, &others[0], peer_url).await?;
            // etcd's new member stops if the one that it asks does not know it yet.
            all_answer(Arc::clone(&host), others.clone(), revision).await
        };
        self.phase("adding a member", |_| None, announce).await?;
        self.members.cluster.start(id)?;
        let new = first_read(host, self.members.cluster.endpoints().swap_remove(id - 1), revision);
        // After an overload, a new member of etcd may never answer. The other figures are good even so.
        let patience =
            ADD_PATIENCE + Duration::from_secs(self.load.object_bytes / NEW_MEMBER_BYTES_PER_SECOND_MIN);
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
        self.members.disk_max = 0;
        self.phase("compacting", |elapsed| Some(elapsed.div_duration_f64(duration)), work).await?;
        self.add_writes(rate, end.get().since(begun))?;
        self.run.notes.push("writes were measured during the compaction".to_owned());
        self.run.add_mib("rss_mib_compacting", "memory since the kill, peak, MiB", self.members.rss_max);
        self.run.add_mib(
            "disk_mib_compacting",
            "disk during the compaction, peak, MiB",
            self.members.disk_max,
        );
        self.run.add_mib("disk_mib_compacted", "disk at the end, MiB", self.members.cluster.usage().disk);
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

/// Waits until a member answers the linearizable read of a node object. It must have reached `revision`, which is 0 before the
/// first write.
async fn first_read(host: Arc<dyn Host>, endpoint: String, revision: i64) -> Result<(), Failure> {
    let deadline = RealClock.now() + TIMEOUT;
    let request = pb::RangeRequest { key: Kind::Node.key(REGISTRY, 0), ..Default::default() };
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

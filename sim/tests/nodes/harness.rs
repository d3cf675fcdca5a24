//! One node on one disk.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use raft::blocking::{Blocking, Job, Worker};
use raft::clock::{Clock, RealClock};
use raft::core::{Config, Growth, Member, NodeId, Reason, RequestError};
use raft::disk::SharedDisk;
use raft::node::{Environment, NodeOptions, RaftHandle, SpaceOptions, StartError, StopReason};
use raft::state_machine::Cleanup;
use raftkv_sim::disk::SimDisk;

use crate::nodes::list::{ListMachine, item};

/// The timeout of a run.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Runs each job immediately, in the caller's thread.
struct Inline;

struct InlineWorker;

impl Worker for InlineWorker {
    fn submit(&self, job: Job) {
        job();
    }
}

thread_local! {
    /// The jobs that wait while [`without_applying`] runs.
    static HELD: RefCell<Option<Vec<Job>>> = const { RefCell::new(None) };
}

struct ApplyWorker;

impl Worker for ApplyWorker {
    fn submit(&self, job: Job) {
        let Some(mut held) = HELD.take() else { return job() };
        held.push(job);
        HELD.set(Some(held));
    }
}

/// The node applies no entry until `what` has ended.
pub async fn without_applying<T>(what: impl Future<Output = T>) -> T {
    HELD.set(Some(Vec::new()));
    let result = what.await;
    HELD.take().into_iter().flatten().for_each(|job| job());
    result
}

impl Blocking for Inline {
    fn worker(&self, name: &'static str) -> Arc<dyn Worker> {
        if name == "apply" { Arc::new(ApplyWorker) } else { Arc::new(InlineWorker) }
    }
}

pub fn dir() -> PathBuf {
    "/node".into()
}

pub fn options() -> NodeOptions {
    let id = NodeId(1);
    let core = Config {
        election_timeout_ticks: 3,
        heartbeat_ticks: 1,
        failover_ticks: 0,
        append_bytes_max: 4 << 10,
        log_bytes_max: 64 << 10,
        ..Config::new(id)
    };
    let members = BTreeMap::from([(id, Member::at("127.0.0.1:0"))]);
    let mut options = NodeOptions::new(core, dir(), "127.0.0.1:0".to_owned(), members);
    options.tick = Duration::from_millis(1);
    options.wal.segment_bytes = 2 << 10;
    options.checkpoint_bytes = 700;
    options.snapshot_entries = 8;
    options.snapshot_log_bytes = 0;
    (options.retain_log_bytes, options.keep_log_bytes) = (400, 400);
    options.space =
        SpaceOptions { low_bytes: 1 << 20, critical_bytes: 1 << 19, ballast_bytes: 4 << 10, check_ticks: 5 };
    options
}

/// How a run of the node ended.
#[derive(Debug)]
pub enum End {
    DidNotStart(StartError),
    /// It stopped by itself.
    Stopped(Arc<StopReason>),
    /// It finished its work and was asked to stop.
    WasStopped(Arc<StopReason>),
}

/// The result of one run of the node.
pub struct Run {
    pub end: End,
    /// The numbers of the items that were acknowledged.
    pub acknowledged: Vec<u64>,
    /// The items that it had when it was ready.
    pub found: Vec<u64>,
    /// How many items it refused because the disk was almost full.
    pub refused: usize,
}

fn numbers(machine: &ListMachine) -> Vec<u64> {
    let number = |item: &Vec<u8>| u64::from_le_bytes(item[..8].try_into().unwrap());
    machine.items().iter().map(number).collect()
}

/// Runs a node on `disk` until it has handled the items `from..from + count`, and then stops it gracefully.
pub fn run_node(disk: &SimDisk, from: u64, count: u64) -> Run {
    run_node_with(disk, options(), from, count)
}

pub fn run_node_with(disk: &SimDisk, options: NodeOptions, from: u64, count: u64) -> Run {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let run = raft::clock::timeout(&RealClock, TIMEOUT, run(disk, options, from, count));
        run.await.unwrap_or_else(|_| panic!("it does not end: {:?}", disk.failed()))
    })
}

/// Starts a node on `disk`, runs `what`, and stops the node gracefully.
pub fn with_node<T>(
    disk: &SimDisk,
    options: NodeOptions,
    what: impl AsyncFnOnce(&RaftHandle<usize>) -> T,
) -> T {
    with_node_and_cleanup(disk, options, None, what)
}

/// The same for a state machine with this cleanup.
pub fn with_node_and_cleanup<T>(
    disk: &SimDisk,
    options: NodeOptions,
    cleanup: Option<Arc<dyn Cleanup>>,
    what: impl AsyncFnOnce(&RaftHandle<usize>) -> T,
) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let run = async {
            let shared: SharedDisk = Arc::new(disk.clone());
            let open = move || {
                let mut machine = ListMachine::open(shared, dir())?;
                machine.cleanup = cleanup;
                Ok(machine)
            };
            let node = raft::node::start(options, environment(disk), open).await.unwrap();
            let result = what(&node).await;
            assert_eq!(*node.shutdown().await, StopReason::Shutdown);
            result
        };
        raft::clock::timeout(&RealClock, TIMEOUT, run).await.unwrap_or_else(|_| panic!("it does not end"))
    })
}

/// Repeats a proposal while the node answers only that it does not lead yet.
pub async fn propose(node: &RaftHandle<usize>, number: u64, growth: Growth) -> Result<usize, RequestError> {
    loop {
        let answer = match node.propose_start(item(number), growth) {
            Ok(answer) => answer.await.unwrap_or(Err(RequestError::Unknown(Reason::Stopped))),
            Err(reason) => Err(reason.into()),
        };
        match answer {
            Err(RequestError::NotDone(Reason::NotLeader { .. } | Reason::Overloaded)) => {}
            answer => return answer,
        }
        pause(Duration::from_micros(500)).await;
    }
}

pub async fn pause(length: Duration) {
    RealClock.sleep_until(RealClock.now() + length).await;
}

fn environment(disk: &SimDisk) -> Environment {
    Environment {
        clock: Arc::new(RealClock),
        net: Arc::new(raft::net::RealNet),
        disk: Arc::new(disk.clone()),
        blocking: Arc::new(Inline),
    }
}

async fn run(disk: &SimDisk, options: NodeOptions, from: u64, count: u64) -> Run {
    let shared: SharedDisk = Arc::new(disk.clone());
    let found = Arc::new(Mutex::new(Vec::new()));
    let mut run = Run {
        end: End::WasStopped(Arc::new(StopReason::Shutdown)),
        acknowledged: Vec::new(),
        found: Vec::new(),
        refused: 0,
    };
    let opened = Arc::clone(&found);
    let open = move || {
        let machine = ListMachine::open(shared, dir())?;
        *opened.lock().unwrap() = numbers(&machine);
        Ok(machine)
    };
    let node = match raft::node::start(options, environment(disk), open).await {
        Ok(node) => node,
        Err(error) => {
            run.end = End::DidNotStart(error);
            return run;
        }
    };
    run.found = found.lock().unwrap().clone();
    let ended = tokio::select! {
        biased;
        reason = node.stopped() => Some(reason),
        () = work(&node, &mut run, from, count) => None,
    };
    run.end = match ended {
        Some(reason) => End::Stopped(reason),
        None => End::WasStopped(node.shutdown().await),
    };
    run
}

async fn work(node: &RaftHandle<usize>, run: &mut Run, from: u64, count: u64) {
    for number in from..from + count {
        match propose(node, number, Growth::Grows).await {
            Ok(_) => run.acknowledged.push(number),
            Err(RequestError::NotDone(Reason::NoSpace { .. })) => run.refused += 1,
            // The event loop reports the reason.
            Err(_) => return std::future::pending().await,
        }
    }
    // An idle log writes a sync marker.
    pause(Duration::from_millis(4)).await;
}

/// The numbers of all items on `disk`, after a node has applied its log. Does not change the disk.
pub fn read_back(disk: &SimDisk, context: &str) -> Vec<u64> {
    let disk = disk.process_crash_image();
    let run = run_node(&disk, u64::MAX - 1, 1);
    let End::WasStopped(reason) = &run.end else { panic!("{context}: {:?}\n{:#?}", run.end, disk.files()) };
    assert_eq!(**reason, StopReason::Shutdown, "{context}");
    // Start the node again. It finds all items in the list or in the log.
    let numbers = all_items(&disk, context);
    assert_eq!(numbers.last(), Some(&(u64::MAX - 1)), "{context}");
    numbers[..numbers.len() - 1].to_vec()
}

/// All items in the list and in the log after it.
fn all_items(disk: &SimDisk, context: &str) -> Vec<u64> {
    use raft::core::{Index, Payload};
    let shared: SharedDisk = Arc::new(disk.clone());
    let identity = raft::identity::open(&*shared, Path::new("/node"), NodeId(1), 1).expect(context);
    let cluster = identity.cluster.expect(context).cluster;
    let identity =
        raft::wal::WalIdentity { cluster, member: identity.member, incarnation: identity.incarnation };
    let (_, recovered) =
        raft::wal::Wal::open(Arc::clone(&shared), &dir().join("logs"), identity, options().wal)
            .expect(context);
    let machine = ListMachine::open(shared, dir()).expect(context);
    let mut numbers = numbers(&machine);
    let applied: Index = raft::state_machine::StateMachine::applied(&machine).last.index;
    for entry in recovered.entries.iter().filter(|entry| entry.index > applied) {
        if let Payload::Command(item) = &entry.payload {
            numbers.push(u64::from_le_bytes(item[..8].try_into().unwrap()));
        }
    }
    numbers
}

/// Checks that all acknowledged items are there, once and in order, and no item that was never proposed.
pub fn assert_holds(found: &[u64], acknowledged: &[u64], proposed: u64, context: &str) {
    assert!(found.is_sorted_by(|a, b| a < b), "{context}: {found:?}");
    let lost: Vec<u64> = acknowledged.iter().copied().filter(|number| !found.contains(number)).collect();
    assert!(lost.is_empty(), "{context}: {lost:?} were acknowledged and are lost; there are {found:?}");
    assert!(found.iter().all(|number| *number < proposed), "{context}: {found:?}");
}

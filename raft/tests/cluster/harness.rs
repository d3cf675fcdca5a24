//! A cluster of whole nodes in one process, with real sockets and files. The state machine is an append-only list.
//!
//! Each node has its own thread and runtime, so that it can be killed: its sockets close, and its peers hear nothing
//! else.

use std::collections::BTreeMap;
use std::future::Future;
use std::io::{Read, Write};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use raft::clock::{BoxFuture, Clock, Monotonic, RealClock};
use raft::core::{
    Config, Configuration, Entry, Member, NodeId, Payload, Reason, RequestError, RoleName, SnapshotMeta,
};
use raft::disk::{RealDisk, SharedDisk};
use raft::node::{Environment, NodeOptions, NodeStatus, RaftHandle, StartError, StopReason};
use raft::state_machine::{
    Applied, CheckpointJob, SnapshotJob, StateHashes, StateMachine, StateMachineError,
};
use tokio::sync::oneshot;

use testkit::ports::free_port;

/// The content of a node's list.
#[derive(Clone, Default)]
struct List {
    applied: Applied,
    items: Vec<Bytes>,
}

/// The part of a state machine that survives its node, like a disk. Also contains the current length of the list, for
/// readers.
#[derive(Default)]
pub(crate) struct Store {
    saved: Mutex<List>,
    len: AtomicUsize,
    /// How long it takes to apply a group, in milliseconds.
    pub(crate) apply_ms: AtomicU64,
    /// A snapshot is not written while this is locked.
    pub(crate) snapshot_gate: tokio::sync::Mutex<()>,
    /// If not 0, the item at this position is replaced by a wrong one.
    pub(crate) wrong_item_at: AtomicUsize,
    /// The reasons for which the state was condemned.
    pub(crate) condemned: Mutex<Vec<String>>,
}

impl Store {
    /// The length of the list now.
    pub(crate) fn len(&self) -> usize {
        self.len.load(Ordering::SeqCst)
    }
}

pub(crate) struct ListMachine {
    now: List,
    unsaved: u64,
    store: Arc<Store>,
    hashes: Arc<StateHashes>,
}

/// The hash of a list.
fn hash(items: &[Bytes]) -> u64 {
    items
        .iter()
        .flat_map(|item| item.iter().chain(&[0]))
        .fold(7, |hash: u64, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3).rotate_left(5))
}

impl ListMachine {
    pub(crate) fn open(store: Arc<Store>) -> Self {
        let now = store.saved.lock().unwrap().clone();
        let hashes = Arc::new(StateHashes::default());
        hashes.reset(now.applied.last.index, hash(&now.items));
        Self { now, unsaved: 0, store, hashes }
    }
}

impl StateMachine for ListMachine {
    type Response = usize;

    fn applied(&self) -> Applied {
        self.now.applied.clone()
    }

    #[expect(clippy::disallowed_methods, reason = "simulates a slow state machine, which blocks its thread")]
    fn apply(&mut self, entries: &[Entry]) -> Result<Vec<usize>, StateMachineError> {
        // In short steps, so that a test can end the delay.
        let mut waited_ms = 0;
        while waited_ms < self.store.apply_ms.load(Ordering::SeqCst) {
            std::thread::sleep(Duration::from_millis(5));
            waited_ms += 5;
        }
        let mut responses = Vec::new();
        for entry in entries {
            assert_eq!(entry.index, self.now.applied.last.index.next(), "entries come in order, each once");
            self.now.applied.last = entry.log_id();
            match &entry.payload {
                Payload::Command(item) => {
                    let is_wrong =
                        self.now.items.len() + 1 == self.store.wrong_item_at.load(Ordering::SeqCst);
                    self.now.items.push(if is_wrong {
                        Bytes::from_static(b"a wrong item")
                    } else {
                        item.clone()
                    });
                }
                Payload::Configuration(c) => self.now.applied.configuration = Some(c.clone()),
                Payload::Noop => {}
            }
            self.hashes.record(entry.index, hash(&self.now.items));
            self.unsaved += entry.size_bytes();
            responses.push(self.now.items.len());
        }
        self.store.len.store(self.now.items.len(), Ordering::SeqCst);
        Ok(responses)
    }

    fn unsaved_bytes(&self) -> u64 {
        self.unsaved
    }

    fn begin_checkpoint(&mut self) -> Box<dyn CheckpointJob> {
        self.unsaved = 0;
        let (cut, store) = (self.now.clone(), Arc::clone(&self.store));
        Box::new(move || {
            store.saved.lock().unwrap().clone_from(&cut);
            Ok(cut.applied.last)
        })
    }

    fn begin_snapshot(&mut self) -> Box<dyn SnapshotJob> {
        let items = self.now.items.clone();
        let store = Arc::clone(&self.store);
        Box::new(move |out: &mut dyn Write| {
            drop(store.snapshot_gate.blocking_lock());
            for item in &items {
                let io = |source| StateMachineError { context: "writing the list".to_owned(), source };
                out.write_all(&u32::try_from(item.len()).unwrap().to_le_bytes()).map_err(io)?;
                out.write_all(item).map_err(io)?;
            }
            Ok(())
        })
    }

    fn install(&mut self, meta: &SnapshotMeta, state: &mut dyn Read) -> Result<(), StateMachineError> {
        let mut bytes = Vec::new();
        let io = |source| StateMachineError { context: "reading the snapshot".to_owned(), source };
        state.read_to_end(&mut bytes).map_err(io)?;
        let mut items = Vec::new();
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let (len, tail) = rest.split_at(4);
            let (item, tail) = tail.split_at(u32::from_le_bytes(len.try_into().unwrap()) as usize);
            items.push(Bytes::copy_from_slice(item));
            rest = tail;
        }
        let applied = Applied { last: meta.last, configuration: Some(meta.configuration.clone()) };
        self.now = List { applied, items };
        self.hashes.reset(meta.last.index, hash(&self.now.items));
        self.store.len.store(self.now.items.len(), Ordering::SeqCst);
        *self.store.saved.lock().unwrap() = self.now.clone();
        Ok(())
    }

    fn state_hashes(&self) -> Option<Arc<StateHashes>> {
        Some(Arc::clone(&self.hashes))
    }

    fn condemn(&mut self, reason: &str) -> Result<(), StateMachineError> {
        *self.store.saved.lock().unwrap() = List::default();
        self.store.condemned.lock().unwrap().push(reason.to_owned());
        Ok(())
    }
}

pub(crate) type Handle = RaftHandle<usize>;

/// An election timeout that is longer than any test. Whatever happens with it did not wait for the timeout.
pub(crate) const NEVER: u32 = 100_000;

/// The longest that a test waits for anything.
const TIMEOUT: Duration = Duration::from_secs(60);

/// How many times a test checks for something that must happen, with a [`pause`] in between. That takes at least a minute.
pub(crate) const ROUNDS: usize = 12_000;

/// Returns the result of `future`, or panics if it takes too long.
pub(crate) async fn within<F: Future>(what: &str, future: F) -> F::Output {
    match raft::clock::timeout(&RealClock, TIMEOUT, future).await {
        Ok(output) => output,
        Err(_) => panic!("timed out: {what}"),
    }
}

/// The real clock, which can jump forward as after a suspend. Waits do not become shorter by that.
#[derive(Clone, Default)]
pub(crate) struct JumpingClock {
    /// Waits that begin from now on never end, so nodes stop ticking.
    pub(crate) has_no_timers: Arc<AtomicBool>,
    ahead_ns: Arc<AtomicU64>,
}

impl JumpingClock {
    pub(crate) fn jump(&self, by: Duration) {
        self.ahead_ns.fetch_add(by.as_nanos() as u64, Ordering::SeqCst);
    }

    fn ahead(&self) -> Duration {
        Duration::from_nanos(self.ahead_ns.load(Ordering::SeqCst))
    }
}

impl Clock for JumpingClock {
    fn now(&self) -> Monotonic {
        RealClock.now() + self.ahead()
    }

    fn sleep_until(&self, deadline: Monotonic) -> BoxFuture<'static, ()> {
        if self.has_no_timers.load(Ordering::Relaxed) {
            return Box::pin(std::future::pending());
        }
        RealClock.sleep_until(deadline - self.ahead())
    }
}

/// The thread of a node.
struct NodeThread {
    kill: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

impl NodeThread {
    fn end(self) {
        drop(self.kill);
        self.thread.join().unwrap();
    }
}

type Started = oneshot::Receiver<Result<Handle, StartError>>;

#[expect(clippy::disallowed_methods, reason = "a node that can be killed needs a thread of its own")]
fn spawn(options: NodeOptions, environment: Environment, store: Arc<Store>) -> (Started, NodeThread) {
    let (kill, killed) = oneshot::channel();
    let (started, start) = oneshot::channel();
    let thread = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let live = async {
                let node =
                    raft::node::start(options, environment, move || Ok(ListMachine::open(store))).await;
                let _ = started.send(node);
                std::future::pending::<()>().await;
            };
            tokio::select! {
                biased;
                _ = killed => {}
                () = live => {}
            }
        });
    });
    (start, NodeThread { kill, thread })
}

fn free_address() -> Member {
    Member::at(format!("127.0.0.1:{}", free_port()))
}

/// A cluster whose nodes can be stopped, killed and started again.
pub(crate) struct Cluster {
    pub(crate) dir: tempfile::TempDir,
    pub(crate) members: BTreeMap<NodeId, Member>,
    pub(crate) stores: BTreeMap<NodeId, Arc<Store>>,
    pub(crate) nodes: BTreeMap<NodeId, Handle>,
    threads: BTreeMap<NodeId, NodeThread>,
    pub(crate) election_timeout_ticks: u32,
    pub(crate) tick: Duration,
    /// The clock of all nodes.
    pub(crate) clock: JumpingClock,
    /// The disk of the nodes that start from now on.
    pub(crate) disk: SharedDisk,
    starts: u64,
}

impl Cluster {
    /// Creates a cluster with addresses for `size` nodes. No node runs yet.
    pub(crate) fn new(size: u64) -> Self {
        let members: BTreeMap<NodeId, Member> = (1..=size).map(|id| (NodeId(id), free_address())).collect();
        let stores = members.keys().map(|&id| (id, Arc::default())).collect();
        Self {
            dir: tempfile::tempdir().unwrap(),
            members,
            stores,
            nodes: BTreeMap::new(),
            threads: BTreeMap::new(),
            election_timeout_ticks: 10,
            tick: Duration::from_millis(10),
            clock: JumpingClock::default(),
            disk: Arc::new(RealDisk),
            starts: 0,
        }
    }

    pub(crate) fn options(&mut self, id: NodeId) -> NodeOptions {
        self.starts += 1;
        let core = Config {
            election_timeout_ticks: self.election_timeout_ticks,
            heartbeat_ticks: 3,
            append_bytes_max: 64 << 10,
            inflight_messages_max: 64,
            inflight_bytes_max: 1 << 20,
            log_bytes_max: 4 << 20,
            failover_ticks: if self.election_timeout_ticks == NEVER { election_delay_ticks(id) } else { 3 },
            seed: id.0 * 1000 + self.starts,
            ..Config::new(id)
        };
        let data_dir = self.dir.path().join(id.to_string());
        let listen = self.members[&id].address.clone();
        let mut options = NodeOptions::new(core, data_dir, listen, self.members.clone());
        options.tick = self.tick;
        options.wal.segment_bytes = 64 << 10;
        options.checkpoint_bytes = 2 << 10;
        options.snapshot_entries = 50;
        options.snapshot_log_bytes = 1;
        options.retain_log_bytes = 1 << 10;
        (options.keep_log_bytes, options.keep_log_ticks) = (0, 0);
        options.compare_ticks = 10;
        options
    }

    /// Starts nodes that form the cluster or already belong to it.
    pub(crate) async fn start(&mut self, ids: &[u64]) {
        self.start_with(ids, |_| {}).await;
    }

    /// The same, with other options.
    pub(crate) async fn start_with(&mut self, ids: &[u64], change: impl Fn(&mut NodeOptions)) {
        let starting: Vec<_> = ids.iter().map(|&id| (NodeId(id), self.begin(NodeId(id), &change))).collect();
        for (id, started) in starting {
            self.nodes.insert(id, within("the start", started).await.unwrap().unwrap());
        }
    }

    /// Begins to start a node. The receiver gets the result.
    pub(crate) fn begin(&mut self, id: NodeId, change: impl FnOnce(&mut NodeOptions)) -> Started {
        let mut options = self.options(id);
        change(&mut options);
        let environment = Environment {
            clock: Arc::new(self.clock.clone()),
            disk: Arc::clone(&self.disk),
            ..Environment::real()
        };
        let (started, thread) = spawn(options, environment, Arc::clone(&self.stores[&id]));
        self.threads.insert(id, thread);
        started
    }

    /// Adds an address for one more node, which can join. Returns its id.
    pub(crate) fn another(&mut self) -> NodeId {
        let id = NodeId(self.stores.keys().last().unwrap().0 + 1);
        self.members.insert(id, free_address());
        self.stores.insert(id, Arc::default());
        id
    }

    pub(crate) async fn stop(&mut self, id: NodeId) {
        let node = self.nodes.remove(&id).unwrap();
        assert_eq!(*within("the stop", node.shutdown()).await, StopReason::Shutdown);
        self.threads.remove(&id).unwrap().end();
    }

    /// Stops a node, and leaves its store as a crash would: without the checkpoint of the shutdown.
    pub(crate) async fn stop_unsaved(&mut self, id: NodeId) {
        let saved = self.stores[&id].saved.lock().unwrap().clone();
        self.stop(id).await;
        *self.stores[&id].saved.lock().unwrap() = saved;
    }

    /// Removes a node that stopped by itself. Returns its reason.
    pub(crate) async fn stopped(&mut self, id: NodeId) -> String {
        let node = self.nodes.remove(&id).unwrap();
        let reason = within("the stop", node.stopped()).await;
        self.threads.remove(&id).unwrap().end();
        reason.to_string()
    }

    /// Kills a node.
    pub(crate) fn kill(&mut self, id: NodeId) {
        self.nodes.remove(&id);
        self.threads.remove(&id).unwrap().end();
    }

    /// Proposes an item until it is accepted. Returns the length of the list then. On a busy machine, an election may
    /// make the outcome unknown; then the next leader's list shows it.
    pub(crate) async fn propose(&self, item: &str) -> usize {
        let before = self.stores.values().map(|store| store.len()).max().unwrap_or(0);
        for _ in 0..ROUNDS {
            for node in self.nodes.values() {
                let proposal = node.propose(Bytes::copy_from_slice(item.as_bytes()));
                match within(item, proposal).await {
                    Ok(response) => return response,
                    Err(RequestError::NotDone(reason)) if reason.is_temporary() => {}
                    Err(RequestError::Unknown(Reason::LeadershipLost)) => {
                        let now = self.stores[&self.leader().await].len();
                        if now > before {
                            return now;
                        }
                    }
                    Err(error) => panic!("{item}: {error}"),
                }
            }
            pause().await;
        }
        panic!("no leader accepted {item}");
    }

    /// The node that leads and has committed an entry of its own term.
    pub(crate) async fn leader(&self) -> NodeId {
        for _ in 0..ROUNDS {
            for (&id, node) in &self.nodes {
                let is_established = node.leadership().borrow().established;
                if is_established && within("a read", node.read_index()).await.is_ok() {
                    return id;
                }
            }
            pause().await;
        }
        panic!("no leader");
    }

    /// Waits until a read on this node succeeds, and checks that it sees `items`.
    pub(crate) async fn reads(&self, id: NodeId, items: usize) {
        for _ in 0..ROUNDS {
            match within("a read", self.nodes[&id].read_index()).await {
                Ok(_) => return assert_eq!(self.stores[&id].len(), items, "on {id}"),
                // The node knows no leader, or the leader is not ready yet.
                Err(Reason::NotLeader { .. } | Reason::LeadershipLost) => pause().await,
                Err(error) => panic!("{id}: {error}"),
            }
        }
        panic!("{id} cannot serve reads");
    }

    pub(crate) fn node(&self, id: NodeId) -> &Handle {
        &self.nodes[&id]
    }

    /// Waits until the status of a node is as `wanted`, and returns it.
    pub(crate) async fn status(
        &self,
        id: NodeId,
        what: &str,
        wanted: impl Fn(&NodeStatus) -> bool,
    ) -> NodeStatus {
        for _ in 0..ROUNDS {
            let status = self.nodes[&id].status().await.unwrap();
            if wanted(&status) {
                return status;
            }
            pause().await;
        }
        panic!("not on {id}: {what}: {:?}", self.nodes[&id].status().await);
    }

    /// A running node that does not lead.
    pub(crate) async fn follower(&self) -> NodeId {
        let leader = self.leader().await;
        *self.nodes.keys().find(|&&id| id != leader).unwrap()
    }

    pub(crate) fn term(&self, id: NodeId) -> u64 {
        self.nodes[&id].leadership().borrow().term.0
    }

    /// Waits until `wanted` accepts the node's committed configuration.
    pub(crate) async fn configuration(
        &self,
        id: NodeId,
        wanted: impl Fn(&Configuration) -> bool,
    ) -> Configuration {
        for _ in 0..ROUNDS {
            let now = self.nodes[&id].membership().borrow().clone();
            if now.committed && wanted(&now.configuration) {
                return (*now.configuration).clone();
            }
            pause().await;
        }
        panic!("{id} never gets the wanted configuration: {:?}", self.nodes[&id].status().await);
    }

    /// Waits until all running nodes have applied everything that the leader has committed now.
    pub(crate) async fn converge(&self) {
        let leader = self.leader().await;
        let target = self.nodes[&leader].status().await.unwrap().core.commit;
        for node in self.nodes.values() {
            for round in 0.. {
                if node.status().await.unwrap().core.applied >= target {
                    break;
                }
                assert!(round < ROUNDS, "{} does not converge: {:?}", node.id(), node.status().await);
                pause().await;
            }
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        while let Some((_, thread)) = self.threads.pop_first() {
            thread.end();
        }
    }
}

/// Maximum delays of elections, different for each node. If two nodes start an election at the same moment, both may
/// fail, and then wait for an election timeout that never ends here.
fn election_delay_ticks(id: NodeId) -> u32 {
    match id.0 {
        1 => 0,
        2 => 100,
        _ => 10_000,
    }
}

pub(crate) async fn pause() {
    raft::clock::sleep(&RealClock, Duration::from_millis(5)).await;
}

/// Whether a node considers itself the leader.
pub(crate) fn leads(node: &Handle) -> bool {
    node.leadership().borrow().role == RoleName::Leader
}

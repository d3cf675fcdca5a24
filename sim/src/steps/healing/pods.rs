//! Machines that run self-healing nodes, as the pods of a StatefulSet: each has a name and a volume, and no id.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use kv::recovery::{DataDir, Recovery, RecoveryError};
use kv::server::{Healing, MemberList, NodeSetup, ServerOptions};
use kv::state_machine::KvOptions;
use kv::store::{MemoryDisk, StoreKind};
use kv::wire::Contact;
use madsim::runtime::{Handle, NodeHandle};
use parking_lot::Mutex;
use raft::core::{Config, Member, NodeId};
use raft::node::{Environment, NodeOptions, RaftHandle, SpaceOptions, StopReason};
use raft::wal::WalOptions;

use crate::constants::draw;
use crate::context::RunContext;
use crate::env::blocking::SimBlocking;
use crate::env::clock::SimClock;
use crate::env::disk::SimDisk;
use crate::env::network::Network;
use crate::explain::trace::{Print, Trace};
use crate::random::{Random, derive};
use crate::report::Failure;
use crate::scenario::NetworkScenario;

/// The number of pods. The client's host comes after theirs.
pub(super) const PODS: usize = 5;

const DATA_DIR: &str = "/data";

pub(super) fn name(pod: usize) -> String {
    format!("p{pod}")
}

/// The list of the first `count` pods.
pub(super) fn list(count: usize) -> MemberList {
    (0..count).map(|pod| (name(pod), format!("p{pod}:peer"))).collect()
}

/// A disk, and the store that belongs to it.
pub(super) struct Volume {
    /// Tells it from all others.
    number: u64,
    disk: SimDisk,
    store: MemoryDisk,
}

pub(super) type Raft = RaftHandle<kv::command::Response>;

struct Pod {
    volume: Volume,
    /// Its copy of the operator's list, which can be out of date.
    list: MemberList,
    process: Option<NodeHandle>,
    /// Set while the process runs a member.
    raft: Option<Raft>,
}

struct State {
    pods: Vec<Pod>,
    random: Random,
    cluster: Option<u128>,
    /// The cluster that the operator has recovered from it.
    recovered: Option<u128>,
    /// The volume with which each id of a cluster has run.
    volumes: BTreeMap<(Option<u128>, NodeId), u64>,
    /// The ids that any configuration has removed.
    removed: BTreeSet<NodeId>,
}

impl State {
    fn note_removals(&mut self) {
        for raft in self.pods.iter().filter_map(|pod| pod.raft.as_ref()) {
            self.removed.extend(&raft.membership().borrow().configuration.removed);
        }
    }
}

fn empty_volume(random: &mut Random) -> Volume {
    let number = random.next_u64();
    Volume { number, disk: SimDisk::new(number), store: MemoryDisk::default() }
}

/// All pods, on a network of their own. Clones share their state.
#[derive(Clone)]
pub(super) struct Pods {
    context: RunContext,
    /// Takes the events of the network and the workers. The run's trace has only notes, because its node numbers are taken.
    trace: Trace,
    pub(super) network: Network,
    state: Arc<Mutex<State>>,
}

impl Pods {
    pub(super) fn new(context: &RunContext) -> Self {
        let (trace, mut random) = (Trace::new(Print::Nothing), Random::stream(context.seed, "pods"));
        // The rules need to know who is silent, so only faults may silence a member.
        let links = NetworkScenario { loss_per_mille: 0, bandwidth: 0, ..context.scenario.network.clone() };
        let hosts = (0..=PODS).map(name).collect();
        let network = Network::new(context.time.clone(), trace.clone(), random.next_u64(), links, hosts);
        let pod = |_| Pod { volume: empty_volume(&mut random), list: list(3), process: None, raft: None };
        let pods = (0..PODS).map(pod).collect();
        let state = State {
            pods,
            random,
            cluster: None,
            recovered: None,
            volumes: BTreeMap::new(),
            removed: BTreeSet::new(),
        };
        Self { context: context.clone(), trace, network, state: Arc::new(Mutex::new(state)) }
    }

    pub(super) fn note(&self, text: &str) {
        self.context.note(text);
    }

    fn fail(&self, rule: &str, text: String) {
        self.context.invariants.fail(Failure::new(rule, text));
    }

    /// The member that runs on a pod.
    pub(super) fn raft(&self, pod: usize) -> Option<Raft> {
        self.state.lock().pods[pod].raft.clone()
    }

    /// Whether the volume of a pod has the files of a member of the first cluster in place.
    pub(super) fn has_first_cluster(&self, pod: usize) -> bool {
        let state = self.state.lock();
        let identity = raft::identity::load(&state.pods[pod].volume.disk, DATA_DIR.as_ref());
        identity.ok().flatten().and_then(|identity| Some(identity.cluster?.cluster)) == state.cluster
    }

    /// What `raftkv recover --apply` does on a stopped pod that reaches nobody.
    pub(super) fn recover(&self, pod: usize, seed: u64) -> Result<(), RecoveryError> {
        self.note(&format!("p{pod} is recovered"));
        let (kv, disk) = (self.setup(pod, seed).kv, self.state.lock().pods[pod].volume.disk.clone());
        let recovery = Recovery::prepare(&[DataDir::new(Arc::new(disk), DATA_DIR.into(), kv)], &mut |_| {})?;
        let cluster = recovery.apply(seed, &mut |_| {})?;
        let mut state = self.state.lock();
        (state.recovered, state.pods[pod].volume.store) = (Some(cluster), MemoryDisk::default());
        Ok(())
    }

    pub(super) fn set_list(&self, pod: usize, count: usize) {
        self.state.lock().pods[pod].list = list(count);
    }

    /// Stops a pod and gives it another volume, by default an empty one. Returns the one that it had.
    pub(super) fn swap_volume(&self, pod: usize, volume: Option<Volume>) -> Volume {
        self.stop(pod);
        self.note(&format!(
            "p{pod} gets {} volume",
            if volume.is_some() { "an earlier" } else { "an empty" }
        ));
        let state = &mut *self.state.lock();
        let volume = volume.unwrap_or_else(|| empty_volume(&mut state.random));
        std::mem::replace(&mut state.pods[pod].volume, volume)
    }

    /// Cuts the power of a pod, if it runs.
    pub(super) fn stop(&self, pod: usize) {
        let mut state = self.state.lock();
        state.note_removals();
        let (seed, is_silent) = (state.random.next_u64(), state.random.chance(300));
        let Pod { volume, process, raft, .. } = &mut state.pods[pod];
        let Some(process) = process.take() else { return };
        let (image, raft) = (volume.disk.power_loss_image(seed), raft.take());
        volume.disk.power_off();
        volume.store.cut_power();
        volume.disk = image;
        drop((state, raft));
        self.note(&format!("p{pod} loses power"));
        Handle::current().kill(process.id());
        self.network.crash(pod, is_silent);
    }

    pub(super) fn start(&self, pod: usize) {
        let mut state = self.state.lock();
        if state.pods[pod].process.is_some() {
            return;
        }
        self.note(&format!("p{pod} starts"));
        self.network.boot(pod);
        let process = Handle::current().create_node().name(name(pod)).build();
        let (pods, seed, disk) = (self.clone(), state.random.next_u64(), state.pods[pod].volume.disk.clone());
        process.spawn(async move {
            if let Err(error) = pods.serve(pod, seed, &disk).await
                && !disk.is_off()
            {
                pods.fail("no node stops unexpectedly", format!("p{pod}: {error}"));
            }
        });
        state.pods[pod].process = Some(process);
    }

    /// Restarts the pods whose disks have lost power between two calls.
    pub(super) fn watch(&self) {
        self.state.lock().note_removals();
        for pod in 0..PODS {
            if self.state.lock().pods[pod].volume.disk.is_off() {
                self.stop(pod);
                self.start(pod);
            }
        }
    }

    /// What `raftkv serve --self-healing` does.
    async fn serve(&self, pod: usize, seed: u64, disk: &SimDisk) -> Result<(), String> {
        let state = Arc::clone(&self.state);
        let list = Arc::new(move || Ok(state.lock().pods[pod].list.clone()));
        let healing =
            Healing::new(name(pod), list, &self.setup(pod, seed), self.environment(pod, seed, disk));
        loop {
            let node = healing.start(&self.setup(pod, seed)).await.map_err(|error| error.to_string())?;
            self.started(pod, node.raft());
            let reason = healing.run(&node).await;
            if *reason != StopReason::Removed {
                return Err(reason.to_string());
            }
            if self.state.lock().recovered.is_some() {
                self.state.lock().pods[pod].raft = None;
                if let Err(conflict) = healing.set_aside(node).await {
                    self.note(&format!("p{pod} exits: {conflict}"));
                    return Ok(());
                }
                if !self.has_first_cluster(pod) {
                    self.state.lock().pods[pod].volume.store = MemoryDisk::default();
                }
                continue;
            }
            self.was_removed(pod, node.raft().id());
            if !healing.set_aside(node).await.map_err(|error| error.to_string())? {
                return Ok(());
            }
        }
    }

    fn started(&self, pod: usize, raft: &Raft) {
        let (state, id) = (&mut *self.state.lock(), raft.id());
        self.note(&format!("p{pod} runs as member {}", id.0));
        state.cluster = state.cluster.or(raft.cluster());
        let volume = state.pods[pod].volume.number;
        if ![state.cluster, state.recovered].contains(&raft.cluster()) {
            self.fail("no cluster forms beside another", format!("p{pod} is in a second cluster"));
        } else if *state.volumes.entry((raft.cluster(), id)).or_insert(volume) != volume {
            self.fail("an empty disk is a new identity", format!("p{pod} runs as {id} with another disk"));
        }
        state.pods[pod].raft = Some(raft.clone());
    }

    fn was_removed(&self, pod: usize, id: NodeId) {
        let state = &mut *self.state.lock();
        self.note(&format!("p{pod} believes that member {} was removed", id.0));
        state.note_removals();
        if !state.removed.contains(&id) {
            self.fail("only a removed member gives up its data", format!("p{pod} is still member {id}"));
        }
        let Pod { volume, raft, .. } = &mut state.pods[pod];
        // The store is not on the simulated disk, so it does not move with the files.
        (*raft, volume.store) = (None, MemoryDisk::default());
        if state.random.chance(500) {
            volume.disk.set_crash_after(state.random.below(25));
        }
    }

    fn environment(&self, pod: usize, seed: u64, disk: &SimDisk) -> Environment {
        let RunContext { time, scenario, .. } = &self.context;
        let (delays, slowness) = (scenario.job_delays.clone(), Arc::new(AtomicU32::new(1)));
        let blocking =
            SimBlocking::new(time.clone(), self.trace.clone(), 0, seed, delays, slowness, Arc::new(|_| {}));
        Environment {
            clock: Arc::new(SimClock::new(time.clone(), 0, 0)),
            net: Arc::new(self.network.of_host(pod)),
            disk: Arc::new(disk.clone()),
            blocking: Arc::new(blocking),
        }
    }

    fn setup(&self, pod: usize, seed: u64) -> NodeSetup {
        let (id, peer, client) = (NodeId(1), format!("p{pod}:peer"), format!("p{pod}:client"));
        let context = Contact { client: client.clone(), name: name(pod) }.to_context();
        let members = [(id, Member { context, ..Member::at(&peer) })].into();
        let mut raft =
            NodeOptions::new(core_config(id, derive(seed, "node")), DATA_DIR.into(), peer, members);
        raft.tick = Duration::from_millis(40);
        raft.wal = WalOptions { segment_bytes: 4 << 10, recycled_max: 1 };
        raft.space =
            SpaceOptions { low_bytes: 64 << 10, critical_bytes: 32 << 10, ballast_bytes: 0, check_ticks: 50 };
        (raft.peer.connect_timeout, raft.peer.backoff_max) = (Duration::from_millis(500), raft.tick * 5);
        raft.peer.read_idle_max = Duration::from_secs(3);
        // New members soon need a snapshot.
        (raft.checkpoint_bytes, raft.snapshot_entries, raft.snapshot_log_bytes) = (
            draw("the pods' checkpoint_bytes", 2 << 10, &[512]),
            draw("the pods' snapshot_entries", 50, &[5, 500]),
            0,
        );
        (raft.retain_log_bytes, raft.keep_log_bytes, raft.keep_log_ticks) = (1 << 10, 0, 0);
        let state = self.state.lock();
        let Volume { disk, store, .. } = &state.pods[pod].volume;
        let disk = disk.clone();
        store.powered_like(move || disk.is_off());
        let kv = KvOptions::new(raft.data_dir.join("store"), StoreKind::Memory(store.clone()));
        NodeSetup { raft, kv, server: ServerOptions::new(id, client, BTreeMap::new()) }
    }
}

fn core_config(id: NodeId, seed: u64) -> Config {
    Config {
        id,
        election_timeout_ticks: 10,
        heartbeat_ticks: 2,
        append_bytes_max: draw("the pods' append_bytes_max", 8 << 10, &[256]),
        inflight_messages_max: draw("the pods' inflight_messages_max", 8, &[1]),
        inflight_bytes_max: 64 << 10,
        log_bytes_max: 1 << 20,
        uncommitted_bytes_max: u64::MAX,
        unapplied_bytes_max: u64::MAX,
        failover_ticks: draw("the pods' failover_ticks", 2, &[0, 5]),
        reads_pending_max: 64,
        seed,
    }
}

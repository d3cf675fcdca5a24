//! Machines that run self-healing nodes, as the pods of a StatefulSet: each has a name and a volume, and no id. A process that exits is
//! started again.

use std::collections::BTreeMap;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use madsim::runtime::{Handle, NodeHandle};
use parking_lot::Mutex;
use raft::clock::timeout;
use raft::core::{Index, NodeId};

use raft::datadir::HaltMarker;
use raft::disk::remove::{self, Replacement};
use raft::disk::{Disk, OpenMode};
use raft::identity::{self, Identity};
use raft::lineage;
use raft::node::{Environment, RaftHandle};
use raft::supervisor::decide::{Bootstrap, List};

use super::certificates::WrongCertificate;
use super::ledger::{Keys, Ledger, Receipt};
use super::small_node::{self, DATA_DIR};
use crate::cluster::probes;
use crate::context::RunContext;
use crate::env::clock::SimClock;
use crate::env::disk::SimDisk;
use crate::env::network::Network;
use crate::explain::trace::{Print, Trace};
use crate::random::Random;
use crate::report::Failure;
use crate::scenario::NetworkScenario;
use crate::simulation::SECOND;

/// The program on the pods.
pub trait Service: Clone + Send + Sync + 'static {
    /// That of its state machine.
    type Response: Send + 'static;
    /// What a volume has beside the simulated disk.
    type Store: Default + Send;
    /// Reads the state of a running member.
    type Reader: Clone + Send;
    /// What a process leaves with its pod until it ends.
    type Attachment: Send;

    /// Whether it is started with the flags of `raftkv serve`.
    const HAS_FLAGS: bool = false;

    /// The store loses what is not durable.
    fn cut_power(_: &Self::Store) {}

    /// The last entry in a member's state, and the keys of the writes in it.
    fn read(&self, reader: &Self::Reader) -> (Index, Keys);

    /// Whether the process on a pod answers a client's linearizable read now. Only a program whose clients do not wait for
    /// [`Pods::started`] needs to try.
    fn answers_read(_: &Pods<Self>, _pod: usize) -> impl Future<Output = bool> + Send {
        std::future::ready(false)
    }

    /// The process on a pod, with a client that writes through its member. Returns when it ends by itself, with its message if it fails.
    fn serve(
        pods: &Pods<Self>,
        pod: usize,
        seed: u64,
        disk: &SimDisk,
    ) -> impl Future<Output = Result<(), String>> + Send;

    /// Recovers from the volumes of stopped pods, and asks nobody. `prepared` is called before any file changes.
    fn recover(pods: &Pods<Self>, from: &[usize], seed: u64, prepared: impl FnOnce()) -> Result<(), String>;
}

pub(super) const PODS: usize = 5;

/// The name of the folder for the files of a removed member, until all of them are in it.
const INTERRUPTED_MOVE: &str = "removed.new";

/// The time until a process that has exited is started again.
const RESTART_NS: u64 = 2 * SECOND;

pub fn name(pod: usize) -> String {
    format!("p{pod}")
}

/// The list of the first `count` pods.
pub(super) fn list(count: usize) -> List {
    (0..count).map(|pod| (name(pod), format!("p{pod}:peer"))).collect()
}

pub(super) fn list_of_only(pod: usize) -> List {
    list(pod + 1).into_iter().skip(pod).collect()
}

/// A disk, and the store that belongs to it.
pub struct Volume<S: Service> {
    /// Tells it from all others but its copies.
    number: u64,
    pub disk: SimDisk,
    pub store: S::Store,
    /// The member that has run on it last.
    member: Option<Identity>,
    /// The keys that this member has applied.
    keys: Keys,
}

impl<S: Service> Volume<S> {
    fn empty(random: &mut Random) -> Self {
        let number = random.next_u64();
        Self {
            number,
            disk: SimDisk::new(number),
            store: S::Store::default(),
            member: None,
            keys: Keys::new(),
        }
    }

    fn lose_power(&mut self, seed: u64) {
        let image = self.disk.power_loss_image(seed);
        self.disk.power_off();
        S::cut_power(&self.store);
        self.disk = image;
    }

    /// The names in its data directory.
    fn names(&self) -> Vec<String> {
        self.disk.process_crash_image().list(DATA_DIR.as_ref()).unwrap_or_default()
    }

    pub fn identity(&self) -> Option<Identity> {
        identity::load(&self.disk.process_crash_image(), DATA_DIR.as_ref()).ok().flatten()
    }
}

pub(super) type Raft<S> = RaftHandle<<S as Service>::Response>;

pub struct Pod<S: Service> {
    pub volume: Volume<S>,
    /// Its copy of the operator's list, which can be out of date.
    pub list: List,
    /// The pod whose name it has.
    pub name: usize,
    pub is_forced: bool,
    pub(super) has_wrong_certificate: bool,
    /// The cluster that `--recover` names.
    pub recovers: Option<u128>,
    /// The listed pods that its restore has not named.
    pub left_out: Vec<usize>,
    /// Whether its list is in a file, and not in etcd's flag.
    pub has_list_file: bool,
    /// Whether the operator restores the backup before its next start.
    pub restores_first: bool,
    /// Which cluster it may form, and to which one it is pinned.
    pub founding: (Bootstrap, Option<u128>),
    /// Without self-healing, [`Bootstrap::Never`] stands for `--initial-cluster-state existing`.
    pub heals: bool,
    pub attachment: Option<S::Attachment>,
    pub is_ready: bool,
    process: Option<NodeHandle>,
    /// Set while the process runs a member.
    member: Option<(Raft<S>, S::Reader)>,
    /// The leader that the timeline has named last.
    leader: Option<NodeId>,
    restart_ns: Option<u64>,
    last_exit: Option<String>,
}

pub(super) struct State<S: Service> {
    service: S,
    pods: Vec<Pod<S>>,
    random: Random,
    ledger: Ledger,
    /// The file that `--restore` names.
    pub(super) backup: Vec<u8>,
    /// The clusters that have been formed, and how many may be.
    formed: (Vec<u128>, usize),
    /// The volume with which each id of a cluster has run.
    volumes: BTreeMap<(Option<u128>, NodeId), u64>,
    /// Parts of the messages with which a process may exit.
    allowed_exits: Vec<&'static str>,
    has_clients: bool,
    is_apart: bool,
}

impl<S: Service> State<S> {
    /// Whether a pod has a true reason to end without an error: it is not listed, or was replaced and does not heal.
    fn may_leave(&self, pod: usize) -> bool {
        let Pod { list, heals, name: own, volume, .. } = &self.pods[pod];
        if *heals {
            return !list.contains_key(&name(*own));
        }
        let Some(Identity { member, cluster: Some(record), .. }) = volume.identity() else { return false };
        self.ledger.is_replaced(record.cluster, member)
    }

    /// Records what the member on a pod knows, or that it has given up its files.
    fn take_stock(&mut self, pod: usize) {
        let Pod { volume, member, .. } = &mut self.pods[pod];
        let now = volume.identity();
        let cluster = |identity: &Identity| identity.cluster.as_ref().map(|record| record.cluster);
        let is_gone =
            |former: &mut Identity| now.as_ref().is_none_or(|now| now.incarnation != former.incarnation);
        if let Some(former) = volume.member.take_if(is_gone) {
            let is_recovered = now.iter().flat_map(|it| &it.cluster).any(|record| {
                record
                    .members
                    .values()
                    .all(|founder| Some(founder.incarnation) == now.as_ref().map(|it| it.incarnation))
            });
            if !is_recovered {
                self.ledger.set_aside(
                    cluster(&former).unwrap_or_default(),
                    former.member,
                    std::mem::take(&mut volume.keys),
                );
            }
        }
        if let Some((raft, reader)) = member {
            let cluster = raft.cluster().unwrap_or_default();
            volume.member = now;
            volume.keys.extend(self.service.read(reader).1);
            self.ledger.applied(cluster, &volume.keys);
            self.ledger.removed(cluster, &raft.membership().borrow().configuration.removed);
        }
    }
}

/// All pods, on a network of their own. Clones share their state.
#[derive(Clone)]
pub struct Pods<S: Service> {
    pub context: RunContext,
    pub service: S,
    /// Takes the events of the network and the workers. The run's trace has only notes, because its node numbers are taken.
    pub(super) trace: Trace,
    pub(super) network: Network,
    pub(super) state: Arc<Mutex<State<S>>>,
}

impl<S: Service> Pods<S> {
    pub(super) fn new(context: &RunContext, service: S) -> Self {
        let (trace, mut random) = (Trace::new(Print::Nothing), Random::stream(context.seed, "pods"));
        // The rules need to know who is silent, so only faults may silence a member.
        let links = NetworkScenario { loss_per_mille: 0, bandwidth: 0, ..context.scenario.network.clone() };
        let hosts = (0..PODS).map(name).collect();
        let network = Network::new(context.time.clone(), trace.clone(), random.next_u64(), links, hosts);
        let pod = |name| Pod {
            volume: Volume::empty(&mut random),
            list: list(3),
            name,
            is_forced: false,
            has_wrong_certificate: false,
            recovers: None,
            left_out: Vec::new(),
            has_list_file: true,
            restores_first: false,
            founding: (Bootstrap::WithAll, None),
            heals: true,
            attachment: None,
            is_ready: false,
            process: None,
            member: None,
            leader: None,
            restart_ns: None,
            last_exit: None,
        };
        let state = State {
            service: service.clone(),
            pods: (0..PODS).map(pod).collect(),
            random,
            ledger: Ledger::default(),
            backup: Vec::new(),
            formed: (Vec::new(), 1),
            volumes: BTreeMap::new(),
            allowed_exits: Vec::new(),
            has_clients: true,
            is_apart: false,
        };
        Self { context: context.clone(), service, trace, network, state: Arc::new(Mutex::new(state)) }
    }

    pub fn note(&self, text: &str) {
        self.context.note(text);
    }

    pub fn fail(&self, rule: &str, text: String) {
        self.context.invariants.fail(Failure::new(rule, text));
    }

    pub fn clock(&self) -> SimClock {
        SimClock::new(self.context.time.clone(), 0, 0)
    }

    pub(super) fn ledger<T>(&self, with: impl FnOnce(&mut Ledger) -> T) -> T {
        with(&mut self.state.lock().ledger)
    }

    /// The operator has changed something, so members need time to notice each other.
    pub(super) fn disturb(&self) {
        self.ledger(|ledger| ledger.disturb(self.context.time.now_ns()));
    }

    pub fn acknowledge(&self, pod: usize, cluster: u128, key: u32, sent_ns: u64) {
        self.context.count("acknowledged_writes");
        let state = &mut *self.state.lock();
        let receipt = Receipt { pod, cluster, sent_ns };
        if let Err(failure) = state.ledger.acknowledge(key, receipt, !state.is_apart) {
            self.context.invariants.fail(failure);
        }
    }

    pub fn has_clients(&self) -> bool {
        self.state.lock().has_clients
    }

    pub(super) fn set_clients(&self, has_clients: bool) {
        self.state.lock().has_clients = has_clients;
    }

    /// While the operator keeps a pod apart, it may form a cluster and take writes.
    pub(super) fn set_apart(&self, is_apart: bool) {
        let mut state = self.state.lock();
        state.is_apart = is_apart;
        state.formed.1 += usize::from(is_apart);
    }

    pub(super) fn allow_another_cluster(&self) {
        self.state.lock().formed.1 += 1;
    }

    /// Lets processes exit with a message that has this text.
    pub(super) fn allow_exit(&self, text: &'static str) {
        self.allow_exits(&[text]);
    }

    /// The same for one of several texts.
    pub(super) fn allow_exits(&self, texts: &[&'static str]) {
        self.state.lock().allowed_exits = texts.to_vec();
    }

    /// Whether a process may end with this error now.
    pub(crate) fn expects_exit(&self, error: &str) -> bool {
        self.state.lock().allowed_exits.iter().any(|allowed| error.contains(allowed))
    }

    pub(super) fn expect_no_exit(&self) {
        self.state.lock().allowed_exits.clear();
    }

    pub(super) fn last_exit(&self, pod: usize) -> Option<String> {
        self.state.lock().pods[pod].last_exit.clone()
    }

    /// The member that runs on a pod.
    pub(super) fn raft(&self, pod: usize) -> Option<Raft<S>> {
        self.state.lock().pods[pod].member.as_ref().map(|(raft, _)| raft.clone())
    }

    /// Changes the flags or the list of a pod.
    pub fn configure<T>(&self, pod: usize, change: impl FnOnce(&mut Pod<S>) -> T) -> T {
        change(&mut self.state.lock().pods[pod])
    }

    pub(super) fn set_list(&self, pod: usize, list: List) {
        self.context.log("list", || format!("p{pod} now lists {:?}", Vec::from_iter(list.keys())));
        self.disturb();
        self.configure(pod, |pod| pod.list = list);
    }

    /// The cluster whose files are in place on a pod.
    pub(super) fn cluster(&self, pod: usize) -> Option<u128> {
        Some(self.state.lock().pods[pod].volume.identity()?.cluster?.cluster)
    }

    pub(super) fn halt_marker(&self, pod: usize) -> Option<HaltMarker> {
        let volume = &self.state.lock().pods[pod].volume;
        HaltMarker::load(
            &volume.disk.process_crash_image(),
            DATA_DIR.as_ref(),
            volume.identity()?.incarnation,
        )
        .ok()?
    }

    /// The keys that the member on a pod had applied at the last [stock](Self::take_stock).
    pub(super) fn keys(&self, pod: usize) -> Keys {
        self.state.lock().pods[pod].volume.keys.clone()
    }

    /// The keys of a linearizable read.
    pub(super) async fn confirmed_keys(&self, pod: usize) -> Option<Keys> {
        let (raft, reader) = self.state.lock().pods[pod].member.clone()?;
        let index = timeout(&self.clock(), Duration::from_secs(2), raft.read_index()).await.ok()?.ok()?;
        let (applied, keys) = self.service.read(&reader);
        (applied >= index).then_some(keys)
    }

    pub(super) fn take_stock(&self) {
        (0..PODS).for_each(|pod| self.state.lock().take_stock(pod));
    }

    /// Recovers from the volumes of stopped pods. It reaches nobody. The power may fail after some disk calls.
    pub(super) fn recover(&self, pods: &[usize], seed: u64, calls: Option<u64>) -> Result<(), String> {
        self.note(&format!(
            "the operator recovers from {:?}",
            pods.iter().map(|pod| name(*pod)).collect::<Vec<_>>()
        ));
        self.context.count("recoveries");
        let mut is_armed = false;
        let applied = S::recover(self, pods, seed, || {
            is_armed = calls.is_some();
            calls
                .into_iter()
                .for_each(|calls| self.configure(pods[0], |it| it.volume.disk.set_crash_after(calls)));
        });
        if is_armed {
            self.state.lock().pods[pods[0]].volume.lose_power(seed);
        }
        applied
    }

    /// Stops a pod and gives it another volume, by default an empty one. Returns the one that it had.
    pub(super) fn swap_volume(&self, pod: usize, volume: Option<Volume<S>>) -> Volume<S> {
        self.stop(pod);
        self.note(&format!("p{pod} gets {} volume", if volume.is_some() { "a used" } else { "an empty" }));
        let state = &mut *self.state.lock();
        if volume.is_some() || state.pods[pod].volume.member.is_some() {
            self.context.count("replaced_volumes");
        }
        let volume = volume.unwrap_or_else(|| Volume::empty(&mut state.random));
        std::mem::replace(&mut state.pods[pod].volume, volume)
    }

    /// Stops a pod and copies its disk. The member must rebuild the store of the copy.
    pub(super) fn copy_volume(&self, pod: usize) -> Volume<S> {
        self.stop(pod);
        let Volume { number, disk, member, keys, .. } = &self.state.lock().pods[pod].volume;
        let (member, keys) = (member.clone(), keys.clone());
        Volume { number: *number, disk: disk.durable_image(), store: S::Store::default(), member, keys }
    }

    /// Cuts the power of a pod, if it runs.
    pub(super) fn stop(&self, pod: usize) {
        if self.configure(pod, |it| it.process.is_some()) {
            self.context.count("crashes");
        }
        self.tear_down(pod);
    }

    /// The same at the end of the steps, where it is no fault.
    pub(super) fn tear_down(&self, pod: usize) {
        self.disturb();
        self.halt(pod, true);
    }

    fn halt(&self, pod: usize, loses_power: bool) {
        let mut state = self.state.lock();
        (0..PODS).for_each(|pod| state.take_stock(pod));
        let (seed, is_silent) = (state.random.next_u64(), state.random.chance(300));
        let Pod { volume, process, member, attachment, is_ready, restart_ns, .. } = &mut state.pods[pod];
        (*is_ready, *restart_ns) = (false, None);
        let Some(process) = process.take() else { return };
        let handles = (member.take(), attachment.take());
        volume.lose_power(seed);
        drop((state, handles));
        if loses_power {
            self.note(&format!("p{pod} loses power"));
        }
        Handle::current().kill(process.id());
        self.network.crash(pod, is_silent && loses_power);
    }

    pub(super) fn start(&self, pod: usize) {
        self.disturb();
        self.boot(pod);
    }

    fn boot(&self, pod: usize) {
        let mut state = self.state.lock();
        if state.pods[pod].process.is_some() {
            return;
        }
        self.note(&format!(
            "p{pod} starts{}{}{}",
            if state.pods[pod].heals { "" } else { " without self-healing" },
            if state.pods[pod].is_forced { " with --force-new-cluster" } else { "" },
            match state.pods[pod].founding.0 {
                Bootstrap::Never => ", and must not bootstrap",
                Bootstrap::Restore => ", and is set to restore",
                _ => "",
            }
        ));
        self.network.boot(pod);
        let process = probes::other_process(&self.context, pod, name(pod));
        let (pods, seed, disk) = (self.clone(), state.random.next_u64(), state.pods[pod].volume.disk.clone());
        process.spawn(async move {
            let exit = Box::pin(S::serve(&pods, pod, seed, &disk)).await.err();
            if !disk.is_off() {
                pods.exited(pod, exit);
            }
        });
        (state.pods[pod].process, state.pods[pod].restart_ns) = (Some(process), None);
    }

    fn exited(&self, pod: usize, error: Option<String>) {
        self.take_stock();
        let state = &mut *self.state.lock();
        let may_leave = error.is_none() && state.may_leave(pod);
        let text = error.unwrap_or_else(|| "it takes itself for removed, or for not listed".to_owned());
        self.note(&format!("p{pod} exits: {text}"));
        if !state.allowed_exits.iter().any(|allowed| text.contains(allowed)) && !may_leave {
            let names = state.pods[pod].volume.names().join(", ");
            self.fail(
                "no node stops unexpectedly",
                format!("p{pod}: {text}\n  its data directory has {names}"),
            );
        }
        self.context.count("exits");
        self.expect_no_interrupted_move(pod, &state.pods[pod]);
        state.pods[pod].last_exit = Some(text);
        state.pods[pod].restart_ns = Some(self.context.time.now_ns() + RESTART_NS);
    }

    /// A self-healing start first finishes a move of old files. Whatever it says about half of them is no true reason.
    fn expect_no_interrupted_move(&self, pod: usize, Pod { volume, heals, is_forced, .. }: &Pod<S>) {
        let names = volume.names();
        if *heals && !is_forced && names.iter().any(|name| name == INTERRUPTED_MOVE) {
            let text = format!(
                "p{pod} has gone on beside old files that are only partly moved: {}",
                names.join(", ")
            );
            self.fail("a start finishes moving old files aside", text);
        }
    }

    /// Restarts the pods that have exited, or whose disks have lost power between two calls. Notes new leaders.
    pub(super) fn watch(&self) {
        for pod in 0..PODS {
            let (is_off, restart_ns, runs) =
                self.configure(pod, |it| (it.volume.disk.is_off(), it.restart_ns, it.process.is_some()));
            if is_off && runs {
                self.context.count("crashes");
            }
            if is_off || (restart_ns.is_some() && runs) {
                self.halt(pod, is_off);
                self.configure(pod, |it| it.restart_ns = restart_ns);
            }
            if is_off || restart_ns.is_some_and(|at_ns| at_ns <= self.context.time.now_ns()) {
                self.boot(pod);
            }
            let Some(raft) = self.raft(pod) else { continue };
            let (leadership, membership) = (*raft.leadership().borrow(), raft.membership().borrow().clone());
            self.ledger(|it| {
                it.removed(raft.cluster().unwrap_or_default(), &membership.configuration.removed)
            });
            let former = self.configure(pod, |it| std::mem::replace(&mut it.leader, leadership.leader));
            if former != leadership.leader && leadership.leader == Some(raft.id()) {
                self.note(&format!("p{pod} leads in term {}", leadership.term));
                self.context.count("elections");
            }
        }
    }

    pub fn started(&self, pod: usize, raft: &RaftHandle<S::Response>, reader: S::Reader) {
        let state = &mut *self.state.lock();
        let (id, cluster) = (raft.id(), raft.cluster().unwrap_or_default());
        self.note(&format!("p{pod} runs as member {} of cluster {}", id.0, identity::ClusterId(cluster)));
        let (formed, allowed) = &mut state.formed;
        if !formed.iter().any(|first| *first == cluster || lineage::supersedes(cluster, *first)) {
            formed.push(cluster);
        }
        let volume = state.pods[pod].volume.number;
        if formed.len() > *allowed {
            self.fail("no cluster forms beside another", format!("p{pod} is in a second cluster"));
        } else if *state.volumes.entry((raft.cluster(), id)).or_insert(volume) != volume {
            self.fail("an empty disk is a new identity", format!("p{pod} runs as {id} with another disk"));
        }
        self.expect_no_interrupted_move(pod, &state.pods[pod]);
        state.pods[pod].member = Some((raft.clone(), reader));
        state.pods[pod].last_exit = None;
        state.take_stock(pod);
    }

    /// The number of a new write.
    pub fn next_key(&self) -> u32 {
        self.ledger(Ledger::next_key)
    }

    /// Writes the backup that a pod may restore.
    pub fn copy_backup(&self, disk: &dyn Disk, path: &Path) -> std::io::Result<()> {
        let file = self.state.lock().backup.clone();
        remove::file(disk, path, Replacement::NoData)?;
        disk.open(path, OpenMode::CreateNew)?.write_at(&file, 0)
    }

    pub fn environment(&self, pod: usize, seed: u64, disk: &SimDisk) -> Environment {
        let mut environment =
            small_node::environment(&self.context, (&self.network, &self.trace), pod, seed, disk);
        if self.configure(pod, |it| it.has_wrong_certificate) {
            environment.net = Arc::new(WrongCertificate(environment.net));
        }
        environment
    }

    /// Within its next few disk calls.
    pub fn may_lose_power(&self, pod: usize) {
        let mut state = self.state.lock();
        let calls = state.random.below(25);
        if state.random.chance(500) {
            state.pods[pod].volume.disk.set_crash_after(calls);
        }
    }

    /// The power may fail while a removed member moves its files.
    pub fn ended(&self, pod: usize, is_removed: bool) {
        if is_removed {
            self.may_lose_power(pod);
        }
        let mut state = self.state.lock();
        state.take_stock(pod);
        state.pods[pod].is_ready = false;
        let member = state.pods[pod].member.take();
        drop((state, member));
    }
}

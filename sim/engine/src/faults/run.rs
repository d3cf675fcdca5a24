//! Carries out the faults of a plan on time, and ends those that have a duration.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use parking_lot::Mutex;
use raft::core::NodeId;

use super::requests::Requests;
use crate::app::Workload;
use crate::check::conservation::Conservation;
use crate::cluster::{Cluster, Unsynced, host};
use crate::env::fault_log::Condition;
use crate::explain::trace::{Event, Source};
use crate::plan::{Cut, DamagedFile, Fault, Lost, ScheduledFault, Target};

/// Carries out faults.
#[derive(Clone)]
pub struct Nemesis {
    pub(super) cluster: Cluster,
    pub(super) workload: Arc<dyn Workload>,
    pub(super) requests: Arc<Requests>,
    pub(crate) conservation: Arc<Mutex<Conservation>>,
    over: Arc<AtomicBool>,
    done: Arc<AtomicU32>,
}

/// The action that ends a fault.
struct Undo {
    after_ns: u64,
    action: Box<dyn FnOnce(&Cluster) + Send>,
}

impl Undo {
    fn after(after_ns: u64, action: impl FnOnce(&Cluster) + Send + 'static) -> Option<Self> {
        Some(Self { after_ns, action: Box::new(action) })
    }
}

impl Nemesis {
    pub fn new(cluster: Cluster, workload: Arc<dyn Workload>) -> Self {
        Self {
            cluster,
            workload,
            requests: Arc::default(),
            conservation: Arc::default(),
            over: Arc::default(),
            done: Arc::default(),
        }
    }

    /// How many faults were carried out.
    pub fn done(&self) -> u32 {
        self.done.load(Ordering::Relaxed)
    }

    /// The number of completed membership changes and leadership transfers.
    pub fn requests_done(&self) -> (u32, u32) {
        let counts = self.requests.counts();
        (counts.changes, counts.transfers)
    }

    /// Whether a request may still change the membership.
    pub fn leaves_requests_open(&self) -> bool {
        let counts = self.requests.counts();
        counts.open + counts.unknown > 0
    }

    pub(super) fn is_over(&self) -> bool {
        self.over.load(Ordering::Relaxed)
    }

    /// Stops all faults: no new one starts, and none ends by itself. The caller must heal everything.
    pub fn stop(&self) {
        self.over.store(true, Ordering::Relaxed);
        self.cluster.context().ambushes.clear();
    }

    /// Carries out `faults`. Their times are relative to now.
    pub fn start(&self, faults: Vec<ScheduledFault>) {
        let nemesis = self.clone();
        let begin_ns = nemesis.cluster.context().time.now_ns();
        tokio::spawn(async move {
            let time = nemesis.cluster.context().time.clone();
            for scheduled in faults {
                time.sleep_until(begin_ns + scheduled.at_ns).await;
                if nemesis.is_over() {
                    return;
                }
                nemesis.begin(scheduled.number, scheduled.fault);
            }
        });
    }

    pub(super) fn record(&self, stage: &'static str, number: u32, fault: &Fault, node: u8) {
        self.cluster.context().record(Source::Simulation, &Event::Fault { stage, number, fault, node });
    }

    pub(super) fn begin(&self, number: u32, fault: Fault) {
        if let Fault::AtStep { blow, for_ns } = fault {
            tokio::spawn(self.clone().ambush(number, blow, for_ns));
            return;
        }
        if let Fault::AfterStep { step, then } = fault {
            tokio::spawn(self.clone().after_step(number, step, *then));
            return;
        }
        let Some(node) = self.target(&fault) else {
            self.record("skipped", number, &fault, 0);
            return;
        };
        // A node without its log or snapshots needs the others. One without its store has both.
        let loses_data = match fault {
            Fault::Wipe { .. } => true,
            Fault::Damage { file, .. } => file != DamagedFile::Store,
            _ => false,
        };
        if loses_data && !self.may_lose_data(node) {
            self.record("skipped", number, &fault, node);
            return;
        }
        self.record("begin", number, &fault, node);
        self.done.fetch_add(1, Ordering::Relaxed);
        if matches!(
            fault,
            Fault::Change { .. } | Fault::Replace { .. } | Fault::Transfer { .. } | Fault::Lease { .. }
        ) {
            return self.administer(number, fault);
        }
        if let Fault::Decay { nodes, part, harm } = &fault {
            return self.decay(number, nodes, *part, *harm);
        }
        let Some(undo) = self.carry_out(node, &fault) else { return };
        let nemesis = self.clone();
        tokio::spawn(async move {
            nemesis.cluster.context().time.sleep(undo.after_ns).await;
            if !nemesis.is_over() {
                nemesis.record("end", number, &fault, node);
                (undo.action)(&nemesis.cluster);
            }
        });
    }

    /// The node that the fault hits, or any node if the fault does not name one. `None` if that node does not exist.
    fn target(&self, fault: &Fault) -> Option<u8> {
        match fault.target() {
            Some(Target::Leader) => self.cluster.leader(),
            Some(Target::Node(node)) => Some(node),
            None => Some(1),
        }
    }

    /// Carries out a fault, and returns how to end it if it has a duration.
    fn carry_out(&self, node: u8, fault: &Fault) -> Option<Undo> {
        match fault {
            // These wait for an event in the node's core.
            Fault::CrashWhen { .. } | Fault::CutWhen { .. } => {
                self.cluster.watch().arm(node, fault.clone());
                None
            }
            Fault::CutLeaders { triggers, for_ns } => {
                self.cluster.begin_cutting_leaders(triggers.iter().copied().collect());
                Undo::after(*for_ns, |cluster| cluster.end_cutting_leaders())
            }
            Fault::Cut { .. } | Fault::Reset { .. } | Fault::SlowLinks { .. } | Fault::Loss { .. } => {
                self.network(node, fault)
            }
            Fault::ClockStep { .. } | Fault::ClockDrift { .. } | Fault::ClockFreeze { .. } => {
                self.clock(node, fault)
            }
            _ => self.process(node, fault),
        }
    }

    fn process(&self, node: u8, fault: &Fault) -> Option<Undo> {
        let cluster = &self.cluster;
        match *fault {
            Fault::Crash { down_ns, silent, keeps_unsynced, again_after_calls, .. } => {
                let unsynced = if keeps_unsynced { Unsynced::Kept } else { Unsynced::Lost };
                cluster.crash(node, silent, unsynced);
                Undo::after(down_ns, move |cluster| {
                    cluster.start(node);
                    if again_after_calls > 0 {
                        cluster.machine(node).crash_after_calls(again_after_calls, down_ns);
                    }
                })
            }
            Fault::CrashAtDiskCall { calls, down_ns, writes: true, .. } => {
                cluster.machine(node).crash_after_writes(calls, down_ns);
                None
            }
            Fault::CrashAtDiskCall { calls, down_ns, .. } => {
                cluster.machine(node).crash_after_calls(calls, down_ns);
                None
            }
            Fault::Shutdown { down_ns, .. } => {
                cluster.machine(node).shut_down();
                Undo::after(down_ns, move |cluster| {
                    // Kill the process if it has not stopped yet.
                    cluster.crash(node, false, Unsynced::Lost);
                    cluster.start(node);
                })
            }
            Fault::PowerCut { spares_leader, down_ns } => {
                let spared = cluster.leader().filter(|_| spares_leader);
                for id in cluster.machines().filter(|id| Some(*id) != spared) {
                    cluster.crash(id, true, Unsynced::Lost);
                    self.start_later(id, down_ns * u64::from(id));
                }
                None
            }
            Fault::Pause { for_ns, .. } => {
                let paused = cluster.machine(node).pause();
                Undo::after(for_ns, move |cluster| {
                    if paused {
                        cluster.machine(node).resume();
                    }
                })
            }
            _ => self.disk(node, fault),
        }
    }

    fn disk(&self, node: u8, fault: &Fault) -> Option<Undo> {
        let cluster = &self.cluster;
        match *fault {
            Fault::DiskFails { call, after_calls, down_ns, .. } => {
                cluster.machine(node).fail_disk(call, after_calls, down_ns);
                None
            }
            Fault::DiskFull { free_bytes, for_ns, .. } => {
                cluster.machine(node).fill_disk(Some(free_bytes));
                Undo::after(for_ns, move |cluster| cluster.machine(node).fill_disk(None))
            }
            Fault::Damage { file, down_ns, .. } => {
                cluster.crash(node, true, Unsynced::Lost);
                self.damage(node, file);
                Undo::after(down_ns, move |cluster| cluster.start(node))
            }
            Fault::CrashAtJob { worker, jobs, down_ns, .. } => {
                cluster.machine(node).crash_after_jobs(worker, jobs, down_ns);
                None
            }
            Fault::SlowSyncs { sync_ns, for_ns } => {
                cluster.slow_syncs(sync_ns);
                Undo::after(for_ns, |cluster| cluster.slow_syncs(0))
            }
            Fault::Wipe { .. } => {
                cluster.wipe(node);
                None
            }
            Fault::SlowDisk { factor, for_ns, .. } => {
                cluster.machine(node).slow_disk(factor);
                Undo::after(for_ns, move |cluster| cluster.machine(node).slow_disk(1))
            }
            _ => None,
        }
    }

    fn start_later(&self, node: u8, after_ns: u64) {
        let nemesis = self.clone();
        tokio::spawn(async move {
            nemesis.cluster.context().time.sleep(after_ns).await;
            if !nemesis.is_over() {
                nemesis.cluster.start(node);
            }
        });
    }

    fn network(&self, node: u8, fault: &Fault) -> Option<Undo> {
        let network = &self.cluster.context().network;
        match fault {
            Fault::Cut { cut, for_ns } => {
                let links = self.links(node, cut);
                links.iter().for_each(|&(from, to)| network.cut(from, to));
                Undo::after(*for_ns, move |cluster| {
                    links.iter().for_each(|&(from, to)| cluster.context().network.heal(from, to));
                })
            }
            Fault::Reset { peer, both, .. } => {
                network.reset(host(node), host(*peer), *both);
                None
            }
            Fault::SlowLinks { inbound, spares_clients, factor, for_ns, .. } => {
                let mut links = self.all_links_of(node);
                if *inbound {
                    links.retain(|(_, to)| *to == host(node));
                }
                if *spares_clients {
                    let machines = usize::from(self.cluster.context().scenario.machines());
                    links.retain(|(from, to)| from.max(to) < &machines);
                }
                links.iter().for_each(|&(from, to)| network.slow_down(from, to, *factor));
                Undo::after(*for_ns, move |cluster| {
                    links.iter().for_each(|&(from, to)| cluster.context().network.slow_down(from, to, 1));
                })
            }
            Fault::Loss { per_mille, for_ns, .. } => {
                let links = self.all_links_of(node);
                links.iter().for_each(|&(from, to)| network.lose(from, to, *per_mille));
                Undo::after(*for_ns, move |cluster| {
                    links.iter().for_each(|&(from, to)| cluster.context().network.lose(from, to, 0));
                })
            }
            _ => None,
        }
    }

    fn clock(&self, node: u8, fault: &Fault) -> Option<Undo> {
        let clock = self.cluster.machine(node).clock().clone();
        self.cluster.context().invariants.rules().lease_time.clock_changed();
        match *fault {
            Fault::ClockStep { by_ns, .. } => clock.step(by_ns),
            Fault::ClockDrift { ppm, .. } => clock.set_drift(ppm),
            Fault::ClockFreeze { for_ns, .. } => {
                self.cluster.context().network.faults().add(Condition::ClockFrozen(node), for_ns);
                clock.freeze();
                return Undo::after(for_ns, move |_| clock.thaw());
            }
            _ => {}
        }
        None
    }

    fn clients(&self) -> impl Iterator<Item = usize> + use<> {
        let nodes = usize::from(self.cluster.context().scenario.machines());
        nodes..nodes + usize::from(self.cluster.context().scenario.workload.clients)
    }

    fn all_links_of(&self, node: u8) -> BTreeSet<(usize, usize)> {
        let hosts = self.cluster.machines().map(host).chain(self.clients());
        both_ways([host(node)], hosts)
    }

    /// Splits the nodes: the leader with `with` others, and the rest.
    fn leader_side(&self, leader: u8, with: u8) -> (Vec<u8>, Vec<u8>) {
        let count = self.cluster.context().scenario.machines();
        let distance = |id: &u8| (*id + count - leader) % count;
        self.cluster.machines().partition(|id| distance(id) <= with)
    }

    /// The directed links that a cut interrupts.
    fn links(&self, node: u8, cut: &Cut) -> BTreeSet<(usize, usize)> {
        let nodes = || self.cluster.machines();
        let hosts = |nodes: &BTreeSet<u8>| nodes.iter().map(|id| host(*id)).collect::<Vec<_>>();
        match cut {
            Cut::Isolated(group) => {
                let rest = nodes().filter(|id| !group.contains(id)).map(host).chain(self.clients());
                both_ways(hosts(group), rest)
            }
            Cut::LeaderSide { with, lost } => {
                let (side, rest) = self.leader_side(node, *with);
                between(&side.into_iter().map(host).collect(), &rest.into_iter().map(host).collect(), *lost)
            }
            Cut::LeaderSideAndClients { with, lost } => {
                let (side, rest) = self.leader_side(node, *with);
                let (odd, even): (Vec<_>, Vec<_>) =
                    self.clients().enumerate().partition(|(at, _)| at.is_multiple_of(2));
                let of = |nodes: Vec<u8>, clients: Vec<(usize, usize)>| {
                    nodes.into_iter().map(host).chain(clients.into_iter().map(|(_, host)| host)).collect()
                };
                between(&of(side, odd), &of(rest, even), *lost)
            }
            Cut::LeaderAndLearners => {
                let view = self.cluster.view(node);
                let configuration = view.map(|view| view.raft().membership().configuration);
                let learns = |id: &u8| {
                    let id = NodeId(u64::from(*id));
                    configuration.as_ref().is_some_and(|configuration| configuration.learners.contains(&id))
                };
                let (side, rest): (Vec<u8>, Vec<u8>) = nodes().partition(|id| *id == node || learns(id));
                both_ways(side.into_iter().map(host), rest.into_iter().map(host))
            }
            Cut::OneWay { from, to } => {
                let to = hosts(to);
                hosts(from).into_iter().flat_map(|from| to.iter().map(move |to| (from, *to))).collect()
            }
            Cut::Between { left, right } => both_ways(hosts(left), hosts(right)),
            Cut::Clients(node) => both_ways([host(*node)], self.clients()),
        }
    }
}

/// The links between two groups that lose messages, as seen from `side`.
fn between(side: &BTreeSet<usize>, rest: &BTreeSet<usize>, lost: Lost) -> BTreeSet<(usize, usize)> {
    let mut links = both_ways(side.iter().copied(), rest.iter().copied());
    links.retain(|(from, _)| match lost {
        Lost::All => true,
        Lost::Sent => side.contains(from),
        Lost::Received => rest.contains(from),
    });
    links
}

/// All links between two groups, in both directions.
fn both_ways(
    left: impl IntoIterator<Item = usize>,
    right: impl IntoIterator<Item = usize>,
) -> BTreeSet<(usize, usize)> {
    let right: Vec<usize> = right.into_iter().collect();
    let mut links = BTreeSet::new();
    for a in left {
        for &b in right.iter().filter(|b| **b != a) {
            links.extend([(a, b), (b, a)]);
        }
    }
    links
}

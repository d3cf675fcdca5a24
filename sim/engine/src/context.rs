//! The state that all parts of a simulated run share.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use raft::core::NodeId;

use crate::check::invariants::Invariants;
use crate::cluster::releases::Releases;
use crate::env::ambushes::Ambushes;
use crate::env::fault_log::Condition;
use crate::env::network::Network;
use crate::env::time::VirtualTime;
use crate::explain::trace::{Event, Source, Trace};
use crate::scenario::Scenario;

/// The state that all parts of a simulated run share.
#[derive(Clone)]
pub struct RunContext {
    pub time: VirtualTime,
    pub trace: Trace,
    /// The network. The first hosts are the machines, including spares; the others are the clients.
    pub network: Network,
    /// The invariants, checked throughout the run.
    pub invariants: Invariants,
    /// The faults that wait for a step of a background job or a stream.
    pub ambushes: Ambushes,
    pub scenario: Arc<Scenario>,
    /// The release on each machine.
    pub releases: Releases,
    /// Whether the nodes serve etcd's API. In old plans they do not.
    pub has_etcd_api: bool,
    /// Whether the plan steps, freezes or speeds up any clock.
    pub has_clock_faults: bool,
    /// Whether the members have leader priorities.
    pub has_priorities: bool,
    /// The plan's steps of an operator.
    pub operator: Arc<[crate::plan::OperatorStep]>,
    /// The seed of all random streams.
    pub seed: u64,
    /// A directory in memory for stores that need a real one.
    pub scratch: PathBuf,
}

impl RunContext {
    /// The leader priority of a node, if the run has priorities.
    pub(crate) fn priority_of(&self, node: u8) -> u8 {
        *crate::random::Random::stream(self.seed, &format!("priority of n{node}")).pick(&[0, 1, 1, 2, 3])
    }

    /// The node from which client `number` has just received an answer.
    pub fn answered(&self, client: u16) -> Option<u8> {
        self.network.last_heard(usize::from(self.scenario.machines()) + usize::from(client) - 1)
    }

    /// Those of `nodes` that are members in the newest committed configuration.
    pub fn members_of(&self, nodes: &BTreeSet<u8>) -> Vec<u8> {
        let configuration = self.invariants.committed_configuration();
        let is_member = |node: &u8| match &configuration {
            Some(configuration) => configuration.contains(NodeId(u64::from(*node))),
            None => *node <= self.scenario.nodes,
        };
        nodes.iter().copied().filter(is_member).collect()
    }

    /// Counts something that has happened in a cluster of the operator, for the summary of a sweep.
    pub fn count(&self, figure: &str) {
        *self.invariants.rules().operator_figures.entry(figure.to_owned()).or_default() += 1;
    }

    /// Whether a fault since this time can have kept `node` from reaching another member.
    pub fn may_be_disconnected(&self, node: u8, since_ns: u64) -> bool {
        let explains = |(condition, times): &(Condition, std::ops::RangeInclusive<u64>)| match *condition {
            _ if *times.end() < since_ns => false,
            Condition::Cut(from, to) | Condition::Disturbed(from, to) => from == node || to == node,
            // A member that has been down all the time is not among those that it must reach.
            Condition::Crashed(_) | Condition::ShutDown(_) | Condition::DiskFailed(_) => {
                let is_still_down = *times.end() == u64::MAX;
                *times.start() >= since_ns || !is_still_down
            }
            Condition::Paused(_) => true,
            _ => false,
        };
        self.has_clock_faults || self.network.faults().all().iter().any(explains)
    }

    /// Whether the disk of `node` has been limited at some time since this one.
    pub fn may_be_full(&self, node: u8, since_ns: u64) -> bool {
        self.has_held(since_ns, |condition| condition == Condition::FullDisk(node))
    }

    /// Whether a fault since this time can have delayed a write of `node`.
    pub fn may_be_stalled(&self, node: u8, since_ns: u64) -> bool {
        self.may_be_full(node, since_ns)
            || self.has_held(since_ns, |condition| condition == Condition::SlowDisk(node))
    }

    fn has_held(&self, since_ns: u64, is_meant: impl Fn(Condition) -> bool) -> bool {
        let faults = self.network.faults().all();
        faults.iter().any(|(condition, times)| is_meant(*condition) && *times.end() >= since_ns)
    }

    /// Adds a remark of the simulation to the trace.
    pub fn note(&self, text: &str) {
        self.record(Source::Simulation, &Event::Note { text });
    }

    /// Prints a remark if the run is being explained. It is no event of the trace.
    pub fn log(&self, topic: &str, text: impl FnOnce() -> String) {
        self.trace.log(self.time.now_ns(), Source::Simulation, topic, text);
    }

    /// Logs what read leases assume about the clocks, and how these run.
    pub(crate) fn log_clocks(&self) {
        let Some(lease) = self.scenario.lease else { return };
        self.log("clocks", || {
            let clocks = self.scenario.clocks.iter().zip(1..);
            let drifts: Vec<_> =
                clocks.map(|(clock, node)| format!("n{node} {:+}", clock.drift_ppm)).collect();
            format!(
                "read leases must bear a drift of {} ppm; the clocks begin with {}",
                lease.drift_ppm,
                drifts.join(", ")
            )
        });
    }

    /// Adds an event to the trace.
    pub fn record(&self, source: Source, event: &Event<'_>) {
        self.trace.record(self.time.now_ns(), source, event);
    }
}

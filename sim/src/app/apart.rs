//! Runs nodes on copies of machines, apart from the simulated cluster and without faults.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;

use kv::recovery::DataDir;
use kv::server::{Node, NodeError, NodeSetup, ServerOptions};
use kv::store::{MemoryDisk, StoreKind};
use raft::core::Index;
use raft::node::{Environment, NodeOptions};

use super::kv::kv_options;
use crate::cluster::{self, Cluster, host};
use crate::context::RunContext;
use crate::env::blocking::SimBlocking;
use crate::env::clock::SimClock;
use crate::env::disk::SimDisk;
use crate::env::network::Network;
use crate::explain::trace::{Print, Trace};
use crate::random::derive;

pub(crate) type Remains = cluster::Remains<StoreKind>;

/// The name of the host of a member that is none of the run's machines.
pub(crate) const NEWCOMER: &str = "newcomer";

/// A machine as it would be after a loss of power now.
pub(crate) fn copy(context: &RunContext, cluster: &Cluster, node: u8, seed: u64) -> Option<Remains> {
    let cluster::Remains { disk, store, options, stored, is_damaged } =
        cluster.machine(node).remains(context, seed)?;
    Some(Remains { disk, store: *store.downcast().ok()?, options, stored, is_damaged })
}

pub(crate) fn empty_machine(options: NodeOptions, seed: u64) -> Remains {
    let store = StoreKind::Memory(MemoryDisk::default());
    Remains { disk: SimDisk::new(seed), store, options, stored: Index::ZERO, is_damaged: false }
}

pub(crate) fn data_dir(context: &RunContext, machine: &Remains) -> DataDir {
    let options = kv_options(context, &machine.options, machine.store.clone());
    DataDir::new(Arc::new(machine.disk.clone()), machine.options.data_dir.clone(), options)
}

/// A second network, with the hosts of all machines and [`NEWCOMER`].
pub(crate) fn network(context: &RunContext) -> Network {
    let machines = (1..=context.scenario.machines()).map(|node| format!("n{node}"));
    Network::new(
        context.time.clone(),
        Trace::new(Print::Nothing),
        derive(context.seed, "recovered"),
        context.scenario.network.clone(),
        machines.chain([NEWCOMER.to_owned()]).collect(),
    )
}

pub(crate) async fn start(
    context: &RunContext,
    machine: &Remains,
    network: &Network,
) -> Result<Node, NodeError> {
    let id = machine.options.core.id;
    // The host of a new member comes after those of all machines.
    let node = (id.0 as u8).min(context.scenario.machines() + 1);
    let name = if node > context.scenario.machines() { NEWCOMER.to_owned() } else { format!("n{node}") };
    let time = context.time.clone();
    let delays = context.scenario.job_delays.clone();
    let trace = Trace::new(Print::Nothing);
    let slowness = Arc::new(AtomicU32::new(1));
    let seed = derive(context.seed, &format!("recovered n{node}"));
    let environment = Environment {
        clock: Arc::new(SimClock::new(time.clone(), 0, 0)),
        net: Arc::new(network.of_host(host(node))),
        disk: Arc::new(machine.disk.clone()),
        blocking: Arc::new(SimBlocking::new(time, trace, node, seed, delays, slowness, Arc::new(|_| {}))),
    };
    let setup = NodeSetup {
        raft: machine.options.clone(),
        kv: kv_options(context, &machine.options, machine.store.clone()),
        server: ServerOptions::new(id, format!("{name}:client"), BTreeMap::new()),
    };
    Node::start(setup, environment).await
}

//! The interface between the simulation and the replicated application, which is the key-value store or a user's
//! type.
//!
//! Faults, machines, disks, networks, clocks and the invariants of consensus do not depend on the application. An
//! [`App`] starts a node's process ([`App::start`]), exposes its state ([`View`]), runs the clients and checks their
//! results ([`Workload`]). The crate `raftkv-sim` has the key-value store. [`machine`](crate::machine) turns any
//! [`Machine`](raft::machine::Machine) into an app.

pub mod admin;

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use madsim::runtime::NodeHandle;
use madsim::task::JoinHandle;
use raft::clock::BoxFuture;
use raft::core::{Index, LogId};
use raft::node::{Environment, NodeOptions, StopReason};

use self::admin::Admin;
use crate::cluster::releases::Releases;
use crate::context::RunContext;
use crate::env::disk::SimDisk;
use crate::plan::{Operation, Plan};
use crate::report::{Counts, Failure};

/// A simulated application.
pub trait App: Send + Sync + 'static {
    /// Creates the storage that a new machine has besides its simulated disk.
    fn durable_store(&self, context: &RunContext, node: u8) -> Box<dyn DurableStore>;

    /// Starts a node's process.
    fn start(&self, start: Start) -> BoxFuture<'static, Result<Box<dyn Process>, String>>;

    /// Creates the clients of one simulated run.
    fn workload(&self, setup: WorkloadSetup) -> Box<dyn Workload>;

    /// Whether its nodes can behave as the previous release, so that runs can [upgrade](crate::faults::upgrade) them.
    fn has_previous_release(&self) -> bool {
        false
    }

    /// Whether it has clients and steps for [harsh](crate::scenario::Scenario::harsh) runs.
    fn has_harsh_runs(&self) -> bool {
        false
    }

    /// Whether a node has its state in a store, beside its snapshots.
    fn has_store(&self) -> bool {
        true
    }

    /// Whether its nodes can serve etcd's API.
    fn has_etcd_api(&self) -> bool {
        false
    }

    /// The release on each machine at the start of a run, and how the operator changes that.
    fn releases(&self, plan: &Plan) -> Releases {
        if self.has_previous_release() { Releases::of(plan) } else { Releases::default() }
    }

    /// Whether a process has rightly stopped because its release is too old. The operator then upgrades it.
    fn needs_current_release(&self, _why_stopped: &str) -> bool {
        false
    }
}

/// Storage that survives a machine's processes, but is not on its simulated disk.
pub trait DurableStore: Send {
    /// Prepares the store for the next process, which receives it as [`Start::store`].
    fn open(&mut self, start: u32, disk: &SimDisk) -> io::Result<Box<dyn Any + Send>>;

    /// Cuts the power: later writes of the current process are not kept.
    fn cut_power(&self);

    /// A copy of the flushed data in the form of [`Start::store`], if the application can recover from one.
    fn copy(&self) -> Option<Box<dyn Any + Send>> {
        None
    }
}

/// For applications that store everything on the simulated disk.
pub struct NoDurableStore;

impl DurableStore for NoDurableStore {
    fn open(&mut self, _: u32, _: &SimDisk) -> io::Result<Box<dyn Any + Send>> {
        Ok(Box::new(()))
    }

    fn cut_power(&self) {}
}

/// The arguments of [`App::start`].
pub struct Start {
    /// The simulated run.
    pub context: RunContext,
    /// The node's number, from 1.
    pub node: u8,
    /// The options of its consensus.
    pub options: NodeOptions,
    /// The machine's clock, disk, network and threads.
    pub environment: Environment,
    /// The result of [`DurableStore::open`].
    pub store: Box<dyn Any + Send>,
    /// Whether a fault has damaged the store at some time.
    pub is_store_damaged: bool,
}

/// A running process.
pub trait Process: Send + Sync {
    /// Gives access to the process from outside.
    fn view(&self) -> Arc<dyn View>;

    /// Waits until the process stops by itself.
    fn stopped(&self) -> BoxFuture<'_, Arc<StopReason>>;

    /// Shuts the process down gracefully.
    fn shut_down(self: Box<Self>) -> BoxFuture<'static, Arc<StopReason>>;
}

/// Direct access to a running node, without its network ports.
pub trait View: Send + Sync + 'static {
    /// The last entry applied.
    fn applied(&self) -> LogId;

    /// The last entry in the store, when the process has just started.
    fn stored_at_start(&self) -> Index {
        self.applied().index
    }

    /// Whether it writes no snapshot until another member has sent a damaged part of its state.
    fn awaits_repair(&self) -> bool {
        false
    }

    /// Whether the process is known to be of the current release.
    fn runs_current_release(&self) -> bool {
        false
    }

    /// Whether its release takes URLs as the addresses of members.
    fn understands_urls(&self, _context: &RunContext) -> bool {
        self.runs_current_release()
    }

    /// Whether the cluster has finished its upgrade without the operator.
    fn has_upgraded_by_itself(&self) -> bool {
        false
    }

    /// Asks the node to finish the upgrade. Returns whether it is finished.
    fn finish_upgrade<'a>(&'a self, _context: &'a RunContext) -> BoxFuture<'a, bool> {
        Box::pin(std::future::ready(self.has_upgraded_by_itself()))
    }

    /// The hash of the state, and the index of the last entry in it.
    fn state_hash(&self) -> (Index, u64);

    /// A hash of the stored data, computed by reading all of it.
    fn audit(&self) -> Result<(Index, u64), String> {
        Ok(self.state_hash())
    }

    /// The node's consensus.
    fn raft(&self) -> &dyn Admin;

    /// For downcasts by the app that created the view.
    fn as_any(&self) -> &dyn Any;
}

/// Returns the view of the node with this number, or `None` while it does not run.
pub type Views = Arc<dyn Fn(u8) -> Option<Arc<dyn View>> + Send + Sync>;

/// The arguments of [`App::workload`].
#[derive(Clone)]
pub struct WorkloadSetup {
    /// The simulated run.
    pub context: RunContext,
    /// The views of its nodes.
    pub views: Views,
    /// The simulated machine that runs the clients' tasks.
    pub clients: NodeHandle,
    /// Set when clients must not start more operations.
    pub over: Arc<AtomicBool>,
}

/// The clients: runs their operations and checks the results.
pub trait Workload: Any + Send + Sync {
    /// Starts the clients, with the operations that the plan has for each. The workload decides whether it uses these.
    /// The returned tasks end when their clients are done.
    fn begin(&self, operations: BTreeMap<u16, Vec<Operation>>) -> Vec<JoinHandle<()>>;

    /// Collects data from the nodes. Called every few milliseconds of virtual time.
    fn collect(&self) -> Result<(), Failure> {
        Ok(())
    }

    /// Repeats a write until it succeeds, starting with this node.
    fn write_through(&self, node: u8) -> JoinHandle<()>;

    /// Tries once to write something that makes the state grow by about a kilobyte, starting with this node.
    fn grow(&self, node: u8) -> JoinHandle<()> {
        self.write_through(node)
    }

    /// Repeats a read of all data from these nodes until it succeeds.
    fn read_all(&self, nodes: &BTreeSet<u8>) -> JoinHandle<()>;

    /// What the clients wait for at the end of a run, if that is known: a reason without details, and the details.
    fn waits_for(&self) -> Option<(&'static str, String)> {
        None
    }

    /// Sends the requests that disturb a background job or a stream of this node most, such as a compaction. `number` is that
    /// of the [fault](crate::plan::Blow::Interference).
    fn interfere(&self, _node: u8, _number: u32) {}

    /// In a harsh run: the ids of the [values](crate::check::conservation::value) that the committed state has.
    fn records(&self) -> Vec<u32> {
        Vec::new()
    }

    /// Like [`records`](Self::records), with the history. `None` stands for a value that conservation does not follow.
    fn all_records(&self) -> BTreeSet<Option<u32>> {
        BTreeSet::new()
    }

    /// Whether an entry writes the value that follows these bytes of the log, and does not only mention it.
    fn is_put(&self, _before: &[u8]) -> bool {
        true
    }

    /// Says how the states of the running nodes are wrong, after their hashes were found to differ.
    fn differences(&self) -> Vec<String> {
        Vec::new()
    }

    /// Checks the results that the clients saw.
    fn check(&self) -> Result<(), Failure>;

    /// How many operations succeeded, had no effect, and have an unknown outcome.
    fn counts(&self) -> [u64; 3];

    /// Coverage points of the application's own, with how often the run has hit each.
    fn reached(&self) -> Counts {
        Counts::new()
    }

    /// Writes the history of the clients' operations.
    fn write_history(&self, path: &Path) -> io::Result<()>;
}

//! The key-value store as an [`App`]: complete nodes with their client ports, and clients that use the client library.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use kv::client::Writer;
use kv::command::{Operation as KvOperation, Put};
use kv::server::{Node, NodeError, NodeSetup, ServerLimits, ServerOptions};
use kv::state_machine::{KvOptions, SessionLimits};
use kv::store::StoreKind;
use kv::version::ClusterVersion;
use madsim::task::JoinHandle;
use parking_lot::Mutex;
use raft::clock::BoxFuture;
use raft::core::NodeId;
use raft::node::{Environment, StartError, StopReason};
use tokio::sync::mpsc;

use super::durable_store::{MemoryStore, SledImages};
use super::{App, DurableStore, Process, Start, View, Workload, WorkloadSetup};
use crate::check::checker::{self, Counterexample, Verdict, witness};
use crate::check::invariants::stable_storage;
use crate::context::RunContext;
use crate::plan::{Operation, OperationKind};
use crate::report::Failure;
use crate::scenario;
use crate::workload::client::{SimClient, connect};
use crate::workload::etcd_api::{self, EtcdClients};
use crate::workload::group::ClientGroup;
use crate::workload::grpc;
use crate::workload::ledger::Ledger;
use crate::workload::model::Model;
use crate::workload::record::{Outcome, Recorder};
use crate::workload::view::{FinishRequest, KvView};
use crate::workload::watcher::{self, SimWatch};

/// The step limit of the black-box linearizability check for each key. No run should need that many; the limit ensures
/// that the check ends.
const CHECK_STEPS_MAX: u64 = 20_000_000;

/// Each step of a storage job handles this fraction of a checkpoint: a few rows, so that other jobs run in between.
const STEPS: usize = 8;
/// The size of the values that fill disks.
const FILLER_BYTES: usize = 1 << 10;
/// The operation number of the first read of all keys at the end. It is higher than any number in a plan.
const READ_ALL_NUMBER: u32 = 1_000_000;
/// The memory for recent events on the nodes, in turn.
const WATCH_BYTES_MAX: [usize; 3] = [0, 1 << 10, 1 << 20];
/// The longest timeout of the reads of all keys at the end.
const READ_ALL_TIMEOUT_NS_MAX: u64 = 20_000_000_000;

/// The key-value store.
pub struct KvApp;

impl App for KvApp {
    fn durable_store(&self, context: &RunContext, node: u8) -> Box<dyn DurableStore> {
        match context.scenario.store {
            scenario::StoreKind::Sled => Box::new(SledImages::new(context.scratch.join(format!("n{node}")))),
            scenario::StoreKind::Memory => Box::new(MemoryStore::default()),
        }
    }

    fn start(&self, start: Start) -> BoxFuture<'static, Result<Box<dyn Process>, String>> {
        let Start { context, node, options, environment, store, is_store_damaged } = start;
        let Ok(store) = store.downcast::<StoreKind>() else { panic!("the store of another app") };
        let id = options.core.id;
        let kv = KvOptions {
            dir: options.data_dir.join("store"),
            store: *store,
            sessions: session_limits(&context),
            step_bytes: context.scenario.storage.checkpoint_bytes as usize / STEPS,
            dead_bytes_min: context.scenario.storage.checkpoint_bytes,
        };
        let mut server = ServerOptions::new(id, format!("n{node}:client"), client_addresses(&context));
        // On some nodes, watchers must often read the history.
        let watch_bytes_max = WATCH_BYTES_MAX[usize::from(node) % WATCH_BYTES_MAX.len()];
        server.limits = ServerLimits { proposals_max: 64, watch_bytes_max, ..ServerLimits::default() };
        server.shutdown_timeout = Duration::from_millis(500);
        server.front_end = context.has_etcd_api.then(|| grpc::front_end(&context, node, &environment));
        server.auto_compaction = etcd_api::auto_compaction(&context);
        let setup = NodeSetup { raft: options, kv, server };
        Box::pin(async move {
            let running = start_release(&context, node, is_store_damaged, setup, environment).await;
            let (running, supported) = running.map_err(|error| error.to_string())?;
            if let Some(moved) = context.network.last_move(crate::cluster::host(node)) {
                tokio::spawn(running.raft().search_for_members(moved.seeds));
            }
            if let Some(why) = running.lost_store().filter(|_| !is_store_damaged) {
                context.invariants.fail(stable_storage::store_lost(id, why));
            }
            if etcd_api::undo::is_used(&context) {
                let time = context.time.clone();
                running.set_wall_clock(move || time.now_ns() / 1_000_000);
            }
            let finish = (supported == ClusterVersion::NEWEST).then(mpsc::unbounded_channel).unzip();
            Ok(Box::new(KvProcess { node: running, finish: finish.0, requests: finish.1.into() })
                as Box<dyn Process>)
        })
    }

    fn workload(&self, setup: WorkloadSetup) -> Box<dyn Workload> {
        let (recorder, ledger, last_step) = (Recorder::default(), Ledger::default(), Arc::default());
        let etcd = EtcdClients::of(&setup, &ledger);
        let mut groups = if setup.context.has_etcd_api { groups(&setup, &ledger) } else { Vec::new() };
        groups.extend(etcd.clone().map(|etcd| Arc::new(etcd) as Arc<dyn ClientGroup>));
        Box::new(KvWorkload { setup, etcd, recorder, ledger, groups, last_step })
    }

    fn has_previous_release(&self) -> bool {
        true
    }

    fn has_etcd_api(&self) -> bool {
        true
    }
}

/// The further clients of a run.
fn groups(setup: &WorkloadSetup, ledger: &Ledger) -> Vec<Arc<dyn ClientGroup>> {
    vec![Arc::new(Model::new(setup, ledger))]
}

/// Starts the release that the machine has, and returns the newest cluster version that it supports. If the previous release
/// refuses the data directory, the operator installs the current one again.
async fn start_release(
    context: &RunContext,
    node: u8,
    is_store_damaged: bool,
    setup: NodeSetup,
    environment: Environment,
) -> Result<(Node, ClusterVersion), NodeError> {
    let (id, rules) = (setup.server.id, &context.invariants);
    // The mark is in the store's directory, and a new member gets it only with the entry.
    let may_lack_mark = is_store_damaged || setup.raft.join;
    if may_lack_mark && rules.rules().cluster_versions.may_be_marked() {
        context.releases.install(node, false);
    }
    if context.releases.is_previous(node) {
        let previous = ClusterVersion::OLDEST;
        match Box::pin(Node::start_up_to(previous, setup.clone(), environment.clone())).await {
            Err(NodeError::Start(StartError::StateMachine(error)))
                if error.source.kind() == ErrorKind::Unsupported =>
            {
                rules.check(|rules| rules.cluster_versions.refused(id, &error.to_string()));
                context.releases.install(node, false);
            }
            started => {
                let started = started?;
                rules.check(|rules| rules.cluster_versions.accepted(id, previous.get()));
                return Ok((started, previous));
            }
        }
    }
    if !setup.raft.join && !environment.disk.exists(&setup.raft.data_dir.join("logs")).unwrap_or(false) {
        // A founder raises the version by itself.
        rules.rules().cluster_versions.attempt_began();
    }
    Ok((Box::pin(Node::start(setup, environment)).await?, ClusterVersion::NEWEST))
}

pub(crate) fn session_limits(context: &RunContext) -> SessionLimits {
    let workload = &context.scenario.workload;
    SessionLimits {
        sessions_max: workload.sessions_max as usize,
        responses_max: workload.responses_max as usize,
        response_bytes_max: 1 << 10,
    }
}

fn client_addresses(context: &RunContext) -> BTreeMap<NodeId, String> {
    (1..=context.scenario.nodes).map(|id| (NodeId(u64::from(id)), format!("n{id}:client"))).collect()
}

struct KvProcess {
    node: Node,
    finish: Option<mpsc::UnboundedSender<FinishRequest>>,
    /// Served while the process waits for its end, so that the work ends with the process.
    requests: tokio::sync::Mutex<Option<mpsc::UnboundedReceiver<FinishRequest>>>,
}

impl KvProcess {
    async fn finish_upgrades(&self) -> Infallible {
        if let Some(requests) = &mut *self.requests.lock().await {
            while let Some(request) = requests.recv().await {
                let finish = self.node.finish_upgrade();
                tokio::spawn(async move { request.send(finish.await) });
            }
        }
        std::future::pending().await
    }
}

impl Process for KvProcess {
    fn view(&self) -> Arc<dyn View> {
        Arc::new(KvView {
            reader: self.node.reader().clone(),
            watches: self.node.watches().clone(),
            raft: self.node.raft().clone(),
            finish: self.finish.clone(),
        })
    }

    fn stopped(&self) -> BoxFuture<'_, Arc<StopReason>> {
        Box::pin(async {
            tokio::select! {
                biased;
                reason = self.node.stopped() => reason,
                never = self.finish_upgrades() => match never {},
            }
        })
    }

    fn shut_down(self: Box<Self>) -> BoxFuture<'static, Arc<StopReason>> {
        Box::pin(self.node.shutdown())
    }
}

struct KvWorkload {
    setup: WorkloadSetup,
    recorder: Recorder,
    ledger: Ledger,
    etcd: Option<EtcdClients>,
    groups: Vec<Arc<dyn ClientGroup>>,
    last_step: Arc<Mutex<LastStep>>,
}

/// The last operation of a client in a run.
#[derive(Clone, Copy, Default)]
enum LastStep {
    #[default]
    NotBegun,
    Read,
    /// The last step of the group with this index.
    Group(usize),
    OutliveLeases,
    /// Waits until all watches have reported this revision.
    Watch {
        revision: u64,
    },
    /// No client waits for anything.
    Ended,
}

impl KvWorkload {
    fn client(&self, number: u16, endpoints: Vec<String>, over: &Arc<AtomicBool>) -> SimClient {
        SimClient::new(&self.setup, number, endpoints, &self.recorder, &self.ledger, over)
    }
}

fn endpoints(nodes: impl IntoIterator<Item = u8>) -> Vec<String> {
    nodes.into_iter().map(|node| format!("n{node}:client")).collect()
}

/// Those of `nodes` that are in the newest committed configuration.
fn members(context: &RunContext, nodes: &BTreeSet<u8>) -> Vec<u8> {
    let configuration = context.invariants.committed_configuration();
    let is_member = |node: &u8| match &configuration {
        Some(configuration) => configuration.contains(NodeId(u64::from(*node))),
        None => *node <= context.scenario.nodes,
    };
    nodes.iter().copied().filter(is_member).collect()
}

impl Workload for KvWorkload {
    fn begin(&self, operations: BTreeMap<u16, Vec<Operation>>) -> Vec<JoinHandle<()>> {
        for number in 1..=self.setup.context.scenario.workload.watches {
            let endpoints = endpoints(1..=self.setup.context.scenario.machines());
            self.setup.clients.spawn(SimWatch::new(&self.setup, number).run(endpoints));
        }
        let start = |(number, operations)| {
            // Some clients know all machines, and the others must learn about new members.
            let known = if number % 2 == 0 {
                1..=self.setup.context.scenario.machines()
            } else {
                1..=self.setup.context.scenario.nodes
            };
            let client = self.client(number, endpoints(known), &self.setup.over).with_etcd(self.etcd.clone());
            self.setup.clients.spawn(client.run(operations))
        };
        let groups = self.groups.iter().flat_map(|group| [group.begin(), group.accompany(&operations)]);
        let groups: Vec<_> = groups.flatten().collect();
        operations.into_iter().map(start).chain(groups).collect()
    }

    fn collect(&self) -> Result<(), Failure> {
        for node in 1..=self.setup.context.scenario.machines() {
            let Some(view) = (self.setup.views)(node) else { continue };
            let Some(KvView { reader, raft, .. }) = view.as_any().downcast_ref() else { continue };
            let (index, version) = (reader.applied().index, reader.cluster_version().get());
            self.setup
                .context
                .invariants
                .check(|rules| rules.cluster_versions.applied(raft.id(), index, version));
        }
        self.ledger.update(self.setup.context.scenario.machines(), &self.setup.views)?;
        self.groups.iter().try_for_each(|group| group.collect())
    }

    fn write_through(&self, node: u8) -> JoinHandle<()> {
        let client = connect(&self.setup.context, 1, endpoints([node]));
        self.setup
            .clients
            .spawn(async move { while client.put("progress", format!("n{node}")).await.is_err() {} })
    }

    fn grow(&self, node: u8) -> JoinHandle<()> {
        let client = connect(&self.setup.context, 1, endpoints([node]));
        self.setup.clients.spawn(async move {
            // Applying it reads the value before. The cluster may refuse it.
            let put = Put { prev_kv: true, ..Put::new("filler", vec![b'.'; FILLER_BYTES]) };
            let _ = client.operate(KvOperation::Put(put)).await;
        })
    }

    fn read_all(&self, nodes: &BTreeSet<u8>) -> JoinHandle<()> {
        let over = Arc::new(AtomicBool::new(false));
        let endpoints = endpoints(nodes.iter().copied());
        let mut client = self.client(1, endpoints.clone(), &over);
        let context = self.setup.context.clone();
        let mut timeout_ns = self.setup.context.scenario.workload.timeout_ns;
        let (last_step, groups) = (Arc::clone(&self.last_step), self.groups.clone());
        let (nodes, setup) = (nodes.clone(), self.setup.clone());
        self.setup.clients.spawn(async move {
            *last_step.lock() = LastStep::Read;
            let mut number = READ_ALL_NUMBER;
            while client.perform(number, &OperationKind::Range).await != Outcome::Ok {
                number += 1;
                // On a slow network, an answer with all keys may take longer than the clients' normal timeout.
                timeout_ns = (timeout_ns * 2).min(READ_ALL_TIMEOUT_NS_MAX);
                client.set_timeout(timeout_ns);
            }
            for (index, group) in groups.iter().enumerate() {
                *last_step.lock() = LastStep::Group(index);
                group.finish(members(&context, &nodes)).await;
            }
            *last_step.lock() = LastStep::OutliveLeases;
            client.outlive_leases().await;
            // The last leader may have had no lease until now.
            client.grant_lease().await;
            client.outlive_leases().await;
            let written = |revision| *last_step.lock() = LastStep::Watch { revision };
            let client = connect(&context, 1, endpoints);
            watcher::finish(&context, &client, written).await;
            *last_step.lock() = LastStep::OutliveLeases;
            crate::workload::changing_leaders::check(&setup, &client).await;
            *last_step.lock() = LastStep::Ended;
        })
    }

    fn waits_for(&self) -> Option<(&'static str, String)> {
        match *self.last_step.lock() {
            LastStep::NotBegun | LastStep::Ended => None,
            LastStep::Read => Some(("reads get no answer", "a client cannot read all keys".to_owned())),
            LastStep::Group(index) => self.groups[index].waits_for(),
            LastStep::OutliveLeases => {
                Some(("leases do not end", "a client waits until all leases have ended".to_owned()))
            }
            LastStep::Watch { revision } => {
                let rules = self.setup.context.invariants.rules();
                let text = rules.watches.behind(revision).into_iter().map(|(watch, next)| {
                    let site = rules.watches.site(watch);
                    format!(
                        "watch {watch} has reported nothing from revision {next} on, of {revision}\n  {site}"
                    )
                });
                let text: Vec<String> = text.collect();
                Some(("a watch reports nothing", text.join("\n  ")))
            }
        }
    }

    fn check(&self) -> Result<(), Failure> {
        let effects = self.ledger.take();
        effects.check_leases()?;
        let compacted = self.ledger.compacted();
        let rules = &self.setup.context.invariants;
        rules.rules().watches.check(&effects.values)?;
        rules.rules().watches.check_previous(&effects.values, compacted)?;
        self.groups.iter().try_for_each(|group| group.check(&effects))?;
        self.recorder.check_stale_reads(&effects)?;
        let positions = self.recorder.positions(&effects)?;
        let (by_witness, by_search) = self.recorder.with_history(|history| {
            (witness::check(history, &positions), checker::check(history, CHECK_STEPS_MAX))
        });
        match (by_witness, by_search) {
            (Ok(()), Verdict::Linearizable) => Ok(()),
            (Err(violation), Verdict::Linearizable) => Err(Failure::new(
                "the checkers agree",
                format!("the history is linearizable, but not in the order of the log: {violation}"),
            )),
            (by_witness, Verdict::NotLinearizable(Counterexample { calls, text })) => {
                let explained = "the order of the log explains the history, which is not linearizable:";
                let (rule, violation) = match by_witness {
                    Ok(()) => ("the checkers agree", explained.to_owned()),
                    Err(violation) => ("linearizability", violation),
                };
                let failure = Failure::new(rule, format!("{violation}\n{text}"));
                Err(failure.seen_in(self.recorder.witnesses(&calls)))
            }
            (_, Verdict::Undecided) => {
                Err(Failure::new("linearizability", format!("undecided after {CHECK_STEPS_MAX} steps")))
            }
        }
    }

    fn counts(&self) -> [u64; 3] {
        self.recorder.counts()
    }

    fn write_history(&self, path: &Path) -> io::Result<()> {
        let file = std::fs::File::create(path)?;
        self.recorder.with_history(|history| history.write(&mut io::BufWriter::new(file)))
    }
}

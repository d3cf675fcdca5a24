//! All clients of the key-value store in one run, as a [`Workload`].

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use kv::client::Writer;
use kv::command::{Operation as KvOperation, Put};
use madsim::task::JoinHandle;
use parking_lot::Mutex;

use super::{Workload, WorkloadSetup};
use crate::check::checker::{self, Counterexample, Verdict, witness};
use crate::harsh::HarshSteps;
use crate::plan::{Operation, OperationKind};
use crate::random::Random;
use crate::report::Failure;
use crate::simulation::{Simulation, Stage, StepsRun};
use crate::steps::{StepState, StoreSteps};
use crate::workload::client::{SimClient, connect};
use crate::workload::etcd_api::EtcdClients;
use crate::workload::model::Model;
use crate::workload::record::{Outcome, Recorder};
use crate::workload::view::KvView;
use crate::workload::watcher::{Positions, SimWatch};
use crate::workload::{changing_leaders, interference};

/// The step limit of the black-box linearizability check for each key. No run should need that many; the limit ensures
/// that the check ends.
const CHECK_STEPS_MAX: u64 = 20_000_000;
/// The size of the values that fill disks.
const FILLER_BYTES: usize = 1 << 10;
/// The operation number of the first read of all keys at the end. It is higher than any number in a plan.
const READ_ALL_NUMBER: u32 = 1_000_000;
/// The longest timeout of the reads of all keys at the end.
const READ_ALL_TIMEOUT_NS_MAX: u64 = 20_000_000_000;

pub(crate) struct KvWorkload {
    setup: WorkloadSetup,
    recorder: Recorder,
    model: Model,
    etcd: Option<EtcdClients>,
    watches: Positions,
    steps: StepState,
    last_step: Arc<Mutex<LastStep>>,
}

/// The last operation of a client in a run.
#[derive(Clone, Copy, Default)]
enum LastStep {
    #[default]
    NotBegun,
    Read,
    Etcd,
    OutliveLeases,
    /// Waits until all watches have reported this revision.
    Watch {
        revision: u64,
    },
    /// No client waits for anything.
    Ended,
}

impl KvWorkload {
    pub(super) fn new(setup: WorkloadSetup) -> Self {
        let (model, (recorder, watches, steps, last_step)) = (Model::new(&setup), Default::default());
        Self { etcd: EtcdClients::of(&setup, &model), setup, recorder, model, watches, steps, last_step }
    }

    fn client(&self, number: u16, endpoints: Vec<String>, over: &Arc<AtomicBool>) -> SimClient {
        SimClient::new(&self.setup, number, endpoints, &self.recorder, &self.model, over)
    }
}

/// The [steps](crate::steps) of the key-value store.
pub(crate) fn steps<'a>(stage: Stage, simulation: &'a Simulation, healed: &'a BTreeSet<u8>) -> StepsRun<'a> {
    let workload: &dyn Any = &*simulation.workload;
    if let Some(harsh) = workload.downcast_ref() {
        return Box::pin(HarshSteps { simulation, workload: harsh }.run(stage, healed));
    }
    let Some(clients @ KvWorkload { model, steps, .. }) = workload.downcast_ref() else {
        panic!("the clients of another app")
    };
    Box::pin(async move {
        let judged_client = &|nodes| clients.client(1, endpoints(nodes), &clients.setup.over);
        let etcd = clients.etcd.as_ref();
        StoreSteps { simulation, etcd, judged_client, model, state: steps }.run(stage, healed).await
    })
}

fn endpoints(nodes: impl IntoIterator<Item = u8>) -> Vec<String> {
    nodes.into_iter().map(|node| format!("n{node}:client")).collect()
}

impl Workload for KvWorkload {
    fn begin(&self, operations: BTreeMap<u16, Vec<Operation>>) -> Vec<JoinHandle<()>> {
        for number in 1..=self.setup.context.scenario.workload.watches {
            let endpoints = endpoints(1..=self.setup.context.scenario.machines());
            self.setup
                .clients
                .spawn(SimWatch::new(&self.setup, &self.model, &self.watches, number).run(endpoints));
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
        let of_model = self.model.begin(&operations);
        operations.into_iter().map(start).chain(of_model).collect()
    }

    fn collect(&self) -> Result<(), Failure> {
        for node in 1..=self.setup.context.scenario.machines() {
            let Some(view) = (self.setup.views)(node) else { continue };
            let KvView { reader, raft, .. } = KvView::of(&*view);
            if !self.setup.context.invariants.rules().fell_back.contains(&node) {
                self.steps.values_are_intact(node, reader)?;
            }
            let (index, version) = (reader.applied().index, reader.cluster_version().get());
            self.setup
                .context
                .invariants
                .check(|rules| rules.cluster_versions.applied(raft.id(), index, version));
        }
        self.model.compare_nodes()
    }

    fn interfere(&self, node: u8, number: u32) {
        let client = self.client(1, endpoints(1..=self.setup.context.scenario.machines()), &self.setup.over);
        self.setup.clients.spawn(interference::run(self.setup.clone(), client, node, number));
    }

    fn differences(&self) -> Vec<String> {
        self.model.differences()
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
            let mut random = Random::new(0);
            let value: Vec<u8> =
                (0..FILLER_BYTES / 8).flat_map(|_| random.next_u64().to_le_bytes()).collect();
            // Applying it reads the value before. The cluster may refuse it.
            let put = Put { prev_kv: true, ..Put::new("filler", value) };
            let _ = client.operate(KvOperation::Put(put)).await;
        })
    }

    fn read_all(&self, nodes: &BTreeSet<u8>) -> JoinHandle<()> {
        let over = Arc::new(AtomicBool::new(false));
        let endpoints = endpoints(nodes.iter().copied());
        let mut client = self.client(1, endpoints.clone(), &over);
        let context = self.setup.context.clone();
        let mut timeout_ns = self.setup.context.scenario.workload.timeout_ns;
        let (last_step, etcd, watches) =
            (Arc::clone(&self.last_step), self.etcd.clone(), self.watches.clone());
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
            if let Some(etcd) = etcd {
                *last_step.lock() = LastStep::Etcd;
                Box::pin(etcd.last_steps(context.members_of(&nodes))).await;
            }
            *last_step.lock() = LastStep::OutliveLeases;
            client.outlive_leases().await;
            // The last leader may have had no lease until now.
            client.grant_lease().await;
            client.outlive_leases().await;
            let written = |revision| *last_step.lock() = LastStep::Watch { revision };
            let client = connect(&context, 1, endpoints);
            watches.finish(&context, &client, written).await;
            *last_step.lock() = LastStep::OutliveLeases;
            changing_leaders::check(&setup, &client).await;
            *last_step.lock() = LastStep::Ended;
        })
    }

    fn waits_for(&self) -> Option<(&'static str, String)> {
        match *self.last_step.lock() {
            LastStep::NotBegun | LastStep::Ended => None,
            LastStep::Read => Some(("reads get no answer", "a client cannot read all keys".to_owned())),
            LastStep::Etcd => self.etcd.as_ref()?.waits_for(),
            LastStep::OutliveLeases => Some((
                "leases do not end",
                format!("a client waits until all leases have ended: {}", self.model.now().some_leases()),
            )),
            LastStep::Watch { revision } => {
                Some(("a watch reports nothing", self.watches.behind(revision).join("\n  ")))
            }
        }
    }

    fn check(&self) -> Result<(), Failure> {
        let effects = self.model.now().effects()?;
        self.model.check_unclaimed()?;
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

//! A user's [`Machine`](raft::machine::Machine) as an [`App`].

use std::any::Any;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use madsim::task::JoinHandle;
use raft::clock::BoxFuture;
use raft::core::{Index, LogId};
use raft::machine::Options;
use raft::machine::raw::{Known, Parts, RawNode};
use raft::node::StopReason;

use super::program::{Side, Test, encoded};
use super::reference::{NodeObserver, Reference};
use super::server::{Server, serve};
use super::workload::MachineWorkload;
use super::{ending, harsh, leading, panics, tasks};
use crate::app::admin::Admin;
use crate::app::{App, DurableStore, NoDurableStore, Process, Start, View, Workload, WorkloadSetup};
use crate::cluster::releases::Releases;
use crate::context::RunContext;
use crate::explain::trace::hash;
use crate::operator;
use crate::plan::Plan;
use crate::simulation::{Stage, Steps};

/// What the runs of a type add to those of the engine.
pub(crate) const STEPS: Steps = |stage, simulation, healed| {
    Box::pin(async move {
        let workload: &dyn Any = &*simulation.workload;
        let Some(MachineWorkload { reference, .. }) = workload.downcast_ref() else { return Ok(()) };
        let (context, is_harsh) = (&simulation.context, simulation.context.scenario.harsh);
        match (stage, &reference.test.on_pods) {
            (Stage::Operator, Some(service)) => {
                Box::pin(operator::run(context, service.clone(), &context.operator)).await
            }
            (Stage::FaultsEnd, _) if is_harsh => harsh::recovery_keeps_all(simulation, reference),
            (Stage::Healed, _) if is_harsh => harsh::all_is_served(simulation, healed).await,
            (Stage::Healed, _) => Box::pin(leading::check(simulation, reference, healed)).await,
            (Stage::Checked, _) => Box::pin(ending::check(simulation, reference, healed)).await,
            (Stage::BeyondRepair, _) => simulation.workload.check(),
            _ => Ok(()),
        }
    })
};

/// Simulated runs of one type.
pub(crate) struct MachineApp {
    test: Arc<Test>,
    /// The one run of this process, and its correct states.
    run: OnceLock<(WorkloadSetup, Arc<Reference>)>,
}

impl MachineApp {
    pub(crate) fn new(test: Test) -> Self {
        Self { test: Arc::new(test), run: OnceLock::new() }
    }
}

impl App for MachineApp {
    fn durable_store(&self, _: &RunContext, _: u8) -> Box<dyn DurableStore> {
        Box::new(NoDurableStore)
    }

    fn start(&self, start: Start) -> BoxFuture<'static, Result<Box<dyn Process>, String>> {
        let Start { context, node, options, mut environment, .. } = start;
        let (setup, reference) = self.run.get().expect("the workload is created before the nodes").clone();
        environment.clock = reference.calendars.add_to(environment.clock, node);
        let seed = options.core.seed;
        let side = if context.releases.is_previous(node) { Side::Old } else { Side::New };
        if side == Side::New {
            reference.upgraded(node);
        }
        let versions = Arc::clone(&self.test.program(side).versions);
        let observer = Arc::new(NodeObserver { node, reference: Arc::clone(&reference) });
        // A client waits longer than that, so that it usually gets an answer.
        let timeout = Duration::from_nanos(context.scenario.workload.timeout_ns) * 3 / 4;
        Box::pin(async move {
            let address = format!("n{node}:client");
            let listener = environment.net.listen(&address).await.map_err(|error| error.to_string())?;
            // The simulation keeps the journal.
            let parts = Parts { versions, environment, observer: Some(observer), wall_clock: None };
            let started = RawNode::start(Known::ById(Options { raft: options, timeout }), parts)
                .await
                .map_err(raft::node::StartError::from);
            let server = Server { node: started.map_err(|error| error.to_string())?, side, reference };
            madsim::task::spawn(leading::work(server.clone(), context.time));
            let mut serving = vec![madsim::task::spawn(serve(server.clone(), listener))];
            if let Some(start) = &server.reference.test.tasks {
                let link = tasks::link(setup.clone(), node, seed);
                let run = tasks::run(Arc::clone(start), server.node.clone(), node, setup, link);
                serving.push(madsim::task::spawn_local(run));
            }
            Ok(Box::new(MachineProcess { server, serving }) as Box<dyn Process>)
        })
    }

    fn has_harsh_runs(&self) -> bool {
        self.test.old.is_none()
    }

    fn has_store(&self) -> bool {
        false
    }

    fn releases(&self, plan: &Plan) -> Releases {
        if self.test.old.is_some() { Releases::with_upgrade(plan) } else { Releases::default() }
    }

    /// The member has gone back too late, or was added after the switch.
    fn needs_current_release(&self, why_stopped: &str) -> bool {
        self.test.old.is_some() && why_stopped.contains("start the newer program")
    }

    fn workload(&self, setup: WorkloadSetup) -> Box<dyn Workload> {
        panics::record();
        let reference = Arc::new(Reference::new(Arc::clone(&self.test), &setup.context));
        self.run.get_or_init(|| (setup.clone(), Arc::clone(&reference)));
        Box::new(MachineWorkload::new(reference, setup))
    }
}

struct MachineProcess {
    server: Server,
    /// The client port, and the user's tasks.
    serving: Vec<JoinHandle<()>>,
}

impl Process for MachineProcess {
    fn view(&self) -> Arc<dyn View> {
        Arc::new(MachineView(self.server.clone()))
    }

    fn stopped(&self) -> BoxFuture<'_, Arc<StopReason>> {
        Box::pin(self.server.node.stopped())
    }

    fn shut_down(self: Box<Self>) -> BoxFuture<'static, Arc<StopReason>> {
        Box::pin(async move {
            self.serving.iter().for_each(JoinHandle::abort);
            self.server.node.shutdown().await
        })
    }
}

struct MachineView(Server);

impl View for MachineView {
    fn applied(&self) -> LogId {
        self.0.node.read_unconverted(|last, _| last)
    }

    fn stored_at_start(&self) -> Index {
        Index::ZERO
    }

    fn runs_current_release(&self) -> bool {
        self.0.side == Side::New
    }

    fn has_upgraded_by_itself(&self) -> bool {
        let newest = self.0.reference.test.new.version();
        self.0.node.read_unconverted(|_, state| state.is_some_and(|state| state.version() == newest))
    }

    fn state_hash(&self) -> (Index, u64) {
        self.0
            .node
            .read_unconverted(|last, state| (last.index, state.map_or(0, |state| hash(&encoded(state)))))
    }

    fn raft(&self) -> &dyn Admin {
        self.0.node.raft()
    }

    fn as_any(&self) -> &dyn Any {
        self
    }
}

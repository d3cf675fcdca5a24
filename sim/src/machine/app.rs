//! A user's [`Machine`] as an [`App`].

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use madsim::task::JoinHandle;
use parking_lot::Mutex;
use raft::clock::BoxFuture;
use raft::core::{Index, LogId};
use raft::machine::{Machine, Node, Options};
use raft::node::StopReason;

use super::Test;
use super::encoding::encoded;
use super::reference::{NodeObserver, Reference};
use super::server::{Tested, serve};
use super::workload::MachineWorkload;
use crate::app::admin::Admin;
use crate::app::{App, DurableStore, NoDurableStore, Process, Start, View, Workload, WorkloadSetup};
use crate::context::RunContext;
use crate::explain::trace::hash;

/// Simulated runs of one type.
pub(crate) struct MachineApp<M: Machine> {
    test: Arc<Test<M>>,
    /// The correct states in the one run of this process.
    reference: Mutex<Option<Arc<Reference<M>>>>,
}

impl<M: Machine> MachineApp<M> {
    pub(crate) fn new(test: Test<M>) -> Self {
        Self { test: Arc::new(test), reference: Mutex::default() }
    }

    fn reference(&self, context: &RunContext) -> Arc<Reference<M>> {
        let mut reference = self.reference.lock();
        let new = || Arc::new(Reference::new(Arc::clone(&self.test), context));
        Arc::clone(reference.get_or_insert_with(new))
    }
}

impl<M: Machine> App for MachineApp<M> {
    fn durable_store(&self, _: &RunContext, _: u8) -> Box<dyn DurableStore> {
        Box::new(NoDurableStore)
    }

    fn start(&self, start: Start) -> BoxFuture<'static, Result<Box<dyn Process>, String>> {
        let Start { context, node, options, environment, .. } = start;
        let observer = Arc::new(NodeObserver { node, reference: self.reference(&context) });
        // A client waits longer than that, so that it usually gets an answer.
        let timeout = Duration::from_nanos(context.scenario.workload.timeout_ns) * 3 / 4;
        Box::pin(async move {
            let address = format!("n{node}:client");
            let listener = environment.net.listen(&address).await.map_err(|error| error.to_string())?;
            let options = Options { raft: options, timeout };
            let started = Node::start_with(options, environment, Some(observer));
            let node: Node<Tested<M>> = started.await.map_err(|error| error.to_string())?;
            let server = madsim::task::spawn(serve(node.clone(), listener));
            Ok(Box::new(MachineProcess { node, server }) as Box<dyn Process>)
        })
    }

    fn workload(&self, setup: WorkloadSetup) -> Box<dyn Workload> {
        let reference = self.reference(&setup.context);
        Box::new(MachineWorkload::new(Arc::clone(&self.test), reference, setup))
    }
}

struct MachineProcess<M: Machine> {
    node: Node<Tested<M>>,
    server: JoinHandle<()>,
}

impl<M: Machine> Process for MachineProcess<M> {
    fn view(&self) -> Arc<dyn View> {
        Arc::new(MachineView(self.node.clone()))
    }

    fn stopped(&self) -> BoxFuture<'_, Arc<StopReason>> {
        Box::pin(self.node.stopped())
    }

    fn shut_down(self: Box<Self>) -> BoxFuture<'static, Arc<StopReason>> {
        Box::pin(async move {
            self.server.abort();
            self.node.shutdown().await
        })
    }
}

struct MachineView<M: Machine>(Node<Tested<M>>);

impl<M: Machine> View for MachineView<M> {
    fn applied(&self) -> LogId {
        self.0.read_local(|last, _| last)
    }

    fn state_hash(&self) -> (Index, u64) {
        self.0.read_local(|last, state| (last.index, hash(&encoded(state))))
    }

    fn raft(&self) -> &dyn Admin {
        self.0.raft()
    }

    fn as_any(&self) -> &dyn Any {
        self
    }
}

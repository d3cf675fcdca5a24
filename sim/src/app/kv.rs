//! The key-value store as an [`App`]: complete nodes with their client ports.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io::ErrorKind;
use std::sync::Arc;

use kv::server::{Node, NodeError, NodeSetup, ServerLimits, ServerOptions};
use kv::state_machine::{KvOptions, SessionLimits};
use kv::store::StoreKind;
use kv::version::ClusterVersion;
use raft::clock::BoxFuture;
use raft::core::NodeId;
use raft::node::{Environment, NodeOptions, StartError, StopReason};
use tokio::sync::mpsc;

use super::clients::KvWorkload;
use super::durable_store::{MemoryStore, SledImages};
use super::{App, DurableStore, Process, Start, View, Workload, WorkloadSetup};
use crate::constants::{draw, draw_ms, draw_size};
use crate::context::RunContext;
use crate::harsh::HarshWorkload;
use crate::harsh::deletes::{Variant, compacts_through_etcd_api};
use crate::harsh::stranded;
use crate::scenario;
use crate::workload::view::{FinishRequest, KvView, previous_release};
use crate::workload::{etcd_api, grpc};

/// The memory for recent events on the nodes, in turn.
const WATCH_BYTES_MAX: [usize; 3] = [0, 1 << 10, 1 << 20];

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
        let Start { context, node, mut options, environment, store, is_store_damaged } = start;
        let Ok(store) = store.downcast::<StoreKind>() else { panic!("the store of another app") };
        let id = options.core.id;
        let kv = kv_options(&context, &options, *store);
        let mut server = server_options(&context, node);
        let variant = Variant::of(&context);
        match variant {
            Some(Variant::Rewrites) => server.requests.request_bytes_max = 12 << 10,
            Some(Variant::RareSnapshots) => options.snapshot_log_bytes = Variant::LONG_LOG_BYTES,
            Some(Variant::LastCopy) => options.scrub_bytes_per_second = 0,
            Some(Variant::OldValues) | None => {}
        }
        let has_etcd_api = context.has_etcd_api
            || variant == Some(Variant::OldValues)
            || stranded::is_checked(&context)
            || compacts_through_etcd_api(&context);
        server.front_end = has_etcd_api.then(|| grpc::front_end(&context, node, &environment));
        server.auto_compaction = etcd_api::auto_compaction(&context);
        let setup = NodeSetup { raft: options, kv, server };
        Box::pin(async move {
            let running = start_release(&context, node, is_store_damaged, setup, environment).await;
            let (running, supported) = running.map_err(|error| error.to_string())?;
            if let Some(moved) = context.network.last_move(crate::cluster::host(node)) {
                tokio::spawn(running.raft().search_for_members(moved.seeds));
            }
            // A harsh run damages the store of a running node too, so an intact one at this start says nothing about the next.
            if !context.scenario.harsh || running.lost_store().is_some() {
                context.invariants.check(|rules| rules.stable_storage.store_opened(id, running.lost_store()));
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
        if setup.context.scenario.harsh {
            Box::new(HarshWorkload::new(setup))
        } else {
            Box::new(KvWorkload::new(setup))
        }
    }

    fn has_previous_release(&self) -> bool {
        true
    }

    fn has_harsh_runs(&self) -> bool {
        true
    }

    fn has_etcd_api(&self) -> bool {
        true
    }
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
        let previous = previous_release(context);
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

/// The options of the store of a node with these options for its consensus.
pub(crate) fn kv_options(context: &RunContext, raft: &NodeOptions, store: StoreKind) -> KvOptions {
    let (workload, checkpoint_bytes) =
        (&context.scenario.workload, context.scenario.storage.checkpoint_bytes);
    KvOptions {
        dir: raft.data_dir.join("store"),
        store,
        sessions: SessionLimits {
            sessions_max: workload.sessions_max as usize,
            responses_max: workload.responses_max as usize,
            response_bytes_max: if Variant::of(context) == Some(Variant::OldValues) {
                1 << 20
            } else {
                draw("response_bytes_max", 1 << 10, &[0, 1 << 20])
            },
        },
        // A few rows, so that other jobs run in between.
        step_bytes: checkpoint_bytes as usize
            / if context.scenario.extreme { 8 } else { draw("steps of a checkpoint", 8, &[1, 3]) },
        dead_bytes_min: draw("checkpoints of dead bytes", 1, &[0, 8]) * checkpoint_bytes,
    }
}

fn server_options(context: &RunContext, node: u8) -> ServerOptions {
    let address = |node: u8| (NodeId(node.into()), format!("n{node}:client"));
    let (id, listen) = address(node);
    let mut server =
        ServerOptions::new(id, listen, (1..=context.scenario.nodes).map(address).collect::<BTreeMap<_, _>>());
    let (usual, turn) =
        (ServerLimits::default(), usize::from(node) + draw("the turn of watch_bytes_max", 0, &[1, 2]));
    server.limits = ServerLimits {
        connections_max: draw("connections_max", usual.connections_max, &[64]),
        requests_per_connection_max: draw_size(
            "requests_per_connection_max",
            usual.requests_per_connection_max,
            &[2, 16],
        ),
        proposals_max: draw_size("proposals_max", 64, &[2, 8]),
        proposal_bytes_max: draw_size("proposal_bytes_max", usual.proposal_bytes_max, &[64 << 10, 2 << 20]),
        reads_max: draw_size("reads_max", usual.reads_max, &[2, 16]),
        // On some nodes, watchers must often read the history.
        watch_bytes_max: WATCH_BYTES_MAX
            [if context.scenario.extreme { 0 } else { turn % WATCH_BYTES_MAX.len() }],
    };
    server.handshake_timeout = draw_ms("the server's handshake_timeout", 5_000, &[1_000]);
    server.idle_max = draw_ms("the server's idle_max", 300_000, &[2_000]);
    server.shutdown_timeout = draw_ms("shutdown_timeout", 500, &[0, 50, 5_000]);
    server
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
            memory: Arc::clone(self.node.memory()),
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

//! A user's type on the [operator's](crate::operator) pods.
//!
//! The operator's rules ask which writes a state has, and a user's type cannot tell. So it runs inside one that numbers them.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raft::core::{Index, NodeId};
use raft::lineage;
use raft::machine::raw::{Instance, Kept, Known, MachineDir, Parts, RawNode, RawRecovery, Versions};
use raft::machine::{Context, Healing, Machine, Options, RecoveryError, Reply, decode, encode};
use raft::node::StopReason;
use raft::supervisor::decide::Bootstrap;
use serde::{Deserialize, Serialize};

use crate::env::disk::SimDisk;
use crate::operator::small_node::{self, DATA_DIR};
use crate::operator::{Keys, Pods, Service, name};
use crate::random::Random;
use crate::simulation::MILLISECOND;

const INDEXES_RISE: &str = "no index is used again after a recovery";
const BACKUP: &str = "/backup";

#[derive(Default, Clone, Serialize, Deserialize)]
struct Numbered<M> {
    machine: M,
    keys: Keys,
}

impl<M: Machine> Machine for Numbered<M> {
    type Command = (u32, M::Command);
    /// The index.
    type Response = u64;
    const SKIPS_PANICS: bool = M::SKIPS_PANICS;

    fn apply(&mut self, (key, command): Self::Command, context: &Context) -> u64 {
        self.machine.apply(command, context);
        self.keys.insert(key);
        context.index()
    }

    fn next_deadline(&self) -> Option<Duration> {
        self.machine.next_deadline()
    }

    fn on_deadline(&mut self, context: &Context) {
        self.machine.on_deadline(context);
    }
}

fn numbered<M: Machine>(state: &Instance) -> &Numbered<M> {
    state.downcast().expect("the pods have one version")
}

type DrawNumbered = dyn Fn(&mut Random, &Instance, u32) -> Vec<u8> + Send + Sync;

/// A user's type as a [`Service`]. Clones share their state.
#[derive(Clone)]
pub(crate) struct OnPods {
    versions: Arc<Versions>,
    draw: Arc<DrawNumbered>,
    keys: fn(&Instance) -> Keys,
    /// The highest index that each cluster has acknowledged.
    indexes: Arc<Mutex<BTreeMap<u128, u64>>>,
}

impl OnPods {
    pub(crate) fn new<M: Machine>(
        draw: impl Fn(&mut Random, &M) -> M::Command + Send + Sync + 'static,
    ) -> Self {
        Self {
            versions: Arc::new(Versions::of::<Numbered<M>>()),
            draw: Arc::new(move |random, state, key| {
                encode(&(key, draw(random, &numbered::<M>(state).machine))).expect("a command can be encoded")
            }),
            keys: |state| numbered::<M>(state).keys.clone(),
            indexes: Arc::default(),
        }
    }
}

/// Whether the last start on a volume was asked to recover. A program must not do that twice.
#[derive(Default)]
pub(crate) struct WasForced(bool);

impl Service for OnPods {
    type Response = Reply;
    type Store = WasForced;
    type Reader = RawNode;
    type Attachment = ();

    fn read(&self, node: &RawNode) -> (Index, Keys) {
        node.read(|last, state| (last.index, (self.keys)(state)))
    }

    async fn serve(pods: &Pods<Self>, pod: usize, seed: u64, disk: &SimDisk) -> Result<(), String> {
        let (versions, time) = (Arc::clone(&pods.service.versions), pods.context.time.clone());
        let environment = pods.environment(pod, seed, disk);
        if pods.configure(pod, |it| !std::mem::replace(&mut it.volume.store.0, it.is_forced) && it.is_forced)
        {
            let (options, unix_ms) = (options(pods, pod, seed, NodeId(1)), time.now_ns() / MILLISECOND);
            let recover = async {
                RawRecovery::prepare(Arc::clone(&versions), &options, environment.clone(), Vec::new())
                    .await?
                    .apply(move || unix_ms)
                    .await
            };
            match Box::pin(recover).await {
                Ok(_) => pods.note(&format!("p{pod} recovers")),
                // The operator waits for this refusal.
                Err(error) if pods.expects_exit(&error.to_string()) => return Err(error.to_string()),
                Err(error @ (RecoveryError::Refused(_) | RecoveryError::NoMember { .. })) => {
                    pods.note(&format!("p{pod}: {error}"))
                }
                Err(error) => return Err(error.to_string()),
            }
        }
        let wall_clock = Arc::new(move || time.now_ns() / MILLISECOND);
        let known = known(pods, pod, seed, disk)?;
        let parts = Parts { versions, environment, observer: None, wall_clock: Some(wall_clock) };
        let node = RawNode::start(known, parts).await.map_err(|error| error.to_string())?;
        loop {
            let raft = node.raft().clone();
            pods.started(pod, &raft, node.clone());
            let reason = tokio::select! {
                biased;
                reason = raft.stopped() => reason,
                never = Box::pin(write(pods, pod, &node, seed)) => match never {},
            };
            pods.ended(pod, pods.configure(pod, |it| it.heals) && !matches!(*reason, StopReason::Failed(_)));
            let has_successor = async {
                while node.raft().leadership().has_changed().is_err() {
                    pods.context.time.sleep(20 * MILLISECOND).await;
                }
            };
            tokio::select! {
                biased;
                reason = node.stopped() => return if *reason == StopReason::Removed { Ok(()) } else { Err(reason.to_string()) },
                () = has_successor => {}
            }
        }
    }

    fn recover(pods: &Pods<Self>, from: &[usize], seed: u64, prepared: impl FnOnce()) -> Result<(), String> {
        let dir = |&pod: &usize| {
            let disk = pods.configure(pod, |it| it.volume.disk.clone());
            MachineDir::new(Arc::new(disk), DATA_DIR.into(), Arc::clone(&pods.service.versions))
        };
        let kept = Kept::of(&from.iter().map(dir).collect::<Vec<_>>(), &mut |_| {});
        kept.inspect(|_| prepared())
            .and_then(|kept| kept.apply(seed, pods.context.time.now_ns() / MILLISECOND))
            .map(drop)
            .map_err(|error| error.to_string())
    }
}

/// The options of a pod with this id. The other listed pods have ids that no member gets.
fn options(pods: &Pods<OnPods>, pod: usize, seed: u64, id: NodeId) -> Options {
    let own = format!("p{pod}:peer");
    let others = pods.configure(pod, |it| it.list.clone()).into_values().filter(|address| *address != own);
    let mut options = Options::new(id.0, DATA_DIR, (1_000..).zip(others).chain([(id.0, own.clone())]));
    options.raft = small_node::options(id, seed, own, options.raft.members);
    options.timeout = Duration::from_secs(2);
    options
}

/// How the operator starts a pod.
fn known(pods: &Pods<OnPods>, pod: usize, seed: u64, disk: &SimDisk) -> Result<Known, String> {
    let (own, heals, (founding, cluster), identity) =
        pods.configure(pod, |it| (name(it.name), it.heals, it.founding, it.volume.identity()));
    if let Some(identity) = identity.filter(|_| !heals) {
        let mut options = options(pods, pod, seed, identity.member);
        options.raft.join =
            identity.cluster.is_some_and(|record| !record.members.contains_key(&identity.member));
        options.raft.overrides = false;
        return Ok(Known::ById(options));
    }
    let lister = pods.clone();
    let mut healing = Healing::new(&own, DATA_DIR, [(&own, format!("p{pod}:peer"))])
        .with_list(move || Ok(lister.configure(pod, |it| it.list.clone())));
    healing.options = options(pods, pod, seed, NodeId(1));
    if let Some(cluster) = cluster {
        healing = healing.only_in(cluster);
    }
    Ok(Known::ByName(match founding {
        Bootstrap::Never => healing.joining(),
        Bootstrap::Restore => {
            pods.copy_backup(disk, Path::new(BACKUP)).map_err(|error| error.to_string())?;
            healing.restoring(BACKUP)
        }
        _ => healing,
    }))
}

/// A client that writes through the member that runs now.
async fn write(pods: &Pods<OnPods>, pod: usize, node: &RawNode, seed: u64) -> Infallible {
    let ready = async {
        if node.ready().await.is_ok() {
            pods.configure(pod, |it| it.is_ready = true);
        }
        std::future::pending().await
    };
    let (time, cluster, mut random) =
        (&pods.context.time, node.raft().cluster().unwrap_or_default(), Random::new(seed));
    let parent = pods.configure(pod, |it| it.volume.identity()).and_then(|it| lineage::parent(&it.cluster?));
    let writes = async {
        loop {
            time.sleep(150 * MILLISECOND).await;
            if !pods.has_clients() {
                continue;
            }
            let (key, sent_ns) = (pods.next_key(), time.now_ns());
            let command = node.read(|_, state| (pods.service.draw)(&mut random, state, key));
            let Ok(response) = node.call(&command).await else { continue };
            pods.acknowledge(pod, cluster, key, sent_ns);
            let (index, mut indexes) =
                (decode::<u64>(&response).expect("an index"), pods.service.indexes.lock());
            if let Some(earlier) =
                parent.and_then(|parent| indexes.get(&parent)).filter(|earlier| **earlier >= index)
            {
                pods.fail(
                    INDEXES_RISE,
                    format!("k{key} has index {index}, and the old cluster had come to {earlier}"),
                );
            }
            indexes.entry(cluster).and_modify(|highest| *highest = index.max(*highest)).or_insert(index);
        }
    };
    tokio::select! {
        biased;
        never = ready => never,
        never = writes => never,
    }
}

//! The process on a pod: what `raftkv serve --self-healing` does, and a client that writes through its member.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use kv::backup::{self, REVISION_BUMP};
use kv::command::{KeyRange, Operation, Put, Range, Response};
use kv::recovery::{DataDir, Recovery};
use kv::server::{
    Api, FrontEnd, Guard, Healing, Node, NodeSetup, Port, RecoveryRequest, RestoreBackup, ServerOptions,
    StartRecovery,
};
use kv::state_machine::{KvOptions, KvReader};
use kv::store::{MemoryDisk, StoreKind};
use kv::wire::Contact;
use raft::clock::timeout;
use raft::core::{Index, Member, NodeId};
use raft::disk::{Disk, SharedDisk};
use raft::net::{BoxStream, Remote};
use raft::node::{Environment, StopReason};
use sim_engine::operator::small_node::{self, DATA_DIR};
use sim_engine::operator::{Keys, Pods, Service, Volume, name};

use crate::env::disk::SimDisk;
use crate::simulation::MILLISECOND;

/// Only there to be given the member's API.
struct NoFrontEnd;

impl FrontEnd for NoFrontEnd {
    fn serve(&self, _: BoxStream, _: Remote, _: Port, _: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }
}

/// The key-value store on the operator's pods.
#[derive(Clone)]
pub(super) struct Store;

impl Service for Store {
    type Response = Response;
    type Store = MemoryDisk;
    type Reader = KvReader;
    type Attachment = Api;

    fn cut_power(store: &MemoryDisk) {
        store.cut_power();
    }

    fn read(&self, reader: &KvReader) -> (Index, Keys) {
        (reader.applied().index, keys(reader))
    }

    async fn serve(pods: &Pods<Self>, pod: usize, seed: u64, disk: &SimDisk) -> Result<(), String> {
        Processes(pods.clone()).serve(pod, seed, disk).await
    }

    /// What `raftkv recover --apply` does.
    fn recover(pods: &Pods<Self>, from: &[usize], seed: u64, prepared: impl FnOnce()) -> Result<(), String> {
        let dir = |&pod: &usize| {
            let disk = pods.configure(pod, |it| it.volume.disk.clone());
            DataDir::new(Arc::new(disk), DATA_DIR.into(), Processes(pods.clone()).setup(pod, seed).kv)
        };
        let recovery = Recovery::prepare(&from.iter().map(dir).collect::<Vec<_>>(), &mut |_| {});
        recovery
            .inspect(|_| prepared())
            .and_then(|it| it.apply(seed, &mut |_| {}))
            .map(drop)
            .map_err(|error| error.to_string())
    }
}

fn keys(reader: &KvReader) -> Keys {
    let all = reader.range(&Range { keys_only: true, ..Range::of(KeyRange::Prefix("k".into())) });
    all.iter()
        .flat_map(|all| &all.kvs)
        .filter_map(|pair| str::from_utf8(&pair.key[1..]).ok()?.parse().ok())
        .collect()
}

/// Empties the store if the member's files are gone.
fn follow_files(Volume { disk, store, .. }: &Volume<Store>) {
    if !disk.is_off() && matches!(disk.exists(&Path::new(DATA_DIR).join("store")), Ok(false)) {
        store.clear();
    }
}

struct Processes(Pods<Store>);

impl Deref for Processes {
    type Target = Pods<Store>;

    fn deref(&self) -> &Pods<Store> {
        &self.0
    }
}

impl Processes {
    async fn serve(&self, pod: usize, seed: u64, disk: &SimDisk) -> Result<(), String> {
        let (environment, setup) = (self.environment(pod, seed, disk), self.setup(pod, seed));
        let (own, list, is_forced, heals, (founding, cluster)) =
            self.configure(pod, |it| (name(it.name), it.list.clone(), it.is_forced, it.heals, it.founding));
        let recovery = StartRecovery {
            dir: DataDir::new(environment.disk.clone(), DATA_DIR.into(), setup.kv),
            listen: setup.raft.listen,
            addresses: list.values().cloned().collect(),
            peer: setup.raft.peer,
            environment: environment.clone(),
            seed,
        };
        recovery
            .run(is_forced.then_some(RecoveryRequest::Forced), |_| self.note(&format!("p{pod} recovers")))
            .await?;
        self.renew_store(pod);
        if !heals {
            let others: Vec<String> =
                list.into_iter().filter(|(name, _)| *name != own).map(|(_, at)| at).collect();
            return Box::pin(self.serve_guarded(pod, seed, &others, environment)).await;
        }
        let restore = self.restorer(pod, environment.disk.clone());
        let pods = self.0.clone();
        // Each round begins here, also the one after the files were set aside.
        let list = Arc::new(move || {
            pods.configure(pod, |it| {
                follow_files(&it.volume);
                Ok(it.list.clone())
            })
        });
        let healing = Healing::new(own, list, &self.setup(pod, seed), environment)
            .founding(founding, cluster)
            .restoring(restore);
        loop {
            let node = healing.start(&self.served(pod, seed)).await.map_err(|error| error.to_string())?;
            self.started(pod, node.raft(), node.reader().clone());
            let reason = tokio::select! {
                biased;
                reason = healing.run(&node) => reason,
                never = self.write(pod, &node) => match never {},
            };
            self.ended(pod, *reason == StopReason::Removed);
            if *reason != StopReason::Removed {
                return Err(reason.to_string());
            }
            if !healing.set_aside(node).await.map_err(|error| error.to_string())? {
                return Ok(());
            }
        }
    }

    /// A member without self-healing.
    async fn serve_guarded(
        &self,
        pod: usize,
        seed: u64,
        others: &[String],
        environment: Environment,
    ) -> Result<(), String> {
        let identity = self.configure(pod, |it| it.volume.identity()).expect("it is a member");
        let (mut setup, id) = (self.served(pod, seed), identity.member);
        setup.raft.members = setup.raft.members.into_values().map(|own| (id, own)).collect();
        setup.raft.join = identity.cluster.is_some_and(|record| !record.members.contains_key(&id));
        setup.server.clients = setup.server.clients.into_values().map(|own| (id, own)).collect();
        (setup.raft.core.id, setup.server.id, setup.raft.overrides) = (id, id, false);
        let guard = Guard::new(others, &setup, environment);
        let node = guard.start(&setup).await.map_err(|error| error.to_string())?;
        self.started(pod, node.raft(), node.reader().clone());
        let reason = tokio::select! {
            biased;
            reason = guard.run(&node) => reason,
            never = self.write(pod, &node) => match never {},
        };
        self.ended(pod, false);
        if *reason != StopReason::Removed {
            return Err(reason.to_string());
        }
        guard.confirm_removal(node).await.map_err(|error| error.to_string())
    }

    /// The setup of a node that clients use.
    fn served(&self, pod: usize, seed: u64) -> NodeSetup {
        let (mut setup, pods) = (self.setup(pod, seed), self.0.clone());
        setup.server.front_end = Some(Arc::new(move |api| {
            let former = pods.configure(pod, |it| it.attachment.replace(api));
            drop(former);
            Arc::new(NoFrontEnd)
        }));
        setup
    }

    fn restorer(&self, pod: usize, disk: SharedDisk) -> RestoreBackup {
        let pods = self.0.clone();
        Arc::new(move || {
            pods.note(&format!("p{pod} restores the backup"));
            let path = Path::new("/backup");
            pods.copy_backup(&*disk, path).map_err(|error| error.to_string())?;
            pods.may_lose_power(pod);
            backup::restore(&disk, path, DATA_DIR.as_ref(), REVISION_BUMP)
                .map(drop)
                .map_err(|error| error.to_string())
        })
    }

    async fn write(&self, pod: usize, node: &Node) -> Infallible {
        let ready = async {
            node.ready().await;
            self.configure(pod, |it| it.is_ready = true);
            std::future::pending().await
        };
        let (time, cluster) = (&self.context.time, node.raft().cluster().unwrap_or_default());
        let writes = async {
            loop {
                time.sleep(150 * MILLISECOND).await;
                let api = self.configure(pod, |it| it.attachment.clone());
                let Some(api) = api.filter(|_| self.has_clients()) else { continue };
                let (key, sent_ns) = (self.next_key(), time.now_ns());
                let put = api.operate(Operation::Put(Put::new(format!("k{key}"), "v")));
                if let Ok(Ok(_)) = timeout(&self.clock(), Duration::from_secs(2), put).await {
                    self.acknowledge(cluster, key, sent_ns);
                }
            }
        };
        tokio::select! {
            biased;
            never = ready => never,
            never = writes => never,
        }
    }

    fn setup(&self, pod: usize, seed: u64) -> NodeSetup {
        let (id, peer, client) = (NodeId(1), format!("p{pod}:peer"), format!("p{pod}:client"));
        let context =
            Contact { client: client.clone(), name: self.configure(pod, |it| name(it.name)) }.to_context();
        let members = [(id, Member { context, ..Member::at(&peer) })].into();
        let raft = small_node::options(id, seed, peer, members);
        let (disk, store) = self.configure(pod, |it| (it.volume.disk.clone(), it.volume.store.clone()));
        store.powered_like(move || disk.is_off());
        let kv = KvOptions::new(raft.data_dir.join("store"), StoreKind::Memory(store));
        NodeSetup { raft, kv, server: ServerOptions::new(id, client, BTreeMap::new()) }
    }
}

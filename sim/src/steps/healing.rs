//! The process on a pod: the supervisor that `raftkv serve` runs, and a client that writes through its member.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use kv::backup::{self, REVISION_BUMP};
use kv::client::Consistency;
use kv::command::{KeyRange, Operation, Put, Range, Response};
use kv::internal::{Host, supervise};
use kv::recovery::{DataDir, Plan, Recovery};
use kv::server::{Api, FrontEnd, Node, NodeSetup, Port, ServerOptions};
use kv::state_machine::{KvOptions, KvReader};
use kv::store::{MemoryDisk, StoreKind};
use kv::wire::Contact;
use raft::clock::timeout;
use raft::core::{Index, Member, NodeId};
use raft::datadir::RecoveryRequest;
use raft::disk::{Disk, SharedDisk};
use raft::net::{BoxStream, Remote};
use raft::node::{NodeOptions, StopReason};
use raft::supervisor::decide::{Bootstrap, BootstrapIntent, LeftOut, NamedRestore};
use raft::supervisor::{Intent, Members, RestoreBackup, SelfHealing, StopCause};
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

    const HAS_FLAGS: bool = true;

    fn cut_power(store: &MemoryDisk) {
        store.cut_power();
    }

    fn read(&self, reader: &KvReader) -> (Index, Keys) {
        (reader.applied().index, keys(reader))
    }

    async fn answers_read(pods: &Pods<Self>, pod: usize) -> bool {
        let Some(api) = pods.configure(pod, |it| it.attachment.clone()) else { return false };
        let read = api.data().range(Range::of(KeyRange::Prefix("k".into())), Consistency::Linearizable);
        matches!(timeout(&pods.clock(), Duration::from_millis(500), read).await, Ok(Ok(_)))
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

/// Restores the operator's backup on a pod. `begins` is called before the data directory changes.
fn restore(pods: &Pods<Store>, pod: usize, disk: &SharedDisk, begins: impl FnOnce()) -> io::Result<()> {
    pods.note(&format!("p{pod} restores the backup"));
    let path = Path::new("/backup");
    pods.copy_backup(&**disk, path)?;
    begins();
    backup::restore(disk, path, DATA_DIR.as_ref(), REVISION_BUMP).map(drop).map_err(io::Error::other)
}

struct Processes(Pods<Store>);

impl Deref for Processes {
    type Target = Pods<Store>;

    fn deref(&self) -> &Pods<Store> {
        &self.0
    }
}

/// One process, as the store's supervisor sees it.
struct Process<'a> {
    pods: &'a Processes,
    pod: usize,
    dir: DataDir,
}

impl Host for Process<'_> {
    fn dir_to_recover(&self) -> DataDir {
        self.dir.clone()
    }

    fn recovering(&self, _: &Plan) {
        self.pods.note(&format!("p{} recovers", self.pod));
    }

    /// The store is not on the simulated disk, so a recovery cannot remove it.
    fn prepared(&self, _: &NodeOptions) {
        self.pods.configure(self.pod, |it| {
            if it.volume.identity().is_none_or(|identity| !identity.log_created) {
                it.volume.store.clear();
            }
        });
    }

    fn started(&self, node: &Node) {
        self.pods.started(self.pod, node.raft(), node.reader().clone());
    }

    fn serve<'a>(&'a self, node: &'a Node) -> BoxFuture<'a, Infallible> {
        Box::pin(self.pods.write(self.pod, node))
    }

    fn stopping(&self, _: StopCause) {
        let may_move_files = self.pods.configure(self.pod, |it| it.heals);
        self.pods.ended(self.pod, may_move_files);
    }
}

impl Processes {
    async fn serve(&self, pod: usize, seed: u64, disk: &SimDisk) -> Result<(), String> {
        let environment = self.environment(pod, seed, disk);
        if self.configure(pod, |it| std::mem::take(&mut it.restores_first)) {
            restore(self, pod, &environment.disk, || {}).map_err(|error| error.to_string())?;
        }
        let mut setup = self.served(pod, seed);
        let intent = self.intent(pod, environment.disk.clone());
        if matches!(intent.members, Members::ByAddress) {
            self.number_members(pod, &mut setup);
        }
        let dir = DataDir::new(environment.disk.clone(), DATA_DIR.into(), setup.kv.clone());
        let process = Process { pods: self, pod, dir };
        let ended = supervise(intent, &setup, &environment, &process, Box::pin(std::future::pending())).await;
        let reason = ended.map_err(|failure| failure.to_string())?;
        if *reason == StopReason::Removed {
            return Ok(());
        }
        self.ended(pod, false);
        Err(reason.to_string())
    }

    /// What the pod's flags say.
    fn intent(&self, pod: usize, disk: SharedDisk) -> Intent {
        let pods = self.0.clone();
        // Each round begins here, also the one after a quarantine.
        let list = Arc::new(move || {
            pods.configure(pod, |it| {
                follow_files(&it.volume);
                Ok(it.list.clone())
            })
        });
        let listed = self.configure(pod, |it| it.list.len());
        let restorer =
            (0..listed).find(|pod| self.configure(*pod, |it| it.founding.0 == Bootstrap::Restore)).map(name);
        let restore = Some(self.restorer(pod, disk));
        self.configure(pod, |it| {
            let name = name(it.name);
            let (founding, cluster) = it.founding;
            let bootstrap = match founding {
                Bootstrap::Restore => BootstrapIntent::Restore { by: name.clone() },
                Bootstrap::Never if let Some(by) = restorer => BootstrapIntent::Restore { by },
                Bootstrap::Never => BootstrapIntent::BackupsExist { advice: "there are backups".to_owned() },
                Bootstrap::AloneIfUnopposed => BootstrapIntent::RestoredAlone,
                _ => BootstrapIntent::New,
            };
            let mut others = it.list.clone();
            others.remove(&name);
            let mut named = it.list.clone();
            named.retain(|_, address| it.left_out.iter().all(|pod| *address != format!("p{pod}:peer")));
            let named_restore = NamedRestore {
                own_name: name.clone(),
                named,
                listed: it.list.clone(),
                has_list_file: it.has_list_file,
                heals: it.heals,
            };
            let list_file = it.has_list_file.then(|| Arc::clone(&list) as _);
            let healing = SelfHealing { name, list, bootstrap, cluster, restore };
            Intent {
                members: if it.heals { Members::SelfHealing(healing) } else { Members::ByAddress },
                others: others.into_values().collect(),
                list_file,
                left_out: if it.left_out.is_empty() { LeftOut::default() } else { named_restore.left_out() },
                recover: it
                    .is_forced
                    .then_some(RecoveryRequest::Forced)
                    .or(it.recovers.map(RecoveryRequest::Of)),
            }
        })
    }

    /// As etcd's flags do it: a member has its stored id, and the others are numbered in the order of the list.
    fn number_members(&self, pod: usize, setup: &mut NodeSetup) {
        let options = &mut setup.raft;
        let own = options.members.remove(&options.core.id).unwrap_or_default();
        self.configure(pod, |it| match it.volume.identity().filter(|identity| identity.cluster.is_some()) {
            Some(identity) => options.core.id = identity.member,
            None => {
                options.members = (1..).map(NodeId).zip(it.list.values().map(Member::at)).collect();
                options.members.retain(|id, _| !it.left_out.contains(&(id.0 as usize - 1)));
                options.core.id = NodeId(if it.list.len() == 1 { 1 } else { pod as u64 + 1 });
                options.join = it.founding.0 == Bootstrap::Never;
            }
        });
        options.members.insert(options.core.id, own);
        options.overrides = false;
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
        Arc::new(move || restore(&pods, pod, &disk, || pods.may_lose_power(pod)))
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
                    self.acknowledge(pod, cluster, key, sent_ns);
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

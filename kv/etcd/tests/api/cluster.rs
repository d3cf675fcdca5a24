//! A cluster in this process, on loopback, and clients of etcd's API for it.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt;
use kv::client::{Client, ClientOptions};
use kv::server::{Node, NodeSetup, ServerLimits, ServerOptions};
use kv::state_machine::KvOptions;
use kv::store::{MemoryDisk, StoreKind};
use raft::blocking::SharedBlocking;
use raft::clock::{BoxFuture, RealClock};
use raft::core::{self, NodeId};
use raft::disk::RealDisk;
use raft::identity::{self, Identity};
use raft::net::{BoxStream, Listener, Net, RealNet, Remote};
use raft::node::{Environment, NodeOptions};
use raft::wal::WalOptions;
use tempfile::TempDir;
use testkit::in_memory::TestClock;
use tonic::transport::{Channel, Endpoint};

/// How often watches without events report their progress.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// How many connections a member accepts.
pub(crate) const CONNECTIONS_MAX: usize = 100;

/// Loopback with names instead of ports. The operating system chooses the ports, so tests never compete for one.
#[derive(Clone, Default)]
struct NamedNet {
    addresses: Arc<Mutex<BTreeMap<String, String>>>,
    /// The name that new connections of clients have proved, as if by a certificate.
    certified: Arc<Mutex<Option<String>>>,
}

/// A listener for clients.
struct Certifying(Box<dyn Listener>, NamedNet);

impl Listener for Certifying {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(BoxStream, Remote)>> {
        Box::pin(async {
            let (stream, from) = self.0.accept().await?;
            if let Some(name) = self.1.certified.lock().unwrap().clone() {
                from.prove(name);
            }
            Ok((stream, from))
        })
    }

    fn local_address(&self) -> String {
        self.0.local_address()
    }
}

impl NamedNet {
    fn address(&self, name: &str) -> Option<String> {
        self.addresses.lock().unwrap().get(name).cloned()
    }
}

impl Net for NamedNet {
    fn connect(&self, name: &str) -> BoxFuture<'static, io::Result<BoxStream>> {
        let address = self.address(name);
        Box::pin(async move { RealNet.connect(&address.ok_or(io::ErrorKind::ConnectionRefused)?).await })
    }

    fn listen(&self, name: &str) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        let (net, name) = (self.clone(), name.to_owned());
        Box::pin(async move {
            let listener = RealNet.listen("127.0.0.1:0").await?;
            let is_for_clients = name.starts_with("client");
            net.addresses.lock().unwrap().insert(name, listener.local_address());
            Ok(if is_for_clients { Box::new(Certifying(listener, net)) } else { listener })
        })
    }
}

fn client(id: u64) -> String {
    format!("client{id}")
}

/// The address of a member for other members.
pub(crate) fn peer(id: u64) -> String {
    format!("peer{id}:2380")
}

/// The options of a member. `client` returns the address at which a member says that clients reach it.
fn setup(dir: &TempDir, id: u64, nodes: u64, client: impl Fn(u64) -> String) -> NodeSetup {
    // The seed decides the cluster's id. Like real nodes, those of two clusters have different ones.
    let seed = BuildHasherDefault::<DefaultHasher>::default().hash_one((dir.path(), id));
    let core = core::Config {
        seed,
        // Long enough for a leader to stay on a busy machine.
        election_timeout_ticks: if nodes > 1 { 100 } else { 30 },
        heartbeat_ticks: 3,
        ..core::Config::new(NodeId(id))
    };
    let member = |n| core::Member { context: client(n).into(), ..core::Member::at(peer(n)) };
    let members = (1..=nodes).map(|n| (NodeId(n), member(n))).collect();
    // As with etcd's options, a member is told only its own address for clients.
    let clients = BTreeMap::from([(NodeId(id), client(id))]);
    let data_dir = dir.path().join(id.to_string());
    let mut raft = NodeOptions::new(core, data_dir.clone(), peer(id), members);
    raft.wal = WalOptions { segment_bytes: 8 << 20, recycled_max: 0 };
    let mut server = ServerOptions::new(NodeId(id), format!("client{id}"), clients);
    server.limits = ServerLimits { connections_max: CONNECTIONS_MAX, ..ServerLimits::default() };
    let options = etcd::Options { progress_interval: PROGRESS_INTERVAL, ..etcd::Options::default() };
    server.front_end = Some(etcd::front_end(options, etcd::Metrics::default()));
    let kv = KvOptions::new(data_dir.join("store"), StoreKind::Memory(MemoryDisk::default()));
    NodeSetup { raft, kv, server }
}

async fn start(net: &NamedNet, setup: NodeSetup) -> Node {
    let environment = Environment { net: Arc::new(net.clone()), ..Environment::real() };
    Node::start(setup, environment).await.unwrap_or_else(|error| panic!("{error}"))
}

/// A running cluster. It stops when it is dropped.
pub(crate) struct Cluster {
    net: NamedNet,
    pub(crate) nodes: Vec<Node>,
    dir: TempDir,
}

impl Cluster {
    pub(crate) async fn start(nodes: u64) -> Self {
        Self::start_at(nodes, client).await
    }

    /// Starts members whose options `change` has adjusted.
    pub(crate) async fn start_with(nodes: u64, change: impl Fn(&mut NodeSetup)) -> Self {
        let (net, dir) = (NamedNet::default(), tempfile::tempdir().unwrap());
        let starting = (1..=nodes).map(|id| {
            let mut setup = setup(&dir, id, nodes, client);
            change(&mut setup);
            start(&net, setup)
        });
        let nodes = futures_util::future::join_all(starting).await;
        Self { net, nodes, dir }
    }

    /// Starts one member that stays at the oldest cluster version.
    pub(crate) async fn start_oldest() -> Self {
        let (net, dir) = (NamedNet::default(), tempfile::tempdir().unwrap());
        let environment = Environment { net: Arc::new(net.clone()), ..Environment::real() };
        let node =
            Node::start_up_to(kv::version::ClusterVersion::OLDEST, setup(&dir, 1, 1, client), environment);
        let nodes = vec![node.await.unwrap()];
        Self { net, nodes, dir }
    }

    /// Starts one member whose threads come from `blocking`.
    pub(crate) async fn start_on(blocking: SharedBlocking) -> Self {
        let (net, dir) = (NamedNet::default(), tempfile::tempdir().unwrap());
        let environment = Environment { net: Arc::new(net.clone()), blocking, ..Environment::real() };
        let node = Node::start(setup(&dir, 1, 1, client), environment).await.unwrap();
        Self { net, nodes: vec![node], dir }
    }

    /// Starts one member whose time runs ahead after `tokio::time::pause`.
    pub(crate) async fn start_pausable(change: impl FnOnce(&mut NodeSetup)) -> Self {
        let net = NamedNet::default();
        let dir = tempfile::tempdir().unwrap();
        let mut setup = setup(&dir, 1, 1, client);
        change(&mut setup);
        let environment =
            Environment { net: Arc::new(net.clone()), clock: Arc::new(TestClock), ..Environment::real() };
        let node = Node::start(setup, environment).await.unwrap();
        Self { net, nodes: vec![node], dir }
    }

    /// Starts members that give other addresses to clients.
    pub(crate) async fn start_at(nodes: u64, client: fn(u64) -> String) -> Self {
        Self::start_in(tempfile::tempdir().unwrap(), nodes, client).await
    }

    /// Starts a cluster from restored data directories, which are named after the members.
    pub(crate) async fn restored(dir: TempDir, nodes: u64) -> Self {
        Self::start_in(dir, nodes, client).await
    }

    async fn start_in(dir: TempDir, nodes: u64, client: fn(u64) -> String) -> Self {
        let net = NamedNet::default();
        let starting = (1..=nodes).map(|id| start(&net, setup(&dir, id, nodes, client)));
        let nodes = futures_util::future::join_all(starting).await;
        Self { net, nodes, dir }
    }

    /// Starts a member of three again.
    pub(crate) async fn start_again(&mut self, id: u64) {
        self.start_again_with(id, |_| {}).await;
    }

    /// The same with options that `change` has adjusted. By default, the member has lost its store.
    pub(crate) async fn start_again_with(&mut self, id: u64, change: impl FnOnce(&mut NodeSetup)) {
        let mut setup = setup(&self.dir, id, 3, client);
        change(&mut setup);
        self.nodes.push(start(&self.net, setup).await);
    }

    /// Starts a member that already has the record of the cluster.
    pub(crate) async fn start_with_record(&mut self, id: u64) {
        let dir = |id: u64| self.dir.path().join(id.to_string());
        let cluster = identity::load(&RealDisk, &dir(1)).unwrap().unwrap().cluster;
        let new = identity::open(&RealDisk, &dir(id), NodeId(id), id).unwrap();
        identity::store(&RealDisk, &dir(id), &Identity { cluster, ..new }).unwrap();
        self.nodes.push(start(&self.net, setup(&self.dir, id, id, client)).await);
    }

    /// Stops the only member, and makes a request while it starts again, slowly.
    pub(crate) async fn request_at_start<F: Future>(
        &mut self,
        request: impl FnOnce(Channel) -> F,
    ) -> F::Output {
        self.nodes.pop().unwrap().shutdown().await;
        self.net.addresses.lock().unwrap().clear();
        let mut starting = Box::pin(start(&self.net, setup(&self.dir, 1, 1, client)));
        while self.net.address("client1").is_none() {
            assert!(starting.as_mut().now_or_never().is_none(), "the member listens before it has started");
            tokio::task::yield_now().await;
        }
        // Longer than a request waits for an election.
        let starting = raft::clock::sleep(&RealClock, Duration::from_millis(400)).then(|()| starting);
        let (node, answer) = futures_util::future::join(starting, request(self.channel(1))).await;
        self.nodes.push(node);
        answer
    }

    /// Makes a request at a second node, which waits to be added to the only member.
    pub(crate) async fn request_at_joiner<F: Future>(&self, request: impl FnOnce(Channel) -> F) -> F::Output {
        let mut setup = setup(&self.dir, 2, 2, client);
        setup.raft.join = true;
        let requesting = async {
            while self.net.address("client2").is_none() {
                tokio::task::yield_now().await;
            }
            request(self.channel(2)).await
        };
        tokio::select! {
            biased;
            _ = Box::pin(start(&self.net, setup)) => panic!("nobody has added the node"),
            answer = requesting => answer,
        }
    }

    /// The address of a member for clients.
    pub(crate) fn address(&self, id: usize) -> String {
        self.net.address(&format!("client{id}")).unwrap()
    }

    /// From now on, clients that connect have a certificate with this name.
    pub(crate) fn certify_clients_as(&self, name: &str) {
        *self.net.certified.lock().unwrap() = Some(name.to_owned());
    }

    /// A client of a member that speaks the private protocol.
    pub(crate) fn private_client(&self, id: usize, token: &str) -> Client {
        let options = ClientOptions { token: etcd::token(token), ..ClientOptions::default() };
        Client::new(Arc::new(RealClock), Arc::new(self.net.clone()), [client(id as u64)], options).unwrap()
    }

    /// A connection to a member.
    pub(crate) fn channel(&self, id: usize) -> Channel {
        Endpoint::from_shared(format!("http://{}", self.address(id))).unwrap().connect_lazy()
    }
}

/// Runs a test.
pub(crate) fn run<F: Future>(test: F) -> F::Output {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(test)
}

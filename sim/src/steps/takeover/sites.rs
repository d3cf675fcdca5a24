//! Six machines: three for the cluster that has the data at first, and three for the one that follows it.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use etcd::follow::{Endpoint, Front, Setup, Source};
use kv::recovery::{DataDir, Recovery, RecoveryError};
use kv::server::{Api, FollowView, Node, NodeSetup, ServerOptions};
use kv::state_machine::KvOptions;
use kv::store::{MemoryDisk, StoreKind};
use kv::version::ClusterVersion;
use kv::wire::Contact;
use madsim::runtime::{Handle, NodeHandle};
use parking_lot::Mutex;
use raft::core::{Member, NodeId};
use raft::node::Environment;

use crate::context::RunContext;
use crate::env::disk::SimDisk;
use crate::env::network::Network;
use crate::explain::trace::{Print, Trace};
use crate::random::{Delay, Random};
use crate::report::Failure;
use crate::scenario::NetworkScenario;
use crate::simulation::MILLISECOND;
use crate::workload::grpc::{self, Channel};
use sim_engine::operator::small_node::{self, DATA_DIR};

pub(super) const OLD: Range<usize> = 0..3;
pub(super) const NEW: Range<usize> = 3..6;
pub(super) const ALL: Range<usize> = 0..6;
/// The host of the clients and of the operator.
pub(super) const CLIENTS: usize = 6;

pub(super) const PASSWORD: &str = "secret";

pub(super) fn name(host: usize) -> String {
    if host == CLIENTS { "c".to_owned() } else { format!("{}{}", ["old", "new"][host / 3], host % 3) }
}

pub(super) fn own_address(host: usize) -> String {
    format!("{}:client", name(host))
}

/// How the two clusters are set up.
#[derive(Clone, Copy, Debug)]
pub(super) struct Layout {
    /// Whether the new members stand at the old ones' addresses. Otherwise each cluster has the other as its source.
    pub(super) has_fronts: bool,
    /// Whether the operator has forgotten the front for the first old member.
    pub(super) lacks_front: bool,
    /// Whether the first old member advertises the front of the second one, as if all shared a load balancer.
    pub(super) shares_url: bool,
    /// Whether each new member knows only the old one beside it.
    pub(super) is_local: bool,
}

impl Layout {
    /// Where the clients of a member connect.
    pub(super) fn advertised(self, host: usize) -> String {
        if !self.has_fronts || !OLD.contains(&host) {
            return own_address(host);
        }
        match host {
            0 if self.shares_url => format!("{}:front", name(NEW.start + 1)),
            0 if self.lacks_front => own_address(host),
            _ => format!("{}:front", name(NEW.start + host)),
        }
    }
}

#[derive(Clone)]
pub(super) struct Volume {
    disk: SimDisk,
    store: MemoryDisk,
    /// Whether the member's own volume is gone for a while.
    is_stray: bool,
}

struct Machine {
    volume: Volume,
    process: Option<NodeHandle>,
    api: Option<Api>,
    /// The new members begin with one. The old ones get one only for the way back of a standby.
    has_source: bool,
}

/// Clones share their state.
#[derive(Clone)]
pub(super) struct Sites {
    pub(super) context: RunContext,
    pub(super) layout: Layout,
    pub(super) network: Network,
    /// The run's trace has only notes, because its node numbers are taken.
    trace: Trace,
    state: Arc<Mutex<(Random, Vec<Machine>)>>,
}

/// The delay of a job stands for a step of the usual size. With tiny batches, a cleanup has hundreds of steps, and would stall its
/// store for seconds. That is a fault, after which a switch need not succeed.
fn with_delays_for_its_batches(context: &RunContext) -> RunContext {
    let mut scenario = (*context.scenario).clone();
    if crate::constants::are_many_unusual() && scenario.job_delays.checkpoint.typical_ns() > MILLISECOND {
        scenario.job_delays.checkpoint = Delay::Uniform { low_ns: MILLISECOND / 10, high_ns: MILLISECOND };
    }
    RunContext { scenario: Arc::new(scenario), ..context.clone() }
}

impl Sites {
    pub(super) fn new(context: &RunContext, layout: Layout, mut random: Random) -> Self {
        let trace = Trace::new(Print::Nothing);
        // Without a fault, a switch must succeed.
        let links = NetworkScenario { loss_per_mille: 0, bandwidth: 0, ..context.scenario.network.clone() };
        let hosts = (0..=CLIENTS).map(name).collect();
        let network = Network::new(context.time.clone(), trace.clone(), random.next_u64(), links, hosts);
        let machine = |host| {
            let volume = Volume {
                disk: SimDisk::new(random.next_u64()),
                store: MemoryDisk::default(),
                is_stray: false,
            };
            Machine { volume, process: None, api: None, has_source: NEW.contains(&host) }
        };
        let machines = ALL.map(machine).collect();
        Self {
            context: with_delays_for_its_batches(context),
            layout,
            network,
            trace,
            state: Arc::new(Mutex::new((random, machines))),
        }
    }

    /// Clients are the user `root` by their certificate.
    pub(super) fn channel(&self, address: String) -> Channel {
        Channel::to(self.network.of_host(CLIENTS), address).with_certificate("root")
    }

    /// A client with raftkv's own protocol, which reads at any member.
    pub(super) fn own_client(&self, host: usize, seed: u64) -> kv::client::Client {
        let clock = Arc::new(crate::env::clock::SimClock::new(self.context.time.clone(), 0, 0));
        let net = Arc::new(self.network.of_host(CLIENTS).with_certificate(Some("root")));
        let options = kv::client::ClientOptions { spread_reads: true, seed, ..Default::default() };
        kv::client::Client::new(clock, net, vec![own_address(host)], options).expect("the options are valid")
    }

    pub(super) fn view(&self, host: usize) -> Option<FollowView> {
        let api = self.state.lock().1[host].api.clone()?;
        api.follow().view()
    }

    pub(super) fn cluster_version(&self, host: usize) -> Option<ClusterVersion> {
        let api = self.state.lock().1[host].api.clone()?;
        api.cluster().cluster_version()
    }

    pub(super) fn leader(&self, site: Range<usize>) -> Option<usize> {
        site.filter_map(|host| Some((self.view(host)?.leads?, host))).max().map(|(_, host)| host)
    }

    pub(super) fn start(&self, host: usize) {
        let (random, machines) = &mut *self.state.lock();
        if machines[host].process.is_some() {
            return;
        }
        self.context.note(&format!("{} starts", name(host)));
        self.network.boot(host);
        let (process, sites) = (crate::cluster::other_process(&self.context, host, name(host)), self.clone());
        let (volume, seed) = (machines[host].volume.clone(), random.next_u64());
        process.spawn(async move {
            Box::pin(sites.serve(host, seed, &volume)).await;
        });
        machines[host].process = Some(process);
    }

    /// Cuts the power of a machine, if it runs.
    pub(super) fn stop(&self, host: usize) {
        let mut state = self.state.lock();
        let (seed, is_silent) = (state.0.next_u64(), state.0.chance(300));
        let Machine { volume, process, api, .. } = &mut state.1[host];
        let Some(process) = process.take() else { return };
        let (image, api) = (volume.disk.power_loss_image(seed), api.take());
        volume.disk.power_off();
        volume.store.cut_power();
        volume.disk = image;
        drop((state, api));
        self.context.note(&format!("{} loses power", name(host)));
        self.context.count("crashes");
        Handle::current().resume(process.id());
        Handle::current().kill(process.id());
        self.network.crash(host, is_silent);
    }

    pub(super) fn restart_with_source(&self, host: usize) {
        self.stop(host);
        self.state.lock().1[host].has_source = true;
        self.start(host);
    }

    pub(super) fn restart_without_source(&self, host: usize) {
        self.stop(host);
        self.state.lock().1[host].has_source = false;
        self.start(host);
    }

    /// Cuts the links between a machine and some others, in both directions.
    pub(super) fn separate(&self, host: usize, others: Range<usize>) {
        for other in others.filter(|other| *other != host) {
            self.network.cut(host, other);
            self.network.cut(other, host);
        }
    }

    pub(super) fn set_paused(&self, host: usize, is_paused: bool) {
        let Some(id) = self.state.lock().1[host].process.as_ref().map(NodeHandle::id) else { return };
        if is_paused { Handle::current().pause(id) } else { Handle::current().resume(id) }
    }

    /// Stops a machine and gives it another volume, by default an empty one. Returns the one that it had.
    pub(super) fn swap_volume(&self, host: usize, volume: Option<Volume>) -> Volume {
        self.stop(host);
        self.context.count("replaced_volumes");
        let (random, machines) = &mut *self.state.lock();
        let empty =
            || Volume { disk: SimDisk::new(random.next_u64()), store: MemoryDisk::default(), is_stray: true };
        std::mem::replace(&mut machines[host].volume, volume.unwrap_or_else(empty))
    }

    /// A backup of a machine's disk. The member must rebuild its store from it.
    pub(super) fn copy_volume(&self, host: usize) -> Volume {
        let disk = self.state.lock().1[host].volume.disk.durable_image();
        Volume { disk, store: MemoryDisk::default(), is_stray: false }
    }

    /// What `raftkv recover --apply` does on a machine that has stopped.
    pub(super) fn recover(&self, host: usize, seed: u64) -> Result<(), RecoveryError> {
        self.context.note(&format!("the operator recovers from {}", name(host)));
        self.context.count("recoveries");
        let volume = self.state.lock().1[host].volume.clone();
        let dir =
            DataDir::new(Arc::new(volume.disk.clone()), DATA_DIR.into(), self.setup(host, seed, &volume).kv);
        Recovery::prepare(&[dir], &mut |_| {})?.apply(seed, &mut |_| {})?;
        // The store is not on the simulated disk, so it does not go with the member's files.
        self.state.lock().1[host].volume.store = MemoryDisk::default();
        Ok(())
    }

    /// What `raftkv serve` does.
    async fn serve(&self, host: usize, seed: u64, volume: &Volume) {
        let environment =
            small_node::environment(&self.context, (&self.network, &self.trace), host, seed, &volume.disk);
        let (mut setup, sites) = (self.setup(host, seed, volume), self.clone());
        let services = grpc::front_end(&self.context, host as u8, &environment);
        let mut make: kv::server::MakeFrontEnd = Arc::new(move |api: Api| {
            let former = sites.state.lock().1[host].api.replace(api.clone());
            drop(former);
            services(api)
        });
        let mut running_front = None;
        if self.state.lock().1[host].has_source {
            let following = self.following(host, seed, &environment);
            if let Some(front) = following.front.clone() {
                let listener = environment.net.listen(&format!("{}:front", name(host))).await;
                let plain = Arc::new(|stream, from| (stream, from));
                let accepting = tokio::spawn(Arc::clone(&front).run(
                    listener.expect("the address is free"),
                    plain,
                    1_000,
                ));
                setup.server.net = Some(front.feed(environment.net.clone(), own_address(host)));
                running_front = Some((front, accepting));
            }
            make = following.add_to(make);
        }
        setup.server.front_end = Some(make);
        let why = match Box::pin(Node::start(setup, environment)).await {
            Ok(node) => node.stopped().await.to_string(),
            Err(error) => error.to_string(),
        };
        if !volume.is_stray && !volume.disk.is_off() {
            self.context
                .invariants
                .fail(Failure::new("no node stops unexpectedly", format!("{}: {why}", name(host))));
        }
        if let Some((front, accepting)) = running_front {
            etcd::internal::outlive_member(&front).await;
            accepting.abort();
        }
    }

    fn following(&self, host: usize, seed: u64, environment: &Environment) -> Setup {
        let Environment { clock, net, disk, blocking } = environment.clone();
        let others = (0..if self.layout.is_local { 1 } else { 3 })
            .map(|step| (host + step) % 3 + if OLD.contains(&host) { 3 } else { 0 });
        let addresses: Vec<String> = others.map(own_address).collect();
        let endpoint = |address: &String| {
            Endpoint::new(address, Channel::to(self.network.of_host(host), address.clone()).with_pings())
        };
        let source = Source::new(addresses.iter().map(endpoint).collect(), clock);
        let mut source = source.with_user("root".to_owned(), PASSWORD.to_owned());
        let random = Mutex::new(Random::stream(seed, "the secret of a copy"));
        let entropy = move |bytes: &mut [u8]| {
            bytes.fill_with(|| random.lock().next_u64() as u8);
            Ok(())
        };
        etcd::internal::set_entropy(&mut source, Arc::new(entropy));
        let source = Arc::new(source);
        let is_forgotten = self.layout.lacks_front && self.layout.shares_url && host == NEW.start;
        let front = (self.layout.has_fronts && !is_forgotten)
            .then(|| Front::new(Arc::clone(&source), net.clone(), addresses[0].clone()));
        if let Some(front) = &front {
            etcd::internal::set_listen_urls(front, vec![format!("http://{}:front", name(host))]);
        }
        Setup { source, front, compare_tls: None, net, disk, data_dir: DATA_DIR.into(), blocking }
    }

    fn setup(&self, host: usize, seed: u64, volume: &Volume) -> NodeSetup {
        let (id, peer) = (|host| NodeId(host as u64 % 3 + 1), |host| format!("{}:peer", name(host)));
        let member = |host| {
            let context = Contact { client: self.layout.advertised(host), name: name(host) }.to_context();
            (id(host), Member { context, ..Member::at(peer(host)) })
        };
        let members = if OLD.contains(&host) { OLD } else { NEW }.map(member).collect();
        let (raft, disk) = (small_node::options(id(host), seed, peer(host), members), volume.disk.clone());
        volume.store.powered_like(move || disk.is_off());
        let kv = KvOptions::new(raft.data_dir.join("store"), StoreKind::Memory(volume.store.clone()));
        NodeSetup { raft, kv, server: ServerOptions::new(id(host), own_address(host), BTreeMap::new()) }
    }
}

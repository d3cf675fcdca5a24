//! `raftkv serve`: runs one node.

pub(crate) mod allocator;
mod backups;
mod follow;
mod host;
mod intent;
mod jwt;
mod late_mount;
pub(crate) mod member_id;
mod observer;
mod outcome;
mod root_password;
mod systemd;

use std::collections::BTreeSet;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use kv::limits::Limits;
use kv::server::{Lookout, NodeSetup, ProcessMetrics, ServerLimits, ServerOptions};
use kv::state_machine::KvOptions;
use kv::store::{SledOptions, StoreKind};
use kv::wire::Contact;
use raft::address;
use raft::core::{self, NodeId};
use raft::datadir;
use raft::disk::written::CountingDisk;
use raft::disk::{Disk, RealDisk};
use raft::net::SharedNet;
use raft::node::{Environment, NodeOptions, SpaceOptions};
use raft::supervisor::{Intent, Members};
use raft::wal::WalOptions;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::time::{ClockId, clock_gettime};
use tokio::io::AsyncReadExt;

use crate::cli::{GlobalArgs, ServeArgs};
use crate::commands::local::StopSignals;
use crate::commands::recover::{data_dir, dir_to_recover};
use crate::config::{
    Addresses, ConfigError, LogFormat, NodeConfig, StoreChoice, TICK, Tls, listen_addresses,
};
use crate::failure::Failure;
use crate::net::{NodeNet, PeerNet, on_threads};
use crate::owner::with_denied_file;
use crate::serve::host::Process;
use crate::serve::observer::Measurements;
use crate::serve::root_password::RootPassword;
use crate::tls::TlsFiles;

const MIB: u64 = 1 << 20;

/// Seeds the node's incarnation and jitter, which must differ between nodes and between starts.
fn seed() -> Result<u64, Failure> {
    random().map(u64::from_le_bytes)
}

fn random<const N: usize>() -> Result<[u8; N], Failure> {
    let mut bytes = [0; N];
    let drawn = std::fs::File::open("/dev/urandom").and_then(|mut file| file.read_exact(&mut bytes));
    drawn.map_err(|e| Failure::NotDone(format!("cannot draw a random number: {e}")))?;
    Ok(bytes)
}

fn setup(config: &NodeConfig, seed: u64, nets: &Nets, metrics: etcd::Metrics) -> NodeSetup {
    let (limits, disk) = (&config.limits, &config.disk);
    let core = core::Config {
        id: config.id,
        election_timeout_ticks: config.election_ticks(),
        heartbeat_ticks: config.heartbeat_ticks(),
        append_bytes_max: MIB,
        inflight_messages_max: 256,
        inflight_bytes_max: 16 * MIB,
        // The log kept for slow followers, and twice the largest amount of concurrent proposals.
        log_bytes_max: limits.retain_log_bytes + 2 * config.memory.proposal_bytes,
        uncommitted_bytes_max: config.memory.uncommitted_bytes,
        unapplied_bytes_max: config.memory.unapplied_bytes,
        failover_ticks: config.failover_ticks(),
        reads_pending_max: limits.reads,
        seed,
    };
    let member = |id: NodeId, addresses: &Addresses| {
        let name = config.name.clone().filter(|_| id == config.id).unwrap_or_default();
        let contact = Contact { client: address::plain(&addresses.client).to_owned(), name };
        core::Member { context: contact.to_context(), ..core::Member::at(&addresses.peer) }
    };
    let members = config.members.iter().map(|(&id, addresses)| (id, member(id, addresses))).collect();
    let mut raft = NodeOptions::new(core, config.data_dir.clone(), config.peer_listen.clone(), members);
    raft.join = config.join || config.successor_joins;
    // A list of names describes the first start. `etcdctl member update` may have changed an address since.
    raft.overrides = config.name.is_none();
    raft.peer.snapshot_bytes_per_second = limits.snapshot_bytes_per_second;
    (raft.peer.queue_bytes_max, raft.peer.incoming_bytes_max) =
        (config.memory.peer_bytes, config.memory.peer_bytes);
    raft.scrub_bytes_per_second = limits.scrub_bytes_per_second;
    raft.retain_log_bytes = limits.retain_log_bytes;
    raft.checkpoint_bytes = disk.checkpoint_bytes;
    raft.snapshot_log_bytes = disk.snapshot_log_bytes;
    raft.snapshot_entries = disk.snapshot_entries;
    raft.keep_log_bytes = disk.keep_log_bytes;
    raft.keep_log_ticks = config.keep_log_ticks();
    raft.tick = TICK;
    raft.space = SpaceOptions {
        low_bytes: disk.free_low_bytes,
        critical_bytes: disk.free_critical_bytes,
        ballast_bytes: disk.ballast_bytes,
        ..SpaceOptions::default()
    };
    // A new segment is written twice, first with zeros. So those that a snapshot frees are kept until the next one. With a large
    // state, these are many more than the least log between two snapshots.
    let recycled_max = match disk.snapshot_log_bytes / disk.segment_bytes {
        few @ ..4 => few.max(1) as usize,
        _ => 64,
    };
    raft.wal = WalOptions { segment_bytes: disk.segment_bytes, recycled_max };
    let store = config.data_dir.join(datadir::STORE);
    let StoreChoice::Sled = config.store;
    let sled = SledOptions { cache_bytes: config.memory.cache_bytes, ..SledOptions::new(&store) };
    let kv = KvOptions {
        dead_bytes_min: 2 * disk.checkpoint_bytes,
        ..KvOptions::new(store, StoreKind::Sled(sled))
    };
    raft.observer = Some(Arc::new(Measurements::new(metrics.clone())));
    NodeSetup { raft, kv, server: server(config, nets, metrics) }
}

fn server(config: &NodeConfig, nets: &Nets, metrics: etcd::Metrics) -> ServerOptions {
    let limits = &config.limits;
    let known = config.members.iter().filter(|(_, addresses)| !addresses.client.is_empty());
    let clients = known.map(|(&id, addresses)| (id, addresses.client.clone())).collect();
    let mut server = ServerOptions::new(config.id, config.client_listen.clone(), clients);
    server.requests = Limits {
        request_bytes_max: usize::try_from(limits.request_bytes).unwrap_or(usize::MAX),
        txn_operations_max: limits.txn_operations,
    };
    server.limits = ServerLimits {
        connections_max: config.memory.connections.min(connections_max()),
        requests_per_connection_max: limits.requests_per_connection,
        proposals_max: limits.proposals,
        proposal_bytes_max: config.memory.proposal_bytes,
        reads_max: limits.reads,
        watch_bytes_max: config.memory.watch_bytes,
    };
    server.shutdown_timeout = std::time::Duration::from_millis(config.timeouts.shutdown_ms);
    server.pages_listen = config.metrics_listen.clone();
    server.net = Some(Arc::clone(&nets.clients));
    server.auto_compaction = limits.auto_compaction();
    let options = etcd::Options {
        peer_scheme: if config.peers_use_tls() { "https" } else { "http" },
        client_scheme: config.client_scheme(),
        progress_interval: std::time::Duration::from_millis(config.timeouts.watch_progress_ms),
    };
    let (front_end, auth) = (etcd::restricted_front_end(options, config.http.clone(), metrics), config.auth);
    let (slow, memory_bytes) = (config.timeouts.slow_thresholds(), config.memory.bytes);
    server.front_end = Some(Arc::new(move |api| {
        api.access().set_auth_settings(auth);
        api.monitor().set_slow_thresholds(slow);
        api.quotas().set_memory_bytes(memory_bytes);
        front_end(api)
    }));
    let data_dir = config.data_dir.clone();
    server.process = ProcessMetrics {
        cpu_us: Some(cpu_us),
        disk_bytes: Some(Arc::new(move || Some(directory_bytes(&data_dir)))),
    };
    server
}

/// How many files the node itself may need to open, with the connections for metrics. If it cannot open one, it stops.
const OWN_FILES: u64 = 200;

/// How many client connections this process can have open. Raises its limit on open files as far as it may: by
/// default, most systems allow 1,024.
fn connections_max() -> usize {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, ..limit };
    let files = if setrlimit(Resource::Nofile, raised).is_ok() { raised.current } else { limit.current };
    let connections = files.map_or(u64::MAX, |files| files.saturating_sub(OWN_FILES).max(1));
    usize::try_from(connections).unwrap_or(usize::MAX)
}

/// The node's networks.
struct Nets {
    peers: SharedNet,
    clients: SharedNet,
    client_credentials: Option<Arc<raftkv_tls::Credentials>>,
}

impl Nets {
    /// Reads the certificates, and follows changes of their files.
    fn new(config: &NodeConfig) -> Result<Self, Failure> {
        let own = config.members.get(&config.id);
        let net =
            |files: &Option<TlsFiles>, listen: &str, own: Option<&String>| -> Result<NodeNet, Failure> {
                let Some(files) = files else { return Ok(NodeNet::default()) };
                let files = raftkv_tls::TlsFiles::from(files.clone());
                let loaded =
                    files.prepare(hosts(listen, own)).and_then(|()| raftkv_tls::Credentials::load(files));
                let credentials = loaded.map_err(|error| Failure::NotDone(error.to_string()))?;
                credentials.follow();
                Ok(NodeNet { credentials: Some(credentials) })
            };
        let Tls { clients, peers } = &config.tls;
        let uses_tls = config.peers_use_tls();
        if peers.is_some() && !uses_tls {
            tracing::warn!(
                "connections of members are not encrypted: none of the URLs for them begins with https"
            );
        }
        let peers = match net(peers, &config.peer_listen, own.map(|own| &own.peer)) {
            Err(error) if !uses_tls => {
                tracing::warn!("this member cannot reach members that use TLS: {error}");
                NodeNet::default()
            }
            peers => peers?,
        };
        let clients = net(clients, &config.client_listen, own.map(|own| &own.client))?;
        let client_credentials = clients.credentials.clone();
        let clients = on_threads(Arc::new(clients), config.limits.client_threads)
            .map_err(|error| Failure::NotDone(format!("cannot start the threads for clients: {error}")))?;
        Ok(Self { peers: Arc::new(PeerNet { net: peers, uses_tls }), clients, client_credentials })
    }
}

/// The names and addresses by which others may reach this node.
fn hosts(listen: &str, own: Option<&String>) -> BTreeSet<String> {
    let addresses = listen_addresses(listen).unwrap_or_default();
    let own = own.into_iter().flat_map(|own| address::split(own)).map(address::host_port);
    let addresses = addresses.iter().map(|listen| listen.address).chain(own).filter(|it| !it.contains("://"));
    let hosts = addresses.filter_map(|address| address.rsplit_once(':')).map(|(host, _)| host);
    let hosts = hosts.chain(["localhost", "127.0.0.1"]).filter(|host| !host.is_empty());
    hosts.map(|host| host.trim_matches(['[', ']']).to_owned()).collect()
}

/// CPU time of this process so far.
pub(crate) fn cpu_us() -> Option<u64> {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    let (secs, nanos) = (u64::try_from(time.tv_sec).ok()?, u64::try_from(time.tv_nsec).ok()?);
    Some(secs * 1_000_000 + nanos / 1_000)
}

/// Disk usage of a directory. A file with several hard links counts once. Files that disappear meanwhile do not count.
pub(crate) fn directory_bytes(dir: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt;
    let (mut bytes, mut seen) = (0, BTreeSet::new());
    let mut open: Vec<PathBuf> = vec![dir.to_owned()];
    while let Some(dir) = open.pop() {
        let Ok(entries) = std::fs::read_dir(&dir) else { continue };
        for entry in entries.flatten() {
            match entry.metadata() {
                Ok(meta) if meta.is_dir() => open.push(entry.path()),
                Ok(meta) if seen.insert((meta.dev(), meta.ino())) => bytes += meta.blocks() * 512,
                Ok(_) | Err(_) => {}
            }
        }
    }
    bytes
}

/// The ways in which this process is told to stop.
struct StopRequest {
    signals: StopSignals,
    with_stdin: bool,
    has_come: bool,
}

impl StopRequest {
    async fn wait(&mut self) {
        tokio::select! {
            biased;
            () = self.signals.next() => {}
            () = stdin_ends(), if self.with_stdin => {}
        }
        self.has_come = true;
    }
}

async fn stdin_ends() {
    let mut stdin = tokio::io::stdin();
    let mut ignored = [0; 64];
    // An error ends stdin, too.
    while stdin.read(&mut ignored).await.is_ok_and(|n| n > 0) {}
}

fn warn_about_data_dir(dir: &Path) {
    if let Some(warning) = crate::owner::warning(dir) {
        tracing::warn!("{warning}");
    }
    if let Some(link) = raft::datadir::linked_folder(&RealDisk, dir) {
        tracing::warn!(
            "{} is a symbolic link, but a data directory belongs on one disk: the free space of another is not measured, a copy of \
             the directory shares these files, and a member that joins again gets a plain folder",
            link.display()
        );
    } else if let Some(folder) = raft::datadir::folder_on_other_disk(&RealDisk, dir) {
        tracing::warn!(
            "{} is on another file system, but a data directory belongs on one: the free space of another is not measured, and \
             these files can block a recovery, or a member that joins again",
            folder.display()
        );
    }
}

/// The member whose data the directory has, if the flags name one.
fn member_in_data_dir(args: &ServeArgs) -> Result<Option<NodeId>, Failure> {
    let Some(dir) = args.data_dir() else { return Ok(None) };
    member_id::of(&dir).map_err(|failure| with_denied_file(failure, &dir))
}

/// Reads all settings, starts the log, and warns of doubtful ones. `defaults` is the result of checking etcd's defaults.
fn configure(
    args: &ServeArgs,
    log_format: Option<LogFormat>,
    member: Option<NodeId>,
    defaults: Result<(), ConfigError>,
) -> Result<NodeConfig, Failure> {
    let config = args.node_config(log_format, member)?;
    member_id::expect_no_etcd(&config.data_dir)?;
    crate::log(config.log_format, &config.log_level);
    let allowed_names = args.etcd.check_allowed_names(&Vec::from_iter(std::env::args_os()), &config.tls);
    for check in [defaults, allowed_names] {
        match check {
            // A member that has run with these settings must go on running.
            Err(error) if member.is_some() => tracing::warn!("{error}"),
            check => check?,
        }
    }
    args.etcd.open_logs_and_warn(&config.tls);
    warn_about_data_dir(&config.data_dir);
    for address in config.addresses_without_certificates() {
        let url = address::url(address, "http");
        tracing::warn!("{url} serves keys without TLS, so clients need no certificate there");
    }
    Ok(config)
}

pub(crate) async fn serve(args: ServeArgs, global: &GlobalArgs) -> Result<ExitCode, Failure> {
    if args.version {
        // Scripts look for etcd's first line.
        let versions =
            format!("etcd Version: {}\nraftkv Version: {}", etcd::ETCD_VERSION, *crate::version::VERSION);
        return crate::output::print(versions.as_bytes()).map(|()| ExitCode::SUCCESS);
    }
    // These checks need the flags as they are before the next step. Their result is judged once the member is known.
    let named_members = args.check_ids_have_effect();
    let (args, log_format) = args.with_config_file(global.log_format)?;
    let defaults = named_members
        .and_then(|()| args.check_list_and_file(&Vec::from_iter(std::env::args_os())))
        .and_then(|()| args.check_etcd_defaults());
    let args = args.after_restore()?;
    let mut stop =
        StopRequest { signals: StopSignals::new()?, with_stdin: args.stop_with_stdin, has_come: false };
    let member = match member_in_data_dir(&args) {
        Ok(member) => member,
        Err(failure) => {
            if let Ok(Some(front)) = follow::start_front_alone(&args.follow).await {
                crate::log(log_format.unwrap_or_default(), "info");
                follow::outlive_member(&front, &failure.to_string(), &mut stop).await;
            }
            return Err(failure);
        }
    };
    let config = configure(&args, log_format, member, defaults)?;
    // The supervisor pins the directory too. This also covers what is read before it runs, and the journal that is written after it.
    let _pin = RealDisk.pin_dir(&config.data_dir);
    let mut nets = Nets::new(&config)?;
    let following = follow::start(&args, &config, &mut nets.clients, nets.client_credentials.clone()).await?;
    let front = following.as_ref().and_then(|following| following.front.clone());
    let outcome = Box::pin(run_member(&args, &config, member, nets, following, &mut stop)).await;
    if let Some(front) = front.filter(|_| !stop.has_come) {
        let why = outcome.as_ref().map_or_else(Failure::to_string, |_| "it was removed".to_owned());
        follow::outlive_member(&front, &why, &mut stop).await;
    }
    outcome
}

/// Runs the nodes of this process, one after the other. `member` is the one whose data the directory has.
async fn run_member(
    args: &ServeArgs,
    config: &NodeConfig,
    member: Option<NodeId>,
    nets: Nets,
    following: Option<etcd::follow::Setup>,
    stop: &mut StopRequest,
) -> Result<ExitCode, Failure> {
    let metrics = etcd::Metrics::default();
    let backups = backups::Backups::new(config, member.is_some(), &metrics)?;
    let issuer = args.etcd.jwt_options().and_then(jwt::issuer);
    let root = args.start.root_password_file.as_deref().map(RootPassword::read).transpose()?;
    let intent = intent::of(args, config)?;
    if intent.recover.is_none() && member.is_none() {
        intent::expect_restored_members(config)?;
    }
    let mut setup = setup(config, seed()?, &nets, metrics);
    if let Some(issuer) = issuer {
        setup.server.front_end = setup.server.front_end.map(|make| jwt::accept(issuer, make));
    }
    if let Some(root) = &root {
        setup.server.front_end = setup.server.front_end.map(|make| Arc::clone(root).guard(make));
    }
    if let Some(following) = following {
        setup.raft.command_bytes_max = follow::ENTRY_BYTES_MAX;
        if following.front.is_some() {
            setup.server.limits.connections_max =
                setup.server.limits.connections_max.min(connections_max() / 3);
        }
        setup.server.front_end = setup.server.front_end.map(|make| following.add_to(make));
    }
    let disk = Arc::new(CountingDisk { disk: follow::disk(&args.follow), data_dir: config.data_dir.clone() });
    let environment = Environment { net: nets.peers, disk, ..Environment::real() };
    let (dir_to_recover, temporary_dir) = match intent.recover {
        Some(_) => dir_to_recover(&config.data_dir, None, |line| tracing::warn!("{line}"))?,
        None => (data_dir(&config.data_dir), None),
    };
    let process = Process {
        args,
        config,
        backups,
        root,
        lookout: lookout(&intent, &setup, environment.clone()),
        dir_to_recover,
        temporary_dir: temporary_dir.into(),
        journal: None.into(),
    };
    let mut late_mount = None;
    let until_stopped = Box::pin(async {
        tokio::select! {
            biased;
            () = stop.wait() => {}
            replaced = late_mount::until_replaced(&config.data_dir) => late_mount = Some(replaced),
        }
    });
    let ended = kv::internal::supervise(intent, &setup, &environment, &process, until_stopped).await;
    if let Some(replaced) = late_mount {
        return Err(Failure::NotDone(replaced.to_string()));
    }
    process.flush_journal().await;
    crate::owner::give_marker_to_owner(&config.data_dir);
    let has_front = !args.follow.front_urls().is_empty();
    let outcome = match ended {
        Ok(reason) => outcome::exit_code(&reason, config, has_front),
        Err(failure) => Err(outcome::explain(failure, config, has_front)),
    };
    outcome.map_err(|failure| with_denied_file(failure, &config.data_dir))
}

fn lookout(intent: &Intent, setup: &NodeSetup, environment: Environment) -> Lookout {
    let Members::SelfHealing(healing) = &intent.members else {
        return Lookout::new(None, setup, environment)
            .also_at([&intent.others[..], &intent.left_out.addresses].concat());
    };
    let read = Arc::clone(&healing.list);
    Lookout::new(Some(Arc::new(move || read().map_err(|error| error.to_string()))), setup, environment)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_with_two_hard_links_counts_once() {
        let dir = tempfile::tempdir().unwrap();
        let mut file = std::fs::File::create(dir.path().join("values")).unwrap();
        std::io::copy(&mut std::fs::File::open("/dev/urandom").unwrap().take(MIB), &mut file).unwrap();
        file.sync_all().unwrap();
        std::fs::create_dir(dir.path().join("snapshot")).unwrap();
        std::fs::hard_link(dir.path().join("values"), dir.path().join("snapshot/values")).unwrap();
        let bytes = directory_bytes(dir.path());
        assert!((MIB..2 * MIB).contains(&bytes), "{bytes}");
    }
}

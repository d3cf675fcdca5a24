//! `raftkv local`: three nodes on this machine, as three processes of this program.
//!
//! The nodes are ordinary `raftkv serve` processes. Their stdin is a pipe from this process. They shut down when the
//! pipe closes, so they never outlive this process, even if it is killed. They run in their own process groups, so that
//! Ctrl-C reaches only this process.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use kv::client::{Client, ClientOptions, ClientReason};
use kv::wire::ServerReason;
use raft::clock::{self, Clock, Monotonic, RealClock};
use raft::core::NodeId;
use raft::net::RealNet;
use tokio::process::{Child, ChildStdin, Command};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::cli::{GlobalArgs, LocalArgs, SourceArgs};
use crate::commands::answers::{ask, leader};
use crate::config::LogFormat;
use crate::failure::Failure;
use crate::output::terminal::quoted;

const NODES: u16 = 3;
/// How often the nodes are asked for their status.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a node may take to report its status.
const POLL_TIMEOUT: Duration = Duration::from_millis(500);
/// How long to ask the cluster whether a node that exited was removed.
const REMOVAL_CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// After this long without an answer from any node, the cluster has ended.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// How long the nodes may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// SIGINT and SIGTERM.
pub(crate) struct StopSignals {
    interrupt: Signal,
    terminate: Signal,
}

impl StopSignals {
    pub(crate) fn new() -> Result<Self, Failure> {
        let listen =
            |kind| signal(kind).map_err(|e| Failure::NotDone(format!("cannot wait for signals: {e}")));
        Ok(Self { interrupt: listen(SignalKind::interrupt())?, terminate: listen(SignalKind::terminate())? })
    }

    pub(crate) async fn next(&mut self) {
        tokio::select! {
            biased;
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}

struct Node {
    id: u16,
    process: Child,
    /// Closing it tells the node to stop.
    stdin: Option<ChildStdin>,
    is_running: bool,
}

fn client_address(base_port: u16, id: u16) -> String {
    format!("127.0.0.1:{}", base_port + 10 * id)
}

fn peer_address(base_port: u16, id: u16) -> String {
    format!("127.0.0.1:{}", base_port + 10 * id + 1)
}

fn front_address(base_port: u16, id: u16) -> String {
    format!("127.0.0.1:{}", base_port.saturating_add(10 * id + 2))
}

/// The URL of the etcd in `--follow`.
fn source_url(args: &LocalArgs) -> Option<String> {
    let address = args.follow.as_deref()?.trim();
    Some(if address.contains("://") { address.to_owned() } else { format!("http://{address}") })
}

/// The flags that make a node follow etcd, if that is wanted.
fn follow_flags(args: &LocalArgs, id: u16) -> Vec<String> {
    let flags = |source| {
        [format!("--source={source}"), format!("--front=http://{}", front_address(args.base_port, id))]
    };
    source_url(args).into_iter().flat_map(flags).collect()
}

/// Fails unless the etcd in `--follow` answers a client without a certificate or a user.
async fn check_source(url: String) -> Result<(), Failure> {
    let advice =
        "`raftkv local --follow` needs an etcd without TLS and users; for others, see `raftkv adopt`";
    if url.starts_with("https://") {
        return Err(Failure::NotDone(advice.to_owned()));
    }
    let source = crate::source::connect(&SourceArgs { source: vec![url], ..SourceArgs::default() })?;
    match etcd::internal::Inspection::of(&source).await {
        Ok(_) => Ok(()),
        Err(problem) if problem.is_login_refused() => Err(Failure::NotDone(advice.to_owned())),
        Err(problem) => Err(Failure::NotDone(problem.to_string())),
    }
}

/// The commands for a cut and the way back. etcd keeps its own address, so only clients of the fronts are switched.
fn cut_commands(base_port: u16) -> String {
    let fronts: Vec<String> = (1..=NODES).map(|id| front_address(base_port, id)).collect();
    format!(
        "export ETCDCTL_ENDPOINTS={}\n\
         These fronts lead to etcd until the cut, and to raftkv afterwards. Let all clients use them before you cut: afterwards, a write at \
         etcd's own address ends the way back, and a lease that is renewed only there expires.\n\
         raftkv status                      # which side takes writes\n\
         raftkv cut --skip-address-check    # switch to raftkv\n\
         raftkv cut back                    # return to etcd, with every write; do that before you stop this cluster",
        fronts.join(",")
    )
}

fn config_path(args: &LocalArgs, id: u16) -> PathBuf {
    args.data_dir.join(format!("n{id}.toml"))
}

/// Writes the node's configuration file. The node can also be started by hand with this file.
fn write_config(args: &LocalArgs, id: u16) -> Result<PathBuf, Failure> {
    let path = config_path(args, id);
    let failed =
        |error: std::io::Error| Failure::NotDone(format!("cannot write {}: {error}", path.display()));
    let data_dir = std::path::absolute(args.data_dir.join(format!("n{id}"))).map_err(failed)?;
    let Some(data_dir) = data_dir.to_str() else {
        return Err(Failure::NotDone(format!("{}: the path must be UTF-8", data_dir.display())));
    };
    let mut text = "# `raftkv local` writes this file each time it starts.\n".to_owned();
    text.push_str(&format!("id = {id}\ndata_dir = {}\n", toml::Value::from(data_dir)));
    for member in 1..=NODES {
        let (peer, client) = (peer_address(args.base_port, member), client_address(args.base_port, member));
        text.push_str(&format!("\n[[members]]\nid = {member}\npeer = \"{peer}\"\nclient = \"{client}\"\n"));
    }
    std::fs::create_dir_all(&args.data_dir).and_then(|()| std::fs::write(&path, text)).map_err(failed)?;
    Ok(path)
}

fn start(args: &LocalArgs, log_format: LogFormat, id: u16) -> Result<Node, Failure> {
    let failed = |error: std::io::Error| Failure::NotDone(format!("cannot start node n{id}: {error}"));
    let config = write_config(args, id)?;
    let mut command = Command::new(std::env::current_exe().map_err(failed)?);
    command.args(["serve", "--stop-with-stdin", "--config"]).arg(&config).args(follow_flags(args, id));
    command.arg("--log-format").arg(log_format.to_string());
    // Variables for one server of etcd are not meant for three nodes.
    for (variable, _) in std::env::vars_os() {
        if variable.to_str().is_some_and(|name| name.starts_with("ETCD_")) {
            command.env_remove(variable);
        }
    }
    let log = config.with_extension("log");
    let stderr = File::options().create(true).append(true).open(&log).map_err(failed)?;
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(stderr).process_group(0);
    let mut process = command.spawn().map_err(failed)?;
    report(&format!(
        "node n{id} started: process {}, clients {}, log {}",
        process.id().unwrap_or(0),
        client_address(args.base_port, id),
        log.display()
    ));
    let stdin = process.stdin.take();
    Ok(Node { id, process, stdin, is_running: true })
}

/// The command that starts a node again.
fn restart_command(args: &LocalArgs, id: u16) -> String {
    let program = std::env::args().next().unwrap_or_else(|| "raftkv".to_owned());
    let config = config_path(args, id).display().to_string();
    let words = [program, "serve".to_owned(), "--config".to_owned(), config]
        .into_iter()
        .chain(follow_flags(args, id));
    words.map(|word| quoted(&word)).collect::<Vec<_>>().join(" ")
}

/// The last line of a failed node's log.
fn last_log_line(config: &Path) -> String {
    let log = std::fs::read(config.with_extension("log")).unwrap_or_default();
    let log = String::from_utf8_lossy(&log);
    let last = log.lines().last().unwrap_or_default();
    last.trim_start_matches("raftkv: ").to_owned()
}

/// Waits for the next node that exits; forever if none runs.
async fn next_exit(nodes: &mut [Node]) -> (u16, ExitStatus) {
    let exits = nodes.iter_mut().filter(|node| node.is_running).map(|node| {
        Box::pin(async {
            match node.process.wait().await {
                Ok(status) => {
                    node.is_running = false;
                    (node.id, status)
                }
                // The exit cannot be observed, so it is not reported.
                Err(_) => std::future::pending().await,
            }
        })
    });
    let mut exits: Vec<_> = exits.collect();
    std::future::poll_fn(|cx| {
        for exit in &mut exits {
            if let std::task::Poll::Ready(exited) = exit.as_mut().poll(cx) {
                return std::task::Poll::Ready(exited);
            }
        }
        std::task::Poll::Pending
    })
    .await
}

/// The cluster as its clients see it.
struct ClusterMonitor {
    client: Client,
    endpoints: Vec<String>,
    /// The leader's id and term.
    leader: Option<(u64, u64)>,
    is_ready: bool,
    /// With `--follow`, what the user can do next.
    cut_commands: Option<String>,
    /// When a node answered last.
    answered_at: Monotonic,
    /// Nodes that exited without an error: id, time, and the command that starts them again.
    exited: Vec<(u16, Monotonic, String)>,
}

impl ClusterMonitor {
    fn new(args: &LocalArgs) -> Result<Self, Failure> {
        let base_port = args.base_port;
        let endpoints: Vec<_> = (1..=NODES).map(|id| client_address(base_port, id)).collect();
        let options = ClientOptions {
            request_timeout: POLL_TIMEOUT,
            attempt_timeout: POLL_TIMEOUT,
            connect_timeout: POLL_TIMEOUT,
            ..ClientOptions::default()
        };
        let client = Client::new(Arc::new(RealClock), Arc::new(RealNet), endpoints.clone(), options)?;
        let answered_at = RealClock.now();
        let cut_commands = args.follow.as_ref().map(|_| cut_commands(base_port));
        Ok(Self {
            client,
            endpoints,
            leader: None,
            is_ready: false,
            cut_commands,
            answered_at,
            exited: Vec::new(),
        })
    }

    /// Waits a little, then asks the nodes and prints what has changed.
    async fn poll(&mut self) {
        clock::sleep(&RealClock, POLL_INTERVAL).await;
        let answers = ask(&self.client, &self.endpoints).await;
        if answers.iter().any(|answer| answer.report.is_ok()) {
            self.answered_at = RealClock.now();
        }
        let now = leader(&answers).map(|report| (report.id, report.term));
        if let Some((id, term)) = now
            && now != self.leader
        {
            report(&format!("leader elected: n{id} in term {term}"));
            self.leader = now;
        }
        if !self.is_ready && now.is_some() && self.serves().await {
            self.is_ready = true;
            let members = self.client.members().await.unwrap_or_default();
            let members: Vec<_> = members.into_iter().map(|member| member.client).collect();
            let endpoints = if members.is_empty() { self.endpoints.join(",") } else { members.join(",") };
            let for_etcdctl =
                self.cut_commands.take().unwrap_or_else(|| format!("export ETCDCTL_ENDPOINTS={endpoints}"));
            report(&format!(
                "READY. For commands in other terminals:\nexport RAFTKV_ENDPOINTS={endpoints}\n{for_etcdctl}"
            ));
            report(&format!("in a browser: http://{}/ui", endpoints.split(',').next().unwrap_or_default()));
        }
        self.explain_exits().await;
    }

    /// Whether the leader serves. A linearizable read shows it, also if it is refused because it needs a user, or because the source of a copy
    /// does not answer.
    async fn serves(&self) -> bool {
        match self.client.get("ready?").await {
            Ok(_) => true,
            Err(error) => {
                matches!(error.reason(), ClientReason::Server { reason: ServerReason::Auth(_), .. })
                    || error.reason().refused_because() == Some(kv::follow::NOT_CURRENT)
            }
        }
    }

    /// Prints for each node that exited without an error whether it was removed, or how to start it again.
    async fn explain_exits(&mut self) {
        let Some((_, since, _)) = self.exited.first() else { return };
        let since = *since;
        let membership = self.client.membership().await.ok();
        if membership.is_none() && RealClock.now().since(since) < REMOVAL_CHECK_TIMEOUT {
            return;
        }
        let removed = membership.map(|membership| membership.configuration.removed).unwrap_or_default();
        for (id, _, restart) in self.exited.drain(..) {
            if removed.contains(&NodeId(id.into())) {
                report(&format!("n{id} is no longer a member: the cluster continues without it"));
            } else {
                report(&format!("start n{id} again: {restart}"));
            }
        }
    }
}

/// Prints what has happened. The cluster goes on if nobody reads that any more, as after `| head`.
fn report(event: &str) {
    let _ = crate::output::print(event.as_bytes());
}

/// Tells all nodes to stop, and waits for them.
async fn stop(nodes: &mut [Node]) {
    for node in nodes.iter_mut() {
        node.stdin = None;
    }
    let deadline = clock::Clock::now(&RealClock) + STOP_TIMEOUT;
    while nodes.iter().any(|node| node.is_running) {
        let Ok((id, status)) = clock::timeout_at(&RealClock, deadline, next_exit(nodes)).await else { break };
        report(&format!("node n{id} exited: {status}"));
    }
    for node in nodes.iter_mut().filter(|node| node.is_running) {
        report(&format!("node n{} did not stop in time: killed", node.id));
        let _ = node.process.kill().await;
    }
}

pub(crate) async fn local(args: LocalArgs, global: &GlobalArgs) -> Result<ExitCode, Failure> {
    if global.json {
        return Err(Failure::NotDone("`raftkv local` prints no JSON; leave out --json".to_owned()));
    }
    if let Some(warning) = crate::owner::warning(&args.data_dir) {
        eprintln!("{warning}");
    }
    let mut signals = StopSignals::new()?;
    let mut monitor = ClusterMonitor::new(&args)?;
    let mut nodes = Vec::new();
    let result =
        run(&args, global.log_format.unwrap_or_default(), &mut signals, &mut monitor, &mut nodes).await;
    stop(&mut nodes).await;
    result.map(|()| ExitCode::SUCCESS)
}

/// Fails if a port is in use. Otherwise, another cluster there could be taken for this one.
fn check_ports(args: &LocalArgs) -> Result<(), Failure> {
    let base_port = args.base_port;
    let addresses = (1..=NODES).flat_map(|id| [client_address(base_port, id), peer_address(base_port, id)]);
    let fronts = (1..=NODES).filter(|_| args.follow.is_some()).map(|id| front_address(base_port, id));
    for address in addresses.chain(fronts) {
        std::net::TcpListener::bind(&address).map_err(|error| {
            let remedy = "choose other ports with --base-port, or stop what uses them";
            Failure::NotDone(format!("cannot listen on {address}: {error}; {remedy}"))
        })?;
    }
    Ok(())
}

/// Starts the nodes and watches them until this process is told to stop.
async fn run(
    args: &LocalArgs,
    log_format: LogFormat,
    signals: &mut StopSignals,
    monitor: &mut ClusterMonitor,
    nodes: &mut Vec<Node>,
) -> Result<(), Failure> {
    check_ports(args)?;
    // A cluster that has run may have taken over, and its etcd may be gone.
    if let Some(url) = source_url(args)
        && !config_path(args, 1).exists()
    {
        check_source(url).await?;
    }
    for id in 1..=NODES {
        nodes.push(start(args, log_format, id)?);
    }
    loop {
        tokio::select! {
            biased;
            () = signals.next() => {
                report("stopping");
                return Ok(());
            }
            (id, status) = next_exit(nodes) => {
                report(&format!("node n{id} exited: {status}"));
                let config = config_path(args, id);
                let reason = if status.code() > Some(0) { last_log_line(&config) } else { String::new() };
                if !monitor.is_ready && !status.success() {
                    return Err(Failure::NotDone(format!("node n{id} did not start: {reason}")));
                }
                if status.success() {
                    monitor.exited.push((id, RealClock.now(), restart_command(args, id)));
                    continue;
                }
                if !reason.is_empty() {
                    report(&reason);
                }
                report(&format!("start n{id} again: {}", restart_command(args, id)));
            }
            () = monitor.poll() => {
                // The nodes may run although their first processes have exited, because users started them again.
                let is_silent = RealClock.now().since(monitor.answered_at) > SILENCE_MAX;
                if is_silent && monitor.exited.is_empty() && !nodes.iter().any(|node| node.is_running) {
                    let message = "no node is running any more; start them all with `raftkv local`";
                    return Err(Failure::NotDone(message.to_owned()));
                }
            }
        }
    }
}

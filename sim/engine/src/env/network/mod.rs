//! The simulated network: ordered byte streams between named addresses. They behave as TCP does on a bad network.
//!
//! An address is `host:port`, and both parts are names: `n1:peer`, `n1:client`. A host is the machine of a node or of
//! a client.
//!
//! Simulated, because code that uses TCP meets it:
//! - Bytes take time. They arrive in order but in pieces: a read can return part of the written data, and a write can
//!   accept part of the offered data. Two connections between the same hosts can overtake each other.
//! - A connection buffers a limited number of bytes. If one end does not read, the other end must wait.
//! - A lost segment is retransmitted and delays everything after it. A stream never loses, duplicates or reorders
//!   bytes. (So whole *messages* are never lost, duplicated or reordered within a connection. The tests of the
//!   consensus core cover those cases.)
//! - A cut link is silent. Data in flight arrives when the link is repaired, and new connections wait until then. A
//!   link that is cut in one direction carries no acknowledgements either, so the other direction fills up and stalls.
//! - When a process dies, its machine closes or resets its connections if the machine is up and the link is whole.
//!   Otherwise the other end notices nothing: the connection stays half open until something is sent on it, possibly
//!   forever.
//! - A running machine without a listener refuses connections at once. A machine that is down does not answer.
//!
//! Not simulated: congestion control, datagrams and name resolution.

mod connection;
mod links;
mod listener;
mod stream;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use raft::clock::BoxFuture;
use raft::net::{BoxStream, Listener, Net, Remote};
use tokio::sync::Notify;

use self::connection::Connection;
use self::links::Links;
use self::listener::{Backlog, SimListener};
use self::stream::SimStream;
use crate::env::fault_log::{Condition, FaultLog};
use crate::env::time::VirtualTime;
use crate::explain::trace::{Event, Source, Trace};
use crate::scenario::NetworkScenario;

/// A host's index in the list of hosts with which the network was created.
pub type HostId = usize;

/// What the operator has told a node that has moved.
#[derive(Clone, Debug)]
pub struct Move {
    /// Where it listens for peers.
    pub listen: String,
    /// The URLs that it advertises to them.
    pub urls: String,
    /// Where it looks for other members.
    pub seeds: String,
}

/// The network of a simulated run. Clones share their state.
#[derive(Clone)]
pub struct Network {
    shared: Arc<Shared>,
}

struct Shared {
    time: VirtualTime,
    trace: Trace,
    faults: FaultLog,
    state: Mutex<State>,
    /// Notified when a link is repaired, a host boots or a listener starts, so that pending connections retry.
    changed: Notify,
}

struct State {
    scenario: NetworkScenario,
    names: Vec<String>,
    /// The hosts whose machines are down.
    down: Vec<bool>,
    /// The host whose bytes each host has read last.
    last_heard: Vec<Option<HostId>>,
    links: Links,
    listeners: BTreeMap<String, Backlog>,
    connections: BTreeMap<u64, Connection>,
    connections_made: u64,
    listeners_made: u64,
    /// The hosts whose nodes have moved.
    moves: BTreeMap<HostId, Move>,
}

impl Network {
    /// Creates a network in which all hosts are up and connected. Each link has its own random stream, which depends
    /// on `seed` and on the names of its ends.
    pub fn new(
        time: VirtualTime,
        trace: Trace,
        seed: u64,
        scenario: NetworkScenario,
        names: Vec<String>,
    ) -> Self {
        let state = State {
            down: vec![false; names.len()],
            last_heard: vec![None; names.len()],
            links: Links::new(seed, &names),
            scenario,
            names,
            listeners: BTreeMap::new(),
            connections: BTreeMap::new(),
            connections_made: 0,
            listeners_made: 0,
            moves: BTreeMap::new(),
        };
        let faults = FaultLog::new(time.clone());
        Self {
            shared: Arc::new(Shared {
                time,
                trace,
                faults,
                state: Mutex::new(state),
                changed: Notify::new(),
            }),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.shared.state.lock()
    }

    fn now_ns(&self) -> u64 {
        self.shared.time.now_ns()
    }

    fn record(&self, event: &Event<'_>) {
        self.shared.trace.record(self.now_ns(), Source::Network, event);
    }

    /// The faults of the run so far, also those of machines.
    pub(crate) fn faults(&self) -> &FaultLog {
        &self.shared.faults
    }

    /// The network as `host` sees it.
    pub fn of_host(&self, host: HostId) -> SimNet {
        SimNet { network: self.clone(), host, certificate: None }
    }

    /// Cuts the link from one host to another. Cuts are counted: each one needs its own [`heal`](Self::heal).
    pub fn cut(&self, from: HostId, to: HostId) {
        if raft::mutant!("injector-cuts-nothing") {
            return;
        }
        let now_ns = self.now_ns();
        let mut state = self.lock();
        if state.links.cut(from, to) {
            self.faults().set(Condition::Cut(node(from), node(to)), true);
            state.link_cut(now_ns, from, to);
        }
    }

    /// Removes one [`cut`](Self::cut).
    pub fn heal(&self, from: HostId, to: HostId) {
        if raft::mutant!("injector-cuts-nothing") {
            return;
        }
        let mut state = self.lock();
        if state.links.heal(from, to) {
            self.faults().set(Condition::Cut(node(from), node(to)), false);
            state.link_healed(&self.shared, from, to);
            drop(state);
            self.shared.changed.notify_waiters();
        }
    }

    /// Whether data from `from` reaches `to`.
    pub fn reaches(&self, from: HostId, to: HostId) -> bool {
        self.lock().reaches(from, to)
    }

    /// The number of the node whose bytes `host` has read last. Right after an answer, that is the node that gave it,
    /// unless another answer arrived at the same moment.
    pub fn last_heard(&self, host: HostId) -> Option<u8> {
        self.lock().last_heard[host].and_then(|from| u8::try_from(from + 1).ok())
    }

    /// Removes all cuts, delays and losses of all links.
    pub fn heal_all(&self) {
        let hosts = self.lock().names.len();
        for from in 0..hosts {
            for to in 0..hosts {
                self.lock().links.forget_cuts_but_one(from, to);
                self.heal(from, to);
            }
        }
        self.lock().links.forget_faults();
    }

    /// Makes the link from one host to another slower by this factor; 1 restores its normal speed.
    pub fn slow_down(&self, from: HostId, to: HostId, factor: u32) {
        self.lock().links.set_factor(from, to, factor);
    }

    /// Makes the link from one host to another longer: each segment takes this much more time.
    pub fn lengthen(&self, from: HostId, to: HostId, extra_ns: u64) {
        *self.lock().links.extra_ns(from, to) = extra_ns;
    }

    /// Makes the link from one host to another lose this many more of 1,000 segments; 0 restores its normal quality.
    pub fn lose(&self, from: HostId, to: HostId, per_mille: u32) {
        self.lock().links.set_loss(from, to, per_mille);
    }

    /// Breaks all connections between two hosts. The ends at `notified` learn this, and those at `other` only if
    /// `both`.
    pub fn reset(&self, notified: HostId, other: HostId, both: bool) {
        self.faults().add(Condition::Disturbed(node(notified), node(other)), 0);
        self.faults().add(Condition::Disturbed(node(other), node(notified)), 0);
        let mut state = self.lock();
        let now_ns = self.now_ns();
        for (number, connection) in &mut state.connections {
            let Some(end) = connection.end_between(notified, other) else { continue };
            self.record(&Event::Closed { connection: *number, end: end as u8, how: "reset" });
            connection.break_end(&self.shared.time, end, now_ns);
            if both {
                connection.break_end(&self.shared.time, 1 - end, now_ns);
            }
        }
    }

    /// Ends the process at `host`. If the machine dies too (`silent`), the host is down until [`Network::boot`].
    pub fn crash(&self, host: HostId, silent: bool) {
        let mut state = self.lock();
        let prefix = format!("{}:", state.names[host]);
        let (closed, open) = std::mem::take(&mut state.listeners)
            .into_iter()
            .partition::<BTreeMap<_, _>, _>(|(address, _)| address.starts_with(&prefix));
        state.listeners = open;
        state.process_died(&self.shared, host, silent);
        // Dropping the waiting streams locks the network, so release the lock first.
        drop(state);
        drop(closed);
    }

    /// Marks the machine of `host` as up.
    pub fn boot(&self, host: HostId) {
        let mut state = self.lock();
        if std::mem::replace(&mut state.down[host], false) {
            for from in 0..state.names.len() {
                state.link_healed(&self.shared, from, host);
            }
        }
        drop(state);
        self.shared.changed.notify_waiters();
    }

    /// Gives the node at `host` other addresses, from its next start on.
    pub fn set_move(&self, host: HostId, to: Move) {
        self.lock().moves.insert(host, to);
    }

    /// The last move of the node at `host`.
    pub fn last_move(&self, host: HostId) -> Option<Move> {
        self.lock().moves.get(&host).cloned()
    }

    /// The number of connections with at least one open end.
    pub fn connections(&self) -> usize {
        self.lock().connections.len()
    }

    async fn open(self, from: HostId, address: String, certificate: Option<&str>) -> io::Result<BoxStream> {
        // etcd's API wants a number as the port for peers.
        let address = match address.split_once(':') {
            Some((host, port)) if port.parse() == Ok(2380) => format!("{host}:peer"),
            _ => address,
        };
        let Some(to) = self.resolve(&address) else {
            return Err(io::Error::new(
                io::ErrorKind::NotFound,
                format!("no host has the address {address}"),
            ));
        };
        loop {
            let changed = self.shared.changed.notified();
            let there = {
                let mut state = self.lock();
                if state.reaches(from, to) { Some(state.latency(from, to)) } else { None }
            };
            let Some(there) = there else {
                changed.await;
                // The kernel retransmits its request after a random time.
                let wait = self.retransmission(from, to);
                self.shared.time.sleep(wait).await;
                continue;
            };
            self.shared.time.sleep(there).await;
            let arrived = self.arrive(from, to, &address, certificate);
            let back = match arrived {
                Arrival::Lost => continue,
                Arrival::Dropped => {
                    let wait = self.retransmission(from, to);
                    self.shared.time.sleep(wait).await;
                    continue;
                }
                Arrival::Refused(back) | Arrival::Accepted(back, _) => back,
            };
            self.shared.time.sleep(back).await;
            self.until_reachable(to, from).await;
            return match arrived {
                Arrival::Accepted(_, stream) => Ok(Box::new(stream)),
                _ => Err(io::Error::new(io::ErrorKind::ConnectionRefused, format!("{address} refused"))),
            };
        }
    }

    fn resolve(&self, address: &str) -> Option<HostId> {
        let (host, _) = address.split_once(':')?;
        self.lock().names.iter().position(|name| name == host)
    }

    fn retransmission(&self, from: HostId, to: HostId) -> u64 {
        let mut state = self.lock();
        let most = state.scenario.retransmit_ns;
        state.links.random(from, to).below(most + 1)
    }

    /// Handles a connection request that arrives at `to`.
    fn arrive(&self, from: HostId, to: HostId, address: &str, certificate: Option<&str>) -> Arrival {
        let mut state = self.lock();
        if !state.reaches(from, to) {
            return Arrival::Lost;
        }
        let back = state.latency(to, from);
        let Some(backlog) = state.listeners.get_mut(address) else { return Arrival::Refused(back) };
        if backlog.is_full() {
            return Arrival::Dropped;
        }
        state.connections_made += 1;
        let number = state.connections_made;
        let connection = Connection::new(from, to);
        state.connections.insert(number, connection);
        let name = state.names[from].clone();
        let accepted = SimStream::new(self.clone(), number, 1);
        if let Some(backlog) = state.listeners.get_mut(address) {
            let remote = Remote::at(&name);
            certificate.into_iter().for_each(|name| remote.prove(name.to_owned()));
            backlog.push(accepted, remote);
        }
        drop(state);
        self.record(&Event::Connected { connection: number, from: &name, to: address });
        Arrival::Accepted(back, SimStream::new(self.clone(), number, 0))
    }

    async fn until_reachable(&self, from: HostId, to: HostId) {
        loop {
            let changed = self.shared.changed.notified();
            if self.lock().reaches(from, to) {
                return;
            }
            changed.await;
        }
    }
}

/// The number of the node on a host. Clients follow the nodes.
fn node(host: HostId) -> u8 {
    u8::try_from(host + 1).unwrap_or(u8::MAX)
}

enum Arrival {
    /// The link was cut in the meantime. Try again when it is whole.
    Lost,
    /// The queue of waiting connections is full.
    Dropped,
    /// There is no listener. The answer takes so many nanoseconds.
    Refused(u64),
    /// The connection is open at the other end. The answer takes so many nanoseconds.
    Accepted(u64, SimStream),
}

impl State {
    /// Whether data from `from` reaches `to`.
    fn reaches(&self, from: HostId, to: HostId) -> bool {
        !self.down[from] && !self.down[to] && !self.links.is_cut(from, to)
    }

    /// Draws the latency of a segment, including retransmissions.
    fn latency(&mut self, from: HostId, to: HostId) -> u64 {
        let factor = u64::from(self.links.factor(from, to));
        let loss = self.scenario.loss_per_mille + self.links.loss(from, to);
        let extra_ns = *self.links.extra_ns(from, to);
        let random = self.links.random(from, to);
        let mut latency = self.scenario.latency.draw(random) * factor + extra_ns;
        let mut wait = self.scenario.retransmit_ns;
        while random.chance(loss.min(900)) {
            latency += wait;
            wait = (2 * wait).min(2_000_000_000);
        }
        if raft::mutant!("sim-address") {
            // The stack's address depends on the system and not on the seed.
            latency += (std::ptr::from_ref(&wait).addr() as u64 >> 4) % 1_000;
        }
        latency
    }
}

/// The network of one host.
#[derive(Clone)]
pub struct SimNet {
    network: Network,
    host: HostId,
    certificate: Option<&'static str>,
}

impl SimNet {
    /// Its connections prove this name to their listeners, as a client's certificate does.
    #[must_use]
    pub fn with_certificate(self, certificate: Option<&'static str>) -> Self {
        Self { certificate, ..self }
    }
}

impl Net for SimNet {
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<BoxStream>> {
        Box::pin(self.network.clone().open(self.host, address.to_owned(), self.certificate))
    }

    fn listen(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        let listener = SimListener::bind(&self.network, self.host, address);
        Box::pin(async move { listener.map(|listener| Box::new(listener) as Box<dyn Listener>) })
    }
}

//! Sends messages and snapshots to peers over byte streams.
//!
//! # Streams
//!
//! Every stream has one direction. A node connects to each of its peers and sends on that stream. Responses travel on
//! the stream that the peer has opened. So two connections that cross never compete, and what one end knows about a
//! stream (connected, full, broken) concerns sending only. Only the answer to the handshake and the answers to pings
//! travel against the direction.
//!
//! Each snapshot travels on its own stream, so that gigabytes do not delay heartbeats.
//!
//! # Rules
//!
//! - [`Transport::send`] never waits. A message that does not fit into the queue is dropped, because Raft repeats what
//!   matters. [`Incoming::Unreachable`] reports the loss once, not for every message.
//! - Every queue is bounded, in messages and in bytes. Votes, heartbeats and responses have their own space and
//!   overtake appends: a follower that is slow to accept entries must still hear from its leader. Within each of the
//!   two kinds, messages keep their order.
//! - If the event loop is behind, the readers wait for it and stop reading. TCP then makes the sender wait.
//! - The [handshake] identifies the sender by cluster, member and incarnation. Every message is checked against that
//!   (rule 6). A stream that breaks a rule is closed, with one line in the log.
//! - An [`address`] is a hint. A member is dialled at its addresses in the configuration, and at those in
//!   its own hello. So a node can answer a member that has moved, whatever its log says.
//! - A silent stream counts as broken: both ends expect a ping or its answer within `read_idle_max`.
//! - The core copes with lost and reordered messages, but not with corrupted ones. So every frame has a checksum.
//!
//! The transport does not encrypt, compress, repeat or acknowledge messages. It does not decide who is a member: the
//! node tells it with [`Transport::set_members`].
//!
//! # Bounds
//!
//! | queue | bound | when full |
//! |---|---|---|
//! | appends to one peer | `queue_messages_max`, `queue_bytes_max` | dropped, `Unreachable` |
//! | other messages to one peer | 1,024 messages, 256 KiB | dropped, `Unreachable` |
//! | to the event loop | `incoming_messages_max`, `incoming_bytes_max` | the readers wait |
//! | streams before the handshake | `handshakes_max` | new ones are closed |
//! | snapshots being received | 1 | other senders are refused; a new attempt replaces the old one |
//! | snapshots being sent | 1 per peer | a newer one replaces the older one |
//! | requests of one peer's program | 4,096 | the reader waits; the sender refuses new ones |

#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing))]

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncWriteExt, WriteHalf};
use tokio::sync::{mpsc, oneshot};

use crate::address;
use crate::blocking::{SharedBlocking, Worker};
use crate::clock::{Elapsed, SharedClock, timeout};
use crate::codec::FrameError;
use crate::core::{Configuration, LogId, Message, NodeId, SnapshotOutcome, SplitMix64, Term};
use crate::history::History;
use crate::identity::{ClusterRecord, Identity};
use crate::net::{BoxStream, Listener, SharedNet};
use crate::snapshot::{SnapshotDir, SnapshotFile};

mod accept;
mod calls;
mod diagnosis;
pub(crate) mod dial;
mod directory;
mod frame;
pub mod handshake;
mod inbox;
pub(crate) mod incoming_handshakes;
mod link;
mod observe;
mod outbox;
mod receive;
mod room;
mod routes;
mod search;
mod send;
mod streams;
pub(crate) mod support;
#[cfg(all(test, not(madsim)))]
pub(crate) mod testing;
#[cfg(all(test, not(madsim)))]
mod tests;
mod transfer;

pub(crate) use calls::Caller;
pub use calls::PeerRequest;
pub use diagnosis::{PeerState, Reach, founder_states};
use dial::{DialError, Dialled, dial_offering};
pub use dial::{Found, find, probe};
use directory::{Directory, ReturnLink};
pub use handshake::Probe;
use handshake::Protocols;
use inbox::InboxSender;
pub use inbox::IncomingReceiver;
use incoming_handshakes::IncomingHandshakes;
pub use observe::{PeerEvent, PeerObserver};
use outbox::Outbox;
use routes::Routes;
pub use streams::PeerStream;
use support::{Task, Tasks};

/// Limits and timeouts for peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerOptions {
    /// The most appends that may wait for one peer.
    pub queue_messages_max: usize,
    /// The most bytes of appends that may wait for one peer. Checked before a message is queued, so the last one may
    /// exceed it.
    pub queue_bytes_max: usize,
    /// The longest time that connecting may take.
    pub connect_timeout: Duration,
    /// The longest time that a handshake may take.
    pub handshake_timeout: Duration,
    /// The wait before the second attempt to connect. Each later wait is up to twice as long.
    pub backoff_min: Duration,
    /// The longest wait between attempts to connect.
    pub backoff_max: Duration,
    /// The longest message. Must be greater than the core's `append_bytes_max` plus the longest entry, and greater than
    /// a snapshot's chunk.
    pub frame_bytes_max: u32,
    /// If a stream is silent or a write makes no progress for this long, the other end counts as gone.
    pub read_idle_max: Duration,
    /// The most messages that may wait for the event loop.
    pub incoming_messages_max: usize,
    /// The most bytes of messages that may wait for the event loop.
    pub incoming_bytes_max: usize,
    /// The most streams that may be open before their handshake is complete.
    pub handshakes_max: usize,
    /// The most bytes of snapshots that are sent per second, to all peers together. 0: unlimited. With or without a limit, a transfer
    /// pauses while this node adds entries to its log: for half of the time, but at most 250 ms after each 4 MiB.
    pub snapshot_bytes_per_second: u64,
    /// A snapshot is received only if this many bytes remain free after the file and the state loaded from it.
    pub free_bytes_min: u64,
}

impl Default for PeerOptions {
    fn default() -> Self {
        Self {
            queue_messages_max: 4096,
            queue_bytes_max: 64 << 20,
            // With TLS 1.3, each takes two round trips, of up to 2 s.
            connect_timeout: Duration::from_millis(4_500),
            handshake_timeout: Duration::from_millis(4_500),
            backoff_min: Duration::from_millis(20),
            backoff_max: Duration::from_secs(1),
            frame_bytes_max: 16 << 20,
            read_idle_max: Duration::from_secs(8),
            incoming_messages_max: 1024,
            incoming_bytes_max: 64 << 20,
            handshakes_max: 64,
            snapshot_bytes_per_second: 0,
            free_bytes_min: 0,
        }
    }
}

/// Everything that a transport needs.
#[derive(Clone)]
pub struct TransportConfig {
    /// The clock.
    pub clock: SharedClock,
    /// The network.
    pub net: SharedNet,
    /// Creates the worker for reading and writing snapshot files.
    pub blocking: SharedBlocking,
    /// This node's identity. Its cluster must be formed.
    pub identity: Identity,
    /// The address at which peers reach this node. Sent to those that may not know it yet.
    pub address: String,
    /// What this node says about itself to the users of the library, such as its address for clients.
    pub context: Bytes,
    /// The newest configuration that this node knows.
    pub configuration: Configuration,
    /// See [`Transport::set_members`].
    pub overrides: BTreeMap<NodeId, String>,
    /// See [`Transport::set_members`].
    pub removed: BTreeSet<NodeId>,
    /// The directory with snapshots.
    pub snapshots: Arc<SnapshotDir>,
    /// Receives the requests of other members to this node's program. Without it, their streams are closed.
    pub requests: Option<mpsc::Sender<PeerRequest>>,
    /// Receives the streams that the programs of other members open to this node's program. Without it, they are
    /// closed.
    pub member_streams: Option<mpsc::Sender<PeerStream>>,
    /// Receives what happens with each peer.
    pub observer: Option<PeerObserver>,
    /// Limits and timeouts.
    pub options: PeerOptions,
    /// For random waits, and ids of transfers.
    pub seed: u64,
}

/// An event for the event loop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Incoming {
    /// A message from a peer. Its sender and recipient have been checked.
    Message(Message),
    /// A complete snapshot has arrived. It is verified, durable and has its final name.
    Snapshot {
        /// The sender.
        from: NodeId,
        /// The sender's term.
        term: Term,
        /// The file.
        file: SnapshotFile,
    },
    /// The disk failed while a snapshot was being received. The node must stop (rule 2). Nothing was acknowledged.
    DiskFailed(String),
    /// Messages to this peer may have been lost: the first attempt to reach it failed, its connection broke, or its
    /// queue overflowed. Reported once until the peer can be reached again.
    Unreachable(NodeId),
    /// A transfer that [`Transport::send_snapshot`] started has ended. Reported for every transfer, except after a
    /// shutdown or when a newer transfer has replaced it.
    SnapshotSent {
        /// The recipient.
        to: NodeId,
        /// The result.
        outcome: SnapshotOutcome,
        /// The last entry in the snapshot.
        last: LogId,
    },
    /// Messages to this peer are being delivered, and as far as is known, its messages arrive here. May be repeated
    /// when a peer that was already connected becomes a member.
    Connected(NodeId),
    /// The stream to or from this peer broke, most likely because its process has ended. Reported once, immediately. If
    /// it was the stream to the peer, [`Unreachable`](Self::Unreachable) follows.
    Disconnected(NodeId),
    /// A member of the same cluster refuses this node, because a committed configuration has removed it. Reported at
    /// every refusal.
    Removed {
        /// The member that refused.
        by: NodeId,
    },
}

/// State shared by all tasks of a transport.
pub(crate) struct Shared {
    clock: SharedClock,
    net: SharedNet,
    /// For reading and writing snapshot files.
    worker: Arc<dyn Worker>,
    handshakes: IncomingHandshakes,
    record: ClusterRecord,
    /// Tells this start of the node from that of a copy.
    nonce: u64,
    /// The address at which peers reach this node.
    address: String,
    options: PeerOptions,
    snapshots: Arc<SnapshotDir>,
    inbox: InboxSender,
    history: History,
    directory: Directory,
    routes: Routes,
    streams: accept::Streams,
    /// The streams on which peers send requests.
    callers: accept::Streams,
    /// The streams that peers have opened to this node's program.
    opened_streams: accept::Streams,
    /// Sees each request before the program does.
    answerer: std::sync::OnceLock<calls::Answerer>,
    requests: Option<mpsc::Sender<PeerRequest>>,
    member_streams: Option<mpsc::Sender<PeerStream>>,
    pace: transfer::Pace,
    /// Counts how often this node has added entries to its log.
    appends: AtomicU64,
    receiving: receive::Slot,
    observer: Option<PeerObserver>,
}

impl Shared {
    /// This node.
    fn member(&self) -> NodeId {
        self.handshakes.local().member
    }

    fn appends(&self) -> u64 {
        self.appends.load(Ordering::Relaxed)
    }

    /// The hello that this node sends to `to`.
    fn hello(&self, to: NodeId, purpose: handshake::Purpose) -> handshake::Hello {
        let Identity { member, incarnation, .. } = *self.handshakes.local();
        let (cluster, address) = (Some(self.record.cluster), self.own_addresses());
        handshake::Hello { cluster, member, incarnation, address, to, purpose }
    }

    /// Connects to `to` at `address` or where it has moved, and completes the handshake with the protocol versions of this node.
    async fn dial(
        &self,
        to: NodeId,
        address: &str,
        purpose: handshake::Purpose,
    ) -> Result<Dialled, DialError> {
        let (hello, offered) = (self.hello(to, purpose), self.handshakes.protocols().range());
        let address = self.routes.candidates(to, address);
        dial_offering(&*self.clock, &*self.net, &address, &hello, offered, &self.options).await
    }

    /// Empties `out` and writes its content.
    ///
    /// # Errors
    /// The outer error means that the other end has not read it for too long.
    async fn write_all(
        &self,
        writer: &mut WriteHalf<BoxStream>,
        out: &mut BytesMut,
    ) -> Result<Result<(), FrameError>, Elapsed> {
        let bytes = out.split();
        let write = async {
            writer.write_all(&bytes).await?;
            Ok(writer.flush().await?)
        };
        timeout(&*self.clock, self.options.read_idle_max, write).await
    }
}

/// The sending side of one peer.
struct Peer {
    /// Empty if it is unknown. Nothing is sent then.
    address: String,
    /// Connects and sends. Dropping it ends both.
    link: Option<Task>,
    /// The snapshot being sent.
    transfer: Option<send::Transfer>,
}

/// Sends messages and snapshots to peers, and passes on what they send. Dropping it closes all streams.
pub struct Transport {
    shared: Arc<Shared>,
    peers: Mutex<Peers>,
}

struct Peers {
    by_id: BTreeMap<NodeId, Peer>,
    /// Accepts streams until the other half of the channel is dropped. `None` after a shutdown.
    accept: Option<(Task, oneshot::Sender<Infallible>)>,
    /// Tasks that report snapshots for unknown peers as failed.
    failure_reports: Tasks,
    random: SplitMix64,
}

impl Transport {
    /// Takes over `listener` and starts connecting to the peers. Must be called within a runtime.
    ///
    /// # Panics
    /// If the cluster is not formed yet: see [`formation::form`](crate::formation::form).
    #[must_use]
    pub fn start(config: TransportConfig, listener: Box<dyn Listener>) -> (Self, IncomingReceiver) {
        Self::start_speaking(Protocols::default(), History::default(), config, listener)
    }

    /// Like [`start`](Self::start), with only these protocol versions, and comparing `history` with that of each peer.
    pub(crate) fn start_speaking(
        protocols: Protocols,
        history: History,
        config: TransportConfig,
        listener: Box<dyn Listener>,
    ) -> (Self, IncomingReceiver) {
        let TransportConfig {
            clock,
            net,
            blocking,
            identity,
            address,
            context,
            snapshots,
            options,
            seed,
            requests,
            member_streams,
            observer,
            ..
        } = config;
        let Some(record) = identity.cluster.clone() else {
            panic!("the transport of {} was started before its cluster was formed", identity.member);
        };
        let (inbox, receiver) = inbox::channel(&options);
        let shared = Arc::new(Shared {
            worker: blocking.worker("transfers"),
            handshakes: IncomingHandshakes::new(Arc::clone(&clock), identity, context, &options)
                .accepting(protocols),
            history,
            directory: Directory::default(),
            routes: Routes::default(),
            streams: accept::Streams::default(),
            callers: accept::Streams::default(),
            opened_streams: accept::Streams::default(),
            answerer: std::sync::OnceLock::new(),
            requests,
            member_streams,
            pace: transfer::Pace::new(options.snapshot_bytes_per_second),
            appends: AtomicU64::new(0),
            receiving: receive::Slot::default(),
            observer,
            nonce: SplitMix64::derived(seed, clock.now().0).next_u64(),
            clock,
            net,
            record,
            address,
            options,
            snapshots,
            inbox,
        });
        let transport = Self {
            shared: Arc::clone(&shared),
            peers: Mutex::new(Peers {
                by_id: BTreeMap::new(),
                accept: None,
                failure_reports: Tasks::default(),
                random: SplitMix64::derived(seed, 0x7265_6164),
            }),
        };
        let mut peers = transport.lock();
        let TransportConfig { configuration, overrides, removed, .. } = config;
        transport.adopt(&mut peers, &configuration, &overrides, &BTreeSet::new(), removed);
        // Not earlier: without a configuration, this node would tell its members that they are none, and they would stop.
        let (open, closed) = oneshot::channel();
        peers.accept = Some((Task::spawn(accept::run(shared, listener, closed)), open));
        drop(peers);
        (transport, receiver)
    }

    /// Sends requests to the programs of other members.
    pub(crate) fn caller(&self) -> Caller {
        Caller::new(Arc::clone(&self.shared))
    }

    /// Sets what this node tells those who [look](crate::formation::Inquirer::look). Its log ends with `last`.
    pub(crate) fn set_leadership(&self, has_leader: bool, last: LogId) {
        self.shared.directory.set_leadership(has_leader, last);
    }

    /// Sets whether this node knows that its own addition is committed.
    pub(crate) fn set_committed_member(&self, is_committed: bool) {
        self.shared.directory.set_committed_member(is_committed);
    }

    /// Lets none of these members join, until the next call.
    pub(crate) fn hold_off(&self, newcomers: BTreeSet<NodeId>) {
        self.shared.directory.hold_off(newcomers);
    }

    /// Tells the transfers of snapshots that this node adds entries to its log, so that they yield.
    pub(crate) fn note_append(&self) {
        self.shared.appends.fetch_add(1, Ordering::Relaxed);
    }

    /// Queues a message for `message.to`. Never waits: a message that does not fit is dropped.
    ///
    /// A message to a node that is neither a member nor connected is dropped silently, because the configuration may be
    /// ahead of [`set_members`](Self::set_members).
    pub fn send(&self, message: Message) {
        self.shared.directory.with_outbox(message.to, |outbox| {
            if !outbox.push(&message) {
                self.shared.observe(message.to, PeerEvent::Dropped);
            }
        });
    }

    /// Sends a snapshot to `to`, as the leader of `term`, on its own stream. Replaces an unfinished transfer to the
    /// same peer, which then reports nothing. [`Incoming::SnapshotSent`] reports the result of this one.
    pub fn send_snapshot(&self, to: NodeId, term: Term, file: SnapshotFile) {
        let mut peers = self.lock();
        let transfer_id = peers.random.next_u64();
        let Some(peer) = peers.by_id.get_mut(&to) else {
            peers.failure_reports.spawn(send::fail(Arc::clone(&self.shared), to, file));
            return;
        };
        // The old transfer must have ended before the new one starts.
        let before = peer.transfer.take();
        let order = send::Order { to, address: peer.address.clone(), term, file, transfer_id };
        peer.transfer = Some(send::start(Arc::clone(&self.shared), order, before));
    }

    /// Whether a snapshot did not fit on the disk since the last call.
    pub(crate) fn take_snapshot_refusal(&self) -> bool {
        self.shared.receiving.room.take_refusal()
    }

    /// Whether a part of a snapshot was stored since the last call.
    pub(crate) fn take_snapshot_progress(&self) -> bool {
        self.shared.receiving.has_progressed.swap(false, Ordering::Relaxed)
    }

    /// The member whose snapshot is arriving, however slowly.
    pub(crate) fn snapshot_sender(&self) -> Option<NodeId> {
        self.shared.receiving.sender()
    }

    /// How long the next part of a snapshot must wait, because all transfers share a rate limit.
    pub fn snapshot_delay(&self) -> Duration {
        self.shared.pace.free_at().since(self.shared.clock.now())
    }

    /// Adopts a configuration: connects to its members, and accepts only their streams, except those of unknown peers
    /// from the same cluster (see the [handshake]).
    ///
    /// The address of a member in `overrides`, from this node's own configuration file, takes precedence over the one
    /// in the configuration. If the address of a peer changes, this connects again.
    ///
    /// Members in `retain` stay peers although the configuration does not contain them any more. They are leaving, and
    /// still get the entries up to the one that removes them. The streams of all other former members are closed, in
    /// both directions.
    ///
    /// Members in `removed` learn that they were removed, and stop. So this must come from a *committed* configuration.
    /// An uncommitted one can be rolled back, and may need the members that it removes.
    pub fn set_members(
        &self,
        configuration: &Configuration,
        overrides: &BTreeMap<NodeId, String>,
        retain: &BTreeSet<NodeId>,
        removed: BTreeSet<NodeId>,
    ) {
        let mut peers = self.lock();
        if peers.accept.is_none() {
            return;
        }
        let gone = self.adopt(&mut peers, configuration, overrides, retain, removed);
        drop(peers);
        drop(gone);
    }

    /// See [`set_members`](Self::set_members). Returns the peers that are not reached any more.
    fn adopt(
        &self,
        peers: &mut Peers,
        configuration: &Configuration,
        overrides: &BTreeMap<NodeId, String>,
        retain: &BTreeSet<NodeId>,
        removed: BTreeSet<NodeId>,
    ) -> Vec<Peer> {
        let mut wanted = BTreeMap::new();
        let mut incarnations = BTreeMap::new();
        let members = configuration.members();
        for id in members.union(retain).copied().filter(|id| *id != self.shared.member()) {
            let known = configuration.nodes.get(&id);
            let current = peers.by_id.get(&id).map(|peer| peer.address.as_str());
            let address = overrides.get(&id).map(String::as_str);
            let address = address.or(known.map(|member| member.address.as_str())).or(current);
            if address.is_none() && !members.contains(&id) {
                // A leader that is added by an entry this node does not have yet. As an unknown peer it is already
                // connected.
                continue;
            }
            wanted.insert(id, address.unwrap_or_default().to_owned());
            let incarnation = known.map(|member| member.incarnation);
            incarnations.insert(id, incarnation.unwrap_or_else(|| self.shared.directory.incarnation(id)));
        }
        let gone: Vec<Peer> = peers
            .by_id
            .extract_if(.., |id, _| !wanted.contains_key(id))
            .map(|(id, peer)| {
                self.shared.directory.remove_outbox(id);
                peer
            })
            .collect();
        let removed = removed.into_iter().filter(|id| !retain.contains(id)).collect();
        let own = configuration.nodes.get(&self.shared.member());
        self.shared.routes.update(own.map_or("", |own| &own.address), &wanted);
        let addresses = configuration.nodes.iter().flat_map(|(id, member)| {
            address::split(&member.address).map(|it| (address::host_port(it).to_owned(), *id))
        });
        let expelled = self.shared.directory.update(incarnations, addresses.collect(), removed);
        for id in expelled {
            self.shared.streams.close(id);
            self.shared.callers.close(id);
            self.shared.opened_streams.close(id);
            self.shared.receiving.close(id);
            if !wanted.contains_key(&id) {
                drop(self.shared.directory.take_unknown(id));
            }
        }
        for (id, address) in wanted {
            self.connect(peers, id, address);
        }
        gone
    }

    /// Connects to `id` at `address`, unless it already does.
    fn connect(&self, peers: &mut Peers, id: NodeId, address: String) {
        if let Some(peer) = peers.by_id.get_mut(&id)
            && (peer.address == address || self.shared.is_connected_at(id, &address))
        {
            peer.address = address;
            return;
        }
        let transfer = peers.by_id.remove(&id).and_then(|peer| peer.transfer);
        let directory = &self.shared.directory;
        let mut connected = false;
        directory.with_outbox(id, |outbox| connected = outbox.is_connected());
        let seed = peers.random.next_u64();
        if let Some(heard) = directory.address_of_unknown(id) {
            self.shared.heard(id, &heard);
        }
        let return_link = directory.take_unknown(id).filter(|link| address::overlap(&link.address, &address));
        let link = match return_link {
            _ if address.is_empty() => {
                directory.remove_outbox(id);
                None
            }
            Some(ReturnLink { outbox, link, .. }) => {
                directory.set_outbox(id, Arc::clone(&outbox));
                outbox.report_again();
                Some(link)
            }
            None => {
                let outbox = Arc::new(Outbox::new(&self.shared.options));
                directory.set_outbox(id, Arc::clone(&outbox));
                let (shared, to) = (Arc::clone(&self.shared), address.clone());
                let link = link::Link::new(shared, id, to, outbox, seed, connected, None);
                Some(Task::spawn(link.run()))
            }
        };
        peers.by_id.insert(id, Peer { address, link, transfer });
    }

    /// Ends all tasks and closes all streams and the listener. Nothing is received after that.
    pub async fn shutdown(&self) {
        let (accept, by_id, failure_reports) = {
            let mut peers = self.lock();
            (
                peers.accept.take(),
                std::mem::take(&mut peers.by_id),
                std::mem::take(&mut peers.failure_reports),
            )
        };
        failure_reports.end().await;
        if let Some((accept, open)) = accept {
            drop(open);
            accept.finished().await;
        }
        for peer in by_id.into_values() {
            if let Some(link) = peer.link {
                link.end().await;
            }
            if let Some(transfer) = peer.transfer {
                transfer.end().await;
            }
        }
        // A handle to the node can keep this much longer, and by then the directory may belong to the next node.
        self.shared.receiving.clear(&self.shared.worker).await;
    }

    fn lock(&self) -> MutexGuard<'_, Peers> {
        self.peers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

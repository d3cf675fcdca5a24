//! The receiving side: accepts streams, and passes the messages of peers to the event loop.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::BytesMut;
use tokio::io::WriteHalf;
use tokio::sync::{Notify, oneshot};

use super::directory::Registered;
use super::frame::{Frame, Pong};
use super::handshake::Hello;
use super::handshake::{HELLO_BYTES_MAX, Purpose};
use super::incoming_handshakes::{Accepted, NewConnection};
use super::link::Link;
use super::outbox::Outbox;
use super::support::{Idle, IdleTimer, Task, Tasks};
use super::{Incoming, PeerEvent, Shared, calls, receive, streams};
use crate::codec::{FrameError, encode_frame};
use crate::core::{Message, NodeId};
use crate::mutant;
use crate::net::{BoxStream, Listener};

/// Accepts streams until `open` is dropped. Then ends them, and waits until everything that they held is dropped.
pub(super) async fn run(
    shared: Arc<Shared>,
    mut listener: Box<dyn Listener>,
    mut open: oneshot::Receiver<Infallible>,
) {
    let mut tasks = Tasks::default();
    loop {
        tokio::select! {
            biased;
            _ = &mut open => break,
            connection = shared.handshakes.next(&mut *listener) => {
                tasks.spawn(serve(Arc::clone(&shared), connection));
            }
        }
    }
    drop(listener);
    tasks.end().await;
}

/// Completes the handshake, and serves the stream until it ends.
async fn serve(shared: Arc<Shared>, connection: NewConnection) {
    let completed = shared
        .handshakes
        .complete(connection, |peer| {
            let mut accepted = shared.directory.accepted_nodes(peer);
            if let super::handshake::AcceptedNodes::Formed(members) = &mut accepted {
                members.outline = shared.history.outline();
                members.route = shared.route(peer);
                members.nonce = shared.nonce;
            }
            accepted
        })
        .await;
    let Some((hello, mut accepted)) = completed else { return };
    accepted.reader.set_frame_bytes_max(shared.options.frame_bytes_max);
    match hello.purpose {
        Purpose::Messages => receive_messages(&shared, &hello, accepted).await,
        Purpose::Snapshot => receive::run(&shared, accepted).await,
        Purpose::Requests => {
            serve_program(&shared, &shared.callers, &hello, calls::serve(&shared, accepted)).await;
        }
        Purpose::Stream => {
            serve_program(&shared, &shared.opened_streams, &hello, streams::serve(&shared, accepted)).await;
        }
        // The answer to the hello was all that these needed.
        Purpose::Formation { .. }
        | Purpose::Join
        | Purpose::Probe
        | Purpose::Find
        | Purpose::Look
        | Purpose::Locate => {}
    }
}

/// Serves a stream of a peer's program until it ends, or the peer is not accepted any more.
async fn serve_program(shared: &Shared, streams: &Streams, hello: &Hello, serve: impl Future<Output = ()>) {
    // The configuration may have changed since the handshake. From now on, a change closes the stream.
    let (registration, is_accepted) = streams.register(hello.member, || shared.directory.accepts(hello));
    if !is_accepted {
        return;
    }
    tokio::select! {
        biased;
        () = registration.close.notified() => {}
        () = serve => {}
    }
}

/// A stream from a peer that is not in this node's configuration.
struct UnknownPeerStream<'a> {
    shared: &'a Shared,
    peer: NodeId,
    number: u64,
}

impl<'a> UnknownPeerStream<'a> {
    /// Connects back to the peer, and waits until the first attempt has ended. Otherwise there would be no way to
    /// answer its first message.
    async fn begin(shared: &'a Arc<Shared>, hello: &Hello, number: u64, is_new: bool) -> Self {
        let Hello { member: peer, incarnation, address, .. } = hello;
        let stream = Self { shared, peer: *peer, number };
        if !is_new || address.is_empty() {
            return stream;
        }
        tracing::info!(%peer, address, "connected to a node that is not in this node's configuration");
        let (sender, tried) = oneshot::channel();
        let outbox = Arc::new(Outbox::new(&shared.options));
        let seed = incarnation ^ number;
        let link = Link::new(
            Arc::clone(shared),
            *peer,
            address.clone(),
            Arc::clone(&outbox),
            seed,
            false,
            Some(sender),
        );
        drop(shared.directory.set_return_link(*peer, number, outbox, Task::spawn(link.run())));
        // Also ends if the link is dropped earlier.
        let _ = tried.await;
        stream
    }
}

impl Drop for UnknownPeerStream<'_> {
    fn drop(&mut self) {
        drop(self.shared.directory.stream_ended(self.peer, self.number));
    }
}

/// Passes a peer's messages to the event loop until the stream ends.
async fn receive_messages(shared: &Arc<Shared>, hello: &Hello, mut accepted: Accepted) {
    let (from, remote) = (accepted.from, accepted.remote.clone());
    let (registration, registered) =
        shared.streams.register(from, || shared.directory.register(from, hello.incarnation, &hello.address));
    let registered = match registered {
        Ok(registered) => registered,
        // The configuration changed after the handshake, or there are too many unknown peers by now.
        Err(refusal) => {
            tracing::debug!(peer = %from, remote, refusal = refusal.name(), "refused after the handshake");
            return;
        }
    };
    shared.heard(from, &hello.address);
    shared.directory.with_outbox(from, |outbox| outbox.set_incoming_broke(false));
    let serve = async {
        let _unknown = match registered {
            Registered::Member => None,
            Registered::Unknown { stream, is_new } => {
                Some(UnknownPeerStream::begin(shared, hello, stream, is_new).await)
            }
        };
        pump(shared, &mut accepted).await
    };
    let ended = tokio::select! {
        biased;
        // A newer stream has replaced this one, or the peer is not accepted any more.
        () = registration.close.notified() => return,
        ended = serve => ended,
    };
    registration.if_newest(|| shared.directory.with_outbox(from, |outbox| outbox.set_incoming_broke(true)));
    match ended {
        Ok(()) => tracing::debug!(peer = %from, remote, "the peer's stream ended"),
        Err(error) => shared.handshakes.warn((from.0, "receiving", error.name()), || {
            format!("closed the stream of {from} at {remote}: {error}")
        }),
    }
}

/// Why this end closed a peer's stream.
#[derive(Debug, thiserror::Error)]
enum Fault {
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("it carried a message from {from} to {to}: another member or cluster sends to this address")]
    Misdirected { from: NodeId, to: NodeId },
    #[error("it was silent for too long")]
    Idle,
    #[error(
        "it has committed another entry {at} than this member. That happens if the disk of a member is put back to an earlier \
         state. Start all members: the side without a majority then stops with its data in place"
    )]
    Stranger { at: crate::core::Index },
}

impl Fault {
    fn name(&self) -> &'static str {
        match self {
            Self::Frame(error) if error.is_invalid_data() => "bad frame",
            Self::Frame(_) => "broken",
            Self::Misdirected { .. } => "misdirected",
            Self::Idle => "idle",
            Self::Stranger { .. } => "stranger",
        }
    }
}

/// Reads messages, and answers pings.
async fn pump(shared: &Shared, accepted: &mut Accepted) -> Result<(), Fault> {
    let mut ticker = shared.ticker();
    let mut idle_timer = IdleTimer::default();
    let mut out = BytesMut::new();
    loop {
        let frame = tokio::select! {
            biased;
            frame = accepted.reader.read_sized::<Frame>() => frame?,
            () = ticker.tick() => {
                match idle_timer.ticked(accepted.reader.buffered_bytes()) {
                    Idle::TimedOut => return Err(Fault::Idle),
                    // The frame in progress hides any ping after it, so answer without one.
                    Idle::Receiving => pong(shared, &mut accepted.writer, &mut out).await?,
                    Idle::Waiting => {}
                }
                continue;
            }
        };
        idle_timer = IdleTimer::default();
        match frame {
            Some((Frame::Message(message), bytes)) => {
                check_direction(shared, accepted.from, &message)?;
                shared.observe(accepted.from, PeerEvent::Received(bytes));
                // If the event loop is behind, this stops reading from the socket.
                if shared.inbox.send(Incoming::Message(message), bytes).await.is_err() {
                    return Ok(());
                }
            }
            Some((Frame::Ping, _)) => pong(shared, &mut accepted.writer, &mut out).await?,
            Some((Frame::History(marks), _)) => {
                if let Some(at) = shared.history.compare(accepted.from, &marks) {
                    return Err(Fault::Stranger { at });
                }
            }
            None => return Ok(()),
        }
    }
}

/// The sender and the recipient of a message must match the handshake (rule 6).
fn check_direction(shared: &Shared, peer: NodeId, message: &Message) -> Result<(), Fault> {
    let Message { from, to, .. } = *message;
    if (from != peer || to != shared.member()) && !mutant!("cluster-mix") {
        return Err(Fault::Misdirected { from, to });
    }
    Ok(())
}

async fn pong(shared: &Shared, writer: &mut WriteHalf<BoxStream>, out: &mut BytesMut) -> Result<(), Fault> {
    encode_frame(&Pong::Pong, HELLO_BYTES_MAX, out)?;
    Ok(shared.write_all(writer, out).await.map_err(|_| Fault::Idle)??)
}

/// The streams of one purpose that peers have opened, one per peer. If a peer connects again, its old stream must be
/// half open, and is closed.
#[derive(Debug, Default)]
pub(super) struct Streams(Mutex<BTreeMap<NodeId, Arc<Notify>>>);

/// Registers a stream until dropped.
pub(super) struct Registration<'a> {
    streams: &'a Streams,
    peer: NodeId,
    /// Notified to close the stream.
    close: Arc<Notify>,
}

impl Streams {
    /// Registers a stream, and closes the peer's previous one. Calls `also` before a newer stream can register, so that
    /// both see the same order of streams.
    fn register<T>(&self, peer: NodeId, also: impl FnOnce() -> T) -> (Registration<'_>, T) {
        let close = Arc::new(Notify::new());
        let mut streams = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(before) = streams.insert(peer, Arc::clone(&close)) {
            before.notify_one();
        }
        (Registration { streams: self, peer, close }, also())
    }

    /// Closes the peer's stream, if there is one.
    pub(super) fn close(&self, peer: NodeId) {
        if let Some(close) = self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(&peer) {
            close.notify_one();
        }
    }
}

impl Registration<'_> {
    /// Calls `act`, unless the peer has connected again or is not accepted any more.
    fn if_newest(&self, act: impl FnOnce()) {
        let streams = self.streams.0.lock().unwrap_or_else(PoisonError::into_inner);
        if streams.get(&self.peer).is_some_and(|newest| Arc::ptr_eq(newest, &self.close)) {
            act();
        }
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let mut streams = self.streams.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Entry::Occupied(entry) = streams.entry(self.peer)
            && Arc::ptr_eq(entry.get(), &self.close)
        {
            entry.remove();
        }
    }
}

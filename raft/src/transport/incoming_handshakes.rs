//! Accepts connections and completes their handshakes, before and after the cluster is formed.
//!
//! An unknown sender can use few resources: its hello is short and has a deadline, and the number of such connections
//! is limited.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{ReadHalf, WriteHalf};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use super::PeerOptions;
use super::handshake::{
    AcceptedNodes, Answer, FirstFrame, HELLO_BYTES_MAX, Hello, Protocols, Purpose, Refusal, judge,
    read_hello, write_answer,
};
use super::support::{LogLimiter, Topic};
use crate::clock::{SharedClock, sleep, timeout};
use crate::codec::FrameReader;
use crate::core::NodeId;
use crate::identity::Identity;
use crate::net::{BoxStream, Listener};

/// How long to wait after a failed accept. Too many open files, for example, is a temporary error.
const ACCEPT_RETRY: Duration = Duration::from_millis(50);

/// Completes handshakes for one member.
pub(crate) struct IncomingHandshakes {
    clock: SharedClock,
    local: Identity,
    context: Mutex<Bytes>,
    protocols: Protocols,
    handshake_timeout: Duration,
    pending: Arc<Semaphore>,
    log: LogLimiter,
    is_called: AtomicBool,
    last_caller: Mutex<Option<String>>,
    /// Notified when a node asks to join.
    pub(super) join_requested: Notify,
}

/// A connection before its handshake.
pub(crate) struct NewConnection {
    stream: BoxStream,
    remote: String,
    _permit: OwnedSemaphorePermit,
}

/// A stream after the handshake.
pub(crate) struct Accepted {
    pub(crate) reader: FrameReader<ReadHalf<BoxStream>>,
    pub(crate) writer: WriteHalf<BoxStream>,
    pub(crate) from: NodeId,
    /// The address of the other end, for logs.
    pub(crate) remote: String,
}

impl IncomingHandshakes {
    /// `context` is what this node says about itself to the users of the library.
    pub(crate) fn new(clock: SharedClock, local: Identity, context: Bytes, options: &PeerOptions) -> Self {
        Self {
            clock,
            local,
            context: Mutex::new(context),
            protocols: Protocols::default(),
            handshake_timeout: options.handshake_timeout,
            pending: Arc::new(Semaphore::new(options.handshakes_max.max(1))),
            log: LogLimiter::default(),
            is_called: AtomicBool::new(false),
            last_caller: Mutex::default(),
            join_requested: Notify::new(),
        }
    }

    /// Accepts only these protocol versions.
    pub(crate) fn accepting(self, protocols: Protocols) -> Self {
        Self { protocols, ..self }
    }

    pub(crate) const fn protocols(&self) -> &Protocols {
        &self.protocols
    }

    pub(crate) fn context(&self) -> Bytes {
        self.context.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Changes what this node says about itself.
    pub(crate) fn set_context(&self, context: Bytes) {
        *self.context.lock().unwrap_or_else(PoisonError::into_inner) = context;
    }

    /// This node's identity.
    pub(crate) fn local(&self) -> &Identity {
        &self.local
    }

    /// Whether a member of any cluster has tried to reach a member here.
    pub(crate) fn is_called(&self) -> bool {
        self.is_called.load(Ordering::Relaxed)
    }

    /// The address of the last member of this node's cluster that has called, whether or not it was accepted.
    pub(crate) fn last_caller(&self) -> Option<String> {
        self.last_caller.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn note_call(&self, hello: &Hello) {
        if hello.purpose == Purpose::Join {
            self.join_requested.notify_one();
        }
        let is_leaders_probe = hello.purpose == Purpose::Probe && hello.cluster.is_some();
        self.is_called.fetch_or(hello.purpose == Purpose::Messages || is_leaders_probe, Ordering::Relaxed);
        let is_own_cluster = self.local.cluster.as_ref().is_some_and(|it| Some(it.cluster) == hello.cluster);
        if is_own_cluster && !hello.address.is_empty() {
            *self.last_caller.lock().unwrap_or_else(PoisonError::into_inner) = Some(hello.address.clone());
        }
    }

    /// Whether to log about `topic` now. False if that happened recently.
    pub(crate) fn may_log(&self, topic: Topic) -> bool {
        self.log.allow(topic, self.clock.now()).is_some()
    }

    /// Logs a warning about `topic`, unless that happened recently.
    pub(crate) fn warn(&self, topic: Topic, line: impl FnOnce() -> String) {
        match self.log.allow(topic, self.clock.now()) {
            None => {}
            Some(0) => tracing::warn!(target: "raft::transport", "{}", line()),
            Some(suppressed) => tracing::warn!(target: "raft::transport", suppressed, "{}", line()),
        }
    }

    /// Waits for the next connection within the limit.
    pub(crate) async fn next(&self, listener: &mut dyn Listener) -> NewConnection {
        loop {
            match listener.accept().await {
                Ok((stream, remote)) => match Arc::clone(&self.pending).try_acquire_owned() {
                    Ok(permit) => {
                        return NewConnection { stream, remote: remote.to_string(), _permit: permit };
                    }
                    Err(_) => self.warn((0, "accepting", "too many"), || {
                        format!("closed a connection from {remote}: too many wait for their handshake")
                    }),
                },
                Err(error) => {
                    self.warn((0, "accepting", "accept"), || format!("cannot accept connections: {error}"));
                    sleep(&*self.clock, ACCEPT_RETRY).await;
                }
            }
        }
    }

    /// Completes the handshake. Returns `None` if the stream was refused, invalid or silent, or ended with the answer.
    ///
    /// `accepted_nodes` returns the nodes that are accepted. It is called when the hello has arrived.
    pub(crate) async fn complete(
        &self,
        connection: NewConnection,
        accepted_nodes: impl Fn(NodeId) -> AcceptedNodes,
    ) -> Option<(Hello, Accepted)> {
        let NewConnection { stream, remote, _permit } = connection;
        match timeout(
            &*self.clock,
            self.handshake_timeout,
            self.exchange_hello(stream, &remote, accepted_nodes),
        )
        .await
        {
            Ok(accepted) => accepted,
            Err(_) => {
                self.warn((0, "accepting", "slow"), || {
                    format!("closed the connection from {remote}: no hello in time")
                });
                None
            }
        }
    }

    async fn exchange_hello(
        &self,
        stream: BoxStream,
        remote: &str,
        accepted_nodes: impl Fn(NodeId) -> AcceptedNodes,
    ) -> Option<(Hello, Accepted)> {
        let (reader, mut writer) = tokio::io::split(stream);
        let mut reader = FrameReader::new(reader, HELLO_BYTES_MAX);
        let (hello, protocol) = match read_hello(&mut reader, &self.protocols).await {
            Ok(Some(FirstFrame::Hello(hello, protocol))) => (hello, protocol),
            Ok(Some(FirstFrame::OtherVersion { min, max })) => {
                let (oldest, newest) = self.protocols.range().into_inner();
                self.warn((0, "accepting", "version"), || {
                    format!(
                        "refused {remote}: it supports protocol versions {min} to {max}, this node {oldest} to \
                         {newest}: upgrade the older program"
                    )
                });
                let refusal = Refusal::Version { min: oldest, max: newest };
                let _ = write_answer(&mut writer, &Answer::Refuse(refusal)).await;
                return None;
            }
            Ok(None) => return None,
            Err(error) => {
                self.warn((0, "accepting", "invalid hello"), || {
                    format!("closed the connection from {remote}: its first message is not a hello: {error}")
                });
                return None;
            }
        };
        self.note_call(&hello);
        let answer = judge(&self.local, &self.context(), &accepted_nodes(hello.member), &hello, protocol);
        let written = write_answer(&mut writer, &answer).await;
        if let Answer::Refuse(refusal) = &answer {
            self.log_refusal(&hello, remote, refusal);
            return None;
        }
        written.ok()?;
        let accepted = Accepted { reader, writer, from: hello.member, remote: remote.to_owned() };
        Some((hello, accepted))
    }

    fn log_refusal(&self, hello: &Hello, remote: &str, refusal: &Refusal) {
        if matches!(refusal, Refusal::NotFormed) || matches!(hello.purpose, Purpose::Join) {
            // Normal for a member that learns of the cluster a moment later than the others, and for one that waits to
            // be added. The log of the latter says what is missing.
            tracing::debug!(from = %hello.member, remote, "a member connected too early");
            return;
        }
        // A node without an id forms no cluster. It only asks for a `status`, which shows the answer.
        if matches!(refusal, Refusal::Joining) && hello.member == NodeId(0) {
            return;
        }
        self.warn((hello.member.0, "accepting", refusal.name()), || {
            let reason = refusal.explain(hello.member, hello.to);
            format!("refused {} from {} at {remote}: {reason}", hello.purpose.name(), hello.member)
        });
    }
}

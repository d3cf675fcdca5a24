//! A connection to one node. One task carries many concurrent requests.
//!
//! When a connection breaks, the client must know for each unanswered request whether any of its bytes were sent. So
//! the connection records where in its output each request begins, and how much of the output was written.

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use bytes::Bytes;
use raft::clock::{self, SharedClock};
use raft::codec::FrameError;
use raft::net::{BoxStream, SharedNet};
use tokio::sync::{mpsc, oneshot};

use crate::command::FORMAT_COMPRESSED;
use crate::limits::LimitError;
use crate::wire::{
    Answer, ClientHello, FRAME_BYTES_MAX, FrameStream, HELLO_BYTES_MAX, PROTOCOL_MAX, PROTOCOL_MIN,
    REQUEST_OVERHEAD_BYTES, RequestBody, ServerHello, ServerReason, WireError,
};

use super::ClientOptions;

/// The largest number of requests waiting to be written.
const QUEUE_MAX: usize = 256;
/// The largest number of unanswered requests.
const INFLIGHT_MAX: usize = 4096;
/// With this many unsent bytes, no further request is taken from the queue.
const OUTPUT_BYTES_MAX: usize = 256 * 1024;

const CLOSED: &str = "the connection was closed";

/// A request that will get no answer.
#[derive(Clone, Debug)]
pub struct Lost {
    /// Whether any byte was sent, so that the node may have the request.
    pub sent: bool,
    /// Why the connection ended.
    pub reason: String,
}

/// Why a connection could not be opened.
#[derive(Clone, Debug)]
pub(super) struct NotOpened {
    /// Whether nothing listens at the address.
    pub(super) refused: bool,
    pub(super) reason: String,
}

type Waiter = oneshot::Sender<Result<Answer, Lost>>;

struct Outgoing {
    timeout_ms: u32,
    token: Bytes,
    body: Arc<RequestBody>,
    compressed: Bytes,
    waiter: Waiter,
}

/// An open connection. It closes when all clones are dropped and every request is answered.
#[derive(Clone)]
pub struct Connection {
    queue: mpsc::Sender<Outgoing>,
    arrivals: Arc<Arrivals>,
}

/// Counts what arrives on a connection.
#[derive(Default)]
struct Arrivals {
    /// Grows whenever bytes arrive, also on other connections to the same address.
    reads: Arc<AtomicU64>,
    own_reads: AtomicU64,
    answers: AtomicU64,
}

/// What one connection has received so far.
#[derive(Clone, Copy)]
pub(super) struct Received {
    /// Grows whenever bytes arrive.
    pub(super) reads: u64,
    /// The number of complete answers.
    pub(super) answers: u64,
}

impl Connection {
    /// Connects and performs the handshake. The connection counts its [reads](Self::reads) in `reads`.
    pub(super) async fn open(
        clock: &SharedClock,
        net: &SharedNet,
        address: &str,
        options: &ClientOptions,
        reads: Arc<AtomicU64>,
    ) -> Result<Self, NotOpened> {
        let opening = establish(net.connect(address));
        let Ok(opened) = clock::timeout(&**clock, options.connect_timeout, opening).await else {
            let reason = format!("no connection within {} ms", options.connect_timeout.as_millis());
            return Err(NotOpened { refused: false, reason });
        };
        let (queue, requests) = mpsc::channel(raft::drawn!(QUEUE_MAX));
        let arrivals = Arc::new(Arrivals { reads, ..Arrivals::default() });
        raft::internal::spawn(Running::new(opened?, Unsent(requests), Arc::clone(&arrivals)));
        Ok(Self { queue, arrivals })
    }

    /// Returns a connection at once, and the future that opens and runs it. Requests wait until it is open. Dropping the future
    /// closes the connection.
    pub fn start(stream: impl Future<Output = io::Result<BoxStream>>) -> (Self, impl Future<Output = ()>) {
        let (queue, requests) = mpsc::channel(raft::drawn!(QUEUE_MAX));
        let connection = Self { queue, arrivals: Arc::default() };
        let mut requests = Unsent(requests);
        let arrivals = Arc::clone(&connection.arrivals);
        let run = async move {
            match establish(stream).await {
                Ok(opened) => {
                    // The server's hello has arrived.
                    arrivals.reads.fetch_add(1, Ordering::Relaxed);
                    Running::new(opened, requests, arrivals).await;
                }
                Err(error) => requests.fail_all(&error.reason),
            }
        };
        (connection, run)
    }

    /// A number that grows whenever bytes arrive.
    #[must_use]
    pub fn reads(&self) -> u64 {
        self.arrivals.reads.load(Ordering::Relaxed)
    }

    pub(super) fn received(&self) -> Received {
        Received {
            reads: self.arrivals.own_reads.load(Ordering::Relaxed),
            answers: self.arrivals.answers.load(Ordering::Relaxed),
        }
    }

    /// Whether it is known to be closed.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.queue.is_closed()
    }

    /// Whether both are handles to one connection.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        self.queue.same_channel(&other.queue)
    }

    /// Sends a request and waits for its answer. The node is told that the client waits for `timeout_ms`.
    ///
    /// # Errors
    /// The connection ended first.
    pub async fn request(
        &self,
        body: Arc<RequestBody>,
        timeout_ms: u32,
        token: Bytes,
    ) -> Result<Answer, Lost> {
        self.forward(body, Bytes::new(), timeout_ms, token).await
    }

    /// Like [`request`](Self::request), with the compressed values of a command. Only members may send them, at cluster version 4.
    ///
    /// # Errors
    /// The connection ended first.
    pub async fn forward(
        &self,
        body: Arc<RequestBody>,
        compressed: Bytes,
        timeout_ms: u32,
        token: Bytes,
    ) -> Result<Answer, Lost> {
        let (waiter, answer) = oneshot::channel();
        if self.queue.send(Outgoing { timeout_ms, token, body, compressed, waiter }).await.is_err() {
            return Err(Lost { sent: false, reason: CLOSED.into() });
        }
        // The task answers every request before it ends, unless it is dropped.
        answer.await.unwrap_or_else(|_| Err(Lost { sent: true, reason: CLOSED.into() }))
    }
}

/// Performs the handshake on a new stream. Also returns the maximum size of a request.
async fn establish(
    stream: impl Future<Output = io::Result<BoxStream>>,
) -> Result<(FrameStream, u32), NotOpened> {
    let stream = stream.await.map_err(|error| NotOpened {
        refused: error.kind() == io::ErrorKind::ConnectionRefused,
        reason: error.to_string(),
    })?;
    let mut frames = FrameStream::new(stream, HELLO_BYTES_MAX);
    let request_bytes_max = shake_hands(&mut frames).await;
    let request_bytes_max =
        request_bytes_max.map_err(|error| NotOpened { refused: false, reason: error.to_string() })?;
    let request_bytes_max = u32::try_from(request_bytes_max).unwrap_or(FRAME_BYTES_MAX);
    frames.set_limits(FRAME_BYTES_MAX, request_bytes_max.saturating_add(REQUEST_OVERHEAD_BYTES));
    Ok((frames, request_bytes_max))
}

async fn shake_hands(frames: &mut FrameStream) -> Result<u64, WireError> {
    frames.push(&ClientHello::CURRENT)?;
    frames.send().await?;
    match frames.receive::<ServerHello>().await? {
        Some(ServerHello::Welcome { protocol: PROTOCOL_MIN..=PROTOCOL_MAX, request_bytes_max, .. }) => {
            Ok(request_bytes_max)
        }
        Some(ServerHello::Welcome { protocol, .. }) => Err(WireError::Protocol(format!(
            "the server chose protocol version {protocol}, which was not offered"
        ))),
        Some(ServerHello::Refused { reason }) => Err(WireError::Protocol(reason)),
        None => Err(WireError::Protocol("the server closed the connection during the handshake".into())),
    }
}

/// Refuses a request without sending it, in the same way as the server would.
fn refuse(waiter: Waiter, reason: ServerReason) {
    let _ = waiter.send(Ok(Answer { id: 0, outcome: Err(reason.into()), leader: None }));
}

/// The requests that wait to be written.
struct Unsent(mpsc::Receiver<Outgoing>);

impl Unsent {
    fn fail_all(&mut self, reason: &str) {
        self.0.close();
        while let Ok(Outgoing { waiter, .. }) = self.0.try_recv() {
            let _ = waiter.send(Err(Lost { sent: false, reason: reason.to_owned() }));
        }
    }
}

impl Drop for Unsent {
    fn drop(&mut self) {
        self.fail_all(CLOSED);
    }
}

/// A request in the output.
struct Waiting {
    waiter: Waiter,
    /// The position of its first byte in the output stream.
    begins_at: u64,
}

/// The task of a connection.
struct Running {
    frames: FrameStream,
    requests: Unsent,
    request_bytes_max: u32,
    waiting: BTreeMap<u64, Waiting>,
    next_id: u64,
    arrivals: Arc<Arrivals>,
}

impl Future for Running {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let this = &mut *self;
        let reason = match this.turn(cx) {
            Poll::Pending => return Poll::Pending,
            Poll::Ready(Ok(())) => CLOSED.to_owned(),
            Poll::Ready(Err(error)) => error.to_string(),
        };
        this.fail_all(&reason);
        Poll::Ready(())
    }
}

impl Running {
    fn new(
        (frames, request_bytes_max): (FrameStream, u32),
        requests: Unsent,
        arrivals: Arc<Arrivals>,
    ) -> Self {
        Self { frames, requests, request_bytes_max, waiting: BTreeMap::new(), next_id: 1, arrivals }
    }

    /// Reads and writes as much as possible. `Ready` when the connection has ended.
    fn turn(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), WireError>> {
        loop {
            let mut abandoned = false;
            while self.frames.unsent_bytes() < raft::drawn!(OUTPUT_BYTES_MAX) {
                match self.requests.0.poll_recv(cx) {
                    Poll::Ready(Some(request)) => self.begin(request)?,
                    Poll::Ready(None) => {
                        abandoned = true;
                        break;
                    }
                    Poll::Pending => break,
                }
            }
            let is_full = self.frames.unsent_bytes() >= raft::drawn!(OUTPUT_BYTES_MAX);
            if let Poll::Ready(result) = self.frames.poll_send(cx) {
                result?;
                if is_full {
                    // There is room again, and nothing else would wake this task for the requests in the queue.
                    continue;
                }
            }
            while let Some(answer) = self.frames.take::<Answer>()? {
                let Some(waiting) = self.waiting.remove(&answer.id) else {
                    return Poll::Ready(Err(WireError::Protocol(format!(
                        "an answer to request {}, which is not open",
                        answer.id
                    ))));
                };
                self.arrivals.answers.fetch_add(1, Ordering::Relaxed);
                // The caller may have given up.
                let _ = waiting.waiter.send(Ok(answer));
            }
            // No further request can come: stay open only for callers that still wait.
            if abandoned && self.waiting.values_mut().all(|w| w.waiter.poll_closed(cx).is_ready()) {
                return Poll::Ready(Ok(()));
            }
            match self.frames.poll_receive(cx)? {
                Poll::Ready(true) => {
                    self.arrivals.reads.fetch_add(1, Ordering::Relaxed);
                    self.arrivals.own_reads.fetch_add(1, Ordering::Relaxed);
                }
                Poll::Ready(false) => return Poll::Ready(Ok(())),
                Poll::Pending => return Poll::Pending,
            }
        }
    }

    /// Adds a request to the output.
    fn begin(&mut self, request: Outgoing) -> Result<(), WireError> {
        let Outgoing { timeout_ms, token, body, compressed, waiter } = request;
        if waiter.is_closed() {
            return Ok(());
        }
        if self.waiting.len() >= raft::drawn!(INFLIGHT_MAX, 2) {
            // This includes abandoned requests, which may never be answered.
            let what = format!("{INFLIGHT_MAX} requests are under way on the connection");
            refuse(waiter, ServerReason::Overloaded { what });
            return Ok(());
        }
        let id = self.next_id;
        let begins_at = self.frames.written_bytes() + self.frames.unsent_bytes() as u64;
        let request = (id, timeout_ms, &token, &*body);
        let pushed = match compressed.is_empty() {
            true => self.frames.push(&request),
            false => self.frames.push(&(request, FORMAT_COMPRESSED, compressed)),
        };
        match pushed {
            Ok(()) => {
                self.next_id += 1;
                self.waiting.insert(id, Waiting { waiter, begins_at });
                Ok(())
            }
            Err(WireError::Frame(FrameError::TooLarge { .. })) => {
                refuse(waiter, LimitError::EncodedTooLarge { max: self.request_bytes_max }.into());
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    fn fail_all(&mut self, reason: &str) {
        let written = self.frames.written_bytes();
        for (_, Waiting { waiter, begins_at }) in std::mem::take(&mut self.waiting) {
            let _ = waiter.send(Err(Lost { sent: begins_at < written, reason: reason.to_owned() }));
        }
        self.requests.fail_all(reason);
    }
}

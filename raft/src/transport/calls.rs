//! Requests from one member's program to another's, each with one answer.
//!
//! They share the port of the Raft messages, so a member needs only one address. All requests to a member travel on one
//! stream, which the first of them opens. Answers return in any order.
//!
//! A request that was never written is *not done*. If the stream breaks before the answer, the outcome is *unknown*
//! (rule 14).

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::{Bytes, BytesMut};
use tokio::io::ReadHalf;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use super::dial::{DialError, Dialled, dial_offering};
use super::handshake::{PROTOCOL_MIN, Purpose, Refusal, check_accept};
use super::incoming_handshakes::Accepted;
use super::support::Task;
use super::{Shared, streams};
use crate::clock::timeout;
use crate::codec::{FrameReader, encode_frame};
use crate::core::{NodeId, Reason, RequestError};
use crate::identity::ClusterRecord;
use crate::net::BoxStream;

/// How many requests of one member may wait for their answers. The next ones wait in the stream.
const OPEN_MAX: usize = 4096;
/// How many bytes are collected for one write, if that much is waiting.
const WRITE_BYTES: usize = 64 << 10;

/// Asks the transport, and not the program, where it reaches each member. The last byte is the format of the answer.
pub(super) const CONNECTIONS_REQUEST: &[u8] = b"raftkv/connections\x01";

/// Answers a member's request, unless that is meant for the program. Must not block.
pub(crate) type Answerer = Box<dyn Fn(NodeId, &[u8]) -> Option<Bytes> + Send + Sync>;

/// A request from another member. If it is dropped, the other member never gets an answer.
#[derive(Debug)]
pub struct PeerRequest {
    /// The member that asks.
    pub from: NodeId,
    /// The request. Its meaning is up to the program.
    pub request: Bytes,
    number: u64,
    answers: mpsc::UnboundedSender<Answer>,
    permit: OwnedSemaphorePermit,
}

impl PeerRequest {
    /// Sends the answer.
    pub fn answer(self, answer: Bytes) {
        // Fails only if the stream has ended.
        let _ = self.answers.send(Answer { number: self.number, answer, _permit: self.permit });
    }
}

/// An answer that waits to be written.
#[derive(Debug)]
struct Answer {
    number: u64,
    answer: Bytes,
    _permit: OwnedSemaphorePermit,
}

/// Passes the requests on a peer's stream to this node's program, and writes its answers.
pub(super) async fn serve(shared: &Shared, accepted: Accepted) {
    let Accepted { mut reader, mut writer, from, .. } = accepted;
    // The permits limit the length of this queue.
    let (answers, mut answered) = mpsc::unbounded_channel::<Answer>();
    let open = Arc::new(Semaphore::new(crate::drawn!(OPEN_MAX, 2)));
    let read = async {
        while let Ok(Some((number, request))) = reader.read::<(u64, Bytes)>().await {
            let Ok(permit) = Arc::clone(&open).acquire_owned().await else { return };
            let request = PeerRequest { from, request, number, answers: answers.clone(), permit };
            if request.request == CONNECTIONS_REQUEST {
                request.answer(postcard::to_stdvec(&shared.connections()).unwrap_or_default().into());
                continue;
            }
            if let Some(answer) = shared.answerer.get().and_then(|answer| answer(from, &request.request)) {
                request.answer(answer);
                continue;
            }
            let Some(requests) = &shared.requests else { return };
            if requests.send(request).await.is_err() {
                return;
            }
        }
    };
    let write = async {
        let mut out = BytesMut::new();
        while let Some(first) = answered.recv().await {
            let mut next = Some(first);
            while let Some(Answer { number, answer, .. }) = next {
                // An answer that cannot be encoded is not sent. The other member then reports an unknown outcome.
                let _ = encode_frame(&(number, answer), shared.options.frame_bytes_max, &mut out);
                next = if out.len() < crate::drawn!(WRITE_BYTES) { answered.try_recv().ok() } else { None };
            }
            if !matches!(shared.write_all(&mut writer, &mut out).await, Ok(Ok(()))) {
                return;
            }
        }
    };
    tokio::select! {
        biased;
        () = read => {}
        () = write => {}
    }
}

/// Receives the answer to a request.
type Waiter = oneshot::Sender<Result<Bytes, RequestError>>;

/// Sends requests to other members. Dropping it closes its streams.
pub(crate) struct Caller {
    shared: Arc<Shared>,
    queues: Mutex<BTreeMap<NodeId, RequestQueue>>,
}

/// The requests that wait to be sent to one member.
struct RequestQueue {
    address: String,
    requests: mpsc::Sender<(Bytes, Waiter)>,
    _task: Task,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Caller {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        Self { shared, queues: Mutex::default() }
    }

    pub(super) const fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// What this node says about itself in a [`Location`](super::handshake::Location).
    pub(crate) fn nonce(&self) -> u64 {
        self.shared.nonce
    }

    /// The address of the last member of this node's cluster that has called.
    pub(crate) fn last_caller(&self) -> Option<String> {
        self.shared.handshakes.last_caller()
    }

    /// Returns when a node has asked to join since the last call.
    pub(crate) async fn join_requested(&self) {
        self.shared.handshakes.join_requested.notified().await;
    }

    /// The record of this node's cluster.
    pub(crate) fn record(&self) -> &ClusterRecord {
        &self.shared.record
    }

    /// Only the first call counts.
    pub(crate) fn answer_with(&self, answerer: Answerer) {
        let _ = self.shared.answerer.set(answerer);
    }

    /// Opens a stream to the program of member `to`.
    pub(crate) async fn connect(&self, to: NodeId, address: &str) -> io::Result<BoxStream> {
        streams::open(&self.shared, to, address).await.map_err(|error| match error {
            DialError::Connect(error) => error,
            other => io::Error::other(other.to_string()),
        })
    }

    /// Whether the node at `address` supports version `protocol` or a later one.
    pub(crate) async fn supports(&self, to: NodeId, address: &str, protocol: u16) -> Result<bool, DialError> {
        let Shared { clock, net, options, routes, .. } = &*self.shared;
        let (hello, address) = (self.shared.hello(to, Purpose::Probe), routes.candidates(to, address));
        match dial_offering(&**clock, &**net, &address, &hello, protocol..=u16::MAX, options).await {
            Ok(_) => Ok(true),
            Err(DialError::Refused(Refusal::Version { .. })) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// The oldest protocol version that this node accepts, if it refuses some that it knows.
    pub(crate) fn required_protocol(&self) -> Option<u16> {
        Some(*self.shared.handshakes.protocols().range().start()).filter(|oldest| *oldest > PROTOCOL_MIN)
    }

    /// Sends `request` to the program of member `to` and waits for the answer, however long that takes.
    pub(crate) async fn call(
        &self,
        to: NodeId,
        address: &str,
        request: Bytes,
    ) -> Result<Bytes, RequestError> {
        let (waiter, answer) = oneshot::channel();
        self.queue_to(to, address).try_send((request, waiter)).map_err(|_| Reason::Overloaded)?;
        answer.await.unwrap_or(Err(RequestError::Unknown(Reason::LeadershipLost)))
    }

    fn queue_to(&self, to: NodeId, address: &str) -> mpsc::Sender<(Bytes, Waiter)> {
        let mut queues = lock(&self.queues);
        if let Some(queue) = queues.get(&to).filter(|queue| queue.address == address) {
            return queue.requests.clone();
        }
        let (requests, waiting) = mpsc::channel(crate::drawn!(OPEN_MAX, 2));
        let sending = send(Arc::clone(&self.shared), to, address.to_owned(), waiting);
        let queue = RequestQueue {
            address: address.to_owned(),
            requests: requests.clone(),
            _task: Task::spawn(sending),
        };
        queues.insert(to, queue);
        requests
    }
}

/// Connects whenever there is a request, and sends until the stream breaks.
async fn send(shared: Arc<Shared>, to: NodeId, address: String, mut queue: mpsc::Receiver<(Bytes, Waiter)>) {
    while let Some(first) = queue.recv().await {
        match connect(&shared, to, &address).await {
            Ok(stream) => exchange(&shared, stream, first, &mut queue).await,
            Err(error) => {
                tracing::debug!(%to, address, "cannot send a request: {error}");
                let mut next = Some(first);
                while let Some((_, waiter)) = next {
                    // Fails only if the caller has gone.
                    let _ = waiter.send(Err(Reason::NotLeader { leader: None }.into()));
                    next = queue.try_recv().ok();
                }
            }
        }
    }
}

async fn connect(shared: &Shared, to: NodeId, address: &str) -> Result<Dialled, DialError> {
    let mut dialled = shared.dial(to, address, Purpose::Requests).await?;
    check_accept(shared.record.cluster, to, shared.directory.incarnation(to), &dialled.answer)
        .map_err(DialError::Mismatch)?;
    dialled.reader.set_frame_bytes_max(shared.options.frame_bytes_max);
    Ok(dialled)
}

/// Writes requests and reads answers until the stream breaks. Requests without an answer are then dropped, which tells
/// their callers that the outcome is unknown.
async fn exchange(
    shared: &Shared,
    stream: Dialled,
    first: (Bytes, Waiter),
    queue: &mut mpsc::Receiver<(Bytes, Waiter)>,
) {
    let Dialled { reader, mut writer, .. } = stream;
    let waiting = Mutex::new(BTreeMap::new());
    let write = async {
        let mut out = BytesMut::new();
        let (mut number, mut next) = (0_u64, Some(first));
        loop {
            let Some(mut request) = (match next.take() {
                Some(request) => Some(request),
                None => queue.recv().await,
            }) else {
                return;
            };
            loop {
                let (body, waiter) = request;
                number += 1;
                match encode_frame(&(number, &body), shared.options.frame_bytes_max, &mut out) {
                    Ok(()) => drop(lock(&waiting).insert(number, waiter)),
                    Err(_) => drop(waiter.send(Err(too_large(&body, shared.options.frame_bytes_max)))),
                }
                match queue.try_recv() {
                    Ok(more) if out.len() < crate::drawn!(WRITE_BYTES) => request = more,
                    more => {
                        next = more.ok();
                        break;
                    }
                }
            }
            if !matches!(shared.write_all(&mut writer, &mut out).await, Ok(Ok(()))) {
                return;
            }
        }
    };
    tokio::select! {
        biased;
        () = read_answers(shared, reader, &waiting) => {}
        () = write => {}
    }
}

fn too_large(body: &Bytes, limit: u32) -> RequestError {
    Reason::TooLarge { bytes: body.len() as u64, limit: limit.into() }.into()
}

/// Returns when the stream broke, or when the other end has answered nothing for a while although requests wait. Those count even
/// if their callers have given up: a caller with a short timeout would otherwise never get a new stream.
async fn read_answers(
    shared: &Shared,
    mut reader: FrameReader<ReadHalf<BoxStream>>,
    waiting: &Mutex<BTreeMap<u64, Waiter>>,
) {
    // Whether a request was waiting at the last timeout, and nothing has arrived since.
    let mut is_overdue = false;
    loop {
        match timeout(&*shared.clock, shared.options.connect_timeout, reader.read::<(u64, Bytes)>()).await {
            Ok(Ok(Some((number, answer)))) => {
                let mut waiting = lock(waiting);
                if let Some(waiter) = waiting.remove(&number) {
                    // Fails only if the caller has gone.
                    let _ = waiter.send(Ok(answer));
                }
                if std::mem::take(&mut is_overdue) {
                    waiting.retain(|_, waiter| !waiter.is_closed());
                }
            }
            Ok(_) => return,
            Err(_) if is_overdue => return,
            Err(_) => is_overdue = !lock(waiting).is_empty(),
        }
    }
}

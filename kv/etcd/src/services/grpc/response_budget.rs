//! ResponseBudget that clients have not read yet.
//!
//! An answer is in memory until its client has read it. The server counts large answers, and reads no more large ranges
//! while they take too much memory. A client that stops reading in the middle of a large answer is disconnected after a
//! while. While other requests wait, so is one that reads very slowly.
//!
//! Streams of events are [`Paced`]: they take no further events while their connection has a backlog.

use std::pin::Pin;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::Response;
use http_body::{Body as _, Frame, SizeHint};
use kv::server::{Unread, UnreadAnswer};
use tonic::Status;
use tonic::body::Body;

use super::unary::Large;

/// Larger answers are counted, and sent in pieces of this size.
const PIECE_BYTES: usize = 64 << 10;
/// How often to check whether clients read their answers.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// A client that reads nothing during this many checks in a row is disconnected.
const SILENT_CHECKS_MAX: u32 = 6;
/// While others wait, a client must read this much between two checks.
const READ_BYTES_MIN: u64 = 1 << 20;

/// The size of the events that the streams of one connection may hold, before they wait for the client.
const BACKLOG_BYTES_MAX: usize = 32 << 20;

/// An extension of a response whose next message can wait in the history of the store.
#[derive(Clone, Copy)]
pub(crate) struct Paced;

/// What the [`Paced`] streams of a connection hold in memory, and those that wait for less.
#[derive(Default)]
struct Backlog {
    bytes: usize,
    waiting: Vec<Waker>,
}

/// The answers to the requests of one connection. Clones share them.
#[derive(Clone)]
pub(crate) struct ResponseBudget {
    all: Unread,
    /// The number of large answers that are being sent.
    large: Arc<AtomicUsize>,
    /// How much of them the client has read, in bytes. When it has read all of them, that counts as [`READ_BYTES_MIN`].
    read: Arc<AtomicU64>,
    backlog: Arc<Mutex<Backlog>>,
}

impl ResponseBudget {
    /// `all` counts the answers of all connections.
    pub(crate) fn new(all: Unread) -> Self {
        Self { all, large: Arc::default(), read: Arc::default(), backlog: Arc::default() }
    }

    /// Counts an answer until it is sent. If the client has not read earlier answers, sending may begin much later.
    pub(crate) fn send(&self, answer: Response<Body>) -> Response<Body> {
        let announced = answer.extensions().get::<Large>().map_or(0, |large| large.0);
        let is_paced = answer.extensions().get::<Paced>().is_some();
        answer.map(|body| {
            let bytes = announced.max(known_bytes(&body));
            let counted = (bytes > raft::drawn!(PIECE_BYTES, 300)).then(|| self.count(bytes));
            Body::new(Sending { body, rest: Bytes::new(), answers: self.clone(), counted, is_paced })
        })
    }

    /// Counts an answer that is sent in one piece, until the result is dropped.
    pub(crate) fn count_if_large(&self, bytes: usize) -> Option<Counted> {
        (bytes > raft::drawn!(PIECE_BYTES, 300)).then(|| self.count(bytes))
    }

    fn count(&self, bytes: usize) -> Counted {
        self.large.fetch_add(1, Ordering::Relaxed);
        Counted { answers: self.clone(), _unread: self.all.count(bytes), backlog_bytes: 0 }
    }

    fn backlog(&self) -> MutexGuard<'_, Backlog> {
        self.backlog.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Ready when a [`Paced`] stream may take its next message.
    fn poll_room(&self, cx: &Context<'_>) -> Poll<()> {
        let mut backlog = self.backlog();
        if backlog.bytes < BACKLOG_BYTES_MAX {
            return Poll::Ready(());
        }
        if !backlog.waiting.last().is_some_and(|waker| waker.will_wake(cx.waker())) {
            backlog.waiting.push(cx.waker().clone());
        }
        Poll::Pending
    }

    /// Completes when the client has stopped reading in the middle of a large answer, or reads it very slowly while others
    /// wait. `pause` is the time between two checks.
    pub(crate) async fn until_stuck(
        &self,
        pause: impl Fn() -> BoxFuture<'static, ()>,
        others_wait: impl Fn() -> bool,
    ) {
        let (mut before, mut silent_checks) = (None, 0);
        loop {
            pause().await;
            let is_sending = self.large.load(Ordering::Relaxed) > 0;
            let now = is_sending.then(|| self.read.load(Ordering::Relaxed));
            let read = now.zip(before).map(|(now, before): (u64, u64)| now - before);
            silent_checks = if read == Some(0) { silent_checks + 1 } else { 0 };
            let is_slow = read.is_some_and(|read| read < READ_BYTES_MIN);
            if silent_checks == SILENT_CHECKS_MAX || (is_slow && others_wait()) {
                return;
            }
            before = now;
        }
    }
}

/// How much of the rest of a body is already in memory.
fn known_bytes(body: &Body) -> usize {
    usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX)
}

/// An answer that is being sent.
struct Sending {
    body: Body,
    /// What is left of a large part of the body.
    rest: Bytes,
    answers: ResponseBudget,
    counted: Option<Counted>,
    is_paced: bool,
}

/// A large answer, or a large part of one, as long as it is in memory.
pub(crate) struct Counted {
    answers: ResponseBudget,
    _unread: UnreadAnswer,
    backlog_bytes: usize,
}

impl Drop for Counted {
    fn drop(&mut self) {
        let mut backlog = self.answers.backlog();
        backlog.bytes -= self.backlog_bytes;
        let waiting =
            if backlog.bytes < BACKLOG_BYTES_MAX { std::mem::take(&mut backlog.waiting) } else { Vec::new() };
        drop(backlog);
        waiting.into_iter().for_each(Waker::wake);
        if self.answers.large.fetch_sub(1, Ordering::Relaxed) == 1 {
            self.answers.read.fetch_add(READ_BYTES_MIN, Ordering::Relaxed);
        }
    }
}

impl http_body::Body for Sending {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.rest.is_empty() {
            if self.is_paced && known_bytes(&self.body) == 0 {
                ready!(self.answers.poll_room(cx));
            }
            let frame = match ready!(Pin::new(&mut self.body).poll_frame(cx)) {
                Some(Ok(frame)) => frame,
                ended => return Poll::Ready(ended),
            };
            let data = match frame.into_data() {
                Ok(data) => data,
                Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
            };
            let bytes = data.len().saturating_add(known_bytes(&self.body));
            self.counted = (bytes > raft::drawn!(PIECE_BYTES, 300)).then(|| self.answers.count(bytes));
            let is_paced = self.is_paced;
            let Some(counted) = &mut self.counted else { return Poll::Ready(Some(Ok(Frame::data(data)))) };
            if is_paced {
                counted.backlog_bytes = bytes;
                counted.answers.backlog().bytes += bytes;
            }
            self.rest = data;
        }
        // The connection asks for the next piece when the client has taken the one before.
        let bytes = self.rest.len().min(raft::drawn!(PIECE_BYTES, 300));
        let piece = self.rest.split_to(bytes);
        self.answers.read.fetch_add(piece.len() as u64, Ordering::Relaxed);
        if self.rest.is_empty() && known_bytes(&self.body) == 0 {
            self.counted = None;
        }
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let (rest, mut hint) = (self.rest.len() as u64, self.body.size_hint());
        if let Some(upper) = hint.upper() {
            hint.set_upper(upper + rest);
        }
        hint.set_lower(hint.lower() + rest);
        hint
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use futures_util::FutureExt;
    use http_body_util::{BodyExt, BodyStream, Full, StreamBody};

    use super::*;

    /// An answer of `bytes` bytes. With `announced`, only its headers say so.
    fn answer(bytes: usize, announced: bool) -> Response<Body> {
        let content: Vec<u8> = (0..bytes).map(|n| (n % 251) as u8).collect();
        let full = Full::new(Bytes::from(content));
        if !announced {
            return Response::new(Body::new(full));
        }
        let mut answer = Response::new(Body::new(StreamBody::new(BodyStream::new(full))));
        answer.extensions_mut().insert(Large(bytes));
        answer
    }

    /// Whether the client counts as stuck after this many checks. `read` runs before each of them.
    fn is_stuck(answers: &ResponseBudget, checks: u32, others_wait: bool, read: impl Fn()) -> bool {
        let left = Cell::new(checks);
        let pause = || {
            read();
            match left.replace(left.get().saturating_sub(1)) {
                0 => std::future::pending().boxed(),
                _ => std::future::ready(()).boxed(),
            }
        };
        answers.until_stuck(pause, || others_wait).now_or_never().is_some()
    }

    fn piece(body: &mut Body) -> Bytes {
        body.frame().now_or_never().unwrap().unwrap().unwrap().into_data().unwrap()
    }

    #[test]
    fn a_client_that_stops_reading_in_the_middle_of_a_large_answer_is_noticed() {
        const BYTES: usize = 3 * PIECE_BYTES + 1;
        let answers = ResponseBudget::new(Unread::new(1));
        let stops = |others_wait| {
            let checks = if others_wait { 2 } else { SILENT_CHECKS_MAX + 1 };
            assert!(!is_stuck(&answers, checks - 1, others_wait, || {}));
            is_stuck(&answers, checks, others_wait, || {})
        };
        for announced in [false, true] {
            let whole =
                answer(BYTES, false).into_body().collect().now_or_never().unwrap().unwrap().to_bytes();
            assert!(!stops(false) && !stops(true), "there is no answer");
            let mut body = answers.send(answer(BYTES, announced)).into_body();
            // Behind other answers, the first piece may not even be requested.
            assert!(stops(false) && stops(true));
            let first = piece(&mut body);
            assert_eq!(first.len(), PIECE_BYTES);
            assert!(announced || body.size_hint().exact() == Some((BYTES - PIECE_BYTES) as u64));
            assert!(stops(false) && stops(true));
            let rest = body.collect().now_or_never().unwrap().unwrap().to_bytes();
            assert!([first, rest].concat() == whole);
            assert!(!stops(false) && !stops(true), "the client has read everything");
        }
    }

    /// An answer of this many small frames, as a watch sends them.
    struct Frames(usize);

    impl http_body::Body for Frames {
        type Data = Bytes;
        type Error = Status;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
            self.0 -= 1;
            Poll::Ready(Some(Ok(Frame::data(vec![0; PIECE_BYTES / 2].into()))))
        }

        fn size_hint(&self) -> SizeHint {
            SizeHint::with_exact((self.0 * PIECE_BYTES / 2) as u64)
        }
    }

    #[test]
    fn a_large_answer_in_small_frames_counts_too() {
        let answers = ResponseBudget::new(Unread::new(1));
        let mut body = answers.send(Response::new(Body::new(Frames(4)))).into_body();
        let stuck = [(); 4].map(|()| {
            piece(&mut body);
            is_stuck(&answers, SILENT_CHECKS_MAX + 1, false, || {})
        });
        assert_eq!(stuck, [true, true, false, false]);
    }

    #[test]
    fn streams_of_events_wait_while_their_connection_has_a_backlog() {
        let (answers, other) = (ResponseBudget::new(Unread::new(1)), ResponseBudget::new(Unread::new(1)));
        let stream = |answers: &ResponseBudget| {
            let mut stream = answer(BACKLOG_BYTES_MAX / 4, true);
            stream.extensions_mut().clear();
            stream.extensions_mut().insert(Paced);
            answers.send(stream).into_body()
        };
        let begins = |body: &mut Body| body.frame().now_or_never().is_some();
        let mut streams = [(); 5].map(|()| stream(&answers));
        assert_eq!(streams.each_mut().map(begins), [true, true, true, true, false]);
        assert!(begins(&mut streams[0]), "a message that has begun goes on");
        assert!(begins(&mut answers.send(answer(10, true)).into_body()), "other answers go on");
        assert!(begins(&mut stream(&other)), "other connections go on");
        streams[1] = Body::empty();
        assert!(begins(&mut streams[4]));
    }

    #[test]
    fn a_slow_client_is_disconnected_only_while_others_wait() {
        let answers = ResponseBudget::new(Unread::new(1));
        let mut body = answers.send(answer(20 << 20, false)).into_body();
        let mut check = |pieces: usize, others_wait| {
            let body = RefCell::new(&mut body);
            let read = || (0..pieces).for_each(|_| _ = piece(&mut body.borrow_mut()));
            is_stuck(&answers, SILENT_CHECKS_MAX * 2, others_wait, read)
        };
        let enough = READ_BYTES_MIN as usize / PIECE_BYTES;
        assert!(!check(1, false) && !check(enough, true));
        assert!(check(enough - 1, true));
    }
}

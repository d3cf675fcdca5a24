//! Requests that have arrived only in part.
//!
//! A request is in memory as a whole before it is handled. Clients that send slowly could fill the memory, so such
//! requests share a fixed space, and must arrive in time. A small request that arrives at once needs no space. For small
//! ones that pause, each connection has some space of its own, which other clients cannot use up.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body::{Body, Frame, SizeHint};
use kv::server::Api;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;
use tonic::codegen::StdError;

use super::unary::PREFIX_BYTES;
use crate::messages::error::Error;

const SMALL_BYTES: usize = 64 << 10;
const SPACE_BYTES: usize = 256 << 20;
const CONNECTION_SPACE_BYTES: usize = 1 << 20;
const TIMEOUT: Duration = Duration::from_secs(60);

/// These requests are streams of small messages, each of which is handled at once.
const STREAMS: [&str; 2] = ["/etcdserverpb.Watch/Watch", "/etcdserverpb.Lease/LeaseKeepAlive"];

/// A stream keeps the buffer of its largest message. Beyond this size, that takes space until the stream ends.
const STREAM_BUFFER_BYTES: usize = 4 << 10;

/// The maximum size of a message. It may be larger than the limit on keys and values.
pub(crate) fn message_bytes_max(api: &Api) -> usize {
    api.request_bytes_max() + 512 * 1024
}

/// The space for requests that are arriving.
#[derive(Clone)]
pub(crate) struct RequestBudget {
    shared: Arc<Shared>,
    of_connection: Arc<Semaphore>,
}

struct Shared {
    space: Arc<Semaphore>,
    message_bytes_max: usize,
    /// Completes when a request that begins now must have arrived.
    timeout: Box<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>,
}

impl RequestBudget {
    pub(crate) fn new(api: Api) -> Self {
        Self::with(SPACE_BYTES, message_bytes_max(&api), move || api.sleep(TIMEOUT))
    }

    fn with(
        bytes: usize,
        message_bytes_max: usize,
        timeout: impl Fn() -> BoxFuture<'static, ()> + Send + Sync + 'static,
    ) -> Self {
        let (space, timeout) = (Arc::new(Semaphore::new(bytes)), Box::new(timeout));
        let shared = Arc::new(Shared { space, message_bytes_max, timeout });
        Self { shared, of_connection: Arc::new(Semaphore::new(CONNECTION_SPACE_BYTES)) }
    }

    /// The same shared space, for another connection.
    pub(crate) fn for_connection(&self) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
            of_connection: Arc::new(Semaphore::new(CONNECTION_SPACE_BYTES)),
        }
    }

    /// The body of a request that is sent to `path`.
    pub(crate) fn receive<B>(&self, path: &str, body: B) -> RequestBody<B> {
        let stream = STREAMS.contains(&path).then_some([0; PREFIX_BYTES]);
        RequestBody { body, budget: self.clone(), stream, bytes: 0, held: None, timeout: None }
    }
}

/// The body of a request. It occupies space until it is dropped.
pub(crate) struct RequestBody<B> {
    body: B,
    budget: RequestBudget,
    /// For a stream of messages: the flag and length with which the current one begins.
    stream: Option<[u8; PREFIX_BYTES]>,
    /// How much has arrived of the request, or of the stream's current message.
    bytes: usize,
    held: Option<OwnedSemaphorePermit>,
    /// Begins when the request or message first pauses.
    timeout: Option<BoxFuture<'static, ()>>,
}

impl<B> RequestBody<B> {
    fn count(&mut self, data: &[u8]) -> Result<(), Status> {
        if let Some(prefix) = self.stream {
            return self.count_messages(prefix, data);
        }
        // A gRPC message begins with a flag and its length. JSON begins with other bytes, or with `{` in UTF-16.
        if self.bytes == 0
            && let Some(prefix @ [0 | 1, second, ..]) = data.first_chunk::<PREFIX_BYTES>()
            && *second != b'{'
        {
            self.framed_bytes(*prefix)?;
        }
        self.bytes += data.len();
        if self.bytes > SMALL_BYTES { self.hold() } else { Ok(()) }
    }

    /// The size of the message that begins with `prefix`, if that is allowed.
    fn framed_bytes(&self, [_, length @ ..]: [u8; PREFIX_BYTES]) -> Result<usize, Status> {
        let length = u32::from_be_bytes(length) as usize;
        if length > self.budget.shared.message_bytes_max {
            return Err(Error::REQUEST_TOO_LARGE.into());
        }
        Ok(PREFIX_BYTES + length)
    }

    fn count_messages(&mut self, mut prefix: [u8; PREFIX_BYTES], mut data: &[u8]) -> Result<(), Status> {
        while let Some((first, rest)) = data.split_first() {
            if let Some(byte) = prefix.get_mut(self.bytes) {
                (*byte, data) = (*first, rest);
                self.bytes += 1;
                if self.bytes < PREFIX_BYTES {
                    continue;
                }
            }
            let whole = self.framed_bytes(prefix)?;
            let taken = data.len().min(whole - self.bytes);
            data = &data[taken..];
            self.bytes += taken;
            if self.bytes > STREAM_BUFFER_BYTES {
                self.hold()?;
            }
            if self.bytes == whole {
                (self.bytes, self.timeout) = (0, None);
            }
        }
        self.stream = Some(prefix);
        Ok(())
    }

    /// Takes space for what has arrived.
    fn hold(&mut self) -> Result<(), Status> {
        let held = self.held.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
        if self.bytes <= held {
            return Ok(());
        }
        let take = |space: &Arc<Semaphore>, bytes: usize| {
            Arc::clone(space).try_acquire_many_owned(u32::try_from(bytes).ok()?).ok()
        };
        if let Some(permit) = &mut self.held
            && let Some(more) = take(permit.semaphore(), self.bytes - held)
        {
            permit.merge(more);
            return Ok(());
        }
        let own = (self.bytes <= SMALL_BYTES).then(|| take(&self.budget.of_connection, self.bytes));
        let permit = own.flatten().or_else(|| take(&self.budget.shared.space, self.bytes));
        self.held = Some(permit.ok_or(Error::TOO_MANY_REQUESTS)?);
        Ok(())
    }

    /// Waits for more bytes. Returns the error if the request may not wait any longer.
    fn poll_pause(&mut self, cx: &mut Context<'_>) -> Poll<Status> {
        if self.stream.is_some() && self.bytes == 0 {
            return Poll::Pending;
        }
        if let Err(status) = self.hold() {
            return Poll::Ready(status);
        }
        let timeout = self.timeout.get_or_insert_with(&self.budget.shared.timeout);
        ready!(timeout.as_mut().poll(cx));
        self.timeout = None;
        Poll::Ready(Error::TIMED_OUT.into())
    }
}

impl<B> Body for RequestBody<B>
where
    B: Body<Data = Bytes> + Unpin,
    B::Error: Into<StdError>,
{
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, StdError>>> {
        let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) else {
            return self.poll_pause(cx).map(|status| Some(Err(status.into())));
        };
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
            && let Err(status) = self.count(data)
        {
            return Poll::Ready(Some(Err(status.into())));
        }
        Poll::Ready(frame.map(|frame| frame.map_err(Into::into)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures_util::{FutureExt, StreamExt, stream};
    use http_body_util::{BodyExt, Full, StreamBody};

    use super::*;

    const BYTES: usize = 100_000;

    /// A request that has sent [`BYTES`] and will send nothing more.
    fn half_sent(
        budget: &RequestBudget,
        path: &str,
    ) -> RequestBody<impl Body<Data = Bytes, Error = Infallible> + Unpin> {
        paused(budget, path, &[&[0; BYTES]])
    }

    /// A request that has sent these parts and will send nothing more.
    fn paused(
        budget: &RequestBudget,
        path: &str,
        parts: &[&[u8]],
    ) -> RequestBody<impl Body<Data = Bytes, Error = Infallible> + Unpin + use<>> {
        let parts: Vec<_> = parts.iter().map(|part| Ok(Frame::data(Bytes::copy_from_slice(part)))).collect();
        let sent = stream::iter(parts);
        budget.receive(path, StreamBody::new(sent.chain(stream::pending())))
    }

    fn complete(budget: &RequestBudget, bytes: usize) -> Result<usize, StdError> {
        let body = budget.receive("/", Full::from(vec![0; bytes]));
        body.collect().now_or_never().unwrap().map(|body| body.to_bytes().len())
    }

    #[test]
    fn large_requests_share_a_space() {
        let budget = RequestBudget::with(2 * BYTES, BYTES, || std::future::pending().boxed());
        let mut first = half_sent(&budget, "/");
        assert!(first.frame().now_or_never().unwrap().unwrap().is_ok());
        assert_eq!(complete(&budget, BYTES).unwrap(), BYTES);
        let mut second = half_sent(&budget, "/");
        assert!(second.frame().now_or_never().unwrap().unwrap().is_ok());
        let refused = complete(&budget, BYTES).unwrap_err();
        assert_eq!(refused.downcast::<Status>().unwrap().message(), "etcdserver: too many requests");
        assert_eq!(complete(&budget, SMALL_BYTES).unwrap(), SMALL_BYTES);
        drop(second);
        assert_eq!(complete(&budget, BYTES).unwrap(), BYTES);
    }

    #[test]
    fn a_message_that_is_too_large_is_refused_when_it_begins() {
        let budget = RequestBudget::with(2 * BYTES, 300, || std::future::pending().boxed());
        let begun = |length| budget.receive("/", Full::from(vec![0, 0, 0, 1, length])).collect();
        assert!(begun(44).now_or_never().unwrap().is_ok());
        let refused = begun(45).now_or_never().unwrap().unwrap_err();
        assert_eq!(refused.downcast::<Status>().unwrap().message(), "etcdserver: request is too large");
    }

    #[test]
    fn a_large_request_must_arrive_in_time() {
        let budget = RequestBudget::with(2 * BYTES, BYTES, || std::future::ready(()).boxed());
        let mut slow = half_sent(&budget, "/");
        assert!(slow.frame().now_or_never().unwrap().unwrap().is_ok());
        let late = slow.frame().now_or_never().unwrap().unwrap().unwrap_err();
        assert_eq!(late.downcast::<Status>().unwrap().message(), "etcdserver: request timed out");

        let mut watch = half_sent(&budget, STREAMS[0]);
        assert!(watch.frame().now_or_never().unwrap().unwrap().is_ok());
        assert!(watch.frame().now_or_never().is_none(), "a stream may wait for its next message");
    }

    /// Reads what has arrived. Returns the error, or nothing if the request waits for more.
    fn outcome(body: &mut (impl Body<Error = StdError> + Unpin)) -> String {
        let error = body.collect().now_or_never().and_then(Result::err);
        error.map(|error| error.downcast::<Status>().unwrap().message().to_owned()).unwrap_or_default()
    }

    #[test]
    fn small_requests_and_messages_of_streams_must_arrive_in_time_too() {
        let budget = RequestBudget::with(0, 300, || std::future::ready(()).boxed());
        for (path, parts, expected) in [
            ("/", &[][..], "etcdserver: request timed out"),
            ("/", &[&b"{"[..]], "etcdserver: request timed out"),
            (STREAMS[1], &[b"\0\0\0", b"\0\x02a", b"b\0\0\0\0\0"], ""),
            (STREAMS[1], &[b"\0\0\0\0\x02ab\0"], "etcdserver: request timed out"),
            (STREAMS[1], &[b"\0\0\0\0\0\0\0\0", b"\x02\0"], "etcdserver: request is too large"),
        ] {
            assert_eq!(outcome(&mut paused(&budget, path, parts)), expected, "{parts:?}");
        }
    }

    #[test]
    fn many_small_requests_that_pause_hurt_only_their_connection() {
        let budget = RequestBudget::with(SMALL_BYTES, BYTES, || std::future::pending().boxed());
        let half = [&[0, 0, 1, 0, 0][..], &[0; SMALL_BYTES - PREFIX_BYTES]].concat();
        for path in ["/", STREAMS[0]] {
            let fit = CONNECTION_SPACE_BYTES / SMALL_BYTES + 1;
            let mut waiting: Vec<_> = (0..fit).map(|_| paused(&budget, path, &[&half])).collect();
            assert!(waiting.iter_mut().all(|request| outcome(request).is_empty()));
            assert_eq!(outcome(&mut paused(&budget, path, &[&half])), "etcdserver: too many requests");
            assert_eq!(outcome(&mut paused(&budget.for_connection(), path, &[&half])), "");
        }
    }
}

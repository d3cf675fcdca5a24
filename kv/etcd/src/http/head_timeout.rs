//! Closes connections that send only a part of a request's head.
//!
//! The HTTP library's timeout for heads also closes idle connections, which programs keep open. This one begins with
//! the first byte of a head. HTTP/2 needs it only for its preface: later, a client in the middle of a frame cannot
//! answer pings.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use kv::server::memory::{Account, Charge, Pool};
use raft::net::{BoxStream, ReadFilter};
use tokio::io::{AsyncRead, ReadBuf};

use super::h2_repair::PREFACE;

pub(crate) const HEAD_TIMEOUT: Duration = Duration::from_secs(10);

/// A head up to this size needs no room. It may be that of a health check.
const HEAD_BYTES: usize = 16 << 10;

/// Counts each HTTP/1 request of a connection twice: when its head has arrived, and when its response has ended. So the
/// count is odd during a request.
#[derive(Clone, Default)]
pub(crate) struct Requests(Arc<AtomicU64>);

/// A request whose head has arrived. Dropping it ends the request.
pub(crate) struct ActiveRequest(Requests);

impl Requests {
    pub(crate) fn begin(&self) -> ActiveRequest {
        self.0.fetch_add(1, Ordering::Relaxed);
        ActiveRequest(self.clone())
    }

    fn count(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        self.0.0.fetch_add(1, Ordering::Relaxed);
    }
}

/// Fails a read when a head is overdue.
pub(crate) struct HeadTimeout<T> {
    requests: Requests,
    start_timer: T,
    /// What is missing of HTTP/2's preface. `None` for HTTP/1.
    preface: Option<&'static [u8]>,
    /// The count of requests when the head began, and its timer.
    head: Option<(u64, BoxFuture<'static, ()>)>,
    account: Account,
    /// What has arrived of that head.
    held: Option<Charge>,
}

impl<T> HeadTimeout<T> {
    pub(crate) fn new(requests: Requests, account: Account, start_timer: T) -> Self {
        Self { requests, start_timer, preface: Some(PREFACE), head: None, account, held: None }
    }
}

impl<T: Fn() -> BoxFuture<'static, ()> + Send + Unpin> ReadFilter for HeadTimeout<T> {
    fn poll_read(
        &mut self,
        stream: &mut BoxStream,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        let read = Pin::new(stream).poll_read(cx, buffer);
        if self.preface == Some(&[]) {
            self.held = None;
            return read;
        }
        let (received, count) = (&buffer.filled()[start..], self.requests.count());
        self.preface =
            self.preface.and_then(|rest| rest.strip_prefix(&received[..received.len().min(rest.len())]));
        if self.head.take_if(|(began, _)| *began != count).is_some() {
            self.held = None;
        }
        if !received.is_empty() && count.is_multiple_of(2) && self.head.is_none() {
            self.head = Some((count, (self.start_timer)()));
        }
        match &self.head {
            None => self.held = None,
            Some(_) => {
                let held = self.held.get_or_insert_with(|| self.account.charge(Pool::Requests, 0));
                if held.bytes() + received.len() <= HEAD_BYTES {
                    *held = self.account.charge(Pool::Requests, held.bytes() + received.len());
                } else if let Err(reason) = held.grow(received.len()) {
                    return Poll::Ready(Err(io::Error::other(reason.to_string())));
                }
            }
        }
        if read.is_pending()
            && self.head.as_mut().is_some_and(|(_, timer)| timer.as_mut().poll(cx).is_ready())
        {
            self.head = None;
            return Poll::Ready(Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "a request has arrived only in part",
            )));
        }
        read
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use raft::net::FilteredStream;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[test]
    fn only_an_incomplete_head_times_out() {
        // Returns the requests of a new connection, and a function that sends bytes and says whether it is then closed.
        let connect = || {
            let ((mut client, server), requests) = (tokio::io::duplex(100), Requests::default());
            let timeout =
                HeadTimeout::new(requests.clone(), Account::default(), || std::future::ready(()).boxed());
            let mut server = FilteredStream::new(Box::new(server), timeout);
            let send = move |bytes: &[u8], parse: &mut dyn FnMut()| {
                client.write_all(bytes).now_or_never().unwrap().unwrap();
                server.read_exact(&mut vec![0; bytes.len()]).now_or_never().unwrap().unwrap();
                parse();
                server.read_u8().now_or_never().is_some_and(|read| read.is_err())
            };
            (requests, send)
        };
        let (requests, mut send) = connect();
        let mut active = None;
        assert!(!send(b"POST / HTTP/1.1\r\n\r\n", &mut || active = Some(requests.begin())));
        assert!(!send(b"a body", &mut || {}));
        drop(active);
        assert!(!send(b"", &mut || {}), "an idle connection stays");
        assert!(send(b"GET /", &mut || {}));
        assert!(connect().1(&PREFACE[..10], &mut || {}));
        assert!(!connect().1(&[PREFACE, b"a frame"].concat(), &mut || {}));
    }
}

//! Sends many frames with one system call.
//!
//! The HTTP library copies small frames into one buffer, and writes and flushes each larger one separately. The limit is
//! 256 bytes if the stream can write from several buffers at once, and 1 KiB if not. So this stream does not say that it
//! can. It also holds back writes until the library has nothing more to send for now.
//!
//! The library would read requests without end while it cannot send their refusals. So reads pause while writes are blocked.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, Waker, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Writes are held back up to this size in all.
const HELD_BYTES_MAX: usize = 112 << 10;
/// A larger buffer is freed when it is empty, because most connections are idle.
const IDLE_BYTES_MAX: usize = 16 << 10;

/// How much is read before the answers get their turn.
const READ_BYTES_MAX: usize = 32 << 10;

/// While writes are blocked, so much more may be read than is sent. Each request counts as the second amount in addition.
const AHEAD_BYTES_MAX: usize = 256 << 10;
const REQUEST_BYTES: usize = 256;

/// While this many requests of all connections have not begun, none is read. Until then, they take memory even if they are refused.
const UNSTARTED_MAX: usize = 4_096;

/// A stream that joins writes. Clones are the same stream.
pub(crate) struct CoalescedWrites<S>(Arc<Mutex<State<S>>>);

struct State<S> {
    stream: S,
    /// What was written, but not sent yet.
    held: Vec<u8>,
    /// Whether flushes wait for the end of [`CoalescedWrites::poll_coalescing`].
    is_joining: bool,
    /// Whether the stream has not taken the last write.
    is_blocked: bool,
    read_bytes: usize,
    ahead_bytes: usize,
    paused_reader: Option<Waker>,
    unstarted: Weak<()>,
}

impl<S> Clone for CoalescedWrites<S> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<S: AsyncWrite + Unpin> CoalescedWrites<S> {
    /// `unstarted` has an owner for each request of the node whose task has not run yet.
    pub(crate) fn new(stream: S, unstarted: Weak<()>) -> Self {
        Self(Arc::new(Mutex::new(State {
            stream,
            held: Vec::new(),
            is_joining: false,
            is_blocked: false,
            read_bytes: 0,
            ahead_bytes: 0,
            paused_reader: None,
            unstarted,
        })))
    }

    /// Polls a future that writes to this stream. Its flushes become a single one at the end.
    pub(crate) fn poll_coalescing<F: Future>(
        &self,
        cx: &mut Context<'_>,
        future: Pin<&mut F>,
    ) -> Poll<F::Output> {
        self.lock().is_joining = true;
        let polled = future.poll(cx);
        let mut state = self.lock();
        state.is_joining = false;
        // If the stream is full, the task is polled again. If it is broken, the next read or write fails.
        let _ = state.poll_flush(cx);
        polled
    }
}

impl<S> CoalescedWrites<S> {
    pub(crate) fn note_request(&self) {
        self.lock().ahead_bytes += REQUEST_BYTES;
    }

    fn lock(&self) -> MutexGuard<'_, State<S>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<S: AsyncWrite + Unpin> State<S> {
    /// Sends what is held, and the beginning of `more` with it. Returns how much of `more` was sent.
    fn poll_send(&mut self, cx: &mut Context<'_>, more: &[u8]) -> Poll<io::Result<usize>> {
        while !self.held.is_empty() {
            let parts = [IoSlice::new(&self.held), IoSlice::new(more)];
            let sent = Pin::new(&mut self.stream).poll_write_vectored(cx, &parts);
            let sent = ready!(self.note(sent))?;
            if sent == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            let of_held = sent.min(self.held.len());
            self.held.drain(..of_held);
            if sent > of_held {
                return Poll::Ready(Ok(sent - of_held));
            }
        }
        if more.is_empty() {
            return Poll::Ready(Ok(0));
        }
        let sent = Pin::new(&mut self.stream).poll_write(cx, more);
        self.note(sent)
    }

    fn note(&mut self, sent: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        self.is_blocked = sent.is_pending();
        if let Poll::Ready(sent) = &sent {
            self.ahead_bytes = self.ahead_bytes.saturating_sub(*sent.as_ref().unwrap_or(&0));
            self.paused_reader.take().into_iter().for_each(Waker::wake);
        }
        sent
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.is_joining {
            return Poll::Ready(Ok(()));
        }
        ready!(self.poll_send(cx, &[]))?;
        if self.held.capacity() > IDLE_BYTES_MAX {
            self.held = Vec::new();
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CoalescedWrites<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut state = self.lock();
        let held = &mut state.held;
        if held.len() + bytes.len() > HELD_BYTES_MAX {
            return state.poll_send(cx, bytes);
        }
        if held.len() + bytes.len() > IDLE_BYTES_MAX {
            held.reserve_exact(HELD_BYTES_MAX - held.len());
        }
        held.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.lock().poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.lock();
        ready!(state.poll_send(cx, &[]))?;
        Pin::new(&mut state.stream).poll_shutdown(cx)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for CoalescedWrites<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut state = self.lock();
        if !state.is_blocked {
            state.ahead_bytes = 0;
        } else if state.ahead_bytes >= AHEAD_BYTES_MAX {
            state.paused_reader = Some(cx.waker().clone());
            return Poll::Pending;
        }
        if state.read_bytes >= READ_BYTES_MAX || state.unstarted.strong_count() > UNSTARTED_MAX {
            state.read_bytes = 0;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let before = buffer.filled().len();
        let read = Pin::new(&mut state.stream).poll_read(cx, buffer);
        state.read_bytes += buffer.filled().len() - before;
        state.ahead_bytes += buffer.filled().len() - before;
        read
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[test]
    fn reads_pause_while_the_client_takes_nothing() {
        let (mut client, server) = tokio::io::duplex(4 * READ_BYTES_MAX);
        let (mut server, mut bytes) = (CoalescedWrites::new(server, Weak::new()), vec![0; READ_BYTES_MAX]);
        client.write_all(&[1; 3 * READ_BYTES_MAX]).now_or_never().unwrap().unwrap();
        assert!(server.write_all(&vec![2; 10 * READ_BYTES_MAX]).now_or_never().is_none());
        let mut reads = |server: &mut CoalescedWrites<_>| {
            (0..2).any(|_| server.read(&mut bytes).now_or_never().is_some())
        };
        assert!(reads(&mut server));
        (0..(AHEAD_BYTES_MAX - READ_BYTES_MAX) / REQUEST_BYTES).for_each(|_| server.note_request());
        assert!(!reads(&mut server));
        client.read_exact(&mut vec![0; READ_BYTES_MAX]).now_or_never().unwrap().unwrap();
        assert!(server.write_all(&vec![2; 10 * READ_BYTES_MAX]).now_or_never().is_none());
        assert!(reads(&mut server));
    }

    /// Records each call that sends something. A call sends at most `bytes_max`.
    struct Recorder {
        bytes_max: usize,
        calls: Vec<Vec<u8>>,
    }

    impl AsyncWrite for Recorder {
        fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
            self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
        }

        fn poll_write_vectored(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            parts: &[IoSlice<'_>],
        ) -> Poll<io::Result<usize>> {
            let mut bytes: Vec<u8> = parts.iter().flat_map(|part| part.iter().copied()).collect();
            bytes.truncate(self.bytes_max);
            let sent = bytes.len();
            self.calls.push(bytes);
            Poll::Ready(Ok(sent))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    fn content() -> Vec<u8> {
        (0..300_000_u32).map(|n| (n % 251) as u8).collect()
    }

    #[test]
    #[ignore = "ci tier"]
    fn small_writes_are_sent_with_the_next_large_one_or_by_a_flush() {
        let content = content();
        for bytes_max in [usize::MAX, 7_000, 1_001] {
            let mut stream = CoalescedWrites::new(Recorder { bytes_max, calls: Vec::new() }, Weak::new());
            let calls = [(0, 10), (10, 20_000), (20_000, 299_000), (299_000, 300_000)].map(|(from, to)| {
                stream.write_all(&content[from..to]).now_or_never().unwrap().unwrap();
                stream.lock().stream.calls.len()
            });
            assert!(bytes_max < usize::MAX || calls == [0, 0, 1, 1], "{calls:?}");
            stream.flush().now_or_never().unwrap().unwrap();
            let state = stream.lock();
            assert!(bytes_max < usize::MAX || state.stream.calls.len() == 2);
            assert!(state.stream.calls.concat() == content);
            assert!(state.held.capacity() <= IDLE_BYTES_MAX);
        }
    }

    #[test]
    fn the_flushes_of_one_poll_are_joined() {
        let stream = CoalescedWrites::new(Recorder { bytes_max: usize::MAX, calls: Vec::new() }, Weak::new());
        let mut writer = stream.clone();
        let mut writing = std::pin::pin!(async {
            for frame in content().chunks(16 << 10) {
                writer.write_all(frame).await.unwrap();
                writer.flush().await.unwrap();
            }
            std::future::pending::<()>().await;
        });
        assert!(
            std::future::poll_fn(|cx| stream.poll_coalescing(cx, writing.as_mut())).now_or_never().is_none()
        );
        let calls = &stream.lock().stream.calls;
        assert!(calls.len() == 3 && calls.concat() == content(), "{} calls", calls.len());
    }

    #[test]
    fn the_http_library_is_told_to_collect_small_parts() {
        let stream = CoalescedWrites::new(Recorder { bytes_max: 1, calls: Vec::new() }, Weak::new());
        assert!(!stream.is_write_vectored());
    }
}

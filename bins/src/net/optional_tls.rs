//! Serves streams with and without TLS on one port. Their first bytes tell them apart.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use raft::clock::BoxFuture;
use raft::net::{BoxStream, Remote};
use raftkv_tls::Credentials;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

/// Whether these are the type and version of a handshake record (RFC 8446, section 5.1). HTTP begins with a letter. raftkv's
/// protocols begin with a length in little endian, whose third byte is 0.
const fn is_tls(head: &[u8]) -> bool {
    matches!(head, [22, 3, 1..=4])
}

/// Accepts a stream, with TLS if the other side begins with it. That is decided at the first read, so the server's timeouts and
/// its limit on connections apply to a client that sends nothing.
pub(super) fn accept(mut stream: BoxStream, remote: Remote, credentials: Arc<Credentials>) -> BoxStream {
    Box::new(State::Undecided(Box::pin(async move {
        let mut head = Vec::new();
        (&mut stream).take(3).read_to_end(&mut head).await?;
        let is_tls = is_tls(&head);
        let (reader, writer) = tokio::io::split(stream);
        let stream: BoxStream = Box::new(tokio::io::join(io::Cursor::new(head).chain(reader), writer));
        Ok(if is_tls { credentials.accept(stream, &remote.encrypted()) } else { stream })
    })))
}

enum State {
    Undecided(BoxFuture<'static, io::Result<BoxStream>>),
    Open(BoxStream),
    Failed,
}

impl State {
    fn poll_open(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Pin<&mut BoxStream>>> {
        if let Self::Undecided(deciding) = self {
            let decided = ready!(deciding.as_mut().poll(cx));
            *self = Self::Failed;
            *self = Self::Open(decided?);
        }
        Poll::Ready(match self {
            Self::Open(stream) => Ok(Pin::new(stream)),
            _ => Err(io::ErrorKind::BrokenPipe.into()),
        })
    }
}

impl AsyncRead for State {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_open(cx))?.poll_read(cx, buffer)
    }
}

impl AsyncWrite for State {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_open(cx))?.poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_open(cx))?.poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        matches!(self, Self::Open(stream) if stream.is_write_vectored())
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_open(cx))?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_open(cx))?.poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_length_of_a_hello_looks_like_tls() {
        assert!((0..1_u32 << 16).all(|length| !is_tls(&length.to_le_bytes()[..3])));
        assert!(is_tls(&[22, 3, 1]) && !is_tls(b"PRI") && !is_tls(&[22, 3]));
    }
}

//! Gives a front's connections to its member, as if the member's own listener had accepted them.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use raft::clock::BoxFuture;
use raft::net::{BoxStream, Listener, Net, ReadFilter, Remote, SharedNet};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::task::JoinHandle;

use super::Front;

/// Returns the first bytes of a connection again, and breaks it when the front stops serving.
pub(super) struct Served {
    pub(super) head: Bytes,
    /// `None` once it has completed.
    pub(super) ended: Option<BoxFuture<'static, ()>>,
}

impl ReadFilter for Served {
    fn poll_read(
        &mut self,
        stream: &mut BoxStream,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.ended.take_if(|ended| ended.as_mut().poll(cx).is_ready());
        if self.ended.is_none() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        if self.head.is_empty() {
            return Pin::new(stream).poll_read(cx, buffer);
        }
        buffer.put_slice(&self.head.split_to(self.head.len().min(buffer.remaining())));
        Poll::Ready(Ok(()))
    }
}

/// Tells the front whether the handshake of TLS has succeeded. That is part of the first read.
pub(super) struct Handshake(pub(super) Option<(Arc<Front>, Remote)>);

impl ReadFilter for Handshake {
    fn poll_read(
        &mut self,
        stream: &mut BoxStream,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = ready!(Pin::new(stream).poll_read(cx, buffer));
        if let Some((front, client)) = self.0.take() {
            match &read {
                Ok(()) => front.clients().accepted(&client),
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    front.clients().refused(&client, error.to_string());
                }
                // The client has gone.
                Err(_) => {}
            }
        }
        Poll::Ready(read)
    }
}

/// See [`Front::feed`].
pub(super) struct Fed {
    pub(super) front: Arc<Front>,
    pub(super) net: SharedNet,
    pub(super) address: String,
}

impl Net for Fed {
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<BoxStream>> {
        self.net.connect(address)
    }

    fn listen(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        let (own, front) = (self.net.listen(address), Arc::clone(&self.front));
        if address != self.address {
            return own;
        }
        Box::pin(async move { Ok(Box::new(Both { own: own.await?, front }) as Box<dyn Listener>) })
    }

    fn spawn_acceptor(&self, task: BoxFuture<'static, ()>) -> JoinHandle<()> {
        self.net.spawn_acceptor(task)
    }
}

struct Both {
    own: Box<dyn Listener>,
    front: Arc<Front>,
}

impl Listener for Both {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(BoxStream, Remote)>> {
        Box::pin(async {
            let mut accepted = self.front.accepted.lock().await;
            tokio::select! {
                biased;
                own = self.own.accept() => own,
                Some(served) = accepted.recv() => Ok(served),
            }
        })
    }

    fn local_address(&self) -> String {
        self.own.local_address()
    }
}

//! Other protocols on the client port, such as HTTP.
//!
//! The first byte of a connection tells them apart. An HTTP request, in any version, begins with a capital letter. A
//! client of this store begins with the length of its hello, which is far below that.

use std::convert::Infallible;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::FutureExt;
use raft::clock::{self, BoxFuture};
use raft::net::{BoxStream, FilteredStream, ReadFilter, Remote};
use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};
use tokio::sync::{oneshot, watch};

use crate::wire::WireError;

use super::Phase;
use super::native::{self, Origin};
use super::service::{Api, Service};

/// Which of the server's addresses a client has connected to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// The one for clients.
    Clients,
    /// The one where only pages for operators are served.
    Pages,
}

/// Serves connections that begin with a capital letter.
pub trait FrontEnd: Send + Sync {
    /// Serves one connection until it ends. `from` has the name in the client's certificate, if there is one. When
    /// `draining` is ready, running requests may finish, but no new ones may start.
    fn serve(
        &self,
        stream: BoxStream,
        from: Remote,
        port: Port,
        draining: BoxFuture<'static, ()>,
    ) -> BoxFuture<'static, ()>;

    /// Whether the client has connected to an address that must not serve the store's own protocol.
    fn is_exclusive(&self, _from: &Remote) -> bool {
        false
    }
}

/// Creates the front end of a server.
pub type MakeFrontEnd = Arc<dyn Fn(Api) -> Arc<dyn FrontEnd> + Send + Sync>;

/// Serves one connection in the protocol that the client speaks.
pub(super) async fn serve(
    service: Arc<Service>,
    front_end: Option<Arc<dyn FrontEnd>>,
    mut stream: BoxStream,
    (from, port): (Remote, Port),
    mut phase: watch::Receiver<Phase>,
) -> Result<(), WireError> {
    let Some(front_end) = front_end else {
        return native::serve(service, stream, Origin::Client(from), phase).await;
    };
    let timeout = service.local.options.handshake_timeout;
    let mut first = [0];
    let read = tokio::select! {
        biased;
        _ = phase.wait_for(|phase| *phase != Phase::Serving) => return Ok(()),
        read = clock::timeout(&*service.local.clock, timeout, stream.read(&mut first)) => read,
    };
    match read {
        Ok(Ok(0)) => return Ok(()),
        Ok(Ok(_)) => {}
        Ok(Err(error)) => return Err(error.into()),
        Err(clock::Elapsed) => {
            let reason = format!("the client sent nothing within {} ms", timeout.as_millis());
            return Err(WireError::Protocol(reason));
        }
    }
    let [byte] = first;
    let stream: BoxStream = Box::new(FilteredStream::new(stream, FirstByte(Some(byte))));
    if port == Port::Clients && !byte.is_ascii_uppercase() && !front_end.is_exclusive(&from) {
        return native::serve(service, stream, Origin::Client(from), phase).await;
    }
    let (serving, drained) = oneshot::channel::<Infallible>();
    let draining = Box::pin(async move {
        let _ = drained.await;
    });
    let closed = async {
        tokio::select! {
            biased;
            // If the sender is gone, the server is, too.
            () = phase.wait_for(|phase| *phase != Phase::Serving).map(drop) => {}
            () = service.dismisses_clients(), if port == Port::Clients => {}
        }
        drop(serving);
        let _ = phase.wait_for(|phase| *phase == Phase::Closed).await;
    };
    tokio::select! {
        biased;
        () = closed => {}
        () = front_end.serve(stream, from, port, draining) => {}
    }
    Ok(())
}

/// Returns the first byte of a stream again, which was already read.
struct FirstByte(Option<u8>);

impl ReadFilter for FirstByte {
    fn poll_read(
        &mut self,
        stream: &mut BoxStream,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if buffer.remaining() > 0
            && let Some(byte) = self.0.take()
        {
            buffer.put_slice(&[byte]);
            return Poll::Ready(Ok(()));
        }
        Pin::new(stream).poll_read(cx, buffer)
    }
}

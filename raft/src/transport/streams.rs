//! Byte streams between the programs of two members.
//!
//! They share the port of the Raft messages, and only members can open one. The programs decide what they send.

use std::convert::Infallible;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::oneshot;

use super::Shared;
use super::dial::{DialError, Dialled};
use super::handshake::{Purpose, check_accept};
use super::incoming_handshakes::Accepted;
use crate::core::NodeId;
use crate::net::{BoxStream, FilteredStream, ReadFilter, Remote};

/// A stream that another member's program has opened with [`RaftHandle::connect`](crate::node::RaftHandle::connect).
pub struct PeerStream {
    /// The other member.
    pub from: NodeId,
    /// Its address, for logs.
    pub remote: Remote,
    /// The stream. It ends when the member is removed.
    pub stream: BoxStream,
}

/// Passes an accepted stream to this node's program, and returns when the program has closed it. If this is dropped
/// earlier, the stream ends.
pub(super) async fn serve(shared: &Shared, accepted: Accepted) {
    let Some(receiver) = &shared.member_streams else { return };
    let Accepted { reader, writer, from, remote } = accepted;
    let Some(reader) = reader.into_stream() else { return };
    let (mut open, closed) = oneshot::channel();
    let stream = Box::new(FilteredStream::new(reader.unsplit(writer), UntilClosed(closed)));
    if receiver.send(PeerStream { from, remote: Remote::at(remote), stream }).await.is_err() {
        return;
    }
    open.closed().await;
}

/// Opens a stream to the program of member `to`.
pub(super) async fn open(shared: &Shared, to: NodeId, address: &str) -> Result<BoxStream, DialError> {
    let Dialled { reader, writer, answer, .. } = shared.dial(to, address, Purpose::Stream).await?;
    check_accept(shared.record.cluster, to, shared.directory.incarnation(to), &answer)
        .map_err(DialError::Mismatch)?;
    match reader.into_stream() {
        Some(reader) => Ok(reader.unsplit(writer)),
        None => Err(DialError::Mismatch("it sent more than its answer".to_owned())),
    }
}

/// Ends a stream when the other half of the channel is dropped.
struct UntilClosed(oneshot::Receiver<Infallible>);

impl ReadFilter for UntilClosed {
    fn poll_read(
        &mut self,
        stream: &mut BoxStream,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if Pin::new(&mut self.0).poll(cx).is_ready() {
            return Poll::Ready(Ok(()));
        }
        Pin::new(stream).poll_read(cx, buffer)
    }
}

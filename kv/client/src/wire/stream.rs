//! Sends and receives frames on a byte stream. Both directions are buffered, and the owner polls the stream.
//!
//! [`raft::codec`] defines the format of frames. One system call writes or reads many frames. That matters because, on
//! loopback, a system call costs more than all other work for a small request.

use std::future::Future;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes, BytesMut};
use raft::codec::{self, FRAME_HEADER_BYTES, FrameError};
use raft::net::BoxStream;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWrite};

use super::Request;
use crate::command::FORMAT_COMPRESSED;

/// The buffer space for one read, in bytes.
const READ_BYTES: usize = 16 * 1024;
/// A buffer that has grown beyond this size for a large frame is freed when it is empty.
const KEEP_BYTES: usize = 256 * 1024;

/// An error that ends a connection.
#[derive(Debug, thiserror::Error)]
pub enum WireError {
    /// A frame is invalid, or the stream failed.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// The peer violated the protocol.
    #[error("{0}")]
    Protocol(String),
}

impl From<io::Error> for WireError {
    fn from(error: io::Error) -> Self {
        Self::Frame(FrameError::Io(error))
    }
}

impl WireError {
    /// Whether the peer sent something invalid, as opposed to a failure of the connection.
    #[must_use]
    pub fn is_invalid_data(&self) -> bool {
        match self {
            Self::Frame(error) => error.is_invalid_data(),
            Self::Protocol(_) => true,
        }
    }
}

/// A stream of frames.
pub struct FrameStream {
    stream: BoxStream,
    input: BytesMut,
    pub(crate) output: BytesMut,
    /// The number of bytes received so far.
    received: u64,
    /// The number of bytes written to the stream so far.
    written: u64,
    /// Whether bytes were written but not flushed.
    unflushed: bool,
    input_bytes_max: u32,
    output_bytes_max: u32,
}

impl FrameStream {
    /// Creates a frame stream on `stream`. The bodies of frames may have up to `frame_bytes_max` bytes.
    #[must_use]
    pub fn new(stream: BoxStream, frame_bytes_max: u32) -> Self {
        Self {
            stream,
            input: BytesMut::new(),
            output: BytesMut::new(),
            received: 0,
            written: 0,
            unflushed: false,
            input_bytes_max: frame_bytes_max,
            output_bytes_max: frame_bytes_max,
        }
    }

    /// Changes the limits on received and sent frames. Frames in the handshake have a lower limit than later ones.
    pub fn set_limits(&mut self, input_bytes_max: u32, output_bytes_max: u32) {
        self.input_bytes_max = input_bytes_max;
        self.output_bytes_max = output_bytes_max;
    }

    /// Adds a frame to the output. [`poll_send`](Self::poll_send) sends it.
    ///
    /// # Errors
    /// The frame exceeds the limit. The output is then unchanged.
    pub fn push<T: Serialize>(&mut self, value: &T) -> Result<(), WireError> {
        Ok(codec::encode_frame(value, self.output_bytes_max, &mut self.output)?)
    }

    /// Takes the next complete frame from the input, if there is one.
    ///
    /// # Errors
    /// The input is invalid. The connection must be closed.
    pub fn take<T: DeserializeOwned>(&mut self) -> Result<Option<T>, WireError> {
        self.take_with(codec::decode_body)
    }

    /// Like [`take`](Self::take), for a request of another member. Also returns its compressed values, if it has any.
    ///
    /// # Errors
    /// The input is invalid. The connection must be closed.
    #[doc(hidden)]
    pub fn take_forwarded(&mut self) -> Result<Option<(Request, Bytes)>, WireError> {
        self.take_with(|body| {
            let (request, rest) = postcard::take_from_bytes(body).map_err(FrameError::Body)?;
            match rest {
                [] => Ok((request, Bytes::new())),
                [FORMAT_COMPRESSED, values @ ..] => Ok((request, codec::decode_body(values)?)),
                _ => Err(FrameError::Trailing { bytes: rest.len() }),
            }
        })
    }

    fn take_with<T>(
        &mut self,
        decode: impl FnOnce(&[u8]) -> Result<T, FrameError>,
    ) -> Result<Option<T>, WireError> {
        let Some(body) = codec::first_frame(&self.input, self.input_bytes_max)? else { return Ok(None) };
        let (value, used) = (decode(body)?, FRAME_HEADER_BYTES + body.len());
        self.input.advance(used);
        if self.input.is_empty() && self.input.capacity() > raft::drawn!(KEEP_BYTES) {
            self.input = BytesMut::new();
        }
        Ok(Some(value))
    }

    /// Reads more input. Returns `false` if the stream ended after a complete frame.
    ///
    /// # Errors
    /// The stream failed, or ended within a frame.
    pub fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<Result<bool, WireError>> {
        self.input.reserve(raft::drawn!(READ_BYTES, 40));
        let read = ready!(pin!(self.stream.read_buf(&mut self.input)).poll(cx))?;
        self.received += read as u64;
        Poll::Ready(match (read, self.input.is_empty()) {
            (0, true) => Ok(false),
            (0, false) => Err(FrameError::Cut.into()),
            _ => Ok(true),
        })
    }

    /// Sends the whole output.
    ///
    /// # Errors
    /// The stream failed.
    pub fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), WireError>> {
        while !self.output.is_empty() {
            let n = ready!(Pin::new(&mut self.stream).poll_write(cx, &self.output))?;
            if n == 0 {
                return Poll::Ready(Err(io::Error::from(io::ErrorKind::WriteZero).into()));
            }
            self.output.advance(n);
            self.written += n as u64;
            self.unflushed = true;
        }
        if self.output.capacity() > raft::drawn!(KEEP_BYTES) {
            self.output = BytesMut::new();
        }
        if self.unflushed {
            ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
            self.unflushed = false;
        }
        Poll::Ready(Ok(()))
    }

    /// The number of bytes that were received and not taken yet.
    #[must_use]
    pub fn untaken_bytes(&self) -> usize {
        self.input.len()
    }

    /// The number of bytes waiting to be sent.
    #[must_use]
    pub fn unsent_bytes(&self) -> usize {
        self.output.len()
    }

    /// The number of bytes sent so far.
    #[must_use]
    pub fn written_bytes(&self) -> u64 {
        self.written
    }

    /// The number of bytes sent and received so far.
    #[must_use]
    pub fn moved_bytes(&self) -> u64 {
        self.received + self.written
    }

    /// Sends the whole output, like [`poll_send`](Self::poll_send).
    ///
    /// # Errors
    /// The stream failed.
    pub async fn send(&mut self) -> Result<(), WireError> {
        std::future::poll_fn(|cx| self.poll_send(cx)).await
    }

    /// Waits for one frame. Returns `None` at the end of the stream.
    ///
    /// # Errors
    /// The stream failed, or the frame is invalid.
    pub async fn receive<T: DeserializeOwned>(&mut self) -> Result<Option<T>, WireError> {
        loop {
            if let Some(value) = self.take()? {
                return Ok(Some(value));
            }
            if !std::future::poll_fn(|cx| self.poll_receive(cx)).await? {
                return Ok(None);
            }
        }
    }
}

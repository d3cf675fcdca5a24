//! The messages of a request. Each is charged to its connection from its first byte, inflated, and must arrive in time.
//!
//! A message is one byte that says whether it is compressed, its length in four bytes, and its bytes. The gRPC library would keep
//! a buffer of the largest message for as long as a stream lives, so all messages are read here.

use std::collections::VecDeque;
use std::io::Read;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, Bytes};
use flate2::read::GzDecoder;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use http::{HeaderMap, HeaderValue, Request};
use http_body::Frame;
use http_body_util::BodyExt;
use kv::server::Api;
use kv::server::memory::{Account, Charge, Pool};
use kv::wire::ServerReason;
use prost::Message;
use tokio::sync::mpsc;
use tonic::Status;
use tonic::codegen::StdError;

use super::responses::charged;

use crate::messages::error::Error;

pub(crate) const PREFIX_BYTES: usize = 5;

/// How long a message may take to arrive.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The memory that a call takes besides its headers and messages, and that of each header besides its text.
const CALL_BYTES: usize = 4 << 10;
const HEADER_BYTES: usize = 128;

/// A message up to this size is a part of its call.
const FREE_BYTES: usize = 512;

/// The memory that a waiting message or frame takes besides its bytes.
const QUEUED_BYTES: usize = 256;

/// The body of a request.
pub(crate) trait RequestBody:
    http_body::Body<Data = Bytes, Error: Into<StdError> + Send> + Send + Unpin + 'static
{
}

impl<B> RequestBody for B where
    B: http_body::Body<Data = Bytes, Error: Into<StdError> + Send> + Send + Unpin + 'static
{
}

/// The memory that a request takes before its first message.
pub(crate) fn call_bytes<B>(request: &Request<B>) -> usize {
    let headers =
        request.headers().iter().map(|(name, value)| HEADER_BYTES + name.as_str().len() + value.len());
    CALL_BYTES + request.uri().path_and_query().map_or(0, |path| path.as_str().len()) + headers.sum::<usize>()
}

/// The error of a request for which its connection has no room. Clients know it by its text.
pub(crate) fn no_room(_: ServerReason) -> Status {
    Error::TOO_MANY_REQUESTS.into()
}

/// A message in memory, and its charge.
pub(crate) struct Received {
    pub(crate) bytes: Bytes,
    pub(crate) held: Charge,
}

impl Received {
    /// The message shares the bytes, so the charge must live as long as it does.
    pub(crate) fn decode<M: Message + Default>(self) -> Result<(M, Charge), Status> {
        let message = M::decode(self.bytes).map_err(|error| Status::internal(error.to_string()))?;
        Ok((message, self.held))
    }
}

/// Reads a body into buffers of its own, so that a small request does not keep that of its connection in memory.
struct Input<B> {
    body: B,
    /// What is left of the last frame.
    rest: Bytes,
    account: Account,
}

impl<B: RequestBody> Input<B> {
    /// Waits for a byte. Returns `false` at the end.
    async fn has_more(&mut self) -> Result<bool, Status> {
        while self.rest.is_empty() {
            self.rest = Bytes::new();
            let Some(frame) = self.body.frame().await else { return Ok(false) };
            self.rest =
                frame.map_err(|error| Status::from_error(error.into()))?.into_data().unwrap_or_default();
        }
        Ok(true)
    }

    /// Reads `bytes_max`, or up to the end.
    async fn read(&mut self, bytes_max: usize) -> Result<Received, Status> {
        let (mut all, mut held) = (Vec::new(), self.account.charge(Pool::Requests, 0));
        while all.len() < bytes_max && self.has_more().await? {
            let bytes = self.rest.len().min(bytes_max - all.len());
            cover(&mut held, all.len() + bytes)?;
            all.extend_from_slice(&self.rest[..bytes]);
            self.rest.advance(bytes);
        }
        Ok(Received { bytes: all.into(), held })
    }

    async fn message(&mut self, is_gzip: bool, bytes_max: usize) -> Result<Received, Status> {
        let mut prefix = [0; PREFIX_BYTES];
        for byte in &mut prefix {
            if self.rest.is_empty() && !self.has_more().await? {
                return Err(not_one_message());
            }
            *byte = self.rest.get_u8();
        }
        let [flag, length @ ..] = prefix;
        let length = u32::from_be_bytes(length) as usize;
        if length > bytes_max {
            return Err(Error::REQUEST_TOO_LARGE.into());
        }
        let mut message = self.read(length).await?;
        match flag {
            _ if message.bytes.len() < length => return Err(not_one_message()),
            0 => {}
            1 if is_gzip => {
                message.bytes = inflate(&message.bytes, bytes_max)?;
                cover(&mut message.held, message.bytes.len())?;
            }
            _ => {
                return Err(Status::internal(
                    "the message's compression does not match the header grpc-encoding",
                ));
            }
        }
        Ok(message)
    }

    async fn only_message(mut self, is_gzip: bool, bytes_max: usize) -> Result<Received, Status> {
        let message = self.message(is_gzip, bytes_max).await?;
        if self.has_more().await? { Err(not_one_message()) } else { Ok(message) }
    }
}

/// Grows a charge to cover a message of this size.
fn cover(held: &mut Charge, bytes: usize) -> Result<(), Status> {
    held.grow(bytes.saturating_sub(FREE_BYTES + held.bytes())).map_err(no_room)
}

fn not_one_message() -> Status {
    Status::internal("the request must be exactly one complete message")
}

fn inflate(compressed: &[u8], bytes_max: usize) -> Result<Bytes, Status> {
    let mut message = Vec::new();
    match GzDecoder::new(compressed).take(bytes_max as u64 + 1).read_to_end(&mut message) {
        Ok(bytes) if bytes <= bytes_max => Ok(message.into_boxed_slice().into()),
        Ok(_) => Err(Error::REQUEST_TOO_LARGE.into()),
        Err(error) => Err(Status::internal(format!("cannot decompress the message: {error}"))),
    }
}

/// Whether the client may compress its messages. Fails if it does so in another way.
fn is_gzip(headers: &HeaderMap) -> Result<bool, Status> {
    match headers.get("grpc-encoding").map(HeaderValue::as_bytes) {
        None | Some(b"identity") => Ok(false),
        Some(b"gzip") => Ok(true),
        Some(other) => {
            let other = String::from_utf8_lossy(other);
            let mut status = Status::unimplemented(format!("the compression {other} is unknown; use gzip"));
            let known = tonic::metadata::MetadataValue::from_static("gzip,identity");
            status.metadata_mut().insert("grpc-accept-encoding", known);
            Err(status)
        }
    }
}

/// The maximum size of a message. It may be larger than the limit on keys and values.
fn message_bytes_max(api: &Api) -> usize {
    api.quotas().request_bytes_max() + (512 << 10)
}

fn input<B>(api: &Api, body: B) -> Input<B> {
    Input { body, rest: Bytes::new(), account: api.account().clone() }
}

/// The timer starts only if the message is not there at once.
pub(crate) async fn in_time<T>(
    api: &Api,
    arriving: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    tokio::select! {
        biased;
        arrived = arriving => arrived,
        () = async { api.sleep(TIMEOUT).await } => Err(Error::TIMED_OUT.into()),
    }
}

/// Receives the only message of a request.
pub(crate) async fn only(api: &Api, request: Request<impl RequestBody>) -> Result<Received, Status> {
    let (is_gzip, input) = (is_gzip(request.headers())?, input(api, request.into_body()));
    in_time(api, input.only_message(is_gzip, message_bytes_max(api))).await
}

/// Receives a whole body that is not framed.
pub(crate) async fn whole(api: &Api, body: impl RequestBody, bytes_max: usize) -> Result<Received, Status> {
    let body = in_time(api, input(api, body).read(bytes_max + 1)).await?;
    if body.bytes.len() > bytes_max { Err(Error::REQUEST_TOO_LARGE.into()) } else { Ok(body) }
}

/// The messages of a stream. Each must be handled at once, because it is no longer charged.
pub(crate) type Messages<M> = BoxStream<'static, Result<M, Status>>;

/// A task of its own receives the messages. In the transport's buffers, nothing would count them while the stream waits.
pub(crate) fn each<M>(api: &Api, request: Request<impl RequestBody>) -> Result<Messages<M>, Status>
where
    M: Message + Default + 'static,
{
    let (is_gzip, mut input) = (is_gzip(request.headers())?, input(api, request.into_body()));
    let (api, (sender, mut receiver)) = (api.clone(), mpsc::unbounded_channel());
    raft::internal::spawn(async move {
        let receive = async {
            while input.has_more().await? {
                let Received { bytes, held } =
                    in_time(&api, input.message(is_gzip, message_bytes_max(&api))).await?;
                drop(held);
                let held =
                    api.account().take_vital(Pool::Requests, QUEUED_BYTES + bytes.len()).map_err(no_room)?;
                let _ = sender.send(Ok(Received { bytes, held }));
            }
            Ok(())
        };
        tokio::select! {
            biased;
            () = sender.closed() => {}
            ended = receive => drop(ended.map_err(|status: Status| sender.send(Err(status)))),
        }
    });
    let messages = stream::poll_fn(move |cx| receiver.poll_recv(cx));
    Ok(messages.map(|message: Result<Received, _>| Ok(message?.decode()?.0)).boxed())
}

/// A body whose beginning was received while its call waited.
pub(crate) struct Early<B> {
    received: VecDeque<Bytes>,
    rest: Option<B>,
}

impl<B: RequestBody> Early<B> {
    pub(crate) const fn new(body: B) -> Self {
        Self { received: VecDeque::new(), rest: Some(body) }
    }

    /// Takes what arrives out of the transport's buffers, and charges it.
    pub(crate) async fn receive(&mut self, account: &Account) -> Result<(), Status> {
        while let Some(body) = &mut self.rest {
            let Some(frame) = body.frame().await else { break };
            let data =
                frame.map_err(|error| Status::from_error(error.into()))?.into_data().unwrap_or_default();
            let held = account.take_vital(Pool::Requests, QUEUED_BYTES + data.len()).map_err(no_room)?;
            self.received.push_back(charged(Bytes::copy_from_slice(&data), held));
        }
        self.rest = None;
        Ok(())
    }
}

impl<B: RequestBody> http_body::Body for Early<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        match (self.received.pop_front(), &mut self.rest) {
            (Some(data), _) => Poll::Ready(Some(Ok(Frame::data(data)))),
            (None, Some(rest)) => Pin::new(rest).poll_frame(cx),
            (None, None) => Poll::Ready(None),
        }
    }
}

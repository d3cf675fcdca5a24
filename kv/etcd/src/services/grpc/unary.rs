//! gRPC calls with one request and one answer, and the framing of answers.
//!
//! The gRPC library treats each message as a stream, with its own buffers and several nested futures. That takes longer
//! than a read of the store. So the services that programs call most are framed here.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, header};
use http_body::Frame;
use kv::server::Api;
use kv::server::memory::{Account, Pool};
use prost::Message;
use tonic::Status;
use tonic::body::Body;

pub(crate) use super::requests::PREFIX_BYTES;
use super::requests::{self, Received, RequestBody};
use crate::services::resources::Resources;

/// The future of a call.
pub(in crate::services) type Answering = BoxFuture<'static, Result<Response<Body>, Status>>;

/// A call that has found its method.
pub(in crate::services) struct Call<B> {
    pub(in crate::services) api: Api,
    pub(in crate::services) resources: Arc<Resources>,
    pub(in crate::services) request: Request<B>,
}

impl<B: RequestBody> Call<B> {
    /// Answers with the result of `method`.
    pub(in crate::services) fn unary<In, Out, F>(
        self,
        method: impl FnOnce(Api, In) -> F + Send + 'static,
    ) -> Answering
    where
        In: Message + Default,
        Out: Message + 'static,
        F: Future<Output = Result<Out, Status>> + Send,
    {
        self.unary_checked(|_| Ok(()), method)
    }

    /// Like [`unary`](Self::unary). `check` can refuse the message before it is decoded.
    pub(in crate::services) fn unary_checked<In, Out, F>(
        self,
        check: impl FnOnce(&mut Received) -> Result<(), Status> + Send + 'static,
        method: impl FnOnce(Api, In) -> F + Send + 'static,
    ) -> Answering
    where
        In: Message + Default,
        Out: Message + 'static,
        F: Future<Output = Result<Out, Status>> + Send,
    {
        let Self { api, resources, request } = self;
        Box::pin(async move {
            let mut received = requests::only(&api, request).await?;
            check(&mut received)?;
            let ((message, _held), account) = (received.decode()?, api.account().clone());
            answer(&account, &resources, method(api, message).await?).await
        })
    }
}

/// Encodes an answer, on another thread if it is large.
pub(in crate::services) async fn answer(
    account: &Account,
    resources: &Resources,
    message: impl Message + 'static,
) -> Result<Response<Body>, Status> {
    let bytes = message.encoded_len();
    if bytes <= resources.sizes.inline_bytes_max {
        return encode(&message, bytes);
    }
    let _held = account.charge(Pool::of_encoded(bytes), bytes);
    Box::pin(resources.responses.run(move || encode(&message, bytes))).await?
}

fn encode(message: &impl Message, bytes: usize) -> Result<Response<Body>, Status> {
    Ok(response(Body::new(Answer::Message(with_prefix(message, bytes)?))))
}

/// Encodes a message of this size, after its prefix.
pub(crate) fn with_prefix(message: &impl Message, bytes: usize) -> Result<Bytes, Status> {
    let prefix = prefix(bytes)?;
    let mut framed = Vec::with_capacity(PREFIX_BYTES + bytes);
    framed.extend_from_slice(&prefix);
    message.encode(&mut framed).map_err(|error| Status::internal(error.to_string()))?;
    Ok(framed.into())
}

/// What comes before a message of this size.
pub(crate) fn prefix(bytes: usize) -> Result<[u8; PREFIX_BYTES], Status> {
    let too_large = |_| Status::resource_exhausted("the answer has more than 4 GiB; ask for fewer keys");
    let [a, b, c, d] = u32::try_from(bytes).map_err(too_large)?.to_be_bytes();
    Ok([0, a, b, c, d])
}

/// A gRPC response whose status follows its body.
pub(crate) fn response(body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.headers_mut() = only(header::CONTENT_TYPE, "application/grpc");
    response
}

/// A single header. A new map would allocate space for six.
fn only(name: HeaderName, value: &'static str) -> HeaderMap {
    let mut headers = HeaderMap::with_capacity(1);
    headers.insert(name, HeaderValue::from_static(value));
    headers
}

/// The next part of a successful answer.
enum Answer {
    Message(Bytes),
    Trailers,
    End,
}

impl http_body::Body for Answer {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = match std::mem::replace(&mut *self, Self::End) {
            Self::Message(message) => {
                *self = Self::Trailers;
                Frame::data(message)
            }
            Self::Trailers => Frame::trailers(only(Status::GRPC_STATUS, "0")),
            Self::End => return Poll::Ready(None),
        };
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        matches!(self, Self::End)
    }
}

//! gRPC calls with one request and one answer, for the KV service.
//!
//! The gRPC library treats each message as a stream, with its own buffers and several nested futures. That takes longer
//! than a read of the store. Most calls go to the KV service, so its messages are framed here: one byte that says whether
//! the message is compressed, its length in four bytes, and the message.

use std::io::Read;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
use flate2::read::GzDecoder;
use futures_util::future::BoxFuture;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, header};
use http_body::Frame;
use http_body_util::BodyExt;
use prost::Message;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::StdError;

use crate::messages::error::Error;
use crate::services::resources::Resources;

pub(crate) const PREFIX_BYTES: usize = 5;

/// The size of an answer that takes long to encode.
#[derive(Clone, Copy)]
pub(crate) struct Large(pub(crate) usize);

/// Answers a request of at most `bytes_max` with the result of `method`.
pub(in crate::services) fn call<B, In, Out, F>(
    request: Request<B>,
    resources: Arc<Resources>,
    bytes_max: usize,
    method: impl FnOnce(In) -> F + Send + 'static,
) -> BoxFuture<'static, Result<Response<Body>, Status>>
where
    B: http_body::Body<Data = Bytes, Error: Into<StdError>> + Send + 'static,
    In: Message + Default,
    Out: Message + 'static,
    F: Future<Output = Result<Out, Status>> + Send,
{
    call_checked(request, resources, bytes_max, |_| Ok(()), method)
}

/// Like [`call`]. `check` can refuse the message before it is decoded.
pub(in crate::services) fn call_checked<B, In, Out, F>(
    request: Request<B>,
    resources: Arc<Resources>,
    bytes_max: usize,
    check: impl FnOnce(&[u8]) -> Result<(), Status> + Send + 'static,
    method: impl FnOnce(In) -> F + Send + 'static,
) -> BoxFuture<'static, Result<Response<Body>, Status>>
where
    B: http_body::Body<Data = Bytes, Error: Into<StdError>> + Send + 'static,
    In: Message + Default,
    Out: Message + 'static,
    F: Future<Output = Result<Out, Status>> + Send,
{
    let (is_gzip, body) = (is_gzip(request.headers()), request.into_body());
    Box::pin(async move {
        let is_gzip = is_gzip?;
        let framed = receive(body, PREFIX_BYTES + bytes_max).await?;
        let message = unframe(framed, is_gzip, bytes_max)?;
        check(&message)?;
        let answered = method(In::decode(message).map_err(|error| Status::internal(error.to_string()))?);
        answer(&resources, answered.await?).await
    })
}

/// Receives the only message of a request.
pub(in crate::services) async fn message<B, In>(request: Request<B>, bytes_max: usize) -> Result<In, Status>
where
    B: http_body::Body<Data = Bytes, Error: Into<StdError>>,
    In: Message + Default,
{
    let is_gzip = is_gzip(request.headers())?;
    let framed = receive(request.into_body(), PREFIX_BYTES + bytes_max).await?;
    In::decode(unframe(framed, is_gzip, bytes_max)?).map_err(|error| Status::internal(error.to_string()))
}

/// Whether the client may compress its message. Fails if it does so in another way.
pub(crate) fn is_gzip(headers: &HeaderMap) -> Result<bool, Status> {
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

/// Copies the body, so that a small request does not keep the buffer of its connection in memory.
pub(crate) async fn receive(
    body: impl http_body::Body<Data = Bytes, Error: Into<StdError>>,
    bytes_max: usize,
) -> Result<Bytes, Status> {
    let (mut body, mut all) = (pin!(body), Vec::new());
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| Status::from_error(error.into()))?;
        let Some(data) = frame.data_ref() else { continue };
        if all.len() + data.len() > bytes_max {
            return Err(Error::REQUEST_TOO_LARGE.into());
        }
        all.extend_from_slice(data);
    }
    Ok(all.into())
}

fn unframe(mut framed: Bytes, is_gzip: bool, bytes_max: usize) -> Result<Bytes, Status> {
    let (flag, length) = (framed.try_get_u8(), framed.try_get_u32());
    if length.map(|length| length as usize) != Ok(framed.len()) {
        return Err(Status::internal("the request must be exactly one complete message"));
    }
    match flag {
        Ok(0) => Ok(framed),
        Ok(1) if is_gzip => unzip(&framed, bytes_max),
        _ => Err(Status::internal("the message's compression does not match the header grpc-encoding")),
    }
}

fn unzip(compressed: &[u8], bytes_max: usize) -> Result<Bytes, Status> {
    let mut message = Vec::new();
    match GzDecoder::new(compressed).take(bytes_max as u64 + 1).read_to_end(&mut message) {
        Ok(bytes) if bytes <= bytes_max => Ok(message.into()),
        Ok(_) => Err(Error::REQUEST_TOO_LARGE.into()),
        Err(error) => Err(Status::internal(format!("cannot decompress the message: {error}"))),
    }
}

/// Encodes an answer, on another thread if it is large.
pub(in crate::services) async fn answer(
    resources: &Resources,
    message: impl Message + 'static,
) -> Result<Response<Body>, Status> {
    let bytes = message.encoded_len();
    if bytes <= resources.sizes.inline_bytes_max {
        return encode(&message, bytes);
    }
    let mut response = Box::pin(resources.responses.run(move || encode(&message, bytes))).await??;
    response.extensions_mut().insert(Large(bytes));
    Ok(response)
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

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::read::GzEncoder;
    use futures_util::{FutureExt, stream};
    use http_body_util::StreamBody;
    use tonic::Code;

    use super::*;
    use crate::services::ServiceOptions;

    const BYTES_MAX: usize = 1_000;

    fn resources() -> Arc<Resources> {
        Arc::new(Resources::new(ServiceOptions::default()))
    }

    fn framed(flag: u8, message: &[u8]) -> Vec<u8> {
        [&[flag][..], &(message.len() as u32).to_be_bytes(), message].concat()
    }

    /// An encoded message of this size.
    fn message(bytes: usize) -> Vec<u8> {
        vec![7_u8; bytes - 3].encode_to_vec()
    }

    fn zipped(message: &[u8]) -> Vec<u8> {
        let mut zipped = Vec::new();
        GzEncoder::new(message, Compression::default()).read_to_end(&mut zipped).unwrap();
        framed(1, &zipped)
    }

    /// Sends `body` in small parts to a method that answers with its request.
    fn echo(encoding: &str, body: &[u8]) -> Result<Vec<u8>, Code> {
        let parts = body.chunks(3).map(|part| Ok::<_, Status>(Frame::data(Bytes::copy_from_slice(part))));
        let body = StreamBody::new(stream::iter(parts.collect::<Vec<_>>()));
        let request = Request::builder().header("grpc-encoding", encoding).body(body).unwrap();
        let response = call(request, resources(), BYTES_MAX, |message: Vec<u8>| async { Ok(message) });
        let body = response.now_or_never().unwrap().map_err(|status| status.code())?.into_body();
        let body = body.collect().now_or_never().unwrap().unwrap();
        assert_eq!(body.trailers().unwrap()["grpc-status"], "0");
        Ok(body.to_bytes().into())
    }

    #[test]
    fn a_message_can_arrive_in_parts_and_compressed() {
        for message in [Vec::new(), message(BYTES_MAX)] {
            let plain = framed(0, &message);
            for (encoding, body) in [("identity", &plain), ("gzip", &plain), ("gzip", &zipped(&message))] {
                assert_eq!(echo(encoding, body).as_ref(), Ok(&plain));
            }
        }
    }

    #[test]
    fn a_message_above_the_limit_is_refused_even_if_it_is_compressed() {
        let (message, code) = (message(BYTES_MAX + 1), Status::from(Error::REQUEST_TOO_LARGE).code());
        assert_eq!(echo("identity", &framed(0, &message)), Err(code));
        assert_eq!(echo("gzip", &zipped(&message)), Err(code));
    }

    #[test]
    fn malformed_requests_are_refused() {
        let whole = framed(0, &message(200));
        for length in 0..whole.len() {
            assert_eq!(echo("identity", &whole[..length]), Err(Code::Internal), "{length} bytes");
        }
        for body in [whole.repeat(2), framed(0, &[0xFF]), framed(1, b"not gzip"), framed(2, &[])] {
            assert_eq!(echo("gzip", &body), Err(Code::Internal));
        }
        assert_eq!(echo("identity", &zipped(&[])), Err(Code::Internal));
        assert_eq!(echo("snappy", &whole), Err(Code::Unimplemented));
    }

    #[tokio::test]
    async fn only_large_answers_wait_for_another_thread() {
        let resources = resources();
        assert!(answer(&resources, vec![0_u8; 10]).now_or_never().is_some());
        let mut large = pin!(answer(&resources, vec![0_u8; resources.sizes.inline_bytes_max]));
        assert!(large.as_mut().now_or_never().is_none());
        assert!(large.await.unwrap().extensions().get::<Large>().is_some());
    }
}

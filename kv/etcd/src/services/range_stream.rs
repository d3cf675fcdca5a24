//! `KV.RangeStream`: the answer to a range in several messages. The next one is read when the client has taken the last.

use bytes::Bytes;
use futures_util::future::{self, Either};
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use http::{HeaderMap, HeaderValue, Response};
use http_body::Frame;
use http_body_util::StreamBody;
use kv::command::{Filter, RangeResult};
use kv::server::{Api, RangePages};
use prost::Message;
use tonic::Status;
use tonic::body::Body;

use super::grpc::response_budget::Paced;
use super::grpc::stream::guard;
use super::grpc::unary;
use super::pool;
use crate::messages::error::status;
use crate::messages::{convert, header};
use crate::proto::etcdserverpb as pb;

pub(super) async fn answer(
    api: Api,
    request: pb::RangeRequest,
    page_bytes: usize,
) -> Result<Response<Body>, Status> {
    let consistency = convert::consistency(request.serializable);
    let range = convert::range(request)?;
    // Clients then use `Range`.
    if !range.is_plain() {
        let what = if range.filter == Filter::default() { "custom sort orders" } else { "revision filters" };
        return Err(Status::unimplemented(format!("RangeStream does not support {what}")));
    }
    let is_old = range.revision.is_some();
    let first = api.range_pages(range, consistency, page_bytes).await.map_err(|error| status(&error))?;
    let header = Some(if is_old { header::now(&api) } else { header::at(&api, first.0.revision) });
    let count = header::signed(first.0.count);

    let messages = stream::try_unfold(Some(Either::Left(first)), move |next| async move {
        let (page, rest): (RangeResult, Option<RangePages>) = match next {
            None => return Ok(None),
            Some(Either::Left(first)) => first,
            Some(Either::Right(rest)) => pool::detach(next_page(rest)).await?,
        };
        let mut response = pb::RangeResponse { kvs: convert::pairs(page.kvs), ..Default::default() };
        if rest.is_none() {
            (response.header, response.more, response.count) = (header, page.more, count);
        }
        Ok(Some((frame(response)?, rest.map(Either::Right))))
    });
    let mut response = unary::response(body_of(guard(messages, &api, false)));
    response.extensions_mut().insert(Paced);
    Ok(response)
}

/// A body with these bytes, and then the status.
pub(super) fn body_of(data: impl Stream<Item = Result<Bytes, Status>> + Send + 'static) -> Body {
    let mut trailers = HeaderMap::new();
    trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"));
    let frames = data.map_ok(Frame::data);
    let frames = frames.chain(stream::once(future::ok(Frame::trailers(trailers)))).or_else(|status| {
        let mut trailers = HeaderMap::new();
        future::ready(status.add_header(&mut trailers).map(|()| Frame::trailers(trailers)))
    });
    // Nothing follows the first trailers.
    let frames = frames.scan(false, |has_ended, frame| {
        let is_last = !frame.as_ref().is_ok_and(Frame::is_data);
        future::ready((!std::mem::replace(has_ended, is_last)).then_some(frame))
    });
    Body::new(StreamBody::new(frames))
}

async fn next_page(pages: RangePages) -> Result<(RangeResult, Option<RangePages>), Status> {
    pages.next().await.map_err(|error| status(&error))
}

fn frame(response: pb::RangeResponse) -> Result<Bytes, Status> {
    let message = pb::RangeStreamResponse { range_response: Some(response) };
    unary::with_prefix(&message, message.encoded_len())
}

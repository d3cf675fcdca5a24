//! `KV.RangeStream`: the answer to a range in several messages. The next one is read when the client has taken the last.

use bytes::Bytes;
use futures_util::{StreamExt, future, stream};
use http::Response;
use kv::command::{Filter, RangeResult};
use kv::server::memory::Charge;
use kv::server::{Api, RangePages};
use tonic::Status;
use tonic::body::Body;

use super::grpc::stream::{body_of, frame};
use super::grpc::unary;
use super::pool;
use crate::messages::error::status;
use crate::messages::{convert, header};
use crate::proto::etcdserverpb as pb;

/// `held` is the charge of the request, whose keys the stream keeps.
pub(super) async fn answer(
    api: Api,
    (request, held): (pb::RangeRequest, Charge),
    page_bytes: usize,
) -> Result<Response<Body>, Status> {
    let consistency = convert::consistency(request.serializable);
    let range = convert::range(request)?;
    // As in etcd, a sort target is refused only with a direction. Clients then use `Range`.
    let is_filtered = range.filter != Filter::default();
    if is_filtered || (range.order.direction.is_some() && !range.is_plain()) {
        let what = if is_filtered { "revision filters" } else { "custom sort orders" };
        return Err(Status::unimplemented(format!("RangeStream does not support {what}")));
    }
    let is_old = range.revision.is_some();
    let first = if range.is_plain() {
        api.data().range_pages(range, consistency, page_bytes).await
    } else {
        // Pages follow the order of the keys, so any other order takes a single message.
        api.data().range(range, consistency).await.map(|found| (found, None))
    };
    let first = first.map_err(|error| status(&error))?;
    let header = Some(if is_old { header::now(&api) } else { header::at(&api, first.0.revision) });
    let last = pb::RangeResponse { header, count: header::signed(first.0.count), ..Default::default() };
    let (first, rest) = encode(&api, first, &last)?;
    let others = stream::try_unfold((rest, held), move |(rest, held)| {
        let (api, last) = (api.clone(), last.clone());
        async move {
            let Some(rest) = rest else { return Ok(None) };
            let next = async move {
                let page = match rest.next().await {
                    Err(error)
                        if raft::mutant!("stream-ends-at-compaction")
                            && status(&error).code() == tonic::Code::OutOfRange =>
                    {
                        (RangeResult::default(), None)
                    }
                    page => page.map_err(|error| status(&error))?,
                };
                encode(&api, page, &last)
            };
            pool::detach(next).await.map(|(message, rest)| Some((message, (rest, held))))
        }
    });
    Ok(unary::response(body_of(stream::once(future::ok(first)).chain(others))))
}

/// The last message has the other fields of `last`.
fn encode(
    api: &Api,
    (page, rest): (RangeResult, Option<RangePages>),
    last: &pb::RangeResponse,
) -> Result<(Bytes, Option<RangePages>), Status> {
    let mut response = pb::RangeResponse { kvs: convert::pairs(page.kvs), ..Default::default() };
    if rest.is_none() {
        (response.header, response.more, response.count) = (last.header, page.more, last.count);
    }
    Ok((frame(api, &pb::RangeStreamResponse { range_response: Some(response) })?, rest))
}

//! `KV.Range`. The answer is one message, but a large one is never in memory as a whole.
//!
//! A gRPC message begins with its length, which the index can tell without reading values. Encoded protobuf messages can be
//! concatenated, so each part of the pairs is encoded as a response of its own.

use bytes::Bytes;
use futures_util::{StreamExt, future, stream};
use http::Response;

use kv::command::KeyValue;
use kv::server::memory::Pool;
use kv::server::{Api, RangeParts};
use prost::Message;
use tonic::Status;
use tonic::body::Body;

use super::grpc::stream::{CutShort, body_of};
use super::grpc::unary;
use super::resources::Resources;
use crate::messages::error::status;
use crate::messages::{convert, header};
use crate::proto::etcdserverpb as pb;

/// An extension of a request whose answer is needed as a whole.
#[derive(Clone, Copy)]
pub(crate) struct Whole;

pub(super) async fn answer(
    api: &Api,
    request: pb::RangeRequest,
    whole: Option<Whole>,
    resources: &Resources,
) -> Result<Response<Body>, Status> {
    let consistency = convert::consistency(request.serializable);
    let range = convert::range(request)?;
    let is_old = range.revision.is_some();
    let found = match whole {
        Some(Whole) => api.data().range(range, consistency).await.map(|found| (found, None)),
        None => {
            api.data()
                .range_in_parts(range, consistency, resources.sizes.range_page_bytes, encoded_bytes)
                .await
        }
    };
    let (found, parts) = found.map_err(|error| status(&error))?;
    // Clients read, and then watch from the revision in the header on. After a read of the newest state, it must be
    // exactly the revision that was read. Otherwise they would miss changes.
    let header = if is_old { header::now(api) } else { header::at(api, found.revision) };
    let response = pb::RangeResponse { header: Some(header), ..convert::range_response(found) };
    match parts {
        Some(parts) => in_parts(response, parts),
        None => unary::answer(api.account(), resources, response).await,
    }
}

/// The size of a pair as a field of the response.
fn encoded_bytes(without_value: KeyValue, value_bytes: usize) -> usize {
    let field = |bytes: usize| 1 + prost::length_delimiter_len(bytes) + bytes;
    // An empty value is left out.
    field(convert::pair(without_value).encoded_len() + if value_bytes == 0 { 0 } else { field(value_bytes) })
}

/// Sends the fields in the order of their numbers, as if the response had been encoded at once.
fn in_parts(mut response: pb::RangeResponse, parts: RangeParts) -> Result<Response<Body>, Status> {
    let head = pb::RangeResponse { header: response.header.take(), ..Default::default() }.encode_to_vec();
    let tail = response.encode_to_vec();
    let bytes = head.len() + parts.bytes() + tail.len();
    let head = [&unary::prefix(bytes)?[..], &head].concat();
    let pairs = stream::try_unfold((parts.bytes(), parts), |(left, mut parts)| async move {
        let pairs = parts.next().await.map_err(|error| CutShort::reset_if_retryable(status(&error)))?;
        let part = pairs
            .map(|it| pb::RangeResponse { kvs: convert::pairs(it), ..Default::default() }.encode_to_vec());
        match part {
            Some(part) if part.len() <= left => {
                let rest = (left - part.len(), parts);
                Ok(Some((Bytes::from(part), rest)))
            }
            None if left == 0 => Ok(None),
            _ => Err(Status::internal("the pairs of the range do not have the announced size")),
        }
    });
    let once = |bytes: Vec<u8>| stream::once(future::ok(Bytes::from(bytes)));
    let mut response = unary::response(body_of(once(head).chain(pairs).chain(once(tail))));
    response.extensions_mut().insert(Pool::Large);
    Ok(response)
}

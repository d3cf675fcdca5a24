//! The Watch service: one stream of responses for many watches.
//!
//! The hub of the member finds the events and encodes each of them once. A stream takes the next events of a watch only
//! when its connection can take more. So a slow client costs only a position in the history, and no memory.

mod message;
mod watches;

use std::sync::Arc;

use http::{Request, Response};
use kv::server::Api;
use tonic::body::Body;
use tonic::codec::CompressionEncoding;
use tonic::codegen::StdError;
use tonic::metadata::MetadataMap;
use tonic::{Status, Streaming};
use tonic_prost::ProstDecoder;

use super::resources::Resources;
use crate::services::grpc::response_budget::Paced;
use crate::services::grpc::stream;
use crate::services::grpc::unary;
use message::Responses;
use watches::Watches;

/// A request that is this much over the limit on keys and values ends the whole stream, and not only its own watch.
const REQUEST_OVERHEAD_BYTES: usize = 512 << 10;

/// Answers the service's only method.
pub(super) fn call<B>(
    api: &Api,
    resources: Arc<Resources>,
    request: Request<B>,
) -> Result<Response<Body>, Status>
where
    B: http_body::Body + Send + 'static,
    B::Error: Into<StdError>,
{
    let (parts, body) = request.into_parts();
    let compression = unary::is_gzip(&parts.headers)?.then_some(CompressionEncoding::Gzip);
    let needs_leader = stream::needs_leader(&MetadataMap::from_headers(parts.headers));
    let bytes_max = api.request_bytes_max() + REQUEST_OVERHEAD_BYTES;
    let requests = Streaming::new_request(ProstDecoder::default(), body, compression, Some(bytes_max));
    let responses = stream::guard(Watches::new(api.clone(), requests, resources), api, needs_leader);
    let mut response = unary::response(Body::new(Responses::new(responses)));
    response.extensions_mut().insert(Paced);
    Ok(response)
}

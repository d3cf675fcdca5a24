//! The Watch service: one stream of responses for many watches.
//!
//! The hub of the member finds the events and encodes each of them once. A stream takes the next events of a watch only
//! when its connection can take more. So a slow client costs only a position in the history, and no memory.

mod message;
mod watches;

use http::Response;
use tonic::Status;
use tonic::body::Body;

use super::grpc::requests::{self, RequestBody};
use super::grpc::responses::Shares;
use super::grpc::stream;
use super::grpc::unary::{self, Call};
use message::Responses;
use watches::Watches;

/// Answers the service's only method.
pub(super) fn call(
    Call { api, resources, request }: Call<impl RequestBody>,
) -> Result<Response<Body>, Status> {
    let needs_leader = stream::needs_leader(request.headers());
    let watches = Watches::new(api.clone(), requests::each(&api, request)?, resources);
    let body = Responses::new(stream::guard(watches, &api, needs_leader), api.account().clone());
    let mut response = unary::response(Body::new(body));
    response.extensions_mut().insert(Shares);
    Ok(response)
}

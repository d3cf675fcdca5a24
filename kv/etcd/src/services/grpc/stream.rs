//! Streams of responses that end when this member can no longer serve them.

use std::task::Poll;

use futures_util::stream::{self, BoxStream};
use futures_util::{Future, Stream, StreamExt};
use kv::server::Api;
use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::messages::error::Error;

/// Whether the client wants an error if this member knows no leader, instead of waiting for one.
pub(crate) fn needs_leader(metadata: &MetadataMap) -> bool {
    metadata.get("hasleader").is_some_and(|value| value == "true")
}

/// Ends `responses` with an error when the server stops, and with `needs_leader` also when this member is cut off from
/// its leader.
pub(crate) fn guard<T: 'static>(
    responses: impl Stream<Item = Result<T, Status>> + Send + 'static,
    api: &Api,
    needs_leader: bool,
) -> BoxStream<'static, Result<T, Status>> {
    let api = api.clone();
    let mut cause = Box::pin(async move {
        tokio::select! {
            biased;
            () = api.stopping() => Error::STOPPED,
            () = api.without_leader(), if needs_leader => Error::NO_LEADER,
        }
    });
    let mut responses = Box::pin(responses);
    let mut has_ended = false;
    let guarded = stream::poll_fn(move |cx| {
        if has_ended {
            return Poll::Ready(None);
        }
        if let Poll::Ready(error) = cause.as_mut().poll(cx) {
            has_ended = true;
            return Poll::Ready(Some(Err(error.into())));
        }
        responses.as_mut().poll_next(cx)
    });
    guarded.boxed()
}

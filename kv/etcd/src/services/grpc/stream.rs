//! Streams of responses: their framing, and their end when this member can no longer serve them.

use std::error::Error as _;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{Future, Stream, StreamExt, TryStreamExt, future};
use http::{HeaderMap, HeaderValue};
use http_body::Frame;
use http_body_util::StreamBody;
use kv::internal::until_stranded;
use kv::server::Api;
use kv::server::memory::Pool;
use prost::Message;
use tonic::body::Body;
use tonic::{Code, Status};

use super::{responses, unary};
use crate::messages::error::Error;

/// Whether the client wants an error if this member knows no leader, instead of waiting for one.
pub(crate) fn needs_leader(headers: &HeaderMap) -> bool {
    headers.get("hasleader").is_some_and(|value| value == "true")
}

/// The error for a client that [needs a leader](needs_leader), when this member has none.
///
/// etcd's clients give up a watch after "no leader". A member that starts, lags or was removed cannot know whether the others have a
/// leader, so it sends its clients there.
pub(crate) fn leaderless_error(api: &Api) -> Error {
    let takes_part = kv::internal::does_node_run(api) && !kv::internal::is_stranded(api);
    if takes_part || raft::mutant!("stopped-node-says-no-leader") {
        Error::NO_LEADER
    } else {
        Error::LEADER_CHANGED
    }
}

/// Ends `responses` with an error when the server stops or is stranded, and with `needs_leader` also when this member is cut off
/// from its leader.
///
/// Renewals of leases end too, although a stranded member could pass them on. A client may be waiting for a lock under such a lease.
/// It would never learn that it has got the lock, and as long as its lease lives, nobody else would get it.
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
            () = api.monitor().without_leader(), if needs_leader => leaderless_error(&api),
            // etcd's clients give up a watch after "no leader". After this error, they continue it on another member.
            () = until_stranded(&api), if !raft::mutant!("stranded-streams-stay") => Error::LEADER_CHANGED,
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

/// Encodes a message that may wait until its stream is polled again, and charges it meanwhile.
pub(crate) fn frame(api: &Api, message: &impl Message) -> Result<Bytes, Status> {
    let bytes = message.encoded_len();
    let charge = api.account().charge(Pool::of_encoded(bytes), bytes);
    Ok(responses::charged(unary::with_prefix(message, bytes)?, charge))
}

/// A read has failed after a part of its message was sent.
///
/// gRPC clients report a truncated message as `Internal`, whatever the trailers say, and do not retry. So the server resets the stream
/// with `REFUSED_STREAM`, which they report as `Unavailable`. Use this only for calls without side effects: that code means "not
/// processed" (RFC 9113, section 8.7), and clients may send the request again by themselves.
#[derive(Debug, thiserror::Error)]
#[error("a read has failed in the middle of its answer")]
pub(crate) struct CutShort;

impl CutShort {
    /// Asks for a reset if a retry helps. `OutOfRange` means that the revision is compacted: the retry reads a newer one, or gets that
    /// error properly. Other errors go into the trailers.
    pub(crate) fn reset_if_retryable(mut status: Status) -> Status {
        if matches!(status.code(), Code::Unavailable | Code::OutOfRange) && !raft::mutant!("cut-not-reset") {
            status.set_source(Arc::new(Self));
        }
        status
    }

    pub(crate) fn needs_reset(status: &Status) -> bool {
        status.source().is_some_and(|source| source.is::<Self>())
    }
}

/// The trailers that end a body with this status. A status that is [`CutShort`] fails the body instead.
pub(crate) fn last_frame(status: Status) -> Result<Frame<Bytes>, Status> {
    if CutShort::needs_reset(&status) {
        return Err(status);
    }
    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))
}

/// A body with these bytes, and then the status.
pub(crate) fn body_of(data: impl Stream<Item = Result<Bytes, Status>> + Send + 'static) -> Body {
    let mut trailers = HeaderMap::new();
    trailers.insert(Status::GRPC_STATUS, HeaderValue::from_static("0"));
    let frames = data.map_ok(Frame::data);
    let frames = frames.chain(stream::once(future::ok(Frame::trailers(trailers))));
    let frames = frames.or_else(|status| future::ready(last_frame(status)));
    // Nothing follows the first trailers.
    let frames = frames.scan(false, |has_ended, frame| {
        let is_last = !frame.as_ref().is_ok_and(Frame::is_data);
        future::ready((!std::mem::replace(has_ended, is_last)).then_some(frame))
    });
    Body::new(StreamBody::new(frames))
}

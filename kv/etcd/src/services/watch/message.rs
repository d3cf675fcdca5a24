//! Responses whose events are already encoded.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Bytes, BytesMut};
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use http::HeaderMap;
use http_body::{Frame, SizeHint};
use kv::server::memory::Account;
use kv::watch::{SharedEvents, WatchEvent};
use prost::Message;
use tonic::Status;

use crate::messages::convert;
use crate::proto::etcdserverpb as pb;
use crate::proto::mvccpb::{self, event::EventType};
use crate::services::grpc::{responses, unary};

/// The largest frame that all HTTP/2 clients accept.
const FRAME_BYTES_MAX: usize = 16 << 10;

/// The number of the field `events` in a response.
const EVENTS: u32 = 11;

/// A response to send.
#[derive(Debug, Default)]
pub(crate) struct Outgoing {
    pub(super) response: pb::WatchResponse,
    /// Events in addition to those in `response`. All watches that report them share their encoding.
    pub(super) shared: Vec<Arc<SharedEvents>>,
}

impl From<pb::WatchResponse> for Outgoing {
    fn from(response: pb::WatchResponse) -> Self {
        Self { response, shared: Vec::new() }
    }
}

pub(super) fn event(event: &WatchEvent) -> mvccpb::Event {
    let kind = if event.is_deletion() { EventType::Delete } else { EventType::Put };
    mvccpb::Event {
        r#type: kind.into(),
        kv: Some(convert::pair(event.kv.clone())),
        prev_kv: event.prev_kv.clone().map(convert::pair),
    }
}

/// Encodes events as elements of a repeated field. Appended to an encoded message, they become the content of that
/// field.
fn encode(events: &[WatchEvent]) -> Bytes {
    let events: Vec<mvccpb::Event> = events.iter().map(event).collect();
    // A buffer that grows would copy large values several times.
    let mut encoded =
        BytesMut::with_capacity(prost::encoding::message::encoded_len_repeated(EVENTS, &events));
    prost::encoding::message::encode_repeated(EVENTS, &events, &mut encoded);
    encoded.freeze()
}

/// The body of a stream of responses. A response can have a MiB of shared events, so it is never put together as a whole.
pub(super) struct Responses {
    /// `None` after the last one.
    responses: Option<BoxStream<'static, Result<Outgoing, Status>>>,
    /// What is to be sent next, and its size.
    pieces: VecDeque<Bytes>,
    bytes: usize,
    /// How the stream has ended, until that is sent.
    status: Option<Status>,
    account: Account,
}

impl Responses {
    pub(super) fn new(responses: BoxStream<'static, Result<Outgoing, Status>>, account: Account) -> Self {
        Self { responses: Some(responses), pieces: VecDeque::new(), bytes: 0, status: None, account }
    }

    fn add(&mut self, Outgoing { response, shared }: Outgoing) -> Result<(), Status> {
        let (own_bytes, shared_bytes) = (response.encoded_len(), encoded_bytes(&shared));
        let mut head = Vec::with_capacity(unary::PREFIX_BYTES + own_bytes);
        head.extend_from_slice(&unary::prefix(own_bytes + shared_bytes)?);
        response.encode_raw(&mut head);
        self.bytes += head.len() + shared_bytes;
        // The events of a fragment are in the head.
        self.pieces.push_back(responses::share(&self.account, &head.into()));
        let pieces = shared.iter().map(|events| responses::share(&self.account, events.encoded(encode)));
        self.pieces.extend(pieces);
        Ok(())
    }

    /// Takes the next pieces that fit into a frame. A larger piece is a frame by itself.
    fn next_frame(&mut self) -> Option<Bytes> {
        let first = self.pieces.pop_front()?;
        let frame = if self
            .pieces
            .front()
            .is_none_or(|next| first.len() + next.len() > raft::drawn!(FRAME_BYTES_MAX, 40))
        {
            first
        } else {
            let mut frame = Vec::with_capacity(self.bytes.min(FRAME_BYTES_MAX));
            frame.extend_from_slice(&first);
            while let Some(piece) =
                self.pieces.pop_front_if(|next| frame.len() + next.len() <= raft::drawn!(FRAME_BYTES_MAX, 40))
            {
                frame.extend_from_slice(&piece);
            }
            frame.into()
        };
        self.bytes -= frame.len();
        Some(frame)
    }
}

impl http_body::Body for Responses {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        while self.bytes < raft::drawn!(FRAME_BYTES_MAX, 40)
            && let Some(responses) = &mut self.responses
            && let Poll::Ready(next) = responses.poll_next_unpin(cx)
        {
            if let Err(status) = next.unwrap_or_else(|| Err(Status::ok(""))).and_then(|next| self.add(next)) {
                (self.responses, self.status) = (None, Some(status));
            }
        }
        if let Some(frame) = self.next_frame() {
            return Poll::Ready(Some(Ok(Frame::data(frame))));
        }
        if self.responses.is_some() {
            return Poll::Pending;
        }
        Poll::Ready(self.status.take().map(|status| {
            let mut trailers = HeaderMap::new();
            status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))
        }))
    }

    fn size_hint(&self) -> SizeHint {
        let mut hint = SizeHint::new();
        // A large piece has its own charge. It counts as a byte, to show that a message has begun.
        let bytes =
            self.pieces.iter().map(|piece| if responses::is_shared(piece) { 1 } else { piece.len() as u64 });
        hint.set_lower(bytes.sum());
        hint
    }
}

/// The size of a response on the network, without that of the events in it.
pub(super) fn encoded_bytes(events: &[Arc<SharedEvents>]) -> usize {
    events.iter().map(|events| events.encoded(encode).len()).sum()
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, stream};
    use http_body::Body;
    use http_body_util::BodyExt;

    use super::*;

    #[test]
    fn small_responses_share_a_frame_and_an_error_comes_after_them() {
        let response = |watch_id| pb::WatchResponse { watch_id, ..Default::default() };
        let responses = [Ok(response(1).into()), Ok(response(2).into()), Err(Status::unavailable("gone"))];
        let mut body =
            Responses::new(stream::iter(responses).chain(stream::pending()).boxed(), Account::default());
        let mut next = || body.frame().now_or_never().unwrap().map(Result::unwrap);
        let framed = |id| [&[0, 0, 0, 0, 2][..], &response(id).encode_to_vec()].concat();
        assert_eq!(next().unwrap().into_data().unwrap(), [framed(1), framed(2)].concat());
        let status = Status::from_header_map(next().unwrap().trailers_ref().unwrap()).unwrap();
        assert_eq!((status.code(), status.message()), (tonic::Code::Unavailable, "gone"));
        assert!(next().is_none());
        assert_eq!(body.size_hint().lower(), 0);
    }
}

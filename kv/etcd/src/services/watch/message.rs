//! Responses whose events are already encoded.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt, future};
use http_body::{Frame, SizeHint};
use kv::internal::RevisionParts;
use kv::server::memory::{Account, Pool};
use kv::watch::{SharedEvents, WatchEvent};
use prost::Message;
use tonic::Status;

use crate::messages::convert;
use crate::proto::etcdserverpb as pb;
use crate::proto::mvccpb::{self, event::EventType};
use crate::services::grpc::stream::{CutShort, last_frame};
use crate::services::grpc::{responses, unary};

/// The largest frame that all HTTP/2 clients accept.
const FRAME_BYTES_MAX: usize = 16 << 10;

/// The number of the field `events` in a response.
const EVENTS: u32 = 11;

/// Responses in gRPC's framing, in pieces that are read when they are asked for.
type Parts = BoxStream<'static, Result<Bytes, Status>>;

/// A response to send.
pub(crate) enum Outgoing {
    Whole {
        response: pb::WatchResponse,
        /// Events in addition to those in `response`. All watches that report them share their encoding.
        shared: Vec<Arc<SharedEvents>>,
    },
    InParts(Parts),
}

impl From<pb::WatchResponse> for Outgoing {
    fn from(response: pb::WatchResponse) -> Self {
        Self::Whole { response, shared: Vec::new() }
    }
}

impl Outgoing {
    /// One response with all events of a large revision. Fails if they are too large for a message.
    pub(super) fn message(
        account: &Account,
        response: &pb::WatchResponse,
        parts: RevisionParts,
    ) -> Result<Self, Status> {
        let head = head(response, parts.bytes_left())?;
        let parts = read_parts(account, parts, |part, _| Ok(part)).map_err(CutShort::reset_if_retryable);
        Ok(Self::InParts(stream::once(future::ok(head.into())).chain(parts).boxed()))
    }

    /// One fragment for each part of a large revision.
    pub(super) fn fragments(account: &Account, response: pb::WatchResponse, parts: RevisionParts) -> Self {
        Self::InParts(read_parts(account, parts, move |part, is_last| {
            let mut fragment =
                head(&pb::WatchResponse { fragment: !is_last, ..response.clone() }, part.len())?;
            fragment.extend_from_slice(&part);
            Ok(fragment.into())
        }))
    }
}

/// `frame` gets each part, and whether it is the last.
fn read_parts(
    account: &Account,
    parts: RevisionParts,
    frame: impl Fn(Bytes, bool) -> Result<Bytes, Status> + Send + 'static,
) -> Parts {
    let state = (parts, account.clone(), frame);
    let framed = stream::try_unfold(state, |(mut parts, account, frame)| async move {
        // The stream has found room for this part. Other streams must not find the same.
        // If the client's window ends meanwhile, the stream is not polled and keeps the room. So it counts as unsent, and a client
        // that keeps it from others is disconnected.
        let _room = account.charge_unsent(Pool::Events, RevisionParts::ROOM_BYTES);
        let revision = parts.revision();
        // Clients watch again after this code. They then get the whole revision, or learn that it is compacted.
        let part = parts.next().await.map_err(|error| {
            Status::unavailable(format!("the events of revision {revision} are incomplete: {error}"))
        })?;
        let Some(part) = part else { return Ok(None) };
        let framed = frame(part, parts.events_left() == 0)?;
        Ok(Some((framed, (parts, account, frame))))
    });
    framed.boxed()
}

/// The beginning of a message, which encoded events of this size complete.
fn head(response: &pb::WatchResponse, events_bytes: usize) -> Result<Vec<u8>, Status> {
    let own_bytes = response.encoded_len();
    let mut head = Vec::with_capacity(unary::PREFIX_BYTES + own_bytes);
    head.extend_from_slice(&unary::prefix(own_bytes + events_bytes)?);
    response.encode_raw(&mut head);
    Ok(head)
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
pub(super) fn encode(events: &[WatchEvent]) -> Bytes {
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
    /// The rest of a large revision. It comes before all other responses.
    parts: Option<Parts>,
    /// Whether one of those parts is being read.
    is_reading: bool,
    /// What is to be sent next, and its size.
    pieces: VecDeque<Bytes>,
    bytes: usize,
    /// How the stream has ended, until that is sent.
    status: Option<Status>,
    account: Account,
}

impl Responses {
    pub(super) fn new(responses: BoxStream<'static, Result<Outgoing, Status>>, account: Account) -> Self {
        Self {
            responses: Some(responses),
            parts: None,
            is_reading: false,
            pieces: VecDeque::new(),
            bytes: 0,
            status: None,
            account,
        }
    }

    fn push(&mut self, piece: &Bytes) {
        self.bytes += piece.len();
        self.pieces.push_back(responses::share(&self.account, piece));
    }

    /// Takes the next part or response. The error is how the stream ends.
    fn poll_more(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Status>> {
        if let Some(parts) = &mut self.parts {
            let part = parts.poll_next_unpin(cx);
            self.is_reading = part.is_pending();
            match ready!(part) {
                Some(part) => self.push(&part?),
                None => self.parts = None,
            }
            return Poll::Ready(Ok(()));
        }
        let Some(responses) = &mut self.responses else { return Poll::Pending };
        match ready!(responses.poll_next_unpin(cx)).unwrap_or_else(|| Err(Status::ok("")))? {
            Outgoing::Whole { response, shared } => {
                // The events of a fragment are in the head.
                self.push(&head(&response, encoded_bytes(&shared))?.into());
                shared.iter().for_each(|events| self.push(events.encoded(encode)));
            }
            Outgoing::InParts(parts) => self.parts = Some(parts),
        }
        Poll::Ready(Ok(()))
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
            && let Poll::Ready(taken) = self.poll_more(cx)
        {
            if let Err(status) = taken {
                self.responses = None;
                self.parts = None;
                self.status = Some(status);
            }
        }
        if let Some(frame) = self.next_frame() {
            return Poll::Ready(Some(Ok(Frame::data(frame))));
        }
        if self.responses.is_some() {
            return Poll::Pending;
        }
        Poll::Ready(self.status.take().map(last_frame))
    }

    fn size_hint(&self) -> SizeHint {
        let mut hint = SizeHint::new();
        // A large piece has its own charge. It counts as a byte, to show that a message has begun.
        let bytes =
            self.pieces.iter().map(|piece| if responses::is_shared(piece) { 1 } else { piece.len() as u64 });
        // So does a part that is being read. The stream must not wait for the room that it holds itself.
        hint.set_lower(bytes.sum::<u64>() + u64::from(self.is_reading));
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

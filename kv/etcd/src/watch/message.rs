//! Responses whose events are already encoded.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use kv::watch::{SharedEvents, WatchEvent};
use prost::Message;
use tonic::Status;
use tonic::codec::{BufferSettings, EncodeBuf, Encoder};
use tonic_prost::ProstDecoder;

use crate::convert;
use crate::proto::etcdserverpb as pb;
use crate::proto::mvccpb::{self, event::EventType};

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
    let mut encoded = BytesMut::new();
    for one in events {
        prost::encoding::message::encode(EVENTS, &event(one), &mut encoded);
    }
    encoded.freeze()
}

/// How the service reads requests and writes responses.
#[derive(Clone, Copy)]
pub(super) struct Codec;

impl tonic::codec::Codec for Codec {
    type Encode = Outgoing;
    type Decode = pb::WatchRequest;
    type Encoder = Self;
    type Decoder = ProstDecoder<pb::WatchRequest>;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::default()
    }
}

impl Encoder for Codec {
    type Item = Outgoing;
    type Error = Status;

    fn encode(&mut self, item: Outgoing, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        let Outgoing { response, shared } = item;
        let bytes =
            response.encoded_len() + shared.iter().map(|events| events.encoded(encode).len()).sum::<usize>();
        buffer.reserve(bytes);
        response.encode_raw(buffer);
        shared.iter().for_each(|events| buffer.put_slice(events.encoded(encode)));
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        // Many streams are idle, so their buffers are small.
        BufferSettings::new(1024, 32 * 1024)
    }
}

/// The size of a response on the network, without that of the events in it.
pub(super) fn encoded_bytes(events: &[Arc<SharedEvents>]) -> usize {
    events.iter().map(|events| events.encoded(encode).len()).sum()
}

//! One code path for all generated unary methods.
//!
//! tonic's clients and servers are generic over the messages, so they would be compiled again for each method. Here tonic sees
//! only two types: it sends a trait object, and receives bytes. Neither copies the message.

use prost::Message;
use prost::bytes::{Buf, Bytes};
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::BoxFuture;
use tonic::server::UnaryService;
use tonic::{Request, Response, Status};

use crate::codec::buffer_settings;

/// A message of any type that is about to be sent.
pub(crate) trait Outgoing: Send + Sync {
    fn write_to(&self, buffer: &mut EncodeBuf<'_>);
}

impl<M: Message> Outgoing for M {
    fn write_to(&self, buffer: &mut EncodeBuf<'_>) {
        self.encode(buffer).expect("the buffer grows");
    }
}

pub(crate) fn erase(message: impl Message + 'static) -> Box<dyn Outgoing> {
    Box::new(message)
}

fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(|error| Status::internal(error.to_string()))
}

pub(crate) fn decode_response<M: Message + Default>(
    response: Response<Bytes>,
) -> Result<Response<M>, Status> {
    let (metadata, bytes, extensions) = response.into_parts();
    Ok(Response::from_parts(metadata, decode(bytes)?, extensions))
}

type ResponseFuture = BoxFuture<Response<Box<dyn Outgoing>>, Status>;

/// A server's method, without the types of its messages.
pub(crate) struct Method(Box<dyn FnMut(Request<Bytes>) -> ResponseFuture + Send>);

impl Method {
    pub(crate) fn new<In, Out, S>(mut typed: S) -> Self
    where
        In: Message + Default,
        Out: Message + 'static,
        S: UnaryService<In, Response = Out, Future = BoxFuture<Response<Out>, Status>> + Send + 'static,
    {
        Self(Box::new(move |request| {
            let (metadata, extensions, bytes) = request.into_parts();
            let call =
                decode(bytes).map(|message| typed.call(Request::from_parts(metadata, extensions, message)));
            Box::pin(async move { Ok(call?.await?.map(erase)) })
        }))
    }
}

impl UnaryService<Bytes> for Method {
    type Response = Box<dyn Outgoing>;
    type Future = ResponseFuture;

    fn call(&mut self, request: Request<Bytes>) -> ResponseFuture {
        (self.0)(request)
    }
}

pub(crate) struct UnaryCodec;

impl Codec for UnaryCodec {
    type Encode = Box<dyn Outgoing>;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for UnaryCodec {
    type Item = Box<dyn Outgoing>;
    type Error = Status;

    fn encode(&mut self, message: Self::Item, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.write_to(buffer);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffer_settings()
    }
}

impl Decoder for UnaryCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffer_settings()
    }
}

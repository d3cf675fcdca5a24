//! The responses of a stream, each as a line `{"result": …}`. An error is the last line.
//!
//! A response can be larger than the memory. So a large one is translated as it arrives, and its line comes in pieces.

use bytes::{Buf, Bytes, BytesMut};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, future};
use http::{Response, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use kv::server::memory::{Account, Pool};
use prost_reflect::MessageDescriptor;
use serde_json::json;
use tonic::Status;
use tonic::body::Body;

use super::to_json::{Object, untranslatable, whole_fields};
use super::{LARGE_BYTES, answer, check, http_status, message_bytes, translate};
use crate::services::grpc::deadline::Deadline;
use crate::services::grpc::unary::PREFIX_BYTES;

/// A larger response is translated as its fields arrive. Those that waited here would count against no pool.
const WHOLE_BYTES_MAX: usize = 256 << 10;

/// A line, or a part of one.
pub(crate) struct Piece {
    pub(super) json: Vec<u8>,
    pub(super) ends_line: bool,
}

/// The lines of a stream. Nothing follows an error, which can come in the middle of a line.
pub(crate) struct Lines {
    /// The pool that they count against.
    pub(super) pool: Pool,
    pub(super) pieces: BoxStream<'static, Result<Piece, Status>>,
}

impl Lines {
    pub(super) fn of(
        kind: MessageDescriptor,
        response: Response<Body>,
        deadline: Deadline,
        account: Account,
    ) -> Self {
        let pool = response.extensions().get().copied().unwrap_or(Pool::Events);
        let body = response.into_body();
        let reader = Reader { kind, body, deadline, account, pool, received: BytesMut::new(), open: None };
        let pieces = stream::try_unfold(reader, |mut reader| async move {
            Ok(reader.next().await?.map(|piece| (piece, reader)))
        });
        Self { pool, pieces: pieces.boxed() }
    }

    /// A call that has failed before its first response.
    pub(super) fn refused(status: Status) -> Self {
        Self { pool: Pool::Tiny, pieces: stream::once(future::err(status)).boxed() }
    }

    pub(super) fn into_response(self) -> Response<Body> {
        let mut is_in_line = false;
        let frames = self.pieces.map(move |piece| {
            let json = match piece {
                Ok(Piece { json, ends_line }) => {
                    is_in_line = !ends_line;
                    json
                }
                // The line that is broken off is not valid JSON, so no client takes it for a whole response.
                Err(status) if is_in_line => [b"\n".to_vec(), last_line(&status)].concat(),
                Err(status) => last_line(&status),
            };
            Ok::<_, Status>(Frame::data(Bytes::from(json)))
        });
        let mut response = answer(StatusCode::OK, Body::new(StreamBody::new(frames)));
        response.extensions_mut().insert(self.pool);
        response
    }
}

struct Reader {
    kind: MessageDescriptor,
    body: Body,
    deadline: Deadline,
    account: Account,
    pool: Pool,
    received: BytesMut,
    /// The response that has begun, and the number of its bytes that are not translated yet.
    open: Option<(Object, usize)>,
}

impl Reader {
    async fn next(&mut self) -> Result<Option<Piece>, Status> {
        loop {
            if let Some(piece) = self.translate_received().await? {
                return Ok(Some(piece));
            }
            let frame = tokio::select! {
                biased;
                status = &mut self.deadline => return Err(status),
                frame = self.body.frame() => frame,
            };
            let Some(frame) = frame else { return Ok(None) };
            match frame?.into_data() {
                Ok(data) => self.received.extend_from_slice(&data),
                Err(frame) => return check(&frame.into_trailers().unwrap_or_default()).map(|()| None),
            }
        }
    }

    /// Translates the rest of a response if that has arrived, or else the fields of a large one that have.
    async fn translate_received(&mut self) -> Result<Option<Piece>, Status> {
        if self.open.is_none()
            && let Some(bytes) = message_bytes(&self.received)
        {
            self.received.advance(PREFIX_BYTES);
            self.open = Some((Object::default(), bytes));
        }
        let Some((mut object, left)) = self.open else { return Ok(None) };
        let bytes = if self.received.len() >= left {
            left
        } else if object.has_begun() || left > WHOLE_BYTES_MAX {
            whole_fields(&self.received)
        } else {
            0
        };
        let ends_line = bytes == left;
        if bytes == 0 && !ends_line {
            return Ok(None);
        }
        let fields = self.received.split_to(bytes).freeze();
        let _held = self.account.charge(self.pool, bytes);
        // The rest would keep the whole buffer.
        if bytes > LARGE_BYTES {
            self.received = BytesMut::from(&self.received[..]);
        }
        let kind = self.kind.clone();
        let write = move || {
            let mut json = if object.has_begun() { Vec::new() } else { b"{\"result\":".to_vec() };
            object.write_fields(&kind, &fields, &mut json).map_err(untranslatable)?;
            if ends_line {
                object.end(&mut json).map_err(untranslatable)?;
                json.extend_from_slice(b"}\n");
            }
            Ok((object, json))
        };
        let (object, json) = translate(bytes, write).await?;
        self.open = (!ends_line).then_some((object, left - bytes));
        Ok(Some(Piece { json, ends_line }))
    }
}

pub(super) fn last_line(status: &Status) -> Vec<u8> {
    let http = http_status(status.code());
    let error = json!({ "error": {
        "code": status.code() as i32,
        "grpc_code": status.code() as i32,
        "http_code": http.as_u16(),
        "message": status.message(),
        "http_status": http.canonical_reason(),
    } });
    format!("{error}\n").into_bytes()
}

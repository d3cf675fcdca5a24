//! The bytes of a call. Each direction has headers, any number of data frames, and trailers. A frame is its kind, its length
//! and its content.

use std::io;

use bytes::{BufMut, Bytes};
use futures_util::future::poll_immediate;
use http::{HeaderMap, HeaderName, HeaderValue};
use http_body::Frame;
use http_body_util::BodyExt;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tonic::body::Body;

/// Headers or trailers. The server passes connections that begin with a capital letter to its front end.
const HEADERS: u8 = b'H';
const DATA: u8 = b'D';
/// A single byte after the end of a request, which the server ignores.
pub(super) const PING: u8 = b'P';

/// Frames that are ready are written together, up to this size.
const BATCH_BYTES: usize = 1 << 10;

/// The headers that stand for the request's path, and for the name in the client's certificate.
pub(super) const PATH: &str = "path";
pub(super) const CERTIFICATE: &str = "certificate";

fn put(batch: &mut Vec<u8>, kind: u8, content: &[u8]) {
    batch.put_u8(kind);
    batch.put_u32(content.len() as u32);
    batch.put_slice(content);
}

fn put_headers(batch: &mut Vec<u8>, headers: &HeaderMap) {
    let lines =
        headers.iter().flat_map(|(name, value)| [name.as_str().as_bytes(), b"\n", value.as_bytes(), b"\n"]);
    put(batch, HEADERS, &lines.collect::<Vec<&[u8]>>().concat());
}

/// Sends a request or a response. The body is polled only while the connection takes more.
pub(super) async fn send(
    to: &mut (impl AsyncWrite + Unpin),
    headers: &HeaderMap,
    mut body: Body,
) -> io::Result<()> {
    let mut batch = Vec::new();
    put_headers(&mut batch, headers);
    let trailers = loop {
        let ready = if batch.len() < BATCH_BYTES { poll_immediate(body.frame()).await } else { None };
        let frame = match ready {
            Some(frame) => frame,
            None => {
                to.write_all(&std::mem::take(&mut batch)).await?;
                body.frame().await
            }
        };
        match frame.transpose().map_err(io::Error::other)?.map(Frame::into_data) {
            Some(Ok(data)) => put(&mut batch, DATA, &data),
            Some(Err(frame)) => break frame.into_trailers().unwrap_or_default(),
            None => break HeaderMap::new(),
        }
    };
    put_headers(&mut batch, &trailers);
    to.write_all(&batch).await
}

/// Reads the next frame. Headers are returned as trailers.
pub(super) async fn receive(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Frame<Bytes>> {
    let kind = from.read_u8().await?;
    let mut content = vec![0; from.read_u32().await? as usize];
    from.read_exact(&mut content).await?;
    if kind == DATA {
        return Ok(Frame::data(content.into()));
    }
    let (mut headers, mut lines) = (HeaderMap::new(), content.split(|byte| *byte == b'\n'));
    while let (Some(name), Some(value)) = (lines.next(), lines.next()) {
        let name = HeaderName::from_bytes(name).map_err(io::Error::other)?;
        headers.append(name, HeaderValue::from_bytes(value).map_err(io::Error::other)?);
    }
    Ok(Frame::trailers(headers))
}

/// Reads the first frame.
pub(super) async fn receive_headers(from: &mut (impl AsyncRead + Unpin)) -> io::Result<HeaderMap> {
    receive(from).await?.into_trailers().map_err(|_| io::Error::other("a call begins with data"))
}

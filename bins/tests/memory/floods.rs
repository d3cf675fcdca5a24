//! Clients that send requests and read no answers.

use std::any::Any;
use std::io::Write;
use std::time::Duration;

use bytes::Bytes;
use flate2::write::GzEncoder;
use kv::wire::{ClientHello, FRAME_BYTES_MAX, FrameStream, RequestBody, ServerHello};
use raft::clock::{self, RealClock};
use raft::net::{Net, RealNet};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::common::sleep_ms;

/// A node that takes nothing for this long has stopped reading.
const STALL: Duration = Duration::from_millis(200);

/// A connection that stays open until this is dropped.
pub(super) type Flood = Box<dyn Any>;

#[derive(Clone)]
pub(super) struct Call {
    head: http::Request<()>,
    body: Bytes,
}

impl Call {
    pub(super) fn get(path: &str) -> Self {
        Self {
            head: http::Request::get(format!("http://localhost{path}")).body(()).unwrap(),
            body: Bytes::new(),
        }
    }

    pub(super) fn json(path: &str, body: Bytes) -> Self {
        Self { head: http::Request::post(format!("http://localhost{path}")).body(()).unwrap(), body }
    }

    /// The same call with its body so many times.
    pub(super) fn repeated(self, times: usize) -> Self {
        Self { body: self.body.repeat(times).into(), ..self }
    }

    /// The same call with only the beginning of its body.
    pub(super) fn truncated(self, bytes: usize) -> Self {
        Self { body: self.body.slice(..bytes), ..self }
    }

    pub(super) fn grpc(path: &str, message: &[u8], is_compressed: bool) -> Self {
        let mut message = message.to_vec();
        if is_compressed {
            let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
            encoder.write_all(&message).unwrap();
            message = encoder.finish().unwrap();
        }
        let length = u32::try_from(message.len()).unwrap().to_be_bytes();
        let mut call = Self::json(path, [&[u8::from(is_compressed)][..], &length, &message].concat().into());
        for (name, value) in [("content-type", "application/grpc"), ("grpc-encoding", "gzip")] {
            call.head.headers_mut().insert(name, value.parse().unwrap());
        }
        call
    }
}

/// Each answer may send one byte. A stream that `stays_open` gets its message again and again.
pub(super) async fn http2(address: String, calls: &[Call], times: usize, stays_open: bool) -> Flood {
    send_all(address, calls, times, (stays_open, 1)).await
}

/// Each answer may send `window` bytes.
pub(super) async fn http2_with_window(address: String, calls: &[Call], times: usize, window: u32) -> Flood {
    send_all(address, calls, times, (false, window)).await
}

async fn send_all(address: String, calls: &[Call], times: usize, (stays_open, window): (bool, u32)) -> Flood {
    let stream = TcpStream::connect(address).await.unwrap();
    let mut builder = h2::client::Builder::new();
    builder
        .initial_window_size(window)
        .initial_connection_window_size(1 << 20)
        .max_local_error_reset_streams(None);
    let (mut client, connection) = builder.handshake(stream).await.unwrap();
    let mut task = JoinSet::new();
    task.spawn(connection);
    let mut streams = Vec::new();
    for call in calls.iter().cycle().take(times) {
        client = client.ready().await.unwrap();
        let (answer, mut body) = client.send_request(call.head.clone(), false).unwrap();
        for _ in 0..if stays_open { 3 } else { 1 } {
            // It may have been refused already.
            let _ = body.send_data(call.body.clone(), !stays_open);
        }
        streams.push((answer, body));
    }
    // The answer to this follows all requests that the node has read.
    let last = client.ready().await.unwrap().send_request(Call::get("/livez").head, true).unwrap().0;
    let _ = clock::timeout(&RealClock, 10 * STALL, last).await;
    sleep_ms(50).await;
    Box::new((task, streams))
}

async fn write_until_stalled(mut stream: TcpStream, parts: impl Iterator<Item = Bytes>) -> Flood {
    for part in parts {
        if !matches!(clock::timeout(&RealClock, STALL, stream.write_all(&part)).await, Ok(Ok(()))) {
            break;
        }
    }
    Box::new(stream)
}

pub(super) async fn unfinished_head(address: String, is_http2: bool) -> Flood {
    let parts: Vec<Bytes> = if is_http2 {
        let frame = |kind: u8, payload: &[u8]| {
            let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
            Bytes::from([&length[1..], &[kind, 0, 0, 0, 0, 1], payload].concat())
        };
        // The preface, the settings, and the start of a header whose value has 2^19 + 127 bytes.
        let preface = Bytes::from_static(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0");
        let begun = [preface, frame(1, b"\x82\x86\x84\0\x01a\x7f\x80\x80\x20")];
        begun.into_iter().chain(std::iter::repeat_n(frame(9, &[b'a'; 16_000]), 30)).collect()
    } else {
        vec!["GET / HTTP/1.1\r\nLong: ".into(), vec![b'a'; 390_000].into()]
    };
    write_until_stalled(TcpStream::connect(address).await.unwrap(), parts.into_iter()).await
}

/// Pipelines the requests.
pub(super) async fn http1(address: String, calls: &[Call], times: usize) -> Flood {
    let parts = calls.iter().cycle().take(times.min(200)).flat_map(|Call { head, body }| {
        let (method, path, bytes) = (head.method(), head.uri().path(), body.len());
        [
            format!("{method} {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {bytes}\r\n\r\n").into(),
            body.clone(),
        ]
    });
    write_until_stalled(TcpStream::connect(address).await.unwrap(), parts).await
}

pub(super) async fn websocket(address: String, path: &str, text: &str, times: usize) -> Flood {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let head = format!(
        "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
         Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut status = [0; 12];
    stream.read_exact(&mut status).await.unwrap();
    assert_eq!(&status, b"HTTP/1.1 101");
    // A short text, with a mask of zeros.
    assert!(text.len() < 126);
    let frame = Bytes::from([&[0x81, 0x80 | text.len() as u8, 0, 0, 0, 0], text.as_bytes()].concat());
    write_until_stalled(stream, std::iter::repeat_n(frame, times)).await
}

/// Sends the shortest requests of HTTP/2, and does not even read its socket.
pub(super) async fn deaf(address: String, times: usize) -> Flood {
    let preface = Bytes::from_static(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0");
    // A frame with the indexes of `GET`, `http` and `/`.
    let request = |id: u32| [&[0, 0, 3, 1, 5], &(2 * id + 1).to_be_bytes()[..], &[0x82, 0x86, 0x84]].concat();
    let requests: Bytes = (0..times as u32).flat_map(request).collect();
    let flood =
        write_until_stalled(TcpStream::connect(address).await.unwrap(), [preface, requests].into_iter())
            .await;
    sleep_ms(1_000).await;
    flood
}

pub(super) async fn native(address: String, body: &RequestBody, times: usize) -> Flood {
    let mut frames = FrameStream::new(RealNet.connect(&address).await.unwrap(), FRAME_BYTES_MAX);
    frames.push(&ClientHello::CURRENT).unwrap();
    frames.send().await.unwrap();
    frames.receive::<ServerHello>().await.unwrap().unwrap();
    for id in 0..times as u64 {
        frames
            .push(&kv::wire::Request { id, timeout_ms: 5_000, token: Bytes::new(), body: body.clone() })
            .unwrap();
        if !matches!(clock::timeout(&RealClock, STALL, frames.send()).await, Ok(Ok(()))) {
            break;
        }
    }
    Box::new(frames)
}

//! Streams over WebSocket, as etcd's gateway offers them. Each message of the client is a request in JSON, and each message of
//! the server is an answer.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, Sink, SinkExt, StreamExt, stream};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use http_body_util::StreamBody;
use hyper::body::Frame;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use kv::server::memory::Account;
use raft::clock::{self, RealClock};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig, frame};
use tonic::Status;
use tonic::body::Body;

use super::lines::{Lines, Piece, last_line};

/// The maximum size of a client's message. The largest valid one holds two keys.
const MESSAGE_BYTES_MAX: usize = 128 << 10;

/// How long, and how much, a connection still reads after its last message.
const LINGER_MAX: Duration = Duration::from_secs(3);
const LINGER_BYTES_MAX: u64 = 64 << 20;

/// Each connection has a buffer of this size.
const READ_BUFFER_BYTES: usize = 4 << 10;

/// Whether the client wants to continue with WebSocket.
pub(crate) fn is_wanted(headers: &HeaderMap) -> bool {
    headers.get(header::UPGRADE).is_some_and(|name| name.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// The token of the client's user. Browsers can send it only as the second protocol after `Bearer`.
pub(crate) fn token(headers: &HeaderMap) -> Option<&str> {
    let protocols = headers.get(header::SEC_WEBSOCKET_PROTOCOL)?.to_str().ok()?;
    Some(protocols.strip_prefix("Bearer")?.trim_start().strip_prefix(',')?.trim())
}

/// What a connection continues with when it leaves HTTP. The server runs this as a part of the connection, which so counts
/// toward the limit on connections, and is closed with the others.
#[derive(Clone)]
pub(crate) struct AfterHttp {
    session: Arc<Mutex<Option<BoxFuture<'static, ()>>>>,
    account: Account,
}

impl AfterHttp {
    pub(crate) fn new(account: Account) -> Self {
        Self { session: Arc::default(), account }
    }

    fn set(&self, session: BoxFuture<'static, ()>) {
        *self.session.lock().unwrap_or_else(PoisonError::into_inner) = Some(session);
    }

    /// Returns when the connection has ended.
    pub(crate) async fn run(self) {
        let session = self.session.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(session) = session {
            session.await;
        }
    }
}

/// The messages of the client.
pub(crate) type Requests = StreamBody<stream::BoxStream<'static, Result<Frame<Bytes>, Infallible>>>;

/// A client's request to continue with WebSocket.
pub(crate) struct Upgrade {
    after: AfterHttp,
    upgraded: OnUpgrade,
    response: Response<Body>,
}

impl Upgrade {
    /// `None` if the request lacks a key.
    pub(crate) fn of<B>(request: &mut Request<B>) -> Option<Self> {
        let after = request.extensions_mut().remove::<AfterHttp>()?;
        let key = derive_accept_key(request.headers().get(header::SEC_WEBSOCKET_KEY)?.as_bytes());
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        let headers = response.headers_mut();
        headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
        headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
        headers.extend(key.parse().map(|key| (header::SEC_WEBSOCKET_ACCEPT, key)));
        if token(request.headers()).is_some() {
            headers.insert(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static("Bearer"));
        }
        Some(Self { after, upgraded: hyper::upgrade::on(request), response })
    }

    /// Returns the response, after which the connection continues with WebSocket. `encode` translates a message of the
    /// client, and `call` returns the answers, one in each line.
    pub(crate) fn accept<E, F>(
        self,
        encode: impl Fn(Bytes) -> E + Send + Sync + 'static,
        call: impl FnOnce(Requests) -> F + Send + 'static,
    ) -> Response<Body>
    where
        E: Future<Output = Result<Bytes, Status>> + Send,
        F: Future<Output = Lines> + Send,
    {
        let Self { after, upgraded, response } = self;
        let account = after.account.clone();
        let session = async move {
            let Ok(mut upgraded) = upgraded.await.map(TokioIo::new) else { return };
            // The connection may still hold back the answer to the request.
            let Ok(()) = upgraded.flush().await else { return };
            let config = WebSocketConfig::default()
                .read_buffer_size(READ_BUFFER_BYTES)
                .max_frame_size(Some(MESSAGE_BYTES_MAX))
                .max_message_size(Some(MESSAGE_BYTES_MAX));
            let socket = WebSocketStream::from_raw_socket(upgraded, Role::Server, Some(config));
            let (answers, mut messages) = socket.await.split();
            let answers = tokio::sync::Mutex::new(answers);
            let (sender, mut requests) = mpsc::channel(1);
            let reading = async {
                loop {
                    let message = messages.next().await?;
                    let request = match message {
                        Ok(message) if message.is_text() || message.is_binary() => {
                            encode(message.into_data()).await
                        }
                        // The library queues a pong for each ping, also if the client reads none of them.
                        Ok(_) => {
                            answers.lock().await.flush().await.ok()?;
                            continue;
                        }
                        Err(error) => Err(Status::invalid_argument(error.to_string())),
                    };
                    match request {
                        Ok(request) => sender.send(Ok(Frame::data(request))).await.ok()?,
                        Err(status) => return Some(closing(CloseCode::Policy, &status)),
                    }
                }
            };
            let requests = stream::poll_fn(move |cx| requests.poll_recv(cx)).boxed();
            let writing = async { write(call(StreamBody::new(requests)).await, &answers, &account).await };
            // If the client has left, its watches end.
            let refused = tokio::select! {
                biased;
                refused = reading => refused,
                broken_off = writing => broken_off,
            };
            let mut answers = answers.into_inner();
            let _ = answers.send(Message::Close(refused)).await;
            let _ = answers.close().await;
            if let Ok(mut socket) = answers.reunite(messages) {
                linger(socket.get_mut()).await;
            }
        };
        after.set(session.boxed());
        response
    }
}

/// Sends each line as a message, with a frame for each piece. Returns the reason if the last message is broken off.
async fn write(
    Lines { pool, mut pieces }: Lines,
    answers: &tokio::sync::Mutex<impl Sink<Message> + Unpin>,
    account: &Account,
) -> Option<CloseFrame> {
    let mut kind = Data::Text;
    loop {
        let Piece { mut json, ends_line } = match pieces.next().await? {
            Ok(piece) => piece,
            // No other message can begin before this one ends (RFC 6455, section 5.4).
            Err(status) if kind == Data::Continue => return Some(closing(CloseCode::Again, &status)),
            Err(status) => Piece { json: last_line(&status), ends_line: true },
        };
        json.pop_if(|byte| *byte == b'\n');
        let _unsent = account.charge_unsent(pool, json.len());
        let frame = frame::Frame::message(json, OpCode::Data(kind), ends_line);
        answers.lock().await.send(Message::Frame(frame)).await.ok()?;
        kind = if ends_line { Data::Text } else { Data::Continue };
    }
}

/// Discards what the client still sends. To close a connection with unread input would reset it, and the client would lose the
/// last messages.
async fn linger(stream: &mut (impl AsyncRead + AsyncWrite + Unpin)) {
    let discarded = async {
        stream.shutdown().await?;
        tokio::io::copy(&mut stream.take(LINGER_BYTES_MAX), &mut tokio::io::sink()).await
    };
    let _ = clock::timeout(&RealClock, LINGER_MAX, discarded).await;
}

/// Tells the client why the connection ends.
fn closing(code: CloseCode, status: &Status) -> CloseFrame {
    const REASON_BYTES_MAX: usize = 123;
    let reason = status.message();
    CloseFrame { code, reason: reason[..reason.floor_char_boundary(REASON_BYTES_MAX)].into() }
}

#[cfg(test)]
mod tests {
    use kv::server::memory::Pool;

    use super::*;

    #[test]
    fn a_response_that_is_broken_off_is_never_completed() {
        let lines = || {
            let piece = Piece { json: b"{\"result\":{".to_vec(), ends_line: false };
            let pieces = stream::iter([Ok(piece), Err(Status::unavailable("gone"))]).boxed();
            Lines { pool: Pool::Events, pieces }
        };
        let answers = tokio::sync::Mutex::new(Vec::new());
        let closing = write(lines(), &answers, &Account::default()).now_or_never().unwrap();
        assert_eq!(closing.unwrap().reason, "gone");
        assert!(matches!(&answers.into_inner()[..], [Message::Frame(frame)] if !frame.header().is_final));

        let body = http_body_util::BodyExt::collect(lines().into_response().into_body());
        let text = body.now_or_never().unwrap().unwrap().to_bytes();
        assert!(text.starts_with(b"{\"result\":{\n{\"error\":"), "{text:?}");
    }
}

//! Streams over WebSocket, as etcd's gateway offers them. Each message of the client is a request in JSON, and each message of
//! the server is an answer.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, SinkExt, StreamExt, stream};
use http::{HeaderMap, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use hyper_util::rt::TokioIo;
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tonic::Status;
use tonic::body::Body;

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
#[derive(Clone, Default)]
pub(crate) struct AfterHttp(Arc<Mutex<Option<BoxFuture<'static, ()>>>>);

impl AfterHttp {
    fn set(&self, session: BoxFuture<'static, ()>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(session);
    }

    /// Returns when the connection has ended.
    pub(crate) async fn run(self) {
        let session = self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(session) = session {
            session.await;
        }
    }
}

/// The messages of the client.
pub(crate) type Requests = StreamBody<stream::BoxStream<'static, Result<Frame<Bytes>, Infallible>>>;

/// Accepts the request, unless it lacks a key. The connection then continues with WebSocket. `encode` translates a message of the
/// client, and `call` returns the answers, one in each frame.
pub(crate) fn accept<B, F>(
    request: &mut Request<B>,
    message_bytes_max: usize,
    encode: impl Fn(&[u8]) -> Result<Bytes, Status> + Send + Sync + 'static,
    call: impl FnOnce(Requests) -> F + Send + 'static,
) -> Option<Response<Body>>
where
    F: Future<Output = Body> + Send,
{
    let after = request.extensions_mut().remove::<AfterHttp>()?;
    let key = derive_accept_key(request.headers().get(header::SEC_WEBSOCKET_KEY)?.as_bytes());
    let has_token = token(request.headers()).is_some();
    let upgraded = hyper::upgrade::on(request);
    let session = async move {
        let Ok(mut upgraded) = upgraded.await.map(TokioIo::new) else { return };
        // The connection may still hold back the answer to the request.
        let Ok(()) = upgraded.flush().await else { return };
        let config = WebSocketConfig::default().max_message_size(Some(message_bytes_max));
        let socket = WebSocketStream::from_raw_socket(upgraded, Role::Server, Some(config));
        let (mut answers, mut messages) = socket.await.split();
        let (sender, mut requests) = mpsc::channel(1);
        let reading = async {
            while let Some(Ok(message)) = messages.next().await {
                if message.is_text() || message.is_binary() {
                    let Ok(request) = encode(&message.into_data()) else { return };
                    if sender.send(Ok(Frame::data(request))).await.is_err() {
                        return;
                    }
                }
            }
        };
        let requests = stream::poll_fn(move |cx| requests.poll_recv(cx)).boxed();
        let writing = async {
            let mut lines = call(StreamBody::new(requests)).await;
            while let Some(Ok(line)) = lines.frame().await {
                let line = line.into_data().unwrap_or_default();
                let Ok(text) = std::str::from_utf8(line.trim_ascii_end()) else { return };
                if answers.send(Message::text(text)).await.is_err() {
                    return;
                }
            }
        };
        // If the client has left, its watches end.
        tokio::select! {
            biased;
            () = reading => {}
            () = writing => {}
        }
        let _ = answers.close().await;
    };
    after.set(session.boxed());
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(header::CONNECTION, header::HeaderValue::from_static("upgrade"));
    headers.insert(header::UPGRADE, header::HeaderValue::from_static("websocket"));
    headers.extend(key.parse().map(|key| (header::SEC_WEBSOCKET_ACCEPT, key)));
    if has_token {
        headers.insert(header::SEC_WEBSOCKET_PROTOCOL, header::HeaderValue::from_static("Bearer"));
    }
    Some(response)
}
